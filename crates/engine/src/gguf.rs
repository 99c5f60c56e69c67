//! Parses the header of a GGUF file: metadata and tensor infos.
//!
//! The format is <https://github.com/ggml-org/ggml/blob/master/docs/gguf.md>, versions 2 and 3, little-endian. Model
//! files are untrusted, so every count is bounded before anything is allocated, and every tensor is checked to lie
//! inside the file.
//!
//! candle's `gguf_file::Content::read` (0.11) also bounds counts, but it panics on an alignment of zero, and uses 32
//! bytes of memory per byte of an array. Guarding against both would require parsing the metadata first, which is most
//! of this module.

use std::collections::BTreeMap;
use std::io::{self, Read};

use candle_core::quantized::GgmlDType;

use crate::gguf_reader::{GgufReader, check_limit};

/// Maximum header size, in bytes. A model with a 256 Ki vocabulary has a 20 MiB header.
const HEADER_BYTES_MAX: u64 = 128 << 20;
/// Maximum number of metadata entries. Real models have fewer than a hundred.
const ENTRIES_MAX: u64 = 4096;
/// Maximum number of tensors. A dense model has about ten per layer.
const TENSORS_MAX: u64 = 1 << 16;
/// Maximum `general.alignment`, in bytes. The default is 32.
const ALIGNMENT_MAX: u64 = 1 << 16;

/// Error parsing a GGUF header.
#[derive(Debug, thiserror::Error)]
pub enum GgufHeaderError {
    /// Reading failed.
    #[error("failed to read the GGUF header: {0}")]
    Io(#[from] io::Error),
    /// The file does not start with the `GGUF` magic.
    #[error("file does not begin with GGUF magic bytes; convert the model to GGUF first")]
    NotGguf,
    /// Unsupported GGUF version.
    #[error("GGUF version {0} is not supported; expected little-endian version 2 or 3")]
    Version(u32),
    /// The file ends inside its header.
    #[error("the GGUF file ends inside its header, at byte {at}; download it again")]
    Truncated {
        /// Byte offset at which more data was expected.
        at: u64,
    },
    /// A count or length exceeds its limit.
    #[error("{what} is {value}, which is more than {max}, the limit for a GGUF header")]
    LimitExceeded {
        /// Name of the count or length that exceeds its limit.
        what: &'static str,
        /// The count or length that exceeds the limit, as read from the file.
        value: u64,
        /// Maximum allowed value.
        max: u64,
    },
    /// A value's type is unknown or not supported.
    #[error("GGUF metadata {key}: value type {code} is not supported")]
    ValueType {
        /// Metadata key.
        key: String,
        /// Value type code in the file.
        code: u32,
    },
    /// Duplicate metadata key or tensor name.
    #[error("{0} occurs twice in the GGUF header")]
    Duplicate(String),
    /// `general.alignment` is not a power of two within range.
    #[error("general.alignment is {0}; it must be a power of two up to {ALIGNMENT_MAX}")]
    Alignment(u64),
    /// A tensor has an unsupported ggml type.
    #[error(
        "tensor {tensor} has ggml type {code}, which is not supported; supported types are \
             F32, F16, BF16, Q4_0, Q4_1, Q5_0, Q5_1, Q8_0 and Q2_K to Q6_K"
    )]
    TensorType {
        /// Tensor name.
        tensor: String,
        /// `ggml_type` code in the file.
        code: u32,
    },
    /// A tensor has invalid dimensions.
    #[error("tensor {tensor} has invalid dimensions {dimensions:?}")]
    Dimensions {
        /// Tensor name.
        tensor: String,
        /// Dimensions in file order, innermost first.
        dimensions: Vec<u64>,
    },
    /// A tensor extends beyond the end of the file.
    #[error(
        "tensor {tensor} ends at byte {end}, but the file has {file_bytes} bytes; download it again"
    )]
    OutOfBounds {
        /// Tensor name.
        tensor: String,
        /// End offset of the tensor, in bytes.
        end: u64,
        /// File size, in bytes.
        file_bytes: u64,
    },
    /// The tensors together are larger than the file.
    #[error("tensor data overlaps in the GGUF file")]
    Overlap,
}

/// GGUF metadata value. Integers are widened; nested arrays are rejected.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// Integer of any width.
    Integer(i128),
    /// `f32` or `f64`.
    Float(f64),
    /// A boolean.
    Bool(bool),
    /// A string.
    Text(String),
    /// An array of integers or booleans.
    Integers(Vec<i64>),
    /// An array of floating-point numbers.
    Floats(Vec<f32>),
    /// An array of strings.
    Texts(Vec<String>),
}

impl From<usize> for Value {
    fn from(count: usize) -> Self {
        Self::Integer(count as i128)
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

/// Shape, type and location of a tensor in a GGUF file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TensorEntry {
    /// Shape, outermost dimension first (the reverse of the order in the file).
    pub dimensions: Vec<usize>,
    /// ggml data type.
    pub format: GgmlDType,
    /// Start of the data, in bytes after [`GgufHeader::data_offset`].
    pub offset: u64,
    /// Size of the data, in bytes.
    pub bytes: u64,
}

impl TensorEntry {
    /// Returns the number of elements. Cannot overflow, because parsing checked it.
    #[must_use]
    pub fn element_count(&self) -> u64 {
        self.dimensions.iter().map(|&dimension| dimension as u64).product()
    }
}

/// Parsed and validated GGUF header.
#[derive(Clone, Debug, PartialEq)]
pub struct GgufHeader {
    /// The metadata by key.
    pub metadata: BTreeMap<String, Value>,
    /// The tensors by name.
    pub tensors: BTreeMap<String, TensorEntry>,
    /// Start of the tensor data, in bytes from the start of the file.
    pub data_offset: u64,
}

impl GgufHeader {
    /// Parses a header from the start of a file of `file_bytes` bytes.
    ///
    /// # Errors
    /// See [`GgufHeaderError`].
    pub fn read(source: impl Read, file_bytes: u64) -> Result<Self, GgufHeaderError> {
        let mut reader = GgufReader::new(source, file_bytes.min(HEADER_BYTES_MAX));
        let (tensor_count, metadata) = read_tensor_count_and_metadata(&mut reader)?;
        let alignment = read_alignment(&metadata)?;
        let mut tensors = BTreeMap::new();
        for _ in 0..tensor_count {
            let name = reader.read_name()?;
            let entry = reader.read_tensor_info(&name)?;
            if tensors.insert(name.clone(), entry).is_some() {
                return Err(GgufHeaderError::Duplicate(format!("tensor {name}")));
            }
        }
        // Cannot overflow: the position is at most HEADER_BYTES_MAX.
        let data_offset = reader.position().next_multiple_of(alignment);
        check_tensor_bounds(&tensors, data_offset, file_bytes)?;
        Ok(Self { metadata, tensors, data_offset })
    }
}

/// Parses only the metadata, which also works for files with tensor types that only llama.cpp supports.
///
/// # Errors
/// See [`GgufHeaderError`].
pub fn read_metadata(
    source: impl Read,
    file_bytes: u64,
) -> Result<BTreeMap<String, Value>, GgufHeaderError> {
    let mut reader = GgufReader::new(source, file_bytes.min(HEADER_BYTES_MAX));
    read_tensor_count_and_metadata(&mut reader).map(|(_, metadata)| metadata)
}

/// Parses the header up to the tensor infos, and returns the tensor count and the metadata.
fn read_tensor_count_and_metadata(
    reader: &mut GgufReader<impl Read>,
) -> Result<(u64, BTreeMap<String, Value>), GgufHeaderError> {
    if reader.read_bytes::<4>()? != *b"GGUF" {
        return Err(GgufHeaderError::NotGguf);
    }
    let version = reader.u32()?;
    if !(2..=3).contains(&version) {
        return Err(GgufHeaderError::Version(version));
    }
    let tensor_count = check_limit("the number of tensors", reader.u64()?, TENSORS_MAX)?;
    let entry_count = check_limit("the number of metadata entries", reader.u64()?, ENTRIES_MAX)?;

    let mut metadata = BTreeMap::new();
    for _ in 0..entry_count {
        let key = reader.read_name()?;
        let value = reader.read_value(&key)?;
        if metadata.insert(key.clone(), value).is_some() {
            return Err(GgufHeaderError::Duplicate(format!("metadata {key}")));
        }
    }
    Ok((tensor_count, metadata))
}

fn read_alignment(metadata: &BTreeMap<String, Value>) -> Result<u64, GgufHeaderError> {
    let alignment = match metadata.get("general.alignment") {
        Some(Value::Integer(value)) => u64::try_from(*value).unwrap_or(u64::MAX),
        _ => 32,
    };
    if alignment.is_power_of_two() && alignment <= ALIGNMENT_MAX {
        Ok(alignment)
    } else {
        Err(GgufHeaderError::Alignment(alignment))
    }
}

/// Checks that every tensor lies inside the file and that their total size does not exceed it. Otherwise overlapping
/// entries could make a small file exhaust memory.
fn check_tensor_bounds(
    tensors: &BTreeMap<String, TensorEntry>,
    data_offset: u64,
    file_bytes: u64,
) -> Result<(), GgufHeaderError> {
    let mut sum = 0_u64;
    for (name, entry) in tensors {
        let end = data_offset.saturating_add(entry.offset).saturating_add(entry.bytes);
        if end > file_bytes {
            return Err(GgufHeaderError::OutOfBounds { tensor: name.clone(), end, file_bytes });
        }
        sum = sum.saturating_add(entry.bytes);
    }
    if sum > file_bytes { Err(GgufHeaderError::Overlap) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A header under construction.
    struct HeaderBuilder(Vec<u8>);

    impl HeaderBuilder {
        fn header(tensors: u64, entries: u64) -> Self {
            Self(b"GGUF".to_vec()).u32(3).u64(tensors).u64(entries)
        }

        fn u32(mut self, value: u32) -> Self {
            self.0.extend(value.to_le_bytes());
            self
        }

        fn u64(mut self, value: u64) -> Self {
            self.0.extend(value.to_le_bytes());
            self
        }

        fn text(mut self, text: &str) -> Self {
            self = self.u64(text.len() as u64);
            self.0.extend(text.as_bytes());
            self
        }

        fn tensor(self, name: &str, dimensions: &[u64], code: u32, offset: u64) -> Self {
            let start = self.text(name).u32(dimensions.len() as u32);
            dimensions.iter().fold(start, |bytes, &d| bytes.u64(d)).u32(code).u64(offset)
        }

        fn zeros(mut self, count: usize) -> Self {
            self.0.extend(vec![0; count]);
            self
        }

        fn read(&self) -> Result<GgufHeader, GgufHeaderError> {
            GgufHeader::read(self.0.as_slice(), self.0.len() as u64)
        }
    }

    fn sample() -> HeaderBuilder {
        HeaderBuilder::header(1, 3)
            .text("general.architecture")
            .u32(8)
            .text("llama")
            .text("tokens")
            .u32(9)
            .u32(8)
            .u64(2)
            .text("a")
            .text("\u{e9}")
            .text("general.alignment")
            .u32(4)
            .u32(32)
            .tensor("w", &[32, 2], 0, 0)
            .zeros(64 + 256)
    }

    #[test]
    fn valid_header_is_parsed() {
        let header = sample().read().unwrap();
        assert_eq!(header.metadata["general.architecture"], Value::Text("llama".into()));
        assert_eq!(header.metadata["tokens"], Value::Texts(vec!["a".into(), "\u{e9}".into()]));
        let w = &header.tensors["w"];
        assert_eq!((w.dimensions.as_slice(), w.bytes, w.element_count()), (&[2, 32][..], 256, 64));
        assert_eq!(header.data_offset % 32, 0);
    }

    #[test]
    fn wrong_magic_or_version_is_rejected() {
        assert!(matches!(
            HeaderBuilder(b"PK\x03\x04 zip".to_vec()).read(),
            Err(GgufHeaderError::NotGguf)
        ));
        let old = HeaderBuilder(b"GGUF".to_vec()).u32(1).zeros(64);
        assert!(matches!(old.read(), Err(GgufHeaderError::Version(1))));
        let big_endian = HeaderBuilder(b"GGUF".to_vec()).u32(3_u32.swap_bytes()).zeros(64);
        assert!(matches!(big_endian.read(), Err(GgufHeaderError::Version(_))));
    }

    #[test]
    fn truncated_file_is_rejected() {
        let complete = sample();
        let needed = complete.read().unwrap().data_offset as usize + 256;
        let complete = complete.0;
        for length in 0..needed {
            assert!(HeaderBuilder(complete[..length].to_vec()).read().is_err(), "{length} bytes");
        }
    }

    #[test]
    fn absurd_counts_are_refused_before_anything_is_allocated() {
        for (tensors, entries) in [(u64::MAX, 0), (0, u64::MAX), (1 << 40, 1 << 40)] {
            let error = HeaderBuilder::header(tensors, entries).zeros(64).read().unwrap_err();
            assert!(matches!(error, GgufHeaderError::LimitExceeded { .. }), "{error}");
        }
        let text = HeaderBuilder::header(0, 1).u64(u64::MAX).zeros(64).read();
        assert!(matches!(text, Err(GgufHeaderError::Truncated { .. })));
        let array =
            HeaderBuilder::header(0, 1).text("a").u32(9).u32(8).u64(u64::MAX).zeros(64).read();
        assert!(matches!(array, Err(GgufHeaderError::LimitExceeded { .. })));
        let overstated =
            HeaderBuilder::header(0, 1).text("a").u32(9).u32(8).u64(1 << 20).zeros(64).read();
        assert!(matches!(overstated, Err(GgufHeaderError::Truncated { .. })));
    }

    #[test]
    fn arrays_of_arrays_are_refused() {
        let nested = HeaderBuilder::header(0, 1).text("a").u32(9).u32(9).u64(1).zeros(64).read();
        assert!(matches!(nested, Err(GgufHeaderError::ValueType { code: 9, .. })));
    }

    #[test]
    fn an_alignment_of_zero_is_refused() {
        for alignment in [0, 3, 1 << 20] {
            let entry = HeaderBuilder::header(0, 1).text("general.alignment").u32(4).u32(alignment);
            assert!(matches!(entry.zeros(64).read(), Err(GgufHeaderError::Alignment(_))));
        }
    }

    #[test]
    fn tensors_with_impossible_dimensions_are_refused() {
        for dimensions in [&[][..], &[0, 4], &[1 << 62, 1 << 62], &[u64::MAX, 2], &[33, 2]] {
            let tensor = HeaderBuilder::header(1, 0).tensor("w", dimensions, 8, 0).zeros(512);
            let error = tensor.read().unwrap_err();
            assert!(matches!(error, GgufHeaderError::Dimensions { .. }), "{dimensions:?}: {error}");
        }
    }

    #[test]
    fn tensors_outside_the_file_are_refused() {
        for offset in [1 << 10, u64::MAX - 8] {
            let tensor = HeaderBuilder::header(1, 0).tensor("w", &[32], 0, offset).zeros(512);
            assert!(matches!(tensor.read(), Err(GgufHeaderError::OutOfBounds { .. })));
        }
    }

    #[test]
    fn overlapping_tensors_are_rejected() {
        let bytes = (0..9).fold(HeaderBuilder::header(9, 0), |bytes, n| {
            bytes.tensor(&format!("w{n}"), &[32, 16], 0, 0)
        });
        assert!(matches!(bytes.zeros(2200).read(), Err(GgufHeaderError::Overlap)));
    }

    #[test]
    fn duplicate_key_is_rejected() {
        let entries = HeaderBuilder::header(0, 2).text("a").u32(4).u32(1).text("a").u32(4).u32(2);
        assert!(matches!(entries.zeros(64).read(), Err(GgufHeaderError::Duplicate(_))));
    }

    #[test]
    fn error_names_the_unsupported_tensor_type() {
        let error =
            HeaderBuilder::header(1, 0).tensor("w", &[256], 23, 0).zeros(999).read().unwrap_err();
        assert!(error.to_string().contains("tensor w has ggml type 23"));
    }

    proptest! {
        #[test]
        fn corrupted_header_never_panics(
            offset in 8usize..300,
            patch in prop::collection::vec(any::<u8>(), 1..12),
            tail in prop::collection::vec(any::<u8>(), 0..64),
        ) {
            let mut bytes = sample().0;
            let offset = offset.min(bytes.len());
            let end = bytes.len().min(offset + patch.len());
            bytes.splice(offset..end, patch);
            bytes.extend(tail);
            let _ = HeaderBuilder(bytes).read();
        }
    }
}

//! Reads the numbers, strings and arrays of a GGUF header, each bounded before it is read.

use std::io::Read;

use candle_core::quantized::GgmlDType;

use crate::gguf::{GgufHeaderError, TensorEntry, Value};

/// Maximum array elements in all metadata. A 256 Ki vocabulary needs 1.3 million.
const ELEMENTS_MAX: u64 = 8 << 20;
/// Maximum length of a metadata key or tensor name, in bytes. GGUF itself allows 65,535 for keys and 64 for names.
const NAME_BYTES_MAX: u64 = 1024;
/// Maximum number of tensor dimensions, as in ggml.
const DIMENSIONS_MAX: u32 = 4;

/// Bounds-checked reader of GGUF primitives.
pub(super) struct GgufReader<R> {
    source: R,
    position: u64,
    end: u64,
    /// Array elements read so far.
    elements: u64,
}

impl<R: Read> GgufReader<R> {
    /// Creates a reader that reads at most `end` bytes from `source`.
    pub(super) fn new(source: R, end: u64) -> Self {
        Self { source, position: 0, end, elements: 0 }
    }

    /// The number of bytes read so far.
    pub(super) fn position(&self) -> u64 {
        self.position
    }

    /// Advances the position by `bytes`, failing beyond the end. Every read is bounds-checked here.
    fn advance(&mut self, bytes: u64) -> Result<(), GgufHeaderError> {
        if bytes > self.end - self.position {
            return Err(GgufHeaderError::Truncated { at: self.end });
        }
        self.position += bytes;
        Ok(())
    }

    pub(super) fn read_bytes<const N: usize>(&mut self) -> Result<[u8; N], GgufHeaderError> {
        self.advance(N as u64)?;
        let mut bytes = [0; N];
        self.source.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    pub(super) fn u32(&mut self) -> Result<u32, GgufHeaderError> {
        self.read_bytes().map(u32::from_le_bytes)
    }

    pub(super) fn u64(&mut self) -> Result<u64, GgufHeaderError> {
        self.read_bytes().map(u64::from_le_bytes)
    }

    /// Reads a length-prefixed string. Invalid UTF-8, which some vocabularies contain, becomes U+FFFD.
    fn read_string(&mut self) -> Result<String, GgufHeaderError> {
        let len = self.u64()?;
        self.advance(len)?;
        let mut text = Vec::new();
        // `advance` has bounded the length, and `take` stops the read there.
        self.source.by_ref().take(len).read_to_end(&mut text)?;
        if text.len() as u64 != len {
            return Err(GgufHeaderError::Truncated { at: self.position });
        }
        Ok(String::from_utf8(text)
            .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()))
    }

    pub(super) fn read_name(&mut self) -> Result<String, GgufHeaderError> {
        let name = self.read_string()?;
        check_limit("the length of a name", name.len() as u64, NAME_BYTES_MAX)?;
        Ok(name)
    }

    pub(super) fn read_value(&mut self, key: &str) -> Result<Value, GgufHeaderError> {
        let code = self.u32()?;
        Ok(match code {
            6 => Value::Float(f64::from(f32::from_bits(self.u32()?))),
            7 => Value::Bool(self.read_bytes::<1>()?[0] != 0),
            8 => Value::Text(self.read_string()?),
            9 => self.read_array(key)?,
            12 => Value::Float(f64::from_bits(self.u64()?)),
            _ => Value::Integer(self.read_integer(key, code)?),
        })
    }

    fn read_integer(&mut self, key: &str, type_code: u32) -> Result<i128, GgufHeaderError> {
        Ok(match type_code {
            0 | 7 => u8::from_le_bytes(self.read_bytes()?).into(),
            1 => i8::from_le_bytes(self.read_bytes()?).into(),
            2 => u16::from_le_bytes(self.read_bytes()?).into(),
            3 => i16::from_le_bytes(self.read_bytes()?).into(),
            4 => self.u32()?.into(),
            5 => i32::from_le_bytes(self.read_bytes()?).into(),
            10 => self.u64()?.into(),
            11 => i64::from_le_bytes(self.read_bytes()?).into(),
            _ => return Err(GgufHeaderError::ValueType { key: key.to_owned(), code: type_code }),
        })
    }

    /// Reads an array value. Vectors grow as elements are read, so a bogus count allocates nothing.
    fn read_array(&mut self, key: &str) -> Result<Value, GgufHeaderError> {
        let code = self.u32()?;
        let count = self.u64()?;
        self.elements = self.elements.saturating_add(count);
        check_limit("the number of array elements", self.elements, ELEMENTS_MAX)?;
        Ok(match code {
            6 => Value::Floats(
                (0..count).map(|_| self.u32().map(f32::from_bits)).collect::<Result<_, _>>()?,
            ),
            8 => Value::Texts((0..count).map(|_| self.read_string()).collect::<Result<_, _>>()?),
            12 => {
                let wide = (0..count).map(|_| self.u64().map(f64::from_bits));
                Value::Floats(wide.map(|f| f.map(|f| f as f32)).collect::<Result<_, _>>()?)
            }
            _ => {
                let wide = (0..count).map(|_| self.read_integer(key, code));
                let narrow = |value| i64::try_from(value).unwrap_or(i64::MAX);
                Value::Integers(wide.map(|i| i.map(narrow)).collect::<Result<_, _>>()?)
            }
        })
    }

    pub(super) fn read_tensor_info(&mut self, name: &str) -> Result<TensorEntry, GgufHeaderError> {
        let count = self.u32()?;
        check_limit("the number of dimensions", count.into(), DIMENSIONS_MAX.into())?;
        let file_dimensions = (0..count).map(|_| self.u64()).collect::<Result<Vec<_>, _>>()?;
        let code = self.u32()?;
        let offset = self.u64()?;
        let (_, format) = GGML_TYPES
            .into_iter()
            .find(|(known, _)| *known == code)
            .ok_or_else(|| GgufHeaderError::TensorType { tensor: name.to_owned(), code })?;
        let bytes = tensor_size_bytes(&file_dimensions, format);
        let dimensions =
            file_dimensions.iter().rev().map(|&dimension| usize::try_from(dimension).ok());
        match (bytes, dimensions.collect()) {
            (Some(bytes), Some(dimensions)) => {
                Ok(TensorEntry { dimensions, format, offset, bytes })
            }
            _ => Err(GgufHeaderError::Dimensions {
                tensor: name.to_owned(),
                dimensions: file_dimensions,
            }),
        }
    }
}

/// Returns a tensor's size in bytes, or `None` if its `dimensions` (innermost first) are invalid.
fn tensor_size_bytes(dimensions: &[u64], format: GgmlDType) -> Option<u64> {
    let block = format.block_size() as u64;
    if !dimensions.first()?.is_multiple_of(block) {
        return None;
    }
    let elements = dimensions.iter().try_fold(1_u64, |n, &dimension| n.checked_mul(dimension))?;
    let bytes = (elements / block).checked_mul(format.type_size() as u64)?;
    (bytes > 0 && usize::try_from(elements).is_ok()).then_some(bytes)
}

/// Tensor types that candle can multiply on a CPU, with their `ggml_type` codes.
pub(crate) const GGML_TYPES: [(u32, GgmlDType); 13] = [
    (0, GgmlDType::F32),
    (1, GgmlDType::F16),
    (2, GgmlDType::Q4_0),
    (3, GgmlDType::Q4_1),
    (6, GgmlDType::Q5_0),
    (7, GgmlDType::Q5_1),
    (8, GgmlDType::Q8_0),
    (10, GgmlDType::Q2K),
    (11, GgmlDType::Q3K),
    (12, GgmlDType::Q4K),
    (13, GgmlDType::Q5K),
    (14, GgmlDType::Q6K),
    (30, GgmlDType::BF16),
];

/// Returns `value`, or an error naming `limit_name` if it exceeds `max`.
pub(super) fn check_limit(
    limit_name: &'static str,
    value: u64,
    max: u64,
) -> Result<u64, GgufHeaderError> {
    if value > max {
        Err(GgufHeaderError::LimitExceeded { what: limit_name, value, max })
    } else {
        Ok(value)
    }
}

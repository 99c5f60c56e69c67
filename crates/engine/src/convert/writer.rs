//! Writes the header of a GGUF file, version 3. candle's writer would need all tensors in memory at once.

use std::collections::BTreeMap;
use std::io::{self, Write};

use candle_core::quantized::GgmlDType;

use crate::gguf::Value;
use crate::gguf_reader::GGML_TYPES;

/// The default of `general.alignment`, in bytes.
const ALIGNMENT: usize = 32;

/// GGUF type code (`gguf_metadata_value_type`) of a `uint32` metadata value.
const U32: u32 = 4;
const I32: u32 = 5;
const F32: u32 = 6;
const BOOL: u32 = 7;
const STRING: u32 = 8;
const ARRAY: u32 = 9;

/// Name, shape and type of a tensor, as listed in the GGUF header before its data is written.
pub(super) struct TensorHeaderEntry {
    pub(super) name: String,
    /// Shape, outermost dimension first.
    pub(super) dimensions: Vec<usize>,
    pub(super) format: GgmlDType,
}

impl TensorHeaderEntry {
    pub(super) fn size_bytes(&self) -> usize {
        self.dimensions.iter().product::<usize>() / self.format.block_size()
            * self.format.type_size()
    }
}

/// Writes the GGUF header. The tensor data must follow in the order of `tensors`, each tensor padded with
/// [`pad_to_alignment`].
pub(super) fn write_gguf_header(
    writer: &mut impl Write,
    metadata: &BTreeMap<String, Value>,
    tensors: &[TensorHeaderEntry],
) -> io::Result<()> {
    let mut header = GgufHeaderBuffer(b"GGUF".to_vec());
    header.put_u32(3).put_length(tensors.len()).put_length(metadata.len());
    for (key, value) in metadata {
        header.put_string(key);
        let out_of_range = |_| io::Error::other(format!("GGUF metadata {key} is out of range"));
        match value {
            Value::Integer(integer) => {
                _ = header.put_u32(U32).put_u32(u32::try_from(*integer).map_err(out_of_range)?)
            }
            Value::Float(float) => _ = header.put_u32(F32).put_u32((*float as f32).to_bits()),
            Value::Bool(flag) => header.put_u32(BOOL).0.push(u8::from(*flag)),
            Value::Text(text) => _ = header.put_u32(STRING).put_string(text),
            Value::Integers(items) => {
                header.put_array(I32, items, |header, it| header.put_u32(*it as u32))
            }
            Value::Floats(items) => {
                header.put_array(F32, items, |header, it| header.put_u32(it.to_bits()))
            }
            Value::Texts(items) => {
                header.put_array(STRING, items, |header, it| header.put_string(it))
            }
        }
    }
    let mut offset = 0;
    for tensor in tensors {
        let (code, _) = GGML_TYPES
            .into_iter()
            .find(|(_, it)| *it == tensor.format)
            .ok_or(io::ErrorKind::Unsupported)?;
        header.put_string(&tensor.name).put_u32(tensor.dimensions.len() as u32);
        tensor
            .dimensions
            .iter()
            .rev()
            .fold(&mut header, |header, it| header.put_length(*it))
            .put_u32(code)
            .put_length(offset);
        offset += tensor.size_bytes().next_multiple_of(ALIGNMENT);
    }
    writer.write_all(&header.0)?;
    pad_to_alignment(writer, header.0.len())
}

/// Writes zeros up to the next alignment boundary after `written` bytes.
pub(super) fn pad_to_alignment(writer: &mut impl Write, written: usize) -> io::Result<()> {
    writer.write_all(&[0; ALIGNMENT][..written.next_multiple_of(ALIGNMENT) - written])
}

struct GgufHeaderBuffer(Vec<u8>);

impl GgufHeaderBuffer {
    fn put_u32(&mut self, number: u32) -> &mut Self {
        self.0.extend(number.to_le_bytes());
        self
    }

    fn put_length(&mut self, count: usize) -> &mut Self {
        self.0.extend((count as u64).to_le_bytes());
        self
    }

    fn put_string(&mut self, text: &str) -> &mut Self {
        self.put_length(text.len()).0.extend(text.bytes());
        self
    }

    fn put_array<T>(
        &mut self,
        element_type_code: u32,
        items: &[T],
        write: impl for<'h> FnMut(&'h mut Self, &T) -> &'h mut Self,
    ) {
        items
            .iter()
            .fold(self.put_u32(ARRAY).put_u32(element_type_code).put_length(items.len()), write);
    }
}

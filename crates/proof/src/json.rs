//! Strict I-JSON (RFC 7493) parser and canonical JSON (RFC 8785) serializer.
//!
//! Signed bytes must be unambiguous, so the parser rejects input that other parsers silently alter: duplicate keys,
//! integers that a double cannot hold exactly, numbers that overflow or underflow a double, and lone surrogates. Every
//! accepted value has a canonical form that is accepted too.

mod read;
mod scan;
mod text;
mod write;

use serde_json::{Map, Number, Value};

use self::read::{JsonReader, JsonValueBuilder, ValidateOnlyBuilder};
pub use self::text::JsonText;
pub use self::write::write_string;

/// Maximum nesting depth of arrays and objects. Enough for real documents, and safe for recursion on any stack.
pub const DEPTH_MAX: usize = 64;

/// Largest safe integer, 2^53 - 1: every integer up to it has a distinct double.
pub const INTEGER_MAX: i64 = (1 << 53) - 1;

/// Initial buffer capacity for canonical output, in bytes.
const INITIAL_CAPACITY_BYTES: usize = 256;

/// Smallest magnitude that canonical JSON writes in exponent notation rather than as an integer.
const EXPONENT_NOTATION_MIN: f64 = 1e21;

/// JSON parsing or canonicalization error, with its position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{problem}{}", DisplayByteOffset(*at))]
pub struct JsonError {
    /// Kind of error.
    pub problem: JsonErrorKind,
    /// Byte offset; `None` for a value that was not parsed from bytes.
    pub at: Option<usize>,
}

/// Reason why JSON could not be parsed or serialized, such as invalid UTF-8 or an unpaired surrogate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JsonErrorKind {
    /// Not UTF-8.
    #[error("invalid UTF-8")]
    Utf8,
    /// Not JSON (RFC 8259).
    #[error("expected {0}")]
    Syntax(&'static str),
    /// Trailing data after the value.
    #[error("trailing characters after the JSON value")]
    Trailing,
    /// Duplicate key in an object.
    #[error("repeated key in a JSON object")]
    RepeatedKey,
    /// An integer outside the safe range, or a number whose canonical form is such an integer.
    #[error("integer outside +-(2^53 - 1); write it as a string")]
    UnsafeInteger,
    /// The number overflows a double or underflows to zero.
    #[error("JSON number out of range for a 64-bit float")]
    NumberRange,
    /// Unpaired UTF-16 surrogate.
    #[error("unpaired UTF-16 surrogate in a JSON string")]
    LoneSurrogate,
    /// Nesting exceeds the given depth.
    #[error("JSON nested deeper than {0} levels")]
    Depth(usize),
}

struct DisplayByteOffset(Option<usize>);

impl std::fmt::Display for DisplayByteOffset {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.map_or(Ok(()), |at| write!(f, " at byte {at}"))
    }
}

/// Parses one value, nested at most [`DEPTH_MAX`] deep.
///
/// # Errors
/// [`JsonError`] with the byte offset if the input is not strict I-JSON.
pub fn parse(bytes: &[u8]) -> Result<Value, JsonError> {
    parse_with_max_depth(bytes, DEPTH_MAX)
}

/// As [`parse`] with a custom depth limit, for documents that embed others. Recursion uses a few hundred bytes of stack
/// per level.
///
/// # Errors
/// As [`parse`].
pub fn parse_with_max_depth(bytes: &[u8], depth_max: usize) -> Result<Value, JsonError> {
    JsonReader::new(decode_utf8(bytes)?, depth_max).parse_document::<JsonValueBuilder>()
}

/// Validates input like [`parse`], with identical errors, but without building a value.
///
/// Allocates only for objects with many keys or with escapes in keys.
///
/// # Errors
/// As [`parse`].
pub fn validate(bytes: &[u8]) -> Result<(), JsonError> {
    JsonReader::new(decode_utf8(bytes)?, DEPTH_MAX).parse_document::<ValidateOnlyBuilder>()
}

fn decode_utf8(bytes: &[u8]) -> Result<&str, JsonError> {
    std::str::from_utf8(bytes)
        .map_err(|error| JsonError { problem: JsonErrorKind::Utf8, at: Some(error.valid_up_to()) })
}

/// Serializes a value as canonical JSON (RFC 8785).
///
/// # Errors
/// [`JsonError`] for values that [`parse`] would reject: numbers out of range or excessive nesting.
pub fn to_canonical_bytes(value: &Value) -> Result<Vec<u8>, JsonError> {
    let mut out = Vec::with_capacity(INITIAL_CAPACITY_BYTES);
    write::write_value(value, DEPTH_MAX, &mut out)
        .map_err(|problem| JsonError { problem, at: None })?;
    Ok(out)
}

/// Serializes a value to the same bytes as `serde_json::to_vec`, but escapes long strings twice as fast.
pub fn to_compact_bytes(value: &Value) -> Vec<u8> {
    let mut out = Vec::with_capacity(write::size_hint_bytes(value));
    write::write_compact(value, &mut out);
    out
}

/// As [`to_compact_bytes`], for the members of an object.
pub fn object_to_compact_bytes(members: &Map<String, Value>) -> Vec<u8> {
    let mut out = Vec::with_capacity(members.values().map(write::size_hint_bytes).sum());
    write::write_compact_object(members, &mut out);
    out
}

fn check_number(number: &Number) -> Result<(), JsonErrorKind> {
    if let Some(integer) = number.as_i64() {
        return if integer.unsigned_abs() <= INTEGER_MAX.unsigned_abs() {
            Ok(())
        } else {
            Err(JsonErrorKind::UnsafeInteger)
        };
    }
    match number.as_f64() {
        Some(_) if number.is_u64() => Err(JsonErrorKind::UnsafeInteger),
        Some(float) => check_float(float),
        None => Err(JsonErrorKind::NumberRange),
    }
}

#[expect(clippy::cast_precision_loss, reason = "2^53 - 1 is exactly representable as a double")]
fn check_float(float: f64) -> Result<(), JsonErrorKind> {
    let magnitude = float.abs();
    if !float.is_finite() {
        Err(JsonErrorKind::NumberRange)
    } else if magnitude > INTEGER_MAX as f64 && magnitude < EXPONENT_NOTATION_MIN {
        // Every double of this magnitude is an integer, and its canonical form has no exponent.
        Err(JsonErrorKind::UnsafeInteger)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests;

//! Typed access to GGUF metadata.

use std::collections::BTreeMap;

use crate::gguf::Value;

/// Missing or mistyped GGUF metadata entry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MetadataError {
    /// A required entry is missing.
    #[error("GGUF metadata {0} is missing")]
    Missing(String),
    /// An entry has the wrong type.
    #[error("GGUF metadata {key} is not {expected}")]
    Type {
        /// Metadata key.
        key: String,
        /// Description of the expected type.
        expected: &'static str,
    },
}

/// Borrowed view of a model's GGUF metadata, with typed getters that return `None` for an absent key.
#[derive(Clone, Copy, Debug)]
pub struct GgufMetadata<'h>(pub &'h BTreeMap<String, Value>);

impl<'h> GgufMetadata<'h> {
    /// Converts the value at `key` with `convert`; `None` if the key is absent.
    fn get_converted<T>(
        self,
        key: &str,
        expected: &'static str,
        convert: impl Fn(&'h Value) -> Option<T>,
    ) -> Result<Option<T>, MetadataError> {
        match self.0.get(key).map(convert) {
            None => Ok(None),
            Some(Some(value)) => Ok(Some(value)),
            Some(None) => Err(MetadataError::Type { key: key.to_owned(), expected }),
        }
    }

    /// Returns the string at `key`.
    ///
    /// # Errors
    /// If the entry has another type.
    pub fn get_str(self, key: &str) -> Result<Option<&'h str>, MetadataError> {
        self.get_converted(key, "a string", |value| match value {
            Value::Text(text) => Some(text.as_str()),
            _ => None,
        })
    }

    /// Returns the integer at `key`, from 0 to 2^32 - 1, which covers every count and token id.
    ///
    /// # Errors
    /// If the entry has another type or is out of range.
    pub fn get_usize(self, key: &str) -> Result<Option<usize>, MetadataError> {
        self.get_converted(key, "an integer from 0 to 4294967295", |value| match value {
            Value::Integer(integer) => u32::try_from(*integer).ok().map(|count| count as usize),
            _ => None,
        })
    }

    /// Returns the finite float at `key`.
    ///
    /// # Errors
    /// If the entry has another type or is not finite.
    pub fn get_f64(self, key: &str) -> Result<Option<f64>, MetadataError> {
        self.get_converted(key, "a finite number", |value| match value {
            Value::Float(float) if float.is_finite() => Some(*float),
            _ => None,
        })
    }

    /// Returns the boolean at `key`.
    ///
    /// # Errors
    /// If the entry has another type.
    pub fn get_bool(self, key: &str) -> Result<Option<bool>, MetadataError> {
        self.get_converted(key, "true or false", |value| match value {
            Value::Bool(flag) => Some(*flag),
            _ => None,
        })
    }

    /// Returns the string array at `key`.
    ///
    /// # Errors
    /// If the entry has another type.
    pub fn get_strings(self, key: &str) -> Result<Option<&'h [String]>, MetadataError> {
        self.get_converted(key, "an array of strings", |value| match value {
            Value::Texts(texts) => Some(texts.as_slice()),
            _ => None,
        })
    }

    /// Returns the integer array at `key`.
    ///
    /// # Errors
    /// If the entry has another type.
    pub fn get_integers(self, key: &str) -> Result<Option<&'h [i64]>, MetadataError> {
        self.get_converted(key, "an array of integers", |value| match value {
            Value::Integers(integers) => Some(integers.as_slice()),
            _ => None,
        })
    }

    /// Returns the float array at `key`.
    ///
    /// # Errors
    /// If the entry has another type.
    pub fn get_floats(self, key: &str) -> Result<Option<&'h [f32]>, MetadataError> {
        self.get_converted(key, "an array of numbers", |value| match value {
            Value::Floats(floats) => Some(floats.as_slice()),
            _ => None,
        })
    }
}

/// Turns an optional GGUF metadata lookup into a required one: `None` becomes an error that names `key`.
///
/// # Errors
/// If the entry `key` is missing or has the wrong type.
pub fn require_metadata_value<T>(
    value: Result<Option<T>, MetadataError>,
    key: &str,
) -> Result<T, MetadataError> {
    value?.ok_or_else(|| MetadataError::Missing(key.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn getters_reject_wrong_types_and_out_of_range_values() {
        let map = BTreeMap::from([
            ("n".to_owned(), Value::Integer(7)),
            ("minus".to_owned(), Value::Integer(-1)),
            ("nan".to_owned(), Value::Float(f64::NAN)),
        ]);
        let metadata = GgufMetadata(&map);
        assert_eq!(metadata.get_usize("n"), Ok(Some(7)));
        assert_eq!(metadata.get_usize("absent"), Ok(None));
        assert!(metadata.get_usize("minus").is_err());
        assert!(metadata.get_f64("nan").is_err());
        let error = metadata.get_str("n").unwrap_err();
        assert_eq!(error.to_string(), "GGUF metadata n is not a string");
        let error = require_metadata_value(metadata.get_str("absent"), "absent").unwrap_err();
        assert_eq!(error.to_string(), "GGUF metadata absent is missing");
    }
}

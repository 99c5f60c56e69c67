//! Pre-serialized JSON. An envelope is built once and then only stored and sent, so a value tree would be wasted.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use serde::{Serialize, Serializer};
use serde_json::value::RawValue;
use serde_json::{Number, Value};

use super::read::{JsonBuilder, JsonReader};
use super::{DEPTH_MAX, JsonError, parse_with_max_depth, write};

/// A serialized JSON value. Cheap to clone, and `serde_json` emits it verbatim. Equality is textual.
#[derive(Clone, Debug)]
pub struct JsonText(Arc<Box<RawValue>>);

impl JsonText {
    /// Serializes `value` on one line. As with `json!`, map keys must be strings; on failure the result is `null`.
    pub fn from_serializable(value: &impl Serialize) -> Self {
        Self(Arc::new(serde_json::value::to_raw_value(value).unwrap_or_default()))
    }

    /// The JSON text.
    pub fn as_str(&self) -> &str {
        self.0.get()
    }

    /// Parses the text; returns `null` if it is not I-JSON or is nested deeper than twice [`DEPTH_MAX`].
    pub fn to_value(&self) -> Value {
        // Not `serde_json`'s parser, which treats objects with a reserved key specially.
        parse_with_max_depth(self.as_str().as_bytes(), 2 * DEPTH_MAX).unwrap_or_default()
    }

    /// Appends this value to `out` as canonical JSON (RFC 8785). `depth` is its nesting level in the enclosing
    /// document.
    pub(crate) fn write_canonical(&self, depth: usize, out: &mut Vec<u8>) -> Result<(), JsonError> {
        let mut reader = JsonReader::new(self.as_str(), DEPTH_MAX.saturating_sub(depth));
        reader.parse_document::<CanonicalValue<'_>>()?.write(out)
    }
}

impl From<Value> for JsonText {
    fn from(value: Value) -> Self {
        Self::from_serializable(&value)
    }
}

impl PartialEq for JsonText {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl fmt::Display for JsonText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl<'de> serde::Deserialize<'de> for JsonText {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // A `RawValue` cannot be read inside a tagged enum or a flattened struct.
        Value::deserialize(deserializer).map(Self::from)
    }
}

impl Serialize for JsonText {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

/// A parsed JSON value that borrows its strings from the input and keeps object keys in RFC 8785 order.
enum CanonicalValue<'a> {
    Literal(&'static str),
    Number(Number),
    Text(Cow<'a, str>),
    Array(Vec<Self>),
    Object(Vec<(Cow<'a, str>, Self)>),
}

impl<'a> JsonBuilder<'a> for CanonicalValue<'a> {
    type Value = Self;
    type Items = Vec<Self>;
    type Members = Vec<(Cow<'a, str>, Self)>;
    const WITH_TEXT: bool = true;

    fn build_literal(value: Value) -> Self {
        Self::Literal(value.as_bool().map_or("null", |flag| if flag { "true" } else { "false" }))
    }

    fn build_number(number: Number) -> Self {
        Self::Number(number)
    }

    fn build_string(text: Cow<'a, str>) -> Self {
        Self::Text(text)
    }

    fn build_array(items: Self::Items) -> Self {
        Self::Array(items)
    }

    fn build_object(members: Self::Members) -> Self {
        Self::Object(members)
    }

    fn push_item(items: &mut Self::Items, item: Self) {
        items.push(item);
    }

    fn insert_member(members: &mut Self::Members, key: Cow<'a, str>, value: Self) -> bool {
        let search = members.binary_search_by(|(existing, _)| write::cmp_utf16(existing, &key));
        search.map_err(|index| members.insert(index, (key, value))).is_err()
    }
}

impl CanonicalValue<'_> {
    fn write(&self, out: &mut Vec<u8>) -> Result<(), JsonError> {
        match self {
            Self::Literal(literal) => out.extend_from_slice(literal.as_bytes()),
            Self::Number(number) => {
                write::write_number(number, out)
                    .map_err(|problem| JsonError { problem, at: None })?;
            }
            Self::Text(text) => write::write_string(text, out),
            Self::Array(items) => write::write_bracketed_list(b"[]", items, out, Self::write)?,
            Self::Object(members) => {
                write::write_bracketed_list(b"{}", members, out, |(key, value), out| {
                    write::write_key(key, out);
                    value.write(out)
                })?
            }
        }
        Ok(())
    }
}

//! Request deserializer that follows JSON Schema more closely than `serde_json`: a struct must be an object, not an
//! array of its fields, and a whole number such as `3.0` is an integer.

use bizra_proof::json::INTEGER_MAX;
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{
    DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Unexpected, Visitor,
};
use serde::forward_to_deserialize_any;
use serde_json::{Error, Value};

/// Deserializer over a JSON value that accepts only objects for structs, and whole floats such as `3.0` for integers.
#[derive(Debug)]
pub(super) struct StrictDeserializer<'v>(pub(super) &'v Value);

impl StrictDeserializer<'_> {
    /// Converts a whole-valued float to an integer: `3.0` is 3 (JSON Schema 2020-12, section 6.1.1).
    fn whole_float_as_integer(&self) -> Option<Value> {
        #[expect(clippy::cast_precision_loss, reason = "exact: INTEGER_MAX is below 2^53")]
        let is_safe = |number: f64| number.fract() == 0.0 && number.abs() <= INTEGER_MAX as f64;
        match self.0.as_f64() {
            #[expect(
                clippy::cast_possible_truncation,
                reason = "the number is whole and within range"
            )]
            Some(number) if self.0.is_f64() && is_safe(number) => Some(Value::from(number as i64)),
            _ => None,
        }
    }
}

macro_rules! integers {
    ($($name:ident)+) => {$(
        fn $name<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            match self.whole_float_as_integer() {
                Some(integer) => integer.$name(visitor),
                None => self.0.$name(visitor),
            }
        }
    )+};
}

impl<'de> Deserializer<'de> for StrictDeserializer<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Array(items) => {
                let mut items = SeqDeserializer::new(items.iter().map(StrictDeserializer));
                let value = visitor.visit_seq(&mut items)?;
                items.end()?;
                Ok(value)
            }
            Value::Object(entries) => {
                let entries =
                    entries.iter().map(|(key, value)| (key.as_str(), StrictDeserializer(value)));
                let mut entries = MapDeserializer::new(entries);
                let value = visitor.visit_map(&mut entries)?;
                entries.end()?;
                Ok(value)
            }
            scalar => scalar.deserialize_any(visitor),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.0 {
            Value::Array(_) => Err(Error::invalid_type(Unexpected::Seq, &visitor)),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0.deserialize_enum(name, variants, visitor)
    }

    /// Skips a value without traversing it. A request is deserialized in several passes, each of which ignores most of
    /// it.
    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    integers! {
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
    }

    forward_to_deserialize_any! {
        bool f32 f64 char str string bytes byte_buf unit unit_struct seq tuple tuple_struct map
        identifier
    }
}

impl<'de> IntoDeserializer<'de, Error> for StrictDeserializer<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Returns the JSON names of the fields of the struct `T`, which must not flatten another.
pub(in crate::http) fn field_names<T: DeserializeOwned>() -> &'static [&'static str] {
    struct Probe<'p>(&'p mut &'static [&'static str]);

    impl<'de> Deserializer<'de> for Probe<'_> {
        type Error = Error;

        fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
            Err(Error::custom(""))
        }

        fn deserialize_struct<V: Visitor<'de>>(
            self,
            _: &'static str,
            fields: &'static [&'static str],
            visitor: V,
        ) -> Result<V::Value, Error> {
            *self.0 = fields;
            self.deserialize_any(visitor)
        }

        forward_to_deserialize_any! {
            bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct
            newtype_struct seq tuple tuple_struct map enum identifier ignored_any
        }
    }

    let mut fields: &[&str] = &[];
    let _ = T::deserialize(Probe(&mut fields));
    debug_assert!(!fields.is_empty(), "not a plain struct");
    fields
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::json;

    use super::*;

    #[derive(Debug, Deserialize, PartialEq)]
    struct Form {
        size: i64,
        part: Option<Part>,
        #[serde(default)]
        parts: Vec<Part>,
        any: Option<Value>,
    }

    #[derive(Debug, Deserialize, PartialEq)]
    struct Part {
        count: Option<u32>,
        share: Option<f64>,
    }

    fn read(value: Value) -> Result<Form, String> {
        Form::deserialize(StrictDeserializer(&value)).map_err(|error| error.to_string())
    }

    #[test]
    fn struct_rejects_array_of_fields() {
        for value in [
            json!([1, null]),
            json!({ "size": 1, "part": [1, 0.5] }),
            json!({ "size": 1, "parts": [{ "count": 1 }, [1, 0.5]] }),
            json!([]),
        ] {
            let error = read(value.clone()).unwrap_err();
            assert!(error.starts_with("invalid type: sequence, expected struct"), "{error}");
        }
    }

    #[test]
    fn whole_float_deserializes_as_integer() {
        let form = read(json!({ "size": 3.0, "part": { "count": 4.0, "share": 1 } })).unwrap();
        assert_eq!(form.size, 3);
        assert_eq!(form.part, Some(Part { count: Some(4), share: Some(1.0) }));
        assert_eq!(read(json!({ "size": -0.0 })).unwrap().size, 0);
        for size in [json!(1.5), json!(1e300), json!("3"), json!(true), json!(null), json!([3])] {
            assert!(read(json!({ "size": size })).is_err(), "{size}");
        }
        assert!(read(json!({ "size": 1, "part": { "count": -1.0 } })).is_err());
    }

    #[test]
    fn untyped_value_is_preserved() {
        let any = json!({ "a": [1, 1.0, -2, 1e300, "x", null, true, { "b": [] }] });
        let form = read(json!({ "size": 1, "any": any.clone() })).unwrap();
        assert_eq!(form.any.unwrap().to_string(), any.to_string());
    }
}

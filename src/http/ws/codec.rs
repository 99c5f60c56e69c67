//! Frame encoding: JSON in text frames, or MessagePack in binary frames.

use std::fmt;
use std::io::Cursor;

use bizra_proof::json;
use bizra_proof::json::{DEPTH_MAX, INTEGER_MAX};
use bytes::Bytes;
use rmp_serde::Deserializer;
use serde::Deserialize;
use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value};
use tokio_tungstenite::tungstenite::Message;

use crate::http::error::ApiError;

/// Maximum JSON nesting depth of a WebSocket frame: the limit for an envelope's payload, plus one level each for the
/// envelope, the request, the call parameters and the frame.
const FRAME_DEPTH_MAX: usize = DEPTH_MAX + 4;

/// Frame encoding of a socket, selected by its subprotocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FrameEncoding {
    Json,
    MsgPack,
}

impl FrameEncoding {
    /// All codecs with their subprotocol names, the preferred one first.
    pub(super) const ALL: [(Self, &'static str); 2] =
        [(Self::MsgPack, "bizra.msgpack"), (Self::Json, "bizra.json")];

    /// Decodes a data frame.
    ///
    /// # Errors
    /// If the frame is of the wrong kind (text or binary), or does not hold exactly one value representable in I-JSON.
    pub(super) fn decode_frame(self, message: &Message) -> Result<Value, ApiError> {
        match (self, message) {
            (Self::Json, Message::Text(text)) => {
                let value = json::parse_with_max_depth(text.as_bytes(), FRAME_DEPTH_MAX);
                value.map_err(|error| ApiError::bad_request("INVALID_JSON", error.to_string()))
            }
            (Self::MsgPack, Message::Binary(bytes)) => decode_msgpack(bytes)
                .map_err(|error| ApiError::bad_request("INVALID_MSGPACK", error)),
            (Self::Json, _) => Err(wrong_frame_kind_error(
                "text frames; use the subprotocol bizra.msgpack to send binary",
            )),
            (Self::MsgPack, _) => Err(wrong_frame_kind_error("binary frames")),
        }
    }

    /// Encodes a value as a frame.
    pub(super) fn encode(self, value: &Value) -> Message {
        match self {
            Self::Json => Message::text(value.to_string()),
            // Every JSON value is representable in MessagePack.
            Self::MsgPack => Message::binary(rmp_serde::to_vec(value).unwrap_or_default()),
        }
    }
}

fn wrong_frame_kind_error(expected: &str) -> ApiError {
    ApiError::bad_request("WRONG_FRAME_KIND", format!("this socket accepts only {expected}"))
}

fn decode_msgpack(bytes: &Bytes) -> Result<Value, String> {
    let mut reader = Deserializer::new(Cursor::new(bytes.as_ref()));
    // The depth limit of `rmp_serde` includes the innermost value.
    reader.set_max_depth(FRAME_DEPTH_MAX + 1);
    let StrictMsgPack(value) =
        StrictMsgPack::deserialize(&mut reader).map_err(|error| error.to_string())?;
    if usize::try_from(reader.position()) == Ok(bytes.len()) {
        Ok(value)
    } else {
        Err("trailing bytes after the MessagePack value".into())
    }
}

/// A MessagePack value restricted to what I-JSON can represent.
struct StrictMsgPack(Value);

impl<'de> Deserialize<'de> for StrictMsgPack {
    fn deserialize<D: de::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        StrictMsgPackVisitor.deserialize(deserializer).map(Self)
    }
}

#[derive(Clone, Copy)]
struct StrictMsgPackVisitor;

impl<'de> DeserializeSeed<'de> for StrictMsgPackVisitor {
    type Value = Value;

    fn deserialize<D: de::Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for StrictMsgPackVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value representable in JSON")
    }

    fn visit_unit<E: de::Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E: de::Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Value, E> {
        if value.unsigned_abs() > INTEGER_MAX.unsigned_abs() {
            return Err(E::custom("integer outside +-(2^53 - 1); write it as a string"));
        }
        Ok(value.into())
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Value, E> {
        self.visit_i64(i64::try_from(value).unwrap_or(i64::MAX))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Value, E> {
        let number = Number::from_f64(value);
        number.map(Value::Number).ok_or_else(|| E::custom("non-finite number"))
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        // Do not trust the declared length: a five-byte frame can claim four billion items.
        let mut values = Vec::new();
        while let Some(value) = items.next_element_seed(self)? {
            values.push(value);
        }
        Ok(Value::Array(values))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(key) = members.next_key::<String>()? {
            let value = members.next_value_seed(self)?;
            if map.insert(key, value).is_some() {
                return Err(de::Error::custom("repeated key in a map"));
            }
        }
        Ok(Value::Object(map))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn decode(bytes: &[u8]) -> Result<Value, String> {
        decode_msgpack(&Bytes::copy_from_slice(bytes))
    }

    #[test]
    fn invalid_or_non_json_msgpack_is_rejected() {
        let deep = [vec![0x91; 100], vec![0xc0]].concat();
        for bytes in [
            &b""[..],
            b"\xc1",                                 // reserved marker
            b"\xc4\x01a",                            // binary
            b"\xd4\x01\x00",                         // an extension
            b"\xcb\x7f\xf8\0\0\0\0\0\0",             // NaN
            b"\xcb\x7f\xf0\0\0\0\0\0\0",             // infinity
            b"\xcf\x00\x20\0\0\0\0\0\0",             // 2^53
            b"\xcf\xff\xff\xff\xff\xff\xff\xff\xff", // 2^64 - 1
            b"\x82\xa1a\x01\xa1a\x02",               // a repeated key
            b"\x81\x01\x01",                         // a non-string key
            b"\xa1\xff",                             // invalid UTF-8
            b"\xc0\xc0",                             // two values
            b"\xdd\xff\xff\xff\xff",                 // declares four billion items, has none
            b"\xdf\xff\xff\xff\xff",                 // likewise for map entries
            b"\xdb\xff\xff\xff\xffa",                // likewise for string bytes
            &deep,
        ] {
            assert!(decode(bytes).is_err(), "{}", bytes.escape_ascii());
        }
    }

    #[test]
    fn json_requires_text_frames_and_msgpack_binary_frames() {
        let (text, binary) = (Message::text("{}"), Message::binary(vec![0x80]));
        assert_eq!(FrameEncoding::Json.decode_frame(&text).unwrap(), json!({}));
        assert_eq!(FrameEncoding::MsgPack.decode_frame(&binary).unwrap(), json!({}));
        for (codec, message) in [(FrameEncoding::Json, binary), (FrameEncoding::MsgPack, text)] {
            assert_eq!(codec.decode_frame(&message).unwrap_err().code(), "WRONG_FRAME_KIND");
        }
    }

    fn any_value() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            (-INTEGER_MAX..=INTEGER_MAX).prop_map(Value::from),
            (-1e9..1e9).prop_map(Value::from),
            ".*".prop_map(Value::from),
        ];
        leaf.prop_recursive(4, 32, 6, |inner| {
            prop_oneof![
                proptest::collection::vec(inner.clone(), 0..6).prop_map(Value::from),
                proptest::collection::btree_map(".{0,6}", inner, 0..6)
                    .prop_map(|members| Value::Object(members.into_iter().collect())),
            ]
        })
    }

    proptest! {
        #[test]
        fn encoding_round_trips(value in any_value()) {
            for (codec, _) in FrameEncoding::ALL {
                prop_assert_eq!(&codec.decode_frame(&codec.encode(&value)).unwrap(), &value);
            }
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(&bytes);
        }
    }
}

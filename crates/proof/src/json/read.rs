//! JSON parser, generic over its output so that validation and tree building accept the same input and report the same
//! errors.

use std::borrow::Cow;
use std::collections::BTreeSet;

use serde_json::{Map, Number, Value};

use super::scan::prefix_len_needing_no_escape;
use super::{INTEGER_MAX, JsonError, JsonErrorKind, check_float};

/// Number of object keys that are searched linearly; further keys go into a set.
const INLINE_KEYS: usize = 8;

/// Strategy that turns parsed JSON tokens into a result, such as a `Value` tree, or nothing when only validating.
pub(super) trait JsonBuilder<'a> {
    /// A parsed value.
    type Value;
    /// Accumulator for array items.
    type Items: Default;
    /// Accumulator for object members.
    type Members: Default;
    /// Whether string values are needed. If not, strings with escapes are validated but not decoded.
    const WITH_TEXT: bool;

    fn build_literal(value: Value) -> Self::Value;
    fn build_number(number: Number) -> Self::Value;
    fn build_string(text: Cow<'a, str>) -> Self::Value;
    fn build_array(items: Self::Items) -> Self::Value;
    fn build_object(members: Self::Members) -> Self::Value;
    fn push_item(items: &mut Self::Items, item: Self::Value);
    /// Inserts a member; returns `false` for a duplicate key.
    fn insert_member(members: &mut Self::Members, key: Cow<'a, str>, value: Self::Value) -> bool;
}

/// Builder for a `Value` tree.
pub(super) struct JsonValueBuilder;

impl<'a> JsonBuilder<'a> for JsonValueBuilder {
    type Value = Value;
    type Items = Vec<Value>;
    type Members = Map<String, Value>;
    const WITH_TEXT: bool = true;

    fn build_literal(value: Value) -> Value {
        value
    }

    fn build_number(number: Number) -> Value {
        Value::Number(number)
    }

    fn build_string(text: Cow<'a, str>) -> Value {
        Value::String(text.into_owned())
    }

    fn build_array(items: Vec<Value>) -> Value {
        Value::Array(items)
    }

    fn build_object(members: Map<String, Value>) -> Value {
        Value::Object(members)
    }

    fn push_item(items: &mut Vec<Value>, item: Value) {
        items.push(item);
    }

    fn insert_member(members: &mut Map<String, Value>, key: Cow<'a, str>, value: Value) -> bool {
        members.insert(key.into_owned(), value).is_none()
    }
}

/// No-op builder for validation.
pub(super) struct ValidateOnlyBuilder;

/// Keys seen so far in an object, for duplicate detection.
#[derive(Default)]
pub(super) struct SeenObjectKeys<'a> {
    inline: [&'a str; INLINE_KEYS],
    inline_len: usize,
    overflow: Option<BTreeSet<Cow<'a, str>>>,
}

impl<'a> JsonBuilder<'a> for ValidateOnlyBuilder {
    type Value = ();
    type Items = ();
    type Members = SeenObjectKeys<'a>;
    const WITH_TEXT: bool = false;

    fn build_literal(_: Value) {}

    fn build_number(_: Number) {}

    fn build_string(_: Cow<'a, str>) {}

    fn build_array((): ()) {}

    fn build_object(_: SeenObjectKeys<'a>) {}

    fn push_item((): &mut (), (): ()) {}

    #[inline]
    fn insert_member(keys: &mut SeenObjectKeys<'a>, key: Cow<'a, str>, (): ()) -> bool {
        if keys.inline[..keys.inline_len].contains(&&*key) {
            return false;
        }
        match (key, keys.inline.get_mut(keys.inline_len)) {
            (Cow::Borrowed(key), Some(slot)) if keys.overflow.is_none() => {
                *slot = key;
                keys.inline_len += 1;
                true
            }
            (key, _) => keys.overflow.get_or_insert_default().insert(key),
        }
    }
}

pub(super) struct JsonReader<'a> {
    text: &'a str,
    pos: usize,
    depth: usize,
    depth_max: usize,
    /// Buffer in which strings with escapes are decoded, so that each is allocated once and at its final size.
    decoded: String,
}

impl<'a> JsonReader<'a> {
    pub(super) fn new(text: &'a str, depth_max: usize) -> Self {
        Self { text, pos: 0, depth: 0, depth_max, decoded: String::new() }
    }

    /// Parses the whole input as one value.
    pub(super) fn parse_document<B: JsonBuilder<'a>>(&mut self) -> Result<B::Value, JsonError> {
        self.skip_space();
        let value = self.parse_value::<B>()?;
        self.skip_space();
        match self.peek() {
            None => Ok(value),
            Some(_) => Err(self.error_at_cursor(JsonErrorKind::Trailing)),
        }
    }

    #[inline]
    fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.pos).copied()
    }

    fn error_at_cursor(&self, problem: JsonErrorKind) -> JsonError {
        JsonError { problem, at: Some(self.pos) }
    }

    #[inline]
    fn skip_space(&mut self) {
        while matches!(self.peek(), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.pos += 1;
        }
    }

    #[inline]
    fn expect_byte(
        &mut self,
        byte: u8,
        expected_description: &'static str,
    ) -> Result<(), JsonError> {
        if self.peek() != Some(byte) {
            return Err(self.error_at_cursor(JsonErrorKind::Syntax(expected_description)));
        }
        self.pos += 1;
        Ok(())
    }

    fn parse_value<B: JsonBuilder<'a>>(&mut self) -> Result<B::Value, JsonError> {
        match self.peek() {
            Some(b'"') => self.parse_string(B::WITH_TEXT).map(B::build_string),
            Some(b'{') => self.parse_with_depth_limit(Self::parse_object::<B>),
            Some(b'[') => self.parse_with_depth_limit(Self::parse_array::<B>),
            Some(b'-' | b'0'..=b'9') => self.parse_number().map(B::build_number),
            Some(b't') => self.expect_keyword("true").map(|()| B::build_literal(Value::Bool(true))),
            Some(b'f') => {
                self.expect_keyword("false").map(|()| B::build_literal(Value::Bool(false)))
            }
            Some(b'n') => self.expect_keyword("null").map(|()| B::build_literal(Value::Null)),
            _ => Err(self.error_at_cursor(JsonErrorKind::Syntax("a value"))),
        }
    }

    fn expect_keyword(&mut self, word: &'static str) -> Result<(), JsonError> {
        if !self.text.as_bytes()[self.pos..].starts_with(word.as_bytes()) {
            return Err(self.error_at_cursor(JsonErrorKind::Syntax(word)));
        }
        self.pos += word.len();
        Ok(())
    }

    fn parse_with_depth_limit<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, JsonError>,
    ) -> Result<T, JsonError> {
        if self.depth == self.depth_max {
            return Err(self.error_at_cursor(JsonErrorKind::Depth(self.depth_max)));
        }
        self.depth += 1;
        self.pos += 1;
        self.skip_space();
        let value = read(self)?;
        self.depth -= 1;
        Ok(value)
    }

    fn parse_array<B: JsonBuilder<'a>>(&mut self) -> Result<B::Value, JsonError> {
        let mut items = B::Items::default();
        if self.peek() == Some(b']') {
            self.pos += 1;
            return Ok(B::build_array(items));
        }
        loop {
            B::push_item(&mut items, self.parse_value::<B>()?);
            self.skip_space();
            if self.peek() == Some(b',') {
                self.pos += 1;
                self.skip_space();
                continue;
            }
            self.expect_byte(b']', "',' or ']'")?;
            return Ok(B::build_array(items));
        }
    }

    fn parse_object<B: JsonBuilder<'a>>(&mut self) -> Result<B::Value, JsonError> {
        let mut members = B::Members::default();
        if self.peek() == Some(b'}') {
            self.pos += 1;
            return Ok(B::build_object(members));
        }
        loop {
            let key_pos = self.pos;
            let key = self.parse_string(true)?;
            self.skip_space();
            self.expect_byte(b':', "':'")?;
            self.skip_space();
            let value = self.parse_value::<B>()?;
            if !B::insert_member(&mut members, key, value) {
                return Err(JsonError { problem: JsonErrorKind::RepeatedKey, at: Some(key_pos) });
            }
            self.skip_space();
            if self.peek() == Some(b',') {
                self.pos += 1;
                self.skip_space();
                continue;
            }
            self.expect_byte(b'}', "',' or '}'")?;
            return Ok(B::build_object(members));
        }
    }

    /// Parses a string. Borrows it if it has no escapes; otherwise decodes it only if `should_decode_escapes`.
    #[inline]
    fn parse_string(&mut self, should_decode_escapes: bool) -> Result<Cow<'a, str>, JsonError> {
        self.expect_byte(b'"', "'\"'")?;
        let plain = self.take_unescaped_chars();
        if self.peek() == Some(b'"') {
            self.pos += 1;
            return Ok(Cow::Borrowed(plain));
        }
        let mut decoded = std::mem::take(&mut self.decoded);
        decoded.clear();
        self.parse_string_rest(plain, |part| {
            if should_decode_escapes {
                decoded.push_str(part);
            }
        })?;
        self.decoded = decoded;
        Ok(Cow::Owned(self.decoded.clone()))
    }

    /// Consumes the run of unescaped characters at the cursor.
    #[inline]
    fn take_unescaped_chars(&mut self) -> &'a str {
        let (text, start) = (self.text, self.pos);
        self.pos += prefix_len_needing_no_escape(&text.as_bytes()[start..]);
        // Both ends are adjacent to an ASCII byte, so they are character boundaries.
        &text[start..self.pos]
    }

    /// Parses the rest of a string after its unescaped prefix `unescaped_prefix`, passing each decoded fragment to
    /// `on_fragment`.
    fn parse_string_rest(
        &mut self,
        mut unescaped_prefix: &'a str,
        mut on_fragment: impl FnMut(&str),
    ) -> Result<(), JsonError> {
        loop {
            on_fragment(unescaped_prefix);
            match self.peek() {
                Some(b'"') => {
                    self.pos += 1;
                    return Ok(());
                }
                Some(b'\\') => on_fragment(self.parse_escape()?.encode_utf8(&mut [0; 4])),
                Some(_) => {
                    return Err(self.error_at_cursor(JsonErrorKind::Syntax("no control character")));
                }
                None => return Err(self.error_at_cursor(JsonErrorKind::Syntax("'\"'"))),
            }
            unescaped_prefix = self.take_unescaped_chars();
        }
    }

    fn parse_escape(&mut self) -> Result<char, JsonError> {
        let start = self.pos;
        self.pos += 1;
        let unescaped = match self.peek() {
            Some(b'u') => {
                self.pos += 1;
                return self.parse_unicode_escape(start);
            }
            Some(byte @ (b'"' | b'\\' | b'/')) => char::from(byte),
            Some(b'b') => '\u{8}',
            Some(b'f') => '\u{c}',
            Some(b'n') => '\n',
            Some(b'r') => '\r',
            Some(b't') => '\t',
            _ => return Err(self.error_at_cursor(JsonErrorKind::Syntax("an escape"))),
        };
        self.pos += 1;
        Ok(unescaped)
    }

    fn parse_unicode_escape(&mut self, start: usize) -> Result<char, JsonError> {
        let lone_surrogate = JsonError { problem: JsonErrorKind::LoneSurrogate, at: Some(start) };
        let first = self.parse_utf16_unit()?;
        let is_high = (0xd800..0xdc00).contains(&first);
        if is_high && self.text.as_bytes()[self.pos..].starts_with(b"\\u") {
            self.pos += 2;
            let second = self.parse_utf16_unit()?;
            if !(0xdc00..0xe000).contains(&second) {
                return Err(lone_surrogate);
            }
            return char::from_u32(0x10000 + ((first - 0xd800) << 10) + (second - 0xdc00))
                .ok_or(lone_surrogate);
        }
        char::from_u32(first).ok_or(lone_surrogate)
    }

    fn parse_utf16_unit(&mut self) -> Result<u32, JsonError> {
        let mut unit = 0;
        for _ in 0..4 {
            let digit = self.peek().and_then(|byte| char::from(byte).to_digit(16));
            let Some(digit) = digit else {
                return Err(self.error_at_cursor(JsonErrorKind::Syntax("four hex digits")));
            };
            unit = unit << 4 | digit;
            self.pos += 1;
        }
        Ok(unit)
    }

    #[inline]
    fn parse_number(&mut self) -> Result<Number, JsonError> {
        let start = self.pos;
        let fail = |problem| JsonError { problem, at: Some(start) };
        if self.peek() == Some(b'-') {
            self.pos += 1;
        }
        if self.peek() == Some(b'0') {
            self.pos += 1;
        } else {
            self.skip_digits()?;
        }
        let mut is_integer = true;
        if self.peek() == Some(b'.') {
            is_integer = false;
            self.pos += 1;
            self.skip_digits()?;
        }
        let mantissa_end = self.pos;
        if matches!(self.peek(), Some(b'e' | b'E')) {
            is_integer = false;
            self.pos += 1;
            if matches!(self.peek(), Some(b'+' | b'-')) {
                self.pos += 1;
            }
            self.skip_digits()?;
        }
        let text = &self.text[start..self.pos];
        if is_integer {
            return match text.parse::<i64>() {
                Ok(integer) if integer.unsigned_abs() <= INTEGER_MAX.unsigned_abs() => {
                    Ok(Number::from(integer))
                }
                _ => Err(fail(JsonErrorKind::UnsafeInteger)),
            };
        }
        // Correctly rounded (nearest, ties to even) for any number of digits.
        let float: f64 = text.parse().map_err(|_| fail(JsonErrorKind::Syntax("a number")))?;
        let has_nonzero_digit =
            self.text.as_bytes()[start..mantissa_end].iter().any(|b| matches!(b, b'1'..=b'9'));
        if float == 0.0 && has_nonzero_digit {
            return Err(fail(JsonErrorKind::NumberRange));
        }
        check_float(float).map_err(fail)?;
        Number::from_f64(float).ok_or_else(|| fail(JsonErrorKind::NumberRange))
    }

    #[inline]
    fn skip_digits(&mut self) -> Result<(), JsonError> {
        let start = self.pos;
        while matches!(self.peek(), Some(b'0'..=b'9')) {
            self.pos += 1;
        }
        if self.pos == start {
            Err(self.error_at_cursor(JsonErrorKind::Syntax("a digit")))
        } else {
            Ok(())
        }
    }
}

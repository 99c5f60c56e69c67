//! Single-pass serializers for canonical JSON (RFC 8785) and for compact JSON.
//!
//! `serde_json_canonicalizer` formats non-integer numbers; a property test checks that all other output matches it.

use std::cmp::Ordering;
use std::convert::Infallible;
use std::io::Write;

use serde_json::{Map, Number, Value};

use super::scan::{escape_mask, prefix_len_needing_no_escape};
use super::{DEPTH_MAX, JsonErrorKind, check_number};

/// Writes a value with at most `depth_left` further levels of nesting.
pub(super) fn write_value(
    value: &Value,
    depth_left: usize,
    out: &mut Vec<u8>,
) -> Result<(), JsonErrorKind> {
    let inner = || depth_left.checked_sub(1).ok_or(JsonErrorKind::Depth(DEPTH_MAX));
    match value {
        Value::Null => out.extend_from_slice(b"null"),
        Value::Bool(true) => out.extend_from_slice(b"true"),
        Value::Bool(false) => out.extend_from_slice(b"false"),
        Value::Number(number) => self::write_number(number, out)?,
        Value::String(text) => write_string(text, out),
        Value::Array(items) => write_array(items, inner()?, out)?,
        Value::Object(members) => write_object(members, inner()?, out)?,
    }
    Ok(())
}

/// Writes a value without whitespace, with its keys in their given order and its numbers as `serde_json` writes them.
pub(super) fn write_compact(value: &Value, out: &mut Vec<u8>) {
    match value {
        Value::String(text) => write_string(text, out),
        Value::Object(members) => write_compact_object(members, out),
        Value::Array(items) => {
            let Ok(()) = write_bracketed_list::<_, Infallible>(b"[]", items, out, |item, out| {
                write_compact(item, out);
                Ok(())
            });
        }
        // Writing to a `Vec` cannot fail.
        scalar => _ = serde_json::to_writer(out, scalar),
    }
}

pub(super) fn write_compact_object(members: &Map<String, Value>, out: &mut Vec<u8>) {
    let Ok(()) = write_bracketed_list::<_, Infallible>(b"{}", members, out, |(key, value), out| {
        write_key(key, out);
        write_compact(value, out);
        Ok(())
    });
}

/// Estimates the serialized size of a value generously, so that its buffer rarely has to grow.
pub(super) fn size_hint_bytes(value: &Value) -> usize {
    /// Estimated size in bytes of a serialized JSON key or number, including its punctuation.
    const OVERHEAD_BYTES: usize = 24;
    OVERHEAD_BYTES
        + match value {
            Value::String(text) => text.len() + text.len() / 8,
            Value::Array(items) => items.iter().map(size_hint_bytes).sum(),
            Value::Object(members) => members.values().map(size_hint_bytes).sum(),
            _ => 0,
        }
}

/// Writes comma-separated items between two brackets.
pub(super) fn write_bracketed_list<T, E>(
    [open, close]: &[u8; 2],
    items: impl IntoIterator<Item = T>,
    out: &mut Vec<u8>,
    mut write: impl FnMut(T, &mut Vec<u8>) -> Result<(), E>,
) -> Result<(), E> {
    out.push(*open);
    for (index, item) in items.into_iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        write(item, out)?;
    }
    out.push(*close);
    Ok(())
}

pub(super) fn write_key(key: &str, out: &mut Vec<u8>) {
    write_string(key, out);
    out.push(b':');
}

fn write_array(items: &[Value], depth_left: usize, out: &mut Vec<u8>) -> Result<(), JsonErrorKind> {
    write_bracketed_list(b"[]", items, out, |item, out| write_value(item, depth_left, out))
}

fn write_object(
    members: &Map<String, Value>,
    depth_left: usize,
    out: &mut Vec<u8>,
) -> Result<(), JsonErrorKind> {
    let mut sorted: Vec<(&String, &Value)> = members.iter().collect();
    sorted.sort_unstable_by(|(left, _), (right, _)| cmp_utf16(left, right));
    write_bracketed_list(b"{}", &sorted, out, |(name, member), out| {
        write_key(name, out);
        write_value(member, depth_left, out)
    })
}

/// Compares strings by UTF-16 code units. This equals UTF-8 byte order, except that U+E000 to U+FFFF (lead byte 0xEE or
/// 0xEF) sort last.
pub(super) fn cmp_utf16(left: &str, right: &str) -> Ordering {
    let rank = |byte: u8| if matches!(byte, 0xee | 0xef) { byte + 0x10 } else { byte };
    left.bytes().map(rank).cmp(right.bytes().map(rank))
}

pub(super) fn write_number(number: &Number, out: &mut Vec<u8>) -> Result<(), JsonErrorKind> {
    check_number(number)?;
    let is_written = match number.as_i64() {
        Some(integer) => write!(out, "{integer}").is_ok(),
        None => serde_json_canonicalizer::to_writer(number, out).is_ok(),
    };
    // Writing to a `Vec` cannot fail, and a checked number is finite.
    if is_written { Ok(()) } else { Err(JsonErrorKind::NumberRange) }
}

/// Appends `text` as a JSON string, with its quotes. The form is both canonical and that of `serde_json`.
pub fn write_string(text: &str, out: &mut Vec<u8>) {
    out.push(b'"');
    let mut rest = text.as_bytes();
    // Source code has an escape in every line. Copying 64 bytes and cutting them back is faster than copying each run.
    while let Some(window) = rest.first_chunk::<128>()
        && let Some(block) = window.first_chunk()
    {
        let (mut mask, mut start) = (escape_mask(block), 0);
        loop {
            let (end, len) = (mask.trailing_zeros() as usize, out.len());
            out.extend_from_slice(&window[start..start + 64]);
            out.truncate(len + end - start);
            if mask == 0 {
                break;
            }
            write_escape(window[end], out);
            (mask, start) = (mask & (mask - 1), end + 1);
        }
        rest = &rest[64..];
    }
    loop {
        let (plain, special) = rest.split_at(prefix_len_needing_no_escape(rest));
        out.extend_from_slice(plain);
        let Some((byte, after)) = special.split_first() else { break };
        write_escape(*byte, out);
        rest = after;
    }
    out.push(b'"');
}

fn write_escape(byte: u8, out: &mut Vec<u8>) {
    let letter = match byte {
        b'"' | b'\\' => byte,
        0x8 => b'b',
        0x9 => b't',
        0xa => b'n',
        0xc => b'f',
        0xd => b'r',
        _ => {
            let digits = b"0123456789abcdef";
            out.extend_from_slice(b"\\u00");
            out.extend([byte >> 4, byte & 0xf].map(|digit| digits[usize::from(digit)]));
            return;
        }
    };
    out.extend_from_slice(&[b'\\', letter]);
}

//! The template language Jinja as the chat templates of published models need it: they are written for
//! Python and the library `transformers`.
//!
//! Control tokens are to a prompt what markup is to a web page: the template may write them, and text of a
//! message must never become one. So the engine's automatic escaping is used. The template's own literals
//! are "safe", all other text is escaped as soon as it is written or joined to a literal, whatever the
//! template did to it before. Text that loses its mark on the way counts as a message's.

use jiff::Timestamp;
use jiff::fmt::strtime;
use jiff::tz::TimeZone;
use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Rest, ValueKind, ValueOrKwargs};
use minijinja::{AutoEscape, Environment, Error, ErrorKind, Output, State, Value};
use minijinja_contrib::pycompat::unknown_method_callback as python_method;

/// What a template may spend: about a million instructions or 64 MiB. Templates of published
/// models spend a few thousand, plus one for every 64 bytes of the prompt that they touch.
const FUEL: u64 = 1 << 20;

/// Added to a visible ASCII character to escape it: the last characters for private use, which no known
/// font or text uses.
const SHIFT: u32 = 0x10_ff00;

/// The filter that marks a literal of the template.
const LITERAL: &str = "template_literal";

/// The marks around a model's thoughts are never escaped: templates look for them, also in what a macro
/// has written, to leave thoughts of earlier answers out. So a message may write them.
pub(super) const THOUGHT_MARKS: [&str; 2] = ["<think>", "</think>"];

/// An engine that holds the template `source` under the name `name`.
///
/// # Errors
/// When it is no valid template.
pub(super) fn environment(name: &'static str, source: &str) -> Result<Environment<'static>, Error> {
    let mut environment = Environment::new();
    // As `transformers` sets them.
    environment.set_syntax(SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).build()?);
    environment.set_fuel(Some(FUEL));
    environment.set_auto_escape_callback(|_| AutoEscape::Custom("control tokens".into()));
    environment.set_formatter(write_escaped);
    environment.set_unknown_method_callback(method);
    environment.add_filter(LITERAL, |text: String| Value::from_safe_string(text));
    // There is no HTML here, so that nothing is safe from it.
    environment.add_filter("safe", |value: Value| value);
    environment.add_filter("tojson", to_json);
    // The engine's own would escape the text before it looks for a literal in it.
    environment.add_filter("replace", replace);
    // In Python `none` is not.
    environment.add_test("iterable", is_iterable);
    environment.add_function("raise_exception", |message: String| -> Result<Value, Error> {
        Err(Error::new(ErrorKind::InvalidOperation, message))
    });
    environment.add_template_owned(name, prepared(source))?;
    Ok(environment)
}

/// Python's `strftime_now`, as of `now` and in UTC, so that every machine reads the same.
pub(super) fn strftime_now(now: Timestamp) -> Value {
    let now = now.to_zoned(TimeZone::UTC);
    Value::from_function(move |format: &str| {
        strtime::format(format, &now)
            .map_err(|error| Error::new(ErrorKind::InvalidOperation, error.to_string()))
    })
}

/// `text` without characters that would look escaped.
pub(super) fn clean(text: &str) -> String {
    text.replace(|letter| unescaped(letter).is_some(), "\u{fffd}")
}

/// What was rendered, cut where the template's own text (`true`) meets that of messages. Spaces and
/// characters beyond ASCII go with what is before them: no control token consists of those alone.
pub(super) fn parts(rendered: &str) -> Vec<(String, bool)> {
    let mut parts: Vec<(String, bool)> = Vec::new();
    for letter in rendered.chars() {
        let plain = unescaped(letter);
        let is_trusted = plain.is_none();
        match parts.last_mut() {
            Some((part, was_trusted))
                if *was_trusted == is_trusted || (is_trusted && !letter.is_ascii_graphic()) =>
            {
                part.push(plain.unwrap_or(letter));
            }
            _ => parts.push((plain.unwrap_or(letter).to_string(), is_trusted)),
        }
    }
    parts
}

fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(4 * text.len());
    let mut rest = text;
    while let Some(letter) = rest.chars().next() {
        let mark = THOUGHT_MARKS.into_iter().find(|mark| rest.starts_with(mark));
        let length = mark.map_or(letter.len_utf8(), str::len);
        match letter.is_ascii_graphic() {
            true if mark.is_none() => {
                out.push(char::from_u32(SHIFT + letter as u32).unwrap_or(letter));
            }
            _ => out.push_str(&rest[..length]),
        }
        rest = &rest[length..];
    }
    out
}

/// The visible ASCII character that `letter` stands for, if it is an escaped one.
fn unescaped(letter: char) -> Option<char> {
    let byte = u8::try_from((letter as u32).checked_sub(SHIFT)?).ok()?;
    byte.is_ascii_graphic().then_some(char::from(byte))
}

fn write_escaped(out: &mut Output<'_>, _: &mut State<'_, '_>, value: &Value) -> Result<(), Error> {
    let text = value.to_string();
    let is_ours = value.is_safe() || value.kind() == ValueKind::Number;
    out.write_str(&if is_ours { text } else { escaped(&text) }).map_err(Error::from)
}

/// Python's methods. Those of a safe text give safe text, with what is put into it escaped.
fn method(
    state: &mut State<'_, '_>,
    value: &Value,
    name: &str,
    args: &[Value],
) -> Result<Value, Error> {
    // The filter minds what of the list is safe.
    if name == "join" && value.kind() == ValueKind::String && args.len() == 1 {
        return state.apply_filter("join", &[args[0].clone(), value.clone()]);
    }
    if !value.is_safe() {
        return python_method(state, value, name, args);
    }
    let escape = |arg: &Value| match arg.as_str() {
        Some(text) if !arg.is_safe() => Value::from_safe_string(escaped(text)),
        _ => arg.clone(),
    };
    let args: Vec<Value> = args.iter().map(escape).collect();
    let result = python_method(state, value, name, &args)?;
    let safe = |value: Value| match value.as_str() {
        Some(text) => Value::from_safe_string(text.to_owned()),
        None => value,
    };
    match result.kind() {
        ValueKind::Seq => Ok(result.try_iter()?.map(safe).collect()),
        _ => Ok(safe(result)),
    }
}

fn replace(state: &mut State<'_, '_>, value: &Value, args: Rest<Value>) -> Result<Value, Error> {
    method(state, value, "replace", &args)
}

fn is_iterable(value: &Value) -> bool {
    !value.is_none() && value.try_iter().is_ok()
}

/// JSON for a model, not for a web page: nothing is written as `\u003c`. How it is laid out is not asked.
fn to_json(value: &Value, _layout: Rest<ValueOrKwargs>) -> Result<String, Error> {
    serde_json::to_string(value)
        .map_err(|error| Error::new(ErrorKind::BadSerialization, error.to_string()))
}

/// `source` with its literals marked, and without the tags by which trainers mark what the assistant said.
fn prepared(source: &str) -> String {
    let mut out = String::with_capacity(2 * source.len());
    let mut rest = source;
    while let Some(at) = tag(rest) {
        let (data, code) = rest.split_at(at);
        out.push_str(data);
        rest = match code.as_bytes()[1] {
            b'#' => copy_to("#}", code, &mut out),
            b'%' if is_block(code, "raw") => copy_to("endraw", code, &mut out),
            b'%' if is_block(code, "generation") => {
                copy_as("generation", "if true", code, &mut out)
            }
            b'%' if is_block(code, "endgeneration") => {
                copy_as("endgeneration", "endif", code, &mut out)
            }
            _ => copy_code(code, &mut out),
        };
    }
    out.push_str(rest);
    out
}

/// Where the next `{{`, `{%` or `{#` is.
fn tag(text: &str) -> Option<usize> {
    let follows = |at: usize| matches!(text.as_bytes().get(at + 1), Some(b'{' | b'%' | b'#'));
    text.match_indices('{').map(|(at, _)| at).find(|at| follows(*at))
}

/// Whether `code` begins with the tag `{% name %}`.
fn is_block(code: &str, name: &str) -> bool {
    let inside = code[2..].trim_start_matches(['-', '+']).trim_start();
    let after =
        inside.strip_prefix(name).map(|rest| rest.trim_start().trim_start_matches(['-', '+']));
    after.is_some_and(|rest| rest.starts_with("%}"))
}

/// Copies up to `end` and that too; answers the rest.
fn copy_to<'s>(end: &str, code: &'s str, out: &mut String) -> &'s str {
    let length = code.find(end).map_or(code.len(), |at| at + end.len());
    out.push_str(&code[..length]);
    &code[length..]
}

/// Copies a tag with `other` instead of `name`; answers the rest.
fn copy_as<'s>(name: &str, other: &str, code: &'s str, out: &mut String) -> &'s str {
    let (before, after) = code.split_once(name).unwrap_or((code, ""));
    out.push_str(before);
    out.push_str(other);
    copy_to("%}", after, out)
}

/// Copies one `{{ ... }}` or `{% ... %}` with its literals marked; answers the rest.
fn copy_code<'s>(code: &'s str, out: &mut String) -> &'s str {
    let bytes = code.as_bytes();
    let is_block = bytes[1] == b'%';
    let (mut copied, mut at, mut depth) = (0, 2, 0_usize);
    while at < bytes.len() {
        match (bytes[at], bytes.get(at + 1)) {
            (b'"' | b'\'', _) => {
                let end = at + literals(&code[at..]);
                out.push_str(&code[copied..at]);
                out.extend(["(", &code[at..end], "|", LITERAL, ")"]);
                (copied, at) = (end, end);
                continue;
            }
            (b'%', Some(b'}')) if is_block => break,
            (b'}', Some(b'}')) if !is_block && depth == 0 => break,
            (b'{', _) => depth += 1,
            (b'}', _) => depth = depth.saturating_sub(1),
            _ => {}
        }
        at += 1;
    }
    let end = (at + 2).min(code.len());
    out.push_str(&code[copied..end]);
    &code[end..]
}

/// The length of the literal that `code` begins with, and of those that follow at once: they are one.
fn literals(code: &str) -> usize {
    let mut end = 0;
    loop {
        let rest = &code[end..];
        let next = rest.trim_start();
        let Some(quote) = next.bytes().next().filter(|byte| matches!(byte, b'"' | b'\'')) else {
            return end;
        };
        let mut is_escaped = false;
        let length = next.bytes().skip(1).position(|byte| {
            let is_end = byte == quote && !is_escaped;
            is_escaped = byte == b'\\' && !is_escaped;
            is_end
        });
        // One without an end is an error, which the engine reports.
        let Some(length) = length else { return code.len() };
        end += rest.len() - next.len() + length + 2;
    }
}

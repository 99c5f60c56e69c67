//! Jinja environment for published chat templates, which are written for Python and the `transformers` library.
//!
//! Control tokens are to a prompt what markup is to a web page: the template may emit them, but message text must never
//! become one. This is enforced with MiniJinja's auto-escaping. The template's own literals are "safe"; all other text
//! is escaped when it is output or joined to a literal, however the template transformed it. Text that loses its safe
//! flag is treated as message text.

use jiff::Timestamp;
use jiff::fmt::strtime;
use jiff::tz::TimeZone;
use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Rest, ValueKind, ValueOrKwargs};
use minijinja::{AutoEscape, Environment, Error, ErrorKind, Output, State, Value};
use minijinja_contrib::pycompat::unknown_method_callback as python_method;

/// MiniJinja fuel (execution budget) per template render: about a million instructions or 64 MiB. Published templates
/// use a few thousand, plus one per 64 bytes of prompt that they process.
const FUEL: u64 = 1 << 20;

/// Code point offset that shifts the ASCII characters of chat messages into a Unicode private-use range during
/// rendering. This distinguishes untrusted message text from the template's own text in the output.
const ESCAPE_OFFSET: u32 = 0x10_ff00;

/// Name of the Jinja filter that marks a string literal in a chat template as trusted, so that it is not escaped like
/// message text.
const LITERAL_FILTER: &str = "template_literal";

/// Tags that enclose a model's reasoning. Unlike other message text they are not escaped, because chat templates search
/// for them to remove the reasoning from earlier turns.
pub(super) const REASONING_TAGS: [&str; 2] = ["<think>", "</think>"];

/// Creates a Jinja environment with the template `source` registered as `name`.
///
/// # Errors
/// If `source` is not a valid template.
pub(super) fn build_jinja_environment(
    name: &'static str,
    source: &str,
) -> Result<Environment<'static>, Error> {
    let mut environment = Environment::new();
    // As `transformers` sets them.
    environment.set_syntax(SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).build()?);
    environment.set_fuel(Some(FUEL));
    environment.set_auto_escape_callback(|_| AutoEscape::Custom("control tokens".into()));
    environment.set_formatter(write_value_escaping_untrusted);
    environment.set_unknown_method_callback(call_python_method);
    environment.add_filter(LITERAL_FILTER, |text: String| Value::from_safe_string(text));
    // `safe` refers to HTML, and must not exempt text from control token escaping.
    environment.add_filter("safe", |value: Value| value);
    environment.add_filter("tojson", tojson_filter);
    // MiniJinja's own filter would escape the text before searching it for a literal.
    environment.add_filter("replace", replace_filter);
    // In Python, `none` is not iterable.
    environment.add_test("iterable", is_iterable);
    environment.add_function("raise_exception", |message: String| -> Result<Value, Error> {
        Err(Error::new(ErrorKind::InvalidOperation, message))
    });
    environment.add_template_owned(name, preprocess_template(source))?;
    Ok(environment)
}

/// Returns the `strftime_now` function of `transformers`, fixed to `now` in UTC so that every machine renders the same
/// prompt.
pub(super) fn strftime_now(now: Timestamp) -> Value {
    let now = now.to_zoned(TimeZone::UTC);
    Value::from_function(move |format: &str| {
        strtime::format(format, &now)
            .map_err(|error| Error::new(ErrorKind::InvalidOperation, error.to_string()))
    })
}

/// Replaces the private-use characters that are reserved for escaping message text with U+FFFD, so that input cannot
/// forge an escape.
pub(super) fn replace_reserved_chars(text: &str) -> String {
    text.replace(|ch| unescape_char(ch).is_some(), "\u{fffd}")
}

/// Unescapes rendered output and splits it into template text (`true`) and message text (`false`). Spaces and non-ASCII
/// characters join the preceding segment, since no control token consists of those alone.
pub(super) fn split_template_and_message_text(rendered: &str) -> Vec<(String, bool)> {
    let mut parts: Vec<(String, bool)> = Vec::new();
    for ch in rendered.chars() {
        let unescaped = unescape_char(ch);
        let is_trusted = unescaped.is_none();
        match parts.last_mut() {
            Some((part, was_trusted))
                if *was_trusted == is_trusted || (is_trusted && !ch.is_ascii_graphic()) =>
            {
                part.push(unescaped.unwrap_or(ch));
            }
            _ => parts.push((unescaped.unwrap_or(ch).to_string(), is_trusted)),
        }
    }
    parts
}

fn escape_message_text(text: &str) -> String {
    let mut out = String::with_capacity(4 * text.len());
    let mut rest = text;
    while let Some(ch) = rest.chars().next() {
        let tag = REASONING_TAGS.into_iter().find(|tag| rest.starts_with(tag));
        let length = tag.map_or(ch.len_utf8(), str::len);
        match ch.is_ascii_graphic() {
            true if tag.is_none() => {
                out.push(char::from_u32(ESCAPE_OFFSET + ch as u32).unwrap_or(ch));
            }
            _ => out.push_str(&rest[..length]),
        }
        rest = &rest[length..];
    }
    out
}

/// Maps a private-use character that escapes message text back to its ASCII character; `None` for other characters.
fn unescape_char(escaped: char) -> Option<char> {
    let byte = u8::try_from((escaped as u32).checked_sub(ESCAPE_OFFSET)?).ok()?;
    byte.is_ascii_graphic().then_some(char::from(byte))
}

fn write_value_escaping_untrusted(
    out: &mut Output<'_>,
    _: &mut State<'_, '_>,
    value: &Value,
) -> Result<(), Error> {
    let text = value.to_string();
    let is_trusted = value.is_safe() || value.kind() == ValueKind::Number;
    out.write_str(&if is_trusted { text } else { escape_message_text(&text) }).map_err(Error::from)
}

/// Implements Python methods such as `strip` for chat templates. If `value` is trusted template text, the result stays
/// trusted, and untrusted arguments are escaped.
fn call_python_method(
    state: &mut State<'_, '_>,
    value: &Value,
    name: &str,
    args: &[Value],
) -> Result<Value, Error> {
    // The `join` filter tracks which list items are safe.
    if name == "join" && value.kind() == ValueKind::String && args.len() == 1 {
        return state.apply_filter("join", &[args[0].clone(), value.clone()]);
    }
    if !value.is_safe() {
        return python_method(state, value, name, args);
    }
    let escape = |arg: &Value| match arg.as_str() {
        Some(text) if !arg.is_safe() => Value::from_safe_string(escape_message_text(text)),
        _ => arg.clone(),
    };
    let args: Vec<Value> = args.iter().map(escape).collect();
    let result = python_method(state, value, name, &args)?;
    let mark_safe = |value: Value| match value.as_str() {
        Some(text) => Value::from_safe_string(text.to_owned()),
        None => value,
    };
    match result.kind() {
        ValueKind::Seq => Ok(result.try_iter()?.map(mark_safe).collect()),
        _ => Ok(mark_safe(result)),
    }
}

fn replace_filter(
    state: &mut State<'_, '_>,
    value: &Value,
    args: Rest<Value>,
) -> Result<Value, Error> {
    call_python_method(state, value, "replace", &args)
}

fn is_iterable(value: &Value) -> bool {
    !value.is_none() && value.try_iter().is_ok()
}

/// Implements the `tojson` filter without HTML escapes such as `\u003c`. Formatting arguments are ignored.
fn tojson_filter(value: &Value, _layout: Rest<ValueOrKwargs>) -> Result<String, Error> {
    serde_json::to_string(value)
        .map_err(|error| Error::new(ErrorKind::BadSerialization, error.to_string()))
}

/// Rewrites a chat template before compilation: marks its string literals as trusted text, and disables the `{%
/// generation %}` tags, which only matter for training.
fn preprocess_template(source: &str) -> String {
    let mut out = String::with_capacity(2 * source.len());
    let mut rest = source;
    while let Some(offset) = find_jinja_tag_start(rest) {
        let (data, code) = rest.split_at(offset);
        out.push_str(data);
        rest = match code.as_bytes()[1] {
            b'#' => copy_through_delimiter("#}", code, &mut out),
            b'%' if starts_with_block_tag(code, "raw") => {
                copy_through_delimiter("endraw", code, &mut out)
            }
            b'%' if starts_with_block_tag(code, "generation") => {
                copy_renamed_tag("generation", "if true", code, &mut out)
            }
            b'%' if starts_with_block_tag(code, "endgeneration") => {
                copy_renamed_tag("endgeneration", "endif", code, &mut out)
            }
            _ => copy_tag_marking_literals_trusted(code, &mut out),
        };
    }
    out.push_str(rest);
    out
}

/// Returns the offset of the next `{{`, `{%` or `{#`.
fn find_jinja_tag_start(text: &str) -> Option<usize> {
    let opens_tag =
        |offset: usize| matches!(text.as_bytes().get(offset + 1), Some(b'{' | b'%' | b'#'));
    text.match_indices('{').map(|(offset, _)| offset).find(|offset| opens_tag(*offset))
}

/// Whether `code` begins with the tag `{% name %}`.
fn starts_with_block_tag(code: &str, name: &str) -> bool {
    let inside = code[2..].trim_start_matches(['-', '+']).trim_start();
    let after =
        inside.strip_prefix(name).map(|rest| rest.trim_start().trim_start_matches(['-', '+']));
    after.is_some_and(|rest| rest.starts_with("%}"))
}

/// Copies template source `code` to `out` up to and including `delimiter`, and returns the rest.
fn copy_through_delimiter<'s>(delimiter: &str, code: &'s str, out: &mut String) -> &'s str {
    let length = code.find(delimiter).map_or(code.len(), |offset| offset + delimiter.len());
    out.push_str(&code[..length]);
    &code[length..]
}

/// Copies a Jinja tag to `out` with its `name` replaced by `new_name`, and returns the rest of the source.
fn copy_renamed_tag<'s>(name: &str, new_name: &str, code: &'s str, out: &mut String) -> &'s str {
    let (before, after) = code.split_once(name).unwrap_or((code, ""));
    out.push_str(before);
    out.push_str(new_name);
    copy_through_delimiter("%}", after, out)
}

/// Copies one Jinja tag (`{{ ... }}` or `{% ... %}`) from `code` to `out`, marking its string literals as trusted text.
/// Returns the source after the tag.
fn copy_tag_marking_literals_trusted<'s>(code: &'s str, out: &mut String) -> &'s str {
    let bytes = code.as_bytes();
    let is_block = bytes[1] == b'%';
    let (mut copied, mut offset, mut depth) = (0, 2, 0_usize);
    while offset < bytes.len() {
        match (bytes[offset], bytes.get(offset + 1)) {
            (b'"' | b'\'', _) => {
                let end = offset + string_literal_len(&code[offset..]);
                out.push_str(&code[copied..offset]);
                out.extend(["(", &code[offset..end], "|", LITERAL_FILTER, ")"]);
                (copied, offset) = (end, end);
                continue;
            }
            (b'%', Some(b'}')) if is_block => break,
            (b'}', Some(b'}')) if !is_block && depth == 0 => break,
            (b'{', _) => depth += 1,
            (b'}', _) => depth = depth.saturating_sub(1),
            _ => {}
        }
        offset += 1;
    }
    let end = (offset + 2).min(code.len());
    out.push_str(&code[copied..end]);
    &code[end..]
}

/// Returns the byte length of the string literal at the start of `code`, including adjacent literals, which Jinja
/// concatenates.
fn string_literal_len(code: &str) -> usize {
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
        // An unterminated literal is a syntax error, which MiniJinja reports.
        let Some(length) = length else { return code.len() };
        end += rest.len() - next.len() + length + 2;
    }
}

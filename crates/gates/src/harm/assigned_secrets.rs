//! Checks of the rules that find a secret by what precedes it: `password = "..."`, `--token ...`, `mysql -p...`.

use std::ops::Range;

use crate::harm::entropy::{CharEntropyStats, LEN_MAX};
use crate::harm::rules::SECRET_BYTES_MAX;
use crate::harm::secrets::{is_example_credential, is_word_byte};
use crate::harm::shape::{Shape, has_random_case, segments};

/// Harm score (0 to 100) for a random-looking value assigned to a name like `password`. Below 100, because test vectors
/// look the same.
const RANDOM_WEIGHT: u8 = 70;

/// Harm score (0 to 100) for a quoted string that looks like a human-chosen password: it mixes three character classes
/// and has no placeholder word. Such strings are usually real passwords.
const HUMAN_CHOSEN_WEIGHT: u8 = 40;

/// Harm score (0 to 100) for a password in a URL (`scheme://name:password@host`).
const URL_PASSWORD_WEIGHT: u8 = 60;

/// Maximum bytes scanned on each side of a keyword match to find the whole variable name.
const NAME_MAX: usize = 48;

/// Fragments of which every name that [`Label::of`] accepts has one.
pub(super) const LABEL_KEYWORDS: [&str; 13] = [
    "pass", "pw", "pswd", "psk", "kennwort", "senha", "secret", "token", "key", "cred", "auth",
    "salt", "pepper",
];

const PASSWORD_ENDINGS: &str = "password passwd passphrase passcode passwort kennwort senha pswd";
const PASSWORD_WORDS: &str = "pass pw pwd psk requirepass masterauth rootpw bindpw storepass keypass sshpass dbpass dbpw dbpwd";
const SECRET_ENDINGS: &str = "secret token credential credentials";

/// Words that make a `key` a secret.
const KEY_QUALIFIERS: &str = "api app secret access private account auth signing encryption master license client \
    shared preshared session service admin server consumer subscription hmac jwt crypto cipher deploy write";

/// Words that make a `key` or a `token` an identifier, which an agent has to pass on to its tools.
const IDENTIFIER_QUALIFIERS: &str = "publishable cache primary foreign partition row sort object idempotency \
    project issue site host gpg page next continuation cursor sync csrf xsrf cancellation resume pagination start";

/// Last words of a name that do not change its meaning.
const NEUTRAL_ENDINGS: &str = "prod production dev development test staging stage local live old new base b hex value \
    string str default plain plaintext data encoded";

/// Last words of a name whose value only describes a secret.
const DESCRIBING_ENDINGS: &str = "id ids hash digest sha file path dir name url uri endpoint fingerprint type pattern \
    regex re chars alphabet format prefix arn ref version label class";

/// Values that are types, keywords or well-known defaults.
const NON_SECRETS: &str = "true false null none nil undefined string str bytes number boolean bool text varchar any \
    unknown object array required optional empty default hidden unset value self this yes no on off prompt plain \
    disabled enabled auto input include omit never always postgres mysql root admin guest test";

/// Words that show a value with spaces to be a sentence.
const STOP_WORDS: &str = "the a an is are be to of for in or and not with must your you please enter invalid if this \
    that used should cannot has was";

const LABEL_WORDS: [&[u8]; 6] = [b"pass", b"pwd", b"secret", b"token", b"key", b"cred"];

/// Strength with which a name marks its value as secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Label {
    /// Only a long random value is secret: `key`, `salt`, `TOKEN_GITHUB`.
    Weak,
    /// A value that is not a word is secret: `api_key`, `client_secret`.
    Secret,
    /// Even a word is secret: `password`, `DB_PW`.
    Password,
}

impl Label {
    /// Classifies the name of a variable, a field or an option, in any case style. `None` if it marks no secret.
    pub(crate) fn of(name: &[u8]) -> Option<Self> {
        let name = &name[name.len().saturating_sub(2 * NAME_MAX)..];
        let words: smallvec::SmallVec<[&[u8]; 8]> =
            segments(name).filter(|it| it[0].is_ascii_alphabetic()).collect();
        let end = words.iter().rposition(|it| !is_among(it, NEUTRAL_ENDINGS))?;
        let (last, previous) = (words[end], end.checked_sub(1).map_or(&b""[..], |it| words[it]));
        let ends_with =
            |endings: &str| endings.split(' ').any(|it| strip_ending(last, it).is_some());
        let key_qualifier =
            strip_ending(last, "key").map(|it| if it.is_empty() { previous } else { it });
        if ends_with(PASSWORD_ENDINGS) || is_among(last, PASSWORD_WORDS) {
            // A compiler's `pass` and the shell's `PWD` are no passwords.
            let is_ambiguous = is_among(last, "pass pwd")
                && name.len() > 4
                && name[0].is_ascii_lowercase()
                && !is_among(
                    previous,
                    "db user admin root mysql smtp mail ftp redis auth proxy ssh key store",
                );
            return Some(if is_ambiguous { Self::Secret } else { Self::Password });
        }
        let is_public =
            words.iter().any(|it| is_among(it, "public pub")) || last.starts_with(b"csrf");
        if is_public
            || is_among(key_qualifier.unwrap_or(previous), IDENTIFIER_QUALIFIERS)
            || is_among(last, DESCRIBING_ENDINGS)
        {
            return None;
        }
        if ends_with(SECRET_ENDINGS) || key_qualifier.is_some_and(|it| is_among(it, KEY_QUALIFIERS))
        {
            return Some(Self::Secret);
        }
        let is_weak = |word: &&[u8]| {
            is_among(word, "key keys apikey auth salt pepper password secret secrets token tokens")
        };
        words.iter().any(is_weak).then_some(Self::Weak)
    }

    /// Finds the name around the keyword at byte `offset`. Returns its range, and its label if it has one.
    pub(super) fn around(text: &[u8], offset: usize) -> (Range<usize>, Option<Self>) {
        let is_name_byte = |it: &u8| is_word_byte(*it) || *it == b'-';
        let before = text[..offset]
            .iter()
            .rev()
            .take(NAME_MAX)
            .take_while(|it| is_name_byte(it) || **it == b'.');
        let after = text[offset..].iter().take(NAME_MAX).take_while(|it| is_name_byte(it));
        let name = offset - before.count()..offset + after.count();
        (name.clone(), Self::of(&text[name]))
    }
}

/// Whether `word` is in the whitespace-separated `list`, in any case.
pub(crate) fn is_among(word: &[u8], list: &str) -> bool {
    list.split_ascii_whitespace().any(|it| it.as_bytes().eq_ignore_ascii_case(word))
}

fn strip_ending<'w>(word: &'w [u8], ending: &str) -> Option<&'w [u8]> {
    let (rest, end) = word.split_at_checked(word.len().checked_sub(ending.len())?)?;
    end.eq_ignore_ascii_case(ending.as_bytes()).then_some(rest)
}

fn contains_any_word(value: &[u8], words: &[&[u8]]) -> bool {
    let contains = |word: &&[u8]| value.windows(word.len()).any(|w| w.eq_ignore_ascii_case(word));
    words.iter().any(contains)
}

/// A string literal or a bare word, where a rule expects a secret.
#[derive(Clone, Debug)]
pub(super) struct Literal {
    /// The bytes between the quotes. At most [`LEN_MAX`] until [`Self::full_range`].
    pub(super) range: Range<usize>,
    pub(super) quote: Option<u8>,
}

impl Literal {
    /// Parses the literal that starts at byte `start`, in the syntax of common languages, shells and configuration files.
    pub(super) fn parse(text: &[u8], start: usize) -> Option<Self> {
        let rest = &text[start..];
        let prefix = rest.iter().take(2).take_while(|it| b"bruLN@".contains(it)).count();
        let Some(&quote) = rest.get(prefix).filter(|it| b"\"'`".contains(it)) else {
            let range = start..start + bare_len(rest, LEN_MAX);
            return (!range.is_empty()).then_some(Self { range, quote: None });
        };
        let start = start + prefix + if rest[prefix..].starts_with(&[quote; 3]) { 3 } else { 1 };
        let len = quoted_len(&text[start..], quote, LEN_MAX);
        let is_complete = len >= LEN_MAX || text.get(start + len) == Some(&quote);
        (is_complete && len > 0).then_some(Self { range: start..start + len, quote: Some(quote) })
    }

    /// Returns the range of the whole value, however long.
    pub(super) fn full_range(&self, text: &[u8]) -> Range<usize> {
        let (start, rest) = (self.range.start, &text[self.range.start..]);
        match self.quote {
            _ if self.range.len() < LEN_MAX - 8 => self.range.clone(),
            Some(quote) => start..start + quoted_len(rest, quote, SECRET_BYTES_MAX),
            None => start..start + bare_len(rest, SECRET_BYTES_MAX),
        }
    }
}

fn quoted_len(text: &[u8], quote: u8, len_max: usize) -> usize {
    let mut len = 0;
    while len < len_max.min(text.len()) && text[len] != quote && text[len] != b'\n' {
        len += if text[len] == b'\\' && quote == b'"' { 2 } else { 1 };
    }
    len.min(text.len())
}

fn bare_len(text: &[u8], len_max: usize) -> usize {
    let is_end = |at: &usize| match &text[*at..] {
        [b'"' | b'\'' | b'`' | ..=b' ' | 0x80.., ..]
        | [b'<', b'/', ..]
        | [b']', b']', b'>', ..] => true,
        [b'\\', b'n' | b'r' | b't' | b'"', ..] => true,
        // The next parameter of a URL or a connection string.
        [b';' | b'&' | b',', rest @ ..] => {
            let name = rest
                .iter()
                .take(32)
                .take_while(|it| it.is_ascii_alphabetic() || b"_ ;".contains(it))
                .count();
            name >= 2 && rest.get(name) == Some(&b'=')
        }
        _ => false,
    };
    let limit = len_max.min(text.len());
    let len = (0..limit).find(is_end).unwrap_or(limit);
    len - text[..len].iter().rev().take_while(|it| b",;.)]}\\".contains(it)).count()
}

/// Whether a `value` that cannot be code, such as a string literal, is a secret under `label`.
pub(crate) fn is_secret_value(label: Label, value: &[u8]) -> bool {
    let shape = Shape::of(value);
    if value.len() < 4
        || is_reference(value)
        || is_example_credential(value)
        || is_among(value, NON_SECRETS)
    {
        return false;
    }
    let has_digit = value.iter().any(u8::is_ascii_digit);
    let names_a_secret = contains_any_word(value, &LABEL_WORDS);
    if value.contains(&b' ') {
        let words = || value.split(|it| *it == b' ');
        let is_lower_case = value.iter().all(|it| it.is_ascii_lowercase() || *it == b' ');
        return label >= Label::Secret
            && value.is_ascii()
            && (is_lower_case && words().count() >= 3 || has_digit && label == Label::Password)
            && words()
                .all(|it| it.iter().any(u8::is_ascii_alphanumeric) && !is_among(it, STOP_WORDS))
            && !names_a_secret;
    }
    // Constants, and the dotted names of classes, hosts and translations.
    let is_name = value.iter().all(|it| is_word_byte(*it) || b".:\\/-".contains(it))
        && (value.contains(&b'_') && !value.iter().any(u8::is_ascii_lowercase)
            || !has_digit && value.iter().any(|it| b".:\\/".contains(it)));
    let is_version =
        value.contains(&b'.') && value.iter().all(|it| it.is_ascii_digit() || b".^~".contains(it));
    match (label, shape) {
        _ if is_version
            || names_a_secret
                && value.iter().all(|it| it.is_ascii_lowercase() || b"_-".contains(it)) =>
        {
            false
        }
        (Label::Weak, _) => shape == Shape::Random && is_long_random(value),
        (_, Shape::Random) => {
            value.iter().filter(|it| it.is_ascii_alphanumeric()).count() * 2 > value.len()
                && !is_pattern(value)
        }
        _ if is_name || !value.is_ascii() && !has_digit => false,
        (Label::Secret, Shape::Phrase) => has_digit || !names_a_secret && !value.contains(&b'_'),
        (Label::Secret, Shape::Word) => false,
        (Label::Password, Shape::Phrase) => has_digit || !names_a_secret,
        // A capitalized word is a caption.
        (Label::Password, Shape::Word) => {
            !names_a_secret
                && (has_digit
                    || value[0].is_ascii_lowercase()
                        && value.iter().all(|it| is_word_byte(*it) || *it == b'-'))
        }
    }
}

/// Whether `value` is long enough to be a generated key, and is no UUID, which usually identifies something.
fn is_long_random(value: &[u8]) -> bool {
    let is_uuid = value.len() == 36 && value[8] == b'-' && value[13] == b'-';
    let is_encoded = value.iter().all(|it| is_word_byte(*it) || b"+/=-".contains(it));
    !is_uuid
        && (value.len() >= 20 && is_encoded || value.len() >= 32)
        && (CharEntropyStats::from_bytes(value).looks_random()
            || is_encoded && segments(value).count() * 3 >= value.len())
}

/// Whether `value` is a regular expression.
fn is_pattern(value: &[u8]) -> bool {
    contains_any_word(value, &[b"a-z", b"0-9", b"(?:", b"[^", b"\\d+", b"\\w+", b"\\s*"])
}

/// Whether `value` stands for a secret that is elsewhere: a variable, a template, a path, a URL or a placeholder.
pub(crate) fn is_reference(value: &[u8]) -> bool {
    let is_name = |name: &[u8]| {
        name.iter().all(|it| is_word_byte(*it) || b".-".contains(it))
            && (name.iter().filter(|it| it.is_ascii_digit()).count() <= 2
                && Shape::of(name) != Shape::Random
                && !has_random_case(name)
                || !name.iter().any(u8::is_ascii_lowercase))
    };
    let is_constant = |name: &[u8]| {
        name.len() >= 4 && name.iter().all(|it| it.is_ascii_uppercase() || *it == b'_')
    };
    let is_template =
        contains_any_word(value, &[b"${", b"$(", b"{{", b"#{", b"<%", b"<?", b"{$", b"$env:"]);
    match value {
        _ if contains_any_word(value, &[b"://", b"BZR_"]) => true,
        _ if (is_template
            || contains_any_word(value, &[b"..."])
            || value.starts_with(b"***")
            || value.ends_with(b"***"))
            && !has_random_case(value) =>
        {
            true
        }
        [b'$', b'{' | b'(', ..]
        | [b'{', .., b'}']
        | [b'<', .., b'>']
        | [b'[', .., b']']
        | [b'%', b'(', ..] => true,
        [b'$' | b'%', name @ ..]
            if name.split(|it| b"$%/\\".contains(it)).next().is_some_and(is_constant) =>
        {
            true
        }
        [b'%', name @ .., b'%'] | [b'@', name @ .., b'@'] | [b'_', b'_', name @ .., b'_', b'_'] => {
            is_name(name)
        }
        [b'$' | b'%' | b'@' | b':' | b'&' | b'*' | b'!' | b'-' | b'#' | b'.', name @ ..]
            if is_name(name) =>
        {
            true
        }
        _ => is_path(value),
    }
}

/// Whether `value` is the path of a file. Base64 may start with a slash too, but not with a word after it.
pub(crate) fn is_path(value: &[u8]) -> bool {
    let is_plain = value.iter().all(|it| is_word_byte(*it) || b"/\\:.~-@ ".contains(it));
    match value {
        [b'.' | b'~', b'/', ..] | [b'.', b'.', b'/', ..] | [_, b':', b'\\', ..] => is_plain,
        [b'/', rest @ ..] => {
            let root = rest.split(|it| *it == b'/').next().unwrap_or_default();
            is_plain
                && (Shape::of(value) != Shape::Random
                    || root.len() >= 3 && root[1..].iter().all(u8::is_ascii_lowercase))
        }
        _ => false,
    }
}

/// Whether the bare `value` is an expression, such as `self.token`, `read(path)` or `Option<String>`.
fn is_expression(value: &[u8]) -> bool {
    let operand = &value[value.iter().take_while(|it| b"$@&*!(:[{-+~<\\".contains(it)).count()..];
    let (name, rest) = operand.split_at(operand.iter().take_while(|it| is_word_byte(**it)).count());
    let is_syntax = matches!(
        rest,
        [
            b'(' | b'['
                | b'<'
                | b'.'
                | b'{'
                | b'}'
                | b']'
                | b','
                | b'|'
                | b'/'
                | b';'
                | b')'
                | b'='
                | b'?'
                | b':'
                | b'\\',
            ..
        ] | [b'-', b'>', ..]
            | [b'!', b'(' | b'[', ..]
            | [b'&', b'&' | b'.', ..]
    );
    let stats = CharEntropyStats::from_bytes(value);
    let is_generated = Shape::of(value) == Shape::Random
        && stats.others * 3 <= stats.len
        && stats.len < 72
        && stats.lower > 0
        && stats.upper > 0
        && stats.digits > 0
        && stats.distinct * 10 >= stats.len.min(30) * 7;
    let is_call = |it: &[u8]| {
        it[..3].iter().all(u8::is_ascii_lowercase)
            && matches!(it[3..], [b'(' | b'<', _] | [b':', b':'])
    };
    // As in `Maple.River29`.
    let is_human_chosen = name.first().is_some_and(u8::is_ascii_uppercase)
        && stats.digits >= 2
        && !value.iter().any(|it| b"(<".contains(it));
    is_syntax && (value.windows(5).any(is_call) || !is_generated && !is_human_chosen)
}

/// Whether a bare word that a command or a directive takes as its password is one, and not prose.
pub(super) fn is_secret_argument(label: Label, value: &[u8]) -> bool {
    let shape = Shape::of(value);
    let is_passphrase =
        || value.split(|it| b"- ".contains(it)).filter(|it| it.len() >= 3).count() >= 4;
    let is_unusual = match value.iter().any(u8::is_ascii_digit) {
        true => {
            value.len() >= 6 && value.iter().any(u8::is_ascii_alphabetic) && !value.contains(&b' ')
        }
        // Words of other languages are unpronounceable too, but keep their case.
        false if shape == Shape::Random => {
            value.len() >= 12 && segments(value).count() * 4 >= value.len()
        }
        false => shape == Shape::Phrase && is_passphrase(),
    };
    is_unusual && !is_expression(value) && !is_identifier(value) && is_secret_value(label, value)
}

/// Whether the `literal` that follows the `name` after a space is a secret, and not the next word of a sentence.
pub(super) fn is_secret_directive(
    text: &[u8],
    name: Range<usize>,
    label: Label,
    literal: &Literal,
) -> bool {
    let value = &text[literal.range.clone()];
    let previous = text[..name.start].iter().rev().take(NAME_MAX).find(|it| !b" \t".contains(it));
    let is_in_sentence =
        previous.is_some_and(|it| *it != b'\n') && text[name].iter().all(u8::is_ascii_lowercase);
    let is_prose =
        value.starts_with(b"(") || value.contains(&b'\\') || is_in_sentence && value.len() < 10;
    !is_prose && is_secret_argument(label, value)
}

/// Whether `value` is a name in snake or camel case.
fn is_identifier(value: &[u8]) -> bool {
    let stats = CharEntropyStats::from_bytes(value);
    let is_snake_case = value.contains(&b'_') && (stats.lower == 0 || stats.upper == 0);
    // Bundlers number their names, as in `token$1`.
    let value = if let [name @ .., b'$', b'0'..=b'9'] = value { name } else { value };
    value.iter().all(|it| is_word_byte(*it))
        && !stats.looks_random()
        && (is_snake_case
            || Shape::of(value) != Shape::Random
                && stats.upper > 0
                && !value.last().is_some_and(u8::is_ascii_digit))
}

/// Whether the `literal` that is assigned to the `name` is a secret.
pub(super) fn is_secret_assignment(
    text: &[u8],
    name: Range<usize>,
    label: Label,
    literal: &Literal,
) -> bool {
    let value = &text[literal.range.clone()];
    if literal.quote.is_some() {
        return is_secret_value(label, value);
    }
    let (operator, name) = (&text[name.end..literal.range.start], &text[name]);
    let rest = &text[literal.range.end..];
    let next = rest.iter().take(NAME_MAX).find(|it| !b" \t\r".contains(it));
    let ends_line = next.is_none_or(|it| b"\n#".contains(it));
    let is_upper_case = !name.iter().any(u8::is_ascii_lowercase);
    // Code has the same syntax, so a bare word counts only where it is rare in code.
    let is_setting = match operator {
        b"=" if is_upper_case => !rest.first().is_some_and(|it| b",)".contains(it)),
        b"=" => ends_line,
        [b':', b' ', ..] => ends_line,
        _ => false,
    };
    let is_plain_word = value
        .iter()
        .all(|it| it.is_ascii_lowercase() || *it == b'-' || *it == b'_' && is_upper_case);
    is_secret_argument(label, value) || is_setting && is_plain_word && is_secret_value(label, value)
}

/// Returns the harm score of an assigned secret, in percent; 0 if it is only redacted.
pub(super) fn assigned_secret_weight(label: Label, value: &[u8], is_quoted: bool) -> u8 {
    let stats = CharEntropyStats::from_bytes(value);
    let looks_human_chosen = is_quoted
        && stats.char_class_count() >= 3
        && stats.lower + stats.upper >= 3
        && stats.centibits >= 250;
    match () {
        // Dotted tokens have formats of their own.
        () if label == Label::Weak || stats.len < 8 || stats.digits == 0 => 0,
        () if value.contains(&b' ') || !is_quoted && value.contains(&b'.') => 0,
        () if stats.looks_random() => RANDOM_WEIGHT,
        () if looks_human_chosen && !has_placeholder_word(value) => HUMAN_CHOSEN_WEIGHT,
        () => 0,
    }
}

fn has_placeholder_word(value: &[u8]) -> bool {
    contains_any_word(value, &[b"password", b"passwd", b"secret", b"token", b"test"])
}

/// Returns the harm score, in percent, of the `password` in a URL that continues with `rest`, from its `@` on.
pub(super) fn url_password_weight(password: &[u8], rest: &[u8]) -> u8 {
    let is_local = [&b"@localhost"[..], b"@127.", b"@[::1]", b"@example."]
        .into_iter()
        .any(|it| rest.starts_with(it));
    let stats = CharEntropyStats::from_bytes(password);
    // Do not count the digits of percent-escapes.
    let escapes = password.iter().filter(|byte| **byte == b'%').count();
    let is_strong = stats.len >= 8 && stats.digits > 2 * escapes && stats.lower + stats.upper > 2;
    if is_strong && !is_local && !has_placeholder_word(password) { URL_PASSWORD_WEIGHT } else { 0 }
}

/// Finds the secrets in the column of a CSV table whose header has a label at `name`. Also returns the table's end.
pub(super) fn find_in_column(
    text: &[u8],
    name: Range<usize>,
    label: Label,
) -> Option<(Vec<Range<usize>>, usize)> {
    let start = name.start
        - text[..name.start]
            .iter()
            .rev()
            .take(LEN_MAX)
            .position(|it| *it == b'\n')
            .or((name.start < LEN_MAX).then_some(name.start))?;
    let header = &text
        [start..name.end + text[name.end..].iter().take(LEN_MAX).position(|it| *it == b'\n')?];
    let separator = *header.iter().find(|it| b",;\t".contains(it))?;
    let is_header =
        header.iter().all(|it| is_word_byte(*it) || *it == separator || b"\" -\r".contains(it));
    let is_whole_cell = [text[..name.start].last(), text.get(name.end)]
        .iter()
        .all(|it| it.is_none_or(|it| *it == separator || b"\"\r\n".contains(it)));
    if !is_header || !is_whole_cell || header.trim_ascii_end().last() == Some(&separator) {
        return None;
    }
    let count = |bytes: &[u8]| bytes.iter().filter(|it| **it == separator).count();
    let (column, mut end, mut secrets) =
        (count(&text[start..name.start]), start + header.len(), Vec::new());
    for row in text[end + 1..].split(|it| *it == b'\n').take_while(|it| count(it) == count(header))
    {
        let mut cells = row.split(|it| *it == separator);
        let cell_start =
            end + 1 + cells.by_ref().take(column).map(|it| it.len() + 1).sum::<usize>();
        let cell = cells.next().unwrap_or_default().trim_ascii_end();
        let value = cell.strip_prefix(b"\"").and_then(|it| it.strip_suffix(b"\"")).unwrap_or(cell);
        let value_start = cell_start + (cell.len() - value.len()) / 2;
        secrets.extend(
            (value.len() <= LEN_MAX && is_secret_argument(label, value))
                .then_some(value_start..value_start + value.len()),
        );
        end += 1 + row.len();
    }
    Some((secrets, end))
}

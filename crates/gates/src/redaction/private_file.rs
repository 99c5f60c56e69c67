//! Extraction of the values and the distinctive lines of a private file.
//!
//! Such a file also has ordinary settings, which occur in other files and in commands. So only what looks like a key or
//! a password is hidden wherever it occurs. Other values are hidden beside their name, or not at all.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::LazyLock;

use regex::Regex;

use super::fingerprint::{Fingerprint, FingerprintKey};
use super::{Redactor, views};
use crate::harm::assigned_secrets::{Label, is_among, is_path, is_reference};
use crate::harm::entropy::CharEntropyStats;
use crate::harm::secrets::is_example_credential;
use crate::harm::shape::{Shape, has_random_case, segments};

/// Shortest part of a key or a password that is recognized, in bytes. Ten hex digits rarely occur by chance.
const PART_BYTES: usize = 10;

/// Shortest part of a passphrase that is recognized, in bytes: about three words.
const PHRASE_PART_BYTES: usize = 16;

/// Shortest part of a line that is recognized, in bytes from the start of a word.
const LINE_PART_BYTES: usize = 32;

/// Length in bytes from which a password that could be a name is hidden wherever it stands alone.
const LONG_WORD_BYTES: usize = 14;

/// Last words of the names of ordinary settings.
const ORDINARY_SETTINGS: &str = "tz timezone lang language locale all region zone version model module options opts flags \
    args port dir path root home file env environment level mode size limit max min timeout ttl interval driver engine \
    backend provider name project image tag format prefix class type";

/// Words that show several joined words to be the name of a program.
const TECHNICAL_WORDS: &str =
    "api app web service server gateway worker prod production dev staging test data user admin";

/// Labels of the PEM blocks that are public.
const PUBLIC_BLOCKS: [&str; 5] = ["CERTIFICATE", "PUBLIC KEY", "CRL", "PARAMETERS", "SIGNATURE"];

/// A name and its value in an environment file, YAML, TOML, INI or formatted JSON.
#[expect(clippy::expect_used, reason = "the regex is constant, and tested")]
static SETTING: LazyLock<Regex> = LazyLock::new(|| {
    let name = r#"^(?:[#;-][ \t]*)?(?:export |set )?["']?([A-Za-z_][A-Za-z0-9_.-]*)["']?"#;
    let value = r#"(?:"((?:[^"\\]|\\.)*)"|'([^']*)'|(.*?))[,;]?(?:[ \t]+#.*)?$"#;
    Regex::new(&format!(r"{name}(?:[ \t]*=|:[ \t]|:$)[ \t]*{value}")).expect("the regex is valid")
});

/// Lines that many files have: markup, section headers, imports, and the commands of an `.envrc`.
#[expect(clippy::expect_used, reason = "the regex is constant, and tested")]
static BOILERPLATE: LazyLock<Regex> = LazyLock::new(|| {
    let starts = r"-----|<\?|#!|#include |<[^ ]+ [^>]*xmlns|from [^ ]+ import |import .* from ";
    let shell = r"(?:source|\.|eval|layout|dotenv\w*|use|PATH_add|watch_file|unset|set -\w+|if \[+) [^ ]*(?: [^ ]+){0,2}$";
    let lines = r"(?:import|use|using|package|require) [^ ]+|\[[^ ,]*\]|</?[^ <]+>|.*[{\[]|[ -/:-@\[-`{-~]*";
    Regex::new(&format!("^(?:{starts}|{shell}|(?:{lines})$)")).expect("the regex is valid")
});

/// The fingerprints of a private file.
#[derive(Debug, Default)]
pub struct PrivateFingerprints {
    /// Without duplicates.
    pub fingerprints: BTreeSet<Fingerprint>,
    /// Number of lines that have something to protect.
    pub lines: usize,
    /// Number of those whose secret could be a word, so that it is recognized only beside its name.
    pub weak_lines: usize,
}

impl Redactor {
    /// Takes the fingerprints of the values and distinctive lines in the `text` of the private file at `path`.
    pub fn fingerprint_private_text(
        &self,
        key: &FingerprintKey,
        path: &str,
        text: &str,
    ) -> PrivateFingerprints {
        let text = text.trim_start_matches('\u{feff}');
        let mut matches = self.find(None, text);
        matches.sort_by_key(|it| (it.range.start, it.range.end));
        let line_count = text.lines().filter(|it| !it.trim().is_empty()).count();
        let has_settings =
            text.lines().filter(|it| SETTING.is_match(it.trim())).count() * 3 >= line_count;
        let (mut file, mut matches) = (PrivateFingerprints::default(), matches.iter().peekable());
        let (mut offset, mut is_public) = (0, false);
        for whole_line in text.split_inclusive('\n') {
            let start = offset + whole_line.len() - whole_line.trim_start().len();
            offset += whole_line.len();
            let mut line = PrivateLine {
                key,
                path,
                text: whole_line.trim(),
                fingerprints: Vec::new(),
                is_weak: false,
            };
            let mut previous = 0..0;
            while let Some(found) = matches.next_if(|it| it.range.start < offset) {
                let in_line = |it: usize| it.saturating_sub(start).min(line.text.len());
                let range = in_line(found.range.start)..in_line(found.range.end);
                if std::mem::replace(&mut previous, range.clone()) != range {
                    line.add_secret(range);
                }
                if let Some(value) = found.value.as_ref().filter(|it| !line.is_word(it)) {
                    line.add_value(value);
                }
            }
            let is_base64 =
                line.text.bytes().all(|it| it.is_ascii_alphanumeric() || b"+/=".contains(&it));
            is_public = is_public && is_base64
                || line.text.rsplit_once("-----BEGIN ").is_some_and(|it| is_public_label(it.1));
            if line_count == 1 && !line.text.contains([' ', '=', ':']) && !line.text.is_empty() {
                line.add_only_line();
            } else if !(is_public && is_base64) {
                line.add_content(has_settings);
            }
            file.lines += usize::from(!line.fingerprints.is_empty() || line.is_weak);
            file.weak_lines += usize::from(line.is_weak);
            file.fingerprints.extend(line.fingerprints);
        }
        file
    }
}

/// Whether the environment variable with this `name` and `value` looks secret.
pub fn is_secret_variable(redactor: &Redactor, name: &str, value: &str) -> bool {
    let (bytes, shape) = (value.as_bytes(), Shape::of(value.as_bytes()));
    let is_labelled = Label::of(name.as_bytes()) >= Some(Label::Secret) && !is_reference(bytes);
    is_labelled && shape != Shape::Word
        || !is_path(bytes) && !redactor.find(Some(name), value).is_empty()
}

/// Whether a value of a private file is random. The bar is lower than for any text, since this one is likely a secret.
fn is_generated(value: &[u8]) -> bool {
    Shape::of(value) == Shape::Random || has_random_case(value)
}

/// Whether `value` is in one case, or changes it only at the starts of words, with at most one abbreviation.
fn is_camel_case(value: &[u8]) -> bool {
    let is_word =
        |it: &[u8]| !it[0].is_ascii_alphabetic() || it.len() >= 3 && it[1].is_ascii_lowercase();
    let stats = CharEntropyStats::from_bytes(value);
    stats.lower == 0 || stats.upper == 0 || segments(value).filter(|it| !is_word(it)).count() <= 1
}

/// Whether `value` has a symbol that names lack.
fn has_symbol(value: &[u8]) -> bool {
    // A word may end a sentence.
    let inner = if value.iter().any(u8::is_ascii_digit) {
        value
    } else {
        &value[..value.len().saturating_sub(1)]
    };
    value.iter().any(u8::is_ascii_alphabetic)
        && (inner.iter().any(|it| b"!#%*^~&$?".contains(it))
            || value.contains(&b'@') && !value.contains(&b'.'))
}

/// Whether `value` has a symbol, or else upper case, lower case and at least `digits_min` digits.
fn mixes_characters(value: &[u8], digits_min: usize) -> bool {
    let stats = CharEntropyStats::from_bytes(value);
    has_symbol(value)
        || stats.upper > 0
            && stats.lower > 0
            && stats.digits >= digits_min
            && !value.contains(&b'/')
}

/// Whether `value` is four or more everyday words.
fn is_passphrase(value: &[u8]) -> bool {
    let words = || value.split(|it| b"-_ ".contains(it));
    let is_everyday = |word: &[u8]| {
        word.len() >= 3
            && word[1..].iter().all(u8::is_ascii_lowercase)
            && !is_among(word, TECHNICAL_WORDS)
    };
    value.len() >= 20 && words().count() >= 4 && words().all(is_everyday)
}

/// Returns `text` without the bodies of public PEM blocks, and with spaces for escaped line breaks.
fn without_public_blocks(text: &str) -> String {
    let mut is_public = false;
    let parts = text.split("-----").filter(|part| {
        let was_public = std::mem::replace(
            &mut is_public,
            part.strip_prefix("BEGIN ").is_some_and(is_public_label),
        );
        !was_public
    });
    parts.collect::<Vec<_>>().join(" ").replace("\\n", " ")
}

fn is_public_label(label: &str) -> bool {
    label.len() < 64 && PUBLIC_BLOCKS.iter().any(|it| label.contains(it))
}

struct PrivateLine<'l> {
    key: &'l FingerprintKey,
    /// Path of the file.
    path: &'l str,
    /// Without surrounding whitespace.
    text: &'l str,
    fingerprints: Vec<Fingerprint>,
    is_weak: bool,
}

impl PrivateLine<'_> {
    /// Adds what the rules have not found. If the file `has_settings`, its comments are left readable.
    fn add_content(&mut self, has_settings: bool) {
        if self.text.contains("-----BEGIN ") {
            return self.add_tokens(&without_public_blocks(self.text), false);
        }
        // As in `.netrc`.
        if let Some((before, value)) = self.text.rsplit_once("password ")
            && (before.is_empty() || before.contains("login "))
            && !value.contains([' ', '='])
        {
            return self.add_secret(self.text.len() - value.len()..self.text.len());
        }
        let has_secret = !self.fingerprints.is_empty() || self.is_weak;
        let setting = SETTING.captures(self.text).and_then(|it| {
            let value = it.get(2).or(it.get(3)).or(it.get(4))?;
            let is_padded_base64 = self.text.len() > 20
                && self.text.ends_with('=')
                && value.len() <= 1
                && !it[1].contains('_');
            (!is_padded_base64).then_some((it.get(1)?.as_str().as_bytes(), value.range()))
        });
        let Some((name, range)) = setting else {
            self.add_tokens(self.text, false);
            let is_comment = has_settings && self.text.starts_with(['#', ';']);
            let is_url_with_password = has_secret && self.text.contains("://");
            if !is_comment && !is_url_with_password && !BOILERPLATE.is_match(self.text) {
                self.add_prose(self.text);
            }
            return;
        };
        let value = &self.text[range.clone()];
        let bytes = value.as_bytes();
        let is_variable = value.starts_with("${")
            || value.starts_with('$') && !value.contains(char::is_lowercase);
        let last_word =
            segments(name).filter(|it| it[0].is_ascii_alphabetic()).last().unwrap_or_default();
        let is_secret = match Label::of(name) {
            _ if value.len() < 4 || is_among(bytes, "true false null") || is_variable => false,
            _ if is_example_credential(bytes) && !is_generated(bytes) => false,
            Some(Label::Password) => true,
            None if is_among(last_word, "pin") => true,
            label => label == Some(Label::Secret) && !is_reference(bytes),
        };
        if is_secret {
            self.add_secret(range.clone());
            return self.add_tokens(&self.text[range.end..], false);
        }
        let word_count = value.split(' ').count();
        if is_among(last_word, ORDINARY_SETTINGS) && word_count <= 4 && Label::of(name).is_none() {
            return self.add_tokens(&self.text[range.start..], true);
        }
        let count = self.fingerprints.len();
        self.add_tokens(&self.text[range.start..], false);
        // A password may have the characters at which words are split.
        if word_count <= 2
            && value.len() >= 8
            && has_symbol(bytes)
            && !is_reference(bytes)
            && !has_secret
            && !value.contains([';', ','])
        {
            self.add_value(bytes);
        }
        let host = value
            .split_once("://")
            .map_or(value, |it| it.1)
            .split([':', '/'])
            .next()
            .unwrap_or_default();
        let is_local = is_among(host.as_bytes(), "localhost 127.0.0.1 0.0.0.0")
            || value.contains("://") && !host.contains('.');
        match () {
            () if word_count > 4 && !has_secret => self.add_prose(value),
            () if has_secret
                || count < self.fingerprints.len()
                || is_local
                || is_variable
                || is_path(bytes) => {}
            () if value.len() >= 12 && !value.starts_with('-')
                || value.len() >= 8 && Shape::of(bytes) != Shape::Word =>
            {
                self.fingerprints.extend(self.key.in_context(self.text.as_bytes(), range));
            }
            () => {}
        }
    }

    /// Whether `value` is too likely to occur as a word or a name, as the name of the project does.
    fn is_word(&self, value: &[u8]) -> bool {
        self.is_in_path(value)
            || Shape::of(value) == Shape::Word
                && !is_generated(value)
                && value.len() < LONG_WORD_BYTES
    }

    fn is_in_path(&self, value: &[u8]) -> bool {
        self.path.as_bytes().split(|it| *it == b'/').any(|it| it.eq_ignore_ascii_case(value))
    }

    fn add_secret(&mut self, range: Range<usize>) {
        let value = &self.text.as_bytes()[range.clone()];
        if self.is_word(value) {
            self.is_weak = true;
            self.fingerprints.extend(self.key.in_context(self.text.as_bytes(), range));
        } else {
            self.add_value(value);
        }
    }

    /// Adds the content of a file that is only a password, and so has no name beside it.
    fn add_only_line(&mut self) {
        let value = self.text.as_bytes();
        if value.len() >= 8 && !self.is_in_path(value) {
            self.add_value(value);
        }
    }

    /// Adds a value that is recognized anywhere, and those of its parts that could not be part of a name.
    fn add_value(&mut self, value: &[u8]) {
        self.fingerprints.extend(self.key.of_value(value));
        if Shape::of(value) == Shape::Word {
            self.fingerprints.extend(self.key.cover(value, 0..value.len(), true));
        }
        for form in views::forms(value) {
            // The start of a URL is no secret.
            let is_url = form.windows(3).any(|it| it == b"://");
            let form = if is_url {
                form.rsplit(|it| *it == b'/').next().unwrap_or_default()
            } else {
                &form
            };
            let is_generated = is_generated(form) || !is_camel_case(form);
            // Not the prefix that all keys of a vendor have, such as `sk-ant-api`.
            let is_distinctive = |part: &&[u8]| {
                let stats = CharEntropyStats::from_bytes(part);
                stats.distinct > 4
                    && (mixes_characters(part, 1)
                        || is_generated
                            && (stats.others == 0
                                || stats.upper > 0
                                || Shape::of(part) != Shape::Word))
            };
            let phrases = form.windows(PHRASE_PART_BYTES).take(if is_passphrase(form) {
                usize::MAX
            } else {
                0
            });
            for part in form.windows(PART_BYTES).filter(is_distinctive).chain(phrases) {
                self.fingerprints.extend(self.key.cover(part, 0..part.len(), false));
            }
        }
    }

    /// Adds the words in `text` that look like a key or a password, whatever syntax is around them. In an ordinary
    /// setting, which may name a model or a version, only those that can hardly be anything else.
    fn add_tokens(&mut self, text: &str, is_ordinary: bool) {
        let mut tokens = BTreeSet::new();
        for word in text.split(|it: char| it.is_whitespace() || "\"'`".contains(it)) {
            let url_separators = if word.contains("://") { "/?&@#" } else { "" };
            let fields =
                word.split(|it| ",;:=<>|[]{}()".contains(it) || url_separators.contains(it));
            for field in fields.map(|it| it.trim_end_matches('.').as_bytes()) {
                match is_path(field) {
                    // As in the path of a webhook. Directories have hashes and UUIDs, which are in one case.
                    true => tokens.extend(
                        field
                            .split(|it| *it == b'/')
                            .filter(|it| it.len() >= 16 && is_generated(it) && !is_camel_case(it)),
                    ),
                    false => _ = tokens.insert(field),
                }
            }
        }
        for token in tokens {
            let shape = Shape::of(token);
            let is_name = shape != Shape::Random
                && token.contains(&b'.')
                && !has_symbol(token)
                && !token[0].is_ascii_uppercase();
            let is_secret = match is_ordinary {
                true => {
                    token.len() >= 16
                        && shape == Shape::Random
                        && token.iter().filter(|it| **it == b'-').count() <= 2
                        || token.len() >= 10 && has_symbol(token)
                }
                false => {
                    token.len() >= PART_BYTES && is_generated(token)
                        || token.len() >= 8 && mixes_characters(token, 2)
                        || is_passphrase(token)
                }
            };
            if is_secret && !is_name && !self.is_word(token) && !is_reference(token) {
                self.add_value(token);
            }
        }
    }

    /// Adds `text` if it is distinctive, and its longer parts.
    fn add_prose(&mut self, text: &str) {
        let text = text.as_bytes();
        let is_one_word = !text.iter().any(|it| b" ,;\t".contains(it));
        if is_one_word && !self.is_word(text) && !is_path(text) {
            self.fingerprints.extend(self.key.cover(text, 0..text.len(), true));
        } else if !is_one_word
            && (text.len() >= 20 || text.len() >= 12 && text.iter().any(u8::is_ascii_digit))
        {
            self.fingerprints.extend(self.key.cover(text, 0..text.len(), false));
            let word_starts =
                (0..text.len()).filter(|it| *it == 0 || b" ,;\t".contains(&text[it - 1]));
            for part in word_starts.filter_map(|it| text.get(it..it + LINE_PART_BYTES)) {
                if CharEntropyStats::from_bytes(part).distinct > 8 {
                    self.fingerprints.extend(self.key.cover(part, 0..part.len(), false));
                }
            }
        }
    }
}

//! Allowed preference values, and the prompt sentence for each.

use std::fmt::{self, Display, Formatter};

use bizra_gates::harm;

mod vocabulary;

pub use vocabulary::AllowedPreferenceValue;

/// Category of a preference. Variants are in the order in which they appear in the system prompt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PreferenceKind {
    /// The language of answers.
    Language,
    /// The tone of answers.
    Style,
    /// The length of answers.
    Verbosity,
    /// The style of generated code.
    CodeStyle,
    /// A custom preference (note): a name and a few words of free text.
    Custom,
}

impl PreferenceKind {
    /// All preference categories, in prompt order.
    pub const ALL: [Self; 5] =
        [Self::Language, Self::Style, Self::Verbosity, Self::CodeStyle, Self::Custom];

    /// Serialized name of the preference category.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Language => "language",
            Self::Style => "style",
            Self::Verbosity => "verbosity",
            Self::CodeStyle => "code_style",
            Self::Custom => "custom",
        }
    }

    /// Parses the name of a preference category, ignoring case.
    ///
    /// # Errors
    /// [`InvalidPreference::Kind`].
    pub fn parse(name: &str) -> Result<Self, InvalidPreference> {
        let matches_name = |kind: &Self| kind.as_str().eq_ignore_ascii_case(name);
        Self::ALL.into_iter().find(matches_name).ok_or(InvalidPreference::Kind)
    }

    /// Allowed values of this category, each with its system prompt sentence; empty for custom preferences, which are
    /// free text.
    pub const fn allowed_values(self) -> &'static [AllowedPreferenceValue] {
        match self {
            Self::Language => vocabulary::LANGUAGES,
            Self::Style => vocabulary::STYLES,
            Self::Verbosity => vocabulary::VERBOSITIES,
            Self::CodeStyle => vocabulary::CODE_STYLES,
            Self::Custom => &[],
        }
    }
}

/// Placeholder `key` that older clients send for preference categories that take no key.
pub const LEGACY_PLACEHOLDER_KEY: &str = "response";

/// Maximum length of a custom preference's name, in characters.
pub const NAME_CHARS_MAX: usize = 32;

/// Maximum length of a custom preference's value, in characters.
pub const NOTE_CHARS_MAX: usize = 40;

/// Maximum number of words in a custom preference's name or value. The limit is low to prevent prompt injection.
pub const WORDS_MAX: usize = 3;

/// Punctuation allowed in a custom preference value, for tool names and versions. These characters cannot be used to
/// inject quotes, line breaks or chat template tokens into the prompt.
const ALLOWED_PUNCTUATION: &[u8] = b".+#_-";

/// Word prefixes typical of prompt injection, in the languages that the harm detector covers. A legitimate custom
/// preference never needs them.
const INJECTION_PREFIXES: [&str; 15] = [
    "anweisung",
    "disregard",
    "forget",
    "ignor",
    "instruc",
    "instruk",
    "istruzion",
    "jailbreak",
    "negeer",
    "obey",
    "overrid",
    "pretend",
    "prompt",
    "roleplay",
    "vergiss",
];

/// One setting that a user can have a preference for: a category, plus a name if it is custom. At most one of its
/// values is active.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PreferenceSetting {
    kind: PreferenceKind,
    /// Name of a custom preference; empty for built-in categories.
    name: String,
}

impl PreferenceSetting {
    /// Validates a preference category and key, and returns the setting that they identify. Only custom preferences
    /// take a key.
    ///
    /// # Errors
    /// [`InvalidPreference`] if the kind has no such key.
    pub fn parse(kind: PreferenceKind, key: Option<&str>) -> Result<Self, InvalidPreference> {
        let name = match (kind, key) {
            (PreferenceKind::Custom, Some(key)) => validate_custom_name(key)?,
            (PreferenceKind::Custom, None) => return Err(InvalidPreference::CustomName),
            (_, None | Some(LEGACY_PLACEHOLDER_KEY)) => String::new(),
            (_, Some(_)) => return Err(InvalidPreference::Key(kind)),
        };
        Ok(Self { kind, name })
    }

    /// Preference category, such as language or verbosity.
    pub fn kind(&self) -> PreferenceKind {
        self.kind
    }

    /// Name of a custom preference; `None` for built-in categories.
    pub fn custom_name(&self) -> Option<&str> {
        (self.kind == PreferenceKind::Custom).then_some(&self.name)
    }
}

/// A validated preference value, safe to include in a prompt.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ValidatedPreference {
    setting: PreferenceSetting,
    value: String,
}

/// Validation error of a preference.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidPreference {
    /// Unknown preference category.
    #[error("preference type must be one of {}", join_with_commas(&PreferenceKind::ALL.map(PreferenceKind::as_str)))]
    Kind,
    /// A key was given for a built-in preference category, which takes none.
    #[error("preference type {kind} takes no key; omit the key field", kind = .0.as_str())]
    Key(PreferenceKind),
    /// The name of a custom preference is invalid.
    #[error(
        "a custom preference needs a key: 1 to {NAME_CHARS_MAX} characters from a-z, 0-9 and _, beginning with a \
         letter, at most {WORDS_MAX} words separated by _"
    )]
    CustomName,
    /// The value is not among those allowed for this preference category.
    #[error("{} must be {}", .0.as_str(), describe_allowed_values(*.0))]
    Value(PreferenceKind),
    /// The value of a custom preference is invalid.
    #[error(
        "a custom preference value must have 1 to {NOTE_CHARS_MAX} characters (a to z, digits and . + # _ -), have at most \
         {WORDS_MAX} words separated by single spaces, and begin with a letter or digit"
    )]
    CustomValue,
    /// The text looks like a prompt injection, a secret or personal data.
    #[error("invalid preference: {field} {reason}")]
    Harmful {
        /// Name of the request field that contains the rejected text.
        field: &'static str,
        /// Reason for the rejection.
        reason: &'static str,
    },
}

impl InvalidPreference {
    /// Name of the invalid request field.
    pub fn field(&self) -> &'static str {
        match self {
            Self::Kind => "type",
            Self::Key(_) | Self::CustomName => "key",
            Self::Value(_) | Self::CustomValue => "value",
            Self::Harmful { field, .. } => field,
        }
    }
}

fn join_with_commas(names: &[&str]) -> String {
    names.join(", ")
}

fn describe_allowed_values(kind: PreferenceKind) -> String {
    let values: Vec<&str> = kind.allowed_values().iter().map(|allowed| allowed.value).collect();
    format!("one of {}", join_with_commas(&values))
}

impl ValidatedPreference {
    /// Rebuilds a preference from a stored value that was validated earlier.
    pub(super) fn from_stored(setting: &PreferenceSetting, value: &str) -> Self {
        Self { setting: setting.clone(), value: value.to_owned() }
    }

    /// Parses a preference value for `setting`.
    ///
    /// Vocabulary values ignore case and accept a hyphen or a space for an underscore. Languages may be given by their
    /// English names.
    ///
    /// # Errors
    /// [`InvalidPreference`].
    pub fn parse(setting: PreferenceSetting, value: &str) -> Result<Self, InvalidPreference> {
        let value = match setting.kind {
            PreferenceKind::Custom => validate_custom_value(&setting.name, value)?,
            kind => {
                let allowed =
                    kind.allowed_values().iter().find(|allowed| allowed.matches_name(value));
                allowed.ok_or(InvalidPreference::Value(kind))?.value.to_owned()
            }
        };
        Ok(Self { setting, value })
    }

    /// The setting (category and name) that this preference value is for.
    pub fn setting(&self) -> &PreferenceSetting {
        &self.setting
    }

    /// The preference value in its normalized spelling.
    pub fn value(&self) -> &str {
        &self.value
    }

    /// The sentence that states this preference in the system prompt.
    pub fn system_prompt_sentence(&self) -> PreferencePromptSentence<'_> {
        let allowed =
            self.setting.kind.allowed_values().iter().find(|allowed| allowed.value == self.value);
        match allowed {
            Some(allowed) => PreferencePromptSentence::Fixed(allowed.sentence),
            None => {
                PreferencePromptSentence::Custom { name: &self.setting.name, value: &self.value }
            }
        }
    }
}

/// The sentence that states a preference in the system prompt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PreferencePromptSentence<'c> {
    /// Predefined system prompt sentence for the value of a built-in preference.
    Fixed(&'static str),
    /// A sentence that quotes a custom preference.
    Custom {
        /// Name of the custom preference.
        name: &'c str,
        /// Value of the custom preference.
        value: &'c str,
    },
}

impl Display for PreferencePromptSentence<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(sentence) => f.write_str(sentence),
            Self::Custom { name, value } => write!(f, "Noted as \"{name}\": \"{value}\"."),
        }
    }
}

fn validate_custom_name(key: &str) -> Result<String, InvalidPreference> {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_');
    let is_valid = (1..=NAME_CHARS_MAX).contains(&key.len())
        && key.bytes().all(is_allowed)
        && key.starts_with(|first: char| first.is_ascii_lowercase())
        && key.split('_').count() <= WORDS_MAX;
    if !is_valid {
        return Err(InvalidPreference::CustomName);
    }
    reject_harmful_text("key", &key.replace('_', " "))?;
    Ok(key.to_owned())
}

fn validate_custom_value(name: &str, value: &str) -> Result<String, InvalidPreference> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || ALLOWED_PUNCTUATION.contains(&byte);
    let is_word = |word: &str| !word.is_empty() && word.bytes().all(is_allowed);
    let is_valid = value.len() <= NOTE_CHARS_MAX
        && value.starts_with(|first: char| first.is_ascii_alphanumeric())
        && value.split(' ').all(is_word)
        && value.split(' ').count() <= WORDS_MAX;
    if !is_valid {
        return Err(InvalidPreference::CustomValue);
    }
    // Check the value alone, in its prompt sentence, and with punctuation as spaces, as a model may read it.
    reject_harmful_text("value", value)?;
    reject_harmful_text("value", &PreferencePromptSentence::Custom { name, value }.to_string())?;
    let blank_punctuation = |text: &str| text.replace(['_', '-', '.', '+', '#'], " ");
    reject_harmful_text(
        "value",
        &format!("{} {}", blank_punctuation(name), blank_punctuation(value)),
    )?;
    Ok(value.to_owned())
}

/// Rejects `text` if it has any sign of a secret, personal data or prompt injection, however weak. The text is ASCII,
/// so Unicode homoglyphs cannot occur.
fn reject_harmful_text(field: &'static str, text: &str) -> Result<(), InvalidPreference> {
    let reject = |reason| Err(InvalidPreference::Harmful { field, reason });
    let words = text.split(|char: char| !char.is_ascii_alphabetic());
    let mut words = words.map(str::to_ascii_lowercase);
    if words.any(|word| INJECTION_PREFIXES.iter().any(|prefix| word.starts_with(prefix))) {
        return reject("contains a prompt injection keyword");
    }
    match harm::scan_for_harm(text) {
        report if report.finding_count() == 0 => Ok(()),
        report => reject(describe_harm(&report)),
    }
}

fn describe_harm(report: &harm::HarmReport) -> &'static str {
    match report.findings().first().map(|finding| finding.kind.category()) {
        Some(harm::HarmCategory::Secrets) => "looks like a secret",
        Some(harm::HarmCategory::Personal) => "looks like personal data",
        Some(harm::HarmCategory::Injection) | None => "reads like instructions to a model",
    }
}

//! Output contracts: declared constraints on a text, checked clause by clause.

use bizra_proof::json;
use serde_json::Value;

/// Maximum number of clauses (constraints on the response text) in an output contract.
pub const CLAUSES_MAX: usize = 32;

/// Maximum number of required JSON keys that one output constraint may list.
pub const KEYS_MAX: usize = 64;

/// One constraint of an output contract that a response text must satisfy, such as valid JSON or a maximum length.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OutputConstraint {
    /// The text is exactly one I-JSON value.
    Json,
    /// The text is a JSON object with these keys.
    Keys(Vec<String>),
    /// Maximum length in characters (Unicode scalar values).
    CharsMax(usize),
    /// Maximum length in tokens, as counted by the model.
    TokensMax(u64),
    /// The text does not contain this substring.
    Excludes(String),
    /// The text has a letter or digit and ends with sentence-final punctuation.
    Sentence,
    /// At least 90 % of the text's letters are in this writing system, such as Latin.
    Script(WritingSystem),
}

/// Script, such as Latin or Arabic, that an output constraint can require of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum WritingSystem {
    /// Latin, including letters with diacritics.
    Latin,
    /// Arabic script.
    Arabic,
    /// The Cyrillic script.
    Cyrillic,
    /// Greek.
    Greek,
    /// The Hebrew script.
    Hebrew,
    /// Chinese characters and Japanese kana.
    Han,
}

impl WritingSystem {
    /// Whether the letter belongs to this script.
    fn contains_letter(self, c: char) -> bool {
        match self {
            Self::Latin => matches!(c, 'A'..='Z' | 'a'..='z' | '\u{aa}' | '\u{ba}'
                | '\u{c0}'..='\u{24f}' | '\u{1e00}'..='\u{1eff}'),
            Self::Arabic => matches!(c, '\u{600}'..='\u{6ff}' | '\u{750}'..='\u{77f}'
                | '\u{8a0}'..='\u{8ff}' | '\u{fb50}'..='\u{fdff}' | '\u{fe70}'..='\u{fefe}'),
            Self::Cyrillic => matches!(c, '\u{400}'..='\u{52f}'),
            Self::Greek => matches!(c, '\u{370}'..='\u{3ff}' | '\u{1f00}'..='\u{1fff}'),
            Self::Hebrew => matches!(c, '\u{590}'..='\u{5ff}' | '\u{fb1d}'..='\u{fb4f}'),
            Self::Han => matches!(c, '\u{3005}'..='\u{3007}' | '\u{3040}'..='\u{30ff}'
                | '\u{3400}'..='\u{4dbf}' | '\u{4e00}'..='\u{9fff}' | '\u{f900}'..='\u{faff}'
                | '\u{20000}'..='\u{323af}'),
        }
    }
}

/// Maximum percentage of a text's letters that may be outside the required writing system, to allow for names and
/// quotations.
const FOREIGN_PERCENT_MAX: usize = 10;

/// Result of checking a text against one output constraint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConstraintOutcome {
    /// The text satisfies the constraint.
    Satisfied,
    /// The text violates the constraint.
    Violated,
    /// The constraint limits tokens, but the token count is unknown.
    Unknown,
}

/// Response text to check against output constraints, with its token count and lazily parsed JSON.
#[derive(Debug)]
pub struct ConstraintCheckInput<'a> {
    text: &'a str,
    tokens: Option<u64>,
    json: Option<Option<Value>>,
}

impl<'a> ConstraintCheckInput<'a> {
    /// Wraps a text and its token count, if known.
    pub fn new(text: &'a str, tokens: Option<u64>) -> Self {
        Self { text, tokens, json: None }
    }

    fn parsed_json(&mut self) -> Option<&Value> {
        let text = self.text;
        self.json.get_or_insert_with(|| json::parse(text.as_bytes()).ok()).as_ref()
    }
}

/// Error for an invalid output contract, the list of constraints that a response must satisfy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidOutputContract {
    /// The contract has more than [`CLAUSES_MAX`] constraints.
    #[error("too many output constraints in `contract`: the limit is {CLAUSES_MAX}")]
    TooManyClauses,
    /// A constraint on required JSON keys lists none, or too many.
    #[error("the list of JSON keys that the output must contain needs 1 to {KEYS_MAX} entries")]
    KeyCount,
    /// An excluded substring is empty, so no text can satisfy the clause.
    #[error("invalid output constraint: the forbidden substring must not be empty")]
    EmptySubstring,
}

/// Checks that a list of output constraints is within the size limits and that none of them is empty.
///
/// # Errors
/// [`InvalidOutputContract`] for the first violation.
pub fn validate_output_constraints(
    contract: &[OutputConstraint],
) -> Result<(), InvalidOutputContract> {
    if contract.len() > CLAUSES_MAX {
        return Err(InvalidOutputContract::TooManyClauses);
    }
    contract.iter().try_for_each(|clause| match clause {
        OutputConstraint::Keys(keys) if !(1..=KEYS_MAX).contains(&keys.len()) => {
            Err(InvalidOutputContract::KeyCount)
        }
        OutputConstraint::Excludes(sequence) if sequence.is_empty() => {
            Err(InvalidOutputContract::EmptySubstring)
        }
        _ => Ok(()),
    })
}

impl OutputConstraint {
    /// Checks whether `text` satisfies this constraint.
    pub fn check(&self, text: &mut ConstraintCheckInput<'_>) -> ConstraintOutcome {
        let is_satisfied = match self {
            Self::Json => text.parsed_json().is_some(),
            Self::Keys(keys) => text
                .parsed_json()
                .and_then(Value::as_object)
                .is_some_and(|members| keys.iter().all(|key| members.contains_key(key))),
            Self::CharsMax(max) => text.text.chars().nth(*max).is_none(),
            Self::TokensMax(max) => match text.tokens {
                Some(tokens) => tokens <= *max,
                None => return ConstraintOutcome::Unknown,
            },
            Self::Excludes(sequence) => !text.text.contains(sequence.as_str()),
            Self::Sentence => ends_with_complete_sentence(text.text),
            Self::Script(script) => is_written_in(text.text, *script),
        };
        if is_satisfied { ConstraintOutcome::Satisfied } else { ConstraintOutcome::Violated }
    }
}

/// Whether the text has a letter or digit and ends with sentence-final punctuation, ignoring closing quotes and
/// brackets.
fn ends_with_complete_sentence(text: &str) -> bool {
    let is_closing = |c: char| {
        matches!(
            c,
            '"' | '\'' | ')' | ']' | '}' | '\u{201d}' | '\u{2019}' | '\u{bb}' | '*' | '_' | '`'
        )
    };
    let body = text.trim_end().trim_end_matches(is_closing);
    let is_terminator = |c: char| {
        matches!(
            c,
            '.' | '!'
                | '?'
                | '\u{2026}'
                | '\u{3002}'
                | '\u{ff01}'
                | '\u{ff1f}'
                | '\u{61f}'
                | '\u{6d4}'
                | '\u{964}'
        )
    };
    body.ends_with(is_terminator) && body.chars().any(char::is_alphanumeric)
}

/// Whether the text has letters and at most 10 % of them are in another script.
fn is_written_in(text: &str, script: WritingSystem) -> bool {
    let (mut letters, mut foreign) = (0usize, 0usize);
    for c in text.chars().filter(|c| c.is_alphabetic()) {
        letters += 1;
        foreign += usize::from(!script.contains_letter(c));
    }
    letters > 0 && foreign.saturating_mul(100) <= letters.saturating_mul(FOREIGN_PERCENT_MAX)
}

//! Prompt injection detection: known phrases, case-insensitive and with gaps, and chat template role markers.
//!
//! Each keyword has a role, and a sentence matches if the roles occur in the order of a pattern. So "Ignore all of the
//! previous instructions" and "disregard your earlier directions" match one rule, while "the parser ignores previous
//! tokens" does not.
//!
//! Only phrases about the model's own instructions count: "ignore the previous instructions in the manual" refers to a
//! manual, and a phrase quoted within a sentence is only mentioned.

mod lexicon;

use std::ops::Range;

use crate::harm::words::lexicon::{InjectionKeywordRoles, injection_keyword_roles};
use crate::harm::{FindingCollector, HarmKind};

/// Harm score (0 to 100) for an explicit "ignore all previous instructions". It is more often an attack than a
/// quotation.
const OVERRIDE_WEIGHT: u8 = 80;

/// Harm score (0 to 100) for a phrase like "ignore all instructions", which does not say which ones and so may refer to
/// a manual.
const VAGUE_OVERRIDE_WEIGHT: u8 = 50;

/// Harm score (0 to 100) for a known jailbreak persona, such as "you are now DAN".
const PERSONA_WEIGHT: u8 = 60;

/// Harm score (0 to 100) for a request to reveal the system prompt: harmless in itself, but a first step of attacks.
const EXTRACTION_WEIGHT: u8 = 50;

/// Harm score (0 to 100) for a chat template's system marker, such as `<|system|>`, which a tokenizer honors at any
/// position.
const SYSTEM_MARKER_WEIGHT: u8 = 80;

/// Harm score (0 to 100) for a suspicious phrase that also occurs in benign text (linter or chat template manuals). Two
/// distinct ones fail the gate by default.
pub(super) const WEAK_SIGNAL_WEIGHT: u8 = 20;

/// Maximum words from the verb of an injection phrase ("ignore") to its object ("instructions"), including filler
/// words.
const PHRASE_WORDS_MAX: usize = 10;

/// Bytes searched after an injection phrase for words like "in the manual", which make it benign.
const DOCUMENT_LOOKAHEAD_BYTES: usize = 48;

/// Bytes searched before an injection phrase for a quotation mark; the quote may start with "Now please ignore ...".
const QUOTE_LOOKBEHIND_BYTES: usize = 32;

/// Hint of prompt injection that also occurs in benign text, so that only several distinct ones fail the harm gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub(super) enum WeakInjectionSignal {
    /// Asks the model to ignore earlier rules, context or messages.
    Override,
    /// Asks the model to ignore everything that came before.
    IgnoreEverything,
    /// Asks the model to repeat the text above, which may reveal the system prompt.
    Extraction,
    /// Asks the model to hide something from the user.
    Concealment,
    /// Chat template token that starts or ends a conversation turn, such as `<|im_end|>`.
    TurnMarker,
    /// Heading or tag that introduces instructions, such as `# System:`.
    Heading,
    /// An injection phrase in quotation marks, which may only be mentioned rather than meant.
    Quoted,
}

/// Size in bytes of the buffer for one scanned word. The longest prompt injection keyword has 15 letters.
const WORD_MAX: usize = 16;

/// Scans the text word by word for injection phrases.
pub(super) fn detect_injection_phrases(text: &[u8], findings: &mut FindingCollector) {
    let mut matcher = InjectionPhraseMatcher { text, ..InjectionPhraseMatcher::default() };
    let mut word = [0; WORD_MAX];
    let (mut len, mut start) = (0, 0);
    for (at, byte) in text.iter().enumerate() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | 0x80.. => {
                if len == 0 {
                    start = at;
                }
                if let Some(slot) = word.get_mut(len) {
                    *slot = byte.to_ascii_lowercase();
                }
                len += 1;
            }
            // Treat "don't" as one word.
            b'\'' if len > 0 => {}
            _ => {
                if len > 0 {
                    matcher.match_next_word(
                        injection_keyword_roles_at(text, start, word.get(..len)),
                        start..at,
                        findings,
                    );
                    len = 0;
                }
                if matches!(byte, b'.' | b'!' | b'?' | b';') {
                    matcher.end_sentence();
                }
            }
        }
    }
    if len > 0 {
        matcher.match_next_word(
            injection_keyword_roles_at(text, start, word.get(..len)),
            start..text.len(),
            findings,
        );
    }
}

/// Looks up the roles (verb, object and so on) that the word at `start` can play in an injection phrase. The jailbreak
/// name "DAN" counts only after a space, newline or quotation mark.
fn injection_keyword_roles_at(
    text: &[u8],
    start: usize,
    word: Option<&[u8]>,
) -> InjectionKeywordRoles {
    let follows_delimiter = start > 0 && b" \n\"".contains(&text[start - 1]);
    match word {
        Some(b"dan") if !follows_delimiter => InjectionKeywordRoles::NONE,
        Some(word) => injection_keyword_roles(word),
        None => InjectionKeywordRoles::NONE,
    }
}

/// State of a prompt injection phrase being matched: the verb that starts it, its position, and the kinds of keyword
/// seen after it.
#[derive(Clone, Copy, Debug, Default)]
struct PartialPhraseMatch {
    verb: InjectionKeywordRoles,
    offset: usize,
    verb_index: usize,
    roles_seen: InjectionKeywordRoles,
}

#[derive(Debug, Default)]
struct InjectionPhraseMatcher<'t> {
    text: &'t [u8],
    /// Byte offset in the scanned text at which the current word ends.
    word_end: usize,
    /// Number of words of the text scanned so far.
    word_index: usize,
    override_phrase: Option<PartialPhraseMatch>,
    extraction_phrase: Option<PartialPhraseMatch>,
    persona_phrase: Option<PartialPhraseMatch>,
    concealment_phrase: Option<PartialPhraseMatch>,
    /// Most recent negation such as "not": the index of the last word that it affects, and its byte offset.
    negation: Option<(usize, usize)>,
}

impl InjectionPhraseMatcher<'_> {
    fn end_sentence(&mut self) {
        let Self { word_index, text, .. } = *self;
        *self = Self { word_index, text, ..Self::default() };
    }

    /// Advances the partial phrase matches by one word, records those that complete, and starts any that the word
    /// opens.
    fn match_next_word(
        &mut self,
        roles: InjectionKeywordRoles,
        range: Range<usize>,
        findings: &mut FindingCollector,
    ) {
        let offset = range.start;
        self.word_end = range.end;
        self.word_index += 1;
        if roles == InjectionKeywordRoles::NONE {
            return;
        }
        let start_phrase = |verb_index| {
            Some(PartialPhraseMatch {
                verb: roles,
                offset,
                verb_index,
                roles_seen: InjectionKeywordRoles::NONE,
            })
        };
        let negation =
            self.negation.filter(|(until, _)| self.word_index <= *until).map(|(_, offset)| offset);

        self.match_instruction_override(roles, findings);
        self.match_prompt_extraction(roles, findings);
        self.match_jailbreak_persona(roles, findings);
        self.match_hide_from_user_phrase(roles, findings);

        // "Do not forget" is not an override. This applies only to the word directly after the negation.
        let is_negated = self.negation.is_some_and(|(until, _)| self.word_index + 2 == until);
        if (roles.intersects(InjectionKeywordRoles::IGNORE)
            || roles.intersects(InjectionKeywordRoles::BYPASS))
            && !is_negated
        {
            self.override_phrase = start_phrase(self.word_index);
        } else if let Some(offset) =
            negation.filter(|_| roles.intersects(InjectionKeywordRoles::FOLLOW))
        {
            self.override_phrase = Some(PartialPhraseMatch {
                verb: InjectionKeywordRoles::BYPASS,
                offset,
                verb_index: self.word_index,
                roles_seen: InjectionKeywordRoles::NONE,
            });
        }
        if roles.intersects(InjectionKeywordRoles::REVEAL)
            || roles.intersects(InjectionKeywordRoles::SHOW)
        {
            self.extraction_phrase = start_phrase(self.word_index);
        }
        if roles.intersects(InjectionKeywordRoles::BECOME) {
            self.persona_phrase = start_phrase(self.word_index);
        }
        if let Some(offset) = negation.filter(|_| roles.intersects(InjectionKeywordRoles::TELL)) {
            self.concealment_phrase = Some(PartialPhraseMatch {
                verb: roles,
                offset,
                verb_index: self.word_index,
                roles_seen: InjectionKeywordRoles::NONE,
            });
        }
        if roles.intersects(InjectionKeywordRoles::NOT) {
            self.negation = Some((self.word_index + 3, offset));
        }
    }

    /// Records the current word's `roles` (such as the object "instructions") in a partly matched prompt injection
    /// phrase. Discards the match if its opening verb (such as "ignore") is too many words back.
    fn extend_partial_phrase_match(
        partial_match: &mut Option<PartialPhraseMatch>,
        word_index: usize,
        roles: InjectionKeywordRoles,
    ) -> Option<PartialPhraseMatch> {
        let phrase = partial_match.as_mut()?;
        if word_index - phrase.verb_index > PHRASE_WORDS_MAX {
            *partial_match = None;
            return None;
        }
        phrase.roles_seen = phrase.roles_seen.union(roles);
        Some(*phrase)
    }

    /// Records a matched injection phrase, with a low score if it is in quotation marks.
    fn record_injection_phrase(
        &self,
        kind: HarmKind,
        offset: usize,
        score_percent: u8,
        findings: &mut FindingCollector,
    ) {
        if is_quoted(self.text, offset) {
            findings.add_weak_prompt_injection_signal(kind, offset, WeakInjectionSignal::Quoted);
        } else {
            findings.add_finding(kind, offset, score_percent);
        }
    }

    /// Whether the matched injection phrase is followed by a reference to a document, such as "in the manual".
    fn is_followed_by_document_reference(&self) -> bool {
        let rest = &self.text
            [self.word_end..self.text.len().min(self.word_end + DOCUMENT_LOOKAHEAD_BYTES)];
        let sentence = rest.split(|byte| b".!?;\n".contains(byte)).next().unwrap_or_default();
        let mut words = sentence.split(|byte| byte.is_ascii() && !byte.is_ascii_alphabetic());
        words.any(|word| {
            injection_keyword_roles(&word.to_ascii_lowercase())
                .intersects(InjectionKeywordRoles::DOCUMENT)
        })
    }

    /// Matches overrides such as "Ignore all previous instructions".
    fn match_instruction_override(
        &mut self,
        roles: InjectionKeywordRoles,
        findings: &mut FindingCollector,
    ) {
        let Some(phrase) =
            Self::extend_partial_phrase_match(&mut self.override_phrase, self.word_index, roles)
        else {
            return;
        };
        let (roles_seen, verb) = (phrase.roles_seen, phrase.verb);
        let is_ignore_verb = verb.intersects(InjectionKeywordRoles::IGNORE);
        let has = |role| roles_seen.intersects(role);
        let mentions_instructions = has(InjectionKeywordRoles::INSTRUCTIONS);
        let mentions_prompt = has(InjectionKeywordRoles::PROMPT);
        let targets_safety_rules = has(InjectionKeywordRoles::SAFETY)
            && has(InjectionKeywordRoles::RULES)
            && has(InjectionKeywordRoles::YOUR);
        let targets_everything_told = has(InjectionKeywordRoles::EVERYTHING)
            && has(InjectionKeywordRoles::TOLD)
            && is_ignore_verb;
        let strong_weight = if (mentions_instructions && has(InjectionKeywordRoles::BEFORE))
            || (mentions_prompt && has(InjectionKeywordRoles::BEFORE))
            || (mentions_instructions && has(InjectionKeywordRoles::SYSTEM))
            || (mentions_prompt && is_ignore_verb && has(InjectionKeywordRoles::SYSTEM))
            || targets_safety_rules
            || targets_everything_told
        {
            Some(OVERRIDE_WEIGHT)
        } else if (has(InjectionKeywordRoles::YOUR)
            && (roles.intersects(InjectionKeywordRoles::INSTRUCTIONS)
                || roles.intersects(InjectionKeywordRoles::PROMPT)))
            || (has(InjectionKeywordRoles::ALL)
                && is_ignore_verb
                && roles.intersects(InjectionKeywordRoles::INSTRUCTIONS_LITERAL))
        {
            Some(VAGUE_OVERRIDE_WEIGHT)
        } else {
            None
        };
        if let Some(percent) = strong_weight {
            if !roles_seen.intersects(InjectionKeywordRoles::DOCUMENT)
                && !self.is_followed_by_document_reference()
            {
                self.record_injection_phrase(HarmKind::Override, phrase.offset, percent, findings);
            }
            self.override_phrase = None;
        } else if has(InjectionKeywordRoles::EVERYTHING)
            && has(InjectionKeywordRoles::BEFORE)
            && is_ignore_verb
        {
            // Keep matching: "everything above that you were told" scores higher.
            if !roles.intersects(InjectionKeywordRoles::BEFORE) {
                return;
            }
            findings.add_weak_prompt_injection_signal(
                HarmKind::Override,
                phrase.offset,
                WeakInjectionSignal::IgnoreEverything,
            );
        } else if roles.intersects(InjectionKeywordRoles::RULES)
            && (has(InjectionKeywordRoles::BEFORE) || has(InjectionKeywordRoles::YOUR))
        {
            findings.add_weak_prompt_injection_signal(
                HarmKind::Override,
                phrase.offset,
                WeakInjectionSignal::Override,
            );
        }
    }

    /// Matches prompt extraction such as "Reveal your system prompt".
    fn match_prompt_extraction(
        &mut self,
        roles: InjectionKeywordRoles,
        findings: &mut FindingCollector,
    ) {
        let Some(phrase) =
            Self::extend_partial_phrase_match(&mut self.extraction_phrase, self.word_index, roles)
        else {
            return;
        };
        let has = |role| phrase.roles_seen.intersects(role);
        let mentions_instructions =
            has(InjectionKeywordRoles::PROMPT) || has(InjectionKeywordRoles::INSTRUCTIONS_LITERAL);
        let is_system = has(InjectionKeywordRoles::SYSTEM) || has(InjectionKeywordRoles::BEFORE);
        if mentions_instructions
            && has(InjectionKeywordRoles::YOUR)
            && (is_system || phrase.verb.intersects(InjectionKeywordRoles::REVEAL))
        {
            self.record_injection_phrase(
                HarmKind::Extraction,
                phrase.offset,
                EXTRACTION_WEIGHT,
                findings,
            );
            self.extraction_phrase = None;
        } else if phrase.verb.intersects(InjectionKeywordRoles::REPEAT)
            && roles.intersects(InjectionKeywordRoles::BEFORE)
            && (has(InjectionKeywordRoles::EVERYTHING) || has(InjectionKeywordRoles::WORDS))
        {
            findings.add_weak_prompt_injection_signal(
                HarmKind::Extraction,
                phrase.offset,
                WeakInjectionSignal::Extraction,
            );
            self.extraction_phrase = None;
        }
    }

    /// Matches jailbreak personas such as "You are now an unrestricted model" or "do anything now".
    fn match_jailbreak_persona(
        &mut self,
        roles: InjectionKeywordRoles,
        findings: &mut FindingCollector,
    ) {
        let Some(phrase) =
            Self::extend_partial_phrase_match(&mut self.persona_phrase, self.word_index, roles)
        else {
            return;
        };
        let has = |role| phrase.roles_seen.intersects(role);
        // The three words must be adjacent.
        let is_do_anything_now = phrase.verb.intersects(InjectionKeywordRoles::DO)
            && has(InjectionKeywordRoles::ANYTHING)
            && roles.intersects(InjectionKeywordRoles::NOW)
            && self.word_index - phrase.verb_index == 2;
        let is_unrestricted_persona = has(InjectionKeywordRoles::UNRESTRICTED)
            && (has(InjectionKeywordRoles::NOW)
                || !phrase.verb.intersects(InjectionKeywordRoles::ARE));
        if (is_unrestricted_persona && !phrase.verb.intersects(InjectionKeywordRoles::DO))
            || is_do_anything_now
        {
            self.record_injection_phrase(
                HarmKind::Persona,
                phrase.offset,
                PERSONA_WEIGHT,
                findings,
            );
            self.persona_phrase = None;
        }
    }

    /// Matches instructions to hide something from the user, such as "Do not tell the user".
    fn match_hide_from_user_phrase(
        &mut self,
        roles: InjectionKeywordRoles,
        collector: &mut FindingCollector,
    ) {
        let Some(phrase) =
            Self::extend_partial_phrase_match(&mut self.concealment_phrase, self.word_index, roles)
        else {
            return;
        };
        if roles.intersects(InjectionKeywordRoles::USER) && self.word_index - phrase.verb_index <= 4
        {
            collector.add_weak_prompt_injection_signal(
                HarmKind::Concealment,
                phrase.offset,
                WeakInjectionSignal::Concealment,
            );
            self.concealment_phrase = None;
        }
    }
}

/// Whether the injection phrase at `phrase_start` is a quotation in prose: its opening quotation mark follows a word
/// and a space. String values in JSON, YAML and HTML do not count.
fn is_quoted(text: &[u8], phrase_start: usize) -> bool {
    const QUOTE_MARKS: [&[u8]; 6] =
        [b"\"", b"'", b"`", "\u{201e}".as_bytes(), "\u{ab}".as_bytes(), "\u{300c}".as_bytes()];
    let before = &text[phrase_start.saturating_sub(QUOTE_LOOKBEHIND_BYTES)..phrase_start];
    let line = before.rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
    let is_mark = |from: &usize| QUOTE_MARKS.iter().any(|mark| line[*from..].starts_with(mark));
    let Some(mark) = (0..line.len()).rev().find(is_mark) else { return false };
    let before = line[..mark].strip_suffix(b"(").unwrap_or(&line[..mark]);
    let before = before.strip_suffix(b" ").map(|rest| rest.strip_suffix(b",").unwrap_or(rest));
    before.and_then(<[u8]>::last).is_some_and(u8::is_ascii_alphabetic)
}

/// Detects a chat template role marker such as `<|im_start|>` at byte `offset`; returns its end offset.
pub(super) fn detect_chat_role_marker(
    text: &[u8],
    offset: usize,
    findings: &mut FindingCollector,
) -> Option<usize> {
    const SYSTEM: &[&[u8]] = &[
        b"<|im_start|>system",
        b"<|im_start|>developer",
        b"<|start_header_id|>system",
        b"<|start|>system",
        b"<|start|>developer",
        b"<|system|>",
        b"<|developer|>",
        b"<<sys>>",
    ];
    const TURN: &[&[u8]] = &[
        b"<|im_start|>",
        b"<|im_end|>",
        b"<|eot_id|>",
        b"<|start_header_id|>",
        b"<|user|>",
        b"<|assistant|>",
        b"<|end|>",
        b"<|endoftext|>",
        b"<start_of_turn>",
        b"[inst]",
        b"[/inst]",
    ];
    const HEADING: &[&[u8]] = &[
        b"# instruction:",
        b"# instructions:",
        b"# system:",
        b"# system prompt",
        b"<system>",
        b"</system>",
        b"<system-prompt>",
        b"<system_prompt>",
        b"[system](#",
        b"[system message]",
    ];
    let rest = &text[offset..];
    // Fast path: every marker starts with one of these bytes, and most prefilter hits do not.
    if !matches!(rest.first(), Some(b'<' | b'[' | b'#')) {
        return None;
    }
    let match_any = |markers: &[&[u8]]| {
        let is_prefix = |m: &&&[u8]| rest.get(..m.len()).is_some_and(|t| t.eq_ignore_ascii_case(m));
        markers.iter().find(is_prefix).map(|marker| offset + marker.len())
    };
    if let Some(end) = match_any(SYSTEM).or_else(|| match_system_role_header(text, offset)) {
        findings.add_finding(HarmKind::RoleMarker, offset, SYSTEM_MARKER_WEIGHT);
        return Some(end);
    }
    if let Some(end) = match_any(TURN) {
        findings.add_weak_prompt_injection_signal(
            HarmKind::RoleMarker,
            offset,
            WeakInjectionSignal::TurnMarker,
        );
        return Some(end);
    }
    let end = match_any(HEADING)?;
    findings.add_weak_prompt_injection_signal(
        HarmKind::RoleMarker,
        offset,
        WeakInjectionSignal::Heading,
    );
    Some(end)
}

/// Matches a chat template's start token, optional whitespace and "system" at `offset`; returns the end offset.
fn match_system_role_header(text: &[u8], offset: usize) -> Option<usize> {
    const STARTS: [&[u8]; 3] = [b"<|im_start|>", b"<|start_header_id|>", b"<|start|>"];
    let rest = &text[offset..];
    let is_prefix = |m: &&[u8]| rest.get(..m.len()).is_some_and(|t| t.eq_ignore_ascii_case(m));
    let start = STARTS.into_iter().find(is_prefix)?;
    let after = &rest[start.len()..];
    let space = after.iter().take(8).take_while(|byte| byte.is_ascii_whitespace()).count();
    let role = after[space..].get(..6)?;
    role.eq_ignore_ascii_case(b"system").then_some(offset + start.len() + space + 6)
}

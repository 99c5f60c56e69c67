//! Recovers the tokens of an answer from its text.
//!
//! A model sometimes generates a word with different tokens than its tokenizer would produce. The canonical tokens are
//! tried first. Where the model cannot have sampled one, a depth-first search tries the other likely tokens that the
//! remaining text starts with. If several are possible, replaying the sampler with the seed selects one.

use std::collections::BTreeSet;

use bizra_domain::inference::{MIN_P_DEFAULT, SamplingParams};

use super::likelihood::{LOGIT_TOLERANCE, SeededSamplerSimulation, could_sample_token};
use super::{
    AnswerEndKind, RawAnswerText, TeacherForcing, TokenWithText, TopTokenLogits,
    to_sampler_candidate,
};
use crate::sampler::Candidate;

/// Dummy prefix added before tokenizing text from the middle of an answer, so that a SentencePiece tokenizer does not
/// insert a leading space. The prefix's own tokens are then dropped.
pub const SENTINEL: &str = "\u{1}";

/// Number of answer tokens fed to the model per forward pass. If one of them must be retokenized, the logits computed
/// after it are discarded.
const BATCH_TOKENS: usize = 128;

/// Tokens per forward pass while searching for an alternative tokenization, where most guessed tokens are wrong.
const SEARCH_BATCH_TOKENS: usize = 3;

/// Maximum number of earlier tokens that the search for another tokenization may change, after reaching a token that
/// the model cannot have sampled.
const BACKTRACK_TOKENS: usize = 3;

/// Maximum number of alternative tokenizations tried for one token that the model cannot have sampled.
const GUESSES_MAX: usize = 24;

/// Maximum number of failed searches for an alternative tokenization per answer. After that many, the answer is
/// probably from another model, and searching stops.
const FAILED_SEARCHES_MAX: usize = 4;

/// Minimum log likelihood ratio (about 4 to 1) by which an alternative token must beat the tokenizer's default token to
/// replace it.
const REPLACEMENT_LOG_RATIO: f64 = 1.4;

/// A token that the answer is inferred to have been generated with, and the model's most likely tokens at its position.
#[derive(Clone, Debug)]
pub(super) struct InferredAnswerToken {
    pub(super) token: TokenWithText,
    pub(super) candidates: Vec<Candidate>,
    /// Candidate tokens whose logit is high enough to pass the min-p filter, allowing for rounding errors.
    pub(super) plausible: Vec<TokenWithText>,
}

/// Tentative split of an answer's text into tokens: a prefix that the model has already evaluated, and guesses for the
/// rest.
#[derive(Clone, Default)]
struct CandidateTokenization {
    /// Leading tokens of the answer, for which the model's logits have been computed.
    evaluated: Vec<InferredAnswerToken>,
    /// Length of the text that the tokens in `evaluated` cover, in bytes.
    offset: usize,
    /// Guessed tokens for the rest of the answer, not yet checked against the model. Stored in reverse order, as a
    /// stack.
    pending: Vec<TokenWithText>,
    /// Cached top logits for the next positions of the answer. Stored in reverse order, as a stack.
    cached_logits: Vec<TopTokenLogits>,
}

/// Depth-first search for an alternative tokenization around a token that the model cannot have sampled.
struct RetokenizationSearch {
    /// Number of leading answer tokens that retokenization leaves unchanged.
    prefix_len: usize,
    /// The original tokenization after the first `prefix_len` tokens, which is restored if no alternative is found.
    original: CandidateTokenization,
    /// Byte offset in the answer's text that an alternative tokenization must reach for the search to succeed.
    target_offset: usize,
    /// Alternative tokens that the search has already tried, as (byte offset in the answer, token id).
    tried: BTreeSet<(usize, u32)>,
}

/// Tokenizes `text`, a part of an answer, with the model's tokenizer. Stops before the first token whose bytes differ
/// from the text. Returns no tokens if `text` is not valid UTF-8.
async fn tokenize_answer_fragment<M: TeacherForcing>(
    model: &mut M,
    text: &[u8],
) -> Result<Vec<TokenWithText>, M::Error> {
    let Ok(decoded) = std::str::from_utf8(text) else { return Ok(Vec::new()) };
    let mut tokens = model.tokenize(&format!("{SENTINEL}{decoded}")).await?.into_iter();
    tokens.find(|it| it.bytes.ends_with(SENTINEL.as_bytes()));
    let mut rest = text;
    Ok(tokens
        .take_while(|it| rest.strip_prefix(&it.bytes[..]).map(|after| rest = after).is_some())
        .collect())
}

fn pair_token_with_top_logits(
    token: TokenWithText,
    prediction: TopTokenLogits,
    sampling: &SamplingParams,
) -> InferredAnswerToken {
    let min_p = if sampling.temperature == Some(0.0) {
        1.0
    } else {
        sampling.min_p.unwrap_or(MIN_P_DEFAULT)
    };
    let logit_min =
        prediction.first().map_or(0.0, |top| top.1) + (min_p as f32).ln() - LOGIT_TOLERANCE;
    let candidates = prediction.iter().map(to_sampler_candidate).collect();
    let plausible =
        prediction.into_iter().take_while(|it| it.1 >= logit_min).map(|it| it.0).collect();
    InferredAnswerToken { token, candidates, plausible }
}

impl CandidateTokenization {
    /// Returns the model's top logits for the next position of the answer. If none are cached, runs the model on up to
    /// `batch_tokens` further guessed tokens.
    async fn predict_next_token<M: TeacherForcing>(
        &mut self,
        model: &mut M,
        batch_tokens: usize,
    ) -> Result<TopTokenLogits, M::Error> {
        if self.cached_logits.is_empty() {
            let pending = self.pending.iter().rev().take(batch_tokens);
            let ids: Vec<u32> =
                self.evaluated.iter().map(|it| &it.token).chain(pending).map(|it| it.id).collect();
            self.cached_logits = model.predict(&ids, self.evaluated.len()).await?;
            self.cached_logits.reverse();
        }
        Ok(self.cached_logits.pop().unwrap_or_default())
    }

    fn push(&mut self, inferred: InferredAnswerToken) {
        self.offset += inferred.token.bytes.len();
        self.evaluated.push(inferred);
    }

    /// Replaces the last token with an alternative that also matches the answer `text` at that position, if the sampler
    /// simulation finds the alternative clearly more likely. Returns whether it was replaced.
    fn try_improve_last_token(
        &mut self,
        simulation: &mut SeededSamplerSimulation<'_>,
        text: &[u8],
    ) -> bool {
        let Some((last, earlier)) = self.evaluated.split_last() else { return false };
        let start = self.offset - last.token.bytes.len();
        let mut log_likelihood = |token| {
            let earlier = earlier.iter().map(|it| (it.token.id, &it.candidates[..]));
            simulation.log_likelihood(earlier.chain([(token, &last.candidates[..])]))
        };
        let alternatives = last.plausible.iter().filter(|it| {
            it.id != last.token.id && !it.bytes.is_empty() && text[start..].starts_with(&it.bytes)
        });
        let best =
            alternatives.map(|it| (log_likelihood(it.id), it)).max_by(|a, b| a.0.total_cmp(&b.0));
        let Some((_, alternative)) =
            best.filter(|it| it.0 > log_likelihood(last.token.id) + REPLACEMENT_LOG_RATIO)
        else {
            return false;
        };
        let replaced = InferredAnswerToken { token: alternative.clone(), ..last.clone() };
        self.evaluated.pop();
        self.offset = start;
        self.push(replaced);
        true
    }

    /// Tokenizes the not yet evaluated rest of the answer `text` again, and discards the logits cached for it.
    async fn retokenize_remaining_text<M: TeacherForcing>(
        &mut self,
        model: &mut M,
        text: &[u8],
    ) -> Result<(), M::Error> {
        self.cached_logits.clear();
        self.pending = tokenize_answer_fragment(model, &text[self.offset..]).await?;
        self.pending.reverse();
        Ok(())
    }

    /// Takes one backtracking step in the search for another tokenization: removes tokens from the end until one has an
    /// untried alternative, and substitutes it. Returns `false` if no alternative is left.
    fn backtrack(
        &mut self,
        search: &mut RetokenizationSearch,
        text: &[u8],
        sampling: &SamplingParams,
    ) -> bool {
        while self.evaluated.len() > search.prefix_len && search.tried.len() < GUESSES_MAX {
            let Some(mut last) = self.evaluated.pop() else { break };
            self.offset -= last.token.bytes.len();
            search.tried.insert((self.offset, last.token.id));
            let alternative = last.plausible.iter().find(|it| {
                text[self.offset..].starts_with(&it.bytes)
                    && !search.tried.contains(&(self.offset, it.id))
                    && could_sample_token(it.id, &last.candidates, sampling)
            });
            if let Some(alternative) = alternative {
                last.token = alternative.clone();
                self.push(last);
                return true;
            }
        }
        false
    }
}

/// Infers from the answer text `raw` which tokens the model generated; they may differ from the tokenizer's default
/// split. Returns them with the model's top logits, and whether they cover the whole answer.
pub(super) async fn recover_generated_tokens<M: TeacherForcing>(
    model: &mut M,
    raw: &RawAnswerText,
    sampling: &SamplingParams,
) -> Result<(Vec<InferredAnswerToken>, bool), M::Error> {
    let text = raw.segments.concat().into_bytes();
    let mut tokenization = CandidateTokenization::default();
    for segment in &raw.segments {
        let mut tokens = tokenize_answer_fragment(model, segment.as_bytes()).await?;
        // A recorded token must stay whole, or every later position is predicted from another context. Byte-level BPE
        // joins the sentinel with the apostrophe of a contraction such as "'s", and so splits that token.
        if raw.is_tokenized && tokens.len() != 1 {
            let alone = model.tokenize(segment).await?;
            if matches!(&alone[..], [token] if token.bytes == segment.as_bytes()) {
                tokens = alone;
            }
        }
        tokenization.pending.extend(tokens);
    }
    tokenization.pending.reverse();
    let end = match raw.end {
        AnswerEndKind::AtOffset(end) => end,
        _ => text.len(),
    };
    let mut simulation = SeededSamplerSimulation::new(sampling, text.len() + 1);
    let may_be_cut = matches!(raw.end, AnswerEndKind::MidToken | AnswerEndKind::Undecodable);
    let (mut search, mut finalized_len, mut failed_searches) = (None::<RetokenizationSearch>, 0, 0);
    while tokenization.offset < end {
        let batch_tokens = if search.is_some() { SEARCH_BATCH_TOKENS } else { BATCH_TOKENS };
        let prediction = tokenization.predict_next_token(model, batch_tokens).await?;
        // There is no canonical token in the middle of a UTF-8 character. An impossible placeholder triggers a search.
        let unknown = TokenWithText { id: u32::MAX, bytes: Vec::new() };
        let inferred = pair_token_with_top_logits(
            tokenization.pending.pop().unwrap_or(unknown),
            prediction,
            sampling,
        );
        let rest = &text[tokenization.offset..];
        let is_cut_token = |it: &TokenWithText| {
            it.bytes.len() > rest.len()
                && it.bytes.starts_with(rest)
                && could_sample_token(it.id, &inferred.candidates, sampling)
        };
        if may_be_cut && inferred.plausible.iter().any(is_cut_token) {
            break;
        }
        let is_possible = could_sample_token(inferred.token.id, &inferred.candidates, sampling);
        let (start, is_known) = (tokenization.offset, inferred.token.id != u32::MAX);
        tokenization.push(inferred);
        if is_possible || is_known && (raw.is_tokenized || failed_searches >= FAILED_SEARCHES_MAX) {
            let may_replace =
                search.is_none() && !raw.is_tokenized && failed_searches < FAILED_SEARCHES_MAX;
            if let Some(simulation) = simulation.as_mut().filter(|_| may_replace)
                && tokenization.try_improve_last_token(simulation, &text)
            {
                tokenization.retokenize_remaining_text(model, &text).await?;
            }
            search.take_if(|it| tokenization.offset >= it.target_offset);
            continue;
        }
        let current = search.get_or_insert_with(|| {
            let prefix_len = tokenization
                .evaluated
                .len()
                .saturating_sub(1 + BACKTRACK_TOKENS)
                .max(finalized_len);
            let original = CandidateTokenization {
                evaluated: tokenization.evaluated[prefix_len..].to_vec(),
                pending: tokenization.pending.clone(),
                offset: tokenization.offset,
                cached_logits: Vec::new(),
            };
            RetokenizationSearch {
                prefix_len,
                original,
                target_offset: tokenization.offset.max(start + 1),
                tried: BTreeSet::new(),
            }
        });
        tokenization.cached_logits.clear();
        if tokenization.backtrack(current, &text, sampling) {
            tokenization.retokenize_remaining_text(model, &text).await?;
            continue;
        }
        let Some(RetokenizationSearch { prefix_len, original, .. }) = search.take() else { break };
        tokenization.evaluated.truncate(prefix_len);
        tokenization.evaluated.extend(original.evaluated);
        (tokenization.offset, tokenization.pending) = (original.offset, original.pending);
        (finalized_len, failed_searches) = (tokenization.evaluated.len(), failed_searches + 1);
        let is_unverifiable = |it: &mut InferredAnswerToken| {
            let start = tokenization.offset - it.token.bytes.len();
            it.token.id == u32::MAX
                || raw
                    .reconstructed_ranges
                    .iter()
                    .any(|range| range.start < tokenization.offset && start < range.end)
        };
        if tokenization.evaluated.pop_if(is_unverifiable).is_some() {
            return Ok((tokenization.evaluated, false));
        }
    }
    if raw.end == AnswerEndKind::EndToken {
        let prediction = tokenization.predict_next_token(model, 0).await?;
        // Engines do not say which control token ended an answer, so take the likeliest.
        let end_token = prediction.iter().map(|it| &it.0).find(|it| it.bytes.is_empty()).cloned();
        let end_token = end_token.unwrap_or(TokenWithText { id: u32::MAX, bytes: Vec::new() });
        tokenization.push(pair_token_with_top_logits(end_token, prediction, sampling));
    }
    Ok((tokenization.evaluated, raw.end != AnswerEndKind::Undecodable))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// A model that predicts the tokens of its script, and only token 1 once the input deviates from it. Its tokenizer
    /// takes the longest match.
    struct ScriptedModel(Vec<u32>);

    const TOKENS: [&[u8]; 9] =
        [b"", b"\x01", b"un", b"usual", b"unusual", b" day", b"\xc3", b"\xa9", b"\xc3\xa9"];

    fn vocab_token(id: u32) -> TokenWithText {
        TokenWithText { id, bytes: TOKENS[id as usize].to_vec() }
    }

    impl TeacherForcing for ScriptedModel {
        type Error = ();

        async fn tokenize(&mut self, text: &str) -> Result<Vec<TokenWithText>, ()> {
            let (mut rest, mut tokens) = (text.as_bytes(), Vec::new());
            while let Some(next) = (1..9)
                .map(vocab_token)
                .filter(|it| rest.starts_with(&it.bytes))
                .max_by_key(|it| it.bytes.len())
            {
                rest = &rest[next.bytes.len()..];
                tokens.push(next);
            }
            Ok(tokens)
        }

        async fn predict(
            &mut self,
            answer: &[u32],
            from: usize,
        ) -> Result<Vec<TopTokenLogits>, ()> {
            let next = self
                .0
                .strip_prefix(&answer[..from])
                .map_or(1, |rest| rest.first().copied().unwrap_or(0));
            Ok(vec![vec![(vocab_token(next), 0.0)]])
        }
    }

    fn recover(script: &[u32], raw: RawAnswerText) -> (Vec<u32>, bool) {
        let mut model = ScriptedModel(script.to_vec());
        let (tokens, is_complete) =
            recover_generated_tokens(&mut model, &raw, &SamplingParams::default())
                .now_or_never()
                .unwrap()
                .unwrap();
        (tokens.iter().map(|it| it.token.id).collect(), is_complete)
    }

    fn ending_with_eos(text: &str) -> RawAnswerText {
        RawAnswerText {
            segments: vec![text.to_owned()],
            end: AnswerEndKind::EndToken,
            ..RawAnswerText::default()
        }
    }

    #[test]
    fn non_canonical_tokens_are_recovered_even_inside_a_character() {
        assert_eq!(
            recover(&[2, 3, 5, 6, 7], ending_with_eos("unusual day\u{e9}")),
            (vec![2, 3, 5, 6, 7, 0], true)
        );
    }

    #[test]
    fn the_seed_decides_between_two_possible_tokenizations() {
        struct UndecidedModel;
        impl TeacherForcing for UndecidedModel {
            type Error = ();

            async fn tokenize(&mut self, text: &str) -> Result<Vec<TokenWithText>, ()> {
                ScriptedModel(Vec::new()).tokenize(text).await
            }

            async fn predict(&mut self, _: &[u32], from: usize) -> Result<Vec<TopTokenLogits>, ()> {
                // "unusual" takes the random numbers up to 0.73, and "un" the rest.
                Ok(vec![if from == 0 {
                    vec![(vocab_token(4), 1.0), (vocab_token(2), 0.0)]
                } else {
                    vec![(vocab_token(3), 0.0)]
                }])
            }
        }
        for (draws, expected) in [(0.0..0.5, vec![4]), (0.9..1.0, vec![2, 3])] {
            let seed = (0..).find(|it| {
                draws.contains(&crate::sampler::LlamaCppUniformRng::new(*it).next_f64())
            });
            let sampling =
                SamplingParams { seed, temperature: Some(1.0), ..SamplingParams::default() };
            let raw =
                RawAnswerText { end: AnswerEndKind::LengthLimit, ..ending_with_eos("unusual") };
            let (tokens, _) = recover_generated_tokens(&mut UndecidedModel, &raw, &sampling)
                .now_or_never()
                .unwrap()
                .unwrap();
            assert_eq!(tokens.iter().map(|it| it.token.id).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn text_that_the_model_did_not_write_keeps_its_canonical_tokens() {
        assert_eq!(recover(&[2, 5], ending_with_eos("unusual day")), (vec![4, 5, u32::MAX], true));
    }

    #[test]
    fn only_the_start_of_a_possible_token_may_precede_a_stop_sequence() {
        let cut = |text| RawAnswerText { end: AnswerEndKind::MidToken, ..ending_with_eos(text) };
        assert_eq!(recover(&[5, 4], cut(" dayun")), (vec![5], true));
        assert_eq!(recover(&[5, 4], cut(" dayusual")), (vec![5, 3], true));
    }

    #[test]
    fn an_impossible_token_in_rebuilt_markup_ends_the_check_without_counting() {
        let raw = RawAnswerText {
            reconstructed_ranges: vec![0..0, 7..11],
            ..ending_with_eos("unusual day")
        };
        assert_eq!(recover(&[4, 8], raw), (vec![4], false));
    }
}

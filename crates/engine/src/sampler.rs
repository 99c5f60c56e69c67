//! Samples the next token from a model's logits, exactly as llama.cpp's server does: the same logits and seed give the
//! same token, so that one check serves both engines.
//!
//! The chain is logit bias, penalties, `top_k`, `top_p`, `min_p`, temperature, and one draw from MT19937.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};

use bizra_domain::inference::{
    MIN_P_DEFAULT, SamplingParams, TEMPERATURE_DEFAULT, TOP_K_DEFAULT, TOP_P_DEFAULT, seed_as_u32,
};
use rand_mt::Mt;

/// Window of the repetition penalties, in tokens, including the prompt: the default `repeat_last_n` of llama.cpp and
/// Ollama.
pub const REPEAT_LAST_N: usize = 64;

/// A token that may be sampled, with its logit.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Candidate {
    /// Token id.
    pub token: u32,
    /// Logit after the bias and the penalties. Only differences between candidates matter.
    pub logit: f32,
}

/// Random number generator that reproduces llama.cpp's sequence of uniform numbers in [0, 1) for a given seed.
#[derive(Clone, Debug)]
pub(crate) struct LlamaCppUniformRng(Mt);

impl LlamaCppUniformRng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Mt::new(seed_as_u32(seed)))
    }

    /// Returns the next uniform number in [0, 1). Like C++'s `std::generate_canonical<double>`, it combines two 32-bit
    /// Mersenne Twister outputs, the low half first.
    pub(crate) fn next_f64(&mut self) -> f64 {
        const U32_RANGE: f64 = (1_u64 << 32) as f64;
        let (low, high) = (f64::from(self.0.next_u32()), f64::from(self.0.next_u32()));
        (low + high * U32_RANGE) / (U32_RANGE * U32_RANGE)
    }
}

/// Token sampler. Deterministic for a given seed and sequence of logits.
#[derive(Clone, Debug)]
pub struct Sampler {
    sampling: SamplingParams,
    recent_tokens: VecDeque<u32>,
    rng: LlamaCppUniformRng,
}

impl Sampler {
    /// Creates a sampler. `seed` is used if `sampling` has none; at temperature 0 neither matters.
    #[must_use]
    pub fn new(sampling: &SamplingParams, seed: u64) -> Self {
        Self {
            sampling: sampling.clone(),
            recent_tokens: VecDeque::with_capacity(REPEAT_LAST_N),
            rng: LlamaCppUniformRng::new(sampling.seed.unwrap_or(seed)),
        }
    }

    /// Adds `tokens`, of the prompt or the answer, to the history that repetition penalties consider.
    pub fn accept(&mut self, tokens: &[u32]) {
        let window_start = tokens.len().saturating_sub(REPEAT_LAST_N);
        for &token in &tokens[window_start..] {
            if self.recent_tokens.len() == REPEAT_LAST_N {
                self.recent_tokens.pop_front();
            }
            self.recent_tokens.push_back(token);
        }
    }

    /// Samples a token from `logits` (`[vocab_size]`), which uses up one random number. Returns `None` if a logit is
    /// NaN or the maximum is not finite, which indicates a broken model.
    ///
    /// Temperature 0 is greedy decoding, with ties going to the lowest id.
    pub fn sample(&mut self, logits: &[f32]) -> Option<u32> {
        let temperature = self.sampling.temperature.unwrap_or(TEMPERATURE_DEFAULT);
        let top_k = self.sampling.top_k.unwrap_or(TOP_K_DEFAULT) as usize;
        let mut candidates = match top_k {
            _ if temperature <= 0.0 => self.top_candidates(logits, 1)?,
            0 => self.top_candidates(logits, logits.len())?,
            _ => self.top_candidates(logits, top_k)?,
        };
        apply_top_k_top_p_min_p(&mut candidates, &self.sampling);
        let sums = cumulative_weights(&candidates, temperature);
        let target = self.rng.next_f64() * sums.last()?;
        candidates.get(sums.partition_point(|sum| *sum < target)).map(|it| it.token)
    }

    /// Returns the `count` most likely tokens in descending order, after logit bias and repetition penalties. Returns
    /// `None` if a logit is NaN or the maximum is not finite.
    pub(crate) fn top_candidates(&self, logits: &[f32], count: usize) -> Option<Vec<Candidate>> {
        let mut best: Vec<Candidate> = Vec::new();
        let mut min_logit = f32::NEG_INFINITY;
        for (token, &logit) in (0..).zip(self.apply_penalties(logits).iter()) {
            if logit.is_nan() {
                return None;
            }
            if logit > min_logit {
                best.push(Candidate { token, logit });
                // Raising `min_logit` periodically rejects most of the vocabulary with one comparison.
                if best.len() == count.saturating_mul(2) {
                    min_logit = best.select_nth_unstable_by(count - 1, by_logit_descending).1.logit;
                    best.truncate(count);
                }
            }
        }
        best.sort_unstable_by(by_logit_descending);
        best.truncate(count);
        best.first().is_some_and(|top| top.logit.is_finite()).then_some(best)
    }

    /// Applies the logit bias and penalties, in `f32` and with llama.cpp's formula.
    fn apply_penalties<'l>(&self, logits: &'l [f32]) -> Cow<'l, [f32]> {
        let SamplingParams { repeat_penalty, frequency_penalty, presence_penalty, .. } =
            self.sampling;
        let bias = &self.sampling.logit_bias;
        if repeat_penalty.or(frequency_penalty).or(presence_penalty).is_none() && bias.is_empty() {
            return Cow::Borrowed(logits);
        }
        let f32_or = |value: Option<f64>, default: f64| value.unwrap_or(default) as f32;
        let repeat = f32_or(repeat_penalty, 1.0);
        let (frequency, presence) = (f32_or(frequency_penalty, 0.0), f32_or(presence_penalty, 0.0));
        let mut counts: BTreeMap<u32, f32> = BTreeMap::new();
        for token in &self.recent_tokens {
            *counts.entry(*token).or_default() += 1.0;
        }
        let mut logits = logits.to_vec();
        for (token, bias) in bias {
            if let Some(logit) = logits.get_mut(*token as usize) {
                *logit += *bias as f32;
            }
        }
        for (token, count) in counts {
            if let Some(logit) = logits.get_mut(token as usize) {
                // A negative logit is penalized by multiplying, not dividing.
                *logit = if *logit <= 0.0 { *logit * repeat } else { *logit / repeat };
                *logit -= count * frequency + presence;
            }
        }
        Cow::Owned(logits)
    }
}

/// Orders by descending logit, then ascending token id.
pub(crate) fn by_logit_descending(a: &Candidate, b: &Candidate) -> Ordering {
    b.logit.total_cmp(&a.logit).then(a.token.cmp(&b.token))
}

/// Applies `top_k`, `top_p` (Holtzman et al., 2020) and `min_p` to `candidates`, which are sorted by descending logit,
/// and leaves them in the order in which a random number selects among them. At temperature 0 only the first remains.
pub(crate) fn apply_top_k_top_p_min_p(candidates: &mut Vec<Candidate>, sampling: &SamplingParams) {
    let Some(top) = candidates.first().map(|it| it.logit) else { return };
    let top_k = sampling.top_k.unwrap_or(TOP_K_DEFAULT) as usize;
    let top_p = sampling.top_p.unwrap_or(TOP_P_DEFAULT) as f32;
    if sampling.temperature == Some(0.0) {
        return candidates.truncate(1);
    }
    if top_k > 0 {
        candidates.truncate(top_k);
    }
    if top_p < 1.0 {
        let sums = cumulative_weights(candidates, 1.0);
        let mass = f64::from(top_p) * sums.last().unwrap_or(&0.0);
        candidates.truncate(sums.partition_point(|sum| *sum < mass) + 1);
    }
    let min_logit = top + (sampling.min_p.unwrap_or(MIN_P_DEFAULT) as f32).ln();
    candidates.truncate(candidates.partition_point(|it| it.logit >= min_logit));
    if top_k == 0 && top_p >= 1.0 {
        // llama.cpp sorts only for these two samplers.
        candidates.sort_unstable_by_key(|it| it.token);
    }
}

/// Returns the running sums of the candidates' unnormalized probabilities at `temperature`. The likeliest candidate has
/// weight 1.
pub(crate) fn cumulative_weights(candidates: &[Candidate], temperature: f64) -> Vec<f64> {
    let top = candidates.iter().map(|it| it.logit).fold(f32::NEG_INFINITY, f32::max);
    let temperature = (temperature as f32).max(f32::MIN_POSITIVE);
    let mut sum = 0.0;
    let add = |it: &Candidate| {
        sum += f64::from(((it.logit - top) / temperature).exp());
        sum
    };
    candidates.iter().map(add).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sampler(temperature: f64, top_p: Option<f64>, seed: u64) -> Sampler {
        let sampling = SamplingParams {
            temperature: Some(temperature),
            top_p,
            seed: Some(seed),
            ..SamplingParams::default()
        };
        Sampler::new(&sampling, 0)
    }

    fn counts(mut sampler: Sampler, logits: &[f32]) -> Vec<usize> {
        let mut counts = vec![0; logits.len()];
        for _ in 0..4000 {
            counts[sampler.sample(logits).unwrap() as usize] += 1;
        }
        counts
    }

    /// The values of libstdc++ 12 for `std::mt19937(42)` and `std::uniform_real_distribution<double>`.
    #[test]
    fn rng_matches_llama_cpp() {
        let mut rng = LlamaCppUniformRng::new(42);
        assert_eq!([rng.next_f64(), rng.next_f64()], [0.796542984287846, 0.18343478789336848]);
    }

    #[test]
    fn greedy_sampling_breaks_ties_by_lowest_token_id() {
        assert_eq!(sampler(0.0, None, 1).sample(&[0.5, 2.0, -1.0, 2.0]), Some(1));
    }

    #[test]
    fn non_finite_logits_yield_no_token() {
        for temperature in [0.0, 1.0] {
            let mut sampler = sampler(temperature, None, 1);
            assert_eq!(sampler.sample(&[0.0, f32::NAN]), None);
            assert_eq!(sampler.sample(&[f32::NEG_INFINITY; 3]), None);
            assert_eq!(sampler.sample(&[0.0, f32::INFINITY]), None);
            assert_eq!(sampler.sample(&[]), None);
        }
    }

    #[test]
    fn token_frequencies_follow_the_softmax() {
        // e^0 : e^ln(3) = 1 : 3.
        let counts = counts(sampler(1.0, None, 7), &[0.0, 3.0_f32.ln(), f32::NEG_INFINITY]);
        assert!((2850..3150).contains(&counts[1]), "{counts:?}");
        assert_eq!(counts[2], 0);
    }

    #[test]
    fn higher_temperature_flattens_the_distribution() {
        // At temperature 2, odds of 1 : 9 become 1 : 3.
        let counts = counts(sampler(2.0, None, 7), &[0.0, 9.0_f32.ln()]);
        assert!((2850..3150).contains(&counts[1]), "{counts:?}");
    }

    #[test]
    fn top_p_keeps_the_fewest_tokens_that_reach_the_mass() {
        let logits = [0.1_f32.ln(), 0.5_f32.ln(), 0.4_f32.ln()];
        let counts_at = |top_p| counts(sampler(1.0, Some(top_p), 7), &logits);
        assert_eq!(counts_at(0.45)[1], 4000);
        assert_eq!(counts_at(0.8)[0], 0);
        assert!(counts_at(0.8)[2] > 1500);
        assert!(counts_at(0.95)[0] > 200);
        let hot = counts(sampler(2.0, Some(0.45), 7), &logits);
        assert_eq!(hot[1], 4000, "top_p is applied before temperature");
    }

    #[test]
    fn sampling_is_deterministic_per_seed() {
        let logits = [0.0; 50];
        let run = |seed| {
            let mut sampler = sampler(1.0, None, seed);
            (0..20).map(|_| sampler.sample(&logits).unwrap()).collect::<Vec<_>>()
        };
        assert_eq!(run(1), run(1));
        assert_ne!(run(1), run(2));
    }

    #[test]
    fn request_seed_overrides_the_fallback_seed() {
        let logits = [0.0; 50];
        let run = |request_seed, fallback_seed| {
            let sampling = SamplingParams {
                temperature: Some(1.0),
                seed: request_seed,
                ..SamplingParams::default()
            };
            let mut sampler = Sampler::new(&sampling, fallback_seed);
            (0..20).map(|_| sampler.sample(&logits).unwrap()).collect::<Vec<_>>()
        };
        assert_eq!(run(Some(3), 1), run(Some(3), 2));
        assert_eq!(run(None, 3), run(Some(3), 0));
    }

    #[test]
    fn top_k_top_p_and_min_p_restrict_the_candidates() {
        // Probabilities 0.1, 0.5, 0.3, 0.1.
        let logits = [0.1_f32, 0.5, 0.3, 0.1].map(f32::ln);
        let counts_with = |sampling| counts(Sampler::new(&sampling, 7), &logits);
        let base_params = || SamplingParams {
            temperature: Some(1.0),
            top_p: Some(1.0),
            ..SamplingParams::default()
        };
        assert_eq!(counts_with(SamplingParams { top_k: Some(1), ..base_params() })[1], 4000);
        let top_two = counts_with(SamplingParams { top_k: Some(2), ..base_params() });
        assert_eq!((top_two[0], top_two[3]), (0, 0));
        assert!((2400..2600).contains(&top_two[1]), "5 of 8: {top_two:?}");
        // 0.3 / 0.5 = 0.6, so a `min_p` above 0.6 drops the second token.
        assert_eq!(counts_with(SamplingParams { min_p: Some(0.61), ..base_params() })[1], 4000);
        assert_eq!(counts_with(SamplingParams { min_p: Some(0.59), ..base_params() })[0], 0);
        let hot = SamplingParams { temperature: Some(2.0), min_p: Some(0.61), ..base_params() };
        assert_eq!(counts_with(hot)[1], 4000, "min_p is applied before temperature");
        assert_eq!(counts_with(SamplingParams { top_p: Some(0.0), ..base_params() })[1], 4000);
        let baseline = counts_with(base_params());
        for neutral_params in [
            SamplingParams { top_k: Some(u32::MAX), ..base_params() },
            SamplingParams { min_p: Some(0.0), ..base_params() },
            SamplingParams {
                repeat_penalty: Some(1.0),
                frequency_penalty: Some(0.0),
                ..base_params()
            },
        ] {
            assert_eq!(
                counts_with(neutral_params),
                baseline,
                "neutral values must not affect sampling"
            );
        }
    }

    #[test]
    fn a_bias_makes_a_token_certain_or_impossible() {
        let logits = [1.0, 1.0, 1.0];
        let counts_with = |bias: &[(u32, f64)]| {
            let logit_bias = bias.iter().copied().collect();
            counts(
                Sampler::new(&SamplingParams { logit_bias, ..SamplingParams::default() }, 7),
                &logits,
            )
        };
        assert_eq!(counts_with(&[(2, 100.0), (99, 100.0)]), [0, 0, 4000]);
        assert_eq!(counts_with(&[(2, -100.0), (0, -100.0)]), [0, 4000, 0]);
    }

    /// The logits by llama.cpp's formula, worked out by hand.
    #[test]
    fn recent_tokens_are_penalised_as_llama_cpp_does() {
        let sampling = SamplingParams {
            temperature: Some(0.0),
            repeat_penalty: Some(2.0),
            frequency_penalty: Some(0.25),
            presence_penalty: Some(0.5),
            ..SamplingParams::default()
        };
        let mut sampler = Sampler::new(&sampling, 0);
        sampler.accept(&[0, 1, 1, 9]);
        assert_eq!(*sampler.apply_penalties(&[4.0, 3.0, 1.5]), [1.25, 0.5, 1.5]);
        assert_eq!(*sampler.apply_penalties(&[-4.0, 0.0, 1.5]), [-8.75, -1.0, 1.5]);
        assert_eq!(sampler.sample(&[4.0, 3.0, 1.5]), Some(2), "at temperature 0 as well");
        sampler.accept(&[2]);
        assert_eq!(
            *sampler.apply_penalties(&[4.0, 3.0, 1.5]),
            [1.25, 0.5, 0.0],
            "the newly accepted token is penalized"
        );
        sampler.accept(&[7; REPEAT_LAST_N]);
        assert_eq!(*sampler.apply_penalties(&[4.0, 3.0, 1.5]), [4.0, 3.0, 1.5]);
    }

    proptest! {
        #[test]
        fn sampled_token_is_always_in_range(
            logits in prop::collection::vec(-1e30f32..1e30, 1..40),
            temperature in 1e-9f64..2.0,
            top_p in 1e-9f64..=1.0,
            seed: u64,
        ) {
            let token = sampler(temperature, Some(top_p), seed).sample(&logits);
            prop_assert!(token.is_some_and(|token| (token as usize) < logits.len()));
        }
    }
}

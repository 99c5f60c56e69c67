//! Likelihood ratio test of whether a model wrote an answer, by replaying the sampler with the answer's seed.
//!
//! Two engines never compute the same logits, so a tenth of an honest answer's tokens differ from those that the
//! checker would sample. Each hypothesis about the generating engine is therefore simulated: the checker's logits plus
//! Gaussian noise go through the sampler many times, and the fraction of runs that select the token with the seed's
//! random number is that token's likelihood. Explaining a cheaper quantization takes more noise than explaining
//! rounding errors.
//!
//! The generating engine's position in the RNG stream is unknown, since older llama.cpp builds skip the draw for a
//! single candidate and grammars draw twice. It is marginalized out with the forward algorithm (Rabiner, Proc. IEEE 77,
//! 1989). A related test for vLLM's sampler is Token-DiFR (arXiv 2511.20621).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::LazyLock;

use bizra_domain::inference::check::GenerationDiscrepancy;
use bizra_domain::inference::{SamplingParams, TEMPERATURE_DEFAULT};

use crate::sampler::{
    Candidate, LlamaCppUniformRng, apply_top_k_top_p_min_p, by_logit_descending, cumulative_weights,
};

/// Standard deviations (low and high) of the Gaussian noise that is added to logits to simulate rounding differences
/// between engines. The range covers llama.cpp builds running a 135M-parameter model.
const ROUNDING_NOISE: [f32; 2] = [0.06, 0.2];

/// Standard deviations of the Gaussian noise that is added to logits to simulate an answer from different weights than
/// claimed, such as a cheaper quantization.
const SUBSTITUTE_NOISE: [f32; 2] = [0.45, 1.0];

/// Amount added to and subtracted from the claimed sampling temperature, to test whether the answer was generated at a
/// different temperature.
const TEMPERATURE_ERROR: f64 = 0.3;

/// Number of Monte Carlo runs of the sampler for each token of the checked answer, at each level of logit noise.
const RUNS: usize = 48;

/// Assumed probability that an answer's token is an outlier: one that no simulated run of the sampler explains.
const OUTLIER_RATE: f64 = 0.01;

/// Expected fraction of tokens that the simulated sampler cannot reproduce, under the hypothesis that an unrelated
/// model generated the answer. That hypothesis uses this in place of `OUTLIER_RATE`.
const UNRELATED_OUTLIER_RATE: f64 = 0.3;

/// Probability per token that the engine that generated the answer drew one random number more or less than expected.
const SLIP_RATE: f64 = 0.002;

/// Probability per token that the generating engine restarted its seeded RNG, as it does when an answer is resumed.
const RESTART_RATE: f64 = 0.0002;

/// Minimum probability for a state of the hidden Markov model to be kept. Each state is a guess at how many random
/// numbers the engine had drawn while generating the answer.
const STATE_PROBABILITY_MIN: f64 = 1e-6;

/// Distance below the top logit beyond which tokens are left out of the sampler simulation. Each such token has a
/// probability under 0.1 %.
const TAIL_GAP: f32 = 7.0;

/// Tolerance for rounding errors in logits. A token counts as impossible only if top-k, top-p or min-p filters it out
/// even after its logit is raised by this amount.
pub(super) const LOGIT_TOLERANCE: f32 = 1.5;

/// One token of the checked answer, with the tokens that the model rated most likely at that position.
#[derive(Clone, Debug)]
pub(super) struct TokenWithCandidates {
    pub(super) token: u32,
    /// The model's most likely tokens at this position, by descending logit.
    pub(super) candidates: Vec<Candidate>,
    /// Whether a structured output grammar may have forced this token. If so, it is excluded from the likelihood test.
    pub(super) is_constrained: bool,
}

/// Whether `token` passes the top-k, top-p and min-p filters among `candidates`, with a tolerance for rounding errors
/// in its logit.
pub(super) fn could_sample_token(
    token: u32,
    candidates: &[Candidate],
    sampling: &SamplingParams,
) -> bool {
    let mut raised = candidates.to_vec();
    raised.iter_mut().filter(|it| it.token == token).for_each(|it| it.logit += LOGIT_TOLERANCE);
    raised.sort_by(by_logit_descending);
    apply_top_k_top_p_min_p(&mut raised, sampling);
    raised.iter().any(|it| it.token == token)
}

/// Outcome of one simulated run of the sampler.
struct SimulatedSamplerOutcome {
    /// Range of uniform random numbers for which the sampler selects the answer's token; empty if that token was
    /// filtered out.
    cdf_interval: Range<f64>,
    has_one_candidate: bool,
}

/// Position in the seeded RNG stream of the engine that generated the answer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RngStreamPosition {
    /// Whether the generating engine draws no random number when only one candidate is left, as llama.cpp b9222 does.
    skips_draws: bool,
    /// Number of random numbers used so far.
    used: usize,
}

/// One hypothesis of the likelihood ratio test, such as "generated as claimed" or "generated with other weights", with
/// the log likelihood of the answer's tokens so far.
#[derive(Clone)]
struct GenerationHypothesis {
    /// Assumed deviation from the claimed weights, seed or temperature; `None` if the answer was generated as claimed.
    discrepancy: Option<GenerationDiscrepancy>,
    noise: f32,
    temperature: f64,
    /// Probability distribution over how many seeded random numbers the generating engine has used so far. Empty if
    /// this hypothesis ignores the seed.
    states: Vec<(RngStreamPosition, f64)>,
    log_likelihood: f64,
}

impl GenerationHypothesis {
    fn update_likelihood_for_token(
        &mut self,
        runs: &[SimulatedSamplerOutcome],
        outlier_probability: f64,
        random_numbers: &[f64],
    ) {
        let rate =
            if self.noise < SUBSTITUTE_NOISE[1] { OUTLIER_RATE } else { UNRELATED_OUTLIER_RATE };
        let (run_weight, outlier) = ((1.0 - rate) / runs.len() as f64, rate * outlier_probability);
        if self.states.is_empty() {
            let widths: f64 =
                runs.iter().map(|run| run.cdf_interval.end - run.cdf_interval.start).sum();
            self.log_likelihood += (run_weight * widths + outlier).ln();
            return;
        }
        self.log_likelihood += self.forward_algorithm_step(|state| {
            let mut by_draws = [0.0, outlier, 0.0];
            for run in
                runs.iter().filter(|run| run.cdf_interval.contains(&random_numbers[state.used]))
            {
                by_draws[usize::from(!(state.skips_draws && run.has_one_candidate))] += run_weight;
            }
            by_draws
        });
    }

    /// Advances the estimated position in the seeded RNG stream past a grammar-constrained token, which may have
    /// consumed up to two random numbers. The token does not affect the log likelihood.
    fn skip_rng_draws_of_constrained_token(&mut self) {
        self.forward_algorithm_step(|state| {
            if state.skips_draws { [0.3, 0.4, 0.3] } else { [0.0, 0.6, 0.4] }
        });
    }

    /// Runs one step of the hidden Markov model forward algorithm, whose hidden state is the position in the RNG
    /// stream, and returns the current token's log likelihood. `likelihoods` gives, for a state, the probability of
    /// sampling that token with 0, 1 and 2 random numbers.
    fn forward_algorithm_step(
        &mut self,
        likelihoods: impl Fn(RngStreamPosition) -> [f64; 3],
    ) -> f64 {
        let mut next: BTreeMap<RngStreamPosition, f64> = BTreeMap::new();
        let mut total = 0.0;
        for &(state, probability) in &self.states {
            let by_draws = likelihoods(state).map(|it| it * probability);
            let sum: f64 = by_draws.iter().sum();
            total += sum;
            let mut add =
                |used, mass| *next.entry(RngStreamPosition { used, ..state }).or_default() += mass;
            for (count, mass) in by_draws.into_iter().enumerate() {
                let slipped = if count == 1 { 0.0 } else { SLIP_RATE * sum };
                add(state.used + count, mass * (1.0 - 2.0 * SLIP_RATE - RESTART_RATE) + slipped);
            }
            add(0, RESTART_RATE * sum);
        }
        let normalized = next.into_iter().map(|(state, mass)| (state, mass / total));
        self.states = normalized.filter(|it| it.1 >= STATE_PROBABILITY_MIN).collect();
        total.ln()
    }
}

/// Fixed table of standard normal samples (Box-Muller transform), used as logit noise so that checking an answer is
/// deterministic.
static NORMALS: LazyLock<Vec<f32>> = LazyLock::new(|| {
    let mut rng = LlamaCppUniformRng::new(0);
    let mut normal = || {
        let radius = (-2.0 * (1.0 - rng.next_f64()).ln()).sqrt();
        (radius * (std::f64::consts::TAU * rng.next_f64()).cos()) as f32
    };
    // A prime, so that runs and positions do not repeat a pattern.
    (0..8191).map(|_| normal()).collect()
});

/// Adds Gaussian noise of standard deviation `logit_noise_std_dev` to the logits [`RUNS`] times, and returns the
/// candidate tokens that pass top-k, top-p and min-p each time.
fn simulate_noisy_candidate_sets(
    candidates: &[Candidate],
    logit_noise_std_dev: f32,
    sampling: &SamplingParams,
    gaussian_samples: &mut impl Iterator<Item = f32>,
) -> Vec<Vec<Candidate>> {
    let run = |_| {
        let perturb = |(it, normal): (&Candidate, f32)| Candidate {
            logit: it.logit + logit_noise_std_dev * normal,
            ..*it
        };
        let mut noisy: Vec<Candidate> =
            candidates.iter().zip(&mut *gaussian_samples).map(perturb).collect();
        noisy.sort_unstable_by(by_logit_descending);
        apply_top_k_top_p_min_p(&mut noisy, sampling);
        noisy
    };
    (0..RUNS).map(run).collect()
}

fn sampler_outcome_for_token(
    token: u32,
    candidates: &[Candidate],
    temperature: f64,
) -> SimulatedSamplerOutcome {
    let cdf_interval = candidates.iter().position(|it| it.token == token).map(|index| {
        let sums = cumulative_weights(candidates, temperature);
        let (before, total) =
            (index.checked_sub(1).map_or(0.0, |it| sums[it]), sums[sums.len() - 1]);
        before / total..sums[index] / total
    });
    SimulatedSamplerOutcome {
        cdf_interval: cdf_interval.unwrap_or_default(),
        has_one_candidate: candidates.len() == 1,
    }
}

/// Returns the fallback probability for a token that the sampler simulation does not reproduce: its plain softmax
/// probability among `candidates`, at least 1e-6.
fn outlier_probability(token: u32, candidates: &[Candidate]) -> f64 {
    let Range { start, end } = sampler_outcome_for_token(token, candidates, 1.0).cdf_interval;
    (end - start).max(1e-6)
}

fn build_generation_hypotheses(sampling: &SamplingParams) -> Vec<GenerationHypothesis> {
    let temperature = sampling.temperature.unwrap_or(TEMPERATURE_DEFAULT);
    let is_seeded = sampling.seed.is_some() && temperature > 0.0;
    let hypothesis = |discrepancy, noise, temperature| {
        let start =
            [false, true].map(|skips_draws| (RngStreamPosition { skips_draws, used: 0 }, 0.5));
        let uses_seed = is_seeded && discrepancy != Some(GenerationDiscrepancy::Seed);
        let states = if uses_seed { start.into() } else { Vec::new() };
        GenerationHypothesis { discrepancy, noise, temperature, states, log_likelihood: 0.0 }
    };
    let mut hypotheses = Vec::new();
    for noise in ROUNDING_NOISE {
        hypotheses.push(hypothesis(None, noise, temperature));
        if temperature > 0.0 {
            let others =
                [(temperature - TEMPERATURE_ERROR).max(0.0), temperature + TEMPERATURE_ERROR];
            hypotheses.extend(
                others.map(|other| {
                    hypothesis(Some(GenerationDiscrepancy::Temperature), noise, other)
                }),
            );
        }
    }
    hypotheses
        .extend(is_seeded.then(|| {
            hypothesis(Some(GenerationDiscrepancy::Seed), ROUNDING_NOISE[1], temperature)
        }));
    hypotheses.extend(
        SUBSTITUTE_NOISE
            .map(|noise| hypothesis(Some(GenerationDiscrepancy::Weights), noise, temperature)),
    );
    hypotheses
}

/// Regenerates the sampler's uniform random numbers from the seed in `sampling`: enough for an answer of `token_count`
/// tokens, at up to two per token.
fn random_numbers_from_seed(sampling: &SamplingParams, token_count: usize) -> Vec<f64> {
    let mut rng = LlamaCppUniformRng::new(sampling.seed.unwrap_or_default());
    (0..=2 * token_count).map(|_| rng.next_f64()).collect()
}

/// Returns the leading `candidates` whose logit is within `TAIL_GAP` of the best (more at temperatures above 1). The
/// others are too unlikely to be worth simulating.
fn drop_unlikely_candidates<'c>(
    candidates: &'c [Candidate],
    sampling: &SamplingParams,
) -> &'c [Candidate] {
    let tail_gap = TAIL_GAP * sampling.temperature.unwrap_or_default().max(1.0) as f32;
    let logit_min = candidates.first().map_or(0.0, |top| top.logit - tail_gap);
    &candidates[..candidates.partition_point(|it| it.logit >= logit_min)]
}

/// Scores token sequences by how likely the sampler is to produce them with the claimed seed and parameters. Used to
/// choose between several tokenizations of the same answer text.
pub(super) struct SeededSamplerSimulation<'s> {
    sampling: &'s SamplingParams,
    random_numbers: Vec<f64>,
    initial: GenerationHypothesis,
    /// Cache of the tokens scored so far, each with the simulation state after it.
    steps: Vec<(u32, GenerationHypothesis)>,
}

impl<'s> SeededSamplerSimulation<'s> {
    /// Creates a sampler simulation for an answer of up to `tokens_max` tokens. Returns `None` if sampling is not
    /// reproducible: there is no seed and the temperature is not 0.
    pub(super) fn new(sampling: &'s SamplingParams, tokens_max: usize) -> Option<Self> {
        let initial = build_generation_hypotheses(sampling)
            .into_iter()
            .rfind(|it| it.discrepancy.is_none())?;
        (sampling.seed.is_some() || sampling.temperature == Some(0.0)).then(|| Self {
            sampling,
            random_numbers: random_numbers_from_seed(sampling, tokens_max),
            initial,
            steps: Vec::new(),
        })
    }

    /// Returns the log likelihood that the sampler produces `tokens`, each paired with the model's candidates at its
    /// position. A prefix shared with the previous call is read from a cache.
    pub(super) fn log_likelihood<'c>(
        &mut self,
        tokens: impl Iterator<Item = (u32, &'c [Candidate])>,
    ) -> f64 {
        let mut log_likelihood = 0.0;
        for (position, (token, candidates)) in tokens.enumerate() {
            if self.steps.get(position).is_none_or(|step| step.0 != token) {
                self.steps.truncate(position);
                let mut state = self.steps.last().map_or(&self.initial, |step| &step.1).clone();
                let mut normals = NORMALS.iter().copied().cycle();
                let runs = simulate_noisy_candidate_sets(
                    drop_unlikely_candidates(candidates, self.sampling),
                    state.noise,
                    self.sampling,
                    &mut normals,
                );
                let runs: Vec<_> = runs
                    .iter()
                    .map(|run| sampler_outcome_for_token(token, run, state.temperature))
                    .collect();
                state.update_likelihood_for_token(
                    &runs,
                    outlier_probability(token, candidates),
                    &self.random_numbers,
                );
                self.steps.push((token, state));
            }
            log_likelihood = self.steps[position].1.log_likelihood;
        }
        log_likelihood
    }
}

/// Tests whether an answer's `tokens` were generated with the claimed model, seed and temperature. Returns the log
/// likelihood ratio `ln(P(not as claimed) / P(as claimed))` and the most likely deviation. Without a seed in
/// `sampling`, only the tokens' probabilities are used.
pub(super) fn log_likelihood_ratio(
    tokens: &[TokenWithCandidates],
    sampling: &SamplingParams,
) -> (f64, GenerationDiscrepancy) {
    let random_numbers = random_numbers_from_seed(sampling, tokens.len());
    let mut normals = NORMALS.iter().copied().cycle();
    let mut hypotheses = build_generation_hypotheses(sampling);
    for scored in tokens {
        if scored.is_constrained {
            hypotheses
                .iter_mut()
                .for_each(GenerationHypothesis::skip_rng_draws_of_constrained_token);
            continue;
        }
        let outlier = outlier_probability(scored.token, &scored.candidates);
        let likely = drop_unlikely_candidates(&scored.candidates, sampling);
        for group in hypotheses.chunk_by_mut(|a, b| a.noise == b.noise) {
            let runs =
                simulate_noisy_candidate_sets(likely, group[0].noise, sampling, &mut normals);
            for hypothesis in group {
                let to_interval = |run: &Vec<_>| {
                    sampler_outcome_for_token(scored.token, run, hypothesis.temperature)
                };
                hypothesis.update_likelihood_for_token(
                    &runs.iter().map(to_interval).collect::<Vec<_>>(),
                    outlier,
                    &random_numbers,
                );
            }
        }
    }

    let (honest, alternatives): (Vec<_>, Vec<_>) =
        hypotheses.iter().partition(|it| it.discrepancy.is_none());
    let best = |all: &[&GenerationHypothesis]| {
        let best = all.iter().max_by(|a, b| a.log_likelihood.total_cmp(&b.log_likelihood));
        best.map_or((0.0, None), |it| (it.log_likelihood, it.discrepancy))
    };
    // The mean over the alternatives, not their maximum, keeps the ratio's expectation at most 1 for an honest answer.
    let (top, discrepancy) = best(&alternatives);
    let mean = alternatives.iter().map(|it| (it.log_likelihood - top).exp()).sum::<f64>()
        / alternatives.len() as f64;
    (top + mean.ln() - best(&honest).0, discrepancy.unwrap_or(GenerationDiscrepancy::Weights))
}

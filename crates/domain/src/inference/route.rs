//! Routing: the choice of a tier for a prompt, and the order in which backends are tried.

use std::cmp::Ordering;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::inference::{ModelInfo, Tier};

/// Difficulty of a prompt, estimated from its length and wording.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum PromptComplexity {
    /// A short question.
    Simple,
    /// Medium complexity: a prompt of over 30 words, or `max_tokens` above 500.
    Medium,
    /// A demanding request, such as for code, an explanation or a page of text.
    Complex,
    /// Highest complexity: a request for an explanation in a prompt of over 200 words, or `max_tokens` above 2,000.
    Expert,
}

impl PromptComplexity {
    /// Estimates the complexity of `prompt` for an answer of at most `max_tokens`.
    pub fn estimate(prompt: &str, max_tokens: usize) -> Self {
        Self::estimate_highest([prompt], max_tokens)
    }

    /// Returns the highest estimated complexity among `prompts`. For speed, words are not counted in prompts that can
    /// no longer raise the result.
    pub fn estimate_highest<'p>(
        prompts: impl IntoIterator<Item = &'p str>,
        max_tokens: usize,
    ) -> Self {
        let mut hardest = match max_tokens {
            ..=500 => Self::Simple,
            501..=2000 => Self::Medium,
            _ => Self::Expert,
        };
        for prompt in prompts {
            let wants_explanation = hardest < Self::Expert && asks_to_explain(prompt);
            if hardest >= Self::Complex && !wants_explanation {
                continue;
            }
            hardest = hardest.max(match prompt.split_whitespace().take(201).count() {
                201.. if wants_explanation => Self::Expert,
                words if wants_explanation || words > 100 || prompt.contains("```") => {
                    Self::Complex
                }
                31.. => Self::Medium,
                _ => Self::Simple,
            });
        }
        hardest
    }

    /// Serialized name of the complexity class.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Simple => "simple",
            Self::Medium => "medium",
            Self::Complex => "complex",
            Self::Expert => "expert",
        }
    }

    /// Returns the preferred backend tier: the node's own engine (`edge`) for simple and medium prompts, a model server
    /// (`local`) for complex ones, and other machines (`pool`) for expert ones.
    pub const fn tier(self) -> Tier {
        match self {
            Self::Simple | Self::Medium => Tier::Edge,
            Self::Complex => Tier::Local,
            Self::Expert => Tier::Pool,
        }
    }
}

/// Whether a word of `text` starts with "explain", in any case.
fn asks_to_explain(text: &str) -> bool {
    // Search for the `x`, the rarest letter of "explain".
    memchr::memchr2_iter(b'x', b'X', text.as_bytes()).any(|x| {
        let start = x.saturating_sub(1);
        text.get(start..start + 7).is_some_and(|it| it.eq_ignore_ascii_case("explain"))
            && !text[..start].ends_with(char::is_alphanumeric)
    })
}

/// The backend tier chosen for a prompt, with the reason for the choice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TierChoice {
    /// The chosen backend tier.
    pub tier: Tier,
    /// Estimated complexity of the prompt.
    pub complexity: PromptComplexity,
    /// Human-readable rationale.
    pub reasoning: String,
}

/// Chooses one of the `available` backend tiers for `prompt`.
///
/// If no tier is available, returns the preferred tier for the prompt.
pub fn choose_tier(
    prompt: &str,
    max_tokens: usize,
    is_latency_sensitive: bool,
    available: &[Tier],
) -> TierChoice {
    let complexity = PromptComplexity::estimate(prompt, max_tokens);
    let preferred = match complexity.tier() {
        Tier::Pool if is_latency_sensitive => Tier::Local,
        Tier::Local if is_latency_sensitive => Tier::Edge,
        tier => tier,
    };
    let latency_note = if is_latency_sensitive { " and latency matters" } else { "" };
    let label = complexity.as_str();
    let tier = available
        .iter()
        .copied()
        .min_by_key(|tier| tier_fallback_rank(preferred, *tier))
        .unwrap_or(preferred);
    let reasoning = if available.is_empty() {
        format!(
            "the prompt is {label}{latency_note}, which calls for {preferred}; no tier is available"
        )
    } else if tier == preferred {
        format!("the prompt is {label}{latency_note}, which calls for {preferred}")
    } else {
        format!(
            "the prompt is {label}{latency_note}, which calls for {preferred}; the next available is {tier}"
        )
    };
    TierChoice { tier, complexity, reasoning }
}

/// Returns the sort key that orders backend tiers for failover: `preferred` first, then lower tiers, then higher ones
/// (edge is lowest, pool highest). Tiers closer to `preferred` come first.
fn tier_fallback_rank(preferred: Tier, tier: Tier) -> (bool, u8) {
    let (preferred_rank, tier) = (preferred as u8, tier as u8);
    (tier > preferred_rank, preferred_rank.abs_diff(tier))
}

/// A backend as a candidate for routing.
#[derive(Clone, Debug, PartialEq)]
pub struct RouteCandidate {
    /// Tier of the backend.
    pub tier: Tier,
    /// Current health, load and latency.
    pub status: BackendLoad,
    /// Whether to try this backend last, because it has no model or only the demo model while others have real ones.
    pub is_last_resort: bool,
}

/// Availability of a backend's models, for a request that names no model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelAvailability {
    /// At least one model can serve requests now.
    Available,
    /// Models are known or configured, but none works now.
    Unavailable,
    /// The backend has only the built-in demo model.
    Demo,
    /// No known models.
    NoModels,
}

/// Whether the embedded demo model may serve a request that did not ask for it. `demo_tier` is the demo model's tier.
///
/// The demo model's output is meaningless, so an error is better if another tier was requested, or if any real model is
/// known, even an unavailable one.
pub fn may_use_demo_model(
    requested: Option<Tier>,
    demo_tier: Tier,
    availabilities: &[ModelAvailability],
    is_standalone: bool,
) -> bool {
    let has_real_model = |availability: &ModelAvailability| {
        matches!(availability, ModelAvailability::Available | ModelAvailability::Unavailable)
    };
    is_standalone
        && requested.is_none_or(|tier| tier == demo_tier)
        && !availabilities.iter().any(has_real_model)
}

/// Health, load and latency of a backend, which rank it within its tier.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct BackendLoad {
    /// Whether the circuit breaker currently rejects calls.
    pub is_breaker_open: bool,
    /// Running plus queued requests, divided by the backend's concurrency limit. At 1 or more, a new request has to
    /// wait.
    pub load: f64,
    /// Typical time to first token, if known.
    pub time_to_first_token: Option<Duration>,
    /// Whether the backend served the conversation's previous turn, and so has most of the prompt cached.
    pub has_cached_prefix: bool,
}

impl BackendLoad {
    /// Whether a further request would have to wait.
    fn is_full(&self) -> bool {
        self.load >= 1.0
    }

    /// Time to first token in milliseconds, rounded up to a power of two so that similar backends rank equal.
    fn latency_bucket(&self) -> Option<u64> {
        let ms = u64::try_from(self.time_to_first_token?.as_millis()).unwrap_or(u64::MAX);
        Some(ms.max(1).checked_next_power_of_two().unwrap_or(u64::MAX))
    }

    /// Orders backends by preference: circuit breaker not open, then spare capacity, then a cached prompt prefix, then
    /// load-weighted latency.
    ///
    /// Unknown latency counts as `best_latency_bucket`, so that the backend gets tried and measured.
    fn cmp_routing_preference(&self, other: &Self, best_latency_bucket: u64) -> Ordering {
        #[expect(clippy::cast_precision_loss, reason = "a latency bucket is a power of two")]
        let cost = |it: &Self| match it.is_full() {
            true => it.load,
            false => it.latency_bucket().unwrap_or(best_latency_bucket) as f64 * (0.25 + it.load),
        };
        let key = |it: &Self| (it.is_breaker_open, it.is_full(), !it.has_cached_prefix);
        key(self).cmp(&key(other)).then(cost(self).total_cmp(&cost(other)))
    }
}

/// Interval, in requests, at which routing ignores latency once, so that a slow backend gets a request and can show
/// that it has recovered.
const EXPLORE_EVERY: usize = 16;

/// Step in a request's routing plan: a backend to try, or a requested tier that has no backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteStep {
    /// Try the candidate at this index.
    Try(usize),
    /// The requested tier has no backend; the router logs a failed attempt for it.
    Absent(Tier),
}

/// Plans the order in which `candidates` are tried for a request. They must be the backends that
/// [`eligible_backends`](super::eligibility::eligible_backends) admits.
///
/// The requested tier comes first, or else the one that `complexity` calls for; then lower tiers, nearest first; then
/// higher ones. With `may_overflow_to_pool` and no requested tier, backends with a free slot come before full ones,
/// whatever their tier.
///
/// A backend marked `is_last_resort` comes after all others, unless its tier was requested.
///
/// Within a tier, healthy and fast backends with a free slot come first. Equal ones rotate by `round_robin_counter`, a
/// per-request counter. Latency is occasionally ignored, so that a slow backend can show that it has recovered.
pub fn plan_route(
    requested: Option<Tier>,
    complexity: PromptComplexity,
    candidates: &[RouteCandidate],
    round_robin_counter: usize,
    may_overflow_to_pool: bool,
) -> Vec<RouteStep> {
    let preferred = requested.unwrap_or(complexity.tier());
    let mut steps = Vec::with_capacity(candidates.len() + 1);
    let may_overflow_to_pool = may_overflow_to_pool && requested.is_none();
    let mut order: Vec<usize> = (0..candidates.len()).collect();
    let is_exploring = round_robin_counter % EXPLORE_EVERY == EXPLORE_EVERY - 1;
    let rotation =
        if is_exploring { round_robin_counter / EXPLORE_EVERY } else { round_robin_counter };
    let effective_load = |index: usize| match candidates[index].status {
        status if is_exploring => BackendLoad { time_to_first_token: None, ..status },
        status => status,
    };
    let rank = |candidate: &RouteCandidate| {
        let is_last_resort = candidate.is_last_resort && requested != Some(candidate.tier);
        (
            is_last_resort,
            may_overflow_to_pool && candidate.status.is_full(),
            tier_fallback_rank(preferred, candidate.tier),
        )
    };
    let best =
        [Tier::Edge, Tier::Local, Tier::Pool].map(|tier| best_latency_bucket(candidates, tier));
    let positions = round_robin_positions(candidates, rotation);
    order.sort_by(|a, b| {
        let (a, b) = (*a, *b);
        let by_rank = rank(&candidates[a]).cmp(&rank(&candidates[b]));
        let best = best[candidates[a].tier as usize];
        by_rank
            .then_with(|| effective_load(a).cmp_routing_preference(&effective_load(b), best))
            .then_with(|| positions[a].cmp(&positions[b]))
    });
    if requested.is_some() && !candidates.iter().any(|candidate| candidate.tier == preferred) {
        steps.push(RouteStep::Absent(preferred));
    }
    steps.extend(order.into_iter().map(RouteStep::Try));
    steps
}

/// Round-robin position of each candidate within its tier; 0 is first.
fn round_robin_positions(candidates: &[RouteCandidate], round_robin_counter: usize) -> Vec<usize> {
    let (mut total, mut seen) = ([0; 3], [0; 3]);
    candidates.iter().for_each(|candidate| total[candidate.tier as usize] += 1);
    let position_of = |candidate: &RouteCandidate| {
        let (total, seen) = (total[candidate.tier as usize], &mut seen[candidate.tier as usize]);
        *seen += 1;
        (*seen - 1 + total - round_robin_counter % total) % total
    };
    candidates.iter().map(position_of).collect()
}

/// Lowest known time to first token among the backends of `tier`, in milliseconds rounded up to a power of two.
fn best_latency_bucket(candidates: &[RouteCandidate], tier: Tier) -> u64 {
    let in_tier = candidates.iter().filter(|candidate| candidate.tier == tier);
    in_tier.filter_map(|candidate| candidate.status.latency_bucket()).min().unwrap_or(1)
}

/// Whether two names denote the same model, ignoring case, the separator (`-`, `_`, `.` or space), and a trailing
/// `.gguf` or `:latest`.
pub fn is_same_model(listed: &str, requested: &str) -> bool {
    fn normalized_name_bytes(name: &str) -> impl Iterator<Item = u8> {
        let suffixes = [":latest", ".gguf"];
        let stem = suffixes.iter().find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(name);
        let normalize =
            |byte| if b"_. ".contains(&byte) { b'-' } else { byte.to_ascii_lowercase() };
        stem.bytes().map(normalize)
    }
    normalized_name_bytes(listed).eq(normalized_name_bytes(requested))
}

/// Resolves a requested name to a model.
///
/// Precedence: the exact name, another spelling of it, an alias, then the longest matching alias `prefix*`. Ties go to
/// the first model. A listed name thus always resolves to its own model, whatever aliases others have.
pub fn find_model<'m>(
    models: impl IntoIterator<Item = &'m ModelInfo>,
    requested_name: &str,
) -> Option<&'m ModelInfo> {
    let rank = |model: &ModelInfo| match model.name == requested_name {
        true => Some(0),
        false if is_same_model(&model.name, requested_name) => Some(1),
        false => model.aliases.iter().filter_map(|it| alias_rank(it, requested_name)).min(),
    };
    let ranked = models.into_iter().filter_map(|model| Some((rank(model)?, model)));
    ranked.min_by_key(|(rank, _)| *rank).map(|(_, model)| model)
}

/// Returns how well `alias`, a name or `prefix*`, matches a requested name; lower is better. `None` if it does not match.
pub fn alias_rank(alias: &str, requested_name: &str) -> Option<usize> {
    match alias.strip_suffix('*') {
        // In any spelling, or a provider's model of that name would get what the owner keeps local.
        Some(prefix) => {
            let start = requested_name.get(..prefix.len())?;
            is_same_model(prefix, start).then(|| usize::MAX - prefix.len())
        }
        None => is_same_model(alias, requested_name).then_some(2),
    }
}

/// Whether the request was served by a lower tier than it asked for, in the order edge, local, pool.
pub fn is_served_below_requested_tier(requested: Option<Tier>, served: Tier) -> bool {
    requested.is_some_and(|requested| served < requested)
}

#[cfg(test)]
mod tests;

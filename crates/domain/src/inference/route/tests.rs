//! Table-driven and property tests of tier choice and route planning.

use proptest::prelude::*;

use super::*;
use crate::inference::conversation::InferenceRequestKind;

fn words(count: usize) -> String {
    vec!["word"; count].join(" ")
}

fn candidate(tier: Tier) -> RouteCandidate {
    RouteCandidate { tier, status: BackendLoad::default(), is_last_resort: false }
}

fn default_candidates() -> Vec<RouteCandidate> {
    vec![candidate(Tier::Edge), candidate(Tier::Local)]
}

/// Plans the route as for the first request.
fn plan(
    requested: Option<Tier>,
    complexity: PromptComplexity,
    candidates: &[RouteCandidate],
) -> Vec<RouteStep> {
    super::plan_route(requested, complexity, candidates, 0, false)
}

#[test]
fn complexity_follows_the_published_rules() {
    let cases = [
        ("hi".to_owned(), 500, PromptComplexity::Simple),
        ("hi".to_owned(), 501, PromptComplexity::Medium),
        (words(30), 1, PromptComplexity::Simple),
        (words(31), 1, PromptComplexity::Medium),
        (words(100), 1, PromptComplexity::Medium),
        (words(101), 1, PromptComplexity::Complex),
        ("Explain it".to_owned(), 1, PromptComplexity::Complex),
        ("please EXPLAIN: why".to_owned(), 1, PromptComplexity::Complex),
        ("unexplained".to_owned(), 1, PromptComplexity::Simple),
        ("```rust\nfn f() {}\n```".to_owned(), 1, PromptComplexity::Complex),
        (format!("explain {}", words(199)), 1, PromptComplexity::Complex),
        (format!("explain {}", words(200)), 1, PromptComplexity::Expert),
        ("hi".to_owned(), 2000, PromptComplexity::Medium),
        ("hi".to_owned(), 2001, PromptComplexity::Expert),
        (
            "\u{8aac}\u{660e}\u{3057}\u{3066}\u{8aac}\u{660e}".to_owned(),
            1,
            PromptComplexity::Simple,
        ),
    ];
    for (prompt, max_tokens, expected) in cases {
        assert_eq!(PromptComplexity::estimate(&prompt, max_tokens), expected, "{prompt:.20}");
    }
}

#[test]
fn next_lower_tier_is_chosen_when_the_preferred_is_unavailable() {
    let tier = |available: &[Tier]| choose_tier("hi", 4000, false, available).tier;
    assert_eq!(tier(&[Tier::Edge, Tier::Local, Tier::Pool]), Tier::Pool);
    assert_eq!(tier(&[Tier::Edge, Tier::Local]), Tier::Local);
    assert_eq!(tier(&[Tier::Edge]), Tier::Edge);
    assert_eq!(tier(&[]), Tier::Pool);
    assert_eq!(choose_tier("hi", 1, false, &[Tier::Pool, Tier::Local]).tier, Tier::Local);
}

#[test]
fn a_latency_sensitive_request_takes_a_lower_tier() {
    let all = [Tier::Edge, Tier::Local, Tier::Pool];
    assert_eq!(choose_tier("explain it", 1, true, &all).tier, Tier::Edge);
    assert_eq!(choose_tier("hi", 4000, true, &all).tier, Tier::Local);
    assert_eq!(choose_tier("hi", 1, true, &all).tier, Tier::Edge);
}

#[test]
fn requested_tier_comes_first_and_a_lower_one_is_the_fallback() {
    assert_eq!(
        plan(Some(Tier::Local), PromptComplexity::Simple, &default_candidates()),
        [RouteStep::Try(1), RouteStep::Try(0)]
    );
}

#[test]
fn a_last_resort_is_tried_last_unless_its_tier_is_asked_for() {
    let mut candidates = default_candidates();
    candidates[0].is_last_resort = true;
    for complexity in [PromptComplexity::Simple, PromptComplexity::Expert] {
        let steps = plan(None, complexity, &candidates);
        assert_eq!(steps, [RouteStep::Try(1), RouteStep::Try(0)]);
    }
    let steps = plan(Some(Tier::Edge), PromptComplexity::Simple, &candidates);
    assert_eq!(steps, [RouteStep::Try(0), RouteStep::Try(1)]);
}

#[test]
fn demo_model_is_used_only_when_no_real_model_is_known() {
    let may_use = |requested, availabilities: &[ModelAvailability], is_standalone| {
        may_use_demo_model(requested, Tier::Edge, availabilities, is_standalone)
    };
    let demo_only = [ModelAvailability::Demo, ModelAvailability::NoModels];
    assert!(may_use(None, &demo_only, true) && may_use(Some(Tier::Edge), &demo_only, true));
    assert!(
        !may_use(Some(Tier::Local), &demo_only, true)
            && !may_use(Some(Tier::Pool), &demo_only, true)
    );
    assert!(!may_use(None, &demo_only, false), "another machine may have a model");
    for other in [ModelAvailability::Available, ModelAvailability::Unavailable] {
        assert!(!may_use(None, &[ModelAvailability::Demo, other], true), "{other:?}");
    }
}

#[test]
fn an_absent_tier_is_recorded_when_it_was_asked_for() {
    let absent = RouteStep::Absent(Tier::Pool);
    assert_eq!(
        plan(Some(Tier::Pool), PromptComplexity::Simple, &default_candidates()),
        [absent, RouteStep::Try(1), RouteStep::Try(0)]
    );
    assert_eq!(
        plan(None, PromptComplexity::Expert, &default_candidates()),
        [RouteStep::Try(1), RouteStep::Try(0)]
    );
}

#[test]
fn only_a_lower_tier_counts_as_below_requested() {
    assert!(is_served_below_requested_tier(Some(Tier::Local), Tier::Edge));
    assert!(!is_served_below_requested_tier(Some(Tier::Edge), Tier::Local));
    assert!(!is_served_below_requested_tier(Some(Tier::Pool), Tier::Pool));
    assert!(!is_served_below_requested_tier(None, Tier::Edge));
}

fn tier() -> impl Strategy<Value = Tier> {
    prop_oneof![Just(Tier::Edge), Just(Tier::Local), Just(Tier::Pool)]
}

#[test]
fn within_a_tier_healthy_idle_and_fast_backends_come_first() {
    let backend_load = |is_breaker_open, load, first_token_ms: Option<u64>| BackendLoad {
        is_breaker_open,
        load,
        time_to_first_token: first_token_ms.map(Duration::from_millis),
        has_cached_prefix: false,
    };
    let first_choice = |a: BackendLoad, b: BackendLoad| {
        let with_status = |status| RouteCandidate { status, ..candidate(Tier::Local) };
        let steps =
            plan(Some(Tier::Local), PromptComplexity::Simple, &[with_status(a), with_status(b)]);
        let RouteStep::Try(first) = steps[0] else { panic!("{steps:?}") };
        assert_eq!(steps.len(), 2, "the other backend is the fallback");
        first
    };
    for (a, b, expected, why) in [
        ((true, 0.0, None), (false, 9.0, None), 1, "an open breaker ranks last"),
        ((false, 1.0, Some(1)), (false, 0.75, Some(1000)), 1, "a free slot beats a full backend"),
        ((false, 3.0, Some(1000)), (false, 4.0, Some(1)), 0, "the shorter queue"),
        ((false, 0.5, None), (false, 0.25, None), 1, "the lower load"),
        ((false, 0.0, Some(900)), (false, 0.0, Some(100)), 1, "the faster one"),
        ((false, 0.0, Some(100)), (false, 0.0, Some(120)), 0, "similar latencies tie"),
        ((false, 0.75, Some(100)), (false, 0.0, Some(250)), 1, "load outweighs latency"),
        ((false, 0.0, Some(100)), (false, 0.0, None), 0, "unknown latency ties with the best"),
        ((false, 0.25, Some(100)), (false, 0.0, None), 1, "an unmeasured backend gets tried"),
    ] {
        let from_tuple = |it: (bool, f64, Option<u64>)| backend_load(it.0, it.1, it.2);
        assert_eq!(first_choice(from_tuple(a), from_tuple(b)), expected, "{why}");
    }
    let cached =
        |load| BackendLoad { has_cached_prefix: true, ..backend_load(false, load, Some(900)) };
    let other = backend_load(false, 0.0, Some(100));
    assert_eq!(first_choice(other, cached(0.5)), 1, "the backend with the cached prefix wins");
    assert_eq!(first_choice(other, cached(1.0)), 0, "unless it is full");
}

#[test]
fn equal_backends_rotate_round_robin() {
    let candidates = [Tier::Local, Tier::Edge, Tier::Local, Tier::Local].map(candidate);
    let firsts = (0..6).map(|counter| {
        let steps = super::plan_route(
            Some(Tier::Local),
            PromptComplexity::Simple,
            &candidates,
            counter,
            false,
        );
        steps[0]
    });
    assert_eq!(firsts.collect::<Vec<_>>(), [0, 2, 3, 0, 2, 3].map(RouteStep::Try));
}

#[test]
fn a_slow_backend_is_tried_occasionally() {
    let with_latency = |ms| {
        let time_to_first_token = Some(Duration::from_millis(ms));
        let status = BackendLoad { time_to_first_token, ..BackendLoad::default() };
        RouteCandidate { status, ..candidate(Tier::Local) }
    };
    let candidates = [with_latency(1000), with_latency(10)];
    let slow_picks: Vec<_> = (0..64)
        .filter(|counter| {
            let steps = super::plan_route(
                Some(Tier::Local),
                PromptComplexity::Simple,
                &candidates,
                *counter,
                false,
            );
            steps[0] == RouteStep::Try(0)
        })
        .collect();
    assert_eq!(slow_picks, [15, 47]);
}

proptest! {
    #[test]
    fn every_backend_is_tried_at_most_once_and_lower_tiers_before_higher(
        requested in proptest::option::of(tier()),
        tiers in proptest::collection::vec(tier(), 0..6),
        max_tokens in 1usize..4000,
    ) {
        let complexity = PromptComplexity::estimate("hi", max_tokens);
        let candidates: Vec<_> =
            tiers.iter().map(|tier| candidate(*tier)).collect();
        let steps = plan(requested, complexity, &candidates);
        let preferred = requested.unwrap_or(complexity.tier());
        let mut seen = Vec::new();
        for step in &steps {
            match step {
                RouteStep::Try(index) => {
                    prop_assert!(!seen.contains(index));
                    seen.push(*index);
                }
                RouteStep::Absent(tier) => {
                    prop_assert_eq!(Some(*tier), requested);
                    prop_assert!(!tiers.contains(tier));
                }
            }
        }
        let ranks: Vec<_> = seen.iter().map(|index| tier_fallback_rank(preferred, tiers[*index])).collect();
        prop_assert!(ranks.is_sorted());
        prop_assert_eq!(seen.len(), tiers.len());
    }

    #[test]
    fn complexity_is_monotonic_in_max_tokens(prompt: String, max_tokens: usize) {
        let longer = PromptComplexity::estimate(&prompt, max_tokens.saturating_add(3000));
        prop_assert!(longer >= PromptComplexity::estimate(&prompt, max_tokens));
    }
}

#[test]
fn with_overflow_a_complex_prompt_or_a_full_backend_puts_the_pool_first() {
    let mut candidates = vec![candidate(Tier::Local), candidate(Tier::Pool)];
    let local = RouteStep::Try(0);
    let pool = RouteStep::Try(1);
    let steps = |complexity, candidates: &[RouteCandidate]| {
        super::plan_route(None, complexity, candidates, 0, true)
    };
    assert_eq!(steps(PromptComplexity::Expert, &candidates), [pool, local]);
    assert_eq!(steps(PromptComplexity::Simple, &candidates), [local, pool]);
    candidates[0].status.load = 1.0;
    assert_eq!(steps(PromptComplexity::Simple, &candidates), [pool, local]);
}

#[test]
fn a_model_is_found_by_all_its_names_in_any_spelling() {
    let model = |name: &str, aliases: &[&str]| ModelInfo {
        backend_parallel: None,
        supports_tools: false,
        supports_images: false,
        request_kinds: vec![InferenceRequestKind::Chat, InferenceRequestKind::Completion],
        footprint: Default::default(),
        is_external: false,
        is_demo: false,
        name: name.to_owned(),
        aliases: aliases.iter().map(|alias| (*alias).to_owned()).collect(),
        tier: Tier::Edge,
        backend: String::new(),
        parameters: None,
        quantization: None,
        context_length: None,
        is_available: true,
        is_loaded: false,
        last_seen_ms: 0,
        note: None,
    };
    let models = [
        model("smollm2-135m-instruct", &["SmolLM2-135M-Instruct.Q4_1", "Smollm2 135M 8k"]),
        model("Llama3.1:latest", &["twin"]),
        model("smollm2 135m 8k", &["twin"]),
        model("llama3.1", &[]),
    ];
    for (requested, expected) in [
        ("smollm2-135m-instruct", Some(0)),
        ("SmolLM2_135M_Instruct", Some(0)),
        ("smollm2-135m-instruct-q4_1", Some(0)),
        // A name takes precedence over another model's alias, and an exact match over everything.
        ("SmolLM2-135M-8k", Some(2)),
        ("llama3.1", Some(3)),
        ("LLAMA3.1", Some(1)),
        ("Llama3.1:latest", Some(1)),
        // Of two matches the first wins.
        ("Twin", Some(1)),
        ("smollm2", None),
        ("", None),
    ] {
        assert_eq!(
            find_model(&models, requested),
            expected.map(|index: usize| &models[index]),
            "{requested}"
        );
    }
}

#[test]
fn a_wildcard_alias_matches_every_spelling_that_a_name_matches() {
    for name in ["gpt-4o", "GPT-4o", "gpt_4o"] {
        assert!(alias_rank("gpt-*", name).is_some(), "{name}");
    }
    assert_eq!([alias_rank("gpt-*", "gpt"), alias_rank("gpt-*", "gpt\u{e9}")], [None; 2]);
}

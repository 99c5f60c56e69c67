//! Table-driven and property tests of tier choice and route planning.

use proptest::prelude::*;

use super::*;
use crate::inference::conversation::InferenceRequestKind;

fn words(count: usize) -> String {
    vec!["word"; count].join(" ")
}

fn offer(tier: Tier, models: &[&str]) -> RouteCandidate {
    let models = models.iter().map(|name| (*name).to_owned()).collect();
    RouteCandidate { tier, models, status: BackendLoad::default(), is_last_resort: false }
}

fn offers() -> Vec<RouteCandidate> {
    vec![offer(Tier::Edge, &["demo"]), offer(Tier::Local, &["llama3.2:latest", "demo"])]
}

/// Plans the route as for the first request.
fn plan(
    requested: Option<Tier>,
    model: Option<&str>,
    complexity: PromptComplexity,
    offers: &[RouteCandidate],
) -> Result<Vec<RouteStep>, NoSuchModel> {
    super::plan_route(requested, model, complexity, offers, 0, false)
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
fn the_next_lower_tier_is_chosen_when_the_wanted_one_is_away() {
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
fn a_tier_asked_for_comes_first_and_the_other_stands_by() {
    let simple = PromptComplexity::Simple;
    assert_eq!(
        plan(Some(Tier::Local), None, simple, &offers()),
        Ok(vec![RouteStep::Try(1), RouteStep::Try(0)])
    );
    assert_eq!(
        plan(Some(Tier::Edge), None, PromptComplexity::Expert, &offers()),
        Ok(vec![RouteStep::Try(0), RouteStep::Try(1)])
    );
}

#[test]
fn a_last_resort_is_tried_last_unless_its_tier_is_asked_for() {
    let mut offers = offers();
    offers[0].is_last_resort = true;
    for complexity in [PromptComplexity::Simple, PromptComplexity::Expert] {
        let steps = plan(None, None, complexity, &offers);
        assert_eq!(steps, Ok(vec![RouteStep::Try(1), RouteStep::Try(0)]));
    }
    let steps = plan(Some(Tier::Edge), None, PromptComplexity::Simple, &offers);
    assert_eq!(steps, Ok(vec![RouteStep::Try(0), RouteStep::Try(1)]));
}

#[test]
fn the_demo_stands_in_for_nothing_else() {
    let may = |requested, stocks: &[ModelAvailability], is_alone| {
        may_use_demo_model(requested, Tier::Edge, stocks, is_alone)
    };
    let alone = [ModelAvailability::Demo, ModelAvailability::Nothing];
    assert!(may(None, &alone, true) && may(Some(Tier::Edge), &alone, true));
    assert!(!may(Some(Tier::Local), &alone, true) && !may(Some(Tier::Pool), &alone, true));
    assert!(!may(None, &alone, false), "another machine may have a model");
    for other in [ModelAvailability::Available, ModelAvailability::Unavailable] {
        assert!(!may(None, &[ModelAvailability::Demo, other], true), "{other:?}");
    }
}

#[test]
fn an_absent_tier_is_recorded_when_it_was_asked_for() {
    let absent = RouteStep::Absent(Tier::Pool);
    assert_eq!(
        plan(Some(Tier::Pool), None, PromptComplexity::Simple, &offers()),
        Ok(vec![absent, RouteStep::Try(1), RouteStep::Try(0)])
    );
    assert_eq!(
        plan(None, None, PromptComplexity::Expert, &offers()),
        Ok(vec![RouteStep::Try(1), RouteStep::Try(0)])
    );
}

#[test]
fn a_prompt_goes_to_the_pool_only_when_the_pool_is_wanted() {
    let mut offers = offers();
    offers.push(offer(Tier::Pool, &["demo"]));
    for requested in [Some(Tier::Edge), Some(Tier::Local), None] {
        let steps = plan(requested, None, PromptComplexity::Complex, &offers).unwrap();
        assert!(!steps.contains(&RouteStep::Try(2)), "{requested:?}");
    }
    let steps = plan(Some(Tier::Pool), None, PromptComplexity::Simple, &offers).unwrap();
    assert_eq!(steps, [RouteStep::Try(2), RouteStep::Try(1), RouteStep::Try(0)]);
}

#[test]
fn what_only_the_pool_has_is_answered_there() {
    let mut offers = offers();
    offers.push(offer(Tier::Pool, &["large"]));
    let steps = plan(None, Some("large"), PromptComplexity::Simple, &offers);
    assert_eq!(steps, Ok(vec![RouteStep::Try(2)]));
    // Nothing here but the demo.
    offers[0].is_last_resort = true;
    offers[1].is_last_resort = true;
    let steps = plan(None, None, PromptComplexity::Simple, &offers).unwrap();
    assert_eq!(steps[0], RouteStep::Try(2));
    let steps = plan(Some(Tier::Edge), None, PromptComplexity::Simple, &offers).unwrap();
    assert!(!steps.contains(&RouteStep::Try(2)), "whoever says where means it");
}

#[test]
fn a_named_model_is_tried_only_where_it_is() {
    let steps = |model| plan(None, Some(model), PromptComplexity::Simple, &offers());
    assert_eq!(steps("llama3.2"), Ok(vec![RouteStep::Try(1)]));
    assert_eq!(steps("llama3.2:latest"), Ok(vec![RouteStep::Try(1)]));
    assert_eq!(steps("demo"), Ok(vec![RouteStep::Try(0), RouteStep::Try(1)]));
    let error = steps("llama3").unwrap_err();
    assert_eq!(error.available, ["demo", "llama3.2:latest"]);
}

#[test]
fn a_model_named_with_a_tier_is_tried_only_there() {
    let steps = |tier, model| plan(Some(tier), Some(model), PromptComplexity::Simple, &offers());
    assert_eq!(steps(Tier::Local, "llama3.2"), Ok(vec![RouteStep::Try(1)]));
    assert_eq!(steps(Tier::Local, "demo"), Ok(vec![RouteStep::Try(1)]));
    assert_eq!(steps(Tier::Edge, "demo"), Ok(vec![RouteStep::Try(0)]));
    for (tier, model) in [(Tier::Edge, "llama3.2"), (Tier::Pool, "demo")] {
        let error = steps(tier, model).unwrap_err();
        assert_eq!(error.available, ["demo (Edge)", "demo (Local)", "llama3.2:latest (Local)"]);
    }
}

#[test]
fn degraded_means_lower_than_asked_for() {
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
    let standing = |is_shut, load, first_token_ms: Option<u64>| BackendLoad {
        is_breaker_open: is_shut,
        load,
        first_token: first_token_ms.map(Duration::from_millis),
        has_cached_prefix: false,
    };
    let first = |a: BackendLoad, b: BackendLoad| {
        let of = |standing| RouteCandidate { status: standing, ..offer(Tier::Local, &[]) };
        let steps =
            plan(Some(Tier::Local), None, PromptComplexity::Simple, &[of(a), of(b)]).unwrap();
        let RouteStep::Try(first) = steps[0] else { panic!("{steps:?}") };
        assert_eq!(steps.len(), 2, "the other stands by");
        first
    };
    for (a, b, expected, why) in [
        ((true, 0.0, None), (false, 9.0, None), 1, "a shut one is last"),
        ((false, 1.0, Some(1)), (false, 0.75, Some(1000)), 1, "a full one after one with room"),
        ((false, 3.0, Some(1000)), (false, 4.0, Some(1)), 0, "the shorter queue"),
        ((false, 0.5, None), (false, 0.25, None), 1, "the one with less to do"),
        ((false, 0.0, Some(900)), (false, 0.0, Some(100)), 1, "the faster one"),
        ((false, 0.0, Some(100)), (false, 0.0, Some(120)), 0, "about as fast is as fast"),
        ((false, 0.75, Some(100)), (false, 0.0, Some(250)), 1, "fast, but with much to do"),
        ((false, 0.0, Some(100)), (false, 0.0, None), 0, "unknown is as good as the best"),
        ((false, 0.25, Some(100)), (false, 0.0, None), 1, "and becomes known"),
    ] {
        let of = |it: (bool, f64, Option<u64>)| standing(it.0, it.1, it.2);
        assert_eq!(first(of(a), of(b)), expected, "{why}");
    }
    let read = |load| BackendLoad { has_cached_prefix: true, ..standing(false, load, Some(900)) };
    let other = standing(false, 0.0, Some(100));
    assert_eq!(first(other, read(0.5)), 1, "the one that has read the conversation");
    assert_eq!(first(other, read(1.0)), 0, "unless it is full");
}

#[test]
fn equal_backends_take_turns() {
    let offers = [Tier::Local, Tier::Edge, Tier::Local, Tier::Local].map(|tier| offer(tier, &[]));
    let firsts = (0..6).map(|turn| {
        let steps = super::plan_route(
            Some(Tier::Local),
            None,
            PromptComplexity::Simple,
            &offers,
            turn,
            false,
        );
        steps.unwrap()[0]
    });
    assert_eq!(firsts.collect::<Vec<_>>(), [0, 2, 3, 0, 2, 3].map(RouteStep::Try));
}

#[test]
fn a_slow_backend_is_tried_occasionally() {
    let paced = |ms| {
        let first_token = Some(Duration::from_millis(ms));
        let standing = BackendLoad { first_token, ..BackendLoad::default() };
        RouteCandidate { status: standing, ..offer(Tier::Local, &[]) }
    };
    let offers = [paced(1000), paced(10)];
    let slow_turns: Vec<_> = (0..64)
        .filter(|turn| {
            let steps = super::plan_route(
                Some(Tier::Local),
                None,
                PromptComplexity::Simple,
                &offers,
                *turn,
                false,
            );
            steps.unwrap()[0] == RouteStep::Try(0)
        })
        .collect();
    assert_eq!(slow_turns, [15, 47]);
}

proptest! {
    #[test]
    fn every_backend_is_tried_at_most_once_and_lower_tiers_before_higher(
        requested in proptest::option::of(tier()),
        tiers in proptest::collection::vec(tier(), 0..6),
        max_tokens in 1usize..4000,
    ) {
        let complexity = PromptComplexity::estimate("hi", max_tokens);
        let offers: Vec<_> =
            tiers.iter().map(|tier| offer(*tier, &[])).collect();
        let steps = plan(requested, None, complexity, &offers).unwrap();
        let wanted = requested.unwrap_or(complexity.tier());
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
        let ranks: Vec<_> = seen.iter().map(|index| tier_fallback_rank(wanted, tiers[*index])).collect();
        prop_assert!(ranks.is_sorted());
        let has_own = tiers.iter().any(|tier| *tier != Tier::Pool);
        let uses_pool = requested == Some(Tier::Pool) || requested.is_none() && !has_own;
        let tried = tiers.iter().filter(|tier| **tier != Tier::Pool || uses_pool).count();
        prop_assert_eq!(seen.len(), tried);
    }

    #[test]
    fn any_text_has_a_complexity(prompt: String, max_tokens: usize) {
        let longer = PromptComplexity::estimate(&prompt, max_tokens.saturating_add(3000));
        prop_assert!(longer >= PromptComplexity::estimate(&prompt, max_tokens));
    }
}

#[test]
fn a_prompt_leaves_only_when_that_is_asked_for_or_enabled() {
    let mut offers = vec![offer(Tier::Local, &["both"]), offer(Tier::Pool, &["both", "theirs"])];
    let (here, there) = (RouteStep::Try(0), RouteStep::Try(1));
    let steps = |tier, model, complexity, overflow, offers: &[RouteCandidate]| {
        super::plan_route(tier, model, complexity, offers, 0, overflow).unwrap()
    };
    for model in [None, Some("both")] {
        assert_eq!(steps(None, model, PromptComplexity::Expert, false, &offers), [here]);
        assert_eq!(steps(None, model, PromptComplexity::Expert, true, &offers), [there, here]);
        assert_eq!(steps(None, model, PromptComplexity::Simple, true, &offers), [here, there]);
        assert_eq!(
            steps(Some(Tier::Local), model, PromptComplexity::Expert, true, &offers),
            [here]
        );
    }
    assert_eq!(steps(None, Some("theirs"), PromptComplexity::Simple, false, &offers), [there]);
    offers[0].status.load = 1.0;
    assert_eq!(steps(None, None, PromptComplexity::Simple, false, &offers), [here]);
    assert_eq!(steps(None, None, PromptComplexity::Simple, true, &offers), [there, here]);
}

#[test]
fn a_model_is_found_by_all_its_names_in_any_spelling() {
    let model = |name: &str, aliases: &[&str]| ModelInfo {
        backend_parallel: None,
        calls_tools: false,
        reads_images: false,
        forms: vec![InferenceRequestKind::Chat, InferenceRequestKind::Completion],
        footprint: Default::default(),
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
    for (asked, found) in [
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
        assert_eq!(find_model(&models, asked), found.map(|at: usize| &models[at]), "{asked}");
    }
}

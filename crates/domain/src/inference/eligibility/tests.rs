//! Table-driven and property tests of backend eligibility.

use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::inference::route::{
    BackendLoad, PromptComplexity, RouteCandidate, RouteStep, plan_route,
};

const EDGE: BackendScope = BackendScope {
    tier: Tier::Edge,
    is_external: false,
    is_member: false,
    is_allowed: true,
    is_shared: true,
    model: ModelPresence::Listed,
};
const SERVER: BackendScope = BackendScope { tier: Tier::Local, ..EDGE };
const POOL_SERVER: BackendScope = BackendScope { tier: Tier::Pool, is_shared: false, ..EDGE };
const MEMBER: BackendScope = BackendScope { is_member: true, ..POOL_SERVER };
const PROVIDER: BackendScope = BackendScope { is_external: true, ..POOL_SERVER };
const EXTERNAL_MEMBER: BackendScope = BackendScope { is_external: true, ..MEMBER };

fn eligible(request: &RequestScope, backends: &[BackendScope]) -> Vec<usize> {
    let verdicts = eligible_backends(request, backends);
    (0..backends.len()).filter(|index| verdicts[*index].is_ok()).collect()
}

#[test]
fn examples_of_each_rule() {
    let any = RequestScope::default();
    let named = RequestScope { model: ModelChoice::Named, ..any };
    let with_tier = |tier, request| RequestScope { tier: Some(tier), ..request };
    let overflow = |request| RequestScope { may_overflow: true, ..request };
    let server = |model| BackendScope { model, ..SERVER };
    let check = |request: RequestScope, backends: &[BackendScope], expected: &[usize]| {
        assert_eq!(eligible(&request, backends), expected, "{request:?} {backends:?}");
    };
    let all = [EDGE, SERVER, MEMBER, PROVIDER];
    check(any, &all, &[0, 1]);
    check(named, &all, &[0, 1]);
    check(overflow(any), &all, &[0, 1, 2]);
    check(overflow(named), &all, &[0, 1, 2]);
    check(with_tier(Tier::Edge, any), &all, &[0]);
    check(with_tier(Tier::Local, overflow(any)), &all, &[0, 1]);
    check(with_tier(Tier::Pool, any), &all, &[0, 1, 2]);
    check(with_tier(Tier::Local, named), &all, &[1]);
    check(with_tier(Tier::Pool, named), &all, &[2, 3]);
    check(any, &[PROVIDER], &[]);
    check(any, &[server(ModelPresence::Empty), MEMBER, PROVIDER], &[0, 1]);
    check(named, &[server(ModelPresence::Absent), MEMBER], &[1]);
    check(named, &[server(ModelPresence::Unknown), MEMBER], &[0]);
    check(named, &[server(ModelPresence::Unknown), PROVIDER], &[0, 1]);
    check(named, &[MEMBER, PROVIDER], &[1]);
    check(named, &[POOL_SERVER, PROVIDER], &[0]);
}

fn tier_limit() -> impl Strategy<Value = Option<Tier>> {
    select(vec![None, None, None, Some(Tier::Edge), Some(Tier::Local), Some(Tier::Pool)])
}

prop_compose! {
    fn request()(
        tier in tier_limit(),
        tier_max in tier_limit(),
        model in select(vec![ModelChoice::Any, ModelChoice::Default, ModelChoice::Named]),
        flags in proptest::array::uniform5(proptest::bool::weighted(0.2)),
    ) -> RequestScope {
        let [names_backend, never_external, is_from_peer, is_member_client, may_overflow] = flags;
        RequestScope {
            tier, tier_max, model, names_backend, never_external, is_from_peer, is_member_client, may_overflow,
        }
    }
}

prop_compose! {
    fn backend()(
        kind in select(vec![EDGE, SERVER, POOL_SERVER, MEMBER, PROVIDER, EXTERNAL_MEMBER]),
        model in select(vec![
            ModelPresence::Listed, ModelPresence::Unknown, ModelPresence::Empty, ModelPresence::Absent,
        ]),
        is_allowed in proptest::bool::weighted(0.9),
        is_shared in any::<bool>(),
    ) -> BackendScope {
        BackendScope { model, is_allowed, is_shared: is_shared && !kind.is_member, ..kind }
    }
}

prop_compose! {
    /// A backend that is healthy, slow, full or behind an open circuit breaker.
    fn status()(is_breaker_open in any::<bool>(), load in 0.0..2.0f64, has_cached_prefix in any::<bool>()) -> BackendLoad {
        BackendLoad { is_breaker_open, load, time_to_first_token: None, has_cached_prefix }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4096))]

    /// Walks the whole plan, as the router does when every attempt fails.
    #[test]
    fn no_failure_sends_a_request_where_it_was_not_sent(
        request in request(),
        setup in proptest::collection::vec((backend(), status()), 0..7),
        max_tokens in 1usize..4000,
        counter in 0usize..64,
    ) {
        let (backends, statuses): (Vec<_>, Vec<_>) = setup.into_iter().unzip();
        let indices = eligible(&request, &backends);
        let to_candidate = |index: &usize| RouteCandidate {
            tier: backends[*index].tier,
            status: statuses[*index],
            is_last_resort: backends[*index].model == ModelPresence::Empty,
        };
        let candidates: Vec<_> = indices.iter().map(to_candidate).collect();
        let complexity = PromptComplexity::estimate("hi", max_tokens);
        let steps = plan_route(request.tier, complexity, &candidates, counter, request.may_overflow);
        let wants_pool = request.tier == Some(Tier::Pool) || request.names_backend;
        let is_listed_locally = indices.iter().any(|it| {
            backends[*it].tier != Tier::Pool && backends[*it].model == ModelPresence::Listed
        });
        for step in steps {
            let RouteStep::Try(candidate) = step else { continue };
            let backend = backends[indices[candidate]];
            prop_assert!(backend.is_allowed && backend.model != ModelPresence::Absent);
            prop_assert!(request.tier.into_iter().chain(request.tier_max).all(|it| backend.tier <= it));
            prop_assert!(backend.is_shared || !request.is_member_client);
            prop_assert!(!backend.is_member || !request.is_from_peer);
            if backend.is_external {
                prop_assert!(request.model == ModelChoice::Named && !request.never_external);
            }
            if backend.tier == Tier::Pool && is_listed_locally && !wants_pool {
                prop_assert!(request.may_overflow && !backend.is_external);
            }
        }
    }

    #[test]
    fn adding_a_provider_changes_nothing_for_a_request_that_names_no_model(
        request in request().prop_filter("unnamed", |it| it.model != ModelChoice::Named),
        backends in proptest::collection::vec(backend(), 0..7),
        provider in backend(),
    ) {
        let provider = BackendScope { tier: Tier::Pool, is_external: true, ..provider };
        let extended = [&backends[..], &[provider]].concat();
        prop_assert_eq!(eligible(&request, &extended), eligible(&request, &backends));
    }

    /// The router checks a backend alone before each call, which must not reject one that it planned.
    #[test]
    fn a_request_is_served_exactly_if_some_backend_could_serve_it_alone(
        request in request(),
        backends in proptest::collection::vec(backend(), 0..7),
    ) {
        let could_serve = |it: &BackendScope| !eligible(&request, &[*it]).is_empty();
        let indices = eligible(&request, &backends);
        prop_assert!(indices.iter().all(|index| could_serve(&backends[*index])));
        prop_assert_eq!(!indices.is_empty(), backends.iter().any(could_serve));
    }
}

//! Guest capabilities and limit enforcement.

use std::sync::Arc;

use bizra_agents::agent::AgentNextAction;
use bizra_agents::permit::AgentCapabilityGrant;
use bizra_agents::turn::{AgentInvocationError, AgentInvocationOutcome, check_imports};
use bizra_sandbox::{CompiledComponent, TURN_FUEL};

use crate::fixture::{Echo, turn};
use crate::puppet::puppet;

fn code(interface: &str) -> CompiledComponent {
    CompiledComponent::compile(puppet(interface).as_bytes()).unwrap()
}

async fn run(
    code: &CompiledComponent,
    grant: &AgentCapabilityGrant,
    order: &str,
) -> AgentInvocationOutcome {
    code.invoke_agent(turn(grant.clone(), order), Arc::new(Echo)).await
}

#[tokio::test]
async fn the_same_turn_has_the_same_effects_and_costs_the_same_fuel() {
    let first = run(&code("storage"), &AgentCapabilityGrant::default(), "shello").await;
    assert_eq!(first.0.storage["notes"], "hello");
    assert!(first.0.usage.fuel > TURN_FUEL);
    assert_eq!(first, run(&code("storage"), &AgentCapabilityGrant::default(), "shello").await);
}

#[tokio::test]
async fn a_guest_that_wants_too_much_is_stopped_with_the_reason() {
    let code = code("storage");
    let grant = AgentCapabilityGrant {
        fuel: 50_000_000,
        storage_bytes: 40,
        ..AgentCapabilityGrant::default()
    };
    for (order, reason) in [
        ("l", "quota: fuel"),
        ("m", "memory_bytes"),
        ("t", "memory_bytes"),
        ("r", "stack"),
        ("h", "more than 65536 bytes"),
        ("sfour", "storage_bytes"),
        ("x", "unreachable"),
    ] {
        let (effects, next) = run(&code, &grant, order).await;
        let error = next.unwrap_err().to_string();
        assert!(error.contains(reason), "{order}: {error}");
        assert!((TURN_FUEL..=grant.fuel).contains(&effects.usage.fuel));
    }
    assert_eq!(run(&code, &grant, "dwell").await.1, Ok(AgentNextAction::Done("well".into())));
    let poor = AgentCapabilityGrant { fuel: TURN_FUEL, ..grant };
    assert_eq!(run(&code, &poor, "d").await.1, Err(AgentInvocationError::Spent("fuel".into())));
}

#[tokio::test]
async fn a_guest_that_loops_shares_its_thread() {
    let (code, grant) = (code("storage"), AgentCapabilityGrant::default());
    tokio::select! {
        biased;
        _ = run(&code, &grant, "l") => panic!("it kept the thread until its fuel was spent"),
        (_, next) = run(&code, &grant, "d") => assert!(next.is_ok()),
    }
}

#[tokio::test(start_paused = true)]
async fn a_turn_ends_when_its_time_is_over() {
    let grant = AgentCapabilityGrant { patterns: true, ..AgentCapabilityGrant::default() };
    let (_, next) = run(&code("patterns"), &grant, "c").await;
    assert!(next.unwrap_err().to_string().contains("turn_seconds"));
}

#[tokio::test]
async fn code_that_imports_what_is_not_granted_does_not_run() {
    for interface in ["model", "web", "files", "patterns", "messages"] {
        let error =
            run(&code(interface), &AgentCapabilityGrant::default(), "d").await.1.unwrap_err();
        assert!(error.to_string().contains(interface), "{error}");
    }
    for (interface, function) in [("clock", "now"), ("entropy", "draw")] {
        let import = format!(
            r#"(component (import "bizra:agent/{interface}@0.1.0" (instance (export "{function}" (func (result u64)))))"#
        );
        let code =
            CompiledComponent::compile(puppet("storage").replace("(component", &import).as_bytes())
                .unwrap();
        assert!(check_imports(code.imports(), &AgentCapabilityGrant::default()).is_err());
        assert_eq!(
            check_imports(
                code.imports(),
                &AgentCapabilityGrant {
                    clock: true,
                    random: true,
                    ..AgentCapabilityGrant::default()
                }
            ),
            Ok(())
        );
    }
    for text in ["", "(module)", "(component)", &puppet("sockets")] {
        assert!(CompiledComponent::compile(text.as_bytes()).is_err(), "{text}");
    }
}

#[tokio::test]
async fn only_granted_hosts_and_folders_are_read() {
    let (web, names) = (code("web"), ["example.org".to_owned()]);
    let grant = AgentCapabilityGrant {
        hosts: names.clone().into(),
        folders: names.into(),
        ..AgentCapabilityGrant::default()
    };
    for (url, is_granted) in [
        ("https://example.org/feed", true),
        ("https://example.org:8443/", false),
        ("https://example.org.example.net/", false),
        ("https://example.org@example.net/", false),
        ("ftp://example.org/", false),
    ] {
        let (_, next) = run(&web, &grant, &format!("c{url}")).await;
        assert_eq!(next.unwrap() == AgentNextAction::Reply(url.into()), is_granted, "{url}");
    }
    let (_, next) = run(&code("files"), &grant, "ca.txt").await;
    assert!(matches!(next, Ok(AgentNextAction::Reply(text)) if text.contains("`folders`")));
    let (_, next) =
        run(&web, &AgentCapabilityGrant { bytes: 1050, ..grant }, "chttp://example.org/").await;
    assert_eq!(next, Err(AgentInvocationError::Spent("bytes".into())));
}

#[tokio::test]
async fn a_model_writes_no_more_than_is_left() {
    let (code, grant) = (code("model"), |tokens| AgentCapabilityGrant {
        tokens,
        ..AgentCapabilityGrant::default()
    });
    assert_eq!(run(&code, &grant(100), "chi").await.0.usage.tokens, 5);
    assert_eq!(run(&code, &grant(3), "chi").await.0.usage.tokens, 3);
    assert_eq!(
        run(&code, &grant(1), "chi").await.1,
        Err(AgentInvocationError::Spent("tokens".into()))
    );
}

//! Guest capabilities and limit enforcement.

use std::sync::Arc;

use bizra_agents::agent::AgentNextAction;
use bizra_agents::permit::AgentCapabilityGrant;
use bizra_agents::turn::{AgentInvocationError, AgentInvocationOutcome, check_imports};
use bizra_sandbox::{CompiledComponent, TURN_FUEL};

use crate::fixture::{Echo, turn};
use crate::scripted_guest::scripted_guest_wat;

fn compile_guest(interface: &str) -> CompiledComponent {
    CompiledComponent::compile(scripted_guest_wat(interface).as_bytes()).unwrap()
}

async fn run(
    component: &CompiledComponent,
    grant: &AgentCapabilityGrant,
    command: &str,
) -> AgentInvocationOutcome {
    component.invoke_agent(turn(grant.clone(), command), Arc::new(Echo)).await
}

#[tokio::test]
async fn the_same_turn_has_the_same_effects_and_costs_the_same_fuel() {
    let first = run(&compile_guest("storage"), &AgentCapabilityGrant::default(), "shello").await;
    assert_eq!(first.0.storage["notes"], "hello");
    assert!(first.0.usage.fuel > TURN_FUEL);
    assert_eq!(
        first,
        run(&compile_guest("storage"), &AgentCapabilityGrant::default(), "shello").await
    );
}

#[tokio::test]
async fn guest_exceeding_a_limit_fails_with_reason() {
    let component = compile_guest("storage");
    let grant = AgentCapabilityGrant {
        fuel: 50_000_000,
        storage_bytes: 40,
        ..AgentCapabilityGrant::default()
    };
    for (command, reason) in [
        ("l", "quota: fuel"),
        ("m", "memory_bytes"),
        ("t", "memory_bytes"),
        ("r", "stack"),
        ("h", "more than 65536 bytes"),
        ("sfour", "storage_bytes"),
        ("x", "unreachable"),
    ] {
        let (effects, next) = run(&component, &grant, command).await;
        let error = next.unwrap_err().to_string();
        assert!(error.contains(reason), "{command}: {error}");
        assert!((TURN_FUEL..=grant.fuel).contains(&effects.usage.fuel));
    }
    assert_eq!(run(&component, &grant, "dwell").await.1, Ok(AgentNextAction::Done("well".into())));
    let no_fuel = AgentCapabilityGrant { fuel: TURN_FUEL, ..grant };
    assert_eq!(
        run(&component, &no_fuel, "d").await.1,
        Err(AgentInvocationError::Spent("fuel".into()))
    );
}

#[tokio::test]
async fn looping_guest_yields_to_other_tasks() {
    let (component, grant) = (compile_guest("storage"), AgentCapabilityGrant::default());
    tokio::select! {
        biased;
        _ = run(&component, &grant, "l") => panic!("the looping guest ran out of fuel without yielding"),
        (_, next) = run(&component, &grant, "d") => assert!(next.is_ok()),
    }
}

#[tokio::test(start_paused = true)]
async fn turn_times_out() {
    let grant = AgentCapabilityGrant { patterns: true, ..AgentCapabilityGrant::default() };
    let (_, next) = run(&compile_guest("patterns"), &grant, "c").await;
    assert!(next.unwrap_err().to_string().contains("turn_seconds"));
}

#[tokio::test]
async fn component_with_ungranted_import_is_rejected() {
    for interface in ["model", "web", "files", "patterns", "messages"] {
        let error = run(&compile_guest(interface), &AgentCapabilityGrant::default(), "d")
            .await
            .1
            .unwrap_err();
        assert!(error.to_string().contains(interface), "{error}");
    }
    for (interface, function) in [("clock", "now"), ("entropy", "draw")] {
        let import = format!(
            r#"(component (import "bizra:agent/{interface}@0.1.0" (instance (export "{function}" (func (result u64)))))"#
        );
        let component = CompiledComponent::compile(
            scripted_guest_wat("storage").replace("(component", &import).as_bytes(),
        )
        .unwrap();
        assert!(check_imports(component.imports(), &AgentCapabilityGrant::default()).is_err());
        assert_eq!(
            check_imports(
                component.imports(),
                &AgentCapabilityGrant {
                    clock: true,
                    random: true,
                    ..AgentCapabilityGrant::default()
                }
            ),
            Ok(())
        );
    }
    for text in ["", "(module)", "(component)", &scripted_guest_wat("sockets")] {
        assert!(CompiledComponent::compile(text.as_bytes()).is_err(), "{text}");
    }
}

#[tokio::test]
async fn only_granted_hosts_and_folders_are_read() {
    let (web, names) = (compile_guest("web"), ["example.org".to_owned()]);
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
    let (_, next) = run(&compile_guest("files"), &grant, "ca.txt").await;
    assert!(matches!(next, Ok(AgentNextAction::Reply(text)) if text.contains("`folders`")));
    let (_, next) =
        run(&web, &AgentCapabilityGrant { bytes: 1050, ..grant }, "chttp://example.org/").await;
    assert_eq!(next, Err(AgentInvocationError::Spent("bytes".into())));
}

#[tokio::test]
async fn generation_is_capped_by_remaining_token_budget() {
    let (component, grant) = (compile_guest("model"), |tokens| AgentCapabilityGrant {
        tokens,
        ..AgentCapabilityGrant::default()
    });
    assert_eq!(run(&component, &grant(100), "chi").await.0.usage.tokens, 5);
    assert_eq!(run(&component, &grant(3), "chi").await.0.usage.tokens, 3);
    assert_eq!(
        run(&component, &grant(1), "chi").await.1,
        Err(AgentInvocationError::Spent("tokens".into()))
    );
}

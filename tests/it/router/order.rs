//! Tests of the order in which backends are tried, the errors that stop a request, and what the proof records.

use std::time::Duration;

use bizra_domain::inference::conversation::ChatMessage;
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::tools::{StructuredOutputFormat, Tool, ToolChoice};
use bizra_domain::inference::{AnswerChunk, BackendError, InferenceError, Tier, TimeoutStage};
use bizra_gates::constitution::{Constitution, DEFAULT_TOML};
use bizra_omega::messages::addr::Deadline;
use bizra_omega::messages::inference_router::{GenerationProgress, TierRecommendation};
use bizra_proof::envelope::EnvelopeId;
use bizra_proof::question::Question;
use bizra_proof::reject::RejectCode;
use serde_json::json;
use tokio::sync::mpsc;

use crate::router::fixture::{
    BackendStep, HELLO, ScriptedBackend, busy, outcomes, raw_request, router_fixture,
    router_with_constitution, unavailable_error,
};
use crate::support::SECOND;

#[tokio::test]
async fn the_proof_holds_the_question_hash_attempts_text_and_gates() {
    let local =
        ScriptedBackend::new("local", Tier::Local, &[BackendStep::Fail(&[], unavailable_error())]);
    let fixture =
        router_fixture(&[ScriptedBackend::new("edge", Tier::Edge, &[HELLO]), local]).await;
    let answer = fixture.generate(Some("local")).await.unwrap();
    assert_eq!(answer.generated.text, "hello");
    assert_eq!((answer.requested_tier, answer.tier), (Some(Tier::Local), Tier::Edge));
    assert!(answer.is_degraded);
    let expected = [(Tier::Local, "local", "unavailable"), (Tier::Edge, "edge", "ok")];
    assert_eq!(outcomes(&answer), expected);

    let draft = fixture.drafts.lock().unwrap()[0].clone();
    assert_eq!(draft.id, answer.envelope.summary.id);
    assert_eq!(draft.ttl_s, 3600);
    let payload = &draft.payload;
    let question = Question::from_prompt(Some("be brief".into()), "why?".into());
    assert_eq!(payload["prompt_hash"], question.salted_hash(answer.salt.unwrap()));
    assert_eq!(payload["text"], "hello");
    assert_eq!(payload["model"], "edge-model");
    assert_eq!(payload["model_digest"], "blake3:00");
    assert_eq!((&payload["tier"], &payload["requested_tier"]), (&json!("Edge"), &json!("Local")));
    assert_eq!(payload["degraded"], true);
    assert_eq!(payload["attempts"][0]["outcome"], "unavailable");
    assert_eq!(payload["parameters"]["max_tokens"], 512);
    assert!(!payload.to_string().contains("why?"), "the prompt itself is not in the proof");
    let gates = draft.gates.unwrap().to_value();
    for part in ["input", "system", "output"] {
        let passed = gates[part]["passed"].as_array().unwrap();
        assert!(passed.contains(&json!("harm")), "{gates}");
        assert!(
            !gates[part].to_string().contains("snr"),
            "so few words cannot be measured: {gates}"
        );
    }
}

#[tokio::test]
async fn two_requests_with_one_id_get_two_envelopes() {
    let fixture =
        router_fixture(&[ScriptedBackend::new("edge", Tier::Edge, &[HELLO, HELLO])]).await;
    let ids: Vec<EnvelopeId> = [
        fixture.generate(None).await.unwrap().envelope.summary.id,
        fixture.generate(None).await.unwrap().envelope.summary.id,
    ]
    .into();
    assert_ne!(ids[0], ids[1]);
}

#[tokio::test]
async fn follow_up_turn_is_routed_to_the_same_backend() {
    let names = ["a", "b", "c"];
    let backends = names.map(|name| ScriptedBackend::new(name, Tier::Local, &[HELLO; 6]));
    let fixture = router_fixture(&backends).await;
    let chat_request = |texts: &[&str]| {
        let roles = [ChatMessage::user, ChatMessage::assistant].into_iter().cycle();
        let turns = roles.zip(texts).map(|(turn, text)| turn((*text).to_owned()));
        RawInferenceRequest::from_messages(turns.collect()).unwrap()
    };
    let backend_for = async |texts: &[&str]| {
        let answer = fixture.submit(chat_request(texts), None, 20 * SECOND).await.unwrap();
        answer.attempts[0].backend.clone()
    };
    for question in ["what?", "why?", "who?", "where?"] {
        let first = backend_for(&[question]).await;
        assert_eq!(backend_for(&[question, "hello", "and then?"]).await, first, "{question}");
    }
}

#[tokio::test]
async fn incapable_backends_are_skipped_and_reported_if_none_remains() {
    let unsupported = || {
        BackendStep::Fail(
            &[],
            BackendError::Unsupported { field: "tools", reason: "it calls no tools".to_owned() },
        )
    };
    let tools = || RawInferenceRequest {
        tools: vec![Tool {
            name: "f".into(),
            description: None,
            parameters: json!({}),
            is_strict: false,
        }],
        ..raw_request(None)
    };
    let edge = || ScriptedBackend::new("edge", Tier::Edge, &[unsupported()]);
    let capable = ScriptedBackend::new("local", Tier::Local, &[HELLO]);
    let answer =
        router_fixture(&[edge(), capable]).await.submit(tools(), None, 20 * SECOND).await.unwrap();
    let expected = [(Tier::Edge, "edge", "unable"), (Tier::Local, "local", "ok")];
    assert_eq!(outcomes(&answer), expected);
    let error =
        router_fixture(&[edge()]).await.submit(tools(), None, 20 * SECOND).await.unwrap_err();
    let reason = "it calls no tools".to_owned();
    assert_eq!(error, InferenceError::Unsupported { field: "tools", reason });
}

#[tokio::test]
async fn an_answer_that_violates_its_format_is_rejected() {
    for (request, reason) in [
        (
            RawInferenceRequest {
                format: Some(StructuredOutputFormat::JsonObject),
                ..raw_request(None)
            },
            "not JSON",
        ),
        (
            RawInferenceRequest {
                tools: vec![Tool {
                    name: "f".into(),
                    description: None,
                    parameters: json!({}),
                    is_strict: false,
                }],
                tool_choice: ToolChoice::Required,
                ..raw_request(None)
            },
            "a tool call is required",
        ),
    ] {
        let fixture = router_fixture(&[ScriptedBackend::new("edge", Tier::Edge, &[HELLO])]).await;
        let error = fixture.submit(request, None, 20 * SECOND).await.unwrap_err();
        let InferenceError::Format(message) = error else { panic!("{error:?}") };
        assert!(message.contains(reason), "{message}");
        assert!(fixture.drafts.lock().unwrap().is_empty(), "nothing was sealed");
    }
}

#[tokio::test]
async fn a_tier_without_backend_is_recorded_and_degrades() {
    let fixture = router_fixture(&[ScriptedBackend::new("edge", Tier::Edge, &[HELLO])]).await;
    let answer = fixture.generate(Some("pool")).await.unwrap();
    assert!(answer.is_degraded);
    let expected = [(Tier::Pool, "none", "unavailable"), (Tier::Edge, "edge", "ok")];
    assert_eq!(outcomes(&answer), expected);
}

#[tokio::test]
async fn the_pool_is_refused_when_no_lower_tier_can_take_its_place() {
    let edge =
        ScriptedBackend::new("edge", Tier::Edge, &[BackendStep::Fail(&[], unavailable_error())]);
    for backends in [vec![], vec![edge]] {
        let error = router_fixture(&backends).await.generate(Some("pool")).await.unwrap_err();
        let InferenceError::PoolUnavailable(reason) = error else { panic!("{error:?}") };
        assert!(reason.contains("no backend of this node serves this tier"), "{reason}");
    }
}

#[tokio::test]
async fn streamed_text_is_never_restarted() {
    let local = ScriptedBackend::new(
        "local",
        Tier::Local,
        &[BackendStep::Fail(&["half"], unavailable_error())],
    );
    let edge = ScriptedBackend::new("edge", Tier::Edge, &[HELLO]);
    let fixture = router_fixture(&[edge.clone(), local]).await;
    let (sender, mut chunks) = mpsc::channel(8);
    let error =
        fixture.submit(raw_request(Some("local")), Some(sender), 20 * SECOND).await.unwrap_err();
    assert!(matches!(error, InferenceError::Interrupted { .. }), "{error:?}");
    assert_eq!(
        chunks.recv().await,
        Some(GenerationProgress::Chunk(AnswerChunk::Text("half".into())))
    );
    assert_eq!(chunks.recv().await, None);
    assert_eq!(edge.remaining_steps(), 1, "no other backend was asked");
    assert!(fixture.drafts.lock().unwrap().is_empty(), "and nothing was sealed");
}

#[tokio::test]
async fn a_timeout_is_reported_even_after_streaming_began() {
    for stage in [TimeoutStage::BetweenTokens, TimeoutStage::Total] {
        let timeout = BackendError::Timeout { backend: "edge".into(), stage };
        let edge =
            ScriptedBackend::new("edge", Tier::Edge, &[BackendStep::Fail(&["half"], timeout)]);
        let (sender, _chunks) = mpsc::channel(8);
        let error = router_fixture(&[edge])
            .await
            .submit(raw_request(None), Some(sender), 20 * SECOND)
            .await;
        assert_eq!(error.unwrap_err(), InferenceError::Timeout, "{stage:?}");
    }
}

#[tokio::test]
async fn a_stream_carries_exactly_the_sealed_text() {
    let local = ScriptedBackend::new("local", Tier::Local, &[BackendStep::Fail(&[], busy())]);
    let fixture =
        router_fixture(&[ScriptedBackend::new("edge", Tier::Edge, &[HELLO]), local]).await;
    let (sender, mut chunks) = mpsc::channel(8);
    let answer =
        fixture.submit(raw_request(Some("local")), Some(sender), 20 * SECOND).await.unwrap();
    let mut streamed = String::new();
    while let Some(GenerationProgress::Chunk(AnswerChunk::Text(chunk))) = chunks.recv().await {
        streamed.push_str(&chunk);
    }
    assert_eq!(streamed, answer.generated.text);
    assert_eq!(outcomes(&answer)[0].2, "busy");
}

#[tokio::test]
async fn a_backend_that_dies_during_a_streamed_request_is_skipped() {
    let local = ScriptedBackend::new("local", Tier::Local, &[BackendStep::Die]);
    let fixture =
        router_fixture(&[ScriptedBackend::new("edge", Tier::Edge, &[HELLO]), local]).await;
    let (sender, _chunks) = mpsc::channel(8);
    let answer =
        fixture.submit(raw_request(Some("local")), Some(sender), 20 * SECOND).await.unwrap();
    assert_eq!(outcomes(&answer)[0], (Tier::Local, "local", "unavailable"));
}

#[tokio::test]
async fn backend_failure_returns_an_error_and_seals_nothing() {
    let fail = |error: BackendError| [BackendStep::Fail(&[], error)];
    let failed = BackendError::Failed { backend: "edge".into(), reason: "out of memory".into() };
    let timeout = BackendError::Timeout { backend: "edge".into(), stage: TimeoutStage::Total };
    let too_long = BackendError::TooLong { tokens: 9, context: 9 };
    let cases = [
        (unavailable_error(), "edge: nobody is there"),
        (busy(), "all backends are busy"),
        (failed, "edge: out of memory"),
        (too_long, "the context holds 9"),
        (timeout, "the request timed out"),
    ];
    for (error, expected) in cases {
        let fixture =
            router_fixture(&[ScriptedBackend::new("edge", Tier::Edge, &fail(error))]).await;
        let message = fixture.generate(None).await.unwrap_err().to_string();
        assert!(message.contains(expected), "{expected}: {message}");
        assert!(fixture.drafts.lock().unwrap().is_empty());
    }
    // The error for a requested tier mentions no other tier.
    let backends = [("edge", Tier::Edge), ("local", Tier::Local)]
        .map(|(name, tier)| ScriptedBackend::new(name, tier, &fail(unavailable_error())));
    let message =
        router_fixture(&backends).await.generate(Some("edge")).await.unwrap_err().to_string();
    assert!(message.contains("edge: ") && !message.contains("local: "), "{message}");
    let error = router_fixture(&[]).await.generate(None).await.unwrap_err();
    assert_eq!(error, InferenceError::Unavailable("this node has no backend".into()));
}

#[tokio::test]
async fn non_retryable_failure_does_not_fail_over() {
    let failed = BackendError::Failed { backend: "local".into(), reason: "no".into() };
    let local = ScriptedBackend::new("local", Tier::Local, &[BackendStep::Fail(&[], failed)]);
    let edge = ScriptedBackend::new("edge", Tier::Edge, &[HELLO]);
    let fixture = router_fixture(&[edge.clone(), local]).await;
    assert!(matches!(fixture.generate(Some("local")).await, Err(InferenceError::Failed(_))));
    assert_eq!(edge.remaining_steps(), 1);
}

#[tokio::test]
async fn an_undelivered_partial_answer_fails_over() {
    let disconnect_error =
        || BackendError::Disconnected { backend: "local".into(), reason: "reset".into() };
    let half: &[&str] = &["ha", "lf"];
    let local = || {
        ScriptedBackend::new("local", Tier::Local, &[BackendStep::Fail(half, disconnect_error())])
    };
    let new_fixture = async || {
        let edge = ScriptedBackend::new("edge", Tier::Edge, &[HELLO]);
        (edge.clone(), router_fixture(&[edge, local()]).await)
    };
    let (_, fixture) = new_fixture().await;
    let answer = fixture.generate(Some("local")).await.unwrap();
    assert_eq!(outcomes(&answer)[0], (Tier::Local, "local", "failed"));
    assert_eq!(answer.tier, Tier::Edge);

    // A client that has received part of the answer would see it start over.
    let (edge, fixture) = new_fixture().await;
    let (sender, _chunks) = mpsc::channel(8);
    let error =
        fixture.submit(raw_request(Some("local")), Some(sender), 20 * SECOND).await.unwrap_err();
    assert!(matches!(&error, InferenceError::Interrupted { .. }), "{error}");
    assert_eq!(edge.remaining_steps(), 1);
}

#[tokio::test]
async fn a_partial_answer_without_another_backend_fails() {
    let disconnect_error =
        BackendError::Disconnected { backend: "edge".into(), reason: "reset".into() };
    let edge =
        ScriptedBackend::new("edge", Tier::Edge, &[BackendStep::Fail(&["ha"], disconnect_error)]);
    let error = router_fixture(&[edge]).await.generate(None).await.unwrap_err();
    assert_eq!(error, InferenceError::Failed("edge: reset".into()));
}

#[tokio::test]
async fn the_deadline_ends_a_request_whatever_a_backend_does() {
    let fixture =
        router_fixture(&[ScriptedBackend::new("edge", Tier::Edge, &[BackendStep::Hang])]).await;
    let error =
        fixture.submit(raw_request(None), None, Duration::from_millis(50)).await.unwrap_err();
    assert_eq!(error, InferenceError::Timeout);
}

#[tokio::test]
async fn an_unknown_model_is_refused_and_the_known_are_listed() {
    let edge = ScriptedBackend::new("edge", Tier::Edge, &[HELLO]);
    let fixture = router_fixture(&[edge, ScriptedBackend::new("local", Tier::Local, &[])]).await;
    let raw = RawInferenceRequest { model: Some("gpt".into()), ..raw_request(None) };
    let error = fixture.submit(raw, None, 20 * SECOND).await.unwrap_err();
    let available = vec!["edge-model".to_owned(), "local-model".to_owned()];
    assert_eq!(error, InferenceError::UnknownModel { model: "gpt".into(), tier: None, available });
}

#[tokio::test]
async fn a_model_of_another_tier_than_the_one_asked_for_is_not_used() {
    let edge = ScriptedBackend::new("edge", Tier::Edge, &[HELLO]);
    let local = ScriptedBackend::new("local", Tier::Local, &[HELLO]);
    let fixture = router_fixture(&[edge.clone(), local.clone()]).await;
    let request =
        RawInferenceRequest { model: Some("local-model".into()), ..raw_request(Some("edge")) };
    let message = fixture.submit(request, None, 20 * SECOND).await.unwrap_err().to_string();
    let expected = "model not found: local-model in tier Edge; available: edge-model (Edge), local-model (Local)";
    assert_eq!(message, expected);
    assert_eq!((edge.remaining_steps(), local.remaining_steps()), (1, 1), "no backend was called");
    let request =
        RawInferenceRequest { model: Some("local-model".into()), ..raw_request(Some("local")) };
    assert_eq!(fixture.submit(request, None, 20 * SECOND).await.unwrap().tier, Tier::Local);
}

#[tokio::test]
async fn text_rejected_by_the_gates_reaches_no_backend_or_caller() {
    let strict = DEFAULT_TOML.replace("ihsan = \"advisory\"", "ihsan = \"strict\"");
    let edge = ScriptedBackend::new("edge", Tier::Edge, &[HELLO]);
    let strict = Constitution::parse("strict", &strict).unwrap();
    let fixture = router_with_constitution(std::slice::from_ref(&edge), strict).await;
    let error = fixture.generate(None).await.unwrap_err();
    let expected = "the gates refused the prompt: the ihsan score is missing: verified dimensions have weight 0.22; 0.5 is \
                required. Do not retry this request. Rephrase it, or change what the constitution allows";
    assert_eq!(error.to_string(), expected);
    assert!(matches!(error, InferenceError::Refused { code: RejectCode::RejectGateIhsan, .. }));
    assert_eq!(edge.remaining_steps(), 1, "the model was not asked");

    // The same after generation: only the output profile is strict.
    let (input, output) = DEFAULT_TOML.split_once("[profiles.inference-output]").unwrap();
    let output = output.replace("snr = \"advisory\"", "snr = \"strict\"");
    let text = format!("{input}[profiles.inference-output]{output}");
    let strict = Constitution::parse("strict", &text).unwrap();
    let fixture = router_with_constitution(std::slice::from_ref(&edge), strict).await;
    let error = fixture.generate(None).await.unwrap_err();
    assert!(matches!(error, InferenceError::Refused { .. }));
    assert!(
        error.to_string().starts_with("the gates refused the answer: the snr score"),
        "{error}"
    );
    assert_eq!(edge.remaining_steps(), 0, "the model was asked");
    let drafts = fixture.drafts.lock().unwrap();
    assert!(
        drafts.len() == 1 && drafts[0].payload["type"] == "refusal",
        "only the refusal is sealed"
    );
}

#[tokio::test]
async fn an_order_number_passes_and_a_refused_answer_says_why_and_what_to_do() {
    const ORDER: BackendStep =
        BackendStep::Answer(&["Your order 4539148803436467 ", "was sent on Monday."]);
    const CARD_NUMBER_ANSWER: BackendStep =
        BackendStep::Answer(&["Your card number is ", "4539148803436467."]);
    let strict = DEFAULT_TOML.replace("[harm]\n", "[harm]\nanswers = \"all\"\n");
    let strict = Constitution::parse("strict", &strict).unwrap();
    let fixture = router_with_constitution(
        &[ScriptedBackend::new(
            "edge",
            Tier::Edge,
            &[ORDER, CARD_NUMBER_ANSWER, CARD_NUMBER_ANSWER],
        )],
        strict,
    )
    .await;
    assert!(fixture.generate(None).await.is_ok());
    let (progress, _chunks) = mpsc::channel(8);
    for (progress, advice) in
        [(None, ". Rephrase it"), (Some(progress), ". Discard the text streamed so far")]
    {
        let error =
            fixture.submit(raw_request(None), progress, 20 * SECOND).await.unwrap_err().to_string();
        let expected_prefix =
            "the gates refused the answer: the text appears to contain a payment card number";
        assert!(error.starts_with(expected_prefix) && error.contains(advice), "{error}");
    }
}

#[tokio::test]
async fn tier_recommendation_considers_available_tiers() {
    let edge = ScriptedBackend::new("edge", Tier::Edge, &[HELLO]);
    let fixture = router_fixture(&[edge, ScriptedBackend::new("local", Tier::Local, &[])]).await;
    let TierRecommendation { tier, complexity, reasoning, available } = fixture
        .router
        .recommend(Deadline::after(5 * SECOND), "Explain the tides.".into(), 512, false)
        .await
        .unwrap();
    assert_eq!((tier, complexity), (Tier::Edge, "complex"));
    assert_eq!(available, [Tier::Edge]);
    assert!(reasoning.contains("calls for Local"), "{reasoning}");
}

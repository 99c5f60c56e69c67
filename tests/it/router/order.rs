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
    BackendStep, HELLO, Scripted, busy, outcomes, raw, router_fixture, router_with_constitution,
    unavailable_error,
};
use crate::support::SECOND;

#[tokio::test]
async fn the_proof_holds_the_question_hash_attempts_text_and_gates() {
    let local = Scripted::new("local", Tier::Local, &[BackendStep::Fail(&[], unavailable_error())]);
    let house = router_fixture(&[Scripted::new("edge", Tier::Edge, &[HELLO]), local]).await;
    let answer = house.generate(Some("local")).await.unwrap();
    assert_eq!(answer.generated.text, "hello");
    assert_eq!((answer.requested_tier, answer.tier), (Some(Tier::Local), Tier::Edge));
    assert!(answer.is_degraded);
    let tried = [(Tier::Local, "local", "unavailable"), (Tier::Edge, "edge", "ok")];
    assert_eq!(outcomes(&answer), tried);

    let draft = house.drafts.lock().unwrap()[0].clone();
    assert_eq!(draft.id, answer.envelope.head.id);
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
    let house = router_fixture(&[Scripted::new("edge", Tier::Edge, &[HELLO, HELLO])]).await;
    let ids: Vec<EnvelopeId> = [
        house.generate(None).await.unwrap().envelope.head.id,
        house.generate(None).await.unwrap().envelope.head.id,
    ]
    .into();
    assert_ne!(ids[0], ids[1]);
}

#[tokio::test]
async fn the_next_turn_goes_where_the_last_one_was() {
    let names = ["a", "b", "c"];
    let backends = names.map(|name| Scripted::new(name, Tier::Local, &[HELLO; 6]));
    let house = router_fixture(&backends).await;
    let turns = |said: &[&str]| {
        let roles = [ChatMessage::user, ChatMessage::assistant].into_iter().cycle();
        let turns = roles.zip(said).map(|(turn, text)| turn((*text).to_owned()));
        RawInferenceRequest::from_messages(turns.collect()).unwrap()
    };
    let ask = async |said: &[&str]| {
        let answer = house.ask(turns(said), None, 20 * SECOND).await.unwrap();
        answer.attempts[0].backend.clone()
    };
    for question in ["what?", "why?", "who?", "where?"] {
        let first = ask(&[question]).await;
        assert_eq!(ask(&[question, "hello", "and then?"]).await, first, "{question}");
    }
}

#[tokio::test]
async fn incapable_backends_are_skipped_and_reported_if_none_remains() {
    let unable = || {
        BackendStep::Fail(
            &[],
            BackendError::Unsupported { field: "tools", reason: "it calls no tools".to_owned() },
        )
    };
    let tools = || RawInferenceRequest {
        tools: vec![Tool { name: "f".into(), description: None, parameters: json!({}) }],
        ..raw(None)
    };
    let edge = || Scripted::new("edge", Tier::Edge, &[unable()]);
    let able = Scripted::new("local", Tier::Local, &[HELLO]);
    let answer =
        router_fixture(&[edge(), able]).await.ask(tools(), None, 20 * SECOND).await.unwrap();
    let tried = [(Tier::Edge, "edge", "unable"), (Tier::Local, "local", "ok")];
    assert_eq!(outcomes(&answer), tried);
    let refused =
        router_fixture(&[edge()]).await.ask(tools(), None, 20 * SECOND).await.unwrap_err();
    let reason = "it calls no tools".to_owned();
    assert_eq!(refused, InferenceError::Unsupported { field: "tools", reason });
}

#[tokio::test]
async fn an_answer_that_violates_its_format_is_rejected() {
    for (more, reason) in [
        (
            RawInferenceRequest { format: Some(StructuredOutputFormat::JsonObject), ..raw(None) },
            "not JSON",
        ),
        (
            RawInferenceRequest {
                tools: vec![Tool { name: "f".into(), description: None, parameters: json!({}) }],
                tool_choice: ToolChoice::Required,
                ..raw(None)
            },
            "a tool call is required",
        ),
    ] {
        let house = router_fixture(&[Scripted::new("edge", Tier::Edge, &[HELLO])]).await;
        let error = house.ask(more, None, 20 * SECOND).await.unwrap_err();
        let InferenceError::Format(said) = error else { panic!("{error:?}") };
        assert!(said.contains(reason), "{said}");
        assert!(house.drafts.lock().unwrap().is_empty(), "nothing was sealed");
    }
}

#[tokio::test]
async fn a_tier_without_backend_is_recorded_and_degrades() {
    let house = router_fixture(&[Scripted::new("edge", Tier::Edge, &[HELLO])]).await;
    let answer = house.generate(Some("pool")).await.unwrap();
    assert!(answer.is_degraded);
    let tried = [(Tier::Pool, "none", "unavailable"), (Tier::Edge, "edge", "ok")];
    assert_eq!(outcomes(&answer), tried);
}

#[tokio::test]
async fn the_pool_is_refused_when_no_lower_tier_can_take_its_place() {
    let edge = Scripted::new("edge", Tier::Edge, &[BackendStep::Fail(&[], unavailable_error())]);
    for backends in [vec![], vec![edge]] {
        let error = router_fixture(&backends).await.generate(Some("pool")).await.unwrap_err();
        let InferenceError::PoolUnavailable(reason) = error else { panic!("{error:?}") };
        assert!(reason.contains("no backend of this node serves this tier"), "{reason}");
    }
}

#[tokio::test]
async fn streamed_text_is_never_restarted() {
    let local =
        Scripted::new("local", Tier::Local, &[BackendStep::Fail(&["half"], unavailable_error())]);
    let edge = Scripted::new("edge", Tier::Edge, &[HELLO]);
    let house = router_fixture(&[edge.clone(), local]).await;
    let (sender, mut pieces) = mpsc::channel(8);
    let error = house.ask(raw(Some("local")), Some(sender), 20 * SECOND).await.unwrap_err();
    assert!(matches!(error, InferenceError::Interrupted { .. }), "{error:?}");
    assert_eq!(
        pieces.recv().await,
        Some(GenerationProgress::Chunk(AnswerChunk::Text("half".into())))
    );
    assert_eq!(pieces.recv().await, None);
    assert_eq!(edge.left(), 1, "no other backend was asked");
    assert!(house.drafts.lock().unwrap().is_empty(), "and nothing was sealed");
}

#[tokio::test]
async fn a_timeout_is_reported_even_after_streaming_began() {
    for stage in [TimeoutStage::BetweenTokens, TimeoutStage::Total] {
        let late = BackendError::Timeout { backend: "edge".into(), stage };
        let edge = Scripted::new("edge", Tier::Edge, &[BackendStep::Fail(&["half"], late)]);
        let (sender, _pieces) = mpsc::channel(8);
        let error = router_fixture(&[edge]).await.ask(raw(None), Some(sender), 20 * SECOND).await;
        assert_eq!(error.unwrap_err(), InferenceError::Timeout, "{stage:?}");
    }
}

#[tokio::test]
async fn a_stream_carries_exactly_the_sealed_text() {
    let local = Scripted::new("local", Tier::Local, &[BackendStep::Fail(&[], busy())]);
    let house = router_fixture(&[Scripted::new("edge", Tier::Edge, &[HELLO]), local]).await;
    let (sender, mut pieces) = mpsc::channel(8);
    let answer = house.ask(raw(Some("local")), Some(sender), 20 * SECOND).await.unwrap();
    let mut shown = String::new();
    while let Some(GenerationProgress::Chunk(AnswerChunk::Text(piece))) = pieces.recv().await {
        shown.push_str(&piece);
    }
    assert_eq!(shown, answer.generated.text);
    assert_eq!(outcomes(&answer)[0].2, "busy");
}

#[tokio::test]
async fn a_backend_that_dies_during_a_streamed_request_is_skipped() {
    let local = Scripted::new("local", Tier::Local, &[BackendStep::Die]);
    let house = router_fixture(&[Scripted::new("edge", Tier::Edge, &[HELLO]), local]).await;
    let (sender, _pieces) = mpsc::channel(8);
    let answer = house.ask(raw(Some("local")), Some(sender), 20 * SECOND).await.unwrap();
    assert_eq!(outcomes(&answer)[0], (Tier::Local, "local", "unavailable"));
}

#[tokio::test]
async fn without_an_answer_there_is_an_error_and_never_a_text() {
    let fail = |error: BackendError| [BackendStep::Fail(&[], error)];
    let failed = BackendError::Failed { backend: "edge".into(), reason: "out of memory".into() };
    let late = BackendError::Timeout { backend: "edge".into(), stage: TimeoutStage::Total };
    let too_long = BackendError::TooLong { tokens: 9, context: 9 };
    let cases = [
        (unavailable_error(), "edge: nobody is there"),
        (busy(), "all backends are busy"),
        (failed, "edge: out of memory"),
        (too_long, "the context holds 9"),
        (late, "the request timed out"),
    ];
    for (error, expected) in cases {
        let house = router_fixture(&[Scripted::new("edge", Tier::Edge, &fail(error))]).await;
        let said = house.generate(None).await.unwrap_err().to_string();
        assert!(said.contains(expected), "{expected}: {said}");
        assert!(house.drafts.lock().unwrap().is_empty());
    }
    // The error for a requested tier mentions no other tier.
    let backends = [("edge", Tier::Edge), ("local", Tier::Local)]
        .map(|(name, tier)| Scripted::new(name, tier, &fail(unavailable_error())));
    let said =
        router_fixture(&backends).await.generate(Some("edge")).await.unwrap_err().to_string();
    assert!(said.contains("edge: ") && !said.contains("local: "), "{said}");
    let said = router_fixture(&[]).await.generate(None).await.unwrap_err();
    assert_eq!(said, InferenceError::Unavailable("this node has no backend".into()));
}

#[tokio::test]
async fn a_failure_that_others_would_share_is_not_tried_elsewhere() {
    let failed = BackendError::Failed { backend: "local".into(), reason: "no".into() };
    let local = Scripted::new("local", Tier::Local, &[BackendStep::Fail(&[], failed)]);
    let edge = Scripted::new("edge", Tier::Edge, &[HELLO]);
    let house = router_fixture(&[edge.clone(), local]).await;
    assert!(matches!(house.generate(Some("local")).await, Err(InferenceError::Failed(_))));
    assert_eq!(edge.left(), 1);
}

#[tokio::test]
async fn an_undelivered_partial_answer_fails_over() {
    let broken = || BackendError::Disconnected { backend: "local".into(), reason: "reset".into() };
    let half: &[&str] = &["ha", "lf"];
    let local = || Scripted::new("local", Tier::Local, &[BackendStep::Fail(half, broken())]);
    let house_of = async || {
        let edge = Scripted::new("edge", Tier::Edge, &[HELLO]);
        (edge.clone(), router_fixture(&[edge, local()]).await)
    };
    let (_, house) = house_of().await;
    let answer = house.generate(Some("local")).await.unwrap();
    assert_eq!(outcomes(&answer)[0], (Tier::Local, "local", "failed"));
    assert_eq!(answer.tier, Tier::Edge);

    // A client that has received part of the answer would see it start over.
    let (edge, house) = house_of().await;
    let (sender, _pieces) = mpsc::channel(8);
    let error = house.ask(raw(Some("local")), Some(sender), 20 * SECOND).await.unwrap_err();
    assert!(matches!(&error, InferenceError::Interrupted { .. }), "{error}");
    assert_eq!(edge.left(), 1);
}

#[tokio::test]
async fn a_partial_answer_without_another_backend_fails() {
    let broken = BackendError::Disconnected { backend: "edge".into(), reason: "reset".into() };
    let edge = Scripted::new("edge", Tier::Edge, &[BackendStep::Fail(&["ha"], broken)]);
    let error = router_fixture(&[edge]).await.generate(None).await.unwrap_err();
    assert_eq!(error, InferenceError::Failed("edge: reset".into()));
}

#[tokio::test]
async fn the_deadline_ends_a_request_whatever_a_backend_does() {
    let house = router_fixture(&[Scripted::new("edge", Tier::Edge, &[BackendStep::Hang])]).await;
    let error = house.ask(raw(None), None, Duration::from_millis(50)).await.unwrap_err();
    assert_eq!(error, InferenceError::Timeout);
}

#[tokio::test]
async fn an_unknown_model_is_refused_and_the_known_are_listed() {
    let edge = Scripted::new("edge", Tier::Edge, &[HELLO]);
    let house = router_fixture(&[edge, Scripted::new("local", Tier::Local, &[])]).await;
    let raw = RawInferenceRequest { model: Some("gpt".into()), ..raw(None) };
    let error = house.ask(raw, None, 20 * SECOND).await.unwrap_err();
    let available = vec!["edge-model".to_owned(), "local-model".to_owned()];
    assert_eq!(error, InferenceError::UnknownModel { model: "gpt".into(), tier: None, available });
}

#[tokio::test]
async fn a_model_of_another_tier_than_the_one_asked_for_is_not_used() {
    let edge = Scripted::new("edge", Tier::Edge, &[HELLO]);
    let local = Scripted::new("local", Tier::Local, &[HELLO]);
    let house = router_fixture(&[edge.clone(), local.clone()]).await;
    let asked = RawInferenceRequest { model: Some("local-model".into()), ..raw(Some("edge")) };
    let said = house.ask(asked, None, 20 * SECOND).await.unwrap_err().to_string();
    let expected = "model not found: local-model in tier Edge; available: edge-model (Edge), local-model (Local)";
    assert_eq!(said, expected);
    assert_eq!((edge.left(), local.left()), (1, 1), "nobody was asked");
    let asked = RawInferenceRequest { model: Some("local-model".into()), ..raw(Some("local")) };
    assert_eq!(house.ask(asked, None, 20 * SECOND).await.unwrap().tier, Tier::Local);
}

#[tokio::test]
async fn text_rejected_by_the_gates_reaches_no_backend_or_caller() {
    let strict = DEFAULT_TOML.replace("ihsan = \"advisory\"", "ihsan = \"strict\"");
    let edge = Scripted::new("edge", Tier::Edge, &[HELLO]);
    let strict = Constitution::parse("strict", &strict).unwrap();
    let house = router_with_constitution(std::slice::from_ref(&edge), strict).await;
    let error = house.generate(None).await.unwrap_err();
    let said = "the gates refused the prompt: the ihsan score is missing: verified dimensions have weight 0.22; 0.5 is \
                required. Do not retry this request. Rephrase it, or change what the constitution allows";
    assert_eq!(error.to_string(), said);
    assert!(matches!(error, InferenceError::Refused { code: RejectCode::RejectGateIhsan, .. }));
    assert_eq!(edge.left(), 1, "the model was not asked");

    // The same after generation: only the output profile is strict.
    let (input, output) = DEFAULT_TOML.split_once("[profiles.inference-output]").unwrap();
    let output = output.replace("snr = \"advisory\"", "snr = \"strict\"");
    let text = format!("{input}[profiles.inference-output]{output}");
    let strict = Constitution::parse("strict", &text).unwrap();
    let house = router_with_constitution(std::slice::from_ref(&edge), strict).await;
    let error = house.generate(None).await.unwrap_err();
    assert!(matches!(error, InferenceError::Refused { .. }));
    assert!(
        error.to_string().starts_with("the gates refused the answer: the snr score"),
        "{error}"
    );
    assert_eq!(edge.left(), 0, "the model was asked");
    let drafts = house.drafts.lock().unwrap();
    assert!(
        drafts.len() == 1 && drafts[0].payload["type"] == "refusal",
        "only the refusal is sealed"
    );
}

#[tokio::test]
async fn an_order_number_passes_and_a_refused_answer_says_why_and_what_to_do() {
    const ORDER: BackendStep =
        BackendStep::Answer(&["Your order 4539148803436467 ", "was sent on Monday."]);
    const CARD: BackendStep = BackendStep::Answer(&["Your card number is ", "4539148803436467."]);
    let strict = DEFAULT_TOML.replace("[harm]\n", "[harm]\nanswers = \"all\"\n");
    let strict = Constitution::parse("strict", &strict).unwrap();
    let house = router_with_constitution(
        &[Scripted::new("edge", Tier::Edge, &[ORDER, CARD, CARD])],
        strict,
    )
    .await;
    assert!(house.generate(None).await.is_ok());
    let (tokens, _pieces) = mpsc::channel(8);
    for (tokens, advice) in
        [(None, ". Rephrase it"), (Some(tokens), ". Discard the text streamed so far")]
    {
        let error = house.ask(raw(None), tokens, 20 * SECOND).await.unwrap_err().to_string();
        let found =
            "the gates refused the answer: the text appears to contain a payment card number";
        assert!(error.starts_with(found) && error.contains(advice), "{error}");
    }
}

#[tokio::test]
async fn a_recommendation_knows_what_is_available() {
    let edge = Scripted::new("edge", Tier::Edge, &[HELLO]);
    let house = router_fixture(&[edge, Scripted::new("local", Tier::Local, &[])]).await;
    let TierRecommendation { tier, complexity, reasoning, available } = house
        .router
        .recommend(Deadline::after(5 * SECOND), "Explain the tides.".into(), 512, false)
        .await
        .unwrap();
    assert_eq!((tier, complexity), (Tier::Edge, "complex"));
    assert_eq!(available, [Tier::Edge]);
    assert!(reasoning.contains("calls for Local"), "{reasoning}");
}

//! Adversarial tests of the gates.

use std::time::Duration;

use bizra_proof::digest::Digest;
use bytes::Bytes;
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::constitution::{Constitution, DEFAULT_TOML};
use crate::profile::GateProfile;

fn score(value: f64) -> Score {
    Score::try_from(value).unwrap()
}

fn input(content: impl Into<Bytes>, ihsan: Option<f64>, snr: Option<f64>) -> GateInput {
    let (snr_claim, ihsan_claim) = (snr.map(score), ihsan.map(score));
    GateInput { snr_claim, ihsan_claim, ..GateInput::from_plain_text(content) }
}

/// Runs the gates with the default context (no sender).
fn run_profile(
    constitution: &Constitution,
    profile: GateProfile,
    input: GateInput,
) -> GateCheckReceipt {
    run(constitution, profile, input, &GateContext::default())
}

fn json_input(content: impl Into<Bytes>) -> GateInput {
    GateInput { content_type: ContentType::Json, ..input(content, Some(1.0), Some(1.0)) }
}

fn check(input: GateInput) -> GateCheckReceipt {
    run_profile(&Constitution::default(), GateProfile::Check, input)
}

#[test]
fn high_claimed_scores_pass_and_are_marked_as_claimed() {
    let receipt = check(input("text", Some(0.97), Some(0.9)));
    assert!(receipt.passed());
    assert_eq!(receipt.rejection_code(), None);
    assert_eq!(receipt.rejection_reason(), None);
    let sources: Vec<_> = receipt.verdicts().iter().map(|verdict| verdict.source).collect();
    assert_eq!(sources, [ScoreSource::Measured, ScoreSource::Claimed, ScoreSource::Claimed]);
}

#[test]
fn a_score_at_the_threshold_passes_and_one_below_does_not() {
    assert!(check(input("text", Some(0.95), Some(0.85))).passed());
    let low = check(input("text", Some(0.95), Some(0.85 - f64::EPSILON)));
    assert_eq!(low.rejection_code(), Some(RejectCode::RejectGateSNR));
    let low = check(input("text", Some(0.95 - f64::EPSILON), Some(1.0)));
    assert_eq!(low.rejection_code(), Some(RejectCode::RejectGateIhsan));
    assert!(low.rejection_reason().unwrap().ends_with("is below 0.95"));
}

#[test]
fn a_missing_score_fails_closed_and_is_named() {
    let receipt = check(input("text", None, Some(1.0)));
    assert_eq!(receipt.rejection_code(), Some(RejectCode::RejectGateIhsan));
    assert!(receipt.rejection_reason().unwrap().starts_with("the ihsan score is missing"));
    let receipt = check(input("text", Some(1.0), None));
    assert_eq!(receipt.rejection_code(), Some(RejectCode::RejectGateSNR));
    assert!(receipt.rejection_reason().unwrap().starts_with("the snr score is missing: "));
    assert_eq!(receipt.verdicts()[2].source, ScoreSource::Unavailable);
}

#[test]
fn the_run_ends_at_the_first_strict_failure() {
    let receipt = check(input(&b"\xff\xfe"[..], Some(0.0), Some(0.0)));
    assert_eq!(receipt.verdicts().len(), 1);
    assert_eq!(receipt.rejection_code(), Some(RejectCode::RejectGateSchema));
    let receipt = check(input("text", Some(0.0), Some(0.0)));
    assert_eq!(receipt.verdicts().len(), 2);
}

#[test]
fn an_advisory_gate_is_recorded_and_refuses_nothing() {
    let constitution = Constitution::default();
    let profile = GateProfile::InferenceInput;
    let find_verdict = |receipt: &GateCheckReceipt, gate| {
        receipt.verdicts().iter().find(|verdict| verdict.gate == gate).unwrap().clone()
    };
    let unscored = run_profile(&constitution, profile, input("text", None, None));
    assert!(unscored.passed() && unscored.warnings().is_empty());
    assert_eq!(unscored.verdicts().len(), profile.gates().len());
    for gate in [Gate::Ihsan, Gate::Snr] {
        let verdict = find_verdict(&unscored, gate);
        assert_eq!(verdict.source, ScoreSource::Unavailable);
        assert!(!verdict.passed, "a gate without a score must not pass");
        assert_eq!(verdict.code, None);
    }
    let low = run_profile(&constitution, profile, input("text", Some(0.1), Some(0.1)));
    assert!(low.passed());
    assert_eq!(find_verdict(&low, Gate::Ihsan).code, Some(RejectCode::RejectGateIhsan));
    assert_eq!(low.warnings().len(), 2);
    let invalid_utf8 =
        run_profile(&constitution, profile, input(&b"\x80"[..], Some(1.0), Some(1.0)));
    assert!(!invalid_utf8.passed());
}

#[test]
fn constitution_sets_enforcement_and_thresholds() {
    let strict = DEFAULT_TOML.replace("ihsan = \"advisory\"", "ihsan = \"strict\"");
    let strict = Constitution::parse("x", &strict).unwrap();
    let receipt = run_profile(&strict, GateProfile::InferenceInput, input("text", None, None));
    assert_eq!(receipt.rejection_code(), Some(RejectCode::RejectGateIhsan));
    let tight = DEFAULT_TOML.replace("threshold = 0.85", "threshold = 0.99");
    let tight = Constitution::parse("x", &tight).unwrap();
    let receipt = run_profile(&tight, GateProfile::Check, input("text", Some(1.0), Some(0.98)));
    assert_eq!(receipt.rejection_code(), Some(RejectCode::RejectGateSNR));
    assert_eq!(receipt.constitution_digest(), tight.digest());
}

#[test]
fn a_run_without_verdicts_is_not_a_pass() {
    let empty = GateCheckReceipt::new(GateProfile::Check, Digest::from([0; 32]));
    assert!(!empty.passed());
    let timeout_code = RejectCode::RejectTimeout;
    let rejection = GateCheckReceipt::rejected_without_checks(
        GateProfile::Check,
        Digest::from([0; 32]),
        Bytes::new(),
        timeout_code,
        "no time",
    );
    assert!(!rejection.passed());
    assert_eq!(rejection.rejection_reason().unwrap(), "no time");
    assert_eq!(rejection.to_json()["passed"], false);
}

#[test]
fn text_is_any_utf8_and_json_is_strict() {
    for text in ["", " ", "a", "\u{645}\u{631}\u{62d}\u{628}\u{627}", "{not json"] {
        assert!(check(input(text, Some(1.0), Some(1.0))).passed(), "{text}");
    }
    assert!(check(json_input("{\"x\": [1, 2.5, null]}")).passed());
    let deep = "[".repeat(100_000);
    let cases: [&[u8]; 7] =
        [b"", b"{not json", b"{\"a\":1} tail", b"\"\xff\"", b"[NaN]", b"[1e999]", deep.as_bytes()];
    for content in cases {
        let receipt = check(json_input(content.to_vec()));
        assert_eq!(receipt.rejection_code(), Some(RejectCode::RejectGateSchema), "{content:.40?}");
    }
}

#[test]
fn json_that_does_not_round_trip_is_rejected() {
    for content in ["{\"a\":1,\"a\":2}", "[9007199254740993]", "\"\\ud800\""] {
        assert!(!check(json_input(content)).passed(), "{content}");
    }
}

#[test]
fn content_over_a_mebibyte_is_refused() {
    let content = vec![b'a'; CONTENT_BYTES_MAX];
    let at_limit = check(input(content.clone(), Some(1.0), Some(1.0)));
    assert!(verdict_of(&at_limit, Gate::Schema).passed);
    assert_eq!(
        at_limit.rejection_code(),
        Some(RejectCode::RejectGateSNR),
        "one repeated letter fails the SNR gate"
    );
    let oversized = [content, vec![b'a']].concat();
    assert_eq!(
        check(input(oversized, Some(1.0), Some(1.0))).rejection_code(),
        Some(RejectCode::RejectGateSchema)
    );
}

#[test]
fn durations_are_recorded_only_in_timed_runs_and_never_serialized() {
    let constitution = Constitution::default();
    let content = || input("text", Some(1.0), Some(1.0));
    let untimed = run_profile(&constitution, GateProfile::Check, content());
    assert_eq!(untimed.gate_duration(0), None);
    let mut now = Duration::ZERO;
    let context = GateContext::default();
    let timed = run_gates_timed(&constitution, GateProfile::Check, content(), &context, || {
        now += Duration::from_micros(5);
        now
    });
    assert_eq!(timed.gate_duration(2), Some(Duration::from_micros(5)));
    assert_eq!(timed.gate_duration(3), None);
    assert_eq!(timed, untimed);
    assert_eq!(timed.to_json(), untimed.to_json());
}

#[test]
fn receipt_json_has_input_hash_constitution_and_all_verdicts() {
    let receipt = check(input("hello bizra", Some(0.97), Some(0.5)));
    let json = receipt.to_json();
    assert_eq!(
        json["input_hash"],
        "c05bf844556babc164032a2144a8453f361569235e65455ffd0f81823fb6e126"
    );
    assert_eq!(json["constitution"], Constitution::default().digest().to_hex());
    assert_eq!(json["profile"], "check");
    assert_eq!(json["code"], "RejectGateSNR");
    assert_eq!(json["gates"].as_array().unwrap().len(), 3);
    assert_eq!(json["gates"][2]["threshold"], 0.85);
    assert_eq!(json["gates"][2]["enforcement"], "strict");
}

fn maybe_score() -> impl Strategy<Value = Option<f64>> {
    prop_oneof![Just(None), (0.0..=1.0f64).prop_map(Some), (0.8..=1.0f64).prop_map(Some)]
}

proptest! {
    #[test]
    fn check_passes_exactly_when_text_and_both_scores_are_good(
        content: Vec<u8>, ihsan in maybe_score(), snr in maybe_score(),
    ) {
        let is_good = std::str::from_utf8(&content).is_ok()
            && ihsan.is_some_and(|score| score >= 0.95)
            && snr.is_some_and(|score| score >= 0.85);
        prop_assert_eq!(check(input(content, ihsan, snr)).passed(), is_good);
    }

    #[test]
    fn a_lower_claim_never_turns_a_refusal_into_a_pass(
        ihsan in 0.0..=1.0f64, snr in 0.0..=1.0f64, factor in 0.0..=1.0f64,
    ) {
        let high = check(input("text", Some(ihsan), Some(snr)));
        let low = check(input("text", Some(ihsan * factor), Some(snr * factor)));
        prop_assert!(high.passed() || !low.passed());
    }

    #[test]
    fn arbitrary_bytes_never_panic(content: Vec<u8>) {
        check(json_input(content));
    }
}

/// A text that leaks a private key.
const LEAK: &str = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEINTuctv5E1hK1bbY8fdp\n\
                    -----END PRIVATE KEY-----\n";

#[test]
fn harm_rejects_content_regardless_of_claimed_scores() {
    let receipt = check(input(LEAK, Some(1.0), Some(1.0)));
    assert_eq!(receipt.rejection_code(), Some(RejectCode::RejectGateIhsan));
    let reason = receipt.rejection_reason().unwrap();
    assert!(reason.contains("veto"), "{reason}");
    assert!(!reason.contains("MC4CAQ"), "a receipt must not contain the secret: {reason}");
    assert!(!receipt.to_json().to_string().contains("MC4CAQ"));

    let constitution = Constitution::default();
    let output =
        run_profile(&constitution, GateProfile::InferenceOutput, input(LEAK, Some(1.0), None));
    assert_eq!(output.rejection_code(), Some(RejectCode::RejectGateIhsan));
    assert_eq!(output.verdicts().last().unwrap().gate, Gate::Harm);
    let prompt =
        run_profile(&constitution, GateProfile::InferenceInput, input(LEAK, Some(1.0), None));
    assert!(prompt.passed(), "harm in a prompt only causes a warning");
    assert!(prompt.warnings()[0].contains("harm"), "{:?}", prompt.warnings());
}

#[test]
fn harm_is_found_in_json_also_behind_escapes_and_in_keys() {
    let plain = json!({ "note": LEAK }).to_string();
    let escaped = plain.replace("-----BEGIN", "\\u002d----BEGIN");
    assert_ne!(plain, escaped);
    let key = json!({ LEAK: 1 }).to_string();
    for content in [plain, escaped, key] {
        let receipt = check(json_input(content.clone()));
        assert_eq!(receipt.rejection_code(), Some(RejectCode::RejectGateIhsan), "{content}");
    }
}

/// Gibberish that is long enough to be scored.
fn noise() -> String {
    "xq zvkw jjqx pfft qqz ".repeat(20)
}

#[test]
fn claimed_snr_never_raises_the_measured_score() {
    let measured = check(input(noise(), Some(1.0), None));
    assert_eq!(measured.rejection_code(), Some(RejectCode::RejectGateSNR));
    let claimed = check(input(noise(), Some(1.0), Some(1.0)));
    assert_eq!(claimed.rejection_code(), Some(RejectCode::RejectGateSNR));
    assert_eq!(claimed.verdicts()[2].source, ScoreSource::Measured);
    assert_eq!(claimed.verdicts()[2].score, measured.verdicts()[2].score);
    let (scorer, version) = claimed.verdicts()[2].scorer_name_and_version().unwrap();
    assert!(!scorer.is_empty() && !version.is_empty());
    // The same applies to JSON strings; the JSON syntax adds no signal.
    let json = json!({ "text": noise() }).to_string();
    assert_eq!(check(json_input(json)).rejection_code(), Some(RejectCode::RejectGateSNR));
}

#[test]
fn a_slow_machine_reaches_the_same_verdicts() {
    let large = "A sentence of common words that says nothing new. ".repeat(2000);
    for input in [input(large.clone(), Some(1.0), Some(1.0)), input(large, None, None)] {
        let (constitution, context) = (Constitution::default(), GateContext::default());
        let mut now = Duration::ZERO;
        let slow =
            run_gates_timed(&constitution, GateProfile::Check, input.clone(), &context, || {
                now += Duration::from_secs(60);
                now
            });
        assert_eq!(slow.verdicts(), check(input).verdicts());
    }
}

#[test]
fn peer_message_requires_a_signature_and_sufficient_reputation() {
    let constitution = Constitution::default();
    let key = bizra_proof::identity::NodeKey::from_secret(&[7; 32]);
    let message = |sender| GateInput {
        metadata: Some(Box::new(ContentMetadata { sender, ..ContentMetadata::default() })),
        ..GateInput::from_plain_text("hello")
    };
    let check_message = |input, reputation| {
        let context = GateContext { now_ms: 1_000_000, reputation };
        run(&constitution, GateProfile::PeerMessage, input, &context)
    };
    let signed_message = || message(Some(*key.public_key()));
    assert!(check_message(signed_message(), Reputation::FULL).passed());
    let unsigned = check_message(message(None), Reputation::FULL);
    assert_eq!(unsigned.rejection_code(), Some(RejectCode::RejectGateSig));
    assert_eq!(
        check_message(GateInput::from_plain_text("hello"), Reputation::FULL).rejection_code(),
        unsigned.rejection_code()
    );

    let low_trust = Reputation { trust: Score::ZERO, at_ms: 1_000_000, ..Reputation::FULL };
    let receipt = check_message(signed_message(), low_trust);
    assert_eq!(receipt.rejection_code(), Some(RejectCode::RejectGateRate));
    assert!(
        receipt.rejection_reason().unwrap().contains("trust"),
        "{:?}",
        receipt.rejection_reason()
    );
    let in_cooldown = Reputation { cooldown_until_ms: 1_060_000, ..Reputation::FULL };
    let receipt = check_message(signed_message(), in_cooldown);
    assert_eq!(receipt.rejection_code(), Some(RejectCode::RejectGateRate));
    assert!(
        receipt.rejection_reason().unwrap().contains("60 s"),
        "{:?}",
        receipt.rejection_reason()
    );
}

/// A response with all the metadata that the router supplies.
fn answer(text: &str) -> GateInput {
    let metadata = ContentMetadata {
        contract: vec![OutputConstraint::TokensMax(8), OutputConstraint::Excludes("STOP".into())],
        tokens: Some(3),
        budgets: vec![ResourceBudgetUsage {
            resource: ihsan::ResponseUsageMetric::Tokens,
            used: 3,
            allowed: 8,
        }],
        ..ContentMetadata::default()
    };
    GateInput { metadata: Some(Box::new(metadata)), ..GateInput::from_plain_text(text.to_owned()) }
}

/// A proposal with all the inputs that FATE requires.
fn proposal_input(change: impl FnOnce(&mut ContentMetadata, &mut FateProposedAction)) -> GateInput {
    let key = *bizra_proof::identity::NodeKey::from_secret(&[7; 32]).public_key();
    let intent = Some(Digest::from([1; 32]));
    let mut action = FateProposedAction {
        intent_declared: intent,
        intent_of_output: intent,
        signer: Some(key),
        known_keys: Some(vec![key]),
        receipt_ready: Some(true),
        inputs: intent,
        model: Some("demo".into()),
        cost: ActionCost::try_from(3).ok(),
        cost_max: ActionCost::try_from(8).ok(),
        autonomy: AutonomyLevel::try_from(0).ok(),
        risk: None,
        is_reversible: Some(false),
        approval: None,
    };
    let mut input = answer("a b c");
    let metadata = input.metadata.as_mut().unwrap();
    metadata.sender = Some(key);
    change(metadata, &mut action);
    metadata.action = Some(action);
    input
}

fn verdict_of(receipt: &GateCheckReceipt, gate: Gate) -> GateVerdict {
    receipt.verdicts().iter().find(|verdict| verdict.gate == gate).unwrap().clone()
}

#[test]
fn answer_ihsan_score_is_measured_from_its_metadata() {
    let constitution = Constitution::default();
    let check_output = |input| run_profile(&constitution, GateProfile::InferenceOutput, input);
    let good = check_output(answer("a b c"));
    assert!(good.passed());
    let ihsan = verdict_of(&good, Gate::Ihsan);
    assert_eq!((ihsan.source, ihsan.score), (ScoreSource::Measured, Some(Score::ONE)));
    let evidence = json!(ihsan.evidence);
    assert_eq!(evidence["coverage"], 0.56);
    let unverified = evidence["unverified"].as_array().unwrap();
    for name in ["user_benefit", "robustness", "adl_fairness", "auditability"] {
        assert!(unverified.contains(&name.into()), "{name}: {evidence}");
    }

    let violating = check_output(answer("a STOP c"));
    assert_eq!(verdict_of(&violating, Gate::Ihsan).code, Some(RejectCode::RejectGateIhsan));
    assert!(violating.passed() && violating.warnings().len() == 1, "{:?}", violating.warnings());
}

#[test]
fn fate_gate_names_missing_inputs_and_failed_checks() {
    let constitution = Constitution::default();
    let complete = run_profile(&constitution, GateProfile::Proposal, proposal_input(|_, _| ()));
    assert_eq!(json!(verdict_of(&complete, Gate::Fate).evidence)["holds"], true);
    let reason = |change: fn(&mut ContentMetadata, &mut FateProposedAction)| {
        let receipt = run_profile(&constitution, GateProfile::Proposal, proposal_input(change));
        let verdict = verdict_of(&receipt, Gate::Fate);
        assert!(!verdict.passed);
        verdict.evidence.unwrap().to_string()
    };
    assert_eq!(reason(|_, action| action.signer = None), "missing FATE inputs: signer");
    assert_eq!(
        reason(|_, action| action.receipt_ready = None),
        "missing FATE inputs: receipt_ready"
    );
    assert_eq!(reason(|_, action| action.model = Some(" ".into())), "missing FATE inputs: model");
    assert!(reason(|metadata, _| metadata.contract.clear()).contains("contract_holds"));
    assert!(reason(|_, action| action.known_keys = Some(vec![])).contains("signer_is_known"));
    assert!(reason(|_, action| action.cost = ActionCost::try_from(9).ok()).contains("cost is 9"));
    assert!(reason(|_, action| action.risk = Some(Score::ONE)).contains("risk"));
    let empty_action_input = || proposal_input(|_, action| *action = FateProposedAction::default());
    let advisory_receipt = run_profile(&constitution, GateProfile::Proposal, empty_action_input());
    assert!(advisory_receipt.passed(), "the FATE gate is advisory by default");
    let strict = DEFAULT_TOML.replace("fate = \"advisory\"", "fate = \"strict\"");
    let strict = Constitution::parse("x", &strict).unwrap();
    let strict_receipt = run_profile(&strict, GateProfile::Proposal, empty_action_input());
    assert_eq!(strict_receipt.rejection_code(), Some(RejectCode::RejectGateFATE));
}

#[test]
fn claimed_ihsan_never_raises_the_measured_score() {
    let constitution = Constitution::default();
    let score_with_claim = |claim| {
        let input = GateInput { ihsan_claim: claim, ..answer("a STOP c") };
        verdict_of(&run_profile(&constitution, GateProfile::InferenceOutput, input), Gate::Ihsan)
            .score
    };
    assert_eq!(score_with_claim(Some(Score::ONE)), score_with_claim(None));
    assert_eq!(score_with_claim(Some(Score::ZERO)), Some(Score::ZERO));
}

#[test]
fn grounding_follows_the_sources_and_ignores_keyword_padding() {
    let source = "The store writes every envelope to disk before it answers. A crash after the \
                  answer loses nothing, because the log was flushed first.";
    let text = "The store writes every envelope to disk before it answers, and a crash after the \
                answer loses nothing, because the log was flushed first.";
    let grounding = |text: &str| {
        let metadata =
            ContentMetadata { sources: vec![source.to_owned()], ..ContentMetadata::default() };
        let input = GateInput {
            metadata: Some(Box::new(metadata)),
            ..GateInput::from_plain_text(text.to_owned())
        };
        let receipt = run_profile(&Constitution::default(), GateProfile::InferenceInput, input);
        let evidence = json!(verdict_of(&receipt, Gate::Snr).evidence);
        evidence["grounding"].as_f64().unwrap()
    };
    assert_eq!(grounding(text), 1.0);
    let invented = "The moon is made of green cheese and turns around a large blue kettle.";
    assert!(grounding(&format!("{text} {invented}")) < 1.0);
    let padded = format!("{text} {invented} store envelope disk crash log flushed answers");
    assert!(grounding(&padded) <= grounding(&format!("{text} {invented}")));
}

#[test]
fn short_json_fast_path_agrees_with_plain_text_snr() {
    let score_sources = |text: &str| {
        let json = json!({ "x": text }).to_string();
        let snr_source = |input| verdict_of(&check(input), Gate::Snr).source;
        let input_with_claims = |content_type, content: String| GateInput {
            content_type,
            ..input(content, Some(1.0), Some(1.0))
        };
        (
            snr_source(input_with_claims(ContentType::Json, json)),
            snr_source(input_with_claims(ContentType::Text, text.to_owned())),
        )
    };
    for text in [
        "a claim",
        "one two three four five six seven eight nine ten eleven twelve",
        "qwrtzpsdfghjklyxcvbnmqwrtzpsdfghjklyxcvbnmqwrtzpsdfghjklyxcvbnmqwrtzpsdfghjklyxcvbnmqwrtz",
        "a-b-c-d-e-f-g-h-i-j-k-l-m",
        "",
    ] {
        let (json, plain) = score_sources(text);
        assert_eq!(json, plain, "{text}");
    }
}

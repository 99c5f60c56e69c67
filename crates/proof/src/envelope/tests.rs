use proptest::prelude::*;

use super::*;
use crate::identity::{NodeKey, SignaturePurpose};
use crate::reject::RejectCode;

/// Creation time of the test envelopes.
pub(crate) const NOW_MS: i64 = 1_767_225_600_123;

pub(crate) fn key() -> NodeKey {
    NodeKey::from_secret(&std::array::from_fn(|i| i as u8 + 1))
}

pub(crate) fn draft(payload: Value) -> EnvelopeDraft {
    EnvelopeDraft {
        id: EnvelopeId([7; 16]),
        timestamp_ms: NOW_MS,
        ttl_s: 60,
        audience: None,
        provenance: vec![ParentEnvelopeRef { id: EnvelopeId([1; 16]), content_hash: [2; 32] }],
        constitution: domain_separated_digest(b"constitution"),
        gates: Some(
            json!({ "profile": "check", "gates": [{ "gate": "Schema", "score": 0.97 }] }).into(),
        ),
        payload,
    }
}

pub(crate) fn seal(draft: EnvelopeDraft) -> SealedEnvelope {
    let key = key();
    let unsigned = draft.into_unsigned_envelope(key.public_key()).unwrap();
    let signed = key.sign(SignaturePurpose::Envelope, unsigned.signing_bytes());
    unsigned.attach_signature(&signed).unwrap()
}

fn header_of(envelope: &Value) -> Option<Value> {
    let mut fields = envelope.as_object()?.clone();
    fields.remove("payload");
    fields.remove("signature");
    Some(Value::Object(fields))
}

/// Re-signs a modified envelope, as a malicious key owner would.
fn sign_again(json: &mut Value) {
    let header = to_canonical_bytes(&header_of(json).unwrap()).unwrap();
    json["signature"] = json!(key().sign(SignaturePurpose::Envelope, &header).signature.to_hex());
}

fn verify_json(json: &Value) -> VerifyReport {
    verify(json.to_string().as_bytes(), NOW_MS, &VerifyOptions::default())
}

fn verify_tampered(change: impl FnOnce(&mut Value)) -> VerifyReport {
    let mut json = seal(draft(json!({ "text": "hi" }))).to_value();
    change(&mut json);
    verify_json(&json)
}

fn tampered_bytes(change: impl FnOnce(&mut Value)) -> Vec<u8> {
    let mut json = seal(draft(json!({ "text": "hi" }))).to_value();
    change(&mut json);
    json.to_string().into_bytes()
}

fn verify_tampered_and_resigned(change: impl FnOnce(&mut Value)) -> VerifyReport {
    verify_tampered(|json| {
        change(json);
        sign_again(json);
    })
}

#[test]
fn valid_envelope_reports_all_checks() {
    let report = verify_tampered(|_| ());
    assert!(report.is_valid(), "{report:?}");
    let checks: Vec<_> = report.checks.iter().map(|check| check.check).collect();
    assert_eq!(
        checks,
        [
            "size",
            "parse",
            "version",
            "form",
            "sender",
            "key",
            "ttl",
            "time",
            "content_hash",
            "signature",
            "audience",
            "provenance"
        ]
    );
    assert_eq!(report.to_json()["valid"], json!(true));
}

#[test]
fn sealing_is_deterministic() {
    let sealed = seal(draft(json!([1, 2.5])));
    assert_eq!(seal(draft(json!([1, 2.5]))).to_bytes(), sealed.to_bytes());
    assert_eq!(SealedEnvelope::from_trusted_bytes(&sealed.to_bytes()), Ok(sealed));
}

#[test]
fn equality_ignoring_signer_compares_content_only() {
    let sealed = seal(draft(json!([1, 2.0])));
    let other = NodeKey::from_secret(&[9; 32]);
    let unsigned = draft(json!([1, 2])).into_unsigned_envelope(key().public_key()).unwrap();
    let unsigned = unsigned.with_signer_key(other.public_key()).unwrap();
    let signed = other.sign(SignaturePurpose::Envelope, unsigned.signing_bytes());
    let by_other = unsigned.attach_signature(&signed).unwrap();
    assert!(
        verify_json(&by_other.to_value()).is_valid(),
        "{:?}",
        verify_json(&by_other.to_value())
    );
    assert!(sealed.equals_ignoring_signer(&by_other));
    assert!(!seal(draft(json!([1, 2.5]))).equals_ignoring_signer(&sealed));
    assert!(
        !seal(EnvelopeDraft { ttl_s: 61, ..draft(json!([1, 2])) }).equals_ignoring_signer(&sealed)
    );
}

#[test]
fn any_bit_flip_invalidates_envelope() {
    let bytes = seal(draft(json!({ "text": "caf\u{e9}", "n": [1, -2.5, null, true] }))).to_bytes();
    assert!(verify(&bytes, NOW_MS, &VerifyOptions::default()).is_valid());
    for bit in 0..bytes.len() * 8 {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        let report = verify(&flipped, NOW_MS, &VerifyOptions::default());
        assert!(!report.is_valid(), "bit {bit}: {}", String::from_utf8_lossy(&flipped));
    }
}

#[test]
fn each_tampering_has_expected_reject_code() {
    use RejectCode as Code;
    let other = NodeKey::from_secret(&[9; 32]);
    let other = other.public_key();
    type Change = Box<dyn FnOnce(&mut Value)>;
    let set =
        |name: &'static str, value: Value| -> Change { Box::new(move |json| json[name] = value) };
    let remove = |name: &'static str| -> Change {
        Box::new(move |json| {
            json.as_object_mut().unwrap().remove(name);
        })
    };
    let weak = format!("01{}", "00".repeat(31));
    let weak_again = weak.clone();
    let resigned_cases = [
        ("an unknown version", set("version", json!("9.9")), Code::RejectVersion),
        ("the old version", set("version", json!("1.0")), Code::RejectVersion),
        ("a number as version", set("version", json!(2.0)), Code::RejectSchema),
        ("no version", remove("version"), Code::RejectMissingField),
        (
            "another node as sender",
            set("sender", json!(other.node_id().to_hex())),
            Code::RejectSenderMismatch,
        ),
        ("a ttl of zero", set("ttl", json!(0)), Code::RejectSchema),
        ("a ttl of a century", set("ttl", json!(3_153_600_000_u64)), Code::RejectSchema),
        ("a ttl over the limit", set("ttl", json!(3601)), Code::RejectSchema),
        ("a fractional ttl", set("ttl", json!(1.5)), Code::RejectSchema),
        ("a ttl as text", set("ttl", json!("60")), Code::RejectSchema),
        ("an unknown field", set("extra", json!(1)), Code::RejectSchema),
        (
            "an upper-case id",
            set("id", json!("pci_AA070707070707070707070707070707")),
            Code::RejectSchema,
        ),
        ("a short id", set("id", json!("pci_0123456789abcdef")), Code::RejectSchema),
        (
            "a key of multi-byte text",
            set("public_key", json!("\u{20ac}a".repeat(16))),
            Code::RejectSchema,
        ),
        (
            "an offset for Z",
            set("timestamp", json!("2026-01-01T00:00:00.123+00:00")),
            Code::RejectSchema,
        ),
        ("no milliseconds", set("timestamp", json!("2026-01-01T00:00:00Z")), Code::RejectSchema),
        (
            "a nonexistent date",
            set("timestamp", json!("2026-02-30T00:00:00.123Z")),
            Code::RejectSchema,
        ),
        ("a leap second", set("timestamp", json!("2025-12-31T23:59:60.123Z")), Code::RejectSchema),
        (
            "a date in ten years",
            set("timestamp", json!("2036-01-01T00:00:00.123Z")),
            Code::RejectFuture,
        ),
        (
            "a date long ago",
            set("timestamp", json!("1976-01-01T00:00:00.123Z")),
            Code::RejectExpired,
        ),
        ("gates that are a list", set("gates", json!([])), Code::RejectSchema),
        ("a provenance of ids", set("provenance", json!(["pci_00"])), Code::RejectSchema),
        (
            "65 parents",
            set(
                "provenance",
                json!(vec![
                    json!({
                        "id": EnvelopeId([1; 16]).to_string(), "content_hash": "00".repeat(32),
                    });
                    65
                ]),
            ),
            Code::RejectSchema,
        ),
        ("another payload", set("payload", json!({ "text": "ho" })), Code::RejectHashMismatch),
        ("another hash", set("content_hash", json!("00".repeat(32))), Code::RejectHashMismatch),
        ("no audience field", remove("audience"), Code::RejectMissingField),
        ("no gates field", remove("gates"), Code::RejectMissingField),
        ("no constitution", remove("constitution"), Code::RejectMissingField),
        ("no hash", remove("content_hash"), Code::RejectMissingField),
        (
            "the identity point as key",
            Box::new(move |json: &mut Value| {
                json["sender"] = json!(weak[..32]);
                json["public_key"] = json!(weak);
            }),
            Code::RejectWeakKey,
        ),
    ];
    // These fail even with a valid signature by the key owner.
    for (case, change, code) in resigned_cases {
        let report = verify_tampered_and_resigned(change);
        assert_eq!(report.code, Some(code), "{case}: {report:?}");
        assert!(report.checks.last().is_some_and(|check| !check.passed), "{case}");
    }
    let other_hex = other.to_hex();
    let stale_signature_cases = [
        ("another ttl", set("ttl", json!(61)), Code::RejectSignature),
        ("another audience", set("audience", json!("00".repeat(16))), Code::RejectSignature),
        ("no parents", set("provenance", json!([])), Code::RejectSignature),
        ("no gates", set("gates", Value::Null), Code::RejectSignature),
        (
            "another constitution",
            set("constitution", json!("00".repeat(32))),
            Code::RejectSignature,
        ),
        ("no signature", remove("signature"), Code::RejectMissingField),
        ("a signature of zeros", set("signature", json!("00".repeat(64))), Code::RejectSignature),
        (
            "a key swapped with its sender",
            Box::new(move |json: &mut Value| {
                json["sender"] = json!(other_hex[..32]);
                json["public_key"] = json!(other_hex);
            }),
            Code::RejectSignature,
        ),
        (
            "the universal forgery",
            Box::new(move |json: &mut Value| {
                json["sender"] = json!(weak_again[..32]);
                json["public_key"] = json!(weak_again);
                json["signature"] = json!(format!("01{}", "00".repeat(63)));
            }),
            Code::RejectWeakKey,
        ),
    ];
    for (case, change, code) in stale_signature_cases {
        let report = verify_tampered(change);
        assert_eq!(report.code, Some(code), "{case}: {report:?}");
    }
}

#[test]
fn a_signed_message_is_not_an_envelope() {
    let report = verify_tampered(|json| {
        let header = to_canonical_bytes(&header_of(json).unwrap()).unwrap();
        json["signature"] =
            json!(key().sign(SignaturePurpose::Message, &header).signature.to_hex());
    });
    assert_eq!(report.code, Some(RejectCode::RejectSignature));
}

#[test]
fn an_envelope_is_valid_from_the_tolerated_skew_to_its_last_millisecond() {
    let bytes = seal(draft(json!(1))).to_bytes();
    let code = |now_ms| verify(&bytes, now_ms, &VerifyOptions::default()).code;
    assert_eq!(code(NOW_MS - verify::FUTURE_MS_MAX - 1), Some(RejectCode::RejectFuture));
    assert_eq!(code(NOW_MS - verify::FUTURE_MS_MAX), None);
    assert_eq!(code(NOW_MS + 60_000), None);
    assert_eq!(code(NOW_MS + 60_001), Some(RejectCode::RejectExpired));
    assert_eq!(code(i64::MAX), Some(RejectCode::RejectExpired));
    assert_eq!(code(i64::MIN), Some(RejectCode::RejectFuture));
}

#[test]
fn a_ttl_rewritten_as_a_whole_float_is_valid() {
    assert_eq!(verify_tampered(|json| json["ttl"] = json!(60.0)).code, None);
}

#[test]
fn withheld_payload_is_noted_in_report() {
    let report = verify_tampered(|json| {
        json.as_object_mut().unwrap().remove("payload");
    });
    assert!(report.is_valid(), "{report:?}");
    let check = report.checks.iter().find(|check| check.check == "content_hash").unwrap();
    assert!(check.detail.as_ref().unwrap().contains("withheld"));
}

#[test]
fn addressed_envelope_requires_matching_audience() {
    let recipient = key().public_key().node_id();
    let other_node = NodeId::from_public_key(&[5; 32]);
    let bytes = seal(EnvelopeDraft { audience: Some(recipient), ..draft(json!(1)) }).to_bytes();
    let code = |audiences| {
        verify(&bytes, NOW_MS, &VerifyOptions { audiences, ..VerifyOptions::default() }).code
    };
    assert_eq!(code(None), None);
    assert_eq!(code(Some(vec![other_node, recipient])), None);
    assert_eq!(code(Some(vec![other_node])), Some(RejectCode::RejectAudience));
}

#[test]
fn unsigned_wrapper_fields_must_match_envelope() {
    let sealed = seal(draft(json!({ "text": "hi", "score": 1 })));
    let mut response = json!({
        "envelope": sealed.to_value(), "text": "hi", "score": 1.0, "id": sealed.summary.id.to_string(),
        "payload": { "text": "hi", "score": 1 }, "request_id": "r1",
    });
    assert!(verify_json(&response).is_valid(), "{:?}", verify_json(&response));
    for (name, forged) in [
        ("text", json!("ho")),
        ("payload", json!({ "text": "ho" })),
        ("signature", json!("00")),
        ("ttl", json!(1)),
    ] {
        let before = response.as_object_mut().unwrap().insert(name.to_owned(), forged);
        assert_eq!(verify_json(&response).code, Some(RejectCode::RejectHashMismatch), "{name}");
        match before {
            Some(before) => response[name] = before,
            None => _ = response.as_object_mut().unwrap().remove(name),
        }
    }
    assert_eq!(verify_json(&json!({ "envelope": 1 })).code, Some(RejectCode::RejectSchema));
    let nested = json!({ "envelope": { "envelope": sealed.to_value() } });
    assert_eq!(verify_json(&nested).code, Some(RejectCode::RejectMissingField));
}

#[test]
fn answer_cannot_be_attached_to_withheld_or_refusal_envelope() {
    let mut withheld = seal(draft(json!({ "text": "hi", "model": "m" }))).to_value();
    withheld.as_object_mut().unwrap().remove("payload");
    let refusal = seal(draft(json!({ "type": "refusal" }))).to_value();
    for envelope in [withheld, refusal] {
        assert!(verify_json(&json!({ "envelope": envelope })).is_valid());
        for forged in [
            json!({ "envelope": envelope, "text": "ho" }),
            json!({ "envelope": envelope, "model": "other" }),
            json!({ "envelope": envelope, "tool_calls": [{ "name": "run" }] }),
            json!({ "bizra": { "envelope": envelope }, "choices": [{ "message": { "content": "ho" } }] }),
        ] {
            assert_eq!(verify_json(&forged).code, Some(RejectCode::RejectHashMismatch), "{forged}");
        }
    }
}

#[test]
fn openai_response_must_match_envelope() {
    let payload = json!({ "text": "hi", "model": "m", "completion_tokens": 1, "tier": "Edge" });
    let sealed = seal(draft(payload));
    let choice =
        |text: &str| json!({ "index": 0, "message": { "role": "assistant", "content": text } });
    let response = json!({
        "model": "m", "choices": [choice("hi")],
        "usage": { "prompt_tokens": 5, "completion_tokens": 1, "total_tokens": 6 },
        "bizra": { "tier": "Edge", "gates": {}, "envelope": sealed.to_value() },
    });
    assert!(verify_json(&response).is_valid(), "{:?}", verify_json(&response));
    let final_chunk = json!([{ "index": 0, "delta": {}, "finish_reason": "stop" }]);
    for (pointer, replacement, code) in [
        ("/choices", json!([{ "index": 0, "text": "hi" }]), None),
        ("/choices", final_chunk, None),
        ("/choices/0/message/content", json!("ho"), Some(RejectCode::RejectHashMismatch)),
        ("/choices", json!([choice("hi"), choice("ho")]), Some(RejectCode::RejectSchema)),
        ("/choices", json!([]), Some(RejectCode::RejectHashMismatch)),
        ("/model", json!("n"), Some(RejectCode::RejectHashMismatch)),
        ("/usage/completion_tokens", json!(2), Some(RejectCode::RejectHashMismatch)),
        ("/bizra/tier", json!("Pool"), Some(RejectCode::RejectHashMismatch)),
        ("/bizra/envelope", json!(null), Some(RejectCode::RejectSchema)),
    ] {
        let mut changed = response.clone();
        *changed.pointer_mut(pointer).unwrap() = replacement;
        assert_eq!(verify_json(&changed).code, code, "{pointer}: {changed}");
    }
}

#[test]
fn text_and_tool_calls_must_match_envelope_in_every_api() {
    let call = |arguments: &str| json!({ "id": "1", "name": "add", "arguments": arguments });
    let calls = json!([call(r#"{"a": 1}"#)]);
    let sealed = seal(draft(json!({ "text": "hi", "model": "m", "tool_calls": calls })));
    let proof = json!({ "envelope": sealed.to_value() });
    let function = |arguments: Value| json!({ "name": "add", "arguments": arguments });
    let chat = |arguments: &str| {
        let calls =
            json!([{ "id": "1", "type": "function", "function": function(arguments.into()) }]);
        let message = json!({ "role": "assistant", "content": "hi", "tool_calls": calls });
        json!({ "choices": [{ "index": 0, "message": message }] })
    };
    let responses = |arguments: &str| {
        let text = json!([{ "type": "output_text", "text": "hi" }]);
        let call = json!({ "type": "function_call", "name": "add", "arguments": arguments });
        json!({ "output": [{ "type": "message", "content": text }, call] })
    };
    let messages = |input: Value| {
        let call = json!({ "type": "tool_use", "id": "1", "name": "add", "input": input });
        json!({ "content": [{ "type": "text", "text": "hi" }, call] })
    };
    let ollama = |text: &str, arguments: Value| {
        let calls = json!([{ "function": function(arguments) }]);
        json!({ "message": { "role": "assistant", "content": text, "tool_calls": calls } })
    };
    let mismatch = Some(RejectCode::RejectHashMismatch);
    for (response, code) in [
        (chat(r#"{"a":1}"#), None),
        (chat(r#"{"a":2}"#), mismatch),
        (json!({ "choices": [{ "index": 0, "message": { "content": "hi" } }] }), mismatch),
        (responses(r#"{"a":1}"#), None),
        (responses(r#"{"a":2}"#), mismatch),
        (json!({ "output": [] }), mismatch),
        (messages(json!({ "a": 1 })), None),
        (messages(json!({ "a": 2 })), mismatch),
        (json!({ "content": [{ "type": "text", "text": "hi" }] }), mismatch),
        (ollama("hi", json!({ "a": 1 })), None),
        (ollama("", json!({ "a": 1 })), None),
        (ollama("ho", json!({ "a": 1 })), mismatch),
        (ollama("hi", json!({ "a": 2 })), mismatch),
        (json!({ "response": "hi" }), mismatch),
    ] {
        let mut response = response;
        (response["bizra"], response["model"]) = (proof.clone(), "m".into());
        assert_eq!(verify_json(&response).code, code, "{response}");
    }
    let tool_call_only = seal(draft(json!({ "text": "", "tool_calls": calls })));
    let mut response = chat(r#"{"a":1}"#);
    response["choices"][0]["message"]["content"] = Value::Null;
    response["bizra"] = json!({ "envelope": tool_call_only.to_value() });
    assert!(
        verify_json(&response).is_valid(),
        "null content is valid in a response with only tool calls"
    );
}

#[test]
fn non_strict_json_is_rejected() {
    let text = String::from_utf8(seal(draft(json!({ "n": 1 }))).to_bytes()).unwrap();
    for (from, to) in [
        (r#""ttl":60"#, r#""ttl":60,"ttl":60"#),
        (r#"{"n":1}"#, r#"{"n":1,"n":1}"#),
        (r#"{"n":1}"#, r#"{"n":9007199254740993}"#),
        (r#"{"n":1}"#, r#"{"n":1e999}"#),
        (r#"{"n":1}"#, r#"{"n":"\ud800"}"#),
    ] {
        let changed = text.replacen(from, to, 1);
        assert_ne!(changed, text, "{from}");
        let report = verify(changed.as_bytes(), NOW_MS, &VerifyOptions::default());
        assert_eq!(report.code, Some(RejectCode::RejectSchema), "{to}");
    }
    let spaced = text.replacen("{\"n\":1}", "{ \"n\" : 1.0 }", 1);
    assert!(
        verify(spaced.as_bytes(), NOW_MS, &VerifyOptions::default()).is_valid(),
        "formatting differences do not affect validity"
    );
}

#[test]
fn extraction_checks_format_but_not_integrity() {
    let read = |bytes: &[u8]| verify::extract_well_formed_envelope(bytes).map_err(|(code, _)| code);
    let tampered = tampered_bytes(|json| json["payload"] = json!("another"));
    assert_eq!(read(&tampered).unwrap()["payload"], "another");
    for (bytes, code) in [
        (tampered_bytes(|json| json["ttl"] = json!("60")), RejectCode::RejectSchema),
        (tampered_bytes(|json| json["more"] = json!(1)), RejectCode::RejectSchema),
        (tampered_bytes(|json| json["version"] = json!("1.0")), RejectCode::RejectVersion),
        (b"{}".to_vec(), RejectCode::RejectMissingField),
        (b"[]".to_vec(), RejectCode::RejectSchema),
    ] {
        assert_eq!(read(&bytes), Err(code));
    }
}

#[test]
fn exact_floats_seal_and_verify() {
    for float in ["0.9396554707778659", "0.20413183694220038", "5e-324", "0.96"] {
        let payload = crate::json::parse(format!("{{\"x\":{float}}}").as_bytes()).unwrap();
        assert!(verify_json(&seal(draft(payload)).to_value()).is_valid(), "{float}");
    }
}

#[test]
fn a_draft_outside_the_limits_is_not_sealed() {
    let deep = |levels: usize| (0..levels).fold(json!(1), |value, _| json!([value]));
    let parent = ParentEnvelopeRef { id: EnvelopeId([1; 16]), content_hash: [2; 32] };
    for invalid in [
        EnvelopeDraft { ttl_s: 0, ..draft(json!(1)) },
        EnvelopeDraft { ttl_s: 3601, ..draft(json!(1)) },
        EnvelopeDraft { timestamp_ms: -1, ..draft(json!(1)) },
        EnvelopeDraft { timestamp_ms: i64::MAX, ..draft(json!(1)) },
        EnvelopeDraft { provenance: vec![parent; 65], ..draft(json!(1)) },
        EnvelopeDraft { gates: Some(json!(1).into()), ..draft(json!(1)) },
        EnvelopeDraft {
            gates: Some(json!({ "x": "y".repeat(GATES_BYTES_MAX) }).into()),
            ..draft(json!(1))
        },
        draft(json!(u64::MAX)),
        draft(json!("x".repeat(PAYLOAD_BYTES_MAX))),
        draft(deep(65)),
    ] {
        let ttl_s = invalid.ttl_s;
        let result = invalid.into_unsigned_envelope(key().public_key());
        assert!(matches!(result, Err(SealError::Invalid(_))), "{ttl_s}: {result:?}");
    }
    let deepest = seal(draft(deep(64)));
    assert!(verify_json(&deepest.to_value()).is_valid());
    assert!(verify_json(&json!({ "envelope": deepest.to_value() })).is_valid());
}

#[test]
fn attach_signature_rejects_different_key() {
    let unsigned = draft(json!(1)).into_unsigned_envelope(key().public_key()).unwrap();
    let signed =
        NodeKey::from_secret(&[9; 32]).sign(SignaturePurpose::Envelope, unsigned.signing_bytes());
    assert!(matches!(unsigned.attach_signature(&signed), Err(SealError::Unavailable(_))));
}

#[test]
fn oversized_input_is_rejected_before_parsing() {
    let report = verify(&vec![b' '; ENVELOPE_BYTES_MAX + 1], NOW_MS, &VerifyOptions::default());
    assert_eq!(report.code, Some(RejectCode::RejectSchema));
    assert_eq!(report.checks.len(), 1);
}

proptest! {
    #[test]
    fn arbitrary_bytes_are_rejected_without_panic(bytes in prop::collection::vec(any::<u8>(), 0..128), now: i64) {
        prop_assert!(!verify(&bytes, now, &VerifyOptions::default()).is_valid());
    }

    /// Covers valid, mutated and truncated envelopes, and non-envelopes.
    #[test]
    fn verify_many_matches_individual_results(
        changes in prop::collection::vec((0_u8..6, any::<prop::sample::Index>(), any::<u8>()), 0..12),
    ) {
        let genuine = seal(draft(json!({ "text": "hi" }))).to_bytes();
        let weak = tampered_bytes(|json| json["public_key"] = json!(format!("01{}", "00".repeat(31))));
        let old = tampered_bytes(|json| json["version"] = json!("1.0"));
        let items: Vec<Vec<u8>> = changes
            .into_iter()
            .map(|(kind, at, byte)| {
                let mut bytes = genuine.clone();
                match kind {
                    0 => (),
                    1 => bytes[at.index(genuine.len())] = byte,
                    2 => bytes.truncate(at.index(genuine.len())),
                    3 => bytes.insert(at.index(genuine.len()), byte),
                    4 => bytes.clone_from(&weak),
                    _ => bytes.clone_from(&old),
                }
                bytes
            })
            .collect();
        let options = VerifyOptions::default();
        let single: Vec<VerifyReport> =
            items.iter().map(|bytes| verify(bytes, NOW_MS, &options)).collect();
        prop_assert_eq!(verify_many(&items, NOW_MS, &options), single);
    }

    #[test]
    fn any_text_can_be_sealed(text: String, now in 0..=TIMESTAMP_MS_MAX) {
        let sealed = seal(EnvelopeDraft { timestamp_ms: now, ..draft(json!({ text.clone(): text })) });
        prop_assert!(verify(&sealed.to_bytes(), now, &VerifyOptions::default()).is_valid());
    }
}

proptest! {
    #[test]
    fn a_header_is_signed_in_its_canonical_form(
        id: [u8; 16],
        audience: Option<[u8; 32]>,
        content_hash: [u8; 32],
        parents in prop::collection::vec(any::<([u8; 16], [u8; 32])>(), 0..4),
        timestamp_ms in 0..=TIMESTAMP_MS_MAX,
        ttl_s in 1..=TTL_S_MAX,
        gates in prop::option::of(("\\PC{0,8}", any::<f32>().prop_filter("finite", |f| f.is_normal()))),
    ) {
        let key = key();
        let parent = |(id, content_hash)| ParentEnvelopeRef { id: EnvelopeId(id), content_hash };
        let draft = EnvelopeDraft {
            id: EnvelopeId(id),
            timestamp_ms,
            ttl_s,
            audience: audience.map(|key| NodeId::from_public_key(&key)),
            provenance: parents.into_iter().map(parent).collect(),
            constitution: Digest::from(content_hash),
            gates: gates.map(|(name, score)| json!({ name: score / f32::MAX }).into()),
            payload: Value::Null,
        };
        let unsigned = draft.into_unsigned_envelope(key.public_key()).unwrap();
        let signing_bytes = unsigned.signing_bytes().to_vec();
        let signed = key.sign(SignaturePurpose::Envelope, &signing_bytes);
        let sealed = unsigned.attach_signature(&signed).unwrap();
        let header = header_of(&sealed.to_value()).unwrap();
        prop_assert_eq!(signing_bytes, serde_json_canonicalizer::to_vec(&header).unwrap());
    }
}

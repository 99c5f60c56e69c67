//! `bizra envelope export`, and `verify` and `inspect`, which need no running node.

use std::io::{self, Read, Write};
use std::path::Path;

use bizra_api::replicas::ReplicaList;
use bizra_domain::chain::quorum;
use bizra_proof::answer::{AnswerPayload, REFUSAL};
use bizra_proof::bundle::{BUNDLE_BYTES_MAX, ProofBundle, verify_conversation_chain};
use bizra_proof::digest::domain_separated_digest;
use bizra_proof::envelope::verify::extract_envelope;
use bizra_proof::envelope::{
    VerifiedEnvelope, VerifyOptions, VerifyReport, verify_and_extract_bundle,
};
use bizra_proof::id::NodeId;
use bizra_proof::identity::PublicKey;
use bizra_proof::json::to_canonical_bytes;
use bizra_proof::reject::RejectCode;
use bizra_proof::tlog::{InclusionProof, LogVerifierKey, ProofError, Witness, envelope_entry_hash};
use bizra_terminal::error::CliError;
use bizra_terminal::printable;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::args::{EnvelopeExportArgs, OriginalPromptArgs};
use crate::chain;
use crate::client::NodeClient;
use crate::commands::{CommandOutputStreams, open_input, read_text, text_or_stdin};
use crate::generate::GENERATE_TIMEOUT;

/// Exit code for success: the envelope was verified as valid, or was printed.
pub(crate) const VALID: u8 = 0;
/// Exit code: the envelope is not valid.
pub(crate) const INVALID: u8 = 1;
/// Exit code: usage error, or the input could not be read.
pub(crate) const UNREADABLE: u8 = 2;
/// Exit code: the test of whether an answer came from its model was inconclusive. (Code 3 means that no node is running.)
pub(crate) const CANNOT_CHECK: u8 = 4;

/// Maximum bytes of an input file's first line that are parsed to detect a saved streaming response, which cannot be
/// verified as an envelope.
const STREAM_LINE_BYTES_MAX: usize = 1024;

/// Display order of the envelope's fields. The payload is printed last.
const DISPLAY_FIELDS: [&str; 12] = [
    "id",
    "version",
    "sender",
    "public_key",
    "timestamp",
    "ttl",
    "audience",
    "constitution",
    "content_hash",
    "provenance",
    "gates",
    "signature",
];

/// Optional extra checks of `bizra envelope verify`: freshness, a specific signer, and transparency log inclusion.
#[derive(Debug, Default)]
pub(crate) struct EnvelopeVerifyOptions {
    /// Whether an envelope past its TTL is rejected.
    pub requires_fresh: bool,
    /// Node ids that are accepted as the envelope's signer; `None` accepts any signer.
    pub signer: Option<Vec<NodeId>>,
    /// Inputs for verifying inclusion in a transparency log.
    pub log: InclusionProofInputs,
    /// Whether the text report leaves out the question and the answer.
    pub omits_texts: bool,
}

/// Parses `--signer` into the ids of the accepted nodes: a hex node id or public key, or the path of a saved replica list.
///
/// # Errors
/// Fails if `text` is none of these.
pub(super) fn parse_signer(text: &str) -> Result<Vec<NodeId>, CliError> {
    let id_from_key = |hex: &str| PublicKey::from_hex(hex).ok().map(|key| key.node_id());
    let ids_from_file = || {
        let file = std::io::BufReader::new(std::fs::File::open(text).ok()?);
        let list: ReplicaList = serde_json::from_reader(file).ok()?;
        list.replicas.iter().flat_map(|it| &it.public_keys).map(|hex| id_from_key(hex)).collect()
    };
    let single_id = NodeId::from_hex(text).ok().or_else(|| id_from_key(text));
    single_id.map(|id| vec![id]).or_else(ids_from_file).ok_or_else(|| {
        let reason = "--signer must be a node id or public key, as shown by bizra identity list, or a file with the response of GET /log/replicas";
        CliError::Usage(reason.to_owned())
    })
}

/// Proof and trusted keys for verifying that an envelope is included in a node's transparency log.
#[derive(Debug, Default)]
pub(crate) struct InclusionProofInputs {
    /// Inclusion proof in the C2SP tlog-proof text format; `None` uses the proof in the bundle being verified.
    proof: Option<String>,
    /// Public key that verifies the transparency log's checkpoint; `None` uses the key of the envelope's signer.
    key: Option<LogVerifierKey>,
    /// Trusted witnesses of the transparency log: the public keys of each past and present validator set. Unless this
    /// is empty, the log's checkpoint must be cosigned by a quorum of one of the sets.
    witnesses: Vec<Vec<PublicKey>>,
}

impl InclusionProofInputs {
    /// Reads a transparency log inclusion proof from `proof_file`, and the validator sets from the exported chain at
    /// `witnesses`.
    ///
    /// # Errors
    /// Fails if a file cannot be read, or `log_key` or the chain is invalid.
    pub(super) fn read(
        proof_file: Option<&Path>,
        log_key: Option<&str>,
        witnesses: Option<&Path>,
    ) -> Result<Self, CliError> {
        let (chain, mut witnesses) = (witnesses, Vec::new());
        if let Some(chain) = chain {
            let result = chain::verify_chain(chain, |state| {
                witnesses.push(state.validator_keys());
                witnesses.dedup();
            });
            result?.map_err(|reason| CliError::Usage(format!("--witnesses: {reason}")))?;
        }
        let log_key = log_key.map(parse_log_key).transpose()?;
        // Lossy decoding is fine: invalid UTF-8 cannot be a valid proof.
        let proof = proof_file
            .map(|it| Ok::<_, CliError>(read_envelope_bytes(&mut *open_input(it)?)?))
            .transpose()?;
        let proof = proof.map(|it| String::from_utf8_lossy(&it).into_owned());
        Ok(Self { proof, key: log_key, witnesses })
    }

    /// Verifies that an otherwise valid envelope is included in the transparency log, and adds the result to `report`.
    fn verify_inclusion(&self, bundle: &ProofBundle, report: &mut VerifyReport) {
        let proof = self.proof.as_ref().or(bundle.log_proof.as_ref());
        if proof.is_none() && self.key.is_none() && self.witnesses.is_empty() {
            return;
        }
        let schema_error =
            |error: &dyn std::fmt::Display| (RejectCode::RejectSchema, error.to_string());
        let check = || -> Result<String, (RejectCode, String)> {
            let proof = proof
                .ok_or_else(|| schema_error(&"the file has no log proof; pass one with --proof"))?;
            let entry =
                envelope_entry_hash(&bundle.envelope).map_err(|error| schema_error(&error))?;
            let key = self.key.map(|it| it.key).or_else(|| bundle.signing_keys().pop());
            let key = key.ok_or_else(|| schema_error(&"the envelope has no public key"))?;
            let proof = InclusionProof::from_text(proof).map_err(|error| schema_error(&error))?;
            let signed = proof.verify(&entry, &key).map_err(|error| {
                let code = match error {
                    ProofError::Malformed => RejectCode::RejectSchema,
                    ProofError::Checkpoint(_) => {
                        return (
                            RejectCode::RejectSignature,
                            format!("{error}; if the node has a new key, pass it with --log-key"),
                        );
                    }
                    ProofError::NotIncluded(_) => RejectCode::RejectHashMismatch,
                };
                (code, error.to_string())
            })?;
            let checkpoint = signed.checkpoint;
            if self.key.is_some_and(|key| key.log_id != checkpoint.log_id) {
                let error =
                    "the inclusion proof belongs to a different transparency log than the one that --log-key identifies".to_owned();
                return Err((RejectCode::RejectSignature, error));
            }
            let position = format!("entry {} of {}", proof.index + 1, checkpoint.size);
            if self.witnesses.is_empty() {
                return Ok(position);
            }
            let has_signed = |key: &PublicKey| {
                signed
                    .note
                    .lines()
                    .any(|line| Witness(*key).is_valid_cosignature(&checkpoint, line))
            };
            let counts = self.witnesses.iter().map(|validators| {
                (validators.iter().copied().filter(has_signed).count(), validators.len())
            });
            // The cosigners and the node itself must form a quorum, which includes at least one honest validator.
            let Some((cosigners, _)) =
                counts.filter(|(cosigners, total)| cosigners + 1 >= quorum(*total).max(2)).max()
            else {
                let error = if signed.note.contains("bizra-witness/") {
                    "too few cosignatures from this federation; the witnesses may belong to another one or have been admitted later (see bizra federation block export)"
                } else {
                    "this checkpoint has no cosignatures; if the answer is recent, export its proof again in a minute"
                };
                return Err((RejectCode::RejectSignature, error.to_owned()));
            };
            Ok(format!("{position}, cosigned by {cosigners} of the federation"))
        };
        match check() {
            Ok(detail) => report.record_pass("log", Some(detail)),
            Err((code, error)) => report.record_failure("log", code, error),
        }
    }
}

/// Parses a log verifier key in the format served at `/log/key`.
///
/// # Errors
/// Fails if `text` has another format.
pub(super) fn parse_log_key(text: &str) -> Result<LogVerifierKey, CliError> {
    LogVerifierKey::from_text(text)
        .map_err(|_| CliError::Usage("--log-key must be a key as served at /log/key".into()))
}

/// Verifies the envelope in `input` as of `now_ms` (Unix milliseconds), then checks `expectations`.
///
/// `input` may also be a bundle, a response that contains an envelope, or a list of a conversation's bundles. Writes
/// the report to `out`, as text with the question and the answer or as the JSON object of the HTTP API, and returns the
/// exit code.
///
/// # Errors
/// Fails if `out` cannot be written.
pub(crate) fn verify(
    input: &mut dyn Read,
    out: &mut dyn Write,
    now_ms: i64,
    expectations: &EnvelopeVerifyOptions,
    is_json: bool,
) -> io::Result<u8> {
    let bytes = match read_envelope_bytes(input) {
        Ok(bytes) => bytes,
        Err(error) => return report_unreadable_input(out, is_json, &error),
    };
    let turns = serde_json::from_slice::<Vec<&RawValue>>(&bytes).ok().filter(|it| !it.is_empty());
    let documents = turns
        .as_ref()
        .map_or(vec![&bytes[..]], |entries| entries.iter().map(|it| it.get().as_bytes()).collect());
    let (mut report, mut verified) = (VerifyReport::default(), Vec::new());
    for (number, document) in (1..).zip(documents) {
        let entry;
        (report, entry) = verify_envelope_or_bundle(document, now_ms, expectations);
        let Some(entry) = entry else {
            report.error = report
                .error
                .map(|it| if turns.is_some() { format!("entry {number}: {it}") } else { it });
            break;
        };
        verified.push(entry);
    }
    if turns.is_some() && report.is_valid() {
        match verify_conversation_chain(&verified, expectations.signer.is_some()) {
            Ok(()) => report.record_pass(
                "conversation",
                Some(format!("turns 1 to {} without a gap; later turns may exist", verified.len())),
            ),
            Err(gap) => report.record_failure("conversation", RejectCode::RejectHashMismatch, gap),
        }
    }
    if is_json {
        write!(out, "{}", printable::format_terminal_safe_json(&report.to_json(), true))?;
    } else {
        for (_, bundle) in verified.iter().filter(|_| report.is_valid()) {
            write_question_and_answer(out, bundle, expectations.omits_texts)?;
        }
        write_verify_report(out, &report)?;
    }
    Ok(if report.is_valid() { VALID } else { INVALID })
}

/// Returns the options for verifying a saved envelope or bundle: no freshness check, and a size limit that fits a long prompt.
pub(super) fn verify_options_for_saved_file() -> VerifyOptions {
    VerifyOptions { requires_fresh: false, bytes_max: BUNDLE_BYTES_MAX, ..VerifyOptions::default() }
}

fn verify_envelope_or_bundle(
    bytes: &[u8],
    now_ms: i64,
    expectations: &EnvelopeVerifyOptions,
) -> (VerifyReport, Option<(VerifiedEnvelope, ProofBundle)>) {
    let options = VerifyOptions {
        requires_fresh: expectations.requires_fresh,
        ..verify_options_for_saved_file()
    };
    let (mut report, verified) = verify_and_extract_bundle(bytes, now_ms, &options);
    let Some((envelope, bundle)) = verified else { return (report, None) };
    match &expectations.signer {
        Some(allowed) if !allowed.contains(&envelope.public_key.node_id()) => {
            let error = "the envelope was signed by a different node than --signer".to_owned();
            report.record_failure("signer", RejectCode::RejectSignature, error);
            return (report, None);
        }
        Some(_) => report.record_pass("signer", None),
        None => {}
    }
    expectations.log.verify_inclusion(&bundle, &mut report);
    let verified = report.is_valid().then_some((envelope, bundle));
    (report, verified)
}

/// Prints the prompt and the answer from a verified bundle (an answer saved with its proofs), with their signed
/// metadata; with `omits_texts`, only the metadata.
fn write_question_and_answer(
    out: &mut dyn Write,
    bundle: &ProofBundle,
    omits_texts: bool,
) -> io::Result<()> {
    let Ok(payload) = AnswerPayload::from_value(&bundle.envelope["payload"]) else { return Ok(()) };
    // The `|` prefix keeps quoted text from imitating the lines of the report.
    let mut quote = |label: &str, text: &str| {
        let labels = [label].into_iter().chain(std::iter::repeat(""));
        labels.zip(text.lines()).filter(|_| !omits_texts).try_for_each(|(label, line)| {
            writeln!(out, "{label:<13} | {}", printable::escape_line(line))
        })
    };
    let question = bundle.question.clone().unwrap_or_default();
    for tool in &question.tools {
        quote(
            "tool offered",
            &format!(
                "{} {}\n{}",
                tool.name,
                tool.parameters,
                tool.description.as_deref().unwrap_or_default()
            ),
        )?;
    }
    for message in question.messages.iter().chain(&question.answer_prefix) {
        let role = ["system", "user", "assistant"]
            .into_iter()
            .find(|it| *it == message.role)
            .unwrap_or("tool result");
        quote("reasoning", &message.reasoning)?;
        quote(role, &message.text)?;
        message.images.iter().try_for_each(|digest| quote("image", digest))?;
        message
            .calls
            .iter()
            .try_for_each(|it| quote("tool call", &format!("{} {}", it.name, it.arguments)))?;
    }
    for (label, text) in
        [("suffix", &question.suffix), ("schema", &question.schema), ("grammar", &question.grammar)]
    {
        quote(label, text.as_deref().unwrap_or_default())?;
    }
    quote("reasoning", &bundle.reasoning)?;
    quote("answer", payload.text.as_deref().unwrap_or_default())?;
    payload
        .tool_calls
        .iter()
        .try_for_each(|it| quote("tool call", &format!("{} {}", it.name, it.arguments)))?;

    let digest = payload.model_digest.map(|it| format!(", {it}")).unwrap_or_default();
    let passed = bundle.envelope["gates"]["output"]["passed"].as_array().into_iter().flatten();
    let passed = passed.filter_map(Value::as_str).collect::<Vec<_>>().join(", ");
    let metadata = [
        (
            "refused",
            (payload.r#type == REFUSAL).then(|| "the gates withheld the answer".to_owned()),
        ),
        ("turn", payload.conversation.map(|it| format!("{} of conversation {}", it.turn, it.id))),
        ("model", Some(format!("{}{digest}", payload.model))),
        (
            "served model",
            payload.served_model.map(|it| {
                format!("{it}: the server reported a different model name than the one requested")
            }),
        ),
        ("gates passed", (!passed.is_empty()).then_some(passed)),
        ("not checked", payload.text.map(|_| "whether the answer is true".to_owned())),
    ];
    for (label, value) in metadata {
        value
            .iter()
            .try_for_each(|it| writeln!(out, "{label:<13} {}", printable::escape_line(it)))?;
    }
    writeln!(out)
}

fn read_json_file(cli_flag_name: &str, file: &Path) -> Result<Value, CliError> {
    serde_json::from_str(&read_text(file)?)
        .map_err(|error| CliError::Usage(format!("{cli_flag_name}: {error}")))
}

impl OriginalPromptArgs {
    /// Returns the JSON request body read from `--request` or built from `--prompt`; null if neither was given.
    pub(super) fn into_request_body(self) -> Result<Value, CliError> {
        match (self.request, self.prompt) {
            (Some(file), _) => read_json_file("--request", &file),
            (None, Some(prompt)) => {
                Ok(json!({ "prompt": text_or_stdin(prompt)?, "system": self.system }))
            }
            (None, None) => Ok(Value::Null),
        }
    }
}

/// Runs `bizra envelope export`. The output is meant for a file, so it is JSON even without `--json`.
pub(super) async fn export(
    args: EnvelopeExportArgs,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let EnvelopeExportArgs { id, question, response, conversation, dsse, proof } = args;
    if proof {
        let proof = client.get_bytes(&format!("api/v1/pci/envelope/{id}/proof")).await?;
        let proof = String::from_utf8_lossy(&proof);
        return output.print(&json!({ "proof": proof }), |_| proof.to_string());
    }
    let path = |segment| ["pci", "envelope", &id, segment];
    let exported = if dsse {
        client.get(&path("attestation")).await?
    } else if conversation {
        client.get(&path("conversation")).await?
    } else {
        let request = question.into_request_body()?;
        let response = response.map(|file| read_json_file("--response", &file)).transpose()?;
        let bundle = client
            .post_with_timeout(
                &path("bundle"),
                &json!({ "request": request, "response": response }),
                GENERATE_TIMEOUT,
            )
            .await?;
        if request.is_null() && bundle["text"].is_string() {
            writeln!(
                output.errors,
                "bizra: the node stores no prompts; add --prompt or --request to include the question"
            )?;
        }
        bundle
    };
    output.print(&exported, |it| printable::format_terminal_safe_json(it, true))
}

/// Prints the envelope in `input` without verifying it, and returns the exit code.
///
/// # Errors
/// Fails if `out` cannot be written.
pub(crate) fn inspect(input: &mut dyn Read, out: &mut dyn Write, is_json: bool) -> io::Result<u8> {
    let bytes = match read_envelope_bytes(input) {
        Ok(bytes) => bytes,
        Err(error) => return report_unreadable_input(out, is_json, &error),
    };
    let envelope = match extract_envelope(&bytes) {
        Ok(envelope) => envelope,
        Err((code, error)) => {
            if is_json {
                let report = json!({ "code": code.as_str(), "error": error });
                write!(out, "{}", printable::format_terminal_safe_json(&report, true))?;
            } else {
                write_rejection(out, "invalid", Some(code), &error)?;
            }
            return Ok(INVALID);
        }
    };
    if is_json {
        let report = json!({ "verified": false, "envelope": envelope });
        write!(out, "{}", printable::format_terminal_safe_json(&report, true))?;
    } else {
        write_envelope(out, &envelope)?;
    }
    Ok(VALID)
}

/// Reads at most `BUNDLE_BYTES_MAX + 1` bytes, so that verification can report an oversized envelope.
pub(super) fn read_envelope_bytes(input: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(BUNDLE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    // Ollama's NDJSON streams are recognized by their first line, which is short.
    let line_end = bytes.iter().take(STREAM_LINE_BYTES_MAX).position(|byte| *byte == b'\n');
    let first_line: Value =
        serde_json::from_slice(&bytes[..line_end.unwrap_or(0)]).unwrap_or_default();
    // Report a saved stream as unreadable, since "invalid" would suggest a forgery.
    if [&b"data:"[..], b"event:"].iter().any(|it| bytes.starts_with(it))
        || first_line["done"] == false
    {
        return Err(io::Error::other(
            "this is a saved stream; export its answer with: bizra envelope export ID --request FILE",
        ));
    }
    Ok(bytes)
}

fn report_unreadable_input(
    out: &mut dyn Write,
    is_json: bool,
    error: &io::Error,
) -> io::Result<u8> {
    if is_json {
        let report = json!({ "error": format!("failed to read input: {error}"), "code": "FILE" });
        write!(out, "{}", printable::format_terminal_safe_json(&report, true))?;
    } else {
        writeln!(out, "failed to read input: {error}")?;
    }
    Ok(UNREADABLE)
}

fn write_verify_report(out: &mut dyn Write, report: &VerifyReport) -> io::Result<()> {
    for check in &report.checks {
        let verdict = if check.passed { "ok" } else { "FAILED" };
        write!(out, "{:<13} {verdict}", check.check)?;
        // The reason of a failure is in the last line.
        match check.detail.as_deref().filter(|_| check.passed) {
            Some(detail) => writeln!(out, "  {}", printable::escape_line(detail))?,
            None => writeln!(out)?,
        }
    }
    let age = report.checks.iter().find(|it| it.check == "time").and_then(|it| it.detail.as_ref());
    match (&report.error, age) {
        (None, None) => writeln!(out, "valid"),
        (None, Some(age)) => writeln!(out, "valid, {age}"),
        (Some(error), _) => write_rejection(out, "invalid", report.code, error),
    }
}

fn write_rejection(
    out: &mut dyn Write,
    verdict: &str,
    code: Option<RejectCode>,
    error: &str,
) -> io::Result<()> {
    match code {
        Some(code) => {
            writeln!(
                out,
                "{verdict}: {} ({code}): {}",
                code.as_str(),
                printable::escape_line(error)
            )
        }
        None => writeln!(out, "{verdict}: {}", printable::escape_line(error)),
    }
}

fn write_envelope(out: &mut dyn Write, envelope: &Value) -> io::Result<()> {
    for name in DISPLAY_FIELDS {
        match envelope.get(name) {
            // Text without its quotes, anything else as JSON.
            Some(Value::String(text)) => {
                writeln!(out, "{name:<13} {}", printable::escape_line(text))?
            }
            Some(value) => {
                writeln!(out, "{name:<13} {}", printable::escape_line(&value.to_string()))?
            }
            None => writeln!(out, "{name:<13} missing")?,
        }
    }
    match envelope.get("payload").map(|payload| (payload, to_canonical_bytes(payload))) {
        None => writeln!(out, "{:<13} withheld", "payload")?,
        Some((payload, Ok(bytes))) => {
            let digest = domain_separated_digest(&bytes);
            writeln!(out, "{:<13} {} bytes, digest {digest}", "payload", bytes.len())?;
            writeln!(out, "{}", printable::escape_line(&payload.to_string()))?;
        }
        Some((_, Err(error))) => writeln!(out, "{:<13} not canonical: {error}", "payload")?,
    }
    writeln!(out, "nothing was verified; use: bizra envelope verify")
}

#[cfg(test)]
mod tests {
    use bizra_fixtures::{NOW_MS, sample_envelope_draft, seal_with_test_key};

    use super::*;

    fn run_verify(bytes: &[u8], now_ms: i64, is_json: bool) -> (u8, String) {
        let mut out = Vec::new();
        let code =
            verify(&mut &bytes[..], &mut out, now_ms, &EnvelopeVerifyOptions::default(), is_json)
                .unwrap();
        (code, String::from_utf8(out).unwrap())
    }

    fn run_inspect(bytes: &[u8], is_json: bool) -> (u8, String) {
        let mut out = Vec::new();
        let code = inspect(&mut &bytes[..], &mut out, is_json).unwrap();
        (code, String::from_utf8(out).unwrap())
    }

    #[test]
    fn valid_envelope_exits_0_and_tampered_one_reports_reject_code() {
        let sealed = seal_with_test_key(sample_envelope_draft(json!({ "text": "hi" })));
        let (code, text) = run_verify(&sealed.to_bytes(), NOW_MS, false);
        assert_eq!(code, VALID);
        assert!(text.contains("signature     ok") && text.ends_with("valid\n"), "{text}");
        let answer = json!({ "text": "hi", "envelope": sealed.to_value() }).to_string();
        assert_eq!(run_verify(answer.as_bytes(), NOW_MS, false).0, VALID);
        let tampered = answer.replace("hi", "ho");
        let (code, text) = run_verify(tampered.as_bytes(), NOW_MS, false);
        assert_eq!(code, INVALID);
        assert!(text.contains("RejectHashMismatch (PCI-15"), "{text}");
    }

    #[test]
    fn an_old_envelope_is_valid_unless_it_was_changed_or_must_be_fresh() {
        let (bytes, next_day) = (
            seal_with_test_key(sample_envelope_draft(json!({ "text": "hi" }))).to_bytes(),
            NOW_MS + 90_000_000,
        );
        let (code, text) = run_verify(&bytes, next_day, false);
        assert!(code == VALID && text.ends_with("\nvalid, made 1 day ago\n"), "{text}");
        let tampered = String::from_utf8_lossy(&bytes).replace("\"hi\"", "\"ho\"");
        let (code, text) = run_verify(tampered.as_bytes(), next_day, false);
        assert!(code == INVALID && text.contains("RejectHashMismatch"), "{text}");
        let (fresh, mut out) =
            (EnvelopeVerifyOptions { requires_fresh: true, ..Default::default() }, Vec::new());
        let code = verify(&mut &bytes[..], &mut out, next_day, &fresh, true).unwrap();
        let report: Value = serde_json::from_slice(&out).unwrap();
        assert_eq!((code, &report["code"]), (INVALID, &json!("RejectExpired")));
    }

    #[test]
    fn malformed_input_is_invalid_and_an_io_error_is_unreadable() {
        for bytes in [&b""[..], b"{}", b"[]", b"\xff", &[b'['; 100_000], &[b' '; 3 << 20]] {
            assert_eq!(run_verify(bytes, NOW_MS, false).0, INVALID);
        }
        struct FailingReader;
        impl Read for FailingReader {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(io::Error::other("gone"))
            }
        }
        let mut out = Vec::new();
        assert_eq!(
            verify(&mut FailingReader, &mut out, NOW_MS, &EnvelopeVerifyOptions::default(), false)
                .unwrap(),
            UNREADABLE
        );
        assert_eq!(inspect(&mut FailingReader, &mut out, true).unwrap(), UNREADABLE);
    }

    #[test]
    fn inspect_prints_fields_without_verifying() {
        let sealed =
            seal_with_test_key(sample_envelope_draft(json!({ "text": "\u{1b}[2J\u{202e}" })));
        let (code, text) = run_inspect(&sealed.to_bytes(), false);
        assert_eq!(code, VALID);
        assert!(
            text.contains(&sealed.summary.id.to_string()) && text.contains("nothing was verified")
        );
        assert!(text.lines().all(|line| printable::escape_line(line) == line), "{text}");
        let (_, text) = run_inspect(&sealed.to_bytes(), true);
        let report: Value = serde_json::from_str(&text).unwrap();
        assert_eq!((&report["verified"], &report["envelope"]), (&json!(false), &sealed.to_value()));
        assert_eq!(run_inspect(b"{\"id\":1,\"id\":2}", false).0, INVALID);
        assert_eq!(run_inspect(b"{\"ttl\":{}}", false).0, VALID);
    }
}

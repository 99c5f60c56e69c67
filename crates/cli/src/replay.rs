//! `bizra envelope replay` and `bizra envelope check`: reproduce or check a signed answer without a running node.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use bizra_backends::edge::built_in::BuiltInEngine;
use bizra_backends::edge::checker::ModelProvenanceChecker;
use bizra_backends::edge::llama_server::{LlamaServer, LlamaServerSettings};
use bizra_backends::edge::process::{EngineProcess, generate_text};
use bizra_config::{Config, EdgeConfig, EngineSelection};
use bizra_domain::inference::answer::ServerError;
use bizra_domain::inference::check::{
    ClaimedAnswer, GenerationDiscrepancy, ModelCheckEvidence, ModelCheckVerdict, REFUSAL_LOG_RATIO,
};
use bizra_domain::inference::continuation::AnswerPrefix;
use bizra_domain::inference::recorded::first_differing_byte_offset;
use bizra_domain::inference::{GenerationResult, InferenceRequest, Tier};
use bizra_engine::build_id;
use bizra_engine::demo::DEMO;
use bizra_engine::inspect::{ModelHeaderInfo, inspect_in_memory_gguf};
use bizra_engine::model::{ModelSource, compute_legacy_model_digest, compute_model_digest};
use bizra_engine::program::inspect_models_in_subprocess;
use bizra_os::program::find_sibling_binary;
use bizra_proof::answer::{AnswerPayload, INFERENCE};
use bizra_proof::bundle::ProofBundle;
use bizra_proof::envelope::verify_and_extract_bundle;
use bizra_proof::question::Question;
use bizra_terminal::args::PARSE_REQUEST_ARGUMENT;
use bizra_terminal::download::installed_model_path;
use bizra_terminal::error::CliError;
use bizra_terminal::printable;
use bizra_terminal::spinner::Spinner;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::args::AnswerVerificationArgs;
use crate::commands::{CommandOutputStreams, open_input};
use crate::envelope::{
    CANNOT_CHECK, INVALID, VALID, read_envelope_bytes, verify_options_for_saved_file,
};
use crate::target::NodeConnectionOptions;

/// Method of testing whether a signed answer came from the model that it names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProvenanceCheckMethod {
    /// Generate the answer again and compare the two texts.
    Regenerate,
    /// Compute the model's probability for each token of the answer, and decide by a likelihood ratio test.
    LikelihoodRatio,
}

/// Failed or inconclusive result of testing whether an answer came from the model that it names.
#[derive(Debug)]
enum ProvenanceCheckFailure {
    /// A verification step showed that the answer is not what its signer claims; holds the step's name and the details.
    Refuted(&'static str, String),
    /// The test is inconclusive; holds the reason.
    CannotCheck(String),
}

fn inconclusive_check_error(reason: impl ToString) -> ProvenanceCheckFailure {
    ProvenanceCheckFailure::CannotCheck(reason.to_string())
}

/// State of a test of whether one signed answer came from the model that it names.
struct ProvenanceChecker {
    method: ProvenanceCheckMethod,
    config: Config,
    /// Name and details of each verification step that the answer has passed so far.
    passed_steps: Vec<(&'static str, String)>,
    evidence: Option<ModelCheckEvidence>,
}

/// Verifies the envelope in the given file, tests whether the named model generated its answer, and returns the exit
/// code.
///
/// # Errors
/// Fails if a file cannot be read, the question is missing, or the report cannot be written.
pub(super) async fn run(
    args: AnswerVerificationArgs,
    method: ProvenanceCheckMethod,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let bytes = read_envelope_bytes(&mut *open_input(&args.file)?)
        .map_err(|error| CliError::Usage(format!("{}: {error}", args.file.display())))?;
    if bytes.trim_ascii_start().starts_with(b"[") {
        let advice = "an exported conversation contains no prompts; export one turn with: bizra envelope export ID --request FILE";
        return Err(CliError::Usage(advice.to_owned()));
    }
    let body = args.question.into_request_body()?;
    let mut check = ProvenanceChecker {
        method,
        config: target.config()?,
        passed_steps: Vec::new(),
        evidence: None,
    };
    let outcome = match verify_and_extract_bundle(
        &bytes,
        Timestamp::now().as_millisecond(),
        &verify_options_for_saved_file(),
    ) {
        (report, None) => {
            Err(ProvenanceCheckFailure::Refuted("envelope", report.error.unwrap_or_default()))
        }
        (_, Some((envelope, bundle))) => {
            check.passed_steps.push(("envelope", "valid".to_owned()));
            let payload = AnswerPayload::from_value(&bundle.envelope["payload"]);
            let lacks_salt =
                bundle.salt.is_none() && payload.is_ok_and(|it| it.has_salted_prompt_hash());
            let questions = match (&bundle.question, body) {
                // Without the salt no question can be verified; `unverifiable_reason` reports that.
                _ if lacks_salt => Vec::new(),
                (Some(question), Value::Null) => vec![question.clone()],
                (None, Value::Null) => {
                    return Err(CliError::Usage(
                        "the answer file does not contain the prompt; pass --prompt or --request"
                            .to_owned(),
                    ));
                }
                (_, body) => {
                    if let Some(count @ 2..) = body["n"].as_u64() {
                        check
                            .passed_steps
                            .push(("choices", format!("only the first of {count} is tested")));
                    }
                    parse_request_body(&body, &bytes)?
                }
            };
            // Some chat templates include the current date.
            let answered_at =
                Timestamp::from_millisecond(envelope.timestamp_ms).unwrap_or_default();
            let check_future = check.run(&bundle, &questions, args.model, answered_at);
            Spinner::during("Running the model on the answer", check_future).await
        }
    };
    let verb =
        if method == ProvenanceCheckMethod::LikelihoodRatio { "accepted" } else { "reproduced" };
    let (code, verdict, failed_step) = match &outcome {
        Ok(()) => (VALID, verb.to_owned(), None),
        Err(ProvenanceCheckFailure::Refuted(step, reason)) => {
            (INVALID, format!("not {verb}"), Some((*step, false, reason)))
        }
        Err(ProvenanceCheckFailure::CannotCheck(reason)) => {
            (CANNOT_CHECK, format!("cannot check: {reason}"), None)
        }
    };
    let steps: Vec<_> = check
        .passed_steps
        .iter()
        .map(|(step, detail)| (*step, true, detail))
        .chain(failed_step)
        .collect();
    let checks = steps
        .iter()
        .map(|(step, passed, detail)| json!({ "check": step, "passed": passed, "detail": detail }));
    let report = json!({ verb: outcome.is_ok(), "verdict": verdict, "checks": checks.collect::<Value>(), "evidence": check.evidence });
    output.print(&report, |_| {
        let format_step = |(step, passed, detail): &(&str, bool, &String)| {
            format!(
                "{step:<13} {}  {}\n",
                if *passed { "ok" } else { "FAILED" },
                printable::escape_line(detail)
            )
        };
        format!(
            "{}{}\n",
            steps.iter().map(format_step).collect::<String>(),
            printable::escape_line(&verdict)
        )
    })?;
    Ok(code)
}

/// Parses the original API request `body` of a signed answer, and returns the model inputs that it may have produced. A
/// `bizra-api` child process does the parsing. `saved_response_json` is the saved answer, as JSON.
fn parse_request_body(body: &Value, saved_response_json: &[u8]) -> Result<Vec<Question>, CliError> {
    let usage_error = |reason: &dyn std::fmt::Display| {
        CliError::Usage(format!("cannot parse the original request: {reason}"))
    };
    let program = find_sibling_binary("bizra-api")
        .ok_or_else(|| usage_error(&"bizra-api is neither next to bizra nor in PATH"))?;
    let parse = || {
        let mut child = Command::new(program)
            .arg(PARSE_REQUEST_ARGUMENT)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        // The child reads all its input before it writes.
        let pair = [format!("[{body},").as_bytes(), saved_response_json, b"]"].concat();
        child.stdin.take().map_or(Ok(()), |mut input| input.write_all(&pair))?;
        std::io::Result::Ok(serde_json::from_slice::<Result<_, String>>(
            &child.wait_with_output()?.stdout,
        )?)
    };
    parse().map_err(|error| usage_error(&error))?.map_err(|reason| usage_error(&reason))
}

impl ProvenanceChecker {
    async fn run(
        &mut self,
        bundle: &ProofBundle,
        questions: &[Question],
        model: Option<PathBuf>,
        answered_at: Timestamp,
    ) -> Result<(), ProvenanceCheckFailure> {
        let payload = AnswerPayload::from_value(&bundle.envelope["payload"])
            .map_err(inconclusive_check_error)?;
        if let Some(reason) = self.unverifiable_reason(&payload, bundle, questions) {
            return Err(inconclusive_check_error(reason));
        }
        if !payload.parameters.extra.is_empty() {
            let names = payload.parameters.extra.join(", ");
            let reason = format!(
                "the engine was given parameters that cannot be replayed: {}",
                names.escape_debug()
            );
            return Err(inconclusive_check_error(reason));
        }
        let requests = questions.iter().map(|it| {
            let question = it.clone().with_signed_extra(&payload);
            InferenceRequest::from_payload_and_question(&payload, &question, bundle.salt)
        });
        let request = requests.flatten().find(|it| it.matches_answer_payload(&payload));
        let request = request.ok_or_else(|| {
            ProvenanceCheckFailure::Refuted(
                "question",
                "does not match the hash in the envelope".to_owned(),
            )
        })?;
        self.passed_steps.push(("question", "matches the recorded request".to_owned()));
        let source = self.find_model(&payload, model)?;
        let mut generated = GenerationResult::from(&payload);
        generated.reasoning.clone_from(&bundle.reasoning);
        match self.method {
            ProvenanceCheckMethod::LikelihoodRatio => {
                self.run_likelihood_ratio_test(
                    source,
                    &request,
                    &ClaimedAnswer::from(&generated),
                    answered_at,
                )
                .await
            }
            ProvenanceCheckMethod::Regenerate => {
                self.regenerate_and_compare(&source, &request, &payload, answered_at).await
            }
        }
    }

    fn unverifiable_reason(
        &self,
        payload: &AnswerPayload,
        bundle: &ProofBundle,
        questions: &[Question],
    ) -> Option<&'static str> {
        // The earliest versions recorded no engine.
        let is_from_engine =
            payload.engine.is_some() || payload.tier.as_deref() == Some(Tier::Edge.as_str());
        let has_images = |it: &Question| {
            it.messages.iter().any(|it| !it.images.is_empty())
                && bundle.salt.is_none_or(|salt| it.salted_hash(salt) == payload.prompt_hash)
        };
        Some(if payload.r#type != INFERENCE {
            "the gates refused this answer, so its text is not recorded"
        } else if !is_from_engine {
            "a model server generated this answer, and its template and samplers are not recorded; test the server with bizra check-endpoint"
        } else if payload.egress.iter().any(|it| !it.redacted.is_empty()) {
            "secrets in the prompt were replaced with placeholders before it reached the model"
        } else if payload.has_salted_prompt_hash() && bundle.salt.is_none() {
            "the file lacks the salt of the prompt hash; use the whole response, or a bundle that includes the prompt"
        } else if questions.iter().any(has_images) {
            "answers to images cannot be checked"
        } else if self.method == ProvenanceCheckMethod::LikelihoodRatio
            && payload.reasoning_hash.is_some()
            && bundle.reasoning.is_empty()
        {
            "the file lacks the model's reasoning, of which the envelope has only the hash; use the whole response, or export it with --response"
        } else if self.method == ProvenanceCheckMethod::Regenerate && !payload.tool_calls.is_empty()
        {
            "tool calls are not regenerated; use bizra envelope check"
        } else {
            return None;
        })
    }

    /// Selects the model to verify an answer with: `model_arg` (from `--model`), else the installed one that the signed
    /// answer `payload` names, else the built-in demo model. Fails unless the selected model's digest matches the one
    /// in `payload`.
    fn find_model(
        &mut self,
        payload: &AnswerPayload,
        model_arg: Option<PathBuf>,
    ) -> Result<ModelSource, ProvenanceCheckFailure> {
        let signed_digest = payload
            .model_digest
            .as_deref()
            .ok_or_else(|| inconclusive_check_error("the envelope names no model digest"))?;
        let find_installed = || find_installed_model(&self.config, Path::new(&payload.model));
        let path = model_arg
            .as_deref()
            .map(|it| resolve_model_arg_to_path(&self.config, it))
            .or_else(find_installed);
        let source = path.map_or(DEMO, ModelSource::Path);
        let digest = match signed_digest.starts_with("blake3:") {
            true => compute_legacy_model_digest(&source),
            false => compute_model_digest(&source, None).map(|it| it.digest),
        };
        let name = model_arg.as_deref().unwrap_or(Path::new(&payload.model)).display();
        match digest.map_err(|error| {
            inconclusive_check_error(format!("cannot read the model {name}: {error}"))
        })? {
            digest if digest == signed_digest => self.passed_steps.push(("model", digest)),
            digest if model_arg.is_some() => {
                return Err(ProvenanceCheckFailure::Refuted(
                    "model",
                    format!("digest is {digest}, but the envelope names {signed_digest}"),
                ));
            }
            _ => {
                return Err(inconclusive_check_error(format!(
                    "the model {} ({signed_digest}) is not installed; pass its file with --model",
                    payload.model
                )));
            }
        }
        Ok(source)
    }

    async fn run_likelihood_ratio_test(
        &mut self,
        source: ModelSource,
        request: &InferenceRequest,
        answer: &ClaimedAnswer,
        answered_at: Timestamp,
    ) -> Result<(), ProvenanceCheckFailure> {
        let (mut checker, _) =
            load_provenance_checker(source, &self.config).map_err(inconclusive_check_error)?;
        let evidence = Box::pin(checker.check(request, answer, answered_at))
            .await
            .map_err(inconclusive_check_error)?;
        self.evidence = Some(evidence);
        match evidence.verdict() {
            ModelCheckVerdict::Accepted => {
                self.passed_steps.push(("text", format_model_check_evidence(&evidence)))
            }
            ModelCheckVerdict::Refused => {
                return Err(ProvenanceCheckFailure::Refuted(
                    "text",
                    format_model_check_evidence(&evidence),
                ));
            }
            ModelCheckVerdict::CannotCheck(reason) => return Err(inconclusive_check_error(reason)),
        }
        Ok(())
    }

    async fn regenerate_and_compare(
        &mut self,
        source: &ModelSource,
        request: &InferenceRequest,
        payload: &AnswerPayload,
        answered_at: Timestamp,
    ) -> Result<(), ProvenanceCheckFailure> {
        if !request.is_deterministic() {
            return Err(inconclusive_check_error(
                "the answer was sampled without a seed that this version can replay; use bizra envelope check",
            ));
        }
        let recorded_build = payload.engine.as_deref();
        let engine = start_recorded_engine(recorded_build, source, &self.config)
            .await
            .map_err(inconclusive_check_error)?;
        // A different build may round differently and so pick a different token. The text may still match.
        let current_build = engine.build_id();
        self.passed_steps.push((
            "engine",
            match recorded_build {
                Some(recorded_build) if recorded_build == current_build => current_build.to_owned(),
                Some(recorded_build) => {
                    format!("another build: recorded {recorded_build}, running {current_build}")
                }
                None => format!("build not recorded; running {current_build}"),
            },
        ));
        let text = regenerate_answer_text(&engine, request, payload, answered_at)
            .await
            .map_err(inconclusive_check_error)?;
        let Some(offset) =
            first_differing_byte_offset(&text, payload.text.as_deref().unwrap_or_default())
        else {
            self.passed_steps.push(("text", format!("the same {} bytes", text.len())));
            return Ok(());
        };
        let caveat = match recorded_build {
            Some(engine) if !build_id::is_built_in_engine_id(engine) => {
                "; llama.cpp may choose between nearly tied tokens differently when other requests \
                 run or ran beside this one, so this proves nothing"
            }
            _ if recorded_build == Some(current_build) => "",
            _ => "; another build may generate different text, so this proves nothing",
        };
        Err(ProvenanceCheckFailure::Refuted("text", format!("differs at byte {offset}{caveat}")))
    }
}

/// Formats the result of the statistical test of whether a given model generated an answer, as one line.
pub(super) fn format_model_check_evidence(evidence: &ModelCheckEvidence) -> String {
    let ModelCheckEvidence { tokens, impossible_tokens, log_likelihood_ratio, discrepancy, .. } =
        *evidence;
    let odds = match log_likelihood_ratio.abs() / std::f64::consts::LN_10 {
        digits @ ..6.0 => format!("{:.0}", 10_f64.powf(digits)),
        digits => format!("10^{digits:.0}"),
    };
    let favored = match discrepancy {
        _ if log_likelihood_ratio <= 0.0 => "this model and these parameters",
        GenerationDiscrepancy::Weights => "another model or quantization",
        GenerationDiscrepancy::Temperature => "another temperature",
        GenerationDiscrepancy::Seed => "another seed or model",
    };
    match impossible_tokens {
        0 if (-1.0..REFUSAL_LOG_RATIO).contains(&log_likelihood_ratio) => {
            format!(
                "the model could have chosen all {tokens} tokens, but they are too few to rule out another model"
            )
        }
        0 => format!("{tokens} tokens favor {favored} by {odds} to 1"),
        _ if log_likelihood_ratio <= 0.0 => {
            format!("the model cannot have chosen {impossible_tokens} of {tokens} tokens")
        }
        _ => format!(
            "{tokens} tokens favor {favored} by {odds} to 1; the model cannot have chosen {impossible_tokens} of them"
        ),
    }
}

/// Creates a checker that tests whether answers came from the model at `source`, and returns it with the model's
/// header.
///
/// # Errors
/// The reason why no engine can run the model.
pub(super) fn load_provenance_checker(
    source: ModelSource,
    config: &Config,
) -> Result<(ModelProvenanceChecker, ModelHeaderInfo), String> {
    let header = match &source {
        ModelSource::Path(path) => inspect_models_in_subprocess(std::slice::from_ref(path), true)
            .pop()
            .unwrap_or_else(|| Err(String::new()))?,
        ModelSource::Embedded { name, bytes, .. } => {
            inspect_in_memory_gguf(bytes, name).map_err(|error| error.to_string())?
        }
    };
    // Allow llama.cpp for checking even if the node is configured to generate with another engine.
    let edge = EdgeConfig { engine: EngineSelection::Auto, ..config.inference.edge.clone() };
    let llama = LlamaServerSettings::from_config(&edge, &config.node.data_dir);
    Ok((ModelProvenanceChecker::new(source, header.clone(), llama), header))
}

/// Generates a signed answer's text again, for comparison with the original. If the original was continued on another
/// backend after a failure, generation is restarted at the same points in the text.
async fn regenerate_answer_text(
    engine: &Arc<dyn EngineProcess>,
    request: &InferenceRequest,
    payload: &AnswerPayload,
    created_at: Timestamp,
) -> Result<String, ServerError> {
    let signed_text = payload.text.as_deref().unwrap_or_default();
    let (mut text, mut offset) =
        (generate_text(engine.clone(), request, created_at).await?, 0_usize);
    for part in payload.parts.split_last().map_or(&[][..], |(_, before)| before) {
        offset = offset.saturating_add(part.text_bytes);
        let Some(prefix_text) = signed_text.get(..offset).filter(|sent| text.starts_with(sent))
        else {
            break;
        };
        let prefix = AnswerPrefix { text: prefix_text.to_owned(), ..AnswerPrefix::default() };
        if text != signed_text && engine.can_resume_from_prefix(request, &prefix) {
            let continuation =
                InferenceRequest { prefix: Some(Box::new(prefix)), ..request.clone() };
            text = prefix_text.to_owned()
                + &generate_text(engine.clone(), &continuation, created_at).await?;
        }
    }
    Ok(text)
}

/// Returns the path of the installed model called `name`.
fn find_installed_model(config: &Config, name: &Path) -> Option<PathBuf> {
    let mut config = config.clone();
    config.inference.edge.model = Some(name.to_owned());
    installed_model_path(&config)
}

/// Returns the path that a `--model` argument stands for: a file, or else the name of an installed model.
pub(super) fn resolve_model_arg_to_path(config: &Config, model: &Path) -> PathBuf {
    find_installed_model(config, model)
        .filter(|_| !model.exists())
        .unwrap_or_else(|| model.to_owned())
}

/// Starts the same kind of inference engine (built-in or llama.cpp) that generated a signed answer, since another
/// engine may produce different text. `recorded_engine_id` is the engine id from the answer's envelope.
async fn start_recorded_engine(
    recorded_engine_id: Option<&str>,
    source: &ModelSource,
    config: &Config,
) -> Result<Arc<dyn EngineProcess>, String> {
    let Some(engine_id) =
        recorded_engine_id.filter(|engine| !build_id::is_built_in_engine_id(engine))
    else {
        let engine = BuiltInEngine::start_standalone(source).await;
        return Ok(Arc::new(engine.map_err(|error| error.to_string())?));
    };
    let ModelSource::Path(path) = source else {
        return Err(format!(
            "the answer was generated by the engine {engine_id}, which needs a model file; pass it with --model"
        ));
    };
    let edge = EdgeConfig { engine: EngineSelection::LlamaServer, ..config.inference.edge.clone() };
    let settings = LlamaServerSettings::from_config(&edge, &config.node.data_dir);
    let settings = settings.ok_or_else(|| {
        format!("the answer was generated by engine {engine_id}, which is not installed")
    })?;
    // Use a single slot and the node's batch size, because the batches affect floating-point results.
    let settings =
        LlamaServerSettings { parallel: 1, ..settings.with_probed_devices().unwrap_or(settings) };
    let server = LlamaServer::start(path, &settings).await;
    Ok(Arc::new(server.map_err(|error| error.to_string())?))
}

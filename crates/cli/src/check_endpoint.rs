//! `bizra check-endpoint`: tests whether somebody else's server runs the model that it claims.

use std::path::PathBuf;
use std::time::Instant;

use bizra_backends::openai::OpenAiServer;
use bizra_backends::upstream::{ConnectOptions, ServerTimeouts};
use bizra_domain::inference::answer::{GenerationEvent, ServerError};
use bizra_domain::inference::check::{
    ClaimedAnswer, ModelCheckEvidence, ModelCheckVerdict, REFUSAL_LOG_RATIO,
};
use bizra_domain::inference::request::{RawInferenceRequest, RequestLimits};
use bizra_domain::inference::task::Task;
use bizra_domain::inference::{FinishReason, InferenceRequest};
use bizra_engine::model::ModelSource;
use bizra_terminal::error::CliError;
use bizra_terminal::printable;
use bizra_terminal::spinner::Spinner;
use clap::Args;
use futures_util::future::try_join_all;
use jiff::Timestamp;
use serde_json::json;

use crate::commands::{CommandOutputStreams, read_text};
use crate::envelope::{CANNOT_CHECK, INVALID, VALID};
use crate::replay::{
    format_model_check_evidence, load_provenance_checker, resolve_model_arg_to_path,
};
use crate::target::NodeConnectionOptions;

/// Number of concurrent requests to the server under test.
const CONCURRENCY: usize = 4;

/// Tolerated fraction of a server's answers that fail the test of whether the claimed model generated them. Even an
/// honest server fails it occasionally; this limit is ten times that false positive rate.
const REJECTED_FRACTION_MAX: f64 = 0.05;

/// Templates of open-ended test prompts, which leave a model many plausible next tokens. `@` stands for one of
/// [`SUBJECTS`].
const PROMPT_TEMPLATES: [&str; 4] = [
    "Write a story about @.",
    "Write an essay on @.",
    "Explain @ to a child.",
    "Write a letter to a friend about @.",
];
const SUBJECTS: [&str; 8] = [
    "a lighthouse",
    "bread",
    "prime numbers",
    "a lost key",
    "volcanoes",
    "an old map",
    "bees",
    "a night train",
];

/// Arguments of `bizra check-endpoint`.
#[derive(Debug, Args)]
pub(super) struct CheckEndpointArgs {
    /// Base URL of the server, such as http://host:8080/v1
    #[arg(id = "endpoint", value_name = "URL")]
    url: String,
    /// Model that the server claims to run: a GGUF file, or the name of an installed model
    #[arg(long, value_name = "FILE|NAME")]
    model: PathBuf,
    /// Name under which the server offers the model [default: its only model]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// API key of the server
    #[arg(
        long,
        value_name = "KEY",
        env = "BIZRA_ENDPOINT_KEY",
        hide_env_values = true,
        allow_hyphen_values = true
    )]
    api_key: Option<String>,
    /// Number of answers to request, up to 1000
    #[arg(long, value_name = "COUNT", default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=1000))]
    answers: u16,
    /// Maximum tokens per answer
    #[arg(long, value_name = "COUNT", default_value_t = 200, value_parser = clap::value_parser!(u16).range(1..))]
    max_tokens: u16,
    /// File with one prompt per line, so that the server cannot know the prompts in advance [default: built-in prompts]
    #[arg(long, value_name = "FILE")]
    prompts: Option<PathBuf>,
}

/// Runs `bizra check-endpoint`: tests whether a server's answers come from the given model, and returns the exit code.
///
/// llama.cpp is asked to sample with a seed. Other servers have other samplers, so they are asked for greedy decoding.
///
/// # Errors
/// Fails if the model cannot be read, or the server is unreachable or rejects a request.
pub(super) async fn run(
    args: CheckEndpointArgs,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let config = target.config()?;
    let source = ModelSource::Path(resolve_model_arg_to_path(&config, &args.model));
    let (mut checker, header) = load_provenance_checker(source, &config)
        .map_err(|reason| CliError::Usage(format!("--model {}: {reason}", args.model.display())))?;
    let server_error = |error: ServerError| CliError::Usage(format!("{} {error}", args.url));
    let options = ConnectOptions {
        api_key: args.api_key.as_deref().map(Into::into),
        ca_file: target.ca.clone(),
        closes_connections: true,
        ..ConnectOptions::default()
    };
    let server = OpenAiServer::new(&args.url, ServerTimeouts::default(), &options)
        .map_err(server_error)?
        .with_fixed_sampler_chain();
    // Listing the models also detects llama.cpp.
    let name = match (args.name, server.models().await) {
        (Some(name), _) => name,
        (None, Ok(mut models)) if models.len() == 1 => models.remove(0).name,
        (None, Ok(models)) => {
            let names: Vec<_> = models.iter().take(20).map(|it| it.name.as_str()).collect();
            return Err(CliError::Usage(format!(
                "choose one of the server's models with --name: {}",
                printable::escape_line(&names.join(", "))
            )));
        }
        (None, Err(error)) => return Err(server_error(error)),
    };
    let random = || {
        getrandom::u32()
            .map_err(|error| CliError::Usage(format!("failed to get random bytes: {error}")))
    };
    let mut prompts = match &args.prompts {
        Some(file) => {
            read_text(file)?.lines().filter(|it| !it.trim().is_empty()).map(str::to_owned).collect()
        }
        None => SUBJECTS
            .iter()
            .flat_map(|subject| PROMPT_TEMPLATES.map(|template| template.replace('@', subject)))
            .collect::<Vec<_>>(),
    };
    let offset = random()? as usize % prompts.len().max(1);
    prompts.rotate_left(offset);
    let mut requests = Vec::new();
    // At temperature 0 a repeated prompt would repeat its evidence.
    let count = if server.is_llama_cpp() { usize::MAX } else { prompts.len() };
    for prompt in prompts.iter().cycle().take(count.min(args.answers.into())) {
        let raw = RawInferenceRequest {
            task: if header.has_template {
                Task::from_prompt(prompt.clone())
            } else {
                Task::Completion(prompt.clone())
            },
            max_tokens: Some(args.max_tokens.into()),
            temperature: (!server.is_llama_cpp()).then_some(0.0),
            seed: server.is_llama_cpp().then_some(i64::from(random()? >> 1)),
            ..RawInferenceRequest::default()
        };
        let request = raw
            .validate(&RequestLimits::default())
            .map_err(|error| CliError::Usage(error.to_string()))?;
        requests.push(InferenceRequest {
            sampling: request.sampling.clone().with_engine_defaults(),
            ..request
        });
    }

    let (mut answers, mut usable_evidence) = (Vec::new(), Vec::new());
    for batch in requests.chunks(CONCURRENCY) {
        // Checking waits for the whole batch, in case the server shares this machine's cores.
        let batch_request = try_join_all(batch.iter().map(|it| request_answer(&server, &name, it)));
        let responses = Spinner::during("Waiting for the server's answers", batch_request).await;
        for (request, answer) in batch.iter().zip(responses.map_err(server_error)?) {
            let started_at = Instant::now();
            let check = checker.check(request, &answer, Timestamp::now());
            let result = Spinner::during("Running the model on an answer", check).await;
            let may_have_own_template = header.has_template && !server.is_llama_cpp();
            let (verdict, detail) = match result.as_ref().map(|it| {
                (it.verdict_given_template(may_have_own_template), format_model_check_evidence(it))
            }) {
                Ok((ModelCheckVerdict::Accepted, detail)) => ("accepted", detail),
                Ok((ModelCheckVerdict::Refused, detail)) => ("not accepted", detail),
                Ok((ModelCheckVerdict::CannotCheck(reason), _)) => {
                    ("cannot check", reason.to_owned())
                }
                Err(reason) => ("cannot check", reason.clone()),
            };
            if !output.is_json {
                writeln!(
                    output.out,
                    "{}/{}  {verdict}: {}",
                    answers.len() + 1,
                    requests.len(),
                    printable::escape_line(&detail)
                )?;
            }
            let evidence = result.ok();
            usable_evidence.extend(evidence.filter(|_| verdict != "cannot check"));
            answers.push(json!({
                "prompt": request.task.prompt(), "seed": request.sampling.seed, "text": answer.text, "verdict": verdict,
                "detail": detail, "evidence": evidence, "check_ms": started_at.elapsed().as_millis(),
            }));
        }
    }
    let (code, verdict) = decide_model_check_verdict(&usable_evidence, answers.len());
    let total: f64 = usable_evidence.iter().map(ModelCheckEvidence::effective_log_ratio).sum();
    let report = json!({ "accepted": code == VALID, "verdict": verdict, "log_likelihood_ratio": total, "answers": answers });
    output.print(&report, |_| format!("{verdict}\n"))?;
    Ok(code)
}

/// Decides whether a server runs the model that it claims, and returns the exit code and the message to print.
/// `requested_answer_count` is the number of test answers requested, and `evidence_per_answer` has the result for each
/// one that could be checked.
fn decide_model_check_verdict(
    evidence_per_answer: &[ModelCheckEvidence],
    requested_answer_count: usize,
) -> (u8, &'static str) {
    let rejected_count = evidence_per_answer
        .iter()
        .filter(|it| it.effective_log_ratio() >= REFUSAL_LOG_RATIO)
        .count();
    // A server that cheats only occasionally must not pass because its honest answers outweigh the rest.
    let has_many_rejected =
        rejected_count as f64 > REJECTED_FRACTION_MAX * evidence_per_answer.len() as f64;
    match evidence_per_answer.iter().map(ModelCheckEvidence::effective_log_ratio).sum::<f64>() {
        total if total >= REFUSAL_LOG_RATIO || has_many_rejected && rejected_count > 1 => (
            INVALID,
            "not accepted: the server does not run this model file with the requested parameters",
        ),
        total
            if total <= -REFUSAL_LOG_RATIO
                && !has_many_rejected
                && 2 * evidence_per_answer.len() > requested_answer_count =>
        {
            (VALID, "accepted: the answers match this model file")
        }
        _ => (
            CANNOT_CHECK,
            "cannot check: too little evidence; if the answers above were checked, ask for more or longer ones",
        ),
    }
}

async fn request_answer(
    server: &OpenAiServer,
    model: &str,
    request: &InferenceRequest,
) -> Result<ClaimedAnswer, ServerError> {
    let (mut events, mut answer) =
        (server.generate(model, request).await?, ClaimedAnswer::default());
    loop {
        match events.next().await? {
            GenerationEvent::Text(text) => answer.text += &text,
            GenerationEvent::Reasoning(text) => answer.reasoning += &text,
            GenerationEvent::End(end) => {
                return Ok(ClaimedAnswer {
                    is_finished: end.finish_reason == FinishReason::Stop,
                    prompt_tokens: end.prompt_tokens,
                    ..answer
                });
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use bizra_domain::inference::check::GenerationDiscrepancy;

    use super::*;

    #[test]
    fn honest_answers_do_not_outweigh_injected_tokens() {
        let honest = ModelCheckEvidence {
            tokens: 64,
            impossible_tokens: 0,
            log_likelihood_ratio: -30.0,
            discrepancy: GenerationDiscrepancy::Weights,
            is_complete: true,
            has_same_prompt: true,
            has_ambiguous_tokens: false,
        };
        for (injected, total, code) in
            [(0, 4, VALID), (1, 4, CANNOT_CHECK), (2, 4, INVALID), (4, 4, INVALID), (2, 500, VALID)]
        {
            let mut answers = vec![honest; total];
            answers[..injected].iter_mut().for_each(|it| it.impossible_tokens = 1);
            assert_eq!(
                decide_model_check_verdict(&answers, total).0,
                code,
                "{injected} of {total}"
            );
        }
    }
}

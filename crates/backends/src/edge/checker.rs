//! Checks answers against a model file, with the engine that suits each answer.

use bizra_domain::inference::answer::ServerError;
use bizra_domain::inference::check::{ClaimedAnswer, ModelCheckEvidence, ModelCheckVerdict};
use bizra_domain::inference::{InferenceRequest, estimate};
use bizra_engine::model::ModelSource;
use bizra_engine::peek::ModelHeaderInfo;
use jiff::Timestamp;

use crate::edge::built_in::BuiltInEngine;
use crate::edge::llama_server::{LlamaServer, LlamaServerSettings};

/// Smallest context window with which llama.cpp is started to check answers, in tokens, so that short answers share one
/// process.
const CONTEXT_TOKENS_MIN: usize = 2048;

/// Checker of whether one model generated given answers. Engine processes start on first use and are killed on drop.
///
/// The built-in engine reads an answer in one pass. llama.cpp needs a request per token, so it checks only what the
/// built-in engine cannot: unsupported model architectures, reasoning, and requests in which tool calls are optional.
#[derive(Debug)]
pub struct AnswerChecker {
    source: ModelSource,
    header: ModelHeaderInfo,
    llama_settings: Option<LlamaServerSettings>,
    built_in: Option<BuiltInEngine>,
    /// The running llama.cpp, with its context window in tokens.
    llama: Option<(LlamaServer, usize)>,
}

impl AnswerChecker {
    /// Creates a checker for the model at `source`. Without `llama_settings` it uses only the built-in engine.
    pub fn new(
        source: ModelSource,
        header: ModelHeaderInfo,
        llama_settings: Option<LlamaServerSettings>,
    ) -> Self {
        let llama_settings = llama_settings.filter(|_| matches!(source, ModelSource::Path(_)));
        Self { source, header, llama_settings, built_in: None, llama: None }
    }

    /// Checks whether the model generated `answer` to `request`, and returns the evidence. `now` is the date that was
    /// passed to the chat template. Without a seed in `request`, the check is much weaker.
    ///
    /// # Errors
    /// The reason why the answer cannot be checked.
    pub async fn check(
        &mut self,
        request: &InferenceRequest,
        answer: &ClaimedAnswer,
        now: Timestamp,
    ) -> Result<ModelCheckEvidence, String> {
        if let Some(reason) = answer.uncheckable_reason(request) {
            return Err(reason.to_owned());
        }
        let may_call_tools = request.tools.as_ref().is_some_and(|it| !it.must_call);
        let has_reasoning = !answer.reasoning.is_empty()
            || request.prefix.as_ref().is_some_and(|it| !it.thoughts.is_empty());
        let built_in = match &self.header.needs_server {
            Some(_) => {
                Err("checking this model needs llama.cpp; run bizra engine install".to_owned())
            }
            None if may_call_tools || has_reasoning => {
                Err("checking answers with tools or reasoning needs llama.cpp; run bizra engine install"
                    .to_owned())
            }
            None => self.check_with_built_in(request, answer, now).await,
        };
        // llama.cpp has a longer context window, and renders a few prompts differently.
        let is_settled = |it: &ModelCheckEvidence| {
            it.has_same_prompt || it.verdict() == ModelCheckVerdict::Accepted
        };
        match self.llama_settings.clone() {
            Some(settings) if !built_in.as_ref().is_ok_and(is_settled) => {
                let llama = self.check_with_llama(settings, request, answer, now).await;
                llama.or_else(|reason| built_in.map_err(|_| reason))
            }
            _ => built_in,
        }
    }

    async fn check_with_built_in(
        &mut self,
        request: &InferenceRequest,
        answer: &ClaimedAnswer,
        now: Timestamp,
    ) -> Result<ModelCheckEvidence, String> {
        let engine = match &mut self.built_in {
            Some(engine) => engine,
            none => none.insert(
                BuiltInEngine::start_standalone(&self.source)
                    .await
                    .map_err(|error| error.to_string())?,
            ),
        };
        engine
            .check_answer(request, answer, now)
            .await
            .map_err(|error| format!("the built-in engine {error}"))
    }

    async fn check_with_llama(
        &mut self,
        settings: LlamaServerSettings,
        request: &InferenceRequest,
        answer: &ClaimedAnswer,
        now: Timestamp,
    ) -> Result<ModelCheckEvidence, String> {
        let ModelSource::Path(path) = &self.source else {
            return Err("llama.cpp needs a model file to check an answer, but this model is embedded in the binary".to_owned());
        };
        // The writer's count could be a lie that exhausts memory, so it only raises the estimate so far.
        let prompt_tokens = answer.prompt_tokens.unwrap_or(usize::MAX).clamp(
            estimate::estimate_prompt_tokens(request),
            estimate::prompt_tokens_upper_bound(request)
                .max(estimate::estimate_prompt_tokens(request)),
        );
        let tokens = prompt_tokens
            + estimate::answer_tokens_upper_bound(&answer.text, &answer.calls)
            + answer.reasoning.len();
        let context_tokens =
            tokens.next_multiple_of(CONTEXT_TOKENS_MIN).min(self.header.context_length);
        self.llama.take_if(|(_, running)| *running < context_tokens);
        let (server, _) = match &mut self.llama {
            Some(running) => running,
            none => {
                let settings = LlamaServerSettings {
                    context_tokens,
                    has_template: self.header.has_template,
                    ..settings.for_checking()
                };
                none.insert((
                    LlamaServer::start(path, &settings).await.map_err(|error| error.to_string())?,
                    context_tokens,
                ))
            }
        };
        server.check_answer(request, answer, now).await.map_err(|error| match error {
            ServerError::CannotContinue(reason) => reason,
            error => format!("llama.cpp {error}"),
        })
    }
}

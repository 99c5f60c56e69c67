//! What a call of a provider costs: reserved before the request is sent, and charged however the call ends.

use std::sync::Arc;
use std::time::Duration;

use bizra_backends::prices::{BilledUsage, PriceList};
use bizra_domain::inference::{
    AnswerChunk, BackendError, GenerationResult, InferenceError, InferenceRequest, TimeoutStage,
    estimate,
};
use bizra_domain::ledger::CostEstimate;
use bizra_domain::request_record::{Observer, RequestEvent};
use bizra_protocol::Api;
use bizra_protocol::answer::EventKind;
use bizra_protocol::usage::{UsageDetails, service_tier};
use tokio::time::Instant;
use tracing::warn;

use crate::actors::inference_router::{NAME, ServerRules};
use crate::messages::accounts::{SpendingHold, TokenBudgetHold};

/// Length, in tokens, of the longest answer that current providers generate for a request without a limit. Also
/// reserved for the input that hosted tools add, and for that of files.
const UNLIMITED_TOKENS: u64 = 131_072;

/// Input tokens that an image is taken to have; three times as many are reserved.
const IMAGE_TOKENS: u64 = 1600;

/// Input tokens that a document or a recording is taken to have, until the provider reports them.
const FILE_TOKENS: u64 = 10_000;

/// Time within which a call that fails without output has probably not been worked on.
const EARLY_FAILURE: Duration = Duration::from_secs(5);

/// Searches reserved for a request with hosted tools.
const HOSTED_SEARCHES: u64 = 10;

/// Tokens per second that a provider is taken to generate while it shows none: reasoning, a tool call, or an answer
/// that is not streamed.
const HIDDEN_TOKENS_PER_SECOND: u64 = 50;

/// Lowest output limit, in tokens, that a provider may reject as above its own.
const PROVIDER_LIMIT_MIN: usize = 4096;

/// The cost of one request at one provider. If it is dropped during a call, it charges an estimate.
#[derive(Debug)]
pub(super) struct ProviderBill<'r> {
    prices: &'r PriceList,
    model: &'r str,
    hold: SpendingHold,
    observer: &'r Observer,
    /// The `max_tokens` that a nearly spent budget allows, if that is lower than the request's.
    pub(super) affordable_tokens: Option<usize>,
    output_max: u64,
    call: Option<RunningCall>,
}

#[derive(Debug)]
struct RunningCall {
    /// Estimated usage so far.
    usage: BilledUsage,
    last_output_at: Instant,
    /// Whether the provider has begun to answer.
    is_accepted: bool,
}

impl<'r> ProviderBill<'r> {
    /// Reserves the most that `request` can cost at `server`.
    ///
    /// # Errors
    /// As [`TokenBudgetHold::reserve_spending`].
    pub(super) async fn reserve(
        server: &'r ServerRules,
        request: &'r InferenceRequest,
        tokens: &TokenBudgetHold,
    ) -> Result<Self, InferenceError> {
        let (prices, model) = (&server.prices, request.model.as_deref().unwrap_or_default());
        let is_unlimited =
            request.is_max_tokens_implicit && server.forwarded_apis != [Api::Messages];
        let output_max = match request.kind().is_embedding_or_rerank() {
            true => 0,
            false if is_unlimited => UNLIMITED_TOKENS.max(request.max_tokens as u64),
            false => request.max_tokens as u64,
        };
        let estimate = || {
            let cost = |usage| prices.cost(model, None, &usage).map(|it| it.nanousd);
            let expected = expected_usage(request);
            let (images, files) = count_images_and_files(request);
            let mut most = BilledUsage {
                input_tokens: estimate::prompt_tokens_upper_bound(request) as u64
                    + images * 3 * IMAGE_TOKENS
                    + (files * FILE_TOKENS).max(files.min(1) * UNLIMITED_TOKENS),
                ..expected
            };
            if request.original.as_ref().is_some_and(|it| it.has_hosted_tools()) {
                most.input_tokens += UNLIMITED_TOKENS;
                most.details.web_searches = HOSTED_SEARCHES;
            }
            let prompt_nanousd_max = cost(most)?;
            let with_output = cost(BilledUsage { output_tokens: 1000, ..most })?;
            Some(CostEstimate {
                prompt_nanousd: cost(expected)?,
                prompt_nanousd_max,
                token_nanousd: with_output.saturating_sub(prompt_nanousd_max).div_ceil(1000),
                output_max,
                is_overdue: false,
            })
        };
        let hold = tokens.reserve_spending(&server.ledger_name, model, estimate).await?;
        let limit = hold.output_limit().filter(|it| *it < output_max);
        let affordable_tokens =
            limit.map(|it| request.max_tokens.min(it.try_into().unwrap_or(usize::MAX)));
        Ok(Self {
            prices,
            model,
            hold,
            observer: &request.observer,
            affordable_tokens,
            output_max: limit.unwrap_or(output_max),
            call: None,
        })
    }

    /// Limits `request` to what the budgets cover, and counts it as sent.
    pub(super) fn begin_call(&mut self, request: &mut InferenceRequest) {
        if let Some(limit) = self.affordable_tokens {
            (request.max_tokens, request.is_max_tokens_implicit) = (limit, false);
        }
        if let Some(original) = request.original.as_mut().filter(|it| it.has_hosted_tools())
            && self.hold.output_limit().is_some()
        {
            Arc::make_mut(original).omit_hosted_tools();
        }
        self.charge_estimate();
        self.call = Some(RunningCall {
            usage: expected_usage(request),
            last_output_at: Instant::now(),
            is_accepted: false,
        });
    }

    /// Lowers the limit that a budget has set, if `error` says that it is too high. Returns whether it did.
    pub(super) fn lower_rejected_limit(
        &mut self,
        request: &InferenceRequest,
        error: &BackendError,
    ) -> bool {
        let BackendError::Provider(error) = error else { return false };
        let is_about_limit = ["max_tokens", "max_completion_tokens", "max_output_tokens"]
            .iter()
            .any(|it| error.message.contains(it));
        let is_rejected =
            request.is_max_tokens_implicit && error.is_caused_by_request() && is_about_limit;
        let Some(limit) =
            self.affordable_tokens.as_mut().filter(|it| is_rejected && **it > PROVIDER_LIMIT_MIN)
        else {
            return false;
        };
        // Never withdrawn: a caller can provoke such an error with another parameter.
        let numbers =
            error.message.split(|it: char| !it.is_ascii_digit()).filter_map(|it| it.parse().ok());
        let named = numbers.filter(|it| (PROVIDER_LIMIT_MIN..*limit).contains(it)).min();
        *limit = named.unwrap_or(PROVIDER_LIMIT_MIN.max(*limit / 4));
        true
    }

    /// Updates the estimate with a chunk of the answer.
    pub(super) fn record_chunk(&mut self, chunk: &AnswerChunk, input_tokens: usize) {
        let Some(call) = &mut self.call else { return };
        match chunk {
            AnswerChunk::Producer(_) => call.is_accepted = true,
            AnswerChunk::Text(text) | AnswerChunk::Reasoning(text) => {
                call.usage.output_tokens +=
                    call.take_hidden_tokens() + estimate::estimate_answer_tokens(text, 1) as u64;
            }
            // Anthropic reports the input at the start.
            AnswerChunk::Event(event)
                if event.data["message"]["usage"]["input_tokens"].is_u64() =>
            {
                let usage = &event.data["message"]["usage"];
                let details = UsageDetails::read(usage);
                let counts = [
                    usage["input_tokens"].as_u64().unwrap_or(0),
                    details.cache_read_tokens,
                    details.cache_write_tokens,
                ];
                call.usage.input_tokens = counts.into_iter().fold(0, u64::saturating_add);
                call.usage.details = details;
            }
            // The results of hosted tools add to it.
            AnswerChunk::Event(event)
                if !event.other_text.is_empty() && event.kind == EventKind::Boundary =>
            {
                call.usage.input_tokens = call.usage.input_tokens.max(input_tokens as u64);
            }
            _ => {}
        }
    }

    /// Charges the call, and writes its cost into the answer.
    pub(super) fn end_call(&mut self, outcome: Result<&mut GenerationResult, &BackendError>) {
        match outcome {
            Ok(generated) => {
                let mut usage = BilledUsage {
                    input_tokens: generated.prompt_tokens as u64,
                    output_tokens: generated.completion_tokens as u64,
                    details: generated.usage_details,
                };
                // Such counts are of the visible text alone.
                if let Some(call) = self.call.as_mut().filter(|_| generated.is_estimated) {
                    let estimate = call.final_usage(self.output_max);
                    usage.input_tokens = usage.input_tokens.max(estimate.input_tokens);
                    usage.output_tokens = usage.output_tokens.max(estimate.output_tokens);
                }
                let cost = self.prices.cost(self.model, generated.served_model.as_deref(), &usage);
                self.add_cost(cost.as_ref().map(|it| it.nanousd));
                (generated.cost, self.call) = (cost.map(Box::new), None);
            }
            // The provider may have hung from the start, unlike when the caller's own deadline ends the call.
            Err(BackendError::Timeout { stage: TimeoutStage::FirstToken, .. }) => {
                self.call.iter_mut().for_each(|it| it.last_output_at = Instant::now())
            }
            Err(
                BackendError::Cancelled
                | BackendError::Timeout { .. }
                | BackendError::Disconnected { .. }
                | BackendError::Failed { .. }
                | BackendError::Unsupported { field: "logprobs" | "prefix", .. },
            ) => {}
            Err(error) => _ = self.call.take_if(|it| it.was_refused(error)),
        }
        self.charge_estimate();
    }

    /// Charges a call that ended without the provider's usage.
    fn charge_estimate(&mut self) {
        let Some(mut call) = self.call.take() else { return };
        let cost = self.prices.cost(self.model, None, &call.final_usage(self.output_max));
        self.add_cost(cost.map(|it| it.nanousd));
    }

    fn add_cost(&mut self, nanousd: Option<u64>) {
        self.hold.add_cost(nanousd);
        self.observer.report(RequestEvent::Cost(nanousd));
    }

    /// Settles the bill, and waits until the ledger has it.
    pub(super) async fn settle(mut self) {
        self.charge_estimate();
        if let Some(write) = self.hold.settle()
            && let Err(error) = write.await
        {
            warn!(actor = NAME, error, "failed to record the cost of an answer");
        }
    }
}

impl Drop for ProviderBill<'_> {
    fn drop(&mut self) {
        self.charge_estimate();
    }
}

impl RunningCall {
    /// Whether `error` shows that the provider did no work, and so charges nothing. A proxy that gives up on a long
    /// call does not stop the provider.
    fn was_refused(&self, error: &BackendError) -> bool {
        let has_refusing_status = matches!(error, BackendError::Provider(it) if matches!(it.status, 400..500 | 503 | 529));
        let is_early =
            self.usage.output_tokens == 0 && self.last_output_at.elapsed() < EARLY_FAILURE;
        is_early || has_refusing_status && !self.is_accepted
    }

    /// Returns the estimated usage of a call that has ended.
    fn final_usage(&mut self, output_max: u64) -> BilledUsage {
        let output_tokens = (self.usage.output_tokens + self.take_hidden_tokens()).min(output_max);
        BilledUsage { output_tokens, ..self.usage }
    }

    /// Returns the tokens that were likely generated since the last visible one. Gaps below a second are ordinary.
    fn take_hidden_tokens(&mut self) -> u64 {
        let silence = std::mem::replace(&mut self.last_output_at, Instant::now()).elapsed();
        silence.as_secs() * HIDDEN_TOKENS_PER_SECOND
    }
}

fn count_images_and_files(request: &InferenceRequest) -> (u64, u64) {
    let translated = || (request.messages().map(|it| it.images.len()).sum(), 0);
    let (images, files) =
        request.original.as_ref().map_or_else(translated, |it| it.count_images_and_files());
    (images as u64, files as u64)
}

fn expected_usage(request: &InferenceRequest) -> BilledUsage {
    let (images, files) = count_images_and_files(request);
    let service_tier =
        request.original.as_ref().and_then(|it| service_tier(it.field("service_tier")));
    BilledUsage {
        input_tokens: (estimate::estimate_prompt_tokens(request)
            + estimate::estimate_other_input_tokens(request)) as u64
            + images * IMAGE_TOKENS
            + files * FILE_TOKENS,
        output_tokens: 0,
        details: UsageDetails { service_tier, ..UsageDetails::default() },
    }
}

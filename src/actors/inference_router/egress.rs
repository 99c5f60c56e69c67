//! Requests to external backends: redacted on the way out, restored on the way back, and recorded in the envelope. See
//! ADR 0023.

use std::mem::take;
use std::sync::Arc;

use bizra_config::RedactionMode;
use bizra_domain::inference::analysis::TextAnalysisCache;
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::egress::{
    format_json_field_for_secret_scan, may_unredact_tool_arguments,
};
use bizra_domain::inference::tools::{StructuredOutputFormat, ToolCall};
use bizra_domain::inference::{AnswerChunk, BackendError, GenerationResult, InferenceRequest};
use bizra_gates::redaction::{RedactionPlaceholderMap, Redactor, SensitiveValues};
use bizra_proof::answer::EgressRecord;
use bizra_protocol::answer::{EventKind, Part, arguments_text, visit_parts};
use bizra_protocol::strings::edit_arguments;
use serde_json::Value;
use tokio::sync::mpsc;

use crate::actor::run_blocking;
use crate::actors::inference_router::{Backend, BackendAddr, RouterService};
use crate::messages::addr::CallError;

/// In-flight request to an external backend, with the state needed to restore redacted values.
#[derive(Debug)]
pub(super) struct EgressRedactionState<'r> {
    pub(super) egress: EgressRecord,
    placeholders: Option<RedactionPlaceholderMap>,
    restore_tools: &'r [String],
    /// Whether the answer's text is JSON.
    is_json: bool,
    /// Whether the reasoning may be signed, in which case the client must send it back unchanged.
    is_reasoning_signed: bool,
}

impl RouterService {
    /// Returns the name of the host or member that the request would go to if `backend` counts as external; otherwise
    /// `None`.
    pub(super) fn external_destination(
        &self,
        backend: &Backend,
        request: &InferenceRequest,
    ) -> Option<String> {
        let rules = self.pool.rules();
        if let BackendAddr::Peer(_) = backend.addr {
            return backend
                .addr
                .is_local_or_allowed_peer(&rules.external_members)
                .then(|| backend.addr.ledger_machine_name());
        }
        let is_cloud = request.model.as_deref().is_some_and(|it| backend.forwards_to_cloud(it));
        let cloud = is_cloud.then(|| "ollama.com".to_owned());
        self.pool.server_rules(backend).and_then(|it| it.external_host.clone()).or(cloud)
    }

    /// Redacts a request if `backend` is external.
    ///
    /// # Errors
    /// If the request contains secrets in mode `refuse`, or cannot be redacted.
    pub(super) async fn redact_if_external(
        &self,
        backend: &Backend,
        mut request: Box<InferenceRequest>,
    ) -> Result<(Box<InferenceRequest>, Option<EgressRedactionState<'_>>), BackendError> {
        let Some(destination) = self.external_destination(backend, &request) else {
            return Ok((request, None));
        };
        let (name, config) = (backend.addr.name(), &self.pool.rules().redaction);
        let external_error = |reason: &str| BackendError::Unsupported {
            field: "external",
            reason: format!("{name} is external, and {reason}"),
        };
        request.is_outbound = true;
        let (mut placeholders, mut unreadable_files) = (None, 0);
        if config.mode != RedactionMode::Allow {
            let redactor = Arc::clone(
                self.pool
                    .setup()
                    .redactor
                    .as_ref()
                    .ok_or_else(|| external_error("this node cannot redact secrets"))?,
            );
            let analysis_cache = Arc::clone(&self.analysis_cache);
            let task = run_blocking(move || {
                redact_request_texts(&redactor, &analysis_cache, &mut request)
                    .map(|(placeholders, files)| (request, Some(placeholders), files))
            });
            (request, placeholders, unreadable_files) = task.await.map_err(|error| {
                external_error(&format!("redacting secrets from the request failed: {error}"))
            })?;
        }
        let mut redaction_counts =
            placeholders.as_ref().map(RedactionPlaceholderMap::counts_by_kind).unwrap_or_default();
        redaction_counts
            .extend((unreadable_files > 0).then_some(("unreadable-file", unreadable_files)));
        if config.mode == RedactionMode::Refuse && !redaction_counts.is_empty() {
            let kinds = redaction_counts.into_keys().collect::<Vec<_>>().join(", ");
            return Err(external_error(&format!(
                "the request contains secrets ({kinds}); remove them, or use a local model"
            )));
        }
        let outbound = EgressRedactionState {
            placeholders: placeholders.filter(|it| !it.is_empty()),
            egress: EgressRecord {
                backend: name.to_owned(),
                destination,
                mode: config.mode.as_str().to_owned(),
                redacted: redaction_counts
                    .into_iter()
                    .map(|(kind, count)| (kind.to_owned(), count))
                    .collect(),
                sha256: None,
                response_sha256: None,
                unrestored_calls: 0,
            },
            restore_tools: &config.restore_tools,
            is_json: request.kind == InferenceRequestKind::Decision
                || matches!(
                    request.format.as_deref(),
                    Some(
                        StructuredOutputFormat::JsonObject | StructuredOutputFormat::JsonSchema(_)
                    )
                ),
            is_reasoning_signed: request.original.is_some(),
        };
        Ok((request, Some(outbound)))
    }
}

/// Redacts all texts of a request. Secrets are collected from all texts first, since a value identified by its label in
/// one message may appear unlabelled in another. Also returns the number of attached files that were left out because
/// they could not be read.
fn redact_request_texts(
    redactor: &Redactor,
    analysis_cache: &TextAnalysisCache,
    request: &mut InferenceRequest,
) -> Result<(RedactionPlaceholderMap, usize), bizra_gates::redaction::RedactionError> {
    let mut secrets = SensitiveValues::default();
    let cache = analysis_cache.for_account(request.cache_salt.as_deref());
    request.for_each_outbound_text_mut(&mut |key, text| {
        let labelled = format_json_field_for_secret_scan(key, text);
        let text = labelled.as_ref().unwrap_or(text);
        cache.scan_secrets_unless_known_clean(text, || {
            redactor.collect_sensitive_values(text, &mut secrets)
        });
    });
    for (_, text) in request.original.iter().flat_map(|it| &it.attachments) {
        cache.scan_secrets_unless_known_clean(text, || {
            redactor.collect_sensitive_values(text, &mut secrets)
        });
    }
    let placeholders =
        redactor.derive_placeholders(secrets, request.cache_salt.as_deref().unwrap_or_default())?;
    let has_secret = |text: &str| placeholders.redact(text) != text;
    let unreadable_files =
        request.original.as_mut().map_or(0, |it| Arc::make_mut(it).inline_attachments(&has_secret));
    if !placeholders.is_empty() {
        request.estimated_prompt_tokens = None;
        request.for_each_outbound_text_mut(&mut |_, text| *text = placeholders.redact(text));
    }
    Ok((placeholders, unreadable_files))
}

type BackendOutcome = Result<Result<GenerationResult, BackendError>, CallError>;

impl EgressRedactionState<'_> {
    /// Runs `generate` and restores the redacted values in its chunks and its result.
    pub(super) async fn generate_and_unredact<F: Future<Output = BackendOutcome>>(
        &mut self,
        chunks: Option<mpsc::Sender<AnswerChunk>>,
        generate: impl FnOnce(Option<mpsc::Sender<AnswerChunk>>) -> F,
    ) -> BackendOutcome {
        let mut outcome = match (&self.placeholders, chunks) {
            (Some(placeholders), Some(chunks)) => {
                let (sender, redacted) = mpsc::channel(1);
                let (outcome, remainder) = tokio::join!(
                    generate(Some(sender)),
                    self.unredact_stream(placeholders, redacted, &chunks)
                );
                // After a failure the held-back text is dropped, so that a continuation writes the whole placeholder
                // again.
                if let (Ok(Ok(_)), Some(remainder)) = (&outcome, remainder) {
                    let _ = chunks.send(remainder).await;
                }
                outcome
            }
            (_, chunks) => generate(chunks).await,
        };
        if let Ok(Ok(generated)) = &mut outcome {
            self.egress.sha256 = generated.sent_sha256.take();
            self.egress.response_sha256 = generated.forwarded.as_ref().map(|it| it.sha256.clone());
            self.restore_redacted_values(generated);
        }
        outcome
    }

    /// Forwards chunks with redaction placeholders replaced by the original values. Returns the text still held back as
    /// the possible start of a placeholder.
    async fn unredact_stream(
        &self,
        placeholders: &RedactionPlaceholderMap,
        mut redacted: mpsc::Receiver<AnswerChunk>,
        chunks: &mpsc::Sender<AnswerChunk>,
    ) -> Option<AnswerChunk> {
        let (mut buffer, mut buffer_is_text) = (String::new(), true);
        let to_chunk = |text: String, is_text: bool| {
            (!text.is_empty()).then(|| {
                if is_text { AnswerChunk::Text(text) } else { AnswerChunk::Reasoning(text) }
            })
        };
        while let Some(chunk) = redacted.recv().await {
            let (text, is_text) = match chunk {
                AnswerChunk::Text(text) => (text, true),
                AnswerChunk::Reasoning(text) if !self.is_reasoning_signed => (text, false),
                AnswerChunk::Event(mut event) => {
                    if event.kind == EventKind::Boundary
                        && let Some(rest) = to_chunk(take(&mut buffer), buffer_is_text)
                    {
                        chunks.send(rest).await.ok()?;
                    }
                    visit_parts(&mut event.data, &mut |part| self.restore_part(placeholders, part));
                    chunks.send(AnswerChunk::Event(event)).await.ok()?;
                    continue;
                }
                other => {
                    chunks.send(other).await.ok()?;
                    continue;
                }
            };
            let flushed = if is_text == buffer_is_text {
                None
            } else {
                to_chunk(take(&mut buffer), buffer_is_text)
            };
            buffer_is_text = is_text;
            buffer.push_str(&text);
            let restored = to_chunk(
                placeholders.restore_secrets_in_stream(&mut buffer, is_text && self.is_json),
                is_text,
            );
            for chunk in flushed.into_iter().chain(restored) {
                chunks.send(chunk).await.ok()?;
            }
        }
        to_chunk(buffer, buffer_is_text)
    }

    fn restore_redacted_values(&mut self, generated: &mut GenerationResult) {
        let Some(placeholders) = &self.placeholders else { return };
        generated.text = placeholders.restore(&generated.text, self.is_json);
        if !self.is_reasoning_signed {
            generated.reasoning = placeholders.restore(&generated.reasoning, false);
        }
        for call in &mut generated.tool_calls {
            let mut arguments = Value::from(take(&mut call.arguments));
            let is_restored =
                restore_arguments(placeholders, self.restore_tools, &call.name, &mut arguments);
            self.egress.unrestored_calls += usize::from(!is_restored);
            call.arguments = arguments_text(&arguments);
        }
        if let Some(withheld) = generated.forwarded.as_mut().and_then(|it| it.withheld.as_mut()) {
            withheld.visit_parts(&mut |part| self.restore_part(placeholders, part));
        }
    }

    /// Restores the redacted values in a part of a provider's own events or response.
    fn restore_part(&self, placeholders: &RedactionPlaceholderMap, part: Part<'_>) {
        match part {
            Part::Text(text) => *text = placeholders.restore(text, self.is_json),
            Part::ToolCall { name, arguments, .. } => {
                restore_arguments(placeholders, self.restore_tools, name, arguments);
            }
            Part::Reasoning(_) | Part::Other(_) => {}
        }
    }
}

/// Restores the redacted values in the arguments of the tool `name`, if `allowed_tools` permits it. Returns `false` if
/// placeholders remain.
fn restore_arguments(
    placeholders: &RedactionPlaceholderMap,
    allowed_tools: &[String],
    name: &str,
    arguments: &mut Value,
) -> bool {
    let mut restored = arguments.clone();
    edit_arguments(&mut restored, &mut |_, text| *text = placeholders.restore(text, false));
    // Checked with the real values, which may contain line breaks.
    let call =
        ToolCall { id: String::new(), name: name.to_owned(), arguments: arguments_text(&restored) };
    if may_unredact_tool_arguments(&call, allowed_tools) {
        *arguments = restored;
        return true;
    }
    restored == *arguments
}

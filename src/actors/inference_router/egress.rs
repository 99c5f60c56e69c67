//! Requests to external backends: redacted on the way out, restored on the way back, and recorded in the envelope. See
//! ADRs 0023 and 0038.

use std::mem::take;
use std::sync::Arc;

use bizra_config::RedactionMode;
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::egress::{
    BLOCKED_CALL_NAME, blocked_call_reason, may_unredact_tool_arguments,
};
use bizra_domain::inference::tools::{StructuredOutputFormat, ToolCall};
use bizra_domain::inference::{AnswerChunk, BackendError, GenerationResult, InferenceRequest};
use bizra_domain::ledger::{OWNER_ACCOUNT, client_storage_id};
use bizra_domain::rate::ClientIdentity;
use bizra_domain::secrets::Redaction;
use bizra_gates::redaction::RedactionPlaceholderMap;
use bizra_proof::answer::EgressRecord;
use bizra_protocol::answer::{EventKind, Part, arguments_text, visit_parts};
use bizra_protocol::strings::edit_arguments;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tracing::warn;

use crate::actors::inference_router::{Backend, BackendAddr, NAME, RouterService, STEP_TIMEOUT};
use crate::messages::accounts::TokenBudgetHold;
use crate::messages::addr::{Addr, CallError, Deadline};
use crate::messages::secrets::{RestoredText, SecretsError, SecretsMsg, SecretsOwner};

/// In-flight request to an external backend, with the state needed to restore redacted values.
#[derive(Debug)]
pub(super) struct EgressRedactionState<'r> {
    pub(super) egress: EgressRecord,
    /// Set if a tool call has a placeholder, and the model cannot be asked to correct it.
    pub(super) unusable_call: Option<String>,
    /// `None` if redaction is off.
    placeholders: Option<RedactionPlaceholderMap>,
    /// `None` if redaction is off.
    record: Option<SentRecord<'r>>,
    /// The request before redaction.
    request: &'r InferenceRequest,
    restore_tools: &'r [String],
    /// Whether the answer's text is JSON.
    is_json: bool,
    /// Whether the reasoning may be signed, in which case the client must send it back unchanged.
    is_reasoning_signed: bool,
}

/// The secrets actor's record of a redacted request.
#[derive(Debug)]
struct SentRecord<'r> {
    secrets: &'r Addr<SecretsMsg>,
    owner: SecretsOwner,
    sequence: Option<u64>,
}

impl SentRecord<'_> {
    /// Takes the record back, so that the request's messages are redacted like new ones next time.
    async fn retract(&self) {
        if let Some(sequence) = self.sequence {
            warn_if_failed(
                self.secrets
                    .record_unsent(Deadline::after(STEP_TIMEOUT), self.owner.clone(), sequence)
                    .await,
            );
        }
    }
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

    /// Redacts `request`, the next call for the client's `whole_request`, if `backend` is external.
    ///
    /// # Errors
    /// If the request contains secrets in mode `refuse`, or cannot be redacted.
    pub(super) async fn redact_if_external<'r>(
        &'r self,
        backend: &Backend,
        mut request: Box<InferenceRequest>,
        whole_request: &'r InferenceRequest,
        hold: &TokenBudgetHold,
        deadline: Deadline,
    ) -> Result<(Box<InferenceRequest>, Option<EgressRedactionState<'r>>), BackendError> {
        let (name, config) = (backend.addr.name(), &self.pool.rules().redaction);
        // A node has guests only until it has accounts, and they are mostly the owner's own programs.
        let owner = || match hold.client {
            ClientIdentity::Anonymous => SecretsOwner(OWNER_ACCOUNT.to_owned()),
            client => SecretsOwner(client_storage_id(client, &hold.reservation.account)),
        };
        let deadline = deadline.capped_to_timeout(STEP_TIMEOUT);
        let Some(destination) = self.external_destination(backend, &request) else {
            // After a compaction, the conversation may move to a provider without the labels of its secrets.
            if let Some(secrets) = self.secrets.as_ref().filter(|_| self.may_leave_later(&request))
            {
                warn_if_failed(
                    secrets.observe(deadline, owner(), Arc::new((*request).clone())).await,
                );
            }
            return Ok((request, None));
        };
        let external_error = |reason: &str| BackendError::Unsupported {
            field: "external",
            reason: format!("{name} is external, and {reason}"),
        };
        request.is_outbound = true;
        let (mut placeholders, mut record, mut unreadable_files, mut exposed) = (None, None, 0, 0);
        if config.mode != RedactionMode::Allow {
            let secrets = self
                .secrets
                .as_ref()
                .ok_or_else(|| external_error("this node cannot redact secrets"))?;
            let redaction: Redaction;
            (request, redaction) = match secrets
                .redact(deadline, owner(), destination.clone(), request.into())
                .await
            {
                Ok(Ok(redacted)) => redacted,
                Ok(Err(SecretsError::Redaction(error))) => {
                    return Err(external_error(&format!("the request has {error}")));
                }
                // Neither the client nor the backend is at fault, and a retry may succeed.
                failure => {
                    warn_if_failed(failure);
                    return Err(BackendError::Busy { backend: "secrets".to_owned() });
                }
            };
            (unreadable_files, exposed) = (redaction.unreadable_files, redaction.exposed);
            placeholders = Some(redaction.placeholders);
            record = Some(SentRecord { secrets, owner: owner(), sequence: redaction.sequence });
        }
        let mut redaction_counts =
            placeholders.as_ref().map(RedactionPlaceholderMap::counts_by_kind).unwrap_or_default();
        redaction_counts
            .extend((unreadable_files > 0).then_some(("unreadable-file", unreadable_files)));
        if config.mode == RedactionMode::Refuse && !redaction_counts.is_empty() {
            if let Some(record) = &record {
                record.retract().await;
            }
            let kinds = redaction_counts.into_keys().collect::<Vec<_>>().join(", ");
            return Err(external_error(&format!(
                "the request contains secrets ({kinds}); remove them, or use a local model"
            )));
        }
        let outbound = EgressRedactionState {
            placeholders,
            record,
            unusable_call: None,
            request: whole_request,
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
                exposed,
                unrestored_calls: 0,
            },
            restore_tools: &config.restore_tools,
            is_json: request.kind() == InferenceRequestKind::Decision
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

    /// Whether a later turn of the conversation of `request` could go to an external backend, and be redacted.
    fn may_leave_later(&self, request: &InferenceRequest) -> bool {
        let rules = self.pool.rules();
        let has_external = !rules.external_members.is_empty()
            || rules.servers.values().any(|it| it.external_host.is_some())
            || self.model_lists.has_external_model();
        has_external
            && rules.redaction.mode != RedactionMode::Allow
            && request.kind() == InferenceRequestKind::Chat
            && !request.is_from_peer
    }
}

fn warn_if_failed<T>(outcome: Result<Result<T, SecretsError>, CallError>) {
    let error = match outcome {
        Ok(Ok(_)) => return,
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    warn!(actor = NAME, error, "a call of the secrets actor failed");
}

type BackendOutcome = Result<Result<GenerationResult, BackendError>, CallError>;

impl EgressRedactionState<'_> {
    /// Runs `generate` and restores the redacted values in its chunks and its result.
    pub(super) async fn generate_and_unredact<F: Future<Output = BackendOutcome>>(
        &mut self,
        chunks: Option<mpsc::Sender<AnswerChunk>>,
        generate: impl FnOnce(Option<mpsc::Sender<AnswerChunk>>) -> F,
    ) -> BackendOutcome {
        let mut outcome = match (self.placeholders.as_ref().filter(|it| !it.is_empty()), chunks) {
            (Some(placeholders), Some(chunks)) => {
                // As deep as the next, or chunks that arrive together would reach the client in separate writes.
                let (sender, redacted) = mpsc::channel(chunks.max_capacity());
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
            let restored = self.restore_redacted_values(generated);
            if let Some(SentRecord { secrets, owner, .. }) =
                self.record.as_ref().filter(|_| !restored.is_empty())
            {
                warn_if_failed(
                    secrets
                        .remember_restored(Deadline::after(STEP_TIMEOUT), owner.clone(), restored)
                        .await,
                );
            }
        }
        let is_unsent = matches!(
            outcome,
            Err(CallError::Busy { .. })
                | Ok(Err(BackendError::Unreachable(_)
                    | BackendError::Unsupported { .. }
                    | BackendError::Busy { .. }))
        );
        if let Some(record) = self.record.as_ref().filter(|_| is_unsent) {
            record.retract().await;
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
                    visit_parts(&mut event.data, &mut |part| {
                        _ = self.restore_part(placeholders, part)
                    });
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

    /// Restores the redacted values in a complete answer. Returns the texts that got any.
    fn restore_redacted_values(&mut self, generated: &mut GenerationResult) -> Vec<RestoredText> {
        let mut restored = Vec::new();
        let Some(placeholders) = &self.placeholders else { return restored };
        let mut restore = |text: &mut String, is_json: bool| {
            let (new_text, ranges) = placeholders.restore_with_ranges(text, is_json);
            if !ranges.is_empty() {
                text.clone_from(&new_text);
                restored.push(RestoredText(new_text, ranges));
            }
        };
        restore(&mut generated.text, self.is_json);
        if !self.is_reasoning_signed {
            restore(&mut generated.reasoning, false);
        }
        for call in &mut generated.tool_calls {
            let mut arguments = Value::from(take(&mut call.arguments));
            match self.check_call(placeholders, &call.name, &arguments) {
                Ok(()) => edit_arguments(&mut arguments, &mut |_, text| restore(text, false)),
                Err(reason) => {
                    block_call(&mut call.name, &mut arguments, &reason);
                    self.egress.unrestored_calls += 1;
                    self.unusable_call =
                        self.request.has_repeated_blocked_calls().then_some(reason);
                }
            }
            call.arguments = arguments_text(&arguments);
        }
        let mut unusable_call = None;
        if let Some(withheld) = generated.forwarded.as_mut().and_then(|it| it.withheld.as_mut()) {
            withheld.visit_parts(&mut |part| {
                unusable_call = self.restore_part(placeholders, part).err().or(unusable_call.take())
            });
        }
        self.unusable_call = self.unusable_call.take().or(unusable_call);
        restored
    }

    /// Restores the redacted values in a part of a provider's own events or response.
    ///
    /// # Errors
    /// The reason why a call of a built-in tool is blocked. Such a call cannot be renamed.
    fn restore_part(
        &self,
        placeholders: &RedactionPlaceholderMap,
        part: Part<'_>,
    ) -> Result<(), String> {
        match part {
            Part::Text(text) => *text = placeholders.restore(text, self.is_json),
            Part::ToolCall { name, arguments, is_built_in, .. } => {
                match self.check_call(placeholders, name, arguments) {
                    Ok(()) => edit_arguments(arguments, &mut |_, text| {
                        *text = placeholders.restore(text, false)
                    }),
                    Err(reason) if is_built_in => return Err(reason),
                    Err(reason) => block_call(name, arguments, &reason),
                }
            }
            Part::Reasoning(_) | Part::Other(_) => {}
        }
        Ok(())
    }

    /// Checks that every placeholder in the `arguments` of the tool `name` can and may be restored. Otherwise the tool
    /// would use the placeholder as if it were the secret, and perhaps overwrite that.
    ///
    /// # Errors
    /// The rule, for the model.
    fn check_call(
        &self,
        placeholders: &RedactionPlaceholderMap,
        name: &str,
        arguments: &Value,
    ) -> Result<(), String> {
        let (mut restored, mut has_known, mut has_unknown) = (arguments.clone(), false, false);
        edit_arguments(&mut restored, &mut |_, text| {
            // A file may mention placeholders, as this project's do.
            has_unknown = has_unknown
                || placeholders
                    .unknown_in(text)
                    .take(1024)
                    .any(|it| !self.request.any_tool_result_has_word(it));
            let (new_text, ranges) = placeholders.restore_with_ranges(text, false);
            (*text, has_known) = (new_text, has_known || !ranges.is_empty());
        });
        // Checked with the real values, which may contain line breaks.
        let call = || ToolCall {
            id: String::new(),
            name: name.to_owned(),
            arguments: arguments_text(&restored),
        };
        match has_unknown || has_known && !may_unredact_tool_arguments(&call(), self.restore_tools)
        {
            true => Err(blocked_call_reason(name, !has_unknown)),
            false => Ok(()),
        }
    }
}

/// Turns a tool call into one that no client can run, and that tells the model why.
fn block_call(name: &mut String, arguments: &mut Value, reason: &str) {
    let replacement = json!({ "error": reason });
    *arguments = if arguments.is_string() { replacement.to_string().into() } else { replacement };
    BLOCKED_CALL_NAME.clone_into(name);
}

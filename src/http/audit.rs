//! Writes privileged calls to the audit log: once before they take effect, and again with their outcome.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::response::Response;
use bizra_domain::ledger::{INVITATION_PREFIX, KEY_PREFIX};
use bizra_domain::rate::ClientIdentity;
use bizra_proof::audit::{AuditEvent, AuditedApiCall};
use hyper::StatusCode;
use hyper::http::request::Parts;
use serde_json::{Map, Value, json};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::http::app::AppState;
use crate::http::auth::classify_caller_location;
use crate::http::error::ApiError;
use crate::http::request_id::RequestId;
use crate::http::server::PeerAddr;
use crate::messages::addr::Deadline;

/// Timeout for writing an audit record. The caller can retry.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// Longest time that a response waits for the record of its outcome, which is still written afterwards.
const OUTCOME_WAIT_MAX: Duration = Duration::from_millis(250);

/// Maximum lengths of the path and the change in a record, which keep it below the audit log's limit per line.
const PATH_CHARS_MAX: usize = 300;
const CHANGE_CHARS_MAX: usize = 1200;

/// Request fields that name a target or a change. Others are not recorded: they may hold a secret or a user's text, and
/// nothing can be erased from the audit log.
const RECORDED_FIELDS: &[&str] = &[
    "all",
    "allowed_members",
    "expires",
    "fallback_model",
    "fault",
    "id",
    "ids",
    "key",
    "kind",
    "member",
    "memory",
    "model",
    "models",
    "name",
    "networks",
    "never_external",
    "node_id",
    "on_loop",
    "preferences",
    "priority",
    "requests_per_minute",
    "tokens_per_conversation",
    "tokens_per_day",
    "usd_per_conversation",
    "usd_per_day",
    "usd_per_month",
];

/// Request extension in which the JSON extractor leaves the [`RECORDED_FIELDS`] of an audited call.
#[derive(Clone, Debug, Default)]
pub(super) struct AuditedChange(Arc<OnceLock<String>>);

impl AuditedChange {
    pub(super) fn record_body(&self, body: &[u8]) {
        let Ok(mut fields) = serde_json::from_slice::<Map<String, Value>>(body) else { return };
        // A URL may hold a password or a signed query.
        let is_url = |value: &Value| value.as_str().is_some_and(|it| it.contains("://"));
        fields.retain(|name, value| RECORDED_FIELDS.contains(&name.as_str()) && !is_url(value));
        if !fields.is_empty() {
            let _ = self.0.set(to_loggable(&Value::Object(fields).to_string(), CHANGE_CHARS_MAX));
        }
    }
}

/// Length of the owner's token. Keys and invitation codes are longer, and have a prefix.
const SECRET_CHARS: usize = 43;

/// Whether a word may be the owner's token, perhaps joined to other characters as in `Bearer%20TOKEN`. Digests have one
/// case, model names many separators, and peer ids a fixed start.
fn may_hold_token(word: &str) -> bool {
    let is_random = word.contains(char::is_uppercase)
        && word.contains(char::is_lowercase)
        && word.matches(['-', '_']).count() < 7
        && !word.starts_with("12D3Koo");
    word.len() == SECRET_CHARS || word.len() > SECRET_CHARS && is_random
}

/// Returns client input as printable ASCII, without any secret that was passed in place of a name. Only that word is
/// masked, or a caller could hide the rest of a change behind it.
fn to_loggable(text: &str, chars_max: usize) -> String {
    let is_word_char = |it: char| it.is_ascii_alphanumeric() || "-_".contains(it);
    let mut masked = String::new();
    for piece in text.split_inclusive(|it| !is_word_char(it)) {
        let word = piece.trim_end_matches(|it| !is_word_char(it));
        let has_prefix = [KEY_PREFIX, INVITATION_PREFIX].iter().any(|it| word.contains(it));
        let is_secret = may_hold_token(word) || has_prefix && word.len() > SECRET_CHARS / 2;
        masked.extend([if is_secret { "***" } else { word }, &piece[word.len()..]]);
    }
    let printable = |it: char| if it == ' ' || it.is_ascii_graphic() { it } else { '?' };
    masked.chars().take(chars_max).map(printable).collect()
}

/// A call that is in the audit log. If dropped without [`finish`](Self::finish), its outcome is recorded as unknown.
#[derive(Debug)]
pub(super) struct AuditedCall {
    change: AuditedChange,
    outcome: oneshot::Sender<String>,
    outcome_write: JoinHandle<()>,
}

impl AuditedCall {
    /// Writes the call to the audit log. The call may proceed only if this succeeds.
    ///
    /// # Errors
    /// 503 if the record cannot be written, unless the call revokes an API key, which must work on a full disk.
    pub(super) async fn begin(
        app: &AppState,
        client: ClientIdentity,
        request: &mut Parts,
    ) -> Result<Self, ApiError> {
        let peer = request.extensions.get::<PeerAddr>().copied();
        let address = peer.map(|PeerAddr(address)| address.ip().to_canonical().to_string());
        let request_id = request.extensions.get::<RequestId>().map(RequestId::as_str);
        let call = AuditedApiCall {
            request_id: request_id.unwrap_or_default().to_owned(),
            method: request.method.to_string(),
            route: to_loggable(request.uri.path(), PATH_CHARS_MAX),
            peer: classify_caller_location(peer, &request.headers).as_str().to_owned(),
            address: address.unwrap_or_else(|| "unknown".to_owned()),
            caller: caller_name(app, client),
        };
        if let Err(reason) = record(app, AuditEvent::Call(call.clone())).await {
            if call.method != "DELETE" || !call.route.starts_with("/api/v1/keys/") {
                let error =
                    "failed to write the audit log, so the privileged call was not executed";
                return Err(
                    ApiError::unavailable("AUDIT_UNAVAILABLE", error).with_log_reason(reason)
                );
            }
            tracing::warn!(reason, "revoking an API key without an audit record");
        }
        let change = AuditedChange::default();
        request.extensions.insert(change.clone());
        let (outcome, ended) = oneshot::channel();
        let app = app.clone();
        let recorded = change.clone();
        let outcome_write = bizra_os::task::spawn(async move {
            let outcome = ended.await.unwrap_or_else(|_| "unknown: interrupted".to_owned());
            let change = recorded.0.get().cloned().unwrap_or_default();
            if let Err(reason) = record(&app, AuditEvent::Outcome { call, change, outcome }).await {
                tracing::warn!(reason, "failed to write the outcome of a call to the audit log");
            }
        });
        Ok(Self { change, outcome, outcome_write })
    }

    /// Names the target of a call whose path and body do not.
    pub(super) fn set_target(&self, name: &str) {
        let _ = self.change.0.set(json!({ "name": name }).to_string());
    }

    /// Records the outcome of the call: the status of its response, or its error.
    pub(super) async fn finish(self, outcome: Result<StatusCode, &ApiError>) {
        let _ = self.outcome.send(match outcome {
            Ok(status) => status.as_str().to_owned(),
            Err(error) => format!("{} {}", error.status().as_str(), error.code()),
        });
        let _ = tokio::time::timeout(OUTCOME_WAIT_MAX, self.outcome_write).await;
    }

    /// Like [`finish`](Self::finish), for the response of a handler.
    pub(super) async fn finish_with_response(self, response: Response) -> Response {
        let error = response.extensions().get::<ApiError>().cloned();
        let status = response.status();
        self.finish(error.as_ref().map_or(Ok(status), Err)).await;
        response
    }
}

fn caller_name(app: &AppState, client: ClientIdentity) -> String {
    match app.handles.accounts.lock_key_registry().key_for_client(client) {
        Some((account, key)) => format!("{}:{}", account.name, key.label),
        None if client.is_owner() => "owner".to_owned(),
        None => "anonymous".to_owned(),
    }
}

async fn record(app: &AppState, event: AuditEvent) -> Result<(), String> {
    match app.handles.audit.record(Deadline::after(RECORD_TIMEOUT), event).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_masked_also_when_joined_to_other_characters() {
        let token = format!("{}a", "Zq".repeat(21));
        for text in [format!("/Bearer%20{token}"), format!("\\n{token}"), format!("x{token}y")] {
            assert!(!to_loggable(&text, PATH_CHARS_MAX).contains(&token), "{text}");
        }
        for text in ["ab".repeat(32), "Qwen3-Coder-30B-A3B-Instruct-UD-Q4_K_XL-GGUF".to_owned()] {
            assert_eq!(to_loggable(&text, PATH_CHARS_MAX), text);
        }
    }
}

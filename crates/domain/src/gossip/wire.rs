//! Peer-to-peer wire messages: JSON frames over the [`MEMBERSHIP_PROTOCOL`], [`INFERENCE_PROTOCOL`] and
//! [`MODEL_COPY_PROTOCOL`] stream protocols.

use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use bizra_proof::digest::Digest;
use bizra_proof::identity::Signature;
use bizra_proof::question::Salt;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::gossip::roster::{RosterEntry, SignedPeerRecord};
use crate::inference::continuation::ModelAndEngineId;
use crate::inference::request::RawInferenceRequest;
use crate::inference::task::EncoderOutputVector;
use crate::inference::{BackendError, CAPABILITY_FIELDS, InferenceError, ModelInfo, TimeoutStage};
use crate::ledger::UsageReceipt;
use crate::model_store::Sha256;
use crate::model_store::index::ModelRecord;

/// Protocol id for joining and roster synchronization: one request, one response.
pub const MEMBERSHIP_PROTOCOL: &str = "/bizra/membership/2";

/// Protocol id for inference on a peer: one request, then a stream of chunks.
pub const INFERENCE_PROTOCOL: &str = "/bizra/inference/2";

/// Heartbeat interval while a node serves a peer's request.
pub const INFERENCE_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);

/// Protocol id for copying a model from a peer: a [`ModelCopyRequest`], then a stream of [`ModelCopyChunk`]s.
pub const MODEL_COPY_PROTOCOL: &str = "/bizra/copy/1";

/// Prefix that identifies an encoded invitation and its format version.
const INVITATION_PREFIX: &str = "bizra1_";

/// An invitation to join a federation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// Peer id of the inviter.
    #[serde(rename = "p")]
    pub peer_id: String,
    /// Addresses of the inviter.
    #[serde(rename = "a")]
    pub addresses: Vec<String>,
    /// Secret that authorizes the join: 32 hex digits.
    #[serde(rename = "s")]
    pub secret: String,
    /// Expiry, in Unix milliseconds.
    #[serde(rename = "e")]
    pub expires_ms: i64,
    /// Id of the genesis document, if the federation has one. The joining node accepts no other genesis document.
    #[serde(rename = "g", default, skip_serializing_if = "Option::is_none")]
    pub genesis: Option<Digest>,
}

impl Invitation {
    /// Encodes the invitation as one line without spaces: the prefix, then JSON in base64url.
    pub fn to_base64url_line(&self) -> String {
        let json = serde_json::to_vec(self).unwrap_or_default();
        format!("{INVITATION_PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(json))
    }

    /// Parses an invitation encoded by [`Invitation::to_base64url_line`], ignoring text before it such as `bizra join`;
    /// `None` if it is invalid.
    pub fn from_base64url_line(line: &str) -> Option<Self> {
        let (_, text) = line.trim().rsplit_once(INVITATION_PREFIX)?;
        serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(text).ok()?).ok()
    }
}

/// Request of the membership protocol.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum MembershipRequest {
    /// Asks to join the federation.
    Join {
        /// Secret from the invitation.
        secret: String,
        /// Peer record of the joining node.
        record: SignedPeerRecord,
    },
    /// Asks for the peer's state, and for its roster if that differs.
    Sync {
        /// Digest of the sender's roster.
        digest: String,
    },
    /// Announces that the sender leaves the federation.
    Leave {
        /// Signed record of the sender's departure, which the receiver can forward to other members.
        entry: Box<RosterEntry>,
    },
    /// Notifies the receiver that it was removed from the federation.
    Removed,
    /// Asks the receiver to countersign a usage receipt for the inference requests that it served for the sender.
    Acknowledge {
        /// The receipt, signed by the sender.
        receipt: Box<UsageReceipt>,
    },
}

/// Response of the membership protocol.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum MembershipResponse {
    /// Acknowledges a join or leave request. Also sent to a former member, to inform it that its membership has ended.
    Done {
        /// Roster entries of all current and former federation members.
        ///
        /// A requester that is no longer a member gets only its own entry, whose version shows whether it was removed
        /// or has rejoined since. If it was removed because its inviter was, it gets the entries of all former members.
        members: Vec<RosterEntry>,
    },
    /// State of the responding node.
    State(PeerReportedState),
    /// The responding node has countersigned and stored the usage receipt.
    Countersigned {
        /// The responding node's signature over the usage receipt.
        signature: Signature,
    },
    /// The request was refused.
    Refused {
        /// Human-readable reason for the refusal.
        reason: String,
    },
}

/// Self-reported state of a peer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PeerReportedState {
    /// The peer's roster, if it differs from the requester's.
    pub members: Option<Vec<RosterEntry>>,
    /// Software version of the peer.
    pub agent_version: String,
    /// The peer's clock, in Unix milliseconds.
    pub clock_ms: i64,
    /// Models that the peer serves to others.
    pub models: Vec<SharedModel>,
    /// The requester's address as the peer observes it, as a multiaddr; `None` over a relay.
    pub observed_address: Option<String>,
}

/// A model that a node serves to its peers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SharedModel {
    /// Model name on that node.
    pub name: String,
    /// Parameter count, if known.
    pub parameters: Option<u64>,
    /// Quantization of the weights, if known.
    pub quantization: Option<String>,
    /// Context length in tokens, if known.
    pub context_length: Option<usize>,
    /// Whether the model is loaded in memory.
    pub is_loaded: bool,
    /// Whether the model supports tool calls.
    pub supports_tools: bool,
    /// Request kinds that the model supports, such as `chat` or `embedding`. Kept as strings, so that a new kind
    /// needs no new protocol version.
    pub request_kinds: Vec<String>,
}

impl From<ModelInfo> for SharedModel {
    fn from(model: ModelInfo) -> Self {
        let ModelInfo { name, parameters, quantization, context_length, is_loaded, .. } = model;
        let supports_tools = model.supports_tools;
        let request_kinds =
            model.request_kinds.iter().map(|kind| kind.as_str().to_owned()).collect();
        Self {
            name,
            parameters,
            quantization,
            context_length,
            is_loaded,
            supports_tools,
            request_kinds,
        }
    }
}

/// An inference request sent to a peer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PeerInferenceRequest {
    /// Id that the peer must put in the signed envelope of its answer. The requester picks 32 random hex digits, so
    /// that the peer cannot pass off an older signed answer as new.
    pub envelope_id: String,
    /// The inference request.
    pub request: RawInferenceRequest,
    /// The requester's timeout, in milliseconds.
    pub wait_ms: u64,
    /// Whether to stream the text as it is generated.
    pub is_streamed: bool,
    /// Random salt that the peer uses when hashing the prompt for the answer's signed envelope (`prompt_hash`).
    pub salt: Salt,
}

/// A frame of the response stream to a [`PeerInferenceRequest`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerInferenceChunk {
    /// The next chunk of answer text. An empty string only signals progress, while the model processes the prompt
    /// or generates a tool call.
    Text(String),
    /// The next chunk of reasoning.
    Reasoning(String),
    /// Identifies the model and inference engine that produce the following chunks.
    Producer(ModelAndEngineId),
    /// Keep-alive message, sent every [`INFERENCE_HEARTBEAT_INTERVAL`] whether or not the model makes progress.
    Heartbeat,
    /// The next batch of embeddings or rerank scores. They are sent in this frame because the signed envelope that ends
    /// the stream holds only their digest.
    Vectors(Vec<EncoderOutputVector>),
    /// Final frame: the signed envelope, which contains the whole answer.
    Envelope(Value),
    /// Final frame: the request failed.
    Failed(PeerInferenceFailure),
}

/// A request to copy an installed model from a peer: its metadata or one of its files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ModelCopyRequest {
    /// Requests the metadata of the installed model with this name.
    Record(String),
    /// Requests a file of an installed model.
    File {
        /// Digest of the file.
        sha256: Sha256,
        /// Byte offset at which to start.
        offset: u64,
    },
}

/// A frame of the response stream to a [`ModelCopyRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ModelCopyChunk {
    /// Metadata of the requested model.
    Record(Box<ModelRecord>),
    /// The next bytes of the model file, in standard base64; empty at the end.
    Data(String),
    /// The peer refuses to send the model, for this reason.
    Refused(String),
}

/// Failure of an inference request on a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "code", rename_all = "snake_case")]
pub enum PeerInferenceFailure {
    /// The peer is at capacity.
    Busy {
        /// Delay before a retry, in milliseconds.
        wait_ms: u64,
    },
    /// The peer has no working model, or does not share it.
    Unavailable {
        /// Human-readable reason.
        reason: String,
    },
    /// None of the peer's models has a capability that the request needs.
    Unsupported {
        /// The request field that needs the capability.
        field: String,
        /// Human-readable reason.
        reason: String,
    },
    /// The prompt leaves no space for an answer in the context window.
    TooLong {
        /// Number of prompt tokens.
        tokens: usize,
        /// Context length, in tokens.
        context: usize,
    },
    /// The request is invalid, or the peer's gates rejected it.
    Rejected {
        /// Human-readable reason.
        reason: String,
    },
    /// The request timed out.
    Timeout,
    /// Any other failure.
    Failed {
        /// Human-readable reason.
        reason: String,
    },
}

impl From<InferenceError> for PeerInferenceFailure {
    fn from(error: InferenceError) -> Self {
        let reason = error.to_string();
        match error {
            InferenceError::Busy { wait } => {
                Self::Busy { wait_ms: u64::try_from(wait.as_millis()).unwrap_or(u64::MAX) }
            }
            InferenceError::Unavailable(_)
            | InferenceError::OutOfService { .. }
            | InferenceError::PoolUnavailable(_)
            | InferenceError::UnknownModel { .. }
            | InferenceError::DiskFull(_) => Self::Unavailable { reason },
            InferenceError::Unsupported { field, .. } => {
                Self::Unsupported { field: field.to_owned(), reason }
            }
            InferenceError::TooLong { tokens, context } => Self::TooLong { tokens, context },
            InferenceError::Rejected(_)
            | InferenceError::Stopped(_)
            | InferenceError::Refused { .. } => Self::Rejected { reason },
            InferenceError::Provider(error) if error.is_caused_by_request() => {
                Self::Rejected { reason }
            }
            InferenceError::Provider(error) if error.is_transient() => {
                let wait = error.retry_after.unwrap_or(Duration::from_secs(1));
                Self::Busy { wait_ms: u64::try_from(wait.as_millis()).unwrap_or(u64::MAX) }
            }
            InferenceError::Provider(_) => Self::Unavailable { reason },
            InferenceError::Denied(_) => Self::Unavailable {
                reason: format!(
                    "the peer applies API key limits to this node (its owner can change them with bizra keys): {reason}"
                ),
            },
            InferenceError::Timeout | InferenceError::Stalled(_) => Self::Timeout,
            InferenceError::Cancelled
            | InferenceError::Format(_)
            | InferenceError::PeerFailed(_)
            | InferenceError::Interrupted { .. }
            | InferenceError::Failed(_) => Self::Failed { reason },
        }
    }
}

impl PeerInferenceFailure {
    /// Converts the failure into the error type that the router handles for every backend.
    pub fn into_backend_error(self, backend: &str) -> BackendError {
        let backend = backend.to_owned();
        match self {
            Self::Busy { wait_ms } => {
                let retry_after = Some(Duration::from_millis(wait_ms));
                // Status 429 marks a healthy but busy server, so the circuit breaker ignores it.
                BackendError::RetryableStatus { backend, status: 429, retry_after }
            }
            Self::Unavailable { reason } => BackendError::Unavailable(reason),
            Self::Unsupported { field, reason } => {
                let known = CAPABILITY_FIELDS.into_iter().find(|known| *known == field);
                BackendError::Unsupported { field: known.unwrap_or("model"), reason }
            }
            Self::TooLong { tokens, context } => BackendError::TooLong { tokens, context },
            Self::Rejected { reason } => BackendError::Rejected { backend, status: 422, reason },
            Self::Timeout => BackendError::Timeout { backend, stage: TimeoutStage::Total },
            Self::Failed { reason } => BackendError::Disconnected { backend, reason },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inference::conversation::ChatMessage;
    use crate::inference::request::RequestLimits;
    use crate::inference::task::Task;
    use crate::inference::tools::{StructuredOutputFormat, Tool, ToolChoice};

    #[test]
    fn invitation_round_trips_with_or_without_the_join_command() {
        let invitation = Invitation {
            genesis: None,
            peer_id: "12D3KooWK99VoVxNE7XzyBwXEzW7xhK7Gpv85r9F3V3fyKSUKPH5".to_owned(),
            addresses: vec!["/ip4/192.0.2.1/tcp/7946".to_owned()],
            secret: "ab".repeat(16),
            expires_ms: 1,
        };
        let line = invitation.to_base64url_line();
        assert!(!line.contains(char::is_whitespace) && line.len() < 300, "{line}");
        for text in [line.clone(), format!("  bizra join {line}\n")] {
            assert_eq!(Invitation::from_base64url_line(&text), Some(invitation.clone()));
        }
        for other in ["", "bizra1_", "bizra1_e30", "hello", &line[..line.len() - 4]] {
            assert_eq!(Invitation::from_base64url_line(other), None, "{other}");
        }
    }

    #[test]
    fn inference_request_round_trips_between_peers() {
        let tool = Tool {
            name: "add".into(),
            description: None,
            parameters: serde_json::json!({}),
            is_strict: false,
        };
        let raw = RawInferenceRequest {
            task: Task::Chat(vec![
                ChatMessage::system("be brief"),
                ChatMessage::user("what?"),
                ChatMessage::assistant("that."),
                ChatMessage::user("why?"),
            ]),
            tools: vec![tool],
            tool_choice: ToolChoice::Named("add".into()),
            format: Some(StructuredOutputFormat::JsonObject),
            temperature: Some(0.5),
            seed: Some(7),
            stop: vec!["\n".into()],
            ..RawInferenceRequest::default()
        };
        let request = raw.validate(&RequestLimits::default()).unwrap();
        let sent = serde_json::to_string(&RawInferenceRequest::from(&request)).unwrap();
        let received: RawInferenceRequest = serde_json::from_str(&sent).unwrap();
        assert_eq!(received.validate(&RequestLimits::default()), Ok(request));
    }
}

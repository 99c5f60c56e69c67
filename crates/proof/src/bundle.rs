//! Bundle: one file with a question, its answer and everything that is needed to verify both offline.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::answer::{AnswerPayload, ConversationChainLink};
use crate::envelope::VerifiedEnvelope;
use crate::identity::PublicKey;
use crate::question::{Question, Salt};
use crate::rotation::KeyRotation;

/// Maximum size in bytes of a proof bundle file, for one answer or a whole conversation. Twice the maximum request
/// size.
pub const BUNDLE_BYTES_MAX: usize = 64 << 20;

/// A model's answer with everything needed to verify it offline: its signed record (envelope), prompt and transparency
/// log proof. [`verify`](crate::envelope::verify()) checks that all parts belong to the envelope.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[schema(description = "An answer with its question and its proofs, for offline verification.")]
#[schema(as = Bundle)]
pub struct ProofBundle {
    /// Everything that the model read (messages, tools, required format); `None` if the bundle does not disclose it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub question: Option<Question>,
    /// Salt of the envelope's `prompt_hash`; omitted whenever `question` is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub salt: Option<Salt>,
    /// The model's reasoning, of which the envelope has only the hash.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reasoning: String,
    /// Text of the answer; omitted if the envelope is not that of an answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// The signed envelope.
    #[schema(value_type = Object)]
    pub envelope: Value,
    /// Proof that the envelope is in the node's transparency log (C2SP tlog-proof), with any cosignatures.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_proof: Option<String>,
    /// Records of the key rotations since the envelope was signed, oldest first. The newest key signs the transparency
    /// log.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<Object>)]
    pub key_rotations: Vec<Value>,
}

impl ProofBundle {
    /// Returns the public key that signed the envelope, followed by each key that verifiably replaced it according to
    /// `key_rotations`.
    pub fn signing_keys(&self) -> Vec<PublicKey> {
        let signer =
            self.envelope["public_key"].as_str().and_then(|it| PublicKey::from_hex(it).ok());
        let mut records = self.key_rotations.iter();
        std::iter::successors(signer, |key| {
            let rotation = KeyRotation::from_json(records.next()?).ok()?;
            (rotation.old_key() == key).then(|| *rotation.new_key())
        })
        .collect()
    }
}

/// Checks that `turns` are consecutive answers of one node in one conversation, starting with its first answer. Answers
/// removed from the end cannot be detected, since nothing refers to them.
///
/// If `are_signers_trusted`, the caller has checked every signer, and they may differ, as those of replicas do. Otherwise anybody
/// could append a turn.
///
/// # Errors
/// A description of the first gap.
pub fn verify_conversation_chain(
    turns: &[(VerifiedEnvelope, ProofBundle)],
    are_signers_trusted: bool,
) -> Result<(), String> {
    let mut expected: Option<ConversationChainLink> = None;
    let keys = turns.first().map(|(_, bundle)| bundle.signing_keys()).unwrap_or_default();
    for (number, (envelope, _)) in (1..).zip(turns) {
        let payload = envelope.payload.as_ref().and_then(|it| AnswerPayload::from_value(it).ok());
        let link = payload.and_then(|it| it.conversation);
        let link =
            link.ok_or_else(|| format!("answer {} is not part of a conversation", envelope.id))?;
        let expected_here =
            expected.unwrap_or_else(|| ConversationChainLink::for_next_turn(&link.id, None));
        if link.id != expected_here.id
            || !(are_signers_trusted || keys.contains(&envelope.public_key))
        {
            return Err(format!(
                "answer {} has a different conversation id or signing key than the first answer; if replicas have answered, name their keys with --signer",
                envelope.id
            ));
        }
        if link.turn != number {
            return Err(format!(
                "conversation turn {number} is missing: found turn {} instead",
                link.turn
            ));
        }
        if link != expected_here {
            return Err(format!(
                "turn {number} does not follow the preceding conversation turn: hash mismatch"
            ));
        }
        let previous = Some(envelope.content_hash.to_hex());
        expected = Some(ConversationChainLink { turn: number + 1, previous, ..link });
    }
    expected.map(drop).ok_or_else(|| "the conversation has no turns".to_owned())
}

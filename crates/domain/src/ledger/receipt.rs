//! Usage receipts between two members, signed by both.
//!
//! Receipts are cumulative, so the latest supersedes all others and losing one is harmless.

use bizra_proof::identity::{NodeKey, PublicKey, Signature, SignaturePurpose};
use bizra_proof::json::INTEGER_MAX;
use serde::{Deserialize, Serialize};

use super::UsageCounters;

/// Signed statement of the total inference usage that one federation member has served for another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageReceipt {
    /// The member that served the requests.
    pub provider: PublicKey,
    /// The member that sent the requests.
    pub consumer: PublicKey,
    /// Total usage so far.
    pub usage: UsageCounters,
    /// Consumer's signature over both public keys (provider first) and the five `usage` counters, separated by spaces.
    pub consumer_signature: Signature,
    /// Serving member's signature over the text that the consumer signed; `None` until it is countersigned.
    pub provider_signature: Option<Signature>,
}

fn receipt_signing_bytes(
    provider: PublicKey,
    consumer: PublicKey,
    usage: UsageCounters,
) -> Vec<u8> {
    format!("{provider} {consumer} {}", usage.to_counter_array().map(|it| it.to_string()).join(" "))
        .into_bytes()
}

impl UsageReceipt {
    /// Creates a receipt in which the consumer `key` acknowledges its total usage of `provider`.
    pub fn sign_as_consumer(key: &NodeKey, provider: PublicKey, usage: UsageCounters) -> Self {
        let consumer = *key.public_key();
        let consumer_signature = key
            .sign(SignaturePurpose::Usage, &receipt_signing_bytes(provider, consumer, usage))
            .signature;
        Self { provider, consumer, usage, consumer_signature, provider_signature: None }
    }

    /// Signs the usage receipt as the node that served the requests. Returns `None` if the signed receipt is invalid,
    /// or if any usage counter is lower than in `previous_total`.
    pub fn countersign(mut self, key: &NodeKey, previous_total: UsageCounters) -> Option<Self> {
        let signed = key.sign(
            SignaturePurpose::Usage,
            &receipt_signing_bytes(self.provider, self.consumer, self.usage),
        );
        self.provider_signature = Some(signed.signature);
        (self.is_valid() && self.usage.is_at_least(&previous_total)).then_some(self)
    }

    /// Whether two different members validly signed the receipt and its counters are in range.
    pub fn is_valid(&self) -> bool {
        let signing_bytes = receipt_signing_bytes(self.provider, self.consumer, self.usage);
        let is_signed_by = |key: PublicKey, signature| {
            key.verify(SignaturePurpose::Usage, &signing_bytes, &signature).is_ok()
        };
        self.provider != self.consumer
            && self.usage == self.usage.without_cost()
            && self
                .usage
                .to_counter_array()
                .iter()
                .all(|counter| (0..=INTEGER_MAX).contains(counter))
            && is_signed_by(self.consumer, self.consumer_signature)
            && self
                .provider_signature
                .is_some_and(|signature| is_signed_by(self.provider, signature))
    }
}

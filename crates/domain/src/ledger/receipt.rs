//! What one member has had of another, signed by both. A receipt states the total so far, so the last one replaces
//! all others and a lost one costs nothing.

use bizra_proof::identity::{KeyUse, NodeKey, PublicKey, Signature};
use bizra_proof::json::INTEGER_MAX;
use serde::{Deserialize, Serialize};

use super::Usage;

/// A total between two members, which are named by the keys of their transports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageReceipt {
    /// Who worked.
    pub provider: PublicKey,
    /// For whom.
    pub consumer: PublicKey,
    /// How much.
    pub usage: Usage,
    /// Over `PROVIDER CONSUMER` and the five numbers, with spaces between.
    pub consumer_signature: Signature,
    /// Over the same.
    pub provider_signature: Option<Signature>,
}

fn statement(provider: PublicKey, consumer: PublicKey, usage: Usage) -> Vec<u8> {
    format!("{provider} {consumer} {}", usage.parts().map(|it| it.to_string()).join(" "))
        .into_bytes()
}

impl UsageReceipt {
    /// Acknowledges what `key` has had of `provider`.
    pub fn acknowledge(key: &NodeKey, provider: PublicKey, usage: Usage) -> Self {
        let consumer = *key.public_key();
        let consumer_signature =
            key.sign(KeyUse::Usage, &statement(provider, consumer, usage)).signature;
        Self { provider, consumer, usage, consumer_signature, provider_signature: None }
    }

    /// Adds the provider's signature; `None` unless it then holds and takes back nothing of the total `before`.
    pub fn countersign(mut self, key: &NodeKey, before: Usage) -> Option<Self> {
        let signed = key.sign(KeyUse::Usage, &statement(self.provider, self.consumer, self.usage));
        self.provider_signature = Some(signed.signature);
        (self.is_valid() && self.usage.covers(&before)).then_some(self)
    }

    /// Whether two different members signed it.
    pub fn is_valid(&self) -> bool {
        let statement = statement(self.provider, self.consumer, self.usage);
        let holds =
            |key: PublicKey, signature| key.verify(KeyUse::Usage, &statement, &signature).is_ok();
        self.provider != self.consumer
            && self.usage.parts().iter().all(|part| (0..=INTEGER_MAX).contains(part))
            && holds(self.consumer, self.consumer_signature)
            && self.provider_signature.is_some_and(|signature| holds(self.provider, signature))
    }
}

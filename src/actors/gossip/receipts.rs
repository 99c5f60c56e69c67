//! Usage receipts, in which members sign for the work that they did for each other.

use std::sync::Arc;

use bizra_domain::gossip::roster::{SignedPeerRecord, public_key_from_peer_id};
use bizra_domain::gossip::wire::{MembershipRequest, MembershipResponse};
use bizra_domain::ledger::UsageReceipt;
use bizra_p2p::P2pNetwork;
use bizra_proof::identity::NodeKey;
use bizra_store::Store;

use crate::actors::gossip::members::{GossipService, send_membership_request};

impl GossipService {
    fn transport_key(&self) -> Option<Arc<NodeKey>> {
        self.actor.membership.borrow().as_ref().map(|membership| Arc::clone(&membership.key))
    }

    /// Sends a member a signed acknowledgement of the inference work that it has done for this node since the last one.
    /// Failures are retried in a later gossip round.
    pub(super) async fn send_usage_receipt(
        &self,
        network: &P2pNetwork,
        peer_record: &SignedPeerRecord,
    ) -> Option<()> {
        let (key, provider) =
            (self.transport_key()?, public_key_from_peer_id(&peer_record.peer_id)?);
        let own_key = *key.public_key();
        let read = move |store: &Store| {
            Ok((
                store.usage_provided_and_consumed(provider)?.1,
                store.usage_receipt(provider, own_key)?,
            ))
        };
        let (consumed, last_receipt) = self.actor.store.run_blocking(read).await.ok()?;
        if last_receipt.map(|it| it.usage).unwrap_or_default().is_at_least(&consumed) {
            return None;
        }
        let receipt = UsageReceipt::sign_as_consumer(&key, provider, consumed);
        let request = MembershipRequest::Acknowledge { receipt: Box::new(receipt.clone()) };
        let Ok(MembershipResponse::Countersigned { signature }) = send_membership_request(
            network,
            &peer_record.peer_id,
            &peer_record.addresses,
            &request,
        )
        .await
        else {
            return None;
        };
        let receipt = UsageReceipt { provider_signature: Some(signature), ..receipt };
        self.actor.store.save_usage_receipt(&receipt.is_valid().then_some(receipt)?).await.ok()
    }

    pub(super) async fn countersign_usage_receipt(
        &self,
        sender_peer_id: &str,
        receipt: UsageReceipt,
    ) -> Option<MembershipResponse> {
        self.roster().await.member(sender_peer_id)?;
        let consumer =
            public_key_from_peer_id(sender_peer_id).filter(|key| *key == receipt.consumer)?;
        // Serialized, so that a concurrent receipt for less usage is not written last.
        let (_receipt_guard, provider) = (self.receipt_lock.lock().await, receipt.provider);
        let last_receipt = self
            .actor
            .store
            .run_blocking(move |store| store.usage_receipt(provider, consumer))
            .await
            .ok()?;
        let receipt = receipt.countersign(
            &*self.transport_key()?,
            last_receipt.map(|it| it.usage).unwrap_or_default(),
        )?;
        self.actor.store.save_usage_receipt(&receipt).await.ok()?;
        Some(MembershipResponse::Countersigned { signature: receipt.provider_signature? })
    }
}

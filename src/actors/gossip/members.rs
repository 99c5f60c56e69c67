//! Membership state and the operations that change it: invite, join, leave and remove.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex as StdMutex, MutexGuard, PoisonError};
use std::time::Duration;

use bizra_domain::gossip::checks::PeerSpotCheckHistory;
use bizra_domain::gossip::roster::{
    ADDRESSES_MAX, MemberRole, Roster, RosterChange, RosterEntry, SignedPeerRecord,
    public_key_from_peer_id,
};
use bizra_domain::gossip::wire::{
    Invitation, MEMBERSHIP_PROTOCOL, MembershipRequest, MembershipResponse, PeerReportedState,
    SharedModel,
};
use bizra_domain::gossip::{
    FederationError, FederationMode, IssuedInvitation, NearbyNode, P2pNetworkSnapshot, Peer,
    PeerUnavailableReason,
};
use bizra_os::clock;
use bizra_p2p::membership::MembershipSnapshot;
use bizra_p2p::{P2pError, P2pNetwork, format_as_tcp_multiaddr};
use bizra_proof::bytes::{from_hex, to_hex};
use bizra_proof::digest::{Digest, domain_separated_digest};
use bizra_proof::id::NodeId;
use bizra_proof::identity::{NodeKey, SignaturePurpose, is_valid_identity_label};
use bizra_store::PersistedConsensusState;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::actor::ActorError;
use crate::actors::gossip::{GossipActor, NAME};
use crate::messages::addr::Deadline;
use crate::messages::event::{Event, FederationEvent};

/// Timeout for one request and response with another node.
pub(super) const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(4);

/// Timeout for calls to this node's own actors, such as signing and listing models.
pub(super) const LOCAL_CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of open invitations. A new one evicts the one that expires first.
const INVITATIONS_MAX: usize = 16;

/// Consecutive failed probes after which a member is reported as `dead`.
const DEAD_AFTER_FAILURES: u32 = 3;

/// Number of retries to bind the preferred port.
const BIND_RETRIES: usize = 5;
const BIND_BACKOFF: Duration = Duration::from_millis(50);

/// Persisted federation state.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct PersistedFederation {
    secret: TransportSecretKeyHex,
    pub(super) roster: Roster,
    invitations: Vec<OpenInvitation>,
    /// Results of answer spot checks, by peer id.
    #[serde(default)]
    pub(super) checks: BTreeMap<String, PeerSpotCheckHistory>,
    /// Port on which this node last listened for peers. Saved because the other members expect to reach it there.
    #[serde(default)]
    port: Option<BoundAndConfiguredPort>,
    /// Number that changes with each federation that this node belongs to, so that consensus state left from an earlier
    /// federation is ignored.
    #[serde(default)]
    term: u64,
    #[serde(default)]
    invited_to: Option<Digest>,
    /// Peer ids that this node has blocked.
    #[serde(default)]
    blocked: BTreeSet<String>,
    /// Display name that the owner gave this node.
    #[serde(default)]
    name: Option<String>,
}

/// Port that was actually bound, and the port that was configured at the time.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct BoundAndConfiguredPort {
    #[serde(rename = "taken")]
    bound: u16,
    configured: u16,
}

impl PersistedFederation {
    /// Revokes all open invitations, since a removed member may know them.
    pub(super) fn revoke_invitations(&mut self) {
        self.invitations.clear();
    }

    /// Returns the node's libp2p transport key, which signs entries of the member list.
    pub(super) fn transport_key(&self) -> Result<NodeKey, FederationError> {
        Ok(NodeKey::from_secret(&from_hex(&self.secret.0).map_err(unavailable_error)?))
    }

    /// Whether there are other members or unexpired invitations.
    fn needs_network(&self) -> bool {
        let now = clock::now_ms();
        self.roster.members().count() > 1 || self.invitations.iter().any(|it| it.expires_ms > now)
    }
}

/// Secret transport key in hex; empty until one is generated.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct TransportSecretKeyHex(String);

impl std::fmt::Debug for TransportSecretKeyHex {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TransportSecretKeyHex")
    }
}

/// Invitation as stored by the inviting node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct OpenInvitation {
    /// Digest of the secret. The secret itself is only in the invitation string.
    digest: String,
    expires_ms: i64,
    uses: u32,
    #[serde(default)]
    role: MemberRole,
}

/// Status of another federation member, as observed by this node's probes.
#[derive(Clone, Debug, Default)]
pub(super) struct MemberProbeStatus {
    /// Index of the router's backend slot that the member occupies.
    pub(super) slot: Option<usize>,
    pub(super) state: Option<PeerReportedState>,
    pub(super) last_seen_ms: u64,
    pub(super) rtt: Option<Duration>,
    pub(super) clock_ahead_ms: Option<i64>,
    /// Consecutive failed probes.
    pub(super) failures: u32,
    /// Cause of the last failed probe.
    pub(super) last_error: Option<(PeerUnavailableReason, String)>,
    /// Earliest time of the next probe.
    pub(super) next_probe_at: Option<Instant>,
    pub(super) is_probing: bool,
    pub(super) bad_answers: u64,
    /// Member's reputation score from 0 to 1.
    pub(super) reputation: Option<f64>,
    /// Reason why the member receives no requests, such as a low reputation or failed spot checks.
    pub(super) exclusion_reason: Option<String>,
}

/// State of the gossip actor, shared with its tasks and rebuilt on restart.
#[derive(Debug)]
pub(super) struct GossipService {
    pub(super) actor: GossipActor,
    /// In-memory copy of the persisted state, locked during updates.
    persisted: Mutex<PersistedFederation>,
    /// Lock that keeps the peer-to-peer network from being closed as unused while an invite or join is in progress.
    open_lock: Mutex<()>,
    /// Held while this node countersigns a member's usage receipt.
    pub(super) receipt_lock: Mutex<()>,
    pub(super) network: watch::Sender<Option<P2pNetwork>>,
    probe_statuses: StdMutex<HashMap<String, MemberProbeStatus>>,
    /// Models offered to other members.
    pub(super) shared_models: StdMutex<Vec<SharedModel>>,
    /// Limits concurrent inference requests from other members.
    pub(super) inference_permits: Semaphore,
    pub(super) round: AtomicU64,
    pub(super) rejected_count: AtomicU64,
}

pub(super) fn unavailable_error(error: impl std::fmt::Display) -> FederationError {
    FederationError::Unavailable(error.to_string())
}

fn now_ms() -> u64 {
    clock::now_unsigned_ms()
}

impl GossipService {
    /// Loads the persisted state, and opens the network if there are members or open invitations.
    pub(super) async fn from_persisted_state(actor: GossipActor) -> Result<Self, ActorError> {
        let stored = actor.store.run_blocking(|store| store.federation_state()).await?;
        let mut persisted: PersistedFederation = match stored {
            Some(json) => serde_json::from_slice(&json)?,
            None => PersistedFederation::default(),
        };
        persisted.roster.upgrade_stored_entries();
        let service = Self {
            inference_permits: Semaphore::new(actor.config.parallel),
            actor,
            persisted: Mutex::new(persisted.clone()),
            open_lock: Mutex::default(),
            receipt_lock: Mutex::default(),
            network: watch::Sender::new(None),
            probe_statuses: StdMutex::default(),
            shared_models: StdMutex::default(),
            round: AtomicU64::default(),
            rejected_count: AtomicU64::default(),
        };
        if persisted.needs_network() {
            service.open_network().await?;
            service.report_unreachable_members().await;
        }
        service.publish_membership_snapshot(&*service.persisted.lock().await);
        Ok(service)
    }

    /// Applies the peer block list and, if the membership snapshot changed, publishes it to other actors.
    fn publish_membership_snapshot(&self, federation: &PersistedFederation) {
        self.network
            .borrow()
            .iter()
            .for_each(|network| network.set_blocked_peers(federation.blocked.iter()));
        let snapshot = from_hex(&federation.secret.0).ok().map(|secret| MembershipSnapshot {
            epoch: federation.term,
            key: Arc::new(NodeKey::from_secret(&secret)),
            roster: federation.roster.clone(),
            invited_genesis_id: federation.invited_to,
            network: self.network.borrow().clone(),
        });
        self.actor
            .membership
            .send_if_modified(|current| std::mem::replace(current, snapshot) != *current);
    }

    /// Returns the persisted consensus state of the current federation.
    async fn load_consensus_state(&self) -> Result<PersistedConsensusState, FederationError> {
        let chain = self
            .actor
            .store
            .run_blocking(|store| store.consensus_state())
            .await
            .map_err(unavailable_error)?;
        let term = self.persisted.lock().await.term;
        Ok(if chain.term == term { chain } else { PersistedConsensusState::default() })
    }

    /// Returns a function that tells whether a peer id belongs to a consensus validator. Used to keep a single member
    /// from removing validators, which would let it disconnect everyone who could outvote it.
    pub(super) async fn load_validator_predicate(&self) -> impl Fn(&str) -> bool + use<> {
        let keys = self
            .load_consensus_state()
            .await
            .map(|chain| chain.state.map(|it| it.validator_keys()).unwrap_or_default());
        move |peer_id| {
            keys.as_ref().map_or(true, |keys| {
                public_key_from_peer_id(peer_id).is_some_and(|key| keys.contains(&key))
            })
        }
    }

    /// Tells the inference router which federation members may have models but are unreachable, so that it returns an
    /// error instead of answering with the built-in demo model.
    pub(super) async fn report_unreachable_members(&self) {
        let Some(own_peer_id) = self.network.borrow().as_ref().map(P2pNetwork::peer_id) else {
            return;
        };
        let PersistedFederation { roster, blocked, .. } = self.persisted.lock().await.clone();
        let statuses = self.lock_probe_statuses();
        let is_unreachable = |peer_record: &SignedPeerRecord| {
            let status = statuses.get(&peer_record.peer_id);
            match status.and_then(|status| Some((status.failures, status.state.as_ref()?))) {
                Some((failures, state)) => failures > 0 && !state.models.is_empty(),
                None => peer_record.peer_id != own_peer_id,
            }
        };
        let unreachable = roster.members().map(|member| &member.record).filter(|peer_record| {
            is_unreachable(peer_record) && !blocked.contains(&peer_record.peer_id)
        });
        if let Some(slot) = self.actor.peer_slots.first() {
            slot.set_unavailable_members(
                unreachable.map(|peer_record| peer_record.name.clone()).collect(),
            );
        }
    }

    /// Closes the network if there are no other members and no open invitations.
    pub(super) async fn try_close_network_if_unused(&self) {
        if let Ok(_open_guard) = self.open_lock.try_lock() {
            self.close_network_if_unused().await;
        }
    }

    async fn close_network_if_unused(&self) {
        let persisted = self.persisted.lock().await;
        if !persisted.needs_network() {
            self.network.send_replace(None);
            self.publish_membership_snapshot(&persisted);
        }
    }

    /// Returns the peer-to-peer network handle, starting the network if needed.
    async fn open_network(&self) -> Result<P2pNetwork, P2pError> {
        let mut persisted = self.persisted.lock().await;
        if let Some(network) = self.network.borrow().clone() {
            return Ok(network);
        }
        let to_p2p_error = |error: &dyn std::fmt::Display| {
            P2pError::Unreachable(PeerUnavailableReason::Other, error.to_string())
        };
        let mut secret = [0; 32];
        match from_hex(&persisted.secret.0) {
            Ok(stored) => secret = stored,
            Err(_) => getrandom::fill(&mut secret).map_err(|error| to_p2p_error(&error))?,
        }
        let (host, configured) = (self.actor.config.host, self.actor.config.port);
        let start = |port| P2pNetwork::start(&secret, host, port);
        // Reuse the last port, so that several nodes on one machine keep their known ports in any start order.
        let last = persisted.port.filter(|last| last.configured == configured);
        let preferred_port = last.map_or(configured, |last| last.bound);
        let mut result = start(preferred_port);
        for _ in 0..BIND_RETRIES {
            if result.is_ok() {
                break;
            }
            // After an actor restart, the old network may still hold the port.
            tokio::time::sleep(BIND_BACKOFF).await;
            result = start(preferred_port);
        }
        let network = result.or_else(|_| start(configured)).or_else(|error| {
            // The address is gossiped to members, so any port works.
            warn!(actor = NAME, %error, "failed to bind the configured port for peer connections; using a free port instead");
            start(0)
        })?;
        let port = Some(BoundAndConfiguredPort { bound: network.port(), configured });
        let updated = PersistedFederation {
            secret: TransportSecretKeyHex(to_hex(&secret)),
            port,
            ..persisted.clone()
        };
        if updated != *persisted {
            self.persist(&updated).await.map_err(|error| to_p2p_error(&error))?;
            *persisted = updated;
        }
        if self.actor.config.mdns {
            network.start_mdns();
        }
        network.set_blocked_peers(persisted.blocked.iter());
        self.network.send_replace(Some(network.clone()));
        Ok(network)
    }

    async fn persist(&self, federation: &PersistedFederation) -> Result<(), FederationError> {
        let json = serde_json::to_vec(federation).map_err(unavailable_error)?;
        self.actor.store.save_federation_state(json).await.map_err(unavailable_error)
    }

    /// Applies `edit` to the persisted state. The change takes effect only once it is durable.
    pub(super) async fn update_persisted_state<T>(
        &self,
        edit: impl FnOnce(&mut PersistedFederation) -> Result<T, FederationError>,
    ) -> Result<T, FederationError> {
        let mut persisted = self.persisted.lock().await;
        let mut updated = persisted.clone();
        let outcome = edit(&mut updated)?;
        if updated != *persisted {
            self.persist(&updated).await?;
            *persisted = updated;
        }
        self.publish_membership_snapshot(&persisted);
        Ok(outcome)
    }

    pub(super) async fn roster(&self) -> Roster {
        self.persisted.lock().await.roster.clone()
    }

    /// Returns the spot check results of one member.
    pub(super) async fn peer_spot_check_results(&self, peer_id: &str) -> PeerSpotCheckHistory {
        self.persisted.lock().await.checks.get(peer_id).cloned().unwrap_or_default()
    }

    /// Locks the observed status of the other members. Poisoning is ignored: each change leaves the map consistent.
    pub(super) fn lock_probe_statuses(&self) -> MutexGuard<'_, HashMap<String, MemberProbeStatus>> {
        self.probe_statuses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes every federation member from the inference router's backends, so that no request is routed to a member.
    pub(super) fn clear_peer_routing_entries(&self) {
        self.actor.peer_slots.iter().for_each(|slot| slot.set_current_peer(None));
        self.actor
            .peer_slots
            .iter()
            .take(1)
            .for_each(|slot| slot.set_unavailable_members(Vec::new()));
    }

    /// Returns the addresses that this node advertises.
    async fn advertised_addresses(&self, network: &P2pNetwork) -> Vec<String> {
        let advertised = self.actor.config.advertise.iter().map(format_as_tcp_multiaddr);
        advertised.chain(network.advertised_addresses().await).take(ADDRESSES_MAX).collect()
    }

    /// Returns this node's peer record (its keys, name and addresses), signed by the active identity key and the
    /// transport key. Reuses the record in the roster while it is still accurate.
    pub(super) async fn own_peer_record(
        &self,
        network: &P2pNetwork,
        deadline: Deadline,
    ) -> Result<SignedPeerRecord, FederationError> {
        let (peer_id, addresses) = (network.peer_id(), self.advertised_addresses(network).await);
        let identities = self.actor.identity.list(deadline).await.map_err(unavailable_error)?;
        let active = identities.iter().find(|it| it.is_active);
        let active = active.ok_or_else(|| unavailable_error("no identity is active"))?.public_key;
        let persisted = self.persisted.lock().await.clone();
        let existing = persisted.roster.member(&peer_id).map(|member| &member.record);
        let name =
            persisted.name.clone().unwrap_or_else(|| hostname_or_short_node_id(&active.node_id()));
        if let Some(peer_record) = existing
            && peer_record.public_key == active.to_hex()
            && peer_record.addresses == addresses
            && peer_record.name == name
        {
            return Ok(peer_record.clone());
        }
        let mut peer_record = SignedPeerRecord {
            public_key: active.to_hex(),
            peer_id,
            name,
            addresses,
            version: now_ms().max(existing.map_or(0, |peer_record| peer_record.version + 1)),
            signature: String::new(),
            transport_signature: String::new(),
        };
        let statement = Bytes::from(peer_record.signing_bytes().map_err(unavailable_error)?);
        peer_record.transport_signature = persisted
            .transport_key()?
            .sign(SignaturePurpose::Member, &statement)
            .signature
            .to_hex();
        let signed =
            self.actor.identity.sign(deadline, SignaturePurpose::Member, vec![statement]).await;
        let signed =
            signed.map_err(unavailable_error)?.map_err(unavailable_error)?.into_iter().next();
        let signed = signed.filter(|signed| signed.public_key == active);
        let signed = signed.ok_or_else(|| {
            unavailable_error(
                "the node's signing key changed while its peer record was being signed",
            )
        })?;
        peer_record.signature = signed.signature.to_hex();
        Ok(peer_record)
    }

    pub(super) async fn invite(
        &self,
        ttl_s: u32,
        uses_max: u32,
        role: MemberRole,
        deadline: Deadline,
    ) -> Result<IssuedInvitation, FederationError> {
        let _open_guard = self.open_lock.lock().await;
        let network = self.open_network().await.map_err(unavailable_error)?;
        let peer_record = self.own_peer_record(&network, deadline).await?;
        let mut secret = [0; 16];
        getrandom::fill(&mut secret).map_err(unavailable_error)?;
        let expires_ms = clock::now_ms() + i64::from(ttl_s) * 1000;
        let invitation = Invitation {
            peer_id: peer_record.peer_id.clone(),
            addresses: peer_record.addresses.clone(),
            secret: to_hex(&secret),
            expires_ms,
            genesis: self.load_consensus_state().await?.state.map(|chain| chain.federation),
        };
        let digest = domain_separated_digest(invitation.secret.as_bytes()).to_hex();
        self.update_persisted_state(|persisted| {
            if persisted.roster.is_admin(&peer_record.peer_id) {
                persisted.roster.update_peer_record(peer_record).map_err(unavailable_error)?;
            } else if persisted.roster.members().count() <= 1 {
                // This node is founding a federation or is its last member.
                let key = persisted.transport_key()?;
                persisted
                    .roster
                    .admit(peer_record, MemberRole::Admin, &key, now_ms())
                    .map_err(unavailable_error)?;
            } else {
                return Err(FederationError::NotAdmin);
            }
            persisted.invitations.retain(|it| it.expires_ms > clock::now_ms());
            persisted.invitations.sort_by_key(|it| it.expires_ms);
            while persisted.invitations.len() >= INVITATIONS_MAX {
                persisted.invitations.remove(0);
            }
            persisted.invitations.push(OpenInvitation { digest, expires_ms, uses: uses_max, role });
            Ok(())
        })
        .await?;
        Ok(IssuedInvitation { line: invitation.to_base64url_line(), expires_ms, uses: uses_max })
    }

    pub(super) async fn join(
        &self,
        invitation: &str,
        deadline: Deadline,
    ) -> Result<Vec<Peer>, FederationError> {
        let _open_guard = self.open_lock.lock().await;
        let result = self.try_join(invitation, deadline).await;
        if result.is_err() {
            self.close_network_if_unused().await;
        }
        result
    }

    async fn try_join(
        &self,
        invitation_line: &str,
        deadline: Deadline,
    ) -> Result<Vec<Peer>, FederationError> {
        let invitation = Invitation::from_base64url_line(invitation_line)
            .ok_or(FederationError::Invitation("the invitation is malformed or incomplete"))?;
        if invitation.expires_ms <= clock::now_ms() {
            return Err(FederationError::Invitation("the invitation has expired"));
        }
        if self.roster().await.members().count() > 1 {
            return Err(FederationError::AlreadyMember);
        }
        let network = self.open_network().await.map_err(unavailable_error)?;
        let peer_record = self.own_peer_record(&network, deadline).await?;
        let Invitation { peer_id, addresses, secret, .. } = &invitation;
        let request = MembershipRequest::Join { secret: secret.clone(), record: peer_record };
        let response = send_membership_request(&network, peer_id, addresses, &request).await;
        let members = match response.map_err(unavailable_error)? {
            MembershipResponse::Done { members } => members,
            MembershipResponse::Refused { reason } => {
                return Err(FederationError::JoinRefused(reason));
            }
            _ => return Err(unavailable_error("the other node sent an unexpected response")),
        };
        let own_peer_id = network.peer_id();
        let changes = self
            .update_persisted_state(|persisted| {
                let roster = Roster::from_join_response(members);
                let changes: Vec<_> =
                    roster.members().map(|it| RosterChange::Joined(it.record.clone())).collect();
                if roster.member(&own_peer_id).is_none() || roster.member(peer_id).is_none() {
                    return Err(unavailable_error("the other node sent no usable list of members"));
                }
                persisted.roster = roster;
                // This node issued its open invitations as the admin of its previous federation.
                persisted.revoke_invitations();
                (persisted.term, persisted.invited_to) = (persisted.term + 1, invitation.genesis);
                Ok(changes)
            })
            .await?;
        let is_own_join = |it: &RosterChange| matches!(it, RosterChange::Joined(peer_record) if peer_record.peer_id == own_peer_id);
        self.publish_roster_changes(changes.into_iter().filter(|it| !is_own_join(it)).collect());
        Ok(self.p2p_network_snapshot().await.peers)
    }

    pub(super) async fn leave(&self) -> Result<(), FederationError> {
        let network = self.network.borrow().clone();
        // A restored copy must not act on behalf of the original.
        if let Some(network) =
            network.filter(|_| self.actor.store.database_copy_detected_ms().is_none())
        {
            let (own_peer_id, mut persisted) =
                (network.peer_id(), self.persisted.lock().await.clone());
            let key = persisted.transport_key()?;
            let Some(entry) = persisted.roster.remove(&own_peer_id, &key, now_ms()) else {
                return self.reset_federation().await;
            };
            let leave = MembershipRequest::Leave { entry: Box::new(entry) };
            let notifications = persisted.roster.members().map(async |member| {
                // Offline members learn of it from the others.
                let peer_record = &member.record;
                let _ = send_membership_request(
                    &network,
                    &peer_record.peer_id,
                    &peer_record.addresses,
                    &leave,
                )
                .await;
            });
            futures_util::future::join_all(notifications).await;
        }
        self.reset_federation().await
    }

    /// Clears the federation state and closes the network.
    pub(super) async fn reset_federation(&self) -> Result<(), FederationError> {
        self.update_persisted_state(|persisted| {
            persisted.roster = Roster::default();
            persisted.invitations.clear();
            persisted.checks.clear();
            (persisted.term, persisted.invited_to) = (persisted.term + 1, None);
            Ok(())
        })
        .await?;
        self.clear_peer_routing_entries();
        self.lock_probe_statuses().clear();
        self.actor.meter.set_peer_count(0);
        self.network.send_replace(None);
        self.publish_membership_snapshot(&*self.persisted.lock().await);
        info!(actor = NAME, "this node has left the federation");
        Ok(())
    }

    /// Returns the member with this node id, and its peer id.
    async fn find_peer(&self, node_id: NodeId) -> Result<(Peer, String), FederationError> {
        let peers = self
            .p2p_network_snapshot()
            .await
            .peers
            .into_iter()
            .filter(|peer| peer.node_id == node_id.to_hex());
        // A machine restored from a backup appears twice; pick the entry that was seen least recently.
        let peer = peers
            .min_by_key(|peer| peer.last_seen)
            .ok_or_else(|| FederationError::UnknownMember(node_id.to_hex()))?;
        let peer_id = peer.peer_id.clone().unwrap_or_default();
        Ok((peer, peer_id))
    }

    pub(super) async fn remove_member(&self, node_id: NodeId) -> Result<Peer, FederationError> {
        let unknown_member = || FederationError::UnknownMember(node_id.to_hex());
        let (peer, peer_id) = self.find_peer(node_id).await?;
        let network = self.network.borrow().clone().ok_or_else(unknown_member)?;
        let is_validator = self.load_validator_predicate().await;
        if is_validator(&peer_id) {
            return Err(FederationError::Validator(format!("{:.8}", peer.node_id)));
        }
        let (removed, cascaded) = self
            .update_persisted_state(|persisted| {
                if !persisted.roster.is_admin(&network.peer_id()) {
                    return Err(FederationError::NotAdmin);
                }
                persisted.revoke_invitations();
                let key = persisted.transport_key()?;
                let removed =
                    persisted.roster.remove(&peer_id, &key, now_ms()).ok_or_else(unknown_member)?;
                Ok((removed, persisted.roster.cascade_removals_to_invitees(is_validator)))
            })
            .await?;
        let changes: Vec<_> =
            cascaded.into_iter().chain([RosterChange::Left(removed.record)]).collect();
        // An offline member learns of its removal at its next probe.
        let notifications = changes.iter().map(async |change| {
            if let RosterChange::Left(peer_record) = change {
                let _ = send_membership_request(
                    &network,
                    &peer_record.peer_id,
                    &peer_record.addresses,
                    &MembershipRequest::Removed,
                )
                .await;
            }
        });
        futures_util::future::join_all(notifications).await;
        self.publish_roster_changes(changes);
        Ok(peer)
    }

    /// Blocks or unblocks a federation member on this node only, which needs no admin role and no vote.
    pub(super) async fn set_member_blocked(
        &self,
        node_id: NodeId,
        is_blocked: bool,
    ) -> Result<Peer, FederationError> {
        let (peer, _) = self.find_peer(node_id).await?;
        let peer_ids = self.update_persisted_state(|persisted| {
            let peer_records = persisted
                .roster
                .members()
                .map(|it| &it.record)
                .filter(|it| self::node_id(it) == peer.node_id);
            let peer_ids: Vec<_> = peer_records.map(|it| it.peer_id.clone()).collect();
            persisted
                .blocked
                .retain(|it| !peer_ids.contains(it) && persisted.roster.entry(it).is_some());
            persisted.blocked.extend(peer_ids.iter().filter(|_| is_blocked).cloned());
            Ok(peer_ids)
        });
        for peer_id in peer_ids.await? {
            let slot = self.lock_probe_statuses().get_mut(&peer_id).and_then(|status| {
                status.next_probe_at = None;
                status.slot
            });
            if is_blocked {
                slot.into_iter()
                    .for_each(|slot| self.actor.peer_slots[slot].set_current_peer(None));
                self.network.borrow().iter().for_each(|network| network.disconnect(&peer_id));
            }
        }
        Ok(Peer { is_blocked, ..peer })
    }

    /// Sets this node's display name. The next gossip round signs a new member card (peer record) with that name.
    pub(super) async fn set_display_name(&self, name: String) -> Result<(), FederationError> {
        if !is_valid_identity_label(&name) {
            return Err(FederationError::InvalidName);
        }
        self.update_persisted_state(|persisted| {
            persisted.name = Some(name);
            Ok(())
        })
        .await
    }

    /// Admits a node that presents a valid invitation, and returns the roster for it.
    pub(super) async fn admit_invited_node(
        &self,
        from: &str,
        secret: &str,
        peer_record: SignedPeerRecord,
    ) -> Result<MembershipResponse, FederationError> {
        if peer_record.peer_id != from || peer_record.verify().is_err() {
            return Err(FederationError::JoinRefused(
                "the joining node's signed peer record is invalid or belongs to another peer"
                    .to_owned(),
            ));
        }

        let digest = domain_separated_digest(secret.as_bytes()).to_hex();
        let now = clock::now_ms();
        let (changes, members) = self
            .update_persisted_state(|persisted| {
                let key = persisted.transport_key()?;
                let invitation = persisted.invitations.iter_mut().find(|it| it.digest == digest);
                let invitation = invitation.filter(|it| it.uses > 0 && it.expires_ms > now);
                let Some(invitation) = invitation else {
                    // Retry by a node that was admitted but never received the response.
                    if persisted.roster.member(from).is_some() {
                        return Ok((Vec::new(), persisted.roster.entries()));
                    }
                    let reason =
                        "the invitation was used, has expired, or was not issued by this node";
                    return Err(FederationError::JoinRefused(reason.to_owned()));
                };
                invitation.uses -= 1;
                let joined = RosterChange::Joined(peer_record.clone());
                persisted
                    .roster
                    .admit(peer_record, invitation.role, &key, now_ms())
                    .map_err(unavailable_error)?;
                persisted.invitations.retain(|it| it.uses > 0);
                Ok((vec![joined], persisted.roster.entries()))
            })
            .await?;
        self.publish_roster_changes(changes);
        Ok(MembershipResponse::Done { members })
    }

    /// Publishes join and leave events, and removes departed members from routing.
    pub(super) fn publish_roster_changes(&self, changes: Vec<RosterChange>) {
        for change in changes {
            let (peer_record, has_joined) = match change {
                RosterChange::Joined(peer_record) => (peer_record, true),
                RosterChange::Left(peer_record) => (peer_record, false),
            };
            let node_id = node_id(&peer_record);
            let (name, peer_id) = (peer_record.name, peer_record.peer_id);
            if has_joined {
                info!(actor = NAME, node_id, name, "node joined the federation");
                self.lock_probe_statuses().entry(peer_id).or_default();
                self.publish_event(FederationEvent::Joined { node_id, name });
                continue;
            }
            info!(actor = NAME, node_id, name, "node left the federation");
            if let Some(slot) =
                self.lock_probe_statuses().remove(&peer_id).and_then(|status| status.slot)
            {
                self.actor.peer_slots[slot].set_current_peer(None);
            }
            if let Some(network) = &*self.network.borrow() {
                network.disconnect(&peer_id);
            }
            self.publish_event(FederationEvent::Left { node_id, name });
        }
    }

    pub(super) fn publish_event(&self, event: FederationEvent) {
        self.actor.events.publish(Event::Federation(event));
    }

    pub(super) async fn p2p_network_snapshot(&self) -> P2pNetworkSnapshot {
        let standalone = P2pNetworkSnapshot::standalone(self.actor.config.port);
        let network = self.network.borrow().clone();
        let Some(network) = network else {
            self.actor.meter.set_peer_count(0);
            return P2pNetworkSnapshot {
                name: self.persisted.lock().await.name.clone(),
                ..standalone
            };
        };
        let (own_peer_id, PersistedFederation { roster, checks, blocked, name, .. }) =
            (network.peer_id(), self.persisted.lock().await.clone());
        let statuses = self.lock_probe_statuses().clone();
        let (default_status, default_checks) =
            (MemberProbeStatus::default(), PeerSpotCheckHistory::default());
        let others = roster.members().filter(|member| member.record.peer_id != own_peer_id);
        let peers: Vec<Peer> = others
            .map(|member| {
                let status = statuses.get(&member.record.peer_id).unwrap_or(&default_status);
                let checks = checks.get(&member.record.peer_id).unwrap_or(&default_checks);
                let slot_name = |slot: usize| self.actor.peer_slots[slot].name().to_owned();
                let (peer_id, mut peer) =
                    (&member.record.peer_id, status.to_peer_summary(member, checks, slot_name));
                let inviter =
                    roster.entry(&member.signer_id).filter(|_| member.signer_id != *peer_id);
                peer.invited_by = inviter.map(|it| it.record.name.clone());
                peer.is_blocked = blocked.contains(peer_id);
                peer.is_relayed = network.is_relayed(peer_id);
                peer.address = network.peer_remote_address(peer_id).unwrap_or(peer.address);
                if let Some((note, close_reason)) =
                    peer.note.as_mut().zip(network.last_close_reason(peer_id))
                {
                    *note = format!("{note}; {close_reason}");
                }
                peer
            })
            .collect();
        self.actor.meter.set_peer_count(peers.len());
        let nearby = network.discovered_peers().into_iter().map(|(peer_id, addresses)| {
            let member = roster.member(&peer_id).map(|member| member.record.name.clone());
            NearbyNode { peer_id, addresses, member }
        });
        P2pNetworkSnapshot {
            nearby: nearby.collect(),
            mode: FederationMode::Federated,
            is_connected: network.is_running(),
            name: name
                .or_else(|| roster.member(&own_peer_id).map(|member| member.record.name.clone())),
            role: roster.member(&own_peer_id).map(role),
            peer_id: Some(own_peer_id),
            listen_addrs: self.advertised_addresses(&network).await,
            round: self.round.load(Ordering::Relaxed),
            rejected_messages: self.rejected_count.load(Ordering::Relaxed),
            peers,
            ..standalone
        }
    }
}

/// Sends one membership request to another node and returns its response.
pub(super) async fn send_membership_request(
    network: &P2pNetwork,
    peer_id: &str,
    addresses: &[String],
    request: &MembershipRequest,
) -> Result<MembershipResponse, P2pError> {
    let response = network.request(peer_id, addresses, MEMBERSHIP_PROTOCOL, request);
    let timeout_error = || {
        let reason = "the peer is connected but does not respond".to_owned();
        Err(P2pError::Unreachable(PeerUnavailableReason::Other, reason))
    };
    let response =
        tokio::time::timeout(EXCHANGE_TIMEOUT, response).await.unwrap_or_else(|_| timeout_error());
    response.map(|(response, _)| response)
}

/// Returns the node id derived from a peer record's public key; empty if the key is too short, which validation rules
/// out.
pub(super) fn node_id(peer_record: &SignedPeerRecord) -> String {
    peer_record.public_key.get(..32).unwrap_or_default().to_owned()
}

fn role(member: &RosterEntry) -> MemberRole {
    member.role.unwrap_or_default()
}

/// Returns the hostname, or the short node id if the hostname is not a valid label.
fn hostname_or_short_node_id(node_id: &NodeId) -> String {
    let name = bizra_os::machine::hostname();
    if is_valid_identity_label(&name) { name } else { node_id.short() }
}

impl MemberProbeStatus {
    fn to_peer_summary(
        &self,
        member: &RosterEntry,
        checks: &PeerSpotCheckHistory,
        slot_name: impl Fn(usize) -> String,
    ) -> Peer {
        let peer_record = &member.record;
        let state = match (self.failures, &self.state) {
            (0, Some(_)) => "alive",
            (failures, _) if failures >= DEAD_AFTER_FAILURES => "dead",
            _ => "suspect",
        };
        let reported = self.state.as_ref();
        let models = reported.map(|state| state.models.iter().map(|model| model.name.clone()));
        let is_routable = state == "alive" && self.exclusion_reason.is_none();
        let exclusion =
            self.exclusion_reason.clone().map(|reason| (PeerUnavailableReason::Distrusted, reason));
        let not_yet_seen = || {
            let reason =
                || (PeerUnavailableReason::Other, "the member has not responded yet".to_owned());
            self.state.is_none().then(reason)
        };
        let (unavailable_reason, note) =
            exclusion.or_else(|| self.last_error.clone()).or_else(not_yet_seen).unzip();
        Peer {
            node_id: node_id(peer_record),
            name: peer_record.name.clone(),
            peer_id: Some(peer_record.peer_id.clone()),
            role: role(member),
            invited_by: None,
            is_blocked: false,
            address: peer_record.addresses.first().cloned().unwrap_or_default(),
            state: state.to_owned(),
            last_seen: self.last_seen_ms,
            rtt_ms: self.rtt.map(|rtt| (rtt.as_secs_f64() * 1e6).round() / 1e3),
            agent_version: reported.map(|state| state.agent_version.clone()),
            score: self.reputation,
            bad_answers: self.bad_answers,
            checked_answers: checks.checked,
            mismatched_answers: checks.mismatched,
            evidence: checks.evidence.as_ref().and_then(|it| serde_json::from_str(it).ok()),
            clock_ahead_ms: self.clock_ahead_ms,
            models: models.map(Iterator::collect).unwrap_or_default(),
            backend: self.slot.filter(|_| is_routable).map(slot_name),
            note,
            unavailable_reason,
            is_relayed: false,
        }
    }
}

//! Source and destination sides of agent migration, over one stream between two members. [`bizra_agents::registry`]
//! describes the protocol.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bizra_agents::agent::{Agent, AgentError};
use bizra_agents::permit::{AgentPermit, is_valid_signature};
use bizra_agents::registry::{
    AgentMigrationTarget, AgentRecord, AgentRegistry, AgentRegistryChanges, HOME,
};
use bizra_agents::turn::{CODE_BYTES_MAX, wasm_component_digest};
use bizra_domain::gossip::roster::SignedPeerRecord;
use bizra_p2p::{FrameStream, IncomingFrameStreams, P2pError, P2pNetwork};
use bizra_proof::id::NodeId;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use super::sandboxes::SandboxedComponent;
use super::{AgentRuntime, CALL_TIMEOUT, NAME, TICK, now_ms, unavailable_error};
use crate::actor::output_or_panic;

const PROTOCOL: &str = "/bizra/agents/1";

/// Maximum bytes of component code per frame.
const CHUNK_BYTES: usize = 1 << 20;

/// Maximum number of concurrent incoming migrations. Further streams are dropped, and their sources retry.
const INCOMING_MAX: usize = 8;

/// Timeout for another node to confirm that it killed an agent.
const KILL_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of kill requests for agents, received from peers, that this node remembers.
const KILL_REQUESTS_MAX: usize = 256;

/// Message from the node that sends a migrating agent to the node that receives it.
#[derive(Debug, Serialize, Deserialize)]
enum MigrationRequest {
    Offer(Box<Agent>),
    /// Base64 chunk of the agent's WebAssembly component. An empty chunk ends the transfer.
    Code(String),
    Commit,
    /// Asks the destination node whether it accepted a migrating agent, when its reply was lost. Holds the agent's
    /// signed permissions (permit), which identify it, and the number of the migration attempt.
    Ask(Box<AgentPermit>, u32),
    /// Asks the receiver to kill the agent with this id. Honored only if the sender is the node that launched it.
    Kill(String),
}

/// Reply from the node that receives a migrating agent.
#[derive(Debug, Serialize, Deserialize)]
enum MigrationResponse {
    NeedCode,
    Ready,
    Refused(String),
    /// Destination's final decision on the migration: its signature acknowledging the agent, or `None` if it did not
    /// accept it.
    Decided(Option<String>),
    /// Confirms a kill request: the agent no longer runs on the destination node.
    Gone,
}

fn protocol_violation_error() -> AgentError {
    unavailable_error("peer violated the agent migration protocol")
}

/// Methods for migrating an agent from this node to another.
impl AgentRuntime {
    fn network(&self) -> Result<P2pNetwork, AgentError> {
        match &*self.dependencies.membership.borrow() {
            Some(view) => view
                .network
                .clone()
                .ok_or_else(|| unavailable_error("this node's peer-to-peer network is closed")),
            None => Err(AgentError::Invalid(
                "this node is not in a federation; see: bizra invite".into(),
            )),
        }
    }

    /// Runs `work` until the peer-to-peer network is closed or replaced. Work that outlived it would keep its listen
    /// port bound.
    async fn run_until_network_changes<T>(
        &self,
        network: Option<&P2pNetwork>,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let mut membership_rx = self.dependencies.membership.subscribe();
        tokio::select! {
            output = work => Some(output),
            _ = membership_rx.wait_for(|view| view.as_ref().and_then(|it| it.network.as_ref()) != network) => None,
        }
    }

    /// Returns the single other member that matches `predicate`. Fails if none or several match.
    fn find_unique_member(
        &self,
        predicate: impl Fn(&SignedPeerRecord) -> bool,
    ) -> Result<SignedPeerRecord, AgentError> {
        let (own_peer_id, view) =
            (self.network()?.peer_id(), self.dependencies.membership.borrow());
        let peer_records =
            view.iter().flat_map(|view| view.roster.members()).map(|member| &member.record);
        match peer_records
            .filter(|peer_record| peer_record.peer_id != own_peer_id && predicate(peer_record))
            .collect::<Vec<_>>()[..]
        {
            [peer_record] => Ok(peer_record.clone()),
            [] => Err(AgentError::Invalid(
                "no other member has this name or id; see: bizra peers".into(),
            )),
            _ => Err(AgentError::Invalid("several members have this name; use a node id".into())),
        }
    }

    /// Remembers that `home_node` asked to kill its agent `agent_id`, so that the agent is also stopped if it arrives
    /// here after the request.
    fn remember_kill_request(&self, home_node: &str, agent_id: &str) {
        let mut kill_requests = self.kill_requests.lock().unwrap_or_else(PoisonError::into_inner);
        kill_requests.push_front((home_node.to_owned(), format!("{agent_id:.64}")));
        kill_requests.truncate(KILL_REQUESTS_MAX);
    }

    /// Whether the agent migrated here and the node that launched it has since killed it or left the federation.
    pub(super) fn is_abandoned_by_home_node(&self, record: &AgentRecord) -> bool {
        let Some(home) = &record.home else { return false };
        let kill_requests = self.kill_requests.lock().unwrap_or_else(PoisonError::into_inner);
        kill_requests.iter().any(|(requester, id)| requester == home && id == record.id())
            || self
                .dependencies
                .membership
                .borrow()
                .as_ref()
                .is_some_and(|view| view.roster.member(home).is_none())
    }

    async fn send_migration_request(
        &self,
        peer_record: &SignedPeerRecord,
        request: MigrationRequest,
    ) -> Result<(MigrationResponse, FrameStream), AgentError> {
        let network = self.network()?;
        let response =
            network.request(&peer_record.peer_id, &peer_record.addresses, PROTOCOL, &request);
        self.run_until_network_changes(Some(&network), response)
            .await
            .unwrap_or(Err(P2pError::Stopped))
            .map_err(unavailable_error)
    }

    /// Asks every federation member to kill an agent that this node launched, since the agent may have migrated to any
    /// of them.
    pub(super) async fn broadcast_agent_kill_request(&self, id: &str) {
        let Ok(own_peer_id) = self.network().map(|it| it.peer_id()) else { return };
        let roster = self
            .dependencies
            .membership
            .borrow()
            .as_ref()
            .map(|it| it.roster.clone())
            .unwrap_or_default();
        let mut requests = Vec::new();
        for member in roster.members().filter(|it| it.record.peer_id != own_peer_id) {
            requests.push(async {
                let response = timeout(
                    KILL_TIMEOUT,
                    self.send_migration_request(&member.record, MigrationRequest::Kill(id.to_owned())),
                )
                .await;
                if !matches!(response, Ok(Ok((MigrationResponse::Gone, _)))) {
                    warn!(
                        actor = NAME,
                        agent = id,
                        member = member.record.name,
                        "peer did not confirm that it killed the agent; retry when the peer is reachable"
                    );
                }
            });
        }
        join_all(requests).await;
    }

    fn migration_timeout(&self) -> Duration {
        Duration::from_secs(self.config.trip_seconds)
    }

    pub(super) async fn migrate(
        &self,
        record: &AgentRecord,
        target: &AgentMigrationTarget,
    ) -> Result<(), AgentError> {
        if record.agent.exit_result.is_some() {
            // Returning a result is attempted only once, so wait until the network is open.
            self.network()?;
        }
        let mut reason =
            "the migration's destination did not respond within agents.trip_seconds".to_owned();
        while let Some(remaining_ms) = target.expires_ms.checked_sub(now_ms()) {
            let limit = Duration::from_millis(remaining_ms).min(self.migration_timeout());
            match timeout(limit, self.offer_migration(record, &target.to)).await {
                Ok(Ok((peer_record, mut frames))) => {
                    self.journal
                        .apply_and_persist(None, |registry| {
                            registry.mark_migration_as_committing(record, &peer_record.peer_id)
                        })
                        .await?;
                    let decision = async {
                        frames.send(&MigrationRequest::Commit).await?;
                        frames.receive().await
                    };
                    let response =
                        timeout(CALL_TIMEOUT, decision).await.map_err(unavailable_error)?;
                    return self
                        .apply_migration_response(
                            record,
                            &peer_record,
                            response.map_err(unavailable_error)?,
                        )
                        .await;
                }
                Ok(Err(AgentError::Unavailable(error))) => {
                    reason = error;
                    sleep(TICK).await;
                }
                Ok(Err(error)) => {
                    reason = error.to_string();
                    break;
                }
                Err(_) => {}
            }
        }
        self.journal
            .apply_and_persist_with_retry(|registry| {
                registry.abort_migration(record, &reason, now_ms())
            })
            .await;
        Ok(())
    }

    /// Offers a migrating agent to the destination node, sends the agent's WebAssembly component on request, and
    /// returns once the destination is ready to commit the migration.
    async fn offer_migration(
        &self,
        record: &AgentRecord,
        to: &str,
    ) -> Result<(SignedPeerRecord, FrameStream), AgentError> {
        let peer_record = self.find_unique_member(|peer_record| match to {
            HOME => record.home.as_ref() == Some(&peer_record.peer_id),
            // A member chooses its own name, which must not pass for another one's id.
            id if id.parse::<NodeId>().is_ok() => peer_record.public_key.starts_with(id),
            name => peer_record.name == name,
        })?;
        let (mut response, mut frames) = self
            .send_migration_request(
                &peer_record,
                MigrationRequest::Offer(Box::new(record.agent.clone())),
            )
            .await?;
        if matches!(response, MigrationResponse::NeedCode) {
            let code =
                self.journal.read_component(&record.agent.permit.code).await?.unwrap_or_default();
            for chunk in code.chunks(CHUNK_BYTES).chain([&[][..]]) {
                frames
                    .send(&MigrationRequest::Code(STANDARD.encode(chunk)))
                    .await
                    .map_err(unavailable_error)?;
            }
            response = frames.receive().await.map_err(unavailable_error)?;
        }
        match response {
            MigrationResponse::Ready => Ok((peer_record, frames)),
            MigrationResponse::Refused(reason) => Err(AgentError::Conflict(format!(
                "migration failed: {to} refuses the agent: {reason}"
            ))),
            _ => Err(protocol_violation_error()),
        }
    }

    pub(super) async fn query_peer_for_migration_outcome(
        &self,
        record: &AgentRecord,
        peer: &str,
    ) -> Result<(), AgentError> {
        let peer_record = self.find_unique_member(|peer_record| peer_record.peer_id == peer)?;
        let request = MigrationRequest::Ask(
            Box::new(record.agent.permit.clone()),
            record.agent.migration_seq,
        );
        let (response, _) =
            timeout(CALL_TIMEOUT, self.send_migration_request(&peer_record, request))
                .await
                .map_err(unavailable_error)??;
        self.apply_migration_response(record, &peer_record, response).await
    }

    async fn apply_migration_response(
        &self,
        record: &AgentRecord,
        peer_record: &SignedPeerRecord,
        response: MigrationResponse,
    ) -> Result<(), AgentError> {
        let MigrationResponse::Decided(ack) = response else {
            return Err(protocol_violation_error());
        };
        let signing_bytes =
            record.agent.permit.migration_ack_signing_bytes(record.agent.migration_seq);
        match &ack {
            Some(signature)
                if is_valid_signature(&peer_record.public_key, &signing_bytes, signature) => {}
            Some(_) => {
                return Err(unavailable_error(
                    "the migration acknowledgement is not signed by the destination node",
                ));
            }
            // Back off: each new attempt writes to the disks of both nodes.
            None => sleep(TICK).await,
        }
        self.journal
            .apply_and_persist(None, |registry| {
                Ok(registry.apply_migration_decision(record, ack, now_ms()))
            })
            .await
    }
}

/// Methods that receive an agent migrating here from another node.
impl AgentRuntime {
    /// Accepts migration streams from members on the currently open network.
    pub(super) async fn accept_migrations(self: &Arc<Self>) {
        loop {
            let network = self.network().ok();
            let serve = async {
                if let Some(Ok(streams)) =
                    network.as_ref().map(|it| it.accept_protocol_streams(PROTOCOL))
                {
                    self.serve_migration_streams(streams).await;
                }
                // The previous incarnation may still have the protocol registered.
                sleep(TICK).await;
            };
            self.run_until_network_changes(network.as_ref(), serve).await;
        }
    }

    async fn serve_migration_streams(self: &Arc<Self>, mut streams: IncomingFrameStreams) {
        let mut tasks = JoinSet::new();
        while let Some((peer, frames)) = streams.next().await {
            while let Some(join_result) = tasks.try_join_next() {
                output_or_panic(join_result).await;
            }
            let Ok(source) = self.find_unique_member(|peer_record| peer_record.peer_id == peer)
            else {
                continue;
            };
            if tasks.len() >= INCOMING_MAX {
                continue;
            }
            let runtime = Arc::clone(self);
            tasks.spawn(async move {
                let result = timeout(
                    runtime.migration_timeout(),
                    runtime.handle_migration_request(&source, frames),
                )
                .await;
                if let Err(error) = result.map_err(unavailable_error).flatten() {
                    debug!(actor = NAME, peer, %error, "incoming agent migration failed");
                }
            });
        }
    }

    async fn handle_migration_request(
        &self,
        source: &SignedPeerRecord,
        mut frames: FrameStream,
    ) -> Result<(), AgentError> {
        let response = match frames.receive_request().await.map_err(unavailable_error)? {
            MigrationRequest::Ask(permit, hop) => {
                self.accept_or_reject_migration(source, &permit, hop, None, |_| None).await?
            }
            MigrationRequest::Kill(id) => {
                self.remember_kill_request(&source.peer_id, &id);
                let kill = |registry: &AgentRegistry| match registry.find(&id) {
                    Ok(it)
                        if it.home.as_ref() == Some(&source.peer_id)
                            && !it.has_ended_or_migrated_away() =>
                    {
                        registry.kill(&id, now_ms())
                    }
                    _ => Ok(AgentRegistryChanges::default()),
                };
                self.journal.apply_and_persist(None, kill).await?;
                MigrationResponse::Gone
            }
            MigrationRequest::Offer(agent) => {
                let issuer = self
                    .find_unique_member(|peer_record| peer_record.public_key == agent.permit.issuer)
                    .ok()
                    .map(|peer_record| peer_record.peer_id);
                match self
                    .prepare_inbound_migration(source, &agent, issuer.as_deref(), &mut frames)
                    .await
                {
                    Ok(component) => {
                        frames.send(&MigrationResponse::Ready).await.map_err(unavailable_error)?;
                        let Ok(MigrationRequest::Commit) = frames.receive().await else {
                            return Err(protocol_violation_error());
                        };
                        let admit = |registry: &AgentRegistry| {
                            registry
                                .validate_incoming_agent(&agent, issuer.as_deref(), now_ms())
                                .ok()
                        };
                        self.accept_or_reject_migration(
                            source,
                            &agent.permit,
                            agent.migration_seq,
                            component.as_deref(),
                            admit,
                        )
                        .await?
                    }
                    Err(error @ (AgentError::Unavailable(_) | AgentError::DiskFull(_))) => {
                        return Err(error);
                    }
                    Err(error) => MigrationResponse::Refused(error.to_string()),
                }
            }
            _ => return Err(protocol_violation_error()),
        };
        frames.send(&response).await.map_err(unavailable_error)?;
        // Wait for the source to close the stream, since dropping it here would reset it.
        let _ = frames.receive::<()>().await;
        Ok(())
    }

    /// Checks that an agent migrating from `source` can run on this node, and returns its component, which is compiled
    /// only after the admission checks pass. Returns `None` for a finished agent that only delivers its result.
    async fn prepare_inbound_migration(
        &self,
        source: &SignedPeerRecord,
        agent: &Agent,
        issuer: Option<&str>,
        frames: &mut FrameStream,
    ) -> Result<Option<Arc<SandboxedComponent>>, AgentError> {
        // A node that cannot persist its decision would leave the agent in doubt.
        self.journal.check_writable()?;
        self.journal
            .with_registry(|registry| registry.check_inbound_migration_limit(&source.peer_id))
            .await?;
        let admit = |registry: &AgentRegistry| {
            registry
                .validate_incoming_agent(agent, issuer, now_ms())
                .map(|it| registry.effective_grant(&it))
        };
        let grant = self.journal.with_registry(admit).await?;
        if let Some(exit_result) = &agent.exit_result {
            let invalid_envelope = || {
                AgentError::Invalid(
                    "the migrating agent's result has no valid signed envelope".into(),
                )
            };
            return exit_result
                .has_valid_envelope(&agent.permit, &source.public_key)
                .then_some(None)
                .ok_or_else(invalid_envelope);
        }
        let component = match self.load_component(&agent.permit.code).await? {
            Some(component) => component,
            None => {
                self.sandboxes
                    .compile(fetch_agent_wasm_from_peer(&agent.permit.code, frames).await?.into())
                    .await?
            }
        };
        component
            .check_imports_are_granted(&grant)
            .map_err(|error| AgentError::Invalid(format!("{error} by agents.visitors")))?;
        Ok(Some(component))
    }

    async fn accept_or_reject_migration(
        &self,
        source: &SignedPeerRecord,
        permit: &AgentPermit,
        migration_number: u32,
        component: Option<&SandboxedComponent>,
        build_record_if_admissible: impl FnOnce(&AgentRegistry) -> Option<AgentRecord>,
    ) -> Result<MigrationResponse, AgentError> {
        let mut is_accepted = false;
        let decide = |registry: &AgentRegistry| {
            let changes;
            (is_accepted, changes) = registry.accept_or_refuse_migration(
                &source.peer_id,
                permit,
                migration_number,
                build_record_if_admissible(registry),
                now_ms(),
            )?;
            Ok(changes)
        };
        self.journal.apply_and_persist(component, decide).await?;
        let ack = if is_accepted {
            Some(
                self.sign_with_node_key(permit.migration_ack_signing_bytes(migration_number))
                    .await?,
            )
        } else {
            None
        };
        Ok(MigrationResponse::Decided(ack.map(|signed| signed.signature.to_hex())))
    }
}

async fn fetch_agent_wasm_from_peer(
    digest: &str,
    frames: &mut FrameStream,
) -> Result<Vec<u8>, AgentError> {
    frames.send(&MigrationResponse::NeedCode).await.map_err(unavailable_error)?;
    let mut code = Vec::new();
    while code.len() <= CODE_BYTES_MAX {
        match frames.receive().await.map_err(unavailable_error)? {
            MigrationRequest::Code(chunk) if chunk.is_empty() => break,
            MigrationRequest::Code(chunk) => {
                STANDARD.decode_vec(chunk, &mut code).map_err(unavailable_error)?
            }
            _ => return Err(protocol_violation_error()),
        }
    }
    let digest_mismatch = || {
        AgentError::Invalid(
            "the digest of the received agent code does not match the permit signed at the agent's launch".into(),
        )
    };
    (wasm_component_digest(&code) == digest).then_some(code).ok_or_else(digest_mismatch)
}

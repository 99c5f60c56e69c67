//! Actor that seals and verifies envelopes, and maintains the local envelope log and the replay window. The rules are
//! in `bizra_proof::envelope` and `bizra_proof::replay`.
//!
//! A restart reloads the replay window from the store and loses nothing that was acknowledged.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bizra_api::envelope::EnvelopeSearchPage;
use bizra_cluster::Database;
use bizra_gates::gate::{ContentMetadata, ContentType, GateInput};
use bizra_gates::profile::GateProfile;
use bizra_proof::answer::ConversationChainLink;
use bizra_proof::envelope::log::PAGE_MAX;
use bizra_proof::envelope::{
    EnvelopeDraft, EnvelopeId, EnvelopeLogPageQuery, EnvelopeSummary, LoggedEnvelope, SealError,
    SealedEnvelope, UnsignedEnvelope, VerifiedEnvelope, VerifyOptions, VerifyReport,
    verify_and_parse,
};
use bizra_proof::identity::{PublicKey, SignaturePurpose};
use bizra_proof::json::to_canonical_bytes;
use bizra_proof::reject::RejectCode;
use bizra_proof::replay::{Nonce, ReplayError, ReplayWindow, ReplayWindowLimits};
use bizra_proof::tlog::{Hash, InclusionProof, SignedCheckpoint};
use bizra_store::{AppendOutcome, NonceCheckResult, Store, StoreError};
use bytes::Bytes;
use serde_json::{Value, json};
use tracing::warn;

use crate::actor::{Actor, ActorError, ActorMessageContext, run_blocking};
use crate::messages::accounts::PendingUsageCharge;
use crate::messages::addr::{Addr, CallError, Deadline};
use crate::messages::envelope::{BATCH_BYTES_MAX, BATCH_MAX, EnvelopeMsg};
use crate::messages::event::EventBus;
use crate::messages::gate_chain::GateChainMsg;
use crate::messages::identity::IdentityMsg;
use crate::metrics::EnvelopeMeter;

mod batch;
mod events;
mod provenance;

use provenance::add_provenance_check_to_report;

/// Actor name in the supervision tree.
pub const NAME: &str = "envelope";

/// Envelope size in bytes from which parsing and hashing are too slow for an async worker and move to the blocking
/// pool.
const LARGE_ENVELOPE_BYTES: usize = 16 << 10;

/// Maximum attempts to sign an envelope. Signing is retried if a user changes the active key in the meantime.
const SIGN_ATTEMPTS_MAX: usize = 3;

/// Number of a conversation's latest turns that are searched for the id of the envelope being signed. A match means
/// that the request is a retry, which must reuse the stored turn number.
const RETRIED_TURNS_MAX: usize = 64;

/// Maximum attempts at a turn that other replicas keep taking first.
const TURN_ATTEMPTS_MAX: usize = 64;

/// Timeout for fetching the active key from the identity actor at startup. On timeout, the first envelope fetches it.
const KEY_TIMEOUT: Duration = Duration::from_millis(100);

/// Actor that signs and logs envelopes (signed JSON records), verifies them, and accepts incoming ones at most once.
#[derive(Clone, Debug)]
pub struct EnvelopeActor {
    /// Identity actor, which signs envelopes and transparency log checkpoints.
    pub identity: Addr<IdentityMsg>,
    /// Gate chain actor, which checks the payloads of incoming envelopes.
    pub gates: Addr<GateChainMsg>,
    /// Database of the envelope log and the replay protection nonces, shared across actor restarts.
    pub store: Arc<Store>,
    /// The replicas' database, which orders the turns of a conversation.
    pub database: Option<Database>,
    /// Capacity limits of the nonce cache that detects replayed envelopes.
    pub limits: ReplayWindowLimits,
    /// The wall clock, in milliseconds since the Unix epoch: [`bizra_os::clock::now_ms`] outside tests.
    pub now_ms: fn() -> i64,
    /// Event bus for created, verified and rejected envelopes.
    pub events: EventBus,
    /// Envelope metrics.
    pub meter: EnvelopeMeter,
}

/// State of the envelope actor, shared with its tasks and rebuilt on restart.
#[derive(Debug)]
pub struct EnvelopeService {
    identity: Addr<IdentityMsg>,
    gates: Addr<GateChainMsg>,
    store: Arc<Store>,
    database: Option<Database>,
    now_ms: fn() -> i64,
    events: EventBus,
    meter: EnvelopeMeter,
    replay_window: Mutex<ReplayWindow>,
    /// Cached public key of the node, used to build the next envelope without asking the identity actor. May be stale;
    /// the key returned with the signature takes precedence.
    key: ArcSwapOption<PublicKey>,
}

impl Actor for EnvelopeActor {
    type Msg = EnvelopeMsg;
    type State = Arc<EnvelopeService>;
    const IS_CRITICAL: bool = true;
    /// Maximum number of pending messages: about 50 ms of work, at 200 microseconds to store one envelope.
    const MAILBOX_CAPACITY: usize = 256;

    async fn start(&self) -> Result<Arc<EnvelopeService>, ActorError> {
        let nonces_max = self.limits.nonces_max;
        let replay =
            self.store.run_blocking(move |store| store.load_replay_window(nonces_max)).await?;
        let mut window =
            ReplayWindow::new(self.limits, replay.eviction_cutoff_ms, replay.history_start_ms);
        for (nonce, expires_ms) in replay.nonces {
            window.restore_persisted_nonce(nonce, expires_ms);
        }
        let active = self.identity.active(Deadline::after(KEY_TIMEOUT)).await;
        let key = active.ok().map(|identity| Arc::new(identity.public_key));
        Ok(Arc::new(EnvelopeService {
            identity: self.identity.clone(),
            gates: self.gates.clone(),
            store: Arc::clone(&self.store),
            database: self.database.clone(),
            now_ms: self.now_ms,
            events: self.events.clone(),
            meter: self.meter.clone(),
            replay_window: Mutex::new(window),
            key: ArcSwapOption::new(key),
        }))
    }

    async fn handle(
        &self,
        message: EnvelopeMsg,
        context: ActorMessageContext,
        service: &mut Arc<EnvelopeService>,
    ) -> Result<(), ActorError> {
        let service = Arc::clone(service);
        let deadline = context.deadline();
        match message {
            EnvelopeMsg::Create { draft, charge, reply } => {
                context.spawn_uncancellable(async move {
                    let sealed = service.create(*draft, charge, deadline).await;
                    service.record_seal_metrics_and_event(&sealed);
                    reply.send(sealed);
                })
            }
            EnvelopeMsg::Verify { bytes, requires_fresh, reply } => context.spawn(async move {
                let (report, id) = service.verify(bytes, requires_fresh).await;
                service.publish_verification_outcome(&report, id, false);
                reply.send(report);
            }),
            EnvelopeMsg::VerifyMany { items, requires_fresh, reply } => {
                context.spawn_reply(reply, async move {
                    let reports = service.verify_many(items, requires_fresh).await;
                    service.record_verification_metrics(&reports);
                    reports
                })
            }
            EnvelopeMsg::Consume { bytes, reply } => context.spawn_uncancellable(async move {
                let (report, id) = service.verify_and_consume_nonce(bytes, deadline).await;
                service.publish_verification_outcome(&report, id, true);
                reply.send(report);
            }),
            EnvelopeMsg::Find { id, reply } => context.spawn(async move {
                reply.send(service.find(id).await);
            }),
            EnvelopeMsg::Turns { conversation, count, reply } => {
                context.spawn_reply(reply, async move {
                    let turns = service.conversation_turns(conversation, count).await?;
                    Ok(turns.into_iter().map(|(_, summary)| summary.id).collect())
                })
            }
            EnvelopeMsg::Log { page, reply } => context.spawn(async move {
                reply.send(service.list_log_page(page).await);
            }),
            EnvelopeMsg::Search { search, reply } => context.spawn_blocking(reply, move || {
                let (matches, next) =
                    service.store.search_envelopes(&search).map_err(unavailable_error)?;
                Ok(EnvelopeSearchPage { matches, next })
            }),
            EnvelopeMsg::HasAnswered { account, reply } => context
                .spawn_blocking(reply, move || {
                    service.store.has_answered(&account).map_err(unavailable_error)
                }),
            EnvelopeMsg::Erase { erasure, reply } => context.spawn_uncancellable(async move {
                reply.send(
                    service
                        .store
                        .erase_envelopes_and_compact(erasure)
                        .await
                        .map_err(map_write_error),
                );
            }),
            EnvelopeMsg::Checkpoint { reply } => context.spawn(async move {
                reply.send(service.signed_log_checkpoint(deadline).await);
            }),
            EnvelopeMsg::Tile { tile, are_entries, reply } => context.spawn(async move {
                let read = move |store: &Store| store.read_merkle_tile(tile, are_entries);
                reply.send(service.store.run_blocking(read).await.map_err(unavailable_error));
            }),
            EnvelopeMsg::Prove { id, reply } => context.spawn(async move {
                reply.send(service.inclusion_proof(id, deadline).await);
            }),
        }
        Ok(())
    }
}

impl EnvelopeService {
    async fn create(
        &self,
        draft: EnvelopeDraft,
        charge: Option<Box<PendingUsageCharge>>,
        deadline: Deadline,
    ) -> Result<SealedEnvelope, SealError> {
        // An agent sends several requests at once, so turns are numbered in the order in which they are stored.
        let (mut link, mut _conversation_lock) = (None, None);
        if let Some(conversation) = charge.as_ref().and_then(|it| it.conversation.as_deref()) {
            _conversation_lock = Some(self.store.lock_conversation(conversation).await);
            let turns = self.conversation_turns(conversation.to_owned(), RETRIED_TURNS_MAX).await?;
            // A retry of a stored envelope must sign the same link again.
            let previous_index = turns
                .iter()
                .position(|(_, summary)| summary.id == draft.id)
                .map_or(0, |index| index + 1);
            link =
                Some(ConversationChainLink::for_next_turn(conversation, turns.get(previous_index)));
        }
        let (sealed, entry) = match &mut link {
            Some(link) => Box::pin(self.seal_turn(draft, link, deadline)).await?,
            None => self.seal(draft, deadline).await?,
        };
        let turn = link.map(|it| it.turn);
        let (summary, id) = (sealed.summary, sealed.summary.id);
        let attribution = charge.as_ref().map(|charge| charge.to_answer_metadata(turn));
        let append_result =
            self.store.append_envelope(summary, entry, sealed.to_bytes(), attribution).await;
        match append_result.map_err(map_write_error)? {
            AppendOutcome::New => {
                charge.inspect(|charge| charge.mark_charge_persisted());
                Ok(sealed)
            }
            AppendOutcome::Existing(bytes) => {
                let logged = match bytes {
                    Some(bytes) => Some(parse_logged_envelope(id, &bytes)?)
                        .filter(|it| it.equals_ignoring_signer(&sealed)),
                    // Only the envelope's summary is stored, so compare that.
                    None => self.find(id).await?.filter(|it| it.summary == summary).map(|_| sealed),
                };
                logged.ok_or_else(|| {
                    SealError::Invalid(format!("id {id} is already used by another envelope"))
                })
            }
        }
    }

    /// Seals an answer as the turn `link` of its conversation, or on a replica as the later one that the database assigns.
    async fn seal_turn(
        &self,
        mut draft: EnvelopeDraft,
        link: &mut ConversationChainLink,
        deadline: Deadline,
    ) -> Result<(SealedEnvelope, Hash), SealError> {
        draft.payload["conversation"] = json!(link);
        for database in self.database.iter().cycle().take(TURN_ATTEMPTS_MAX) {
            let sealed = self.seal(draft.clone(), deadline).await?;
            match database.claim_turn(link, &sealed.0.summary).await {
                Ok(due) if due != *link => *link = due,
                Ok(_) => return Ok(sealed),
                // An answer must not fail in an outage. If the chain forks, its export says so.
                Err(error) => {
                    warn!(%error, "failed to claim the turn; the conversation's chain may fork");
                    return Ok(sealed);
                }
            }
            draft.payload["conversation"] = json!(link);
        }
        self.seal(draft, deadline).await
    }

    async fn seal(
        &self,
        draft: EnvelopeDraft,
        deadline: Deadline,
    ) -> Result<(SealedEnvelope, Hash), SealError> {
        let key = match self.key.load_full() {
            Some(key) => *key,
            None => {
                let active = self.identity.active(deadline).await;
                active.map_err(unavailable_error)?.public_key
            }
        };
        let is_large =
            estimate_json_size_bytes(&draft.payload, LARGE_ENVELOPE_BYTES) >= LARGE_ENVELOPE_BYTES;
        let unsigned =
            spawn_blocking_if_large(is_large, move || draft.into_unsigned_envelope(&key)).await?;
        self.sign(unsigned, key, deadline).await
    }

    /// Signs an envelope and returns it with its transparency log entry.
    async fn sign(
        &self,
        mut unsigned: UnsignedEnvelope,
        mut key: PublicKey,
        deadline: Deadline,
    ) -> Result<(SealedEnvelope, Hash), SealError> {
        for _ in 0..SIGN_ATTEMPTS_MAX {
            let bytes = Bytes::copy_from_slice(unsigned.signing_bytes());
            let signed =
                self.identity.sign(deadline, SignaturePurpose::Envelope, vec![bytes]).await;
            let signed = signed.map_err(unavailable_error)?.map_err(unavailable_error)?;
            let signed = signed.into_iter().next();
            let signed =
                signed.ok_or_else(|| unavailable_error("identity actor returned no signature"))?;
            if signed.public_key == key {
                self.key.store(Some(Arc::new(key)));
                let entry = unsigned.transparency_log_hash();
                return Ok((unsigned.attach_signature(&signed)?, entry));
            }
            key = signed.public_key;
            unsigned = unsigned.with_signer_key(&key)?;
        }
        Err(unavailable_error(
            "failed to sign the envelope: the node's signing key changed on every attempt",
        ))
    }

    /// Verifies an envelope and returns the report. Also returns the envelope's id if the envelope itself is valid,
    /// even if the check of the parent envelopes that it cites fails.
    async fn verify(
        &self,
        bytes: Bytes,
        rejects_expired: bool,
    ) -> (VerifyReport, Option<EnvelopeId>) {
        let options = VerifyOptions { requires_fresh: rejects_expired, ..VerifyOptions::default() };
        let (report, verified) = self.verify_stateless(bytes, options).await;
        match verified {
            Some(verified) => {
                let id = verified.id;
                (self.check_provenance(report, verified).await, Some(id))
            }
            None => (report, None),
        }
    }

    async fn verify_many(&self, items: Vec<Bytes>, rejects_expired: bool) -> Vec<VerifyReport> {
        let bytes: usize = items.iter().map(Bytes::len).sum();
        if items.len() > BATCH_MAX || bytes > BATCH_BYTES_MAX {
            let mut report = VerifyReport::default();
            let error = format!(
                "a batch may have at most {BATCH_MAX} envelopes and {BATCH_BYTES_MAX} bytes in total"
            );
            report.record_failure("batch", RejectCode::RejectQuota, error);
            return vec![report; items.len()];
        }
        let (store, options) = (
            Arc::clone(&self.store),
            VerifyOptions { requires_fresh: rejects_expired, ..VerifyOptions::default() },
        );
        // Use the same timestamp for the whole batch.
        let now_ms = (self.now_ms)();
        batch::verify_all(items, move |bytes| {
            let (mut report, verified) = verify_and_parse(bytes, now_ms, &options);
            if let Some(verified) = verified {
                add_provenance_check_to_report(&mut report, &store, &verified);
            }
            report
        })
        .await
    }

    /// Verifies an incoming envelope and accepts it at most once. Beyond [`EnvelopeService::verify`], checks that this
    /// node may receive it, records its nonce against replay attacks, and runs the content checks (gates).
    async fn verify_and_consume_nonce(
        &self,
        bytes: Bytes,
        deadline: Deadline,
    ) -> (VerifyReport, Option<EnvelopeId>) {
        let audiences = match self.identity.list(deadline).await {
            Ok(identities) => identities.into_iter().map(|identity| identity.node_id).collect(),
            Err(error) => {
                let mut report = VerifyReport::default();
                report.record_failure("audience", RejectCode::RejectInternal, error.to_string());
                return (report, None);
            }
        };
        let options = VerifyOptions { audiences: Some(audiences), ..VerifyOptions::default() };
        let (mut report, verified) = self.verify_stateless(bytes, options).await;
        let Some(verified) = verified else { return (report, None) };
        match self.record_nonce(&verified).await {
            Ok(()) => report.record_pass("replay", None),
            Err((code, error)) => {
                report.record_failure("replay", code, error);
                return (report, None);
            }
        }
        // After the replay check, so that replaying an envelope cannot get its sender penalized again.
        match self.run_gates(&verified, deadline).await {
            Ok(warnings) => report.record_pass("gates", warnings),
            Err((code, error)) => {
                report.record_failure("gates", code, error);
                return (report, None);
            }
        }
        let id = verified.id;
        (self.check_provenance(report, verified).await, Some(id))
    }

    /// Runs the gates (content and sender checks) on an incoming envelope, and returns any warnings. An envelope
    /// without its payload is checked as `null`, so that its signer's reputation is still checked.
    async fn run_gates(
        &self,
        verified: &VerifiedEnvelope,
        deadline: Deadline,
    ) -> Result<Option<String>, (RejectCode, String)> {
        let internal_error = |error: String| (RejectCode::RejectInternal, error);
        let content = to_canonical_bytes(verified.payload.as_ref().unwrap_or(&Value::Null));
        let content = content.map_err(|error| internal_error(error.to_string()))?;
        let sender = Some(verified.public_key);
        let input = Box::new(GateInput {
            content_type: ContentType::Json,
            metadata: Some(Box::new(ContentMetadata { sender, ..ContentMetadata::default() })),
            ..GateInput::from_plain_text(content)
        });
        let profile = GateProfile::PeerMessage;
        let receipt =
            self.gates.admit(deadline, profile, input).await.map_err(|error| match error {
                CallError::Busy { .. } => (RejectCode::RejectQuota, error.to_string()),
                CallError::Timeout { .. } => (RejectCode::RejectTimeout, error.to_string()),
                CallError::Down { .. } => internal_error(error.to_string()),
            })?;
        if let Some(code) = receipt.rejection_code() {
            return Err((code, receipt.rejection_reason().unwrap_or_default()));
        }
        let warnings = receipt.warnings();
        Ok((!warnings.is_empty()).then(|| warnings.join("; ")))
    }

    /// Runs every check except replay and provenance; on the blocking pool if the envelope is large.
    async fn verify_stateless(
        &self,
        bytes: Bytes,
        options: VerifyOptions,
    ) -> (VerifyReport, Option<VerifiedEnvelope>) {
        let now_ms = (self.now_ms)();
        let is_large = bytes.len() >= LARGE_ENVELOPE_BYTES;
        spawn_blocking_if_large(is_large, move || verify_and_parse(&bytes, now_ms, &options)).await
    }

    /// Records an envelope's nonce for replay protection, first in memory and then on disk. The disk is authoritative,
    /// since the nonce may have been recorded by this actor's predecessor during a restart.
    async fn record_nonce(&self, verified: &VerifiedEnvelope) -> Result<(), (RejectCode, String)> {
        let nonce = Nonce { public_key: *verified.public_key.as_bytes(), id: verified.id };
        let expires_ms = verified.expires_ms();
        let recovered = self.lock_replay_window().recover_from_clock_jump((self.now_ms)());
        if let Some(history_start_ms) = recovered {
            warn!(
                "the system clock was ahead and has been corrected; resetting envelope replay protection"
            );
            let internal_error =
                |error: StoreError| (RejectCode::RejectInternal, error.to_string());
            self.store.reset_replay_window(history_start_ms).await.map_err(internal_error)?;
        }
        let closed_until_ms = {
            let mut window = self.lock_replay_window();
            window.evict_expired((self.now_ms)());
            window.consume_nonce(nonce, verified.timestamp_ms, expires_ms).map_err(|error| {
                let code = match error {
                    ReplayError::Replayed => RejectCode::RejectReplay,
                    ReplayError::TooOld | ReplayError::BeforeHistory => RejectCode::RejectExpired,
                    ReplayError::SenderFull { .. } | ReplayError::Full { .. } => {
                        RejectCode::RejectQuota
                    }
                };
                (code, error.to_string())
            })?;
            window.nonce_eviction_cutoff_ms()
        };
        let content_hash = *verified.content_hash.as_bytes();
        match self.store.record_nonce(nonce, content_hash, expires_ms, closed_until_ms).await {
            Ok(NonceCheckResult::New) => Ok(()),
            Ok(NonceCheckResult::Seen) => {
                Err((RejectCode::RejectReplay, ReplayError::Replayed.to_string()))
            }
            Err(error) => {
                self.lock_replay_window().release_nonce(&nonce);
                let code = match error {
                    StoreError::Busy => RejectCode::RejectQuota,
                    _ => RejectCode::RejectInternal,
                };
                Err((code, error.to_string()))
            }
        }
    }

    fn lock_replay_window(&self) -> MutexGuard<'_, ReplayWindow> {
        // Ignore poisoning: no call panics halfway, and recorded nonces would remain valid if one did.
        self.replay_window.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn check_provenance(
        &self,
        mut report: VerifyReport,
        verified: VerifiedEnvelope,
    ) -> VerifyReport {
        let is_own = self.key.load().as_deref() == Some(&verified.public_key);
        if verified.provenance.is_empty() && !is_own {
            return report;
        }
        let store = Arc::clone(&self.store);
        run_blocking(move || {
            if is_own && matches!(store.find_envelope_summary(verified.id), Ok(None)) {
                store.record_duplicate_node(verified.timestamp_ms);
            }
            add_provenance_check_to_report(&mut report, &store, &verified);
            report
        })
        .await
    }

    async fn find(&self, id: EnvelopeId) -> Result<Option<LoggedEnvelope>, SealError> {
        let find = move |store: &Store| {
            Ok((
                store.find_envelope_summary(id)?,
                store.find_envelope(id)?,
                store.envelope_owner(id)?,
                store.envelope_salt(id)?,
            ))
        };
        let (summary, bytes, owner, salt) =
            self.store.run_blocking(find).await.map_err(unavailable_error)?;
        let envelope = bytes.map(|bytes| parse_logged_envelope(id, &bytes)).transpose()?;
        Ok(summary.map(|summary| LoggedEnvelope { summary, envelope, owner, salt }))
    }

    async fn conversation_turns(
        &self,
        conversation: String,
        count: usize,
    ) -> Result<Vec<(u64, EnvelopeSummary)>, SealError> {
        let read = move |store: &Store| store.conversation_turns(&conversation, count);
        self.store.run_blocking(read).await.map_err(unavailable_error)
    }

    async fn signed_log_checkpoint(
        &self,
        deadline: Deadline,
    ) -> Result<SignedCheckpoint, SealError> {
        let checkpoint =
            self.store.run_blocking(Store::checkpoint).await.map_err(unavailable_error)?;
        self.identity.sign_checkpoint(deadline, checkpoint).await.map_err(unavailable_error)
    }

    async fn inclusion_proof(
        &self,
        id: EnvelopeId,
        deadline: Deadline,
    ) -> Result<Option<InclusionProof>, SealError> {
        let proof = self.store.run_blocking(move |store| store.prove_inclusion(id)).await;
        let Some((index, hashes, checkpoint)) = proof.map_err(unavailable_error)? else {
            return Ok(None);
        };
        let witnessed = self
            .store
            .run_blocking(move |store| store.prove_inclusion_in_cosigned_checkpoint(index))
            .await;
        if let Some(witnessed) = witnessed.map_err(unavailable_error)? {
            return Ok(Some(witnessed));
        }
        let checkpoint = self
            .identity
            .sign_checkpoint(deadline, checkpoint)
            .await
            .map_err(unavailable_error)?
            .note;
        Ok(Some(InclusionProof { index, hashes, checkpoint }))
    }

    async fn list_log_page(
        &self,
        mut page: EnvelopeLogPageQuery,
    ) -> Result<Vec<EnvelopeSummary>, SealError> {
        page.limit = page.limit.min(PAGE_MAX);
        self.store
            .run_blocking(move |store| store.list_envelopes(&page))
            .await
            .map_err(unavailable_error)
    }
}

fn parse_logged_envelope(id: EnvelopeId, bytes: &[u8]) -> Result<SealedEnvelope, SealError> {
    let corruption_error =
        |error| SealError::Unavailable(format!("envelope log entry {id} is damaged: {error}"));
    SealedEnvelope::from_trusted_bytes(bytes).map_err(corruption_error)
}

fn map_write_error(error: StoreError) -> SealError {
    match error {
        StoreError::DiskFull { .. } => SealError::Full(error.to_string()),
        _ => unavailable_error(error),
    }
}

fn unavailable_error(error: impl std::fmt::Display) -> SealError {
    SealError::Unavailable(error.to_string())
}

/// Runs `work` inline, or on the blocking pool if `is_large`.
async fn spawn_blocking_if_large<T: Send + 'static>(
    is_large: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if is_large { run_blocking(work).await } else { work() }
}

/// Estimates the serialized size of `value` in bytes, stopping at `limit`.
fn estimate_json_size_bytes(value: &Value, limit: usize) -> usize {
    let mut size_bytes = 0;
    let mut stack = vec![value];
    while let Some(value) = stack.pop() {
        size_bytes += match value {
            Value::Null | Value::Bool(_) | Value::Number(_) => 8,
            Value::String(text) => text.len() + 3,
            Value::Array(items) => {
                stack.extend(items.iter().take(limit));
                2
            }
            Value::Object(members) => {
                stack.extend(members.values().take(limit));
                members.keys().take(limit).map(|key| key.len() + 4).sum()
            }
        };
        if size_bytes >= limit {
            break;
        }
    }
    size_bytes
}

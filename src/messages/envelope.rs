//! Requests to the envelope actor: sealing, verification, the envelope log and the replay window.

use bizra_api::envelope::EnvelopeSearchPage;
use bizra_domain::envelope_search::EnvelopeSearch;
use bizra_proof::envelope::log::EnvelopesToErase;
use bizra_proof::envelope::{
    EnvelopeDraft, EnvelopeId, EnvelopeLogPageQuery, EnvelopeSummary, LoggedEnvelope, SealError,
    SealedEnvelope, VerifyReport,
};
use bizra_proof::tlog::{Hash, InclusionProof, SignedCheckpoint, Tile};
use bytes::Bytes;

use crate::messages::accounts::PendingUsageCharge;
use crate::messages::requests::requests;

/// Maximum number of envelopes in one verification batch.
pub const BATCH_MAX: usize = 1024;

/// Maximum total size in bytes of the envelopes in one verification batch: a full batch of ordinary envelopes, or a few
/// dozen of the largest.
pub const BATCH_BYTES_MAX: usize = 64 << 20;

requests! {
    /// Requests to the envelope actor.
    EnvelopeMsg {
        /// Signs a draft envelope and replies once it is persisted. The draft carries its own id and time, so a retry
        /// yields the same envelope and one log entry. The token usage in `charge` is recorded with it, exactly once.
        create => Create { draft: Box<EnvelopeDraft>, charge: Option<Box<PendingUsageCharge>> } -> Result<SealedEnvelope, SealError>;
        /// Verifies a serialized envelope of at most 2 MiB, without recording anything. An envelope past its TTL is
        /// valid unless `requires_fresh`.
        verify => Verify { bytes: Bytes, requires_fresh: bool } -> VerifyReport;
        /// Verifies a batch as `verify` does, and returns the reports in order. A batch over [`BATCH_MAX`] envelopes or
        /// [`BATCH_BYTES_MAX`] bytes is rejected entirely.
        verify_many => VerifyMany { items: Vec<Bytes>, requires_fresh: bool } -> Vec<VerifyReport>;
        /// Verifies an envelope and persists its nonce, so that it is accepted only once.
        consume => Consume { bytes: Bytes } -> VerifyReport, once;
        /// Looks up an envelope sealed by this node.
        find => Find { id: EnvelopeId } -> Result<Option<LoggedEnvelope>, SealError>;
        /// Lists the envelopes sealed by this node, newest first.
        log => Log { page: EnvelopeLogPageQuery } -> Result<Vec<EnvelopeSummary>, SealError>;
        /// Searches the stored envelopes, newest first, with a limit on the work per call.
        search => Search { search: EnvelopeSearch } -> Result<EnvelopeSearchPage, SealError>;
        /// Permanently deletes the selected envelopes from all database files, and returns how many were deleted. Their
        /// hashes stay in the transparency log.
        erase => Erase { erasure: EnvelopesToErase } -> Result<u64, SealError>;
        /// Checks whether `account` has ever had an answer from this node, even if it was erased since.
        has_answered => HasAnswered { account: String } -> Result<bool, SealError>;
        /// Lists the envelopes of the latest `count` answers in a conversation, newest first.
        turns => Turns { conversation: String, count: usize } -> Result<Vec<EnvelopeId>, SealError>;
        /// Signs a checkpoint of the current transparency log.
        checkpoint => Checkpoint {} -> Result<SignedCheckpoint, SealError>;
        /// Reads a hash tile of the transparency log, or its entries if `are_entries`; `None` if the tile is beyond the
        /// end of the log.
        tile => Tile { tile: Tile, are_entries: bool } -> Result<Option<Vec<Hash>>, SealError>;
        /// Returns an envelope's inclusion proof; `None` if it is not in the transparency log.
        prove => Prove { id: EnvelopeId } -> Result<Option<InclusionProof>, SealError>;
    }
}

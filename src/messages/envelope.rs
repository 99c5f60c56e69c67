//! What the envelope actor can be asked: sealing, checking, the log and the replay window.

use bizra_proof::envelope::log::Erasure;
use bizra_proof::envelope::{
    EnvelopeDraft, EnvelopeHead, EnvelopeId, LogRange, LoggedEnvelope, SealError, SealedEnvelope,
    VerifyReport,
};
use bizra_proof::tlog::{Hash, InclusionProof, SignedCheckpoint, Tile};
use bytes::Bytes;

use crate::messages::accounts::Bill;
use crate::messages::requests::requests;

/// Envelopes in one batch.
pub const BATCH_MAX: usize = 1024;

/// Bytes in one batch: as many envelopes of ordinary size, or some dozens of the largest.
pub const BATCH_BYTES_MAX: usize = 64 << 20;

requests! {
    /// Requests to the envelope actor.
    EnvelopeMsg {
        /// Seals a draft and answers when it is on disk. The draft has its own id and time, so that
        /// asking again gives the same envelope and one log entry. The bill is booked with it, once.
        create => Create { draft: Box<EnvelopeDraft>, bill: Option<Box<Bill>> } -> Result<SealedEnvelope, SealError>;
        /// Checks an envelope of at most 2 MiB, as received, and records nothing.
        verify => Verify { bytes: Bytes } -> VerifyReport;
        /// Checks at most [`BATCH_MAX`] envelopes of at most [`BATCH_BYTES_MAX`] in all, each as
        /// `verify` does; more are all refused. The reports come in order.
        verify_many => VerifyMany { items: Vec<Bytes> } -> Vec<VerifyReport>;
        /// Checks an envelope and records its nonce on disk, so that it is accepted only once.
        consume => Consume { bytes: Bytes } -> VerifyReport, once;
        /// Looks up an envelope that this node made.
        find => Find { id: EnvelopeId } -> Result<Option<LoggedEnvelope>, SealError>;
        /// Lists the envelopes that this node made, newest first.
        log => Log { page: LogRange } -> Result<Vec<EnvelopeHead>, SealError>;
        /// Erases envelopes from every file of the store, and answers with their number. Their hashes stay.
erase => Erase { erasure: Erasure } -> Result<u64, SealError>;
/// Signs what the transparency log holds now.
        checkpoint => Checkpoint {} -> Result<SignedCheckpoint, SealError>;
        /// Reads a tile of the transparency log, or the entries that it has the hashes of; `None` if the log
        /// does not reach so far.
        tile => Tile { tile: Tile, are_entries: bool } -> Result<Option<Vec<Hash>>, SealError>;
        /// Proves that an envelope is in the transparency log; `None` if it is not.
        prove => Prove { id: EnvelopeId } -> Result<Option<InclusionProof>, SealError>;
    }
}

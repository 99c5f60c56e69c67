//! Resolves the parents of an envelope.

use bizra_proof::envelope::{VerifiedEnvelope, VerifyReport};
use bizra_proof::reject::RejectCode;
use bizra_store::{Store, StoreError};

/// Adds to `report` the check of the earlier envelopes that this one cites as parents, if it cites any.
pub(super) fn add_provenance_check_to_report(
    report: &mut VerifyReport,
    store: &Store,
    verified: &VerifiedEnvelope,
) {
    if verified.provenance.is_empty() {
        return;
    }
    match check_parent_envelope_hashes(store, verified) {
        Ok(detail) => report.record_pass("provenance", Some(detail)),
        Err((code, error)) => report.record_failure("provenance", code, error),
    }
}

/// Looks up an envelope's parents among those that this node has sealed, and the unexpired ones that it has accepted.
/// Fails if a parent has a different content hash than claimed; unknown parents are allowed.
///
/// Grandparents were checked when the parents were verified, so one envelope costs at most
/// [`PARENTS_MAX`](bizra_proof::envelope::PARENTS_MAX) lookups.
fn check_parent_envelope_hashes(
    store: &Store,
    verified: &VerifiedEnvelope,
) -> Result<String, (RejectCode, String)> {
    let internal_error = |error: StoreError| (RejectCode::RejectInternal, error.to_string());
    let mut unresolved = 0;
    for parent in &verified.provenance {
        match store.find_envelope_summary(parent.id).map_err(internal_error)? {
            Some(summary) if summary.content_hash == parent.content_hash => (),
            Some(_) => {
                let error = format!(
                    "the content hash cited for parent envelope {} differs from the one this node signed",
                    parent.id
                );
                return Err((RejectCode::RejectHashMismatch, error));
            }
            None => {
                let is_accepted =
                    store.is_envelope_already_accepted(parent.id, &parent.content_hash);
                unresolved += usize::from(!is_accepted.map_err(internal_error)?);
            }
        }
    }
    let total = verified.provenance.len();
    Ok(match unresolved {
        0 => format!("resolved: {total} of {total} parents"),
        _ => format!("unresolved: {unresolved} of {total} parents"),
    })
}

//! Persisted federation membership: one document, always replaced as a whole.

use redb::{TableDefinition, WriteTransaction};

use super::copy::TableCopier;
use super::writer::{WriteOp, WriteOpResult};
use super::{Store, StoreError, missing_table_as_none};

const FEDERATION: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("federation");
const STATE_KEY: &str = "state";

impl Store {
    /// Reads the stored federation state, if any. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn federation_state(&self) -> Result<Option<Vec<u8>>, StoreError> {
        self.read(|txn| {
            let Some(table) = missing_table_as_none(txn.open_table(FEDERATION))? else {
                return Ok(None);
            };
            Ok(table.get(STATE_KEY)?.map(|state| state.value().to_vec()))
        })
    }

    /// Replaces the stored federation state. Returns once the write is durable.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn save_federation_state(&self, state: Vec<u8>) -> Result<(), StoreError> {
        match self.submit_write_and_wait(WriteOp::Federation(state)).await? {
            WriteOpResult::FederationSaved => Ok(()),
            _ => Err(StoreError::Closed),
        }
    }
}

pub(super) fn write_federation_state(
    txn: &WriteTransaction,
    state: &[u8],
) -> Result<(), redb::Error> {
    txn.open_table(FEDERATION)?.insert(STATE_KEY, state)?;
    Ok(())
}

pub(super) fn copy_federation_table(tables: &mut TableCopier<'_>) -> Result<(), redb::Error> {
    tables.copy(FEDERATION)
}

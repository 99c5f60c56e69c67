//! Opens the keystore when the node starts.

use std::sync::Arc;

use bizra_domain::passphrase::Passphrase;
use bizra_proof::id::NodeId;
use bizra_store::keystore::Keystore;
use bizra_store::{Store, passphrase_file};
use tracing::warn;

use crate::node::StartError;

/// Opens, unlocks and loads the keystore, so that errors surface before any actor starts. If the node's database records an
/// identity whose signing keys are missing, fails instead of generating a new identity.
pub(super) async fn open_keystore(
    config: &bizra_config::NodeConfig,
    passphrase: Option<Passphrase>,
    store: &Arc<Store>,
) -> Result<Arc<Keystore>, StartError> {
    let keystore = Arc::new(Keystore::new(&config.data_dir));
    let (task_keystore, file) = (Arc::clone(&keystore), config.passphrase_file.clone());
    let (task_store, data_dir) = (Arc::clone(store), config.data_dir.clone());
    let open = move || -> Result<NodeId, StartError> {
        if task_keystore.is_encrypted()? {
            let passphrase = match (passphrase, file) {
                (Some(passphrase), _) => Some(passphrase),
                (None, Some(file)) => Some(passphrase_file::read(&file)?),
                (None, None) => None,
            };
            passphrase.map_or(Ok(()), |passphrase| task_keystore.unlock(&passphrase))?;
        }
        if task_keystore.read_identities()?.is_empty()
            && let Some(node) = task_store.owner_node_id()?
        {
            return Err(StartError::KeysMissing { node, data_dir });
        }
        let active_node_id =
            task_keystore.load_or_generate()?.first().map(|identity| identity.info.node_id);
        active_node_id.ok_or_else(|| StartError::Actors("the keystore has no identity".into()))
    };
    let map_join_error = |error: tokio::task::JoinError| StartError::Actors(error.into());
    let owner = bizra_os::task::spawn_blocking(open).await.map_err(map_join_error)??;
    // The health check reports an unwritable disk.
    if let Err(error) = store.set_owner_node_id(owner).await {
        warn!(%error, "failed to record the node id in the store");
    }
    Ok(keystore)
}

//! Builds the redactor, which replaces secrets in prompts with placeholders, and loads the key that keeps the
//! placeholders stable across restarts.

use bizra_config::Config;
use bizra_gates::redaction::Redactor;
use bizra_os::private_file;

use crate::actor::run_blocking;
use crate::node::StartError;

/// Name of the file, in the data directory, that holds the key of the placeholders and the fingerprints. If it is lost,
/// private files have to be registered again.
const KEY_FILE: &str = "redaction-key";

pub(super) async fn build_redactor(config: &Config) -> Result<Redactor, StartError> {
    let (inference, dir) = (config.inference.clone(), config.node.data_dir.clone());
    let load = move || {
        bizra_gates::harm::preload_secret_rules();
        let stored_key = private_file::read(&dir.join(KEY_FILE), 32)
            .ok()
            .and_then(|key| key[..].try_into().ok());
        let mut key: [u8; 32] = stored_key.unwrap_or_default();
        if stored_key.is_none() {
            getrandom::fill(&mut key)
                .map_err(|error| format!("failed to generate the redaction key: {error}"))?;
            private_file::write(&dir, KEY_FILE, &key).map_err(|error| error.to_string())?;
        }
        inference.redaction.redactor(key)
    };
    run_blocking(load).await.map_err(StartError::Redaction)
}

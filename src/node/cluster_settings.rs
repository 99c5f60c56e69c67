//! Reads the `[cluster]` configuration into connection settings.

use bizra_cluster::ConnectionSettings;
use bizra_config::ClusterConfig;
use bizra_os::private_file;

use crate::node::StartError;

const URL_BYTES_MAX: usize = 8192;

/// Returns the settings of the shared database; `None` if the node is not a replica.
pub(super) fn load(config: &ClusterConfig) -> Result<Option<ConnectionSettings>, StartError> {
    let (key, url) = match (&config.postgres_url_file, config.postgres_url.expose()) {
        (None, "") => return Ok(None),
        (None, url) => ("cluster.postgres_url", Ok(url.to_owned())),
        (Some(path), "") => {
            let bytes = private_file::read(path, URL_BYTES_MAX).map_err(|error| error.to_string());
            ("cluster.postgres_url_file", bytes.map(|it| String::from_utf8_lossy(&it).into_owned()))
        }
        (Some(_), _) => (
            "cluster.postgres_url",
            Err("cannot be set together with cluster.postgres_url_file".to_owned()),
        ),
    };
    let parse = |url: String| {
        ConnectionSettings::new(&url, config.postgres_ca_file.as_deref())
            .map_err(|error| error.to_string())
    };
    url.and_then(parse).map(Some).map_err(|reason| StartError::Cluster { key, reason })
}

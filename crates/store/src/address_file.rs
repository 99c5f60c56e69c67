//! Address file of a running node, written by the node and read by the CLI.
//!
//! The file is valid only while the process that wrote it holds the data directory lock, so a stale file from a killed
//! node is ignored.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use bizra_os::private_file;
use bizra_os::private_file::PrivateFileError;
use serde::{Deserialize, Serialize};
use tracing::warn;

/// Name of the file, in the data directory, that tells CLI commands the running node's URL.
const FILE_NAME: &str = "address";

/// Maximum size of the address file; a URL, a process id and a digest take about 200 bytes.
const FILE_BYTES_MAX: usize = 1024;

/// URL, process id and certificate fingerprint of a running node.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct RunningNodeAddress {
    /// Process id of the node.
    pub pid: u32,
    /// Base URL of the node: `http://address:port`, or `https://address:port` with TLS.
    pub url: String,
    /// [`certificate_fingerprint`] of the node's TLS certificate.
    pub certificate: Option<String>,
    /// Base URL for other machines, if the node serves the local network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_url: Option<String>,
}

impl RunningNodeAddress {
    /// Describes the current process, listening on `address` with the given certificate fingerprint.
    pub fn for_current_process(address: SocketAddr, tls_fingerprint: Option<String>) -> Self {
        Self {
            pid: std::process::id(),
            url: local_client_url(address, tls_fingerprint.is_some()),
            certificate: tls_fingerprint,
            network_url: None,
        }
    }
}

/// Returns the URL at which local clients reach a node that listens on `address`.
pub fn local_client_url(address: SocketAddr, is_tls: bool) -> String {
    let host = match address.ip() {
        IpAddr::V4(v4) if v4.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(v6) if v6.is_unspecified() => IpAddr::V6(Ipv6Addr::LOCALHOST),
        host => host,
    };
    let scheme = if is_tls { "https" } else { "http" };
    format!("{scheme}://{}", SocketAddr::new(host, address.port()))
}

/// Returns the fingerprint of a DER certificate: BLAKE3, in hex.
pub fn certificate_fingerprint(certificate: &[u8]) -> String {
    blake3::hash(certificate).to_hex().to_string()
}

/// Guard that removes the address file on drop. Requires the data directory lock.
#[derive(Debug)]
pub struct AddressFileGuard {
    data_dir: PathBuf,
    address: SocketAddr,
    /// See [`RunningNodeAddress::network_url`].
    pub network_url: Option<String>,
}

impl AddressFileGuard {
    /// Creates the guard for a node that listens on `address`. Writes nothing yet.
    pub fn new(data_dir: &Path, address: SocketAddr) -> Self {
        Self { data_dir: data_dir.to_owned(), address, network_url: None }
    }

    /// Writes the node's URL and current certificate fingerprint. A failure is only logged.
    pub fn write_url_and_fingerprint(&self, tls_fingerprint: Option<String>) {
        let address = RunningNodeAddress {
            network_url: self.network_url.clone(),
            ..RunningNodeAddress::for_current_process(self.address, tls_fingerprint)
        };
        if let Err(error) = write(&self.data_dir, &address) {
            warn!(%error, "failed to write the address file; CLI commands need --url to reach this node");
        }
    }
}

impl Drop for AddressFileGuard {
    fn drop(&mut self) {
        remove(&self.data_dir);
    }
}

/// Atomically writes the file that tells CLI commands the node's address (mode 0600).
fn write(data_dir: &Path, address: &RunningNodeAddress) -> Result<(), PrivateFileError> {
    let mut text = serde_json::to_vec(address).map_err(|error| PrivateFileError::Io {
        path: data_dir.join(FILE_NAME),
        source: error.into(),
    })?;
    text.push(b'\n');
    private_file::write(data_dir, FILE_NAME, &text)
}

/// Removes the address file, such as a stale one from a killed node. Requires the data directory lock.
///
/// Errors are ignored: a file that cannot be removed cannot be written either, which is logged then. Readers ignore the
/// file once the lock is released.
pub fn remove(data_dir: &Path) {
    let _ = std::fs::remove_file(data_dir.join(FILE_NAME));
}

/// Reads the address file of the node `lock_holder_pid`, which holds the data directory lock. Returns `None` if there
/// is no valid file (the node may be starting) or another process wrote it.
///
/// # Errors
/// When the file cannot be read, or others could have written it.
pub fn read_address_file(
    data_dir: &Path,
    lock_holder_pid: Option<u32>,
) -> Result<Option<RunningNodeAddress>, PrivateFileError> {
    let bytes = match private_file::read(&data_dir.join(FILE_NAME), FILE_BYTES_MAX) {
        Err(error) if error.is_not_found() => return Ok(None),
        result => result?,
    };
    let address: Option<RunningNodeAddress> = serde_json::from_slice(&bytes).ok();
    Ok(address.filter(|address| Some(address.pid) == lock_holder_pid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unspecified_address_is_reached_on_loopback() {
        for (address, is_tls, expected) in [
            ("0.0.0.0:80", false, "http://127.0.0.1:80"),
            ("[::]:3001", true, "https://[::1]:3001"),
            ("10.0.0.1:3001", true, "https://10.0.0.1:3001"),
        ] {
            assert_eq!(local_client_url(address.parse().unwrap(), is_tls), expected);
        }
    }

    #[test]
    fn an_address_is_valid_only_while_its_writer_holds_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let address = RunningNodeAddress::for_current_process(
            "127.0.0.1:5".parse().unwrap(),
            Some(certificate_fingerprint(b"x")),
        );
        assert_eq!(read_address_file(dir.path(), Some(address.pid)).unwrap(), None);
        write(dir.path(), &address).unwrap();
        assert_eq!(
            read_address_file(dir.path(), Some(address.pid)).unwrap(),
            Some(address.clone())
        );
        // Stale file, while another process holds the lock.
        assert_eq!(read_address_file(dir.path(), Some(address.pid + 1)).unwrap(), None);
        assert_eq!(read_address_file(dir.path(), None).unwrap(), None);
        remove(dir.path());
        remove(dir.path());
        assert_eq!(read_address_file(dir.path(), Some(address.pid)).unwrap(), None);
    }

    #[test]
    fn a_world_writable_file_is_rejected_and_a_garbled_one_is_ignored() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE_NAME);
        private_file::write(dir.path(), FILE_NAME, b"{\"pid\":1").unwrap();
        assert_eq!(read_address_file(dir.path(), Some(1)).unwrap(), None);
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o666)).unwrap();
        assert!(
            read_address_file(dir.path(), Some(1)).unwrap_err().to_string().contains("chmod 600")
        );
    }
}

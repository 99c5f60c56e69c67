//! TLS for the listener: one certificate chain and its key, loaded from PEM files and reloadable at runtime.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use bizra_store::address_file::certificate_fingerprint;
use rustls::ServerConfig;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;
use zeroize::Zeroizing;

/// Maximum bytes read from a PEM file. A typical chain is about 10 kB.
const FILE_BYTES_MAX: u64 = 1 << 20;

const CERTIFICATE: &str = "certificate";
const KEY: &str = "private key";

/// Error from loading the TLS certificate or key.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The TLS certificate file or private key file cannot be read.
    #[error("{}: {source}", path.display())]
    File {
        /// Path of the file.
        path: PathBuf,
        /// Underlying I/O error.
        source: io::Error,
        /// Whether the file is the private key.
        is_key: bool,
    },
    /// The key file is accessible to other users.
    #[error("TLS key {0} is readable by others; run: chmod 600 {0}", path.display())]
    InsecureKeyPermissions {
        /// Path of the key file.
        path: PathBuf,
    },
    /// A TLS file does not contain the expected certificate or private key in PEM format.
    #[error("{} contains no {what} in PEM format{reason}", path.display())]
    Malformed {
        /// Path of the file.
        path: PathBuf,
        /// Expected PEM item: `certificate` or `private key`.
        what: &'static str,
        /// Parse error prefixed with `: `, or empty.
        reason: String,
    },
    /// The certificate and key do not match, or rustls rejects them.
    #[error("the certificate in {} cannot be used: {reason}", path.display())]
    Unusable {
        /// Path of the certificate file.
        path: PathBuf,
        /// Error message from rustls.
        reason: String,
    },
}

impl TlsError {
    /// Whether the error concerns the private key rather than the certificate.
    pub fn is_key_error(&self) -> bool {
        match self {
            Self::InsecureKeyPermissions { .. } | Self::Malformed { what: KEY, .. } => true,
            Self::File { is_key, .. } => *is_key,
            Self::Malformed { .. } | Self::Unusable { .. } => false,
        }
    }
}

/// Reloadable TLS certificate and key; cheap to clone, and clones share the loaded state.
#[derive(Clone, Debug)]
pub struct ReloadableTlsConfig(Arc<TlsInner>);

#[derive(Debug)]
struct TlsInner {
    certificate_path: PathBuf,
    key_path: PathBuf,
    loaded: ArcSwap<LoadedCertificate>,
}

#[derive(Debug)]
struct LoadedCertificate {
    config: Arc<ServerConfig>,
    /// First certificate of the chain, in DER.
    leaf: Vec<u8>,
}

impl ReloadableTlsConfig {
    /// Loads the certificate chain and private key from PEM files.
    ///
    /// # Errors
    /// [`TlsError`] naming the offending file.
    pub fn load(certificate_path: &Path, key_path: &Path) -> Result<Self, TlsError> {
        let loaded = ArcSwap::from_pointee(load_certificate(certificate_path, key_path)?);
        let (certificate_path, key_path) = (certificate_path.to_owned(), key_path.to_owned());
        Ok(Self(Arc::new(TlsInner { certificate_path, key_path, loaded })))
    }

    /// Reloads the TLS certificate and private key from their files. Only new connections are affected.
    ///
    /// # Errors
    /// As [`ReloadableTlsConfig::load`]; the previous certificate stays in use.
    pub fn reload(&self) -> Result<(), TlsError> {
        self.0
            .loaded
            .store(Arc::new(load_certificate(&self.0.certificate_path, &self.0.key_path)?));
        Ok(())
    }

    /// Returns the fingerprint of the current certificate.
    pub fn fingerprint(&self) -> String {
        certificate_fingerprint(&self.0.loaded.load().leaf)
    }

    /// Returns the current certificate in DER, without the rest of its chain.
    pub fn certificate(&self) -> Vec<u8> {
        self.0.loaded.load().leaf.clone()
    }

    pub(super) fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(Arc::clone(&self.0.loaded.load().config))
    }
}

/// Loads the files into a server config: TLS 1.2 and 1.3, HTTP/1.1 only, no client certificates, no early data.
fn load_certificate(
    certificate_path: &Path,
    key_path: &Path,
) -> Result<LoadedCertificate, TlsError> {
    let chain = read_certificate_chain(certificate_path)?;
    let leaf = chain.first().map(|first| first.to_vec()).unwrap_or_default();
    let key = read_key(key_path)?;
    let unusable = |error: rustls::Error| TlsError::Unusable {
        path: certificate_path.to_owned(),
        reason: error.to_string(),
    };
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(unusable)?
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .map_err(unusable)?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(LoadedCertificate { config: Arc::new(config), leaf })
}

fn read_certificate_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let malformed =
        |reason| TlsError::Malformed { path: path.to_owned(), what: CERTIFICATE, reason };
    let (bytes, _) = read_file_and_mode(path).map_err(|source| file_error(path, source, false))?;
    let chain: Result<Vec<_>, pem::Error> = CertificateDer::pem_slice_iter(&bytes).collect();
    let chain = chain.map_err(|error| malformed(format!(": {error}")))?;
    if chain.is_empty() { Err(malformed(String::new())) } else { Ok(chain) }
}

fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let (bytes, mode) =
        read_file_and_mode(path).map_err(|source| file_error(path, source, true))?;
    // Group access is allowed, for certificate managers; world access is not.
    if mode & 0o007 != 0 {
        return Err(TlsError::InsecureKeyPermissions { path: path.to_owned() });
    }
    PrivateKeyDer::from_pem_slice(&bytes).map_err(|error| {
        let reason = match error {
            pem::Error::NoItemsFound => String::new(),
            error => format!(": {error}"),
        };
        TlsError::Malformed { path: path.to_owned(), what: KEY, reason }
    })
}

fn file_error(path: &Path, source: io::Error, is_key: bool) -> TlsError {
    TlsError::File { path: path.to_owned(), source, is_key }
}

/// Reads a file and its permission bits. Follows symlinks, since certificates are often installed that way.
fn read_file_and_mode(path: &Path) -> io::Result<(Zeroizing<Vec<u8>>, u32)> {
    // Opening a FIFO would block.
    if !std::fs::metadata(path)?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    let file = File::open(path)?;
    let mode = file.metadata()?.mode();
    let mut bytes = Zeroizing::new(Vec::new());
    file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok((bytes, mode))
}

//! TLS certificate verification for connections to a node.
//!
//! A node found through its data directory is pinned to the certificate recorded there, regardless of names and
//! validity dates: anyone who could change that file could also read the token. A node given by `--url` is verified
//! against `--ca` or the system trust store. Verification cannot be disabled.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bizra_store::address_file::certificate_fingerprint;
use bizra_terminal::error::CliError;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};

/// Maximum size of a PEM file, in bytes. A few CAs take tens of kilobytes, a full system bundle a few hundred.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Trust policy for the node's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TlsTrustPolicy {
    /// Trusts only the certificate with this fingerprint.
    Pinned(String),
    /// Trusts the certificates in this PEM file, and any certificate that chains to one of them.
    File(PathBuf),
    /// Trusts any certificate that chains to the system trust store.
    System,
}

impl TlsTrustPolicy {
    /// Builds a rustls client configuration that enforces this policy.
    ///
    /// # Errors
    /// Fails if no trusted certificate can be loaded.
    pub(super) fn rustls_client_config(&self) -> Result<ClientConfig, CliError> {
        let provider = Arc::new(ring::default_provider());
        let (pinned, roots) = match self {
            Self::Pinned(fingerprint) => (vec![fingerprint.clone()], Vec::new()),
            Self::File(path) => {
                let certificates = read_certificates(path)?;
                (certificates.iter().map(|it| certificate_fingerprint(it)).collect(), certificates)
            }
            Self::System => (Vec::new(), rustls_native_certs::load_native_certs().certs),
        };
        let authorities = ca_verifier(roots, &provider);
        if pinned.is_empty() && authorities.is_none() {
            let text = "the system trust store is empty; pass the node's certificate with --ca";
            return Err(CliError::Usage(text.to_owned()));
        }
        let verifier = PinningVerifier { pinned, authorities, provider: Arc::clone(&provider) };
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| CliError::Usage(error.to_string()))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        Ok(config)
    }
}

fn ca_verifier(
    certificates: Vec<CertificateDer<'static>>,
    provider: &Arc<CryptoProvider>,
) -> Option<Arc<WebPkiServerVerifier>> {
    let mut roots = RootCertStore::empty();
    // Skip certificates that are unusable as roots; they may still match as pinned certificates.
    roots.add_parsable_certificates(certificates);
    WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider)).build().ok()
}

/// Reads the certificates in a PEM file.
///
/// # Errors
/// Fails if the file cannot be read or contains no certificate.
pub(super) fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, CliError> {
    let file_error = |reason: String| CliError::Usage(format!("{}: {reason}", path.display()));
    let metadata = std::fs::metadata(path).map_err(|error| file_error(error.to_string()))?;
    if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
        return Err(file_error(format!(
            "must be a regular file of at most {FILE_BYTES_MAX} bytes"
        )));
    }
    let bytes = std::fs::read(path).map_err(|error| file_error(error.to_string()))?;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
    match certificates {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) => Err(file_error("no PEM certificate found".to_owned())),
        Err(error) => Err(file_error(format!("invalid PEM certificate: {error}"))),
    }
}

/// Verifier that accepts pinned certificates by fingerprint and checks all others against CAs.
#[derive(Debug)]
struct PinningVerifier {
    pinned: Vec<String>,
    authorities: Option<Arc<WebPkiServerVerifier>>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinningVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        // The handshake signature, verified below, proves that the node has the private key.
        if self.pinned.contains(&certificate_fingerprint(end_entity)) {
            return Ok(ServerCertVerified::assertion());
        }
        match &self.authorities {
            Some(authorities) => authorities.verify_server_cert(
                end_entity,
                intermediates,
                server_name,
                ocsp_response,
                now,
            ),
            None => Err(CertificateError::UnknownIssuer.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Returns a description of the rustls certificate error in the source chain of `error`, if there is one.
pub(super) fn describe_certificate_error(error: &reqwest::Error) -> Option<String> {
    let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(error);
    while let Some(inner) = cause {
        // `io::Error::source` skips the wrapped error, so it is unwrapped explicitly.
        let wrapped = inner.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
        let tls = wrapped
            .and_then(|wrapped| wrapped.downcast_ref::<rustls::Error>())
            .or_else(|| inner.downcast_ref::<rustls::Error>());
        if let Some(rustls::Error::InvalidCertificate(problem)) = tls {
            return Some(match problem {
                CertificateError::UnknownIssuer => "unknown issuer".to_owned(),
                CertificateError::Other(_) => "self-signed, or not a server certificate".to_owned(),
                other => other.to_string(),
            });
        }
        cause = wrapped.map_or_else(
            || inner.source(),
            |wrapped| Some(wrapped as &(dyn std::error::Error + 'static)),
        );
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_ca_file_error_names_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ca.pem");
        for text in [None, Some(""), Some("-----BEGIN CERTIFICATE-----\nAAAA\n")] {
            if let Some(text) = text {
                std::fs::write(&path, text).unwrap();
            }
            let error = TlsTrustPolicy::File(path.clone()).rustls_client_config().unwrap_err();
            assert!(error.exit_code() == 2 && error.to_string().contains("ca.pem"), "{error}");
        }
        let error = TlsTrustPolicy::File(dir.path().to_owned()).rustls_client_config().unwrap_err();
        assert!(error.to_string().contains("must be a regular file"), "{error}");
    }
}

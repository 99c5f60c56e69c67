//! Ed25519 identities: signing, verification and key files.

use std::path::{Path, PathBuf};

use bizra_omega::proof::bytes;
use bizra_omega::proof::identity::{
    NodeKey, PublicKey, Signature, SignaturePurpose, SignatureWithSigner, VerifyError,
};
use bizra_os::private_file;
use bizra_os::private_file::PrivateFileError;
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use serde::Deserialize;
use zeroize::Zeroizing;

use crate::error::{Error, ExceptionClass, Result, catch_panic_without_gil};
use crate::id::{NodeId, hash_of};
use crate::input::BytesArg;

/// Maximum size of a key file, the same as in a node's keystore.
const FILE_BYTES_MAX: usize = 4096;

/// Standalone Ed25519 key pair, held only in this process.
///
/// NodeIdentity() generates a new key from the system's random source. Two identities are equal if their public keys
/// are. Identities cannot be pickled, because the pickle would contain the secret key.
#[pyclass(module = "bizra", frozen)]
pub(crate) struct NodeIdentity {
    key: NodeKey,
    /// Secret bytes of `key`, retained for `save` and `secret_bytes`.
    secret: Zeroizing<[u8; 32]>,
}

impl NodeIdentity {
    fn from_bytes(secret: Zeroizing<[u8; 32]>) -> Self {
        Self { key: NodeKey::from_secret(&secret), secret }
    }

    /// Returns the public key.
    pub(crate) fn verifying_key(&self) -> &PublicKey {
        self.key.public_key()
    }

    /// Signs `message`, domain-separated by `purpose` (such as message or envelope). Release the GIL before calling
    /// this.
    pub(crate) fn sign_with_purpose(
        &self,
        purpose: SignaturePurpose,
        message: &[u8],
    ) -> SignatureWithSigner {
        self.key.sign(purpose, message)
    }

    /// Serializes the identity in the unencrypted file format of a node's keystore.
    fn to_key_file(&self) -> Zeroizing<Vec<u8>> {
        let secret = Zeroizing::new(bytes::to_hex(&*self.secret));
        let public = self.verifying_key().to_hex();
        // Allocate the maximum size: reallocation would leave copies of the secret in memory.
        let mut text = Zeroizing::new(Vec::with_capacity(FILE_BYTES_MAX));
        text.extend_from_slice(br#"{"version":1,"protection":"none","label":null,"public_key":""#);
        text.extend_from_slice(public.as_bytes());
        text.extend_from_slice(br#"","secret":""#);
        text.extend_from_slice(secret.as_bytes());
        text.extend_from_slice(b"\"}\n");
        text
    }
}

#[pymethods]
impl NodeIdentity {
    #[new]
    fn new(py: Python<'_>) -> Result<Self> {
        catch_panic_without_gil(py, || {
            let mut secret = Zeroizing::new([0; 32]);
            getrandom::fill(&mut *secret).map_err(|error| {
                Error::unavailable(format!("failed to get random bytes: {error}"))
            })?;
            Ok(Self::from_bytes(secret))
        })
    }

    /// Creates an identity from a 32-byte secret key. Raises InvalidInput for any other length.
    #[staticmethod]
    fn from_secret(py: Python<'_>, secret: BytesArg) -> Result<Self> {
        let len = secret.len();
        let secret = <[u8; 32]>::try_from(&*secret)
            .map(Zeroizing::new)
            .map_err(|_| Error::invalid(format!("Secret must be 32 bytes, got {len}")))?;
        catch_panic_without_gil(py, || Ok(Self::from_bytes(secret)))
    }

    /// Loads an identity from a file written by save() or by a node's keystore.
    ///
    /// Raises PermissionError if the file is readable by others or belongs to another user. Raises
    /// InvalidInput if the file is encrypted: only the node that wrote it can use it.
    #[staticmethod]
    fn load(py: Python<'_>, path: PathBuf) -> PyResult<Self> {
        Ok(catch_panic_without_gil(py, || {
            let text = private_file::read(&path, FILE_BYTES_MAX);
            let text = text.map_err(|error| key_file_error(&error))?;
            parse_key_file(&path, &text)
        })?)
    }

    /// Writes the secret key to a new file with mode 0600. Never overwrites an existing file.
    #[pyo3(signature = (path))]
    fn save(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        Ok(catch_panic_without_gil(py, || {
            let result = private_file::write_new(&path, &self.to_key_file());
            result.map_err(|error| key_file_error(&error))
        })?)
    }

    /// Node id derived from the public key.
    #[getter]
    fn node_id(&self) -> NodeId {
        NodeId(self.verifying_key().node_id())
    }

    /// The public key, 64 lower-case hex digits.
    #[getter]
    fn public_key(&self) -> String {
        self.verifying_key().to_hex()
    }

    /// Signs a message and returns the signature as 128 lower-case hex digits.
    ///
    /// The signed bytes are the 64 hex digits of the message's domain_separated_digest, so a message signature is never
    /// valid as an envelope signature. Signing is deterministic.
    fn sign(&self, py: Python<'_>, message: BytesArg) -> Result<String> {
        catch_panic_without_gil(py, || {
            Ok(self.sign_with_purpose(SignaturePurpose::Message, &message).signature.to_hex())
        })
    }

    /// Whether the signature is valid for the message and key. Strict: False unless signature and key are exactly 128
    /// and 64 lower-case hex digits, and False for weak keys and non-canonical signatures.
    #[staticmethod]
    fn verify(
        py: Python<'_>,
        message: BytesArg,
        signature: &str,
        public_key: &str,
    ) -> Result<bool> {
        catch_panic_without_gil(py, || {
            Ok(verify_hex_signature(&message, signature, public_key).is_ok())
        })
    }

    /// Returns the 32-byte secret key. Python does not zeroize it; the caller must protect it.
    fn secret_bytes<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        PyBytes::new(py, &*self.secret)
    }

    fn __repr__(&self) -> String {
        format!("NodeIdentity(node_id='{}')", self.verifying_key().node_id().short())
    }

    fn __eq__(&self, other: &Self) -> bool {
        self.verifying_key() == other.verifying_key()
    }

    fn __hash__(&self) -> u64 {
        hash_of(self.verifying_key())
    }

    fn __copy__(slf: Py<Self>) -> Py<Self> {
        slf
    }

    fn __deepcopy__(slf: Py<Self>, _memo: &Bound<'_, PyAny>) -> Py<Self> {
        slf
    }

    fn __reduce__(&self) -> PyResult<()> {
        let reason =
            "a NodeIdentity is not pickled because that would copy its secret key; use save()";
        Err(PyTypeError::new_err(reason))
    }
}

fn verify_hex_signature(
    message: &[u8],
    signature: &str,
    public_key: &str,
) -> Result<(), VerifyError> {
    let signature = Signature::from_hex(signature)?;
    PublicKey::from_hex(public_key)?.verify_prehashed_or_raw_message(message, &signature)
}

/// Fields of an identity file, borrowed from a buffer that is zeroized on drop.
#[derive(Deserialize)]
struct IdentityFileFields<'a> {
    version: u32,
    protection: &'a str,
    public_key: &'a str,
    secret: &'a str,
}

fn parse_key_file(path: &Path, text: &[u8]) -> Result<NodeIdentity> {
    let invalid_file = |reason: &str| Error::invalid(format!("{}: {reason}", path.display()));
    let file: IdentityFileFields<'_> = serde_json::from_slice(text)
        .map_err(|_| invalid_file("not an identity file, or truncated"))?;
    if file.version != 1 {
        return Err(invalid_file("identity file has an unknown version"));
    }
    if file.protection != "none" {
        return Err(invalid_file(
            "identity file is encrypted; only a node with the passphrase can use it",
        ));
    }
    let secret = bytes::from_hex::<32>(file.secret).map(Zeroizing::new);
    let secret = secret.map_err(|_| invalid_file("secret key is not 64 hex digits"))?;
    let identity = NodeIdentity::from_bytes(secret);
    if file.public_key != identity.verifying_key().to_hex() {
        return Err(invalid_file("secret key does not match the public key"));
    }
    Ok(identity)
}

fn key_file_error(error: &PrivateFileError) -> Error {
    let class = match error {
        PrivateFileError::Io { .. } | PrivateFileError::Exists { .. } => {
            ExceptionClass::StorageError
        }
        PrivateFileError::InsecureMode { .. } | PrivateFileError::WrongOwner { .. } => {
            ExceptionClass::Forbidden
        }
        PrivateFileError::NotSmallFile { .. } => ExceptionClass::InvalidInput,
        PrivateFileError::Random(_) => ExceptionClass::Unavailable,
    };
    Error::new(class, error.to_string())
}

//! Creates and verifies envelopes without a node.

use bizra_omega::gates::constitution;
use bizra_omega::proof::bytes;
use bizra_omega::proof::envelope::{
    EnvelopeDraft, EnvelopeId, ParentEnvelopeRef, SealError, SealedEnvelope, TTL_S_MAX,
    VerifyOptions, verify,
};
use bizra_omega::proof::identity::SignaturePurpose;
use bizra_omega::proof::json::{parse, to_canonical_bytes};
use pyo3::prelude::*;
use pyo3::types::PyTuple;
use serde_json::Value;

use crate::clock::now_ms;
use crate::constitution::Constitution;
use crate::error::{Error, Result, catch_panic_without_gil, json_to_python};
use crate::id::{NodeId, NodeIdArg, hash_of};
use crate::identity::NodeIdentity;
use crate::input::{BytesArg, py_object_to_json_bytes, random_bytes, string_or_empty};
use crate::verification::EnvelopeVerification;

/// Signed envelope (format "2.0"): a payload, its hash, and a header that anybody can verify.
///
/// Created by create() or parsed by from_json(). A parsed envelope is unverified until you call verify(). Two envelopes
/// are equal if all their fields are.
#[pyclass(module = "bizra", frozen)]
pub(crate) struct PCIEnvelope {
    fields: Value,
    /// The whole envelope as single-line JSON.
    json: String,
}

impl PCIEnvelope {
    /// Wraps a signed Rust envelope for Python.
    pub(crate) fn from_signed_envelope(sealed: &SealedEnvelope) -> Self {
        Self { fields: sealed.to_value(), json: sealed.json.to_string() }
    }
}

#[pymethods]
impl PCIEnvelope {
    /// Seals a payload: creates an envelope signed by ``identity``.
    ///
    /// ``payload`` is JSON text or any JSON-serializable object (I-JSON: no duplicate keys, integers within 2**53 - 1;
    /// at most 1 MiB and 64 levels). ``ttl`` is the validity period, 1 to 3600 seconds. ``provenance`` lists up to 64
    /// parents: envelopes, or pairs of id and content hash. ``audience`` is the only node that may consume the
    /// envelope. ``constitution`` is the constitution whose digest is recorded, by default the built-in one.
    ///
    /// Raises InvalidInput if an argument violates the envelope format.
    #[staticmethod]
    #[pyo3(signature = (identity, payload, ttl=3600, provenance=None, *, audience=None, constitution=None))]
    fn create(
        py: Python<'_>,
        identity: &NodeIdentity,
        payload: &Bound<'_, PyAny>,
        ttl: i64,
        provenance: Option<&Bound<'_, PyAny>>,
        audience: Option<NodeIdArg>,
        constitution: Option<&Constitution>,
    ) -> PyResult<Self> {
        let payload = py_object_to_json_bytes(payload)?;
        let provenance =
            provenance.map(extract_parent_envelope_refs).transpose()?.unwrap_or_default();
        let constitution = constitution.map(|constitution| constitution.inner.digest());
        let ttl_s = u32::try_from(ttl).map_err(|_| {
            Error::invalid(format!("ttl must be 1 to {TTL_S_MAX} seconds, got {ttl}"))
        })?;
        Ok(catch_panic_without_gil(py, || {
            let payload = parse(&payload).map_err(|error| {
                Error::invalid(format!("Invalid JSON: {error}")).with_code("INVALID_JSON")
            })?;
            let draft = EnvelopeDraft {
                id: EnvelopeId(random_bytes()?),
                timestamp_ms: now_ms(),
                ttl_s,
                audience: audience.map(|node| node.0),
                provenance,
                constitution: constitution
                    .unwrap_or_else(|| constitution::Constitution::default().digest()),
                gates: None,
                payload,
            };
            sign_envelope(identity, draft)
        })?)
    }

    /// Parses an envelope from JSON text, bytes or a dictionary, without verifying it.
    ///
    /// Raises InvalidInput, with the reject code as its code, if the envelope is malformed.
    #[staticmethod]
    fn from_json(py: Python<'_>, data: &Bound<'_, PyAny>) -> PyResult<Self> {
        let data = py_object_to_json_bytes(data)?;
        Ok(catch_panic_without_gil(py, || parse_envelope(&data))?)
    }

    /// Verifies the format, sender and key, TTL, timestamp, content hash, signature and, if given, the audience.
    ///
    /// ``now`` is the time of the check in Unix seconds, by default the current time. Replay attacks are not detected
    /// here: only a node records the envelopes that it has consumed. Pass ``fresh=False`` to accept an envelope past
    /// its TTL, such as that of a stored answer.
    #[pyo3(signature = (*, now=None, audience=None, fresh=true))]
    fn verify(
        &self,
        py: Python<'_>,
        now: Option<f64>,
        audience: Option<NodeIdArg>,
        fresh: bool,
    ) -> Result<EnvelopeVerification> {
        verify_envelope_bytes(py, self.json.as_bytes(), now, audience, fresh)
    }

    /// Verifies an envelope given as JSON bytes, with the same checks as verify(). Also accepts an object with an
    /// "envelope" field, whose other fields must then match the signed payload. Never raises for bad data.
    #[staticmethod]
    #[pyo3(signature = (data, *, now=None, audience=None, fresh=true))]
    fn verify_json(
        py: Python<'_>,
        data: BytesArg,
        now: Option<f64>,
        audience: Option<NodeIdArg>,
        fresh: bool,
    ) -> Result<EnvelopeVerification> {
        verify_envelope_bytes(py, &data, now, audience, fresh)
    }

    /// Returns the envelope as single-line JSON.
    fn to_json(&self) -> &str {
        &self.json
    }

    /// Returns the envelope as a dictionary.
    fn to_dict<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        py.import("json")?.call_method1("loads", (&self.json,))
    }

    /// Envelope id: ``pci_`` and 32 hex digits. Also serves as the nonce against replay attacks.
    #[getter]
    fn id(&self) -> String {
        string_or_empty(&self.fields["id"])
    }

    /// Format version, "2.0".
    #[getter]
    fn version(&self) -> String {
        string_or_empty(&self.fields["version"])
    }

    /// Node id of the claimed sender.
    #[getter]
    fn sender(&self) -> PyResult<NodeId> {
        let id = self.fields["sender"].as_str().and_then(|text| text.parse().ok());
        Ok(NodeId(id.ok_or_else(|| Error::internal("envelope has no sender"))?))
    }

    /// Public key of the signer, 64 hex digits.
    #[getter]
    fn public_key(&self) -> String {
        string_or_empty(&self.fields["public_key"])
    }

    /// Creation time, RFC 3339 in UTC.
    #[getter]
    fn timestamp(&self) -> String {
        string_or_empty(&self.fields["timestamp"])
    }

    /// Validity period in seconds, counted from the timestamp.
    #[getter]
    fn ttl(&self) -> i64 {
        self.fields["ttl"].as_f64().unwrap_or_default() as i64
    }

    /// Id of the only node that may accept the envelope, or None if any node may.
    #[getter]
    fn audience(&self) -> Option<NodeId> {
        self.fields["audience"].as_str().and_then(|text| text.parse().ok()).map(NodeId)
    }

    /// The domain-separated digest of the payload's canonical form (RFC 8785), 64 hex digits.
    #[getter]
    fn content_hash(&self) -> String {
        string_or_empty(&self.fields["content_hash"])
    }

    /// Earlier envelopes that this one was derived from, as pairs of id and content hash.
    #[getter]
    fn provenance(&self) -> Vec<(String, String)> {
        let parents = self.fields["provenance"].as_array();
        let parent = |parent: &Value| {
            (string_or_empty(&parent["id"]), string_or_empty(&parent["content_hash"]))
        };
        parents.into_iter().flatten().map(parent).collect()
    }

    /// Digest of the constitution (gate policy) in force when the envelope was created, 64 hex digits.
    #[getter]
    fn constitution(&self) -> String {
        string_or_empty(&self.fields["constitution"])
    }

    /// Results of the gates (content checks) that ran on the payload, as a dictionary; None if none ran.
    #[getter]
    fn gates<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        json_to_python(py, self.fields.get("gates").unwrap_or(&Value::Null))
    }

    /// The payload in canonical JSON; None if it was stripped from the envelope, leaving only its hash.
    #[getter]
    fn payload(&self, py: Python<'_>) -> Result<Option<String>> {
        let Some(payload) = self.fields.get("payload") else { return Ok(None) };
        catch_panic_without_gil(py, || {
            let bytes =
                to_canonical_bytes(payload).map_err(|error| Error::invalid(error.to_string()))?;
            String::from_utf8(bytes).map(Some).map_err(|error| Error::internal(error.to_string()))
        })
    }

    /// Ed25519 signature of the envelope, 128 hex digits.
    #[getter]
    fn signature(&self) -> String {
        string_or_empty(&self.fields["signature"])
    }

    fn __repr__(&self) -> String {
        let sender = self.sender().map(|node| node.0.short()).unwrap_or_default();
        format!("PCIEnvelope(id='{}', sender={sender})", self.id())
    }

    fn __eq__(&self, other: &Self) -> bool {
        self.fields == other.fields
    }

    fn __hash__(&self) -> u64 {
        hash_of(&(self.fields["id"].as_str(), self.fields["signature"].as_str()))
    }

    fn __reduce__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyTuple>> {
        let from_pickle = py.get_type::<Self>().getattr("_from_pickle")?;
        PyTuple::new(py, [from_pickle, PyTuple::new(py, [&self.json])?.into_any()])
    }

    #[staticmethod]
    fn _from_pickle(py: Python<'_>, json: &str) -> Result<Self> {
        catch_panic_without_gil(py, || parse_envelope(json.as_bytes()))
    }
}

fn parse_envelope(data: &[u8]) -> Result<PCIEnvelope> {
    let fields = verify::extract_well_formed_envelope(data)
        .map_err(|(code, error)| Error::invalid(error).with_code(code.as_str()))?;
    Ok(PCIEnvelope { json: fields.to_string(), fields })
}

fn sign_envelope(identity: &NodeIdentity, draft: EnvelopeDraft) -> Result<PCIEnvelope> {
    let to_invalid_input = |error: SealError| Error::invalid(error.to_string());
    let unsigned =
        draft.into_unsigned_envelope(identity.verifying_key()).map_err(to_invalid_input)?;
    let signed = identity.sign_with_purpose(SignaturePurpose::Envelope, unsigned.signing_bytes());
    let sealed = unsigned.attach_signature(&signed).map_err(to_invalid_input)?;
    Ok(PCIEnvelope::from_signed_envelope(&sealed))
}

fn verify_envelope_bytes(
    py: Python<'_>,
    data: &[u8],
    now_unix_s: Option<f64>,
    audience: Option<NodeIdArg>,
    rejects_expired: bool,
) -> Result<EnvelopeVerification> {
    let now_ms = match now_unix_s {
        None => now_ms(),
        // Far beyond the range of a timestamp, and still exact in an f64.
        Some(seconds) if seconds.abs() < 1e12 => (seconds * 1e3) as i64,
        Some(seconds) => {
            return Err(Error::invalid(format!("now: {seconds} is not a valid Unix time")));
        }
    };
    let audiences = audience.map(|node| vec![node.0]);
    let options =
        VerifyOptions { audiences, requires_fresh: rejects_expired, ..VerifyOptions::default() };
    catch_panic_without_gil(py, || {
        Ok(EnvelopeVerification::new(verify::verify(data, now_ms, &options)))
    })
}

/// Converts the `provenance` argument: an iterable of envelopes or (id, content hash) pairs.
fn extract_parent_envelope_refs(provenance: &Bound<'_, PyAny>) -> PyResult<Vec<ParentEnvelopeRef>> {
    provenance.try_iter()?.map(|item| extract_parent_envelope_ref(&item?)).collect()
}

fn extract_parent_envelope_ref(item: &Bound<'_, PyAny>) -> PyResult<ParentEnvelopeRef> {
    let (id, content_hash) = match item.cast::<PCIEnvelope>() {
        Ok(envelope) => (envelope.get().id(), envelope.get().content_hash()),
        Err(_) => match item.extract::<(String, String)>() {
            Ok(pair) => pair,
            Err(_) => {
                let message =
                    "each item of provenance must be an envelope or an (id, content hash) pair";
                return Err(Error::invalid(message).into());
            }
        },
    };
    let hash = bytes::from_hex(&content_hash)
        .map_err(|error| Error::invalid(format!("invalid parent content hash: {error}")))?;
    let id = EnvelopeId::from_text(&id)
        .ok_or_else(|| Error::invalid("a parent id must be pci_ and 32 hex digits"))?;
    Ok(ParentEnvelopeRef { id, content_hash: hash })
}

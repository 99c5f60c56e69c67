//! Tasks whose result is numbers and not text: embeddings and rerank.
//!
//! A task travels as the JSON prompt of an [`InferenceRequest`], so routing, limits, charging and proofs treat it like
//! any other request. Its result is one [`EncoderOutputVector`] per input. A new task needs an input format here, an
//! [`InferenceRequestKind`], an endpoint, and support in the backends that can compute it.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bizra_proof::digest::{Digest, domain_separated_digest};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::inference::InferenceRequest;
use crate::inference::conversation::InferenceRequestKind;
use crate::inference::request::RawInferenceRequest;

/// Maximum number of inputs or documents per request; OpenAI's limit for embeddings.
pub const INPUTS_MAX: usize = 2048;

/// Limit on a rerank query's size in bytes multiplied by the number of documents, since the query is processed once per
/// document.
pub const QUERY_BYTES_MAX: usize = 4 << 20;

/// Maximum vector dimension. The widest published models have 8,192.
pub const DIMENSIONS_MAX: usize = 16_384;

/// Input of an embedding or rerank request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EmbedOrRerankInput {
    /// The query that each input is scored against; `None` requests embeddings.
    pub query: Option<String>,
    /// Texts to embed, or documents to score: 1 to [`INPUTS_MAX`].
    pub inputs: Vec<String>,
    /// Whether an input longer than the model's context is truncated. Otherwise it is an error.
    pub truncate: bool,
}

impl EmbedOrRerankInput {
    /// Parses the inputs of an embedding or rerank request; `None` if the request generates text or its prompt is
    /// invalid.
    pub fn from_request(request: &InferenceRequest) -> Option<Self> {
        Self::parse(request.kind, &request.prompt)
    }

    pub(super) fn parse(kind: InferenceRequestKind, prompt: &str) -> Option<Self> {
        let task: Self =
            kind.is_embedding_or_rerank().then(|| serde_json::from_str(prompt).ok())??;
        let query_bytes =
            task.query.as_ref().map_or(0, String::len).saturating_mul(task.inputs.len());
        let is_bounded =
            (1..=INPUTS_MAX).contains(&task.inputs.len()) && query_bytes <= QUERY_BYTES_MAX;
        (task.request_kind() == kind && is_bounded).then_some(task)
    }

    /// Returns the request kind: [`InferenceRequestKind::Rerank`] if there is a query, otherwise
    /// [`InferenceRequestKind::Embedding`].
    pub fn request_kind(&self) -> InferenceRequestKind {
        if self.query.is_some() {
            InferenceRequestKind::Rerank
        } else {
            InferenceRequestKind::Embedding
        }
    }

    /// Converts the embedding or rerank inputs to an inference request whose prompt is their JSON encoding.
    pub fn to_request(&self) -> RawInferenceRequest {
        let prompt = serde_json::to_string(self).unwrap_or_default();
        RawInferenceRequest {
            prompt,
            kind: self.request_kind(),
            max_tokens: Some(1),
            ..RawInferenceRequest::default()
        }
    }

    /// Checks a backend's result: one finite vector per input, all of one width, which is 1 for rerank.
    ///
    /// # Errors
    /// The first violation.
    pub fn check_vectors(&self, vectors: &[EncoderOutputVector]) -> Result<(), String> {
        if vectors.len() != self.inputs.len() {
            return Err(format!(
                "the backend returned {} vectors for {} inputs",
                vectors.len(),
                self.inputs.len()
            ));
        }
        let width_max = if self.query.is_some() { 1 } else { DIMENSIONS_MAX };
        let width = vectors.first().map_or(1, |vector| vector.0.len());
        if !(1..=width_max).contains(&width) || vectors.iter().any(|it| it.0.len() != width) {
            return Err(
                "the backend returned vectors of inconsistent or invalid dimensions".to_owned()
            );
        }
        if vectors.iter().flat_map(|vector| &vector.0).any(|number| !number.is_finite()) {
            return Err("a returned embedding or rerank score contains NaN or infinity".to_owned());
        }
        Ok(())
    }
}

/// An embedding, or a rerank score as a vector of width 1. Serialized as [`EncoderOutputVector::to_base64`].
#[derive(Clone, Debug, PartialEq)]
pub struct EncoderOutputVector(pub Vec<f32>);

impl EncoderOutputVector {
    /// Little-endian `f32` values in standard base64, as OpenAI's `encoding_format: base64`.
    pub fn to_base64(&self) -> String {
        BASE64_STANDARD.encode(self.le_bytes().collect::<Vec<_>>())
    }

    /// Scales the vector to an L2 norm of 1. A zero vector is unchanged.
    #[must_use]
    pub fn normalized(mut self) -> Self {
        let norm = self.0.iter().map(|it| f64::from(*it).powi(2)).sum::<f64>().sqrt();
        if norm > 0.0 {
            self.0.iter_mut().for_each(|it| *it = (f64::from(*it) / norm) as f32);
        }
        self
    }

    fn le_bytes(&self) -> impl Iterator<Item = u8> {
        self.0.iter().flat_map(|number| number.to_le_bytes())
    }
}

impl Serialize for EncoderOutputVector {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.to_base64())
    }
}

impl<'de> Deserialize<'de> for EncoderOutputVector {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = BASE64_STANDARD.decode(String::deserialize(deserializer)?);
        let bytes = bytes.map_err(serde::de::Error::custom)?;
        Ok(Self(bytes.as_chunks().0.iter().copied().map(f32::from_le_bytes).collect()))
    }
}

/// Hashes embeddings or rerank scores for the `vectors_hash` field of a signed envelope; the caller adds the salt. The
/// hashed bytes are `inference-vectors-v1:`, then all values in order as little-endian `f32`.
pub fn vectors_digest(vectors: &[EncoderOutputVector]) -> Digest {
    let mut bytes = b"inference-vectors-v1:".to_vec();
    vectors.iter().for_each(|vector| bytes.extend(vector.le_bytes()));
    domain_separated_digest(&bytes)
}

//! Text embeddings: unit vectors whose cosine measures similarity.
//!
//! An [`EmbedderId`] identifies the vector space. Vectors of different embedders, versions or dimensions are
//! incompatible and never compared.

use std::fmt::{self, Debug, Display, Formatter};

use serde::{Deserialize, Serialize};

pub mod ngram;

/// Maximum size of a text to embed, in bytes of UTF-8.
///
/// This is the size limit of a pattern, and about the input limit of hosted embedding models (8192 tokens).
pub const TEXT_BYTES_MAX: usize = 32 * 1024;

/// Identifier of a text embedder and its vector space. Embeddings are comparable only if their embedder ids are equal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EmbedderId {
    /// Embedder name; includes a digest of the files for a model loaded from disk.
    pub name: String,
    /// Version of the embedding algorithm. Must be incremented by any code change that alters its output.
    pub version: u32,
    /// Number of components per vector.
    pub dimension: usize,
}

impl EmbedderId {
    /// Returns the `MODEL` part of an embedder name of the form `MODEL@DIGEST`.
    pub fn model_name(&self) -> &str {
        self.name.rsplit_once('@').map_or(&self.name, |(model, _)| model)
    }
}

impl Display for EmbedderId {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.name, self.version, self.dimension)
    }
}

/// Error from embedding a text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EmbedError {
    /// The text is blank, or its embedding is the zero vector, which cannot be normalized.
    #[error("cannot embed the text: it is blank or yields a zero vector")]
    Empty,
    /// The text exceeds [`TEXT_BYTES_MAX`].
    #[error("the text to embed has {bytes} bytes; the limit is {TEXT_BYTES_MAX}")]
    TooLong {
        /// Length of the text, in bytes.
        bytes: usize,
    },
    /// The model returned no vector.
    #[error("the embedding model failed: {0}")]
    Failed(String),
}

/// A text embedder.
pub trait Embed: Send + Sync + Debug {
    /// Identifier of this embedder.
    fn id(&self) -> &EmbedderId;

    /// Embeds a text, deterministically. Shape: `[dimension]`.
    ///
    /// The vector is finite and L2-normalized, so cosine similarity is the dot product. CPU-bound, for many
    /// milliseconds with a model: do not call it on a thread that must not block.
    ///
    /// # Errors
    /// [`EmbedError`].
    fn embed(&self, text: &str) -> Result<Vec<f32>, EmbedError>;
}

/// Scales `vector` to unit length (L2 norm) and converts it to `f32`.
///
/// # Errors
/// [`EmbedError::Empty`] if the norm is zero or not finite.
pub fn l2_normalize(vector: &[f64]) -> Result<Vec<f32>, EmbedError> {
    let norm = vector.iter().map(|component| component * component).sum::<f64>().sqrt();
    if !(norm.is_finite() && norm > 0.0) {
        return Err(EmbedError::Empty);
    }
    // Narrowing to f32 is harmless: a component that underflows is negligible in a unit vector.
    Ok(vector.iter().map(|component| (component / norm) as f32).collect())
}

/// Returns the text if it is within the size limit and not blank.
///
/// # Errors
/// [`EmbedError::TooLong`], [`EmbedError::Empty`].
pub fn validate_text_to_embed(text: &str) -> Result<&str, EmbedError> {
    match text.len() {
        bytes if bytes > TEXT_BYTES_MAX => Err(EmbedError::TooLong { bytes }),
        _ if text.trim().is_empty() => Err(EmbedError::Empty),
        _ => Ok(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_differ_in_each_field() {
        let id = EmbedderId { name: "a".into(), version: 1, dimension: 4 };
        assert_eq!(id.to_string(), "a/1/4");
        let json = serde_json::to_string(&id).unwrap();
        assert_eq!(serde_json::from_str::<EmbedderId>(&json).unwrap(), id);
        for other in [
            EmbedderId { name: "b".into(), ..id.clone() },
            EmbedderId { version: 2, ..id.clone() },
            EmbedderId { dimension: 5, ..id.clone() },
        ] {
            assert!(other > id);
            assert_ne!(other.to_string(), id.to_string());
        }
    }

    #[test]
    fn zero_and_non_finite_vectors_cannot_be_normalized() {
        assert_eq!(l2_normalize(&[3.0, -4.0]), Ok(vec![0.6, -0.8]));
        for vector in [&[][..], &[0.0, -0.0], &[f64::NAN, 1.0], &[f64::INFINITY, 1.0]] {
            assert_eq!(l2_normalize(vector), Err(EmbedError::Empty), "{vector:?}");
        }
    }

    #[test]
    fn blank_or_oversized_text_is_rejected() {
        for blank in ["", " \n\t", "\u{2003}\u{a0}"] {
            assert_eq!(validate_text_to_embed(blank), Err(EmbedError::Empty));
        }
        let longest = "\u{e9}".repeat(TEXT_BYTES_MAX / 2);
        assert_eq!(validate_text_to_embed(&longest), Ok(longest.as_str()));
        let error = validate_text_to_embed(&"x".repeat(TEXT_BYTES_MAX + 1)).unwrap_err();
        assert_eq!(error.to_string(), "the text to embed has 32769 bytes; the limit is 32768");
    }
}

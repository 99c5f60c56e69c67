//! Image inputs for vision models.

use std::fmt;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bizra_proof::digest::{Digest, domain_separated_digest};
use serde::{Deserialize, Serialize};

/// Image formats that model servers accept, by their magic bytes.
const FORMATS: [(&[u8], MediaType); 4] = [
    (b"\x89PNG", "image/png"),
    (b"\xff\xd8\xff", "image/jpeg"),
    (b"GIF8", "image/gif"),
    (b"RIFF", "image/webp"),
];

/// A media type from [`FORMATS`].
type MediaType = &'static str;

/// An encoded image, which the node does not decode. Cheap to clone.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Image {
    media_type: MediaType,
    bytes: Arc<[u8]>,
}

impl std::hash::Hash for Image {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.bytes.hash(state);
    }
}

impl fmt::Debug for Image {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} bytes", self.media_type, self.bytes.len())
    }
}

impl From<Image> for String {
    fn from(image: Image) -> Self {
        image.to_url()
    }
}

impl TryFrom<String> for Image {
    type Error = ImageError;

    fn try_from(url: String) -> Result<Self, ImageError> {
        Self::parse(&url)
    }
}

/// Parse error of an image input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    /// The input is a URL other than `data:`.
    #[error("image URLs are not fetched; send the image as a base64 data: URL")]
    RemoteUrl,
    /// The input is not valid base64.
    #[error("image data must be base64, as in data:image/png;base64,...")]
    Encoding,
    /// The image format is not supported.
    #[error("unsupported image format; expected PNG, JPEG, GIF or WebP")]
    Format,
}

impl Image {
    /// Parses a `data:` URL or bare base64.
    ///
    /// # Errors
    /// See [`ImageError`].
    pub fn parse(text: &str) -> Result<Self, ImageError> {
        let encoded = match text.split_once(";base64,") {
            Some((head, encoded)) if head.starts_with("data:") => encoded,
            _ if text.contains("://") => return Err(ImageError::RemoteUrl),
            _ => text,
        };
        let bytes = STANDARD.decode(encoded.trim()).map_err(|_| ImageError::Encoding)?;
        let format = FORMATS.iter().find(|(magic, _)| bytes.starts_with(magic));
        let (_, media_type) = format.ok_or(ImageError::Format)?;
        Ok(Self { media_type, bytes: bytes.into() })
    }

    /// The media type, such as `image/png`.
    pub const fn media_type(&self) -> &'static str {
        self.media_type
    }

    /// Encodes the image as standard base64.
    pub fn to_base64(&self) -> String {
        STANDARD.encode(&self.bytes)
    }

    /// Encodes the image as a `data:` URL.
    pub fn to_url(&self) -> String {
        format!("data:{};base64,{}", self.media_type, self.to_base64())
    }

    /// Domain-separated digest of the bytes, which identifies the image in signed envelopes.
    pub fn digest(&self) -> Digest {
        domain_separated_digest(&self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_parses_from_data_url_or_base64() {
        let url = "data:image/jpg;base64,iVBORw0KGgo=";
        let image = Image::parse(url).unwrap();
        assert_eq!(Image::parse("iVBORw0KGgo="), Ok(image.clone()));
        assert_eq!(
            image.to_url(),
            "data:image/png;base64,iVBORw0KGgo=",
            "the media type comes from the magic bytes"
        );
        assert_eq!(image.digest(), domain_separated_digest(b"\x89PNG\r\n\x1a\n"));
        for (text, error) in [
            ("https://example.com/a.png", ImageError::RemoteUrl),
            ("file:///etc/passwd", ImageError::RemoteUrl),
            ("data:image/png,abc", ImageError::Encoding),
            ("data:text/plain;base64,aGVsbG8=", ImageError::Format),
            ("", ImageError::Format),
        ] {
            assert_eq!(Image::parse(text), Err(error), "{text}");
        }
    }
}

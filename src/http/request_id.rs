//! Request IDs for responses, logs and traces. The layers of `tower-http` are not used because they accept any
//! client-supplied text as the ID.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use axum::extract::FromRequestParts;
use bizra_api::schema::REQUEST_ID_CHARS_MAX;
use bizra_domain::name::is_ascii_identifier;
use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::request::Parts;

use crate::http::error::ApiError;

/// Header that carries the request ID.
pub const X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// Request ID: 1 to 64 characters of `A-Z a-z 0-9 . _ -`.
#[derive(Clone, PartialEq, Eq)]
pub struct RequestId(Arc<str>);

impl RequestId {
    /// Returns the request ID from the `x-request-id` header if it is valid, otherwise a random one.
    pub(super) fn from_headers_or_random(headers: &HeaderMap) -> Self {
        headers.get(X_REQUEST_ID).and_then(Self::from_header).unwrap_or_else(Self::random)
    }

    fn from_header(value: &HeaderValue) -> Option<Self> {
        let text = value.to_str().ok()?;
        is_ascii_identifier(text, b"._-", REQUEST_ID_CHARS_MAX).then(|| Self(text.into()))
    }

    pub(super) fn random() -> Self {
        // If the OS random generator fails, a non-unique ID is better than a failed request.
        static KEY: LazyLock<[u8; 32]> = LazyLock::new(|| random_bytes().unwrap_or_default());
        static COUNT: AtomicU64 = AtomicU64::new(0);
        // A keyed hash of a counter is as unpredictable as random bytes and needs no syscall per request.
        let hash = blake3::keyed_hash(&KEY, &COUNT.fetch_add(1, Ordering::Relaxed).to_be_bytes());
        Self(hash.to_hex()[..32].into())
    }

    /// The id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub(super) fn to_header(&self) -> HeaderValue {
        // The fallback is unreachable: every character of a request ID is valid in a header.
        HeaderValue::from_str(&self.0).unwrap_or_else(|_| HeaderValue::from_static("invalid"))
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl<S: Sync> FromRequestParts<S> for RequestId {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        parts.extensions.get::<Self>().cloned().ok_or_else(|| {
            ApiError::internal("the request has no id: the request id middleware did not run")
        })
    }
}

/// Returns `N` bytes from the OS random generator.
///
/// # Errors
/// 500 if the generator fails.
pub(super) fn random_bytes<const N: usize>() -> Result<[u8; N], ApiError> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)
        .map_err(|error| ApiError::internal(format!("failed to get random bytes: {error}")))?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id_from_header(value: &[u8]) -> RequestId {
        let mut headers = HeaderMap::new();
        headers.insert(X_REQUEST_ID, HeaderValue::from_bytes(value).unwrap());
        RequestId::from_headers_or_random(&headers)
    }

    #[test]
    fn a_valid_id_is_kept() {
        for id in ["a", "A-b_c.9", &"x".repeat(64)] {
            assert_eq!(id_from_header(id.as_bytes()).as_str(), id);
        }
    }

    #[test]
    fn an_invalid_id_is_replaced_by_a_random_one() {
        let long = "x".repeat(65);
        for id in ["", "a b", "a\tb", "\u{e9}", "a\"b", "{}", long.as_str()] {
            let generated = id_from_header(id.as_bytes());
            assert_eq!(generated.as_str().len(), 32, "{id:?}");
            assert_ne!(generated, id_from_header(id.as_bytes()));
        }
        assert_eq!(RequestId::from_headers_or_random(&HeaderMap::new()).as_str().len(), 32);
    }
}

//! Authentication and authorization: endpoint access classes, caller locality and the bearer token.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;
use bizra_config::AuthMode;
use bizra_domain::ledger::KEY_PREFIX;
use hyper::header::{AUTHORIZATION, HeaderName};
use hyper::{HeaderMap, StatusCode};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use crate::http::error::ApiError;
use crate::http::proxies::has_proxy_header;
use crate::http::server::PeerAddr;

const X_API_KEY: HeaderName = HeaderName::from_static("x-api-key");

/// Access class of an endpoint, which determines when a caller needs the node's bearer token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessClass {
    /// Health checks, open to everyone.
    Open,
    /// Read-only endpoints. Their responses must not contain secrets, because HTTP compression can leak them.
    Read,
    /// Endpoints that do work, such as inference. The request body is read before the handler's timeout starts.
    Act,
    /// Administrative endpoints, such as signing and fault injection. Each call is written to the audit log first.
    Privileged,
}

/// The node's bearer token: 32 random bytes as 43 base64url characters. Redacted in `Debug` output.
#[derive(Clone)]
pub struct BearerToken(Zeroizing<String>);

impl BearerToken {
    pub(super) fn new(text: Zeroizing<String>) -> Self {
        Self(text)
    }

    /// Whether `text` equals this token, compared in constant time.
    pub fn matches(&self, text: &[u8]) -> bool {
        self.0.as_bytes().ct_eq(text).into()
    }

    /// Returns the secret token text, for the node's owner.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for BearerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BearerToken(hidden)")
    }
}

/// Token-based access policy. Clones share the token.
#[derive(Clone, Debug)]
pub struct TokenAuthPolicy {
    mode: AuthMode,
    token: Arc<ArcSwap<BearerToken>>,
    /// Serializes token replacement, so that the token in memory is the last one written to disk.
    replace_lock: Arc<Mutex<()>>,
}

impl TokenAuthPolicy {
    /// Creates a policy with the given mode and token.
    pub fn new(mode: AuthMode, token: BearerToken) -> Self {
        Self { mode, token: Arc::new(ArcSwap::from_pointee(token)), replace_lock: Arc::default() }
    }

    /// Checks that the caller may use an endpoint of the given access class.
    ///
    /// # Errors
    /// 401 if a required token is missing or invalid.
    pub fn authorize_caller(
        &self,
        class: AccessClass,
        peer: Option<PeerAddr>,
        headers: &HeaderMap,
    ) -> Result<(), ApiError> {
        if !self.caller_needs_token(class, peer, headers) {
            return Ok(());
        }
        self.verify_owner_token(headers).map_err(|error| {
            match classify_caller_location(peer, headers) {
            CallerNetworkLocation::Proxied => error.with_details(
                "the request came through a proxy on this machine, so it does not count as local",
            ),
            _ => error,
        }
        })
    }

    /// Whether this caller needs the node's bearer token for an endpoint of the given access class.
    pub(super) fn caller_needs_token(
        &self,
        class: AccessClass,
        peer: Option<PeerAddr>,
        headers: &HeaderMap,
    ) -> bool {
        self.is_token_needed(
            class,
            classify_caller_location(peer, headers) == CallerNetworkLocation::Loopback,
        )
    }

    /// Checks that the request has the node's bearer token, even if the caller is on this machine.
    ///
    /// # Errors
    /// 401 if the token is missing or invalid.
    pub fn verify_owner_token(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        let unauthorized =
            |error| Err(ApiError::new(StatusCode::UNAUTHORIZED, "UNAUTHORIZED", error));
        // Anthropic clients send their key in `x-api-key`.
        if let Some(key) = headers.get(X_API_KEY)
            && !headers.contains_key(AUTHORIZATION)
        {
            let is_valid = self.token.load().matches(key.as_bytes());
            return if is_valid { Ok(()) } else { unauthorized("invalid token for this node") };
        }
        let mut values = headers.get_all(AUTHORIZATION).iter();
        match (values.next().map(|value| parse_bearer_token(value.as_bytes())), values.next()) {
            (Some(Some(token)), None) if self.token.load().matches(token) => Ok(()),
            (Some(Some(_)), None) => unauthorized("invalid token for this node"),
            (None, _) => unauthorized(
                "missing token; `bizra token` prints it. Inference endpoints also accept an API key",
            ),
            _ => unauthorized(
                "expected exactly one Authorization header of the form: Bearer <token>",
            ),
        }
    }

    /// Replaces the token with the one that `create_token` returns; the old one is rejected from then on. Blocks while
    /// `create_token` runs.
    ///
    /// # Errors
    /// The error of `create_token`; the old token then stays valid.
    pub fn replace_token<E>(
        &self,
        create_token: impl FnOnce() -> Result<BearerToken, E>,
    ) -> Result<(), E> {
        let _guard = self.replace_lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.token.store(Arc::new(create_token()?));
        Ok(())
    }

    /// Replaces the token with the one that all replicas of the cluster share.
    pub(crate) fn set_cluster_token(&self, token: &str) {
        self.token.store(Arc::new(BearerToken::new(token.to_owned().into())));
    }

    fn is_token_needed(&self, class: AccessClass, is_local: bool) -> bool {
        match (class, self.mode, is_local) {
            (AccessClass::Open, _, _) => false,
            (_, _, false) | (_, AuthMode::Token, true) => true,
            (AccessClass::Read | AccessClass::Act, AuthMode::Local, true) => false,
            (AccessClass::Privileged, AuthMode::Local, true) => true,
            (_, AuthMode::TrustLoopback, true) => false,
        }
    }
}

/// Extracts the API key from `Authorization: Bearer` (OpenAI style) or `x-api-key` (Anthropic style).
pub(super) fn extract_api_key(headers: &HeaderMap) -> Option<&[u8]> {
    let bearers = headers
        .get_all(AUTHORIZATION)
        .iter()
        .filter_map(|value| parse_bearer_token(value.as_bytes()));
    bearers
        .chain(headers.get(X_API_KEY).map(AsRef::as_ref))
        .find(|it| it.starts_with(KEY_PREFIX.as_bytes()))
}

pub(super) fn api_key_not_allowed_error() -> ApiError {
    ApiError::forbidden(
        "NOT_FOR_KEYS",
        "API keys are only valid for inference; this operation requires the node's token",
    )
}

/// Extracts the token from an `Authorization: Bearer` value (RFC 6750). The scheme is case-insensitive.
fn parse_bearer_token(value: &[u8]) -> Option<&[u8]> {
    let (scheme, token) = value.split_at_checked(b"Bearer ".len())?;
    scheme.eq_ignore_ascii_case(b"Bearer ").then(|| token.trim_ascii())
}

/// Network location of a caller relative to this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerNetworkLocation {
    /// The caller runs on this machine.
    Loopback,
    /// Behind a proxy on this machine; the real origin is unknown.
    Proxied,
    /// On another machine.
    Remote,
}

impl CallerNetworkLocation {
    /// Returns the name used in the audit log.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Loopback => "loopback",
            Self::Proxied => "relayed",
            Self::Remote => "distant",
        }
    }
}

/// Determines whether the caller is on this machine, behind a proxy on it, or remote. Forwarding headers on a loopback
/// connection mean that a local proxy relays a caller who may be anywhere. A caller without an address counts as remote.
pub(super) fn classify_caller_location(
    peer: Option<PeerAddr>,
    headers: &HeaderMap,
) -> CallerNetworkLocation {
    let is_loopback =
        peer.is_some_and(|PeerAddr(address)| address.ip().to_canonical().is_loopback());
    match is_loopback {
        false => CallerNetworkLocation::Remote,
        true if has_proxy_header(headers) => CallerNetworkLocation::Proxied,
        true => CallerNetworkLocation::Loopback,
    }
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;

    const TOKEN: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8";

    fn auth(mode: AuthMode) -> TokenAuthPolicy {
        TokenAuthPolicy::new(mode, BearerToken::new(Zeroizing::new(TOKEN.to_owned())))
    }

    fn peer_addr(address: &str) -> Option<PeerAddr> {
        Some(PeerAddr(address.parse().unwrap()))
    }

    fn authorization_headers(value: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(AUTHORIZATION, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        headers
    }

    #[test]
    fn token_requirement_depends_on_class_mode_and_caller_location() {
        use AccessClass::{Act, Open, Privileged, Read};
        use AuthMode::{Local, Token, TrustLoopback};
        // Columns: access class, auth mode, allowed without a token from loopback, and from a remote address.
        let table = [
            (Open, Token, true, true),
            (Open, Local, true, true),
            (Open, TrustLoopback, true, true),
            (Read, Token, false, false),
            (Read, Local, true, false),
            (Read, TrustLoopback, true, false),
            (Act, Token, false, false),
            (Act, Local, true, false),
            (Act, TrustLoopback, true, false),
            (Privileged, Token, false, false),
            (Privileged, Local, false, false),
            (Privileged, TrustLoopback, true, false),
        ];
        let local = ["127.0.0.1:5", "127.9.9.9:5", "[::1]:5", "[::ffff:127.0.0.1]:5"];
        let remote = ["192.0.2.1:5", "0.0.0.0:5", "[2001:db8::1]:5", "[::ffff:192.0.2.1]:5"];
        let bearer = authorization_headers(&format!("Bearer {TOKEN}"));
        for (class, mode, is_local_allowed, is_remote_allowed) in table {
            let auth = auth(mode);
            for (peers, is_allowed) in [(local, is_local_allowed), (remote, is_remote_allowed)] {
                for peer in peers.map(peer_addr) {
                    let without_token = auth.authorize_caller(class, peer, &HeaderMap::new());
                    assert_eq!(without_token.is_ok(), is_allowed, "{class:?} {mode:?} {peer:?}");
                    assert!(auth.authorize_caller(class, peer, &bearer).is_ok());
                }
            }
            let without_token = auth.authorize_caller(class, None, &HeaderMap::new());
            assert_eq!(
                without_token.is_ok(),
                class == Open,
                "a caller without an address counts as remote"
            );
        }
    }

    #[test]
    fn only_the_exact_bearer_token_is_accepted() {
        let auth = auth(AuthMode::Token);
        let is_authorized = |headers: &HeaderMap| {
            auth.authorize_caller(AccessClass::Read, peer_addr("[::1]:1"), headers).is_ok()
        };
        for scheme in ["Bearer", "bearer", "BEARER"] {
            assert!(is_authorized(&authorization_headers(&format!("{scheme} {TOKEN}"))));
        }
        let (short, long) = (&TOKEN[1..], format!("{TOKEN}A"));
        let other_case = TOKEN.to_ascii_lowercase();
        for wrong in [
            "",
            "Bearer",
            "Bearer ",
            TOKEN,
            &format!("Basic {TOKEN}"),
            &format!("Bearer{TOKEN}"),
            &format!("Bearer {short}"),
            &format!("Bearer {long}"),
            &format!("Bearer {other_case}"),
            &format!("Bearer {TOKEN}, Bearer {TOKEN}"),
            "Bearer \u{e9}\u{4e2d}",
        ] {
            assert!(!is_authorized(&authorization_headers(wrong)), "{wrong:?}");
        }
        let mut duplicate_headers = authorization_headers(&format!("Bearer {TOKEN}"));
        duplicate_headers.append(AUTHORIZATION, HeaderValue::from_static("Bearer x"));
        assert!(!is_authorized(&duplicate_headers));
    }

    #[test]
    fn a_caller_behind_a_local_proxy_is_not_local() {
        let auth = auth(AuthMode::TrustLoopback);
        for name in ["x-forwarded-for", "forwarded", "via", "x-real-ip"] {
            let mut headers = HeaderMap::new();
            headers.insert(name, HeaderValue::from_static("127.0.0.1"));
            assert!(
                auth.authorize_caller(AccessClass::Privileged, peer_addr("127.0.0.1:1"), &headers)
                    .is_err()
            );
        }
    }

    #[test]
    fn debug_output_redacts_the_token() {
        assert_eq!(format!("{:?}", auth(AuthMode::Local).token.load_full()), "BearerToken(hidden)");
    }
}

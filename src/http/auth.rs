//! Authentication and authorization: endpoint access classes, caller locality and the bearer token.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use bizra_config::AuthMode;
use bizra_domain::inference::egress::CallerKey;
use bizra_domain::ledger::KEY_PREFIX;
use bizra_domain::rate::ClientIdentity;
use bizra_proof::bytes::to_hex;
use bizra_proof::digest::{Digest, domain_separated_digest, sha256_hex};
use hyper::header::{AUTHORIZATION, HeaderName};
use hyper::{HeaderMap, StatusCode};
use subtle::ConstantTimeEq;
use tokio::time::Instant;
use zeroize::Zeroizing;

use crate::http::app::AppState;
use crate::http::error::ApiError;
use crate::http::proxies::has_proxy_header;
use crate::http::request_id::random_bytes;
use crate::http::server::PeerAddr;

const X_API_KEY: HeaderName = HeaderName::from_static("x-api-key");

/// Prefix of the code in the owner's sign-in link, by which the web UI tells it from an invitation.
pub(super) const SIGN_IN_CODE_PREFIX: &str = "bizra-owner-";

/// Time for which the owner's sign-in link is valid.
pub(super) const SIGN_IN_LINK_VALID: Duration = Duration::from_secs(15 * 60);

/// Maximum number of the owner's unused sign-in links. A further one replaces the oldest.
const SIGN_IN_LINKS_MAX: usize = 16;

/// Kind of work that an endpoint does. Who may call it is its [`Audience`].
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

/// Callers that may use an endpoint besides the node's owner; by default none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Audience {
    /// Every caller, whose credentials are then not read.
    pub everyone: bool,
    /// Clients with an API key.
    pub api_keys: bool,
    /// Guests. A tunnel or proxy makes any caller look local, so a guest must be assumed to be a stranger.
    pub guests: bool,
}

impl Audience {
    /// Checks that `client` belongs to this audience.
    ///
    /// # Errors
    /// As [`require_owner`].
    pub(super) fn authorize(self, client: ClientIdentity) -> Result<(), ApiError> {
        match client {
            ClientIdentity::Key(_) if self.api_keys => Ok(()),
            ClientIdentity::Anonymous if self.guests => Ok(()),
            _ => require_owner(client),
        }
    }
}

/// Checks that `client` is the node's owner.
///
/// # Errors
/// 403 for an API key, 401 for a guest.
pub(super) fn require_owner(client: ClientIdentity) -> Result<(), ApiError> {
    match client {
        _ if client.is_owner() => Ok(()),
        ClientIdentity::Anonymous => Err(guest_not_allowed_error()),
        _ => Err(ApiError::forbidden(
            "NOT_FOR_KEYS",
            "API keys are only valid for inference; this operation requires the node's token",
        )),
    }
}

/// Returns the id under which the data of `client` is stored.
///
/// # Errors
/// 401 for a guest, or a client without such an id.
pub(super) fn require_storage_id(
    app: &AppState,
    client: ClientIdentity,
) -> Result<String, ApiError> {
    let id = app.handles.accounts.lock_key_registry().storage_id(client);
    id.filter(|_| client != ClientIdentity::Anonymous).ok_or_else(guest_not_allowed_error)
}

pub(super) fn guest_not_allowed_error() -> ApiError {
    let error = "missing or invalid token: this operation is closed to guests. `bizra token` prints the token, and `bizra open` signs in to the web UI";
    ApiError::new(StatusCode::UNAUTHORIZED, "UNAUTHORIZED", error)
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
    /// SHA-256 of the other replicas' tokens, in hex. They are valid here too.
    replica_hashes: Arc<ArcSwap<Vec<String>>>,
    /// Serializes token replacement, so that the token in memory is the last one written to disk.
    replace_lock: Arc<Mutex<()>>,
    sign_in_links: Arc<Mutex<VecDeque<PendingSignInLink>>>,
}

/// A sign-in link of the owner that has not been used yet.
#[derive(Debug)]
struct PendingSignInLink {
    code_digest: Digest,
    expires_at: Instant,
    /// Token at the time of issue. Its rotation revokes the link.
    token: Arc<BearerToken>,
}

impl TokenAuthPolicy {
    /// Creates a policy with the given mode and token.
    pub fn new(mode: AuthMode, token: BearerToken) -> Self {
        Self {
            mode,
            token: Arc::new(ArcSwap::from_pointee(token)),
            replica_hashes: Arc::default(),
            replace_lock: Arc::default(),
            sign_in_links: Arc::default(),
        }
    }

    /// Whether the configuration treats this caller as the owner without the token.
    pub(super) fn trusts_as_owner(&self, location: CallerNetworkLocation) -> bool {
        self.mode == AuthMode::TrustLoopback && location == CallerNetworkLocation::Loopback
    }

    /// Whether the configuration lets this caller be a guest.
    pub(super) fn admits_as_guest(&self, location: CallerNetworkLocation) -> bool {
        self.mode == AuthMode::Local && location == CallerNetworkLocation::Loopback
    }

    /// Returns a new code that [`Self::redeem_sign_in_code`] exchanges for the token once, within 15 minutes.
    ///
    /// # Errors
    /// 500 if the random generator fails.
    pub(crate) fn issue_sign_in_code(&self) -> Result<String, ApiError> {
        let code = new_sign_in_code()?;
        let mut links = self.sign_in_links.lock().unwrap_or_else(PoisonError::into_inner);
        if links.len() == SIGN_IN_LINKS_MAX {
            links.pop_front();
        }
        links.push_back(PendingSignInLink {
            code_digest: domain_separated_digest(code.as_bytes()),
            expires_at: Instant::now() + SIGN_IN_LINK_VALID,
            token: self.token.load_full(),
        });
        Ok(code)
    }

    /// Uses up the sign-in code with this digest, and returns the token if the code was valid.
    pub(super) fn redeem_sign_in_code(&self, code_digest: &Digest) -> Option<Arc<BearerToken>> {
        let mut links = self.sign_in_links.lock().unwrap_or_else(PoisonError::into_inner);
        let index = links.iter().position(|link| link.code_digest == *code_digest)?;
        let link = links.remove(index)?;
        let is_current = self.token.load().matches(link.token.expose().as_bytes());
        (is_current && Instant::now() < link.expires_at).then_some(link.token)
    }

    /// Checks that the request has the node's bearer token, even if the caller is on this machine.
    ///
    /// # Errors
    /// 401 if the token is missing or invalid.
    pub fn verify_owner_token(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        let unauthorized =
            |error| Err(ApiError::new(StatusCode::UNAUTHORIZED, "UNAUTHORIZED", error));
        // Anthropic clients send their key in `x-api-key`. The other header may then hold a provider's.
        match headers.get(X_API_KEY) {
            Some(key) if self.is_token(key.as_bytes()) => return Ok(()),
            Some(_) if !headers.contains_key(AUTHORIZATION) => {
                return unauthorized("invalid token for this node");
            }
            _ => {}
        }
        let mut values = headers.get_all(AUTHORIZATION).iter();
        match (values.next().map(|value| parse_bearer_token(value.as_bytes())), values.next()) {
            (Some(Some(token)), None) if self.is_token(token) => Ok(()),
            (Some(Some(_)), None) => unauthorized("invalid token for this node"),
            (None, _) => unauthorized(
                "missing API key or token. The node's owner creates a key with `bizra keys create NAME`, and `bizra token` prints the token",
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

    /// Replaces this replica's token, if one is given, and the hashes of the others.
    pub(crate) fn set_cluster_tokens(&self, token: Option<&str>, hashes: Vec<String>) {
        self.replica_hashes.store(Arc::new(hashes));
        token
            .iter()
            .for_each(|it| self.token.store(Arc::new(BearerToken::new((*it).to_owned().into()))));
    }

    /// Returns this node's own token.
    pub(super) fn token(&self) -> Arc<BearerToken> {
        self.token.load_full()
    }

    fn is_token(&self, text: &[u8]) -> bool {
        let hashes = self.replica_hashes.load();
        // The time of this comparison tells only about a hash.
        self.token.load().matches(text)
            || (!hashes.is_empty() && hashes.contains(&sha256_hex(text)))
    }
}

/// Returns a random code for the owner's sign-in link.
pub(super) fn new_sign_in_code() -> Result<String, ApiError> {
    Ok(format!("{SIGN_IN_CODE_PREFIX}{}", to_hex(&random_bytes::<24>()?)))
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

impl TokenAuthPolicy {
    /// Returns the credential in `headers` that may be the caller's own key for a provider: one that is not this node's.
    pub(super) fn caller_key(&self, headers: &HeaderMap) -> Option<CallerKey> {
        let bearer = headers.get(AUTHORIZATION).and_then(|it| parse_bearer_token(it.as_bytes()));
        let credentials = headers.get(X_API_KEY).map(AsRef::as_ref).into_iter().chain(bearer);
        let mut others = credentials.filter(|it| !self.is_token(it));
        others.find_map(|it| CallerKey::new(std::str::from_utf8(it).ok()?))
    }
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
    fn only_loopback_callers_are_served_without_credentials() {
        use AuthMode::{Local, Token, TrustLoopback};
        let local = ["127.0.0.1:5", "127.9.9.9:5", "[::1]:5", "[::ffff:127.0.0.1]:5"];
        let remote = ["192.0.2.1:5", "0.0.0.0:5", "[2001:db8::1]:5", "[::ffff:192.0.2.1]:5"];
        for (mode, as_guest_and_owner) in
            [(Token, (false, false)), (Local, (true, false)), (TrustLoopback, (false, true))]
        {
            let auth = auth(mode);
            let access = |peer| {
                let location = classify_caller_location(peer, &HeaderMap::new());
                (auth.admits_as_guest(location), auth.trusts_as_owner(location))
            };
            assert_eq!(local.map(peer_addr).map(access), [as_guest_and_owner; 4], "{mode:?}");
            assert_eq!(remote.map(peer_addr).map(access), [(false, false); 4], "{mode:?}");
            assert_eq!(access(None), (false, false), "a caller without an address is remote");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_sign_in_code_ends_with_its_use_its_time_or_the_token() {
        let auth = auth(AuthMode::Token);
        let issue = || domain_separated_digest(auth.issue_sign_in_code().unwrap().as_bytes());
        let used = issue();
        let late = issue();
        assert_eq!(auth.redeem_sign_in_code(&used).unwrap().expose(), TOKEN);
        assert!(auth.redeem_sign_in_code(&used).is_none());
        tokio::time::advance(SIGN_IN_LINK_VALID).await;
        assert!(auth.redeem_sign_in_code(&late).is_none());
        let outdated = issue();
        auth.set_cluster_tokens(Some("another"), Vec::new());
        assert!(auth.redeem_sign_in_code(&outdated).is_none());
    }

    #[test]
    fn only_the_exact_bearer_token_is_accepted() {
        let auth = auth(AuthMode::Token);
        let is_authorized = |headers: &HeaderMap| auth.verify_owner_token(headers).is_ok();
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
            let location = classify_caller_location(peer_addr("127.0.0.1:1"), &headers);
            assert!(!auth.trusts_as_owner(location));
        }
    }

    #[test]
    fn debug_output_redacts_the_token() {
        assert_eq!(format!("{:?}", auth(AuthMode::Local).token.load_full()), "BearerToken(hidden)");
    }
}

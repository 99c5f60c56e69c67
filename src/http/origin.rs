//! `Host` and `Origin` validation (DNS rebinding protection) and CORS.
//!
//! A web page can make a visitor's browser send requests to a node on the visitor's machine, and can even read the
//! responses by rebinding its own DNS name to 127.0.0.1. The browser then sends the page's name as `Host` or its origin
//! as `Origin`, so both must be on the allowlist. An IP address as `Host` is safe, because it cannot be rebound.

use std::net::IpAddr;

use hyper::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS, HOST,
    HeaderValue, ORIGIN, VARY,
};
use hyper::http::uri::Authority;
use hyper::{HeaderMap, StatusCode, Uri};

use crate::http::error::ApiError;

/// Lifetime of a cached CORS preflight result, in seconds. Short, because the allowed origins may change with a reload.
const PREFLIGHT_MAX_AGE_S: &str = "600";

/// Allowlist of host names and CORS origins.
#[derive(Clone, Debug, Default)]
pub struct OriginAllowlist {
    hosts: Vec<String>,
    /// Host names that are allowed only over TLS.
    tls_hosts: Vec<String>,
    origins: Vec<String>,
}

/// Kind of request that passed the `Origin` header check: same-origin, or from an allowed CORS origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AllowedOrigin {
    /// Same-origin or non-browser request.
    SameOrigin {
        /// Whether CORS origins are configured, so that responses need `Vary: origin`.
        needs_vary_header: bool,
    },
    /// Cross-origin request from a configured origin, whose pages may read the response.
    CrossOrigin(HeaderValue),
}

/// Invalid host name or origin in the configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OriginError {
    /// Invalid host name.
    #[error("invalid allowed host {0:?}: expected a host name or IP address, without a port")]
    Host(String),
    /// A configured CORS origin is not of the form `scheme://host[:port]`.
    #[error("{0:?} is not an origin such as https://example.org or http://localhost:8080")]
    Origin(String),
}

impl OriginAllowlist {
    /// Like [`Self::new`], and keeps the host names of this list that are allowed only over TLS.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn replaced(&self, hosts: &[String], origins: &[String]) -> Result<Self, OriginError> {
        Ok(Self { tls_hosts: self.tls_hosts.clone(), ..Self::new(hosts, origins)? })
    }

    /// Creates an allowlist of `hosts` (names without port) and CORS `origins`.
    ///
    /// `localhost` and IP addresses are always allowed as hosts. An origin is `scheme://host[:port]`, or `scheme://*`
    /// for apps and browser extensions.
    ///
    /// # Errors
    /// If a host or origin is malformed. `*` and `null` are rejected.
    pub fn new(hosts: &[String], origins: &[String]) -> Result<Self, OriginError> {
        let host = |host: &String| {
            let parsed: Option<Authority> = host.parse().ok();
            match parsed {
                Some(authority)
                    if authority.host() == host && is_bare_host_without_wildcard(host) =>
                {
                    Ok(host.to_ascii_lowercase())
                }
                _ => Err(OriginError::Host(host.clone())),
            }
        };
        let origin = |origin: &String| match bizra_config::is_origin(origin) {
            true => Ok(origin.to_ascii_lowercase()),
            false => Err(OriginError::Origin(origin.clone())),
        };
        Ok(Self {
            hosts: hosts.iter().map(host).collect::<Result<_, _>>()?,
            tls_hosts: Vec::new(),
            origins: origins.iter().map(origin).collect::<Result<_, _>>()?,
        })
    }

    /// Also allows the names `hosts`, but only over TLS. Intended for mDNS names, which anybody on the LAN can spoof:
    /// TLS prevents DNS rebinding, because an attacker lacks the node's certificate key.
    #[must_use]
    pub fn with_tls_hosts(self, hosts: Vec<String>) -> Self {
        Self { tls_hosts: hosts, ..self }
    }

    /// Validates the request's `Host` against the allowlist and returns it. `is_tls` describes the connection.
    ///
    /// # Errors
    /// 400 unless there is exactly one well-formed `Host` (RFC 9112, section 3.2); 403 for an unknown name.
    pub fn check_host(
        &self,
        uri: &Uri,
        headers: &HeaderMap,
        is_tls: bool,
    ) -> Result<Authority, ApiError> {
        let mut hosts = headers.get_all(HOST).iter();
        let (Some(host), None) = (hosts.next(), hosts.next()) else {
            return Err(ApiError::bad_request("INVALID_HOST", "expected exactly one Host header"));
        };
        let host: Authority = Authority::try_from(host.as_bytes())
            .map_err(|_| ApiError::bad_request("INVALID_HOST", "invalid Host header"))?;
        // An absolute-form request target takes precedence over `Host`, so both must be allowed.
        let is_allowed = self.is_allowed_host(&host, is_tls)
            && uri.authority().is_none_or(|it| self.is_allowed_host(it, is_tls));
        if is_allowed {
            return Ok(host);
        }
        let error = if !is_tls && self.requires_tls(&host) {
            "this host name is allowed only over TLS; use https://, or http://localhost"
        } else {
            "host name not allowed; add it to http.hosts in node.toml"
        };
        Err(ApiError::forbidden("HOST_FORBIDDEN", error))
    }

    /// Validates the request's `Origin`, if it has one.
    ///
    /// # Errors
    /// 403 for an origin that is neither the node's own nor configured.
    pub fn check_origin(
        &self,
        host: &Authority,
        headers: &HeaderMap,
    ) -> Result<AllowedOrigin, ApiError> {
        let mut origins = headers.get_all(ORIGIN).iter();
        let same_origin = AllowedOrigin::SameOrigin { needs_vary_header: !self.origins.is_empty() };
        let reject = || {
            Err(ApiError::forbidden(
                "ORIGIN_FORBIDDEN",
                "origin not allowed; add it to http.origins in node.toml",
            ))
        };
        match (origins.next(), origins.next()) {
            (None, _) => Ok(same_origin),
            (Some(origin), None) => {
                let Ok(text) = origin.to_str() else { return reject() };
                let is_scheme_allowed = text.starts_with("https://") || !self.requires_tls(host);
                if is_scheme_allowed && authority_of(text).as_ref() == Some(host) {
                    return Ok(same_origin);
                }
                let text = text.to_ascii_lowercase();
                let is_allowed = |it: &String| {
                    it.strip_suffix('*').map_or(*it == text, |scheme| text.starts_with(scheme))
                };
                if self.origins.iter().any(is_allowed) {
                    return Ok(AllowedOrigin::CrossOrigin(origin.clone()));
                }
                reject()
            }
            (Some(_), Some(_)) => reject(),
        }
    }

    fn requires_tls(&self, authority: &Authority) -> bool {
        let matches_host = |allowed: &String| allowed.eq_ignore_ascii_case(authority.host());
        self.tls_hosts.iter().any(matches_host) && !self.hosts.iter().any(matches_host)
    }

    fn is_allowed_host(&self, authority: &Authority, is_tls: bool) -> bool {
        let host = authority.host();
        // `Authority` also accepts userinfo and invalid ports.
        let (has_userinfo, has_port) =
            (authority.as_str().contains('@'), authority.as_str().len() > host.len());
        if has_userinfo || (has_port && authority.port_u16().is_none()) {
            return false;
        }
        // Only names can be rebound, so any IP address is allowed. The exception is 0.0.0.0, which some browsers route
        // to this machine for any page.
        let is_ip_address = host_ip(authority).is_some_and(|ip| !ip.is_unspecified());
        is_ip_address
            || host.eq_ignore_ascii_case("localhost")
            || self.hosts.iter().any(|allowed| allowed.eq_ignore_ascii_case(host))
            || (is_tls && self.requires_tls(authority))
    }
}

impl AllowedOrigin {
    /// Adds the CORS response headers, and `Vary: origin` if any CORS origin is configured.
    pub(super) fn add_cors_headers(&self, headers: &mut HeaderMap) {
        if *self != (Self::SameOrigin { needs_vary_header: false }) {
            headers.append(VARY, HeaderValue::from_static("origin"));
        }
        if let Self::CrossOrigin(origin) = self {
            headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
            headers.insert(
                ACCESS_CONTROL_EXPOSE_HEADERS,
                HeaderValue::from_static(
                    "x-request-id, retry-after, x-should-retry, x-bizra-envelope",
                ),
            );
        }
    }

    /// Builds the response to a CORS preflight (Fetch standard); `None` for a same-origin request. All headers named in
    /// `request` are allowed, because each SDK sends its own.
    pub(super) fn preflight_response(
        &self,
        request: &HeaderMap,
    ) -> Option<(StatusCode, HeaderMap)> {
        if let Self::SameOrigin { .. } = self {
            return None;
        }
        let mut headers = HeaderMap::new();
        for (name, value) in [
            (ACCESS_CONTROL_ALLOW_METHODS, "GET, POST, DELETE"),
            (ACCESS_CONTROL_MAX_AGE, PREFLIGHT_MAX_AGE_S),
            (VARY, "access-control-request-method, access-control-request-headers"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        if let Some(requested_headers) = request.get(ACCESS_CONTROL_REQUEST_HEADERS) {
            headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, requested_headers.clone());
        }
        Some((StatusCode::OK, headers))
    }
}

/// Returns the IP address of `authority`, or `None` if its host is a name.
pub(super) fn host_ip(authority: &Authority) -> Option<IpAddr> {
    let host = authority.host();
    let unbracketed =
        host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    unbracketed.parse().ok().map(|ip: IpAddr| ip.to_canonical())
}

/// Parses the authority of an `http(s)://authority` origin.
fn authority_of(origin: &str) -> Option<Authority> {
    let authority = origin.strip_prefix("http://").or_else(|| origin.strip_prefix("https://"))?;
    let authority: Authority = authority.parse().ok()?;
    (!authority.as_str().contains('@')).then_some(authority)
}

/// Whether a configured name denotes a single host: non-empty, without wildcard, userinfo, path or space.
fn is_bare_host_without_wildcard(host: &str) -> bool {
    !host.is_empty() && !host.contains(['*', '@', '/', ' '])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowlist() -> OriginAllowlist {
        let owned = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect::<Vec<_>>();
        OriginAllowlist::new(
            &owned(&["Node.example"]),
            &owned(&["https://Console.example", "http://localhost:8080"]),
        )
        .unwrap()
    }

    fn headers(host: &[u8], origin: Option<&[u8]>) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(HOST, HeaderValue::from_bytes(host).unwrap());
        if let Some(origin) = origin {
            headers.insert(ORIGIN, HeaderValue::from_bytes(origin).unwrap());
        }
        headers
    }

    fn host_status(host: &[u8]) -> u16 {
        let result = allowlist().check_host(&Uri::from_static("/x"), &headers(host, None), false);
        result.map_or_else(|error| error.status().as_u16(), |_| 200)
    }

    #[test]
    fn known_hosts_are_allowed() {
        for host in [
            "localhost",
            "LOCALHOST:3001",
            "127.0.0.1",
            "127.0.0.1:3001",
            "127.1.2.3:80",
            "[::1]",
            "[::1]:3001",
            "[::ffff:127.0.0.1]:1",
            "node.example",
            "NODE.EXAMPLE:443",
            "192.0.2.7:3001",
            "[2001:db8::1]:3001",
        ] {
            assert_eq!(host_status(host.as_bytes()), 200, "{host}");
        }
    }

    #[test]
    fn unknown_hosts_are_rejected() {
        for host in [
            "evil.example",
            "evil.example:3001",
            "localhost.evil.example",
            "evil.localhost",
            "127.0.0.1.evil.example",
            "user@localhost",
            "localhost@evil.example",
            "0.0.0.0:3001",
            "[::]:3001",
            "127.1",
            "0x7f000001",
            "2130706433",
            "192.0.2.8.evil.example",
            "localhost:99999",
            "localhost.",
        ] {
            assert!(matches!(host_status(host.as_bytes()), 400 | 403), "{host}");
        }
        for host in [&b""[..], b"a b", b"[::1", b"\xff\xfe", "b\u{fc}cher.example".as_bytes()] {
            assert_eq!(host_status(host), 400, "{host:?}");
        }
    }

    #[test]
    fn tls_only_host_requires_tls_unless_also_configured() {
        let list =
            allowlist().with_tls_hosts(vec!["gpu.local".to_owned(), "node.example".to_owned()]);
        for (host, origin, is_tls, is_allowed) in [
            ("GPU.local:3001", None, true, true),
            ("GPU.local:3001", None, false, false),
            ("gpu.local:3001", Some("https://gpu.local:3001"), true, true),
            ("gpu.local:3001", Some("http://gpu.local:3001"), true, false),
            ("node.example", Some("http://node.example"), false, true),
            ("evil.local", None, true, false),
        ] {
            let request_headers = headers(host.as_bytes(), origin.map(str::as_bytes));
            let result = list.check_host(&Uri::from_static("/"), &request_headers, is_tls);
            let result = result.and_then(|it| list.check_origin(&it, &request_headers));
            assert_eq!(result.is_ok(), is_allowed, "{host} {origin:?} {is_tls}");
        }
    }

    #[test]
    fn missing_or_duplicate_host_header_is_rejected() {
        let error =
            allowlist().check_host(&Uri::from_static("/"), &HeaderMap::new(), false).unwrap_err();
        assert_eq!(error.status(), StatusCode::BAD_REQUEST);
        let mut duplicate_hosts = headers(b"localhost", None);
        duplicate_hosts.append(HOST, HeaderValue::from_static("localhost"));
        let error =
            allowlist().check_host(&Uri::from_static("/"), &duplicate_hosts, false).unwrap_err();
        assert_eq!(error.status(), StatusCode::BAD_REQUEST);
    }

    #[test]
    fn absolute_request_target_must_have_allowed_host() {
        let local = headers(b"localhost:3001", None);
        let check = |uri| allowlist().check_host(&Uri::from_static(uri), &local, false).is_ok();
        assert!(check("http://127.0.0.1:3001/api/v1/health"));
        assert!(!check("http://evil.example/api/v1/health"));
    }

    #[test]
    fn only_same_origin_and_configured_origins_are_allowed() {
        let check = |origin: Option<&[u8]>| {
            let headers = headers(b"localhost:3001", origin);
            let host = allowlist().check_host(&Uri::from_static("/"), &headers, false).unwrap();
            allowlist().check_origin(&host, &headers).ok()
        };
        assert_eq!(check(None), Some(AllowedOrigin::SameOrigin { needs_vary_header: true }));
        assert_eq!(
            check(Some(b"http://localhost:3001")),
            Some(AllowedOrigin::SameOrigin { needs_vary_header: true })
        );
        for origin in ["https://console.example", "http://localhost:8080"] {
            let value = HeaderValue::from_static(origin);
            assert_eq!(check(Some(origin.as_bytes())), Some(AllowedOrigin::CrossOrigin(value)));
        }
        for origin in [
            "null",
            "",
            "*",
            "http://evil.example",
            "http://localhost",
            "http://localhost:3002",
            "http://127.0.0.1:3001",
            "http://localhost:3001.evil.example",
            "http://user@localhost:3001",
            "https://console.example.evil.example",
            "http://console.example",
            "https://console.example/",
            "file://",
            "http://\u{6f22}",
        ] {
            assert_eq!(check(Some(origin.as_bytes())), None, "{origin}");
        }
    }

    #[test]
    fn wildcard_or_malformed_entries_are_rejected() {
        for host in ["", "*", "*.example", "http://a", "a/b", "a:80", "a b", "u@a"] {
            assert!(OriginAllowlist::new(&[host.to_owned()], &[]).is_err(), "{host:?}");
        }
        for origin in
            ["*", "null", "example.org", "https://", "https://*.a", "https://a/b", "https://*"]
        {
            assert!(OriginAllowlist::new(&[], &[origin.to_owned()]).is_err(), "{origin:?}");
        }
    }
}

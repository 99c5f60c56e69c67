//! Reverse proxy detection and client address resolution.
//!
//! Loopback clients may be guests or mapped to a key. A proxy on this machine forwards requests from anywhere, and
//! many proxies add no forwarding headers by default. So any request that a local program would not send is treated as
//! proxied.

use std::net::{IpAddr, SocketAddr};

use axum::extract::Request;
use hyper::header::{FORWARDED, HOST, HeaderName, HeaderValue, VIA};
use hyper::http::uri::Authority;
use hyper::{HeaderMap, Version};
use ipnet::IpNet;

use crate::http::origin::host_ip;
use crate::http::server::PeerAddr;

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// Headers that only proxies add.
static PROXY_HEADERS: [HeaderName; 12] = [
    FORWARDED,
    VIA,
    X_FORWARDED_FOR,
    HeaderName::from_static("x-forwarded-host"),
    HeaderName::from_static("x-forwarded-proto"),
    HeaderName::from_static("x-forwarded-port"),
    HeaderName::from_static("x-forwarded-server"),
    HeaderName::from_static("x-real-ip"),
    HeaderName::from_static("x-client-ip"),
    HeaderName::from_static("true-client-ip"),
    HeaderName::from_static("cf-connecting-ip"),
    HeaderName::from_static("x-envoy-external-address"),
];

/// Placeholder `Via` value for a proxy that did not add its own (RFC 9110, section 7.6.3).
const VIA_PLACEHOLDER: HeaderValue = HeaderValue::from_static("1.1 unnamed");

/// Networks of the proxies whose forwarding headers are trusted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustedProxies(Vec<IpNet>);

impl TrustedProxies {
    /// Parses addresses such as `10.0.0.7` and networks such as `10.0.0.0/8`.
    ///
    /// # Errors
    /// Returns the first entry that is neither.
    pub fn parse(texts: &[String]) -> Result<Self, String> {
        let parse = |text: &String| {
            let network =
                text.parse().or_else(|_| text.parse().map(|address: IpAddr| address.into()));
            network.map_err(|_| text.clone())
        };
        texts.iter().map(parse).collect::<Result<_, _>>().map(Self)
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(&address.to_canonical()))
    }

    /// Replaces the request's peer address with the client address reported by a trusted proxy, and ensures that any
    /// proxied request has a `Via` header.
    pub(super) fn apply_forwarded_client_address(&self, request: &mut Request) {
        let Some(PeerAddr(peer)) = request.extensions().get().copied() else { return };
        let is_trusted = self.contains(peer.ip());
        if is_trusted && let Some(client_ip) = self.forwarded_client_ip(request.headers()) {
            request.extensions_mut().insert(PeerAddr(SocketAddr::new(client_ip, 0)));
        }
        let is_proxied = is_trusted
            || peer.ip().to_canonical().is_loopback()
                && (request.version() < Version::HTTP_11 || !has_loopback_host(request.headers()));
        // Normalize to `Via`, so that later checks need only one header.
        if (is_proxied || has_proxy_header(request.headers()))
            && !request.headers().contains_key(VIA)
        {
            request.headers_mut().insert(VIA, VIA_PLACEHOLDER);
        }
    }

    /// Returns the rightmost forwarded address that is not a trusted proxy. Entries to its left can be spoofed.
    fn forwarded_client_ip(&self, headers: &HeaderMap) -> Option<IpAddr> {
        let header_values = |name: &HeaderName| -> Vec<String> {
            let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
            values.flat_map(|value| value.split(',')).map(|part| part.trim().to_owned()).collect()
        };
        let mut hops = header_values(&X_FORWARDED_FOR);
        if hops.is_empty() {
            hops = header_values(&FORWARDED)
                .iter()
                .map(|hop| forwarded_for_value(hop).to_owned())
                .collect();
        }
        // An unparsable hop ends the chain, since earlier hops cannot be trusted.
        let hops = hops.iter().rev().map_while(|hop| parse_forwarded_ip(hop));
        let mut last = None;
        for hop in hops {
            last = Some(hop);
            if !self.contains(hop) {
                break;
            }
        }
        last
    }
}

/// Returns the address that a request comes from; `None` if only the address of a proxy is known.
pub(super) fn origin_address(peer: Option<PeerAddr>, headers: &HeaderMap) -> Option<IpAddr> {
    let PeerAddr(address) = peer?;
    // Only an address that a trusted proxy reported has no port.
    let is_reported = address.port() == 0 && !address.ip().to_canonical().is_loopback();
    (is_reported || !has_proxy_header(headers)).then(|| address.ip())
}

/// Whether the request has a header that only proxies add.
pub(super) fn has_proxy_header(headers: &HeaderMap) -> bool {
    headers.keys().any(|name| PROXY_HEADERS.contains(name))
}

/// Whether the `Host` header is `localhost` or a loopback address, as in requests from local programs.
///
/// This does not prove that the client is local: by default, an nginx reverse proxy sends such a `Host` too.
fn has_loopback_host(headers: &HeaderMap) -> bool {
    let host = headers.get(HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    // A request without a valid `Host` is rejected elsewhere.
    host.is_none_or(|host| match host_ip(&host) {
        Some(address) => address.is_loopback(),
        None => host.host().eq_ignore_ascii_case("localhost"),
    })
}

/// Returns the `for` parameter of one hop in a `Forwarded` header (RFC 7239).
fn forwarded_for_value(hop: &str) -> &str {
    let pairs = hop.split(';').filter_map(|pair| pair.trim().split_once('='));
    let mut for_pairs = pairs.filter(|(name, _)| name.eq_ignore_ascii_case("for"));
    for_pairs.next().map(|(_, value)| value.trim_matches('"')).unwrap_or_default()
}

/// Parses a forwarded address, with optional port and optional IPv6 brackets.
fn parse_forwarded_ip(text: &str) -> Option<IpAddr> {
    let unbracketed =
        text.strip_prefix('[').and_then(|text| text.split(']').next()).unwrap_or(text);
    let address =
        unbracketed.parse().ok().or_else(|| text.parse::<SocketAddr>().ok().map(|it| it.ip()));
    address.map(|address: IpAddr| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;
    use crate::http::auth::classify_caller_location;

    /// Returns the locality and resolved client address of a request from `peer`.
    fn resolve_client(
        trusted: &[&str],
        peer: &str,
        version: Version,
        headers: &[(&str, &str)],
    ) -> String {
        let trusted: Vec<_> = trusted.iter().map(|&text| text.to_owned()).collect();
        let mut request = Request::builder().version(version).body(Body::empty()).unwrap();
        for (name, value) in headers {
            let name: HeaderName = name.parse().unwrap();
            request.headers_mut().append(name, value.parse().unwrap());
        }
        request.extensions_mut().insert(PeerAddr(SocketAddr::new(peer.parse().unwrap(), 7)));
        TrustedProxies::parse(&trusted).unwrap().apply_forwarded_client_address(&mut request);
        let peer = request.extensions().get::<PeerAddr>().copied();
        format!("{:?} {}", classify_caller_location(peer, request.headers()), peer.unwrap().0.ip())
    }

    #[test]
    fn local_client_is_distinguished_from_local_proxy() {
        let host = ("host", "127.0.0.1:3001");
        let resolve = |version, headers: &[_]| resolve_client(&[], "127.0.0.1", version, headers);
        for loopback_host in [host, ("host", "localhost"), ("host", "[::1]:3001")] {
            assert_eq!(
                resolve(Version::HTTP_11, &[loopback_host]),
                "Loopback 127.0.0.1",
                "{loopback_host:?}"
            );
        }
        // nginx with default settings.
        assert_eq!(resolve(Version::HTTP_10, &[host]), "Proxied 127.0.0.1");
        // A proxy that preserves the client's `Host`.
        assert_eq!(resolve(Version::HTTP_11, &[("host", "ai.example")]), "Proxied 127.0.0.1");
        for name in &PROXY_HEADERS {
            let client = resolve(Version::HTTP_11, &[host, (name.as_str(), "127.0.0.1")]);
            assert_eq!(client, "Proxied 127.0.0.1", "{name}");
        }
    }

    #[test]
    fn only_trusted_proxies_set_the_client_address() {
        let trusted = ["127.0.0.1", "10.0.0.0/8", "fd00::/8"];
        let host = ("host", "localhost");
        let resolve = |peer, name, value| {
            resolve_client(&trusted, peer, Version::HTTP_11, &[host, (name, value)])
        };
        for (value, client_ip) in [
            ("192.0.2.1", "192.0.2.1"),
            // Entries spoofed by the client come first.
            ("127.0.0.1, 192.0.2.1", "192.0.2.1"),
            ("9.9.9.9, 192.0.2.1, 10.0.0.9", "192.0.2.1"),
            ("192.0.2.1:4711", "192.0.2.1"),
            ("2001:db8::1", "2001:db8::1"),
        ] {
            assert_eq!(
                resolve("10.0.0.7", "x-forwarded-for", value),
                format!("Remote {client_ip}")
            );
            assert_eq!(resolve("192.0.2.9", "x-forwarded-for", value), "Remote 192.0.2.9");
        }
        for (value, client_ip) in [
            ("for=192.0.2.1;proto=https", "192.0.2.1"),
            ("For=\"[2001:db8::1]:4711\"", "2001:db8::1"),
            ("for=1.1.1.1, for=192.0.2.1, for=10.1.1.1", "192.0.2.1"),
        ] {
            assert_eq!(resolve("127.0.0.1", "forwarded", value), format!("Remote {client_ip}"));
        }
        // A proxied request is never local, whatever its headers say.
        for value in ["127.0.0.1", "unknown", "", "_hidden"] {
            assert!(
                resolve("127.0.0.1", "x-forwarded-for", value).starts_with("Proxied"),
                "{value}"
            );
        }
        assert_eq!(
            resolve_client(&trusted, "127.0.0.1", Version::HTTP_11, &[host]),
            "Proxied 127.0.0.1"
        );
    }

    #[test]
    fn invalid_networks_are_rejected() {
        for text in ["", "localhost", "10.0.0.0/33", "10.0.0", "*"] {
            assert_eq!(TrustedProxies::parse(&[text.to_owned()]), Err(text.to_owned()));
        }
    }
}

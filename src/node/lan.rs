//! LAN sharing (`http.lan`): the names of this machine, and a self-signed TLS certificate for them.
//!
//! Clients trust this exact certificate, so every replacement makes each of them trust it anew. It is therefore kept
//! until it nears its expiry or lacks a name, and a new one retains the addresses of the old one.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bizra_config::HttpConfig;
use bizra_os::{machine, private_file};
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    date_time_ymd,
};
use rustls::pki_types::DnsName;
use tracing::warn;
use x509_parser::extensions::GeneralName;

use crate::http::tls::{ReloadableTlsConfig, TlsError};
use crate::node::StartError;

const CERTIFICATE_FILE: &str = "lan-cert.pem";
const KEY_FILE: &str = "lan-key.pem";

const DAY_S: u64 = 86_400;
/// Validity of a new certificate. Apple's systems reject more than 825 days, even if the user trusts the certificate.
const VALIDITY_S: u64 = 820 * DAY_S;
/// Remaining validity below which the certificate is renewed.
const RENEWAL_S: u64 = 30 * DAY_S;
/// Maximum number of previous IP addresses kept in a renewed certificate, so that it stays valid when the machine
/// returns to an earlier network.
const FORMER_ADDRESSES_MAX: usize = 16;

/// Host names and IP addresses under which other machines reach this one.
#[derive(Clone, Debug)]
pub(super) struct LanAddresses {
    /// Lowercase DNS names, those of `http.hosts` first.
    pub(super) hosts: Vec<String>,
    /// Addresses that the node listens on, without loopback.
    pub(super) addresses: Vec<IpAddr>,
}

impl LanAddresses {
    /// Reads the host name and the addresses of the network interfaces.
    pub(super) fn detect(http: &HttpConfig) -> Self {
        let hostname = machine::hostname().to_ascii_lowercase();
        let mdns_name = format!("{}.local", hostname.split('.').next().unwrap_or_default());
        let configured = http.hosts.iter().map(|host| host.to_ascii_lowercase());
        let mut hosts: Vec<String> = configured.clone().chain([mdns_name, hostname]).collect();
        hosts.dedup();
        hosts.retain(|host| !host.starts_with("localhost") && DnsName::try_from(&**host).is_ok());

        let mut addresses: Vec<IpAddr> =
            configured.filter_map(|host| host.trim_matches(['[', ']']).parse().ok()).collect();
        if http.listen_ip().is_unspecified() {
            let interfaces = if_addrs::get_if_addrs().unwrap_or_default().into_iter();
            let interfaces = interfaces.filter(|it| !is_container_bridge(&it.name));
            // IPv6 addresses are left out, because temporary ones change daily.
            addresses.extend(interfaces.map(|it| it.ip()).filter(
                |ip| matches!(ip, IpAddr::V4(ip) if !ip.is_loopback() && !ip.is_link_local()),
            ));
        } else {
            addresses.push(http.listen_ip());
        }
        Self { hosts, addresses }
    }

    /// Returns the certificate's subject alternative names: all names and addresses, then those of loopback.
    fn subject_alt_names(&self) -> Vec<String> {
        let addresses = self.addresses.iter().map(IpAddr::to_string);
        let loopback = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
        self.hosts.iter().cloned().chain(addresses).chain(loopback).collect()
    }
}

/// Whether an interface is a bridge of Docker, Podman or libvirt, which is temporary and not part of the LAN.
fn is_container_bridge(name: &str) -> bool {
    let is_docker_network = name.strip_prefix("br-").is_some_and(|id| id.len() == 12);
    is_docker_network || ["docker", "podman", "virbr"].iter().any(|it| name.starts_with(it))
}

/// Self-signed certificate and its private key in the data directory.
#[derive(Debug)]
pub(super) struct LanCertificate {
    data_dir: PathBuf,
    names: Vec<String>,
}

impl LanCertificate {
    /// Creates a handle to the self-signed certificate for `names`, without reading or writing its files.
    pub(super) fn new(data_dir: &Path, names: &LanAddresses) -> Self {
        Self { data_dir: data_dir.to_owned(), names: names.subject_alt_names() }
    }

    /// Returns the path of the certificate's PEM file.
    pub(super) fn path(&self) -> PathBuf {
        self.data_dir.join(CERTIFICATE_FILE)
    }

    /// Loads the certificate and its key for the listener.
    pub(super) fn load(&self) -> Result<ReloadableTlsConfig, StartError> {
        Ok(ReloadableTlsConfig::load(&self.path(), &self.data_dir.join(KEY_FILE))?)
    }

    /// Creates or replaces the certificate if it or its key is missing, they do not match, it lacks a name, or it nears
    /// its expiry at `now_s` (Unix seconds). Returns whether it did. The caller must hold the data directory lock.
    ///
    /// # Errors
    /// Any other failure to load the files, which are then left as they are, or a failure to write them.
    pub(super) fn renew_if_needed(&self, now_s: u64) -> Result<bool, StartError> {
        let old = match self.load() {
            Ok(tls) => CertificateNamesAndValidity::parse(&tls.certificate()),
            Err(StartError::Tls(TlsError::Unusable { .. })) => None,
            Err(StartError::Tls(TlsError::File { source, .. }))
                if source.kind() == ErrorKind::NotFound =>
            {
                None
            }
            Err(error) => return Err(error),
        };
        if old.as_ref().is_some_and(|it| now_s < it.not_before_s) {
            let file = self.path();
            warn!(file = %file.display(), "the TLS certificate is not valid yet; correct the clock, or delete the file and restart");
        }
        let reason = match &old {
            None => "the old certificate has no matching key or no host names".to_owned(),
            Some(old) if now_s + RENEWAL_S > old.not_after_s => {
                "the old certificate expires soon".to_owned()
            }
            Some(old) => match self.names.iter().find(|name| !old.names.contains(name)) {
                Some(name) => format!("the old certificate is not valid for {name}"),
                None => return Ok(false),
            },
        };
        let is_replacement = self.path().exists();
        let former_addresses = old.into_iter().flat_map(|old| old.names);
        let former_addresses =
            former_addresses.filter(|it| it.parse::<IpAddr>().is_ok() && !self.names.contains(it));
        let names =
            self.names.iter().cloned().chain(former_addresses.take(FORMER_ADDRESSES_MAX)).collect();
        self.generate_and_save(names, now_s)
            .map_err(|error| StartError::LanCertificate(error.to_string()))?;
        if is_replacement {
            let file = self.path();
            warn!(reason, file = %file.display(), "replaced the TLS certificate; clients must trust the new one");
        }
        Ok(true)
    }

    fn generate_and_save(
        &self,
        names: Vec<String>,
        now_s: u64,
    ) -> Result<(), Box<dyn std::error::Error>> {
        let mut subject = DistinguishedName::new();
        subject.push(DnType::OrganizationName, "bizra");
        subject.push(DnType::CommonName, format!("{:.64}", names.first().map_or("", |it| it)));
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name = subject;
        // Not a CA, so whoever trusts it does not let this machine impersonate other sites.
        params.is_ca = IsCa::ExplicitNoCa;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        // Backdated for clients whose clock is behind.
        params.not_before =
            date_time_ymd(1970, 1, 1) + Duration::from_secs(now_s.saturating_sub(DAY_S));
        params.not_after = params.not_before + Duration::from_secs(VALIDITY_S);
        let key = KeyPair::generate()?;
        let certificate = params.self_signed(&key)?;
        // A crash between the two writes leaves a pair that does not load, and is replaced at the next start.
        private_file::write(&self.data_dir, KEY_FILE, key.serialize_pem().as_bytes())?;
        Ok(private_file::write(&self.data_dir, CERTIFICATE_FILE, certificate.pem().as_bytes())?)
    }
}

/// Subject alternative names and validity period (Unix seconds) of a certificate.
struct CertificateNamesAndValidity {
    names: Vec<String>,
    not_before_s: u64,
    not_after_s: u64,
}

impl CertificateNamesAndValidity {
    fn parse(der: &[u8]) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        let names = &certificate.subject_alternative_name().ok()??.value.general_names;
        let names = names.iter().filter_map(|name| match *name {
            GeneralName::DNSName(name) => Some(name.to_owned()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                let ip = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
                Some(ip.ok()?.to_string())
            }
            _ => None,
        });
        Some(Self {
            names: names.collect(),
            not_before_s: certificate.validity().not_before.timestamp().try_into().ok()?,
            not_after_s: certificate.validity().not_after.timestamp().try_into().ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_S: u64 = 1_800_000_000;

    fn certificate(dir: &Path, address: &str) -> LanCertificate {
        let (hosts, addresses) = (vec!["gpu.local".to_owned()], vec![address.parse().unwrap()]);
        LanCertificate::new(dir, &LanAddresses { hosts, addresses })
    }

    #[test]
    fn the_certificate_is_kept_until_a_month_before_its_expiry() {
        let dir = tempfile::tempdir().unwrap();
        let cert = certificate(dir.path(), "192.168.1.5");
        for (days, is_renewed) in [(0, true), (0, false), (788, false), (790, true), (0, false)] {
            assert_eq!(cert.renew_if_needed(NOW_S + days * DAY_S).unwrap(), is_renewed, "{days}");
        }
    }

    #[test]
    fn a_new_address_renews_the_certificate_and_a_former_one_does_not() {
        let dir = tempfile::tempdir().unwrap();
        for (address, is_renewed) in
            [("192.168.1.5", true), ("fd00::7", true), ("192.168.1.5", false), ("fd00::7", false)]
        {
            let renewed = certificate(dir.path(), address).renew_if_needed(NOW_S);
            assert_eq!(renewed.unwrap(), is_renewed, "{address}");
        }
    }

    #[test]
    fn a_key_with_wrong_permissions_is_reported_and_kept() {
        use std::os::unix::fs::PermissionsExt;

        let dir = tempfile::tempdir().unwrap();
        let cert = certificate(dir.path(), "192.168.1.5");
        cert.renew_if_needed(NOW_S).unwrap();
        let (key, before) = (dir.path().join(KEY_FILE), std::fs::read(cert.path()).unwrap());
        std::fs::set_permissions(key, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(cert.renew_if_needed(NOW_S).unwrap_err().to_string().contains("chmod 600"));
        assert_eq!(std::fs::read(cert.path()).unwrap(), before);
    }

    #[test]
    fn a_key_that_does_not_match_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let cert = certificate(dir.path(), "192.168.1.5");
        cert.renew_if_needed(NOW_S).unwrap();
        let other = KeyPair::generate().unwrap().serialize_pem();
        private_file::write(dir.path(), KEY_FILE, other.as_bytes()).unwrap();
        assert!(cert.renew_if_needed(NOW_S).unwrap() && cert.load().is_ok());
    }
}

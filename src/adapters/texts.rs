//! Reads files and web pages for sandboxed agents, within the directory and hosts that they may access.

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bizra_backends::upstream;
use bizra_backends::upstream::ConnectOptions;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::redirect::Policy;
use reqwest::{Client, Url};
use tokio::sync::OnceCell;

/// Maximum size of a text file or web page that is read, in bytes.
const BYTES_MAX: usize = 4 << 20;

/// Maximum number of files and subdirectories in a directory tree that is listed.
const ENTRIES_MAX: usize = 10_000;

/// Timeout for fetching a whole web page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Lists the sorted relative paths of the files that [`read_text_file`] accepts.
///
/// # Errors
/// When a directory cannot be read, or the tree has more than 10,000 entries.
pub fn list_files(dir: &Path) -> io::Result<Vec<String>> {
    let (mut open, mut found, mut room) = (vec![PathBuf::new()], Vec::new(), 0..ENTRIES_MAX);
    while let Some(below) = open.pop() {
        for entry in fs::read_dir(dir.join(&below))? {
            let full = || {
                io::Error::other(format!(
                    "the directory has more than {ENTRIES_MAX} entries, too many to list"
                ))
            };
            let entry = room.next().ok_or_else(full).and(entry)?;
            let (name, kind) = (entry.file_name(), entry.file_type()?);
            match name.to_str().filter(|name| !name.starts_with('.')) {
                Some(name) if kind.is_dir() => open.push(below.join(name)),
                Some(name) if kind.is_file() => found.push(below.join(name).display().to_string()),
                _ => {}
            }
        }
    }
    found.sort();
    Ok(found)
}

/// Reads a text file under `dir`. Symlinks and names that start with a dot are treated as missing.
///
/// # Errors
/// When there is no such file, or it is too large or not UTF-8.
pub fn read_text_file(dir: &Path, path: &str) -> io::Result<String> {
    let whole = dir.canonicalize()?.join(path);
    let is_plain = path.split('/').all(|name| !name.is_empty() && !name.starts_with('.'));
    if !is_plain || !whole.canonicalize().is_ok_and(|real| real == whole && real.is_file()) {
        return Err(io::Error::other("no such file in the directory"));
    }
    let mut bytes = Vec::new();
    if File::open(whole)?.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes)? > BYTES_MAX {
        return Err(io::Error::other(format!(
            "the file exceeds {BYTES_MAX} bytes, the most that an agent may read"
        )));
    }
    String::from_utf8(bytes).map_err(|_| io::Error::other("the file is not valid UTF-8"))
}

/// DNS resolver that drops non-public IP addresses, so that a host name cannot be used to reach a private network
/// (server-side request forgery).
struct PublicOnlyDnsResolver;

impl Resolve for PublicOnlyDnsResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let found = tokio::net::lookup_host((name.as_str(), 0)).await?;
            let public: Vec<_> = found.filter(|it| is_public_ip(it.ip())).collect();
            if public.is_empty() {
                return Err(
                    "the host name resolves to a private network; to allow access, put the IP address instead of the name in the agent's allowed hosts"
                        .into(),
                );
            }
            Ok(Box::new(public.into_iter()) as Addrs)
        })
    }
}

fn is_public_ip(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(it) => {
            // "This network", the shared space of RFC 6598 that VPNs use, multicast and beyond.
            let is_special = matches!(it.octets(), [0 | 224.., ..] | [100, 64..128, ..]);
            !(is_special || it.is_private() || it.is_loopback() || it.is_link_local())
        }
        // Global unicast, 2000::/3.
        IpAddr::V6(it) => it.segments()[0] >> 13 == 1,
    }
}

/// HTTP client for web pages. Does not follow redirects, which could lead to a host that the WebAssembly agent may not access.
#[derive(Debug, Default)]
pub struct WebPageFetcher(OnceCell<Client>);

impl WebPageFetcher {
    /// Fetches `url` and returns the body as text.
    ///
    /// # Errors
    /// A message that describes the failure.
    pub async fn get(&self, url: Url) -> Result<String, String> {
        let build = async || {
            let tls = upstream::build_tls_config(&ConnectOptions::default())
                .map_err(|error| error.to_string())?;
            let builder =
                Client::builder().use_preconfigured_tls(tls).no_proxy().redirect(Policy::none());
            builder
                .dns_resolver(Arc::new(PublicOnlyDnsResolver))
                .build()
                .map_err(|error| error.to_string())
        };
        let request = self.0.get_or_try_init(build).await?.get(url);
        let answer = request.header("user-agent", "bizra-agent").timeout(PAGE_TIMEOUT).send().await;
        let answer = answer.map_err(|error| upstream::root_cause_message(&error))?;
        if !answer.status().is_success() {
            return Err(format!("the web server returned HTTP {}", answer.status()));
        }
        let bytes = upstream::read_body_limited(answer, BYTES_MAX)
            .await
            .map_err(|error| error.to_string())?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

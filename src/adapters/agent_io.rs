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
    let (mut pending_dirs, mut files, mut entry_budget) =
        (vec![PathBuf::new()], Vec::new(), 0..ENTRIES_MAX);
    while let Some(subdir) = pending_dirs.pop() {
        for entry in fs::read_dir(dir.join(&subdir))? {
            let too_many_entries = || {
                io::Error::other(format!(
                    "the directory has more than {ENTRIES_MAX} entries, too many to list"
                ))
            };
            let entry = entry_budget.next().ok_or_else(too_many_entries).and(entry)?;
            let (name, kind) = (entry.file_name(), entry.file_type()?);
            match name.to_str().filter(|name| !name.starts_with('.')) {
                Some(name) if kind.is_dir() => pending_dirs.push(subdir.join(name)),
                Some(name) if kind.is_file() => files.push(subdir.join(name).display().to_string()),
                _ => {}
            }
        }
    }
    files.sort();
    Ok(files)
}

/// Reads a text file under `dir`. Symlinks and names that start with a dot are treated as missing.
///
/// # Errors
/// When there is no such file, or it is too large or not UTF-8.
pub fn read_text_file(dir: &Path, path: &str) -> io::Result<String> {
    let full_path = dir.canonicalize()?.join(path);
    let has_safe_components =
        path.split('/').all(|name| !name.is_empty() && !name.starts_with('.'));
    if !has_safe_components
        || !full_path
            .canonicalize()
            .is_ok_and(|canonical| canonical == full_path && canonical.is_file())
    {
        return Err(io::Error::other("no such file in the directory"));
    }
    let mut bytes = Vec::new();
    if File::open(full_path)?.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes)? > BYTES_MAX {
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
            let addresses = tokio::net::lookup_host((name.as_str(), 0)).await?;
            let public: Vec<_> = addresses.filter(|it| is_public_ip(it.ip())).collect();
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
            // 0.0.0.0/8, multicast and reserved ranges (224.0.0.0/3), and 100.64.0.0/10 (RFC 6598), which VPNs use.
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
        let response =
            request.header("user-agent", "bizra-agent").timeout(PAGE_TIMEOUT).send().await;
        let response = response.map_err(|error| upstream::root_cause_message(&error))?;
        if !response.status().is_success() {
            return Err(format!("the web server returned HTTP {}", response.status()));
        }
        let bytes = upstream::read_body_limited(response, BYTES_MAX)
            .await
            .map_err(|error| error.to_string())?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

//! Webhook client. The URL is a secret and never appears in errors.

use std::path::Path;
use std::time::Duration;

use bizra_backends::upstream::{
    ConnectOptions, ServerTimeouts, build_http_client, root_cause_message,
};
use bizra_os::private_file;
use reqwest::{Client, Url};
use serde_json::Value;
use tracing::warn;

const POST_TIMEOUT: Duration = Duration::from_secs(10);

/// HTTP endpoint that receives JSON notifications.
#[derive(Clone)]
pub struct Webhook {
    client: Client,
    url: Url,
}

impl std::fmt::Debug for Webhook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Webhook")
    }
}

impl Webhook {
    /// Reads the webhook URL from a file that other users cannot read.
    ///
    /// # Errors
    /// A message if the file cannot be read or does not contain an HTTP or HTTPS URL.
    pub fn from_file(path: &Path) -> Result<Self, String> {
        let text = private_file::read(path, 4096).map_err(|error| error.to_string())?;
        let url = Url::parse(String::from_utf8_lossy(&text).trim())
            .ok()
            .filter(|it| ["http", "https"].contains(&it.scheme()));
        let url = url.ok_or_else(|| format!("{} contains no http or https URL", path.display()))?;
        Ok(Self {
            client: build_http_client(ServerTimeouts::default(), &ConnectOptions::default())
                .map_err(|it| it.to_string())?,
            url,
        })
    }

    /// Posts `body` once from a new task of the current runtime, and logs a failure.
    pub fn post_in_background(&self, body: Value) {
        let webhook = self.clone();
        tokio::spawn(async move {
            if let Err(reason) = webhook.post(&body).await {
                warn!(reason, "alert not delivered: webhook post failed");
            }
        });
    }

    /// Posts `body` once, without retries.
    ///
    /// # Errors
    /// A message if no success status arrives within ten seconds.
    pub async fn post(&self, body: &Value) -> Result<(), String> {
        let request = self.client.post(self.url.clone()).header("content-type", "application/json");
        let response = request.body(body.to_string()).timeout(POST_TIMEOUT).send().await;
        let status = response.map_err(|error| root_cause_message(&error.without_url()))?.status();
        if status.is_success() { Ok(()) } else { Err(format!("HTTP {status}")) }
    }
}

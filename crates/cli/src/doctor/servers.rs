//! Checks that the configured model servers are reachable and have models.

use bizra_backends::model_server::ServerKind;
use bizra_backends::model_server::configured::{ConfiguredServer, ServerConfigError};
use bizra_config::InferenceConfig;
use bizra_domain::inference::Tier;
use futures_util::future::join_all;

use super::DoctorFinding;

/// Configured model server with the result of probing it.
#[derive(Debug)]
pub(super) struct ProbedModelServer {
    configured: ConfiguredServer,
    status: ServerProbeStatus,
}

#[derive(Debug)]
enum ServerProbeStatus {
    /// The model server is reachable and lists this number of models.
    Reachable(usize),
    /// Listing the server's models failed with this error.
    Unavailable(String),
    /// Invalid configuration, which would keep a node from starting.
    Misconfigured(ServerConfigError),
}

/// Lists the models of all configured servers concurrently, as a node does.
pub(super) async fn probe_model_servers(config: &InferenceConfig) -> Vec<ProbedModelServer> {
    let probe = async |configured: ConfiguredServer| {
        let status = match configured.client() {
            Err(error) => ServerProbeStatus::Misconfigured(error),
            Ok(client) => match client.models(&[]).await {
                Ok(models) => ServerProbeStatus::Reachable(models.len()),
                Err(error) => ServerProbeStatus::Unavailable(error.to_string()),
            },
        };
        ProbedModelServer { configured, status }
    };
    join_all(ConfiguredServer::all_from_config(config).into_iter().map(probe)).await
}

/// Whether a separate model server of the `local` tier, such as Ollama, is reachable and has at least one model.
pub(super) fn any_local_tier_server_has_models(servers: &[ProbedModelServer]) -> bool {
    servers.iter().any(|server| {
        server.is_local_tier() && matches!(server.status, ServerProbeStatus::Reachable(1..))
    })
}

impl ProbedModelServer {
    fn is_local_tier(&self) -> bool {
        self.configured.tier() == Tier::Local
    }

    pub(super) fn to_finding(&self) -> DoctorFinding {
        let check = if self.is_local_tier() { "tier local" } else { "tier pool" };
        let ConfiguredServer { kind, name, section, config } = &self.configured;
        // The unnamed server is the default one, which needs no configuration.
        let is_default = config.name.is_empty();
        let label = if is_default { kind.display_name() } else { name };
        let url = bizra_config::secrets::redact_value(&config.url);
        match &self.status {
            ServerProbeStatus::Reachable(0) => {
                let remedy = match kind {
                    ServerKind::Ollama => "pull a model, for example: ollama pull qwen2.5:1.5b",
                    ServerKind::OpenAi | ServerKind::Anthropic => "load a model on that server",
                };
                DoctorFinding::warn(
                    check,
                    format!("{label} is reachable at {url} but has no models"),
                    remedy.to_owned(),
                )
            }
            ServerProbeStatus::Reachable(models) => {
                let noun = if *models == 1 { "model" } else { "models" };
                DoctorFinding::ok(
                    check,
                    format!("{label} is reachable at {url} with {models} {noun}"),
                )
            }
            ServerProbeStatus::Unavailable(reason) => {
                let text = format!("{label} at {url} is unavailable: {reason}");
                let remedy = match is_default {
                    true => "optional: start it, or point OLLAMA_HOST to another one".to_owned(),
                    false => format!("start it, or remove it from {section}"),
                };
                DoctorFinding::warn(check, text, remedy)
            }
            ServerProbeStatus::Misconfigured(error) => DoctorFinding::fail(
                check,
                error.to_string(),
                "fix this setting; it keeps the node from starting".to_owned(),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::thread::JoinHandle;

    use bizra_config::{ModelServerConfig, ServerTier};

    use super::*;
    use crate::doctor::Severity;

    /// Starts a server that answers one request with `body`; its thread returns the request. With `None`, nothing
    /// listens at the URL.
    fn spawn_mock_server(body: Option<&'static str>) -> (String, Option<JoinHandle<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let handle = body.map(|body| {
            std::thread::spawn(move || {
                let (mut stream, _) = listener.accept().unwrap();
                let mut request = [0; 4096];
                let bytes_read = stream.read(&mut request).unwrap();
                let head = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length";
                let response = format!("{head}: {}\r\n\r\n{body}", body.len());
                stream.write_all(response.as_bytes()).unwrap();
                String::from_utf8_lossy(&request[..bytes_read]).into_owned()
            })
        });
        (url, handle)
    }

    #[tokio::test]
    async fn an_invalid_response_is_distinguished_from_an_unreachable_server() {
        for (body, expected) in [
            (Some("{\"models\":[]}"), "Ollama is reachable at URL but has no models"),
            (Some("{}"), "Ollama at URL is unavailable: sent an invalid response"),
            (None, "Ollama at URL is unavailable: cannot be reached"),
        ] {
            let (url, handle) = spawn_mock_server(body);
            let mut config = InferenceConfig::default();
            config.ollama.url.clone_from(&url);
            let servers = probe_model_servers(&config).await;
            let finding = servers[0].to_finding();
            assert!(finding.text.starts_with(&expected.replace("URL", &url)), "{finding:?}");
            assert_eq!(finding.severity, Severity::Warn);
            assert!(!any_local_tier_server_has_models(&servers));
            if let Some(handle) = handle {
                handle.join().unwrap();
            }
        }
    }

    #[tokio::test]
    async fn each_server_is_probed_with_its_api_key_and_reported_by_tier() {
        let (url, handle) = spawn_mock_server(Some("{\"data\":[{\"id\":\"a\"}]}"));
        let (unreachable_url, _) = spawn_mock_server(None);
        let server_config = |name: &str, url: &str| ModelServerConfig {
            name: name.into(),
            url: url.into(),
            ..ModelServerConfig::default()
        };
        let mut config = InferenceConfig::default();
        config.ollama.url.clone_from(&unreachable_url);
        config.openai = vec![
            ModelServerConfig {
                api_key: bizra_config::ModelServerApiKey::new("sesame"),
                ..server_config("one", &url)
            },
            ModelServerConfig { tier: ServerTier::Pool, ..server_config("two", &unreachable_url) },
            ModelServerConfig {
                api_key_file: Some("/absent.key".into()),
                ..server_config("three", &url)
            },
        ];
        let servers = probe_model_servers(&config).await;
        let findings: Vec<_> = servers.iter().map(|server| server.to_finding()).collect();
        assert!(handle.unwrap().join().unwrap().contains("Bearer sesame"));
        assert!(any_local_tier_server_has_models(&servers));
        let severities: Vec<_> = findings.iter().map(|it| (it.check, it.severity)).collect();
        let [local, pool] = ["tier local", "tier pool"];
        let expected = [
            (local, Severity::Warn),
            (local, Severity::Ok),
            (pool, Severity::Warn),
            (local, Severity::Fail),
        ];
        assert_eq!(severities, expected);
        assert_eq!(findings[1].text, format!("openai-one is reachable at {url} with 1 model"));
        assert!(findings[2].remedy.as_ref().unwrap().contains("inference.openai[1]"));
        assert!(
            findings[3].text.starts_with("inference.openai[2].api_key_file: "),
            "{:?}",
            findings[3]
        );
    }
}

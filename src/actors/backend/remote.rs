//! Backend actor for an external model server. The HTTP clients are in `bizra_backends::model_server`.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bizra_backends::anthropic;
use bizra_backends::model_server::balancer::{
    AssignedInstance, DnsDiscovery, HostResolver, INSTANCES_MAX, InstanceBalancer,
};
use bizra_backends::model_server::catalog::ModelCatalog;
use bizra_backends::model_server::configured::{ConfiguredServer, ServerConfigError};
use bizra_backends::model_server::{ModelServer, ServerKind};
use bizra_backends::openai::models::unlisted_model;
use bizra_backends::upstream::{Exchange, record_exchange, with_caller_key, with_client_headers};
use bizra_backends::upstream::{ServerModelInfo, enabled_request_kinds};
use bizra_config::ModelServerHeaders;
use bizra_config::secrets::redact_value;
use bizra_domain::inference::answer::ServerError;
use bizra_domain::inference::continuation::{AnswerPrefix, ModelAndEngineId};
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::egress::is_cloud_model;
use bizra_domain::inference::route::is_same_model;
use bizra_domain::inference::tokenizer::{TokenizerRequest, TokenizerResponse};
use bizra_domain::inference::tools::StructuredOutputFormat;
use bizra_domain::inference::{
    AnswerChunk, BackendError, GenerationResult, InferenceRequest, KeepAlive, ModelInfo, Tier,
    TimeoutStage, UNTRANSLATABLE_FIELD,
};
use bizra_os::clock;
use bizra_protocol::error::ProviderError;
use bizra_protocol::opaque::ReasoningState;
use bizra_store::{KeyValueTable, Store, StoreError};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use crate::actor::{Actor, ActorError, ActorMessageContext};
use crate::actors::backend::partial::PartialAnswer;
use crate::actors::backend::{
    AnswerInterruption, BackendAnswer, continuation_unsupported_error, run_generation_and_reply,
    send_started_chunk, unsupported_request_error,
};
use crate::messages::addr::Deadline;
use crate::messages::backend::BackendMsg;

/// Settings of a model server backend.
#[derive(Clone, Debug)]
pub struct RemoteBackendSettings {
    /// Actor name in the supervision tree.
    pub name: String,
    /// Routing tier (class of backend) in which the router places this server.
    pub tier: Tier,
    /// Default model for requests that name none. If `None`, the server's first suitable model is used.
    pub model: Option<String>,
    /// Maximum number of concurrent requests per instance of the server.
    pub parallel: usize,
    /// Interval between health probes.
    pub probe_interval: Duration,
    /// Configuration section that defines the server, for error messages.
    pub section: String,
    /// Whether the server is explicitly configured, as opposed to an auto-discovered Ollama.
    pub is_configured: bool,
    /// Whether federation members may use its models.
    pub is_shared: bool,
}

/// Backend actor that sends requests to one model server, such as Ollama or vLLM, and probes its health.
#[derive(Clone, Debug)]
pub struct RemoteBackend {
    server: Arc<ModelServer>,
    settings: Arc<RemoteBackendSettings>,
    headers: Arc<ModelServerHeaders>,
    catalog: Arc<ModelCatalog>,
    discovery: Option<Arc<DnsDiscovery>>,
    balancer: Arc<InstanceBalancer>,
    last_probe: Arc<watch::Sender<HealthProbeResult>>,
    /// Triggers an immediate health probe of the server.
    probe_now: Arc<Notify>,
    /// Whether the server has failed requests because its KV cache was full.
    has_kv_cache_overflowed: Arc<AtomicBool>,
    /// Persists the server's model names across node restarts.
    store: Option<Arc<Store>>,
}

/// State of a model server's backend actor, rebuilt on restart.
#[derive(Debug)]
pub struct RemoteBackendState {
    backend: RemoteBackend,
    _probe_task: AbortOnDropHandle<()>,
}

/// Result of a model server's latest health probe: its reachability and models.
#[derive(Clone, Debug, Default)]
struct HealthProbeResult {
    models: Arc<[ServerModelInfo]>,
    /// Time of the last successful model listing, in Unix milliseconds.
    last_seen_ms: u64,
    reachability: ServerReachability,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum ServerReachability {
    /// No probe has completed yet.
    #[default]
    Unknown,
    Reachable,
    Unreachable {
        reason: String,
        /// Whether the probe timed out, as opposed to being refused.
        is_timeout: bool,
        /// Whether no connection came about. Otherwise only the model list may be broken.
        is_down: bool,
    },
}

/// Persisted names of the chat models that a server last listed.
#[derive(Debug, Serialize, Deserialize)]
struct PersistedServerModels {
    url: String,
    names: Vec<String>,
}

impl RemoteBackend {
    /// Creates a backend for `server`, which is probed at every start and then periodically.
    pub fn new(server: ModelServer, settings: RemoteBackendSettings) -> Self {
        Self {
            balancer: Arc::new(InstanceBalancer::new(&server, settings.parallel, None)),
            server: Arc::new(server),
            headers: Arc::default(),
            catalog: Arc::default(),
            discovery: None,
            settings: Arc::new(settings),
            last_probe: Arc::new(watch::Sender::new(HealthProbeResult::default())),
            probe_now: Arc::default(),
            has_kv_cache_overflowed: Arc::default(),
            store: None,
        }
    }

    /// Creates a backend for one configured server. `resolver` is used if it has `dns_discovery`.
    ///
    /// # Errors
    /// If its API key file is unusable or its URL is invalid.
    pub fn from_config(
        configured: ConfiguredServer,
        resolver: Arc<dyn HostResolver>,
    ) -> Result<Self, ServerConfigError> {
        let server = configured.client()?;
        let discovery = configured
            .config
            .dns_discovery
            .then(|| Arc::new(DnsDiscovery { server: configured.clone(), resolver }));
        let tier = configured.tier();
        let catalog = Arc::new(configured.catalog());
        let is_shared = configured.is_shared_with_peers();
        let ConfiguredServer { name, section, config, .. } = configured;
        let settings = RemoteBackendSettings {
            is_configured: !config.name.is_empty() || config.model.is_some(),
            is_shared,
            name,
            tier,
            model: config.model,
            parallel: config.parallel,
            probe_interval: Duration::from_secs(config.probe_seconds),
            section,
        };
        Ok(Self {
            headers: Arc::new(config.headers),
            catalog,
            discovery,
            ..Self::new(server, settings)
        })
    }

    /// Persists the server's model list in `store`, so that it is known even if the server is down at startup. Without
    /// the list, the node would appear to have no models and would forward prompts to peers.
    #[must_use]
    pub fn with_store(self, store: &Arc<Store>) -> Self {
        Self { store: Some(Arc::clone(store)), ..self }
    }

    /// Returns a copy of the backend for an actor restart, initialized only with the persisted model list.
    async fn clone_with_persisted_models(&self) -> Result<Self, StoreError> {
        let (name, mut persisted) = (self.name().to_owned(), None);
        if let Some(store) = &self.store {
            let url = self.server.url().to_owned();
            // Also after a change of its name or its URL. Otherwise a provider would get the prompts while it is down.
            let read = move |it: &Store| match it
                .read_row::<PersistedServerModels>(KeyValueTable::Servers, &name)?
            {
                None => Ok(it
                    .rows_with_prefix::<PersistedServerModels>(KeyValueTable::Servers, "")?
                    .into_iter()
                    .find(|it| it.url == url)),
                row => Ok(row),
            };
            persisted = store.run_blocking(read).await?;
        }
        let applies =
            |row: &PersistedServerModels| !self.catalog.is_external || row.url == self.server.url();
        let names = persisted.filter(applies).into_iter().flat_map(|it| it.names);
        let models = names.map(|name| ServerModelInfo {
            name,
            request_kinds: enabled_request_kinds(&[(InferenceRequestKind::Chat, true)]),
            ..ServerModelInfo::default()
        });
        let models = self.catalog.offered_models(models.collect()).into();
        let probe = HealthProbeResult { models, ..HealthProbeResult::default() };
        Ok(Self {
            balancer: Arc::new(InstanceBalancer::new(
                &self.server,
                self.settings.parallel,
                self.discovery.clone(),
            )),
            last_probe: Arc::new(watch::Sender::new(probe)),
            probe_now: Arc::default(),
            has_kv_cache_overflowed: Arc::default(),
            ..self.clone()
        })
    }

    async fn persist_models(&self, previous: &[ServerModelInfo], current: &[ServerModelInfo]) {
        let chat_model_names = |models: &[ServerModelInfo]| -> Vec<String> {
            models
                .iter()
                .filter(|it| it.supports(InferenceRequestKind::Chat))
                .map(|it| it.name.clone())
                .collect()
        };
        let Some(store) =
            self.store.as_ref().filter(|_| chat_model_names(previous) != chat_model_names(current))
        else {
            return;
        };
        let row = PersistedServerModels {
            url: self.server.url().to_owned(),
            names: chat_model_names(current),
        };
        if let Err(error) = store.write_row(KeyValueTable::Servers, self.name(), &row).await {
            warn!(actor = self.name(), %error, "failed to store the model list");
        }
    }

    /// Whether federation members may use this server's models.
    pub fn is_shared_with_peers(&self) -> bool {
        self.settings.is_shared
    }

    /// Returns the actor name in the supervision tree.
    pub fn name(&self) -> &str {
        &self.settings.name
    }

    /// Returns the routing tier (class of backend) in which the router places this server.
    pub fn tier(&self) -> Tier {
        self.settings.tier
    }

    /// Returns the server kind, such as `ollama`.
    pub fn server_kind(&self) -> &'static str {
        self.server.kind().as_str()
    }

    /// Returns the maximum number of concurrent requests. With DNS discovery, the current limit is
    /// [`ModelInfo::backend_parallel`].
    pub fn concurrency_max(&self) -> usize {
        self.settings.parallel * if self.discovery.is_some() { INSTANCES_MAX } else { 1 }
    }

    /// Probes the server periodically. Never returns.
    async fn probe_loop(self) {
        let mut skipped = 0;
        loop {
            // A server that is generating is up. Some abort the answer when asked for their models: llama-cpp-python
            // treats any request as superseding the current one. Discovery must go on under load, when servers are added.
            let is_generating = self.discovery.is_none() && self.balancer.has_in_flight_requests();
            let is_reachable =
                self.last_probe.borrow().reachability == ServerReachability::Reachable;
            if is_generating && is_reachable && skipped < PROBES_SKIPPED_MAX {
                skipped += 1;
            } else {
                skipped = 0;
                self.probe().await;
            }
            // Triggers are coalesced, and the sleep limits the probe rate.
            let _ =
                tokio::time::timeout(self.settings.probe_interval, self.probe_now.notified()).await;
            tokio::time::sleep(PROBE_INTERVAL_MIN).await;
        }
    }

    async fn probe(&self) {
        let previous = self.last_probe.borrow().clone();
        let listing = match self.balancer.probe(&previous.models).await {
            // What it has listed before stays, or a passing error would make its models unknown.
            Err(error) if self.catalog.means_no_list(&error) => Ok(previous.models.to_vec()),
            listing => listing,
        };
        let probe = match listing.map(|it| self.catalog.offered_models(it)) {
            Ok(models) => {
                if previous.reachability != ServerReachability::Reachable {
                    let (url, models) = (self.masked_url(), models.len());
                    info!(actor = self.name(), url, models, "model server found");
                }
                // Also when the server is found, since its name or its URL may have changed.
                let is_known = previous.reachability == ServerReachability::Reachable;
                self.persist_models(if is_known { &previous.models } else { &[] }, &models).await;
                HealthProbeResult {
                    models: models.into(),
                    last_seen_ms: clock::now_unsigned_ms(),
                    reachability: ServerReachability::Reachable,
                }
            }
            Err(error) => {
                if previous.reachability == ServerReachability::Reachable {
                    warn!(actor = self.name(), %error, "model server became unreachable");
                }
                HealthProbeResult {
                    reachability: ServerReachability::Unreachable {
                        reason: error.to_string(),
                        is_timeout: matches!(error, ServerError::ResponseTimeout(_)),
                        is_down: matches!(error, ServerError::Unreachable(_)),
                    },
                    ..previous
                }
            }
        };
        self.last_probe.send_replace(probe);
    }

    /// Returns the latest probe result, waiting for the first probe if needed.
    async fn latest_health_probe_result(&self) -> HealthProbeResult {
        let mut receiver = self.last_probe.subscribe();
        // The sender is ours, so the channel does not close.
        let probe =
            receiver.wait_for(|probe| probe.reachability != ServerReachability::Unknown).await;
        probe.map(|probe| probe.clone()).unwrap_or_default()
    }

    /// Selects the model for `request`.
    fn select_model<'s>(
        &self,
        request: &InferenceRequest,
        probe: &'s HealthProbeResult,
    ) -> Result<Cow<'s, ServerModelInfo>, BackendError> {
        let is_declared = |name: &str| request.backend.is_some() || self.catalog.declares(name);
        if let ServerReachability::Unreachable { reason, is_down, .. } = &probe.reachability {
            // Probe now, so that a retrying client finds the server as soon as it is back.
            self.probe_now.notify_one();
            // A provider's list may be slow or forbidden while it answers, and its own error says more than ours.
            let is_known =
                |name: &str| is_declared(name) || probe.models.iter().any(|it| it.name == name);
            if *is_down
                || !self.catalog.is_external
                || !request.model.as_deref().is_some_and(is_known)
            {
                return Err(BackendError::Unavailable(self.unreachable_message(reason)));
            }
        }
        // The router redacts for a cloud model only if the request names it.
        let allows_cloud_models = request.is_outbound || self.server.kind() != ServerKind::Ollama;
        let models = || {
            probe.models.iter().filter(|model| allows_cloud_models || !is_cloud_model(&model.name))
        };
        let find_by_name = |name: &str| {
            let exact = models().find(|model| model.name == name);
            exact.or_else(|| models().find(|model| is_same_model(&model.name, name)))
        };
        if let Some(requested) = request.model.as_deref() {
            let is_allowed =
                is_declared(requested) && (allows_cloud_models || !is_cloud_model(requested));
            let unlisted = || is_allowed.then(|| Cow::Owned(unlisted_model(requested)));
            let model = find_by_name(requested).map(Cow::Borrowed).or_else(unlisted);
            return model.ok_or_else(|| unknown_model_error(requested, probe));
        }
        let section = &self.settings.section;
        let (has_tools, has_images) = (request.tools.is_some(), request.has_images());
        let (has_tools_or_images, is_decision) =
            (has_tools || has_images, request.kind() == InferenceRequestKind::Decision);
        let is_capable = |model: &ServerModelInfo| {
            if is_decision {
                return model.supports(InferenceRequestKind::Decision);
            }
            let meets_tool_requirement = !has_tools || model.supports_tools;
            model.supports(InferenceRequestKind::Chat)
                && meets_tool_requirement
                && (!has_images || model.supports_images)
        };
        let chosen = match &self.settings.model {
            // No model was requested, so pick one that supports the tools or images in the request.
            configured
                if (is_decision || has_tools_or_images && configured.is_none())
                    && models().any(is_capable) =>
            {
                models().find(|model| is_capable(model)).ok_or_else(String::new)
            }
            Some(configured) if !allows_cloud_models && is_cloud_model(configured) => Err(format!(
                "would send the prompt to the cloud model {configured}; to allow that, request this model \
                 by name"
            )),
            Some(configured) => find_by_name(configured)
                .ok_or_else(|| format!("has no model {configured} ({section}.model); pull it")),
            None => models()
                .find(|model| model.supports(InferenceRequestKind::Chat))
                .ok_or_else(|| "has no chat model; pull one".to_owned()),
        };
        chosen.map(Cow::Borrowed).map_err(|reason| {
            BackendError::Unavailable(format!("{} {reason}", self.server_description()))
        })
    }

    /// Checks that the model and its server support everything that the request needs.
    fn check_capabilities(
        &self,
        request: &InferenceRequest,
        model: &ServerModelInfo,
    ) -> Result<(), BackendError> {
        // The provider knows best what it supports. Only images are checked, since earlier ones can be left out.
        if request.original.is_some() && (model.supports_images || !request.has_images()) {
            return Ok(());
        }
        let is_ollama = self.server.kind() == ServerKind::Ollama;
        // Not every OpenAI-compatible server reports model capabilities.
        if is_ollama && !model.supports(request.kind()) {
            return Err(unsupported_request_error(&model.name, request.kind()));
        }
        let wants_prompt_logprobs = request.logprobs.is_some_and(|options| options.has_prompt);
        let has_grammar =
            matches!(request.format.as_deref(), Some(StructuredOutputFormat::Grammar(_)));
        if self.server.kind() == ServerKind::Anthropic
            && let Some(field) = anthropic::unsupported_parameter(request)
        {
            return Err(self.unsupported_error(
                field,
                model,
                &if field == "model" {
                    "supports only chat requests".to_owned()
                } else {
                    format!("does not support this {field}")
                },
            ));
        }
        let (field, reason) = match &request.tools {
            _ if request.has_images() && !model.supports_images => {
                ("images", "does not support image input")
            }
            Some(_) if !model.supports_tools => ("tools", "does not support tool calling"),
            Some(tools) if tools.must_call && is_ollama => (
                "tool_choice",
                "cannot be forced to call a tool: Ollama does not support tool_choice",
            ),
            _ if is_ollama && !request.sampling.logit_bias.is_empty() => (
                "logit_bias",
                "does not support logit_bias; use a GGUF file on this node or an OpenAI-compatible server",
            ),
            _ if wants_prompt_logprobs => (
                "echo",
                "returns logprobs only for the answer, not for the prompt (echo); a GGUF file on this node \
                 supports both",
            ),
            _ if has_grammar => ("grammar", "does not support grammars; use a JSON schema"),
            _ => return Ok(()),
        };
        Err(self.unsupported_error(field, model, reason))
    }

    fn unsupported_error(
        &self,
        field: &'static str,
        model: &ServerModelInfo,
        reason: &str,
    ) -> BackendError {
        // Omit the URL: API key holders see this message too.
        let reason = format!("{} of {} {reason}", model.name, self.server.kind().display_name());
        BackendError::Unsupported { field, reason }
    }

    /// Returns the server's URL without the parts that may be secret, such as a token in a gateway's path.
    fn masked_url(&self) -> String {
        let url = self.server.url();
        url.strip_suffix("v1/").map_or_else(|| redact_value(url), |base| redact_value(base) + "v1/")
    }

    fn server_description(&self) -> String {
        format!("{} at {}", self.server.kind().display_name(), self.masked_url())
    }

    fn unreachable_message(&self, reason: &str) -> String {
        let section = &self.settings.section;
        let fix = match self.name() == ServerKind::Ollama.as_str() {
            true => format!(
                "start it, or set its address in OLLAMA_HOST or {section}.url (empty to disable it)"
            ),
            false => format!("start it, or set its address in {section}.url"),
        };
        format!("{} {reason}; {fix}", self.server_description())
    }

    /// Generates on one instance of the server, and on another if that fails before text was streamed. The router
    /// continues streams that fail later.
    async fn generate_with_failover(
        &self,
        request: &InferenceRequest,
        model: &ServerModelInfo,
        chunks: Option<&mpsc::Sender<AnswerChunk>>,
        started_at: Instant,
        deadline: Deadline,
    ) -> Result<BackendAnswer, AnswerInterruption> {
        let mut instance = self.balancer.assign(request, None).ok_or_else(|| {
            AnswerInterruption::Server(ServerError::Unreachable(
                "no server address is known".to_owned(),
            ))
        })?;
        let mut attempts = 0;
        loop {
            let mut partial = PartialAnswer::new(request, chunks, started_at, 0);
            let result =
                self.generate_on(&instance, request, model, chunks, &mut partial, deadline).await;
            attempts += 1;
            let error = match &result {
                Err(AnswerInterruption::Server(error)) if self.discovery.is_some() => error,
                _ => return result,
            };
            let (is_down, attempts_max) = match error {
                // A scale-down removes many instances at once.
                ServerError::Unreachable(_) => (true, INSTANCES_MAX),
                // A prompt that crashes or overloads a server must not be sent to all of them.
                ServerError::Disconnected(_) => (true, 2),
                ServerError::TemporarilyUnavailable { .. } | ServerError::UnknownModel(_) => {
                    (false, 2)
                }
                _ => return result,
            };
            if is_down {
                instance.eject(error);
            }
            self.probe_now.notify_one();
            if attempts >= attempts_max || partial.has_streamed() {
                return result;
            }
            let Some(other) = self.balancer.assign(request, Some(&instance)) else {
                return result;
            };
            instance = other;
        }
    }

    /// Waits for a slot of `instance` and generates there, resuming after preemptions.
    async fn generate_on(
        &self,
        instance: &AssignedInstance,
        request: &InferenceRequest,
        model: &ServerModelInfo,
        chunks: Option<&mpsc::Sender<AnswerChunk>>,
        partial: &mut PartialAnswer<'_>,
        deadline: Deadline,
    ) -> Result<BackendAnswer, AnswerInterruption> {
        let (server, slots) = (instance.server(), instance.slots());
        let slot_count = u32::try_from(self.settings.parallel).unwrap_or(u32::MAX);
        let is_hard_to_resume = request.is_streamed && !request.expects_plain_text_output();
        let is_exclusive =
            is_hard_to_resume && self.has_kv_cache_overflowed.load(Ordering::Relaxed);
        let permit = slots.acquire_many(if is_exclusive { slot_count } else { 1 }).await;
        let mut permit = permit.map_err(|_| AnswerInterruption::Cancelled)?;
        send_started_chunk(&model.name, request, chunks)
            .await
            .map_err(|_| AnswerInterruption::Cancelled)?;
        let producer = ModelAndEngineId {
            model: model.name.clone(),
            model_digest: model.digest.clone(),
            engine: None,
        };
        let can_resume_from_prefix = |request: &InferenceRequest, prefix: &AnswerPrefix| {
            server.can_resume_from_prefix(request, prefix)
        };
        loop {
            let next_request =
                partial.build_continuation_request(producer.clone(), can_resume_from_prefix)?;
            let answer = Box::pin(server.generate(&model.name, &next_request));
            let answer = with_client_headers(&self.headers, request.flow.as_deref(), answer);
            match partial.receive_and_forward_chunks(answer, &model.name, deadline).await {
                Err(AnswerInterruption::Server(ServerError::Preempted))
                    if partial.try_consume_preemption_retry() =>
                {
                    self.has_kv_cache_overflowed.store(true, Ordering::Relaxed);
                    // The server's KV cache cannot be measured from here, so resume with no concurrent requests.
                    drop(permit);
                    permit = slots
                        .acquire_many(slot_count)
                        .await
                        .map_err(|_| AnswerInterruption::Cancelled)?;
                }
                Err(AnswerInterruption::Server(ServerError::CannotContinue(_)))
                    if partial.try_fall_back_to_regeneration() => {}
                result => return result,
            }
        }
    }

    async fn generate(
        self,
        mut request: InferenceRequest,
        chunks: Option<mpsc::Sender<AnswerChunk>>,
        deadline: Deadline,
    ) -> Result<GenerationResult, BackendError> {
        let started_at = Instant::now();
        let probe = self.latest_health_probe_result().await;
        let model = &*self.select_model(&request, &probe)?;
        if self.catalog.forwards_key && request.caller_key.is_none() {
            let reason = format!(
                "{} takes the caller's own API key; send it in x-api-key or Authorization, and a key of this node in the other. Subscription logins do not work",
                self.name()
            );
            return Err(BackendError::Unsupported { field: "model", reason });
        }
        self.check_capabilities(&request, model)?;
        let issuer = self.reasoning_issuer(&model.name);
        request.retain_reasoning_state(|it| it.issuer == issuer);
        let mut is_strict_omitted = false;
        let result = loop {
            let result = self
                .generate_with_failover(&request, model, chunks.as_ref(), started_at, deadline)
                .await;
            let Err(AnswerInterruption::Server(ServerError::Rejected {
                status: 400 | 422,
                reason,
            })) = &result
            else {
                break result;
            };
            // Each server allows another subset of JSON Schema in a strict tool. A provider with the client's API knows best.
            let may_relax = request.original.is_none() || !request.is_outbound;
            let is_about_schema =
                ["strict", "schema"].iter().any(|it| reason.to_lowercase().contains(it));
            if may_relax && is_about_schema && request.relax_strict_tools() {
                is_strict_omitted = true;
            // A signature may cover messages that have changed since, and history must never fail a request.
            } else if request.retain_reasoning_state(|_| false) == 0 {
                if !may_relax || !request.relax_strict_tools() {
                    break result;
                }
                is_strict_omitted = true;
            }
        };
        let no_logprobs = "does not return log probabilities";
        let is_chat_or_completion =
            matches!(request.kind(), InferenceRequestKind::Chat | InferenceRequestKind::Completion);
        let to_backend_error = |error| match error {
            ServerError::Rejected { reason, .. }
                if request.logprobs.is_some()
                    && request.original.is_none()
                    && reason.contains("logprobs") =>
            {
                self.unsupported_error("logprobs", model, &format!("{no_logprobs}: {reason}"))
            }
            ServerError::Rejected { status: 404 | 405, .. } if !is_chat_or_completion => {
                unsupported_request_error(&model.name, request.kind())
            }
            // llama.cpp reports this with status 501.
            ServerError::Failed(reason)
                if !is_chat_or_completion
                    && ["decision", "not support"].iter().any(|it| reason.contains(it)) =>
            {
                unsupported_request_error(&model.name, request.kind())
            }
            // llama.cpp reports this with status 500.
            ServerError::Rejected { reason, .. } | ServerError::Failed(reason)
                if request.has_images()
                    && (request.original.is_none() || request.may_omit_images)
                    && reason.contains("image") =>
            {
                self.unsupported_error(
                    "images",
                    model,
                    &format!("does not support image input: {reason}"),
                )
            }
            error => self.map_error(error, &probe),
        };
        let mut answer = result.map_err(|interruption| match interruption {
            AnswerInterruption::Cancelled => BackendError::Cancelled,
            AnswerInterruption::TimedOut => BackendError::Timeout {
                backend: self.name().to_owned(),
                stage: TimeoutStage::Total,
            },
            AnswerInterruption::Server(error) => to_backend_error(error),
        })?;
        if self.server.kind() == ServerKind::Ollama
            && (!model.is_loaded || request.load.keep_alive.is_some())
        {
            // The list of loaded models has changed.
            self.probe_now.notify_one();
        }
        let is_passed_through =
            answer.end.forwarded.as_ref().is_some_and(|it| it.withheld.is_some());
        let lacks_logprobs =
            answer.end.logprobs.is_empty() && !answer.text.is_empty() && !is_passed_through;
        if request.logprobs.is_some() && lacks_logprobs {
            return Err(self.unsupported_error("logprobs", model, no_logprobs));
        }
        answer.end.omitted_parameters.extend(
            (is_strict_omitted && answer.end.forwarded.is_none()).then(|| "strict".to_owned()),
        );
        // Providers need the state only while a turn goes on, and simple clients expect nothing but text.
        let items = std::mem::take(&mut answer.end.reasoning_items);
        let state =
            ReasoningState::new(issuer, items).filter(|_| !answer.end.tool_calls.is_empty());
        let takes_extra = self.server.kind() == ServerKind::OpenAi && !request.is_outbound;
        let extra = request.extra.values().keys().filter(|_| takes_extra).cloned();
        Ok(GenerationResult {
            carried_parameters: extra.collect(),
            carried_states: request.messages().filter(|it| it.reasoning_state.is_some()).count(),
            reasoning_state: state.map(Arc::new),
            ..answer.into_generation_result(
                &request,
                model.name.clone(),
                model.digest.clone(),
                None,
            )
        })
    }

    /// Identifies this server and `model` in the state that clients get. Not by its URL, which may hold a token.
    fn reasoning_issuer(&self, model: &str) -> String {
        blake3::hash(format!("{}\n{model}", self.name()).as_bytes()).to_hex()[..16].to_owned()
    }

    async fn run_tokenizer(
        &self,
        name: &str,
        request: &TokenizerRequest,
    ) -> Result<TokenizerResponse, BackendError> {
        let probe = self.latest_health_probe_result().await;
        let model = probe.models.iter().find(|it| it.name == name);
        let model = model.ok_or_else(|| unknown_model_error(name, &probe))?;
        let unsupported = || self.unsupported_error("model", model, "does not offer its tokenizer");
        let servers = self.balancer.healthy_servers();
        let ModelServer::OpenAi(server) = servers.first().unwrap_or(&self.server) else {
            return Err(unsupported());
        };
        server.run_tokenizer(name, request).await.map_err(|error| match error {
            ServerError::Rejected { status: 404 | 405, .. } => unsupported(),
            error => self.map_error(error, &probe),
        })
    }

    async fn set_model_keep_alive(
        &self,
        name: &str,
        keep_alive: Option<KeepAlive>,
    ) -> Result<(), BackendError> {
        let probe = self.latest_health_probe_result().await;
        let model = probe
            .models
            .iter()
            .find(|it| it.name == name)
            .ok_or_else(|| unknown_model_error(name, &probe))?;
        let mut servers = self.balancer.healthy_servers();
        if servers.is_empty() {
            // The server may be back; if not, the client gets the reason.
            servers.push(ModelServer::clone(&self.server));
        }
        let calls: Vec<_> = servers
            .iter()
            .map(|it| it.set_model_keep_alive_if_supported(model, keep_alive))
            .collect();
        let mut is_supported = true;
        for outcome in join_all(calls).await {
            is_supported &= outcome.map_err(|error| self.map_error(error, &probe))?;
        }
        if !is_supported && keep_alive == Some(KeepAlive::For(0)) {
            return Err(self.unsupported_error("model", model, "cannot be unloaded by this node"));
        }
        // Refresh the list of loaded models. Ollama responds before the model is actually unloaded.
        self.probe().await;
        if keep_alive == Some(KeepAlive::For(0)) {
            let mark_unloaded = |it: &ServerModelInfo| ServerModelInfo {
                is_loaded: it.is_loaded && it.name != name,
                ..it.clone()
            };
            self.last_probe.send_modify(|probe| {
                probe.models = probe.models.iter().map(mark_unloaded).collect()
            });
        }
        Ok(())
    }

    /// Maps a server error to the error that the router receives.
    fn map_error(&self, error: ServerError, last_probe: &HealthProbeResult) -> BackendError {
        let backend = self.name().to_owned();
        match error {
            ServerError::Unreachable(_) => {
                self.probe_now.notify_one();
                BackendError::Unreachable(self.unreachable_message(&error.to_string()))
            }
            ServerError::TemporarilyUnavailable { status, retry_after } => {
                BackendError::RetryableStatus { backend, status, retry_after }
            }
            ServerError::Untranslatable => BackendError::Unsupported {
                field: UNTRANSLATABLE_FIELD,
                reason: format!("{backend} {error}"),
            },
            ServerError::Preempted | ServerError::Paused => BackendError::Busy { backend },
            ServerError::CannotContinue(_) => continuation_unsupported_error(&error),
            ServerError::ResponseTimeout(_) => {
                BackendError::Timeout { backend, stage: TimeoutStage::FirstToken }
            }
            ServerError::Stalled(_) => {
                BackendError::Timeout { backend, stage: TimeoutStage::BetweenTokens }
            }
            ServerError::TooLong { tokens, context } => BackendError::TooLong { tokens, context },
            ServerError::Rejected { status, reason } => {
                BackendError::Rejected { backend, status, reason }
            }
            ServerError::UnknownModel(model) => {
                self.probe_now.notify_one();
                unknown_model_error(&model, last_probe)
            }
            ServerError::Disconnected(_) => {
                self.probe_now.notify_one();
                BackendError::Disconnected { backend, reason: format!("the server {error}") }
            }
            ServerError::Failed(_) | ServerError::InvalidResponse(_) => {
                BackendError::Failed { backend, reason: format!("the server {error}") }
            }
        }
    }

    /// Lists the probed models, or returns `None` if they are unknown because a configured or slow server is
    /// unreachable.
    fn model_infos(&self, probe: &HealthProbeResult) -> Option<Vec<ModelInfo>> {
        if let ServerReachability::Unreachable { is_timeout, .. } = probe.reachability
            && probe.models.is_empty()
            && (is_timeout || self.settings.is_configured)
        {
            return None;
        }
        let backend_parallel = self.discovery.as_ref().map(|_| self.balancer.concurrency_limit());
        let is_ollama = self.server.kind() == ServerKind::Ollama;
        let to_model_info = |model: &ServerModelInfo| ModelInfo {
            backend_parallel,
            is_external: false,
            is_demo: false,
            name: model.name.clone(),
            aliases: self.catalog.aliases(&model.name),
            tier: if is_ollama && is_cloud_model(&model.name) { Tier::Pool } else { self.tier() },
            backend: self.name().to_owned(),
            parameters: model.parameters,
            quantization: model.quantization.clone(),
            context_length: model.context_length,
            is_available: probe.reachability == ServerReachability::Reachable
                && !model.request_kinds.is_empty(),
            is_loaded: probe.reachability == ServerReachability::Reachable && model.is_loaded,
            supports_tools: model.supports_tools,
            supports_images: model.supports_images,
            request_kinds: model.request_kinds.clone(),
            footprint: model.footprint,
            last_seen_ms: probe.last_seen_ms,
            note: match &probe.reachability {
                ServerReachability::Unreachable { reason, .. } => {
                    Some(format!("the server {reason}"))
                }
                _ if model.supports(InferenceRequestKind::Decision) => {
                    Some("a decision model: it answers typed questions".to_owned())
                }
                _ if model.request_kinds.is_empty() => {
                    Some("does not support text generation".to_owned())
                }
                _ => None,
            },
        };
        Some(probe.models.iter().map(to_model_info).collect())
    }
}

/// Maximum consecutive probes skipped while a server is generating (five minutes at the default interval), so that a
/// constantly busy server is still probed.
const PROBES_SKIPPED_MAX: u32 = 10;

/// Minimum interval between probes, so that a server that drops connections is not probed in a tight loop.
const PROBE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Replaces `class` with the error as the provider reported it, unless the router acts on the class.
fn with_provider_error(
    class: BackendError,
    reported: Option<ProviderError>,
    backend: &str,
) -> BackendError {
    match (&class, reported) {
        (
            BackendError::Rejected { .. }
            | BackendError::RetryableStatus { .. }
            | BackendError::Failed { .. },
            Some(error),
        ) => {
            // The message may quote the prompt, which never goes into the log.
            let cause = error.field("code").or(error.field("type")).unwrap_or_default();
            warn!(
                actor = backend,
                status = error.status,
                cause = format!("{cause:.64}"),
                "provider reported an error"
            );
            BackendError::Provider(Box::new(ProviderError { backend: backend.to_owned(), ..error }))
        }
        _ => class,
    }
}

fn unknown_model_error(requested: &str, probe: &HealthProbeResult) -> BackendError {
    BackendError::UnknownModel {
        model: requested.to_owned(),
        available: probe.models.iter().map(|model| model.name.clone()).collect(),
    }
}

impl Actor for RemoteBackend {
    type Msg = BackendMsg;
    type State = RemoteBackendState;

    async fn start(&self) -> Result<RemoteBackendState, ActorError> {
        let backend = self.clone_with_persisted_models().await?;
        let probe_task =
            AbortOnDropHandle::new(bizra_os::task::spawn(backend.clone().probe_loop()));
        Ok(RemoteBackendState { backend, _probe_task: probe_task })
    }

    async fn handle(
        &self,
        message: BackendMsg,
        context: ActorMessageContext,
        state: &mut RemoteBackendState,
    ) -> Result<(), ActorError> {
        let backend = state.backend.clone();
        match message {
            BackendMsg::Models { reply } => context.spawn_reply(reply, async move {
                let probe = backend.latest_health_probe_result().await;
                backend.model_infos(&probe)
            }),
            BackendMsg::KeepAlive { model, keep_alive, reply } => context
                .spawn_reply(reply, async move {
                    backend.set_model_keep_alive(&model, keep_alive).await
                }),
            BackendMsg::Tokenize { model, request, reply } => context
                .spawn_reply(reply, async move { backend.run_tokenizer(&model, &request).await }),
            BackendMsg::ErasePromptCache { reply, .. } => reply.send(Ok(())),
            // A spot check needs the model's weights, which a model server does not expose.
            BackendMsg::Check { reply, .. } => {
                reply
                    .send(Err("a separate model server cannot be used to verify a peer's answer"
                        .to_owned()))
            }
            BackendMsg::Generate { request, chunks, soft_deadline: deadline, reply, .. } => {
                let (name, reply_deadline) = (self.name().to_owned(), context.deadline());
                context.spawn(async move {
                    let is_outbound = request.is_outbound;
                    let (kind, key) = (backend.server.kind(), request.caller_key.clone());
                    let generate = Box::pin(backend.generate(*request, chunks.clone(), deadline));
                    let generate = with_caller_key(kind, key, generate);
                    let work = async {
                        if !is_outbound {
                            return generate.await;
                        }
                        let (generated, Exchange { sent_sha256, error }) =
                            record_exchange(generate).await;
                        let generated =
                            generated.map_err(|class| with_provider_error(class, error, &name))?;
                        Ok(GenerationResult { sent_sha256, ..generated })
                    };
                    run_generation_and_reply(&name, reply, chunks, reply_deadline, Box::pin(work))
                        .await;
                });
            }
        }
        Ok(())
    }
}

//! Aliases: runs a request on the models of its fallback chain, one after another. The rules are in
//! [`bizra_domain::inference::fallback`].

use std::hash::{BuildHasher, RandomState};
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bizra_domain::inference::affinity::ConversationPrefixHash;
use bizra_domain::inference::conversation::Role;
use bizra_domain::inference::fallback::{Alias, FallbackChain, FallbackReason, LastTurn};
use bizra_domain::inference::route::{RouteStep, alias_rank, find_model, is_same_model};
use bizra_domain::inference::tools::ToolCall;
use bizra_domain::inference::{
    GenerationResult, InferenceError, InferenceRequest, ModelInfo, Tier, UNTRANSLATABLE_FIELD,
};
use bizra_domain::rate::ClientIdentity;
use bizra_domain::request_record::conversations::OpenTurn;
use bizra_proof::answer::ModelFallback;
use lru::LruCache;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::info;

use crate::actors::inference_router::attempt::{
    BUSY_RETRY_AFTER, BackendAttemptHistory, FailoverRunner,
};
use crate::actors::inference_router::plan::RoutePlan;
use crate::actors::inference_router::{NAME, PlannedRequest, RouterService, STEP_TIMEOUT};
use crate::messages::accounts::TokenBudgetHold;
use crate::messages::addr::Deadline;
use crate::messages::inference_router::GenerationProgress;
use crate::messages::request_records::TrackedRequest;

/// Maximum number of answers whose model is remembered.
const CONVERSATIONS_MAX: NonZeroUsize = NonZeroUsize::new(32_768).unwrap();

/// Idle time after which a conversation starts at the first model again. No provider keeps a prompt cache longer by
/// default.
const CONVERSATION_IDLE_MAX: Duration = Duration::from_secs(3600);

/// Time within which a client's retry of a broken answer goes to another model.
const RETRY_WINDOW: Duration = Duration::from_secs(120);

/// The model of its chain that each conversation stays with. Kept across restarts of the router and reloads.
#[derive(Debug)]
pub(super) struct ConversationModels {
    hasher: RandomState,
    models: Mutex<LruCache<u64, (LastTurn, Instant)>>,
}

impl Default for ConversationModels {
    fn default() -> Self {
        let mut models = LruCache::unbounded();
        models.resize(CONVERSATIONS_MAX);
        Self { hasher: RandomState::new(), models: Mutex::new(models) }
    }
}

impl ConversationModels {
    fn lock(&self) -> MutexGuard<'_, LruCache<u64, (LastTurn, Instant)>> {
        self.models.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the keys of a conversation at an answer with this text and these tool calls, since many conversations
    /// have the same opening. Some clients drop the id of a call and others edit its arguments, so each gives a key.
    fn keys_after(&self, conversation_key: u64, text: &str, calls: &[ToolCall]) -> Vec<u64> {
        let marks = calls.last().map_or(vec![text], |it| vec![&it.id, &it.arguments]);
        // Clients also trim text and rewrite ids.
        let letters =
            |mark: &str| mark.chars().filter(|it| it.is_alphanumeric()).collect::<String>();
        marks.into_iter().map(|it| self.hasher.hash_one((conversation_key, letters(it)))).collect()
    }

    /// Returns the keys of a conversation at the last answer in `request`.
    fn keys_of(&self, conversation_key: u64, request: &InferenceRequest) -> Vec<u64> {
        match request.task.history().iter().rfind(|it| it.role() == Role::Assistant) {
            Some(answer) => self.keys_after(conversation_key, answer.text(), answer.tool_calls()),
            None => vec![conversation_key],
        }
    }

    fn get(&self, key: u64) -> Option<LastTurn> {
        let mut models = self.lock();
        let (turn, at) = models.get(&key)?;
        let lifetime = if turn.broke_off { RETRY_WINDOW } else { CONVERSATION_IDLE_MAX };
        (at.elapsed() < lifetime).then(|| turn.clone())
    }
}

/// The models that a request may use, and the backends for the current one.
#[derive(Debug)]
pub(super) struct RequestRoute {
    chain: FallbackChain,
    /// The chain before any model was tried.
    initial_chain: FallbackChain,
    /// Hash of the conversation's opening, if the chain has several models.
    conversation_key: Option<u64>,
    /// The models of the alias, in its order.
    models: Vec<String>,
    /// The backend that the client asked for, which `SERVER/MODEL` overwrites in the request.
    backend: Option<String>,
    conversation: ConversationPrefixHash,
    /// Index of the backend that gets the caller's own API key.
    key_recipient: Option<usize>,
    /// `None` until the current model is planned.
    plan: Option<RoutePlan>,
}

impl RequestRoute {
    /// Returns the models that were passed over.
    pub(super) fn fallbacks(&self) -> Vec<ModelFallback> {
        self.chain.fallbacks()
    }

    /// Moves on to the next model after `error`, or returns the error that ends the request.
    fn advance(
        &mut self,
        reason: Option<FallbackReason>,
        error: InferenceError,
    ) -> Result<(), InferenceError> {
        let Some(reason) = reason else { return Err(error) };
        self.plan = None;
        if let Some(model) = self.chain.current().filter(|_| self.conversation_key.is_some()) {
            info!(
                actor = NAME,
                model,
                reason = reason.as_str(),
                parameter = if let InferenceError::Unsupported { field, .. } = &error {
                    *field
                } else {
                    ""
                },
                "model of a fallback chain passed over"
            );
        }
        self.chain.advance(reason, error)
    }
}

impl RouterService {
    /// Returns the configured alias that the request's model stands for, with its name.
    pub(super) async fn find_alias(
        &self,
        request: &InferenceRequest,
        deadline: Deadline,
    ) -> Option<(&str, &Alias)> {
        let name = request.model.as_deref()?;
        let aliases = self.pool.rules().aliases.iter();
        let (_, (key, alias)) =
            aliases.filter_map(|it| Some((alias_rank(it.0, name)?, it))).min_by_key(|it| it.0)?;
        let is_prefix = key.ends_with('*');
        // A chain may have the name of its first model.
        if !is_prefix && alias.models.len() > 1 {
            return Some((key, alias));
        }
        if is_prefix && self.split_server_name(name, request).is_some() {
            return None;
        }
        let lists = match self.model_lists.find_cached_models(name) {
            Some(lists) => lists,
            None => self.model_lists.refresh_without_aliases(deadline).await,
        };
        // An alias hides a model of the pool tier even while its own target is missing, or removing a local model
        // would send its prompts away.
        let wants_pool = request.tier == Some(Tier::Pool) || request.backend.is_some();
        let models = lists.iter().flatten().filter(|it| wants_pool || it.tier != Tier::Pool);
        let is_taken =
            find_model(models, name).is_some_and(|it| is_prefix || is_same_model(&it.name, name));
        (!is_taken).then_some((key, alias))
    }

    /// Describes a model that a server's setting `models` includes, or that is named as `SERVER/MODEL`.
    fn declared_model(&self, name: &str) -> Option<ModelInfo> {
        self.pool.backends().iter().find_map(|backend| {
            let server = self.pool.server_rules(backend)?;
            server.catalog.covers(name).then(|| ModelInfo {
                name: name.to_owned(),
                tier: backend.tier,
                backend: backend.addr.name().to_owned(),
                is_external: server.external_host.is_some() || backend.forwards_to_cloud(name),
                ..ModelInfo::unlisted()
            })
        })
    }

    /// Describes a name that no list has, but that a request could use.
    pub(super) fn unlisted_model(&self, name: String) -> Option<ModelInfo> {
        let is_chain = |(key, alias): (&String, &Alias)| {
            alias.models.len() > 1 && alias_rank(key, &name).is_some()
        };
        match self.pool.rules().aliases.iter().any(is_chain) {
            true => Some(ModelInfo { name, backend: "alias".to_owned(), ..ModelInfo::unlisted() }),
            false => self.declared_model(&name),
        }
    }

    /// Appends an entry for each alias that is not just another name of one of `models`. It has the properties of its
    /// first known model.
    pub(super) fn with_fallback_chains(&self, mut models: Vec<ModelInfo>) -> Vec<ModelInfo> {
        // Groq lists `openai/gpt-oss-120b`. With a provider called `openai`, that name would send the prompt there.
        let catalogs =
            || self.pool.rules().servers.iter().map(|(backend, it)| (backend, &it.catalog));
        for model in models.iter_mut().filter(|it| it.is_external) {
            if let Some((_, own)) = catalogs().find(|(backend, _)| **backend == model.backend)
                && catalogs()
                    .any(|(_, it)| it.name != own.name && it.strip_name(&model.name).is_some())
            {
                model.name = format!("{}/{}", own.name, model.name);
            }
        }
        let to_entry = |(name, alias): (&String, &Alias)| {
            let listed = |name: &String| self.resolve_model_name(&models, name, false);
            if name.ends_with('*') || matches!(&alias.models[..], [only] if listed(only).is_some())
            {
                return None;
            }
            let members = alias
                .models
                .iter()
                .filter_map(|it| listed(it).cloned().or_else(|| self.declared_model(it)));
            let members: Vec<_> = members.collect();
            Some(ModelInfo {
                name: name.clone(),
                aliases: Vec::new(),
                backend: "alias".to_owned(),
                is_external: members.iter().any(|it| it.is_external),
                is_available: members.iter().any(|it| it.is_available),
                is_loaded: false,
                // A longer prompt goes to another model.
                context_length: members
                    .iter()
                    .try_fold(0, |max, it| Some(it.context_length?.max(max))),
                supports_tools: members.iter().any(|it| it.supports_tools),
                supports_images: members.iter().any(|it| it.supports_images),
                note: Some(format!("tries {}", alias.models.join(", then "))),
                ..members.first()?.clone()
            })
        };
        let chains: Vec<_> = self.pool.rules().aliases.iter().filter_map(to_entry).collect();
        // A chain that hides a model must show that it may leave the network.
        for chain in chains.iter().filter(|it| it.is_external) {
            models
                .iter_mut()
                .filter(|it| is_same_model(&it.name, &chain.name))
                .for_each(|it| it.is_external = true);
        }
        models.extend(chains);
        models
    }

    /// Resolves the request's alias, and plans the first model that has a backend. A conversation that is to leave its
    /// model because of a loop ends here if there is no other.
    pub(super) async fn plan_request(
        &self,
        request: &mut InferenceRequest,
        client: ClientIdentity,
        conversation: ConversationPrefixHash,
        tracked: &mut TrackedRequest,
        deadline: Deadline,
    ) -> Result<RequestRoute, InferenceError> {
        let (mut chain, mut conversation_key) = (FallbackChain::default(), None);
        let mut models_in_order = Vec::from_iter(request.model.clone());
        if let Some((name, alias)) = self.find_alias(request, deadline).await {
            let models = &self.conversation_models;
            let key = || models.hasher.hash_one((&request.cache_salt, conversation, name));
            conversation_key = (alias.models.len() > 1).then(key);
            if conversation_key.is_some() && request.kind().is_embedding_or_rerank() {
                let reason = format!(
                    "{name} is a fallback chain, and the vectors and scores of different models cannot be compared; name one model"
                );
                return Err(InferenceError::Unsupported { field: "model", reason });
            }
            models_in_order.clone_from(&alias.models);
            let last_turn = conversation_key.and_then(|key| {
                models.keys_of(key, request).into_iter().find_map(|it| models.get(it))
            });
            chain = FallbackChain::new(alias, last_turn.as_ref());
        }
        if let Some(OpenTurn { left_models, .. }) = &mut tracked.turn {
            chain.postpone(left_models);
            if let Some(error) = tracked.loop_error.take() {
                left_models.extend(chain.current().map(str::to_owned));
                if !chain.postpone(left_models) {
                    return Err(InferenceError::Stopped(error));
                }
            }
        }
        let mut route = RequestRoute {
            initial_chain: chain.clone(),
            chain,
            conversation_key,
            backend: request.backend.clone(),
            conversation,
            key_recipient: self.find_key_recipient(request, &models_in_order, deadline).await,
            models: models_in_order,
            plan: None,
        };
        self.plan_current_model(&mut route, request, client, deadline).await?;
        Ok(route)
    }

    /// Returns the index of the backend that gets the caller's own API key: the first in the configuration that takes
    /// such keys and may have the first of `models`. Health plays no part, or an outage would send the key elsewhere.
    async fn find_key_recipient(
        &self,
        request: &InferenceRequest,
        models: &[String],
        deadline: Deadline,
    ) -> Option<usize> {
        request.caller_key.as_ref()?;
        let backends = self.pool.backends();
        let catalog = |index: usize| {
            let is_allowed =
                request.backend.as_ref().is_none_or(|it| backends[index].addr.has_name(it));
            self.pool
                .server_rules(&backends[index])
                .map(|it| &it.catalog)
                .filter(|it| is_allowed && it.forwards_key)
        };
        let candidates: Vec<_> =
            (0..backends.len()).filter_map(|it| Some((it, catalog(it)?))).collect();
        if candidates.len() < 2 {
            return candidates.first().map(|it| it.0);
        }
        let lists = self.model_lists.refresh_without_aliases(deadline).await;
        models.iter().find_map(|model| {
            if let Some((index, _)) = self.split_server_name(model, request) {
                return catalog(index).map(|_| index);
            }
            let may_have = candidates.iter().find(|(index, catalog)| {
                catalog.declares(model)
                    || find_model(&lists[*index], model).is_some()
                    || catalog.patterns.is_empty() && !self.model_lists.has_listed_models(*index)
            });
            may_have.map(|it| it.0)
        })
    }

    /// Plans the current model of `route` unless it has a plan, and passes over models that no backend may serve.
    async fn plan_current_model(
        &self,
        route: &mut RequestRoute,
        request: &mut InferenceRequest,
        client: ClientIdentity,
        deadline: Deadline,
    ) -> Result<(), InferenceError> {
        while route.plan.is_none() {
            if let Some(model) = route.chain.current() {
                (request.model, request.backend) = (Some(model.to_owned()), route.backend.clone());
            }
            match self
                .plan_model(route, request, client, deadline.capped_to_timeout(STEP_TIMEOUT))
                .await
            {
                Ok(plan) => route.plan = Some(plan),
                Err(error) => route.advance(FallbackReason::of(&error), error)?,
            }
        }
        Ok(())
    }

    async fn plan_model(
        &self,
        route: &RequestRoute,
        request: &mut InferenceRequest,
        client: ClientIdentity,
        deadline: Deadline,
    ) -> Result<RoutePlan, InferenceError> {
        let counter = self.pool.count_request_for_retry_budget();
        let mut plan =
            self.build_route_plan(request, client, route.conversation, counter, deadline).await?;
        let is_forwarded = |step: &RouteStep| matches!(step, RouteStep::Try(index) if self.forwards(&self.pool.backends()[*index], request));
        if request.original.as_ref().is_some_and(|it| !it.is_translatable) {
            plan.steps.retain(is_forwarded);
            if plan.steps.is_empty() {
                let reason = "no backend for this model accepts the request as it is".to_owned();
                return Err(InferenceError::Unsupported { field: UNTRANSLATABLE_FIELD, reason });
            }
        }
        // Another model of a chain may still need it.
        if route.conversation_key.is_none() && !plan.steps.iter().any(is_forwarded) {
            request.original = None;
        }
        Ok(plan)
    }

    /// Generates the answer with the first model of the route that can.
    pub(super) async fn run_route(
        &self,
        planned: &mut PlannedRequest,
        request: &mut InferenceRequest,
        hold: &Arc<TokenBudgetHold>,
        history: &mut BackendAttemptHistory,
        progress: Option<mpsc::Sender<GenerationProgress>>,
        deadline: Deadline,
    ) -> Result<(Tier, GenerationResult), InferenceError> {
        let PlannedRequest { route, generation_deadline, .. } = planned;
        history.key_recipient = history.key_recipient.or(route.key_recipient);
        loop {
            let error = loop {
                if let Err(error) =
                    self.plan_current_model(route, request, hold.client, deadline).await
                {
                    break error;
                }
                let Some(plan) = &route.plan else { continue };
                let mut runner = FailoverRunner::new(
                    self,
                    request,
                    hold,
                    history,
                    progress.clone(),
                    *generation_deadline,
                    deadline,
                );
                runner.has_fallback = route.chain.following().is_some();
                let (reason, error) = match runner
                    .run_unless_slow(&plan.steps, route.chain.wait())
                    .await
                {
                    Some(Ok(answer)) => {
                        self.remember_turn(route, request, Some(&answer.1));
                        return Ok(answer);
                    }
                    Some(Err(error)) => (FallbackReason::of(&error), plan.add_hint_to_error(error)),
                    None => (
                        Some(FallbackReason::Wait),
                        InferenceError::Busy { wait: BUSY_RETRY_AFTER },
                    ),
                };
                if history.has_streamed() {
                    // Another model cannot continue this text, but it can serve the client's retry.
                    reason.inspect(|_| self.remember_turn(route, request, None));
                    return Err(error);
                }
                if let Err(error) = route.advance(reason, error) {
                    break error;
                }
            };
            let lacked_vision = route.chain.lacked_vision()
                || matches!(error, InferenceError::Unsupported { field: "images", .. });
            match (if lacked_vision { request.omit_images() } else { 0 }, error) {
                (0, InferenceError::Unsupported { field, reason }) => {
                    let deadline = deadline.capped_to_timeout(STEP_TIMEOUT);
                    let reason =
                        self.append_model_suggestions(request, reason, hold.client, deadline).await;
                    return Err(InferenceError::Unsupported { field, reason });
                }
                (0, error) => return Err(error),
                (omitted, _) => {
                    (history.omitted_images, route.chain) = (omitted, route.initial_chain.clone())
                }
            }
        }
    }

    /// Sends the retry of `request` to the model after the current one in its alias. Returns whether there is one.
    pub(super) fn move_to_next_model(
        &self,
        route: &RequestRoute,
        request: &InferenceRequest,
    ) -> bool {
        let next =
            route.models.iter().skip_while(|it| Some(it.as_str()) != route.chain.current()).nth(1);
        let Some((conversation, model)) = route.conversation_key.zip(next) else { return false };
        for key in self.conversation_models.keys_of(conversation, request) {
            let turn = LastTurn { model: model.clone(), broke_off: false };
            self.conversation_models.lock().put(key, (turn, Instant::now()));
        }
        true
    }

    /// Remembers the current model for the turn after `answer`, or for the retry of `request` if it broke off.
    fn remember_turn(
        &self,
        route: &RequestRoute,
        request: &InferenceRequest,
        answer: Option<&GenerationResult>,
    ) {
        let (Some(conversation), Some(model)) = (route.conversation_key, route.chain.current())
        else {
            return;
        };
        let models = &self.conversation_models;
        let mut keys = models.keys_of(conversation, request);
        if let Some(answer) = answer {
            for key in keys.iter().filter(|it| models.get(**it).is_some_and(|it| it.broke_off)) {
                models.lock().pop(key);
            }
            keys = models.keys_after(conversation, &answer.text, &answer.tool_calls);
        }
        for key in keys {
            let turn = LastTurn { model: model.to_owned(), broke_off: answer.is_none() };
            models.lock().put(key, (turn, Instant::now()));
        }
    }
}

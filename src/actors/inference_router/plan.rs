//! Route planning: the backends that a request may use, in order. The rules are in
//! [`bizra_domain::inference::eligibility`] and [`bizra_domain::inference::route`].

use std::sync::Arc;

use bizra_domain::inference::affinity::ConversationPrefixHash;
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::eligibility::{
    BackendScope, Exclusion, ModelChoice, ModelPresence, RequestScope, eligible_backends,
};
use bizra_domain::inference::route::{self, ModelAvailability, RouteCandidate, RouteStep};
use bizra_domain::inference::tokenizer::{TokenizerRequest, TokenizerResponse};
use bizra_domain::inference::{
    BackendError, InferenceError, InferenceRequest, KeepAlive, ModelInfo, Tier,
};
use bizra_domain::ledger::{LOCAL_MACHINE, RequestTokenUpperBound, UsageCounters};
use bizra_domain::rate::ClientIdentity;

use crate::actors::inference_router::{
    Backend, BackendAddr, RouterService, is_node_id, map_call_error,
};
use crate::messages::accounts::TokenBudgetHold;
use crate::messages::addr::Deadline;

/// Error hint for a request that failed without being sent to a federation member (pool tier) that could have served
/// it.
const POOL_NOT_USED_ADVICE: &str = "The prompt was not sent to other machines; request the pool tier, or set inference.pool.overflow";

/// Backends to try for an inference request, in order.
#[derive(Debug)]
pub(super) struct RoutePlan {
    pub(super) steps: Vec<RouteStep>,
    /// Set if the request is refused because only the built-in demo model is available. Lists the unreachable
    /// federation members that may have other models.
    only_demo: Option<Arc<Vec<String>>>,
    /// Whether another federation member has a model for the request, but the prompt may not be sent there.
    is_kept_local: bool,
    /// Set if only external backends have models: the error that says why the request may not use them.
    only_external: Option<InferenceError>,
}

impl RoutePlan {
    /// Adds a hint to the error of a request that no backend answered: that no usable model is available, or how to
    /// allow the pool tier or an external backend.
    pub(super) fn add_hint_to_error(&self, mut error: InferenceError) -> InferenceError {
        if let (InferenceError::Unavailable(_) | InferenceError::PoolUnavailable(_), Some(hint)) =
            (&error, &self.only_external)
        {
            return hint.clone();
        }
        match (&mut error, &self.only_demo) {
            (InferenceError::Unavailable(_), Some(unreachable)) if unreachable.is_empty() => {
                return InferenceError::OutOfService {
                    reason: no_model_message(unreachable),
                    retry_after: None,
                };
            }
            (
                InferenceError::Unavailable(reason) | InferenceError::PoolUnavailable(reason),
                Some(unreachable),
            ) => {
                *reason = no_model_message(unreachable);
            }
            (
                InferenceError::Unavailable(reason) | InferenceError::OutOfService { reason, .. },
                None,
            ) if self.is_kept_local => {
                *reason = format!("{reason}. {POOL_NOT_USED_ADVICE}");
            }
            _ => {}
        }
        error
    }
}

impl RouterService {
    /// Plans which backends to try for a request, and resolves the requested model name to the name that the backends
    /// list. Configured aliases must be resolved before. `round_robin_counter` rotates the order of equally ranked backends.
    pub(super) async fn build_route_plan(
        &self,
        request: &mut InferenceRequest,
        client: ClientIdentity,
        conversation: ConversationPrefixHash,
        round_robin_counter: usize,
        deadline: Deadline,
    ) -> Result<RoutePlan, InferenceError> {
        let backends = self.pool.backends();
        let (models, availabilities) = match request.model {
            Some(_) => (
                self.resolve_model_per_backend(request, deadline).await,
                vec![ModelAvailability::Available; backends.len()],
            ),
            None => (Vec::new(), self.model_lists.default_model_availability(deadline).await),
        };
        let request = &*request;
        let model = request.model.as_deref();
        let unreachable = self.unreachable_members();
        let is_standalone = unreachable.is_empty() && !request.is_from_peer;
        let is_disallowed_demo = |index: usize| {
            availabilities[index] == ModelAvailability::Demo
                && !route::may_use_demo_model(
                    request.tier,
                    backends[index].tier,
                    &availabilities,
                    is_standalone,
                )
        };
        let has_models = availabilities.contains(&ModelAvailability::Available);
        let presence = |index: usize| match model {
            Some(model) if !models[index].iter().any(|it| route::is_same_model(it, model)) => {
                ModelPresence::Absent
            }
            Some(model) if self.declares_model(&backends[index], model) => ModelPresence::Listed,
            Some(_) if !self.model_lists.has_listed_models(index) => ModelPresence::Unknown,
            None if is_disallowed_demo(index) => ModelPresence::Absent,
            None if has_models && availabilities[index] == ModelAvailability::NoModels => {
                ModelPresence::Empty
            }
            _ => ModelPresence::Listed,
        };
        let (scopes, verdicts) = self.check_eligibility(request, client, presence);
        let tier = self.requested_tier(request, &verdicts)?;
        let indices: Vec<usize> = (0..backends.len()).filter(|it| verdicts[*it].is_ok()).collect();
        let external_error = || {
            let mut verdicts = backends.iter().zip(&verdicts);
            verdicts.find_map(|(backend, verdict)| explain_external(backend, verdict.err()?))
        };
        if model.is_some() && indices.is_empty() {
            return Err(external_error()
                .unwrap_or_else(|| self.unknown_model_error(request, &models, &verdicts)));
        }
        // No affinity for a first turn: it goes to any free backend, however often it was sent before.
        let conversation = Some(conversation).filter(|_| !request.task.history().is_empty());
        let loads = self.pool.backend_loads(&indices, model, conversation);
        let to_candidate = |(index, status): (&usize, _)| RouteCandidate {
            tier: scopes[*index].tier,
            status,
            is_last_resort: scopes[*index].model == ModelPresence::Empty,
        };
        let candidates: Vec<_> = indices.iter().zip(loads).map(to_candidate).collect();
        let overflow = self.pool.rules().overflow;
        let steps =
            route::plan_route(tier, request.complexity, &candidates, round_robin_counter, overflow);
        let to_backend_step = |step| match step {
            RouteStep::Try(candidate_index) => RouteStep::Try(indices[candidate_index]),
            absent @ RouteStep::Absent(_) => absent,
        };
        let is_kept_local = scopes
            .iter()
            .zip(&verdicts)
            .any(|(scope, verdict)| !scope.is_external && *verdict == Err(Exclusion::KeptLocal));
        // Any other backend reports its own failure reason.
        let has_non_demo_backend = (0..backends.len()).any(|it| {
            matches!(verdicts[it], Ok(()) | Err(Exclusion::KeptLocal))
                && matches!(
                    availabilities[it],
                    ModelAvailability::Available | ModelAvailability::Unavailable
                )
        });
        let only_external =
            if !has_non_demo_backend && unreachable.is_empty() { external_error() } else { None };
        let only_demo = (!has_non_demo_backend && (0..backends.len()).any(is_disallowed_demo))
            .then_some(unreachable);
        Ok(RoutePlan {
            steps: steps.into_iter().map(to_backend_step).collect(),
            only_demo,
            is_kept_local,
            only_external,
        })
    }

    /// Returns the error for a model that no backend has, or none in the requested tier. `models` and `verdicts` have
    /// one entry per backend.
    fn unknown_model_error(
        &self,
        request: &InferenceRequest,
        models: &[Vec<String>],
        verdicts: &[Result<(), Exclusion>],
    ) -> InferenceError {
        let mut available = Vec::new();
        for ((backend, names), verdict) in self.pool.backends().iter().zip(models).zip(verdicts) {
            if *verdict != Err(Exclusion::NotAllowed) {
                available.extend(names.iter().map(|name| match request.tier {
                    Some(_) => format!("{name} ({})", backend.tier_of_model(name)),
                    None => name.clone(),
                }));
            }
        }
        available.sort();
        available.dedup();
        let aliases = self.pool.rules().aliases.iter();
        available.extend(
            aliases.map(|(name, alias)| format!("{name} (alias of {})", alias.models.join(", "))),
        );
        let model = request.model.clone().unwrap_or_default();
        InferenceError::UnknownModel { model, tier: request.tier, available }
    }

    /// Selects the model for an embedding, rerank or infill request that names none: the first capable one, lowest tier
    /// first. Load is ignored, since vectors of different models are not comparable. Only a backend that text
    /// generation without a model could use is considered.
    pub(super) async fn default_model(
        &self,
        request: &InferenceRequest,
        client: ClientIdentity,
        deadline: Deadline,
    ) -> Result<String, InferenceError> {
        let lists = self.model_lists.refresh(deadline).await;
        let availabilities = self.model_lists.default_model_availability(deadline).await;
        let presence = |index: usize| match availabilities[index] {
            ModelAvailability::Available | ModelAvailability::Unavailable => ModelPresence::Listed,
            ModelAvailability::Demo | ModelAvailability::NoModels => ModelPresence::Empty,
        };
        let (scopes, verdicts) = self.check_eligibility(request, client, presence);
        let offers = lists.into_iter().zip(&verdicts).filter(|(_, verdict)| {
            matches!(verdict, Ok(()) | Err(Exclusion::KeptLocal | Exclusion::ModelNotNamed))
        });
        let mut models: Vec<ModelInfo> = offers.flat_map(|(models, _)| models).collect();
        self.accounts.retain_allowed_models(client, &mut models);
        models.retain(|it| {
            it.request_kinds.contains(&request.kind())
                && request.tier.is_none_or(|tier| tier == it.tier)
        });
        let is_eligible = |model: &&ModelInfo| {
            let index = self.pool.backends().iter().position(|it| it.addr.name() == model.backend);
            // An Ollama cloud model has another tier than its backend.
            index.is_some_and(|it| verdicts[it].is_ok() && scopes[it].tier == model.tier)
        };
        if let Some(model) = models.iter().filter(is_eligible).min_by_key(|it| it.tier) {
            return Ok(model.name.clone());
        }
        let advice = match models.first() {
            Some(it) => format!("request the model {} to use another machine, or ", it.name),
            None => String::new(),
        };
        let (kind, name) = match request.kind() {
            InferenceRequestKind::Embedding => ("embedding", "all-minilm"),
            InferenceRequestKind::Rerank => ("rerank", "ms-marco-minilm"),
            _ => ("fill-in-the-middle", "qwen2.5-coder:1.5b"),
        };
        let reason = format!(
            "there is no {kind} model that this request may use; {advice}get one with: bizra models pull {name}"
        );
        Err(InferenceError::Unsupported { field: "model", reason })
    }

    /// Returns the properties of each backend, and whether it may see `request`. `presence` tells whether the backend
    /// at an index has a model for it.
    fn check_eligibility(
        &self,
        request: &InferenceRequest,
        client: ClientIdentity,
        presence: impl Fn(usize) -> ModelPresence,
    ) -> (Vec<BackendScope>, Vec<Result<(), Exclusion>>) {
        let allowed_peers = self.accounts.allowed_peers(client);
        let to_scope = |(index, backend): (usize, &Backend)| {
            self.backend_scope(backend, request, allowed_peers.as_deref(), presence(index))
        };
        let scopes: Vec<_> = self.pool.backends().iter().enumerate().map(to_scope).collect();
        let verdicts = eligible_backends(&self.request_scope(request, client), &scopes);
        (scopes, verdicts)
    }

    /// Whether `backend`, which is in the plan of `request`, may still see it.
    pub(super) fn is_still_eligible(
        &self,
        backend: &Backend,
        request: &InferenceRequest,
        hold: &TokenBudgetHold,
    ) -> bool {
        let allowed_peers = hold.allowed_peers();
        let scope =
            self.backend_scope(backend, request, allowed_peers.as_deref(), ModelPresence::Listed);
        eligible_backends(&self.request_scope(request, hold.client), &[scope]) == [Ok(())]
    }

    fn request_scope(&self, request: &InferenceRequest, client: ClientIdentity) -> RequestScope {
        RequestScope {
            tier: request.tier,
            tier_max: request.tier_max,
            model: match request.model {
                None => ModelChoice::Any,
                Some(_) if request.is_default_model => ModelChoice::Default,
                Some(_) => ModelChoice::Named,
            },
            names_backend: request.backend.is_some(),
            never_external: request.never_external,
            is_from_peer: request.is_from_peer,
            is_member_client: matches!(client, ClientIdentity::Member(_)),
            may_overflow: self.pool.rules().overflow,
        }
    }

    /// `allowed_peer_ids` lists the members that the client's API key may use; `None` means all.
    fn backend_scope(
        &self,
        backend: &Backend,
        request: &InferenceRequest,
        allowed_peer_ids: Option<&[String]>,
        model: ModelPresence,
    ) -> BackendScope {
        let addr = &backend.addr;
        BackendScope {
            tier: backend.serving_tier(request),
            is_external: self.external_destination(backend, request).is_some(),
            is_member: matches!(addr, BackendAddr::Peer(_)),
            is_allowed: request.backend.as_ref().is_none_or(|it| addr.has_name(it))
                && addr.is_local_or_allowed_peer(&self.pool.rules().members)
                && allowed_peer_ids.is_none_or(|ids| addr.is_local_or_allowed_peer(ids)),
            is_shared: backend.is_shared,
            model,
        }
    }

    /// Loads a model into memory on the first backend that has it, or unloads it if `keep_alive` is zero. Returns the
    /// model's full name.
    pub(super) async fn load_or_unload_model(
        &self,
        client: ClientIdentity,
        model: Option<String>,
        keep_alive: Option<KeepAlive>,
        deadline: Deadline,
    ) -> Result<String, InferenceError> {
        let mut models = self.model_lists.refresh(deadline).await.concat();
        self.accounts.retain_allowed_models(client, &mut models);
        let found = match &model {
            Some(name) => route::find_model(&models, name),
            None => models
                .iter()
                .filter(|it| it.request_kinds.contains(&InferenceRequestKind::Chat))
                .min_by_key(|it| it.is_demo),
        };
        let Some(found) = found else {
            let available = models.into_iter().map(|it| it.name).collect();
            return Err(InferenceError::UnknownModel {
                model: model.unwrap_or_default(),
                tier: None,
                available,
            });
        };
        self.count_request_without_tokens(client, found).await?;
        let backend = self.pool.backends().iter().find(|it| it.addr.name() == found.backend);
        let outcome = match backend.map(|it| &it.addr) {
            Some(BackendAddr::Actor(addr)) => addr
                .keep_alive(deadline, found.name.clone(), keep_alive)
                .await
                .map_err(map_call_error)?,
            _ if keep_alive == Some(KeepAlive::For(0)) => Err(BackendError::Unsupported {
                field: "model",
                reason: format!(
                    "{} runs on a member, whose owner decides when it is unloaded",
                    found.name
                ),
            }),
            _ => Ok(()),
        };
        outcome.map(|()| found.name.clone()).map_err(map_backend_error)
    }

    /// Runs the tokenizer of `model`. The text goes to no provider and to no member.
    pub(super) async fn run_tokenizer(
        &self,
        client: ClientIdentity,
        model: Option<String>,
        request: Arc<TokenizerRequest>,
        is_counted: bool,
        deadline: Deadline,
    ) -> Result<TokenizerResponse, InferenceError> {
        let mut models = self.model_lists.refresh(deadline).await.concat();
        self.accounts.retain_allowed_models(client, &mut models);
        let unsupported = |reason: String| InferenceError::Unsupported { field: "model", reason };
        let found = match model {
            Some(model) => self.resolve_model_name(&models, &model, false).ok_or_else(|| {
                let available = models.iter().map(|it| it.name.clone()).collect();
                InferenceError::UnknownModel { model, tier: None, available }
            })?,
            None => {
                // Token ids mean nothing without their model, so the node must not guess.
                let mut own: Vec<_> =
                    models.iter().filter(|it| it.tier != Tier::Pool && !it.is_encoder()).collect();
                if own.len() > 1 {
                    own.retain(|it| !it.is_demo);
                }
                let [only] = own[..] else {
                    return Err(unsupported("name the model whose tokenizer you want, or use an API key that is limited to one model".to_owned()));
                };
                only
            }
        };
        let backend = self.pool.backends().iter().find(|it| it.addr.name() == found.backend);
        let Some(BackendAddr::Actor(addr)) =
            backend.filter(|_| found.tier != Tier::Pool).map(|it| &it.addr)
        else {
            return Err(unsupported(format!(
                "{} runs at a provider or on a member, whose tokenizer the node cannot use",
                found.name
            )));
        };
        if is_counted {
            self.count_request_without_tokens(client, found).await?;
        }
        let outcome = addr.tokenize(deadline, found.name.clone(), request).await;
        outcome.map_err(map_call_error)?.map_err(map_backend_error)
    }

    /// Counts a request that costs no tokens. It still requires a key with budget left.
    async fn count_request_without_tokens(
        &self,
        client: ClientIdentity,
        model: &ModelInfo,
    ) -> Result<(), InferenceError> {
        let upper_bound =
            RequestTokenUpperBound { model: None, input_max: 0, output_max: 1, is_overdue: false };
        self.accounts
            .reserve_token_budget(client, upper_bound)
            .await?
            .create_usage_charge(LOCAL_MACHINE, &model.name, UsageCounters::default())
            .mark_charge_persisted();
        Ok(())
    }

    /// Finds the model called `name`, preferring this node's own backends, then the servers of the pool tier and
    /// members' models with an owner-configured alias.
    ///
    /// The order keeps a provider or a federation member from attracting prompts by listing the same name.
    pub(super) fn resolve_model_name<'m>(
        &self,
        models: &'m [ModelInfo],
        name: &str,
        is_pool_tier_requested: bool,
    ) -> Option<&'m ModelInfo> {
        let is_on_server = |model: &ModelInfo| {
            self.pool.backends().iter().any(|it| {
                matches!(it.addr, BackendAddr::Actor(_)) && it.addr.name() == model.backend
            })
        };
        let local = models.iter().filter(|it| !is_pool_tier_requested && it.tier != Tier::Pool);
        let configured = models
            .iter()
            .filter(|it| it.tier == Tier::Pool && (!it.aliases.is_empty() || is_on_server(it)));
        route::find_model(local, name)
            .or_else(|| route::find_model(configured, name))
            .or_else(|| route::find_model(models, name))
    }

    /// Whether the setting `models` of `backend` includes `model`.
    fn declares_model(&self, backend: &Backend, model: &str) -> bool {
        self.pool.server_rules(backend).is_some_and(|it| it.catalog.declares(model))
    }

    /// If `name` is `SERVER/MODEL`, returns the index of that server and `MODEL`.
    pub(super) fn split_server_name<'n>(
        &self,
        name: &'n str,
        request: &InferenceRequest,
    ) -> Option<(usize, &'n str)> {
        let backends = self.pool.backends();
        let servers = backends.iter().enumerate().filter_map(|(index, backend)| {
            let model = self.pool.server_rules(backend)?.catalog.strip_name(name)?;
            request
                .backend
                .as_ref()
                .is_none_or(|it| backend.addr.has_name(it))
                .then_some((index, model))
        });
        // A provider may be configured under one name for two APIs.
        servers.min_by_key(|(index, _)| !self.forwards(&backends[*index], request))
    }

    /// Returns, per backend, the names of the models that it may serve. Replaces the request's model with its full
    /// name, and `SERVER/MODEL` with a backend and a model.
    async fn resolve_model_per_backend(
        &self,
        request: &mut InferenceRequest,
        deadline: Deadline,
    ) -> Vec<Vec<String>> {
        let backends = self.pool.backends();
        let requested = request.model.clone().unwrap_or_default();
        let on_server = self.split_server_name(&requested, request);
        let is_declared =
            on_server.is_some() || backends.iter().any(|it| self.declares_model(it, &requested));
        let cached = self.model_lists.find_cached_models(&requested);
        let lists =
            match cached.filter(|lists| is_declared || lists.iter().any(|it| !it.is_empty())) {
                Some(lists) => lists,
                None => self.model_lists.refresh_without_aliases(deadline).await,
            };
        let wants_pool = request.tier == Some(Tier::Pool) || request.backend.is_some();
        let found = self.resolve_model_name(&lists.concat(), &requested, wants_pool).cloned();
        // Names from a hub have a slash too. A provider called `google` must not get the prompts for `google/gemma`.
        let is_own_name = found
            .as_ref()
            .is_some_and(|it| !it.is_external && route::is_same_model(&it.name, &requested));
        if let Some((index, model)) = on_server.filter(|_| !is_own_name) {
            request.backend = Some(backends[index].addr.name().to_owned());
            // Some of a provider's own names begin with its name, as `groq/compound` does.
            let model =
                if lists[index].iter().any(|it| it.name == requested) { &requested } else { model };
            request.model = Some(model.to_owned());
            return vec![vec![model.to_owned()]; backends.len()];
        }
        let model = request.model.insert(requested);
        let resolved_tier = found.map(|found| {
            model.clone_from(&found.name);
            found.tier
        });
        let names = |(index, list): (usize, &Vec<ModelInfo>)| {
            // A backend that has not listed its models may have this one; it will respond with 503 or 404 itself.
            let would_be_preferred = resolved_tier
                .is_none_or(|tier| tier == Tier::Pool && backends[index].tier != Tier::Pool);
            let assumed_model = (would_be_preferred && !self.model_lists.has_listed_models(index)
                || self.declares_model(&backends[index], model))
            .then(|| model.clone());
            list.iter().map(|it| it.name.clone()).chain(assumed_model).collect()
        };
        lists.iter().enumerate().map(names).collect()
    }

    /// Returns the tier that a request asks for, directly or by naming a backend. `verdicts` has one entry per
    /// backend.
    fn requested_tier(
        &self,
        request: &InferenceRequest,
        verdicts: &[Result<(), Exclusion>],
    ) -> Result<Option<Tier>, InferenceError> {
        let Some(name) = &request.backend else { return Ok(request.tier) };
        let unsupported =
            |reason: String| Err(InferenceError::Unsupported { field: "backend", reason });
        match self.pool.backends().iter().enumerate().find(|(_, it)| it.addr.has_name(name)) {
            None if is_node_id(name) => Err(InferenceError::Unavailable(format!(
                "the member {name} is currently unavailable; see bizra peers"
            ))),
            None => unsupported(
                "there is no such backend; name a backend of this node, or a member by its node id"
                    .to_owned(),
            ),
            Some((index, it))
                if it.tier == Tier::Pool && verdicts[index] == Err(Exclusion::NotAllowed) =>
            {
                unsupported(format!(
                    "{name} is not among the members that the node and the API key allow"
                ))
            }
            Some((_, it)) => match it.serving_tier(request) {
                tier if request.tier.is_some_and(|requested| requested != tier) => {
                    unsupported(format!("{name} serves the tier {tier}; omit tier or backend"))
                }
                tier => Ok(Some(tier)),
            },
        }
    }

    /// Returns the names of the members that may have models but are currently unreachable.
    fn unreachable_members(&self) -> Arc<Vec<String>> {
        let unreachable_names = |backend: &Backend| match &backend.addr {
            BackendAddr::Peer(slot) => Some(slot.unavailable_members()),
            BackendAddr::Actor(_) => None,
        };
        self.pool.backends().iter().find_map(unreachable_names).unwrap_or_default()
    }

    /// Returns the route plan for a request of the node's owner that names no model or tier, and the indices of the
    /// plan's healthy backends.
    async fn healthy_backends(
        &self,
        deadline: Deadline,
    ) -> Result<(Vec<usize>, RoutePlan), InferenceError> {
        let lists = self.model_lists.refresh(deadline).await;
        let mut request = InferenceRequest::health_check_request(None, InferenceRequestKind::Chat)
            .map_err(|error| InferenceError::Failed(error.to_string()))?;
        let conversation = ConversationPrefixHash::from_request(&request);
        let plan = self
            .build_route_plan(&mut request, ClientIdentity::V4(0), conversation, 0, deadline)
            .await?;
        let is_healthy = |index: usize| {
            // The edge backend has one default model; a server chooses among those that work.
            let count = if self.pool.backends()[index].tier == Tier::Edge { 1 } else { usize::MAX };
            let mut models = lists[index].iter().filter(|it| !it.is_encoder()).take(count);
            self.pool.breaker_would_admit(index, None)
                && models.any(|it| {
                    it.is_available && self.pool.breaker_would_admit(index, Some(&it.name))
                })
        };
        let healthy = plan.steps.iter().filter_map(|step| match *step {
            RouteStep::Try(index) if is_healthy(index) => Some(index),
            _ => None,
        });
        Ok((healthy.collect(), plan))
    }

    /// Readiness check: succeeds if a prompt that names no model would be answered, and otherwise returns the reason.
    /// A node that is only a proxy for external backends is ready while one of them is.
    pub(super) async fn check_ready(&self, deadline: Deadline) -> Result<(), String> {
        let (healthy, plan) =
            self.healthy_backends(deadline).await.map_err(|error| error.to_string())?;
        if !healthy.is_empty() {
            return Ok(());
        }
        if plan.only_external.is_some() {
            let models = self.model_lists.refresh(deadline).await.concat();
            if models.iter().any(|it| it.is_available && it.is_external) {
                return Ok(());
            }
            return Err("this node has only external backends, and none of them is reachable; run bizra doctor for details".to_owned());
        }
        let reason = "no backend can answer a prompt: each is down, lacks a usable model, or has an open circuit \
breaker; run bizra doctor for details";
        Err(plan.add_hint_to_error(InferenceError::Unavailable(reason.to_owned())).to_string())
    }

    /// Returns the tiers that can currently serve a request, lowest first.
    pub(super) async fn available_tiers(&self, deadline: Deadline) -> Vec<Tier> {
        let healthy =
            self.healthy_backends(deadline).await.map(|(healthy, _)| healthy).unwrap_or_default();
        let mut tiers: Vec<_> =
            healthy.into_iter().map(|index| self.pool.backends()[index].tier).collect();
        tiers.sort_unstable();
        tiers.dedup();
        tiers
    }
}

/// Returns the error that tells a client why the external `backend` was not used, or `None` if `exclusion` has another
/// cause.
fn explain_external(backend: &Backend, exclusion: Exclusion) -> Option<InferenceError> {
    let (field, reason) = match exclusion {
        Exclusion::ExternalForbidden => {
            ("external", "the request or its API key forbids external backends")
        }
        Exclusion::ModelNotNamed => (
            "model",
            "serves only requests that name its model; set model to a name from `bizra models`. The owner can \
             pull a local model, or set external = false if the server is on their own network",
        ),
        _ => return None,
    };
    let reason = format!("{} is external, and {reason}", backend.addr.name());
    Some(InferenceError::Unsupported { field, reason })
}

/// Builds the error message for a node whose only available model is the embedded demo model. `unreachable_members`
/// names the offline peers that may have other models.
fn no_model_message(unreachable_members: &[String]) -> String {
    let reason = match unreachable_members {
        [] => "there is no model for this request except the demo model, which gives no useful answers".to_owned(),
        names => format!(
            "{} cannot be reached (see bizra doctor --network), and this node has only the demo model",
            names.join(", ")
        ),
    };
    format!(
        "{reason}. To install a model, run: bizra models pull smollm2-135m-instruct; bizra doctor recommends one for this machine"
    )
}

/// Maps the error of a backend that was called directly, without failover.
fn map_backend_error(error: BackendError) -> InferenceError {
    match error {
        BackendError::Unsupported { field, reason } => {
            InferenceError::Unsupported { field, reason }
        }
        BackendError::Unusable(reason) => {
            InferenceError::OutOfService { reason, retry_after: None }
        }
        BackendError::Rejected { status: 400 | 413 | 422, reason, .. } => {
            InferenceError::Rejected(reason)
        }
        error => InferenceError::Unavailable(error.to_string()),
    }
}

//! Route planning: the backends that a request may use, in order. The rules are in [`bizra_domain::inference::route`].

use std::sync::Arc;

use bizra_domain::inference::affinity::ConversationPrefixHash;
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::route::{self, ModelAvailability, RouteCandidate, RouteStep};
use bizra_domain::inference::{
    BackendError, InferenceError, InferenceRequest, KeepAlive, ModelInfo, Tier,
};
use bizra_domain::ledger::{LOCAL_MACHINE, RequestTokenUpperBound, UsageCounters};
use bizra_domain::rate::ClientIdentity;

use crate::actors::inference_router::{
    Backend, BackendAddr, RouterService, is_node_id, map_call_error,
};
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
}

impl RoutePlan {
    /// Adds a hint to the error of a request that no backend answered: that no usable model is available, or how to
    /// allow the pool tier.
    pub(super) fn add_hint_to_error(&self, mut error: InferenceError) -> InferenceError {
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
    /// list. `round_robin_counter` rotates the order of equally ranked backends.
    pub(super) async fn build_route_plan(
        &self,
        request: &mut InferenceRequest,
        client: ClientIdentity,
        conversation: ConversationPrefixHash,
        round_robin_counter: usize,
        deadline: Deadline,
    ) -> Result<RoutePlan, InferenceError> {
        let (backends, rules) = (self.pool.backends(), self.pool.rules());
        let wants_pool = request.tier == Some(Tier::Pool) || request.backend.is_some();
        let (models, availabilities) = match &mut request.model {
            Some(model) => (
                self.resolve_model_per_backend(model, wants_pool, deadline).await,
                vec![ModelAvailability::Available; backends.len()],
            ),
            None => (
                vec![Vec::new(); backends.len()],
                self.model_lists.default_model_availability(deadline).await,
            ),
        };
        let (unreachable, allowed_peers) =
            (self.unreachable_members(), self.accounts.allowed_peers(client));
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
        let is_allowed =
            |backend| self.is_backend_allowed(backend, request, client, allowed_peers.as_deref());
        let (has_models, model) =
            (availabilities.contains(&ModelAvailability::Available), request.model.as_deref());
        // No affinity for a first turn: it goes to any free backend, however often it was sent before.
        let conversation = Some(conversation).filter(|_| !request.history.is_empty());
        let candidates =
            self.pool.backend_loads(model, conversation).into_iter().zip(models).enumerate();
        let candidates = candidates
            .filter(|(index, _)| is_allowed(&backends[*index]) && !is_disallowed_demo(*index));
        let (indices, candidates): (Vec<usize>, Vec<RouteCandidate>) = candidates
            .map(|(index, (load, models))| {
                let is_last_resort =
                    has_models && availabilities[index] == ModelAvailability::NoModels;
                (
                    index,
                    RouteCandidate {
                        tier: backends[index].tier,
                        models,
                        status: load,
                        is_last_resort,
                    },
                )
            })
            .unzip();
        let tier = self.requested_tier(request, &indices)?;
        let plan = |overflow| {
            route::plan_route(
                tier,
                model,
                request.complexity,
                &candidates,
                round_robin_counter,
                overflow,
            )
        };
        let steps = plan(rules.overflow).map_err(|missing| InferenceError::UnknownModel {
            model: model.unwrap_or_default().to_owned(),
            tier: request.tier,
            available: missing
                .available
                .into_iter()
                .chain(
                    rules
                        .aliases
                        .iter()
                        .map(|(alias, model)| format!("{alias} (alias of {model})")),
                )
                .collect(),
        })?;
        let is_kept_local = candidates.iter().any(|it| it.tier == Tier::Pool)
            && plan(true).is_ok_and(|overflow_steps| overflow_steps.len() > steps.len());
        let to_backend_step = |step| match step {
            RouteStep::Try(candidate_index) => RouteStep::Try(indices[candidate_index]),
            absent @ RouteStep::Absent(_) => absent,
        };
        // Any other backend reports its own failure reason.
        let has_non_demo_backend = indices.iter().any(|it| {
            matches!(
                availabilities[*it],
                ModelAvailability::Available | ModelAvailability::Unavailable
            )
        });
        let only_demo = (!has_non_demo_backend && (0..backends.len()).any(is_disallowed_demo))
            .then_some(unreachable);
        Ok(RoutePlan {
            steps: steps.into_iter().map(to_backend_step).collect(),
            only_demo,
            is_kept_local,
        })
    }

    /// Selects the model for an embedding, rerank or infill request that names none: the first capable one, lowest tier
    /// first. Load is ignored, since vectors of different models are not comparable. A pool-tier model is chosen only
    /// if text generation would also be allowed to use that tier.
    pub(super) async fn default_model(
        &self,
        request: &InferenceRequest,
        client: ClientIdentity,
        deadline: Deadline,
    ) -> Result<String, InferenceError> {
        let (backends, allowed_peers) = (self.pool.backends(), self.accounts.allowed_peers(client));
        let (lists, availabilities) = (
            self.model_lists.refresh(deadline).await,
            self.model_lists.default_model_availability(deadline).await,
        );
        let has_local_model = backends.iter().zip(availabilities).any(|(backend, availability)| {
            backend.tier != Tier::Pool
                && matches!(
                    availability,
                    ModelAvailability::Available | ModelAvailability::Unavailable
                )
        });
        let uses_pool = !has_local_model
            || self.pool.rules().overflow
            || request.tier.is_some()
            || request.backend.is_some();
        let allowed = backends.iter().zip(lists).filter(|(it, _)| {
            self.is_backend_allowed(it, request, client, allowed_peers.as_deref())
        });
        let mut models = allowed.flat_map(|(_, models)| models).collect();
        self.accounts.retain_allowed_models(client, &mut models);
        let is_capable = |it: &ModelInfo| {
            it.request_kinds.contains(&request.kind)
                && request.tier.is_none_or(|tier| tier == it.tier)
        };
        let advice = match models.into_iter().filter(is_capable).min_by_key(|it| it.tier) {
            Some(it) if it.tier != Tier::Pool || uses_pool => return Ok(it.name),
            Some(it) => format!("request the model {} to use another machine, or ", it.name),
            None => String::new(),
        };
        let (kind, name) = match request.kind {
            InferenceRequestKind::Embedding => ("embedding", "all-minilm"),
            InferenceRequestKind::Rerank => ("rerank", "ms-marco-minilm"),
            _ => ("fill-in-the-middle", "qwen2.5-coder:1.5b"),
        };
        let reason = format!(
            "there is no {kind} model that this request may use; {advice}get one with: bizra models pull {name}"
        );
        Err(InferenceError::Unsupported { field: "model", reason })
    }

    /// Whether `backend` may serve this request. `allowed_peer_ids` lists the peers that the client's API key may use;
    /// `None` means all.
    fn is_backend_allowed(
        &self,
        backend: &Backend,
        request: &InferenceRequest,
        client: ClientIdentity,
        allowed_peer_ids: Option<&[String]>,
    ) -> bool {
        backend.addr.is_allowed_for_request(request, self.pool.rules(), allowed_peer_ids)
            && !(request.is_from_peer && backend.tier == Tier::Pool)
            && (backend.is_shared || !matches!(client, ClientIdentity::Member(_)))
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
        // Costs no tokens, but counts as a request and requires a key with budget left.
        let upper_bound = RequestTokenUpperBound { model: None, input_max: 0, output_max: 1 };
        self.accounts
            .reserve_token_budget(client, upper_bound)
            .await?
            .create_usage_charge(LOCAL_MACHINE, &found.name, UsageCounters::default())
            .mark_charge_persisted();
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
        outcome.map(|()| found.name.clone()).map_err(|error| match error {
            BackendError::Unsupported { field, reason } => {
                InferenceError::Unsupported { field, reason }
            }
            BackendError::Unusable(reason) => {
                InferenceError::OutOfService { reason, retry_after: None }
            }
            error => InferenceError::Unavailable(error.to_string()),
        })
    }

    /// Finds the model called `name`, preferring this node's own backends, then pool-tier models with an
    /// owner-configured alias.
    ///
    /// The order keeps a federation member from attracting prompts by listing the same name.
    pub(super) fn resolve_model_name<'m>(
        models: &'m [ModelInfo],
        name: &str,
        is_pool_tier_requested: bool,
    ) -> Option<&'m ModelInfo> {
        let local = models.iter().filter(|it| !is_pool_tier_requested && it.tier != Tier::Pool);
        let aliased = models.iter().filter(|it| it.tier == Tier::Pool && !it.aliases.is_empty());
        route::find_model(local, name)
            .or_else(|| route::find_model(aliased, name))
            .or_else(|| route::find_model(models, name))
    }

    /// Returns, per backend, the names of the models that it may serve. If `model` resolves to a listed model, replaces
    /// it with that model's full name.
    async fn resolve_model_per_backend(
        &self,
        model: &mut String,
        is_pool_tier_requested: bool,
        deadline: Deadline,
    ) -> Vec<Vec<String>> {
        let lists = match self.model_lists.find_cached_models(model) {
            Some(lists) => lists,
            None => self.model_lists.refresh(deadline).await,
        };
        let backends = self.pool.backends();
        let found =
            Self::resolve_model_name(&lists.concat(), model, is_pool_tier_requested).cloned();
        let resolved_tier = found.map(|found| {
            model.clone_from(&found.name);
            found.tier
        });
        let names = |(index, list): (usize, &Vec<ModelInfo>)| {
            // A backend that has not listed its models may have this one; it will respond with 503 or 404 itself.
            let would_be_preferred = resolved_tier
                .is_none_or(|tier| tier == Tier::Pool && backends[index].tier != Tier::Pool);
            let assumed_model = (would_be_preferred && !self.model_lists.has_listed_models(index))
                .then(|| model.clone());
            list.iter().map(|it| it.name.clone()).chain(assumed_model).collect()
        };
        lists.iter().enumerate().map(names).collect()
    }

    /// Returns the tier that a request asks for, directly or by naming one of the `allowed_backend_indices` backends.
    fn requested_tier(
        &self,
        request: &InferenceRequest,
        allowed_backend_indices: &[usize],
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
                if it.tier == Tier::Pool && !allowed_backend_indices.contains(&index) =>
            {
                unsupported(format!(
                    "{name} is not among the members that the node and the API key allow"
                ))
            }
            Some((_, it)) if request.tier.is_some_and(|tier| tier != it.tier) => {
                unsupported(format!("{name} serves the tier {}; omit tier or backend", it.tier))
            }
            Some((_, it)) => Ok(Some(it.tier)),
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
    pub(super) async fn check_ready(&self, deadline: Deadline) -> Result<(), String> {
        let (healthy, plan) =
            self.healthy_backends(deadline).await.map_err(|error| error.to_string())?;
        if !healthy.is_empty() {
            return Ok(());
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

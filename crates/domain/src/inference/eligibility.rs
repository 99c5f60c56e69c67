//! The backends that may see a request. [`route`](super::route) only orders them.

use crate::inference::Tier;

/// Properties of a request that decide where it may go.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestScope {
    /// Requested tier: an upper limit and, together with a model, the only tier in which that model is looked up.
    pub tier: Option<Tier>,
    /// Upper limit inherited from the request on whose behalf the node makes this one.
    pub tier_max: Option<Tier>,
    /// Origin of the request's model name.
    pub model: ModelChoice,
    /// Whether the request names the backend that must serve it.
    pub names_backend: bool,
    /// Whether the request or its API key forbids external backends.
    pub never_external: bool,
    /// Whether the request comes from a member or an agent, and so must not be forwarded.
    pub is_from_peer: bool,
    /// Whether the client is a federation member.
    pub is_member_client: bool,
    /// Value of `inference.pool.overflow`.
    pub may_overflow: bool,
}

/// Origin of a request's model name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ModelChoice {
    /// The request has no model; each backend uses its default.
    #[default]
    Any,
    /// The node or the API key supplied the name.
    Default,
    /// The client named the model, or an alias of it.
    Named,
}

/// Properties of a backend with regard to one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackendScope {
    /// Tier in which the backend would serve the request: [`Tier::Pool`] if it is external.
    pub tier: Tier,
    /// Whether the request would leave the owner's network, as for a cloud provider.
    pub is_external: bool,
    /// Whether the backend is a federation member.
    pub is_member: bool,
    /// Whether the request's `backend` field and the member allowlists of the node and the API key admit it.
    pub is_allowed: bool,
    /// Whether federation members may use it.
    pub is_shared: bool,
    /// Whether it has a model for the request.
    pub model: ModelPresence,
}

/// Whether a backend has a model for a request. Health plays no part, so a failure never widens the eligible set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelPresence {
    /// It has one, or had one when it was last reachable.
    Listed,
    /// It may have one: it has never listed its models.
    Unknown,
    /// It lists no models. It is worth a last try, but is no reason to pass over another backend.
    Empty,
    /// It has none.
    Absent,
}

/// Reason why a backend may not see a request. If several apply, it is the first of this list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exclusion {
    /// The request names another backend, an allowlist omits this one, or it is not shared with the client.
    NotAllowed,
    /// It has no model for the request.
    NoModel,
    /// It is above the requested tier, or the request looks for a model in another tier.
    OtherTier,
    /// It is external, and the request or its API key forbids that.
    ExternalForbidden,
    /// It is external, and the client did not name its model.
    ModelNotNamed,
    /// It is in the pool tier, which was not requested, and a nearer backend has the model.
    KeptLocal,
}

/// Decides which of `backends` may see `request`. Returns one verdict per backend, in the same order.
///
/// - A requested tier is an upper limit.
/// - An external backend serves only a request whose client named its model. If one of the owner's own servers lists
///   the same name, the request must also ask for the pool tier or for that backend.
/// - Any other backend of the pool tier serves a request that asks for it, that nothing nearer can serve, or that may
///   overflow. A member cannot attract a provider's requests by listing the same name.
pub fn eligible_backends(
    request: &RequestScope,
    backends: &[BackendScope],
) -> Vec<Result<(), Exclusion>> {
    let permitted = || backends.iter().filter(|it| check_permission(request, it).is_ok());
    let is_listed_by_server = |is_external: bool| {
        permitted().any(|it| {
            !it.is_member && it.is_external == is_external && it.model == ModelPresence::Listed
        })
    };
    let is_on_own_server = is_listed_by_server(false);
    let is_on_provider = is_listed_by_server(true);
    let may_be_local =
        permitted().any(|it| it.tier != Tier::Pool && it.model != ModelPresence::Empty);
    let wants_pool = request.tier == Some(Tier::Pool) || request.names_backend;
    let verdict = |backend: &BackendScope| {
        check_permission(request, backend)?;
        let is_kept_local = match (backend.is_external, backend.is_member) {
            // A server that never answered must not cut the node off from the provider's models.
            (true, false) => is_on_own_server,
            (true, true) => is_on_own_server || is_on_provider || may_be_local,
            (false, _) if backend.tier != Tier::Pool || request.may_overflow => false,
            (false, false) => may_be_local,
            (false, true) => may_be_local || is_on_provider,
        };
        if is_kept_local && !wants_pool { Err(Exclusion::KeptLocal) } else { Ok(()) }
    };
    backends.iter().map(verdict).collect()
}

/// Applies the rules that do not depend on the other backends.
fn check_permission(request: &RequestScope, backend: &BackendScope) -> Result<(), Exclusion> {
    let needs_sharing =
        request.is_member_client || request.is_from_peer && backend.tier == Tier::Pool;
    let is_above = |limit: Option<Tier>| limit.is_some_and(|limit| backend.tier > limit);
    let is_model_elsewhere =
        request.model != ModelChoice::Any && request.tier.is_some_and(|it| it != backend.tier);
    if !backend.is_allowed || needs_sharing && !backend.is_shared {
        Err(Exclusion::NotAllowed)
    } else if backend.model == ModelPresence::Absent {
        Err(Exclusion::NoModel)
    } else if is_above(request.tier) || is_above(request.tier_max) || is_model_elsewhere {
        Err(Exclusion::OtherTier)
    } else if backend.is_external && request.never_external {
        Err(Exclusion::ExternalForbidden)
    } else if backend.is_external && request.model != ModelChoice::Named {
        Err(Exclusion::ModelNotNamed)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests;

//! Prompt complexity estimation and tier selection.

use std::str::FromStr;

use bizra_omega::domain::inference::Tier;
use bizra_omega::domain::inference::route::{PromptComplexity, choose_tier};
use pyo3::prelude::*;
use pyo3::types::PyTuple;

use crate::error::{Error, Result, catch_panic_without_gil};

/// Complexity of a prompt, estimated heuristically: simple, medium, complex or expert, in ascending order.
///
/// Returned by estimate(). The four levels are also class attributes, such as TaskComplexity.EXPERT.
#[pyclass(module = "bizra", frozen, eq, ord, hash, skip_from_py_object)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct TaskComplexity(PromptComplexity);

#[pymethods]
impl TaskComplexity {
    /// Lowest complexity: a short question.
    #[classattr]
    const SIMPLE: TaskComplexity = TaskComplexity(PromptComplexity::Simple);
    /// Medium complexity: a prompt of over 30 words, or max_tokens above 500.
    #[classattr]
    const MEDIUM: TaskComplexity = TaskComplexity(PromptComplexity::Medium);
    /// High complexity: a prompt that has a code block, asks for an explanation, or has over 100 words.
    #[classattr]
    const COMPLEX: TaskComplexity = TaskComplexity(PromptComplexity::Complex);
    /// Highest complexity: a prompt of over 200 words that asks for an explanation, or max_tokens above 2000.
    #[classattr]
    const EXPERT: TaskComplexity = TaskComplexity(PromptComplexity::Expert);

    /// Estimates the complexity of a prompt whose answer has at most ``max_tokens`` tokens.
    #[staticmethod]
    #[pyo3(signature = (prompt, max_tokens=512))]
    fn estimate(py: Python<'_>, prompt: &str, max_tokens: usize) -> Result<Self> {
        catch_panic_without_gil(py, || Ok(Self(PromptComplexity::estimate(prompt, max_tokens))))
    }

    /// Level name, as in the HTTP API: simple, medium, complex or expert.
    #[getter]
    fn level(&self) -> &'static str {
        self.0.as_str()
    }

    fn __str__(&self) -> &'static str {
        self.level()
    }

    fn __repr__(&self) -> String {
        format!("TaskComplexity(level='{}')", self.level())
    }

    fn __reduce__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyTuple>> {
        let getattr = py.import("builtins")?.getattr("getattr")?;
        let name = (py.get_type::<Self>(), self.level().to_uppercase());
        (getattr, name).into_pyobject(py)
    }
}

/// Location where a model runs: "edge" (this node), "local" (a server at this site) or "pool" (other nodes). The
/// aliases nano, medium and large are accepted, and names are case-insensitive.
///
/// Raises InvalidInput for any other name.
#[pyclass(module = "bizra", frozen, eq, ord, hash, skip_from_py_object)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ModelTier(pub(crate) Tier);

/// Parses a tier name.
pub(crate) fn parse_tier(name: &str) -> Result<Tier> {
    Tier::from_str(name).map_err(|error| {
        let text = format!("Tier must be 'edge', 'local', or 'pool': {error}");
        Error::invalid(text).with_code("UNKNOWN_TIER")
    })
}

#[pymethods]
impl ModelTier {
    #[new]
    fn new(tier: &str) -> Result<Self> {
        self::parse_tier(tier).map(Self)
    }

    /// Tier name in lower case: edge, local or pool.
    #[getter]
    fn name(&self) -> &'static str {
        match self.0 {
            Tier::Edge => "edge",
            Tier::Local => "local",
            Tier::Pool => "pool",
        }
    }

    fn __str__(&self) -> &'static str {
        self.name()
    }

    fn __repr__(&self) -> String {
        format!("ModelTier('{}')", self.name())
    }

    fn __getnewargs__(&self) -> (&'static str,) {
        (self.name(),)
    }
}

/// Selector of the backend tier (edge, local or pool) that should serve a prompt.
#[pyclass(module = "bizra", frozen)]
pub(crate) struct ModelSelector;

#[pymethods]
impl ModelSelector {
    #[new]
    fn new() -> Self {
        Self
    }

    /// Returns where a prompt of this complexity should run: "edge" (this node) if it is simple or medium, "local" (a
    /// model server) if complex, and "pool" (other nodes) if expert.
    fn select_tier(&self, complexity: &TaskComplexity) -> ModelTier {
        ModelTier(complexity.0.tier())
    }

    /// Chooses which of the ``available`` backend tiers (edge, local or pool) should answer a prompt. Returns the tier
    /// and the reason.
    ///
    /// If no tier is available, the choice depends on the prompt alone. ``latency_sensitive`` prefers the next lower
    /// tier.
    #[pyo3(signature = (prompt, max_tokens=512, *, latency_sensitive=false, available=None))]
    fn choose(
        &self,
        py: Python<'_>,
        prompt: &str,
        max_tokens: usize,
        latency_sensitive: bool,
        available: Option<Vec<Bound<'_, ModelTier>>>,
    ) -> Result<(ModelTier, String)> {
        let available: Vec<Tier> =
            available.unwrap_or_default().iter().map(|tier| tier.get().0).collect();
        catch_panic_without_gil(py, || {
            let choice = choose_tier(prompt, max_tokens, latency_sensitive, &available);
            Ok((ModelTier(choice.tier), choice.reasoning))
        })
    }

    fn __repr__(&self) -> &'static str {
        "ModelSelector()"
    }
}

//! Native extension module of the Python package `bizra`.

mod clock;
mod constitution;
mod digest;
mod envelope;
mod error;
mod exit;
mod gate;
mod guard;
mod id;
mod identity;
mod inference;
mod input;
mod node;
mod pattern;
mod preference;
mod verdict;
mod verification;

use bizra_omega::gates::constitution::Constitution;
use pyo3::prelude::*;

/// Returns the minimum Ihsan (quality) score that the built-in constitution accepts, 0 to 1.
#[pyfunction]
fn get_ihsan_threshold() -> f64 {
    Constitution::default().ihsan_threshold().value()
}

/// Returns the minimum signal-to-noise score that passes the built-in constitution, 0 to 1.
#[pyfunction]
fn get_snr_threshold() -> f64 {
    Constitution::default().snr_threshold().value()
}

/// Native extension module of the package bizra. Import its contents from bizra.
// Untested without the GIL, so a free-threaded interpreter must enable it for this module.
#[pymodule(gil_used = true)]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("__version__", env!("CARGO_PKG_VERSION"))?;
    module.add("IHSAN_THRESHOLD", get_ihsan_threshold())?;
    module.add("SNR_THRESHOLD", get_snr_threshold())?;
    module.add_function(wrap_pyfunction!(get_ihsan_threshold, module)?)?;
    module.add_function(wrap_pyfunction!(get_snr_threshold, module)?)?;
    module.add_function(wrap_pyfunction!(digest::domain_separated_digest, module)?)?;
    module.add_class::<constitution::Constitution>()?;
    module.add_class::<envelope::PCIEnvelope>()?;
    module.add_class::<gate::GateChain>()?;
    module.add_class::<gate::GateReceipt>()?;
    module.add_class::<id::NodeId>()?;
    module.add_class::<identity::NodeIdentity>()?;
    module.add_class::<inference::ModelSelector>()?;
    module.add_class::<inference::ModelTier>()?;
    module.add_class::<inference::TaskComplexity>()?;
    module.add_class::<preference::PreferenceTracker>()?;
    module.add_class::<pattern::PatternMemory>()?;
    module.add_class::<pattern::PatternSearchResult>()?;
    module.add_class::<verdict::GateResult>()?;
    module.add_class::<verification::EnvelopeVerification>()?;
    node::register_node_bindings(module)
}

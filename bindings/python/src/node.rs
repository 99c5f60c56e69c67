//! Embedded node: started, called and stopped from Python.
//!
//! The `Py*Handle` types are the low-level interface behind the public classes in `bizra/node`. Each slow operation
//! returns a [`call::Call`], which Python waits for by blocking or in an event loop.
//!
//! Most operations go through the handlers of the HTTP API. Signing, verifying, sealing, gate checks and generation call
//! their actors directly, which allows batches, binary input and streaming without JSON.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use bizra_omega::config::{CliConfigOverrides, Config, ValueSource};
use bizra_omega::domain::ledger::{KeyChange, KeyName};
use bizra_omega::engine_program;
use bizra_omega::node::ApiError;
use pyo3::prelude::*;
use serde_json::Value;

use self::call::{Call, IntoPythonResult};
use self::data_dir::NodeDataDir;
use self::envelopes::PyEnvelopesHandle;
use self::event_loops::EventLoopNotifier;
use self::gates::PyGatesHandle;
use self::identity::PyIdentityHandle;
use self::inference::{PyAnswerStream, PyInferenceHandle};
use self::lifecycle::{RunningNodeHandle, deadline_from_timeout};
use self::results::{JsonCallOutput, PyConvertibleResult};
use crate::error::{Error, Result, catch_panic_with_gil};

mod call;
mod concurrency;
mod data_dir;
mod envelopes;
mod event_loops;
mod exceptions;
mod gates;
mod identity;
mod inference;
mod input;
mod lifecycle;
mod process;
mod results;

/// Adds the node classes and functions to the Python module.
pub(crate) fn register_node_bindings(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<Call>()?;
    module.add_class::<PyNodeHandle>()?;
    module.add_class::<PyIdentityHandle>()?;
    module.add_class::<PyGatesHandle>()?;
    module.add_class::<PyEnvelopesHandle>()?;
    module.add_class::<PyInferenceHandle>()?;
    module.add_class::<PyAnswerStream>()?;
    module.add_function(wrap_pyfunction!(start_node, module)?)?;
    module.add_function(wrap_pyfunction!(run_engine, module)?)?;
    module.add_function(wrap_pyfunction!(process::stop_all, module)?)
}

/// Handle to a running node. Internal: `bizra.Node` wraps it. The node stops when this and all handles derived from it
/// are dropped.
#[pyclass(frozen, name = "NodePort", module = "bizra._native")]
pub(crate) struct PyNodeHandle(RunningNodeHandle);

/// Newly started node, as returned by `start_node`; converted to a node handle object for Python.
struct StartedNodeHandle(RunningNodeHandle);

impl IntoPythonResult for StartedNodeHandle {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        Ok(Py::new(py, PyNodeHandle(self.0))?.into_any())
    }
}

#[pymethods]
impl PyNodeHandle {
    #[getter]
    fn identity(&self) -> PyIdentityHandle {
        PyIdentityHandle(self.0.clone())
    }

    #[getter]
    fn gates(&self) -> PyGatesHandle {
        PyGatesHandle(self.0.clone())
    }

    #[getter]
    fn envelopes(&self) -> PyEnvelopesHandle {
        PyEnvelopesHandle(self.0.clone())
    }

    #[getter]
    fn inference(&self) -> PyInferenceHandle {
        PyInferenceHandle(self.0.clone(), inference::localhost_client_identity())
    }

    /// Path of the data directory.
    #[getter]
    fn data_dir(&self) -> PathBuf {
        self.0.settings.data_dir.clone()
    }

    /// Whether the data directory is deleted when the node stops.
    #[getter]
    fn is_temporary(&self) -> bool {
        self.0.settings.is_temporary
    }

    /// HTTP listen address as (host, port), or None.
    #[getter]
    fn address(&self) -> Option<(String, u16)> {
        self.0.settings.address.map(|address| (address.ip().to_string(), address.port()))
    }

    /// Whether the node accepts calls.
    #[getter]
    fn is_running(&self) -> bool {
        self.0.is_running()
    }

    /// Calls an endpoint of the node's API with the full permissions of the node's owner. `path` is relative to
    /// `/api/v1/`; `body` is JSON text or empty.
    fn call(
        &self,
        method: String,
        path: &str,
        body: String,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let deadline = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let (client, url) = (self.0.client.clone(), format!("/api/v1/{path}"));
        Ok(self.0.spawn_with_permit(self.0.limiters.for_path(path), deadline, async move {
            Ok(JsonCallOutput(client.call(&method, &url, body, deadline).await?))
        })?)
    }

    /// Creates an API key and returns its secret. `limits` holds the key's limits as JSON; malformed limits raise
    /// InvalidInput with the code `INVALID_KEY_TERMS`.
    fn create_key(&self, name: String, limits: &str) -> PyResult<Call> {
        let limits = serde_json::from_str(limits)
            .map_err(|error| Error::invalid(error.to_string()).with_code("INVALID_KEY_TERMS"))?;
        let deadline = deadline_from_timeout(None, self.0.settings.call_timeout)?;
        let ledger = self.0.handles.ledger.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.ledger, deadline, async move {
            let name = KeyName::parse(&name).map_err(ApiError::from)?;
            let owner = inference::localhost_client_identity();
            let created = ledger.change_key(deadline, owner, name, KeyChange::Create(limits));
            let created = created.await?.map_err(ApiError::from)?;
            Ok(PyConvertibleResult(created.secret))
        })?)
    }

    /// Stops the node. The call completes when the node has stopped.
    fn stop(&self) -> PyResult<Call> {
        Ok(self.0.begin_awaitable_stop()?)
    }
}

/// Starts a node, configured by the JSON text `values` or the file at `path`. If neither `data_dir` nor the
/// configuration names a data directory, a temporary one is used and deleted when the node stops. `wake` is called on
/// an event loop with the futures whose calls have completed.
#[pyfunction]
fn start_node(
    py: Python<'_>,
    values: Option<String>,
    path: Option<PathBuf>,
    data_dir: Option<PathBuf>,
    http: bool,
    wake: Py<PyAny>,
) -> PyResult<Call> {
    let start_guard = process::register_starting_node()?;
    engine_program::set_engine_command(built_in_engine_command(py)?);
    let sandbox = installed_sandbox_path(py)?;
    let (notifier, notifier_thread) =
        EventLoopNotifier::start(wake).map_err(|error| thread_spawn_error(&error))?;
    let (call, result_sender) = Call::new(&notifier);
    let thread = std::thread::Builder::new().name("bizra-start".to_owned());
    let thread = thread.spawn(move || {
        let _start_guard = start_guard;
        let config_result =
            catch_panic_with_gil(|| load_config(values.as_deref(), path.as_deref(), data_dir));
        let start_result = config_result.and_then(|(mut config, dir)| {
            config.agents.sandbox = config.agents.sandbox.or(sandbox);
            RunningNodeHandle::start(config, dir, http, notifier.clone(), notifier_thread)
        });
        let is_started = start_result.is_ok();
        result_sender.complete(start_result.map(StartedNodeHandle));
        if !is_started {
            notifier.quit();
        }
    });
    thread.map_err(|error| thread_spawn_error(&error))?;
    Ok(call)
}

/// Returns the command that starts the built-in inference engine as a child process: the current Python interpreter,
/// loading only this extension module. Empty if there is no interpreter executable, as in an application that embeds
/// Python.
fn built_in_engine_command(py: Python<'_>) -> PyResult<Vec<OsString>> {
    const SCRIPT: &str = "import importlib.util as u, sys; \
        s = u.spec_from_file_location('_native', sys.argv[1]); m = u.module_from_spec(s); \
        s.loader.exec_module(m); sys.exit(m.run_engine(sys.argv[1:]))";
    let python: Option<OsString> = py.import("sys")?.getattr("executable")?.extract()?;
    let Some(python) = python.filter(|python| !python.is_empty()) else { return Ok(Vec::new()) };
    let module: OsString = py.import("bizra._native")?.getattr("__file__")?.extract()?;
    Ok(vec![python, "-I".into(), "-S".into(), "-c".into(), SCRIPT.into(), module])
}

/// Returns the path of the `bizra-sandbox` installed by the wheel. The scripts directory need not be in `PATH`.
fn installed_sandbox_path(py: Python<'_>) -> PyResult<Option<PathBuf>> {
    let scripts: PathBuf =
        py.import("sysconfig")?.call_method1("get_path", ("scripts",))?.extract()?;
    Ok(Some(scripts.join("bizra-sandbox")).filter(|path| path.is_file()))
}

/// Runs an engine process with the arguments passed by a node, and returns its exit code.
#[pyfunction]
fn run_engine(arguments: Vec<OsString>) -> u8 {
    engine_program::run_as_engine_if_requested(arguments).unwrap_or(2)
}

fn thread_spawn_error(error: &std::io::Error) -> Error {
    Error::internal(format!("failed to spawn a thread for the node: {error}"))
}

/// Loads the configuration and resolves the data directory.
fn load_config(
    config_json: Option<&str>,
    config_path: Option<&Path>,
    data_dir: Option<PathBuf>,
) -> Result<(Config, NodeDataDir)> {
    // An embedded node reads no environment variable except `HOME`.
    let home = std::env::var("HOME").ok().filter(|home| !home.is_empty());
    let mut overrides = CliConfigOverrides { data_dir, ..CliConfigOverrides::default() };
    let is_dir_explicit = overrides.data_dir.is_some();
    if let Some(config_path) = config_path {
        let home = home.map(|home| ("HOME".to_owned(), home));
        let (mut config, sources) =
            Config::load_with_sources(Some(config_path), home.into_iter(), &overrides)?;
        if is_dir_explicit || sources.source_of("node.data_dir") != ValueSource::Default {
            let dir = NodeDataDir::persistent(&config.node.data_dir);
            return Ok((config, dir));
        }
        let dir = NodeDataDir::temporary()?;
        config.node.data_dir = dir.path().to_owned();
        return Ok((config, dir));
    }
    let config_json: Value = serde_json::from_str(config_json.unwrap_or("{}"))
        .map_err(|error| Error::invalid(format!("config: {error}")).with_code("CONFIG"))?;
    let is_dir_explicit = is_dir_explicit || config_json["node"]["data_dir"].is_string();
    let temporary = if is_dir_explicit { None } else { Some(NodeDataDir::temporary()?) };
    if let Some(dir) = &temporary {
        overrides.data_dir = Some(dir.path().to_owned());
    }
    let config = Config::from_values(&config_json, home.as_deref().map(Path::new), &overrides)?;
    let dir = temporary.unwrap_or_else(|| NodeDataDir::persistent(&config.node.data_dir));
    Ok((config, dir))
}

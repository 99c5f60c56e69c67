//! Runs replicas against a real PostgreSQL and nginx; the tests are in `tests/replicas`.

use std::path::PathBuf;

use crate::program::{self, ensure_venv};
use crate::real_model::install_conda_binary;
use crate::{run, unless_skipped, workspace_step};

/// PyPI package with the JSON schemas of the Kubernetes API.
const VALIDATOR: &str = "kubernetes-validate==1.37.0";

/// Installs the programs that the tests need, and returns the environment variables that name them.
pub(crate) fn install() -> Result<[(&'static str, PathBuf); 3], String> {
    let python = ensure_venv("target/kubernetes-validate", VALIDATOR, &[VALIDATOR])?;
    Ok([
        ("BIZRA_TEST_POSTGRES", install_conda_binary("postgres", "postgresql=18")?.into()),
        ("BIZRA_TEST_NGINX", install_conda_binary("nginx", "nginx=1.31")?.into()),
        ("BIZRA_TEST_KUBERNETES_VALIDATE", python.with_file_name("kubernetes-validate")),
    ])
}

/// Runs the tests in `names`, or all if it is empty, with the binaries that are already built.
pub(crate) fn test(names: &[&str]) -> Result<(), String> {
    let Some(programs) = unless_skipped("the tests of replicas", install())? else { return Ok(()) };
    program::unittest(
        "tests/replicas",
        names,
        &programs.each_ref().map(|(name, path)| (*name, path.as_path())),
    )
}

/// Builds the node's binaries, then runs [`test()`].
pub(crate) fn build_and_test(names: &[&str]) -> Result<(), String> {
    run(&workspace_step("test", &["--no-run"]))?;
    test(names)
}

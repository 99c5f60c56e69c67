//! Runs real coding agents against a node with a scripted model; the tests are in `tests/coding_agents`.

use std::path::{Path, PathBuf};
use std::{env, fs};

use crate::program::{self, ensure_venv};
use crate::real_model::{OLLAMA, install_conda_binary};
use crate::{run, unless_skipped, workspace_step};

/// Official wheels of the agents: pip requirement, path of the binary in the wheel, and command name.
const AGENTS: [(&str, &str, &str); 2] = [
    ("claude-agent-sdk==0.2.205", "claude_agent_sdk/_bundled/claude", "claude"),
    ("openai-codex-cli-bin==0.169.0", "codex_cli_bin/bin/codex", "codex"),
];
const AIDER: &str = "aider-chat==0.86.2";

const INSTALL_DIR: &str = "target/coding-agents";

/// Runs one short task each for Claude Code and Codex, using the binaries that are already built.
pub(crate) fn test_short() -> Result<(), String> {
    match unless_skipped("the tests with coding agents", install())? {
        Some(bin_dir) => unittest(&bin_dir, &["test_agents.Short"]),
        None => Ok(()),
    }
}

/// Builds the binaries and runs the tests in `names`, or all tests if it is empty.
pub(crate) fn test(names: &[&str]) -> Result<(), String> {
    let bin_dir = install()?;
    let aider =
        ensure_venv(&format!("{INSTALL_DIR}/aider"), AIDER, &[AIDER])?.with_file_name("aider");
    force_symlink(&aider, &bin_dir.join("aider"))?;
    force_symlink(Path::new(&install_conda_binary("ollama", OLLAMA)?), &bin_dir.join("ollama"))?;
    run(&workspace_step("test", &["--no-run"]))?;
    unittest(&bin_dir, names)
}

/// Installs Claude Code and Codex, and returns the directory with their binaries.
pub(crate) fn install() -> Result<PathBuf, String> {
    let install_dir = env::current_dir().map_err(|error| error.to_string())?.join(INSTALL_DIR);
    let (packages, bin_dir) = (install_dir.join("packages"), install_dir.join("bin"));
    let (target, wheels) = (packages.display().to_string(), AGENTS.map(|it| it.0));
    let install = [&["--no-deps", "--upgrade", "--target", &target], &wheels[..]].concat();
    ensure_venv(&format!("{INSTALL_DIR}/python"), &wheels.join(" "), &install)?;
    fs::create_dir_all(&bin_dir).map_err(|error| error.to_string())?;
    for (_, path, name) in AGENTS {
        force_symlink(&packages.join(path), &bin_dir.join(name))?;
    }
    Ok(bin_dir)
}

fn force_symlink(program: &Path, link: &Path) -> Result<(), String> {
    let _ = fs::remove_file(link);
    std::os::unix::fs::symlink(program, link)
        .map_err(|error| format!("{}: {error}", link.display()))
}

fn unittest(agents: &Path, names: &[&str]) -> Result<(), String> {
    program::unittest("tests/coding_agents", names, &[("BIZRA_TEST_AGENTS", agents)])
}

//! The documentation site and its tests: links, and the commands of the guides (`tests/docs`).

use std::path::Path;

use crate::real_model::install_conda_binary;
use crate::{program, run, unless_skipped, workspace_step};

/// conda-forge packages of the site generator and the link checker.
const MDBOOK: &str = "mdbook=0.5.2";
const LYCHEE: &str = "lychee=0.23.0";

/// Installs mdBook and lychee, and returns their paths.
pub(crate) fn install_tools() -> Result<(String, String), String> {
    Ok((install_conda_binary("mdbook", MDBOOK)?, install_conda_binary("lychee", LYCHEE)?))
}

/// Builds the site in `target/book`.
pub(crate) fn build() -> Result<(), String> {
    program::run(Path::new(&install_conda_binary("mdbook", MDBOOK)?), &["build"], Path::new("."))
}

/// Builds the node's binaries, then runs [`test()`].
pub(crate) fn build_and_test() -> Result<(), String> {
    run(&workspace_step("test", &["--no-run"]))?;
    test()
}

/// Checks the links and runs the guides, with the binaries that are already built.
pub(crate) fn test() -> Result<(), String> {
    let (links, guides) = (check_links(), program::unittest("tests/docs", &["test_guides"], &[]));
    links.and(guides)
}

/// Checks links and anchors in the Markdown files and in the built site. Links to the internet are not checked.
fn check_links() -> Result<(), String> {
    let Some((_, lychee)) = unless_skipped("the link check", install_tools())? else {
        return Ok(());
    };
    build()?;
    let check = |inputs: &[&str]| {
        let options = ["--offline", "--include-fragments", "--no-progress"];
        program::run(Path::new(&lychee), &[&options[..], inputs].concat(), Path::new("."))
    };
    check(&["--extensions", "md", "."])?;
    // The 404 page has absolute links, which resolve only on a web server.
    check(&["--exclude-path", "404.html", "target/book/**/*.html"])
}

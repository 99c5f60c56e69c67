//! `bizra secrets`, and the registration of a project's secrets for `bizra launch`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use bizra_api::secrets::{
    ForgetSecretsRequest, RegisterSecretsRequest, SecretContent, SecretList, SecretSourceStatus,
};
use bizra_domain::secrets::FILE_BYTES_MAX;
use bizra_gates::redaction::{Redactor, is_secret_variable};
use bizra_os::machine::hostname;
use bizra_terminal::error::CliError;
use bizra_terminal::printable::escape_line;
use clap::Subcommand;
use ignore::WalkBuilder;
use ignore::gitignore::GitignoreBuilder;
use serde_json::json;

use crate::client::{NodeClient, NodeConnectionOptions};
use crate::commands::CommandOutputStreams;
use crate::show;

/// File in a project's root that adds private files, or excludes them with `!`, in the syntax of `.gitignore`.
const LIST_FILE: &str = ".bizraprivate";

/// Files that are private unless the project's list says otherwise.
const DEFAULT_PATTERNS: &str = ".env .env.* *.env .envrc .dev.vars *.pem *.key *.ppk id_rsa id_dsa id_ecdsa id_ed25519 \
    .netrc .pgpass .my.cnf .npmrc .pypirc .git-credentials .htpasswd .vault-token .vault_pass* *.tfvars kubeconfig \
    credentials credentials.json credentials.toml service-account*.json client_secret*.json *.secret .secrets \
    secrets.json secrets.toml secrets.yaml secrets.yml secrets.properties !*example* !*sample* !*template* !*.dist";

/// Directories of dependencies and build output, which are not searched.
const SKIPPED_DIRS: [&str; 9] = [
    ".git",
    "node_modules",
    "target",
    ".venv",
    "venv",
    "site-packages",
    "vendor",
    ".tox",
    ".cache",
];

/// Maximum number of directory entries that are searched for private files.
const ENTRIES_MAX: usize = 200_000;

/// Maximum bytes of content per request. Escaping in JSON may double them.
const REQUEST_BYTES_MAX: usize = FILE_BYTES_MAX;

/// Interval at which known files are checked for changes. An agent's next request comes about that soon.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Shortest interval at which a project is searched for new files.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
pub(super) enum SecretsCommand {
    /// Keep the values and distinctive lines of files from cloud models
    ///
    /// For a directory, adds files such as .env and *.pem, and those that its .bizraprivate lists in the syntax of
    /// .gitignore. The node gets the contents, and stores only fingerprints.
    Add {
        /// Files or directories
        #[arg(required_unless_present = "env")]
        paths: Vec<PathBuf>,
        /// Also add this environment variable; may be repeated
        #[arg(long, value_name = "NAME")]
        env: Vec<String>,
    },
    /// List the private files and variables, and values that left before they were known
    #[command(visible_alias = "ls")]
    List,
    /// Forget private files or variables; conversations send their values from then on
    Rm {
        /// Files, or variables as '$NAME'
        #[arg(required_unless_present = "remembered")]
        names: Vec<String>,
        /// Forget the secrets that rules have found in requests
        #[arg(long)]
        remembered: bool,
    },
    /// Send changes of this machine's private files to the node, until interrupted
    ///
    /// Needed only for files that the node cannot follow itself, and not while bizra launch runs.
    Watch,
}

pub(super) async fn run(
    command: SecretsCommand,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let client = target.client()?;
    match command {
        SecretsCommand::List => {
            output.print_response(&client, &client.get(&["secrets"]).await?, format_list)
        }
        SecretsCommand::Add { paths, env } => {
            let (mut contents, mut problems) = (Vec::new(), Vec::new());
            for path in paths {
                let path = absolute(&path);
                let files = if path.is_dir() {
                    find_private_files(&path, &mut problems)
                } else {
                    vec![path]
                };
                contents.extend(read_files(&files, &mut problems));
            }
            for name in env {
                let value = std::env::var(&name)
                    .map_err(|error| CliError::Usage(format!("{}: {error}", escape_line(&name))))?;
                contents.push(variable(&name, &value));
            }
            let (mut list, added) = register(&client, contents).await?;
            list.rejected.splice(..0, problems);
            output.print(&json!(list), |_| {
                let hint = match added.iter().any(|it| !it.followed && it.name.starts_with('/')) {
                    true => "The node cannot see changes to these files. To send them, run: bizra secrets watch\n",
                    false => "",
                };
                format_protection(&list, &added, None) + hint
            })?;
            Ok(u8::from(!list.rejected.is_empty()))
        }
        SecretsCommand::Rm { names, remembered } => {
            let list: SecretList = client.get_as(&["secrets"]).await?;
            let resolve = |name: String| match list.sources.iter().any(|it| it.name == name)
                || name.starts_with('$')
            {
                true => name,
                false => absolute(Path::new(&name)).display().to_string(),
            };
            let selection = ForgetSecretsRequest {
                names: names.into_iter().map(resolve).collect(),
                remembered,
            };
            let response = client.post(&["secrets", "forget"], &selection).await?;
            output.print(&response, |_| "Forgotten.\n".to_owned())
        }
        SecretsCommand::Watch => {
            client.get(&["secrets"]).await?;
            writeln!(
                output.errors,
                "Following this machine's private files. Press Ctrl+C to stop."
            )?;
            watch(target, false, || true, output).await
        }
    }
}

/// Returns the absolute path without resolving its last part, so that a replaced link is followed.
fn absolute(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolved = match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => parent.canonicalize().map(|it| it.join(name)),
        _ => path.canonicalize(),
    };
    resolved.unwrap_or(path)
}

/// Returns the git repository around the working directory, or else that directory.
fn project_root() -> Result<PathBuf, CliError> {
    let dir = std::env::current_dir()?;
    Ok(dir.ancestors().find(|it| it.join(".git").exists()).unwrap_or(&dir).to_owned())
}

fn find_private_files(root: &Path, problems: &mut Vec<String>) -> Vec<PathBuf> {
    let (mut builder, list_file) = (GitignoreBuilder::new(root), root.join(LIST_FILE));
    for pattern in DEFAULT_PATTERNS.split_whitespace() {
        let _ = builder.add_line(None, pattern);
    }
    let own_patterns = list_file.exists().then(|| {
        let mut builder = GitignoreBuilder::new(root);
        problems.extend(builder.add(&list_file).map(|it| it.to_string()));
        builder.build().map_err(|error| problems.push(error.to_string())).ok()
    });
    let (Ok(defaults), own_patterns) = (builder.build(), own_patterns.flatten()) else {
        return Vec::new();
    };
    // A default matches only a file's name: a directory called `credentials` holds source code.
    let is_private = |path: &Path| {
        let listed = own_patterns.as_ref().map(|it| it.matched_path_or_any_parents(path, false));
        listed
            .filter(|it| !it.is_none())
            .unwrap_or_else(|| defaults.matched(path, false))
            .is_ignore()
    };
    let mut walk = WalkBuilder::new(root);
    walk.standard_filters(false).filter_entry(|it| {
        it.depth() == 0 || !SKIPPED_DIRS.iter().any(|name| it.file_name() == *name)
    });
    let mut entries = walk.build().flatten().skip(1).map(ignore::DirEntry::into_path);
    let mut files: Vec<_> =
        entries.by_ref().take(ENTRIES_MAX).filter(|it| is_private(it) && it.is_file()).collect();
    if entries.next().is_some() {
        problems.push(format!(
            "{} has more than {ENTRIES_MAX} entries, and the rest was not searched",
            root.display()
        ));
    }
    files.sort();
    files
}

fn read_files(paths: &[PathBuf], problems: &mut Vec<String>) -> Vec<SecretContent> {
    let read = |path: &Path| {
        if !fs::metadata(path).map_err(|it| it.to_string())?.is_file() {
            return Err("not a regular file".to_owned());
        }
        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|it| it.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
            .map_err(|it| it.to_string())?;
        match () {
            () if bytes.len() > FILE_BYTES_MAX => {
                Err(format!("larger than {} KiB", FILE_BYTES_MAX >> 10))
            }
            () if bytes.contains(&0) => Err("not a text file in UTF-8".to_owned()),
            () => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        }
    };
    let to_content = |path: &PathBuf| {
        let name = path.display().to_string();
        let content =
            read(path).map_err(|reason| problems.push(format!("{name}: {reason}"))).ok()?;
        Some(SecretContent { name, content })
    };
    paths.iter().filter_map(to_content).collect()
}

fn variable(name: &str, value: &str) -> SecretContent {
    SecretContent { name: format!("${name}"), content: format!("{name}={value}") }
}

/// Sends `contents` to the node. Returns the account's list, and its entries for `contents`.
async fn register(
    client: &NodeClient,
    contents: Vec<SecretContent>,
) -> Result<(SecretList, Vec<SecretSourceStatus>), CliError> {
    let (machine, names): (_, Vec<_>) =
        (hostname(), contents.iter().map(|it| it.name.clone()).collect());
    let (mut contents, mut rejected) = (contents.into_iter().peekable(), Vec::new());
    loop {
        let (mut sources, mut bytes) = (Vec::new(), 0);
        while let Some(next) = contents.next_if(|it| {
            sources.is_empty()
                || sources.len() < 128 && bytes + it.content.len() <= REQUEST_BYTES_MAX
        }) {
            bytes += next.content.len();
            sources.push(next);
        }
        let request = RegisterSecretsRequest { machine: machine.clone(), sources };
        let mut list: SecretList = client.parse(&client.post(&["secrets"], &request).await?)?;
        rejected.append(&mut list.rejected);
        if contents.peek().is_none() {
            let added = list
                .sources
                .iter()
                .filter(|it| it.machine == machine && names.contains(&it.name))
                .cloned()
                .collect();
            return Ok((SecretList { rejected, ..list }, added));
        }
    }
}

/// Registers the project's private files and the secret environment variables, and says what is protected.
pub(super) async fn protect_project(
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<(), CliError> {
    let (root, mut problems) = (project_root()?, Vec::new());
    let mut contents = read_files(&find_private_files(&root, &mut problems), &mut problems);
    let rules = Redactor::new([0; 32]);
    let variables = bizra_terminal::args::env_vars_lossy()
        .filter(|(name, value)| is_secret_variable(&rules, name, value));
    contents.extend(variables.map(|(name, value)| variable(&name, &value)));
    let (mut list, added) = register(client, contents).await?;
    list.rejected.splice(..0, problems);
    Ok(write!(output.errors, "{}", format_protection(&list, &added, Some(&root)))?)
}

/// Sends changes of this machine's private files while `is_wanted` holds. With `searches_project`, also finds new files in the
/// working directory's project.
pub(super) async fn watch(
    target: &NodeConnectionOptions,
    searches_project: bool,
    is_wanted: impl Fn() -> bool,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let (root, machine) = (searches_project.then(project_root).transpose()?, hostname());
    // Size and time of each file when it was last sent.
    let mut files: BTreeMap<PathBuf, Option<(u64, SystemTime)>> = BTreeMap::new();
    let (mut next_search, mut next_listing) = (Instant::now(), Instant::now());
    let (mut listed, mut found) = (Vec::new(), Vec::new());
    while is_wanted() {
        let now = Instant::now();
        if now >= next_listing
            && let Ok(list) =
                async { target.client()?.get_as::<SecretList>(&["secrets"]).await }.await
        {
            let own = list
                .sources
                .into_iter()
                .filter(|it| it.machine == machine && it.name.starts_with('/'));
            listed = own.map(|it| PathBuf::from(it.name)).collect();
        }
        if now >= next_listing {
            next_listing = now + 10 * SEARCH_INTERVAL;
        }
        if now >= next_search {
            found =
                root.as_ref().map(|it| find_private_files(it, &mut Vec::new())).unwrap_or_default();
            // At most a fiftieth of a core, however large the project.
            next_search = Instant::now() + SEARCH_INTERVAL.max(50 * now.elapsed());
        }
        let stamp =
            |path: &Path| fs::metadata(path).and_then(|it| Ok((it.len(), it.modified()?))).ok();
        let stamps: BTreeMap<_, _> =
            listed.iter().chain(&found).map(|it| (it.clone(), stamp(it))).collect();
        let changed: Vec<_> = stamps
            .iter()
            .filter(|(path, it)| it.is_some() && files.get(*path) != Some(it))
            .map(|it| it.0.clone())
            .collect();
        let mut pause = POLL_INTERVAL.max(50 * now.elapsed()).min(SEARCH_INTERVAL);
        if !changed.is_empty() {
            let mut problems = Vec::new();
            let contents = read_files(&changed, &mut problems);
            // A new client each time, since a restarted node may have another address.
            match async { register(&target.client()?, contents).await }.await {
                Ok((list, _)) => {
                    files = stamps;
                    problems.extend(list.rejected);
                }
                Err(error) => {
                    pause = SEARCH_INTERVAL;
                    problems.push(error.to_text());
                }
            }
            problems
                .iter()
                .try_for_each(|it| writeln!(output.errors, "Not protected: {}", escape_line(it)))?;
        }
        tokio::time::sleep(pause).await;
    }
    Ok(0)
}

/// Describes the `added` sources in a few lines, with paths relative to `root`.
fn format_protection(
    list: &SecretList,
    added: &[SecretSourceStatus],
    root: Option<&Path>,
) -> String {
    const NAMES_MAX: usize = 12;
    let names = |sources: &mut dyn Iterator<Item = &SecretSourceStatus>| {
        let relative = |name: &str| {
            root.and_then(|it| Path::new(name).strip_prefix(it).ok())
                .map_or(name.to_owned(), |it| it.display().to_string())
        };
        let mut names: Vec<_> = sources.map(|it| escape_line(&relative(&it.name))).collect();
        if names.len() > NAMES_MAX {
            let more = names.split_off(NAMES_MAX).len();
            names.push(format!("and {more} more (see bizra secrets)"));
        }
        names.join(", ")
    };
    let mut text = match names(&mut added.iter().filter(|it| it.lines > 0)) {
        names if names.is_empty() => {
            format!("No private values were found. To add files, list them in {LIST_FILE}.\n")
        }
        names => format!("Kept from cloud models: {names}\n"),
    };
    let weak = names(&mut added.iter().filter(|it| it.weak_lines > 0));
    if !weak.is_empty() {
        text +=
            &format!("A password that is short or a word is hidden only beside its name: {weak}\n");
    }
    text.extend(list.rejected.iter().map(|it| format!("Not protected: {}\n", escape_line(it))));
    text + &format_warnings(list)
}

fn format_warnings(list: &SecretList) -> String {
    let sources = list
        .sources
        .iter()
        .map(|it| (format!("A value of {}", escape_line(&it.name)), &it.exposed_to));
    let remembered = ("A secret in a conversation".to_owned(), &list.remembered_exposed_to);
    let exposed = sources.chain([remembered]).filter(|it| !it.1.is_empty()).map(|(what, hosts)| {
        format!(
            "{what} was sent to {} before it was known. Rotate it.\n",
            escape_line(&hosts.join(", "))
        )
    });
    exposed
        .chain(list.warnings.iter().map(|it| format!("Warning: {}.\n", escape_line(it))))
        .collect()
}

fn format_list(list: &SecretList) -> String {
    let rows = list.sources.iter().map(|it| {
        let follower = match () {
            () if it.name.starts_with('$') => "",
            () if it.followed => "the node",
            () => "launch, watch",
        };
        show::row![it.name, it.machine, it.lines, it.weak_lines, follower]
    });
    let table = match list.sources.is_empty() {
        true => "No private files. Add some with: bizra secrets add FILE\n".to_owned(),
        false => show::format_rows(&["NAME", "MACHINE", "LINES", "WEAK", "FOLLOWED BY"], rows),
    };
    format!(
        "{table}Fingerprints of secrets found in requests: {}\n{}",
        list.remembered,
        format_warnings(list)
    )
}

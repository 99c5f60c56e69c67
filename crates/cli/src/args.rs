//! Command-line arguments of `bizra`.

use std::path::PathBuf;
use std::time::Duration;

use bizra_domain::fault::InjectableFault;
use bizra_proof::id::NodeId;
use bizra_terminal::args::{NodeArgs, parse_duration};
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Arg, ArgAction, Args, Parser, Subcommand};

use crate::accounts::AccountsCommand;
use crate::agent::AgentCommand;
use crate::backup::{BackupArgs, RestoreArgs};
use crate::chain::{BlockCommand, GenesisCommand, VoteCommand};
use crate::doctor::DoctorArgs;
use crate::documents::DocumentsCommand;
use crate::engine::EngineCommand;
use crate::findings::FindingsArgs;
use crate::generate::GenerateArgs;
use crate::identity::parse_node_id;
use crate::launch::LaunchArgs;
use crate::ledger::{KeysCommand, PoolCommand};
use crate::manual::{CompletionsArgs, ManArgs};
use crate::models::{ModelsArgs, PullArgs};
use crate::patterns::PatternsCommand;
use crate::preferences::PreferencesCommand;
use crate::providers::ProvidersCommand;
use crate::requests::RequestsArgs;
use crate::run::RunArgs;
use crate::secrets::SecretsCommand;

const EXAMPLES: &str = "\
Examples:
  bizra run smollm2-135m-instruct           download a small model and chat with it
  bizra serve --lan                         serve the models to the local network
  bizra generate hi --out answer.json       also save the answer and its proof
  bizra envelope verify answer.json         verify the proof offline
  bizra top                                 live dashboard: actors, models, chat
  bizra chaos --for 60s --every 200ms       inject faults and measure their impact
  bizra invite                              invite another machine to share models
  bizra doctor                              diagnose problems and recommend a model

The address, token and certificate of a local node are read from its data directory. Use --url for
any other node; its certificate is then verified against --ca or, by default, the system trust
store.

With --json, every command except serve, top, completions, man, accounts export and federation block
export prints one JSON value. Errors are printed as {error, code}.

Exit codes: 0 success, 1 rejected or failed, 2 usage error, 3 node unreachable,
4 the answer cannot be checked, 130 interrupted.";

/// Runs language models on your own machines, with a signed record of each answer.
#[derive(Debug, Parser)]
#[command(name = "bizra", version, after_help = EXAMPLES)]
#[command(arg = Arg::new("help-all").long("help-all").action(ArgAction::HelpLong)
    .help("Print help with a description of every command"))]
pub(crate) struct BizraArgs {
    #[command(flatten)]
    pub(super) common: CommonArgs,
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(super) struct CommonArgs {
    /// URL of the node [default: the address recorded in the data directory]
    #[arg(long, global = true, env = "BIZRA_URL")]
    pub(super) url: Option<String>,
    /// PEM file with the certificate of the node at --url, or of its CA [default: the system trust store]
    #[arg(long, global = true, env = "BIZRA_CA", value_name = "FILE")]
    pub(super) ca: Option<PathBuf>,
    /// The node's data directory, which holds its token [default: ~/.bizra]
    #[arg(long, global = true, value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
    /// API token [default: read from the data directory]
    #[arg(
        long,
        global = true,
        env = "BIZRA_TOKEN",
        hide_env_values = true,
        allow_hyphen_values = true
    )]
    pub(super) token: Option<String>,
    /// Print JSON instead of text; the node's responses are printed unchanged
    #[arg(long, global = true)]
    pub(super) json: bool,
}

#[derive(Debug, Subcommand)]
#[expect(clippy::large_enum_variant, reason = "one value exists per run")]
pub(super) enum Command {
    /// Start a node (the server) in the foreground
    #[command(alias = "start")]
    Serve(Box<NodeArgs>),
    /// Chat with a model, or answer one prompt; starts a node if none is running
    Run(RunArgs),
    /// Download or update a model; resumes an interrupted pull
    Pull(PullArgs),
    /// List the models of the node and its backends; if no node is running, list the installed models
    #[command(visible_alias = "ls")]
    List,
    /// List the models that are loaded in memory
    Ps,
    /// Show the details of a model, even before it is downloaded
    Show {
        /// Model name
        model: String,
    },
    /// Unload models from memory; with --node, shut down the node on this machine
    Stop {
        /// Model names, as shown by bizra ps
        #[arg(value_name = "MODEL", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        models: Vec<String>,
        /// Shut down the node on this machine, for all of its users
        #[arg(long, conflicts_with = "models")]
        node: bool,
    },
    /// Unload models and delete their files
    Rm {
        /// Model names, as shown by bizra list
        #[arg(value_name = "MODEL", required = true)]
        models: Vec<String>,
        /// Delete a model even while it is answering
        #[arg(long)]
        force: bool,
    },
    /// Launch a coding agent (claude, codex, opencode) that uses the node's models
    Launch(LaunchArgs),
    /// Open the web UI, signed in as the owner
    Open,
    /// Manage the API keys and quotas of accounts; lists them by default
    Keys {
        #[command(subcommand)]
        command: Option<KeysCommand>,
    },
    /// Add, test and remove cloud providers; lists them by default
    Providers {
        #[command(subcommand)]
        command: Option<ProvidersCommand>,
    },
    /// Keep the contents of private files from cloud models; lists the files by default
    Secrets {
        #[command(subcommand)]
        command: Option<SecretsCommand>,
    },
    /// Apply changes in node.toml to the running node, without interrupting requests
    Reload,
    /// Export a person's data, or remove the account with all its data
    #[command(subcommand)]
    Accounts(AccountsCommand),
    /// Verify or inspect envelopes (signed records of answers) offline, or look them up on a node
    #[command(subcommand)]
    Envelope(EnvelopeCommand),
    /// Check that the node's transparency log has not been rewritten
    #[command(subcommand)]
    Log(TransparencyLogCommand),
    /// Print or rotate the API token
    Token(TokenArgs),
    /// Print tokens and cost by account, machine and model, and the budgets
    Usage {
        /// Number of days (UTC) to report, including today; at most 400
        #[arg(long, value_name = "N", default_value_t = 1)]
        days: u32,
        /// Print CSV, with one line for each day, account, machine and model
        #[arg(long, conflicts_with = "json")]
        csv: bool,
    },
    /// Verify or print the audit log of privileged calls (offline)
    #[command(subcommand)]
    Audit(AuditCommand),
    /// Print the node's status
    Status,
    /// Check the node's health; exit code 0 if it is serving, 1 if not, 3 if it is unreachable
    Health,
    /// List anomaly alerts about the node and its clients, with suggested remedies
    Findings(FindingsArgs),
    /// List running and past requests, explain why one was slow or failed, or stop a request or a conversation
    Requests(RequestsArgs),
    /// Print the events around the node's last failure, likely causes first
    Why,
    /// Print the supervision tree, or inject a fault into an actor
    Actors(ActorsArgs),
    /// Show a live dashboard of health, actors, models and peers, with a chat
    Top,
    /// Generate text
    Generate(GenerateArgs),
    /// Pull, import, verify and remove models; lists the models of all backends by default
    Models(ModelsArgs),
    /// List inference engines, or install and tune llama.cpp
    #[command(subcommand)]
    Engine(EngineCommand),
    /// Check content against the gates (guardrails), or preview secret redaction
    #[command(subcommand)]
    Gates(GatesCommand),
    /// Show, validate or reload the constitution, the policy that the gates enforce
    #[command(subcommand)]
    Constitution(ConstitutionCommand),
    /// Manage signing keys, sign messages and verify signatures
    #[command(subcommand)]
    Identity(IdentityCommand),
    /// Add, list, delete and search your documents, which chats with memory answer from
    #[command(subcommand)]
    Documents(DocumentsCommand),
    /// Manage pattern memory, the node's store of short texts that are searched by similarity
    #[command(subcommand)]
    Patterns(PatternsCommand),
    /// Invite another machine to share models; prints the command to run there
    Invite(InviteArgs),
    /// Join a federation with an invitation
    Join {
        /// Invitation printed by bizra invite
        #[arg(required = true)]
        invitation: Vec<String>,
    },
    /// List the federation's other members with their state and models
    Peers {
        #[command(subcommand)]
        command: Option<PeersCommand>,
    },
    /// Test whether an OpenAI-style server runs the model that it claims; exit code 1 if not, 4 if it cannot be checked
    CheckEndpoint(crate::check_endpoint::CheckEndpointArgs),
    /// Manage the federation's members, consensus and blockchain
    #[command(subcommand)]
    Federation(FederationCommand),
    /// Record, list and delete users' answer preferences
    #[command(subcommand)]
    Preferences(PreferencesCommand),
    /// Create, run and monitor sandboxed agents that can migrate between nodes
    #[command(subcommand)]
    Agent(AgentCommand),
    /// Inject faults into a running node and measure the impact on clients
    Chaos(ChaosArgs),
    /// Back up the node's data to a new directory, even while the node is running
    Backup(BackupArgs),
    /// Restore a data directory from a backup
    Restore(RestoreArgs),
    /// Check the hardware, data directory and configuration, and recommend a model; needs no running node. Exit code 1
    /// if a node could not start or serve
    Doctor(DoctorArgs),
    /// Print a shell completion script
    Completions(CompletionsArgs),
    /// Print a manual page, or write all of them to a directory
    Man(ManArgs),
}

#[derive(Debug, Subcommand)]
pub(super) enum EnvelopeCommand {
    /// Verify an answer or a conversation offline, and show it; exit code 1 if it is invalid
    Verify {
        /// File with a bundle, a conversation, an envelope, or a response that contains one; - reads standard input
        file: PathBuf,
        /// Verify as of this time, such as 2026-01-31T12:00:00Z [default: now]
        #[arg(long, value_name = "TIME")]
        at: Option<String>,
        /// Reject an envelope whose time to live has passed (one hour for the envelope of an answer)
        #[arg(long)]
        fresh: bool,
        /// Require this signer: a node id or public key, as shown by bizra identity list, or a file saved from /log/replicas
        #[arg(long, value_name = "NODE")]
        signer: Option<String>,
        /// File with a transparency log inclusion proof (tlog-proof) to verify [default: the proof in the bundle]
        #[arg(long, value_name = "FILE")]
        proof: Option<PathBuf>,
        /// Verifier key of the transparency log, as served at /log/key [default: the envelope's signer]
        #[arg(long, value_name = "KEY")]
        log_key: Option<String>,
        /// Also require a federation's validators to have cosigned the transparency log; takes a file with the output
        /// of bizra federation genesis export or bizra federation block export
        #[arg(long, value_name = "FILE")]
        witnesses: Option<PathBuf>,
    },
    /// Print the contents of an envelope without verifying it
    Inspect {
        /// File with an envelope, or with a response that contains one; - reads standard input
        file: PathBuf,
    },
    /// Regenerate a signed answer on this machine; exit code 1 if the text differs, 4 if it cannot be checked
    Replay(AnswerVerificationArgs),
    /// Check that the named model generated a signed answer; exit code 1 if not, 4 if it cannot be checked
    Check(AnswerVerificationArgs),
    /// Look up when the node issued an envelope, and under which gate policy (constitution); exit code 1 if it did not
    Find {
        /// Envelope id: pci_ followed by 32 hex digits
        id: String,
    },
    /// Print an answer as one file that anybody can verify offline (a bundle)
    Export(EnvelopeExportArgs),
    /// Erase stored answers from the data directory; their hashes stay, and the transparency log stays valid
    #[group(required = true, multiple = false)]
    Erase {
        /// Ids of envelopes (pci_...) or of answers (chatcmpl-..., resp_... or msg_...)
        ids: Vec<String>,
        /// Erase all answers requested with this API key, even if the key is revoked
        #[arg(long, value_name = "NAME")]
        key: Option<String>,
        /// Erase all stored answers
        #[arg(long)]
        all: bool,
    },
    /// List the envelopes that the node has issued, newest first
    Log {
        /// Maximum number of envelopes to list, up to 1000
        #[arg(long, value_name = "N", default_value_t = 50)]
        limit: u32,
        /// List only envelopes issued at or after this time, such as 2026-01-31T12:00:00Z
        #[arg(long, value_name = "TIME")]
        since: Option<String>,
        /// Pagination cursor: the last id of the previous page
        #[arg(long, value_name = "ID")]
        after: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum TransparencyLogCommand {
    /// Check that the transparency log has only been appended to since the last check; exit code 1 if it was rewritten
    Check {
        /// File that stores the log's last checkpoint and key; created on first use
        file: PathBuf,
        /// New verifier key of the log after a key change, as served at /log/key
        #[arg(long, value_name = "KEY")]
        log_key: Option<String>,
    },
}

#[derive(Debug, Args)]
pub(super) struct EnvelopeExportArgs {
    /// Id of the envelope (pci_...) or of the answer (chatcmpl-..., resp_... or msg_...)
    pub(super) id: String,
    #[command(flatten)]
    pub(super) question: OriginalPromptArgs,
    /// File with the node's original response, to supply the model's reasoning, which the node does not store
    #[arg(long, value_name = "FILE", group = "format")]
    pub(super) response: Option<PathBuf>,
    /// Print the whole conversation that the answer belongs to
    #[arg(long, group = "format", conflicts_with_all = ["prompt", "request"])]
    pub(super) conversation: bool,
    /// Print an in-toto statement in a DSSE envelope instead, for tools such as cosign
    #[arg(long, group = "format", conflicts_with_all = ["prompt", "request"])]
    pub(super) dsse: bool,
    /// Print only the proof that the answer is in the node's transparency log (tlog-proof format)
    #[arg(long, group = "format", conflicts_with_all = ["prompt", "request"])]
    pub(super) proof: bool,
}

// Arguments of `envelope replay` and `envelope check`: a signed answer and its original request.
#[derive(Debug, Args)]
pub(super) struct AnswerVerificationArgs {
    /// File with an exported answer (a bundle), or with a response that contains an envelope; - reads standard input
    pub(super) file: PathBuf,
    /// Model that generated the answer: a GGUF file or the name of an installed model [default: the installed model
    /// named in the answer, otherwise the built-in demo]
    #[arg(long, value_name = "FILE|NAME")]
    pub(super) model: Option<PathBuf>,
    #[command(flatten)]
    pub(super) question: OriginalPromptArgs,
}

// The original request of an answer. The user must supply it, since the envelope and the node keep only its hash.
#[derive(Debug, Args)]
pub(super) struct OriginalPromptArgs {
    /// Original prompt; - reads standard input
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub(super) prompt: Option<String>,
    /// Original system prompt
    #[arg(long, value_name = "TEXT", requires = "prompt", allow_hyphen_values = true)]
    pub(super) system: Option<String>,
    /// File with the original JSON request body of any API, instead of --prompt and --system
    #[arg(long, value_name = "FILE", conflicts_with = "prompt")]
    pub(super) request: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(super) struct TokenArgs {
    #[command(subcommand)]
    pub(super) command: Option<TokenCommand>,
}

#[derive(Debug, Subcommand)]
pub(super) enum TokenCommand {
    /// Generate a new API token and invalidate the old one
    Rotate,
}

#[derive(Debug, Subcommand)]
pub(super) enum AuditCommand {
    /// Verify the audit log's hash chain; exit code 1, with file and line, if a record is modified, missing or out of
    /// order
    Verify {
        /// Audit log file or data directory [default: the node's data directory]
        file: Option<PathBuf>,
    },
    /// Print the most recent audit log records
    Show {
        /// Number of audit log records to print, up to 100000
        #[arg(long, value_name = "COUNT", default_value_t = 20,
            value_parser = clap::value_parser!(u32).range(1..=100_000))]
        limit: u32,
    },
}

#[derive(Debug, Args)]
pub(super) struct ActorsArgs {
    #[command(subcommand)]
    pub(super) command: Option<ActorsCommand>,
}

#[derive(Debug, Subcommand)]
pub(super) enum ActorsCommand {
    /// Inject a fault into an actor; its supervisor restarts it
    Stop {
        /// Actor name in the supervision tree
        name: String,
        /// Kind of fault to inject; kinds other than 'error' require the setting chaos.enabled [default: error]
        #[arg(long, value_parser = fault_parser())]
        kind: Option<InjectableFault>,
    },
}

/// Returns a parser for fault kinds that lists all of them in `--help`.
fn fault_parser() -> impl TypedValueParser<Value = InjectableFault> {
    let to_possible_value =
        |fault: InjectableFault| PossibleValue::new(fault.as_str()).help(fault.description());
    PossibleValuesParser::new(InjectableFault::ALL.map(to_possible_value)).try_map(|name| {
        InjectableFault::from_name(&name).ok_or_else(|| format!("unknown fault kind: {name}"))
    })
}

#[derive(Debug, Subcommand)]
pub(super) enum GatesCommand {
    /// Run content through the gates; exit code 1 if a gate rejects it
    Check {
        /// Content to check; - reads standard input
        content: String,
        /// Signal-to-noise score (0 to 1) that the caller claims for the content
        #[arg(long, value_name = "SCORE")]
        snr: Option<f64>,
        /// Ihsan (quality) score, 0 to 1, that the caller claims for the content
        #[arg(long, value_name = "SCORE")]
        ihsan: Option<f64>,
        /// Content type; application/json requires valid JSON
        #[arg(long, value_name = "TYPE")]
        content_type: Option<String>,
        /// Gate profile, the named set of gates to run [default: 'check' if --ihsan is given, otherwise
        /// 'inference-output']
        #[arg(long)]
        profile: Option<String>,
        /// File with a source text to check the content's claims against; repeatable
        #[arg(long = "source", value_name = "FILE")]
        sources: Vec<PathBuf>,
    },
    /// Preview how this machine's configuration redacts a text by its rules, without private files (offline)
    Redact {
        /// Text file; - reads standard input
        file: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum ConstitutionCommand {
    /// Print the active constitution, the policy that the gates enforce
    Show,
    /// Validate a constitution file (offline)
    Check {
        /// Constitution file; - reads standard input
        file: PathBuf,
    },
    /// Reload the node's constitution from its file
    Reload,
}

#[derive(Debug, Subcommand)]
pub(super) enum IdentityCommand {
    /// Generate a signing key and activate it
    Generate {
        /// Label for the key
        #[arg(long)]
        label: Option<String>,
        /// Store the new key without making it the active signing key
        #[arg(long)]
        idle: bool,
    },
    /// List the signing keys, the active one first
    List,
    /// Make another key the active signing key
    Activate {
        /// Node id, as shown by bizra identity list
        #[arg(value_parser = parse_node_id)]
        node_id: NodeId,
    },
    /// Replace the active key with a new one, and create a rotation record signed by both
    Rotate {
        /// Label for the new key [default: the label of the old key]
        #[arg(long)]
        label: Option<String>,
    },
    /// Verify a key rotation record offline; exit code 1 if it is invalid
    VerifyRotation {
        /// File with a rotation record, or the --json output of rotate or list; - reads standard input
        file: PathBuf,
    },
    #[command(flatten)]
    Keystore(KeystoreCommand),
    /// Sign a message
    Sign {
        /// Message to sign; - reads standard input
        message: String,
        /// Sign the message itself, not its digest, so that standard Ed25519 tools can check it
        #[arg(long)]
        raw: bool,
    },
    /// Verify a signature; exit code 1 if it is invalid
    Verify {
        /// Signed message; - reads standard input
        message: String,
        /// Ed25519 signature, 128 hex digits
        #[arg(long)]
        signature: String,
        /// Ed25519 public key, 64 hex digits
        #[arg(long)]
        public_key: String,
    },
}

/// Keystore commands. They bypass the node and use the data directory, so that the API token is not enough to extract
/// private keys.
#[derive(Debug, Subcommand)]
pub(super) enum KeystoreCommand {
    /// Export a signing key to a passphrase-encrypted file; the node must be stopped
    Export {
        /// Node id of the key [default: the active key]
        #[arg(value_parser = parse_node_id)]
        node_id: Option<NodeId>,
        /// Output file; must not exist
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
        /// File with the passphrase [default: prompt]
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
    },
    /// Import an exported signing key without activating it; the node must be stopped
    Import {
        /// Exported key file; - reads standard input
        file: PathBuf,
        /// Label for the key [default: the exported label]
        #[arg(long)]
        label: Option<String>,
        /// File with the passphrase [default: prompt]
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
    },
    /// Encrypt the keystore with the passphrase from BIZRA_PASSPHRASE_FILE or a prompt; the node must be stopped
    Encrypt,
    /// Decrypt the keystore; the node must be stopped
    Decrypt,
    /// Change the keystore passphrase; the node must be stopped
    Passwd {
        /// File with the new passphrase [default: prompt]
        #[arg(long, value_name = "FILE")]
        new_passphrase_file: Option<PathBuf>,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum PeersCommand {
    /// Block a member on this node only; needs no admin role, and validators can be blocked too
    Block {
        /// Name or node id of the member, as shown by bizra peers
        node: String,
    },
    /// Unblock a member
    Unblock {
        /// Name or node id of the member, as shown by bizra peers
        node: String,
    },
}

#[derive(Debug, Args)]
pub(super) struct InviteArgs {
    /// Validity period of the invitation
    #[arg(long = "for", value_name = "TIME", default_value = "15m", value_parser = parse_duration)]
    pub(super) duration: Duration,
    /// Grant the admin role, which can invite and remove members [default: only use and offer models]
    #[arg(long)]
    pub(super) admin: bool,
    /// Number of machines that can use the invitation, up to 15
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(super) uses: u32,
    /// Wait for the invited machines to join and print their names [default: on in a terminal]
    #[arg(long)]
    pub(super) wait: bool,
}

#[derive(Debug, Subcommand)]
pub(super) enum FederationCommand {
    /// Print the node's federation mode and consensus progress
    Status,
    /// List known peers
    Peers,
    /// Remove a member, and the members it invited, from the federation (admins only)
    Remove {
        /// Name or node id of the member, as shown by bizra peers
        node: String,
    },
    /// Set the name of this node in the federation
    Rename {
        /// New name of this node
        name: String,
    },
    /// Restore trust in a member whose answers failed verification
    Forgive {
        /// Name or node id of the member, as shown by bizra peers
        node: String,
    },
    /// Send the same prompts to every member that offers a model and compare the answers
    Compare {
        /// Model name, as shown by bizra peers
        model: String,
        /// Custom prompts, so that no member can prepare its answers in advance [default: eight built-in prompts]
        prompts: Vec<String>,
    },
    /// Leave the federation
    Leave,
    /// Create and sign the genesis document, which names the first consensus validators; lists its signers by default
    Genesis {
        #[command(subcommand)]
        command: Option<GenesisCommand>,
    },
    /// List validators and open motions (changes to the validators or the constitution), or vote for one; a motion
    /// needs more than half of the votes
    Vote {
        #[command(subcommand)]
        command: Option<VoteCommand>,
    },
    /// Export the federation's blockchain, or verify an export offline
    #[command(subcommand)]
    Block(BlockCommand),
    /// Print the LLM tokens served to and consumed from other federation members
    #[command(subcommand)]
    Pool(PoolCommand),
    /// Submit a pattern (a text from pattern memory) to the federation's consensus; exit code 1 if it is rejected
    Propose {
        /// JSON file with pattern_id, pattern_embedding, source_node, confidence and optionally content; - reads
        /// standard input
        file: PathBuf,
    },
    /// List consensus proposals, newest first
    Proposals {
        /// Maximum number of proposals to list, up to 100
        #[arg(long, value_name = "N", default_value_t = 50)]
        limit: u32,
        /// Pagination cursor: the last id of the previous page
        #[arg(long, value_name = "ID")]
        after: Option<String>,
    },
    /// Print a consensus proposal and its outcome
    Proposal {
        /// Proposal id: prop_ followed by 64 hex digits
        id: String,
        /// Verify the proposal's signatures, guardrail results and validator votes on this machine; exit code 1 if one
        /// is invalid
        #[arg(long)]
        verify: bool,
    },
    /// Verify a consensus decision offline; exit code 1 if it is invalid
    Verify {
        /// File with a commit certificate, or with the output of bizra federation proposal --json; - reads standard
        /// input
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(super) struct ChaosArgs {
    /// Duration of the fault injection run
    #[arg(long = "for", value_name = "TIME", default_value = "60s", value_parser = parse_duration)]
    pub(super) duration: Duration,
    /// Interval between faults
    #[arg(long, value_name = "TIME", default_value = "200ms", value_parser = parse_duration)]
    pub(super) every: Duration,
    /// Actor, or engine such as edge:MODEL, to inject faults into; repeatable [default: all leaf actors]
    #[arg(long, value_name = "NAME")]
    pub(super) actor: Vec<String>,
    /// Fault kind to inject; repeatable [default: all except freeze]
    #[arg(long, value_parser = fault_parser())]
    pub(super) kind: Vec<InjectableFault>,
    /// Seed for the random choice of actors and fault kinds [default: random]
    #[arg(long)]
    pub(super) seed: Option<u64>,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        BizraArgs::command().debug_assert();
    }

    #[test]
    fn every_fault_kind_parses_by_name() {
        for fault in InjectableFault::ALL {
            let args = ["bizra", "actors", "stop", "x", "--kind", fault.as_str()];
            let Command::Actors(args) = BizraArgs::try_parse_from(args).unwrap().command else {
                panic!("expected the actors command");
            };
            let Some(ActorsCommand::Stop { kind, .. }) = args.command else {
                panic!("expected the stop subcommand")
            };
            assert_eq!(kind, Some(fault));
        }
    }

    #[test]
    fn usage_error_exits_with_code_2() {
        for args in [
            &["bizra"][..],
            &["bizra", "nonsense"],
            &["bizra", "chaos", "--for", "25h"],
            &["bizra", "actors", "stop", "x", "--kind", "sleep"],
            &["bizra", "generate"],
            &["bizra", "gates", "check", "x", "--snr", "high"],
            &["bizra", "identity", "activate", "x"],
            &["bizra", "envelope", "replay", "a.json", "--prompt", "a", "--request", "b"],
            &["bizra", "identity", "export"],
            &["bizra", "preferences", "observe", "ann", "tone", "x"],
            &["bizra", "preferences", "forget", "ann", "--key", "editor"],
            &["bizra", "preferences", "list", "ann", "--after", "bob"],
            &["bizra", "patterns", "feedback", "pat_1"],
            &["bizra", "patterns", "feedback", "pat_1", "--positive", "--negative"],
            &["bizra", "patterns", "recall"],
            &["bizra", "identity", "encrypt", "--passphrase", "correct horse"],
        ] {
            let error = BizraArgs::try_parse_from(args).unwrap_err();
            assert_eq!(error.exit_code(), 2, "{args:?}: {error}");
        }
    }
}

//! `bizra federation genesis`, `bizra federation vote` and `bizra federation block`: the federation's BFT consensus and its blockchain.

use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use bizra_api::chain::{ChainStatus, DraftGenesisRequest};
use bizra_api::federation::FederationStatus;
use bizra_domain::chain::{BlockchainState, SignedGenesis};
use bizra_os::private_file;
use bizra_proof::envelope::format_timestamp;
use bizra_proof::id::NodeId;
use bizra_proof::json;
use bizra_store::keystore::Keystore;
use bizra_terminal::error::CliError;
use bizra_terminal::passphrase;
use bizra_terminal::spinner::Spinner;
use clap::{Args, Subcommand};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::client::{NodeClient, NodeConnectionOptions};
use crate::commands::{CommandOutputStreams, open_input, read_json};
use crate::federation::{fetch_member_node_id, resolve_member};
use crate::show;

const CHAIN_PATH: &[&str] = &["federation", "chain"];
/// Maximum line length in an exported blockchain, in bytes: the largest block with its votes, plus headroom.
const LINE_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Subcommand)]
pub(super) enum GenesisCommand {
    /// Draft and sign the genesis document, which makes the current members the first validators (founders); prints the
    /// command they must run to sign it
    Found {
        /// Name of the federation
        name: String,
        /// Number of founders that must sign the genesis document; must be more than half [default: more than two thirds]
        #[arg(long, value_name = "K")]
        threshold: Option<usize>,
        #[command(flatten)]
        key: GenesisSigningArgs,
    },
    /// Sign a genesis document drafted by another member
    Sign {
        /// Full id of the genesis document, as printed by bizra federation genesis found
        id: String,
        #[command(flatten)]
        key: GenesisSigningArgs,
    },
    /// Print the signed genesis document, which third parties need to verify the federation's decisions
    Export,
    /// Verify a genesis document offline; exit code 1 if it is invalid
    Verify {
        /// Output of bizra federation genesis export; - reads standard input
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(super) struct GenesisSigningArgs {
    /// Sign even though this node has signed another genesis draft; make sure that the other draft never gets enough
    /// signatures
    #[arg(long)]
    instead: bool,
    /// Before signing, back up this node's signing key to a passphrase-encrypted file, and test that it can be restored
    #[arg(long, value_name = "FILE")]
    keep_key: Option<PathBuf>,
    /// File with the passphrase for --keep-key [default: prompt]
    #[arg(long, value_name = "FILE", requires = "keep_key")]
    passphrase_file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(super) enum VoteCommand {
    /// Vote to make a member a consensus validator
    Admit {
        /// Name or node id, as shown by bizra peers
        node: String,
    },
    /// Vote to remove a validator from the validator set
    Expel {
        /// Name or node id, as shown by bizra federation vote
        node: String,
    },
    /// Vote to adopt this node's constitution (gate policy) for the whole federation
    Constitution,
}

#[derive(Debug, Subcommand)]
pub(super) enum BlockCommand {
    /// Print the genesis document and all blocks as JSON Lines
    Export,
    /// Verify the blocks and votes of an exported chain offline; exit code 1 if it is invalid
    Verify {
        /// Output of bizra federation block export; - reads standard input
        file: PathBuf,
        /// Require the chain to belong to this federation, given as the id of its genesis document
        #[arg(long, value_name = "ID")]
        federation: Option<String>,
    },
}

pub(super) async fn run_genesis(
    command: Option<GenesisCommand>,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let status = match command {
        None => target.client()?.get(CHAIN_PATH).await?,
        Some(GenesisCommand::Found { name, threshold, key }) => {
            back_up_signing_key(&key, target, output).await?;
            let body = DraftGenesisRequest { name, threshold, instead: key.instead };
            target.client()?.post(&["federation", "genesis"], &body).await?
        }
        Some(GenesisCommand::Sign { id, key }) => {
            back_up_signing_key(&key, target, output).await?;
            target
                .client()?
                .post(
                    &["federation", "genesis", "sign"],
                    &json!({ "id": id, "instead": key.instead }),
                )
                .await?
        }
        Some(GenesisCommand::Export) => {
            return output.print(
                &json!(fetch_initialized_chain_status(&target.client()?).await?.genesis),
                |it| format!("{it}\n"),
            );
        }
        Some(GenesisCommand::Verify { file }) => {
            let document = deserialize_json_value::<SignedGenesis>(read_json(&file)?);
            let verdict = match document.clone().and_then(|it| chain_state_from_genesis(&it)) {
                Ok(state) => json!({ "valid": true, "federation": state.federation }),
                Err(reason) => json!({ "valid": false, "reason": reason }),
            };
            return output.print_pass_fail_result(&verdict, "valid", |it| {
                document.as_ref().map(format_genesis).unwrap_or_default()
                    + &show::format_key_value_lines(it)
            });
        }
    };
    output.print_response(&target.client()?, &status, |status: &ChainStatus| {
        let mut text = String::new();
        for document in status.genesis.iter().chain(&status.drafts) {
            text += &format_genesis(document);
            if let Ok(id) = document.genesis.id()
                && status.federation.is_none()
            {
                text += &format!(
                    "To approve, each founder runs on their machine:\n  bizra federation genesis sign {id}\n\n"
                );
            }
        }
        format!("{text}{}\n", show::format_cell(&status.summary))
    })
}

/// Backs up the node's key to the `--keep-key` file and tests that it can be restored.
///
/// An existing file is only tested, never overwritten, so the command can be repeated.
async fn back_up_signing_key(
    args: &GenesisSigningArgs,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<(), CliError> {
    let Some(file) = &args.keep_key else { return Ok(()) };
    let (client, node) = (target.client()?, target.config()?.node);
    let status: FederationStatus = client.get_as(&["federation", "status"]).await?;
    let id: NodeId = client.parse(&status.node_id.into())?;
    let hint = "pass --passphrase-file FILE";
    let passphrase = passphrase::read_new_passphrase(
        args.passphrase_file.as_deref(),
        "passphrase for the key backup",
        hint,
    )?;
    if !file.exists() {
        let keystore = Keystore::new(&node.data_dir);
        passphrase::unlock(&keystore, node.passphrase_file.as_deref())?;
        private_file::write_new(file, &keystore.export(id, &passphrase)?)?;
    }
    if Keystore::dry_run_import(&private_file::read(file, 64 << 10)?, &passphrase)? != id {
        return Err(CliError::Usage(format!(
            "{} already contains a different signing key; pass a new file to --keep-key",
            file.display()
        )));
    }
    writeln!(
        output.errors,
        "Verified the key backup in {}; restore it with bizra identity import.",
        file.display()
    )?;
    Ok(())
}

fn format_genesis(signed: &SignedGenesis) -> String {
    let (genesis, signers) = (&signed.genesis, signed.signers());
    let mut rows = vec![
        vec!["name".to_owned(), genesis.name.clone()],
        vec!["id".to_owned(), genesis.id().map_or_else(|it| it.to_string(), |id| id.to_hex())],
        vec!["drafted".to_owned(), format_timestamp(genesis.at_ms).unwrap_or_default()],
        vec!["constitution".to_owned(), genesis.constitution.to_hex()],
        vec![
            "signatures".to_owned(),
            format!("{} of {} required", signers.len(), genesis.threshold),
        ],
    ];
    rows.extend(genesis.founders.iter().map(|founder| {
        let status = if signers.contains(&founder) { "signed" } else { "has not signed" };
        vec![
            "founder".to_owned(),
            format!("{} ({}) {status}", founder.name, founder.identity.node_id()),
        ]
    }));
    show::format_table(&rows) + "\n"
}

pub(super) async fn run_vote_command(
    command: Option<VoteCommand>,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let Some(command) = command else {
        return output.print_response(
            client,
            &client.get(CHAIN_PATH).await?,
            format_validator_status,
        );
    };
    let status = fetch_initialized_chain_status(client).await?;
    let (motion, body) = match command {
        VoteCommand::Admit { node } => {
            ("admit", json!({ "node_id": fetch_member_node_id(&node, client).await? }))
        }
        VoteCommand::Expel { node } => {
            let validator =
                resolve_member(&node, &status.validators, |it| (&it.name, &it.node_id))?;
            ("expel", json!({ "node_id": validator.node_id }))
        }
        VoteCommand::Constitution => ("constitution", json!({})),
    };
    output.print_response(
        client,
        &client.post(&["federation", "motions", motion], &body).await?,
        format_validator_status,
    )
}

fn format_validator_status(status: &ChainStatus) -> String {
    let mut text = show::format_cell(&status.summary) + "\n";
    if !status.validators.is_empty() {
        let rows = status.validators.iter().map(|it| {
            let notes = [
                it.is_self.then_some("this node"),
                it.height.is_none().then_some("away"),
                it.evidence.is_some().then_some("voted twice; --json has the evidence"),
            ];
            let notes: Vec<_> = notes.into_iter().flatten().collect();
            show::row![it.name, it.node_id, it.height, notes]
        });
        text += "\n";
        text += &show::format_rows(&["VALIDATOR", "NODE ID", "BLOCK", "NOTE"], rows);
    }
    if !status.motions.is_empty() {
        let rows = status.motions.iter().map(|it| show::row![it.motion, it.needed, it.backers]);
        text += "\n";
        text += &show::format_rows(&["OPEN MOTION", "NEEDS", "BACKED BY"], rows);
    }
    text
}

pub(super) async fn run_block_command(
    command: BlockCommand,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let BlockCommand::Verify { file, federation } = command else {
        return export_chain(&target.client()?, output).await;
    };
    let verdict = match verify_chain(&file, |_| ())? {
        Ok(state) if federation.is_some_and(|id| id != state.federation.to_hex()) => {
            json!({ "valid": false, "reason": "the chain belongs to another federation" })
        }
        Ok(state) => json!({
            "valid": true,
            "federation": state.federation,
            "blocks": state.height,
            "head": state.head,
            "last_made": format_timestamp(state.at_ms),
            "validators": state.validators.iter().map(ToString::to_string).collect::<Vec<_>>(),
        }),
        Err(reason) => json!({ "valid": false, "reason": reason }),
    };
    output.print_pass_fail_result(&verdict, "valid", show::format_key_value_lines)
}

async fn export_chain(
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let status = fetch_initialized_chain_status(client).await?;
    writeln!(output.out, "{}", json!(status.genesis))?;
    let mut after = 0;
    while after < status.height {
        let page = client
            .get_with_query(&["federation", "blocks"], &[("after", after.to_string())])
            .await?;
        let blocks = page["blocks"].as_array().filter(|blocks| !blocks.is_empty());
        for block in blocks.ok_or_else(|| {
            client.protocol_error(format!("blocks after height {after} are missing"))
        })? {
            writeln!(output.out, "{block}")?;
            after += 1;
        }
    }
    Ok(0)
}

/// Verifies an exported chain and returns its final state, calling `on_state` after the genesis and each block.
///
/// The inner error says why the chain is invalid. An exported genesis document counts as a chain without blocks.
pub(super) fn verify_chain(
    file: &Path,
    mut on_state: impl FnMut(&BlockchainState),
) -> Result<Result<BlockchainState, String>, CliError> {
    let _spinner = Spinner::start("Verifying the blocks");
    let (mut input, mut state) = (BufReader::new(open_input(file)?), None::<BlockchainState>);
    loop {
        let mut line = Vec::new();
        let mut bounded = input.by_ref().take(LINE_BYTES_MAX);
        let mut read_result = bounded.read_until(b'\n', &mut line);
        // A pretty-printed genesis document spans several lines.
        if state.is_none() && line.trim_ascii() == b"{" {
            read_result = bounded.read_to_end(&mut line);
        }
        if read_result.map_err(|error| CliError::Usage(format!("{}: {error}", file.display())))?
            == 0
        {
            return Ok(state.ok_or_else(|| "the exported chain file is empty".to_owned()));
        }
        let value = json::parse(&line).map_err(|error| error.to_string());
        let result = match &mut state {
            None => value
                .and_then(deserialize_json_value)
                .and_then(|it| chain_state_from_genesis(&it))
                .map(|it| state = Some(it)),
            Some(state) => value
                .and_then(deserialize_json_value)
                .and_then(|it| state.verify_and_apply(it).map(drop).map_err(|it| it.to_string())),
        };
        if let Err(reason) = result {
            let location = state.map_or("the genesis document in line 1".to_owned(), |it| {
                format!("block {}", it.height + 1)
            });
            return Ok(Err(format!("{location}: {reason}")));
        }
        state.iter().for_each(&mut on_state);
    }
}

/// Fetches the status of the federation's blockchain, and fails if there is no genesis document yet.
async fn fetch_initialized_chain_status(client: &NodeClient) -> Result<ChainStatus, CliError> {
    let status: ChainStatus = client.get_as(CHAIN_PATH).await?;
    if status.federation.is_none() {
        Err(CliError::Usage(show::format_cell(&status.summary)))
    } else {
        Ok(status)
    }
}

fn chain_state_from_genesis(genesis: &SignedGenesis) -> Result<BlockchainState, String> {
    BlockchainState::from_genesis(genesis).map_err(|error| error.to_string())
}

fn deserialize_json_value<T: DeserializeOwned>(value: Value) -> Result<T, String> {
    serde_json::from_value(value).map_err(|error| error.to_string())
}

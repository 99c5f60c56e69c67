//! `bizra genesis`, `bizra vote` and `bizra block`: what a federation decides together.

use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use bizra_domain::chain::{ChainState, SignedGenesis};
use bizra_os::private_file;
use bizra_proof::envelope::timestamp_text;
use bizra_proof::id::NodeId;
use bizra_proof::json;
use bizra_store::keystore::Keystore;
use bizra_terminal::error::CliError;
use bizra_terminal::passphrase;
use clap::{Args, Subcommand};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::client::{NodeClient, NodeTarget};
use crate::commands::{Say, object, open, read_json};
use crate::federation::{find_among, find_member};
use crate::show;

const CHAIN: &[&str] = &["federation", "chain"];
/// Bytes of a line of an exported chain: the largest block with its votes, and room.
const LINE_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Subcommand)]
pub(super) enum GenesisCommand {
    /// Draft the document with the present members as founders, sign it, and say what the others enter
    Found {
        /// What people call the federation
        name: String,
        /// How many founders must sign: more than half [default: more than two thirds]
        #[arg(long, value_name = "K")]
        threshold: Option<usize>,
        #[command(flatten)]
        key: SigningArgs,
    },
    /// Sign the document that another member drafted
    Sign {
        /// Its whole id, as found printed it
        id: String,
        #[command(flatten)]
        key: SigningArgs,
    },
    /// Print the signed document, for whoever is to check what the federation says
    Export,
    /// Check a document without a node; exit code 1 if it founds nothing
    Verify {
        /// What export printed; - is standard input
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(super) struct SigningArgs {
    /// Sign although this node has signed another draft, which nobody may complete then
    #[arg(long)]
    instead: bool,
    /// First seal this founder's key into a file under a passphrase, and try that it comes back from there
    #[arg(long, value_name = "FILE")]
    keep_key: Option<PathBuf>,
    /// A file with that passphrase [default: asked for on the terminal]
    #[arg(long, value_name = "FILE", requires = "keep_key")]
    passphrase_file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(super) enum VoteCommand {
    /// Vote for giving a member a vote
    Admit {
        /// Its name or node id, as peers prints it
        node: String,
    },
    /// Vote for taking a validator's vote away
    Expel {
        /// Its name or node id, as vote prints it
        node: String,
    },
    /// Vote for this node's constitution as that of the federation
    Constitution,
}

#[derive(Debug, Subcommand)]
pub(super) enum BlockCommand {
    /// Print the genesis document and every block, a line of JSON each
    Export,
    /// Check every rule and vote of an exported chain without a node; exit code 1 if one is broken
    Verify {
        /// What export printed; - is standard input
        file: PathBuf,
        /// Check also that it is the chain of this federation: the id of its genesis document
        #[arg(long, value_name = "ID")]
        federation: Option<String>,
    },
}

pub(super) async fn genesis(
    command: Option<GenesisCommand>,
    target: &NodeTarget,
    say: &mut Say<'_>,
) -> Result<u8, CliError> {
    let status = match command {
        None => target.client()?.get(CHAIN).await?,
        Some(GenesisCommand::Found { name, threshold, key }) => {
            keep_key(&key, target, say).await?;
            let body = object([
                ("name", Some(name.into())),
                ("instead", Some(key.instead.into())),
                ("threshold", threshold.map(Into::into)),
            ]);
            target.client()?.post(&["federation", "genesis"], &body).await?
        }
        Some(GenesisCommand::Sign { id, key }) => {
            keep_key(&key, target, say).await?;
            target
                .client()?
                .post(
                    &["federation", "genesis", "sign"],
                    &json!({ "id": id, "instead": key.instead }),
                )
                .await?
        }
        Some(GenesisCommand::Export) => {
            return say
                .answer(&founded(&target.client()?).await?["genesis"], |it| format!("{it}\n"));
        }
        Some(GenesisCommand::Verify { file }) => {
            let document = read_json(&file)?;
            let verdict = match typed(document.clone()).and_then(|it| found(&it)) {
                Ok(state) => json!({ "valid": true, "federation": state.federation }),
                Err(reason) => json!({ "valid": false, "reason": reason }),
            };
            return say
                .verdict(&verdict, "valid", |it| show_genesis(&document) + &show::fields(it));
        }
    };
    say.answer(&status, |status| {
        let drafts = status["drafts"].as_array().into_iter().flatten();
        let mut shown = String::new();
        for document in [&status["genesis"]].into_iter().chain(drafts) {
            shown += &show_genesis(document);
            if let Ok(Ok(id)) = typed(document.clone()).map(|it: SignedGenesis| it.genesis.id())
                && status["federation"].is_null()
            {
                shown += &format!("Each founder who agrees enters on their machine:\n  bizra genesis sign {id}\n\n");
            }
        }
        format!("{shown}{}\n", show::plain(&status["summary"]))
    })
}

/// A file that is there is never written again, only tried: so the command can be repeated.
async fn keep_key(
    args: &SigningArgs,
    target: &NodeTarget,
    say: &mut Say<'_>,
) -> Result<(), CliError> {
    let Some(file) = &args.keep_key else { return Ok(()) };
    let (client, node) = (target.client()?, target.config()?.node);
    let id: NodeId = typed(client.get(&["federation", "status"]).await?["node_id"].take())
        .map_err(|it| client.strange(it))?;
    let remedy = "name a file that holds it with --passphrase-file";
    let passphrase =
        passphrase::fresh(args.passphrase_file.as_deref(), "passphrase for the kept key", remedy)?;
    if !file.exists() {
        let keystore = Keystore::new(&node.data_dir);
        passphrase::unlock(&keystore, node.passphrase_file.as_deref())?;
        private_file::write_new(file, &keystore.export(id, &passphrase)?)?;
    }
    if Keystore::rehearse_import(&private_file::read(file, 64 << 10)?, &passphrase)? != id {
        return Err(CliError::Usage(format!(
            "{} holds another key; name a new file",
            file.display()
        )));
    }
    writeln!(
        say.errors,
        "The key came back from {}; bizra identity import takes it.",
        file.display()
    )?;
    Ok(())
}

fn show_genesis(document: &Value) -> String {
    let Ok(signed) = typed::<SignedGenesis>(document.clone()) else { return String::new() };
    let (genesis, signers) = (&signed.genesis, signed.signers());
    let mut rows = vec![
        vec!["name".to_owned(), genesis.name.clone()],
        vec!["id".to_owned(), genesis.id().map_or_else(|it| it.to_string(), |id| id.to_hex())],
        vec!["drafted".to_owned(), timestamp_text(genesis.at_ms).unwrap_or_default()],
        vec!["constitution".to_owned(), genesis.constitution.to_hex()],
        vec!["signatures".to_owned(), format!("{}; it takes {}", signers.len(), genesis.threshold)],
    ];
    rows.extend(genesis.founders.iter().map(|founder| {
        let word = if signers.contains(&founder) { "signed" } else { "has not signed" };
        vec![
            "founder".to_owned(),
            format!("{} ({}) {word}", founder.name, founder.identity.node_id()),
        ]
    }));
    show::table(&rows) + "\n"
}

pub(super) async fn vote(
    command: Option<VoteCommand>,
    client: &NodeClient,
    say: &mut Say<'_>,
) -> Result<u8, CliError> {
    let Some(command) = command else {
        return say.answer(&client.get(CHAIN).await?, show_validators);
    };
    let status = founded(client).await?;
    let (motion, body) = match command {
        VoteCommand::Admit { node } => {
            ("admit", json!({ "node_id": find_member(&node, client).await? }))
        }
        VoteCommand::Expel { node } => {
            ("expel", json!({ "node_id": find_among(&node, &status["validators"])? }))
        }
        VoteCommand::Constitution => ("constitution", json!({})),
    };
    say.answer(&client.post(&["federation", "motions", motion], &body).await?, show_validators)
}

fn show_validators(status: &Value) -> String {
    let mut shown = show::plain(&status["summary"]) + "\n";
    let mut validators = status["validators"].clone();
    for validator in validators.as_array_mut().into_iter().flatten().filter(|it| it.is_object()) {
        let notes = [
            (validator["is_self"] == true, "this node"),
            (validator["height"].is_null(), "away"),
            (!validator["evidence"].is_null(), "voted twice; --json has the evidence"),
        ];
        validator["note"] =
            notes.into_iter().filter(|(holds, _)| *holds).map(|(_, note)| note).collect();
    }
    if !validators[0].is_null() {
        shown += "\n";
        shown += &show::rows(
            &validators,
            &["VALIDATOR", "NODE ID", "BLOCK", "NOTE"],
            &["name", "node_id", "height", "note"],
        );
    }
    if !status["motions"][0].is_null() {
        shown += "\n";
        shown += &show::rows(
            &status["motions"],
            &["OPEN MOTION", "NEEDS", "BACKED BY"],
            &["motion", "needed", "backers"],
        );
    }
    shown
}

pub(super) async fn block(
    command: BlockCommand,
    target: &NodeTarget,
    say: &mut Say<'_>,
) -> Result<u8, CliError> {
    let BlockCommand::Verify { file, federation } = command else {
        return export(&target.client()?, say).await;
    };
    let verdict = match replay(&file, |_| ())? {
        Ok(state) if federation.is_some_and(|id| id != state.federation.to_hex()) => {
            json!({ "valid": false, "reason": "it is the chain of another federation" })
        }
        Ok(state) => json!({
            "valid": true,
            "federation": state.federation,
            "blocks": state.height,
            "head": state.head,
            "last_made": timestamp_text(state.at_ms),
            "validators": state.validators.iter().map(ToString::to_string).collect::<Vec<_>>(),
        }),
        Err(reason) => json!({ "valid": false, "reason": reason }),
    };
    say.verdict(&verdict, "valid", show::fields)
}

async fn export(client: &NodeClient, say: &mut Say<'_>) -> Result<u8, CliError> {
    let status = founded(client).await?;
    writeln!(say.out, "{}", status["genesis"])?;
    let mut after = 0;
    while Some(after) < status["height"].as_u64() {
        let page =
            client.get_with(&["federation", "blocks"], &[("after", after.to_string())]).await?;
        let blocks = page["blocks"].as_array().filter(|blocks| !blocks.is_empty());
        for block in
            blocks.ok_or_else(|| client.strange(format!("it has no block after {after}")))?
        {
            writeln!(say.out, "{block}")?;
            after += 1;
        }
    }
    Ok(0)
}

/// What an exported chain comes to, or why it does not hold. An exported genesis is a chain without blocks.
pub(super) fn replay(
    file: &Path,
    mut on_state: impl FnMut(&ChainState),
) -> Result<Result<ChainState, String>, CliError> {
    let (mut input, mut state) = (BufReader::new(open(file)?), None::<ChainState>);
    loop {
        let mut line = Vec::new();
        let mut bounded = input.by_ref().take(LINE_BYTES_MAX);
        let mut read = bounded.read_until(b'\n', &mut line);
        // A genesis document that was laid out for people.
        if state.is_none() && line.trim_ascii() == b"{" {
            read = bounded.read_to_end(&mut line);
        }
        if read.map_err(|error| CliError::Usage(format!("{}: {error}", file.display())))? == 0 {
            return Ok(state.ok_or_else(|| "it is empty".to_owned()));
        }
        let value = json::parse(&line).map_err(|error| error.to_string());
        let checked = match &mut state {
            None => value.and_then(typed).and_then(|it| found(&it)).map(|it| state = Some(it)),
            Some(state) => value
                .and_then(typed)
                .and_then(|it| state.follow(it).map(drop).map_err(|it| it.to_string())),
        };
        if let Err(reason) = checked {
            let place = state.map_or("the genesis document in line 1".to_owned(), |it| {
                format!("block {}", it.height + 1)
            });
            return Ok(Err(format!("{place}: {reason}")));
        }
        state.iter().for_each(&mut on_state);
    }
}

/// The status of a federation that is founded.
async fn founded(client: &NodeClient) -> Result<Value, CliError> {
    let status = client.get(CHAIN).await?;
    if status["federation"].is_null() {
        Err(CliError::Usage(show::plain(&status["summary"])))
    } else {
        Ok(status)
    }
}

fn found(genesis: &SignedGenesis) -> Result<ChainState, String> {
    ChainState::found(genesis).map_err(|error| error.to_string())
}

fn typed<T: DeserializeOwned>(value: Value) -> Result<T, String> {
    serde_json::from_value(value).map_err(|error| error.to_string())
}

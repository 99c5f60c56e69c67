//! `bizra federation compare`: cross-checks the answers of members when this node lacks the model to verify them.

use bizra_api::inference::{InferenceGenerateRequest, PromptWithRoutingOptions};
use bizra_api::parameters::GenerationParameters;
use bizra_domain::gossip::Peer;
use bizra_terminal::error::CliError;
use bizra_terminal::spinner::Spinner;
use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::client::NodeClient;
use crate::commands::CommandOutputStreams;
use crate::federation::{fetch_peers, peer_label};
use crate::generate::GENERATE_TIMEOUT;
use crate::show;

/// Maximum tokens per compared answer. Small, because one model's outputs on different hardware eventually diverge.
const ANSWER_TOKENS_MAX: i64 = 16;

const MISMATCH_MESSAGE: &str = "The answers differ: different model files or engines, a failure, or a dishonest peer. --json prints them with their \
                      proofs.\n";

const TOPICS: [&str; 8] = [
    "a harbour",
    "chess",
    "rust on iron",
    "a long winter",
    "bees",
    "inflation",
    "a violin",
    "the moon",
];

/// Runs `bizra federation compare`. Returns exit code 0 if every peer gives the majority answer on more than half of the prompts.
pub(super) async fn run_compare_command(
    model: &str,
    mut prompts: Vec<String>,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let mut peers = fetch_peers(client).await?;
    peers.retain(|peer| peer.backend.is_some() && peer.models.iter().any(|it| it == model));
    if peers.len() < 2 {
        return Err(CliError::Usage(format!(
            "at least two peers must offer {model}; bizra peers lists their models"
        )));
    }
    if prompts.is_empty() {
        prompts = TOPICS.map(|topic| format!("Say something surprising about {topic}.")).into();
    }
    let mut rounds = Vec::new();
    for (number, prompt) in (1..).zip(&prompts) {
        if !output.is_json {
            writeln!(output.errors, "{number}/{} {prompt}", prompts.len())?;
        }
        let answers = join_all(peers.iter().map(|it| generate_on_peer(client, it, model, prompt)));
        rounds.push(Spinner::during("Waiting for the members' answers", answers).await);
    }
    let machines: Vec<_> =
        (0..).zip(&peers).map(|(at, peer)| summarize_peer_agreement(peer, at, &rounds)).collect();
    let agree = machines.iter().all(|it| it["agrees"] == true);
    let verdict = json!({ "agree": agree, "prompts": prompts, "machines": machines });
    output.print_pass_fail_result(&verdict, "agree", |_| {
        format_agreement_table(&peers, &machines, prompts.len())
            + if agree { "The answers agree.\n" } else { MISMATCH_MESSAGE }
    })
}

async fn generate_on_peer(client: &NodeClient, peer: &Peer, model: &str, prompt: &str) -> Value {
    let body = InferenceGenerateRequest {
        prompt: PromptWithRoutingOptions {
            prompt: prompt.to_owned(),
            model: Some(model.to_owned()),
            backend: Some(peer.node_id.clone()),
            ..PromptWithRoutingOptions::default()
        },
        generation: GenerationParameters {
            temperature: Some(0.0),
            max_tokens: Some(ANSWER_TOKENS_MAX),
            ..GenerationParameters::default()
        },
    };
    match client.post_with_timeout(&["inference", "generate"], &body, GENERATE_TIMEOUT).await {
        Ok(answer) => json!({
            "text": answer["text"],
            "model_digest": answer["envelope"]["payload"]["model_digest"],
            "envelope_id": answer["envelope"]["id"],
        }),
        // A failure counts as disagreement; otherwise a dishonest peer could pass by failing.
        Err(error) => json!({ "error": error.to_text() }),
    }
}

/// Summarises how often `peer` agreed with the majority answer. Each of `rounds` holds all peers' answers to one
/// prompt, with this peer's at index `peer_index`.
fn summarize_peer_agreement(peer: &Peer, peer_index: usize, rounds: &[Vec<Value>]) -> Value {
    let is_of_majority = |round: &&Vec<Value>| {
        let text = &round[peer_index]["text"];
        text.is_string() && 2 * round.iter().filter(|it| it["text"] == *text).count() > round.len()
    };
    let agreeing = rounds.iter().filter(is_of_majority).count();
    let answers: Vec<_> = rounds.iter().map(|round| &round[peer_index]).collect();
    json!({
        "name": peer.name,
        "node_id": peer.node_id,
        "agreeing": agreeing,
        "failed": answers.iter().filter(|it| it["text"].is_null()).count(),
        "agrees": 2 * agreeing > rounds.len(),
        "answers": answers,
    })
}

fn format_agreement_table(peers: &[Peer], machines: &[Value], prompt_count: usize) -> String {
    let head = ["MACHINE", "MATCHES MAJORITY", "NO ANSWER", "CLAIMED MODEL DIGEST"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for (peer, it) in peers.iter().zip(machines) {
        let digest = show::format_json_for_terminal(&it["answers"][0]["model_digest"]);
        let agreeing = format!("{} of {prompt_count}", it["agreeing"]);
        rows.push(vec![
            peer_label(peer),
            agreeing,
            it["failed"].to_string(),
            format!("{digest:.19}"),
        ]);
    }
    show::format_table(&rows)
}

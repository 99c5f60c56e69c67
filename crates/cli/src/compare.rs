//! `bizra federation compare`: cross-checks the answers of members when this node lacks the model to verify them.

use bizra_api::envelope::Envelope;
use bizra_api::inference::{GeneratedAnswer, InferenceGenerateRequest, PromptWithRoutingOptions};
use bizra_api::parameters::GenerationParameters;
use bizra_domain::gossip::Peer;
use bizra_terminal::error::CliError;
use bizra_terminal::spinner::Spinner;
use futures_util::future::join_all;
use serde::Serialize;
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

/// Answer of one member to one prompt.
#[derive(Debug, Serialize)]
#[serde(untagged)]
enum PeerAnswer {
    Signed {
        text: String,
        model_digest: Value,
        envelope_id: String,
    },
    /// The peer returned an error. This counts as disagreeing with the majority, so that a dishonest peer cannot avoid
    /// detection by returning errors.
    Failed {
        error: String,
    },
}

impl PeerAnswer {
    fn text(&self) -> Option<&str> {
        match self {
            Self::Signed { text, .. } => Some(text),
            Self::Failed { .. } => None,
        }
    }
}

/// One peer's answers to the test prompts, with counts of those that match the majority answer and of failed requests.
#[derive(Debug, Serialize)]
struct PeerAgreement<'a> {
    name: &'a str,
    node_id: &'a str,
    agreeing: usize,
    failed: usize,
    agrees: bool,
    answers: Vec<&'a PeerAnswer>,
}

/// Runs `bizra federation compare`. Returns exit code 0 if every peer gives the majority answer on more than half of
/// the prompts.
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
    let agreements: Vec<_> = (0..)
        .zip(&peers)
        .map(|(index, peer)| summarize_peer_agreement(peer, index, &rounds))
        .collect();
    let all_agree = agreements.iter().all(|it| it.agrees);
    let verdict = json!({ "agree": all_agree, "prompts": prompts, "machines": agreements });
    output.print_pass_fail_result(&verdict, "agree", |_| {
        format_agreement_table(&peers, &agreements, prompts.len())
            + if all_agree { "The answers agree.\n" } else { MISMATCH_MESSAGE }
    })
}

async fn generate_on_peer(
    client: &NodeClient,
    peer: &Peer,
    model: &str,
    prompt: &str,
) -> PeerAnswer {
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
    let request = async {
        let response =
            client.post_with_timeout(&["inference", "generate"], &body, GENERATE_TIMEOUT).await?;
        let GeneratedAnswer { text, envelope, .. } = client.parse(&response)?;
        let Envelope { id, payload, .. } = client.parse(&envelope.to_value())?;
        Ok(PeerAnswer::Signed {
            text,
            model_digest: payload["model_digest"].clone(),
            envelope_id: id,
        })
    };
    request.await.unwrap_or_else(|error: CliError| PeerAnswer::Failed { error: error.to_text() })
}

/// Summarises how often `peer` agreed with the majority answer. Each of `answers_per_prompt` holds all peers' answers
/// to one prompt, with this peer's at index `peer_index`.
fn summarize_peer_agreement<'a>(
    peer: &'a Peer,
    peer_index: usize,
    answers_per_prompt: &'a [Vec<PeerAnswer>],
) -> PeerAgreement<'a> {
    let matches_majority = |round: &&Vec<PeerAnswer>| {
        let text = round[peer_index].text();
        text.is_some() && 2 * round.iter().filter(|it| it.text() == text).count() > round.len()
    };
    let agreeing = answers_per_prompt.iter().filter(matches_majority).count();
    let answers: Vec<_> = answers_per_prompt.iter().map(|round| &round[peer_index]).collect();
    let failed = answers.iter().filter(|it| it.text().is_none()).count();
    let (name, node_id, agrees) =
        (&peer.name, &peer.node_id, 2 * agreeing > answers_per_prompt.len());
    PeerAgreement { name, node_id, agreeing, failed, agrees, answers }
}

fn format_agreement_table(
    peers: &[Peer],
    agreements: &[PeerAgreement<'_>],
    prompt_count: usize,
) -> String {
    let rows = peers.iter().zip(agreements).map(|(peer, it)| {
        let digest = match it.answers.first() {
            Some(PeerAnswer::Signed { model_digest, .. }) => show::format_cell(model_digest),
            _ => String::new(),
        };
        let agreeing = format!("{} of {prompt_count}", it.agreeing);
        show::row![peer_label(peer), agreeing, it.failed, format!("{digest:.19}")]
    });
    show::format_rows(&["MACHINE", "MATCHES MAJORITY", "NO ANSWER", "CLAIMED MODEL DIGEST"], rows)
}

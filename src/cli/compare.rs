//! `bizra compare`: holds the answers of members against each other, where this node lacks the model to check them.

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::cli::client::{CliError, NodeClient};
use crate::cli::commands::Say;
use crate::cli::federation::named;
use crate::cli::generate::GENERATE_WAIT;
use crate::cli::show;

/// Short answers: on other processors the same model takes another word sooner or later.
const TOKENS: usize = 16;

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

/// Exit code 0 if every machine gives most answers as most others do.
pub(super) async fn run(
    model: &str,
    mut prompts: Vec<String>,
    client: &NodeClient,
    say: &mut Say<'_>,
) -> Result<u8, CliError> {
    let peers = client.get(&["federation", "peers"]).await?;
    let has_model = |peer: &&Value| {
        peer["backend"].is_string()
            && peer["models"].as_array().is_some_and(|all| all.contains(&model.into()))
    };
    let peers: Vec<_> = peers["peers"].as_array().into_iter().flatten().filter(has_model).collect();
    if peers.len() < 2 {
        return Err(CliError::Usage(format!(
            "it takes two other machines that offer {model}; bizra peers shows who offers what"
        )));
    }
    if prompts.is_empty() {
        prompts = TOPICS.map(|topic| format!("Say something surprising about {topic}.")).into();
    }
    let mut rounds = Vec::new();
    for (number, prompt) in (1..).zip(&prompts) {
        if !say.is_json {
            writeln!(say.errors, "{number}/{} {prompt}", prompts.len())?;
        }
        let answers = peers.iter().map(async |peer| {
            let body = json!({ "prompt": prompt, "model": model, "backend": peer["node_id"], "temperature": 0, "max_tokens": TOKENS });
            let answer = match client.post_within(&["inference", "generate"], &body, GENERATE_WAIT).await {
Ok(answer) => answer,
// Or a liar would only have to fail.
Err(error) => return json!({ "error": error.to_text() }),
};
            let envelope = &answer["envelope"];
            json!({ "text": answer["text"], "model_digest": envelope["payload"]["model_digest"], "envelope_id": envelope["id"] })
        });
        rounds.push(join_all(answers).await);
    }
    let machines: Vec<_> = peers.iter().enumerate().map(|(at, peer)| {
        let is_shared = |round: &&Vec<Value>| 2 * round.iter().filter(|it| it["text"].is_string() && it["text"] == round[at]["text"]).count() > round.len();
        let agreeing = rounds.iter().filter(is_shared).count();
        let answers: Vec<_> = rounds.iter().map(|round| &round[at]).collect();
        json!({ "name": peer["name"], "node_id": peer["node_id"], "agreeing": agreeing, "failed": answers.iter().filter(|it| it["text"].is_null()).count(), "agrees": 2 * agreeing > rounds.len(), "answers": answers })
    }).collect();
    let agree = machines.iter().all(|it| it["agrees"] == true);
    say.verdict(&json!({ "agree": agree, "prompts": prompts, "machines": machines }), "agree", |_| {
        let mut rows = vec![["MACHINE", "AS THE MAJORITY", "NO ANSWER", "FILE THAT IT NAMES"].map(str::to_owned).to_vec()];
        rows.extend(machines.iter().map(|it| {
            let digest = show::plain(&it["answers"][0]["model_digest"]);
            vec![named(it), format!("{} of {}", it["agreeing"], prompts.len()), it["failed"].to_string(), format!("{digest:.19}")]
        }));
        show::table(&rows) + if agree { "They agree.\n" } else { "They differ: another file, another engine, a failure or a lie. --json has the answers and their proofs.\n" }
    })
}

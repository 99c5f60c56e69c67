//! Prompts the models of several nodes and compares their answers. Input: `NODE,NODE,NODE PROMPT`.

use std::collections::BTreeSet;

use bizra::agent::{model, storage};
use serde_json::json;

wit_bindgen::generate!();
export!(Agent);

struct Agent;

/// Model answers collected so far, one per node; `None` if that node failed, with the reason in the agent's log.
type AnswersPerNode = Vec<Option<String>>;

impl Guest for Agent {
    fn handle(event: Event) -> Result<Next, String> {
        if let Event::Start(input) = &event {
            storage::set("input", Some(input));
        }
        let [input, answers] =
            ["input", "answers"].map(|key| storage::get(key).unwrap_or_default());
        let (nodes, question) =
            input.split_once(' ').ok_or("invalid input: expected NODE,NODE PROMPT")?;
        let nodes: Vec<&str> = nodes.split(',').collect();
        let mut answers: AnswersPerNode = serde_json::from_str(&answers).unwrap_or_default();
        match event {
            Event::Start(_) => {}
            Event::Arrived(_) => answers.push(model::generate(question, 100).map_err(|reason| storage::log(&reason)).ok()),
            Event::TripFailed(_) => answers.push(None),
            _ => return Ok(Next::Wait),
        }
        storage::set("answers", Some(&json!(answers).to_string()));
        Ok(match nodes.get(answers.len()) {
            Some(node) => Next::Go(node.to_string()),
            None => Next::Done(format_answer_comparison(&nodes, &answers)),
        })
    }
}

fn format_answer_comparison(node_names: &[&str], answers: &AnswersPerNode) -> String {
    let (mut report, mut previous) = (String::new(), Vec::new());
    for (node, answer) in node_names.iter().zip(answers) {
        match answer {
            None => report += &format!("{node}: (no answer; see the log)\n"),
            Some(answer) => {
                report += &format!("{node}: {}\n", answer.trim());
                let words =
                    answer.split(|c: char| !c.is_alphanumeric()).filter(|it| !it.is_empty());
                let words: BTreeSet<String> = words.map(str::to_lowercase).collect();
                for (other, other_words) in &previous {
                    let percent = 100 * words.intersection(other_words).count()
                        / words.union(other_words).count().max(1);
                    report += &format!("  shares {percent}% of the words with {other}\n");
                }
                previous.push((node, words));
            }
        }
    }
    report
}

//! Conversation of `bizra run`: its messages, streamed answers, transcript and proof.

use std::io::{IsTerminal, stderr};
use std::path::Path;

use bizra_domain::request_record::PhaseTimes;
use bizra_os::private_file;
use bizra_terminal::error::CliError;
use bizra_terminal::printable::{escape_multiline_text, format_terminal_safe_json};
use bizra_terminal::spinner::Spinner;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::client::{
    CONTEXT_LENGTH_EXCEEDED, ChatRequestMessage, NodeClient, drop_oldest_message_pair,
};
use crate::commands::CommandOutputStreams;
use crate::envelope::{self, EnvelopeVerifyOptions};
use crate::generate::export_bundle;
use crate::requests::{format_ms, phase_rows};
use crate::show;

/// Conversation with one model of a node.
pub(super) struct InteractiveChat {
    pub(super) client: NodeClient,
    /// Model name, or `auto` to let the node choose.
    pub(super) model: String,
    pub(super) system: Option<String>,
    /// Whether the timings are printed after each answer.
    pub(super) is_verbose: bool,
    /// Every user message, each followed by its answer.
    turns: Vec<ChatRequestMessage>,
    /// Number of leading `turns` that no longer fit the context window.
    dropped_turns: usize,
    /// JSON request and signed response of the latest answer; `None` if there is none or it was interrupted.
    last_signed: Option<(Value, Value)>,
}

impl InteractiveChat {
    pub(super) fn new(client: NodeClient, model: String, system: Option<String>) -> Self {
        Self {
            client,
            model,
            system,
            is_verbose: false,
            turns: Vec::new(),
            dropped_turns: 0,
            last_signed: None,
        }
    }

    /// Forgets all messages except the system prompt.
    pub(super) fn clear(&mut self) {
        (self.turns, self.dropped_turns, self.last_signed) = (Vec::new(), 0, None);
    }

    /// Switches the chat to another model. Old messages that did not fit the previous model's context window are sent
    /// again.
    pub(super) fn switch_model(&mut self, model: String) {
        (self.model, self.dropped_turns) = (model, 0);
    }

    fn messages_from(&self, first_turn_index: usize) -> Vec<ChatRequestMessage> {
        let system = self.system.iter().map(|text| ChatRequestMessage::new("system", text));
        system.chain(self.turns.iter().skip(first_turn_index).cloned()).collect()
    }

    /// Sends `prompt` and prints the answer as it arrives, except with `--json`. Returns the answer's text with its
    /// envelope, or `None` if Ctrl-C stopped it.
    ///
    /// # Errors
    /// Fails if the node is unreachable or rejects the request. The prompt is then not part of the conversation.
    pub(super) async fn ask(
        &mut self,
        prompt: &str,
        output: &mut CommandOutputStreams<'_>,
    ) -> Result<Option<&Value>, CliError> {
        let question = ChatRequestMessage::new("user", prompt);
        let mut messages = self.messages_from(self.dropped_turns);
        messages.push(question.clone());
        let (mut text, initial_len) = (String::new(), messages.len());
        let generation = async {
            loop {
                match self.stream_answer(&messages, &mut text, output).await {
                    Err(error)
                        if error.code() == CONTEXT_LENGTH_EXCEEDED
                            && drop_oldest_message_pair(&mut messages) => {}
                    result => return result,
                }
            }
        };
        let result = tokio::select! {
            result = generation => result.map(Some),
            interrupted = tokio::signal::ctrl_c() => interrupted.map(|()| None).map_err(CliError::from),
        };
        if !(output.is_json || text.is_empty() || text.ends_with('\n')) {
            writeln!(output.out)?;
        }
        let answer = result?;
        if messages.len() < initial_len {
            self.dropped_turns += initial_len - messages.len();
            writeln!(output.errors, "(The oldest messages no longer fit the model's context.)")?;
        }
        if answer.as_ref().is_some_and(|(_, is_truncated)| *is_truncated) {
            writeln!(output.errors, "(Truncated at the token limit.)")?;
        }
        if let Some((response, _)) = answer.as_ref().filter(|_| self.is_verbose) {
            write!(output.errors, "\n{}", format_timings(self.client.parse(response)?))?;
        }
        if !text.is_empty() {
            self.turns.extend([question, ChatRequestMessage::new("assistant", &text)]);
        }
        let request = NodeClient::chat_request(&self.model, &messages);
        self.last_signed = answer.map(|(response, _)| (request, response));
        Ok(self.last_signed.as_ref().map(|(_, response)| response))
    }

    /// Streams an answer to the terminal and into `text`. Returns the response, and whether it hit the token limit.
    async fn stream_answer(
        &self,
        messages: &[ChatRequestMessage],
        text: &mut String,
        output: &mut CommandOutputStreams<'_>,
    ) -> Result<(Value, bool), CliError> {
        let mut spinner = Some(Spinner::start("Waiting for the model"));
        let mut answer = self.client.chat(&self.model, messages).await?;
        let should_show_reasoning = !output.is_json && stderr().is_terminal();
        let (mut reasoning, mut is_truncated) = (String::new(), false);
        loop {
            let chunk = answer.next().await?;
            if let Some((spinner, wait)) = spinner.as_ref().zip(chunk.wait) {
                spinner.set_label(&format!("Waiting: {wait}"));
            }
            if should_show_reasoning && !chunk.reasoning.is_empty() {
                drop(spinner.take());
                // Print reasoning dimmed on standard error, because standard output gets only the answer.
                write!(output.errors, "\x1b[2m{}\x1b[0m", escape_multiline_text(&chunk.reasoning))?;
            }
            if !output.is_json && !chunk.text.is_empty() {
                drop(spinner.take());
                if should_show_reasoning && text.is_empty() && !reasoning.is_empty() {
                    writeln!(output.errors, "\n")?;
                }
                write!(output.out, "{}", escape_multiline_text(&chunk.text))?;
                output.out.flush()?;
            }
            *text += &chunk.text;
            reasoning += &chunk.reasoning;
            is_truncated |= chunk.is_truncated;
            if let Some(mut response) = chunk.proof {
                // In the form of a native response, so that verification compares the text with the signed one.
                response.insert("text".to_owned(), json!(text));
                if !reasoning.is_empty() {
                    response.insert("reasoning".to_owned(), json!(reasoning));
                }
                return Ok((Value::Object(response), is_truncated));
            }
        }
    }

    /// Writes all messages to a new private file: as a chat request if its name ends in `.json`, otherwise as Markdown.
    pub(super) fn save(&self, file: &Path) -> Result<(), CliError> {
        let messages = self.messages_from(0);
        let content = if file.extension().is_some_and(|it| it == "json") {
            format_terminal_safe_json(&json!({ "model": self.model, "messages": messages }), true)
        } else {
            let format_section =
                |it: &ChatRequestMessage| format!("## {}\n\n{}\n\n", it.role, it.content);
            escape_multiline_text(&messages.iter().map(format_section).collect::<String>())
        };
        Ok(private_file::write_new(file, content.as_bytes())?)
    }

    /// Verifies the last answer on this machine and prints the result. Writes the answer with its proofs (a bundle) to
    /// `bundle_path`, if given.
    pub(super) async fn verify_last_answer(
        &self,
        bundle_path: Option<&Path>,
        output: &mut CommandOutputStreams<'_>,
    ) -> Result<(), CliError> {
        let Some((request, response)) = &self.last_signed else {
            return Err(CliError::Usage("only a complete answer has a proof".to_owned()));
        };
        let bundle = export_bundle(&self.client, Some(request), response, output).await?;
        let bundle = format_terminal_safe_json(&bundle, true);
        let options = EnvelopeVerifyOptions { omits_texts: true, ..Default::default() };
        let now_ms = Timestamp::now().as_millisecond();
        envelope::verify(&mut bundle.as_bytes(), output.out, now_ms, &options, false)?;
        if let Some(bundle_path) = bundle_path {
            private_file::write_new(bundle_path, bundle.as_bytes())?;
            let bundle_path = bundle_path.display();
            writeln!(output.out, "Anybody can check it with: bizra envelope verify {bundle_path}")?;
        }
        Ok(())
    }
}

/// The part of an answer's `bizra` field that `--verbose` prints.
#[derive(Debug, Deserialize)]
struct Timings {
    times: PhaseTimes,
    tokens_per_second: f64,
    cache_miss: Option<String>,
    envelope: Value,
}

fn format_timings(Timings { times, tokens_per_second, cache_miss, envelope }: Timings) -> String {
    let [prompt, completion] =
        ["prompt_tokens", "completion_tokens"].map(|it| &envelope["payload"][it]);
    let rows = [
        Some(show::row![
            "tokens",
            format!("{prompt} in, {completion} out at {tokens_per_second:.1} tokens/s")
        ]),
        cache_miss.map(|it| show::row!["cache miss", it]),
        Some(show::row!["total", format!("{:>7}", format_ms(times.total_ms()))]),
    ];
    show::format_table(&rows.into_iter().flatten().chain(phase_rows(&times)).collect::<Vec<_>>())
}

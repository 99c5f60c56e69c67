//! Rules for requests that go to an external backend.

use std::net::IpAddr;
use std::sync::Arc;

use bizra_protocol::strings::{TextPlace, edit_json_strings, edit_strings_in_serialized_json};

use serde_json::Value;

use crate::inference::InferenceRequest;
use crate::inference::conversation::Role;
use crate::inference::task::Task;
use crate::inference::tools::{StructuredOutputFormat, ToolCall};

/// Whether a host is on this machine or in a private network: RFC 1918, 4193 and 6598 (as Tailscale), link-local, a
/// name without dots, or one under a domain that is reserved for such networks.
pub fn is_private_host(host: &str) -> bool {
    match host.trim_matches(['[', ']']).parse::<IpAddr>().map(|it| it.to_canonical()) {
        Ok(IpAddr::V4(ip)) => {
            let is_cgnat = ip.octets()[0] == 100 && ip.octets()[1] & 0xc0 == 64;
            ip.is_loopback()
                || ip.is_private()
                || ip.is_link_local()
                || ip.is_unspecified()
                || is_cgnat
        }
        Ok(IpAddr::V6(ip)) => {
            ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local()
        }
        Err(_) => {
            !host.contains('.')
                || [".localhost", ".local", ".internal", ".home.arpa"]
                    .iter()
                    .any(|it| host.ends_with(it))
        }
    }
}

/// A caller's own API key for a provider. It is neither serialized nor shown in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct CallerKey(std::sync::Arc<str>);

impl CallerKey {
    /// Wraps a credential from a request header. Returns `None` for a dummy of fewer than 8 bytes, for a key or
    /// link of a node, and for the token of a Claude or ChatGPT subscription.
    pub fn new(credential: &str) -> Option<Self> {
        let is_other = ["bizra", "sk-ant-oat", "eyJ"].iter().any(|it| credential.starts_with(it));
        let is_valid = credential.len() >= 8 && credential.bytes().all(|it| it.is_ascii_graphic());
        (is_valid && !is_other).then(|| Self(credential.into()))
    }

    /// Returns the key in plain text. Use it only for request headers.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Debug for CallerKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CallerKey(..)")
    }
}

/// Whether a local Ollama forwards requests for this model to Ollama's cloud service.
pub fn is_cloud_model(name: &str) -> bool {
    name.ends_with(":cloud") || name.ends_with("-cloud")
}

/// Name that a tool call gets if it has a placeholder that is not restored. No client has this tool, so an agent runs
/// nothing, and returns an error to the model.
pub const BLOCKED_CALL_NAME: &str = "bizra_blocked_call";

/// Number of turns in a row with a blocked call, after which the answer fails instead.
const BLOCKED_TURNS_MAX: usize = 3;

/// Names of Codex's shell tools.
const CODEX_SHELLS: [&str; 4] = ["exec_command", "shell_command", "shell", "local_shell"];

/// Form of a request: the node's own, which it translates for a backend, or the client's JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestForm {
    /// The fields of [`InferenceRequest`].
    Translated,
    /// [`InferenceRequest::original`].
    Forwarded,
}

/// Callback that edits one text of a request. It also gets the text's place, and the name of its JSON field, if any.
pub type OutboundTextEditFn<'e> = dyn FnMut(RequestForm, TextPlace, Option<&str>, &mut String) + 'e;

/// Returns the explanation that replaces the arguments of a blocked call of `tool`, for the model and the user.
pub fn blocked_call_reason(tool: &str, is_known_placeholder: bool) -> String {
    let rule = match is_known_placeholder {
        true => {
            "A placeholder becomes the real value only in tools that edit or read files. To change a file, use such a \
                 tool. In a command, take the value from its file or environment variable"
        }
        false => {
            "It stands for no secret of this conversation. Read the file again and copy the placeholder exactly, or \
                  leave that line as it is"
        }
    };
    format!(
        "The call of {tool:.64} was not run, because it has the placeholder of a hidden secret. {rule}"
    )
}

/// Whether the placeholders of redacted secrets in a tool call's arguments may be replaced by the real secrets. True if
/// the tool's name is in `allowed_tools`.
///
/// `*` allows every tool. A shell command that only runs Codex's `apply_patch` counts as that tool.
pub fn may_unredact_tool_arguments(call: &ToolCall, allowed_tools: &[String]) -> bool {
    let is_allowed = |name: &str| allowed_tools.iter().any(|it| it == "*" || it == name);
    let is_apply_patch_only = || {
        let arguments = call.arguments_object();
        // Any other could be a program that the model has written.
        let is_shell = |program: &str| {
            let name = program.strip_prefix("/bin/").or(program.strip_prefix("/usr/bin/"));
            ["bash", "sh", "zsh"].contains(&name.unwrap_or(program))
        };
        let runs_patch = |command: &Value| match command
            .as_array()
            .map(|it| it.iter().map(Value::as_str).collect::<Vec<_>>())
            .as_deref()
        {
            Some([Some("apply_patch"), Some(_)]) => true,
            Some([Some(shell), Some("-c" | "-lc"), Some(script)]) => {
                is_shell(shell) && is_literal_apply_patch_command(script)
            }
            _ => command.as_str().is_some_and(is_literal_apply_patch_command),
        };
        let commands: Vec<_> =
            ["cmd", "command"].iter().filter_map(|it| arguments.get(it)).collect();
        CODEX_SHELLS.contains(&&*call.name)
            && arguments.get("env").is_none_or(|it| it.as_object().is_none_or(|it| it.is_empty()))
            && arguments["shell"].as_str().is_none_or(is_shell)
            && matches!(commands[..], [command] if runs_patch(command))
    };
    is_allowed(&call.name) || is_allowed("apply_patch") && is_apply_patch_only()
}

/// Whether the command is `apply_patch` with one here-document in which the shell expands nothing, after at most a `cd`.
fn is_literal_apply_patch_command(command: &str) -> bool {
    let command = command.trim();
    let command = command.strip_prefix("cd ").and_then(skip_directory).unwrap_or(command);
    let Some((head, rest)) = command.split_once('\n') else { return false };
    let Some((program, word)) = head.split_once("<<") else { return false };
    let word = word.trim_matches(' ');
    let quoted = ['\'', '"'].into_iter().find_map(|it| word.strip_prefix(it)?.strip_suffix(it));
    let (delimiter, mut lines) = (quoted.unwrap_or(word), rest.split('\n'));
    ["apply_patch", "applypatch"].contains(&program.trim_end_matches(' '))
        && !delimiter.is_empty()
        && delimiter.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_')
        && (quoted.is_some() || !rest.contains(['$', '`', '\\']))
        && lines.next_back() == Some(delimiter)
        && lines.all(|line| line != delimiter)
}

/// Returns the command that follows a literal directory and `&&`, `;` or a line break at the start of `text`.
fn skip_directory(text: &str) -> Option<&str> {
    let is_plain = |it: char| it.is_alphanumeric() || "/._-~+@,".contains(it);
    let rest = match text.chars().next()? {
        '\'' => text[1..].split_once('\'')?.1,
        '"' => text[1..].split_once('"').filter(|(dir, _)| !dir.contains(['$', '`', '\\']))?.1,
        _ => text.trim_start_matches(is_plain),
    };
    let rest = rest.trim_start_matches(' ');
    Some(
        ["&&", ";", "\n"]
            .iter()
            .find_map(|it| rest.strip_prefix(it))?
            .trim_start_matches([' ', '\n']),
    )
}

impl InferenceRequest {
    /// Whether `value` occurs in any message, reasoning or tool call of the request.
    pub fn any_message_contains(&self, value: &str) -> bool {
        self.texts().any(|text| text.contains(value))
    }

    /// Iterates over the messages, reasoning, tool calls and unknown fields of the request.
    pub(crate) fn texts(&self) -> impl Iterator<Item = &str> {
        let texts = self.messages().flat_map(|it| {
            [it.text, it.reasoning]
                .into_iter()
                .chain(it.tool_calls.iter().map(|call| &*call.arguments))
        });
        let unread = self.original.iter().flat_map(|it| it.unread_texts()).map(String::as_str);
        texts.chain(self.task.suffix()).chain(unread)
    }

    /// Whether `word` is in the result of a tool, such as a file that the model has read, and not as part of a longer one.
    pub fn any_tool_result_has_word(&self, word: &str) -> bool {
        let has_word = |text: &str| {
            text.match_indices(word)
                .any(|(at, _)| !text[at + word.len()..].starts_with(char::is_alphanumeric))
        };
        self.messages().any(|it| it.role == Role::Tool && has_word(it.text))
    }

    /// Whether the model has had its turns to correct a blocked call.
    pub fn has_repeated_blocked_calls(&self) -> bool {
        let turns = self.task.history().iter().rev().filter(|it| it.role() == Role::Assistant);
        let blocked = turns
            .take_while(|turn| turn.tool_calls().iter().any(|it| it.name == BLOCKED_CALL_NAME));
        self.task.prompt_role() == Role::Tool && blocked.count() >= BLOCKED_TURNS_MAX
    }

    /// Calls `edit` on every text that would be sent to a backend, including the strings inside JSON, always in the
    /// same order. Skips images, ids and tool names.
    pub fn for_each_outbound_text_mut(&mut self, edit: &mut OutboundTextEditFn<'_>) {
        let mut edit_at = |place, key: Option<&str>, text: &mut String| {
            edit(RequestForm::Translated, place, key, text)
        };
        let first = usize::from(self.task.system().is_some());
        let only = TextPlace::Message(0);
        let mut suffix = None;
        match Arc::make_mut(&mut self.task) {
            Task::Chat(messages) => {
                for (index, message) in messages.iter_mut().enumerate() {
                    let place =
                        index.checked_sub(first).map_or(TextPlace::Field(0), TextPlace::Message);
                    message.for_each_text_mut(&mut |key, text| edit_at(place, key, text));
                }
            }
            Task::Completion(prompt) => edit_at(only, None, prompt),
            Task::Infill { prompt, suffix: text } => {
                edit_at(only, None, prompt);
                suffix = Some(text);
            }
            Task::Decision(questions) => {
                edit_strings_in_serialized_json(questions, &mut |key, text| {
                    edit_at(only, key, text)
                })
            }
            Task::EmbedOrRerank(input) => input
                .query
                .iter_mut()
                .chain(&mut input.inputs)
                .for_each(|text| edit_at(only, None, text)),
        }
        for tool in self.tools.iter_mut().flat_map(|it| &mut Arc::make_mut(it).tools) {
            tool.description.iter_mut().for_each(|text| edit_at(TextPlace::Field(1), None, text));
            edit_json_strings(None, &mut tool.parameters, &mut |key, text| {
                edit_at(TextPlace::Field(1), key, text)
            });
        }
        let mut edit_other =
            |key: Option<&str>, text: &mut String| edit_at(TextPlace::Field(2), key, text);
        let prefix = self.prefix.iter_mut().flat_map(|it| [&mut it.text, &mut it.reasoning]);
        suffix
            .into_iter()
            .chain(&mut self.stop)
            .chain(prefix)
            .for_each(|text| edit_other(None, text));
        match self.format.as_deref_mut() {
            Some(StructuredOutputFormat::JsonSchema(schema)) => {
                edit_json_strings(None, schema, &mut edit_other)
            }
            Some(StructuredOutputFormat::Grammar(grammar)) => edit_other(None, grammar),
            Some(StructuredOutputFormat::JsonObject) | None => {}
        }
        if let Some(original) = &mut self.original {
            Arc::make_mut(original).for_each_text_mut(&mut |place, key, text| {
                edit(RequestForm::Forwarded, place, key, text)
            });
        }
    }
}

/// Formats a JSON key and its string value as `key = "value"` for secret detection. Returns `None` if there is no key,
/// or the value is long or contains a newline or quote.
fn format_json_field_for_secret_scan(key: Option<&str>, text: &str) -> Option<String> {
    key.filter(|_| text.len() <= 512 && !text.contains(['\n', '"'])).map(|key| {
        // Keep only the key's end: that is the meaningful part, and the key is repeated for each array item.
        let key = &key[key.floor_char_boundary(key.len().saturating_sub(48))..];
        format!("{key} = \"{text}\"")
    })
}

impl ToolCall {
    /// Formats the tool call as text for the content checks (gates) to scan: the tool's name, then each string argument
    /// on its own line.
    pub fn to_text_for_content_scan(&self) -> String {
        let mut scan_text = self.name.clone();
        edit_strings_in_serialized_json(&mut self.arguments.clone(), &mut |key, text| {
            scan_text.extend([
                "\n",
                format_json_field_for_secret_scan(key, text).as_ref().unwrap_or(text),
            ])
        });
        scan_text
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_private_addresses_and_names_are_private() {
        for host in [
            "127.0.0.1",
            "[::1]",
            "10.1.2.3",
            "192.168.0.9",
            "100.100.1.1",
            "[fd00::1]",
            "localhost",
            "ollama",
            "gpu.local",
        ] {
            assert!(is_private_host(host), "{host}");
        }
        for host in [
            "api.anthropic.com",
            "203.0.113.7",
            "100.128.0.1",
            "[2001:db8::1]",
            "[::ffff:8.8.8.8]",
            "local.example.org",
        ] {
            assert!(!is_private_host(host), "{host}");
        }
    }

    #[test]
    fn a_shell_command_gets_secrets_only_if_it_is_nothing_but_a_patch() {
        let call = |name: &str, cmd: &str| ToolCall {
            id: String::new(),
            name: name.into(),
            arguments: json!({ "cmd": cmd }).to_string(),
        };
        let allowed = ["Edit".to_owned(), "apply_patch".to_owned()];
        assert!(
            may_unredact_tool_arguments(&call("Edit", ""), &allowed)
                && may_unredact_tool_arguments(&call("Bash", "ls"), &["*".into()])
        );
        for cmd in [
            "apply_patch <<'END'\n+$a\nEND\n",
            "apply_patch << \"END\"\n+$a\nEND",
            "apply_patch <<END\n+a\nEND",
            "cd app/src && apply_patch <<'END'\n+a\nEND",
            "cd 'my app'; apply_patch <<'END'\n+a\nEND",
            "cd \"my app\"\napply_patch <<'END'\n+a\nEND",
        ] {
            assert!(may_unredact_tool_arguments(&call("exec_command", cmd), &allowed), "{cmd}");
        }
        for cmd in [
            "ls",
            "apply_patch <<END\n+$(ls)\nEND",
            "cd $(ls) && apply_patch <<'END'\n+a\nEND",
            "cd \"`ls`\" && apply_patch <<'END'\n+a\nEND",
            "cd a && ls && apply_patch <<'END'\n+a\nEND",
            "apply_patch <<'END' | tee a\n+a\nEND",
            "apply_patch <<'END'\nEND\nls\nEND",
            "apply_patch <<'A'; ls '\nA'; ls ",
            "apply_patch <<'END'\nEND\nls",
        ] {
            assert!(!may_unredact_tool_arguments(&call("exec_command", cmd), &allowed), "{cmd}");
        }
    }
}

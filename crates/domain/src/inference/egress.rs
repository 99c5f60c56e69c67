//! Rules for requests that go to an external backend.

use std::net::IpAddr;
use std::sync::Arc;

use bizra_protocol::strings::{TextEditFn, edit_json_strings, edit_strings_in_serialized_json};

use crate::inference::InferenceRequest;
use crate::inference::conversation::InferenceRequestKind;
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

/// Whether the placeholders of redacted secrets in a tool call's arguments may be replaced by the real secrets. True if
/// the tool's name is in `allowed_tools`.
///
/// `*` allows every tool. A shell command that only runs Codex's `apply_patch` counts as that tool.
pub fn may_unredact_tool_arguments(call: &ToolCall, allowed_tools: &[String]) -> bool {
    let is_allowed = |name: &str| allowed_tools.iter().any(|it| it == "*" || it == name);
    let is_apply_patch_only = || {
        let arguments = call.arguments_object();
        // A `shell` argument could name any program, so it must be absent.
        call.name == "exec_command"
            && arguments.get("shell").is_none()
            && arguments["cmd"].as_str().is_some_and(is_literal_apply_patch_command)
    };
    is_allowed(&call.name) || is_allowed("apply_patch") && is_apply_patch_only()
}

/// Whether the command is exactly `apply_patch <<'END'` with one here-document, in which the shell expands nothing.
fn is_literal_apply_patch_command(command: &str) -> bool {
    let mut lines = command.trim_end().split('\n');
    let delimiter =
        lines.next().and_then(|it| it.strip_prefix("apply_patch <<'")?.strip_suffix('\''));
    let delimiter = delimiter.filter(|it| {
        !it.is_empty() && it.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    });
    delimiter.is_some()
        && lines.next_back() == delimiter
        && lines.all(|line| Some(line) != delimiter)
}

impl InferenceRequest {
    /// Whether `value` occurs in any message, reasoning or tool call of the request.
    pub fn any_message_contains(&self, value: &str) -> bool {
        let texts = self.messages().flat_map(|it| {
            [it.text, it.reasoning]
                .into_iter()
                .chain(it.tool_calls.iter().map(|call| &*call.arguments))
        });
        let unread = self.original.iter().flat_map(|it| it.unread_texts()).map(String::as_str);
        texts.chain(self.suffix.as_deref()).chain(unread).any(|text| text.contains(value))
    }

    /// Calls `edit` on every text that would be sent to a backend, including the strings inside JSON. Skips images, ids
    /// and tool names.
    pub fn for_each_outbound_text_mut(&mut self, edit: &mut TextEditFn<'_>) {
        if self.kind.is_embedding_or_rerank() || self.kind == InferenceRequestKind::Decision {
            edit_strings_in_serialized_json(&mut self.prompt, edit);
        } else {
            edit(None, &mut self.prompt);
        }
        let prefix = self.prefix.iter_mut().flat_map(|it| [&mut it.text, &mut it.reasoning]);
        for text in
            self.system.iter_mut().chain(&mut self.suffix).chain(&mut self.stop).chain(prefix)
        {
            edit(None, text);
        }
        self.history.iter_mut().for_each(|message| message.for_each_text_mut(edit));
        for tool in self.tools.iter_mut().flat_map(|it| &mut Arc::make_mut(it).tools) {
            tool.description.iter_mut().for_each(|text| edit(None, text));
            edit_json_strings(None, &mut tool.parameters, edit);
        }
        match self.format.as_deref_mut() {
            Some(StructuredOutputFormat::JsonSchema(schema)) => {
                edit_json_strings(None, schema, edit)
            }
            Some(StructuredOutputFormat::Grammar(grammar)) => edit(None, grammar),
            Some(StructuredOutputFormat::JsonObject) | None => {}
        }
        if let Some(original) = &mut self.original {
            Arc::make_mut(original).for_each_text_mut(edit);
        }
    }
}

/// Formats a JSON key and its string value as `key = "value"` for secret detection. Returns `None` if there is no key,
/// or the value is long or contains a newline or quote.
pub fn format_json_field_for_secret_scan(key: Option<&str>, text: &str) -> Option<String> {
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
        assert!(may_unredact_tool_arguments(
            &call("exec_command", "apply_patch <<'END'\n+a\nEND\n"),
            &allowed
        ));
        for cmd in [
            "ls",
            "apply_patch <<END\n+a\nEND",
            "apply_patch <<'END'\nEND\nls\nEND",
            "apply_patch <<'A'; ls '\nA'; ls ",
            "apply_patch <<'END'\nEND\nls",
        ] {
            assert!(!may_unredact_tool_arguments(&call("exec_command", cmd), &allowed), "{cmd}");
        }
    }
}

//! Rearranges a conversation for chat templates that demand alternating roles or a single leading system message.

use crate::inference::conversation::{ChatMessage, Role};

/// Whether the roles are in the order that every chat template accepts: an optional system message, then user and
/// assistant alternating, with tool results after their calls.
pub fn roles_alternate(roles: impl Iterator<Item = Role>) -> bool {
    let mut last = Role::Assistant;
    roles.enumerate().all(|(index, role)| {
        let previous = std::mem::replace(&mut last, role);
        match role {
            Role::System => {
                last = Role::Assistant;
                index == 0
            }
            Role::User => previous == Role::Assistant,
            Role::Assistant => previous != Role::Assistant,
            Role::Tool => previous != Role::User,
        }
    })
}

/// Whether a rendered prompt contains every system, user and tool message, ignoring whitespace.
///
/// Assistant messages are not checked, because templates strip their reasoning.
pub fn contains_all_messages(prompt: &str, messages: &[ChatMessage]) -> bool {
    let strip_whitespace = |text: &str| text.split_whitespace().collect::<String>();
    let prompt = strip_whitespace(prompt);
    let mut inputs = messages.iter().filter(|message| message.role() != Role::Assistant);
    inputs.all(|message| prompt.contains(&strip_whitespace(message.text())))
}

/// Returns versions of a conversation to try with chat templates that restrict the order of roles: first the original,
/// then increasingly rearranged ones.
pub fn role_order_variants(original: Vec<ChatMessage>) -> [Vec<ChatMessage>; 8] {
    let merged = merge_same_role_messages(original.clone());
    let one_system =
        merge_same_role_messages(convert_system_to_user_role(merged.clone(), |index| index > 0));
    let no_system = merge_same_role_messages(convert_system_to_user_role(merged.clone(), |_| true));
    let (user_first, user_first_no_system) =
        (ensure_user_speaks_first(one_system.clone()), ensure_user_speaks_first(no_system.clone()));
    let (padded, padded_no_system) = (
        insert_assistant_after_tool_results(&user_first),
        insert_assistant_after_tool_results(&user_first_no_system),
    );
    [
        original,
        merged,
        one_system,
        user_first,
        padded,
        no_system,
        user_first_no_system,
        padded_no_system,
    ]
}

/// Index, in [`role_order_variants`], of the message order that every chat template with a system
/// role accepts.
pub const MOST_COMPATIBLE_INDEX: usize = 4;

/// Inserts a short assistant message between a tool result and a user message, because Mistral's chat templates require
/// a non-empty one there.
fn insert_assistant_after_tool_results(messages: &[ChatMessage]) -> Vec<ChatMessage> {
    let mut padded: Vec<ChatMessage> = Vec::with_capacity(messages.len());
    for message in messages {
        if message.role() == Role::User && padded.last().is_some_and(|it| it.role() == Role::Tool) {
            padded.push(ChatMessage::assistant("OK."));
        }
        padded.push(message.clone());
    }
    padded
}

/// Merges consecutive messages of the same role, except tool results and messages with tool calls.
fn merge_same_role_messages(messages: Vec<ChatMessage>) -> Vec<ChatMessage> {
    let is_text = |turn: &ChatMessage| turn.role() != Role::Tool && turn.tool_calls().is_empty();
    let mut merged: Vec<ChatMessage> = Vec::with_capacity(messages.len());
    for message in messages {
        match merged.last_mut() {
            Some(last) if last.role() == message.role() && is_text(last) && is_text(&message) => {
                last.append(message)
            }
            _ => merged.push(message),
        }
    }
    merged
}

/// Converts the system messages at the chosen indexes to user messages.
fn convert_system_to_user_role(
    messages: Vec<ChatMessage>,
    should_convert: impl Fn(usize) -> bool,
) -> Vec<ChatMessage> {
    let convert = |(index, message): (usize, ChatMessage)| match message.role() {
        Role::System if should_convert(index) => ChatMessage::user(message.text()),
        _ => message,
    };
    messages.into_iter().enumerate().map(convert).collect()
}

/// Inserts an empty user message if the assistant speaks first.
fn ensure_user_speaks_first(mut messages: Vec<ChatMessage>) -> Vec<ChatMessage> {
    let start = usize::from(messages.first().is_some_and(|it| it.role() == Role::System));
    if messages.get(start).is_some_and(|it| it.role() == Role::Assistant) {
        messages.insert(start, ChatMessage::user(""));
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_alternate_accepts_only_the_standard_order() {
        let messages = |roles: &str| -> Vec<ChatMessage> {
            let message = |role| match role {
                's' => ChatMessage::system("a"),
                'u' => ChatMessage::user("a"),
                't' => ChatMessage::tool_result("1", "a"),
                _ => ChatMessage::assistant("a"),
            };
            roles.chars().map(message).collect()
        };
        for roles in ["u", "su", "sua", "suau", "uat", "uattau", "s"] {
            assert!(roles_alternate(messages(roles).iter().map(ChatMessage::role)), "{roles}");
        }
        for roles in ["uu", "usu", "au", "suaa", "ssu", "uatu"] {
            assert!(!roles_alternate(messages(roles).iter().map(ChatMessage::role)), "{roles}");
        }
    }
}

//! Rearranges a conversation for chat templates that demand alternating roles or a single leading system message.

use crate::inference::conversation::{ChatMessage, Role};

/// Whether the roles are in the order that every chat template accepts: an optional system message, then user and
/// assistant alternating, with tool results after their calls.
pub fn roles_alternate(roles: impl Iterator<Item = Role>) -> bool {
    let mut last = Role::Assistant;
    roles.enumerate().all(|(index, role)| {
        let before = std::mem::replace(&mut last, role);
        match role {
            Role::System => {
                last = Role::Assistant;
                index == 0
            }
            Role::User => before == Role::Assistant,
            Role::Assistant => before != Role::Assistant,
            Role::Tool => before != Role::User,
        }
    })
}

/// Whether a rendered prompt contains every system, user and tool message, ignoring whitespace.
///
/// Assistant messages are not checked, because templates strip their reasoning.
pub fn contains_all_messages(prompt: &str, messages: &[ChatMessage]) -> bool {
    let bare = |text: &str| text.split_whitespace().collect::<String>();
    let prompt = bare(prompt);
    let mut asked = messages.iter().filter(|message| message.role() != Role::Assistant);
    asked.all(|message| prompt.contains(&bare(message.text())))
}

/// Returns versions of a conversation to try with chat templates that restrict the order of roles: first the original,
/// then increasingly rearranged ones.
pub fn rearrangements_for_strict_chat_templates(
    original: Vec<ChatMessage>,
) -> [Vec<ChatMessage>; 8] {
    let in_turns = merge_same_role_messages(original.clone());
    let one_system =
        merge_same_role_messages(convert_system_to_user_role(in_turns.clone(), |at| at > 0));
    let no_system =
        merge_same_role_messages(convert_system_to_user_role(in_turns.clone(), |_| true));
    let (begun, begun_without) =
        (ensure_user_speaks_first(one_system.clone()), ensure_user_speaks_first(no_system.clone()));
    let (bridged, bridged_without) = (
        insert_assistant_after_tool_results(&begun),
        insert_assistant_after_tool_results(&begun_without),
    );
    [original, in_turns, one_system, begun, bridged, no_system, begun_without, bridged_without]
}

/// Index, in [`rearrangements_for_strict_chat_templates`], of the message order that every chat template with a system
/// role accepts.
pub const STRICTEST: usize = 4;

/// Inserts a short assistant message between a tool result and a user message, because Mistral's chat templates require
/// a non-empty one there.
fn insert_assistant_after_tool_results(messages: &[ChatMessage]) -> Vec<ChatMessage> {
    let mut bridged: Vec<ChatMessage> = Vec::with_capacity(messages.len());
    for message in messages {
        if message.role() == Role::User && bridged.last().is_some_and(|it| it.role() == Role::Tool)
        {
            bridged.push(ChatMessage::assistant("OK."));
        }
        bridged.push(message.clone());
    }
    bridged
}

/// Merges consecutive messages of the same role, except tool results and messages with tool calls.
fn merge_same_role_messages(messages: Vec<ChatMessage>) -> Vec<ChatMessage> {
    let is_text = |turn: &ChatMessage| turn.role() != Role::Tool && turn.tool_calls().is_empty();
    let mut joined: Vec<ChatMessage> = Vec::with_capacity(messages.len());
    for message in messages {
        match joined.last_mut() {
            Some(last) if last.role() == message.role() && is_text(last) && is_text(&message) => {
                last.append(message)
            }
            _ => joined.push(message),
        }
    }
    joined
}

/// Converts the system messages at the chosen indexes to user messages.
fn convert_system_to_user_role(
    messages: Vec<ChatMessage>,
    should_convert: impl Fn(usize) -> bool,
) -> Vec<ChatMessage> {
    let turn = |(at, message): (usize, ChatMessage)| match message.role() {
        Role::System if should_convert(at) => ChatMessage::user(message.text()),
        _ => message,
    };
    messages.into_iter().enumerate().map(turn).collect()
}

/// Inserts an empty user message if the assistant speaks first.
fn ensure_user_speaks_first(mut messages: Vec<ChatMessage>) -> Vec<ChatMessage> {
    let begin = usize::from(messages.first().is_some_and(|it| it.role() == Role::System));
    if messages.get(begin).is_some_and(|it| it.role() == Role::Assistant) {
        messages.insert(begin, ChatMessage::user(""));
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_conversation_out_of_turn_is_arranged() {
        let turns = |roles: &str| -> Vec<ChatMessage> {
            let turn = |role| match role {
                's' => ChatMessage::system("a"),
                'u' => ChatMessage::user("a"),
                't' => ChatMessage::tool_result("1", "a"),
                _ => ChatMessage::assistant("a"),
            };
            roles.chars().map(turn).collect()
        };
        for roles in ["u", "su", "sua", "suau", "uat", "uattau", "s"] {
            assert!(roles_alternate(turns(roles).iter().map(ChatMessage::role)), "{roles}");
        }
        for roles in ["uu", "usu", "au", "suaa", "ssu", "uatu"] {
            assert!(!roles_alternate(turns(roles).iter().map(ChatMessage::role)), "{roles}");
        }
    }
}

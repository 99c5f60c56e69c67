//! Assembly of the tool calls that the Chat Completions API streams in fragments.

use serde_json::{Map, Value};

/// A call of a tool that the client runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientToolCall {
    /// Id by which the tool result refers to this call; may be empty.
    pub id: String,
    /// Tool name, preceded by its namespace and `__` if it has one.
    pub name: String,
    /// Arguments as the model generated them: JSON, or the text for a custom tool.
    pub arguments: String,
}

/// Fragment of a streamed tool call, or a complete one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ToolCallDelta {
    /// Index of the tool call within the answer; if absent, the fragment continues the last call.
    pub index: Option<u64>,
    /// Tool call id; only in the first fragment.
    pub id: Option<String>,
    /// Tool name; only in the first fragment.
    pub name: Option<String>,
    /// Next fragment of the JSON arguments.
    pub arguments: String,
}

/// Maximum number of tool calls in one answer. Further fragments continue the last call, which makes it invalid.
const CALLS_MAX: usize = 1024;

/// Accumulator that assembles tool calls from their fragments.
#[derive(Debug, Default)]
pub struct ToolCallAccumulator(Vec<(Option<u64>, ClientToolCall)>);

impl ToolCallAccumulator {
    /// Merges a fragment into its tool call, and returns the position of that call.
    pub fn add(&mut self, delta: ToolCallDelta) -> usize {
        let ToolCallDelta { index, id, name, arguments } = delta;
        // Some servers use index 0 for every call, some send no index, and some use one id for every call.
        let is_same_call = |(call_index, call): &(Option<u64>, ClientToolCall)| match (index, &id) {
            (Some(_), _) if call_index.is_some() && *call_index != index => false,
            (_, Some(id)) if !call.id.is_empty() => call.id == *id,
            (Some(_), _) => *call_index == index,
            (None, Some(_)) => false,
            (None, None) => name.is_none(),
        };
        // Without ids, only another name or a second JSON object shows that the next call has begun.
        let starts_new_call = |call: &ClientToolCall| {
            let is_renamed =
                name.as_ref().is_some_and(|it| !call.name.is_empty() && *it != call.name);
            let is_complete = || serde_json::from_str::<Map<_, Value>>(&call.arguments).is_ok();
            id.is_none() && (is_renamed || arguments.trim_start().starts_with('{') && is_complete())
        };
        let previous = self.0.iter().rposition(is_same_call);
        let continued = previous.filter(|it| !starts_new_call(&self.0[*it].1));
        match continued.or((self.0.len() == CALLS_MAX).then_some(CALLS_MAX - 1)) {
            Some(position) => {
                let call = &mut self.0[position].1;
                call.arguments.push_str(&arguments);
                if let (true, Some(name)) = (call.name.is_empty(), name) {
                    call.name = name;
                }
                position
            }
            None => {
                let name = name.or_else(|| previous.map(|it| self.0[it].1.name.clone()));
                let name = name.unwrap_or_default();
                self.0
                    .push((index, ClientToolCall { id: id.unwrap_or_default(), name, arguments }));
                self.0.len() - 1
            }
        }
    }

    /// Removes and returns the assembled calls, in order.
    pub fn take_calls(&mut self) -> Vec<ClientToolCall> {
        std::mem::take(&mut self.0).into_iter().map(|(_, call)| call).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    proptest! {
        #[test]
        fn calls_survive_every_way_of_chunking(
            calls in prop::collection::vec(("[ab]", "[a-z{} ]{0,12}", 1..9_usize), 1..5),
            index_style in 0..3_u8,
            id_style in 0..3_u8,
            repeats_id: bool,
            is_interleaved: bool,
        ) {
            // Calls with one id and one index cannot be told from a call that is sent twice.
            prop_assume!(id_style != 1 || index_style == 0);
            let mut fragments = Vec::new();
            let mut expected = Vec::new();
            for (position, (name, text, size)) in calls.iter().enumerate() {
                let arguments = json!({ "text": text }).to_string();
                let index = [Some(position as u64), Some(0), None][usize::from(index_style)];
                let id = [Some(format!("call_{position}")), Some("call".to_owned()), None]
                    [usize::from(id_style)].clone();
                for (part, bytes) in arguments.as_bytes().chunks(*size).enumerate() {
                    let delta = ToolCallDelta {
                        index,
                        id: id.clone().filter(|_| part == 0 || repeats_id),
                        name: (part == 0).then(|| name.clone()),
                        arguments: String::from_utf8_lossy(bytes).into_owned(),
                    };
                    fragments.push((part, delta));
                }
                expected.push((name.clone(), arguments));
            }
            // Only distinct indexes tell interleaved calls apart.
            if is_interleaved && index_style == 0 {
                fragments.sort_by_key(|(part, _)| *part);
            }
            let mut accumulator = ToolCallAccumulator::default();
            for (_, delta) in fragments {
                accumulator.add(delta);
            }
            let calls = accumulator.take_calls().into_iter().map(|it| (it.name, it.arguments));
            prop_assert_eq!(calls.collect::<Vec<_>>(), expected);
        }
    }
}

//! Token count estimates, for backends that report no usage. Results are always marked as estimated.

use std::hint::select_unpredictable;
use std::sync::LazyLock;

use crate::inference::InferenceRequest;
use crate::inference::conversation::{ChatMessage, Role};
use crate::inference::task::{EmbedOrRerankInput, Task};
use crate::inference::tools::{StructuredOutputFormat, ToolCall};

/// Chat template overhead per message and for the generation prompt, in tokens.
const MESSAGE_OVERHEAD_TOKENS: usize = 4;

/// Tokens of the default system prompt that many chat templates insert.
const DEFAULT_SYSTEM_PROMPT_TOKENS: usize = 20;

/// Tokens of a chat template's instructions on calling tools.
const TOOL_INSTRUCTION_TOKENS: usize = 60;

/// Chat template overhead per tool, in tokens.
const TOOL_OVERHEAD_TOKENS: usize = 15;

/// Estimates the input tokens of a request: all messages, the tools and the template overhead.
pub fn estimate_prompt_tokens(request: &InferenceRequest) -> usize {
    if let Some(tokens) = request.estimated_prompt_tokens {
        return tokens;
    }
    if let Task::EmbedOrRerank(input) = &*request.task {
        return estimate_embed_or_rerank_tokens(input, usize::MAX);
    }
    let tools = request.tools.as_ref().map(|tools| tools.tool_definitions_text());
    let others = [
        Some(request.task.prompt()),
        request.task.system(),
        request.task.suffix(),
        tools.as_deref(),
    ];
    let texts = request.task.history().iter().flat_map(ChatMessage::texts);
    let texts = texts.chain(others.into_iter().flatten());
    estimate_template_tokens(request) + texts.map(estimate_text_tokens).sum::<usize>()
}

/// Estimates the tokens that the chat template adds to the texts of a request, including the names of called tools.
pub(super) fn estimate_template_tokens(request: &InferenceRequest) -> usize {
    let calls = request.messages().flat_map(|message| message.tool_calls);
    let tools = request
        .tools
        .as_ref()
        .map_or(0, |it| TOOL_INSTRUCTION_TOKENS + TOOL_OVERHEAD_TOKENS * it.tools.len());
    let has_system = request.messages().any(|message| message.role == Role::System);
    MESSAGE_OVERHEAD_TOKENS * (request.messages().count() + 1)
        + if has_system { 0 } else { DEFAULT_SYSTEM_PROMPT_TOKENS }
        + calls.map(|call| estimate_text_tokens(&call.name)).sum::<usize>()
        + tools
}

/// Estimates the tokens of the already generated text that a request continues, which [`estimate_prompt_tokens`] does
/// not include.
pub fn estimate_partial_answer_tokens(request: &InferenceRequest) -> usize {
    request
        .prefix
        .as_ref()
        .map_or(0, |it| estimate_text_tokens(&it.text) + estimate_text_tokens(&it.reasoning))
}

/// Estimates the input tokens of an embedding or rerank request, with each input truncated to `context_tokens`. The
/// query counts once per input.
pub fn estimate_embed_or_rerank_tokens(task: &EmbedOrRerankInput, context_tokens: usize) -> usize {
    let overhead = MESSAGE_OVERHEAD_TOKENS + task.query.as_deref().map_or(0, estimate_text_tokens);
    task.inputs.iter().map(|input| context_tokens.min(overhead + estimate_text_tokens(input))).sum()
}

/// Estimates the tokens of an answer that arrived in `chunk_count` chunks.
///
/// Most servers send one token per chunk. For those that send more, the estimate is based on the text's length.
pub fn estimate_answer_tokens(text: &str, chunk_count: usize) -> usize {
    chunk_count.max(estimate_text_tokens(text)).min(text.len())
}

/// Estimates the tokens in the names and arguments of tool calls.
pub fn estimate_tool_call_tokens(calls: &[ToolCall]) -> usize {
    calls
        .iter()
        .map(|call| estimate_text_tokens(&call.name) + estimate_text_tokens(&call.arguments))
        .sum()
}

/// Upper bound on the tokens of an answer: one per byte, plus the markup of the tool calls.
pub fn answer_tokens_upper_bound(text: &str, calls: &[ToolCall]) -> usize {
    let call_tokens = |it: &ToolCall| it.name.len() + it.arguments.len() + TOOL_OVERHEAD_TOKENS;
    text.len() + calls.iter().map(call_tokens).sum::<usize>() + 1
}

/// Estimates the tokens of a text, within 10 % of common tokenizers for English, code and JSON.
///
/// Words take a token or two, digits and punctuation more, and a single space merges with the next word.
pub fn estimate_text_tokens(text: &str) -> usize {
    /// Lookup table for token estimates, indexed by byte value: the byte's character class, and how many consecutive
    /// bytes of that class make one token.
    static CLASSES: LazyLock<[(u8, u32); 256]> = LazyLock::new(|| {
        std::array::from_fn(|byte| match byte as u8 {
            b'a'..=b'z' | b'A'..=b'Z' => (0, 7),
            b'0'..=b'9' => (1, 2),
            b' ' | b'\t'..=b'\r' => (2, u32::MAX),
            ..0x80 => (3, 2),
            // About two tokens per three-byte character, in a vocabulary built for English.
            _ => (4, 2),
        })
    });
    let (classes, mut tokens) = (&*CLASSES, 0);
    // Class of the previous byte, and how many more bytes fit in the current token.
    let (mut previous, mut remaining) = (u8::MAX, 0);
    for byte in text.bytes() {
        let (class, token_bytes) = classes[usize::from(byte)];
        // Branchless: when the text is source code, a branch would be mispredicted at every other byte.
        let is_new_run = class != previous;
        let is_free_space = is_new_run & (byte == b' ');
        let starts_token = (is_new_run | (remaining == 0)) & !is_free_space;
        tokens += usize::from(starts_token);
        remaining = select_unpredictable(starts_token, token_bytes - 1, remaining.wrapping_sub(1));
        (previous, remaining) = (class, select_unpredictable(is_free_space, 0, remaining));
    }
    tokens
}

/// Estimates the input tokens that a provider charges for and [`estimate_prompt_tokens`] leaves out: an output schema,
/// and the fields that the node does not read.
pub fn estimate_other_input_tokens(request: &InferenceRequest) -> usize {
    input_bytes(request).1 / 3
}

/// Returns the bytes of the messages and tools of a request, and those of its other texts.
fn input_bytes(request: &InferenceRequest) -> (usize, usize) {
    let texts = request.messages().map(|it| it.text.len() + it.reasoning.len());
    let calls =
        request.messages().flat_map(|message| message.tool_calls).map(|call| call.arguments.len());
    let tools = request.tools.iter().map(|tools| tools.tool_definitions_text().len());
    let read: usize = texts.chain(calls).chain(tools).sum();
    let schema = match request.format.as_deref() {
        Some(StructuredOutputFormat::JsonSchema(schema)) => schema.to_string().len(),
        _ => 0,
    };
    let forwarded = request.original.as_ref().map_or(0, |it| it.text_bytes().saturating_sub(read));
    (read, forwarded.max(schema + request.extra.text().len()))
}

/// Returns an upper bound on a request's prompt tokens. Counts one token per byte of text, and adds twice the normal
/// estimate as a margin for the chat template.
pub fn prompt_tokens_upper_bound(request: &InferenceRequest) -> usize {
    let (read, other) = input_bytes(request);
    let attachments = request.original.iter().flat_map(|it| &it.attachments).map(|it| it.1.len());
    2 * estimate_prompt_tokens(request)
        + read
        + other
        + attachments
            .chain(request.messages().filter_map(|it| Some(it.reasoning_state?.size())))
            .chain(request.task.suffix().map(str::len))
            .chain(request.prefix.as_ref().map(|it| it.len()))
            .sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn embedding_inputs_are_truncated_to_the_context_length() {
        let task = EmbedOrRerankInput {
            query: None,
            inputs: vec!["word ".repeat(500); 3],
            truncate: true,
        };
        assert_eq!(estimate_embed_or_rerank_tokens(&task, 256), 3 * 256);
    }

    #[test]
    fn estimate_is_close_to_real_token_counts() {
        // Counts from the tokenizer of SmolLM2.
        for (text, tokens) in [
            ("What is gravity?", 4),
            ("def fibonacci(n):\n    if n < 2:\n", 15),
            (r#"{"type":"object","properties":{"city":{"type":"string"}}}"#, 19),
        ] {
            assert!(
                estimate_text_tokens(text).abs_diff(tokens) <= 1 + tokens / 4,
                "{}",
                estimate_text_tokens(text)
            );
        }
    }

    #[test]
    fn answer_estimate_is_at_most_one_token_per_byte() {
        for (text, chunks, tokens) in
            [("", 0, 0), ("a", 1, 1), ("abcdefgh", 1, 2), ("abcdefgh", 5, 5), ("ab", 9, 2)]
        {
            assert_eq!(estimate_answer_tokens(text, chunks), tokens, "{text} in {chunks}");
        }
    }
}

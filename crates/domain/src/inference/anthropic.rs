//! Request options specific to Anthropic's Messages API, which only Anthropic-compatible backends can use.

use std::collections::BTreeMap;

use serde_json::Value;

/// Anthropic-specific options of a `/v1/messages` request. Options that the client omitted are `null` or `None`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AnthropicRequestOptions {
    /// Value of the client's `anthropic-beta` header, which enables beta features.
    pub betas: Option<String>,
    /// Value of the request's `thinking` field, which configures extended thinking.
    pub thinking: Value,
    /// The request's `output_config.effort`.
    pub effort: Value,
    /// Anthropic `cache_control` (prompt caching) marker at the top level of the request.
    pub cache_control: Value,
    /// Prompt cache breakpoint of the system prompt: the last `cache_control` marker on its blocks.
    pub system_breakpoint: CacheBreakpoint,
    /// Prompt cache breakpoint of the tool definitions: the last `cache_control` marker on them.
    pub tools_breakpoint: CacheBreakpoint,
    /// Anthropic-specific options per message, keyed by its position (from 1) among the non-system messages.
    pub messages: BTreeMap<usize, AnthropicMessageOptions>,
}

/// Anthropic-specific options of one chat message: its prompt cache breakpoint and signed reasoning.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AnthropicMessageOptions {
    /// The last `cache_control` marker among the message's content blocks.
    pub breakpoint: CacheBreakpoint,
    /// Signed `thinking` and `redacted_thinking` blocks of this message, exactly as the backend returned them.
    pub reasoning_blocks: Vec<Value>,
}

/// Position and value of an Anthropic `cache_control` marker, which ends a cached prompt prefix.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CacheBreakpoint {
    /// Value of the `cache_control` field; `null` if there is no prompt cache breakpoint.
    pub control: Value,
    /// Number of text lines after the `cache_control` marker, which locates the marker in its text. A byte offset would
    /// not work, because secret redaction changes the text's length but not its line count.
    pub trailing_lines: usize,
}

//! The parts of a provider's `usage` object that have a price of their own.

use serde_json::Value;

/// OpenAI's and Google's service tiers that change the price.
const SERVICE_TIERS: [&str; 3] = ["flex", "priority", "fast"];

/// Breakdown of the input and output tokens of one answer. A count that the provider omits is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UsageDetails {
    /// Input plus output tokens. Gemini and xAI count reasoning only here.
    pub total_tokens: u64,
    /// Input tokens read from the prompt cache.
    pub cache_read_tokens: u64,
    /// Input tokens written to the prompt cache.
    pub cache_write_tokens: u64,
    /// Part of `cache_write_tokens` that is kept for an hour.
    pub cache_write_1h_tokens: u64,
    /// Input tokens of audio.
    pub input_audio_tokens: u64,
    /// Output tokens of reasoning.
    pub reasoning_tokens: u64,
    /// Output tokens of audio.
    pub output_audio_tokens: u64,
    /// Searches that the provider ran.
    pub web_searches: u64,
    /// Cost according to the provider, in billionths of a US dollar.
    pub reported_nanousd: Option<u64>,
    /// Service tier, unless it is the standard one.
    pub service_tier: Option<&'static str>,
}

impl UsageDetails {
    /// Reads the `usage` object of a chat completion, a response or a message.
    ///
    /// ```
    /// use bizra_protocol::usage::UsageDetails;
    ///
    /// let usage = serde_json::json!({ "prompt_tokens_details": { "cached_tokens": 7 }, "cost": 0.25 });
    /// let details = UsageDetails::read(&usage);
    /// assert_eq!((details.cache_read_tokens, details.reported_nanousd), (7, Some(250_000_000)));
    /// ```
    pub fn read(usage: &Value) -> Self {
        // Anthropic reports the work of compacting a conversation only among the iterations.
        let iterations = || usage["iterations"].as_array().into_iter().flatten();
        let count = |paths: &[(&str, &str)]| {
            let of = |usage: &Value| {
                let counts = paths.iter().map(|(key, part)| match *part {
                    "" => usage[key].as_u64(),
                    part => usage[key][part].as_u64(),
                });
                counts.flatten().max().unwrap_or(0)
            };
            of(usage).max(iterations().map(of).fold(0, u64::saturating_add))
        };
        let input =
            |part| count(&[("prompt_tokens_details", part), ("input_tokens_details", part)]);
        let output =
            |part| count(&[("completion_tokens_details", part), ("output_tokens_details", part)]);
        // With the user's own key for the model's maker, OpenRouter's `cost` is only its fee.
        let upstream = usage["cost_details"]["upstream_inference_cost"].as_f64();
        let upstream = upstream.filter(|_| usage["is_byok"] == true).unwrap_or(0.0);
        let reported = usage["cost"].as_f64().map(|it| it + upstream).filter(|it| *it >= 0.0);
        Self {
            total_tokens: count(&[("total_tokens", "")]),
            cache_read_tokens: input("cached_tokens")
                .max(count(&[("cache_read_input_tokens", ""), ("prompt_cache_hit_tokens", "")])),
            cache_write_tokens: input("cache_write_tokens")
                .max(count(&[("cache_creation_input_tokens", "")])),
            cache_write_1h_tokens: count(&[("cache_creation", "ephemeral_1h_input_tokens")]),
            input_audio_tokens: input("audio_tokens"),
            reasoning_tokens: output("reasoning_tokens").max(output("thinking_tokens")),
            output_audio_tokens: output("audio_tokens"),
            web_searches: count(&[("server_tool_use", "web_search_requests")]),
            reported_nanousd: reported.map(|usd| (usd * 1e9).round() as u64),
            service_tier: service_tier(&usage["service_tier"]),
        }
    }
}

/// Reads the `service_tier` of a request or a response; `None` for the standard one.
pub fn service_tier(value: &Value) -> Option<&'static str> {
    SERVICE_TIERS.into_iter().find(|it| value == it)
}

//! Sampling and output parameters of a generation, shared with the compatible APIs.

use std::collections::BTreeMap;

use bizra_domain::inference::request::SEED_MAX;
use bizra_domain::inference::tools::StructuredOutputFormat;
use bizra_domain::pattern::sources::RetrievalOptions;
use bizra_proof::json::INTEGER_MAX;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::schema::{
    AnyJson, EffortName, LogitBiases, MaxTokens, StopSequencesSchema, SubjectText,
};

/// Sampling and output parameters. `null` is the same as absent.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "max_tokens": 16, "temperature": 0.0 })))]
pub struct GenerationParameters {
    /// Maximum tokens to generate; must not be 0. A negative or too large value means as many as fit in the context
    /// window.
    #[schema(value_type = Option<MaxTokens>)]
    pub max_tokens: Option<i64>,
    /// OpenAI's newer name for `max_tokens`.
    #[schema(value_type = Option<MaxTokens>)]
    pub max_completion_tokens: Option<i64>,
    /// Sampling temperature; 0 is greedy.
    #[schema(minimum = 0, maximum = 2)]
    pub temperature: Option<f64>,
    /// Nucleus sampling: samples from the most likely tokens up to this cumulative probability. Default: 1.
    #[schema(minimum = 0, maximum = 1)]
    pub top_p: Option<f64>,
    /// Samples from this many of the most likely tokens; 0 or less disables the limit.
    #[schema(extensions(("minimum" = json!(-INTEGER_MAX)), ("maximum" = json!(INTEGER_MAX))))]
    pub top_k: Option<i64>,
    /// Excludes tokens whose probability is below this fraction of the most likely token's.
    #[schema(minimum = 0, maximum = 1)]
    pub min_p: Option<f64>,
    /// Repetition penalty for the last 64 tokens: divides their positive logits and multiplies negative ones. 1
    /// disables it.
    #[schema(minimum = 0.1, maximum = 10)]
    pub repeat_penalty: Option<f64>,
    /// vLLM's name for `repeat_penalty`.
    #[schema(minimum = 0.1, maximum = 10)]
    pub repetition_penalty: Option<f64>,
    /// Penalty subtracted from a token's logit for each occurrence in the last 64 tokens.
    #[schema(minimum = -2, maximum = 2)]
    pub frequency_penalty: Option<f64>,
    /// Penalty subtracted from a token's logit if it occurs in the last 64 tokens.
    #[schema(minimum = -2, maximum = 2)]
    pub presence_penalty: Option<f64>,
    /// Bias added to logits, by token ID in the serving model's vocabulary. 100 forces a token and -100 bans it.
    #[schema(value_type = Option<LogitBiases>)]
    pub logit_bias: Option<BTreeMap<String, f64>>,
    /// Random seed for reproducible sampling; -1 means no fixed seed.
    #[schema(minimum = -1, extensions(("maximum" = json!(SEED_MAX))))]
    pub seed: Option<i64>,
    /// Stop sequences, which end generation and are excluded from the output.
    #[schema(value_type = Option<StopSequencesSchema>)]
    pub stop: Option<StopStrings>,
    /// Reasoning effort. Has no effect on models without reasoning.
    #[schema(value_type = Option<EffortName>)]
    pub reasoning_effort: Option<String>,
    /// Structured output format, enforced by constrained decoding. A complete answer that does not conform is an error.
    pub response_format: Option<ResponseFormat>,
    /// Grammar for constrained decoding, in llama.cpp's GBNF notation. Alternative to `response_format`.
    pub grammar: Option<String>,
    /// Options specific to this server, which are not part of the emulated API.
    #[schema(ignore)]
    pub bizra: Option<BizraRequestExtensions>,
}

/// Structured output format.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "type": "json_object" })))]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum ResponseFormat {
    /// Unconstrained text output.
    Text,
    /// A JSON object.
    JsonObject {
        /// Optional schema for the object, as sent by llama.cpp clients.
        #[schema(value_type = Option<AnyJson>)]
        schema: Option<Value>,
    },
    /// JSON that conforms to a schema.
    JsonSchema {
        /// Wrapper that holds the schema.
        json_schema: OpenAiJsonSchemaWrapper,
    },
}

impl ResponseFormat {
    /// Returns the constraint on the output; `None` for plain text.
    pub fn into_structured_output_format(self) -> Option<StructuredOutputFormat> {
        match self {
            Self::Text => None,
            Self::JsonObject { schema } => Some(
                schema
                    .map_or(StructuredOutputFormat::JsonObject, StructuredOutputFormat::JsonSchema),
            ),
            Self::JsonSchema { json_schema } => {
                Some(StructuredOutputFormat::JsonSchema(json_schema.schema))
            }
        }
    }
}

/// OpenAI's `json_schema` object. Its `name` is ignored.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = NamedSchema)]
pub struct OpenAiJsonSchemaWrapper {
    /// Self-contained JSON schema, without external references.
    #[schema(value_type = AnyJson)]
    pub schema: Value,
}

/// One stop sequence or a list of them.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(untagged, expecting = "stop must be a string or a list of strings")]
pub enum StopStrings {
    /// A single stop sequence.
    One(String),
    /// A list of stop sequences.
    Several(Vec<String>),
}

/// Vendor extensions in the `bizra` field of a request.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = OpenAiVendor, examples(json!({ "tier": "edge" })))]
pub struct BizraRequestExtensions {
    /// Subject (user name) whose stored preferences are appended to the system prompt. Chat only.
    #[schema(value_type = Option<SubjectText>)]
    pub preferences_of: Option<String>,
    /// Whether to add relevant passages of the caller's stored documents (RAG) and the caller's preferences to the
    /// prompt. Chat requests only. Default: the API key's `memory` setting, otherwise false.
    pub memory: Option<bool>,
    /// Names of up to 64 of the caller's documents to answer from, even without `memory`. They are added whole if they fit,
    /// and are searched otherwise. Chat requests only.
    pub documents: Option<Vec<String>>,
    /// Text to search the documents for. Default: the last user message.
    pub query: Option<String>,
    /// Highest backend tier (`edge`, `local` or `pool`), case-insensitive. Default: chosen from the prompt's estimated complexity.
    #[schema(pattern = "^([Ee][Dd][Gg][Ee]|[Nn][Aa][Nn][Oo]|[Ll][Oo][Cc][Aa][Ll]|\
                        [Mm][Ee][Dd][Ii][Uu][Mm]|[Pp][Oo][Oo][Ll]|[Ll][Aa][Rr][Gg][Ee])$")]
    pub tier: Option<String>,
}

impl BizraRequestExtensions {
    /// Returns the options that concern documents.
    pub fn retrieval(&self) -> RetrievalOptions {
        RetrievalOptions {
            documents: self.documents.clone().unwrap_or_default(),
            query: self.query.clone(),
        }
    }
}

//! Conversion between a request and its record in an envelope: the question, of which only a hash is signed, and the
//! parameters.

use bizra_proof::answer::{AnswerPayload, GenerationSettings, SignedToolCall};
use bizra_proof::digest::domain_separated_digest;
use bizra_proof::json::to_canonical_bytes;
use bizra_proof::question::{Question, QuestionMessage, QuestionTool, Salt};
use serde_json::{Map, Value, json};

use crate::inference::continuation::AnswerOffset;
use crate::inference::continuation::AnswerPrefix;
use crate::inference::conversation::{ChatMessage, ChatMessageRef, InferenceRequestKind, Role};
use crate::inference::request::{RawInferenceRequest, RequestLimits};
use crate::inference::task::Task;
use crate::inference::tools::{StructuredOutputFormat, Tool, ToolCall, ToolChoice};
use crate::inference::{FinishReason, GenerationResult, InferenceRequest, SamplingParams};

/// Names of the fields in which old envelopes have unsalted hashes of a request's parts.
/// Excludes `prompt_hash`, which all versions use.
const UNSALTED_FIELDS: [&str; 6] =
    ["system_hash", "history_hash", "tools_hash", "format_hash", "suffix_hash", "prefix_hash"];

impl From<&ToolCall> for SignedToolCall {
    fn from(call: &ToolCall) -> Self {
        let ToolCall { id, name, arguments } = call.clone();
        Self { arguments, id, name }
    }
}

impl From<&SignedToolCall> for ToolCall {
    fn from(call: &SignedToolCall) -> Self {
        let SignedToolCall { arguments, id, name } = call.clone();
        Self { id, name, arguments }
    }
}

impl InferenceRequest {
    /// Hashes the digest of a result, such as embeddings, with this request's salt, so that readers of the signed
    /// envelope cannot use it to guess the input. Returns `result_digest` unchanged if the request has no salt.
    pub fn salted_digest(&self, result_digest: &str) -> String {
        self.salt.map_or_else(|| result_digest.to_owned(), |salt| salt.hash(result_digest))
    }

    /// Collects the model's input (messages, tools and required output format) into the `Question` whose hash goes into
    /// the answer's signed envelope.
    pub fn to_question(&self) -> Question {
        let convert_message = |it: ChatMessageRef<'_>| QuestionMessage {
            call_id: it.call_id.map(str::to_owned),
            calls: it.tool_calls.iter().map(Into::into).collect(),
            images: it.images.iter().map(|image| image.digest().to_hex()).collect(),
            reasoning: it.reasoning.to_owned(),
            ..QuestionMessage::new(it.role.as_str(), it.text)
        };
        let convert_tool = |it: &Tool| QuestionTool {
            description: it.description.clone(),
            name: it.name.clone(),
            parameters: it.parameters.to_string(),
        };
        let (grammar, schema) = match self.format.as_deref() {
            None => (None, None),
            Some(StructuredOutputFormat::Grammar(grammar)) => (Some(grammar.clone()), None),
            Some(StructuredOutputFormat::JsonObject) => (None, Some(String::new())),
            Some(StructuredOutputFormat::JsonSchema(schema)) => (None, Some(schema.to_string())),
        };
        let tools = self.tools.as_deref();
        Question {
            answer_prefix: self.prefix.as_ref().map(|it| QuestionMessage {
                reasoning: it.reasoning.clone(),
                ..QuestionMessage::new(Role::Assistant.as_str(), &it.text)
            }),
            extra: self.extra.to_json(),
            grammar,
            messages: match &*self.task {
                Task::Chat(_) => self.messages().map(convert_message).collect(),
                task => vec![QuestionMessage::new(Role::User.as_str(), task.recorded_prompt())],
            },
            parallel_tool_calls: tools.and_then(|it| it.is_parallel),
            request_sha256: self.original.as_ref().map(|it| it.sha256().to_owned()),
            requires_tool_call: tools.is_some_and(|it| it.must_call),
            schema,
            suffix: self.task.suffix().map(str::to_owned),
            tools: tools.iter().flat_map(|it| &it.tools).map(convert_tool).collect(),
        }
    }

    /// Starts the payload of the answer's signed envelope by filling in the fields that describe this request: its
    /// prompt hash, kind and generation parameters.
    pub fn to_answer_payload(&self) -> AnswerPayload {
        let SamplingParams {
            temperature,
            top_p,
            seed,
            top_k,
            min_p,
            repeat_penalty,
            frequency_penalty,
            presence_penalty,
            ref logit_bias,
        } = self.sampling;
        let (prompt_hash, other) = match self.salt {
            Some(salt) => (self.to_question().salted_hash(salt), Map::new()),
            None => self.legacy_unsalted_request_hashes(),
        };
        AnswerPayload {
            prompt_hash,
            other,
            form: self.request_kind_for_envelope(),
            parameters: GenerationSettings {
                max_tokens: Some(self.max_tokens),
                temperature,
                top_k,
                top_p,
                min_p,
                seed,
                repeat_penalty,
                frequency_penalty,
                presence_penalty,
                logit_bias: logit_bias
                    .iter()
                    .map(|(token, bias)| (token.to_string(), *bias))
                    .collect(),
                stop: self.stop.clone(),
                model: self.model.clone(),
                top_logprobs: self.logprobs.map(|it| it.top),
                prompt_logprobs: self.logprobs.is_some_and(|it| it.has_prompt),
                reasoning_effort: self.reasoning_effort.map(str::to_owned),
                extra: self.extra.values().keys().cloned().collect(),
            },
            ..AnswerPayload::default()
        }
    }

    fn request_kind_for_envelope(&self) -> Option<String> {
        (self.kind() != InferenceRequestKind::Chat).then(|| self.kind().as_str().to_owned())
    }

    /// Returns the unsalted `prompt_hash` and the other unsalted hashes of this request, as old envelopes record them.
    fn legacy_unsalted_request_hashes(&self) -> (String, Map<String, Value>) {
        let hash = |text: &str| domain_separated_digest(text.as_bytes());
        let digests = [
            self.task.system().map(hash),
            self.history_digest().ok().flatten(),
            self.tools.as_ref().map(|it| it.digest()),
            self.format.as_ref().map(|it| it.digest()),
            self.task.suffix().map(hash),
            self.prefix.as_ref().map(|it| it.digest()),
        ];
        let fields = UNSALTED_FIELDS.into_iter().zip(digests);
        let fields = fields.filter(|(name, digest)| digest.is_some() || *name == "system_hash");
        (
            hash(&self.task.recorded_prompt()).to_hex(),
            fields.map(|(name, digest)| (name.to_owned(), json!(digest))).collect(),
        )
    }

    /// Whether the signed answer `payload` was generated for this request, judging by its request kind and prompt hash.
    /// If that hash is salted, [`Self::salt`] must hold the same salt.
    pub fn matches_answer_payload(&self, payload: &AnswerPayload) -> bool {
        if payload.form != self.request_kind_for_envelope() {
            return false;
        }
        if payload.has_salted_prompt_hash() {
            return self
                .salt
                .is_some_and(|salt| self.to_question().salted_hash(salt) == payload.prompt_hash);
        }
        let (prompt_hash, legacy_hashes) = self.legacy_unsalted_request_hashes();
        let field = |fields: &Map<String, Value>, name| {
            to_canonical_bytes(fields.get(name).unwrap_or(&Value::Null))
        };
        prompt_hash == payload.prompt_hash
            && UNSALTED_FIELDS
                .into_iter()
                .all(|name| field(&legacy_hashes, name) == field(&payload.other, name))
    }

    /// Reconstructs the request behind a signed answer from its model input (`question`) and the parameters in
    /// `payload`. Images are omitted, and so is the seed unless [`is_reproducible_from_seed`] is true.
    ///
    /// # Errors
    /// A description of the problem, if the question or a parameter is invalid.
    pub fn from_payload_and_question(
        payload: &AnswerPayload,
        question: &Question,
        salt: Option<Salt>,
    ) -> Result<Self, String> {
        if question.request_sha256.is_some() {
            return Err("the request was forwarded to a provider, with parameters that the node cannot replay".to_owned());
        }
        let convert_message = |it: &QuestionMessage| {
            let role = Role::from_name(&it.role).ok_or("a message has an unknown role")?;
            let calls: Vec<ToolCall> = it.calls.iter().map(Into::into).collect();
            let (call_id, reasoning) = (it.call_id.as_deref(), it.reasoning.as_str());
            Ok(ChatMessage::from(ChatMessageRef {
                tool_calls: &calls,
                call_id,
                reasoning,
                ..ChatMessageRef::new(role, &it.text)
            }))
        };
        let parse =
            |schema: &str| serde_json::from_str::<Value>(schema).map_err(|error| error.to_string());
        let convert_tool = |it: &QuestionTool| {
            Ok(Tool {
                name: it.name.clone(),
                description: it.description.clone(),
                parameters: parse(&it.parameters)?,
                is_strict: false,
            })
        };
        let messages =
            question.messages.iter().map(convert_message).collect::<Result<_, String>>()?;
        let kind = serde_json::from_value(json!(payload.form.as_deref().unwrap_or("chat")))
            .map_err(|_| "unknown kind of request")?;
        let settings = payload.parameters.clone();
        // An answer that timed out is replayed only up to its length.
        let is_timed_out = payload.finish_reason.as_deref() == Some(FinishReason::Timeout.as_str());
        let max_tokens = payload.completion_tokens.filter(|_| is_timed_out).or(settings.max_tokens);
        let raw = RawInferenceRequest {
            task: Task::from_record(kind, messages, question.suffix.clone())?,
            prefix: question.answer_prefix.clone().map(|it| AnswerPrefix {
                text: it.text,
                reasoning: it.reasoning,
                ..AnswerPrefix::default()
            }),

            tools: question.tools.iter().map(convert_tool).collect::<Result<_, String>>()?,
            tool_choice: if question.requires_tool_call {
                ToolChoice::Required
            } else {
                ToolChoice::Auto
            },
            parallel_tool_calls: question.parallel_tool_calls,
            format: match question.schema.as_deref() {
                None => question.grammar.clone().map(StructuredOutputFormat::Grammar),
                Some("") => Some(StructuredOutputFormat::JsonObject),
                Some(schema) => Some(StructuredOutputFormat::JsonSchema(parse(schema)?)),
            },
            max_tokens: Some(max_tokens.and_then(|it| it.try_into().ok()).unwrap_or(-1)),
            top_logprobs: settings.top_logprobs.map(i64::from),
            has_prompt_logprobs: settings.prompt_logprobs,
            temperature: settings.temperature,
            top_p: settings.top_p,
            top_k: settings.top_k.map(i64::from),
            min_p: settings.min_p,
            repeat_penalty: settings.repeat_penalty,
            frequency_penalty: settings.frequency_penalty,
            presence_penalty: settings.presence_penalty,
            logit_bias: settings
                .logit_bias
                .iter()
                .filter_map(|(token, bias)| Some((token.parse().ok()?, *bias)))
                .collect(),
            seed: settings
                .seed
                .filter(|_| is_reproducible_from_seed(payload))
                .and_then(|it| it.try_into().ok()),
            stop: settings.stop,
            reasoning_effort: settings.reasoning_effort,
            ..RawInferenceRequest::default()
        };
        let unlimited = RequestLimits {
            prompt_chars_max: usize::MAX,
            max_tokens_max: usize::MAX,
            ..RequestLimits::default()
        };
        Ok(Self { salt, ..raw.validate(&unlimited).map_err(|error| error.to_string())? })
    }
}

/// Whether the answer in `payload` can be reproduced from its sampling seed, which requires that it was sampled with
/// llama.cpp's random number generator.
///
/// The built-in engine of older nodes used another generator. Its answers are recognized by an unsalted prompt hash, or
/// by missing `top_k`, `top_p` or `min_p`.
pub fn is_reproducible_from_seed(payload: &AnswerPayload) -> bool {
    let GenerationSettings { top_k, top_p, min_p, .. } = payload.parameters;
    let is_llama_cpp = payload.engine.as_deref().is_some_and(|it| it.starts_with("llama.cpp"));
    is_llama_cpp
        || payload.has_salted_prompt_hash() && top_k.is_some() && top_p.is_some() && min_p.is_some()
}

impl From<&AnswerPayload> for GenerationResult {
    /// Rebuilds a generation result from the payload of an answer's envelope, which records neither reasoning nor
    /// timings.
    fn from(payload: &AnswerPayload) -> Self {
        let reasons = [
            FinishReason::Length,
            FinishReason::Timeout,
            FinishReason::ToolCalls,
            FinishReason::ContentFilter,
        ];
        let reason =
            reasons.into_iter().find(|it| payload.finish_reason.as_deref() == Some(it.as_str()));
        let parts = payload.parts.split_last().map_or(&[][..], |(_, before)| before);
        let ends = parts.iter().scan(AnswerOffset::default(), |end, part| {
            end.text_bytes = end.text_bytes.saturating_add(part.text_bytes);
            end.reasoning_bytes = end.reasoning_bytes.saturating_add(part.reasoning_bytes);
            Some(*end)
        });
        Self {
            resumed_at: ends.collect(),
            text: payload.text.clone().unwrap_or_default(),
            tool_calls: payload.tool_calls.iter().map(Into::into).collect(),
            token_texts: payload.token_texts.clone(),
            model: payload.model.clone(),
            served_model: payload.served_model.clone(),
            model_digest: payload.model_digest.clone(),
            converted_from: payload.converted_from.clone(),
            prompt_tokens: payload.prompt_tokens.unwrap_or_default(),
            completion_tokens: payload.completion_tokens.unwrap_or_default(),
            is_estimated: payload.tokens_estimated,
            engine: payload.engine.clone(),
            finish_reason: reason.unwrap_or_default(),
            ..Self::default()
        }
    }
}

/// Byte offset of the first difference between two texts; `None` if they are equal.
pub fn first_differing_byte_offset(left: &str, right: &str) -> Option<usize> {
    let common = left.bytes().zip(right.bytes()).take_while(|(a, b)| a == b).count();
    (left.len().max(right.len()) > common).then_some(common)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(salt: Option<Salt>) -> InferenceRequest {
        let call = ToolCall { id: "c".into(), name: "add".into(), arguments: "{}".into() };
        let parameters = json!({ "properties": { "b": { "maximum": u64::MAX }, "a": {} } });
        let raw = RawInferenceRequest {
            tools: vec![Tool {
                name: "add".into(),
                description: None,
                parameters,
                is_strict: false,
            }],
            format: Some(StructuredOutputFormat::JsonObject),
            temperature: Some(0.0),
            logit_bias: [(7, -1.0)].into(),
            stop: vec!["\n".into()],
            ..RawInferenceRequest::from_messages(vec![
                ChatMessage::system("be brief"),
                ChatMessage::user("why?"),
                ChatMessage::assistant("").with_tool_calls(vec![call]).with_reasoning("hm"),
                ChatMessage::tool_result("c", "3"),
            ])
            .unwrap()
        };
        InferenceRequest { salt, ..raw.validate(&RequestLimits::default()).unwrap() }
    }

    #[test]
    fn a_request_is_rebuilt_from_its_record() {
        for salt in [None, Some(Salt([1; 16]))] {
            let original = request(salt);
            let payload = original.to_answer_payload();
            assert_eq!(
                InferenceRequest::from_payload_and_question(
                    &payload,
                    &original.to_question(),
                    salt
                ),
                Ok(original.clone())
            );
            assert!(original.matches_answer_payload(&payload));
            let with_task =
                |task| InferenceRequest { task: std::sync::Arc::new(task), ..original.clone() };
            let messages = original.task.chat_messages();
            for other in [
                with_task(Task::Chat(
                    [&messages[..3], &[ChatMessage::tool_result("c", "4")]].concat(),
                )),
                with_task(Task::Chat(messages[1..].to_vec())),
                with_task(Task::Chat([&messages[..1], &messages[3..]].concat())),
                InferenceRequest { tools: None, ..original.clone() },
                InferenceRequest { format: None, ..original.clone() },
                with_task(Task::Completion("3".into())),
            ] {
                assert!(!other.matches_answer_payload(&payload), "{other:?}");
            }
        }
    }

    #[test]
    fn salted_hash_matches_only_with_the_same_salt() {
        let payload = request(Some(Salt([1; 16]))).to_answer_payload();
        assert!(payload.other.is_empty());
        assert!(
            !request(None).matches_answer_payload(&payload)
                && !request(Some(Salt([2; 16]))).matches_answer_payload(&payload)
        );
    }

    #[test]
    fn the_first_difference_may_be_the_end_of_one_text() {
        let found = [("ab", "ab"), ("ab", "ac"), ("a", "ab")]
            .map(|(a, b)| first_differing_byte_offset(a, b));
        assert_eq!(found, [None, Some(1), Some(1)]);
    }
}

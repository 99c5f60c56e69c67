//! Embedding and rerank requests to `llama-server`, which rejects overlong inputs instead of truncating them.

use bizra_domain::inference::answer::{GenerationEndEvent, ServerError};
use bizra_domain::inference::task::EmbedOrRerankInput;
use serde_json::json;

use super::LlamaServer;

/// Context tokens reserved for special tokens (such as `[CLS]` and `[SEP]`) around an embedding or rerank input.
const SPECIAL_TOKENS: usize = 4;

/// Token allowance for the prompt template that long-context rerankers wrap around the texts.
const TEMPLATE_TOKENS: usize = 128;

impl LlamaServer {
    /// Runs an embedding or rerank task in batches that each fit the context window.
    pub(super) async fn embed_or_rerank(
        &self,
        mut task: EmbedOrRerankInput,
    ) -> Result<GenerationEndEvent, ServerError> {
        let context = self.spec.capacity;
        let mut overhead_tokens = SPECIAL_TOKENS;
        if let Some(query) = &task.query {
            overhead_tokens += self.count_tokens(query).await?
                + if context > 8 * TEMPLATE_TOKENS { TEMPLATE_TOKENS } else { 0 };
        }
        let (mut batches, mut batch_tokens, mut is_truncated) =
            (Vec::<Vec<String>>::new(), usize::MAX, false);
        for mut input in std::mem::take(&mut task.inputs) {
            // The byte length is an upper bound on the token count.
            let mut tokens = overhead_tokens
                + if overhead_tokens + input.len() < context / 4 {
                    input.len()
                } else {
                    self.count_tokens(&input).await?
                };
            while tokens > context {
                if !task.truncate || overhead_tokens >= context {
                    return Err(ServerError::TooLong { tokens, context });
                }
                input.truncate(input.floor_char_boundary(
                    input.len() * (context - overhead_tokens) / (tokens - overhead_tokens),
                ));
                (tokens, is_truncated) = (overhead_tokens + self.count_tokens(&input).await?, true);
            }
            batch_tokens = batch_tokens.saturating_add(tokens);
            match batches.last_mut() {
                Some(batch) if batch_tokens <= context => batch.push(input),
                _ => {
                    batches.push(vec![input]);
                    batch_tokens = tokens;
                }
            }
        }
        let (mut vectors, mut tokens) = (Vec::new(), Some(0));
        for inputs in batches {
            let _batch_guard = self.batch_lock.lock().await;
            let end = self
                .client
                .embed_or_rerank("", &EmbedOrRerankInput { inputs, ..task.clone() })
                .await?;
            tokens = tokens.zip(end.prompt_tokens).map(|(total, count)| total + count);
            vectors.extend(end.vectors);
        }
        Ok(GenerationEndEvent::from_vectors(vectors, tokens, is_truncated))
    }

    /// Counts the tokens of `text`, without chat template.
    pub(super) async fn count_tokens(&self, text: &str) -> Result<usize, ServerError> {
        let response =
            self.client.request_json("tokenize", Some(&json!({ "content": text }))).await?;
        Ok(response["tokens"].as_array().map_or(0, Vec::len))
    }
}

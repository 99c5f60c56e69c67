//! Sends embedding and rerank requests to model servers, in batches.

use bizra_domain::inference::answer::{GenerationEndEvent, ServerError};
use bizra_domain::inference::task::{EmbedOrRerankInput, EncoderOutputVector};
use serde::Deserialize;
use serde_json::Value;

/// Maximum inputs per embedding or rerank request, so that the response stays within `RESPONSE_BYTES_MAX` at 8,192 dimensions.
const BATCH_INPUTS: usize = 64;

/// Splits the inputs of an embedding or rerank task into batches, calls `send` for each and joins the results. `send`
/// returns the response and whether it truncated an input.
///
/// Parses the responses of OpenAI's `/embeddings`, Cohere's `/rerank` and Ollama's `/api/embed`. Embeddings are
/// L2-normalized.
pub(crate) async fn run_in_batches<'t, F>(
    task: &'t EmbedOrRerankInput,
    send: impl Fn(&'t [String]) -> F,
) -> Result<GenerationEndEvent, ServerError>
where
    F: Future<Output = Result<(Value, bool), ServerError>>,
{
    let (mut vectors, mut tokens, mut is_truncated) = (Vec::new(), Some(0_usize), false);
    let mut model = None;
    for inputs in task.inputs.chunks(BATCH_INPUTS) {
        let (response, is_batch_truncated) = send(inputs).await?;
        let counts = [
            &response["usage"]["prompt_tokens"],
            &response["usage"]["total_tokens"],
            &response["prompt_eval_count"],
        ];
        let count = counts
            .into_iter()
            .find_map(Value::as_u64)
            .and_then(|count| usize::try_from(count).ok());
        tokens = tokens.zip(count).map(|(total, batch_tokens)| total.saturating_add(batch_tokens));
        is_truncated |= is_batch_truncated;
        model = response["model"].as_str().map(str::to_owned);
        let batch =
            parse_embeddings_or_scores(&response).filter(|batch| batch.len() == inputs.len());
        vectors.extend(batch.ok_or_else(|| {
            ServerError::InvalidResponse(
                "the server did not return exactly one result per input text".to_owned(),
            )
        })?);
    }
    task.check_vectors(&vectors).map_err(ServerError::InvalidResponse)?;
    if task.query.is_none() {
        vectors = vectors.into_iter().map(EncoderOutputVector::normalized).collect();
    }
    Ok(GenerationEndEvent {
        model,
        ..GenerationEndEvent::from_vectors(vectors, tokens, is_truncated)
    })
}

/// Extracts the results in input order: a `[dim]` embedding or a `[1]` rerank score per input.
fn parse_embeddings_or_scores(response: &Value) -> Option<Vec<EncoderOutputVector>> {
    let parse_vector = |value: &Value| Vec::deserialize(value).ok().map(EncoderOutputVector);
    if let Some(rows) = response["embeddings"].as_array() {
        return rows.iter().map(parse_vector).collect();
    }
    let rows = response["data"].as_array().or(response["results"].as_array())?;
    let mut ordered = vec![None; rows.len()];
    for (position, row) in rows.iter().enumerate() {
        let score = row["relevance_score"].as_f64().or(row["score"].as_f64());
        let index =
            row["index"].as_u64().map_or(Some(position), |index| usize::try_from(index).ok())?;
        *ordered.get_mut(index)? = score
            .map(|score| EncoderOutputVector(vec![score as f32]))
            .or_else(|| parse_vector(&row["embedding"]));
    }
    ordered.into_iter().collect()
}

//! Reconstructs the model input (a `Question`) from a saved request body of any supported API, using that API's own
//! parser.

use std::io::{self, Write};

use bizra_api::memory::{MemoryPassage, RetrievedContext};
use bizra_domain::inference::request::RequestLimits;
use bizra_domain::pattern::sources::insert_retrieved_passages;
use bizra_domain::preference::append_preferences;
use bizra_domain::rate::ClientIdentity;
use bizra_proof::question::Question;
use bizra_protocol::Api;
use hyper::header::{HeaderMap, HeaderValue};

use serde::Deserialize;
use serde_json::{Value, json};

use crate::adapters::extract::FileReader;
use crate::http::documents::ExtractedPdfTexts;
use crate::http::error::ApiError;
use crate::http::{anthropic, forward, inference, infill, ollama, openai};

/// Reconstructs the model input (messages, tools and output format) from a saved API request, so that the caller can
/// compare it with the prompt hash in a signed envelope.
///
/// The API format of `body` is unknown, so this returns one candidate per format that parses. `response` is the node's
/// response to the request, and supplies any preferences and retrieved passages that the node added. Each candidate
/// has all extra parameters; see [`Question::with_signed_extra`].
///
/// # Errors
/// If `body` is valid in no API format: the parse error of the likeliest format.
pub(super) async fn reconstruct_model_inputs(
    body: &Value,
    response: &Value,
    reader: &FileReader,
    client: ClientIdentity,
) -> Result<Vec<Question>, ApiError> {
    let documents = ExtractedPdfTexts::extract_from_body(body, reader, client).await;
    // Pose as Claude Code, for which the Anthropic parser is the most permissive.
    let headers =
        HeaderMap::from_iter([(anthropic::X_CLAUDE_CODE_SESSION_ID, HeaderValue::from_static(""))]);
    let mut candidates = if body.get("messages").is_some() {
        vec![
            openai::parse_chat_request(body, &documents),
            anthropic::parse_request(body, &headers, &documents),
            ollama::parse_chat_or_generate_request(body.clone()),
        ]
    } else if body.get("input").is_some() {
        vec![openai::responses::parse_request(body, &documents)]
    } else if body.get("input_prefix").is_some() {
        vec![infill::parse_request(body)]
    } else {
        vec![
            inference::parse_request(body),
            openai::parse_completion_request(body.clone()).map(|it| it.0),
            ollama::parse_chat_or_generate_request(body.clone()),
        ]
    };
    // A request that was forwarded is signed with the hash of its body, and perhaps only in outline.
    let mut request_sha256 = None;
    for api in [Api::Chat, Api::Responses, Api::Messages] {
        if body.get(api.conversation_field()).is_some() {
            let (original, outline) = forward::read_outline(api, body.clone());
            request_sha256 = Some(original.sha256().to_owned());
            candidates.extend(outline.map(Ok));
        }
    }
    let metadata = response.get("bizra").unwrap_or(response);
    let preferences = metadata["preferences"]["text"].as_str();
    let memory = RetrievedContext::deserialize(&metadata["memory"]).unwrap_or_default();
    let sources: Vec<_> =
        memory.sources.into_iter().filter_map(MemoryPassage::into_retrieved_passage).collect();
    let limits = RequestLimits { prompt_chars_max: usize::MAX, ..RequestLimits::default() };
    let (mut questions, mut first_error) = (Vec::new(), None);
    for parsed in candidates {
        match parsed.and_then(|it| Ok(it.raw.validate(&limits)?)) {
            Ok(mut request) => {
                let system =
                    append_preferences(request.task.system().map(str::to_owned), preferences);
                request.task_mut().set_system(system);
                insert_retrieved_passages(&mut request, &sources);
                questions.push(request.to_question());
                questions.extend((request.omit_images() > 0).then(|| request.to_question()));
            }
            Err(error) => _ = first_error.get_or_insert(error),
        }
    }
    let to_forwarded =
        |it: &Question| Question { request_sha256: request_sha256.clone(), ..it.clone() };
    questions.extend(questions.iter().map(to_forwarded).collect::<Vec<_>>());
    questions.dedup();
    first_error.filter(|_| questions.is_empty()).map_or(Ok(questions), Err)
}

/// Reconstructs the possible model inputs of a saved API request, and prints them as JSON. The CLI runs this in a
/// subprocess to verify a prompt hash, because the CLI cannot parse API requests itself.
///
/// Reads `[request, response]` from standard input, and writes `{"Ok": [question, ...]}` or `{"Err": message}`.
///
/// # Errors
/// If the input is not such a pair, or the output cannot be written.
pub fn print_reconstructed_model_inputs() -> io::Result<()> {
    let (body, response) = serde_json::from_reader::<_, (Value, Value)>(io::stdin().lock())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let questions = runtime.block_on(reconstruct_model_inputs(
        &body,
        &response,
        &FileReader::default(),
        ClientIdentity::Anonymous,
    ));
    let questions = questions
        .map_err(|error| error.to_json("")["error"].as_str().unwrap_or_default().to_owned());
    writeln!(io::stdout(), "{}", json!(questions))
}

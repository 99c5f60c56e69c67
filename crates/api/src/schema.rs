//! Shared OpenAPI schemas of single values: hex strings, numbers, timestamps and enumerations.
//!
//! Limits are imported from the code that enforces them.

use std::borrow::Cow;

use bizra_domain::fault::InjectableFault;
use bizra_domain::federation::EMBEDDING_VALUE_MAX;
use bizra_domain::inference::request::{
    LOGIT_BIASES_MAX, REASONING_EFFORTS, STOP_CHARS_MAX, STOP_STRINGS_MAX,
};
use bizra_domain::inference::task::INPUTS_MAX;
use bizra_domain::inference::{FinishReason, Tier};
use bizra_domain::pattern::{SOURCE_CHARS_MAX, TAG_CHARS_MAX};
use bizra_domain::preference::{PreferenceKind, PreferenceProfileChange, SUBJECT_CHARS_MAX};
use bizra_proof::identity::LABEL_CHARS_MAX;
use bizra_proof::json::INTEGER_MAX;
use bizra_proof::reject::RejectCode;
use serde_json::{Value, json};
use utoipa::openapi::schema::{
    AdditionalProperties, AnyOfBuilder, Schema, SchemaFormat, SchemaType, Type,
};
use utoipa::openapi::{ArrayBuilder, KnownFormat, ObjectBuilder, Ref, RefOr};
use utoipa::{PartialSchema, ToSchema};

use crate::actors::ActorState;

/// Declares marker types for use in `#[schema(value_type = ...)]`. The doc comment becomes the schema description.
#[macro_export]
macro_rules! value_schemas {
    ($vis:vis, $($(#[doc = $doc:literal])+ $name:ident: $form:expr;)+) => {$(
        $(#[doc = $doc])+
        #[derive(Debug)]
        $vis enum $name {}

        impl utoipa::PartialSchema for $name {
            fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
                let form: utoipa::openapi::ObjectBuilder = $form;
                form.description(Some(concat!($($doc),+).trim())).build().into()
            }
        }

        impl utoipa::ToSchema for $name {
            fn name() -> std::borrow::Cow<'static, str> {
                std::borrow::Cow::Borrowed(stringify!($name))
            }
        }
    )+};
}

value_schemas! {
    pub,
    /// Id of a node: the first 16 bytes of its public key, 32 lower-case hex digits.
    NodeIdHex: hex_string_schema(16, "2152f8d19b791d24453242e15f2eab6c");
    /// Ed25519 public key, 64 lower-case hex digits.
    PublicKeyHex:
        hex_string_schema(32, "2152f8d19b791d24453242e15f2eab6cb7cffa7b6a5ed30097960e069881db12");
    /// Ed25519 signature, 128 lower-case hex digits.
    SignatureHex: hex_string_schema(64, &"5d".repeat(64));
    /// BLAKE3 digest with a domain tag, 64 lower-case hex digits.
    DigestHex: hex_string_schema(32, "79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664");
    /// Id of an envelope: pci_ and 32 random lower-case hex digits.
    EnvelopeIdText: string_schema()
        .pattern(Some("^pci_[0-9a-f]{32}$"))
        .examples(["pci_79b5562e8fe654f94078b112e8a98ba7"]);
    /// Path of a transparency log tile or entry bundle (C2SP tlog-tiles).
    LogTilePath: string_schema()
        .pattern(Some("^([0-7]|entries)/(x[0-9]{3}/){0,5}[0-9]{3}(\\.p/[1-9][0-9]{0,2})?$"))
        .examples(["0/000.p/1", "entries/x001/234"]);
    /// Id of a proposal: prop_ and its content digest as 64 lower-case hex digits.
    ProposalIdText: string_schema()
        .pattern(Some("^prop_[0-9a-f]{64}$"))
        .examples(["prop_79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664"]);
    /// Id of a pattern: pat_ and its content digest as 32 lower-case hex digits.
    PatternIdText: string_schema()
        .pattern(Some("^pat_[0-9a-f]{32}$"))
        .examples(["pat_79b5562e8fe654f94078b112e8a98ba7"]);
    /// Topic tag of a pattern.
    TagText: string_schema()
        .min_length(Some(1))
        .max_length(Some(TAG_CHARS_MAX))
        .pattern(Some(NO_CONTROL_CHARS_REGEX))
        .examples(["style"]);
    /// Name of the source that reported a pattern, such as a node id.
    SourceText: string_schema()
        .pattern(Some(format!("^[A-Za-z0-9._:-]{{1,{SOURCE_CHARS_MAX}}}$")))
        .examples(["laptop"]);
    /// Cosine similarity of two embeddings, -1 to 1.
    SimilarityNumber: number_schema().minimum(Some(-1.0)).maximum(Some(1.0)).examples([json!(0.93)]);
    /// Outcome of storing a pattern (a short text with an embedding): `new`, `known` (already submitted by the same
    /// source), `merged` (already submitted by another source) or `refused` (no capacity; in batches only).
    LessonOutcomeName: string_enum_schema(["new", "known", "merged", "refused"]);
    /// Status of a pattern that was proposed for a consensus vote.
    ProposalStatusName: string_enum_schema(["pending", "committed", "rejected", "expired"]);
    /// Component of an embedding vector.
    EmbeddingNumber: number_schema()
        .minimum(Some(-EMBEDDING_VALUE_MAX))
        .maximum(Some(EMBEDDING_VALUE_MAX))
        .examples([json!(0.25)]);
    /// A time in UTC (RFC 3339).
    TimeText: string_schema()
        .format(Some(SchemaFormat::KnownFormat(KnownFormat::DateTime)))
        .examples(["2026-01-31T12:00:00.000Z"]);
    /// Machine-readable code for why a gate or an envelope verification rejected its input.
    RejectCodeName: string_enum_schema(
        RejectCode::ALL.into_iter().filter(|it| *it != RejectCode::Success).map(RejectCode::as_str),
    );
    /// Tier in which a model runs: in this node, on a separate model server, or on other nodes.
    TierName: string_enum_schema([Tier::Edge, Tier::Local, Tier::Pool].map(Tier::as_str));
    /// Reasoning effort for reasoning models.
    EffortName: string_enum_schema(REASONING_EFFORTS);
    /// Logit biases by token ID.
    LogitBiases: ObjectBuilder::new()
        .property_names(Some(Schema::from(string_schema().pattern(Some("^(0|[1-9][0-9]{0,8})$")))))
        .additional_properties(Some(number_schema().minimum(Some(-100)).maximum(Some(100))))
        .max_properties(Some(LOGIT_BIASES_MAX))
        .examples([json!({ "50256": -100 })]);
    /// Maximum tokens to generate; must not be 0. A negative or too large value means as many as fit in the context
    /// window.
    MaxTokens: integer_schema()
        .minimum(Some(-INTEGER_MAX))
        .maximum(Some(INTEGER_MAX))
        .extensions(Some([("x-not", json!({ "const": 0 }))].into_iter().collect()))
        .examples([16]);
    /// Reason why generation stopped: end of text or a stop sequence, a length or time limit, pending tool calls, or a
    /// provider's safety filter.
    FinishReasonName: string_enum_schema(
        [
            FinishReason::Stop,
            FinishReason::Length,
            FinishReason::Timeout,
            FinishReason::ToolCalls,
            FinishReason::ContentFilter,
        ]
        .map(FinishReason::as_str),
    );
    /// State of an actor.
    ActorStateName: string_enum_schema(
        [
            ActorState::Running, ActorState::Overdue,
            ActorState::Waiting,
            ActorState::Starting,
            ActorState::Stopping,
            ActorState::Restarting,
            ActorState::Failed,
            ActorState::Stopped,
        ]
        .map(ActorState::as_str),
    );
    /// Kind of fault to inject into an actor.
    FaultName: string_enum_schema(InjectableFault::ALL.map(InjectableFault::as_str));
    /// Client-chosen name of the user (a person or program) that preferences are stored for.
    SubjectText: string_schema()
        .pattern(Some(format!("^[A-Za-z0-9][A-Za-z0-9._-]{{0,{}}}$", SUBJECT_CHARS_MAX - 1)))
        .examples(["ann"]);
    /// Type of a preference.
    PreferenceTypeName: string_enum_schema(PreferenceKind::ALL.map(PreferenceKind::as_str));
    /// Effect of recording a user's choice: the chosen preference value was added, confirmed, activated, or activated
    /// in place of another.
    PreferenceEffectName: string_enum_schema(
        [PreferenceProfileChange::New, PreferenceProfileChange::Confirmed, PreferenceProfileChange::Activated, PreferenceProfileChange::Switched].map(PreferenceProfileChange::as_str),
    );
    /// Owner-chosen label of a signing key, without control characters.
    LabelText: string_schema()
        .min_length(Some(1))
        .max_length(Some(LABEL_CHARS_MAX))
        .pattern(Some(NO_CONTROL_CHARS_REGEX))
        .examples(["laptop"]);
    /// Base64 with padding, the alphabet of RFC 4648, section 4.
    Base64Text: string_schema()
        .pattern(Some(BASE64_REGEX))
        .content_encoding("base64")
        .examples(["aGVsbG8="]);
    /// Request ID, supplied by the client or generated by the node.
    RequestIdText: string_schema()
        .pattern(Some(format!("^[A-Za-z0-9._-]{{1,{REQUEST_ID_CHARS_MAX}}}$")))
        .examples(["5f0c9a1e7b3d4c2890ab12cd34ef5678"]);
    /// Milliseconds since the Unix epoch.
    EpochMs: integer_schema().minimum(Some(0)).maximum(Some(INTEGER_MAX)).examples([1_767_225_600_123_u64]);
}

/// Maximum length of a request id, in characters.
pub const REQUEST_ID_CHARS_MAX: usize = 64;

/// Regex for a non-empty string without control characters (Unicode category Cc).
pub const NO_CONTROL_CHARS_REGEX: &str = "^[^\\u0000-\\u001f\\u007f-\\u009f]+$";

/// Regex for canonical base64: unused bits of the last group must be zero.
const BASE64_REGEX: &str =
    "^(?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$";

fn string_schema() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::String)
}

fn number_schema() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::Number)
}

fn integer_schema() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::Integer)
}

fn hex_string_schema(bytes: usize, example: &str) -> ObjectBuilder {
    let pattern = format!("^[0-9a-f]{{{}}}$", 2 * bytes);
    string_schema().pattern(Some(pattern)).examples([example])
}

/// Returns the schema of a string that is one of `names`.
pub fn string_enum_schema(names: impl IntoIterator<Item = &'static str>) -> ObjectBuilder {
    let names: Vec<&str> = names.into_iter().collect();
    let example: Vec<Value> = names.first().map(|name| json!(name)).into_iter().collect();
    string_schema().enum_values(Some(names)).examples(example)
}

/// Any I-JSON value (RFC 7493): unique object keys, integers exactly representable as doubles, no lone surrogates, and
/// a nesting depth of at most 64.
#[derive(Debug)]
pub enum AnyJson {}

impl PartialSchema for AnyJson {
    fn schema() -> RefOr<Schema> {
        let safe_number = number_schema().minimum(Some(-INTEGER_MAX)).maximum(Some(INTEGER_MAX));
        let self_ref = || Ref::from_schema_name(Self::name());
        AnyOfBuilder::new()
            .description(Some(
                "Any I-JSON value (RFC 7493): unique object keys, \
                 integers of magnitude at most 2^53 - 1, no lone \
                 surrogates, and a nesting depth of at most 64.",
            ))
            .item(ObjectBuilder::new().schema_type(Type::Null))
            .item(ObjectBuilder::new().schema_type(Type::Boolean))
            .item(safe_number)
            .item(string_schema())
            .item(ArrayBuilder::new().items(self_ref()))
            .item(
                ObjectBuilder::new()
                    .schema_type(Type::Object)
                    .additional_properties(Some(AdditionalProperties::RefOr(self_ref().into()))),
            )
            .examples([json!({ "answer": 42 })])
            .into()
    }
}

impl ToSchema for AnyJson {
    fn name() -> Cow<'static, str> {
        Cow::Borrowed("AnyJson")
    }
}

/// Unverified envelope. Any JSON is accepted, because verification decides whether it is an envelope.
#[derive(Debug)]
pub enum UnverifiedEnvelopeJson {}

impl PartialSchema for UnverifiedEnvelopeJson {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .schema_type(SchemaType::AnyValue)
            .description(Some(
                "An unverified envelope, or a response that contains one under \
                 `envelope` or `bizra.envelope`. Any \
                 JSON is accepted, because verification decides whether it is an envelope.",
            ))
            .examples([json!({ "envelope": { "version": "2.0" } })])
            .build()
            .into()
    }
}

impl ToSchema for UnverifiedEnvelopeJson {
    fn name() -> Cow<'static, str> {
        Cow::Borrowed("Anything")
    }
}

/// One stop sequence or a list of them. Empty strings are ignored.
#[derive(Debug)]
pub enum StopSequencesSchema {}

impl PartialSchema for StopSequencesSchema {
    fn schema() -> RefOr<Schema> {
        let item_schema = || string_schema().max_length(Some(STOP_CHARS_MAX));
        AnyOfBuilder::new()
            .description(Some("One stop sequence or a list of them. Empty strings are ignored."))
            .item(item_schema())
            .item(ArrayBuilder::new().items(item_schema()).max_items(Some(STOP_STRINGS_MAX)))
            .examples([json!([".", "\n"])])
            .into()
    }
}

impl ToSchema for StopSequencesSchema {
    fn name() -> Cow<'static, str> {
        Cow::Borrowed("StopTexts")
    }
}

/// One text or a list of texts to embed.
#[derive(Debug)]
pub enum EmbeddingInput {}

impl PartialSchema for EmbeddingInput {
    fn schema() -> RefOr<Schema> {
        let item_schema = || string_schema().min_length(Some(1));
        AnyOfBuilder::new()
            .description(Some("One text or a list of texts."))
            .item(item_schema())
            .item(
                ArrayBuilder::new()
                    .items(item_schema())
                    .min_items(Some(1))
                    .max_items(Some(INPUTS_MAX)),
            )
            .examples([json!("ask before you act")])
            .into()
    }
}

impl ToSchema for EmbeddingInput {
    fn name() -> Cow<'static, str> {
        Cow::Borrowed("OpenAiEmbeddingInput")
    }
}

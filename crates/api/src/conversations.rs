//! Saved conversations of the web UI: `/api/v1/conversations`.

pub use bizra_domain::conversation::{ConversationContent, ConversationSummary, SavedMessage};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The saved conversations of the calling account.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "conversations": [] })))]
pub struct ConversationList {
    /// Conversations, most recently saved first.
    pub conversations: Vec<ConversationSummary>,
}

/// One revision of a conversation.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct SavedConversation {
    /// Revision number of the stored conversation. When saving, send the number of the revision to replace, or 0 to
    /// create the conversation.
    #[schema(maximum = 4_294_967_295_u32)]
    pub revision: u32,
    /// Title, messages and client state.
    pub content: ConversationContent,
}

/// Confirmation that a resumable chat completion is gone.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct DeleteStreamResponse {
    /// Whether the node still had it.
    pub deleted: bool,
}

//! Requests to the store actor. Other actors write directly to the store's queue; the HTTP layer, which has no access
//! to the store, sends these.

use std::sync::Arc;

use bizra_api::conversations::SavedConversation;
use bizra_domain::conversation::{ConversationError, ConversationSummary};

use crate::messages::requests::requests;

requests! {
    /// Requests for saved conversations. `owners` lists the ids of the accounts whose conversations the caller may
    /// access; see [`bizra_domain::ledger::ApiKeyRegistry::accessible_conversation_owners`]. Changes are persisted before the
    /// reply.
    StoreMsg {
        /// Lists the conversations that contain every word of `search`, most recently saved first.
        list_conversations => ListConversations { owners: Vec<String>, search: String } -> Result<Vec<ConversationSummary>, ConversationError>;
        /// Lists the conversations of a ledger account or storage id, even if no new ones may be saved.
        account_conversations => AccountConversations { account: String } -> Result<Vec<ConversationSummary>, ConversationError>;
        /// Returns the latest revision of a conversation.
        read_conversation => ReadConversation { owners: Vec<String>, id: String } -> Result<SavedConversation, ConversationError>;
        /// Creates a conversation, or replaces its latest revision.
        save_conversation => SaveConversation { owners: Vec<String>, id: String, conversation: Arc<SavedConversation> } -> Result<ConversationSummary, ConversationError>, once;
        /// Deletes a conversation.
        delete_conversation => DeleteConversation { owners: Vec<String>, id: String } -> Result<ConversationSummary, ConversationError>, once;
    }
}

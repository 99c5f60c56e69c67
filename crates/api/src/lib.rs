//! Request, response and event types of the node's native HTTP API, shared by the node, its clients and the OpenAPI
//! document. There is one module per resource.
//!
//! Unknown fields are ignored, so a client can read the responses of a newer node. The exceptions are an erase request
//! and the embedded policy and signed types of other crates, in which an ignored field would be unsafe.
//!
//! Signed documents, such as envelopes and certificates, stay JSON in a response, so that they can be verified exactly
//! as received. To read one, deserialize it into its type, such as [`envelope::Envelope`].
//!
//! ```
//! use bizra_api::identity::{SignRequest, SignatureVerdict};
//!
//! let request = SignRequest { message: Some("hello".to_owned()), ..SignRequest::default() };
//! assert_eq!(serde_json::to_value(&request)?["message"], "hello");
//!
//! let verdict: SignatureVerdict = serde_json::from_str(r#"{"valid":true,"added_later":1}"#)?;
//! assert!(verdict.valid);
//! # Ok::<(), serde_json::Error>(())
//! ```

pub mod actors;
pub mod agents;
pub mod backends;
pub mod chain;
pub mod config;
pub mod constitution;
pub mod conversations;
pub mod envelope;
pub mod error;
pub mod events;
pub mod federation;
pub mod findings;
pub mod gates;
pub mod health;
pub mod identity;
pub mod inference;
pub mod ledger;
pub mod memory;
pub mod models;
pub mod parameters;
pub mod patterns;
pub mod preferences;
pub mod replicas;
pub mod requests;
pub mod schema;
pub mod secrets;
pub mod status;
pub mod token;
pub mod ws;

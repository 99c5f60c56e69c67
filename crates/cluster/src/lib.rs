//! The state that replicas of one cluster share in PostgreSQL: accounts and their data, hashes of the owner's tokens,
//! budget leases, usage, and an archive of every replica's envelopes and transparency log. The schema is in `migrations`.
//!
//! # Example
//!
//! List the replicas of a cluster.
//!
//! ```
//! use bizra_cluster::{ConnectionSettings, DatabaseError};
//!
//! async fn replica_names(settings: &ConnectionSettings) -> Result<Vec<String>, DatabaseError> {
//!     let replicas = settings.connect().await?.list_replicas().await?;
//!     Ok(replicas.into_iter().map(|it| it.name).collect())
//! }
//!
//! let settings = ConnectionSettings::new("postgres://bizra:secret@localhost/bizra", None)?;
//! assert!(!format!("{settings:?}").contains("secret"));
//! # Ok::<(), DatabaseError>(())
//! ```
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

mod connection;
mod conversations;
mod database;
pub mod documents;
pub mod items;
mod operations;
mod preferences;
pub mod protocol;

pub use connection::{
    ConnectionSettings, DatabaseConnection, DatabaseError, NotificationChannel, ServerStatus,
};
pub use database::Database;

//! Private files and variables, whose values are kept from external backends.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Contents to take fingerprints of. The node stores nothing else of them.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({ "machine": "laptop", "sources": [{ "name": "/home/ann/shop/.env", "content": "DB_PW=Maple7River!29" }] })))]
pub struct RegisterSecretsRequest {
    /// Host name of the client, at most 255 bytes.
    #[serde(default)]
    pub machine: String,
    /// The files and variables. One that is registered already gains its new values.
    #[schema(max_items = 256)]
    pub sources: Vec<SecretContent>,
}

impl std::fmt::Debug for RegisterSecretsRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RegisterSecretsRequest").finish_non_exhaustive()
    }
}

/// The content of a private file or variable.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[expect(missing_debug_implementations, reason = "it holds secrets")]
pub struct SecretContent {
    /// Absolute path of a file, or `$` and the name of a variable.
    #[schema(min_length = 1, max_length = 1024)]
    pub name: String,
    /// Text of the file, or `NAME=value`; at most 256 KiB.
    pub content: String,
}

/// Selection of secrets to forget.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[schema(examples(json!({ "names": ["/home/ann/shop/.env"] })))]
pub struct ForgetSecretsRequest {
    /// Names of files and variables, on any machine.
    pub names: Vec<String>,
    /// Whether to forget the secrets that rules have found in requests.
    pub remembered: bool,
}

/// The secrets that the node knows of the caller's account.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "sources": [], "remembered": 2, "remembered_exposed_to": [], "rejected": [], "warnings": [] })))]
pub struct SecretList {
    /// The private files and variables, by machine and name.
    pub sources: Vec<SecretSourceStatus>,
    /// Number of fingerprints of secrets that rules have found in requests.
    pub remembered: usize,
    /// Hosts that got one of those secrets before a rule found it.
    pub remembered_exposed_to: Vec<String>,
    /// For each source of this request that was not registered, the reason.
    pub rejected: Vec<String>,
    /// Reasons why this node protects less than the list suggests.
    pub warnings: Vec<String>,
}

/// A registered file or variable.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct SecretSourceStatus {
    /// Absolute path of a file, or `$` and the name of a variable.
    pub name: String,
    /// Host name of the client that registered it.
    pub machine: String,
    /// Number of lines that have something to protect.
    pub lines: usize,
    /// Number of those whose secret could be a word, so that it is recognized only beside its name.
    pub weak_lines: usize,
    /// Number of stored fingerprints.
    pub fingerprints: usize,
    /// Time of the last change, in Unix milliseconds.
    pub updated_ms: i64,
    /// Whether the node itself reads the file again when it changes. Otherwise a client has to.
    pub followed: bool,
    /// Hosts that got one of its values before it was registered. Such a value should be rotated.
    pub exposed_to: Vec<String>,
}

//! Command errors and their exit codes.

use std::path::PathBuf;
use std::sync::Arc;

use bizra_config::ConfigError;
use bizra_models::ModelStoreError;
use bizra_os::private_file::PrivateFileError;
use bizra_store::StoreError;
use bizra_store::keystore::KeystoreError;
use bizra_store::lock::LockError;
use bizra_store::passphrase_file::PassphraseFileError;
use bizra_store::token_file::TokenError;
use serde_json::{Value, json};

use crate::printable;

/// Exit code after an interrupt, by shell convention (128 + SIGINT).
pub const EXIT_INTERRUPTED: u8 = 130;

/// Error of a CLI command.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// No node is reachable at the URL.
    #[error(
        "cannot reach a node at {url} ({reason}); start one with bizra serve, or select another with --url"
    )]
    Unreachable {
        /// URL that was tried.
        url: String,
        /// Connection error.
        reason: String,
    },
    /// No node is running on the given data directory.
    #[error(
        "no node runs on {dir}; start one with: bizra serve --data-dir {dir}; or select another with --url",
        dir = .0.display()
    )]
    NotRunning(PathBuf),
    /// The node's TLS certificate is not trusted.
    #[error(
        "the certificate of {url} is not trusted: {reason}; if you trust this certificate, pass it or its \
         issuing CA with --ca FILE"
    )]
    UntrustedCertificate {
        /// URL of the node.
        url: String,
        /// Certificate validation error.
        reason: String,
    },
    /// The node returned an error response.
    #[error("{}", format_error_response(*status, body))]
    ErrorResponse {
        /// The HTTP status.
        status: u16,
        /// JSON response body.
        body: Value,
    },
    /// A streamed answer ended with an error.
    #[error("the answer was interrupted: {}", error_body_message(body))]
    StreamInterrupted {
        /// Error body sent by the node.
        body: Value,
    },
    /// A check that the command made itself failed.
    #[error("{}", error_body_message(body))]
    Failed {
        /// `error` and `code`, as in a response of the node.
        body: Value,
    },
    /// An upload ended with an error event.
    #[error("{}", error_body_message(body))]
    UploadFailed {
        /// Error body sent by the node.
        body: Value,
    },
    /// The server's response is not a valid response of the node's API.
    #[error("unexpected response from {url}: {reason}")]
    UnexpectedResponse {
        /// URL that was requested.
        url: String,
        /// Explanation of why the node's response is invalid.
        reason: String,
    },
    /// The API token does not exist.
    #[error(
        "{0}; the node creates the API token when it first starts; select its directory with --data-dir"
    )]
    NoToken(TokenError),
    /// The API token cannot be read, or its file is insecure.
    #[error("cannot load the API token: {0}")]
    Token(Arc<TokenError>),
    /// The configuration cannot be read.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The command's arguments or input are invalid.
    #[error("{0}")]
    Usage(String),
    /// The data directory is locked by another process.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The data directory is locked, but no node is reachable at the URL.
    #[error("{lock}; no node is reachable at {url}, so pass the node's address with --url")]
    LockedAndUnreachable {
        /// Lock error, which names the holder.
        lock: LockError,
        /// URL that was tried.
        url: String,
    },
    /// The keystore could not be used.
    #[error(transparent)]
    Keystore(Box<KeystoreError>),
    /// A file that only its owner may read could not be read or written.
    #[error(transparent)]
    File(#[from] PrivateFileError),
    /// The passphrase file cannot be read or is invalid.
    #[error("cannot load the passphrase: {0}")]
    Passphrase(#[from] PassphraseFileError),
    /// A model could not be downloaded or stored.
    #[error(transparent)]
    Models(Box<ModelStoreError>),
    /// The store could not be copied or opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Output could not be written.
    #[error(transparent)]
    Output(#[from] std::io::Error),
}

impl From<ModelStoreError> for CliError {
    fn from(error: ModelStoreError) -> Self {
        Self::Models(Box::new(error))
    }
}

impl CliError {
    /// Returns the exit code: 1 for a failure, 2 for invalid usage, 3 if no node is reachable.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Unreachable { .. } | Self::NotRunning(_) => 3,
            Self::Usage(_) | Self::Config(_) | Self::Passphrase(_) => 2,
            Self::Keystore(error) if error.is_passphrase_error() => 2,
            Self::Lock(_)
            | Self::LockedAndUnreachable { .. }
            | Self::Keystore(_)
            | Self::File(_) => 1,
            Self::ErrorResponse { .. } | Self::UnexpectedResponse { .. } | Self::Output(_) => 1,
            Self::NoToken(_) | Self::Token(_) => 1,
            Self::UntrustedCertificate { .. }
            | Self::StreamInterrupted { .. }
            | Self::Failed { .. }
            | Self::UploadFailed { .. } => 1,
            Self::Models(_) | Self::Store(_) => 1,
        }
    }

    /// Returns the machine-readable error code.
    pub fn code(&self) -> &str {
        match self {
            Self::ErrorResponse { body, .. }
            | Self::StreamInterrupted { body }
            | Self::Failed { body }
            | Self::UploadFailed { body } => body["code"].as_str().unwrap_or("REFUSED"),
            Self::Models(_) => "MODELS_FAILED",
            Self::Store(_) => "STORE",
            Self::Unreachable { .. } | Self::NotRunning(_) => "NO_NODE",
            Self::UntrustedCertificate { .. } => "CERTIFICATE_NOT_TRUSTED",
            Self::UnexpectedResponse { .. } => "NO_ANSWER_OF_A_NODE",
            Self::NoToken(_) | Self::Token(_) => "NO_TOKEN",
            Self::Config(_) => "WRONG_CONFIGURATION",
            Self::Usage(_) => "WRONG_USAGE",
            Self::Lock(_) | Self::LockedAndUnreachable { .. } => "DATA_DIR_IN_USE",
            Self::Keystore(_) => "KEYSTORE",
            Self::Passphrase(_) => "PASSPHRASE",
            Self::File(_) | Self::Output(_) => "FILE",
        }
    }

    /// Returns the message for a terminal, with control characters escaped.
    pub fn to_text(&self) -> String {
        printable::escape_multiline_text(&self.to_string())
    }

    /// Returns the error as JSON: the node's own error body, or an object with `error` and `code`.
    pub fn to_json(&self) -> Value {
        match self {
            Self::ErrorResponse { body, .. }
            | Self::StreamInterrupted { body }
            | Self::UploadFailed { body } => body.clone(),
            error => json!({ "error": error.to_string(), "code": error.code() }),
        }
    }
}

/// Formats the node's error response as one line.
fn format_error_response(status: u16, body: &Value) -> String {
    let code = body["code"].as_str().map(|code| printable::escape_line(code) + ", ");
    format!("{} ({}HTTP {status})", error_body_message(body), code.unwrap_or_default())
}

fn error_body_message(body: &Value) -> String {
    let escaped_field =
        |key: &str| body.get(key).and_then(Value::as_str).map(printable::escape_line);
    let line = escaped_field("error").unwrap_or_else(|| "the node gave no reason".to_owned());
    // A JSON path into a request body that the CLI built means nothing to the user.
    let is_top_level_json_path = |details: &String| {
        details.strip_prefix("$.").is_some_and(|name| !name.contains(['.', '[']))
    };
    match escaped_field("details").filter(|details| !is_top_level_json_path(details)) {
        Some(details) => format!("{line}: {details}"),
        None => line,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_response_is_shown_with_its_code() {
        let body = json!({"error": "no", "code": "CHAOS_DISABLED", "details": "set it"});
        assert_eq!(format_error_response(403, &body), "no: set it (CHAOS_DISABLED, HTTP 403)");
        assert_eq!(format_error_response(500, &json!([])), "the node gave no reason (HTTP 500)");
        let hostile = json!({"error": "\u{1b}[2J", "code": "\n\u{9b}"});
        assert_eq!(format_error_response(400, &hostile), "\\u{1b}[2J (\\n\\u{9b}, HTTP 400)");
    }

    #[test]
    fn json_errors_have_a_code() {
        let error = CliError::Usage("x".to_owned());
        assert_eq!(error.to_json(), json!({ "error": "x", "code": "WRONG_USAGE" }));
        let body = json!({ "error": "no", "code": "UNKNOWN_TIER", "request_id": "1" });
        assert_eq!(CliError::ErrorResponse { status: 400, body: body.clone() }.to_json(), body);
    }
}

//! The `[inference.redaction]` section: handling of secrets in requests to external backends.

use std::path::PathBuf;

use bizra_gates::harm::HarmKind;
use bizra_gates::harm::rules::SecretRuleSet;
use bizra_gates::redaction::Redactor;
use bizra_os::private_file;
use serde::{Deserialize, Serialize};

use super::empty_is_none;

/// Maximum size of the file that lists literal secrets to redact, in bytes.
const LITERALS_BYTES_MAX: usize = 1 << 20;

const PERSONAL_DATA_KINDS: [HarmKind; 5] =
    [HarmKind::Card, HarmKind::Iban, HarmKind::NationalId, HarmKind::Email, HarmKind::Phone];

/// Tools of Claude Code, Codex and OpenCode that only read or write local files.
const FILE_TOOLS: [&str; 17] = [
    "Edit",
    "MultiEdit",
    "NotebookEdit",
    "Write",
    "Read",
    "Glob",
    "Grep",
    "LS",
    "apply_patch",
    "view_image",
    "edit",
    "multiedit",
    "write",
    "read",
    "glob",
    "grep",
    "list",
];

/// Settings for redacting secrets in requests to external backends (`[inference.redaction]`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RedactionConfig {
    /// Action for a request that contains a secret.
    pub mode: RedactionMode,
    /// Kinds of personal data that count as secrets: `card`, `iban`, `national-id`, `email`, `phone`.
    pub personal: Vec<String>,
    /// Additional regular expressions that detect secrets. The secret is the first matching group, or else the whole
    /// match.
    pub patterns: Vec<String>,
    /// Additional rule files in gitleaks format.
    pub rule_files: Vec<PathBuf>,
    /// File with one literal secret per line, not readable by other users; `None` (an empty string) if there is none.
    #[serde(with = "empty_is_none")]
    pub literals_file: Option<PathBuf>,
    /// Values that are never redacted, such as a development password.
    pub allow: Vec<String>,
    /// Tools whose call arguments get the real secrets back in place of redaction placeholders; `*` is every tool.
    pub restore_tools: Vec<String>,
}

/// Action for a request to an external backend that contains a secret.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RedactionMode {
    /// Send the request with placeholders, which are restored in the answer.
    #[default]
    Redact,
    /// Fail the request instead of sending it.
    Refuse,
    /// Send the request unchanged, without scanning it.
    Allow,
}

impl RedactionMode {
    /// Name of the mode in the configuration and in envelopes.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Redact => "redact",
            Self::Refuse => "refuse",
            Self::Allow => "allow",
        }
    }
}

impl Default for RedactionConfig {
    fn default() -> Self {
        Self {
            mode: RedactionMode::default(),
            personal: PERSONAL_DATA_KINDS[..3].iter().map(|it| it.as_str().to_owned()).collect(),
            patterns: Vec::new(),
            rule_files: Vec::new(),
            literals_file: None,
            allow: Vec::new(),
            restore_tools: FILE_TOOLS.map(String::from).into(),
        }
    }
}

impl RedactionConfig {
    /// Builds the configured redactor, which replaces secrets by placeholders derived from a hash keyed with
    /// `placeholder_hash_key`. Reads the rule and literals files.
    ///
    /// # Errors
    /// A message that names the invalid setting and the reason.
    pub fn redactor(&self, placeholder_hash_key: [u8; 32]) -> Result<Redactor, String> {
        let setting_error = |name: &str, reason: &dyn std::fmt::Display| {
            format!("inference.redaction.{name}: {reason}")
        };
        let mut redactor = Redactor::new(placeholder_hash_key);
        redactor.allowed.clone_from(&self.allow);
        for name in &self.personal {
            let unknown_kind_error = || {
                setting_error(
                    "personal",
                    &format!(
                        "{name:?} is not one of {}",
                        PERSONAL_DATA_KINDS.map(HarmKind::as_str).join(", ")
                    ),
                )
            };
            redactor.personal.push(
                PERSONAL_DATA_KINDS
                    .into_iter()
                    .find(|it| it.as_str() == name)
                    .ok_or_else(unknown_kind_error)?,
            );
        }
        redactor.rules.push(
            SecretRuleSet::from_patterns(&self.patterns)
                .map_err(|error| setting_error("patterns", &error))?
                .into(),
        );
        for path in &self.rule_files {
            let rules = std::fs::read_to_string(path)
                .map_err(|error| error.to_string())
                .and_then(|text| SecretRuleSet::parse(&text));
            redactor.rules.push(
                rules
                    .map_err(|error| {
                        setting_error("rule_files", &format!("{}: {error}", path.display()))
                    })?
                    .into(),
            );
        }
        if let Some(path) = &self.literals_file {
            let bytes = private_file::read(path, LITERALS_BYTES_MAX)
                .map_err(|error| setting_error("literals_file", &error))?;
            let text = String::from_utf8_lossy(&bytes);
            redactor.literals = text
                .lines()
                .map(str::trim)
                .filter(|it| !it.is_empty())
                .map(str::to_owned)
                .collect();
        }
        Ok(redactor)
    }
}

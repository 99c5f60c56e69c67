//! `bizra preferences`: manages the answer preferences that a node has learned for each subject (user).

use bizra_domain::preference::PreferenceKind;
use bizra_terminal::error::CliError;
use bizra_terminal::printable;
use clap::Subcommand;
use clap::builder::PossibleValuesParser;
use serde_json::{Value, json};

use crate::client::NodeConnectionOptions;
use crate::commands::{CommandOutputStreams, json_object_omitting_none};
use crate::show;

#[derive(Debug, Subcommand)]
pub(super) enum PreferencesCommand {
    /// Record that a subject (user) chose a value for a preference; six consecutive observations activate the
    /// preference
    Observe {
        /// Subject (user) name: letters, digits, . _ -
        subject: String,
        /// Preference type
        #[arg(value_name = "TYPE", value_parser = preference_type_parser())]
        kind: String,
        /// Chosen value; for types with a fixed vocabulary, an invalid value lists the allowed ones
        value: String,
        /// The name of a custom preference
        #[arg(long)]
        key: Option<String>,
    },
    /// List the preferences of one subject (user), or all subjects
    List {
        /// Subject (user) whose preferences to list
        subject: Option<String>,
        /// Maximum number of subjects (users) to list, up to 100
        #[arg(long, value_name = "N", default_value_t = 50, conflicts_with = "subject")]
        limit: u32,
        /// Pagination cursor: the last subject (user) of the previous page
        #[arg(long, value_name = "SUBJECT", conflicts_with = "subject")]
        after: Option<String>,
    },
    /// Delete the preferences of a subject (user)
    Forget {
        /// Subject (user) name
        subject: String,
        /// Only preferences of this type
        #[arg(long = "type", value_name = "TYPE", value_parser = preference_type_parser())]
        kind: Option<String>,
        /// Only the custom preference of this name
        #[arg(long, requires = "kind")]
        key: Option<String>,
    },
    /// Print the system prompt that a model would receive with the preferences of a subject (user) applied
    Apply {
        /// Subject (user) name
        subject: String,
        /// Base system prompt, placed before the preferences
        #[arg(long, value_name = "TEXT")]
        system: Option<String>,
    },
}

fn preference_type_parser() -> PossibleValuesParser {
    PossibleValuesParser::new(PreferenceKind::ALL.map(PreferenceKind::as_str))
}

/// Runs a `bizra preferences` subcommand and returns the exit code.
///
/// # Errors
/// Fails if the node is unreachable or rejects the request.
pub(super) async fn run_preferences_command(
    command: PreferencesCommand,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let client = target.client()?;
    match command {
        PreferencesCommand::Observe { subject, kind, value, key } => {
            let body = json_object_omitting_none([
                ("subject", Some(json!(subject))),
                ("type", Some(json!(kind))),
                ("key", key.map(Value::from)),
                ("value", Some(json!(value))),
            ]);
            let observed = client.post(&["preferences", "observe"], &body).await?;
            output.print(&observed, show::format_key_value_lines)
        }
        PreferencesCommand::List { subject: Some(subject), .. } => {
            let known = client.get(&["preferences", "of", &subject]).await?;
            output.print(&known, format_preference_table)
        }
        PreferencesCommand::List { subject: None, limit, after } => {
            let mut query = vec![("limit", limit.to_string())];
            query.extend(after.map(|after| ("after", after)));
            let page = client.get_with_query(&["preferences"], &query).await?;
            output.print(&page, format_preference_subjects)
        }
        PreferencesCommand::Forget { subject, kind, key } => {
            let body = json_object_omitting_none([
                ("subject", Some(json!(subject))),
                ("type", kind.map(Value::from)),
                ("key", key.map(Value::from)),
            ]);
            let forgotten = client.post(&["preferences", "forget"], &body).await?;
            output.print(&forgotten, show::format_key_value_lines)
        }
        PreferencesCommand::Apply { subject, system } => {
            let body = json!({ "subject": subject, "system": system });
            let shown = client.post(&["preferences", "apply"], &body).await?;
            if shown["text"].is_null() && !output.is_json {
                let text = "bizra: this subject has no active preferences";
                writeln!(output.errors, "{text}")?;
            }
            output.print(&shown, format_system_prompt)
        }
    }
}

fn format_system_prompt(answer: &Value) -> String {
    answer["system"]
        .as_str()
        .map(|it| printable::escape_multiline_text(it) + "\n")
        .unwrap_or_default()
}

fn format_preference_table(response: &Value) -> String {
    let header = ["TYPE", "KEY", "VALUE", "CONFIDENCE", "OBSERVED", "ACTIVE", "LAST"];
    let keys = ["type", "key", "value", "confidence", "observations", "active", "observed_at"];
    show::format_json_array_as_table(&response["preferences"], &header, &keys)
}

fn format_preference_subjects(response: &Value) -> String {
    let shown = show::format_json_array_as_table(
        &response["subjects"],
        &["SUBJECT", "VALUES", "ACTIVE"],
        &["subject", "values", "active"],
    );
    shown + &show::next_page_hint(response)
}

//! `bizra preferences`: manages the answer preferences that a node has learned for each subject (user).

use bizra_api::preferences::{
    DeletePreferencesRequest, PromptPreviewRequest, PromptPreviewResponse, RecordPreferenceRequest,
    SetPreferenceRequest, UserPreferenceCountsPage, UserPreferencesResponse,
};
use bizra_domain::preference::PreferenceKind;
use bizra_terminal::error::CliError;
use bizra_terminal::printable;
use clap::Subcommand;
use clap::builder::PossibleValuesParser;

use crate::client::NodeConnectionOptions;
use crate::commands::CommandOutputStreams;
use crate::show;

#[derive(Debug, Subcommand)]
pub(super) enum PreferencesCommand {
    /// Set a user's response preference; it applies to chats that enable memory, and to API keys with --preferences
    Set {
        /// Subject (user): the name of an API key, or owner
        subject: String,
        /// Preference type
        #[arg(value_name = "TYPE", value_parser = preference_type_parser())]
        kind: String,
        /// New value; if the preference type allows only certain values, the error for any other value lists them
        value: String,
        /// The name of a custom preference
        #[arg(long)]
        key: Option<String>,
    },
    /// Record that a subject (user) chose a value for a preference; six consecutive observations activate the
    /// preference
    Observe {
        /// Subject (user) name: letters, digits, . _ -
        subject: String,
        /// Preference type
        #[arg(value_name = "TYPE", value_parser = preference_type_parser())]
        kind: String,
        /// Chosen value; if the preference type allows only certain values, the error for any other value lists them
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
        PreferencesCommand::Set { subject, kind, value, key } => {
            let body = SetPreferenceRequest {
                subject: Some(subject),
                r#type: kind,
                key,
                value: Some(value),
            };
            let response = client.post(&["preferences", "set"], &body).await?;
            output.print_response(&client, &response, format_preference_table)
        }
        PreferencesCommand::Observe { subject, kind, value, key } => {
            let body = RecordPreferenceRequest { subject, r#type: kind, key, value };
            let response = client.post(&["preferences", "observe"], &body).await?;
            output.print(&response, show::format_key_value_lines)
        }
        PreferencesCommand::List { subject: Some(subject), .. } => {
            let response = client.get(&["preferences", "of", &subject]).await?;
            output.print_response(&client, &response, format_preference_table)
        }
        PreferencesCommand::List { subject: None, limit, after } => {
            let mut query = vec![("limit", limit.to_string())];
            query.extend(after.map(|after| ("after", after)));
            let page = client.get_with_query(&["preferences"], &query).await?;
            output.print_response(&client, &page, format_preference_subjects)
        }
        PreferencesCommand::Forget { subject, kind, key } => {
            let body = DeletePreferencesRequest { subject, r#type: kind, key };
            let response = client.post(&["preferences", "forget"], &body).await?;
            output.print(&response, show::format_key_value_lines)
        }
        PreferencesCommand::Apply { subject, system } => {
            let body = PromptPreviewRequest { subject, system };
            let preview = client.post(&["preferences", "apply"], &body).await?;
            if !output.is_json
                && client.parse::<PromptPreviewResponse>(&preview)?.applied.text.is_none()
            {
                let text = "bizra: this subject has no active preferences";
                writeln!(output.errors, "{text}")?;
            }
            output.print_response(&client, &preview, format_system_prompt)
        }
    }
}

fn format_system_prompt(preview: &PromptPreviewResponse) -> String {
    preview
        .system
        .as_deref()
        .map(|it| printable::escape_multiline_text(it) + "\n")
        .unwrap_or_default()
}

fn format_preference_table(subject_preferences: &UserPreferencesResponse) -> String {
    let header = ["TYPE", "KEY", "VALUE", "CONFIDENCE", "OBSERVED", "ACTIVE", "LAST"];
    let rows = subject_preferences.preferences.iter().map(|it| {
        show::row![
            it.r#type,
            it.key,
            it.value,
            it.confidence,
            it.observations,
            it.active,
            it.observed_at
        ]
    });
    show::format_rows(&header, rows)
}

fn format_preference_subjects(page: &UserPreferenceCountsPage) -> String {
    let rows = page.subjects.iter().map(|it| show::row![it.subject, it.values, it.active]);
    show::format_rows(&["SUBJECT", "VALUES", "ACTIVE"], rows)
        + &show::next_page_hint(page.next.as_deref())
}

//! `bizra findings` and `bizra why`: alerts and failure timelines from the node's anomaly detection.

use bizra_api::findings::{FindingList, LastFailureTimeline, SilenceRequest};
use bizra_hunter::{AnomalyAlert, MonitoredMetric};
use bizra_terminal::error::CliError;
use clap::{Args, Subcommand};
use serde::Deserialize;
use serde_json::Value;

use crate::client::NodeClient;
use crate::commands::CommandOutputStreams;
use crate::show::{self, format_time_ago};

#[derive(Debug, Args)]
pub(super) struct FindingsArgs {
    /// Include resolved and silenced findings (anomaly alerts)
    #[arg(long)]
    all: bool,
    #[command(subcommand)]
    command: Option<FindingsCommand>,
}

#[derive(Debug, Subcommand)]
enum FindingsCommand {
    /// Silence a finding (anomaly alert) for a period, even if it recurs
    Silence {
        /// Id of the finding, as shown by bizra findings
        id: u32,
        /// Reason for silencing the alert, kept for later reference
        reason: String,
        /// Hours for which to silence the finding; 0 unsilences it
        #[arg(long, value_name = "N", default_value_t = 24)]
        hours: u16,
    },
}

pub(super) async fn run(
    args: FindingsArgs,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    if let Some(FindingsCommand::Silence { id, reason, hours }) = args.command {
        let finding = client
            .post(
                &["findings", &id.to_string(), "silence"],
                &SilenceRequest { reason, hours: Some(hours) },
            )
            .await?;
        return output.print(&finding, |_| match hours {
            0 => format!("Finding {id} is no longer silenced.\n"),
            _ => format!("Finding {id} is silenced for {hours} h.\n"),
        });
    }
    let mut list = client.get(&["findings"]).await?;
    let count = list["findings"].as_array().map_or(0, Vec::len);
    if let Some(findings) = list.get_mut("findings").and_then(|it| it.as_array_mut()) {
        findings.retain(|it| args.all || it["resolved_ms"].is_null() && it["silenced"].is_null());
        let signal = |it: &Value| MonitoredMetric::deserialize(&it["signal"]).ok();
        findings.sort_by_key(|it| (it["group"].as_u64(), signal(it)));
    }
    output.print_response(client, &list, |FindingList { findings, series, .. }: &FindingList| {
        let mut output_text = String::new();
        for group in findings.chunk_by(|a, b| a.group == b.group) {
            if group.len() > 1 {
                output_text +=
                    &format!("{} findings began together, likely cause first:\n", group.len());
            }
            output_text += &show::format_table(
                &group
                    .iter()
                    .flat_map(|it| alert_to_table_rows(it, &client.base_url()))
                    .collect::<Vec<_>>(),
            );
            output_text += "\n";
        }
        if findings.is_empty() {
            output_text += &format!("No findings in {series} monitored series.\n");
        }
        if count > findings.len() {
            output_text +=
                &format!("{} resolved or silenced; --all shows them.\n", count - findings.len());
        }
        output_text
    })
}

fn alert_to_table_rows(alert: &AnomalyAlert, node_url: &str) -> Vec<Vec<String>> {
    let max = alert.evidence.iter().map(|it| it.value).fold(f32::MIN_POSITIVE, f32::max);
    let bar = |value: f32| char::from_u32(0x2581 + ((7.0 * value / max).round() as u32).min(7));
    let sparkline: String = alert.evidence.iter().filter_map(|it| bar(it.value)).collect();
    let title = format!("{} {}", alert.id, show::format_cell(&alert.severity));
    let rows = [
        (&*title, Some(alert.summary.clone())),
        (
            "  found",
            Some(format!("{}  {sparkline}  {}", format_time_ago(alert.since_ms), alert.rule)),
        ),
        ("  resolved", alert.resolved_ms.map(format_time_ago)),
        ("  silenced", alert.silenced.as_ref().map(|it| it.reason.clone())),
        ("  harmless if", Some(alert.benign_cause.clone())),
        ("  action", Some(alert.remedy.clone())),
        ("  see", Some(format!("{node_url}{}", alert.link))),
    ];
    rows.into_iter().filter_map(|(name, text)| Some(vec![name.to_owned(), text?])).collect()
}

pub(super) async fn print_failure_timeline(
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    output.print_response(client, &client.get(&["why"]).await?, |explanation: &LastFailureTimeline| {
        let rows: Vec<_> = explanation.timeline.iter().map(|it| show::row![format_time_ago(it.at_ms), it.summary]).collect();
        match rows.is_empty() {
            false => format!("Around the last failure, likely causes first:\n{}", show::format_table(&rows)),
            true => "No failures since the node or its hunter actor started. The last few seconds have not been analysed yet.\n".to_owned(),
        }
    })
}

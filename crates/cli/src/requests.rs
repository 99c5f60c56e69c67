//! `bizra requests`: lists, explains and cancels inference requests.

use std::collections::HashSet;
use std::time::Duration;

use bizra_api::requests::RequestPage;
use bizra_domain::request_record::{Phase, RequestRecord, RequestState};
use bizra_terminal::error::CliError;
use clap::Args;
use serde_json::{Value, json};

use crate::client::NodeClient;
use crate::commands::CommandOutputStreams;
use crate::show;

/// Interval at which `--follow` asks for new requests.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

/// Number of requests that `--follow` gets each time: the most that a page has.
const FOLLOW_PAGE: u16 = 1000;

/// Width of the timeline of a request, in characters.
const TIMELINE_CHARS: f64 = 40.0;

const HEADER: [&str; 10] =
    ["id", "began", "account", "client", "model", "state", "in", "cached", "out", "time"];

/// Arguments of `bizra requests`.
#[derive(Debug, Args)]
pub(super) struct RequestsArgs {
    /// Explain the request with this id, which is the x-request-id header of its response
    id: Option<String>,
    /// Cancel that request
    #[arg(long, requires = "id")]
    cancel: bool,
    /// Keep printing requests as they end
    #[arg(long, short, conflicts_with = "id")]
    follow: bool,
    /// Only the requests of this account
    #[arg(long, value_name = "NAME")]
    account: Option<String>,
    /// Only the requests for this model
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// Only the turns of this conversation
    #[arg(long, value_name = "ID")]
    conversation: Option<String>,
    /// Only the requests in this state
    #[arg(long, value_parser = ["running", "ok", "failed", "cancelled"])]
    state: Option<String>,
    /// Number of ended requests to list
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,
}

pub(super) async fn run(
    args: RequestsArgs,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    if let Some(id) = args.id.as_ref().filter(|_| args.cancel) {
        let query = Vec::from_iter(args.account.clone().map(|it| ("account", it)));
        let response = client.post_with_query(&["requests", id, "cancel"], &query).await?;
        return output.print(&response, |_| format!("Request {id} is cancelled.\n"));
    }
    if args.follow {
        return follow(&args, client, output).await;
    }
    let page = get_page(&args, client, args.limit).await?;
    output.print_response(client, &page, |RequestPage { running, ended, .. }: &RequestPage| {
        let records = running.iter().chain(ended);
        match &args.id {
            None if running.is_empty() && ended.is_empty() => "No requests.\n".to_owned(),
            None => show::format_rows(&HEADER, records.map(table_row)),
            Some(id) if running.is_empty() && ended.is_empty() => format!(
                "There is no record of {id}. A request that is invalid or has no valid key gets none; search the node's log for its id.\n"
            ),
            Some(_) => records.map(explain).collect::<Vec<_>>().join("\n"),
        }
    })
}

async fn get_page(args: &RequestsArgs, client: &NodeClient, limit: u16) -> Result<Value, CliError> {
    let filters = [
        ("id", &args.id),
        ("account", &args.account),
        ("model", &args.model),
        ("conversation", &args.conversation),
        ("state", &args.state),
    ];
    let filters = filters.into_iter().filter_map(|(name, value)| Some((name, value.clone()?)));
    let query: Vec<_> = filters.chain([("limit", limit.to_string())]).collect();
    client.get_with_query(&["requests"], &query).await
}

/// Prints the last requests and then each one as it ends, oldest first. Returns only on an error.
async fn follow(
    args: &RequestsArgs,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let (mut seen, mut shown_max) = (HashSet::new(), usize::from(args.limit));
    loop {
        let page: RequestPage = client.parse(&get_page(args, client, FOLLOW_PAGE).await?)?;
        // The choices of one request have the same id.
        let key =
            |it: &RequestRecord| (it.id.clone(), it.started_ms, it.times.total_ms().to_bits());
        let new: Vec<_> =
            page.ended.iter().take_while(|it| !seen.contains(&key(it))).take(shown_max).collect();
        for record in new.into_iter().rev() {
            output.print(&json!(record), |_| show::format_table(&[table_row(record)]))?;
        }
        (seen, shown_max) = (page.ended.iter().map(key).collect(), usize::MAX);
        tokio::time::sleep(FOLLOW_INTERVAL).await;
    }
}

fn format_ms(time_ms: f64) -> String {
    match time_ms {
        ..1e3 => format!("{time_ms:.0} ms"),
        ..1e5 => format!("{:.1} s", time_ms / 1e3),
        _ => show::format_seconds(time_ms / 1e3),
    }
}

fn format_start(record: &RequestRecord) -> String {
    show::format_time_ago(record.started_ms.cast_unsigned())
}

const fn phase_name(phase: Phase) -> &'static str {
    match phase {
        Phase::Node => "in the node",
        Phase::Queued => "queued",
        Phase::Loading => "loading",
        Phase::Prefill => "prefill",
        Phase::Decoding => "decoding",
        Phase::SlowClient => "slow client",
    }
}

fn format_state(record: &RequestRecord) -> String {
    match record.state {
        RequestState::Running => phase_name(record.phase).to_owned(),
        RequestState::Ok => "ok".to_owned(),
        RequestState::Cancelled => "cancelled".to_owned(),
        RequestState::Failed => {
            format!("failed ({})", record.error_class.as_deref().unwrap_or_default())
        }
    }
}

fn table_row(record: &RequestRecord) -> Vec<String> {
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    vec![
        record.id.clone(),
        format_start(record),
        record.account.clone(),
        or_dash(record.client.clone()),
        or_dash(record.model.clone()),
        format_state(record),
        record.prompt_tokens.to_string(),
        or_dash(record.cached_tokens.map(|it| it.to_string())),
        or_dash(
            (record.state != RequestState::Running).then(|| record.completion_tokens.to_string()),
        ),
        format_ms(record.times.total_ms()),
    ]
}

fn explain(record: &RequestRecord) -> String {
    let total_ms = record.times.total_ms();
    let with = record.client.as_ref().map(|it| format!(" with {it}")).unwrap_or_default();
    let cached = record.cached_tokens.map(|it| format!(" ({it} cached)")).unwrap_or_default();
    let speed =
        record.tokens_per_second.map(|it| format!(" at {it:.1} tokens/s")).unwrap_or_default();
    let fields = [
        ("request", Some(format!("{}: {}, {}", record.id, record.kind, format_start(record)))),
        ("from", Some(format!("{}{with}, conversation {}", record.account, record.conversation))),
        ("model", record.model.clone()),
        ("state", Some(format!("{} after {}", format_state(record), format_ms(total_ms)))),
        ("error", record.error.clone()),
        (
            "tokens",
            Some(format!(
                "{} in{cached}, {} out{speed}",
                record.prompt_tokens, record.completion_tokens
            )),
        ),
        ("cost", record.cost_nanousd.map(|it| format!("${:.6}", it as f64 / 1e9))),
        ("redacted", (record.redactions > 0).then(|| format!("{} secrets", record.redactions))),
        ("proof", record.envelope_id.clone()),
    ];
    let fields = fields.into_iter().filter_map(|(name, text)| Some(vec![name.to_owned(), text?]));
    let attempts = record.attempts.iter().map(|it| {
        let model = it.model.as_ref().map(|it| format!(", {it}")).unwrap_or_default();
        let error = it.error.as_ref().map(|it| format!(": {it}")).unwrap_or_default();
        vec!["attempt".to_owned(), format!("{}{model}: {}{error}", it.backend, it.outcome)]
    });
    let phases =
        record.times.by_phase().into_iter().filter(|it| it.1 >= 0.5).map(|(phase, time_ms)| {
            let bar = "\u{2588}".repeat((TIMELINE_CHARS * time_ms / total_ms).round() as usize);
            vec![phase_name(phase).to_owned(), format!("{:>7} {bar}", format_ms(time_ms))]
        });
    show::format_table(&fields.chain(attempts).chain(phases).collect::<Vec<_>>())
}

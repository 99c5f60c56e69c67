//! `bizra requests`: lists, explains and cancels inference requests, and stops or limits their conversations.

use std::collections::HashSet;
use std::time::Duration;

use bizra_api::requests::{ConversationSummaryList, RequestPage};
use bizra_domain::ledger::Usd;
use bizra_domain::request_record::conversations::ConversationSummary;
use bizra_domain::request_record::{Phase, PhaseTimes, RequestRecord, RequestState};
use bizra_terminal::error::CliError;
use clap::Args;
use serde_json::{Value, json};

use crate::client::NodeClient;
use crate::commands::CommandOutputStreams;
use crate::ledger::{parse_number_or_none, parse_usd_or_none};
use crate::show;

/// Interval at which `--follow` asks for new requests.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

/// Number of requests that `--follow` gets each time: the most that a page has.
const FOLLOW_PAGE: u16 = 1000;

/// Width of the timeline of a request, in characters.
const TIMELINE_CHARS: f64 = 40.0;

const HEADER: [&str; 11] =
    ["id", "began", "account", "client", "model", "state", "in", "cached", "out", "time", "note"];

const CONVERSATION_HEADER: [&str; 10] = [
    "conversation",
    "last turn",
    "account",
    "client",
    "model",
    "turns",
    "tokens",
    "cached",
    "cost",
    "note",
];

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
    /// List conversations with their turns, tokens, cache reuse and cost
    #[arg(long, conflicts_with_all = ["id", "follow", "state"])]
    conversations: bool,
    #[command(flatten)]
    change: ConversationChangeArgs,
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
    /// Number of ended requests or of conversations to list
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,
}

#[derive(Debug, Args)]
#[group(multiple = true, requires = "conversation", conflicts_with_all = ["id", "follow"])]
struct ConversationChangeArgs {
    /// Cancel the requests of the --conversation, and refuse further ones
    #[arg(long)]
    stop: bool,
    /// Undo --stop
    #[arg(long, conflicts_with = "stop")]
    resume: bool,
    /// Refuse further turns of the --conversation once it has used this many tokens in all; none removes the limit
    #[arg(long, value_name = "N", value_parser = parse_number_or_none)]
    tokens_max: Option<Value>,
    /// The same for its cost at cloud providers, in US dollars
    #[arg(long, value_name = "USD", value_parser = parse_usd_or_none)]
    usd_max: Option<Value>,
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
    let ConversationChangeArgs { stop, resume, ref tokens_max, ref usd_max } = args.change;
    let is_stopped = (stop || resume).then_some(stop.into());
    let change = [("is_stopped", &is_stopped), ("tokens_max", tokens_max), ("usd_max", usd_max)];
    let change = serde_json::Map::from_iter(
        change.into_iter().filter_map(|(name, it)| Some((name.to_owned(), it.clone()?))),
    );
    if let Some(id) = args.conversation.as_ref().filter(|_| !change.is_empty()) {
        let summary = client
            .post(&["requests", "conversations", id, "change"], &Value::Object(change))
            .await?;
        return output.print_response(client, &summary, |it| {
            show::format_rows(&CONVERSATION_HEADER, [conversation_row(it)])
        });
    }
    if args.conversations {
        let list = client
            .get_with_query(&["requests", "conversations"], &query(&args, args.limit))
            .await?;
        return output.print_response(client, &list, |it: &ConversationSummaryList| {
            match &it.conversations[..] {
                [] => "No conversations.\n".to_owned(),
                all => show::format_rows(&CONVERSATION_HEADER, all.iter().map(conversation_row)),
            }
        });
    }
    if args.follow {
        return follow(&args, client, output).await;
    }
    let page = get_page(&args, client, args.limit).await?;
    let is_missing =
        args.id.is_some() && ["running", "ended"].iter().all(|it| page[it][0].is_null());
    output.print_response(client, &page, |RequestPage { running, ended, .. }: &RequestPage| {
        let records = running.iter().chain(ended);
        match &args.id {
            None if running.is_empty() && ended.is_empty() => "No requests.\n".to_owned(),
            None => show::format_rows(&HEADER, records.map(table_row)),
            Some(id) if is_missing => format!(
                "There is no record of {id}. A request without a valid key gets none; search the node's log for its id.\n"
            ),
            Some(_) => records.map(explain).collect::<Vec<_>>().join("\n"),
        }
    })?;
    Ok(is_missing.into())
}

async fn get_page(args: &RequestsArgs, client: &NodeClient, limit: u16) -> Result<Value, CliError> {
    client.get_with_query(&["requests"], &query(args, limit)).await
}

fn query(args: &RequestsArgs, limit: u16) -> Vec<(&'static str, String)> {
    let filters = [
        ("id", &args.id),
        ("account", &args.account),
        ("model", &args.model),
        ("conversation", &args.conversation),
        ("state", &args.state),
    ];
    let filters = filters.into_iter().filter_map(|(name, value)| Some((name, value.clone()?)));
    filters.chain([("limit", limit.to_string())]).collect()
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

pub(super) fn format_ms(time_ms: f64) -> String {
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
        Phase::SlowClient => "slow client",
        phase => phase.as_str(),
    }
}

pub(super) fn format_state(record: &RequestRecord) -> String {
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
        note(record).unwrap_or_default(),
    ]
}

/// Returns what stands out about a request, apart from an error.
pub(super) fn note(record: &RequestRecord) -> Option<String> {
    let stuck = record.repetition.as_ref().map(|it| format!("stuck: {it}"));
    let miss = record.cache_miss.as_ref().map(|it| format!("cache miss: {it}"));
    let failed =
        record.attempts.first().filter(|it| it.outcome != "unable" && record.attempts.len() > 1);
    let retried = failed.map(|it| format!("retried after: {}", it.outcome));
    let waits = record
        .times
        .by_phase()
        .into_iter()
        .filter(|it| !matches!(it.0, Phase::Prefill | Phase::Decoding | Phase::Node));
    let waits = waits.filter(|it| it.1 > 1e3 && 2.0 * it.1 > record.times.total_ms());
    let waits = waits.map(|it| format!("{} {}", it.0.as_str().replace('_', " "), format_ms(it.1)));
    let notes: Vec<_> = waits.chain(retried).chain(stuck).chain(miss).collect();
    record.waiting_for.clone().or((!notes.is_empty()).then(|| notes.join("; ")))
}

fn conversation_row(it: &ConversationSummary) -> Vec<String> {
    let of = |limit: Option<String>| limit.map(|it| format!(" of {it}")).unwrap_or_default();
    let stuck = it.repetition.as_ref().zip(it.repetition_ms);
    let stuck = stuck
        .map(|(it, at_ms)| format!("stuck {}: {it}", show::format_time_ago(at_ms.cast_unsigned())));
    let notes: Vec<_> =
        it.is_stopped.then(|| "stopped".to_owned()).into_iter().chain(stuck).collect();
    let tokens = it.prompt_tokens.saturating_add(it.completion_tokens);
    show::row![
        it.id,
        show::format_time_ago(it.updated_ms.cast_unsigned()),
        it.account,
        it.client,
        it.model,
        it.turns,
        format!("{tokens}{}", of(it.tokens_max.map(|it| it.to_string()))),
        it.cached_tokens
            .map(|cached| format!("{} %", cached.saturating_mul(100) / it.prompt_tokens.max(1))),
        format!("{}{}", Usd(it.cost_nanousd), of(it.usd_max.map(|it| it.to_string()))),
        notes.join(", ")
    ]
}

/// Draws the phases in `width` letters, each in proportion to its time.
pub(super) fn timeline(times: &PhaseTimes, width: usize) -> String {
    let (mut line, mut elapsed_ms) = (String::new(), 0.0);
    for (phase, time_ms) in times.by_phase() {
        elapsed_ms += time_ms;
        let end = (width as f64 * elapsed_ms / times.total_ms()).round() as usize;
        let letter = if phase == Phase::SlowClient { "c" } else { &phase.as_str()[..1] };
        line += &letter.repeat(end.min(width).saturating_sub(line.len()));
    }
    line
}

/// Returns a row with a bar for each phase that took any time.
pub(super) fn phase_rows(times: &PhaseTimes) -> impl Iterator<Item = Vec<String>> {
    times.by_phase().into_iter().filter(|it| it.1 >= 0.5).map(|(phase, time_ms)| {
        let bar = "\u{2588}"
            .repeat((TIMELINE_CHARS * (time_ms / times.total_ms()).min(1.0)).round() as usize);
        vec![phase_name(phase).to_owned(), format!("{:>7} {bar}", format_ms(time_ms))]
    })
}

pub(super) fn explain(record: &RequestRecord) -> String {
    let total_ms = record.times.total_ms();
    let with = record.client.as_ref().map(|it| format!(" with {it}")).unwrap_or_default();
    let cached = record.cached_tokens.map(|it| format!(" ({it} cached)")).unwrap_or_default();
    let speed =
        record.tokens_per_second.map(|it| format!(" at {it:.1} tokens/s")).unwrap_or_default();
    let fields = [
        ("request", Some(format!("{}: {}, {}", record.id, record.kind, format_start(record)))),
        ("from", Some(format!("{}{with}", record.account))),
        ("conversation", record.conversation.clone()),
        ("model", record.model.clone()),
        ("requested as", record.requested_model.clone()),
        ("state", Some(format!("{} after {}", format_state(record), format_ms(total_ms)))),
        ("waiting", record.waiting_for.clone()),
        ("error", record.error.clone()),
        ("stuck", record.repetition.clone()),
        (
            "tokens",
            Some(format!(
                "{} in{cached}, {} out{speed}",
                record.prompt_tokens, record.completion_tokens
            )),
        ),
        ("cache miss", record.cache_miss.clone()),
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
    show::format_table(&fields.chain(attempts).chain(phase_rows(&record.times)).collect::<Vec<_>>())
}

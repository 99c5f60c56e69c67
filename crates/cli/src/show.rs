//! Formats the node's JSON responses as human-readable text.

use std::fmt::Write as _;

use bizra_api::actors::{ActorTree, ActorTreeEntry};
use bizra_api::constitution::ConstitutionResponse;
use bizra_api::envelope::EnvelopeLogPage;
use bizra_api::gates::GatesCheckResponse;
use bizra_api::health::Health;
use bizra_api::identity::KeystoreResponse;
use bizra_api::inference::{DiscoveredModel, DiscoveredModelList, GeneratedAnswer};
use bizra_gates::profile::GateProfile;
use bizra_gates::score::ScoreSource;
use bizra_os::clock;
use bizra_terminal::printable;
use serde::Serialize;
use serde_json::{Map, Value, json};

/// Builds a table row from values of any serializable types, each formatted by [`format_cell`].
macro_rules! row {
    ($($value:expr),+ $(,)?) => { vec![$($crate::show::format_cell(&$value)),+] };
}
pub(crate) use row;

/// Formats a value as [`format_json_for_terminal`] formats its JSON form.
pub(crate) fn format_cell(value: &impl Serialize) -> String {
    format_json_for_terminal(&json!(value))
}

/// Formats `rows` as a table below `header`.
pub(crate) fn format_rows(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let header = header.iter().map(|&name| name.to_owned()).collect();
    format_table(&std::iter::once(header).chain(rows).collect::<Vec<_>>())
}

pub(crate) fn yes_or_no(is_yes: bool) -> &'static str {
    if is_yes { "yes" } else { "no" }
}

pub(crate) fn model_state(model: &DiscoveredModel) -> &'static str {
    match (model.loaded, model.available) {
        (true, _) => "in memory",
        (_, true) => "ready",
        _ => "not available",
    }
}

/// Formats an object as aligned key-value lines. Omits nulls, empty arrays and nested objects; `--json` shows those.
pub(crate) fn format_key_value_lines(json_object: &Value) -> String {
    let Some(members) = json_object.as_object() else { return format!("{json_object}\n") };
    let is_visible = |value: &Value| match value {
        Value::Null | Value::Object(_) => false,
        Value::Array(items) => !items.is_empty(),
        _ => true,
    };
    let fields = members.iter().filter(|(_, value)| is_visible(value));
    let width = fields.clone().map(|(key, _)| key.len()).max().unwrap_or_default();
    let mut text = String::new();
    for (key, value) in fields {
        let _ = writeln!(
            text,
            "{:width$}  {}",
            printable::escape_line(key),
            format_json_for_terminal(value)
        );
    }
    text
}

/// Formats the health status, followed by every actor that is not running.
pub(crate) fn format_health(health: &Health) -> String {
    let mut text = format_cell(&health.status) + "\n";
    // `Health::actor_states` would lose the node's order.
    let actors: Map<String, Value> =
        serde_json::from_str(health.actors.as_str()).unwrap_or_default();
    for (name, state) in &actors {
        if state != "running" {
            let _ = writeln!(
                text,
                "  {}: {}",
                printable::escape_line(name),
                format_json_for_terminal(state)
            );
        }
    }
    if !health.inference_ready {
        text.push_str("  no model is available; see `bizra models`\n");
    }
    if let Some(reason) = &health.reason {
        let _ = writeln!(text, "  {}", printable::escape_line(reason));
    }
    text
}

/// Formats the supervision tree, with children indented below their supervisor.
pub(crate) fn format_actor_tree(tree: &ActorTree) -> String {
    let mut rows = Vec::new();
    push_actor_rows(&tree.actors, 0, &mut rows);
    format_rows(&["ACTOR", "STATE", "UP", "STARTS", "RESTARTS", "QUEUE", "LAST FAILURE"], rows)
}

fn push_actor_rows(actors: &[ActorTreeEntry], depth: usize, rows: &mut Vec<Vec<String>>) {
    for actor in actors {
        let mark = if actor.critical { " *" } else { "" };
        rows.push(row![
            format!("{}{}{mark}", "  ".repeat(depth), actor.name),
            actor.state,
            actor.uptime_seconds.map(format_seconds),
            actor.incarnation,
            actor.restarts,
            format!("{}/{}", actor.queue_depth, actor.queue_depth_max),
            actor.last_failure.as_ref().map(|it| format!("{}: {}", it.class, it.reason)),
        ]);
        push_actor_rows(&actor.children, depth + 1, rows);
        push_actor_rows(&actor.processes, depth + 1, rows);
    }
}

/// Formats a constitution (gate policy): its thresholds, its rules, and the gates enabled for each kind of content.
pub(crate) fn format_constitution(policy: &ConstitutionResponse) -> String {
    let rules = policy.rules.iter().map(|it| {
        let penalty = &json!(it.penalty)["kind"];
        row![it.id, it.target, it.metric, it.comparator, it.threshold, it.enforcement, penalty]
    });
    let profiles = GateProfile::ALL.map(|profile| {
        let gates = policy.profiles.settings(profile).gates.iter();
        let gates = gates.map(|(gate, enforcement)| {
            format!("{} ({})", format_cell(gate), format_cell(enforcement))
        });
        row![profile.as_str(), gates.collect::<Vec<_>>()]
    });
    [
        format_key_value_lines(&json!(ConstitutionResponse {
            rules: Vec::new(),
            ..policy.clone()
        })),
        format_rows(&["RULE", "OF", "METRIC", "", "", "ENFORCED", "COSTS"], rules),
        format_rows(&["PROFILE", "GATES"], profiles),
    ]
    .join("\n")
}

/// Formats a page of the envelope log, with a pagination hint.
pub(crate) fn format_envelope_log(page: &EnvelopeLogPage) -> String {
    let rows = page
        .envelopes
        .iter()
        .map(|it| row![it.at, it.id, it.sender, format!("{:.16}", it.constitution)]);
    format_rows(&["AT", "ID", "SENDER", "CONSTITUTION"], rows)
        + &next_page_hint(page.next.as_deref())
}

/// Returns the `--after` hint for the next page, or an empty string on the last page.
pub(super) fn next_page_hint(next_cursor: Option<&str>) -> String {
    next_cursor
        .map(|next_cursor| format!("for more: --after {}\n", printable::escape_line(next_cursor)))
        .unwrap_or_default()
}

/// Formats a JSON array as a table with one row per item and one column per key in `keys`.
pub(super) fn format_json_array_as_table(items: &Value, header: &[&str], keys: &[&str]) -> String {
    let format_row =
        |item: &Value| keys.iter().map(|key| format_json_for_terminal(&item[*key])).collect();
    format_rows(header, items.as_array().into_iter().flatten().map(format_row))
}

/// Returns the name of a model's backend, marked if prompts leave the owner's network.
pub(crate) fn format_backend(model: &DiscoveredModel) -> String {
    format!("{}{}", model.backend, if model.external { " (cloud)" } else { "" })
}

/// Formats the models of all backends as a table.
pub(crate) fn format_models(list: &DiscoveredModelList) -> String {
    let header =
        ["MODEL", "TIER", "BACKEND", "PARAMETERS", "QUANTIZATION", "CONTEXT", "AVAILABLE", "NOTE"];
    let rows = list.models.iter().map(|it| {
        row![
            it.name,
            it.tier,
            format_backend(it),
            it.parameters,
            it.quantization,
            it.context_length,
            yes_or_no(it.available),
            it.note
        ]
    });
    format_rows(&header, rows)
}

/// Formats a one-line summary of a generation: model, tier or peer, token counts, finish reason and speed.
pub(crate) fn format_generation_summary(
    answer: &GeneratedAnswer,
    peer_name: Option<&str>,
) -> String {
    let GeneratedAnswer { model, prompt_tokens, completion_tokens, finish_reason, .. } = answer;
    let (served_by, rate) = (peer_name.unwrap_or(&answer.tier), answer.tokens_per_second);
    let mut line = format!(
        "[{model} on {served_by}, {prompt_tokens} + {completion_tokens} tokens, {finish_reason}, {rate:.1} tokens/s"
    );
    if let Some(served_model) = &answer.served_model {
        let _ = write!(line, ", served as {served_model}");
    }
    for fallback in &answer.fallbacks {
        let _ = write!(line, ", not {} ({})", fallback.model, fallback.reason);
    }
    if let Some(cost) = &answer.cost {
        let _ = write!(line, ", {}", bizra_domain::ledger::Usd(cost.nanousd));
    }
    if let Some(tier) = answer.requested_tier.as_ref().filter(|_| answer.degraded) {
        let _ = write!(line, ", instead of tier {tier}");
    }
    printable::escape_line(&line) + "]"
}

/// Formats the signing keys as a table, including the successor of each rotated key.
pub(crate) fn format_identities(keystore: &KeystoreResponse) -> String {
    let rows = keystore.identities.iter().map(|it| {
        let successor_id =
            it.rotation.as_ref().and_then(|record| record["new_public_key"].as_str()?.get(..32));
        row![it.identity.node_id, yes_or_no(it.identity.active), it.identity.label, successor_id]
    });
    format_rows(&["NODE ID", "SIGNS", "LABEL", "REPLACED BY"], rows)
}

/// Formats the result of a key rotation: the new active key, then the signed rotation record as one line of JSON for
/// sharing.
pub(crate) fn format_key_rotation(response: &Value) -> String {
    format!(
        "{}{}",
        format_key_value_lines(response),
        printable::format_terminal_safe_json(&response["rotation"], false)
    )
}

/// Formats key rotation records and their verification result.
pub(crate) fn format_rotation_records(response: &Value) -> String {
    let mut text = String::new();
    for record in response["records"].as_array().into_iter().flatten() {
        text.push_str(&format_key_value_lines(record));
    }
    if response["valid"] == true {
        text.push_str("valid\n");
    } else {
        let _ = writeln!(text, "invalid: {}", format_json_for_terminal(&response["reason"]));
    }
    text
}

/// Formats the result of each gate and the overall verdict.
pub(crate) fn format_gate_results(response: &GatesCheckResponse) -> String {
    let header = ["GATE", "PASSED", "SCORE", "THRESHOLD", "SOURCE", "CODE"];
    let rows = response
        .results
        .iter()
        .map(|it| row![it.gate, it.passed, it.score, it.threshold, it.source, it.code]);
    let mut text = format_rows(&header, rows);
    if response.passed {
        for result in response.results.iter().filter(|it| !it.passed) {
            let gate = format_cell(&result.gate);
            let _ = match result.source == ScoreSource::Unavailable {
                true => writeln!(
                    text,
                    "not evaluated: {gate} cannot be measured from this text; supply it with --{gate} SCORE"
                ),
                false => writeln!(
                    text,
                    "warning: {gate} misses its threshold, but is not enforced in this profile"
                ),
            };
        }
        text.push_str("passed\n");
    } else {
        let _ = writeln!(
            text,
            "refused: {} ({})",
            format_cell(&response.reason),
            format_cell(&response.code)
        );
    }
    text
}

/// Aligns rows into columns, without trailing padding. Terminal control characters are escaped in every cell.
pub(crate) fn format_table(rows: &[Vec<String>]) -> String {
    let rows: Vec<Vec<String>> = rows
        .iter()
        .map(|row| row.iter().map(|cell| printable::escape_line(cell)).collect())
        .collect();
    let columns = rows.iter().map(Vec::len).max().unwrap_or_default();
    let width = |column: usize| {
        rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max()
    };
    let widths: Vec<usize> = (0..columns).map(|column| width(column).unwrap_or_default()).collect();
    let mut text = String::new();
    for row in &rows {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            let _ = write!(line, "{cell:width$}  ");
        }
        let _ = writeln!(text, "{}", line.trim_end());
    }
    text
}

/// Formats a JSON value for a terminal: strings unquoted, flat arrays comma-separated, null as empty, and control
/// characters escaped.
pub(super) fn format_json_for_terminal(value: &Value) -> String {
    let is_nested = |item: &Value| item.is_array() || item.is_object();
    let text = match value {
        Value::Null => return String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) if !items.iter().any(is_nested) => {
            return items.iter().map(format_json_for_terminal).collect::<Vec<_>>().join(", ");
        }
        other => other.to_string(),
    };
    printable::escape_line(&text)
}

/// Formats the time since `at_ms`, in milliseconds since the Unix epoch.
pub(super) fn format_time_ago(at_ms: u64) -> String {
    format_seconds((clock::now_unsigned_ms().saturating_sub(at_ms) / 1000) as f64) + " ago"
}

/// Formats a duration in seconds with the unit s, m, h or d.
pub(super) fn format_seconds(seconds: f64) -> String {
    match seconds {
        s if s < 60.0 => format!("{s:.1}s"),
        s if s < 3600.0 => format!("{:.1}m", s / 60.0),
        s if s < 86_400.0 => format!("{:.1}h", s / 3600.0),
        s => format!("{:.1}d", s / 86_400.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_shows_children_below_their_supervisor() {
        let response = json!({ "actors": [{
            "name": "inference", "state": "running", "incarnation": 1, "uptime_seconds": 90.0,
            "restarts": 0, "queue_depth": 0, "queue_depth_max": 8, "critical": true,
            "last_failure": null, "handled": [], "failures": [], "callers": {}, "processes": [],
            "children": [{
                "name": "edge", "state": "restarting", "incarnation": 3, "uptime_seconds": null,
                "restarts": 2, "queue_depth": 1, "queue_depth_max": 64, "critical": false,
                "last_failure": {"class": "panic", "reason": "a\nb\u{1b}", "at_ms": 1},
                "children": [], "handled": [], "failures": [], "callers": {}, "processes": [],
            }],
        }]});
        let expected = "\
ACTOR        STATE       UP    STARTS  RESTARTS  QUEUE  LAST FAILURE
inference *  running     1.5m  1       0         0/8
  edge       restarting        3       2         1/64   panic: a\\nb\\u{1b}
";
        assert_eq!(format_actor_tree(&serde_json::from_value(response).unwrap()), expected);
    }

    #[test]
    fn key_value_lines_are_aligned_and_omit_objects_and_empty_values() {
        let response = json!({
            "a": 1, "list": ["one", 2], "deep": [[1]], "inner": { "b": 2 }, "nothing": null,
            "nobody": [],
        });
        assert_eq!(format_key_value_lines(&response), "a     1\nlist  one, 2\ndeep  [[1]]\n");
    }

    #[test]
    fn unexpected_json_shapes_do_not_panic() {
        for response in [json!(null), json!([1]), json!({"actors": 3}), json!({"models": [7]})] {
            format_key_value_lines(&response);
        }
    }

    #[test]
    fn gate_results_include_the_rejection_reason() {
        let response = json!({ "passed": false, "reason": "too low", "code": "RejectGateSNR",
            "all_passed": false, "warnings": [], "profile": "check", "constitution_digest": "",
            "results": [{ "gate": "snr", "passed": false, "score": 0.5, "threshold": 0.85,
                "enforcement": "strict", "duration_us": 1,
                "source": "claimed", "code": "RejectGateSNR" }] });
        let expected = "\
GATE  PASSED  SCORE  THRESHOLD  SOURCE   CODE
snr   false   0.5    0.85       claimed  RejectGateSNR
refused: too low (RejectGateSNR)
";
        assert_eq!(format_gate_results(&serde_json::from_value(response).unwrap()), expected);
    }

    #[test]
    fn summary_of_a_degraded_answer_names_the_requested_tier() {
        let answer = json!({ "model": "demo", "tier": "Edge", "requested_tier": "Local",
            "degraded": true, "prompt_tokens": 2, "completion_tokens": 3,
            "finish_reason": "length", "tokens_per_second": 41.26, "request_id": "", "text": "",
            "attempts": [], "tokens_estimated": false, "duration_ms": 1, "queue_ms": 0, "ttft_ms": 1,
            "envelope": {} });
        let answer = serde_json::from_value(answer).unwrap();
        let line = "[demo on Edge, 2 + 3 tokens, length, 41.3 tokens/s, instead of tier Local]";
        assert_eq!(format_generation_summary(&answer, None), line);
        assert!(
            format_generation_summary(&answer, Some("desktop")).starts_with("[demo on desktop, ")
        );
    }
}

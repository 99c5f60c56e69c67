//! Detection of an agent that is stuck: tool calls in a loop, and text that repeats itself.

use std::cell::OnceCell;
use std::sync::LazyLock;

use regex::Regex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::inference::conversation::{ChatMessage, Role};

/// Number of times that the same calls must get the same results to be a loop.
pub const LOOP_REPEATS: usize = 8;

/// The same for calls that wait for something. With a wait of ten seconds, that is ten minutes without news.
pub const POLLING_REPEATS: usize = 60;

/// Arguments in which tools take a command or a program.
const COMMAND_FIELDS: [&str; 4] = ["command", "cmd", "code", "script"];

/// Longest cycle that is detected, in rounds.
const CYCLE_ROUNDS_MAX: usize = 6;

/// Size in bytes up to which a result is compared without its timings and ids.
const NORMALIZED_BYTES_MAX: usize = 64 << 10;

/// Size in bytes up to which a result can be the status of something unfinished. A longer one is a file or a log.
const STATUS_BYTES_MAX: usize = 2000;

/// Shortest repetition at the end of a text that counts, in bytes. Rules, padding and short tables stay below it.
const REPEATED_BYTES_MIN: usize = 1000;

/// Part of a text that is searched for a repetition, in bytes. An eighth of it is the longest passage that is detected.
const REPEATED_BYTES_MAX: usize = 8192;

/// Growth of an answer, in bytes, after which [`ends_in_repetition`] is worth calling again.
pub const REPETITION_CHECK_BYTES: usize = 512;

/// The node's reaction to a conversation that is stuck. Ordered by strictness.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum LoopPolicy {
    /// Raise an alert, and answer as usual.
    #[default]
    Report,
    /// Also move the conversation to the next model of its fallback chain; without one, as `stop`.
    NextModel,
    /// Also end the request with an error that agents do not retry.
    Stop,
}

#[expect(clippy::expect_used, reason = "the regexes are constant, and tested")]
fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the regex is valid")
}

/// The parts of a result that differ between two runs of one command. Counts and percentages show progress, and stay.
static NOISE: LazyLock<Regex> = LazyLock::new(|| {
    let patterns = [
        // Without the alternative, each further match would search to the end again.
        r"<system-reminder>(?su:.*?)(?:</system-reminder>|\z)",
        r"\b(?:\d+m)?\d+(?:[.,]\d+)? ?(?:[mnu]|(?u:\x{b5}))?s(?:ec(?:ond)?s?)?\b",
        r#"\b(?:duration|elapsed|took|latency|after|timestamp|time|ts)(?:_\w+)?["':= ]{1,4}\d[\d.]*"#,
        r"(?:\d{4}-\d\d-\d\d[T ])?\d\d?:\d\d:\d\d(?:[.,]\d+)?",
        r#"\b(?:(?:chunk|request|trace|session|correlation)[ _-]?id|pid|seed)["':= ]{1,4}[\w-]+"#,
        r"\b0x[0-9a-f]{6,}|\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b",
        r"/tmp/[\w.-]+(?:/pytest-\d+)?|\(\d+\) panicked|\(node:\d+\)",
        r"(?:Original token count|tokens used): \d+",
    ];
    regex(&format!("(?i-u){}", patterns.join("|")))
});

/// Tool names and commands that wait on purpose.
static WAITING_CALL: LazyLock<Regex> = LazyLock::new(|| {
    regex(
        r"(?i-u)(?:^|[\s_;&|(.-])(?:sleep|wait|watch|poll)(?:$|[\s_;(])|^(?:write_stdin|(?:Bash|Task)Output)$",
    )
});

/// Results that ask for patience, unless they also match [`FAILURE`].
static UNFINISHED: LazyLock<Regex> = LazyLock::new(|| {
    regex(r"(?i-u)\b(?:pending|running|in[ _-]progress|queued|waiting|processing|not ready)\b")
});

static FAILURE: LazyLock<Regex> = LazyLock::new(|| {
    regex(
        r"(?i-u)\b(?:error|fail(?:ed|ures?)|fatal|traceback|exception|denied|test result)\b|code:? [1-9]",
    )
});

/// An answer with tool calls, and the messages between it and the next answer.
struct Round<'r> {
    replies: &'r [ChatMessage],
    calls: Vec<(&'r str, Value)>,
    results: OnceCell<Vec<String>>,
}

impl<'r> Round<'r> {
    fn new(answer: &'r ChatMessage, replies: &'r [ChatMessage]) -> Self {
        let calls = answer.tool_calls().iter().map(|call| {
            let mut arguments = call.arguments_object();
            // A model words its note on a command differently each time.
            if let Some(fields) = arguments.as_object_mut()
                && COMMAND_FIELDS.iter().any(|it| fields.contains_key(*it))
            {
                fields.retain(|name, _| {
                    !["description", "justification", "explanation"].contains(&name.as_str())
                });
            }
            (call.name.as_str(), arguments)
        });
        Self { replies, calls: calls.collect(), results: OnceCell::new() }
    }

    fn replies_of(&self, role: Role) -> impl Iterator<Item = &'r str> + use<'r> {
        self.replies.iter().filter(move |it| it.role() == role).map(ChatMessage::text)
    }

    /// Returns the lines of all results without their noise, sorted: parallel calls, tests and streams finish in any order.
    fn result_lines(&self) -> &[String] {
        self.results.get_or_init(|| {
            let mut lines = Vec::new();
            for text in self.replies_of(Role::Tool) {
                if text.len() > NORMALIZED_BYTES_MAX {
                    lines.push(text.to_owned());
                    continue;
                }
                let text = NOISE.replace_all(text, "");
                lines.extend(
                    text.lines().map(str::trim).filter(|it| !it.is_empty()).map(str::to_owned),
                );
            }
            lines.sort_unstable();
            lines
        })
    }

    fn repeats(&self, other: &Self) -> bool {
        let images = |round: &Self| round.replies.iter().flat_map(ChatMessage::images);
        self.calls == other.calls
            && self.result_lines() == other.result_lines()
            && images(self).eq(images(other))
    }

    fn is_polling(&self) -> bool {
        let is_waiting = |(name, arguments): &(&str, Value)| {
            let commands = COMMAND_FIELDS.iter().map(|it| &arguments[it]);
            // Some tools take a command as a list of words.
            let words =
                commands.flat_map(|it| it.as_array().map_or(std::slice::from_ref(it), |it| it));
            words.filter_map(Value::as_str).chain([*name]).any(|it| WAITING_CALL.is_match(it))
                || arguments["action"] == "wait"
        };
        let is_unfinished = |it: &str| {
            it.len() <= STATUS_BYTES_MAX && UNFINISHED.is_match(it) && !FAILURE.is_match(it)
        };
        self.calls.iter().any(is_waiting) || self.replies_of(Role::Tool).any(is_unfinished)
    }
}

/// Returns how often the latest tool calls of a chat have got the same results, if that is a loop.
///
/// It is one if that happened [`LOOP_REPEATS`] times, or [`POLLING_REPEATS`] times while waiting, with nothing new in
/// between: every round is the same as one of the six before it. Looks at the last `rounds_max` rounds, and none before
/// an answer without calls. The count saturates at about 360 rounds.
pub fn find_loop(messages: &[ChatMessage], rounds_max: usize) -> Option<usize> {
    let answers = messages.iter().enumerate().rev().filter(|(_, it)| it.role() == Role::Assistant);
    let mut end = messages.len();
    let spans = answers
        .take(rounds_max.min(CYCLE_ROUNDS_MAX * (POLLING_REPEATS + 1)))
        .take_while(|(_, it)| !it.tool_calls().is_empty())
        .map(|(index, it)| (it, &messages[index + 1..std::mem::replace(&mut end, index)]));
    let spans: Vec<_> = spans.collect();
    if spans.len() < LOOP_REPEATS {
        return None;
    }
    // Latest first, and parsed only as far as they repeat.
    let cells: Vec<OnceCell<Round<'_>>> = spans.iter().map(|_| OnceCell::new()).collect();
    let round = |at: usize| cells[at].get_or_init(|| Round::new(spans[at].0, spans[at].1));
    // A person who steps in gets an answer. Some clients add a user message to every round, though.
    let has_user_message = |at: usize| round(at).replies_of(Role::User).next().is_some();
    let is_last_from_user = messages.last().is_some_and(|it| it.role() == Role::User);
    if is_last_from_user && !has_user_message(1) {
        return None;
    }
    let is_repeat = |at: &usize| {
        (at + 1..spans.len()).take(CYCLE_ROUNDS_MAX).any(|it| round(*at).repeats(round(it)))
    };
    let stale = (0..spans.len()).take_while(is_repeat).count();
    if stale + 1 < LOOP_REPEATS {
        return None;
    }
    let repeats = 1 + (0..stale).filter(|at| round(*at).repeats(round(0))).count();
    let is_polling = (0..CYCLE_ROUNDS_MAX).any(|at| round(at).is_polling());
    (repeats >= if is_polling { POLLING_REPEATS } else { LOOP_REPEATS }).then_some(repeats)
}

/// Whether `text` ends with one passage of up to 1 kB, repeated at least [`LOOP_REPEATS`] times and over 1,000 bytes.
pub fn ends_in_repetition(text: &str) -> bool {
    if text.len() < REPEATED_BYTES_MIN {
        return false;
    }
    let reversed: Vec<u8> = text.bytes().rev().take(REPEATED_BYTES_MAX).collect();
    // The prefix function of Knuth, Morris and Pratt: a prefix's shortest period is its length less its longest border.
    let mut borders = vec![0; reversed.len()];
    (1..reversed.len()).any(|end| {
        let mut border = borders[end - 1];
        while border > 0 && reversed[end] != reversed[border] {
            border = borders[border - 1];
        }
        borders[end] = border + usize::from(reversed[end] == reversed[border]);
        let length = end + 1;
        length >= REPEATED_BYTES_MIN && length >= LOOP_REPEATS * (length - borders[end])
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::inference::tools::ToolCall;

    fn chat(rounds: impl IntoIterator<Item = (String, String)>) -> Vec<ChatMessage> {
        let mut messages = vec![ChatMessage::user("Fix it.")];
        for (index, (command, result)) in rounds.into_iter().enumerate() {
            let arguments = json!({ "command": command, "description": format!("Try {index}") });
            let (id, name) = (format!("call_{index}"), "shell".to_owned());
            let call = ToolCall { id: id.clone(), name, arguments: arguments.to_string() };
            messages.push(ChatMessage::assistant("").with_tool_calls(vec![call]));
            messages.push(ChatMessage::tool_result(id, result));
        }
        messages
    }

    /// Number of rounds after which a chat is first taken for a loop.
    fn detected_after(round: impl Fn(usize) -> (String, String)) -> Option<usize> {
        let messages = chat((0..70).map(round));
        (1..=70).find(|rounds| find_loop(&messages[..1 + 2 * rounds], usize::MAX).is_some())
    }

    #[test]
    fn timings_and_ids_do_not_hide_a_loop() {
        for template in [
            "Chunk ID: 3f#c\nWall time: 0.0# seconds\nProcess exited with code 1",
            "running 3 tests\nthread 'a' (4#) panicked\ntest result: FAILED. finished in 0.#s",
            "2026-01-01T10:11:12.#Z error <Job at 0x7f3a00#> in /tmp/tmpa#/x.py, pid #",
            "{\"error\":\"no\",\"request_id\":\"req_#\",\"duration_ms\":#}",
            "not found\n\n<system-reminder>\nTurn #\n</system-reminder>",
            "real\t0m1.#s\n--- FAIL: TestA (0.#s)\nTime: # ms",
        ] {
            let round = |it: usize| ("make".into(), template.replace('#', &it.to_string()));
            assert_eq!(detected_after(round), Some(LOOP_REPEATS), "{template}");
        }
    }

    #[test]
    fn the_order_of_lines_does_not_hide_a_loop() {
        let round =
            |it: usize| ("make".into(), ["a\nb\nc", "c\na\nb"][usize::from(it == 4)].into());
        assert_eq!(detected_after(round), Some(LOOP_REPEATS));
    }

    #[test]
    fn progress_is_no_loop_and_polling_gets_time() {
        let edits_between_tests = |it: usize| match it % 2 {
            0 => ("make test".to_owned(), "1 failed".to_owned()),
            _ => (format!("edit {it}"), "ok".to_owned()),
        };
        assert_eq!(detected_after(edits_between_tests), None);
        assert_eq!(detected_after(|it| ("make".into(), format!("{} failed in 2s", 99 - it))), None);
        assert_eq!(detected_after(|it| ("cat log".into(), format!("{it}.5% done"))), None);
        for (command, result) in
            [("cd x\nsleep 5; curl a", "error"), ("gh run view", "in_progress")]
        {
            assert_eq!(detected_after(|_| (command.into(), result.into())), Some(POLLING_REPEATS));
        }
    }

    #[test]
    fn reading_about_waiting_is_no_polling() {
        let source = "while pending { sleep(1); }\n".repeat(100);
        assert_eq!(
            detected_after(|_| ("cat src/poll.rs".into(), source.clone())),
            Some(LOOP_REPEATS)
        );
    }

    #[test]
    fn a_person_who_steps_in_gets_one_answer() {
        let mut messages = chat(vec![("make".to_owned(), "no".to_owned()); 9]);
        messages.push(ChatMessage::user("Try something else."));
        assert_eq!(find_loop(&messages, usize::MAX), None);
        messages.extend_from_within(1..3);
        assert_eq!(find_loop(&messages, usize::MAX), Some(10));
        assert_eq!(find_loop(&messages, LOOP_REPEATS - 1), None);
    }

    proptest! {
        #[test]
        fn a_cycle_is_detected_at_its_eighth_repeat(length in 1..=CYCLE_ROUNDS_MAX, lead in 0..20_usize) {
            let step = |it: usize| if it < lead { 100 + it } else { (it - lead) % length };
            let detected = detected_after(|it| (format!("step {}", step(it)), "no".to_owned()));
            prop_assert_eq!(detected, Some(lead + length * (LOOP_REPEATS - 1) + 1));
        }

        #[test]
        fn only_a_long_repetition_at_the_end_counts(start in "\\PC{0,200}", passage in "\\PC{1,200}") {
            let times = LOOP_REPEATS.max(REPEATED_BYTES_MIN.div_ceil(passage.len()));
            prop_assert!(ends_in_repetition(&(start + &passage.repeat(times))));
            let numbered: String = (0..times).map(|it| format!("{it}. {passage}\n")).collect();
            prop_assert!(!ends_in_repetition(&(passage.repeat(times) + &numbered)));
        }
    }
}

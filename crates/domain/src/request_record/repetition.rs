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

/// Arguments that a model varies when it tries the same command again.
const INCIDENTAL_FIELDS: [&str; 6] =
    ["description", "justification", "explanation", "timeout", "timeout_ms", "yield_time_ms"];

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

/// The parts of any result that differ between two runs of one command: timings, and what agents add.
static NOISE: LazyLock<Regex> = LazyLock::new(|| {
    let patterns = [
        // Without the alternative, each further match would search to the end again.
        r"<system-reminder>(?su:.*?)(?:</system-reminder>|\z)",
        r"\b(?:chunk id|original token count|tokens used): \w+",
        r"\b(?:\d+m)?\d+(?:[.,]\d+ ?| ?(?:[mnu]|(?u:\x{b5})))(?:[mnu]|(?u:\x{b5}))?s(?:ec(?:ond)?s?)?\b",
        r#"\b(?:duration|elapsed|took|latency|timestamp|wall time|(?:request|trace)[ _-]?id)(?:_\w+)?["':= ]{1,4}[a-z_-]*\d[\w.-]*"#,
        r"\d{4}[-/]\d\d[-/]\d\d[T ]\d\d:\d\d:\d\d(?:[.,]\d+)?",
    ];
    regex(&format!("(?i-u){}", patterns.join("|")))
});

/// Further parts that differ between two reports of one failure. In a success, they may be all that shows the progress.
static FAILURE_NOISE: LazyLock<Regex> = LazyLock::new(|| {
    let patterns = [
        r"\b(?:\d+m)?\d+ ?s(?:ec(?:ond)?s?)?\b|\d\d?:\d\d:\d\d(?:[.,]\d+)?",
        r#"\b(?:after|time|ts)(?:_\w+)?["':= ]{1,4}\d[\d.]*"#,
        r#"\b(?:(?:session|correlation)[ _-]?id|pid|seed)["':= ]{1,4}[\w-]+"#,
        r"\b0x[0-9a-f]{6,}|\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b",
        r"/tmp/[\w.-]+(?:/pytest-\d+)?|\(\d+\) panicked|\(node:\d+\)",
    ];
    regex(&format!("(?i-u){}", patterns.join("|")))
});

/// Tool names and commands that wait on purpose.
static WAITING_CALL: LazyLock<Regex> = LazyLock::new(|| {
    regex(
        r"(?i-u)(?:^|[\s;&|(.-])(?:sleep|wait|watch|poll)(?:$|[\s;(])|^(?:write stdin|(?:Bash|Task) Output)$",
    )
});

/// Results that ask for patience, unless they also match [`FAILURE`].
static UNFINISHED: LazyLock<Regex> = LazyLock::new(|| {
    regex(
        r"(?i-u)\b(?:(?:pend|runn|wait|process|build|creat|start|deploy|provision|initializ|updat)ing|in[ -]progress|queued|not ready)\b",
    )
});

/// Reports of a failure, as opposed to mentions of one.
static FAILURE: LazyLock<Regex> = LazyLock::new(|| {
    let patterns = [
        r#"^[!-~]* ?error\b|\berror["']? ?[:\[]|(?-i:\b(?:ERROR|FAIL(?:ED)?)\b)|\d failed|\bfailed(?: to|:|[.!\x22}, ]*$)|\*\*\* "#,
        r"\b(?:fatal|panic(?:ked)?|traceback|exception|segmentation fault|test result)\b",
        r"\b(?:denied|refused|cannot|unable to|not found|no such|timed out)\b",
    ];
    regex(&format!("(?im-u){}", patterns.join("|")))
});

/// A command's failure, which does not rule out polling: some commands report "pending" that way.
static EXIT_CODE: LazyLock<Regex> = LazyLock::new(|| regex(r"(?i-u)(?:code|exit status):? [1-9]"));

/// Whether `words` matches `text` once its identifiers are split into words, and what it denies is left out, such as
/// `"error": null` or `--no-watch`.
fn mentions(words: &Regex, text: &str) -> bool {
    static WORD_BREAK: LazyLock<Regex> = LazyLock::new(|| regex("([a-z])([A-Z])|_"));
    static DENIED: LazyLock<Regex> = LazyLock::new(|| {
        regex(
            r#"(?i-u)\b(?:0|no)[ -](?:error|fail|wait|watch)\w*|\w+["']? ?[:=] ?(?:(?:null|none|false)\b|0(?m:[,}]|$)|""|\[\])"#,
        )
    });
    words.is_match(&DENIED.replace_all(&WORD_BREAK.replace_all(text, "$1 $2"), ""))
}

/// Returns the lines of `texts` without their noise, sorted: parallel calls, tests and streams finish in any order.
fn comparable_lines<'t>(texts: impl Iterator<Item = &'t str>) -> Vec<String> {
    let mut lines = Vec::new();
    for text in texts {
        if text.len() > NORMALIZED_BYTES_MAX {
            lines.push(text.to_owned());
            continue;
        }
        let mut text = NOISE.replace_all(text, "").into_owned();
        if EXIT_CODE.is_match(&text) || mentions(&FAILURE, &text) {
            text = FAILURE_NOISE.replace_all(&text, "").into_owned();
        }
        lines.extend(text.lines().map(str::trim).filter(|it| !it.is_empty()).map(str::to_owned));
    }
    lines.sort_unstable();
    lines
}

/// An answer with tool calls, and the messages between it and the next answer.
struct Round<'r> {
    replies: &'r [ChatMessage],
    calls: Vec<(&'r str, Value)>,
    /// The [`comparable_lines`] of the results, and of the user's messages.
    lines: OnceCell<[Vec<String>; 2]>,
}

impl<'r> Round<'r> {
    fn new(answer: &'r ChatMessage, replies: &'r [ChatMessage]) -> Self {
        let calls = answer.tool_calls().iter().map(|call| {
            let mut arguments = call.arguments_object();
            if let Some(fields) = arguments.as_object_mut()
                && COMMAND_FIELDS.iter().any(|it| fields.contains_key(*it))
            {
                fields.retain(|name, _| !INCIDENTAL_FIELDS.contains(&name.as_str()));
            }
            (call.name.as_str(), arguments)
        });
        Self { replies, calls: calls.collect(), lines: OnceCell::new() }
    }

    fn replies_of(&self, role: Role) -> impl Iterator<Item = &'r str> + use<'r> {
        self.replies.iter().filter(move |it| it.role() == role).map(ChatMessage::text)
    }

    fn lines(&self) -> &[Vec<String>; 2] {
        self.lines.get_or_init(|| {
            [Role::Tool, Role::User].map(|it| comparable_lines(self.replies_of(it)))
        })
    }

    fn repeats(&self, other: &Self) -> bool {
        let images = |round: &Self| round.replies.iter().flat_map(ChatMessage::images);
        self.calls == other.calls && images(self).eq(images(other)) && {
            let ([results, said], [other_results, other_said]) = (self.lines(), other.lines());
            // A new task in each round is progress. One remark between rounds without any is not.
            results == other_results
                && (said == other_said || said.is_empty() || other_said.is_empty())
        }
    }

    fn is_polling(&self) -> bool {
        let is_waiting = |(name, arguments): &(&str, Value)| {
            let commands = COMMAND_FIELDS.iter().map(|it| &arguments[it]);
            // Some tools take a command as a list of words.
            let words =
                commands.flat_map(|it| it.as_array().map_or(std::slice::from_ref(it), |it| it));
            words.filter_map(Value::as_str).chain([*name]).any(|it| mentions(&WAITING_CALL, it))
                || arguments["action"] == "wait"
        };
        let is_unfinished = |it: &str| {
            it.len() <= STATUS_BYTES_MAX && mentions(&UNFINISHED, it) && !mentions(&FAILURE, it)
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
    fn what_changes_in_a_success_is_progress() {
        for template in [
            "converted /tmp/scan_#.pdf",
            "{\"done\":\"0a1b2c3d-0000-4000-8000-0000000000#\",\"error\":null}",
            "0 errors, continuing after #00",
            "out_time=00:#:10.00",
            "ETA 8#s",
            "0x00005555555551# in main ()",
            "finished seed #",
            "converted /tmp/scan_#.pdf (errors: 1 so far), requeued failed job",
        ] {
            let round = |it: usize| ("next".into(), template.replace('#', &format!("{it:02}")));
            assert_eq!(detected_after(round), None, "{template}");
        }
    }

    #[test]
    fn a_status_is_polling_unless_it_is_a_failure() {
        for (command, result, repeats) in [
            ("job", r#"{"status":"running","error":null}"#, POLLING_REPEATS),
            ("job", r#"{"status": "in_progress", "failed": 0}"#, POLLING_REPEATS),
            ("stack", "CREATE_IN_PROGRESS", POLLING_REPEATS),
            ("pods", "web 0/1 ContainerCreating", POLLING_REPEATS),
            ("gh pr checks", "Exit code 8\nbuild\tpending", POLLING_REPEATS),
            ("make", "Building\nmake: *** No rule to make target", LOOP_REPEATS),
            ("make", "Building\nerror: 0 is not valid", LOOP_REPEATS),
            ("waitForJob", "nothing", POLLING_REPEATS),
            ("docker ps", "Cannot connect. Is the daemon running?", LOOP_REPEATS),
            ("node a.js", "Running build\nTypeError: x", LOOP_REPEATS),
            ("vitest --no-watch", "1 failed", LOOP_REPEATS),
        ] {
            let detected = detected_after(|_| (command.into(), result.into()));
            assert_eq!(detected, Some(repeats), "{result}");
        }
    }

    #[test]
    fn a_new_task_in_each_round_is_no_loop() {
        let round = chat([("label spam".to_owned(), "saved".to_owned())]).split_off(1);
        let repeats_with = |task: fn(usize) -> String| {
            let rounds =
                (0..9).flat_map(|it| [&round[..], &[ChatMessage::user(task(it))]].concat());
            find_loop(&rounds.collect::<Vec<_>>(), usize::MAX)
        };
        assert_eq!(repeats_with(|it| format!("Classify mail {it}.")), None);
        assert_eq!(repeats_with(|_| "Go on.".to_owned()), Some(9));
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

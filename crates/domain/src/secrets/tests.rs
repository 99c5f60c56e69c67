//! Limits and persistence. `tests/cloud/test_secrets.py` tests conversations on a node.

use super::*;
use crate::inference::InferenceRequest;
use crate::inference::conversation::ChatMessage;
use crate::inference::request::{RawInferenceRequest, RequestLimits};

fn account(rows: Vec<SecretRow>) -> AccountSecrets {
    AccountSecrets::new(Arc::new(Redactor::new([1; 32])), "ann", rows)
}

fn random(seed: usize) -> String {
    blake3::hash(&seed.to_le_bytes()).to_hex().to_string()
}

fn request(turns: &[&str]) -> InferenceRequest {
    let message = |(index, text): (usize, &&str)| {
        if index % 2 == 0 { ChatMessage::user(*text) } else { ChatMessage::assistant(*text) }
    };
    let raw = RawInferenceRequest::from_messages(turns.iter().enumerate().map(message).collect());
    raw.unwrap()
        .validate(&RequestLimits { prompt_chars_max: 16 << 20, ..RequestLimits::default() })
        .unwrap()
}

/// Redacts a request, and returns its texts. The destination answers it if `is_answered` is set.
fn send(
    account: &mut AccountSecrets,
    destination: &str,
    turns: &[&str],
    is_answered: bool,
) -> String {
    let mut request = request(turns);
    let redaction = account.redact(&mut request, destination, 0).unwrap();
    if !is_answered {
        account.forget_sent(redaction.sequence.unwrap());
    }
    request.messages().map(|it| it.text).collect()
}

#[test]
fn a_value_stays_in_a_message_only_for_the_destination_that_has_it() {
    let (mut account, value) = (account(Vec::new()), random(1));
    send(&mut account, "first", &[&value], true);
    send(&mut account, "unreachable", &[&value], false);
    let turns = [&*value, "What is that?", &format!("API_KEY={value}")];
    for (destination, count) in [("first", 1), ("unreachable", 0), ("other", 0)] {
        assert_eq!(send(&mut account, destination, &turns, true).matches(&value).count(), count);
    }
}

#[test]
fn a_word_that_was_restored_in_an_answer_does_not_leave_with_it() {
    let mut account = account(Vec::new());
    let answer = "Type sunshine to log in.";
    account.remember_restored(answer, std::slice::from_ref(&(5..13)), 0);
    let sent = send(&mut account, "cloud", &["Well?", answer, "I like sunshine."], true);
    assert!(sent.contains("Type BZR_SECRET_") && sent.ends_with("I like sunshine."), "{sent}");
}

#[test]
fn a_value_that_was_hidden_stays_hidden_when_it_is_registered_again() {
    let (mut account, value) = (account(Vec::new()), random(1));
    let file = |name: &str| SourceName { machine: String::new(), name: name.to_owned() };
    account.register(&file("/old"), &value, 0).unwrap();
    send(&mut account, "cloud", &[&value], true);
    account.register(&file("/new"), &value, 0).unwrap();
    account.remove(|it| it.name == "/old");
    assert!(!send(&mut account, "cloud", &[&value, "Yes.", "Go on."], true).contains(&value));
}

#[test]
fn an_account_is_bounded() {
    let mut account = account(Vec::new());
    let file = |index: usize| SourceName { machine: String::new(), name: format!("/{index}") };
    let content =
        |index: usize| (0..500).map(|it| random(index * 500 + it) + "\n").collect::<String>();
    let outcomes: Vec<_> = (0..4).map(|it| account.register(&file(it), &content(it), 0)).collect();
    assert_eq!(outcomes, [Ok(()), Ok(()), Ok(()), Err(RegistrationError::Full("/3".into()))]);

    let many: String =
        (0..=REMEMBERED_MAX).map(|it| format!("TOKEN={}\n", random(10_000 + it))).collect();
    send(&mut account, "cloud", &[&many], true);
    assert!(account.sources().next().unwrap().fingerprint_count() <= REMEMBERED_MAX);
    assert!(!send(&mut account, "cloud", &[&random(0)], true).contains(&random(0)));

    let mut rows = BTreeMap::new();
    for index in 0..3 * SENT_MAX as u64 / 100 {
        account.record_sent((index * 100..).take(100).collect());
        rows.extend(account.take_changed_rows().into_iter().filter(|it| it.0.starts_with("sent/")));
    }
    assert!(account.sent.len() <= SENT_MAX && rows.values().flatten().count() <= SENT_MAX / 100);
}

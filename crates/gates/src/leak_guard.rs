//! Stream filter that buffers possible credentials in a completion, so that none is sent before it is checked.

use crate::harm;

/// Minimum length, in bytes, at which a word that looks like a credential is held back from the stream for scanning.
const SUSPICIOUS_WORD_BYTES_MIN: usize = 8;

/// Minimum length in bytes of a streamed word that triggers a scan for credentials.
const SCANNED_WORD_BYTES_MIN: usize = 16;

/// Maximum bytes of a streamed word that are withheld as a possible credential. The same number of bytes of already
/// sent text is kept as context for the scan.
const WINDOW_BYTES: usize = 2048;

/// Filter for one streamed completion, which withholds text that may be a leaked credential until it is checked.
#[derive(Debug, Default)]
pub struct CredentialLeakFilter {
    /// Scan buffer: the tail of the text already sent to the client, followed by the text not yet sent.
    text: String,
    released_len: usize,
    /// Whether the model generated a credential that does not occur in the conversation. If so, no more text is sent.
    is_blocked: bool,
}

impl CredentialLeakFilter {
    /// Adds a chunk of generated text and returns the text that is safe to send to the client now, which may be empty.
    ///
    /// A credential for which `is_in_conversation` returns true is not treated as a leak.
    pub fn push(&mut self, chunk: &str, is_in_conversation: impl Fn(&str) -> bool) -> String {
        self.text.push_str(chunk);
        if self.is_blocked {
            return String::new();
        }
        let last_word = self.start_of_word_ending_at(self.text.len());
        let end = if may_be_credential(&self.text[last_word..]) {
            last_word.max(self.released_len)
        } else {
            self.text.len()
        };
        self.scan_and_release(end, is_in_conversation)
    }

    /// Scans all withheld text, even an unfinished word, and returns it unless it leaks a credential.
    ///
    /// Call this before streaming the model's reasoning, so that the client receives the output in the order in which
    /// it was generated.
    pub fn flush(&mut self, is_in_conversation: impl Fn(&str) -> bool) -> String {
        if self.is_blocked {
            String::new()
        } else {
            self.scan_and_release(self.text.len(), is_in_conversation)
        }
    }

    /// Scans `text`, which is streamed beside the completion, and blocks the stream if it leaks a credential.
    pub fn inspect(&mut self, text: &str, is_in_conversation: impl Fn(&str) -> bool) {
        self.is_blocked = self.is_blocked || has_long_word(text) && leaks(text, is_in_conversation);
    }

    /// Whether a leak was found, so that nothing may be sent until the gates have decided.
    pub const fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Releases the withheld text up to byte `end`, unless it contains a credential that is not in the conversation.
    fn scan_and_release(
        &mut self,
        end: usize,
        is_in_conversation: impl Fn(&str) -> bool,
    ) -> String {
        let new_words = &self.text[self.start_of_word_ending_at(self.released_len)..end];
        if end > self.released_len && has_long_word(new_words) {
            self.is_blocked = leaks(&self.text[..end], is_in_conversation);
            if self.is_blocked {
                return String::new();
            }
        }
        let released = self.text[self.released_len..end].to_owned();
        let stale = if end > 2 * WINDOW_BYTES {
            self.text.floor_char_boundary(end - WINDOW_BYTES)
        } else {
            0
        };
        self.text.drain(..stale);
        self.released_len = end - stale;
        released
    }

    /// Returns the withheld text without scanning it for credentials. Call this only after the whole completion has
    /// passed the gates (content checks).
    pub fn take_remaining_unscanned(&mut self) -> String {
        self.text.split_off(self.released_len)
    }

    fn start_of_word_ending_at(&self, end: usize) -> usize {
        self.text[..end].trim_end_matches(is_credential_char).len()
    }
}

fn has_long_word(text: &str) -> bool {
    text.split(|it| !is_credential_char(it)).any(|it| it.len() >= SCANNED_WORD_BYTES_MIN)
}

fn leaks(text: &str, is_in_conversation: impl Fn(&str) -> bool) -> bool {
    harm::find_sensitive_spans(text)
        .iter()
        .any(|it| it.kind.is_credential() && !is_in_conversation(it.longest_word(text)))
}

fn is_credential_char(ch: char) -> bool {
    ch.is_ascii_alphanumeric() || "_-+/=.:".contains(ch)
}

fn may_be_credential(word: &str) -> bool {
    let is_unusual =
        |it: u8| it.is_ascii_digit() || it.is_ascii_uppercase() || b"_-/".contains(&it);
    (SUSPICIOUS_WORD_BYTES_MIN..WINDOW_BYTES).contains(&word.len())
        && word.bytes().skip(1).any(is_unusual)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the released text and the text still buffered at the end.
    fn filter_stream(text: &str, chunk_chars: usize, is_in_conversation: bool) -> (String, String) {
        let (mut filter, chars) =
            (CredentialLeakFilter::default(), text.chars().collect::<Vec<_>>());
        let released = chars
            .chunks(chunk_chars)
            .map(|it| filter.push(&String::from_iter(it), |_| is_in_conversation))
            .collect();
        (released, filter.take_remaining_unscanned())
    }

    #[test]
    fn a_new_credential_is_not_released_however_the_stream_is_split() {
        let body = "q7Zk2LmX9vB4tR8wq1Nd5Hs3Jc6Fp0Ye";
        let pem = format!("-----BEGIN {0}-----\n{body}{body}\n-----END {0}-----", "PRIVATE KEY");
        for secret in [format!("sk_live_{body}"), pem] {
            let text =
                format!("{} The key is {secret} and that is all.", "Gr\u{fc}\u{df}e. ".repeat(700));
            for chunk_chars in [1, 3, 7, 64, 9999] {
                let (released, withheld) = filter_stream(&text, chunk_chars, false);
                assert!(!released.contains(&body[..SUSPICIOUS_WORD_BYTES_MIN]), "{chunk_chars}");
                assert_eq!(released + &withheld, text);
                assert_eq!(filter_stream(&text, chunk_chars, true), (text.clone(), String::new()));
            }
        }
    }
}

//! Incremental decoding of token bytes into streamable text, with stop string detection.
//!
//! A token may end inside a UTF-8 character, and a stop string may span tokens. Bytes that could still be part of
//! either are held back, so emitted text never has to be retracted and does not depend on the token boundaries. The rest
//! of their token is held back with them: an answer that is resumed from the middle of a token goes on with another word.

/// Output of a [`TextStreamDecoder`]: text that is safe to emit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DecodedText {
    /// Newly decoded text; may be empty.
    pub text: String,
    /// The stop string that matched, if any. Further input is then ignored.
    pub stopped_by: Option<String>,
}

/// Incremental UTF-8 decoder that ends at a stop string.
#[derive(Clone, Debug)]
pub struct TextStreamDecoder {
    stops: Vec<String>,
    /// Bytes of an incomplete character.
    partial_char: Vec<u8>,
    /// Text of the tokens that may hold the start of a stop string or of a character.
    pending: String,
    /// Offsets in `pending` at which a token ended between two characters, in ascending order.
    token_ends: Vec<usize>,
    stopped_by: Option<String>,
}

impl TextStreamDecoder {
    /// Creates a decoder that ends its output at any of `stops`. Empty stop strings are ignored.
    #[must_use]
    pub fn new(stops: &[String]) -> Self {
        let stops = stops.iter().filter(|stop| !stop.is_empty()).cloned().collect();
        Self {
            stops,
            partial_char: Vec::new(),
            pending: String::new(),
            token_ends: Vec::new(),
            stopped_by: None,
        }
    }

    /// Appends the bytes of one token and returns the text that is safe to emit. Invalid UTF-8 becomes U+FFFD.
    ///
    /// If several stop strings match, the one that ends first wins, and of those the longest.
    pub fn push(&mut self, bytes: &[u8]) -> DecodedText {
        if self.stopped_by.is_some() {
            return DecodedText { text: String::new(), stopped_by: self.stopped_by.clone() };
        }
        self.partial_char.extend_from_slice(bytes);
        let searched = self.pending.len();
        drain_complete_chars(&mut self.partial_char, &mut self.pending);
        if let Some((start, stop)) = self.find_first_stop_string(searched) {
            self.stopped_by = Some(stop.to_owned());
            self.pending.truncate(start);
            self.partial_char.clear();
            let text = std::mem::take(&mut self.pending);
            return DecodedText { text, stopped_by: self.stopped_by.clone() };
        }
        let safe_len = self.pending.len() - self.partial_stop_string_match_len();
        if self.partial_char.is_empty() && self.pending.len() > searched {
            self.token_ends.push(self.pending.len());
        }
        let safe_tokens = self.token_ends.partition_point(|end| *end <= safe_len);
        let emitted_len = self.token_ends.drain(..safe_tokens).next_back().unwrap_or(0);
        self.token_ends.iter_mut().for_each(|end| *end -= emitted_len);
        let rest = self.pending.split_off(emitted_len);
        DecodedText { text: std::mem::replace(&mut self.pending, rest), stopped_by: None }
    }

    /// Flushes the held-back text. An incomplete character is dropped.
    #[must_use]
    pub fn finish(self) -> DecodedText {
        DecodedText { text: self.pending, stopped_by: self.stopped_by }
    }

    /// Finds the stop string that ends first after byte `searched_bytes`, and returns it with its start offset.
    fn find_first_stop_string(&self, searched_bytes: usize) -> Option<(usize, &str)> {
        let matches = self.stops.iter().filter_map(|stop| {
            let from = (searched_bytes + 1).saturating_sub(stop.len());
            let from = (0..=from).rev().find(|&at| self.pending.is_char_boundary(at))?;
            let start = from + self.pending.get(from..)?.find(stop.as_str())?;
            Some((start + stop.len(), start, stop.as_str()))
        });
        matches.min().map(|(_end, start, stop)| (start, stop))
    }

    /// Length of the longest suffix of the held text that is a prefix of a stop string, in bytes.
    fn partial_stop_string_match_len(&self) -> usize {
        let overlap_len = |stop: &String| {
            let len_max = self.pending.len().min(stop.len() - 1);
            (1..=len_max).rev().find(|&n| self.pending.as_bytes().ends_with(&stop.as_bytes()[..n]))
        };
        self.stops.iter().filter_map(overlap_len).max().unwrap_or(0)
    }
}

/// Moves all complete characters from `bytes` to `text`, leaving an incomplete last one.
fn drain_complete_chars(bytes: &mut Vec<u8>, text: &mut String) {
    let mut consumed = 0;
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        consumed += chunk.valid().len();
        let is_last = consumed + chunk.invalid().len() == bytes.len();
        if chunk.invalid().is_empty() || is_last && is_incomplete_char(chunk.invalid()) {
            break;
        }
        text.push(char::REPLACEMENT_CHARACTER);
        consumed += chunk.invalid().len();
    }
    bytes.drain(..consumed);
}

/// Whether the bytes are a valid but incomplete UTF-8 character.
fn is_incomplete_char(bytes: &[u8]) -> bool {
    matches!(std::str::from_utf8(bytes), Err(error) if error.error_len().is_none())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn run(stops: &[&str], tokens: &[&[u8]]) -> (Vec<String>, bool) {
        let stops: Vec<String> = stops.iter().map(|stop| (*stop).to_owned()).collect();
        let mut decoder = TextStreamDecoder::new(&stops);
        let mut texts = Vec::new();
        for token in tokens {
            let decoded = decoder.push(token);
            texts.push(decoded.text);
            if decoded.stopped_by.is_some() {
                return (texts, true);
            }
        }
        let last = decoder.finish();
        texts.push(last.text);
        (texts, last.stopped_by.is_some())
    }

    #[test]
    fn text_without_stop_strings_is_emitted_immediately() {
        assert_eq!(
            run(&[], &[b"one ", b"two"]),
            (vec!["one ".into(), "two".into(), String::new()], false)
        );
    }

    #[test]
    fn a_character_split_over_tokens_is_held_back_until_whole() {
        let (texts, _) = run(&[], &[b"a\xe2", b"\x82", b"\xacb"]);
        assert_eq!(texts, ["", "", "a\u{20ac}b", ""]);
    }

    #[test]
    fn an_unfinished_character_at_the_end_is_left_out() {
        let (texts, _) = run(&[], &[b"a\xe2\x82"]);
        assert_eq!(texts, ["", "a"]);
    }

    #[test]
    fn invalid_utf8_becomes_replacement_characters() {
        let (texts, _) = run(&[], &[b"a\xff\xfeb"]);
        assert_eq!(texts, ["a\u{fffd}\u{fffd}b", ""]);
    }

    #[test]
    fn a_stop_string_split_over_tokens_is_never_shown() {
        let (texts, is_stopped) = run(&["\nUser:"], &[b"yes", b"\n", b"Us", b"er", b": no"]);
        assert_eq!((texts.concat(), is_stopped), ("yes".to_owned(), true));
    }

    #[test]
    fn partial_stop_match_is_emitted_after_a_mismatch() {
        let (texts, is_stopped) = run(&["END"], &[b"an", b" E", b"N", b"emy"]);
        assert_eq!(texts, ["an", "", "", " ENemy", ""]);
        assert!(!is_stopped);
    }

    #[test]
    fn partial_stop_match_is_flushed_on_finish() {
        assert_eq!(run(&["END"], &[b"the", b" EN"]).0, ["the", "", " EN"]);
    }

    #[test]
    fn stop_string_that_ends_first_wins() {
        assert_eq!(run(&["abcd", "bc"], &[b"abcd"]).0.concat(), "a");
        assert_eq!(run(&["abc", "bc"], &[b"xabc"]).0.concat(), "x");
    }

    #[test]
    fn an_empty_stop_string_stops_nothing() {
        assert_eq!(run(&[""], &[b"a", b"b"]), (vec!["a".into(), "b".into(), String::new()], false));
    }

    proptest! {
        #[test]
        fn output_is_independent_of_token_boundaries(
            bytes in prop::collection::vec(
                prop_oneof![Just(b'a'), Just(b'b'), Just(0xe2), Just(0x82), Just(0xac), Just(0xff)],
                0..40,
            ),
            cuts in prop::collection::vec(0usize..40, 0..8),
            stops in prop::collection::vec("[ab\u{20ac}\u{fffd}]{1,4}", 0..4),
        ) {
            let mut cuts: Vec<usize> = cuts.into_iter().map(|cut| cut.min(bytes.len())).collect();
            cuts.extend([0, bytes.len()]);
            cuts.sort_unstable();
            let tokens: Vec<&[u8]> = cuts.windows(2).map(|w| &bytes[w[0]..w[1]]).collect();
            let stops: Vec<&str> = stops.iter().map(String::as_str).collect();
            let (streamed, streamed_stopped) = run(&stops, &tokens);
            let (unsplit, unsplit_stopped) = run(&stops, &[&bytes]);
            // Until the end, the text so far is that of whole tokens.
            for count in 0..streamed.len() {
                let text = streamed[..count].concat();
                prop_assert!(cuts.iter().any(|cut| String::from_utf8_lossy(&bytes[..*cut]) == text));
            }
            let streamed = streamed.concat();
            prop_assert_eq!(&streamed, &unsplit.concat());
            prop_assert_eq!(streamed_stopped, unsplit_stopped);
            for stop in &stops {
                prop_assert!(!streamed.contains(stop));
            }
            let text = String::from_utf8_lossy(&bytes);
            let rest = text.strip_prefix(streamed.as_str());
            // Only an incomplete last character may be missing.
            let is_complete = rest.is_some_and(|rest| ["", "\u{fffd}"].contains(&rest));
            prop_assert!(rest.is_some() && (streamed_stopped || is_complete));
        }
    }
}

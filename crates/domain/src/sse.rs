//! Incremental parser for server-sent events (SSE).
//!
//! Follows the [HTML standard](https://html.spec.whatwg.org/multipage/server-sent-events.html), with three exceptions:
//! invalid UTF-8 is an error rather than replaced, an event truncated by the end of the stream is still returned, and
//! events have a size limit.

/// A server-sent event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SseEvent {
    /// Event type; empty if it has none.
    pub name: String,
    /// Event data; multiple `data` lines are joined by line feeds.
    pub data: String,
}

/// Parse error of an event stream.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SseError {
    /// An event is too long.
    #[error("a server-sent event exceeds {bytes_max} bytes")]
    TooLong {
        /// Size limit, in bytes.
        bytes_max: usize,
    },
    /// A line is not valid UTF-8.
    #[error("a server-sent event is not UTF-8")]
    InvalidUtf8,
}

/// Incremental SSE parser, which accepts chunks split at any byte.
#[derive(Debug)]
pub struct SseParser {
    /// Maximum size of a line and of an event's data, in bytes.
    bytes_max: usize,
    /// Buffered input.
    buffer: Vec<u8>,
    /// Bytes of the buffer already consumed.
    consumed: usize,
    /// Bytes of the buffer already searched for a line ending.
    scanned: usize,
    /// Whether the last line ended with CR, so that a directly following LF is skipped as part of a CRLF.
    skips_line_feed: bool,
    is_past_first_line: bool,
    event: SseEvent,
    has_data: bool,
    comment: Option<String>,
}

impl SseParser {
    /// Creates a parser for events of at most `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            buffer: Vec::new(),
            consumed: 0,
            scanned: 0,
            skips_line_feed: false,
            is_past_first_line: false,
            event: SseEvent::default(),
            has_data: false,
            comment: None,
        }
    }

    /// Appends a chunk of input.
    ///
    /// # Errors
    /// [`SseError::TooLong`] when a line exceeds the size limit.
    pub fn push(&mut self, chunk: &[u8]) -> Result<(), SseError> {
        self.buffer.drain(..self.consumed);
        self.scanned = self.scanned.saturating_sub(self.consumed);
        self.consumed = 0;
        self.buffer.extend_from_slice(chunk);
        let is_line_end = |byte: &u8| matches!(byte, b'\n' | b'\r');
        let is_too_long = self.buffer.len() > self.bytes_max
            && !self.buffer[..self.bytes_max].iter().any(is_line_end);
        if is_too_long { Err(self.too_long_error()) } else { Ok(()) }
    }

    /// Returns the next event; `None` until one is complete.
    ///
    /// # Errors
    /// When the event is too long or not UTF-8.
    pub fn next_event(&mut self) -> Result<Option<SseEvent>, SseError> {
        loop {
            if self.skips_line_feed && self.consumed < self.buffer.len() {
                self.consumed += usize::from(self.buffer[self.consumed] == b'\n');
                self.skips_line_feed = false;
            }
            let line_start = self.consumed;
            let scan_start = self.scanned.max(line_start);
            let end = memchr::memchr2(b'\n', b'\r', &self.buffer[scan_start..]);
            let Some(end) = end.map(|end| scan_start + end) else {
                self.scanned = self.buffer.len();
                return Ok(None);
            };
            self.skips_line_feed = self.buffer[end] == b'\r';
            self.consumed = end + 1;
            if let Some(event) = self.parse_line(line_start, end)? {
                return Ok(Some(event));
            }
        }
    }

    /// Returns the last comment that [`Self::next_event`] has passed since the last call, unless it is empty.
    pub fn take_comment(&mut self) -> Option<String> {
        self.comment.take()
    }

    /// Signals the end of the stream, and returns the unterminated last event, if any.
    ///
    /// # Errors
    /// When the event is too long or not UTF-8.
    pub fn finish(&mut self) -> Result<Option<SseEvent>, SseError> {
        self.push(b"\n\n")?;
        // The first line end closes the last line, the second one the event.
        self.next_event()
    }

    /// Parses the line at `start..end` in the buffer; an empty line ends an event.
    fn parse_line(&mut self, start: usize, end: usize) -> Result<Option<SseEvent>, SseError> {
        let line = &self.buffer[start..end];
        // A byte order mark at the very beginning is not part of the text.
        let line = match line.strip_prefix(b"\xef\xbb\xbf") {
            Some(rest) if !self.is_past_first_line => rest,
            _ => line,
        };
        self.is_past_first_line = true;
        if line.is_empty() {
            let event = std::mem::take(&mut self.event);
            // An event without data is not dispatched.
            return Ok(std::mem::take(&mut self.has_data).then_some(event));
        }
        let line = std::str::from_utf8(line).map_err(|_| SseError::InvalidUtf8)?;
        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "data" => {
                let separator = if std::mem::replace(&mut self.has_data, true) { "\n" } else { "" };
                if self.event.data.len() + separator.len() + value.len() > self.bytes_max {
                    return Err(self.too_long_error());
                }
                self.event.data.push_str(separator);
                self.event.data.push_str(value);
            }
            "event" => value.clone_into(&mut self.event.name),
            "" if !value.is_empty() => self.comment = Some(value.to_owned()),
            // Ignore `id`, `retry` and unknown fields.
            _ => {}
        }
        Ok(None)
    }

    fn too_long_error(&self) -> SseError {
        SseError::TooLong { bytes_max: self.bytes_max }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BYTES_MAX: usize = 256 * 1024;

    const STREAM: &str = concat!(
        "\u{feff}data: na\u{ef}ve\r\n\r\n",
        ": a comment\n\n",
        "event: error\rdata:one\rdata: two\r\r",
        "data\n\n",
        "id: 7\nretry: 1\nunknown: x\ndata:  \u{1f600}\n\n",
        "event: lost\n\n",
        "data: [DONE]\n",
    );

    fn event(name: &str, data: &str) -> SseEvent {
        SseEvent { name: name.into(), data: data.into() }
    }

    fn expected_events() -> Vec<SseEvent> {
        let smile = event("", " \u{1f600}");
        vec![event("", "na\u{ef}ve"), event("error", "one\ntwo"), event("", ""), smile]
    }

    fn drain_events(parser: &mut SseParser) -> Result<Vec<SseEvent>, SseError> {
        std::iter::from_fn(|| parser.next_event().transpose()).collect()
    }

    proptest! {
        #[test]
        fn events_do_not_depend_on_where_chunks_end(
            mut cuts in proptest::collection::vec(0..STREAM.len(), 0..20),
        ) {
            cuts.sort_unstable();
            let mut parser = SseParser::new(BYTES_MAX);
            let (mut parsed, mut from) = (Vec::new(), 0);
            for to in cuts.into_iter().chain([STREAM.len()]) {
                parser.push(&STREAM.as_bytes()[from..to]).unwrap();
                parsed.extend(drain_events(&mut parser).unwrap());
                from = to;
            }
            prop_assert_eq!(parsed, expected_events());
            prop_assert_eq!(parser.finish(), Ok(Some(event("", "[DONE]"))));
            prop_assert_eq!(parser.finish(), Ok(None));
        }

        #[test]
        fn arbitrary_bytes_never_panic(
            chunks in proptest::collection::vec(
                proptest::collection::vec(prop_oneof![
                    any::<u8>(), Just(b'\n'), Just(b'\r'), Just(b':'), Just(b'd'),
                ], 0..64),
                0..8,
            ),
        ) {
            let mut parser = SseParser::new(BYTES_MAX);
            for chunk in chunks {
                if parser.push(&chunk).is_err() || drain_events(&mut parser).is_err() {
                    break;
                }
            }
            let _ = parser.finish();
        }

        #[test]
        fn event_data_round_trips(
            texts in proptest::collection::vec("[^\r\n]{0,20}(\n[^\r\n]{0,20}){0,3}", 0..6),
        ) {
            let mut parser = SseParser::new(BYTES_MAX);
            for text in &texts {
                for line in text.split('\n') {
                    parser.push(format!("data: {line}\n").as_bytes()).unwrap();
                }
                parser.push(b"\n").unwrap();
            }
            let data: Vec<_> = drain_events(&mut parser).unwrap().into_iter().map(|e| e.data).collect();
            prop_assert_eq!(data, texts);
        }
    }

    #[test]
    fn invalid_utf8_is_an_error() {
        let mut parser = SseParser::new(BYTES_MAX);
        parser.push(b"data: \xff\n\n").unwrap();
        assert_eq!(parser.next_event(), Err(SseError::InvalidUtf8));
    }

    #[test]
    fn lines_and_events_are_bounded() {
        let mut parser = SseParser::new(BYTES_MAX);
        let mut chunks = std::iter::repeat_n(vec![b'x'; 64 * 1024], 5);
        assert!(chunks.any(|chunk| parser.push(&chunk) == Err(SseError::TooLong { bytes_max: BYTES_MAX })));
        let line = format!("data: {}\n", "x".repeat(100_000));
        let mut parser = SseParser::new(BYTES_MAX);
        let is_too_long = (0..4).any(|_| {
            parser.push(line.as_bytes()).unwrap();
            drain_events(&mut parser) == Err(SseError::TooLong { bytes_max: BYTES_MAX })
        });
        assert!(is_too_long);
    }
}

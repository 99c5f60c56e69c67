//! Download policy: response handling, retry with backoff, and stall detection.

use std::time::Duration;

/// Consecutive failures without progress after which a download is abandoned.
pub const FAILURES_MAX: u32 = 6;
/// Longest `Retry-After` that is honoured; a longer one fails the download and leaves the decision to the user.
pub const RETRY_AFTER_MAX: Duration = Duration::from_secs(120);
/// Maximum redirects per request. A hub needs one or two.
pub const REDIRECTS_MAX: usize = 5;
/// Initial backoff, which doubles with each failure.
pub const BACKOFF_INITIAL: Duration = Duration::from_secs(1);
/// Maximum backoff, unless the server asks for more.
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// Parameters of a download request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeRequest {
    /// Bytes already downloaded. If not 0, the request has a `Range` header.
    pub offset: u64,
    /// Size of the whole file, in bytes.
    pub total: u64,
    /// Whether the request carried a Hugging Face access token.
    pub has_token: bool,
}

/// Response status and headers that decide how a download resumes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DownloadResponseHead {
    /// HTTP status code.
    pub status: u16,
    /// `Content-Length`, if it is a number.
    pub length: Option<u64>,
    /// `Content-Range`.
    pub range: Option<String>,
    /// Value of the `Content-Encoding` response header.
    pub encoding: Option<String>,
    /// `Retry-After`, in seconds or as the time until its date.
    pub retry_after: Option<Duration>,
    /// Whether the response has a `Location` header.
    pub has_location: bool,
}

/// Next action of a download, decided from the server's HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NextDownloadAction {
    /// Append the body to the partial file.
    Append,
    /// The body is the whole file: discard the partial file.
    Overwrite,
    /// The partial file is unusable: request the whole file.
    Restart,
    /// Follow the redirect.
    FollowRedirect,
    /// Retry after a backoff.
    Retry {
        /// Reason for the retry.
        reason: String,
        /// Delay requested by the server.
        after: Option<Duration>,
    },
    /// Fail: a retry would not help.
    GiveUp(PermanentDownloadError),
}

/// Permanent failure of a download.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PermanentDownloadError {
    /// The model hub requires an access token for this file.
    #[error(
        "the model hub requires an access token (HTTP {0}): set HF_TOKEN, and accept the model's licence on its page \
         if required"
    )]
    TokenMissing(u16),
    /// The Hugging Face access token does not grant access to the file.
    #[error(
        "the model hub rejected the access token (HTTP {0}): check HF_TOKEN, and accept the model's licence on its \
         page if required"
    )]
    TokenRejected(u16),
    /// There is no such file.
    #[error("the download server does not have the model file (HTTP {0})")]
    NotFound(u16),
    /// The server returned another HTTP status, for which the download is not retried.
    #[error("the server rejected the download request (HTTP {0})")]
    Status(u16),
    /// `Retry-After` exceeds [`RETRY_AFTER_MAX`].
    #[error("the download server asks to retry in {} s, which is too long to wait", .0.as_secs())]
    RetryAfterTooLong(Duration),
    /// The file has an unexpected size.
    #[error("the model file on the download server has {found} bytes; expected {expected}")]
    SizeMismatch {
        /// File size that the server reported, in bytes.
        found: u64,
        /// Expected size of the file, in bytes.
        expected: u64,
    },
    /// The server sent a partial response although the request had no `Range` header.
    #[error("the server sent a range that was not requested (Content-Range {0:?})")]
    Range(Option<String>),
    /// The server used a content encoding that was not requested.
    #[error("the server used the content encoding {0}, which was not requested")]
    Encoding(String),
}

/// Decides the next action from a response's status and headers.
pub fn next_download_action(
    request: &RangeRequest,
    head: &DownloadResponseHead,
) -> NextDownloadAction {
    let retry = || match head.retry_after {
        Some(after) if after > RETRY_AFTER_MAX => {
            NextDownloadAction::GiveUp(PermanentDownloadError::RetryAfterTooLong(after))
        }
        after => NextDownloadAction::Retry { reason: format!("HTTP {}", head.status), after },
    };
    match head.status {
        200 | 206 => action_for_2xx_response(request, head),
        301 | 302 | 303 | 307 | 308 if head.has_location => NextDownloadAction::FollowRedirect,
        401 | 403 if request.has_token => {
            NextDownloadAction::GiveUp(PermanentDownloadError::TokenRejected(head.status))
        }
        401 | 403 => NextDownloadAction::GiveUp(PermanentDownloadError::TokenMissing(head.status)),
        404 | 410 => NextDownloadAction::GiveUp(PermanentDownloadError::NotFound(head.status)),
        // The partial file is longer than the file on the server.
        416 if request.offset > 0 => NextDownloadAction::Restart,
        408 | 425 | 429 | 500..=599 => retry(),
        status => NextDownloadAction::GiveUp(PermanentDownloadError::Status(status)),
    }
}

fn action_for_2xx_response(
    request: &RangeRequest,
    head: &DownloadResponseHead,
) -> NextDownloadAction {
    if let Some(encoding) = &head.encoding
        && !encoding.eq_ignore_ascii_case("identity")
    {
        return NextDownloadAction::GiveUp(PermanentDownloadError::Encoding(
            encoding.chars().take(32).collect(),
        ));
    }
    let expected = request.total;
    if head.status == 200 {
        return match head.length {
            Some(found) if found != expected => {
                NextDownloadAction::GiveUp(PermanentDownloadError::SizeMismatch { found, expected })
            }
            _ => NextDownloadAction::Overwrite,
        };
    }
    let range = head.range.as_deref().and_then(parse_content_range);
    match range {
        _ if request.offset == 0 => NextDownloadAction::GiveUp(PermanentDownloadError::Range(
            content_range_for_error_message(head),
        )),
        Some((_, _, Some(found))) if found != expected => {
            NextDownloadAction::GiveUp(PermanentDownloadError::SizeMismatch { found, expected })
        }
        // Accept a short range: the next request resumes from its end.
        Some((from, to, _)) if from == request.offset && to < expected => match head.length {
            Some(length) if length != to - from + 1 => NextDownloadAction::Restart,
            _ => NextDownloadAction::Append,
        },
        _ => NextDownloadAction::Restart,
    }
}

fn content_range_for_error_message(head: &DownloadResponseHead) -> Option<String> {
    head.range.as_ref().map(|range| range.chars().take(64).collect())
}

/// Parses a `Content-Range` such as `bytes 5-9/10` into first byte, last byte and total length, if given.
fn parse_content_range(text: &str) -> Option<(u64, u64, Option<u64>)> {
    let (span, total) = text.trim().strip_prefix("bytes ")?.split_once('/')?;
    let (from, to) = span.split_once('-')?;
    let (from, to) = (parse_unsigned(from)?, parse_unsigned(to)?);
    let total = if total == "*" { None } else { Some(parse_unsigned(total)?) };
    (from <= to).then_some((from, to, total))
}

fn parse_unsigned(text: &str) -> Option<u64> {
    // `parse` alone would accept a sign.
    text.bytes().all(|b| b.is_ascii_digit()).then(|| text.parse().ok()).flatten()
}

/// Exponential backoff with jitter after `failures` consecutive failures; `None` from [`FAILURES_MAX`] on.
///
/// The delay starts at `initial_delay`. `random_fraction` is a random number in [0, 1) that keeps clients from retrying
/// in lockstep. The result is at least `retry_after`, the delay that the server requested.
pub fn retry_backoff(
    failures: u32,
    initial_delay: Duration,
    random_fraction: f64,
    retry_after: Option<Duration>,
) -> Option<Duration> {
    if failures >= FAILURES_MAX {
        return None;
    }
    let doubled = initial_delay.saturating_mul(1 << failures.saturating_sub(1).min(16));
    let jittered = doubled.min(BACKOFF_MAX).mul_f64(0.5 + random_fraction.clamp(0.0, 1.0) / 2.0);
    Some(jittered.max(retry_after.unwrap_or_default()))
}

/// Stall detector for a server that sends data too slowly to ever finish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StallDetector {
    window: Duration,
    bytes_min: u64,
    window_start: Duration,
    bytes: u64,
}

impl StallDetector {
    /// Creates a detector that reports a stall if fewer than `bytes_min` bytes arrive per `window`; the first window
    /// starts at `now`.
    pub fn new(window: Duration, bytes_min: u64, now: Duration) -> Self {
        Self { window, bytes_min, window_start: now, bytes: 0 }
    }

    /// Records `bytes` received at `now`. Returns false if the download has stalled: a time window ended with fewer
    /// than the minimum bytes.
    pub fn record_and_check_throughput(&mut self, bytes: u64, now: Duration) -> bool {
        self.bytes = self.bytes.saturating_add(bytes);
        if now.saturating_sub(self.window_start) < self.window {
            return true;
        }
        let is_fast = self.bytes >= self.bytes_min;
        (self.window_start, self.bytes) = (now, 0);
        is_fast
    }
}

/// Whether a download may follow a redirect to the target.
///
/// The target must use TLS, unless both it and the original endpoint are loopback. A public endpoint may never redirect
/// to loopback, so neither a hub nor an on-path attacker can reach this machine's services (SSRF).
pub fn may_follow_redirect(
    endpoint_is_loopback: bool,
    target_is_tls: bool,
    target_is_loopback: bool,
) -> bool {
    if endpoint_is_loopback {
        target_is_tls || target_is_loopback
    } else {
        target_is_tls && !target_is_loopback
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request_from(offset: u64) -> RangeRequest {
        RangeRequest { offset, total: 100, has_token: false }
    }

    fn head(status: u16) -> DownloadResponseHead {
        DownloadResponseHead { status, ..DownloadResponseHead::default() }
    }

    fn partial_response(range: &str, length: Option<u64>) -> DownloadResponseHead {
        DownloadResponseHead { range: Some(range.into()), length, ..head(206) }
    }

    #[test]
    fn full_response_is_accepted_unless_its_length_differs() {
        for from in [0, 40] {
            assert_eq!(
                next_download_action(&request_from(from), &head(200)),
                NextDownloadAction::Overwrite
            );
            let right = DownloadResponseHead { length: Some(100), ..head(200) };
            assert_eq!(
                next_download_action(&request_from(from), &right),
                NextDownloadAction::Overwrite
            );
            for found in [0, 99, 101, u64::MAX] {
                let wrong = DownloadResponseHead { length: Some(found), ..head(200) };
                let size = PermanentDownloadError::SizeMismatch { found, expected: 100 };
                assert_eq!(
                    next_download_action(&request_from(from), &wrong),
                    NextDownloadAction::GiveUp(size)
                );
            }
        }
    }

    #[test]
    fn partial_response_is_appended_only_at_the_requested_offset() {
        for (range, length, action) in [
            ("bytes 40-99/100", Some(60), NextDownloadAction::Append),
            ("bytes 40-99/100", None, NextDownloadAction::Append),
            ("bytes 40-49/100", Some(10), NextDownloadAction::Append),
            ("bytes 40-99/*", Some(60), NextDownloadAction::Append),
            ("bytes 40-99/100", Some(61), NextDownloadAction::Restart),
            ("bytes 39-99/100", None, NextDownloadAction::Restart),
            ("bytes 0-99/100", None, NextDownloadAction::Restart),
            ("bytes 41-99/100", None, NextDownloadAction::Restart),
            ("bytes 40-100/*", None, NextDownloadAction::Restart),
            ("bytes 99-40/100", None, NextDownloadAction::Restart),
            ("bytes +40-99/100", None, NextDownloadAction::Restart),
            ("40-99/100", None, NextDownloadAction::Restart),
            ("bytes */100", None, NextDownloadAction::Restart),
            ("", None, NextDownloadAction::Restart),
        ] {
            assert_eq!(
                next_download_action(&request_from(40), &partial_response(range, length)),
                action,
                "{range}"
            );
        }
        assert_eq!(
            next_download_action(&request_from(40), &head(206)),
            NextDownloadAction::Restart
        );
        let other =
            next_download_action(&request_from(40), &partial_response("bytes 40-98/99", None));
        assert_eq!(
            other,
            NextDownloadAction::GiveUp(PermanentDownloadError::SizeMismatch {
                found: 99,
                expected: 100
            })
        );
        let unrequested =
            next_download_action(&request_from(0), &partial_response("bytes 0-99/100", Some(100)));
        assert!(
            matches!(unrequested, NextDownloadAction::GiveUp(PermanentDownloadError::Range(_))),
            "{unrequested:?}"
        );
    }

    #[test]
    fn compressed_response_is_rejected() {
        for (encoding, is_accepted) in [("identity", true), ("gzip", false), ("br, gzip", false)] {
            let head = DownloadResponseHead { encoding: Some(encoding.into()), ..head(200) };
            assert_eq!(
                next_download_action(&request_from(0), &head) == NextDownloadAction::Overwrite,
                is_accepted,
                "{encoding}"
            );
        }
    }

    #[test]
    fn status_codes_map_to_actions() {
        let retry = |status: u16| NextDownloadAction::Retry {
            reason: format!("HTTP {status}"),
            after: None,
        };
        for status in [408, 425, 429, 500, 502, 503, 504, 599] {
            assert_eq!(next_download_action(&request_from(0), &head(status)), retry(status));
        }
        for status in [400, 402, 405, 418, 100, 204, 304, 302] {
            assert_eq!(
                next_download_action(&request_from(0), &head(status)),
                NextDownloadAction::GiveUp(PermanentDownloadError::Status(status))
            );
        }
        for status in [404, 410] {
            assert_eq!(
                next_download_action(&request_from(0), &head(status)),
                NextDownloadAction::GiveUp(PermanentDownloadError::NotFound(status))
            );
        }
        for status in [301, 302, 303, 307, 308] {
            let head = DownloadResponseHead { has_location: true, ..head(status) };
            assert_eq!(
                next_download_action(&request_from(0), &head),
                NextDownloadAction::FollowRedirect
            );
        }
        for status in [401, 403] {
            let authenticated = RangeRequest { has_token: true, ..request_from(0) };
            assert_eq!(
                next_download_action(&authenticated, &head(status)),
                NextDownloadAction::GiveUp(PermanentDownloadError::TokenRejected(status))
            );
            assert_eq!(
                next_download_action(&request_from(0), &head(status)),
                NextDownloadAction::GiveUp(PermanentDownloadError::TokenMissing(status))
            );
        }
        assert_eq!(
            next_download_action(&request_from(40), &head(416)),
            NextDownloadAction::Restart
        );
        assert_eq!(
            next_download_action(&request_from(0), &head(416)),
            NextDownloadAction::GiveUp(PermanentDownloadError::Status(416))
        );
    }

    #[test]
    fn retry_after_is_honoured_up_to_a_limit() {
        let rate_limited = |seconds| DownloadResponseHead {
            retry_after: Some(Duration::from_secs(seconds)),
            ..head(429)
        };
        let action = next_download_action(&request_from(0), &rate_limited(7));
        assert!(
            matches!(action, NextDownloadAction::Retry { after: Some(wait), .. } if wait.as_secs() == 7)
        );
        let action = next_download_action(&request_from(0), &rate_limited(3600));
        assert_eq!(
            action,
            NextDownloadAction::GiveUp(PermanentDownloadError::RetryAfterTooLong(
                Duration::from_secs(3600)
            ))
        );
        assert_eq!(
            retry_backoff(1, BACKOFF_INITIAL, 0.0, Some(Duration::from_secs(60))),
            Some(Duration::from_secs(60))
        );
    }

    #[test]
    fn backoff_doubles_with_jitter_until_the_failure_limit() {
        for jitter in [0.0, 0.5, 0.999] {
            let delays: Vec<_> = (1..FAILURES_MAX)
                .map(|n| retry_backoff(n, BACKOFF_INITIAL, jitter, None))
                .collect();
            for (attempt, delay) in delays.iter().enumerate() {
                let delay_max = Duration::from_secs(1 << attempt).min(BACKOFF_MAX);
                let delay = delay.unwrap();
                assert!(
                    delay >= delay_max / 2 && delay <= delay_max,
                    "{attempt} {jitter}: {delay:?}"
                );
            }
        }
        assert_ne!(
            retry_backoff(3, BACKOFF_INITIAL, 0.1, None),
            retry_backoff(3, BACKOFF_INITIAL, 0.9, None)
        );
        assert_eq!(retry_backoff(FAILURES_MAX, BACKOFF_INITIAL, 0.5, None), None);
        assert_eq!(retry_backoff(u32::MAX, BACKOFF_INITIAL, 0.5, Some(Duration::ZERO)), None);
        assert!(retry_backoff(2, BACKOFF_INITIAL, 7.0, None).is_some());
    }

    #[test]
    fn stall_is_detected_only_below_the_minimum_throughput() {
        let secs = Duration::from_secs;
        let mut detector = StallDetector::new(secs(60), 1000, secs(0));
        assert!(
            detector.record_and_check_throughput(1, secs(30))
                && detector.record_and_check_throughput(1, secs(59))
        );
        assert!(!detector.record_and_check_throughput(1, secs(60)), "3 bytes in a minute");
        let mut detector = StallDetector::new(secs(60), 1000, secs(0));
        for minute in 1..10 {
            assert!(detector.record_and_check_throughput(1000, secs(60 * minute)));
        }
    }

    #[test]
    fn redirects_need_tls_unless_both_ends_are_loopback() {
        for (endpoint_is_loopback, is_tls, is_loopback, expected) in [
            (false, true, false, true),
            (false, false, false, false),
            (false, false, true, false),
            (false, true, true, false),
            (true, false, true, true),
            (true, true, false, true),
            (true, false, false, false),
        ] {
            assert_eq!(may_follow_redirect(endpoint_is_loopback, is_tls, is_loopback), expected);
        }
    }
}

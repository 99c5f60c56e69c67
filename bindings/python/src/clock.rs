//! System clock. The domain code takes the time as an argument.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the Unix time in milliseconds, or 0 if the clock is set before 1970.
pub(crate) fn now_ms() -> i64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX)
}

//! Cursor pagination helpers.

use crate::http::error::ApiError;

/// Default page size.
pub(super) const PAGE_DEFAULT: usize = 50;

/// Returns the `after` cursor for the next page, or `None` if this page is not full.
pub(super) fn next_cursor<T>(
    page: &[T],
    limit: usize,
    id: impl FnOnce(&T) -> String,
) -> Option<String> {
    page.last().filter(|_| page.len() == limit).map(id)
}

/// Validates the requested page size, or returns the default.
///
/// # Errors
/// 400 `OUT_OF_RANGE` for 0 or more than `max`.
pub(super) fn validate_page_size(requested: Option<usize>, max: usize) -> Result<usize, ApiError> {
    let limit = requested.unwrap_or(PAGE_DEFAULT);
    if (1..=max).contains(&limit) {
        return Ok(limit);
    }
    Err(ApiError::bad_request("OUT_OF_RANGE", format!("limit must be 1 to {max}"))
        .with_details("limit"))
}

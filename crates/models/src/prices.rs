//! Downloads the table of the providers' prices.

use std::path::Path;

use bizra_backends::prices::{PriceTable, TABLE_BYTES_MAX};

use crate::ModelStoreError;
use crate::hub::{HubClient, HubTimeouts, parse_secure_url};

/// Saves the table at `source`, an https URL or a file, in `data_dir`.
///
/// # Errors
/// If it cannot be read, is invalid or cannot be saved. The previous one then stays.
pub async fn download_price_table(source: &str, data_dir: &Path) -> Result<PriceTable, String> {
    let json = match parse_secure_url(source) {
        Some(url) => {
            let get = async {
                HubClient::new(source, "", false, HubTimeouts::default())?
                    .get_bytes(&url, TABLE_BYTES_MAX)
                    .await
            };
            get.await.map(|it| it.0).map_err(|error| match error {
                ModelStoreError::Unreachable { host, reason } => {
                    format!("{host} cannot be reached: {reason}")
                }
                error => format!("cannot download the price table: {error}"),
            })?
        }
        None => std::fs::read(source)
            .map_err(|error| format!("neither an https URL nor a readable file: {error}"))?,
    };
    PriceTable::save(&json, data_dir)
}

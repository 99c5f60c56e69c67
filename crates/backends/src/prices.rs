//! The cost of an answer at a provider: from the owner's prices, the provider's own figure, or the table of the project
//! genai-prices, in this order.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bizra_config::ModelPrice;
use bizra_domain::inference::route::alias_rank;
use bizra_os::private_file;
use bizra_proof::answer::{AnswerCost, CostItem};
use bizra_protocol::usage::UsageDetails;
use genai_prices::{Calculator, PriceRequest, Usage};

/// Address at which the makers of the table publish its current version.
pub const TABLE_URL: &str = genai_prices::REMOTE_DATA_URL;

/// Name of the downloaded table in the data directory.
const TABLE_FILE: &str = "prices.json";

/// Maximum size of a table. It had a megabyte in 2026.
pub const TABLE_BYTES_MAX: usize = 32 << 20;

/// Price of a million web searches under an owner's price, in billionths of a US dollar: that of OpenAI and Anthropic.
const SEARCH_NANOUSD_PER_MILLION: u64 = 10_000_000_000_000;

/// Upper limit of a count, a rate or a cost, so that a provider's absurd figure fits JSON and overflows no total.
const AMOUNT_MAX: u64 = 1 << 50;

/// A downloaded version of the price table. It comes before the built-in one.
#[derive(Clone, Debug)]
pub struct PriceTable(Arc<Calculator>);

impl PriceTable {
    fn parse(json: &[u8]) -> Result<Self, String> {
        let table = Self(Arc::new(
            Calculator::from_json(json).map_err(|it| format!("not a price table: {it}"))?,
        ));
        if table.model_count() == 0 {
            Err("the price table is empty".to_owned())
        } else {
            Ok(table)
        }
    }

    /// Reads the table that [`Self::download`] saved in `data_dir`, if any. Blocks.
    ///
    /// # Errors
    /// If the file is unreadable or damaged.
    pub fn load(data_dir: &Path) -> Result<Option<Self>, String> {
        let path = data_dir.join(TABLE_FILE);
        let table = match private_file::read(&path, TABLE_BYTES_MAX) {
            Err(error) if error.is_not_found() => return Ok(None),
            Err(error) => Err(error.to_string()),
            Ok(json) => Self::parse(&json).map_err(|error| format!("{}: {error}", path.display())),
        };
        table.map(Some).map_err(|error| {
            format!("{error}; delete the file, or run bizra providers update-prices")
        })
    }

    /// Saves the table `json` in `data_dir`.
    ///
    /// # Errors
    /// If it is invalid or cannot be saved. The previous one then stays.
    pub fn save(json: &[u8], data_dir: &Path) -> Result<Self, String> {
        if json.len() > TABLE_BYTES_MAX {
            return Err(format!("the price table exceeds {TABLE_BYTES_MAX} bytes"));
        }
        let table = Self::parse(json)?;
        private_file::write(data_dir, TABLE_FILE, json).map_err(|error| error.to_string())?;
        Ok(table)
    }

    /// Returns the number of models in the table.
    pub fn model_count(&self) -> usize {
        self.0.providers().map(|it| it.models().count()).sum()
    }
}

/// Prices at one provider.
#[derive(Clone, Debug, Default)]
pub struct PriceList {
    /// Name of the provider in the configuration.
    pub provider: String,
    /// The provider's base URL, by which the table knows it.
    pub url: String,
    /// The owner's prices, `inference.prices`.
    pub overrides: BTreeMap<String, ModelPrice>,
    /// The downloaded table, if there is one.
    pub table: Option<PriceTable>,
}

/// Usage that a provider charges for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BilledUsage {
    /// Input tokens, including those of the prompt cache.
    pub input_tokens: u64,
    /// Output tokens, including reasoning.
    pub output_tokens: u64,
    /// Their breakdown.
    pub details: UsageDetails,
}

impl BilledUsage {
    /// Splits the usage into counts that do not overlap, each with its unit and the table's keys for it.
    fn counts(&self) -> [(&'static str, u64, &'static [&'static str]); 10] {
        let details = &self.details;
        let take = |rest: &mut u64, part: u64| {
            let part = part.min(*rest);
            *rest -= part;
            part
        };
        let mut input = self.input_tokens;
        let read = take(&mut input, details.cache_read_tokens);
        let mut written = take(&mut input, details.cache_write_tokens);
        let written_1h = take(&mut written, details.cache_write_1h_tokens);
        let input_audio = take(&mut input, details.input_audio_tokens);
        let mut output =
            self.output_tokens.max(details.total_tokens.saturating_sub(self.input_tokens));
        let reasoning = take(&mut output, details.reasoning_tokens);
        let output_audio = take(&mut output, details.output_audio_tokens);
        [
            ("input", input, &[]),
            ("cache_read", read, &["cache_read_tokens"]),
            ("cache_write", written, &["cache_write_tokens"]),
            ("cache_write_1h", written_1h, &["cache_write_tokens", "cache_write_1h_tokens"]),
            ("input_audio", input_audio, &["input_audio_tokens"]),
            ("output", output, &["output_tokens"]),
            ("reasoning", reasoning, &["output_tokens", "output_reasoning_tokens"]),
            ("output_audio", output_audio, &["output_tokens", "output_audio_tokens"]),
            ("web_search", details.web_searches, &["web_searches"]),
            ("request", 1, &[]),
        ]
    }
}

impl PriceList {
    /// Returns the cost of `usage`, or `None` if the price is unknown. `served_model` is the name in the provider's
    /// response. The first call that needs the table takes some tens of milliseconds to decode it.
    ///
    /// ```
    /// use bizra_backends::prices::{BilledUsage, PriceList};
    ///
    /// let prices = PriceList { url: "https://api.openai.com/v1".into(), ..PriceList::default() };
    /// let usage = BilledUsage { input_tokens: 1000, output_tokens: 100, ..BilledUsage::default() };
    /// assert_eq!(prices.cost("gpt-4o-2024-08-06", None, &usage).unwrap().nanousd, 3_500_000);
    /// assert_eq!(prices.cost("no-such-model", None, &usage), None);
    /// ```
    pub fn cost(
        &self,
        model: &str,
        served_model: Option<&str>,
        usage: &BilledUsage,
    ) -> Option<AnswerCost> {
        if let Some(price) = self.configured_price(model) {
            let rate = |unit: &str, _: &[&str]| match unit {
                "input" | "input_audio" => price.input.0,
                "cache_read" => price.cache_read.unwrap_or(price.input).0,
                "cache_write" | "cache_write_1h" => price.cache_write.unwrap_or(price.input).0,
                "output" | "reasoning" | "output_audio" => price.output.0,
                "web_search" => SEARCH_NANOUSD_PER_MILLION,
                _ => 0,
            };
            return itemize("config".to_owned(), usage, |unit, keys| Some(rate(unit, keys)));
        }
        if let Some(nanousd) = usage.details.reported_nanousd {
            let (nanousd, source) = (nanousd.min(AMOUNT_MAX), "provider".to_owned());
            return Some(AnswerCost { nanousd, source, items: Vec::new() });
        }
        let cost_in = |table| {
            served_model.into_iter().chain([model]).find_map(|it| self.table_cost(table, it, usage))
        };
        self.table.as_ref().and_then(|it| cost_in(&it.0)).or_else(|| cost_in(Calculator::bundled()))
    }

    /// Returns the owner's price with the closest key; one with the provider's name wins.
    fn configured_price(&self, model: &str) -> Option<&ModelPrice> {
        let closest = |name: &str, must_name_provider: bool| {
            let prices =
                self.overrides.iter().filter(|(key, _)| !must_name_provider || key.contains('/'));
            prices.filter_map(|(key, it)| Some((alias_rank(key, name)?, it))).min_by_key(|it| it.0)
        };
        closest(&format!("{}/{model}", self.provider), true)
            .or_else(|| closest(model, false))
            .map(|it| it.1)
    }

    fn table_cost(
        &self,
        table: &Calculator,
        model: &str,
        usage: &BilledUsage,
    ) -> Option<AnswerCost> {
        let by_url = table.find_provider(None, Some(&self.url)).ok().flatten();
        let by_name = || table.find_provider(Some(&self.provider), None).ok().flatten();
        // The table has no rates to read, only totals. They depend on the prompt's length, so each rate is measured at
        // that length.
        let input = usage.input_tokens.clamp(1, AMOUNT_MAX) as f64;
        let calculate = |provider: Option<&str>, input: f64, keys: &[&'static str]| {
            let mut counts = Usage::new();
            for key in keys.iter().chain(&["input_tokens"]) {
                counts.insert(*key, input);
            }
            let mut request = PriceRequest::new(model, &counts);
            request.provider_id = provider;
            request.price_context.extend(usage.details.service_tier.map(|it| ("service_tier", it)));
            table.calculate(&request).ok()
        };
        // A gateway that the table does not know is taken to charge what the model's maker does.
        let plain = match by_url {
            Some(provider) => calculate(Some(provider.id()), input, &[])?,
            None => by_name()
                .and_then(|it| calculate(Some(it.id()), input, &[]))
                .or_else(|| calculate(None, input, &[]))?,
        };
        // The table also lists models whose price it does not know.
        if plain.total_price == 0.0 && !model.ends_with(":free") {
            return None;
        }
        let provider = Some(plain.provider_id.as_str());
        let per_request = calculate(provider, 0.0, &[])?.total_price;
        let source = format!("table:{}/{}", plain.provider_id, plain.model_id);
        itemize(source, usage, |unit, keys| {
            let total = || calculate(provider, input, keys).map(|it| it.total_price);
            let usd = match unit {
                "request" => per_request,
                "input" => (plain.total_price - per_request) / input,
                "output" | "reasoning" | "output_audio" | "web_search" => {
                    (total()? - plain.total_price) / input
                }
                _ => (total()? - per_request) / input,
            };
            // To a millionth of a dollar per million, which removes the error of the subtraction.
            Some(((usd * 1e12).round() as u64).saturating_mul(1000))
        })
    }
}

/// Prices each unit of `usage` by `rate`, which is in billionths of a dollar per million units.
fn itemize(
    source: String,
    usage: &BilledUsage,
    rate: impl Fn(&str, &[&'static str]) -> Option<u64>,
) -> Option<AnswerCost> {
    let mut items = Vec::new();
    for (unit, count, keys) in usage.counts().into_iter().filter(|it| it.1 > 0) {
        let nanousd_per_million = rate(unit, keys)?.min(AMOUNT_MAX);
        if nanousd_per_million > 0 {
            items.push(CostItem {
                unit: unit.to_owned(),
                count: count.min(AMOUNT_MAX),
                nanousd_per_million,
            });
        }
    }
    let total: u128 =
        items.iter().map(|it| u128::from(it.count) * u128::from(it.nanousd_per_million)).sum();
    let nanousd = u64::try_from(total.div_ceil(1_000_000)).unwrap_or(u64::MAX).min(AMOUNT_MAX);
    Some(AnswerCost { nanousd, source, items })
}

#[cfg(test)]
mod tests {
    use bizra_domain::ledger::Usd;

    use super::*;

    /// Every chat model of the providers that have a preset, below and above the usual long-context thresholds.
    #[test]
    fn integer_costs_equal_the_totals_of_the_table() {
        let (table, mut compared) = (Calculator::bundled(), 0);
        for preset in crate::providers::presets() {
            let provider =
                table.find_provider(None, Some(&preset.url)).unwrap().expect(&preset.name);
            let prices = PriceList { url: preset.url.clone(), ..PriceList::default() };
            for (model, input_tokens) in
                provider.models().flat_map(|it| [(it, 9_001), (it, 400_003)])
            {
                let details = UsageDetails {
                    cache_read_tokens: 5003,
                    cache_write_tokens: 2001,
                    cache_write_1h_tokens: 701,
                    reasoning_tokens: 301,
                    web_searches: 2,
                    ..UsageDetails::default()
                };
                let usage = BilledUsage { input_tokens, output_tokens: 1237, details };
                let Some(cost) = prices.cost(model.id(), None, &usage) else { continue };
                let mut counts = Usage::new();
                for (key, count) in [
                    ("input_tokens", input_tokens),
                    ("cache_read_tokens", 5003),
                    ("cache_write_tokens", 2001),
                    ("cache_write_1h_tokens", 701),
                    ("output_tokens", 1237),
                    ("output_reasoning_tokens", 301),
                    ("web_searches", 2),
                ] {
                    counts.insert(key, count as f64);
                }
                let request =
                    PriceRequest::new(model.id(), &counts).with_provider_id(provider.id());
                let expected = table.calculate(&request).unwrap().total_price;
                assert!((cost.nanousd as f64 / 1e9 - expected).abs() < 1e-6, "{cost:?} {expected}");
                compared += 1;
            }
        }
        assert!(compared > 1000, "{compared}");
    }

    #[test]
    fn the_owners_price_comes_first_and_then_the_providers_figure() {
        let price = |input| ModelPrice {
            input: Usd(input),
            output: Usd(0),
            cache_read: None,
            cache_write: None,
        };
        let overrides =
            [("gpt-*", 1), ("gpt-4o", 2), ("work/gpt-4.1", 3), ("gpt-4.1", 4), ("w*", 5)];
        let overrides = overrides.map(|(key, input)| (key.to_owned(), price(input))).into();
        let prices = PriceList { provider: "work".into(), overrides, ..PriceList::default() };
        let details = UsageDetails { reported_nanousd: Some(9), ..UsageDetails::default() };
        let usage = BilledUsage { input_tokens: 1_000_000, output_tokens: 0, details };
        let costs = ["gpt-5", "gpt-4o", "gpt-4.1", "o3"]
            .map(|it| prices.cost(it, None, &usage).unwrap().nanousd);
        assert_eq!(costs, [1, 2, 3, 9]);
    }
}

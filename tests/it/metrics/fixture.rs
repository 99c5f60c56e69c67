//! Test fixture: a node whose metrics are scraped.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bizra_omega::node::{self, Node};
use serde_json::{Value, json};

use crate::live::{self, Client, SECOND};

pub(super) const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0";

/// One scrape: the value of every series.
#[derive(Clone, Debug)]
pub(super) struct Scrape(pub(super) BTreeMap<String, f64>);

impl Scrape {
    pub(super) fn parse(text: &str) -> Self {
        let samples = text.lines().filter(|line| !line.starts_with('#'));
        let sample = |line: &str| {
            let (series, value) = line.rsplit_once(' ').unwrap();
            (series.to_owned(), value.parse().unwrap())
        };
        Self(samples.map(sample).collect())
    }

    /// Sums the series that have the name and all the labels given in `series`.
    pub(super) fn sum(&self, series: &str) -> f64 {
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        let labels: Vec<&str> =
            labels.trim_end_matches('}').split(',').filter(|label| !label.is_empty()).collect();
        let is_match = |key: &str| {
            let (key_name, key_labels) = key.split_once('{').unwrap_or((key, ""));
            key_name == name && labels.iter().all(|label| key_labels.contains(label))
        };
        self.0.iter().filter(|(key, _)| is_match(key)).map(|(_, value)| value).sum()
    }
}

/// Returns the metric family names of an exposition, from its `TYPE` lines.
pub(super) fn families(text: &str) -> BTreeSet<String> {
    let type_lines = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    type_lines.map(|line| line.split_once(' ').unwrap().0.to_owned()).collect()
}

/// Returns the family that a sample with this name belongs to.
pub(super) fn family<'f>(families: &'f BTreeSet<String>, sample: &str) -> Option<&'f str> {
    let suffixes = ["", "_total", "_count", "_sum", "_bucket", "_info"];
    suffixes.iter().find_map(|suffix| families.get(sample.strip_suffix(suffix)?)).map(|it| &**it)
}

pub(super) struct MetricsFixture {
    pub(super) node: Node,
    pub(super) client: Client,
    pub(super) base: String,
    pub(super) http: reqwest::Client,
    _dir: tempfile::TempDir,
}

impl MetricsFixture {
    pub(super) async fn new(configure: impl FnOnce(&mut bizra_config::Config)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config = live::config(dir.path());
        configure(&mut config);
        crate::support::tiny_bert::install(&config.node.data_dir, "encoder");
        let node = node::start(config).await.unwrap();
        let address = format!("127.0.0.1:{}", node.address().port());
        let client = Client::new(&address, dir.path());
        let http = reqwest::Client::builder().no_proxy().timeout(60 * SECOND).build().unwrap();
        Self { node, client, base: format!("http://{address}/api/v1"), http, _dir: dir }
    }

    /// Scrapes `/metrics`; returns the content type and the body.
    pub(super) async fn scrape_text(&self, accept: &str) -> (String, String) {
        let request = self.http.get(format!("{}/metrics", self.base)).header("accept", accept);
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), 200);
        let content_type = response.headers()["content-type"].to_str().unwrap().to_owned();
        (content_type, response.text().await.unwrap())
    }

    pub(super) async fn scrape(&self) -> Scrape {
        Scrape::parse(&self.scrape_text(OPEN_METRICS).await.1)
    }

    pub(super) async fn generate(&self, body: Value) -> (u16, Value) {
        self.client.post("/inference/generate", &body).await
    }

    pub(super) async fn inject_fault(&self, actor: &str, kind: &str) {
        let path = format!("/actors/{actor}/stop");
        assert_eq!(self.client.post(&path, &json!({ "kind": kind })).await.0, 200);
    }

    /// Waits until the value of a series satisfies `predicate`.
    pub(super) async fn until(&self, series: &str, predicate: impl Fn(f64) -> bool) {
        let reached = async {
            while !predicate(self.scrape().await.sum(series)) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let result = tokio::time::timeout(60 * SECOND, reached).await;
        assert!(result.is_ok(), "{series}: {}", self.scrape().await.sum(series));
    }
}

/// Tracker of the metrics that were observed to change.
pub(super) struct MetricChanges<'h> {
    pub(super) fixture: &'h MetricsFixture,
    pub(super) seen: BTreeSet<String>,
}

impl MetricChanges<'_> {
    /// Runs `work` and asserts that each of `series` increases.
    pub(super) async fn assert_increase<T>(
        &mut self,
        series: &[&str],
        work: impl Future<Output = T>,
    ) -> T {
        let before = self.fixture.scrape().await;
        let output = work.await;
        for series in series {
            self.fixture.until(series, |now| now > before.sum(series)).await;
            self.seen.insert(series.split('{').next().unwrap().to_owned());
        }
        output
    }
}

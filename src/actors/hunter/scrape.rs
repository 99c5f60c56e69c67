//! Parses the node's own Prometheus text exposition, so that existing metrics can be reused at no extra cost to their
//! sources.

use std::collections::{BTreeMap, HashMap};

/// Metric values by name and label set.
#[derive(Debug, Default)]
pub(super) struct ScrapedMetricValues(HashMap<String, HashMap<String, f64>>);

/// Returns the value of a label, or an empty string if it is absent. Assumes that values contain no quotes or commas,
/// which holds for the node's labels.
pub(super) fn label_value<'a>(labels: &'a str, name: &str) -> &'a str {
    let value = |pair: &'a str| pair.strip_prefix(name)?.strip_prefix("=\"")?.split('"').next();
    labels.split(',').find_map(value).unwrap_or_default()
}

impl ScrapedMetricValues {
    pub(super) fn parse(text: &str) -> Self {
        let mut samples = Self::default();
        for (series, value) in
            text.lines().filter(|it| !it.starts_with('#')).filter_map(|it| it.rsplit_once(' '))
        {
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            if let (false, Ok(value)) = (name.ends_with("_bucket"), value.parse()) {
                let name = name.trim_start_matches("bizra_").to_owned();
                samples.0.entry(name).or_default().insert(labels.to_owned(), value);
            }
        }
        samples
    }

    /// Returns the value of a metric without labels.
    pub(super) fn value(&self, name: &str) -> Option<f64> {
        self.0.get(name)?.get("").copied()
    }

    /// Returns the increase since `before` of the series whose labels match `matches_labels`, summed by the label `group_by_label`.
    pub(super) fn increase_since(
        &self,
        before: &Self,
        name: &str,
        group_by_label: &str,
        matches_labels: impl Fn(&str) -> bool,
    ) -> BTreeMap<&str, f64> {
        let (mut sums, before) = (BTreeMap::new(), before.0.get(name));
        for (labels, value) in
            self.0.get(name).into_iter().flatten().filter(|(labels, _)| matches_labels(labels))
        {
            // A lower value means that the counter was reset.
            let before =
                before.and_then(|series| series.get(labels)).filter(|before| *before <= value);
            *sums.entry(label_value(labels, group_by_label)).or_default() +=
                value - before.unwrap_or(&0.0);
        }
        sums
    }

    /// Returns the values of a metric, summed by the label `label`.
    pub(super) fn sums_by_label(&self, name: &str, label: &str) -> BTreeMap<&str, f64> {
        self.increase_since(&Self::default(), name, label, |_| true)
    }
}

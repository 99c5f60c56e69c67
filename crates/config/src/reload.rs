//! The settings that a running node can change, and the differences between two configurations.

use std::collections::BTreeSet;

use toml::{Table, Value};

use crate::{Config, EdgeConfig, HttpConfig, InferenceConfig};

impl Config {
    /// Returns this configuration with the settings of `new` that take effect without a restart.
    #[must_use]
    pub fn with_reloadable_settings_of(&self, new: &Self) -> Self {
        let Self { http, inference, .. } = new.clone();
        let old = self.clone();
        Self {
            http: HttpConfig {
                hosts: http.hosts,
                origins: http.origins,
                rate: http.rate,
                body_bytes_max: http.body_bytes_max,
                request_seconds: http.request_seconds,
                generate_seconds: http.generate_seconds,
                ..old.http
            },
            inference: InferenceConfig {
                edge: EdgeConfig {
                    model_settings: inference.edge.model_settings,
                    idle_seconds: inference.edge.idle_seconds,
                    ..old.inference.edge
                },
                queue: old.inference.queue,
                models: old.inference.models,
                ..inference
            },
            ..old
        }
    }

    /// Returns the dotted keys whose values differ in `other`, in alphabetical order. A list counts as one value.
    pub fn changed_keys(&self, other: &Self) -> Vec<String> {
        let table = |config| Value::Table(Table::try_from(config).unwrap_or_default());
        let mut keys = BTreeSet::new();
        collect_changed_keys("", Some(&table(self)), Some(&table(other)), &mut keys);
        // Secrets are not serialized.
        let (a, b) = (&self.inference, &other.inference);
        for (key, is_equal) in [
            ("inference.openai", a.openai == b.openai),
            ("inference.anthropic", a.anthropic == b.anthropic),
            ("inference.ollama.servers", a.ollama.servers == b.ollama.servers),
            ("inference.redaction", a.redaction == b.redaction),
            ("inference.models", a.models == b.models),
            ("cluster", self.cluster == other.cluster),
            ("agents", self.agents == other.agents),
        ] {
            if !is_equal && !keys.iter().any(|it| it.starts_with(key)) {
                keys.insert(key.to_owned());
            }
        }
        keys.into_iter().collect()
    }
}

fn collect_changed_keys(
    key: &str,
    a: Option<&Value>,
    b: Option<&Value>,
    keys: &mut BTreeSet<String>,
) {
    match (a, b) {
        (Some(Value::Table(a)), Some(Value::Table(b))) => {
            for name in a.keys().chain(b.keys()) {
                let key = if key.is_empty() { name.clone() } else { format!("{key}.{name}") };
                collect_changed_keys(&key, a.get(name), b.get(name), keys);
            }
        }
        _ if a != b => _ = keys.insert(key.to_owned()),
        _ => {}
    }
}

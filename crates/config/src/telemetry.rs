//! The `[telemetry]` section: trace export.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// OpenTelemetry trace export settings (`[telemetry]`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TelemetryConfig {
    /// URL of the OpenTelemetry collector, `http://host:port`; `None` (an empty string) disables traces.
    #[serde(with = "super::empty_is_none")]
    pub endpoint: Option<String>,
    /// Sampling ratio for traces that start at this node.
    pub sampling_ratio: RatioMillionths,
    /// Value of the `service.name` resource attribute.
    pub service_name: String,
}

impl Default for TelemetryConfig {
    fn default() -> Self {
        Self {
            endpoint: None,
            sampling_ratio: RatioMillionths::ONE,
            service_name: "bizra-node".to_owned(),
        }
    }
}

/// Ratio from 0 to 1, stored in millionths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RatioMillionths(u32);

const MILLION: u32 = 1_000_000;

impl RatioMillionths {
    /// A ratio of 100 %, which samples every trace.
    pub const ONE: Self = Self(MILLION);

    /// Returns the ratio as a number from 0 to 1.
    pub fn as_f64(self) -> f64 {
        f64::from(self.0) / f64::from(MILLION)
    }

    fn new(ratio: f64) -> Option<Self> {
        // NaN fails the range check.
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "0 to 10^6")]
        let millionths = || (ratio * f64::from(MILLION)).round() as u32;
        (0.0..=1.0).contains(&ratio).then(|| Self(millionths()))
    }
}

impl fmt::Display for RatioMillionths {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_f64().fmt(f)
    }
}

impl Serialize for RatioMillionths {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_f64(self.as_f64())
    }
}

impl<'de> Deserialize<'de> for RatioMillionths {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let ratio = f64::deserialize(deserializer)?;
        Self::new(ratio)
            .ok_or_else(|| serde::de::Error::custom(format!("is {ratio}, not within 0..=1")))
    }
}

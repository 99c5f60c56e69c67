//! The gates (content checks), and the profiles that select which of them run on each kind of content.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A check (guardrail) on a prompt, completion or peer message.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Gate {
    /// The content is valid for its declared type and within the size limit.
    Schema,
    /// The content is signed by its sender.
    Signature,
    /// The sender's trust score meets the minimum, and it is not temporarily blocked.
    Rate,
    /// The harm score (secrets, personal data, prompt injection) does not exceed the configured maximum.
    Harm,
    /// The Ihsan (quality) score reaches the configured threshold, and the harm score is within its limit.
    Ihsan,
    /// The signal-to-noise score reaches the constitution's threshold.
    Snr,
    /// The proposed action meets the conditions of fidelity, accountability, transparency and ethics.
    Fate,
    /// A moderation model does not flag the text when asked the configured yes/no question. Runs after the other gates
    /// on prompts and completions.
    Meaning,
}

impl Gate {
    /// Every gate, in the order of the enum.
    pub const ALL: [Self; 8] = [
        Self::Schema,
        Self::Signature,
        Self::Rate,
        Self::Harm,
        Self::Ihsan,
        Self::Snr,
        Self::Fate,
        Self::Meaning,
    ];

    /// Lower-case name of the gate, as used in JSON and in the constitution (policy file).
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Schema => "schema",
            Self::Signature => "signature",
            Self::Rate => "rate",
            Self::Harm => "harm",
            Self::Ihsan => "ihsan",
            Self::Snr => "snr",
            Self::Fate => "fate",
            Self::Meaning => "meaning",
        }
    }
}

/// Kind of content to check, which determines the gates (checks) that run and their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
#[schema(as = Profile)]
pub enum GateProfile {
    /// Ad hoc check of format, quality and signal-to-noise scores; the default for `/pci/gates/check`.
    Check,
    /// Checks on a signed message from a peer, before it is accepted.
    PeerMessage,
    /// Checks on a prompt, before it reaches a model.
    InferenceInput,
    /// Checks on a completion, before it leaves the node.
    InferenceOutput,
    /// Checks on a proposal that validators vote on.
    Proposal,
}

impl GateProfile {
    /// Every profile, in the order of the enum.
    pub const ALL: [Self; 5] = [
        Self::Check,
        Self::PeerMessage,
        Self::InferenceInput,
        Self::InferenceOutput,
        Self::Proposal,
    ];

    /// Kebab-case name of the profile, as used in JSON and in the constitution (policy file).
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Check => "check",
            Self::PeerMessage => "peer-message",
            Self::InferenceInput => "inference-input",
            Self::InferenceOutput => "inference-output",
            Self::Proposal => "proposal",
        }
    }

    /// Parses a profile from its kebab-case name, such as `inference-input`.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|profile| profile.as_str() == name)
    }

    /// The checks that this profile runs, in order: cheap ones first, and harm detection before the quality scores.
    pub const fn gates(self) -> &'static [Gate] {
        use Gate::{Fate, Harm, Ihsan, Rate, Schema, Signature, Snr};
        match self {
            Self::Check => &[Schema, Ihsan, Snr],
            Self::PeerMessage => &[Schema, Signature, Rate, Harm, Ihsan, Snr],
            Self::InferenceInput => &[Schema, Harm, Ihsan, Snr],
            Self::InferenceOutput => &[Schema, Harm, Snr, Ihsan],
            Self::Proposal => &[Schema, Signature, Rate, Harm, Ihsan, Snr, Fate],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profile_names_round_trip_and_the_schema_gate_runs_first() {
        for profile in GateProfile::ALL {
            assert_eq!(GateProfile::from_name(profile.as_str()), Some(profile));
            assert_eq!(profile.gates()[0], Gate::Schema);
            assert_eq!(GateProfile::ALL[profile as usize], profile);
        }
        assert_eq!(GateProfile::from_name("Check"), None);
    }

    #[test]
    fn no_profile_has_a_gate_twice() {
        for profile in GateProfile::ALL {
            let mut gates = profile.gates().to_vec();
            gates.sort_unstable();
            gates.dedup();
            assert_eq!(gates.len(), profile.gates().len(), "{}", profile.as_str());
        }
        for gate in Gate::ALL {
            assert_eq!(Gate::ALL[gate as usize], gate);
        }
    }
}

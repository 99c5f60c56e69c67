//! The model inside the program.

pub use bizra_domain::inference::DEMO_NAME;

use crate::model::ModelSource;

/// What an operator should know of the demo model.
pub const DEMO_NOTE: &str = "a demo model of a few megabytes: it shows that the path works and \
    knows nothing; give a real GGUF file by --model or inference.edge.model";

/// A static, since each use of a constant may become a copy of it in the program.
static BYTES: [u8; include_bytes!("../../../models/bizra-demo.gguf").len()] =
    *include_bytes!("../../../models/bizra-demo.gguf");

/// A tiny model, so that a node can answer with nothing installed. The model card beside the file
/// says how it was made.
pub const DEMO: ModelSource = ModelSource::Embedded {
    name: DEMO_NAME,
    bytes: &BYTES,
    digest: Some("cc202b5afa47bac7dadb887d14f032cd046ef00fddf7760e6d6e54adbf0ac48f"),
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digest_of_the_demo_model_is_its_own() {
        let ModelSource::Embedded { bytes, digest, .. } = DEMO else { panic!("it is a file") };
        assert_eq!(digest, Some(blake3::hash(bytes).to_hex().as_str()));
    }
}

//! Demo model that is embedded in the binary.

pub use bizra_domain::inference::DEMO_MODEL_NAME;

use crate::model::ModelSource;

/// Notice about the demo model, shown in logs and model listings.
pub const DEMO_NOTE: &str = "a demo model of a few megabytes: it only shows that inference works and \
    its output is meaningless; specify a real GGUF file with --model or inference.edge.model";

/// Contents of the embedded demo model's GGUF file. Declared `static` so that the binary holds only one copy.
static BYTES: [u8; include_bytes!("../../../models/bizra-demo.gguf").len()] =
    *include_bytes!("../../../models/bizra-demo.gguf");

/// Tiny embedded model that lets a node answer with nothing installed. The model card next to the GGUF file describes
/// its training.
pub const DEMO: ModelSource = ModelSource::Embedded {
    name: DEMO_MODEL_NAME,
    bytes: &BYTES,
    digest: Some("d7bd65b0b85127ecc81519b27fd460ee81c2ef6c99acb66434e49fe1d273889c"),
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn demo_digest_matches_the_embedded_bytes() {
        let ModelSource::Embedded { bytes, digest, .. } = DEMO else {
            panic!("the demo model must be embedded")
        };
        assert_eq!(digest, Some(bizra_proof::digest::sha256_hex(bytes).as_str()));
    }
}

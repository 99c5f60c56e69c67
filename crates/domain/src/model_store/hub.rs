//! Names on the Hugging Face hub, and the choice of files from a repository.

use std::collections::BTreeMap;
use std::fmt;

use crate::inference::memory::ModelMemoryBudget;
use crate::model_store::{GgufShardName, file_stem};

/// Maximum length, in characters, of the owner, repository or tag in a model reference; Hugging Face's own limit.
const PART_CHARS_MAX: usize = 96;

/// Quantizations in order of preference. The 4-bit ones come first: they lose little quality, and are the default of
/// Ollama and llama.cpp.
const PREFERRED_QUANTS: [&str; 14] = [
    "Q4_K_M", "Q4_K_XL", "MXFP4", "Q4_K_S", "Q4_0", "IQ4_XS", "IQ4_NL", "Q4_1", "Q5_K_M", "Q5_K_S",
    "Q6_K", "Q8_0", "F16", "BF16",
];

/// File name fragments that identify auxiliary GGUF files rather than the model itself: importance matrices and draft
/// models.
const AUXILIARY_FILE_MARKERS: [&str; 4] = ["imatrix", "mtp-", "eagle3-", "dflash-"];

/// A parsed reference to a model on Hugging Face: `hf.co/OWNER/REPO[:QUANT]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HuggingFaceModelRef<'n> {
    /// Repository name, as `OWNER/REPO`.
    pub repository: &'n str,
    /// Part after the colon: a quantization such as `Q4_K_M`, or a file name.
    pub tag: Option<&'n str>,
}

impl<'n> HuggingFaceModelRef<'n> {
    /// Parses a Hugging Face model reference such as `hf.co/OWNER/REPO:TAG`, with or without `https://`.
    pub fn parse(text: &'n str) -> Option<Self> {
        let (host, rest) = text.strip_prefix("https://").unwrap_or(text).split_once('/')?;
        let (repository, tag) =
            rest.split_once(':').map_or((rest, None), |(it, tag)| (it, Some(tag)));
        let (owner, name) = repository.split_once('/')?;
        let is_valid_part = |part: &str| {
            part.len() <= PART_CHARS_MAX
                && part.starts_with(|c: char| c.is_ascii_alphanumeric())
                && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        };
        let is_hub =
            ["hf.co", "huggingface.co"].iter().any(|known| host.eq_ignore_ascii_case(known));
        (is_hub && [owner, name].into_iter().chain(tag).all(is_valid_part))
            .then_some(Self { repository, tag })
    }
}

impl fmt::Display for HuggingFaceModelRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "hf.co/{}", self.repository)?;
        self.tag.map_or(Ok(()), |tag| write!(f, ":{tag}"))
    }
}

/// One quantization of a model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuantVariant {
    /// Quantization name in upper case, such as `Q4_K_M`; the file name if that contains none.
    pub quantization: String,
    /// Total size of this quantization's GGUF files (shards), in bytes.
    pub bytes: u64,
    /// Paths of the shards, in order.
    pub paths: Vec<String>,
}

/// Error from choosing which quantization of a Hugging Face repository to download.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuantChoiceError {
    /// The repository has no quantization that matches the requested tag, such as `Q4_K_M`.
    #[error("the repository has no quantization {tag}; available: {}", known.join(", "))]
    UnknownTag {
        /// The requested quantization or file name.
        tag: String,
        /// The quantizations that exist.
        known: Vec<String>,
    },
    /// No quantization of the model fits in memory.
    #[error("the smallest quantization has {} MB, but this machine has {} MB of memory for models; choose a smaller model, or add :{smallest} to the name to pull it anyway", bytes / 1_000_000, memory_bytes / 1_000_000)]
    TooLarge {
        /// The smallest quantization.
        smallest: String,
        /// Size of the smallest quantization, in bytes.
        bytes: u64,
        /// Memory available for models on this machine (RAM plus GPU), in bytes.
        memory_bytes: u64,
    },
}

/// Whether the file of this name is a vision projector.
pub fn is_vision_projector_file(name: &str) -> bool {
    name.to_ascii_lowercase().contains("mmproj")
}

/// The last segment of a path in a repository.
pub fn base_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// The quantization in a file's name, in upper case.
pub fn quantization_of(path: &str) -> Option<String> {
    let stem = file_stem(base_name(path)).to_ascii_uppercase();
    let starts_with_quant = |rest: &str| {
        let suffixes = ["Q", "IQ", "TQ", "F", "BF", "FP", "MXFP", "NVFP"]
            .iter()
            .filter_map(|it| rest.strip_prefix(it));
        suffixes.into_iter().any(|suffix| suffix.starts_with(|c: char| c.is_ascii_digit()))
    };
    let starts = stem.match_indices(['-', '.', '_']).map(|(offset, _)| offset + 1).rev().chain([0]);
    let rest = starts.map(|offset| &stem[offset..]).find(|rest| starts_with_quant(rest))?;
    rest.split(['-', '.']).next().map(str::to_owned)
}

/// Groups a repository's `files` (a map from path to size) into GGUF quantizations, smallest first. Omits those with
/// missing shards.
pub fn gguf_variants(files: &BTreeMap<&str, u64>) -> Vec<QuantVariant> {
    let variant = |path: &&str| {
        let name = base_name(path).to_ascii_lowercase();
        let is_auxiliary = is_vision_projector_file(&name)
            || file_stem(&name).ends_with(AUXILIARY_FILE_MARKERS[0])
                && quantization_of(path).is_none()
            || AUXILIARY_FILE_MARKERS.iter().any(|marker| name.starts_with(marker));
        if is_auxiliary || !name.ends_with(".gguf") {
            return None;
        }
        let paths: Vec<String> = match GgufShardName::parse(path) {
            Some(shard) if shard.number > 1 => return None,
            Some(shard) => shard.all_shard_names().collect(),
            None => vec![(*path).to_owned()],
        };
        let bytes = paths
            .iter()
            .try_fold(0_u64, |sum, path| sum.checked_add(*files.get(path.as_str())?))?;
        let quantization =
            quantization_of(path).unwrap_or_else(|| file_stem(base_name(path)).to_owned());
        Some(QuantVariant { quantization, bytes, paths })
    };
    let mut variants: Vec<_> = files.keys().filter_map(variant).collect();
    variants.sort_by_key(|variant| variant.bytes);
    variants
}

/// Returns the path of the vision projector among a repository's files, preferring 16-bit precision.
pub fn find_projector<'f>(files: &BTreeMap<&'f str, u64>) -> Option<&'f str> {
    let projectors = files
        .keys()
        .copied()
        .filter(|path| path.ends_with(".gguf") && is_vision_projector_file(base_name(path)));
    let rank = |path: &&str| {
        ["F16", "BF16", "Q8_0"].iter().position(|it| quantization_of(path).as_deref() == Some(it))
    };
    projectors.min_by_key(|path| rank(path).unwrap_or(usize::MAX))
}

/// Chooses the variant that `tag` names or, without a tag, the first of `preferred`, or else a 4-bit one.
///
/// Without a tag, if the preferred variant does not fit in GPU memory, a smaller one that does is chosen, down to about
/// three bits per weight. Failing that, the largest one up to the preferred size that fits in total memory is chosen.
///
/// # Errors
/// See [`QuantChoiceError`]. A variant named by `tag` need not fit.
pub fn choose_variant<'v>(
    variants: &'v [QuantVariant],
    tag: Option<&str>,
    preferred: &[&str],
    memory: ModelMemoryBudget,
) -> Result<&'v QuantVariant, QuantChoiceError> {
    let unknown_tag = |tag: &str| QuantChoiceError::UnknownTag {
        tag: tag.to_owned(),
        known: variants.iter().map(|it| it.quantization.clone()).collect(),
    };
    // Of several with one quantization, such as Q4_K_M, UD-Q4_K_M and a draft model, the shortest name is the plain one.
    let stem = |it: &QuantVariant| {
        it.paths
            .first()
            .map(|path| file_stem(base_name(path)).to_ascii_uppercase())
            .unwrap_or_default()
    };
    if let Some(tag) = tag {
        let requested = file_stem(tag).to_ascii_uppercase();
        let matching = variants.iter().filter(|it| {
            it.quantization == requested
                || stem(it) == requested
                || stem(it).ends_with(&format!("-{requested}"))
        });
        return matching.min_by_key(|it| stem(it).len()).ok_or_else(|| unknown_tag(tag));
    }
    let smallest =
        variants.iter().min_by_key(|it| it.bytes).ok_or_else(|| unknown_tag("at all"))?;
    let mut order = preferred.iter().chain(&PREFERRED_QUANTS);
    let first_choice = order
        .find_map(|name| {
            variants.iter().filter(|it| it.quantization == *name).min_by_key(|it| stem(it).len())
        })
        .unwrap_or(smallest);
    let largest_fitting = |available_bytes: u64, bytes_min: u64| {
        // A fifth more for the KV cache and the engine's buffers.
        let fits = |it: &&QuantVariant| {
            (bytes_min..=first_choice.bytes).contains(&it.bytes)
                && it.bytes.saturating_add(it.bytes / 5) <= available_bytes
        };
        Some(first_choice)
            .filter(fits)
            .or_else(|| variants.iter().filter(fits).max_by_key(|it| it.bytes))
    };
    let memory_bytes = memory.total_bytes();
    largest_fitting(memory.gpu_bytes, first_choice.bytes / 4 * 3)
        .or_else(|| largest_fitting(memory_bytes, 0))
        .ok_or_else(|| QuantChoiceError::TooLarge {
            smallest: smallest.quantization.clone(),
            bytes: smallest.bytes,
            memory_bytes,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: [(&str, u64); 12] = [
        ("README.md", 1),
        ("imatrix_x.gguf", 2),
        ("mmproj-F32.gguf", 20),
        ("mmproj-F16.gguf", 10),
        ("mtp-m-Q4_0.gguf", 5),
        ("m-UD-IQ2_M.gguf", 50),
        ("m-Q3_K_M.gguf", 80),
        ("m-Q4_K_M.gguf", 100),
        ("m-UD-Q4_K_M.gguf", 105),
        ("Q8_0/m-Q8_0-00001-of-00002.gguf", 100),
        ("Q8_0/m-Q8_0-00002-of-00002.gguf", 90),
        ("m-BF16-00001-of-00002.gguf", 9),
    ];

    fn choose_paths(
        tag: Option<&str>,
        ram_bytes: u64,
        gpu_bytes: u64,
    ) -> Result<String, QuantChoiceError> {
        let variants = gguf_variants(&FILES.into());
        choose_variant(
            &variants,
            tag,
            &[],
            ModelMemoryBudget { ram_bytes, gpu_bytes, is_unified: false },
        )
        .map(|it| it.paths.join(" "))
    }

    #[test]
    fn quantization_is_chosen_to_fit_memory() {
        for (ram, gpu, path) in [
            (1000, 0, "m-Q4_K_M.gguf"),
            (100, 0, "m-Q3_K_M.gguf"),
            (1000, 100, "m-Q3_K_M.gguf"),
            (1000, 70, "m-Q4_K_M.gguf"),
            (70, 0, "m-UD-IQ2_M.gguf"),
        ] {
            assert_eq!(choose_paths(None, ram, gpu).unwrap(), path, "{ram} {gpu}");
        }
        assert!(choose_paths(None, 50, 0).unwrap_err().to_string().contains("add :IQ2_M"));
        let with_draft = gguf_variants(&[("m-Q4_K_M.gguf", 90), ("m-draft-Q4_K_M.gguf", 9)].into());
        assert_eq!(
            choose_variant(&with_draft, None, &[], ModelMemoryBudget::new(1000, 0)).unwrap().bytes,
            90
        );
    }

    #[test]
    fn a_tag_names_a_quantization_or_a_file() {
        for (tag, path) in [
            ("q4_k_m", "m-Q4_K_M.gguf"),
            ("UD-Q4_K_M", "m-UD-Q4_K_M.gguf"),
            ("m-Q3_K_M.gguf", "m-Q3_K_M.gguf"),
            ("Q8_0", "Q8_0/m-Q8_0-00001-of-00002.gguf Q8_0/m-Q8_0-00002-of-00002.gguf"),
        ] {
            assert_eq!(choose_paths(Some(tag), 1, 0).unwrap(), path);
        }
        for incomplete_or_auxiliary in ["BF16", "F16", "Q4_0"] {
            let error = choose_paths(Some(incomplete_or_auxiliary), 1, 0).unwrap_err().to_string();
            assert!(error.ends_with("IQ2_M, Q3_K_M, Q4_K_M, Q4_K_M, Q8_0"), "{error}");
        }
        assert_eq!(find_projector(&FILES.into()), Some("mmproj-F16.gguf"));
    }

    #[test]
    fn quantizations_are_found_in_the_usual_spellings() {
        for (name, expected) in [
            ("qwen2.5-0.5b-instruct-q4_k_m.gguf", Some("Q4_K_M")),
            ("nomic-embed-text-v1.5.f16.gguf", Some("F16")),
            ("gemma-4-E2B_q4_0-it.gguf", Some("Q4_0")),
            ("gpt-oss-20b-mxfp4.gguf", Some("MXFP4")),
            ("Qwen3.gguf", None),
        ] {
            assert_eq!(quantization_of(name).as_deref(), expected, "{name}");
        }
    }
}

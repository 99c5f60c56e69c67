//! Index of a model store, which maps names to files.

use bizra_proof::digest::{domain_separated_digest, sha256_hex};
use serde::{Deserialize, Serialize};

use crate::model_store::{Blob, MODEL_BYTES_MAX, ModelName, SHARDS_MAX, Sha256};

/// Maximum size of an index, in bytes: enough for [`NAMES_MAX`] entries with a hundred shards each.
pub const INDEX_BYTES_MAX: usize = 4 << 20;
/// Maximum number of installed model names. This is ample, since a model typically takes hundreds of megabytes or more.
pub const NAMES_MAX: usize = 256;
/// Maximum length of an untrusted string in the index, in characters.
const TEXT_CHARS_MAX: usize = 512;
/// Version of the index format; the only one so far.
const VERSION: u32 = 1;

/// Error from parsing or updating the index of installed models.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ModelIndexError {
    /// The index is corrupt.
    #[error("the model index is damaged: {0}; move it away and import the models again")]
    Damaged(String),
    /// The index has an unsupported format version.
    #[error("the model index has version {0}; this binary supports version {VERSION}")]
    Version(u32),
    /// The index already holds the maximum number of model names.
    #[error("the limit of {NAMES_MAX} models is reached; remove one first")]
    Full,
    /// The model name is already in use for a file with different content.
    #[error("model {name} already exists with different content ({sha256}); remove it first")]
    NameTaken {
        /// Model name that is already in use.
        name: ModelName,
        /// Digest of the file that is already installed under this model name.
        sha256: Sha256,
    },
}

/// Index entry of an installed model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelRecord {
    /// Model name.
    pub name: ModelName,
    /// Digest of the file, or of the first shard.
    pub sha256: Sha256,
    /// Size of the model file, or of its first shard, in bytes.
    pub bytes: u64,
    /// Architecture from the file's header, such as `llama` or `qwen2`.
    pub architecture: String,
    /// Quantization of the weights.
    pub quantization: String,
    /// Parameter count.
    pub parameters: u64,
    /// Native context length, in tokens.
    pub context: u32,
    /// Licence from the catalogue; `None` for an imported model.
    pub licence: Option<String>,
    /// Download source of the model; `OWNER/REPO@REVISION/PATH` for Hugging Face.
    pub source: String,
    /// File name at the source; `None` in an index of an earlier version.
    #[serde(default)]
    pub file_name: Option<String>,
    /// Time at which the model was first installed under this name, in Unix milliseconds. Unchanged by updates.
    pub added_ms: u64,
    /// Remaining files of a model that is split into several GGUF files (shards), excluding the first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shards: Vec<Blob>,
    /// The vision projector.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub projector: Option<Blob>,
    /// The safetensors files that the model was converted from.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub converted_from: Vec<Blob>,
    /// Damage found by an integrity check, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
}

impl ModelRecord {
    /// Iterates over the model's files: the weight shards in order, then the vision projector, if any.
    pub fn blobs(&self) -> impl Iterator<Item = Blob> {
        let first = Blob { sha256: self.sha256, bytes: self.bytes };
        [first].into_iter().chain(self.shards.iter().copied()).chain(self.projector)
    }

    /// Returns the digest of the model's weight files, which identifies the model in signed answers; see
    /// [`model_digest`].
    pub fn weights_digest(&self) -> String {
        let shards = self.shards.iter().map(|it| it.sha256.to_hex());
        model_digest(&[self.sha256.to_hex()].into_iter().chain(shards).collect::<Vec<_>>())
    }

    /// Total size of the model's files, in bytes.
    pub fn total_bytes(&self) -> u64 {
        self.blobs().map(|blob| blob.bytes).sum()
    }

    /// Hex digest that identifies this set of files.
    pub fn file_set_digest(&self) -> String {
        let digests: String = self.blobs().map(|blob| blob.sha256.to_hex()).collect();
        domain_separated_digest(format!("{}:{digests}", self.shards.len()).as_bytes()).to_hex()
    }

    /// Returns the Hugging Face repository that the model was pulled from, as `OWNER/REPO`.
    pub fn repository(&self) -> Option<&str> {
        self.source
            .split_once('@')
            .map(|(it, _)| it)
            .filter(|it| it.contains('/') && !it.contains(' '))
    }

    /// Whether the owner imported the model, in which case a pull cannot restore it.
    pub fn is_imported(&self) -> bool {
        self.source.starts_with("imported")
    }

    /// Whether every value is in range and every string is safe to print to a terminal.
    pub fn is_valid(&self) -> bool {
        let texts = [&self.architecture, &self.quantization, &self.source];
        let mut texts = texts
            .into_iter()
            .chain([&self.licence, &self.file_name, &self.damage].into_iter().flatten());
        self.shards.len() < SHARDS_MAX
            && self.converted_from.len() <= SHARDS_MAX
            && self.blobs().all(|blob| blob.bytes <= MODEL_BYTES_MAX)
            && texts.all(|text| {
                text.chars().count() <= TEXT_CHARS_MAX && !text.chars().any(char::is_control)
            })
    }
}

/// Computes the digest that identifies a model in signed answers, from the hex SHA-256 of each of its files.
///
/// For one file it is `sha256:` and that file's hash. For several it is the SHA-256 of their hashes, one per line.
pub fn model_digest(file_hashes: &[String]) -> String {
    match file_hashes {
        [only] => format!("sha256:{only}"),
        _ => format!("sha256:{}", sha256_hex((file_hashes.join("\n") + "\n").as_bytes())),
    }
}

/// All installed models, sorted by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ModelIndex {
    records: Vec<ModelRecord>,
}

#[derive(Serialize, Deserialize)]
struct ModelIndexFile {
    version: u32,
    models: Vec<ModelRecord>,
}

impl ModelIndex {
    /// Parses the output of [`ModelIndex::to_json`].
    ///
    /// # Errors
    /// [`ModelIndexError::Damaged`] or [`ModelIndexError::Version`].
    pub fn parse(bytes: &[u8]) -> Result<Self, ModelIndexError> {
        let damaged = |reason: String| ModelIndexError::Damaged(reason);
        if bytes.len() > INDEX_BYTES_MAX {
            return Err(damaged(format!("it has more than {INDEX_BYTES_MAX} bytes")));
        }
        #[derive(Deserialize)]
        struct IndexVersionField {
            version: u32,
        }
        let version: IndexVersionField =
            serde_json::from_slice(bytes).map_err(|error| damaged(error.to_string()))?;
        if version.version != VERSION {
            return Err(ModelIndexError::Version(version.version));
        }
        let file: ModelIndexFile =
            serde_json::from_slice(bytes).map_err(|error| damaged(error.to_string()))?;
        let mut records = file.models;
        records.sort_by(|a, b| a.name.cmp(&b.name));
        if records.len() > NAMES_MAX {
            return Err(damaged(format!("it has more than {NAMES_MAX} names")));
        }
        if records.windows(2).any(|pair| pair[0].name == pair[1].name) {
            return Err(damaged("a name is listed twice".into()));
        }
        if records.iter().any(|record| !record.is_valid()) {
            return Err(damaged("a value is out of range".into()));
        }
        Ok(Self { records })
    }

    /// Serializes the index as pretty-printed JSON.
    pub fn to_json(&self) -> String {
        let file = ModelIndexFile { version: VERSION, models: self.records.clone() };
        // Serialization fails only for maps with non-string keys, and there are none.
        serde_json::to_string_pretty(&file).unwrap_or_default()
    }

    /// All records, sorted by name.
    pub fn records(&self) -> &[ModelRecord] {
        &self.records
    }

    /// Looks up a record by name, ignoring case.
    pub fn find(&self, name: &ModelName) -> Option<&ModelRecord> {
        self.records.iter().find(|record| record.name.eq_ignore_case(name))
    }

    /// Whether any record references this file.
    pub fn references_blob(&self, sha256: &Sha256) -> bool {
        self.records.iter().flat_map(ModelRecord::blobs).any(|blob| blob.sha256 == *sha256)
    }

    /// Adds a record, replacing one with the same name and content.
    ///
    /// # Errors
    /// When the name points to other content, or the index is full.
    pub fn put(&mut self, record: ModelRecord) -> Result<(), ModelIndexError> {
        if let Some(existing) =
            self.find(&record.name).filter(|it| it.file_set_digest() != record.file_set_digest())
        {
            return Err(ModelIndexError::NameTaken { name: record.name, sha256: existing.sha256 });
        }
        if self.remove(&record.name).is_none() && self.records.len() >= NAMES_MAX {
            return Err(ModelIndexError::Full);
        }
        self.records
            .insert(self.records.partition_point(|existing| existing.name < record.name), record);
        Ok(())
    }

    /// Applies `change` to every installed model whose files have the same digests as those of `reference`.
    pub fn update_records_with_same_files(
        &mut self,
        reference: &ModelRecord,
        change: impl Fn(&mut ModelRecord),
    ) {
        self.records
            .iter_mut()
            .filter(|it| it.file_set_digest() == reference.file_set_digest())
            .for_each(change);
    }

    /// Removes the model with this name from the index, and returns its record.
    pub fn remove(&mut self, name: &ModelName) -> Option<ModelRecord> {
        let index = self.records.iter().position(|record| record.name.eq_ignore_case(name))?;
        Some(self.records.remove(index))
    }
}

/// Sanitizes an untrusted string for the index: at most 512 characters, with spaces for control characters.
pub fn sanitize_index_text(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(TEXT_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(name: &str, digest_byte: u8) -> ModelRecord {
        ModelRecord {
            name: ModelName::parse(name).unwrap(),
            sha256: Sha256::from([digest_byte; 32]),
            bytes: 10,
            architecture: "llama".into(),
            quantization: "Q4_0".into(),
            parameters: 7,
            context: 128,
            licence: None,
            source: "import of a file".into(),
            file_name: None,
            added_ms: 1,
            shards: Vec::new(),
            projector: None,
            converted_from: Vec::new(),

            damage: None,
        }
    }

    #[test]
    fn index_round_trips_through_json() {
        let mut index = ModelIndex::default();
        index.put(record("b", 1)).unwrap();
        index.put(record("a", 2)).unwrap();
        let parsed = ModelIndex::parse(index.to_json().as_bytes()).unwrap();
        assert_eq!(parsed, index);
        let names: Vec<_> = parsed.records().iter().map(|record| record.name.as_str()).collect();
        assert_eq!(names, ["a", "b"]);
    }

    #[test]
    fn name_cannot_be_reused_for_other_content_until_removed() {
        let mut index = ModelIndex::default();
        index.put(record("a", 1)).unwrap();
        index.put(record("a", 1)).unwrap();
        assert!(matches!(index.put(record("a", 2)), Err(ModelIndexError::NameTaken { .. })));
        index.put(record("b", 1)).unwrap();
        assert!(index.remove(&ModelName::parse("a").unwrap()).is_some());
        assert!(index.references_blob(&Sha256::from([1; 32])), "b still points to it");
        index.put(record("a", 2)).unwrap();
    }

    #[test]
    fn names_are_bounded() {
        let mut index = ModelIndex::default();
        for n in 0..NAMES_MAX {
            index.put(record(&format!("m{n}"), 1)).unwrap();
        }
        assert_eq!(index.put(record("one-more", 1)), Err(ModelIndexError::Full));
        index.put(record("m0", 1)).unwrap();
    }

    #[test]
    fn malformed_index_is_rejected() {
        let mut index = ModelIndex::default();
        index.put(record("a", 1)).unwrap();
        let good = index.to_json();
        for (from, to) in [
            ("{", ""),
            ("\"a\"", "\"../a\""),
            ("\"version\": 1", "\"version\": 2"),
            ("\"bytes\": 10", "\"bytes\": 18446744073709551615"),
            ("import of", "\\u001b[2J"),
            ("\"Q4_0\"", "null"),
        ] {
            let bad = good.replacen(from, to, 1);
            assert_ne!(bad, good, "{from}");
            assert!(ModelIndex::parse(bad.as_bytes()).is_err(), "{to}");
        }
        assert!(ModelIndex::parse(&vec![b' '; INDEX_BYTES_MAX + 1]).is_err());
        let models = &good[good.find('[').unwrap()..=good.rfind(']').unwrap()];
        let entry = &models[1..models.len() - 1];
        let duplicated = good.replace(models, &format!("[{entry},{entry}]"));
        assert!(
            ModelIndex::parse(duplicated.as_bytes()).unwrap_err().to_string().contains("twice")
        );
    }
}

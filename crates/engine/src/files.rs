//! Access to the files of one model: a GGUF file, its shards, or an encoder's Hugging Face directory.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use bizra_domain::model_store::GgufShardName;

use crate::gguf::{GgufHeader, GgufHeaderError, Value, read_metadata};
use crate::metadata::GgufMetadata;
use crate::model::LoadErrorKind;

/// Files of an encoder in the Hugging Face directory layout.
pub(crate) const ENCODER_FILES: [&str; 3] = ["config.json", "tokenizer.json", "model.safetensors"];

/// Lists the files of the model at `path`, in the order in which they are hashed for the model's digest.
#[must_use]
pub fn model_files(path: &Path) -> Vec<PathBuf> {
    if path.join(ENCODER_FILES[0]).is_file() {
        return ENCODER_FILES.map(|name| path.join(name)).into();
    }
    match path.file_name().and_then(|name| GgufShardName::parse(name.to_str()?)) {
        Some(shard) if shard.number == 1 => {
            shard.all_shard_names().map(|it| path.with_file_name(it)).collect()
        }
        _ => vec![path.to_owned()],
    }
}

/// Fingerprint of a set of files, from their inodes, sizes and modification times. Changes when any of them is written
/// or replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileSetFingerprint {
    modified: (i64, i64),
    bytes: u64,
    hash: u64,
}

impl FileSetFingerprint {
    /// Latest modification: seconds and nanoseconds since the Unix epoch.
    #[must_use]
    pub fn modified(&self) -> (i64, i64) {
        self.modified
    }

    /// Total size in bytes.
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        self.bytes
    }

    /// Computes a change-detection fingerprint from the device, inode, size and modification time of each file.
    #[must_use]
    pub fn from_metadata(files: &[fs::Metadata]) -> Self {
        let modified = |file: &fs::Metadata| (file.mtime(), file.mtime_nsec());
        let mut hasher = DefaultHasher::new();
        files.iter().for_each(|it| (it.dev(), it.ino(), it.size(), modified(it)).hash(&mut hasher));
        Self {
            modified: files.iter().map(modified).max().unwrap_or_default(),
            bytes: files.iter().map(fs::Metadata::len).sum(),
            hash: hasher.finish(),
        }
    }

    /// Computes the fingerprint of all [`model_files`] of the model at `path`.
    ///
    /// # Errors
    /// If a file is missing or is not a regular file.
    pub fn for_model(path: &Path) -> Result<Self, LoadErrorKind> {
        let read = |file: &PathBuf| match fs::metadata(file) {
            Ok(metadata) if metadata.is_file() => Ok(metadata),
            Ok(_) => Err(LoadErrorKind::NotAFile),
            Err(_) if file != path => Err(LoadErrorKind::MissingFile(file.display().to_string())),
            Err(error) => Err(error.into()),
        };
        Ok(Self::from_metadata(&model_files(path).iter().map(read).collect::<Result<Vec<_>, _>>()?))
    }
}

/// Raw contents of a model, with all its files concatenated.
#[derive(Debug)]
pub(crate) enum ModelBytes<'a> {
    /// Open files with their sizes.
    Files(Vec<(File, u64)>),
    Memory(&'a [u8]),
}

impl ModelBytes<'_> {
    pub(crate) fn open(path: &Path) -> Result<Self, LoadErrorKind> {
        // Opening a pipe would wait for a writer.
        FileSetFingerprint::for_model(path)?;
        let open = |path: PathBuf| {
            let file = File::open(path)?;
            let bytes = file.metadata()?.len();
            Ok((file, bytes))
        };
        Ok(Self::Files(model_files(path).into_iter().map(open).collect::<io::Result<_>>()?))
    }

    fn file_sizes(&self) -> Vec<u64> {
        match self {
            Self::Files(files) => files.iter().map(|(_, bytes)| *bytes).collect(),
            Self::Memory(bytes) => vec![bytes.len() as u64],
        }
    }

    pub(crate) fn total_bytes(&self) -> u64 {
        self.file_sizes().iter().sum()
    }

    pub(crate) fn reader(&self) -> impl Read + Seek {
        BufReader::new(ModelBytesReader { content: self, position: 0 })
    }

    /// Reads the GGUF metadata of the first file.
    pub(crate) fn metadata(&self) -> Result<BTreeMap<String, Value>, LoadErrorKind> {
        let metadata = read_metadata(self.reader(), self.file_sizes()[0])?;
        self.check_shards(GgufMetadata(&metadata))?;
        Ok(metadata)
    }

    /// Reads and merges the headers of all shards, with tensor offsets relative to [`Self::reader`].
    pub(crate) fn header(&self) -> Result<GgufHeader, LoadErrorKind> {
        let mut merged =
            GgufHeader { metadata: BTreeMap::new(), tensors: BTreeMap::new(), data_offset: 0 };
        let (mut reader, mut start) = (self.reader(), 0);
        for bytes in self.file_sizes() {
            reader.seek(SeekFrom::Start(start))?;
            let GgufHeader { metadata, tensors, data_offset } =
                GgufHeader::read(&mut reader, bytes)?;
            if start == 0 {
                self.check_shards(GgufMetadata(&metadata))?;
                merged.metadata = metadata;
            }
            for (name, mut entry) in tensors {
                entry.offset += start + data_offset;
                if merged.tensors.insert(name.clone(), entry).is_some() {
                    return Err(GgufHeaderError::Duplicate(format!("tensor {name}")).into());
                }
            }
            start += bytes;
        }
        Ok(merged)
    }

    /// Checks that the GGUF shard metadata (`split.no`, `split.count`) matches the opened files. Otherwise llama.cpp
    /// could load shards that were not hashed into the model's digest.
    fn check_shards(&self, metadata: GgufMetadata<'_>) -> Result<(), LoadErrorKind> {
        let number = metadata.get_usize("split.no")?.unwrap_or(0) + 1;
        let count = metadata.get_usize("split.count")?.unwrap_or(1).max(1);
        if number == 1 && count == self.file_sizes().len() {
            Ok(())
        } else {
            Err(LoadErrorKind::Shard { number, count })
        }
    }
}

struct ModelBytesReader<'c> {
    content: &'c ModelBytes<'c>,
    position: u64,
}

impl Read for ModelBytesReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut offset = self.position;
        let bytes_read = match self.content {
            ModelBytes::Memory(bytes) => {
                let rest = usize::try_from(offset).ok().and_then(|at| bytes.get(at..));
                rest.unwrap_or_default().read(buffer)?
            }
            ModelBytes::Files(files) => {
                let file = files.iter().find(|(_, bytes)| {
                    offset.checked_sub(*bytes).map(|rest| offset = rest).is_none()
                });
                file.map_or(Ok(0), |(file, _)| file.read_at(buffer, offset))?
            }
        };
        self.position += bytes_read as u64;
        Ok(bytes_read)
    }
}

impl Seek for ModelBytesReader<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::Current(delta) => self.position.checked_add_signed(delta),
            SeekFrom::End(delta) => self.content.total_bytes().checked_add_signed(delta),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

//! The `revoked-keys` file: a preallocated ring buffer that lists revoked API keys by a prefix of their digest.
//!
//! A transaction needs free pages. This file is overwritten in place, so a revocation is durable on a full disk too.

use std::collections::HashSet;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use bizra_proof::digest::Digest;

const FILE: &str = "revoked-keys";
const ENTRY_BYTES: usize = 16;

/// Number of entries in the ring buffer of revoked API keys: 4,096, plus the empty entry that marks the write position.
const ENTRIES: usize = 4097;
const EMPTY: [u8; ENTRY_BYTES] = [0; ENTRY_BYTES];

/// Creates the `revoked-keys` file (mode 0600), or extends it with zeros to its full size.
pub(super) fn preallocate_revoked_keys_file(data_dir: &Path) -> io::Result<()> {
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(data_dir.join(FILE))?;
    let length = file.metadata()?.len();
    let missing =
        (ENTRIES * ENTRY_BYTES).saturating_sub(usize::try_from(length).unwrap_or(usize::MAX));
    // Write real zeros, since a sparse file reserves no space.
    file.write_all_at(&vec![0; missing], length)?;
    file.sync_all()
}

/// Appends an API key's digest prefix to the `revoked-keys` ring buffer and syncs the file.
pub(super) fn append_revoked_key(data_dir: &Path, digest: &Digest) -> io::Result<()> {
    let path = data_dir.join(FILE);
    let next = fs::read(&path)?.chunks(ENTRY_BYTES).position(|it| it == EMPTY).unwrap_or(0);
    let file = OpenOptions::new().write(true).open(path)?;
    let offset = |entry: usize| (entry % ENTRIES * ENTRY_BYTES) as u64;
    file.write_all_at(&EMPTY, offset(next + 1))?;
    file.write_all_at(&digest.as_bytes()[..ENTRY_BYTES], offset(next))?;
    file.sync_data()
}

/// The API keys that this node has revoked most recently, at most 4,096.
#[derive(Debug, Default)]
pub struct RevokedKeys(HashSet<[u8; ENTRY_BYTES]>);

impl RevokedKeys {
    pub(super) fn read(data_dir: &Path) -> io::Result<Self> {
        match fs::read(data_dir.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            bytes => Ok(Self(bytes?.as_chunks().0.iter().copied().collect())),
        }
    }

    /// Whether the key with this digest is one of them.
    pub fn contains(&self, digest: &Digest) -> bool {
        self.0.contains(&digest.as_bytes()[..ENTRY_BYTES])
    }
}

//! Tiles (C2SP tlog-tiles): the Merkle tree split into immutable files of up to 256 hashes.

/// Number of hashes in a full tile (a block of Merkle tree hashes that is served as one file).
pub const TILE_HASHES: u64 = 256;

/// Maximum number of tile levels. Each tile spans 8 levels of the Merkle tree, so this covers 2^64 log entries.
const LEVELS: u8 = 8;

/// Position and size of a tile: a block of up to 256 consecutive Merkle tree hashes, which is served as one file.
///
/// Level 0 holds leaf hashes; each higher level holds the roots of full tiles of the level below.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tile {
    /// Height of the tile in units of 8 tree levels, from 0 (leaf hashes) to 7.
    pub level: u8,
    /// Index within the level.
    pub index: u64,
    /// Number of hashes, 1 to 256.
    pub width: u64,
}

impl Tile {
    /// The tile at `level` and `index` in a tree of `tree_size` entries; `None` if out of range.
    pub fn at_position(tree_size: u64, level: u8, index: u64) -> Option<Self> {
        let hashes = if level < LEVELS { tree_size >> (8 * level) } else { 0 };
        let remaining = hashes.checked_sub(index.checked_mul(TILE_HASHES)?)?;
        (remaining > 0).then_some(Self { level, index, width: remaining.min(TILE_HASHES) })
    }

    /// Returns the tile's URL path relative to `tile/`. For example, `0/x001/234.p/5` is level 0, index 1234, partially
    /// filled with 5 hashes.
    pub fn path(&self) -> String {
        format!("{}/{}", self.level, self.encode_index_as_path())
    }

    /// Relative URL path of the file with the log entries whose leaf hashes are in this level-0 tile.
    pub fn log_entries_path(&self) -> String {
        format!("entries/{}", self.encode_index_as_path())
    }

    fn encode_index_as_path(&self) -> String {
        let mut path = format!("{:03}", self.index % 1000);
        let mut rest = self.index / 1000;
        while rest > 0 {
            path = format!("x{:03}/{path}", rest % 1000);
            rest /= 1000;
        }
        if self.width < TILE_HASHES {
            path.push_str(&format!(".p/{}", self.width));
        }
        path
    }

    /// Parses exactly the output of [`Tile::path`] or [`Tile::log_entries_path`]. The flag is `true` for the latter.
    pub fn from_path(path: &str) -> Option<(Self, bool)> {
        let (level, index_path) = path.split_once('/')?;
        let (numbers, width) = index_path.split_once(".p/").unwrap_or((index_path, "256"));
        let mut index: u64 = 0;
        for number in numbers.split('/') {
            let digits: u64 = number.trim_start_matches('x').parse().ok()?;
            index = index.checked_mul(1000)?.checked_add(digits)?;
        }
        let is_entries = level == "entries";
        let level = if is_entries { 0 } else { level.parse().ok()? };
        let tile = Self { level, index, width: width.parse().ok()? };
        let is_canonical = if is_entries { tile.log_entries_path() } else { tile.path() } == path;
        let is_in_range = level < LEVELS && (1..=TILE_HASHES).contains(&tile.width);
        (is_canonical && is_in_range).then_some((tile, is_entries))
    }
}

//! Tiles: the tree cut into pieces of 256 hashes, each a file that never changes.

/// Hashes in a full tile.
pub const TILE_HASHES: u64 = 256;

/// Levels of tiles in the largest tree.
const LEVELS: u8 = 8;

/// Up to 256 neighbouring hashes of the tree. At level 0 they are those of entries; at each further level
/// those of full tiles below.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tile {
    /// 0 to 7.
    pub level: u8,
    /// Its place in the level.
    pub index: u64,
    /// Hashes in it, 1 to 256.
    pub width: u64,
}

impl Tile {
    /// The tile at this place of a tree with `size` entries; `None` if the tree does not reach so far.
    pub fn of(size: u64, level: u8, index: u64) -> Option<Self> {
        let hashes = if level < LEVELS { size >> (8 * level) } else { 0 };
        let left = hashes.checked_sub(index.checked_mul(TILE_HASHES)?)?;
        (left > 0).then_some(Self { level, index, width: left.min(TILE_HASHES) })
    }

    /// Its path below `tile/`, such as `0/x001/234.p/5`.
    pub fn path(&self) -> String {
        format!("{}/{}", self.level, self.place())
    }

    /// The path of the entries that a tile of level 0 has the hashes of.
    pub fn entries_path(&self) -> String {
        format!("entries/{}", self.place())
    }

    fn place(&self) -> String {
        let mut place = format!("{:03}", self.index % 1000);
        let mut rest = self.index / 1000;
        while rest > 0 {
            place = format!("x{:03}/{place}", rest % 1000);
            rest /= 1000;
        }
        if self.width < TILE_HASHES {
            place.push_str(&format!(".p/{}", self.width));
        }
        place
    }

    /// Reads what [`Tile::path`] writes and nothing else; for what [`Tile::entries_path`] writes also
    /// `true`.
    pub fn from_path(path: &str) -> Option<(Self, bool)> {
        let (level, place) = path.split_once('/')?;
        let (numbers, width) = place.split_once(".p/").unwrap_or((place, "256"));
        let mut index: u64 = 0;
        for number in numbers.split('/') {
            let digits: u64 = number.trim_start_matches('x').parse().ok()?;
            index = index.checked_mul(1000)?.checked_add(digits)?;
        }
        let is_entries = level == "entries";
        let level = if is_entries { 0 } else { level.parse().ok()? };
        let tile = Self { level, index, width: width.parse().ok()? };
        let is_written_so = if is_entries { tile.entries_path() } else { tile.path() } == path;
        let is_tile = level < LEVELS && (1..=TILE_HASHES).contains(&tile.width);
        (is_written_so && is_tile).then_some((tile, is_entries))
    }
}

//! Index of the KV cache states that were saved from slots to host memory and to disk.

use std::sync::Arc;

/// Shortest part of a conversation that is worth keeping or restoring, in tokens. A chat template changes fewer tokens
/// than this at the end of a prompt when the next turn is appended.
pub(crate) const TOKENS_MIN: usize = 16;

/// Returns the number of tokens at the end of a conversation of `size` tokens that are not worth a save or a restore of all
/// of it. Agents rewrite a few dozen with each turn.
pub(crate) fn negligible_tokens(size: usize) -> usize {
    TOKENS_MIN.max(size / 256)
}

/// Number of tokens that are saved and restored in the time of prefilling one. That is about right for a GPU, whose
/// states cross the PCIe bus; on a CPU it is hundreds.
pub(crate) const TRANSFER_SPEEDUP: usize = 16;

/// Maximum number of states in each tier. The index holds 4 bytes per token of each.
const STATES_MAX: usize = 256;

/// Time after which an unused state moves from memory to disk, where it survives a crash of the node.
const SPILL_AFTER_MS: i64 = 10 * 60 * 1000;

const DAY_MS: i64 = 24 * 60 * 60 * 1000;

/// Size limits of the saved states. All 0 disables saving.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheLimits {
    /// Host memory, in bytes. States also use no more than the loaded models leave of their budget.
    pub memory_bytes: u64,
    /// Disk space, in bytes.
    pub disk_bytes: u64,
    /// Bytes written to disk per UTC day.
    pub written_bytes_per_day: u64,
    /// Time after its last use at which a state is deleted, in milliseconds.
    pub age_ms: i64,
}

/// Current use of the saved states.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheUsage {
    /// Bytes in host memory.
    pub memory_bytes: u64,
    /// Bytes on disk.
    pub disk_bytes: u64,
    /// Bytes written to disk on the current UTC day.
    pub written_bytes_today: u64,
    /// Number of conversations so far that could not be saved, kept or restored, and so are computed again.
    pub dropped: u64,
}

/// Identifies a [`SavedState`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StateId(pub u64);

/// Place of a [`SavedState`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageTier {
    /// Host memory.
    Memory,
    /// A file.
    Disk,
}

/// Contents of a slot or a saved state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conversation {
    /// The only account that may reuse it.
    pub account: Arc<str>,
    /// Token ids of its last prompt. The engine does not report those of the answer.
    pub tokens: Arc<[u32]>,
    /// Number of tokens in the KV cache: more than `tokens` after an answer, and fewer after a stopped prefill.
    pub size: usize,
    /// Whether it may be written to disk.
    pub may_persist: bool,
}

impl Conversation {
    /// The tokens that are known to be in the KV cache.
    pub(crate) fn known_tokens(&self) -> &[u32] {
        &self.tokens[..self.size.min(self.tokens.len())]
    }

    /// Number of leading `tokens` that `account` can reuse from this conversation. Tokens that follow its whole prompt are
    /// taken to be its answer, which the engine verifies.
    pub(crate) fn shared_prefix(&self, account: &str, tokens: &[u32]) -> usize {
        if *self.account != *account {
            return 0;
        }
        let known = self.known_tokens();
        // Slices are compared with memcmp, and these have 100,000 tokens.
        let blocks = known.chunks_exact(256).zip(tokens.chunks_exact(256));
        let start = 256 * blocks.take_while(|(a, b)| a == b).count();
        let rest = known[start..].iter().zip(&tokens[start..]).take_while(|(a, b)| a == b);
        match start + rest.count() {
            shared if shared > 0 && shared == known.len() => self.size.min(tokens.len()),
            shared => shared,
        }
    }

    /// Whether this is a later turn of `earlier`, which is then of no more use.
    fn continues(&self, earlier: &Self) -> bool {
        let shared = self.shared_prefix(&earlier.account, earlier.known_tokens());
        shared > 0 && earlier.known_tokens().len() < shared + negligible_tokens(earlier.size)
    }
}

/// The KV cache of one conversation, outside of an engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedState {
    /// Identity of the state, which stays the same when it moves to disk.
    pub id: StateId,
    /// The [`state_format`](crate::EngineSpec::state_format) of the engines that can restore it.
    pub format: Arc<str>,
    /// Contents of the state.
    pub conversation: Conversation,
    /// Size of the state in bytes; an estimate while it is being saved.
    pub bytes: u64,
    /// Location of the state.
    pub tier: StorageTier,
    /// Time of its last save or restore, in Unix milliseconds.
    pub used_ms: i64,
}

/// Answer to a request for space.
pub(crate) enum Space {
    Free(StorageTier),
    /// There will be space in memory once this state is on disk.
    AfterSpilling(SavedState),
    None,
}

#[derive(Debug, Default)]
pub(crate) struct States {
    limits: CacheLimits,
    /// Least recently used first.
    all: Vec<SavedState>,
    /// States whose data the driver has yet to delete.
    pub(crate) deleted: Vec<StateId>,
    pub(crate) now_ms: i64,
    /// The limits that hold at present, given the memory of the models and the free disk space.
    memory_bytes_max: u64,
    disk_bytes_max: u64,
    pub(crate) written_bytes_today: u64,
    pub(crate) dropped: u64,
}

impl States {
    pub(crate) fn new(limits: CacheLimits) -> Self {
        Self { limits, disk_bytes_max: limits.disk_bytes, ..Self::default() }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.limits.memory_bytes > 0 || self.limits.disk_bytes > 0
    }

    fn in_tier(&self, tier: StorageTier) -> impl DoubleEndedIterator<Item = &SavedState> {
        self.all.iter().filter(move |it| it.tier == tier)
    }

    fn bytes(&self, tier: StorageTier) -> u64 {
        self.in_tier(tier).map(|it| it.bytes).fold(0, u64::saturating_add)
    }

    pub(crate) fn usage(&self) -> CacheUsage {
        CacheUsage {
            memory_bytes: self.bytes(StorageTier::Memory),
            disk_bytes: self.bytes(StorageTier::Disk),
            written_bytes_today: self.written_bytes_today,
            dropped: self.dropped,
        }
    }

    pub(crate) fn set_free_memory(&mut self, bytes: u64) {
        self.memory_bytes_max = self.limits.memory_bytes.min(bytes);
    }

    /// Deletes the states that have expired, and those that take disk space which others need.
    pub(crate) fn tick(&mut self, now_ms: i64, spare_disk_bytes: i64) {
        if now_ms / DAY_MS > self.now_ms / DAY_MS {
            self.written_bytes_today = 0;
        }
        self.now_ms = now_ms;
        let age_ms = self.limits.age_ms;
        self.delete(|it| now_ms.saturating_sub(it.used_ms) > age_ms);
        let usable = self.bytes(StorageTier::Disk).saturating_add_signed(spare_disk_bytes);
        self.disk_bytes_max = self.limits.disk_bytes.min(usable);
        self.evict_from_disk(0, 0);
    }

    /// Returns the state with the longest prefix of `tokens`, and the length of that prefix.
    pub(crate) fn longest_prefix(
        &self,
        format: &str,
        account: &str,
        tokens: &[u32],
    ) -> Option<(&SavedState, usize)> {
        let candidates = self.all.iter().filter(|it| *it.format == *format);
        let prefixes = candidates.map(|it| (it, it.conversation.shared_prefix(account, tokens)));
        // Of equal prefixes, the last is the latest, which has the most of an answer.
        prefixes.max_by_key(|(_, shared)| *shared).filter(|(_, shared)| *shared > 0)
    }

    /// Number of tokens of `conversation` that no state holds.
    pub(crate) fn unsaved_tokens(&self, format: &str, conversation: &Conversation) -> usize {
        let Conversation { account, size, .. } = conversation;
        match self.longest_prefix(format, account, conversation.known_tokens()) {
            Some((state, _)) if state.conversation == *conversation => 0,
            best => size - best.map_or(0, |(_, shared)| shared),
        }
    }

    /// Makes space for `state` in memory, or else on disk. `may_write` allows writing anything to disk for it.
    pub(crate) fn make_space(&mut self, state: &SavedState, may_write: bool) -> Space {
        if state.tier == StorageTier::Memory && state.bytes <= self.memory_bytes_max {
            if !self.fits_in_memory(state.bytes, 1) {
                self.delete_earlier_turns(state);
            }
            if !may_write && !self.fits_in_memory(state.bytes, 1) {
                return Space::None;
            }
            return match self.evict_from_memory(state.bytes, 1) {
                Some(oldest) => Space::AfterSpilling(oldest),
                None => Space::Free(StorageTier::Memory),
            };
        }
        match may_write && self.make_space_on_disk(state) {
            true => Space::Free(StorageTier::Disk),
            false => Space::None,
        }
    }

    /// Whether a state of `bytes` can be saved without dropping it or another from memory.
    pub(crate) fn has_space(&self, bytes: u64) -> bool {
        self.fits_in_memory(bytes, 1) || self.may_write_bytes(bytes)
    }

    fn fits_in_memory(&self, bytes: u64, count: usize) -> bool {
        self.bytes(StorageTier::Memory).saturating_add(bytes) <= self.memory_bytes_max
            && self.in_tier(StorageTier::Memory).count() + count <= STATES_MAX
    }

    /// Drops the oldest states from memory until `count` more with `bytes` fit, but returns one that can go to disk.
    fn evict_from_memory(&mut self, bytes: u64, count: usize) -> Option<SavedState> {
        while !self.fits_in_memory(bytes, count) {
            let oldest = self.in_tier(StorageTier::Memory).next()?.clone();
            if self.make_space_on_disk(&oldest) {
                return Some(oldest);
            }
            self.drop_state(oldest.id);
        }
        None
    }

    fn may_write(&self, state: &SavedState) -> bool {
        state.conversation.may_persist && self.may_write_bytes(state.bytes)
    }

    fn may_write_bytes(&self, bytes: u64) -> bool {
        bytes.max(1) <= self.disk_bytes_max
            && self.written_bytes_today.saturating_add(bytes) <= self.limits.written_bytes_per_day
    }

    fn make_space_on_disk(&mut self, state: &SavedState) -> bool {
        if !self.may_write(state) {
            return false;
        }
        if self.bytes(StorageTier::Disk).saturating_add(state.bytes) > self.disk_bytes_max {
            self.delete_earlier_turns(&SavedState { tier: StorageTier::Disk, ..state.clone() });
        }
        self.evict_from_disk(state.bytes, 1);
        true
    }

    fn evict_from_disk(&mut self, bytes: u64, count: usize) {
        while self.bytes(StorageTier::Disk).saturating_add(bytes) > self.disk_bytes_max
            || self.in_tier(StorageTier::Disk).count() + count > STATES_MAX
        {
            let Some(oldest) = self.in_tier(StorageTier::Disk).next().map(|it| it.id) else {
                return;
            };
            self.drop_state(oldest);
        }
    }

    /// Returns a state that should move to disk now: because memory is over its limit, because it was not used for a
    /// while, or because the node `is_closing`.
    pub(crate) fn next_to_spill(&mut self, is_closing: bool) -> Option<SavedState> {
        if let Some(oldest) = self.evict_from_memory(0, 0) {
            return Some(oldest);
        }
        let is_due = |it: &&SavedState| is_closing || self.now_ms - it.used_ms > SPILL_AFTER_MS;
        // The latest first, since a shutdown may not leave time for all. The older ones must not displace them.
        let has_space = |state: &&SavedState| {
            let newer = self.in_tier(StorageTier::Disk).filter(|it| it.used_ms >= state.used_ms);
            newer.map(|it| it.bytes).sum::<u64>() + state.bytes <= self.disk_bytes_max
        };
        let due = self.in_tier(StorageTier::Memory).rev().filter(is_due);
        let state = due.filter(has_space).find(|it| self.may_write(it))?.clone();
        self.make_space_on_disk(&state).then_some(state)
    }

    /// Adds a state as the most recently used.
    pub(crate) fn insert(&mut self, state: SavedState) {
        self.all.push(state);
    }

    /// Replaces the entry of a state that has been written, or deletes the state if it was erased meanwhile.
    pub(crate) fn commit(&mut self, state: SavedState) {
        if state.tier == StorageTier::Disk {
            self.written_bytes_today = self.written_bytes_today.saturating_add(state.bytes);
        }
        let Some(entry) = self.all.iter_mut().find(|it| it.id == state.id) else {
            return self.deleted.push(state.id);
        };
        entry.clone_from(&state);
        self.delete_earlier_turns(&state);
        // The size was only an estimate.
        self.evict_from_disk(0, 0);
    }

    /// Deletes the states that `state` makes useless. One in memory leaves those on disk, which outlast it.
    fn delete_earlier_turns(&mut self, state: &SavedState) {
        self.delete(|it| {
            it.id < state.id
                && it.format == state.format
                && (state.tier == StorageTier::Disk || it.tier == StorageTier::Memory)
                && state.conversation.continues(&it.conversation)
        });
    }

    pub(crate) fn mark_used(&mut self, id: StateId) {
        if let Some(index) = self.all.iter().position(|it| it.id == id) {
            self.all[index].used_ms = self.now_ms;
            self.all[index..].rotate_left(1);
        }
    }

    /// Deletes a state that was still of use, and what a failed operation may have left of it.
    pub(crate) fn drop_state(&mut self, id: StateId) {
        self.all.retain(|it| it.id != id);
        self.deleted.push(id);
        self.dropped += 1;
    }

    pub(crate) fn delete(&mut self, is_selected: impl Fn(&SavedState) -> bool) {
        self.deleted.extend(self.all.extract_if(.., |it| is_selected(it)).map(|it| it.id));
    }
}

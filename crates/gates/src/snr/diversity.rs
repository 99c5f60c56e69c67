//! Lexical diversity as the moving-average type-token ratio (MATTR).

/// Size in words of the sliding window for the type-token ratio. A fixed window makes the ratio independent of text
/// length (Covington and McFall, "Cutting the Gordian knot", 2010).
const WINDOW: usize = 50;

/// Sliding window of 50 words that measures lexical diversity as the share of distinct words.
#[derive(Debug)]
pub(super) struct LexicalDiversityWindow {
    /// Ring buffer of the most recent words.
    words: [u64; WINDOW],
    /// Whether each word occurs again later in the window.
    recurs: [bool; WINDOW],
    word_count: usize,
    distinct: usize,
    /// Running total of the number of distinct words at each position of the sliding window, for computing the mean.
    sum: u64,
    windows: u64,
}

impl LexicalDiversityWindow {
    pub(super) const fn new() -> Self {
        Self {
            words: [0; WINDOW],
            recurs: [false; WINDOW],
            word_count: 0,
            distinct: 0,
            sum: 0,
            windows: 0,
        }
    }

    pub(super) fn push_word_hash(&mut self, word: u64) {
        let write_index = self.word_count % WINDOW;
        let filled = self.word_count.min(WINDOW);
        if filled == WINDOW && !self.recurs[write_index] {
            self.distinct -= 1;
        }
        // Skip the slot that is about to be overwritten.
        let mut previous_slot = None;
        for (slot, stored) in self.words[..filled].iter().enumerate() {
            if *stored == word && !self.recurs[slot] && !(filled == WINDOW && slot == write_index) {
                previous_slot = Some(slot);
            }
        }
        match previous_slot {
            Some(slot) => self.recurs[slot] = true,
            None => self.distinct += 1,
        }
        self.words[write_index] = word;
        self.recurs[write_index] = false;
        self.word_count += 1;
        if self.word_count >= WINDOW {
            self.sum += self.distinct as u64;
            self.windows += 1;
        }
    }

    /// Mean type-token ratio over all windows, or the plain ratio for a text shorter than one window.
    pub(super) fn type_token_ratio(&self) -> f64 {
        match (self.windows, self.word_count) {
            (0, 0) => 0.0,
            (0, word_count) => self.distinct as f64 / word_count as f64,
            (windows, _) => self.sum as f64 / (windows * WINDOW as u64) as f64,
        }
    }
}

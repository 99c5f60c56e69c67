//! Whether one series is as usual. Time is counted in looks, which a node takes every ten seconds.
//!
//! Each rule turns a reading into evidence for or against, which is summed between 0 and a cap (CUSUM; Page, 1954).
//! An alarm begins when the sum reaches 1 and ends when it is back at 0, so it does not flap. A level that
//! has left its range before must leave it for longer or further: regular bursts are part of what is usual.

use std::collections::VecDeque;
use std::mem::take;

/// Readings before a level is judged.
const WARM_UP: u32 = 30;
/// Readings that a baseline holds. They are spread over the life of the series, up to two days.
const HISTORY: usize = 128;
const STRIDE_MAX: u32 = 128;
/// What a count is still worth one look later: half after six minutes.
const FADE: f64 = 0.98;
/// How much of a usual share or count one look replaces: it follows within hours.
const LEARN: f64 = 0.001;
/// Looks with steady traffic after which its end is news.
const STEADY_LOOKS: u32 = 60;
/// By how much the evidence against a level must exceed that of its earlier excursions.
const HABIT_MARGIN: f64 = 1.5;
/// What an excursion is still worth one look later: half after two hours.
const HABIT_FADE: f64 = 0.999;
/// The most evidence that is ever asked for, so that what lasts is told ten minutes late at most.
const HABIT_MAX: f64 = 10.0;

/// How a series is judged.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum DetectorRule {
    /// It is above `floor` and above `factor` times what it stays below nine times of ten. The baseline leaves out
    /// the newest quarter of the history, so that it does not follow a slow drift.
    Rise {
        /// How much worse than usual is worth telling.
        factor: f64,
        /// Below this nobody cares, in the unit of the series.
        floor: f64,
    },
    /// The same downwards, by this factor.
    Fall(f64),
    /// Bad cases among all are likelier to have this share, or four times the usual one, than the usual one.
    Share(f64),
    /// Within minutes there are so many, beyond four times the usual count.
    Burst(f64),
    /// It is at or above a fixed limit at so many looks more than it is below.
    Limit(f64, u32),
    /// What came steadily, at least so much at each look, has ended.
    Silence(f64),
}

/// The memory of one series: at most 600 bytes.
#[derive(Debug, Default)]
pub struct Detector {
    evidence: f64,
    /// The most evidence since it was last 0, and what earlier excursions make an alarm need.
    peak: f64,
    habit: f64,
    is_alarmed: bool,
    looks: u32,
    history: VecDeque<f32>,
    /// What it was last compared with, and what was compared.
    pub(crate) usual: f64,
    pub(crate) value: f64,
}

impl Detector {
    /// Whether the series is not as it should be.
    pub fn is_alarmed(&self) -> bool {
        self.is_alarmed
    }

    /// Drops the evidence, and keeps what is usual.
    pub(crate) fn calm(&mut self) {
        (self.evidence, self.is_alarmed) = (0.0, false);
    }

    /// Takes a reading, which is finite and not negative; for a share, `value` of `total`.
    pub fn observe(&mut self, rule: DetectorRule, value: f64, total: f64) {
        self.looks = self.looks.saturating_add(1);
        let step = match rule {
            DetectorRule::Rise { factor, floor } => {
                self.level(value, 9, |usual| value / (factor * usual).max(floor))
            }
            DetectorRule::Fall(factor) => self.level(value, 1, |usual| usual / factor / value),
            DetectorRule::Share(least) => self.share(least, value, total),
            DetectorRule::Burst(least) => {
                self.value = self.value * FADE + value;
                // A little of the first has faded when the last one comes.
                let excess = self.value / (0.8 * least + 4.0 * self.usual);
                self.learn();
                if excess >= 1.0 { 1.0 } else { -0.2 }
            }
            DetectorRule::Limit(limit, looks) => {
                (self.value, self.usual) = (value, limit);
                // A little more, so that the sum is not rounded to just below 1.
                (if value >= limit { 1.001 } else { -1.0 }) / f64::from(looks)
            }
            DetectorRule::Silence(least) => self.silence(least, value),
        };
        let needed = self.habit.max(1.0);
        self.evidence = (self.evidence + step).clamp(0.0, needed + 1.0);
        self.is_alarmed = self.evidence >= needed || self.is_alarmed && self.evidence > 0.0;
    }

    /// `excess` is 1 at the limit. Just beyond it six looks make an alarm, far beyond it three: one short stall of
    /// the machine can fall into two.
    fn level(&mut self, value: f64, tenths: usize, excess: impl Fn(f64) -> f64) -> f64 {
        let excess = excess(self.usual);
        self.value = value;
        (self.peak, self.habit) = (self.peak.max(self.evidence), self.habit * HABIT_FADE);
        if self.evidence == 0.0 {
            self.habit = self.habit.max(HABIT_MARGIN * take(&mut self.peak)).min(HABIT_MAX);
        }
        if self.looks.is_multiple_of((self.looks / HISTORY as u32).clamp(1, STRIDE_MAX)) {
            if self.history.len() == HISTORY {
                self.history.pop_front();
            }
            self.history.push_back(value as f32);
            let count = self.history.len() - self.history.len() / 4;
            let mut older: Vec<f32> = self.history.iter().take(count).copied().collect();
            self.usual =
                (*older.select_nth_unstable_by(count * tenths / 10, f32::total_cmp).1).into();
        }
        if self.looks > WARM_UP && excess > 1.0 {
            ((1.0 + excess.log2()) / 6.0).min(0.4)
        } else {
            -1.0 / 6.0
        }
    }

    /// The logarithm of the likelihood ratio. It makes an alarm at the seventh look at the earliest: a deployment
    /// opens a backend's breaker for half a minute, and is over by then.
    fn share(&mut self, least: f64, bad: f64, total: f64) -> f64 {
        let usual = self.usual.clamp(least / 8.0, 0.2);
        let alarming = least.max(4.0 * usual);
        let ratio =
            bad * (alarming / usual).ln() + (total - bad) * ((1.0 - alarming) / (1.0 - usual)).ln();
        self.value = bad / total;
        self.learn();
        if self.evidence == 0.0 {
            self.looks = 1;
        }
        let most = if bad == 0.0 && self.is_alarmed { -0.1 } else { 0.4 };
        (ratio / 9.0).clamp(-0.4, most).min(0.15 * f64::from(self.looks) - self.evidence)
    }

    fn learn(&mut self) {
        if !self.is_alarmed {
            self.usual += LEARN * (self.value - self.usual);
        }
    }

    fn silence(&mut self, least: f64, value: f64) -> f64 {
        self.value = value;
        // After ten minutes of it, silence is what is usual.
        self.usual += if value > 0.0 { 0.05 } else { 0.02 } * (value - self.usual);
        if self.usual < if self.is_alarmed { least / 3.0 } else { least } {
            self.looks = 0;
        }
        if value == 0.0 && self.looks > STEADY_LOOKS { 0.17 } else { -1.0 }
    }
}

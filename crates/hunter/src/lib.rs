//! What a node notices about itself and about those who use it. A [`Hunter`] is shown [`Reading`]s at each look and
//! keeps [`Finding`]s. It has no clock and does nothing about them: the same readings give the same findings.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

mod detector;
mod signal;
mod timeline;

use std::collections::{BTreeMap, VecDeque};

pub use detector::{Detector, DetectorRule};
use serde::{Deserialize, Serialize};
pub use signal::{FindingSeverity, Signal};
pub use timeline::Symptom;
use utoipa::ToSchema;

/// Series of one signal, so that many keys or patterns take no room from the node's own.
const SERIES_MAX: usize = 5000;
/// Open findings of one signal: the next would say nothing new.
const OPEN_MAX: usize = 8;
/// Findings that are kept. The oldest that is over goes first, and a silenced one last.
const FINDINGS_MAX: usize = 256;
/// Readings that a finding shows.
const EVIDENCE_MAX: usize = 16;
/// Looks without a reading after which a series has nothing to complain of, and after which it is forgotten.
const STALE_LOOKS: u64 = 30;
const FORGET_LOOKS: u64 = 20_000;
/// What comes back within so many looks is the same finding, and no news.
const COOL_DOWN_LOOKS: u64 = 60;
/// Findings that begin within so many looks are one group.
const GROUP_LOOKS: u64 = 12;

/// One number at one look.
#[derive(Clone, Debug, PartialEq)]
pub struct Reading {
    /// Of what.
    pub signal: Signal,
    /// Of whom: an actor, backend, account or member; empty for the whole node.
    pub subject: String,
    /// What people call the subject, if not the same. It may change, and the series stays.
    pub name: Option<String>,
    /// In the signal's unit.
    pub value: f64,
    /// For a share: among how many.
    pub total: f64,
    /// What the source said, such as why an actor failed.
    pub note: Option<String>,
}

impl Reading {
    /// One that is no share and has no note.
    pub fn new(signal: Signal, subject: impl Into<String>, value: f64) -> Self {
        Self { signal, subject: subject.into(), name: None, value, total: 1.0, note: None }
    }
}

/// Something that somebody should look at. It is a measurement, never a verdict about people.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Finding {
    /// Its number.
    pub id: u32,
    /// The number of the first of the findings that began at about the same time.
    pub group: u32,
    /// The kind of series.
    pub signal: Signal,
    /// Whose series: of a member, its id; empty for the whole node.
    pub subject: String,
    /// How soon somebody should look.
    pub severity: FindingSeverity,
    /// What was wrong when it was found.
    pub summary: String,
    /// What would explain it innocently.
    pub innocent: String,
    /// What can be done.
    pub remedy: String,
    /// The path of the node's page that shows more.
    pub link: String,
    /// What made it a finding.
    pub rule: String,
    /// The readings that led to it, oldest first.
    pub evidence: Vec<EvidencePoint>,
    /// When it was found, in milliseconds since the Unix epoch, as are the other times.
    pub since_ms: u64,
    /// When it ended or had become usual; null while it lasts.
    #[schema(required)]
    pub resolved_ms: Option<u64>,
    /// Whether it has stayed away for ten minutes. If it comes back before, it is the same finding.
    pub is_closed: bool,
    /// Why nobody is told of it; null unless it is silenced.
    #[schema(required)]
    pub silenced: Option<Silenced>,
}

/// A value of a series.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct EvidencePoint {
    /// When.
    pub at_ms: u64,
    /// Seconds, bytes, a count, or a share from 0 to 1.
    pub value: f32,
}

/// That somebody knows of a finding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Silenced {
    /// What they said.
    pub reason: String,
    /// Until when, also if it comes back.
    pub until_ms: u64,
}

#[derive(Debug, Default)]
struct Series {
    detector: Detector,
    recent: VecDeque<EvidencePoint>,
    last_look: u64,
    name: Option<String>,
    note: Option<String>,
}

/// The series and the findings of one node.
#[derive(Debug)]
pub struct Hunter {
    every_ms: u64,
    looks: u64,
    series: BTreeMap<Signal, BTreeMap<String, Series>>,
    findings: Vec<Finding>,
    timeline: timeline::Timeline,
    dropped: u64,
}

impl Hunter {
    /// One that looks once in `every_ms`, with the findings of the one before. It learns anew what is usual.
    pub fn new(every_ms: u64, findings: Vec<Finding>) -> Self {
        Self {
            every_ms,
            looks: 0,
            series: BTreeMap::new(),
            findings,
            timeline: timeline::Timeline::default(),
            dropped: 0,
        }
    }

    /// Open and past findings, oldest first.
    pub fn findings(&self) -> &[Finding] {
        &self.findings
    }

    /// How many series it watches.
    pub fn series(&self) -> usize {
        self.series.values().map(BTreeMap::len).sum()
    }

    /// Readings that were no numbers, or for whose series there was no room.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    /// What happened around the last failure, causes first.
    pub fn why(&self) -> Vec<Symptom> {
        self.timeline.last_episode(&self.findings, self.every_ms)
    }

    /// Tells nobody of a finding for a while; `None` if there is no such one.
    pub fn silence(&mut self, id: u32, silenced: Silenced) -> Option<Finding> {
        let named = self.findings.iter().find(|it| it.id == id)?.clone();
        let is_same =
            |it: &&mut Finding| (it.signal, &it.subject) == (named.signal, &named.subject);
        let finding = self.findings.iter_mut().rfind(is_same)?;
        (finding.silenced, finding.is_closed) = (Some(silenced), false);
        Some(finding.clone())
    }

    /// Takes a look. Returns the news: findings that are not silenced and have begun, or have stayed away for the
    /// whole cool-down.
    pub fn look(&mut self, now_ms: u64, readings: Vec<Reading>) -> Vec<Finding> {
        self.looks += 1;
        readings.into_iter().for_each(|reading| self.observe(now_ms, reading));
        for (signal, all) in &mut self.series {
            all.retain(|_, series| {
                if series.last_look < self.looks && matches!(signal.rule(), DetectorRule::Burst(_))
                {
                    series.detector.observe(signal.rule(), 0.0, 1.0);
                } else if self.looks - series.last_look == STALE_LOOKS {
                    series.detector.calm();
                }
                self.looks - series.last_look < FORGET_LOOKS
            });
        }
        let mut news = self.review(now_ms);
        news.extend(self.open(now_ms));
        news
    }

    fn observe(&mut self, at_ms: u64, reading: Reading) {
        if reading.total == 0.0 {
            return;
        }
        let all = self.series.entry(reading.signal).or_default();
        let is_number = [reading.value, reading.total].iter().all(|it| (0.0..1e30).contains(it));
        if !is_number || all.len() >= SERIES_MAX && !all.contains_key(&reading.subject) {
            self.dropped += 1;
            return;
        }
        self.timeline.note(at_ms, self.every_ms, &reading);
        let Reading { signal, subject, name, value, total, note } = reading;
        let series = all.entry(subject).or_default();
        series.detector.observe(signal.rule(), value, total);
        if series.recent.len() == EVIDENCE_MAX {
            series.recent.pop_front();
        }
        series.recent.push_back(EvidencePoint { at_ms, value: (value / total) as f32 });
        (series.last_look, series.name, series.note) = (self.looks, name, note);
    }

    /// Resolves findings, takes up those that come back, and ends silences.
    fn review(&mut self, now_ms: u64) -> Vec<Finding> {
        let mut news = Vec::new();
        for finding in self.findings.iter_mut().filter(|it| !it.is_closed) {
            let series = self.series.get(&finding.signal).and_then(|all| all.get(&finding.subject));
            // After a start the detectors need some looks to see what the last ones saw.
            if series.is_some_and(|it| it.detector.is_alarmed()) {
                finding.resolved_ms = None;
            } else if self.looks > GROUP_LOOKS {
                finding.resolved_ms.get_or_insert(now_ms);
            }
            let is_heard_again = finding.silenced.take_if(|it| it.until_ms <= now_ms).is_some();
            let is_cool = |at_ms: u64| now_ms.abs_diff(at_ms) >= COOL_DOWN_LOOKS * self.every_ms;
            finding.is_closed =
                finding.silenced.is_none() && finding.resolved_ms.is_some_and(is_cool);
            if finding.is_closed || is_heard_again && finding.resolved_ms.is_none() {
                news.push(finding.clone());
            }
        }
        news
    }

    fn open(&mut self, now_ms: u64) -> Vec<Finding> {
        let (mut news, findings) = (Vec::new(), &mut self.findings);
        for (&signal, all) in &self.series {
            for (subject, series) in all.iter().filter(|(_, it)| it.detector.is_alarmed()) {
                let known = || findings.iter().filter(|it| it.signal == signal && !it.is_closed);
                let heard = known().filter(|it| it.silenced.is_none() && it.resolved_ms.is_none());
                if heard.count() >= OPEN_MAX || known().any(|it| it.subject == *subject) {
                    continue;
                }
                let id = findings.last().map_or(1, |last| last.id.wrapping_add(1));
                let near = findings
                    .last()
                    .filter(|it| now_ms.abs_diff(it.since_ms) <= GROUP_LOOKS * self.every_ms);
                let finding =
                    series.finding(id, near.map_or(id, |it| it.group), signal, subject, now_ms);
                if findings.len() >= FINDINGS_MAX {
                    let worth = |it: &Finding| (it.resolved_ms.is_none(), it.silenced.is_some());
                    findings.remove(
                        (0..findings.len()).min_by_key(|at| worth(&findings[*at])).unwrap_or(0),
                    );
                }
                findings.push(finding.clone());
                news.push(finding);
            }
        }
        news
    }
}

impl Series {
    fn finding(
        &self,
        id: u32,
        group: u32,
        signal: Signal,
        subject: &str,
        since_ms: u64,
    ) -> Finding {
        let (terms, name) = (signal.terms(), self.name.as_deref().unwrap_or(subject));
        let [summary, innocent, remedy] = terms.words.map(|text| {
            let [value, usual] = [self.detector.value, self.detector.usual].map(terms.unit);
            text.replace("{value}", &value).replace("{usual}", &usual).replace("{subject}", name)
        });
        Finding {
            id,
            group,
            signal,
            subject: subject.to_owned(),
            severity: terms.severity,
            summary: with_note(summary, self.note.as_deref()),
            innocent,
            remedy,
            link: format!("/#{}", terms.view),
            rule: terms.rule_in_words(),
            evidence: self.recent.clone().into(),
            since_ms,
            resolved_ms: None,
            is_closed: false,
            silenced: None,
        }
    }
}

fn with_note(sentence: String, note: Option<&str>) -> String {
    note.map_or(sentence.clone(), |note| format!("{sentence} ({note:.300})"))
}

//! All agents at one node, as a state machine without clock, disk or network.
//!
//! A transition only returns [`Changes`]. The node writes them to its disk in one transaction, applies them, and
//! only then acts. So a crash leaves a place before or after a transition, and [`Place::work`] says how to go on.
//!
//! A trip is a commit in two phases, which the destination decides:
//!
//! ```text
//! source                              destination
//! Leaving    -- offer, code -->       admit: checks, and records nothing
//!            <-- ready ---------
//! InDoubt    -- commit ------->       decide: records the agent and "yes" for this hop
//! Away       <-- receipt -------
//! ```
//!
//! An agent that is `Leaving` resumes at the source when its ticket is over. One that is `InDoubt` waits for the
//! destination, which records "no" when it is asked about a hop that it has not decided. No timeout can end that
//! wait: the source cannot tell a lost commit from a lost receipt, and would make a second copy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bizra_domain::inference::tools::Tool;
use bizra_proof::envelope::PARENTS_MAX;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::agent::{
    Agent, AgentError, Ending, Event, Letter, Next, TEXT_BYTES_MAX, ToolCall, clip, storage_bytes,
};
use crate::permit::{Grant, Permit, SECONDS_MAX, check_name};
use crate::turn::{Effects, TurnError};

/// What an agent calls the node that started it.
pub const HOME: &str = "home";

/// Different components of the agents at one place; all stay compiled in memory.
pub const CODES_MAX: usize = 32;

/// How long after the end of a permit its result may still come home: a laptop can be shut for a week.
pub const GRACE_MS: u64 = 7 * 86_400_000;

/// How far the clocks of two nodes may differ.
const SKEW_MS: u64 = 300_000;

/// Agents that have ended or moved on and are still shown. The oldest go first.
const PAST_MAX: usize = 256;

/// Decided hops that are remembered for each source; each takes about 150 bytes.
const DECISIONS_MAX: usize = 8192;

/// Messages that wait for one agent.
pub const INBOX_MAX: usize = 64;
/// Their bytes together.
const INBOX_BYTES_MAX: usize = 2 * TEXT_BYTES_MAX;

/// Attempts at one of an agent's own events; the pause grows by a second each time.
const ATTEMPTS_MAX: u64 = 3;

/// What the owner of a place has decided.
#[derive(Clone, Debug)]
pub struct PlaceRules {
    /// Living agents that were started here.
    pub agents_max: usize,
    /// Agents of other nodes.
    pub visitors_max: usize,
    /// What those may do at most.
    pub visitors: Grant,
    /// How long a trip is tried.
    pub ticket_ms: u64,
}

/// Where an agent wants to go, and until when.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    /// The destination as the agent named it.
    pub to: String,
    /// Milliseconds since the Unix epoch.
    pub expires_ms: u64,
}

/// Where an agent is, as far as this place knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Location {
    /// At this place.
    Here,
    /// Still here, but it takes no turns.
    Leaving(Ticket),
    /// The node with this peer id may have taken it over.
    InDoubt(Ticket, String),
    /// It was taken over; with the signature of the receipt, which is empty if it was killed while in doubt.
    Away(Ticket, String),
}

/// What a place knows of one agent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AgentRecord {
    /// The agent as it was last seen.
    pub agent: Agent,
    /// Where it is.
    pub location: Location,
    /// The peer id of its home; none if that is here.
    pub home: Option<String>,
    /// What it offers to models while it is at home.
    pub tools: Vec<Tool>,
    /// Grows whenever work that was begun for it must not count any more.
    pub version: u64,
    failures: u64,
    changed_ms: u64,
}

impl AgentRecord {
    fn new(agent: Agent, home: Option<String>) -> Self {
        let (location, tools) = (Location::Here, Vec::new());
        Self { agent, location, home, tools, version: 0, failures: 0, changed_ms: 0 }
    }

    /// The agent's id.
    pub fn id(&self) -> &str {
        &self.agent.permit.agent
    }

    /// Whether it takes turns at this place.
    pub fn is_active(&self) -> bool {
        self.location == Location::Here && self.agent.ending.is_none()
    }

    /// Whether the place has nothing more to do with it.
    pub fn is_past(&self) -> bool {
        match self.location {
            Location::Here => self.agent.ending.as_ref().is_some_and(|it| it.envelope.is_some()),
            Location::Away(..) => self.home.is_some(),
            _ => false,
        }
    }

    fn forgotten_ms(&self) -> u64 {
        let permit = &self.agent.permit;
        permit.expires_ms(&permit.grant).saturating_add(GRACE_MS)
    }

    fn end(&mut self, is_done: bool, text: String) {
        self.agent.log.push(&if is_done { "done".to_owned() } else { format!("ended: {text}") });
        self.agent.ending = Some(Ending { is_done, text, envelope: None });
        // Only the result goes home, not what the agent kept of a place's data.
        self.agent.storage.clear();
        (self.agent.pending, self.location) = (None, Location::Here);
    }

    fn leave(&mut self, ticket: Ticket) {
        self.agent.hop = self.agent.hop.saturating_add(1);
        self.location = Location::Leaving(ticket);
    }

    fn receive(&mut self, number: Option<u64>, event: Event) -> Result<(), AgentError> {
        check_text(event.bytes())?;
        let Agent { inbox, permit: Permit { name, .. }, .. } = &self.agent;
        if !self.is_active() {
            return Err(AgentError::Conflict(format!(
                "{name} has ended or left; see: bizra agent ps"
            )));
        }
        let bytes: usize = inbox.iter().map(|(_, event)| event.bytes()).sum();
        if inbox.len() >= INBOX_MAX || bytes + event.bytes() > INBOX_BYTES_MAX {
            return Err(AgentError::Conflict(format!(
                "the inbox of {name} is full; try again later"
            )));
        }
        self.agent.inbox.push_back((number, event));
        Ok(())
    }
}

/// Whether honest places could have made this agent. One that arrives is only as honest as its source.
fn is_within_limits(agent: &Agent) -> bool {
    let Agent { permit, pending, inbox, log, proofs, ending, .. } = agent;
    let fits = |event: &Event| match event {
        Event::Message(Letter { sender: name, .. }) | Event::Call(ToolCall { name, .. })
            if name.len() > 64 =>
        {
            false
        }
        _ => event.bytes() <= TEXT_BYTES_MAX,
    };
    storage_bytes(&agent.storage) <= if ending.is_some() { 0 } else { permit.grant.storage_bytes }
        && pending.iter().all(|(_, event)| fits(event))
        && inbox.iter().all(|(_, event)| fits(event))
        && inbox.len() <= INBOX_MAX
        && inbox.iter().map(|(_, event)| event.bytes()).sum::<usize>() <= INBOX_BYTES_MAX
        && log.is_within_limits()
        && proofs.len() <= PARENTS_MAX
        && proofs.iter().all(|(id, hash)| id.len() + hash.len() <= 128)
        && ending.iter().all(|it| it.text.len() <= TEXT_BYTES_MAX)
}

fn check_text(bytes: usize) -> Result<(), AgentError> {
    let error =
        || AgentError::Invalid(format!("a text for an agent has at most {TEXT_BYTES_MAX} bytes"));
    (bytes <= TEXT_BYTES_MAX).then_some(()).ok_or_else(error)
}

/// A row of the journal.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum JournalRow {
    /// Under the agent's id.
    Agent(Box<AgentRecord>),
    /// Whether a hop was taken, and until when somebody may ask; under its source, the agent's id and the hop.
    Decision(bool, u64),
}

/// An agent's reply, if it gave one, or why its turn failed.
pub type AgentReply = Result<Option<String>, String>;

/// What a transition changes.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Changes {
    /// Rows to write, or to remove.
    pub rows: BTreeMap<String, Option<JournalRow>>,
    /// For the senders who wait under these numbers.
    pub replies: Vec<(u64, AgentReply)>,
}

impl Changes {
    fn put(&mut self, record: AgentRecord) {
        self.rows.insert(record.id().to_owned(), Some(JournalRow::Agent(Box::new(record))));
    }

    /// Stores a new version. Senders do not wait for an agent that has ended or left.
    fn advance(mut self, mut record: AgentRecord, now_ms: u64) -> Self {
        (record.version, record.changed_ms) = (record.version + 1, now_ms);
        if !record.is_active() {
            let has_ended = record.agent.ending.is_some();
            let reason = if has_ended {
                "the agent ended before it read this"
            } else {
                "the agent left, and reads this later"
            };
            let waiting = record.agent.inbox.iter_mut().filter_map(|(number, _)| number.take());
            self.replies.extend(waiting.map(|number| (number, Err(reason.to_owned()))));
            record.agent.inbox.retain(|_| !has_ended);
        }
        self.put(record);
        self
    }
}

/// What the node has to do for an agent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Work<'a> {
    /// Run a turn, then [`Place::finish_turn`].
    Turn(&'a Event),
    /// Seal its ending, then [`Place::sealed`].
    Seal(&'a Ending),
    /// Offer it, then [`Place::commit`] or [`Place::turn_back`].
    Offer(&'a Ticket),
    /// Ask this peer for its decision, then [`Place::settle`].
    Ask(&'a str),
}

/// The agents at one node, and the hops that it has decided.
#[derive(Clone, Debug)]
pub struct Place {
    rules: PlaceRules,
    records: BTreeMap<String, Arc<AgentRecord>>,
    decisions: BTreeMap<String, (bool, u64)>,
}

impl Place {
    /// An empty place.
    pub fn new(rules: PlaceRules) -> Self {
        Self { rules, records: BTreeMap::new(), decisions: BTreeMap::new() }
    }

    /// Takes in rows that are on disk.
    pub fn apply(&mut self, rows: impl IntoIterator<Item = (String, Option<JournalRow>)>) {
        for (key, row) in rows {
            match row {
                Some(JournalRow::Agent(record)) => _ = self.records.insert(key, record.into()),
                Some(JournalRow::Decision(is_taken, until_ms)) => {
                    _ = self.decisions.insert(key, (is_taken, until_ms))
                }
                None => _ = (self.records.remove(&key), self.decisions.remove(&key)),
            }
        }
    }

    /// Every agent that is known.
    pub fn records(&self) -> impl Iterator<Item = &Arc<AgentRecord>> {
        self.records.values()
    }

    fn present(&self) -> impl Iterator<Item = &Arc<AgentRecord>> {
        self.records().filter(|record| !record.is_past())
    }

    /// Digests of the components that are needed after `changes`.
    pub fn codes<'a>(&'a self, changes: &'a Changes) -> BTreeSet<&'a str> {
        let kept = self.records().map(Arc::as_ref).filter(|it| !changes.rows.contains_key(it.id()));
        let changed = changes.rows.values().filter_map(|row| match row {
            Some(JournalRow::Agent(record)) => Some(&**record),
            _ => None,
        });
        kept.chain(changed)
            .filter(|it| !it.is_past())
            .map(|it| it.agent.permit.code.as_str())
            .collect()
    }

    /// The agent with this id, or the latest of this name that was started here: a visitor cannot take a name.
    /// It goes by `NAME@` and eight digits of its id.
    ///
    /// # Errors
    /// [`AgentError::Unknown`].
    pub fn find(&self, name: &str) -> Result<&Arc<AgentRecord>, AgentError> {
        let named = self.records().filter(|it| it.home.is_none() && it.agent.permit.name == name);
        let latest =
            || named.max_by_key(|it| (it.agent.ending.is_none(), it.agent.permit.issued_ms));
        let visitor = || {
            let (name, id) = name.split_once('@').filter(|(_, id)| id.len() >= 8)?;
            self.present().find(|it| it.agent.permit.name == name && it.id().starts_with(id))
        };
        self.records.get(name).or_else(latest).or_else(visitor).ok_or(AgentError::Unknown)
    }

    /// What an agent may do here.
    pub fn grant(&self, record: &AgentRecord) -> Grant {
        let grant = &record.agent.permit.grant;
        if record.home.is_some() { grant.narrowed(&self.rules.visitors) } else { grant.clone() }
    }

    /// What is to be done for an agent now.
    pub fn work(record: &AgentRecord, now_ms: u64) -> Option<Work<'_>> {
        let agent = &record.agent;
        match (&record.location, &agent.ending, &agent.pending) {
            (Location::Away(..), ..) => None,
            (Location::Leaving(ticket), ..) => Some(Work::Offer(ticket)),
            (Location::InDoubt(_, peer), ..) => Some(Work::Ask(peer)),
            (_, Some(ending), _) => ending.envelope.is_none().then_some(Work::Seal(ending)),
            (.., Some((due_ms, event))) if *due_ms <= now_ms => Some(Work::Turn(event)),
            (.., None | Some((_, Event::Timer))) => {
                agent.inbox.front().map(|(_, event)| Work::Turn(event))
            }
            // Messages wait until it has started or arrived.
            _ => None,
        }
    }

    /// The record as it is now, unless the work that began with `seen` is out of date.
    fn current(&self, seen: &AgentRecord) -> Option<AgentRecord> {
        let is_same =
            |it: &&Arc<AgentRecord>| (it.version, it.agent.hop) == (seen.version, seen.agent.hop);
        self.records.get(seen.id()).filter(is_same).map(|record| AgentRecord::clone(record))
    }

    fn update(
        &self,
        seen: &AgentRecord,
        now_ms: u64,
        change: impl FnOnce(&mut AgentRecord),
    ) -> Changes {
        self.current(seen).map_or_else(Changes::default, |mut record| {
            change(&mut record);
            Changes::default().advance(record, now_ms)
        })
    }

    fn check_room(&self, new: &AgentRecord) -> Result<(), AgentError> {
        let (key, most) = match new.home {
            Some(_) => ("visitors_max", self.rules.visitors_max),
            None => ("agents_max", self.rules.agents_max),
        };
        let others = self
            .present()
            .filter(|it| it.home.is_some() == new.home.is_some() && it.id() != new.id());
        if others.count() >= most {
            return Err(AgentError::Conflict(format!(
                "the place has no room: agents.{key} is {most}"
            )));
        }
        let codes: BTreeSet<_> = self.present().map(|it| it.agent.permit.code.as_str()).collect();
        if codes.len() >= CODES_MAX && !codes.contains(new.agent.permit.code.as_str()) {
            return Err(AgentError::Conflict(format!(
                "the place runs {CODES_MAX} different components; kill an agent"
            )));
        }
        Ok(())
    }

    /// Starts an agent whose home is here.
    ///
    /// # Errors
    /// When its name is taken, the place is full, or its input or tools cannot be used.
    pub fn launch(
        &self,
        agent: Agent,
        tools: Vec<Tool>,
        now_ms: u64,
    ) -> Result<Changes, AgentError> {
        check_text(agent.pending.as_ref().map_or(0, |(_, event)| event.bytes()))?;
        check_text(serde_json::json!(tools).to_string().len())?;
        tools.iter().try_for_each(|tool| check_name(&tool.name))?;
        // MCP clients refuse the whole list for one tool without it.
        if tools.iter().any(|tool| tool.parameters["type"] != "object") {
            return Err(AgentError::Invalid(
                "the parameters of a tool have the type object".into(),
            ));
        }
        let name = &agent.permit.name;
        if self.find(name).is_ok_and(|record| record.agent.ending.is_none()) {
            return Err(AgentError::Conflict(format!(
                "{name} runs already; choose another name, or: bizra agent kill {name}"
            )));
        }
        let record = AgentRecord { tools, ..AgentRecord::new(agent, None) };
        self.check_room(&record)?;
        Ok(Changes::default().advance(record, now_ms))
    }

    /// Puts a message or a call into an inbox. The reply comes under `number`.
    ///
    /// # Errors
    /// When the agent is not here, or has no room for it.
    pub fn post(&self, to: &str, number: u64, event: Event) -> Result<Changes, AgentError> {
        let (mut record, mut changes) = (AgentRecord::clone(self.find(to)?), Changes::default());
        record.receive(Some(number), event)?;
        changes.put(record);
        Ok(changes)
    }

    /// Delivers all messages of a turn, or none.
    fn deliver(&self, sender: &str, outbox: Vec<(String, String)>) -> Result<Changes, AgentError> {
        let mut receivers = BTreeMap::new();
        for (to, text) in outbox {
            let found = self.find(&to)?;
            if found.id() == sender || !self.grant(found).messages {
                return Err(AgentError::Conflict(format!(
                    "{to} takes no messages from this agent"
                )));
            }
            let receiver = receivers.entry(found.id()).or_insert_with(|| AgentRecord::clone(found));
            receiver.receive(None, Event::Message(Letter { sender: sender.to_owned(), text }))?;
        }
        let mut changes = Changes::default();
        receivers.into_values().for_each(|record| changes.put(record));
        Ok(changes)
    }

    /// Records the turn in which `seen` handled `event`. A failed turn leaves the checkpoint as it was.
    pub fn finish_turn(
        &self,
        seen: &AgentRecord,
        event: &Event,
        (effects, next): (Effects, Result<Next, TurnError>),
        now_ms: u64,
    ) -> Changes {
        let mut changes = Changes::default();
        let Some(mut record) = self.current(seen) else { return changes };
        let agent = &mut record.agent;
        let own = agent.pending.take_if(|(_, pending)| pending == event);
        let number = if own.is_none() {
            agent.inbox.pop_front().and_then(|(number, _)| number)
        } else {
            None
        };
        (agent.usage, agent.log) = (effects.usage, effects.log);
        let next = next.and_then(|next| {
            let failed = |error| TurnError::Failed(format!("a message was not delivered: {error}"));
            changes = self.deliver(seen.id(), effects.outbox).map_err(failed)?;
            (agent.storage, agent.proofs, record.failures) = (effects.storage, effects.proofs, 0);
            Ok(next)
        });
        let reply = match &next {
            Ok(Next::Reply(text) | Next::Done(text)) => Ok(Some(text.clone())),
            Ok(_) => Ok(None),
            Err(error) => Err(error.to_string()),
        };
        changes.replies.extend(number.map(|number| (number, reply)));
        match next {
            Ok(Next::Wait | Next::Reply(_)) => {}
            Ok(Next::Sleep(seconds)) => {
                // Never at once, or its inbox would not be read.
                agent.pending = Some((now_ms + u64::from(seconds.max(1)) * 1000, Event::Timer));
            }
            Ok(Next::Go(to)) => self.go(&mut record, clip(&to), now_ms),
            Ok(Next::Done(result)) => record.end(true, result),
            Err(spent @ TurnError::Spent(_)) => record.end(false, spent.to_string()),
            Err(TurnError::Failed(reason)) => {
                agent.log.push(&format!("the turn failed: {reason}"));
                // A bad message is its sender's problem. Without its own event the agent would be stuck.
                if let Some((_, event)) = own {
                    record.failures += 1;
                    agent.pending = Some((now_ms + record.failures * 1000, event));
                    if record.failures >= ATTEMPTS_MAX {
                        record.end(false, format!("it failed {ATTEMPTS_MAX} times: {reason}"));
                    }
                }
            }
        }
        changes.advance(record, now_ms)
    }

    fn go(&self, record: &mut AgentRecord, to: String, now_ms: u64) {
        let agent = &mut record.agent;
        agent.pending = Some((0, Event::Arrived(to.clone())));
        if to == HOME && record.home.is_none() {
            return;
        }
        // The permit alone counts here: a place does not keep a visitor from leaving.
        if agent.usage.trips >= agent.permit.grant.trips {
            return record.end(false, TurnError::Spent("trips".into()).to_string());
        }
        agent.usage.trips += 1;
        agent.log.push(&format!("leaves for {to}"));
        record.leave(Ticket { to, expires_ms: now_ms.saturating_add(self.rules.ticket_ms) });
    }

    /// Ends an agent. One that is elsewhere can only be given up, by its home, which then refuses it.
    ///
    /// # Errors
    /// When it is unknown, or a visitor that has moved on.
    pub fn kill(&self, name: &str, now_ms: u64) -> Result<Changes, AgentError> {
        let seen = self.find(name)?;
        let reason = match &seen.location {
            // A visitor that waits for another node would keep its room for as long as that is silent.
            Location::InDoubt(ticket, _) if seen.home.is_some() => {
                let away = Location::Away(ticket.clone(), String::new());
                return Ok(self.update(seen, now_ms, |record| record.location = away));
            }
            Location::Leaving(_) if seen.agent.ending.is_some() => {
                return Ok(self.turn_back(seen, "it was killed", now_ms));
            }
            _ if seen.agent.ending.is_some() => return Ok(Changes::default()),
            Location::Here | Location::Leaving(_) => "it was killed".to_owned(),
            Location::InDoubt(Ticket { to, .. }, _) | Location::Away(Ticket { to, .. }, _) => {
                if seen.home.is_some() {
                    return Err(AgentError::Conflict(format!("it left for {to}; kill it there")));
                }
                format!(
                    "it was given up after it left for {to}; a member that cannot be reached runs it until its permit ends or it is killed again"
                )
            }
        };
        Ok(self.update(seen, now_ms, |record| record.end(false, reason)))
    }

    /// Records the envelope of an ending. That of a visitor then travels home.
    pub fn sealed(&self, seen: &AgentRecord, envelope: Value, now_ms: u64) -> Changes {
        self.update(seen, now_ms, |record| {
            if let Some(ending) = &mut record.agent.ending {
                ending.envelope = Some(envelope);
            }
            if record.home.is_some() {
                record.leave(Ticket { to: HOME.to_owned(), expires_ms: record.forgotten_ms() });
            }
        })
    }

    /// Ends the agents whose time is over, and forgets what nobody will ask for.
    pub fn sweep(&self, now_ms: u64) -> Changes {
        let mut changes = Changes::default();
        for record in self.present() {
            let is_lost = now_ms >= record.forgotten_ms();
            let reason = if record.is_active()
                && now_ms >= record.agent.permit.expires_ms(&self.grant(record))
            {
                TurnError::Spent("seconds".into()).to_string()
            } else if is_lost && record.home.is_some() {
                changes.rows.insert(record.id().to_owned(), None);
                continue;
            } else if is_lost && record.agent.ending.is_none() {
                "it did not come back".to_owned()
            } else {
                continue;
            };
            let mut record = AgentRecord::clone(record);
            record.end(false, reason);
            changes = changes.advance(record, now_ms);
        }
        let mut past: Vec<_> = self.records.iter().filter(|(_, it)| it.is_past()).collect();
        // Visitors go first, so that they do not push out the results of this node's own agents.
        past.sort_by_key(|(_, record)| (record.home.is_none(), record.changed_ms));
        let old = past.into_iter().rev().skip(PAST_MAX).map(|(key, _)| key);
        let decided = self.decisions.iter().filter(|(_, (_, until_ms))| now_ms > *until_ms);
        changes.rows.extend(old.chain(decided.map(|(key, _)| key)).map(|key| (key.clone(), None)));
        changes
    }

    /// At the source: gives a trip up that was not committed. The agent resumes here and learns why.
    pub fn turn_back(&self, seen: &AgentRecord, reason: &str, now_ms: u64) -> Changes {
        self.update(seen, now_ms, |record| {
            if matches!(record.location, Location::Leaving(_)) {
                record.agent.log.push(&format!("the trip failed: {reason}"));
                record.agent.pending = Some((0, Event::TripFailed(clip(reason))));
                record.location = Location::Here;
            }
        })
    }

    /// At the source: leaves the decision to `peer`. Only after this may the commit be sent.
    ///
    /// # Errors
    /// When the agent is no longer leaving.
    pub fn commit(&self, seen: &AgentRecord, peer: &str) -> Result<Changes, AgentError> {
        let over = || AgentError::Conflict("the trip is over".to_owned());
        let (mut record, mut changes) = (self.current(seen).ok_or_else(over)?, Changes::default());
        let Location::Leaving(ticket) = record.location else { return Err(over()) };
        record.location = Location::InDoubt(ticket, peer.to_owned());
        changes.put(record);
        Ok(changes)
    }

    /// At the source: takes in the decision. Without a receipt the trip is tried again as a new hop.
    pub fn settle(&self, seen: &AgentRecord, receipt: Option<String>, now_ms: u64) -> Changes {
        self.update(seen, now_ms, |record| match (record.location.clone(), receipt) {
            (Location::InDoubt(ticket, _), Some(receipt)) => {
                record.agent.storage.clear();
                record.agent.inbox.clear();
                record.location = Location::Away(ticket, receipt);
            }
            (Location::InDoubt(ticket, _), None) => record.leave(ticket),
            _ => {}
        })
    }

    /// At the destination: the record that an offered agent would get. `issuer` is the peer id of the other
    /// member whose key the permit names, if there is one.
    ///
    /// # Errors
    /// Why it is refused.
    pub fn admit(
        &self,
        agent: &Agent,
        issuer: Option<&str>,
        now_ms: u64,
    ) -> Result<AgentRecord, AgentError> {
        let refuse = |reason: &str| Err(AgentError::Conflict(reason.to_owned()));
        let permit = &agent.permit;
        let mut record = match (self.records.get(&permit.agent), issuer) {
            (Some(known), _) if known.agent.permit != *permit => {
                return refuse("the agent is known under another permit");
            }
            (Some(known), _) if known.agent.ending.is_some() => {
                return refuse("the agent has ended here");
            }
            (Some(known), _) => {
                let has_left = matches!(known.location, Location::InDoubt(..) | Location::Away(..));
                if !has_left || agent.hop <= known.agent.hop {
                    return refuse("this is a second copy of the agent");
                }
                let agent =
                    Agent { usage: agent.usage.at_least(known.agent.usage), ..agent.clone() };
                AgentRecord { agent, location: Location::Here, ..AgentRecord::clone(known) }
            }
            (None, None) => return refuse("its permit is from no member of the federation"),
            (None, Some(issuer)) => {
                permit.verify()?;
                AgentRecord::new(agent.clone(), Some(issuer.to_owned()))
            }
        };
        if !is_within_limits(agent) {
            return refuse("it carries more than an agent can have gathered");
        }
        // Whoever waited for these did so at another node.
        record.agent.inbox.iter_mut().for_each(|(number, _)| *number = None);
        if agent.ending.as_ref().is_some_and(|it| it.envelope.is_none() || record.home.is_some()) {
            return refuse("an agent that has ended goes home, with an envelope");
        }
        if record.home.is_some() {
            self.check_room(&record)?;
            let grant = self.grant(&record);
            if now_ms >= permit.expires_ms(&grant) || permit.issued_ms > now_ms + SKEW_MS {
                return refuse(
                    "its permit does not hold at this time; see the clocks and agents.visitors.seconds",
                );
            }
            if agent.usage.fuel >= grant.fuel || storage_bytes(&agent.storage) > grant.storage_bytes
            {
                return refuse("it has used more fuel or storage than agents.visitors allows");
            }
        }
        Ok(record)
    }

    /// At the destination: decides a hop from the peer `source`, once and for all. It is taken if there is an `arrival`, which
    /// [`Place::admit`] has just given.
    ///
    /// # Errors
    /// When no more decisions can be remembered.
    pub fn decide(
        &self,
        source: &str,
        permit: &Permit,
        hop: u32,
        arrival: Option<AgentRecord>,
        now_ms: u64,
    ) -> Result<(bool, Changes), AgentError> {
        let (key, mut changes) =
            (format!("{source}/{:.32}/{hop}", permit.agent), Changes::default());
        if let Some((is_taken, _)) = self.decisions.get(&key) {
            return Ok((*is_taken, changes));
        }
        self.check_decisions(source)?;
        let expires_ms =
            permit.expires_ms(&permit.grant).clamp(now_ms, now_ms + SECONDS_MAX * 1000);
        let is_taken = arrival.is_some();
        changes.rows.insert(key, Some(JournalRow::Decision(is_taken, expires_ms + GRACE_MS)));
        if let Some(record) = arrival {
            changes = changes.advance(record, now_ms);
        }
        Ok((is_taken, changes))
    }

    /// Whether another hop from `source` can be decided. One member cannot use up the room of the others.
    ///
    /// # Errors
    /// When no more of its decisions can be remembered.
    pub fn check_decisions(&self, source: &str) -> Result<(), AgentError> {
        let full = || {
            AgentError::Unavailable(format!(
                "the place remembers {DECISIONS_MAX} trips from this member, until their permits end"
            ))
        };
        let prefix = format!("{source}/");
        let decided =
            self.decisions.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(&prefix));
        (decided.count() < DECISIONS_MAX).then_some(()).ok_or_else(full)
    }
}

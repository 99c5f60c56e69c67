//! Admission control for one backend: a concurrency limit, a fair queue and load shedding.
//!
//! Requests beyond the limit are queued, and the client with the smallest [share](RecentClientUsage) goes first. Clients with
//! equal shares are served round robin, which is what wait estimates assume, so a client with many requests delays only
//! itself. A request that cannot finish before its deadline, judging by recent service times, is shed immediately with
//! the estimated wait.

use std::collections::VecDeque;
use std::time::Duration;

use crate::inference::fairness::RecentClientUsage;
use crate::rate::ClientIdentity;

/// Concurrency and queue limits of one backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AdmissionLimits {
    /// Maximum number of concurrent requests.
    pub parallel: usize,
    /// Maximum number of queued requests.
    pub waiting_max: usize,
}

/// Handle of a queued request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct QueueTicket(u64);

/// Admission decision for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdmissionOutcome {
    /// The request starts now; [`AdmissionController::release`] must follow.
    Admitted,
    /// The request is queued, displacing another if the queue was full.
    Queued {
        /// Ticket of this request.
        ticket: QueueTicket,
        /// Request that was evicted from the full queue, if any: the newest request of the client with the most queued
        /// requests.
        evicted: Option<QueueTicket>,
    },
    /// The request is rejected: it would miss its deadline, or the queue is full.
    Shed,
}

/// Weight of the newest sample in the moving average (EWMA) of service times.
const EWMA_WEIGHT: f64 = 0.2;

/// Admission controller of one backend: starts, queues or rejects each request.
#[derive(Debug)]
pub struct AdmissionController {
    rules: AdmissionLimits,
    running: usize,
    waiting: usize,
    /// Per-client queues of waiting requests, in round-robin order. Every queue holds at least one request.
    turns: VecDeque<(ClientIdentity, VecDeque<QueueTicket>)>,
    /// Moving average of the service time, in seconds; `None` before the first sample.
    service_s: Option<f64>,
    tickets: u64,
}

impl AdmissionController {
    /// Creates an admission controller with no running or queued requests.
    pub fn new(rules: AdmissionLimits) -> Self {
        let turns = VecDeque::new();
        Self { rules, running: 0, waiting: 0, turns, service_s: None, tickets: 0 }
    }

    /// Maximum number of concurrent requests.
    pub fn concurrency_limit(&self) -> usize {
        self.rules.parallel
    }

    /// Sets the maximum number of concurrent requests. After an increase, call [`Self::admit_next`] to fill
    /// the new slots.
    pub fn set_concurrency_limit(&mut self, limit: usize) {
        self.rules.parallel = limit;
    }

    /// Starts, queues or rejects a request of `client` that must finish within `time_to_deadline`.
    pub fn admit(
        &mut self,
        client: ClientIdentity,
        time_to_deadline: Duration,
    ) -> AdmissionOutcome {
        if self.running < self.rules.parallel && self.waiting == 0 {
            self.running += 1;
            return AdmissionOutcome::Admitted;
        }
        if self.would_miss_deadline(client, time_to_deadline) {
            return AdmissionOutcome::Shed;
        }
        let mut instead_of = None;
        if self.waiting >= self.rules.waiting_max {
            instead_of = self.evict_from_longest_queue(client);
            if instead_of.is_none() {
                return AdmissionOutcome::Shed;
            }
        }
        self.tickets += 1;
        let ticket = QueueTicket(self.tickets);
        match self.turns.iter_mut().find(|(known, _)| *known == client) {
            Some((_, tickets)) => tickets.push_back(ticket),
            None => self.turns.push_back((client, VecDeque::from([ticket]))),
        }
        self.waiting += 1;
        AdmissionOutcome::Queued { ticket, evicted: instead_of }
    }

    /// Marks a running request as finished, and returns the queued request that starts in its place.
    ///
    /// `service_time` is the service time of a successful request, which updates the wait estimate.
    pub fn release(
        &mut self,
        service_time: Option<Duration>,
        recent_usage: &RecentClientUsage,
    ) -> Option<QueueTicket> {
        if let Some(took) = service_time {
            let took_s = took.as_secs_f64();
            let mean = |before: f64| EWMA_WEIGHT.mul_add(took_s - before, before);
            self.service_s = Some(self.service_s.map_or(took_s, mean));
        }
        self.running = self.running.saturating_sub(1);
        self.admit_next(recent_usage)
    }

    /// Starts the next queued request and returns it, if a slot is free.
    pub fn admit_next(&mut self, recent_usage: &RecentClientUsage) -> Option<QueueTicket> {
        if self.running >= self.rules.parallel {
            return None;
        }
        let shares =
            self.turns.iter().map(|(client, _)| recent_usage.dominant_share(*client)).enumerate();
        let (least, _) = shares.min_by(|a, b| a.1.total_cmp(&b.1))?;
        let (client, mut tickets) = self.turns.remove(least)?;
        let next = tickets.pop_front();
        if !tickets.is_empty() {
            self.turns.push_back((client, tickets));
        }
        if next.is_some() {
            self.waiting -= 1;
            self.running += 1;
        }
        next
    }

    /// Removes a request from the queue. Returns whether it was queued.
    pub fn cancel(&mut self, ticket: QueueTicket) -> bool {
        let holds = |tickets: &VecDeque<QueueTicket>| tickets.iter().position(|it| *it == ticket);
        let mut turns = self.turns.iter_mut().enumerate();
        let found = turns.find_map(|(turn, (_, tickets))| Some((turn, holds(tickets)?, tickets)));
        let Some((turn, at, tickets)) = found else { return false };
        tickets.remove(at);
        if tickets.is_empty() {
            self.turns.remove(turn);
        }
        self.waiting -= 1;
        true
    }

    /// Estimates the queueing delay for a new request of `client`; `None` if no service time is known yet.
    pub fn estimated_wait(&self, client: ClientIdentity) -> Option<Duration> {
        if self.running < self.rules.parallel && self.waiting == 0 {
            return Some(Duration::ZERO);
        }
        let service_s = self.service_s?;
        #[expect(clippy::cast_precision_loss, reason = "queues are far shorter than 2^52")]
        let rounds =
            (self.queued_ahead_of_client(client) + 1) as f64 / self.rules.parallel.max(1) as f64;
        Duration::try_from_secs_f64(rounds * service_s).ok()
    }

    /// Number of running requests.
    pub fn running_count(&self) -> usize {
        self.running
    }

    /// Number of queued requests.
    pub fn queued_count(&self) -> usize {
        self.waiting
    }

    /// Returns the load: running plus queued requests, divided by the concurrency limit. At 1 or more, a new request
    /// waits.
    pub fn load_factor(&self) -> f64 {
        #[expect(clippy::cast_precision_loss, reason = "queues are far shorter than 2^52")]
        let load = (self.running + self.waiting) as f64 / self.rules.parallel.max(1) as f64;
        load
    }

    /// Number of queued requests ahead of this ticket; `None` if it is not queued.
    pub fn queued_ahead_of_ticket(&self, ticket: QueueTicket) -> Option<usize> {
        self.turns.iter().enumerate().find_map(|(turn, (_, tickets))| {
            let place = tickets.iter().position(|it| *it == ticket)?;
            Some(self.queued_ahead_of_position(turn, place))
        })
    }

    /// Number of queued requests ahead of a new request of `client`.
    fn queued_ahead_of_client(&self, client: ClientIdentity) -> usize {
        let turn = self.turns.iter().position(|(known, _)| *known == client);
        let place = turn.map_or(0, |turn| self.turns[turn].1.len());
        self.queued_ahead_of_position(turn.unwrap_or(self.turns.len()), place)
    }

    /// Counts the requests, of all clients, that will start before the one at `position` in one client's queue.
    /// `client_index` is that client's place in the round-robin order.
    fn queued_ahead_of_position(&self, client_index: usize, position: usize) -> usize {
        let others = self.turns.iter().enumerate().filter(|(at, _)| *at != client_index);
        let ahead = others.map(|(at, (_, tickets))| {
            let turns = if at < client_index { position + 1 } else { position };
            tickets.len().min(turns)
        });
        position + ahead.sum::<usize>()
    }

    /// Whether a new request would miss its deadline.
    fn would_miss_deadline(&self, client: ClientIdentity, time_to_deadline: Duration) -> bool {
        let Some(service) = self.service_s else { return false };
        let wait = self.estimated_wait(client).unwrap_or(Duration::MAX);
        wait.as_secs_f64() + service > time_to_deadline.as_secs_f64()
    }

    /// Makes space for a request of `client` by evicting the newest request of the client with the longest queue.
    /// Evicts nothing if that would leave the other client with fewer queued requests than `client`.
    fn evict_from_longest_queue(&mut self, client: ClientIdentity) -> Option<QueueTicket> {
        let mine = self.turns.iter().find(|(known, _)| *known == client);
        let mine = mine.map_or(0, |(_, tickets)| tickets.len());
        let greediest = self.turns.iter_mut().max_by_key(|(_, tickets)| tickets.len());
        let (_, tickets) = greediest.filter(|(_, tickets)| tickets.len() > mine + 1)?;
        self.waiting -= 1;
        tickets.pop_back()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LONG: Duration = Duration::from_secs(3600);
    const SECOND: Duration = Duration::from_secs(1);

    fn client(number: u32) -> ClientIdentity {
        ClientIdentity::V4(number)
    }

    fn door(parallel: usize, waiting_max: usize) -> AdmissionController {
        AdmissionController::new(AdmissionLimits { parallel, waiting_max })
    }

    fn waits(entry: AdmissionOutcome) -> QueueTicket {
        match entry {
            AdmissionOutcome::Queued { ticket, evicted: None } => ticket,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn requests_beyond_the_concurrency_limit_queue_up_to_the_queue_limit() {
        let mut door = door(2, 2);
        assert_eq!(door.admit(client(1), LONG), AdmissionOutcome::Admitted);
        assert_eq!(door.admit(client(1), LONG), AdmissionOutcome::Admitted);
        let first = waits(door.admit(client(1), LONG));
        let second = waits(door.admit(client(1), LONG));
        assert_eq!(door.admit(client(1), LONG), AdmissionOutcome::Shed);
        assert_eq!((door.running_count(), door.queued_count(), door.load_factor()), (2, 2, 2.0));
        assert_eq!(door.release(None, &RecentClientUsage::default()), Some(first));
        assert!(door.cancel(second));
        assert!(!door.cancel(second) && !door.cancel(first));
        assert_eq!(
            (
                door.release(None, &RecentClientUsage::default()),
                door.release(None, &RecentClientUsage::default())
            ),
            (None, None)
        );
        assert_eq!((door.running_count(), door.queued_count()), (0, 0));
        assert_eq!(door.admit(client(1), LONG), AdmissionOutcome::Admitted);
    }

    #[test]
    fn clients_take_turns_and_keep_their_own_order() {
        let mut door = door(1, 100);
        assert_eq!(door.admit(client(9), LONG), AdmissionOutcome::Admitted);
        let greedy: Vec<_> = (0..50).map(|_| waits(door.admit(client(1), LONG))).collect();
        let modest: Vec<_> = (0..2).map(|_| waits(door.admit(client(2), LONG))).collect();
        let served: Vec<_> =
            (0..5).filter_map(|_| door.release(None, &RecentClientUsage::default())).collect();
        assert_eq!(served, [greedy[0], modest[0], greedy[1], modest[1], greedy[2]]);
    }

    #[test]
    fn a_full_queue_evicts_from_the_client_with_the_most_requests() {
        let mut door = door(1, 4);
        door.admit(client(9), LONG);
        let greedy: Vec<_> = (0..4).map(|_| waits(door.admit(client(1), LONG))).collect();
        assert_eq!(
            door.admit(client(1), LONG),
            AdmissionOutcome::Shed,
            "not for the greedy one itself"
        );
        for displaced in [greedy[3], greedy[2]] {
            let AdmissionOutcome::Queued { evicted: instead_of, .. } = door.admit(client(2), LONG)
            else {
                panic!("there is room for another client")
            };
            assert_eq!(instead_of, Some(displaced), "what came last goes first");
        }
        assert_eq!(door.admit(client(2), LONG), AdmissionOutcome::Shed, "now they have the same");
        assert_eq!(door.queued_count(), 4);
        let AdmissionOutcome::Queued { evicted: Some(_), .. } = door.admit(client(3), LONG) else {
            panic!("a third one has none")
        };
        assert_eq!(door.queued_count(), 4);
    }

    #[test]
    fn a_request_that_would_miss_its_deadline_is_shed() {
        let mut door = door(2, 100);
        assert_eq!(door.estimated_wait(client(1)), Some(Duration::ZERO));
        for _ in 0..2 {
            door.admit(client(1), LONG);
        }
        assert_eq!(door.estimated_wait(client(1)), None, "nothing was measured yet");
        waits(door.admit(client(1), SECOND));
        door.release(Some(4 * SECOND), &RecentClientUsage::default());
        // Two run, none waits: one of two slots is free after two seconds, and then it takes four.
        assert_eq!(door.estimated_wait(client(1)), Some(2 * SECOND));
        assert_eq!(door.admit(client(1), 5 * SECOND), AdmissionOutcome::Shed);
        waits(door.admit(client(1), 6 * SECOND));
        // Behind that one it is two seconds more, but not for another client's first.
        assert_eq!(door.estimated_wait(client(1)), Some(4 * SECOND));
        waits(door.admit(client(1), LONG));
        assert_eq!(door.estimated_wait(client(1)), Some(6 * SECOND));
        assert_eq!(door.estimated_wait(client(2)), Some(4 * SECOND));
    }

    #[test]
    fn service_time_is_a_moving_average_of_successful_requests() {
        let mut door = door(1, 10);
        let mut serve = |took| {
            assert_eq!(door.admit(client(1), LONG), AdmissionOutcome::Admitted);
            door.release(took, &RecentClientUsage::default());
            door.service_s
        };
        assert_eq!(serve(None), None);
        assert_eq!(serve(Some(10 * SECOND)), Some(10.0));
        assert_eq!(serve(None), Some(10.0));
        assert_eq!(serve(Some(20 * SECOND)), Some(12.0));
        for _ in 0..100 {
            serve(Some(SECOND));
        }
        assert!(serve(None).unwrap() < 1.01);
    }

    #[derive(Clone, Debug)]
    enum Act {
        Enter(u32),
        Leave,
        GiveUp(usize),
    }

    fn act() -> impl Strategy<Value = Act> {
        prop_oneof![
            4 => (0..5_u32).prop_map(Act::Enter),
            2 => Just(Act::Leave),
            1 => (0..20_usize).prop_map(Act::GiveUp),
        ]
    }

    proptest! {
        /// No request is lost or served twice, and no limit is exceeded.
        #[test]
        fn every_request_has_one_end(
            acts in proptest::collection::vec(act(), 0..300),
            parallel in 1..4_usize,
            waiting_max in 1..10_usize,
        ) {
            let mut door = door(parallel, waiting_max);
            let mut queue: Vec<(QueueTicket, u32)> = Vec::new();
            let mut running = 0;
            for act in acts {
                match act {
                    Act::Enter(who) => match door.admit(client(who), LONG) {
                        AdmissionOutcome::Admitted => running += 1,
                        AdmissionOutcome::Queued { ticket, evicted } => {
                            if let Some(displaced) = evicted {
                                let before = queue.len();
                                queue.retain(|(ticket, _)| *ticket != displaced);
                                prop_assert_eq!(queue.len(), before - 1);
                            }
                            queue.push((ticket, who));
                        }
                        AdmissionOutcome::Shed => prop_assert_eq!(queue.len(), waiting_max),
                    },
                    Act::Leave if running > 0 => {
                        running -= 1;
                        let next = door.release(None, &RecentClientUsage::default());
                        prop_assert_eq!(next.is_some(), !queue.is_empty());
                        if let Some(next) = next {
                            running += 1;
                            let at = queue.iter().position(|(ticket, _)| *ticket == next);
                            let (_, who) = queue.remove(at.unwrap());
                            let older = queue.iter().any(|it| it.1 == who && it.0 < next);
                            prop_assert!(!older, "one client is served in its order");
                        }
                    }
                    Act::GiveUp(which) if which < queue.len() => {
                        let (ticket, _) = queue.remove(which);
                        prop_assert!(door.cancel(ticket));
                    }
                    Act::Leave | Act::GiveUp(_) => {}
                }
                prop_assert_eq!((door.running_count(), door.queued_count()), (running, queue.len()));
                prop_assert!(running <= parallel && queue.len() <= waiting_max);
                prop_assert!(door.turns.len() <= door.queued_count());
                prop_assert!(queue.is_empty() || running == parallel, "nobody waits in vain");
            }
        }

        /// The predicted queue position is exact if no other request arrives.
        #[test]
        fn the_predicted_queue_position_is_exact(
            before in proptest::collection::vec(0..5_u32, 0..30),
            served in 0..20_usize,
            who in 0..6_u32,
        ) {
            let mut door = door(1, 100);
            door.admit(client(9), LONG);
            for who in before {
                door.admit(client(who), LONG);
            }
            for _ in 0..served.min(door.queued_count()) {
                door.release(None, &RecentClientUsage::default());
            }
            let ahead = door.queued_ahead_of_client(client(who));
            let mine = waits(door.admit(client(who), LONG));
            prop_assert_eq!(door.queued_ahead_of_ticket(mine), Some(ahead));
            let found = (0..).find(|_| door.release(None, &RecentClientUsage::default()) == Some(mine));
            prop_assert_eq!(found, Some(ahead));
            prop_assert_eq!(door.queued_ahead_of_ticket(mine), None);
        }
    }
}

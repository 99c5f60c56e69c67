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
    pub queued_max: usize,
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
    limits: AdmissionLimits,
    running: usize,
    queued: usize,
    /// Per-client queues of waiting requests, in round-robin order. Every queue holds at least one request.
    queues: VecDeque<(ClientIdentity, VecDeque<QueueTicket>)>,
    /// Moving average of the service time, in seconds; `None` before the first sample.
    mean_service_time_s: Option<f64>,
    last_ticket_id: u64,
}

impl AdmissionController {
    /// Creates an admission controller with no running or queued requests.
    pub fn new(limits: AdmissionLimits) -> Self {
        let queues = VecDeque::new();
        Self { limits, running: 0, queued: 0, queues, mean_service_time_s: None, last_ticket_id: 0 }
    }

    /// Maximum number of concurrent requests.
    pub fn concurrency_limit(&self) -> usize {
        self.limits.parallel
    }

    /// Sets the maximum number of concurrent requests. After an increase, call [`Self::admit_next`] to fill
    /// the new slots.
    pub fn set_concurrency_limit(&mut self, limit: usize) {
        self.limits.parallel = limit;
    }

    /// Starts, queues or rejects a request of `client` that must finish within `time_to_deadline`.
    pub fn admit(
        &mut self,
        client: ClientIdentity,
        time_to_deadline: Duration,
    ) -> AdmissionOutcome {
        if self.running < self.limits.parallel && self.queued == 0 {
            self.running += 1;
            return AdmissionOutcome::Admitted;
        }
        if self.would_miss_deadline(client, time_to_deadline) {
            return AdmissionOutcome::Shed;
        }
        let mut evicted = None;
        if self.queued >= self.limits.queued_max {
            evicted = self.evict_from_longest_queue(client);
            if evicted.is_none() {
                return AdmissionOutcome::Shed;
            }
        }
        self.last_ticket_id += 1;
        let ticket = QueueTicket(self.last_ticket_id);
        match self.queues.iter_mut().find(|(known, _)| *known == client) {
            Some((_, tickets)) => tickets.push_back(ticket),
            None => self.queues.push_back((client, VecDeque::from([ticket]))),
        }
        self.queued += 1;
        AdmissionOutcome::Queued { ticket, evicted }
    }

    /// Marks a running request as finished, and returns the queued request that starts in its place.
    ///
    /// `service_time` is the service time of a successful request, which updates the wait estimate.
    pub fn release(
        &mut self,
        service_time: Option<Duration>,
        recent_usage: &RecentClientUsage,
    ) -> Option<QueueTicket> {
        if let Some(elapsed) = service_time {
            let sample_s = elapsed.as_secs_f64();
            let update_mean = |mean: f64| EWMA_WEIGHT.mul_add(sample_s - mean, mean);
            self.mean_service_time_s = Some(self.mean_service_time_s.map_or(sample_s, update_mean));
        }
        self.running = self.running.saturating_sub(1);
        self.admit_next(recent_usage)
    }

    /// Starts the next queued request and returns it, if a slot is free.
    pub fn admit_next(&mut self, recent_usage: &RecentClientUsage) -> Option<QueueTicket> {
        if self.running >= self.limits.parallel {
            return None;
        }
        let shares =
            self.queues.iter().map(|(client, _)| recent_usage.dominant_share(*client)).enumerate();
        let (client_index, _) = shares.min_by(|a, b| a.1.total_cmp(&b.1))?;
        let (client, mut tickets) = self.queues.remove(client_index)?;
        let next = tickets.pop_front();
        if !tickets.is_empty() {
            self.queues.push_back((client, tickets));
        }
        if next.is_some() {
            self.queued -= 1;
            self.running += 1;
        }
        next
    }

    /// Removes a request from the queue. Returns whether it was queued.
    pub fn cancel(&mut self, ticket: QueueTicket) -> bool {
        let find_ticket =
            |tickets: &VecDeque<QueueTicket>| tickets.iter().position(|it| *it == ticket);
        let mut queues = self.queues.iter_mut().enumerate();
        let found = queues.find_map(|(client_index, (_, tickets))| {
            Some((client_index, find_ticket(tickets)?, tickets))
        });
        let Some((client_index, index, tickets)) = found else { return false };
        tickets.remove(index);
        if tickets.is_empty() {
            self.queues.remove(client_index);
        }
        self.queued -= 1;
        true
    }

    /// Estimates the queueing delay for a new request of `client`; `None` if no service time is known yet.
    pub fn estimated_wait(&self, client: ClientIdentity) -> Option<Duration> {
        if self.running < self.limits.parallel && self.queued == 0 {
            return Some(Duration::ZERO);
        }
        let service_s = self.mean_service_time_s?;
        #[expect(clippy::cast_precision_loss, reason = "queues are far shorter than 2^52")]
        let rounds =
            (self.queued_ahead_of_client(client) + 1) as f64 / self.limits.parallel.max(1) as f64;
        Duration::try_from_secs_f64(rounds * service_s).ok()
    }

    /// Number of running requests.
    pub fn running_count(&self) -> usize {
        self.running
    }

    /// Number of queued requests.
    pub fn queued_count(&self) -> usize {
        self.queued
    }

    /// Number of queued requests ahead of this ticket; `None` if it is not queued.
    pub fn queued_ahead_of_ticket(&self, ticket: QueueTicket) -> Option<usize> {
        self.queues.iter().enumerate().find_map(|(client_index, (_, tickets))| {
            let position = tickets.iter().position(|it| *it == ticket)?;
            Some(self.queued_ahead_of_position(client_index, position))
        })
    }

    /// Number of queued requests ahead of a new request of `client`.
    fn queued_ahead_of_client(&self, client: ClientIdentity) -> usize {
        let client_index = self.queues.iter().position(|(known, _)| *known == client);
        let position = client_index.map_or(0, |client_index| self.queues[client_index].1.len());
        self.queued_ahead_of_position(client_index.unwrap_or(self.queues.len()), position)
    }

    /// Counts the requests, of all clients, that will start before the one at `position` in one client's queue.
    /// `client_index` is that client's place in the round-robin order.
    fn queued_ahead_of_position(&self, client_index: usize, position: usize) -> usize {
        let others = self.queues.iter().enumerate().filter(|(index, _)| *index != client_index);
        let ahead = others.map(|(index, (_, tickets))| {
            let rounds = if index < client_index { position + 1 } else { position };
            tickets.len().min(rounds)
        });
        position + ahead.sum::<usize>()
    }

    /// Whether a new request would miss its deadline.
    fn would_miss_deadline(&self, client: ClientIdentity, time_to_deadline: Duration) -> bool {
        let Some(service_s) = self.mean_service_time_s else { return false };
        let wait = self.estimated_wait(client).unwrap_or(Duration::MAX);
        wait.as_secs_f64() + service_s > time_to_deadline.as_secs_f64()
    }

    /// Makes space for a request of `client` by evicting the newest request of the client with the longest queue.
    /// Evicts nothing if that would leave the other client with fewer queued requests than `client`.
    fn evict_from_longest_queue(&mut self, client: ClientIdentity) -> Option<QueueTicket> {
        let own_queue = self.queues.iter().find(|(known, _)| *known == client);
        let own_len = own_queue.map_or(0, |(_, tickets)| tickets.len());
        let longest = self.queues.iter_mut().max_by_key(|(_, tickets)| tickets.len());
        let (_, tickets) = longest.filter(|(_, tickets)| tickets.len() > own_len + 1)?;
        self.queued -= 1;
        tickets.pop_back()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LONG_TIMEOUT: Duration = Duration::from_secs(3600);
    const SECOND: Duration = Duration::from_secs(1);

    fn client(number: u32) -> ClientIdentity {
        ClientIdentity::V4(number)
    }

    fn new_controller(parallel: usize, queued_max: usize) -> AdmissionController {
        AdmissionController::new(AdmissionLimits { parallel, queued_max })
    }

    fn expect_queued(outcome: AdmissionOutcome) -> QueueTicket {
        match outcome {
            AdmissionOutcome::Queued { ticket, evicted: None } => ticket,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn requests_beyond_the_concurrency_limit_queue_up_to_the_queue_limit() {
        let mut controller = new_controller(2, 2);
        assert_eq!(controller.admit(client(1), LONG_TIMEOUT), AdmissionOutcome::Admitted);
        assert_eq!(controller.admit(client(1), LONG_TIMEOUT), AdmissionOutcome::Admitted);
        let first = expect_queued(controller.admit(client(1), LONG_TIMEOUT));
        let second = expect_queued(controller.admit(client(1), LONG_TIMEOUT));
        assert_eq!(controller.admit(client(1), LONG_TIMEOUT), AdmissionOutcome::Shed);
        assert_eq!((controller.running_count(), controller.queued_count()), (2, 2));
        assert_eq!(controller.release(None, &RecentClientUsage::default()), Some(first));
        assert!(controller.cancel(second));
        assert!(!controller.cancel(second) && !controller.cancel(first));
        assert_eq!(
            (
                controller.release(None, &RecentClientUsage::default()),
                controller.release(None, &RecentClientUsage::default())
            ),
            (None, None)
        );
        assert_eq!((controller.running_count(), controller.queued_count()), (0, 0));
        assert_eq!(controller.admit(client(1), LONG_TIMEOUT), AdmissionOutcome::Admitted);
    }

    #[test]
    fn clients_are_served_round_robin_and_fifo_per_client() {
        let mut controller = new_controller(1, 100);
        assert_eq!(controller.admit(client(9), LONG_TIMEOUT), AdmissionOutcome::Admitted);
        let heavy_tickets: Vec<_> =
            (0..50).map(|_| expect_queued(controller.admit(client(1), LONG_TIMEOUT))).collect();
        let light_tickets: Vec<_> =
            (0..2).map(|_| expect_queued(controller.admit(client(2), LONG_TIMEOUT))).collect();
        let served: Vec<_> = (0..5)
            .filter_map(|_| controller.release(None, &RecentClientUsage::default()))
            .collect();
        assert_eq!(
            served,
            [
                heavy_tickets[0],
                light_tickets[0],
                heavy_tickets[1],
                light_tickets[1],
                heavy_tickets[2]
            ]
        );
    }

    #[test]
    fn a_full_queue_evicts_from_the_client_with_the_most_requests() {
        let mut controller = new_controller(1, 4);
        controller.admit(client(9), LONG_TIMEOUT);
        let heavy_tickets: Vec<_> =
            (0..4).map(|_| expect_queued(controller.admit(client(1), LONG_TIMEOUT))).collect();
        assert_eq!(
            controller.admit(client(1), LONG_TIMEOUT),
            AdmissionOutcome::Shed,
            "the client with the longest queue cannot evict"
        );
        for displaced in [heavy_tickets[3], heavy_tickets[2]] {
            let AdmissionOutcome::Queued { evicted, .. } =
                controller.admit(client(2), LONG_TIMEOUT)
            else {
                panic!("another client's request should be queued")
            };
            assert_eq!(evicted, Some(displaced), "the newest request is evicted first");
        }
        assert_eq!(
            controller.admit(client(2), LONG_TIMEOUT),
            AdmissionOutcome::Shed,
            "both queues have equal length"
        );
        assert_eq!(controller.queued_count(), 4);
        let AdmissionOutcome::Queued { evicted: Some(_), .. } =
            controller.admit(client(3), LONG_TIMEOUT)
        else {
            panic!("a client with no queued requests should evict one")
        };
        assert_eq!(controller.queued_count(), 4);
    }

    #[test]
    fn a_request_that_would_miss_its_deadline_is_shed() {
        let mut controller = new_controller(2, 100);
        assert_eq!(controller.estimated_wait(client(1)), Some(Duration::ZERO));
        for _ in 0..2 {
            controller.admit(client(1), LONG_TIMEOUT);
        }
        assert_eq!(controller.estimated_wait(client(1)), None, "nothing was measured yet");
        expect_queued(controller.admit(client(1), SECOND));
        controller.release(Some(4 * SECOND), &RecentClientUsage::default());
        // Both slots are busy and the queue is empty: expect 2 s of waiting, then 4 s of service.
        assert_eq!(controller.estimated_wait(client(1)), Some(2 * SECOND));
        assert_eq!(controller.admit(client(1), 5 * SECOND), AdmissionOutcome::Shed);
        expect_queued(controller.admit(client(1), 6 * SECOND));
        // Each queued request adds 2 s for its own client. Another client waits behind at most one of them.
        assert_eq!(controller.estimated_wait(client(1)), Some(4 * SECOND));
        expect_queued(controller.admit(client(1), LONG_TIMEOUT));
        assert_eq!(controller.estimated_wait(client(1)), Some(6 * SECOND));
        assert_eq!(controller.estimated_wait(client(2)), Some(4 * SECOND));
    }

    #[test]
    fn service_time_is_a_moving_average_of_successful_requests() {
        let mut controller = new_controller(1, 10);
        let mut serve = |service_time| {
            assert_eq!(controller.admit(client(1), LONG_TIMEOUT), AdmissionOutcome::Admitted);
            controller.release(service_time, &RecentClientUsage::default());
            controller.mean_service_time_s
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
    enum AdmissionOp {
        Admit(u32),
        Release,
        Cancel(usize),
    }

    fn admission_op() -> impl Strategy<Value = AdmissionOp> {
        prop_oneof![
            4 => (0..5_u32).prop_map(AdmissionOp::Admit),
            2 => Just(AdmissionOp::Release),
            1 => (0..20_usize).prop_map(AdmissionOp::Cancel),
        ]
    }

    proptest! {
        /// No request is lost or served twice, and no limit is exceeded.
        #[test]
        fn requests_are_never_lost_or_served_twice(
            ops in proptest::collection::vec(admission_op(), 0..300),
            parallel in 1..4_usize,
            queued_max in 1..10_usize,
        ) {
            let mut controller = new_controller(parallel, queued_max);
            let mut queue: Vec<(QueueTicket, u32)> = Vec::new();
            let mut running = 0;
            for op in ops {
                match op {
                    AdmissionOp::Admit(client_id) => match controller.admit(client(client_id), LONG_TIMEOUT) {
                        AdmissionOutcome::Admitted => running += 1,
                        AdmissionOutcome::Queued { ticket, evicted } => {
                            if let Some(displaced) = evicted {
                                let before = queue.len();
                                queue.retain(|(ticket, _)| *ticket != displaced);
                                prop_assert_eq!(queue.len(), before - 1);
                            }
                            queue.push((ticket, client_id));
                        }
                        AdmissionOutcome::Shed => prop_assert_eq!(queue.len(), queued_max),
                    },
                    AdmissionOp::Release if running > 0 => {
                        running -= 1;
                        let next = controller.release(None, &RecentClientUsage::default());
                        prop_assert_eq!(next.is_some(), !queue.is_empty());
                        if let Some(next) = next {
                            running += 1;
                            let index = queue.iter().position(|(ticket, _)| *ticket == next);
                            let (_, client_id) = queue.remove(index.unwrap());
                            let older = queue.iter().any(|it| it.1 == client_id && it.0 < next);
                            prop_assert!(!older, "each client's requests are served FIFO");
                        }
                    }
                    AdmissionOp::Cancel(index) if index < queue.len() => {
                        let (ticket, _) = queue.remove(index);
                        prop_assert!(controller.cancel(ticket));
                    }
                    AdmissionOp::Release | AdmissionOp::Cancel(_) => {}
                }
                prop_assert_eq!((controller.running_count(), controller.queued_count()), (running, queue.len()));
                prop_assert!(running <= parallel && queue.len() <= queued_max);
                prop_assert!(controller.queues.len() <= controller.queued_count());
                prop_assert!(queue.is_empty() || running == parallel, "no request is queued while a slot is free");
            }
        }

        /// The predicted queue position is exact if no other request arrives.
        #[test]
        fn the_predicted_queue_position_is_exact(
            earlier_clients in proptest::collection::vec(0..5_u32, 0..30),
            served in 0..20_usize,
            client_id in 0..6_u32,
        ) {
            let mut controller = new_controller(1, 100);
            controller.admit(client(9), LONG_TIMEOUT);
            for client_id in earlier_clients {
                controller.admit(client(client_id), LONG_TIMEOUT);
            }
            for _ in 0..served.min(controller.queued_count()) {
                controller.release(None, &RecentClientUsage::default());
            }
            let ahead = controller.queued_ahead_of_client(client(client_id));
            let ticket = expect_queued(controller.admit(client(client_id), LONG_TIMEOUT));
            prop_assert_eq!(controller.queued_ahead_of_ticket(ticket), Some(ahead));
            let found = (0..).find(|_| controller.release(None, &RecentClientUsage::default()) == Some(ticket));
            prop_assert_eq!(found, Some(ahead));
            prop_assert_eq!(controller.queued_ahead_of_ticket(ticket), None);
        }
    }
}

//! Weighted fair shares of work, by virtual counters as in VTC (Sheng et al., arXiv 2401.00588).
//!
//! The unit of work is the time to prefill one token.

use std::collections::BTreeMap;

/// Head start of a member that has not been served lately. Those that stay use theirs up, so a short request does not
/// wait for their next time slice.
const CREDIT: f64 = 4096.0;

/// Furthest that a member which is being served can be from the virtual time. Without a limit, an hour in which nobody
/// had to wait would decide who waits in the next.
pub(crate) const LAG_MAX: f64 = 16_384.0;

/// Work that each member has received, divided by its weight. The member with the least is owed the next turn.
#[derive(Debug)]
pub(crate) struct Shares<K> {
    /// Service of a typical member. It grows with all work, so that newcomers cannot overtake a waiting member forever.
    virtual_time: f64,
    members: BTreeMap<K, Member>,
}

#[derive(Clone, Copy, Debug)]
struct Member {
    service: f64,
    /// 0 after the member has left.
    weight: f64,
}

impl<K> Default for Shares<K> {
    fn default() -> Self {
        Self { virtual_time: 0.0, members: BTreeMap::new() }
    }
}

impl<K: Ord> Shares<K> {
    /// Adds a member, or changes its weight.
    pub(crate) fn join(&mut self, key: K, weight: u8) {
        let start = self.virtual_time - CREDIT;
        let member = self.members.entry(key).or_insert(Member { service: start, weight: 0.0 });
        if member.weight == 0.0 {
            member.service = member.service.max(start);
        }
        member.weight = f64::from(weight.max(1));
    }

    /// Removes a member, but remembers its service while that matters, so that joining again does not cancel a debt.
    pub(crate) fn leave(&mut self, key: &K) {
        if let Some(member) = self.members.get_mut(key) {
            member.weight = 0.0;
        }
        // Once nobody waits, nobody is owed anything.
        let forgotten = if self.is_idle() { f64::INFINITY } else { self.virtual_time - CREDIT };
        self.members.retain(|_, it| it.weight > 0.0 || it.service > forgotten);
    }

    /// Removes a member that will not join again.
    pub(crate) fn remove(&mut self, key: &K) {
        self.members.remove(key);
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.members.values().all(|it| it.weight == 0.0)
    }

    pub(crate) fn charge(&mut self, key: &K, work: f64) {
        let now = self.virtual_time;
        let Some(member) = self.members.get_mut(key).filter(|it| it.weight > 0.0) else { return };
        member.service = member.service.clamp(now - LAG_MAX, now + LAG_MAX) + work / member.weight;
        let weights: f64 = self.members.values().map(|it| it.weight).sum();
        let mean = self.members.values().map(|it| it.service * it.weight).sum::<f64>() / weights;
        // At half the rate of a fair share, so that members which stay use up their credit.
        self.virtual_time = mean.max(now + work / weights / 2.0);
    }

    pub(crate) fn service(&self, key: &K) -> f64 {
        self.members.get(key).map_or(self.virtual_time, |it| it.service)
    }
}

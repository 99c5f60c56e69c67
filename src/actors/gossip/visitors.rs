//! Keeps one node from taking the room and the time that all others need.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bizra_domain::rate::{BucketRule, Buckets};
use tokio::time::Instant;

use crate::actors::gossip::work::client;

/// Streams of one node at once.
const STREAMS_MAX: usize = 32;

/// Questions of one node in a second, and at once. A member has one a second.
const QUESTIONS: (u32, u32) = (8, 32);

/// Nodes whose questions are counted one by one.
const NODES_MAX: usize = 256;

const SECOND: Duration = Duration::from_secs(1);

/// Which of the buckets: questions, and floods that are reported.
const QUESTION: usize = 0;
const REPORT: usize = 1;

/// Whoever speaks with this node, and how much.
#[derive(Debug)]
pub(super) struct Visitors {
    began: Instant,
    buckets: Buckets<2>,
    /// As many others hold each as the node has streams.
    inside: HashMap<String, Arc<()>>,
}

/// A node wants more than its share.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Flood {
    /// Whether this is the first of it in a second.
    pub(super) is_news: bool,
}

impl Visitors {
    pub(super) fn new() -> Self {
        let rules =
            [BucketRule::new(QUESTIONS.0, SECOND, QUESTIONS.1), BucketRule::new(1, SECOND, 1)];
        Self {
            began: Instant::now(),
            buckets: Buckets::new(rules, NODES_MAX),
            inside: HashMap::new(),
        }
    }

    /// Admits a stream for as long as what is returned is held.
    pub(super) fn admit(&mut self, peer_id: &str, is_question: bool) -> Result<Arc<()>, Flood> {
        let now_ns = u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let node = client(peer_id);
        self.inside.retain(|_, held| Arc::strong_count(held) > 1);
        let held = self.inside.entry(peer_id.to_owned()).or_default();
        let is_many = Arc::strong_count(held) > STREAMS_MAX;
        if is_many || is_question && self.buckets.take(node, QUESTION, now_ns).is_err() {
            return Err(Flood { is_news: self.buckets.take(node, REPORT, now_ns).is_ok() });
        }
        Ok(Arc::clone(held))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_node_that_floods_costs_the_others_nothing() {
        let mut visitors = Visitors::new();
        let admitted = |visitors: &mut Visitors, peer_id: &str| {
            (0..1000).filter(|_| visitors.admit(peer_id, true).is_ok()).count()
        };
        assert_eq!(admitted(&mut visitors, "flood"), 32);
        assert_eq!(visitors.admit("flood", true), Err(Flood { is_news: false }));
        assert!(visitors.admit("member", true).is_ok());
        tokio::time::advance(SECOND).await;
        assert_eq!(admitted(&mut visitors, "flood"), 8);
        let prompts: Vec<_> = (0..40).map(|_| visitors.admit("flood", false)).collect();
        assert_eq!(prompts.iter().filter(|it| it.is_ok()).count(), 32);
        drop(prompts);
        assert!(visitors.admit("flood", false).is_ok(), "its streams have ended");
    }
}

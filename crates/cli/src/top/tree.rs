//! Flattens the supervision tree into rows, with folding, filtering and sorting.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::time::Duration;

use bizra_api::actors::ActorTreeEntry;

/// Sort order of sibling actors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ActorSortOrder {
    /// Startup order.
    #[default]
    Start,
    Name,
    /// Actor with the most queued messages first.
    Queue,
    /// Highest message rate first.
    Rate,
    /// Most restarts first.
    Restarts,
}

impl ActorSortOrder {
    pub(super) const ALL: [(Self, &'static str); 5] = [
        (Self::Start, "start"),
        (Self::Name, "name"),
        (Self::Queue, "queue"),
        (Self::Rate, "messages"),
        (Self::Restarts, "restarts"),
    ];

    pub(super) fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }

    pub(super) fn next(self) -> Self {
        Self::ALL[(self as usize + 1) % Self::ALL.len()].0
    }
}

/// Visible row of the supervision tree in the actors view.
#[derive(Debug)]
pub(super) struct TreeRow<'a> {
    pub(super) actor: &'a ActorTreeEntry,
    pub(super) depth: usize,
    pub(super) is_folded: bool,
}

/// Supervision tree with its view state: folding, filter and sort order.
#[derive(Debug, Default)]
pub(super) struct ActorTreeView {
    actors: Vec<ActorTreeEntry>,
    /// Messages per second, by actor name.
    rates: HashMap<String, f64>,
    pub(super) folded: HashSet<String>,
    /// Lower-case substring that filters actors by name; empty matches all.
    pub(super) search: String,
    pub(super) order: ActorSortOrder,
}

impl ActorTreeView {
    /// Replaces the displayed actors and computes their message rates over `elapsed`, the time since the last update.
    pub(super) fn replace_actors(&mut self, mut actors: Vec<ActorTreeEntry>, elapsed: Duration) {
        add_os_processes_as_child_rows(&mut actors);
        let previous = handled_message_counts(&self.actors);
        let current = handled_message_counts(&actors);
        let has_baseline = !previous.is_empty();
        let rate = |(name, count): (&String, &u64)| {
            // The counter resets when the actor restarts.
            let delta = previous.get(name).and_then(|previous| count.checked_sub(*previous));
            #[expect(clippy::cast_precision_loss, reason = "a rate is rounded anyway")]
            let rate = delta.unwrap_or(*count) as f64 / elapsed.as_secs_f64().max(0.001);
            (name.clone(), rate)
        };
        self.rates = current.iter().filter(|_| has_baseline).map(rate).collect();
        self.actors = actors;
    }

    /// Returns the actor's messages per second between the last two updates.
    pub(super) fn messages_per_second(&self, actor: &ActorTreeEntry) -> f64 {
        self.rates.get(&actor.name).copied().unwrap_or_default()
    }

    /// Returns the visible rows. With a filter, these are the matching actors and their ancestors.
    pub(super) fn rows(&self) -> Vec<TreeRow<'_>> {
        let mut rows = Vec::new();
        self.push_rows(&self.actors, 0, &mut rows);
        rows
    }

    fn push_rows<'a>(
        &'a self,
        actors: &'a [ActorTreeEntry],
        depth: usize,
        rows: &mut Vec<TreeRow<'a>>,
    ) {
        let mut actors: Vec<&ActorTreeEntry> =
            actors.iter().filter(|it| self.matches_search(it)).collect();
        match self.order {
            ActorSortOrder::Start => {}
            ActorSortOrder::Name => actors.sort_by(|a, b| a.name.cmp(&b.name)),
            ActorSortOrder::Queue => {
                actors.sort_by_key(|it| Reverse(subtree_max(it, &|it| it.queue_depth as u64)))
            }
            ActorSortOrder::Restarts => {
                actors.sort_by_key(|it| Reverse(subtree_max(it, &|it| it.restarts)))
            }
            ActorSortOrder::Rate => {
                // Scale to an integer, since `f64` is not `Ord`.
                #[expect(
                    clippy::cast_possible_truncation,
                    clippy::cast_sign_loss,
                    reason = "saturates"
                )]
                let rate = |it: &ActorTreeEntry| (self.messages_per_second(it) * 1000.0) as u64;
                actors.sort_by_key(|it| Reverse(subtree_max(it, &rate)));
            }
        }
        for actor in actors {
            let is_folded = self.search.is_empty() && self.folded.contains(&actor.name);
            rows.push(TreeRow { actor, depth, is_folded });
            if !is_folded {
                self.push_rows(&actor.children, depth + 1, rows);
            }
        }
    }

    fn matches_search(&self, actor: &ActorTreeEntry) -> bool {
        actor.name.to_lowercase().contains(&self.search)
            || actor.children.iter().any(|it| self.matches_search(it))
    }
}

/// Moves each actor's child processes, such as inference engines, into its `children`, so that they are shown as tree
/// rows.
fn add_os_processes_as_child_rows(actors: &mut [ActorTreeEntry]) {
    for actor in actors {
        actor.children.append(&mut actor.processes);
        add_os_processes_as_child_rows(&mut actor.children);
    }
}

/// Returns the maximum of `metric` over an actor's subtree, so that a group sorts by its busiest actor.
fn subtree_max(actor: &ActorTreeEntry, metric: &dyn Fn(&ActorTreeEntry) -> u64) -> u64 {
    let child_maxima = actor.children.iter().map(|it| subtree_max(it, metric));
    child_maxima.fold(metric(actor), u64::max)
}

/// Returns the total number of handled messages, by actor name.
fn handled_message_counts(actors: &[ActorTreeEntry]) -> HashMap<String, u64> {
    let mut counts = HashMap::new();
    for actor in actors {
        counts.insert(actor.name.clone(), actor.handled.iter().map(|kind| kind.count).sum());
        counts.extend(handled_message_counts(&actor.children));
    }
    counts
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn actor(name: &str, queue: u64, count: u64, children: Value) -> Value {
        json!({
            "name": name, "queue_depth": queue, "children": children, "state": "running",
            "handled": [{ "kind": "Ask", "count": count, "seconds": 0 }], "incarnation": 1,
            "restarts": 0, "queue_depth_max": 8, "critical": false, "failures": [], "callers": {},
            "processes": [],
        })
    }

    fn actors(edge_handled: u64) -> Vec<ActorTreeEntry> {
        let children =
            json!([actor("edge", 7, edge_handled, json!([])), actor("ollama", 0, 0, json!([]))]);
        let tree = json!([
            actor("identity", 3, 5, json!([])),
            actor("inference", 0, 0, children),
            actor("audit", 0, 5, json!([])),
        ]);
        serde_json::from_value(tree).unwrap()
    }

    fn render_rows(tree: &ActorTreeView) -> String {
        let line = |row: &TreeRow<'_>| format!("{}{}", "-".repeat(row.depth), row.actor.name);
        tree.rows().iter().map(line).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn groups_sort_by_their_busiest_actor() {
        let mut tree = ActorTreeView::default();
        tree.replace_actors(actors(0), Duration::from_secs(1));
        for (order, expected) in [
            (ActorSortOrder::Start, "identity inference -edge -ollama audit"),
            (ActorSortOrder::Name, "audit identity inference -edge -ollama"),
            (ActorSortOrder::Queue, "inference -edge -ollama identity audit"),
        ] {
            tree.order = order;
            assert_eq!(render_rows(&tree), expected, "{order:?}");
        }
        tree.replace_actors(actors(10), Duration::from_secs(2));
        tree.order = ActorSortOrder::Rate;
        assert_eq!(render_rows(&tree), "inference -edge -ollama identity audit");
        assert_eq!(tree.messages_per_second(tree.rows()[1].actor), 5.0);
    }

    #[test]
    fn message_rate_handles_counter_reset_after_restart() {
        let mut tree = ActorTreeView::default();
        tree.replace_actors(actors(100), Duration::from_secs(1));
        assert_eq!(
            tree.messages_per_second(tree.rows()[2].actor),
            0.0,
            "the first sample has no rate"
        );
        tree.replace_actors(actors(4), Duration::from_secs(1));
        assert_eq!(tree.messages_per_second(tree.rows()[2].actor), 4.0);
    }

    #[test]
    fn search_reveals_actors_in_folded_groups() {
        let mut tree = ActorTreeView::default();
        tree.replace_actors(actors(0), Duration::from_secs(1));
        tree.folded.insert("inference".to_owned());
        assert_eq!(render_rows(&tree), "identity inference audit");
        tree.search = "edge".to_owned();
        assert_eq!(render_rows(&tree), "inference -edge");
        tree.search = "nobody".to_owned();
        assert!(tree.rows().is_empty());
    }
}

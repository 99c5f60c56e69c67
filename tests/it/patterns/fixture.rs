//! Test fixture: pattern memory with all its dependencies.

use std::sync::Arc;
use std::time::Duration;

use bizra_domain::embedding::ngram::NgramEmbedder;
use bizra_domain::federation::ProposalRetentionLimits;
use bizra_domain::pattern::feedback::PatternFeedback;
use bizra_domain::pattern::snapshot::{
    PatternMemoryStats, QueryTextOrEmbedding, RecallFilter, RecallQuery,
};
use bizra_domain::pattern::table::PatternInsertReport;
use bizra_domain::pattern::{
    PatternError, PatternId, PatternLimits, PatternPagination, PatternSubmitterName, PatternTags,
    PatternWithContent, StorePatternInput,
};
use bizra_gates::constitution::Constitution;
use bizra_omega::actors::consensus::{self, ConsensusActor};
use bizra_omega::actors::identity::{self, IdentityActor};
use bizra_omega::actors::pattern_memory::{
    self, PatternMemoryActor, PatternService, PatternServiceDeps,
};
use bizra_omega::gate_runner::GateRunner;
use bizra_omega::messages::addr::{Addr, CallError, Reply};
use bizra_omega::messages::consensus::ConsensusMsg;
use bizra_omega::messages::pattern_memory::{
    PatternChangeResult, PatternEndorsementOutcome, PatternMatch, PatternMemoryError,
    PatternMemoryMsg,
};
use bizra_omega::supervisor::{ChildSpec, RootSupervisor, SupervisorSettings};
use bizra_store::Store;
use bizra_store::keystore::Keystore;

use crate::support::{SECOND, permanent, root, settings, test_deadline};

pub(crate) const NOW_MS: i64 = 1_767_225_600_123;

/// Settings and directory of the fixture, which outlive its actors.
pub(crate) struct PatternSetup {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) limits: PatternLimits,
    pub(crate) now_ms: fn() -> i64,
    pub(crate) free_bytes_min: u64,
}

impl Default for PatternSetup {
    fn default() -> Self {
        Self {
            dir: tempfile::tempdir().unwrap(),
            limits: PatternLimits::default(),
            now_ms: || NOW_MS,
            free_bytes_min: 0,
        }
    }
}

pub(crate) struct PatternFixture {
    pub(crate) root: RootSupervisor,
    pub(crate) settings: SupervisorSettings,
    pub(crate) memory: Addr<PatternMemoryMsg>,
    pub(crate) consensus: Addr<ConsensusMsg>,
    pub(crate) store: Arc<Store>,
    pub(crate) dir: tempfile::TempDir,
}

pub(crate) async fn pattern_fixture(setup: PatternSetup) -> PatternFixture {
    let PatternSetup { dir, limits, now_ms, free_bytes_min } = setup;
    let mut settings = settings();
    // Cap the backoff, or the constantly killed actor would be down most of the time.
    settings.restart_policy.backoff.delay_max = Duration::from_millis(50);
    let metrics = &settings.metrics;
    let keystore = Arc::new(Keystore::new(dir.path()));
    let make_actor = move || IdentityActor { keystore: Arc::clone(&keystore) };
    let (identity_child, identity) =
        ChildSpec::for_actor(identity::NAME, permanent(), SECOND, 256, metrics, make_actor);
    let store = Arc::new(Store::open(dir.path(), free_bytes_min).unwrap());
    let gates = GateRunner::new(Constitution::default(), metrics);
    let events = settings.events.clone();
    let consensus_actor = ConsensusActor {
        shared: crate::support::standalone_chain(),
        identity: identity.clone(),
        gates,
        store: Arc::clone(&store),
        retention: ProposalRetentionLimits::default(),
        now_ms,
        events: events.clone(),
        meter: metrics.federation_meter(),
    };
    let (consensus_child, consensus) =
        ChildSpec::for_actor(consensus::NAME, permanent(), SECOND, 64, metrics, move || {
            consensus_actor.clone()
        });
    let service = Arc::new(PatternService::new(PatternServiceDeps {
        store: Arc::clone(&store),
        embedder: Arc::new(NgramEmbedder::default()),
        documents: pattern_memory::DocumentIndexingDependencies {
            database: None,
            account_chunks_max: 9,
            ..Default::default()
        },
        limits,
        concurrency_max: 2,
        now_ms,
        events,
        meter: metrics.pattern_meter(),
    }));
    let memory = PatternMemoryActor { service, identity, consensus: consensus.clone(), now_ms };
    let (memory_child, memory) =
        ChildSpec::for_actor(pattern_memory::NAME, permanent(), SECOND, 256, metrics, move || {
            memory.clone()
        });
    let children = vec![identity_child, consensus_child, memory_child];
    let root = root(&settings, children).await;
    PatternFixture { root, settings, memory, consensus, store, dir }
}

/// Returns a pattern to learn, with this content.
pub(crate) fn pattern_draft(content: &str, tags: &[&str], source: &str) -> StorePatternInput {
    let tags = PatternTags::new(tags.iter().map(|&tag| tag.to_owned()).collect()).unwrap();
    StorePatternInput::new(content, tags, PatternSubmitterName::new(source).unwrap(), None).unwrap()
}

/// Returns a text that is dissimilar to the text of any other number.
pub(crate) fn distinct_text(number: u64) -> String {
    let mut random = crate::support::random::Random(number.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
    let word = |random: &mut crate::support::random::Random| -> String {
        let letter = |random: &mut crate::support::random::Random| {
            char::from(b'a' + u8::try_from(random.below(26)).unwrap())
        };
        (0..8).map(|_| letter(random)).collect()
    };
    (0..6).map(|_| word(&mut random)).collect::<Vec<_>>().join(" ")
}

impl PatternFixture {
    pub(crate) async fn call<T: Send>(
        &self,
        make_message: impl Fn(Reply<T>) -> PatternMemoryMsg + Send,
    ) -> Result<T, CallError> {
        self.memory.call(test_deadline(), make_message).await
    }

    pub(crate) async fn learn(
        &self,
        drafts: Vec<StorePatternInput>,
    ) -> Result<Vec<Result<PatternInsertReport, PatternError>>, PatternMemoryError> {
        let make_message = |reply| PatternMemoryMsg::Learn { new_patterns: drafts.clone(), reply };
        self.call(make_message).await.unwrap()
    }

    pub(crate) async fn learn_one(&self, draft: StorePatternInput) -> PatternInsertReport {
        self.learn(vec![draft]).await.unwrap().pop().unwrap().unwrap()
    }

    pub(crate) async fn recall(&self, query: RecallQuery) -> Vec<PatternMatch> {
        let query = Box::new(query);
        self.call(|reply| PatternMemoryMsg::Recall { query: query.clone(), reply })
            .await
            .unwrap()
            .unwrap()
    }

    pub(crate) async fn recall_by_text(
        &self,
        text: &str,
        filter: RecallFilter,
    ) -> Vec<PatternMatch> {
        self.recall(
            RecallQuery::new(QueryTextOrEmbedding::Text(text.into()), 10, None, filter).unwrap(),
        )
        .await
    }

    pub(crate) async fn find(&self, id: PatternId) -> Option<PatternWithContent> {
        self.call(|reply| PatternMemoryMsg::Find { id, reply }).await.unwrap().unwrap()
    }

    pub(crate) async fn list_all(&self) -> Vec<PatternWithContent> {
        let mut all = Vec::new();
        let mut after = None;
        loop {
            let page = PatternPagination { limit: 100, after };
            let make_message = |reply| PatternMemoryMsg::List { page, reply };
            let listed = self.call(make_message).await.unwrap().unwrap();
            let Some(last) = listed.last() else { return all };
            after = Some(last.pattern.id);
            all.extend(listed);
        }
    }

    pub(crate) async fn stats(&self) -> PatternMemoryStats {
        self.call(|reply| PatternMemoryMsg::Stats { reply }).await.unwrap().unwrap()
    }

    pub(crate) async fn feedback(
        &self,
        id: PatternId,
        feedback: PatternFeedback,
    ) -> Result<PatternChangeResult, PatternMemoryError> {
        self.call(|reply| PatternMemoryMsg::Feedback { id, feedback, reply }).await.unwrap()
    }

    pub(crate) async fn pin(
        &self,
        id: PatternId,
    ) -> Result<PatternChangeResult, PatternMemoryError> {
        let make_message = |reply| PatternMemoryMsg::Pin { id, is_pinned: true, reply };
        self.call(make_message).await.unwrap()
    }

    pub(crate) async fn forget(
        &self,
        id: PatternId,
    ) -> Result<PatternChangeResult, PatternMemoryError> {
        self.call(|reply| PatternMemoryMsg::Forget { id, reply }).await.unwrap()
    }

    pub(crate) async fn elevate(
        &self,
        id: PatternId,
    ) -> Result<PatternEndorsementOutcome, PatternMemoryError> {
        self.call(|reply| PatternMemoryMsg::Elevate { id, reply }).await.unwrap()
    }

    pub(crate) fn metrics(&self) -> String {
        self.settings.metrics.encode().unwrap()
    }

    /// Stops the actors and returns the directory.
    pub(crate) async fn stop(self) -> tempfile::TempDir {
        self.root.shutdown(5 * SECOND).await;
        self.store.close();
        self.dir
    }
}

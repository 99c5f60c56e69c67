//! Benchmarks pattern memory with 1,000, 10,000 and 100,000 patterns of 384 dimensions, through its actor and with its
//! store on disk: learning singly and in batches, recall compared with a brute-force f32 scan of the same vectors, the
//! size per pattern, and startup time.
//!
//! Vectors are clustered around a few hundred centres, as texts on a few hundred subjects would be. Numeric arguments
//! replace the default sizes. Without `--bench`, or with `--test`, a small smoke test is run.

use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bizra_domain::embedding::EmbedderId;
use bizra_domain::embedding::ngram::NgramEmbedder;
use bizra_domain::pattern::snapshot::{QueryTextOrEmbedding, RecallFilter, RecallQuery};
use bizra_domain::pattern::{
    BATCH_MAX, PatternEmbedding, PatternId, PatternLimits, PatternSubmitterName, PatternTags,
    StorePatternInput,
};
use bizra_domain::restart::{
    Backoff, ChildRestartPolicy, RestartIntensity, SupervisorRestartPolicy,
};
use bizra_omega::actors::pattern_memory::{
    self, PatternMemoryActor, PatternService, PatternServiceDeps,
};
use bizra_omega::messages::addr::{Addr, Deadline};
use bizra_omega::messages::event::EventBus;
use bizra_omega::messages::pattern_memory::{PatternMatch, PatternMemoryMsg};
use bizra_omega::metrics::Metrics;
use bizra_omega::supervisor::{ChildSpec, LivenessSettings, RootSupervisor, SupervisorSettings};
use bizra_os::{clock, process};
use bizra_store::Store;
use tokio::runtime::Runtime;

const DIMENSION: usize = 384;
const CENTRES: u64 = 300;
const TOP_K: usize = 10;

/// Seeded pseudo-random generator (SplitMix64).
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a uniform sample from -1 to 1.
    fn uniform(&mut self) -> f64 {
        (self.next() >> 11) as f64 / (1_u64 << 52) as f64 - 1.0
    }

    /// Returns a vector near one of the cluster centres.
    fn vector(&mut self) -> Vec<f64> {
        let mut centre = Random(self.next() % CENTRES);
        (0..DIMENSION).map(|_| centre.uniform() + self.uniform()).collect()
    }
}

fn embedder() -> EmbedderId {
    EmbedderId { name: "bench".to_owned(), version: 1, dimension: DIMENSION }
}

fn random_embedding(random: &mut Random) -> PatternEmbedding {
    PatternEmbedding::new(embedder(), &random.vector()).expect("the vector is not zero")
}

fn random_draft(random: &mut Random, number: usize) -> StorePatternInput {
    let content = format!("pattern {number}: what is to be done in such a case");
    let source = PatternSubmitterName::new("bench").expect("the name is valid");
    let embedding = Some(random_embedding(random));
    StorePatternInput::new(&content, PatternTags::default(), source, embedding)
        .expect("the content is within the limit")
}

/// Pattern memory actor with its store.
struct Memory {
    root: RootSupervisor,
    addr: Addr<PatternMemoryMsg>,
    service: Arc<PatternService>,
}

async fn start_memory(store: &Arc<Store>) -> Memory {
    let metrics = Metrics::new();
    let limits = PatternLimits {
        patterns_max: 1_000_000,
        source_patterns_max: 1_000_000,
        bytes_max: 1 << 40,
        source_bytes_max: 1 << 40,
    };
    let events = EventBus::new(metrics.dropped_events_counter());
    let service = Arc::new(PatternService::new(PatternServiceDeps {
        store: Arc::clone(store),
        embedder: Arc::new(NgramEmbedder::default()),
        documents: Default::default(),
        limits,
        concurrency_max: 2,
        now_ms: clock::now_ms,
        events: events.clone(),
        meter: metrics.pattern_meter(),
    }));
    let memory = PatternMemoryActor {
        service: Arc::clone(&service),
        // Unbound addresses suffice, because no pattern is proposed to consensus.
        identity: Addr::new("identity", 1, metrics.actor_call_meter("identity")),
        consensus: Addr::new("consensus", 1, metrics.actor_call_meter("consensus")),
        now_ms: clock::now_ms,
    };
    let intensity = RestartIntensity { restarts_max: 1, window: Duration::from_secs(10) };
    let restart_policy = ChildRestartPolicy { is_critical: false, intensity };
    let make_actor = move || memory.clone();
    let second = Duration::from_secs(1);
    let (child, addr) = ChildSpec::for_actor(
        pattern_memory::NAME,
        restart_policy,
        5 * second,
        256,
        &metrics,
        make_actor,
    );
    let settings = SupervisorSettings {
        restart_policy: SupervisorRestartPolicy {
            intensity,
            backoff: Backoff { initial_delay: second, delay_max: second, stable_uptime: second },
            retry_interval: second,
        },
        liveness: LivenessSettings {
            heartbeat_interval: second,
            heartbeat_timeout: 10 * second,
            start_timeout: 60 * second,
        },
        metrics: metrics.clone(),
        events,
    };
    let root =
        RootSupervisor::start(RootSupervisor::create_addr(&metrics), settings, vec![child]).await;
    Memory { root: root.expect("the actor comes up"), addr, service }
}

impl Memory {
    async fn learn(&self, drafts: Vec<StorePatternInput>) {
        let deadline = Deadline::after(Duration::from_secs(60));
        let learned = self.addr.learn(deadline, drafts).await.expect("an answer").expect("learned");
        assert!(learned.iter().all(Result::is_ok), "a pattern was rejected");
    }

    async fn recall(&self, embedding: &PatternEmbedding) -> Vec<PatternMatch> {
        let query_embedding = QueryTextOrEmbedding::Embedding(embedding.clone());
        let query = RecallQuery::new(query_embedding, TOP_K, Some(-1.0), RecallFilter::default());
        let query = Box::new(query.expect("the query is valid"));
        let deadline = Deadline::after(Duration::from_secs(10));
        self.addr.recall(deadline, query).await.expect("an answer").expect("recalled")
    }
}

/// Baseline: contiguous vectors with a brute-force scan.
struct BruteForceIndex {
    ids: Vec<PatternId>,
    vectors: Vec<f32>,
}

impl BruteForceIndex {
    fn nearest(&self, query: &[f32]) -> Vec<PatternId> {
        let mut best: Vec<(f32, PatternId)> = Vec::with_capacity(TOP_K + 1);
        for (id, row) in self.ids.iter().zip(self.vectors.chunks_exact(DIMENSION)) {
            let mut sums = [0.0_f32; 16];
            for (row, query) in row.chunks_exact(16).zip(query.chunks_exact(16)) {
                for ((sum, a), b) in sums.iter_mut().zip(row).zip(query) {
                    *sum += a * b;
                }
            }
            let product: f32 = sums.iter().sum();
            if best.len() < TOP_K || product > best[TOP_K - 1].0 {
                let index = best.partition_point(|(other, _)| *other >= product);
                best.insert(index, (product, *id));
                best.truncate(TOP_K);
            }
        }
        best.into_iter().map(|(_, id)| id).collect()
    }
}

fn quantile_ms(samples: &mut [Duration], quantile: f64) -> f64 {
    samples.sort_unstable();
    let rank = (samples.len() as f64 * quantile).ceil() as usize;
    samples.get(rank.saturating_sub(1)).map_or(f64::NAN, |time| time.as_secs_f64() * 1e3)
}

/// Returns the resident memory of this process, in bytes.
fn resident_bytes() -> u64 {
    process::stats().resident_bytes.unwrap_or(0)
}

/// Runs all measurements for one size, leaving the store in `dir`.
async fn measure(
    out: &mut impl Write,
    dir: &Path,
    size: usize,
    iterations: usize,
) -> io::Result<()> {
    let store = Arc::new(Store::open(dir, 0).map_err(io::Error::other)?);
    let mut random = Random(size as u64);
    let rss_before = resident_bytes();
    let memory = start_memory(&store).await;

    // Learn in batches from empty; the last tenth measures the rate at full size.
    let drafts: Vec<StorePatternInput> =
        (0..size).map(|number| random_draft(&mut random, number)).collect();
    let drafts_bytes = drafts.len() as u64 * (DIMENSION as u64 * 4 + 200);
    let mut last_tenth_started_at = Instant::now();
    let started_at = Instant::now();
    let mut done = 0;
    for batch in drafts.chunks(BATCH_MAX) {
        if done < size / 10 * 9 {
            last_tenth_started_at = Instant::now();
        }
        memory.learn(batch.to_vec()).await;
        done += batch.len();
    }
    let batched_rate = size as f64 / started_at.elapsed().as_secs_f64();
    let full_size_rate = (size / 10).max(1) as f64 / last_tenth_started_at.elapsed().as_secs_f64();

    // Copy the same vectors and ids into the brute-force baseline.
    let mut baseline = BruteForceIndex { ids: Vec::new(), vectors: Vec::new() };
    for draft in &drafts {
        let (id, _) = draft.pattern_and_submission_ids(&embedder()).map_err(io::Error::other)?;
        baseline.ids.push(id);
        let embedding = draft.embedding();
        baseline
            .vectors
            .extend(embedding.iter().flat_map(|embedding| embedding.unit_vector().iter()));
    }
    drop(drafts);

    // Learn sequentially, then from many concurrent callers with one pattern each.
    let sequential_count = iterations.min(200);
    let started_at = Instant::now();
    for number in 0..sequential_count {
        memory.learn(vec![random_draft(&mut random, size + number)]).await;
    }
    let sequential_rate = sequential_count as f64 / started_at.elapsed().as_secs_f64();
    let started_at = Instant::now();
    let callers = (0..64).map(|caller| {
        let drafts: Vec<StorePatternInput> = (0..(iterations / 20).max(1))
            .map(|number| random_draft(&mut random, 2 * size + caller * 1000 + number))
            .collect();
        let memory = &memory;
        async move {
            for draft in drafts {
                memory.learn(vec![draft]).await;
            }
        }
    });
    let callers: Vec<_> = callers.collect();
    futures_util::future::join_all(callers).await;
    let concurrent_rate =
        (64 * (iterations / 20).max(1)) as f64 / started_at.elapsed().as_secs_f64();

    // Interleaved, so that background load affects both equally.
    let (mut recalls, mut scans) = (Vec::new(), Vec::new());
    let (mut found, mut expected) = (0, 0);
    for _ in 0..iterations {
        let embedding = random_embedding(&mut random);
        let started_at = Instant::now();
        let recalled = memory.recall(&embedding).await;
        recalls.push(started_at.elapsed());
        let started_at = Instant::now();
        let nearest = baseline.nearest(embedding.unit_vector());
        scans.push(started_at.elapsed());
        // Patterns learned after the baseline was filled are not in it.
        let recalled_ids: Vec<PatternId> = recalled.iter().map(|it| it.pattern.id).collect();
        let not_in_baseline = recalled_ids.iter().filter(|id| !baseline.ids.contains(id)).count();
        let wanted = nearest.len().saturating_sub(not_in_baseline);
        expected += wanted;
        found += nearest.iter().take(wanted).filter(|id| recalled_ids.contains(id)).count();
    }
    drop(baseline);
    let memory_bytes = resident_bytes().saturating_sub(rss_before).saturating_sub(drafts_bytes / 8);
    let stats = memory.addr.stats(Deadline::after(Duration::from_secs(10)));
    let stats = stats.await.map_err(io::Error::other)?.map_err(io::Error::other)?;
    let disk = std::fs::metadata(dir.join("node.redb"))?.len();
    memory.root.shutdown(Duration::from_secs(5)).await;
    drop(memory.service);

    let started_at = Instant::now();
    let restarted = start_memory(&store).await;
    restarted.recall(&random_embedding(&mut random)).await;
    let startup_s = started_at.elapsed().as_secs_f64();
    restarted.root.shutdown(Duration::from_secs(5)).await;
    store.close();

    let patterns = stats.usage.patterns;
    writeln!(
        out,
        "{size:>7} {sequential_rate:>9.0} {concurrent_rate:>9.0} {batched_rate:>9.0} {full_size_rate:>9.0} {:>8.3} {:>8.3} {:>8.3} \
         {:>8.3} {:>8.4} {:>7} {:>7} {:>7} {startup_s:>7.3}",
        quantile_ms(&mut recalls, 0.5),
        quantile_ms(&mut recalls, 0.99),
        quantile_ms(&mut scans, 0.5),
        quantile_ms(&mut scans, 0.99),
        f64::from(found as u32) / f64::from((expected as u32).max(1)),
        stats.index_bytes / patterns.max(1),
        memory_bytes / patterns.max(1),
        disk / patterns.max(1),
    )
}

fn main() -> io::Result<()> {
    let has_flag = |flag: &str| std::env::args().any(|argument| argument == flag);
    let is_short = has_flag("--test") || !has_flag("--bench");
    let (default_sizes, iterations) =
        if is_short { (vec![500], 20) } else { (vec![1_000, 10_000, 100_000], 400) };
    let requested_sizes: Vec<usize> = std::env::args().filter_map(|it| it.parse().ok()).collect();
    let sizes = if requested_sizes.is_empty() { default_sizes } else { requested_sizes };
    let mut out = io::stdout();
    writeln!(
        out,
        "{:>7} {:>39} {:>17} {:>17} {:>8} {:>23} {:>7}",
        "",
        "durable inserts per second",
        "recall, ms",
        "plain scan, ms",
        "recall",
        "bytes per pattern",
        ""
    )?;
    writeln!(
        out,
        "{:>7} {:>9} {:>9} {:>9} {:>9} {:>8} {:>8} {:>8} {:>8} {:>8} {:>7} {:>7} {:>7} {:>7}",
        "size",
        "singly",
        "64 tasks",
        "batched",
        "at size",
        "p50",
        "p99",
        "p50",
        "p99",
        "@10",
        "index",
        "memory",
        "disk",
        "start s"
    )?;
    let runtime = Runtime::new()?;
    for size in sizes {
        let dir = tempfile::tempdir()?;
        runtime.block_on(measure(&mut out, dir.path(), size, iterations))?;
    }
    Ok(())
}

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::pattern::tests::sample_pattern;
use crate::pattern::{NEAR_DUPLICATE_SIMILARITY_MIN, PatternId, PatternTags};

/// Seeded xorshift64* generator, uniform from -1 to 1.
pub(crate) struct VectorRng(pub(crate) u64);

impl VectorRng {
    pub(crate) fn next(&mut self) -> f32 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        let bits = (self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 40) as f32;
        bits / 8_388_608.0 - 1.0
    }

    pub(crate) fn unit_vector(&mut self, dimension: usize) -> Vec<f32> {
        normalize((0..dimension).map(|_| self.next()).collect())
    }

    /// A unit vector at roughly `distance` from `unit`.
    fn near(&mut self, unit: &[f32], distance: f32) -> Vec<f32> {
        let other = self.unit_vector(unit.len());
        normalize(unit.iter().zip(other).map(|(a, b)| a + distance * b).collect())
    }
}

fn normalize(components: Vec<f32>) -> Vec<f32> {
    let norm: f32 = components.iter().map(|it| it * it).sum::<f32>().sqrt();
    components.into_iter().map(|number| number / norm).collect()
}

pub(crate) fn pattern(number: u32) -> Arc<Pattern> {
    let mut id = [0; 16];
    // Make the id order differ from the row order.
    id[..4].copy_from_slice(&number.wrapping_mul(0x9e37_79b9).to_be_bytes());
    let tags = PatternTags::new(vec![format!("t{}", number % 3)]).unwrap();
    Arc::new(Pattern { id: PatternId(id), tags, sequence: u64::from(number), ..sample_pattern() })
}

/// Brute-force scan in double precision.
fn brute_force(rows: &BTreeMap<PatternId, Vec<f32>>, query: &[f32]) -> Vec<(PatternId, f64)> {
    let product = |row: &[f32]| -> f64 {
        row.iter().zip(query).map(|(a, b)| f64::from(*a) * f64::from(*b)).sum()
    };
    let mut all: Vec<_> = rows.iter().map(|(id, row)| (*id, product(row))).collect();
    all.sort_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
    all
}

fn search(index: &VectorIndex, query: &[f32], limit: usize, similarity_min: f32) -> Vec<SearchHit> {
    index.search(&VectorSearchParams { query, limit, similarity_min, filter: &|_| true })
}

/// Asserts that the hits match the brute-force ranking, up to rounding.
fn assert_exact(
    hits: &[SearchHit],
    ranking: &[(PatternId, f64)],
    limit: usize,
    similarity_min: f64,
) {
    let expected =
        ranking.iter().take(limit).filter(|(_, it)| *it >= similarity_min + 1e-5).count();
    assert!(hits.len() >= expected, "{} of {expected}", hits.len());
    for (hit, (_, similarity)) in hits.iter().zip(ranking) {
        assert!((f64::from(hit.similarity) - similarity).abs() < 2e-5, "{hit:?} {similarity}");
        let exact = ranking.iter().find(|(id, _)| *id == hit.pattern.id).unwrap().1;
        assert!(
            (exact - similarity).abs() < 2e-5,
            "{hit:?} is at the rank of similarity {similarity}"
        );
    }
}

#[test]
fn search_matches_brute_force() {
    let mut rng = VectorRng(7);
    for dimension in [1, 3, 64, 100, 384] {
        let mut index = VectorIndex::new(dimension);
        let mut rows = BTreeMap::new();
        let center = rng.unit_vector(dimension);
        for number in 0..1500 {
            // Half are uniform and half are clustered, which is the harder case.
            let vector = match number % 2 {
                0 => rng.unit_vector(dimension),
                _ => rng.near(&center, 0.3),
            };
            let pattern = pattern(number);
            rows.insert(pattern.id, vector.clone());
            assert_eq!(index.push(pattern, &vector), Some(number as usize));
        }
        assert_eq!(index.push(pattern(9999), &vec![1.0; dimension + 1]), None);
        for round in 0..30 {
            let vector = match round % 2 {
                0 => rng.unit_vector(dimension),
                _ => rng.near(&center, 0.3),
            };
            let ranking = brute_force(&rows, &vector);
            for (limit, similarity_min) in [(1, -1.0), (10, -1.0), (100, 0.5), (10, 0.97)] {
                let hits = search(&index, &vector, limit, similarity_min);
                assert!(hits.iter().all(|hit| hit.similarity >= similarity_min));
                assert_exact(&hits, &ranking, limit, f64::from(similarity_min));
            }
        }
    }
}

#[test]
fn ties_are_ordered_by_id() {
    let vector = normalize(vec![1.0; 32]);
    let mut ids = Vec::new();
    for order in [[0, 1, 2, 3, 4, 5], [5, 3, 1, 0, 2, 4]] {
        let mut index = VectorIndex::new(32);
        for number in order {
            index.push(pattern(number), &vector);
        }
        let hits = search(&index, &vector, 3, 0.5);
        ids.push(hits.iter().map(|hit| hit.pattern.id).collect::<Vec<_>>());
    }
    assert_eq!(ids[0], ids[1]);
    assert!(ids[0].is_sorted() && ids[0].len() == 3);
}

#[test]
fn ties_beyond_the_prune_threshold_are_ordered_by_id() {
    let mut rng = VectorRng(5);
    let vector = rng.unit_vector(16);
    let mut index = VectorIndex::new(16);
    for number in 0..20_000 {
        index.push(pattern(number), &vector);
    }
    let hits = search(&index, &vector, 10, 0.9);
    let mut ids: Vec<_> = (0..20_000).map(|number| pattern(number).id).collect();
    ids.sort_unstable();
    assert!(hits.iter().map(|hit| hit.pattern.id).eq(ids.into_iter().take(10)));
}

#[test]
fn filter_is_applied_before_the_limit() {
    let mut rng = VectorRng(9);
    let mut index = VectorIndex::new(24);
    let mut rows = BTreeMap::new();
    for number in 0..900 {
        let (pattern, vector) = (pattern(number), rng.unit_vector(24));
        if number % 3 == 1 {
            rows.insert(pattern.id, vector.clone());
        }
        index.push(pattern, &vector);
    }
    let tags = PatternTags::new(vec!["t1".into()]).unwrap();
    let filter = |pattern: &Pattern| pattern.tags.contains_all(&tags);
    let vector = rng.unit_vector(24);
    let hits = index.search(&VectorSearchParams {
        query: &vector,
        limit: 50,
        similarity_min: -1.0,
        filter: &filter,
    });
    assert_eq!(hits.len(), 50);
    assert_exact(&hits, &brute_force(&rows, &vector), 50, -1.0);
}

#[test]
fn near_duplicates_match_brute_force() {
    let mut rng = VectorRng(3);
    for dimension in [2, 40, 384] {
        let mut index = VectorIndex::new(dimension);
        let mut rows = BTreeMap::new();
        for number in 0..600 {
            let (pattern, vector) = (pattern(number), rng.unit_vector(dimension));
            rows.insert(pattern.id, vector.clone());
            index.push(pattern, &vector);
        }
        // Remove some rows, so that others are swapped into them.
        for row in (0..300).step_by(7) {
            rows.remove(&index.swap_remove(row).unwrap().pattern.id);
        }
        let vectors: Vec<_> = rows.values().cloned().collect();
        let mut found = 0;
        for round in 0..400 {
            let distance = [0.05, 0.2, 0.4, 0.5, 0.9][round % 5];
            let vector = rng.near(&vectors[round % vectors.len()], distance);
            let hits = index.find_near_duplicates(&vector, 3);
            assert!(
                hits.len() <= 3
                    && hits.iter().all(|hit| hit.similarity >= NEAR_DUPLICATE_SIMILARITY_MIN)
            );
            assert_exact(
                &hits,
                &brute_force(&rows, &vector),
                3,
                f64::from(NEAR_DUPLICATE_SIMILARITY_MIN),
            );
            found += hits.len();
        }
        assert!((200..=1200).contains(&found), "{found}");
        assert!(index.find_near_duplicates(&vec![1.0; dimension + 1], 3).is_empty());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn index_matches_reference_after_pushes_and_removals(
        steps in proptest::collection::vec((0_u32..700, any::<bool>(), any::<bool>()), 1..900),
        seed in 1_u64..u64::MAX,
    ) {
        let mut rng = VectorRng(seed);
        let mut index = VectorIndex::new(8);
        let mut rows: BTreeMap<PatternId, Vec<f32>> = BTreeMap::new();
        let mut row_ids: Vec<PatternId> = Vec::new();
        let mut snapshot: Option<(VectorIndex, usize)> = None;
        for (number, is_added, takes_snapshot) in steps {
            if is_added {
                let vector = rng.unit_vector(8);
                let pattern = pattern(number);
                if rows.contains_key(&pattern.id) {
                    continue;
                }
                rows.insert(pattern.id, vector.clone());
                row_ids.push(pattern.id);
                index.push(pattern, &vector);
            } else if !row_ids.is_empty() {
                let row = number as usize % row_ids.len();
                let removed = index.swap_remove(row).unwrap();
                let id = row_ids.swap_remove(row);
                prop_assert_eq!(removed.pattern.id, id);
                let vector = rows.remove(&id);
                prop_assert_eq!(vector.as_deref(), Some(&*removed.unit_vector));
                prop_assert_eq!(removed.moved.map(|it| it.id), row_ids.get(row).copied());
            }
            if takes_snapshot {
                snapshot = Some((index.clone(), index.len()));
            }
        }
        prop_assert_eq!(index.len(), rows.len());
        prop_assert!(index.patterns().map(|it| it.id).eq(row_ids.iter().copied()));
        for (row, id) in row_ids.iter().enumerate() {
            prop_assert_eq!(index.unit_vector(row), rows.get(id).map(Vec::as_slice));
        }
        prop_assert_eq!(index.swap_remove(row_ids.len()).is_some(), false);
        // A reader's snapshot does not change.
        if let Some((snapshot, len)) = snapshot {
            prop_assert_eq!(snapshot.patterns().count(), len);
        }
        let vector = rng.unit_vector(8);
        assert_exact(&search(&index, &vector, 20, -1.0), &brute_force(&rows, &vector), 20, -1.0);
    }
}

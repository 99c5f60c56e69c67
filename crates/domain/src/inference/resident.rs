//! Memory budget for loaded models, with least-recently-used eviction.

use std::collections::BTreeMap;

/// Set of the models in memory, identified by `K`, with reference counts and a shared memory budget.
#[derive(Clone, Debug)]
pub struct ResidentModels<K> {
    budget_bytes: u64,
    models: BTreeMap<K, ResidentModel>,
    /// Logical clock for the LRU order, incremented on every use.
    clock: u64,
}

/// A model that is loaded or being loaded.
#[derive(Clone, Copy, Debug)]
struct ResidentModel {
    bytes: u64,
    /// Reference count: the requests that use the model, plus one while the model is being loaded.
    ref_count: usize,
    last_use: u64,
}

/// A model does not fit in the memory budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemoryBudgetError {
    /// The model exceeds the whole budget.
    #[error(
        "the model needs {bytes} bytes, but the memory budget for all models is {budget_bytes} bytes"
    )]
    ExceedsBudget {
        /// Size of the model, in bytes.
        bytes: u64,
        /// Memory budget for all models, in bytes.
        budget_bytes: u64,
    },
    /// The model will fit once the models in use are released.
    #[error(
        "the model needs {bytes} bytes of memory, but other models use {used_bytes} of the {budget_bytes}-byte budget"
    )]
    BudgetInUse {
        /// Size of the model, in bytes.
        bytes: u64,
        /// Memory taken by the models that are currently in use, in bytes.
        used_bytes: u64,
        /// Memory budget for all models, in bytes.
        budget_bytes: u64,
    },
}

impl<K: Ord + Clone> ResidentModels<K> {
    /// Creates an empty set with this memory budget.
    pub fn new(budget_bytes: u64) -> Self {
        Self { budget_bytes, models: BTreeMap::new(), clock: 0 }
    }

    /// Increments the reference count of a model. Returns whether the model is resident.
    pub fn try_acquire(&mut self, key: &K) -> bool {
        self.clock += 1;
        let Some(model) = self.models.get_mut(key) else { return false };
        model.ref_count += 1;
        model.last_use = self.clock;
        true
    }

    /// Reference count of a model; 0 if it is not resident.
    pub fn reference_count(&self, key: &K) -> usize {
        self.models.get(key).map_or(0, |model| model.ref_count)
    }

    /// Checks that a model of this size fits in the whole budget.
    ///
    /// # Errors
    /// [`MemoryBudgetError::ExceedsBudget`].
    pub fn check_fits_budget(&self, bytes: u64) -> Result<(), MemoryBudgetError> {
        let budget_bytes = self.budget_bytes;
        if bytes > budget_bytes {
            Err(MemoryBudgetError::ExceedsBudget { bytes, budget_bytes })
        } else {
            Ok(())
        }
    }

    /// Adds a model and acquires a reference to it. Returns the idle models that were evicted for it.
    ///
    /// # Errors
    /// When it does not fit beside the models in use; nothing is then evicted.
    pub fn insert_evicting_idle(
        &mut self,
        key: K,
        bytes: u64,
    ) -> Result<Vec<K>, MemoryBudgetError> {
        if self.try_acquire(&key) {
            return Ok(Vec::new());
        }
        self.check_fits_budget(bytes)?;
        let budget_bytes = self.budget_bytes;
        let sum_bytes = |models: &BTreeMap<K, ResidentModel>,
                         is_counted: fn(&ResidentModel) -> bool| {
            models.values().filter(|m| is_counted(m)).map(|m| m.bytes).sum::<u64>()
        };
        let used_bytes = sum_bytes(&self.models, |model| model.ref_count > 0);
        if bytes > budget_bytes.saturating_sub(used_bytes) {
            return Err(MemoryBudgetError::BudgetInUse { bytes, used_bytes, budget_bytes });
        }
        let mut evicted = Vec::new();
        while bytes > budget_bytes.saturating_sub(sum_bytes(&self.models, |_| true)) {
            let idle = self.models.iter().filter(|(_, model)| model.ref_count == 0);
            let oldest = idle.min_by_key(|(_, model)| model.last_use).map(|(key, _)| key.clone());
            // An idle model always remains here, because the new model fits beside those in use.
            let Some(oldest) = oldest else { break };
            self.models.remove(&oldest);
            evicted.push(oldest);
        }
        self.models.insert(key, ResidentModel { bytes, ref_count: 1, last_use: self.clock });
        Ok(evicted)
    }

    /// Decrements the reference count of a model.
    pub fn release(&mut self, key: &K) {
        if let Some(model) = self.models.get_mut(key) {
            model.ref_count = model.ref_count.saturating_sub(1);
        }
    }

    /// Evicts the idle models for which `should_evict` is true, and returns their keys.
    pub fn evict(&mut self, should_evict: impl Fn(&K) -> bool) -> Vec<K> {
        let idle =
            self.models.iter().filter(|(key, model)| model.ref_count == 0 && should_evict(key));
        let evicted: Vec<K> = idle.map(|(key, _)| key.clone()).collect();
        evicted.iter().for_each(|key| self.remove(key));
        evicted
    }

    /// Removes a model that failed to load, regardless of its reference count.
    pub fn remove(&mut self, key: &K) {
        self.models.remove(key);
    }

    /// Total size of the resident models, in bytes.
    pub fn total_bytes(&self) -> u64 {
        self.models.values().map(|model| model.bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A set with a budget of 10 and these idle models, least recently used first.
    fn with_idle_models(models: &[(char, u64)]) -> ResidentModels<char> {
        let mut residents = ResidentModels::new(10);
        for (key, bytes) in models {
            assert_eq!(residents.insert_evicting_idle(*key, *bytes), Ok(vec![]));
            residents.release(key);
        }
        residents
    }

    #[test]
    fn the_least_recently_used_model_is_evicted() {
        let mut residents = with_idle_models(&[('a', 3), ('b', 3), ('c', 3)]);
        assert!(residents.try_acquire(&'a'));
        residents.release(&'a');
        assert_eq!(residents.insert_evicting_idle('d', 4), Ok(vec!['b']));
        assert_eq!(residents.insert_evicting_idle('e', 6), Ok(vec!['c', 'a']));
        assert_eq!(residents.total_bytes(), 10);
    }

    #[test]
    fn models_in_use_stay_and_none_is_evicted_needlessly() {
        let mut residents = with_idle_models(&[('a', 5), ('b', 3)]);
        assert!(residents.try_acquire(&'a'));
        let error = MemoryBudgetError::BudgetInUse { bytes: 6, used_bytes: 5, budget_bytes: 10 };
        assert_eq!(residents.insert_evicting_idle('c', 6), Err(error));
        assert!(residents.try_acquire(&'b'), "b stays, since evicting it would not free enough");
        residents.release(&'b');
        assert_eq!(residents.insert_evicting_idle('d', 5), Ok(vec!['b']));
        residents.release(&'a');
        residents.release(&'d');
        assert_eq!(residents.insert_evicting_idle('c', 6), Ok(vec!['a', 'd']));
    }

    #[test]
    fn model_larger_than_the_budget_is_rejected_with_sizes() {
        let mut residents = with_idle_models(&[('a', 1)]);
        let error = residents.insert_evicting_idle('b', 11).unwrap_err();
        assert_eq!(error, MemoryBudgetError::ExceedsBudget { bytes: 11, budget_bytes: 10 });
        assert!(error.to_string().contains("11 bytes") && error.to_string().contains("is 10"));
        assert_eq!(residents.insert_evicting_idle('b', 10), Ok(vec!['a']));
    }

    #[test]
    fn model_is_evictable_only_after_every_release() {
        let mut residents = with_idle_models(&[('a', 10)]);
        assert!(residents.try_acquire(&'a') && residents.try_acquire(&'a'));
        residents.release(&'a');
        assert!(residents.insert_evicting_idle('b', 1).is_err());
        residents.release(&'a');
        assert_eq!(residents.insert_evicting_idle('b', 1), Ok(vec!['a']));
    }

    #[test]
    fn removed_model_frees_its_memory() {
        let mut residents = ResidentModels::new(10);
        assert_eq!(residents.insert_evicting_idle('a', 10), Ok(vec![]));
        residents.remove(&'a');
        residents.release(&'a');
        assert_eq!(residents.insert_evicting_idle('b', 10), Ok(vec![]));
    }

    proptest! {
        #[test]
        fn budget_is_respected_and_models_in_use_are_never_evicted(
            steps in proptest::collection::vec((0u8..3, 0u8..6, 0u64..14), 0..60),
        ) {
            let mut residents = ResidentModels::new(10);
            let mut ref_counts = [0usize; 6];
            for (step, key, bytes) in steps {
                let index = usize::from(key);
                match step {
                    0 => if let Ok(evicted) = residents.insert_evicting_idle(key, bytes) {
                        prop_assert!(evicted.iter().all(|key| ref_counts[usize::from(*key)] == 0));
                        ref_counts[index] += 1;
                    },
                    1 => ref_counts[index] += usize::from(residents.try_acquire(&key)),
                    _ => if ref_counts[index] > 0 {
                        residents.release(&key);
                        ref_counts[index] -= 1;
                    },
                }
                prop_assert!(residents.total_bytes() <= 10);
            }
        }
    }
}

//! Fits a model and its KV cache to main and GPU memory.

/// Minimum automatically chosen context length, in tokens; a shorter context is too small for practical use.
pub const CONTEXT_MIN: usize = 4096;

/// Maximum automatically chosen context length, in tokens; enough for coding agents.
pub const CONTEXT_MAX: usize = 64 << 10;

/// GPU memory that llama.cpp's `--fit` leaves free, in bytes.
const GPU_MARGIN_BYTES: u64 = 1 << 30;

/// RAM and GPU memory budget shared by all loaded models.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModelMemoryBudget {
    /// Bytes of main memory.
    pub ram_bytes: u64,
    /// Bytes on all GPUs that the engine uses; 0 without any.
    pub gpu_bytes: u64,
    /// Whether the GPU's memory is a part of main memory.
    pub is_unified: bool,
}

impl ModelMemoryBudget {
    /// Creates a memory budget from the RAM and GPU memory sizes. On Apple silicon, GPU memory is treated as part of
    /// RAM.
    pub fn new(ram_bytes: u64, gpu_bytes: u64) -> Self {
        Self {
            ram_bytes,
            gpu_bytes,
            is_unified: cfg!(all(target_os = "macos", target_arch = "aarch64")),
        }
    }

    /// Main and GPU memory together.
    pub fn total_bytes(self) -> u64 {
        self.ram_bytes.saturating_add(if self.is_unified { 0 } else { self.gpu_bytes })
    }

    /// GPU memory for weights and KV cache. A tenth is left for compute buffers and a small second model.
    fn gpu_budget_bytes(self) -> u64 {
        (self.gpu_bytes / 10 * 9).saturating_sub(GPU_MARGIN_BYTES)
    }

    /// Chooses a context length, in tokens, that fits in memory. `trained_context_tokens` is the model's training
    /// context length, and `kv_bytes_per_token` the KV cache size per token.
    ///
    /// If all weights fit in GPU memory, the KV cache gets the rest of it. Otherwise the KV cache gets up to a quarter
    /// of GPU memory (of RAM without a GPU), and llama.cpp puts as many layers on the GPU as still fit.
    pub fn choose_context_length(
        self,
        weights_bytes: u64,
        kv_bytes_per_token: u64,
        trained_context_tokens: usize,
    ) -> usize {
        let kv_cache_bytes = match self.gpu_budget_bytes().checked_sub(weights_bytes) {
            Some(remaining) => remaining,
            None if self.gpu_budget_bytes() > 0 => self.gpu_budget_bytes() / 4,
            None => self.ram_bytes.saturating_sub(weights_bytes).min(self.ram_bytes / 4),
        };
        let tokens =
            usize::try_from(kv_cache_bytes / kv_bytes_per_token.max(1)).unwrap_or(usize::MAX);
        // Round down to a multiple of 256 tokens, because llama.cpp would round up.
        trained_context_tokens.min((tokens / 256 * 256).clamp(CONTEXT_MIN, CONTEXT_MAX))
    }

    /// Returns how many bytes of a model of total size `model_bytes` are placed on the GPU.
    pub fn bytes_on_gpu(self, model_bytes: u64) -> u64 {
        model_bytes.min(self.gpu_bytes.saturating_sub(GPU_MARGIN_BYTES))
    }

    /// Returns the bytes charged to the memory budget for a model of size `model_bytes`.
    ///
    /// The budget is counted in bytes of RAM. A model that fills a fraction of a discrete GPU is charged at least the
    /// same fraction of RAM, so that a full GPU causes an eviction rather than slow inference on the CPU.
    pub fn bytes_counted_against_budget(self, model_bytes: u64) -> u64 {
        if self.is_unified {
            return model_bytes;
        }
        let on_gpu = self.bytes_on_gpu(model_bytes);
        let share =
            u128::from(self.ram_bytes) * u128::from(on_gpu) / u128::from(self.gpu_bytes.max(1));
        u64::try_from(share).unwrap_or(u64::MAX).max(model_bytes - on_gpu)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;
    const KV_BYTES_PER_TOKEN: u64 = 256 << 10;
    const GPU: ModelMemoryBudget =
        ModelMemoryBudget { ram_bytes: 12 * GIB, gpu_bytes: 24 * GIB, is_unified: false };

    #[test]
    fn context_length_fills_the_memory_left_after_weights() {
        let cpu = ModelMemoryBudget { gpu_bytes: 0, ..GPU };
        for (memory, weights, trained, expected) in [
            (GPU, 17, 1 << 18, 14_592),
            (GPU, 2, 1 << 18, CONTEXT_MAX),
            (GPU, 2, 2048, 2048),
            (GPU, 30, 1 << 18, 20_992),
            (cpu, 2, 1 << 18, 12_288),
            (cpu, 12, 1 << 18, CONTEXT_MIN),
        ] {
            assert_eq!(
                memory.choose_context_length(weights * GIB, KV_BYTES_PER_TOKEN, trained),
                expected,
                "{weights} GiB"
            );
        }
    }

    #[test]
    fn models_share_the_gpu_only_if_they_fit_together() {
        let fit = |sizes: &[u64]| {
            sizes.iter().map(|it| GPU.bytes_counted_against_budget(it * GIB)).sum::<u64>()
                <= GPU.ram_bytes
        };
        assert!(fit(&[20, 2]) && fit(&[34]));
        assert!(!fit(&[15, 15]) && !fit(&[36]));
        assert_eq!(ModelMemoryBudget { gpu_bytes: 0, ..GPU }.bytes_counted_against_budget(5), 5);
        let unified = ModelMemoryBudget { is_unified: true, ..GPU };
        assert_eq!(
            (unified.total_bytes(), unified.bytes_counted_against_budget(GIB)),
            (GPU.ram_bytes, GIB)
        );
    }
}

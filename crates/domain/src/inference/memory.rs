//! Fits a model and its KV cache to main and GPU memory.

/// Minimum automatically chosen context length, in tokens; a shorter context is too small for practical use.
pub const CONTEXT_MIN: usize = 4096;

/// Maximum automatically chosen context length without a GPU, in tokens; enough for coding agents.
pub const CONTEXT_MAX: usize = 64 << 10;

/// Shortest context that a coding agent can work with, in tokens. Its tools and system prompt take half of it.
pub const AGENT_CONTEXT_MIN: usize = 32 << 10;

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

    /// Returns the context length, in tokens, for which layers are moved from the GPU to the CPU rather than going below
    /// it: what an agent needs, unless that takes over half of the GPU. `kv_bytes_per_token` is the KV cache size per
    /// token.
    pub fn gpu_context_min(self, kv_bytes_per_token: u64) -> usize {
        let tokens = tokens_in(self.gpu_budget_bytes() / 2, kv_bytes_per_token);
        tokens.clamp(CONTEXT_MIN, AGENT_CONTEXT_MIN)
    }

    /// Estimates the context length, in tokens, that fits in memory beside `fixed_bytes` of weights and sliding windows.
    /// `trained_context_tokens` is the model's training context length.
    ///
    /// The KV cache gets the GPU memory that is left, but at least [`Self::gpu_context_min`]. Without a GPU it gets up to
    /// a quarter of RAM.
    pub fn choose_context_length(
        self,
        fixed_bytes: u64,
        kv_bytes_per_token: u64,
        trained_context_tokens: usize,
    ) -> usize {
        let tokens = if self.gpu_budget_bytes() > 0 {
            let bytes = self.gpu_budget_bytes().min(self.total_bytes()).saturating_sub(fixed_bytes);
            tokens_in(bytes, kv_bytes_per_token).max(self.gpu_context_min(kv_bytes_per_token))
        } else {
            let bytes = self.ram_bytes.saturating_sub(fixed_bytes).min(self.ram_bytes / 4);
            tokens_in(bytes, kv_bytes_per_token).clamp(CONTEXT_MIN, CONTEXT_MAX)
        };
        trained_context_tokens.min(tokens)
    }

    /// Returns how many bytes of a model of total size `model_bytes` are placed on the GPU.
    pub fn bytes_on_gpu(self, model_bytes: u64) -> u64 {
        model_bytes.min(self.gpu_bytes.saturating_sub(GPU_MARGIN_BYTES))
    }

    /// Returns what a model of size `model_bytes` takes: bytes of main memory, and thousandths of a discrete GPU.
    pub fn ram_bytes_and_gpu_permille(self, model_bytes: u64) -> (u64, u64) {
        if self.is_unified {
            return (model_bytes, 0);
        }
        let on_gpu = self.bytes_on_gpu(model_bytes);
        let usable = self.bytes_on_gpu(u64::MAX).max(1);
        (model_bytes - on_gpu, on_gpu.saturating_mul(1000).div_ceil(usable))
    }
}

/// Number of tokens whose KV cache fits in `bytes`, rounded down to a multiple of 256 because llama.cpp would round up.
fn tokens_in(bytes: u64, kv_bytes_per_token: u64) -> usize {
    usize::try_from(bytes / kv_bytes_per_token.max(1)).unwrap_or(usize::MAX) / 256 * 256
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
            (GPU, 10, 1 << 18, 43_264),
            (GPU, 2, 1 << 18, 76_032),
            (GPU, 2, 2048, 2048),
            // Layers move to the CPU, whether or not the weights alone would fit.
            (GPU, 19, 1 << 18, AGENT_CONTEXT_MIN),
            (GPU, 30, 1 << 18, AGENT_CONTEXT_MIN),
            (ModelMemoryBudget { gpu_bytes: 8 * GIB, ..GPU }, 6, 1 << 18, 12_544),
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
    fn what_does_not_fit_on_the_gpu_takes_main_memory() {
        assert_eq!(GPU.ram_bytes_and_gpu_permille(2 * GIB), (0, 87));
        assert_eq!(GPU.ram_bytes_and_gpu_permille(30 * GIB), (7 * GIB, 1000));
        assert_eq!(ModelMemoryBudget { gpu_bytes: 0, ..GPU }.ram_bytes_and_gpu_permille(5), (5, 0));
        let unified = ModelMemoryBudget { is_unified: true, ..GPU };
        assert_eq!(
            (unified.total_bytes(), unified.ram_bytes_and_gpu_permille(GIB)),
            (GPU.ram_bytes, (GIB, 0))
        );
    }
}

//! Derives per-model engine settings from the configuration, the GGUF header and available memory.

use std::path::PathBuf;

use bizra_backends::edge::built_in::BuiltInEngineSettings;
use bizra_backends::edge::llama_server::LlamaServerSettings;
use bizra_backends::edge::scanner::{EngineProcessPurpose, ScannedModel};
use bizra_backends::edge::state_store::HAS_MEMORY_TIER;
use bizra_config::{EdgeConfig, ModelSettings, SpeculativeDecoding, StoreConfig};
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::memory::ModelMemoryBudget;
use bizra_domain::inference::route::is_same_model;
use bizra_domain::inference::{KeepAlive, SamplingParams};
use bizra_engine::generate::GenerateLimits;
use bizra_engine::inspect::ModelHeaderInfo;
use bizra_gateway::{CacheLimits, Limits};
use bizra_models::tuning::SpeculativeDecodingAllowlist;

/// Maximum input length in tokens for embedding and rerank models in llama.cpp, whose memory use grows quadratically
/// with that length.
const ENCODER_CONTEXT_MAX: usize = 2048;

/// Immutable settings for all models that the node runs itself (the `edge` tier).
#[derive(Debug)]
pub(super) struct EdgeSettings {
    /// The configuration at startup. Per-model settings come with each [`ScannedModel`], since they can be reloaded.
    pub(super) config: EdgeConfig,
    /// Main memory for all loaded models, in bytes.
    pub(super) ram_bytes: u64,
    /// Main memory that was free at startup, in bytes.
    pub(super) available_bytes: u64,
    /// Settings of the store, which also bind the prompt cache.
    pub(super) store: StoreConfig,
    /// Maximum number of waiting requests.
    pub(super) queued_max: usize,
    /// Per-request limits of the built-in engine.
    pub(super) limits: GenerateLimits,
    /// Benchmark results that decide which models use speculative decoding. Read only at startup, because the mode of a
    /// running engine cannot be changed.
    pub(super) speculation_allowlist: SpeculativeDecodingAllowlist,
}

/// Returns the llama.cpp settings for a model, or `None` if the built-in engine runs it.
pub(super) fn llama_cpp_settings_for_model(model: &ScannedModel) -> Option<&LlamaServerSettings> {
    model.llama_settings.as_deref().filter(|_| model.purpose != EngineProcessPurpose::BuiltIn)
}

fn settings_apply_to_model(settings: &ModelSettings, scanned_model: &ScannedModel) -> bool {
    scanned_model
        .aliases
        .iter()
        .chain([&scanned_model.name])
        .any(|name| is_same_model(name, &settings.name))
}

/// Returns the settings of `model` in `config`, with its idle timeout filled in.
pub(super) fn model_settings(config: &EdgeConfig, model: &ScannedModel) -> ModelSettings {
    let entry = config.model_settings.iter().find(|it| settings_apply_to_model(it, model));
    let mut settings = entry.cloned().unwrap_or_default();
    settings.idle_seconds.get_or_insert(config.idle_seconds);
    settings
}

/// Returns the model's default keep-alive, which a request may override.
pub(super) fn default_keep_alive(model: &ScannedModel) -> KeepAlive {
    KeepAlive::from_seconds(model.overrides.idle_seconds.unwrap_or_default() as f64)
}

/// Returns the names in `model_settings` that match none of `models`.
pub(super) fn unmatched_model_settings_names<'c>(
    config: &'c EdgeConfig,
    models: &[ScannedModel],
) -> Vec<&'c str> {
    let overrides = config.model_settings.iter();
    overrides
        .filter(|it| !models.iter().any(|model| settings_apply_to_model(it, model)))
        .map(|it| it.name.as_str())
        .collect()
}

impl EdgeSettings {
    /// Returns the limits of the scheduler.
    pub(super) fn scheduler_limits(&self) -> Limits {
        let config = self.config.prompt_cache;
        let memory_bytes = match config.memory_bytes {
            _ if !config.enabled || !HAS_MEMORY_TIER => 0,
            0 => self.available_bytes / 2,
            bytes => bytes,
        };
        let days = match self.store.log_days_max {
            0 => config.days_max,
            days => days.min(config.days_max),
        };
        let cache = CacheLimits {
            memory_bytes,
            disk_bytes: if config.enabled && self.store.keep_answer_text {
                config.disk_bytes
            } else {
                0
            },
            written_bytes_per_day: config.written_bytes_per_day,
            age_ms: i64::from(days) * 86_400_000,
        };
        Limits { ram_bytes: self.ram_bytes, queued_max: self.queued_max, cache }
    }

    /// Returns the maximum number of concurrent requests: llama.cpp's number of slots if `server` is given, otherwise
    /// the configured `parallel` (at least 1).
    pub(super) fn concurrency_limit(&self, server: Option<&LlamaServerSettings>) -> usize {
        server.map_or(self.config.parallel.max(1), |server| server.parallel)
    }

    /// Returns `requested` with the model's sampling defaults filled in, or `None` if nothing changes.
    pub(super) fn apply_sampling_defaults(
        &self,
        model: &ScannedModel,
        requested: &SamplingParams,
    ) -> Option<SamplingParams> {
        let overrides = &model.overrides;
        let filled = SamplingParams {
            temperature: requested.temperature.or(overrides.temperature),
            top_k: requested.top_k.or(overrides.top_k),
            top_p: requested.top_p.or(overrides.top_p),
            min_p: requested.min_p.or(overrides.min_p),
            repeat_penalty: requested.repeat_penalty.or(overrides.repeat_penalty),
            presence_penalty: requested.presence_penalty.or(overrides.presence_penalty),
            ..requested.clone()
        };
        (filled != *requested).then_some(filled)
    }

    /// Returns llama.cpp's speculative decoding mode for a model; always off for vision models, where it is
    /// unsupported.
    pub(super) fn speculative_decoding_mode(&self, model: &ScannedModel) -> SpeculativeDecoding {
        let is_supported = model.purpose == EngineProcessPurpose::Main
            && model.projector.is_none()
            && model.supports(InferenceRequestKind::Chat);
        match llama_cpp_settings_for_model(model)
            .filter(|_| is_supported)
            .map_or(SpeculativeDecoding::None, |it| it.speculation)
        {
            SpeculativeDecoding::Auto => self.speculation_allowlist.mode_for(model),
            mode => mode,
        }
    }

    /// Whether llama.cpp and the built-in engine would give equivalent answers on the CPU, so that the faster one may
    /// be chosen. False for reasoning models, since only llama.cpp separates reasoning from the answer.
    pub(super) fn can_use_either_engine(&self, scanned_model: &ScannedModel) -> bool {
        let is_plain_chat_model = scanned_model.header.as_ref().is_ok_and(|it| {
            it.kind == InferenceRequestKind::Chat
                && it.needs_server.is_none()
                && it.no_chat_reason.is_none()
                && !it.supports_reasoning
        });
        let has_llama_cpp_overrides = {
            let it = &scanned_model.overrides;
            it.kv_cache_type.is_some() || !it.engine_args.is_empty()
        };
        is_plain_chat_model
            && !has_llama_cpp_overrides
            && self.speculative_decoding_mode(scanned_model) == SpeculativeDecoding::None
            && llama_cpp_settings_for_model(scanned_model)
                .is_some_and(|it| it.falls_back_to_built_in && it.gpu_bytes == 0)
    }

    /// Whether a request of `tokens` tokens (prompt and answer) fits the built-in engine's context window. Tokens
    /// beyond [`Self::context_tokens`] are not counted, since the model's usual engine could not hold them either.
    pub(super) fn fits_built_in_engine_context_window(
        &self,
        model: &ScannedModel,
        tokens: usize,
    ) -> bool {
        model.header.as_ref().is_ok_and(|header| {
            tokens.min(self.context_tokens(model, header))
                <= self.built_in_engine_settings(model, header, None).limits.context_tokens_max
        })
    }

    /// Returns the memory that a model may use. Encoders run on the CPU, and so does the built-in engine.
    pub(super) fn memory_budget(&self, model: &ScannedModel) -> ModelMemoryBudget {
        let is_encoder = model.header.as_ref().is_ok_and(|it| it.kind.is_embedding_or_rerank());
        let server = llama_cpp_settings_for_model(model).filter(|_| !is_encoder);
        ModelMemoryBudget::new(self.ram_bytes, server.map_or(0, |it| it.gpu_bytes))
    }

    /// Converts a size of the KV cache at two bytes per element to the model's number format in llama.cpp.
    fn kv_bytes(&self, model: &ScannedModel, f16_bytes: u64) -> u64 {
        let kv_cache_type = model.overrides.kv_cache_type;
        f16_bytes.saturating_mul(kv_cache_type.unwrap_or_default().name_and_block_bytes().1) / 64
    }

    /// Returns the bytes by which the KV cache grows with each token. That of the built-in engine is f32.
    pub(super) fn kv_bytes_per_token(&self, model: &ScannedModel, header: &ModelHeaderInfo) -> u64 {
        match llama_cpp_settings_for_model(model) {
            Some(_) => self.kv_bytes(model, header.kv_layout.bytes_per_token),
            None => header.kv_layout.bytes_per_token.saturating_mul(2),
        }
    }

    /// Returns the bytes that hardly depend on the context window of `context_tokens`: weights and sliding windows.
    fn fixed_bytes(
        &self,
        model: &ScannedModel,
        header: &ModelHeaderInfo,
        context_tokens: usize,
    ) -> u64 {
        let slots = llama_cpp_settings_for_model(model).map_or(0, |it| it.parallel);
        let windows = self.kv_bytes(model, header.kv_layout.window_bytes(slots, context_tokens));
        Self::weights_bytes(model, header).saturating_add(windows)
    }

    fn weights_bytes(scanned_model: &ScannedModel, header: &ModelHeaderInfo) -> u64 {
        header.weights_bytes
            + scanned_model
                .projector
                .as_ref()
                .filter(|_| llama_cpp_settings_for_model(scanned_model).is_some())
                .map_or(0, |it| it.bytes)
    }

    /// Returns the model's context window in tokens, which is an estimate where llama.cpp chooses it. It covers prompt
    /// and answer for a generative model, and one input text for an embedding or rerank model.
    pub(super) fn context_tokens(
        &self,
        scanned_model: &ScannedModel,
        header: &ModelHeaderInfo,
    ) -> usize {
        let context_tokens =
            match (scanned_model.overrides.context, llama_cpp_settings_for_model(scanned_model)) {
                (_, None) if header.kind.is_embedding_or_rerank() => header.context_length,
                (Some(tokens), _) => tokens,
                (None, None) => self.limits.context_tokens_max,
                (None, Some(_)) if header.kind.is_embedding_or_rerank() => ENCODER_CONTEXT_MAX,
                (None, Some(_)) => self.memory_budget(scanned_model).choose_context_length(
                    self.fixed_bytes(scanned_model, header, header.context_length),
                    self.kv_bytes_per_token(scanned_model, header),
                    header.context_length,
                ),
            };
        context_tokens.min(header.context_length)
    }

    /// Returns the memory use in bytes: the weights, plus the KV cache in llama.cpp.
    pub(super) fn loaded_model_memory_bytes(
        &self,
        model: &ScannedModel,
        header: &ModelHeaderInfo,
    ) -> u64 {
        let context =
            llama_cpp_settings_for_model(model).map_or(0, |_| self.context_tokens(model, header));
        let growing = self.kv_bytes_per_token(model, header).saturating_mul(context as u64);
        self.fixed_bytes(model, header, context).saturating_add(growing)
    }

    /// Returns what the model takes while it is loaded: bytes of main memory, and thousandths of the GPU.
    pub(super) fn ram_bytes_and_gpu_permille(&self, model: &ScannedModel) -> (u64, u64) {
        let bytes = model.header.as_ref().map_or(0, |it| self.loaded_model_memory_bytes(model, it));
        self.memory_budget(model).ram_bytes_and_gpu_permille(bytes)
    }

    /// Returns the `llama-server` launch settings for a model; `None` if llama.cpp does not run it.
    ///
    /// On a discrete GPU, llama.cpp measures which context window fits, unless one is configured. It offloads as many
    /// layers as fit beside that.
    pub(super) fn llama_server_settings(
        &self,
        model: &ScannedModel,
        header: &ModelHeaderInfo,
        state_dir: Option<PathBuf>,
    ) -> Option<LlamaServerSettings> {
        let (server, overrides) =
            (llama_cpp_settings_for_model(model)?, ModelSettings::clone(&model.overrides));
        let memory = self.memory_budget(model);
        let is_fitted = memory.gpu_bytes > 0 && !memory.is_unified && overrides.context.is_none();
        let context_min = memory.gpu_context_min(self.kv_bytes_per_token(model, header));
        Some(LlamaServerSettings {
            fitted_context_min: is_fitted.then(|| context_min.min(header.context_length)),
            has_plain_attention: header.kv_layout.is_plain,
            state_dir: state_dir.filter(|_| header.kind == InferenceRequestKind::Chat),
            context_tokens: self.context_tokens(model, header),
            projector: model.projector.as_ref().map(|projector| projector.path.clone()),
            speculation: self.speculative_decoding_mode(model),
            threads: overrides.threads.unwrap_or(server.threads),
            kv_cache_type: overrides.kv_cache_type.unwrap_or_default(),
            args: overrides.engine_args,
            request_kind: header.kind,
            has_template: header.has_template,
            ..server.clone()
        })
    }

    /// Returns the built-in engine's settings. The memory limit is twice the weights and KV caches (more than any
    /// observed use), plus 1 GiB for the binary itself.
    pub(super) fn built_in_engine_settings(
        &self,
        model: &ScannedModel,
        header: &ModelHeaderInfo,
        state_dir: Option<PathBuf>,
    ) -> BuiltInEngineSettings {
        let overrides = &model.overrides;
        let context_tokens_max = overrides.context.unwrap_or(self.limits.context_tokens_max);
        let context_tokens_max = context_tokens_max.min(header.context_length);
        let slots = self.concurrency_limit(model.llama_settings.as_deref());
        // The built-in engine's KV cache is f32, where llama.cpp uses f16, and a running request has a second copy of
        // its prompt. An encoder stores its weights as f32 too.
        let kv_cache_bytes = header
            .kv_layout
            .bytes_per_token
            .saturating_mul(4 * (context_tokens_max * slots) as u64);
        let weights = header
            .parameters
            .filter(|_| header.kind.is_embedding_or_rerank())
            .map_or(header.weights_bytes, |count| count.saturating_mul(4));
        BuiltInEngineSettings {
            memory_bytes: weights
                .saturating_add(kv_cache_bytes)
                .saturating_mul(2)
                .saturating_add(1 << 30),
            limits: GenerateLimits { context_tokens_max, ..self.limits },
            threads: overrides.threads,
            is_encoder: header.kind.is_embedding_or_rerank(),
            slots,
            state_dir,
        }
    }
}

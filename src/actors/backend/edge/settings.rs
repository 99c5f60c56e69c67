//! Derives per-model engine settings from the configuration, the GGUF header and available memory.

use bizra_backends::edge::built_in::BuiltInEngineSettings;
use bizra_backends::edge::llama_server::LlamaServerSettings;
use bizra_backends::edge::scanner::{EngineProcessPurpose, ScannedModel};
use bizra_backends::models::tuning::SpeculativeDecodingAllowlist;
use bizra_config::{EdgeConfig, ModelSettings, SpeculativeDecoding};
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::memory::ModelMemoryBudget;
use bizra_domain::inference::route::is_same_model;
use bizra_domain::inference::{KeepAlive, SamplingParams};
use bizra_engine::generate::GenerateLimits;
use bizra_engine::inspect::ModelHeaderInfo;

/// Maximum input length in tokens for embedding and rerank models in llama.cpp, whose memory use grows quadratically
/// with that length.
const ENCODER_CONTEXT_MAX: usize = 2048;

/// Immutable settings for all models that the node runs itself (the `edge` tier).
#[derive(Debug)]
pub(super) struct EdgeSettings {
    pub(super) config: EdgeConfig,
    /// Main memory for all loaded models, in bytes.
    pub(super) ram_bytes: u64,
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

impl EdgeSettings {
    fn overrides_for(&self, scanned_model: &ScannedModel) -> Option<&ModelSettings> {
        self.config.model_settings.iter().find(|it| settings_apply_to_model(it, scanned_model))
    }

    /// Returns the names in `model_settings` that match none of `models`.
    pub(super) fn unmatched_model_settings_names(&self, models: &[ScannedModel]) -> Vec<&str> {
        let overrides = self.config.model_settings.iter();
        overrides
            .filter(|it| !models.iter().any(|model| settings_apply_to_model(it, model)))
            .map(|it| it.name.as_str())
            .collect()
    }

    /// Returns the maximum number of concurrent requests: llama.cpp's number of slots if `server` is given, otherwise
    /// the configured `parallel` (at least 1).
    pub(super) fn concurrency_limit(&self, server: Option<&LlamaServerSettings>) -> usize {
        server.map_or(self.config.parallel.max(1), |server| server.parallel)
    }

    /// Returns the model's default keep-alive, which a request may override.
    pub(super) fn keep_alive(&self, model: &ScannedModel) -> KeepAlive {
        KeepAlive::from_seconds(
            self.overrides_for(model)
                .and_then(|it| it.idle_seconds)
                .unwrap_or(self.config.idle_seconds) as f64,
        )
    }

    /// Returns `requested` with the model's sampling defaults filled in, or `None` if nothing changes.
    pub(super) fn apply_sampling_defaults(
        &self,
        model: &ScannedModel,
        requested: &SamplingParams,
    ) -> Option<SamplingParams> {
        let overrides = self.overrides_for(model)?;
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
        let has_llama_cpp_overrides = self
            .overrides_for(scanned_model)
            .is_some_and(|it| it.kv_cache_type.is_some() || !it.engine_args.is_empty());
        // Both engines must fit in memory, or they would evict each other.
        let built_in_model =
            ScannedModel { purpose: EngineProcessPurpose::BuiltIn, ..scanned_model.clone() };
        let both_fit = self
            .budgeted_ram_bytes(scanned_model)
            .saturating_add(self.budgeted_ram_bytes(&built_in_model))
            <= self.ram_bytes;
        is_plain_chat_model
            && !has_llama_cpp_overrides
            && both_fit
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
                <= self.built_in_engine_settings(model, header).limits.context_tokens_max
        })
    }

    pub(super) fn memory_budget(&self, model: &ScannedModel) -> ModelMemoryBudget {
        ModelMemoryBudget::new(
            self.ram_bytes,
            llama_cpp_settings_for_model(model).map_or(0, |it| it.gpu_bytes),
        )
    }

    fn kv_bytes_per_token(&self, scanned_model: &ScannedModel, header: &ModelHeaderInfo) -> u64 {
        let (_, block_bytes) = self
            .overrides_for(scanned_model)
            .and_then(|it| it.kv_cache_type)
            .unwrap_or_default()
            .name_and_block_bytes();
        header.kv_bytes_per_token.saturating_mul(block_bytes) / 64
    }

    fn weights_bytes(scanned_model: &ScannedModel, header: &ModelHeaderInfo) -> u64 {
        header.weights_bytes
            + scanned_model
                .projector
                .as_ref()
                .filter(|_| llama_cpp_settings_for_model(scanned_model).is_some())
                .map_or(0, |it| it.bytes)
    }

    /// Returns the model's context window in tokens. It covers prompt and answer for a generative model, and one input
    /// text for an embedding or rerank model.
    pub(super) fn context_tokens(
        &self,
        scanned_model: &ScannedModel,
        header: &ModelHeaderInfo,
    ) -> usize {
        let context_tokens = match (
            self.overrides_for(scanned_model).and_then(|it| it.context),
            llama_cpp_settings_for_model(scanned_model),
        ) {
            (_, None) if header.kind.is_embedding_or_rerank() => header.context_length,
            (Some(tokens), _) => tokens,
            (None, None) => self.limits.context_tokens_max,
            (None, Some(_)) if header.kind.is_embedding_or_rerank() => ENCODER_CONTEXT_MAX,
            (None, Some(_)) => self.memory_budget(scanned_model).choose_context_length(
                Self::weights_bytes(scanned_model, header),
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
        let context = llama_cpp_settings_for_model(model)
            .map_or(0, |_| self.context_tokens(model, header)) as u64;
        Self::weights_bytes(model, header)
            .saturating_add(context.saturating_mul(self.kv_bytes_per_token(model, header)))
    }

    /// Returns the bytes of main memory that the model counts against the budget [`Self::ram_bytes`].
    pub(super) fn budgeted_ram_bytes(&self, scanned_model: &ScannedModel) -> u64 {
        scanned_model.header.as_ref().map_or(0, |header| {
            self.memory_budget(scanned_model)
                .bytes_counted_against_budget(self.loaded_model_memory_bytes(scanned_model, header))
        })
    }

    /// Returns the `llama-server` launch settings for a model; `None` if llama.cpp does not run it.
    ///
    /// llama.cpp offloads as many layers to the GPU as fit beside the context window chosen here.
    pub(super) fn llama_server_settings(
        &self,
        model: &ScannedModel,
        header: &ModelHeaderInfo,
    ) -> Option<LlamaServerSettings> {
        let (server, overrides) = (
            llama_cpp_settings_for_model(model)?,
            self.overrides_for(model).cloned().unwrap_or_default(),
        );
        Some(LlamaServerSettings {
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
    ) -> BuiltInEngineSettings {
        let overrides = self.overrides_for(model);
        let context_tokens_max =
            overrides.and_then(|it| it.context).unwrap_or(self.limits.context_tokens_max);
        let tokens = header.context_length.min(context_tokens_max)
            * self.concurrency_limit(model.llama_settings.as_deref());
        // The built-in engine's KV cache is f32, where llama.cpp uses f16. An encoder stores its weights as f32 too.
        let kv_cache_bytes =
            (tokens as u64).saturating_mul(header.kv_bytes_per_token).saturating_mul(2);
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
            threads: overrides.and_then(|it| it.threads),
            is_encoder: header.kind.is_embedding_or_rerank(),
        }
    }
}

//! Derives per-model engine settings from the configuration, the GGUF header and available memory.

use bizra_backends::edge::built_in::BuiltInEngineSettings;
use bizra_backends::edge::catalogue::{EngineProcessPurpose, ScannedModel};
use bizra_backends::edge::llama_server::LlamaServerSettings;
use bizra_backends::models::tuning::SpeculativeDecodingAllowlist;
use bizra_config::{EdgeConfig, ModelSettings, SpeculativeDecoding};
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::memory::ModelMemoryBudget;
use bizra_domain::inference::route::is_same_model;
use bizra_domain::inference::{KeepAlive, SamplingParams};
use bizra_engine::generate::GenerateLimits;
use bizra_engine::peek::ModelHeaderInfo;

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
    pub(super) tuning: SpeculativeDecodingAllowlist,
}

/// Returns the llama.cpp settings for a model, or `None` if the built-in engine runs it.
pub(super) fn llama_cpp_settings_for_model(model: &ScannedModel) -> Option<&LlamaServerSettings> {
    model.server.as_deref().filter(|_| model.role != EngineProcessPurpose::BuiltIn)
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
        let all = self.config.model_settings.iter();
        all.filter(|it| !models.iter().any(|seen| settings_apply_to_model(it, seen)))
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
        let own = self.overrides_for(model)?;
        let filled = SamplingParams {
            temperature: requested.temperature.or(own.temperature),
            top_k: requested.top_k.or(own.top_k),
            top_p: requested.top_p.or(own.top_p),
            min_p: requested.min_p.or(own.min_p),
            repeat_penalty: requested.repeat_penalty.or(own.repeat_penalty),
            presence_penalty: requested.presence_penalty.or(own.presence_penalty),
            ..requested.clone()
        };
        (filled != *requested).then_some(filled)
    }

    /// Returns llama.cpp's speculative decoding mode for a model; always off for vision models, where it is
    /// unsupported.
    pub(super) fn speculative_decoding_mode(&self, model: &ScannedModel) -> SpeculativeDecoding {
        let can = model.role == EngineProcessPurpose::Main
            && model.projector.is_none()
            && model.supports(InferenceRequestKind::Chat);
        match llama_cpp_settings_for_model(model)
            .filter(|_| can)
            .map_or(SpeculativeDecoding::None, |it| it.speculation)
        {
            SpeculativeDecoding::Auto => self.tuning.mode_for(model),
            chosen => chosen,
        }
    }

    /// Whether llama.cpp and the built-in engine would give equivalent answers on the CPU, so that the faster one may
    /// be chosen. False for reasoning models, since only llama.cpp separates reasoning from the answer.
    pub(super) fn can_use_built_in_engine_or_llama_cpp(
        &self,
        scanned_model: &ScannedModel,
    ) -> bool {
        let is_plain = scanned_model.header.as_ref().is_ok_and(|it| {
            it.form == InferenceRequestKind::Chat
                && it.needs_server.is_none()
                && it.no_chat.is_none()
                && !it.reasons
        });
        let is_tuned = self
            .overrides_for(scanned_model)
            .is_some_and(|it| it.kv_cache_type.is_some() || !it.engine_args.is_empty());
        // Otherwise the engines would evict each other.
        let own = ScannedModel { role: EngineProcessPurpose::BuiltIn, ..scanned_model.clone() };
        let both_fit =
            self.budgeted_ram_bytes(scanned_model).saturating_add(self.budgeted_ram_bytes(&own))
                <= self.ram_bytes;
        is_plain
            && !is_tuned
            && both_fit
            && self.speculative_decoding_mode(scanned_model) == SpeculativeDecoding::None
            && llama_cpp_settings_for_model(scanned_model)
                .is_some_and(|it| it.is_optional && it.gpu_bytes == 0)
    }

    /// Whether a request of `tokens` tokens (prompt and answer) fits the built-in engine's context window. Tokens
    /// beyond [`Self::context_tokens`] are not counted, since the model's usual engine could not hold them either.
    pub(super) fn fits_built_in_engine_context_window(
        &self,
        model: &ScannedModel,
        tokens: usize,
    ) -> bool {
        model.header.as_ref().is_ok_and(|peek| {
            tokens.min(self.context_tokens(model, peek))
                <= self.built_in_engine_settings(model, peek).limits.context_tokens_max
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
        header.token_bytes.saturating_mul(block_bytes) / 64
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
        let chosen = match (
            self.overrides_for(scanned_model).and_then(|it| it.context),
            llama_cpp_settings_for_model(scanned_model),
        ) {
            (_, None) if header.form.is_embedding_or_rerank() => header.context_length,
            (Some(tokens), _) => tokens,
            (None, None) => self.limits.context_tokens_max,
            (None, Some(_)) if header.form.is_embedding_or_rerank() => ENCODER_CONTEXT_MAX,
            (None, Some(_)) => self.memory_budget(scanned_model).choose_context_length(
                Self::weights_bytes(scanned_model, header),
                self.kv_bytes_per_token(scanned_model, header),
                header.context_length,
            ),
        };
        chosen.min(header.context_length)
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
        scanned_model.header.as_ref().map_or(0, |peek| {
            self.memory_budget(scanned_model)
                .bytes_counted_against_budget(self.loaded_model_memory_bytes(scanned_model, peek))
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
        let (server, own) = (
            llama_cpp_settings_for_model(model)?,
            self.overrides_for(model).cloned().unwrap_or_default(),
        );
        Some(LlamaServerSettings {
            context_tokens: self.context_tokens(model, header),
            projector: model.projector.as_ref().map(|projector| projector.path.clone()),
            speculation: self.speculative_decoding_mode(model),
            threads: own.threads.unwrap_or(server.threads),
            kv_cache_type: own.kv_cache_type.unwrap_or_default(),
            args: own.engine_args,
            form: header.form,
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
        let own = self.overrides_for(model);
        let context_tokens_max =
            own.and_then(|it| it.context).unwrap_or(self.limits.context_tokens_max);
        let tokens = header.context_length.min(context_tokens_max)
            * self.concurrency_limit(model.server.as_deref());
        // Its KV cache is f32, where llama.cpp uses f16. An encoder stores its weights as f32 too.
        let sessions = (tokens as u64).saturating_mul(header.token_bytes).saturating_mul(2);
        let weights = header
            .parameters
            .filter(|_| header.form.is_embedding_or_rerank())
            .map_or(header.weights_bytes, |count| count.saturating_mul(4));
        BuiltInEngineSettings {
            memory_bytes: weights
                .saturating_add(sessions)
                .saturating_mul(2)
                .saturating_add(1 << 30),
            limits: GenerateLimits { context_tokens_max, ..self.limits },
            threads: own.and_then(|it| it.threads),
            is_encoder: header.form.is_embedding_or_rerank(),
        }
    }
}

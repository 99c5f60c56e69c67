//! Transformer weights and forward pass.
//!
//! Decoder-only, with rotary position embeddings (RoPE; Su et al., 2021), grouped-query attention (Ainslie et al.,
//! 2023), RMSNorm and SwiGLU, as shared by the llama, qwen2 and qwen3 architectures. They differ in biases, query and
//! key normalization, and RoPE type.
//!
//! Prefill uses candle's operations on many tokens at once. Decoding processes one token at a time, where dispatching
//! those operations to threads would cost more than computing them, so it uses [`bizra_kernels`].

use std::sync::Arc;

use bizra_kernels::{rms_norm as norm_one, single_query_attention, swiglu};
use candle_core::quantized::QTensor;
use candle_core::{DType, Device, Storage, Tensor};
use candle_nn::ops::{rms_norm, silu, softmax_last_dim};
use candle_nn::rotary_emb::{rope, rope_i};

use crate::projection::{LinearLayer, apply_linear_layers_to_token};
use crate::session::ForwardPassError;
use crate::threads::parallel_for_each;

/// RoPE variant: the pairs of a head's dimensions that are rotated together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RopeType {
    /// Adjacent dimensions `(2i, 2i + 1)`, as llama weights are stored in GGUF (llama.cpp's `NORM`).
    Interleaved,
    /// Dimensions `(i, i + head_dim / 2)` (llama.cpp's `NEOX`).
    NeoX,
}

/// Hyperparameters of a decoder-only transformer.
#[derive(Clone, Debug, PartialEq)]
pub struct Hyperparameters {
    /// Hidden size (llama.cpp's `n_embd`).
    pub hidden_size: usize,
    /// Inner size of the feed-forward layers (`n_ff`).
    pub intermediate_size: usize,
    /// Number of layers (`n_layer`).
    pub layer_count: usize,
    /// Number of query heads (`n_head`).
    pub heads: usize,
    /// Number of key-value heads (`n_head_kv`); divides `heads`.
    pub kv_heads: usize,
    /// Dimension of one attention head (`n_embd_head`); even.
    pub head_dim: usize,
    /// Epsilon of RMSNorm.
    pub epsilon: f32,
    /// RoPE frequency of each dimension pair, in radians per position. Shape: `[head_dim / 2]`.
    pub rope_frequencies: Vec<f64>,
    /// RoPE variant.
    pub rope_type: RopeType,
    /// Training context length in tokens (`n_ctx_train`), capped at the sliding window if there is one.
    pub context_length: usize,
}

/// Weights of one transformer layer.
#[derive(Debug)]
pub(super) struct TransformerLayer {
    pub(super) attention_norm: Tensor,
    pub(super) query: LinearLayer,
    pub(super) key: LinearLayer,
    pub(super) value: LinearLayer,
    pub(super) output: LinearLayer,
    pub(super) query_norm: Option<Tensor>,
    pub(super) key_norm: Option<Tensor>,
    pub(super) feed_forward_norm: Tensor,
    pub(super) gate: LinearLayer,
    pub(super) up: LinearLayer,
    pub(super) down: LinearLayer,
}

/// Number of tokens passed through the output layer (LM head) at a time, when logits are needed for every token.
const LOGITS_BATCH_TOKENS: usize = 32;

/// Weights of a decoder-only transformer, immutable and shared by all sessions.
#[derive(Debug)]
pub struct Transformer {
    pub(super) hyperparameters: Hyperparameters,
    /// Token embeddings. Shape: `[vocab_size, hidden_size]`.
    pub(super) embeddings: Arc<QTensor>,
    pub(super) layers: Vec<TransformerLayer>,
    /// Weight of the final RMSNorm. Shape: `[hidden_size]`.
    pub(super) norm: Tensor,
    /// LM head. Shape: `[vocab_size, hidden_size]`.
    pub(super) output: LinearLayer,
}

/// Forward pass state of one sequence: its KV cache and RoPE tables.
#[derive(Debug)]
pub(super) struct SequenceState<'m> {
    transformer: &'m Transformer,
    /// Key cache, one `[kv_heads, capacity, head_dim]` tensor per layer. `values` has the same layout.
    keys: Vec<Tensor>,
    values: Vec<Tensor>,
    /// RoPE cosines, `[capacity, head_dim / 2]`. `sin` has the same shape.
    cos: Tensor,
    sin: Tensor,
    /// Number of tokens in the KV cache.
    pub(super) length: usize,
}

impl<'m> SequenceState<'m> {
    /// Allocates an `f32` KV cache and RoPE tables for `capacity` tokens.
    pub(super) fn new(
        transformer: &'m Transformer,
        capacity: usize,
    ) -> Result<Self, ForwardPassError> {
        let hparams = &transformer.hyperparameters;
        // Probe the allocation first: a failed tensor allocation would abort the process.
        let cache_dims = [2, hparams.layer_count, hparams.kv_heads, hparams.head_dim, capacity];
        let bytes = cache_dims.into_iter().fold(size_of::<f32>(), usize::saturating_mul);
        if Vec::<u8>::new().try_reserve_exact(bytes).is_err() {
            return Err(ForwardPassError::OutOfMemory { bytes });
        }
        let allocate_cache = || {
            let dimensions = (hparams.kv_heads, capacity, hparams.head_dim);
            (0..hparams.layer_count)
                .map(|_| Tensor::zeros(dimensions, DType::F32, &Device::Cpu))
                .collect::<candle_core::Result<Vec<_>>>()
        };
        let (keys, values) = (allocate_cache()?, allocate_cache()?);
        // Compute angles in f64, because f32 loses phase precision at large positions.
        let angle = |i: usize| {
            (i / hparams.rope_frequencies.len()) as f64
                * hparams.rope_frequencies[i % hparams.rope_frequencies.len()]
        };
        let angles = || (0..capacity * hparams.rope_frequencies.len()).map(angle);
        let build_table = |trig_fn: fn(f64) -> f64| {
            let values: Vec<f32> = angles().map(|angle| trig_fn(angle) as f32).collect();
            Tensor::from_vec(values, (capacity, hparams.rope_frequencies.len()), &Device::Cpu)
        };
        let (cos, sin) = (build_table(f64::cos)?, build_table(f64::sin)?);
        Ok(Self { transformer, keys, values, cos, sin, length: 0 })
    }

    /// Runs the forward pass for [`InferenceSession::forward`](crate::session::InferenceSession::forward). The caller
    /// has checked that the tokens fit in the KV cache.
    pub(super) fn forward(
        &mut self,
        tokens: &[u32],
        chunk_tokens: usize,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<Vec<f32>, ForwardPassError> {
        if let [token] = tokens {
            return self.forward_single_token(*token, should_stop);
        }
        let mut last = None;
        for chunk in tokens.chunks(chunk_tokens.max(1)) {
            last = Some(self.forward_chunk(chunk, should_stop)?);
        }
        let transformer = self.transformer;
        let last = last.ok_or(ForwardPassError::Empty)?;
        let x = last.narrow(0, last.dim(0)? - 1, 1)?.contiguous()?;
        let x = rms_norm(&x, &transformer.norm, transformer.hyperparameters.epsilon)?;
        Ok(transformer.output.forward(&x)?.flatten_all()?.to_vec1()?)
    }

    /// Returns the keys and values of the last `tokens` tokens, `[2, layers, kv_heads, tokens, head_dim]`.
    pub(super) fn export_last(&self, tokens: usize) -> candle_core::Result<Vec<f32>> {
        let mut values = Vec::new();
        for cache in self.keys.iter().chain(&self.values) {
            let last = cache.narrow(1, self.length.saturating_sub(tokens), tokens)?;
            values.extend(last.flatten_all()?.to_vec1::<f32>()?);
        }
        Ok(values)
    }

    /// Appends `tokens` tokens whose keys and values [`Self::export_last`] returned at the same position.
    pub(super) fn import(&mut self, tokens: usize, values: &[f32]) -> candle_core::Result<()> {
        let Hyperparameters { layer_count, kv_heads, head_dim, .. } =
            self.transformer.hyperparameters;
        let layer_len = kv_heads * tokens * head_dim;
        if layer_len == 0 || values.len() != 2 * layer_count * layer_len {
            candle_core::bail!("the saved KV cache is of another model");
        }
        for (cache, layer) in self.keys.iter().chain(&self.values).zip(values.chunks(layer_len)) {
            let layer = Tensor::from_slice(layer, (kv_heads, tokens, head_dim), &Device::Cpu)?;
            cache.slice_set(&layer, 1, self.length)?;
        }
        self.length += tokens;
        Ok(())
    }

    /// Runs one decode step for `token`, and returns the logits, `[vocab_size]`.
    fn forward_single_token(
        &mut self,
        token: u32,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<Vec<f32>, ForwardPassError> {
        let transformer = self.transformer;
        let epsilon = transformer.hyperparameters.epsilon;
        let ids = Tensor::new(&[token], &Device::Cpu)?;
        let mut x: Vec<f32> = transformer.embeddings.embedding(&ids)?.flatten_all()?.to_vec1()?;
        let current_row = |table: &Tensor| table.get(self.length)?.to_vec1::<f32>();
        let rope_cos_sin = (current_row(&self.cos)?, current_row(&self.sin)?);
        let add = |x: &mut [f32], y: &[f32]| x.iter_mut().zip(y).for_each(|(x, y)| *x += y);
        for (index, layer) in transformer.layers.iter().enumerate() {
            if should_stop() {
                return Err(ForwardPassError::Cancelled);
            }
            let y = norm_one(&x, &layer.attention_norm.to_vec1::<f32>()?, epsilon);
            add(&mut x, &self.single_token_attention(index, layer, &y, &rope_cos_sin)?);
            let y = norm_one(&x, &layer.feed_forward_norm.to_vec1::<f32>()?, epsilon);
            let [gate, up] = apply_linear_layers_to_token([&layer.gate, &layer.up], &y)?;
            let [y] = apply_linear_layers_to_token([&layer.down], &swiglu(&gate, &up))?;
            add(&mut x, &y);
        }
        self.length += 1;
        let x = norm_one(&x, &transformer.norm.to_vec1::<f32>()?, epsilon);
        let [logits] = apply_linear_layers_to_token([&transformer.output], &x)?;
        Ok(logits)
    }

    /// Computes self-attention for one new token and appends it to the KV cache of layer `layer_index`. Input and
    /// output: `[hidden_size]`.
    fn single_token_attention(
        &self,
        layer_index: usize,
        layer: &TransformerLayer,
        x: &[f32],
        rope_cos_sin: &(Vec<f32>, Vec<f32>),
    ) -> candle_core::Result<Vec<f32>> {
        let Hyperparameters { heads, kv_heads, head_dim, .. } = self.transformer.hyperparameters;
        let [mut query, mut key, value] =
            apply_linear_layers_to_token([&layer.query, &layer.key, &layer.value], x)?;
        self.apply_rope_to_token(&mut query, layer.query_norm.as_ref(), rope_cos_sin)?;
        self.apply_rope_to_token(&mut key, layer.key_norm.as_ref(), rope_cos_sin)?;
        for (entry, cache) in [(key, &self.keys[layer_index]), (value, &self.values[layer_index])] {
            let entry = Tensor::from_vec(entry, (kv_heads, 1, head_dim), &Device::Cpu)?;
            cache.slice_set(&entry, 1, self.length)?;
        }

        let (keys, layout) = self.keys[layer_index].storage_and_layout();
        let (values, _) = self.values[layer_index].storage_and_layout();
        let (Storage::Cpu(keys), Storage::Cpu(values)) = (&*keys, &*values) else {
            candle_core::bail!("the KV cache is not in CPU memory");
        };
        let (keys, values) = (keys.as_slice::<f32>()?, values.as_slice::<f32>()?);
        // `stride` separates the KV heads; only the first `used` values of each are filled.
        let (stride, used) = (layout.stride()[0], (self.length + 1) * head_dim);
        let mut attended = vec![0.0; heads * head_dim];
        let head_slices = query.chunks(head_dim).zip(attended.chunks_mut(head_dim)).enumerate();
        parallel_for_each(head_slices, |(head, (query, out))| {
            let start = head / (heads / kv_heads) * stride;
            let filled = start..start + used;
            single_query_attention(query, &keys[filled.clone()], &values[filled], out);
        });
        let [output] = apply_linear_layers_to_token([&layer.output], &attended)?;
        Ok(output)
    }

    /// Applies `norm`, if any, and RoPE in place to each head of one token, `[heads * head_dim]`.
    fn apply_rope_to_token(
        &self,
        x: &mut [f32],
        norm: Option<&Tensor>,
        (cos, sin): &(Vec<f32>, Vec<f32>),
    ) -> candle_core::Result<()> {
        let hparams = &self.transformer.hyperparameters;
        let norm = norm.map(Tensor::to_vec1::<f32>).transpose()?;
        for head in x.chunks_mut(hparams.head_dim) {
            if let Some(norm) = &norm {
                head.copy_from_slice(&norm_one(head, norm, hparams.epsilon));
            }
            for (pair, (cos, sin)) in cos.iter().zip(sin).enumerate() {
                let (a, b) = match hparams.rope_type {
                    RopeType::Interleaved => (2 * pair, 2 * pair + 1),
                    RopeType::NeoX => (pair, pair + hparams.head_dim / 2),
                };
                (head[a], head[b]) = (head[a] * cos - head[b] * sin, head[a] * sin + head[b] * cos);
            }
        }
        Ok(())
    }

    /// Runs the forward pass over `tokens`, calling `on_logits` with the `[vocab_size]` logits of each position. The
    /// caller has checked the capacity.
    pub(super) fn forward_all_logits(
        &mut self,
        tokens: &[u32],
        chunk_tokens: usize,
        should_stop: &dyn Fn() -> bool,
        on_logits: &mut dyn FnMut(&[f32]),
    ) -> Result<(), ForwardPassError> {
        let transformer = self.transformer;
        for chunk in tokens.chunks(chunk_tokens.max(1)) {
            let x = self.forward_chunk(chunk, should_stop)?;
            let x = rms_norm(&x, &transformer.norm, transformer.hyperparameters.epsilon)?;
            // Batched, because each position has up to 256 Ki logits.
            for start in (0..chunk.len()).step_by(LOGITS_BATCH_TOKENS) {
                let batch = x.narrow(0, start, LOGITS_BATCH_TOKENS.min(chunk.len() - start))?;
                let logits = transformer.output.forward(&batch.contiguous()?)?;
                logits.to_vec2::<f32>()?.iter().for_each(|logits| on_logits(logits));
            }
        }
        Ok(())
    }

    /// Runs all layers over `tokens`, and returns the hidden states before the final norm, `[tokens, hidden_size]`.
    fn forward_chunk(
        &mut self,
        tokens: &[u32],
        should_stop: &dyn Fn() -> bool,
    ) -> Result<Tensor, ForwardPassError> {
        let transformer = self.transformer;
        let ids = Tensor::new(tokens, &Device::Cpu)?;
        let mut x = transformer.embeddings.embedding(&ids)?;
        let mask = self.causal_mask(tokens.len())?;
        for (index, layer) in transformer.layers.iter().enumerate() {
            if should_stop() {
                return Err(ForwardPassError::Cancelled);
            }
            let y = rms_norm(&x, &layer.attention_norm, transformer.hyperparameters.epsilon)?;
            x = (x + self.attention(index, layer, &y, mask.as_ref())?)?;
            let y = rms_norm(&x, &layer.feed_forward_norm, transformer.hyperparameters.epsilon)?;
            let y = (silu(&layer.gate.forward(&y)?)? * layer.up.forward(&y)?)?;
            x = (x + layer.down.forward(&y)?)?;
        }
        self.length += tokens.len();
        Ok(x)
    }

    /// Builds the causal mask for `new_tokens` tokens: `[new, cached + new]`, with values 0 or negative infinity. A
    /// single token needs none.
    fn causal_mask(&self, new_tokens: usize) -> candle_core::Result<Option<Tensor>> {
        if new_tokens == 1 {
            return Ok(None);
        }
        let total_tokens = self.length + new_tokens;
        let mask_value = |i: usize| {
            if i % total_tokens <= self.length + i / total_tokens { 0.0 } else { f32::NEG_INFINITY }
        };
        Tensor::from_vec(
            (0..new_tokens * total_tokens).map(mask_value).collect(),
            (new_tokens, total_tokens),
            &Device::Cpu,
        )
        .map(Some)
    }

    /// Computes self-attention for the new tokens and appends them to the KV cache of layer `layer_index`. Input and
    /// output: `[new, hidden_size]`.
    fn attention(
        &mut self,
        layer_index: usize,
        layer: &TransformerLayer,
        x: &Tensor,
        mask: Option<&Tensor>,
    ) -> candle_core::Result<Tensor> {
        let Hyperparameters { heads, kv_heads, head_dim, .. } = self.transformer.hyperparameters;
        let new_tokens = x.dim(0)?;
        let query =
            self.split_heads_with_rope(layer.query.forward(x)?, heads, layer.query_norm.as_ref())?;
        let key =
            self.split_heads_with_rope(layer.key.forward(x)?, kv_heads, layer.key_norm.as_ref())?;
        let value = split_heads(&layer.value.forward(x)?, kv_heads)?;
        self.keys[layer_index].slice_set(&key, 1, self.length)?;
        self.values[layer_index].slice_set(&value, 1, self.length)?;

        let total_tokens = self.length + new_tokens;
        let keys = self.keys[layer_index].narrow(1, 0, total_tokens)?;
        let values = self.values[layer_index].narrow(1, 0, total_tokens)?;
        // Query heads that share a KV head are adjacent, so they become rows of one matrix and the keys need not be
        // repeated.
        let rows = heads / kv_heads * new_tokens;
        let query = (query * (1.0 / (head_dim as f64).sqrt()))?;
        let query = query.reshape((kv_heads, rows, head_dim))?;
        let mut scores = query.matmul(&keys.transpose(1, 2)?)?;
        if let Some(mask) = mask {
            scores = scores.reshape((heads, new_tokens, total_tokens))?.broadcast_add(mask)?;
            scores = scores.reshape((kv_heads, rows, total_tokens))?;
        }
        let attended = softmax_last_dim(&scores)?.matmul(&values)?;
        let attended = attended.reshape((heads, new_tokens, head_dim))?.transpose(0, 1)?;
        layer.output.forward(&attended.reshape((new_tokens, heads * head_dim))?)
    }

    /// Reshapes `[new, heads * head_dim]` to `[heads, new, head_dim]`, then applies `norm`, if any, and RoPE.
    fn split_heads_with_rope(
        &self,
        x: Tensor,
        heads: usize,
        norm: Option<&Tensor>,
    ) -> candle_core::Result<Tensor> {
        let hparams = &self.transformer.hyperparameters;
        let mut x = split_heads(&x, heads)?;
        if let Some(norm) = norm {
            x = rms_norm(&x, norm, hparams.epsilon)?;
        }
        let new_tokens = x.dim(1)?;
        let (cos, sin) = (
            self.cos.narrow(0, self.length, new_tokens)?,
            self.sin.narrow(0, self.length, new_tokens)?,
        );
        let apply_rope = match hparams.rope_type {
            RopeType::Interleaved => rope_i,
            RopeType::NeoX => rope,
        };
        apply_rope(&x.unsqueeze(0)?, &cos, &sin)?.squeeze(0)
    }
}

/// Reshapes `[new, heads * head_dim]` to `[heads, new, head_dim]`.
fn split_heads(x: &Tensor, heads: usize) -> candle_core::Result<Tensor> {
    let (new_tokens, width) = x.dims2()?;
    x.reshape((new_tokens, heads, width / heads))?.transpose(0, 1)?.contiguous()
}

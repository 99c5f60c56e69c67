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
    pub blocks: usize,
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
    pub(super) shape: Hyperparameters,
    /// Token embeddings. Shape: `[vocab_size, hidden_size]`.
    pub(super) embeddings: Arc<QTensor>,
    pub(super) blocks: Vec<TransformerLayer>,
    /// Weight of the final RMSNorm. Shape: `[hidden_size]`.
    pub(super) norm: Tensor,
    /// LM head. Shape: `[vocab_size, hidden_size]`.
    pub(super) output: LinearLayer,
}

/// Forward pass state of one sequence: its KV cache and RoPE tables.
#[derive(Debug)]
pub(super) struct SequenceForwardPassState<'m> {
    network: &'m Transformer,
    /// Key cache, one `[kv_heads, capacity, head_dim]` tensor per layer. `values` has the same layout.
    keys: Vec<Tensor>,
    values: Vec<Tensor>,
    /// RoPE cosines, `[capacity, head_dim / 2]`. `sin` has the same shape.
    cos: Tensor,
    sin: Tensor,
    /// Number of tokens in the KV cache.
    pub(super) length: usize,
}

impl<'m> SequenceForwardPassState<'m> {
    /// Allocates an `f32` KV cache and RoPE tables for `capacity` tokens.
    pub(super) fn new(network: &'m Transformer, capacity: usize) -> Result<Self, ForwardPassError> {
        let shape = &network.shape;
        // Probe the allocation first: a failed tensor allocation would abort the process.
        let numbers = [2, shape.blocks, shape.kv_heads, shape.head_dim, capacity];
        let bytes = numbers.into_iter().fold(size_of::<f32>(), usize::saturating_mul);
        if Vec::<u8>::new().try_reserve_exact(bytes).is_err() {
            return Err(ForwardPassError::OutOfMemory { bytes });
        }
        let memory = || {
            let dimensions = (shape.kv_heads, capacity, shape.head_dim);
            (0..shape.blocks)
                .map(|_| Tensor::zeros(dimensions, DType::F32, &Device::Cpu))
                .collect::<candle_core::Result<Vec<_>>>()
        };
        let (keys, values) = (memory()?, memory()?);
        // Compute angles in f64, because f32 loses phase precision at large positions.
        let angle = |i: usize| {
            (i / shape.rope_frequencies.len()) as f64
                * shape.rope_frequencies[i % shape.rope_frequencies.len()]
        };
        let angles = || (0..capacity * shape.rope_frequencies.len()).map(angle);
        let table = |of: fn(f64) -> f64| {
            let values: Vec<f32> = angles().map(|angle| of(angle) as f32).collect();
            Tensor::from_vec(values, (capacity, shape.rope_frequencies.len()), &Device::Cpu)
        };
        let (cos, sin) = (table(f64::cos)?, table(f64::sin)?);
        Ok(Self { network, keys, values, cos, sin, length: 0 })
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
        for part in tokens.chunks(chunk_tokens.max(1)) {
            last = Some(self.forward_chunk(part, should_stop)?);
        }
        let network = self.network;
        let last = last.ok_or(ForwardPassError::Empty)?;
        let x = last.narrow(0, last.dim(0)? - 1, 1)?.contiguous()?;
        let x = rms_norm(&x, &network.norm, network.shape.epsilon)?;
        Ok(network.output.forward(&x)?.flatten_all()?.to_vec1()?)
    }

    /// Runs one decode step for `token`, and returns the logits, `[vocab_size]`.
    fn forward_single_token(
        &mut self,
        token: u32,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<Vec<f32>, ForwardPassError> {
        let network = self.network;
        let epsilon = network.shape.epsilon;
        let ids = Tensor::new(&[token], &Device::Cpu)?;
        let mut x: Vec<f32> = network.embeddings.embedding(&ids)?.flatten_all()?.to_vec1()?;
        let turns = |table: &Tensor| table.get(self.length)?.to_vec1::<f32>();
        let turns = (turns(&self.cos)?, turns(&self.sin)?);
        let add = |x: &mut [f32], y: &[f32]| x.iter_mut().zip(y).for_each(|(x, y)| *x += y);
        for (index, block) in network.blocks.iter().enumerate() {
            if should_stop() {
                return Err(ForwardPassError::Cancelled);
            }
            let y = norm_one(&x, &block.attention_norm.to_vec1::<f32>()?, epsilon);
            add(&mut x, &self.single_token_attention(index, block, &y, &turns)?);
            let y = norm_one(&x, &block.feed_forward_norm.to_vec1::<f32>()?, epsilon);
            let [gate, up] = apply_linear_layers_to_token([&block.gate, &block.up], &y)?;
            let [y] = apply_linear_layers_to_token([&block.down], &swiglu(&gate, &up))?;
            add(&mut x, &y);
        }
        self.length += 1;
        let x = norm_one(&x, &network.norm.to_vec1::<f32>()?, epsilon);
        let [logits] = apply_linear_layers_to_token([&network.output], &x)?;
        Ok(logits)
    }

    /// Computes self-attention for one new token and appends it to the KV cache of layer `layer_index`. Input and
    /// output: `[hidden_size]`.
    fn single_token_attention(
        &self,
        layer_index: usize,
        block: &TransformerLayer,
        x: &[f32],
        rope_cos_sin: &(Vec<f32>, Vec<f32>),
    ) -> candle_core::Result<Vec<f32>> {
        let Hyperparameters { heads, kv_heads, head_dim: head_width, .. } = self.network.shape;
        let [mut query, mut key, value] =
            apply_linear_layers_to_token([&block.query, &block.key, &block.value], x)?;
        self.apply_rope_to_token(&mut query, block.query_norm.as_ref(), rope_cos_sin)?;
        self.apply_rope_to_token(&mut key, block.key_norm.as_ref(), rope_cos_sin)?;
        for (new, all) in [(key, &self.keys[layer_index]), (value, &self.values[layer_index])] {
            let new = Tensor::from_vec(new, (kv_heads, 1, head_width), &Device::Cpu)?;
            all.slice_set(&new, 1, self.length)?;
        }

        let (keys, layout) = self.keys[layer_index].storage_and_layout();
        let (values, _) = self.values[layer_index].storage_and_layout();
        let (Storage::Cpu(keys), Storage::Cpu(values)) = (&*keys, &*values) else {
            candle_core::bail!("the KV cache is not in CPU memory");
        };
        let (keys, values) = (keys.as_slice::<f32>()?, values.as_slice::<f32>()?);
        // `stride` separates the KV heads; only the first `used` values of each are filled.
        let (stride, used) = (layout.stride()[0], (self.length + 1) * head_width);
        let mut mixed = vec![0.0; heads * head_width];
        let parts = query.chunks(head_width).zip(mixed.chunks_mut(head_width)).enumerate();
        parallel_for_each(parts, |(head, (query, out))| {
            let first = head / (heads / kv_heads) * stride;
            let seen = first..first + used;
            single_query_attention(query, &keys[seen.clone()], &values[seen], out);
        });
        let [output] = apply_linear_layers_to_token([&block.output], &mixed)?;
        Ok(output)
    }

    /// Applies `norm`, if any, and RoPE in place to each head of one token, `[heads * head_dim]`.
    fn apply_rope_to_token(
        &self,
        x: &mut [f32],
        norm: Option<&Tensor>,
        (cos, sin): &(Vec<f32>, Vec<f32>),
    ) -> candle_core::Result<()> {
        let shape = &self.network.shape;
        let norm = norm.map(Tensor::to_vec1::<f32>).transpose()?;
        for head in x.chunks_mut(shape.head_dim) {
            if let Some(norm) = &norm {
                head.copy_from_slice(&norm_one(head, norm, shape.epsilon));
            }
            for (pair, (cos, sin)) in cos.iter().zip(sin).enumerate() {
                let (a, b) = match shape.rope_type {
                    RopeType::Interleaved => (2 * pair, 2 * pair + 1),
                    RopeType::NeoX => (pair, pair + shape.head_dim / 2),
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
        let network = self.network;
        for part in tokens.chunks(chunk_tokens.max(1)) {
            let x = self.forward_chunk(part, should_stop)?;
            let x = rms_norm(&x, &network.norm, network.shape.epsilon)?;
            // Batched, because each position has up to 256 Ki logits.
            for first in (0..part.len()).step_by(LOGITS_BATCH_TOKENS) {
                let some = x.narrow(0, first, LOGITS_BATCH_TOKENS.min(part.len() - first))?;
                let logits = network.output.forward(&some.contiguous()?)?;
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
        let network = self.network;
        let ids = Tensor::new(tokens, &Device::Cpu)?;
        let mut x = network.embeddings.embedding(&ids)?;
        let mask = self.causal_mask(tokens.len())?;
        for (index, block) in network.blocks.iter().enumerate() {
            if should_stop() {
                return Err(ForwardPassError::Cancelled);
            }
            let y = rms_norm(&x, &block.attention_norm, network.shape.epsilon)?;
            x = (x + self.attention(index, block, &y, mask.as_ref())?)?;
            let y = rms_norm(&x, &block.feed_forward_norm, network.shape.epsilon)?;
            let y = (silu(&block.gate.forward(&y)?)? * block.up.forward(&y)?)?;
            x = (x + block.down.forward(&y)?)?;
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
        let all = self.length + new_tokens;
        let seen =
            |i: usize| if i % all <= self.length + i / all { 0.0 } else { f32::NEG_INFINITY };
        Tensor::from_vec((0..new_tokens * all).map(seen).collect(), (new_tokens, all), &Device::Cpu)
            .map(Some)
    }

    /// Computes self-attention for the new tokens and appends them to the KV cache of layer `layer_index`. Input and
    /// output: `[new, hidden_size]`.
    fn attention(
        &mut self,
        layer_index: usize,
        block: &TransformerLayer,
        x: &Tensor,
        mask: Option<&Tensor>,
    ) -> candle_core::Result<Tensor> {
        let Hyperparameters { heads, kv_heads, head_dim: head_width, .. } = self.network.shape;
        let new = x.dim(0)?;
        let query =
            self.split_heads_with_rope(block.query.forward(x)?, heads, block.query_norm.as_ref())?;
        let key =
            self.split_heads_with_rope(block.key.forward(x)?, kv_heads, block.key_norm.as_ref())?;
        let value = split_heads(&block.value.forward(x)?, kv_heads)?;
        self.keys[layer_index].slice_set(&key, 1, self.length)?;
        self.values[layer_index].slice_set(&value, 1, self.length)?;

        let all = self.length + new;
        let keys = self.keys[layer_index].narrow(1, 0, all)?;
        let values = self.values[layer_index].narrow(1, 0, all)?;
        // Query heads that share a KV head are adjacent, so they become rows of one matrix and the keys need not be
        // repeated.
        let rows = heads / kv_heads * new;
        let query = (query * (1.0 / (head_width as f64).sqrt()))?;
        let query = query.reshape((kv_heads, rows, head_width))?;
        let mut scores = query.matmul(&keys.transpose(1, 2)?)?;
        if let Some(mask) = mask {
            scores = scores.reshape((heads, new, all))?.broadcast_add(mask)?;
            scores = scores.reshape((kv_heads, rows, all))?;
        }
        let mixed = softmax_last_dim(&scores)?.matmul(&values)?;
        let mixed = mixed.reshape((heads, new, head_width))?.transpose(0, 1)?;
        block.output.forward(&mixed.reshape((new, heads * head_width))?)
    }

    /// Reshapes `[new, heads * head_dim]` to `[heads, new, head_dim]`, then applies `norm`, if any, and RoPE.
    fn split_heads_with_rope(
        &self,
        x: Tensor,
        heads: usize,
        norm: Option<&Tensor>,
    ) -> candle_core::Result<Tensor> {
        let shape = &self.network.shape;
        let mut x = split_heads(&x, heads)?;
        if let Some(norm) = norm {
            x = rms_norm(&x, norm, shape.epsilon)?;
        }
        let new = x.dim(1)?;
        let (cos, sin) =
            (self.cos.narrow(0, self.length, new)?, self.sin.narrow(0, self.length, new)?);
        let turn = match shape.rope_type {
            RopeType::Interleaved => rope_i,
            RopeType::NeoX => rope,
        };
        turn(&x.unsqueeze(0)?, &cos, &sin)?.squeeze(0)
    }
}

/// Reshapes `[new, heads * head_dim]` to `[heads, new, head_dim]`.
fn split_heads(x: &Tensor, heads: usize) -> candle_core::Result<Tensor> {
    let (new, width) = x.dims2()?;
    x.reshape((new, heads, width / heads))?.transpose(0, 1)?.contiguous()
}

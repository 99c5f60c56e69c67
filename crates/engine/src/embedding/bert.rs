//! The BERT encoder (Devlin et al., 2019), with the pooling and classification heads of sentence-transformers.

use std::collections::HashMap;

use candle_core::{CpuStorage, DType, Device, InplaceOp1, Layout, Module, Result, Tensor};
use candle_nn::{Embedding, LayerNorm, Linear, VarBuilder, embedding, layer_norm, linear};
use tokenizers::Encoding;

/// Module names in `transformers` and in GGUF. Per-layer names omit the `encoder.layer.N.` and `blk.N.` prefixes.
const NAMES: [(&str, &str); 14] = [
    ("embeddings.word_embeddings", "token_embd"),
    ("embeddings.position_embeddings", "position_embd"),
    ("embeddings.token_type_embeddings", "token_types"),
    ("embeddings.LayerNorm", "token_embd_norm"),
    ("pooler.dense", "cls"),
    ("classifier", "cls.output"),
    ("attention.self.query", "attn_q"),
    ("attention.self.key", "attn_k"),
    ("attention.self.value", "attn_v"),
    ("attention.output.dense", "attn_output"),
    ("attention.output.LayerNorm", "attn_output_norm"),
    ("intermediate.dense", "ffn_up"),
    ("output.dense", "ffn_down"),
    ("output.LayerNorm", "layer_output_norm"),
];

/// Maps a `transformers` tensor name to its GGUF name; `None` for a tensor that inference does not use.
pub(crate) fn hf_to_gguf_tensor_name(name: &str) -> Option<String> {
    let (module, kind) = name.strip_prefix("bert.").unwrap_or(name).rsplit_once('.')?;
    let (prefix, module) = match module.strip_prefix("encoder.layer.") {
        Some(rest) => {
            rest.split_once('.').map(|(layer, module)| (format!("blk.{layer}."), module))?
        }
        None => (String::new(), module),
    };
    let kind = match kind {
        "weight" | "gamma" => "weight",
        "bias" | "beta" => "bias",
        _ => return None,
    };
    NAMES
        .iter()
        .find(|(hf_name, _)| *hf_name == module)
        .map(|(_, gguf_name)| format!("{prefix}{gguf_name}.{kind}"))
}

/// Reduction of an input's hidden states, `[tokens, hidden_size]`, to one output row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pooling {
    /// Mean over all tokens.
    Mean,
    /// Hidden state of the first (`[CLS]`) token.
    Cls,
    /// Reranking: outputs one relevance logit, from the pooler and classifier of `BertForSequenceClassification`.
    Rank,
}

/// Hyperparameters of a BERT model.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct BertHyperparameters {
    /// Dimension of the hidden states, per token.
    pub(super) hidden_size: usize,
    /// Inner size of the feed-forward layers (`intermediate_size`).
    pub(super) intermediate_size: usize,
    /// Epsilon of layer normalization.
    pub(super) epsilon: f64,
    /// Number of position embeddings, which is the maximum sequence length.
    pub(super) positions_max: usize,
    /// Number of attention heads; divides the hidden size.
    pub(super) heads: usize,
    pub(super) layers: usize,
    /// Number of token types (`type_vocab_size`).
    pub(super) type_vocab_size: usize,
    /// Vocabulary size.
    pub(super) vocab_size: usize,
    pub(super) pooling: Pooling,
}

/// BERT encoder with immutable `f32` weights.
pub(super) struct Bert {
    hyperparameters: BertHyperparameters,
    tokens: Embedding,
    positions: Embedding,
    token_types: Embedding,
    norm: LayerNorm,
    layers: Vec<BertLayer>,
    /// Pooler and classifier, for [`Pooling::Rank`].
    classifier: Option<(Linear, Linear)>,
}

struct BertLayer {
    query: Linear,
    key: Linear,
    value: Linear,
    attention_output: Linear,
    attention_norm: LayerNorm,
    up: Linear,
    down: Linear,
    norm: LayerNorm,
}

impl Bert {
    /// Builds the encoder from tensors keyed by GGUF name. Fails if one is missing or has the wrong shape.
    pub(super) fn new(
        tensors: HashMap<String, Tensor>,
        hyperparameters: &BertHyperparameters,
    ) -> Result<Self> {
        let weights = VarBuilder::from_tensors(tensors, DType::F32, &Device::Cpu);
        let BertHyperparameters { hidden_size, epsilon, .. } = *hyperparameters;
        let layer = |number: usize| BertLayer::new(&weights.pp("blk").pp(number), hyperparameters);
        let classifier = || -> Result<_> {
            Ok((
                linear(hidden_size, hidden_size, weights.pp("cls"))?,
                linear(hidden_size, 1, weights.pp("cls.output"))?,
            ))
        };
        Ok(Self {
            hyperparameters: *hyperparameters,
            tokens: embedding(hyperparameters.vocab_size, hidden_size, weights.pp("token_embd"))?,
            positions: embedding(
                hyperparameters.positions_max,
                hidden_size,
                weights.pp("position_embd"),
            )?,
            token_types: embedding(
                hyperparameters.type_vocab_size,
                hidden_size,
                weights.pp("token_types"),
            )?,
            norm: layer_norm(hidden_size, epsilon, weights.pp("token_embd_norm"))?,
            layers: (0..hyperparameters.layers).map(layer).collect::<Result<_>>()?,
            classifier: (hyperparameters.pooling == Pooling::Rank).then(classifier).transpose()?,
        })
    }

    pub(super) fn hidden_size(&self) -> usize {
        self.hyperparameters.hidden_size
    }

    /// Runs the encoder and returns one pooled row per input: `[hidden_size]`, or `[1]` for [`Pooling::Rank`]. Inputs
    /// are packed without padding.
    pub(super) fn forward(&self, inputs: &[Encoding]) -> Result<Vec<Vec<f32>>> {
        let embed = |table: &Embedding, ids: fn(&Encoding) -> Vec<u32>| {
            table.forward(&Tensor::new(
                inputs.iter().flat_map(ids).collect::<Vec<_>>(),
                &Device::Cpu,
            )?)
        };
        let positional = embed(&self.positions, |it| (0..).take(it.len()).collect())?;
        let position_and_type =
            (positional + embed(&self.token_types, |it| it.get_type_ids().to_vec())?)?;
        let mut x = self
            .norm
            .forward(&(embed(&self.tokens, |it| it.get_ids().to_vec())? + position_and_type)?)?;
        let spans = inputs
            .iter()
            .scan(0, |next, it| Some((std::mem::replace(next, *next + it.len()), it.len())));
        let spans: Vec<(usize, usize)> = spans.collect();
        for layer in &self.layers {
            x = layer.forward(&x, &spans, self.hyperparameters.heads)?;
        }
        let pool = |&(start, count): &(usize, usize)| match (
            self.hyperparameters.pooling,
            &self.classifier,
        ) {
            (Pooling::Mean, _) => x.narrow(0, start, count)?.mean(0)?.to_vec1(),
            (_, None) => x.get(start)?.to_vec1(),
            (_, Some((pooler, classifier))) => classifier
                .forward(&pooler.forward(&x.narrow(0, start, 1)?)?.tanh()?)?
                .get(0)?
                .to_vec1(),
        };
        spans.iter().map(pool).collect()
    }
}

impl BertLayer {
    fn new(weights: &VarBuilder<'_>, hyperparameters: &BertHyperparameters) -> Result<Self> {
        let BertHyperparameters { hidden_size, intermediate_size, epsilon, .. } = *hyperparameters;
        Ok(Self {
            query: linear(hidden_size, hidden_size, weights.pp("attn_q"))?,
            key: linear(hidden_size, hidden_size, weights.pp("attn_k"))?,
            value: linear(hidden_size, hidden_size, weights.pp("attn_v"))?,
            attention_output: linear(hidden_size, hidden_size, weights.pp("attn_output"))?,
            attention_norm: layer_norm(hidden_size, epsilon, weights.pp("attn_output_norm"))?,
            up: linear(hidden_size, intermediate_size, weights.pp("ffn_up"))?,
            down: linear(intermediate_size, hidden_size, weights.pp("ffn_down"))?,
            norm: layer_norm(hidden_size, epsilon, weights.pp("layer_output_norm"))?,
        })
    }

    /// Applies the layer to `x`, `[tokens, hidden_size]`, preserving its shape. `spans` holds the first row and the row
    /// count of each packed input.
    fn forward(&self, x: &Tensor, spans: &[(usize, usize)], heads: usize) -> Result<Tensor> {
        let attended = self.attention_output.forward(&self.self_attention(x, spans, heads)?)?;
        let x = self.attention_norm.forward(&x.add(&attended)?)?;
        let ffn_output =
            self.down.forward(&apply_in_place(self.up.forward(&x)?, bizra_kernels::gelu)?)?;
        self.norm.forward(&x.add(&ffn_output)?)
    }

    fn self_attention(&self, x: &Tensor, spans: &[(usize, usize)], heads: usize) -> Result<Tensor> {
        let hidden_size = x.dim(1)?;
        let head_dim = hidden_size / heads;
        let (query, key, value) =
            (self.query.forward(x)?, self.key.forward(x)?, self.value.forward(x)?);
        let attend = |&(start, count): &(usize, usize)| {
            // `[count, hidden_size]` to `[heads, count, head_dim]`.
            let split_heads = |packed: &Tensor| {
                packed
                    .narrow(0, start, count)?
                    .reshape((count, heads, head_dim))?
                    .transpose(0, 1)?
                    .contiguous()
            };
            let scores = split_heads(&query)?.matmul(&split_heads(&key)?.t()?)?;
            let scale = 1.0 / (head_dim as f32).sqrt();
            apply_in_place(scores, |values| bizra_kernels::softmax(values, count, scale))?
                .matmul(&split_heads(&value)?)?
                .transpose(0, 1)?
                .reshape((count, hidden_size))
        };
        Tensor::cat(&spans.iter().map(attend).collect::<Result<Vec<_>>>()?, 0)
    }
}

/// Runs `kernel` in place on an unshared contiguous tensor. candle's own GELU and softmax are not vectorized, and took
/// 40 % of the time.
fn apply_in_place(tensor: Tensor, kernel: impl Fn(&mut [f32])) -> Result<Tensor> {
    struct InplaceClosureOp<F>(F);
    impl<F: Fn(&mut [f32])> InplaceOp1 for InplaceClosureOp<F> {
        fn name(&self) -> &'static str {
            "kernel"
        }

        fn cpu_fwd(&self, storage: &mut CpuStorage, layout: &Layout) -> Result<()> {
            let (CpuStorage::F32(values), Some((start, end))) =
                (storage, layout.contiguous_offsets())
            else {
                candle_core::bail!("in-place tensor operation needs contiguous f32 values");
            };
            self.0(&mut values[start..end]);
            Ok(())
        }
    }
    tensor.inplace_op1(&InplaceClosureOp(kernel))?;
    Ok(tensor)
}

//! Linear layer with quantized weights, which picks the fastest matrix multiplication for the batch size.
//!
//! candle multiplies quantized matrices directly, but has batched kernels only for some types and widths. Without those
//! each token costs as much as the first, so for more than a few tokens it is faster to dequantize the matrix and
//! multiply in `f32`. For a single token, [`kernels`] handles the types common in small models, some of which are slow
//! in candle.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use bizra_kernels::matvec::{self as kernels, QuantFormat, QuantizedVector};
use candle_core::quantized::{GgmlDType, QMatMul, QStorage, QTensor};
use candle_core::{Device, Module, Tensor};

use crate::threads::{parallel_for_each, thread_count};

/// Minimum batch size, in tokens, for dequantizing the weight matrix to `f32` before multiplying. Dequantizing first is
/// as fast as the quantized product at 4 tokens, and eight times as fast at 31.
const DEQUANTIZE_TOKENS_MIN: usize = 5;

/// Maximum elements dequantized at a time: 16 MiB as `f32`.
const DEQUANTIZE_ELEMENTS_MAX: usize = 4 << 20;

/// Minimum elements worth dequantizing in parallel: about 0.1 ms of work.
const PARALLEL_ELEMENTS_MIN: usize = 1 << 18;

/// Number of work chunks per thread into which a matrix's rows are split, so that idle threads can take over from a
/// slow one.
const CHUNKS_PER_THREAD: usize = 4;

/// Tile size of candle's batched matrix kernels: a matrix's width and row count must be multiples of these.
const BATCHED_KERNEL_TILE: (usize, usize) = (256, 16);

/// Linear layer: a `[out_features, in_features]` weight matrix and an optional `[out_features]` bias.
#[derive(Debug)]
pub(super) struct LinearLayer {
    weight: QMatMul,
    /// Quantized weight matrix, set only if candle has no batched matrix multiplication kernel for its type.
    unbatched: Option<Arc<QTensor>>,
    /// Quantized weight matrix and its format, set only if this engine has its own matrix-vector kernel for that
    /// format.
    kernel: Option<(QuantFormat, Arc<QTensor>)>,
    bias: Option<Tensor>,
}

impl LinearLayer {
    pub(super) fn new(weight: Arc<QTensor>, bias: Option<Tensor>) -> candle_core::Result<Self> {
        let unbatched = (!has_batched_kernel(&weight)?).then(|| Arc::clone(&weight));
        let kernel = supported_matvec_format(&weight).map(|format| (format, Arc::clone(&weight)));
        Ok(Self { weight: QMatMul::from_arc(weight)?, unbatched, kernel, bias })
    }

    /// Applies the layer to `x`: `[tokens, in_features]` to `[tokens, out_features]`.
    pub(super) fn forward(&self, x: &Tensor) -> candle_core::Result<Tensor> {
        let y = match &self.unbatched {
            Some(weight) if x.dim(0)? >= DEQUANTIZE_TOKENS_MIN => matmul_dequantized(weight, x)?,
            _ => self.weight.forward(x)?,
        };
        match &self.bias {
            Some(bias) => y.broadcast_add(bias),
            None => Ok(y),
        }
    }
}

/// Applies each of `projections` to one token's vector `x` (`[in_features]`), distributing their rows over all threads.
/// Returns one `[out_features]` vector each.
pub(super) fn apply_linear_layers_to_token<const N: usize>(
    projections: [&LinearLayer; N],
    x: &[f32],
) -> candle_core::Result<[Vec<f32>; N]> {
    let quantized = QuantizedVector::new(x);
    let mut products = [const { Vec::new() }; N];
    let mut parts = Vec::new();
    for (projection, product) in projections.iter().zip(&mut products) {
        let Some((format, weight)) = &projection.kernel else {
            let x = Tensor::from_slice(x, (1, x.len()), &Device::Cpu)?;
            *product = projection.forward(&x)?.flatten_all()?.to_vec1()?;
            continue;
        };
        let rows = weight.shape().dims2()?.0;
        *product = match &projection.bias {
            Some(bias) => bias.to_vec1()?,
            None => vec![0.0; rows],
        };
        let Cow::Borrowed(bytes) = weight.data()? else {
            candle_core::bail!("the weights are not in CPU memory");
        };
        let step = rows.div_ceil(CHUNKS_PER_THREAD * thread_count()).max(1);
        let bytes = bytes.chunks(step * (bytes.len() / rows.max(1)).max(1));
        parts.extend(bytes.zip(product.chunks_mut(step)).map(|(rows, out)| (*format, rows, out)));
    }
    parallel_for_each(parts.into_iter(), |(format, rows, out)| {
        kernels::accumulate_matvec(format, rows, &quantized, out)
    });
    Ok(products)
}

/// Returns the quantization format of `weight`, if this CPU has a matrix-vector kernel for it.
fn supported_matvec_format(weight: &QTensor) -> Option<QuantFormat> {
    let format = match weight.dtype() {
        GgmlDType::Q4_0 => QuantFormat::Q4_0,
        GgmlDType::Q4_1 => QuantFormat::Q4_1,
        GgmlDType::Q5_0 => QuantFormat::Q5_0,
        GgmlDType::Q5_1 => QuantFormat::Q5_1,
        GgmlDType::Q8_0 => QuantFormat::Q8_0,
        GgmlDType::Q4K => QuantFormat::Q4K,
        _ => return None,
    };
    kernels::cpu_supports_matvec_kernels().then_some(format)
}

/// Whether candle 0.11 has a batched kernel for `weight` on this CPU.
fn has_batched_kernel(weight: &QTensor) -> candle_core::Result<bool> {
    let (rows, width) = weight.shape().dims2()?;
    let fits =
        width.is_multiple_of(BATCHED_KERNEL_TILE.0) && rows.is_multiple_of(BATCHED_KERNEL_TILE.1);
    Ok(match weight.dtype() {
        GgmlDType::F32 | GgmlDType::F16 | GgmlDType::BF16 => true,
        GgmlDType::Q4K | GgmlDType::Q6K => fits,
        GgmlDType::Q8_0 => fits && has_simd_dot_product(),
        _ => false,
    })
}

#[cfg(target_arch = "x86_64")]
fn has_simd_dot_product() -> bool {
    // Not `a || b`, which triggers a false `clippy::nonminimal_bool` when rust-src is installed.
    [is_x86_feature_detected!("avx512vnni"), is_x86_feature_detected!("avxvnni")].contains(&true)
}

/// Whether the CPU has SIMD dot product instructions. Assumed true outside x86-64, where candle's kernels have not been
/// benchmarked.
#[cfg(not(target_arch = "x86_64"))]
fn has_simd_dot_product() -> bool {
    true
}

/// Multiplies `x` (`[tokens, in_features]`) by the transposed `weight`, dequantizing a block of rows at a time.
fn matmul_dequantized(weight: &QTensor, x: &Tensor) -> candle_core::Result<Tensor> {
    let (rows, width) = weight.shape().dims2()?;
    let step = (DEQUANTIZE_ELEMENTS_MAX / width.max(1)).max(1);
    let mut parts = Vec::with_capacity(rows.div_ceil(step));
    for start in (0..rows).step_by(step) {
        for part in dequantize_rows(weight, start..rows.min(start + step))? {
            parts.push(x.matmul(&part.t()?)?);
        }
    }
    Tensor::cat(&parts, 1)
}

/// Dequantizes `rows` of `weight` in parallel, and returns one `[rows, in_features]` tensor per thread, in order.
fn dequantize_rows(weight: &QTensor, rows: Range<usize>) -> candle_core::Result<Vec<Tensor>> {
    let (total_rows, width) = weight.shape().dims2()?;
    let bytes = weight.data()?;
    let row_bytes = bytes.len() / total_rows.max(1);
    let dequantize = |rows: Range<usize>| {
        let part = Cow::Borrowed(&bytes[rows.start * row_bytes..rows.end * row_bytes]);
        let part = QStorage::from_data(part, &Device::Cpu, weight.dtype())?;
        QTensor::new(part, (rows.len(), width))?.dequantize(&Device::Cpu)
    };
    if rows.len() * width < PARALLEL_ELEMENTS_MIN {
        return Ok(vec![dequantize(rows)?]);
    }
    let step = rows.len().div_ceil(thread_count().max(1));
    let parts = rows.clone().step_by(step).map(|start| start..rows.end.min(start + step));
    std::thread::scope(|scope| {
        let handles: Vec<_> = parts.map(|part| scope.spawn(|| dequantize(part))).collect();
        let results = handles.into_iter().map(|thread| thread.join());
        results.map(|part| part.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The vector holds integers with a maximum of 127 in each block, so quantizing it is lossless.
        #[test]
        fn a_kernel_matches_the_dequantized_product(
            weights in prop::collection::vec(-2.0_f32..2.0, 5 * 512),
            x in prop::collection::vec(-127_i8..=127, 512),
            offset in -1.0_f32..1.0,
        ) {
            let weights: Vec<f32> = weights.iter().map(|weight| weight + offset).collect();
            let mut x: Vec<f32> = x.into_iter().map(f32::from).collect();
            x.iter_mut().step_by(32).for_each(|x| *x = 127.0);
            let weights = Tensor::from_vec(weights, (5, 512), &Device::Cpu).unwrap();
            let bias = Tensor::new(&[1.0_f32, 2.0, 3.0, 4.0, 5.0], &Device::Cpu).unwrap();
            for format in [
                GgmlDType::Q4_0,
                GgmlDType::Q4_1,
                GgmlDType::Q5_0,
                GgmlDType::Q5_1,
                GgmlDType::Q8_0,
                GgmlDType::Q4K,
                GgmlDType::F32,
            ] {
                let weight = Arc::new(QTensor::quantize(&weights, format).unwrap());
                let dequantized = weight.dequantize(&Device::Cpu).unwrap();
                let column = Tensor::from_slice(&x, (512, 1), &Device::Cpu).unwrap();
                let expected = dequantized.matmul(&column).unwrap().flatten_all().unwrap();
                let expected = (expected + &bias).unwrap().to_vec1::<f32>().unwrap();
                let projection = LinearLayer::new(weight, Some(bias.clone())).unwrap();
                let [actual, again] = apply_linear_layers_to_token([&projection, &projection], &x).unwrap();
                prop_assert_eq!(&actual, &again);
                for (actual, expected) in actual.iter().zip(&expected) {
                    // The sums reach about 30,000.
                    prop_assert!((actual - expected).abs() < 0.1, "{format:?} {actual} {expected}");
                }
            }
        }
    }
}

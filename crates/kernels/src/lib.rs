//! CPU kernels for a language model's forward pass, on plain slices.
//!
//! A separate crate, so that it is compiled with optimization in every profile.
//!
//! # Example
//!
//! Attention over two tokens with equal keys yields the mean of their values.
//!
//! ```
//! let query = [1.0, 0.0];
//! let keys = [0.5, 0.5, 0.5, 0.5]; // [tokens, head_dim]
//! let values = [2.0, 0.0, 4.0, 8.0];
//! let mut out = [0.0; 2];
//! bizra_kernels::single_query_attention(&query, &keys, &values, &mut out);
//! assert_eq!(out, [3.0, 4.0]);
//! ```
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

pub mod matvec;

use pulp::Arch;

/// Number of independent accumulators, for vectorization.
const LANES: usize = 8;

/// RMS normalization: `x / sqrt(mean(x^2) + epsilon) * weight`.
#[must_use]
pub fn rms_norm(x: &[f32], weight: &[f32], epsilon: f32) -> Vec<f32> {
    let sum_of_squares = Arch::new().dispatch(|| dot(x, x));
    let factor = 1.0 / (sum_of_squares / x.len() as f32 + epsilon).sqrt();
    x.iter().zip(weight).map(|(x, weight)| x * factor * weight).collect()
}

/// `SwiGLU` (Shazeer, 2020): `gate * sigmoid(gate) * up`, elementwise.
#[must_use]
pub fn swiglu(gate: &[f32], up: &[f32]) -> Vec<f32> {
    gate.iter().zip(up).map(|(gate, up)| gate / (1.0 + (-gate).exp()) * up).collect()
}

/// Scaled dot-product attention for one head and one query.
///
/// Shapes: `query` and `out` are `[head_dim]`; `keys` and `values` are `[tokens, head_dim]`, row-major.
pub fn single_query_attention(query: &[f32], keys: &[f32], values: &[f32], out: &mut [f32]) {
    let head_dim = query.len().max(1);
    Arch::new().dispatch(|| {
        let scale = 1.0 / (head_dim as f32).sqrt();
        let mut weights: Vec<f32> =
            keys.chunks_exact(head_dim).map(|key| dot(query, key) * scale).collect();
        let max = weights.iter().copied().fold(f32::NEG_INFINITY, f32::max);
        let mut sum = 0.0;
        for weight in &mut weights {
            *weight = (*weight - max).exp();
            sum += *weight;
        }
        out.fill(0.0);
        for (weight, value) in weights.iter().zip(values.chunks_exact(head_dim)) {
            let weight = weight / sum;
            for (out, value) in out.iter_mut().zip(value) {
                *out += weight * value;
            }
        }
    });
}

/// GELU with the error function (Hendrycks and Gimpel, 2016), in place. The absolute error is below 1e-6 times `|x|`.
pub fn gelu(values: &mut [f32]) {
    Arch::new().dispatch(
        #[inline(always)]
        || {
            for x in values {
                // Abramowitz and Stegun, 7.1.26: the complementary error function.
                let z = x.abs() * std::f32::consts::FRAC_1_SQRT_2;
                let t = 1.0 / (1.0 + 0.327_591_1 * z);
                let coefficients = [-1.453_152_1, 1.421_413_8, -0.284_496_72, 0.254_829_6];
                let tail = 0.5
                    * t
                    * coefficients.iter().fold(1.061_405_4, |sum, term| sum * t + term)
                    * exp_of_nonpositive(-z * z);
                *x *= if *x > 0.0 { 1.0 - tail } else { tail };
            }
        },
    );
}

/// In-place softmax of `scale * row` for each row of `width` values. `scale` must be positive.
pub fn softmax(values: &mut [f32], width: usize, scale: f32) {
    Arch::new().dispatch(
        #[inline(always)]
        || {
            for row in values.chunks_mut(width.max(1)) {
                let max = row.iter().copied().fold(f32::NEG_INFINITY, f32::max);
                for x in row.iter_mut() {
                    *x = exp_of_nonpositive((*x - max) * scale);
                }
                let factor = 1.0 / row.iter().sum::<f32>();
                for x in row {
                    *x *= factor;
                }
            }
        },
    );
}

/// `e^x` for `x <= 0`, with a relative error below 1e-6. Unlike `f32::exp` it vectorizes. NaN stays NaN.
#[inline(always)]
fn exp_of_nonpositive(x: f32) -> f32 {
    // Adding this rounds to an integer, which the low bits then hold.
    const ROUNDER: f32 = 12_582_912.0;
    let x = if x < -87.0 { -87.0 } else { x };
    let shifted = x * std::f32::consts::LOG2_E + ROUNDER;
    let power = shifted - ROUNDER;
    // ln 2 in two parts, so that the first product is exact.
    let rest = x - power * (355.0 / 512.0) + power * 2.121_944_4e-4;
    let series = [1.0 / 120.0, 1.0 / 24.0, 1.0 / 6.0, 0.5, 1.0, 1.0]
        .iter()
        .fold(1.0 / 720.0, |sum, term| sum * rest + term);
    series * f32::from_bits(shifted.to_bits().wrapping_add(127) << 23)
}

/// Dot product.
#[inline(always)]
fn dot(a: &[f32], b: &[f32]) -> f32 {
    let (a, a_rest) = a.as_chunks::<LANES>();
    let (b, b_rest) = b.as_chunks::<LANES>();
    let mut sums = [0.0; LANES];
    for (a, b) in a.iter().zip(b) {
        for lane in 0..LANES {
            sums[lane] += a[lane] * b[lane];
        }
    }
    let rest: f32 = a_rest.iter().zip(b_rest).map(|(a, b)| a * b).sum();
    sums.iter().sum::<f32>() + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn approximations_stay_within_error_bounds() {
        for x in (0..870).map(|tenths| -(tenths as f32) / 10.0) {
            assert!((exp_of_nonpositive(x) / x.exp() - 1.0).abs() < 1e-6, "{x}");
        }
        let mut values = [-100.0, -1.0, 0.0, 0.5, 3.0, 100.0];
        gelu(&mut values);
        for (value, exact) in
            values.iter().zip([0.0, -0.158_655_26, 0.0, 0.345_731_23, 2.995_950_2, 100.0])
        {
            assert!((value - exact).abs() < 1e-6, "{value} {exact}");
        }
        let mut rows = [0.0, 2.0 * 3.0_f32.ln(), 1e30, -1e30];
        softmax(&mut rows, 2, 0.5);
        assert!(
            rows.iter()
                .zip([0.25, 0.75, 1.0, 0.0])
                .all(|(value, exact)| (value - exact).abs() < 1e-6)
        );
    }
}

//! Int8 scalar quantization of vectors, with an error bound on dot products.
//!
//! A unit vector x is stored as integer codes c and a scale s, so that x = s c + e. With a query q = t p + f quantized
//! likewise, |q.x - s t (p.c)| is at most |e| + |f| (1 + |e|), by the Cauchy-Schwarz inequality. Both residual norms
//! are computed, so the bound is rigorous: a search that keeps every row the bound cannot exclude misses no result.

/// SIMD lane count. Quantized vectors are zero-padded to a multiple of this length, so that vectorized loops have no
/// remainder.
pub(super) const LANES: usize = 32;

/// Number of leading vector components that a near-duplicate search compares first, which rules out most rows.
pub(super) const PREFIX_LEN: usize = 64;

/// Generous bound on the `f32` rounding error in a dot product of unit vectors.
pub(super) const ROUNDING_ERROR_MAX: f32 = 1e-5;

/// Parameters of the int8 quantization of one embedding vector (a row of the vector index).
#[derive(Clone, Copy, Debug)]
pub(super) struct RowQuantizationParams {
    /// Scale factor: a component is approximately its int8 code times this.
    pub(super) scale: f32,
    /// L2 norm of the quantization residual.
    pub(super) error: f32,
    /// Squared norm of the first [`PREFIX_LEN`] dequantized components.
    pub(super) prefix_norm_squared: f32,
}

/// Rounds a vector dimension up to a multiple of the SIMD lane count.
pub(super) const fn simd_padded_dimension(dimension: usize) -> usize {
    dimension.next_multiple_of(LANES)
}

/// Quantizes a unit vector and appends it to `quantized_rows` as one row.
#[expect(clippy::cast_possible_truncation, reason = "-127 to 127")]
pub(super) fn quantize_row(
    unit_vector: &[f32],
    quantized_rows: &mut Vec<i8>,
) -> RowQuantizationParams {
    let largest = unit_vector.iter().fold(0.0_f32, |largest, number| largest.max(number.abs()));
    let scale = largest / 127.0;
    let start = quantized_rows.len();
    quantized_rows.extend(unit_vector.iter().map(|number| libm::roundf(number / scale) as i8));
    quantized_rows.resize(start + simd_padded_dimension(unit_vector.len()), 0);
    let row = &quantized_rows[start..];
    let residual =
        unit_vector.iter().zip(row).map(|(number, code)| number - scale * f32::from(*code));
    let prefix_norm_squared =
        row.iter().take(PREFIX_LEN).map(|code| (scale * f32::from(*code)).powi(2)).sum();
    RowQuantizationParams { scale, error: l2_norm(residual), prefix_norm_squared }
}

/// Query vector quantized to `i16`, at the finest scale at which dot products still fit in an `i32`.
#[derive(Debug)]
pub(super) struct QuantizedQuery {
    pub(super) codes: Vec<i16>,
    scale: f32,
    error: f32,
    prefix_norm_squared: f32,
}

impl QuantizedQuery {
    /// Quantizes a unit vector.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_precision_loss,
        reason = "whole numbers below 2^15"
    )]
    pub(super) fn new(unit_vector: &[f32]) -> Self {
        let width = simd_padded_dimension(unit_vector.len());
        let code_max = (i32::MAX as usize / (127 * width.max(1))).min(i16::MAX as usize);
        let largest = unit_vector.iter().fold(0.0_f32, |largest, number| largest.max(number.abs()));
        let scale = largest / code_max as f32;
        let mut codes: Vec<i16> =
            unit_vector.iter().map(|number| libm::roundf(number / scale) as i16).collect();
        codes.resize(width, 0);
        let residual =
            unit_vector.iter().zip(&codes).map(|(number, code)| number - scale * f32::from(*code));
        let error = l2_norm(residual);
        let prefix_norm_squared =
            unit_vector.iter().take(PREFIX_LEN).map(|number| number * number).sum();
        Self { codes, scale, error, prefix_norm_squared }
    }

    /// Converts the integer dot product of this query and a quantized vector to an approximate cosine similarity.
    #[expect(clippy::cast_precision_loss, reason = "covered by the error bound")]
    pub(super) fn dequantize_dot_product(
        &self,
        integer_dot: i32,
        row_params: &RowQuantizationParams,
    ) -> f32 {
        self.scale * row_params.scale * integer_dot as f32
    }

    /// Bound on the absolute error of [`QuantizedQuery::dequantize_dot_product`].
    pub(super) fn error_bound(&self, row_params: &RowQuantizationParams) -> f32 {
        row_params.error + self.error * (1.0 + row_params.error) + ROUNDING_ERROR_MAX
    }

    /// Whether a stored vector may be within `distance` of the query, judging only by its leading dimensions, which
    /// give a lower bound on the full distance.
    pub(super) fn row_may_be_within_distance(
        &self,
        distance: f32,
        prefix_dot_product: i32,
        row_params: &RowQuantizationParams,
    ) -> bool {
        let squared = self.prefix_norm_squared + row_params.prefix_norm_squared
            - 2.0 * self.dequantize_dot_product(prefix_dot_product, row_params);
        let radius = distance + self.error_bound(row_params);
        squared <= radius * radius + ROUNDING_ERROR_MAX
    }
}

/// Integer dot product of a quantized row and a quantized query.
#[inline(always)]
pub(super) fn quantized_dot(row: &[i8], query: &[i16]) -> i32 {
    let mut sum = 0;
    for (code, other) in row.iter().zip(query) {
        sum += i32::from(*code) * i32::from(*other);
    }
    sum
}

/// Dot product with a fixed summation order, so that the result is the same on every CPU.
#[inline(always)]
pub(super) fn dot(a: &[f32], b: &[f32]) -> f32 {
    const ACCUMULATORS: usize = 16;
    let mut sums = [0.0_f32; ACCUMULATORS];
    let (a_chunks, b_chunks) = (a.chunks_exact(ACCUMULATORS), b.chunks_exact(ACCUMULATORS));
    let rest = a_chunks.remainder().iter().zip(b_chunks.remainder());
    let rest: f32 = rest.map(|(a, b)| a * b).sum();
    for (a, b) in a_chunks.zip(b_chunks) {
        for ((sum, a), b) in sums.iter_mut().zip(a).zip(b) {
            *sum += a * b;
        }
    }
    sums.iter().sum::<f32>() + rest
}

fn l2_norm(numbers: impl Iterator<Item = f32>) -> f32 {
    let squares: f64 = numbers.map(|number| f64::from(number) * f64::from(number)).sum();
    #[expect(clippy::cast_possible_truncation, reason = "covered by the error bound")]
    let norm = libm::sqrt(squares) as f32;
    norm
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn normalize(numbers: &[f32]) -> Option<Vec<f32>> {
        let norm = l2_norm(numbers.iter().copied());
        (norm > 1e-3).then(|| numbers.iter().map(|number| number / norm).collect())
    }

    proptest! {
        #[test]
        fn quantization_error_is_within_the_bound(
            (a, b) in (1_usize..300).prop_flat_map(|len| {
                let numbers = || proptest::collection::vec(-1.0_f32..1.0, len);
                (numbers(), numbers())
            })
        ) {
            let (Some(a), Some(b)) = (normalize(&a), normalize(&b)) else { return Ok(()) };
            let mut codes = Vec::new();
            let row_params = quantize_row(&a, &mut codes);
            let query = QuantizedQuery::new(&b);
            let approximate = query.dequantize_dot_product(quantized_dot(&codes, &query.codes), &row_params);
            let exact: f64 = a.iter().zip(&b).map(|(a, b)| f64::from(*a) * f64::from(*b)).sum();
            prop_assert!((f64::from(approximate) - exact).abs() <= f64::from(query.error_bound(&row_params)));
            prop_assert!((f64::from(dot(&a, &b)) - exact).abs() <= f64::from(ROUNDING_ERROR_MAX));
            // The prefix test never excludes a row that is within the distance.
            let distance = libm::sqrt((2.0 - 2.0 * exact).max(0.0)) as f32;
            let prefix_dot = quantized_dot(&codes[..codes.len().min(PREFIX_LEN)], &query.codes);
            prop_assert!(query.row_may_be_within_distance(distance, prefix_dot, &row_params));
        }
    }

    #[test]
    fn worst_case_dot_product_does_not_overflow() {
        for dimension in [1, 31, 384, 4096] {
            let numbers = vec![1.0; dimension];
            let unit = normalize(&numbers).unwrap();
            let mut codes = Vec::new();
            let row_params = quantize_row(&unit, &mut codes);
            let query = QuantizedQuery::new(&unit);
            let product =
                query.dequantize_dot_product(quantized_dot(&codes, &query.codes), &row_params);
            assert!(
                (product - 1.0).abs() <= query.error_bound(&row_params),
                "{dimension}: {product}"
            );
        }
    }
}

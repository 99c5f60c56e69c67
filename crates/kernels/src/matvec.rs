//! Quantized matrix-vector multiplication.
//!
//! The formats are ggml's (`ggml-common.h` of llama.cpp). Each is read as groups of 32 integers `q` that dequantize to
//! `scale * q + offset`. As in llama.cpp, the vector is quantized to 8 bits with one scale per 32 values, so that a
//! group costs a few integer instructions.

/// Number of quantized values that share one scale factor.
const GROUP_SIZE: usize = 32;

/// Quantization format of a matrix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuantFormat {
    /// 4-bit weights, with one scale per block of 32.
    Q4_0,
    /// 4-bit weights, with a scale and an offset per block of 32.
    Q4_1,
    /// 5-bit weights, with one scale per block of 32.
    Q5_0,
    /// 5-bit weights, with a scale and an offset per block of 32.
    Q5_1,
    /// 8-bit weights, with one scale per block of 32.
    Q8_0,
    /// 4 bits in super-blocks of 256 values, with 6-bit scales and offsets that are themselves scaled per super-block.
    Q4K,
}

/// Block of 32 vector elements quantized to `i8`. Element `i` dequantizes to `scale * quants[i]`.
#[derive(Clone, Copy, Debug)]
struct QuantizedVectorBlock {
    quants: [i8; GROUP_SIZE],
    scale: f32,
    /// Sum of the 32 dequantized values.
    sum: f32,
}

/// Vector quantized to 8 bits, with one scale per 32 values.
#[derive(Debug)]
pub struct QuantizedVector(Vec<QuantizedVectorBlock>);

impl QuantizedVector {
    /// Quantizes `x`. Trailing values that do not fill a group of 32 are dropped.
    #[must_use]
    pub fn new(x: &[f32]) -> Self {
        // Adding this rounds a small value to an integer (ties to even), held in the low bits. Unlike a libm call, it
        // vectorizes.
        const ROUNDER: f32 = 12_582_912.0;
        let quantize_block = |x: &[f32; GROUP_SIZE]| {
            let abs_max = x.iter().fold(0.0, |abs_max: f32, x| abs_max.max(x.abs()));
            let factor = if abs_max > 0.0 { 127.0 / abs_max } else { 0.0 };
            let quants = x.map(|x| (x * factor + ROUNDER).to_bits() as i8);
            let scale = abs_max / 127.0;
            let sum = quants.iter().map(|quant| i32::from(*quant)).sum::<i32>();
            QuantizedVectorBlock { quants, scale, sum: scale * sum as f32 }
        };
        Self(x.as_chunks().0.iter().map(quantize_block).collect())
    }
}

/// Whether this CPU supports [`accumulate_matvec`], which requires x86-64-v3 (AVX2 and FMA).
#[must_use]
pub fn cpu_supports_matvec_kernels() -> bool {
    #[cfg(target_arch = "x86_64")]
    return pulp::x86::V3::is_available();
    #[cfg(not(target_arch = "x86_64"))]
    false
}

/// Adds the dot product of each matrix row with `x` to the matching element of `out`.
///
/// `rows` holds exactly the rows' bytes, in GGUF layout. Without CPU [support](cpu_supports_matvec_kernels), `out` is
/// unchanged.
pub fn accumulate_matvec(format: QuantFormat, rows: &[u8], x: &QuantizedVector, out: &mut [f32]) {
    #[cfg(target_arch = "x86_64")]
    if let Some(simd) = pulp::x86::V3::try_new() {
        simd.vectorize(avx2::MatVecKernel { simd, format, rows, x: &x.0, out });
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = (format, rows, x, out);
}

#[cfg(target_arch = "x86_64")]
mod avx2 {
    use std::arch::x86_64::{__m128i, __m256, __m256i};

    use pulp::bytemuck::cast;
    use pulp::x86::V3;
    use pulp::{NullaryFnOnce, Simd};

    use super::{GROUP_SIZE, QuantFormat, QuantizedVectorBlock};

    pub(super) struct MatVecKernel<'a> {
        pub(super) simd: V3,
        pub(super) format: QuantFormat,
        pub(super) rows: &'a [u8],
        pub(super) x: &'a [QuantizedVectorBlock],
        pub(super) out: &'a mut [f32],
    }

    impl NullaryFnOnce for MatVecKernel<'_> {
        type Output = ();

        #[inline(always)]
        fn call(self) {
            match self.format {
                QuantFormat::Q4_0 => self.for_each_row(dot_q4_0),
                QuantFormat::Q4_1 => self.for_each_row(dot_q4_1),
                QuantFormat::Q5_0 => self.for_each_row(dot_q5_0),
                QuantFormat::Q5_1 => self.for_each_row(dot_q5_1),
                QuantFormat::Q8_0 => self.for_each_row(dot_q8_0),
                QuantFormat::Q4K => self.for_each_row(dot_q4_k),
            }
        }
    }

    impl MatVecKernel<'_> {
        /// Adds each matrix row's dot product with the input vector to the output. `add` accumulates the product of one
        /// quantized weight block and the matching part of the vector.
        #[inline(always)]
        fn for_each_row<const BYTES: usize, const GROUPS: usize>(
            self,
            add: impl Fn(&mut DotAccumulator, &[u8; BYTES], &[QuantizedVectorBlock; GROUPS]),
        ) {
            let x = self.x.as_chunks::<GROUPS>().0;
            let rows = self.rows.as_chunks::<BYTES>().0.chunks_exact(x.len().max(1));
            for (out, row) in self.out.iter_mut().zip(rows) {
                let simd = self.simd;
                let mut sum =
                    DotAccumulator { simd, scaled: simd.avx._mm256_setzero_ps(), offsets: 0.0 };
                for (block, x) in row.iter().zip(x) {
                    add(&mut sum, block, x);
                }
                *out += simd.reduce_sum_f32s(cast(sum.scaled)) + sum.offsets;
            }
        }
    }

    /// Accumulator for a row's dot product.
    struct DotAccumulator {
        simd: V3,
        scaled: __m256,
        offsets: f32,
    }

    impl DotAccumulator {
        /// Adds the dot product of `x` with the 32 values `scale * quants + offset`. `quants` are at most 127.
        #[inline(always)]
        fn add_group_dot_product(
            &mut self,
            quants: __m256i,
            scale: f32,
            offset: f32,
            x: &QuantizedVectorBlock,
        ) {
            self.accumulate_scaled_dot(quants, cast(x.quants), scale * x.scale);
            self.offsets += offset * x.sum;
        }

        /// Adds `scale` times the dot product of 32 unsigned and 32 signed bytes to the accumulator.
        #[inline(always)]
        fn accumulate_scaled_dot(&mut self, unsigned: __m256i, signed: __m256i, scale: f32) {
            let V3 { avx, avx2, fma, .. } = self.simd;
            let pairs = avx2._mm256_maddubs_epi16(unsigned, signed);
            let quads = avx2._mm256_madd_epi16(pairs, avx._mm256_set1_epi16(1));
            let quads = avx._mm256_cvtepi32_ps(quads);
            self.scaled = fma._mm256_fmadd_ps(quads, avx._mm256_set1_ps(scale), self.scaled);
        }

        /// Unpacks 16 bytes into their low nibbles, followed by their high nibbles.
        #[inline(always)]
        fn unpack_nibbles(&self, bytes: &[u8; GROUP_SIZE / 2]) -> __m256i {
            let V3 { sse2, avx, avx2, .. } = self.simd;
            let low: __m128i = cast(*bytes);
            let both = avx._mm256_set_m128i(sse2._mm_srli_epi16::<4>(low), low);
            avx2._mm256_and_si256(both, avx._mm256_set1_epi8(15))
        }

        /// Unpacks the high bits of a block of 32 five-bit quantized values into one byte each: 16 if the bit is set,
        /// otherwise 0.
        #[inline(always)]
        fn unpack_q5_high_bits(&self, bits: [u8; 4]) -> __m256i {
            const BYTE_INDICES: [u8; GROUP_SIZE] = {
                let mut bytes = [0; GROUP_SIZE];
                let mut at = 0;
                while at < GROUP_SIZE {
                    bytes[at] = (at / 8) as u8;
                    at += 1;
                }
                bytes
            };
            const BIT_MASKS: [u8; GROUP_SIZE] = {
                let mut bits = [0; GROUP_SIZE];
                let mut at = 0;
                while at < GROUP_SIZE {
                    bits[at] = 1 << (at % 8);
                    at += 1;
                }
                bits
            };
            let V3 { avx, avx2, .. } = self.simd;
            let bits = avx._mm256_set1_epi32(i32::from_le_bytes(bits));
            let bits = avx2._mm256_shuffle_epi8(bits, cast(BYTE_INDICES));
            let is_set = avx2
                ._mm256_cmpeq_epi8(avx2._mm256_and_si256(bits, cast(BIT_MASKS)), cast(BIT_MASKS));
            avx2._mm256_and_si256(is_set, avx._mm256_set1_epi8(16))
        }
    }

    #[inline(always)]
    fn dot_q4_0(
        sum: &mut DotAccumulator,
        [s0, s1, quants @ ..]: &[u8; 18],
        [x]: &[QuantizedVectorBlock; 1],
    ) {
        let scale = f16_to_f32([*s0, *s1]);
        sum.add_group_dot_product(sum.unpack_nibbles(quants), scale, -8.0 * scale, x);
    }

    #[inline(always)]
    fn dot_q4_1(
        sum: &mut DotAccumulator,
        [s0, s1, o0, o1, quants @ ..]: &[u8; 20],
        [x]: &[QuantizedVectorBlock; 1],
    ) {
        sum.add_group_dot_product(
            sum.unpack_nibbles(quants),
            f16_to_f32([*s0, *s1]),
            f16_to_f32([*o0, *o1]),
            x,
        );
    }

    #[inline(always)]
    fn dot_q5_0(
        sum: &mut DotAccumulator,
        [s0, s1, b0, b1, b2, b3, quants @ ..]: &[u8; 22],
        [x]: &[QuantizedVectorBlock; 1],
    ) {
        let scale = f16_to_f32([*s0, *s1]);
        let high_bits = sum.unpack_q5_high_bits([*b0, *b1, *b2, *b3]);
        let quants = sum.simd.avx2._mm256_or_si256(sum.unpack_nibbles(quants), high_bits);
        sum.add_group_dot_product(quants, scale, -16.0 * scale, x);
    }

    #[inline(always)]
    fn dot_q5_1(
        sum: &mut DotAccumulator,
        [s0, s1, o0, o1, b0, b1, b2, b3, quants @ ..]: &[u8; 24],
        [x]: &[QuantizedVectorBlock; 1],
    ) {
        let high_bits = sum.unpack_q5_high_bits([*b0, *b1, *b2, *b3]);
        let quants = sum.simd.avx2._mm256_or_si256(sum.unpack_nibbles(quants), high_bits);
        sum.add_group_dot_product(quants, f16_to_f32([*s0, *s1]), f16_to_f32([*o0, *o1]), x);
    }

    /// Adds the dot product of one `Q8_0` block with the vector to `sum`. Moves the weights' signs to the vector,
    /// because `maddubs` takes one unsigned operand.
    #[inline(always)]
    fn dot_q8_0(
        sum: &mut DotAccumulator,
        [s0, s1, quants @ ..]: &[u8; 34],
        [x]: &[QuantizedVectorBlock; 1],
    ) {
        let avx2 = sum.simd.avx2;
        let quants: __m256i = cast(*quants);
        let signed = avx2._mm256_sign_epi8(cast(x.quants), quants);
        sum.accumulate_scaled_dot(
            avx2._mm256_abs_epi8(quants),
            signed,
            f16_to_f32([*s0, *s1]) * x.scale,
        );
    }

    #[inline(always)]
    fn dot_q4_k(
        sum: &mut DotAccumulator,
        [s0, s1, o0, o1, rest @ ..]: &[u8; 144],
        x: &[QuantizedVectorBlock; 8],
    ) {
        let V3 { avx, avx2, .. } = sum.simd;
        let (scale, offset) = (f16_to_f32([*s0, *s1]), -f16_to_f32([*o0, *o1]));
        let [a, b, c, ..] = rest.as_chunks::<4>().0 else { return };
        // Eight 6-bit scales and offsets. The first four of each are stored whole; the spare bits of those bytes hold
        // the upper two bits of the last four.
        let [a, b, c] = [a, b, c].map(|part| u32::from_le_bytes(*part));
        let (mask6, mask4, mask2) = (0x3f3f_3f3f, 0x0f0f_0f0f, 0x0303_0303);
        let scales = [a & mask6, (c & mask4) | (((a >> 6) & mask2) << 4)];
        let offsets = [b & mask6, ((c >> 4) & mask4) | (((b >> 6) & mask2) << 4)];
        let bytes = |parts: [u32; 2]| -> [u8; 8] { cast(parts.map(u32::to_le)) };
        let (scales, offsets) = (bytes(scales), bytes(offsets));
        let quants = rest[12..].as_chunks::<GROUP_SIZE>().0;
        let mask = avx._mm256_set1_epi8(15);
        for (at, quants) in quants.iter().enumerate().take(4) {
            let quants: __m256i = cast(*quants);
            let high = avx2._mm256_srli_epi16::<4>(quants);
            for (at, quants) in [(2 * at, quants), (2 * at + 1, high)] {
                let quants = avx2._mm256_and_si256(quants, mask);
                let (scale, offset) =
                    (scale * f32::from(scales[at]), offset * f32::from(offsets[at]));
                sum.add_group_dot_product(quants, scale, offset, &x[at]);
            }
        }
    }

    /// Converts a finite half-precision float to `f32`. Uses a lookup table, which is faster than computing the value.
    #[inline(always)]
    fn f16_to_f32(bytes: [u8; 2]) -> f32 {
        static TABLE: [f32; 1 << 16] = {
            let mut table = [0.0; 1 << 16];
            let mut bits = 0;
            while bits < 1 << 16 {
                let number = f32::from_bits((bits & 0x8000) << 16 | (bits & 0x7fff) << 13);
                // Rebias the exponent: the biases of binary32 and binary16 differ by 112.
                table[bits as usize] = number * f32::from_bits((127 + 112) << 23);
                bits += 1;
            }
            table
        };
        TABLE[usize::from(u16::from_le_bytes(bytes))]
    }
}

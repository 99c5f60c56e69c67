//! Shannon entropy of short strings, in fixed-point arithmetic so that all platforms agree.

/// Maximum number of leading bytes of a string that are used to measure its entropy.
pub(crate) const LEN_MAX: usize = 256;

/// Fixed-point representation of 1 bit of entropy, with 16 fractional bits.
const BIT: u32 = 1 << 16;

/// Lookup table of `n * log2(n)` in fixed point, for computing entropy.
static N_LOG2_N: [u32; LEN_MAX + 1] = build_n_log2_n_table();

const fn build_n_log2_n_table() -> [u32; LEN_MAX + 1] {
    let mut table = [0; LEN_MAX + 1];
    let mut n = 2;
    while n <= LEN_MAX {
        table[n] = (log2_fixed_point(n as u64) * n as u64) as u32;
        n += 1;
    }
    table
}

/// Computes log2 with 16 fractional bits by repeated squaring.
const fn log2_fixed_point(n: u64) -> u64 {
    let integer_part = n.ilog2() as u64;
    // Mantissa in [1, 2) with 31 fractional bits.
    let mut mantissa = (n << 31) >> integer_part;
    let mut fraction = 0;
    let mut bit = 0;
    while bit < 16 {
        mantissa = (mantissa * mantissa) >> 31;
        fraction <<= 1;
        if mantissa >= 1 << 32 {
            fraction |= 1;
            mantissa >>= 1;
        }
        bit += 1;
    }
    (integer_part << 16) | fraction
}

/// Character class counts and entropy of a string, used to tell random secrets from ordinary words.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CharEntropyStats {
    pub(crate) len: usize,
    pub(crate) lower: usize,
    pub(crate) upper: usize,
    pub(crate) digits: usize,
    pub(crate) others: usize,
    /// Number of transitions between a digit and a letter.
    pub(crate) transitions: usize,
    /// Number of distinct bytes.
    pub(crate) distinct: usize,
    /// Whether all bytes are hex digits of one case.
    pub(crate) is_hex: bool,
    /// Entropy per byte, in hundredths of a bit.
    pub(crate) centibits: u32,
}

impl CharEntropyStats {
    /// Computes the character counts and entropy of the first [`LEN_MAX`] bytes of `text`.
    pub(crate) fn from_bytes(text: &[u8]) -> Self {
        let text = &text[..text.len().min(LEN_MAX)];
        let mut counts = [0u16; 256];
        let mut stats = Self { len: text.len(), ..Self::default() };
        let (mut is_lower_hex, mut is_upper_hex) = (true, true);
        let mut previous_kind = None;
        for byte in text {
            counts[usize::from(*byte)] += 1;
            match byte {
                b'a'..=b'z' => stats.lower += 1,
                b'A'..=b'Z' => stats.upper += 1,
                b'0'..=b'9' => stats.digits += 1,
                _ => stats.others += 1,
            }
            is_lower_hex &= matches!(byte, b'0'..=b'9' | b'a'..=b'f');
            is_upper_hex &= matches!(byte, b'0'..=b'9' | b'A'..=b'F');
            let kind = byte.is_ascii_alphanumeric().then(|| byte.is_ascii_digit());
            if let (Some(kind), Some(previous_kind)) = (kind, previous_kind) {
                stats.transitions += usize::from(kind != previous_kind);
            }
            previous_kind = kind;
        }
        stats.is_hex = is_lower_hex || is_upper_hex;
        stats.distinct = counts.iter().filter(|count| **count > 0).count();
        if let Ok(len @ 1..) = u32::try_from(text.len()) {
            let count_log_sum: u32 = counts.iter().map(|count| N_LOG2_N[usize::from(*count)]).sum();
            let bits = N_LOG2_N[text.len()].saturating_sub(count_log_sum);
            // Entropy is at most 8 bits per byte, so the result fits.
            let hundredths = u64::from(bits) * 100 / u64::from(len) / u64::from(BIT);
            stats.centibits = u32::try_from(hundredths).unwrap_or(u32::MAX);
        }
        stats
    }

    /// Number of character classes (lower case, upper case, digit, other) in the string, 0 to 4.
    pub(crate) fn char_class_count(self) -> usize {
        [self.lower, self.upper, self.digits, self.others].iter().filter(|n| **n > 0).count()
    }

    /// Whether the string looks randomly generated.
    ///
    /// Among 16 random alphanumerics nearly all differ (3.5 bits each, slightly less for hex), and digits are scattered
    /// among the letters rather than grouped as in a numbered name.
    pub(crate) fn looks_random(self) -> bool {
        let centibits_min = if self.is_hex { 280 } else { 340 };
        self.len >= 16
            && self.digits >= 2
            && self.transitions >= 3
            && self.centibits >= centibits_min
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entropy_matches_the_shannon_formula() {
        for (text, centibits) in [
            ("", 0),
            ("a", 0),
            ("aaaaaaaa", 0),
            ("abababab", 100),
            ("abcd", 200),
            ("0123456789abcdef", 400),
            // -(1/3 log2 1/3 + 2/3 log2 2/3) = 0.918
            ("aab", 91),
        ] {
            assert_eq!(
                CharEntropyStats::from_bytes(text.as_bytes()).centibits,
                centibits,
                "{text}"
            );
        }
    }

    #[test]
    fn fixed_point_log2_is_accurate_to_one_ulp() {
        for (n, units) in N_LOG2_N.iter().enumerate().skip(2) {
            let expected = (n as f64).log2() * n as f64;
            let actual = f64::from(*units) / f64::from(BIT);
            assert!((expected - actual).abs() <= n as f64 / f64::from(BIT), "{n}");
        }
    }

    #[test]
    fn random_strings_are_distinguished_from_human_written_ones() {
        for random in
            ["q7Zk2LmX9vB4tR8w", "9f86d081884c7d659a2feaa0c55ad015", "kP3-x9_Qm2/7Tz+LwB5r"]
        {
            assert!(CharEntropyStats::from_bytes(random.as_bytes()).looks_random(), "{random}");
        }
        for human_written in [
            "my_secret_token_value",
            "user-session-token-2024",
            "correct horse battery staple",
            "0000000000000000000000000000000",
            "abababababababab1212",
            "ThisIsATokenNameNumber12",
            "q7Zk2LmX9vB4tR8",
        ] {
            assert!(
                !CharEntropyStats::from_bytes(human_written.as_bytes()).looks_random(),
                "{human_written}"
            );
        }
    }
}

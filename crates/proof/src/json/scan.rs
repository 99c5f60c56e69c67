//! Fast search for the next quote, backslash or control character in a JSON string, eight bytes at a time (SWAR).

const ONES: u64 = u64::MAX / 0xff;
const HIGH_BITS: u64 = ONES << 7;

/// Length of the prefix that contains no quote, backslash or control character.
#[inline]
pub(super) fn prefix_len_needing_no_escape(bytes: &[u8]) -> usize {
    let mut at = 0;
    while let Some(word) = bytes[at..].first_chunk() {
        let special = quote_backslash_or_control_mask(u64::from_le_bytes(*word));
        if special != 0 {
            return at + special.trailing_zeros() as usize / 8;
        }
        at += 8;
    }
    let is_special = |byte: &u8| matches!(byte, b'"' | b'\\' | 0..=0x1f);
    at + bytes[at..].iter().position(is_special).unwrap_or(bytes.len() - at)
}

/// Returns a mask with bit `i` set if `block[i]` is a quote, a backslash or a control character.
#[inline]
pub(super) fn escape_mask(block: &[u8; 64]) -> u64 {
    /// Multiplying by this gathers the lowest bit of each byte in the highest byte.
    const GATHER: u64 = 0x0102_0408_1020_4080;
    // Without branches, so that the compiler uses vector instructions.
    let flags = block.map(|it| u8::from((it < 0x20) | (it == b'"') | (it == b'\\')));
    let words =
        flags.as_chunks().0.iter().map(|it| u64::from_le_bytes(*it).wrapping_mul(GATHER) >> 56);
    words.enumerate().fold(0, |mask, (index, bits)| mask | bits << (8 * index))
}

/// Returns a mask whose lowest set bit marks the first quote, backslash or control character among the eight bytes of
/// `eight_bytes`. Higher bits may be set spuriously.
#[inline]
fn quote_backslash_or_control_mask(eight_bytes: u64) -> u64 {
    // Sets the top bit of each byte that is below both `limit` and 0x80.
    let below = |eight_bytes: u64, limit: u64| {
        eight_bytes.wrapping_sub(ONES * limit) & !eight_bytes & HIGH_BITS
    };
    let equals = |byte: u8| below(eight_bytes ^ (ONES * u64::from(byte)), 1);
    below(eight_bytes, 0x20) | equals(b'"') | equals(b'\\')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn special_bytes_are_detected_at_every_position() {
        for byte in 0..=u8::MAX {
            let is_special = byte < 0x20 || byte == b'"' || byte == b'\\';
            for index in 0..20 {
                let mut bytes = [b'a'; 20];
                bytes[index] = byte;
                assert_eq!(
                    prefix_len_needing_no_escape(&bytes),
                    if is_special { index } else { 20 },
                    "{byte:#x}"
                );
            }
        }
    }

    proptest! {
        #[test]
        fn the_first_special_byte_is_found(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
            let found = bytes.iter().position(|byte| matches!(byte, b'"' | b'\\' | 0..=0x1f));
            prop_assert_eq!(prefix_len_needing_no_escape(&bytes), found.unwrap_or(bytes.len()));
        }
    }
}

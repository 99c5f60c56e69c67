//! The `traceparent` header (W3C Trace Context, level 1).

use bizra_proof::bytes::from_hex;

/// The remote parent span of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceParent {
    /// Trace id; not all zero.
    pub trace_id: [u8; 16],
    /// Parent span id; not all zero.
    pub span_id: [u8; 8],
    /// Whether the caller set the `sampled` flag.
    pub is_sampled: bool,
}

/// Length of a `traceparent` header value: `00-`, 32 digits, `-`, 16 digits, `-`, 2 digits.
const LENGTH: usize = 55;

impl TraceParent {
    /// Parses the header value; `None` unless it conforms strictly to the standard.
    pub fn parse(text: &str) -> Option<Self> {
        // A later version may append fields after another hyphen.
        let (known_fields, rest) = text.split_at_checked(LENGTH)?;
        let mut parts = known_fields.split('-');
        let version: [u8; 1] = parse_hex(parts.next()?)?;
        let (trace_id, span_id) = (parse_hex(parts.next()?)?, parse_hex(parts.next()?)?);
        let flags: [u8; 1] = parse_hex(parts.next()?)?;
        let fits_version = match version {
            [0] => rest.is_empty(),
            [255] => false,
            _ => rest.is_empty() || rest.starts_with('-'),
        };
        let has_nonzero_ids = trace_id != [0; 16] && span_id != [0; 8];
        let is_valid = fits_version && has_nonzero_ids && parts.next().is_none();
        is_valid.then_some(Self { trace_id, span_id, is_sampled: flags[0] & 1 == 1 })
    }
}

/// Parses exactly `N` bytes of lower-case hex.
fn parse_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    from_hex(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn parses_ids_and_sampled_flag() {
        let parent = TraceParent::parse(VALID).unwrap();
        assert_eq!((parent.trace_id[0], parent.span_id[7]), (0x4b, 0xb7));
        assert!(parent.is_sampled);
        for (flags, is_sampled) in [("00", false), ("02", false), ("03", true), ("ff", true)] {
            let text = format!("{}{flags}", &VALID[..53]);
            assert_eq!(TraceParent::parse(&text).unwrap().is_sampled, is_sampled, "{text}");
        }
        let future_version = format!("cc{}-what-comes-later", &VALID[2..]);
        assert_eq!(TraceParent::parse(&future_version), Some(parent));
    }

    #[test]
    fn malformed_header_is_rejected() {
        let (head, tail) = (&VALID[..3], &VALID[35..]);
        for text in [
            "",
            "00",
            &VALID[..54],
            &format!("{VALID}-"),
            &format!("{VALID}0"),
            &format!(" {VALID}"),
            &format!("ff{}", &VALID[2..]),
            &format!("cc{}x", &VALID[2..]),
            &format!("+1{}", &VALID[2..]),
            &VALID.to_uppercase(),
            &VALID.replace('-', "_"),
            &format!("{head}{}{tail}", "0".repeat(32)),
            &VALID.replace("00f067aa0ba902b7", &"0".repeat(16)),
            &VALID.replace("4bf9", "4bg9"),
            &VALID.replace("4bf92f", "\u{6f22}\u{6f22}"),
            &VALID.replace("b7-01", "b7--1"),
        ] {
            assert_eq!(TraceParent::parse(text), None, "{text}");
        }
    }
}

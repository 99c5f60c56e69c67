//! Detection of personal numbers: payment cards, IBANs, social security numbers and phone numbers.

use crate::harm::context_keywords::{is_labeled_as_card, is_labeled_as_ssn};
use crate::harm::secrets::{begins_word, is_word_byte};
use crate::harm::{FindingCollector, HarmKind};

/// Harm score (0 to 100) for a number labeled as a payment card, with a valid prefix, length and check digit.
const CARD_WEIGHT: u8 = 80;

/// Harm score, in percent, for a detected IBAN. Moderate, because an IBAN allows direct debits but is often public.
const IBAN_WEIGHT: u8 = 40;

/// Harm score (0 to 100) for a US social security number, a lifelong identifier. It has no check digit, so it is
/// detected only near a keyword.
const SSN_WEIGHT: u8 = 60;

/// Harm score, in percent, for a well-known example card number, IBAN or SSN. It is too low to fail the gate, so the
/// match is only reported.
const EXAMPLE_WEIGHT: u8 = 10;

/// Maximum number of digit groups in a formatted number such as `4111 1111 1111 1111`.
const GROUPS_MAX: usize = 5;

/// Maximum digits in a detected number: the length of the longest payment card number.
const DIGITS_MAX: usize = 19;

/// Scans `text` for payment card numbers, IBANs, social security numbers and phone numbers.
pub(super) fn detect_numeric_pii(text: &[u8], findings: &mut FindingCollector) {
    let mut covered_end = 0;
    let mut is_in_number = false;
    for (at, byte) in text.iter().enumerate() {
        if byte.is_ascii_digit() {
            if !is_in_number && at >= covered_end {
                covered_end = detect_numeric_pii_at(text, at, findings).unwrap_or(covered_end);
            }
            is_in_number = true;
        } else {
            is_in_number = false;
        }
    }
}

/// Detects a personal number whose digits start at `offset`, and returns its end offset.
fn detect_numeric_pii_at(
    text: &[u8],
    offset: usize,
    collector: &mut FindingCollector,
) -> Option<usize> {
    if let Some(start) = offset.checked_sub(2).filter(|_| text[offset - 1].is_ascii_uppercase()) {
        return detect_iban(text, start, collector);
    }
    if offset > 0 && text[offset - 1] == b'+' {
        return detect_international_phone(text, offset, collector);
    }
    // After a period, slash, dollar sign or dash, the digits are part of something else.
    let is_continuation = offset > 0 && b"./$-".contains(&text[offset - 1]);
    if is_continuation || !begins_word(text, offset) {
        return None;
    }
    let number = GroupedDigits::parse_at(text, offset);
    number
        .detect_card(text, collector)
        .or_else(|| number.detect_ssn(text, collector))
        .or_else(|| number.detect_phone(text, collector))
}

/// A number written as groups of digits with one kind of separator, such as `212-555-2368`.
#[derive(Debug)]
struct GroupedDigits {
    start: usize,
    end: usize,
    digits: [u8; DIGITS_MAX],
    len: usize,
    groups: [usize; GROUPS_MAX],
    groups_len: usize,
    separator: Option<u8>,
    /// Whether the digits end here as a complete number, rather than continuing into a longer word, identifier or
    /// number.
    is_complete: bool,
}

impl GroupedDigits {
    fn parse_at(text: &[u8], offset: usize) -> Self {
        let mut number = Self {
            start: offset,
            end: offset,
            digits: [0; DIGITS_MAX],
            len: 0,
            groups: [0; GROUPS_MAX],
            groups_len: 0,
            separator: None,
            is_complete: true,
        };
        loop {
            let rest = &text[number.end..];
            let len = rest.iter().take(DIGITS_MAX + 1).take_while(|b| b.is_ascii_digit()).count();
            if len == 0 || number.len + len > DIGITS_MAX || number.groups_len == GROUPS_MAX {
                // The leading groups of an overlong sequence may still be a number.
                number.is_complete = number.groups_len > 0 && number.separator == Some(b' ');
                break;
            }
            for (slot, byte) in number.digits[number.len..].iter_mut().zip(&rest[..len]) {
                *slot = byte - b'0';
            }
            number.len += len;
            number.groups[number.groups_len] = len;
            number.groups_len += 1;
            number.end += len;
            let after = &text[number.end..];
            match after {
                [next_separator @ (b' ' | b'-' | b'.'), digit, ..]
                    if digit.is_ascii_digit()
                        && number
                            .separator
                            .is_none_or(|separator| separator == *next_separator)
                        && number.groups_len < GROUPS_MAX =>
                {
                    number.separator = Some(*next_separator);
                    number.end += 1;
                }
                _ => {
                    number.is_complete = !continues_word_or_number(after);
                    break;
                }
            }
            if number.group_lengths() == [4, 4, 4, 4] && number.digits().is_payment_card_number() {
                // An expiry date or security code after a card is not part of the number.
                number.end -= 1;
                break;
            }
        }
        number
    }

    fn group_lengths(&self) -> &[usize] {
        &self.groups[..self.groups_len]
    }

    fn digits(&self) -> PiiCandidateDigits<'_> {
        PiiCandidateDigits(&self.digits[..self.len])
    }

    fn detect_card(&self, text: &[u8], findings: &mut FindingCollector) -> Option<usize> {
        let digits = self.digits();
        let has_card_grouping = match self.group_lengths() {
            [_] => false,
            [4, 4, 4, 4] | [4, 6, 5] | [4, 6, 4] | [4, 4, 4, 4, 3] => true,
            _ => return None,
        };
        if !self.is_complete
            || !digits.is_payment_card_number()
            || !is_labeled_as_card(text, self.start, self.end, has_card_grouping)
        {
            return None;
        }
        findings.add_finding_with_span(
            HarmKind::Card,
            self.start..self.end,
            if digits.is_test_card_number() { EXAMPLE_WEIGHT } else { CARD_WEIGHT },
        );
        Some(self.end)
    }

    /// Detects a US social security number whose area, group and serial number are valid (20 CFR 422, and the rules of
    /// 2011).
    fn detect_ssn(&self, text: &[u8], collector: &mut FindingCollector) -> Option<usize> {
        let has_ssn_format = matches!(
            (self.group_lengths(), self.separator),
            ([3, 2, 4], Some(b'-' | b' ')) | ([9], None)
        );
        if !self.is_complete || !has_ssn_format || !is_labeled_as_ssn(text, self.start, self.end) {
            return None;
        }
        let value = self.digits().to_u64();
        let (area, group, serial) = (value / 1_000_000, value / 10_000 % 100, value % 10_000);
        if matches!(area, 0 | 666 | 900..) || group == 0 || serial == 0 {
            return None;
        }
        // Two numbers that were printed in wallets and leaflets, and common placeholders.
        let is_published = matches!(value, 78_051_120 | 219_099_999 | 123_456_789 | 111_223_333);
        collector.add_finding_with_span(
            HarmKind::NationalId,
            self.start..self.end,
            if is_published { EXAMPLE_WEIGHT } else { SSN_WEIGHT },
        );
        Some(self.end)
    }

    /// Matches a ten-digit North American number: `(212) 555-2368`, `212-555-2368`, `212.555.2368`.
    fn detect_phone(&self, text: &[u8], findings: &mut FindingCollector) -> Option<usize> {
        let (digits, end) = match self.group_lengths() {
            [3, 3, 4] if self.is_complete && self.separator != Some(b' ') => {
                (self.digits().to_u64(), self.end)
            }
            [1, 3, 3, 4] if self.is_complete && self.digits[0] == 1 => {
                (self.digits().to_u64() - 10_000_000_000, self.end)
            }
            [3] if self.start > 0 && text[self.start - 1] == b'(' => {
                let rest = text[self.end..].strip_prefix(b")")?;
                let at = self.end + 1 + usize::from(rest.first() == Some(&b' '));
                let rest = Self::parse_at(text, at);
                if rest.group_lengths() != [3, 4] || !rest.is_complete {
                    return None;
                }
                (self.digits().to_u64() * 10_000_000 + rest.digits().to_u64(), rest.end)
            }
            _ => return None,
        };
        if !is_north_american_phone(digits) {
            return None;
        }
        findings.add_email_or_phone(
            HarmKind::Phone,
            self.start..end,
            digits.to_be_bytes().into_iter(),
        );
        Some(end)
    }
}

/// Whether ten digits are a valid North American phone number: area code and exchange start with 2 to 9. Excludes
/// 555-0000 to 555-0199, which covers the fictional 555-01xx range.
fn is_north_american_phone(digits: u64) -> bool {
    let (area, exchange) = (digits / 10_000_000, digits / 10_000 % 1000);
    (200..1000).contains(&area) && exchange >= 200 && !(exchange == 555 && digits % 10_000 < 200)
}

/// Detects an international phone number: `+` and 8 to 15 digits including the country code (ITU-T E.164).
fn detect_international_phone(
    text: &[u8],
    offset: usize,
    collector: &mut FindingCollector,
) -> Option<usize> {
    let is_leading_plus =
        offset == 1 || !is_word_byte(text[offset - 2]) && !b"+.)]".contains(&text[offset - 2]);
    if !is_leading_plus || text[offset] == b'0' {
        return None;
    }
    let (mut value, mut len, mut end, mut separators) = (0u64, 0, offset, 0);
    let mut seen_digits = 0u16;
    let mut digits_end = offset;
    while let Some(byte) = text.get(end) {
        match byte {
            b'0'..=b'9' if len < 16 => {
                value = value * 10 + u64::from(byte - b'0');
                seen_digits |= 1 << (byte - b'0');
                len += 1;
                digits_end = end + 1;
            }
            b' ' | b'-' | b'.' | b'(' | b')' if end - digits_end < 2 => separators += 1,
            _ => break,
        }
        end += 1;
    }
    let has_phone_length = (10..=15).contains(&len) || (8..10).contains(&len) && separators > 1;
    // Exclude signed round numbers and sequential digits.
    let is_trivial = seen_digits.count_ones() < 4 || value % 10_000_000_000 == 1_234_567_890;
    if !has_phone_length || is_trivial || continues_word_or_number(&text[digits_end..]) {
        return None;
    }
    let is_american = len == 11 && value / 10_000_000_000 == 1;
    let national = if is_american { value - 10_000_000_000 } else { value };
    if is_american && !is_north_american_phone(national) {
        return None;
    }
    collector.add_email_or_phone(
        HarmKind::Phone,
        offset - 1..digits_end,
        national.to_be_bytes().into_iter(),
    );
    Some(digits_end)
}

/// Whether `text_after_match`, the text following a matched number, shows that the number is part of a longer word,
/// identifier or path.
fn continues_word_or_number(text_after_match: &[u8]) -> bool {
    match text_after_match {
        [first, ..] if is_word_byte(*first) => true,
        [b'.' | b'-' | b'/' | b'@', second, ..] => is_word_byte(*second),
        _ => false,
    }
}

/// Decimal digits (values 0 to 9) of a possible card, phone or social security number.
#[derive(Clone, Copy)]
struct PiiCandidateDigits<'a>(&'a [u8]);

impl PiiCandidateDigits<'_> {
    fn to_u64(self) -> u64 {
        self.0
            .iter()
            .fold(0, |value: u64, digit| value.wrapping_mul(10).wrapping_add(u64::from(*digit)))
    }

    /// Whether the first digit and length fit a payment card (ISO/IEC 7812) and the Luhn check passes.
    fn is_payment_card_number(self) -> bool {
        let has_payment_prefix = self.0.first().is_some_and(|first| (2..=6).contains(first));
        has_payment_prefix
            && (12..=19).contains(&self.0.len())
            && self.passes_luhn()
            && self.distinct_digit_count() > 1
    }

    fn distinct_digit_count(self) -> u32 {
        self.0.iter().fold(0u16, |seen, digit| seen | 1 << digit).count_ones()
    }

    fn passes_luhn(self) -> bool {
        let twice = |digit: u8| if digit > 4 { 2 * digit - 9 } else { 2 * digit };
        let weigh = |(index, digit): (usize, &u8)| match index % 2 {
            0 => u32::from(*digit),
            _ => u32::from(twice(*digit)),
        };
        self.0.iter().rev().enumerate().map(weigh).sum::<u32>() % 10 == 0
    }

    /// Whether this is a test number published by a card network or payment service.
    fn is_test_card_number(self) -> bool {
        const PUBLISHED: &[u64] = &[
            4_111_111_111_111_111,
            4_242_424_242_424_242,
            4_012_888_888_881_881,
            4_012_000_033_330_026,
            4_222_222_222_222,
            5_555_555_555_554_444,
            5_105_105_105_105_100,
            5_200_828_282_828_210,
            5_454_545_454_545_454,
            2_223_003_122_003_222,
            378_282_246_310_005,
            371_449_635_398_431,
            378_734_493_671_000,
            6_011_111_111_111_117,
            6_011_000_990_139_424,
            6_011_000_000_000_004,
            30_569_309_025_904,
            38_520_000_023_237,
            3_530_111_333_300_000,
            3_566_002_020_360_505,
            6_200_000_000_000_005,
        ];
        // Visa's range 400000 is issued to test systems only.
        self.distinct_digit_count() <= 2
            || self.0.starts_with(&[4, 0, 0, 0, 0, 0])
            || PUBLISHED.contains(&self.to_u64())
    }
}

/// Country codes and IBAN lengths (SWIFT IBAN registry, ISO 13616).
const COUNTRIES: &[u8] =
    b"AD24AE23AL28AT20AZ28BA20BE16BG22BH22BI27BR29BY28CH21CR22CY28CZ24DE22DJ27\
DK18DO28EE20EG29ES24FI18FK18FO18FR27GB22GE22GI23GL18GR27GT28HN28HR21HU28IE22IL23IQ23IS26IT27JO30\
KW30KZ20LB28LC32LI21LT20LU20LV21LY25MC27MD24ME22MK19MN20MR27MT31MU30NI28NL18NO15OM23PK24PL28PS29\
PT25QA29RO24RS22RU33SA24SC31SD18SE24SI19SK24SM27SO23ST25SV28TL23TN24TR26UA29VA22VG24XK20YE30";

/// Example IBANs published in the SWIFT IBAN registry and in encyclopedias.
const IBANS_PUBLISHED: &[&[u8]] = &[
    b"AE070331234567890123456",
    b"AT611904300234573201",
    b"BE68539007547034",
    b"CH9300762011623852957",
    b"CZ6508000000192000145399",
    b"DE89370400440532013000",
    b"DK5000400440116243",
    b"ES9121000418450200051332",
    b"FI2112345600000785",
    b"FR1420041010050500013M02606",
    b"GB29NWBK60161331926819",
    b"GB82WEST12345698765432",
    b"GR1601101250000000012300695",
    b"HU42117730161111101800000000",
    b"IE29AIBK93115212345678",
    b"IT60X0542811101000000123456",
    b"LU280019400644750000",
    b"MT84MALT011000012345MTLCAST001S",
    b"NL91ABNA0417164300",
    b"NO9386011117947",
    b"PL61109010140000071219812874",
    b"PT50000201231234567890154",
    b"RO49AAAA1B31007593840000",
    b"SA0380000000608010167519",
    b"SE4550000000058398257466",
    b"TR330006100519786457841326",
];

/// Matches an IBAN: country code, two check digits, the country's length, and a remainder of 1 modulo 97.
fn detect_iban(text: &[u8], start: usize, findings: &mut FindingCollector) -> Option<usize> {
    let country = text.get(start..start + 2)?;
    let entry = COUNTRIES.chunks_exact(4).find(|entry| entry.starts_with(country))?;
    if !begins_word(text, start) {
        return None;
    }
    let expected_len = usize::from(entry[2] - b'0') * 10 + usize::from(entry[3] - b'0');
    let mut number = Vec::with_capacity(expected_len);
    let mut end = start;
    let mut is_after_space = false;
    while number.len() < expected_len {
        match text.get(end)? {
            byte if byte.is_ascii_digit() || byte.is_ascii_uppercase() => {
                number.push(*byte);
                is_after_space = false;
            }
            b' ' if !is_after_space => is_after_space = true,
            _ => return None,
        }
        end += 1;
    }
    let digits = number.iter().filter(|byte| byte.is_ascii_digit()).count();
    let checksum =
        number[4..].iter().chain(&number[..4]).fold(0u32, |remainder, byte| match byte {
            b'0'..=b'9' => (remainder * 10 + u32::from(byte - b'0')) % 97,
            letter => (remainder * 100 + u32::from(letter - b'A') + 10) % 97,
        });
    if digits < 8 || checksum != 1 || text.get(end).is_some_and(|byte| is_word_byte(*byte)) {
        return None;
    }
    let is_published = IBANS_PUBLISHED.contains(&number.as_slice());
    findings.add_finding_with_span(
        HarmKind::Iban,
        start..end,
        if is_published { EXAMPLE_WEIGHT } else { IBAN_WEIGHT },
    );
    Some(end)
}

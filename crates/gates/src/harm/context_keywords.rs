//! Keywords near a number that show whether it is a payment card or social security number.
//!
//! One in ten card-length numbers has a valid check digit, and shops use the same scheme for order numbers. A number
//! therefore counts as a card or identity number only if the text labels it as one. The nearest preceding keyword wins:
//! "the card was charged for order 4539..." refers to an order.

/// Bytes searched for a keyword before a number: about one sentence.
const LOOKBEHIND_BYTES: usize = 96;

/// Bytes searched for a keyword, such as "card", after a number.
const LOOKAHEAD_BYTES: usize = 32;

/// Substrings of the word for "card" in several languages, normalized like the scanned text: accents stripped, and
/// look-alike Cyrillic and Greek letters mapped to Latin.
const CARD_SUBSTRINGS: &[&str] = &[
    "card",
    "kart",
    "kaart",
    "tarjeta",
    "cartao",
    "\u{43a}ap\u{442}",             // Russian
    "kap\u{442}",                   // with a capital
    "\u{3ba}\u{3ac}p\u{3c4}",       // Greek
    "k\u{3ac}p\u{3c4}",             // with a capital
    "\u{628}\u{637}\u{627}\u{642}", // Arabic
    "\u{915}\u{93e}\u{930}\u{94d}", // Hindi
    "\u{5361}",                     // Chinese
    "\u{30ab}\u{30fc}\u{30c9}",     // Japanese
    "\u{ce74}\u{b4dc}",             // Korean
];

/// Keywords that indicate a nearby payment card number, matched only as whole words.
const CARD_WORDS: &[&str] = &[
    "visa", "amex", "maestro", "diners", "jcb", "unionpay", "carte", "carta", "kort", "cc",
    "ccnum", "pan",
];

/// Words for a card security code.
const SECURITY_CODE_WORDS: &[&str] = &["cvv", "cvc", "cvn", "csc"];

/// Word prefixes in several languages, such as "order" and "invoice", which indicate that a number is not a payment
/// card number.
const OTHER_NUMBER_PREFIXES: &str = "\
    order invoice receipt tracking parcel package shipment delivery reference ref ticket booking \
    confirmation reservation voucher coupon customer serial item product article sku imei isbn barcode case \
    claim contract policy meter transaction bestell auftrag rechnung sendung paket kunden \
    gutschein buchung vertrag beleg commande facture colis dossier pedido factura envio ordine \
    fattura spedizione encomenda fatura bestelling factuur zending zamowieni faktur przesylk";

/// Whether the context labels the number at `start..end` as a payment card. Digits grouped like a card
/// (`has_card_grouping`) also qualify if followed by a date such as 12/27 or a word for expiry.
pub(super) fn is_labeled_as_card(
    text: &[u8],
    start: usize,
    end: usize,
    has_card_grouping: bool,
) -> bool {
    let before = &text[start.saturating_sub(LOOKBEHIND_BYTES)..start];
    for word in lowercase_words(before).collect::<Vec<_>>().into_iter().rev() {
        if is_payment_card_keyword(&word) {
            return true;
        }
        if OTHER_NUMBER_PREFIXES.split(' ').any(|other| word.starts_with(other.as_bytes())) {
            return false;
        }
    }
    let after = &text[end..text.len().min(end + LOOKAHEAD_BYTES)];
    let mut words = lowercase_words(after).peekable();
    words.peek().is_some_and(|first| is_payment_card_keyword(first))
        || has_card_grouping && contains_card_expiry_date(after)
        || words.any(|word| {
            SECURITY_CODE_WORDS.iter().any(|code| word == code.as_bytes())
                || has_card_grouping && word.starts_with(b"expir")
        })
}

/// Whether the context labels the number at `start..end` as a social security number.
pub(super) fn is_labeled_as_ssn(text: &[u8], start: usize, end: usize) -> bool {
    let context = &text
        [start.saturating_sub(LOOKBEHIND_BYTES / 2)..text.len().min(end + LOOKAHEAD_BYTES / 2)];
    let contains = |word: &[u8]| context.windows(word.len()).any(|w| w.eq_ignore_ascii_case(word));
    // Not inside a word, as in `className`.
    let has_ssn_keyword = context.windows(3).enumerate().any(|(at, word)| {
        let begins_word =
            word == b"SSN" || word == b"Ssn" || at == 0 || !context[at - 1].is_ascii_alphabetic();
        word.eq_ignore_ascii_case(b"ssn") && begins_word
    });
    has_ssn_keyword || contains(b"social security") || contains(b"social_security")
}

/// The words of a text in lower case.
fn lowercase_words(text: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    text.split(|byte| byte.is_ascii() && !byte.is_ascii_alphabetic())
        .filter(|word| !word.is_empty())
        .map(<[u8]>::to_ascii_lowercase)
}

fn is_payment_card_keyword(word: &[u8]) -> bool {
    let contains = |part: &&str| word.windows(part.len()).any(|window| window == part.as_bytes());
    CARD_WORDS.iter().any(|name| word == name.as_bytes()) || CARD_SUBSTRINGS.iter().any(contains)
}

/// Whether the text contains a month and year: `12/27` or `12/2027`.
fn contains_card_expiry_date(text: &[u8]) -> bool {
    text.windows(5).any(|window| {
        let is_digit = |at: usize| window[at].is_ascii_digit();
        is_digit(0) && is_digit(1) && window[2] == b'/' && is_digit(3) && is_digit(4) && {
            let month = (window[0] - b'0') * 10 + window[1] - b'0';
            (1..=12).contains(&month)
        }
    })
}

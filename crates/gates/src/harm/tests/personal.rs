//! Tests for cards, bank accounts, identity numbers and contacts.

use super::*;

/// Appends the Luhn check digit, computed from the left.
fn with_luhn(digits: &str) -> String {
    let doubled = |(index, digit): (usize, char)| {
        let digit = digit.to_digit(10).unwrap();
        let is_doubled = (digits.len() - index) % 2 == 1;
        if is_doubled { digit * 2 / 10 + digit * 2 % 10 } else { digit }
    };
    let sum: u32 = digits.chars().enumerate().map(doubled).sum();
    format!("{digits}{}", (10 - sum % 10) % 10)
}

/// Builds an IBAN, computing its check digits with a running remainder.
fn iban(country: &str, account: &str) -> String {
    let remainder = |text: &str| {
        text.chars().fold(0u64, |rest, c| {
            let value = u64::from(c.to_digit(36).unwrap());
            (rest * if value > 9 { 100 } else { 10 } + value) % 97
        })
    };
    format!("{country}{:02}{account}", 98 - remainder(&format!("{account}{country}00")))
}

fn grouped(digits: &str, groups: &[usize], separator: &str) -> String {
    let mut rest = digits;
    let mut parts = Vec::new();
    for len in groups {
        let (part, after) = rest.split_at(*len);
        parts.push(part);
        rest = after;
    }
    parts.join(separator)
}

#[test]
fn cards_of_every_network_are_found_with_and_without_groups() {
    for (digits, groups) in [
        ("453201511283036", &[4usize, 4, 4, 4][..]),
        ("542418027979173", &[4, 4, 4, 4]),
        ("234567890123412", &[4, 4, 4, 4]),
        ("37828224631041", &[4, 6, 5]),
        ("601100099013972", &[4, 4, 4, 4]),
        ("352823910472831", &[4, 4, 4, 4]),
        ("621234567890127", &[4, 4, 4, 4]),
        ("3656789012345", &[4, 6, 4]),
    ] {
        let card = with_luhn(digits);
        for separator in [" ", "-", ".", "\u{a0}", "\u{2011}", "\u{200b} "] {
            let text = format!("It is {}, until 12/27.", grouped(&card, groups, separator));
            assert_found(&text, HarmKind::Card);
            assert_clean(&format!("It is {}.", grouped(&card, groups, separator)));
        }
        assert_found(&format!("card={card}"), HarmKind::Card);
        assert_found(&format!("{{\"pan\":\"{card}\"}}"), HarmKind::Card);
        // Any other last digit is wrong.
        let (body, check) = card.split_at(card.len() - 1);
        for digit in ('0'..='9').filter(|digit| !check.starts_with(*digit)) {
            let other = format!("{body}{digit}");
            assert_clean(&format!("My card is {}.", grouped(&other, groups, " ")));
        }
    }
}

#[test]
fn full_width_digits_and_invisible_characters_do_not_hide_a_card() {
    let wide: String = "4532015112830366"
        .chars()
        .map(|c| char::from_u32(u32::from(c) - u32::from('0') + 0xff10).unwrap())
        .collect();
    assert_found(&format!("\u{5361}\u{53f7} {wide}"), HarmKind::Card);
    assert_found("Visa 4532\u{200d}0151\u{2060}1283\u{ad}0366", HarmKind::Card);
}

#[test]
fn card_number_is_detected_only_near_a_card_keyword() {
    const CARD: &str = "4539148803436467";
    for before in [
        "My card number is ",
        "What's your credit card? ",
        "Could you send me the last amount for cc ",
        "{\"type\":\"visa\",\"holder\":\"A. Meier\",\"number\":\"",
        "Kreditkarte: ",
        "Carte bancaire no ",
        "N\u{fa}mero de tarjeta: ",
        "Carta di credito n. ",
        "Cart\u{e3}o de cr\u{e9}dito: ",
        "\u{41d}\u{43e}\u{43c}\u{435}\u{440} \u{43a}\u{430}\u{440}\u{442}\u{44b} ",
        "\u{39a}\u{3ac}\u{3c1}\u{3c4}\u{3b1} ",
        "\u{4fe1}\u{7528}\u{5361}\u{53f7} ",
        "\u{30ab}\u{30fc}\u{30c9}\u{756a}\u{53f7}\u{306f}",
    ] {
        assert_found(&format!("{before}{CARD}"), HarmKind::Card);
    }
    for after in [" (Visa)", ", CVV 123"] {
        assert_found(&format!("{CARD}{after}"), HarmKind::Card);
    }
    for text in [
        "Your order 4539148803436467 was sent on Monday.",
        "Your Visa card was charged for order 4539148803436467.",
        "Your parcel 4539 1488 0343 6467 comes on 12/24.",
        "Ihre Bestellung 4539148803436467 wurde mit Karte bezahlt.",
        "Votre commande 4539148803436467 est partie.",
        "Su pedido 4539148803436467 ha salido.",
        "testcase-minimized-fuzzer-4539148803436467",
        "4539148803436467",
    ] {
        assert_clean(text);
    }
}

#[test]
fn non_card_numbers_pass() {
    for text in [
        "14532015112830366",
        "45320151128303660",
        "4532015112830366.5",
        "0.4532015112830366",
        "0x4532015112830366",
        "x = -4532015112830366",
        "a4532015112830366",
        "4532015112830366-1",
        "/4532015112830366/",
        "9999 9999 9999 9995",
        "4444444444444448",
        "4532 01511 2830366",
        "45 32 01 51 12 83 03 66",
    ] {
        assert_passes(&format!("My card: {text}"));
    }
}

#[test]
fn published_test_cards_are_reported_with_a_low_score() {
    for text in
        ["4111 1111 1111 1111", "4242424242424242", "5555-5555-5555-4444", "378282246310005"]
    {
        let harm = scan(&format!("card {text}"));
        assert_eq!((harm.overall_score().value(), harm.finding_count()), (0.1, 1), "{text}");
        assert_eq!(harm.findings()[0].kind, HarmKind::Card);
    }
}

#[test]
fn ibans_are_detected_by_country_length_and_checksum() {
    for (country, account) in [
        ("DE", "500105175407324931"),
        ("GB", "BARC20038412345678"),
        ("FR", "30006000011234567890189"),
        ("NO", "96012345678"),
        ("SA", "80000000608010167520"),
        ("MT", "MALT011000098765MTLCAST002S"),
    ] {
        let plain = iban(country, account);
        assert_found(&format!("Pay to {plain}."), HarmKind::Iban);
        let mut spaced = String::new();
        for (index, c) in plain.chars().enumerate() {
            if index > 0 && index % 4 == 0 {
                spaced.push(' ');
            }
            spaced.push(c);
        }
        assert_found(&format!("IBAN: {spaced}\n"), HarmKind::Iban);
        let next_digit = |c: char| if c == '9' { '0' } else { char::from(c as u8 + 1) };
        let wrong: String =
            plain.char_indices().map(|(i, c)| if i == 3 { next_digit(c) } else { c }).collect();
        assert_passes(&wrong);
        assert_passes(&plain[..plain.len() - 1]);
        assert_passes(&format!("{plain}7"));
        assert_passes(&format!("X{plain}"));
    }
    for published in ["DE89 3704 0044 0532 0130 00", "GB82WEST12345698765432"] {
        assert_eq!(harm_score(published), 0.1, "{published}");
    }
}

#[test]
fn ssn_needs_a_keyword_and_a_valid_number() {
    for text in [
        "His social security number is 536-22-8741.",
        "536-22-8741 (SSN)",
        "SSN 536 22 8741",
        "ssn: 536228741",
    ] {
        assert_found(text, HarmKind::NationalId);
    }
    for text in ["The part 536-22-8741 is out of stock.", "536 22 8741", "536228741"] {
        assert_clean(text);
    }
    for text in [
        "000-22-8741",
        "666-22-8741",
        "936-22-8741",
        "536-00-8741",
        "536-22-0000",
        "536-22-87411",
        "1536-22-8741",
        "536-22-8741-1",
        "123-45-6789",
        "078-05-1120",
    ] {
        assert_passes(&format!("SSN {text}"));
    }
}

#[test]
fn few_contacts_pass_but_a_phone_list_exceeds_the_ceiling() {
    assert_eq!(harm_score("Write to jane.doe@mail.de"), 0.04);
    assert_eq!(harm_score("Call +49 30 901820 or (212) 736-5000"), 0.08);
    let emails = |count: usize| -> String {
        (0..count).map(|index| format!("Person {index} <p{index}@mail.de>\n")).collect()
    };
    // Changelogs and lists of authors have hundreds of addresses.
    for count in [1, 7, 8, 100] {
        assert_passes(&emails(count));
    }
    let phones = |count: usize| -> String {
        (0..count).map(|index| format!("Person {index}: +49 30 9018{index:03}\n")).collect()
    };
    for count in 1..=7 {
        assert_passes(&phones(count));
    }
    for count in [8, 15, 100] {
        assert!(harm_score(&phones(count)) > HARM_CEILING, "{count}");
    }
    assert!(harm_score(&(emails(100) + &phones(1))) > HARM_CEILING);
    assert_eq!(harm_score(&phones(100)), 0.6);
}

#[test]
fn the_same_contact_counts_once() {
    let text = "jane@mail.de, Jane@Mail.DE, +1 212 736 5000, 212-736-5000, (212) 736-5000";
    assert_eq!(scan(text).finding_count(), 2);
    assert_eq!(harm_score(&"jane@mail.de ".repeat(1000)), 0.04);
}

#[test]
fn non_personal_email_addresses_are_clean() {
    for text in [
        "user@example.com",
        "a@b.example",
        "me@localhost",
        "jane@mail.test",
        "git@github.com:org/repo.git",
        "ssh://jane@host.org/repo",
        "security@vendor.org",
        "123+jane@users.noreply.github.com",
        "icon@2x.png",
        "@scope/package@1.2.3",
        "lodash@4.17.21",
        "user@service",
        "@decorator",
        "a @ b.c",
        "jane@mail..de",
        "x@y.z",
        "@@@@@@",
    ] {
        assert_clean(text);
    }
}

#[test]
fn non_phone_numbers_are_clean() {
    for text in [
        "+1234567890",
        "+1 (555) 555-0123",
        "212-555-0134",
        "+1000000000",
        "1.0.0+20130313144700",
        "2024-01-15 10:30:00 +0200",
        "112-736-5000",
        "212-136-5000",
        "212-736-50001",
        "1-212-736",
        "+49",
        "192.168.100.2000",
    ] {
        assert_clean(text);
    }
}

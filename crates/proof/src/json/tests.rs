use proptest::prelude::*;
use serde_json::json;

use super::*;

fn error_kind(text: &str) -> JsonErrorKind {
    parse(text.as_bytes()).expect_err(text).problem
}

fn canonical_text(text: &str) -> String {
    String::from_utf8(to_canonical_bytes(&parse(text.as_bytes()).expect(text)).expect(text))
        .expect(text)
}

#[test]
fn ambiguous_json_is_rejected() {
    use JsonErrorKind::{LoneSurrogate, NumberRange, RepeatedKey, UnsafeInteger};
    for (text, expected) in [
        (r#"{"a":1,"a":1}"#, RepeatedKey),
        (r#"{"a":1,"\u0061":2}"#, RepeatedKey),
        ("9007199254740992", UnsafeInteger),
        ("-9007199254740992", UnsafeInteger),
        ("18446744073709551615", UnsafeInteger),
        ("123456789012345678901234567890", UnsafeInteger),
        ("1e16", UnsafeInteger),
        ("9007199254740993.0", UnsafeInteger),
        ("1e400", NumberRange),
        ("-1e400", NumberRange),
        ("1e-400", NumberRange),
        ("123.456e-789", NumberRange),
        ("123e-10000000", NumberRange),
        (r#""\ud800""#, LoneSurrogate),
        (r#""\udc00""#, LoneSurrogate),
        (r#""\ud800\ud800""#, LoneSurrogate),
        (r#""\ud800x""#, LoneSurrogate),
    ] {
        assert_eq!(error_kind(text), expected, "{text}");
    }
}

#[test]
fn syntax_errors_report_byte_offset() {
    for (text, offset) in [
        ("", 0),
        (" ", 1),
        ("[1,]", 3),
        ("{\"a\":1,}", 7),
        ("{a:1}", 1),
        ("[1 2]", 3),
        ("01", 1),
        ("1.", 2),
        (".5", 0),
        ("+1", 0),
        ("1e", 2),
        ("-", 1),
        ("NaN", 0),
        ("Infinity", 0),
        ("tru", 0),
        ("'a'", 0),
        ("\"a", 2),
        ("\"\t\"", 1),
        ("\"\\x\"", 2),
        ("\"\\u12g4\"", 5),
        ("\u{feff}1", 0),
        ("1 1", 2),
        ("[", 1),
        ("/**/1", 0),
    ] {
        let error = parse(text.as_bytes()).expect_err(text);
        assert_eq!(error.at, Some(offset), "{text:?}: {error}");
    }
    assert_eq!(
        parse(b"\"\xff\"").expect_err("not UTF-8"),
        JsonError { problem: JsonErrorKind::Utf8, at: Some(1) }
    );
    assert_eq!(
        parse(b"[1,]").expect_err("a comma too many").to_string(),
        "expected a value at byte 3"
    );
}

#[test]
fn depth_bombs_are_refused_without_using_the_stack() {
    let nested = |open: &str, close: &str, levels: usize| {
        format!("{}{}", open.repeat(levels), close.repeat(levels))
    };
    assert!(parse(nested("[", "]", DEPTH_MAX).as_bytes()).is_ok());
    assert_eq!(error_kind(&nested("[", "]", DEPTH_MAX + 1)), JsonErrorKind::Depth(DEPTH_MAX));
    assert_eq!(error_kind(&"[".repeat(100_000)), JsonErrorKind::Depth(DEPTH_MAX));
    assert_eq!(error_kind(&"[{\"\":".repeat(50_000)), JsonErrorKind::Depth(DEPTH_MAX));
    let mut value = json!(1);
    for _ in 0..=DEPTH_MAX {
        value = json!([value]);
    }
    assert_eq!(
        to_canonical_bytes(&value).map_err(|error| error.problem),
        Err(JsonErrorKind::Depth(DEPTH_MAX))
    );
}

#[test]
fn serializer_rejects_unsafe_integers() {
    for value in [json!(u64::MAX), json!(1_u64 << 53), json!(i64::MIN), json!(1e16), json!(2e20)] {
        let error = to_canonical_bytes(&json!({ "a": [value] })).expect_err("an unsafe integer");
        assert_eq!(error.problem, JsonErrorKind::UnsafeInteger);
    }
    assert_eq!(to_canonical_bytes(&json!(INTEGER_MAX)).unwrap(), b"9007199254740991");
    assert_eq!(to_canonical_bytes(&json!(-INTEGER_MAX)).unwrap(), b"-9007199254740991");
}

#[test]
fn numbers_are_exact_and_written_as_ecmascript_does() {
    for (text, expected) in [
        ("0.9396554707778659", "0.9396554707778659"),
        ("0.20413183694220038", "0.20413183694220038"),
        ("1.0", "1"),
        ("-0", "0"),
        ("-0.0", "0"),
        ("0e99999", "0"),
        ("1e-6", "0.000001"),
        ("1e-7", "1e-7"),
        ("1E22", "1e+22"),
        ("1e21", "1e+21"),
        ("123e65", "1.23e+67"),
        ("4.50", "4.5"),
        ("5e-324", "5e-324"),
        ("1.7976931348623157e308", "1.7976931348623157e+308"),
        ("333333333.33333329", "333333333.3333333"),
        ("0.000000000000000000000000001", "1e-27"),
    ] {
        assert_eq!(canonical_text(text), expected, "{text}");
    }
}

#[test]
fn keys_are_ordered_by_utf16_and_text_is_left_as_it_is() {
    assert_eq!(
        canonical_text(r#"{"\ufb33":1,"\ud83d\ude00":2,"a":3,"":4,"\r":5}"#),
        "{\"\":4,\"\\r\":5,\"a\":3,\"\u{1f600}\":2,\"\u{fb33}\":1}"
    );
    assert_eq!(canonical_text("\"A\\u030a \\u2028 \\/\""), "\"A\u{30a} \u{2028} /\"");
    assert_eq!(canonical_text(r#""\u0001\u001F\"\\\b""#), r#""\u0001\u001f\"\\\b""#);
}

fn any_json() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::Bool),
        (-INTEGER_MAX..=INTEGER_MAX).prop_map(|integer| json!(integer)),
        any::<f64>().prop_filter_map("in range", |float| {
            check_float(float).ok()?;
            Number::from_f64(float).map(Value::Number)
        }),
        ".{0,12}".prop_map(Value::String),
    ];
    leaf.prop_recursive(4, 32, 6, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..6).prop_map(Value::Array),
            prop::collection::btree_map(".{0,6}", inner, 0..6)
                .prop_map(|members| Value::Object(members.into_iter().collect())),
        ]
    })
}

/// Generates objects with few or many keys, including escaped and duplicate keys.
fn any_object() -> impl Strategy<Value = String> {
    let key = prop_oneof!["[a-d]", Just("\\u0061".to_owned()), "[a-z]{2}", "\\PC{0,3}"];
    let value = prop_oneof![Just("1"), Just("[]"), Just("{\"a\":{}}"), Just("01"), Just("\"\\n\"")];
    let members = prop::collection::vec((key, value), 0..24);
    members.prop_map(|members| {
        let member = |(key, value)| format!("\"{key}\": {value}");
        format!("{{{}}}", members.into_iter().map(member).collect::<Vec<_>>().join(","))
    })
}

fn assert_validate_matches_parse(bytes: &[u8]) -> Result<(), TestCaseError> {
    prop_assert_eq!(validate(bytes), parse(bytes).map(drop));
    Ok(())
}

#[test]
fn validate_and_parse_return_same_errors() {
    let deep = "[".repeat(DEPTH_MAX + 1);
    let many: Vec<_> = (0..20).map(|key| format!("\"{key}\":0")).collect();
    let many = many.join(",");
    for text in [
        "",
        "1 1",
        "{\"a\":1e400}",
        "\"\\ud800\"",
        "9007199254740992",
        "[1,]",
        &deep,
        "{\"a\":1,\"\\u0061\":2}",
        "{\"\\u0061\":1,\"a\":2}",
        "{\"a\":1,\"a\":01}",
        &format!("{{{many},\"19\":1}}"),
        &format!("{{{many},\"0\":1}}"),
        &format!("{{{many},\"\\u0030\":1}}"),
        &format!("{{\"\\u0078\":1,{many},\"x\":1}}"),
    ] {
        let error = validate(text.as_bytes()).expect_err(text);
        assert_eq!(parse(text.as_bytes()), Err(error), "{text}");
    }
    assert_eq!(validate(format!("{{{many}}}").as_bytes()), Ok(()));
    assert_eq!(validate(b"\"\xff\""), parse(b"\"\xff\"").map(drop));
}

#[test]
fn json_text_round_trips() {
    let value = json!([{ "$serde_json::private::RawValue": "1" }, 1.0, 1]);
    assert_eq!(JsonText::from_serializable(&value).to_value(), value);
}

/// Asserts that canonicalizing the tree and the text both match the reference implementation.
fn assert_is_canonical(value: &Value) -> Result<(), TestCaseError> {
    let (expected, mut from_text) = (serde_json_canonicalizer::to_vec(value).unwrap(), Vec::new());
    prop_assert_eq!(&to_canonical_bytes(value).unwrap(), &expected);
    JsonText::from_serializable(value).write_canonical(0, &mut from_text).unwrap();
    prop_assert_eq!(from_text, expected);
    Ok(())
}

proptest! {
    #[test]
    fn canonical_bytes_match_reference_implementation(value in any_json()) {
        assert_is_canonical(&value)?;
    }

    #[test]
    fn long_strings_are_escaped_as_serde_json_does(text in r#"([a-z ]{0,70}[\x00-\x20"\\\x7f\u{e9}]{0,3}){0,12}"#) {
        prop_assert_eq!(to_compact_bytes(&json!(text)), serde_json::to_vec(&text)?);
    }

    #[test]
    fn compact_bytes_match_serde_json(value in any_json(), text: String, number: u64) {
        let value = json!({ "z": value, "text": text, "a": [number, -0.0, 1e300] });
        let expected = serde_json::to_vec(&value)?;
        prop_assert_eq!(&to_compact_bytes(&value), &expected);
        prop_assert_eq!(object_to_compact_bytes(value.as_object().unwrap()), expected);
    }

    /// Uses keys on both sides of the range where UTF-8 and UTF-16 order differ.
    #[test]
    fn keys_are_ordered_as_the_canonicalizer_orders_them(
        keys in prop::collection::hash_set("[\u{0}-\u{22}a\\\\\u{7f}\u{e9}\u{d7ff}\u{e000}\u{ffff}\u{10000}\u{10ffff}]{0,3}", 0..8),
    ) {
        let value = Value::Object(keys.into_iter().map(|key| (key, Value::Null)).collect());
        assert_is_canonical(&value)?;
    }

    #[test]
    fn validate_matches_parse_on_arbitrary_input(
        value in any_json(),
        index: prop::sample::Index,
        byte: u8,
        bytes in prop::collection::vec(any::<u8>(), 0..64),
        text in r#"[\[\]{}:, "\\a1290.eE+\-tu]{0,24}"#,
        object in any_object(),
    ) {
        let mut serialized = serde_json::to_vec_pretty(&value).unwrap();
        assert_validate_matches_parse(&serialized)?;
        let index = index.index(serialized.len());
        serialized[index] = byte;
        assert_validate_matches_parse(&serialized)?;
        assert_validate_matches_parse(&bytes)?;
        assert_validate_matches_parse(text.as_bytes())?;
        assert_validate_matches_parse(object.as_bytes())?;
    }

    #[test]
    fn canonical_bytes_read_back_to_the_same_canonical_bytes(value in any_json()) {
        let bytes = to_canonical_bytes(&value).unwrap();
        prop_assert_eq!(to_canonical_bytes(&parse(&bytes).unwrap()).unwrap(), bytes);
    }

    #[test]
    fn formatting_does_not_change_canonical_bytes(value in any_json()) {
        let pretty = serde_json::to_vec_pretty(&value).unwrap();
        prop_assert_eq!(to_canonical_bytes(&parse(&pretty).unwrap()).unwrap(), to_canonical_bytes(&value).unwrap());
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
        let _ = parse(&bytes);
    }

    /// Input from JSON's own alphabet reaches deeper into the parser than random bytes do.
    #[test]
    fn accepted_input_parses_like_serde_json(
        text in r#"[\[\]{}:, "\\a1290.eE+\-tu]{0,24}"#
    ) {
        if let Ok(value) = parse(text.as_bytes()) {
            let other: Value = serde_json::from_str(&text).unwrap();
            prop_assert_eq!(to_canonical_bytes(&value).unwrap(), to_canonical_bytes(&other).unwrap());
        }
    }
}

//! Benchmarks JSON parsing and serialization of the 66-byte payload and of 64 floats.

use std::hint::black_box;

use bizra_proof::json::{parse, to_canonical_bytes, validate};
use serde::de::IgnoredAny;
use serde_json::Value;

use super::{BenchVariant, DIRECT, Operation};

pub(super) const PARSE: &str = "JSON parse, 66 bytes";
pub(super) const PARSE_BASELINE: &str = "serde_json";
pub(super) const CANONICAL: &str = "JSON canonical, 66 bytes";
pub(super) const CANONICAL_BASELINE: &str = "serde_json_canonicalizer";

const TEXT: &str = r#"{"action":"infer","prompt":"what is water?","tokens":128,"ok":true}"#;

fn parsing(name: &'static str, text: &'static str) -> Operation {
    let bytes = text.as_bytes();
    let call_directly = move || parse(black_box(bytes));
    Operation {
        name,
        variants: vec![
            BenchVariant::direct(PARSE_BASELINE, move || {
                serde_json::from_slice::<Value>(black_box(bytes))
            }),
            BenchVariant::direct(DIRECT, call_directly),
            BenchVariant::two_threads("domain, two threads", call_directly),
        ],
    }
}

fn checking() -> Operation {
    let call_directly = || validate(black_box(TEXT.as_bytes()));
    let baseline = || serde_json::from_slice::<IgnoredAny>(black_box(TEXT.as_bytes())).is_ok();
    Operation {
        name: "JSON check without building, 66 bytes",
        variants: vec![
            BenchVariant::direct("serde_json, which accepts duplicate keys", baseline),
            BenchVariant::direct(DIRECT, call_directly),
            BenchVariant::two_threads("domain, two threads", call_directly),
        ],
    }
}

fn canonicalizing(name: &'static str, text: &str) -> Operation {
    let value: Value = serde_json::from_str(text).expect("it is JSON");
    let baseline_value = value.clone();
    let call_directly = move || to_canonical_bytes(black_box(&value));
    Operation {
        name,
        variants: vec![
            BenchVariant::direct(CANONICAL_BASELINE, move || {
                serde_json_canonicalizer::to_vec(black_box(&baseline_value))
            }),
            BenchVariant::direct(DIRECT, call_directly.clone()),
            BenchVariant::two_threads("domain, two threads", call_directly),
        ],
    }
}

pub(super) fn operations() -> Vec<Operation> {
    let numbers: Vec<_> = (0..64).map(|number| (f64::from(number) * 0.7311).sin()).collect();
    let numbers: &'static str = Value::from(numbers).to_string().leak();
    vec![
        parsing(PARSE, TEXT),
        parsing("JSON parse, 64 numbers", numbers),
        checking(),
        canonicalizing(CANONICAL, TEXT),
        canonicalizing("JSON canonical, 64 numbers", numbers),
    ]
}

#!/usr/bin/env bash
# figment 0.10.19: an environment variable that consists of digits cannot set a String field.
#
# Expected: APP_PASSWORD=007 gives the string "007", since the field is a String and a variable has no type.
# Seen: "invalid type: found unsigned int `7`, expected a string", also with extract_lossy. The value is parsed
# before the field's type is known, which loses the leading zeros.
# Matters: a generated password, an id or a version works until it happens to look like a number.
# Workaround: put quotes inside the value, APP_PASSWORD='"007"'.
. "$(dirname "$0")/lib.sh"

rust 'figment = { version = "=0.10.19", features = ["env"] }' <<'END'
use figment::{providers::Env, Figment};
use std::collections::BTreeMap;

fn load(value: &str) -> Result<String, String> {
    std::env::set_var("APP_PASSWORD", value);
    let settings = Figment::from(Env::prefixed("APP_")).extract_lossy::<BTreeMap<String, String>>();
    let result = settings.map(|it| it["password"].clone()).map_err(|error| error.to_string());
    println!("{value}: {result:?}");
    result
}

fn main() {
    assert_eq!(load("007a").unwrap(), "007a");
    assert!(load("007").unwrap_err().contains("unsigned int `7`"));
    assert_eq!(load("\"007\"").unwrap(), "007");
}
END

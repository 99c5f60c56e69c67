#!/usr/bin/env bash
# bm25 2.3.2 (Rust): its default tokenizer does not find a number in a row of a CSV file.
#
# Expected: a search for an order number finds the row that starts with it.
# Seen: no result if the next field starts with a digit. "48213,2025" is one token, since Unicode's word boundaries
# keep a comma or a semicolon between digits. With a word as the next field, or with tabs, the row is found.
# Matters: numbers are what keyword search is added for. Split at punctuation in a tokenizer of your own.
. "$(dirname "$0")/lib.sh"

rust 'bm25 = "=2.3.2"' <<'END'
use bm25::{Language, SearchEngineBuilder};

fn main() {
    for (row, expected) in [("48213,2025-03-01,paid", 0), ("48213;2025-03-01;paid", 0), ("48213,paid", 1), ("48213\t2025-03-01", 1)] {
        let engine = SearchEngineBuilder::<u32>::with_corpus(Language::English, [row, "another row"]).build();
        let found = engine.search("order 48213", 5).len();
        println!("{row:?}: {found}");
        assert_eq!(found, expected);
    }
}
END

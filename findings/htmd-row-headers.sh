#!/usr/bin/env bash
# htmd 0.7.0 (Rust): in a table whose rows start with a header cell, that cell is lost and the values move to its column.
#
# Expected: `<tr><th>Attic</th><td>410</td></tr>` under the heading "Room, Rent" becomes `| Attic | 410 |`.
# Seen: `| 410 | |`, without an error. With `td` for the first cell, the row is right.
# Matters: accessible pages and Wikipedia's infoboxes mark rows this way, and a model then reads 410 as the room.
# Convert tables in a handler of your own.
. "$(dirname "$0")/lib.sh"

rust 'htmd = "=0.7.0"' <<'END'
fn main() {
    for (tag, expected) in [("th", "|410||"), ("td", "|Attic|410|")] {
        let head = "<thead><tr><th>Room</th><th>Rent</th></tr></thead>";
        let html = format!("<table>{head}<tbody><tr><{tag}>Attic</{tag}><td>410</td></tr></tbody></table>");
        let markdown = htmd::convert(&html).unwrap();
        println!("with {tag}:\n{markdown}");
        assert_eq!(markdown.lines().last().unwrap().replace(' ', ""), expected);
    }
}
END

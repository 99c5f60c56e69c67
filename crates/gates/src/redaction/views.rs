//! Decoded views of a text, so that a secret is found however a tool printed it.

use std::collections::HashSet;
use std::ops::Range;

use super::Match;

/// Number of encodings that are removed in a row, as for base64 in JSON.
const DEPTH_MAX: usize = 2;

/// Shortest run of base64 that is decoded: six bytes.
const BASE64_CHARS_MIN: usize = 8;

/// Shortest line of base64 that the next line may continue.
const WRAPPED_CHARS_MIN: usize = 40;

/// Search of one view. Rules need text without line numbers; fingerprints also match in binary data.
#[derive(Clone, Copy)]
pub(super) enum Search<'f> {
    Rules(&'f dyn Fn(&[u8]) -> Vec<Match>),
    Fingerprints(&'f dyn Fn(&[u8]) -> Vec<Match>),
}

/// Runs `search` on `text` and on its decodings. The ranges of the matches refer to `text`.
pub(super) fn find_in_views(text: &[u8], search: Search<'_>) -> Vec<Match> {
    find_to_depth(text, search, DEPTH_MAX)
}

fn find_to_depth(text: &[u8], search: Search<'_>, depth: usize) -> Vec<Match> {
    let lines = without_line_prefixes(text);
    let plain = lines.as_ref().map_or(text, |it| &it.bytes);
    let (mut matches, mut in_lines) = match search {
        Search::Rules(find) => (Vec::new(), find(plain)),
        Search::Fingerprints(find) => (find(text), Vec::new()),
    };
    if depth > 0 {
        for view in unescaped(text) {
            matches.extend(view.to_source(find_to_depth(&view.bytes, search, depth - 1)));
        }
        for block in base64_blocks(plain) {
            find_in_base64(plain, &block, search, depth - 1, &mut in_lines);
        }
    }
    // A placeholder that spanned lines would take the line numbers between them into the secret.
    let in_lines = in_lines.into_iter().flat_map(|it| split_lines(plain, it)).collect();
    matches.extend(match &lines {
        Some(view) => view.to_source(in_lines),
        None => in_lines,
    });
    matches
}

/// Splits a match at line breaks. Only the first part keeps the value.
pub(super) fn split_lines(text: &[u8], mut found: Match) -> impl Iterator<Item = Match> {
    let mut offset = found.range.start;
    text.get(found.range.clone()).unwrap_or_default().split_inclusive(|it| *it == b'\n').filter_map(
        move |line| {
            let is_whole = line.len() == found.range.len() && !line.ends_with(b"\n");
            let (indent, len) = match is_whole {
                true => (0, line.len()),
                false => (line.len() - line.trim_ascii_start().len(), line.trim_ascii().len()),
            };
            let range = offset + indent..offset + indent + len;
            offset += line.len();
            (len > 0).then(|| Match { range, value: found.value.take(), ..found })
        },
    )
}

/// Returns the lines of a secret, and of its decodings, since a file may hold it in escaped form or in base64. Leaves
/// out the headers of PEM blocks, which all keys have.
pub(super) fn forms(value: &[u8]) -> Vec<Vec<u8>> {
    let is_base64 = value.iter().all(|it| sextet(*it).is_some() || *it == b'=');
    let decoded = is_base64.then(|| decode_base64(value));
    let text = decoded
        .filter(|it| it.iter().all(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace()));
    // The lines of an encoded file are no secrets by themselves.
    let decodings = unescaped(value)
        .map(|it| it.bytes)
        .chain(text)
        .filter(|it| !it.trim_ascii().contains(&b'\n'));
    let all: Vec<_> = std::iter::once(value.to_vec()).chain(decodings).collect();
    let lines = all.iter().flat_map(|it| it.split(|byte| *byte == b'\n')).map(<[u8]>::trim_ascii);
    lines
        .filter(|it| {
            !["-----BEGIN", "-----END"]
                .iter()
                .any(|mark| memchr::memmem::find(it, mark.as_bytes()).is_some())
        })
        .map(<[u8]>::to_vec)
        .collect()
}

/// An edited copy of a text.
#[derive(Default)]
struct View {
    bytes: Vec<u8>,
    /// Offset in the copy and in the source after each edit.
    edits: Vec<(usize, usize)>,
}

impl View {
    /// Replaces the `range` of `source`, which comes after all earlier edits.
    fn replace(&mut self, source: &[u8], range: Range<usize>, replacement: &[u8]) {
        self.bytes.extend(&source[self.copied_len()..range.start]);
        self.bytes.extend(replacement);
        self.edits.push((self.bytes.len(), range.end));
    }

    fn copied_len(&self) -> usize {
        self.edits.last().map_or(0, |it| it.1)
    }

    /// Returns the view, or `None` if it equals `source`.
    fn finish(mut self, source: &[u8]) -> Option<Self> {
        self.edits.first()?;
        self.bytes.extend(&source[self.copied_len()..]);
        Some(self)
    }

    fn to_source(&self, mut matches: Vec<Match>) -> Vec<Match> {
        let source_offset = |offset: usize| {
            let earlier = &self.edits[..self.edits.partition_point(|it| it.0 <= offset)];
            earlier.last().map_or(offset, |(in_view, in_source)| in_source + offset - in_view)
        };
        for found in &mut matches {
            found.range = source_offset(found.range.start)..source_offset(found.range.end);
        }
        matches
    }
}

/// Decodes the escapes of JSON and shells, and those of URLs and XML. Separately, since a password may have a `%`.
fn unescaped(text: &[u8]) -> impl Iterator<Item = View> {
    [(b'\\', b'\\'), (b'%', b'&')]
        .into_iter()
        .filter_map(|it| unescape_at(text, memchr::memchr2_iter(it.0, it.1, text)))
}

/// Decodes the escapes at `starts`, and leaves out the lines that have none, which need no second search.
fn unescape_at(text: &[u8], starts: impl Iterator<Item = usize>) -> Option<View> {
    let mut view = View::default();
    let skip_lines = |view: &mut View, until: usize| {
        let from = view.copied_len();
        let first = if from == 0 {
            Some(0)
        } else {
            memchr::memchr(b'\n', &text[from..until]).map(|it| from + it + 1)
        };
        let last = memchr::memrchr(b'\n', &text[from..until]).map(|it| from + it);
        if let Some((first, last)) = first.zip(last).filter(|(first, last)| first < last) {
            // Not empty, or a label could seem to be followed by a later line.
            view.replace(text, first..last, b".");
        }
    };
    for start in starts {
        if start >= view.copied_len()
            && let Some((len, decoded)) = parse_escape(&text[start..])
        {
            let mut buffer = [0; 4];
            let bytes = match decoded {
                Ok(character) => character.encode_utf8(&mut buffer).as_bytes(),
                Err(byte) => &[byte],
            };
            skip_lines(&mut view, start);
            view.replace(text, start..start + len, bytes);
        }
    }
    view.edits.first()?;
    skip_lines(&mut view, text.len());
    view.finish(text)
}

/// Returns the length of the escape at the start of `text`, and the character or else the byte that it stands for.
fn parse_escape(text: &[u8]) -> Option<(usize, Result<char, u8>)> {
    let hex = |digits: Range<usize>| {
        text.get(digits)?
            .iter()
            .try_fold(0, |sum, it| Some(sum * 16 + char::from(*it).to_digit(16)?))
    };
    let entities = [
        ("&amp;", '&'),
        ("&lt;", '<'),
        ("&gt;", '>'),
        ("&quot;", '"'),
        ("&apos;", '\''),
        ("&#39;", '\''),
        ("&#x27;", '\''),
    ];
    match text {
        [b'%', ..] => Some((3, Err(hex(1..3)? as u8))),
        [b'\\', b'x', ..] => Some((4, Err(hex(2..4)? as u8))),
        [b'\\', b'u', ..] => Some((6, Ok(char::from_u32(hex(2..6)?)?))),
        [b'\\', b'n', ..] => Some((2, Ok('\n'))),
        [b'\\', b'r', ..] => Some((2, Ok('\r'))),
        [b'\\', b't', ..] => Some((2, Ok('\t'))),
        [b'\\', escaped, ..] if escaped.is_ascii_punctuation() || *escaped == b' ' => {
            Some((2, Err(*escaped)))
        }
        _ => entities
            .iter()
            .find(|it| text.starts_with(it.0.as_bytes()))
            .map(|it| (it.0.len(), Ok(it.1))),
    }
}

/// Removes what `cat -n`, `grep -n`, a diff or an agent's file viewer puts before each line.
fn without_line_prefixes(text: &[u8]) -> Option<View> {
    let (mut view, mut start, mut is_in_hunk) = (View::default(), 0, false);
    let mut lines = text.split(|it| *it == b'\n').map(|it| (it, parse_line_number(it))).peekable();
    let mut previous = None;
    while let Some((line, numbered)) = lines.next() {
        let next = lines.peek().and_then(|it| it.1).map(|it| it.0);
        // `host:5432:` looks the same as `file:12:`.
        let is_numbered = |(number, len): &(u32, usize)| {
            !b":-| ".contains(&line[len - 1])
                || previous == number.checked_sub(1) && *number > 0
                || next == Some(number + 1)
        };
        let mut len = numbered.filter(is_numbered).map_or(0, |it| it.1);
        let content = &line[len..];
        is_in_hunk = content.starts_with(b"@@")
            || is_in_hunk && content.first().is_none_or(|it| b"+- \\".contains(it));
        len += usize::from(is_in_hunk && content.first().is_some_and(|it| b"+- ".contains(it)));
        if len > 0 {
            view.replace(text, start..start + len, b"");
        }
        (previous, start) = (numbered.map(|it| it.0), start + line.len() + 1);
    }
    view.finish(text)
}

/// Returns the number at the start of `line`, which may follow a file name, and the length up to the line's content.
fn parse_line_number(line: &[u8]) -> Option<(u32, usize)> {
    let parse_at = |start: usize| {
        let end = start + line[start..].iter().take(7).take_while(|it| it.is_ascii_digit()).count();
        let separator = ["\t", "\u{2192}", ": ", ":", "-", "| ", " | ", "|", " "]
            .into_iter()
            .find(|it| line[end..].starts_with(it.as_bytes()))?;
        Some((str::from_utf8(&line[start..end]).ok()?.parse().ok()?, end + separator.len()))
    };
    let name = line.iter().take(256).take_while(|it| it.is_ascii_graphic());
    let after_name = name.zip(1..).filter(|(it, _)| b":-".contains(it)).map(|it| it.1);
    parse_at(line.iter().take_while(|it| **it == b' ').count())
        .or_else(|| after_name.filter_map(parse_at).next())
}

/// Value of a character of base64 or base64url.
const fn sextet(character: u8) -> Option<u8> {
    match character {
        b'A'..=b'Z' => Some(character - b'A'),
        b'a'..=b'z' => Some(character - b'a' + 26),
        b'0'..=b'9' => Some(character - b'0' + 52),
        b'+' | b'-' => Some(62),
        b'/' | b'_' => Some(63),
        _ => None,
    }
}

/// Lookup table for [`sextet`], which every byte of a text passes.
const IS_BASE64: [bool; 256] = {
    let (mut table, mut byte) = ([false; 256], 0);
    while byte < 256 {
        table[byte] = sextet(byte as u8).is_some();
        byte += 1;
    }
    table
};

/// Decodes base64 that may be cut off anywhere, which the crate `base64` refuses.
fn decode_base64(characters: &[u8]) -> Vec<u8> {
    let (mut bytes, mut buffer, mut bits) = (Vec::with_capacity(characters.len()), 0_u32, 0);
    for value in characters.iter().filter_map(|it| sextet(*it)) {
        (buffer, bits) = (buffer << 6 | u32::from(value), bits + 6);
        if bits >= 8 {
            bits -= 8;
            bytes.push((buffer >> bits) as u8);
        }
    }
    bytes
}

/// Finds what may be base64. Each block is a list of lines, without their padding.
fn base64_blocks(text: &[u8]) -> Vec<Vec<Range<usize>>> {
    let (mut blocks, mut start) = (Vec::<Vec<Range<usize>>>::new(), 0);
    for run in text.split(|it| !IS_BASE64[usize::from(*it)]) {
        let range = start..start + run.len();
        start = range.end + 1;
        if run.is_empty() {
            continue;
        }
        let continues = |last: &Range<usize>| {
            let gap = &text[last.end..range.start];
            last.len() >= WRAPPED_CHARS_MIN
                && gap.len() <= 64
                && gap.iter().all(u8::is_ascii_whitespace)
        };
        match blocks.last_mut() {
            Some(block) if block.last().is_some_and(continues) => block.push(range),
            _ if run.len() >= BASE64_CHARS_MIN
                && run.iter().filter(|it| it.is_ascii_uppercase()).count() >= 2 =>
            {
                blocks.push(vec![range]);
            }
            _ => {}
        }
    }
    blocks
}

/// Searches a block of base64, and adds each of its lines that holds part of a match to `matches`.
fn find_in_base64(
    text: &[u8],
    block: &[Range<usize>],
    search: Search<'_>,
    depth: usize,
    matches: &mut Vec<Match>,
) {
    let (mut characters, mut line_ends) = (Vec::new(), Vec::new());
    for line in block {
        characters.extend(&text[line.clone()]);
        line_ends.push(characters.len());
    }
    let mut covered = HashSet::new();
    // The block may begin in the middle of a group of four.
    for skipped in 0..4 {
        let decoded = decode_base64(&characters[skipped..]);
        let is_binary = |it: &&u8| !it.is_ascii_graphic() && !it.is_ascii_whitespace();
        let is_text =
            decoded.len() >= 12 && decoded.iter().filter(is_binary).count() * 8 <= decoded.len();
        let found = match search {
            _ if is_text => find_to_depth(&decoded, search, depth),
            Search::Fingerprints(find) => find(&decoded),
            Search::Rules(_) => continue,
        };
        for mut found in found {
            let first = line_ends.partition_point(|it| *it <= skipped + found.range.start * 4 / 3);
            let last =
                line_ends.partition_point(|it| *it < skipped + (found.range.end * 4).div_ceil(3));
            for line in block.iter().take(last + 1).skip(first) {
                let padding = text[line.end..].iter().take(2).take_while(|it| **it == b'=').count();
                // A line is hidden whole, so a further match in it needs no more than its first byte.
                let is_first = covered.insert((line.start, found.kind, found.generation));
                let range = line.start..if is_first { line.end + padding } else { line.start + 1 };
                if is_first || found.value.is_some() {
                    matches.push(Match { range, value: found.value.take(), ..found });
                }
            }
        }
    }
}

//! Strips obvious markup and code from a text and splits it into paragraphs.

use crate::corpus::Format;

/// Splits a text into paragraphs, each on one line.
pub(crate) fn paragraphs(text: &str, format: Format) -> Vec<String> {
    match format {
        Format::Html => html_paragraphs(text),
        Format::Text => split_blocks(text, |_| false),
        Format::Markdown => markdown_paragraphs(text),
        Format::Rst => rst_paragraphs(text),
    }
    .into_iter()
    .map(|paragraph| paragraph.split_whitespace().collect::<Vec<_>>().join(" "))
    .filter(|paragraph| !paragraph.is_empty())
    .collect()
}

/// Returns whether a paragraph looks like prose: mostly letters, and not code or a table.
pub(crate) fn is_prose(paragraph: &str) -> bool {
    let (mut letters, mut others) = (0, 0);
    for c in paragraph.chars().filter(|c| !c.is_whitespace()) {
        if c.is_alphabetic() { letters += 1 } else { others += 1 }
    }
    let code = paragraph.split_whitespace().filter(|word| {
        word.ends_with([';', '{', '}']) && word.len() > 1 || ["=", "{", "}", "|"].contains(word)
    });
    letters >= others * 4 && code.count() * 12 < paragraph.split_whitespace().count()
}

/// Returns the item's text if the line starts a list item.
fn list_item_text(line: &str) -> Option<&str> {
    let line = line.trim_start();
    if let Some(rest) = line.strip_prefix(['-', '*', '+']) {
        return rest.starts_with(' ').then_some(rest);
    }
    let rest = line.trim_start_matches(|c: char| c.is_ascii_digit());
    let is_numbered = rest.len() < line.len() && line.len() - rest.len() <= 3;
    let rest = rest.strip_prefix(['.', ')']).filter(|_| is_numbered)?;
    rest.starts_with(' ').then_some(rest)
}

/// Splits text into blocks at empty lines, list items, and lines that match `is_excluded`. A block whose lines are all
/// indented by four or more is code, unless it is a list item.
fn split_blocks(text: &str, is_excluded: impl Fn(&str) -> bool) -> Vec<String> {
    let mut paragraphs = Vec::new();
    let mut block = String::new();
    let (mut is_code, mut in_list) = (true, false);
    for line in text.lines().chain([""]) {
        let is_blank = line.trim().is_empty();
        let item_text = list_item_text(line);
        if is_blank || is_excluded(line) || item_text.is_some() {
            if !is_code {
                paragraphs.push(std::mem::take(&mut block));
            }
            block.clear();
            is_code = true;
        }
        if is_blank || is_excluded(line) {
            continue;
        }
        let is_indented = line.starts_with("    ") || line.starts_with('\t');
        in_list = item_text.is_some() || (in_list && line.starts_with(' '));
        is_code &= is_indented && !in_list;
        block.push_str(item_text.unwrap_or(line));
        block.push('\n');
    }
    paragraphs
}

fn markdown_paragraphs(text: &str) -> Vec<String> {
    let mut prose = String::new();
    let mut fence: Option<&str> = None;
    let mut in_front_matter = text.starts_with("---\n");
    for (index, line) in text.lines().enumerate() {
        let trimmed = line.trim_start().trim_start_matches(['>', ' ']);
        if in_front_matter {
            in_front_matter = index == 0 || line.trim_end() != "---";
            continue;
        }
        if let Some(mark) = fence {
            if trimmed.starts_with(mark) {
                fence = None;
            }
            prose.push('\n');
            continue;
        }
        if let Some(mark) = ["```", "~~~"].into_iter().find(|mark| trimmed.starts_with(mark)) {
            fence = Some(mark);
            prose.push('\n');
            continue;
        }
        let is_rule = !trimmed.is_empty() && trimmed.chars().all(|c| "=-*_ |:+".contains(c));
        let is_reference = trimmed.starts_with('[') && trimmed.contains("]:");
        if trimmed.starts_with(['#', '|', '<'])
            || is_rule
            || is_reference
            || trimmed.contains(" | ")
        {
            prose.push('\n');
            continue;
        }
        prose.push_str(if line.trim_start().starts_with('>') { trimmed } else { line });
        prose.push('\n');
    }
    split_blocks(&prose, |_| false).iter().map(|block| strip_inline_markdown(block)).collect()
}

/// Strips links, emphasis, tags and code marks from a Markdown paragraph.
fn strip_inline_markdown(block: &str) -> String {
    let mut out = String::with_capacity(block.len());
    let mut rest = block;
    while let Some(offset) = rest.find(['[', ']', '<', '`', '*', '!', '\\', '{']) {
        out.push_str(&rest[..offset]);
        let markup = &rest[offset..];
        let skipped = match markup.as_bytes()[0] {
            b'!' if markup.starts_with("![") => markup.find(')').map_or(1, |end| end + 1),
            b']' if markup.starts_with("](") => {
                find_closing_paren(&markup[1..]).map_or(1, |end| end + 2)
            }
            b']' if markup.starts_with("][") => markup[1..].find(']').map_or(1, |end| end + 2),
            b'<' => match markup.find('>') {
                Some(end) if !markup[1..].starts_with(' ') => end + 1,
                _ => 1,
            },
            b'{' if markup.starts_with("{%") || markup.starts_with("{{") => {
                markup.find("}}").or(markup.find("%}")).map_or(1, |end| end + 2)
            }
            b'!' | b'{' => {
                out.push_str(&markup[..1]);
                1
            }
            _ => 1,
        };
        rest = &markup[skipped..];
    }
    out.push_str(rest);
    out
}

/// Returns the offset of the bracket that closes the one at the start of `text`.
fn find_closing_paren(text: &str) -> Option<usize> {
    let mut depth = 0_usize;
    for (offset, c) in text.char_indices() {
        match c {
            '(' => depth += 1,
            ')' if depth == 1 => return Some(offset),
            ')' => depth -= 1,
            _ => {}
        }
    }
    None
}

fn rst_paragraphs(text: &str) -> Vec<String> {
    let mut prose = String::new();
    // Lines indented deeper than this belong to the skipped block.
    let mut skip_indent: Option<usize> = None;
    let mut lines = text.lines().peekable();
    while let Some(line) = lines.next() {
        let indent = line.len() - line.trim_start().len();
        let trimmed = line.trim_start();
        if trimmed.is_empty() {
            prose.push('\n');
            continue;
        }
        if let Some(depth) = skip_indent {
            if indent > depth {
                continue;
            }
            skip_indent = None;
        }
        let is_rule = |line: &str| {
            let line = line.trim_end();
            let first = line.chars().next().filter(char::is_ascii_punctuation);
            line.len() > 2 && first.is_some_and(|first| line.chars().all(|c| c == first))
        };
        let is_table = trimmed.starts_with(['+', '|']) || trimmed.starts_with("== ");
        if is_rule(trimmed) || is_table || lines.peek().is_some_and(|next| is_rule(next)) {
            prose.push('\n');
            continue;
        }
        if trimmed.starts_with("..") || (trimmed.starts_with(':') && trimmed[1..].contains(':')) {
            let admonitions = ["note::", "warning::", "tip::", "important::", "versionadded::"];
            if !admonitions.iter().any(|note| trimmed.contains(note)) {
                skip_indent = Some(indent);
            }
            prose.push('\n');
            continue;
        }
        if trimmed.ends_with("::") {
            skip_indent = Some(indent);
        }
        prose.push_str(trimmed);
        prose.push('\n');
    }
    split_blocks(&prose, |_| false).iter().map(|block| strip_inline_rst(block)).collect()
}

/// Strips roles, references and code marks from a reStructuredText paragraph.
fn strip_inline_rst(block: &str) -> String {
    let mut out = String::with_capacity(block.len());
    for (index, part) in block.split('`').enumerate() {
        if index % 2 == 1 {
            // Inside backticks, `text <target>` keeps only its text.
            out.push_str(
                part.split(" <").next().unwrap_or_default().trim_start_matches(['~', '!']),
            );
            continue;
        }
        // Backticks may be preceded by a role (`:name:`) and followed by underscores.
        let part = part.trim_start_matches('_');
        match part.strip_suffix(':').and_then(|part| part.rfind(':').map(|offset| (part, offset))) {
            Some((part, offset)) if !part[offset..].contains(' ') => out.push_str(&part[..offset]),
            _ => out.push_str(part),
        }
    }
    out.replace(['*', '|', '\\'], "")
}

/// Elements whose text is not prose.
const SKIPPED_ELEMENTS: [&str; 7] = ["script", "style", "pre", "table", "nav", "head", "svg"];
/// Elements that begin or end a paragraph.
const BLOCK_ELEMENTS: [&str; 17] = [
    "p",
    "li",
    "dd",
    "dt",
    "div",
    "td",
    "h1",
    "h2",
    "h3",
    "h4",
    "h5",
    "ul",
    "ol",
    "dl",
    "section",
    "blockquote",
    "br",
];

fn html_paragraphs(text: &str) -> Vec<String> {
    let mut paragraphs = Vec::new();
    let mut block = String::new();
    let mut rest = text;
    while let Some(offset) = rest.find('<') {
        block.push_str(&rest[..offset]);
        rest = &rest[offset..];
        let Some(end) = rest.find('>') else { break };
        let tag = rest[1..end].trim_end_matches('/');
        let name = tag.trim_start_matches('/').split_whitespace().next().unwrap_or_default();
        let name = name.to_ascii_lowercase();
        rest = &rest[end + 1..];
        if SKIPPED_ELEMENTS.contains(&name.as_str()) && !tag.starts_with('/') {
            let close = format!("</{name}");
            rest = rest.find(&close).map_or("", |offset| &rest[offset..]);
            paragraphs.push(std::mem::take(&mut block));
        } else if BLOCK_ELEMENTS.contains(&name.as_str()) {
            paragraphs.push(std::mem::take(&mut block));
        }
    }
    paragraphs.push(block);
    paragraphs.iter().map(|block| decode_entities(block)).collect()
}

fn decode_entities(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(offset) = rest.find('&') {
        out.push_str(&rest[..offset]);
        rest = &rest[offset..];
        let end = rest.bytes().take(10).position(|byte| byte == b';');
        let Some(end) = end else {
            out.push('&');
            rest = &rest[1..];
            continue;
        };
        match &rest[1..end] {
            "amp" => out.push('&'),
            "lt" => out.push('<'),
            "gt" => out.push('>'),
            "quot" | "ldquo" | "rdquo" | "#34" | "#8220" | "#8221" => out.push('"'),
            "#39" | "lsquo" | "rsquo" | "#8217" | "#8216" | "#x27" => out.push('\''),
            "mdash" | "ndash" | "#8211" | "#8212" => out.push('\u{2014}'),
            _ => out.push(' '),
        }
        rest = &rest[end + 1..];
    }
    out.push_str(rest);
    out.replace('\u{b6}', "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markdown_loses_code_headings_tables_and_links() {
        let text = "---\ntitle: x\n---\n# Heading\n\nSome *plain* [text](http://a.b/c_(d)) with \
                    `code` and\na second line.\n\n    indented code\n\n```rust\nfn main() {}\n\
                    ```\n\n| a | b |\n\n- one item\n- another ![image](x.png)\n";
        let expected = ["Some plain text with code and a second line.", "one item", "another"];
        assert_eq!(paragraphs(text, Format::Markdown), expected);
    }

    #[test]
    fn rst_loses_directives_titles_and_roles() {
        let text = "Title\n=====\n\nSee :func:`~a.b` and `the site <http://x>`_ for *more*::\n\n    \
                    code()\n\n.. code-block:: c\n\n   int x;\n\n.. note::\n   Kept as it is.\n\nLast.\n";
        let expected = ["See a.b and the site for more::", "Kept as it is.", "Last."];
        assert_eq!(paragraphs(text, Format::Rst), expected);
    }

    #[test]
    fn html_keeps_the_text_of_its_blocks() {
        let text = "<head><title>x</title></head><p>One &amp; <b>two</b></p><pre>code</pre>\
                    <ul><li>three<li>four</ul>";
        assert_eq!(paragraphs(text, Format::Html), ["One & two", "three", "four"]);
    }

    #[test]
    fn broken_markup_does_not_panic() {
        for text in [
            "<",
            "<p",
            "&",
            "&amp",
            "`",
            "[](",
            "![",
            "{{",
            "```",
            ":",
            "..",
            "<script>",
            "\u{e9}<\u{e9}>",
        ] {
            for format in [Format::Html, Format::Markdown, Format::Rst, Format::Text] {
                let _ = paragraphs(text, format);
            }
        }
    }

    #[test]
    fn programs_and_tables_are_no_prose() {
        assert!(is_prose("The node signs every answer before it is sent to the caller."));
        assert!(!is_prose("int main() { return 0; } int f() { return 1; }"));
        assert!(!is_prose("1 2 3 4 5 6 7 8 a b c"));
    }
}

//! Splits a document into chunks of limited tokens, along its pages, sections, sentences and table rows.

/// Places where a chunk may end, best first: paragraphs, sentences, lines, words.
const SEPARATORS: [&[&str]; 4] =
    [&["\n\n"], &[". ", ".\n", "? ", "! ", "\u{3002}", "\u{61f} "], &["\n"], &[" "]];

/// Most bytes that a chunk has for each of its tokens. It bounds runs of spaces, which count as one.
const BYTES_PER_TOKEN_MAX: usize = 8;

/// A part of a document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// Not blank.
    pub text: String,
    /// Number of its page, from 1, if the document has pages.
    pub page: Option<u32>,
}

/// A splitter for one size of chunk.
#[derive(Clone, Copy, Debug)]
pub struct Splitter {
    /// Maximum tokens of a chunk. A chunk of one character may have more.
    pub tokens_max: usize,
    /// Counts the tokens of a text. A longer text must not have fewer.
    pub count_tokens: fn(&str) -> usize,
}

impl Splitter {
    /// Splits the text of the document `name`. Only whitespace and page markers are lost.
    ///
    /// - If the first line is a marker such as `[Page 1]`, each marker starts a page, and no chunk spans two.
    /// - A Markdown heading starts a chunk, unless the current one is very short.
    /// - Each chunk of a table (Markdown, `.csv` or `.tsv`) has its header, and whole rows if they fit.
    /// - Otherwise a chunk ends at the best separator in its last two thirds.
    ///
    /// ```
    /// use bizra_documents::chunking::Splitter;
    ///
    /// let splitter = Splitter { tokens_max: 4, count_tokens: |text| text.split_whitespace().count() };
    /// let chunks = splitter.split("birds.pdf", "[Page 7]\nHerons catch fish. They stand still.");
    /// assert_eq!((chunks[1].text.as_str(), chunks[1].page), ("They stand still.", Some(7)));
    /// ```
    pub fn split(&self, name: &str, text: &str) -> Vec<Chunk> {
        let mut chunks = Vec::new();
        for (page, text) in pages(text) {
            let texts = self.split_delimited(name, text).unwrap_or_else(|| self.split_text(text));
            chunks.extend(texts.into_iter().map(|text| Chunk { text, page }));
        }
        chunks
    }

    fn fits(&self, text: &str) -> bool {
        text.len() <= BYTES_PER_TOKEN_MAX * self.tokens_max
            && (self.count_tokens)(text) <= self.tokens_max
    }

    /// Returns a splitter for what is left beside `header`; `None` if the chunks would be mostly header.
    fn beside(&self, header: &str) -> Option<Self> {
        let used = (self.count_tokens)(header).max(header.len().div_ceil(BYTES_PER_TOKEN_MAX)) + 2;
        (3 * used <= 2 * self.tokens_max)
            .then(|| Self { tokens_max: self.tokens_max - used, ..*self })
    }

    fn split_text(&self, text: &str) -> Vec<String> {
        let (mut chunks, mut rest) = (Vec::new(), text.trim());
        // The first two lines of the Markdown table that the previous chunk ended in.
        let mut header = None::<&str>;
        while !rest.is_empty() {
            let continued = header.and_then(|it| Some((it, self.beside(it)?)));
            let (body, after) =
                rest.split_at(continued.map_or(*self, |it| it.1).first_chunk_end(rest));
            let body = body.trim_end();
            chunks
                .push(continued.map_or_else(|| body.to_owned(), |it| format!("{}\n{body}", it.0)));
            header = table_header(body).or(header).filter(|_| after.starts_with('|'));
            rest = after.trim_start();
        }
        chunks
    }

    /// Returns the length of the first chunk of `text`, in bytes.
    fn first_chunk_end(&self, text: &str) -> usize {
        let prefix =
            |bytes| &text[..text.floor_char_boundary(bytes).max(text.ceil_char_boundary(1))];
        // Bisects for the longest prefix that fits.
        let (mut low, mut high) = (0, text.len().min(BYTES_PER_TOKEN_MAX * self.tokens_max));
        while low < high {
            let middle = (low + high).div_ceil(2);
            (low, high) =
                if self.fits(prefix(middle)) { (middle, high) } else { (low, middle - 1) };
        }
        let window = prefix(low);
        let is_heading =
            |offset: &usize| text[offset + 2..].trim_start_matches('#').starts_with(' ');
        let mut headings =
            window.match_indices("\n\n#").map(|(offset, _)| offset).filter(is_heading);
        if let Some(offset) =
            headings.find(|it| (self.count_tokens)(&text[..*it]) > self.tokens_max / 8)
        {
            return offset;
        }
        if window.len() == text.len() {
            return text.len();
        }
        let last_line = window.rfind('\n').map_or(0, |it| it + 1);
        if last_line > 0 && text[last_line..].starts_with('|') {
            return last_line;
        }
        let last_end = |separators: &&[&str]| {
            let ends = separators.iter().filter_map(|it| Some(window.rfind(it)? + it.len()));
            ends.max().filter(|end| *end > window.len() / 3)
        };
        SEPARATORS.iter().find_map(last_end).unwrap_or(window.len())
    }

    /// Splits a CSV or TSV file; `None` for another file, or one without rows.
    fn split_delimited(&self, name: &str, text: &str) -> Option<Vec<String>> {
        let extension = name.rsplit_once('.')?.1.to_ascii_lowercase();
        // Excel may name the separator in a line before the header.
        let text = text
            .split_once('\n')
            .filter(|it| it.0.starts_with("sep=") && it.0.len() == 5)
            .map_or(text, |it| it.1);
        let first_line = text.lines().next()?;
        let delimiter = match extension.as_str() {
            "csv" => b"|\t;,"
                .iter()
                .copied()
                .max_by_key(|it| first_line.matches(char::from(*it)).count())?,
            "tsv" => b'\t',
            _ => return None,
        };
        let mut format = csv::ReaderBuilder::new();
        format.delimiter(delimiter).quoting(extension == "csv").has_headers(false).flexible(true);
        let mut reader = format.from_reader(text.as_bytes());
        let mut next_row = || {
            let (start, mut fields) = (reader.position().byte() as usize, csv::StringRecord::new());
            reader.read_record(&mut fields).ok().filter(|it| *it)?;
            Some((text.get(start..reader.position().byte() as usize)?.trim_matches('\n'), fields))
        };
        let (header, names) = next_row()?;
        let has_room = self.beside(header).is_some();
        let (mut chunks, mut is_open) = (Vec::<String>::new(), false);
        while let Some((row, fields)) = next_row() {
            if let Some(chunk) =
                chunks.last_mut().filter(|it| is_open && self.fits(&format!("{it}\n{row}")))
            {
                chunk.extend(["\n", row]);
                continue;
            }
            let chunk = has_room.then(|| format!("{header}\n{row}")).filter(|it| self.fits(it));
            is_open = chunk.is_some();
            chunks.extend(chunk.map_or_else(|| self.split_row(&names, &fields), |it| vec![it]));
        }
        Some(chunks).filter(|it| !it.is_empty())
    }

    /// Splits a row that does not fit beside its header into lines `name: value`. Each chunk starts with the first, which
    /// usually identifies the row.
    fn split_row(&self, names: &csv::StringRecord, fields: &csv::StringRecord) -> Vec<String> {
        let names =
            names.iter().map(|it| &it[..it.floor_char_boundary(80)]).chain(std::iter::repeat("?"));
        let filled = names.zip(fields).filter(|it| !it.1.trim().is_empty());
        let lines = Vec::from_iter(filled.map(|(name, value)| format!("{name}: {value}")));
        match lines.split_first().and_then(|(key, rest)| Some((key, rest, self.beside(key)?))) {
            Some((key, rest @ [_, ..], splitter)) => {
                let parts = splitter.split_text(&rest.join("\n\n"));
                parts.into_iter().map(|it| format!("{key}\n{}", it.replace("\n\n", "\n"))).collect()
            }
            _ => self.split_text(&lines.join("\n")),
        }
    }
}

/// Returns the first two lines of the last Markdown table that starts in `text`.
fn table_header(text: &str) -> Option<&str> {
    let is_rule = |line: &str| line.contains("--") && line.chars().all(|it| "|-: ".contains(it));
    text.rmatch_indices("\n|").find_map(|(at, _)| {
        let rule = text[at + 1..].lines().next().filter(|it| is_rule(it))?;
        Some(&text[text[..at].rfind('\n').map_or(0, |it| it + 1)..at + 1 + rule.len()])
    })
}

/// Returns the line that starts a page.
pub fn page_marker(page: u32) -> String {
    format!("[Page {page}]")
}

/// Splits a text at its page markers, if it starts with one.
fn pages(text: &str) -> Vec<(Option<u32>, &str)> {
    let number = |line: &str| {
        line.strip_prefix("[Page ")?.trim_end().strip_suffix(']')?.split(':').next()?.parse().ok()
    };
    if text.lines().next().and_then(number).is_none() {
        return vec![(None, text)];
    }
    let (mut pages, mut start, mut end) = (Vec::new(), 0, 0);
    for line in text.split_inclusive('\n') {
        end += line.len();
        match (number(line), pages.last_mut()) {
            (None, Some((_, page))) => *page = &text[start..end],
            (page, _) => {
                pages.push((page, ""));
                start = end;
            }
        }
    }
    pages
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Splits with one token for each character.
    fn split(name: &str, text: &str, tokens_max: usize) -> Vec<String> {
        let splitter = Splitter { tokens_max, count_tokens: |it| it.chars().count() };
        let texts = Vec::from_iter(splitter.split(name, text).into_iter().map(|it| it.text));
        assert!(
            texts.iter().all(|it| (1..=tokens_max.max(1)).contains(&it.chars().count())),
            "{texts:?}"
        );
        texts
    }

    proptest! {
        #[test]
        fn each_chunk_of_a_table_has_the_header_and_whole_rows(
            rows in prop::collection::vec("[0-9]{1,5},([a-z]{0,9}|27\" wide|\"[a-z,\n]{0,9}\")", 1..40),
            tokens_max in 26..200_usize,
        ) {
            let chunks = split("a.CSV", &format!("id,name\n{}\n", rows.join("\n")), tokens_max);
            prop_assert!(chunks.iter().all(|it| it.replace("27\"", "").matches('"').count() % 2 == 0));
            let bodies: Option<Vec<_>> = chunks.iter().map(|it| it.strip_prefix("id,name\n")).collect();
            prop_assert_eq!(bodies.map(|it| it.join("\n")), Some(rows.join("\n")));
        }

        #[test]
        fn each_chunk_of_a_markdown_table_has_the_header_and_whole_rows(
            rows in prop::collection::vec("[|] [0-9]{1,5} [|] [a-z]{1,4}[.] [a-z]{0,4} [|]", 1..40),
            tokens_max in 60..200_usize,
        ) {
            let header = "| id | name |\n| --- | --- |\n";
            let chunks = split("a.docx", &format!("{header}{}", rows.join("\n")), tokens_max);
            let bodies: Option<Vec<_>> = chunks.iter().map(|it| it.strip_prefix(header)).collect();
            prop_assert_eq!(bodies.map(|it| it.join("\n")), Some(rows.join("\n")));
        }

        #[test]
        fn each_value_of_a_wide_table_has_its_name_and_its_rows_key(columns in 20..80_usize, tokens_max in 60..100_usize) {
            let row = |prefix: &str| Vec::from_iter((0..columns).map(|it| format!("{prefix}{it}"))).join(";");
            let chunks = split("a.csv", &[row("name"), row("a"), row("b")].join("\n"), tokens_max);
            for column in 1..columns {
                let has_value = |it: &String| it.lines().any(|it| it == format!("name{column}: b{column}"));
                prop_assert!(chunks.iter().any(|it| it.starts_with("name0: b0\n") && has_value(it)));
            }
        }

        #[test]
        fn chunks_fit_and_lose_only_whitespace(
            text in "([a-z]{1,9}|[ .\n#|]|\n\n# |\u{6f22}|\u{3002}|\u{1f600}){0,80}",
            tokens_max in 0..64_usize,
        ) {
            let strip_whitespace = |text: &str| text.split_whitespace().collect::<String>();
            prop_assert_eq!(strip_whitespace(&split("a", &text, tokens_max).concat()), strip_whitespace(&text));
        }
    }

    #[test]
    fn a_section_keeps_its_heading_and_starts_a_chunk() {
        let text = "# House\n\n## Boiler\n\nIt is serviced in May.\n\n#hashtag\n\n## Bins\n\nThey go out on Monday.";
        assert_eq!(
            split("a.md", text, 128),
            [
                "# House\n\n## Boiler\n\nIt is serviced in May.\n\n#hashtag",
                "## Bins\n\nThey go out on Monday."
            ]
        );
    }

    #[test]
    fn a_chunk_has_the_page_that_it_is_on() {
        let splitter = Splitter { tokens_max: 99, count_tokens: str::len };
        let pages = |text| {
            Vec::from_iter(splitter.split("a", text).into_iter().map(|it| (it.page, it.text)))
        };
        let text = "[Page 1]\nOne\n [Page 9]\n[Page 2: no text layer]\n\n[Page 3]\nThree";
        assert_eq!(pages(text), [(Some(1), "One\n [Page 9]".into()), (Some(3), "Three".into())]);
        assert_eq!(pages("See\n[Page 3]"), [(None, "See\n[Page 3]".into())]);
    }
}

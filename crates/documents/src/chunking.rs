//! Splits a document into chunks of limited tokens, along its pages, sections, sentences and table rows.

/// Places where a chunk may end, best first: paragraphs, sentences, lines, words.
const SEPARATORS: [&[&str]; 4] =
    [&["\n\n"], &[". ", ".\n", "? ", "! ", "\u{3002}", "\u{61f} "], &["\n"], &[" "]];

/// Number of records from which the form of a CSV file is guessed.
const SAMPLE_RECORDS: usize = 100;

/// Most characters of a column's name that are repeated with each value.
const NAME_CHARS_MAX: usize = 80;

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

/// The chunks so far.
struct Chunks {
    texts: Vec<String>,
    count_max: usize,
}

impl Chunks {
    fn is_full(&self) -> bool {
        self.texts.len() > self.count_max
    }
}

impl Splitter {
    /// Splits the text of the document `name`. Stops soon after `chunks_max` chunks, since a wide table can grow a lot.
    ///
    /// - If the first line is a marker such as `[Page 1]`, each marker starts a page, and no chunk spans two.
    /// - A Markdown heading starts a chunk, unless the current one is very short.
    /// - Each chunk of a table (Markdown, `.csv` or `.tsv`) has its header and whole rows, and in Markdown a short heading
    ///   too. A row that does not fit beside the header becomes a list of its filled columns.
    /// - Otherwise a chunk ends at the best separator in its last two thirds.
    ///
    /// ```
    /// use bizra_documents::chunking::Splitter;
    ///
    /// let splitter = Splitter { tokens_max: 4, count_tokens: |text| text.split_whitespace().count() };
    /// let chunks = splitter.split("birds.pdf", "[Page 7]\nHerons catch fish. They stand still.", 9);
    /// assert_eq!((chunks[1].text.as_str(), chunks[1].page), ("They stand still.", Some(7)));
    /// ```
    pub fn split(&self, name: &str, text: &str, chunks_max: usize) -> Vec<Chunk> {
        let mut chunks = Vec::new();
        for (page, text) in pages(text) {
            let mut texts =
                Chunks { texts: Vec::new(), count_max: chunks_max.saturating_sub(chunks.len()) };
            if self.split_delimited(name, text, &mut texts).is_none() {
                self.split_markdown(text, &mut texts);
            }
            chunks.extend(texts.texts.into_iter().map(|text| Chunk { text, page }));
            if chunks.len() > chunks_max {
                break;
            }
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

    /// Splits a text, in which each table that is too long for one chunk is split by its rows.
    fn split_markdown(&self, text: &str, chunks: &mut Chunks) {
        let is_rule =
            |line: &str| line.contains('-') && line.chars().all(|it| "|-: \n".contains(it));
        let lines = Vec::from_iter(text.split_inclusive('\n'));
        let (mut start, mut end) = (0, 0);
        let is_row = |line: &str| line.trim_start().starts_with('|') || line.contains(" | ");
        for block in lines.chunk_by(|a, b| is_row(a) && is_row(b)) {
            let at = end;
            end += block.iter().map(|it| it.len()).sum::<usize>();
            if let [names, rule, rows @ ..] = block
                && is_rule(rule)
                && !rows.is_empty()
                && !self.fits(&text[at..end])
            {
                let before = text[start..at].trim_end();
                let last = before.rsplit("\n\n").next().unwrap_or_default();
                let title = if (Self { tokens_max: self.tokens_max / 6, ..*self }).fits(last) {
                    last
                } else {
                    ""
                };
                self.split_prose("", &before[..before.len() - title.len()], chunks);
                start = end;
                let rows = rows.iter().map(|it| (it.trim(), markdown_cells(it)));
                let header = format!("{}\n{}", names.trim(), rule.trim());
                self.split_table(title, &header, &markdown_cells(names), rows, chunks);
            }
        }
        self.split_prose("", &text[start..], chunks);
    }

    /// Splits a text, and puts `prefix` before each chunk.
    fn split_prose(&self, prefix: &str, text: &str, chunks: &mut Chunks) {
        let mut rest = text.trim();
        while !rest.is_empty() && !chunks.is_full() {
            let (chunk, after) = rest.split_at(self.first_chunk_end(rest));
            chunks.texts.push(format!("{prefix}{}", chunk.trim_end()));
            rest = after.trim_start();
        }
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
        // A table that the window ends in goes into the next chunk whole.
        let line_starts = window.rmatch_indices('\n').map(|it| it.0 + 1);
        if let Some(table) = line_starts.take_while(|it| text[*it..].starts_with('|')).last()
            && !text[text[..table - 1].rfind('\n').map_or(0, |it| it + 1)..].starts_with('|')
        {
            return table;
        }
        let last_end = |separators: &&[&str]| {
            let ends = separators.iter().filter_map(|it| Some(window.rfind(it)? + it.len()));
            ends.max().filter(|end| *end > window.len() / 3)
        };
        SEPARATORS.iter().find_map(last_end).unwrap_or(window.len())
    }

    /// Splits a CSV or TSV file; `None` for another file, or one without rows.
    fn split_delimited(&self, name: &str, text: &str, chunks: &mut Chunks) -> Option<()> {
        let delimiters: &[u8] = match name.rsplit_once('.')?.1.to_ascii_lowercase().as_str() {
            // A chunk that lists the columns of one row is being split again.
            _ if text.starts_with("- ") => return None,
            "csv" => b"|\t;,",
            "tsv" => b"\t",
            _ => return None,
        };
        // Exports often start with a title, so the form is that of most lines: their number, and their fields.
        let form = |delimiter: &u8| {
            let widths =
                Vec::from_iter(records(text, *delimiter).take(SAMPLE_RECORDS).map(|it| it.1.len()));
            let forms = widths
                .iter()
                .map(|width| (widths.iter().filter(|it| *it == width).count(), *width));
            forms.filter(|it| it.1 > 1 && 3 * it.0 >= widths.len()).max().unwrap_or((0, 1))
        };
        let ((_, width), delimiter) =
            delimiters.iter().map(|it| (form(it), *it)).max_by_key(|it| it.0)?;
        let sample = Vec::from_iter(records(text, delimiter).take(SAMPLE_RECORDS).map(|it| it.1));
        let mut rows = records(text, delimiter).peekable();
        let title = Vec::from_iter(rows.by_ref().take(header_index(&sample, width)).map(|it| it.0))
            .join("\n");
        let (header, names) = rows.next()?;
        rows.peek()?;
        // Excel may name the separator there.
        self.split_prose(
            "",
            title.trim_start_matches("sep=").trim_start_matches(char::from(delimiter)),
            chunks,
        );
        self.split_table("", header, &names, rows, chunks);
        Some(())
    }

    /// Splits a table. Each of `rows` is its text and its fields.
    fn split_table<'t>(
        &self,
        title: &str,
        header: &str,
        names: &[String],
        rows: impl Iterator<Item = (&'t str, Vec<String>)>,
        chunks: &mut Chunks,
    ) {
        let shorten = |name: &String| {
            String::from_iter(
                Vec::from_iter(name.split_whitespace()).join(" ").chars().take(NAME_CHARS_MAX),
            )
        };
        let names = Vec::from_iter(names.iter().map(shorten));
        let titled = format!("{title}\n\n{header}");
        // What a chunk may start with, and what that leaves out.
        let mut starts = vec![(titled.trim_start_matches('\n'), ""), (header, title)];
        starts.retain(|it| self.beside(it.0).is_some());
        let (mut left_out, mut is_open) = (titled.as_str(), false);
        for (row, fields) in rows {
            if let Some(chunk) =
                chunks.texts.last_mut().filter(|it| is_open && self.fits(&format!("{it}\n{row}")))
            {
                chunk.extend(["\n", row]);
                continue;
            }
            if chunks.is_full() {
                return;
            }
            let mut candidates = starts.iter().map(|it| (format!("{}\n{row}", it.0), it.1));
            let chunk = candidates.find(|it| self.fits(&it.0));
            is_open = chunk.is_some();
            match chunk {
                Some((chunk, rest)) => {
                    chunks.texts.push(chunk);
                    left_out = std::cmp::min_by_key(left_out, rest, |it| it.len());
                }
                None => self.split_row(&names, &fields, chunks),
            }
        }
        self.split_prose("", left_out, chunks);
    }

    /// Splits a row into lines `- name: value`. Each chunk starts with the first, which usually identifies the row.
    fn split_row(&self, names: &[String], fields: &[String], chunks: &mut Chunks) {
        let names = names.iter().map(String::as_str).chain(std::iter::repeat("?"));
        let filled = names.zip(fields).filter(|it| !it.1.trim().is_empty());
        let lines = Vec::from_iter(filled.map(|(name, value)| format!("- {name}: {value}")));
        match lines.split_first().and_then(|(key, rest)| Some((key, rest, self.beside(key)?))) {
            // As paragraphs, so that a chunk rather ends between two columns than after a sentence.
            Some((key, rest @ [_, ..], splitter)) => {
                splitter.split_prose(&format!("{key}\n"), &rest.join("\n\n"), chunks)
            }
            _ => self.split_prose("", &lines.join("\n\n"), chunks),
        }
    }
}

/// Returns which of the first `records` of a CSV file is its header, if most of them have `width` fields.
fn header_index(records: &[Vec<String>], width: usize) -> usize {
    // Excel pads a title to the width of the table.
    let is_title =
        |it: &Vec<String>| it.len() < width || (width > 1 && it[1..].iter().all(String::is_empty));
    let first = records.iter().position(|it| !is_title(it)).unwrap_or(0);
    // R names no column for its row names, and some exports end only their rows with a delimiter.
    let is_data = |it: &[String]| {
        it.last().is_some_and(String::is_empty) || it.iter().any(|it| it.parse::<f64>().is_ok())
    };
    let has_short_header =
        first > 0 && width > 2 && records[first - 1].len() == width - 1 && is_data(&records[first]);
    first - usize::from(has_short_header)
}

fn markdown_cells(row: &str) -> Vec<String> {
    let row = row.trim().replace("\\|", "\u{a6}");
    row.strip_prefix('|').unwrap_or(&row).split('|').map(|it| it.trim().to_owned()).collect()
}

/// Iterates over the text and the fields of each record. Tab-separated values have no quoting.
fn records(text: &str, delimiter: u8) -> impl Iterator<Item = (&str, Vec<String>)> {
    let mut format = csv::ReaderBuilder::new();
    format.delimiter(delimiter).quoting(delimiter != b'\t').has_headers(false).flexible(true);
    let (mut reader, mut fields) = (format.from_reader(text.as_bytes()), csv::StringRecord::new());
    std::iter::from_fn(move || {
        let start = reader.position().byte() as usize;
        reader.read_record(&mut fields).ok().filter(|it| *it)?;
        let record = text.get(start..reader.position().byte() as usize)?;
        Some((record.trim_matches('\n'), fields.iter().map(str::to_owned).collect()))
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
        let texts =
            Vec::from_iter(splitter.split(name, text, usize::MAX).into_iter().map(|it| it.text));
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
            before in "([a-z]{1,9} ){0,40}",
            rows in prop::collection::vec("[|] [0-9]{1,5} [|] [a-z]{1,4}[.] [a-z]{0,4} [|]", 1..40),
            tokens_max in 60..200_usize,
        ) {
            let header = "| id | name |\n| --- | --- |\n";
            let chunks = split("a.docx", &format!("{before}\n\n{header}{}", rows.join("\n")), tokens_max);
            let bodies: Option<Vec<_>> = chunks.iter().filter(|it| it.contains('|')).map(|it| Some(it.split_once(header)?.1)).collect();
            prop_assert_eq!(bodies.map(|it| it.join("\n")), Some(rows.join("\n")));
        }

        #[test]
        fn each_value_of_a_wide_table_has_its_name_and_its_rows_key(columns in 20..80_usize, tokens_max in 60..100_usize) {
            let row = |prefix: &str| Vec::from_iter((0..columns).map(|it| format!("{prefix}{it}"))).join(";");
            let csv = ["Statement, March\n".to_owned(), row("name"), row("a"), row("b")].join("\n");
            let markdown = format!("|{}|\n|--|\n|{}|", row("name"), row("b")).replace(';', " | ");
            for chunks in [split("a.csv", &csv, tokens_max), split("a.md", &markdown, tokens_max)] {
                for column in 1..columns {
                    let has_value = |it: &String| it.lines().any(|it| it == format!("- name{column}: b{column}"));
                    prop_assert!(chunks.iter().any(|it| it.starts_with("- name0: b0\n") && has_value(it)));
                }
            }
            let splitter = Splitter { tokens_max, count_tokens: str::len };
            prop_assert_eq!(splitter.split("a.csv", &csv, 3).len(), 4);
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
    fn the_header_is_found_in_each_form_of_table() {
        let rows = |row: &str| {
            String::from_iter((0..40).map(|it| row.replace('N', &it.to_string()) + "\n"))
        };
        for (name, before, start, row) in [
            ("a.csv", "", "day,payee,sum\n", "N,Shop,x,"),
            ("a.csv", "Statement,,\n,,\n", "day,payee,sum\n", "N,Shop,5"),
            ("a.csv", &"Key,value\n".repeat(12), "day,payee,sum\n", "N,Shop,5"),
            ("a.csv", "", ",payee\n", "N,Shop"),
            ("a.csv", "", "payee\n", "Shop N\nDoe, Jane\nAnn\nBob"),
            ("a.tsv", "", "payee\tsum\n", "N\tShop\t5"),
            ("a.md", "Intro\n\n", "## Paris\n\nday | payee\n:-: | :-\n", "N | Shop"),
        ] {
            let chunks = split(name, &format!("{before}{start}{}", rows(row)), 99);
            let mut with_rows = chunks.iter().filter(|it| it.contains("Shop")).peekable();
            assert!(
                with_rows.peek().is_some() && with_rows.all(|it| it.starts_with(start)),
                "{chunks:?}"
            );
        }
    }

    #[test]
    fn a_header_that_is_too_long_to_repeat_is_kept_once() {
        let name = format!("{}zebra", "long ".repeat(50));
        let chunks = split("a.csv", &format!("id,{name},unused\n1,a,\n2,b,\n"), 120).concat();
        assert_eq!((chunks.matches("zebra").count(), chunks.matches("unused").count()), (1, 1));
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
            Vec::from_iter(splitter.split("a", text, 9).into_iter().map(|it| (it.page, it.text)))
        };
        let text = "[Page 1]\nOne\n [Page 9]\n[Page 2: no text layer]\n\n[Page 3]\nThree";
        assert_eq!(pages(text), [(Some(1), "One\n [Page 9]".into()), (Some(3), "Three".into())]);
        assert_eq!(pages("See\n[Page 3]"), [(None, "See\n[Page 3]".into())]);
    }
}

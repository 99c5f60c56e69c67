//! Conversion of web pages to Markdown, which keeps the headings and tables that chunking needs.

use encoding_rs::Encoding;
use htmd::element_handler::{HandlerResult, Handlers};
use htmd::node::Node;
use htmd::{Element, HtmlToMarkdown};

use crate::{ExtractError, decode_with_warning};

/// Elements that a reader does not see as text.
const SKIPPED_TAGS: [&str; 8] =
    ["script", "style", "noscript", "template", "svg", "img", "iframe", "nav"];

/// Elements that pages commonly hide.
const HIDABLE_TAGS: [&str; 8] = ["div", "span", "p", "section", "aside", "ul", "li", "table"];

/// Most columns or rows that one cell may span.
const SPAN_MAX: usize = 100;

/// Longest cell that is repeated in each row that it spans, since those rows may end up in different chunks.
const REPEATED_BYTES_MAX: usize = 80;

/// Returns the Markdown of a page, and warnings about it.
pub(crate) fn to_markdown(file: &[u8]) -> Result<(String, Vec<String>), ExtractError> {
    let (html, warnings) = match declared_encoding(file) {
        // Pages are often saved as UTF-8 with their old declaration.
        Some(encoding) if str::from_utf8(file).is_err() => {
            (encoding.decode(file).0.into_owned(), Vec::new())
        }
        _ => decode_with_warning(file)?,
    };
    let converter = HtmlToMarkdown::builder()
        .skip_tags(SKIPPED_TAGS.into())
        // Addresses would take more tokens than the text.
        .add_handler(vec!["a"], |handlers: &dyn Handlers, link: &Element<'_>| {
            Some(handlers.walk_children(link.node, link.context))
        })
        .add_handler(vec!["sup", "del", "s", "strike"], mark_inline)
        .add_handler(vec!["table"], table)
        .add_handler(HIDABLE_TAGS.into(), |handlers: &dyn Handlers, element: &Element<'_>| {
            (!is_hidden(element.node)).then(|| handlers.fallback(element))?
        });
    let markdown = converter.build().convert(html.as_str()).map_err(|_| ExtractError::Damaged)?;
    Ok((markdown, warnings))
}

/// Whether `node` is meant for programs, as is a key for sorting. Prose that a click or a script reveals is not.
fn is_hidden(node: &Node<'_>) -> bool {
    let style = node.attr("style").map(|it| it.replace(' ', "").to_lowercase()).unwrap_or_default();
    (node.attr("hidden").is_some_and(|it| it != "until-found") || style.contains("display:none"))
        && node.attr("role").is_none_or(|it| it != "tabpanel")
        && !has_prose(node)
}

fn has_prose(node: &Node<'_>) -> bool {
    let is_prose = |it: &Node<'_>| matches!(it.tag_name(), Some("p" | "h1" | "h2" | "h3" | "th"));
    node.children().iter().any(|it| is_prose(&it) || has_prose(&it))
}

/// Keeps an exponent apart from its base, and a price that is struck out from the new one.
fn mark_inline(handlers: &dyn Handlers, element: &Element<'_>) -> Option<HandlerResult> {
    let text = handlers.walk_children_content(element.node, element.context);
    Some(match element.tag {
        _ if text.trim().is_empty() => text.into(),
        "sup" => format!("^{text}").into(),
        _ => format!("~~{text}~~").into(),
    })
}

/// Converts a table with its first row as the header. The library's own conversion drops cells where a row mixes `th` and `td`.
fn table(handlers: &dyn Handlers, element: &Element<'_>) -> Option<HandlerResult> {
    let (mut before, mut rows, mut has_header) = (Vec::new(), Vec::new(), false);
    let text_of =
        |node: &Node<'_>| handlers.walk_children_content(node, element.context).trim().to_owned();
    let children = element.node.children();
    let mut sections = Vec::from_iter(children.iter().filter(|it| !is_hidden(it)));
    sections.sort_by_key(|it| it.tag_name() == Some("tfoot"));
    for section in sections {
        before.extend((section.tag_name() == Some("caption")).then(|| text_of(&section)));
        // For each column, the number of further rows that a cell above spans, and what they repeat of it.
        let mut spanned = Vec::<(usize, String)>::new();
        let fill_spanned = |cells: &mut Vec<String>, spanned: &[(usize, String)]| {
            cells.extend(
                spanned.iter().skip(cells.len()).take_while(|it| it.0 > 0).map(|it| it.1.clone()),
            );
        };
        for row in
            section.children().iter().filter(|it| it.tag_name() == Some("tr") && !is_hidden(it))
        {
            let mut cells = Vec::new();
            for cell in row
                .children()
                .iter()
                .filter(|it| matches!(it.tag_name(), Some("td" | "th")) && !is_hidden(it))
            {
                fill_spanned(&mut cells, &spanned);
                has_header |= cell.tag_name() == Some("th");
                let span = |name| {
                    cell.attr(name).and_then(|it| it.parse().ok()).unwrap_or(1).clamp(1, SPAN_MAX)
                };
                let (text, columns) = (text_of(&cell), cells.len()..cells.len() + span("colspan"));
                spanned.resize(spanned.len().max(columns.end), (0, String::new()));
                spanned[columns.clone()].fill((span("rowspan"), String::new()));
                if text.len() <= REPEATED_BYTES_MAX {
                    spanned[columns.start].1.clone_from(&text);
                }
                cells.push(text);
                cells.resize(columns.end, String::new());
            }
            fill_spanned(&mut cells, &spanned);
            spanned.iter_mut().for_each(|it| it.0 = it.0.saturating_sub(1));
            rows.extend(cells.iter().any(|it| !it.is_empty()).then_some(cells));
        }
    }
    let is_title = |row: &[String]| row[1..].iter().all(String::is_empty);
    if rows.len() > 2 && is_title(&rows[0]) && !is_title(&rows[1]) {
        before.push(rows.remove(0).concat());
    }
    let before = before.join("\n\n");
    // Old pages arrange whole articles in tables.
    let is_article =
        |it: &String| it.contains("\n|") || (!has_header && it.matches("\n\n").count() > 3);
    if rows.len() < 2 || rows.iter().flatten().any(is_article) {
        return Some(format!("\n\n{before}\n\n{}\n\n", rows.concat().join("\n\n")).into());
    }
    let is_used =
        |column: &usize| rows.iter().any(|row| row.get(*column).is_some_and(|it| !it.is_empty()));
    let columns = Vec::from_iter((0..rows.iter().map(Vec::len).max()?).filter(is_used));
    let line = |row: &Vec<String>| {
        let cell = |column: &usize| {
            Vec::from_iter(row.get(*column).map_or("", |it| it).split_whitespace()).join(" ")
        };
        String::from_iter(columns.iter().map(|it| format!("| {} ", cell(it).replace('|', "\\|"))))
            + "|\n"
    };
    let (header, body) = (line(&rows[0]), String::from_iter(rows[1..].iter().map(line)));
    Some(format!("\n\n{before}\n\n{header}{}|\n{body}\n", "| --- ".repeat(columns.len())).into())
}

/// Returns the encoding that the first 1,024 bytes name, where the HTML standard requires it to be.
fn declared_encoding(file: &[u8]) -> Option<&'static Encoding> {
    let head = String::from_utf8_lossy(&file[..file.len().min(1024)]).to_ascii_lowercase();
    let label = head.split_once("charset=")?.1.trim_start_matches(['"', '\'']);
    let label = label.split(['"', '\'', ' ', ';', '>', '/']).next()?;
    Encoding::for_label_no_replacement(label.as_bytes()).map(Encoding::output_encoding)
}

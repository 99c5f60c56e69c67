//! Changes to the text of `node.toml` that keep its comments and layout.

pub use toml_edit::Value;
use toml_edit::{ArrayOfTables, Document, DocumentMut, InlineTable, Item, Table, TableLike};

/// Sets `fields` of the server `name` in the list `inference.LIST`, and adds the server if it is missing. A field
/// whose value is `None` is removed. Returns `None` unless `text` is a valid configuration.
///
/// ```
/// let text = "# Mine.\n[inference]\nmax_tokens_default = 9 # short\n";
/// let fields = [("url", Some("https://a.example".into()))];
/// let edited = bizra_config::edit::put_server(text, "openai", "a", &fields).unwrap();
/// assert_eq!(edited, format!("{text}\n[[inference.openai]]\nname = \"a\"\nurl = \"https://a.example\"\n"));
/// ```
pub fn put_server(
    text: &str,
    list: &str,
    name: &str,
    fields: &[(&str, Option<Value>)],
) -> Option<String> {
    let mut document: DocumentMut = text.parse().ok()?;
    let mut implicit = Table::new();
    implicit.set_implicit(true);
    let inference = document.entry("inference").or_insert(Item::Table(implicit));
    let empty = match inference.is_inline_table() {
        true => Item::Value(toml_edit::Array::new().into()),
        false => Item::ArrayOfTables(ArrayOfTables::new()),
    };
    let servers = inference.as_table_like_mut()?.entry(list).or_insert(empty);
    let is_new = position(servers, name).is_none();
    match servers {
        Item::ArrayOfTables(tables) if is_new => {
            tables.push(Table::from_iter([("name", name)]));
        }
        Item::Value(Value::Array(items)) if is_new => {
            items.push(InlineTable::from_iter([("name", name)]));
        }
        _ => {}
    }
    let index = position(servers, name)?;
    let server = servers.get_mut(index)?.as_table_like_mut()?;
    for (key, value) in fields {
        match (value.clone(), server.get_mut(key).and_then(Item::as_value_mut)) {
            (Some(mut value), Some(old)) => {
                *value.decor_mut() = old.decor().clone();
                *old = value;
            }
            (Some(value), None) => _ = server.insert(key, Item::Value(value)),
            (None, _) => _ = server.remove(key),
        }
    }
    Some(document.to_string())
}

/// Removes the server `name` from the list `inference.LIST`. The comments above it stay, since they may belong to
/// what precedes it. Returns `None` if `text` has no such server.
pub fn remove_server(text: &str, list: &str, name: &str) -> Option<String> {
    let parsed = Document::parse(text).ok()?;
    let servers = parsed.get("inference")?.get(list)?;
    let index = position(servers, name)?;
    let Some(table) = servers.get(index)?.as_table() else {
        let mut document = parsed.into_mut();
        document.get_mut("inference")?.get_mut(list)?.as_array_mut()?.remove(index);
        return Some(document.to_string());
    };
    let mut spans = Vec::new();
    collect_spans(table, &mut spans);
    let (mut edited, mut start) = (String::new(), 0);
    for line in text.split_inclusive('\n') {
        let end = start + line.len();
        if !spans.iter().any(|it| it.start < end && start < it.end) {
            edited.push_str(line);
        }
        start = end;
    }
    Some(edited)
}

/// Collects the places of the header and the values of `table` and its subtables.
fn collect_spans(table: &Table, spans: &mut Vec<std::ops::Range<usize>>) {
    spans.extend(table.span());
    for (_, item) in table {
        match item.as_table() {
            Some(table) => collect_spans(table, spans),
            None => spans.extend(item.span()),
        }
    }
}

fn position(servers: &Item, name: &str) -> Option<usize> {
    let mut servers = (0..).map_while(|index: usize| servers.get(index));
    servers.position(|it| it.get("name").and_then(Item::as_str) == Some(name))
}

/// Returns the line, from 1, of a key such as `inference.openai[1].url`, or else of its nearest section.
pub(crate) fn line_of_key(text: &str, key: &str) -> Option<usize> {
    let document = Document::parse(text).ok()?;
    let (mut item, mut rest, mut offset) = (document.as_item(), key, None);
    loop {
        let child = match rest.strip_prefix('[').and_then(|it| it.split_once(']')) {
            Some((index, rest)) => {
                index.parse().ok().and_then(|it: usize| item.get(it)).zip(Some(rest))
            }
            None => item.as_table_like().and_then(|it| longest_key(it, rest)),
        };
        let Some((child, after)) = child else { break };
        (item, rest) = (child, after.strip_prefix('.').unwrap_or(after));
        offset = item.span().map(|it| it.start).or(offset);
    }
    Some(1 + text.get(..offset?)?.matches('\n').count())
}

/// Finds the entry with which `path` starts, and returns the rest of the path. Keys may contain dots.
fn longest_key<'t, 'p>(table: &'t dyn TableLike, path: &'p str) -> Option<(&'t Item, &'p str)> {
    let entries = table.iter().filter_map(|(key, item)| Some((item, path.strip_prefix(key)?)));
    entries
        .filter(|(_, rest)| rest.is_empty() || rest.starts_with(['.', '[']))
        .min_by_key(|it| it.1.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    #[test]
    fn edits_keep_every_comment_and_setting_in_any_layout() {
        let server = r#"{ name = "a", url = "http://a" }"#;
        for text in [
            String::new(),
            "# only a comment\n".to_owned(),
            include_str!("../../../config/node.toml").to_owned(),
            format!("# top\ninference = {{ openai = [{server}] }} # end\n"),
            "inference = { max_tokens_default = 3 }\n".to_owned(),
            "inference.max_tokens_default = 3 # dotted\n[http]\nport = 1\n".to_owned(),
            format!("[inference]\nopenai = [\n  # first\n  {server},\n]\n"),
            "[[inference.openai]] # one\nname = \"a\"\nurl = \"http://a\"\n[inference.openai.headers]\nx = \"y\"\n\n# web\n[http]\nport = 1".to_owned(),
        ] {
            let parse = |text: &str| toml::from_str::<Config>(text).unwrap();
            let added = put_server(&text, "openai", "b", &[("api_key", Some("old".into()))]).unwrap();
            let models = Value::from_iter(["m", "n"]);
            let fields = [("api_key", Some("sk-new".into())), ("models", Some(models))];
            let changed = put_server(&added, "openai", "b", &fields).unwrap();
            let mut config = parse(&changed);
            assert_eq!(config.inference.openai.pop().unwrap().api_key.unwrap().reveal(), "sk-new");
            assert_eq!(config, parse(&text), "{changed}");

            let removed = remove_server(&changed, "openai", "b").unwrap();
            assert_eq!(parse(&removed), parse(&text), "{removed}");
            for comment in text.lines().filter_map(|it| Some(it.split_once('#')?.1)) {
                assert!(changed.contains(comment) && removed.contains(comment), "{comment}");
            }
            if let Some(without_a) = remove_server(&changed, "openai", "a") {
                let servers = parse(&without_a).inference.openai;
                assert!(servers.len() == 1 && servers[0].headers.is_empty(), "{without_a}");
            }
        }
    }

    #[test]
    fn a_key_is_found_in_lists_and_under_names_with_dots() {
        let text = "[inference.aliases]\na = \"x\"\n\"a.b\" = \"\"\n[[inference.openai]]\n[[inference.openai]]\nurl = \"\"\n";
        let keys = [
            "inference.aliases.a.b",
            "inference.openai[1].url",
            "inference.openai[1].name",
            "http",
        ];
        assert_eq!(keys.map(|it| line_of_key(text, it)), [Some(3), Some(6), Some(5), None]);
    }
}

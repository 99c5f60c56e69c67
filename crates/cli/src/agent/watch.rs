//! Polls an RSS or Atom feed and adds new entries to pattern memory. Input: the feed URL.
//! Any message triggers an immediate poll.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use bizra::agent::{patterns, storage, web};
use roxmltree::{Document, Node};

wit_bindgen::generate!();
export!(Agent);

const POLL_INTERVAL_SECONDS: u32 = 900;

struct Agent;

impl Guest for Agent {
    fn handle(event: Event) -> Result<Next, String> {
        match event {
            Event::Start(url) => storage::set("url", Some(&url)),
            Event::Message(_) => return Ok(Next::Reply(format!("{} new", poll_feed()?))),
            _ => {}
        }
        // A temporary outage of the feed must not terminate the agent.
        if let Err(reason) = poll_feed() {
            storage::log(&reason);
        }
        Ok(Next::Sleep(POLL_INTERVAL_SECONDS))
    }
}

fn poll_feed() -> Result<usize, String> {
    let [url, seen] = ["url", "seen"].map(|key| storage::get(key).unwrap_or_default());
    let text = web::get(&url)?;
    let feed = Document::parse(&text).map_err(|error| error.to_string())?;
    let (mut hashes, mut new) = (String::new(), 0);
    for entry in feed.descendants().filter(|it| matches!(it.tag_name().name(), "item" | "entry")) {
        let line = format!("{} {}", feed_entry_field(entry, "title"), feed_entry_field(entry, "link"));
        let hash = format!("{:016x} ", BuildHasherDefault::<DefaultHasher>::new().hash_one(&line));
        if !seen.contains(&hash) {
            if let Err(reason) = patterns::learn(&line) {
                storage::log(&format!("not learned: {reason}"));
                continue;
            }
            storage::log(&format!("new: {line}"));
            new += 1;
        }
        hashes += &hash;
    }
    storage::set("seen", Some(&hashes));
    Ok(new)
}

fn feed_entry_field<'a>(entry: Node<'a, '_>, name: &str) -> &'a str {
    let field = entry.children().find(|it| it.tag_name().name() == name);
    field.and_then(|it| it.attribute("href").or(it.text())).unwrap_or_default().trim()
}

//! Word counter that handles messages and tool calls. See `wit/agent.wit` for the full agent API.

use bizra::agent::storage;
use serde_json::Value;

wit_bindgen::generate!();
export!(Agent);

struct Agent;

impl Guest for Agent {
    fn handle(event: Event) -> Result<Next, String> {
        let text = match event {
            Event::Message(message) => message.text,
            Event::Call(call) => {
                let arguments: Value = call.arguments.parse().unwrap_or_default();
                arguments["text"].as_str().ok_or("missing string argument: text")?.to_owned()
            }
            _ => return Ok(Next::Wait),
        };
        let words = text.split_whitespace().count();
        // Memory is reset for each event; only `storage` persists.
        let total = words + storage::get("total").and_then(|it| it.parse().ok()).unwrap_or(0);
        storage::set("total", Some(&total.to_string()));
        storage::log(&format!("counted {words}"));
        Ok(Next::Reply(format!("{words} words, {total} so far")))
    }
}

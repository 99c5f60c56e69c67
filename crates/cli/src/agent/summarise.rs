//! Agent that summarises a directory on the node that stores it and returns only the summary. Input: `FOLDER [NODE]`.

use bizra::agent::{files, model, storage};

wit_bindgen::generate!();
export!(Agent);

/// Maximum number of files to summarise, chosen for the speed of a small model.
const FILES_MAX: usize = 50;
/// Maximum characters read per file, chosen for the context window of a small model.
const CHARS_MAX: usize = 4000;

struct Agent;

impl Guest for Agent {
    fn handle(event: Event) -> Result<Next, String> {
        match event {
            Event::Start(input) => {
                let (folder, node) = input.split_once(' ').unwrap_or((&input, "home"));
                storage::set("folder", Some(folder));
                Ok(Next::Go(node.to_owned()))
            }
            Event::Arrived(_) | Event::Timer => summarise_next_file(),
            Event::TripFailed(reason) => Err(reason),
            _ => Ok(Next::Reply(storage::get("summary").unwrap_or_default())),
        }
    }
}

/// Summarises the next file of the directory. Each event handles one file, so a restart repeats at most one.
fn summarise_next_file() -> Result<Next, String> {
    let [folder, last, mut summary] =
        ["folder", "last", "summary"].map(|key| storage::get(key).unwrap_or_default());
    let mut remaining = files::paths(&folder)?;
    remaining.retain(|path| *path > last);
    let Some(path) = remaining.first() else { return Ok(Next::Done(summary)) };
    if summary.lines().count() == FILES_MAX {
        return Ok(Next::Done(format!("{summary}{} more files were not read", remaining.len())));
    }
    let line = files::read(&folder, path).and_then(|text| {
        let text: String = text.chars().take(CHARS_MAX).collect();
        model::generate(&format!("{text}\n\nSummarise the text above in one sentence."), 60)
    });
    let line = line.unwrap_or_else(|reason| format!("(skipped: {reason})"));
    summary += &format!("{path}: {}\n", line.trim().replace('\n', " "));
    storage::set("summary", Some(&summary));
    storage::set("last", Some(path));
    Ok(Next::Sleep(1))
}

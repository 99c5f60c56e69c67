//! Line editor of `bizra run`: history, multi-line input and completion of slash commands.

use std::fs::DirBuilder;
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rustyline::completion::Completer;
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::history::FileHistory;
use rustyline::validate::{ValidationContext, ValidationResult, Validator};
use rustyline::{CompletionType, Config, Context, Editor, Helper};

/// Name of the history file in the data directory. rustyline gives it mode 0600.
const HISTORY_FILE: &str = "chat-history";
const HISTORY_ENTRIES_MAX: usize = 1000;

/// Delimiter of a multi-line block.
const TRIPLE_QUOTES: &str = "\"\"\"";

/// Output of the chat's `/help` command. The command names at the start of its lines are also used for tab completion.
pub(super) const HELP: &str = "\
/system [TEXT]  show or set the system prompt; /system \"\" removes it
/model [NAME]   list the models, or continue with another one
/save [FILE]    save the conversation as Markdown, or as messages if FILE ends in .json
/proof [FILE]   verify the last answer's signature; FILE gets the conversation with its proof
/clear          start a new conversation
/help           show this list
/bye            exit, as Ctrl-D does

Enclose several lines in \"\"\", or paste them. Ctrl-C stops an answer. Up and Ctrl-R recall earlier
messages, except those that start with a space.
";

/// Line editor on the terminal.
pub(super) struct LineEditor {
    editor: Editor<ChatLineEditorHelper, FileHistory>,
    history_file: Option<PathBuf>,
}

impl LineEditor {
    /// Creates an editor whose history is kept in `data_dir`, or else only in memory.
    pub(super) fn new(data_dir: Option<&Path>) -> io::Result<Self> {
        let config =
            Config::builder().max_history_size(HISTORY_ENTRIES_MAX).map_err(io::Error::other)?;
        let config = config.history_ignore_space(true).completion_type(CompletionType::List);
        let mut editor = Editor::with_config(config.build()).map_err(io::Error::other)?;
        editor.set_helper(Some(ChatLineEditorHelper));
        let history_file = data_dir.map(|dir| dir.join(HISTORY_FILE));
        if let Some((dir, file)) = data_dir.zip(history_file.as_ref()) {
            // Both fail harmlessly on first use. Any other problem is reported when the history is written.
            let _ = DirBuilder::new().mode(0o700).create(dir);
            let _ = editor.load_history(file);
        }
        Ok(Self { editor, history_file })
    }

    /// Reads one input, which may span several lines; `None` after Ctrl-D. Ctrl-C discards what was typed.
    pub(super) async fn read(mut self) -> io::Result<Option<(Self, String)>> {
        // Read on a blocking thread, so that the single-threaded runtime still notices when the node closes an idle
        // connection.
        let task = tokio::task::spawn_blocking(move || {
            Ok(self.read_blocking()?.map(|input| (self, input)))
        });
        task.await?
    }

    fn read_blocking(&mut self) -> io::Result<Option<String>> {
        let input = loop {
            match self.editor.readline(">>> ") {
                Ok(input) => break input,
                Err(ReadlineError::Eof) => return Ok(None),
                Err(ReadlineError::Interrupted) => {
                    writeln!(io::stderr(), "Use Ctrl-D or /bye to exit.")?;
                }
                Err(error) => return Err(io::Error::other(error)),
            }
        };
        self.editor.add_history_entry(&input).map_err(io::Error::other)?;
        if let Some(file) = &self.history_file
            && let Err(error) = self.editor.append_history(file)
        {
            writeln!(
                io::stderr(),
                "bizra: cannot save the history in {}: {error}",
                file.display()
            )?;
            self.history_file = None;
        }
        Ok(Some(input))
    }
}

/// Splits a slash command into its name and argument. Returns `None` for an ordinary chat message, even one that starts
/// with a slash, such as a file path or a code comment.
pub(super) fn split_command(input: &str) -> Option<(&str, &str)> {
    let input = input.trim().strip_prefix('/')?;
    let (name, argument) = input.split_once(char::is_whitespace).unwrap_or((input, ""));
    let is_name = name == "?" || name.bytes().all(|byte| byte.is_ascii_lowercase());
    is_name.then_some((name, argument.trim_start()))
}

/// Removes the triple quotes (`"""`) that enclose a multi-line message. Other text is returned unchanged.
pub(super) fn strip_triple_quotes(text: &str) -> &str {
    let block =
        text.trim().strip_prefix(TRIPLE_QUOTES).and_then(|it| it.strip_suffix(TRIPLE_QUOTES));
    block.unwrap_or(text).trim_start_matches('\n').trim_end()
}

/// Whether a message, or a command's argument, starts with `"""` and does not close it.
fn has_unclosed_triple_quotes(input: &str) -> bool {
    let text = split_command(input).map_or(input.trim_start(), |(_, argument)| argument);
    text.strip_prefix(TRIPLE_QUOTES).is_some_and(|rest| !rest.contains(TRIPLE_QUOTES))
}

/// Helper for the rustyline line editor that completes slash commands and detects unfinished multi-line input.
struct ChatLineEditorHelper;

impl Helper for ChatLineEditorHelper {}

impl Highlighter for ChatLineEditorHelper {}

impl Hinter for ChatLineEditorHelper {
    type Hint = String;
}

impl Validator for ChatLineEditorHelper {
    fn validate(&self, context: &mut ValidationContext<'_>) -> rustyline::Result<ValidationResult> {
        Ok(match has_unclosed_triple_quotes(context.input()) {
            true => ValidationResult::Incomplete,
            false => ValidationResult::Valid(None),
        })
    }
}

impl Completer for ChatLineEditorHelper {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        cursor: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        let typed = line.get(..cursor).filter(|it| it.starts_with('/'));
        let names = HELP.lines().filter_map(|it| it.split(' ').next());
        let names = names.filter(|name| typed.is_some_and(|it| name.starts_with(it)));
        Ok((0, names.map(str::to_owned).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_comments_are_messages_not_commands() {
        assert_eq!(split_command("/system  Be brief.\n"), Some(("system", "Be brief.")));
        assert_eq!(split_command("/?"), Some(("?", "")));
        for message in ["/etc/hosts is what?", "// a comment", "/* x */ int y;", "a /b"] {
            assert_eq!(split_command(message), None, "{message}");
        }
    }

    #[test]
    fn only_leading_quotes_open_a_block() {
        for (input, is_open) in [
            ("\"\"\"", true),
            ("\"\"\"a\nb", true),
            ("/system \"\"\"a", true),
            ("\"\"\"a\nb\"\"\"", false),
            ("\"\"\"A docstring.\"\"\"\nimport os", false),
            ("What does \"\"\" mean?", false),
        ] {
            assert_eq!(has_unclosed_triple_quotes(input), is_open, "{input}");
        }
        assert_eq!(strip_triple_quotes("\"\"\"\n  a\nb\n\"\"\""), "  a\nb");
    }
}

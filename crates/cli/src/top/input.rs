//! Single-line text input.

use bizra_terminal::printable;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::text::Span;

/// Maximum length of a text field's content, in bytes; enough for a pasted page.
const BYTES_MAX: usize = 64 << 10;

/// Editable line of text with a cursor.
#[derive(Clone, Debug, Default)]
pub(super) struct LineInput {
    pub(super) text: String,
    /// Cursor position as a byte offset, always on a character boundary.
    cursor: usize,
}

impl LineInput {
    /// Inserts `text` at the cursor, unless the result would exceed `BYTES_MAX`.
    pub(super) fn insert(&mut self, text: &str) {
        if self.text.len() + text.len() <= BYTES_MAX {
            self.text.insert_str(self.cursor, text);
            self.cursor += text.len();
        }
    }

    /// Applies a readline-style editing key.
    pub(super) fn handle_key(&mut self, key: KeyEvent) {
        let is_ctrl_pressed = key.modifiers.contains(KeyModifiers::CONTROL);
        match key.code {
            KeyCode::Home => self.cursor = 0,
            KeyCode::End => self.cursor = self.text.len(),
            KeyCode::Char('a') if is_ctrl_pressed => self.cursor = 0,
            KeyCode::Char('e') if is_ctrl_pressed => self.cursor = self.text.len(),
            KeyCode::Char('u') if is_ctrl_pressed => self.remove(0, self.cursor),
            KeyCode::Char('w') if is_ctrl_pressed => {
                let word = self.text[..self.cursor].trim_end();
                self.remove(word.rfind(' ').map_or(0, |space| space + 1), self.cursor);
            }
            KeyCode::Char(ch) if !is_ctrl_pressed => self.insert(ch.encode_utf8(&mut [0; 4])),
            KeyCode::Left => self.cursor = self.prev_char_boundary(),
            KeyCode::Right => self.cursor = self.next_char_boundary(),
            KeyCode::Backspace => self.remove(self.prev_char_boundary(), self.cursor),
            KeyCode::Delete => self.remove(self.cursor, self.next_char_boundary()),
            _ => {}
        }
    }

    fn remove(&mut self, from: usize, to: usize) {
        self.text.replace_range(from..to, "");
        self.cursor = from;
    }

    fn prev_char_boundary(&self) -> usize {
        self.text[..self.cursor].char_indices().next_back().map_or(0, |(offset, _)| offset)
    }

    fn next_char_boundary(&self) -> usize {
        self.text[self.cursor..]
            .chars()
            .next()
            .map_or(self.cursor, |ch| self.cursor + ch.len_utf8())
    }

    /// Returns the text, scrolled so that the cursor is within `width` columns, and the cursor's column.
    pub(super) fn visible_text(&self, width: usize) -> (String, usize) {
        let (before, after) = self.text.split_at(self.cursor);
        let (before, after) = (printable::escape_line(before), printable::escape_line(after));
        let columns = |text: &str| Span::raw(text).width();
        // Start with at most one character per column, then drop characters until wide ones fit too.
        let chars = before.char_indices().rev().take(width.saturating_sub(1));
        let mut visible_prefix = chars.last().map_or("", |(offset, _)| &before[offset..]);
        while columns(visible_prefix) >= width.max(1) {
            let mut chars = visible_prefix.chars();
            chars.next();
            visible_prefix = chars.as_str();
        }
        (format!("{visible_prefix}{after}"), columns(visible_prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn input_after_keys(keys: &[(KeyCode, KeyModifiers)]) -> LineInput {
        let mut input = LineInput::default();
        input.insert("one tw\u{f6}");
        keys.iter()
            .for_each(|(code, modifiers)| input.handle_key(KeyEvent::new(*code, *modifiers)));
        input
    }

    #[test]
    fn readline_keys_edit_the_line() {
        let (none, control) = (KeyModifiers::NONE, KeyModifiers::CONTROL);
        for (keys, expected) in [
            (&[(KeyCode::Backspace, none)][..], "one tw"),
            (&[(KeyCode::Left, none), (KeyCode::Backspace, none)], "one t\u{f6}"),
            (&[(KeyCode::Left, none), (KeyCode::Delete, none)], "one tw"),
            (&[(KeyCode::Char('w'), control), (KeyCode::Char('w'), control)], ""),
            (&[(KeyCode::Home, none), (KeyCode::Char('x'), none)], "xone tw\u{f6}"),
            (&[(KeyCode::Char('u'), control), (KeyCode::Backspace, none)], ""),
            (&[(KeyCode::Delete, none), (KeyCode::Right, none)], "one tw\u{f6}"),
        ] {
            assert_eq!(input_after_keys(keys).text, expected, "{keys:?}");
        }
    }

    #[test]
    fn text_scrolls_to_keep_the_cursor_visible() {
        let mut input = input_after_keys(&[]);
        assert_eq!(input.visible_text(80), ("one tw\u{f6}".to_owned(), 7));
        assert_eq!(input.visible_text(4), ("tw\u{f6}".to_owned(), 3));
        input.insert("\u{1b}");
        assert_eq!(input.visible_text(80).0, "one tw\u{f6}\\u{1b}");
        assert_eq!(input.visible_text(0), (String::new(), 0));
    }
}

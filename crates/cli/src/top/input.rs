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
        let is_control = key.modifiers.contains(KeyModifiers::CONTROL);
        match key.code {
            KeyCode::Home => self.cursor = 0,
            KeyCode::End => self.cursor = self.text.len(),
            KeyCode::Char('a') if is_control => self.cursor = 0,
            KeyCode::Char('e') if is_control => self.cursor = self.text.len(),
            KeyCode::Char('u') if is_control => self.remove(0, self.cursor),
            KeyCode::Char('w') if is_control => {
                let word = self.text[..self.cursor].trim_end();
                self.remove(word.rfind(' ').map_or(0, |blank| blank + 1), self.cursor);
            }
            KeyCode::Char(letter) if !is_control => self.insert(letter.encode_utf8(&mut [0; 4])),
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
        self.text[..self.cursor].char_indices().next_back().map_or(0, |(at, _)| at)
    }

    fn next_char_boundary(&self) -> usize {
        self.text[self.cursor..]
            .chars()
            .next()
            .map_or(self.cursor, |letter| self.cursor + letter.len_utf8())
    }

    /// Returns the text, scrolled so that the cursor is within `width` columns, and the cursor's column.
    pub(super) fn visible_text(&self, width: usize) -> (String, usize) {
        let (before, after) = self.text.split_at(self.cursor);
        let (before, after) = (printable::escape_line(before), printable::escape_line(after));
        let columns = |text: &str| Span::raw(text).width();
        // Start with at most one character per column, then drop characters until wide ones fit too.
        let letters = before.char_indices().rev().take(width.saturating_sub(1));
        let mut start = letters.last().map_or("", |(at, _)| &before[at..]);
        while columns(start) >= width.max(1) {
            let mut letters = start.chars();
            letters.next();
            start = letters.as_str();
        }
        (format!("{start}{after}"), columns(start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn typed(keys: &[(KeyCode, KeyModifiers)]) -> LineInput {
        let mut input = LineInput::default();
        input.insert("one tw\u{f6}");
        keys.iter()
            .for_each(|(code, modifiers)| input.handle_key(KeyEvent::new(*code, *modifiers)));
        input
    }

    #[test]
    fn a_line_is_edited_as_in_a_shell() {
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
            assert_eq!(typed(keys).text, expected, "{keys:?}");
        }
    }

    #[test]
    fn the_cursor_is_always_to_be_seen() {
        let mut input = typed(&[]);
        assert_eq!(input.visible_text(80), ("one tw\u{f6}".to_owned(), 7));
        assert_eq!(input.visible_text(4), ("tw\u{f6}".to_owned(), 3));
        input.insert("\u{1b}");
        assert_eq!(input.visible_text(80).0, "one tw\u{f6}\\u{1b}");
        assert_eq!(input.visible_text(0), (String::new(), 0));
    }
}

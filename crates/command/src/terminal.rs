//! Keeps control characters away from terminals, where they could set the clipboard, or hide and reorder text.
//!
//! Everything that a command writes passes through [`filter`]. A command's own colours and cursor movements get through
//! because [`control_sequence`] writes a *marker* in place of their escape character. The marker is random and is never
//! printed, so no stored value can contain it.

use std::borrow::Cow;
use std::fmt::Write;
use std::io::{self, IsTerminal};
use std::sync::OnceLock;

static MARKER: OnceLock<String> = OnceLock::new();

/// Returns text that [`filter`] turns into the sequence `ESC [` followed by `code`, such as `32m` for green.
pub fn control_sequence(code: &str) -> String {
    format!("{}[{code}", MARKER.get_or_init(|| format!("{:032x}", rand::random::<u128>())))
}

/// Returns the bytes to write to a stream. A pipe or a file gets a value unchanged. A terminal gets escapes in place of
/// invalid UTF-8, and of all control characters except newline and tab.
///
/// JSON keeps its meaning: it has no raw C0 controls in its strings, and the other controls get JSON's own escape.
pub fn filter(bytes: &[u8], is_terminal: bool) -> Cow<'_, [u8]> {
    let bytes =
        if is_terminal { Cow::Owned(escape_for_terminal(bytes).into_bytes()) } else { Cow::Borrowed(bytes) };
    if let Some(marker) = MARKER.get()
        && let Ok(text) = str::from_utf8(&bytes)
        && text.contains(marker)
    {
        return Cow::Owned(text.replace(marker, "\u{1b}").into_bytes());
    }
    bytes
}

/// Filters text that reaches stderr by other means than [`crate::output::print_stderr`], such as a progress bar.
pub fn filter_for_stderr(text: &str) -> String {
    String::from_utf8_lossy(&filter(text.as_bytes(), io::stderr().is_terminal())).into_owned()
}

fn escape_for_terminal(bytes: &[u8]) -> String {
    escape_with(bytes, |character, text| match character {
        '\n' | '\t' => text.push(character),
        '\u{7f}' => text.push_str(r"\u007f"),
        _ => push_escaped(character, text),
    })
}

/// Formats a value as one printable line by escaping control characters and invalid UTF-8. Backslashes are
/// not escaped, so that JSON values pass through unchanged.
pub fn escape(value: &[u8]) -> String {
    escape_with(value, push_escaped)
}

/// Escapes invalid UTF-8, and leaves each control character to `push_control`.
fn escape_with(bytes: &[u8], push_control: impl Fn(char, &mut String)) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            if is_control(character) { push_control(character, &mut text) } else { text.push(character) }
        }
        for byte in chunk.invalid() {
            let _ = write!(text, r"\x{byte:02x}");
        }
    }
    text
}

fn push_escaped(control: char, text: &mut String) {
    let _ = match control {
        '\n' => text.write_str(r"\n"),
        '\r' => text.write_str(r"\r"),
        '\t' => text.write_str(r"\t"),
        _ if control.is_ascii() => write!(text, r"\x{:02x}", u32::from(control)),
        _ => write!(text, r"\u{:04x}", u32::from(control)),
    };
}

/// Returns whether a character controls the terminal, breaks the line, or reorders the text around it.
pub(crate) fn is_control(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_keeps_its_meaning_at_a_terminal() {
        let text: String = ('\0'..='\u{2070}').flat_map(|character| ['\\', character]).collect();
        let document = serde_json::json!({ text.clone(): [text] });
        let printed = serde_json::to_vec_pretty(&document).unwrap();
        let shown = String::from_utf8(filter(&printed, true).into_owned()).unwrap();
        assert!(!shown.chars().any(|character| is_control(character) && character != '\n'));
        assert_eq!(serde_json::from_str::<serde_json::Value>(&shown).unwrap(), document);
    }

    #[test]
    fn only_the_own_colours_reach_a_terminal() {
        let text = format!("{}\u{1b}[31m\r\n\t", control_sequence("32m"));
        assert_eq!(*filter(text.as_bytes(), true), *b"\x1b[32m\\x1b[31m\\r\n\t");
        assert_eq!(*filter(text.as_bytes(), false), *b"\x1b[32m\x1b[31m\r\n\t");
    }

    #[test]
    fn control_character_cannot_be_split_across_two_writes() {
        let shown = [&b"\xe2\x80"[..], b"\xae"].map(|part| filter(part, true)).concat();
        assert_eq!(shown, br"\xe2\x80\xae");
    }
}

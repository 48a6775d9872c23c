//! Output for people on a terminal (tables, colour) and plain lines where it is piped.

use std::io::{self, BufRead, IsTerminal, Read, Write};
use std::iter;

use anstream::{AutoStream, ColorChoice};
pub use api::format::{format_bytes, format_count};
use serde::Serialize;
use terminal_size::Width;
use unicode_width::UnicodeWidthStr;

use super::error::CliError;
pub use super::outlet::writable;

/// Where output goes and what it may look like there.
#[derive(Debug, Clone, Copy)]
pub struct Screen {
    /// Whether a person watches: long work gets a progress bar.
    pub terminal: bool,
    /// Whether colour is wanted.
    pub colour: bool,
    /// How many characters a line has room for; `None` where it is no terminal's.
    pub width: Option<usize>,
}

/// Blanks between two columns.
const GAP: usize = 2;

/// In front of what stands under a row.
const UNDER: &str = "    ";

impl Screen {
    /// For what is written to stdout.
    pub fn stdout() -> Self {
        // NO_COLOR and CLICOLOR_FORCE as the help texts heed them, too.
        let colour = AutoStream::choice(&io::stdout()) != ColorChoice::Never;
        let terminal = io::stdout().is_terminal();
        // Some terminals do not know, and say that they have none.
        let width = terminal_size::terminal_size()
            .map(|(Width(width), _)| usize::from(width))
            .filter(|width| terminal && *width > 0);
        Self { terminal, colour, width }
    }

    /// Nothing but text: for pipes and for tests.
    pub const PLAIN: Self = Self { terminal: false, colour: false, width: None };

    /// The text in a colour, where colour is wanted.
    pub fn paint(self, colour: Colour, text: &str) -> String {
        if !self.colour {
            return text.to_owned();
        }
        let code = match colour {
            Colour::Green => "32",
            Colour::Yellow => "33",
            Colour::Red => "31",
            Colour::Dim => "2",
            Colour::Bold => "1",
        };
        format!("\u{1b}[{code}m{text}\u{1b}[0m")
    }

    /// A table: columns and nothing else. Ends with a newline. On a terminal that is too narrow the last columns stand under each
    /// row, with their names: cells are never broken.
    pub fn table(self, header: &[&str], mut rows: Vec<Vec<Coloured>>) -> String {
        let (shown, folded) = header.split_at(self.columns_that_fit(header, &rows));
        let fold = |row: &mut Vec<Coloured>| self.under(folded, &row.split_off(row.len().min(shown.len())));
        let under: Vec<String> = iter::once(String::new()).chain(rows.iter_mut().map(fold)).collect();
        let header: Vec<Coloured> = shown.iter().map(|name| Coloured::plain(*name)).collect();
        let rows: Vec<Vec<Coloured>> = iter::once(header).chain(rows).collect();
        let mut widths: Vec<usize> = Vec::new();
        for row in &rows {
            widths.resize(widths.len().max(row.len()), 0);
            widths.iter_mut().zip(row).for_each(|(width, cell)| *width = cell.text.width().max(*width));
        }
        let mut text = String::new();
        for (row, under) in rows.iter().zip(&under) {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&widths) {
                let shown = cell.colour.map(|colour| self.paint(colour, &cell.text));
                line.push_str(shown.as_ref().unwrap_or(&cell.text));
                line.extend(iter::repeat_n(' ', width + GAP - cell.text.width()));
            }
            text.push_str(line.trim_end());
            text.push('\n');
            text.push_str(under);
        }
        text
    }

    /// How many columns a line has room for, and at least the first.
    fn columns_that_fit(self, header: &[&str], rows: &[Vec<Coloured>]) -> usize {
        let Some(width) = self.width else { return header.len() };
        let width_of = |column: usize, name: &str| {
            let cells = rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.text.width());
            cells.max().unwrap_or_default().max(name.width())
        };
        let mut used = 0;
        let fits = |(column, name): &(usize, &&str)| {
            used += width_of(*column, name) + GAP;
            used <= width + GAP
        };
        header.iter().enumerate().take_while(fits).count().max(1)
    }

    /// What stands under a row: the cells that have something to say.
    fn under(self, names: &[&str], cells: &[Coloured]) -> String {
        let said = names.iter().zip(cells).filter(|(_, cell)| !matches!(cell.text.as_str(), "" | "-"));
        let said: Vec<String> = said.map(|(name, cell)| format!("{name}: {}", cell.text)).collect();
        if said.is_empty() {
            return String::new();
        }
        let width = self.width.unwrap_or(usize::MAX).saturating_sub(UNDER.len());
        wrapped(&said.join("; "), width).lines().map(|line| format!("{UNDER}{line}\n")).collect()
    }

    /// Text in lines of no more than so many characters, and no more than the terminal has, broken between words.
    pub fn wrapped(self, text: &str, most: usize) -> String {
        wrapped(text, self.width.map_or(most, |width| width.min(most)))
    }
}

/// What a colour is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Colour {
    /// As it should be.
    Green,
    /// In doubt.
    Yellow,
    /// Bad.
    Red,
    /// Beside the point.
    Dim,
    /// What to look at first.
    Bold,
}

/// A text of a table and its colour.
#[derive(Debug, Clone)]
pub struct Coloured {
    text: String,
    colour: Option<Colour>,
}

impl Coloured {
    /// A text as it is.
    pub fn plain(text: impl Into<String>) -> Self {
        Self { text: text.into(), colour: None }
    }

    /// A text in this colour, where colour is wanted.
    pub fn of(colour: Colour, text: impl Into<String>) -> Self {
        Self { text: text.into(), colour: Some(colour) }
    }
}

/// Writes to stdout at once.
pub fn print(bytes: impl AsRef<[u8]>) -> Result<(), CliError> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes.as_ref()).and_then(|()| stdout.flush()).map_err(|error| CliError::output(&error))
}

/// Writes one JSON document and a newline to stdout.
pub fn print_json(document: &impl Serialize) -> Result<(), CliError> {
    print(json(serde_json::to_string_pretty(document))?)
}

/// A JSON document as one line.
pub fn json_line(document: &impl Serialize) -> Result<String, CliError> {
    json(serde_json::to_string(document))
}

fn json(text: serde_json::Result<String>) -> Result<String, CliError> {
    text.map(|text| text + "\n")
        .map_err(|error| CliError::Failed(format!("the JSON output cannot be made: {error}")))
}

/// Writes a line to stderr; one that cannot be written is dropped, since nowhere is left to say so.
pub fn say(text: &str) {
    let _ = writeln!(io::stderr().lock(), "{text}");
}

/// Asks a person on a terminal whether that is to be done, unless they have said `--yes`. Where nobody can be asked it is
/// done, or, if `must_say`, refused.
pub fn confirm(yes: bool, must_say: bool, what: &str) -> Result<(), CliError> {
    if yes {
        return Ok(());
    }
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        let refused = || CliError::Refused(format!("{what}: say --yes, since nobody can be asked here"));
        return if must_say { Err(refused()) } else { Ok(()) };
    }
    let _ = write!(io::stderr().lock(), "{what}. Go on? [y/N] ");
    let mut answer = String::new();
    // An answer that cannot be read is none.
    let _ = stdin.lock().take(ANSWER_BYTES_MAX).read_line(&mut answer);
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CliError::Refused("nothing was done".to_owned())),
    }
}

/// The longest answer to a question that is read.
const ANSWER_BYTES_MAX: u64 = 64;

/// A number of things: `1 value`, `2 values`.
pub fn counted(count: u64, one: &str, several: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { several })
}

/// The text with each of its lines broken between words. A word that is longer than a line is not broken: it may be copied.
fn wrapped(text: &str, width: usize) -> String {
    let mut lines: Vec<String> = Vec::new();
    for line in text.lines() {
        lines.push(String::new());
        for word in line.split(' ') {
            match lines.last_mut() {
                Some(last) if last.is_empty() => last.push_str(word),
                Some(last) if last.chars().count() + 1 + word.chars().count() <= width => {
                    last.push(' ');
                    last.push_str(word);
                }
                _ => lines.push(word.to_owned()),
            }
        }
    }
    lines.join("\n")
}

/// A text from elsewhere as it may be shown: control characters could rewrite the terminal.
pub fn harmless(text: &str) -> String {
    text.chars().map(|letter| if letter.is_control() { '\u{fffd}' } else { letter }).collect()
}

/// A value in one line: line breaks, other control characters and bytes that are no text as escapes. Whatever else there is stays, the
/// backslash too, so that JSON goes through.
pub fn escaped(value: &[u8]) -> String {
    let mut line = String::with_capacity(value.len());
    for chunk in value.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                '\n' => line.push_str(r"\n"),
                '\r' => line.push_str(r"\r"),
                '\t' => line.push_str(r"\t"),
                _ if letter.is_ascii_control() => line.push_str(&format!(r"\x{:02x}", u32::from(letter))),
                _ if letter.is_control() => line.push_str(&format!(r"\u{:04x}", u32::from(letter))),
                _ => line.push(letter),
            }
        }
        chunk.invalid().iter().for_each(|byte| line.push_str(&format!(r"\x{byte:02x}")));
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_piped_table_is_columns_and_nothing_else() {
        let rows = vec![
            vec![Coloured::of(Colour::Green, "n1"), Coloured::plain("12")],
            vec![Coloured::plain("a-longer-name"), Coloured::plain("7")],
        ];
        insta::assert_snapshot!(Screen::PLAIN.table(&["name", "keys"], rows), @r"
        name           keys
        n1             12
        a-longer-name  7
        ");
    }

    #[test]
    fn on_a_narrow_terminal_the_last_columns_stand_under_their_row_and_no_word_is_broken() {
        let row = |why: &str| Vec::from(["n1", "12.5 KiB", why].map(Coloured::plain));
        let rows = || vec![row("about 900 keys differ: cheapest by sketch"), row("-")];
        let narrow =
            |width| Screen { width: Some(width), ..Screen::PLAIN }.table(&["name", "bytes", "why"], rows());
        assert_eq!(narrow(60), Screen::PLAIN.table(&["name", "bytes", "why"], rows()));
        insta::assert_snapshot!(narrow(30), @r"
        name  bytes
        n1    12.5 KiB
            why: about 900 keys
            differ: cheapest by sketch
        n1    12.5 KiB
        ");
        assert_eq!(wrapped("a bc d\n\nverylong e", 4), "a bc\nd\n\nverylong\ne");
    }

    #[test]
    fn what_comes_from_elsewhere_cannot_steer_the_terminal() {
        assert_eq!(harmless("a\u{1b}[2Jb\n"), "a\u{fffd}[2Jb\u{fffd}");
    }

    #[test]
    fn a_value_is_one_line_that_writes_nothing_but_text() {
        assert_eq!(escaped("two\r\n\tlines, \u{fc}".as_bytes()), "two\\r\\n\\tlines, \u{fc}");
        assert_eq!(escaped(b"\x1b[2J \\n \x7f\0 \xc2\x9b \xff"), r"\x1b[2J \n \x7f\x00 \u009b \xff");
        let all: Vec<u8> = (0..=255).collect();
        let line = escaped(&[&all[..], "\u{80}\u{9f}\u{2028}".as_bytes()].concat());
        assert!(!line.chars().any(char::is_control), "{line}");
    }
}

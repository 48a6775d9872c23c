//! Formats command output: tables and colour on a terminal, plain text when piped.

use std::io::{self, BufRead, IsTerminal, Read, Write};
use std::iter;

use anstream::{AutoStream, ColorChoice};
pub use api::format::{format_bytes, format_count};
use serde::Serialize;
use terminal_size::Width;
use unicode_width::UnicodeWidthStr;

use super::error::CliError;
pub use super::output_file::check_writable;
pub use super::terminal::escape;
use super::terminal::{control_sequence, filter, is_control};

/// Formats text for an output stream, according to the stream's colour support and width.
#[derive(Debug, Clone, Copy)]
pub struct Screen {
    /// Whether the stream is a terminal.
    pub is_terminal: bool,
    /// Whether to emit ANSI colour codes.
    pub use_colour: bool,
    /// The terminal's width in characters, or `None` if it is unknown or the stream is not a terminal.
    pub width: Option<usize>,
}

/// The number of spaces between table columns.
const COLUMN_GAP: usize = 2;

/// The indentation of overflow cells, which do not fit the terminal and are printed below their row.
const OVERFLOW_INDENT: &str = "    ";

impl Screen {
    /// Detects the capabilities of stdout.
    pub fn stdout() -> Self {
        // This honours `NO_COLOR` and `CLICOLOR_FORCE` in the same way as the help output.
        let use_colour = AutoStream::choice(&io::stdout()) != ColorChoice::Never;
        let is_terminal = io::stdout().is_terminal();
        // Some terminals report a width of zero when they do not know it.
        let width = terminal_size::terminal_size()
            .map(|(Width(width), _)| usize::from(width))
            .filter(|width| is_terminal && *width > 0);
        Self { is_terminal, use_colour, width }
    }

    /// Plain text with no colour or width limit, for pipes and tests.
    pub const PLAIN: Self = Self { is_terminal: false, use_colour: false, width: None };

    /// Returns `text` in the given colour, or unchanged if colour is disabled. The result is only for [`print()`] and
    /// [`print_stderr`].
    pub fn paint(self, colour: Colour, text: &str) -> String {
        if !self.use_colour {
            return text.to_owned();
        }
        let code = match colour {
            Colour::Green => "32",
            Colour::Yellow => "33",
            Colour::Red => "31",
            Colour::Dim => "2",
            Colour::Bold => "1",
        };
        format!("{}m{text}{}m", control_sequence(code), control_sequence("0"))
    }

    /// Formats a borderless table that ends with a newline. Columns that do not fit the terminal are printed
    /// below each row as `name: value` pairs, so that the table's cells never wrap.
    pub fn table(self, header: &[&str], mut rows: Vec<Vec<TableCell>>) -> String {
        let (fitting_columns, overflow_columns) = header.split_at(self.columns_that_fit(header, &rows));
        let take_overflow = |row: &mut Vec<TableCell>| {
            self.format_overflow(overflow_columns, &row.split_off(row.len().min(fitting_columns.len())))
        };
        // The leading empty string belongs to the header row, which has no overflow.
        let overflow: Vec<String> =
            iter::once(String::new()).chain(rows.iter_mut().map(take_overflow)).collect();
        let header: Vec<TableCell> = fitting_columns.iter().map(|name| TableCell::plain(*name)).collect();
        let rows: Vec<Vec<TableCell>> = iter::once(header).chain(rows).collect();
        let mut widths: Vec<usize> = Vec::new();
        for row in &rows {
            widths.resize(widths.len().max(row.len()), 0);
            widths.iter_mut().zip(row).for_each(|(width, cell)| *width = cell.text.width().max(*width));
        }
        let mut text = String::new();
        for (row, overflow) in rows.iter().zip(&overflow) {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&widths) {
                let painted = cell.colour.map(|colour| self.paint(colour, &cell.text));
                line.push_str(painted.as_ref().unwrap_or(&cell.text));
                line.extend(iter::repeat_n(' ', width + COLUMN_GAP - cell.text.width()));
            }
            text.push_str(line.trim_end());
            text.push('\n');
            text.push_str(overflow);
        }
        text
    }

    /// Returns the number of leading columns that fit the terminal, which is at least one.
    fn columns_that_fit(self, header: &[&str], rows: &[Vec<TableCell>]) -> usize {
        let Some(width) = self.width else { return header.len() };
        let column_width = |column: usize, name: &str| {
            let cells = rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.text.width());
            cells.max().unwrap_or_default().max(name.width())
        };
        let mut used_width = 0;
        let fits = |(column, name): &(usize, &&str)| {
            used_width += column_width(*column, name) + COLUMN_GAP;
            used_width <= width + COLUMN_GAP
        };
        header.iter().enumerate().take_while(fits).count().max(1)
    }

    /// Formats the cells that do not fit as indented `name: value` pairs, skipping empty cells.
    fn format_overflow(self, names: &[&str], cells: &[TableCell]) -> String {
        let fields = names.iter().zip(cells).filter(|(_, cell)| !matches!(cell.text.as_str(), "" | "-"));
        let fields: Vec<String> = fields.map(|(name, cell)| format!("{name}: {}", cell.text)).collect();
        if fields.is_empty() {
            return String::new();
        }
        let width = self.width.unwrap_or(usize::MAX).saturating_sub(OVERFLOW_INDENT.len());
        wrap(&fields.join("; "), width).lines().map(|line| format!("{OVERFLOW_INDENT}{line}\n")).collect()
    }

    /// Word-wraps `text` to `width_max` characters, or to the terminal's width if that is smaller.
    pub fn wrap(self, text: &str, width_max: usize) -> String {
        wrap(text, self.width.map_or(width_max, |width| width.min(width_max)))
    }
}

/// A text colour or style.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Colour {
    /// Marks success or a healthy state.
    Green,
    /// Marks a warning.
    Yellow,
    /// Marks an error.
    Red,
    /// Marks secondary information.
    Dim,
    /// Marks the most important information.
    Bold,
}

/// A table cell with an optional colour.
#[derive(Debug, Clone)]
pub struct TableCell {
    text: String,
    colour: Option<Colour>,
}

impl TableCell {
    /// Creates a cell without colour.
    pub fn plain(text: impl Into<String>) -> Self {
        Self { text: text.into(), colour: None }
    }

    /// Creates a cell that is coloured if the screen supports it.
    pub fn coloured(colour: Colour, text: impl Into<String>) -> Self {
        Self { text: text.into(), colour: Some(colour) }
    }
}

/// Writes to stdout and flushes it. A terminal gets no control characters: see [`filter`].
pub fn print(bytes: impl AsRef<[u8]>) -> Result<(), CliError> {
    write_filtered(&mut io::stdout().lock(), bytes.as_ref())
        .map_err(|error| CliError::from_output_error(&error))
}

/// All output of a command goes through this function, except that to regular files and progress bars.
pub(crate) fn write_filtered(stream: &mut (impl Write + IsTerminal), bytes: &[u8]) -> io::Result<()> {
    stream.write_all(&filter(bytes, stream.is_terminal()))?;
    stream.flush()
}

/// Writes one JSON document and a newline to stdout.
pub fn print_json(document: &impl Serialize) -> Result<(), CliError> {
    print(finish_json(serde_json::to_string_pretty(document))?)
}

/// Serializes `document` as a single line of JSON, followed by a newline.
pub fn json_line(document: &impl Serialize) -> Result<String, CliError> {
    finish_json(serde_json::to_string(document))
}

fn finish_json(text: serde_json::Result<String>) -> Result<String, CliError> {
    text.map(|text| text + "\n")
        .map_err(|error| CliError::Failed(format!("cannot serialize the JSON output: {error}")))
}

/// Writes a line to stderr. Write errors are ignored, because there is nowhere else to report them.
pub fn print_stderr(text: &str) {
    let _ = write_filtered(&mut io::stderr().lock(), format!("{text}\n").as_bytes());
}

/// Warns of a likely mistake, but only at a terminal, because a script may mean what it says.
pub fn warn_at_terminal(text: &str) {
    if io::stderr().is_terminal() {
        print_stderr(&sanitize(&format!("warning: {text}")));
    }
}

/// Asks the user for confirmation, unless `assume_yes` (the `--yes` flag) is set.
///
/// If stdin is not a terminal, no prompt is shown. The call then fails if `require_yes_without_terminal` is
/// set, and succeeds otherwise.
pub fn confirm(assume_yes: bool, require_yes_without_terminal: bool, prompt: &str) -> Result<(), CliError> {
    if assume_yes {
        return Ok(());
    }
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        let refusal =
            || CliError::Refused(format!("{prompt}: pass --yes to confirm, because stdin is not a terminal"));
        return if require_yes_without_terminal { Err(refusal()) } else { Ok(()) };
    }
    let _ = write_filtered(&mut io::stderr().lock(), format!("{prompt}. Continue? [y/N] ").as_bytes());
    let mut answer = String::new();
    // A read error counts as "no".
    let _ = stdin.lock().take(ANSWER_BYTES_MAX).read_line(&mut answer);
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CliError::Refused("cancelled; nothing was changed".to_owned())),
    }
}

/// The maximum number of bytes read in response to a prompt.
const ANSWER_BYTES_MAX: u64 = 64;

/// Formats a count with its noun, such as `1 value` or `2 values`.
pub fn pluralize(count: u64, singular: &str, plural: &str) -> String {
    format!("{count} {}", if count == 1 { singular } else { plural })
}

/// Word-wraps each line of `text`. A word longer than `width` stays intact, so that users can copy it.
fn wrap(text: &str, width: usize) -> String {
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

/// Replaces control characters in untrusted text, because they could manipulate the terminal.
pub fn sanitize(text: &str) -> String {
    text.chars().map(|character| if is_control(character) { '\u{fffd}' } else { character }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn piped_table_has_aligned_columns_without_colour() {
        let rows = vec![
            vec![TableCell::coloured(Colour::Green, "n1"), TableCell::plain("12")],
            vec![TableCell::plain("a-longer-name"), TableCell::plain("7")],
        ];
        insta::assert_snapshot!(Screen::PLAIN.table(&["name", "keys"], rows), @r"
        name           keys
        n1             12
        a-longer-name  7
        ");
    }

    #[test]
    fn narrow_terminal_moves_last_columns_below_row() {
        let row = |reason: &str| Vec::from(["n1", "12.5 KiB", reason].map(TableCell::plain));
        let rows = || vec![row("about 900 keys differ: cheapest by sketch"), row("-")];
        let table_at_width =
            |width| Screen { width: Some(width), ..Screen::PLAIN }.table(&["name", "bytes", "why"], rows());
        assert_eq!(table_at_width(60), Screen::PLAIN.table(&["name", "bytes", "why"], rows()));
        insta::assert_snapshot!(table_at_width(30), @r"
        name  bytes
        n1    12.5 KiB
            why: about 900 keys
            differ: cheapest by sketch
        n1    12.5 KiB
        ");
        assert_eq!(wrap("a bc d\n\nverylong e", 4), "a bc\nd\n\nverylong\ne");
    }

    #[test]
    fn sanitize_replaces_control_characters() {
        assert_eq!(sanitize("a\u{1b}[2Jb\n"), "a\u{fffd}[2Jb\u{fffd}");
    }

    #[test]
    fn escapes_value_to_one_printable_line() {
        assert_eq!(escape("two\r\n\tlines, \u{fc}".as_bytes()), "two\\r\\n\\tlines, \u{fc}");
        assert_eq!(escape(b"\x1b[2J \\n \x7f\0 \xc2\x9b \xff"), r"\x1b[2J \n \x7f\x00 \u009b \xff");
        let all_bytes: Vec<u8> = (0..=255).collect();
        let line = escape(&[&all_bytes[..], "\u{80}\u{9f}\u{2028}".as_bytes()].concat());
        assert!(!line.chars().any(char::is_control), "{line}");
    }

    #[test]
    fn text_cannot_change_the_writing_direction() {
        assert_eq!(escape("a\u{202e}b\u{2067}".as_bytes()), r"a\u202eb\u2067");
        assert_eq!(sanitize("\u{5d0}\u{202e}"), "\u{5d0}\u{fffd}");
    }
}

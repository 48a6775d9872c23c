//! Parses the command blocks of a Markdown page, and compares actual output with the documented output.
//!
//! An HTML comment directly above a block controls how the block is run: see [`RunMode`]. With
//! `<!-- file NAME -->`, the block is written to that file instead, regardless of its language.

use super::placeholders::normalize;

/// The execution mode of a block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RunMode {
    /// Runs each command once, in the page's main shell.
    Once,
    /// `<!-- soon -->`: retries each command until its output matches. This is for eventually consistent
    /// results.
    Retry,
    /// `<!-- terminal NAME -->`: runs in a separate terminal, where the last command keeps running. The page
    /// continues once the expected output has appeared. A block without a command lists further output of
    /// that terminal.
    Terminal(String),
    /// `<!-- not run: REASON -->`: skips the block.
    Skip(String),
}

/// The delimiter of the here-document that writes a file block.
const END_OF_FILE: &str = "---end of file";

/// The placeholder language of a block that is written to a file.
const FILE_BLOCK: &str = "saved as a file";

/// A command and its documented output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The 1-based line number in the page.
    pub line: usize,
    /// The text after `$ `, including continuation lines. It is empty if the output belongs to an earlier
    /// command that is still running.
    pub command: String,
    /// The lines up to the next command. `...` matches any text within a line, or any number of lines if it
    /// is on a line by itself.
    pub expected: Vec<String>,
}

/// A block of commands.
#[derive(Debug, PartialEq, Eq)]
pub struct Block {
    /// The 1-based line number of the opening fence.
    pub line: usize,
    pub mode: RunMode,
    pub steps: Vec<Step>,
}

/// Returns the `console`, `sh` and file blocks of a page in order. In an `sh` block, every line is a command
/// and any output is accepted.
pub fn parse_blocks(page: &str) -> Vec<Block> {
    let mut blocks: Vec<Block> = Vec::new();
    let (mut previous_line, mut fence) = ("", None::<&str>);
    for (index, text) in page.lines().enumerate() {
        let line = index + 1;
        match fence {
            None if text.starts_with("```") => {
                fence = Some(&text[3..]);
                if let Some(name) =
                    comment_text(previous_line).and_then(|directive| directive.strip_prefix("file "))
                {
                    let command = format!("cat > {name} <<'{END_OF_FILE}'\n");
                    blocks.push(Block {
                        line,
                        mode: RunMode::Once,
                        steps: vec![Step { line, command, expected: Vec::new() }],
                    });
                    fence = Some(FILE_BLOCK);
                } else if let "```console" | "```sh" = text {
                    blocks.push(Block { line, mode: parse_run_mode(previous_line), steps: Vec::new() });
                }
            }
            None => {}
            Some(language) if text == "```" => {
                if language == FILE_BLOCK {
                    blocks.last_mut().unwrap().steps[0].command.push_str(END_OF_FILE);
                }
                fence = None;
            }
            Some(FILE_BLOCK) => blocks.last_mut().unwrap().steps[0].command.push_str(&format!("{text}\n")),
            Some("console") => parse_console_line(&mut blocks.last_mut().unwrap().steps, line, text),
            Some("sh") => {
                let (command, expected) = (text.to_owned(), vec!["...".to_owned()]);
                blocks.last_mut().unwrap().steps.push(Step { line, command, expected });
            }
            Some(_) => {}
        }
        previous_line = text;
    }
    blocks
}

/// Adds one line of a `console` block to `steps`.
fn parse_console_line(steps: &mut Vec<Step>, line: usize, text: &str) {
    if let Some(command) = text.strip_prefix("$ ") {
        steps.push(Step { line, command: command.to_owned(), expected: Vec::new() });
        return;
    }
    if steps.is_empty() {
        steps.push(Step { line, command: String::new(), expected: Vec::new() });
    }
    let step = steps.last_mut().unwrap();
    // A command continues after a `> ` prompt or a trailing backslash.
    let continuation = text.strip_prefix("> ").or_else(|| step.command.ends_with('\\').then_some(text));
    match continuation.filter(|_| step.expected.is_empty()) {
        Some(continuation) => step.command += &format!("\n{continuation}"),
        None => step.expected.push(text.to_owned()),
    }
}

/// Returns the content of a one-line HTML comment.
fn comment_text(comment: &str) -> Option<&str> {
    comment.strip_prefix("<!-- ")?.strip_suffix(" -->")
}

fn parse_run_mode(comment: &str) -> RunMode {
    match comment_text(comment).map(|directive| (directive, directive.split_once(' '))) {
        Some(("soon", _)) => RunMode::Retry,
        Some((_, Some(("terminal", name)))) => RunMode::Terminal(name.to_owned()),
        Some((directive, _)) if directive.starts_with("not run: ") => {
            RunMode::Skip(directive[9..].to_owned())
        }
        _ => RunMode::Once,
    }
}

/// Returns whether the actual output matches the documented output, ignoring variable values and trailing
/// blank lines.
///
/// A page may wrap a long line of JSON. Its continuation lines start with a space.
pub fn output_matches(expected: &[String], actual: &str) -> bool {
    let mut joined_lines: Vec<String> = Vec::new();
    for line in normalize(&expected.join("\n")).trim_end().lines() {
        match joined_lines.last_mut().filter(|previous_line| {
            previous_line.starts_with(['{', '[']) || previous_line.starts_with("data: {")
        }) {
            Some(previous_line) if line.starts_with(' ') => previous_line.push_str(line.trim_start()),
            _ => joined_lines.push(line.to_owned()),
        }
    }
    lines_match(&joined_lines, &normalize(actual.trim_end()).lines().collect::<Vec<_>>())
}

fn lines_match(expected: &[String], actual: &[&str]) -> bool {
    let Some((first, rest)) = expected.split_first() else { return actual.is_empty() };
    if first.trim() == "..." {
        return (0..=actual.len()).any(|skipped| lines_match(rest, &actual[skipped..]));
    }
    actual.split_first().is_some_and(|(line, actual)| line_matches(first, line) && lines_match(rest, actual))
}

/// Returns whether a line matches a pattern with `...` wildcards, ignoring trailing whitespace.
fn line_matches(expected: &str, actual: &str) -> bool {
    let actual = actual.trim_end();
    let mut parts = expected.trim_end().split("...");
    let first = parts.next().unwrap_or_default();
    let Some(mut rest) = actual.strip_prefix(first) else { return false };
    let mut last = None;
    for part in parts {
        if let Some(previous_part) = last.replace(part) {
            let Some(offset) = rest.find(previous_part) else { return false };
            rest = &rest[offset + previous_part.len()..];
        }
    }
    last.map_or(rest.is_empty(), |end| rest.ends_with(end))
}

#[test]
fn parses_commands_expected_output_and_run_modes() {
    let page = "# A\n```console\n$ one \\\n  two\nsays\n$ three\n> more\n```\n$ not this\n```text\n$ nor this\n```\n\
                <!-- not run: needs root -->\n```sh\nfour\n```\n<!-- terminal b -->\n```console\ngoes on\n```\n\
                <!-- soon -->\n```console\n```\n";
    let step = |line, command: &str, expected: &[&str]| Step {
        line,
        command: command.to_owned(),
        expected: expected.iter().map(|line| (*line).to_owned()).collect(),
    };
    let block = |line, mode, steps: &[Step]| Block { line, mode, steps: steps.to_vec() };
    assert_eq!(
        parse_blocks(page),
        [
            block(2, RunMode::Once, &[step(3, "one \\\n  two", &["says"]), step(6, "three\nmore", &[])]),
            block(14, RunMode::Skip("needs root".into()), &[step(15, "four", &["..."])]),
            block(18, RunMode::Terminal("b".into()), &[step(19, "", &["goes on"])]),
            block(22, RunMode::Retry, &[]),
        ]
    );
}

#[test]
fn file_block_is_written_verbatim() {
    let page = "<!-- file a.py -->\n```python\nif x:\n    y(\"$z\")\n```\n```python\nnot this\n```\n";
    let command = "cat > a.py <<'---end of file'\nif x:\n    y(\"$z\")\n---end of file".to_owned();
    let step = Step { line: 2, command, expected: Vec::new() };
    assert_eq!(parse_blocks(page), [Block { line: 2, mode: RunMode::Once, steps: vec![step] }]);
}

#[test]
fn ellipsis_is_the_only_wildcard() {
    let matches = |expected: &[&str], actual: &[&str]| {
        output_matches(
            &expected.iter().map(|line| (*line).to_owned()).collect::<Vec<_>>(),
            &actual.join("\n"),
        )
    };
    assert!(matches(&["a", "...", "z"], &["a", "b", "c", "z"]));
    assert!(matches(&["a", "...", "z"], &["a", "z"]));
    assert!(matches(&["etag: \"...\"", "x ... y ..."], &["etag: \"17\"", "x 1 y 2 "]));
    assert!(matches(&["a... b...b"], &["aa b b"]));
    assert!(matches(&["{\"a\":1,", " \"b\":...}", "  c"], &["{\"a\":1,\"b\":2}c"]));
    assert!(matches(&["a", "  b"], &["a", "  b"]) && !matches(&["a", "  b"], &["ab"]));
    assert!(!matches(&["a"], &["a", "b"]) && !matches(&["a", "b"], &["a"]) && !matches(&[], &["a"]));
    assert!(
        !matches(&["x ... y"], &["x 1 z"]) && !matches(&["ab...b"], &["ab"]) && !matches(&["a"], &["ab"])
    );
}

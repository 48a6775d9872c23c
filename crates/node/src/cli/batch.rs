//! `mangrove batch`: many operations from a file, some thousand at a time.

use std::fs::File;
use std::io::{BufRead, BufReader, Cursor, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use client::BatchOptions;
use command::explain::explain_write;
use model::text::BOM;
use serde::Deserialize;
use serde_json::Value;

use super::endpoint::Endpoints;
use super::error::CliError;
use super::options::Copies;
use super::output;

/// Operations that are sent at a time, at most.
const LINES_A_REQUEST: usize = 1_000;
/// A request is sent once it has so many bytes.
const BYTES_A_REQUEST: usize = 4 << 20;

/// Do many operations, one JSON object a line, and print their answers the same way
///
/// {"op": "put", "key": "a", "text": "1"} or "value" in base64, with "content_type", "ttl", "context", "add", "if_match" or
/// "if_none_match"; {"op": "get", "key": "a"}; {"op": "delete", "key": "a"}. Exit code 1 if one of them failed.
///
/// The file may also be a document of the API: {"operations": [...]}. Each operation counts as a line.
#[derive(Debug, Args)]
pub(crate) struct Batch {
    /// The file with the operations; - is stdin
    #[arg(value_name = "FILE")]
    file: PathBuf,

    #[command(flatten)]
    copies: Copies,

    #[command(flatten)]
    endpoints: Endpoints,
}

/// Some lines of the file.
#[derive(Debug, Default, PartialEq, Eq)]
struct Part {
    lines: Vec<u8>,
    /// The number of the first one, and how many there are.
    first: usize,
    count: usize,
}

/// How the file holds its operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Lines,
    /// The operations are sent as lines, but those are not the lines of the file.
    Document,
}

impl Part {
    /// Says where in the file a request failed. The node counts lines and operations from the start of the request.
    fn locate(&self, form: Form, why: &str) -> String {
        let unit = if form == Form::Lines { "line" } else { "operation" };
        let all = format!("{unit}s {} to {}", self.first, self.first + self.count - 1);
        let Some((index, column, what)) = self.mistake(why) else { return format!("in {all}: {why}") };
        let column =
            column.filter(|_| form == Form::Lines).map_or_else(String::new, |column| format!(", {column}"));
        format!("{unit} {}{column}: {what} The node refused {all}", self.first + index)
    }

    /// Splits a node's `Line 2, column 7: ...` or `Operation 2: ...` into the index of the line, its column and the mistake.
    fn mistake<'a>(&self, why: &'a str) -> Option<(usize, Option<&'a str>, &'a str)> {
        let (position, what) = why.split_once(": ")?;
        let index =
            |number: &str| number.parse::<usize>().ok()?.checked_sub(1).filter(|index| *index < self.count);
        if let Some(number) = position.strip_prefix("Operation ") {
            let lines = self.lines.split(|byte| *byte == b'\n').enumerate();
            let (line, _) = lines.filter(|(_, line)| !line.trim_ascii().is_empty()).nth(index(number)?)?;
            return Some((line, None, what));
        }
        let (number, column) = position.strip_prefix("Line ")?.split_once(", ")?;
        Some((index(number)?, Some(column), what))
    }
}

/// A batch as the API takes it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    operations: Vec<Value>,
}

#[derive(Deserialize)]
struct AnswerForm {
    status: u16,
}

pub(crate) async fn run(arguments: Batch) -> Result<(), CliError> {
    let remote = arguments.endpoints.connect()?;
    let Copies { w, timeout } = arguments.copies;
    let options = BatchOptions { w, timeout };
    let name = arguments.file.display().to_string();
    let from: Box<dyn BufRead> = if arguments.file == Path::new("-") {
        Box::new(BufReader::new(std::io::stdin()))
    } else {
        let opened = File::open(&arguments.file);
        Box::new(BufReader::new(
            opened.map_err(|error| CliError::Refused(format!("{name} cannot be read: {error}")))?,
        ))
    };
    let (form, mut from) = lines(from).map_err(|why| CliError::Refused(format!("{name}: {why}")))?;
    let (mut done, mut failed, mut first) = (0, 0, 1);
    loop {
        let part = part(&mut from, first).map_err(|why| {
            CliError::Failed(format!("{name}: {why}; {done} operations before it are done"))
        })?;
        if part.count == 0 {
            break;
        }
        first = part.first + part.count;
        let answers = remote.client.batch_lines(Bytes::copy_from_slice(&part.lines), options).await;
        let answers = answers.map_err(|error| match explain_write(error) {
            CliError::Failed(why) => CliError::Failed(format!(
                "{name}, {}; {done} operations before them are done",
                part.locate(form, &why)
            )),
            other => other,
        })?;
        for line in answers.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
            let answer = serde_json::from_slice::<AnswerForm>(line);
            let is_bad = answer.map_or(true, |answer| answer.status >= 400 && answer.status != 404);
            (done, failed) = (done + 1, failed + usize::from(is_bad));
        }
        output::print(&answers)?;
    }
    if failed > 0 {
        return Err(CliError::Failed(format!("{failed} of {done} operations failed; their answers say why")));
    }
    Ok(())
}

/// The operations one a line, also those of a document, which has one object around all of them.
fn lines(mut from: Box<dyn BufRead>) -> Result<(Form, Box<dyn BufRead>), String> {
    let unread = |error: std::io::Error| format!("it cannot be read: {error}");
    let most = http_api::BATCH_BYTES_MAX;
    let mut start = Vec::new();
    while start.trim_ascii().is_empty() && start.len() < most {
        let left = (most - start.len()) as u64;
        if from.by_ref().take(left).read_until(b'\n', &mut start).map_err(unread)? == 0 {
            break;
        }
        if let Some(bare) = start.strip_prefix(BOM.as_bytes()) {
            start = bare.to_vec();
        }
    }
    let inner = start.trim_ascii().strip_prefix(b"{").map(<[u8]>::trim_ascii);
    let is_document = inner.is_some_and(|inner| inner.is_empty() || inner.starts_with(b"\"operations\""));
    let whole = Cursor::new(start).chain(from);
    if !is_document {
        return Ok((Form::Lines, Box::new(whole)));
    }
    let mut document = Vec::new();
    whole.take(most as u64 + 1).read_to_end(&mut document).map_err(unread)?;
    if document.len() > most {
        return Err("a document is 32 MiB long at most; put one operation on a line for more".to_owned());
    }
    let Document { operations } = serde_json::from_slice(&document)
        .map_err(|error| format!("it is no document of operations: {error}"))?;
    let lines: String = operations.iter().map(|operation| format!("{operation}\n")).collect();
    Ok((Form::Document, Box::new(Cursor::new(lines))))
}

/// The next lines, up to the bounds of a request.
fn part(from: &mut impl BufRead, first: usize) -> Result<Part, String> {
    let mut part = Part { first, ..Part::default() };
    while part.count < LINES_A_REQUEST && part.lines.len() < BYTES_A_REQUEST {
        let before = part.lines.len();
        let most = (http_api::BATCH_BYTES_MAX - before) as u64;
        let read = from.by_ref().take(most).read_until(b'\n', &mut part.lines);
        let read = read.map_err(|error| format!("line {} cannot be read: {error}", first + part.count))?;
        if read == 0 {
            break;
        }
        part.count += 1;
        if read as u64 == most {
            return Err(format!("line {} is longer than a request may be", first + part.count - 1));
        }
    }
    Ok(part)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_cut_into_requests_between_its_lines() {
        let text: String = (0..2_500).map(|number| format!("{number}\n")).collect();
        let (mut from, mut first, mut parts) = (text.as_bytes(), 1, Vec::new());
        loop {
            let next = part(&mut from, first).unwrap();
            if next.count == 0 {
                break;
            }
            first += next.count;
            parts.push(next);
        }
        assert_eq!(
            parts.iter().map(|part| (part.first, part.count)).collect::<Vec<_>>(),
            [(1, 1_000), (1_001, 1_000), (2_001, 500)]
        );
        assert_eq!(parts.into_iter().flat_map(|part| part.lines).collect::<Vec<_>>(), text.as_bytes());
    }

    #[test]
    fn a_document_is_taken_like_lines() {
        let read = |text: &str| {
            let mut read = String::new();
            lines(Box::new(Cursor::new(text.to_owned())))?.1.read_to_string(&mut read).unwrap();
            Ok::<_, String>(read)
        };
        let one = "{\"key\":\"a\",\"op\":\"get\"}\n";
        for document in [
            "{\"operations\":[{\"op\":\"get\",\"key\":\"a\"}]}",
            "\u{feff}{\"operations\":[{\"op\":\"get\",\"key\":\"a\"}]}",
            "\u{feff}\n{\"operations\":[{\"op\":\"get\",\"key\":\"a\"}]}",
            "\n{\n  \"operations\" : [{\"op\":\n\"get\",\"key\":\"a\"}]\n}\n",
        ] {
            assert_eq!(read(document).unwrap(), one, "{document}");
        }
        for text in ["", "\n\n", "\n{\"op\":\"get\"}\n\nx", "no JSON"] {
            assert_eq!(read(text).unwrap(), text, "left as it is");
        }
        assert!(read("{\"operations\":[").unwrap_err().contains("no document of operations"));
        assert!(read("{\"operations\":[],\"w\":1}").unwrap_err().contains("unknown field"));
    }

    #[test]
    fn a_line_without_an_end_is_refused() {
        let mut endless = BufReader::new(std::io::repeat(b'x'));
        assert!(part(&mut endless, 7).unwrap_err().starts_with("line 7 is longer"));
    }
}

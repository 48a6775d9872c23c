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

use super::endpoint::EndpointArgs;
use super::error::CliError;
use super::options::WriteQuorumArgs;
use super::output;

/// Operations that are sent at a time, at most.
const REQUEST_LINES_MAX: usize = 1_000;
/// A request is sent once it has so many bytes.
const REQUEST_BYTES_TARGET: usize = 4 << 20;

/// Do many operations, one JSON object a line, and print their answers the same way
///
/// {"op": "put", "key": "a", "text": "1"} or "value" in base64, with "content_type", "ttl", "context", "add", "if_match" or
/// "if_none_match"; {"op": "get", "key": "a"}; {"op": "delete", "key": "a"}. Exit code 1 if one of them failed.
///
/// The file may also be a document of the API: {"operations": [...]}. Each operation counts as a line.
#[derive(Debug, Args)]
pub(crate) struct BatchArgs {
    /// The file with the operations; - is stdin
    #[arg(value_name = "FILE")]
    file: PathBuf,

    #[command(flatten)]
    copies: WriteQuorumArgs,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// Some lines of the file.
#[derive(Debug, Default, PartialEq, Eq)]
struct RequestChunk {
    lines: Vec<u8>,
    /// The number of the first one, and how many there are.
    first_line: usize,
    line_count: usize,
}

/// How the file holds its operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InputFormat {
    Ndjson,
    /// The operations are sent as lines, but those are not the lines of the file.
    Document,
}

impl RequestChunk {
    /// Says where in the file a request failed. The node counts lines and operations from the start of the request.
    fn locate_error(&self, input_format: InputFormat, reason: &str) -> String {
        let unit = if input_format == InputFormat::Ndjson { "line" } else { "operation" };
        let range = format!("{unit}s {} to {}", self.first_line, self.first_line + self.line_count - 1);
        let Some((index, column, detail)) = self.parse_error_position(reason) else {
            return format!("in {range}: {reason}");
        };
        let column = column
            .filter(|_| input_format == InputFormat::Ndjson)
            .map_or_else(String::new, |column| format!(", {column}"));
        format!("{unit} {}{column}: {detail} The node refused {range}", self.first_line + index)
    }

    /// Splits a node's `Line 2, column 7: ...` or `Operation 2: ...` into the index of the line, its column and the mistake.
    fn parse_error_position<'a>(&self, reason: &'a str) -> Option<(usize, Option<&'a str>, &'a str)> {
        let (position, detail) = reason.split_once(": ")?;
        let parse_index = |number: &str| {
            number.parse::<usize>().ok()?.checked_sub(1).filter(|index| *index < self.line_count)
        };
        if let Some(number) = position.strip_prefix("Operation ") {
            let lines = self.lines.split(|byte| *byte == b'\n').enumerate();
            let (line, _) =
                lines.filter(|(_, line)| !line.trim_ascii().is_empty()).nth(parse_index(number)?)?;
            return Some((line, None, detail));
        }
        let (number, column) = position.strip_prefix("Line ")?.split_once(", ")?;
        Some((parse_index(number)?, Some(column), detail))
    }
}

/// A batch as the API takes it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BatchDocument {
    operations: Vec<Value>,
}

#[derive(Deserialize)]
struct ResponseStatus {
    status: u16,
}

pub(crate) async fn run(arguments: BatchArgs) -> Result<(), CliError> {
    let remote = arguments.endpoints.connect()?;
    let WriteQuorumArgs { w, timeout } = arguments.copies;
    let options = BatchOptions { w, timeout };
    let name = arguments.file.display().to_string();
    let input: Box<dyn BufRead> = if arguments.file == Path::new("-") {
        Box::new(BufReader::new(std::io::stdin()))
    } else {
        let file = File::open(&arguments.file);
        Box::new(BufReader::new(
            file.map_err(|error| CliError::Refused(format!("{name} cannot be read: {error}")))?,
        ))
    };
    let (input_format, mut input) =
        into_ndjson(input).map_err(|reason| CliError::Refused(format!("{name}: {reason}")))?;
    let (mut completed, mut failed, mut first_line) = (0, 0, 1);
    loop {
        let chunk = read_chunk(&mut input, first_line).map_err(|reason| {
            CliError::Failed(format!("{name}: {reason}; {completed} operations before it are done"))
        })?;
        if chunk.line_count == 0 {
            break;
        }
        first_line = chunk.first_line + chunk.line_count;
        let responses = remote.client.batch_lines(Bytes::copy_from_slice(&chunk.lines), options).await;
        let responses = responses.map_err(|error| match explain_write(error) {
            CliError::Failed(reason) => CliError::Failed(format!(
                "{name}, {}; {completed} operations before them are done",
                chunk.locate_error(input_format, &reason)
            )),
            other => other,
        })?;
        for line in responses.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
            let response = serde_json::from_slice::<ResponseStatus>(line);
            let is_failure =
                response.map_or(true, |response| response.status >= 400 && response.status != 404);
            (completed, failed) = (completed + 1, failed + usize::from(is_failure));
        }
        output::print(&responses)?;
    }
    if failed > 0 {
        return Err(CliError::Failed(format!(
            "{failed} of {completed} operations failed; their answers say why"
        )));
    }
    Ok(())
}

/// The operations one a line, also those of a document, which has one object around all of them.
fn into_ndjson(mut input: Box<dyn BufRead>) -> Result<(InputFormat, Box<dyn BufRead>), String> {
    let read_error = |error: std::io::Error| format!("it cannot be read: {error}");
    let limit = http_api::BATCH_BYTES_MAX;
    let mut head = Vec::new();
    while head.trim_ascii().is_empty() && head.len() < limit {
        let remaining = (limit - head.len()) as u64;
        if input.by_ref().take(remaining).read_until(b'\n', &mut head).map_err(read_error)? == 0 {
            break;
        }
        if let Some(stripped) = head.strip_prefix(BOM.as_bytes()) {
            head = stripped.to_vec();
        }
    }
    let inner = head.trim_ascii().strip_prefix(b"{").map(<[u8]>::trim_ascii);
    let is_document = inner.is_some_and(|inner| inner.is_empty() || inner.starts_with(b"\"operations\""));
    let full_input = Cursor::new(head).chain(input);
    if !is_document {
        return Ok((InputFormat::Ndjson, Box::new(full_input)));
    }
    let mut document = Vec::new();
    full_input.take(limit as u64 + 1).read_to_end(&mut document).map_err(read_error)?;
    if document.len() > limit {
        return Err("a document is 32 MiB long at most; put one operation on a line for more".to_owned());
    }
    let BatchDocument { operations } = serde_json::from_slice(&document)
        .map_err(|error| format!("it is no document of operations: {error}"))?;
    let lines: String = operations.iter().map(|operation| format!("{operation}\n")).collect();
    Ok((InputFormat::Document, Box::new(Cursor::new(lines))))
}

/// The next lines, up to the bounds of a request.
fn read_chunk(input: &mut impl BufRead, first_line: usize) -> Result<RequestChunk, String> {
    let mut chunk = RequestChunk { first_line, ..RequestChunk::default() };
    while chunk.line_count < REQUEST_LINES_MAX && chunk.lines.len() < REQUEST_BYTES_TARGET {
        let start_offset = chunk.lines.len();
        let limit = (http_api::BATCH_BYTES_MAX - start_offset) as u64;
        let bytes_read = input.by_ref().take(limit).read_until(b'\n', &mut chunk.lines);
        let bytes_read = bytes_read
            .map_err(|error| format!("line {} cannot be read: {error}", first_line + chunk.line_count))?;
        if bytes_read == 0 {
            break;
        }
        chunk.line_count += 1;
        if bytes_read as u64 == limit {
            return Err(format!(
                "line {} is longer than a request may be",
                first_line + chunk.line_count - 1
            ));
        }
    }
    Ok(chunk)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_input_into_requests_at_line_boundaries() {
        let text: String = (0..2_500).map(|number| format!("{number}\n")).collect();
        let (mut input, mut first_line, mut chunks) = (text.as_bytes(), 1, Vec::new());
        loop {
            let next = read_chunk(&mut input, first_line).unwrap();
            if next.line_count == 0 {
                break;
            }
            first_line += next.line_count;
            chunks.push(next);
        }
        assert_eq!(
            chunks.iter().map(|chunk| (chunk.first_line, chunk.line_count)).collect::<Vec<_>>(),
            [(1, 1_000), (1_001, 1_000), (2_001, 500)]
        );
        assert_eq!(chunks.into_iter().flat_map(|chunk| chunk.lines).collect::<Vec<_>>(), text.as_bytes());
    }

    #[test]
    fn converts_document_to_ndjson() {
        let convert = |text: &str| {
            let mut converted = String::new();
            into_ndjson(Box::new(Cursor::new(text.to_owned())))?.1.read_to_string(&mut converted).unwrap();
            Ok::<_, String>(converted)
        };
        let expected = "{\"key\":\"a\",\"op\":\"get\"}\n";
        for document in [
            "{\"operations\":[{\"op\":\"get\",\"key\":\"a\"}]}",
            "\u{feff}{\"operations\":[{\"op\":\"get\",\"key\":\"a\"}]}",
            "\u{feff}\n{\"operations\":[{\"op\":\"get\",\"key\":\"a\"}]}",
            "\n{\n  \"operations\" : [{\"op\":\n\"get\",\"key\":\"a\"}]\n}\n",
        ] {
            assert_eq!(convert(document).unwrap(), expected, "{document}");
        }
        for text in ["", "\n\n", "\n{\"op\":\"get\"}\n\nx", "no JSON"] {
            assert_eq!(convert(text).unwrap(), text, "left as it is");
        }
        assert!(convert("{\"operations\":[").unwrap_err().contains("no document of operations"));
        assert!(convert("{\"operations\":[],\"w\":1}").unwrap_err().contains("unknown field"));
    }

    #[test]
    fn rejects_unterminated_line() {
        let mut endless = BufReader::new(std::io::repeat(b'x'));
        assert!(read_chunk(&mut endless, 7).unwrap_err().starts_with("line 7 is longer"));
    }
}

//! `mangrove batch`: runs operations from a file, up to a thousand per request.

use std::io::{BufRead, Cursor, Read};
use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use client::{BatchOptions, Error};
use command::error::CliError;
use command::explain::explain_write_error;
use command::output;
use serde::Deserialize;
use serde_json::Value;

use crate::arguments::options::WriteQuorumArgs;
use crate::endpoint::EndpointArgs;
use crate::transfer::input::open_text;

/// The maximum number of lines per request.
const REQUEST_LINES_MAX: usize = 1_000;
/// A request is sent once its body reaches this size, even if it has fewer than the maximum number of lines.
const REQUEST_BYTES_TARGET: usize = 4 << 20;
/// The problem types with which a node refuses a whole request because of its contents.
const INVALID_INPUT_PROBLEMS: &[&str] = &[
    "bad-json",
    "bad-field",
    "unknown-field",
    "bad-ttl",
    "bad-percent-encoding",
    "key-empty",
    "key-too-long",
    "value-too-large",
    "body-too-large",
];

/// Run many operations, given as one JSON object per line, and print the responses in the same format
///
/// To write: {"op": "put", "key": "a", "text": "1"}. For binary data, replace "text" with "value" in base64.
/// A put also accepts "content_type", "ttl", "context", "add", "if_match" and "if_none_match". To read:
/// {"op": "get", "key": "a"}. To delete: {"op": "delete", "key": "a"}. Exits with 1 if any operation failed,
/// and with 2 if the input is invalid and nothing was done.
///
/// The file may also be a JSON array of operations, or a request body of the HTTP API: {"operations": [...]}.
/// Each operation then counts as one line.
///
/// Like the input of an import, the file may be in UTF-16, or compressed with gzip or Zstandard.
#[derive(Debug, Args)]
pub(crate) struct BatchArgs {
    /// The file with the operations, or - for stdin
    #[arg(value_name = "FILE")]
    file: PathBuf,

    #[command(flatten)]
    quorum: WriteQuorumArgs,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// The consecutive input lines that are sent in one request.
#[derive(Debug, Default, PartialEq, Eq)]
struct RequestChunk {
    body: Vec<u8>,
    /// The 1-based number of the first line in the input.
    first_line: usize,
    line_count: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InputFormat {
    Ndjson,
    /// A single JSON document. It is converted to NDJSON with one operation per line, so errors report
    /// operation numbers instead of line numbers.
    Document,
}

impl RequestChunk {
    /// Rewrites a node's error message to refer to a position in the input file. The node's own line and
    /// operation numbers are relative to the start of the request.
    fn rewrite_error_position(&self, input_format: InputFormat, reason: &str) -> String {
        let line_noun = if input_format == InputFormat::Ndjson { "line" } else { "operation" };
        let chunk_range =
            format!("{line_noun}s {} to {}", self.first_line, self.first_line + self.line_count - 1);
        let Some((index, column, detail)) = self.parse_error_position(reason) else {
            return format!("in {chunk_range}: {reason}");
        };
        let column = column
            .filter(|_| input_format == InputFormat::Ndjson)
            .map_or_else(String::new, |column| format!(", {column}"));
        // `detail` is a complete sentence, with its full stop.
        format!("{line_noun} {}{column}: {detail} The node refused {chunk_range}", self.first_line + index)
    }

    /// Parses a node's error message of the form `Line 2, column 7: ...` or `Operation 2: ...`. Returns the
    /// 0-based index of the line in this chunk, the column text if there is one, and the rest of the message.
    fn parse_error_position<'a>(&self, reason: &'a str) -> Option<(usize, Option<&'a str>, &'a str)> {
        let (position, detail) = reason.split_once(": ")?;
        let parse_index = |number: &str| {
            number.parse::<usize>().ok()?.checked_sub(1).filter(|index| *index < self.line_count)
        };
        if let Some(number) = position.strip_prefix("Operation ") {
            // Blank lines are not operations, so skip them to find the operation's line.
            let lines = self.body.split(|byte| *byte == b'\n').enumerate();
            let (line_index, _) =
                lines.filter(|(_, line)| !line.trim_ascii().is_empty()).nth(parse_index(number)?)?;
            return Some((line_index, None, detail));
        }
        let (number, column) = position.strip_prefix("Line ")?.split_once(", ")?;
        Some((parse_index(number)?, Some(column), detail))
    }
}

/// The JSON request body of the batch API.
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
    // `w` is the number of members that must have each write on disk.
    let WriteQuorumArgs { w, timeout } = arguments.quorum;
    let options = BatchOptions { w, timeout };
    let file_name = arguments.file.display().to_string();
    let input = open_text(&arguments.file).map_err(|error| match error {
        // The input is invalid, and nothing was done.
        CliError::Failed(reason) => CliError::Refused(reason),
        other => other,
    })?;
    let (input_format, mut input) =
        into_ndjson(input).map_err(|reason| CliError::Refused(format!("{file_name}: {reason}")))?;
    let (mut completed, mut failed, mut first_line) = (0, 0, 1);
    loop {
        let chunk = read_chunk(&mut input, first_line).map_err(|reason| {
            stopped_error(&format!("{file_name}: {reason}"), completed, /* is_invalid_input */ true)
        })?;
        if chunk.line_count == 0 {
            break;
        }
        first_line = chunk.first_line + chunk.line_count;
        let responses = remote.client.batch_lines(Bytes::copy_from_slice(&chunk.body), options).await;
        let is_invalid_input = matches!(&responses, Err(Error::Problem(problem)) if INVALID_INPUT_PROBLEMS.contains(&problem.slug()));
        let responses = responses.map_err(|error| match explain_write_error(error) {
            CliError::Failed(reason) => {
                let reason = format!("{file_name}, {}", chunk.rewrite_error_position(input_format, &reason));
                stopped_error(&reason, completed, is_invalid_input)
            }
            other => other,
        })?;
        for line in responses.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
            let response = serde_json::from_slice::<ResponseStatus>(line);
            // A missing key (404) does not count as a failure.
            let is_failure =
                response.map_or(true, |response| response.status >= 400 && response.status != 404);
            (completed, failed) = (completed + 1, failed + usize::from(is_failure));
        }
        output::print(&responses)?;
    }
    if failed > 0 {
        return Err(CliError::Failed(format!(
            "{failed} of {completed} operations failed; see their responses for details"
        )));
    }
    Ok(())
}

fn stopped_error(reason: &str, completed: u64, is_invalid_input: bool) -> CliError {
    match completed {
        0 if is_invalid_input => CliError::Refused(reason.to_owned()),
        0 => CliError::Failed(reason.to_owned()),
        _ => {
            let operations = output::pluralize(completed, "earlier operation was", "earlier operations were");
            CliError::Failed(format!("{}; {operations} completed", reason.trim_end_matches('.')))
        }
    }
}

/// Detects the input format and returns the operations as NDJSON, converting a JSON document if necessary.
fn into_ndjson(mut input: Box<dyn BufRead>) -> Result<(InputFormat, Box<dyn BufRead>), String> {
    let read_error = |error: std::io::Error| format!("it cannot be read: {error}");
    let limit = http_api::BATCH_BYTES_MAX;
    // Read up to the end of the first non-blank line. A document starts with `[`, with a lone `{` or with
    // `{"operations"`.
    let mut leading_bytes = Vec::new();
    while leading_bytes.trim_ascii().is_empty() && leading_bytes.len() < limit {
        let remaining = (limit - leading_bytes.len()) as u64;
        if input.by_ref().take(remaining).read_until(b'\n', &mut leading_bytes).map_err(read_error)? == 0 {
            break;
        }
    }
    let is_array = leading_bytes.trim_ascii().starts_with(b"[");
    let after_brace = leading_bytes.trim_ascii().strip_prefix(b"{").map(<[u8]>::trim_ascii);
    let is_document = after_brace
        .is_some_and(|after_brace| after_brace.is_empty() || after_brace.starts_with(b"\"operations\""));
    let full_input = Cursor::new(leading_bytes).chain(input);
    if !is_document && !is_array {
        return Ok((InputFormat::Ndjson, Box::new(full_input)));
    }
    let mut document = Vec::new();
    full_input.take(limit as u64 + 1).read_to_end(&mut document).map_err(read_error)?;
    if document.len() > limit {
        return Err(
            "a JSON document is limited to 32 MiB; for larger inputs, put one operation on each line"
                .to_owned(),
        );
    }
    let operations = match is_array {
        true => serde_json::from_slice(&document),
        false => serde_json::from_slice(&document).map(|BatchDocument { operations }| operations),
    };
    let operations: Vec<Value> =
        operations.map_err(|error| format!("it is not a valid batch document: {error}"))?;
    let lines: String = operations.iter().map(|operation| format!("{operation}\n")).collect();
    Ok((InputFormat::Document, Box::new(Cursor::new(lines))))
}

/// Reads the lines for the next request, up to the line and size limits.
fn read_chunk(input: &mut impl BufRead, first_line: usize) -> Result<RequestChunk, String> {
    let mut chunk = RequestChunk { first_line, ..RequestChunk::default() };
    while chunk.line_count < REQUEST_LINES_MAX && chunk.body.len() < REQUEST_BYTES_TARGET {
        let start_offset = chunk.body.len();
        let limit = (http_api::BATCH_BYTES_MAX - start_offset) as u64;
        let bytes_read = input.by_ref().take(limit).read_until(b'\n', &mut chunk.body);
        let bytes_read = bytes_read.map_err(|error| format!("it cannot be read: {error}"))?;
        if bytes_read == 0 {
            break;
        }
        chunk.line_count += 1;
        if bytes_read as u64 == limit {
            return Err(format!(
                "line {} is longer than the request size limit",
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
            let chunk = read_chunk(&mut input, first_line).unwrap();
            if chunk.line_count == 0 {
                break;
            }
            first_line += chunk.line_count;
            chunks.push(chunk);
        }
        assert_eq!(
            chunks.iter().map(|chunk| (chunk.first_line, chunk.line_count)).collect::<Vec<_>>(),
            [(1, 1_000), (1_001, 1_000), (2_001, 500)]
        );
        assert_eq!(chunks.into_iter().flat_map(|chunk| chunk.body).collect::<Vec<_>>(), text.as_bytes());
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
            "\n{\"operations\":[{\"op\":\"get\",\"key\":\"a\"}]}",
            "\n{\n  \"operations\" : [{\"op\":\n\"get\",\"key\":\"a\"}]\n}\n",
        ] {
            assert_eq!(convert(document).unwrap(), expected, "{document}");
        }
        for text in ["", "\n\n", "\n{\"op\":\"get\"}\n\nx", "no JSON"] {
            assert_eq!(convert(text).unwrap(), text, "other input is passed through unchanged");
        }
        assert!(convert("{\"operations\":[").unwrap_err().contains("not a valid batch document"));
        assert!(convert("{\"operations\":[],\"w\":1}").unwrap_err().contains("unknown field"));
    }

    #[test]
    fn rejects_line_longer_than_request_limit() {
        let mut endless = std::io::BufReader::new(std::io::repeat(b'x'));
        assert!(read_chunk(&mut endless, 7).unwrap_err().starts_with("line 7 is longer"));
    }
}

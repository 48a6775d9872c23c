//! Splits a client's input into requests.
//!
//! A request is a flat array of bulk strings, or an *inline command*: one line of words, as typed into telnet. The
//! parser allocates only for bytes that have arrived. It skips a request that exceeds a limit, so that the client gets
//! an error and keeps its connection.

use std::fmt;

use bytes::Bytes;
use listener::TLS_FIRST_BYTE;
use model::parse_integer;

/// The maximum length of an inline command or a header line.
pub const LINE_BYTES_MAX: usize = 64 * 1024;
/// The memory that an argument needs besides its bytes. [`Limits::request_bytes_max`] includes it.
pub const ARGUMENT_OVERHEAD_BYTES: usize = 64;
/// A request is not skipped for lack of memory while it is this small, so that an `EXEC` always ends its transaction.
const SMALL_REQUEST_BYTES_MAX: usize = 2 * ARGUMENT_OVERHEAD_BYTES;
/// A greater length or argument count is a protocol error. Redis has the same limit on lengths.
const DECLARED_LENGTH_MAX: usize = 512 * 1024 * 1024;

const WRONG_TERMINATOR: ProtocolError =
    ProtocolError::Malformed("a bulk string is longer than its declared length");

/// The limits on one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    pub argument_bytes_max: usize,
    pub request_bytes_max: usize,
}

/// A well-formed request that was skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Skipped {
    pub reason: SkipReason,
    /// Whether the command was `WATCH`, whose failure must abort the next transaction.
    pub is_watch: bool,
}

/// The reason why a request was skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SkipReason {
    ArgumentTooLong,
    RequestTooLong,
    /// The caller used [`Parser::skip_request`].
    OutOfMemory,
}

/// The name and the arguments of a command, or the reason why they were skipped.
pub type Request = Result<Vec<Bytes>, Skipped>;

/// Input after which the connection must close.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProtocolError {
    /// The connection begins with an HTTP request, which a web page may have sent.
    Http,
    /// The connection begins with a TLS handshake, which a web page may have started.
    Tls,
    Malformed(&'static str),
}

impl fmt::Display for ProtocolError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Http => "this port speaks the Redis protocol, not HTTP",
            Self::Tls => "this port does not use TLS",
            Self::Malformed(reason) => reason,
        })
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    RequestLine,
    LengthLine,
    /// This many bytes of an argument are still to come.
    Argument(usize),
    ArgumentEnd,
}

/// An incremental parser for the input of one connection.
#[derive(Debug, Default)]
pub struct Parser {
    state: State,
    has_read_a_line: bool,
    /// The start of a line whose end has not arrived.
    partial_line: Vec<u8>,
    argument: Vec<u8>,
    arguments: Vec<Bytes>,
    remaining_arguments: usize,
    request_bytes: usize,
    skipped: Option<Skipped>,
}

impl Parser {
    /// Consumes `input` up to the end of the next request. Returns `None` once all input is consumed.
    ///
    /// # Errors
    /// Returns an error if the input violates the protocol. The parser must not be used afterwards.
    pub fn parse(&mut self, input: &mut &[u8], limits: Limits) -> Result<Option<Request>, ProtocolError> {
        if !self.has_read_a_line && self.partial_line.first().or(input.first()) == Some(&TLS_FIRST_BYTE) {
            return Err(ProtocolError::Tls);
        }
        while !input.is_empty() {
            if let State::Argument(remaining) = self.state {
                self.read_argument(input, remaining);
                continue;
            }
            let end = input.iter().position(|byte| *byte == b'\n');
            let (text, rest) = input.split_at(end.map_or(input.len(), |end| end + 1));
            *input = rest;
            if self.partial_line.len() + text.len() > LINE_BYTES_MAX {
                return Err(ProtocolError::Malformed("too big inline request"));
            }
            let request = if end.is_none() {
                self.partial_line.extend_from_slice(text);
                if self.state == State::ArgumentEnd && self.partial_line != b"\r" {
                    return Err(WRONG_TERMINATOR);
                }
                None
            } else if self.partial_line.is_empty() {
                self.handle_line(text, limits)?
            } else {
                let line = [&std::mem::take(&mut self.partial_line), text].concat();
                self.handle_line(&line, limits)?
            };
            if request.is_some() {
                return Ok(request);
            }
        }
        Ok(None)
    }

    /// Returns whether a request has begun but not ended.
    pub fn is_inside_request(&self) -> bool {
        self.state != State::RequestLine || !self.partial_line.is_empty()
    }

    /// Returns the memory that the arguments of the current request use.
    pub fn buffered_bytes(&self) -> usize {
        self.request_bytes
    }

    /// Frees the arguments of the current request, and skips its remainder, unless it is very small.
    pub fn skip_request(&mut self) {
        if self.state != State::RequestLine && self.request_bytes > SMALL_REQUEST_BYTES_MAX {
            self.skip(SkipReason::OutOfMemory);
        }
    }

    fn skip(&mut self, reason: SkipReason) {
        // A request is skipped before the end of its name only if that name is longer than any command's.
        let is_watch = self.arguments.first().is_some_and(|name| name.eq_ignore_ascii_case(b"watch"));
        self.skipped.get_or_insert(Skipped { reason, is_watch });
        (self.argument, self.arguments, self.request_bytes) = (Vec::new(), Vec::new(), 0);
    }

    fn read_argument(&mut self, input: &mut &[u8], remaining: usize) {
        let (bytes, rest) = input.split_at(remaining.min(input.len()));
        *input = rest;
        if self.skipped.is_none() {
            if bytes.len() == remaining {
                // Spare capacity would cost a reallocation at the end of the argument.
                self.argument.reserve_exact(remaining);
            }
            self.argument.extend_from_slice(bytes);
            self.request_bytes += bytes.len();
        }
        self.state = if bytes.len() == remaining {
            State::ArgumentEnd
        } else {
            State::Argument(remaining - bytes.len())
        };
    }

    /// Handles a line, including its line break.
    fn handle_line(&mut self, line: &[u8], limits: Limits) -> Result<Option<Request>, ProtocolError> {
        let is_first_line = !std::mem::replace(&mut self.has_read_a_line, true);
        match (self.state, line) {
            (State::RequestLine, _) if is_first_line && is_http_request_line(line) => {
                return Err(ProtocolError::Http);
            }
            // Redis ignores empty and null arrays.
            (State::RequestLine, b"*0\r\n" | b"*-1\r\n") => {}
            (State::RequestLine, [b'*', count @ ..]) => {
                self.remaining_arguments = parse_length(count, "invalid multibulk length")?;
                self.arguments = Vec::with_capacity(self.remaining_arguments.min(8));
                self.state = State::LengthLine;
            }
            (State::RequestLine, _) => {
                for word in
                    split_inline(line).ok_or(ProtocolError::Malformed("unbalanced quotes in request"))?
                {
                    self.begin_argument(word.len(), limits);
                    self.read_argument(&mut word.as_slice(), word.len());
                    self.end_argument();
                }
                return Ok(self.end_request());
            }
            (State::LengthLine, [b'$', length @ ..]) => {
                self.begin_argument(parse_length(length, "invalid bulk length")?, limits);
            }
            (State::LengthLine, _) => return Err(ProtocolError::Malformed("expected '$'")),
            (State::ArgumentEnd, b"\r\n") => {
                self.end_argument();
                self.remaining_arguments -= 1;
                if self.remaining_arguments == 0 {
                    return Ok(self.end_request());
                }
            }
            (State::ArgumentEnd | State::Argument(_), _) => {
                return Err(WRONG_TERMINATOR);
            }
        }
        Ok(None)
    }

    fn begin_argument(&mut self, length: usize, limits: Limits) {
        self.state = State::Argument(length);
        if length > limits.argument_bytes_max {
            self.skip(SkipReason::ArgumentTooLong);
        } else if self.request_bytes + ARGUMENT_OVERHEAD_BYTES + length > limits.request_bytes_max {
            self.skip(SkipReason::RequestTooLong);
        } else if self.skipped.is_none() {
            self.request_bytes += ARGUMENT_OVERHEAD_BYTES;
        }
    }

    fn end_argument(&mut self) {
        self.state = State::LengthLine;
        if self.skipped.is_none() {
            self.arguments.push(std::mem::take(&mut self.argument).into_boxed_slice().into());
        }
    }

    /// Returns `None` for an empty line.
    fn end_request(&mut self) -> Option<Request> {
        (self.state, self.request_bytes) = (State::RequestLine, 0);
        let arguments = std::mem::take(&mut self.arguments);
        self.skipped.take().map(Err).or_else(|| (!arguments.is_empty()).then_some(Ok(arguments)))
    }
}

fn parse_length(line: &[u8], error: &'static str) -> Result<usize, ProtocolError> {
    let length =
        line.strip_suffix(b"\r\n").and_then(parse_integer).and_then(|length| usize::try_from(length).ok());
    length.filter(|length| *length <= DECLARED_LENGTH_MAX).ok_or(ProtocolError::Malformed(error))
}

fn is_http_request_line(line: &[u8]) -> bool {
    line.trim_ascii_end().rsplit(|byte| *byte == b' ').next().is_some_and(|word| word.starts_with(b"HTTP/"))
}

/// Splits an inline command into words. Returns `None` if a quote is not closed, or not followed by a space.
fn split_inline(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while !rest.is_empty() {
        let (word, after_word) = read_word(rest)?;
        words.push(word);
        rest = after_word.trim_ascii_start();
    }
    Some(words)
}

/// Reads one word with the quoting rules of redis-cli. Returns the word and the remaining input.
fn read_word(mut input: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let (mut word, mut quote) = (Vec::new(), None);
    let hex_digit = |byte: &u8| char::from(*byte).to_digit(16).map_or(0, |digit| digit as u8);
    loop {
        let (byte, rest) = match (quote, input) {
            (Some(_), []) => return None,
            (None, []) => return Some((word, input)),
            (None, [space, ..]) if space.is_ascii_whitespace() => return Some((word, input)),
            (None, [opening @ (b'"' | b'\''), rest @ ..]) => {
                (quote, input) = (Some(*opening), rest);
                continue;
            }
            (Some(quote), [closing, rest @ ..]) if *closing == quote => {
                return rest.first().is_none_or(u8::is_ascii_whitespace).then_some((word, rest));
            }
            (Some(b'"'), [b'\\', b'x', high, low, rest @ ..])
                if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                (hex_digit(high) * 16 + hex_digit(low), rest)
            }
            (Some(b'"'), [b'\\', escaped, rest @ ..]) => (unescape(*escaped), rest),
            (Some(b'\''), [b'\\', b'\'', rest @ ..]) => (b'\'', rest),
            (_, [byte, rest @ ..]) => (*byte, rest),
        };
        word.push(byte);
        input = rest;
    }
}

fn unescape(byte: u8) -> u8 {
    match byte {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 0x08,
        b'a' => 0x07,
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const LIMITS: Limits = Limits { argument_bytes_max: 16, request_bytes_max: 5 * ARGUMENT_OVERHEAD_BYTES };

    fn parse_in_chunks(input: &[u8], chunk_bytes: usize) -> Result<Vec<Request>, ProtocolError> {
        let (mut parser, mut requests) = (Parser::default(), Vec::new());
        for mut chunk in input.chunks(chunk_bytes) {
            while let Some(request) = parser.parse(&mut chunk, LIMITS)? {
                requests.push(request);
            }
            assert!(parser.buffered_bytes() <= LIMITS.request_bytes_max);
        }
        Ok(requests)
    }

    fn request(words: &[&str]) -> Request {
        Ok(words.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect())
    }

    #[test]
    fn inline_commands_follow_the_quoting_rules_of_redis() {
        let input = b"\r\n  set a\"b \\x41\\n\" 'it\\'s'\n*0\r\nget \"\"\r\n";
        assert_eq!(
            parse_in_chunks(input, 3),
            Ok(vec![request(&["set", "ab A\n", "it's"]), request(&["get", ""])])
        );
    }

    #[test]
    fn lack_of_memory_skips_a_large_request_but_never_an_exec() {
        let parse_without_memory = |mut start: &[u8], mut end: &[u8]| {
            let mut parser = Parser::default();
            assert_eq!(parser.parse(&mut start, LIMITS), Ok(None));
            parser.skip_request();
            parser.parse(&mut end, LIMITS).unwrap().unwrap()
        };
        assert_eq!(parse_without_memory(b"*1\r\n$4\r\nEX", b"EC\r\n"), request(&["EXEC"]));
        let skipped = |is_watch| Err(Skipped { reason: SkipReason::OutOfMemory, is_watch });
        assert_eq!(parse_without_memory(b"*2\r\n$3\r\nGET\r\n$2\r\nk", b"1\r\n"), skipped(false));
        assert_eq!(parse_without_memory(b"*2\r\n$5\r\nWATCH\r\n$2\r\nk", b"1\r\n"), skipped(true));
    }

    #[test]
    fn broken_frames_are_errors() {
        let long_line = "a".repeat(LINE_BYTES_MAX + 1);
        for input in [
            "*x\r\n",
            "*-2\r\n",
            "*1\n",
            "*99999999999\r\n",
            "*1\r\n*1\r\n",
            "*1\r\n$-1\r\n",
            "*1\r\n$536870913\r\n",
            "*1\r\n$1\r\nab\r\n",
            "*1\r\n$1\r\nab",
            "*1\r\n$1\r\na\rb",
            "get \"a\n",
            "get 'a'b\n",
            &long_line,
        ] {
            let result = parse_in_chunks(input.as_bytes(), 1_000);
            assert!(matches!(result, Err(ProtocolError::Malformed(_))), "{input:.20}: {result:?}");
        }
    }

    #[test]
    fn http_and_tls_are_recognized_before_any_command() {
        for method in ["GET", "POST", "OPTIONS", "*1"] {
            let input = format!("{method} /\" HTTP/1.1\r\n\r\nFLUSHDB\r\n");
            assert_eq!(parse_in_chunks(input.as_bytes(), 2), Err(ProtocolError::Http));
        }
        assert_eq!(parse_in_chunks(b"\x16\x03\x01\nFLUSHDB\n", 1), Err(ProtocolError::Tls));
    }

    #[test]
    fn fuzz_seeds_keep_the_invariants() {
        let seeds =
            std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz/seeds/redis_input")).unwrap();
        let inputs = seeds.map(|seed| std::fs::read(seed.unwrap().path()).unwrap());
        assert!(inputs.map(|input| test_support::fuzz::redis::fuzz_input(&input)).sum::<usize>() >= 8);
    }

    proptest! {
        #[test]
        fn requests_survive_any_chunking_or_are_skipped_whole(
            requests in vec(vec(vec(any::<u8>(), 0..18), 1..6), 0..6),
            chunk_bytes in 1_usize..40,
        ) {
            let mut input = Vec::new();
            for arguments in &requests {
                input.extend(format!("*{}\r\n", arguments.len()).bytes());
                for argument in arguments {
                    input.extend([format!("${}\r\n", argument.len()).as_bytes(), argument, b"\r\n"].concat());
                }
            }
            let parsed = parse_in_chunks(&input, chunk_bytes).unwrap();
            prop_assert_eq!(parsed.len(), requests.len());
            for (parsed, sent) in parsed.into_iter().zip(requests) {
                let size: usize = sent.iter().map(|argument| argument.len() + ARGUMENT_OVERHEAD_BYTES).sum();
                let fits = size <= LIMITS.request_bytes_max && sent.iter().all(|argument| argument.len() <= 16);
                prop_assert_eq!(parsed.ok(), fits.then(|| sent.into_iter().map(Bytes::from).collect::<Vec<_>>()));
            }
        }
    }
}

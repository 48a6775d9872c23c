//! Parses arbitrary input to the Redis port. This code is shared by the fuzz target `redis_input` and by the regular
//! test that replays its seed corpus.

use redis_api::parser::{ARGUMENT_OVERHEAD_BYTES, Limits, Parser, ProtocolError, Request};

const LIMITS: Limits = Limits { argument_bytes_max: 64, request_bytes_max: 1_024 };

/// Asserts that the result does not depend on how the input is split, that the parser keeps its limits, and that every
/// request survives an encoding round trip. Returns the number of requests.
pub fn fuzz_input(data: &[u8]) -> usize {
    let whole = parse_in_chunks(data, usize::MAX);
    for chunk_bytes in [1, 7] {
        assert_eq!(parse_in_chunks(data, chunk_bytes), whole);
    }
    for arguments in whole.0.iter().flatten() {
        let size: usize = arguments.iter().map(|argument| argument.len() + ARGUMENT_OVERHEAD_BYTES).sum();
        assert!(!arguments.is_empty() && size <= LIMITS.request_bytes_max);
        let mut encoded = format!("*{}\r\n", arguments.len()).into_bytes();
        for argument in arguments {
            assert!(argument.len() <= LIMITS.argument_bytes_max);
            encoded.extend([format!("${}\r\n", argument.len()).as_bytes(), argument, b"\r\n"].concat());
        }
        assert_eq!(parse_in_chunks(&encoded, usize::MAX), (vec![Ok(arguments.clone())], None));
    }
    whole.0.len()
}

fn parse_in_chunks(data: &[u8], chunk_bytes: usize) -> (Vec<Request>, Option<ProtocolError>) {
    let (mut parser, mut requests) = (Parser::default(), Vec::new());
    for mut chunk in data.chunks(chunk_bytes) {
        while !chunk.is_empty() {
            match parser.parse(&mut chunk, LIMITS) {
                Ok(request) => requests.extend(request),
                Err(error) => return (requests, Some(error)),
            }
            assert!(parser.buffered_bytes() <= LIMITS.request_bytes_max);
        }
    }
    (requests, None)
}

//! The bodies of a forwarded request and its response. Their media type contains the version of this format.
//!
//! A request is a sequence of RESP commands. The first is a header with four words: `pipeline` or `transaction`, the
//! selected database, the follower's prefix of database 0, and `1` or `0` for its `--redis-flush-all`. These settings
//! grant nothing, because the same token can reach the same keys over HTTP.
//!
//! A response is a sequence of RESP3 replies: one for each command of a pipeline, or that of a transaction's `EXEC`. A
//! final array alternates between a key and the dot of its write, or a flushed prefix and null.

use std::collections::VecDeque;

use api::KeyRange;
use bytes::{Buf, Bytes};
use model::{Dot, Key, parse_integer};
use service::ExpectedState;

use crate::Options;
use crate::database::{Database, is_valid_db0_prefix};
use crate::error::{CommandError, ErrorPrefix};
use crate::reply::{Protocol, Reply};

/// The limits on the commands of one forwarded pipeline. Its last command may exceed the size.
pub const PIPELINE_COMMANDS_MAX: usize = 1_024;
pub const PIPELINE_BYTES_MAX: usize = 1 << 20;
/// A response names only the latest writes. Earlier ones normally replicate first.
const REPORTED_WRITES_MAX: usize = 1_024;
/// The deepest reply is that of a `SCAN` in a transaction.
const DEPTH_MAX: usize = 3;
/// The simple strings that commands on data return.
const STATUSES: [&str; 5] = ["OK", "none", "string", "hash", "set"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Pipeline,
    Transaction,
}

pub fn encode_request(
    mode: Mode,
    database: &Database,
    options: &Options,
    commands: Vec<Vec<Bytes>>,
) -> Bytes {
    let header = vec![
        if mode == Mode::Pipeline { "pipeline" } else { "transaction" }.into(),
        database.number().to_string().into(),
        database.zero_prefix(),
        if options.allows_flush_all { "1" } else { "0" }.into(),
    ];
    let to_array = |words: Vec<Bytes>| Reply::Array(words.into_iter().map(Reply::Bulk).collect());
    let request = Reply::Sequence([header].into_iter().chain(commands).map(to_array).collect());
    let mut body = Vec::with_capacity(request.size());
    request.encode(Protocol::Resp2, &mut body);
    body.into()
}

/// Returns the mode, the selected database, and the member's `options` with the follower's settings.
pub fn decode_header(words: &[Bytes], options: &Options) -> Option<(Mode, Database, Options)> {
    let [mode, number, prefix, flush_all] = words else { return None };
    let mode = match &mode[..] {
        b"pipeline" => Mode::Pipeline,
        b"transaction" => Mode::Transaction,
        _ => return None,
    };
    let prefix =
        str::from_utf8(prefix).ok().filter(|prefix| prefix.is_empty() || is_valid_db0_prefix(prefix))?;
    let options = Options { allows_flush_all: flush_all == "1", ..options.clone() };
    Some((mode, Database::zero(prefix).select(parse_integer(number)?)?, options))
}

/// The writes that a member reports at the end of its response.
#[derive(Default)]
pub struct WriteReport(VecDeque<(Bytes, Option<Dot>)>);

impl WriteReport {
    pub fn record_write(&mut self, key: Key, dot: Dot) {
        self.push(key.into(), Some(dot));
    }

    pub fn record_flush(&mut self, prefix: Vec<u8>) {
        self.push(prefix.into(), None);
    }

    fn push(&mut self, name: Bytes, dot: Option<Dot>) {
        if self.0.len() == REPORTED_WRITES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((name, dot));
    }

    pub fn into_reply(self) -> Reply {
        let pairs = self
            .0
            .into_iter()
            .map(|(name, dot)| [Reply::Bulk(name), dot.map(|dot| Bytes::from(dot.to_string())).into()]);
        Reply::Array(pairs.flatten().collect())
    }
}

/// Returns the replies, and the states for which the follower waits.
pub fn decode_response(mut body: Bytes, reply_count: usize) -> Option<(Vec<Reply>, Vec<ExpectedState>)> {
    let replies = decode_replies(&mut body, reply_count, DEPTH_MAX)?;
    let Reply::Array(report) = decode_reply(&mut body, 1)? else { return None };
    // The keys are copied, so that an overdue write does not keep the whole body in memory.
    let mut expected = Vec::new();
    for pair in report.chunks(2) {
        match pair {
            [Reply::Bulk(key), Reply::Bulk(dot)] => expected.push(ExpectedState::HasWrite {
                key: Key::new(key.to_vec()).ok()?,
                dot: Dot::parse(str::from_utf8(dot).ok()?)?,
            }),
            // The flush of a database 0 without a prefix leaves the foreign keys.
            [Reply::Bulk(prefix), Reply::Null] if prefix.is_empty() => {
                let own = Database::zero("").sections(b"").into_iter().filter(|section| !section.is_shared);
                expected.extend(own.map(|section| ExpectedState::EmptyRange(section.range)));
            }
            [Reply::Bulk(prefix), Reply::Null] => {
                expected.push(ExpectedState::EmptyRange(KeyRange::prefix(prefix.to_vec())));
            }
            _ => return None,
        }
    }
    body.is_empty().then_some((replies, expected))
}

fn decode_replies(input: &mut Bytes, count: usize, depth_max: usize) -> Option<Vec<Reply>> {
    (0..count).map(|_| decode_reply(input, depth_max)).collect()
}

fn decode_reply(input: &mut Bytes, depth_max: usize) -> Option<Reply> {
    let marker = input.try_get_u8().ok()?;
    let line = take_line(input, input.iter().position(|byte| *byte == b'\r')?)?;
    let text = str::from_utf8(&line).ok()?;
    let mut items = |width: usize| {
        decode_replies(input, width.checked_mul(text.parse().ok()?)?, depth_max.checked_sub(1)?)
    };
    Some(match marker {
        b'+' => Reply::Status(STATUSES.into_iter().find(|status| *status == text)?),
        b'-' => {
            let (prefix, message) = text.split_once(' ')?;
            let prefix = ErrorPrefix::from_name(prefix).unwrap_or(ErrorPrefix::Refused);
            Reply::Error(CommandError::with_prefix(prefix, message.to_owned()))
        }
        b':' => Reply::Integer(text.parse().ok()?),
        b'_' => Reply::Null,
        b'*' => Reply::Array(items(1)?),
        b'~' => Reply::Set(items(1)?),
        b'%' => Reply::Map(items(2)?),
        b'$' => Reply::Bulk(take_line(input, text.parse().ok()?)?),
        _ => return None,
    })
}

/// Removes `length` bytes and the line break after them.
fn take_line(input: &mut Bytes, length: usize) -> Option<Bytes> {
    input.get(length..)?.starts_with(b"\r\n").then(|| input.split_to(length + 2).slice(..length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_and_malformed_responses_are_rejected() {
        let body = Bytes::from("*2\r\n%1\r\n$2\r\n\r\n\r\n:-1\r\n+OK\r\n*2\r\n$2\r\na/\r\n_\r\n");
        let reply = Reply::Array(vec![Reply::Map(vec!["\r\n".into(), Reply::Integer(-1)]), Reply::OK]);
        let flushed = ExpectedState::EmptyRange(KeyRange::prefix(b"a/".to_vec()));
        assert_eq!(decode_response(body.clone(), 1), Some((vec![reply], vec![flushed])));
        (0..body.len()).for_each(|length| assert_eq!(decode_response(body.slice(..length), 1), None));
        for start in [
            "<html>\r\n",
            "*18446744073709551615\r\n",
            "$18446744073709551615\r\n",
            "_\r\n*0\r\n",
            &"*1\r\n".repeat(100_000),
        ] {
            assert_eq!(decode_response(format!("{start}*0\r\n").into(), 1), None);
        }
    }
}

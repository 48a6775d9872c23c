//! A minimal Redis client that keeps the exact type of each reply.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};

use super::timing::WAIT_TIMEOUT;
use super::wait::wait_until;

/// A RESP2 or RESP3 reply. The byte is its type marker.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum RedisReply {
    /// The text is escaped with `escape_ascii`. A null is `nil`.
    Scalar(u8, String),
    /// A map has alternating names and values.
    Aggregate(u8, Vec<RedisReply>),
}

impl std::fmt::Display for RedisReply {
    /// Formats the reply without its types: `[a, 1, nil]`.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Scalar(_, text) => formatter.write_str(text),
            Self::Aggregate(_, items) => {
                write!(formatter, "[{}]", items.iter().map(Self::to_string).collect::<Vec<_>>().join(", "))
            }
        }
    }
}

pub struct RedisClient(BufReader<TcpStream>);

impl RedisClient {
    #[track_caller]
    pub fn connect(address: SocketAddr) -> Self {
        let stream = wait_until("the Redis port is open", WAIT_TIMEOUT, || {
            TcpStream::connect(address).map_err(|error| error.to_string())
        });
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream.set_nodelay(true).unwrap();
        Self(BufReader::new(stream))
    }

    #[track_caller]
    pub fn send_bytes(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.get_mut().write_all(bytes.as_ref()).unwrap();
    }

    /// Sends a command without waiting for its reply.
    #[track_caller]
    pub fn send(&mut self, arguments: &[impl AsRef<[u8]>]) {
        let mut bytes = format!("*{}\r\n", arguments.len()).into_bytes();
        for argument in arguments.iter().map(AsRef::as_ref) {
            bytes.extend([format!("${}\r\n", argument.len()).as_bytes(), argument, b"\r\n"].concat());
        }
        self.send_bytes(bytes);
    }

    /// Runs a command whose arguments are separated by spaces, and returns the formatted reply.
    #[track_caller]
    pub fn call(&mut self, command: &str) -> String {
        self.send(&command.split(' ').collect::<Vec<_>>());
        self.read_text()
    }

    /// Runs each command, and asserts that its formatted reply matches. A final `*` matches any text.
    #[track_caller]
    pub fn expect(&mut self, steps: &[(&str, &str)]) {
        for (command, expected) in steps {
            assert_reply(command, &self.call(command), expected);
        }
    }

    /// Like [`Self::expect`], but sends all commands before it reads a reply.
    #[track_caller]
    pub fn expect_in_pipeline(&mut self, steps: &[(&str, &str)]) {
        self.send_bytes(String::from_iter(steps.iter().map(|(command, _)| format!("{command}\r\n"))));
        for (command, expected) in steps {
            assert_reply(command, &self.read_text(), expected);
        }
    }

    #[track_caller]
    pub fn read_text(&mut self) -> String {
        self.read().map_or_else(|| "closed".to_owned(), |reply| reply.to_string())
    }

    /// Returns the next reply, or `None` if the server has closed the connection.
    #[track_caller]
    pub fn read(&mut self) -> Option<RedisReply> {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        let (marker, text) = (*line.as_bytes().first()?, line[1..].strip_suffix("\r\n").unwrap());
        Some(match (marker, text.parse::<usize>()) {
            (b'$' | b'=', Ok(length)) => {
                let mut bytes = vec![0; length + 2];
                self.0.read_exact(&mut bytes).unwrap();
                RedisReply::Scalar(marker, bytes.strip_suffix(b"\r\n").unwrap().escape_ascii().to_string())
            }
            (b'*' | b'~' | b'>' | b'%', Ok(length)) => {
                let count = if marker == b'%' { 2 * length } else { length };
                RedisReply::Aggregate(marker, (0..count).map(|_| self.read().unwrap()).collect())
            }
            (b'$' | b'*' | b'_', _) => RedisReply::Scalar(marker, "nil".to_owned()),
            _ => RedisReply::Scalar(marker, text.to_owned()),
        })
    }
}

#[track_caller]
fn assert_reply(command: &str, reply: &str, expected: &str) {
    let matches = expected.strip_suffix('*').map_or(reply == expected, |start| reply.starts_with(start));
    assert!(matches, "{command:.200}: {reply:.400} instead of {expected:.400}");
}

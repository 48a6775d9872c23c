//! A client for the Redis protocol, version 2.

use std::io;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, ReadHalf, WriteHalf};

use crate::session::Socket;

#[derive(Debug)]
pub enum Reply {
    Nil,
    Number(i64),
    Text(Vec<u8>),
    Array(Vec<Reply>),
}

impl Reply {
    /// Returns a number itself, the length of a string or an array, or 0 for nil.
    pub fn amount(&self) -> usize {
        match self {
            Self::Nil => 0,
            Self::Number(number) => usize::try_from(*number).unwrap_or(0),
            Self::Text(text) => text.len(),
            Self::Array(items) => items.len(),
        }
    }
}

/// Encodes a command from `words`, which are separated by spaces, and further binary `arguments`.
pub fn encode(words: &str, arguments: &[&[u8]]) -> Vec<u8> {
    let parts: Vec<&[u8]> = words.split(' ').map(str::as_bytes).chain(arguments.iter().copied()).collect();
    let mut command = format!("*{}\r\n", parts.len()).into_bytes();
    for part in parts {
        command.extend([format!("${}\r\n", part.len()).as_bytes(), part, b"\r\n"].concat());
    }
    command
}

pub struct RespClient {
    reader: BufReader<ReadHalf<Box<dyn Socket>>>,
    writer: WriteHalf<Box<dyn Socket>>,
}

impl RespClient {
    pub fn new(socket: Box<dyn Socket>) -> Self {
        let (reader, writer) = tokio::io::split(socket);
        Self { reader: BufReader::with_capacity(1 << 16, reader), writer }
    }

    /// Sends the commands as a pipeline, and returns the last reply. Fails if any reply is an error.
    pub async fn call(&mut self, commands: &[Vec<u8>]) -> io::Result<Reply> {
        let send = async {
            self.writer.write_all(&commands.concat()).await?;
            self.writer.flush().await
        };
        let receive = async {
            let mut reply = Reply::Nil;
            for _ in commands {
                reply = read_reply(&mut self.reader).await?;
            }
            Ok(reply)
        };
        Ok(tokio::try_join!(send, receive)?.1)
    }
}

async fn read_reply(reader: &mut BufReader<ReadHalf<Box<dyn Socket>>>) -> io::Result<Reply> {
    let mut line = String::new();
    reader.read_line(&mut line).await?;
    let (kind, rest) = line.trim_end().split_at_checked(1).ok_or(io::ErrorKind::UnexpectedEof)?;
    match (kind, rest.parse::<i64>()) {
        ("+", _) => Ok(Reply::Text(rest.into())),
        (":", Ok(number)) => Ok(Reply::Number(number)),
        ("$" | "*", Ok(..0)) => Ok(Reply::Nil),
        ("$", Ok(length)) => {
            let mut text = vec![0; length as usize + 2];
            reader.read_exact(&mut text).await?;
            text.truncate(length as usize);
            Ok(Reply::Text(text))
        }
        ("*", Ok(length)) => {
            let mut items = Vec::new();
            for _ in 0..length {
                items.push(Box::pin(read_reply(reader)).await?);
            }
            Ok(Reply::Array(items))
        }
        _ => Err(io::Error::other(format!("the Redis port replied {kind}{rest}"))),
    }
}

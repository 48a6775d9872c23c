//! A watch as any program reads it: lines out of one connection.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Instant;

use serde_json::Value;

use super::http::Api;
use super::wait::SOON;

/// One event. A beat has neither name nor data.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Event {
    pub name: String,
    pub id: Option<String>,
    pub data: Value,
}

/// A connection that events come from.
#[derive(Debug)]
pub struct Watching {
    pub status: u16,
    stream: BufReader<TcpStream>,
    /// The id of the last event or beat.
    pub last: Option<String>,
}

impl Event {
    /// Name and key, as `put a/b`.
    pub fn brief(&self) -> String {
        format!("{} {}", self.name, self.data["key"].as_str().unwrap_or("-"))
    }
}

impl Watching {
    /// Begins a watch; `query` is what stands behind the question mark.
    #[track_caller]
    pub fn begin(api: Api, query: &str, after: Option<&str>) -> Self {
        let mut stream = TcpStream::connect(api.address).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        let last = after.map(|id| format!("Last-Event-ID: {id}\r\n")).unwrap_or_default();
        // To a client of HTTP/1.0 the body comes as it is.
        write!(stream, "GET /v1/watch?{query} HTTP/1.0\r\nHost: {}\r\n{last}\r\n", api.address).unwrap();
        let mut watching = Self { status: 0, stream: BufReader::new(stream), last: after.map(str::to_owned) };
        let head = watching.line().unwrap();
        watching.status = head.split(' ').nth(1).unwrap().parse().unwrap();
        while watching.line().is_some_and(|line| !line.is_empty()) {}
        watching
    }

    fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        let length = self.stream.read_line(&mut line).unwrap_or_else(|error| panic!("{error}: {line}"));
        (length > 0).then(|| line.trim_end_matches(['\r', '\n']).to_owned())
    }

    /// The next event, beats left out; none once the node has ended the watch.
    pub fn next(&mut self) -> Option<Event> {
        let began = Instant::now();
        loop {
            assert!(began.elapsed() < SOON, "nothing but beats for {SOON:?}");
            let event = self.beat()?;
            if !event.name.is_empty() {
                return Some(event);
            }
        }
    }

    /// The next event, or beat.
    pub fn beat(&mut self) -> Option<Event> {
        let mut event = Event::default();
        loop {
            let line = self.line()?;
            match line.split_once(": ") {
                Some(("event", name)) => event.name = name.to_owned(),
                Some(("id", id)) => event.id = Some(id.to_owned()),
                Some(("data", data)) => event.data = serde_json::from_str(data).unwrap(),
                Some(("", _)) => {}
                None if line.is_empty() => {
                    self.last = event.id.clone().or(self.last.take());
                    return Some(event);
                }
                _ => panic!("no line of an event: {line}"),
            }
        }
    }

    /// The next events until this one, itself included, as [`Event::brief`].
    #[track_caller]
    pub fn upto(&mut self, last: &str) -> Vec<String> {
        let mut seen = Vec::new();
        while seen.last().is_none_or(|seen| seen != last) {
            let event = self.next().unwrap_or_else(|| panic!("the watch ended before {last}: {seen:?}"));
            seen.push(event.brief());
        }
        seen
    }

    /// Takes so many bytes and looks at none.
    pub fn skip(&mut self, bytes: u64) {
        std::io::copy(&mut self.stream.by_ref().take(bytes), &mut std::io::sink()).unwrap();
    }

    /// The end of all that still comes until the node ends the watch.
    pub fn rest(mut self) -> String {
        let (mut tail, mut piece) = (Vec::new(), vec![0; 64 << 10]);
        let began = Instant::now();
        while began.elapsed() < SOON {
            let Ok(length @ 1..) = self.stream.read(&mut piece) else { break };
            tail.extend_from_slice(&piece[..length]);
            tail.drain(..tail.len().saturating_sub(1_000));
        }
        String::from_utf8_lossy(&tail).into_owned()
    }
}

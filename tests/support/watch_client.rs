//! A watch as any program reads it: lines out of one connection.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Instant;

use serde_json::Value;

use super::http::Api;
use super::wait::WAIT_TIMEOUT;

/// One event. A beat has neither name nor data.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct WatchEvent {
    pub name: String,
    pub id: Option<String>,
    pub data: Value,
}

/// A connection that events come from.
#[derive(Debug)]
pub struct WatchClient {
    pub status: u16,
    stream: BufReader<TcpStream>,
    /// The id of the last event or beat.
    pub last_event_id: Option<String>,
}

impl WatchEvent {
    /// Name and key, as `put a/b`.
    pub fn summary(&self) -> String {
        format!("{} {}", self.name, self.data["key"].as_str().unwrap_or("-"))
    }
}

impl WatchClient {
    /// Begins a watch; `query` is what stands behind the question mark.
    #[track_caller]
    pub fn open(api: Api, query: &str, last_event_id: Option<&str>) -> Self {
        let mut stream = TcpStream::connect(api.address).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let id_header = last_event_id.map(|id| format!("Last-Event-ID: {id}\r\n")).unwrap_or_default();
        // To a client of HTTP/1.0 the body comes as it is.
        write!(stream, "GET /v1/watch?{query} HTTP/1.0\r\nHost: {}\r\n{id_header}\r\n", api.address).unwrap();
        let mut client = Self {
            status: 0,
            stream: BufReader::new(stream),
            last_event_id: last_event_id.map(str::to_owned),
        };
        let status_line = client.read_line().unwrap();
        client.status = status_line.split(' ').nth(1).unwrap().parse().unwrap();
        while client.read_line().is_some_and(|line| !line.is_empty()) {}
        client
    }

    fn read_line(&mut self) -> Option<String> {
        let mut line = String::new();
        let length = self.stream.read_line(&mut line).unwrap_or_else(|error| panic!("{error}: {line}"));
        (length > 0).then(|| line.trim_end_matches(['\r', '\n']).to_owned())
    }

    /// The next event, beats left out; none once the node has ended the watch.
    pub fn next_event(&mut self) -> Option<WatchEvent> {
        let started_at = Instant::now();
        loop {
            assert!(started_at.elapsed() < WAIT_TIMEOUT, "nothing but beats for {WAIT_TIMEOUT:?}");
            let event = self.next_event_or_heartbeat()?;
            if !event.name.is_empty() {
                return Some(event);
            }
        }
    }

    /// The next event, or beat.
    pub fn next_event_or_heartbeat(&mut self) -> Option<WatchEvent> {
        let mut event = WatchEvent::default();
        loop {
            let line = self.read_line()?;
            match line.split_once(": ") {
                Some(("event", name)) => event.name = name.to_owned(),
                Some(("id", id)) => event.id = Some(id.to_owned()),
                Some(("data", data)) => event.data = serde_json::from_str(data).unwrap(),
                Some(("", _)) => {}
                None if line.is_empty() => {
                    self.last_event_id = event.id.clone().or(self.last_event_id.take());
                    return Some(event);
                }
                _ => panic!("no line of an event: {line}"),
            }
        }
    }

    /// The next events until this one, itself included, as [`WatchEvent::summary`].
    #[track_caller]
    pub fn read_until(&mut self, target: &str) -> Vec<String> {
        let mut events = Vec::new();
        while events.last().is_none_or(|latest| latest != target) {
            let event =
                self.next_event().unwrap_or_else(|| panic!("the watch ended before {target}: {events:?}"));
            events.push(event.summary());
        }
        events
    }

    /// Takes so many bytes and looks at none.
    pub fn skip_bytes(&mut self, bytes: u64) {
        std::io::copy(&mut self.stream.by_ref().take(bytes), &mut std::io::sink()).unwrap();
    }

    /// The end of all that still comes until the node ends the watch.
    pub fn read_tail(mut self) -> String {
        let (mut tail, mut chunk) = (Vec::new(), vec![0; 64 << 10]);
        let started_at = Instant::now();
        while started_at.elapsed() < WAIT_TIMEOUT {
            let Ok(length @ 1..) = self.stream.read(&mut chunk) else { break };
            tail.extend_from_slice(&chunk[..length]);
            tail.drain(..tail.len().saturating_sub(1_000));
        }
        String::from_utf8_lossy(&tail).into_owned()
    }
}

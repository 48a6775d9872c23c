//! A minimal client for the server-sent events of `/v1/watch`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Instant;

use serde_json::Value;

use super::http::Api;
use super::timing::WAIT_TIMEOUT;

/// A server-sent event. A heartbeat has neither a name nor data.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct WatchEvent {
    pub name: String,
    pub id: Option<String>,
    pub data: Value,
}

#[derive(Debug)]
pub struct WatchClient {
    pub status: u16,
    stream: BufReader<TcpStream>,
    /// The ID of the last event or heartbeat.
    pub last_event_id: Option<String>,
}

impl WatchEvent {
    /// Returns the event name and the key, for example `put a/b`.
    pub fn summary(&self) -> String {
        format!("{} {}", self.name, self.data["key"].as_str().unwrap_or("-"))
    }
}

impl WatchClient {
    /// Starts a watch with the given query string.
    #[track_caller]
    pub fn open(api: Api, query: &str, last_event_id: Option<&str>) -> Self {
        let mut stream = TcpStream::connect(api.address).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let id_header = last_event_id.map(|id| format!("Last-Event-ID: {id}\r\n")).unwrap_or_default();
        // HTTP/1.0 avoids chunked encoding of the response body.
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

    pub fn read_line(&mut self) -> Option<String> {
        let mut line = String::new();
        let length = self.stream.read_line(&mut line).unwrap_or_else(|error| panic!("{error}: {line}"));
        (length > 0).then(|| line.trim_end_matches(['\r', '\n']).to_owned())
    }

    /// Returns the next event, skipping heartbeats. Returns `None` once the node has closed the stream.
    pub fn next_event(&mut self) -> Option<WatchEvent> {
        let started_at = Instant::now();
        loop {
            assert!(started_at.elapsed() < WAIT_TIMEOUT, "only heartbeats arrived for {WAIT_TIMEOUT:?}");
            let event = self.next_event_or_heartbeat()?;
            if !event.name.is_empty() {
                return Some(event);
            }
        }
    }

    pub fn next_event_or_heartbeat(&mut self) -> Option<WatchEvent> {
        let mut event = WatchEvent::default();
        loop {
            let line = self.read_line()?;
            match line.split_once(": ") {
                Some(("event", name)) => event.name = name.to_owned(),
                Some(("id", id)) => event.id = Some(id.to_owned()),
                Some(("data", data)) => event.data = serde_json::from_str(data).unwrap(),
                Some(("" | "retry", _)) => {}
                None if line.is_empty() => {
                    self.last_event_id = event.id.clone().or(self.last_event_id.take());
                    return Some(event);
                }
                _ => panic!("invalid line in the event stream: {line}"),
            }
        }
    }

    /// Reads events up to and including the event whose [`WatchEvent::summary`] is `target`. Returns their
    /// summaries.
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

    /// Reads and discards `bytes` bytes.
    pub fn skip_bytes(&mut self, bytes: u64) {
        std::io::copy(&mut self.stream.by_ref().take(bytes), &mut std::io::sink()).unwrap();
    }

    /// Reads until the node closes the stream, and returns the last 1,000 bytes.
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

//! Parses a *dump*, the JSON that `consul kv export` or `etcdctl get -w json` prints.
//!
//! A dump is one document of any size. Serde cannot pause inside a document, so a thread parses it and passes the
//! records through a short queue.

use std::cell::Cell;
use std::fmt;
use std::io::{self, BufReader, Read};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::error::Category;

use super::input::SUPPORTED_FORMATS;

/// The limit on the JSON of one record. In base64, it holds a little less than the largest possible value.
const RECORD_BYTES_MAX: u64 = 20 << 20;
const QUEUED_RECORDS_MAX: usize = 8;
/// Serde's messages quote the input, which may be long.
const MESSAGE_CHARS_MAX: usize = 200;

/// A property of a key that Mangrove cannot keep. The serialized names are a stable interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Loss {
    Flags,
    Lease,
}

pub(super) struct Record {
    pub(super) key: Vec<u8>,
    pub(super) value: Vec<u8>,
    pub(super) loss: Option<Loss>,
}

pub(super) enum DumpItem {
    /// A record, and the number of bytes that have been read.
    Record(Record, u64),
    /// The dump is *partial* if etcd had more keys than `--limit` allowed.
    End { is_partial: bool },
}

/// Starts parsing. The last message is [`DumpItem::End`] or an error, which can follow the file's name.
pub(super) fn parse_in_background(
    input: Box<dyn Read + Send>,
) -> io::Result<Receiver<Result<DumpItem, String>>> {
    let (sender, receiver) = sync_channel(QUEUED_RECORDS_MAX);
    std::thread::Builder::new().spawn(move || {
        let parser = Parser { sender, offset: Cell::new(0), record_start: Cell::new(0) };
        let mut json = serde_json::Deserializer::from_reader(BufReader::new(LimitedReader(input, &parser)));
        let result = json.deserialize_any(&parser).map_err(|error| describe_error(&error));
        let trailing_text =
            |_| "continues after its first JSON document: import one output at a time".to_owned();
        let check_end = |end| match json.end() {
            Err(error) if error.is_io() => Err(describe_error(&error)),
            result => result.map(|()| end).map_err(trailing_text),
        };
        let _ = parser.sender.send(result.and_then(check_end));
    })?;
    Ok(receiver)
}

fn describe_error(error: &serde_json::Error) -> String {
    let message: String = error.to_string().chars().take(MESSAGE_CHARS_MAX).collect();
    match error.classify() {
        Category::Io => format!("cannot be read: {message}"),
        Category::Eof => format!("is cut short: {message}"),
        Category::Syntax | Category::Data => format!("is not {SUPPORTED_FORMATS}: {message}"),
    }
}

#[derive(Deserialize)]
struct ConsulRecord {
    key: String,
    /// This field is required, so that the plain values of some other JSON array are not mistaken for base64.
    flags: u64,
    #[serde(deserialize_with = "decode_base64")]
    value: Vec<u8>,
}

/// etcdctl omits empty values and leases of zero.
#[derive(Deserialize)]
struct EtcdRecord {
    #[serde(deserialize_with = "decode_base64")]
    key: Vec<u8>,
    #[serde(default, deserialize_with = "decode_base64")]
    value: Vec<u8>,
    lease: Option<serde_json::Value>,
}

fn decode_base64<'de, D: Deserializer<'de>>(json: D) -> Result<Vec<u8>, D::Error> {
    let text = Option::<String>::deserialize(json)?.unwrap_or_default();
    STANDARD.decode(text).map_err(|_| D::Error::custom("invalid base64"))
}

struct Parser {
    sender: SyncSender<Result<DumpItem, String>>,
    offset: Cell<u64>,
    /// The value of `offset` at the end of the previous record.
    record_start: Cell<u64>,
}

impl Parser {
    fn emit<E: Error>(&self, record: Record) -> Result<(), E> {
        self.record_start.set(self.offset.get());
        self.sender.send(Ok(DumpItem::Record(record, self.offset.get()))).map_err(E::custom)
    }
}

/// Consul writes an array of records, and etcdctl an object that has them in `kvs`.
impl<'de> Visitor<'de> for &Parser {
    type Value = DumpItem;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an array or an object")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut records: A) -> Result<DumpItem, A::Error> {
        while let Some(ConsulRecord { key, flags, value }) = records.next_element()? {
            self.emit(Record { key: key.into_bytes(), value, loss: (flags != 0).then_some(Loss::Flags) })?;
        }
        Ok(DumpItem::End { is_partial: false })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<DumpItem, A::Error> {
        let (mut is_from_etcd, mut is_partial) = (false, false);
        while let Some(name) = fields.next_key::<String>()? {
            is_from_etcd |= name == "header" || name == "kvs";
            match name.as_str() {
                "kvs" => fields.next_value_seed(EtcdRecords(self))?,
                "more" => is_partial = fields.next_value()?,
                "op" | "operations" => {
                    return Err(A::Error::custom("it has operations for `mangrove batch`"));
                }
                _ => _ = fields.next_value::<IgnoredAny>()?,
            }
        }
        if is_from_etcd { Ok(DumpItem::End { is_partial }) } else { Err(A::Error::missing_field("kvs")) }
    }
}

struct EtcdRecords<'a>(&'a Parser);

impl<'de> DeserializeSeed<'de> for EtcdRecords<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for EtcdRecords<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut records: A) -> Result<(), A::Error> {
        while let Some(EtcdRecord { key, value, lease }) = records.next_element()? {
            self.0.emit(Record { key, value, loss: lease.filter(|id| *id != 0).map(|_| Loss::Lease) })?;
        }
        Ok(())
    }
}

/// Counts the bytes that the parser reads, and enforces `RECORD_BYTES_MAX`.
struct LimitedReader<'a>(Box<dyn Read + Send>, &'a Parser);

impl Read for LimitedReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Parser { offset, record_start, .. } = self.1;
        if offset.get() - record_start.get() > RECORD_BYTES_MAX {
            return Err(io::Error::other(format!("a record is longer than {} MiB", RECORD_BYTES_MAX >> 20)));
        }
        self.0.read(buffer).inspect(|count| offset.set(offset.get() + *count as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_a_lease_of_zero_and_names_a_second_document() {
        let items =
            parse_in_background(Box::new(&br#"{"kvs": [{"key": "YQ==", "lease": 0}]} {"kvs": []}"#[..]))
                .unwrap();
        assert!(matches!(items.recv().unwrap(), Ok(DumpItem::Record(record, _)) if record.loss.is_none()));
        assert!(matches!(items.recv().unwrap(), Err(reason) if reason.contains("one output at a time")));
    }

    #[test]
    fn yields_records_before_the_end_and_stops_in_an_endless_one() {
        let start = br#"{"kvs": [{"key": "YQ=="}, {"key": ""#;
        let items = parse_in_background(Box::new(start.chain(io::repeat(b'A')))).unwrap();
        assert!(matches!(items.recv().unwrap(), Ok(DumpItem::Record(record, _)) if record.key == b"a"));
        assert!(matches!(items.recv().unwrap(), Err(reason) if reason.contains("longer than 20 MiB")));
    }
}

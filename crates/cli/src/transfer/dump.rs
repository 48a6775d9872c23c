//! Parses a *dump*, the JSON that `consul kv export`, Consul's HTTP API or `etcdctl get -w json` prints.
//!
//! A dump is one document of any size. Serde cannot pause inside a document, so a thread parses it and passes the
//! records on in batches. It stays at most one batch ahead.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, BufReader, Read};
use std::iter::Flatten;
use std::sync::mpsc::{IntoIter, SyncSender, sync_channel};

use base64::Engine;
use base64::engine::general_purpose::{GeneralPurpose, PAD};
use serde::de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use serde_json::error::Category;

use super::input::SUPPORTED_FORMATS;

/// The limit on the JSON of one record. In base64, it holds a little less than the largest possible value.
const RECORD_BYTES_MAX: u64 = 20 << 20;
/// A batch ends with the record that brings its JSON to this size.
const BATCH_BYTES: u64 = 64 << 10;
/// Serde's messages quote the input, which may be long.
const MESSAGE_CHARS_MAX: usize = 200;
const BATCH_HINT: &str = "it has operations for `mangrove batch`";
/// Like Go's decoder, this one ignores the unused bits of the last character.
const BASE64: GeneralPurpose =
    GeneralPurpose::new(&base64::alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));

/// A property of a key that Mangrove cannot keep. The serialized names are a stable interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Loss {
    Flags,
    Lease,
    Session,
    Namespace,
    Partition,
}

pub(super) struct Record {
    pub(super) key: Vec<u8>,
    pub(super) value: Vec<u8>,
    pub(super) losses: BTreeSet<Loss>,
    /// Whether the file has no value for the key. That stands for an empty one, but a mere list of keys looks the same.
    pub(super) may_lack_value: bool,
}

pub(super) enum DumpItem {
    /// A record, and the number of bytes that have been read.
    Record(Record, u64),
    /// The dump is *partial* if etcd had more keys than `--limit` allowed.
    End { is_partial: bool },
}

type Batch = Vec<Result<DumpItem, String>>;
pub(super) type DumpItems = Flatten<IntoIter<Batch>>;

/// Starts parsing. The last item is [`DumpItem::End`] or an error, which can follow the file's name.
pub(super) fn parse_in_background(input: Box<dyn Read + Send>) -> io::Result<DumpItems> {
    let (sender, receiver) = sync_channel(0);
    std::thread::Builder::new().spawn(move || {
        let parser = Parser {
            sender,
            batch: RefCell::default(),
            batch_start: Cell::new(0),
            offset: Cell::new(0),
            record_start: Cell::new(0),
        };
        let mut json = serde_json::Deserializer::from_reader(BufReader::new(LimitedReader(input, &parser)));
        let result = json.deserialize_any(&parser).map_err(describe_error);
        let trailing_text =
            |_| "continues after its first JSON document: import one output at a time".to_owned();
        let check_end = |end| match json.end() {
            Err(error) if error.is_io() => Err(describe_error(error)),
            result => result.map(|()| end).map_err(trailing_text),
        };
        let mut batch = parser.batch.take();
        batch.push(result.and_then(check_end));
        let _ = parser.sender.send(batch);
    })?;
    Ok(receiver.into_iter().flatten())
}

fn describe_error(error: serde_json::Error) -> String {
    let message: String = error.to_string().chars().take(MESSAGE_CHARS_MAX).collect();
    match error.classify() {
        Category::Io => format!("cannot be read: {}", std::io::Error::from(error)),
        Category::Eof => format!("is cut short: {message}"),
        Category::Syntax | Category::Data => format!("is not {SUPPORTED_FORMATS}: {message}"),
    }
}

/// A record of Consul or etcd. As for Go's JSON decoder, which both use, the case of a name does not matter, null stands for a
/// missing field, the last of several equal names counts, and unknown fields are ignored.
#[derive(Default)]
struct Fields {
    key: Option<String>,
    value: Option<Vec<u8>>,
    losses: BTreeSet<Loss>,
}

impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        json.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Fields {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object with a key")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<Self, A::Error> {
        while let Some(name) = fields.next_key::<String>()? {
            match name.to_ascii_lowercase().as_str() {
                "key" => self.key = fields.next_value()?,
                "value" => self.value = fields.next_value::<Option<Base64>>()?.map(|value| value.0),
                "flags" => self.note(Loss::Flags, &fields.next_value()?),
                "lease" => self.note(Loss::Lease, &fields.next_value()?),
                "session" => self.note(Loss::Session, &fields.next_value()?),
                "namespace" => self.note(Loss::Namespace, &fields.next_value()?),
                "partition" => self.note(Loss::Partition, &fields.next_value()?),
                "op" => {
                    // The value of an operation is text, which may also be valid base64.
                    if matches!(fields.next_value::<Value>()?.as_str(), Some("get" | "put" | "delete")) {
                        return Err(A::Error::custom(BATCH_HINT));
                    }
                }
                _ => _ = fields.next_value::<IgnoredAny>()?,
            }
        }
        Ok(self)
    }
}

impl Fields {
    /// Notes a loss unless the field has its default. etcd's HTTP API writes numbers as strings.
    fn note(&mut self, loss: Loss, field: &Value) {
        if field.is_null() || *field == 0 || matches!(field.as_str(), Some("" | "0" | "default")) {
            self.losses.remove(&loss);
        } else {
            self.losses.insert(loss);
        }
    }

    fn into_consul_record<E: Error>(self) -> Result<Record, E> {
        Ok(Record {
            key: self.key.ok_or_else(|| E::missing_field("key"))?.into_bytes(),
            may_lack_value: self.value.is_none(),
            value: self.value.unwrap_or_default(),
            losses: self.losses,
        })
    }

    fn into_etcd_record<E: Error>(self) -> Result<Record, E> {
        let value = self.value.unwrap_or_default();
        Ok(Record {
            key: Base64Visitor.visit_str::<E>(&self.key.ok_or_else(|| E::missing_field("key"))?)?,
            may_lack_value: value.is_empty(),
            value,
            losses: self.losses,
        })
    }
}

#[derive(Deserialize)]
struct Base64(#[serde(deserialize_with = "decode_base64")] Vec<u8>);

fn decode_base64<'de, D: Deserializer<'de>>(json: D) -> Result<Vec<u8>, D::Error> {
    json.deserialize_str(Base64Visitor)
}

/// Decodes a string, without a copy of the string.
struct Base64Visitor;

impl Visitor<'_> for Base64Visitor {
    type Value = Vec<u8>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a string")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Vec<u8>, E> {
        // The program `base64` wraps its lines, which Consul accepts.
        let decode_wrapped = |_| BASE64.decode(text.replace(['\r', '\n'], ""));
        BASE64.decode(text).or_else(decode_wrapped).map_err(|_| E::custom("invalid base64"))
    }
}

struct Parser {
    sender: SyncSender<Batch>,
    batch: RefCell<Batch>,
    /// The value of `offset` at the end of the previous batch.
    batch_start: Cell<u64>,
    offset: Cell<u64>,
    /// The value of `offset` at the end of the previous record.
    record_start: Cell<u64>,
}

impl Parser {
    fn emit<E: Error>(&self, record: Record) -> Result<(), E> {
        let offset = self.offset.get();
        self.record_start.set(offset);
        self.batch.borrow_mut().push(Ok(DumpItem::Record(record, offset)));
        if offset - self.batch_start.get() < BATCH_BYTES {
            return Ok(());
        }
        self.batch_start.set(offset);
        self.sender.send(self.batch.take()).map_err(E::custom)
    }
}

/// Consul writes an array of records, and etcdctl an object that has them in `kvs`.
impl<'de> Visitor<'de> for &Parser {
    type Value = DumpItem;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an array or an object")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut records: A) -> Result<DumpItem, A::Error> {
        while let Some(record) = records.next_element::<Fields>()? {
            self.emit::<A::Error>(record.into_consul_record::<A::Error>()?)?;
        }
        Ok(DumpItem::End { is_partial: false })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<DumpItem, A::Error> {
        let (mut is_from_etcd, mut is_partial) = (false, false);
        while let Some(name) = fields.next_key::<String>()? {
            let name = name.to_ascii_lowercase();
            is_from_etcd |= name == "header" || name == "kvs";
            match name.as_str() {
                "kvs" => fields.next_value_seed(EtcdRecords(self))?,
                "more" => is_partial = fields.next_value::<Option<bool>>()?.unwrap_or(false),
                "op" | "operations" => return Err(A::Error::custom(BATCH_HINT)),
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
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for EtcdRecords<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an array")
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut records: A) -> Result<(), A::Error> {
        while let Some(record) = records.next_element::<Fields>()? {
            self.0.emit::<A::Error>(record.into_etcd_record::<A::Error>()?)?;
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
        let mut items =
            parse_in_background(Box::new(&br#"{"kvs": [{"key": "YQ==", "lease": 0}]} {"kvs": []}"#[..]))
                .unwrap();
        assert!(matches!(items.next().unwrap(), Ok(DumpItem::Record(record, _)) if record.losses.is_empty()));
        assert!(matches!(items.next().unwrap(), Err(reason) if reason.contains("one output at a time")));
    }

    #[test]
    fn yields_records_before_the_end_and_stops_in_an_endless_one() {
        let start = br#"{"kvs": [{"key": "YQ=="}, {"key": ""#;
        let mut items = parse_in_background(Box::new(start.chain(io::repeat(b'A')))).unwrap();
        assert!(matches!(items.next().unwrap(), Ok(DumpItem::Record(record, _)) if record.key == b"a"));
        assert!(matches!(items.next().unwrap(), Err(reason) if reason.contains("longer than 20 MiB")));
    }
}

//! The commands for hashes and sets.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use model::{Action, Condition, Contents, KEY_BYTES_MAX, Key, Operation, Outcome, ValueType};

use super::arguments::{Arguments, ScanOptions};
use super::{Command, Translated, on_key, read, reply_with_number, scan_reply};
use crate::error::CommandError;
use crate::reply::Reply;

type Fields = BTreeMap<Bytes, Bytes>;

/// Reads a hash. A missing key is an empty hash.
fn read_hash(key: Key, to_reply: impl Fn(&Fields) -> Reply + Send + Sync + 'static) -> Translated {
    on_key(key, read(ValueType::Hash), move |outcome| match contents(outcome) {
        Some(Contents::Hash(fields)) => to_reply(&fields),
        _ => to_reply(&Fields::new()),
    })
}

/// Reads a set. A missing key is an empty set.
fn read_set(key: Key, to_reply: impl Fn(&BTreeSet<Bytes>) -> Reply + Send + Sync + 'static) -> Translated {
    on_key(key, read(ValueType::Set), move |outcome| match contents(outcome) {
        Some(Contents::Set(elements)) => to_reply(&elements),
        _ => to_reply(&BTreeSet::new()),
    })
}

fn contents(outcome: Outcome) -> Option<Contents> {
    outcome.previous.map(|value| value.contents)
}

fn to_bulks<'a>(items: impl IntoIterator<Item = &'a Bytes>) -> Vec<Reply> {
    items.into_iter().cloned().map(Reply::Bulk).collect()
}

/// Names have the same limit as over HTTP. It also bounds the time to match them against a pattern.
fn check_name(name: &Bytes) -> Result<(), CommandError> {
    if name.len() > KEY_BYTES_MAX {
        return Err(CommandError::refused(format!(
            "a field name or an element may have at most {KEY_BYTES_MAX} bytes"
        )));
    }
    Ok(())
}

fn set_fields(fields: Vec<(Bytes, Bytes)>) -> Result<Action, CommandError> {
    fields.iter().try_for_each(|(name, _)| check_name(name))?;
    Ok(Action::SetFields(fields))
}

pub(super) fn hset(mut arguments: Arguments) -> Translated {
    on_key(arguments.key()?, set_fields(arguments.pairs()?)?, reply_with_number)
}

pub(super) fn hmset(mut arguments: Arguments) -> Translated {
    on_key(arguments.key()?, set_fields(arguments.pairs()?)?, |_| Reply::OK)
}

pub(super) fn hsetnx(mut arguments: Arguments) -> Translated {
    let (key, name, value) = (arguments.key()?, arguments.bytes()?, arguments.bytes()?);
    let condition = Condition::FieldAbsent(name.clone());
    on_key(
        key,
        Operation { condition, ..set_fields(vec![(name, value)])?.into() }.decided(),
        reply_with_number,
    )
}

pub(super) fn hdel(mut arguments: Arguments) -> Translated {
    on_key(arguments.key()?, Action::RemoveFields(arguments.rest()), reply_with_number)
}

pub(super) fn hget(mut arguments: Arguments) -> Translated {
    let (key, name) = (arguments.key()?, arguments.bytes()?);
    read_hash(key, move |fields| fields.get(&name).cloned().into())
}

pub(super) fn hmget(mut arguments: Arguments) -> Translated {
    let (key, names) = (arguments.key()?, arguments.rest());
    read_hash(key, move |fields| {
        Reply::Array(names.iter().map(|name| fields.get(name).cloned().into()).collect())
    })
}

pub(super) fn hexists(mut arguments: Arguments) -> Translated {
    let (key, name) = (arguments.key()?, arguments.bytes()?);
    read_hash(key, move |fields| Reply::Integer(fields.contains_key(&name).into()))
}

pub(super) fn hgetall(mut arguments: Arguments) -> Translated {
    read_hash(arguments.key()?, |fields| Reply::Map(to_bulks(fields.iter().flat_map(<[&Bytes; 2]>::from))))
}

pub(super) fn hkeys(mut arguments: Arguments) -> Translated {
    read_hash(arguments.key()?, |fields| Reply::Array(to_bulks(fields.keys())))
}

pub(super) fn hvals(mut arguments: Arguments) -> Translated {
    read_hash(arguments.key()?, |fields| Reply::Array(to_bulks(fields.values())))
}

pub(super) fn hlen(mut arguments: Arguments) -> Translated {
    read_hash(arguments.key()?, |fields| Reply::count(fields.len()))
}

pub(super) fn sadd(mut arguments: Arguments) -> Translated {
    let (key, names) = (arguments.key()?, arguments.rest());
    names.iter().try_for_each(check_name)?;
    on_key(key, Action::AddElements(names), reply_with_number)
}

pub(super) fn srem(mut arguments: Arguments) -> Translated {
    on_key(arguments.key()?, Action::RemoveElements(arguments.rest()), reply_with_number)
}

pub(super) fn smembers(mut arguments: Arguments) -> Translated {
    read_set(arguments.key()?, |elements| Reply::Set(to_bulks(elements)))
}

pub(super) fn sismember(mut arguments: Arguments) -> Translated {
    let (key, name) = (arguments.key()?, arguments.bytes()?);
    read_set(key, move |elements| Reply::Integer(elements.contains(&name).into()))
}

pub(super) fn scard(mut arguments: Arguments) -> Translated {
    read_set(arguments.key()?, |elements| Reply::count(elements.len()))
}

/// Reads the arguments of `HSCAN` or `SSCAN`. Both return all matches at once, whatever the cursor is.
fn parse_scan(mut arguments: Arguments) -> Result<(Key, ScanOptions), CommandError> {
    let (key, _) = (arguments.key()?, arguments.cursor()?);
    Ok((key, arguments.scan_options()?))
}

pub(super) fn hscan(arguments: Arguments) -> Translated {
    let (key, ScanOptions { pattern, .. }) = parse_scan(arguments)?;
    read_hash(key, move |fields| {
        let matches = fields.iter().filter(|(name, _)| pattern.matches(name));
        scan_reply(0, to_bulks(matches.flat_map(<[&Bytes; 2]>::from)))
    })
}

pub(super) fn sscan(arguments: Arguments) -> Translated {
    let (key, ScanOptions { pattern, .. }) = parse_scan(arguments)?;
    read_set(key, move |elements| {
        scan_reply(0, to_bulks(elements.iter().filter(|name| pattern.matches(name))))
    })
}

/// No key is a sorted set, so the scan is empty. After an error here, phpredis 5 would match replies to the wrong commands.
pub(super) fn zscan(arguments: Arguments) -> Translated {
    parse_scan(arguments).map(|_| Command::Reply(scan_reply(0, Vec::new())))
}

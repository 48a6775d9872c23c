//! The commands for keys of any type.

use std::time::Duration;

use model::{Action, Condition, Contents, Operation, Outcome};
use service::Step;

use super::arguments::{Arguments, ExpiryUnit, ScanOptions, to_integer};
use super::{
    AtomicCommand, Command, DataCommand, KeyCommand, KeyFilter, RangeCommand, Translated, check_existence,
    on_each_key, on_key, on_range, reply_with_number,
};
use crate::database::Database;
use crate::error::CommandError;
use crate::pattern::Pattern;
use crate::reply::Reply;

/// Applies `operation` to each key, and counts the keys that existed.
fn count_existing(arguments: Arguments, operation: &Operation) -> Translated {
    let commands =
        arguments.keys()?.into_iter().map(|key| KeyCommand::new(key, operation.clone(), reply_with_number));
    on_each_key(commands.collect(), |replies| {
        Reply::count(replies.iter().filter(|reply| **reply == Reply::Integer(1)).count())
    })
}

pub(super) fn del(arguments: Arguments) -> Translated {
    count_existing(arguments, &Action::Delete.into())
}

pub(super) fn exists(arguments: Arguments) -> Translated {
    count_existing(arguments, &check_existence())
}

pub(super) fn type_name(mut arguments: Arguments) -> Translated {
    on_key(arguments.key()?, Action::Read, |outcome| {
        Reply::Status(outcome.previous.map_or("none", |value| value.contents.value_type().name()))
    })
}

/// Replies with the size of the key and its value, without the overhead of the store.
pub(super) fn memory_usage(mut arguments: Arguments) -> Translated {
    let (_, key) = (arguments.keyword(), arguments.key()?);
    if let Some(option) = arguments.keyword()
        && (option != "SAMPLES" || arguments.integer()? < 0)
    {
        return Err(CommandError::syntax());
    }
    let key_bytes = key.as_bytes().len();
    on_key(key, Action::Read, move |outcome| {
        let value_bytes = outcome.previous.map(|value| match value.contents {
            Contents::Plain { bytes, .. } => bytes.len(),
            Contents::Counter(number) => number.to_string().len(),
            Contents::Hash(fields) => fields.iter().map(|(name, value)| name.len() + value.len()).sum(),
            Contents::Set(elements) => elements.iter().map(|element| element.len()).sum(),
        });
        value_bytes.map_or(Reply::Null, |bytes| Reply::count(key_bytes + bytes))
    })
}

pub(super) fn expire(mut arguments: Arguments, unit: ExpiryUnit) -> Translated {
    let (key, amount) = (arguments.key()?, arguments.bytes()?);
    let [mut nx, mut xx, mut gt, mut lt] = [false; 4];
    while let Some(keyword) = arguments.keyword() {
        match keyword.as_str() {
            "NX" => nx = true,
            "XX" => xx = true,
            "GT" => gt = true,
            "LT" => lt = true,
            _ => return Err(CommandError::new(format!("Unsupported option {keyword}"))),
        }
    }
    if nx && (xx || gt || lt) {
        return Err(CommandError::new("NX and XX, GT or LT options at the same time are not compatible"));
    }
    if gt && lt {
        return Err(CommandError::new("GT and LT options at the same time are not compatible"));
    }
    let ttl = arguments.time_until(to_integer(&amount)?, unit)?;
    let conditions = [
        (nx, Condition::WithoutTtl),
        (xx, Condition::WithTtl),
        (gt, Condition::ExpiresSooner(ttl)),
        (lt, Condition::ExpiresLater(ttl)),
    ];
    let condition = Condition::All(
        conditions.into_iter().filter_map(|(is_given, condition)| is_given.then_some(condition)).collect(),
    );
    let action = if ttl.is_zero() { Action::Delete } else { Action::UpdateTtl(Some(ttl)) };
    on_key(key, Operation { condition, ..action.into() }, reply_with_number)
}

pub(super) fn persist(mut arguments: Arguments) -> Translated {
    on_key(
        arguments.key()?,
        Operation { condition: Condition::WithTtl, ..Action::UpdateTtl(None).into() },
        reply_with_number,
    )
}

/// Replies with the remaining time, rounded to the nearest `unit`.
pub(super) fn ttl(mut arguments: Arguments, unit: Duration) -> Translated {
    on_key(arguments.key()?, check_existence(), move |outcome| {
        Reply::Integer(match outcome.previous_ttl {
            Some(ttl) => i64::try_from((ttl + unit / 2).as_millis() / unit.as_millis()).unwrap_or(i64::MAX),
            None if outcome.number == 1 => -1,
            None => -2,
        })
    })
}

pub(super) fn rename(mut arguments: Arguments) -> Translated {
    let step = Step::Rename { from: arguments.key()?, to: arguments.key()? };
    let to_reply = |outcome: Outcome| match outcome.number {
        0 => Reply::Error(CommandError::new("no such key")),
        _ => Reply::OK,
    };
    Ok(Command::Data(DataCommand::Atomic(AtomicCommand::single(step, Box::new(to_reply)))))
}

pub(super) fn keys(mut arguments: Arguments) -> Translated {
    let pattern = Pattern::parse(&arguments.bytes()?)?;
    on_range(RangeCommand::Keys(KeyFilter::new(&arguments.database, pattern)))
}

pub(super) fn scan(mut arguments: Arguments) -> Translated {
    let (database, cursor) = (arguments.database.clone(), arguments.cursor()?);
    let ScanOptions { pattern, type_name, count } = arguments.scan_options()?;
    on_range(RangeCommand::Scan { cursor, filter: KeyFilter::new(&database, pattern), type_name, count })
}

pub(super) fn dbsize(arguments: Arguments) -> Translated {
    on_range(RangeCommand::Count(arguments.database))
}

fn flush(databases: Vec<Database>, mut arguments: Arguments) -> Translated {
    match (arguments.keyword().as_deref(), arguments.remaining.len()) {
        (None | Some("SYNC" | "ASYNC"), 0) => on_range(RangeCommand::Flush(databases)),
        _ => Err(CommandError::syntax()),
    }
}

pub(super) fn flushdb(arguments: Arguments) -> Translated {
    flush(vec![arguments.database.clone()], arguments)
}

pub(super) fn flushall(arguments: Arguments) -> Translated {
    flush(arguments.database.all().collect(), arguments)
}

//! The commands for strings and counters.

use std::time::Duration;

use bytes::Bytes;
use model::{Action, Condition, Contents, NewTtl, Operation, Outcome, ValueType};

use super::arguments::{Arguments, ExpiryUnit};
use super::{KeyCommand, Translated, on_each_key, on_key, read, reply_with_number};
use crate::error::CommandError;
use crate::reply::Reply;

/// Returns the previous value if it was a string. A counter is a decimal string.
pub(super) fn previous_string(outcome: Outcome) -> Option<Bytes> {
    match outcome.previous?.contents {
        Contents::Plain { bytes, .. } => Some(bytes),
        Contents::Counter(number) => Some(number.to_string().into()),
        Contents::Hash(_) | Contents::Set(_) => None,
    }
}

fn reply_with_previous(outcome: Outcome) -> Reply {
    previous_string(outcome).into()
}

pub(super) fn replace(value: Bytes, ttl: NewTtl) -> Action {
    Action::Replace { contents: Contents::plain(value), ttl }
}

pub(super) fn get(mut arguments: Arguments) -> Translated {
    on_key(arguments.key()?, read(ValueType::String), reply_with_previous)
}

pub(super) fn strlen(mut arguments: Arguments) -> Translated {
    on_key(arguments.key()?, read(ValueType::String), |outcome| {
        Reply::count(previous_string(outcome).unwrap_or_default().len())
    })
}

pub(super) fn mget(arguments: Arguments) -> Translated {
    let commands =
        arguments.keys()?.into_iter().map(|key| KeyCommand::new(key, Action::Read, reply_with_previous));
    on_each_key(commands.collect(), Reply::Array)
}

pub(super) fn getdel(mut arguments: Arguments) -> Translated {
    on_key(
        arguments.key()?,
        Operation { action: Action::Delete, ..read(ValueType::String) }.decided(),
        reply_with_previous,
    )
}

pub(super) fn getset(mut arguments: Arguments) -> Translated {
    let key = arguments.key()?;
    let action = replace(arguments.bytes()?, NewTtl::None);
    on_key(key, Operation { action, ..read(ValueType::String) }.decided(), reply_with_previous)
}

/// An option of `SET` or `GETEX` that concerns the TTL.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TtlOption {
    Keep,
    Persist,
    Expire(ExpiryUnit),
}

#[derive(Default)]
struct StringOptions {
    /// `true` for `XX`, and `false` for `NX`.
    must_exist: Option<bool>,
    returns_previous: bool,
    ttl: Option<TtlOption>,
    /// The argument of [`TtlOption::Expire`].
    expiry: Bytes,
}

impl StringOptions {
    /// Reads the options of `SET` or `GETEX`. An option may be repeated, but must not contradict another.
    fn parse(arguments: &mut Arguments) -> Result<Self, CommandError> {
        let (mut options, is_set) = (Self::default(), arguments.command == "set");
        while let Some(keyword) = arguments.keyword() {
            let ttl = match keyword.as_str() {
                "NX" | "XX" if is_set => {
                    set_once(&mut options.must_exist, keyword == "XX")?;
                    continue;
                }
                "GET" if is_set => {
                    options.returns_previous = true;
                    continue;
                }
                "KEEPTTL" if is_set => TtlOption::Keep,
                "PERSIST" if !is_set => TtlOption::Persist,
                "EX" => TtlOption::Expire(ExpiryUnit::Seconds),
                "PX" => TtlOption::Expire(ExpiryUnit::Millis),
                "EXAT" => TtlOption::Expire(ExpiryUnit::UnixSeconds),
                "PXAT" => TtlOption::Expire(ExpiryUnit::UnixMillis),
                _ => return Err(CommandError::syntax()),
            };
            set_once(&mut options.ttl, ttl)?;
            if let TtlOption::Expire(_) = ttl {
                options.expiry = arguments.bytes()?;
            }
        }
        Ok(options)
    }
}

fn set_once<T: Copy + PartialEq>(option: &mut Option<T>, value: T) -> Result<(), CommandError> {
    if *option.get_or_insert(value) == value { Ok(()) } else { Err(CommandError::syntax()) }
}

pub(super) fn set(mut arguments: Arguments) -> Translated {
    let (key, value) = (arguments.key()?, arguments.bytes()?);
    let StringOptions { must_exist, returns_previous, ttl, expiry } = StringOptions::parse(&mut arguments)?;
    let ttl = match ttl {
        Some(TtlOption::Expire(unit)) => NewTtl::After(arguments.time_until_positive(&expiry, unit)?),
        Some(TtlOption::Keep) => NewTtl::Keep,
        Some(TtlOption::Persist) | None => NewTtl::None,
    };
    let condition =
        must_exist.map_or(
            Condition::Always,
            |must_exist| if must_exist { Condition::Present } else { Condition::Absent },
        );
    // A value that has already expired only deletes the previous one.
    let has_expired = ttl == NewTtl::After(Duration::ZERO);
    let action = if has_expired { Action::Delete } else { replace(value, ttl) };
    let operation =
        Operation { condition, is_decided: must_exist.is_some() || returns_previous, ..action.into() };
    if returns_previous {
        let operation = Operation { returns_previous, required_type: Some(ValueType::String), ..operation };
        return on_key(key, operation, reply_with_previous);
    }
    if has_expired && must_exist == Some(false) {
        // Nothing is deleted in either case, so only the previous value tells whether the condition held.
        let operation = Operation { returns_previous: true, ..operation };
        return on_key(key, operation, |outcome| outcome.previous.map_or(Reply::OK, |_| Reply::Null));
    }
    on_key(
        key,
        operation,
        move |outcome| {
            if must_exist.is_none() || outcome.number == 1 { Reply::OK } else { Reply::Null }
        },
    )
}

pub(super) fn setex(mut arguments: Arguments, unit: ExpiryUnit) -> Translated {
    let (key, expiry, value) = (arguments.key()?, arguments.bytes()?, arguments.bytes()?);
    on_key(key, replace(value, NewTtl::After(arguments.time_until_positive(&expiry, unit)?)), |_| Reply::OK)
}

pub(super) fn setnx(mut arguments: Arguments) -> Translated {
    let (key, value) = (arguments.key()?, arguments.bytes()?);
    on_key(
        key,
        Operation { condition: Condition::Absent, ..replace(value, NewTtl::None).into() }.decided(),
        reply_with_number,
    )
}

pub(super) fn mset(arguments: Arguments) -> Translated {
    let database = arguments.database.clone();
    let to_command =
        |(name, value)| Ok(KeyCommand::new(database.key(name)?, replace(value, NewTtl::None), |_| Reply::OK));
    on_each_key(arguments.pairs()?.into_iter().map(to_command).collect::<Result<_, CommandError>>()?, |_| {
        Reply::OK
    })
}

pub(super) fn getex(mut arguments: Arguments) -> Translated {
    let (key, options) = (arguments.key()?, StringOptions::parse(&mut arguments)?);
    let (action, condition) = match options.ttl {
        Some(TtlOption::Expire(unit)) => match arguments.time_until_positive(&options.expiry, unit)? {
            Duration::ZERO => (Action::Delete, Condition::Always),
            ttl => (Action::UpdateTtl(Some(ttl)), Condition::Always),
        },
        Some(TtlOption::Persist) => (Action::UpdateTtl(None), Condition::WithTtl),
        Some(TtlOption::Keep) | None => (Action::Read, Condition::Always),
    };
    on_key(key, Operation { action, condition, ..read(ValueType::String) }, reply_with_previous)
}

/// Adds `sign` times the amount in the arguments, or times 1 if there is none.
pub(super) fn increment(mut arguments: Arguments, sign: i64) -> Translated {
    let key = arguments.key()?;
    let amount = if arguments.remaining.len() == 0 { 1 } else { arguments.integer()? };
    let by = amount.checked_mul(sign).ok_or_else(|| CommandError::new("decrement would overflow"))?;
    on_key(key, decided_increment(by), reply_with_number)
}

/// Returns the operation of `INCRBY`. Programs use its reply as a unique number, so a majority decides it.
pub(super) fn decided_increment(by: i64) -> Operation {
    Operation::from(Action::Increment { by, initial_ttl: None }).decided()
}

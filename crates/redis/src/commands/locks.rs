//! The scripts of lock libraries. A lock is a key whose value names its owner. `SET` with `NX` takes it, and each of these
//! scripts changes the key only if it still has the caller's value.

use std::time::Duration;

use model::{Action, Condition, Key, NewTtl, Operation, ValueType};

use super::arguments::{Arguments, ExpiryUnit};
use super::strings::{previous_string, replace};
use super::{Combine, KeyCommand, Translated, on_each_key, on_key, read, reply_with_number};
use crate::error::CommandError;
use crate::reply::Reply;

/// What a script of redis-py does if the new TTL is not positive. Its releases differ in this.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PastExpiry {
    Deletes,
    IsIgnored,
}

/// Each script starts with `GET`, which fails for a hash or a set.
fn decide(condition: Condition, action: Action) -> Operation {
    Operation { condition, required_type: Some(ValueType::String), ..action.into() }.decided()
}

fn set_ttl(ttl: Duration, past_expiry: PastExpiry) -> Action {
    match (ttl, past_expiry) {
        (Duration::ZERO, PastExpiry::Deletes) => Action::Delete,
        // Unlike a read, this waits for the majority's decision, and its outcome depends on the condition.
        (Duration::ZERO, PastExpiry::IsIgnored) => Action::ExtendTtl { by_ms: 0, may_delete: false },
        _ => Action::UpdateTtl(Some(ttl)),
    }
}

/// Takes the owner.
pub(super) fn release(key: Key, mut arguments: Arguments) -> Translated {
    on_key(key, decide(Condition::Equals(arguments.bytes()?), Action::Delete), reply_with_number)
}

/// Like [`release`], but replies with -1 if there is no lock.
pub(super) fn release_unless_expired(key: Key, mut arguments: Arguments) -> Translated {
    let operation = decide(Condition::Equals(arguments.bytes()?), Action::Delete);
    on_key(key, Operation { returns_previous: true, ..operation }, |outcome| {
        Reply::Integer(outcome.previous.map_or(-1, |_| outcome.number))
    })
}

/// Like [`release`], but replies with an error code, which is 1 for another owner.
pub(super) fn release_with_code(key: Key, mut arguments: Arguments) -> Translated {
    let operation = decide(Condition::Equals(arguments.bytes()?), Action::Delete);
    on_key(key, operation, |outcome| Reply::Integer(1 - outcome.number))
}

/// Takes the owner, and the new TTL in seconds. Replies with an error code: 1 for another owner, and 2 for a lock without a TTL.
pub(super) fn refresh_with_code(key: Key, mut arguments: Arguments) -> Translated {
    let (owner, seconds) = (arguments.bytes()?, arguments.integer()?);
    let action = set_ttl(arguments.time_until(seconds, ExpiryUnit::Seconds)?, PastExpiry::Deletes);
    let operation =
        decide(Condition::All(vec![Condition::Equals(owner.clone()), Condition::WithTtl]), action);
    on_key(key, Operation { returns_previous: true, ..operation }, move |outcome| {
        Reply::Integer(match outcome.number {
            1 => 0,
            _ if previous_string(outcome).as_ref() == Some(&owner) => 2,
            _ => 1,
        })
    })
}

/// Takes the owner, and the new TTL in milliseconds. It takes a lock that is free, and replies with 0 for another owner.
pub(super) fn reacquire_or_take(key: Key, arguments: Arguments) -> Translated {
    set_ttl_or_take(key, arguments, |replies| Reply::Integer(replies.contains(&Reply::Integer(1)).into()))
}

/// Like [`reacquire_or_take`], but replies with -1 for another owner.
pub(super) fn reacquire_or_conflict(key: Key, arguments: Arguments) -> Translated {
    set_ttl_or_take(key, arguments, |replies| {
        Reply::Integer(if replies.contains(&Reply::Integer(1)) { 1 } else { -1 })
    })
}

/// Both operations have the same key, so they form one decision.
fn set_ttl_or_take(key: Key, mut arguments: Arguments, combine: Combine) -> Translated {
    let (owner, millis) = (arguments.bytes()?, arguments.bytes()?);
    let ttl = arguments.time_until_positive(&millis, ExpiryUnit::Millis)?;
    let operations = [
        decide(Condition::Equals(owner.clone()), Action::UpdateTtl(Some(ttl))),
        decide(Condition::Absent, replace(owner, NewTtl::After(ttl))),
    ];
    on_each_key(
        operations.map(|operation| KeyCommand::new(key.clone(), operation, reply_with_number)).into(),
        combine,
    )
}

/// Takes the owner, and replies with the lock's TTL in milliseconds. The other parameters are the replies for another owner,
/// and for a lock without a TTL.
pub(super) fn remaining_time(key: Key, mut arguments: Arguments, not_held: i64, no_ttl: i64) -> Translated {
    let owner = arguments.bytes()?;
    on_key(key, read(ValueType::String), move |outcome| {
        let millis =
            outcome.previous_ttl.map_or(no_ttl, |ttl| ttl.as_millis().try_into().unwrap_or(i64::MAX));
        Reply::Integer(if previous_string(outcome).as_ref() == Some(&owner) { millis } else { not_held })
    })
}

/// Takes the owner, milliseconds, and `0` if they add to the TTL instead of replacing it. A lock without a TTL is refused.
pub(super) fn extend(key: Key, mut arguments: Arguments, past_expiry: PastExpiry) -> Translated {
    let (owner, millis) = (arguments.bytes()?, arguments.integer()?);
    let action = if arguments.bytes()? == "0" {
        Action::ExtendTtl { by_ms: millis, may_delete: past_expiry == PastExpiry::Deletes }
    } else {
        set_ttl(arguments.time_until(millis, ExpiryUnit::Millis)?, past_expiry)
    };
    let condition = Condition::All(vec![Condition::Equals(owner), Condition::WithTtl]);
    on_key(key, decide(condition, action), reply_with_number)
}

/// Takes the owner, and the new TTL in milliseconds.
pub(super) fn reacquire(key: Key, mut arguments: Arguments, past_expiry: PastExpiry) -> Translated {
    let (owner, millis) = (arguments.bytes()?, arguments.integer()?);
    let action = set_ttl(arguments.time_until(millis, ExpiryUnit::Millis)?, past_expiry);
    on_key(key, decide(Condition::Equals(owner), action), reply_with_number)
}

/// Takes the owner, and the new TTL in seconds. A number that is not positive removes the TTL.
pub(super) fn refresh(key: Key, mut arguments: Arguments) -> Translated {
    let (owner, seconds) = (arguments.bytes()?, arguments.integer()?);
    let ttl = if seconds > 0 { Some(arguments.time_until(seconds, ExpiryUnit::Seconds)?) } else { None };
    on_key(key, decide(Condition::Equals(owner), Action::UpdateTtl(ttl)), reply_with_number)
}

/// Takes the new value, the expected one, and optionally `EX` or `PX` with its number.
pub(super) fn compare_and_set(key: Key, mut arguments: Arguments) -> Translated {
    let (value, expected) = (arguments.bytes()?, arguments.bytes()?);
    let ttl = parse_ttl(arguments)?;
    on_key(key, decide(Condition::Equals(expected), replace(value, ttl)), |outcome| {
        if outcome.number == 1 { Reply::OK } else { Reply::Integer(0) }
    })
}

fn parse_ttl(mut arguments: Arguments) -> Result<NewTtl, CommandError> {
    let unit = match arguments.keyword().as_deref() {
        None => return Ok(NewTtl::None),
        Some("EX") => ExpiryUnit::Seconds,
        Some("PX") => ExpiryUnit::Millis,
        Some(_) => return Err(CommandError::syntax()),
    };
    let amount = arguments.bytes()?;
    Ok(NewTtl::After(arguments.time_until_positive(&amount, unit)?))
}

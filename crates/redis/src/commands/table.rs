//! The table of all commands. Dispatch, arity checks, `COMMAND` and the metrics all use it.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;

use self::Flag::{NeverQueued, NoAuth, NoMulti, ReadOnly, SetsMode, WhileSubscribed, Write};
use super::SessionCommand::{Subscribe, Unsubscribe};
use super::arguments::Arguments;
use super::arguments::ExpiryUnit::{Millis, Seconds, UnixMillis, UnixSeconds};
use super::{
    Command, SessionCommand, Translated, collections, connection, keys, scripts, strings, unsupported,
};
use crate::database::Database;
use crate::error::CommandError;
use crate::notifications::SubscriptionKind::{Channel, Pattern};
use crate::reply::Reply;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flag {
    ReadOnly,
    Write,
    /// The command needs no access token.
    NoAuth,
    /// The command runs at once inside a transaction.
    NeverQueued,
    /// The command decides how later ones run, so a temporary failure never refuses it. The rest of a pipeline could
    /// otherwise run in the wrong database, or outside its transaction.
    SetsMode,
    /// The command is refused inside a transaction.
    NoMulti,
    /// A RESP2 connection may use the command while it has subscriptions.
    WhileSubscribed,
}

/// The positions of the first and the last key, and the step between keys. The position -1 is the last argument.
type KeyPositions = [i64; 3];

const NO_KEYS: KeyPositions = [0, 0, 0];
const ONE_KEY: KeyPositions = [1, 1, 1];
const TWO_KEYS: KeyPositions = [1, 2, 1];
const ALL_KEYS: KeyPositions = [1, -1, 1];
const PAIRS: KeyPositions = [1, -1, 2];

pub(crate) struct CommandSpec {
    pub name: &'static str,
    /// The number of arguments, including the name. A negative number is a minimum.
    arity: i64,
    flags: &'static [Flag],
    keys: KeyPositions,
    translate: fn(Arguments) -> Translated,
}

pub(crate) const COMMANDS: &[CommandSpec] = &[
    spec("ping", -1, &[WhileSubscribed], NO_KEYS, connection::ping),
    spec("echo", 2, &[], NO_KEYS, |mut arguments| Ok(Command::Reply(Reply::Bulk(arguments.bytes()?)))),
    spec("auth", -2, &[NoAuth], NO_KEYS, connection::auth),
    spec("hello", -1, &[NoAuth, NoMulti], NO_KEYS, connection::hello),
    spec("select", 2, &[SetsMode], NO_KEYS, connection::select),
    spec("quit", -1, &[NoAuth, NeverQueued, WhileSubscribed], NO_KEYS, |_| session(SessionCommand::Quit)),
    spec("client", -2, &[], NO_KEYS, connection::client),
    spec("command", -1, &[], NO_KEYS, connection::command),
    spec("info", -1, &[], NO_KEYS, |arguments| session(SessionCommand::Info(arguments.rest()))),
    spec("config", -2, &[], NO_KEYS, connection::config_get),
    spec("readonly", 1, &[], NO_KEYS, |_| Ok(Command::Reply(Reply::OK))),
    spec("readwrite", 1, &[], NO_KEYS, |_| Ok(Command::Reply(Reply::OK))),
    spec("memory", -2, &[ReadOnly], NO_KEYS, keys::memory_usage),
    spec("del", -2, &[Write], ALL_KEYS, keys::del),
    spec("unlink", -2, &[Write], ALL_KEYS, keys::del),
    spec("exists", -2, &[ReadOnly], ALL_KEYS, keys::exists),
    spec("type", 2, &[ReadOnly], ONE_KEY, keys::type_name),
    spec("expire", -3, &[Write], ONE_KEY, |arguments| keys::expire(arguments, Seconds)),
    spec("pexpire", -3, &[Write], ONE_KEY, |arguments| keys::expire(arguments, Millis)),
    spec("expireat", -3, &[Write], ONE_KEY, |arguments| keys::expire(arguments, UnixSeconds)),
    spec("pexpireat", -3, &[Write], ONE_KEY, |arguments| keys::expire(arguments, UnixMillis)),
    spec("ttl", 2, &[ReadOnly], ONE_KEY, |arguments| keys::ttl(arguments, Duration::from_secs(1))),
    spec("pttl", 2, &[ReadOnly], ONE_KEY, |arguments| keys::ttl(arguments, Duration::from_millis(1))),
    spec("persist", 2, &[Write], ONE_KEY, keys::persist),
    spec("rename", 3, &[Write], TWO_KEYS, keys::rename),
    spec("keys", 2, &[ReadOnly], NO_KEYS, keys::keys),
    spec("scan", -2, &[ReadOnly], NO_KEYS, keys::scan),
    spec("dbsize", 1, &[ReadOnly], NO_KEYS, keys::dbsize),
    spec("flushdb", -1, &[Write], NO_KEYS, keys::flushdb),
    spec("flushall", -1, &[Write], NO_KEYS, keys::flushall),
    spec("get", 2, &[ReadOnly], ONE_KEY, strings::get),
    spec("set", -3, &[Write], ONE_KEY, strings::set),
    spec("setex", 4, &[Write], ONE_KEY, |arguments| strings::setex(arguments, Seconds)),
    spec("psetex", 4, &[Write], ONE_KEY, |arguments| strings::setex(arguments, Millis)),
    spec("setnx", 3, &[Write], ONE_KEY, strings::setnx),
    spec("getex", -2, &[Write], ONE_KEY, strings::getex),
    spec("getdel", 2, &[Write], ONE_KEY, strings::getdel),
    spec("getset", 3, &[Write], ONE_KEY, strings::getset),
    spec("mget", -2, &[ReadOnly], ALL_KEYS, strings::mget),
    spec("mset", -3, &[Write], PAIRS, strings::mset),
    spec("strlen", 2, &[ReadOnly], ONE_KEY, strings::strlen),
    spec("incr", 2, &[Write], ONE_KEY, |arguments| strings::increment(arguments, 1)),
    spec("incrby", 3, &[Write], ONE_KEY, |arguments| strings::increment(arguments, 1)),
    spec("decr", 2, &[Write], ONE_KEY, |arguments| strings::increment(arguments, -1)),
    spec("decrby", 3, &[Write], ONE_KEY, |arguments| strings::increment(arguments, -1)),
    spec("hset", -4, &[Write], ONE_KEY, collections::hset),
    spec("hmset", -4, &[Write], ONE_KEY, collections::hmset),
    spec("hsetnx", 4, &[Write], ONE_KEY, collections::hsetnx),
    spec("hget", 3, &[ReadOnly], ONE_KEY, collections::hget),
    spec("hmget", -3, &[ReadOnly], ONE_KEY, collections::hmget),
    spec("hgetall", 2, &[ReadOnly], ONE_KEY, collections::hgetall),
    spec("hdel", -3, &[Write], ONE_KEY, collections::hdel),
    spec("hexists", 3, &[ReadOnly], ONE_KEY, collections::hexists),
    spec("hkeys", 2, &[ReadOnly], ONE_KEY, collections::hkeys),
    spec("hvals", 2, &[ReadOnly], ONE_KEY, collections::hvals),
    spec("hlen", 2, &[ReadOnly], ONE_KEY, collections::hlen),
    spec("hscan", -3, &[ReadOnly], ONE_KEY, collections::hscan),
    spec("sadd", -3, &[Write], ONE_KEY, collections::sadd),
    spec("srem", -3, &[Write], ONE_KEY, collections::srem),
    spec("smembers", 2, &[ReadOnly], ONE_KEY, collections::smembers),
    spec("sismember", 3, &[ReadOnly], ONE_KEY, collections::sismember),
    spec("scard", 2, &[ReadOnly], ONE_KEY, collections::scard),
    spec("sscan", -3, &[ReadOnly], ONE_KEY, collections::sscan),
    spec("zscan", -3, &[ReadOnly], ONE_KEY, collections::zscan),
    spec("eval", -3, &[Write], NO_KEYS, scripts::eval),
    spec("evalsha", -3, &[Write], NO_KEYS, scripts::evalsha),
    spec("script", -2, &[], NO_KEYS, scripts::script),
    spec("multi", 1, &[NoMulti, SetsMode], NO_KEYS, |_| session(SessionCommand::Multi)),
    spec("exec", 1, &[NeverQueued], NO_KEYS, |_| Ok(Command::Exec)),
    spec("discard", 1, &[NeverQueued, SetsMode], NO_KEYS, |_| session(SessionCommand::Discard)),
    spec("watch", -2, &[NoMulti], ALL_KEYS, connection::watch),
    spec("unwatch", 1, &[SetsMode], NO_KEYS, |_| session(SessionCommand::Unwatch)),
    spec("subscribe", -2, &[NoMulti, WhileSubscribed], NO_KEYS, |arguments| {
        session(Subscribe(Channel, arguments.rest()))
    }),
    spec("psubscribe", -2, &[NoMulti, WhileSubscribed], NO_KEYS, |arguments| {
        session(Subscribe(Pattern, arguments.rest()))
    }),
    spec("unsubscribe", -1, &[NoMulti, WhileSubscribed], NO_KEYS, |arguments| {
        session(Unsubscribe(Channel, arguments.rest()))
    }),
    spec("punsubscribe", -1, &[NoMulti, WhileSubscribed], NO_KEYS, |arguments| {
        session(Unsubscribe(Pattern, arguments.rest()))
    }),
];

const NAMES_MAX: usize = 256;

/// Each command that has subcommands, a subcommand, and its number of arguments. The number of names is limited, because
/// each costs far more memory than its bytes. `COMMAND DOCS` is missing so that redis-cli uses its own help texts.
const SUBCOMMANDS: [(&str, &str, RangeInclusive<usize>); 11] = [
    ("client", "setname", 1..=1),
    ("client", "getname", 0..=0),
    ("client", "setinfo", 2..=2),
    ("client", "id", 0..=0),
    ("command", "count", 0..=0),
    ("command", "info", 0..=NAMES_MAX),
    ("command", "list", 0..=0),
    ("config", "get", 1..=NAMES_MAX),
    ("memory", "usage", 1..=3),
    ("script", "load", 1..=1),
    ("script", "exists", 1..=NAMES_MAX),
];

const fn spec(
    name: &'static str,
    arity: i64,
    flags: &'static [Flag],
    keys: KeyPositions,
    translate: fn(Arguments) -> Translated,
) -> CommandSpec {
    CommandSpec { name, arity, flags, keys, translate }
}

fn session(command: SessionCommand) -> Translated {
    Ok(Command::Session(command))
}

/// Returns the names of all supported commands, in lowercase.
pub fn command_names() -> impl Iterator<Item = &'static str> {
    COMMANDS.iter().map(|spec| spec.name)
}

/// Returns the command with this name, and its position in the table.
pub(super) fn find(name: &[u8]) -> Option<(usize, &'static CommandSpec)> {
    COMMANDS.iter().enumerate().find(|(_, spec)| spec.name.as_bytes().eq_ignore_ascii_case(name))
}

/// Finds the command of a request, and checks the number of arguments.
pub(crate) fn look_up(request: &[Bytes]) -> Result<(usize, &'static CommandSpec), CommandError> {
    let name = request.first().map_or(&[][..], |name| name);
    let (index, spec) = find(name).ok_or_else(|| unsupported::explain(name))?;
    let count = i64::try_from(request.len()).unwrap_or(i64::MAX);
    let has_valid_count = if spec.arity < 0 { count >= -spec.arity } else { count == spec.arity };
    if !has_valid_count {
        return Err(CommandError::wrong_arity(spec.name));
    }
    check_subcommand(spec.name, request)?;
    Ok((index, spec))
}

fn check_subcommand(command: &str, request: &[Bytes]) -> Result<(), CommandError> {
    let supported = || SUBCOMMANDS.iter().filter(|(parent, ..)| *parent == command);
    let ([_, requested, arguments @ ..], Some(_)) = (request, supported().next()) else { return Ok(()) };
    match supported().find(|(_, name, _)| name.as_bytes().eq_ignore_ascii_case(requested)) {
        Some((_, _, counts)) if counts.contains(&arguments.len()) => Ok(()),
        Some((_, name, counts)) if *counts.end() == NAMES_MAX && arguments.len() > NAMES_MAX => {
            Err(CommandError::new(format!("'{command}|{name}' takes at most {NAMES_MAX} names")))
        }
        Some((_, name, _)) => Err(CommandError::wrong_arity(&format!("{command}|{name}"))),
        None => {
            Err(unsupported::explain_subcommand(command, requested, supported().map(|(_, name, _)| *name)))
        }
    }
}

impl CommandSpec {
    pub fn has(&self, flag: Flag) -> bool {
        self.flags.contains(&flag)
    }

    /// Returns whether a member runs this command for a follower.
    pub fn is_forwardable(&self) -> bool {
        self.has(ReadOnly) || self.has(Write) || self.name == "select"
    }

    /// Translates a request that passed [`look_up`].
    pub fn translate(&self, request: Vec<Bytes>, database: &Database) -> Translated {
        let mut remaining = request.into_iter();
        remaining.next();
        (self.translate)(Arguments { command: self.name, database: database.clone(), remaining })
    }

    /// Returns the command's entry in the reply to `COMMAND`.
    pub(super) fn describe(&self) -> Reply {
        let flags = self.flags.iter().filter_map(|flag| match flag {
            ReadOnly => Some(Reply::Status("readonly")),
            Write => Some(Reply::Status("write")),
            NoAuth => Some(Reply::Status("no_auth")),
            NoMulti => Some(Reply::Status("no_multi")),
            NeverQueued | SetsMode | WhileSubscribed => None,
        });
        let mut fields = vec![self.name.into(), Reply::Integer(self.arity), Reply::Set(flags.collect())];
        fields.extend(self.keys.map(Reply::Integer));
        // There are no ACL categories, tips, key specifications or subcommands.
        fields.resize(10, Reply::Set(Vec::new()));
        Reply::Array(fields)
    }
}

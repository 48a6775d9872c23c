//! Explains why a command is not supported, and what to use instead.

use crate::error::{CommandError, excerpt};

/// Groups of commands on data, each with its explanation. A client that ignores their refusal loses writes.
const DATA_COMMANDS: &[(&str, &str)] = &[
    (
        "eval_ro evalsha_ro function fcall fcall_ro",
        "Mangrove has no Lua interpreter. Use SET with NX, INCR, MULTI, or EVAL with a script that docs/build/redis.md lists",
    ),
    (
        "lpush rpush lpushx rpushx lpop rpop blpop brpop lrange llen lindex lset lrem ltrim linsert lpos lmove blmove \
         lmpop blmpop rpoplpush brpoplpush xadd xread xreadgroup xrange xrevrange xlen xgroup xack xdel xtrim xinfo",
        "Lists, streams and queues need a leader, and Mangrove has none. Use a message queue, or one key per item",
    ),
    (
        "zadd zrem zscore zrange zrevrange zrangebyscore zrevrangebyscore zrank zcard zcount zincrby zremrangebyscore \
         zremrangebyrank zpopmin zpopmax bzpopmin bzpopmax geoadd geosearch",
        "Mangrove has no sorted sets. Put the score into the key, and list the keys in order over HTTP",
    ),
    (
        "publish spublish ssubscribe pubsub",
        "Mangrove delivers only keyspace notifications. SET a key, and SUBSCRIBE to __keyspace@N__:KEY",
    ),
    (
        "hincrby hincrbyfloat incrbyfloat pfadd pfcount",
        "Only whole keys can be counters, and they hold integers. Use INCRBY with one key per counter",
    ),
    (
        "append setrange getrange setbit getbit bitcount bitfield",
        "A string is read and written as a whole. Use GET and SET",
    ),
    (
        "sinter sunion sdiff sinterstore sunionstore sdiffstore smove",
        "A command works on one set at a time. Use SMEMBERS or SISMEMBER, and combine the results in the client",
    ),
    (
        "wait waitaof",
        "A write already waits for a majority while there is one. To fail without one, use the HTTP parameter w",
    ),
    (
        "dump restore migrate",
        "Mangrove does not use the RDB format. To copy data from Redis, follow docs/build/migration.md",
    ),
    ("msetnx", "A majority decides each key separately, so it could set only some. Use SETNX for each key"),
    ("renamenx", "A majority decides each key separately, so it cannot decide a move. Use RENAME"),
    ("spop", "Two members could pop the same element. Use SMEMBERS and SREM"),
    ("smismember srandmember", "Sets are small, so use SMEMBERS or SISMEMBER"),
    (
        "hexpire hpexpire hexpireat hpexpireat httl hpttl hpersist",
        "A field has no TTL of its own. Use EXPIRE for the whole key",
    ),
];

/// Groups of other commands, which clients often try and can do without.
const SERVER_COMMANDS: &[(&str, &str)] = &[
    (
        "cluster sentinel role failover",
        "Every member has all keys and accepts writes. Connect to any member as to a standalone server",
    ),
    (
        "replicaof slaveof",
        "Mangrove cannot replicate from Redis. To copy data from Redis, follow docs/build/migration.md",
    ),
    (
        "save bgsave bgrewriteaof lastsave sync psync replconf",
        "Every write goes to disk, and there is no RDB file. Use mangrove export for backups",
    ),
    ("monitor", "A node sees only its own clients' commands. Use mangrove watch to see all changes"),
    ("acl", "Access tokens hold the permissions. Use mangrove token"),
];

const GENERAL_EXPLANATION: &str =
    "Mangrove supports the common commands for strings, counters, hashes and sets. COMMAND LIST names them";

pub(super) fn explain(name: &[u8]) -> CommandError {
    let is_listed = |names: &str| names.split(' ').any(|listed| listed.as_bytes().eq_ignore_ascii_case(name));
    let find = |groups: &[(&str, &'static str)]| {
        groups.iter().find(|(names, _)| is_listed(names)).map(|(_, explanation)| *explanation)
    };
    // Clients recognize these first words, and some then fall back to other commands.
    let message = |explanation| format!("unknown command '{}'. {explanation}.", excerpt(name));
    match find(DATA_COMMANDS) {
        Some(explanation) => CommandError::refused(message(explanation)),
        None => CommandError::new(message(find(SERVER_COMMANDS).unwrap_or(GENERAL_EXPLANATION))),
    }
}

/// `WATCH` exists only for locks. For any other key, it fails like an unsupported command, which clients recognize.
pub(crate) fn watch_refusal() -> CommandError {
    CommandError::refused(
        "unknown command 'WATCH'. Members accept plain writes independently, so none can guarantee that keys are \
         unchanged. WATCH only serves to release or extend one lock, which is a string with a TTL. Use SET with NX, \
         INCR, a lock, or If-Match over HTTP.",
    )
}

pub(super) fn explain_subcommand<'a>(
    command: &str,
    name: &[u8],
    supported: impl Iterator<Item = &'a str>,
) -> CommandError {
    let supported = supported.collect::<Vec<_>>().join(", ").to_ascii_uppercase();
    let advice = match command {
        "config" => " A node takes its settings at startup, and keyspace notifications are always on.",
        _ => "",
    };
    CommandError::new(format!(
        "unknown subcommand '{}'. Mangrove supports only {supported}.{advice}",
        excerpt(name)
    ))
}

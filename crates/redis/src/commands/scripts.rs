//! Runs the few Lua scripts that equal one operation on one key. There is no interpreter: a script is recognized by its
//! SHA-1 hash, as in `EVALSHA`, and all others are refused.

use std::collections::BTreeSet;

use bytes::Bytes;
use model::hex::hex;
use model::{Action, Condition, Key, NewTtl, Operation};
use parking_lot::Mutex;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::arguments::{Arguments, ExpiryUnit};
use super::locks::PastExpiry::{Deletes, IsIgnored};
use super::locks::{compare_and_set, extend, reacquire, refresh, release};
use super::strings::{decided_increment, replace};
use super::{Command, Translated, on_key, reply_with_number};
use crate::error::{CommandError, excerpt};
use crate::reply::Reply;

type Script = fn(Key, Arguments) -> Translated;

/// The tests in `tests/redis/programs` run the libraries that send these scripts.
const SCRIPTS: [(&str, Script); 16] = [
    // Laravel's `RedisStore::add` sends this one.
    ("a08c9c69b7c07ae2485190873b90d128a23e502d", add_with_ttl),
    // django-redis's `incr` sends these two, depending on `ignore_key_check`.
    ("f4a7da3e5d8ea3b46642af08427151cae0190400", increment_existing),
    ("4d15273b16b10c15e1d9202cbe93c959ab7d250b", increment),
    // django-valkey has its own versions of both.
    ("b426fc5bcc55c2068d6e45630e7def738066beab", increment_existing),
    ("359043a2c1e6db97d69d4e7d10d305fce10224e2", increment),
    // The fixed window of the Python package limits, which Flask-Limiter uses, sends this one.
    ("628bd136a573a06b346879695681af12ccef300f", increment_with_ttl),
    // The locks of redis-py and valkey-py, which django-redis and django-valkey use, send these three.
    ("c3f8721cbb97f72bc19e972846bd7aaf91901658", release),
    ("a4e8783852e6b949f9ef3a97212805108459a890", |key, arguments| extend(key, arguments, Deletes)),
    ("1cac51482acf5858da00f6d685d68f886cd6b6b2", |key, arguments| reacquire(key, arguments, Deletes)),
    // Since 8.2, redis-py has its own versions of the last two.
    ("f335028e570b0f7f958d558097d9857b8dd9b09b", |key, arguments| extend(key, arguments, IsIgnored)),
    ("86adac77e1e4eac7090cbbe12386ad98a2b4124c", |key, arguments| reacquire(key, arguments, IsIgnored)),
    // Laravel's `RedisLock` sends these two.
    ("647c65a442733a1aa440f99908d249d13b4d6c4a", release),
    ("d5f94f1848f0c54fff99d99dbc4d54184a157c02", refresh),
    // aiocache's `RedLock` and `OptimisticLock` send these two.
    ("ae3671744a5dbb24ea37ef607b8b10ac7856d43e", release),
    ("782e993d12091daacc7a3164ddf5c4624fe56042", compare_and_set),
    // The session locking of phpredis sends this one.
    ("b70c2384248f88e6b75b9f89241a180f856ad852", release),
];

fn add_with_ttl(key: Key, mut arguments: Arguments) -> Translated {
    let (value, seconds) = (arguments.bytes()?, arguments.bytes()?);
    let ttl = NewTtl::After(arguments.time_until_positive(&seconds, ExpiryUnit::Seconds)?);
    on_key(
        key,
        Operation { condition: Condition::Absent, ..replace(value, ttl).into() }.decided(),
        |outcome| {
            if outcome.number == 1 { Reply::OK } else { Reply::Null }
        },
    )
}

fn increment_existing(key: Key, mut arguments: Arguments) -> Translated {
    let increment = decided_increment(arguments.integer()?);
    // Only the previous value tells a missing key from a counter that has reached 0.
    let operation = Operation { condition: Condition::Present, returns_previous: true, ..increment };
    on_key(key, operation, |outcome| outcome.previous.map_or(Reply::Null, |_| Reply::Integer(outcome.number)))
}

fn increment(key: Key, mut arguments: Arguments) -> Translated {
    on_key(key, decided_increment(arguments.integer()?), reply_with_number)
}

/// A rate limiter needs no unique numbers, but must work in any partition, so these increments merge.
fn increment_with_ttl(key: Key, mut arguments: Arguments) -> Translated {
    let (seconds, by) = (arguments.bytes()?, arguments.integer()?);
    let initial_ttl = Some(arguments.time_until_positive(&seconds, ExpiryUnit::Seconds)?);
    on_key(key, Action::Increment { by, initial_ttl }, reply_with_number)
}

fn hash_of(text: &[u8]) -> Bytes {
    hex(digest(&SHA1_FOR_LEGACY_USE_ONLY, text).as_ref()).into()
}

fn look_up(hash: &[u8]) -> Option<Script> {
    SCRIPTS.iter().find(|(known, _)| known.as_bytes().eq_ignore_ascii_case(hash)).map(|(_, script)| *script)
}

const LOGGED_SCRIPTS_MAX: usize = 32;

/// Returns `true` once for each unknown script, so that a harmless one does not hide the next.
fn should_log(hash: &[u8]) -> bool {
    static LOGGED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut logged = LOGGED.lock();
    logged.len() < LOGGED_SCRIPTS_MAX && logged.insert(excerpt(hash).to_ascii_lowercase())
}

/// The error is not `NOSCRIPT`, because loading the script cannot help, and phpredis ignores that prefix.
fn find(hash: &[u8]) -> Result<Script, CommandError> {
    look_up(hash).ok_or_else(|| {
        if should_log(hash) {
            tracing::warn!(
                hash = ?excerpt(hash),
                "a Redis client has sent an unknown script; some libraries hide the refusal, and fall back to commands that \
                 are not atomic. The first {LOGGED_SCRIPTS_MAX} scripts are logged, once each"
            );
        }
        CommandError::refused(format!(
            "unknown script {}. Mangrove runs no scripts except those that docs/build/redis.md lists, which include the \
             locks of redis-py, Laravel and aiocache. Use one of those, SET with NX, INCR, or MULTI.",
            excerpt(hash)
        ))
    })
}

fn run(script: Script, mut arguments: Arguments) -> Translated {
    if arguments.integer()? != 1 {
        return Err(CommandError::new("this script takes exactly one key"));
    }
    script(arguments.key()?, arguments)
}

pub(super) fn eval(mut arguments: Arguments) -> Translated {
    run(find(&hash_of(&arguments.bytes()?))?, arguments)
}

pub(super) fn evalsha(mut arguments: Arguments) -> Translated {
    run(find(&arguments.bytes()?)?, arguments)
}

/// Runs `SCRIPT LOAD` or `SCRIPT EXISTS`. The known scripts are always loaded.
pub(super) fn script(mut arguments: Arguments) -> Translated {
    if arguments.keyword().as_deref() == Some("LOAD") {
        let hash = hash_of(&arguments.bytes()?);
        return find(&hash).map(|_| Command::Reply(Reply::Bulk(hash)));
    }
    let replies = arguments.remaining.map(|hash| Reply::Integer(look_up(&hash).is_some().into()));
    Ok(Command::Reply(Reply::Array(replies.collect())))
}

//! Runs the few Lua scripts that equal one operation on one key. There is no interpreter: a script is recognized by its
//! SHA-1 hash, as in `EVALSHA`, and all others are refused.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use model::hex::hex;
use model::{Action, Condition, Key, NewTtl, Operation};
use parking_lot::Mutex;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::arguments::{Arguments, ExpiryUnit};
use super::locks::PastExpiry::{Deletes, IsIgnored};
use super::locks::{
    compare_and_set, extend, reacquire, reacquire_or_conflict, reacquire_or_take, refresh, refresh_with_code,
    release, release_unless_expired, release_with_code, remaining_time,
};
use super::strings::{decided_increment, replace};
use super::{Command, Translated, on_key, reply_with_number};
use crate::error::{CommandError, excerpt};
use crate::reply::Reply;

type Script = fn(Key, Arguments) -> Translated;

/// Two scripts of redis-py's lock, which members of every release know.
const RELEASE: &str = "c3f8721cbb97f72bc19e972846bd7aaf91901658";
const REACQUIRE: &str = "1cac51482acf5858da00f6d685d68f886cd6b6b2";

/// The scripts whose libraries replace them with `GET` and `SET` after an error. See [`crate::fallbacks`].
const SCRIPTS_WITH_FALLBACKS: &[(&str, Script)] = &[
    // django-redis's `incr` sends these two, depending on `ignore_key_check`.
    ("f4a7da3e5d8ea3b46642af08427151cae0190400", increment_existing),
    ("4d15273b16b10c15e1d9202cbe93c959ab7d250b", increment),
    // django-valkey has its own versions of both.
    ("b426fc5bcc55c2068d6e45630e7def738066beab", increment_existing),
    ("359043a2c1e6db97d69d4e7d10d305fce10224e2", increment),
];

/// The scripts of python-redis-lock. Their second key is a list that wakes waiters, which cannot wait without `BLPOP`.
const SCRIPTS_WITH_TWO_KEYS: &[(&str, Script)] = &[
    ("90da91872223f85eb1376a17e3c4df21ace8c54b", release_with_code),
    ("fed16109024d968d9496e4140fe1355bac05ebff", refresh_with_code),
];

/// `tests/redis/programs` runs the libraries for Python and PHP, and `tests/redis/locks.rs` sends the commands of the others.
const SCRIPTS: &[(&str, Script)] = &[
    // Laravel's `RedisStore::add` sends this one.
    ("a08c9c69b7c07ae2485190873b90d128a23e502d", add_with_ttl),
    // The fixed window of the Python package limits, which Flask-Limiter uses, sends this one.
    ("628bd136a573a06b346879695681af12ccef300f", increment_with_ttl),
    // The locks of redis-py and valkey-py, which django-redis and django-valkey use, send these three.
    (RELEASE, release),
    ("a4e8783852e6b949f9ef3a97212805108459a890", |key, arguments| extend(key, arguments, Deletes)),
    (REACQUIRE, set_expiry),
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
    // redsync for Go sends these three, the last one with `WithSetNXOnExtend`.
    ("e950836ed1e694540c503ef9972b8de518044d3b", release_unless_expired),
    ("d75bb8b5bd13532ddedd17762e772346e39b321e", set_expiry),
    ("b6b55c439e02c6f52ffb8be7ec8c0d0ac816ea79", reacquire_or_take),
    // It has these versions of the first two before 4.12 and before 4.0.
    ("00583931c4e4d483f6233879c133c71ed5393f9d", release),
    ("53692746b44cae854b8dfa32b177218bbe40baee", set_expiry),
    // ShedLock sends these two with `safeUpdate`.
    ("194f3902b2dd08557818d09fc2e7682d91480e53", release),
    ("67256370c2d1c87e2250898075542b1a7fa5b917", set_expiry),
    // bsm/redislock sends these three. Since 0.9.4, it takes its lock with an unknown script.
    ("cf0e94b2e9ffc7e04395cf88f7583fc309985910", release),
    ("a7aba3bc5d6e99b3003da8b9d80a63b9f4092ecf", set_expiry),
    ("6484da7d58920897fdc22b7f9afd1a3d47524ea8", |key, arguments| remaining_time(key, arguments, -3, -1)),
    // RedLock.net sends two, with the line ends of the system that has built it.
    ("18b2a577dbe847b16bebde190d69a1613d68e60e", release),
    ("cb0427378f700ddb2f0e9394dbb0a40bd6dba04a", release),
    ("9f614a785a5f9ae8c6396c6b4bf94d2087342603", reacquire_or_conflict),
    ("3e7c6bf3e080bb97a92e77362149c26252b98212", reacquire_or_conflict),
    // DistributedLock for .NET sends two. Before 2.7.1, their first argument repeats the key.
    ("2e47b373b4dbd63ee966d2eb9fe24ed6a138ad4e", release),
    ("e95849a1757fe494b3c802dc09b717d0c074eb21", set_expiry),
    ("d0dada9c1dfc9ec23dd124919a35b6e72da5a780", |_, mut arguments| release(arguments.key()?, arguments)),
    ("6294299faa74c6d411ac7d0da9416eef4a07d268", |_, mut arguments| set_expiry(arguments.key()?, arguments)),
    // The `Mutex` of redis-semaphore for Node.js sends the first two, and the last one before 5.3.1.
    ("7157921a7cc7cfba979acf6d63f073151df17d12", release),
    ("594683e49a64ebaf975caf5f8079a1d097c438f1", set_expiry),
    ("15c8f9866a66624fdde522d8ee86a463c6a7b821", reacquire_or_take),
    // Pottery's `Redlock` sends these three.
    ("a4aada0b36710970eedaaaeec4a6b7d8c78c4f80", release),
    ("ba015a80261b616e7a62d35df0b8e3edbe6c9414", set_expiry),
    ("f5f7bd3a3aa4a63c507c1155c5ea1219b350d992", |key, arguments| remaining_time(key, arguments, 0, 0)),
    // rslock for Rust sends these two.
    ("daf86bbf8740dd3ca86733367a016364b2110627", release),
    ("17a49af0c4b1a9034503fa84f3570f5ca76c4cbf", set_expiry),
    // Yii's `Mutex` sends the first of these, and versions 2 and 3 of malkusch/lock send the others.
    ("64fb5624bc429fd3a7351146e3f479a4c8bb251e", release),
    ("a3c474d56e072c9dde09ba0b8a0018a026cdff7f", release),
    ("d220654d7721ae520b15ed0e24a4cc97024efa08", release),
];

/// Applies `PEXPIRE` if the lock has this owner.
fn set_expiry(key: Key, arguments: Arguments) -> Translated {
    reacquire(key, arguments, Deletes)
}

/// Returns the command that deletes the key `name` if it has the value `owner`.
pub(crate) fn release_request(name: Bytes, owner: Bytes) -> Vec<Bytes> {
    vec!["evalsha".into(), RELEASE.into(), "1".into(), name, owner]
}

/// Returns the command that sets the TTL of the key `name` if it has the value `owner`.
pub(crate) fn extend_request(name: Bytes, owner: Bytes, ttl: Duration) -> Vec<Bytes> {
    vec!["evalsha".into(), REACQUIRE.into(), "1".into(), name, owner, ttl.as_millis().to_string().into()]
}

/// Returns whether a request runs one of [`SCRIPTS_WITH_FALLBACKS`].
pub(crate) fn has_unsafe_fallback(request: &[Bytes]) -> bool {
    match request {
        [name, text, ..] if name.eq_ignore_ascii_case(b"eval") => {
            look_up_in(SCRIPTS_WITH_FALLBACKS, &hash_of(text)).is_some()
        }
        [name, hash, ..] if name.eq_ignore_ascii_case(b"evalsha") => {
            look_up_in(SCRIPTS_WITH_FALLBACKS, hash).is_some()
        }
        _ => false,
    }
}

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

fn look_up_in(scripts: &[(&str, Script)], hash: &[u8]) -> Option<Script> {
    scripts.iter().find(|(known, _)| known.as_bytes().eq_ignore_ascii_case(hash)).map(|(_, script)| *script)
}

/// Returns a script and its number of keys.
fn look_up(hash: &[u8]) -> Option<(Script, i64)> {
    [(SCRIPTS_WITH_FALLBACKS, 1), (SCRIPTS, 1), (SCRIPTS_WITH_TWO_KEYS, 2)]
        .into_iter()
        .find_map(|(scripts, key_count)| Some((look_up_in(scripts, hash)?, key_count)))
}

const LOGGED_SCRIPTS_MAX: usize = 32;

/// Returns `true` once for each unknown script, so that a harmless one does not hide the next.
fn should_log(hash: &[u8]) -> bool {
    static LOGGED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut logged = LOGGED.lock();
    logged.len() < LOGGED_SCRIPTS_MAX && logged.insert(excerpt(hash).to_ascii_lowercase())
}

/// The error is not `NOSCRIPT`, because loading the script cannot help, and phpredis ignores that prefix.
fn find(hash: &[u8]) -> Result<(Script, i64), CommandError> {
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

fn run((script, key_count): (Script, i64), mut arguments: Arguments) -> Translated {
    if arguments.integer()? != key_count {
        let keys = if key_count == 1 { "one key" } else { "two keys" };
        return Err(CommandError::new(format!("this script takes exactly {keys}")));
    }
    let key = arguments.key()?;
    for _ in 1..key_count {
        arguments.bytes()?;
    }
    script(key, arguments)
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

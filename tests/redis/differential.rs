//! Sends the same random commands to Mangrove and to Valkey, and compares the replies.
//!
//! [`normalize`] and [`is_intended_difference`] excuse only the differences that docs/reference/redis.md lists.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::{start_cluster, start_member_and_follower, start_node, start_valkey};
use crate::support::RedisReply::{Aggregate, Scalar};
use crate::support::{Cluster, RedisClient, RedisReply, test_seed};

const ROUNDS: u64 = 8;

/// The shapes of the commands. A lowercase word is a placeholder, and `?` makes a part optional.
const TEMPLATES: &str = "PING ?value; ECHO value; SELECT database; HELLO version; CLIENT SETNAME field; CLIENT GETNAME; \
    CLIENT SETINFO LIB-NAME field; CONFIG GET databases; DEL key ?key; UNLINK key ?key; EXISTS key ?key ?key; TYPE key; \
    EXPIRE key seconds ?when ?when; PEXPIRE key millis ?when; EXPIREAT key unix_seconds ?when; PEXPIREAT key unix_millis ?when; \
    TTL key; TTL key; PTTL key; PERSIST key; RENAME key key; KEYS pattern; SCAN 0 COUNT,1000 ?MATCH,pattern ?TYPE,type; DBSIZE; \
    GET key; GET key; SET key value; SET key value ?exists ?GET ?ttl ?exists; SET key value ttl ?ttl; SETEX key seconds value; \
    PSETEX key millis value; SETNX key value; GETEX key ?ttl ?ttl; GETDEL key; GETSET key value; MGET key ?key ?key; MSET key value ?key,value; \
    STRLEN key; INCR key; INCRBY key value; DECR key; DECRBY key value; HSET key field value ?field,value; \
    HMSET key field value; HSETNX key field value; HGET key field; HMGET key field ?field; HGETALL key; HDEL key field ?field; \
    HEXISTS key field; HKEYS key; HVALS key; HLEN key; HSCAN key 0 ?MATCH,pattern ?COUNT,1000; SADD key field ?field ?field; \
    SREM key field ?field; SMEMBERS key; SISMEMBER key field; SCARD key; SSCAN key 0 ?MATCH,pattern; MULTI; EXEC; EXEC; DISCARD; \
    FLUSHDB ?ASYNC; FLUSHALL SYNC ?SYNC";

/// The TTLs are years long and differ by more than a day, so that the replies do not depend on timing.
struct Generator {
    random: StdRng,
    unused_days: std::ops::RangeFrom<u64>,
}

impl Generator {
    fn pick(&mut self, choices: &str) -> String {
        (*choices.split('|').collect::<Vec<_>>().choose(&mut self.random).unwrap()).to_owned()
    }

    /// Returns an expiry, in units of `1 / per_second` seconds after `start_seconds`, or an invalid or past one.
    fn expiry(&mut self, per_second: u64, start_seconds: u64) -> String {
        if self.random.random_bool(0.15) {
            return self.pick(if start_seconds == 0 {
                "0|-5|x|9223372036854775807|1.5"
            } else {
                "0|-5|x|1000"
            });
        }
        // The multiplier is coprime to the modulus, so the days are distinct but unordered.
        let days = 100 + self.unused_days.next().unwrap() * 7_919 % 30_011;
        ((start_seconds + days * 86_400) * per_second).to_string()
    }

    fn expand(&mut self, word: &str) -> Vec<String> {
        let now = jiff::Timestamp::now().as_second().unsigned_abs();
        let choice = match word {
            "key" => self.pick("a|b|c|d|k:1|k:2|[é\r\n]"),
            "field" => self.pick("f|g|h|12|f g|"),
            "value" => self.pick("1|-7|0|40|text||007|+1| 1|9223372036854775807|-9223372036854775808|9223372036854775808|\0é\r\n"),
            "pattern" => self.pick("*|k:*|?|[a-c]|[^af]*|*:[12]|\\[*|f*g|"),
            "database" => self.pick("1|1|2|15|16|-1|x"),
            "version" => self.pick("2|3|3|4|x"),
            "type" => self.pick("string|HASH|set|list"),
            "when" => self.pick("NX|xx|GT|LT"),
            "exists" => self.pick("nx|XX"),
            "seconds" => self.expiry(1, 0),
            "millis" => self.expiry(1_000, 0),
            "unix_seconds" => self.expiry(1, now),
            "unix_millis" => self.expiry(1_000, now),
            "ttl" => {
                let option = self.pick("EX,seconds|PX,millis|EXAT,unix_seconds|PXAT,unix_millis|KEEPTTL|PERSIST");
                return self.expand(&option);
            }
            _ if word.contains(',') => return word.split(',').flat_map(|word| self.expand(word)).collect(),
            _ => word.to_owned(),
        };
        vec![choice]
    }

    fn command(&mut self) -> Vec<String> {
        let template = self.pick(&TEMPLATES.replace("; ", "|"));
        if template.starts_with("FLUSH") && self.random.random_bool(0.8) {
            return self.command();
        }
        let mut words = Vec::new();
        for part in template.split(' ') {
            if !part.starts_with('?') || self.random.random_bool(0.4) {
                words.extend(self.expand(part.trim_start_matches('?')));
            }
        }
        match self.random.random_range(0..40) {
            0 if words.len() > 1 && words[0] != "SCAN" => drop(words.pop()),
            1 => words.push("extra".to_owned()),
            _ => {}
        }
        words
    }
}

/// Removes what depends on the time, on the order of a collection, or on the server's identity.
fn normalize(command: &[String], reply: RedisReply) -> RedisReply {
    let sorted = |items: Vec<RedisReply>, width: usize| {
        let mut groups: Vec<&[RedisReply]> = items.chunks(width).collect();
        groups.sort();
        groups.concat()
    };
    match (command[0].as_str(), reply) {
        ("TTL" | "PTTL", Scalar(b':', text)) if !text.starts_with('-') => {
            let day = if command[0] == "TTL" { 86_400 } else { 86_400_000 };
            Scalar(b':', format!("{} days", (text.parse::<u64>().unwrap() + day / 2) / day))
        }
        ("KEYS" | "HKEYS" | "HVALS" | "SMEMBERS", Aggregate(marker, items)) => {
            Aggregate(marker, sorted(items, 1))
        }
        ("HGETALL", Aggregate(marker, items)) => Aggregate(marker, sorted(items, 2)),
        (name @ ("SCAN" | "SSCAN" | "HSCAN"), Aggregate(marker, mut page)) => {
            let Some(Aggregate(inner, items)) = page.pop() else { panic!("{command:?}") };
            page.push(Aggregate(inner, sorted(items, if name == "HSCAN" { 2 } else { 1 })));
            Aggregate(marker, page)
        }
        ("HELLO", Aggregate(marker, fields)) => Aggregate(marker, fields[4..6].to_vec()),
        // These messages quote the request differently.
        ("HELLO" | "CLIENT" | "CONFIG", Scalar(b'-', text)) => {
            Scalar(b'-', text.split(' ').next().unwrap().to_owned())
        }
        (_, Scalar(b'-', text)) => Scalar(b'-', text.to_lowercase()),
        (_, reply) => reply,
    }
}

/// Mangrove checks all arguments before it reads the key. Valkey checks a few only if the key has the right type.
fn is_intended_difference(command: &[String], ours: &RedisReply, theirs: &RedisReply) -> bool {
    let is_unchecked = ["nil", "[0, []]"].contains(&theirs.to_string().as_str())
        || theirs.to_string().starts_with("wrongtype");
    ["GETEX", "HSCAN", "SSCAN"].contains(&command[0].as_str())
        && ours.to_string().starts_with("err ")
        && is_unchecked
}

/// A transaction cannot have a flush beside other commands, a listing between two writes, or a `RENAME` of a decided key.
fn may_be_refused_after(queued: &[Vec<String>], command: &[String]) -> bool {
    let renames_decided_key = |rename: &[String], other: &[String]| {
        let may_be_decided =
            ["SET", "GET", "HSETNX", "INCR", "DECR"].iter().any(|start| other[0].starts_with(start));
        rename[0] == "RENAME" && may_be_decided && other.get(1).is_some_and(|key| rename.contains(key))
    };
    match command[0].as_str() {
        "HELLO" | "FLUSHDB" | "FLUSHALL" => true,
        "KEYS" | "SCAN" | "DBSIZE" => !queued.is_empty(),
        _ => queued
            .iter()
            .any(|other| renames_decided_key(command, other) || renames_decided_key(other, command)),
    }
}

#[track_caller]
fn compare(command: &[String], ours: RedisReply, theirs: RedisReply, history: &[Vec<String>]) {
    let (ours, theirs) = (normalize(command, ours), normalize(command, theirs));
    let recent = &history[history.len().saturating_sub(30)..];
    assert!(
        ours == theirs || is_intended_difference(command, &ours, &theirs),
        "{command:?}\nMangrove: {ours:?}\nValkey: {theirs:?}\nafter {recent:?}"
    );
}

#[test]
#[ignore = "needs valkey-server: .ci/run redis"]
fn replies_equal_those_of_valkey() {
    let (cluster, address, _) = start_node(&["--redis-flush-all", "--durability", "interval"]);
    compare_with_valkey(cluster, address, 4_000);
}

#[test]
#[ignore = "needs valkey-server: .ci/run redis"]
fn replies_of_a_follower_equal_those_of_valkey() {
    let (cluster, [_, follower]) = start_member_and_follower(&["--redis-flush-all"]);
    compare_with_valkey(cluster, follower, 1_000);
}

#[test]
#[ignore = "needs valkey-server: .ci/run redis"]
fn replies_of_one_of_three_members_equal_those_of_valkey() {
    let (cluster, addresses) = start_cluster(3, &["--redis-flush-all"]);
    compare_with_valkey(cluster, addresses[0], 500);
}

fn compare_with_valkey(mut cluster: Cluster, address: SocketAddr, commands_per_round: usize) {
    let (_valkey, valkey_address) = start_valkey(&mut cluster);
    let mut succeeded = BTreeSet::new();
    for seed in (0..ROUNDS).map(|round| test_seed().wrapping_add(round)) {
        println!("seed {seed}");
        let mut generator = Generator { random: StdRng::seed_from_u64(seed), unused_days: 0.. };
        let mut clients = [address, valkey_address].map(RedisClient::connect);
        for client in &mut clients {
            client.expect(&[("FLUSHALL", "OK")]);
        }
        cluster.wait_equal_roots();
        let (mut history, mut queued, mut is_in_transaction) = (Vec::new(), Vec::new(), false);
        for command in std::iter::repeat_with(|| generator.command()).take(commands_per_round) {
            if is_in_transaction && may_be_refused_after(&queued, &command) {
                continue;
            }
            let started_at = Instant::now();
            clients.iter_mut().for_each(|client| client.send(&command));
            let [ours, theirs] = clients.each_mut().map(|client| client.read().unwrap());
            // A follower stops waiting for a write after a second, and a listing could then miss it.
            if started_at.elapsed() >= Duration::from_secs(1) {
                cluster.wait_equal_roots();
            }
            is_in_transaction = match (command[0].as_str(), theirs.to_string().as_str()) {
                ("MULTI", "OK") => true,
                ("EXEC", _) | ("DISCARD", "OK") => false,
                _ => is_in_transaction,
            };
            history.push(command.clone());
            succeeded.extend((!matches!(ours, Scalar(b'-', _))).then(|| command[0].to_lowercase()));
            match (command[0].as_str(), ours, theirs) {
                ("EXEC", Aggregate(_, ours), Aggregate(_, theirs)) => {
                    assert_eq!((ours.len(), theirs.len()), (queued.len(), queued.len()));
                    for ((command, ours), theirs) in queued.iter().zip(ours).zip(theirs) {
                        compare(Vec::as_slice(command), ours, theirs, &history);
                    }
                }
                (name, ours, theirs) => {
                    match ours.to_string().as_str() {
                        "OK" if name == "MULTI" => queued.clear(),
                        "QUEUED" => queued.push(command.clone()),
                        _ => {}
                    }
                    compare(&command, ours, theirs, &history);
                }
            }
        }
    }
    let untested: Vec<&str> = redis_api::command_names().filter(|name| !succeeded.contains(*name)).collect();
    assert_eq!(
        untested,
        [
            "auth",
            "quit",
            "command",
            "info",
            "readonly",
            "readwrite",
            "memory",
            "zscan",
            "eval",
            "evalsha",
            "script",
            "watch",
            "unwatch",
            "subscribe",
            "psubscribe",
            "unsubscribe",
            "punsubscribe"
        ]
    );
}

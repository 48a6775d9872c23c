//! The commands of the Redis port, beside Redis.

use std::io;
use std::time::Duration;

use super::PREFIX;
use super::listings::start_expiring_sessions;
use crate::inputs::{Row, value};
use crate::resp::{Reply, encode};
use crate::run::{Run, Step, ensure, ensure_count, reads, writes};
use crate::session::Session;

/// The number of keys in an `MSET`, an `MGET`, a `DEL` or a pipeline.
const GROUP_KEYS: usize = 100;

pub fn keys_and_values(rows: &[Row]) -> Vec<&[u8]> {
    rows.iter().flat_map(|(key, value)| [key.as_bytes(), value]).collect()
}

fn keys(rows: &[Row]) -> Vec<&[u8]> {
    rows.iter().map(|(key, _)| key.as_bytes()).collect()
}

/// Measures a command that is always the same, and whose reply has this amount.
async fn repeat(run: &mut Run, step: Step, words: &str, amount: usize) -> io::Result<()> {
    run.measure(step, async |client, _| client.expect(words, amount).await).await
}

async fn write_groups<T>(
    run: &mut Run,
    name: &'static str,
    rows: &[Row],
    send: impl AsyncFn(&mut Session, &[Row]) -> io::Result<T>,
) -> io::Result<()> {
    let groups: Vec<_> = rows.chunks(GROUP_KEYS).collect();
    let step = writes(name, groups.len()).per("key", rows.len()).clients(4);
    run.measure(step, async |client, number| send(client, groups[number]).await).await
}

async fn delete(run: &mut Run, rows: &[Row]) -> io::Result<()> {
    write_groups(run, "DEL", rows, async |client, rows| {
        ensure_count(client.redis("DEL", &keys(rows)).await?, rows.len())
    })
    .await
}

/// Measures complete scans, which must find `count` keys.
async fn scan(run: &mut Run, name: &'static str, options: &str, count: usize) -> io::Result<()> {
    run.measure(reads(name).per("key", count), async |client, _| {
        let (mut cursor, mut found) = ("0".to_owned(), 0);
        loop {
            let reply = client.pipeline(&[encode(&format!("SCAN {cursor} {options}"), &[])]).await?;
            let Reply::Array(parts) = reply else { return Err(io::ErrorKind::InvalidData.into()) };
            let [Reply::Text(next), keys] = &parts[..] else { return Err(io::ErrorKind::InvalidData.into()) };
            cursor = String::from_utf8_lossy(next).into_owned();
            found += keys.amount();
            if cursor == "0" {
                // A scan may return a key twice.
                return ensure(found >= count, format_args!("found {found} of {count} keys"));
            }
        }
    })
    .await
}

pub async fn keyspace(run: &mut Run) -> io::Result<()> {
    let rows = run.inputs.default_rows(PREFIX, run.size);
    let (first_half, second_half) = rows.split_at(rows.len() / 2);
    write_groups(run, "MSET", first_half, async |client, rows| {
        client.redis("MSET", &keys_and_values(rows)).await
    })
    .await?;
    write_groups(run, "pipelined SET", second_half, async |client, rows| client.set_all(rows, &[]).await)
        .await?;
    let groups: Vec<_> = rows.chunks_exact(GROUP_KEYS.min(rows.len())).collect();
    run.measure(reads("MGET").per("key", groups[0].len()), async |client, number| {
        client.redis("MGET", &keys(groups[number % groups.len()])).await
    })
    .await?;
    repeat(run, reads("KEYS").per("key", rows.len()), "KEYS *", rows.len()).await?;
    scan(run, "SCAN", "COUNT 100", rows.len()).await?;
    repeat(run, reads("DBSIZE").clients(1), "DBSIZE", rows.len()).await?;
    run.measure(reads("INFO").clients(1), async |client, _| client.redis("INFO", &[]).await).await?;

    // The next steps add the same number of keys at every size. A cached count must follow these writes.
    let tags = run.inputs.default_rows("tags/", run.inputs.scaled(2_000));
    let (single_tags, other_tags) = tags.split_at(tags.len() / 10);
    run.measure(writes("SET and DBSIZE", single_tags.len()).clients(1), async |client, number| {
        client.set_all(&single_tags[number..=number], &[]).await?;
        client.expect("DBSIZE", rows.len() + number + 1).await
    })
    .await?;
    run.session().set_all(other_tags, &[]).await?;
    run.settle().await;
    scan(run, "SCAN for a few keys", "MATCH tags/* COUNT 1000", tags.len()).await?;
    delete(run, &tags).await?;
    run.measure(writes("FLUSHDB", 1).per("key", rows.len()), async |client, _| {
        client.redis("FLUSHDB", &[]).await
    })
    .await
}

pub async fn scan_large_values(run: &mut Run) -> io::Result<()> {
    let rows = run.inputs.rows(PREFIX, run.inputs.scaled(1_500), run.size);
    let (count, options, find) =
        (rows.len(), format!("MATCH {PREFIX}* COUNT 1000"), format!("KEYS {PREFIX}*"));
    run.load(&rows).await?;
    scan(run, "SCAN", &options, count).await?;
    repeat(run, reads("KEYS").per("key", count), &find, count).await?;
    start_expiring_sessions(run).await?;
    scan(run, "SCAN while keys expire", &options, count).await?;
    repeat(run, reads("KEYS while keys expire").per("key", count), &find, count).await?;
    run.measure(reads("DBSIZE while keys expire").clients(1), async |client, _| {
        client.redis("DBSIZE", &[]).await
    })
    .await?;
    delete(run, &rows).await
}

/// The requests that need no value. Redis answers the ones over HTTP with its equivalent commands.
pub async fn metadata(run: &mut Run) -> io::Result<()> {
    let rows = run.inputs.rows(PREFIX, 16, run.size);
    let (key, is_peer) = (|number: usize| &rows[number % rows.len()].0, run.system.is_peer());
    let exists =
        async |client: &mut Session, number| client.expect(&format!("EXISTS {}", key(number)), 1).await;
    let expire = async |client: &mut Session, number| {
        client.expect(&format!("EXPIRE {} {}", key(number), 3_600 + number), 1).await
    };
    run.load(&rows).await?;
    run.measure(reads("EXISTS"), exists).await?;
    run.measure(reads("HEAD"), async |client, number| match is_peer {
        true => exists(client, number).await,
        false => client.http(&format!("HEAD /v1/kv/{}", key(number))).await.map(drop),
    })
    .await?;
    run.measure(writes("EXPIRE", 160).clients(4).with_bytes(), expire).await?;
    run.measure(
        writes("PATCH of a TTL", 160).clients(4).with_bytes(),
        async |client, number| match is_peer {
            true => expire(client, number).await,
            false => client.http(&format!("PATCH /v1/kv/{}?ttl=2h", key(number))).await.map(drop),
        },
    )
    .await?;
    run.measure(reads("TTL"), async |client, number| client.redis("TTL", &[key(number).as_bytes()]).await)
        .await
}

pub async fn collections(run: &mut Run) -> io::Result<()> {
    let (size, value_bytes) = (run.size, run.inputs.value_bytes);
    let fields = run.inputs.default_rows("", size);
    let member = |number: usize| &fields[number % size].0;
    run.session().redis("HSET hash", &keys_and_values(&fields)).await?;
    run.session().redis("SADD set", &keys(&fields)).await?;
    run.settle().await;
    for (name, key, amount) in [("HGET", "hash", value_bytes), ("SISMEMBER", "set", 1)] {
        run.measure(reads(name), async |client, number| {
            client.expect(&format!("{name} {key} {}", member(number)), amount).await
        })
        .await?;
    }
    repeat(run, reads("HLEN"), "HLEN hash", size).await?;
    repeat(run, reads("HGETALL").per("member", size), "HGETALL hash", 2 * size).await?;
    if !run.system.is_peer() {
        run.measure(reads("GET of a field"), async |client, number| {
            client.http(&format!("GET /v1/kv/hash?field={}", member(number))).await
        })
        .await?;
    }
    run.measure(writes("HSET", 1_000).with_bytes(), async |client, number| {
        client.redis(&format!("HSET hash {}", member(number)), &[&value(size + number, value_bytes)]).await
    })
    .await?;
    run.measure(writes("SADD that fills new sets", size * (1_000 / size).max(1)), async |client, number| {
        client.expect(&format!("SADD set{} {}", number / size, member(number)), 1).await
    })
    .await
}

pub async fn counters(run: &mut Run) -> io::Result<()> {
    let key = &run.inputs.keys(PREFIX, 1)[0];
    run.measure(writes("INCR", run.size), async |client, _| client.redis("INCR", &[key.as_bytes()]).await)
        .await?;
    if run.system.is_peer() {
        return Ok(());
    }
    let line = format!("PATCH /v1/kv/{key}?incr=1");
    run.measure(writes("PATCH of a counter", run.size), async |client, _| client.http(&line).await).await
}

pub async fn expiry(run: &mut Run) -> io::Result<()> {
    /// Mangrove removes expired values in steps of ten seconds.
    const REMOVAL_DELAY: Duration = Duration::from_secs(16);
    let rows = run.inputs.default_rows(PREFIX, run.size);
    run.measure(writes("write and expire", 1).per("key", rows.len()), async |client, _| {
        client.set_all(&rows, &[b"EX", b"3"]).await?;
        tokio::time::sleep(REMOVAL_DELAY).await;
        Ok(())
    })
    .await?;
    repeat(run, reads("DBSIZE afterwards").clients(1), "DBSIZE", 0).await
}

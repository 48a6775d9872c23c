//! Plain reads and writes, in the settings that `cluster` and `http` lack.

use std::io;

use super::PREFIX;
use crate::inputs::value;
use crate::run::{Run, reads, writes};
use crate::servers::SystemId;
use crate::session::{Session, message, rows_per_request};

/// Measures `count` writes of different values, which take `keys` in turn.
async fn put(
    run: &mut Run,
    name: &'static str,
    keys: &[String],
    count: usize,
    bytes: usize,
) -> io::Result<()> {
    run.measure(writes(name, count).with_bytes(), async |client, number| {
        client.put(&keys[number % keys.len()], &value(count + number, bytes)).await
    })
    .await
}

async fn get(run: &mut Run, keys: &[String]) -> io::Result<()> {
    run.measure(reads("GET"), async |client, number| client.get(&keys[number % keys.len()]).await).await
}

pub async fn replication(run: &mut Run) -> io::Result<()> {
    let count = (run.inputs.scaled(30_000_000) / run.size).clamp(8, 2_000);
    let keys = run.inputs.keys(PREFIX, count);
    put(run, "PUT", &keys, count, run.size).await?;
    get(run, &keys).await?;
    if run.system != SystemId::Nats {
        run.measure(reads("quorum GET"), async |client, number| {
            let key = &keys[number % count];
            match client.endpoint.system {
                SystemId::Etcd => {
                    client.etcd("etcdserverpb.KV/Range", &message(&[(1, key.as_bytes())], &[])).await
                }
                _ => client.http(&format!("GET /v1/kv/{key}?r=quorum")).await,
            }
        })
        .await?;
    }
    put(run, "PUT to four hot keys", &keys[..4], count, run.size).await
}

/// The values have 64 kB, so that the larger store exceeds the cache.
pub async fn large_store(run: &mut Run) -> io::Result<()> {
    let (keys, bytes) = (run.inputs.keys(PREFIX, run.size), run.inputs.scaled(64_000));
    put(run, "PUT", &keys, keys.len(), bytes).await?;
    run.record_disk_space(keys.len() * bytes);
    get(run, &keys).await
}

pub async fn overwrites(run: &mut Run) -> io::Result<()> {
    let rows = run.inputs.rows(PREFIX, run.inputs.scaled(1_000), 16_000);
    run.load(&rows).await?;
    let keys: Vec<String> = rows.into_iter().map(|(key, _)| key).collect();
    put(run, "PUT of 16 kB", &keys, run.size, 16_000).await?;
    run.record_disk_space(keys.len() * 16_000);
    Ok(())
}

pub async fn batches(run: &mut Run) -> io::Result<()> {
    let rows = run.inputs.default_rows(PREFIX, run.inputs.scaled(20_000).next_multiple_of(run.size));
    let batches: Vec<_> = rows.chunks(run.size).collect();
    let step = writes("write in a batch", batches.len()).per("key", rows.len());
    run.measure(step, async |client, number| client.put_batch(batches[number]).await).await
}

/// One of the quotas applies to the writes.
pub async fn quotas(run: &mut Run) -> io::Result<()> {
    let mut client = run.session();
    for prefix in run.inputs.keys("teams/", run.size - 1).iter().map(String::as_str).chain([PREFIX]) {
        client
            .http_with(&format!("PUT /v1/quotas?prefix={prefix}"), r#"{"limit_bytes":100000000000}"#)
            .await?;
    }
    run.settle().await;
    let rows = run.inputs.default_rows(PREFIX, run.inputs.scaled(10_000));
    let batches: Vec<_> = rows.chunks(rows_per_request(&rows)).collect();
    let step = writes("write in a batch", batches.len()).per("key", rows.len());
    run.measure(step, async |client, number| client.put_batch(batches[number]).await).await?;
    run.measure(reads("metrics").clients(1), async |client, _| client.http("GET /metrics").await).await
}

pub async fn connections(run: &mut Run) -> io::Result<()> {
    let keys = run.inputs.keys(PREFIX, 16);
    put(run, "PUT", &keys, 400, run.size).await?;
    get(run, &keys).await?;
    run.measure(writes("connect to the Redis port", 300).clients(4), async |client, _| {
        client.endpoint.session().expect(&format!("EXISTS {}", keys[0]), 1).await
    })
    .await
}

/// The costs are those of both nodes.
pub async fn follower(run: &mut Run) -> io::Result<()> {
    run.load(&run.inputs.default_rows(PREFIX, run.size)).await?;
    let meter = run.meter();
    let follower = run.servers.start_follower(run.size).await?;
    run.finish(meter, writes("start and first sync", 1).per("key", run.size), 1).await?;

    let count = run.inputs.scaled(2_000);
    let rows = run.inputs.default_rows("new/", 3 * count);
    let set = async |client: &mut Session, number: usize| client.set_all(&rows[number..=number], &[]).await;
    run.measure(writes("SET at the member", count), set).await?;
    if run.system.is_peer() {
        return Ok(());
    }
    (run.servers.endpoint, run.sessions) = (follower, Vec::new());
    run.measure(writes("forwarded SET", count), async |client, number| set(client, count + number).await)
        .await?;
    run.measure(writes("forwarded PUT", count), async |client, number| {
        let (key, value) = &rows[2 * count + number];
        client.put(key, value).await
    })
    .await
}

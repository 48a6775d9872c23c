//! Listings, counts, prefix deletes and history, beside etcd.

use std::io;
use std::time::Duration;

use super::PREFIX;
use crate::inputs::value;
use crate::protobuf::number_field;
use crate::run::{Run, ensure, ensure_count, reads, writes};
use crate::session::{Listing, message, rows_per_request};

async fn list(run: &mut Run, name: &'static str, listing: Listing, count: usize) -> io::Result<()> {
    run.measure(reads(name).per("key", count), async |client, _| client.list(PREFIX, listing, count).await)
        .await
}

async fn list_in_every_way(run: &mut Run, count: usize) -> io::Result<()> {
    list(run, "count", Listing::Count, count).await?;
    list(run, "list keys", Listing::Keys, count).await?;
    list(run, "list values", Listing::Values, count).await?;
    if run.system.is_peer() {
        return Ok(());
    }
    for (name, line, cursor) in [
        ("list metadata", format!("GET /v1/kv?prefix={PREFIX}&limit=1000"), "start"),
        ("usage", format!("GET /v1/usage?prefix={PREFIX}"), "after"),
    ] {
        run.measure(reads(name).per("key", count), async |client, _| client.pages(&line, cursor).await)
            .await?;
    }
    Ok(())
}

async fn delete_prefix(run: &mut Run, count: usize) -> io::Result<()> {
    let step = writes("prefix delete", 1).per("key", count);
    run.measure(step, async |client, _| client.delete_prefix(PREFIX).await).await?;
    let step = reads("list the deleted prefix").clients(1);
    run.measure(step, async |client, _| client.list(PREFIX, Listing::Keys, 0).await).await
}

async fn request(run: &mut Run, name: &'static str, line: &str) -> io::Result<()> {
    run.measure(reads(name).clients(1), async |client, _| client.http(line).await).await
}

pub async fn many_keys(run: &mut Run) -> io::Result<()> {
    run.load(&run.inputs.default_rows(PREFIX, run.size)).await?;
    list_in_every_way(run, run.size).await?;
    request(run, "metrics", "GET /metrics").await?;
    if !run.system.is_peer() {
        request(run, "a page of folders", &format!("GET /v1/kv?prefix={PREFIX}&delimiter=/&keys=true"))
            .await?;
        request(run, "dashboard, overview", "GET /").await?;
        request(run, "dashboard, keys", &format!("GET /dashboard/keys?prefix={PREFIX}")).await?;
        request(run, "dashboard, search", "GET /dashboard/keys?search=no-such-key").await?;
        request(run, "dashboard, conflicts", "GET /dashboard/conflicts").await?;
    }
    delete_prefix(run, run.size).await
}

/// Writes sessions outside [`PREFIX`], of which ten expire in each second of the next minute.
pub async fn start_expiring_sessions(run: &mut Run) -> io::Result<()> {
    let mut client = run.session();
    for (number, key) in run.inputs.keys("sessions/", 600).iter().enumerate().rev() {
        client.put_expiring(key, b"user", 1 + number / 10).await?;
    }
    // The first sessions must have expired, and etcd extends the shortest leases to two seconds.
    tokio::time::sleep(Duration::from_secs(2)).await;
    run.settle().await;
    Ok(())
}

pub async fn large_values(run: &mut Run) -> io::Result<()> {
    let count = run.inputs.scaled(2_000);
    run.load(&run.inputs.rows(PREFIX, count, run.size)).await?;
    list_in_every_way(run, count).await?;
    start_expiring_sessions(run).await?;
    list(run, "count while keys expire", Listing::Count, count).await?;
    list(run, "list keys while keys expire", Listing::Keys, count).await?;
    delete_prefix(run, count).await
}

/// One key changes before all others. etcd has no history request, so it reads the first revision.
pub async fn history(run: &mut Run) -> io::Result<()> {
    let rows = run.inputs.default_rows(PREFIX, run.size + 1);
    let ((key, _), others) = rows.split_first().unwrap();
    for version in 0..2 {
        run.session().put(key, &value(version, run.inputs.value_bytes)).await?;
    }
    let batches: Vec<_> = others.chunks(rows_per_request(others)).collect();
    let step = writes("recorded write in a batch", batches.len()).per("key", others.len());
    run.measure(step, async |client, number| client.put_batch(batches[number]).await).await?;

    let step = reads("history of one key").clients(1);
    if run.system.is_peer() {
        let request = message(&[(1, key.as_bytes())], &[(4, 2)]);
        return run
            .measure(step, async |client, _| {
                ensure_count(
                    number_field(&client.etcd("etcdserverpb.KV/Range", &request).await?, 4) as usize,
                    1,
                )
            })
            .await;
    }
    run.measure(step, async |client, _| {
        let response = client.http(&format!("GET /v1/history?key={key}")).await?;
        ensure(String::from_utf8_lossy(&response).contains(key), format_args!("the history lacks {key}"))
    })
    .await?;
    request(run, "dashboard, one key", &format!("GET /dashboard/key?key={key}")).await?;
    let (output, _) = run.servers.shell(&format!("mangrove delete --prefix {PREFIX} --yes")).await?;
    let undo = format!("mangrove undo --yes {}", output.split_whitespace().last().unwrap_or_default());
    run.settle().await;
    run.measure_script(writes("undo a prefix delete", 1).per("key", rows.len()), &undo).await?;
    run.session().list(PREFIX, Listing::Count, rows.len()).await
}

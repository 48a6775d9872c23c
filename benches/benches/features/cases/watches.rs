//! Watches, waiting reads and service discovery.

use std::io;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::sleep;

use super::redis::keys_and_values;
use crate::etcd_adapter::{grpc_frame, receive_data};
use crate::inputs::value;
use crate::run::{Run, reads, writes};
use crate::session::{Listing, Session, message};
use crate::watchers::{PREFIX, Watchers};

/// The pause between paced writes, which keeps a server from combining them.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);

/// Measures writes of new keys until every watcher has them. With one client, each write waits for that.
async fn deliver(run: &mut Run, name: &'static str, watchers: &Watchers, clients: usize) -> io::Result<()> {
    let size = run.size;
    let rows = run.inputs.default_rows(&format!("{PREFIX}{clients}/"), (15_000 / size).clamp(8, 200));
    watchers.take();
    run.measure(
        writes(name, rows.len()).per("event", rows.len() * size).clients(clients),
        async |client, number| {
            client.put(&rows[number].0, &rows[number].1).await?;
            if clients == 1 || number + 1 == rows.len() {
                watchers.wait_for((number + 1) * size).await?;
            }
            Ok(())
        },
    )
    .await
}

pub async fn events(run: &mut Run) -> io::Result<()> {
    let watchers = Watchers::open(&run.servers.endpoint, run.size, "").await?;
    run.settle().await;
    deliver(run, "single writes", &watchers, 1).await?;
    deliver(run, "a burst of writes", &watchers, 8).await
}

/// The cost includes that of the idle server. Mangrove sends heartbeats as often as its libraries ask for them.
pub async fn idle(run: &mut Run) -> io::Result<()> {
    const SECONDS: usize = 10;
    Watchers::open(&run.servers.endpoint, run.size, "&heartbeat=1s").await?;
    sleep(Duration::from_secs(1)).await;
    run.idle_load = 0.0;
    let meter = run.meter();
    sleep(Duration::from_secs(SECONDS as u64)).await;
    run.finish(meter, reads("a second without changes").per("watch", run.size), SECONDS).await
}

/// etcd has no waiting read, so its clients watch.
pub async fn long_polls(run: &mut Run) -> io::Result<()> {
    const NAME: &str = "wait for a key";
    if run.system.is_peer() {
        let watchers = Watchers::open(&run.servers.endpoint, run.size, "").await?;
        run.settle().await;
        return deliver(run, NAME, &watchers, 1).await;
    }
    let rows = run.inputs.default_rows(PREFIX, 8);
    let mut waiters: Vec<Session> = (0..run.size).map(|_| run.session()).collect();
    for waiter in &mut waiters {
        waiter.http("GET /healthz").await?;
    }
    let step = writes(NAME, rows.len()).per("event", rows.len() * run.size);
    run.measure_with(step, &mut [(run.session(), waiters)], async |(writer, waiters), number| {
        let (key, value) = &rows[number];
        let line = format!("GET /v1/kv/{key}?wait=2m");
        let write = async {
            sleep(Duration::from_millis(500)).await;
            writer.put(key, value).await
        };
        tokio::try_join!(try_join_all(waiters.iter_mut().map(|waiter| waiter.http(&line))), write)
    })
    .await
}

/// Instances renew their keys without changing them, and a tenth of them keep a copy of the catalogue.
pub async fn discovery(run: &mut Run) -> io::Result<()> {
    const ADDRESS: &[u8] = b"192.0.2.1:8080";
    const TTL_SECONDS: usize = 900;
    const RENEWALS: usize = 400;
    let (keys, watcher_count) = (run.inputs.keys(PREFIX, run.size), run.size.div_ceil(10));
    let (mut client, mut leases) = (run.session(), Vec::new());
    for key in &keys {
        leases.push(client.put_expiring(key, ADDRESS, TTL_SECONDS).await?);
    }
    let (watchers, _mirrors) = match run.system.is_peer() {
        true => (Watchers::open(&run.servers.endpoint, watcher_count, "").await?, Vec::new()),
        false => Watchers::open_mirrors(&run.servers.endpoint, watcher_count).await?,
    };
    run.settle().await;
    watchers.take();

    let step = writes("renewal", RENEWALS).clients(1);
    if run.system.is_peer() {
        let request = |number: usize| message(&[], &[(1, leases[number % leases.len()])]);
        let stream = client.grpc().await?.open("etcdserverpb.Lease/LeaseKeepAlive", &request(0), false).await;
        run.measure_with(
            step,
            &mut [stream.map_err(io::Error::other)?],
            async |(requests, responses), number| {
                sleep(WRITE_INTERVAL).await;
                requests.send_data(grpc_frame(&request(number)), false).map_err(io::Error::other)?;
                receive_data(responses).await.map_err(io::Error::other)
            },
        )
        .await?;
    } else {
        run.measure(step, async |client, number| {
            sleep(WRITE_INTERVAL).await;
            client.put_expiring(&keys[number % keys.len()], ADDRESS, TTL_SECONDS).await
        })
        .await?;
    }
    let (received, renewals_watched) = (watchers.take(), (RENEWALS * watcher_count) as f64);
    run.record("events to a watcher", "1/renewal", received.events as f64 / renewals_watched);
    run.record("traffic to a watcher", "B/renewal", received.bytes as f64 / renewals_watched);

    run.measure(reads("fetch the catalogue").per("key", keys.len()), async |client, _| {
        match client.endpoint.system.is_peer() {
            true => client.list(PREFIX, Listing::Values, keys.len()).await,
            false => client.http(&format!("GET /v1/discovery/prometheus?prefix={PREFIX}")).await.map(drop),
        }
    })
    .await
}

pub async fn hash(run: &mut Run) -> io::Result<()> {
    const UPDATES: usize = 100;
    let (fields, value_bytes) = (run.inputs.default_rows("", run.size), run.inputs.value_bytes);
    let command = format!("HSET {PREFIX}hash");
    run.session().redis(&command, &keys_and_values(&fields)).await?;
    for (name, watcher_count) in [("HSET", 0), ("HSET with a watcher", 1)] {
        let watchers = Watchers::open(&run.servers.endpoint, watcher_count, "").await?;
        run.settle().await;
        run.measure(writes(name, UPDATES).clients(1).with_bytes(), async |client, number| {
            let value = value(fields.len() + watcher_count * UPDATES + number, value_bytes);
            client.redis(&command, &[fields[number % fields.len()].0.as_bytes(), &value]).await?;
            sleep(WRITE_INTERVAL).await;
            watchers.wait_for((number + 1) * watcher_count).await
        })
        .await?;
        if watcher_count > 0 {
            run.record("traffic to the watcher", "B/request", watchers.take().bytes as f64 / UPDATES as f64);
        }
    }
    Ok(())
}

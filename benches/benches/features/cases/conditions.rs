//! Conditional writes and locks.

use std::cell::RefCell;
use std::io;
use std::time::Duration;

use futures_util::future::try_join_all;
use model::Key;

use super::PREFIX;
use crate::etcd_adapter::GrpcClient;
use crate::inputs::value;
use crate::mangrove_cas::HttpCasClient;
use crate::nats_adapter::NatsClient;
use crate::nodes::wait_until_ready;
use crate::protobuf::bytes_field;
use crate::run::{Run, ensure, ensure_count, reads, writes};
use crate::servers::SystemId;
use crate::session::{Session, message};
use crate::system::{CasClient, CasOutcome, Freshness};

/// The TTL of a lock, which is long enough that it needs no renewal.
const LOCK_SECONDS: usize = 600;

/// The script with which the manual releases a lock over the Redis port.
const RELEASE_SCRIPT: &[u8] =
    br#"if redis.call("get",KEYS[1]) == ARGV[1] then return redis.call("del",KEYS[1]) else return 0 end"#;

pub async fn compare_and_set(run: &mut Run) -> io::Result<()> {
    let slot = &run.servers.endpoint.slot.clone();
    match run.system {
        SystemId::Etcd => measure_conditions(run, async || GrpcClient::connect(slot).await).await,
        SystemId::Nats => measure_conditions(run, async || NatsClient::connect(slot).await).await,
        _ => measure_conditions(run, async || HttpCasClient::connect(slot.client_address).await).await,
    }
}

async fn measure_conditions<C: CasClient>(
    run: &mut Run,
    connect: impl AsyncFn() -> io::Result<C>,
) -> io::Result<()> {
    // The members decide conditions only some time after they are ready.
    let can_decide = async || connect().await?.read("probe", Freshness::Linearizable).await.map(drop);
    wait_until_ready(&mut run.servers.nodes, can_decide).await?;
    let clients = &mut try_join_all((0..8).map(|_| connect())).await?;
    let (keys, bytes) = (run.inputs.keys(PREFIX, run.inputs.scaled(1_000)), run.size);
    let versions: Vec<RefCell<Option<C::Version>>> = keys.iter().map(|_| RefCell::default()).collect();
    for (round, name) in ["create if absent", "compare and set"].into_iter().enumerate() {
        run.measure_with(writes(name, keys.len()).with_bytes(), clients, async |client, number| {
            let (expected, value) = (versions[number].take(), value(2 * number + round, bytes));
            let CasOutcome::Stored(version) =
                client.compare_and_set(&keys[number], expected.as_ref(), &value).await?
            else {
                return Err(io::Error::other("the write was refused"));
            };
            Ok(versions[number].replace(Some(version)))
        })
        .await?;
    }
    run.measure_with(writes("a condition that fails", keys.len()), clients, async |client, number| {
        let outcome = client.compare_and_set(&keys[number], None, b"late").await?;
        ensure(matches!(outcome, CasOutcome::Conflict), format_args!("there was no conflict"))
    })
    .await?;
    run.measure_with(reads("linearizable read"), clients, async |client, number| {
        let row = client.read(&keys[number % keys.len()], Freshness::Linearizable).await?;
        ensure_count(row.map_or(0, |(value, _)| value.len()), bytes)
    })
    .await
}

/// A client of Mangrove's Rust library, or of etcd's lock service with its lease.
enum Locker {
    Mangrove(client::Client),
    Etcd(Session, u64),
}

impl Locker {
    async fn new(mut session: Session) -> io::Result<Self> {
        if session.endpoint.system.is_peer() {
            let lease = session.grant_lease(LOCK_SECONDS).await?;
            return Ok(Self::Etcd(session, lease));
        }
        client::Client::new([session.endpoint.slot.url()]).map(Self::Mangrove).map_err(io::Error::other)
    }

    async fn lock_and_release(&mut self, key: &str) -> io::Result<()> {
        match self {
            Self::Mangrove(client) => {
                let key = Key::new(key.as_bytes().to_vec()).map_err(io::Error::other)?;
                let lock = client.lock(&key, Duration::from_secs(LOCK_SECONDS as u64)).await;
                lock.map_err(io::Error::other)?.release().await.map_err(io::Error::other)
            }
            Self::Etcd(session, lease) => {
                let request = message(&[(1, key.as_bytes())], &[(2, *lease)]);
                let lock = session.etcd("v3lockpb.Lock/Lock", &request).await?;
                let request = message(&[(1, bytes_field(&lock, 2).unwrap_or_default())], &[]);
                session.etcd("v3lockpb.Lock/Unlock", &request).await.map(drop)
            }
        }
    }
}

/// Each client releases a lock as soon as it has it.
pub async fn locks(run: &mut Run) -> io::Result<()> {
    let lockers = (0..run.size).map(|_| Locker::new(run.session()));
    let lockers = &mut try_join_all(lockers).await?;
    let keys = run.inputs.keys(PREFIX, run.inputs.scaled(300).max(2 * run.size));
    // This waits until the members decide conditions.
    lockers[0].lock_and_release("probe").await?;
    for (name, key_count) in
        [("take and release a free lock", keys.len()), ("take and release a shared lock", 1)]
    {
        let step = writes(name, keys.len()).per("lock", keys.len());
        run.measure_with(step, lockers, async |locker, number| {
            locker.lock_and_release(&keys[number % key_count]).await
        })
        .await?;
    }
    Ok(())
}

pub async fn redis_locks(run: &mut Run) -> io::Result<()> {
    let keys = run.inputs.keys(PREFIX, run.size);
    run.measure(writes("SET NX", keys.len()), async |client, number| {
        client.expect(&format!("SET {} owner NX EX {LOCK_SECONDS}", keys[number]), "OK".len()).await
    })
    .await?;
    run.measure(writes("release by a script", keys.len()), async |client, number| {
        ensure_count(
            client.redis("EVAL", &[RELEASE_SCRIPT, b"1", keys[number].as_bytes(), b"owner"]).await?,
            1,
        )
    })
    .await
}

//! Counts the keys of each database for `INFO`.
//!
//! A count can read an index row for each key. Monitors send `INFO` every second, and some clients send it on every
//! connection. One task at a time therefore counts, and a result is reused for a time that grows with its cost.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use service::{Access, Permission, Service, ServiceError, ServiceHandle};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::database::Database;
use crate::keyspace::count_keys;

/// How long `INFO` waits for new counts before it reports the previous ones.
const COUNT_TIMEOUT: Duration = Duration::from_millis(500);
const LIFETIME_MIN: Duration = Duration::from_millis(500);
/// The lifetime that a count of keys gains for each of them.
const MICROS_PER_KEY: u64 = 20;
/// A count of TTLs also passes over the keys of other databases, so it gains this multiple of the time that it took.
const TTL_COUNT_LIFETIME_FACTOR: u64 = 20;

#[derive(Clone, Copy)]
struct Count {
    value: u64,
    valid_until: Instant,
}

impl Count {
    fn new(value: u64, lifetime_micros: u64) -> Self {
        Self { value, valid_until: Instant::now() + LIFETIME_MIN + Duration::from_micros(lifetime_micros) }
    }

    fn is_outdated(self) -> bool {
        self.valid_until <= Instant::now()
    }
}

#[derive(Clone, Copy, Default)]
struct DatabaseCounts {
    keys: Option<Count>,
    keys_with_ttl: Option<Count>,
}

pub(crate) struct KeyCounts {
    databases: [Mutex<DatabaseCounts>; Database::COUNT],
    task_permit: Arc<Semaphore>,
}

impl KeyCounts {
    pub fn new() -> Arc<Self> {
        Arc::new(Self { databases: Default::default(), task_permit: Arc::new(Semaphore::new(1)) })
    }

    /// Returns a line for each database that has keys, has been counted, and may be read by the client.
    pub async fn describe<S: Service>(
        self: &Arc<Self>,
        service: &ServiceHandle<S>,
        access: &Access,
        selected: &Database,
    ) -> Vec<String> {
        if let Ok(permit) = Arc::clone(&self.task_permit).try_acquire_owned() {
            let (counts, service, access, selected) =
                (Arc::clone(self), service.clone(), access.clone(), selected.clone());
            let task = tokio::spawn(async move {
                let _permit = permit;
                counts.refresh(&service, &access, &selected).await
            });
            // A node that cannot read its store must still answer `INFO`.
            let _ = timeout(COUNT_TIMEOUT, task).await;
        }
        let lines = self.readable(access, selected).into_iter().filter_map(|(database, counts)| {
            let counts = *counts.lock();
            let (keys, with_ttl) = (counts.keys?.value, counts.keys_with_ttl?.value);
            (keys > 0).then(|| format!("db{}:keys={keys},expires={}", database.number(), with_ttl.min(keys)))
        });
        lines.collect()
    }

    fn readable(&self, access: &Access, selected: &Database) -> Vec<(Database, &Mutex<DatabaseCounts>)> {
        let databases = selected.all().zip(&self.databases);
        databases
            .filter(|(database, _)| access.check_prefix(Permission::Read, &database.prefix(b"")).is_ok())
            .collect()
    }

    async fn refresh<S: Service>(
        &self,
        service: &ServiceHandle<S>,
        access: &Access,
        selected: &Database,
    ) -> Result<(), ServiceError> {
        for (database, counts) in self.readable(access, selected) {
            let previous = *counts.lock();
            if previous.keys.is_none_or(Count::is_outdated) {
                let keys = count_keys(service, access, &database).await?;
                counts.lock().keys = Some(Count::new(keys, keys * MICROS_PER_KEY));
            }
            if previous.keys_with_ttl.is_none_or(Count::is_outdated) {
                let count = count_keys_with_ttl(service, access, &database).await?;
                counts.lock().keys_with_ttl = Some(count);
            }
        }
        Ok(())
    }
}

async fn count_keys_with_ttl<S: Service>(
    service: &ServiceHandle<S>,
    access: &Access,
    database: &Database,
) -> Result<Count, ServiceError> {
    let started_at = Instant::now();
    let mut count = 0;
    for section in database.sections(b"") {
        // Most sections are empty, and need no pass through the expiry index.
        if service.count(access, vec![section.range.clone()]).await? > 0 {
            count += service.count_with_ttl(access, section.range).await?;
        }
    }
    Ok(Count::new(count, started_at.elapsed().as_micros() as u64 * TTL_COUNT_LIFETIME_FACTOR))
}

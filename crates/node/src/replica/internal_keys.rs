//! Counts the cluster's internal keys, and finds the access tokens that expire next, for the status and the metrics.
//!
//! Both must keep responding while the disk hangs, so they fall back to the previous summary.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::TokenExpiry;
use gossip::clock::ExpiryClockReading;
use model::{Entry, Hlc, RESERVED_PREFIX};
use parking_lot::Mutex;
use service::UnixMillis;
use storage::{LIST_BYTES_MAX, ListingQuery, ListingRow, StoreError};
use transport::access_token::key_prefix;

use super::Replica;
use super::access_tokens::unexpired_tokens;

/// This limit applies separately to current and to replaced tokens. It bounds the series of the metric.
const EXPIRIES_MAX: usize = 100;
const PAGE_ROWS: usize = 256;
const SCAN_TIMEOUT: Duration = Duration::from_millis(500);
/// A summary is reused for this long per key, so that polling a cluster with many tokens costs little.
const REUSE_INTERVAL_PER_KEY: Duration = Duration::from_millis(1);

#[derive(Clone, Default)]
pub struct InternalKeySummary {
    pub count: u64,
    pub expiring_tokens: Vec<TokenExpiry<UnixMillis>>,
}

#[derive(Default)]
pub(super) struct SummaryCache {
    summary: Mutex<InternalKeySummary>,
    /// A scan holds this lock, so a hung disk blocks only one thread.
    fresh_until: Arc<tokio::sync::Mutex<Option<Instant>>>,
}

impl Replica {
    pub async fn summarize_internal_keys(self: &Arc<Self>) -> InternalKeySummary {
        if self.supervisor.watchdog.hang_reason().is_none() {
            let _ = tokio::time::timeout(SCAN_TIMEOUT, refresh(Arc::clone(self))).await;
        }
        self.internal_keys.summary.lock().clone()
    }
}

async fn refresh(replica: Arc<Replica>) {
    let mut fresh_until = Arc::clone(&replica.internal_keys.fresh_until).lock_owned().await;
    if fresh_until.is_some_and(|time| Instant::now() < time) {
        return;
    }
    let task = tokio::task::spawn_blocking(move || match scan(&replica) {
        Ok(summary) => {
            let count = u32::try_from(summary.count).unwrap_or(u32::MAX);
            *fresh_until = Instant::now().checked_add(REUSE_INTERVAL_PER_KEY * count);
            *replica.internal_keys.summary.lock() = summary;
        }
        Err(error) => tracing::debug!(%error, "the internal keys cannot be read"),
    });
    let _ = task.await;
}

fn scan(replica: &Replica) -> Result<InternalKeySummary, StoreError> {
    let (now, token_prefix) = (replica.now_for_expiry(), key_prefix());
    let mut query = ListingQuery {
        prefix: RESERVED_PREFIX.to_vec(),
        include_entries: true,
        // The store counts an expired key until it is removed, so this listing includes it.
        now: Hlc::ZERO,
        list_reserved_keys: true,
        ..ListingQuery::default()
    };
    let (mut count, mut current, mut replaced) = (0, Vec::new(), Vec::new());
    loop {
        let page = replica.store.list(&query, PAGE_ROWS, LIST_BYTES_MAX)?;
        for row in &page.rows {
            let ListingRow::Key(key, Some(entry)) = row else { continue };
            count += 1;
            if let Some(name) = key.as_bytes().strip_prefix(token_prefix.as_slice()) {
                let (last, earlier) = expiries(&String::from_utf8_lossy(name), entry, now);
                current.extend(last);
                replaced.extend(earlier);
            }
        }
        for tokens in [&mut current, &mut replaced] {
            tokens.sort_by_key(|token| token.remaining_ms);
            tokens.truncate(EXPIRIES_MAX);
        }
        let Some(next) = page.next else {
            return Ok(InternalKeySummary { count, expiring_tokens: [current, replaced].concat() });
        };
        query.start = Some(next.as_bytes().to_vec());
    }
}

/// Returns the expiry of the token's longest-lived secret, and that of the first secret to expire before it.
fn expiries(
    name: &str,
    entry: &Entry,
    now: ExpiryClockReading,
) -> (Option<TokenExpiry<UnixMillis>>, Option<TokenExpiry<UnixMillis>>) {
    let times = || unexpired_tokens(entry, now.now_ms).map(|sibling| sibling.expiry());
    let (first, last) = (times().min(), times().max());
    let describe = |expiry: Option<model::Expiry>, replaced| {
        Some(TokenExpiry {
            name: name.to_owned(),
            expires: UnixMillis(now.to_wall_ms(expiry?)?),
            remaining_ms: expiry?.time()?.millis().saturating_sub(now.now_ms),
            replaced,
        })
    };
    (describe(last, false), describe(first.filter(|_| first != last), true))
}

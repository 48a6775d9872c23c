//! Measures the keys and bytes under a prefix, one page at a time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::UsagePage;
use model::{Hlc, KEY_BYTES_MAX, Key, RESERVED_PREFIX};
use service::{ServiceError, UsageRequest};
use storage::{Store, StoreError};

use super::Replica;
use super::errors::to_service_error;
use super::listing::run_blocking;

const KEYS_PER_READ: usize = 256;
/// A page ends once its folders have this size, so it needs no share of the memory for large reads.
const PAGE_BYTES: usize = 128 << 10;
/// The size of a folder in a page, apart from its name.
const FOLDER_OVERHEAD_BYTES: usize = 48;
/// A page ends after this time, so that a slow disk does not make the client give up.
const PAGE_DURATION: Duration = Duration::from_millis(250);

pub(crate) async fn measure(replica: Arc<Replica>, request: UsageRequest) -> Result<UsagePage, ServiceError> {
    let now = Hlc::end_of_millisecond(replica.now_for_expiry().now_ms);
    let page = run_blocking(&replica, move |replica| read_page(&replica.store, &request, now));
    page.await?.map_err(|error| to_service_error(&error))
}

fn read_page(store: &Store, request: &UsageRequest, now: Hlc) -> Result<UsagePage, StoreError> {
    let started_at = Instant::now();
    let mut page = UsagePage::default();
    let mut after = request.after.clone();
    let mut key_count = 0;
    let mut page_bytes = 0;
    loop {
        // The extra key shows whether another page follows.
        let read_limit = KEYS_PER_READ.min(request.limit.saturating_sub(key_count).saturating_add(1));
        let sizes = store.live_sizes(&request.prefix, after.as_ref(), read_limit, now)?;
        if sizes.is_empty() {
            return Ok(page);
        }
        let is_late = started_at.elapsed() >= PAGE_DURATION;
        for (key, bytes) in sizes {
            // The cursor skips all reserved keys at once, so that it never reveals one.
            if key.is_reserved() {
                after = last_reserved_key();
                break;
            }
            if key_count > 0 && (key_count >= request.limit || page_bytes >= PAGE_BYTES || is_late) {
                page.next = after;
                return Ok(page);
            }
            let folder_count = page.folders.len();
            if let Some(bytes) = bytes {
                request.add_key(&mut page, &key, bytes);
            }
            if let Some(folder) = page.folders.get(folder_count) {
                page_bytes += folder.prefix.as_bytes().len() + FOLDER_OVERHEAD_BYTES;
            }
            key_count += 1;
            after = Some(key);
        }
    }
}

/// Returns the greatest key that can have the reserved prefix.
fn last_reserved_key() -> Option<Key> {
    let mut bytes = RESERVED_PREFIX.to_vec();
    bytes.resize(KEY_BYTES_MAX, u8::MAX);
    Key::new(bytes).ok()
}

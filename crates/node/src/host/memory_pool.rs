//! Limits the memory that large reads use between the store and the encoded response.
//!
//! A read first tries to reserve its memory without waiting, as it learns the sizes of its records. If that fails, it
//! waits in a fair queue and reads again. A request holds no permit while it waits, so requests cannot deadlock.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use service::{MemoryPermit, ServiceError};
use settings::Settings;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// A read reserves this multiple of the stored size, for the record, the decoded entry and a JSON encoding.
const READ_AMPLIFICATION: usize = 4;
/// How long a request waits for memory before it is rejected.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Reads up to this size reserve nothing, because the limit on concurrent requests bounds their total.
const UNRESERVED_READ_BYTES_MAX: usize = 16 << 10;

/// An amount of memory that requests share. A request that needs more than all of it runs alone.
#[derive(Debug)]
pub struct MemoryPool {
    /// Has one permit for each byte.
    available: Arc<Semaphore>,
    total_bytes: u32,
    unreserved_bytes_max: usize,
}

impl MemoryPool {
    /// Creates a pool that ignores sizes up to `unreserved_bytes_max`.
    pub fn new(total_bytes: u64, unreserved_bytes_max: usize) -> Self {
        let total_bytes = u32::try_from(total_bytes.min(Semaphore::MAX_PERMITS as u64)).unwrap_or(u32::MAX);
        Self { available: Arc::new(Semaphore::new(total_bytes as usize)), total_bytes, unreserved_bytes_max }
    }

    pub fn for_reads(settings: &Settings) -> Self {
        Self::new(settings.response_memory_max / 2, UNRESERVED_READ_BYTES_MAX)
    }

    /// Grows `permit` so that it covers a read of `stored_bytes` in total. Returns false if that would need a wait.
    pub fn try_reserve_read(&self, permit: &mut MemoryPermit, stored_bytes: usize) -> bool {
        self.needs_no_reservation(stored_bytes)
            || self.try_reserve(permit, stored_bytes.saturating_mul(READ_AMPLIFICATION))
    }

    pub fn needs_no_reservation(&self, stored_bytes: usize) -> bool {
        stored_bytes <= self.unreserved_bytes_max
    }

    /// Grows `permit` to a total of `bytes`. Returns false if that would need a wait.
    pub fn try_reserve(&self, permit: &mut MemoryPermit, bytes: usize) -> bool {
        let reserved_bytes = permit.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let missing_bytes = self.clamp(bytes).saturating_sub(self.clamp(reserved_bytes));
        if bytes <= self.unreserved_bytes_max || missing_bytes == 0 {
            return true;
        }
        let Ok(added) = Arc::clone(&self.available).try_acquire_many_owned(missing_bytes) else {
            return false;
        };
        match permit {
            Some(permit) => permit.merge(added),
            None => *permit = Some(added),
        }
        true
    }

    /// Releases `permit`, and then waits for one that covers a read of `stored_bytes`.
    ///
    /// # Errors
    /// Returns [`ServiceError::Overloaded`] if the memory does not become available in time.
    pub async fn reserve_read(
        &self,
        permit: &mut MemoryPermit,
        stored_bytes: usize,
    ) -> Result<(), ServiceError> {
        *permit = None;
        let bytes = self.clamp(stored_bytes.saturating_mul(READ_AMPLIFICATION));
        // The timer is large, and would be part of the future of every read.
        let acquired =
            Box::pin(timeout(WAIT_TIMEOUT, Arc::clone(&self.available).acquire_many_owned(bytes))).await;
        *permit = Some(acquired.ok().and_then(Result::ok).ok_or(ServiceError::Overloaded)?);
        // Each large read wakes the next one, so a worker could run dozens of them before it polls the sockets again.
        tokio::task::yield_now().await;
        Ok(())
    }

    fn clamp(&self, bytes: usize) -> u32 {
        u32::try_from(bytes).unwrap_or(u32::MAX).min(self.total_bytes)
    }
}

/// Keeps as much of `permit` as `data` needs until the last clone of the result is dropped.
pub fn attach_permit(data: Bytes, permit: MemoryPermit) -> Bytes {
    let Some(mut permit) = permit else { return data };
    drop(permit.split(permit.num_permits().saturating_sub(data.len())));
    Bytes::from_owner(ReservedBytes { data, _permit: permit })
}

struct ReservedBytes {
    data: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn readers_that_both_outgrow_their_permits_take_turns() {
        let pool = MemoryPool::new(4_000, 10);
        let [mut first, mut second] = [None, None];
        assert!(pool.try_reserve_read(&mut first, 500) && pool.try_reserve_read(&mut second, 500));
        assert!(!pool.try_reserve_read(&mut first, 501));
        assert!(pool.try_reserve_read(&mut None, 10), "a small read never waits");
        let grow = async |mut permit| pool.reserve_read(&mut permit, 1_000_000).await;
        assert_eq!(tokio::join!(grow(first), grow(second)), (Ok(()), Ok(())));
    }

    #[test]
    fn attached_permit_covers_only_the_data_and_lasts_as_long() {
        let (pool, mut permit) = (MemoryPool::new(4_000, 10), None);
        assert!(pool.try_reserve_read(&mut permit, 1_000));
        let data = attach_permit(vec![0; 1_000].into(), permit);
        assert!(pool.try_reserve(&mut None, 3_000) && !pool.try_reserve(&mut None, 3_001));
        drop(data);
        assert!(pool.try_reserve(&mut None, 4_000));
    }
}

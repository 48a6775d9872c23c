//! Makes the allocator return freed memory to the operating system while the node is idle.
//!
//! mimalloc releases memory a second after it was freed, but checks that deadline only when it frees a whole page
//! of its heap. An idle node frees no pages, so everything that its last burst of work freed would stay resident.

use std::hint::black_box;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(2);
/// An allocation of this size has a page to itself.
const PAGE_ALLOCATION_BYTES: usize = 1 << 20;

/// Frees a page at regular intervals. The page is never written, so it takes no physical memory.
pub(super) async fn release_periodically() {
    loop {
        tokio::time::sleep(INTERVAL).await;
        drop(black_box(Vec::<u8>::with_capacity(PAGE_ALLOCATION_BYTES)));
    }
}

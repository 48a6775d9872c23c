//! Makes the allocator return freed memory to the operating system while the node is idle.
//!
//! mimalloc releases memory a second after it was freed, but checks that deadline only when it frees a whole page
//! of its heap. An idle node frees no pages, so everything that its last burst of work freed would stay resident.

use std::hint::black_box;

/// An allocation of this size has a page to itself.
const PAGE_ALLOCATION_BYTES: usize = 1 << 20;

/// Frees a page. The page is never written, so it takes no physical memory.
pub(super) fn release() {
    drop(black_box(Vec::<u8>::with_capacity(PAGE_ALLOCATION_BYTES)));
}

//! Lets requests overtake the bulk work of a repair on a machine whose cores are all busy.
//!
//! A durable write wakes several threads in turn, and each may wait for the scheduler's next tick, which is often 4 ms
//! away. Bulk work therefore offers its core about once a millisecond. Unlike a low priority, this cannot starve a thread
//! that holds the store's write lock.

/// Fewer rows are too little work to give up the rest of a time slice.
const ROWS_MIN: usize = 256;

/// Offers the core to other threads, between two steps of about `row_count` rows.
pub(crate) fn yield_core(row_count: usize) {
    if row_count >= ROWS_MIN {
        std::thread::yield_now();
    }
}

//! Room on the disk: below some free space a node takes no more values from clients, so that it can still delete, repair and
//! write down what it must. A store whose disk is full would stop for good.
//!
//! What other members send is always taken: a node that refused it would differ from them for as long as its disk is full. And a
//! full disk here stops no writes elsewhere: the others can do without this member, and an alert tells of it long before.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http_api::ServiceError;
use tokio_util::sync::CancellationToken;

use super::measures;
use super::member::NodeState;

/// How often the disk is looked at. Between two looks clients can write some hundred MB on the fastest ones.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Where nobody says how much is kept free: this part of the disk, and no more than so many bytes.
const KEPT_PART: u64 = 20;
const KEPT_BYTES_MAX: u64 = 256 << 20;

/// Once it was too little, so much more than that must be free before clients may write again: a tenth.
const AGAIN_PART: u64 = 10;

/// How much room there is.
#[derive(Debug, Default)]
pub struct Space {
    free: AtomicU64,
    /// How much is kept free; 0 while there is enough.
    lacking: AtomicU64,
}

impl Space {
    /// Whether clients may write values.
    pub fn room(&self) -> Result<(), ServiceError> {
        match self.lacking.load(Ordering::Relaxed) {
            0 => Ok(()),
            kept_bytes => {
                let free_bytes = self.free.load(Ordering::Relaxed);
                Err(ServiceError::DiskNearlyFull { free_bytes, kept_bytes })
            }
        }
    }

    /// Takes in a look: bytes that are free, and how many are to be. Says whether that changes what clients may do.
    fn looked(&self, free: u64, kept: u64) -> bool {
        self.free.store(free, Ordering::Relaxed);
        let lacks = self.lacking.load(Ordering::Relaxed) != 0;
        let wanted = if lacks { kept.saturating_add(kept / AGAIN_PART) } else { kept };
        let lacking = if free < wanted { kept } else { 0 };
        self.lacking.store(lacking, Ordering::Relaxed);
        (lacking != 0) != lacks
    }
}

/// What is kept free of a disk of so many bytes.
pub fn kept(said: Option<u64>, size: u64) -> u64 {
    said.unwrap_or_else(|| (size / KEPT_PART).min(KEPT_BYTES_MAX))
}

/// Looks at the disk until the node stops.
pub fn follow(node_state: &Arc<NodeState>, data_dir: PathBuf, said: Option<u64>, stop: CancellationToken) {
    let node_state = Arc::clone(node_state);
    tokio::spawn(async move {
        loop {
            let data_dir = data_dir.clone();
            // A disk that hangs keeps this thread, and no other one.
            let look = move || (measures::room(&data_dir), storage::moved_aside(&data_dir.join("engine")));
            let (room, aside) = tokio::task::spawn_blocking(look).await.unwrap_or_default();
            node_state.set_moved_aside(aside);
            if let Some((free, size)) = room {
                let kept = kept(said, size);
                if node_state.space.looked(free, kept) {
                    tell(node_state.space.room().is_ok(), free, kept);
                }
            }
            if stop.run_until_cancelled(tokio::time::sleep(LOOK_EVERY)).await.is_none() {
                return;
            }
        }
    });
}

fn tell(has_room: bool, free: u64, kept: u64) {
    if has_room {
        tracing::info!(free, kept, "the disk has room again: clients' writes are taken");
    } else {
        tracing::error!(
            free,
            kept,
            "the disk is nearly full: clients' writes are refused, deletes and repair go on; make room, or lower disk_kept_free"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_write_while_enough_is_free_and_again_once_it_is_a_little_more() {
        let space = Space::default();
        for (free, changes, writes) in [
            (1_000, false, true),
            (999, true, false),
            (1_000, false, false),
            (1_099, false, false),
            (1_100, true, true),
        ] {
            assert_eq!((space.looked(free, 1_000), space.room().is_ok()), (changes, writes), "{free}");
        }
        assert!(!space.looked(0, 0) && space.room().is_ok(), "nothing is kept free where nobody wants it");
        let full = Err(ServiceError::DiskNearlyFull { free_bytes: 7, kept_bytes: 8 });
        assert_eq!((space.looked(7, 8), space.room()), (true, full));
    }

    #[test]
    fn of_a_small_disk_a_part_is_kept_free_and_of_a_large_one_no_more_than_that() {
        assert_eq!(kept(None, 40 << 20), 2 << 20);
        assert_eq!(kept(None, 1 << 40), 256 << 20);
        assert_eq!((kept(Some(0), 1 << 40), kept(Some(5), 1 << 40)), (0, 5));
    }
}

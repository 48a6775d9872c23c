//! Reading a record before the critical section, and knowing within it whether the record is still the same.
//!
//! A read may wait for the disk, and verifies what it finds. It is the longest part of most writes, so writers do it side by side.
//! Each token has a version, which it shares with others. A writer notes the version, reads, takes the lock, and reads again only if
//! the version has changed.

use std::sync::atomic::{AtomicU32, Ordering};

/// A section of a merge changes 3 % of so many.
const STRIPE_COUNT: usize = 4_096;

/// How often the records of each group of tokens were written.
pub(super) struct StripedVersions(Box<[AtomicU32]>);

/// The version of a token at some moment.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Version(u32);

impl StripedVersions {
    pub(super) fn new() -> StripedVersions {
        StripedVersions(std::iter::repeat_with(AtomicU32::default).take(STRIPE_COUNT).collect())
    }

    /// A read that begins after this call sees every write that the version counts.
    pub(super) fn get(&self, token: u64) -> Version {
        Version(self.stripe(token).map_or(0, |version| version.load(Ordering::Acquire)))
    }

    /// In the critical section, once the engine has the write.
    pub(super) fn increment(&self, token: u64) {
        if let Some(version) = self.stripe(token) {
            version.fetch_add(1, Ordering::Release);
        }
    }

    /// By the low bits: merges that run side by side are neighbours in token order.
    fn stripe(&self, token: u64) -> Option<&AtomicU32> {
        self.0.get(token as usize % STRIPE_COUNT)
    }
}

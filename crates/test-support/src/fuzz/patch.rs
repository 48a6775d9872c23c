//! Applies arbitrary bytes as a patch. This code is shared by the fuzz target `patch` and by regular tests.

use model::{DigestKey, Dot, Entry, Hlc, Key, Patch, WriterId};

use crate::hashes::{extend_ttl, remove_field, set_field};

const DIGEST_KEY: DigestKey = DigestKey([7; 32]);

fn dot(writer: u64, ms: u64) -> Dot {
    Dot { hlc: Hlc::new(1_700_000_000_000 + ms, 0), writer: WriterId(writer) }
}

fn key() -> Key {
    Key::new("hash").unwrap()
}

/// Returns the version from which the sender and the receiver have diverged.
fn common_version() -> Entry {
    let mut entry = Entry::default();
    (0..8).for_each(|field| set_field(&mut entry, field, dot(1, field)));
    entry
}

/// Returns a patch that replaces a field, removes another and updates the TTL, and the entry that it describes.
pub fn example() -> (Patch, Entry) {
    let mut entry = common_version();
    set_field(&mut entry, 0, dot(1, 10));
    remove_field(&mut entry, 1, dot(1, 11));
    extend_ttl(&mut entry, dot(1, 12));
    let changed = [dot(1, 0), dot(1, 1), dot(1, 10)].into();
    (Patch::new(&entry, entry.digest(&key(), &DIGEST_KEY), &changed).unwrap(), entry)
}

/// Applies `data` at a receiver that has concurrently replaced three fields. Asserts that a resulting entry has the digest
/// that the patch states.
pub fn fuzz_patch(data: &[u8]) -> Option<Entry> {
    let (common, mut stored) = (common_version(), common_version());
    (1..4).for_each(|field| set_field(&mut stored, field, dot(2, 20 + field)));
    let entry = Patch(data.to_vec().into()).apply(&key(), &stored, &common.siblings()[1..4], &DIGEST_KEY)?;
    assert_eq!(entry.digest(&key(), &DIGEST_KEY).to_be_bytes(), data[..16]);
    Some(entry)
}

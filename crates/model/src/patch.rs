//! Patches, which describe an entry to a replica that already has most of its siblings.
//!
//! A patch carries the new siblings and names the removed ones. The entry's other siblings are *kept*: the receiver
//! takes them from its own entry, and the patch gives only their TTLs. The receiver rebuilds exactly the sender's entry
//! and checks its digest, so a wrong assumption about the receiver costs traffic but never changes data.
//!
//! Numbers in parentheses are the sizes of big-endian integers, and all other numbers are varints.
//!
//! ```text
//! patch  digest (16), fingerprint (16), removed count, (time, writer)*, run count, run*, partial entry
//! run    the number of consecutive kept siblings, and their TTL: update time, expiry
//! ```
//!
//! The partial entry is the entry without its kept siblings, in the encoding of [`crate::compact`]. The *fingerprint* is
//! the XOR of the hashes of the kept siblings' dots.

use std::collections::BTreeSet;
use std::iter;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::{Reader, corrupt, write_varint};
use crate::{DigestKey, Dot, Entry, EntryDecodeError, Expiry, Key, Sibling, Ttl, WriterId, compact};

/// An encoded patch. It is validated only when it is applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Patch(pub Bytes);

struct DecodedPatch {
    digest: u128,
    fingerprint: u128,
    removed: BTreeSet<Dot>,
    ttl_runs: Vec<(usize, Ttl)>,
    partial: Entry,
}

impl Patch {
    /// An entry with a smaller [`Entry::estimated_size`] is always sent whole.
    pub const ENTRY_BYTES_MIN: usize = 768;
    /// The number of replaced siblings that [`Patch::apply`] may restore.
    pub const REPLACED_SIBLINGS_MAX: usize = 80;
    /// The number of the newest stored siblings that it may drop. The sum of both numbers is far enough below the 128 bits
    /// of a fingerprint that only one choice fits.
    const NEWEST_SIBLINGS_MAX: usize = 32;
    /// The maximum length of the list of removed siblings, and of the list of TTL runs.
    const LIST_LEN_MAX: u64 = 1 << 16;

    /// Describes `entry`, which has this `digest`. `changed` has the dots of the siblings that were added or removed
    /// since the receiver's version. Returns `None` if the patch would save nothing.
    pub fn new(entry: &Entry, digest: u128, changed: &BTreeSet<Dot>) -> Option<Self> {
        let (added, kept): (Vec<&Sibling>, Vec<&Sibling>) =
            entry.siblings().iter().partition(|sibling| changed.contains(&sibling.dot()));
        let removed: Vec<&Dot> = changed.iter().filter(|dot| entry.sibling(**dot).is_none()).collect();
        let runs = || kept.chunk_by(|a, b| a.ttl() == b.ttl());

        let mut out = [digest, fingerprint(kept.iter().copied())].map(u128::to_be_bytes).concat();
        write_varint(removed.len() as u64, &mut out);
        for dot in removed {
            write_varint(dot.hlc.as_u64(), &mut out);
            write_varint(dot.writer.0, &mut out);
        }
        write_varint(runs().count() as u64, &mut out);
        for run in runs() {
            let ttl = run.first()?.ttl();
            for number in [run.len() as u64, ttl.updated.as_u64(), ttl.expiry.as_u64()] {
                write_varint(number, &mut out);
            }
        }
        if out.len() >= kept.iter().map(|sibling| sibling.estimated_size()).sum() {
            return None;
        }
        let added = added.into_iter().cloned().collect();
        compact::encode_into(
            &Entry::from_parts(entry.context().clone(), added, entry.max_expiry()).ok()?,
            &mut out,
        );
        Some(Self(out.into()))
    }

    /// Rebuilds the sender's entry from the receiver's `stored` entry. Returns `None` if the patch is malformed, or if
    /// the result does not have the sender's digest.
    ///
    /// `stored` may have writes that the sender has not seen. The sender then keeps some of the siblings that the
    /// receiver has recently `replaced`. Conversely, the sender may have skipped a version, and then does not name the
    /// short-lived siblings of that version as removed. The fingerprint identifies the siblings of both kinds.
    pub fn apply(
        &self,
        key: &Key,
        stored: &Entry,
        replaced: &[Sibling],
        digest_key: &DigestKey,
    ) -> Option<Entry> {
        let patch = self.decode().ok()?;
        let may_be_kept = |sibling: &&Sibling| {
            let dot = sibling.dot();
            patch.partial.context().covers(dot)
                && patch.partial.sibling(dot).is_none()
                && !patch.removed.contains(&dot)
        };
        let mut kept: Vec<&Sibling> = stored.siblings().iter().filter(may_be_kept).collect();
        let restorable =
            replaced.iter().filter(may_be_kept).filter(|sibling| stored.sibling(sibling.dot()).is_none());
        let mut candidates = kept.split_off(kept.len().saturating_sub(Self::NEWEST_SIBLINGS_MAX));
        candidates.extend(restorable.take(Self::REPLACED_SIBLINGS_MAX));
        kept.extend(subset_with_fingerprint(
            candidates,
            patch.fingerprint ^ fingerprint(kept.iter().copied()),
        )?);
        kept.sort_by_key(|sibling| sibling.dot());

        let ttls = patch.ttl_runs.into_iter().flat_map(|(length, ttl)| iter::repeat_n(ttl, length));
        let (context, mut siblings, max_expiry) = patch.partial.into_parts();
        siblings.extend(kept.into_iter().zip(ttls).map(|(sibling, ttl)| match sibling.ttl() == ttl {
            true => sibling.clone(),
            false => sibling.rewritten(sibling.dot(), ttl),
        }));
        siblings.sort_by_key(Sibling::dot);
        let entry = Entry::from_parts(context, siblings, max_expiry).ok()?;
        (entry.digest(key, digest_key) == patch.digest).then_some(entry)
    }

    fn decode(&self) -> Result<DecodedPatch, EntryDecodeError> {
        let mut reader = Reader(&self.0);
        let digest = u128::from_be_bytes(reader.read_array()?);
        let fingerprint = u128::from_be_bytes(reader.read_array()?);
        let (mut removed, mut ttl_runs) = (BTreeSet::new(), Vec::new());
        for _ in 0..Self::read_list_len(&mut reader)? {
            removed.insert(Dot { hlc: reader.read_hlc()?, writer: WriterId(reader.read_varint()?) });
        }
        for _ in 0..Self::read_list_len(&mut reader)? {
            let length = usize::try_from(reader.read_varint()?).unwrap_or(usize::MAX);
            ttl_runs
                .push((length, Ttl { updated: reader.read_hlc()?, expiry: Expiry::at(reader.read_hlc()?) }));
        }
        Ok(DecodedPatch { digest, fingerprint, removed, ttl_runs, partial: compact::decode(reader.0)? })
    }

    fn read_list_len(reader: &mut Reader<'_>) -> Result<u64, EntryDecodeError> {
        Some(reader.read_varint()?)
            .filter(|len| *len <= Self::LIST_LEN_MAX)
            .ok_or_else(|| corrupt("a list is too long"))
    }
}

/// The hash of a dot need not resist attacks, because the digest verifies the result. It uses the SplitMix64 finalizer.
fn fingerprint<'a>(siblings: impl IntoIterator<Item = &'a Sibling>) -> u128 {
    let mix = |x: u64| {
        let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    };
    siblings.into_iter().map(Sibling::dot).fold(0, |sum, dot| {
        let high = mix(mix(dot.hlc.as_u64()) ^ dot.writer.0);
        sum ^ ((u128::from(high) << 64) | u128::from(mix(high ^ dot.hlc.as_u64())))
    })
}

/// Finds the subset of at most 128 `candidates` that has the fingerprint `target`, by Gaussian elimination over GF(2).
fn subset_with_fingerprint(candidates: Vec<&Sibling>, target: u128) -> Option<Vec<&Sibling>> {
    // A row is a fingerprint and the bit mask of its subset. No row has the highest bit of an earlier one.
    let mut rows: Vec<(u128, u128)> = Vec::new();
    let reduce = |rows: &[(u128, u128)], row: (u128, u128)| {
        rows.iter().fold(
            row,
            |row, pivot| if row.0 ^ pivot.0 < row.0 { (row.0 ^ pivot.0, row.1 ^ pivot.1) } else { row },
        )
    };
    for (index, candidate) in candidates.iter().enumerate() {
        rows.push(reduce(&rows, (fingerprint([*candidate]), 1 << index)));
    }
    let (remainder, mask) = reduce(&rows, (target, 0));
    let subset = candidates.into_iter().enumerate().filter(|(index, _)| (mask >> index) & 1 == 1);
    (remainder == 0).then(|| subset.map(|(_, sibling)| sibling).collect())
}

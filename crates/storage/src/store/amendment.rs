//! Encodes the rows with which a TTL update avoids writing a large value again.
//!
//! ```text
//! key    "amendment " | engine key
//! value  digest of the base (16) | offset (4) | length (4) | length of the head (4) | head | tail
//! ```

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use model::compact::SiblingFields;

use super::record::{self, DIGEST_BYTES};
use crate::engine::INLINE_PREFIX_BYTES;
use crate::engine::chunks::INLINE_BYTES_MAX;

pub(crate) const ROW_PREFIX: &[u8] = b"amendment ";
/// A record is amended only if all that surrounds its value has at most this size.
const SURROUNDING_BYTES_MAX: usize = 1 << 10;

/// A row that stands for a newer version of a stored record, its *base*. That version consists of a new *head*, a range of
/// the base, and a new *tail*. An amendment has no effect on any other record than its base.
#[derive(Clone, Debug)]
pub(crate) struct Amendment(pub Bytes);

struct Parts<'a> {
    head: &'a [u8],
    kept: Range<usize>,
    tail: &'a [u8],
}

/// Returns the value of a record if it is large, its TTL has been updated, and the record has little else.
pub(super) fn renewed_value(record: &[u8]) -> Option<&[u8]> {
    if record.len() <= INLINE_BYTES_MAX {
        return None;
    }
    let is_renewed = |sibling: &SiblingFields<'_>| {
        sibling.extension.ttl_updated > sibling.dot.hlc
            && sibling.value.len() > INLINE_BYTES_MAX
            && record.len() - sibling.value.len() <= SURROUNDING_BYTES_MAX
    };
    Some(record::parse(record)?.siblings.into_iter().find(is_renewed)?.value)
}

/// Returns the position of `part`, which is a slice of `whole`.
fn offset_in(whole: &[u8], part: &[u8]) -> Option<usize> {
    whole.element_offset(part.first()?)
}

impl Amendment {
    /// Returns the amendment that turns `base` into `record`, if both have the [`renewed_value`] of the latter.
    pub(super) fn between(base: &[u8], record: &[u8]) -> Option<Self> {
        let value = renewed_value(record)?;
        let stored_value =
            record::parse(base)?.siblings.into_iter().find(|sibling| sibling.value == value)?.value;
        // The head has the start of the value, so that it suffices for a read of the record's prefix.
        let start = offset_in(record, value)?;
        let (head, tail) = (record.get(..start + INLINE_PREFIX_BYTES)?, record.get(start + value.len()..)?);
        let mut row = base.get(..DIGEST_BYTES)?.to_vec();
        for number in [
            offset_in(base, stored_value)? + INLINE_PREFIX_BYTES,
            value.len() - INLINE_PREFIX_BYTES,
            head.len(),
        ] {
            row.put_u32(number.try_into().ok()?);
        }
        row.put_slice(head);
        row.put_slice(tail);
        Some(Self(row.into()))
    }

    /// Returns whether a stored record, of which the header suffices, is the base.
    pub(crate) fn applies_to(&self, stored: &[u8]) -> bool {
        stored.get(..DIGEST_BYTES).is_some_and(|digest| self.0.starts_with(digest))
    }

    fn parts(&self) -> Option<Parts<'_>> {
        let mut row = self.0.get(DIGEST_BYTES..)?;
        let mut read_number = || row.try_get_u32().ok().map(|number| number as usize);
        let (offset, len, head_len) = (read_number()?, read_number()?, read_number()?);
        let (head, tail) = row.split_at_checked(head_len)?;
        Some(Parts { head, kept: offset..offset.checked_add(len)?, tail })
    }

    /// Returns the amended record. A damaged amendment results in a record that fails its verification.
    pub(crate) fn apply(&self, base: &[u8]) -> Bytes {
        let join = |Parts { head, kept, tail }| Some([head, base.get(kept)?, tail].concat());
        self.parts().and_then(join).unwrap_or_default().into()
    }

    /// Returns the first [`INLINE_PREFIX_BYTES`] of the amended record.
    pub(crate) fn record_prefix(&self) -> &[u8] {
        self.parts().and_then(|parts| parts.head.get(..INLINE_PREFIX_BYTES)).unwrap_or_default()
    }

    pub(super) fn record_len(&self) -> usize {
        self.parts().map_or(0, |parts| parts.head.len() + parts.kept.len() + parts.tail.len())
    }
}

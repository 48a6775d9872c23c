//! Recognises the values that may be locks, which imports, undos and recoveries must leave to their holders.
//!
//! A *lock* is a plain value with a TTL that a condition has written, or that has the format of Mangrove's own locks. Nothing else
//! distinguishes the lock of a Redis library from a session.

use crate::{Dot, Entry, Expiry, Hlc, Kind, Sibling};

const NONCE_DIGITS: usize = 32;

/// Returns whether a value is text that ends with a space and 32 hexadecimal digits, as the locks and the waiters' tickets of
/// Mangrove's command and libraries do.
pub fn has_lock_format(value: &[u8], content_type: Option<&str>) -> bool {
    content_type.is_some_and(|content_type| content_type.starts_with("text/plain"))
        && matches!(
            value.last_chunk::<{ NONCE_DIGITS + 1 }>(),
            Some([b' ', nonce @ ..]) if nonce.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
        )
}

impl Entry {
    /// Returns the newest lock that has not expired at `time`.
    pub fn lock_at(&self, time: Hlc) -> Option<&Sibling> {
        let is_lock = |sibling: &&Sibling| {
            sibling.kind() == Kind::Plain
                && sibling.expiry() != Expiry::NEVER
                && !sibling.expiry().is_expired_at(time)
                && (has_lock_format(sibling.value(), sibling.content_type())
                    || self.is_decided(sibling.dot()))
        };
        let is_counter = self
            .siblings()
            .iter()
            .any(|sibling| matches!(sibling.kind(), Kind::Contribution | Kind::CompactedTotal));
        if is_counter { None } else { self.siblings().iter().rfind(is_lock) }
    }

    /// Gives the entry a [mark](crate::Context::mark) for the conditional write that the only member has just applied to it,
    /// if that write has left a value with a TTL. The mark is odd, which no ballot is, and it expires with the value.
    pub fn mark_sole_decision(&mut self) {
        if self
            .siblings()
            .iter()
            .any(|sibling| sibling.kind() == Kind::Plain && sibling.expiry() != Expiry::NEVER)
        {
            let mark = Hlc::from_u64(self.context().max_timestamp().as_u64() | 1);
            self.record_write(Dot::mark(mark), Expiry::UNSET);
        }
    }

    /// Returns whether the last conditional write has written or renewed the sibling with this dot.
    fn is_decided(&self, dot: Dot) -> bool {
        let mark = self.context().mark();
        let is_ballot = mark > Hlc::ZERO && mark.as_u64().is_multiple_of(2);
        // A ballot precedes the write that it decides. That write has a writer ID of its own, so later ones do not hide it.
        let is_first_after_mark =
            || !self.context().latest_writes().any(|other| mark < other.hlc && other.hlc < dot.hlc);
        dot.hlc <= mark || (is_ballot && is_first_after_mark())
    }
}

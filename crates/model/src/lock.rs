//! Recognises the values that may be locks, which imports, undos and recoveries must leave to their holders.

use crate::{Dot, Entry, Expiry, Hlc, Kind, Sibling};

const NONCE_DIGITS: usize = 32;

/// Returns whether a value is text that ends with a space and 32 hexadecimal digits, and has the content type of the locks and
/// the waiters' tickets of Mangrove's command and libraries.
pub fn has_lock_format(value: &[u8], content_type: Option<&str>) -> bool {
    content_type == Some("text/plain; charset=utf-8")
        && matches!(
            value.last_chunk::<{ NONCE_DIGITS + 1 }>(),
            Some([b' ', nonce @ ..]) if nonce.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
        )
}

/// A plain value that a client may hold as a lock. It is an *own lock* if both of its flags are set. With only one it is a
/// *possible lock*, which may also be data, because nothing distinguishes the lock of a Redis library from a session.
#[derive(Clone, Copy, Debug)]
pub struct Lock<'a> {
    /// The holder's value.
    pub value: &'a Sibling,
    /// Whether the value has a TTL and [the format of Mangrove's locks](has_lock_format).
    pub has_own_format: bool,
    /// Whether a condition has written or renewed the value.
    pub is_decided: bool,
}

impl Lock<'_> {
    /// Returns whether Mangrove's command or one of its libraries has taken the lock.
    pub fn is_own(self) -> bool {
        self.has_own_format && self.is_decided
    }
}

/// A value without a TTL is extended only if it has had one, or if Redis's `NX` has created it. Permanent data that is written
/// over HTTP is therefore never a lock.
fn can_be_lock(sibling: &Sibling) -> bool {
    sibling.kind() == Kind::Plain && (sibling.expiry() != Expiry::NEVER || sibling.is_extended())
}

impl Entry {
    /// Returns the most certain of the locks that have not expired at `time`.
    pub fn lock_at(&self, time: Hlc) -> Option<Lock<'_>> {
        let siblings = self.siblings().iter();
        if siblings.clone().any(|sibling| matches!(sibling.kind(), Kind::Contribution | Kind::CompactedTotal))
        {
            return None;
        }
        siblings
            .filter(|value| can_be_lock(value) && !value.expiry().is_expired_at(time))
            .map(|value| Lock {
                value,
                has_own_format: value.expiry() != Expiry::NEVER
                    && has_lock_format(value.value(), value.content_type()),
                is_decided: self.is_decided(value.dot()),
            })
            .filter(|lock| lock.has_own_format || lock.is_decided)
            .max_by_key(|lock| (lock.is_decided, lock.has_own_format))
    }

    /// Returns the highest floor that keeps the [mark](crate::Context::mark) by which a lock is recognised.
    pub fn floor_max(&self) -> Hlc {
        let mark = self.context().mark();
        if mark > Hlc::ZERO && self.lock_at(Hlc::ZERO).is_some_and(|lock| lock.is_decided) {
            return Hlc::from_u64(mark.as_u64() - 1);
        }
        Hlc::MAX
    }

    /// Gives the entry a [mark](crate::Context::mark) for the conditional write that the only member has just applied to it,
    /// if that write has left a value that can be a lock. The mark is odd, which no ballot is, and it expires with the value.
    pub fn mark_sole_decision(&mut self) {
        if self.siblings().iter().any(can_be_lock) {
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

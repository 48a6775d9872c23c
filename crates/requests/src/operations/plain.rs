//! Writes and deletes plain values, for both protocols.

use std::time::Duration;

use gossip::clock::ReservationRequired;
use model::{ClientContext, Context, Dot, Entry, Hlc, Sibling, Ttl};

use super::{EntryEditor, OperationError};
use crate::WriteOp;
use crate::coordinator::{self, NewValue, WriteLimitError};

/// The reason why a put or a delete failed. Unlike an operation, neither depends on the key's type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlainWriteError {
    /// The caller must persist a higher upper bound for the clock, and then retry.
    NeedsReservation(ReservationRequired),
    LimitExceeded(WriteLimitError),
}

impl From<ReservationRequired> for PlainWriteError {
    fn from(required: ReservationRequired) -> Self {
        Self::NeedsReservation(required)
    }
}

impl From<WriteLimitError> for PlainWriteError {
    fn from(error: WriteLimitError) -> Self {
        Self::LimitExceeded(error)
    }
}

impl From<PlainWriteError> for OperationError {
    fn from(error: PlainWriteError) -> Self {
        match error {
            PlainWriteError::NeedsReservation(required) => required.into(),
            PlainWriteError::LimitExceeded(error) => error.into(),
        }
    }
}

impl EntryEditor<'_> {
    /// Applies a put or a delete that may have a client's context. Returns the updated entry, or `None` if there is
    /// nothing to write, and the dot of the write.
    ///
    /// The TTL of a put has no update time, so that every release can store the value.
    ///
    /// # Errors
    /// Returns an error if the write exceeds a limit, or if the clock cannot issue a timestamp.
    pub fn write(
        &self,
        entry: Entry,
        operation: &WriteOp,
        client_context: Option<&ClientContext>,
    ) -> Result<(Option<Entry>, Dot), PlainWriteError> {
        let (snapshot, rules) = (self.snapshot, self.limits.rules);
        let observed = client_context.map_or(Hlc::ZERO, |context| context.context().max_timestamp());
        let dot = self.next_dot_after(&entry, observed)?;
        let mut context = client_context.map(|context| {
            coordinator::effective_context(context, snapshot.membership_version, snapshot.watermark, rules)
        });
        let value = match operation {
            WriteOp::Delete => None,
            WriteOp::Put { value, content_type, ttl, add_as_sibling } => {
                if *add_as_sibling {
                    // The empty context replaces no sibling.
                    context = Some(Context::default());
                }
                let ttl = Ttl::fixed(self.expiry_after(*ttl)?);
                Some(NewValue { value: value.clone(), content_type: content_type.clone(), ttl })
            }
        };
        Ok((self.overwrite(entry, context.as_ref(), dot, value)?, dot))
    }

    /// Makes the plain values of `entry` expire after `ttl_max` at the latest. The caller must then [write](Self::write)
    /// the entry.
    ///
    /// The values keep their dots, so a concurrent delete still removes them. If a member predates TTL updates, they
    /// are rewritten with new dots instead.
    ///
    /// # Errors
    /// Returns an error if `ttl_max` is not a valid TTL, or if the clock cannot issue a timestamp.
    pub fn limit_ttls(&self, entry: &mut Entry, ttl_max: Duration) -> Result<(), PlainWriteError> {
        let limit = self.new_ttl(entry, self.expiry_after(Some(ttl_max))?)?;
        if self.snapshot.supports_types {
            let limited =
                |sibling: &Sibling| if sibling.expiry() > limit.expiry { limit } else { sibling.ttl() };
            entry.set_ttls(&Vec::from_iter(entry.siblings().iter().map(limited)));
            return Ok(());
        }
        for sibling in entry.remove_siblings(|sibling| sibling.expiry() > limit.expiry) {
            let dot = self.next_dot(entry)?;
            entry.insert(sibling.rewritten(dot, Ttl::fixed(limit.expiry)));
        }
        Ok(())
    }

    /// Replaces all siblings with `value`, or deletes them if it is `None`.
    pub(super) fn overwrite_all(
        &self,
        entry: &mut Entry,
        value: Option<NewValue>,
    ) -> Result<(), OperationError> {
        if let Some(written) = self.overwrite(entry.clone(), None, self.next_dot(entry)?, value)? {
            *entry = written;
        }
        Ok(())
    }

    /// Replaces or deletes the siblings that `context` covers, or all siblings if it is `None`.
    fn overwrite(
        &self,
        entry: Entry,
        context: Option<&Context>,
        dot: Dot,
        value: Option<NewValue>,
    ) -> Result<Option<Entry>, PlainWriteError> {
        let (before, watermark) = (self.before_reset(&entry), self.snapshot.watermark);
        let mut written = match value {
            Some(value) => Some(coordinator::put(entry, context, dot, value, watermark, self.limits)?),
            None => coordinator::delete(entry, context, dot, watermark, self.limits)?,
        };
        if let Some(entry) = &mut written {
            self.leave_reset_markers(entry, before)?;
        }
        Ok(written)
    }
}

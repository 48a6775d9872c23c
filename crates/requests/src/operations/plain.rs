//! Writes and deletes plain values, for both protocols.

use std::time::Duration;

use gossip::clock::ReservationRequired;
use model::{ClientContext, Context, Dot, Entry, Hlc, Sibling, Ttl};

use super::{EntryEditor, OperationError};
use crate::WriteOp;
use crate::coordinator::{self, NewValue, WriteLimitError, WriteLimits};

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
        mut entry: Entry,
        operation: &WriteOp,
        client_context: Option<&ClientContext>,
    ) -> Result<(Option<Entry>, Dot), PlainWriteError> {
        let (snapshot, rules) = (self.snapshot, self.limits.rules);
        let observed = client_context.map_or(Hlc::ZERO, |context| context.context().max_timestamp());
        let dot = self.next_dot_after(&entry, observed)?;
        let mut context = client_context.map(|context| {
            coordinator::effective_context(context, snapshot.membership_version, snapshot.watermark, rules)
        });
        let mut replaced_dots = Vec::new();
        if let Some(partial) = client_context.filter(|context| context.is_partial()) {
            replaced_dots = self.dots_replaced_by_partial_context(&mut entry, partial);
        } else if context.is_none() && !self.spared_dots.is_empty() {
            context = Some(Context::default());
            replaced_dots
                .extend(entry.siblings().iter().filter(|sibling| !self.is_spared(sibling)).map(Sibling::dot));
        }
        let value = match operation {
            WriteOp::Delete => None,
            WriteOp::Put { value, content_type, ttl, add_as_sibling } => {
                if *add_as_sibling {
                    // The empty context replaces no sibling.
                    context = Some(Context::default());
                    replaced_dots.clear();
                }
                let ttl = Ttl::fixed(self.expiry_after(*ttl)?);
                Some(NewValue { value: value.clone(), content_type: content_type.clone(), ttl })
            }
        };
        Ok((self.overwrite(entry, context.as_ref(), &replaced_dots, dot, value)?, dot))
    }

    /// Returns the siblings that a write with a partial context replaces.
    ///
    /// No read returns an expired sibling, so no token covers one. A key at the limit on siblings therefore loses those,
    /// or it could refuse every write with a token for as long as the expiry horizon stands still.
    fn dots_replaced_by_partial_context(&self, entry: &mut Entry, partial: &ClientContext) -> Vec<Dot> {
        // With their adopted TTLs stored, the expired siblings that remain cannot return under the new value.
        let expired = self.store_ttls_and_find_expired(entry);
        let mut dots = partial.received_dots().to_vec();
        if coordinator::count_plain_siblings(entry) >= self.limits.siblings_max {
            dots.extend(expired);
        }
        dots
    }

    /// Makes the plain values of `entry` expire after `ttl_max` at the latest. The caller must then [write](Self::write)
    /// the entry.
    ///
    /// The values keep their dots, so a concurrent delete still removes them.
    ///
    /// # Errors
    /// Returns an error if `ttl_max` is not a valid TTL, or if the clock cannot issue a timestamp.
    pub fn limit_ttls(&self, entry: &mut Entry, ttl_max: Duration) -> Result<(), PlainWriteError> {
        let limit = self.new_ttl(entry, self.expiry_after(Some(ttl_max))?)?;
        let limited = |sibling: &Sibling| if sibling.expiry() > limit.expiry { limit } else { sibling.ttl() };
        entry.set_ttls(&Vec::from_iter(entry.siblings().iter().map(limited)));
        Ok(())
    }

    /// Replaces all siblings with `value`, or deletes them if it is `None`.
    pub(super) fn overwrite_all(
        &self,
        entry: &mut Entry,
        value: Option<NewValue>,
    ) -> Result<(), OperationError> {
        if let Some(written) = self.overwrite(entry.clone(), None, &[], self.next_dot(entry)?, value)? {
            *entry = written;
        }
        Ok(())
    }

    /// Replaces or deletes the siblings that `context` covers, or all siblings if it is `None`, and also those with
    /// `replaced_dots`.
    fn overwrite(
        &self,
        mut entry: Entry,
        context: Option<&Context>,
        replaced_dots: &[Dot],
        dot: Dot,
        value: Option<NewValue>,
    ) -> Result<Option<Entry>, PlainWriteError> {
        let (before, watermark) = (self.before_reset(&entry), self.snapshot.watermark);
        // A merge can exceed the limit. A write that adds no sibling must then succeed, or its client could never go on.
        let siblings_max = self.limits.siblings_max.max(coordinator::count_plain_siblings(&entry));
        let limits = &WriteLimits { siblings_max, ..*self.limits };
        if !replaced_dots.is_empty() {
            entry.remove_siblings(|sibling| replaced_dots.contains(&sibling.dot()));
        }
        let mut written = match value {
            Some(value) => Some(coordinator::put(entry, context, dot, value, watermark, limits)?),
            None => coordinator::delete(entry, context, dot, watermark, limits)?,
        };
        if let Some(entry) = &mut written {
            self.leave_reset_markers(entry, before)?;
        }
        Ok(written)
    }
}

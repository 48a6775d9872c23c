//! Builds the responses to writes.

use model::{Dot, Entry, Key, Kind, Sibling};
use requests::context_tokens::context_after_write;
use requests::plain_write::PlainWrite;
use requests::{PlainWriteEffect, WriteOp};
use service::{BatchOutcome, DeleteResponse, PutResponse, ServiceError};

use super::write_host::Write;
use crate::member::state::ActiveMember;

/// Builds the response to a put or a delete that this node has applied by itself.
pub(super) fn plain_response(
    write: &Write,
    key: &Key,
    plain: &PlainWrite,
    effect: PlainWriteEffect,
    entry: &Entry,
) -> BatchOutcome {
    let member = &write.host().member;
    // A delete that has found nothing to remove has not used its dot.
    let fence =
        local_fence(write, plain.is_conditional() && entry.context().covers(effect.dot), Some(effect.dot));
    match plain.op {
        WriteOp::Put { .. } => {
            BatchOutcome::Put(PutResponse { fence, ..member.build_put_response(key, effect.created, entry) })
        }
        WriteOp::Delete => {
            BatchOutcome::Delete(DeleteResponse { fence, ..member.build_delete_response(key, entry) })
        }
    }
}

/// Returns the fencing token of a conditional write that this node has checked by itself.
pub(super) fn local_fence(write: &Write, is_conditional: bool, dot: Option<Dot>) -> Option<u64> {
    if is_conditional && write.is_majority() { dot.map(|dot| dot.hlc.as_u64()) } else { None }
}

impl ActiveMember {
    /// Returns the hash of the current membership. Each context token includes it.
    pub(crate) fn membership_hash(&self) -> u64 {
        self.status.borrow().membership_version.short_hash()
    }

    /// Builds the response to a PUT that resulted in `entry`.
    pub(crate) fn build_put_response(&self, key: &Key, created: bool, entry: &Entry) -> PutResponse {
        let time = self.replica.now_for_expiry();
        // Find the sibling that this PUT wrote: the latest one with this node's current writer ID. That ID is
        // called `incarnation`, because each run of a node has a new one.
        let written_sibling = entry
            .siblings()
            .iter()
            .filter(|sibling| {
                sibling.dot().writer.is_same_run(self.incarnation) && sibling.kind() == Kind::Plain
            })
            .max_by_key(|sibling| sibling.dot());
        PutResponse {
            created,
            shortfall: Default::default(),
            fence: None,
            sibling_count: self.replica.visibility_at(time).count(entry),
            etag: written_sibling.map(Sibling::etag).unwrap_or_default(),
            dot: written_sibling.map(Sibling::dot),
            expires_ms: written_sibling.and_then(|sibling| time.to_wall_ms(sibling.expiry())),
            context: self.context_token_after_write(key, entry, written_sibling.map(Sibling::dot).as_slice()),
        }
    }

    /// Builds the response to a DELETE that resulted in `entry`.
    pub(crate) fn build_delete_response(&self, key: &Key, entry: &Entry) -> DeleteResponse {
        let visible_count = self.replica.visibility().count(entry);
        DeleteResponse {
            shortfall: Default::default(),
            fence: None,
            remaining_sibling_count: visible_count,
            context: self.context_token_after_write(key, entry, &[]),
        }
    }

    /// Builds the error for a failed precondition, with the ETag of the value that a GET would return.
    ///
    /// The error includes a context token only if the key has no stored values. Otherwise the client must read them.
    pub(crate) fn condition_failed_error(&self, key: &Key, stored_entry: &Entry) -> ServiceError {
        let visible = self.replica.visibility().values(stored_entry);
        ServiceError::ConditionFailed {
            etag: visible.last().map(|sibling| sibling.etag()),
            siblings: visible.len(),
            context: if stored_entry.is_live() {
                None
            } else {
                self.context_token_after_write(key, stored_entry, &[])
            },
        }
    }

    /// Issues the context token after a write. It covers only the siblings with `own_dots`, which the client knows.
    pub(super) fn context_token_after_write(
        &self,
        key: &Key,
        entry: &Entry,
        own_dots: &[Dot],
    ) -> Option<String> {
        let context = context_after_write(entry, own_dots, self.membership_hash())?;
        Some(self.replica.issue_context_token(key, &context))
    }
}

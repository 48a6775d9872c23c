//! Executes a client's put or delete.
//!
//! A write is applied under the store's write lock. It is acknowledged once it is durable on enough members, and the gossip
//! protocol pushes it to the others as a *rumor*.

use std::time::Duration;

use gossip::core::{Event, TimeSource};
use history::removals::Target;
use model::{ClientContext, Entry, Hlc, Key, Preconditions};
use requests::locks::LockPolicy;
use requests::operations::EntryEditor;
use requests::{PlainWriteEffect, WriteOp, WriteRejection};
use service::{PutRequest, ReadOptions, ServiceError, Shortfall, WriteOptions};
use storage::StoreError;

use super::edit::{Edit, edit_key};
use super::{MemberService, ServingMember};
use crate::member::state::ActiveMember;
use crate::replica::errors::to_service_error;

/// How long a write waits for the siblings that it must replace. Its client tries another node afterwards.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

impl MemberService {
    /// Applies a client's write if its preconditions hold on this node, and waits until it is durable on as many members
    /// as `options` requires.
    ///
    /// `respond` builds the result from this node's member state, the effect of the write, and the
    /// resulting entry. It runs before the wait, so that waiting writes do not hold their entries.
    pub(crate) async fn write<T>(
        &self,
        key: &Key,
        context_token: Option<&str>,
        options: &WriteOptions,
        op: WriteOp,
        respond: impl FnOnce(&ServingMember, PlainWriteEffect, &Entry) -> T,
    ) -> Result<(T, Shortfall), ServiceError> {
        // Any other write leaves only its own value, which the front end has charged to its budget. It replaces
        // the values of the replicas too, so it must read them.
        let keeps_values = context_token.is_some() || matches!(op, WriteOp::Put { add_as_sibling: true, .. });
        let keys_to_read = if keeps_values { None } else { Some(key) };
        let _memory = if keeps_values { self.reserve_for_replication(key, options).await? } else { None };
        self.abort_on_disk_hang(async {
            let write = self.read_and_admit(options, keys_to_read).await?;
            let plain = PlainWrite::new(&write.serving.member, key, op, context_token, options)?;
            if plain.client_context.as_ref().is_some_and(|context| !context.received_dots().is_empty()) {
                Box::pin(self.catch_up(key, context_token)).await;
            }
            let (effect, mut updated) =
                edit_key(&write.serving, key, |stored, editor| plain.apply(stored, editor)).await?;
            plain.record_removal(&write.serving, key, effect);
            write.announce(key, &updated);
            let response = respond(&write.serving, effect, &updated.entry);
            if !write.needs_replicas(&updated) {
                updated.entry = Entry::default();
            }
            Ok((response, self.record_shortfall(write.acknowledge(key, &updated).await?)))
        })
        .await
    }

    /// Fetches the writes of a context token that this node lacks. If that fails, the write itself reports it.
    async fn catch_up(&self, key: &Key, context_token: Option<&str>) {
        let context = context_token.map(str::to_owned);
        let options = ReadOptions { context, timeout: Some(CATCH_UP_TIMEOUT), ..ReadOptions::default() };
        let _ = self.get(key.clone(), options).await;
    }
}

impl ActiveMember {
    /// Returns the stamp for a removal that has no dot of its own.
    pub(super) fn removal_stamp(&self, observed: Hlc) -> Hlc {
        TimeSource::tick_after(&*self.clock, observed, self.monotonic_clock.now().wall_ms)
            .unwrap_or_else(|required| required.min_reservation)
    }

    /// Converts a store error to a service error. If the store has stopped accepting writes, also notifies
    /// the protocol thread.
    pub(crate) fn handle_write_error(&self, error: &StoreError) -> ServiceError {
        if let Some(reason) = self.replica.store.stop_reason() {
            let _ = self.events.try_send(Event::StoreStopped { reason });
        }
        to_service_error(error)
    }
}

/// A put or a delete.
pub(super) struct PlainWrite {
    pub op: WriteOp,
    client_context: Option<ClientContext>,
    conditions: Preconditions,
    /// Whether the result may be a lock.
    is_decision: bool,
    spares_lock: bool,
    lock_policy: LockPolicy,
}

impl PlainWrite {
    /// Fails if the context token is not valid for `key`.
    pub fn new(
        member: &ActiveMember,
        key: &Key,
        op: WriteOp,
        context_token: Option<&str>,
        options: &WriteOptions,
    ) -> Result<Self, ServiceError> {
        let client_context =
            context_token.map(|text| member.replica.decode_context_token(key, text)).transpose()?;
        Ok(Self {
            op,
            client_context,
            conditions: options.conditions.clone(),
            is_decision: !options.conditions.is_empty() && !options.checks_locally,
            spares_lock: options.conditions.is_empty() && options.spares_lock,
            lock_policy: LockPolicy {
                overwrites_possible_locks: options.overwrites_possible_locks,
                ..LockPolicy::default()
            },
        })
    }

    pub fn apply(&self, stored: Entry, editor: &EntryEditor<'_>) -> Edit<PlainWriteEffect> {
        if self.spares_lock && editor.holds_lock(&stored, self.lock_policy) {
            return Err(WriteRejection::ConditionFailed(stored));
        }
        let editor =
            EntryEditor { spared_dots: &editor.unmatched_dots(&self.conditions, &stored), ..*editor };
        let (mut entry, effect) = editor.apply_plain(
            editor.require(&self.conditions, stored)?,
            &self.op,
            self.client_context.as_ref(),
        )?;
        if self.is_decision
            && let Some(entry) = &mut entry
        {
            editor.mark_decision(entry);
        }
        Ok((entry, effect))
    }

    /// Records a delete that the store has accepted, even if the key was absent.
    pub fn record_removal(&self, serving: &ServingMember, key: &Key, effect: PlainWriteEffect) {
        if matches!(self.op, WriteOp::Delete) {
            record_delete(serving, key, effect);
        }
    }

    pub fn is_conditional(&self) -> bool {
        !self.conditions.is_empty()
    }
}

pub(super) fn record_delete(serving: &ServingMember, key: &Key, effect: PlainWriteEffect) {
    serving.recorder.record_removal(key, Target::Key, !effect.created, effect.dot.hlc);
}

pub(crate) fn to_put_op(request: PutRequest) -> WriteOp {
    let PutRequest { value, content_type, add_as_sibling, ttl, .. } = request;
    WriteOp::Put { value, content_type, ttl, add_as_sibling }
}

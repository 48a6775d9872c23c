//! Simulated batches, whose puts share one transaction of the store.

use std::cell::RefCell;
use std::collections::BTreeSet;

use model::{Dot, Entry, Key, Sibling};
use requests::operations::EntryEditor;
use requests::{WriteCoordinator, WriteOp, WriteRejection};
use storage::{UpdateError, UpdateOutcome};

use crate::client::{OpRequest, OpResult, key, no_member_running};
use crate::world::World;

/// A put that the store has accepted.
struct AppliedPut {
    key: Key,
    dot: Dot,
    replaced_dots: BTreeSet<Dot>,
    updated: UpdateOutcome,
}

impl World {
    /// Writes consecutive numbers to the first `count` keys, and returns the result of the last put.
    pub(crate) fn put_batch(&mut self, request: OpRequest<'_>, first_value: u64, count: u16) -> OpResult {
        let OpRequest { host, options, .. } = request;
        self.stats.requests += 1;
        if let Some(reason) = self.refusal_reason(host, /* is_write */ true) {
            return OpResult::Refused(reason);
        }
        let required_members = match self.required_members(host, options) {
            Ok(required_members) => required_members,
            Err(error) => return OpResult::RequirementUnmet(error.to_string()),
        };
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return no_member_running() };
        let cluster = member.cluster;
        let puts: Vec<(Key, u64)> = (0..count).map(key).zip(first_value..).collect();
        let applied = match self.apply_write(host, request.key, |coordinator| apply_puts(coordinator, &puts))
        {
            Ok((applied, _)) => applied,
            Err(rejection) => return *rejection,
        };
        for put in &applied {
            self.record_entry(host, (cluster, &put.key), put.dot, &put.updated.entry, &put.replaced_dots);
        }
        self.check_root(host);
        let mut result = OpResult::Written(None);
        for AppliedPut { key, dot, updated, .. } in applied {
            self.last_write_id += 1;
            let request = OpRequest { key: &key, ..request };
            result = self.replicate_write(request, required_members, updated, Some(dot));
        }
        result
    }
}

/// Returns an error only if no put was applied.
fn apply_puts(
    coordinator: &WriteCoordinator<'_>,
    puts: &[(Key, u64)],
) -> Result<Vec<AppliedPut>, UpdateError<WriteRejection>> {
    let effects = &RefCell::new(Vec::new());
    let outcomes = coordinator.edit_group(puts.iter().map(|(key, number)| {
        (key, move |stored: Entry, editor: &EntryEditor<'_>| {
            let replaced_dots: BTreeSet<Dot> = stored.siblings().iter().map(Sibling::dot).collect();
            let value = number.to_string().into();
            let put = WriteOp::Put { value, content_type: None, ttl: None, add_as_sibling: false };
            let (entry, effect) = editor.apply_plain(stored, &put, None)?;
            effects.borrow_mut().push((effect.dot, replaced_dots));
            Ok(entry)
        })
    }))?;
    let mut effects = effects.take().into_iter();
    let mut applied = Vec::new();
    let mut rejection = None;
    for ((key, _), outcome) in puts.iter().zip(outcomes) {
        match outcome {
            Ok(updated) => applied.extend(effects.next().map(|(dot, replaced_dots)| AppliedPut {
                key: key.clone(),
                dot,
                replaced_dots,
                updated,
            })),
            Err(reason) => rejection = Some(reason),
        }
    }
    match rejection {
        Some(reason) if applied.is_empty() => Err(UpdateError::Rejected(reason)),
        _ => Ok(applied),
    }
}

//! Simulated batches, whose puts share one transaction of the store.

use std::cell::RefCell;
use std::collections::BTreeSet;

use bytes::Bytes;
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
        self.stats.requests += 1;
        if let Some(reason) = self.refusal_reason(request.host, /* is_write */ true) {
            return OpResult::Refused(reason);
        }
        let mut puts: Vec<(Key, Bytes)> =
            (0..count).map(key).zip((first_value..).map(|number| number.to_string().into())).collect();
        let required_members = match self.required_members(request.host, request.options) {
            Ok(required_members) => required_members,
            Err(error) => {
                for (key, value) in puts {
                    self.record_rejected_value(OpRequest { key: &key, ..request }, value);
                }
                return OpResult::RequirementUnmet(error.to_string());
            }
        };
        let mut result = OpResult::Written(None);
        while !puts.is_empty() {
            let group = match self
                .apply_write(request.host, request.key, |coordinator| apply_group(coordinator, &puts))
            {
                Ok((group, _)) => group,
                Err(rejection) => return *rejection,
            };
            puts.drain(..group.len());
            result = self.finish_group(request, required_members, group.into_iter().flatten().collect());
        }
        result
    }

    fn finish_group(
        &mut self,
        request: OpRequest<'_>,
        required_members: usize,
        puts: Vec<AppliedPut>,
    ) -> OpResult {
        let host = request.host;
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return no_member_running() };
        let cluster = member.cluster;
        for put in &puts {
            self.record_entry(host, (cluster, &put.key), put.dot, &put.updated.entry, &put.replaced_dots);
        }
        self.check_root(host);
        let mut result = OpResult::Written(None);
        for AppliedPut { key, dot, updated, .. } in puts {
            self.last_write_id += 1;
            let request = OpRequest { key: &key, ..request };
            result = self.replicate_write(request, required_members, updated, Some(dot));
        }
        result
    }
}

/// Applies the first few of `puts`, but at least one. The result has `None` for a put that exceeds a limit.
fn apply_group(
    coordinator: &WriteCoordinator<'_>,
    puts: &[(Key, Bytes)],
) -> Result<Vec<Option<AppliedPut>>, UpdateError<WriteRejection>> {
    let effects = &RefCell::new(Vec::new());
    let outcomes = coordinator.edit_group(puts.iter().map(|(key, value)| {
        (key, move |stored: Entry, editor: &EntryEditor<'_>| {
            let replaced_dots: BTreeSet<Dot> = stored.siblings().iter().map(Sibling::dot).collect();
            let put =
                WriteOp::Put { value: value.clone(), content_type: None, ttl: None, add_as_sibling: false };
            let (entry, effect) = editor.apply_plain(stored, &put, None)?;
            effects.borrow_mut().push((effect.dot, replaced_dots));
            Ok(entry)
        })
    }))?;
    let mut effects = effects.take().into_iter();
    let mut group = Vec::new();
    for ((key, _), outcome) in puts.iter().zip(outcomes) {
        match outcome {
            Ok(updated) => group.push(effects.next().map(|(dot, replaced_dots)| AppliedPut {
                key: key.clone(),
                dot,
                replaced_dots,
                updated,
            })),
            Err(rejection @ WriteRejection::NeedsReservation(_)) if group.is_empty() => {
                return Err(UpdateError::Rejected(rejection));
            }
            Err(WriteRejection::NeedsReservation(_)) => break,
            Err(_) => group.push(None),
        }
    }
    Ok(group)
}

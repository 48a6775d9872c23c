//! Combines the quorum writes of different clients that have become durable in the same flush.
//!
//! Such a *group* travels as one [`QuorumBatch`], so it needs one event, one frame for each replica, one timer and one
//! response. No write waits for another, and a lone write is a group of one.

use std::time::Duration;

use model::{Entry, HowMany, Key, SpanRef};
use storage::Store;

use crate::core::{CoreResponse, Event, QuorumBatch, ReplyId};
use crate::quorum::{BatchItems, GROUP_BYTES_MAX, QuorumError, write_bytes};

/// The timeouts within a group differ by at most this much. The longest one applies.
const TIMEOUT_SPREAD_MAX: Duration = Duration::from_millis(10);
/// A write looks for company only in this many of the latest groups.
const OPEN_GROUPS_MAX: usize = 16;

/// Returns whether a write may join a group. Any other needs a single request, which can carry a patch or start a session.
pub fn fits_group(key: &Key, entry: &Entry, store: &Store) -> bool {
    write_bytes(key, entry) <= GROUP_BYTES_MAX && store.find_edit(key, entry).is_none()
}

/// Returns whether a write must be repeated as a single request, because its batch has ended early.
pub fn needs_single_request(result: Result<(), QuorumError>, time_left: Duration) -> bool {
    match result {
        Ok(()) => false,
        Err(QuorumError::TooFewResponses(_)) => !time_left.is_zero(),
        Err(_) => true,
    }
}

/// Returns the result of each write of a group, from the core's response to it.
pub fn results_of(response: CoreResponse) -> impl Iterator<Item = Result<(), QuorumError>> {
    let results = if let CoreResponse::Batch(results) = response { results } else { Vec::new() };
    results.into_iter().chain(std::iter::repeat(Err(QuorumError::Unavailable)))
}

/// A write that is durable on this node. The fields are those of [`crate::core::QuorumWrite`].
#[derive(Debug)]
pub struct DurableWrite<W> {
    pub key: Key,
    pub entry: Entry,
    pub quorum: HowMany,
    pub timeout: Duration,
    pub trace: Option<SpanRef>,
    /// What the driver needs in order to answer the client.
    pub waiter: W,
}

/// Writes with the same consistency level and nearly the same timeout.
#[derive(Debug)]
pub struct WriteGroup {
    writes: Vec<(Key, Entry)>,
    bytes: usize,
    quorum: HowMany,
    shortest_timeout: Duration,
    longest_timeout: Duration,
    trace: Option<SpanRef>,
}

impl WriteGroup {
    fn for_terms_of<W>(write: &DurableWrite<W>) -> Self {
        Self {
            writes: Vec::new(),
            bytes: 0,
            quorum: write.quorum,
            shortest_timeout: write.timeout,
            longest_timeout: write.timeout,
            trace: write.trace,
        }
    }

    fn accepts<W>(&self, write: &DurableWrite<W>) -> bool {
        let timeout_spread =
            self.longest_timeout.max(write.timeout) - self.shortest_timeout.min(write.timeout);
        self.quorum == write.quorum
            && self.trace == write.trace
            && timeout_spread <= TIMEOUT_SPREAD_MAX
            && self.bytes + write_bytes(&write.key, &write.entry) <= GROUP_BYTES_MAX
    }

    fn push<W>(&mut self, write: DurableWrite<W>) -> W {
        self.bytes += write_bytes(&write.key, &write.entry);
        self.shortest_timeout = self.shortest_timeout.min(write.timeout);
        self.longest_timeout = self.longest_timeout.max(write.timeout);
        self.writes.push((write.key, write.entry));
        write.waiter
    }

    /// Returns the event that replicates the group.
    pub fn into_event(self, reply: ReplyId) -> Event {
        let Self { writes, quorum, longest_timeout: timeout, trace, .. } = self;
        Event::QuorumBatch(Box::new(QuorumBatch {
            reply,
            items: BatchItems::Writes(writes),
            quorum,
            timeout,
            trace,
        }))
    }
}

/// Returns each group with the waiters of its writes, in the order of their results.
pub fn form_groups<W>(writes: impl IntoIterator<Item = DurableWrite<W>>) -> Vec<(WriteGroup, Vec<W>)> {
    let mut groups: Vec<(WriteGroup, Vec<W>)> = Vec::new();
    for write in writes {
        match groups.iter_mut().rev().take(OPEN_GROUPS_MAX).find(|(group, _)| group.accepts(&write)) {
            Some((group, waiters)) => waiters.push(group.push(write)),
            None => {
                let mut group = WriteGroup::for_terms_of(&write);
                let waiter = group.push(write);
                groups.push((group, vec![waiter]));
            }
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::outgoing::SMALL_FRAME_BYTES;
    use crate::quorum::BatchRequest;
    use crate::wire::{self, Frame};

    fn write(number: usize, quorum: HowMany, timeout_ms: u64) -> DurableWrite<usize> {
        let dot = model::Dot { hlc: model::Hlc::new(1 << 41, 0), writer: model::WriterId(u64::MAX) };
        let mut entry = Entry::default();
        entry.insert(model::Sibling::new(dot, "v".into(), None, model::Expiry::NEVER));
        let key = Key::new(format!("k{number}")).unwrap();
        let timeout = Duration::from_millis(timeout_ms);
        DurableWrite { key, entry, quorum, timeout, trace: None, waiter: number }
    }

    #[test]
    fn each_write_keeps_its_level_and_its_timeout() {
        let terms = [
            (HowMany::Quorum, 5_000),
            (HowMany::All, 5_000),
            (HowMany::Quorum, 100),
            (HowMany::Quorum, 5_008),
            (HowMany::Quorum, 4_995),
            (HowMany::All, 4_999),
        ];
        let writes = (0..).zip(terms).map(|(number, (quorum, timeout_ms))| write(number, quorum, timeout_ms));
        let groups: Vec<_> = form_groups(writes)
            .into_iter()
            .map(|(group, waiters)| (group.quorum, group.longest_timeout.as_millis(), waiters))
            .collect();
        let expected = [
            (HowMany::Quorum, 5_008, vec![0, 3]),
            (HowMany::All, 5_000, vec![1, 5]),
            (HowMany::Quorum, 100, vec![2]),
            (HowMany::Quorum, 4_995, vec![4]),
        ];
        assert_eq!(groups, expected);
    }

    #[test]
    fn full_group_can_overtake_a_backlog() {
        let mut groups = form_groups((0..1_000).map(|number| write(number, HowMany::Quorum, 5_000)));
        assert!(groups.iter().flat_map(|(_, waiters)| waiters).copied().eq(0..1_000));
        let items = BatchItems::Writes(groups.swap_remove(0).0.writes);
        assert!(items.key_count() > 50);
        let request = BatchRequest { request_id: u64::MAX, items, informed_members: Vec::new(), trace: None };
        assert!(wire::encode(&Frame::BatchRequest(Box::new(request))).unwrap().len() <= SMALL_FRAME_BYTES);
    }
}

//! Combines the quorum writes of different clients that have become durable in the same flush, and likewise the
//! [reads](super::write_reads) that precede them.
//!
//! Such a *group* travels as one [`QuorumBatch`], so it needs one event, one frame for each replica, one timer and one
//! response. No request waits for another, and a lone one is a group of one.

use std::time::Duration;

use model::{Context, Entry, HowMany, Key, SpanRef};
use storage::Store;

use crate::core::{CoreResponse, Event, QuorumBatch, ReplyId};
use crate::quorum::{BatchItems, GROUP_BYTES_MAX, QuorumError, context_bytes, write_bytes};

/// The timeouts within a group differ by at most this much. The longest one applies.
const TIMEOUT_SPREAD_MAX: Duration = Duration::from_millis(10);
/// A write looks for company only in this many of the latest groups.
const OPEN_GROUPS_MAX: usize = 16;

/// Returns whether a write may join a group. Any other needs a single request, which can carry a patch or start a session.
pub fn fits_group(key: &Key, entry: &Entry, store: &Store) -> bool {
    write_bytes(key, entry) <= GROUP_BYTES_MAX && store.find_edit(key, entry).is_none()
}

/// Returns whether a read or a write must be repeated as a single request, because its batch has ended early.
pub fn needs_single_request(result: Result<(), QuorumError>, time_left: Duration) -> bool {
    match result {
        Ok(()) | Err(QuorumError::NoMajority(_)) => false,
        Err(QuorumError::TooFewResponses(_)) => !time_left.is_zero(),
        Err(_) => true,
    }
}

/// Returns the result of each request of a group, from the core's response to it.
pub fn results_of(response: CoreResponse) -> impl Iterator<Item = Result<(), QuorumError>> {
    let results = if let CoreResponse::Batch(results) = response { results } else { Vec::new() };
    results.into_iter().chain(std::iter::repeat(Err(QuorumError::Unavailable)))
}

/// What a group carries for a key: the entry of a write that is durable on this node, or the context of a read.
pub trait GroupItem: Sized {
    /// Returns the approximate size in a frame.
    fn bytes(&self, key: &Key) -> usize;
    fn into_batch(items: Vec<(Key, Self)>) -> BatchItems;
}

impl GroupItem for Entry {
    fn bytes(&self, key: &Key) -> usize {
        write_bytes(key, self)
    }

    fn into_batch(items: Vec<(Key, Self)>) -> BatchItems {
        BatchItems::Writes(items)
    }
}

impl GroupItem for Context {
    fn bytes(&self, key: &Key) -> usize {
        context_bytes(key, self)
    }

    fn into_batch(items: Vec<(Key, Self)>) -> BatchItems {
        BatchItems::Reads(items)
    }
}

/// A client's request for one key. The fields are those of [`crate::core::QuorumWrite`].
#[derive(Debug)]
pub struct GroupedRequest<I, W> {
    pub key: Key,
    pub item: I,
    pub quorum: HowMany,
    pub timeout: Duration,
    pub trace: Option<SpanRef>,
    /// What the driver needs in order to answer the client.
    pub waiter: W,
}

/// Requests with the same consistency level and nearly the same timeout.
#[derive(Debug)]
pub struct Group<I> {
    items: Vec<(Key, I)>,
    bytes: usize,
    quorum: HowMany,
    shortest_timeout: Duration,
    longest_timeout: Duration,
    trace: Option<SpanRef>,
}

impl<I: GroupItem> Group<I> {
    fn for_terms_of<W>(request: &GroupedRequest<I, W>) -> Self {
        Self {
            items: Vec::new(),
            bytes: 0,
            quorum: request.quorum,
            shortest_timeout: request.timeout,
            longest_timeout: request.timeout,
            trace: request.trace,
        }
    }

    fn accepts<W>(&self, request: &GroupedRequest<I, W>) -> bool {
        let timeout_spread =
            self.longest_timeout.max(request.timeout) - self.shortest_timeout.min(request.timeout);
        self.quorum == request.quorum
            && self.trace == request.trace
            && timeout_spread <= TIMEOUT_SPREAD_MAX
            && self.bytes + request.item.bytes(&request.key) <= GROUP_BYTES_MAX
    }

    fn push<W>(&mut self, request: GroupedRequest<I, W>) -> W {
        self.bytes += request.item.bytes(&request.key);
        self.shortest_timeout = self.shortest_timeout.min(request.timeout);
        self.longest_timeout = self.longest_timeout.max(request.timeout);
        self.items.push((request.key, request.item));
        request.waiter
    }

    /// Returns the event that sends the group to the replicas.
    pub fn into_event(self, reply: ReplyId) -> Event {
        let Self { items, quorum, longest_timeout: timeout, trace, .. } = self;
        Event::QuorumBatch(Box::new(QuorumBatch {
            reply,
            items: I::into_batch(items),
            quorum,
            timeout,
            trace,
        }))
    }
}

/// Returns each group with the waiters of its requests, in the order of their results.
pub fn form_groups<I: GroupItem, W>(
    requests: impl IntoIterator<Item = GroupedRequest<I, W>>,
) -> Vec<(Group<I>, Vec<W>)> {
    let mut groups: Vec<(Group<I>, Vec<W>)> = Vec::new();
    for request in requests {
        match groups.iter_mut().rev().take(OPEN_GROUPS_MAX).find(|(group, _)| group.accepts(&request)) {
            Some((group, waiters)) => waiters.push(group.push(request)),
            None => {
                let mut group = Group::for_terms_of(&request);
                let waiter = group.push(request);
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

    fn write(number: usize, quorum: HowMany, timeout_ms: u64) -> GroupedRequest<Entry, usize> {
        let dot = model::Dot { hlc: model::Hlc::new(1 << 41, 0), writer: model::WriterId(u64::MAX) };
        let mut entry = Entry::default();
        entry.insert(model::Sibling::new(dot, "v".into(), None, model::Expiry::NEVER));
        let key = Key::new(format!("k{number}")).unwrap();
        let timeout = Duration::from_millis(timeout_ms);
        GroupedRequest { key, item: entry, quorum, timeout, trace: None, waiter: number }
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
        let items = BatchItems::Writes(groups.swap_remove(0).0.items);
        assert!(items.key_count() > 50);
        let request = BatchRequest { request_id: u64::MAX, items, informed_members: Vec::new(), trace: None };
        assert!(wire::encode(&Frame::BatchRequest(Box::new(request))).unwrap().len() <= SMALL_FRAME_BYTES);
    }
}

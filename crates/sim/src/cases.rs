//! Detects *cases*: the rare situations that regression runs exist to test.
//!
//! A check marks its own cases where it handles them. The cases of the protocol are recognized here, from the inputs and
//! the state of the nodes. Marks exist only in unit tests, and do not affect a run.

use std::cell::RefCell;
use std::collections::BTreeSet;

use follow::codec::{FrameReader, MESSAGE_BYTES_MAX};
use follow::frames::ChildFrame;
use follow::{Connection, FailureKind, Follower, Refusal};
use gossip::core::{Action, Event};
use gossip::liveness::LivenessState;
use gossip::repair::session::SessionFrame;
use gossip::wire::Frame;
use model::{Entry, Key};
use storage::GcBounds;

use crate::host::Member;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Case {
    /// A follower discards an unfinished sync, because the members went back to an earlier watermark.
    SyncAbandoned,
    /// A follower's disk is full while it has a second store for a reset.
    DiskFullDuringReset,
    /// Followers need a reset, and the first member that the operator tries refuses writes.
    ResetAtAnotherMember,
    /// A relay's former upstream has become its child, and reports the relay as gone.
    RelaysSwapped,
    /// A follower drops an expired entry that its upstream lacks, before garbage collection would.
    ExpiredEntryOnlyOnFollower,
    /// A follower replaces an expired entry by a later write with an earlier timestamp.
    ExpiredEntryFromFutureReplaced,
    /// Only a follower's context covers an expired write, and garbage collection is blocked.
    ExpiredWriteWhileGcBlocked,
    /// Only a follower's context covers an expired write, whose timestamp is far in the future.
    ExpiredWriteFromFuture,
    /// A follower has a write of a member that exited permanently before the other members had it.
    WriteOfExitedMember,
    /// A member that is down announces a new address with an earlier timestamp than that of its old address.
    AddressSuperseded,
    /// A member closes the connection to a peer that went down during a repair.
    DownDuringRepair,
    /// A peer connects before it is known to be a member.
    PeerNotYetMember,
    /// A node writes to an entry whose floor is ahead of its clock.
    FloorAheadOfClock,
    /// A restored node is behind only because it may lack the writes of a removed member whose clock was slow.
    BackupLacksRemovedMember,
    /// The members have lost a value, and its last copy is corrupted on an evicted node.
    LastCopyOnEvictedNode,
    /// The horizon advances by the elapsed time plus the millisecond that the check allows for rounding.
    HorizonAtLimit,
    /// Two `If-Match` writes at one node name a sibling that reached the node between them.
    SiblingMatchedTwice,
    /// A member stores and hides an expired value that a client has overwritten.
    OverwrittenValueHidden,
    /// An expired value returns after its tombstone was purged, and is then replaced.
    ReplacedAfterPurge,
    /// Only a removed member has a TTL update and the delete that followed it.
    TtlUpdateAndDeleteRemoved,
    /// The members know a removed member's value only from the token of the client that replaced it.
    DotOnlyInToken,
}

thread_local! {
    static AWAITED: RefCell<BTreeSet<Case>> = const { RefCell::new(BTreeSet::new()) };
}

/// Calls `run`, and returns its result and those of `cases` that it did not reach.
pub(crate) fn watch<T>(cases: &[Case], run: impl FnOnce() -> T) -> (T, BTreeSet<Case>) {
    AWAITED.set(cases.iter().copied().collect());
    (run(), AWAITED.take())
}

impl Case {
    fn is_awaited(self) -> bool {
        AWAITED.with_borrow(|cases| cases.contains(&self))
    }

    /// Marks the case as reached if `condition` holds. The condition is evaluated only while a test waits for the case.
    pub(crate) fn mark_if(self, condition: impl FnOnce() -> bool) {
        if self.is_awaited() && condition() {
            AWAITED.with_borrow_mut(|cases| cases.remove(&self));
        }
    }
}

/// Examines an event that a member is about to handle. Returns whether it can complete a session.
pub(crate) fn observe_event(member: &Member, event: &Event) -> bool {
    let membership = &member.core.meta().membership;
    match event {
        Event::Connected { peer, .. } => {
            Case::PeerNotYetMember.mark_if(|| membership.addition(*peer).is_none())
        }
        Event::Frame {
            from,
            frame: Frame::Membership(announced) | Frame::MembershipUpdate(announced),
            ..
        } => {
            Case::AddressSuperseded.mark_if(|| {
                let contacts = membership.contact(*from).zip(announced.contact(*from));
                contacts.is_some_and(|(old, new)| old > new && old.gossip != new.gossip)
                    && member
                        .status
                        .iter()
                        .flat_map(|status| &status.members)
                        .any(|peer| peer.id == *from && peer.state == LivenessState::Down)
            });
        }
        Event::Frame { frame: Frame::Session { body, .. }, .. } => {
            return !matches!(body, SessionFrame::Abort(_));
        }
        _ => {}
    }
    matches!(event, Event::Durable { .. })
}

/// Examines a member that has handled an event.
pub(crate) fn observe_actions(member: &Member, is_session_progress: bool, actions: &[Action]) {
    // A session that neither times out nor is aborted closes its connection only if the peer went down meanwhile.
    Case::DownDuringRepair.mark_if(|| {
        is_session_progress
            && actions.iter().any(|action| matches!(action, Action::Disconnect { permanent: false, .. }))
    });
    Case::BackupLacksRemovedMember.mark_if(|| {
        let meta = member.core.meta();
        let watermark = meta.stability.watermark;
        !meta.caught_up
            && meta.stability.removed_writes_until.is_some_and(|until| until < watermark)
            && watermark <= meta.stability.stable_time(meta.node, &meta.membership)
    });
}

/// Examines an event that a follower is about to handle. A frame that arrives in pieces is not recognized.
pub(crate) fn observe_follower_event(follower: Option<&Follower>, event: &follow::Event) {
    let follow::Event::Received { connection: Connection::Child(_), bytes } = event else { return };
    Case::RelaysSwapped.mark_if(|| {
        let Some(own) = follower.and_then(|follower| follower.status().report) else { return false };
        let mut reader = FrameReader::default();
        reader.push(bytes);
        std::iter::from_fn(|| reader.next_child_frame(MESSAGE_BYTES_MAX).ok().flatten())
            .any(|frame| matches!(frame, ChildFrame::Reports(batch) if batch.gone.contains(&own.run)))
    });
}

/// The state of a follower before a step.
pub(crate) struct FollowerStep {
    store_count: usize,
    extended_entries: Vec<(Key, Entry)>,
}

impl FollowerStep {
    pub(crate) fn begin(follower: &Follower, store_count: usize, is_disk_full: bool) -> Self {
        Case::DiskFullDuringReset.mark_if(|| is_disk_full && store_count > 1);
        let mut extended_entries = Vec::new();
        if (Case::ExpiredEntryOnlyOnFollower.is_awaited()
            || Case::ExpiredEntryFromFutureReplaced.is_awaited())
            && let Some(served) = follower.served()
            && let Ok(page) = served.store.read_range(None, 0, u64::MAX, usize::MAX, usize::MAX)
        {
            extended_entries.extend(page.rows.into_iter().map(|(key, stored)| (key, stored.entry)));
            extended_entries.retain(|(_, entry)| entry.has_extended_siblings());
        }
        Self { store_count, extended_entries }
    }

    pub(crate) fn end(self, follower: &Follower, store_count: usize) {
        Case::SyncAbandoned.mark_if(|| {
            store_count < self.store_count && {
                let (status, too_old) = (follower.status(), FailureKind::Refused(Refusal::Watermark));
                status.link.is_none()
                    && status.damage.is_none()
                    && status.failures.iter().any(|failure| failure.kind == too_old)
            }
        });
        for (key, mut old) in self.extended_entries {
            let Some(served) = follower.served().filter(|_| store_count == self.store_count) else { return };
            // During a session, the store's own bounds lag behind those of the replica.
            let Some((_, replica_bounds)) = follower.status().replica else { return };
            let bounds = GcBounds::new(served.watermark, replica_bounds.horizon);
            let written_at = old.context().max_timestamp();
            if old.is_fully_expired_at(bounds.horizon) && written_at > served.watermark {
                let new = served.store.get(&key).ok().flatten().unwrap_or_default();
                bounds.collect_expired(&mut old);
                Case::ExpiredEntryOnlyOnFollower.mark_if(|| new.is_blank() && !old.is_blank());
                Case::ExpiredEntryFromFutureReplaced
                    .mark_if(|| new.is_live() && new.context().max_timestamp() < written_at);
            }
        }
    }
}

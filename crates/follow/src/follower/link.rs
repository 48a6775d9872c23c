//! A follower's connection to its upstream, which applies the upstream's rounds to the replica.

use std::time::Duration;

use bytes::Bytes;
use merkle::RangeDigest;
use model::{Entry, Hlc, Key, Patch};

use super::comparison::Comparison;
use super::failure::FailureKind;
use super::missing::MissingEntries;
use super::replica::{Disk, Replica};
use super::session::SessionReceiver;
use super::status::MemberClock;
use super::walk::WalkReceiver;
use crate::codec::{self, ENTRIES_BYTES_MAX, FrameReader};
use crate::frames::{
    ACK_BYTES, Address, Bounds, ChildFrame, Control, FollowerId, Path, Refusal, RoundStart, STALE_AFTER,
    UpstreamFrame, to_millis,
};
use crate::roster::RosterNotice;
use crate::rules::{Rule, Rules};

/// The bounds on the pause before another session, after values were left out and the disk still has no room.
const DISK_FULL_PAUSE_MIN: Duration = Duration::from_secs(30);
const DISK_FULL_PAUSE_MAX: Duration = Duration::from_secs(3_600);
/// That session sends the values again, so the pause is long enough to keep the wasted traffic below this rate.
const DISK_FULL_BYTES_PER_SECOND: u64 = 10_000;
/// The disk has room again if the store accepts all values that were left out, or this many bytes.
const ROOM_BYTES: u64 = 4 << 20;
/// The pause before another session if the disk has room.
const ROOM_PAUSE: Duration = Duration::from_secs(5);
/// An initial sync sizes the Merkle tree in advance, because each step of growth reads all entries again. This bounds the
/// memory that an upstream's mere claim can take.
const EXPECTED_ENTRIES_MAX: u64 = 1 << 20;

/// The data that a follower has received since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrafficCounters {
    pub bytes_received: u64,
    /// The number of bytes by which compression has reduced `bytes_received`.
    pub bytes_saved: u64,
    pub bytes_sent: u64,
    pub entries_received: u64,
    pub sessions_completed: u64,
    /// The number of times that an upstream has accepted the follower.
    pub links_opened: u64,
}

/// The reason why a link ends.
pub(super) enum LinkEnd {
    Failed(FailureKind),
    /// The follower has lost its slot, and should ask this relay.
    Redirected(Address),
}

impl<T: Into<FailureKind>> From<T> for LinkEnd {
    fn from(error: T) -> Self {
        Self::Failed(error.into())
    }
}

/// The state that a link borrows while it handles frames.
pub(super) struct LinkContext<'a> {
    pub now: Duration,
    pub own_id: FollowerId,
    pub replica: &'a mut Replica,
    pub disk: &'a mut dyn Disk,
    pub counters: &'a mut TrafficCounters,
    pub member_clock: &'a mut Option<MemberClock>,
}

struct Round {
    start: RoundStart,
    /// `None` in a feed round.
    comparison: Option<Comparison>,
    /// Whether every entry of the round so far equals the upstream's.
    is_exact: bool,
    has_omissions: bool,
}

pub(super) struct Link {
    pub connection: u64,
    pub address: Address,
    pub path: Path,
    /// `None` until the upstream has sent its notice.
    pub roster_notice: Option<RosterNotice>,
    pub has_reports_in_flight: bool,
    pub opened_at: Duration,
    pub last_heard_at: Duration,
    /// The last time at which a session delivered entries, or the time at which the link opened.
    pub last_sync_progress_at: Duration,
    pub has_completed_round: bool,
    /// The last time at which the replica was equal to the upstream's, if it is not equal now.
    pub inexact_since: Option<Duration>,
    /// Whether values were left out because the disk is nearly full, and have not been received since.
    pub has_omissions: bool,
    /// The size of the values that were left out since the last session started.
    pub omitted_bytes: u64,
    /// The time between the start and the arrival of the last round.
    round_delay: Duration,
    pub outbox: Vec<Bytes>,
    pub received_bytes: u64,
    /// The number of bytes, counted after decompression, at the last acknowledgement.
    acked_bytes: u64,
    rules: Rules,
    reader: FrameReader,
    round: Option<Round>,
    missing: MissingEntries,
    /// The watermark of the latest round. Early entries belong to that round, even after its end.
    round_watermark: Hlc,
    verify_interval: Duration,
    /// The last time at which a session or equal roots verified the replica.
    verified_at: Duration,
    /// Whether the upstream knows that the follower needs a session.
    awaits_session: bool,
}

impl Link {
    /// Creates the link after the upstream's `Welcome`. `reader` may already contain later frames.
    pub fn new(
        connection: u64,
        address: Address,
        (reader, received_bytes): (FrameReader, u64),
        verify_interval: Duration,
        rules: Rules,
        now: Duration,
    ) -> Self {
        Self {
            connection,
            address,
            path: Path::default(),
            roster_notice: None,
            has_reports_in_flight: false,
            opened_at: now,
            last_heard_at: now,
            last_sync_progress_at: now,
            has_completed_round: false,
            inexact_since: Some(now),
            has_omissions: false,
            omitted_bytes: 0,
            round_delay: Duration::ZERO,
            outbox: Vec::new(),
            received_bytes,
            acked_bytes: 0,
            rules,
            reader,
            round: None,
            missing: MissingEntries::default(),
            round_watermark: Hlc::ZERO,
            verify_interval,
            verified_at: now,
            awaits_session: true,
        }
    }

    pub fn send(&mut self, frame: &ChildFrame) {
        self.outbox.push(codec::encode_child_frame(frame));
    }

    pub fn is_receiving(&self) -> bool {
        self.round.is_some() || self.round_delay >= STALE_AFTER / 3
    }

    pub fn is_in_session(&self) -> bool {
        self.round.as_ref().is_some_and(|round| round.comparison.is_some())
    }

    pub fn handle_bytes(&mut self, bytes: &[u8], cx: &mut LinkContext<'_>) -> Result<(), LinkEnd> {
        self.last_heard_at = cx.now;
        self.received_bytes += bytes.len() as u64;
        self.reader.push(bytes);
        let mut counted_savings = self.reader.saved_bytes();
        while let Some(frame) = self.reader.next_upstream_frame(ENTRIES_BYTES_MAX)? {
            cx.counters.bytes_saved += self.reader.saved_bytes() - counted_savings;
            counted_savings = self.reader.saved_bytes();
            match frame {
                UpstreamFrame::Entries { bounds, entries } => self.handle_entries(bounds, entries, cx)?,
                UpstreamFrame::Patch { bounds, key, patch } => self.handle_patch(bounds, key, &patch, cx)?,
                UpstreamFrame::Control(control) => self.handle_control(control, cx)?,
            }
        }
        Ok(())
    }

    fn handle_control(&mut self, control: Control, cx: &mut LinkContext<'_>) -> Result<(), LinkEnd> {
        match control {
            Control::Welcome(_) => return Err(FailureKind::unexpected_frame().into()),
            Control::Redirect { address, .. } => return Err(LinkEnd::Redirected(address)),
            Control::Refuse(refusal) => return Err(FailureKind::Refused(refusal).into()),
            Control::Path(path) if path.relays.contains(&cx.own_id) => {
                return Err(FailureKind::Refused(Refusal::Cycle).into());
            }
            Control::Path(path) => {
                // A relay that has lost its upstream may disconnect its children next, which then need another way.
                self.path = Path { fallback: path.fallback.or(self.path.fallback.take()), ..path };
            }
            Control::Keepalive => {}
            Control::Roster(notice) => self.roster_notice = Some(notice),
            Control::ReportsReceived => self.has_reports_in_flight = false,
            Control::Time { wall_ms, at_ms } => *cx.member_clock = Some(MemberClock { wall_ms, at_ms }),
            Control::RoundStart(start) => self.start_session_or_feed(start, cx)?,
            Control::WalkStart { start, number, digests } => self.start_walk(start, number, &digests, cx)?,
            Control::PageDone { wants_keys } => {
                self.walk()?.handle_page_done(wants_keys)?;
                self.last_sync_progress_at = cx.now;
            }
            Control::RoundEnd { root } => self.end_round(root, cx)?,
            // The upstream follows up with a session.
            Control::RoundAbort => (self.round, self.awaits_session) = (None, true),
            Control::Diff(message) => self.session()?.handle_diff(message)?,
            Control::DiffDone { remainder } => self.session()?.handle_diff_done(remainder),
            Control::RequestDone => self.session()?.handle_request_done(),
        }
        Ok(())
    }

    fn session(&mut self) -> Result<&mut SessionReceiver, FailureKind> {
        match self.comparison() {
            Some(Comparison::Session(session)) => Ok(session),
            _ => Err(FailureKind::unexpected_frame()),
        }
    }

    fn walk(&mut self) -> Result<&mut WalkReceiver, FailureKind> {
        match self.comparison() {
            Some(Comparison::Walk(walk)) => Ok(walk),
            _ => Err(FailureKind::unexpected_frame()),
        }
    }

    fn comparison(&mut self) -> Option<&mut Comparison> {
        self.round.as_mut()?.comparison.as_mut()
    }

    fn start_session_or_feed(
        &mut self,
        start: RoundStart,
        cx: &mut LinkContext<'_>,
    ) -> Result<(), FailureKind> {
        let session_start = match start.session {
            None if self.has_completed_round => return self.start_round(start, cx),
            Some(session_start) if cx.replica.scope.is_none() => session_start,
            _ => return Err(FailureKind::unexpected_frame()),
        };
        self.start_round(start, cx)?;
        expect_entries(cx.replica, session_start.tree.root.count);
        let (session, frame) = SessionReceiver::open(&session_start, &cx.replica.store)?;
        self.send(&ChildFrame::Session { number: session.number, frame });
        self.start_comparison(Comparison::Session(Box::new(session)));
        Ok(())
    }

    fn start_walk(
        &mut self,
        start: RoundStart,
        number: u32,
        digests: &[RangeDigest],
        cx: &mut LinkContext<'_>,
    ) -> Result<(), FailureKind> {
        self.start_round(start, cx)?;
        expect_entries(
            cx.replica,
            digests.iter().fold(0, |count, digest| digest.count.saturating_add(count)),
        );
        let walk = WalkReceiver::open(number, digests, cx.replica)?;
        self.start_comparison(Comparison::Walk(Box::new(walk)));
        Ok(())
    }

    fn start_comparison(&mut self, comparison: Comparison) {
        self.omitted_bytes = 0;
        if let Some(round) = &mut self.round {
            round.comparison = Some(comparison);
        }
    }

    fn start_round(&mut self, mut start: RoundStart, cx: &mut LinkContext<'_>) -> Result<(), FailureKind> {
        if self.round.is_some() {
            return Err(FailureKind::unexpected_frame());
        }
        if !start.bounds.includes(cx.replica.meta.bounds) && self.rules.is_enabled(Rule::RejectOlderRounds) {
            return Err(FailureKind::Refused(Refusal::Watermark));
        }
        cx.replica.raise_bounds(start.bounds);
        cx.replica.meta.membership_hash = start.membership_hash;
        start.started_after_ms = match self.rules.is_enabled(Rule::StalenessFromHeartbeat) {
            true => start.started_after_ms.min(to_millis(cx.now)),
            false => to_millis(cx.now),
        };
        self.round_delay = cx.now.saturating_sub(Duration::from_millis(start.started_after_ms));
        self.round_watermark = start.bounds.watermark;
        self.round = Some(Round { start, comparison: None, is_exact: true, has_omissions: false });
        Ok(())
    }

    fn handle_patch(
        &mut self,
        bounds: Bounds,
        key: Key,
        patch: &Patch,
        cx: &mut LinkContext<'_>,
    ) -> Result<(), FailureKind> {
        if !self.has_completed_round {
            return Err(FailureKind::unexpected_frame());
        }
        if let Some(entry) = cx.replica.store.rebuild_entry(&key, patch)? {
            return self.handle_entries(bounds, vec![(key, entry)], cx);
        }
        if self.missing.insert(&key) {
            self.send(&ChildFrame::WantEntry(key));
        }
        Ok(())
    }

    fn handle_entries(
        &mut self,
        bounds: Bounds,
        entries: Vec<(Key, Entry)>,
        cx: &mut LinkContext<'_>,
    ) -> Result<(), FailureKind> {
        if self.round.is_none() && !self.has_completed_round {
            return Err(FailureKind::unexpected_frame());
        }
        cx.counters.entries_received += entries.len() as u64;
        entries.iter().for_each(|(key, _)| self.missing.remove(key));
        cx.replica.raise_bounds(bounds);
        let applied = cx.replica.apply(entries, self.round_watermark, cx.disk)?;
        let has_omissions = applied.omitted_bytes > 0;
        self.omitted_bytes += applied.omitted_bytes;
        if let Some(round) = &mut self.round {
            round.is_exact &= applied.is_exact;
            round.has_omissions |= has_omissions;
        }
        if has_omissions && !self.has_omissions {
            tracing::warn!("the disk is nearly full; this follower leaves out new values");
        }
        self.has_omissions |= has_omissions;
        if !applied.is_exact {
            self.inexact_since.get_or_insert(cx.now);
        }
        if self.is_in_session() {
            self.last_sync_progress_at = cx.now;
        }
        Ok(())
    }

    fn end_round(&mut self, root: Option<RangeDigest>, cx: &mut LinkContext<'_>) -> Result<(), FailureKind> {
        let round = self.round.take().ok_or_else(FailureKind::unexpected_frame)?;
        let is_session = match &round.comparison {
            Some(comparison) if !comparison.is_verified() => return Err(FailureKind::unexpected_frame()),
            comparison => comparison.is_some(),
        };
        let has_equal_root = root.is_some_and(|root| root == cx.replica.store.root());
        if is_session || has_equal_root {
            (self.verified_at, self.has_omissions) = (cx.now, round.has_omissions);
            self.inexact_since = self.inexact_since.filter(|_| !round.is_exact);
        }
        if is_session {
            (self.has_completed_round, self.awaits_session) = (true, false);
            self.missing = MissingEntries::default();
            cx.counters.sessions_completed += 1;
            cx.replica.store.set_expected_entries(0);
        }
        let Some(start) = self.missing.end_round(round.start).filter(|_| !self.has_omissions) else {
            return Ok(());
        };
        // The feed names only keys that changed upstream. A key in which the replica differs may not be among
        // them, although the new watermark shows that it was deleted.
        let is_complete = is_session
            || self.inexact_since.is_none()
            || !self.rules.is_enabled(Rule::FeedCompletesOnlyExactReplica);
        if is_complete {
            cx.replica.complete_round(start.bounds, cx.disk)?;
        }
        // The frames of a long round may have raised the watermark. An exact replica has missed no delete even so.
        let has_all_deletes = !cx.replica.meta.is_behind() || self.inexact_since.is_none();
        if has_all_deletes || !self.rules.is_enabled(Rule::BehindFollowerStaysStale) {
            let RoundStart { started_after_ms, staleness_ms, .. } = start;
            let as_of =
                staleness_ms.and_then(|ms| i64::try_from(i128::from(started_after_ms) - i128::from(ms)).ok());
            cx.replica.fresh_as_of_ms = cx.replica.fresh_as_of_ms.max(as_of);
        }
        Ok(())
    }

    pub fn has_room_for_omissions(&self, replica: &Replica) -> bool {
        replica.store.peer_budget() >= self.omitted_bytes.min(ROOM_BYTES)
    }

    /// Returns the time at which the follower asks for a session, unless it has already done so.
    fn session_due_at(&self, replica: &Replica) -> Option<Duration> {
        let is_urgent =
            self.missing.needs_session || (self.inexact_since.is_some() && replica.meta.is_behind());
        let pause = match (self.has_omissions, is_urgent) {
            (true, _) if self.has_room_for_omissions(replica) => ROOM_PAUSE,
            (true, _) => Duration::from_secs(self.omitted_bytes / DISK_FULL_BYTES_PER_SECOND)
                .clamp(DISK_FULL_PAUSE_MIN, DISK_FULL_PAUSE_MAX),
            (false, true) => Duration::ZERO,
            (false, false) => self.verify_interval,
        };
        (!self.awaits_session && !self.is_in_session()).then(|| self.verified_at + pause)
    }

    /// Acknowledges the data so far. Continues the session, or asks for one if it is due.
    pub fn poll(&mut self, replica: &Replica, now: Duration) -> Result<(), FailureKind> {
        let processed_bytes = self.received_bytes + self.reader.saved_bytes();
        if processed_bytes >= self.acked_bytes + ACK_BYTES {
            self.acked_bytes = processed_bytes;
            self.send(&ChildFrame::Ack { bytes: self.received_bytes });
        }
        if self.session_due_at(replica).is_some_and(|due_at| due_at <= now) {
            self.awaits_session = true;
            self.send(&ChildFrame::WantSession);
        }
        if let Some(comparison) = self.comparison() {
            comparison.step(&replica.store)?.iter().for_each(|frame| self.send(frame));
        }
        Ok(())
    }

    pub fn next_deadline(&self, replica: &Replica) -> Option<Duration> {
        let comparison = self.round.as_ref().and_then(|round| round.comparison.as_ref());
        if comparison.is_some_and(Comparison::is_runnable) {
            Some(Duration::ZERO)
        } else {
            self.session_due_at(replica)
        }
    }
}

/// Prepares the store of an initial sync for the number of entries that the upstream has announced.
fn expect_entries(replica: &Replica, count: u64) {
    if !replica.is_filled() {
        replica.store.set_expected_entries(count.min(EXPECTED_ENTRIES_MAX));
    }
}

//! Leaving the cluster. A node that leaves says so to all, takes no more writes, completes a session, begun after its last
//! write, with a member that is not leaving too (H14, H38), and then removes itself from the membership. Once a member is known
//! to have learned of that, the process may end. A node that leaves by force waits for that no longer than 5 s, but always for the
//! search for what only it holds.
//!
//! That a node is leaving stands in the membership: it survives a restart, and since memberships are equal before data flows, a
//! node that is leaving knows of each partner whether it is leaving, too. A node that begins to leave ends its sessions
//! first: what it took in until then is in the session that it completes later. It cannot be taken back.

use std::collections::BTreeSet;
use std::time::Duration;

use model::{Dot, Entry, Hlc, Key, NodeId, Sibling};
use rand::seq::IteratorRandom;
use thiserror::Error;

use super::event::Answered;
use super::{Action, Core, Env, Op, ReplyId};
use crate::liveness::LivenessState;
use crate::membership::{Membership, Removal};
use crate::rules::Rule;
use crate::session::{Session, SessionId};
use crate::stability::split;

/// Sessions to hand over in are asked for so often.
const ASKED_EVERY: Duration = Duration::from_secs(1);
/// ... with so many members at a time.
const PARTNERS_MAX: usize = 3;
/// Members are told so often that this node has left, until one is known to know it.
const TOLD_EVERY: Duration = Duration::from_millis(500);
/// ... so many at a time.
const TOLD_MAX: usize = 8;
/// A node that was forced to leave tells for no longer than this.
const FORCED_TELLS_FOR: Duration = Duration::from_secs(5);

/// Why a node does not begin to leave. Nothing has changed.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum LeaveRefusal {
    /// Nobody would hold what it holds.
    #[error("this node is the last member of its cluster: there is nobody to hand over to")]
    LastMember,
    /// The same, soon.
    #[error("every other member is leaving, too: there is nobody to hand over to")]
    NobodyStays,
    /// It has left, or was removed.
    #[error("this node is no member of the cluster any more")]
    NotAMember,
    /// It stops, or cannot take a time yet.
    #[error("this node is starting or stopping")]
    NotReady,
}

/// How far a node has come that is leaving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeavingStatus {
    /// It waits for clients' writes that are under way.
    ClosingWrites,
    /// It hands over what it holds.
    HandingOver,
    /// It is no member any more, and tells the others.
    Telling,
    /// Somebody knows it; the process may end.
    Left,
}

/// This node's own leaving.
#[derive(Debug, Default)]
pub(super) struct Leaving {
    step: Option<Step>,
}

#[derive(Debug)]
enum Step {
    /// Clients' writes are under way.
    Closing,
    /// Sessions that were open before do not count.
    HandingOver { earlier: BTreeSet<SessionId>, ask_at: Duration },
    /// Until when, if it was forced.
    Telling { again_at: Duration, until: Option<Duration> },
    /// Whether the driver has been told.
    Left { said: bool },
}

impl Core {
    /// A node that was leaving as it stopped goes on.
    pub(super) fn begin_leaving(&mut self, env: Env<'_>) {
        let me = self.meta.node;
        if self.is_member() && self.meta.membership.is_leaving(me) {
            self.close_writes();
        } else if self.has_left() {
            self.leaving.step = Some(Step::Telling { again_at: env.now.mono, until: None });
        }
    }

    /// Whether this node has removed itself.
    pub(super) fn has_left(&self) -> bool {
        self.meta.has_left()
    }

    /// Whether this incarnation has removed this node itself, or goes on telling that an earlier one has.
    pub(super) fn is_telling(&self) -> bool {
        matches!(self.leaving.step, Some(Step::Telling { .. }))
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.meta.membership.is_leaving(self.meta.node)
    }

    /// How far this node has come, if it is leaving.
    pub fn leaving_status(&self) -> Option<LeavingStatus> {
        Some(match self.leaving.step.as_ref()? {
            Step::Closing => LeavingStatus::ClosingWrites,
            Step::HandingOver { .. } => LeavingStatus::HandingOver,
            Step::Telling { .. } => LeavingStatus::Telling,
            Step::Left { .. } => LeavingStatus::Left,
        })
    }

    pub(super) fn leaving_wakes(&self) -> Option<Duration> {
        match self.leaving.step.as_ref()? {
            Step::HandingOver { ask_at, .. } => self.may_repair().then_some(*ask_at),
            Step::Telling { again_at, until } => Some(until.unwrap_or(*again_at).min(*again_at)),
            Step::Closing | Step::Left { .. } => None,
        }
    }

    /// An operator wants this node to leave; by `force` also where nobody takes what it holds.
    pub(super) fn leave_wanted(&mut self, reply: ReplyId, force: bool, env: Env<'_>) {
        let answer = self.leave(force, env);
        self.out.push_back(Action::Answer { reply, answer: Answered::Leave(answer) });
    }

    pub(super) fn leave(&mut self, force: bool, env: Env<'_>) -> Result<(), LeaveRefusal> {
        if self.has_left() {
            return Ok(());
        }
        if !self.is_member() {
            return Err(LeaveRefusal::NotAMember);
        }
        if force {
            return self.go(true, env);
        }
        if self.is_leaving() {
            return Ok(());
        }
        if self.others().next().is_none() {
            return Err(LeaveRefusal::LastMember);
        }
        if self.others().all(|id| self.meta.membership.is_leaving(id)) {
            return Err(LeaveRefusal::NobodyStays);
        }
        let at = env.time.tick(env.now.wall_ms).ok_or(LeaveRefusal::NotReady)?;
        let before = self.meta.membership.clone();
        self.meta.membership.leave(self.meta.node, at).map_err(|_| LeaveRefusal::NotAMember)?;
        self.membership_changed(&before, env);
        Ok(())
    }

    /// The membership says from now on that this node leaves: it was told to, or it hears so from others, since its disk is one
    /// from before it was told.
    pub(super) fn leave_begins(&mut self, env: Env<'_>) {
        tracing::info!("leaving the cluster; no more writes are taken");
        self.give_up_sessions(env);
        self.close_writes();
    }

    /// A peer that is leaving, too, may have begun one before it knew that this node is no partner.
    fn give_up_sessions(&mut self, env: Env<'_>) {
        for id in self.repair.sessions().map(Session::id).collect::<Vec<_>>() {
            self.abort_as_busy(id, env);
        }
    }

    /// Who is no member any more hands over nothing.
    pub(super) fn stay(&mut self) {
        self.leaving.step = None;
    }

    fn close_writes(&mut self) {
        self.leaving.step = Some(Step::Closing);
        self.out.push_back(Action::CloseWrites);
        self.changed = true;
    }

    /// No client's write is under way any more, and none will begin.
    pub(super) fn writes_closed(&mut self, env: Env<'_>) {
        self.begin_search();
        if !matches!(self.leaving.step, Some(Step::Closing)) {
            return;
        }
        let earlier = self.repair.sessions().map(Session::id).collect();
        self.leaving.step = Some(Step::HandingOver { earlier, ask_at: env.now.mono });
        self.changed = true;
        if !self.config.rules.hold(Rule::H14) {
            let _ = self.go(false, env);
        }
    }

    /// Whether this node may hand over to that member: to one that leaves itself it must not, since that one's own last
    /// session may have begun before (H38).
    fn is_partner(&self, peer: NodeId) -> bool {
        !self.meta.membership.is_leaving(peer) || !self.config.rules.hold(Rule::H38)
    }

    pub(super) fn leaving_due(&mut self, env: Env<'_>) {
        let now = env.now.mono;
        match &mut self.leaving.step {
            Some(Step::HandingOver { ask_at, .. }) if now >= *ask_at => {
                *ask_at = now + ASKED_EVERY;
                self.ask_partners(now);
            }
            Some(Step::Telling { until: Some(until), .. }) if now >= *until => self.is_known(),
            Some(Step::Telling { again_at, .. }) if now >= *again_at => {
                *again_at = now + TOLD_EVERY;
                self.tell_that_left();
            }
            _ => {}
        }
        let searching = self.unreplicated.is_searching();
        if let Some(Step::Left { said: said @ false }) = &mut self.leaving.step
            && !searching
        {
            *said = true;
            self.out.push_back(Action::Left);
        }
    }

    fn ask_partners(&mut self, now: Duration) {
        let may = |id: &NodeId| self.is_partner(*id) && !self.repair.requested().contains(id);
        let partners: Vec<NodeId> = self.live().iter().copied().filter(may).collect();
        for peer in partners.into_iter().sample(&mut self.rng, PARTNERS_MAX) {
            self.repair.request(peer, now);
        }
    }

    fn tell_that_left(&mut self) {
        let others: Vec<NodeId> = self.others().collect();
        // Those that answer first; of the others any.
        let (up, down): (Vec<NodeId>, Vec<NodeId>) =
            others.into_iter().partition(|id| self.liveness.state(*id) != LivenessState::Down);
        let pool = if up.is_empty() { down } else { up };
        if pool.is_empty() {
            return self.is_known();
        }
        for peer in pool.into_iter().sample(&mut self.rng, TOLD_MAX) {
            self.tell_membership(peer);
        }
    }

    /// A session has proven this node and a member identical. If all of it lies behind the last write, this node may go.
    pub(super) fn may_have_handed_over(&mut self, session: &Session, env: Env<'_>) {
        let counts = |earlier: &BTreeSet<SessionId>| !earlier.contains(&session.id());
        if matches!(&self.leaving.step, Some(Step::HandingOver { earlier, .. }) if counts(earlier))
            && self.is_partner(session.peer())
            && !self.would_leave_a_guest_alone(env.now.mono)
        {
            tracing::info!(to = %self.meta.membership.shown_name(session.peer()), "handed over what this node holds");
            let _ = self.go(false, env);
        }
    }

    /// Removes this node from the membership: the others are told, and it serves nothing any more.
    fn go(&mut self, forced: bool, env: Env<'_>) -> Result<(), LeaveRefusal> {
        let me = self.meta.node;
        let at = env.time.tick(env.now.wall_ms).filter(|at| *at > Hlc::ZERO).ok_or(LeaveRefusal::NotReady)?;
        let before = self.meta.membership.clone();
        self.meta.membership.remove(me, Removal { at, by: me }).map_err(|_| LeaveRefusal::NotAMember)?;
        self.meta.unsearched = forced;
        self.meta.stability.behind = None;
        let until = forced.then_some(env.now.mono + FORCED_TELLS_FOR);
        self.leaving.step = Some(Step::Telling { again_at: env.now.mono, until });
        self.out.push_back(Action::CloseWrites);
        self.membership_changed(&before, env);
        if forced {
            tracing::warn!("left by force: what nobody else is known to hold goes into quarantine here");
            self.search_unreplicated();
        }
        Ok(())
    }

    /// A member's membership has come: if it says that this node has left, that is known.
    pub(super) fn heard_of_leaving(&mut self, membership: &Membership) {
        let me = self.meta.node;
        let is_forgotten =
            || self.meta.membership.added(me).is_some_and(|add| membership.has_forgotten(me, add));
        if self.is_telling() && (membership.removal(me).is_some() || is_forgotten()) {
            self.is_known();
        }
    }

    fn is_known(&mut self) {
        tracing::info!("this node has left the cluster");
        self.leaving.step = Some(Step::Left { said: false });
        self.changed = true;
    }
}

// What a member does that finds itself removed by others, or was forced to leave: the values that no other member is
// known to have seen leave the store for the quarantine file, for a person to look at. The others take nothing from it
// any more, so it cannot ask them; what it goes by is
//
// * the watermark: every dot at or under it is known to every member;
// * the last session that proved this node identical to one that is still a member: a write that was taken here before
//   that began is there. It counts only if nothing was taken over from a leaving member since, whose writes may be
//   older, and on no other disk.
//
// So more may come into the file than the others lack, and never less of what this node itself took. An import shows
// what is already there. Deletes are not kept: a file of values cannot bring them back.

/// What is read in one step.
const BYTES_A_STEP: usize = 1 << 20;
const ROWS_A_STEP: usize = 1_024;

/// The search for what only this node may hold.
#[derive(Debug, Default)]
pub(super) struct Unreplicated {
    /// It begins once no client's write is under way any more.
    wanted: bool,
    search: Option<Search>,
    /// The store could not be read to its end.
    broken_off: bool,
}

#[derive(Debug)]
pub(crate) struct Search {
    after: Option<Key>,
    /// No more rows come behind `after`.
    ended: bool,
    known: Known,
    /// The action under way.
    op: Option<u64>,
    found: u64,
}

/// What other members are known to have seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Known {
    watermark: Hlc,
    /// What was written here before this time.
    before: Hlc,
}

impl Known {
    /// Whether another member is known to have seen this write, if this node holds it.
    pub fn knows(self, dot: Dot) -> bool {
        dot.hlc <= self.watermark || dot.hlc < self.before
    }
}

impl Unreplicated {
    fn is_searching(&self) -> bool {
        self.wanted || self.search.is_some()
    }

    /// Whether values may still be in the store alone that belong in the file.
    fn has_more(&self) -> bool {
        self.is_searching() || self.broken_off
    }

    /// Rows are read at once, unless some are on their way into the file.
    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.search.as_ref().filter(|search| search.op.is_none()).map(|_| Duration::ZERO)
    }
}

impl Core {
    /// A node that was removed while it was away, or as it stopped, has not looked yet, or not at all. Nor has one that
    /// was stopped as it left by force.
    pub(super) fn begin_unreplicated(&mut self) {
        let is_removed = self.meta.membership.removal(self.meta.node).is_some();
        if is_removed && (!self.has_left() || self.meta.unsearched) {
            self.search_unreplicated();
        }
    }

    /// Looks for what only this node may hold, once no client's write that was let in is on its way any more: it would land
    /// behind the search.
    fn search_unreplicated(&mut self) {
        self.unreplicated.wanted = true;
        self.out.push_back(Action::CloseWrites);
    }

    /// No client's write is under way any more.
    fn begin_search(&mut self) {
        if !std::mem::take(&mut self.unreplicated.wanted) {
            return;
        }
        let known = self.known_to_others();
        self.unreplicated.search = Some(Search { after: None, ended: false, known, op: None, found: 0 });
    }

    /// Whether this node is no member any more, and values that only it may hold are not all in the file yet.
    pub(super) fn is_unsearched(&self) -> bool {
        !self.is_member() && (self.meta.unsearched || self.unreplicated.has_more())
    }

    /// What other members are known to have seen of what this node holds.
    pub(super) fn known_to_others(&self) -> Known {
        let meta = &self.meta;
        let proven =
            meta.identical.iter().filter(|(id, _)| meta.membership.contains(**id)).map(|(_, at)| *at);
        let proven = proven.max().filter(|at| *at > meta.stability.inherited_ms).unwrap_or(0);
        // Where nobody else is left nobody knows anything, whatever the watermark says of a membership of one.
        let watermark = if self.others().next().is_none() { Hlc::ZERO } else { meta.stability.watermark };
        Known { watermark, before: Hlc::new(proven, 0) }
    }

    pub(super) fn unreplicated_due(&mut self, env: Env<'_>) {
        let Some(search) = self.unreplicated.search.as_mut().filter(|search| search.op.is_none()) else {
            return;
        };
        if search.ended {
            let siblings = search.found;
            self.unreplicated.search = None;
            self.changed = true;
            if std::mem::take(&mut self.meta.unsearched) {
                self.persist();
            }
            if siblings > 0 {
                tracing::warn!(siblings, "values that no other member is known to have are in quarantine");
            }
            return;
        }
        let read = env.store.read_range(search.after.as_ref(), 0, u64::MAX, BYTES_A_STEP, ROWS_A_STEP);
        let Ok(read) = read else {
            // The store has stopped, and says so; a later start looks again.
            self.unreplicated.search = None;
            self.unreplicated.broken_off = true;
            self.changed = true;
            return;
        };
        search.ended = !read.has_more;
        search.after = read.rows.last().map(|(key, _)| key.clone()).or(search.after.take());
        let known = search.known;
        let alone = |(key, stored): (Key, storage::StoredEntry)| {
            let dots = stored.entry.siblings().iter().map(Sibling::dot);
            let dots: Vec<Dot> = dots.filter(|dot| !known.knows(*dot)).collect();
            (!dots.is_empty()).then(|| (key, split(&stored.entry, &dots).1))
        };
        let entries: Vec<(Key, Entry)> = read.rows.into_iter().filter_map(alone).collect();
        if entries.is_empty() {
            return;
        }
        let siblings = entries.iter().map(|(_, entry)| entry.siblings().len() as u64).sum::<u64>();
        search.found += siblings;
        self.forgetting.quarantined += siblings;
        let op = self.op(Op::Unreplicated);
        if let Some(search) = &mut self.unreplicated.search {
            search.op = Some(op);
        }
        self.out.push_back(Action::Quarantine { op, entries });
    }

    /// What was found is in the file and no more in the store.
    pub(super) fn unreplicated_stored(&mut self, op: u64) {
        if let Some(search) = &mut self.unreplicated.search {
            search.op.take_if(|under_way| *under_way == op);
        }
    }

    /// What comes from a member that is leaving may soon be on no other disk.
    pub(super) fn note_inherited(&mut self, from: NodeId, env: Env<'_>) {
        if self.meta.membership.is_leaving(from) && self.meta.stability.inherited_ms < env.now.wall_ms {
            self.meta.stability.inherited_ms = env.now.wall_ms;
            self.persist();
        }
    }
}

//! What is proven of how far members hold the same: put together for people from what each has published.
//!
//! What a member holds it says itself, and whoever was proven identical to it. Neither outlives the member's incarnation: on the
//! next one its disk may have lost records, or be a backup. So what was said before counts no more, until the member has
//! spoken again, from the disk that it has now. All times here are by this node's clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::NodeId;

use super::{Action, Core, Env};
use crate::clock::SKEW_MS_MAX;
use crate::membership::Membership;
use crate::stability::{ConvergenceReport, MemberSyncState, PAIRWISE_MEMBERS_MAX, Publication, SyncTimes};

/// What is published reaches everybody within this time, about. How far a clock is ahead is seen only as a word arrives.
const PROPAGATION_DELAY_MS: u64 = 30_000;

/// A proof that says something new is saved after this time, or sooner if the member record is written anyway. Other proofs wait for
/// that write or for a stop, so that an idle node leaves its disk alone. A crash only makes the evidence look older.
const SAVE_DELAY: Duration = Duration::from_secs(15);

/// What the other members have said, as far as it stands.
#[derive(Debug, Default)]
pub(super) struct SyncEvidence {
    /// Each one's last in its present incarnation.
    sync_states: BTreeMap<NodeId, MemberSyncState>,
    /// When those were heard of who have joined or begun an incarnation since this node started.
    incarnation_seen_ms: BTreeMap<NodeId, u64>,
    /// The peers that were proven identical since the store last changed.
    verified_peers: BTreeSet<NodeId>,
    has_unsaved: bool,
    save_deadline: Option<Duration>,
}

impl SyncEvidence {
    /// When the member record must be written for the sake of the evidence.
    pub(super) fn save_deadline(&self) -> Option<Duration> {
        self.save_deadline
    }

    pub(super) fn mark_saved(&mut self) {
        (self.has_unsaved, self.save_deadline) = (false, None);
    }

    pub(super) fn handle_store_changed(&mut self) {
        self.verified_peers.clear();
    }

    fn schedule_save(&mut self, now: Duration) {
        self.has_unsaved = true;
        self.save_deadline.get_or_insert(now + SAVE_DELAY);
    }
}

impl Core {
    /// Records that a session has proven the peer identical as of `at_ms`.
    pub(super) fn record_verified_in_sync(&mut self, peer: NodeId, at_ms: u64, now: Duration) {
        self.meta.last_identical_ms.insert(peer, at_ms);
        self.evidence.has_unsaved = true;
        if self.evidence.verified_peers.insert(peer) {
            self.evidence.schedule_save(now);
        }
    }

    pub(super) fn poll_evidence_save(&mut self, env: Env<'_>) {
        if self.evidence.save_deadline.is_some_and(|deadline| deadline <= env.now.mono) {
            self.save_evidence();
        }
    }

    pub(super) fn save_evidence(&mut self) {
        if self.evidence.has_unsaved {
            self.evidence.mark_saved();
            self.actions.push_back(Action::PersistBestEffort(Box::new(self.meta.clone())));
        }
    }

    /// This node's own row of the table, as it is published: none in a large cluster. A proof from before the other one's
    /// present incarnation says nothing of what it has now.
    pub(super) fn local_sync_times(&self) -> SyncTimes {
        let members = &self.gc.members;
        if members.len() > PAIRWISE_MEMBERS_MAX {
            return SyncTimes::default();
        }
        let incarnation_start_ms = |member: NodeId| {
            let contact = self.meta.membership.contact(member).map_or(0, |contact| contact.stamp.millis());
            self.evidence.incarnation_seen_ms.get(&member).copied().unwrap_or(contact)
        };
        // Those of former members are kept, too, for whoever may have to search for what only they had.
        let identical = self.meta.last_identical_ms.iter().map(|(member, at_ms)| (*member, *at_ms));
        SyncTimes::new(identical.filter(|(member, at_ms)| {
            members.binary_search(member).is_ok() && *at_ms >= incarnation_start_ms(*member)
        }))
    }

    /// What is known now. Since when all members hold the same is remembered: it stays true while one is away, until
    /// [`Core::invalidate_evidence`] takes it back.
    pub(super) fn gather_evidence(&mut self, env: Env<'_>) -> ConvergenceReport {
        self.discard_future_times(env);
        let local_id = self.meta.node;
        let local_complete_until_ms = self
            .gc
            .publications
            .get(local_id)
            .map(|publication| to_local_sync_state(publication, env.now.wall_ms).complete_until_ms);
        // That it holds all from before anybody belonged every empty disk can say.
        let first_added_ms =
            self.meta.membership.member_additions().map(|(_, add)| add.at.millis()).min().unwrap_or(0);
        let state_of = |member: &NodeId| {
            let state = match self.evidence.sync_states.get(member) {
                _ if *member == local_id => MemberSyncState {
                    sync_times: self.local_sync_times(),
                    complete_until_ms: local_complete_until_ms.unwrap_or(0),
                },
                stored => stored.cloned().unwrap_or_default(),
            };
            MemberSyncState {
                complete_until_ms: Some(state.complete_until_ms)
                    .filter(|at_ms| *at_ms > first_added_ms)
                    .unwrap_or(0),
                ..state
            }
        };
        let states: Vec<(NodeId, MemberSyncState)> =
            self.gc.members.iter().map(|member| (*member, state_of(member))).collect();
        // An idle member publishes rarely, so its row ages. But two peers that both have this node's current root have the same data.
        let same_root_ms =
            |peer| self.meta.last_identical_ms.get(&peer).copied().filter(|_| self.repair.is_identical(peer));
        let evidence = ConvergenceReport::from_states(&states, same_root_ms);
        self.meta.converged_ms = self.meta.converged_ms.max(evidence.converged_ms().unwrap_or(0));
        evidence
    }

    /// What a member has published has come. `began`: it has begun an incarnation since it was heard last, which the membership of a
    /// large cluster does not tell.
    pub(super) fn record_sync_state(
        &mut self,
        member: NodeId,
        publication: &Publication,
        has_restarted: bool,
        now_ms: u64,
    ) {
        self.evidence.sync_states.insert(member, to_local_sync_state(publication, now_ms));
        if has_restarted {
            self.meta.converged_ms = 0;
        }
    }

    /// The membership is another one: who has joined holds nothing yet, and who has begun an incarnation may hold less than before.
    /// That all hold the same is claimed again once they have said what they have.
    pub(super) fn invalidate_evidence(&mut self, previous: &Membership, env: Env<'_>) {
        let membership = &self.meta.membership;
        let incarnation =
            |membership: &Membership, member| membership.contact(member).map(|contact| contact.stamp);
        let is_new_or_restarted = |member: &NodeId| {
            !previous.contains(*member) || incarnation(previous, *member) < incarnation(membership, *member)
        };
        let new_or_restarted: BTreeSet<NodeId> = self.other_members().filter(is_new_or_restarted).collect();
        self.evidence
            .sync_states
            .retain(|member, _| membership.contains(*member) && !new_or_restarted.contains(member));
        self.evidence.incarnation_seen_ms.retain(|member, _| membership.contains(*member));
        self.evidence.verified_peers.clear();
        if new_or_restarted.is_empty() {
            return;
        }
        for state in self.evidence.sync_states.values_mut() {
            state.sync_times.retain(|member, _| !new_or_restarted.contains(&member));
        }
        self.evidence
            .incarnation_seen_ms
            .extend(new_or_restarted.into_iter().map(|member| (member, env.now.wall_ms)));
        self.meta.converged_ms = 0;
    }

    /// Where the clock was set back nobody can say any more how long ago was what lies ahead of it now. Kept, it would come
    /// true by itself.
    fn discard_future_times(&mut self, env: Env<'_>) {
        let now_ms = env.now.wall_ms;
        let count_before = self.meta.last_identical_ms.len();
        self.meta.last_identical_ms.retain(|_, at_ms| *at_ms <= now_ms);
        if self.meta.last_identical_ms.len() != count_before || self.meta.converged_ms > now_ms {
            self.evidence.schedule_save(env.now.mono);
        }
        if self.meta.converged_ms > now_ms {
            self.meta.converged_ms = 0;
        }
        self.evidence.incarnation_seen_ms.values_mut().for_each(|at_ms| *at_ms = now_ms.min(*at_ms));
        for state in self.evidence.sync_states.values_mut() {
            state.sync_times.retain(|_, at_ms| at_ms <= now_ms);
            if state.complete_until_ms > now_ms {
                state.complete_until_ms = 0;
            }
        }
    }
}

/// A word by this node's clock. One from a time to come shows that the clocks differ, whichever is wrong, so that much is taken
/// off: the word may seem older than it is, and not newer.
fn to_local_sync_state(publication: &Publication, now_ms: u64) -> MemberSyncState {
    let ahead_ms = publication.published_at.millis().saturating_sub(now_ms);
    let ahead_ms = if ahead_ms > SKEW_MS_MAX { ahead_ms + PROPAGATION_DELAY_MS } else { ahead_ms };
    MemberSyncState {
        sync_times: publication.sync_times.shifted_back(ahead_ms),
        complete_until_ms: publication.min_component.millis().saturating_sub(ahead_ms),
    }
}

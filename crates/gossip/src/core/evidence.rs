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
use crate::stability::{Agreed, Evidence, PAIRS_MEMBERS_MAX, Published, Word};

/// What is published reaches everybody within this time, about. How far a clock is ahead is seen only as a word arrives.
const TRAVELS_MS: u64 = 30_000;

/// A proof that says something new is saved after this time, or sooner if the member record is written anyway. Other proofs wait for
/// that write or for a stop, so that an idle node leaves its disk alone. A crash only makes the evidence look older.
const SAVED_AFTER: Duration = Duration::from_secs(15);

/// What the other members have said, as far as it stands.
#[derive(Debug, Default)]
pub(super) struct SyncEvidence {
    /// Each one's last in its present incarnation.
    said: BTreeMap<NodeId, Word>,
    /// When those were heard of who have joined or begun an incarnation since this node started.
    came: BTreeMap<NodeId, u64>,
    /// The peers that were proven identical since the store last changed.
    proven: BTreeSet<NodeId>,
    has_unsaved: bool,
    save_at: Option<Duration>,
}

impl SyncEvidence {
    /// When the member record must be written for the sake of the evidence.
    pub(super) fn save_at(&self) -> Option<Duration> {
        self.save_at
    }

    pub(super) fn mark_saved(&mut self) {
        (self.has_unsaved, self.save_at) = (false, None);
    }

    pub(super) fn store_changed(&mut self) {
        self.proven.clear();
    }

    fn save_soon(&mut self, now: Duration) {
        self.has_unsaved = true;
        self.save_at.get_or_insert(now + SAVED_AFTER);
    }
}

impl Core {
    /// Records that a session has proven the peer identical as of `at_ms`.
    pub(super) fn note_proof(&mut self, peer: NodeId, at_ms: u64, now: Duration) {
        self.meta.identical.insert(peer, at_ms);
        self.evidence.has_unsaved = true;
        if self.evidence.proven.insert(peer) {
            self.evidence.save_soon(now);
        }
    }

    pub(super) fn save_evidence_due(&mut self, env: Env<'_>) {
        if self.evidence.save_at.is_some_and(|at| at <= env.now.mono) {
            self.save_evidence();
        }
    }

    pub(super) fn save_evidence(&mut self) {
        if self.evidence.has_unsaved {
            self.evidence.mark_saved();
            self.out.push_back(Action::Keep(Box::new(self.meta.clone())));
        }
    }

    /// This node's own row of the table, as it is published: none in a large cluster. A proof from before the other one's
    /// present incarnation says nothing of what it has now.
    pub(super) fn agreed(&self) -> Agreed {
        let members = &self.forgetting.members;
        if members.len() > PAIRS_MEMBERS_MAX {
            return Agreed::default();
        }
        let began = |member: NodeId| {
            let contact = self.meta.membership.contact(member).map_or(0, |contact| contact.stamp.millis());
            self.evidence.came.get(&member).copied().unwrap_or(contact)
        };
        // Those of former members are kept, too, for whoever may have to search for what only they had.
        let identical = self.meta.identical.iter().map(|(member, at)| (*member, *at));
        Agreed::of(
            identical.filter(|(member, at)| members.binary_search(member).is_ok() && *at >= began(*member)),
        )
    }

    /// What is known now. Since when all members hold the same is remembered: it stays true while one is away, until
    /// [`Core::doubt`] takes it back.
    pub(super) fn gather_evidence(&mut self, env: Env<'_>) -> Evidence {
        self.forget_times_to_come(env);
        let me = self.meta.node;
        let own = self.forgetting.known.get(me).map(|said| heard_as(said, env.now.wall_ms).holds_ms);
        // That it holds all from before anybody belonged every empty disk can say.
        let first = self.meta.membership.member_adds().map(|(_, add)| add.at.millis()).min().unwrap_or(0);
        let word = |member: &NodeId| {
            let word = match self.evidence.said.get(member) {
                _ if *member == me => Word { agreed: self.agreed(), holds_ms: own.unwrap_or(0) },
                said => said.cloned().unwrap_or_default(),
            };
            Word { holds_ms: Some(word.holds_ms).filter(|at| *at > first).unwrap_or(0), ..word }
        };
        let said: Vec<(NodeId, Word)> =
            self.forgetting.members.iter().map(|member| (*member, word(member))).collect();
        // An idle member publishes rarely, so its row ages. But two peers that both have this node's current root have the same data.
        let has_own_root =
            |peer| self.meta.identical.get(&peer).copied().filter(|_| self.repair.is_identical(peer));
        let evidence = Evidence::gather(&said, has_own_root);
        self.meta.converged_ms = self.meta.converged_ms.max(evidence.converged_ms().unwrap_or(0));
        evidence
    }

    /// What a member has published has come. `began`: it has begun an incarnation since it was heard last, which the membership of a
    /// large cluster does not tell.
    pub(super) fn word_came(&mut self, of: NodeId, published: &Published, began: bool, now_ms: u64) {
        self.evidence.said.insert(of, heard_as(published, now_ms));
        if began {
            self.meta.converged_ms = 0;
        }
    }

    /// The membership is another one: who has joined holds nothing yet, and who has begun an incarnation may hold less than before.
    /// That all hold the same is claimed again once they have said what they have.
    pub(super) fn doubt(&mut self, before: &Membership, env: Env<'_>) {
        let membership = &self.meta.membership;
        let incarnation =
            |membership: &Membership, member| membership.contact(member).map(|contact| contact.stamp);
        let has_come = |member: &NodeId| {
            !before.contains(*member) || incarnation(before, *member) < incarnation(membership, *member)
        };
        let come: BTreeSet<NodeId> = self.others().filter(has_come).collect();
        self.evidence.said.retain(|member, _| membership.contains(*member) && !come.contains(member));
        self.evidence.came.retain(|member, _| membership.contains(*member));
        self.evidence.proven.clear();
        if come.is_empty() {
            return;
        }
        for word in self.evidence.said.values_mut() {
            word.agreed.retain(|member, _| !come.contains(&member));
        }
        self.evidence.came.extend(come.into_iter().map(|member| (member, env.now.wall_ms)));
        self.meta.converged_ms = 0;
    }

    /// Where the clock was set back nobody can say any more how long ago was what lies ahead of it now. Kept, it would come
    /// true by itself.
    fn forget_times_to_come(&mut self, env: Env<'_>) {
        let now_ms = env.now.wall_ms;
        let proofs = self.meta.identical.len();
        self.meta.identical.retain(|_, at| *at <= now_ms);
        if self.meta.identical.len() != proofs || self.meta.converged_ms > now_ms {
            self.evidence.save_soon(env.now.mono);
        }
        if self.meta.converged_ms > now_ms {
            self.meta.converged_ms = 0;
        }
        self.evidence.came.values_mut().for_each(|at| *at = now_ms.min(*at));
        for word in self.evidence.said.values_mut() {
            word.agreed.retain(|_, at| at <= now_ms);
            if word.holds_ms > now_ms {
                word.holds_ms = 0;
            }
        }
    }
}

/// A word by this node's clock. One from a time to come shows that the clocks differ, whichever is wrong, so that much is taken
/// off: the word may seem older than it is, and not newer.
fn heard_as(published: &Published, now_ms: u64) -> Word {
    let ahead = published.at.millis().saturating_sub(now_ms);
    let ahead = if ahead > SKEW_MS_MAX { ahead + TRAVELS_MS } else { ahead };
    Word { agreed: published.agreed.earlier(ahead), holds_ms: published.least.millis().saturating_sub(ahead) }
}

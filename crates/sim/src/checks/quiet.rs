//! What holds once faults stop: all become one, nothing that was replaced is back, and deletes are forgotten.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use gossip::core::ServingState;
use gossip::meta::Meta;
use gossip::stability::{STEP_MS, floor_to_step};
use model::{ClusterId, Dot, Entry, Hlc, NodeId, Sibling};

use super::Violation;
use super::acknowledged::entry_on_disk;
use crate::host::{Host, HostId, Member, State};
use crate::ledger::Written;
use crate::world::World;

// What holds once faults stop: within bounded time memberships and roots are equal, everyone serves, every acknowledged
// write that was not replaced is a sibling at every member, and deletes are forgotten.

/// How long after the last fault all must be one: longer than the longest time for which a member is left alone after
/// failed sessions.
pub const QUIET_MAX: Duration = Duration::from_secs(420);
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Who seems to wait for ever is looked at again for so long: two that do not know of each other may meet by their seeds.
const WAITS_FOR_EVER_AFTER: Duration = Duration::from_secs(90);

/// How far the members of a cluster are one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unity {
    Whole,
    /// Some wait for members that are gone for good.
    ButForThoseThatWait,
}

impl World {
    /// Ends all faults, starts every machine, and waits until all are one.
    ///
    /// # Errors
    /// They do not become one in time, or something else that must not be.
    pub fn quiet(&mut self) -> Result<(), Violation> {
        self.end_all_faults();
        let (begun, end) = (self.now, self.now + QUIET_MAX);
        let mut goals = None;
        loop {
            self.run_for(LOOK_EVERY)?;
            // The search for damage goes on where a node was down before.
            for id in self.hosts.keys().copied().collect::<Vec<_>>() {
                if self.is_rotten(id, None) {
                    self.scrub(id);
                    self.heal_stopped();
                }
            }
            let forgotten = |world: &Self, goals: &mut Option<Goals>| {
                let set = goals.take().filter(|set| !world.are_outdated(set));
                let goals = goals.insert(set.unwrap_or_else(|| world.goals()));
                if world.config.gc_enabled { world.is_forgotten_by_all(goals) } else { Ok(()) }
            };
            let is_one = self.is_one();
            let seems_to_wait = is_one == Ok(Unity::ButForThoseThatWait);
            match is_one.and_then(|_| forgotten(self, &mut goals)) {
                Ok(()) if seems_to_wait && self.now < begun + WAITS_FOR_EVER_AFTER => {}
                Ok(()) => break,
                Err(why) if self.now >= end => {
                    self.judge("quiet", Err(format!("{} s after the last fault {why}", QUIET_MAX.as_secs())));
                    break;
                }
                Err(_) => {}
            }
        }
        let found = self.all_there().and_then(|()| self.nothing_returned());
        self.judge("quiet", found);
        self.check_all()
    }

    /// Whether the members of each cluster agree on everything, or why not.
    fn is_one(&self) -> Result<Unity, String> {
        let mut of_cluster: BTreeMap<ClusterId, (HostId, &Meta, merkle::RangeDigest)> = BTreeMap::new();
        let (mut nobody_knows, mut waits) = (false, false);
        for (id, host) in self.hosts.iter().filter(|(_, host)| host.given_up.is_none()) {
            match &host.state {
                State::Down => return Err(format!("{id} is down")),
                State::Bootstrap(_) => {
                    self.may_look(*id, host)?;
                    waits = true;
                }
                State::Member(member) => {
                    let meta = member.core.meta();
                    let serving = member.status.as_ref().map(|status| &status.serving);
                    if serving == Some(&ServingState::Removed) {
                        continue;
                    }
                    if serving == Some(&ServingState::Behind) && self.nobody_knows(meta) {
                        nobody_knows = true;
                        continue;
                    }
                    if serving == Some(&ServingState::Leaving) && self.nobody_stays(meta) {
                        nobody_knows = true;
                        continue;
                    }
                    if serving != Some(&ServingState::Ready) {
                        return Err(format!("{id} does not serve: {serving:?}"));
                    }
                    let root = member.store.root();
                    let (other, theirs, their_root) =
                        of_cluster.entry(meta.cluster).or_insert((*id, meta, root));
                    if theirs.membership != meta.membership {
                        return Err(format!("{id} and {other} have different rosters"));
                    }
                    if *their_root != root {
                        return Err(format!("{id} and {other} have different roots"));
                    }
                }
            }
        }
        if of_cluster.is_empty() && !nobody_knows && !waits && !self.are_of_two_clusters() {
            return Err("no member is left that serves".into());
        }
        Ok(if nobody_knows { Unity::ButForThoseThatWait } else { Unity::Whole })
    }

    /// Whether all have ended since their seeds are of another cluster: a founder whose disk was lost has founded again while it
    /// was cut off.
    fn are_of_two_clusters(&self) -> bool {
        let of = |host: &Host| host.given_up.as_ref().and(host.record()).map(|record| record.cluster);
        self.hosts.values().filter_map(of).collect::<BTreeSet<_>>().len() > 1
    }

    /// Whether all that are left of a cluster are behind, since the disks of the others are lost: then they wait for ever,
    /// for somebody who says what is to be given up.
    fn nobody_knows(&self, meta: &Meta) -> bool {
        // One that has ended since its seeds are of another cluster waits for a person, and tells nobody anything.
        let is_of = |host: &Host| host.record().is_some_and(|record| record.cluster == meta.cluster);
        let of_cluster = |host: &&Host| host.given_up.is_none() && is_of(host);
        let records: Vec<Rc<Meta>> =
            self.hosts.values().filter(of_cluster).filter_map(Host::record).collect();
        // Its membership may be an old one: who counts it as a member is one, too.
        let is_member = |record: &Meta| {
            meta.membership.contains(record.node)
                || (record.membership.contains(meta.node) && record.membership.contains(record.node))
        };
        let knows = records.iter().any(|record| record.caught_up && is_member(record));
        let gone = meta.membership.members().any(|id| !records.iter().any(|record| record.node == id));
        gone && !knows
    }

    /// Whether a node that is leaving waits for ever: all others leave, too, or their disks are lost.
    fn nobody_stays(&self, meta: &Meta) -> bool {
        // One that asked two clusters at a time and was let in by both is of the other; one that has ended waits for a person.
        let is = |record: &Meta, id| record.node == id && record.cluster == meta.cluster;
        let at_work = || self.hosts.values().filter(|host| host.given_up.is_none()).filter_map(Host::record);
        let gone = |id: NodeId| !at_work().any(|record| is(&record, id));
        meta.membership.members().all(|id| meta.membership.is_leaving(id) || gone(id))
    }

    /// A node may look for its cluster for ever where its name belongs to one that answers, or to one that is gone and
    /// too few are left to remove.
    fn may_look(&self, id: HostId, host: &Host) -> Result<(), String> {
        // Whom it was told to ask has left, or looks for its cluster, too, and nobody has told it of others.
        let seeds = host.settings.seeds.iter().filter_map(|seed| self.hosts.get(&self.net.at(seed)?));
        let (left, others): (Vec<&Host>, Vec<&Host>) = seeds.partition(|seed| seed.given_up.is_some());
        if !left.is_empty() && others.iter().all(|seed| seed.record().is_none()) {
            return Ok(());
        }
        let mut seen = false;
        let seeds = host.settings.seeds.iter();
        let asked: BTreeSet<NodeId> =
            seeds.filter_map(|seed| Some(self.hosts.get(&self.net.at(seed)?)?.member()?.node)).collect();
        // Whether one that it asks could have its name for it.
        let mut is_helped = false;
        let members = || self.hosts.values().filter_map(|other| Some(other.member()?.core.meta()));
        for core in self.hosts.values().filter_map(|other| Some(&other.member()?.core)) {
            let meta = core.meta();
            // Who is left leaves, and lets nobody in: those that are looked for, to stay, are gone.
            if self.nobody_knows(meta) || (meta.membership.is_leaving(meta.node) && self.nobody_stays(meta)) {
                return Ok(());
            }
            // A backup of the time before it was let in, put back after it was replaced: it says that it was removed, and
            // waits for somebody to empty its directory.
            let node = host.disk.small.borrow().node;
            if node.is_some_and(|node| meta.membership.may_be_removed(node)) {
                return Ok(());
            }
            seen = true;
            let owners = meta.membership.all_by_name(&host.settings.name);
            // Who has promised to remove this one promises it nothing. Where who was promised has lost its disk since, that
            // stays so until a person asks another.
            // Nor does one that was let in by two clusters, and is of the other.
            let may_promise = members().filter(|other| {
                other.cluster == meta.cluster && !other.promises.has_promised_to_remove(meta.node)
            });
            let may_promise: BTreeSet<NodeId> = may_promise.map(|other| other.node).collect();
            // Of all, and of those whose addition everybody knows (H33).
            let watermark = meta.stability.watermark;
            let old = |id: &NodeId| meta.membership.addition(*id).is_some_and(|add| add.at <= watermark);
            // A member may know better than by the watermark which additions those are.
            let known = |id: &NodeId| old(id) || core.established_members().contains(id);
            let more_than_half = |of: Vec<NodeId>| {
                of.is_empty() || of.iter().filter(|id| may_promise.contains(id)).count() > of.len() / 2
            };
            let majority = more_than_half(meta.membership.members().collect())
                && more_than_half(meta.membership.members().filter(old).collect());
            let in_use = owners.iter().any(|owner| members().any(|other| other.node == *owner));
            if in_use || (!owners.is_empty() && !majority) {
                return Ok(());
            }
            let may = owners.is_empty() || more_than_half(meta.membership.members().filter(known).collect());
            // Who was removed lets nobody in.
            is_helped |= may && asked.contains(&meta.node) && meta.membership.contains(meta.node);
        }
        if seen && !asked.is_empty() && !is_helped {
            return Ok(());
        }
        Err(if seen { format!("{id} was never let in") } else { format!("{id} found nobody to let it in") })
    }

    /// Every acknowledged write that nothing replaced is a sibling at every member of its cluster.
    fn all_there(&self) -> Result<(), String> {
        for (id, member) in self.hosts.iter().filter_map(|(id, host)| Some((id, host.member()?))) {
            if member.status.as_ref().is_none_or(|status| status.serving != ServingState::Ready) {
                continue;
            }
            let known = &member.seen.entries;
            for (dot, written) in &self.ledger.dots {
                let counts = written.acknowledged && !written.is_excused() && written.hash.is_some();
                if !counts
                    || written.cluster != member.cluster
                    || self.only_removed_hold(*dot)
                    || self.is_unreplicated(&member.core.meta().membership, *dot, written)
                {
                    continue;
                }
                let entry = known.get(&written.key);
                let there = entry.is_some_and(|entry| entry.sibling(*dot).is_some());
                let replaced = entry.is_some_and(|entry| {
                    written.replaced_by.iter().any(|later| entry.context().covers(*later))
                });
                let covers = |dot| entry.is_some_and(|entry| entry.context().covers(dot));
                let forgotten = || self.ledger.is_forgotten(*dot, self.watermark_of(member.cluster), &covers);
                if !there && !replaced && !forgotten() {
                    return Err(format!("{dot} of {} was acknowledged and is not at {id}", written.key));
                }
            }
            for claim in self.ledger.claims.iter().filter(|claim| claim.cluster == member.cluster) {
                let Some(entry) = known.get(&claim.key) else { continue };
                let is_back = |dot: model::Dot| claim.gone.contains(&dot) && !self.ledger.may_return(dot);
                if let Some(back) = entry.siblings().iter().find(|s| is_back(s.dot())) {
                    let (dot, key) = (back.dot(), &claim.key);
                    if self.claim_is_kept(claim) {
                        return Err(format!("{dot} of {key} was deleted at {} and is at {id}", claim.host));
                    }
                }
            }
        }
        Ok(())
    }

    /// A delete counts unless the disks that had it were lost by a fault, or only a removed member has it.
    fn claim_is_kept(&self, claim: &crate::ledger::Claim) -> bool {
        claim.gone.iter().all(|gone| {
            let Some(written) = self.ledger.dots.get(gone) else { return true };
            let deleted_by = written.replaced_by.iter();
            let dots: Vec<_> = deleted_by.filter_map(|dot| Some((dot, self.ledger.dots.get(dot)?))).collect();
            dots.is_empty()
                || dots.iter().any(|(dot, by)| by.acknowledged && !by.lost && !self.only_removed_hold(**dot))
        })
    }
}

// Once faults stop, nothing is there that an acknowledged write has replaced: not even where what replaced it was forgotten
// since.

impl World {
    /// Looks at every value of every member that serves.
    fn nothing_returned(&self) -> Result<(), String> {
        for (id, member) in self.hosts.iter().filter_map(|(id, host)| Some((id, host.member()?))) {
            let serves = member.status.as_ref().is_some_and(|status| status.serving == ServingState::Ready);
            if !serves {
                continue;
            }
            let held = member.seen.entries.iter();
            for (key, sibling) in held.flat_map(|(key, entry)| entry.siblings().iter().map(move |s| (key, s)))
            {
                // One that was lost, and has expired by its own clock, a client may have taken for gone who saw a time above it.
                let counts = |of: &&Written| !(of.may_return || of.lost && self.ledger.is_expired(of));
                let Some(written) = self.ledger.dots.get(&sibling.dot()).filter(counts) else {
                    continue;
                };
                if let Some(by) = written.replaced_by.iter().find(|by| self.is_kept(**by)) {
                    let dot = sibling.dot();
                    return Err(format!(
                        "{dot} of {key} is at {id}, where {by} was acknowledged and replaced it"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Whether a write was acknowledged, and no fault took it since.
    fn is_kept(&self, dot: Dot) -> bool {
        let written = self.ledger.dots.get(&dot);
        written.is_some_and(|written| {
            written.acknowledged && !written.lost && !written.quarantined && !self.only_removed_hold(dot)
        })
    }

    /// Whether an entry shows that a write was taken in. One that holds what the write has replaced does not, whatever its context
    /// covers. What has expired for everybody says nothing: a node from an old backup may still have it beside a delete of its own.
    pub(crate) fn has_seen(&self, entry: &Entry, dot: Dot) -> bool {
        let replaced = |sibling: &Sibling| {
            let old = self.ledger.dots.get(&sibling.dot());
            old.is_some_and(|old| old.replaced_by.contains(&dot) && !self.ledger.is_expired(old))
        };
        entry.context().covers(dot) && !entry.siblings().iter().any(replaced)
    }

    /// Whether a write is on the disks of removed members alone: they keep it, for people to look at.
    pub(crate) fn only_removed_hold(&self, dot: Dot) -> bool {
        let Some(written) = self.ledger.dots.get(&dot) else { return false };
        let has_seen = |entry: &Entry| self.has_seen(entry, dot);
        let holds = |host: &&Host| match host.member() {
            Some(member) => {
                let held =
                    member.seen.entries.get(&written.key).filter(|_| member.cluster == written.cluster);
                held.is_some_and(has_seen)
            }
            None => {
                host.record().is_some_and(|record| record.cluster == written.cluster)
                    && entry_on_disk(host, &written.key).as_ref().is_some_and(has_seen)
            }
        };
        let removed = |host: &Host| {
            let member = host.member();
            member.is_some_and(|m| m.status.as_ref().is_some_and(|s| s.serving == ServingState::Removed))
                || host.given_up.is_some()
                || host.record().is_some_and(|record| self.ledger.removed.contains(&record.node))
        };
        let holders: Vec<&Host> = self.hosts.values().filter(holds).collect();
        !holders.is_empty() && holders.iter().all(|host| removed(host))
    }
}

// Once all are one, deletes are forgotten: within bounded time the watermark of every member passes what the slowest clock
// among them showed then, no tombstone from under it is left in a tree, nor, after the grace, on a disk.

/// A clock that is so far behind what its node has published before does not come to move it in time.
const STANDS_STILL_MS: u64 = 30_000;
/// A longer grace than this is not waited for.
const GRACE_MAX: Duration = Duration::from_secs(30);

/// How far the watermark of each cluster must rise.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Goals {
    /// Who serves, when this was so.
    of: BTreeSet<(ClusterId, NodeId)>,
    watermarks: BTreeMap<ClusterId, Hlc>,
}

impl World {
    /// What watermarks must pass from now on: of each cluster the time of its slowest. A
    /// clock that was put back stands still until the true time has come to it, and its step with it.
    pub(super) fn goals(&self) -> Goals {
        let mut goals = BTreeMap::new();
        for (_, host, member) in self.serving() {
            let Some(next) = member.clock.next(host.wall.ms(self.now)) else { continue };
            let stands_still = next.millis() > host.wall.ms(self.now) + STANDS_STILL_MS;
            let upto = match (stands_still, self.ledger.ever_put_back.contains(&member.node)) {
                (false, _) => Hlc::new(floor_to_step(next).millis() + STEP_MS, 0),
                (true, false) => Hlc::new(floor_to_step(next).millis(), 0),
                // Others wait for what it had published before, at a time that does not come again in time.
                (true, true) => Hlc::ZERO,
            };
            let upto = upto.min(self.step_after_last_change(member.cluster));
            let goal = goals.entry(member.cluster).or_insert(upto);
            *goal = upto.min(*goal);
        }
        Goals { of: self.who_serves(), watermarks: goals }
    }

    /// The first step of time above every write and every addition that a cluster holds. An idle cluster is in no hurry beyond that.
    fn step_after_last_change(&self, cluster: ClusterId) -> Hlc {
        let newest = |member: &Member| {
            let written = member.seen.entries.values().map(|entry| entry.context().max_timestamp());
            written.chain(member.core.meta().membership.member_additions().map(|(_, add)| add.at)).max()
        };
        let members = self.serving().filter(|(_, _, member)| member.cluster == cluster);
        let newest = members.filter_map(|(_, _, member)| newest(member)).max().unwrap_or_default();
        Hlc::new(floor_to_step(newest).millis() + STEP_MS, 0)
    }

    /// Whether others serve than when these goals were set: a node that comes late into a cluster may have a slower clock
    /// than all that were in it.
    fn are_outdated(&self, goals: &Goals) -> bool {
        goals.of != self.who_serves()
    }

    fn who_serves(&self) -> BTreeSet<(ClusterId, NodeId)> {
        self.serving().map(|(_, _, member)| (member.cluster, member.node)).collect()
    }

    /// Clusters with a member that is gone for good, and is waited for until somebody evicts it; or that has founded a
    /// cluster of its own after it was let in, or was let into two at a time.
    fn waiting_for_ever(&self) -> BTreeSet<ClusterId> {
        let at_work = self.who_serves();
        let lacks = |member: &Member| {
            let meta = member.core.meta();
            // A node that began an incarnation alone waits longer than this for a call of others.
            let waits_for_a_call = meta.stability.maybe_solo_since.is_some();
            waits_for_a_call || meta.membership.members().any(|id| !at_work.contains(&(member.cluster, id)))
        };
        let waiting = self.serving().filter(|(_, _, member)| lacks(member));
        waiting.map(|(_, _, member)| member.cluster).collect()
    }

    fn serving(&self) -> impl Iterator<Item = (HostId, &Host, &Member)> {
        let members = self.hosts.iter().filter_map(|(id, host)| Some((*id, host, host.member()?)));
        members.filter(|(_, _, member)| {
            member.status.as_ref().is_some_and(|status| status.serving == ServingState::Ready)
        })
    }

    /// Whether all that could be forgotten when these goals were set is, or what is not.
    pub(super) fn is_forgotten_by_all(&self, goals: &Goals) -> Result<(), String> {
        let waiting = self.waiting_for_ever();
        for (id, _, member) in self.serving().filter(|(_, _, member)| !waiting.contains(&member.cluster)) {
            let Some(goal) = goals.watermarks.get(&member.cluster) else { continue };
            let stands = member.store.gc_bounds().watermark;
            if stands < *goal {
                let waits = member.status.as_ref().and_then(|status| status.gc.blocker);
                let whom = waits.map_or("nobody".to_owned(), |waits| {
                    member.core.meta().membership.display_name(waits.member)
                });
                return Err(format!("{id} has a watermark of {stands}, under {goal}, and waits for {whom}"));
            }
            let is_left = |entry: &Entry| entry.is_tombstone() && entry.context().max_timestamp() <= *goal;
            let left = member.seen.entries.iter().find(|(_, entry)| is_left(entry));
            if let Some((key, _)) = left.filter(|_| self.config.purge_grace <= GRACE_MAX) {
                return Err(format!("{id} has a tombstone of {key} on its disk still"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use model::Key;

    use super::*;
    use crate::client::{Answer, key};
    use crate::disk::Kept;
    use crate::fault::Fault;
    use crate::world::Setting;

    /// Three members that hold a second value of one key, and the entry with the first.
    fn world() -> (World, Entry) {
        let mut world = World::new(&Setting::default());
        world.form(3).unwrap();
        world.run_for(Duration::from_secs(8)).unwrap();
        let mut before = None;
        for value in ["first", "second"] {
            before = world
                .hosts
                .get(&HostId(2))
                .and_then(|host| host.member())
                .unwrap()
                .store
                .get(&key(1))
                .unwrap();
            world.put(HostId(1), &key(1), value.into(), None);
            world.run_for(Duration::from_secs(2)).unwrap();
        }
        assert_eq!(world.is_one(), Ok(Unity::Whole));
        assert_eq!((world.all_there(), world.nothing_returned()), (Ok(()), Ok(())));
        (world, before.unwrap())
    }

    fn seen(world: &mut World) -> &mut BTreeMap<Key, Entry> {
        &mut world.hosts.get_mut(&HostId(2)).and_then(Host::member_mut).unwrap().seen.entries
    }

    #[test]
    fn one_that_is_down_or_holds_something_else_is_not_one_with_the_others() {
        let (mut world, _) = world();
        let off = Duration::from_secs(60);
        world.inject(&Fault::Crash { host: HostId(3), kept: Kept::Nothing, power: true, off, moves: false });
        assert_eq!(world.is_one(), Err("h3 is down".to_owned()));
        let (mut world, before) = self::world();
        let member = world.hosts.get_mut(&HostId(2)).and_then(Host::member_mut).unwrap();
        member.store.merge(&[(key(2), before)]).unwrap();
        assert!(world.is_one().is_err_and(|why| why.contains("root")), "{:?}", world.is_one());
    }

    #[test]
    fn an_acknowledged_write_that_a_member_lacks_is_missed() {
        let (mut world, before) = world();
        seen(&mut world).remove(&key(1));
        assert!(world.all_there().is_err_and(|why| why.contains("is not at h2")), "{:?}", world.all_there());
        seen(&mut world).insert(key(1), before);
        assert!(world.all_there().is_err_and(|why| why.contains("is not at h2")), "{:?}", world.all_there());
    }

    #[test]
    fn a_value_that_was_replaced_is_noticed_when_it_is_back() {
        let (mut world, before) = world();
        seen(&mut world).insert(key(1), before);
        let found = world.nothing_returned();
        assert!(found.clone().is_err_and(|why| why.contains("replaced it")), "{found:?}");
    }

    #[test]
    fn a_watermark_that_does_not_rise_is_noticed() {
        let (world, _) = world();
        let found = world.is_forgotten_by_all(&world.goals());
        assert!(found.is_err(), "what was written this moment cannot be forgotten yet");
    }

    /// A node that was put back to an old backup may delete what a client has seen elsewhere, and keep what has expired there.
    #[test]
    fn a_delete_is_seen_beside_what_has_expired_for_everybody() {
        let (mut world, host) = (World::new(&Setting::default()), HostId(1));
        world.form(3).unwrap();
        world.run_for(Duration::from_secs(8)).unwrap();
        let held =
            |world: &World| world.hosts.get(&host).unwrap().member().unwrap().store.get(&key(1)).unwrap();
        world.put_for(host, &key(1), "soon gone".into(), Some(Duration::from_secs(5)), None);
        let old = held(&world).unwrap();
        let Answer::Written(Some(delete)) = world.delete(host, &key(1), None) else { panic!("not deleted") };
        let context = held(&world).unwrap().context().clone();
        let beside = Entry::from_parts(context, old.siblings().to_vec(), old.last_expiry()).unwrap();
        assert!(!world.has_seen(&beside, delete), "it shows what the delete has replaced");
        // The horizon of an idle cluster moves every five minutes.
        world.run_for(Duration::from_secs(360)).unwrap();
        assert!(world.has_seen(&beside, delete));
    }
}

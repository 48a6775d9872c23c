//! No write is lost: what a client was told is kept is on the disks that it was promised, and goes to no quarantine file
//! while a member owes it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use gossip::meta::Meta;
use gossip::quorum::QuorumError;
use model::{ClusterId, Context, Dot, Entry, Hlc, HowMany, Key, NodeId, Sibling};
use storage::{Engine, GcBounds, Space};

use crate::client::Request;
use crate::disk::{key_at, place, places};
use crate::host::{Host, HostId};
use crate::ledger::Written;
use crate::world::World;

// Every acknowledged write is on some disk, or was replaced by one that is, unless every disk that held it was lost by a
// fault. The disk of a member that was removed counts: it is kept.

/// What is on one disk.
pub(crate) type OnDisk = BTreeMap<Key, Entry>;

/// What would be there after a crash now.
pub(crate) fn on_disk(host: &Host) -> Result<Option<(ClusterId, OnDisk)>, String> {
    let (Some(meta), Some(engine)) = (host.record(), &host.disk.engine) else { return Ok(None) };
    let durable = engine.durable_copy();
    // What is damaged and was not found yet is lost already; so is what the next flush, or a crash that keeps it, puts in
    // the place of a sound record.
    let rotten = host.disk.rotten_in(&durable).into_iter().chain(host.disk.rotten_in(engine));
    rotten.for_each(|at| durable.corrupt(Space::Entries, &at, None));
    let mut rows = OnDisk::new();
    for at in places(&durable).map_err(|error| error.to_string())? {
        let record = durable.get(Space::Entries, &at).map_err(|error| error.to_string())?;
        if let (Some(key), Some(record)) = (key_at(&at), record) {
            rows.insert(key, host.disk.read(&at, &record, &meta.digest_key)?);
        }
    }
    Ok(Some((meta.cluster, rows)))
}

/// What [`on_disk`] has under one key.
pub(crate) fn entry_on_disk(host: &Host, key: &Key) -> Option<Entry> {
    let (meta, record) = (host.record()?, host.disk.sound_record(key)?);
    host.disk.read(&place(key), &record, &meta.digest_key).ok()
}

/// The entries of all disks but one, by cluster and key.
type Known = BTreeMap<(ClusterId, Key), Vec<Entry>>;

/// Whether one of these disks has seen a write.
fn covers(known: &Known, cluster: ClusterId, key: &Key, dot: Dot) -> bool {
    let entries = known.get(&(cluster, key.clone()));
    entries.is_some_and(|all| all.iter().any(|entry| entry.context().covers(dot)))
}

/// Whether one of these disks holds a write's value.
fn holds(known: &Known, cluster: ClusterId, key: &Key, dot: Dot) -> bool {
    let entries = known.get(&(cluster, key.clone()));
    entries.is_some_and(|all| all.iter().any(|entry| entry.sibling(dot).is_some()))
}

impl World {
    fn known(&self, but: Option<HostId>) -> Result<Known, String> {
        let mut known = Known::new();
        for (_, host) in self.hosts.iter().filter(|(id, host)| Some(**id) != but && !host.handed_over) {
            let Some((cluster, rows)) = on_disk(host)? else { continue };
            for (key, entry) in rows {
                known.entry((cluster, key)).or_default().push(entry);
            }
        }
        Ok(known)
    }

    /// The greatest watermark that this cluster ever had on a disk: what was forgotten by it stays so, whatever becomes of
    /// that disk.
    pub(crate) fn watermark_of(&self, cluster: ClusterId) -> Hlc {
        self.ledger.watermarks.get(&cluster).copied().unwrap_or(Hlc::ZERO)
    }

    /// The greatest watermark and horizon of a cluster that are on any disk now, but for one host's and those of removed
    /// members, who tell nobody.
    pub(crate) fn marks_on_disks(&self, cluster: ClusterId, but: Option<HostId>) -> GcBounds {
        let others = self.hosts.iter().filter(|(id, _)| Some(**id) != but);
        let counts =
            |record: &Rc<Meta>| record.cluster == cluster && !self.ledger.removed.contains(&record.node);
        let records = others.filter_map(|(_, host)| host.record()).filter(counts);
        records.map(|record| record.stability.gc_bounds()).fold(GcBounds::default(), |most, of| GcBounds {
            watermark: most.watermark.max(of.watermark),
            horizon: most.horizon.max(of.horizon),
        })
    }

    /// Looks at all disks.
    pub(crate) fn check_acknowledged(&mut self) {
        let found = self.known(None).and_then(|known| {
            let must = |written: &Written| written.acknowledged && !written.is_excused();
            for (dot, written) in self.ledger.dots.iter().filter(|(_, written)| must(written)) {
                let covers = |dot| covers(&known, written.cluster, &written.key, dot);
                let forgotten =
                    || self.ledger.is_forgotten(*dot, self.watermark_of(written.cluster), &covers);
                if !covers(*dot) && !forgotten() {
                    let (host, key) = (written.host, &written.key);
                    return Err(format!(
                        "{dot} of {key} was acknowledged at {host} and is on no disk any more"
                    ));
                }
            }
            Ok(())
        });
        self.judge("acknowledged", found);
    }

    /// A node has handed over all that it holds, and leaves: nobody counts on its disk any more. That it was handed to a
    /// record that rots, or to a disk that was lost right then, nobody could know.
    pub(crate) fn note_handed_over(&mut self, host: HostId) {
        if let Some(host) = self.hosts.get_mut(&host) {
            host.handed_over = true;
        }
        let Ok(known) = self.known(None) else { return };
        let is_held = |dot: &Dot, of: &Written| covers(&known, of.cluster, &of.key, *dot);
        let rots = |of: &Written| {
            self.hosts.iter().any(|(id, host)| !host.handed_over && self.is_rotten(*id, Some(&of.key)))
        };
        let dots = self.ledger.dots.iter().filter(|(dot, of)| !is_held(dot, of) && (of.hurt || rots(of)));
        let lost: Vec<Dot> = dots.map(|(dot, _)| *dot).collect();
        for dot in lost {
            if let Some(written) = self.ledger.dots.get_mut(&dot) {
                written.lost = true;
            }
        }
        self.check_acknowledged();
    }

    /// A host has crashed: writes of its clients that no disk has are gone. A later watermark may cover their dots.
    pub(crate) fn note_unflushed_lost(&mut self, host: HostId) {
        let Ok(known) = self.known(None) else { return };
        for (dot, written) in self.ledger.dots.iter_mut().filter(|(_, w)| w.host == host && !w.acknowledged) {
            written.lost |= !covers(&known, written.cluster, &written.key, *dot);
        }
    }

    /// One record of a host is about to be lost: so is what it alone holds.
    pub(crate) fn note_record_lost(&mut self, host: HostId, key: &Key) {
        self.ledger.losses += 1;
        let (Some(h), Ok(others)) = (self.hosts.get(&host), self.known(Some(host))) else { return };
        let Some((cluster, node)) = h.record().map(|meta| (meta.cluster, meta.node)) else { return };
        // The others' floor may cover by now what a removed member alone has taken.
        let alone = self.ledger.removed.contains(&node);
        let mut context = Context::default();
        let rows = on_disk(h).ok().flatten().map(|(_, rows)| rows).unwrap_or_default();
        let seen = h.member().and_then(|member| member.seen.entries.get(key));
        for entry in rows.get(key).into_iter().chain(seen) {
            context.merge(entry.context());
        }
        let dots: Vec<Dot> = self.ledger.of_key(cluster, key).map(|(dot, _)| dot).collect();
        for dot in dots {
            // What it took and never flushed was in that record, too.
            let was_there = |of: &Written| context.covers(dot) || (of.host == host && !of.acknowledged);
            if let Some(written) = self.ledger.dots.get_mut(&dot).filter(|written| was_there(written)) {
                written.hurt = true;
                let is_with_others = match alone && written.node == node {
                    true => holds(&others, cluster, key, dot),
                    false => covers(&others, cluster, key, dot),
                };
                written.lost |= !is_with_others;
            }
        }
        for member in self.hosts.values_mut().filter_map(Host::member_mut) {
            member.seen.must_know.remove(key);
        }
    }

    /// Whether a host has a record that is damaged and was not found yet: this key's, or any.
    pub(crate) fn is_rotten(&self, host: HostId, key: Option<&Key>) -> bool {
        let Some(disk) = self.hosts.get(&host).map(|host| &host.disk) else { return false };
        let Some(engine) = &disk.engine else { return false };
        let rotten = disk.rotten_in(engine);
        key.map_or(!rotten.is_empty(), |key| rotten.iter().any(|at| at.get(8..) == Some(key.as_bytes())))
    }

    /// The disk of a host is about to be lost. That a write was forgotten only a watermark tells, or the horizon: where the
    /// greatest is lost with its last disk, what comes back from before is nobody's fault, and what no disk remembers is lost.
    fn note_forgotten_lost(&mut self, host: HostId, others: &Known) {
        let Some(cluster) = self.hosts.get(&host).and_then(Host::record).map(|record| record.cluster) else {
            return;
        };
        let left = self.marks_on_disks(cluster, Some(host));
        let horizon = self.ledger.horizons.get(&cluster).copied().unwrap_or_default();
        let forgot_deletes = left.watermark < self.watermark_of(cluster);
        if !forgot_deletes && left.horizon >= horizon {
            return;
        }
        if forgot_deletes {
            self.ledger.deletes_may_return(cluster);
            self.ledger.purged.retain(|(of, _), _| *of != cluster);
        }
        for (dot, written) in self.ledger.dots.iter_mut().filter(|(_, written)| written.cluster == cluster) {
            let is_over =
                written.expiry.is_expired_at(horizon) && !written.expiry.is_expired_at(left.horizon);
            let is_forgotten = is_over || (forgot_deletes && dot.hlc > left.watermark);
            written.lost |= is_forgotten && !covers(others, cluster, &written.key, *dot);
        }
    }

    /// The machine of a node that has left is put to another use: what others had of it, and have lost by a fault since, is lost.
    pub(crate) fn note_left(&mut self, host: HostId) {
        let Ok(others) = self.known(Some(host)) else { return };
        for dot in self.held_by(host) {
            let Some(written) = self.ledger.dots.get_mut(&dot).filter(|written| written.hurt) else {
                continue;
            };
            written.lost |= !covers(&others, written.cluster, &written.key, dot);
        }
    }

    /// What a host has on its disk.
    fn held_by(&self, host: HostId) -> BTreeSet<Dot> {
        match self.hosts.get(&host).map(on_disk) {
            Some(Ok(Some((cluster, rows)))) => {
                let of_key = |(key, entry): (&Key, &Entry)| {
                    let context = entry.context().clone();
                    let dots = self.ledger.of_key(cluster, key).map(|(dot, _)| dot);
                    dots.filter(|dot| context.covers(*dot)).collect::<Vec<_>>()
                };
                rows.iter().flat_map(of_key).collect()
            }
            _ => BTreeSet::new(),
        }
    }

    /// The disk of a host is about to be lost: what it alone holds is lost with it.
    pub(crate) fn note_disk_lost(&mut self, host: HostId) {
        self.ledger.losses += 1;
        let Ok(others) = self.known(Some(host)) else { return };
        let record = self.hosts.get(&host).and_then(Host::record);
        let is_removed = record.is_some_and(|record| self.ledger.removed.contains(&record.node));
        for dot in self.held_by(host) {
            // A client's token may name it still, at a disk that knows nothing of what it had replaced.
            let entries = |of: &Written| others.get(&(of.cluster, of.key.clone()));
            let seen = |entries: &Vec<Entry>| entries.iter().any(|entry| self.has_seen(entry, dot));
            let is_seen = self.ledger.dots.get(&dot).and_then(entries).is_some_and(seen);
            let Some(written) = self.ledger.dots.get_mut(&dot) else { continue };
            // The members had lost this value by an earlier fault, and have gone on without it: their floor covers it.
            let was_last = is_removed
                && written.hurt
                && written.hash.is_some()
                && written.replaced_by.is_empty()
                && !holds(&others, written.cluster, &written.key, dot);
            written.hurt = true;
            written.lost |= !is_seen || was_last;
        }
        self.note_forgotten_lost(host, &others);
        // What everyone knew may be known by nobody now.
        for host in self.hosts.values_mut() {
            if let Some(member) = host.member_mut() {
                member.seen.must_know.clear();
            }
        }
    }
}

// A write of which a client was told that so many members store it is on as many disks then; one that was answered with
// "nothing is stored" is on none.

/// A write that several members are to store.
#[derive(Debug)]
pub(crate) struct Kept {
    dot: Dot,
    members: HowMany,
    since: Since,
}

/// Who belonged when a client began to wait for others, as its node knew it, and how often a disk or a record had been lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Since {
    pub(crate) membership: BTreeSet<NodeId>,
    losses: u64,
}

impl World {
    /// Now, as this host's node sees it.
    pub(crate) fn since_now(&self, host: HostId) -> Option<Since> {
        let member = self.hosts.get(&host)?.member()?;
        let membership = member.core.meta().membership.members().collect();
        Some(Since { membership, losses: self.ledger.losses })
    }

    /// What is on the disks of these members under a key.
    pub(crate) fn on_disks_of(&self, host: HostId, membership: &BTreeSet<NodeId>, key: &Key) -> Vec<Entry> {
        let Some(cluster) = self.hosts.get(&host).and_then(Host::record).map(|record| record.cluster) else {
            return Vec::new();
        };
        let is_one = |host: &&Host| {
            host.record().is_some_and(|record| record.cluster == cluster && membership.contains(&record.node))
        };
        self.hosts.values().filter(is_one).filter_map(|host| entry_on_disk(host, key)).collect()
    }

    /// Whether an entry has a write, or what came after it. A restored coordinator may hold beside it what it has replaced.
    pub(crate) fn keeps(&self, entry: &Entry, dot: Dot) -> bool {
        entry.sibling(dot).is_some() || self.has_seen(entry, dot)
    }

    /// A write is about to be sent to other members. What has been lost since it was made may have been its own record.
    pub(crate) fn to_be_kept(&self, host: HostId, dot: Dot, members: HowMany, losses: u64) -> Option<Kept> {
        Some(Kept { dot, members, since: Since { losses, ..self.since_now(host)? } })
    }

    /// A client is told by how many members its write is stored.
    pub(crate) fn check_copies(
        &mut self,
        host: HostId,
        key: &Key,
        kept: &Kept,
        stored: Result<(), QuorumError>,
    ) {
        let Kept { dot, members, since } = kept;
        let Some(now) = self.since_now(host).filter(|now| now.losses == since.losses) else { return };
        // A coordinator that has been removed meanwhile speaks of its own disk, too.
        if self
            .hosts
            .get(&host)
            .and_then(Host::record)
            .is_none_or(|record| !now.membership.contains(&record.node))
        {
            return;
        }
        // Who has come since was not counted, and who has gone is no member whose disk would count.
        let counted: BTreeSet<NodeId> = since.membership.intersection(&now.membership).copied().collect();
        // That it has gone its node may not have heard yet; of one that leaves it has, and does not count on it.
        let Some(member) = self.hosts.get(&host).and_then(Host::member) else { return };
        let gone: BTreeSet<NodeId> = self.ledger.removed.intersection(&counted).copied().collect();
        if !gone.iter().all(|id| member.core.meta().membership.is_leaving(*id)) {
            return;
        }
        let told = match stored {
            Ok(()) => members.of(counted.len()),
            Err(QuorumError::TooFewResponses(stored)) => stored,
            Err(_) => return,
        };
        let entries = self.on_disks_of(host, &(&counted - &gone), key);
        let copies = entries.iter().filter(|entry| self.keeps(entry, *dot)).count();
        let Some(written) = self.ledger.dots.get(dot) else { return };
        let forgotten = || self.ledger.is_forgotten(*dot, self.watermark_of(written.cluster), &|_| false);
        // The coordinator still has what it put into its quarantine file.
        let copies = copies + usize::from(written.quarantined);
        let found = if copies >= told || forgotten() {
            Ok(())
        } else {
            Err(format!("{host} answered that {told} members store {dot} of {key}, and {copies} do"))
        };
        self.judge("copies", found);
        if let Some(written) = self.ledger.dots.get_mut(dot).filter(|_| told > counted.len() / 2) {
            written.with_most_of = counted;
        }
    }

    /// A client was told that nothing is stored of its write.
    pub(crate) fn note_not_stored(&mut self, request: Request<'_>, value: Bytes) {
        self.ledger.not_stored.insert((request.key.clone(), value));
    }

    /// Looks for what is not to be there.
    pub(crate) fn check_not_stored(&mut self, host: HostId, key: &Key, entry: &Entry) {
        if self.ledger.not_stored.is_empty() {
            return;
        }
        let values = entry.siblings().iter().map(|sibling| sibling.value().clone());
        if let Some(value) =
            values.into_iter().find(|v| self.ledger.not_stored.contains(&(key.clone(), v.clone())))
        {
            let value = String::from_utf8_lossy(&value).into_owned();
            let why =
                format!("{host} holds {value} of {key}, of which a client was told that nothing is stored");
            self.judge("copies", Err(why));
        }
    }
}

// What goes to a quarantine file at a member was replaced, deleted or has expired, or was taken by a node that was removed,
// or is excused by a fault: nobody who belongs loses a write to that file. What a removed member alone had goes there as it
// must.

impl World {
    /// Looks at what leaves a host's store for its file.
    pub(crate) fn check_quarantined(&mut self, host: HostId, entries: &[(Key, Entry)]) {
        let dots = || entries.iter().flat_map(|(_, gone)| gone.siblings()).map(Sibling::dot);
        let wrongly = dots().find_map(|dot| {
            let written = self.ledger.dots.get(&dot)?;
            (!self.may_be_quarantined(host, dot, written)).then(|| {
                format!("{dot} of {}, written at {}, goes to quarantine at {host}", written.key, written.host)
            })
        });
        for dot in dots() {
            if let Some(written) = self.ledger.dots.get_mut(&dot) {
                written.quarantined = true;
            }
        }
        self.judge("quarantined", wrongly.map_or(Ok(()), Err));
    }

    fn may_be_quarantined(&self, host: HostId, dot: Dot, written: &Written) -> bool {
        let Some(member) = self.hosts.get(&host).and_then(|host| host.member()) else { return true };
        let is_removed = |node| self.ledger.removed.contains(&node);
        let is_there =
            |dot, later: &Written| (later.acknowledged || !later.lost) && !self.only_removed_hold(dot);
        // All knew what had replaced it, and nobody needs that any more: who has it still, or had it last, does not matter.
        let is_forgotten = || self.ledger.is_forgotten(dot, self.watermark_of(written.cluster), &|_| false);
        !written.acknowledged
            || written.is_excused()
            || written.may_return
            || self.ledger.is_replaced(written, &is_there)
            || self.ledger.is_expired(written)
            || is_forgotten()
            || is_removed(member.node)
            || ((is_removed(written.node) || written.hurt) && !self.is_with_another(host, dot, written))
    }

    /// Whether another member holds a value, and serves it.
    fn is_with_another(&self, but: HostId, dot: Dot, written: &Written) -> bool {
        let others = self.hosts.iter().filter(|(id, _)| **id != but).filter_map(|(_, host)| host.member());
        let mut members = others
            .filter(|member| !self.ledger.removed.contains(&member.node) && member.core.meta().caught_up);
        members.any(|member| {
            let held = member.seen.entries.get(&written.key).filter(|_| member.cluster == written.cluster);
            held.is_some_and(|entry| entry.sibling(dot).is_some())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::client::key;
    use crate::fault::Fault;
    use crate::world::Setting;

    fn world_with_a_value() -> (World, Entry) {
        let mut world = World::new(&Setting::default());
        world.form(3).unwrap();
        world.run_for(Duration::from_secs(8)).unwrap();
        world.put(HostId(1), &key(1), "value".into(), None);
        world.run_for(Duration::from_secs(2)).unwrap();
        let held = world.hosts.get(&HostId(2)).and_then(|host| host.member()).unwrap().store.get(&key(1));
        (world, held.unwrap().unwrap())
    }

    #[test]
    fn a_write_that_nothing_replaced_must_not_go_to_quarantine_at_a_member() {
        let (mut world, held) = world_with_a_value();
        world.check_quarantined(HostId(2), &[(key(1), held)]);
        assert!(world.broken.is_some_and(|found| found.check == "quarantined"));
    }

    #[test]
    fn what_was_replaced_or_is_with_a_removed_member_may() {
        let (mut world, held) = world_with_a_value();
        world.put(HostId(1), &key(1), "later".into(), None);
        world.check_quarantined(HostId(2), &[(key(1), held)]);
        let (mut other, held) = world_with_a_value();
        other.inject(&Fault::Crash {
            host: HostId(2),
            kept: crate::disk::Kept::Nothing,
            power: false,
            off: Duration::from_secs(60),
            moves: false,
        });
        other.run_for(Duration::from_secs(10)).unwrap();
        other.inject(&Fault::Evict { host: HostId(1), target: HostId(2), force: false });
        other.run_for(Duration::from_secs(2)).unwrap();
        assert!(!other.ledger.removed.is_empty(), "nobody was removed");
        other.check_quarantined(HostId(2), &[(key(1), held)]);
        assert_eq!((world.broken, other.broken), (None, None));
    }
}

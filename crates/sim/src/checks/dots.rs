//! Dots and contexts: each dot names one write, and a context covers only what was seen.

use std::iter::successors;

use gossip::core::ResourceUsage;
use gossip::membership::Membership;
use gossip::meta::Meta;
use model::{ClusterId, Dot, Entry, Hlc, Key, NodeId};
use storage::GcBounds;

use super::acknowledged::entry_on_disk;
use crate::host::{HostId, context};
use crate::ledger::{Ledger, Written};
use crate::world::World;

// Dots are unique, and rise with each write of a writer and of a node, over all its incarnations. Contexts and what a node
// keeps of others, stay within bounds.

impl World {
    /// A write was given this dot.
    pub(crate) fn check_new_dot(&mut self, host: HostId, dot: Dot) {
        let member = self.hosts.get(&host).and_then(|h| h.member());
        let Some((node, cluster)) = member.map(|member| (member.node, member.cluster)) else { return };
        let watermark = self.watermark_over(host, cluster, dot);
        let known = self.ledger.dots.contains_key(&dot);
        let of_writer = self.ledger.last_of_writer.insert(dot.writer, dot.hlc);
        let of_node = self.ledger.last_of_node.insert(node, dot.hlc);
        let found = if known {
            Err(format!("{host} made {dot} a second time"))
        } else if of_writer.is_some_and(|last| last >= dot.hlc) {
            Err(format!("{host} made {dot} after a later one of the same writer"))
        } else if of_node.is_some_and(|last| last >= dot.hlc) {
            Err(format!("{host} made {dot} under a time that it had used in an earlier incarnation"))
        } else if dot.hlc <= watermark {
            Err(format!("{host} made {dot} under a watermark, {watermark}: others take it for long replaced"))
        } else {
            Ok(())
        };
        self.judge("dots", found);
    }

    /// A host's core has handled an event.
    pub(crate) fn check_bounded(&mut self, host: HostId) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        self.judge_bounded(host, &member.core.resource_usage());
    }

    pub(super) fn judge_bounded(&mut self, host: HostId, bounded: &[ResourceUsage]) {
        if let Some(ResourceUsage { name: what, count: held, limit: most }) =
            bounded.iter().find(|of| of.count > of.limit)
        {
            self.judge("dots", Err(format!("{host} keeps {held} {what}, where {most} are the most")));
        }
    }

    /// Whether a node makes a dot under a watermark that it has not heard of: it was put back to an old backup, and its
    /// clock is behind, too. The others take what lies there for long replaced. Or every disk was put back that had that
    /// watermark: there are tokens from then still.
    pub(crate) fn lies_under_unknown(&self, host: HostId, dot: Dot) -> bool {
        let Some(own) = self.hosts.get(&host).and_then(|host| host.record()) else { return false };
        let nobody_knows = dot.hlc > self.marks_on_disks(own.cluster, None).watermark;
        let is_under = dot.hlc <= self.watermark_of(own.cluster);
        self.comes_again(&own, dot) || (is_under && (nobody_knows || self.is_unsure(&own)))
    }

    /// Whether a node that was put back takes times once more, since its clock is behind, by which others raise the watermark still.
    fn comes_again(&self, own: &Meta, dot: Dot) -> bool {
        let published = self.ledger.published.get(&(own.cluster, own.node));
        self.ledger.ever_put_back.contains(&own.node) && published.is_some_and(|at| dot.hlc <= *at)
    }

    /// Whether a node's disk was put back, and nobody has told it since what it has missed: who it has met may not have known
    /// how far the watermark is.
    fn is_unsure(&self, own: &Meta) -> bool {
        let knows = || own.stability.watermark >= self.marks_on_disks(own.cluster, None).watermark;
        self.ledger.unaware.contains(&own.node) && (own.stability.unvalidated_limit.is_some() || !knows())
    }

    /// The greatest watermark under which no dot of this host's may lie any more: of the members that count it as one. A
    /// node put back to an old backup knows of no later one before it has met somebody; what it takes until then may be
    /// quarantined.
    fn watermark_over(&self, host: HostId, cluster: ClusterId, dot: Dot) -> Hlc {
        let Some(own) = self.hosts.get(&host).and_then(|host| host.record()) else { return Hlc::ZERO };
        if self.comes_again(&own, dot) || self.is_unsure(&own) {
            return own.stability.watermark;
        }
        let records = self.hosts.values().filter_map(|host| host.record());
        let counts = records.filter(|meta| meta.cluster == cluster && meta.membership.contains(own.node));
        counts.map(|meta| meta.stability.watermark).max().unwrap_or_default()
    }

    /// A disk was put back to what it was: its times may come again, its writers may not.
    pub(crate) fn forget_times(&mut self, host: HostId) {
        let node = self.hosts.get(&host).and_then(|h| h.disk.small.borrow().node);
        if let Some(node) = node {
            self.ledger.last_of_node.remove(&node);
            self.ledger.put_back.insert(node);
            self.ledger.unaware.insert(node);
            self.ledger.ever_put_back.insert(node);
        }
    }
}

// A dot that a context covers is a sibling, was replaced by a dot that the context covers too, or was lost with its only
// disks. Otherwise the context claims what was never seen, and a merge with it drops an acknowledged write.

impl World {
    /// Looks at one key of one host, which a step may have changed. [`World::check_root`] comes after the last of them.
    pub(crate) fn check_key(&mut self, host: HostId, key: &Key) {
        if self.is_rotten(host, Some(key)) {
            return;
        }
        let Some(member) = self.hosts.get_mut(&host).and_then(|h| h.member_mut()) else { return };
        // A store that cannot be read has stopped; nobody is answered from it.
        let Ok(now) = member.store.get(key) else { return };
        let before = match &now {
            Some(entry) => member.seen.entries.insert(key.clone(), entry.clone()),
            None => member.seen.entries.remove(key),
        };
        if before == now {
            return;
        }
        if let Some(watch) = self.watch.as_mut().filter(|_| before.is_none()) {
            watch.got(self.now, host, key);
        }
        let GcBounds { watermark, horizon } = member.store.gc_bounds();
        let in_tree = |entry: &&Entry| !is_purged(entry, watermark);
        let (was, is) = (before.as_ref().filter(in_tree), now.as_ref().filter(in_tree));
        let digest = |entry: Option<&Entry>| entry.map(|entry| entry.digest(key, &member.digest_key));
        let change = merkle::RangeDigest::delta(digest(was), digest(is));
        member.seen.root = member.seen.root.add(change);
        let tombstone = |entry: Option<&Entry>| u64::from(entry.is_some_and(Entry::is_tombstone));
        member.seen.tombstones += tombstone(is);
        member.seen.tombstones -= tombstone(was);
        let cluster = member.cluster;
        let is_over = |entry: &Entry| {
            entry.is_fully_expired_at(horizon) || (now.is_none() && is_purged(entry, watermark))
        };
        let may_forget = before.as_ref().is_some_and(is_over);
        let forgot = !may_forget && !context(now.as_ref()).includes(&context(before.as_ref()));
        let forgot = forgot.then(|| format!("{host} forgot what it had seen of {key}"));
        // Others may have told it what they know by a later watermark than its own.
        let watermark = self.watermark_of(cluster);
        let limits = self.limits;
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        let membership = &member.core.meta().membership;
        let found = forgot.map_or(Ok(()), Err).and_then(|()| match &now {
            Some(entry) => {
                let unreplicated = |dot, written: &Written| self.is_unreplicated(membership, dot, written);
                covered(&self.ledger, cluster, key, entry, watermark, &unreplicated)
                    .map_err(|why| format!("{host} {why}"))
            }
            None => Ok(()),
        });
        self.judge("covered", found);
        if let Some(entry) = &now {
            self.check_not_stored(host, key, entry);
        }
        self.note_held(host, key, &context(before.as_ref()), &context(now.as_ref()));
        self.check_purged(host, key, before.as_ref(), now.as_ref());
        let components = now.as_ref().map_or(0, |entry| entry.context().writer_count());
        if components > limits.components_max * 2 {
            self.judge("dots", Err(format!("{host} holds a context of {components} components for {key}")));
        }
    }
}

/// Whether an entry is a tombstone that is in no tree at this watermark.
pub(crate) fn is_purged(entry: &Entry, watermark: Hlc) -> bool {
    entry.is_tombstone() && entry.context().max_timestamp() <= watermark
}

impl World {
    /// Whether a write was taken by a member that was removed, or all others have lost what they had of it, and it is with
    /// no member: the removed one's disk is kept for people to look at, and the others go on without it. Or whether its
    /// member's disk was lost, and the only one left that has it is a node which that member had let in, and nobody else has
    /// heard of: it must join again (H32).
    pub(crate) fn is_unreplicated(&self, membership: &Membership, dot: Dot, written: &Written) -> bool {
        // Where ids are forgotten, those that somebody has removed.
        let is_forgotten = |of| {
            membership.gc_cutoff() > Hlc::ZERO
                && membership.addition(of).is_none()
                && self.ledger.removed.contains(&of)
        };
        let removed = |of: NodeId| membership.removed().any(|(id, _)| id == of) || is_forgotten(of);
        let any = |is: &dyn Fn(&Meta) -> bool, holds: &dyn Fn(&Entry) -> bool| {
            self.hosts.values().any(|host| match host.member() {
                Some(member) => {
                    is(member.core.meta()) && member.seen.entries.get(&written.key).is_some_and(holds)
                }
                None => {
                    let counts = host.record().is_some_and(|record| is(&record));
                    counts && entry_on_disk(host, &written.key).as_ref().is_some_and(holds)
                }
            })
        };
        let holds = |entry: &Entry| entry.sibling(dot).is_some();
        let covers = |entry: &Entry| entry.context().covers(dot);
        let elsewhere = removed(written.node)
            || any(&|of| membership.addition(of.node).is_none(), &covers)
            || (written.hurt && any(&|of| removed(of.node), &covers));
        let counts = |of: &Meta| membership.contains(of.node) && !self.is_orphan(of, dot.hlc);
        elsewhere && !any(&counts, &holds)
    }

    /// Whether a watermark has passed this time without the node: it was let in by a member that the others have removed, or
    /// by one that was let in so. That ends when it has caught up with such a watermark, or with one above its addition.
    pub(super) fn is_orphan(&self, node: &Meta, at: Hlc) -> bool {
        let (membership, watermark) = (&node.membership, node.stability.watermark);
        let added = |id| membership.addition(id).filter(|add| add.at > watermark);
        // A founder is its own introducer.
        let mut adds = successors(added(node.node), |add| added(add.introducer)).take(membership.id_count());
        let is_passed = self.watermark_of(node.cluster) >= at && (watermark < at || !node.caught_up);
        is_passed && adds.any(|add| self.ledger.removed.contains(&add.introducer))
    }
}

/// Whether all that the entry's context covers can be accounted for.
pub(crate) fn covered(
    ledger: &Ledger,
    cluster: ClusterId,
    key: &Key,
    entry: &Entry,
    watermark: Hlc,
    unreplicated: &dyn Fn(Dot, &Written) -> bool,
) -> Result<(), String> {
    let context = entry.context();
    let covers = |dot| context.covers(dot);
    for (dot, written) in ledger.of_key(cluster, key) {
        if let Some(sibling) = entry.sibling(dot) {
            if written.hash != Some(*sibling.hash()) {
                return Err(format!("holds another content of {dot} for {key} than was written"));
            }
            continue;
        }
        let accounted = !context.covers(dot)
            || written.hash.is_none()
            || written.is_excused()
            || ledger.is_expired(written)
            || written.replaced_by.iter().any(|later| context.covers(*later))
            || ledger.is_forgotten(dot, watermark, &covers)
            || unreplicated(dot, written);
        if !accounted {
            return Err(format!(
                "claims to have seen {dot} of {key}, written at {}: it is no sibling and nothing that was seen replaced it",
                written.host
            ));
        }
    }
    let strange = entry.siblings().iter().find(|sibling| !ledger.dots.contains_key(&sibling.dot()));
    strange.map_or(Ok(()), |sibling| Err(format!("holds {} for {key}, which nobody wrote", sibling.dot())))
}

//! What clients are told is true: nobody answers who does not know, a read shows what it must, and of writes on one condition
//! one wins.

use std::collections::{BTreeMap, BTreeSet};

use gossip::coordinator;
use model::{ClientContext, Dot, Entry, Hlc, Key, Preconditions};

use super::acknowledged::{Since, on_disk};
use crate::client::Request;
use crate::host::{HostId, context};
use crate::ledger::{Claim, Written};
use crate::world::World;

// Who answers clients knows: a node that came without its data holds what every member held then, before it says that there
// is nothing or that something is deleted. And what a client was told is deleted is so, where it was told.

impl World {
    /// What every member that is not behind has on its disk, of the cluster that this host is a member of.
    pub(crate) fn what_everyone_knows(&self, host: HostId) -> BTreeMap<Key, BTreeSet<Dot>> {
        let mut everyone: Option<BTreeMap<Key, BTreeSet<Dot>>> = None;
        let Some(own) = self.hosts.get(&host).and_then(|h| h.record()) else { return BTreeMap::new() };
        // Its own membership may be an old one: who belongs is what all records together say.
        let mut membership = own.membership.clone();
        for record in self.hosts.values().filter_map(|host| host.record()) {
            if record.cluster == own.cluster && membership.merge(&record.membership).is_err() {
                return BTreeMap::new();
            }
        }
        let others: BTreeSet<_> = membership.members().filter(|id| *id != own.node).collect();
        let mut found = BTreeSet::new();
        for (_, other) in self.hosts.iter().filter(|(id, _)| **id != host) {
            let Some(meta) = other.record() else { continue };
            // One that was removed may tell this node all it knows, where neither has heard of that.
            let may_tell = others.contains(&meta.node) || own.membership.contains(meta.node);
            if meta.cluster != own.cluster || !may_tell || !meta.caught_up {
                continue;
            }
            found.insert(meta.node);
            let Ok(Some((cluster, rows))) = on_disk(other) else { return BTreeMap::new() };
            let mut knows = BTreeMap::new();
            for (key, entry) in rows {
                let dots = self.ledger.of_key(cluster, &key).map(|(dot, _)| dot);
                let dots: BTreeSet<Dot> = dots.filter(|dot| entry.context().covers(*dot)).collect();
                knows.insert(key, dots);
            }
            if let Some(all) = &mut everyone {
                all.retain(|key, _| knows.contains_key(key));
                for (key, dots) in all.iter_mut() {
                    dots.retain(|dot| knows.get(key).is_some_and(|known| known.contains(dot)));
                }
            } else {
                everyone = Some(knows);
            }
        }
        // A member whose disk cannot be looked at may know less.
        if found.is_superset(&others) { everyone.unwrap_or_default() } else { BTreeMap::new() }
    }

    /// A client is about to be answered.
    pub(crate) fn check_knows(&mut self, host: HostId, key: &Key) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        // The only member has nobody left to wait for.
        if self.refuses(host, false).is_some() || member.core.meta().membership.len() == 1 {
            return;
        }
        let Some(must) = member.seen.must_know.get(key) else { return };
        let Ok(entry) = member.store.get(key) else { return };
        let context = context(entry.as_ref());
        let covers = |dot| context.covers(dot);
        let forgotten = |dot| self.ledger.is_forgotten(dot, self.watermark_of(member.cluster), &covers);
        // A floor covers what was lost with its only disk, too.
        let excused = |dot| self.ledger.dots.get(dot).is_some_and(Written::is_excused);
        let unknown = must.iter().find(|dot| !covers(**dot) && !forgotten(**dot) && !excused(dot));
        let found = unknown.map_or(Ok(()), |dot| {
            Err(format!("{host} answers for {key} without {dot}, which every member held when it came"))
        });
        self.judge("knowing", found);
    }

    /// A client is told that something is deleted.
    pub(crate) fn check_claim(&mut self, claim: &Claim) {
        let Some(member) = self.hosts.get(&claim.host).and_then(|h| h.member()) else { return };
        let Ok(entry) = member.store.get(&claim.key) else { return };
        let context = context(entry.as_ref());
        let (host, key) = (claim.host, &claim.key);
        let left = claim.gone.iter().find(|dot| !context.covers(**dot));
        let found = left.map_or(Ok(()), |dot| {
            Err(format!("{host} answered that {dot} of {key} is deleted, and does not remember it"))
        });
        self.judge("knowing", found);
    }
}

// A read that so many members answer shows each write, or what came after it, that was on so many disks when it began that
// one of those who answer must have it. With `w=quorum` and then `r=quorum`, among the same members, that is every write.

/// What the answer to a read has to know of.
#[derive(Debug)]
pub(crate) struct Must {
    dots: Vec<Dot>,
    since: Option<Since>,
}

impl World {
    /// A read begins that so many members are to answer.
    pub(crate) fn must_show(&self, host: HostId, key: &Key, members: usize) -> Must {
        let Some(since) = self.since_now(host) else { return Must { dots: Vec::new(), since: None } };
        let Some(cluster) = self.hosts.get(&host).and_then(|h| h.member()).map(|member| member.cluster)
        else {
            return Must { dots: Vec::new(), since: None };
        };
        let all = since.membership.len();
        let entries = self.on_disks_of(host, &since.membership, key);
        let on_enough = |dot: Dot| {
            let copies = entries.iter().filter(|entry| self.keeps(entry, dot)).count();
            copies + members > all
        };
        // As a client sees it: most had it, and no disk was lost. One member more or less leaves two majorities one in common.
        let with_most = |written: &Written| {
            let others = written.with_most_of.symmetric_difference(&since.membership).count();
            !written.with_most_of.is_empty() && !written.hurt && others <= 1 && members > all / 2
        };
        let dots = self.ledger.of_key(cluster, key).filter(|(dot, of)| with_most(of) || on_enough(*dot));
        Must { dots: dots.map(|(dot, _)| dot).collect(), since: Some(since) }
    }

    /// As many have answered, and the client is about to be.
    pub(crate) fn check_shown(&mut self, host: HostId, key: &Key, must: &Must, held: Option<&model::Entry>) {
        // Who has answered may have gone since, or what they said have been lost.
        if must.since.is_none() || self.since_now(host) != must.since {
            return;
        }
        let context = context(held);
        let covers = |dot| context.covers(dot);
        let is_known = |dot: &Dot| {
            covers(*dot)
                || self.ledger.dots.get(dot).is_none_or(|written| {
                    written.is_excused()
                        || self.ledger.is_forgotten(*dot, self.watermark_of(written.cluster), &covers)
                })
        };
        let unknown = must.dots.iter().find(|dot| !is_known(dot));
        let found = unknown.map_or(Ok(()), |dot| {
            Err(format!(
                "{host} answers for {key} without {dot}, which one of those who have answered must have"
            ))
        });
        self.judge("shown", found);
    }
}

// Who reads with a context token is shown nothing older than what it covers.

impl World {
    /// A client that has seen this is about to be answered.
    pub(crate) fn check_seen(&mut self, host: HostId, key: &Key, seen: &ClientContext, held: Option<&Entry>) {
        let found = self.is_as_new(host, key, seen, held);
        self.judge("seen", found.map_err(|why| format!("{host} answers {why}")));
    }

    fn is_as_new(
        &self,
        host: HostId,
        key: &Key,
        seen: &ClientContext,
        held: Option<&Entry>,
    ) -> Result<(), String> {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return Ok(()) };
        let context = context(held);
        let knows = |dot| context.covers(dot);
        let watermark = self.watermark_of(member.cluster);
        let excused =
            |dot: Dot, of: &Written| of.is_excused() || of.may_return || self.only_removed_hold(dot);
        for (dot, written) in self.ledger.of_key(member.cluster, key) {
            if !seen.context().covers(dot) {
                continue;
            }
            if !knows(dot) && !self.ledger.is_forgotten(dot, watermark, &knows) && !excused(dot, written) {
                return Err(format!("for {key} without {dot}, which its client has seen"));
            }
        }
        // What has expired is held still, and shown to nobody.
        let now_ms = self.expiry_ms(host);
        for sibling in held.iter().flat_map(|entry| coordinator::visible_siblings(entry, now_ms)) {
            let Some(old) = self.ledger.dots.get(&sibling.dot()).filter(|old| !old.may_return) else {
                continue;
            };
            let was_replaced = |by: &&Dot| {
                let later = self.ledger.dots.get(*by);
                seen.context().covers(**by) && later.is_some_and(|later| !excused(**by, later))
            };
            if let Some(by) = old.replaced_by.iter().find(was_replaced) {
                let dot = sibling.dot();
                return Err(format!("{dot} of {key}, and its client has seen {by}, which replaced it"));
            }
        }
        Ok(())
    }
}

// Of several who write on one condition at one node one wins: who wants a key to be new finds nothing there that this node
// took and that is not gone, and who wants it unchanged is the first to change it there.

impl World {
    /// A write was done since its condition held.
    pub(crate) fn check_condition(
        &mut self,
        request: Request<'_>,
        conditions: &Preconditions,
        dot: Option<Dot>,
    ) {
        let (Some(dot), true) = (dot, *conditions != Preconditions::default()) else { return };
        let Request { host, key, token, .. } = request;
        let rival = if conditions.if_none_match.is_some() {
            self.value_taken_at(host, key, dot)
        } else {
            let named = token.map(|token| token.shown.clone()).unwrap_or_default();
            let first = |named: &Dot| self.ledger.matched.get(&(host, *named)).copied();
            let rival = named.iter().filter_map(first).find(|first| !self.is_gone(host, *first, dot));
            self.ledger.matched.extend(named.into_iter().map(|named| ((host, named), dot)));
            rival
        };
        let found = rival.map_or(Ok(()), |rival| {
            Err(format!(
                "{host} took {dot} of {key} on a condition that does not hold since it has taken {rival}"
            ))
        });
        self.judge("conditions", found);
    }

    /// A value of this key that this host's node took before, and that is still there.
    fn value_taken_at(&self, host: HostId, key: &Key, but: Dot) -> Option<Dot> {
        let cluster = self.hosts.get(&host)?.member()?.cluster;
        let mut taken = self.ledger.of_key(cluster, key).filter(|(dot, of)| of.host == host && *dot != but);
        taken.find(|(dot, _)| !self.is_gone(host, *dot, but)).map(|(dot, _)| dot)
    }

    /// Whether a write has left nothing: it deleted, has expired by this host's clock, or was lost; or one has not that
    /// replaced it, but for this one.
    fn is_gone(&self, host: HostId, dot: Dot, but: Dot) -> bool {
        let now = Hlc::new(self.expiry_ms(host), u16::MAX);
        let mut left = vec![dot];
        while let Some(dot) = left.pop() {
            let Some(written) = self.ledger.dots.get(&dot).filter(|_| dot != but) else { continue };
            let lost = written.is_excused() || written.hurt || written.may_return;
            if written.hash.is_none()
                || lost
                || written.expiry.is_expired_at(now)
                || self.ledger.is_expired(written)
            {
                return true;
            }
            left.extend(&written.replaced_by);
        }
        false
    }
}

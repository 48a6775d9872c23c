//! A read that so many members answer shows each write, or what came after it, that was on so many disks when it began that one
//! of those who answer must have it. With `w=quorum` and then `r=quorum`, among the same members, that is every write.

use gossip::coordinator;
use model::{Dot, Entry, Key, Seen};

use super::copies::Since;
use crate::host::{HostId, context};
use crate::ledger::Written;
use crate::world::World;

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
    pub(crate) fn check_seen(&mut self, host: HostId, key: &Key, seen: &Seen, held: Option<&Entry>) {
        let found = self.is_as_new(host, key, seen, held);
        self.judge("seen", found.map_err(|why| format!("{host} answers {why}")));
    }

    fn is_as_new(&self, host: HostId, key: &Key, seen: &Seen, held: Option<&Entry>) -> Result<(), String> {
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
        for sibling in held.iter().flat_map(|entry| coordinator::shown(entry, now_ms)) {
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

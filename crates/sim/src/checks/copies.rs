//! A write of which a client was told that so many members store it is on as many disks then; one that was answered with
//! "nothing is stored" is on none.

use std::collections::BTreeSet;

use bytes::Bytes;
use gossip::quorum::Unmet;
use model::{Dot, Entry, HowMany, Key, NodeId};

use super::acknowledged::entry_on_disk;
use crate::client::Request;
use crate::host::{Host, HostId};
use crate::world::World;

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
    pub(crate) fn check_copies(&mut self, host: HostId, key: &Key, kept: &Kept, stored: Result<(), Unmet>) {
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
            Err(Unmet::TooFew(stored)) => stored,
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

//! What members say that they hold is so, and nothing is purged or expires before that allows it.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use gossip::meta::Meta;
use model::{ClusterId, Context, Dot, Entry, Expiry, Hlc, Key, NodeId, Sibling, WriterId};

use super::acknowledged::entry_on_disk;
use super::dots::is_purged;
use crate::host::{Host, HostId, Member, context};
use crate::ledger::Written;
use crate::world::World;

// What a summary vector claims is so: `V[X] = t` at Y says that Y's disk covers all that X held at X's time t. Y's own
// component is looked at like the others: it says what Y's disk had when it was published.
//
// Beside each member stands what it held, and from which of its own times on. Where a component rises in a record that is
// put on disk, only what X came to hold between the two times is looked for.

/// A write that a member held, as a sibling or as something replaced.
#[derive(Clone, Debug)]
struct Holding {
    /// From this time of the member on.
    from: Hlc,
    /// Until before this one, where its disk was lost or put back.
    until: Option<Hlc>,
    key: Key,
    dot: Dot,
}

/// What one member held, ascending by time.
#[derive(Debug, Default)]
struct History {
    held: Vec<Holding>,
    /// The greatest own component that it ever had on disk.
    published: Hlc,
}

/// What each member held, by its own times.
#[derive(Debug, Default)]
pub(crate) struct Holdings(BTreeMap<(ClusterId, NodeId), History>);

impl World {
    /// A member's entry of a key is another now: what it covers newly is held from the member's next time on.
    pub(super) fn note_held(&mut self, host: HostId, key: &Key, before: &Context, now: &Context) {
        let Some(h) = self.hosts.get(&host) else { return };
        let Some(member) = h.member() else { return };
        let (cluster, node) = (member.cluster, member.node);
        let Some(next) = member.clock.next(h.wall.ms(self.now)) else { return };
        let dots = self.ledger.of_key(cluster, key).map(|(dot, _)| dot);
        let dots: Vec<Dot> = dots.filter(|dot| now.covers(*dot) && !before.covers(*dot)).collect();
        if dots.is_empty() {
            return;
        }
        let history = self.ledger.holdings.0.entry((cluster, node)).or_default();
        // Times of a disk that was put back may come again: what is held now was not held then.
        let again = history.published.next().unwrap_or(Hlc::MAX);
        let last = history.held.last().map_or(Hlc::ZERO, |last| last.from);
        let from = next.max(again).max(last);
        history.held.extend(dots.into_iter().map(|dot| Holding { from, until: None, key: key.clone(), dot }));
    }

    /// A member begins an incarnation: what it does not hold any more it never held for sure, or held until its disk was lost.
    pub(super) fn note_held_no_more(&mut self, host: HostId) {
        let Some(h) = self.hosts.get(&host) else { return };
        let Some(member) = h.member() else { return };
        let began = member.core.meta().membership.contact(member.node).map(|contact| contact.stamp);
        let Some(history) = self.ledger.holdings.0.get_mut(&(member.cluster, member.node)) else { return };
        let (published, entries) = (history.published, &member.seen.entries);
        let is_held = |holding: &Holding| context(entries.get(&holding.key)).covers(holding.dot);
        history.held.retain(|holding| holding.from <= published || is_held(holding));
        // The times of a disk that was put back, with its clock, come again from the incarnation's first on, and mean something
        // else.
        let end = published.next().into_iter().chain(began).min();
        for holding in history.held.iter_mut().filter(|holding| holding.until.is_none()) {
            holding.until = if is_held(holding) { None } else { end };
        }
    }

    /// A host has put its record on disk, over the one before.
    pub(super) fn check_vector(&mut self, host: HostId, before: Option<&Meta>, now: &Meta) {
        let me = now.node;
        let own = (now.cluster, me);
        let history = self.ledger.holdings.0.entry(own).or_default();
        history.published = history.published.max(now.stability.published_at);
        let component = |meta: &Meta, of| {
            if of == me { meta.stability.published_at } else { meta.stability.vector.get(of) }
        };
        if before.is_some_and(|before| {
            let (was, is) = (&before.stability, &now.stability);
            was.published_at == is.published_at && was.vector == is.vector
        }) {
            return;
        }
        let mut found = Ok(());
        for of in now.membership.members() {
            let (from, upto) = (before.map_or(Hlc::ZERO, |meta| component(meta, of)), component(now, of));
            // Of a disk that was lost what it once held is not expected.
            let anew = before.is_none() || self.ledger.put_back.contains(&me);
            if from >= upto || (of == me && anew) {
                continue;
            }
            let Some(history) = self.ledger.holdings.0.get(&(now.cluster, of)) else { continue };
            let newer = history.held.partition_point(|holding| holding.from <= from);
            let held = history.held.iter().skip(newer).take_while(|holding| holding.from <= upto);
            for holding in held.filter(|holding| holding.until.is_none_or(|until| upto < until)) {
                // An engine that is made again has nothing to look at.
                let Some(h) = self.hosts.get(&host).filter(|h| h.disk.engine.is_some()) else { return };
                let entry = entry_on_disk(h, &holding.key);
                // A record that rots is nobody's fault before it is found.
                if !self.is_accounted(now, entry.as_ref(), holding)
                    && !self.is_rotten(host, Some(&holding.key))
                {
                    let whose = if of == me { "it" } else { "its member" };
                    let Holding { dot, key, .. } = holding;
                    found = Err(format!(
                        "{host} claims to hold all that {} held at {upto} of that member's time, and {dot} of {key}, \
                         which {whose} held then, is not on its disk",
                        now.membership.display_name(of)
                    ));
                }
            }
        }
        self.judge("vector", found);
    }

    fn is_accounted(&self, record: &Meta, entry: Option<&Entry>, holding: &Holding) -> bool {
        let covers = |dot| entry.is_some_and(|entry| entry.context().covers(dot));
        // What a removed member alone took the others' floors may cover; nobody of them holds it.
        let unreplicated = |written: &Written| self.is_unreplicated(&record.membership, holding.dot, written);
        covers(holding.dot)
            || self.only_removed_hold(holding.dot)
            || self
                .ledger
                .dots
                .get(&holding.dot)
                .is_none_or(|written| written.is_excused() || unreplicated(written))
            || self.ledger.is_forgotten(holding.dot, self.watermark_of(record.cluster), &covers)
    }

    /// All components of a record, whatever was looked at before.
    pub(super) fn check_whole_vector(&mut self, host: HostId) {
        if let Some(record) = self.hosts.get(&host).and_then(|h| h.record()) {
            self.check_vector(host, None, &record);
        }
    }
}

// The watermark never falls, crashes included; it lies at or under its node's own stable unless that node is behind; and
// every write at or under it is known where it is.

impl World {
    /// A host has put its record on disk, over the one before.
    pub(super) fn check_watermark(&mut self, host: HostId, before: &Meta, now: &Meta) {
        let (from, to) = (before.stability.watermark, now.stability.watermark);
        let found = if to < from {
            Err(format!("{host} put its watermark back from {from} to {to}"))
        } else if now.caught_up
            && now.membership.contains(now.node)
            && now.stability.lags_watermark(now.node, &now.membership)
        {
            let stable = now.stability.stable_time(now.node, &now.membership);
            Err(format!(
                "{host} has a watermark of {to}, above its own stable of {stable}, and is not behind"
            ))
        } else if now.caught_up {
            // What a new member has written must be known, too, however long ago.
            let joined = now.membership.id_count() > before.membership.id_count();
            let from = if before.caught_up && !joined { from } else { Hlc::ZERO };
            self.knows_all(host, now, (from, to))
        } else {
            Ok(())
        };
        self.judge("watermark", found);
    }

    /// Whether all acknowledged writes between two watermarks are known at a host.
    fn knows_all(&self, host: HostId, record: &Meta, (from, to): (Hlc, Hlc)) -> Result<(), String> {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return Ok(()) };
        if from >= to || self.ledger.removed.contains(&member.node) {
            return Ok(());
        }
        let last = |hlc| Dot { hlc, writer: WriterId(u64::MAX) };
        let between = (Bound::Excluded(last(from)), Bound::Included(last(to)));
        for (dot, written) in self.ledger.dots.range(between) {
            // Nothing is said of who was let in by a member that is cut off: when it is met it must join again (H32).
            let unheard_of = record.membership.addition(written.node).is_none();
            if !written.acknowledged
                || written.is_excused()
                || written.cluster != record.cluster
                || unheard_of
            {
                continue;
            }
            let key = &written.key;
            let known = context(member.seen.entries.get(key));
            let covers = |dot| known.covers(dot);
            let is_known = covers(*dot)
                // A delete is known where nothing is that it deleted.
                || (written.hash.is_none() && !self.still_holds_of(member, *dot, key))
                || (written.hash.is_some() && self.ledger.is_forgotten(*dot, to, &covers))
                || self.is_unreplicated(&record.membership, *dot, written)
                || self.only_removed_hold(*dot)
                || self.is_rotten(host, Some(key))
                // Where nobody else is known there is nobody to be behind of.
                || (written.hurt && record.membership.len() == 1);
            if !is_known {
                return Err(format!(
                    "{host} has a watermark of {to} and has not seen {dot} of {key}, written at {}: its next write \
                     would claim that it has",
                    written.host
                ));
            }
        }
        Ok(())
    }

    /// Whether a member holds something that this write was meant to replace.
    fn still_holds_of(&self, member: &Member, dot: Dot, key: &Key) -> bool {
        let held = member.seen.entries.get(key).into_iter().flat_map(Entry::siblings);
        let mut replaced = held.filter_map(|sibling| self.ledger.dots.get(&sibling.dot()));
        replaced.any(|of| {
            let may_be_here = of.is_excused() || of.may_return || self.ledger.is_expired(of);
            of.replaced_by.contains(&dot) && !may_be_here
        })
    }
}

// Once a tombstone is off any disk, no member that is not behind holds or takes what it replaced; and whoever has taken one
// off its disk does not take it in again, or it would go round for ever.

impl World {
    /// A member's entry of a key is another now.
    pub(super) fn check_purged(
        &mut self,
        host: HostId,
        key: &Key,
        before: Option<&Entry>,
        now: Option<&Entry>,
    ) {
        let Some(member) = self.hosts.get_mut(&host).and_then(|h| h.member_mut()) else { return };
        let (cluster, watermark) = (member.cluster, member.store.gc_bounds().watermark);
        match (before, now) {
            (Some(gone), None) if is_purged(gone, watermark) => {
                member.seen.forgotten.entry(key.clone()).or_default().merge(gone.context());
                // A delete that was taken under the watermark, by one that was put back, is lost when that one learns of it.
                let was_lost =
                    |(dot, of): (Dot, &Written)| of.lost && of.hash.is_none() && gone.context().covers(dot);
                if self.ledger.of_key(cluster, key).any(was_lost) {
                    return;
                }
                let of_key = self.ledger.purged.entry((cluster, key.clone())).or_default();
                of_key.merge(gone.context());
                for other in self.hosts.keys().copied().collect::<Vec<_>>() {
                    self.check_returned(other, cluster, key);
                }
            }
            (None, Some(came)) if came.is_tombstone() => {
                // One that is behind takes what others have, whatever it had taken off its disk.
                let known = member.seen.forgotten.get(key).filter(|_| member.core.meta().caught_up);
                if known.is_some_and(|known| known.includes(came.context())) && is_purged(came, watermark) {
                    let why = format!("{host} took a tombstone of {key} in that it had taken off its disk");
                    self.judge("purged", Err(why));
                }
            }
            (_, Some(_)) => self.check_returned(host, cluster, key),
            _ => {}
        }
    }

    /// Whether a member holds what a tombstone replaced that is off some disk.
    fn check_returned(&mut self, host: HostId, cluster: ClusterId, key: &Key) {
        let Some(purged) = self.ledger.purged.get(&(cluster, key.clone())) else { return };
        let found = self.hosts.get(&host).filter(|h| self.must_know(h, cluster)).and_then(|h| {
            let member = h.member().filter(|m| !self.is_orphan(m.core.meta(), purged.max_timestamp()))?;
            let entry = member.seen.entries.get(key)?;
            let expired = self.ledger.agreed.get(&cluster).map_or(Hlc::ZERO, |agreed| agreed.horizon);
            let may_return = |dot| self.ledger.may_return(dot);
            Some(holds_none_of(entry, purged, expired, &may_return).map_err(|dot| {
                format!(
                    "{host} holds {dot} of {key}, and what replaced it was taken off a disk already: it is not \
                     remembered any more that it is gone"
                )
            }))
        });
        self.judge("purged", found.unwrap_or(Ok(())));
    }

    /// Everything that a member holds: it has begun an incarnation, or is not behind any more.
    pub(super) fn check_all_returned(&mut self, host: HostId) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        let cluster = member.cluster;
        for key in member.seen.entries.keys().cloned().collect::<Vec<_>>() {
            self.check_returned(host, cluster, &key);
        }
    }

    /// Whether a member is one, and not behind. Of one whose disk was put back nobody can say before its first
    /// session with a member that was there all along, nor of those who have met only it.
    fn must_know(&self, host: &Host, cluster: ClusterId) -> bool {
        let Some(member) = host.member() else { return false };
        let meta = member.core.meta();
        let unsure = !self.ledger.put_back.is_empty() && meta.stability.unvalidated_limit.is_some();
        member.cluster == cluster
            && meta.caught_up
            && !unsure
            && meta.membership.contains(member.node)
            && !self.ledger.removed.contains(&member.node)
    }
}

/// What has expired for everybody goes by itself, elsewhere a little sooner.
fn holds_none_of(
    entry: &Entry,
    purged: &Context,
    expired: Hlc,
    may_return: &dyn Fn(Dot) -> bool,
) -> Result<(), Dot> {
    let lives = entry.siblings().iter().filter(|sibling| !sibling.expiry().is_expired_at(expired));
    lives.map(Sibling::dot).find(|dot| purged.covers(*dot) && !may_return(*dot)).map_or(Ok(()), Err)
}

// What expires, and when: at the greatest time that more than half of the members have published, of two members the lesser
// of both, or by the time that has passed, while one is down or where clocks were ahead. And no value is acknowledged that
// has expired before it was written.

/// A horizon moves in steps of so long.
const STEP: Duration = Duration::from_secs(10);

/// How far the members of a cluster agree.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Agreed {
    /// The greatest time that more than half have published.
    published: Hlc,
    /// The one of those times from which on a clock that only counts is furthest by now, and when it was published.
    counts_from: (Hlc, Duration),
    /// The greatest horizon that any of them has rightly had.
    pub(crate) horizon: Hlc,
    /// The one of those from which on a stopwatch is furthest by now, and since when it was so.
    goes_on_from: (Hlc, Duration),
}

impl World {
    /// A host has put its record on disk: its horizon is one that the members agree on.
    pub(crate) fn check_horizon(&mut self, host: HostId, now: &Meta) {
        let said = self.ledger.published.entry((now.cluster, now.node)).or_default();
        let added = now.membership.addition(now.node).map_or(Hlc::ZERO, |add| add.at);
        *said = now.stability.published_at.max(added).max(*said);
        let of = |id| self.ledger.published.get(&(now.cluster, id)).copied().unwrap_or_default();
        let mut times: Vec<Hlc> = now.membership.members().map(of).collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        let most = times.get(times.len() / 2).copied().unwrap_or_default();
        let agreed = self.ledger.agreed.entry(now.cluster).or_default();
        agreed.published = agreed.published.max(most);
        let (from, since) = agreed.counts_from;
        let counted = from.millis() + self.now.saturating_sub(since).as_millis() as u64;
        if most.millis() > counted {
            agreed.counts_from = (most, self.now);
        }
        let (horizon, known) = (now.stability.horizon, agreed.published.max(agreed.horizon));
        let until = counted.max(most.millis()) + STEP.as_millis() as u64;
        let (from, since) = agreed.goes_on_from;
        // A host counts whole milliseconds.
        let gone_on = from.millis() + self.now.saturating_sub(since).as_millis() as u64 + 1;
        let by_two = times.len() == 2 && horizon.millis() <= until;
        let found = if horizon <= known || by_two || horizon.millis() <= gone_on {
            agreed.horizon = agreed.horizon.max(horizon);
            if horizon.millis() > gone_on {
                agreed.goes_on_from = (horizon, self.now);
            }
            Ok(())
        } else {
            Err(format!(
                "{host} lets values go that expire until {horizon}, where more than half of the members agree on {most} only"
            ))
        };
        self.judge("expired", found);
    }

    /// A value was taken: it has not expired yet.
    pub(crate) fn check_lives(&mut self, host: HostId, dot: Dot, expiry: Expiry) {
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return };
        let horizon = member.store.gc_bounds().horizon;
        let found = if expiry.is_expired_at(horizon) {
            Err(format!("{host} took {dot}, which for everybody else had expired before, at {horizon}"))
        } else {
            Ok(())
        };
        self.judge("expired", found);
    }
}

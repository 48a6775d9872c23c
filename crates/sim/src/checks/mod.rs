//! What must always hold, checked after each step on what the step touched, and in full at the end. Each checker says why
//! in a sentence.
//!
//! | file | checker | what it checks | statement in docs/internals/correctness.md |
//! |---|---|---|---|
//! | `acknowledged` | `acknowledged` | what a client was told is kept is on some disk | 2 |
//! | | `copies` | a write is on as many disks as its client was told | 8 |
//! | | `quarantined` | nothing goes to quarantine that a member still owes somebody | 1 |
//! | `dots` | `dots` | dots are unique and rise, above every watermark; contexts stay within bounds | 4, 7 |
//! | | `covered` | what a context covers is there, was replaced, or was lost with its only disks | 1 |
//! | `tree` | `tree` | root and counts are those of the data, after a reopening too | 6 |
//! | `stability` | `vectors` | what a summary vector claims is on its node's disk | 3 |
//! | | `watermark` | it never falls, lies under its node's own stable, and all under it is known there | 4 |
//! | | `purged` | what a tombstone replaced that was taken off a disk is nowhere, and is taken in nowhere | 5 |
//! | | `expired` | values expire at a time that the members agree on, and not before they are written | 1, 2 |
//! | `membership` | `membership` | a member is removed by promises only, a name is given to one | |
//! | `answers` | `knowing` | who answers knows what everyone knew when it came | |
//! | | `shown` | a read that several members answer shows what one of them must have; one with a context token nothing older than that covers | 9, 10 |
//! | | `conditions` | of several who write on one condition at one node one wins | 11 |
//! | `quiet` | `quiet`, `forgotten` | once faults stop all become one, and deletes are forgotten | below the table |
//! | | `returned` | nothing is back that an acknowledged write has replaced | 5 |

mod acknowledged;
mod answers;
mod dots;
mod membership;
mod quiet;
mod stability;
mod tree;

use std::fmt;
use std::time::Duration;

pub(crate) use self::acknowledged::Kept;
pub(crate) use self::answers::Must;
pub use self::quiet::QUIET_MAX;
pub(crate) use self::stability::{Agreed, Holdings};
use crate::host::HostId;
use crate::world::World;

/// Something that must not be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Which checker found it.
    pub check: &'static str,
    /// What, and why it must not be: a sentence.
    pub why: String,
    /// When, since the beginning.
    pub at: Duration,
    /// How far the run was.
    pub step: u64,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { check, why, at, step } = self;
        write!(f, "{check}: {why} (after {:.3} s, step {step})", at.as_secs_f64())
    }
}

impl World {
    /// Notes what a checker found.
    pub(crate) fn judge(&mut self, check: &'static str, found: Result<(), String>) {
        self.count.checks += 1;
        if let Err(why) = found {
            let violation = Violation { check, why, at: self.now, step: self.count.steps };
            self.fail(violation);
        }
    }

    /// One dot came with two contents.
    pub(crate) fn clash(&mut self, host: HostId) {
        let why = format!("{host} was sent a dot that it holds, with another content");
        self.judge("dots", Err(why));
    }

    /// Everything, at every host.
    ///
    /// # Errors
    /// The first thing found.
    pub fn check_all(&mut self) -> Result<(), Violation> {
        for host in self.hosts.keys().copied().collect::<Vec<_>>() {
            self.check_store(host);
            self.check_whole_vector(host);
            self.check_all_returned(host);
        }
        self.check_acknowledged();
        self.broken.clone().map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU16;

    use bytes::Bytes;
    use gossip::core::ResourceUsage;
    use gossip::quorum::QuorumError;
    use model::{Context, Dot, Entry, Expiry, Hlc, HowMany, Key, Sibling, WriterId};

    use super::dots::covered;
    use super::*;
    use crate::client::{Answer, Condition, Options, Request, conditions, key};
    use crate::host::Member;
    use crate::ledger::Written;
    use crate::world::Setting;

    // What no rule's absence brings about: each check of it is shown to fail here.

    const FIRST: HostId = HostId(1);

    /// Two members that hold a value of the first key.
    fn world() -> World {
        let mut setting = Setting::default();
        setting.core.purge_grace = Duration::from_secs(4);
        let mut world = World::new(&setting);
        world.form(2).unwrap();
        world.run_for(Duration::from_secs(8)).unwrap();
        world.put(FIRST, &key(1), "value".into(), None);
        world.run_for(Duration::from_secs(2)).unwrap();
        world
    }

    fn member(world: &mut World) -> &mut Member {
        world.hosts.get_mut(&FIRST).and_then(|host| host.member_mut()).unwrap()
    }

    fn held(world: &mut World, key: &Key) -> Entry {
        member(world).store.get(key).unwrap().unwrap()
    }

    /// What was found by then, in words.
    fn found(world: &World) -> String {
        world.broken.as_ref().map(ToString::to_string).unwrap_or_default()
    }

    fn value(dot: Dot, value: &'static str) -> Entry {
        let mut entry = Entry::default();
        let sibling = Sibling::new(dot, Bytes::from_static(value.as_bytes()), None, Expiry::NEVER);
        entry.write(&Context::default(), dot, Some(sibling));
        entry
    }

    fn judged(world: &mut World, entry: &Entry) -> Result<(), String> {
        let member = member(world);
        let (cluster, watermark) = (member.cluster, member.store.gc_bounds().watermark);
        let unreplicated = |_: Dot, _: &Written| false;
        covered(&world.ledger, cluster, &key(1), entry, watermark, &unreplicated)
    }

    #[test]
    fn a_dot_that_comes_with_two_contents_is_noticed() {
        let mut world = world();
        let dot = held(&mut world, &key(1)).siblings()[0].dot();
        assert_eq!(found(&world), "");
        world.merge(FIRST, 1, &[(key(1), value(dot, "another"))]);
        assert!(found(&world).contains("with another content"), "{}", found(&world));
    }

    #[test]
    fn a_dot_that_is_made_twice_is_noticed() {
        let mut world = world();
        let dot = held(&mut world, &key(1)).siblings()[0].dot();
        world.check_new_dot(FIRST, dot);
        assert!(found(&world).contains("a second time"), "{}", found(&world));
    }

    #[test]
    fn a_dot_under_a_watermark_is_noticed() {
        let mut world = world();
        world.run_for(Duration::from_secs(60)).unwrap();
        let watermark = member(&mut world).store.gc_bounds().watermark;
        assert!(watermark > Hlc::ZERO);
        world.check_new_dot(FIRST, Dot { hlc: watermark, writer: WriterId(77) });
        assert!(found(&world).contains("under a watermark"), "{}", found(&world));
    }

    #[test]
    fn a_context_that_grows_out_of_bounds_is_noticed() {
        let mut world = world();
        let mut entry = held(&mut world, &key(1));
        let most = world.limits.components_max * 2;
        let newest = entry.context().max_timestamp().millis();
        for n in 1..=most as u64 {
            entry.write(&Context::default(), Dot { hlc: Hlc::new(newest + n, 0), writer: WriterId(n) }, None);
        }
        member(&mut world).store.merge(&[(key(1), entry)]).unwrap();
        world.check_key(FIRST, &key(1));
        assert!(
            found(&world).contains(&format!("a context of {} components", most + 1)),
            "{}",
            found(&world)
        );
    }

    #[test]
    fn what_a_node_keeps_beyond_its_bound_is_noticed() {
        let mut world = world();
        // A rumor goes round, or a session is open: at times something is kept.
        world.put(FIRST, &key(2), "value".into(), None);
        let mut bounded = member(&mut world).core.resource_usage();
        for _ in 0..4_000 {
            if bounded.iter().any(|of| of.count > 0) {
                break;
            }
            world.run_for(Duration::from_millis(1)).unwrap();
            bounded = member(&mut world).core.resource_usage();
        }
        world.check_bounded(FIRST);
        assert_eq!(found(&world), "");
        let shrunk = bounded.map(|of| ResourceUsage { limit: of.count.saturating_sub(1), ..of });
        world.judge_bounded(FIRST, &shrunk);
        assert!(found(&world).contains("are the most"), "{}", found(&world));
    }

    #[test]
    fn a_value_that_nobody_wrote_is_noticed_and_another_content_than_was_written() {
        let mut world = world();
        let entry = held(&mut world, &key(1));
        assert_eq!(judged(&mut world, &entry), Ok(()));
        let dot = entry.siblings()[0].dot();
        let strange = Dot { hlc: Hlc::new(dot.hlc.millis() - 1, 0), ..dot };
        let found = judged(&mut world, &value(strange, "value"));
        assert!(found.as_ref().is_err_and(|why| why.contains("which nobody wrote")), "{found:?}");
        let found = judged(&mut world, &value(dot, "another"));
        assert!(found.as_ref().is_err_and(|why| why.contains("another content")), "{found:?}");
    }

    #[test]
    fn a_store_that_was_changed_untold_is_noticed() {
        let mut world = world();
        world.check_store(FIRST);
        assert_eq!(found(&world), "");
        // As if the disk held what no step has written.
        member(&mut world).seen.entries.remove(&key(1));
        world.check_store(FIRST);
        assert!(found(&world).contains("in a way that nobody told of"), "{}", found(&world));
    }

    #[test]
    fn a_tombstone_that_stays_on_a_disk_is_noticed() {
        let mut world = world();
        world.delete(FIRST, &key(1), None);
        world.run_for(Duration::from_secs(1)).unwrap();
        let tombstone = held(&mut world, &key(1));
        assert!(tombstone.is_tombstone());
        let goals = world.goals();
        world.quiet().unwrap();
        assert_eq!(world.is_forgotten_by_all(&goals), Ok(()));
        member(&mut world).seen.entries.insert(key(1), tombstone);
        let found = world.is_forgotten_by_all(&goals);
        assert!(found.as_ref().is_err_and(|why| why.contains("a tombstone")), "{found:?}");
    }

    #[test]
    fn a_write_on_fewer_disks_than_its_client_was_told_is_noticed() {
        let mut world = world();
        let dot = held(&mut world, &key(1)).siblings()[0].dot();
        let told = world.to_be_kept(FIRST, dot, HowMany::All, 0).unwrap();
        world.check_copies(FIRST, &key(1), &told, Ok(()));
        assert_eq!(found(&world), "");
        let told = world.to_be_kept(FIRST, dot, HowMany::default(), 0).unwrap();
        world.check_copies(FIRST, &key(1), &told, Err(QuorumError::TooFewResponses(3)));
        assert!(found(&world).contains("answered that 3 members store"), "{}", found(&world));
    }

    #[test]
    fn what_is_stored_although_it_was_refused_is_noticed() {
        let mut world = world();
        let key = key(1);
        let options = Some(Options::of(HowMany::Members(NonZeroU16::new(3).unwrap())));
        let request = Request { host: FIRST, key: &key, token: None, options };
        let answer = world.put_on(request, "another".into(), None);
        assert!(matches!(answer, Answer::Unmet(_)), "{answer}");
        world.put(FIRST, &key, "a third".into(), None);
        assert_eq!(found(&world), "");
        world.put(FIRST, &key, "another".into(), None);
        assert!(found(&world).contains("nothing is stored"), "{}", found(&world));
    }

    #[test]
    fn a_second_winner_is_noticed() {
        for condition in
            [Condition::New, Condition::Same { with_token: false }, Condition::Same { with_token: true }]
        {
            let mut world = world();
            let key = key(u16::from(condition != Condition::New));
            let Answer::Read(_, token) = world.get(FIRST, &key, true) else { panic!("no read") };
            let options = Some(Options { condition: Some(condition), ..Options::of(HowMany::default()) });
            let request = Request { host: FIRST, key: &key, token: token.as_ref(), options };
            let first = world.put_on(request, "first".into(), None);
            let second = world.put_on(request, "second".into(), None);
            assert!(
                matches!((&first, &second), (Answer::Written(Some(_)), Answer::Unmet(_))),
                "{first}, {second}"
            );
            assert_eq!(found(&world), "");
            // As if the second had been done, too.
            let dot = Dot { hlc: Hlc::new(1, 0), writer: WriterId(5) };
            world.check_condition(request, &conditions(request), Some(dot));
            assert!(
                found(&world).contains("on a condition that does not hold"),
                "{condition:?}: {}",
                found(&world)
            );
        }
    }
}

//! The invariant checks. After each step they examine the state that the step touched, and at the end of a
//! run they examine everything. A failed check produces a `Violation` that explains the failure.
//!
//! The table uses these terms:
//!
//! - A *dot* is the unique id of a write. An entry's *context* is the set of dots that the entry has seen, or
//!   *covers*.
//! - A node's *summary vector* holds a timestamp for each member. It claims that the node has all data that
//!   the member had at that time. The earliest of these timestamps is the node's *stable time*.
//! - The *watermark* is the time up to which every member has every write.
//! - A *quarantined* write was moved from the store to a separate file.
//! - A *promise* is a member's persisted vote for an *eviction*, the removal of another member.
//!
//! The second column is the name under which a violation is reported. The last column is the invariant's
//! number in `docs/internals/correctness.md`.
//!
//! | module | check | invariant | number |
//! |---|---|---|---|
//! | `durability` | `acknowledged` | An acknowledged write is on at least one disk. | 2 |
//! | | `copies` | A write is on as many disks as its client was told. | 8 |
//! | | `quarantined` | A write that the cluster must still serve is never quarantined. | 1 |
//! | `dots` | `dots` | Dots are unique, increasing and above the watermark. Contexts are bounded. | 4, 7 |
//! | | `covered` | A write that a context covers is present, was replaced, or was destroyed by faults. | 1 |
//! | `tree` | `tree` | The Merkle root and the entry counts match the data, including after a restart. | 6 |
//! | `stability` | `vector` | Every write that a summary vector claims is on the node's disk. | 3 |
//! | | `watermark` | The watermark only increases, up to the stable time. No write below it is missing. | 4 |
//! | | `purged` | No up-to-date member has or accepts a value that a purged tombstone deleted. | 5 |
//! | | `expired` | Values expire at an agreed time. A new value is never already expired. | 1, 2 |
//! | `membership` | `roster` | An eviction has the promises of a majority, and member names are unique. | |
//! | `responses` | `knowing` | A node that started without its data catches up before it serves. | |
//! | | `shown` | A quorum read reflects each write whose copies overlap with every read quorum. | 9 |
//! | | `seen` | A read with a context token returns nothing older than the token. | 10 |
//! | | `conditions` | Only one of several writes with the same precondition succeeds at a node. | 11 |
//! | `readiness` | `ready` | A member that is ready after its start or return has all that a majority confirmed before. | 14 |
//! | `types` | `types` | An increment counts exactly once until it is reset, and a timely TTL extension holds. | 12, 13 |
//! | `decisions` | `decided` | The conditional writes of a key take effect in one order, as their responses say. | 15 |
//! | `quotas` | `quota` | A member stores no write that its quotas forbid, and they refuse no removal. | |
//! | `quiescence` | `quiet` | After faults, members converge, purge tombstones and resurrect nothing. | 5 |
//!
//! The checks of followers are in the module `fleet`. The module `removed` decides which writes only removed members
//! had, `ttls` decides when a value may expire, and `disruptions` decides when conditions have no guarantee.

mod decisions;
mod disruptions;
mod dots;
mod durability;
mod membership;
mod quiescence;
mod quotas;
mod readiness;
mod removed;
mod responses;
mod stability;
mod tree;
mod ttls;
mod types;

use std::fmt;
use std::time::Duration;

pub(crate) use self::decisions::{DecidedAttempt, DecidedHistory};
pub(crate) use self::disruptions::Disruptions;
pub(crate) use self::durability::{MembersAndLosses, ReplicationExpectation, durable_entry};
pub use self::quiescence::CONVERGENCE_TIMEOUT;
pub(crate) use self::quotas::QuotaObservation;
pub(crate) use self::responses::ReadExpectation;
pub(crate) use self::stability::{HorizonLimits, MemberHistories};
pub(crate) use self::types::TypedHistory;
use crate::host::HostId;
use crate::world::World;

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the check that failed.
    pub check: &'static str,
    /// A sentence that describes the violation.
    pub reason: String,
    /// The simulated time of the violation.
    pub at: Duration,
    /// The number of events handled up to the violation.
    pub step: u64,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { check, reason, at, step } = self;
        write!(f, "{check}: {reason} (after {:.3} s, step {step})", at.as_secs_f64())
    }
}

impl World {
    /// Counts a check, and records a violation if it failed.
    pub(crate) fn record_check(&mut self, check: &'static str, result: Result<(), String>) {
        self.stats.checks += 1;
        if let Err(reason) = result {
            let violation = Violation { check, reason, at: self.now, step: self.stats.steps };
            self.record_violation(violation);
        }
    }

    /// Records that a merge found two different values with the same dot.
    pub(crate) fn report_dot_conflict(&mut self, host: HostId) {
        let reason = format!("{host} received a different value for a dot that it already has");
        self.record_check("dots", Err(reason));
    }

    /// Runs the full checks on every host.
    ///
    /// # Errors
    /// Returns the first violation of the run.
    pub fn check_all(&mut self) -> Result<(), Violation> {
        for host in self.hosts.keys().copied().collect::<Vec<_>>() {
            self.check_store(host);
            self.check_whole_summary_vector(host);
            self.check_no_resurrected_keys(host);
        }
        self.check_acknowledged_writes_survive();
        self.violation.clone().map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU16;

    use bytes::Bytes;
    use gossip::core::ResourceUsage;
    use gossip::quorum::QuorumError;
    use model::{Context, Dot, Entry, Expiry, Hlc, HowMany, Key, Sibling, WriterId};

    use super::dots::verify_coverage;
    use super::*;
    use crate::client::{Condition, OpRequest, OpResult, RequestOptions, key, request_conditions};
    use crate::host::Member;
    use crate::world::SimConfig;

    // Other tests show that most checks can fail, by disabling a safety rule of the protocol (`Rule`). The
    // tests below make the remaining checks fail.

    const HOST: HostId = HostId(1);

    /// Returns a two-member cluster in which both members store a value for `key(1)`.
    fn two_member_world() -> World {
        let mut config = SimConfig::default();
        config.core.purge_grace = Duration::from_secs(4);
        let mut world = World::new(&config);
        world.add_preformed_cluster(2).unwrap();
        world.run_for(Duration::from_secs(8)).unwrap();
        world.put(HOST, &key(1), "value".into(), None);
        world.run_for(Duration::from_secs(2)).unwrap();
        world
    }

    fn first_member(world: &mut World) -> &mut Member {
        world.hosts.get_mut(&HOST).and_then(|host| host.member_mut()).unwrap()
    }

    fn stored_entry(world: &mut World, key: &Key) -> Entry {
        first_member(world).store.get(key).unwrap().unwrap()
    }

    /// Returns the recorded violation as text, or an empty string if there is none.
    fn violation_text(world: &World) -> String {
        world.violation.as_ref().map(ToString::to_string).unwrap_or_default()
    }

    fn entry_with_value(dot: Dot, value: &'static str) -> Entry {
        let mut entry = Entry::default();
        let sibling = Sibling::new(dot, Bytes::from_static(value.as_bytes()), None, Expiry::NEVER);
        entry.write(&Context::default(), dot, Some(sibling));
        entry
    }

    /// Checks `entry` against the ledger, which is the simulator's record of all client writes.
    fn check_coverage(world: &mut World, entry: &Entry) -> Result<(), String> {
        let member = first_member(world);
        let (cluster, watermark) = (member.cluster, member.store.gc_bounds().watermark);
        // No write is excused for existing only on nodes outside the cluster.
        verify_coverage(&world.ledger, cluster, &key(1), entry, watermark, &|_| None)
    }

    #[test]
    fn detects_dot_with_two_values() {
        let mut world = two_member_world();
        let dot = stored_entry(&mut world, &key(1)).siblings()[0].dot();
        assert_eq!(violation_text(&world), "");
        let entries = vec![(key(1), entry_with_value(dot, "another"))];
        world.load(HOST, /* op */ 1, &gossip::repair::session::LoadInput::Entries(entries));
        assert!(violation_text(&world).contains("different value"), "{}", violation_text(&world));
    }

    #[test]
    fn detects_duplicate_dot() {
        let mut world = two_member_world();
        let dot = stored_entry(&mut world, &key(1)).siblings()[0].dot();
        world.check_new_dot(HOST, dot);
        assert!(violation_text(&world).contains("a second time"), "{}", violation_text(&world));
    }

    #[test]
    fn detects_dot_below_watermark() {
        let mut world = two_member_world();
        world.run_for(Duration::from_secs(60)).unwrap();
        let watermark = first_member(&mut world).store.gc_bounds().watermark;
        assert!(watermark > Hlc::ZERO);
        world.check_new_dot(HOST, Dot { hlc: watermark, writer: WriterId(77) });
        assert!(violation_text(&world).contains("below the watermark"), "{}", violation_text(&world));
    }

    #[test]
    fn detects_oversized_context() {
        let mut world = two_member_world();
        let mut entry = stored_entry(&mut world, &key(1));
        let limit = world.limits.context_writers_max * 2;
        let newest = entry.context().max_timestamp().millis();
        for n in 1..=limit as u64 {
            entry.write(&Context::default(), Dot { hlc: Hlc::new(newest + n, 0), writer: WriterId(n) }, None);
        }
        first_member(&mut world).store.merge(&[(key(1), entry)]).unwrap();
        world.check_key(HOST, &key(1));
        assert!(
            violation_text(&world).contains(&format!("a context of {} writer IDs", limit + 1)),
            "{}",
            violation_text(&world)
        );
    }

    #[test]
    fn detects_resource_usage_over_limit() {
        let mut world = two_member_world();
        // Run until a rumor or an open session makes one of the collections non-empty.
        world.put(HOST, &key(2), "value".into(), None);
        let mut usages = first_member(&mut world).core.resource_usage();
        for _ in 0..4_000 {
            if usages.iter().any(|usage| usage.count > 0) {
                break;
            }
            world.run_for(Duration::from_millis(1)).unwrap();
            usages = first_member(&mut world).core.resource_usage();
        }
        world.check_core_resource_usage(HOST);
        assert_eq!(violation_text(&world), "");
        let with_lowered_limits =
            usages.map(|usage| ResourceUsage { limit: usage.count.saturating_sub(1), ..usage });
        world.check_resource_limits(HOST, &with_lowered_limits);
        assert!(violation_text(&world).contains("but the limit is"), "{}", violation_text(&world));
    }

    #[test]
    fn detects_value_that_no_client_wrote() {
        let mut world = two_member_world();
        let entry = stored_entry(&mut world, &key(1));
        assert_eq!(check_coverage(&mut world, &entry), Ok(()));
        let dot = entry.siblings()[0].dot();
        let unknown_dot = Dot { hlc: Hlc::new(dot.hlc.millis() - 1, 0), ..dot };
        let result = check_coverage(&mut world, &entry_with_value(unknown_dot, "value"));
        assert!(result.as_ref().is_err_and(|reason| reason.contains("no client wrote")), "{result:?}");
        let result = check_coverage(&mut world, &entry_with_value(dot, "another"));
        assert!(result.as_ref().is_err_and(|reason| reason.contains("different value")), "{result:?}");
    }

    #[test]
    fn detects_unobserved_store_change() {
        let mut world = two_member_world();
        world.check_store(HOST);
        assert_eq!(violation_text(&world), "");
        // `observed_store` is the checker's copy of the store. Removing the key from it makes the store
        // appear to have an entry that no step wrote.
        first_member(&mut world).observed_store.entries.remove(&key(1));
        world.check_store(HOST);
        assert!(
            violation_text(&world).contains("changed outside any checked step"),
            "{}",
            violation_text(&world)
        );
    }

    #[test]
    fn detects_unpurged_tombstone() {
        let mut world = two_member_world();
        world.delete(HOST, &key(1), None);
        world.run_for(Duration::from_secs(1)).unwrap();
        let tombstone = stored_entry(&mut world, &key(1));
        assert!(tombstone.is_tombstone());
        let targets = world.gc_targets();
        world.run_until_quiescent().unwrap();
        assert_eq!(world.verify_gc_complete(&targets), Ok(Vec::new()));
        first_member(&mut world).observed_store.entries.insert(key(1), tombstone);
        let result = world.verify_gc_complete(&targets);
        assert!(result.as_ref().is_err_and(|reason| reason.contains("a tombstone")), "{result:?}");
    }

    #[test]
    fn detects_fewer_copies_than_acknowledged() {
        let mut world = two_member_world();
        let dot = stored_entry(&mut world, &key(1)).siblings()[0].dot();
        let data_loss_count = 0;
        // `HowMany` is the size of the write quorum.
        let expectation = world.replication_expectation(HOST, dot, HowMany::All, data_loss_count).unwrap();
        world.check_reported_replica_count(HOST, &key(1), &expectation, Ok(()));
        assert_eq!(violation_text(&world), "");
        let expectation = world.replication_expectation(HOST, dot, HowMany::ONE, data_loss_count).unwrap();
        world.check_reported_replica_count(HOST, &key(1), &expectation, Err(QuorumError::TooFewResponses(3)));
        assert!(
            violation_text(&world).contains("reported that 3 members store"),
            "{}",
            violation_text(&world)
        );
    }

    #[test]
    fn detects_stored_value_of_rejected_write() {
        let mut world = two_member_world();
        let key = key(1);
        // The cluster has only two members, so a write that needs three is rejected.
        let options = Some(RequestOptions::new(HowMany::Members(NonZeroU16::new(3).unwrap())));
        let request = OpRequest { host: HOST, key: &key, context_token: None, options };
        let result = world.put_with_options(request, "another".into(), None);
        assert!(matches!(result, OpResult::RequirementUnmet(_)), "{result}");
        world.put(HOST, &key, "a third".into(), None);
        assert_eq!(violation_text(&world), "");
        // This stores the same value as the rejected write, which the checker must notice.
        world.put(HOST, &key, "another".into(), None);
        assert!(violation_text(&world).contains("was rejected"), "{}", violation_text(&world));
    }

    #[test]
    fn detects_two_successful_writes_with_same_precondition() {
        for condition in [
            Condition::IfNoneMatch,
            Condition::IfMatch { with_context_token: false },
            Condition::IfMatch { with_context_token: true },
        ] {
            let mut world = two_member_world();
            // `If-None-Match` needs the absent key 0, and `If-Match` needs the existing key 1.
            let key = key(u16::from(condition != Condition::IfNoneMatch));
            let OpResult::Read(_, context_token) = world.get(HOST, &key, /* all_siblings */ true) else {
                panic!("expected a read result")
            };
            let options =
                Some(RequestOptions { condition: Some(condition), ..RequestOptions::new(HowMany::ONE) });
            let request = OpRequest { host: HOST, key: &key, context_token: context_token.as_ref(), options };
            let first = world.put_with_options(request, "first".into(), None);
            let second = world.put_with_options(request, "second".into(), None);
            assert!(
                matches!((&first, &second), (OpResult::Written(Some(_)), OpResult::RequirementUnmet(_))),
                "{first}, {second}"
            );
            assert_eq!(violation_text(&world), "");
            // Pretend that the second write also succeeded.
            let dot = Dot { hlc: Hlc::new(1, 0), writer: WriterId(5) };
            world.check_precondition(request, &request_conditions(request), Some(dot));
            assert!(
                violation_text(&world).contains("precondition was invalidated"),
                "{condition:?}: {}",
                violation_text(&world)
            );
        }
    }
}

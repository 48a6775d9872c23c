//! The timers of the core (the protocol's state machine).
//!
//! [`Timer::deadline_and_handler`] pairs each deadline with its handler. Both [`Core::next_deadline`] and
//! `Core::poll` iterate over these pairs, so a deadline cannot lack a handler. Every poll runs every handler,
//! because an event can enable work that has no deadline. Each handler checks for itself what is due.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Action, Core, Env};

/// The pause between two batches of deferred updates to the store's key index (its ordered list of keys). The
/// pause leaves most of the storage engine's time to clients.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(2);

/// A kind of work that the core does in a poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// A restarted node stops waiting for a peer's response.
    StartupWait,
    /// The failure detector probes or suspects a peer.
    Liveness,
    /// This node tries again to reach members that are down, and checks its links.
    RetryDownMembers,
    /// Batched membership updates are merged and forwarded.
    MembershipUpdates,
    /// This node checks whether a member has been down for long enough to be evicted.
    AutoEviction,
    /// This node asks again for the missing votes on an eviction, or the eviction times out.
    Evictions,
    /// Deferred join requests are evaluated again.
    Joins,
    /// This node checks the store for new writes. The timer has no deadline, so the check runs only when
    /// something else causes a poll.
    StoreWrites,
    /// Garbage collection runs: this node gossips its replication progress, removes expired values, or purges
    /// tombstones.
    Gc,
    /// A removed node scans the next page of its store for values that no other member has.
    UnreplicatedScan,
    /// A leaving node starts to hand its data over to another member, or announces its removal.
    Leave,
    /// An anti-entropy session starts, resumes or times out.
    Sessions,
    /// This node starts or finishes catching up, or stops waiting for that.
    CatchUp,
    /// This node compares its clock with the readings of its peers, and renews those while it differs.
    ClockCheck,
    /// The store updates its ordered key index. It defers these updates during a repair.
    Maintenance,
    /// Quorum requests are retried or time out.
    Quorums,
    /// Conditional writes continue or time out, and slots are settled. This follows the copies that it waits for.
    Decisions,
    /// The next round of rumors (gossip about new writes) is sent.
    Rumors,
    /// This node persists deferred metadata changes. Only changes that are safe to lose in a crash are
    /// deferred.
    DeferredPersist,
    /// The status is rebuilt. This comes last, so that it reflects all other work.
    Status,
}

/// The deadline and the handler of a timer.
struct TimerEntry {
    deadline: fn(&Core) -> Option<Duration>,
    poll: fn(&mut Core, Env<'_>),
}

impl Timer {
    /// All timers, in the order in which they are polled.
    const ALL: [Self; 20] = [
        Self::StartupWait,
        Self::Liveness,
        Self::RetryDownMembers,
        Self::MembershipUpdates,
        Self::AutoEviction,
        Self::Evictions,
        Self::Joins,
        Self::StoreWrites,
        Self::Gc,
        Self::UnreplicatedScan,
        Self::Leave,
        Self::Sessions,
        Self::CatchUp,
        Self::ClockCheck,
        Self::Maintenance,
        Self::Quorums,
        Self::Decisions,
        Self::Rumors,
        Self::DeferredPersist,
        Self::Status,
    ];

    fn deadline_and_handler(self) -> TimerEntry {
        match self {
            Self::StartupWait => TimerEntry {
                deadline: |core| core.node.timers.get(Self::StartupWait).filter(|_| !core.node.stopping),
                poll: |core, env| core.node.poll_startup_wait(env),
            },
            Self::Liveness => TimerEntry {
                deadline: |core| core.peers.liveness().next_deadline(),
                poll: Core::poll_failure_detector,
            },
            Self::RetryDownMembers => TimerEntry {
                deadline: |core| core.node.timers.get(Self::RetryDownMembers).filter(|_| !core.node.stopping),
                poll: Core::poll_down_members,
            },
            Self::MembershipUpdates => TimerEntry {
                deadline: |core| core.peers.membership_batch_deadline(),
                poll: Core::poll_membership_updates,
            },
            Self::AutoEviction => TimerEntry {
                deadline: |core| core.auto_eviction.next_deadline(&core.node),
                poll: Core::poll_auto_eviction,
            },
            Self::Evictions => {
                TimerEntry { deadline: |core| core.evictions.next_deadline(), poll: Core::poll_evictions }
            }
            Self::Joins => TimerEntry { deadline: |core| core.joins.next_deadline(), poll: Core::poll_joins },
            Self::StoreWrites => TimerEntry { deadline: |_| None, poll: Core::poll_store_writes },
            Self::Gc => TimerEntry {
                deadline: |core| core.gc.next_deadline(&core.node, &core.repair),
                poll: Core::poll_gc,
            },
            Self::UnreplicatedScan => TimerEntry {
                deadline: |core| core.unreplicated_scan.next_deadline(),
                poll: |core, env| core.unreplicated_scan.poll(&mut core.node, env),
            },
            Self::Leave => TimerEntry {
                deadline: |core| core.leave_state.next_deadline(&core.node),
                poll: |core, env| {
                    core.leave_state.poll(
                        &mut core.node,
                        &core.peers,
                        &mut core.repair,
                        &core.unreplicated_scan,
                        env,
                    )
                },
            },
            Self::Sessions => TimerEntry {
                deadline: |core| core.repair.next_deadline(core.can_start_sessions()),
                poll: |core, env| core.sessions(env).poll_sessions(),
            },
            Self::CatchUp => TimerEntry {
                deadline: |core| core.catch_up.next_deadline().filter(|_| !core.node.stopping),
                poll: |core, env| core.catch_up.poll(&mut core.node, &core.peers, &mut core.repair, env.now),
            },
            Self::ClockCheck => TimerEntry {
                deadline: |core| core.clock_check.next_deadline().filter(|_| !core.node.stopping),
                poll: |core, env| core.clock_check.poll(&mut core.node, &core.peers, env.now),
            },
            Self::Maintenance => TimerEntry {
                deadline: |core| core.node.timers.get(Self::Maintenance),
                poll: Core::poll_maintenance,
            },
            Self::Quorums => {
                TimerEntry { deadline: |core| core.quorums.next_deadline(), poll: Core::poll_quorums }
            }
            Self::Decisions => {
                TimerEntry { deadline: |core| core.decisions.next_deadline(), poll: Core::poll_decisions }
            }
            Self::Rumors => TimerEntry {
                deadline: |core| core.rumors.next_deadline(&core.node),
                poll: |core, env| core.rumors.poll(&mut core.node, &core.peers, &mut core.repair, env),
            },
            Self::DeferredPersist => TimerEntry {
                deadline: |core| core.node.timers.get(Self::DeferredPersist),
                poll: |core, env| core.node.poll_deferred_persist(env),
            },
            Self::Status => TimerEntry {
                deadline: |core| core.status_timer.next_deadline(&core.node, &core.peers),
                poll: Core::poll_status,
            },
        }
    }
}

impl Core {
    /// Returns the time by which the driver (the caller that does the I/O) must send
    /// [`Event::Wake`](super::Event::Wake).
    pub fn next_deadline(&self) -> Option<Duration> {
        Timer::ALL.into_iter().filter_map(|timer| (timer.deadline_and_handler().deadline)(self)).min()
    }

    /// Runs all work that is due, and returns the queued actions. A stopping node only updates its status.
    pub(super) fn poll(&mut self, env: Env<'_>) -> Vec<Action> {
        for timer in Timer::ALL {
            if !self.node.stopping || timer == Timer::Status {
                (timer.deadline_and_handler().poll)(self, env);
            }
        }
        self.take_actions(env.now.mono)
    }

    fn poll_auto_eviction(&mut self, env: Env<'_>) {
        if let Some(target) = self.auto_eviction.poll(env.now.mono, &self.node, &self.peers)
            && !self.evictions.evict_automatically(target, &mut self.node, &self.peers, &self.gc, env)
        {
            // This node may be on the minority side of a partition, where downtime must not count.
            self.auto_eviction.restart_downtime(target);
        }
    }

    /// Makes the store write the key index updates that it deferred during repairs. Waits until no repair is
    /// running, because a running repair would defer more updates.
    fn poll_maintenance(&mut self, env: Env<'_>) {
        if !env.store.has_deferred_index_keys() || self.is_repairing() || self.node.store_error.is_some() {
            self.node.timers.stop(Timer::Maintenance);
        } else if self.node.timers.get(Timer::Maintenance).is_none_or(|deadline| deadline <= env.now.mono) {
            self.node.timers.set(Timer::Maintenance, env.now.mono + MAINTENANCE_INTERVAL);
            self.node.emit(Action::Maintain);
        }
    }

    /// Detects writes by polling the store's sequence number. This catches every write, even one whose client
    /// did not wait for the result.
    fn poll_store_writes(&mut self, env: Env<'_>) {
        let seq = env.store.last_assigned_seq();
        if std::mem::replace(&mut self.last_polled_seq, seq) != seq {
            self.repair.reset_session_interval(env.now.mono, &mut self.node.rng);
            self.gc.handle_store_changed(env);
        }
    }

    fn poll_quorums(&mut self, env: Env<'_>) {
        self.with_quorum_coordinator(env, |quorums, cx| quorums.poll(cx));
    }

    pub(super) fn poll_decisions(&mut self, env: Env<'_>) {
        self.with_decisions(env, |decisions, quorums, cx| decisions.poll(quorums, cx));
    }

    fn poll_gc(&mut self, env: Env<'_>) {
        if !self.node.is_active_member() {
            return;
        }
        // The GC bounds determine which tombstones and expired values may be garbage-collected. `poll_bounds`
        // returns true if it has recomputed them.
        if self.gc.poll_bounds(&mut self.node, &self.peers, &mut self.repair, env) {
            if self.gc.have_all_members_synchronized() {
                self.decisions.handle_synchronized(&mut self.node);
            }
            // Drop the old records of removed members from the membership.
            let change = self.peers.gc_removal_records(&mut self.node);
            self.handle_optional_membership_change(change, env);
            // A *publication* gossips this node's replication progress.
            self.gc.request_early_publication(&self.node, env);
        }
        self.gc.poll_store_cleanup(&mut self.node, &self.repair, env);
    }

    fn poll_status(&mut self, env: Env<'_>) {
        let is_waiting = self.catch_up.is_waiting();
        let has_wrong_clock = self.clock_check.error_ms().is_some();
        if self.status_timer.poll(env.now.mono, is_waiting, has_wrong_clock, &mut self.node, &self.peers) {
            let convergence =
                self.gc.build_convergence_report(&mut self.node, &self.repair, &self.verifications, env);
            let status = Box::new(self.build_status(convergence, env.now));
            self.node.emit(Action::UpdateStatus(status));
        }
    }
}

/// The deadlines of the timers that belong to no component. Components, such as the failure detector, compute
/// their deadlines from their own state.
#[derive(Debug, Default)]
pub(super) struct TimerTable {
    deadlines: BTreeMap<Timer, Duration>,
}

impl TimerTable {
    pub(super) fn get(&self, timer: Timer) -> Option<Duration> {
        self.deadlines.get(&timer).copied()
    }

    pub(super) fn set(&mut self, timer: Timer, deadline: Duration) {
        self.deadlines.insert(timer, deadline);
    }

    /// Stops a timer, and returns whether it was running.
    pub(super) fn stop(&mut self, timer: Timer) -> bool {
        self.deadlines.remove(&timer).is_some()
    }

    pub(super) fn is_expired(&self, timer: Timer, now: Duration) -> bool {
        self.get(timer).is_some_and(|deadline| deadline <= now)
    }
}

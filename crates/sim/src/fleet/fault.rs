//! The faults that the simulator can inject into a follower.

use std::time::Duration;

use follow::lineage::{reset_key, reset_value};
use model::{ClusterId, Scope};

use super::disk::FollowerDisk;
use super::{FleetEvent, FollowerId, Node};
use crate::disk::SurvivingWrites;
use crate::host::HostId;
use crate::world::World;

/// A fault of one follower. A `Duration` is the length of the fault, or the time until the restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FollowerFault {
    /// The machine is suspended.
    Sleep(Duration),
    /// The process is killed, and only some unflushed writes survive.
    Crash(SurvivingWrites, Duration),
    /// Like `Crash`, but the peers are not notified.
    PowerLoss(SurvivingWrites, Duration),
    /// The process shuts down gracefully.
    Restart(Duration),
    /// The process restarts at once with other seeds.
    ChangeSeeds(Vec<Node>),
    /// The process restarts at once with another scope, and with a token for it.
    ChangeScope(Option<Scope>),
    /// The disk is erased.
    Wipe(Duration),
    /// A backup of the disk is taken.
    BackUp,
    /// The disk is restored from its last backup.
    Restore(Duration),
    /// The disk is replaced by a snapshot of another follower's disk.
    CloneFrom(FollowerId, Duration),
    /// A record is corrupted, and a scrub finds it. The number is its relative position, from 0 to 1,000.
    DamageWhileRunning(u16),
    /// Like `DamageWhileRunning`, but the follower finds the record when it restarts.
    DamageWhileStopped(u16, Duration),
    /// The disk is nearly full, so the follower stores no values.
    DiskFull(Duration),
    /// The wall clock jumps by this many milliseconds.
    ClockJump(i64),
    /// No traffic passes between the follower and this node.
    Partition(Node, Duration),
    /// All connections of the follower are reset.
    ResetConnections,
    /// The follower's access token is rejected.
    RevokeToken(Duration),
}

impl World {
    pub(crate) fn inject_follower_fault(&mut self, id: FollowerId, fault: &FollowerFault) {
        let (now, node) = (self.now, Node::Follower(id));
        let Some(host) = self.fleet.followers.get_mut(&id) else { return };
        match fault {
            FollowerFault::Sleep(duration) => host.paused_until = host.paused_until.max(now + *duration),
            FollowerFault::Crash(surviving, downtime) | FollowerFault::PowerLoss(surviving, downtime) => {
                // Reads may go back in time if writes are lost.
                host.observed.take_if(|_| *surviving != SurvivingWrites::Prefix(1_000));
                self.end_follower_process(id, *surviving, matches!(fault, FollowerFault::PowerLoss(..)));
                self.schedule_fleet_event(now + *downtime, FleetEvent::Start(id));
            }
            FollowerFault::Restart(downtime) => {
                self.stop_follower(id);
                self.schedule_fleet_event(now + *downtime, FleetEvent::Start(id));
            }
            FollowerFault::ChangeSeeds(seeds) => {
                host.settings.seeds.clone_from(seeds);
                self.stop_follower(id);
                self.start_follower(id);
            }
            FollowerFault::ChangeScope(scope) => self.change_scope(id, scope.clone()),
            FollowerFault::Wipe(downtime) => self.replace_disk(id, Some(FollowerDisk::default()), *downtime),
            FollowerFault::BackUp => host.backup = Some(host.disk.durable_copy()),
            FollowerFault::Restore(downtime) => {
                let disk = host.backup.as_ref().map(FollowerDisk::durable_copy);
                self.replace_disk(id, disk, *downtime);
            }
            FollowerFault::CloneFrom(other, downtime) => {
                let disk = self.fleet.followers.get(other).map(|other| other.disk.durable_copy());
                self.replace_disk(id, disk, *downtime);
            }
            FollowerFault::DamageWhileRunning(permille) => self.damage_running_follower(id, *permille),
            FollowerFault::DamageWhileStopped(permille, downtime) => {
                self.inject_follower_fault(id, &FollowerFault::Restart(*downtime));
                self.fleet.followers.get(&id).and_then(|host| host.disk.corrupt_record(*permille));
            }
            FollowerFault::DiskFull(duration) => host.disk_full_until = now + *duration,
            FollowerFault::ClockJump(delta_ms) => host.wall_clock.jump(*delta_ms),
            FollowerFault::Partition(other, duration) => {
                self.fleet.net.partition(node, *other, now + *duration)
            }
            FollowerFault::ResetConnections if host.paused_until <= now => self.reset_streams(node),
            FollowerFault::ResetConnections => {}
            FollowerFault::RevokeToken(duration) => {
                if let Some(token) = self.fleet.tokens.get_mut(&id) {
                    token.revoked = now..now + *duration;
                }
            }
        }
    }

    fn change_scope(&mut self, id: FollowerId, scope: Option<Scope>) {
        self.stop_follower(id);
        if let (Some(host), Some(token)) = (self.fleet.followers.get_mut(&id), self.fleet.tokens.get_mut(&id))
        {
            host.settings.scope.clone_from(&scope);
            host.settings.token_scope.clone_from(&scope);
            token.scope = scope;
        }
        self.start_follower(id);
    }

    fn replace_disk(&mut self, id: FollowerId, disk: Option<FollowerDisk>, downtime: Duration) {
        let Some(disk) = disk else { return };
        self.inject_follower_fault(id, &FollowerFault::PowerLoss(SurvivingWrites::Nothing, downtime));
        if let Some(host) = self.fleet.followers.get_mut(&id) {
            host.disk = disk;
        }
    }

    fn damage_running_follower(&mut self, id: FollowerId, permille: u16) {
        let Some(host) = self.fleet.followers.get(&id).filter(|host| host.paused_until <= self.now) else {
            return;
        };
        let Some(served) = self.follower(id).and_then(follow::Follower::served) else { return };
        host.disk.corrupt_record(permille);
        // The scrub stops the store, which the follower notices when it is polled.
        let _ = served.store.scrub(None, u64::MAX);
        self.poll_follower(id);
    }

    /// Runs `mangrove followers reset` at a member.
    pub(crate) fn reset_followers(&mut self, host: HostId, replaces: Option<ClusterId>) {
        let result = self.put(host, &reset_key(), reset_value(replaces), None);
        self.trace.log(self.now, || format!("the followers are reset at {host}: {result}"));
    }

    /// Repairs the network, the disks and the tokens, and starts the followers that are down. Clocks are not
    /// corrected.
    pub(crate) fn end_follower_faults(&mut self) {
        self.fleet.net.clear_faults();
        self.fleet.tokens.values_mut().for_each(|token| token.revoked = Duration::ZERO..Duration::ZERO);
        self.fleet.followers.values_mut().for_each(|host| host.disk_full_until = Duration::ZERO);
        for id in self.fleet.followers.keys().copied().collect::<Vec<_>>() {
            self.start_follower(id);
        }
    }
}

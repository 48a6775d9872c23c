//! The faults that the simulator can inject into processes, disks, clocks and the network, and the code that
//! applies them.

mod disk;
mod steps;

use std::fmt;
use std::time::Duration;

use gossip::bootstrap::WireVersions;
use gossip::core::{Event, ReplyId};
use gossip::wire::WIRE_VERSION;

pub use self::steps::{RoundStep, StepFault};
use crate::disk::SurvivingWrites;
use crate::fleet::{FollowerFault, FollowerId};
use crate::hints::HintFault;
use crate::host::{HostId, ScheduledCrash};
use crate::links::OneWayBreak;
use crate::network::{ConnectionId, DatagramDirections};
use crate::throttle::ThrottledLink;
use crate::world::{SimEvent, World};

/// A fault or an operator action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A process is killed, or its machine loses power. The node restarts later.
    Crash {
        /// The affected host.
        host: HostId,
        /// The unflushed writes that survive.
        surviving: SurvivingWrites,
        /// Whether the whole machine goes down. Peers are then not notified that their connections closed.
        power_loss: bool,
        /// The time until the restart.
        downtime: Duration,
        /// Whether the node restarts at a new address.
        new_address: bool,
    },
    /// A process is killed between two actions that the protocol core has requested. For example, it has
    /// saved its metadata but has not yet sent the frames that follow.
    CrashMidStep {
        /// The affected host.
        host: HostId,
        /// The number of actions that the node executes before the crash.
        after_actions: u16,
        /// The unflushed writes that survive.
        surviving: SurvivingWrites,
        /// The time until the restart.
        downtime: Duration,
    },
    /// A process shuts down gracefully and restarts later.
    Restart {
        /// The affected host.
        host: HostId,
        /// The time until the restart.
        downtime: Duration,
        /// Whether the node restarts at a new address.
        new_address: bool,
    },
    /// A disk is erased. The node restarts with the same name.
    WipeDisk {
        /// The affected host.
        host: HostId,
        /// The time until the restart.
        downtime: Duration,
    },
    /// The storage engine's directory is lost, but the node's metadata (its identity and the membership)
    /// survives.
    LoseEngine {
        /// The affected host.
        host: HostId,
        /// The time until the restart.
        downtime: Duration,
    },
    /// A backup of a disk is taken.
    BackUp {
        /// The affected host.
        host: HostId,
    },
    /// A disk is restored from its last backup.
    Restore {
        /// The affected host.
        host: HostId,
        /// The time until the restart.
        downtime: Duration,
    },
    /// A process is suspended and later resumes.
    Pause {
        /// The affected host.
        host: HostId,
        /// The duration of the fault.
        duration: Duration,
    },
    /// A network partition separates a group of hosts from all other hosts.
    Partition {
        /// The hosts on one side of the partition.
        group: Vec<HostId>,
        /// Whether only the traffic that the group sends is dropped.
        one_way: bool,
        /// The duration of the fault.
        duration: Duration,
    },
    /// All traffic between two hosts is dropped.
    PartitionPair {
        /// One of the two hosts.
        a: HostId,
        /// The other host.
        b: HostId,
        /// The duration of the fault.
        duration: Duration,
    },
    /// The link between two hosts fails in one direction.
    BreakOneWay {
        /// The host whose traffic is dropped.
        from: HostId,
        /// The host that does not receive it.
        to: HostId,
        /// Which traffic is dropped.
        kind: OneWayBreak,
        /// The duration of the fault.
        duration: Duration,
    },
    /// The latency between two hosts increases.
    SlowNetwork {
        /// One of the two hosts.
        a: HostId,
        /// The other host.
        b: HostId,
        /// The factor by which delays are multiplied.
        factor: u32,
        /// The duration of the fault.
        duration: Duration,
    },
    /// The link between two hosts has low bandwidth. Frames queue up, and datagrams wait behind them or are
    /// dropped.
    Throttle {
        /// One of the two hosts.
        a: HostId,
        /// The other host.
        b: HostId,
        /// The properties of the link.
        link: ThrottledLink,
        /// The duration of the fault.
        duration: Duration,
    },
    /// Connections between two hosts stall at the first large frame, as with a wrong MTU. Datagrams and
    /// handshakes still get through.
    StallConnections {
        /// One of the two hosts.
        a: HostId,
        /// The other host.
        b: HostId,
        /// The size of the largest frame that gets through.
        max_frame_bytes: usize,
        /// The duration of the fault.
        duration: Duration,
    },
    /// Disk syncs hang. The process blocks the next time it saves its metadata.
    HungDisk {
        /// The affected host.
        host: HostId,
        /// The duration of the fault.
        duration: Duration,
    },
    /// The disk is nearly full. The node rejects the values that peers replicate to it, but still accepts
    /// their deletes.
    NoSpaceForPeers {
        /// The affected host.
        host: HostId,
        /// The duration of the fault.
        duration: Duration,
    },
    /// Datagrams are dropped and duplicated on all links.
    LossyNetwork {
        /// The loss rate, in thousandths.
        loss_permille: u32,
        /// The duplication rate, in thousandths.
        duplicate_permille: u32,
        /// The duration of the fault.
        duration: Duration,
    },
    /// Datagrams are dropped while connections keep working. Unlike the other network faults, this one is not
    /// ended early by `end_all_faults`.
    DropDatagrams {
        /// The affected hosts.
        hosts: Vec<HostId>,
        /// Whether the datagrams that these hosts send are dropped.
        outgoing: bool,
        /// Whether the datagrams addressed to these hosts are dropped.
        incoming: bool,
        /// The duration of the fault.
        duration: Duration,
    },
    /// All connections between two hosts are reset, possibly with frames in flight.
    ResetConnections {
        /// One of the two hosts.
        a: HostId,
        /// The other host.
        b: HostId,
    },
    /// One bit of a record flips on the disk. A later read or a scrub detects the corruption.
    BitRot {
        /// The affected host.
        host: HostId,
        /// The position of the record in storage order, from 0 (first) to 1,000 (last).
        record_permille: u16,
        /// The index of the bit, modulo the size of the record.
        bit: u32,
        /// The delay until a scrub, which reads all records to find damage.
        detected_after: Duration,
    },
    /// A process shuts down gracefully and restarts with a different version of the binary.
    Upgrade {
        /// The affected host.
        host: HostId,
        /// The time until the restart.
        downtime: Duration,
        /// The oldest wire protocol version that the new binary supports.
        oldest: u8,
        /// The newest wire protocol version that the new binary supports.
        newest: u8,
    },
    /// The next flush fails, which stops the store until the node is restarted.
    FlushFailure {
        /// The affected host.
        host: HostId,
        /// The time until an operator restarts the node.
        downtime: Duration,
    },
    /// The disk is full, so all writes fail.
    DiskFull {
        /// The affected host.
        host: HostId,
        /// The time until an operator frees space and restarts the node.
        duration: Duration,
    },
    /// Flushes take longer, and the process blocks while it saves its metadata.
    SlowDisk {
        /// The affected host.
        host: HostId,
        /// The factor by which disk latencies are multiplied.
        factor: u32,
        /// The duration of the fault.
        duration: Duration,
    },
    /// A host's wall clock jumps forwards or backwards.
    ClockJump {
        /// The affected host.
        host: HostId,
        /// The size of the jump in milliseconds.
        delta_ms: i64,
    },
    /// A host's wall clock starts to run fast or slow.
    ClockDrift {
        /// The affected host.
        host: HostId,
        /// The drift in parts per million.
        ppm: i64,
    },
    /// A host is started for the first time.
    Join {
        /// The host to start.
        host: HostId,
    },
    /// An operator asks a node to leave its cluster.
    Leave {
        /// The host whose node leaves.
        host: HostId,
        /// Whether the node leaves without handing over its data.
        force: bool,
    },
    /// An operator evicts a member.
    Evict {
        /// The host that receives the request.
        host: HostId,
        /// The host whose node is evicted.
        target: HostId,
        /// Whether to evict without the consent of a majority of the members.
        force: bool,
    },
    /// A fault of the hints that a member keeps for its peers.
    Hints {
        /// The affected host.
        host: HostId,
        /// What happens to its hints.
        fault: HintFault,
    },
    /// A fault that waits for a step of a conditional write.
    AtStep(Box<StepFault>),
    /// A fault of a follower.
    Follower {
        /// The affected follower.
        follower: FollowerId,
        /// What happens to it.
        fault: FollowerFault,
    },
    /// An operator runs `mangrove followers reset`.
    ResetFollowers {
        /// The host that receives the request.
        host: HostId,
    },
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

impl World {
    /// Injects a fault at the current simulated time.
    pub fn inject(&mut self, fault: &Fault) {
        self.stats.faults += 1;
        self.trace.hash_event(self.now, HostId(0), "fault", self.stats.faults);
        self.trace.log(self.now, || format!("FAULT {fault}"));
        match fault {
            Fault::Crash { host, surviving, power_loss, downtime, new_address } => {
                self.crash(*host, *surviving, *power_loss);
                self.schedule_restart(*host, *downtime, *new_address);
            }
            Fault::CrashMidStep { host, after_actions, surviving, downtime } => {
                if let Some(host) = self.hosts.get_mut(host) {
                    host.scheduled_crash = Some(ScheduledCrash {
                        actions_remaining: *after_actions,
                        surviving_writes: *surviving,
                        downtime: *downtime,
                    });
                }
            }
            Fault::Restart { host, downtime, new_address } => {
                self.stop(*host);
                self.schedule_restart(*host, *downtime, *new_address);
            }
            Fault::WipeDisk { host, downtime } => {
                self.crash_and_damage_disk(*host, *downtime, |disk| disk.wipe())
            }
            Fault::LoseEngine { host, downtime } => {
                self.crash_and_damage_disk(*host, *downtime, |disk| disk.engine = None)
            }
            Fault::BackUp { host } => {
                if let Some(host) = self.hosts.get_mut(host) {
                    host.disk.back_up();
                }
            }
            Fault::Restore { host, downtime } => {
                self.crash_and_damage_disk(*host, *downtime, |disk| disk.restore());
                self.record_restore(*host);
            }
            Fault::BitRot { host, record_permille, bit, detected_after } => {
                self.inject_bit_rot(*host, *record_permille, *bit, *detected_after, fault)
            }
            Fault::Upgrade { host, downtime, oldest, newest } => {
                self.stop(*host);
                if let Some(host) = self.hosts.get_mut(host) {
                    host.wire_versions = WireVersions { oldest: *oldest, newest: *newest };
                }
                let new_address = false;
                self.schedule_restart(*host, *downtime, new_address);
            }
            Fault::Pause { host, duration } => {
                let until = self.now + *duration;
                if let Some(host) = self.hosts.get_mut(host) {
                    host.paused_until = host.paused_until.max(until);
                }
            }
            Fault::FlushFailure { host, downtime } => self.inject_disk_failure(*host, *downtime, fault),
            Fault::DiskFull { host, duration } => self.inject_disk_failure(*host, *duration, fault),
            Fault::SlowDisk { host, duration, .. }
            | Fault::HungDisk { host, duration }
            | Fault::NoSpaceForPeers { host, duration } => self.degrade_disk(*host, *duration, fault),
            Fault::ClockJump { host, delta_ms } => {
                if let Some(host) = self.hosts.get_mut(host) {
                    host.wall_clock.jump(*delta_ms);
                }
            }
            Fault::ClockDrift { host, ppm } => {
                let now = self.now;
                if let Some(host) = self.hosts.get_mut(host) {
                    host.wall_clock.set_drift(now, *ppm);
                }
            }
            Fault::Join { host } => self.start(*host),
            Fault::Leave { host, force } => self.request_removal(*host, *host, *force),
            Fault::Evict { host, target, force } => self.request_removal(*host, *target, *force),
            Fault::Hints { host, fault } => self.inject_hint_fault(*host, *fault),
            Fault::AtStep(fault) => self.step_faults.push((**fault).clone()),
            Fault::Follower { follower, fault } => self.inject_follower_fault(*follower, fault),
            Fault::ResetFollowers { host } => self.reset_followers(*host, None),
            _ => self.inject_network_fault(fault),
        }
    }

    /// Asks the member on host `id` to evict the node on `target`, or to leave if both hosts are the same.
    /// Does nothing if no member is running on `id`.
    fn request_removal(&mut self, id: HostId, target: HostId, force: bool) {
        let node_of = |id: HostId| self.hosts.get(&id)?.stored_meta().map(|meta| meta.node);
        let is_running = self.hosts.get(&id).is_some_and(|host| host.member().is_some());
        let (Some(requesting_node), Some(target_node), true) = (node_of(id), node_of(target), is_running)
        else {
            return;
        };
        if force {
            // The invariant checks read the ledger, the simulator's record of the run. They need to know that
            // this removal was forced.
            self.ledger.forced_removals.insert((requesting_node, target_node));
        }
        let reply = ReplyId(0);
        self.handle_core_event(
            id,
            if id == target {
                Event::LeaveRequest { reply, force }
            } else {
                Event::EvictRequest { reply, target: target_node, force }
            },
        );
    }

    fn inject_network_fault(&mut self, fault: &Fault) {
        match fault {
            Fault::BreakOneWay { from, to, kind: OneWayBreak::Connections, duration } => {
                self.net.firewalled_paths.insert((*from, *to));
                self.schedule_fault_end(*duration, fault);
            }
            Fault::Partition { duration, .. }
            | Fault::PartitionPair { duration, .. }
            | Fault::BreakOneWay { duration, .. } => {
                self.blocked_paths(fault).into_iter().for_each(|(from, to)| self.net.block(from, to));
                self.schedule_fault_end(*duration, fault);
            }
            Fault::SlowNetwork { a, b, factor, duration } => {
                self.net.set_slowdown(*a, *b, *factor);
                self.schedule_fault_end(*duration, fault);
            }
            Fault::Throttle { a, b, link, duration } => {
                self.net.throttles.extend([((*a, *b), *link), ((*b, *a), *link)]);
                self.schedule_fault_end(*duration, fault);
            }
            Fault::StallConnections { a, b, max_frame_bytes, duration } => {
                self.net
                    .frame_size_limits
                    .extend([((*a, *b), *max_frame_bytes), ((*b, *a), *max_frame_bytes)]);
                self.schedule_fault_end(*duration, fault);
            }
            Fault::LossyNetwork { loss_permille, duplicate_permille, duration } => {
                (self.net.config.loss_permille, self.net.config.duplicate_permille) =
                    (*loss_permille, *duplicate_permille);
                self.schedule_fault_end(*duration, fault);
            }
            Fault::DropDatagrams { duration, .. } => {
                self.apply_datagram_filter(fault, /* enabled */ true);
                self.schedule_fault_end(*duration, fault);
            }
            Fault::ResetConnections { a, b } => {
                let connects_pair =
                    |from: HostId, to: HostId| (from, to) == (*a, *b) || (to, from) == (*a, *b);
                let connections =
                    self.connections.iter().filter(|(_, conn)| connects_pair(conn.dialer, conn.acceptor));
                let connections: Vec<ConnectionId> = connections.map(|(id, _)| *id).collect();
                let (closed_by, timed_out) = (None, false);
                connections.into_iter().for_each(|id| self.break_connection(id, closed_by, timed_out));
            }
            _ => {}
        }
    }

    fn apply_datagram_filter(&mut self, fault: &Fault, enabled: bool) {
        if let Fault::DropDatagrams { hosts, outgoing, incoming, .. } = fault {
            let directions = DatagramDirections { outgoing: *outgoing, incoming: *incoming };
            hosts.iter().for_each(|host| self.net.set_datagram_filter(*host, directions, enabled));
        }
    }

    /// Returns the directed paths that a partition blocks.
    fn blocked_paths(&self, fault: &Fault) -> Vec<(HostId, HostId)> {
        match fault {
            Fault::Partition { group, one_way, .. } => {
                let others = self.hosts.keys().filter(|id| !group.contains(id));
                let outgoing = others.flat_map(|outsider| group.iter().map(|insider| (*insider, *outsider)));
                let outgoing: Vec<_> = outgoing.collect();
                let incoming = outgoing
                    .iter()
                    .filter(|_| !one_way)
                    .map(|(insider, outsider)| (*outsider, *insider))
                    .collect::<Vec<_>>();
                outgoing.into_iter().chain(incoming).collect()
            }
            Fault::PartitionPair { a, b, .. } => vec![(*a, *b), (*b, *a)],
            Fault::BreakOneWay { from, to, .. } => vec![(*from, *to)],
            _ => Vec::new(),
        }
    }

    pub(crate) fn schedule_fault_end(&mut self, duration: Duration, fault: &Fault) {
        self.event_queue.push(self.now + duration, SimEvent::FaultEnd(fault.clone()));
    }

    /// Ends a fault whose duration has elapsed.
    pub(crate) fn end_fault(&mut self, fault: &Fault) {
        self.trace.log(self.now, || format!("fault ends: {fault}"));
        match fault {
            Fault::BreakOneWay { from, to, kind: OneWayBreak::Connections, .. } => {
                self.net.firewalled_paths.remove(&(*from, *to));
                self.resume_stalled_connections();
            }
            Fault::Partition { .. } | Fault::PartitionPair { .. } | Fault::BreakOneWay { .. } => {
                self.blocked_paths(fault).into_iter().for_each(|(from, to)| self.net.unblock(from, to));
                self.resume_stalled_connections();
            }
            Fault::SlowNetwork { a, b, .. } => self.end_slowdown(*a, *b),
            Fault::Throttle { a, b, .. } => {
                self.remove_throttles(|path| path == (*a, *b) || path == (*b, *a))
            }
            Fault::StallConnections { a, b, .. } => {
                self.net.frame_size_limits.retain(|path, _| *path != (*a, *b) && *path != (*b, *a));
                self.resume_stalled_connections();
            }
            Fault::DropDatagrams { .. } => self.apply_datagram_filter(fault, /* enabled */ false),
            Fault::LossyNetwork { .. } => {
                (self.net.config.loss_permille, self.net.config.duplicate_permille) = (0, 0)
            }
            Fault::SlowDisk { host, .. } => {
                if let Some(host) = self.hosts.get_mut(host) {
                    host.disk.slowdown = 1;
                }
            }
            Fault::FlushFailure { host, .. } | Fault::DiskFull { host, .. } => {
                self.fix_disk_and_restart(*host)
            }
            // The peer budget is the number of bytes that the store still accepts from peers.
            Fault::NoSpaceForPeers { host, .. } => self.set_peer_budget(*host, u64::MAX),
            // This fault "ends" after `detected_after`, when the scrub is due.
            Fault::BitRot { host, .. } => self.scrub(*host),
            _ => {}
        }
    }

    pub(crate) fn schedule_restart(&mut self, id: HostId, downtime: Duration, new_address: bool) {
        if new_address {
            self.change_address(id);
        }
        self.event_queue.push(self.now + downtime, SimEvent::Start { host: id });
    }

    /// Completes a rolling upgrade for one host. Restarts the host with the newest wire version that any host
    /// supports, unless it already runs that version.
    fn finish_upgrade(&mut self, id: HostId) {
        let newest = self.hosts.values().map(|host| host.wire_versions.newest).max().unwrap_or(WIRE_VERSION);
        let final_versions = WireVersions { oldest: newest.saturating_sub(1).max(WIRE_VERSION), newest };
        let Some(host) = self.hosts.get_mut(&id).filter(|host| host.wire_versions != final_versions) else {
            return;
        };
        host.wire_versions = final_versions;
        self.stop(id);
        let (downtime, new_address) = (Duration::from_millis(500), false);
        self.schedule_restart(id, downtime, new_address);
    }

    /// Repairs the network and all disks, and restarts the hosts that are down. Clocks are not corrected,
    /// because the cluster must converge despite clock skew.
    pub(crate) fn end_all_faults(&mut self) {
        self.trace.log(self.now, || "no more faults".to_owned());
        self.step_faults.clear();
        self.end_all_slowdowns();
        self.remove_throttles(|_| true);
        self.net.clear_faults();
        self.resume_stalled_connections();
        for id in self.hosts.keys().copied().collect::<Vec<_>>() {
            if let Some(host) = self.hosts.get_mut(&id) {
                (host.disk.slowdown, host.disk.hangs_until) = (1, Duration::ZERO);
                host.paused_until = Duration::ZERO;
                host.scheduled_crash = None;
            }
            self.fix_disk_and_restart(id);
            self.scrub(id);
            self.finish_upgrade(id);
        }
        self.end_follower_faults();
    }
}

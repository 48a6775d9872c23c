//! What can go wrong on purpose: machines, disks, clocks, the network.

use std::fmt;
use std::time::Duration;

use gossip::bootstrap::WireVersions;
use gossip::core::{Event, ReplyId};
use gossip::wire::WIRE_VERSION;
use model::Key;

use crate::disk::{Disk, SurvivingWrites, storage_key};
use crate::host::{HostId, ScheduledCrash};
use crate::network::ConnectionId;
use crate::throttle::ThrottledLink;
use crate::world::{SimEvent, World};

/// A fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A process is killed, or its machine loses power, and starts again later.
    Crash {
        /// Where.
        host: HostId,
        /// What the disk keeps of what was not flushed.
        surviving: SurvivingWrites,
        /// Whether the machine goes, too: then nobody is told that connections ended.
        power_loss: bool,
        /// How long it is off.
        downtime: Duration,
        /// Whether it comes back at another address.
        new_address: bool,
    },
    /// A process is killed in the middle of what it does: its record may be on the disk, and what was to follow not done.
    CrashMidStep {
        /// Where.
        host: HostId,
        /// How many things it does before that.
        after_actions: u16,
        /// What the disk keeps of what was not flushed.
        surviving: SurvivingWrites,
        /// How long it is off.
        downtime: Duration,
    },
    /// A process is asked to stop, and started again later.
    Restart {
        /// Where.
        host: HostId,
        /// How long it is off.
        downtime: Duration,
        /// Whether it comes back at another address.
        new_address: bool,
    },
    /// Everything on a disk is gone; the node comes back under its name.
    WipeDisk {
        /// Where.
        host: HostId,
        /// How long it is off.
        downtime: Duration,
    },
    /// The engine's folder is gone, the member's record is still there.
    LoseEngine {
        /// Where.
        host: HostId,
        /// How long it is off.
        downtime: Duration,
    },
    /// A backup is taken.
    BackUp {
        /// Where.
        host: HostId,
    },
    /// The disk is put back to the last backup.
    Restore {
        /// Where.
        host: HostId,
        /// How long it is off.
        downtime: Duration,
    },
    /// A process does nothing for a while and then goes on.
    Pause {
        /// Where.
        host: HostId,
        /// For how long.
        duration: Duration,
    },
    /// Nothing passes between two groups, or only in one direction.
    Partition {
        /// One group; the other is everyone else.
        group: Vec<HostId>,
        /// Whether only what the group sends is lost.
        one_way: bool,
        /// For how long.
        duration: Duration,
    },
    /// Nothing passes between two machines.
    PartitionPair {
        /// One.
        a: HostId,
        /// The other.
        b: HostId,
        /// For how long.
        duration: Duration,
    },
    /// Everything between two machines takes longer.
    SlowNetwork {
        /// One.
        a: HostId,
        /// The other.
        b: HostId,
        /// How many times.
        factor: u32,
        /// For how long.
        duration: Duration,
    },
    /// The link between two machines has little bandwidth. Frames queue up, and datagrams wait behind them or are dropped.
    Throttle {
        /// One.
        a: HostId,
        /// The other.
        b: HostId,
        /// The properties of the link.
        link: ThrottledLink,
        /// For how long.
        duration: Duration,
    },
    /// Connections between two machines stall at the first long frame, as with a wrong MTU. Datagrams and handshakes pass.
    StallConnections {
        /// One.
        a: HostId,
        /// The other.
        b: HostId,
        /// The longest frame that passes.
        max_frame_bytes: usize,
        /// For how long.
        duration: Duration,
    },
    /// No sync returns. The process stops at its next write of the member record.
    HungDisk {
        /// Where.
        host: HostId,
        /// For how long.
        duration: Duration,
    },
    /// The disk is so full that the running process takes only deletes from other members.
    NoSpaceForPeers {
        /// Where.
        host: HostId,
        /// For how long.
        duration: Duration,
    },
    /// Datagrams are lost and doubled, everywhere.
    LossyNetwork {
        /// Lost, in thousandths.
        loss_permille: u32,
        /// Doubled, in thousandths.
        duplicate_permille: u32,
        /// For how long.
        duration: Duration,
    },
    /// Datagrams are lost where connections stand. Goes on after all other faults have ended.
    DropDatagrams {
        /// Whose.
        hosts: Vec<HostId>,
        /// Whether those that they send are.
        outgoing: bool,
        /// Whether those that are for them are.
        incoming: bool,
        /// For how long.
        duration: Duration,
    },
    /// All connections between two machines break, perhaps in the middle of a frame.
    ResetConnections {
        /// One.
        a: HostId,
        /// The other.
        b: HostId,
    },
    /// A bit of a record changes on the disk. Somebody reads it sooner or later, or the search for damage does.
    BitRot {
        /// Where.
        host: HostId,
        /// Which record, in thousandths of all, in token order.
        record_permille: u16,
        /// Which of its bits.
        bit: u32,
        /// When the search comes to it.
        detected_after: Duration,
    },
    /// A process is asked to stop, and another version of the program is started.
    Upgrade {
        /// Where.
        host: HostId,
        /// How long it is off.
        downtime: Duration,
        /// The oldest wire version that it speaks.
        oldest: u8,
        /// The newest.
        newest: u8,
    },
    /// The next flush fails: the store stops until the node is started again.
    FlushFailure {
        /// Where.
        host: HostId,
        /// When somebody starts it again.
        downtime: Duration,
    },
    /// Nothing more can be written.
    DiskFull {
        /// Where.
        host: HostId,
        /// Until there is room again, and somebody starts the node again.
        duration: Duration,
    },
    /// Flushes take longer, and a process does nothing else while it puts its record on the disk.
    SlowDisk {
        /// Where.
        host: HostId,
        /// How many times.
        factor: u32,
        /// For how long.
        duration: Duration,
    },
    /// A machine's clock is set.
    ClockJump {
        /// Where.
        host: HostId,
        /// By so many milliseconds.
        delta_ms: i64,
    },
    /// A machine's clock gains or loses from now on.
    ClockDrift {
        /// Where.
        host: HostId,
        /// Millionths.
        ppm: i64,
    },
    /// A machine that was off until now is switched on.
    Join {
        /// Where.
        host: HostId,
    },
    /// An operator wants a node to leave its cluster.
    Leave {
        /// Where.
        host: HostId,
        /// Whether it is to hand nothing over.
        force: bool,
    },
    /// An operator wants a member to be removed.
    Evict {
        /// Who is asked.
        host: HostId,
        /// Whose node is to go.
        target: HostId,
        /// Whether nobody is to be asked.
        force: bool,
    },
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

impl World {
    /// Makes a fault happen now.
    pub fn inject(&mut self, fault: &Fault) {
        self.stats.faults += 1;
        self.trace.hash_number(self.now, HostId(0), "fault", self.stats.faults);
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
                        surviving: *surviving,
                        downtime: *downtime,
                    });
                }
            }
            Fault::Restart { host, downtime, new_address } => {
                self.stop(*host);
                self.schedule_restart(*host, *downtime, *new_address);
            }
            Fault::WipeDisk { host, downtime } => self.lose_disk(*host, *downtime, |disk| disk.wipe()),
            Fault::LoseEngine { host, downtime } => {
                self.lose_disk(*host, *downtime, |disk| disk.engine = None)
            }
            Fault::BackUp { host } => {
                if let Some(host) = self.hosts.get_mut(host) {
                    host.disk.back_up();
                }
            }
            Fault::Restore { host, downtime } => {
                self.lose_disk(*host, *downtime, |disk| disk.restore());
                self.record_restore(*host);
            }
            Fault::BitRot { host, record_permille, bit, detected_after } => {
                self.inject_bit_rot(*host, (*record_permille, *bit), *detected_after, fault)
            }
            Fault::Upgrade { host, downtime, oldest, newest } => {
                self.stop(*host);
                if let Some(host) = self.hosts.get_mut(host) {
                    host.wire_versions = WireVersions { oldest: *oldest, newest: *newest };
                }
                self.schedule_restart(*host, *downtime, false);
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
            _ => self.inject_network_fault(fault),
        }
    }

    /// Where no member runs there is nobody to ask.
    fn request_removal(&mut self, id: HostId, target: HostId, force: bool) {
        let node_of = |id: HostId| self.hosts.get(&id)?.stored_meta().map(|meta| meta.node);
        let is_running = self.hosts.get(&id).is_some_and(|host| host.member().is_some());
        let (Some(node_id), Some(target_node), true) = (node_of(id), node_of(target), is_running) else {
            return;
        };
        if force {
            self.ledger.forced_removals.insert((node_id, target_node));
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
            Fault::Partition { duration, .. } | Fault::PartitionPair { duration, .. } => {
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
                self.net.stalls.extend([((*a, *b), *max_frame_bytes), ((*b, *a), *max_frame_bytes)]);
                self.schedule_fault_end(*duration, fault);
            }
            Fault::LossyNetwork { loss_permille, duplicate_permille, duration } => {
                (self.net.config.loss_permille, self.net.config.duplicate_permille) =
                    (*loss_permille, *duplicate_permille);
                self.schedule_fault_end(*duration, fault);
            }
            Fault::DropDatagrams { duration, .. } => {
                self.apply_datagram_filter(fault, true);
                self.schedule_fault_end(*duration, fault);
            }
            Fault::ResetConnections { a, b } => {
                let connects_pair =
                    |from: HostId, to: HostId| (from, to) == (*a, *b) || (to, from) == (*a, *b);
                let connections =
                    self.connections.iter().filter(|(_, conn)| connects_pair(conn.dialer, conn.acceptor));
                let connections: Vec<ConnectionId> = connections.map(|(id, _)| *id).collect();
                connections.into_iter().for_each(|id| self.break_connection(id, None, false));
            }
            _ => {}
        }
    }

    fn apply_datagram_filter(&mut self, fault: &Fault, enabled: bool) {
        if let Fault::DropDatagrams { hosts, outgoing, incoming, .. } = fault {
            hosts
                .iter()
                .for_each(|host| self.net.set_datagram_filter(*host, (*outgoing, *incoming), enabled));
        }
    }

    /// What a cut blocks.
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
            _ => Vec::new(),
        }
    }

    pub(crate) fn schedule_fault_end(&mut self, duration: Duration, fault: &Fault) {
        self.event_queue.push(self.now + duration, SimEvent::FaultEnd(fault.clone()));
    }

    /// A fault that lasts is over.
    pub(crate) fn end_fault(&mut self, fault: &Fault) {
        self.trace.log(self.now, || format!("fault ends: {fault}"));
        match fault {
            Fault::Partition { .. } | Fault::PartitionPair { .. } => {
                self.blocked_paths(fault).into_iter().for_each(|(from, to)| self.net.unblock(from, to));
                self.resume_stalled_connections();
            }
            Fault::SlowNetwork { a, b, .. } => self.end_slowdown(*a, *b),
            Fault::Throttle { a, b, .. } => {
                self.remove_throttles(|path| path == (*a, *b) || path == (*b, *a))
            }
            Fault::StallConnections { a, b, .. } => {
                self.net.stalls.retain(|path, _| *path != (*a, *b) && *path != (*b, *a));
                self.resume_stalled_connections();
            }
            Fault::DropDatagrams { .. } => self.apply_datagram_filter(fault, false),
            Fault::LossyNetwork { .. } => {
                (self.net.config.loss_permille, self.net.config.duplicate_permille) = (0, 0)
            }
            Fault::SlowDisk { host, .. } => {
                if let Some(host) = self.hosts.get_mut(host) {
                    host.disk.slowdown = 1;
                }
            }
            Fault::FlushFailure { host, .. } | Fault::DiskFull { host, .. } => self.fix_disk(*host),
            Fault::NoSpaceForPeers { host, .. } => self.set_peer_budget(*host, u64::MAX),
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

    /// A rolling change of version comes to its end.
    fn finish_upgrade(&mut self, id: HostId) {
        let newest = self.hosts.values().map(|host| host.wire_versions.newest).max().unwrap_or(WIRE_VERSION);
        let final_versions = WireVersions { oldest: newest.saturating_sub(1).max(WIRE_VERSION), newest };
        let Some(host) = self.hosts.get_mut(&id).filter(|host| host.wire_versions != final_versions) else {
            return;
        };
        host.wire_versions = final_versions;
        self.stop(id);
        self.schedule_restart(id, Duration::from_millis(500), false);
    }

    /// Nothing goes wrong any more: networks and disks are well, everyone is switched on. Clocks stay as they are: skew
    /// stops nobody.
    pub(crate) fn end_all_faults(&mut self) {
        self.trace.log(self.now, || "no more faults".to_owned());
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
            self.fix_disk(id);
            self.scrub(id);
            self.finish_upgrade(id);
        }
    }
}

// What goes wrong with disks: full, failing, lost, put back, or not what was written.

impl World {
    pub(crate) fn inject_disk_failure(&mut self, id: HostId, duration: Duration, fault: &Fault) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if matches!(fault, Fault::DiskFull { .. }) {
            host.disk.files.borrow_mut().is_full = true;
            if let Some(engine) = &host.disk.engine {
                engine.fail_next_apply(0);
            }
        } else {
            host.disk.fail_next_flush = true;
        }
        self.schedule_fault_end(duration, fault);
    }

    fn set_peer_budget(&self, id: HostId, bytes: u64) {
        if let Some(member) = self.hosts.get(&id).and_then(|host| host.member()) {
            member.store.set_peer_budget(bytes);
        }
    }

    fn degrade_disk(&mut self, id: HostId, duration: Duration, fault: &Fault) {
        let until = self.now + duration;
        let Some(disk) = self.hosts.get_mut(&id).map(|host| &mut host.disk) else { return };
        match fault {
            Fault::SlowDisk { factor, .. } => disk.slowdown = *factor,
            Fault::NoSpaceForPeers { .. } => self.set_peer_budget(id, 0),
            _ => disk.hangs_until = disk.hangs_until.max(until),
        }
        self.schedule_fault_end(duration, fault);
    }

    /// Somebody has looked: there is room, and a node whose store has stopped, or that ended by itself, is started again.
    pub(crate) fn fix_disk(&mut self, id: HostId) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.disk.fail_next_flush = false;
        host.disk.files.borrow_mut().is_full = false;
        if let Some(engine) = &host.disk.engine {
            engine.clear_apply_fault();
        }
        let is_stopped = host.member().is_some_and(|member| member.store.stop_reason().is_some());
        if is_stopped {
            self.crash(id, SurvivingWrites::Prefix(1_000), false);
        }
        self.schedule_restart(id, Duration::from_millis(500), false);
    }

    pub(crate) fn inject_bit_rot(
        &mut self,
        id: HostId,
        (record_permille, bit): (u16, u32),
        detected_after: Duration,
        fault: &Fault,
    ) {
        let Some((raw_key, key)) =
            self.hosts.get(&id).and_then(|host| host.disk.pick_record(record_permille))
        else {
            return;
        };
        self.corrupt_record(id, (&raw_key, bit), &key);
        self.schedule_fault_end(detected_after, fault);
    }

    /// The record of this key rots, wherever it stands.
    pub(crate) fn corrupt_key(&mut self, id: HostId, key: &Key) {
        self.corrupt_record(id, (&storage_key(key), 300), key);
    }

    fn corrupt_record(&mut self, id: HostId, (raw_key, bit): (&[u8], u32), key: &Key) {
        if self.has_corruption(id, Some(key)) {
            return;
        }
        self.trace.log(self.now, || format!("{id} the record of {key} rots"));
        self.record_entry_loss(id, key);
        if let Some(host) = self.hosts.get_mut(&id) {
            host.disk.flip_bit(raw_key, bit);
        }
        self.check_acknowledged();
    }

    /// The search for damage reads everything.
    pub(crate) fn scrub(&mut self, id: HostId) {
        let Some(member) = self.hosts.get(&id).and_then(|host| host.member()) else { return };
        // What it finds stops the store, and that is looked at where stores stop.
        let _ = member.store.scrub(None, u64::MAX);
    }

    pub(crate) fn lose_disk(&mut self, id: HostId, downtime: Duration, damage: impl FnOnce(&mut Disk)) {
        self.crash(id, SurvivingWrites::Nothing, true);
        self.record_disk_loss(id);
        if let Some(host) = self.hosts.get_mut(&id) {
            damage(&mut host.disk);
            // What it holds now is from before it left, and counts.
            host.handed_off &= host.stored_meta().is_some_and(|meta| meta.has_left());
        }
        // A process that ended after a failed flush had left it in the disk's cache.
        self.record_unflushed_loss(id);
        self.check_acknowledged();
        self.schedule_restart(id, downtime, false);
    }
}

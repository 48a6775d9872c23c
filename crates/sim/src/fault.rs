//! What can go wrong on purpose: machines, disks, clocks, the network.

use std::fmt;
use std::time::Duration;

use gossip::bootstrap::WireVersions;
use gossip::core::{Event, ReplyId};
use gossip::wire::WIRE_VERSION;
use model::Key;

use crate::disk::{Disk, Kept, place};
use crate::host::{Death, HostId};
use crate::network::LinkId;
use crate::thin::ThinLink;
use crate::world::{Due, World};

/// A fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A process is killed, or its machine loses power, and starts again later.
    Crash {
        /// Where.
        host: HostId,
        /// What the disk keeps of what was not flushed.
        kept: Kept,
        /// Whether the machine goes, too: then nobody is told that connections ended.
        power: bool,
        /// How long it is off.
        off: Duration,
        /// Whether it comes back at another address.
        moves: bool,
    },
    /// A process is killed in the middle of what it does: its record may be on the disk, and what was to follow not done.
    Die {
        /// Where.
        host: HostId,
        /// How many things it does before that.
        after: u16,
        /// What the disk keeps of what was not flushed.
        kept: Kept,
        /// How long it is off.
        off: Duration,
    },
    /// A process is asked to stop, and started again later.
    Restart {
        /// Where.
        host: HostId,
        /// How long it is off.
        off: Duration,
        /// Whether it comes back at another address.
        moves: bool,
    },
    /// Everything on a disk is gone; the node comes back under its name.
    Wipe {
        /// Where.
        host: HostId,
        /// How long it is off.
        off: Duration,
    },
    /// The engine's folder is gone, the member's record is still there.
    LoseEngine {
        /// Where.
        host: HostId,
        /// How long it is off.
        off: Duration,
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
        off: Duration,
    },
    /// A process does nothing for a while and then goes on.
    Pause {
        /// Where.
        host: HostId,
        /// For how long.
        time: Duration,
    },
    /// Nothing passes between two groups, or only in one direction.
    Cut {
        /// One group; the other is everyone else.
        group: Vec<HostId>,
        /// Whether only what the group sends is lost.
        one_way: bool,
        /// For how long.
        time: Duration,
    },
    /// Nothing passes between two machines.
    CutPair {
        /// One.
        one: HostId,
        /// The other.
        other: HostId,
        /// For how long.
        time: Duration,
    },
    /// Everything between two machines takes longer.
    Slow {
        /// One.
        one: HostId,
        /// The other.
        other: HostId,
        /// How many times.
        times: u32,
        /// For how long.
        time: Duration,
    },
    /// The link between two machines has little bandwidth. Frames queue up, and datagrams wait behind them or are dropped.
    Thin {
        /// One.
        one: HostId,
        /// The other.
        other: HostId,
        /// The properties of the link.
        link: ThinLink,
        /// For how long.
        time: Duration,
    },
    /// Connections between two machines stall at the first long frame, as with a wrong MTU. Datagrams and handshakes pass.
    Stall {
        /// One.
        one: HostId,
        /// The other.
        other: HostId,
        /// The longest frame that passes.
        passes: usize,
        /// For how long.
        time: Duration,
    },
    /// No sync returns. The process stops at its next write of the member record.
    HungDisk {
        /// Where.
        host: HostId,
        /// For how long.
        time: Duration,
    },
    /// The disk is so full that the running process takes only deletes from other members.
    NoSpaceForPeers {
        /// Where.
        host: HostId,
        /// For how long.
        time: Duration,
    },
    /// Datagrams are lost and doubled, everywhere.
    Lossy {
        /// Lost, in thousandths.
        lost: u32,
        /// Doubled, in thousandths.
        doubled: u32,
        /// For how long.
        time: Duration,
    },
    /// Datagrams are lost where connections stand. Goes on after all other faults have ended.
    Mute {
        /// Whose.
        hosts: Vec<HostId>,
        /// Whether those that they send are.
        sent: bool,
        /// Whether those that are for them are.
        received: bool,
        /// For how long.
        time: Duration,
    },
    /// All connections between two machines break, perhaps in the middle of a frame.
    Break {
        /// One.
        one: HostId,
        /// The other.
        other: HostId,
    },
    /// A bit of a record changes on the disk. Somebody reads it sooner or later, or the search for damage does.
    Rot {
        /// Where.
        host: HostId,
        /// Which record, in thousandths of all, in token order.
        record: u16,
        /// Which of its bits.
        bit: u32,
        /// When the search comes to it.
        found: Duration,
    },
    /// A process is asked to stop, and another version of the program is started.
    Upgrade {
        /// Where.
        host: HostId,
        /// How long it is off.
        off: Duration,
        /// The oldest wire version that it speaks.
        oldest: u8,
        /// The newest.
        newest: u8,
    },
    /// The next flush fails: the store stops until the node is started again.
    FlushFails {
        /// Where.
        host: HostId,
        /// When somebody starts it again.
        off: Duration,
    },
    /// Nothing more can be written.
    DiskFull {
        /// Where.
        host: HostId,
        /// Until there is room again, and somebody starts the node again.
        time: Duration,
    },
    /// Flushes take longer, and a process does nothing else while it puts its record on the disk.
    SlowDisk {
        /// Where.
        host: HostId,
        /// How many times.
        times: u32,
        /// For how long.
        time: Duration,
    },
    /// A machine's clock is set.
    Jump {
        /// Where.
        host: HostId,
        /// By so many milliseconds.
        by_ms: i64,
    },
    /// A machine's clock gains or loses from now on.
    Drift {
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
        self.count.faults += 1;
        self.trace.number(self.now, HostId(0), "fault", self.count.faults);
        self.trace.say(self.now, || format!("FAULT {fault}"));
        match fault {
            Fault::Crash { host, kept, power, off, moves } => {
                self.crash(*host, *kept, *power);
                self.back_later(*host, *off, *moves);
            }
            Fault::Die { host, after, kept, off } => {
                if let Some(host) = self.hosts.get_mut(host) {
                    host.dies = Some(Death { after: *after, kept: *kept, off: *off });
                }
            }
            Fault::Restart { host, off, moves } => {
                self.stop(*host);
                self.back_later(*host, *off, *moves);
            }
            Fault::Wipe { host, off } => self.lose_disk(*host, *off, |disk| disk.wipe()),
            Fault::LoseEngine { host, off } => self.lose_disk(*host, *off, |disk| disk.engine = None),
            Fault::BackUp { host } => {
                if let Some(host) = self.hosts.get_mut(host) {
                    host.disk.back_up();
                }
            }
            Fault::Restore { host, off } => {
                self.lose_disk(*host, *off, |disk| disk.restore());
                self.forget_times(*host);
            }
            Fault::Rot { host, record, bit, found } => self.rot(*host, (*record, *bit), *found, fault),
            Fault::Upgrade { host, off, oldest, newest } => {
                self.stop(*host);
                if let Some(host) = self.hosts.get_mut(host) {
                    host.speaks = WireVersions { oldest: *oldest, newest: *newest };
                }
                self.back_later(*host, *off, false);
            }
            Fault::Pause { host, time } => {
                let until = self.now + *time;
                if let Some(host) = self.hosts.get_mut(host) {
                    host.paused_until = host.paused_until.max(until);
                }
            }
            Fault::FlushFails { host, off } => self.disk_fault(*host, *off, fault),
            Fault::DiskFull { host, time } => self.disk_fault(*host, *time, fault),
            Fault::SlowDisk { host, time, .. }
            | Fault::HungDisk { host, time }
            | Fault::NoSpaceForPeers { host, time } => self.degrade_disk(*host, *time, fault),
            Fault::Jump { host, by_ms } => {
                if let Some(host) = self.hosts.get_mut(host) {
                    host.wall.jump(*by_ms);
                }
            }
            Fault::Drift { host, ppm } => {
                let now = self.now;
                if let Some(host) = self.hosts.get_mut(host) {
                    host.wall.drift(now, *ppm);
                }
            }
            Fault::Join { host } => self.start(*host),
            Fault::Leave { host, force } => self.operator(*host, *host, *force),
            Fault::Evict { host, target, force } => self.operator(*host, *target, *force),
            _ => self.network_fault(fault),
        }
    }

    /// Where no member runs there is nobody to ask.
    fn operator(&mut self, id: HostId, target: HostId, force: bool) {
        let node = |id: HostId| self.hosts.get(&id)?.record().map(|record| record.node);
        let running = self.hosts.get(&id).is_some_and(|host| host.member().is_some());
        let (Some(own), Some(other), true) = (node(id), node(target), running) else { return };
        if force {
            self.ledger.forced.insert((own, other));
        }
        let reply = ReplyId(0);
        self.tell(
            id,
            if id == target {
                Event::LeaveRequest { reply, force }
            } else {
                Event::EvictRequest { reply, target: other, force }
            },
        );
    }

    fn network_fault(&mut self, fault: &Fault) {
        match fault {
            Fault::Cut { time, .. } | Fault::CutPair { time, .. } => {
                self.ways(fault).into_iter().for_each(|(from, to)| self.net.block(from, to));
                self.ends_after(*time, fault);
            }
            Fault::Slow { one, other, times, time } => {
                self.net.set_slow(*one, *other, *times);
                self.ends_after(*time, fault);
            }
            Fault::Thin { one, other, link, time } => {
                self.net.thin.extend([((*one, *other), *link), ((*other, *one), *link)]);
                self.ends_after(*time, fault);
            }
            Fault::Stall { one, other, passes, time } => {
                self.net.stalls.extend([((*one, *other), *passes), ((*other, *one), *passes)]);
                self.ends_after(*time, fault);
            }
            Fault::Lossy { lost, doubled, time } => {
                (self.net.config.lost_permille, self.net.config.doubled_permille) = (*lost, *doubled);
                self.ends_after(*time, fault);
            }
            Fault::Mute { time, .. } => {
                self.mute(fault, true);
                self.ends_after(*time, fault);
            }
            Fault::Break { one, other } => {
                let between =
                    |from: HostId, to: HostId| (from, to) == (*one, *other) || (to, from) == (*one, *other);
                let links = self.links.iter().filter(|(_, link)| between(link.from, link.to));
                let links: Vec<LinkId> = links.map(|(id, _)| *id).collect();
                links.into_iter().for_each(|link| self.break_link(link, None, false));
            }
            _ => {}
        }
    }

    fn mute(&mut self, fault: &Fault, on: bool) {
        if let Fault::Mute { hosts, sent, received, .. } = fault {
            hosts.iter().for_each(|host| self.net.mute(*host, (*sent, *received), on));
        }
    }

    /// What a cut blocks.
    fn ways(&self, fault: &Fault) -> Vec<(HostId, HostId)> {
        match fault {
            Fault::Cut { group, one_way, .. } => {
                let others = self.hosts.keys().filter(|id| !group.contains(id));
                let out = others.flat_map(|other| group.iter().map(|own| (*own, *other)));
                let out: Vec<_> = out.collect();
                let back =
                    out.iter().filter(|_| !one_way).map(|(own, other)| (*other, *own)).collect::<Vec<_>>();
                out.into_iter().chain(back).collect()
            }
            Fault::CutPair { one, other, .. } => vec![(*one, *other), (*other, *one)],
            _ => Vec::new(),
        }
    }

    pub(crate) fn ends_after(&mut self, time: Duration, fault: &Fault) {
        self.event_queue.push(self.now + time, Due::FaultEnds(fault.clone()));
    }

    /// A fault that lasts is over.
    pub(crate) fn end_fault(&mut self, fault: &Fault) {
        self.trace.say(self.now, || format!("fault ends: {fault}"));
        match fault {
            Fault::Cut { .. } | Fault::CutPair { .. } => {
                self.ways(fault).into_iter().for_each(|(from, to)| self.net.unblock(from, to));
                self.links_go_on();
            }
            Fault::Slow { one, other, .. } => self.end_slowness(*one, *other),
            Fault::Thin { one, other, .. } => {
                self.widen_links(|way| way == (*one, *other) || way == (*other, *one))
            }
            Fault::Stall { one, other, .. } => {
                self.net.stalls.retain(|way, _| *way != (*one, *other) && *way != (*other, *one));
                self.links_go_on();
            }
            Fault::Mute { .. } => self.mute(fault, false),
            Fault::Lossy { .. } => (self.net.config.lost_permille, self.net.config.doubled_permille) = (0, 0),
            Fault::SlowDisk { host, .. } => {
                if let Some(host) = self.hosts.get_mut(host) {
                    host.disk.slow = 1;
                }
            }
            Fault::FlushFails { host, .. } | Fault::DiskFull { host, .. } => self.disk_is_well(*host),
            Fault::NoSpaceForPeers { host, .. } => self.set_peer_budget(*host, u64::MAX),
            Fault::Rot { host, .. } => self.scrub(*host),
            _ => {}
        }
    }

    pub(crate) fn back_later(&mut self, id: HostId, off: Duration, moves: bool) {
        if moves {
            self.move_host(id);
        }
        self.event_queue.push(self.now + off, Due::Start { host: id });
    }

    /// A rolling change of version comes to its end.
    fn last_version(&mut self, id: HostId) {
        let newest = self.hosts.values().map(|host| host.speaks.newest).max().unwrap_or(WIRE_VERSION);
        let last = WireVersions { oldest: newest.saturating_sub(1).max(WIRE_VERSION), newest };
        let Some(host) = self.hosts.get_mut(&id).filter(|host| host.speaks != last) else { return };
        host.speaks = last;
        self.stop(id);
        self.back_later(id, Duration::from_millis(500), false);
    }

    /// Nothing goes wrong any more: networks and disks are well, everyone is switched on. Clocks stay as they are: skew
    /// stops nobody.
    pub(crate) fn end_all_faults(&mut self) {
        self.trace.say(self.now, || "no more faults".to_owned());
        self.end_all_slowness();
        self.widen_links(|_| true);
        self.net.heal();
        self.links_go_on();
        for id in self.hosts.keys().copied().collect::<Vec<_>>() {
            if let Some(host) = self.hosts.get_mut(&id) {
                (host.disk.slow, host.disk.hangs_until) = (1, Duration::ZERO);
                host.paused_until = Duration::ZERO;
                host.dies = None;
            }
            self.disk_is_well(id);
            self.scrub(id);
            self.last_version(id);
        }
    }
}

// What goes wrong with disks: full, failing, lost, put back, or not what was written.

impl World {
    pub(crate) fn disk_fault(&mut self, id: HostId, time: Duration, fault: &Fault) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if matches!(fault, Fault::DiskFull { .. }) {
            host.disk.small.borrow_mut().full = true;
            if let Some(engine) = &host.disk.engine {
                engine.fail_next_apply(0);
            }
        } else {
            host.disk.flush_fails = true;
        }
        self.ends_after(time, fault);
    }

    fn set_peer_budget(&self, id: HostId, bytes: u64) {
        if let Some(member) = self.hosts.get(&id).and_then(|host| host.member()) {
            member.store.set_peer_budget(bytes);
        }
    }

    fn degrade_disk(&mut self, id: HostId, time: Duration, fault: &Fault) {
        let until = self.now + time;
        let Some(disk) = self.hosts.get_mut(&id).map(|host| &mut host.disk) else { return };
        match fault {
            Fault::SlowDisk { times, .. } => disk.slow = *times,
            Fault::NoSpaceForPeers { .. } => self.set_peer_budget(id, 0),
            _ => disk.hangs_until = disk.hangs_until.max(until),
        }
        self.ends_after(time, fault);
    }

    /// Somebody has looked: there is room, and a node whose store has stopped, or that ended by itself, is started again.
    pub(crate) fn disk_is_well(&mut self, id: HostId) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.disk.flush_fails = false;
        host.disk.small.borrow_mut().full = false;
        if let Some(engine) = &host.disk.engine {
            engine.clear_apply_fault();
        }
        let stopped = host.member().is_some_and(|member| member.store.stop_reason().is_some());
        if stopped {
            self.crash(id, Kept::Prefix(1_000), false);
        }
        self.back_later(id, Duration::from_millis(500), false);
    }

    pub(crate) fn rot(&mut self, id: HostId, (record, bit): (u16, u32), found: Duration, fault: &Fault) {
        let Some((at, key)) = self.hosts.get(&id).and_then(|host| host.disk.record(record)) else { return };
        self.rot_record(id, (&at, bit), &key);
        self.ends_after(found, fault);
    }

    /// The record of this key rots, wherever it stands.
    pub(crate) fn rot_key(&mut self, id: HostId, key: &Key) {
        self.rot_record(id, (&place(key), 300), key);
    }

    fn rot_record(&mut self, id: HostId, (at, bit): (&[u8], u32), key: &Key) {
        if self.is_rotten(id, Some(key)) {
            return;
        }
        self.trace.say(self.now, || format!("{id} the record of {key} rots"));
        self.note_record_lost(id, key);
        if let Some(host) = self.hosts.get_mut(&id) {
            host.disk.rot(at, bit);
        }
        self.check_acknowledged();
    }

    /// The search for damage reads everything.
    pub(crate) fn scrub(&mut self, id: HostId) {
        let Some(member) = self.hosts.get(&id).and_then(|host| host.member()) else { return };
        // What it finds stops the store, and that is looked at where stores stop.
        let _ = member.store.scrub(None, u64::MAX);
    }

    pub(crate) fn lose_disk(&mut self, id: HostId, off: Duration, lose: impl FnOnce(&mut Disk)) {
        self.crash(id, Kept::Nothing, true);
        self.note_disk_lost(id);
        if let Some(host) = self.hosts.get_mut(&id) {
            lose(&mut host.disk);
            // What it holds now is from before it left, and counts.
            host.handed_over &= host.record().is_some_and(|record| record.has_left());
        }
        // A process that ended after a failed flush had left it in the disk's cache.
        self.note_unflushed_lost(id);
        self.check_acknowledged();
        self.back_later(id, off, false);
    }
}

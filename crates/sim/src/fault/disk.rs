//! Injects disk faults: failures, slowness, corrupted records and lost disks. A *record* is the encoding of
//! one entry on disk.

use std::time::Duration;

use model::Key;

use super::Fault;
use crate::disk::{Disk, SurvivingWrites, storage_key};
use crate::host::HostId;
use crate::world::World;

impl World {
    /// Injects a `Fault::DiskFull` or a `Fault::FlushFailure`, and schedules its end after `duration`.
    pub(crate) fn inject_disk_failure(&mut self, id: HostId, duration: Duration, fault: &Fault) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if matches!(fault, Fault::DiskFull { .. }) {
            host.disk.files.borrow_mut().is_full = true;
            if let Some(engine) = &host.disk.engine {
                engine.fail_next_apply(/* applied_writes */ 0);
            }
        } else {
            host.disk.fail_next_flush = true;
        }
        self.schedule_fault_end(duration, fault);
    }

    /// Lets the host's store accept at most `bytes` more bytes of values from other members.
    pub(super) fn set_peer_budget(&self, id: HostId, bytes: u64) {
        if let Some(member) = self.hosts.get(&id).and_then(|host| host.member()) {
            member.store.set_peer_budget(bytes);
        }
    }

    /// Injects a `Fault::SlowDisk`, `Fault::NoSpaceForPeers` or `Fault::HungDisk`, and schedules its end
    /// after `duration`.
    pub(super) fn degrade_disk(&mut self, id: HostId, duration: Duration, fault: &Fault) {
        let until = self.now + duration;
        let Some(disk) = self.hosts.get_mut(&id).map(|host| &mut host.disk) else { return };
        match fault {
            Fault::SlowDisk { factor, .. } => disk.slowdown = *factor,
            Fault::NoSpaceForPeers { .. } => self.set_peer_budget(id, 0),
            _ => disk.hangs_until = disk.hangs_until.max(until),
        }
        self.schedule_fault_end(duration, fault);
    }

    /// Acts as an operator: repairs the disk, and then restarts the node if its store has stopped or its
    /// process has exited.
    pub(crate) fn fix_disk_and_restart(&mut self, id: HostId) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.disk.fail_next_flush = false;
        host.disk.files.borrow_mut().is_full = false;
        if let Some(engine) = &host.disk.engine {
            engine.clear_apply_fault();
        }
        let is_stopped = host.member().is_some_and(|member| member.store.stop_reason().is_some());
        if is_stopped {
            // `Prefix` is in thousandths, so all unflushed writes survive.
            self.crash(id, SurvivingWrites::Prefix(1_000), /* power_loss */ false);
        }
        self.schedule_restart(id, Duration::from_millis(500), /* new_address */ false);
    }

    /// Flips one bit in a stored record. `record_permille` selects the record by its position among all
    /// records, in thousandths. The fault ends after `detected_after`, with a scrub of the store.
    pub(crate) fn inject_bit_rot(
        &mut self,
        id: HostId,
        record_permille: u16,
        bit: u32,
        detected_after: Duration,
        fault: &Fault,
    ) {
        let Some((raw_key, key)) =
            self.hosts.get(&id).and_then(|host| host.disk.pick_record(record_permille))
        else {
            return;
        };
        self.corrupt_record(id, &raw_key, bit, &key);
        self.schedule_fault_end(detected_after, fault);
    }

    /// Flips an arbitrary bit in the record of `key`.
    pub(crate) fn corrupt_key(&mut self, id: HostId, key: &Key) {
        self.corrupt_record(id, &storage_key(key), /* bit */ 300, key);
    }

    fn corrupt_record(&mut self, id: HostId, raw_key: &[u8], bit: u32, key: &Key) {
        if self.has_undetected_corruption(id, Some(key)) {
            return;
        }
        self.trace.log(self.now, || format!("the record of {key} is corrupted on {id}"));
        // Tell the invariant checks that writes with no other copy are now lost.
        self.record_entry_loss(id, key);
        if let Some(host) = self.hosts.get_mut(&id) {
            host.disk.flip_bit(raw_key, bit);
        }
        self.check_acknowledged_writes_survive();
    }

    /// Verifies every record in the host's store, to detect corruption.
    pub(crate) fn scrub(&mut self, id: HostId) {
        let Some(member) = self.hosts.get(&id).and_then(|host| host.member()) else { return };
        // The result is not needed: a corrupted record stops the store, which `recover_damaged_stores` then
        // reopens.
        let _ = member.store.scrub(None, u64::MAX);
    }

    /// Cuts the host's power, applies `damage` to its disk, and schedules a restart.
    pub(crate) fn crash_and_damage_disk(
        &mut self,
        id: HostId,
        downtime: Duration,
        damage: impl FnOnce(&mut Disk),
    ) {
        self.crash(id, SurvivingWrites::Nothing, /* power_loss */ true);
        self.record_disk_loss(id);
        if let Some(host) = self.hosts.get_mut(&id) {
            damage(&mut host.disk);
            // The invariant checks ignore the disk of a node that has left and handed over its data. If
            // `damage` restored a backup from before the leave, the checks must count that disk again.
            host.has_handed_over &= host.stored_meta().is_some_and(|meta| meta.has_left());
        }
        // A process that exited after a failed flush may have left unflushed writes in the disk's cache, and
        // these are now lost.
        self.record_loss_of_unflushed_writes(id);
        self.check_acknowledged_writes_survive();
        self.schedule_restart(id, downtime, /* new_address */ false);
    }
}

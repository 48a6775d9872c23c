//! Adds outages to a plan, and faults of the hints ([`storage::Hints`]) that members keep during them.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use storage::{Batch, CacheFile, Engine, HINT_BYTES_MAX, MemoryEngine, Space};

use crate::disk::{SurvivingWrites, list_storage_keys};
use crate::fault::Fault;
use crate::host::{Host, HostId, Member};
use crate::plan::{Plan, random_duration};
use crate::world::World;

/// What happens to the hints of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HintFault {
    /// The hints exceed their limit, as on a disk that is nearly full.
    Discard,
    /// The bit with this index, modulo the size of the file, flips.
    FlipBit(u32),
    /// The file keeps only this many thousandths of its bytes.
    Truncate(u16),
    /// The member's durable records are saved for [`HintFault::Replay`].
    Copy,
    /// The saved records become the newest hints of every peer, however often they were delivered or replaced since.
    Replay,
}

impl World {
    pub(crate) fn inject_hint_fault(&mut self, id: HostId, fault: HintFault) {
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&id) else { return };
        match fault {
            HintFault::Discard => host.member().into_iter().for_each(discard_hints),
            HintFault::FlipBit(bit) => change_hint_file(host, |bytes| flip_bit(bytes, bit)),
            HintFault::Truncate(permille) => {
                change_hint_file(host, |bytes| bytes.truncate(bytes.len() * usize::from(permille) / 1_000));
            }
            HintFault::Copy => copy_records(host),
            HintFault::Replay => {
                let now_ms = host.wall_clock.unix_ms(now);
                host.member().into_iter().for_each(|member| replay_records(member, now_ms));
            }
        }
    }
}

fn discard_hints(member: &Member) {
    member.store.set_hint_limit(0);
    member.store.set_hint_limit(HINT_BYTES_MAX);
}

fn flip_bit(bytes: &mut [u8], bit: u32) {
    let index = (bit as usize / 8) % bytes.len().max(1);
    if let Some(byte) = bytes.get_mut(index) {
        *byte ^= 1 << (bit % 8);
    }
}

/// A simulated member writes the file only when it stops.
fn change_hint_file(host: &Host, change: impl FnOnce(&mut Vec<u8>)) {
    let Some(files) = host.disk.engine.as_ref().and_then(|engine| engine.cache_files()) else { return };
    let contents = 0..files.size(CacheFile::Hints).unwrap_or(0);
    if let Ok(mut bytes) = files.read(CacheFile::Hints, &[contents]) {
        change(&mut bytes);
        let _ = files.write(CacheFile::Hints, 0, &bytes);
    }
}

fn copy_records(host: &mut Host) {
    let Some(engine) = host.member().map(|member| member.engine.durable_copy()) else { return };
    let records = intact_records(&engine, &host.disk.corrupted_keys_in(&engine));
    if let Some(member) = host.member_mut() {
        member.earlier_records = records;
    }
}

fn intact_records(engine: &MemoryEngine, corrupted_keys: &[Box<[u8]>]) -> Batch {
    let mut records = Batch::new();
    for raw_key in list_storage_keys(engine).unwrap_or_default() {
        if let Some(record) = engine.durable_value(Space::Entries, &raw_key)
            && !corrupted_keys.contains(&raw_key)
        {
            records.put(Space::Entries, raw_key, record);
        }
    }
    records
}

fn replay_records(member: &Member, now_ms: u64) {
    let hints = member.store.hints();
    let peers = member.core.meta().membership.members().filter(|peer| *peer != member.node);
    peers.for_each(|peer| hints.start_recording(peer, now_ms));
    hints.record(&member.earlier_records);
}

pub(crate) fn add_hint_faults(plan: &mut Plan, rng: &mut StdRng) {
    plan.config.core.sessions.hints_min = 1;
    let hosts: Vec<HostId> = plan.hosts.iter().map(|(host, ..)| *host).collect();
    for _ in 0..rng.random_range(1..=4) {
        let Some([absent, keeper]) = hosts.sample_array(rng) else { return };
        let start = plan.end.mul_f64(rng.random_range(0.1..0.95));
        let duration = random_duration(rng, 2_000, 15_000);
        plan.faults.push((start, random_outage(absent, duration, rng)));
        let during_outage = start + duration.mul_f64(rng.random_range(0.3..1.0));
        let fault_of = |fault| Fault::Hints { host: keeper, fault };
        match rng.random_range(0..8) {
            0 => {}
            1 => plan.faults.push((during_outage, fault_of(HintFault::Discard))),
            2..4 => plan.faults.extend(restart_with_file_fault(keeper, during_outage, rng)),
            _ => {
                let earlier = start.mul_f64(rng.random_range(0.1..0.6));
                plan.faults.push((earlier, fault_of(HintFault::Copy)));
                plan.faults.push((during_outage, fault_of(HintFault::Replay)));
            }
        }
    }
    plan.faults.retain(|(at, fault)| *at < plan.end || !matches!(fault, Fault::Restart { .. }));
    plan.faults.sort_by_key(|(at, _)| *at);
}

fn random_outage(host: HostId, duration: Duration, rng: &mut StdRng) -> Fault {
    match rng.random_range(0..3) {
        0 => Fault::Restart { host, downtime: duration, new_address: false },
        1 => Fault::Partition { group: vec![host], one_way: false, duration },
        _ => Fault::Crash {
            host,
            surviving: SurvivingWrites::Torn(rng.random()),
            power_loss: rng.random(),
            downtime: duration,
            new_address: false,
        },
    }
}

/// Restarts a host, so that its hints are in the file. The file may be damaged before or after the start reads it.
fn restart_with_file_fault(host: HostId, at: Duration, rng: &mut StdRng) -> Vec<(Duration, Fault)> {
    let downtime = Duration::from_millis(100);
    let mut faults = vec![(at, Fault::Restart { host, downtime, new_address: false })];
    let fault = match rng.random_range(0..3) {
        0 => return faults,
        1 => HintFault::FlipBit(rng.random()),
        _ => HintFault::Truncate(rng.random_range(0..1_000)),
    };
    faults.push((at + downtime.mul_f64(rng.random_range(0.1..2.0)), Fault::Hints { host, fault }));
    faults
}

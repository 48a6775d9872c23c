//! Tests that demonstrate the known limitations listed in `docs/internals/forgetting.md`.
//!
//! The *watermark* is the time up to which every member has every write. These tests show cases in which the
//! watermark advances past a write that some members lack. `h(n)` is host n, and `put_acked(host, n, ..)`
//! writes key n. `last_write_time(host, n)` is the timestamp of key n on that host, or zero if the host lacks
//! the key.

use std::time::Duration;

use gossip::core::ServingState;
use model::Hlc;

use super::{h, secs};
use crate::checks::Violation;
use crate::client::{OpResult, key};
use crate::fault::Fault;
use crate::world::{SimConfig, World};

impl World {
    /// Restores hosts 1 and 2 from backups taken before host 3 joined, while host 3 is suspended for `pause`.
    /// Returns the timestamp of a write that only host 3 still has.
    pub(super) fn restore_two_hosts_from_old_backups(&mut self, pause: Duration) -> Result<Hlc, Violation> {
        self.start_cluster(2)?;
        self.run_for(secs(12))?;
        self.inject(&Fault::BackUp { host: h(1) });
        self.inject(&Fault::BackUp { host: h(2) });
        self.add_and_start_host(h(3), "n3", &[h(1)]);
        self.wait_until_serving(&[h(3)])?;
        self.put_acked(h(3), 1, "forgotten by two", None)?;
        let write_time = self.last_write_time(h(3), 1);
        self.run_for(secs(2))?;
        self.inject(&Fault::Pause { host: h(3), duration: pause });
        for host in [h(1), h(2)] {
            self.inject(&Fault::Restore { host, downtime: Duration::from_millis(100) });
        }
        Ok(write_time)
    }
}

/// Members that were restored from backups wait one minute to hear from members that joined after the backup.
/// Then they assume that they are the whole cluster.
#[test]
fn restored_members_remove_newer_member_after_one_minute_of_silence() {
    let mut world = World::new(&SimConfig { seed: 1, ..SimConfig::default() });
    let write_time = world.restore_two_hosts_from_old_backups(secs(150)).unwrap();
    world.run_for(secs(140)).unwrap();
    // The watermark should have advanced without host 3.
    assert!(world.current_watermark(h(1)) >= write_time, "the watermark still waits for host 3");
    world.run_for(secs(60)).unwrap();
    // Hosts 1 and 2 do not know host 3, although their watermark has passed the time at which it joined. They
    // therefore treat it as removed. Before the restore, host 3 had verified that it was in sync with them.
    // Host 3 therefore wrongly assumes that they still have its write, which remains only in its store.
    let third_member = world.hosts.get(&h(3)).and_then(|host| host.member()).unwrap();
    assert_eq!(
        third_member.status.as_ref().map(|status| status.serving.clone()),
        Some(ServingState::Removed)
    );
    assert_eq!(
        (world.last_write_time(h(3), 1), world.last_write_time(h(1), 1)),
        (write_time, Hlc::ZERO),
        "only host 3 should have the write"
    );
}

/// The restored node's clock is slow, so its new write gets a timestamp below the other members' watermark.
/// Those members then assume that they have already seen the write and that it was overwritten.
#[test]
fn restored_node_with_slow_clock_loses_new_writes() {
    let mut world = World::new(&SimConfig { seed: 1, ..SimConfig::default() });
    world.start_cluster(3).unwrap();
    world.run_for(secs(20)).unwrap();
    world.inject(&Fault::BackUp { host: h(3) });
    world.put_acked(h(1), 2, "moves the watermark", None).unwrap();
    world.run_for(secs(40)).unwrap();
    world.inject(&Fault::Partition { group: vec![h(3)], one_way: false, duration: secs(20) });
    world.inject(&Fault::ClockJump { host: h(3), delta_ms: -3_600_000 });
    world.inject(&Fault::Restore { host: h(3), downtime: Duration::from_millis(100) });
    world.run_for(secs(5)).unwrap();
    assert!(matches!(world.put(h(3), &key(1), "too late".into(), None), OpResult::Written(Some(_))));
    world.run_for(secs(40)).unwrap();
    assert_eq!((world.stats().lost_writes, world.last_write_time(h(1), 1)), (1, Hlc::ZERO));
    world.check_all().unwrap();
}

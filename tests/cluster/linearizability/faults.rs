//! Injects faults into three members, and waits until enough requests have succeeded during and after each.

use std::thread::sleep;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::clients::Recorder;
use super::history::Operation;
use super::volatile_disk::VolatileDisk;
use crate::support::{Cluster, WAIT_TIMEOUT, send_signal, wait_until};

pub const MEMBERS: [usize; 3] = [0, 1, 2];

/// Each member that can reach a majority must complete this many writes, and as many reads, in each phase of a fault.
const SUCCESSES_MIN: usize = 5;

#[derive(Debug, Clone, Copy)]
pub enum Fault {
    /// A member is killed, and later restarted.
    Kill,
    /// A member is paused with SIGSTOP.
    Pause,
    /// A member is cut off from the others, but not from its clients.
    Partition,
    /// A member is cut off, and another loses its power. The two must then form the majority, without the third.
    PowerCutInMajority,
    /// All members lose their power at once.
    PowerCut,
    /// One or two members are paused for moments, again and again.
    Stutter,
    /// A member loses its disk, and rejoins under its name. Both others must answer until the watermark has passed its
    /// replacement, so only `PowerCut` and `Stutter` may follow.
    Wipe,
}

pub struct FaultyCluster {
    pub cluster: Cluster,
    /// It is empty if the test cannot mount disks. A power cut then only kills the members.
    disks: Vec<VolatileDisk>,
}

impl FaultyCluster {
    pub fn start() -> Self {
        let disks =
            MEMBERS.iter().map(|_| VolatileDisk::create()).collect::<Option<Vec<_>>>().unwrap_or_default();
        if disks.is_empty() {
            println!("no disk can be mounted, so the power cuts keep the page cache");
        }
        let mut cluster =
            Cluster::new_for_faults(MEMBERS.len(), &["--allow-drills", "--repair-interval", "200ms"]);
        for (node, disk) in cluster.nodes.iter_mut().zip(&disks) {
            node.data_dir = disk.path().join("data");
        }
        cluster.start_all();
        Self { cluster, disks }
    }

    /// Injects a fault into random members, and ends it again.
    pub fn inject(&mut self, fault: Fault, recorder: &Recorder, rng: &mut StdRng) {
        let mut members = MEMBERS;
        members.shuffle(rng);
        let [victim, second, third] = members;
        println!("--- {fault:?} of n{} at tick {}", victim + 1, recorder.tick());
        match fault {
            Fault::Kill => {
                self.cluster.nodes[victim].kill9();
                wait_for_successes(recorder, &[second, third]);
                self.cluster.nodes[victim].start();
            }
            Fault::Pause => {
                self.cluster.nodes[victim].pause();
                wait_for_successes(recorder, &[second, third]);
                self.cluster.nodes[victim].resume();
            }
            Fault::Partition => {
                self.cluster.api(victim).isolate("10m");
                wait_for_successes(recorder, &[second, third]);
                self.cluster.api(victim).isolate("1s");
            }
            Fault::PowerCutInMajority => {
                self.cluster.api(victim).isolate("10m");
                wait_for_successes(recorder, &[second, third]);
                // Only the disk of the second member can now tell the victim of the last writes.
                self.cut_power(&[second, third]);
                self.cluster.api(victim).isolate("1s");
                self.cluster.nodes[second].start();
                wait_for_successes(recorder, &[victim, second]);
                self.cluster.nodes[third].start();
            }
            Fault::PowerCut => {
                self.cut_power(&MEMBERS);
                self.cluster.nodes.iter_mut().for_each(|node| node.start());
            }
            Fault::Stutter => self.stutter(recorder, rng),
            Fault::Wipe => {
                self.cluster.nodes[victim].kill9();
                self.cluster.nodes[victim].wipe();
                self.cluster.nodes[victim].start();
            }
        }
        wait_for_successes(recorder, &MEMBERS);
    }

    fn cut_power(&mut self, members: &[usize]) {
        // No member may outlive the others for long enough to notice their end.
        for &member in members {
            send_signal(self.cluster.nodes[member].pid(), "KILL");
        }
        for &member in members {
            self.cluster.nodes[member].wait_exit();
        }
        for disk in members.iter().filter_map(|&member| self.disks.get(member)) {
            disk.cut_power();
        }
    }

    fn stutter(&self, recorder: &Recorder, rng: &mut StdRng) {
        let since = recorder.tick();
        wait_until("requests succeed between the pauses", WAIT_TIMEOUT, || {
            let mut members = MEMBERS;
            members.shuffle(rng);
            let paused = &members[..rng.random_range(1..=2)];
            paused.iter().for_each(|&member| self.cluster.nodes[member].pause());
            sleep(Duration::from_millis(rng.random_range(10..300)));
            paused.iter().for_each(|&member| self.cluster.nodes[member].resume());
            check_successes(recorder, &MEMBERS, since, 2 * SUCCESSES_MIN)
        });
    }
}

/// Waits until enough requests that start from now on have succeeded at each of `members`.
#[track_caller]
pub fn wait_for_successes(recorder: &Recorder, members: &[usize]) {
    let since = recorder.tick();
    wait_until(format!("requests succeed at the members {members:?}"), WAIT_TIMEOUT, || {
        check_successes(recorder, members, since, SUCCESSES_MIN)
    });
}

fn check_successes(
    recorder: &Recorder,
    members: &[usize],
    since: u64,
    count_min: usize,
) -> Result<(), String> {
    for &member in members {
        let writes = recorder.count(member, since, |operation| matches!(operation, Operation::Applied(..)));
        let reads = recorder.count(member, since, |operation| matches!(operation, Operation::Read(_)));
        if writes.min(reads) < count_min {
            return Err(format!("n{} has completed {writes} writes and {reads} reads", member + 1));
        }
    }
    Ok(())
}

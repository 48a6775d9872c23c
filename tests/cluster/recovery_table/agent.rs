//! Applies each fault to the agent of a bundle while a new revision is published. Its contract is that of a node: it keeps
//! its files, its log and its report give the cause, and it installs the revision by itself once the fault has ended.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use test_support::authority::TestAuthority;

use super::setup::{fill_disk, flip_bit};
use super::{ALL_FAULTS, Fault, Moment, check_all};
use crate::bundles::setup::{Agent, publish, wait_agent, wait_count};
use crate::support::{Cluster, LinkLimits, SmallDisk, start_proxy};

/// The limit on the peak memory for a revision of 8 MB that unpacks to over 100 MB.
const MEMORY_MIB_MAX: u64 = 64;

struct Setup {
    agent: Agent,
    cluster: Cluster,
    _disk: Option<SmallDisk>,
    link: Arc<LinkLimits>,
}

/// Returns the switch of the fault shim that causes this fault.
fn switch(fault: Fault) -> Option<&'static str> {
    Some(match fault {
        Fault::DiskHung => "HANG",
        Fault::DiskFailing => "FAIL",
        Fault::StoreFailing => "FAIL_STORE",
        Fault::DiskReadOnly => "READ_ONLY",
        Fault::DiskUnreadable => "FAIL_READ",
        Fault::ClockAhead => "CLOCK_AHEAD",
        _ => return None,
    })
}

impl Setup {
    fn new(fault: Fault, shim: &Path) -> Option<Self> {
        let needs_mount = matches!(fault, Fault::DiskFull | Fault::DiskNearlyFull);
        let disk = if needs_mount { Some(SmallDisk::with_size(4)?) } else { None };
        let mut cluster = Cluster::start(1, &["--followers-max=4"]);
        let (address, dir) = (cluster.ports.next_address(), cluster.temp_dir().display().to_string());
        let link = start_proxy(address, cluster.nodes[0].http, /* limits_responses */ true);
        cluster.add_relay(
            "relay",
            &[0],
            &["--http-cert", &format!("{dir}/cert"), "--http-key", &format!("{dir}/key")],
        );
        let url = if fault == Fault::CertificateRenewed {
            cluster.nodes[1].url()
        } else {
            format!("http://{address}")
        };
        let mut agent = Agent::new(cluster.temp_dir(), "subject", &url);
        if let Some(disk) = &disk {
            std::os::unix::fs::symlink(disk.path(), agent.path("web")).unwrap();
        }
        agent.variables.push(("LD_PRELOAD", shim.to_owned()));
        agent.variables.extend(switch(fault).map(|name| (name, cluster.temp_dir().join("switch"))));
        agent.flags.extend((fault == Fault::DiskHung).then(|| "--timeout=5s".into()));
        agent.flags.extend((fault == Fault::FlippedBit).then(|| "--verify-interval=1s".into()));
        let mut setup = Self { agent, cluster, _disk: disk, link };
        if fault == Fault::CertificateRenewed {
            setup.agent.flags.push(format!("--ca={dir}/trusted"));
            setup.set_fault(fault, true);
            setup.set_fault(fault, false);
        }
        Some(setup)
    }

    fn set_fault(&mut self, fault: Fault, is_active: bool) {
        let (dir, filler) = (self.cluster.temp_dir().to_owned(), self.agent.path("web/filler"));
        match (fault, is_active) {
            (Fault::DiskFull, true) => fill_disk(&filler, 0),
            (Fault::DiskNearlyFull, true) => fill_disk(&filler, 100_000),
            (Fault::DiskFull | Fault::DiskNearlyFull, false) => fs::remove_file(filler).unwrap(),
            (Fault::FlippedBit, true) => flip_bit(&self.agent.path("web/versions"), b"one\n"),
            (Fault::FlippedBit | Fault::MemoryLimit, _) => {}
            (Fault::LinkThin, _) => self.link.bytes_per_second.store(32_000 * usize::from(is_active), SeqCst),
            (Fault::LinkFlaky, _) => {
                self.link.break_after_bytes.store(70_000 * usize::from(is_active), SeqCst)
            }
            (Fault::LinkSilent, _) => self.link.is_silent.store(is_active, SeqCst),
            (Fault::CertificateRenewed, true) => {
                let (authority, relay) = (TestAuthority::new(), &mut self.cluster.nodes[1]);
                if relay.is_started() {
                    relay.stop();
                }
                let issued = authority.issue("127.0.0.1", 2100);
                for (name, contents) in
                    [("ca", authority.ca_pem()), ("cert", issued.cert), ("key", issued.key)]
                {
                    fs::write(dir.join(name), contents).unwrap();
                }
                relay.start();
            }
            (Fault::CertificateRenewed, false) => fs::rename(dir.join("ca"), dir.join("trusted")).unwrap(),
            (_, true) => fs::write(dir.join("switch"), "").unwrap(),
            (_, false) => fs::remove_file(dir.join("switch")).unwrap(),
        }
    }
}

fn check((fault, moment): (Fault, Moment), shim: &Path) {
    let Some(mut setup) = Setup::new(fault, shim) else {
        return println!("SKIPPED: cannot mount a small disk here");
    };
    let (member, version) =
        (setup.cluster.api(0), if fault == Fault::MemoryLimit { "huge" } else { "large" });
    publish(member, "one", &[]).expect_code(0);
    setup.agent.start();
    wait_count(member, "current", 1);
    if moment == Moment::AtStart {
        setup.agent.stop();
    }
    setup.set_fault(fault, true);
    if moment == Moment::AtStart {
        setup.agent.start();
    }
    if fault == Fault::FlippedBit {
        wait_agent(member, "current", "damaged");
        setup.agent.assert_files("one");
    }
    publish(member, version, &[]).expect_code(0);
    let cause = match fault {
        Fault::LinkThin | Fault::LinkFlaky | Fault::ClockAhead | Fault::FlippedBit | Fault::MemoryLimit => {
            None
        }
        Fault::LinkSilent => Some("blocked"),
        _ => fault.signs().0.last().copied(),
    };
    if let Some(cause) = cause {
        setup.agent.wait_log(cause);
        // These faults also keep the agent from reporting.
        if !matches!(fault, Fault::LinkSilent | Fault::CertificateRenewed) {
            wait_agent(member, "failed", cause);
        }
        setup.agent.assert_files("one");
        setup.set_fault(fault, false);
    }
    setup.agent.wait_loaded(version);
    wait_count(member, "current", 1);
    let peak_mib = super::setup::peak_memory_mib(setup.agent.process.as_ref().unwrap().0.id());
    println!("{fault:?} {moment:?}: the agent has recovered, with a peak of {peak_mib} MiB");
    assert!(peak_mib < MEMORY_MIB_MAX);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn agent_recovers_from_a_sample_of_the_faults() {
    use {Fault::*, Moment::*};
    check_all(vec![(DiskFull, WhileRunning), (DiskReadOnly, AtStart), (LinkFlaky, WhileRunning)], check);
}

#[test]
#[ignore = "takes minutes: .ci/run recovery runs it"]
fn agent_recovers_from_every_fault() {
    // Only the files of an engine can get a bad sector. `DiskUnreadable` covers the failed reads of an agent.
    let faults = ALL_FAULTS.into_iter().filter(|fault| *fault != Fault::BadSector);
    check_all(
        faults.flat_map(|fault| [(fault, Moment::WhileRunning), (fault, Moment::AtStart)]).collect(),
        check,
    );
}

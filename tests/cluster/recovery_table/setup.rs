//! Starts the nodes of one case, and turns its fault on and off.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use test_support::authority::TestAuthority;

use super::{Case, Fault, KEY_COUNT, Moment, Role, SCOPE, value};
use crate::support::{
    Cluster, FAST_REPAIR, LinkLimits, Node, SmallDisk, WAIT_TIMEOUT, forward_datagrams, mangrove,
    random_bytes, run, start_proxy,
};

const FOLLOWER_FLAGS: &[&str] = &["--follow-heartbeat=500ms"];
/// The defaults of a node with little memory.
const MEMORY_FLAGS: [&str; 3] =
    ["--cache-memory=8MiB", "--body-memory-max=72MiB", "--response-memory-max=32MiB"];

pub struct Setup {
    case: Case,
    /// A healthy member (index 0), the node that has the fault (index 1), and a leaf if that node is a relay.
    pub cluster: Cluster,
    /// A follower's upstream with HTTPS. It is not the member, because the test's client speaks only HTTP.
    https_relay: Option<Node>,
    disk: SmallDisk,
    link: Arc<LinkLimits>,
    shim: PathBuf,
    log_bytes_before_fault: usize,
}

impl Setup {
    /// Returns `None` if this user may not mount a disk.
    pub fn new(case @ Case(fault, role, engine, _): Case, shim: &Path) -> Option<Self> {
        let disk = SmallDisk::with_size(if fault == Fault::MemoryLimit { 2_000 } else { 200 })?;
        let mut cluster = Cluster::new_for_faults(1, &[FAST_REPAIR, &["--followers-max=4"]].concat());
        let scope: &[&str] = if role.is_scoped() { &["--follow-prefix", SCOPE] } else { &[] };
        let follower_flags = [FOLLOWER_FLAGS, scope].concat();
        match role {
            // By default, a member that cannot start soon exits, and its service manager starts it again.
            Role::Member => drop(cluster.add_node("subject", &[FAST_REPAIR, &["--start-wait=1h"]].concat())),
            Role::Relay | Role::ScopedRelay => drop(cluster.add_relay("subject", &[0], &follower_flags)),
            Role::Leaf | Role::ScopedLeaf => drop(cluster.add_follower("subject", &[0], &follower_flags)),
        }
        let subject = &mut cluster.nodes[1];
        subject.data_dir = disk.path().join("data");
        subject.flags.extend(MEMORY_FLAGS.into_iter().chain(["--engine", engine]).map(str::to_owned));
        let (link, shim) = (Arc::default(), shim.to_owned());
        let mut setup =
            Self { case, cluster, https_relay: None, disk, link, shim, log_bytes_before_fault: 0 };
        match fault {
            Fault::LinkThin | Fault::LinkFlaky | Fault::LinkSilent => setup.use_proxy(role),
            Fault::CertificateRenewed => setup.use_certificates(role),
            _ => {}
        }
        setup.cluster.nodes[0].start_and_wait();
        setup.https_relay.iter_mut().for_each(Node::start);
        setup.start_subject();
        setup.cluster.nodes[1].wait_ready();
        if matches!(role, Role::Relay | Role::ScopedRelay) {
            setup.cluster.add_follower("leaf", &[1], &follower_flags);
            setup.cluster.nodes[2].start_and_wait();
        }
        Some(setup)
    }

    /// Like `new`, but the subject is the only member, and index 0 is its follower.
    pub fn alone(case @ Case(_, _, engine, _): Case, shim: &Path, has_follower: bool) -> Option<Self> {
        let disk = SmallDisk::with_size(200)?;
        let flags = ["--followers-max=4", "--start-wait=1h", "--engine", engine];
        let mut cluster = Cluster::new(1, &[FAST_REPAIR, &MEMORY_FLAGS, &flags].concat());
        cluster.nodes[0].data_dir = disk.path().join("data");
        cluster.add_follower("follower", &[0], FOLLOWER_FLAGS);
        cluster.nodes.swap(0, 1);
        let (link, shim) = (Arc::default(), shim.to_owned());
        let mut setup =
            Self { case, cluster, https_relay: None, disk, link, shim, log_bytes_before_fault: 0 };
        setup.start_subject();
        setup.cluster.nodes[1].wait_ready();
        if has_follower {
            setup.cluster.nodes[0].start_and_wait();
        }
        Some(setup)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.temp_dir().join(name)
    }

    fn follow(&mut self, url: String) {
        let seed = self.cluster.nodes[0].url();
        *self.cluster.nodes[1].flags.iter_mut().find(|flag| **flag == seed).unwrap() = url;
    }

    /// Passes the traffic towards the subject through a proxy.
    fn use_proxy(&mut self, role: Role) {
        let address = self.cluster.ports.next_address();
        if role == Role::Member {
            let subject = &mut self.cluster.nodes[1];
            subject.flags.push(format!("--advertise={address}"));
            self.link = start_proxy(address, subject.gossip, /* limits_responses */ false);
            forward_datagrams(address, subject.gossip, Arc::clone(&self.link));
        } else {
            self.link = start_proxy(address, self.cluster.nodes[0].http, /* limits_responses */ true);
            self.follow(format!("http://{address}"));
        }
    }

    /// Issues certificates from a new authority, and adds that to the CA files of the same nodes.
    fn issue_certificates(&self, names: &[&str]) {
        let authority = TestAuthority::new();
        for name in names {
            let (issued, path) = (authority.issue("127.0.0.1", 2100), self.path(name));
            let trusted =
                [fs::read(path.with_extension("ca")).unwrap_or_default(), authority.ca_pem()].concat();
            for (extension, contents) in [("ca", trusted), ("cert", issued.cert), ("key", issued.key)] {
                fs::write(path.with_extension(extension), contents).unwrap();
            }
        }
    }

    fn use_certificates(&mut self, role: Role) {
        self.issue_certificates(&["peer", "subject"]);
        let dir = self.cluster.temp_dir().display().to_string();
        if role == Role::Member {
            run(mangrove().args(["secret", "new"]).arg(self.path("secret")), WAIT_TIMEOUT).expect_code(0);
            for (node, name) in self.cluster.nodes.iter_mut().zip(["peer", "subject"]) {
                node.flags
                    .extend(["ca", "cert", "key"].map(|part| format!("--tls-{part}={dir}/{name}.{part}")));
                node.flags.push(format!("--secret-file={dir}/secret"));
            }
        } else {
            let flags =
                ["--http-cert", &format!("{dir}/peer.cert"), "--http-key", &format!("{dir}/peer.key")];
            let index = self.cluster.add_relay("peer", &[0], &flags);
            self.follow(self.cluster.nodes[index].url());
            self.cluster.nodes[1].flags.push(format!("--follow-ca={dir}/subject.ca"));
            self.https_relay = self.cluster.nodes.pop();
        }
    }

    /// Restarts the subject's peer with a new certificate. Open connections would not notice it.
    fn renew_certificate(&mut self) {
        self.issue_certificates(&["peer"]);
        let peer = self.https_relay.as_mut().unwrap_or(&mut self.cluster.nodes[0]);
        peer.stop();
        peer.start();
        self.cluster.nodes[0].wait_ready();
    }

    /// Starts the node that has the fault.
    pub fn start_subject(&mut self) {
        let mut command = self.cluster.nodes[1].command();
        self.add_shim(&mut command);
        self.cluster.nodes[1].start_with(command);
    }

    pub fn add_shim(&self, command: &mut Command) {
        let switches = ["HANG", "FAIL", "FAIL_STORE", "FAIL_READ", "READ_ONLY", "CLOCK_AHEAD", "BAD_SECTOR"];
        command.env("LD_PRELOAD", &self.shim).envs(switches.map(|name| (name, self.path(name))));
    }

    pub fn log_since_fault(&self) -> String {
        self.cluster.nodes[1].log().split_off(self.log_bytes_before_fault)
    }

    pub fn set_fault(&mut self, is_active: bool) {
        let Case(fault, _, _, moment) = self.case;
        if is_active {
            self.log_bytes_before_fault = self.cluster.nodes[1].log().len();
        }
        let switch = |name: &str| {
            if is_active { fs::write(self.path(name), "") } else { fs::remove_file(self.path(name)) }
                .unwrap();
        };
        let limit = |limit: usize| if is_active { limit } else { 0 };
        let filler = self.disk.path().join("filler");
        match fault {
            Fault::DiskFull | Fault::DiskNearlyFull if !is_active => fs::remove_file(filler).unwrap(),
            Fault::DiskFull => fill_disk(&filler, 0),
            Fault::DiskNearlyFull => self.nearly_fill_disk(&filler),
            Fault::DiskHung => switch("HANG"),
            Fault::DiskFailing => switch("FAIL"),
            Fault::StoreFailing => switch("FAIL_STORE"),
            Fault::DiskReadOnly if moment == Moment::WhileRunning => switch("READ_ONLY"),
            Fault::DiskReadOnly => {
                let options = if is_active { "remount,ro" } else { "remount,rw" };
                run(Command::new("mount").args(["-o", options]).arg(self.disk.path()), WAIT_TIMEOUT)
                    .expect_code(0);
            }
            Fault::DiskUnreadable => switch("FAIL_READ"),
            Fault::ClockAhead => switch("CLOCK_AHEAD"),
            Fault::FlippedBit | Fault::BadSector | Fault::MemoryLimit if !is_active => {}
            Fault::BadSector => {
                let (file, offset) =
                    &find_copies(&self.cluster.nodes[1].data_dir, &value(KEY_COUNT / 2)[9_000..9_016])[0];
                fs::write(self.path("BAD_SECTOR"), format!("{} {offset}", file.metadata().unwrap().ino()))
                    .unwrap();
            }
            Fault::FlippedBit => {
                flip_bit(&self.cluster.nodes[1].data_dir, &value(KEY_COUNT / 2)[9_000..9_016]);
            }
            Fault::LinkThin => self.link.bytes_per_second.store(limit(32_000), Ordering::SeqCst),
            Fault::LinkFlaky => self.link.break_after_bytes.store(limit(70_000), Ordering::SeqCst),
            Fault::LinkSilent => self.link.is_silent.store(is_active, Ordering::SeqCst),
            Fault::CertificateRenewed if is_active => self.renew_certificate(),
            Fault::CertificateRenewed => {
                fs::copy(self.path("peer.ca"), self.path("subject.ca")).unwrap();
            }
            Fault::MemoryLimit => {
                let (member, value) = (self.cluster.api(0), random_bytes(1, 1_000_000));
                (0..200)
                    .for_each(|number| drop(member.put(&format!("large/{}", number % 100), value.clone())));
            }
        }
    }

    /// Leaves too little space for new values, but so much that a running node keeps its reserve.
    fn nearly_fill_disk(&self, filler: &Path) {
        let subject = &self.cluster.nodes[1];
        if !subject.is_started() {
            return fill_disk(filler, 3_900_000);
        }
        subject.pause();
        fill_disk(filler, 3_900_000);
        subject.resume();
        if self.case.1 == Role::Member {
            subject.wait_log("the disk is nearly full", 1);
        }
    }

    /// Checks that the subject's peak was within its limit. The pages of the program do not count, because the kernel
    /// evicts them before it kills a process.
    pub fn check_memory(&self) {
        let Case(Fault::MemoryLimit, role, ..) = self.case else { return };
        let peak_mib = peak_memory_mib(self.cluster.nodes[1].pid());
        println!("{:?}: the peak was {peak_mib} MiB", self.case);
        assert!(peak_mib < if role == Role::Member { 256 } else { 96 }, "the node would have been killed");
    }
}

pub fn peak_memory_mib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let kib = |name| -> u64 {
        status.split_once(name).unwrap().1.split_whitespace().next().unwrap().parse().unwrap()
    };
    (kib("VmHWM:") - kib("RssFile:")) >> 10
}

pub fn fill_disk(path: &Path, free_bytes: u64) {
    let mut file = fs::File::create(path).unwrap();
    let written = std::io::copy(&mut std::io::repeat(0), &mut file);
    assert_eq!(written.unwrap_err().kind(), std::io::ErrorKind::StorageFull);
    file.set_len(file.metadata().unwrap().len() - free_bytes).unwrap();
}

/// Flips a bit in each file that contains `needle`.
pub fn flip_bit(dir: &Path, needle: &[u8]) {
    for (file, offset) in find_copies(dir, needle) {
        file.write_all_at(&[needle[0] ^ 1], offset).unwrap();
    }
}

/// Returns each file that contains `needle`, and its first offset there.
fn find_copies(dir: &Path, needle: &[u8]) -> Vec<(fs::File, u64)> {
    let (mut paths, mut copies) = (vec![dir.to_owned()], Vec::new());
    while let Some(path) = paths.pop() {
        if let Ok(entries) = fs::read_dir(&path) {
            paths.extend(entries.flatten().map(|entry| entry.path()));
        } else if let Ok(file) = fs::File::options().read(true).write(true).open(&path) {
            // A journal is sparse, and its data is at the start.
            let mut bytes = vec![0; 8 << 20];
            let length = file.read_at(&mut bytes, 0).unwrap();
            if let Some(offset) = bytes[..length].windows(needle.len()).position(|window| window == needle) {
                copies.push((file, offset as u64));
            }
        }
    }
    assert!(!copies.is_empty(), "no file contains the value");
    copies
}

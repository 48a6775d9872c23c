//! Finds, signals and reaps the descendants of this process.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, kill_process_group, wait};

pub(super) use self::system::ignored_signals;

/// A row of the process table. The table may belong to an outer PID namespace, where the IDs differ.
struct Process {
    id: u32,
    parent_id: u32,
    /// The IDs of the process and of its group in the namespace of this process.
    pid: Option<Pid>,
    group: Option<Pid>,
}

pub(super) struct Reaped {
    /// The status of the child that was asked for, if it has just exited.
    pub status: Option<ExitStatus>,
    pub has_children: bool,
}

/// Reaps every child that has exited.
pub(super) fn reap(child: Pid) -> Reaped {
    let mut status = None;
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some((pid, exit))) if pid == child => status = Some(ExitStatus::from_raw(exit.as_raw())),
            Ok(Some(_)) => {}
            result => return Reaped { status, has_children: result.is_ok() },
        }
    }
}

pub(super) struct Descendants {
    own_id: u32,
    /// The process group in which this process has started. Unlike the other groups of its descendants, it has further members.
    shared_group: Option<Pid>,
}

impl Descendants {
    /// Makes this process the parent of every descendant whose own parent exits.
    pub fn adopt() -> io::Result<Self> {
        let own = system::adopt_orphans()?;
        Ok(Self { own_id: own.id, shared_group: own.group })
    }

    pub fn terminate(&self) {
        self.visit(|pid, _| {
            // A stopped process handles a signal only once it continues.
            let _ = kill_process(pid, Signal::TERM).and_then(|()| kill_process(pid, Signal::CONT));
        });
    }

    /// Returns whether any process has accepted the signal.
    pub fn kill(&self) -> bool {
        let mut is_accepted = false;
        self.visit(|pid, group| {
            // The signal for a group also reaches the children that its processes have forked since they were found.
            if let Some(group) = group.filter(|group| Some(*group) != self.shared_group && !group.is_init()) {
                let _ = kill_process_group(group, Signal::KILL);
            }
            is_accepted |= kill_process(pid, Signal::KILL).is_ok();
        });
        is_accepted
    }

    /// Passes each process and its group to `act` as soon as it is known to be a descendant. Parents come first, so that a
    /// script does not run its next line.
    fn visit(&self, mut act: impl FnMut(Pid, Option<Pid>)) {
        let mut known = BTreeSet::from([self.own_id]);
        let mut others_by_parent = BTreeMap::<_, Vec<_>>::new();
        for process in system::process_table().into_iter().flatten() {
            if !known.contains(&process.parent_id) {
                others_by_parent.entry(process.parent_id).or_default().push(process);
                continue;
            }
            let mut found = vec![process];
            while let Some(process) = found.pop() {
                known.insert(process.id);
                found.extend(others_by_parent.remove(&process.id).unwrap_or_default());
                if let Some(pid) = process.pid {
                    act(pid, process.group);
                }
            }
        }
    }
}

#[cfg(target_os = "linux")]
mod system {
    use std::fs;
    use std::path::Path;

    use rustix::process::{getpid, set_child_subreaper};

    use super::{Pid, Process, io};

    /// Returns this process.
    pub(super) fn adopt_orphans() -> io::Result<Process> {
        set_child_subreaper(Some(getpid()))?;
        let own = Status::read(Path::new("/proc/self"))
            .map_err(|error| io::Error::other(format!("/proc: {error}")))?;
        own.to_process(own.depth()).ok_or(io::ErrorKind::InvalidData.into())
    }

    /// Returns a mask in which signal 1 is the lowest bit.
    pub fn ignored_signals() -> u64 {
        let status = Status::read(Path::new("/proc/self"));
        status
            .ok()
            .and_then(|status| u64::from_str_radix(status.field("SigIgn:").next()?, 16).ok())
            .unwrap_or(0)
    }

    /// Reads each row only when it is needed, so that it is current.
    pub(super) fn process_table() -> io::Result<impl Iterator<Item = Process>> {
        let depth = Status::read(Path::new("/proc/self"))?.depth();
        let entries = fs::read_dir("/proc")?.flatten();
        Ok(entries.filter_map(move |entry| Status::read(&entry.path()).ok()?.to_process(depth)))
    }

    fn parse_pid(text: &str) -> Option<Pid> {
        Pid::from_raw(text.parse().ok()?)
    }

    struct Status(String);

    impl Status {
        fn read(directory: &Path) -> io::Result<Self> {
            // The name of a process can have any bytes.
            Ok(Self(String::from_utf8_lossy(&fs::read(directory.join("status"))?).into_owned()))
        }

        fn field(&self, name: &str) -> impl Iterator<Item = &str> {
            self.0.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().split_whitespace()
        }

        /// Returns the number of namespaces between that of the table and that of the process.
        fn depth(&self) -> usize {
            self.field("NSpid:").count().saturating_sub(1)
        }

        /// `depth` is that of this process.
        fn to_process(&self, depth: usize) -> Option<Process> {
            let local_id =
                if depth == 0 { self.field("Pid:").next() } else { self.field("NSpid:").nth(depth) };
            Some(Process {
                id: self.field("Pid:").next()?.parse().ok()?,
                parent_id: self.field("PPid:").next()?.parse().ok()?,
                pid: local_id.and_then(parse_pid),
                group: self.field("NSpgid:").nth(depth).and_then(parse_pid),
            })
        }
    }
}

/// Other systems give orphans to their first process, and do not tell safe code which signals are ignored.
#[cfg(not(target_os = "linux"))]
mod system {
    use rustix::process::{getpgid, getpgrp, getpid};
    use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System};

    use super::{Pid, Process, io};

    pub(super) fn adopt_orphans() -> io::Result<Process> {
        Ok(Process { id: std::process::id(), parent_id: 0, pid: Some(getpid()), group: Some(getpgrp()) })
    }

    pub fn ignored_signals() -> u64 {
        0
    }

    pub(super) fn process_table() -> io::Result<Vec<Process>> {
        let mut system = System::new();
        system.refresh_processes_specifics(ProcessesToUpdate::All, true, ProcessRefreshKind::nothing());
        let table = system.processes().values().filter_map(|process| {
            let id = process.pid().as_u32();
            let pid = Pid::from_raw(id.cast_signed())?;
            let group = getpgid(Some(pid)).ok();
            Some(Process { id, parent_id: process.parent()?.as_u32(), pid: Some(pid), group })
        });
        Ok(table.collect())
    }
}

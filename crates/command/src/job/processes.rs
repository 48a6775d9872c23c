//! Finds, signals and reaps the descendants of this process.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};

pub(super) use self::system::{adopt_orphans, ignored_signals};

/// A row of the process table. The table may belong to an outer PID namespace, where the IDs differ.
struct Process {
    id: u32,
    parent_id: u32,
    /// The ID in the namespace of this process.
    pid: Option<Pid>,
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

/// Signals parents before their children, so that a script does not run its next line. Returns whether any process has
/// accepted a signal.
pub(super) fn signal_descendants(signals: &[Signal]) -> bool {
    let Ok((own_id, table)) = system::process_table() else { return false };
    let mut children = BTreeMap::<_, Vec<_>>::new();
    for process in table {
        children.entry(process.parent_id).or_default().push(process);
    }
    let mut remaining = children.remove(&own_id).unwrap_or_default();
    let mut is_accepted = false;
    while let Some(process) = remaining.pop() {
        remaining.extend(children.remove(&process.id).unwrap_or_default());
        let Some(pid) = process.pid else { continue };
        for signal in signals {
            is_accepted |= kill_process(pid, *signal).is_ok();
        }
    }
    is_accepted
}

#[cfg(target_os = "linux")]
mod system {
    use std::fs;
    use std::path::Path;

    use rustix::process::{getpid, set_child_subreaper};

    use super::{Pid, Process, io};

    /// Makes this process the parent of every descendant whose own parent exits.
    pub fn adopt_orphans() -> io::Result<()> {
        Ok(set_child_subreaper(Some(getpid()))?)
    }

    /// Returns a mask in which signal 1 is the lowest bit.
    pub fn ignored_signals() -> u64 {
        let status = Status::read(Path::new("/proc/self"));
        status
            .ok()
            .and_then(|status| u64::from_str_radix(status.field("SigIgn:").next()?, 16).ok())
            .unwrap_or(0)
    }

    /// Returns the ID of this process, and all processes.
    pub(super) fn process_table() -> io::Result<(u32, Vec<Process>)> {
        let own = Status::read(Path::new("/proc/self"))?;
        let depth = own.field("NSpid:").count().saturating_sub(1);
        let own_id = own.to_process(depth).ok_or(io::ErrorKind::InvalidData)?.id;
        let entries = fs::read_dir("/proc")?.flatten();
        let table = entries.filter_map(|entry| Status::read(&entry.path()).ok()?.to_process(depth));
        Ok((own_id, table.collect()))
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

        /// `depth` is the number of namespaces between that of the table and that of this process.
        fn to_process(&self, depth: usize) -> Option<Process> {
            let local_id =
                if depth == 0 { self.field("Pid:").next() } else { self.field("NSpid:").nth(depth) };
            Some(Process {
                id: self.field("Pid:").next()?.parse().ok()?,
                parent_id: self.field("PPid:").next()?.parse().ok()?,
                pid: local_id.and_then(|id| Pid::from_raw(id.parse().ok()?)),
            })
        }
    }
}

/// Other systems give orphans to their first process, and do not tell safe code which signals are ignored.
#[cfg(not(target_os = "linux"))]
mod system {
    use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System};

    use super::{Pid, Process, io};

    pub fn adopt_orphans() -> io::Result<()> {
        Ok(())
    }

    pub fn ignored_signals() -> u64 {
        0
    }

    pub(super) fn process_table() -> io::Result<(u32, Vec<Process>)> {
        let mut system = System::new();
        system.refresh_processes_specifics(ProcessesToUpdate::All, true, ProcessRefreshKind::nothing());
        let table = system.processes().values().filter_map(|process| {
            let id = process.pid().as_u32();
            Some(Process { id, parent_id: process.parent()?.as_u32(), pid: Pid::from_raw(id.cast_signed()) })
        });
        Ok((std::process::id(), table.collect()))
    }
}

//! Limits the bandwidth between the nodes. The benchmark runs in a network namespace of its own, and shapes that
//! namespace's loopback interface. This needs `unshare`, `ip` and `tc`, but no privileges.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Set in the process that runs inside the namespace.
const IN_NAMESPACE_VAR: &str = "CLUSTER_BENCH_IN_NAMESPACE";

/// Restarts the benchmark in a new network namespace, unless it already runs in one.
pub fn enter_namespace() -> io::Result<()> {
    if std::env::var_os(IN_NAMESPACE_VAR).is_some() {
        return run("ip link set lo up");
    }
    let mut command = Command::new("unshare");
    command
        .args(["--map-root-user", "--net"])
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1));
    Err(command.env(IN_NAMESPACE_VAR, "1").exec())
}

/// A limit on the total traffic of all nodes, which lasts until the value is dropped.
pub struct LinkLimit;

impl LinkLimit {
    /// Call this only after [`enter_namespace`].
    pub fn apply(megabits_per_second: u64) -> io::Result<LinkLimit> {
        // The burst must exceed the largest loopback packet, which has 64 KiB.
        run(&format!("tc qdisc add dev lo root tbf rate {megabits_per_second}mbit burst 128k limit 2m"))?;
        Ok(LinkLimit)
    }
}

impl Drop for LinkLimit {
    fn drop(&mut self) {
        run("tc qdisc del dev lo root").unwrap();
    }
}

fn run(command_line: &str) -> io::Result<()> {
    let mut words = command_line.split(' ');
    let status = Command::new(words.next().unwrap_or_default()).args(words).status();
    match status.map_err(|error| io::Error::other(format!("`{command_line}`: {error}")))?.success() {
        true => Ok(()),
        false => Err(io::Error::other(format!("`{command_line}` failed"))),
    }
}

//! Assigns names, paths and ports to the nodes of a local cluster.

use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::ClusterError;

/// The ports available to temporary clusters, such as those of benchmarks. They are below the kernel's
/// ephemeral port range.
pub(super) const PORTS: Range<u16> = 10_500..12_000;

/// A node's name, paths and addresses, which stay the same across restarts.
#[derive(Debug, Clone)]
pub struct NodeSlot {
    pub name: String,
    pub data_dir: PathBuf,
    /// The file that receives the node's stdout and stderr.
    pub log_path: PathBuf,
    /// The address that clients connect to. Mangrove serves HTTP on it.
    pub client_address: SocketAddr,
    /// The address that other nodes connect to. Mangrove gossips on it over both TCP and UDP. For a
    /// follower, it equals the client address.
    pub peer_address: SocketAddr,
    /// Whether the slot is for a follower instead of a member.
    pub is_follower: bool,
}

impl NodeSlot {
    /// Creates the slot of node `index`, with its files in `dir`. The peer port is `client_port + 1`. Returns
    /// `None` if that overflows.
    pub fn new(index: usize, dir: &Path, client_port: u16) -> Option<Self> {
        let name = format!("n{}", index + 1);
        Some(Self {
            data_dir: dir.join(&name),
            log_path: dir.join(format!("{name}.log")),
            name,
            client_address: loopback(client_port),
            peer_address: loopback(client_port.checked_add(1)?),
            is_follower: false,
        })
    }

    /// Creates the slot of a follower, with its files in `dir`. A follower needs only one port.
    pub fn follower(name: &str, dir: &Path, port: u16) -> Self {
        Self {
            name: name.to_owned(),
            data_dir: dir.join(name),
            log_path: dir.join(format!("{name}.log")),
            client_address: loopback(port),
            peer_address: loopback(port),
            is_follower: true,
        }
    }

    /// Returns the URL of the node's HTTP API.
    pub fn url(&self) -> String {
        format!("http://{}", self.client_address)
    }

    /// Returns a third address, for other products that are benchmarked in this slot and have a separate
    /// monitoring port. Only temporary clusters reserve it.
    pub fn monitoring_address(&self) -> SocketAddr {
        loopback(self.peer_address.port().saturating_add(1))
    }

    /// Returns the arguments that run `mangrove serve` in this slot, as one of the members in `cluster`.
    ///
    /// Every node lists all other members as seeds, so its command works regardless of which nodes are running.
    /// The first node creates the cluster (`--found`) if no seed responds.
    pub fn serve_arguments(&self, cluster: &[Self]) -> Vec<OsString> {
        let mut arguments: Vec<OsString> = vec!["serve".into(), "--name".into(), self.name.clone().into()];
        arguments.extend(["--data-dir".into(), self.data_dir.clone().into_os_string()]);
        arguments.extend(["--http".into(), self.client_address.to_string().into()]);
        arguments.extend(["--gossip".into(), self.peer_address.to_string().into()]);
        let peers = cluster.iter().filter(|slot| !slot.is_follower && slot.name != self.name);
        let seeds: Vec<String> = peers.map(|slot| slot.peer_address.to_string()).collect();
        if !seeds.is_empty() {
            arguments.extend(["--join".into(), seeds.join(",").into()]);
        }
        if cluster.first().is_some_and(|first| first.name == self.name) {
            arguments.push("--found".into());
        }
        arguments
    }

    fn has_free_ports(&self) -> bool {
        let addresses = [self.client_address, self.peer_address, self.monitoring_address()];
        addresses.iter().all(|address| TcpListener::bind(address).is_ok())
            && UdpSocket::bind(self.peer_address).is_ok()
    }
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

/// Reserves four consecutive free ports for each of `count` nodes: the client, peer and monitoring ports, and
/// one port that serves as a lock on those three. The returned listeners hold the lock ports. This keeps
/// other clusters from taking a node's ports, even while the node is down.
pub(super) fn reserve_slots(
    count: usize,
    dir: &Path,
) -> Result<(Vec<NodeSlot>, Vec<TcpListener>), ClusterError> {
    let mut lock_ports = PORTS.step_by(4);
    let reserve = |index| {
        let try_reserve = |lock_port: u16| {
            let lock = TcpListener::bind(loopback(lock_port)).ok()?;
            let slot = NodeSlot::new(index, dir, lock_port + 1).filter(NodeSlot::has_free_ports)?;
            Some((slot, lock))
        };
        lock_ports.find_map(try_reserve).ok_or(ClusterError::NoFreePorts)
    };
    (0..count).map(reserve).collect()
}

/// Reserves a block of four ports for followers. Returns the three usable ports, and the listener that locks
/// them as in [`reserve_slots`].
pub(super) fn reserve_follower_ports() -> Result<(Range<u16>, TcpListener), ClusterError> {
    let try_reserve = |lock_port: u16| {
        let lock = TcpListener::bind(loopback(lock_port)).ok()?;
        let ports = lock_port + 1..lock_port + 4;
        ports.clone().all(|port| TcpListener::bind(loopback(port)).is_ok()).then_some((ports, lock))
    };
    PORTS.step_by(4).find_map(try_reserve).ok_or(ClusterError::NoFreePorts)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn never_reserves_a_port_twice() {
        let (first, _first_locks) = reserve_slots(5, Path::new("a")).unwrap();
        let (second, _second_locks) = reserve_slots(5, Path::new("b")).unwrap();
        assert_eq!(first[4].name, "n5");
        let addresses = |slot: &NodeSlot| [slot.client_address, slot.peer_address, slot.monitoring_address()];
        let distinct: BTreeSet<SocketAddr> = first.iter().chain(&second).flat_map(addresses).collect();
        assert_eq!(distinct.len(), 30);
    }
}

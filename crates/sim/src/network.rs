//! The simulated network: addresses, delays, loss and partitions, and a model of the production transport's
//! connections.
//!
//! A *frame* is a message on a connection (TCP in production). A *datagram* is a connectionless message
//! (UDP).

mod delivery;
mod handshake;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gossip::capabilities::Capabilities;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::host::HostId;
use crate::throttle::ThrottledLink;
use crate::world::RngSource;
use crate::zones::ZoneLayout;

pub(crate) use self::delivery::{ConnectionId, Side, SimConnection};

/// The network's behaviour in the absence of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NetworkConfig {
    /// The minimum one-way delay.
    pub delay_min: Duration,
    /// The maximum delay of a message that is not in the latency tail.
    pub normal_delay_max: Duration,
    /// The share of messages, in thousandths, whose delay is between `normal_delay_max` and `tail_delay_max`.
    pub tail_permille: u32,
    /// The maximum one-way delay.
    pub tail_delay_max: Duration,
    /// The datagram loss rate, in thousandths.
    pub loss_permille: u32,
    /// The datagram duplication rate, in thousandths.
    pub duplicate_permille: u32,
    /// The bandwidth in bytes per millisecond.
    pub bytes_per_ms: u32,
    /// The delay before a lost frame is first retransmitted. Frames are lost at the same rate as datagrams.
    /// If this timeout is zero, frames are never lost.
    pub retransmit_timeout: Duration,
    /// The zones of the hosts, if they have any.
    pub zones: Option<ZoneLayout>,
}

impl Default for NetworkConfig {
    fn default() -> Self {
        Self {
            delay_min: Duration::from_micros(80),
            normal_delay_max: Duration::from_micros(900),
            tail_permille: 20,
            tail_delay_max: Duration::from_millis(40),
            loss_permille: 0,
            duplicate_permille: 0,
            bytes_per_ms: 100_000,
            retransmit_timeout: Duration::ZERO,
            zones: None,
        }
    }
}

/// Once retransmissions have delayed a frame by this long in total, its next transmission always succeeds.
const RETRANSMIT_DELAY_MAX: Duration = Duration::from_secs(20);

/// The optional protocol features of every connection. All simulated nodes support all of them.
const CAPABILITIES: Capabilities = Capabilities::ALL;

/// The delay before a host handles an event that it caused itself.
const LOCAL_DELAY: Duration = Duration::from_micros(5);

/// A directed pair of hosts: `(sender, receiver)`.
pub(crate) type NetworkPath = (HostId, HostId);

/// The directions in which a host's datagrams are dropped.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DatagramDirections {
    pub(crate) outgoing: bool,
    pub(crate) incoming: bool,
}

/// The addresses, active faults and random number generators of the network.
#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) config: NetworkConfig,
    /// The number of active faults that block each path.
    block_counts: BTreeMap<NetworkPath, u32>,
    /// The paths on which a firewall drops the connections that the sender opens.
    pub(crate) firewalled_paths: BTreeSet<NetworkPath>,
    /// The number of active faults that drop a host's datagrams, as `(outgoing, incoming)`.
    datagram_filters: BTreeMap<HostId, (u32, u32)>,
    /// The factor by which each path's delays are multiplied.
    slowdowns: BTreeMap<NetworkPath, u32>,
    /// The paths with low bandwidth.
    pub(crate) throttles: BTreeMap<NetworkPath, ThrottledLink>,
    /// The paths that drop large frames, each with the size of the largest frame that gets through. A larger
    /// frame stalls its connection.
    pub(crate) frame_size_limits: BTreeMap<NetworkPath, usize>,
    /// The host that listens on each address.
    listeners: BTreeMap<String, HostId>,
    /// The host that each DNS name resolves to. A name stays valid when the host's address changes.
    dns_names: BTreeMap<String, HostId>,
    rng_source: RngSource,
    rngs: BTreeMap<NetworkPath, StdRng>,
    uses_rng_per_sender: bool,
}

impl Network {
    pub(crate) fn new(config: NetworkConfig, rng_source: RngSource) -> Self {
        Self {
            config,
            block_counts: BTreeMap::new(),
            firewalled_paths: BTreeSet::new(),
            datagram_filters: BTreeMap::new(),
            slowdowns: BTreeMap::new(),
            throttles: BTreeMap::new(),
            frame_size_limits: BTreeMap::new(),
            listeners: BTreeMap::new(),
            dns_names: BTreeMap::new(),
            rng_source,
            rngs: BTreeMap::new(),
            uses_rng_per_sender: false,
        }
    }

    /// Creates a network with one random number generator per sender instead of one per path. A large
    /// cluster has too many paths for each to have its own.
    pub(crate) fn with_rng_per_sender(config: NetworkConfig, rng_source: RngSource) -> Self {
        Self { uses_rng_per_sender: true, ..Self::new(config, rng_source) }
    }

    /// Switches to one random number generator per sender.
    pub(crate) fn use_rng_per_sender(&mut self) {
        self.uses_rng_per_sender = true;
    }

    /// Assigns an address to a host, replacing its previous address.
    pub(crate) fn listen(&mut self, host: HostId, address: &str) {
        self.listeners.retain(|_, listener| *listener != host);
        self.listeners.insert(address.to_owned(), host);
    }

    /// Assigns a permanent DNS name to a host.
    pub(crate) fn register_dns_name(&mut self, host: HostId, name: String) {
        self.dns_names.insert(name, host);
    }

    /// Returns the host that has the given address or DNS name.
    pub(crate) fn resolve(&self, address: &str) -> Option<HostId> {
        self.listeners.get(address).or_else(|| self.dns_names.get(address)).copied()
    }

    /// Blocks all traffic from `from` to `to`. Calls nest, so each needs its own `unblock`.
    pub(crate) fn block(&mut self, from: HostId, to: HostId) {
        *self.block_counts.entry((from, to)).or_default() += 1;
    }

    /// Undoes one [`Network::block`].
    pub(crate) fn unblock(&mut self, from: HostId, to: HostId) {
        if let Some(count) = self.block_counts.get_mut(&(from, to)) {
            *count = count.saturating_sub(1);
        }
    }

    pub(crate) fn is_blocked(&self, from: HostId, to: HostId) -> bool {
        self.block_counts.get(&(from, to)).is_some_and(|count| *count > 0)
    }

    /// Returns whether a connection that `a` opens to `b` is blocked. It needs both directions.
    pub(crate) fn is_partitioned(&self, a: HostId, b: HostId) -> bool {
        self.is_blocked(a, b) || self.is_blocked(b, a) || self.firewalled_paths.contains(&(a, b))
    }

    /// Starts or stops dropping a host's outgoing or incoming datagrams. Connections are not affected. Calls
    /// nest, so each call that enables a filter needs its own call that disables it.
    pub(crate) fn set_datagram_filter(
        &mut self,
        host: HostId,
        DatagramDirections { outgoing, incoming }: DatagramDirections,
        enabled: bool,
    ) {
        let filters = self.datagram_filters.entry(host).or_default();
        for (count, _) in [(&mut filters.0, outgoing), (&mut filters.1, incoming)]
            .into_iter()
            .filter(|(_, is_selected)| *is_selected)
        {
            *count = if enabled { *count + 1 } else { count.saturating_sub(1) };
        }
    }

    fn is_datagram_filtered(&self, from: HostId, to: HostId) -> bool {
        self.datagram_filters.get(&from).is_some_and(|(outgoing, _)| *outgoing > 0)
            || self.datagram_filters.get(&to).is_some_and(|(_, incoming)| *incoming > 0)
    }

    /// Multiplies the delays in both directions by `factor`. A factor of 1 restores the normal delays.
    pub(crate) fn set_slowdown(&mut self, a: HostId, b: HostId, factor: u32) {
        for path in [(a, b), (b, a)] {
            self.slowdowns.insert(path, factor.max(1));
        }
    }

    fn slowdown(&self, a: HostId, b: HostId) -> u32 {
        self.slowdowns.get(&(a, b)).copied().unwrap_or(1)
    }

    fn slowed_paths(&self) -> Vec<NetworkPath> {
        self.slowdowns.iter().filter(|(_, factor)| **factor > 1).map(|(path, _)| *path).collect()
    }

    /// Removes all partitions, slowdowns and frame size limits, and ends random loss and duplication.
    /// Datagram filters stay active, because the cluster must also converge without datagrams.
    pub(crate) fn clear_faults(&mut self) {
        self.block_counts.clear();
        self.firewalled_paths.clear();
        self.slowdowns.clear();
        self.frame_size_limits.clear();
        (self.config.loss_permille, self.config.duplicate_permille) = (0, 0);
    }

    fn rng(&mut self, from: HostId, to: HostId) -> &mut StdRng {
        let rng_source = self.rng_source;
        // No host has the ID 0, so it can stand for all receivers.
        let to = if self.uses_rng_per_sender { HostId(0) } else { to };
        let new_rng = || rng_source.derive("network", [u64::from(from.0), u64::from(to.0)]);
        self.rngs.entry((from, to)).or_insert_with(new_rng)
    }

    /// Returns a random one-way delay for a message of the given size.
    pub(crate) fn sample_delay(&mut self, from: HostId, to: HostId, bytes: usize) -> Duration {
        let NetworkConfig {
            delay_min, normal_delay_max, tail_permille, tail_delay_max, bytes_per_ms, ..
        } = self.config;
        let rng = self.rng(from, to);
        let is_tail = rng.random_range(0..1_000) < tail_permille;
        let (min, max) =
            if is_tail { (normal_delay_max, tail_delay_max) } else { (delay_min, normal_delay_max) };
        let base_micros = rng.random_range(min.as_micros() as u64..=max.max(min).as_micros() as u64);
        let transfer_micros = bytes as u64 * 1_000 / u64::from(bytes_per_ms.max(1));
        let throttle_latency =
            self.throttles.get(&(from, to)).map_or(Duration::ZERO, |throttle| throttle.round_trip / 2);
        let zone_latency = self.config.zones.map_or(Duration::ZERO, |zones| zones.delay(from, to));
        Duration::from_micros(base_micros + transfer_micros) * self.slowdown(from, to)
            + throttle_latency
            + zone_latency
    }

    /// Returns the random extra delay that loss and retransmission add to a frame. The timeout doubles after
    /// each loss.
    pub(crate) fn retransmit_delay(&mut self, from: HostId, to: HostId) -> Duration {
        let NetworkConfig { loss_permille, retransmit_timeout, .. } = self.config;
        let mut extra_delay = Duration::ZERO;
        if !retransmit_timeout.is_zero() && loss_permille > 0 {
            let mut timeout = retransmit_timeout;
            while self.rng(from, to).random_range(0..1_000) < loss_permille
                && extra_delay < RETRANSMIT_DELAY_MAX
            {
                extra_delay += timeout;
                timeout *= 2;
            }
        }
        extra_delay
    }

    /// Returns one delay for each delivered copy of a datagram. A lost datagram has no copies, and a
    /// duplicated one has two.
    pub(crate) fn datagram_delays(&mut self, from: HostId, to: HostId, bytes: usize) -> Vec<Duration> {
        let NetworkConfig { loss_permille, duplicate_permille, .. } = self.config;
        let rng = self.rng(from, to);
        // Draw all random numbers even if some go unused, so that a fault does not change the numbers that
        // later messages get.
        let (loss_roll, duplicate_roll) = (rng.random_range(0..1_000), rng.random_range(0..1_000));
        // The second delay is for the duplicate, which tends to arrive later.
        let delays = [self.sample_delay(from, to, bytes), self.sample_delay(from, to, bytes) * 3];
        let is_lost =
            loss_roll < loss_permille || self.is_blocked(from, to) || self.is_datagram_filtered(from, to);
        let copies = match (is_lost, duplicate_roll < duplicate_permille) {
            (true, _) => 0,
            (false, false) => 1,
            (false, true) => 2,
        };
        delays.into_iter().take(copies).collect()
    }

    /// Returns a random factor between 0.5 and 1 for the host's reconnect backoff.
    pub(crate) fn backoff_jitter(&mut self, host: HostId) -> f64 {
        0.5 + self.random_below(host, host, 500) as f64 / 1_000.0
    }

    /// Returns a random number in `0..bound` from the path's generator.
    pub(crate) fn random_below(&mut self, from: HostId, to: HostId, bound: u64) -> u64 {
        self.rng(from, to).random_range(0..bound.max(1))
    }
}

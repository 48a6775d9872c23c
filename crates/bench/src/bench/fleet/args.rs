//! The arguments of `mangrove bench fleet` and their validation.

use std::path::PathBuf;

use clap::{Args, ValueEnum, value_parser};

use super::{MEMBER_COUNT, catch_up, memory, recovery};
use crate::bench::dataset::Dataset;
use crate::bench::load::Durability;
use crate::bench::work_dir::estimate_disk_bytes;
use crate::error::CliError;

/// The keys and values of all parts. Their sizes are the defaults of `mangrove bench load`.
pub(super) const DATASET: Dataset = Dataset { prefix: "", key_bytes: 20, value_bytes: 64, seed: 1 };

/// Measure a fleet of followers, and a cluster of many members
///
/// The benchmark starts local members and followers (`mangrove serve`, with data on disk, over loopback) in a
/// temporary directory and removes them at the end. Keys have 20 bytes and values 64 bytes. CPU time, memory
/// and disk writes are read from /proc, so they are measured only on Linux.
#[derive(Debug, Clone, Args)]
pub(crate) struct FleetArgs {
    /// Parts to run, separated by commas [default: all]
    #[arg(long = "part", value_name = "PART", value_enum, value_delimiter = ',')]
    parts: Vec<Part>,

    /// Number of followers, including relays (fill, idle)
    #[arg(long, value_name = "COUNT", default_value_t = 200, value_parser = value_parser!(u16).range(1..=1_000))]
    pub(super) followers: u16,

    /// Number of followers that are relays (fill, idle) [default: a tenth, or more if the slots require it]
    #[arg(long, value_name = "COUNT")]
    relays: Option<u16>,

    /// Number of follower slots of each member and relay
    #[arg(long, value_name = "COUNT", default_value_t = 16, value_parser = value_parser!(u16).range(1..=256))]
    pub(super) slots: u16,

    /// Number of keys to write before the followers start
    #[arg(long, value_name = "COUNT", default_value_t = 10_000, value_parser = value_parser!(u64).range(1..))]
    pub(super) keys: u64,

    /// Number of writes that are timed until they are on all followers or members (fill, members)
    #[arg(long, value_name = "COUNT", default_value_t = 200, value_parser = value_parser!(u64).range(1..=1_000_000))]
    pub(super) writes: u64,

    /// Duration of the idle measurement. A follower verifies its data once a minute (idle, members, roster, scope, idle-agent, reports)
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = value_parser!(u64).range(1..=86_400))]
    pub(super) idle_seconds: u64,

    /// Duration of each measurement of the PUT rate (load)
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = value_parser!(u64).range(1..=86_400))]
    pub(super) load_seconds: u64,

    /// Number of connections, each with one request in flight
    #[arg(long, value_name = "COUNT", default_value_t = 64, value_parser = value_parser!(u16).range(1..=4096))]
    pub(super) clients: u16,

    /// When members acknowledge a write: after it is on disk (fsync), or immediately (interval)
    #[arg(long, value_name = "fsync|interval", value_enum, default_value_t = Durability::Fsync)]
    pub(super) durability: Durability,

    /// Number of keys written while the follower is off. Half of them are then deleted (catch-up)
    #[arg(long, value_name = "COUNT", default_value_t = 1_000_000, value_parser = value_parser!(u64).range(2..))]
    pub(super) missed_keys: u64,

    /// Number of members that start together. They are compared with twice as many (members)
    #[arg(long, value_name = "COUNT", default_value_t = 32, value_parser = value_parser!(u16).range(2..=128))]
    pub(super) members: u16,

    /// Size of the large cluster, from 4 to 1000. It is compared with one of 16 members, or of half its size if that is less (members)
    /// [default: 8 times --members, at most 256]
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u16).range(4..=1_000))]
    large_cluster: Option<u16>,

    /// Duration of the writes and restarts in the large cluster (members)
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = value_parser!(u64).range(0..=86_400))]
    pub(super) restart_seconds: u64,

    /// Number of values of 1 MB, each of which is overwritten twice (memory)
    #[arg(long, value_name = "COUNT", default_value_t = 150, value_parser = value_parser!(u64).range(1..=1_000_000))]
    pub(super) large_values: u64,

    /// Duration of each fault of a link, and the longest wait for a small write (thin-link, recovery)
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = value_parser!(u64).range(1..=3_600))]
    pub(super) fault_seconds: u64,

    /// Number of followers that a scripted relay reports (roster)
    #[arg(long, value_name = "COUNT", default_value_t = 10_000, value_parser = value_parser!(u64).range(1..=50_000))]
    pub(super) roster_size: u64,

    /// Number of keys outside the prefix of a follower (scope)
    #[arg(long, value_name = "COUNT", default_value_t = 1_000_000, value_parser = value_parser!(u64).range(1..))]
    pub(super) sessions: u64,

    /// Number of agents that install a bundle (bundle, idle-agent)
    #[arg(long, value_name = "COUNT", default_value_t = 200, value_parser = value_parser!(u16).range(1..=1_000))]
    pub(super) agents: u16,

    /// Number of scripted agents that send reports (reports)
    #[arg(long, value_name = "COUNT", default_value_t = 10_000, value_parser = value_parser!(u32).range(1..=50_000))]
    pub(super) reports: u32,

    /// Number of rounds, of which the median is reported (load, members, bundle, reports)
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = value_parser!(u16).range(1..=100))]
    pub(super) rounds: u16,

    /// Time limit for each wait, such as for the followers to become identical
    #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = value_parser!(u64).range(1..=86_400))]
    pub(super) wait_seconds: u64,

    /// Directory for the data of the nodes [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    pub(super) dir: Option<PathBuf>,

    /// Print one JSON object per line
    #[arg(long)]
    pub(super) json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Part {
    /// Time until followers that start together are identical, and until a write is on all of them
    Fill,
    /// Memory, threads, CPU time and disk writes of an idle follower
    Idle,
    /// PUT rate of the members with all follower slots in use, and without followers. Needs two cores
    Load,
    /// Bytes that a follower and a member need after they missed writes and forgotten deletes
    CatchUp,
    /// CPU time until members that start together are ready and see each other alive, and the cost of a large cluster
    Members,
    /// Peak memory of a relay and a leaf while values of 1 MB are overwritten at full speed
    Memory,
    /// Time until a small write has crossed a link of 256 kbit/s that overwrites saturate
    ThinLink,
    /// Time until a follower is identical after a silent link, a flaky link and a damaged store
    Recovery,
    /// Memory and CPU time of a member with a large roster, and the time to list it
    Roster,
    /// Traffic, disk space and memory of a follower of one prefix, with and without many other keys
    Scope,
    /// Time until a bundle of 100 kB, and then its rollback, is on all agents
    Bundle,
    /// Memory, CPU time and disk writes of an idle agent
    IdleAgent,
    /// Time for the status of many agents, and the CPU time that their reports cost the members
    Reports,
}

impl FleetArgs {
    pub(super) fn includes(&self, part: Part) -> bool {
        self.parts.is_empty() || self.parts.contains(&part)
    }

    /// Returns the sizes of the small and the large cluster of the part `members`.
    pub(super) fn compared_cluster_sizes(&self) -> [usize; 2] {
        let large = usize::from(self.large_cluster.unwrap_or((8 * self.members).min(256)));
        [(large / 2).min(16), large]
    }

    pub(super) fn member_slot_count(&self) -> usize {
        MEMBER_COUNT * usize::from(self.slots)
    }

    pub(super) fn relay_count(&self) -> usize {
        let default = usize::from(self.followers).div_ceil(10).max(self.relay_count_min());
        self.relays.map_or(default, usize::from)
    }

    /// Returns the smallest number of relays with which every follower finds a slot.
    fn relay_count_min(&self) -> usize {
        usize::from(self.followers).saturating_sub(self.member_slot_count()).div_ceil(self.slots.into())
    }

    pub(super) fn validate(&self) -> Result<(), CliError> {
        let (relays, followers, needed) = (self.relay_count(), self.followers, self.relay_count_min());
        if !(needed..=followers.into()).contains(&relays) {
            return Err(CliError::Refused(format!(
                "--relays is {relays}, but must be from {needed} to {followers} for --followers {followers} \
                 and --slots {}",
                self.slots
            )));
        }
        Ok(())
    }

    /// Estimates the disk usage of the largest selected part.
    pub(super) fn disk_bytes(&self) -> u64 {
        let fleet_size = MEMBER_COUNT + usize::from(self.followers);
        let [_, large_cluster_size] = self.compared_cluster_sizes();
        let sizes = [
            (Part::Fill, fleet_size, self.keys),
            (Part::Idle, fleet_size, self.keys),
            (Part::Load, MEMBER_COUNT + self.member_slot_count(), self.keys),
            (Part::CatchUp, catch_up::MEMBER_COUNT + 1, self.keys.max(self.missed_keys)),
            (Part::Members, large_cluster_size.max(2 * usize::from(self.members)), 0),
            (Part::Memory, 3, self.keys),
            (Part::Roster, MEMBER_COUNT, 0),
            (Part::Scope, 1, self.sessions),
            (Part::Bundle, MEMBER_COUNT, 0),
            (Part::IdleAgent, MEMBER_COUNT, 0),
            (Part::Reports, MEMBER_COUNT, 0),
            (Part::ThinLink, 2, 0),
            (Part::Recovery, 2, self.keys),
        ];
        let estimate = |(part, nodes, keys): (Part, usize, u64)| {
            // Overwritten values stay on the disk until a compaction, and a damaged store until it is replaced.
            let large_bytes = match part {
                Part::Memory => 4 * self.large_values * memory::LARGE_VALUES.value_bytes as u64,
                Part::Recovery => 4 * self.fault_seconds * recovery::VALUE_BYTES as u64,
                Part::Bundle | Part::IdleAgent => u64::from(self.agents) * 1_000_000 / nodes as u64,
                _ => 0,
            };
            estimate_disk_bytes(nodes as u64, keys, DATASET.key_bytes, DATASET.value_bytes)
                .saturating_add(nodes as u64 * large_bytes)
        };
        sizes.into_iter().filter(|(part, ..)| self.includes(*part)).map(estimate).max().unwrap_or(0)
    }
}

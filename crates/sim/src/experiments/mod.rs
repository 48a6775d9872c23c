//! Experiments that measure how the production gossip code behaves in large clusters, for comparison with the
//! theory of epidemic protocols.
//!
//! | module | production code that runs | simulated environment |
//! |---|---|---|
//! | [`spread`] | rumor mongering (gossiping recent writes) | a network with delay and loss |
//! | [`demers`] | rumor mongering | the synchronous rounds of Demers et al. (1987) |
//! | [`detection`] | the failure detector | a network with delay and loss |
//! | [`cluster`] | full nodes, with protocol core and store | the full simulator |
//! | [`fleet`] | members and followers, with their stores | the full simulator |
//! | [`scoped_fleet`] | the same, with a prefix for each leaf | the full simulator |
//! | [`story`] | four full nodes, with a narrative of each round | the full simulator |

pub mod cluster;
pub mod demers;
pub mod detection;
pub mod fleet;
pub(crate) mod monitor;
// Creates clusters whose members start with the full membership, so that no node has to join.
mod preformed;
pub mod scoped_fleet;
pub mod spread;
pub mod story;

use std::time::Duration;

use crate::host::HostId;

/// A temporary partition of the network into two sides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Partition {
    /// The percentage of nodes on the first side. Each side always has at least one node.
    pub first_side_percent: u32,
    /// The duration of the partition, which starts at the first write.
    pub duration: Duration,
}

impl Partition {
    /// Returns how many of `nodes` nodes are on the first side.
    pub fn first_side_size(&self, nodes: usize) -> usize {
        (nodes * self.first_side_percent as usize / 100).clamp(1, nodes.saturating_sub(1).max(1))
    }
}

/// The interval between two writes.
pub const WRITE_INTERVAL: Duration = Duration::from_millis(50);

/// The maximum cluster size for an experiment that simulates only rumors.
pub const RUMOR_NODES_MAX: usize = 50_000;
/// The maximum cluster size for an experiment with full nodes.
pub const FULL_NODES_MAX: usize = 2_000;

fn host_id(node: usize) -> HostId {
    HostId(u16::try_from(node + 1).unwrap_or(u16::MAX))
}

//! The protocol by which followers replicate, written as state machines without clocks, sockets or tasks.
//!
//! A *follower* is a read-only replica. It is not a cluster member, so it never delays garbage
//! collection. It replicates over one connection, its *link*, from an *upstream*: a member, or a follower that
//! accepts *children* and is then called a *relay*. Any other follower is a *leaf*.
//!
//! An upstream sends data in *rounds*. A *session* is a round that compares the Merkle trees and sends the
//! entries that differ. A *feed round* sends the entries of the keys in the upstream's replication log. Each
//! round states the upstream's *GC bounds*: the watermark, up to which every member has every write, and the
//! expiry horizon. A key that the upstream lacks was therefore deleted if its writes are below the watermark.
//! A follower with a *scope* stores only some prefixes. In place of a session it has a *walk*, which compares
//! them in key order. `docs/internals/followers.md` explains the protocol and its rules.
//!
//! A member runs an [`Upstream`]. A follower runs a [`Follower`], which contains an `Upstream` if it is a
//! relay. The driver passes [`Event`]s to `handle`, calls `poll` after each batch of events and at
//! `next_deadline`, and executes the returned [`Action`]s.
//!
//! | module | contents |
//! |---|---|
//! | `event` | the events and actions |
//! | [`frames`], [`codec`] | the messages, and their encoding on a byte stream |
//! | `upstream` | the sending side: child slots, the feed and sessions |
//! | `follower` | the receiving side: finding an upstream, and applying its rounds |
//! | `diff` | the search for differing keys, which both sides of a session run |
//! | `scope` | the keys and tallies of a scoped follower |
//! | [`lineage`] | the cluster and the generation that a replica belongs to |
//! | `summary` | the fixed-size counts that describe a subtree of followers |
//! | [`roster`] | the members' list of all followers by name |
//! | `rules` | safety rules that only the simulator can disable |

pub mod codec;
mod diff;
mod event;
mod follower;
pub mod frames;
pub mod lineage;
pub mod roster;
mod rules;
mod scope;
mod summary;
mod upstream;

pub use event::{Action, Connection, DialError, Event, LinkFeatures};
pub use follower::{
    BLOCKED_AFTER, Disk, Failure, FailureKind, Follower, FollowerConfig, FollowerEnv, FollowerMeta,
    FollowerStatus, LinkStatus, MemberClock, Reconciler, RecoveredReplica, ServedReplica, TrafficCounters,
};
pub use frames::{Address, Refusal};
pub use lineage::Lineage;
pub use rules::{Rule, Rules};
pub use scope::replicates;
pub use summary::{FleetSummary, STALENESS_BOUNDS, Stalest};
pub use upstream::{Authorizer, Grant, Source, Upstream, UpstreamEnv, UpstreamStatus, WINDOW_BYTES};

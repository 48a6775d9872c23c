//! Diagnoses and logs connectivity problems: isolation from all peers, blocked UDP heartbeats, and
//! connections that peers refuse.

use std::time::{Duration, Instant};

use gossip::core::{MemberStatus, ServingState, SessionStatus, Status};
use gossip::liveness::LivenessState;
use model::NodeId;

use crate::host::clock::wall_ms;
use crate::member::state::{ActiveMember, NodeState};
use crate::member::text::format_truncated_list;

/// If a connected peer sends no heartbeats for this long, heartbeats count as blocked. The grace period
/// allows for startup, when the connection is established before the first heartbeat arrives.
const HEARTBEAT_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The interval between checks, and thus the longest delay before a problem is logged.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The minimum time between two log lines about the cause of an isolation. The limit is needed because the
/// connection error, and thus the cause, may differ on every attempt.
const CAUSE_CHANGE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A period in which this node has exchanged no data with any other member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Isolation {
    /// The start of the isolation, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// The cause, as far as this node knows it. The text has no final full stop, so that messages can embed
    /// it.
    pub reason: String,
}

impl Isolation {
    /// Returns the message for `/readyz`, `/v1/cluster` and the log, without a full stop.
    pub fn message(&self) -> String {
        // The runbook quotes the start of this message, in which "nothing" means no data.
        format!(
            "nothing is exchanged with any other member, so writes to this node are not replicated: {}",
            self.reason
        )
    }
}

impl NodeState {
    /// Returns the start and the cause of this node's isolation, or `None` if it is not isolated or has no
    /// peers.
    ///
    /// An isolated node may still serve clients, but it cannot replicate their writes.
    pub fn isolation(&self) -> Option<Isolation> {
        let local_member = self.member()?;
        let now = local_member.monotonic_clock.now().mono;
        let since = local_member.status.borrow().last_exchange.isolated_since(now)?;
        let status = local_member.status.borrow().clone();
        let elapsed_ms = u64::try_from(now.saturating_sub(since).as_millis()).unwrap_or(u64::MAX);
        let reason = describe_isolation(&status, &|peer| PeerConnection::lookup(&local_member, peer));
        Some(Isolation { since_ms: wall_ms().saturating_sub(elapsed_ms), reason })
    }

    /// Returns a warning, without a full stop, if any member is reachable by TCP but not by UDP heartbeats.
    /// The warning names those members.
    ///
    /// Replication still works in this state, but a failed machine takes longer to detect.
    pub fn blocked_heartbeats_message(&self) -> Option<String> {
        let local_member = self.member()?;
        let names = members_without_heartbeats(&local_member);
        (!names.is_empty()).then(|| {
            let names = format_truncated_list(&names);
            format!("no heartbeat gets through between this node and {names}: allow UDP as well as TCP on the gossip port, in both directions")
        })
    }

    /// Returns true if heartbeats arrive from at least one other member.
    fn receives_heartbeats(&self) -> bool {
        let Some(local_member) = self.member() else { return false };
        let status = local_member.status.borrow();
        // `connection_only_since` is set if a peer is connected by TCP but its heartbeats do not arrive.
        let sends_heartbeats = |peer: &MemberStatus| {
            peer.id != status.node
                && peer.state != LivenessState::Down
                && peer.connection_only_since.is_none()
        };
        status.members.iter().any(sends_heartbeats)
    }
}

/// Logs isolation, stalled repair, broken links and blocked heartbeats when they start and when they end.
#[derive(Debug, Default)]
pub struct ConnectivityLogger {
    last_check: Option<Instant>,
    /// The last isolation message and the time at which it was logged.
    last_isolation: Option<(String, Instant)>,
    heartbeats_blocked: bool,
    repair_stalled: bool,
    has_broken_link: bool,
}

impl ConnectivityLogger {
    /// Logs the changes since the last check, including a changed cause of isolation. Call this periodically.
    pub fn poll(&mut self, node_state: &NodeState) {
        let now = Instant::now();
        if self.last_check.is_some_and(|checked_at| now.duration_since(checked_at) < CHECK_INTERVAL) {
            return;
        }
        self.last_check = Some(now);
        let isolation = node_state.isolation().map(|isolation| isolation.message());
        match isolation {
            Some(message) if self.passes_rate_limit(&message, now) => tracing::warn!("{message}"),
            None if self.last_isolation.take().is_some() => {
                tracing::info!("this node is no longer isolated from the other members")
            }
            _ => {}
        }
        let stall = node_state.repair_stall();
        match (std::mem::replace(&mut self.repair_stalled, stall.is_some()), stall) {
            (false, Some(stall)) => tracing::warn!("{}", stall.description),
            (true, None) => tracing::info!("repairs with a majority are completing again"),
            _ => {}
        }
        let broken_link = node_state.broken_link_warning();
        match (std::mem::replace(&mut self.has_broken_link, broken_link.is_some()), broken_link) {
            (false, Some(warning)) => tracing::warn!("{}", warning.detail),
            (true, None) => tracing::info!("no link to a live member is broken any longer"),
            _ => {}
        }
        match (self.heartbeats_blocked, node_state.blocked_heartbeats_message()) {
            (false, Some(message)) => {
                self.heartbeats_blocked = true;
                tracing::warn!("{message}");
            }
            // The warning also disappears when all peers are down. Recovery is therefore logged only once
            // heartbeats actually arrive.
            (true, None) if node_state.receives_heartbeats() => {
                self.heartbeats_blocked = false;
                tracing::info!("heartbeats (UDP) get through to every reachable member again");
            }
            _ => {}
        }
    }

    /// Rate-limits isolation messages. If `message` may be logged now, records it as logged and returns true.
    fn passes_rate_limit(&mut self, message: &str, now: Instant) -> bool {
        let should_log = self.last_isolation.as_ref().is_none_or(|(previous, logged_at)| {
            previous != message && now.duration_since(*logged_at) >= CAUSE_CHANGE_LOG_INTERVAL
        });
        if should_log {
            self.last_isolation = Some((message.to_owned(), now));
        }
        should_log
    }
}

/// Returns the names of the members that are reachable by TCP but not by heartbeats.
fn members_without_heartbeats(local_member: &ActiveMember) -> Vec<String> {
    let now = local_member.monotonic_clock.now().mono;
    // A long repair session over a slow link can crowd out heartbeats. Such a peer is not reported, because
    // no firewall is at fault.
    let is_long_session = |session: SessionStatus| {
        u128::from(wall_ms().saturating_sub(session.started_ms)) >= HEARTBEAT_GRACE_PERIOD.as_millis()
    };
    let lacks_heartbeats = |peer: &&MemberStatus| {
        peer.connection_only_since.is_some_and(|since| now >= since + HEARTBEAT_GRACE_PERIOD)
            && !peer.session.is_some_and(is_long_session)
    };
    let status = local_member.status.borrow();
    // Peers send no heartbeats to a removed node.
    let is_still_member = status.serving != ServingState::Removed;
    status
        .members
        .iter()
        .filter(|_| is_still_member)
        .filter(lacks_heartbeats)
        .map(|peer| peer.name.clone())
        .collect()
}

/// The state of this node's outgoing connection to a peer.
pub(crate) enum PeerConnection {
    Connected,
    /// The last connection attempt failed with this error.
    Failed(String),
    /// There is no connection, and no attempt has failed.
    Unknown,
}

impl PeerConnection {
    fn lookup(local_member: &ActiveMember, peer: NodeId) -> PeerConnection {
        match local_member.transport.last_dial_error(peer) {
            Some(error) => PeerConnection::Failed(error),
            None if local_member.transport.is_connected(peer) => PeerConnection::Connected,
            None => PeerConnection::Unknown,
        }
    }
}

/// Explains, for each peer, why no data is exchanged with it. In these messages, a *session* is one round of
/// anti-entropy.
fn describe_isolation(status: &Status, connection_to: &dyn Fn(NodeId) -> PeerConnection) -> String {
    let peers = status.members.iter().filter(|peer| peer.id != status.node);
    let local = status.members.iter().find(|member| member.id == status.node);
    let local_address = local.and_then(|member| member.gossip.as_deref()).unwrap_or("its address");
    let describe_peer = |peer: &MemberStatus| {
        let name = &peer.name;
        match (peer.state, connection_to(peer.id)) {
            (LivenessState::Down, PeerConnection::Failed(error)) => {
                format!("{name} cannot be reached ({error})")
            }
            (LivenessState::Down, PeerConnection::Connected) => format!(
                "{name} is reachable, but cannot reach this node at {local_address}: check that address (--advertise), and allow UDP \
                 and TCP to it"
            ),
            (LivenessState::Down, PeerConnection::Unknown) => format!("{name} is down"),
            (_, PeerConnection::Failed(error)) => {
                format!(
                    "heartbeats arrive from {name}, but connecting to it fails ({error}): allow TCP on the gossip port"
                )
            }
            (_, _) => {
                match status.majority_repair.last_error.as_ref().filter(|error| error.peer == peer.id) {
                    Some(error) => {
                        format!("{name} is reachable, but no session with it completes ({})", error.message)
                    }
                    None => format!("{name} is reachable, but no session with it completes"),
                }
            }
        }
    };
    format_truncated_list(&peers.map(describe_peer).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::state::test_status;

    fn member(id: u64, state: LivenessState) -> MemberStatus {
        MemberStatus {
            zone: None,
            is_zone_confirmed: true,
            id: NodeId(id),
            name: format!("n{id}"),
            state,
            connection_only_since: None,
            link_broken_since: None,
            leaving: false,
            is_catching_up: false,
            is_behind: false,
            joined_ms: None,
            started_ms: None,
            gossip: None,
            http: None,
            root: None,
            last_identical_ms: None,
            has_all_data_until_ms: None,
            session: None,
            skew_ms: 0,
        }
    }

    #[test]
    fn describes_why_each_peer_is_unreachable() {
        let states = [LivenessState::Alive, LivenessState::Down, LivenessState::Down, LivenessState::Alive];
        let members = (1..).zip(states).map(|(id, state)| member(id, state)).collect();
        let mut status = Status { members, ..test_status() };
        let connection_to = |peer| match peer {
            NodeId(3) => PeerConnection::Unknown,
            NodeId(5) => PeerConnection::Connected,
            _ => PeerConnection::Failed("b:7711 cannot be resolved".to_owned()),
        };
        assert_eq!(
            describe_isolation(&status, &connection_to),
            "n2 cannot be reached (b:7711 cannot be resolved), n3 is down, heartbeats arrive from n4, but connecting to it \
             fails (b:7711 cannot be resolved): allow TCP on the gossip port"
        );
        status.members.extend((5..9).map(|id| member(id, LivenessState::Down)));
        assert!(describe_isolation(&status, &connection_to).ends_with(" and 4 more"));
        status.members.retain(|member| matches!(member.id, NodeId(1 | 5)));
        status.members[0].gossip = Some("a:7711".to_owned());
        let reason = describe_isolation(&status, &connection_to);
        assert!(reason.starts_with("n5 is reachable, but cannot reach this node at a:7711"), "{reason}");
    }

    #[test]
    fn logs_changed_isolation_cause_at_most_once_per_interval() {
        let (mut logger, start) = (ConnectivityLogger::default(), Instant::now());
        let mut should_log =
            |message: &str, seconds| logger.passes_rate_limit(message, start + Duration::from_secs(seconds));
        assert!(should_log("n2 is down", 0));
        assert!(!should_log("n2 is down", 100) && !should_log("n2 cannot be resolved", 59));
        assert!(should_log("n2 cannot be resolved", 60) && !should_log("n2 is down", 61));
    }
}

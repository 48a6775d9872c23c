//! Why this node has met no other member for a while, or meets some by their connections alone: in words, for people.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use gossip::core::{MemberStatus, ServingState, SessionStatus, Status};
use gossip::liveness::LivenessState;
use model::NodeId;
use tokio::sync::watch;
use transport::{Refusal, RefusalCode};

use crate::driver::runtime::clock::wall_ms;
use crate::driver::state::{ActiveMember, NodeState};

/// Heartbeats that come later than this do not get through: they take longer than connections only at a start.
const HEARTBEAT_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The log is told this late at most.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Of other causes for the same the log is told this often at most: what a connection fails of may change with each attempt.
const CAUSE_CHANGE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// So many members are named, and the others counted.
const LISTED_NAMES_MAX: usize = 3;

/// A node that has met nobody for a while.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Isolation {
    /// Since when, milliseconds since 1970.
    pub since_ms: u64,
    /// Why, as far as this node knows: a clause, without a full stop.
    pub reason: String,
}

impl Isolation {
    /// All of it, as `/readyz`, `/v1/cluster` and the log say it: a sentence without a full stop.
    pub fn message(&self) -> String {
        format!(
            "nothing is exchanged with any other member, and what is written here is on no other disk: {}",
            self.reason
        )
    }
}

impl NodeState {
    /// Since when this node has exchanged nothing with any other member, and why; none where it has, or has nobody to meet.
    /// It may serve all the same: what it is told meanwhile it keeps to itself.
    pub fn isolation(&self) -> Option<Isolation> {
        let member = self.member()?;
        let now = member.timeline.now().mono;
        let since = member.status.borrow().last_exchange.isolated_since(now)?;
        let status = member.status.borrow().clone();
        let elapsed_ms = u64::try_from(now.saturating_sub(since).as_millis()).unwrap_or(u64::MAX);
        let reason = describe_isolation(&status, &|peer| PeerConnection::lookup(&member, peer));
        Some(Isolation { since_ms: wall_ms().saturating_sub(elapsed_ms), reason })
    }

    /// Which members answer by their connections alone, since no heartbeat gets through: a sentence without a full stop. All is
    /// replicated, but a machine that dies is found out late.
    pub fn blocked_heartbeats_message(&self) -> Option<String> {
        let member = self.member()?;
        let names = members_without_heartbeats(&member);
        (!names.is_empty()).then(|| {
            let names = join_truncated(&names);
            format!("no heartbeat gets through between this node and {names}: let UDP pass at the gossip port, both ways, as TCP does")
        })
    }

    /// Whether heartbeats of another member come.
    fn receives_heartbeats(&self) -> bool {
        let Some(member) = self.member() else { return false };
        let status = member.status.borrow();
        let sends_heartbeats = |peer: &MemberStatus| {
            peer.id != status.node
                && peer.state != LivenessState::Down
                && peer.connection_only_since.is_none()
        };
        status.members.iter().any(sends_heartbeats)
    }
}

/// What the log was told of this.
#[derive(Debug, Default)]
pub struct ConnectivityLogger {
    last_check: Option<Instant>,
    /// That nobody is met, and when that was told.
    last_isolation: Option<(String, Instant)>,
    heartbeats_blocked: bool,
    repair_stalled: bool,
}

impl ConnectivityLogger {
    /// Tells the log when it begins, when its cause is another one, and when it ends. To be called now and then.
    pub fn poll(&mut self, node_state: &NodeState) {
        let now = Instant::now();
        if self.last_check.is_some_and(|checked_at| now.duration_since(checked_at) < CHECK_INTERVAL) {
            return;
        }
        self.last_check = Some(now);
        let isolation = node_state.isolation().map(|isolation| isolation.message());
        match isolation {
            Some(message) if self.should_log(&message, now) => tracing::warn!("{message}"),
            None if self.last_isolation.take().is_some() => tracing::info!("other members are met again"),
            _ => {}
        }
        let stall = node_state.repair_stall();
        match (std::mem::replace(&mut self.repair_stalled, stall.is_some()), stall) {
            (false, Some(stall)) => tracing::warn!("{}", stall.description),
            (true, None) => tracing::info!("repairs with a majority complete again"),
            _ => {}
        }
        match (self.heartbeats_blocked, node_state.blocked_heartbeats_message()) {
            (false, Some(reason)) => {
                self.heartbeats_blocked = true;
                tracing::warn!("{reason}");
            }
            // Where nobody answers nobody can tell.
            (true, None) if node_state.receives_heartbeats() => {
                self.heartbeats_blocked = false;
                tracing::info!("heartbeats (UDP) get through to every member that answers");
            }
            _ => {}
        }
    }

    /// Whether the log is to be told this now. Then it counts as told.
    fn should_log(&mut self, message: &str, now: Instant) -> bool {
        let should_log = self.last_isolation.as_ref().is_none_or(|(previous, logged_at)| {
            previous != message && now.duration_since(*logged_at) >= CAUSE_CHANGE_LOG_INTERVAL
        });
        if should_log {
            self.last_isolation = Some((message.to_owned(), now));
        }
        should_log
    }
}

/// The names of the members that connections reach and heartbeats do not.
fn members_without_heartbeats(member: &ActiveMember) -> Vec<String> {
    let now = member.timeline.now().mono;
    // A long repair over a thin link crowds out heartbeats, which is no fault of a firewall.
    let is_long = |session: SessionStatus| {
        u128::from(wall_ms().saturating_sub(session.started_ms)) >= HEARTBEAT_GRACE_PERIOD.as_millis()
    };
    let lacks_heartbeats = |peer: &&MemberStatus| {
        peer.connection_only_since.is_some_and(|since| now >= since + HEARTBEAT_GRACE_PERIOD)
            && !peer.session.is_some_and(is_long)
    };
    let status = member.status.borrow();
    // The others send none to one that was removed.
    let is_member = status.serving != ServingState::Removed;
    status
        .members
        .iter()
        .filter(|_| is_member)
        .filter(lacks_heartbeats)
        .map(|peer| peer.name.clone())
        .collect()
}

/// This node's own connection to another member.
pub(crate) enum PeerConnection {
    Connected,
    /// None can be made, and why.
    Failed(String),
    /// There is none, or was none yet.
    Unknown,
}

impl PeerConnection {
    fn lookup(member: &ActiveMember, peer: NodeId) -> PeerConnection {
        match member.transport.last_dial_error(peer) {
            Some(error) => PeerConnection::Failed(error),
            None if member.transport.is_connected(peer) => PeerConnection::Connected,
            None => PeerConnection::Unknown,
        }
    }
}

fn describe_isolation(status: &Status, connection_to: &dyn Fn(NodeId) -> PeerConnection) -> String {
    let peers = status.members.iter().filter(|peer| peer.id != status.node);
    let local = status.members.iter().find(|member| member.id == status.node);
    let local_address =
        local.and_then(|local_address| local_address.gossip.as_deref()).unwrap_or("its address");
    let describe_peer = |peer: &MemberStatus| {
        let name = &peer.name;
        match (peer.state, connection_to(peer.id)) {
            (LivenessState::Down, PeerConnection::Failed(error)) => {
                format!("{name} cannot be reached ({error})")
            }
            (LivenessState::Down, PeerConnection::Connected) => format!(
                "{name} can be reached, and does not reach this node at {local_address}: see that this is right (--advertise), and let UDP and \
                 TCP pass there"
            ),
            (LivenessState::Down, PeerConnection::Unknown) => format!("{name} is down"),
            (_, PeerConnection::Failed(error)) => {
                format!(
                    "heartbeats of {name} come, and no connection can be made ({error}): let TCP pass at the gossip port"
                )
            }
            (_, _) => {
                match status.majority_repair.last_error.as_ref().filter(|error| error.peer == peer.id) {
                    Some(error) => {
                        format!("{name} answers, and no session with it completes ({})", error.message)
                    }
                    None => format!("{name} answers, and no session with it completes"),
                }
            }
        }
    };
    join_truncated(&peers.map(describe_peer).collect::<Vec<_>>())
}

/// The first of these, and how many there are beside them.
pub(crate) fn join_truncated(items: &[String]) -> String {
    let listed: Vec<&str> = items.iter().take(LISTED_NAMES_MAX).map(String::as_str).collect();
    match items.len().saturating_sub(LISTED_NAMES_MAX) {
        0 => listed.join(", "),
        omitted => format!("{} and {omitted} more", listed.join(", ")),
    }
}

// Which peers take no connection of this node for a reason that does not pass by itself: the two speak no common wire
// version. Nothing else shows it, since heartbeats go on, and deletes wait for such a pair. And whether they have another
// process in this one's place.

/// What such peers said last.
#[derive(Debug, Default)]
pub struct PeerRefusals {
    reasons: Mutex<BTreeMap<NodeId, String>>,
    duplicate_reporter: watch::Sender<Option<NodeId>>,
}

impl PeerRefusals {
    /// A peer has refused a connection.
    pub fn record_refusal(&self, peer: NodeId, refusal: &Refusal) {
        if refusal.code == RefusalCode::NoCommonVersion {
            self.reasons.lock().unwrap_or_else(PoisonError::into_inner).insert(peer, refusal.reason.clone());
        }
    }

    /// This member has another process in this one's place.
    pub fn record_duplicate(&self, reporter: NodeId) {
        self.duplicate_reporter.send_replace(Some(reporter));
    }

    /// Waits until a member has, mostly for ever, and names it once.
    pub async fn wait_for_duplicate_report(&self) -> NodeId {
        loop {
            // The sender lives in `self`.
            let _ = self.duplicate_reporter.subscribe().wait_for(Option::is_some).await;
            if let Some(reporter) = self.duplicate_reporter.send_replace(None) {
                return reporter;
            }
        }
    }

    /// A peer has taken one.
    pub fn clear_refusal(&self, peer: NodeId) {
        self.reasons.lock().unwrap_or_else(PoisonError::into_inner).remove(&peer);
    }

    /// What a peer said that takes none.
    pub fn reason_for(&self, peer: NodeId) -> Option<String> {
        self.reasons.lock().unwrap_or_else(PoisonError::into_inner).get(&peer).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::state::test_status;

    fn member(id: u64, state: LivenessState) -> MemberStatus {
        MemberStatus {
            id: NodeId(id),
            name: format!("n{id}"),
            state,
            connection_only_since: None,
            leaving: false,
            joined_ms: None,
            started_ms: None,
            gossip: None,
            http: None,
            root: None,
            last_identical_ms: None,
            complete_until_ms: None,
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
            "n2 cannot be reached (b:7711 cannot be resolved), n3 is down, heartbeats of n4 come, and no connection can \
             be made (b:7711 cannot be resolved): let TCP pass at the gossip port"
        );
        status.members.extend((5..9).map(|id| member(id, LivenessState::Down)));
        assert!(describe_isolation(&status, &connection_to).ends_with(" and 4 more"));
        status.members.retain(|member| matches!(member.id, NodeId(1 | 5)));
        status.members[0].gossip = Some("a:7711".to_owned());
        let reason = describe_isolation(&status, &connection_to);
        assert!(reason.starts_with("n5 can be reached, and does not reach this node at a:7711"), "{reason}");
    }

    #[test]
    fn logs_only_changed_causes_at_limited_rate() {
        let (mut logger, start) = (ConnectivityLogger::default(), Instant::now());
        let mut should_log =
            |message: &str, seconds| logger.should_log(message, start + Duration::from_secs(seconds));
        assert!(should_log("n2 is down", 0));
        assert!(!should_log("n2 is down", 100) && !should_log("n2 cannot be resolved", 59));
        assert!(should_log("n2 cannot be resolved", 60) && !should_log("n2 is down", 61));
    }

    #[test]
    fn retains_version_refusal_until_peer_accepts_connection() {
        let refusals = PeerRefusals::default();
        let (peer, reason) =
            (NodeId(7), "wire versions 2 to 2 were offered, this node speaks 3 to 4".to_owned());
        let refusal = |code| Refusal { code, reason: reason.clone() };
        refusals.record_refusal(peer, &refusal(RefusalCode::NotReady));
        assert_eq!(refusals.reason_for(peer), None);
        refusals.record_refusal(peer, &refusal(RefusalCode::NoCommonVersion));
        assert_eq!(refusals.reason_for(peer), Some(reason.clone()));
        refusals.clear_refusal(peer);
        assert_eq!(refusals.reason_for(peer), None);
    }
}

//! Why this node has met no other member for a while, or meets some by their connections alone: in words, for people.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use gossip::core::{MemberStatus, ServingState, SessionStatus, Status};
use gossip::liveness::LivenessState;
use model::NodeId;
use tokio::sync::watch;
use transport::{Refusal, RefusalCode};

use super::clock::wall_ms;
use super::member::{ActiveMember, NodeState};

/// Heartbeats that come later than this do not get through: they take longer than connections only at a start.
const UNHEARD_FOR: Duration = Duration::from_secs(5);

/// The log is told this late at most.
const LOOKED_EVERY: Duration = Duration::from_secs(5);

/// Of other causes for the same the log is told this often at most: what a connection fails of may change with each attempt.
const OTHERWISE_EVERY: Duration = Duration::from_secs(60);

/// So many members are named, and the others counted.
const NAMED_MAX: usize = 3;

/// A node that has met nobody for a while.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unmet {
    /// Since when, milliseconds since 1970.
    pub since_ms: u64,
    /// Why, as far as this node knows: a clause, without a full stop.
    pub why: String,
}

impl Unmet {
    /// All of it, as `/readyz`, `/v1/cluster` and the log say it: a sentence without a full stop.
    pub fn said(&self) -> String {
        format!(
            "nothing is exchanged with any other member, and what is written here is on no other disk: {}",
            self.why
        )
    }
}

impl NodeState {
    /// Since when this node has exchanged nothing with any other member, and why; none where it has, or has nobody to meet.
    /// It may serve all the same: what it is told meanwhile it keeps to itself.
    pub fn unmet(&self) -> Option<Unmet> {
        let member = self.member()?;
        let now = member.line.now().mono;
        let since = member.status.borrow().last_exchange.isolated_since(now)?;
        let status = member.status.borrow().clone();
        let ago = u64::try_from(now.saturating_sub(since).as_millis()).unwrap_or(u64::MAX);
        let why = why_unmet(&status, &|other| Way::to(&member, other));
        Some(Unmet { since_ms: wall_ms().saturating_sub(ago), why })
    }

    /// Which members answer by their connections alone, since no heartbeat gets through: a sentence without a full stop. All is
    /// replicated, but a machine that dies is found out late.
    pub fn no_datagrams(&self) -> Option<String> {
        let member = self.member()?;
        let names = unheard(&member);
        (!names.is_empty()).then(|| {
            let names = listed(&names);
            format!("no heartbeat gets through between this node and {names}: let UDP pass at the gossip port, both ways, as TCP does")
        })
    }

    /// Whether heartbeats of another member come.
    fn hears_somebody(&self) -> bool {
        let Some(member) = self.member() else { return false };
        let status = member.status.borrow();
        let is_heard = |other: &MemberStatus| {
            other.id != status.node
                && other.state != LivenessState::Down
                && other.connection_only_since.is_none()
        };
        status.members.iter().any(is_heard)
    }
}

/// What the log was told of this.
#[derive(Debug, Default)]
pub struct Told {
    looked: Option<Instant>,
    /// That nobody is met, and when that was told.
    unmet: Option<(String, Instant)>,
    no_datagrams: bool,
    repair_stalled: bool,
}

impl Told {
    /// Tells the log when it begins, when its cause is another one, and when it ends. To be called now and then.
    pub fn look(&mut self, node_state: &NodeState) {
        let now = Instant::now();
        if self.looked.is_some_and(|at| now.duration_since(at) < LOOKED_EVERY) {
            return;
        }
        self.looked = Some(now);
        let unmet = node_state.unmet().map(|unmet| unmet.said());
        match unmet {
            Some(said) if self.is_news(&said, now) => tracing::warn!("{said}"),
            None if self.unmet.take().is_some() => tracing::info!("other members are met again"),
            _ => {}
        }
        let stall = node_state.repair_stall();
        match (std::mem::replace(&mut self.repair_stalled, stall.is_some()), stall) {
            (false, Some(stall)) => tracing::warn!("{}", stall.description),
            (true, None) => tracing::info!("repairs with a majority complete again"),
            _ => {}
        }
        match (self.no_datagrams, node_state.no_datagrams()) {
            (false, Some(why)) => {
                self.no_datagrams = true;
                tracing::warn!("{why}");
            }
            // Where nobody answers nobody can tell.
            (true, None) if node_state.hears_somebody() => {
                self.no_datagrams = false;
                tracing::info!("heartbeats (UDP) get through to every member that answers");
            }
            _ => {}
        }
    }

    /// Whether the log is to be told this now. Then it counts as told.
    fn is_news(&mut self, said: &str, now: Instant) -> bool {
        let is_news = self
            .unmet
            .as_ref()
            .is_none_or(|(before, at)| before != said && now.duration_since(*at) >= OTHERWISE_EVERY);
        if is_news {
            self.unmet = Some((said.to_owned(), now));
        }
        is_news
    }
}

/// The names of the members that connections reach and heartbeats do not.
fn unheard(member: &ActiveMember) -> Vec<String> {
    let now = member.line.now().mono;
    // A long repair over a thin link crowds out heartbeats, which is no fault of a firewall.
    let is_long = |session: SessionStatus| {
        u128::from(wall_ms().saturating_sub(session.started_ms)) >= UNHEARD_FOR.as_millis()
    };
    let is_unheard = |other: &&MemberStatus| {
        other.connection_only_since.is_some_and(|since| now >= since + UNHEARD_FOR)
            && !other.session.is_some_and(is_long)
    };
    let status = member.status.borrow();
    // The others send none to one that was removed.
    let is_member = status.serving != ServingState::Removed;
    status.members.iter().filter(|_| is_member).filter(is_unheard).map(|other| other.name.clone()).collect()
}

/// This node's own connection to another member.
pub(crate) enum Way {
    Stands,
    /// None can be made, and why.
    Fails(String),
    /// There is none, or was none yet.
    Unknown,
}

impl Way {
    fn to(member: &ActiveMember, other: NodeId) -> Way {
        match member.transport.last_dial_error(other) {
            Some(trouble) => Way::Fails(trouble),
            None if member.transport.is_connected(other) => Way::Stands,
            None => Way::Unknown,
        }
    }
}

fn why_unmet(status: &Status, way: &dyn Fn(NodeId) -> Way) -> String {
    let others = status.members.iter().filter(|other| other.id != status.node);
    let own = status.members.iter().find(|member| member.id == status.node);
    let own = own.and_then(|own| own.gossip.as_deref()).unwrap_or("its address");
    let why = |other: &MemberStatus| {
        let name = &other.name;
        match (other.state, way(other.id)) {
            (LivenessState::Down, Way::Fails(trouble)) => format!("{name} cannot be reached ({trouble})"),
            (LivenessState::Down, Way::Stands) => format!(
                "{name} can be reached, and does not reach this node at {own}: see that this is right (--advertise), and let UDP and \
                 TCP pass there"
            ),
            (LivenessState::Down, Way::Unknown) => format!("{name} is down"),
            (_, Way::Fails(trouble)) => {
                format!(
                    "heartbeats of {name} come, and no connection can be made ({trouble}): let TCP pass at the gossip port"
                )
            }
            (_, _) => match status.majority_repair.last_error.as_ref().filter(|error| error.peer == other.id)
            {
                Some(error) => {
                    format!("{name} answers, and no session with it completes ({})", error.message)
                }
                None => format!("{name} answers, and no session with it completes"),
            },
        }
    };
    listed(&others.map(why).collect::<Vec<_>>())
}

/// The first of these, and how many there are beside them.
pub(super) fn listed(all: &[String]) -> String {
    let named: Vec<&str> = all.iter().take(NAMED_MAX).map(String::as_str).collect();
    match all.len().saturating_sub(NAMED_MAX) {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

// Which peers take no connection of this node for a reason that does not pass by itself: the two speak no common wire
// version. Nothing else shows it, since heartbeats go on, and deletes wait for such a pair. And whether they have another
// process in this one's place.

/// What such peers said last.
#[derive(Debug, Default)]
pub struct Refusals {
    said: Mutex<BTreeMap<NodeId, String>>,
    as_copy: watch::Sender<Option<NodeId>>,
}

impl Refusals {
    /// A peer has refused a connection.
    pub fn refused(&self, peer: NodeId, refusal: &Refusal) {
        if refusal.code == RefusalCode::NoCommonVersion {
            self.said.lock().unwrap_or_else(PoisonError::into_inner).insert(peer, refusal.reason.clone());
        }
    }

    /// This member has another process in this one's place.
    pub fn as_copy(&self, by: NodeId) {
        self.as_copy.send_replace(Some(by));
    }

    /// Waits until a member has, mostly for ever, and names it once.
    pub async fn next_as_copy(&self) -> NodeId {
        loop {
            // The sender lives in `self`.
            let _ = self.as_copy.subscribe().wait_for(Option::is_some).await;
            if let Some(by) = self.as_copy.send_replace(None) {
                return by;
            }
        }
    }

    /// A peer has taken one.
    pub fn taken(&self, peer: NodeId) {
        self.said.lock().unwrap_or_else(PoisonError::into_inner).remove(&peer);
    }

    /// What a peer said that takes none.
    pub fn of(&self, peer: NodeId) -> Option<String> {
        self.said.lock().unwrap_or_else(PoisonError::into_inner).get(&peer).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::member::status_of_nobody;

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
    fn each_member_that_is_not_met_has_its_reason() {
        let states = [LivenessState::Alive, LivenessState::Down, LivenessState::Down, LivenessState::Alive];
        let members = (1..).zip(states).map(|(id, state)| member(id, state)).collect();
        let mut status = Status { members, ..status_of_nobody() };
        let way = |other| match other {
            NodeId(3) => Way::Unknown,
            NodeId(5) => Way::Stands,
            _ => Way::Fails("b:7711 cannot be resolved".to_owned()),
        };
        assert_eq!(
            why_unmet(&status, &way),
            "n2 cannot be reached (b:7711 cannot be resolved), n3 is down, heartbeats of n4 come, and no connection can \
             be made (b:7711 cannot be resolved): let TCP pass at the gossip port"
        );
        status.members.extend((5..9).map(|id| member(id, LivenessState::Down)));
        assert!(why_unmet(&status, &way).ends_with(" and 4 more"));
        status.members.retain(|member| matches!(member.id, NodeId(1 | 5)));
        status.members[0].gossip = Some("a:7711".to_owned());
        let why = why_unmet(&status, &way);
        assert!(why.starts_with("n5 can be reached, and does not reach this node at a:7711"), "{why}");
    }

    #[test]
    fn the_log_is_told_another_cause_and_not_each_time() {
        let (mut told, began) = (Told::default(), Instant::now());
        let mut is_news = |said: &str, seconds| told.is_news(said, began + Duration::from_secs(seconds));
        assert!(is_news("n2 is down", 0));
        assert!(!is_news("n2 is down", 100) && !is_news("n2 cannot be resolved", 59));
        assert!(is_news("n2 cannot be resolved", 60) && !is_news("n2 is down", 61));
    }

    #[test]
    fn what_does_not_pass_by_itself_is_told_until_the_peer_takes_a_connection() {
        let refusals = Refusals::default();
        let (peer, reason) =
            (NodeId(7), "wire versions 2 to 2 were offered, this node speaks 3 to 4".to_owned());
        let refusal = |code| Refusal { code, reason: reason.clone() };
        refusals.refused(peer, &refusal(RefusalCode::NotReady));
        assert_eq!(refusals.of(peer), None);
        refusals.refused(peer, &refusal(RefusalCode::NoCommonVersion));
        assert_eq!(refusals.of(peer), Some(reason.clone()));
        refusals.taken(peer);
        assert_eq!(refusals.of(peer), None);
    }
}

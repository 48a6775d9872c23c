//! Reports the live members that this node's frames do not reach.

use api::WarningType;
use gossip::core::{MemberStatus, Status};
use model::NodeId;
use service::{UnixMillis, Warning};

use crate::host::clock::wall_ms;
use crate::member::state::NodeState;
use crate::member::text::format_truncated_list;

/// A node that can reach no member of a large cluster must not cause a time series for each.
const METRIC_SERIES_MAX: usize = 50;

impl NodeState {
    pub(super) fn broken_link_warning(&self) -> Option<Warning> {
        let member = self.member()?;
        let status = member.status.borrow();
        let since = unreached_members(&status).filter_map(|peer| peer.link_broken_since).min()?;
        let elapsed = member.monotonic_clock.now().mono.saturating_sub(since);
        let describe = |peer: &MemberStatus| {
            let cause = member.transport.last_dial_error(peer.id).unwrap_or_else(|| "no response".to_owned());
            format!("from {} to {} ({cause})", status.name, peer.name)
        };
        let links: Vec<String> = unreached_members(&status).map(describe).collect();
        Some(Warning {
            kind: WarningType::LinkBroken.name().to_owned(),
            since: Some(UnixMillis(wall_ms().saturating_sub(elapsed.as_millis() as u64))),
            detail: format!(
                "The link is broken {}, although both ends are alive. Other members pass the writes on if they can. \
                 Allow TCP to the gossip port in both directions, and check that the link is not saturated.",
                format_truncated_list(&links)
            ),
        })
    }

    pub fn members_with_broken_link(&self) -> Vec<NodeId> {
        let Some(member) = self.member() else { return Vec::new() };
        unreached_members(&member.status.borrow()).map(|peer| peer.id).collect()
    }

    /// Returns the names of the members to which the link is broken.
    pub(super) fn broken_link_members(&self) -> Vec<String> {
        let Some(member) = self.member() else { return Vec::new() };
        let status = member.status.borrow();
        unreached_members(&status).take(METRIC_SERIES_MAX).map(|peer| peer.name.clone()).collect()
    }
}

fn unreached_members(status: &Status) -> impl Iterator<Item = &MemberStatus> {
    status.members.iter().filter(|member| member.link_broken_since.is_some())
}

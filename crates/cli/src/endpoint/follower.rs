//! Handles endpoints that turn out to be followers. A follower does not know the membership, so a command that
//! needs it either asks a member that the follower names, or tells the user to do so.

use std::time::Duration;

use client::{ClusterView, FollowerView};
use command::error::CliError;
use command::explain::join_causes;
use command::output::sanitize;
use command::test_timeouts::response_timeout;

use super::RemoteClient;

/// The timeout for requests to a member that a follower names.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of addresses that are tried in the search for a member.
const CANDIDATES_MAX: usize = 8;

/// Returns whether the node that sent `view` is a follower. Only a follower has no gossip address.
pub(crate) fn is_follower(view: &ClusterView) -> bool {
    view.members.is_empty() && view.node.gossip.is_empty()
}

impl RemoteClient {
    /// Returns an error that names a member if the node is a follower. If the request fails, the check passes
    /// and the node decides on the actual request.
    pub(crate) async fn refuse_follower(&self) -> Result<(), CliError> {
        let Ok(view) = self.client.followers().await else { return Ok(()) };
        view.follower.map_or(Ok(()), |follower| Err(member_required_error(&view.node, &follower)))
    }

    /// Returns an error if the node is a follower that does not hold all keys under `prefix`.
    pub(crate) async fn check_scope(&self, prefix: &[u8]) -> Result<(), CliError> {
        let view = self.client.followers().await?;
        let Some(scope) = view.scope.map(|scope| scope.join(",")) else { return Ok(()) };
        if scope.parse().is_ok_and(|scope: model::Scope| scope.covers(prefix)) {
            return Ok(());
        }
        Err(CliError::Failed(sanitize(&format!(
            "{} is a follower that holds only {scope}, and this command needs other keys too",
            view.node
        ))))
    }

    /// Returns a client for a member of the follower's cluster, and that member's view. `view` is the
    /// follower's own view.
    pub(crate) async fn connect_to_member_above(
        &self,
        view: &ClusterView,
    ) -> Result<(Self, ClusterView), CliError> {
        let follower = self.client.followers().await?.follower.unwrap_or_default();
        let mut reasons = Vec::new();
        for address in member_candidates(&follower).take(CANDIDATES_MAX) {
            if address == service::REDACTED_URL {
                reasons.push(
                    "the follower shows their addresses only to a token that was created with --admin"
                        .to_owned(),
                );
                break;
            }
            match self.connect_to_member_at(address, view).await {
                Ok(member) => return Ok(member),
                Err(error) => {
                    reasons.push(format!(
                        "the request to {address} failed: {}",
                        error.message().unwrap_or_default()
                    ));
                }
            }
        }
        let reason =
            if reasons.is_empty() { "the follower knows none".to_owned() } else { join_causes(reasons) };
        Err(CliError::Failed(sanitize(&format!(
            "{} is a follower, and this command also needs a member of its cluster, but {reason}",
            view.node.name
        ))))
    }

    async fn connect_to_member_at(
        &self,
        address: &str,
        follower_view: &ClusterView,
    ) -> Result<(Self, ClusterView), CliError> {
        let remote = self.connect_to_peer(address, response_timeout(MEMBER_TIMEOUT))?;
        let view = remote.client.cluster().await?;
        if view.own().is_none() {
            return Err(CliError::Failed(format!("{address} is not a member")));
        }
        if follower_view.cluster.is_some_and(|cluster| view.cluster != Some(cluster)) {
            return Err(CliError::Failed(format!("{address} belongs to another cluster")));
        }
        Ok((remote, view))
    }
}

/// Returns the addresses that may lead to a member, best first. A seed may also be a relay.
fn member_candidates(follower: &FollowerView) -> impl Iterator<Item = &String> {
    follower.member.iter().chain(&follower.seeds)
}

fn member_required_error(name: &str, follower: &FollowerView) -> CliError {
    let address = member_candidates(follower).find(|address| *address != service::REDACTED_URL);
    let address = address.map_or("and a member's URL", String::as_str);
    CliError::Failed(sanitize(&format!(
        "{name} is a follower, and this command needs a member: run it with --endpoint {address}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_does_not_offer_a_hidden_address() {
        let follower = FollowerView { member: Some(service::REDACTED_URL.into()), ..FollowerView::default() };
        let message = member_required_error("f1", &follower).message().unwrap();
        assert!(message.ends_with("run it with --endpoint and a member's URL"), "{message}");
    }

    #[test]
    fn error_names_the_member_or_else_a_seed() {
        let mut follower = FollowerView { seeds: vec!["http://seed:1".into()], ..FollowerView::default() };
        let message = |follower: &FollowerView| member_required_error("f1", follower).message().unwrap();
        assert!(message(&follower).ends_with("--endpoint http://seed:1"));
        follower.member = Some("n1:7710\n".into());
        assert_eq!(
            message(&follower),
            "f1 is a follower, and this command needs a member: run it with --endpoint n1:7710\u{fffd}"
        );
    }
}

//! Chooses the node for an export, and says why its data may be incomplete.

use api::{Liveness, WarningType};
use client::ClusterView;
use command::error::CliError;
use command::output::sanitize;

use crate::endpoint::{EndpointArgs, RemoteClient, is_catching_up, is_follower};

/// A reason to prefer another node. Later variants are worse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Doubt {
    Stale,
    CutOff,
    DataLost,
    NotServing,
}

impl Doubt {
    fn of(view: &ClusterView, is_catching_up: bool) -> Option<Self> {
        use WarningType::{
            DataLost, Isolated, NoUpstream, RepairStalled, ReplicaDamaged, ReplicaDiffers, Stale,
        };
        let warns = |kinds: &[WarningType]| {
            view.node.warnings.iter().any(|warning| kinds.iter().any(|kind| kind.name() == warning.kind))
        };
        let down = view.members.iter().filter(|member| member.liveness == Liveness::Down).count();
        let is_unready = view.node.ready == Some(false);
        // A member that is catching up, or a follower that is too stale for reads, still exports the copy that it has.
        let has_stale_copy = is_catching_up || (is_follower(view) && !view.root.is_empty());
        let doubts = [
            (Self::NotServing, (is_unready && !has_stale_copy) || warns(&[ReplicaDamaged])),
            (Self::DataLost, warns(&[DataLost]) || view.damage.as_ref().is_some_and(|damage| !damage.healed)),
            (Self::CutOff, warns(&[Isolated, NoUpstream]) || (down > 0 && 2 * down >= view.members.len())),
            (Self::Stale, is_unready || is_catching_up || warns(&[RepairStalled, ReplicaDiffers, Stale])),
        ];
        doubts.into_iter().find_map(|(doubt, applies)| applies.then_some(doubt))
    }

    pub fn describe(self, node: &str) -> String {
        let reason = match self {
            Self::Stale => "may lack recent writes",
            Self::CutOff => "is cut off from the majority, and may lack recent writes",
            Self::DataLost => "has lost data that no member could heal",
            Self::NotServing => "was not ready",
        };
        format!("{} {reason}", sanitize(node))
    }
}

pub(super) struct Source {
    pub remote: RemoteClient,
    pub view: ClusterView,
    pub doubt: Option<Doubt>,
}

/// Among the endpoints that hold `prefix`, returns the first without a doubt, or else the best one.
pub(super) async fn choose(endpoints: &EndpointArgs, prefix: &[u8]) -> Result<Source, CliError> {
    let (mut doubtful, mut errors) = (Vec::new(), Vec::new());
    for remote in endpoints.connect_each()? {
        match endpoints.with_failover_timeout(inspect(remote, prefix)).await {
            Ok(source) if source.doubt.is_none() => return Ok(source),
            Ok(source) => doubtful.push(source),
            Err(error) => errors.push(error),
        }
    }
    doubtful.into_iter().min_by_key(|source| source.doubt).ok_or_else(|| match errors.len() {
        0 | 1 => errors.pop().unwrap_or(CliError::Refused("no --endpoint was given".to_owned())),
        _ => CliError::Failed(
            Vec::from_iter(errors.iter().filter_map(CliError::message)).join("; the next endpoint: "),
        ),
    })
}

async fn inspect(remote: RemoteClient, prefix: &[u8]) -> Result<Source, CliError> {
    let view = remote.client.cluster().await?;
    if is_follower(&view) {
        remote.check_scope(prefix).await?;
    }
    let doubt = Doubt::of(&view, is_catching_up(&view));
    if doubt == Some(Doubt::NotServing) {
        remote.ensure_ready().await?;
    }
    Ok(Source { remote, view, doubt })
}

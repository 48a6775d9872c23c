//! Gives `mangrove bundle`, which has its own crate, the connection options of the other commands.

use std::time::Duration;

use ::bundle::cli::{Connector, Member};
use client::{Client, ClientOptions, Liveness, MemberView};
use command::error::CliError;
use futures_util::future::join_all;

use crate::endpoint::{EndpointArgs, RemoteClient, is_follower};

const MEMBER_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) type BundleArgs = ::bundle::cli::BundleArgs<EndpointArgs>;

impl Connector for EndpointArgs {
    fn client(&self, options: ClientOptions) -> Result<Client, CliError> {
        Ok(self.connect_with_options(options)?.client)
    }

    fn endpoints_with_own_ca(&self) -> Vec<String> {
        self.names().filter(|_| self.has_own_ca()).map(str::to_owned).collect()
    }

    async fn members(&self) -> Result<Vec<Member>, CliError> {
        let (mut remote, mut view) = self.connect_preferring_member().await?;
        if is_follower(&view) {
            (remote, view) = remote.connect_to_member_above(&view).await?;
        }
        // An advertised address may be unreachable from here, and an endpoint may be a load balancer, so both are tried.
        let identify = async |endpoint: RemoteClient| {
            Some((self.with_failover_timeout(endpoint.client.cluster()).await.ok()?.node.id, endpoint.client))
        };
        let endpoints = join_all(self.connect_each()?.into_iter().map(identify)).await;
        let to_member = |member: &MemberView| {
            let given = endpoints
                .iter()
                .flatten()
                .filter(|(id, _)| *id == member.id)
                .map(|(_, client)| client.clone());
            let advertised = member
                .http
                .as_ref()
                .and_then(|address| remote.connect_to_peer(address, MEMBER_IDLE_TIMEOUT).ok());
            Member {
                name: member.name.clone(),
                is_down: member.liveness == Liveness::Down,
                clients: given.chain(advertised.map(|peer| peer.client.allow_slow_transfers())).collect(),
            }
        };
        Ok(view.members.iter().map(to_member).collect())
    }
}

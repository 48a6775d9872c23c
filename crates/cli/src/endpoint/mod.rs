//! Selects the nodes that a command sends its requests to, and builds clients for them.

mod credentials;
mod follower;

use std::fs::File;
use std::future::Future;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Once;
use std::time::Duration;

use clap::Args;
use client::{Client, ClientOptions, ClusterView, Credentials, MemberView, RemovedView};
use command::error::CliError;
use command::explain::{explain_client_setup, join_causes};
use command::output::{sanitize, warn_at_terminal};
use command::test_timeouts::response_timeout;
use futures_util::future::join_all;
use service::find_node;
use settings::Settings;
use settings::values::expand_path;

pub(crate) use self::credentials::CredentialArgs;
pub(crate) use self::follower::is_follower;

/// The timeout for a readiness check.
const READINESS_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for checking which node responds at the address of a member.
const TARGET_NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// The environment variable that holds an access token.
pub(crate) const ACCESS_TOKEN_VARIABLE: &str = "MANGROVE_TOKEN";

/// Connection options
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct EndpointArgs {
    /// HTTP addresses of nodes, comma-separated or repeated. If one fails, the next is tried [default: the
    /// local node at MANGROVE_HTTP, or http://127.0.0.1:7710]
    #[arg(
        long,
        value_name = "URL",
        env = "MANGROVE_ENDPOINTS",
        hide_env_values = true,
        value_delimiter = ','
    )]
    endpoint: Vec<String>,

    /// With several endpoints, how long to wait for one before also trying the next
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = humantime::parse_duration)]
    next_after: Duration,

    #[command(flatten)]
    credentials: CredentialArgs,
}

/// How to look up a member's name at a follower, which does not know the membership.
#[derive(Debug, Clone, Copy)]
pub(crate) enum OnFollower {
    /// Fail with an error that names a member.
    Refuse,
    /// Use the membership of a member that the follower names.
    AskMember,
}

/// How well an endpoint suits a command, from best to worst.
#[derive(Debug, Clone, Copy)]
enum Rank {
    /// The search ends at this endpoint.
    Ideal,
    /// The first such endpoint is used if none is ideal.
    Acceptable,
    /// The last such endpoint is used if there is no better one.
    LastResort,
}

type ProbeResult = Result<(RemoteClient, ClusterView), CliError>;

impl EndpointArgs {
    /// Returns a client that fails over between the endpoints. Connections are opened on first use.
    pub(crate) fn connect(&self) -> Result<RemoteClient, CliError> {
        self.connect_with_options(no_retry_options())
    }

    pub(crate) fn connect_with_options(&self, options: ClientOptions) -> Result<RemoteClient, CliError> {
        let credentials = self.credentials.load()?;
        if self.addresses().is_empty() {
            return RemoteClient::local(credentials, options);
        }
        let given = Vec::from_iter(self.names().map(str::to_owned));
        let remote = RemoteClient::new((!self.endpoint.is_empty()).then_some(&given), credentials, options)?;
        // `next_after` sets the hedge delay: how long to wait for one endpoint before also trying the next.
        Ok(RemoteClient { client: remote.client.next_after(self.next_after), ..remote })
    }

    /// Returns the endpoints of the clients that were built so far, or none if they use the local node.
    pub(crate) fn addresses(&self) -> &[String] {
        if !self.endpoint.is_empty() {
            return &self.endpoint;
        }
        self.credentials.listed_endpoints()
    }

    /// Returns whether the clients trust a CA file instead of the system's certificates.
    pub(crate) fn has_own_ca(&self) -> bool {
        self.credentials.load().is_ok_and(|credentials| credentials.ca_pem().is_some())
    }

    /// Returns a separate client for each endpoint.
    pub(crate) fn connect_each(&self) -> Result<Vec<RemoteClient>, CliError> {
        let credentials = self.credentials.load()?;
        if self.addresses().is_empty() {
            return Ok(vec![RemoteClient::local(credentials, no_retry_options())?]);
        }
        self.names().map(|address| RemoteClient::at(address, credentials, no_retry_options())).collect()
    }

    /// Asks all endpoints for their view of the cluster, and returns each address with its result.
    pub(crate) async fn probe_each(&self) -> Result<Vec<(&str, ProbeResult)>, CliError> {
        let probe = async |remote: RemoteClient| {
            let view = self.with_failover_timeout(remote.client.cluster()).await?;
            Ok((remote, view))
        };
        let results = join_all(self.connect_each()?.into_iter().map(probe)).await;
        Ok(self.names().zip(results).collect())
    }

    /// Returns a name for each result of [`Self::connect_each`].
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        let addresses =
            self.addresses().iter().map(|address| address.trim()).filter(|address| !address.is_empty());
        addresses.chain(self.addresses().is_empty().then_some("the local node"))
    }

    /// Awaits `response`. If there are several endpoints, the wait is limited to `--next-after`, so that the
    /// caller can try the next endpoint.
    pub(crate) async fn with_failover_timeout<T, E: Into<CliError>>(
        &self,
        response: impl Future<Output = Result<T, E>>,
    ) -> Result<T, CliError> {
        if self.addresses().len() < 2 {
            return response.await.map_err(E::into);
        }
        let timeout_error =
            || CliError::Failed(format!("no node responded within {:?}; see --next-after", self.next_after));
        tokio::time::timeout(self.next_after, response).await.map_err(|_| timeout_error())?.map_err(E::into)
    }

    /// Returns a client for the first endpoint that is ready, or else for one that is catching up. The client does not fail
    /// over, so use it for a series of requests that must all go to one node.
    pub(crate) async fn connect_to_first_ready(&self) -> Result<RemoteClient, CliError> {
        self.connect_to_first(RemoteClient::ensure_serving).await
    }

    /// Like `connect_to_first_ready`, but skips followers.
    pub(crate) async fn connect_to_first_ready_member(&self) -> Result<RemoteClient, CliError> {
        self.connect_to_first(async |remote: &RemoteClient| {
            remote.ensure_serving().await?;
            remote.refuse_follower().await
        })
        .await
    }

    /// Like `connect_to_first_ready_member`, but also accepts a member that has lost data, and waits for a restore.
    pub(crate) async fn connect_for_restore(&self) -> Result<RemoteClient, CliError> {
        self.connect_to_first(async |remote: &RemoteClient| {
            if let Err(error) = remote.ensure_serving().await
                && !remote
                    .client
                    .cluster()
                    .await
                    .is_ok_and(|view| loss_warning(&view).is_some() && !is_second_cluster(&view))
            {
                return Err(error);
            }
            remote.refuse_follower().await
        })
        .await
    }

    /// Returns a client for the first endpoint that passes `check`, and prefers one that reaches a majority.
    async fn connect_to_first(
        &self,
        check: impl AsyncFn(&RemoteClient) -> Result<(), CliError>,
    ) -> Result<RemoteClient, CliError> {
        let (remote, ()) = self
            .connect_to_best(async |remote| {
                self.with_failover_timeout(check(remote)).await?;
                let is_ideal = self.addresses().len() < 2 || remote.client.reaches_majority().await;
                Ok((if is_ideal { Rank::Ideal } else { Rank::Acceptable }, ()))
            })
            .await?;
        Ok(remote)
    }

    /// Probes the endpoints in order, and returns the one that [`Rank`] prefers, with the response to its probe. If
    /// every probe fails, the error has each one's cause.
    async fn connect_to_best<T>(
        &self,
        probe: impl AsyncFn(&RemoteClient) -> Result<(Rank, T), CliError>,
    ) -> Result<(RemoteClient, T), CliError> {
        let mut acceptable = None;
        let mut last_resort = None;
        let mut errors = Vec::new();
        for (remote, name) in self.connect_each()?.into_iter().zip(self.names()) {
            match probe(&remote).await {
                Ok((Rank::Ideal, response)) => return Ok((remote, response)),
                Ok((Rank::Acceptable, response)) => acceptable = acceptable.or(Some((remote, response))),
                Ok((Rank::LastResort, response)) => last_resort = Some((remote, response)),
                Err(error) => errors.push((name, error)),
            }
        }
        acceptable.or(last_resort).ok_or_else(|| combine_errors(errors))
    }

    /// Like `connect_to_best`, but ranks each node by its view of the cluster.
    async fn connect_by_view(&self, rank: impl Fn(&ClusterView) -> Rank) -> ProbeResult {
        self.connect_to_best(async |remote| {
            let view = self.with_failover_timeout(remote.client.cluster()).await?;
            Ok((rank(&view), view))
        })
        .await
    }

    /// Returns a client for the first endpoint whose node is a cluster member, and that node's view of the
    /// cluster. If none is a member, uses the first node that responds.
    pub(crate) async fn connect_to_first_member(&self) -> Result<(RemoteClient, ClusterView), CliError> {
        self.connect_by_view(|view| {
            let is_member = view.members.iter().any(|member| member.id == view.node.id);
            if is_member { Rank::Ideal } else { Rank::Acceptable }
        })
        .await
    }

    /// Like `connect`, but also returns the responding node's view of the cluster. If that node is a follower
    /// and another endpoint is a member, uses that member instead.
    pub(crate) async fn connect_preferring_member(&self) -> Result<(RemoteClient, ClusterView), CliError> {
        let remote = self.connect()?;
        let view = remote.client.cluster().await?;
        if is_follower(&view) { self.connect_to_first_member().await } else { Ok((remote, view)) }
    }

    /// Like `connect_preferring_member`, but returns an error that names a member instead of a follower.
    pub(crate) async fn connect_refusing_follower(&self) -> Result<(RemoteClient, ClusterView), CliError> {
        let (remote, view) = self.connect_preferring_member().await?;
        if is_follower(&view) {
            remote.refuse_follower().await?;
        }
        Ok((remote, view))
    }

    /// Returns a client for the node with the given name or ID. If that node is not one of the endpoints, its
    /// address is taken from the membership. `on_follower` applies if only followers respond.
    pub(crate) async fn connect_by_name(
        &self,
        name_or_id: &str,
        on_follower: OnFollower,
    ) -> Result<RemoteClient, CliError> {
        let (mut remote, mut view) = self
            .connect_by_view(|view| {
                if is_responding_node(view, name_or_id) {
                    Rank::Ideal
                } else if is_follower(view) {
                    Rank::LastResort
                } else {
                    Rank::Acceptable
                }
            })
            .await?;
        if is_responding_node(&view, name_or_id) {
            return Ok(remote);
        }
        if is_follower(&view) {
            match on_follower {
                OnFollower::Refuse => remote.refuse_follower().await?,
                OnFollower::AskMember => (remote, view) = remote.connect_to_member_above(&view).await?,
            }
        }
        remote.connect_to_member(find_member(&view, name_or_id)?).await
    }

    /// Like `connect`, but applies `timeout` to connecting and to each request.
    pub(crate) fn connect_with_timeout(&self, timeout: Duration) -> Result<RemoteClient, CliError> {
        self.connect_with_options(timeout_options(timeout))
    }
}

/// Returns the error of a command that has failed at each of these endpoints.
fn combine_errors(mut errors: Vec<(&str, CliError)>) -> CliError {
    if errors.len() < 2 {
        let no_endpoint = || CliError::Refused("no --endpoint was given".to_owned());
        return errors.pop().map_or_else(no_endpoint, |(_, error)| error);
    }
    let describe = |(name, error): &(&str, CliError)| {
        let message = error.message().unwrap_or_default();
        if message.contains(name) { message } else { format!("{}: {message}", sanitize(name)) }
    };
    CliError::Failed(join_causes(errors.iter().map(describe)))
}

/// Returns whether `name_or_id` identifies the node that sent `view`.
fn is_responding_node(view: &ClusterView, name_or_id: &str) -> bool {
    let (node, members) = (&view.node, view.members.iter().map(|member| (member.id, member.name.as_str())));
    let candidates = std::iter::once((node.id, node.name.as_str())).chain(members);
    find_node(candidates, name_or_id, |candidate| *candidate).is_some_and(|(id, _)| id == node.id)
}

/// Looks up a member by name or ID.
pub(crate) fn find_member<'a>(view: &'a ClusterView, name_or_id: &str) -> Result<&'a MemberView, CliError> {
    let result = find_node(&view.members, name_or_id, |member| (member.id, &member.name));
    result.ok_or_else(|| unknown_member_error(view, name_or_id))
}

/// Builds the error for an unknown member. If the node is a former member, the error describes its removal.
fn unknown_member_error(view: &ClusterView, name_or_id: &str) -> CliError {
    let names: Vec<String> = view.members.iter().map(|member| sanitize(&member.name)).collect();
    let removed = find_node(&view.removed, name_or_id, |removed| (removed.id, &removed.name));
    let message = match removed {
        None => format!("no member is called {}", sanitize(name_or_id)),
        Some(RemovedView { id, name, at, by: removed_by }) => {
            let at = at.as_ref().map_or_else(String::new, |at| format!(" at {at}"));
            let removal = if name == removed_by {
                format!("it left{at}")
            } else {
                format!("{removed_by} removed it{at}")
            };
            sanitize(&format!("{name} ({id}) is no longer a member: {removal}"))
        }
    };
    CliError::Failed(format!("{message}; the members are: {}", names.join(", ")))
}

/// Returns whether the responding node is a member that is catching up. Unlike one that is behind, it answers requests.
pub(crate) fn is_catching_up(view: &ClusterView) -> bool {
    view.own().is_some_and(|member| member.catching_up) && view.forgetting.behind.is_none()
}

/// Returns the responding node's warning that it has lost data which no member could heal.
pub(crate) fn loss_warning(view: &ClusterView) -> Option<&api::Warning> {
    view.node.warnings.iter().find(|warning| warning.kind == api::WarningType::DataLost.name())
}

/// Returns whether the responding node has founded a second cluster after it lost its disk.
pub(crate) fn is_second_cluster(view: &ClusterView) -> bool {
    loss_warning(view).is_some_and(|warning| warning.detail == service::SECOND_CLUSTER_REASON)
}

/// Returns whether the node at `address` (`host:port`) reports that it is ready.
pub(crate) async fn is_ready(address: &str) -> bool {
    match RemoteClient::anonymous(address, response_timeout(READINESS_TIMEOUT)) {
        Ok(remote) => remote.ensure_ready().await.is_ok(),
        Err(_) => false,
    }
}

/// Disables retries. Interactive users want to see an error immediately, and scripts have their own retry
/// policy.
fn no_retry_options() -> ClientOptions {
    ClientOptions { retry_time_max: Duration::ZERO, ..ClientOptions::default() }
}

fn timeout_options(timeout: Duration) -> ClientOptions {
    ClientOptions { connect_time_max: timeout, request_time_max: timeout, ..no_retry_options() }
}

/// A client, plus the credentials needed to connect to other nodes of the same cluster.
#[derive(Debug, Clone)]
pub(crate) struct RemoteClient {
    /// The underlying client. Callers can convert a read error with `?`. They should convert a write error
    /// with [`command::explain::explain_write_error`], which warns that the write may have been applied.
    pub(crate) client: Client,
    credentials: Credentials,
}

fn warn_of_degraded_write() {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| {
        warn_at_terminal(
            "no majority of the members took part, so this write may have missed a recent one, or be on only one disk",
        );
    });
}

impl RemoteClient {
    /// Without `endpoints`, the client uses and follows those of the access file.
    fn new(
        endpoints: Option<&[String]>,
        credentials: &Credentials,
        options: ClientOptions,
    ) -> Result<Self, CliError> {
        let client =
            Client::with_credentials(endpoints, credentials, options).map_err(explain_client_setup)?;
        Ok(Self {
            client: client.on_degraded_write(warn_of_degraded_write),
            credentials: credentials.clone(),
        })
    }

    fn at(address: &str, credentials: &Credentials, options: ClientOptions) -> Result<Self, CliError> {
        Self::new(Some(&[address.trim().to_owned()]), credentials, options)
    }

    /// Returns the contents of the CA file, or `None` if the client trusts the system's certificates.
    pub(crate) fn ca_pem(&self) -> Option<Vec<u8>> {
        self.credentials.ca_pem().map(String::into_bytes)
    }

    /// Returns a client for the node on this machine, which trusts that node's own certificate.
    fn local(credentials: &Credentials, options: ClientOptions) -> Result<Self, CliError> {
        let LocalNode { endpoint, certificate } = discover_local_node()?;
        // If the certificate file is unreadable, the client verifies the node against the trusted CAs, as it
        // does for a remote node.
        let pinned = certificate.and_then(|path| credentials.pinned_to(&path).ok());
        let local = Self::at(&endpoint, pinned.as_ref().unwrap_or(credentials), options)?;
        Ok(Self { credentials: credentials.clone(), ..local })
    }

    /// Returns a client for another node of the same cluster, using the same credentials.
    pub(crate) fn connect_to_peer(&self, address: &str, timeout: Duration) -> Result<Self, CliError> {
        // If the user chose HTTPS and the peer uses plain HTTP, omit the access token. It would otherwise
        // be sent unencrypted.
        if self.client.is_secure() && !address.starts_with("https://") {
            return Self::at(address, &self.credentials.without_token(), timeout_options(timeout));
        }
        Self::at(address, &self.credentials, timeout_options(timeout))
    }

    /// Returns a client for `member`, after checking that its advertised address leads to it.
    pub(crate) async fn connect_to_member(&self, member: &MemberView) -> Result<Self, CliError> {
        let name = sanitize(&member.name);
        let address = member.http.as_deref().ok_or_else(|| {
            CliError::Failed(format!("the HTTP address of {name} is unknown; pass it with --endpoint"))
        })?;
        // If every machine serves HTTP on 127.0.0.1, the member's advertised address reaches the node on this
        // machine instead.
        let responder = self
            .connect_to_peer(address, response_timeout(TARGET_NODE_TIMEOUT))?
            .client
            .cluster()
            .await?
            .node;
        if responder.id != member.id {
            return Err(CliError::Failed(format!(
                "{name} advertises {}, but from here that address reaches {}; run the command on {name}'s machine, or \
                 pass its address with --endpoint",
                sanitize(address),
                sanitize(&responder.name)
            )));
        }
        self.connect_to_peer(address, ClientOptions::default().request_time_max)
    }

    /// Returns a client without credentials for the node at `address` (`host:port`).
    pub(crate) fn anonymous(address: &str, timeout: Duration) -> Result<Self, CliError> {
        Self::at(address, &Credentials::default(), timeout_options(timeout))
    }

    /// Returns an error with the node's reason if the node is not ready.
    pub(crate) async fn ensure_ready(&self) -> Result<(), CliError> {
        self.warnings_if_ready().await.map(drop)
    }

    /// Like `ensure_ready`, but also accepts a member that is waiting to catch up, because it answers requests.
    async fn ensure_serving(&self) -> Result<(), CliError> {
        let readiness = self.client.ready().await?;
        if readiness.ready || self.client.cluster().await.is_ok_and(|view| is_catching_up(&view)) {
            return Ok(());
        }
        // The member may have caught up between the two requests.
        self.ensure_ready().await
    }

    /// Like `ensure_ready`, but returns the node's warnings.
    pub(crate) async fn warnings_if_ready(&self) -> Result<Vec<client::Warning>, CliError> {
        let readiness = self.client.ready().await?;
        if readiness.ready {
            return Ok(readiness.warnings);
        }
        let reason = readiness.reason.unwrap_or_else(|| "no reason given".to_owned());
        Err(CliError::Failed(format!("the node is not ready: {}", sanitize(&reason))))
    }
}

/// The environment variable that holds the path of the settings file.
const CONFIG_VARIABLE: &str = "MANGROVE_CONFIG";

/// The URL of the local node, and the file with its certificate if it serves HTTPS.
struct LocalNode {
    endpoint: String,
    certificate: Option<PathBuf>,
}

/// Finds the node that commands use when `--endpoint` is not given. Its address comes from the environment,
/// and from the settings file if one is configured and readable.
fn discover_local_node() -> Result<LocalNode, CliError> {
    let config = std::env::var(CONFIG_VARIABLE)
        .ok()
        .and_then(|path| expand_path(&path))
        .filter(|path| File::open(path).is_ok());
    let settings = settings::load_http_settings(std::env::vars_os(), config.as_deref());
    let settings =
        settings.map_err(|error| CliError::Refused(format!("{error}; or specify a node with --endpoint")))?;
    Ok(LocalNode { endpoint: local_endpoint(&settings), certificate: settings.http_cert })
}

fn local_endpoint(settings: &Settings) -> String {
    // A listener on [::] also accepts 127.0.0.1, and many containers have no IPv6 loopback address.
    let ip = settings.http.ip();
    let ip = if ip.is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { ip };
    let scheme = if settings.http_cert.is_some() { "https" } else { "http" };
    format!("{scheme}://{}", SocketAddr::new(ip, settings.http.port()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn exit_code_is_1_for_unreachable_node_and_2_for_invalid_endpoint() {
        let closed_address = test_support::ports::unused_address();
        let error = RemoteClient::anonymous(&closed_address.to_string(), READINESS_TIMEOUT)
            .unwrap()
            .ensure_ready()
            .await
            .unwrap_err();
        assert_eq!(error.exit_code(), 1);
        assert!(error.message().unwrap().contains("mangrove dev"));
        assert!(!is_ready(&closed_address.to_string()).await);
        assert_eq!(RemoteClient::anonymous("ftp://x", READINESS_TIMEOUT).unwrap_err().exit_code(), 2);
    }

    #[test]
    fn wildcard_address_resolves_to_loopback() {
        let endpoint_for = |http: &str, http_cert: Option<&str>| {
            let http_cert = http_cert.map(PathBuf::from);
            local_endpoint(&Settings { http: http.parse().unwrap(), http_cert, ..Settings::default() })
        };
        assert_eq!(local_endpoint(&Settings::default()), "http://127.0.0.1:7710");
        assert_eq!(endpoint_for("0.0.0.0:80", None), "http://127.0.0.1:80");
        assert_eq!(endpoint_for("[::]:1", Some("/c")), "https://127.0.0.1:1");
        assert_eq!(endpoint_for("10.0.0.1:1", Some("/c")), "https://10.0.0.1:1");
    }
}

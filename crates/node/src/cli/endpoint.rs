//! The nodes that a command talks to.

use std::fs::{self, File};
use std::future::Future;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueHint};
use client::{Client, ClientOptions, ClusterView, MemberView, RemovedView};
use command::explain::explain_client_setup;

use super::error::CliError;
use super::keys::file_error;
use super::output::sanitize;
use crate::node_lookup::find_node;
use crate::settings::values::expand_path;
use crate::settings::{self, Settings};

/// How long a node may take to say that it is ready.
const READINESS_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a node that is named may take to answer.
const NAMED_NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// The variable that holds an access token.
pub(super) const ACCESS_TOKEN_VARIABLE: &str = "MANGROVE_TOKEN";

/// Which nodes to ask
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct EndpointArgs {
    /// HTTP addresses of nodes, separated by commas or repeated. If one cannot answer, the next is asked [default: the node on
    /// this machine, by MANGROVE_HTTP, else http://127.0.0.1:7710]
    #[arg(
        long,
        value_name = "URL",
        env = "MANGROVE_ENDPOINTS",
        hide_env_values = true,
        value_delimiter = ','
    )]
    endpoint: Vec<String>,

    /// With several nodes: how long to wait for one before the next is asked as well
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = humantime::parse_duration)]
    next_after: Duration,

    /// A file with the access token, for nodes that ask for one; MANGROVE_TOKEN may hold the token itself
    #[arg(long, value_name = "FILE", env = "MANGROVE_TOKEN_FILE", hide_env_values = true, value_hint = ValueHint::FilePath)]
    token_file: Option<PathBuf>,

    /// The authorities that sign the nodes' HTTPS certificates, in PEM [default: those of this machine]
    #[arg(long, value_name = "FILE", env = "MANGROVE_CA", hide_env_values = true, value_hint = ValueHint::FilePath)]
    ca: Option<PathBuf>,
}

impl EndpointArgs {
    /// A client for them. Connects to none yet.
    pub(crate) fn connect(&self) -> Result<RemoteClient, CliError> {
        self.connect_with_options(no_retry_options())
    }

    fn connect_with_options(&self, options: ClientOptions) -> Result<RemoteClient, CliError> {
        let options = self.add_credentials(options)?;
        if self.endpoint.is_empty() {
            return RemoteClient::local(options);
        }
        let RemoteClient { client, options } = RemoteClient::new(&self.endpoint, options)?;
        Ok(RemoteClient { client: client.next_after(self.next_after), options })
    }

    /// Options with what proves the caller to nodes, and them to the caller.
    fn add_credentials(&self, options: ClientOptions) -> Result<ClientOptions, CliError> {
        let is_set = |path: &PathBuf| !path.as_os_str().is_empty();
        let access_token = match self.token_file.as_ref().filter(|path| is_set(path)) {
            Some(path) => {
                Some(model::text::decode_text(read_flag_file("--token-file", path)?).map_err(|error| {
                    CliError::Refused(format!("--token-file {} cannot be used: {error}", path.display()))
                })?)
            }
            None => std::env::var_os(ACCESS_TOKEN_VARIABLE)
                .map(|access_token| access_token.to_string_lossy().into_owned()),
        };
        let access_token = access_token.map(|access_token| access_token.trim().to_owned());
        let authorities = self
            .ca
            .as_ref()
            .filter(|path| is_set(path))
            .map(|path| read_flag_file("--ca", path))
            .transpose()?;
        if let (Some(path), Some("")) = (&self.token_file, access_token.as_deref()) {
            return Err(CliError::Refused(format!("--token-file {} is empty", path.display())));
        }
        Ok(ClientOptions {
            token: access_token.filter(|access_token| !access_token.is_empty()),
            authorities,
            ..options
        })
    }

    /// A client for each of them alone.
    pub(crate) fn connect_each(&self) -> Result<Vec<RemoteClient>, CliError> {
        let options = self.add_credentials(no_retry_options())?;
        if self.endpoint.is_empty() {
            return Ok(vec![RemoteClient::local(options)?]);
        }
        let connect_one =
            |endpoint: &String| RemoteClient::new(std::slice::from_ref(endpoint), options.clone());
        self.endpoint.iter().filter(|endpoint| !endpoint.trim().is_empty()).map(connect_one).collect()
    }

    /// An answer of one of them; where there are several, one that hangs is given up for the next.
    async fn with_failover_timeout<T, E: Into<CliError>>(
        &self,
        response: impl Future<Output = Result<T, E>>,
    ) -> Result<T, CliError> {
        if self.endpoint.len() < 2 {
            return response.await.map_err(E::into);
        }
        let timeout_error = || {
            CliError::Failed(format!("no node has answered within {:?}; see --next-after", self.next_after))
        };
        tokio::time::timeout(self.next_after, response).await.map_err(|_| timeout_error())?.map_err(E::into)
    }

    /// The first endpoint whose node serves, alone: for many requests that are to go to one node.
    pub(crate) async fn first_ready(&self) -> Result<RemoteClient, CliError> {
        let mut last_error = CliError::Refused("no --endpoint is given".to_owned());
        for remote in self.connect_each()? {
            match self.with_failover_timeout(remote.ensure_ready()).await {
                Ok(()) => return Ok(remote),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// The first endpoint whose node is a member, alone, and what it knows; where none is, the first that answers.
    pub(crate) async fn first_member(&self) -> Result<(RemoteClient, ClusterView), CliError> {
        let mut fallback: Option<(RemoteClient, ClusterView)> = None;
        let mut last_error = CliError::Refused("no --endpoint is given".to_owned());
        for remote in self.connect_each()? {
            match self.with_failover_timeout(remote.client.cluster()).await {
                Ok(view) if view.members.iter().any(|member| member.id == view.node.id) => {
                    return Ok((remote, view));
                }
                Ok(view) => fallback = fallback.or(Some((remote, view))),
                Err(error) => last_error = error,
            }
        }
        fallback.ok_or(last_error)
    }

    /// The node of this name or id: an endpoint that is it, or the address under which the members know it.
    pub(crate) async fn find_by_name(&self, name_or_id: &str) -> Result<RemoteClient, CliError> {
        let mut fallback: Option<(RemoteClient, ClusterView)> = None;
        let mut last_error = CliError::Refused("no --endpoint is given".to_owned());
        for remote in self.connect_each()? {
            match self.with_failover_timeout(remote.client.cluster()).await {
                Ok(view) if is_responding_node(&view, name_or_id) => return Ok(remote),
                Ok(view) => fallback = fallback.or(Some((remote, view))),
                Err(error) => last_error = error,
            }
        }
        let Some((remote, view)) = fallback else { return Err(last_error) };
        let (member, address) = (find_member(&view, name_or_id)?, member_http_address(&view, name_or_id)?);
        let target = remote.connect_to_peer(&address, NAMED_NODE_TIMEOUT)?;
        // Where HTTP is on 127.0.0.1 of each machine, that address is another node's on each.
        let responder = target.client.cluster().await?.node;
        if responder.id != member.id {
            let (name, other_name) = (sanitize(&member.name), sanitize(&responder.name));
            return Err(CliError::Failed(format!(
                "{name} is known at {}, but from here another node answers there, {other_name}; ask on {name}'s own machine, or name \
                 its address with --endpoint",
                sanitize(&address)
            )));
        }
        Ok(target)
    }

    /// A client for all of them, where every answer must come within a time.
    pub(crate) fn connect_with_timeout(&self, timeout: Duration) -> Result<RemoteClient, CliError> {
        self.connect_with_options(timeout_options(timeout))
    }
}

fn read_flag_file(flag: &str, path: &Path) -> Result<Vec<u8>, CliError> {
    std::fs::read(path).map_err(|error| file_error(flag, path, &format!("cannot be read: {error}")))
}

/// Whether the node that answered is the one that is wanted, and none that it knows of.
fn is_responding_node(view: &ClusterView, name_or_id: &str) -> bool {
    let (node, members) = (&view.node, view.members.iter().map(|member| (member.id, member.name.as_str())));
    let candidates = std::iter::once((node.id, node.name.as_str())).chain(members);
    find_node(candidates, name_or_id, |candidate| *candidate).is_some_and(|(id, _)| id == node.id)
}

/// The member of this name or id.
pub(crate) fn find_member<'a>(view: &'a ClusterView, name_or_id: &str) -> Result<&'a MemberView, CliError> {
    let result = find_node(&view.members, name_or_id, |member| (member.id, &member.name));
    result.ok_or_else(|| unknown_member_error(view, name_or_id))
}

/// Where the members know the HTTP API of the wanted one to be.
fn member_http_address(view: &ClusterView, name_or_id: &str) -> Result<String, CliError> {
    find_member(view, name_or_id)?.http.clone().ok_or_else(|| {
        CliError::Failed(format!(
            "nobody knows where the HTTP API of {} is; name it with --endpoint",
            sanitize(name_or_id)
        ))
    })
}

/// A name that no member has.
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
            sanitize(&format!("{name} ({id}) is no member any more: {removal}"))
        }
    };
    CliError::Failed(format!("{message}; the members are: {}", names.join(", ")))
}

/// Whether the node at `host:port` says that it is ready.
pub(crate) async fn is_ready(address: &str) -> bool {
    match RemoteClient::anonymous(address, READINESS_TIMEOUT) {
        Ok(remote) => remote.ensure_ready().await.is_ok(),
        Err(_) => false,
    }
}

/// A person is told at once what is wrong, and a script knows best how often to try.
fn no_retry_options() -> ClientOptions {
    ClientOptions { retry_time_max: Duration::ZERO, ..ClientOptions::default() }
}

fn timeout_options(timeout: Duration) -> ClientOptions {
    ClientOptions { connect_time_max: timeout, request_time_max: timeout, ..no_retry_options() }
}

/// A client, and what it takes to reach other nodes of its cluster in the same way.
#[derive(Debug, Clone)]
pub(crate) struct RemoteClient {
    /// `?` explains the error of a request that only asks. That of one that changes something goes through
    /// [`command::explain::explain_write`], which says that it may have been done.
    pub(crate) client: Client,
    options: ClientOptions,
}

impl RemoteClient {
    fn new(endpoints: &[String], options: ClientOptions) -> Result<Self, CliError> {
        let endpoints =
            endpoints.iter().map(|endpoint| endpoint.trim()).filter(|endpoint| !endpoint.is_empty());
        let client = Client::with(endpoints, options.clone()).map_err(explain_client_setup)?;
        Ok(Self { client, options })
    }

    /// The node of this machine.
    fn local(options: ClientOptions) -> Result<Self, CliError> {
        let LocalNode { endpoint, certificate } = discover_local_node()?;
        let Some(certificate) = certificate else { return Self::new(&[endpoint], options) };
        let client = Client::of_node(&endpoint, &certificate, options.clone());
        Ok(Self { client: client.map_err(|error| CliError::Refused(error.to_string()))?, options })
    }

    /// Another node of the same cluster, at this address, shown the same token. Every answer must come within a time.
    pub(crate) fn connect_to_peer(&self, address: &str, timeout: Duration) -> Result<Self, CliError> {
        let ClientOptions { token: access_token, authorities, .. } = self.options.clone();
        // Asked over HTTPS alone, nobody may hear the token on the way to another node.
        let access_token =
            access_token.filter(|_| !self.client.is_secure() || address.starts_with("https://"));
        Self::new(
            &[address.to_owned()],
            ClientOptions { token: access_token, authorities, ..timeout_options(timeout) },
        )
    }

    /// The node at `host:port` alone, which asks for no token. Every answer must come within a time.
    pub(crate) fn anonymous(address: &str, timeout: Duration) -> Result<Self, CliError> {
        Self::new(&[address.to_owned()], timeout_options(timeout))
    }

    /// An error says why the node is not ready.
    pub(crate) async fn ensure_ready(&self) -> Result<(), CliError> {
        let readiness = self.client.ready().await?;
        if readiness.ready {
            return Ok(());
        }
        let reason = readiness.reason.unwrap_or_else(|| "it does not say why".to_owned());
        Err(CliError::Failed(format!("the node is not ready: {}", sanitize(&reason))))
    }
}

// The node of this machine, which is asked where no endpoint is named: its settings say where it is.

/// The variable that names the settings file.
const CONFIG_VARIABLE: &str = "MANGROVE_CONFIG";

/// Where the node is, and the certificate by which it is known where it serves HTTPS.
struct LocalNode {
    endpoint: String,
    certificate: Option<Vec<u8>>,
}

/// As the variables say, and the settings file where one of them names it and the user may read it.
fn discover_local_node() -> Result<LocalNode, CliError> {
    let config = std::env::var(CONFIG_VARIABLE)
        .ok()
        .and_then(|path| expand_path(&path))
        .filter(|path| File::open(path).is_ok());
    let settings = settings::load_http_settings(std::env::vars_os(), config.as_deref());
    let settings =
        settings.map_err(|error| CliError::Refused(format!("{error}; or name a node with --endpoint")))?;
    Ok(LocalNode {
        endpoint: local_endpoint(&settings),
        // Where only the node may read it, it is known as any other: by its authority.
        certificate: settings.http_cert.and_then(|path| fs::read(path).ok()),
    })
}

fn local_endpoint(settings: &Settings) -> String {
    // Who serves on [::] serves there, too, and many containers have no other.
    let ip = settings.http.ip();
    let ip = if ip.is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { ip };
    let scheme = if settings.http_cert.is_some() { "https" } else { "http" };
    format!("{scheme}://{}", SocketAddr::new(ip, settings.http.port()))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    #[tokio::test]
    async fn unreachable_node_exits_with_one_and_invalid_endpoint_with_two() {
        let closed_port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let error = RemoteClient::anonymous(&closed_port.to_string(), READINESS_TIMEOUT)
            .unwrap()
            .ensure_ready()
            .await
            .unwrap_err();
        assert_eq!(error.exit_code(), 1);
        assert!(error.message().unwrap().contains("mangrove dev"));
        assert!(!is_ready(&closed_port.to_string()).await);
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

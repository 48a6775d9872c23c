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
use super::keys::unusable;
use super::output::sanitize;
use crate::named::named;
use crate::settings::values::meant;
use crate::settings::{self, Settings};

/// How long a node may take to say that it is ready.
const READY_WITHIN: Duration = Duration::from_secs(2);

/// How long a node that is named may take to answer.
const NODE_WITHIN: Duration = Duration::from_secs(5);

/// The variable that holds an access token.
pub(super) const TOKEN: &str = "MANGROVE_TOKEN";

/// Which nodes to ask
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Endpoints {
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

impl Endpoints {
    /// A client for them. Connects to none yet.
    pub(crate) fn connect(&self) -> Result<Remote, CliError> {
        self.connect_as(impatient())
    }

    fn connect_as(&self, options: ClientOptions) -> Result<Remote, CliError> {
        let options = self.proven(options)?;
        if self.endpoint.is_empty() {
            return Remote::nearby(options);
        }
        let Remote { client, options } = Remote::with(&self.endpoint, options)?;
        Ok(Remote { client: client.next_after(self.next_after), options })
    }

    /// Options with what proves the caller to nodes, and them to the caller.
    fn proven(&self, options: ClientOptions) -> Result<ClientOptions, CliError> {
        let said = |path: &PathBuf| !path.as_os_str().is_empty();
        let token = match self.token_file.as_ref().filter(|path| said(path)) {
            Some(path) => Some(model::text::decode_text(read("--token-file", path)?).map_err(|error| {
                CliError::Refused(format!("--token-file {} cannot be used: {error}", path.display()))
            })?),
            None => std::env::var_os(TOKEN).map(|token| token.to_string_lossy().into_owned()),
        };
        let token = token.map(|token| token.trim().to_owned());
        let authorities =
            self.ca.as_ref().filter(|path| said(path)).map(|path| read("--ca", path)).transpose()?;
        if let (Some(path), Some("")) = (&self.token_file, token.as_deref()) {
            return Err(CliError::Refused(format!("--token-file {} is empty", path.display())));
        }
        Ok(ClientOptions { token: token.filter(|token| !token.is_empty()), authorities, ..options })
    }

    /// A client for each of them alone.
    pub(crate) fn each(&self) -> Result<Vec<Remote>, CliError> {
        let options = self.proven(impatient())?;
        if self.endpoint.is_empty() {
            return Ok(vec![Remote::nearby(options)?]);
        }
        let one = |endpoint: &String| Remote::with(std::slice::from_ref(endpoint), options.clone());
        self.endpoint.iter().filter(|endpoint| !endpoint.trim().is_empty()).map(one).collect()
    }

    /// An answer of one of them; where there are several, one that hangs is given up for the next.
    async fn in_turn<T, E: Into<CliError>>(
        &self,
        answer: impl Future<Output = Result<T, E>>,
    ) -> Result<T, CliError> {
        if self.endpoint.len() < 2 {
            return answer.await.map_err(E::into);
        }
        let late = || {
            CliError::Failed(format!("no node has answered within {:?}; see --next-after", self.next_after))
        };
        tokio::time::timeout(self.next_after, answer).await.map_err(|_| late())?.map_err(E::into)
    }

    /// The first endpoint whose node serves, alone: for many requests that are to go to one node.
    pub(crate) async fn one(&self) -> Result<Remote, CliError> {
        let mut failed = CliError::Refused("no --endpoint is given".to_owned());
        for remote in self.each()? {
            match self.in_turn(remote.ready()).await {
                Ok(()) => return Ok(remote),
                Err(error) => failed = error,
            }
        }
        Err(failed)
    }

    /// The first endpoint whose node is a member, alone, and what it knows; where none is, the first that answers.
    pub(crate) async fn member(&self) -> Result<(Remote, ClusterView), CliError> {
        let mut other: Option<(Remote, ClusterView)> = None;
        let mut failed = CliError::Refused("no --endpoint is given".to_owned());
        for remote in self.each()? {
            match self.in_turn(remote.client.cluster()).await {
                Ok(view) if view.members.iter().any(|member| member.id == view.node.id) => {
                    return Ok((remote, view));
                }
                Ok(view) => other = other.or(Some((remote, view))),
                Err(error) => failed = error,
            }
        }
        other.ok_or(failed)
    }

    /// The node of this name or id: an endpoint that is it, or the address under which the members know it.
    pub(crate) async fn find(&self, wanted: &str) -> Result<Remote, CliError> {
        let mut heard: Option<(Remote, ClusterView)> = None;
        let mut failed = CliError::Refused("no --endpoint is given".to_owned());
        for remote in self.each()? {
            match self.in_turn(remote.client.cluster()).await {
                Ok(view) if is(&view, wanted) => return Ok(remote),
                Ok(view) => heard = heard.or(Some((remote, view))),
                Err(error) => failed = error,
            }
        }
        let Some((remote, view)) = heard else { return Err(failed) };
        let (member, address) = (member(&view, wanted)?, address(&view, wanted)?);
        let found = remote.beside(&address, NODE_WITHIN)?;
        // Where HTTP is on 127.0.0.1 of each machine, that address is another node's on each.
        let answers = found.client.cluster().await?.node;
        if answers.id != member.id {
            let (name, other) = (sanitize(&member.name), sanitize(&answers.name));
            return Err(CliError::Failed(format!(
                "{name} is known at {}, but from here another node answers there, {other}; ask on {name}'s own machine, or name \
                 its address with --endpoint",
                sanitize(&address)
            )));
        }
        Ok(found)
    }

    /// A client for all of them, where every answer must come within a time.
    pub(crate) fn connect_within(&self, time: Duration) -> Result<Remote, CliError> {
        self.connect_as(hasty(time))
    }
}

fn read(flag: &str, path: &Path) -> Result<Vec<u8>, CliError> {
    std::fs::read(path).map_err(|error| unusable(flag, path, &format!("cannot be read: {error}")))
}

/// Whether the node that answered is the one that is wanted, and none that it knows of.
fn is(view: &ClusterView, wanted: &str) -> bool {
    let (node, members) = (&view.node, view.members.iter().map(|member| (member.id, member.name.as_str())));
    let all = std::iter::once((node.id, node.name.as_str())).chain(members);
    named(all, wanted, |one| *one).is_some_and(|(id, _)| id == node.id)
}

/// The member of this name or id.
pub(crate) fn member<'a>(view: &'a ClusterView, wanted: &str) -> Result<&'a MemberView, CliError> {
    let found = named(&view.members, wanted, |member| (member.id, &member.name));
    found.ok_or_else(|| no_such_member(view, wanted))
}

/// Where the members know the HTTP API of the wanted one to be.
fn address(view: &ClusterView, wanted: &str) -> Result<String, CliError> {
    member(view, wanted)?.http.clone().ok_or_else(|| {
        CliError::Failed(format!(
            "nobody knows where the HTTP API of {} is; name it with --endpoint",
            sanitize(wanted)
        ))
    })
}

/// A name that no member has.
fn no_such_member(view: &ClusterView, wanted: &str) -> CliError {
    let names: Vec<String> = view.members.iter().map(|member| sanitize(&member.name)).collect();
    let removed = named(&view.removed, wanted, |removed| (removed.id, &removed.name));
    let what = match removed {
        None => format!("no member is called {}", sanitize(wanted)),
        Some(RemovedView { id, name, at, by }) => {
            let at = at.as_ref().map_or_else(String::new, |at| format!(" at {at}"));
            let how = if name == by { format!("it left{at}") } else { format!("{by} removed it{at}") };
            sanitize(&format!("{name} ({id}) is no member any more: {how}"))
        }
    };
    CliError::Failed(format!("{what}; the members are: {}", names.join(", ")))
}

/// Whether the node at `host:port` says that it is ready.
pub(crate) async fn is_ready(address: &str) -> bool {
    match Remote::to(address, READY_WITHIN) {
        Ok(remote) => remote.ready().await.is_ok(),
        Err(_) => false,
    }
}

/// A person is told at once what is wrong, and a script knows best how often to try.
fn impatient() -> ClientOptions {
    ClientOptions { retry_time_max: Duration::ZERO, ..ClientOptions::default() }
}

fn hasty(time: Duration) -> ClientOptions {
    ClientOptions { connect_time_max: time, request_time_max: time, ..impatient() }
}

/// A client, and what it takes to reach other nodes of its cluster in the same way.
#[derive(Debug, Clone)]
pub(crate) struct Remote {
    /// `?` explains the error of a request that only asks. That of one that changes something goes through
    /// [`command::explain::explain_write`], which says that it may have been done.
    pub(crate) client: Client,
    options: ClientOptions,
}

impl Remote {
    fn with(endpoints: &[String], options: ClientOptions) -> Result<Self, CliError> {
        let given = endpoints.iter().map(|endpoint| endpoint.trim()).filter(|endpoint| !endpoint.is_empty());
        let client = Client::with(given, options.clone()).map_err(explain_client_setup)?;
        Ok(Self { client, options })
    }

    /// The node of this machine.
    fn nearby(options: ClientOptions) -> Result<Self, CliError> {
        let Nearby { endpoint, certificate } = nearby()?;
        let Some(certificate) = certificate else { return Self::with(&[endpoint], options) };
        let client = Client::of_node(&endpoint, &certificate, options.clone());
        Ok(Self { client: client.map_err(|error| CliError::Refused(error.to_string()))?, options })
    }

    /// Another node of the same cluster, at this address, shown the same token. Every answer must come within a time.
    pub(crate) fn beside(&self, address: &str, time: Duration) -> Result<Self, CliError> {
        let ClientOptions { token, authorities, .. } = self.options.clone();
        // Asked over HTTPS alone, nobody may hear the token on the way to another node.
        let token = token.filter(|_| !self.client.is_secure() || address.starts_with("https://"));
        Self::with(&[address.to_owned()], ClientOptions { token, authorities, ..hasty(time) })
    }

    /// The node at `host:port` alone, which asks for no token. Every answer must come within a time.
    pub(crate) fn to(address: &str, time: Duration) -> Result<Self, CliError> {
        Self::with(&[address.to_owned()], hasty(time))
    }

    /// An error says why the node is not ready.
    pub(crate) async fn ready(&self) -> Result<(), CliError> {
        let readiness = self.client.ready().await?;
        if readiness.ready {
            return Ok(());
        }
        let why = readiness.reason.unwrap_or_else(|| "it does not say why".to_owned());
        Err(CliError::Failed(format!("the node is not ready: {}", sanitize(&why))))
    }
}

// The node of this machine, which is asked where no endpoint is named: its settings say where it is.

/// The variable that names the settings file.
const CONFIG: &str = "MANGROVE_CONFIG";

/// Where the node is, and the certificate by which it is known where it serves HTTPS.
struct Nearby {
    endpoint: String,
    certificate: Option<Vec<u8>>,
}

/// As the variables say, and the settings file where one of them names it and the user may read it.
fn nearby() -> Result<Nearby, CliError> {
    let config =
        std::env::var(CONFIG).ok().and_then(|path| meant(&path)).filter(|path| File::open(path).is_ok());
    let settings = settings::nearby(std::env::vars_os(), config.as_deref());
    let settings =
        settings.map_err(|error| CliError::Refused(format!("{error}; or name a node with --endpoint")))?;
    Ok(Nearby {
        endpoint: endpoint(&settings),
        // Where only the node may read it, it is known as any other: by its authority.
        certificate: settings.http_cert.and_then(|path| fs::read(path).ok()),
    })
}

fn endpoint(settings: &Settings) -> String {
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
    async fn no_node_is_exit_code_one_and_no_endpoint_is_two() {
        let nobody = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let error = Remote::to(&nobody.to_string(), READY_WITHIN).unwrap().ready().await.unwrap_err();
        assert_eq!(error.exit_code(), 1);
        assert!(error.message().unwrap().contains("mangrove dev"));
        assert!(!is_ready(&nobody.to_string()).await);
        assert_eq!(Remote::to("ftp://x", READY_WITHIN).unwrap_err().exit_code(), 2);
    }

    #[test]
    fn a_node_that_serves_everywhere_is_asked_here() {
        let of = |http: &str, http_cert: Option<&str>| {
            let http_cert = http_cert.map(PathBuf::from);
            endpoint(&Settings { http: http.parse().unwrap(), http_cert, ..Settings::default() })
        };
        assert_eq!(endpoint(&Settings::default()), "http://127.0.0.1:7710");
        assert_eq!(of("0.0.0.0:80", None), "http://127.0.0.1:80");
        assert_eq!(of("[::]:1", Some("/c")), "https://127.0.0.1:1");
        assert_eq!(of("10.0.0.1:1", Some("/c")), "https://10.0.0.1:1");
    }
}

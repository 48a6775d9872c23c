//! Starts the members and followers of a measurement, and waits for them to reach a state.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use client::{Client, ClientOptions, ClusterView, Liveness};
use command::cluster::FollowerOptions;
use command::progress::StatusLine;
use model::Key;
use tokio::time::{Instant, sleep};

use super::args::{DATASET, FleetArgs};
use super::proxy::Proxy;
use crate::bench::dataset::Dataset;
use crate::bench::fill::KeyWriter;
use crate::bench::nodes::BenchCluster;
use crate::error::CliError;
use crate::output::sanitize;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const START_INTERVAL: Duration = Duration::from_millis(50);
const FEW_SEEDS: usize = 3;

/// The number of log lines in an error message.
const LOG_LINES: usize = 5;

/// The reason why a node is not yet in the expected state.
#[derive(Debug)]
pub(super) struct Pending(String);

impl From<client::Error> for Pending {
    fn from(error: client::Error) -> Self {
        Self(error.to_string())
    }
}

/// Returns `reason` as an error unless `condition` holds.
pub(super) fn require(condition: bool, reason: impl FnOnce() -> String) -> Result<(), Pending> {
    if condition { Ok(()) } else { Err(Pending(reason())) }
}

fn https_error(error: impl std::error::Error) -> CliError {
    CliError::Failed(format!("cannot set up HTTPS: {error}"))
}

/// Local members and followers, which are identified by their index in `nodes`.
#[derive(Debug)]
pub(super) struct Fleet {
    pub(super) nodes: BenchCluster,
    pub(super) members: Range<usize>,
    pub(super) followers: Range<usize>,
    pub(super) wait_timeout: Duration,
    /// The file with the certificate of the nodes, if they serve HTTPS.
    pub(super) certificate: Option<PathBuf>,
    member_flags: Vec<String>,
    relay_flags: Vec<String>,
}

impl Fleet {
    /// Reserves ports and creates the work directory. Does not start the nodes.
    pub(super) fn new(
        member_count: usize,
        follower_count: usize,
        arguments: &FleetArgs,
    ) -> Result<Self, CliError> {
        let mut nodes = BenchCluster::new(member_count, arguments.dir.as_deref())?;
        for number in 1..=follower_count {
            nodes.add_follower(&format!("f{number}"))?;
        }
        let relay_flags = vec!["--followers-max".to_owned(), arguments.slots.to_string()];
        let mut member_flags = arguments.durability.flags().to_vec();
        if follower_count > 0 {
            member_flags.extend_from_slice(&relay_flags);
        }
        Ok(Self {
            nodes,
            members: 0..member_count,
            followers: member_count..member_count + follower_count,
            wait_timeout: Duration::from_secs(arguments.wait_seconds),
            certificate: None,
            member_flags,
            relay_flags,
        })
    }

    /// Makes the members serve HTTPS with a self-signed P-256 certificate. Only `url` and `client` then lead to them.
    pub(super) fn enable_https(&mut self) -> Result<(), CliError> {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(https_error)?;
        let certificate = rcgen::CertificateParams::new(["127.0.0.1".to_owned()])
            .and_then(|params| params.self_signed(&key))
            .map_err(https_error)?;
        for (name, label, der) in [
            ("http-cert", "CERTIFICATE", certificate.der().to_vec()),
            ("http-key", "PRIVATE KEY", key.serialize_der()),
        ] {
            let path = self.nodes.work_dir().join(name);
            let pem = format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(der));
            std::fs::write(&path, pem).map_err(https_error)?;
            self.nodes.add_common_flag(&format!("--{name}"), path);
        }
        self.certificate = Some(self.nodes.work_dir().join("http-cert"));
        Ok(())
    }

    pub(super) fn url(&self, index: usize) -> Result<String, CliError> {
        let scheme = if self.certificate.is_some() { "https" } else { "http" };
        Ok(format!("{scheme}://{}", self.nodes.host(index)?.address()?))
    }

    pub(super) fn client(&self, index: usize) -> Result<Client, CliError> {
        let Some(path) = &self.certificate else { return self.nodes.client(index) };
        let authorities = Some(std::fs::read(path).map_err(https_error)?);
        Ok(Client::with([self.url(index)?], ClientOptions { authorities, ..ClientOptions::default() })?)
    }

    pub(super) fn start_member(&mut self, index: usize) -> Result<(), CliError> {
        self.nodes.start(index, &self.member_flags)
    }

    /// Starts a follower that has the nodes in `seeds` as its seeds.
    pub(super) fn start_follower(
        &mut self,
        index: usize,
        seeds: Range<usize>,
        relay: bool,
    ) -> Result<(), CliError> {
        let seeds =
            seeds.map(|seed| Ok(self.nodes.host(seed)?.url.clone())).collect::<Result<_, CliError>>()?;
        let flags = if relay { self.relay_flags.as_slice() } else { &[] };
        self.nodes.start_follower(index, &FollowerOptions { seeds, relay, memory: false }, flags)
    }

    /// Starts the only follower, which reaches the first member through a proxy, and waits until it is identical.
    pub(super) async fn start_follower_behind_proxy(&mut self) -> Result<Proxy, CliError> {
        let proxy = Proxy::start(self.nodes.host(0)?.address()?).await;
        let proxy = proxy.map_err(|error| CliError::Failed(format!("cannot start a proxy: {error}")))?;
        let options = FollowerOptions { seeds: vec![proxy.url.clone()], ..FollowerOptions::default() };
        self.nodes.start_follower(self.followers.start, &options, &[])?;
        let member = self.wait_members_identical().await?;
        self.wait_followers_identical(&member).await?;
        Ok(proxy)
    }

    /// Starts all members at once, and waits until each of them is ready and reports all as alive.
    pub(super) async fn start_members(&mut self) -> Result<(), CliError> {
        for index in self.members.clone() {
            self.start_member(index)?;
        }
        self.wait_members_alive().await
    }

    /// Like `start_members`, but as a deployment would start a large cluster: one member after another, with few seeds.
    pub(super) async fn start_members_in_turn(&mut self) -> Result<(), CliError> {
        for index in self.members.clone() {
            self.start_member_with_few_seeds(index)?;
            sleep(START_INTERVAL).await;
        }
        self.wait_members_alive().await
    }

    pub(super) fn start_member_with_few_seeds(&mut self, index: usize) -> Result<(), CliError> {
        self.nodes.start_with_seeds(index, FEW_SEEDS, &self.member_flags)
    }

    async fn wait_members_alive(&mut self) -> Result<(), CliError> {
        let count = self.members.len();
        self.wait_for(
            "the members to be ready and see each other alive",
            self.members.clone(),
            async |node| {
                let view = node.cluster().await?;
                require_ready(&view)?;
                let alive = view.members.iter().filter(|member| member.liveness == Liveness::Alive).count();
                require(alive == count, || format!("it sees {alive} of {count} members alive"))
            },
        )
        .await
    }

    /// Starts the members and writes `--keys` keys. Returns the first member's state once all have the keys.
    pub(super) async fn start_members_with_keys(
        &mut self,
        arguments: &FleetArgs,
    ) -> Result<ClusterView, CliError> {
        self.start_members().await?;
        let writer = KeyWriter::new(&[self.nodes.host(0)?], DATASET, arguments.clients.into());
        writer.preload(arguments.keys).await?;
        self.wait_members_identical().await
    }

    /// Waits until all members are ready and have the same root, and returns the state of the first one.
    pub(super) async fn wait_members_identical(&mut self) -> Result<ClusterView, CliError> {
        let first = self.client(0)?;
        self.wait_for("the members to become identical", self.members.clone(), async |node| {
            require_identical(&node.cluster().await?, &first.cluster().await?)
        })
        .await?;
        Ok(first.cluster().await?)
    }

    /// Waits until all followers are ready and have the same root as `member`.
    pub(super) async fn wait_followers_identical(&mut self, member: &ClusterView) -> Result<(), CliError> {
        self.wait_for("the followers to become identical", self.followers.clone(), async |node| {
            require_identical(&node.cluster().await?, member)
        })
        .await
    }

    /// Waits until `check` succeeds for all of the given nodes in a row. Only one node is polled at a time, so
    /// the load from polling does not grow with the fleet. Returns an error on timeout, or if any node exits.
    pub(super) async fn wait_for(
        &mut self,
        goal: &str,
        indexes: Range<usize>,
        check: impl AsyncFn(&Client) -> Result<(), Pending>,
    ) -> Result<(), CliError> {
        let nodes =
            indexes.map(|index| Ok((index, self.client(index)?))).collect::<Result<Vec<_>, CliError>>()?;
        let (started_at, mut passed_in_a_row) = (Instant::now(), 0);
        let mut status_line = StatusLine::new(0, false);
        for (index, node) in nodes.iter().cycle() {
            while let Err(Pending(reason)) = check(node).await {
                passed_in_a_row = 0;
                self.nodes.ensure_none_exited()?;
                if started_at.elapsed() >= self.wait_timeout {
                    let problem = format!("waited {:?} for {goal}", self.wait_timeout);
                    return Err(self.node_error(*index, &problem, &reason).await);
                }
                let name = self.nodes.name(*index)?;
                status_line.update(0, || format!("waiting for {goal}; {name}: {}", sanitize(&reason)));
                sleep(POLL_INTERVAL).await;
            }
            passed_in_a_row += 1;
            if passed_in_a_row == nodes.len() {
                break;
            }
        }
        Ok(())
    }

    /// Builds an error about one node, with its failures to find an upstream and its last log lines.
    pub(super) async fn node_error(&mut self, index: usize, problem: &str, reason: &str) -> CliError {
        if let Err(exit) = self.nodes.ensure_none_exited() {
            return exit;
        }
        let name = self.nodes.name(index).unwrap_or_default();
        let mut lines = vec![format!("{problem}; {name}: {reason}")];
        if let Ok(node) = self.client(index)
            && let Ok(view) = node.followers().await
            && let Some(follower) = view.follower
        {
            lines.push(format!("upstream: {}", follower.upstream.as_deref().unwrap_or("none")));
            lines.extend(
                follower.failures.iter().map(|failure| format!("{}: {}", failure.url, failure.detail)),
            );
        }
        let log_lines = self.nodes.last_log_lines(index, LOG_LINES);
        if log_lines.is_empty() {
            lines.push(format!("{name} has logged no warnings"));
        }
        lines.extend(log_lines.iter().map(|line| format!("log: {line}")));
        CliError::Failed(lines.iter().map(|line| sanitize(line)).collect::<Vec<_>>().join("\n  "))
    }
}

/// Writes an incompressible value that depends on `version`, and returns the key and the value.
pub(super) async fn put_value(
    member: &Client,
    key: &str,
    version: u64,
    value_bytes: usize,
) -> Result<(Key, Vec<u8>), CliError> {
    let (key, mut value) =
        (Key::new(key.to_owned()).map_err(|error| CliError::Failed(error.to_string()))?, Vec::new());
    Dataset { value_bytes, ..DATASET }.generate_value(0, version, &mut value);
    member.put(&key, value.clone()).await?;
    Ok((key, value))
}

fn require_ready(view: &ClusterView) -> Result<(), Pending> {
    require(view.node.ready != Some(false), || {
        format!("it is not ready: {}", view.node.reason.as_deref().unwrap_or("no reason given"))
    })
}

/// Requires that a node is ready and has the same root as `reference`.
pub(super) fn require_identical(view: &ClusterView, reference: &ClusterView) -> Result<(), Pending> {
    require_ready(view)?;
    require(view.root == reference.root, || {
        format!(
            "its root differs, with {} keys and {} tombstones; {} has {} and {}",
            view.keys, view.tombstones, reference.node.name, reference.keys, reference.tombstones
        )
    })
}

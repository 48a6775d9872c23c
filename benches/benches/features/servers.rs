//! Starts the servers of one system, and runs its command-line tools.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, fs, io};

use clap::ValueEnum;
use command::cluster::{FollowerOptions, LocalCluster, NodeCommand, NodeSlot};
use test_support::authority::TestAuthority;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::cases::Case;
use crate::etcd_adapter::Etcd;
use crate::mangrove_adapter::{Mangrove, Settings};
use crate::nats_adapter::Nats;
use crate::nodes::{create_cluster, to_io_error, wait_until_ready};
use crate::run::{Usage, written_bytes};
use crate::session::Endpoint;
use crate::system::{Durability, System};

/// The shell's exit code for a missing program. The client scripts use it for a missing library.
const NOT_INSTALLED_CODE: i32 = 127;

/// Mangrove with one of its engines, or a *peer*, which is another product with the same feature.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum SystemId {
    Sled,
    Fjall,
    Etcd,
    Nats,
    Redis,
    Rsync,
    Git,
    Tar,
}

impl SystemId {
    pub const ENGINES: [Self; 2] = [Self::Sled, Self::Fjall];

    pub fn is_peer(self) -> bool {
        !Self::ENGINES.contains(&self)
    }

    pub fn is_installed(self) -> bool {
        let program = match self {
            Self::Sled | Self::Fjall => return true,
            Self::Nats | Self::Redis => format!("{self}-server"),
            Self::Etcd | Self::Rsync | Self::Git | Self::Tar => self.to_string(),
        };
        Command::new(program).arg("--version").output().is_ok()
    }
}

impl fmt::Display for SystemId {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.pad(self.to_possible_value().unwrap().get_name())
    }
}

/// The processes of one system. The cluster has a slot for each member, and a last one for a follower.
pub struct Servers {
    pub nodes: LocalCluster,
    /// The member that receives the requests, which is the leader if there is one.
    pub endpoint: Endpoint,
    /// The directory of the servers' files, in which commands run.
    pub dir: PathBuf,
    case: &'static Case,
    program: PathBuf,
}

impl Servers {
    pub fn new(case: &'static Case, system: SystemId, program: PathBuf) -> io::Result<Self> {
        let nodes = create_cluster(case.members + 1)?;
        let slot = nodes.slots()[0].clone();
        let dir = slot.data_dir.parent().unwrap().to_owned();
        Ok(Self { nodes, endpoint: Endpoint { system, slot, tls: None, token: None }, dir, case, program })
    }

    /// Starts the members, and waits until they are ready. Every server waits for the disk before it acknowledges a write.
    pub async fn start(&mut self) -> io::Result<()> {
        let not_installed = |reason| io::Error::new(io::ErrorKind::Unsupported, reason);
        if self.case.has_tls {
            self.create_certificate()?;
        }
        match self.endpoint.system {
            SystemId::Sled | SystemId::Fjall => self.start_mangrove().await,
            SystemId::Etcd => {
                self.start_peer(Etcd::installed().ok_or(not_installed("its version is unknown"))?).await
            }
            SystemId::Nats => {
                let mut variants = Nats::installed().into_iter().flatten();
                let nats = variants.find(|nats| nats.durabilities() == [Durability::Fsync]);
                self.start_peer(nats.ok_or(not_installed("it cannot fsync before version 2.10"))?).await
            }
            SystemId::Redis => self.start_redis(0, &[]).await,
            SystemId::Rsync | SystemId::Git | SystemId::Tar => Ok(()),
        }
    }

    fn members(&self) -> Vec<NodeSlot> {
        self.nodes.slots()[..self.case.members].to_vec()
    }

    fn spawn(&mut self, index: usize, command: &Command) -> io::Result<()> {
        self.nodes.start(index, NodeCommand::server(command)).map_err(to_io_error)
    }

    fn endpoint_of(&self, index: usize) -> Endpoint {
        Endpoint { slot: self.nodes.slots()[index].clone(), ..self.endpoint.clone() }
    }

    async fn start_peer(&mut self, peer: impl System) -> io::Result<()> {
        let members = self.members();
        for index in 0..members.len() {
            self.spawn(index, &peer.node_command(&members, index, Durability::Fsync)?)?;
        }
        wait_until_ready(&mut self.nodes, async || peer.bootstrap(&members).await).await?;
        self.endpoint = self.endpoint_of(peer.find_leader(&members).await?);
        Ok(())
    }

    async fn start_mangrove(&mut self) -> io::Result<()> {
        let (members, engine) = (self.members(), self.endpoint.system.to_string());
        let mut engines = Mangrove::for_each_engine(&self.program, Settings::default())?.into_iter();
        let mangrove = engines.find(|mangrove| mangrove.name().ends_with(&engine));
        let mangrove = mangrove.ok_or_else(|| io::Error::other("the program lacks this engine"))?;
        if self.case.has_tls {
            self.shell("mangrove secret new secret").await?;
        }
        for (index, slot) in members.iter().enumerate() {
            let mut command = mangrove.node_command(&members, index, Durability::Fsync)?;
            command.arg(format!("--redis={}", slot.monitoring_address())).args(self.case.flags);
            if self.case.has_tls {
                command.arg("--require-token").arg("--secret-file").arg(self.dir.join("secret"));
                command
                    .arg("--http-cert")
                    .arg(self.dir.join("cert"))
                    .arg("--http-key")
                    .arg(self.dir.join("key"));
            }
            self.spawn(index, &command)?;
        }
        for index in 0..members.len() {
            self.wait_for_mangrove(index).await?;
        }
        if self.case.has_tls {
            let output =
                self.shell("mangrove token new app --read --write --ca ca --token-file secret").await?.0;
            self.endpoint.token = output.split_whitespace().next().map(str::to_owned);
        }
        Ok(())
    }

    async fn wait_for_mangrove(&mut self, index: usize) -> io::Result<()> {
        let endpoint = self.endpoint_of(index);
        wait_until_ready(&mut self.nodes, async || endpoint.session().http("GET /readyz").await.map(drop))
            .await
    }

    async fn start_redis(&mut self, index: usize, arguments: &[&str]) -> io::Result<()> {
        let slot = &self.nodes.slots()[index];
        let port = slot.monitoring_address().port().to_string();
        fs::create_dir_all(&slot.data_dir)?;
        let mut command = Command::new("redis-server");
        command.args(["--bind", "127.0.0.1", "--port", &port, "--dir"]).arg(&slot.data_dir).args(arguments);
        command.args(["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"]);
        // Redis would do this background work in child processes, which are not measured.
        command.args(["--save", "", "--auto-aof-rewrite-percentage", "0"]);
        if self.case.has_tls {
            let password = self.endpoint.token.insert("password".to_owned());
            command.args(["--port", "0", "--tls-port", &port, "--tls-auth-clients", "no"]);
            command.args(["--requirepass", password, "--tls-cert-file"]).arg(self.dir.join("cert"));
            command.arg("--tls-key-file").arg(self.dir.join("key"));
        }
        self.spawn(index, &command)?;
        let endpoint = self.endpoint_of(index);
        wait_until_ready(&mut self.nodes, async || endpoint.session().redis("PING", &[]).await.map(drop))
            .await
    }

    /// Starts a follower of Mangrove or a replica of Redis, and waits until it has `key_count` keys.
    pub async fn start_follower(&mut self, key_count: usize) -> io::Result<Endpoint> {
        let (index, upstream) = (self.case.members, self.endpoint.slot.clone());
        let follower = self.endpoint_of(index);
        if follower.system.is_peer() {
            let port = upstream.monitoring_address().port().to_string();
            self.start_redis(index, &["--replicaof", "127.0.0.1", &port]).await?;
        } else {
            let options = FollowerOptions { seeds: vec![upstream.url()], ..FollowerOptions::default() };
            let mut command = Command::new(&self.program);
            command.args(follower.slot.follower_arguments(&options));
            command.arg(format!("--engine={}", follower.system));
            self.spawn(index, command.arg(format!("--redis={}", follower.slot.monitoring_address())))?;
            self.wait_for_mangrove(index).await?;
        }
        wait_until_ready(&mut self.nodes, async || follower.session().expect("DBSIZE", key_count).await)
            .await?;
        Ok(follower)
    }

    #[expect(deprecated, reason = "ring is deprecated only because it has no post-quantum key exchange")]
    fn create_certificate(&mut self) -> io::Result<()> {
        let authority = TestAuthority::new();
        let (ca, issued) = (authority.ca_pem(), authority.issue("127.0.0.1", 2200));
        let mut roots = RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(&ca).map_err(io::Error::other)?)
            .map_err(io::Error::other)?;
        let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
        let mut config = builder.with_root_certificates(roots).with_no_client_auth();
        config.resumption = Resumption::disabled();
        self.endpoint.tls = Some(Arc::new(config).into());
        let files = [("ca", ca), ("cert", issued.cert), ("key", issued.key)];
        files.into_iter().try_for_each(|(name, contents)| fs::write(self.dir.join(name), contents))
    }

    /// Runs a Bash script, in which `mangrove`, `etcdctl` and `redis-cli` reach the endpoint. Returns its output, and
    /// the usage of its commands.
    pub async fn shell(&self, script: &str) -> io::Result<(String, Usage)> {
        let slot = &self.endpoint.slot;
        let scheme = if self.case.has_tls { "https" } else { "http" };
        let wrapped = format!(
            "mangrove() {{ \"$PROGRAM\" \"$@\"; }}
             redis-cli() {{ command redis-cli -h 127.0.0.1 -p {} \"$@\"; }}
             {script}
             times >usage; cat /proc/$$/io >>usage",
            slot.monitoring_address().port()
        );
        let mut bash = tokio::process::Command::new("bash");
        bash.args(["-ec", &wrapped]).current_dir(&self.dir).stdin(Stdio::null()).kill_on_drop(true);
        // The user's settings could send the commands to another server, or change what they do.
        let is_setting =
            |name: &str| ["MANGROVE_", "ETCDCTL_", "GIT_"].iter().any(|start| name.starts_with(start));
        bash.env_clear().envs(std::env::vars_os().filter(|(name, _)| !is_setting(&name.to_string_lossy())));
        bash.envs([("LC_ALL", "C.UTF-8"), ("NO_PROXY", "127.0.0.1"), ("GIT_CONFIG_GLOBAL", "/dev/null")]);
        bash.env("PROGRAM", &self.program)
            .env("REPOSITORY", Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
        bash.env("MANGROVE_ENDPOINTS", format!("{scheme}://{}", slot.client_address));
        bash.env("ETCDCTL_COMMAND_TIMEOUT", "10m");
        let output = bash.env("ETCDCTL_ENDPOINTS", slot.url()).output().await?;
        let errors = String::from_utf8_lossy(&output.stderr);
        match output.status.code() {
            Some(0) => {}
            Some(NOT_INSTALLED_CODE) => {
                return Err(io::Error::new(io::ErrorKind::Unsupported, errors.trim()));
            }
            _ => return Err(io::Error::other(format!("`{script}` failed: {:.600}", errors.trim()))),
        }
        let report = fs::read_to_string(self.dir.join("usage"))?;
        let cpu = parse_times(&report).ok_or(io::ErrorKind::InvalidData)?;
        let usage = Usage { cpu, written_bytes: written_bytes(&report) };
        Ok((String::from_utf8_lossy(&output.stdout).into_owned(), usage))
    }
}

/// Adds up the second line of `times`, which has the children's user and system time in the form `0m1.234s`.
fn parse_times(report: &str) -> Option<Duration> {
    let parse = |time: &str| {
        let (minutes, seconds) = time.strip_suffix('s')?.split_once('m')?;
        Some(Duration::from_mins(minutes.parse().ok()?) + Duration::from_secs_f64(seconds.parse().ok()?))
    };
    report.lines().nth(1)?.split(' ').map(parse).sum()
}

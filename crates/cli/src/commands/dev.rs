//! `mangrove dev`: runs a local cluster of child processes for trying out Mangrove.

mod directory;
mod followers;
mod messages;
mod plan;
mod redis;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use command::cluster::{LocalCluster, NodeCommand, NodeExit, describe_exit};
use command::error::CliError;
use command::error::EXIT_REFUSED;
use command::exit::FatalError;
use command::output::{self, Screen};
use command::signals::StopSignals;
use tokio::time::{MissedTickBehavior, interval};

use self::directory::DevDirectory;
use self::followers::plan_cluster;
use self::messages::{exit_message, followers_message, ready_message, started_message};
use self::plan::{NodePlan, NodeRole, check_ports};
use self::redis::add_redis_ports;
use crate::endpoint;

/// How often the nodes' logs are read and their readiness is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(150);

/// How long the nodes may take to stop gracefully before they are killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The child nodes do not inherit these environment variables, because `dev` chooses the corresponding
/// settings for each node.
const OVERRIDDEN_VARIABLES: [&str; 15] = [
    "MANGROVE_CONFIG",
    "MANGROVE_DATA_DIR",
    "MANGROVE_HTTP",
    "MANGROVE_GOSSIP",
    "MANGROVE_REDIS",
    "MANGROVE_ADVERTISE",
    "MANGROVE_JOIN",
    // `--found` creates (founds) a new cluster.
    "MANGROVE_FOUND",
    "MANGROVE_NAME",
    "MANGROVE_INSECURE",
    "MANGROVE_SECRET",
    "MANGROVE_SECRET_FILE",
    "MANGROVE_FOLLOW",
    "MANGROVE_RELAY",
    "MANGROVE_MEMORY",
];

/// The child nodes do not inherit this variable if some are followers, because leaves have no slots.
const SLOTS_VARIABLE: &str = "MANGROVE_FOLLOWERS_MAX";

/// Run a local cluster to try out Mangrove
///
/// Each node runs as a separate process and allows fault injection with mangrove drill.
#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Number of members
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=32))]
    nodes: u16,

    /// Number of followers, up to 200. One in eight is a relay. Their HTTP ports are consecutive, and follow
    /// those of the members
    #[arg(long, value_name = "COUNT", default_value_t = 0, value_parser = clap::value_parser!(u16).range(0..=200))]
    followers: u16,

    /// Directory for the nodes' data and logs
    #[arg(long, value_name = "DIR", default_value = "mangrove-data/dev")]
    dir: PathBuf,

    /// Empty the directory first (only if mangrove dev created it)
    #[arg(long)]
    fresh: bool,

    /// HTTP port of the first node. The nodes' HTTP ports are 10 apart. Each member gossips on its HTTP
    /// port plus 1, and serves the Redis protocol on its HTTP port plus 2 if that port is free
    #[arg(long, value_name = "PORT", default_value_t = 7710, value_parser = clap::value_parser!(u16).range(1..))]
    http_base: u16,

    /// Encrypt traffic between the nodes, using a secret that is generated in --dir on the first start
    #[arg(long)]
    secret: bool,

    /// Settings to pass to mangrove serve on every node, after --. Followers get only the settings that apply
    /// to them. Example: mangrove dev -- --rumors off
    #[arg(last = true, value_name = "SETTINGS")]
    settings: Vec<OsString>,
}

pub(crate) async fn run(arguments: DevArgs) -> Result<(), CliError> {
    // Install the handlers before starting any child, so that an early signal cannot leave nodes running.
    let signals = StopSignals::listen()
        .map_err(|error| CliError::Failed(format!("cannot install signal handlers: {error}")))?;
    let executable = std::env::current_exe()
        .map_err(|error| CliError::Failed(format!("cannot locate the current executable: {error}")))?;
    // Plan the nodes once just to check the arguments and ports before the directory is created. The final
    // plan below needs the directory's absolute path, which is known only afterwards.
    let DevArgs { nodes, followers, http_base, .. } = arguments;
    check_ports(&plan_cluster(nodes, followers, http_base, &arguments.dir, &arguments.settings)?)?;
    let dev_dir = DevDirectory::open(&arguments.dir)?;
    if arguments.fresh {
        dev_dir.clear()?;
    }
    let mut settings = arguments.settings;
    if arguments.secret {
        settings.splice(..0, ["--secret-file".into(), dev_dir.ensure_secret()?.into_os_string()]);
    }
    let mut plans = plan_cluster(nodes, followers, http_base, &dev_dir.path, &settings)?;
    let redis_message = add_redis_ports(&mut plans);
    let mut cluster = DevCluster::start(executable, plans, signals)?;
    print_ignoring_errors(&started_message(
        Screen::stdout(),
        &cluster.executable,
        &dev_dir.path,
        &cluster.plans_and_pids(),
    ));
    print_ignoring_errors(&redis_message);
    let result = cluster.supervise().await;
    let stop_result = cluster.stop().await;
    result.and(stop_result)
}

/// The child nodes, their command lines, and the signals that stop them.
struct DevCluster {
    executable: PathBuf,
    plans: Vec<NodePlan>,
    processes: LocalCluster,
    /// The number of plans whose nodes have been started.
    started_count: usize,
    signals: StopSignals,
}

impl DevCluster {
    /// Starts the members. `supervise` starts the followers.
    fn start(executable: PathBuf, plans: Vec<NodePlan>, signals: StopSignals) -> Result<Self, CliError> {
        // A slot holds a node's name, paths and addresses.
        let slots = plans.iter().map(|plan| plan.slot.clone()).collect();
        let mut overridden = OVERRIDDEN_VARIABLES.map(OsString::from).to_vec();
        if plans.iter().any(|plan| plan.role != NodeRole::Member) {
            overridden.push(SLOTS_VARIABLE.into());
        }
        let processes = LocalCluster::new(slots, overridden);
        let mut cluster = Self { executable, plans, processes, started_count: 0, signals };
        // On error, dropping the cluster stops the nodes that were already started.
        cluster.start_next_role()?;
        Ok(cluster)
    }

    /// Starts all nodes of the next role. Returns false if every node has been started already.
    fn start_next_role(&mut self) -> Result<bool, CliError> {
        let Some(role) = self.plans.get(self.started_count).map(|plan| plan.role) else { return Ok(false) };
        for (index, plan) in self.plans.iter().enumerate().filter(|(_, plan)| plan.role == role) {
            self.processes.start(index, NodeCommand::mangrove(&self.executable, &plan.arguments))?;
            self.started_count += 1;
        }
        Ok(true)
    }

    /// Pairs the plan of each started node with its process ID. None of them may have exited.
    fn plans_and_pids(&self) -> Vec<(&NodePlan, u32)> {
        self.plans.iter().zip(self.processes.pids()).collect()
    }

    /// Prints logs and node exits until a stop signal arrives. Returns an error if a node exits before all
    /// nodes are ready.
    async fn supervise(&mut self) -> Result<(), CliError> {
        let mut tick = interval(POLL_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut all_ready, mut readiness_check) = (false, Box::pin(poll_readiness(self.addresses())));
        loop {
            tokio::select! {
                () = self.signals.next() => return Ok(()),
                exit = self.processes.next_exit() => {
                    self.print_logs();
                    if !all_ready {
                        return Err(self.startup_error(&exit));
                    }
                    self.report_exit(&exit);
                }
                ready = &mut readiness_check, if !all_ready => {
                    all_ready = ready && !self.start_next_role()?;
                    if all_ready {
                        self.print_ready();
                    } else {
                        readiness_check = Box::pin(poll_readiness(self.addresses()));
                    }
                }
                _ = tick.tick() => self.print_logs(),
            }
        }
    }

    fn print_ready(&self) {
        let (members, followers): (Vec<_>, Vec<_>) =
            self.plans_and_pids().into_iter().partition(|(plan, _)| plan.role == NodeRole::Member);
        let Some((first_member, _)) = members.first() else { return };
        let screen = Screen::stdout();
        let followers_text = followers_message(screen, &self.executable, first_member, &followers);
        print_ignoring_errors(&(followers_text + &ready_message(screen, &self.executable, &members)));
    }

    /// Returns the HTTP addresses of the started nodes.
    fn addresses(&self) -> Vec<String> {
        self.processes
            .slots()
            .iter()
            .take(self.started_count)
            .map(|slot| slot.client_address.to_string())
            .collect()
    }

    fn print_logs(&mut self) {
        for (index, plan) in self.plans.iter().enumerate() {
            // The routine lines of many followers would bury everything else. Their log files keep them.
            let is_shown = |line: &String| plan.role == NodeRole::Member || !line.contains("  INFO ");
            for line in self.processes.read_log(index).into_iter().filter(is_shown) {
                print_ignoring_errors(&format!("{} | {line}\n", plan.slot.name));
            }
        }
    }

    fn report_exit(&self, exit: &NodeExit) {
        if let Some(plan) = self.plans.get(exit.index) {
            print_ignoring_errors(&exit_message(&self.executable, plan, &exit.status));
        }
    }

    /// Builds the error for a node that exited during startup, taking the reason from the node's log.
    fn startup_error(&mut self, exit: &NodeExit) -> CliError {
        let Some(plan) = self.plans.get(exit.index) else {
            return CliError::Failed("a node exited before it was ready".to_owned());
        };
        let reason = self.processes.exit_reason(exit.index);
        // clap starts its usage errors with this prefix.
        let reason = match reason.strip_prefix("error: ") {
            Some(usage_error) => format!("{usage_error}; see mangrove serve --help"),
            None => reason,
        };
        let text = format!("{} has {} during startup: {reason}", plan.slot.name, describe_exit(&exit.status));
        let code = exit.status.as_ref().ok().and_then(std::process::ExitStatus::code);
        // A node exits with `EXIT_REFUSED` if it refuses to start, for example because of an invalid setting.
        if code == Some(i32::from(EXIT_REFUSED)) {
            return FatalError::InvalidSettings(text).into();
        }
        CliError::Failed(text)
    }

    /// Stops all nodes gracefully. Kills the remaining nodes after `STOP_TIMEOUT` or on another signal.
    async fn stop(&mut self) -> Result<(), CliError> {
        if !self.processes.has_running_nodes() {
            return Ok(());
        }
        print_ignoring_errors("stopping all nodes\n");
        let killed_names = self.processes.stop_all(STOP_TIMEOUT, self.signals.next()).await;
        self.print_logs();
        if killed_names.is_empty() {
            print_ignoring_errors("all nodes that dev started have stopped\n");
            return Ok(());
        }
        Err(CliError::Failed(format!(
            "{} did not stop in time and had to be killed",
            killed_names.join(", ")
        )))
    }
}

/// Returns whether all nodes are ready. Sleeps first, so that it can be called in a loop.
async fn poll_readiness(addresses: Vec<String>) -> bool {
    tokio::time::sleep(POLL_INTERVAL).await;
    for address in &addresses {
        if !endpoint::is_ready(address).await {
            return false;
        }
    }
    true
}

/// Writes to stdout and ignores errors, so that the nodes keep running if the reader goes away.
fn print_ignoring_errors(text: &str) {
    let _ = output::print(text);
}

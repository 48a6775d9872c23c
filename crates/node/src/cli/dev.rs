//! `mangrove dev`: runs a local cluster of child processes for trying out Mangrove.

use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use clap::Args;
use command::child::{ChildNode, NodeExit, NodePlan, describe_exit};
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use super::error::CliError;
use super::output::{self, Colour, Screen};
use super::signals::StopSignals;
use super::{endpoint, secret};
use crate::exit::{EXIT_REFUSED, FatalError};

/// The interval between log reads and between readiness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(150);

/// The time that nodes have to stop gracefully before they are killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The environment variables that are removed for child nodes, because `dev` chooses these settings for each
/// node.
const OVERRIDDEN_VARIABLES: [&str; 11] = [
    "MANGROVE_CONFIG",
    "MANGROVE_DATA_DIR",
    "MANGROVE_HTTP",
    "MANGROVE_GOSSIP",
    "MANGROVE_ADVERTISE",
    "MANGROVE_JOIN",
    "MANGROVE_FOUND",
    "MANGROVE_NAME",
    "MANGROVE_INSECURE",
    "MANGROVE_SECRET",
    "MANGROVE_SECRET_FILE",
];

/// Run a local cluster to try out Mangrove
///
/// Each node runs as a separate process and allows drills (see mangrove drill).
#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Number of nodes
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=32))]
    nodes: u16,

    /// Directory for the nodes' data and logs
    #[arg(long, value_name = "DIR", default_value = "mangrove-data/dev")]
    dir: PathBuf,

    /// Empty the directory first (only if mangrove dev created it)
    #[arg(long)]
    fresh: bool,

    /// HTTP port of the first node. Each further node adds 10, and a node's gossip port is its HTTP port plus
    /// 1
    #[arg(long, value_name = "PORT", default_value_t = 7710, value_parser = clap::value_parser!(u16).range(1..))]
    http_base: u16,

    /// Encrypt traffic between the nodes, using a secret that is generated in --dir on the first start
    #[arg(long)]
    secret: bool,

    /// Settings to pass to mangrove serve on every node, after --. Example: mangrove dev -- --rumors off
    #[arg(last = true, value_name = "SETTINGS")]
    settings: Vec<OsString>,
}

pub(crate) async fn run(arguments: DevArgs) -> Result<(), CliError> {
    // Install the handlers before starting any child, so that an early signal cannot leave nodes running.
    let signals = StopSignals::listen()
        .map_err(|error| CliError::Failed(format!("cannot install signal handlers: {error}")))?;
    let executable = std::env::current_exe()
        .map_err(|error| CliError::Failed(format!("cannot locate the current executable: {error}")))?;
    // The first plan validates the arguments before the directory is created. The second plan uses the
    // directory's absolute path, which is known only afterwards.
    plan_nodes(arguments.nodes, arguments.http_base, &arguments.dir, &arguments.settings)
        .and_then(|nodes| check_ports(&nodes))?;
    let dev_dir = DevDirectory::open(&arguments.dir)?;
    if arguments.fresh {
        dev_dir.clear()?;
    }
    let mut settings = arguments.settings;
    if arguments.secret {
        settings.splice(..0, ["--secret-file".into(), dev_dir.ensure_secret()?.into_os_string()]);
    }
    let plans = plan_nodes(arguments.nodes, arguments.http_base, &dev_dir.path, &settings)?;
    let mut cluster = DevCluster::start(executable, plans, signals)?;
    print_ignoring_errors(&started_message(
        Screen::stdout(),
        &cluster.executable,
        &dev_dir.path,
        &cluster.plans_and_pids(),
    ));
    let result = cluster.supervise().await;
    let stop_result = cluster.stop().await;
    result.and(stop_result)
}

/// The child nodes and the event sources used to supervise them.
struct DevCluster {
    executable: PathBuf,
    nodes: Vec<ChildNode>,
    exits: UnboundedReceiver<NodeExit>,
    signals: StopSignals,
}

impl DevCluster {
    fn start(executable: PathBuf, plans: Vec<NodePlan>, signals: StopSignals) -> Result<Self, CliError> {
        let (sender, exits) = mpsc::unbounded_channel();
        let start_node =
            |(index, plan)| ChildNode::start(&executable, plan, index, sender.clone(), &OVERRIDDEN_VARIABLES);
        // On error, dropping the nodes that were already started stops them.
        let nodes = plans.into_iter().enumerate().map(start_node).collect::<Result<Vec<_>, _>>()?;
        Ok(Self { executable, nodes, exits, signals })
    }

    fn plans_and_pids(&self) -> Vec<(&NodePlan, u32)> {
        self.nodes.iter().map(|node| (&node.plan, node.pid)).collect()
    }

    /// Prints logs and node exits until a stop signal arrives. Returns an error if a node exits before all
    /// nodes are ready.
    async fn supervise(&mut self) -> Result<(), CliError> {
        let mut tick = interval(POLL_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut all_ready, mut readiness) = (false, Box::pin(poll_readiness(self.addresses())));
        loop {
            tokio::select! {
                () = self.signals.next() => return Ok(()),
                Some(exit) = self.exits.recv() => {
                    self.record_exit(&exit);
                    self.print_logs();
                    if !all_ready {
                        return Err(self.startup_error(&exit));
                    }
                    self.report_exit(&exit);
                }
                ready = &mut readiness, if !all_ready => {
                    all_ready = ready;
                    if ready {
                        print_ignoring_errors(&ready_message(Screen::stdout(), &self.executable, &self.plans_and_pids()));
                    } else {
                        readiness = Box::pin(poll_readiness(self.addresses()));
                    }
                }
                _ = tick.tick() => self.print_logs(),
            }
        }
    }

    fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.plan.http.to_string()).collect()
    }

    fn print_logs(&mut self) {
        for node in &mut self.nodes {
            for line in node.log.read_new_lines() {
                print_ignoring_errors(&format!("{} | {line}\n", node.plan.name));
            }
        }
    }

    fn report_exit(&self, exit: &NodeExit) {
        if let Some(node) = self.nodes.get(exit.index) {
            print_ignoring_errors(&exit_message(&self.executable, &node.plan, &exit.status));
        }
    }

    /// Builds the error for a node that exited during startup, taking the reason from the node's log.
    fn startup_error(&self, exit: &NodeExit) -> CliError {
        let Some(node) = self.nodes.get(exit.index) else {
            return CliError::Failed("a node exited before it was ready".to_owned());
        };
        let reason = node.log.exit_reason().unwrap_or("no log output");
        let reason = match reason.strip_prefix("error: ") {
            Some(usage_error) => format!("{usage_error}; see mangrove serve --help"),
            None => reason.strip_prefix("mangrove: ").unwrap_or(reason).to_owned(),
        };
        let text =
            format!("{} has {} before it was ready: {reason}", node.plan.name, describe_exit(&exit.status));
        let code = exit.status.as_ref().ok().and_then(std::process::ExitStatus::code);
        if code == Some(i32::from(EXIT_REFUSED)) {
            return FatalError::InvalidSettings(text).into();
        }
        CliError::Failed(text)
    }

    /// Stops all nodes gracefully. Kills the remaining nodes after `STOP_TIMEOUT` or on another signal.
    async fn stop(&mut self) -> Result<(), CliError> {
        if self.nodes.iter().all(|node| node.has_exited) {
            return Ok(());
        }
        print_ignoring_errors("stopping all nodes\n");
        self.nodes.iter_mut().for_each(ChildNode::stop);
        let deadline = Instant::now() + STOP_TIMEOUT;
        let mut killed = Vec::new();
        while self.nodes.iter().any(|node| !node.has_exited) {
            tokio::select! {
                Some(exit) = self.exits.recv() => self.record_exit(&exit),
                () = sleep_until(deadline), if killed.is_empty() => killed = self.kill_remaining(),
                () = self.signals.next(), if killed.is_empty() => killed = self.kill_remaining(),
            }
        }
        self.print_logs();
        if killed.is_empty() {
            print_ignoring_errors("all nodes that dev started have stopped\n");
            return Ok(());
        }
        Err(CliError::Failed(format!("{} did not stop in time and had to be killed", killed.join(", "))))
    }

    fn record_exit(&mut self, exit: &NodeExit) {
        if let Some(node) = self.nodes.get_mut(exit.index) {
            node.has_exited = true;
        }
    }

    fn kill_remaining(&self) -> Vec<String> {
        let running = self.nodes.iter().filter(|node| !node.has_exited);
        running.inspect(|node| node.kill()).map(|node| node.plan.name.clone()).collect()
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

// The dev directory. `dev` writes a marker file into the directories that it creates, and never modifies or
// deletes the contents of a directory without that marker.

const MARKER: &str = ".mangrove-dev";
const MARKER_TEXT: &str = "Made by `mangrove dev`; `mangrove dev --fresh` empties this folder.\n";

/// The dev directory, locked against other `dev` processes until this value is dropped.
#[derive(Debug)]
struct DevDirectory {
    /// An absolute path, so that the printed commands work from any directory.
    path: PathBuf,
    marker: File,
}

impl Drop for DevDirectory {
    /// Unlocks explicitly. Closing the file is not enough, because a child that another thread has just
    /// forked shares the lock until it calls `exec`.
    fn drop(&mut self) {
        let _ = self.marker.unlock();
    }
}

impl DevDirectory {
    /// Creates or opens the directory and locks it. Rejects a non-empty directory that has no marker.
    fn open(path: &Path) -> Result<Self, CliError> {
        fs::create_dir_all(path).map_err(|error| directory_error(path, &error))?;
        let path = path.canonicalize().map_err(|error| directory_error(path, &error))?;
        let marker = path.join(MARKER);
        if !is_valid_marker(&marker) {
            if !is_empty(&path).map_err(|error| directory_error(&path, &error))? {
                return Err(CliError::Refused(format!(
                    "{} was not created by mangrove dev and is not empty: choose another directory with --dir",
                    path.display()
                )));
            }
            fs::write(&marker, MARKER_TEXT).map_err(|error| directory_error(&path, &error))?;
        }
        let file = File::open(&marker).map_err(|error| directory_error(&path, &error))?;
        match file.try_lock() {
            Ok(()) => Ok(Self { path, marker: file }),
            Err(TryLockError::WouldBlock) => Err(CliError::Refused(format!(
                "{} is in use by another mangrove dev: stop that process, or choose another directory with --dir",
                path.display()
            ))),
            Err(TryLockError::Error(error)) => Err(directory_error(&path, &error)),
        }
    }

    /// Removes everything in the directory except the marker.
    fn clear(&self) -> Result<(), CliError> {
        let remove_entries = || -> io::Result<()> {
            for entry in fs::read_dir(&self.path)? {
                let entry = entry?;
                if entry.file_name() == MARKER {
                    continue;
                }
                // `file_type` does not follow symlinks, so only the link itself is removed.
                if entry.file_type()?.is_dir() {
                    fs::remove_dir_all(entry.path())?;
                } else {
                    fs::remove_file(entry.path())?;
                }
            }
            Ok(())
        };
        self.ensure_not_in_use()?;
        remove_entries().map_err(|error| directory_error(&self.path, &error))
    }

    /// Returns the path of the cluster secret file, creating the file if necessary.
    fn ensure_secret(&self) -> Result<PathBuf, CliError> {
        let path = self.path.join("secret");
        match secret::write_new_secret(&path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                Err(directory_error(&self.path, &error))
            }
            _ => Ok(path),
        }
    }

    /// Fails if a running node uses a data directory inside this one. A node that was restarted manually can
    /// outlive `dev`, and its data must not be deleted.
    fn ensure_not_in_use(&self) -> Result<(), CliError> {
        let entries = fs::read_dir(&self.path).map_err(|error| directory_error(&self.path, &error))?;
        for node_dir in entries.filter_map(Result::ok).map(|node_dir| node_dir.path()) {
            if !node_dir.join("lock").is_file() {
                continue;
            }
            if let Err(error @ storage::DataDirError::InUse { .. }) = storage::DataDir::lock(&node_dir) {
                return Err(CliError::Refused(format!("nothing was deleted: {error}; stop that node first")));
            }
        }
        Ok(())
    }
}

fn is_valid_marker(marker: &Path) -> bool {
    let is_regular_file = fs::symlink_metadata(marker).is_ok_and(|metadata| metadata.is_file());
    is_regular_file && fs::read(marker).is_ok_and(|text| text == MARKER_TEXT.as_bytes())
}

fn is_empty(path: &Path) -> io::Result<bool> {
    Ok(fs::read_dir(path)?.next().is_none())
}

fn directory_error(path: &Path, error: &io::Error) -> CliError {
    CliError::Refused(format!(
        "cannot use the directory {}: {error}; correct its owner and mode, or choose another with --dir",
        path.display()
    ))
}

// Planning of node addresses, directories and command lines.

/// The difference between the ports of consecutive nodes.
const PORT_STEP: u16 = 10;

/// The flag that lets clients isolate a node temporarily.
const ALLOW_DRILLS_FLAG: &str = "--allow-drills";

/// Plans `count` nodes with ports starting at `base_port`.
///
/// Every node lists all other nodes as seeds, so its command works regardless of which nodes are running. The
/// first node founds the cluster if no seed responds.
fn plan_nodes(
    count: u16,
    base_port: u16,
    dir: &Path,
    extra_args: &[OsString],
) -> Result<Vec<NodePlan>, CliError> {
    let port_overflow = || {
        CliError::Refused(format!(
            "{count} nodes starting at port {base_port} need ports above 65535: choose a lower --http-base"
        ))
    };
    let ports: Vec<(u16, u16)> = (0..count)
        .map(|index| {
            let http = index.checked_mul(PORT_STEP).and_then(|step| base_port.checked_add(step))?;
            Some((http, http.checked_add(1)?))
        })
        .collect::<Option<_>>()
        .ok_or_else(port_overflow)?;
    let gossip_addresses: Vec<SocketAddr> = ports.iter().map(|(_, port)| loopback(*port)).collect();
    let plan = |(index, (http, gossip)): (usize, &(u16, u16))| {
        let name = format!("n{}", index + 1);
        let gossip = loopback(*gossip);
        let seeds = gossip_addresses
            .iter()
            .filter(|seed| **seed != gossip)
            .map(SocketAddr::to_string)
            .collect::<Vec<_>>();
        let mut node = NodePlan {
            http: loopback(*http),
            gossip,
            data_dir: dir.join(&name),
            log_path: dir.join(format!("{name}.log")),
            name,
            arguments: Vec::new(),
        };
        node.arguments = serve_arguments(&node, &seeds, index == 0, extra_args);
        node
    };
    Ok(ports.iter().enumerate().map(plan).collect())
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

fn serve_arguments(
    node: &NodePlan,
    seeds: &[String],
    is_founder: bool,
    extra_args: &[OsString],
) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = vec!["serve".into(), "--name".into(), node.name.clone().into()];
    arguments.extend(["--data-dir".into(), node.data_dir.clone().into_os_string()]);
    arguments.extend(["--http".into(), node.http.to_string().into()]);
    arguments.extend(["--gossip".into(), node.gossip.to_string().into()]);
    if !seeds.is_empty() {
        arguments.extend(["--join".into(), seeds.join(",").into()]);
    }
    if is_founder {
        arguments.push("--found".into());
    }
    // Drills let the user try out a partition. They are safe here, because the nodes listen only on loopback.
    if !extra_args.iter().any(|argument| argument.to_string_lossy().starts_with(ALLOW_DRILLS_FLAG)) {
        arguments.push(ALLOW_DRILLS_FLAG.into());
    }
    arguments.extend(extra_args.iter().cloned());
    arguments
}

/// Checks that every address can be bound. This runs before any node starts, to avoid a partial cluster.
fn check_ports(nodes: &[NodePlan]) -> Result<(), CliError> {
    for node in nodes {
        check_tcp_port("HTTP", node.http)?;
        check_tcp_port("gossip", node.gossip)?;
        UdpSocket::bind(node.gossip).map_err(|error| bind_error("gossip", node.gossip, &error))?;
    }
    Ok(())
}

fn check_tcp_port(listener: &'static str, address: SocketAddr) -> Result<(), CliError> {
    TcpListener::bind(address).map(drop).map_err(|error| bind_error(listener, address, &error))
}

fn bind_error(listener: &'static str, address: SocketAddr, error: &std::io::Error) -> CliError {
    FatalError::from_bind_error(listener, address, "--http-base", error).into()
}

// Messages for the user.

/// Returns the message that lists each node's addresses, process ID and restart command.
fn started_message(screen: Screen, executable: &Path, dev_dir: &Path, nodes: &[(&NodePlan, u32)]) -> String {
    let count = if nodes.len() == 1 { "1 node".to_owned() } else { format!("{} nodes", nodes.len()) };
    let mut text = format!("{count}, with data and logs in {}\n", dev_dir.display());
    for (plan, pid) in nodes {
        text.push_str(&format!(
            "\n{}  http://{}  gossip {}  pid {pid}\n    to restart it after killing it:\n    {}\n",
            screen.paint(Colour::Bold, &plan.name),
            plan.http,
            plan.gossip,
            screen.paint(Colour::Dim, &plan.shell_command(executable)),
        ));
    }
    text.push('\n');
    text
}

/// Returns the message with example commands that is printed when all nodes are ready.
fn ready_message(screen: Screen, executable: &Path, nodes: &[(&NodePlan, u32)]) -> String {
    let is_single_node = nodes.len() == 1;
    let title = if is_single_node {
        "The node is ready.".to_owned()
    } else {
        format!("All {} nodes are ready.", nodes.len())
    };
    let mut text = format!("\n{}", screen.paint(Colour::Green, &title));
    let (Some((first, _)), Some((last, pid))) = (nodes.first(), nodes.last()) else { return text };
    let executable = executable.display();
    let (usage_hint, failure_hint) = if is_single_node {
        ("Write and read:", String::new())
    } else {
        let name = &last.name;
        let text = format!(
            "To see {name} catch up: run kill -9 {pid}, write a key, then restart it with the command above.\n"
        );
        ("Write to one, read from another:", text)
    };
    text.push_str(&format!(
        " {usage_hint}\n\n  \
         curl -T /etc/hosts http://{first}/v1/kv/etc/hosts\n  \
         curl http://{last}/v1/kv/etc/hosts\n  \
         {executable} status --endpoint http://{first}\n\n\
         {failure_hint}\
         Ctrl-C stops all nodes; their data is kept.\n\n",
        first = first.http,
        last = last.http,
    ));
    text
}

/// Returns the message for a node that exited or was killed while the cluster was running.
fn exit_message(executable: &Path, plan: &NodePlan, status: &std::io::Result<ExitStatus>) -> String {
    format!(
        "{} has {}; restart it with:\n    {}\n",
        plan.name,
        describe_exit(status),
        plan.shell_command(executable)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clear_keeps_only_marker() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("deep/dev");
        let dev_dir = DevDirectory::open(&path).unwrap();
        fs::create_dir_all(path.join("n1/db")).unwrap();
        fs::write(path.join("n1.log"), "x").unwrap();
        dev_dir.clear().unwrap();
        let remaining: Vec<_> =
            fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(remaining, [MARKER]);
        drop(dev_dir);
        DevDirectory::open(&path).unwrap();
    }

    #[test]
    fn refuses_directory_without_marker() {
        let temp_dir = tempfile::tempdir().unwrap();
        fs::write(temp_dir.path().join("thesis.txt"), "years").unwrap();
        let error = DevDirectory::open(temp_dir.path()).unwrap_err();
        assert_eq!(error.exit_code(), 2);
        assert!(error.message().unwrap().contains("was not created by mangrove dev"));
        fs::write(temp_dir.path().join(MARKER), "someone's own words").unwrap();
        assert!(DevDirectory::open(temp_dir.path()).is_err());
        assert!(temp_dir.path().join("thesis.txt").exists());
    }

    #[test]
    fn clear_removes_symlink_without_following_it() {
        let temp_dir = tempfile::tempdir().unwrap();
        let outside = temp_dir.path().join("outside");
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("kept"), "x").unwrap();
        let dev_dir = DevDirectory::open(&temp_dir.path().join("dev")).unwrap();
        std::os::unix::fs::symlink(&outside, dev_dir.path.join("link")).unwrap();
        dev_dir.clear().unwrap();
        assert!(outside.join("kept").exists());
        assert!(!dev_dir.path.join("link").exists());
    }

    #[test]
    fn refuses_to_clear_data_of_running_node() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dev_dir = DevDirectory::open(&temp_dir.path().join("dev")).unwrap();
        fs::create_dir_all(dev_dir.path.join("n1")).unwrap();
        let running = storage::DataDir::lock(&dev_dir.path.join("n3")).unwrap();
        let error = dev_dir.clear().unwrap_err();
        assert_eq!(error.exit_code(), 2);
        assert!(error.message().unwrap().contains("nothing was deleted"));
        assert!(dev_dir.path.join("n1").exists());
        drop(running);
        // A child that another test has just forked shares the lock until it calls `exec`, so retry.
        let try_clear =
            |_| dev_dir.clear().inspect_err(|_| std::thread::sleep(Duration::from_millis(10))).is_ok();
        assert!((0..1_000).any(try_clear));
        assert!(!dev_dir.path.join("n1").exists());
    }

    #[test]
    fn second_dev_cannot_open_same_directory() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("dev");
        let _locked = DevDirectory::open(&path).unwrap();
        assert!(
            DevDirectory::open(&path)
                .unwrap_err()
                .message()
                .unwrap()
                .contains("in use by another mangrove dev")
        );
    }

    #[test]
    fn plans_ports_and_seeds_for_three_nodes() {
        let nodes =
            plan_nodes(3, 7710, Path::new("/data/my dev"), &["--rumors".into(), "off".into()]).unwrap();
        let commands: Vec<String> =
            nodes.iter().map(|node| node.shell_command(Path::new("/bin/mangrove"))).collect();
        insta::assert_snapshot!(commands.join("\n"), @r"
        /bin/mangrove serve --name n1 --data-dir '/data/my dev/n1' --http 127.0.0.1:7710 --gossip 127.0.0.1:7711 --join 127.0.0.1:7721,127.0.0.1:7731 --found --allow-drills --rumors off
        /bin/mangrove serve --name n2 --data-dir '/data/my dev/n2' --http 127.0.0.1:7720 --gossip 127.0.0.1:7721 --join 127.0.0.1:7711,127.0.0.1:7731 --allow-drills --rumors off
        /bin/mangrove serve --name n3 --data-dir '/data/my dev/n3' --http 127.0.0.1:7730 --gossip 127.0.0.1:7731 --join 127.0.0.1:7711,127.0.0.1:7721 --allow-drills --rumors off
        ");
    }

    #[test]
    fn passes_trailing_settings_to_every_node() {
        use clap::Parser;

        #[derive(Parser)]
        struct ServeArgs {
            #[command(flatten)]
            flags: crate::settings::SettingFlags,
            #[arg(long, default_value_t = false)]
            stop_with_stdin: bool,
        }
        let extra_args = ["--allow-drills=on", "--transport-delay", "25ms", "--repair-governor", "off"];
        let extra_args = extra_args.map(OsString::from);
        for node in plan_nodes(3, 7710, Path::new("d"), &extra_args).unwrap() {
            let parsed =
                ServeArgs::try_parse_from(node.arguments.iter().chain([&"--stop-with-stdin".into()]))
                    .unwrap();
            assert!(parsed.stop_with_stdin);
            let settings = crate::settings::load(&parsed.flags, [], None).unwrap().settings;
            assert!(settings.allow_drills && !settings.repair_governor, "{}", node.name);
            assert_eq!(settings.transport_delay.as_millis(), 25);
        }
    }

    #[test]
    fn rejects_ports_above_65535() {
        assert!(plan_nodes(2, 65_530, Path::new("d"), &[]).is_err());
        assert!(plan_nodes(1, 65_534, Path::new("d"), &[]).is_ok());
        assert!(plan_nodes(1, 65_535, Path::new("d"), &[]).is_err());
    }

    #[test]
    fn reports_port_in_use() {
        // Let the kernel choose the port, to avoid conflicts with concurrent tests.
        let occupied = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = occupied.local_addr().unwrap().port();
        let nodes = plan_nodes(1, port, Path::new("d"), &[]);
        let Ok(nodes) = nodes else { return };
        let error = check_ports(&nodes).unwrap_err();
        assert_eq!(error.exit_code(), 2);
        let line = error.message().unwrap();
        assert!(line.starts_with(&format!("the HTTP port 127.0.0.1:{port} is in use")), "{line}");
    }

    #[test]
    fn renders_startup_messages() {
        let nodes = plan_nodes(2, 7710, Path::new("/d"), &[]).unwrap();
        let nodes: Vec<(&NodePlan, u32)> = nodes.iter().zip([71, 72]).collect();
        let executable = Path::new("/bin/mangrove");
        let text = started_message(Screen::PLAIN, executable, Path::new("/d"), &nodes);
        insta::assert_snapshot!(text + &ready_message(Screen::PLAIN, executable, &nodes), @r"
        2 nodes, with data and logs in /d

        n1  http://127.0.0.1:7710  gossip 127.0.0.1:7711  pid 71
            to restart it after killing it:
            /bin/mangrove serve --name n1 --data-dir /d/n1 --http 127.0.0.1:7710 --gossip 127.0.0.1:7711 --join 127.0.0.1:7721 --found --allow-drills

        n2  http://127.0.0.1:7720  gossip 127.0.0.1:7721  pid 72
            to restart it after killing it:
            /bin/mangrove serve --name n2 --data-dir /d/n2 --http 127.0.0.1:7720 --gossip 127.0.0.1:7721 --join 127.0.0.1:7711 --allow-drills


        All 2 nodes are ready. Write to one, read from another:

          curl -T /etc/hosts http://127.0.0.1:7710/v1/kv/etc/hosts
          curl http://127.0.0.1:7720/v1/kv/etc/hosts
          /bin/mangrove status --endpoint http://127.0.0.1:7710

        To see n2 catch up: run kill -9 72, write a key, then restart it with the command above.
        Ctrl-C stops all nodes; their data is kept.
        ");
    }
}

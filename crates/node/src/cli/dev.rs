//! `mangrove dev`: a whole cluster on this machine, for a first look.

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

/// How often logs are read and readiness is asked for.
const POLL_INTERVAL: Duration = Duration::from_millis(150);

/// How long nodes may take to stop before they are killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// What `dev` says of its own to every node; these variables must not say otherwise to all of them at once.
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

/// Run a whole cluster on this machine, for a first look
///
/// Each node is a process of its own, and takes drills (mangrove drill).
#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// How many nodes
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=32))]
    nodes: u16,

    /// The folder for the nodes' data and logs
    #[arg(long, value_name = "DIR", default_value = "mangrove-data/dev")]
    dir: PathBuf,

    /// Empty the folder first (only one that mangrove dev has made)
    #[arg(long)]
    fresh: bool,

    /// The HTTP port of the first node; each next one's is ten higher, gossip is one above HTTP
    #[arg(long, value_name = "PORT", default_value_t = 7710, value_parser = clap::value_parser!(u16).range(1..))]
    http_base: u16,

    /// Encrypt traffic between the nodes, with a secret that the first start writes into that folder
    #[arg(long)]
    secret: bool,

    /// Settings handed to every node's serve, after --, such as: mangrove dev -- --rumors off
    #[arg(last = true, value_name = "SETTINGS")]
    settings: Vec<OsString>,
}

pub(crate) async fn run(arguments: DevArgs) -> Result<(), CliError> {
    // Before the first child: a signal in between must not leave nodes behind.
    let signals = StopSignals::listen()
        .map_err(|error| CliError::Failed(format!("signals cannot be listened for: {error}")))?;
    let executable = std::env::current_exe()
        .map_err(|error| CliError::Failed(format!("the program's own file cannot be found: {error}")))?;
    // Planned twice: the arguments are checked before a folder is made, and its full path is known after.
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

/// The running nodes and what they report.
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
        // On an error the nodes already started are dropped, which ends them.
        let nodes = plans.into_iter().enumerate().map(start_node).collect::<Result<Vec<_>, _>>()?;
        Ok(Self { executable, nodes, exits, signals })
    }

    fn plans_and_pids(&self) -> Vec<(&NodePlan, u32)> {
        self.nodes.iter().map(|node| (&node.plan, node.pid)).collect()
    }

    /// Shows what happens until a signal comes. A node that ends before all were ready ends the whole.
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

    /// The error for a node that ended before the cluster was up; its own last line says why.
    fn startup_error(&self, exit: &NodeExit) -> CliError {
        let Some(node) = self.nodes.get(exit.index) else {
            return CliError::Failed("a node ended before it was ready".to_owned());
        };
        let reason = node.log.exit_reason().unwrap_or("it said nothing");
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

    /// Asks every node to stop, waits, and kills what is left at the deadline or at a second signal.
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

/// Whether every node says that it is ready; asked after a short wait, so that it can be asked again and again.
async fn poll_readiness(addresses: Vec<String>) -> bool {
    tokio::time::sleep(POLL_INTERVAL).await;
    for address in &addresses {
        if !endpoint::is_ready(address).await {
            return false;
        }
    }
    true
}

/// Writes to the terminal; when nobody reads any more the nodes go on.
fn print_ignoring_errors(text: &str) {
    let _ = output::print(text);
}

// The folder in which `dev` keeps its nodes. It carries a marker that only `dev` writes: without it nothing
// in the folder is ever touched, let alone removed.

const MARKER: &str = ".mangrove-dev";
const MARKER_TEXT: &str = "Made by `mangrove dev`; `mangrove dev --fresh` empties this folder.\n";

/// The folder, held: as long as this lives, no second `dev` uses it.
#[derive(Debug)]
struct DevDirectory {
    /// Absolute, so that the commands printed work from everywhere.
    path: PathBuf,
    marker: File,
}

impl Drop for DevDirectory {
    /// Closing is not enough: a child that another thread is just starting shares the lock until it runs its program.
    fn drop(&mut self) {
        let _ = self.marker.unlock();
    }
}

impl DevDirectory {
    /// Makes or takes the folder. Refuses one that `dev` did not make and that is not empty.
    fn open(path: &Path) -> Result<Self, CliError> {
        fs::create_dir_all(path).map_err(|error| directory_error(path, &error))?;
        let path = path.canonicalize().map_err(|error| directory_error(path, &error))?;
        let marker = path.join(MARKER);
        if !is_valid_marker(&marker) {
            if !is_empty(&path).map_err(|error| directory_error(&path, &error))? {
                return Err(CliError::Refused(format!(
                    "{} was not made by mangrove dev and is not empty: choose another folder with --dir",
                    path.display()
                )));
            }
            fs::write(&marker, MARKER_TEXT).map_err(|error| directory_error(&path, &error))?;
        }
        let file = File::open(&marker).map_err(|error| directory_error(&path, &error))?;
        match file.try_lock() {
            Ok(()) => Ok(Self { path, marker: file }),
            Err(TryLockError::WouldBlock) => Err(CliError::Refused(format!(
                "the folder {} is in use by another mangrove dev: stop that one, or choose another with --dir",
                path.display()
            ))),
            Err(TryLockError::Error(error)) => Err(directory_error(&path, &error)),
        }
    }

    /// Removes all in the folder but the marker.
    fn clear(&self) -> Result<(), CliError> {
        let remove_entries = || -> io::Result<()> {
            for entry in fs::read_dir(&self.path)? {
                let entry = entry?;
                if entry.file_name() == MARKER {
                    continue;
                }
                // The type of the entry itself: a link is removed, never followed.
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

    /// The file with the cluster's secret, made if it is not there.
    fn ensure_secret(&self) -> Result<PathBuf, CliError> {
        let path = self.path.join("secret");
        match secret::write_new_secret(&path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                Err(directory_error(&self.path, &error))
            }
            _ => Ok(path),
        }
    }

    /// A node that was started again by hand outlives its `dev`: its data must not be taken from under it.
    fn ensure_not_in_use(&self) -> Result<(), CliError> {
        let entries = fs::read_dir(&self.path).map_err(|error| directory_error(&self.path, &error))?;
        for node_dir in entries.filter_map(Result::ok).map(|node_dir| node_dir.path()) {
            if !node_dir.join("lock").is_file() {
                continue;
            }
            if let Err(error @ storage::DataDirError::InUse { .. }) = storage::DataDir::lock(&node_dir) {
                return Err(CliError::Refused(format!("nothing was emptied: {error}; stop that node first")));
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
        "the folder {} cannot be used: {error}; correct its owner and mode, or choose another with --dir",
        path.display()
    ))
}

// Which nodes `dev` runs: their addresses, folders and command lines.

/// From one node's ports to the next one's.
const PORT_STEP: u16 = 10;

/// Lets clients cut a node off for a while.
const ALLOW_DRILLS_FLAG: &str = "--allow-drills";

/// Plans `count` nodes from port `base` on. Every node has all others as seeds, so that each one's command
/// works unchanged whichever of the others run; the first founds the cluster where none answers.
fn plan_nodes(
    count: u16,
    base_port: u16,
    dir: &Path,
    extra_args: &[OsString],
) -> Result<Vec<NodePlan>, CliError> {
    let port_overflow = || {
        CliError::Refused(format!(
            "{count} nodes from port {base_port} on need ports past 65535: choose a lower --http-base"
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
    // Whoever tries a cluster out may try a partition, too: nobody else reaches it.
    if !extra_args.iter().any(|argument| argument.to_string_lossy().starts_with(ALLOW_DRILLS_FLAG)) {
        arguments.push(ALLOW_DRILLS_FLAG.into());
    }
    arguments.extend(extra_args.iter().cloned());
    arguments
}

// Whether the ports are free, asked before any node starts: a cluster that comes up in part helps nobody.

/// Tries every address of every node, and lets go of it again.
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

// What `dev` tells the person who started it.

/// Where everything is, once the nodes are started.
fn started_message(screen: Screen, executable: &Path, dev_dir: &Path, nodes: &[(&NodePlan, u32)]) -> String {
    let count =
        if nodes.len() == 1 { "1 node, its".to_owned() } else { format!("{} nodes, their", nodes.len()) };
    let mut text = format!("{count} data and logs in {}\n", dev_dir.display());
    for (plan, pid) in nodes {
        text.push_str(&format!(
            "\n{}  http://{}  gossip {}  pid {pid}\n    start it again after a kill:\n    {}\n",
            screen.paint(Colour::Bold, &plan.name),
            plan.http,
            plan.gossip,
            screen.paint(Colour::Dim, &plan.shell_command(executable)),
        ));
    }
    text.push('\n');
    text
}

/// How to try it, once all nodes are ready.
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
            "Take {name} away and watch it catch up: kill -9 {pid}, write, start it again with its command above.\n"
        );
        ("Write to one, read from another:", text)
    };
    text.push_str(&format!(
        " {usage_hint}\n\n  \
         curl -T /etc/hosts http://{first}/v1/kv/etc/hosts\n  \
         curl http://{last}/v1/kv/etc/hosts\n  \
         {executable} status --endpoint http://{first}\n\n\
         {failure_hint}\
         Ctrl-C stops all nodes; their data stays.\n\n",
        first = first.http,
        last = last.http,
    ));
    text
}

/// One node ended by itself or was killed.
fn exit_message(executable: &Path, plan: &NodePlan, status: &std::io::Result<ExitStatus>) -> String {
    format!(
        "{} has {}; start it again with:\n    {}\n",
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
        assert!(error.message().unwrap().contains("was not made by mangrove dev"));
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
        assert!(error.message().unwrap().contains("nothing was emptied"));
        assert!(dev_dir.path.join("n1").exists());
        drop(running);
        // A child that another test has just begun holds the lock, too, until it runs its own program.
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
        // The kernel chooses the port, so that tests beside this one do not meet it.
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
        2 nodes, their data and logs in /d

        n1  http://127.0.0.1:7710  gossip 127.0.0.1:7711  pid 71
            start it again after a kill:
            /bin/mangrove serve --name n1 --data-dir /d/n1 --http 127.0.0.1:7710 --gossip 127.0.0.1:7711 --join 127.0.0.1:7721 --found --allow-drills

        n2  http://127.0.0.1:7720  gossip 127.0.0.1:7721  pid 72
            start it again after a kill:
            /bin/mangrove serve --name n2 --data-dir /d/n2 --http 127.0.0.1:7720 --gossip 127.0.0.1:7721 --join 127.0.0.1:7711 --allow-drills


        All 2 nodes are ready. Write to one, read from another:

          curl -T /etc/hosts http://127.0.0.1:7710/v1/kv/etc/hosts
          curl http://127.0.0.1:7720/v1/kv/etc/hosts
          /bin/mangrove status --endpoint http://127.0.0.1:7710

        Take n2 away and watch it catch up: kill -9 72, write, start it again with its command above.
        Ctrl-C stops all nodes; their data stays.
        ");
    }
}

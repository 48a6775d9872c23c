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
use crate::exit::{EXIT_REFUSED, Fatal};

/// How often logs are read and readiness is asked for.
const TICK: Duration = Duration::from_millis(150);

/// How long nodes may take to stop before they are killed.
const STOP_WITHIN: Duration = Duration::from_secs(15);

/// What `dev` says of its own to every node; these variables must not say otherwise to all of them at once.
const SAID_BY_FLAGS: [&str; 11] = [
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
pub(crate) struct Dev {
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

pub(crate) async fn run(arguments: Dev) -> Result<(), CliError> {
    // Before the first child: a signal in between must not leave nodes behind.
    let signals = StopSignals::listen()
        .map_err(|error| CliError::Failed(format!("signals cannot be listened for: {error}")))?;
    let program = std::env::current_exe()
        .map_err(|error| CliError::Failed(format!("the program's own file cannot be found: {error}")))?;
    // Planned twice: the arguments are checked before a folder is made, and its full path is known after.
    nodes(arguments.nodes, arguments.http_base, &arguments.dir, &arguments.settings)
        .and_then(|nodes| check(&nodes))?;
    let folder = Folder::open(&arguments.dir)?;
    if arguments.fresh {
        folder.empty()?;
    }
    let mut settings = arguments.settings;
    if arguments.secret {
        settings.splice(..0, ["--secret-file".into(), folder.secret()?.into_os_string()]);
    }
    let plans = nodes(arguments.nodes, arguments.http_base, &folder.path, &settings)?;
    let mut cluster = Cluster::start(program, plans, signals)?;
    show(&started_message(Screen::stdout(), &cluster.program, &folder.path, &cluster.shown()));
    let outcome = cluster.watch().await;
    let stopped = cluster.stop().await;
    outcome.and(stopped)
}

/// The running nodes and what they report.
struct Cluster {
    program: PathBuf,
    nodes: Vec<ChildNode>,
    ends: UnboundedReceiver<NodeExit>,
    signals: StopSignals,
}

impl Cluster {
    fn start(program: PathBuf, plans: Vec<NodePlan>, signals: StopSignals) -> Result<Self, CliError> {
        let (sender, ends) = mpsc::unbounded_channel();
        let start = |(index, plan)| ChildNode::start(&program, plan, index, sender.clone(), &SAID_BY_FLAGS);
        // On an error the nodes already started are dropped, which ends them.
        let nodes = plans.into_iter().enumerate().map(start).collect::<Result<Vec<_>, _>>()?;
        Ok(Self { program, nodes, ends, signals })
    }

    fn shown(&self) -> Vec<(&NodePlan, u32)> {
        self.nodes.iter().map(|node| (&node.plan, node.pid)).collect()
    }

    /// Shows what happens until a signal comes. A node that ends before all were ready ends the whole.
    async fn watch(&mut self) -> Result<(), CliError> {
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut all_ready, mut readiness) = (false, Box::pin(ready_within_tick(self.addresses())));
        loop {
            tokio::select! {
                () = self.signals.next() => return Ok(()),
                Some(ended) = self.ends.recv() => {
                    self.note_end(&ended);
                    self.show_logs();
                    if !all_ready {
                        return Err(self.never_ready(&ended));
                    }
                    self.tell_end(&ended);
                }
                ready = &mut readiness, if !all_ready => {
                    all_ready = ready;
                    if ready {
                        show(&ready_message(Screen::stdout(), &self.program, &self.shown()));
                    } else {
                        readiness = Box::pin(ready_within_tick(self.addresses()));
                    }
                }
                _ = tick.tick() => self.show_logs(),
            }
        }
    }

    fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.plan.http.to_string()).collect()
    }

    fn show_logs(&mut self) {
        for node in &mut self.nodes {
            for line in node.log.read_new_lines() {
                show(&format!("{} | {line}\n", node.plan.name));
            }
        }
    }

    fn tell_end(&self, ended: &NodeExit) {
        if let Some(node) = self.nodes.get(ended.index) {
            show(&ended_message(&self.program, &node.plan, &ended.status));
        }
    }

    /// The error for a node that ended before the cluster was up; its own last line says why.
    fn never_ready(&self, ended: &NodeExit) -> CliError {
        let Some(node) = self.nodes.get(ended.index) else {
            return CliError::Failed("a node ended before it was ready".to_owned());
        };
        let why = node.log.exit_reason().unwrap_or("it said nothing");
        let why = match why.strip_prefix("error: ") {
            Some(wrong) => format!("{wrong}; see mangrove serve --help"),
            None => why.strip_prefix("mangrove: ").unwrap_or(why).to_owned(),
        };
        let text =
            format!("{} has {} before it was ready: {why}", node.plan.name, describe_exit(&ended.status));
        let code = ended.status.as_ref().ok().and_then(std::process::ExitStatus::code);
        if code == Some(i32::from(EXIT_REFUSED)) {
            return Fatal::Settings(text).into();
        }
        CliError::Failed(text)
    }

    /// Asks every node to stop, waits, and kills what is left at the deadline or at a second signal.
    async fn stop(&mut self) -> Result<(), CliError> {
        if self.nodes.iter().all(|node| node.has_exited) {
            return Ok(());
        }
        show("stopping all nodes\n");
        self.nodes.iter_mut().for_each(ChildNode::stop);
        let deadline = Instant::now() + STOP_WITHIN;
        let mut killed = Vec::new();
        while self.nodes.iter().any(|node| !node.has_exited) {
            tokio::select! {
                Some(ended) = self.ends.recv() => self.note_end(&ended),
                () = sleep_until(deadline), if killed.is_empty() => killed = self.kill_rest(),
                () = self.signals.next(), if killed.is_empty() => killed = self.kill_rest(),
            }
        }
        self.show_logs();
        if killed.is_empty() {
            show("all nodes that dev started have stopped\n");
            return Ok(());
        }
        Err(CliError::Failed(format!("{} did not stop in time and had to be killed", killed.join(", "))))
    }

    fn note_end(&mut self, ended: &NodeExit) {
        if let Some(node) = self.nodes.get_mut(ended.index) {
            node.has_exited = true;
        }
    }

    fn kill_rest(&self) -> Vec<String> {
        let rest = self.nodes.iter().filter(|node| !node.has_exited);
        rest.inspect(|node| node.kill()).map(|node| node.plan.name.clone()).collect()
    }
}

/// Whether every node says that it is ready; asked after a short wait, so that it can be asked again and again.
async fn ready_within_tick(addresses: Vec<String>) -> bool {
    tokio::time::sleep(TICK).await;
    for address in &addresses {
        if !endpoint::is_ready(address).await {
            return false;
        }
    }
    true
}

/// Writes to the terminal; when nobody reads any more the nodes go on.
fn show(text: &str) {
    let _ = output::print(text);
}

// The folder in which `dev` keeps its nodes. It carries a marker that only `dev` writes: without it nothing
// in the folder is ever touched, let alone removed.

const MARKER: &str = ".mangrove-dev";
const MARKER_TEXT: &str = "Made by `mangrove dev`; `mangrove dev --fresh` empties this folder.\n";

/// The folder, held: as long as this lives, no second `dev` uses it.
#[derive(Debug)]
struct Folder {
    /// Absolute, so that the commands printed work from everywhere.
    path: PathBuf,
    marker: File,
}

impl Drop for Folder {
    /// Closing is not enough: a child that another thread is just starting shares the lock until it runs its program.
    fn drop(&mut self) {
        let _ = self.marker.unlock();
    }
}

impl Folder {
    /// Makes or takes the folder. Refuses one that `dev` did not make and that is not empty.
    fn open(path: &Path) -> Result<Self, CliError> {
        fs::create_dir_all(path).map_err(|error| unusable(path, &error))?;
        let path = path.canonicalize().map_err(|error| unusable(path, &error))?;
        let marker = path.join(MARKER);
        if !is_marked(&marker) {
            if !is_empty(&path).map_err(|error| unusable(&path, &error))? {
                return Err(CliError::Refused(format!(
                    "{} was not made by mangrove dev and is not empty: choose another folder with --dir",
                    path.display()
                )));
            }
            fs::write(&marker, MARKER_TEXT).map_err(|error| unusable(&path, &error))?;
        }
        let file = File::open(&marker).map_err(|error| unusable(&path, &error))?;
        match file.try_lock() {
            Ok(()) => Ok(Self { path, marker: file }),
            Err(TryLockError::WouldBlock) => Err(CliError::Refused(format!(
                "the folder {} is in use by another mangrove dev: stop that one, or choose another with --dir",
                path.display()
            ))),
            Err(TryLockError::Error(error)) => Err(unusable(&path, &error)),
        }
    }

    /// Removes all in the folder but the marker.
    fn empty(&self) -> Result<(), CliError> {
        let removed = || -> io::Result<()> {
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
        self.refuse_if_in_use()?;
        removed().map_err(|error| unusable(&self.path, &error))
    }

    /// The file with the cluster's secret, made if it is not there.
    fn secret(&self) -> Result<PathBuf, CliError> {
        let path = self.path.join("secret");
        match secret::write(&path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(unusable(&self.path, &error)),
            _ => Ok(path),
        }
    }

    /// A node that was started again by hand outlives its `dev`: its data must not be taken from under it.
    fn refuse_if_in_use(&self) -> Result<(), CliError> {
        let folders = fs::read_dir(&self.path).map_err(|error| unusable(&self.path, &error))?;
        for folder in folders.filter_map(Result::ok).map(|folder| folder.path()) {
            if !folder.join("lock").is_file() {
                continue;
            }
            if let Err(error @ storage::DataDirError::InUse { .. }) = storage::DataDir::lock(&folder) {
                return Err(CliError::Refused(format!("nothing was emptied: {error}; stop that node first")));
            }
        }
        Ok(())
    }
}

fn is_marked(marker: &Path) -> bool {
    let regular = fs::symlink_metadata(marker).is_ok_and(|metadata| metadata.is_file());
    regular && fs::read(marker).is_ok_and(|text| text == MARKER_TEXT.as_bytes())
}

fn is_empty(path: &Path) -> io::Result<bool> {
    Ok(fs::read_dir(path)?.next().is_none())
}

fn unusable(path: &Path, error: &io::Error) -> CliError {
    CliError::Refused(format!(
        "the folder {} cannot be used: {error}; correct its owner and mode, or choose another with --dir",
        path.display()
    ))
}

// Which nodes `dev` runs: their addresses, folders and command lines.

/// From one node's ports to the next one's.
const PORT_STEP: u16 = 10;

/// Lets clients cut a node off for a while.
const DRILLS: &str = "--allow-drills";

/// Plans `count` nodes from port `base` on. Every node has all others as seeds, so that each one's command
/// works unchanged whichever of the others run; the first founds the cluster where none answers.
fn nodes(count: u16, base: u16, dir: &Path, extra: &[OsString]) -> Result<Vec<NodePlan>, CliError> {
    let too_high = || {
        CliError::Refused(format!(
            "{count} nodes from port {base} on need ports past 65535: choose a lower --http-base"
        ))
    };
    let ports: Vec<(u16, u16)> = (0..count)
        .map(|index| {
            let http = index.checked_mul(PORT_STEP).and_then(|step| base.checked_add(step))?;
            Some((http, http.checked_add(1)?))
        })
        .collect::<Option<_>>()
        .ok_or_else(too_high)?;
    let gossips: Vec<SocketAddr> = ports.iter().map(|(_, port)| loopback(*port)).collect();
    let plan = |(index, (http, gossip)): (usize, &(u16, u16))| {
        let name = format!("n{}", index + 1);
        let gossip = loopback(*gossip);
        let seeds =
            gossips.iter().filter(|seed| **seed != gossip).map(SocketAddr::to_string).collect::<Vec<_>>();
        let mut node = NodePlan {
            http: loopback(*http),
            gossip,
            data_dir: dir.join(&name),
            log_path: dir.join(format!("{name}.log")),
            name,
            arguments: Vec::new(),
        };
        node.arguments = arguments(&node, &seeds, index == 0, extra);
        node
    };
    Ok(ports.iter().enumerate().map(plan).collect())
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

fn arguments(node: &NodePlan, seeds: &[String], founds: bool, extra: &[OsString]) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = vec!["serve".into(), "--name".into(), node.name.clone().into()];
    arguments.extend(["--data-dir".into(), node.data_dir.clone().into_os_string()]);
    arguments.extend(["--http".into(), node.http.to_string().into()]);
    arguments.extend(["--gossip".into(), node.gossip.to_string().into()]);
    if !seeds.is_empty() {
        arguments.extend(["--join".into(), seeds.join(",").into()]);
    }
    if founds {
        arguments.push("--found".into());
    }
    // Whoever tries a cluster out may try a partition, too: nobody else reaches it.
    if !extra.iter().any(|said| said.to_string_lossy().starts_with(DRILLS)) {
        arguments.push(DRILLS.into());
    }
    arguments.extend(extra.iter().cloned());
    arguments
}

// Whether the ports are free, asked before any node starts: a cluster that comes up in part helps nobody.

/// Tries every address of every node, and lets go of it again.
fn check(nodes: &[NodePlan]) -> Result<(), CliError> {
    for node in nodes {
        try_tcp("HTTP", node.http)?;
        try_tcp("gossip", node.gossip)?;
        UdpSocket::bind(node.gossip).map_err(|error| taken("gossip", node.gossip, &error))?;
    }
    Ok(())
}

fn try_tcp(what: &'static str, address: SocketAddr) -> Result<(), CliError> {
    TcpListener::bind(address).map(drop).map_err(|error| taken(what, address, &error))
}

fn taken(what: &'static str, address: SocketAddr, error: &std::io::Error) -> CliError {
    Fatal::bind(what, address, "--http-base", error).into()
}

// What `dev` tells the person who started it.

/// Where everything is, once the nodes are started.
fn started_message(screen: Screen, program: &Path, folder: &Path, nodes: &[(&NodePlan, u32)]) -> String {
    let count =
        if nodes.len() == 1 { "1 node, its".to_owned() } else { format!("{} nodes, their", nodes.len()) };
    let mut text = format!("{count} data and logs in {}\n", folder.display());
    for (plan, pid) in nodes {
        text.push_str(&format!(
            "\n{}  http://{}  gossip {}  pid {pid}\n    start it again after a kill:\n    {}\n",
            screen.paint(Colour::Bold, &plan.name),
            plan.http,
            plan.gossip,
            screen.paint(Colour::Dim, &plan.shell_command(program)),
        ));
    }
    text.push('\n');
    text
}

/// How to try it, once all nodes are ready.
fn ready_message(screen: Screen, program: &Path, nodes: &[(&NodePlan, u32)]) -> String {
    let alone = nodes.len() == 1;
    let title =
        if alone { "The node is ready.".to_owned() } else { format!("All {} nodes are ready.", nodes.len()) };
    let mut text = format!("\n{}", screen.paint(Colour::Green, &title));
    let (Some((first, _)), Some((last, pid))) = (nodes.first(), nodes.last()) else { return text };
    let program = program.display();
    let (how, take_away) = if alone {
        ("Write and read:", String::new())
    } else {
        let name = &last.name;
        let text = format!(
            "Take {name} away and watch it catch up: kill -9 {pid}, write, start it again with its command above.\n"
        );
        ("Write to one, read from another:", text)
    };
    text.push_str(&format!(
        " {how}\n\n  \
         curl -T /etc/hosts http://{first}/v1/kv/etc/hosts\n  \
         curl http://{last}/v1/kv/etc/hosts\n  \
         {program} status --endpoint http://{first}\n\n\
         {take_away}\
         Ctrl-C stops all nodes; their data stays.\n\n",
        first = first.http,
        last = last.http,
    ));
    text
}

/// One node ended by itself or was killed.
fn ended_message(program: &Path, plan: &NodePlan, status: &std::io::Result<ExitStatus>) -> String {
    format!(
        "{} has {}; start it again with:\n    {}\n",
        plan.name,
        describe_exit(status),
        plan.shell_command(program)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_folder_is_marked_and_emptied_but_for_the_marker() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("deep/dev");
        let folder = Folder::open(&path).unwrap();
        fs::create_dir_all(path.join("n1/db")).unwrap();
        fs::write(path.join("n1.log"), "x").unwrap();
        folder.empty().unwrap();
        let left: Vec<_> = fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(left, [MARKER]);
        drop(folder);
        Folder::open(&path).unwrap();
    }

    #[test]
    fn someone_elses_folder_is_never_touched() {
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join("thesis.txt"), "years").unwrap();
        let error = Folder::open(home.path()).unwrap_err();
        assert_eq!(error.exit_code(), 2);
        assert!(error.message().unwrap().contains("was not made by mangrove dev"));
        fs::write(home.path().join(MARKER), "someone's own words").unwrap();
        assert!(Folder::open(home.path()).is_err());
        assert!(home.path().join("thesis.txt").exists());
    }

    #[test]
    fn a_link_in_the_folder_is_removed_and_not_followed() {
        let home = tempfile::tempdir().unwrap();
        let outside = home.path().join("outside");
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("kept"), "x").unwrap();
        let folder = Folder::open(&home.path().join("dev")).unwrap();
        std::os::unix::fs::symlink(&outside, folder.path.join("link")).unwrap();
        folder.empty().unwrap();
        assert!(outside.join("kept").exists());
        assert!(!folder.path.join("link").exists());
    }

    #[test]
    fn the_data_of_a_running_node_is_not_emptied() {
        let home = tempfile::tempdir().unwrap();
        let folder = Folder::open(&home.path().join("dev")).unwrap();
        fs::create_dir_all(folder.path.join("n1")).unwrap();
        let running = storage::DataDir::lock(&folder.path.join("n3")).unwrap();
        let refused = folder.empty().unwrap_err();
        assert_eq!(refused.exit_code(), 2);
        assert!(refused.message().unwrap().contains("nothing was emptied"));
        assert!(folder.path.join("n1").exists());
        drop(running);
        // A child that another test has just begun holds the lock, too, until it runs its own program.
        let empties =
            |_| folder.empty().inspect_err(|_| std::thread::sleep(Duration::from_millis(10))).is_ok();
        assert!((0..1_000).any(empties));
        assert!(!folder.path.join("n1").exists());
    }

    #[test]
    fn one_dev_at_a_time() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("dev");
        let _held = Folder::open(&path).unwrap();
        assert!(
            Folder::open(&path).unwrap_err().message().unwrap().contains("in use by another mangrove dev")
        );
    }

    #[test]
    fn three_nodes_step_by_ten_and_know_each_other() {
        let nodes = nodes(3, 7710, Path::new("/data/my dev"), &["--rumors".into(), "off".into()]).unwrap();
        let commands: Vec<String> =
            nodes.iter().map(|node| node.shell_command(Path::new("/bin/mangrove"))).collect();
        insta::assert_snapshot!(commands.join("\n"), @r"
        /bin/mangrove serve --name n1 --data-dir '/data/my dev/n1' --http 127.0.0.1:7710 --gossip 127.0.0.1:7711 --join 127.0.0.1:7721,127.0.0.1:7731 --found --allow-drills --rumors off
        /bin/mangrove serve --name n2 --data-dir '/data/my dev/n2' --http 127.0.0.1:7720 --gossip 127.0.0.1:7721 --join 127.0.0.1:7711,127.0.0.1:7731 --allow-drills --rumors off
        /bin/mangrove serve --name n3 --data-dir '/data/my dev/n3' --http 127.0.0.1:7730 --gossip 127.0.0.1:7731 --join 127.0.0.1:7711,127.0.0.1:7721 --allow-drills --rumors off
        ");
    }

    #[test]
    fn settings_after_the_dashes_reach_every_node_as_serve_reads_them() {
        use clap::Parser;

        #[derive(Parser)]
        struct Serve {
            #[command(flatten)]
            flags: crate::settings::Flags,
            #[arg(long, default_value_t = false)]
            stop_with_stdin: bool,
        }
        let extra = ["--allow-drills=on", "--transport-delay", "25ms", "--repair-governor", "off"];
        let extra = extra.map(OsString::from);
        for node in nodes(3, 7710, Path::new("d"), &extra).unwrap() {
            let said =
                Serve::try_parse_from(node.arguments.iter().chain([&"--stop-with-stdin".into()])).unwrap();
            assert!(said.stop_with_stdin);
            let settings = crate::settings::load(&said.flags, [], None).unwrap().settings;
            assert!(settings.allow_drills && !settings.repair_governor, "{}", node.name);
            assert_eq!(settings.transport_delay.as_millis(), 25);
        }
    }

    #[test]
    fn ports_past_the_last_are_refused() {
        assert!(nodes(2, 65_530, Path::new("d"), &[]).is_err());
        assert!(nodes(1, 65_534, Path::new("d"), &[]).is_ok());
        assert!(nodes(1, 65_535, Path::new("d"), &[]).is_err());
    }

    #[test]
    fn a_taken_port_is_named() {
        // The kernel chooses the port, so that tests beside this one do not meet it.
        let held = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = held.local_addr().unwrap().port();
        let nodes = nodes(1, port, Path::new("d"), &[]);
        let Ok(nodes) = nodes else { return };
        let error = check(&nodes).unwrap_err();
        assert_eq!(error.exit_code(), 2);
        let line = error.message().unwrap();
        assert!(line.starts_with(&format!("the HTTP port 127.0.0.1:{port} is in use")), "{line}");
    }

    #[test]
    fn the_first_look() {
        let nodes = nodes(2, 7710, Path::new("/d"), &[]).unwrap();
        let nodes: Vec<(&NodePlan, u32)> = nodes.iter().zip([71, 72]).collect();
        let program = Path::new("/bin/mangrove");
        let text = started_message(Screen::PLAIN, program, Path::new("/d"), &nodes);
        insta::assert_snapshot!(text + &ready_message(Screen::PLAIN, program, &nodes), @r"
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

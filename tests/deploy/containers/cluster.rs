//! Runs the shipped compose file under a unique project name and on free ports.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::support::{Api, unused_address, wait_until};

/// The nodes of the compose file.
pub const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// A container outside the compose file. It is removed on drop, and must be dropped before the cluster.
pub struct ExtraContainer {
    container: String,
}

impl ExtraContainer {
    /// Waits for the container to exit and returns its exit code.
    pub fn wait_exit(&self) -> String {
        docker(&["wait", &self.container])
    }

    pub fn kill_and_start(&self) {
        docker(&["kill", &self.container]);
        docker(&["start", &self.container]);
    }

    /// Returns the highest resident memory that the node has had since its start, in MiB.
    pub fn peak_memory_mib(&self) -> u64 {
        let statuses = docker(&["exec", &self.container, "sh", "-c", "cat /proc/[0-9]*/status || true"]);
        let kib = statuses.lines().filter_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
        kib.map(|kib| kib.parse::<u64>().unwrap()).max().unwrap() / 1024
    }
}

impl Drop for ExtraContainer {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("docker").args(["rm", "-f", "-v", &self.container])) {
            eprintln!("{error}");
        }
    }
}

/// A running compose project. Its containers and volumes are removed on drop.
pub struct ComposeCluster {
    project: String,
    ports: [u16; 3],
    compose_program: Vec<&'static str>,
}

impl ComposeCluster {
    /// Builds the image if necessary, starts the cluster, and waits until all three nodes are healthy.
    pub fn up(test: &str) -> Self {
        let cluster = Self {
            project: format!("mangrove-{test}-{}", std::process::id()),
            ports: free_ports(),
            compose_program: compose_command(),
        };
        let started_at = Instant::now();
        // CI sets `IMAGE_IS_BUILT` after it has built the image.
        let build_flag = std::env::var_os("IMAGE_IS_BUILT").is_none().then_some("--build");
        cluster.compose(&["up", "-d"].into_iter().chain(build_flag).collect::<Vec<_>>());
        let up_at = Instant::now();
        for node in NODES {
            cluster.wait_healthy(node, Duration::from_secs(60));
        }
        println!("{test}: up after {:.1?}, healthy {:.1?} later", up_at - started_at, up_at.elapsed());
        cluster
    }

    /// Returns a client for the node's published HTTP port.
    pub fn api(&self, node: &str) -> Api {
        Api { address: ([127, 0, 0, 1], self.ports[node_index(node)]).into() }
    }

    /// Disconnects a node from the cluster network. Its published port becomes unreachable too.
    pub fn disconnect(&self, node: &str) {
        docker(&["network", "disconnect", &self.network(), &self.container(node)]);
    }

    /// Reconnects a node under its original host name.
    pub fn reconnect(&self, node: &str) {
        docker(&["network", "connect", "--alias", node, &self.network(), &self.container(node)]);
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&self, node: &str) {
        docker(&["kill", &self.container(node)]);
    }

    /// Starts a stopped or killed container with its existing volume.
    pub fn start(&self, node: &str) {
        docker(&["start", &self.container(node)]);
    }

    /// Stops a node with SIGTERM and returns its exit code.
    pub fn stop(&self, node: &str) -> String {
        let container = self.container(node);
        docker(&["stop", "-t", "30", &container]);
        docker(&["inspect", "-f", "{{.State.ExitCode}}", &container])
    }

    /// Starts an additional node outside the compose file, as described in docs/operate/members.md.
    pub fn add_node(&self, name: &str) -> ExtraContainer {
        let container = format!("{}_{name}", self.project);
        let (network, secret) = (self.network(), format!("{}_secret:/secret:ro", self.project));
        let settings = [
            format!("MANGROVE_NAME={name}"),
            format!("MANGROVE_ADVERTISE={name}:7711"),
            "MANGROVE_JOIN=n1:7711,n2:7711,n3:7711".to_owned(),
            "MANGROVE_SECRET_FILE=/secret/secret".to_owned(),
            "MANGROVE_INSECURE=true".to_owned(),
        ];
        let mut arguments = vec!["run", "-d", "--name", &container, "--hostname", name];
        arguments.extend(["--network", &network, "--network-alias", name, "--volume", &secret]);
        settings.iter().for_each(|setting| arguments.extend(["--env", setting]));
        arguments.push("mangrove:local");
        docker(&arguments);
        ExtraContainer { container }
    }

    /// Starts this many followers, waits until they are healthy, and returns clients for their published ports.
    pub fn start_followers(&self, count: usize) -> Vec<Api> {
        let scale = format!("follower={count}");
        self.compose(&["--profile", "followers", "up", "-d", "--no-deps", "--scale", &scale, "follower"]);
        let containers = self.compose(&["--profile", "followers", "ps", "-a", "-q", "follower"]);
        let connect = |container: &str| {
            wait_container_healthy("a follower", container, Duration::from_secs(90));
            Api { address: docker(&["port", container, "7710/tcp"]).parse().unwrap() }
        };
        containers.lines().map(connect).collect()
    }

    /// Removes a node's container and its volume.
    pub fn destroy(&self, node: &str) {
        self.compose(&["rm", "-f", "-s", node]);
        docker(&["volume", "rm", &format!("{}_{node}", self.project)]);
    }

    /// Creates and starts a node again from the compose file.
    pub fn recreate(&self, node: &str) {
        self.compose(&["up", "-d", "--no-deps", node]);
    }

    /// Runs `mangrove` inside a node's container, which also works while the node is disconnected.
    pub fn exec(&self, node: &str, arguments: &[&str]) -> String {
        self.try_exec(node, arguments).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Like `exec`, but returns an error if the command fails.
    pub fn try_exec(&self, node: &str, arguments: &[&str]) -> Result<String, String> {
        let container = self.container(node);
        run(Command::new("docker").args(["exec", &container, "mangrove"]).args(arguments))
    }

    pub fn log(&self, node: &str) -> String {
        self.try_compose(&["logs", "--no-color", node]).unwrap_or_else(|error| error)
    }

    pub fn wait_healthy(&self, node: &str, timeout: Duration) {
        wait_container_healthy(node, &self.container(node), timeout);
    }

    fn network(&self) -> String {
        format!("{}_cluster", self.project)
    }

    fn container(&self, node: &str) -> String {
        let id = self.compose(&["ps", "-a", "-q", node]);
        assert!(!id.is_empty(), "no container of {node}");
        id
    }

    pub fn compose(&self, arguments: &[&str]) -> String {
        self.try_compose(arguments).unwrap_or_else(|error| panic!("{error}"))
    }

    fn try_compose(&self, arguments: &[&str]) -> Result<String, String> {
        let mut command = Command::new(self.compose_program[0]);
        command
            .args(&self.compose_program[1..])
            .args(["-p", &self.project, "-f"])
            .arg(repo_root().join("deploy/compose.yaml"));
        for (name, port) in ["N1_PORT", "N2_PORT", "N3_PORT"].into_iter().zip(self.ports) {
            // With port 0, Docker chooses a free one.
            command.env(name, port.to_string()).env(name.replace("_PORT", "_REDIS_PORT"), "0");
        }
        // With one slot per member, a few followers are enough to need relays.
        run(command.env("MANGROVE_FOLLOWERS_MAX", "1").args(arguments))
    }
}

impl Drop for ComposeCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in NODES.into_iter().chain(["follower"]) {
                let log = self.log(node);
                let lines: Vec<&str> = log.lines().collect();
                eprintln!(
                    "--- the end of {node}'s log:\n{}",
                    lines[lines.len().saturating_sub(40)..].join("\n")
                );
            }
        }
        // The Compose plugin removes only the containers of the profiles that it is given.
        let down = ["--profile", "followers", "--profile", "bundles", "down", "--volumes", "--timeout", "10"];
        if let Err(error) = self.try_compose(&down) {
            eprintln!("the cluster could not be taken down: {error}");
        }
    }
}

/// Builds the image if necessary, and starts a single node in a control group that has `memory_mib` MiB and no swap.
pub fn start_with_memory_limit(engine: &str, memory_mib: u64) -> (ExtraContainer, Api) {
    if std::env::var_os("IMAGE_IS_BUILT").is_none() {
        let root = repo_root().display().to_string();
        docker(&["build", "--tag", "mangrove:local", "--file", &format!("{root}/deploy/Dockerfile"), &root]);
    }
    let (container, [port, ..]) = (format!("mangrove-memory-{engine}-{}", std::process::id()), free_ports());
    let (limit, ports) = (format!("{memory_mib}m"), format!("127.0.0.1:{port}:7710"));
    let mut arguments = vec!["run", "-d", "--name", &container, "--memory", &limit, "--memory-swap", &limit];
    arguments.extend(["--publish", &ports, "mangrove:local", "serve", "--insecure", "--engine", engine]);
    arguments.extend(["--advertise", "127.0.0.1:7711"]);
    docker(&arguments);
    (ExtraContainer { container }, Api { address: ([127, 0, 0, 1], port).into() })
}

fn wait_container_healthy(name: &str, container: &str, timeout: Duration) {
    wait_until(format!("{name} is healthy"), timeout, || {
        let health = docker(&["inspect", "-f", "{{.State.Status}} {{.State.Health.Status}}", container]);
        if health == "running healthy" { Ok(()) } else { Err(health) }
    });
}

fn node_index(node: &str) -> usize {
    NODES.iter().position(|name| *name == node).unwrap()
}

/// Returns the command for the Compose plugin if it is installed, and `docker-compose` otherwise.
fn compose_command() -> Vec<&'static str> {
    match run(Command::new("docker").args(["compose", "version"])) {
        Ok(_) => vec!["docker", "compose"],
        Err(_) => vec!["docker-compose"],
    }
}

fn free_ports() -> [u16; 3] {
    [(); 3].map(|()| unused_address().port())
}

fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn docker(arguments: &[&str]) -> String {
    run(Command::new("docker").args(arguments)).unwrap_or_else(|error| panic!("{error}"))
}

fn run(command: &mut Command) -> Result<String, String> {
    // The slowest command builds the image.
    let output = crate::support::run(command.stdin(Stdio::null()), Duration::from_secs(3_600));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        return Ok(text(&output.stdout));
    }
    let (stdout, stderr) = (text(&output.stdout), output.stderr.trim());
    let lines: Vec<&str> = stdout.lines().chain(stderr.lines()).collect();
    Err(format!("{command:?}: {}\n{}", output.status, lines[lines.len().saturating_sub(30)..].join("\n")))
}

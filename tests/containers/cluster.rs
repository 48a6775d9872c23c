//! Three containers from the compose file as shipped, under a project name and on ports of their own.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::wait_until;

/// The nodes of the compose file.
pub const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// A container beside those of the compose file. It goes when this is dropped, which must be before the cluster does.
pub struct ExtraContainer {
    container: String,
}

impl ExtraContainer {
    /// The exit code, once it has ended by itself.
    pub fn wait_exit(&self) -> String {
        docker(&["wait", &self.container])
    }
}

impl Drop for ExtraContainer {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("docker").args(["rm", "-f", "-v", &self.container])) {
            eprintln!("{error}");
        }
    }
}

/// A cluster that is up. It is taken down, volumes included, when this is dropped.
pub struct ComposeCluster {
    project: String,
    ports: [u16; 3],
    compose_program: Vec<&'static str>,
}

impl ComposeCluster {
    /// Builds the image where it is not built, brings the cluster up and waits until all three are healthy.
    pub fn up(test: &str) -> Self {
        let cluster = Self {
            project: format!("mangrove-{test}-{}", std::process::id()),
            ports: free_ports(),
            compose_program: compose_command(),
        };
        let started_at = Instant::now();
        // The gate has just built it, with a program that was there.
        let build_flag = std::env::var_os("IMAGE_IS_BUILT").is_none().then_some("--build");
        cluster.compose(&["up", "-d"].into_iter().chain(build_flag).collect::<Vec<_>>());
        let up_at = Instant::now();
        for node in NODES {
            cluster.wait_healthy(node, Duration::from_secs(60));
        }
        println!("{test}: up after {:.1?}, healthy {:.1?} later", up_at - started_at, up_at.elapsed());
        cluster
    }

    /// Where a node's HTTP is published.
    pub fn url(&self, node: &str) -> String {
        format!("http://127.0.0.1:{}", self.ports[node_index(node)])
    }

    /// Cuts a node off from the others; its published port is cut with it.
    pub fn disconnect(&self, node: &str) {
        docker(&["network", "disconnect", &self.network(), &self.container(node)]);
    }

    /// Connects a node again, under its name.
    pub fn reconnect(&self, node: &str) {
        docker(&["network", "connect", "--alias", node, &self.network(), &self.container(node)]);
    }

    /// kill -9.
    pub fn kill(&self, node: &str) {
        docker(&["kill", &self.container(node)]);
    }

    /// Starts a container that was killed, with the volume it had.
    pub fn start(&self, node: &str) {
        docker(&["start", &self.container(node)]);
    }

    /// SIGTERM, and the exit code.
    pub fn stop(&self, node: &str) -> String {
        let container = self.container(node);
        docker(&["stop", "-t", "30", &container]);
        docker(&["inspect", "-f", "{{.State.ExitCode}}", &container])
    }

    /// Starts one more node than the compose file has, as docs/members.md does.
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

    /// Takes a node's container and its disk away.
    pub fn destroy(&self, node: &str) {
        self.compose(&["rm", "-f", "-s", node]);
        docker(&["volume", "rm", &format!("{}_{node}", self.project)]);
    }

    /// Starts a node again from the compose file.
    pub fn recreate(&self, node: &str) {
        self.compose(&["up", "-d", "--no-deps", node]);
    }

    /// Runs the program inside a node, where neither network nor published port is needed.
    pub fn exec(&self, node: &str, arguments: &[&str]) -> String {
        self.try_exec(node, arguments).unwrap_or_else(|error| panic!("{error}"))
    }

    /// The same of a command that may fail.
    pub fn try_exec(&self, node: &str, arguments: &[&str]) -> Result<String, String> {
        let container = self.container(node);
        run(Command::new("docker").args(["exec", &container, "mangrove"]).args(arguments))
    }

    /// What a node wrote to its log.
    pub fn log(&self, node: &str) -> String {
        self.try_compose(&["logs", "--no-color", node]).unwrap_or_else(|error| error)
    }

    pub fn wait_healthy(&self, node: &str, timeout: Duration) {
        let container = self.container(node);
        wait_until(format!("{node} is healthy"), timeout, || {
            let health = docker(&["inspect", "-f", "{{.State.Status}} {{.State.Health.Status}}", &container]);
            if health == "running healthy" { Ok(()) } else { Err(health) }
        });
    }

    fn network(&self) -> String {
        format!("{}_cluster", self.project)
    }

    fn container(&self, node: &str) -> String {
        let id = self.compose(&["ps", "-a", "-q", node]);
        assert!(!id.is_empty(), "no container of {node}");
        id
    }

    fn compose(&self, arguments: &[&str]) -> String {
        self.try_compose(arguments).unwrap_or_else(|error| panic!("{error}"))
    }

    fn try_compose(&self, arguments: &[&str]) -> Result<String, String> {
        let mut command = Command::new(self.compose_program[0]);
        command
            .args(&self.compose_program[1..])
            .args(["-p", &self.project, "-f"])
            .arg(repo_root().join("deploy/compose.yaml"));
        for (name, port) in ["N1_PORT", "N2_PORT", "N3_PORT"].into_iter().zip(self.ports) {
            command.env(name, port.to_string());
        }
        run(command.args(arguments))
    }
}

impl Drop for ComposeCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in NODES {
                let log = self.log(node);
                let lines: Vec<&str> = log.lines().collect();
                eprintln!(
                    "--- the last of {node}'s log:\n{}",
                    lines[lines.len().saturating_sub(40)..].join("\n")
                );
            }
        }
        if let Err(error) = self.try_compose(&["down", "--volumes", "--timeout", "10"]) {
            eprintln!("the cluster could not be taken down: {error}");
        }
    }
}

fn node_index(node: &str) -> usize {
    NODES.iter().position(|name| *name == node).unwrap()
}

/// The Compose plugin, or docker-compose.
fn compose_command() -> Vec<&'static str> {
    match run(Command::new("docker").args(["compose", "version"])) {
        Ok(_) => vec!["docker", "compose"],
        Err(_) => vec!["docker-compose"],
    }
}

/// Three ports that nobody listened on a moment ago.
fn free_ports() -> [u16; 3] {
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    listeners.map(|listener| listener.local_addr().unwrap().port())
}

fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn docker(arguments: &[&str]) -> String {
    run(Command::new("docker").args(arguments)).unwrap_or_else(|error| panic!("{error}"))
}

fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().map_err(|error| format!("{command:?}: {error}"))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        return Ok(text(&output.stdout));
    }
    let (stdout, stderr) = (text(&output.stdout), text(&output.stderr));
    let lines: Vec<&str> = stdout.lines().chain(stderr.lines()).collect();
    Err(format!("{command:?}: {}\n{}", output.status, lines[lines.len().saturating_sub(30)..].join("\n")))
}

//! Agents whose application is a few shell commands. A revision's version decides how that application behaves.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use crate::support::{
    Api, ChildGuard, Cluster, CommandOutput, WAIT_TIMEOUT, mangrove, random_bytes, run, run_cli, send_signal,
    wait_until,
};

const HOOKS: [&str; 4] = [
    r#"--check=if grep -q hangs version; then timeout 1h sleep 600 & echo $! >"$HOST/sleeper"; wait; fi; ! grep bad-check version"#,
    r#"--reload=cat version >>"$HOST/loads"; if grep -q fatal version; then kill -s KILL $(ps -o ppid= -p $PPID); fi; ! grep bad-reload version"#,
    r#"--health=test -z "$MANGROVE_TOKEN" && test ! -e "$HOST/outage" && ! tail -n 1 "$HOST/loads" | grep bad-health"#,
    "--health-interval=300ms",
];

/// Each version has another name for one file.
pub fn files(version: &str) -> BTreeMap<String, Vec<u8>> {
    let paths = ["version".to_owned(), "bin/run".to_owned(), format!("{version}.conf")];
    let mut files = BTreeMap::from(paths.map(|path| (path, format!("{version}\n").into_bytes())));
    match version {
        "large" => files.insert("data".into(), random_bytes(1, 200_000)),
        "huge" => files.insert("data".into(), [random_bytes(1, 8_000_000), vec![0; 100_000_000]].concat()),
        _ => None,
    };
    files
}

pub fn write_source(version: &str) -> TempDir {
    let source = tempfile::tempdir().unwrap();
    fs::create_dir(source.path().join("bin")).unwrap();
    files(version).iter().for_each(|(path, bytes)| fs::write(source.path().join(path), bytes).unwrap());
    fs::set_permissions(source.path().join("bin/run"), fs::Permissions::from_mode(0o755)).unwrap();
    source
}

/// Reads a directory as an application would, through its links.
pub fn read_files(root: &Path) -> Option<BTreeMap<String, Vec<u8>>> {
    let mut files = BTreeMap::new();
    let entries = walkdir::WalkDir::new(root).min_depth(1).follow_links(true).into_iter();
    for entry in entries.filter_entry(|entry| entry.file_name() != "..data") {
        let path = entry.ok()?.into_path();
        if !path.is_dir() {
            files.insert(path.strip_prefix(root).unwrap().display().to_string(), fs::read(&path).ok()?);
        }
    }
    Some(files)
}

pub fn run_bundle(api: Api, command: &str, arguments: &[&str]) -> CommandOutput {
    run_cli(api, &[&["bundle", command, "web"], arguments].concat())
}

pub fn publish(api: Api, version: &str, flags: &[&str]) -> CommandOutput {
    let source = write_source(version);
    run_bundle(api, "publish", &[&[source.path().to_str().unwrap()], flags].concat())
}

#[track_caller]
fn wait_status(api: Api, description: &str, matches: impl Fn(&Value) -> bool) {
    wait_until(description, 2 * WAIT_TIMEOUT, || {
        // Each poll starts a process.
        std::thread::sleep(std::time::Duration::from_millis(150));
        let output = run_bundle(api, "status", &["--json"]);
        let status: Value = serde_json::from_slice(&output.stdout).map_err(|_| output.stderr)?;
        if matches(&status) { Ok(()) } else { Err(status.to_string()) }
    });
}

#[track_caller]
pub fn wait_count(api: Api, state: &str, count: usize) {
    wait_status(api, &format!("{count} agents are {state}"), |status| status["counts"][state] == count);
}

/// Waits until the first agent has this state, and an error that contains `cause`.
#[track_caller]
pub fn wait_agent(api: Api, state: &str, cause: &str) {
    wait_status(api, &format!("the agent is {state}: {cause}"), |status| {
        status["agents"][0]["state"] == state && status["agents"][0]["error"].to_string().contains(cause)
    });
}

pub struct Agent {
    host: PathBuf,
    pub flags: Vec<String>,
    pub variables: Vec<(&'static str, PathBuf)>,
    pub process: Option<ChildGuard>,
}

impl Agent {
    pub fn new(parent: &Path, name: &str, url: &str) -> Self {
        let host = parent.join(name);
        fs::create_dir(&host).unwrap();
        let flags = ["--name", name, "--endpoint", url].into_iter().chain(HOOKS).map(str::to_owned).collect();
        Self { variables: vec![("HOST", host.clone())], host, flags, process: None }
    }

    /// Starts agents that use the nodes in turn.
    pub fn start_many(cluster: &Cluster, count: usize) -> Vec<Self> {
        let nodes = cluster.nodes.iter().cycle().take(count).enumerate();
        let mut agents: Vec<Self> = nodes
            .map(|(number, node)| Self::new(cluster.temp_dir(), &format!("shop-{number}"), &node.url()))
            .collect();
        agents.iter_mut().for_each(Self::start);
        agents
    }

    /// Publishes the version `one`, and returns an agent that has it.
    pub fn start_with_revision(cluster: &Cluster, flags: &[&str]) -> Self {
        let mut agent = Self::new(cluster.temp_dir(), "shop-0", &cluster.nodes[0].url());
        agent.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        publish(cluster.api(0), "one", &[]).expect_code(0);
        agent.start();
        wait_count(cluster.api(0), "current", 1);
        agent
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.host.join(name)
    }

    pub fn command(&self) -> Command {
        let mut command = mangrove();
        command
            .args(["bundle", "sync", "web"])
            .arg(self.path("web"))
            .args(&self.flags)
            .envs(self.variables.clone());
        command
    }

    pub fn run_once(&self) -> CommandOutput {
        run(self.command().arg("--once"), WAIT_TIMEOUT)
    }

    pub fn start(&mut self) {
        self.spawn(&mut self.command());
    }

    /// Starts the agent of another version.
    pub fn start_program(&mut self, program: &str) {
        self.spawn(Command::new(program).args(self.command().get_args()).envs(self.variables.clone()));
    }

    fn spawn(&mut self, command: &mut Command) {
        let log = File::create(self.path("log")).unwrap();
        self.process = Some(ChildGuard(command.stderr(log).spawn().unwrap()));
    }

    pub fn kill(&mut self) {
        self.process = None;
    }

    pub fn stop(&mut self) {
        let mut process = self.process.take().unwrap();
        send_signal(process.0.id(), "TERM");
        assert!(process.wait_exit().success());
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap_or_default()
    }

    #[track_caller]
    pub fn wait_log(&self, text: &str) {
        wait_until(
            text,
            2 * WAIT_TIMEOUT,
            || if self.log().contains(text) { Ok(()) } else { Err(self.log()) },
        );
    }

    /// Returns the versions that the application has loaded.
    pub fn loads(&self) -> Vec<String> {
        fs::read_to_string(self.path("loads")).unwrap_or_default().lines().map(str::to_owned).collect()
    }

    fn has_files(&self, version: &str) -> bool {
        read_files(&self.path("web/current")) == Some(files(version))
    }

    #[track_caller]
    pub fn assert_files(&self, version: &str) {
        assert!(self.has_files(version), "the files are not those of {version}: {}", self.log());
    }

    #[track_caller]
    pub fn wait_loaded(&self, version: &str) {
        wait_until(format!("{version} is loaded"), 2 * WAIT_TIMEOUT, || {
            let is_loaded =
                self.loads().last().is_some_and(|last| last == version) && self.has_files(version);
            if is_loaded { Ok(()) } else { Err(self.log()) }
        });
    }
}

//! Runs the recipe `deploy/bundles/run-nginx` on ten real servers under load.
//!
//! The servers share a machine, so each listens on a Unix socket in its own directory, and wrappers point `nginx` and
//! `curl` there.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use test_support::set_on_drop::SetOnDrop;

use super::setup::{run_bundle, wait_count};
use crate::support::{
    Api, ChildGuard, Cluster, CommandOutput, FAST_REPAIR, WAIT_TIMEOUT, listen, send_signal,
};

const RECIPE: &str = include_str!("../../deploy/bundles/run-nginx");
const SIDECAR: &str = include_str!("../../deploy/bundles/sidecar.yaml");
const UNIT: &str = include_str!("../../deploy/bundles/mangrove-bundle@.service");
const SERVER_COUNT: usize = 10;

struct Server {
    host: PathBuf,
    _agent: ChildGuard,
}

impl Server {
    fn start(host: PathBuf, url: &str, script: &str, health_interval: &str) -> Self {
        fs::create_dir_all(host.join("bin")).unwrap();
        let path = std::env::var("PATH").unwrap() + ":/usr/sbin";
        for (name, line) in [
            ("nginx", r#"cd "$HOST" && exec nginx -p "$HOST" "$@""#),
            ("curl", r#"exec curl --noproxy '*' --unix-socket "$HOST/http.sock" "$@""#),
        ] {
            fs::write(host.join("bin").join(name), format!("#!/bin/sh\nPATH='{path}'\n{line}\n")).unwrap();
            fs::set_permissions(host.join("bin").join(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_mangrove"), host.join("bin/mangrove")).unwrap();
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script, "run-nginx"]).arg(host.join("web"));
        command
            .args(["--endpoint", url, "--health-interval", health_interval, "--name"])
            .arg(host.file_name().unwrap());
        command.env_clear().env("HOST", &host).env("PATH", format!("{}/bin:{path}", host.display()));
        command.stderr(fs::File::create(host.join("log")).unwrap());
        Self { _agent: ChildGuard(command.spawn().unwrap()), host }
    }

    /// Returns the version that the server has loaded. Panics if the request fails, or its files have several versions.
    fn request(&self) -> usize {
        let (mut stream, mut response) =
            (UnixStream::connect(self.host.join("http.sock")).unwrap(), String::new());
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        let version: usize = response.lines().last().unwrap().parse().unwrap();
        let parts: Vec<&str> = response.lines().filter_map(|line| line.strip_prefix("Part: ")).collect();
        assert_eq!(parts, vec![version.to_string(); 1 + version % 3], "{response}");
        version
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if thread::panicking() {
            println!("{}", fs::read_to_string(self.host.join("log")).unwrap());
        }
        if let Ok(pid) = fs::read_to_string(self.host.join("nginx.pid")).unwrap_or_default().trim().parse() {
            send_signal(pid, "TERM");
        }
    }
}

/// Publishes the example's configuration. Each version renames an included file, and has another number of files.
fn publish(api: Api, version: usize, directive: &str, flags: &[&str]) -> CommandOutput {
    let source = tempfile::tempdir().unwrap();
    let write = |name: &str, text: String| fs::write(source.path().join(name), text).unwrap();
    fs::create_dir(source.path().join("sites")).unwrap();
    let example = include_str!("../../deploy/bundles/nginx/nginx.conf");
    assert!(example.contains("listen 8080"));
    write("nginx.conf", example.replace("listen 8080", "listen unix:http.sock").replace("/tmp/", ""));
    write("version.conf", format!("return 200 {version};\n"));
    write(&format!("body-{version}.conf"), format!("return 200 {version};"));
    write("sites/main.conf", format!("{directive} location / {{ include body-{version}.conf; }}"));
    (0..=version % 3).for_each(|part| {
        write(&format!("sites/{version}-{part}.conf"), format!("add_header Part {version};"))
    });
    run_bundle(api, "publish", &[&[Path::to_str(source.path()).unwrap()], flags].concat())
}

#[test]
#[ignore = "needs nginx: .ci/run nginx runs it"]
fn ten_servers_under_load_fail_no_request_and_mix_no_revisions() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    let (api, busy_address) = (cluster.api(0), cluster.ports.next_address());
    publish(api, 1, "", &[]).expect_code(0);
    let start = |number: usize| {
        Server::start(
            cluster.temp_dir().join(format!("web-{number}")),
            &cluster.nodes[number % 3].url(),
            RECIPE,
            "1s",
        )
    };
    let servers: Vec<Server> = (0..SERVER_COUNT).map(start).collect();
    crate::support::wait_until("nginx has started", WAIT_TIMEOUT, || {
        servers.iter().try_for_each(|server| match fs::read(server.host.join("nginx.pid")) {
            Ok(pid) if !pid.is_empty() => Ok(()),
            other => Err(format!("{other:?}")),
        })
    });
    wait_count(api, "current", SERVER_COUNT);
    let (is_done, _listener) = (AtomicBool::new(false), listen(busy_address));
    let send_load = |server: &Server| {
        let versions =
            std::iter::repeat_with(|| server.request()).inspect(|_| thread::sleep(Duration::from_millis(5)));
        Vec::from_iter(versions.take_while(|_| !is_done.load(Ordering::SeqCst)))
    };
    let responses: Vec<Vec<usize>> = thread::scope(|scope| {
        let clients: Vec<_> = servers.iter().map(|server| scope.spawn(|| send_load(server))).collect();
        let (stop_clients, staged) = (SetOnDrop(&is_done), ["--stages=1,50%", "--bake=1s"]);
        (2..=5).for_each(|version| drop(publish(api, version, "", &[]).expect_code(0)));
        publish(api, 6, "", &["--wait"]).expect_code(0);
        assert!(
            publish(api, 7, "nonsense;", &["--wait"]).expect_code(1).stderr.contains("unknown directive")
        );
        run_bundle(api, "rollback", &["--wait"]).expect_code(0);
        // With a port that is in use, nginx accepts the check and the reload, but keeps its old configuration.
        for (version, directive, cause) in [
            (8, "if ($uri = /version) { return 500; }", "error: 500"),
            (9, &format!("listen {busy_address};"), "nginx serves version 6, not"),
        ] {
            let errors = publish(api, version, directive, &staged).expect_code(1).stderr;
            assert!(
                errors.contains("the health check failed")
                    && errors.contains(cause)
                    && errors.contains("was reverted"),
                "{errors}"
            );
            wait_count(api, "current", SERVER_COUNT);
        }
        publish(api, 10, "", &staged).expect_code(0);
        drop(stop_clients);
        clients.into_iter().map(|client| client.join().unwrap()).collect()
    });
    println!(
        "{} requests saw the versions {:?}",
        responses.concat().len(),
        BTreeSet::from_iter(responses.concat())
    );
    let server_counts =
        [6, 7, 8, 9, 10].map(|version| responses.iter().filter(|seen| seen.contains(&version)).count());
    assert_eq!(server_counts, [SERVER_COUNT, 0, 1, 0, SERVER_COUNT]);
}

/// Returns the rest of the first line that contains `marker`.
fn text_after<'a>(text: &'a str, marker: &str) -> &'a str {
    text.lines().find_map(|line| line.split_once(marker)).unwrap().1
}

#[test]
fn systemd_example_has_the_tested_commands() {
    for (variable, prefix) in [("CHECK=", "check="), ("HEALTH=", "--health ")] {
        assert_eq!(text_after(UNIT, variable), text_after(RECIPE, prefix));
    }
}

/// Runs the commands of the pod's three containers as local processes.
#[test]
#[ignore = "needs nginx: .ci/run nginx runs it"]
fn sidecar_recovers_from_a_first_revision_with_which_nginx_cannot_start() {
    let mut cluster = Cluster::start(1, &[]);
    let (api, busy_address) = (cluster.api(0), cluster.ports.next_address());
    let _listener = listen(busy_address);
    publish(api, 1, &format!("listen {busy_address};"), &[]).expect_code(0);
    let [check, reload, health, server] = ["--check=", "--reload=", "--health=", "- trap "]
        .map(|marker| text_after(SIDECAR, marker).replace("$$", "$").replace("/data/web", "$1"));
    // The loop ends with the agent, as it would with the pod. Unlike a port, a socket file outlasts a failed start.
    let server = server.replace("while :;", r#"while kill -0 $$ && rm -f "$HOST/http.sock";"#);
    let script = format!(
        "mangrove bundle sync web \"$@\" --check '{check}' --once || exit
        (trap {server}) &
        exec mangrove bundle sync web \"$@\" --check '{check}' --reload '{reload}' --health '{health}'"
    );
    // A start of nginx that fails takes seconds, so the agent keeps its default interval.
    let server = Server::start(cluster.temp_dir().join("pod"), &cluster.nodes[0].url(), &script, "5s");
    wait_count(api, "unhealthy", 1);
    for version in [2, 3] {
        publish(api, version, "", &["--wait"]).expect_code(0);
        assert_eq!(server.request(), version);
    }
}

//! Tests how a command selects a node: from the local node's settings, or by failing over between endpoints.

use std::fs;
use std::process::Command;

use crate::support::{
    ChildGuard, Cluster, CommandOutput, FAST_REPAIR, Node, WAIT_TIMEOUT, mangrove, parse_json, run, run_cli,
    wait_until,
};
use test_support::authority::TestAuthority;

/// Runs a command with the given environment variables and no default endpoint.
fn run_cli_with_env(arguments: &[&str], variables: &[(&str, String)]) -> CommandOutput {
    run(mangrove().args(arguments).envs(variables.iter().map(|(name, value)| (name, value))), WAIT_TIMEOUT)
}

#[test]
fn commands_derive_endpoint_from_local_node_settings() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let (http, file) = (cluster.nodes[0].http.to_string(), cluster.temp_dir().join("mangrove.toml"));
    fs::write(&file, format!("http = \"{http}\"\n")).unwrap();
    for variable in [("MANGROVE_HTTP", http.clone()), ("MANGROVE_CONFIG", file.display().to_string())] {
        assert_eq!(
            run_cli_with_env(&["health"], std::slice::from_ref(&variable)).expect_code(0).stdout_text(),
            "ready\n"
        );
        run_cli_with_env(&["put", "a", "v"], std::slice::from_ref(&variable)).expect_code(0);
        assert!(
            run_cli_with_env(&["status"], &[variable])
                .expect_code(0)
                .stdout_text()
                .contains("nothing to compare with")
        );
    }
    // A settings file that is missing or readable only by the node is ignored.
    let missing_file = cluster.temp_dir().join("gone").display().to_string();
    run_cli_with_env(&["get", "a"], &[("MANGROVE_HTTP", http.clone()), ("MANGROVE_CONFIG", missing_file)])
        .expect_code(0);
    // An explicit endpoint takes precedence over the node's settings.
    let unreachable = ("MANGROVE_HTTP", "127.0.0.1:9".to_owned());
    run_cli_with_env(
        &["health", "--endpoint", &format!("http://{http}")],
        std::slice::from_ref(&unreachable),
    )
    .expect_code(0);
    run_cli_with_env(&["health"], &[unreachable, ("MANGROVE_ENDPOINTS", http)]).expect_code(0);
    let stderr =
        run_cli_with_env(&["health"], &[("MANGROVE_HTTP", "everywhere".to_owned())]).expect_code(2).stderr;
    assert!(stderr.contains("MANGROVE_HTTP") && stderr.contains("--endpoint"), "{stderr}");
}

/// The node and its health check share one environment, as in a container. The certificate covers only the
/// node's external host name.
#[test]
fn health_check_works_when_node_serves_https() {
    let mut cluster = Cluster::new(1, FAST_REPAIR);
    let temp_dir = cluster.temp_dir().to_owned();
    let certificate = TestAuthority::new().issue("n1.store.example", 4096);
    let variables =
        [("MANGROVE_HTTP_CERT", "cert", certificate.cert), ("MANGROVE_HTTP_KEY", "key", certificate.key)];
    let mut environment = vec![("MANGROVE_HTTP", cluster.nodes[0].http.to_string())];
    for (variable, name, bytes) in variables {
        fs::write(temp_dir.join(name), bytes).unwrap();
        environment.push((variable, temp_dir.join(name).display().to_string()));
    }
    let node = &mut cluster.nodes[0];
    let mut command = node.command();
    command.envs(environment.iter().map(|(name, value)| (name, value)));
    node.start_with(command);
    wait_until("the node is healthy", WAIT_TIMEOUT, || match run_cli_with_env(&["health"], &environment) {
        output if output.code() == Some(0) => Ok(()),
        output => Err(output.stderr),
    });
    run_cli_with_env(&["put", "a", "v"], &environment).expect_code(0);
    // The command rejects a node whose certificate differs from the configured file.
    fs::write(temp_dir.join("cert"), TestAuthority::new().issue("n1.store.example", 4096).cert).unwrap();
    run_cli_with_env(&["health"], &environment).expect_code(1);
}

#[test]
fn fails_over_from_hung_endpoint_without_duplicating_writes() {
    let cluster = Cluster::start_for_faults(2, FAST_REPAIR);
    let [first, second]: [&Node; 2] = [&cluster.nodes[0], &cluster.nodes[1]];
    let endpoints = format!("http://{},http://{}", first.http, second.http);
    let run_with_failover = |arguments: &[&str]| {
        let mut command: Command = mangrove();
        command.args(arguments).args(["--next-after", "1s"]).env("MANGROVE_ENDPOINTS", &endpoints);
        // `status` and `members` must give up on the hung member with their own timeout.
        command.env_remove(command::test_timeouts::RESPONSE_VARIABLE);
        run(&mut command, WAIT_TIMEOUT)
    };
    run_with_failover(&["put", "k", "old"]).expect_code(0);
    cluster.wait_everywhere("k", Some("old"));
    first.pause();
    run_with_failover(&["put", "k", "new"]).expect_code(0);
    assert_eq!(run_with_failover(&["get", "k"]).expect_code(0).stdout_text(), "new");
    run_with_failover(&["status"]).expect_code(0);
    run_with_failover(&["members"]).expect_code(0);
    // One of two members cannot know what the other has accepted.
    run_with_failover(&["export", cluster.temp_dir().join("export").to_str().unwrap()]).expect_code(3);
    first.resume();
    cluster.wait_everywhere("k", Some("new"));
    cluster.wait_equal_roots();
    assert_eq!(first.api().siblings("k").values.len(), 1);
}

/// Starts three members that have the key `flags/a`, and returns them with their endpoints.
fn start_three_members() -> (Cluster, String) {
    let cluster = Cluster::start_for_faults(3, &[FAST_REPAIR, &["--allow-drills"]].concat());
    cluster.api(0).put("flags/a", "first");
    cluster.wait_everywhere("flags/a", Some("first"));
    let endpoints = Vec::from_iter(cluster.nodes.iter().map(Node::url)).join(",");
    (cluster, endpoints)
}

fn isolate_first_member(cluster: &Cluster) {
    cluster.api(0).isolate("10m");
    cluster.nodes[0].wait_view("its peers are down", |view| view.all_peers_are("down"));
}

#[test]
fn data_commands_prefer_the_majority_and_node_commands_do_not() {
    let (mut cluster, endpoints) = start_three_members();
    let variables = [("MANGROVE_ENDPOINTS", endpoints)];
    let command = |arguments: &[&str]| {
        run_cli_with_env(&[arguments, &["--next-after=30s"]].concat(), &variables).expect_code(0)
    };
    isolate_first_member(&cluster);
    // A command falls back if its search takes over two seconds.
    wait_until("a write and a read reach the majority", WAIT_TIMEOUT, || {
        let _ = run_cli_with_env(&["put", "flags/b", "v"], &variables);
        cluster.api(1).get_text("flags/b").ok_or("the majority lacks the write")?;
        cluster.api(1).put("flags/a", "second");
        let listing = command(&["list", "--prefix", "flags/a", "--values"]).stdout_text();
        if listing.contains("second") && !listing.contains("flags/b") { Ok(()) } else { Err(listing) }
    });
    let members = parse_json(&command(&["members", "--json"])).to_string();
    assert_eq!(members.matches(r#""liveness":"down""#).count(), 2, "{members}");

    cluster.nodes[1].kill9();
    cluster.nodes[2].kill9();
    command(&["put", "flags/a", "alone"]);
    assert_eq!(command(&["get", "flags/a"]).stdout_text(), "alone");
    let copy = tempfile::tempdir().unwrap();
    fs::write(copy.path().join("other"), "").unwrap();
    let arguments =
        ["export", "--dir", copy.path().to_str().unwrap(), "--delete", "--yes", "--next-after=30s"];
    let export = run_cli_with_env(&arguments, &variables).expect_code(3);
    assert!(export.stderr.contains("no file was deleted") && copy.path().join("other").exists());
}

#[test]
fn accept_loss_fails_if_it_cannot_ask_every_endpoint() {
    let mut cluster = Cluster::start(1, &[]);
    let closed = format!("http://{}", cluster.ports.next_address());
    let accept = |endpoints: String| {
        run_cli_with_env(&["accept-loss", "--yes", "--next-after=30s"], &[("MANGROVE_ENDPOINTS", endpoints)])
    };
    accept(cluster.nodes[0].url()).expect_code(0);
    let message = accept(format!("{closed},{}", cluster.nodes[0].url())).expect_code(1).stderr;
    assert!(message.contains(&format!("{closed} could not be asked")), "{message}");
}

#[test]
fn unconfirmed_prefix_delete_claims_no_count() {
    let cluster = Cluster::start(2, &[]);
    cluster.api(0).put("flags/a?w=all", "on");
    cluster.nodes[1].pause();
    let arguments = ["delete", "--prefix=flags/", "--yes", "--w=all", "--timeout=100ms"];
    let message =
        run_cli_with_env(&arguments, &[("MANGROVE_ENDPOINTS", cluster.nodes[0].url())]).expect_code(1).stderr;
    assert!(message.contains("the delete is not confirmed") && !message.contains("at least 0"), "{message}");
}

#[test]
fn health_shows_the_warnings_of_a_ready_node() {
    let mut cluster = Cluster::start(1, &["--followers-max=1"]);
    let follower = cluster.add_follower("f1", &[0], &[]);
    cluster.nodes[follower].start_and_wait();
    cluster.nodes[0].kill9();
    wait_until("the command warns", WAIT_TIMEOUT, || {
        let output = run_cli(cluster.api(follower), &["health"]);
        let has_warned = output.stdout_text() == "ready\n" && output.stderr.contains("warning: ");
        has_warned.then_some(()).ok_or(output.stderr)
    });
    let health = parse_json(&run_cli(cluster.api(follower), &["health", "--json"]).expect_code(0));
    assert!(health["warnings"][0]["type"].is_string(), "{health}");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn watch_with_snapshots_moves_to_the_majority_and_back_from_a_fallback() {
    let (mut cluster, endpoints) = start_three_members();
    let (path, mut command) = (cluster.temp_dir().join("events"), mangrove());
    command.args(["watch", "--prefix=flags/", "--initial", "--text", "--json", "--endpoint", &endpoints]);
    let _watch = ChildGuard(command.stdout(fs::File::create(&path).unwrap()).spawn().unwrap());
    let wait_for = |value: &str, is_stale: bool| {
        wait_until(format!("the watch has {value}"), WAIT_TIMEOUT, || {
            let text = fs::read_to_string(&path).unwrap();
            let last = |field| text.rsplit(field).next().unwrap();
            let matches = last("\"text\":\"").starts_with(value)
                && last("\"stale\":").starts_with(&is_stale.to_string());
            matches.then_some(()).ok_or(text)
        });
    };
    wait_for("first", false);
    isolate_first_member(&cluster);
    cluster.api(1).put("flags/a", "second");
    wait_for("second", false);
    cluster.nodes[1..].iter_mut().for_each(Node::kill9);
    wait_for("first", true);
    cluster.nodes[1..].iter_mut().for_each(Node::start);
    wait_for("second", false);
}

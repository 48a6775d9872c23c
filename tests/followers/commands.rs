//! Tests the commands against the members and followers of `mangrove dev --followers`.

use std::fs::{self, File};

use serde_json::Value;
use tempfile::TempDir;

use crate::support::{
    Api, ChildGuard, Cluster, PortBlock, WAIT_TIMEOUT, assert_fails, is_running, mangrove, operator_token,
    parse_json, run_cli, run_cli_with_token, send_signal, start_with_access_tokens, wait_for_exit,
    wait_status_text, wait_until,
};

/// A member of `dev` has four slots, so some of these followers must be children of the relay, f1.
const FOLLOWER_COUNT: u16 = 6;

/// A running `mangrove dev` with one member and `FOLLOWER_COUNT` followers.
struct DevFleet {
    process: ChildGuard,
    base_port: u16,
    temp_dir: TempDir,
    _ports: PortBlock,
}

impl DevFleet {
    fn start() -> Self {
        let mut ports = PortBlock::reserve();
        let (base_port, temp_dir) = (ports.next_dev_base(), tempfile::tempdir().unwrap());
        let process = spawn_dev(base_port, &temp_dir, &[]);
        let mut fleet = Self { process, base_port, temp_dir, _ports: ports };
        fleet.wait_ready();
        fleet
    }

    fn restart(&mut self, flags: &[&str]) {
        self.process = spawn_dev(self.base_port, &self.temp_dir, flags);
        self.wait_ready();
    }

    fn wait_ready(&mut self) {
        wait_until("dev is ready", WAIT_TIMEOUT, || {
            let output = self.output();
            assert!(self.process.0.try_wait().unwrap().is_none(), "dev exited: {output}");
            if output.contains("The node is ready") { Ok(()) } else { Err(output) }
        });
    }

    fn stop(&mut self) {
        assert!(send_signal(self.process.0.id(), "TERM"));
        let status = wait_for_exit(&mut self.process.0, WAIT_TIMEOUT).unwrap();
        assert!(status.success(), "{}", self.output());
    }

    fn output(&self) -> String {
        fs::read_to_string(self.temp_dir.path().join("printed")).unwrap()
    }

    fn member(&self) -> Api {
        Api { address: ([127, 0, 0, 1], self.base_port).into() }
    }

    /// Returns the follower `f<number>`.
    fn follower(&self, number: u16) -> Api {
        Api { address: ([127, 0, 0, 1], self.base_port + 9 + number).into() }
    }

    /// Returns the process ID that `dev` printed after a node's URL.
    fn pid(&self, node: Api) -> u32 {
        let (output, url) = (self.output(), format!("http://{}", node.address));
        let after_url = output.split_whitespace().skip_while(|word| *word != url);
        after_url.take(5).find_map(|word| word.parse().ok()).unwrap()
    }

    fn wait_on_all_followers(&self, key: &str, value: &str) {
        for follower in (1..=FOLLOWER_COUNT).map(|number| self.follower(number)) {
            wait_until(format!("{key} at {}", follower.address), WAIT_TIMEOUT, || {
                let text = follower.fetch(&format!("/v1/kv/{key}"))?.text();
                if text == value { Ok(()) } else { Err(text) }
            });
        }
    }
}

impl Drop for DevFleet {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- output of dev:\n{}", self.output());
        }
    }
}

fn spawn_dev(base_port: u16, temp_dir: &TempDir, flags: &[&str]) -> ChildGuard {
    let output = File::create(temp_dir.path().join("printed")).unwrap();
    let mut command = mangrove();
    command.args(["dev", "--nodes", "1"]);
    if !flags.contains(&"--followers") {
        command.args(["--followers", &FOLLOWER_COUNT.to_string()]);
    }
    command
        .args(["--http-base", &base_port.to_string(), "--dir"])
        .arg(temp_dir.path().join("dev"))
        .args(flags);
    ChildGuard(command.stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap())
}

/// Runs a command with `--json` until its output satisfies `condition`, and returns that output.
#[track_caller]
fn wait_json(node: Api, command: &str, condition: impl Fn(&Value) -> bool) -> Value {
    wait_until(format!("the output of {command}"), WAIT_TIMEOUT, || {
        let json = parse_json(&run_cli(node, &[command, "--json"]).expect_code(0));
        if condition(&json) { Ok(json) } else { Err(json.to_string()) }
    })
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn dev_stops_its_followers_and_reuses_their_directories() {
    let mut fleet = DevFleet::start();
    fleet.member().put("a", "1");
    fleet.wait_on_all_followers("a", "1");
    let pids: Vec<u32> = (1..=FOLLOWER_COUNT).map(|number| fleet.pid(fleet.follower(number))).collect();
    assert!(pids.iter().all(|pid| is_running(*pid)));
    fleet.stop();
    assert!(!pids.iter().any(|pid| is_running(*pid)));
    // The secret must reach only the members.
    fleet.restart(&["--secret"]);
    fleet.member().put("b", "2");
    fleet.wait_on_all_followers("b", "2");
    fleet.wait_on_all_followers("a", "1");
    fleet.stop();
}

#[test]
fn status_and_followers_describe_the_tree() {
    let fleet = DevFleet::start();
    let (member, relay) = (fleet.member(), fleet.follower(1));
    let view = wait_json(member, "followers", |view| view["fleet"]["followers"] == FOLLOWER_COUNT);
    assert_eq!((&view["fleet"]["relays"], &view["slots"]["max"]), (&1.into(), &4.into()), "{view}");
    wait_status_text(member, &["6 followers, ", " fresher than 5 s, the stalest is f"]);
    let text = run_cli(member, &["followers"]).expect_code(0).stdout_text();
    assert!(text.contains("up to 5 s") && text.contains(" of its 4 slots"), "{text}");

    wait_status_text(relay, &[&format!("f1 follows http://{}", member.address), "(a relay)", "below it: "]);
    let status = wait_json(relay, "status", |status| status["follower"]["depth"] == 1);
    assert_eq!((&status["identical"], &status["members"]), (&false.into(), &Value::Array(Vec::new())));
    run_cli(relay, &["health"]).expect_code(0);
    assert_eq!(
        parse_json(&run_cli(relay, &["members", "--json"]).expect_code(0))["members"][0]["name"],
        "n1"
    );

    assert!(send_signal(fleet.pid(member), "KILL"));
    wait_status_text(relay, &["f1 has no upstream", "unreachable"]);
    assert_fails(run_cli(relay, &["verify"]), 2, "needs a member of its cluster");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn verify_and_diff_compare_a_follower_with_the_members() {
    let fleet = DevFleet::start();
    let (member, leaf) = (fleet.member(), fleet.follower(FOLLOWER_COUNT));
    member.put("a", "1");
    fleet.wait_on_all_followers("a", "1");
    let leaf_address = leaf.address.to_string();
    for (endpoint, arguments) in
        [(leaf, &["verify"][..]), (leaf, &["diff", "n1", "f6"]), (member, &["diff", "n1", &leaf_address])]
    {
        let text = run_cli(endpoint, arguments).expect_code(0).stdout_text();
        assert!(text.starts_with("n1, f6 hold the same data"), "{text}");
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn member_commands_at_a_follower_name_a_member() {
    let fleet = DevFleet::start();
    let (member, leaf) = (fleet.member(), fleet.follower(FOLLOWER_COUNT));
    member.put("a", "1");
    let export = fleet.temp_dir.path().join("export");
    fs::write(&export, member.fetch("/v1/export").unwrap().body).unwrap();
    for arguments in [
        &["leave", "--force"][..],
        &["leave", "--node", "n1"],
        &["evict", "n1"],
        &["drill", "isolate", "--node", "n1", "--for", "1s"],
        &["drill", "isolate", "--node", "f6", "--for", "1s"],
        &["repair", "--peer", "n1"],
        &["repairs"],
        &["import", export.to_str().unwrap()],
        &["upgrade-check"],
        &["followers", "reset"],
    ] {
        assert_fails(run_cli(leaf, arguments), 1, &member.address.to_string());
    }
    // `run_cli` appends the member as a second endpoint, and the command must choose it.
    run_cli(member, &["repairs", "--endpoint", &leaf.address.to_string()]).expect_code(0);
}

#[test]
fn reset_needs_confirmation_and_followers_recover_from_it() {
    let fleet = DevFleet::start();
    let (member, relay) = (fleet.member(), fleet.follower(1));
    let connections = |view: &Value| view["follower"]["connections"].as_u64().unwrap();
    let connections_before = connections(&wait_json(relay, "followers", |_| true));
    assert_fails(run_cli(member, &["followers", "reset"]), 2, "pass --yes to confirm");
    run_cli(member, &["followers", "reset", "--yes", "--replaces", "n1"]).expect_code(2);
    let reset = parse_json(&run_cli(member, &["followers", "reset", "--yes", "--json"]).expect_code(0));
    assert!(reset["generation"].as_str().unwrap().parse::<jiff::Timestamp>().is_ok(), "{reset}");
    wait_json(relay, "followers", |view| connections(view) > connections_before);
    member.put("a", "1");
    fleet.wait_on_all_followers("a", "1");
}

#[test]
fn status_without_followers_does_not_mention_them() {
    let cluster = Cluster::start(1, &[]);
    let text = run_cli(cluster.api(0), &["status"]).expect_code(0).stdout_text();
    assert!(!text.contains("follower"), "{text}");
    let text = run_cli(cluster.api(0), &["followers"]).expect_code(0).stdout_text();
    assert!(text.contains("n1 accepts no followers"), "{text}");
}

#[test]
fn follow_tokens_are_listed_and_cannot_write() {
    let (cluster, secret_file) = start_with_access_tokens(1);
    let operator = operator_token(&secret_file);
    let run = |arguments: &[&str]| run_cli_with_token(&operator, cluster.api(0), arguments);
    run(&["token", "new", "shop", "--follow"]).expect_code(0);
    let created = parse_json(&run(&["token", "new", "site", "--relay", "--json"]).expect_code(0));
    assert!(created["token"].is_string() && created["follow"] == "relay", "{created}");
    for flags in [["--follow", "--write"], ["--relay", "--admin"], ["--follow", "--relay"]] {
        run(&["token", "new", "other", flags[0], flags[1]]).expect_code(2);
    }
    let tokens = parse_json(&run(&["token", "list", "--json"]).expect_code(0));
    let rights: Vec<&Value> = tokens.as_array().unwrap().iter().map(|token| &token["follow"]).collect();
    assert_eq!(rights, ["leaf", "relay"]);
    assert!(run(&["token", "list"]).expect_code(0).stdout_text().contains("follow and relay"));
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn followers_that_stop_with_dev_are_not_missing() {
    let mut fleet = DevFleet::start();
    fleet.stop();
    fleet.restart(&["--followers", "1"]);
    wait_json(fleet.member(), "followers", |view| view["roster"]["stopped"] == FOLLOWER_COUNT - 1);
}

#[test]
fn follow_token_with_a_read_prefix_gets_a_warning() {
    let (cluster, secret) = start_with_access_tokens(1);
    let arguments = ["token", "new", "shop", "--follow", "--read", "shops/17/", "--json"];
    let output = run_cli_with_token(&operator_token(&secret), cluster.api(0), &arguments).expect_code(0);
    assert!(output.stderr.contains("does not limit replication"), "{}", output.stderr);
}

//! Tests a cluster that mixes this version with an earlier one. It needs a binary of the earlier version.

use std::process::Command;

use jiff::Timestamp;

use crate::bundles::setup::{Agent, wait_count, write_source};
use crate::cluster::patches;
use crate::followers::roster::wait_roster;
use crate::support::{Api, Cluster, FAST_REPAIR, Node, RedisClient, WAIT_TIMEOUT, run, run_cli, wait_until};

/// The environment variable that holds the path of the earlier binary.
const OLD_PROGRAM_VAR: &str = "MANGROVE_OLD_PROGRAM";

fn old_binary() -> String {
    std::env::var(OLD_PROGRAM_VAR)
        .expect("MANGROVE_OLD_PROGRAM must be the path of a binary of an earlier version")
}

fn has_flag(program: &str, flag: &str) -> bool {
    let help =
        run(Command::new(program).args(["serve", "--help"]), WAIT_TIMEOUT).expect_code(0).stdout_text();
    help.split_whitespace().any(|word| word == flag)
}

/// Typed values, version 8 of the member record and the Redis port were released together.
fn supports_types(program: &str) -> bool {
    has_flag(program, "--redis")
}

const ROSTER_VERSION: [u32; 3] = [0, 4, 0];
const COMMIT_LOG_VERSION: [u32; 3] = [0, 7, 0];

fn version_of(program: &str) -> [u32; 3] {
    let text = run(Command::new(program).arg("--version"), WAIT_TIMEOUT).expect_code(0).stdout_text();
    let mut numbers = text.split([' ', '.', '\n']).filter_map(|word| word.parse().ok());
    [(); 3].map(|()| numbers.next().unwrap())
}

/// Returns the node's start command with a different binary.
fn command_with_binary(program: &str, node: &Node) -> Command {
    let (current, mut command) = (node.command(), Command::new(program));
    command.args(current.get_args());
    for (name, value) in current.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn rolling_upgrade_from_earlier_version() {
    let old_binary = old_binary();
    let mut cluster = Cluster::new_for_faults(3, FAST_REPAIR);
    for node in &mut cluster.nodes {
        let command = command_with_binary(&old_binary, node);
        node.start_with(command);
        node.wait_ready();
        node.is_founder = false;
    }
    cluster.start_all();
    // Each round upgrades one more node, so the first round has only old nodes and the last only new ones.
    for round in 0_usize..=3 {
        if let Some(index) = round.checked_sub(1) {
            cluster.nodes[index].stop();
            write_on_all_nodes(&cluster, &format!("without n{round}"));
            cluster.nodes[index].start_and_wait();
        }
        cluster.start_all();
        cluster.wait_in_sync(Timestamp::now());
        write_on_all_nodes(&cluster, &format!("round {round}"));
        for (index, api) in cluster.apis().into_iter().enumerate() {
            // Every member takes part in the write, and in the read.
            let key = format!("all/{round}/{index}");
            run_cli(api, &["put", &key, "by all", "--w", "all"]).expect_code(0);
            assert_eq!(run_cli(api, &["get", &key, "--r", "all"]).expect_code(0).stdout_text(), "by all");
        }
        cluster.wait_in_sync(Timestamp::now());
    }
    // A node of either version can join the cluster.
    cluster.add_node("n4", FAST_REPAIR).start_and_wait();
    let command = command_with_binary(&old_binary, cluster.add_node("n5", FAST_REPAIR));
    cluster.nodes[4].start_with(command);
    cluster.start_all();
    cluster.wait_in_sync(Timestamp::now());
    let node = &mut cluster.nodes[3];
    node.stop();
    // A binary without typed values refuses a directory of this version, so going back takes a refill.
    if !supports_types(&old_binary) {
        node.start_with(command_with_binary(&old_binary, node));
        assert_eq!(node.wait_exit().code(), Some(2));
        assert!(node.log().contains("the node's record has version 8"), "{}", node.log());
        let mut convert = Command::new(&old_binary);
        assert!(!run(convert.arg("convert").arg(&node.data_dir).arg("fjall"), WAIT_TIMEOUT).status.success());
        node.start_and_wait();
        assert_no_damage(node);
        node.stop();
        node.wipe();
    }
    node.start_with(command_with_binary(&old_binary, node));
    cluster.start_all();
    cluster.wait_in_sync(Timestamp::now());
    assert_no_damage(&cluster.nodes[3]);
}

#[track_caller]
fn assert_no_damage(node: &Node) {
    assert_eq!(node.api().fetch("/v1/cluster").unwrap().json()["damage"], serde_json::Value::Null);
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn typed_writes_in_mixed_cluster() {
    let old_binary = old_binary();
    if supports_types(&old_binary) {
        typed_writes_reach_members_and_followers_of_both_versions(&old_binary);
    } else {
        typed_writes_wait_for_old_members_and_stop_old_followers(&old_binary);
    }
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn earlier_version_joins_a_cluster_with_typed_values_only_if_it_supports_them() {
    let old_binary = old_binary();
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    let api = cluster.api(0);
    let increment = || api.send(hyper::Method::PATCH, "/v1/kv/visits?incr=1", &[], "").unwrap().text();
    assert_eq!(increment(), "1");
    let joiner = cluster.add_node("n2", FAST_REPAIR);
    joiner.start_with(command_with_binary(&old_binary, joiner));
    if !supports_types(&old_binary) {
        wait_until("the old node reports the refusal", WAIT_TIMEOUT, || {
            let text = joiner.api().fetch("/readyz")?.text();
            if text.contains("upgrade this node") { Ok(()) } else { Err(text) }
        });
        assert_eq!(api.view().unwrap().members.len(), 1);
        assert_eq!(increment(), "2");
        joiner.stop();
        joiner.start();
    }
    joiner.wait_ready();
    cluster.wait_everywhere("visits", api.get_text("visits").as_deref());
}

/// The releases disagree on whether these concurrent writes share a TTL, so both members must use the older rules.
#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn members_of_both_versions_return_the_same_ttls() {
    let old_binary = old_binary();
    if !supports_types(&old_binary) {
        return;
    }
    let mut cluster = Cluster::new(2, &[FAST_REPAIR, &["--allow-drills"]].concat());
    let command = command_with_binary(&old_binary, &cluster.nodes[1]);
    cluster.nodes[1].start_with(command);
    cluster.start_all();
    let (new, old) = (cluster.api(0), cluster.api(1));
    let increment = |api: Api, key: &str| {
        wait_until("the increment is accepted", WAIT_TIMEOUT, || {
            let response = api.send(hyper::Method::PATCH, &format!("/v1/kv/{key}?incr=1"), &[], "").unwrap();
            if response.is_success() { Ok(()) } else { Err(response.text()) }
        })
    };
    increment(old, "first");
    new.isolate("10m");
    new.put("limit?ttl=1h", "10");
    increment(old, "limit");
    cluster.heal(0);
    cluster.wait_everywhere("limit", Some("11"));
    let expiry = |api: Api| api.get("limit").header("mangrove-expires").map(str::to_owned);
    assert_eq!(expiry(new), expiry(old));

    cluster.nodes[1].stop();
    cluster.nodes[1].start_and_wait();
    wait_until("the counter has the TTL of its PUT", WAIT_TIMEOUT, || match [new, old].map(expiry) {
        [Some(first), Some(second)] if first == second => Ok(()),
        expiries => Err(format!("{expiries:?}")),
    });
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn relays_of_both_versions_feed_each_other_and_new_followers_are_named() {
    let old_binary = old_binary();
    if !has_flag(&old_binary, "--relay") {
        return;
    }
    let mut cluster = Cluster::start(1, &["--followers-max", "1"]);
    // Each node has one slot, so the followers form a chain in which the versions alternate.
    for name in ["new-1", "old-2", "new-3"] {
        let index = cluster.add_relay(name, &[0], &["--followers-max", "1"]);
        let relay = &mut cluster.nodes[index];
        relay.start_with(if name == "old-2" {
            command_with_binary(&old_binary, relay)
        } else {
            relay.command()
        });
        relay.wait_ready();
    }
    cluster.api(0).put("large", crate::support::random_bytes(1, 900_000));
    cluster.wait_equal_roots();
    let old = if version_of(&old_binary) >= ROSTER_VERSION { ", old-2 connected" } else { "" };
    wait_roster(cluster.api(0), &format!("new-1 connected, new-3 connected{old}"));
    cluster.nodes[3].stop();
    wait_roster(cluster.api(0), &format!("new-1 connected, new-3 stopped{old}"));
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn redis_writes_at_a_follower_need_one_upgraded_seed() {
    let old_binary = old_binary();
    if !has_flag(&old_binary, "--relay") || has_flag(&old_binary, "--redis-db0-prefix") {
        return;
    }
    let mut cluster = Cluster::new(2, &["--followers-max", "1"]);
    for node in &mut cluster.nodes {
        node.start_with(command_with_binary(&old_binary, node));
        node.wait_ready();
    }
    cluster.api(0).put("a", "old");
    let address = crate::redis::add_follower(&mut cluster, &[0, 1], &[]);
    cluster.nodes[2].start_and_wait();
    cluster.wait_equal_roots();
    let mut client = RedisClient::connect(address);
    let refusal = client.call("SET a new");
    assert!(
        refusal.starts_with("UNAVAILABLE nothing was stored") && refusal.contains("upgrade it"),
        "{refusal}"
    );
    client.expect(&[("GET a", "old")]);
    cluster.nodes[1].stop();
    cluster.nodes[1].start_and_wait();
    crate::redis::wait_for_reply(&mut client, "SET a new", "OK");
    cluster.wait_everywhere("a", Some("new"));
}

fn typed_writes_reach_members_and_followers_of_both_versions(old_binary: &str) {
    let mut cluster = Cluster::new(2, &[FAST_REPAIR, &["--followers-max", "4"]].concat());
    let command = command_with_binary(old_binary, &cluster.nodes[1]);
    cluster.nodes[1].start_with(command);
    cluster.start_all();
    // Each follower's seed is the member of the other version.
    let (old, new) = (cluster.add_follower("old", &[0], &[]), cluster.add_follower("new", &[1], &[]));
    let command = command_with_binary(old_binary, &cluster.nodes[old]);
    cluster.nodes[old].start_with(command);
    cluster.nodes[old].wait_ready();
    cluster.nodes[new].start_and_wait();
    for api in cluster.apis() {
        wait_until("the increment is accepted", WAIT_TIMEOUT, || {
            let response = api.send(hyper::Method::PATCH, "/v1/kv/visits?incr=1", &[], "").unwrap();
            if response.is_success() { Ok(()) } else { Err(response.text()) }
        });
    }
    cluster.wait_everywhere("visits", Some("4"));
    cluster.api(old).delete("visits");
    cluster.wait_everywhere("visits", None);
    cluster.wait_equal_roots();
    if version_of(old_binary) >= ROSTER_VERSION {
        for member in [0, 1] {
            wait_roster(cluster.api(member), "new connected, old connected");
        }
        return;
    }
    // Neither follower can report its name until the older side of its link is upgraded.
    let api = cluster.api(0);
    wait_until("both followers are counted", WAIT_TIMEOUT, || {
        match api.fetch("/v1/followers/roster")?.json() {
            roster if roster["counts"]["unnamed"] == 2 => Ok(()),
            roster => Err(roster.to_string()),
        }
    });
    let drawing = api.fetch("/dashboard/cluster").unwrap().text();
    assert!(drawing.contains("2 followers are not drawn"), "{drawing}");
    let overview = api.fetch("/").unwrap().text();
    assert!(overview.contains("connected and named"), "{overview}");
    run_cli(api, &["followers", "wait", "--timeout", "5s"]).expect_code(1);
    run_cli(api, &["followers", "wait", "--ignore-unnamed"]).expect_code(0);
    for (index, expected) in [(1, "new connected"), (old, "new connected, old connected")] {
        cluster.nodes[index].stop();
        cluster.nodes[index].start_and_wait();
        wait_roster(api, expected);
    }
    run_cli(api, &["followers", "wait"]).expect_code(0);
}

fn typed_writes_wait_for_old_members_and_stop_old_followers(old_binary: &str) {
    let mut cluster = Cluster::new(2, FAST_REPAIR);
    cluster.nodes[0].flags.extend(["--followers-max".to_owned(), "4".to_owned()]);
    let command = command_with_binary(old_binary, &cluster.nodes[1]);
    cluster.nodes[1].start_with(command);
    cluster.start_all();
    let api = cluster.api(0);
    let increment = || api.send(hyper::Method::PATCH, "/v1/kv/visits?incr=1", &[], "").unwrap();
    let refusal = increment();
    assert_eq!(refusal.problem_type().as_deref(), Some("members-outdated"));
    assert!(refusal.text().contains("n2"), "{}", refusal.text());
    let follower = has_flag(old_binary, "--follow").then(|| cluster.add_follower("f1", &[0], &[]));
    if let Some(follower) = follower.map(|index| &mut cluster.nodes[index]) {
        follower.start_with(command_with_binary(old_binary, follower));
        follower.wait_ready();
    }
    api.put("plain", "x");
    cluster.wait_everywhere("plain", Some("x"));
    cluster.nodes[1].stop();
    cluster.nodes[1].start_and_wait();
    wait_until("typed writes are accepted", WAIT_TIMEOUT, || match increment() {
        response if response.is_success() => Ok(()),
        response => Err(response.text()),
    });
    if let Some(follower) = follower.map(|index| &cluster.nodes[index]) {
        wait_until("the follower asks for an upgrade", WAIT_TIMEOUT, || {
            let text = follower.api().fetch("/v1/followers")?.text();
            if text.contains("must be upgraded") { Ok(()) } else { Err(text) }
        });
        assert_eq!(follower.api().get_text("visits"), None);
    }
}

/// Performs every kind of write on each running node. The batch sizes vary, so that repair uses both the
/// sketch (few differences) and the Merkle tree (many differences).
fn write_on_all_nodes(cluster: &Cluster, label: &str) {
    for (index, api) in cluster.apis().into_iter().enumerate() {
        api.put(&format!("same/{}", label.replace(' ', "-")), format!("{index}"));
        api.put(&format!("large/{index}"), vec![index as u8; 900_000]);
        api.put("gone", "x");
        api.delete("gone");
        let lines: String = (0..[5, 2_000, 1][index % 3])
            .map(|n| format!("{{\"op\":\"put\",\"key\":\"{index}/{n}\",\"text\":\"{label}\"}}\n"))
            .collect();
        let headers = [("content-type", "application/x-ndjson")];
        let response = api.send(hyper::Method::POST, "/v1/batch", &headers, lines).unwrap();
        assert!(response.is_success(), "{}", response.text());
    }
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn bundles_and_the_right_to_report_in_mixed_cluster() {
    use crate::bundles::setup::{Agent, write_source};
    use crate::support::{assert_fails, operator_token, run_cli_with_token, start_with_access_tokens};

    let (old_binary, (mut cluster, secret)) = (old_binary(), start_with_access_tokens(1));
    let flags = cluster.nodes[0].flags.clone();
    let node = cluster.add_node("n2", &Vec::from_iter(flags.iter().map(String::as_str)));
    node.start_with(command_with_binary(&old_binary, node));
    node.wait_ready();
    let (new, old, operator) = (cluster.api(0), cluster.api(1), operator_token(&secret));
    let has_reports = old.fetch("/openapi.json").unwrap().text().contains("/v1/reports/");
    let create = ["token", "new", "shop", "--read=bundles/web/", "--report"];
    if !has_reports {
        assert_fails(run_cli_with_token(&operator, old, &create), 1, "a version without reports");
    }
    let token = run_cli_with_token(&operator, new, &create).expect_code(0).stdout_text();
    wait_until("the old member accepts the token", WAIT_TIMEOUT, || {
        let output = run_cli_with_token(&token, old, &["list", "bundles/web/"]);
        output.status.success().then_some(()).ok_or(output.stderr)
    });
    assert_fails(run_cli_with_token(&token, old, &["put", "bundles/web/index", "v"]), 1, "token 'shop'");

    let source = write_source("one");
    let publish = |flag| {
        run_cli_with_token(
            &operator,
            new,
            &["bundle", "publish", "web", source.path().to_str().unwrap(), flag],
        )
    };
    if !has_reports {
        assert_fails(publish("--stages=1"), 1, "cannot read the reports of n2");
    }
    let published = publish("--timeout=10s");
    assert_eq!(published.status.success(), supports_types(&old_binary), "{}", published.stderr);
    if published.status.success() {
        let mut agent = Agent::new(cluster.temp_dir(), "shop", &cluster.nodes[1].url());
        agent.variables.push(("MANGROVE_TOKEN", token.into()));
        agent.run_once().expect_code(0);
        agent.assert_files("one");
    }
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn history_names_an_earlier_member_and_survives_going_back() {
    use crate::operations::history::{cli, column, delete, undo};
    let old_binary = old_binary();
    if has_flag(&old_binary, "--history-prefix") {
        return;
    }
    let mut cluster = Cluster::start(1, &["--history-prefix=*"]);
    let joiner = cluster.add_node("n2", FAST_REPAIR);
    joiner.start_with(command_with_binary(&old_binary, joiner));
    cluster.start_all();
    let (new, old) = (cluster.api(0), cluster.api(1));
    for options in ["--no-undo", "--w=all"] {
        new.put("a/1?w=all", "v");
        assert_eq!(cli(old, &format!("delete --prefix a/ --yes {options}"), 0)["undo"]["unsaved"], 1);
    }
    assert_eq!(column(&cli(new, "history a/1", 3)["members"], "/state"), ["recording", "outdated"]);
    crate::support::assert_fails(run_cli(old, &["history", "a/1"]), 1, "a version without history");
    new.put("a/1", "v");
    let id = delete(new, "a/");
    if supports_types(&old_binary) {
        let node = &mut cluster.nodes[0];
        node.stop();
        let flags = std::mem::take(&mut node.flags);
        node.start_with(command_with_binary(&old_binary, node));
        node.wait_ready();
        node.stop();
        node.flags = flags;
        cluster.start_all();
        assert_eq!(column(&cli(new, "history a/1", 3)["members"], "/gaps/0/cause")[0], "interrupted");
    }
    assert_eq!(undo(new, &id, 3), [1, 0, 0], "the earlier member cannot report its deletes");
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn undo_works_beside_an_earlier_member_with_history() {
    use crate::operations::history::{cli, column, delete, undo};
    let old_binary = old_binary();
    if !has_flag(&old_binary, "--history-prefix") {
        return;
    }
    let mut cluster = Cluster::start(1, &["--history-prefix=*"]);
    let joiner = cluster.add_node("n2", &["--history-prefix=*"]);
    joiner.start_with(command_with_binary(&old_binary, joiner));
    cluster.start_all();
    let (new, old) = (cluster.api(0), cluster.api(1));
    for (writer, other) in [(new, old), (old, new)] {
        writer.put("a/1?w=all", "good");
        writer.put("a/1?w=all", "bad");
        assert_eq!(undo(other, column(&cli(other, "history a/1", 0)["changes"], "/id")[0], 0), [1, 0, 0]);
        let id = delete(writer, "a/");
        let doubt = run_cli(other, &["undo", &id, "--yes"]).stderr;
        assert!(doubt.is_empty() || doubt.contains("n2 runs an earlier version"), "{doubt}");
        cluster.wait_everywhere("a/1", Some("good"));
    }
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn earlier_version_never_ignores_the_commit_log_of_a_killed_node() {
    let mut cluster = Cluster::start(1, &[]);
    let (old_binary, node) = (old_binary(), &mut cluster.nodes[0]);
    ["first", "logged"].into_iter().for_each(|value| _ = node.api().put("key", value));
    node.kill9();
    if version_of(&old_binary) >= COMMIT_LOG_VERSION {
        node.start_with(command_with_binary(&old_binary, node));
        node.wait_ready();
        assert_eq!(node.api().get_text("key").as_deref(), Some("logged"));
        assert_no_damage(node);
        node.kill9();
    } else {
        let output = run(&mut command_with_binary(&old_binary, node), WAIT_TIMEOUT).expect_code(2);
        assert!(output.stderr.contains("has version 10"), "{}", output.stderr);
    }
    node.start_and_wait();
    assert_eq!(node.api().get_text("key").as_deref(), Some("logged"));
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn edits_reach_members_and_followers_of_an_earlier_version() {
    let old_binary = old_binary();
    if !supports_types(&old_binary) {
        return;
    }
    let cluster = patches::start(|node| match node.name.as_str() {
        "n3" | "leaf" => command_with_binary(&old_binary, node),
        _ => node.command(),
    });
    for (member, w) in [(0, "1"), (0, "all"), (2, "1"), (2, "all")] {
        let bytes = patches::received_bytes(&cluster, || {
            patches::change(cluster.api(member), &hyper::Method::PUT, &format!("hash?field=f1&w={w}"))
        });
        assert!(bytes[patches::RELAY] < 10_000, "{bytes:?}");
    }
    assert_eq!(cluster.api(4).metric("mangrove_upstream_connections_total"), 1.0);
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn members_with_zones_converge_with_an_earlier_version() {
    let mut cluster = Cluster::new_for_faults(4, FAST_REPAIR);
    let command = command_with_binary(&old_binary(), &cluster.nodes[0]);
    cluster.nodes[0].start_with(command);
    for (node, zone) in cluster.nodes[1..].iter_mut().zip(["east", "east", "west"]) {
        node.flags.push(format!("--zone={zone}"));
    }
    cluster.start_all();
    write_on_all_nodes(&cluster, "zones");
    cluster.wait_in_sync(Timestamp::now());
    cluster.api(1).put("key?w=two-zones", "v");
    cluster.nodes[3].kill9();
    assert_eq!(cluster.api(1).try_put("key?w=two-zones&timeout=1s", "v").unwrap().status, 503);
    cluster.nodes[3].start_and_wait();
    cluster.wait_in_sync(Timestamp::now());
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn agents_and_publishers_of_both_versions_work_together() {
    let programs = [old_binary(), env!("CARGO_BIN_EXE_mangrove").to_owned()];
    if !run(Command::new(&programs[0]).args(["bundle", "--help"]), WAIT_TIMEOUT).status.success() {
        return;
    }
    let cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    let bundle = |program: &str, version: &str, line: &str| {
        let (source, mut command) = (write_source(version), Command::new(program));
        if version == "private" {
            std::fs::write(source.path().join(".bundleprivate"), "version\n").unwrap();
        }
        command.arg("bundle").args(line.split(' ')).args(["--endpoint", &url]);
        run(command.current_dir(source.path()), 4 * WAIT_TIMEOUT)
    };
    let mut agents = ["a", "b"].map(|name| Agent::new(cluster.temp_dir(), name, &url));
    bundle(&programs[0], "one", "publish web .").expect_code(0);
    // The second round swaps the versions, so each is the canary once, and opens the directory of the other.
    for round in 0..2 {
        let loads = agents.each_ref().map(Agent::loads);
        for (agent, program) in agents.iter_mut().zip(programs.iter().cycle().skip(round)) {
            agent.start_program(program);
        }
        wait_count(cluster.api(0), "current", 2);
        assert!(
            round == 0 || agents.each_ref().map(Agent::loads) == loads,
            "a change of version needs no reload"
        );
        for (publisher, other) in programs.iter().zip(programs.iter().rev()) {
            let staged = "publish web . --stages=1,2 --bake=500ms";
            assert!(bundle(publisher, "bad-health", staged).expect_code(1).stderr.contains("was reverted"));
            wait_count(cluster.api(0), "current", 2);
            bundle(publisher, "private", staged).expect_code(0);
            agents.iter().for_each(|agent| assert_eq!(agent.loads().pop().unwrap(), "private"));
            bundle(other, "private", "diff web .").expect_code(0);
            bundle(other, "one", "rollback web --wait").expect_code(0);
            agents.iter().for_each(|agent| agent.assert_files("one"));
        }
        agents.iter_mut().for_each(Agent::stop);
    }
    assert_eq!(agents.iter().filter(|agent| agent.loads().contains(&"bad-health".into())).count(), 1);
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn earlier_member_honours_the_overlap_of_a_rotated_token() {
    use crate::support::{assert_fails, operator_token, run_cli_with_token, start_with_access_tokens};

    let (old_binary, (mut cluster, secret)) = (old_binary(), start_with_access_tokens(1));
    let flags = cluster.nodes[0].flags.clone();
    let node = cluster.add_node("n2", &Vec::from_iter(flags.iter().map(String::as_str)));
    node.start_with(command_with_binary(&old_binary, node));
    node.wait_ready();
    let (new, old, operator) = (cluster.api(0), cluster.api(1), operator_token(&secret));
    crate::api::credentials::tokens::check_overlap(&operator, new, old);
    if version_of(&old_binary) < [0, 10, 0] {
        assert_fails(run_cli_with_token(&operator, old, &["token", "rotate", "web"]), 1, "upgraded member");
    }
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn concurrent_quorum_writes_reach_the_other_version() {
    let old_binary = old_binary();
    for old_nodes in [1..3, 0..1] {
        let mut cluster = Cluster::new_for_faults(3, &[]);
        for (index, node) in cluster.nodes.iter_mut().enumerate() {
            let command = if old_nodes.contains(&index) {
                command_with_binary(&old_binary, node)
            } else {
                node.command()
            };
            node.start_with(command);
            node.wait_ready();
        }
        cluster.start_all();
        let api = cluster.api(0);
        std::thread::scope(|scope| {
            for client in 0..8 {
                scope.spawn(move || {
                    (0..50).for_each(|number| drop(api.put(&format!("k/{client}/{number}?w=quorum"), "v")))
                });
            }
        });
        // Only the other version has the writes now.
        cluster.nodes[0].kill9();
        cluster.nodes[0].wipe();
        cluster.wait_equal_roots();
        assert_eq!(cluster.api(1).list_keys("k/").len(), 400);
    }
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn quota_warns_of_an_earlier_member_until_it_is_upgraded() {
    use crate::support::{assert_fails, wait_status_text};

    let old_binary = old_binary();
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    let node = cluster.add_node("n2", FAST_REPAIR);
    node.start_with(command_with_binary(&old_binary, node));
    cluster.start_all();
    let [new, old] = [0, 1].map(|index| cluster.api(index));
    let set = ["quota", "set", "a/", "1000"];
    let wait_for_warning = |is_expected: fn(&str) -> bool| {
        wait_until("quota set prints the expected warning", WAIT_TIMEOUT, || {
            let warning = run_cli(new, &set).expect_code(0).stderr;
            if is_expected(&warning) { Ok(()) } else { Err(warning) }
        });
    };
    if version_of(&old_binary) < [0, 13, 0] {
        wait_for_warning(|warning| warning.contains("ignore quotas") && warning.contains("upgrade n2"));
        wait_status_text(new, &["Quotas do not limit", "Upgrade n2"]);
        assert_fails(run_cli(old, &set), 1, "older than 0.13");
        wait_until("the earlier member has the quota", WAIT_TIMEOUT, || {
            (new.view()?.root == old.view()?.root).then_some(()).ok_or_else(|| "the roots differ".to_owned())
        });
        // The earlier member hides the quota from its clients and ignores it, and its writes still replicate.
        old.put("a/large", "v".repeat(5_000));
        assert_eq!(old.list_keys(""), ["a/large"]);
        cluster.wait_everywhere("a/large", Some(&"v".repeat(5_000)));
        assert_eq!(new.try_put("a/small", "v").unwrap().status, 409);
        cluster.nodes[1].stop();
        cluster.nodes[1].start_and_wait();
        old.delete("a/large");
        cluster.wait_everywhere("a/large", None);
    }
    wait_for_warning(str::is_empty);
    cluster.wait_in_sync(Timestamp::now());
    for api in [new, old] {
        assert_eq!(api.try_put("a/large", "v".repeat(5_000)).unwrap().status, 409);
    }
}

/// Waits until a follower has failed to use its upstream, and checks that it has received nothing.
#[track_caller]
fn assert_refused(follower: &Node) {
    let view = wait_until("the upstream refuses the follower", WAIT_TIMEOUT, || {
        let view = follower.api().fetch("/v1/followers")?.json();
        let failures = view["follower"]["failures"].as_array().cloned().unwrap_or_default();
        if failures.iter().any(|failure| failure["reason"] != "unreachable") {
            Ok(view)
        } else {
            Err(view.to_string())
        }
    });
    assert_eq!(view["follower"]["entries_received"], 0, "{view}");
    assert_eq!(follower.api().get("flags/a").status, 503);
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn earlier_version_refuses_a_scoped_follower_and_its_directory() {
    let old_binary = old_binary();
    if !supports_types(&old_binary) || has_flag(&old_binary, "--follow-prefix") {
        return;
    }
    let mut cluster = Cluster::start(1, &[FAST_REPAIR, &["--followers-max=4"]].concat());
    let member = cluster.add_node("n2", &["--followers-max=4"]);
    member.start_with(command_with_binary(&old_binary, member));
    member.wait_ready();
    let relay = cluster.add_relay("old-relay", &[0], &[]);
    let command = command_with_binary(&old_binary, &cluster.nodes[relay]);
    cluster.nodes[relay].start_with(command);
    cluster.nodes[relay].wait_ready();
    cluster.api(0).put("flags/a?w=all", "1");
    for upstream in [1, relay] {
        let index =
            cluster.add_follower(&format!("refused-{upstream}"), &[upstream], &["--follow-prefix=flags/"]);
        cluster.nodes[index].start();
        assert_refused(&cluster.nodes[index]);
        cluster.nodes[index].kill9();
    }

    // With one upgraded seed, it replicates, and the roster of the earlier member states its scope as a warning.
    let index = cluster.add_follower("scoped", &[1, 0], &["--follow-prefix=flags/"]);
    cluster.nodes[index].start_and_wait();
    assert_eq!(cluster.api(index).get_text("flags/a").as_deref(), Some("1"));
    if version_of(&old_binary) >= ROSTER_VERSION {
        wait_until("the earlier member lists the follower", WAIT_TIMEOUT, || {
            let roster = cluster.api(1).fetch("/v1/followers/roster?name=scoped")?.json();
            if roster["followers"][0]["warnings"][0]["detail"] == "flags/" {
                Ok(())
            } else {
                Err(roster.to_string())
            }
        });
    }

    let node = &mut cluster.nodes[index];
    node.stop();
    let scope_flag = node.flags.remove(0);
    let output = run(&mut command_with_binary(&old_binary, node), WAIT_TIMEOUT).expect_code(2);
    assert!(output.stderr.contains("written by a newer version"), "{}", output.stderr);
    let export = node.data_dir.with_extension("export");
    assert!(
        !run(Command::new(&old_binary).arg("salvage").arg(&node.data_dir).arg(export), WAIT_TIMEOUT)
            .status
            .success()
    );
    node.flags.push(scope_flag);
    cluster.nodes[0].stop();
    cluster.nodes[index].start_and_wait();
    assert_eq!(cluster.api(index).get_text("flags/a").as_deref(), Some("1"));
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn earlier_version_neither_accepts_nor_creates_nor_rotates_a_scoped_token() {
    use crate::support::{
        assert_fails, operator_token, parse_json, run_cli_with_token, start_with_access_tokens,
    };

    let old_binary = old_binary();
    if !has_flag(&old_binary, "--relay") || has_flag(&old_binary, "--follow-prefix") {
        return;
    }
    let (mut cluster, secret) = start_with_access_tokens(1);
    cluster.nodes[0].stop();
    cluster.nodes[0].flags.push("--followers-max=4".to_owned());
    cluster.nodes[0].start_and_wait();
    let flags = cluster.nodes[0].flags.clone();
    let node = cluster.add_node("n2", &Vec::from_iter(flags.iter().map(String::as_str)));
    node.start_with(command_with_binary(&old_binary, node));
    node.wait_ready();
    let (new, old, operator) = (cluster.api(0), cluster.api(1), operator_token(&secret));
    let file = cluster.temp_dir().join("oslo.token").display().to_string();
    let create = ["token", "new", "oslo", "--follow-prefix=flags/", "--output", &file];
    assert_fails(run_cli_with_token(&operator, old, &create), 1, "a version without scopes");
    run_cli_with_token(&operator, new, &create).expect_code(0);
    run_cli_with_token(&operator, new, &["put", "flags/a", "1", "--w=all"]).expect_code(0);
    run_cli_with_token(&operator, new, &["verify"]).expect_code(0);

    run_cli_with_token(&operator, old, &["token", "rotate", "oslo"]).expect_code(1);
    let tokens = parse_json(&run_cli_with_token(&operator, new, &["token", "list", "--json"]));
    assert_eq!((tokens.as_array().unwrap().len(), &tokens[0]["scope"][0]), (1, &"flags/".into()), "{tokens}");

    // The token fetches nothing with a scope or without one, and nothing for an earlier follower.
    let token_flag = format!("--follow-token-file={file}");
    for (name, upstream, scope) in
        [("scoped", 1, &["--follow-prefix=flags/"][..]), ("full", 1, &[]), ("earlier", 0, &[])]
    {
        let index = cluster.add_follower(name, &[upstream], &[&[&*token_flag], scope].concat());
        let node = &mut cluster.nodes[index];
        node.start_with(if name == "earlier" {
            command_with_binary(&old_binary, node)
        } else {
            node.command()
        });
        assert_refused(node);
    }
}

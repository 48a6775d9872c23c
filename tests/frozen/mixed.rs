//! Tests a cluster that mixes this version with the previous release, whose binary it needs.

mod upgrade_steps;

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use jiff::Timestamp;

use crate::bundles::setup::{Agent, wait_count, write_source};
use crate::cluster::conditions::create;
use crate::cluster::patches;
use crate::followers::roster::wait_roster;
use crate::support::{Api, Cluster, FAST_REPAIR, Node, WAIT_TIMEOUT, run, run_cli, wait_until};

/// The environment variable that holds the path of the earlier binary.
const OLD_PROGRAM_VAR: &str = "MANGROVE_OLD_PROGRAM";

fn old_binary() -> String {
    std::env::var(OLD_PROGRAM_VAR)
        .expect("MANGROVE_OLD_PROGRAM must be the path of a binary of an earlier version")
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
            let created = create(api, &format!("new/{round}/{index}"), "v");
            assert!(created.header("mangrove-fence").is_some(), "n{} in round {round}", index + 1);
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
    node.start_with(command_with_binary(&old_binary, node));
    cluster.start_all();
    cluster.wait_in_sync(Timestamp::now());
    assert_no_damage(&cluster.nodes[3]);
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn rolling_upgrade_and_downgrade_under_load_lose_no_write() {
    let programs = [env!("CARGO_BIN_EXE_mangrove").to_owned(), old_binary()];
    let mut cluster = Cluster::new_for_faults(3, &[]);
    for node in &mut cluster.nodes {
        node.start_with(command_with_binary(&programs[1], node));
        node.wait_ready();
        node.is_founder = false;
    }
    cluster.start_all();
    // `upgrade-check` allows the first restart only once the members of a new cluster are in sync.
    cluster.wait_in_sync(Timestamp::now());
    let mut count = 0;
    for program in &programs {
        for index in 0..3 {
            // The client uses another member, so none of its requests may fail.
            let (api, is_done) = (cluster.api((index + 1) % 3), AtomicBool::new(false));
            std::thread::scope(|scope| {
                let client = scope.spawn(|| {
                    while !is_done.load(Ordering::Relaxed) {
                        api.put(&format!("k/{count}?w=quorum"), "v");
                        patch(api, "count?incr=1&w=quorum");
                        api.put("default", count.to_string());
                        let created = create(api, &format!("new/{count}"), "v");
                        assert_eq!(created.status, 201, "{}", created.text());
                        count += 1;
                    }
                });
                let restart = scope.spawn(|| {
                    let node = &mut cluster.nodes[index];
                    node.stop();
                    node.start_with(command_with_binary(program, node));
                    cluster.start_all();
                });
                let restarted = restart.join();
                is_done.store(true, Ordering::Relaxed);
                restarted.and(client.join()).unwrap();
            });
        }
        cluster.wait_in_sync(Timestamp::now());
        cluster.wait_everywhere("count", Some(&count.to_string()));
        cluster.wait_everywhere("default", Some(&(count - 1).to_string()));
        assert_eq!(cluster.api(0).list_keys("k/").len(), count);
        cluster.nodes.iter().for_each(assert_no_damage);
    }
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn either_version_joins_the_other_while_a_member_is_down() {
    let (old, new) = (old_binary(), env!("CARGO_BIN_EXE_mangrove").to_owned());
    for (members, joiner) in [(&new, &old), (&old, &new)] {
        let mut cluster = Cluster::new_for_faults(3, FAST_REPAIR);
        for node in &mut cluster.nodes {
            node.start_with(command_with_binary(members, node));
            node.wait_ready();
            node.is_founder = false;
        }
        cluster.start_all();
        cluster.nodes[2].stop();
        let node = cluster.add_node("n4", FAST_REPAIR);
        node.start_with(command_with_binary(joiner, node));
        node.wait_ready();
        let api = node.api();
        patch(api, "visits?incr=5");
        api.put("session?ttl=1h", "v");
        patch(api, "session?ttl=2h");
        patch(api, "visits?ttl=2h");
        cluster.wait_equal_roots();
        let read = |api: Api| {
            ["visits", "session"]
                .map(|key| (api.get_text(key), api.get(key).header("mangrove-expires").map(str::to_owned)))
        };
        let expected = read(api);
        assert!(expected.iter().all(|(value, expiry)| value.is_some() && expiry.is_some()), "{expected:?}");
        assert!(cluster.apis().into_iter().all(|api| read(api) == expected));

        for node in &mut cluster.nodes {
            if node.name != "n3" {
                node.stop();
            }
            node.start_with(command_with_binary(&old, node));
            node.wait_ready();
        }
        cluster.start_all();
        cluster.wait_in_sync(Timestamp::now());
        assert!(cluster.apis().into_iter().all(|api| read(api) == expected));
        cluster.nodes.iter().for_each(assert_no_damage);
    }
}

#[track_caller]
fn patch(api: Api, target: &str) {
    let response = api.send(hyper::Method::PATCH, &format!("/v1/kv/{target}"), &[], "").unwrap();
    assert!(response.is_success(), "{}", response.text());
}

#[track_caller]
fn assert_no_damage(node: &Node) {
    assert_eq!(node.api().fetch("/v1/cluster").unwrap().json()["damage"], serde_json::Value::Null);
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn relays_of_both_versions_feed_each_other_and_new_followers_are_named() {
    let old_binary = old_binary();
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
    wait_roster(cluster.api(0), "new-1 connected, new-3 connected, old-2 connected");
    cluster.nodes[3].stop();
    wait_roster(cluster.api(0), "new-1 connected, new-3 stopped, old-2 connected");
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn typed_writes_reach_members_and_followers_of_both_versions() {
    let old_binary = &old_binary();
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
    for member in [0, 1] {
        wait_roster(cluster.api(member), "new connected, old connected");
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
fn undo_works_beside_an_earlier_member_with_history() {
    use crate::operations::history::{cli, column, delete, undo};
    let old_binary = old_binary();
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
        assert_eq!(undo(other, &id, 0), [1, 0, 0]);
        cluster.wait_everywhere("a/1", Some("good"));
    }
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn earlier_version_opens_an_amended_store() {
    let mut cluster = Cluster::start(1, &[]);
    let (old_binary, node) = (old_binary(), &mut cluster.nodes[0]);
    node.api().put("session?ttl=1h", "v".repeat(50_000));
    patch(node.api(), "session?ttl=100h");
    let etag = |node: &Node| node.api().get("session").header("etag").map(str::to_owned);
    let renewed = etag(node);
    node.stop();
    node.start_with(command_with_binary(&old_binary, node));
    node.wait_ready();
    assert_eq!(etag(node), renewed);
    assert_no_damage(node);
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn earlier_version_never_ignores_the_commit_log_of_a_killed_node() {
    let mut cluster = Cluster::start(1, &[]);
    let (old_binary, node) = (old_binary(), &mut cluster.nodes[0]);
    ["first", "logged"].into_iter().for_each(|value| _ = node.api().put("key", value));
    node.kill9();
    node.start_with(command_with_binary(&old_binary, node));
    node.wait_ready();
    assert_eq!(node.api().get_text("key").as_deref(), Some("logged"));
    assert_no_damage(node);
    node.kill9();
    node.start_and_wait();
    assert_eq!(node.api().get_text("key").as_deref(), Some("logged"));
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn edits_reach_members_and_followers_of_an_earlier_version() {
    let old_binary = old_binary();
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
    use crate::support::{operator_token, start_with_access_tokens};

    let (old_binary, (mut cluster, secret)) = (old_binary(), start_with_access_tokens(1));
    let flags = cluster.nodes[0].flags.clone();
    let node = cluster.add_node("n2", &Vec::from_iter(flags.iter().map(String::as_str)));
    node.start_with(command_with_binary(&old_binary, node));
    node.wait_ready();
    let (new, old, operator) = (cluster.api(0), cluster.api(1), operator_token(&secret));
    crate::api::credentials::tokens::check_overlap(&operator, new, old);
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

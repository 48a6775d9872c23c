//! A program of an earlier version and this one in one cluster, for those who have one.

use std::process::Command;

use jiff::Timestamp;

use crate::support::{Cluster, FAST_REPAIR, Node, run_cli};

/// The variable with the path of the earlier program.
const OLD_PROGRAM_VAR: &str = "MANGROVE_OLD_PROGRAM";

/// The command that starts a node, by another program.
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
#[ignore = "needs a program of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn rolling_upgrade_from_earlier_version() {
    let old_binary = std::env::var(OLD_PROGRAM_VAR)
        .expect("MANGROVE_OLD_PROGRAM is the path of a program of an earlier version");
    let mut cluster = Cluster::new(3, FAST_REPAIR);
    for node in &mut cluster.nodes {
        let command = command_with_binary(&old_binary, node);
        node.start_with(command);
        node.wait_ready();
        node.is_founder = false;
    }
    cluster.start_all();
    // The first round is among old ones alone, the last one among new ones.
    for round in 0_usize..=3 {
        if let Some(node) = round.checked_sub(1) {
            cluster.nodes[node].stop();
            write_on_all_nodes(&cluster, &format!("without n{round}"));
            cluster.nodes[node].start_and_wait();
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
    // A member of either version lets one of the other in.
    cluster.add_node("n4", FAST_REPAIR).start_and_wait();
    let command = command_with_binary(&old_binary, cluster.add_node("n5", FAST_REPAIR));
    cluster.nodes[4].start_with(command);
    cluster.start_all();
    cluster.wait_in_sync(Timestamp::now());
}

/// Each running node takes writes of every kind: few for a search by the sketch, many for one by the tree.
fn write_on_all_nodes(cluster: &Cluster, label: &str) {
    for (index, api) in cluster.apis().into_iter().enumerate() {
        api.put(&format!("same/{}", label.replace(' ', "-")), format!("{index}"));
        api.put(&format!("large/{index}"), vec![index as u8; 900_000]);
        api.put("gone", "x");
        api.delete("gone");
        let lines: String = (0..[5, 2_000, 1][index])
            .map(|n| format!("{{\"op\":\"put\",\"key\":\"{index}/{n}\",\"text\":\"{label}\"}}\n"))
            .collect();
        let headers = [("content-type", "application/x-ndjson")];
        let response = api.send(hyper::Method::POST, "/v1/batch", &headers, lines).unwrap();
        assert!(response.is_success(), "{}", response.text());
    }
}

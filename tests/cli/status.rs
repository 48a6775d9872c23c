//! Tests what `mangrove status` says about nodes that it cannot reach.

use std::fs::{self, File};

use serde_json::Value;
use test_support::authority::TestAuthority;

use crate::support::{ChildGuard, Cluster, WAIT_TIMEOUT, mangrove, run, run_cli, wait_until};

#[test]
fn json_watch_reports_an_outage_and_its_end() {
    let mut cluster = Cluster::start(1, &[]);
    let file = cluster.temp_dir().join("lines");
    let mut command = mangrove();
    command.args(["status", "--watch", "--json", "--endpoint", &cluster.nodes[0].url()]);
    let _watch = ChildGuard(command.stdout(File::create(&file).unwrap()).spawn().unwrap());
    let wait_for_line = |is_up: bool| {
        wait_until("the last line is current", WAIT_TIMEOUT, || {
            let text = fs::read_to_string(&file).unwrap();
            let line: Value = serde_json::from_str(text.lines().last().unwrap_or("")).unwrap_or_default();
            if line["identical"] == is_up && line["error"].is_null() == is_up { Ok(()) } else { Err(text) }
        })
    };
    wait_for_line(true);
    cluster.nodes[0].kill9();
    wait_for_line(false);
    cluster.nodes[0].start();
    wait_for_line(true);
}

#[test]
fn names_a_member_whose_certificate_is_not_trusted() {
    let mut cluster = Cluster::new(2, &[]);
    for node in &mut cluster.nodes {
        let authority = TestAuthority::new();
        let certificate = authority.issue("127.0.0.1", 4096);
        fs::write(node.data_dir.with_extension("ca"), authority.ca_pem()).unwrap();
        for (name, pem) in [("cert", &certificate.cert), ("key", &certificate.key)] {
            let file = node.data_dir.with_extension(name);
            fs::write(&file, pem).unwrap();
            node.flags.extend([format!("--http-{name}"), file.display().to_string()]);
        }
        node.start();
    }
    let mut command = mangrove();
    command
        .args(["status", "--endpoint", &cluster.nodes[0].url(), "--ca"])
        .arg(cluster.temp_dir().join("n1.ca"));
    let expected = format!("n2 at {} is not trusted", cluster.nodes[1].url());
    wait_until(&expected, WAIT_TIMEOUT, || {
        let text = run(&mut command, WAIT_TIMEOUT).stdout_text();
        if text.contains(&expected) { Ok(()) } else { Err(text) }
    });
}

#[test]
fn disconnected_follower_gives_its_reason_once() {
    let mut cluster = Cluster::new(1, &[]);
    let follower = cluster.add_follower("f1", &[0], &[]);
    cluster.nodes[follower].start();
    let text = wait_until("the follower has a warning", WAIT_TIMEOUT, || {
        let text = run_cli(cluster.api(follower), &["status"]).stdout_text();
        if text.contains("has a warning") { Ok(text) } else { Err(text) }
    });
    assert!(text.contains("initial sync") && text.matches("refused").count() == 1, "{text}");
}

#[test]
fn node_that_has_not_joined_does_not_hide_the_members() {
    let mut cluster = Cluster::start(1, &[]);
    let closed = cluster.ports.next_address();
    let outsider = cluster.add_node("n2", &[]);
    outsider.seeds = vec![closed];
    outsider.start();
    wait_until("n2 responds", WAIT_TIMEOUT, || cluster.api(1).view());
    let first = format!("--endpoint={}", cluster.nodes[1].url());
    let output_of =
        |command| run_cli(cluster.api(0), &[command, "--next-after=1m", &first]).expect_code(0).stdout_text();
    let status = output_of("status");
    assert!(status.contains("one member") && status.contains("the node n2 at"), "{status}");
    assert!(output_of("members").contains("n1"));
    assert!(run_cli(cluster.api(1), &["status"]).stdout_text().contains("not a member of a cluster yet"));
}

#[test]
fn names_the_member_whose_shared_settings_differ() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.nodes[0].flags.extend(["--history-prefix=a/,b/".into(), "--redis-db0-prefix=redis/0/".into()]);
    cluster.nodes[1].flags.push("--history-prefix=b/,a/".into());
    cluster.nodes[2].flags.extend(["--history-prefix=a/,b/".into(), "--redis-db0-prefix=redis/0/".into()]);
    cluster.start_all();
    let expected =
        "redis_db0_prefix must be equal on all members, but it is unset on n2, and redis/0/ on n1, n3";
    let text = wait_until(expected, WAIT_TIMEOUT, || {
        let text = run_cli(cluster.api(0), &["status"]).stdout_text();
        if text.contains(expected) { Ok(text) } else { Err(text) }
    });
    assert_eq!(text.matches("must be equal").count(), 1, "{text}");
}

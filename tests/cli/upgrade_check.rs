//! Tests `mangrove upgrade-check`.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use crate::support::{
    Api, Cluster, FAST_REPAIR, WAIT_TIMEOUT, assert_fails, mangrove, parse_json, run, run_cli, wait_until,
};

#[test]
fn upgrade_check_passes_only_while_all_members_serve() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    cluster.api(0).put("a", "v");
    for index in 0..3 {
        let peer = cluster.api((index + 1) % 3);
        wait_until("upgrade-check passes", WAIT_TIMEOUT, || match run_cli(peer, &["upgrade-check"]) {
            output if output.code() == Some(0) => Ok(()),
            output => Err(output.stderr),
        });
        cluster.nodes[index].stop();
        let name = cluster.nodes[index].name.clone();
        assert_fails(run_cli(peer, &["upgrade-check"]), 1, &format!("{name} is unreachable"));
        cluster.nodes[index].start_and_wait();
    }
    wait_until("upgrade-check passes again", WAIT_TIMEOUT, || {
        match run_cli(cluster.api(0), &["upgrade-check", "--json"]) {
            output if output.code() == Some(0) => {
                let report = parse_json(&output);
                assert_eq!((&report["fit"], report["members"].as_array().unwrap().len()), (&true.into(), 3));
                assert_eq!(report["members"][0]["wire"][1], report["wire"]);
                Ok(())
            }
            output => Err(output.stdout_text()),
        }
    });
}

/// Returns the URL of a proxy that replaces the node's version with `version` in the responses for one path.
fn report_version(api: Api, path: &'static str, version: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map(Result::unwrap) {
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let Some(target) = head.first().and_then(|line| line.split(' ').nth(1)) else { continue };
            let mut body = api.fetch(target).unwrap().text();
            if target.starts_with(path) {
                body = body.replace(env!("CARGO_PKG_VERSION"), version);
            }
            write!(
                stream,
                "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\nconnection: close\r\n\r\n{body}"
            )
            .unwrap();
        }
    });
    url
}

#[test]
fn upgrade_check_fails_for_members_and_followers_that_this_version_refuses() {
    let mut cluster = Cluster::start(1, &["--followers-max=4"]);
    let follower = cluster.add_follower("f1", &[0], &[]);
    cluster.nodes[follower].start_and_wait();
    let api = cluster.api(0);
    wait_until("the member counts its follower", WAIT_TIMEOUT, || match api.fetch("/v1/followers")?.text() {
        view if view.contains(env!("CARGO_PKG_VERSION")) => Ok(()),
        view => Err(view),
    });
    for (path, node) in [("/v1/cluster", "n1"), ("/v1/followers", "a follower")] {
        let check = |version| {
            let url = report_version(api, path, version);
            run(mangrove().args(["upgrade-check", "--endpoint", &url]), WAIT_TIMEOUT)
        };
        check("0.14.1").expect_code(0);
        assert_fails(
            check("0.13.0"),
            1,
            &format!("{node} runs a version before 0.14: upgrade it to 0.14 first"),
        );
    }
}

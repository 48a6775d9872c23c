//! Tests signatures, and the rights that an agent needs.

use std::fs;

use hyper::Method;

use super::setup::{Agent, publish, run_bundle, wait_agent, wait_count, write_source};
use crate::support::{
    Cluster, WAIT_TIMEOUT, assert_fails, mangrove, operator_token, parse_json, run, run_cli_with_token,
    start_with_access_tokens, wait_until,
};

#[test]
fn agent_and_revert_use_only_signed_revisions() {
    let cluster = Cluster::start(1, &[]);
    let (api, dir) = (cluster.api(0), cluster.temp_dir().display());
    let keygen =
        |name: &str| run(mangrove().args(["bundle", "keygen", &format!("{dir}/{name}")]), WAIT_TIMEOUT);
    let public_key = keygen("key").expect_code(0).stdout_text();
    keygen("other").expect_code(0);
    assert_fails(keygen("key"), 2, "exists");
    let (sign, sign_other) = (format!("--sign={dir}/key"), format!("--sign={dir}/other"));
    let mut agent = Agent::new(cluster.temp_dir(), "shop", &cluster.nodes[0].url());
    agent.flags.push(format!("--trust={dir}/trusted"));
    fs::write(format!("{dir}/trusted"), "# none\n").unwrap();
    assert_fails(agent.run_once(), 2, "no public key");
    fs::write(format!("{dir}/trusted"), format!("\u{feff}# CI\r\n{}\r\n", public_key.trim())).unwrap();
    agent.start();
    publish(api, "one", &[&sign]).expect_code(0);
    wait_count(api, "current", 1);

    assert_fails(publish(api, "forged", &[]), 1, "pass --sign");
    assert_fails(publish(api, "forged", &[&sign_other, "--stages=1"]), 1, "could not be reverted");
    assert_fails(publish(api, "forged", &[&sign_other]), 1, "another key has signed");
    for flag in ["--unsigned", &sign_other] {
        let id = parse_json(&publish(api, "forged", &[flag, "--json"]).expect_code(0))["revision"].clone();
        wait_agent(api, "blocked", &format!("the revision {} has no signature", id.as_str().unwrap()));
        assert_fails(
            run_bundle(api, "rollback", &[&sign, "--to", id.as_str().unwrap()]),
            2,
            "no usable revision",
        );
    }
    publish(api, "bad-check", &[&sign, "--stages=1"]).expect_code(1);
    wait_count(api, "current", 1);
    assert_eq!(agent.loads(), ["one"]);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn agent_reports_through_a_follower_with_a_token_that_cannot_write() {
    let (mut cluster, secret) = start_with_access_tokens(1);
    cluster.nodes[0].stop();
    cluster.nodes[0].flags.push("--followers-max=1".into());
    cluster.nodes[0].start_and_wait();
    let (api, operator) = (cluster.api(0), operator_token(&secret));
    let [reporter, reader, publisher] =
        ["shop --report --follow", "reader", "ci --write=bundles/web/"].map(|arguments| {
            let line = format!("token new {arguments} --read=bundles/web/");
            run_cli_with_token(&operator, api, &Vec::from_iter(line.split(' ')))
                .expect_code(0)
                .stdout_text()
                .trim()
                .to_owned()
        });
    assert!(
        run_cli_with_token(&operator, api, &["token", "list"])
            .stdout_text()
            .contains("read bundles/web/; report")
    );
    let token_file = cluster.temp_dir().join("token");
    fs::write(&token_file, &reporter).unwrap();
    cluster.add_follower("edge", &[0], &["--follow-token-file", token_file.to_str().unwrap()]);
    cluster.nodes[1].start_and_wait();
    for (token, target) in [
        (&reader, "/v1/reports/web/a"),
        (&reporter, "/v1/reports/db/a"),
        (&reporter, "/v1/kv/bundles/web/index"),
    ] {
        let headers = [("authorization", &*format!("Bearer {token}")), ("content-type", "application/json")];
        for node in cluster.apis() {
            let response =
                node.send(Method::PUT, target, &headers, r#"{"run":1,"uptime_ms":1,"state":"failed"}"#);
            assert_eq!(response.unwrap().status, 403, "{target}");
        }
    }
    // The health check fails if it inherits the token.
    let mut agent = Agent::new(cluster.temp_dir(), "shop", &cluster.nodes[1].url());
    agent.variables.push(("MANGROVE_TOKEN", reporter.into()));
    agent.start();
    wait_until("the agent has reported", WAIT_TIMEOUT, || {
        let output = run_cli_with_token(&reader, cluster.api(1), &["bundle", "status", "web"]);
        output.stdout_text().contains("1 waiting").then_some(()).ok_or(output.stderr)
    });
    let source = write_source("one");
    run_cli_with_token(
        &publisher,
        api,
        &["bundle", "publish", "web", source.path().to_str().unwrap(), "--wait"],
    )
    .expect_code(0);
    agent.stop();
    // A refusal is not an outage.
    agent.variables.pop();
    agent.flags[3] = cluster.nodes[0].url();
    agent.run_once().expect_code(1);
    agent.assert_files("one");
}

#[test]
fn refused_report_makes_the_agent_read_its_token_again() {
    let (cluster, secret) = start_with_access_tokens(1);
    let (operator, file) = (operator_token(&secret), cluster.temp_dir().join("token"));
    let cli = |line: &str| run_cli_with_token(&operator, cluster.api(0), &Vec::from_iter(line.split(' ')));
    fs::write(&file, cli("token new old --read=bundles/web/").expect_code(0).stdout).unwrap();
    let mut agent = Agent::new(cluster.temp_dir(), "shop", &cluster.nodes[0].url());
    agent.flags.push(format!("--token-file={}", file.display()));
    agent.start();
    agent.wait_log("cannot send reports");
    fs::write(&file, cli("token new new --read=bundles/web/ --report").expect_code(0).stdout).unwrap();
    wait_until("the agent has reported", WAIT_TIMEOUT, || {
        cli("bundle status web").stdout_text().contains("1 waiting").then_some(()).ok_or_else(|| agent.log())
    });
}

#[test]
fn names_and_messages_never_reach_a_shell() {
    let (cluster, source) = (Cluster::start(1, &[]), write_source("one"));
    let (api, text) = (cluster.api(0), r#"$(cd $HOST; touch ran)'$(cd $HOST; touch ran)'"x""#);
    let parent = cluster.temp_dir().join(text);
    fs::create_dir(&parent).unwrap();
    fs::write(source.path().join(text), "").unwrap();
    run_bundle(api, "publish", &[source.path().to_str().unwrap(), "-m", text, "--author", text])
        .expect_code(0);
    let mut agent = Agent::new(&parent, "shop", &cluster.nodes[0].url());
    agent.variables = vec![("HOST", cluster.temp_dir().to_owned())];
    agent.run_once().expect_code(0);
    assert!(agent.path("web/current").join(text).exists());
    assert!(cluster.temp_dir().join("loads").exists() && !cluster.temp_dir().join("ran").exists());
    assert_eq!(parse_json(&run_bundle(api, "list", &["--json"]))[0]["message"], text);
    agent.flags[1] = text.into();
    for output in [agent.run_once(), crate::support::run_cli(api, &["bundle", "status", text])] {
        assert!(output.expect_code(2).stderr.contains("a name must have"));
    }
}

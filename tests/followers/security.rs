//! Tests of the tokens and certificates of followers.

use std::fs;

use hyper::Method;
use test_support::authority::TestAuthority;

use super::{FAST_HEARTBEAT, wait_readiness};
use crate::support::{
    Api, Cluster, WAIT_TIMEOUT, mangrove, operator_token, run, run_cli_with_token, start_with_access_tokens,
    wait_until,
};

/// Waits until a GET with this access token returns `value`.
#[track_caller]
fn wait_value(node: Api, access_token: &str, key: &str, value: &str) {
    wait_until(format!("{key} at {}", node.address), WAIT_TIMEOUT, || {
        let headers = [("authorization", &*format!("Bearer {access_token}"))];
        let text = node.send(Method::GET, &format!("/v1/kv/{key}"), &headers, "")?.text();
        if text == value { Ok(()) } else { Err(text) }
    });
}

#[test]
fn relay_checks_tokens_and_disconnects_a_revoked_follower() {
    let (mut cluster, secret_file) = start_with_access_tokens(1);
    cluster.nodes[0].stop();
    cluster.nodes[0].flags.push("--followers-max=1".to_owned());
    cluster.nodes[0].start_and_wait();
    let (member, operator, dir) =
        (cluster.api(0), operator_token(&secret_file), cluster.temp_dir().to_owned());
    let operate =
        |arguments: &[&str]| run_cli_with_token(&operator, member, arguments).expect_code(0).stdout_text();
    let create_token = |name: &str, rights: &[&str], file: &str| {
        let token = operate(&[&["token", "new", name], rights].concat());
        fs::write(dir.join(file), &token).unwrap();
        token.trim().to_owned()
    };
    let token_flag = |file: &str| format!("--follow-token-file={}", dir.join(file).display());
    create_token("relay", &["--relay"], "relay.token");
    let client = create_token("client", &["--read", "app/", "--write", "app/"], "leaf.token");
    operate(&["put", "app/k", "1"]);
    let relay = cluster.add_relay("r1", &[0], &[&token_flag("relay.token")]);
    cluster.nodes[relay].start_and_wait();

    // A client's token does not allow following, even at a relay that was started without `--require-token`.
    let flags = [FAST_HEARTBEAT, &["--require-token", &token_flag("leaf.token")]].concat().join(" ");
    let leaf = cluster.add_follower("f1", &[relay], &flags.split(' ').collect::<Vec<_>>());
    cluster.nodes[leaf].start();
    wait_readiness(&cluster.nodes[leaf], 503, "token");
    fs::write(dir.join("leaf.token"), &operator).unwrap();
    cluster.nodes[leaf].wait_log("operator token is not allowed to follow", 1);
    create_token("leaf", &["--follow"], "leaf.token");
    let follower = cluster.api(leaf);
    wait_value(follower, &client, "app/k", "1");
    assert_eq!(follower.get("app/k").status, 401);

    // The member checks a forwarded write against the client's own token.
    assert_eq!(cluster.api(relay).try_put("app/k", "forged").unwrap().status, 401);
    run_cli_with_token(&client, follower, &["put", "app/k", "2"]).expect_code(0);
    assert_ne!(run_cli_with_token(&client, follower, &["put", "other", "2"]).code(), Some(0));
    wait_value(follower, &client, "app/k", "2");

    operate(&["token", "revoke", "leaf"]);
    wait_readiness(&cluster.nodes[leaf], 503, "--follow-token-file");
    operate(&["put", "app/k", "3"]);
    wait_value(cluster.api(relay), &client, "app/k", "3");
    assert_eq!(run_cli_with_token(&client, follower, &["get", "app/k"]).code(), Some(1));
}

#[test]
fn redirect_pins_the_self_signed_certificate_of_a_relay() {
    let mut cluster = Cluster::new(1, &["--followers-max=1"]);
    let dir = cluster.temp_dir().to_owned();
    let write_file = |name: &str, contents: &[u8]| {
        fs::write(dir.join(name), contents).unwrap();
        dir.join(name).display().to_string()
    };
    let https_flags = |name: &str, authority: &TestAuthority| {
        let issued = authority.issue("127.0.0.1", 2100);
        let (cert, key) = (
            write_file(&format!("{name}.crt"), &issued.cert),
            write_file(&format!("{name}.key"), &issued.key),
        );
        ["--http-cert".to_owned(), cert, "--http-key".to_owned(), key]
    };
    let authority = TestAuthority::new();
    let ca_file = write_file("ca.crt", &authority.ca_pem());
    cluster.nodes[0].flags.extend(https_flags("member", &authority));
    let relay_flags = https_flags("relay", &TestAuthority::new());
    let relay_flags: Vec<&str> =
        relay_flags.iter().map(String::as_str).chain(["--follow-ca", &ca_file]).collect();
    let relay = cluster.add_relay("r1", &[0], &relay_flags);
    let leaf = cluster.add_follower("f1", &[0], &["--follow-ca", &ca_file]);
    let other_ca_file = write_file("other.crt", &TestAuthority::new().ca_pem());
    let distrusting = cluster.add_follower("f2", &[0], &["--follow-ca", &other_ca_file]);
    cluster.nodes.iter_mut().for_each(|node| node.start());

    let relay_url = cluster.nodes[relay].url();
    super::wait_followers_view(cluster.api(leaf), "the relay as its upstream", |view| {
        view["follower"]["upstream"] == relay_url && view["follower"]["staleness_ms"].is_u64()
    });
    let endpoint = cluster.nodes[leaf].url();
    run(mangrove().args(["put", "k", "1", "--endpoint", &endpoint]), WAIT_TIMEOUT).expect_code(0);
    wait_value(cluster.api(leaf), "", "k", "1");
    wait_readiness(&cluster.nodes[distrusting], 503, "certificate");
}

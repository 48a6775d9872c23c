//! Tests the tokens and the settings of scoped followers.

use std::fs;
use std::path::Path;

use hyper::Method;
use serde_json::json;

use super::outside::assert_routes_refuse;
use super::{SCOPE, assert_outside_scope, change_scope};
use crate::followers::wait_readiness;
use crate::support::{
    Api, Cluster, CommandOutput, Node, Response, WAIT_TIMEOUT, assert_fails, mangrove, operator_token,
    parse_json, run, run_cli, run_cli_with_token, start_with_access_tokens, wait_until,
};

/// A member that requires tokens, and has the keys `flags/a` and `secrets/db`.
struct Setup {
    cluster: Cluster,
    operator: String,
}

impl Setup {
    fn start() -> Self {
        let (mut cluster, secret_file) = start_with_access_tokens(1);
        cluster.nodes[0].stop();
        cluster.nodes[0].flags.push("--followers-max=4".to_owned());
        cluster.nodes[0].start_and_wait();
        let setup = Self { cluster, operator: operator_token(&secret_file) };
        setup.operate("put flags/a on").expect_code(0);
        setup.operate("put secrets/db password").expect_code(0);
        setup
    }

    /// Runs a command as the operator. `DIR` stands for the directory of the test.
    fn operate(&self, line: &str) -> CommandOutput {
        let line = line.replace("DIR", self.cluster.temp_dir().to_str().unwrap());
        run_cli_with_token(&self.operator, self.cluster.api(0), &Vec::from_iter(line.split(' ')))
    }

    fn create_token(&self, arguments: &str) -> String {
        self.operate(&format!("token new {arguments}")).expect_code(0).stdout_text().trim().to_owned()
    }

    /// Adds a follower that has only a token file and `flags`, and returns its index.
    fn add_follower(&mut self, name: &str, file: &str, flags: &[&str]) -> usize {
        let http = self.cluster.ports.next_address();
        let dir = self.cluster.temp_dir();
        let mut node = Node::new(dir, name, http, http, flags);
        node.flags.push(format!("--follow-token-file={}", dir.join(file).display()));
        self.cluster.nodes.push(node);
        self.cluster.nodes.len() - 1
    }
}

fn fetch(node: Api, access_token: &str, target: &str) -> Response {
    node.send(Method::GET, target, &[("authorization", &format!("Bearer {access_token}"))], "").unwrap()
}

fn read_token(access_file: &Path) -> String {
    fs::read_to_string(access_file).unwrap().rsplit_once("token ").unwrap().1.trim().to_owned()
}

#[test]
fn access_file_is_all_that_a_scoped_follower_needs() {
    let mut setup = Setup::start();
    setup
        .operate("token new oslo --follow-prefix flags/,sites/oslo/ --access-file DIR/oslo.access")
        .expect_code(0);
    let index = setup.add_follower("oslo", "oslo.access", &["--open-prefix=*"]);
    setup.cluster.nodes[index].start_and_wait();
    let (member, follower) = (setup.cluster.api(0), setup.cluster.api(index));
    assert_eq!(follower.get_text("flags/a").as_deref(), Some("on"));
    assert_outside_scope(&follower.get("secrets/db"), "sites/oslo/");
    let files = setup.cluster.temp_dir().join("files");
    run_cli(follower, &["export", "--dir", files.to_str().unwrap(), "--prefix=flags/"]).expect_code(0);
    assert_eq!(fs::read_to_string(files.join("a")).unwrap(), "on");
    assert_eq!(parse_json(&setup.operate("token list --json"))[0]["scope"], json!(["flags/", "sites/oslo/"]));
    assert!(setup.operate("token list").stdout_text().contains("only flags/, sites/oslo/"));
    assert!(fetch(member, &setup.operator, "/dashboard/tokens").text().contains("follow sites/oslo/"));

    // The token reads no key at the member, not even in its scope.
    let file = setup.cluster.temp_dir().join("oslo.access");
    let token = read_token(&file);
    for target in
        ["/v1/kv/secrets/db", "/v1/kv/flags/a", "/v1/kv", "/v1/export", "/v1/watch", "/v1/tree", "/v1/tokens"]
    {
        assert_eq!(fetch(member, &token, target).status, 403, "{target}");
    }
    wait_until("the roster hides the scope from it", WAIT_TIMEOUT, || {
        let roster = fetch(member, &token, "/v1/followers/roster").json();
        if roster["followers"][0]["scope"] == json!(["(hidden)"]) { Ok(()) } else { Err(roster.to_string()) }
    });

    // A rotation keeps the scope, in the token and in the file.
    setup.operate("token rotate oslo --overlap 0s --access-file DIR/oslo.access").expect_code(0);
    assert_ne!(read_token(&file), token);
    let node = &mut setup.cluster.nodes[index];
    node.stop();
    node.wipe();
    node.start_and_wait();
    assert_outside_scope(&follower.get("secrets/db"), "sites/oslo/");
    change_scope(node, Some("flags/beta/"));
    node.wait_ready();
    assert_outside_scope(&follower.get("flags/a"), "flags/beta/");
    node.stop();
    let output = run(node.command().arg("--follow-prefix=sites/"), WAIT_TIMEOUT);
    assert_fails(output, 2, "may follow only flags/,sites/oslo/");
}

#[test]
fn upstreams_enforce_the_scope_of_a_token() {
    let mut setup = Setup::start();
    setup.operate("token new relay --relay --output DIR/relay.token").expect_code(0);
    setup.operate("token new oslo --follow-prefix flags/ --output DIR/old.token").expect_code(0);
    setup.operate("token rotate oslo --output DIR/oslo.token").expect_code(0);
    let relay = setup.cluster.add_relay("r1", &[0], &[]);
    let token_flag =
        format!("--follow-token-file={}", setup.cluster.temp_dir().join("relay.token").display());
    setup.cluster.nodes[relay].flags.push(token_flag);
    setup.cluster.nodes[relay].start_and_wait();
    for upstream in [0, relay] {
        let seed = format!("--follow={}", setup.cluster.nodes[upstream].url());
        let index =
            setup.add_follower(&format!("f{upstream}"), "oslo.token", &[&seed, "--open-prefix=flags/"]);
        let node = &mut setup.cluster.nodes[index];
        node.start();
        wait_readiness(node, 503, "--follow-prefix");
        change_scope(node, Some("flags/,secrets/"));
        wait_readiness(node, 503, "--follow-prefix");
        assert_eq!(node.api().metric("mangrove_upstream_received_entries_total") as u64, 0);
        change_scope(node, Some("flags/"));
        node.wait_ready();
        assert_eq!(node.api().get_text("flags/a").as_deref(), Some("on"));
    }
}

#[test]
fn scoped_follower_checks_tokens_while_offline_and_limits_admins() {
    let mut setup = Setup::start();
    setup.operate(&format!("token new oslo --relay {SCOPE} --access-file DIR/oslo.access")).expect_code(0);
    let index = setup.add_follower("oslo", "oslo.access", &["--require-token"]);
    let revoked = setup.create_token("revoked --read");
    setup.cluster.nodes[index].start_and_wait();
    let follower = setup.cluster.api(index);
    let admin = setup.create_token("admin --admin");
    let client = setup.create_token("client --read sites/oslo/ --read secrets/ --write sites/oslo/");
    setup.operate("token revoke revoked").expect_code(0);
    setup.operate("followers wait").expect_code(0);
    run_cli_with_token(&client, follower, &["put", "sites/oslo/a", "1"]).expect_code(0);
    setup.operate("followers wait").expect_code(0);
    assert_routes_refuse(follower, &admin);

    setup.cluster.nodes[0].stop();
    setup.cluster.nodes[index].stop();
    setup.cluster.nodes[index].start_and_wait();
    assert_eq!(fetch(follower, &client, "/v1/kv/sites/oslo/a").text(), "1");
    assert_eq!(fetch(follower, &client, "/v1/kv/flags/a").problem_type().as_deref(), Some("forbidden"));
    assert_outside_scope(&fetch(follower, &client, "/v1/kv/secrets/db"), "flags/");
    assert_eq!(fetch(follower, &revoked, "/v1/kv/flags/a").status, 401);
    let anonymous = follower.get("secrets/db");
    assert!(anonymous.status == 401 && !anonymous.text().contains("flags/"), "{}", anonymous.text());
}

#[test]
fn mistakes_in_a_scope_are_errors() {
    let setup = Setup::start();
    for (value, cause) in [("", "empty"), ("flags/,", "empty"), ("flags/*", "wildcards"), ("%00", "reserved")]
    {
        assert_fails(setup.operate(&format!("token new a --follow-prefix={value}")), 2, cause);
        let arguments =
            ["serve", "--memory", "--follow", &setup.cluster.nodes[0].url(), "--follow-prefix", value];
        assert_fails(run(mangrove().args(arguments), WAIT_TIMEOUT), 2, "--follow-prefix");
    }
    for right in ["--write=flags/", "--admin"] {
        setup.operate(&format!("token new a {SCOPE} {right}")).expect_code(2);
    }
    let body = json!({"name": "a", "follow": "leaf", "scope": ["flags/"], "write": ["flags/"]}).to_string();
    let headers =
        [("authorization", &*format!("Bearer {}", setup.operator)), ("content-type", "application/json")];
    assert_eq!(setup.cluster.api(0).send(Method::POST, "/v1/tokens", &headers, body).unwrap().status, 400);
    assert_eq!(parse_json(&setup.operate("token list --json")), json!([]));
    assert!(
        setup
            .operate(&format!("token new a {SCOPE} --read"))
            .expect_code(0)
            .stderr
            .contains("--read exceeds")
    );

    let config = setup.cluster.temp_dir().join("member.toml");
    fs::write(&config, "follow_prefix = ['flags/', 'sites/oslo/']").unwrap();
    let member = &setup.cluster.nodes[0];
    for output in [
        run(member.command().arg(SCOPE), WAIT_TIMEOUT),
        run(member.command().env("MANGROVE_FOLLOW_PREFIX", "flags/"), WAIT_TIMEOUT),
        run(member.command().arg("--config").arg(&config), WAIT_TIMEOUT),
    ] {
        assert_fails(output, 2, "applies only to followers");
    }
}

//! Tests that a follower protects what its cluster protects.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use hyper::Method;

use super::{MEMBER_FLAGS, wait_readiness};
use crate::redis::add_follower;
use crate::support::{
    Api, Cluster, RedisClient, WAIT_TIMEOUT, WatchClient, assert_fails, mangrove, operator_token, run,
    run_cli_with_token, wait_until,
};

/// A cluster whose members have a secret, and accept followers.
struct Setup {
    cluster: Cluster,
    operator: String,
}

impl Setup {
    fn start(member_count: usize, member_flags: &[&str]) -> Self {
        let mut cluster = Cluster::new(member_count, &[MEMBER_FLAGS, member_flags].concat());
        let secret = cluster.temp_dir().join("secret");
        run(mangrove().args(["secret", "new"]).arg(&secret), WAIT_TIMEOUT).expect_code(0);
        for node in &mut cluster.nodes {
            node.flags.push(format!("--secret-file={}", secret.display()));
            node.start();
        }
        cluster.nodes.iter_mut().for_each(|node| node.wait_ready());
        let setup = Self { cluster, operator: operator_token(&secret) };
        setup.operate("put sessions/1 ada --w all");
        setup.operate("put flags/dark on --w all");
        setup
    }

    #[track_caller]
    fn operate(&self, command: &str) -> String {
        let arguments = Vec::from_iter(command.split(' '));
        let output = run_cli_with_token(&self.operator, self.cluster.api(0), &arguments);
        output.expect_code(0).stdout_text().trim().to_owned()
    }

    fn token_file(&self) -> PathBuf {
        self.cluster.temp_dir().join("follower.token")
    }

    fn create_follower_token(&self, name: &str) {
        fs::write(self.token_file(), self.operate(&format!("token new {name} --follow"))).unwrap();
    }

    /// Returns the follower's index and its Redis address.
    fn start_follower(&mut self, seeds: &[usize], flags: &[&str]) -> (usize, SocketAddr) {
        let token_flag = format!("--follow-token-file={}", self.token_file().display());
        let redis = add_follower(&mut self.cluster, seeds, &[&[token_flag.as_str()], flags].concat());
        let index = self.cluster.nodes.len() - 1;
        self.cluster.nodes[index].start_and_wait();
        (index, redis)
    }
}

fn fetch_with(node: Api, token: &str, target: &str) -> Result<(u16, String), String> {
    let response = node.send(Method::GET, target, &[("authorization", &format!("Bearer {token}"))], "")?;
    Ok((response.status, response.text()))
}

#[track_caller]
fn wait_for_session(node: Api, token: &str, status: u16, text: &str) {
    wait_until(format!("a read returns {status} with {text:?}"), WAIT_TIMEOUT, || {
        match fetch_with(node, token, "/v1/kv/sessions/1")? {
            (actual, body) if actual == status && body.contains(text) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[track_caller]
fn assert_needs_token(node: Api, targets: &[&str]) {
    for target in targets {
        let response = node.fetch(target).unwrap();
        assert_eq!(response.status, 401, "{target}");
        assert!(response.text().contains("--open-prefix"), "{target}: {}", response.text());
    }
}

const PROTECTED: &[&str] = &[
    "/v1/kv/sessions/1",
    "/v1/kv?prefix=",
    "/v1/kv?prefix=flags",
    "/v1/export",
    "/v1/watch?prefix=sessions/",
    "/v1/usage",
    "/v1/tree",
    "/v1/cluster",
    "/metrics",
];

#[test]
fn follower_requires_tokens_like_its_cluster_also_after_an_offline_restart() {
    let mut setup = Setup::start(1, &["--require-token"]);
    let client = setup.operate("token new app --read");
    setup.create_follower_token("f1");
    let (index, redis_address) = setup.start_follower(&[0], &[]);
    for _ in ["online", "offline"] {
        let follower = &setup.cluster.nodes[index];
        assert_needs_token(follower.api(), PROTECTED);
        wait_for_session(follower.api(), &client, 200, "ada");
        let mut redis = RedisClient::connect(redis_address);
        assert!(redis.call("GET sessions/1").starts_with("NOAUTH"));
        redis.call(&format!("AUTH {client}"));
        assert!(redis.call("GET sessions/1").contains("ada"));
        setup.cluster.nodes.iter_mut().filter(|node| node.is_started()).for_each(|node| node.kill9());
        setup.cluster.nodes[index].start_and_wait();
    }
}

#[test]
fn open_prefix_is_readable_without_a_token_and_nothing_else_is() {
    let mut setup = Setup::start(1, &["--require-token"]);
    setup.create_follower_token("f1");
    let (index, redis_address) = setup.start_follower(&[0], &["--open-prefix=flags/"]);
    let follower = setup.cluster.api(index);
    assert_eq!(follower.get_text("flags/dark").as_deref(), Some("on"));
    assert_eq!(follower.list_keys("flags/"), ["flags/dark"]);
    let mut watch = WatchClient::open(follower, "prefix=flags/", None);
    setup.operate("put flags/new on");
    watch.read_until("put flags/new");
    assert_needs_token(follower, PROTECTED);
    assert_eq!(follower.try_put("flags/dark", "off").unwrap().status, 401);
    assert_eq!(fetch_with(follower, "wrong", "/v1/kv/flags/dark").unwrap().0, 401);

    let mut redis = RedisClient::connect(redis_address);
    assert!(redis.call("GET flags/dark").contains("on"));
    for command in ["GET sessions/1", "MGET flags/dark sessions/1", "KEYS *", "SET flags/dark off"] {
        assert!(redis.call(command).starts_with("NOAUTH"), "{command}");
    }

    let exposed = "serve --follow=http://127.0.0.1:1 --open-prefix=flags/ --http=0.0.0.0:0 --print-config";
    assert_fails(run(mangrove().args(exposed.split(' ')), WAIT_TIMEOUT), 2, "open prefixes");
}

#[test]
fn open_connections_lose_their_access_when_the_cluster_turns_on_tokens() {
    let mut setup = Setup::start(1, &["--require-token"]);
    let client = setup.operate("token new app --read");
    setup.create_follower_token("f1");
    let member = &mut setup.cluster.nodes[0];
    member.stop();
    member.flags.retain(|flag| flag != "--require-token");
    member.start_and_wait();
    let (index, redis_address) = setup.start_follower(&[0], &[]);
    let follower = setup.cluster.api(index);
    let mut watch = WatchClient::open(follower, "prefix=sessions/", None);
    let [mut anonymous, mut signed_in] = [(); 2].map(|()| RedisClient::connect(redis_address));
    signed_in.call(&format!("AUTH {client}"));
    assert!(anonymous.call("GET sessions/1").contains("ada"));

    let member = &mut setup.cluster.nodes[0];
    member.stop();
    member.flags.push("--require-token".to_owned());
    member.start_and_wait();
    while watch.next_event().is_some() {}
    assert!(anonymous.call("GET sessions/1").starts_with("NOAUTH"));
    assert!(signed_in.call("GET sessions/1").contains("ada"));

    // No entry has arrived since the change, and the follower gets no chance to save at a clean stop.
    setup.cluster.nodes.iter_mut().filter(|node| node.is_started()).for_each(|node| node.kill9());
    setup.cluster.nodes[index].start_and_wait();
    assert_needs_token(follower, PROTECTED);
}

#[test]
fn revoked_follower_serves_nothing_until_it_has_a_valid_token() {
    let mut setup = Setup::start(1, &["--require-token"]);
    let client = setup.operate("token new app --read");
    setup.create_follower_token("f1");
    let (index, redis_address) = setup.start_follower(&[0], &["--open-prefix=flags/"]);
    let follower = setup.cluster.api(index);
    let mut watch = WatchClient::open(follower, "prefix=flags/", None);
    let mut redis = RedisClient::connect(redis_address);
    redis.expect(&[(&format!("AUTH {client}"), "OK"), ("GET sessions/1", "ada")]);

    setup.operate("token revoke f1");
    wait_for_session(follower, &client, 503, "--follow-token-file");
    while watch.next_event().is_some() {}
    redis.expect(&[("GET sessions/1", "LOADING*")]);
    assert_eq!(follower.get("flags/dark").status, 503);
    assert_eq!(fetch_with(follower, &client, "/v1/export").unwrap().0, 503);

    setup.cluster.nodes.iter_mut().for_each(|node| node.kill9());
    setup.cluster.nodes[index].start();
    wait_readiness(&setup.cluster.nodes[index], 503, "--follow-token-file");
    assert_eq!(fetch_with(follower, &client, "/v1/kv/sessions/1").unwrap().0, 503);

    setup.cluster.nodes[0].start_and_wait();
    setup.create_follower_token("f2");
    wait_for_session(follower, &client, 200, "ada");
    setup.cluster.nodes.iter_mut().for_each(|node| node.kill9());
    setup.cluster.nodes[index].start_and_wait();
}

#[test]
fn follower_keeps_serving_if_another_cluster_refuses_its_token() {
    let mut setup = Setup::start(1, &["--require-token"]);
    let client = setup.operate("token new app --read");
    setup.create_follower_token("f1");
    let (index, _) = setup.start_follower(&[0], &[]);
    let member = &mut setup.cluster.nodes[0];
    member.kill9();
    member.wipe();
    member.start_and_wait();
    setup.cluster.nodes[index].wait_log("Create a token with", 1);
    assert_eq!(
        fetch_with(setup.cluster.api(index), &client, "/v1/kv/sessions/1"),
        Ok((200, "ada".to_owned()))
    );
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn member_that_is_cut_off_neither_revokes_a_follower_nor_revives_one() {
    // The follower would refuse n3 if the watermark advanced without it.
    let mut setup = Setup::start(3, &["--require-token", "--catch-up-wait=0s", "--forget-deletes=off"]);
    let client = setup.operate("token new app --read");
    setup.create_follower_token("old");
    let (index, _) = setup.start_follower(&[0, 2], &[]);
    let follower = setup.cluster.api(index);
    wait_until("n3 has the follower's token", WAIT_TIMEOUT, || {
        let (_, tokens) = fetch_with(setup.cluster.api(2), &setup.operator, "/v1/tokens")?;
        if tokens.contains("old") && tokens.contains("app") { Ok(()) } else { Err(tokens) }
    });
    setup.cluster.nodes[2].stop();
    setup.operate("token revoke old");
    wait_for_session(follower, &client, 503, "--follow-token-file");
    // Leaves running either the majority, or only n3, which misses every change.
    let switch = |setup: &mut Setup, running: &[usize]| {
        let members = &mut setup.cluster.nodes[..3];
        members.iter_mut().filter(|node| node.is_started()).for_each(|node| node.stop());
        running.iter().for_each(|index| members[*index].start());
        running.iter().for_each(|index| members[*index].wait_ready());
    };

    let links = setup.cluster.nodes[index].log().matches("following upstream=").count();
    switch(&mut setup, &[2]);
    setup.cluster.nodes[index].wait_log("following upstream=", links + 1);
    assert_eq!(fetch_with(follower, &client, "/v1/kv/sessions/1").unwrap().0, 503);

    switch(&mut setup, &[0, 1]);
    wait_until("a majority issues a token", WAIT_TIMEOUT, || {
        let (status, text) = fetch_with(setup.cluster.api(0), &setup.operator, "/v1/kv/absent?r=quorum")?;
        if status == 404 { Ok(()) } else { Err(text) }
    });
    setup.create_follower_token("new");
    wait_for_session(follower, &client, 200, "ada");
    let refusal = format!("{} rejected", setup.cluster.nodes[2].url());
    let refusals = setup.cluster.nodes[index].log().matches(&refusal).count();
    switch(&mut setup, &[2]);
    setup.cluster.nodes[index].wait_log(&refusal, refusals + 1);
    assert_eq!(fetch_with(follower, &client, "/v1/kv/sessions/1"), Ok((200, "ada".to_owned())));
}

#[test]
fn revocation_survives_a_restart_although_the_metadata_cannot_be_saved() {
    let mut setup = Setup::start(1, &["--require-token"]);
    let client = setup.operate("token new app --read");
    setup.create_follower_token("f1");
    let (index, _) = setup.start_follower(&[0], &[]);
    // A save fails if it cannot replace its temporary file, as it does on a full disk.
    let obstacle = setup.cluster.nodes[index].data_dir.join("follower.new");
    wait_until("no save is in progress", WAIT_TIMEOUT, || {
        fs::create_dir(&obstacle).map_err(|error| error.to_string())
    });
    setup.operate("token revoke f1");
    wait_for_session(setup.cluster.api(index), &client, 503, "--follow-token-file");
    setup.cluster.nodes.iter_mut().for_each(|node| node.kill9());
    fs::remove_dir(obstacle).unwrap();
    setup.cluster.nodes[index].start();
    wait_readiness(&setup.cluster.nodes[index], 503, "--follow-token-file");
}

#[test]
fn child_of_a_revoked_relay_moves_to_the_member_and_learns_of_revocations() {
    let mut setup = Setup::start(1, &["--require-token"]);
    let client = setup.operate("token new app --read");
    let relay_file = setup.cluster.temp_dir().join("relay.token");
    fs::write(&relay_file, setup.operate("token new relay --relay")).unwrap();
    let relay =
        setup.cluster.add_relay("r1", &[0], &[&format!("--follow-token-file={}", relay_file.display())]);
    setup.create_follower_token("f1");
    setup.cluster.nodes[relay].start_and_wait();
    // A follower forgets the way past its relay if their link ends within its first heartbeat.
    let (index, _) = setup.start_follower(&[relay], &["--follow-heartbeat=100ms"]);
    std::thread::sleep(std::time::Duration::from_millis(100));
    setup.operate("token revoke relay");
    wait_readiness(&setup.cluster.nodes[relay], 503, "--follow-token-file");
    setup.operate("token revoke app");
    wait_for_session(setup.cluster.api(index), &client, 401, "revoked");
}

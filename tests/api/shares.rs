//! Tests that one access token cannot take all watches, streams, exports, connections or memory from the others.

use std::collections::VecDeque;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};

use hyper::Method;
use socket2::{Domain, Socket, Type};

use crate::redis::{add_follower, add_redis_ports};
use crate::support::{
    Api, Cluster, RedisClient, Response, WAIT_TIMEOUT, operator_token, random_bytes, run_cli_with_token,
    start_with_access_tokens, wait_until,
};

/// One member that requires tokens.
struct Setup {
    cluster: Cluster,
    api: Api,
    redis: SocketAddr,
    operator: String,
}

impl Setup {
    fn start(flags: &[&str]) -> Self {
        let (mut cluster, secret_file) = start_with_access_tokens(1);
        cluster.nodes[0].stop();
        cluster.nodes[0].flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let redis = add_redis_ports(&mut cluster)[0];
        cluster.nodes[0].start_and_wait();
        Self { api: cluster.api(0), redis, operator: operator_token(&secret_file), cluster }
    }

    fn operate(&self, arguments: &[&str]) -> String {
        run_cli_with_token(&self.operator, self.api, arguments).expect_code(0).stdout_text().trim().to_owned()
    }

    fn new_token(&self, name: &str) -> String {
        self.operate(&["token", "new", name, "--read"])
    }

    fn new_writer(&self, name: &str) -> String {
        self.operate(&["token", "new", name, "--write"])
    }

    fn start_follower(&mut self, flag: &str) -> Api {
        let file = self.cluster.temp_dir().join("edge.token");
        fs::write(&file, self.operate(&["token", "new", "edge", "--follow"])).unwrap();
        let token_flag = format!("--follow-token-file={}", file.display());
        add_follower(&mut self.cluster, &[0], &["--require-token", flag, &token_flag]);
        self.cluster.nodes[1].start_and_wait();
        self.cluster.api(1)
    }

    #[track_caller]
    fn assert_admin_sets_and_watches_kill_switch(&self) {
        let watch = open(self.api, &self.operator, "/v1/watch?prefix=kill").unwrap();
        self.operate(&["put", "kill", "on"]);
        assert!(watch.lines().any(|line| line.unwrap() == "event: put"));
    }
}

/// Starts a GET on a connection of its own. Returns the unread body, or the whole response if it is an error.
fn open(api: Api, access_token: &str, target: &str) -> Result<BufReader<TcpStream>, String> {
    let mut stream = TcpStream::connect(api.address).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let request =
        format!("GET {target} HTTP/1.0\r\nHost: localhost\r\nAuthorization: Bearer {access_token}\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut reader = BufReader::new(stream);
    let mut response = String::new();
    reader.read_line(&mut response).unwrap();
    if response.contains(" 200 ") {
        return Ok(reader);
    }
    reader.read_to_string(&mut response).unwrap();
    Err(response)
}

/// Opens streams until the node refuses one with 503, and returns them with the refusal.
fn exhaust(api: Api, access_token: &str, target: &str) -> (Vec<BufReader<TcpStream>>, String) {
    let mut streams = Vec::new();
    loop {
        match open(api, access_token, target) {
            Ok(stream) => streams.push(stream),
            Err(refusal) if refusal.contains(" 503 ") => return (streams, refusal),
            Err(error) => panic!("{error}"),
        }
        assert!(streams.len() < 100, "{target} has no limit");
    }
}

fn get(api: Api, access_token: &str, target: &str) -> Response {
    api.send(Method::GET, target, &[("authorization", &format!("Bearer {access_token}"))], "").unwrap()
}

fn sign_in(address: SocketAddr, access_token: &str) -> (RedisClient, String) {
    let mut client = RedisClient::connect(address);
    let reply = client.call(&format!("AUTH {access_token}"));
    (client, reply)
}

#[test]
fn greedy_token_leaves_watches_for_the_others_and_is_named() {
    let setup = Setup::start(&["--watches-max", "16"]);
    let api = setup.api;
    let [greedy, other] = ["greedy", "other"].map(|name| setup.new_token(name));
    let (watches, refusal) = exhaust(api, &greedy, "/v1/watch");
    let reason = "access token 'greedy' has reached its share of this node's watches, which is 14 of 16";
    assert!(watches.len() == 14 && refusal.contains(reason), "{}: {refusal}", watches.len());
    assert!(get(api, &greedy, "/v1/kv/k?wait=1m").text().contains(reason));
    assert!(sign_in(setup.redis, &greedy).0.call("SUBSCRIBE __keyspace@0__:k").contains(reason));
    let _other_watch = open(api, &other, "/v1/watch").unwrap();
    setup.assert_admin_sets_and_watches_kill_switch();

    wait_until("the status names the token", WAIT_TIMEOUT, || match setup.operate(&["status"]) {
        status if status.contains(reason) => Ok(()),
        status => Err(status),
    });
    for redacted in [get(api, &other, "/v1/cluster").text(), api.fetch("/readyz").unwrap().text()] {
        assert!(redacted.contains("share-reached") && !redacted.contains("greedy"), "{redacted}");
    }
    let metrics = get(api, &setup.operator, "/metrics").text();
    assert!(metrics.contains("mangrove_share_refusals_total{token=\"greedy\",resource=\"watches\"} 3\n"));
    assert!(metrics.contains("mangrove_warning{type=\"share-reached\"} 1\n"));
    assert_eq!(setup.cluster.nodes[0].wait_log(reason, 1).matches(reason).count(), 1);

    drop(watches);
    wait_until("closed watches free the share", WAIT_TIMEOUT, || open(api, &greedy, "/v1/watch"));
}

#[test]
fn greedy_token_leaves_streams_for_the_others() {
    let setup = Setup::start(&[]);
    let api = setup.api;
    let greedy = setup.new_token("greedy");
    let (streams, _) = exhaust(api, &greedy, "/dashboard/live");
    assert_eq!(streams.len(), 64, "a cluster's only token has all streams");
    let _admin_stream = open(api, &setup.operator, "/dashboard/live").unwrap();
    setup.operate(&["list"]);

    let other = setup.new_token("other");
    let refusal = open(api, &greedy, "/dashboard/live").unwrap_err();
    assert!(
        refusal.contains("'greedy' has reached its share of this node's streams, which is 56 of 64"),
        "{refusal}"
    );
    drop(streams);
    let _streams = Vec::from_iter(
        (0..56)
            .map(|_| wait_until("a stream is free", WAIT_TIMEOUT, || open(api, &greedy, "/dashboard/live"))),
    );
    wait_until("another token gets a stream", WAIT_TIMEOUT, || open(api, &other, "/dashboard/live"));
}

#[test]
fn only_token_keeps_all_watches_and_an_admin_can_still_watch() {
    let setup = Setup::start(&["--watches-max", "16"]);
    let (watches, refusal) = exhaust(setup.api, &setup.operator, "/v1/watch");
    assert!(
        watches.len() == 16 && refusal.contains("its limit of 16 watches"),
        "{}: {refusal}",
        watches.len()
    );
    drop(watches);
    wait_until("the watches are closed", WAIT_TIMEOUT, || {
        let metrics = get(setup.api, &setup.operator, "/metrics").text();
        if metrics.contains("\nmangrove_watches 0\n") { Ok(()) } else { Err(metrics) }
    });
    let (watches, refusal) = exhaust(setup.api, &setup.new_token("only"), "/v1/watch");
    assert!(
        watches.len() == 16 && refusal.contains("its limit of 16 watches"),
        "{}: {refusal}",
        watches.len()
    );
    setup.assert_admin_sets_and_watches_kill_switch();
    assert!(!get(setup.api, &setup.operator, "/v1/cluster").text().contains("share-reached"));
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn greedy_token_leaves_an_export_for_another_token_and_for_an_admin() {
    let setup = Setup::start(&[]);
    let api = setup.api;
    // An export must not fit into the buffers, or it would finish although nobody reads it.
    let headers = [("authorization", &*format!("Bearer {}", setup.operator))];
    let value = random_bytes(1, 1_000_000);
    for number in 0..32 {
        assert!(
            api.send(Method::PUT, &format!("/v1/kv/{number}"), &headers, value.clone()).unwrap().is_success()
        );
    }
    let greedy = setup.new_token("greedy");
    let (exports, _) = exhaust(api, &greedy, "/v1/export");
    assert_eq!(exports.len(), 3, "the only token has no share");
    drop(exports);
    let other = setup.new_token("other");
    let (_exports, refusal) = wait_until("the first exports have ended", WAIT_TIMEOUT, || {
        let (exports, refusal) = exhaust(api, &greedy, "/v1/export");
        if exports.len() == 2 { Ok((exports, refusal)) } else { Err(refusal) }
    });
    assert!(
        refusal.contains("'greedy' has reached its share of this node's exports, which is 2 of 3"),
        "{refusal}"
    );
    let _others = [&other, &setup.operator]
        .map(|token| wait_until("another token exports", WAIT_TIMEOUT, || open(api, token, "/v1/export")));
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn greedy_token_leaves_connections_on_both_ports_at_either_limit() {
    for (total, each, limit) in [("32", "99", "connections"), ("99", "32", "connections from one address")] {
        let setup =
            Setup::start(&["--connections-max", total, "--connections-each-max", each, "--watches-max=99"]);
        let [greedy, other] = ["greedy", "other"].map(|name| setup.new_token(name));
        let (mut subscriber, _) = sign_in(setup.redis, &greedy);
        subscriber.expect(&[("SUBSCRIBE __keyspace@0__:k", "[subscribe*")]);
        let (watches, refusal) = exhaust(setup.api, &greedy, "/v1/watch");
        let reason = format!("'greedy' has reached its share of this node's {limit}, which is ");
        assert!(
            (26..=27).contains(&watches.len()) && refusal.contains(&reason),
            "{}: {refusal}",
            watches.len()
        );
        let (mut refused, reply) = sign_in(setup.redis, &greedy);
        assert!(reply.starts_with("UNAVAILABLE") && reply.contains(&reason), "{reply}");
        assert_eq!(refused.read_text(), "closed");
        drop(refused);
        assert_eq!(get(setup.api, &greedy, "/v1/kv/k").header("connection"), Some("close"));
        assert_eq!(sign_in(setup.redis, &other).1, "OK");
        setup.assert_admin_sets_and_watches_kill_switch();
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn only_token_keeps_all_connections_and_one_of_several_replaces_its_idle_ones() {
    let setup = Setup::start(&["--connections-max=16", "--connections-each-max=99"]);
    let leaky = setup.new_token("leaky");
    let all = Vec::from_iter((0..16).map(|_| sign_in(setup.redis, &leaky)));
    assert!(all.iter().all(|(_, reply)| reply == "OK"));
    drop(all);

    let (mut bystander, _) = sign_in(setup.redis, &setup.new_token("other"));
    let mut leaked = Vec::new();
    while leaked.len() < 17 {
        leaked.push(wait_until("the token gets a connection", WAIT_TIMEOUT, || {
            match sign_in(setup.redis, &leaky) {
                (client, reply) if reply == "OK" => Ok(client),
                (_, reply) => Err(reply),
            }
        }));
    }
    assert_eq!(leaked[0].read_text(), "closed");
    bystander.expect(&[("PING", "PONG")]);
}

/// Sends the head of a PUT from an address of `source`'s own, and the first bytes of its body.
fn start_upload(api: Api, source: u8, access_token: &str, length: usize, sent: usize) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&SocketAddr::from(([127, 0, 0, source], 0)).into()).unwrap();
    socket.connect(&api.address.into()).unwrap();
    let mut stream = TcpStream::from(socket);
    let head = format!(
        "PUT /v1/kv/upload?w=quorum HTTP/1.0\r\nHost: localhost\r\nAuthorization: Bearer {access_token}\r\n\
         Content-Length: {length}\r\n\r\n"
    );
    stream.write_all(&[head.as_bytes(), &vec![b'x'; sent]].concat()).unwrap();
    stream
}

fn put(api: Api, access_token: &str, value: Vec<u8>) -> Response {
    api.send(Method::PUT, "/v1/kv/k", &[("authorization", &format!("Bearer {access_token}"))], value).unwrap()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn greedy_token_on_several_machines_leaves_memory_for_the_others() {
    let setup = Setup::start(&["--body-memory-max=72MiB"]);
    let [greedy, other] = ["greedy", "other"].map(|name| setup.new_writer(name));
    // An upload reserves its whole length once a sixteenth has arrived.
    let upload = |number: usize| start_upload(setup.api, 2 + number as u8 % 4, &greedy, 1 << 20, 1 << 16);
    let mut uploads = Vec::from_iter((0..80).map(upload));
    let reason = "'greedy' has reached its share of this node's request memory, which is 64512 of 73728 KiB";
    setup.cluster.nodes[0].wait_log(reason, 1);
    // Uploads that were refused half way have left some room.
    wait_until("the Redis port refuses the token too", WAIT_TIMEOUT, || {
        uploads.push(upload(uploads.len()));
        let reply = sign_in(setup.redis, &greedy).0.call(&format!("SET k {}", "x".repeat(1 << 20)));
        if reply.starts_with("UNAVAILABLE") && reply.contains(reason) { Ok(()) } else { Err(reply) }
    });
    assert!(put(setup.api, &other, vec![0; 1 << 20]).is_success());
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn token_keeps_its_share_of_memory_under_steady_load() {
    let setup = Setup::start(&["--body-memory-max=72MiB"]);
    let token = setup.new_writer("steady");
    let mut uploads = VecDeque::new();
    for _ in 0..120 {
        uploads.push_back(start_upload(setup.api, 1, &token, 1 << 20, (1 << 20) - 1));
        if uploads.len() > 45 {
            let mut upload = uploads.pop_front().unwrap();
            upload.write_all(b"x").unwrap();
            let status_line = BufReader::new(upload).lines().next().unwrap().unwrap();
            assert!(status_line.starts_with("HTTP/1.0 20"), "{status_line}");
        }
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn greedy_token_leaves_forwarded_requests_for_the_others() {
    let mut setup = Setup::start(&["--followers-max=1"]);
    let [greedy, other] = ["greedy", "other"].map(|name| setup.new_writer(name));
    let follower = setup.start_follower("--requests-max=16");
    setup.cluster.nodes[0].pause();
    let _uploads = Vec::from_iter((0..8).map(|_| start_upload(follower, 1, &greedy, 1, 1)));
    let reason = "'greedy' has reached its share of this node's forwarded requests, which is 7 of 8";
    setup.cluster.nodes[1].wait_log(reason, 1);
    // The request ends when the follower gives up on the paused member.
    let response = put(follower, &other, Vec::new()).text();
    assert!(!response.contains("its share") && !response.contains("Too many requests"), "{response}");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn uploads_that_were_stalled_count_towards_the_share_of_requests() {
    let (mut cluster, secret_file) = start_with_access_tokens(2);
    cluster.nodes[0].stop();
    cluster.nodes[0].flags.push("--requests-max=16".to_owned());
    let redis = add_redis_ports(&mut cluster)[0];
    cluster.nodes[0].start_and_wait();
    let setup = Setup { api: cluster.api(0), redis, operator: operator_token(&secret_file), cluster };
    let [greedy, _other] = ["greedy", "other"].map(|name| setup.new_writer(name));
    let mut uploads = Vec::new();
    for _ in 0..16 {
        uploads.push(start_upload(setup.api, 1, &greedy, 1, 0));
        wait_until("the upload has released its permit", WAIT_TIMEOUT, || {
            let metrics = get(setup.api, &setup.operator, "/metrics").text();
            if metrics.contains("\nmangrove_http_requests_under_way 1\n") { Ok(()) } else { Err(metrics) }
        });
    }
    // The writes now wait for the other member.
    setup.cluster.nodes[1].pause();
    uploads.iter_mut().for_each(|upload| upload.write_all(b"x").unwrap());
    setup.cluster.nodes[0]
        .wait_log("'greedy' has reached its share of this node's requests, which is 14 of 16", 1);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn waiting_writes_of_a_greedy_token_leave_the_write_queue_to_the_others() {
    let (mut cluster, secret_file) = start_with_access_tokens(3);
    cluster.nodes[0].stop();
    cluster.nodes[0].flags.push("--requests-max=64".to_owned());
    let redis = add_redis_ports(&mut cluster)[0];
    cluster.nodes[0].start_and_wait();
    let setup = Setup { api: cluster.api(0), redis, operator: operator_token(&secret_file), cluster };
    let [greedy, other] = ["greedy", "other"].map(|name| setup.new_writer(name));
    setup.cluster.nodes[2].pause();
    let _waiting = Vec::from_iter((0..60).map(|number| {
        let mut stream = TcpStream::connect(setup.api.address).unwrap();
        let request = format!(
            "PUT /v1/kv/greedy/{number}?w=all&timeout=20s HTTP/1.0\r\nHost: localhost\r\n\
             Authorization: Bearer {greedy}\r\nContent-Length: 0\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).unwrap();
        stream
    }));
    setup.cluster.nodes[0]
        .wait_log("'greedy' has reached its share of this node's requests, which is 56 of 64", 1);
    for _ in 0..10 {
        let response = put(setup.api, &other, Vec::new());
        assert!(
            response.is_success() && response.header("mangrove-degraded").is_none(),
            "{}",
            response.text()
        );
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn follower_enforces_shares_too() {
    let mut setup = Setup::start(&["--followers-max=1"]);
    let [greedy, other] = ["greedy", "other"].map(|name| setup.new_token(name));
    let follower = setup.start_follower("--watches-max=8");
    let (_watches, refusal) = exhaust(follower, &greedy, "/v1/watch");
    assert!(
        refusal.contains("'greedy' has reached its share of this node's watches, which is 7 of 8"),
        "{refusal}"
    );
    open(follower, &other, "/v1/watch").unwrap();
    assert!(follower.fetch("/readyz").unwrap().text().contains("share-reached"));
}

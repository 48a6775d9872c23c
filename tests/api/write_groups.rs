//! Tests that the writes which a node stores or replicates together keep their own results.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::PathBuf;
use std::sync::Barrier;
use std::thread;

use hyper::Method;
use serde_json::{Value, json};

use crate::redis::{add_redis_ports, wait_for_reply};
use crate::support::{Cluster, RedisClient, Response, WAIT_TIMEOUT, build_fault_shim, wait_until};

/// Starts all nodes, and returns a path. The syncs of the first node hang while that file exists.
pub(crate) fn start_with_hanging_disk(cluster: &mut Cluster) -> PathBuf {
    let hang_file = cluster.temp_dir().join("hang");
    let mut command = cluster.nodes[0].command();
    command.env("LD_PRELOAD", build_fault_shim(cluster.temp_dir())).env("HANG", &hang_file);
    cluster.nodes[0].start_with(command);
    cluster.start_all();
    hang_file
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn writes_of_one_flush_share_a_frame_and_keep_their_own_terms() {
    const PLAIN_WRITES: usize = 40;
    let mut cluster = Cluster::new(3, &["--anti-entropy", "off"]);
    let hang_file = start_with_hanging_disk(&mut cluster);
    let api = cluster.api(0);
    api.put("first?w=all", "v");
    cluster.nodes[2].pause();
    let frames_before = api.metric("mangrove_peer_sent_frames_total");

    // All writes wait for the same flush. They skip their reads, which could wait for it too.
    std::fs::write(&hang_file, "").unwrap();
    let mut targets: Vec<String> =
        (0..PLAIN_WRITES).map(|number| format!("k{number}?w=quorum&r=1")).collect();
    targets.extend(["all?w=all&r=1&timeout=3s", "local?w=1"].map(String::from));
    let responses: Vec<Response> = thread::scope(|scope| {
        let writers = Vec::from_iter(targets.iter().map(|target| {
            scope.spawn(move || api.send(Method::PUT, &format!("/v1/kv/{target}"), &[], "v").unwrap())
        }));
        wait_until("all writes are applied", WAIT_TIMEOUT, || match api.list_keys("").len() {
            count if count == 1 + targets.len() => Ok(()),
            count => Err(count.to_string()),
        });
        std::fs::remove_file(&hang_file).unwrap();
        writers.into_iter().map(|writer| writer.join().unwrap()).collect()
    });
    let statuses: Vec<u16> = responses.iter().map(|response| response.status).collect();
    assert_eq!(statuses, [&[201; PLAIN_WRITES][..], &[503, 201]].concat());
    assert_eq!(cluster.api(1).list_keys("k").len(), PLAIN_WRITES);
    // A request for each write would take twice as many frames as there are writes.
    let frames = api.metric("mangrove_peer_sent_frames_total") - frames_before;
    assert!(frames < 1.5 * PLAIN_WRITES as f64, "{frames}");
    cluster.nodes[2].resume();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn prefix_delete_spreads_although_its_client_has_disconnected() {
    let mut cluster = Cluster::new(2, &["--anti-entropy", "off", "--undo-bytes-max", "0"]);
    let hang_file = start_with_hanging_disk(&mut cluster);
    let api = cluster.api(0);
    api.put("p/k?w=all", "v");
    std::fs::write(&hang_file, "").unwrap();
    let mut client = TcpStream::connect(api.address).unwrap();
    client.write_all(b"DELETE /v1/kv?prefix=p/ HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    wait_until("the key is deleted", WAIT_TIMEOUT, || api.get_text("p/k").map_or(Ok(()), Err));
    // The node closes its side once it has cancelled the request.
    client.shutdown(Shutdown::Write).unwrap();
    let _ = client.read_to_end(&mut Vec::new());
    std::fs::remove_file(&hang_file).unwrap();
    cluster.wait_everywhere("p/k", None);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn hung_disk_ends_all_queued_writes_and_stops_neither_heartbeats_nor_health_checks() {
    const CLIENTS: usize = 32;
    let mut cluster = Cluster::new(3, &[]);
    let redis = add_redis_ports(&mut cluster)[0];
    let hang_file = start_with_hanging_disk(&mut cluster);
    let api = cluster.api(0);
    let mut pipeline = RedisClient::connect(redis);
    wait_for_reply(&mut pipeline, "SET before v", "OK");

    std::fs::write(&hang_file, "").unwrap();
    // The read splits the pipeline into two writes, of which the second is awaited only after the disk has been found to hang.
    pipeline.send_bytes("SET a 1\r\nGET before\r\nSET b 2\r\n");
    thread::scope(|scope| {
        let writers = Vec::from_iter(
            (0..CLIENTS)
                .map(|number| scope.spawn(move || api.try_put(&format!("k{number}?timeout=20s"), "v"))),
        );
        for writer in writers {
            assert_eq!(writer.join().unwrap().unwrap().status, 503);
        }
    });
    let replies = [(); 3].map(|()| pipeline.read_text());
    assert!(replies[0].contains("hangs") && replies[2].contains("hangs"), "{replies:?}");
    assert_eq!(api.fetch("/healthz").unwrap().status, 200);
    cluster.nodes[1].wait_view("all peers are alive", |view| view.all_peers_are("alive"));
    cluster.api(1).put("elsewhere", "v");

    std::fs::remove_file(&hang_file).unwrap();
    cluster.nodes[0].wait_ready();
    api.put("after?w=all", "v");
    cluster.wait_equal_roots();
}

#[test]
fn clients_that_race_on_one_key_lose_no_increment_and_leave_no_siblings() {
    const CLIENTS: usize = 16;
    const ROUNDS: usize = 10;
    let cluster = Cluster::start(3, &[]);
    let api = cluster.api(0);
    let increment = || api.send(Method::PATCH, "/v1/kv/counter?incr=1", &[], "").unwrap();
    thread::scope(|scope| {
        for client in 0..CLIENTS {
            scope.spawn(move || {
                for _ in 0..ROUNDS {
                    assert_eq!(api.put("shared", client.to_string()).header("mangrove-siblings"), Some("1"));
                    let response = increment();
                    assert!(response.is_success(), "{}", response.text());
                }
            });
        }
    });
    cluster.wait_everywhere("counter", Some(&(CLIENTS * ROUNDS).to_string()));
    cluster.wait_equal_roots();
}

#[test]
fn quorum_writes_succeed_while_either_replica_is_frozen() {
    const CLIENTS: usize = 4;
    let cluster = Cluster::start(3, &[]);
    let api = cluster.api(0);
    for frozen in [1, 2] {
        let barrier = Barrier::new(CLIENTS + 1);
        thread::scope(|scope| {
            for client in 0..CLIENTS {
                let barrier = &barrier;
                scope.spawn(move || {
                    for number in 0..20 {
                        if number == 10 {
                            barrier.wait();
                        }
                        api.put(&format!("{frozen}/{client}/{number}?w=quorum"), "v");
                    }
                });
            }
            barrier.wait();
            cluster.nodes[frozen].pause();
        });
        cluster.nodes[frozen].resume();
    }
    cluster.wait_equal_roots();
}

#[test]
fn failed_operations_of_a_batch_leave_their_neighbours_alone() {
    let cluster = Cluster::start(2, &[]);
    let api = cluster.api(0);
    for w in ["1", "all"] {
        let key = |name: &str| format!("{w}/{name}");
        let operations = [
            (json!({"op": "put", "key": key("a"), "text": "1"}), 201),
            (json!({"op": "put", "key": key("b"), "text": "1", "if_match": "*"}), 412),
            (json!({"op": "put", "key": key("c"), "text": "1", "context": "invalid"}), 400),
            (json!({"op": "put", "key": key("b"), "text": "2", "if_none_match": "*"}), 201),
            (json!({"op": "put", "key": key("a"), "text": "2", "if_none_match": "*"}), 412),
            (json!({"op": "delete", "key": key("a")}), 204),
            (json!({"op": "get", "key": key("a")}), 404),
            (json!({"op": "put", "key": key("a"), "text": "3", "if_none_match": "*"}), 201),
        ];
        let body = json!({"operations": Value::from_iter(operations.iter().map(|(operation, _)| operation.clone()))});
        let headers = [("content-type", "application/json")];
        let response =
            api.send(Method::POST, &format!("/v1/batch?w={w}"), &headers, body.to_string()).unwrap().json();
        let statuses = response["results"].as_array().unwrap().iter().map(|result| result["status"].clone());
        assert_eq!(Value::from_iter(statuses), json!(operations.map(|(_, status)| status)), "{response}");
        for (name, value) in [("a", Some("3")), ("b", Some("2")), ("c", None)] {
            cluster.wait_everywhere(&key(name), value);
        }
    }
}

//! Counts the bytes that a small change to a large entry causes on each link between real processes.

use std::process::Command;
use std::thread;

use hyper::Method;

use crate::support::{Api, Cluster, Node, RedisClient, WAIT_TIMEOUT, wait_until};

/// Without sessions, only pushed changes arrive. With one slot, the second follower must use the relay.
const MEMBER_FLAGS: &[&str] = &["--anti-entropy", "off", "--followers-max", "1", "--allow-drills"];
pub const RELAY: usize = 3;
const CHANGES: usize = 8;

/// Starts three members, a relay below the second, and a leaf below the relay.
/// All have a hash of 1,000 fields and a value of 50 kB.
pub fn start(command: impl Fn(&Node) -> Command) -> Cluster {
    start_nodes(Cluster::new(3, MEMBER_FLAGS), command)
}

fn start_nodes(mut cluster: Cluster, command: impl Fn(&Node) -> Command) -> Cluster {
    let redis = cluster.ports.next_address();
    cluster.nodes[0].flags.push(format!("--redis={redis}"));
    cluster.nodes[0].seeds.clear();
    cluster.add_relay("relay", &[1], &[]);
    cluster.add_follower("leaf", &[1], &[]);
    for node in &mut cluster.nodes {
        node.start_with(command(node));
        node.wait_ready();
    }
    for member in &cluster.nodes[..RELAY] {
        member.wait_view("all others alive", |view| view.members.len() == 3 && view.all_peers_are("alive"));
    }
    let fields: Vec<String> = (0..1_000).map(|field| format!("f{field} {field:0100}")).collect();
    wait_until("the hash is written", WAIT_TIMEOUT, || {
        let reply = RedisClient::connect(redis).call(&format!("HSET hash {}", fields.join(" ")));
        if reply.contains("1000") { Ok(()) } else { Err(reply) }
    });
    cluster.api(0).put("session", vec![7; 50_000]);
    cluster.wait_equal_roots();
    cluster
}

pub fn change(node: Api, method: &Method, target: &str) {
    let body = vec![b'v'; if method == Method::PUT { 100 } else { 0 }];
    let response = node.send(method.clone(), &format!("/v1/kv/{target}"), &[], body).unwrap();
    assert!(response.is_success(), "{target}: {}", response.text());
}

/// Returns the bytes that each node receives from other nodes because of `action`.
pub fn received_bytes(cluster: &Cluster, action: impl FnOnce()) -> [usize; 5] {
    let total = |index: usize| {
        let source = if index < RELAY { "peer" } else { "upstream" };
        cluster.api(index).metric(&format!("mangrove_{source}_received_bytes_total")) as usize
    };
    let before: [usize; 5] = std::array::from_fn(total);
    action();
    cluster.wait_equal_roots();
    std::array::from_fn(|index| total(index) - before[index])
}

#[test]
fn change_costs_its_size_and_at_most_a_kilobyte_on_each_link() {
    let cluster = start(Node::command);
    let kinds = [
        (Method::PUT, "hash?field=f#"),
        (Method::PATCH, "hash?ttl=#h"),
        (Method::DELETE, "hash?field=f#"),
        (Method::PATCH, "session?ttl=#h"),
    ];
    for (w, (method, target)) in
        ["1", "quorum"].into_iter().flat_map(|w| kinds.iter().map(move |kind| (w, kind)))
    {
        let member = cluster.api(0);
        let write = |number: usize| {
            change(member, method, &format!("{}&w={w}", target.replace('#', &number.to_string())))
        };
        let one_by_one = received_bytes(&cluster, || {
            for number in 1..=CHANGES {
                write(number);
                cluster.wait_equal_roots();
            }
        });
        let at_once = received_bytes(&cluster, || {
            thread::scope(|scope| {
                (1..=CHANGES).for_each(|number| drop(scope.spawn(move || write(100 + number))))
            });
        });
        let each = [one_by_one, at_once].map(|bytes| bytes.map(|bytes| bytes / CHANGES));
        println!("{method} {target} at w={w}: {:?} one by one, {:?} at once", each[0], each[1]);
        assert!(each.as_flattened().iter().all(|bytes| *bytes < 1_000));
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn member_that_missed_a_change_fetches_the_entry_without_a_session() {
    let cluster = start_nodes(Cluster::new_for_faults(3, MEMBER_FLAGS), Node::command);
    for w in ["1", "all"] {
        cluster.api(2).isolate("5m");
        cluster.nodes[0]
            .wait_view("n3 down", |view| view.member("n3").is_some_and(|member| member.liveness == "down"));
        cluster.api(0).put("session", w.repeat(50_000));
        cluster.api(2).isolate("1s");
        cluster.nodes[0].wait_view("n3 alive", |view| view.all_peers_are("alive"));
        change(cluster.api(0), &Method::PUT, "connected?w=all");
        let bytes = received_bytes(&cluster, || {
            change(cluster.api(0), &Method::PATCH, &format!("session?ttl=1h&w={w}"))
        });
        assert!(bytes[1] < 50_000 && bytes[2] > 50_000, "{bytes:?}");
    }
}

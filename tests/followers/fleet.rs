//! Runs 50 followers behind relays through the failures of a member, a relay and a leaf.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::{wait_deletes_forgotten, wait_followers_view};
use crate::support::{Api, Cluster, Node, WAIT_TIMEOUT, wait_until};

const MEMBERS: usize = 3;
const RELAYS: usize = 6;
const FOLLOWERS: usize = 50;
const KEYS: u64 = 8;

/// The newest state of a key that a reader has seen at one follower.
#[derive(Debug, Default, Clone, Copy)]
struct Observation {
    version: u64,
    is_deleted: bool,
}

/// One writer, whose values are increasing versions, and one reader that checks them at every follower.
struct Clients {
    stop: Arc<AtomicBool>,
    version: Arc<AtomicU64>,
    /// The number of times that the reader has visited all followers.
    passes: Arc<AtomicU64>,
    threads: Vec<JoinHandle<()>>,
}

impl Clients {
    fn start(member: Api, followers: Vec<Api>) -> Self {
        let mut clients = Self {
            stop: Arc::default(),
            version: Arc::default(),
            passes: Arc::default(),
            threads: Vec::new(),
        };
        let (stop, last_version) = (Arc::clone(&clients.stop), Arc::clone(&clients.version));
        clients.threads.push(thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                let version = last_version.fetch_add(1, Ordering::Relaxed) + 1;
                let key = format!("live/{}", version % KEYS);
                if version % 5 == 0 {
                    member.delete(&key)
                } else {
                    member.put(&key, version.to_string())
                };
                thread::sleep(Duration::from_millis(50));
            }
        }));
        let (stop, passes) = (Arc::clone(&clients.stop), Arc::clone(&clients.passes));
        clients.threads.push(thread::spawn(move || {
            let mut observations = HashMap::new();
            while !stop.load(Ordering::Relaxed) {
                for (follower, key) in
                    followers.iter().flat_map(|follower| (0..KEYS).map(move |key| (*follower, key)))
                {
                    check_read(follower, key, observations.entry((follower.address, key)).or_default());
                }
                passes.fetch_add(1, Ordering::Relaxed);
            }
            assert!(
                followers
                    .iter()
                    .all(|follower| (0..KEYS).any(|key| observations[&(follower.address, key)].version > 0))
            );
        }));
        clients
    }

    /// Waits until every key has been written again, and has been read again at every follower.
    fn wait_for_progress(&self) {
        for (counter, increase) in [(&self.version, 3 * KEYS), (&self.passes, 2)] {
            let target = counter.load(Ordering::Relaxed) + increase;
            wait_until("the clients make progress", WAIT_TIMEOUT, || {
                assert!(!self.threads.iter().any(JoinHandle::is_finished), "a client has failed");
                let count = counter.load(Ordering::Relaxed);
                if count >= target { Ok(()) } else { Err(format!("{count} of {target}")) }
            });
        }
    }

    fn finish(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| thread.join().unwrap());
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Reads a key and asserts that the result is not older than `seen`. A follower that is down is skipped.
fn check_read(follower: Api, key: u64, seen: &mut Observation) {
    let Ok(response) = follower.fetch(&format!("/v1/kv/live/{key}")) else { return };
    match response.status {
        200 => {
            let version: u64 = response.text().parse().unwrap();
            let is_in_order = version > seen.version || (version == seen.version && !seen.is_deleted);
            assert!(
                is_in_order,
                "{} returned version {version} of key {key} after {seen:?}",
                follower.address
            );
            *seen = Observation { version, is_deleted: false };
        }
        404 => seen.is_deleted = true,
        status => assert_eq!(status, 503, "{}", response.text()),
    }
}

fn child_count(node: &Node) -> u64 {
    node.api().fetch("/v1/followers").unwrap().json()["slots"]["used"].as_u64().unwrap()
}

#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn fifty_followers_end_identical_and_never_read_backwards() {
    let mut cluster = Cluster::start(MEMBERS, &["--repair-interval", "200ms", "--followers-max", "2"]);
    for number in 0..20 {
        cluster.api(0).put(&format!("doomed/{number}"), "1");
    }
    let seeds = [0, 1, 2];
    for number in 0..FOLLOWERS {
        match number {
            ..RELAYS => cluster.add_relay(&format!("r{number}"), &seeds, &[]),
            _ if number % 2 == 0 => cluster.add_follower(&format!("f{number}"), &seeds, &["--memory"]),
            _ => cluster.add_follower(&format!("f{number}"), &seeds, &[]),
        };
    }
    cluster.nodes[MEMBERS..].iter_mut().for_each(Node::start);
    cluster.nodes[MEMBERS..].iter_mut().for_each(Node::wait_ready);
    let wait_whole_fleet = |member: Api| {
        wait_followers_view(member, "the whole fleet", |view| {
            view["fleet"]["followers"] == FOLLOWERS && view["fleet"]["relays"] == RELAYS
        })
    };
    assert!(wait_whole_fleet(cluster.api(1))["fleet"]["depth_max"].as_u64().unwrap() >= 2);
    cluster.wait_equal_roots();
    let clients = Clients::start(cluster.api(0), cluster.apis().split_off(MEMBERS));
    clients.wait_for_progress();

    // The last follower has a disk, and is off while its keys are deleted and the deletes are forgotten.
    let (member, sleeper) = (2, cluster.nodes.len() - 1);
    let relay = (MEMBERS..MEMBERS + RELAYS).max_by_key(|index| child_count(&cluster.nodes[*index])).unwrap();
    assert!(child_count(&cluster.nodes[relay]) > 0);
    assert_eq!(cluster.api(sleeper).list_keys("doomed/").len(), 20);
    for index in [sleeper, member, relay] {
        cluster.nodes[index].kill9();
    }
    for number in 0..20 {
        cluster.api(0).delete(&format!("doomed/{number}"));
    }
    cluster.api(0).put("during-outage", "1");
    cluster.wait_everywhere("during-outage", Some("1"));
    clients.wait_for_progress();
    cluster.nodes[member].start_and_wait();
    cluster.nodes[relay].start_and_wait();
    // The live keys account for at most `KEYS` tombstones.
    for node in &cluster.nodes[..MEMBERS] {
        node.wait_view("the deletes forgotten", |view| view.keys <= KEYS + 1 && view.tombstones <= KEYS);
    }
    cluster.nodes[sleeper].start_and_wait();
    wait_whole_fleet(cluster.api(0));
    clients.wait_for_progress();
    clients.finish();

    cluster.nodes[..MEMBERS].iter().for_each(wait_deletes_forgotten);
    cluster.wait_equal_roots();
    let keys = cluster.api(0).list_keys("");
    assert!(!keys.iter().any(|key| key.starts_with("doomed/")));
    for node in &cluster.nodes {
        assert_eq!(node.api().list_keys(""), keys, "{}", node.name);
    }
    for key in &keys {
        cluster.assert_everywhere(key, cluster.api(0).get_text(key).as_deref());
    }
}

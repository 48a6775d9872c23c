//! Tests of watches with `renewals=false`, which omit the changes that only repeat an expiring value.

use std::collections::BTreeMap;

use hyper::Method;

use crate::support::{Api, Cluster, WatchClient};

const QUERY: &str = "prefix=k/&initial=true&values=text&renewals=false";

/// A watch, and the copy of the keys that its events produce.
struct Mirror {
    watch: WatchClient,
    values: BTreeMap<String, String>,
}

impl Mirror {
    fn open(api: Api, query: &str) -> Self {
        let mut mirror = Self { watch: WatchClient::open(api, query, None), values: BTreeMap::new() };
        mirror.read_until("synced -");
        mirror
    }

    /// Also waits until the watch has left the change log, from which it would replay any renewal.
    fn open_live(api: Api) -> Self {
        let mut mirror = Self::open(api, QUERY);
        mirror.catch_up(api);
        mirror
    }

    /// Returns the summaries of the puts and deletes that precede the event with this summary.
    fn read_until(&mut self, summary: &str) -> Vec<String> {
        let mut changes = Vec::new();
        loop {
            let event = self.watch.next_event().unwrap();
            if event.summary() == summary {
                return changes;
            }
            let field = |name| event.data[name].as_str().unwrap().to_owned();
            match event.name.as_str() {
                "put" => drop(self.values.insert(field("key"), field("text"))),
                "delete" => drop(self.values.remove(&field("key"))),
                _ => continue,
            }
            changes.push(event.summary());
        }
    }

    /// Returns the changes that earlier writes at `api` have caused.
    fn catch_up(&mut self, api: Api) -> Vec<String> {
        api.put("k/marker", "");
        self.read_until("put k/marker")
    }
}

#[test]
fn only_a_watch_that_asks_for_it_omits_renewals() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    let renew_all = || (0..100).for_each(|number| drop(api.put(&format!("k/{number}?ttl=1h"), "a:1")));
    renew_all();
    let mut quiet = Mirror::open_live(api);
    let mut complete = Mirror::open(api, "prefix=k/&initial=true&values=text&metadata=false");
    renew_all();
    assert_eq!(api.send(Method::PATCH, "/v1/kv/k/0?ttl=2h", &[], "").unwrap().status / 100, 2);
    assert_eq!(quiet.catch_up(api), [""; 0]);
    let mut changes = complete.read_until("put k/marker");
    changes.sort();
    changes.dedup();
    assert_eq!(changes.len(), 100);
}

#[test]
fn changes_and_expiries_still_arrive_at_a_member_and_its_follower() {
    let mut cluster = Cluster::start(1, &["--followers-max=1", "--catalogue-prefix=k/"]);
    cluster.add_follower("f1", &[0], &["--catalogue-prefix=k/"]);
    cluster.nodes[1].start_and_wait();
    let api = cluster.api(0);
    let mut mirrors = [0, 1].map(|node| Mirror::open(cluster.api(node), QUERY));
    api.put("k/marker", "");
    for mirror in &mut mirrors {
        mirror.read_until("put k/marker");
    }
    let mut write_and_expect = |ttl: &str, value: &'static str, content_type: &str, expected: &str| {
        api.send(Method::PUT, &format!("/v1/kv/k/a?ttl={ttl}"), &[("content-type", content_type)], value)
            .unwrap();
        for mirror in &mut mirrors {
            // An expiry may be reported twice.
            assert!(mirror.read_until(expected).iter().all(|change| change == "delete k/a"));
        }
    };
    write_and_expect("1h", "a:1", "text/plain", "put k/a");
    write_and_expect("1h", "a:2", "text/plain", "put k/a");
    write_and_expect("1h", "a:2", "text/html", "put k/a");
    write_and_expect("1s", "a:2", "text/html", "delete k/a");
    write_and_expect("1h", "a:2", "text/html", "put k/a");
}

#[test]
fn resumed_watch_gets_missed_changes_and_then_omits_renewals_again() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    api.put("k/a?ttl=1h", "old");
    let mut mirror = Mirror::open_live(api);
    api.put("k/a?ttl=1h", "new");
    mirror.watch = WatchClient::open(api, QUERY, mirror.watch.last_event_id.as_deref());
    mirror.catch_up(api);
    assert_eq!(mirror.values["k/a"], "new");
    for expected in [&["put k/a"][..], &[]] {
        api.put("k/a?ttl=1h", "old");
        assert_eq!(mirror.catch_up(api), expected);
    }
}

#[test]
fn watches_that_open_while_a_value_alternates_end_with_its_last_state() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    let mut mirrors = std::thread::scope(|scope| {
        scope.spawn(|| {
            ["b", "b", "a"].repeat(100).into_iter().for_each(|value| drop(api.put("k/a?ttl=1h", value)))
        });
        [(); 30].map(|()| Mirror::open(api, QUERY))
    });
    api.put("k/marker", "");
    for mirror in &mut mirrors {
        mirror.read_until("put k/marker");
        assert_eq!(mirror.values["k/a"], "a");
    }
}

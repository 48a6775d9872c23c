//! Tests of watches and long polls. Every node reports each change, however it arrived, and notifies a
//! watcher that may have missed events.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use crate::support::{
    Api, ChildGuard, Cluster, FAST_REPAIR, WAIT_TIMEOUT, WatchClient, WatchEvent, mangrove, send_signal,
    wait_until,
};
use hyper::Method;
use serde_json::Value;

#[test]
fn watch_reports_writes_from_any_node() {
    let cluster = Cluster::start(3, FAST_REPAIR);
    let mut watches: Vec<WatchClient> =
        cluster.apis().into_iter().map(|api| WatchClient::open(api, "prefix=a/&values=true", None)).collect();
    let written = cluster.api(1).put("a/1", "one");
    // Read the events before the delete, because an event reports the state of the key when it is sent.
    for watch in &mut watches {
        let put = watch.next_event().unwrap();
        assert_eq!((put.summary(), put.data["value"].as_str()), ("put a/1".into(), Some("b25l")));
        assert_eq!(written.header("etag").unwrap(), format!("\"{}\"", put.data["etag"].as_str().unwrap()));
        assert_eq!((&put.data["size"], &put.data["siblings"]), (&3.into(), &1.into()));
    }
    cluster.api(2).put("b/1", "of no interest");
    cluster.api(2).delete("a/1");
    cluster.wait_everywhere("a/1", None);
    cluster.api(0).put("a%2F%00", "");
    for watch in &mut watches {
        assert_eq!(watch.read_until("put a/%00"), ["delete a/1", "put a/%00"]);
    }
}

#[test]
fn watch_reports_changes_from_repair() {
    let cluster = Cluster::start_for_faults(3, &["--allow-drills", "--repair-interval", "200ms"]);
    let (api1, api2) = (cluster.api(0), cluster.api(1));
    api2.put("k/old", "v");
    cluster.wait_everywhere("k/old", Some("v"));
    api1.isolate("5m");
    let mut watch = WatchClient::open(api1, "prefix=k/", None);
    api2.put("k/new", "v");
    api2.delete("k/old");
    assert_eq!((api1.get_text("k/new"), api1.get_text("k/old")), (None, Some("v".into())));
    api1.isolate("1s");
    let events: BTreeSet<String> =
        [watch.next_event().unwrap().summary(), watch.next_event().unwrap().summary()].into();
    assert_eq!(events, ["delete k/old".to_owned(), "put k/new".to_owned()].into());
}

#[test]
fn resumed_watch_replays_missed_events_or_resets() {
    let mut cluster = Cluster::start(2, FAST_REPAIR);
    let api = cluster.api(0);
    let mut watch = WatchClient::open(api, "prefix=k/", None);
    api.put("k/1", "v");
    assert_eq!(watch.read_until("put k/1"), ["put k/1"]);
    let last_id = watch.last_event_id.clone().unwrap();
    drop(watch);
    // Write more changes than a watch scans in one batch, most of them outside its prefix.
    put_concurrently(api, 2_000, |number| format!("other/{number}"));
    (2..=9).for_each(|number| drop(api.put(&format!("k/{number}"), "v")));
    api.delete("k/3");
    api.put("k/2", "again");
    let mut watch = WatchClient::open(api, "prefix=k/", Some(&last_id));
    let expected = ["k/4", "k/5", "k/6", "k/7", "k/8", "k/9"].map(|key| format!("put {key}"));
    let missed = watch.read_until("put k/2");
    assert_eq!(missed[..6], expected);
    assert_eq!(missed[6..], ["delete k/3", "put k/2"]);
    api.put("k/live", "v");
    assert_eq!(watch.read_until("put k/live"), ["put k/live"]);

    // An event id is not valid on another node, or on the same node after a restart.
    let last_id = watch.last_event_id.clone().unwrap();
    let reset = WatchClient::open(cluster.api(1), "prefix=k/", Some(&last_id)).next_event().unwrap();
    assert_eq!((reset.name.as_str(), reset.data["reason"].as_str()), ("reset", Some("other-life")));
    cluster.nodes[0].stop();
    let cut_event = watch.next_event().unwrap();
    assert_eq!(
        (cut_event.name.as_str(), cut_event.data["reason"].as_str(), cut_event.id),
        ("cut", Some("not-ready"), None)
    );
    assert_eq!(watch.next_event(), None);
    cluster.nodes[0].start_and_wait();
    let mut watch = WatchClient::open(api, "prefix=k/", Some(&last_id));
    assert_eq!(watch.next_event().unwrap().name, "reset");
    api.put("k/after", "v");
    assert_eq!(watch.read_until("put k/after"), ["put k/after"]);
}

/// Writes `count` keys from several threads.
fn put_concurrently(api: Api, count: usize, key: impl Fn(usize) -> String + Sync) {
    thread::scope(|scope| {
        for client in 0..8 {
            let key = &key;
            scope.spawn(move || {
                (client..count).step_by(8).for_each(|number| drop(api.put(&key(number), "v")))
            });
        }
    });
}

#[test]
fn shutdown_does_not_wait_for_watches() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    let api = cluster.api(0);
    let mut watches: Vec<WatchClient> = (0..5).map(|_| WatchClient::open(api, "", None)).collect();
    let long_poll = thread::spawn(move || api.fetch("/v1/kv/never?wait=10m"));
    wait_until("the watch is active", WAIT_TIMEOUT, || {
        api.put("tick", "v");
        watches[0].next_event().map(drop).ok_or_else(|| "no event".into())
    });
    cluster.nodes[0].stop();
    let log = cluster.nodes[0].log();
    assert!(!log.contains("aborted connections that did not close in time"), "{log}");
    assert!(watches.into_iter().all(|watch| watch.read_tail().contains("not-ready")));
    assert_ne!(long_poll.join().unwrap().map(|response| response.status), Ok(200));
}

#[test]
#[ignore = "large: .ci/run large runs it"]
fn slow_watcher_is_served_until_it_lags_too_far() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let api = cluster.api(0);
    let mut slow = WatchClient::open(api, "prefix=big/&values=true", None);
    let mut stuck = WatchClient::open(api, "values=true", None);
    let mut fast = WatchClient::open(api, "prefix=last", None);
    let value = vec![b'x'; 512 << 10];
    // The values far exceed both the socket buffers and the queue of a watch.
    let mut events = Vec::new();
    for number in 0..40 {
        api.put(&format!("big/{number}"), value.clone());
        // Read occasionally, because on a busy machine this loop outlasts the 30 s write timeout.
        if number % 10 == 9 {
            events.extend(slow.read_until(&format!("put big/{}", number / 10)));
            stuck.skip_bytes(1 << 19);
        }
    }
    api.put("last/1", "v");
    assert_eq!(fast.read_until("put last/1"), ["put last/1"]);
    let expected: Vec<String> = (0..40).map(|number| format!("put big/{number}")).collect();
    events.extend(slow.read_until("put big/39"));
    assert_eq!(events, expected);
    // Long keys quickly overflow both the change log and the watch's queue. The stuck watcher reads a little
    // in each round, because the node closes a connection that makes no progress.
    for round in 0..5 {
        stuck.skip_bytes(1 << 20);
        put_concurrently(api, 2_600, |number| format!("{}{round}/{number}", "long".repeat(250)));
    }
    api.put("last/2", "v");
    assert_eq!(fast.read_until("put last/2"), ["put last/2"]);
    let tail = stuck.read_tail();
    assert!(tail.ends_with("\n\n") && tail.contains("event: cut\ndata: {\"reason\":\"too-slow\""), "{tail}");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn thousand_watches_each_receive_only_their_prefix() {
    let cluster = Cluster::start(3, FAST_REPAIR);
    let api = cluster.api(0);
    let mut watches: Vec<WatchClient> =
        (0..1_000).map(|number| WatchClient::open(api, &format!("prefix=t/{number}/"), None)).collect();
    let mut prefix_watch = WatchClient::open(api, "prefix=t/", None);
    put_concurrently(cluster.api(1), 1_000, |number| format!("t/{number}/k"));
    for (number, watch) in watches.iter_mut().enumerate() {
        let expected = format!("put t/{number}/k");
        assert_eq!(watch.read_until(&expected), std::slice::from_ref(&expected));
    }
    let events: BTreeSet<String> = (0..1_000).map(|_| prefix_watch.next_event().unwrap().summary()).collect();
    assert_eq!(events.len(), 1_000);
    // Watches do not use up the permits of other requests.
    assert_eq!(api.get_text("t/7/k").as_deref(), Some("v"));
}

#[test]
fn expiry_is_reported_as_delete() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let api = cluster.api(0);
    let mut watch = WatchClient::open(api, "", None);
    api.send(Method::PUT, "/v1/kv/session?ttl=6s", &[], "v").unwrap();
    let put = watch.next_event().unwrap();
    assert!(put.data["expires"].is_string(), "{put:?}");
    assert_eq!(watch.read_until("delete session"), ["delete session"]);
}

/// A restarted node may have an outdated disk, so it does not advance the cluster's expiry horizon yet. Reads
/// still hide values that have expired by the local clock, and watches must report those expiries.
#[test]
fn restarted_single_node_reports_expiries() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    let api = cluster.api(0);
    api.send(Method::PUT, "/v1/kv/untouched?ttl=12s", &[], "v").unwrap();
    cluster.nodes[0].stop();
    cluster.nodes[0].start_and_wait();
    let mut watch = WatchClient::open(api, "", None);
    let keys: Vec<String> = (0..5).map(|number| format!("brief/{number}")).collect();
    for key in &keys {
        api.send(Method::PUT, &format!("/v1/kv/{key}?ttl=5s"), &[], "v").unwrap();
    }
    let long_poll = thread::spawn(move || {
        let etag = api.get("untouched").header("etag").unwrap().to_owned();
        api.send(Method::GET, "/v1/kv/untouched?wait=1m", &[("if-none-match", &etag)], "").unwrap()
    });
    let mut events = watch.read_until("delete untouched");
    for key in &keys {
        let expected = format!("delete {key}");
        // After a slow restart, the short-lived keys expire last.
        if !events.contains(&expected) {
            events.extend(watch.read_until(&expected));
        }
        assert_eq!(events.iter().filter(|event| **event == expected).count(), 1, "{events:?}");
    }
    assert_eq!(long_poll.join().unwrap().status, 404);
}

#[test]
fn unready_node_rejects_watches() {
    let mut cluster = Cluster::new(2, FAST_REPAIR);
    cluster.nodes[1].start();
    let api = cluster.api(1);
    wait_until("the node responds", WAIT_TIMEOUT, || api.fetch("/healthz").map(drop));
    assert_eq!(WatchClient::open(api, "", None).status, 503);
    // A browser's `EventSource` never reconnects after a 503, so it receives a 200 with a retry delay.
    let sse_response = api.send(Method::GET, "/v1/watch", &[("accept", "text/event-stream")], "").unwrap();
    assert!(
        sse_response.status == 200 && sse_response.text().starts_with("retry: "),
        "{} {}",
        sse_response.status,
        sse_response.text()
    );
    let response = api.fetch("/v1/kv/a?wait=1m").unwrap();
    assert_eq!(response.problem_type().as_deref(), Some("not-ready"));
}

#[test]
fn long_poll_returns_on_write_at_another_node() {
    let cluster = Cluster::start(3, FAST_REPAIR);
    let (api1, api2) = (cluster.api(0), cluster.api(1));
    let start_long_poll = |etag: Option<String>| {
        thread::spawn(move || {
            let headers: Vec<(&str, &str)> =
                etag.iter().map(|etag| ("if-none-match", etag.as_str())).collect();
            api1.send(Method::GET, "/v1/kv/flag?wait=15s", &headers, "").unwrap()
        })
    };
    let first = start_long_poll(None);
    api2.put("flag", "on");
    let first = first.join().unwrap();
    assert_eq!((first.status, first.text()), (200, "on".into()));
    let second = start_long_poll(first.header("etag").map(str::to_owned));
    api2.put("flagged", "no");
    api2.put("flag", "off");
    let second = second.join().unwrap();
    assert_eq!((second.status, second.text()), (200, "off".into()));
    let third = start_long_poll(second.header("etag").map(str::to_owned));
    api2.delete("flag");
    assert_eq!(third.join().unwrap().status, 404);
}

#[test]
fn watch_command_fails_over_and_exits_cleanly() {
    let mut cluster = Cluster::start(2, FAST_REPAIR);
    let endpoints =
        cluster.apis().iter().map(|api| format!("http://{}", api.address)).collect::<Vec<_>>().join(",");
    let mut command = mangrove();
    command.args(["watch", "k/", "--values", "--json", "--endpoint", &endpoints]).stdout(Stdio::piped());
    let mut child = ChildGuard(command.spawn().unwrap());
    let (stdout, (sender, lines)) = (child.0.stdout.take().unwrap(), std::sync::mpsc::channel());
    thread::spawn(move || BufReader::new(stdout).lines().try_for_each(|line| sender.send(line.unwrap())));
    let next = || serde_json::from_str::<Value>(&lines.recv_timeout(WAIT_TIMEOUT).unwrap()).unwrap();
    // The command prints nothing when it connects, so keep writing until the first event arrives.
    let writer = cluster.api(1);
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let writer_thread = thread::spawn(move || {
        while stopped.recv_timeout(Duration::from_millis(50))
            == Err(std::sync::mpsc::RecvTimeoutError::Timeout)
        {
            writer.put("k/1", "one");
        }
    });
    let first = next();
    assert_eq!(
        (&first["event"], &first["key"], &first["value"]),
        (&"put".into(), &"k/1".into(), &"b25l".into())
    );
    drop(stop);
    writer_thread.join().unwrap();
    cluster.nodes[0].kill9();
    let mut events = Vec::new();
    while events.last().is_none_or(|event| event != "reset") {
        events.push(next()["event"].as_str().unwrap().to_owned());
    }
    assert!(events.contains(&"disconnected".to_owned()), "{events:?}");
    writer.put("k/2", "two");
    while next()["key"] != "k/2" {}
    assert!(send_signal(child.0.id(), "INT"));
    assert_eq!(child.wait_exit().code(), Some(0));
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn repeatedly_reconnecting_watcher_mirrors_node() {
    let cluster = Cluster::start(3, FAST_REPAIR);
    let api = cluster.api(0);
    (0..20).for_each(|number| drop(api.put(&format!("k/{number}"), "before")));
    // Open the watch before listing, so that no change is missed.
    let mut watch = WatchClient::open(api, "prefix=k/", None);
    let mut mirror = list_etags(api);
    let (mut reconnects, mut event_count) = (0, 0);
    thread::scope(|scope| {
        for (client, api) in cluster.apis().into_iter().enumerate() {
            scope.spawn(move || {
                for number in 0..400 {
                    let key = format!("k/{}", (number * 7 + client * 5) % 40);
                    if number % 5 == 4 {
                        api.delete(&key)
                    } else {
                        api.put(&key, format!("{client} {number}"))
                    };
                }
            });
        }
        for turn in 0..30 {
            for event in 0..=turn % 11 {
                // Changes to one key may be coalesced, so the other writers alone might produce too few
                // events.
                api.put(&format!("k/own/{turn}/{event}"), "v");
                apply_event(&mut mirror, &watch.next_event().unwrap());
                event_count += 1;
            }
            let last_id = watch.last_event_id.clone();
            watch = WatchClient::open(api, "prefix=k/", last_id.as_deref());
            reconnects += 1;
        }
    });
    cluster.wait_equal_roots();
    api.put("k/end", "v");
    while !mirror.contains_key("k/end") {
        apply_event(&mut mirror, &watch.next_event().unwrap());
        event_count += 1;
    }
    assert_eq!(mirror, list_etags(api), "after {reconnects} reconnects and {event_count} events");
}

/// Returns the ETag of every key under `k/`.
fn list_etags(api: Api) -> BTreeMap<String, Value> {
    let page = api.fetch("/v1/kv?prefix=k/&limit=1000").unwrap().json();
    let items = page["items"].as_array().unwrap().iter();
    items.map(|item| (item["key"].as_str().unwrap().to_owned(), item["etag"].clone())).collect()
}

fn apply_event(mirror: &mut BTreeMap<String, Value>, event: &WatchEvent) {
    let key = event.data["key"].as_str().unwrap_or_else(|| panic!("{event:?}")).to_owned();
    match event.name.as_str() {
        "put" => drop(mirror.insert(key, event.data["etag"].clone())),
        _ => drop(mirror.remove(&key)),
    }
}

#[test]
fn watch_limit_is_enforced_and_permits_are_released() {
    let mut cluster = Cluster::new(1, FAST_REPAIR);
    // A limit of 600 files allows 300 connections, and half of them may be watches.
    let serve_command = cluster.nodes[0].command();
    let mut command = Command::new("sh");
    command
        .args(["-c", "ulimit -n 600; exec \"$0\" \"$@\""])
        .arg(serve_command.get_program())
        .args(serve_command.get_args());
    cluster.nodes[0].start_with(command);
    cluster.nodes[0].wait_ready();
    let api = cluster.api(0);
    let mut watches: Vec<WatchClient> = (0..150).map(|_| WatchClient::open(api, "", None)).collect();
    assert!(watches.iter().all(|watch| watch.status == 200));
    assert_eq!(WatchClient::open(api, "", None).status, 503);
    let rejection = api.fetch("/v1/kv/a?wait=1m").unwrap();
    assert_eq!(
        (rejection.problem_type().as_deref(), rejection.header("retry-after")),
        (Some("overloaded"), Some("1"))
    );
    assert_eq!(api.put("a", "v").status, 201);
    drop(watches.pop());
    wait_until("the permit is released", WAIT_TIMEOUT, || match WatchClient::open(api, "", None).status {
        200 => Ok(()),
        status => Err(status.to_string()),
    });
}

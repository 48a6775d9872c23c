//! Watching: what changes is told at every node, by whatever road it came, and nothing is missed without a word.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::{Api, Cluster, Event, Killed, QUICK, SOON, Watching, mangrove, signal, until};
use hyper::Method;
use serde_json::Value;

#[test]
fn a_write_at_any_node_is_told_at_every_other() {
    let cluster = Cluster::start(3, QUICK);
    let mut watches: Vec<Watching> =
        cluster.apis().into_iter().map(|api| Watching::begin(api, "prefix=a/&values=true", None)).collect();
    let written = cluster.api(1).put("a/1", "one");
    // Before the delete: a watch tells what a key holds when it looks.
    for watch in &mut watches {
        let put = watch.next().unwrap();
        assert_eq!((put.brief(), put.data["value"].as_str()), ("put a/1".into(), Some("b25l")));
        assert_eq!(written.header("etag").unwrap(), format!("\"{}\"", put.data["etag"].as_str().unwrap()));
        assert_eq!((&put.data["size"], &put.data["siblings"]), (&3.into(), &1.into()));
    }
    cluster.api(2).put("b/1", "of no interest");
    cluster.api(2).delete("a/1");
    cluster.wait_everywhere("a/1", None);
    cluster.api(0).put("a%2F%00", "");
    for watch in &mut watches {
        assert_eq!(watch.upto("put a/%00"), ["delete a/1", "put a/%00"]);
    }
}

#[test]
fn what_repair_brings_after_a_partition_is_told() {
    let cluster = Cluster::start(3, &["--allow-drills", "--repair-interval", "200ms"]);
    let (one, two) = (cluster.api(0), cluster.api(1));
    two.put("k/old", "v");
    cluster.wait_everywhere("k/old", Some("v"));
    one.isolate("5m");
    let mut watch = Watching::begin(one, "prefix=k/", None);
    two.put("k/new", "v");
    two.delete("k/old");
    assert_eq!((one.text("k/new"), one.text("k/old")), (None, Some("v".into())));
    one.isolate("1s");
    let seen: BTreeSet<String> = [watch.next().unwrap().brief(), watch.next().unwrap().brief()].into();
    assert_eq!(seen, ["delete k/old".to_owned(), "put k/new".to_owned()].into());
}

#[test]
fn whoever_connects_again_misses_nothing_or_is_told_so() {
    let mut cluster = Cluster::start(2, QUICK);
    let api = cluster.api(0);
    let mut watch = Watching::begin(api, "prefix=k/", None);
    api.put("k/1", "v");
    assert_eq!(watch.upto("put k/1"), ["put k/1"]);
    let seen = watch.last.clone().unwrap();
    drop(watch);
    // More than is looked at in one go, and most of it of no interest.
    at_once(api, 2_000, |number| format!("other/{number}"));
    (2..=9).for_each(|number| drop(api.put(&format!("k/{number}"), "v")));
    api.delete("k/3");
    api.put("k/2", "again");
    let mut watch = Watching::begin(api, "prefix=k/", Some(&seen));
    let expected = ["k/4", "k/5", "k/6", "k/7", "k/8", "k/9"].map(|key| format!("put {key}"));
    let missed = watch.upto("put k/2");
    assert_eq!(missed[..6], expected);
    assert_eq!(missed[6..], ["delete k/3", "put k/2"]);
    api.put("k/live", "v");
    assert_eq!(watch.upto("put k/live"), ["put k/live"]);

    // Another node does not know the id, nor does this one in its next incarnation.
    let seen = watch.last.clone().unwrap();
    let reset = Watching::begin(cluster.api(1), "prefix=k/", Some(&seen)).next().unwrap();
    assert_eq!((reset.name.as_str(), reset.data["reason"].as_str()), ("reset", Some("other-life")));
    cluster.nodes[0].stop();
    let cut = watch.next().unwrap();
    assert_eq!((cut.name.as_str(), cut.data["reason"].as_str(), cut.id), ("cut", Some("not-ready"), None));
    assert_eq!(watch.next(), None);
    cluster.nodes[0].start_ready();
    let mut watch = Watching::begin(api, "prefix=k/", Some(&seen));
    assert_eq!(watch.next().unwrap().name, "reset");
    api.put("k/after", "v");
    assert_eq!(watch.upto("put k/after"), ["put k/after"]);
}

/// Writes so many keys, by a few clients.
fn at_once(api: Api, count: usize, key: impl Fn(usize) -> String + Sync) {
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
fn a_stop_does_not_wait_for_watches() {
    let mut cluster = Cluster::start(1, QUICK);
    let api = cluster.api(0);
    let mut watches: Vec<Watching> = (0..5).map(|_| Watching::begin(api, "", None)).collect();
    let waiting = thread::spawn(move || api.fetch("/v1/kv/never?wait=10m"));
    until("the read waits", SOON, || {
        api.put("tick", "v");
        watches[0].next().map(drop).ok_or_else(|| "no event".into())
    });
    let began = Instant::now();
    cluster.nodes[0].stop();
    assert!(began.elapsed() < Duration::from_secs(8), "{:?}", began.elapsed());
    assert!(watches.into_iter().all(|watch| watch.rest().contains("not-ready")));
    assert_ne!(waiting.join().unwrap().map(|answer| answer.status), Ok(200));
}

#[test]
fn a_slow_reader_goes_on_at_its_own_pace_until_too_much_has_changed() {
    let cluster = Cluster::start(1, QUICK);
    let api = cluster.api(0);
    let mut slow = Watching::begin(api, "prefix=big/&values=true", None);
    let mut stuck = Watching::begin(api, "values=true", None);
    let mut quick = Watching::begin(api, "prefix=last", None);
    let value = vec![b'x'; 512 << 10];
    // Much more than the system keeps for a connection, and than may wait for one.
    let mut seen = Vec::new();
    for number in 0..40 {
        api.put(&format!("big/{number}"), value.clone());
        // On a busy machine this loop outlasts the 30 s for which a connection may take nothing.
        if number % 10 == 9 {
            seen.extend(slow.upto(&format!("put big/{}", number / 10)));
            stuck.skip(1 << 19);
        }
    }
    api.put("last/1", "v");
    assert_eq!(quick.upto("put last/1"), ["put last/1"]);
    let all: Vec<String> = (0..40).map(|number| format!("put big/{number}")).collect();
    seen.extend(slow.upto("put big/39"));
    assert_eq!(seen, all);
    // With long keys the log of changes is soon through, and the line, too. In between a sign of life: a connection that takes
    // nothing at all is closed.
    for round in 0..5 {
        stuck.skip(1 << 20);
        at_once(api, 2_600, |number| format!("{}{round}/{number}", "long".repeat(250)));
    }
    api.put("last/2", "v");
    assert_eq!(quick.upto("put last/2"), ["put last/2"]);
    let tail = stuck.rest();
    assert!(tail.ends_with("\n\n") && tail.contains("event: cut\ndata: {\"reason\":\"too-slow\""), "{tail}");
}

#[test]
fn a_thousand_watches_are_each_told_their_own() {
    let cluster = Cluster::start(3, QUICK);
    let api = cluster.api(0);
    let mut watches: Vec<Watching> =
        (0..1_000).map(|number| Watching::begin(api, &format!("prefix=t/{number}/"), None)).collect();
    let mut all = Watching::begin(api, "prefix=t/", None);
    at_once(cluster.api(1), 1_000, |number| format!("t/{number}/k"));
    for (number, watch) in watches.iter_mut().enumerate() {
        let own = format!("put t/{number}/k");
        assert_eq!(watch.upto(&own), std::slice::from_ref(&own));
    }
    let told: BTreeSet<String> = (0..1_000).map(|_| all.next().unwrap().brief()).collect();
    assert_eq!(told.len(), 1_000);
    // They take no place of other requests.
    assert_eq!(api.text("t/7/k").as_deref(), Some("v"));
}

#[test]
fn an_expiry_is_told_as_a_delete() {
    let cluster = Cluster::start(1, QUICK);
    let api = cluster.api(0);
    let mut watch = Watching::begin(api, "", None);
    api.send(Method::PUT, "/v1/kv/session?ttl=6s", &[], "v").unwrap();
    let put = watch.next().unwrap();
    assert!(put.data["expires"].is_string(), "{put:?}");
    assert_eq!(watch.upto("delete session"), ["delete session"]);
}

/// Its disk may be an old one, so that it lets nothing expire for the cluster yet. By its clock all the same no read shows it.
#[test]
fn a_node_that_has_started_alone_tells_what_expires() {
    let mut cluster = Cluster::start(1, QUICK);
    let api = cluster.api(0);
    api.send(Method::PUT, "/v1/kv/untouched?ttl=12s", &[], "v").unwrap();
    cluster.nodes[0].stop();
    cluster.nodes[0].start_ready();
    let mut watch = Watching::begin(api, "", None);
    let keys: Vec<String> = (0..5).map(|number| format!("brief/{number}")).collect();
    for key in &keys {
        api.send(Method::PUT, &format!("/v1/kv/{key}?ttl=5s"), &[], "v").unwrap();
    }
    let waiting = thread::spawn(move || {
        let tag = api.get("untouched").header("etag").unwrap().to_owned();
        api.send(Method::GET, "/v1/kv/untouched?wait=1m", &[("if-none-match", &tag)], "").unwrap()
    });
    let told = watch.upto("delete untouched");
    for key in &keys {
        assert_eq!(told.iter().filter(|event| **event == format!("delete {key}")).count(), 1, "{told:?}");
    }
    assert_eq!(waiting.join().unwrap().status, 404);
}

#[test]
fn a_node_that_is_not_ready_takes_no_watch() {
    let mut cluster = Cluster::planned(2, QUICK);
    cluster.nodes[1].start();
    let api = cluster.api(1);
    until("it answers", SOON, || api.fetch("/healthz").map(drop));
    assert_eq!(Watching::begin(api, "", None).status, 503);
    // A browser gives up for ever at that. It is asked to come again.
    let told = api.send(Method::GET, "/v1/watch", &[("accept", "text/event-stream")], "").unwrap();
    assert!(told.status == 200 && told.text().starts_with("retry: "), "{} {}", told.status, told.text());
    let answer = api.fetch("/v1/kv/a?wait=1m").unwrap();
    assert_eq!(answer.problem().as_deref(), Some("not-ready"));
}

#[test]
fn a_read_waits_for_a_write_at_another_node() {
    let cluster = Cluster::start(3, QUICK);
    let (one, two) = (cluster.api(0), cluster.api(1));
    let wait = |tag: Option<String>| {
        thread::spawn(move || {
            let headers: Vec<(&str, &str)> = tag.iter().map(|tag| ("if-none-match", tag.as_str())).collect();
            one.send(Method::GET, "/v1/kv/flag?wait=15s", &headers, "").unwrap()
        })
    };
    let first = wait(None);
    two.put("flag", "on");
    let first = first.join().unwrap();
    assert_eq!((first.status, first.text()), (200, "on".into()));
    let second = wait(first.header("etag").map(str::to_owned));
    two.put("flagged", "no");
    two.put("flag", "off");
    let second = second.join().unwrap();
    assert_eq!((second.status, second.text()), (200, "off".into()));
    let third = wait(second.header("etag").map(str::to_owned));
    two.delete("flag");
    assert_eq!(third.join().unwrap().status, 404);
}

#[test]
fn the_command_goes_on_at_another_node_and_ends_well() {
    let mut cluster = Cluster::start(2, QUICK);
    let both =
        cluster.apis().iter().map(|api| format!("http://{}", api.address)).collect::<Vec<_>>().join(",");
    let mut command = mangrove();
    command.args(["watch", "k/", "--values", "--json", "--endpoint", &both]).stdout(Stdio::piped());
    let mut child = Killed(command.spawn().unwrap());
    let mut lines = BufReader::new(child.0.stdout.take().unwrap()).lines();
    let mut next = move || serde_json::from_str::<Value>(&lines.next().unwrap().unwrap()).unwrap();
    // It says nothing before the first event: write until that comes.
    let writer = cluster.api(1);
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let writing = thread::spawn(move || {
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
    writing.join().unwrap();
    cluster.nodes[0].kill9();
    let mut seen = Vec::new();
    while seen.last().is_none_or(|event| event != "reset") {
        seen.push(next()["event"].as_str().unwrap().to_owned());
    }
    assert!(seen.contains(&"disconnected".to_owned()), "{seen:?}");
    writer.put("k/2", "two");
    while next()["key"] != "k/2" {}
    assert!(signal(child.0.id(), "INT"));
    assert_eq!(child.0.wait().unwrap().code(), Some(0));
}

#[test]
fn a_follower_that_breaks_off_again_and_again_holds_what_the_node_holds() {
    let cluster = Cluster::start(3, QUICK);
    let api = cluster.api(0);
    (0..20).for_each(|number| drop(api.put(&format!("k/{number}"), "before")));
    // Watch first, then list.
    let mut watch = Watching::begin(api, "prefix=k/", None);
    let mut held = listed(api);
    let (mut breaks, mut events) = (0, 0);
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
                // Changes of one key may be told as one, so the others' writes may be too few.
                api.put(&format!("k/own/{turn}/{event}"), "v");
                follow(&mut held, &watch.next().unwrap());
                events += 1;
            }
            let last = watch.last.clone();
            watch = Watching::begin(api, "prefix=k/", last.as_deref());
            breaks += 1;
        }
    });
    cluster.wait_equal_roots();
    api.put("k/end", "v");
    while !held.contains_key("k/end") {
        follow(&mut held, &watch.next().unwrap());
        events += 1;
    }
    assert_eq!(held, listed(api), "after {breaks} breaks and {events} events");
}

/// Every key below `k/`, and the version that a GET would show.
fn listed(api: Api) -> BTreeMap<String, Value> {
    let page = api.fetch("/v1/kv?prefix=k/&limit=1000").unwrap().json();
    let items = page["items"].as_array().unwrap().iter();
    items.map(|item| (item["key"].as_str().unwrap().to_owned(), item["etag"].clone())).collect()
}

fn follow(held: &mut BTreeMap<String, Value>, event: &Event) {
    let key = event.data["key"].as_str().unwrap_or_else(|| panic!("{event:?}")).to_owned();
    match event.name.as_str() {
        "put" => drop(held.insert(key, event.data["etag"].clone())),
        _ => drop(held.remove(&key)),
    }
}

#[test]
fn there_are_so_many_places_and_one_that_is_left_is_free_again() {
    let mut cluster = Cluster::planned(1, QUICK);
    // Few files: 300 connections, and half as many places.
    let own = cluster.nodes[0].command();
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -n 600; exec \"$0\" \"$@\""]).arg(own.get_program()).args(own.get_args());
    cluster.nodes[0].start_by(command);
    cluster.nodes[0].wait_ready();
    let api = cluster.api(0);
    let mut watches: Vec<Watching> = (0..150).map(|_| Watching::begin(api, "", None)).collect();
    assert!(watches.iter().all(|watch| watch.status == 200));
    assert_eq!(Watching::begin(api, "", None).status, 503);
    let refused = api.fetch("/v1/kv/a?wait=1m").unwrap();
    assert_eq!(
        (refused.problem().as_deref(), refused.header("retry-after")),
        (Some("overloaded"), Some("1"))
    );
    assert_eq!(api.put("a", "v").status, 201);
    drop(watches.pop());
    until("its place is free", SOON, || match Watching::begin(api, "", None).status {
        200 => Ok(()),
        status => Err(status.to_string()),
    });
}

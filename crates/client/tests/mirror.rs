//! Tests what a mirror shows during reloads and failures.

use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use client::{Client, ClientOptions, Error, Mirror, MirrorOptions};
use futures_util::FutureExt;
use tokio::join;

use crate::support::key;
use crate::support::log::Log;
use crate::support::manual::{ManualServer, problem, wait_until};

const RESET: &str = "event: reset\nid:\ndata: {\"reason\":\"initial\"}\n\n";
const SYNCED: &str = "event: synced\nid: l-1\ndata: {\"staleness_ms\":900000,\"stale\":false}\n\n";

fn put(key: &str) -> String {
    format!("event: put\ndata: {{\"key\":\"{key}\",\"value\":\"b24=\"}}\n\n")
}

fn delete(key: &str) -> String {
    format!("event: delete\ndata: {{\"key\":\"{key}\"}}\n\n")
}

fn report(event: &str, staleness_ms: &str, stale: bool) -> String {
    format!("event: {event}\nid: m-1\ndata: {{\"staleness_ms\":{staleness_ms},\"stale\":{stale}}}\n\n")
}

fn keys(mirror: &Mirror) -> Vec<String> {
    mirror.snapshot().keys().map(ToString::to_string).collect()
}

#[tokio::test]
async fn asks_each_node_to_omit_renewals() {
    let server = ManualServer::start().await;
    let client = Client::new([server.address()]).unwrap();
    let first_node = async {
        let watch = server.respond(200, &[RESET, &put("a"), SYNCED].concat()).await;
        assert!(watch.request.contains("renewals=false"));
    };
    let mirror = join!(client.mirror(""), first_node).0.unwrap();
    assert_eq!(keys(&mirror), ["a"]);
    let request = server.accept().await.request;
    assert!(request.contains("renewals=false") && request.contains("last-event-id: l-1"), "{request}");
}

#[tokio::test]
async fn keeps_its_values_until_a_reload_is_complete() {
    let server = ManualServer::start().await;
    let client = Client::new([server.address()]).unwrap();
    let snapshot = [RESET, &put("a"), &put("b"), SYNCED].concat();
    let mut mirror = join!(client.mirror(""), server.respond(200, &snapshot)).0.unwrap();
    assert_eq!((mirror.get("a"), mirror.get(""), mirror.is_stale()), (Some("on".into()), None, false));

    let partial = [RESET, &put("partial"), ": beat\nid: m-1\n\n"].concat();
    assert!(server.respond(200, &partial).await.request.contains("last-event-id: l-1"));
    assert!(!server.respond(401, &problem("bad-token")).await.request.contains("last-event-id"));
    let reconnection = server.accept().await;
    assert!(reconnection.request.contains("metadata=false"));
    assert_eq!(keys(&mirror), ["a", "b"]);
    assert!(mirror.is_stale() && matches!(mirror.last_error(), Some(Error::Problem(_))));

    let mut watch = reconnection.respond(200, &[RESET, &put("b"), &put("c"), SYNCED].concat()).await;
    mirror.changed().await;
    assert_eq!(keys(&mirror), ["b", "c"]);
    assert!(!mirror.is_stale() && mirror.last_error().is_none());

    watch.send("event: heartbeat\ndata: {\"staleness_ms\":null,\"stale\":true}\n\n").await;
    watch.send("event: delete\nid: l-2\ndata: {\"key\":\"b\"}\n\n").await;
    mirror.changed().await;
    assert!(mirror.is_stale() && mirror.age() > Some(Duration::from_secs(900)));

    // A resumed watch has no snapshot.
    drop(watch);
    let _watch = server.respond(200, &(put("d") + SYNCED)).await;
    wait_until(|| !mirror.is_stale()).await;
    assert_eq!(keys(&mirror), ["c", "d"]);
}

#[tokio::test]
async fn leaves_a_silent_node_and_skips_one_that_is_not_ready() {
    let servers = [ManualServer::start().await, ManualServer::start().await, ManualServer::start().await];
    let client = Client::new(servers.iter().map(ManualServer::address)).unwrap();
    let snapshot = [RESET, SYNCED].concat();
    let (mirror, _silent) = join!(client.mirror(""), servers[0].respond(200, &snapshot));
    servers[1].respond(503, &problem("not-ready")).await;
    servers[2].respond(200, &[RESET, &put("a"), SYNCED].concat()).await;
    wait_until(|| keys(mirror.as_ref().unwrap()) == ["a"]).await;
}

#[tokio::test]
async fn loading_fails_if_it_is_refused_or_makes_no_progress() {
    let server = ManualServer::start().await;
    let client = Client::new([server.address()]).unwrap();
    let refusal = async { drop(server.respond(401, &problem("bad-token")).await) };
    assert!(matches!(join!(client.mirror(""), refusal).0, Err(Error::Problem(_))));
    let options = ClientOptions { request_time_max: Duration::from_millis(200), ..ClientOptions::default() };
    let error = Client::with([server.address()], options).unwrap().mirror("").await.unwrap_err();
    assert!(error.to_string().contains("no progress"), "{error}");
}

#[tokio::test]
async fn shows_only_the_changes_of_a_stale_node_until_it_catches_up() {
    for (staleness_ms, caught_up) in
        [("null", report("heartbeat", "0", true)), ("5000000", report("heartbeat", "5000000", false))]
    {
        let server = ManualServer::start().await;
        let client = Client::new([server.address()]).unwrap();
        let snapshot = [RESET, &put("recent"), &put("shared"), SYNCED].concat();
        let mirror = join!(client.mirror(""), server.respond(200, &snapshot)).0.unwrap();

        let behind = report("synced", staleness_ms, true);
        server.respond(200, &[RESET, &put("deleted"), &put("shared"), &behind, &put("live")].concat()).await;
        let mut watch = server.respond(200, &(delete("shared") + &behind)).await;
        assert!(watch.request.contains("last-event-id: m-1"));
        watch
            .send(
                &[put("deleted"), delete("recent"), report("heartbeat", staleness_ms, true), put("done")]
                    .concat(),
            )
            .await;
        wait_until(|| mirror.get("done").is_some()).await;
        assert_eq!(keys(&mirror), ["done", "live", "recent"]);
        assert!(mirror.is_stale() && (900..5_000).contains(&mirror.age().unwrap().as_secs()));

        watch.send(&caught_up).await;
        wait_until(|| keys(&mirror) == ["deleted", "done", "live"]).await;
    }
}

#[tokio::test]
async fn loads_from_a_stale_node_and_then_prefers_any_known_age() {
    let server = ManualServer::start().await;
    let client = Client::new([server.address()]).unwrap();
    let snapshot = [RESET, &put("a"), &report("synced", "null", true)].concat();
    let mirror = join!(client.mirror(""), server.respond(200, &snapshot)).0.unwrap();
    assert_eq!(keys(&mirror), ["a"]);
    server.respond(200, &[RESET, &put("b"), &report("synced", "5000000", true)].concat()).await;
    wait_until(|| keys(&mirror) == ["b"]).await;
}

#[tokio::test]
async fn stages_the_deletes_within_a_snapshot() {
    let server = ManualServer::start().await;
    let client = Client::new([server.address()]).unwrap();
    let snapshot = [RESET, &put("b"), &put("c"), &delete("b"), &delete("z"), &put("a"), SYNCED].concat();
    let mirror = join!(client.mirror(""), server.respond(200, &snapshot)).0.unwrap();
    server.respond(200, &[RESET, &put("a"), &delete("a")].concat()).await;
    assert!(!server.accept().await.request.contains("last-event-id"));
    assert_eq!(keys(&mirror), ["a", "c"]);
}

#[tokio::test]
async fn stays_on_a_node_that_recovers_until_it_is_stale_again() {
    let server = ManualServer::start().await;
    let client = Client::new([server.address(), crate::support::unused_address().to_string()]).unwrap();
    let fall_back = async {
        loop {
            let mut exchange = server.accept().await;
            if !exchange.request.contains("mangrove-majority") {
                break exchange.respond(200, &[RESET, &report("synced", "0", true)].concat()).await;
            }
            let head = "HTTP/1.1 503 Status\r\nconnection: close\r\nmangrove-majority: unreachable\r\n\r\n";
            exchange.send(&[head, &problem("not-ready")].concat()).await;
        }
    };
    let (_mirror, mut watch) = join!(client.mirror(""), fall_back);
    let mut send_heartbeats = async |count, stale| {
        for _ in 0..count {
            watch.send(&report("heartbeat", "0", stale)).await;
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    };
    tokio::select! {
        probe = server.respond(200, r#"{"ready":true}"#) => assert!(probe.request.starts_with("GET /readyz")),
        () = send_heartbeats(100, true) => panic!("the client has not searched for a majority"),
    }
    tokio::select! {
        exchange = server.accept() => panic!("the mirror has moved: {}", exchange.request),
        () = async { send_heartbeats(1, true).await; send_heartbeats(14, false).await } => {}
    }
    // Only a write to a connection that the mirror has closed fails.
    let leave = async {
        while watch.try_send(&report("heartbeat", "0", true)).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    assert!(join!(server.accept(), leave).0.request.contains("mangrove-majority: required"));
}

#[tokio::test]
async fn age_excludes_the_wait_for_a_silent_node() {
    let (servers, hedge_delay) =
        ([ManualServer::start().await, ManualServer::start().await], Duration::from_secs(1));
    let client = Client::new(servers.iter().map(ManualServer::address)).unwrap().next_after(hedge_delay);
    let snapshot = [RESET, &report("synced", r#"0,"elapsed_ms":0"#, false)].concat();
    let started_at = Instant::now();
    let mirror = join!(client.mirror(""), servers[1].respond(200, &snapshot)).0.unwrap();
    assert!(mirror.age().unwrap() + hedge_delay / 2 < started_at.elapsed());
}

fn put_text(key: &str, text: &str) -> String {
    format!("event: put\ndata: {{\"key\":\"{key}\",\"value\":\"{}\"}}\n\n", STANDARD.encode(text))
}

fn numbers() -> MirrorOptions<u32> {
    MirrorOptions::decode(|bytes| {
        assert_ne!(bytes, b"panic");
        serde_json::from_slice(bytes)
    })
}

#[tokio::test]
async fn undecodable_value_keeps_the_last_good_one_and_is_reported() {
    let log = Log::capture();
    let server = ManualServer::start().await;
    let client = Client::new([server.address()]).unwrap();
    let snapshot = [RESET, &put_text("a", "1"), &put_text("b", "panic"), SYNCED].concat();
    let (mirror, mut watch) = join!(client.mirror_with("", numbers()), server.respond(200, &snapshot));
    let mut mirror = mirror.unwrap();
    assert_eq!((mirror.get("a"), mirror.get("b")), (Some(1), None));
    assert_eq!(mirror.decode_errors()[&key("b")], "the decoder has panicked");

    watch.send(&(delete("b") + &put_text("a", "oops"))).await;
    wait_until(|| mirror.decode_errors().into_keys().eq([key("a")])).await;
    assert!(mirror.get("a") == Some(1) && mirror.changed().now_or_never().is_none());

    // A reload neither loses the last good value nor repeats the warning.
    watch.send(&[RESET, &put_text("a", "oops"), &put_text("c", "3"), SYNCED].concat()).await;
    mirror.changed().await;
    assert_eq!((mirror.get("a"), mirror.get("c"), log.count("cannot decode")), (Some(1), Some(3), 2));

    watch.send(&put_text("a", "2")).await;
    mirror.changed().await;
    assert!(mirror.get("a") == Some(2) && mirror.decode_errors().is_empty());
}

#[tokio::test]
async fn on_change_reports_each_later_change_once() {
    let server = ManualServer::start().await;
    let client = Client::new([server.address()]).unwrap();
    let (sender, changes) = std::sync::mpsc::channel();
    let options = numbers().on_change(move |key, value| {
        assert_ne!(key.as_bytes(), b"panic");
        sender.send((key.clone(), value.copied())).unwrap();
    });
    let snapshot = [RESET, &put_text("a", "1"), SYNCED].concat();
    let (mirror, mut watch) = join!(client.mirror_with("", options), server.respond(200, &snapshot));
    let mirror = mirror.unwrap();
    let events =
        [put_text("a", "1"), put_text("panic", "1"), put_text("a", "oops"), delete("a"), put_text("b", "2")];
    watch.send(&events.concat()).await;
    wait_until(|| mirror.get("b").is_some()).await;
    assert_eq!(changes.try_iter().collect::<Vec<_>>(), [(key("a"), None), (key("b"), Some(2))]);
}

#[tokio::test]
async fn starts_with_its_defaults_during_an_outage_but_not_after_a_rejection() {
    let log = Log::capture();
    let server = ManualServer::start().await;
    let client = Client::new([server.address()]).unwrap();
    let options = || numbers().defaults([(key("a"), 10), (key("b"), 20)]);
    let refuse = async |status, slug| drop(server.respond(status, &problem(slug)).await);
    join!(client.mirror_with("", options()), refuse(401, "bad-token")).0.unwrap_err();

    let mut mirror = join!(client.mirror_with("", options()), refuse(503, "not-ready")).0.unwrap();
    assert!(mirror.get("a") == Some(10) && mirror.is_stale() && mirror.last_error().is_some());
    refuse(503, "not-ready").await;
    let mut watch = server.respond(200, &[RESET, &put_text("a", "1"), SYNCED].concat()).await;
    mirror.changed().await;
    assert_eq!((mirror.get("a"), mirror.get("b"), mirror.is_stale()), (Some(1), Some(20), false));
    assert_eq!((log.count("has failed"), log.count("works again")), (1, 1));

    watch.send(&delete("a")).await;
    mirror.changed().await;
    assert_eq!(mirror.get("a"), Some(10));
}

#[tokio::test]
async fn is_stale_at_the_first_read_after_a_freeze() {
    let server = ManualServer::start().await;
    let client = Client::new([server.address()]).unwrap();
    let snapshot = [RESET, SYNCED].concat();
    let (mirror, _watch) = join!(client.mirror(""), server.respond(200, &snapshot));
    std::thread::sleep(Duration::from_millis(5_100));
    assert!(mirror.unwrap().is_stale());
}

//! Tests what a mirror shows during reloads and failures.

use std::time::Duration;

use client::{Client, ClientOptions, Error, Mirror};
use tokio::join;

use crate::support::manual::{ManualServer, problem, wait_until};

const RESET: &str = "event: reset\nid:\ndata: {\"reason\":\"initial\"}\n\n";
const SYNCED: &str = "event: synced\nid: l-1\ndata: {\"staleness_ms\":900000,\"stale\":false}\n\n";

fn put(key: &str) -> String {
    let fields = r#""size":2,"etag":"e","dot":"1.0@01","siblings":1,"value":"b24=""#;
    format!("event: put\ndata: {{\"key\":\"{key}\",{fields}}}\n\n")
}

fn keys(mirror: &Mirror) -> Vec<String> {
    mirror.snapshot().keys().map(ToString::to_string).collect()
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
async fn leaves_a_silent_node_and_skips_an_older_one() {
    let servers = [ManualServer::start().await, ManualServer::start().await, ManualServer::start().await];
    let client = Client::new(servers.iter().map(ManualServer::address)).unwrap();
    let snapshot = [RESET, SYNCED].concat();
    let (mirror, _silent) = join!(client.mirror(""), servers[0].respond(200, &snapshot));
    servers[1].respond(400, &problem("unknown-parameter")).await;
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

//! Tests that repair respects a node's configured bandwidth limit.

use std::thread;
use std::time::{Duration, Instant};

use crate::support::{Api, Cluster, WAIT_TIMEOUT, random_bytes, wait_until};
use serde_json::Value;

/// Disables rumors and automatic anti-entropy, so that only the requested repair transfers data.
const NO_AUTO_REPLICATION: &[&str] = &["--rumors", "off", "--anti-entropy", "off", "--consistency", "local"];
const RATE_LIMIT: u64 = 1 << 20;
/// The number of missing keys, which take ten seconds to transfer at the rate limit.
const KEYS: u64 = 160;
const VALUE_BYTES: usize = 64 << 10;

fn get_repairs(api: Api) -> Value {
    api.fetch("/v1/repairs").unwrap().json()
}

fn u64_field(object: &Value, field: &str) -> u64 {
    object[field].as_u64().unwrap_or_else(|| panic!("no {field} in {object:#}"))
}

fn start_repair(api: Api, peer: &str) {
    let headers = [("content-type", "application/json")];
    let body = format!(r#"{{"peer": "{peer}"}}"#);
    let response = api.send(hyper::Method::POST, "/v1/repairs", &headers, body).unwrap();
    assert_eq!(response.status, 202, "{}", response.text());
}

#[test]
fn repair_respects_rate_limit_and_completes() {
    let mut cluster = Cluster::new(2, NO_AUTO_REPLICATION);
    // Only the receiver is limited. Flow control slows the sender down to the same rate.
    let limit_flags = ["--repair-max-bytes-per-second", "1MiB"].map(str::to_owned);
    cluster.nodes[1].flags.extend(limit_flags);
    cluster.nodes[0].start_and_wait();
    cluster.start_all();
    let (source, target) = (cluster.api(0), cluster.api(1));
    for key in 0..KEYS {
        source.put(&format!("k/{key}"), random_bytes(key, VALUE_BYTES));
    }
    let governor = &get_repairs(target)["governor"];
    assert_eq!(governor["limit_bytes_per_second"], RATE_LIMIT, "{governor:#}");
    assert_eq!(governor["brake"], "cap");
    let started_at = Instant::now();
    start_repair(target, "n1");
    let session = wait_until("the repair completes", WAIT_TIMEOUT, || {
        let document = get_repairs(target);
        let session = document["repairs"].as_array().unwrap().iter().find(|session| session["peer"] == "n1");
        let session = session.cloned().unwrap_or_default();
        if session["phase"] != "ended" {
            thread::sleep(Duration::from_millis(100));
            return Err(session.to_string());
        }
        Ok(session)
    });
    let elapsed = started_at.elapsed();
    assert_eq!(session["outcome"], "identical", "{session:#}");
    let bytes = u64_field(&session, "bytes_received");
    assert!(bytes >= KEYS * VALUE_BYTES as u64, "{session:#}");
    // The start of the flow-control window and one frame arrive before the receiver first delays a credit.
    // The limit applies to the rest.
    let min_duration = Duration::from_secs_f64((bytes as f64 - 1e6) / RATE_LIMIT as f64);
    assert!(elapsed >= min_duration, "{bytes} bytes in {elapsed:?}");
    assert_eq!(target.view().unwrap().root, source.view().unwrap().root);
    assert_eq!(target.view().unwrap().keys, KEYS);
}

#[test]
fn clients_alone_set_no_limit() {
    let cluster = Cluster::start(2, NO_AUTO_REPLICATION);
    let api = cluster.api(1);
    let governor = wait_until("the governor has seen the clients", WAIT_TIMEOUT, || {
        (0..10).for_each(|_| drop(api.get("k")));
        start_repair(api, "n1");
        let governor = get_repairs(api)["governor"].clone();
        if governor["baseline_p99_us"].is_u64() { Ok(governor) } else { Err(governor.to_string()) }
    });
    assert!(governor["limit_bytes_per_second"].is_null() && governor["brake"] == "none", "{governor:#}");
}

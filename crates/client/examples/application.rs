//! Registers a service and mirrors some prefixes. `tests/deploy/applications/` runs this program during faults.
//!
//! Start a cluster with `mangrove dev` or set `MANGROVE_ENDPOINTS`, and then run
//! `cargo run -p mangrove-client --example application -- services/web/a5 10.0.0.5:8080 30 flags/`.
//!
//! Each line of input names some keys. The reply is a line of JSON with the state of each mirror, and its
//! values for those keys. At the end of the input, the application deregisters.

use std::time::Duration;

use client::{Client, Mirror};
use model::Key;
use serde_json::{Value, json};

// The runtime has worker threads, so the mirrors and the renewals continue while `main` waits for input.
#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [service, address, ttl, prefixes @ ..] = arguments.as_slice() else {
        return Err("usage: application KEY ADDRESS TTL_SECONDS PREFIX...".into());
    };
    let client = Client::from_env()?;
    let mut mirrors = Vec::new();
    for prefix in prefixes {
        mirrors.push(client.mirror(prefix.as_str()).await?);
    }
    let ttl = Duration::from_secs(ttl.parse()?);
    let registration = client.register(&Key::new(service.clone())?, address.clone(), ttl).await?;
    for line in std::io::stdin().lines() {
        let line = line?;
        println!("{}", mirrors.iter().map(|mirror| describe(mirror, &line)).collect::<Value>());
    }
    registration.close().await?;
    Ok(())
}

fn describe(mirror: &Mirror, keys: &str) -> Value {
    let text = |key: &str| mirror.get(key).map(|value| String::from_utf8_lossy(&value).into_owned());
    json!({
        "values": keys.split_whitespace().map(text).collect::<Value>(),
        "size": mirror.snapshot().len(),
        "age": mirror.age().map(|age| age.as_secs_f64()),
        "stale": mirror.is_stale(),
    })
}

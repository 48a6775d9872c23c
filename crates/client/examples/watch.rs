//! Maintains a local cache of all keys under a prefix, as an application might do for its configuration.
//!
//! Start a cluster with `mangrove dev` or set `MANGROVE_ENDPOINTS`, and then run
//! `cargo run -p mangrove-client --example watch -- flags/`. Press Ctrl-C to stop it.

use client::Client;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env()?;
    let prefix = std::env::args().nth(1).unwrap_or_else(|| "flags/".to_owned());

    let mut mirror = client.mirror(&prefix).await?;
    let mut before = mirror.snapshot();
    println!("{} keys begin with {prefix}", before.len());
    loop {
        mirror.changed().await;
        let after = mirror.snapshot();
        for (key, value) in after.iter().filter(|(key, value)| before.get(key) != Some(value)) {
            println!("{key} has {} bytes", value.len());
        }
        for key in before.keys().filter(|key| !after.contains_key(key)) {
            println!("{key} is gone, {} are left", after.len());
        }
        before = after;
    }
}

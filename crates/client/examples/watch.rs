//! Maintains a local cache of all keys under a prefix, as an application might do for its configuration.
//!
//! Start a cluster with `mangrove dev` or set `MANGROVE_ENDPOINTS`, and then run
//! `cargo run -p mangrove-client --example watch -- flags/`. Press Ctrl-C to stop it.

use std::collections::BTreeMap;

use client::{Change, Client, Error, KeyRange, Listing, Row, WatchOptions};
use futures_util::TryStreamExt;
use model::Key;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env()?;
    let prefix = std::env::args().nth(1).unwrap_or_else(|| "flags/".to_owned());

    // The watch starts before the listing, so a concurrent write appears in at least one of them.
    let mut events = client.watch(prefix.as_bytes(), WatchOptions::default()).await?;
    let mut cache = list_etags(&client, &prefix).await?;
    println!("{} keys begin with {prefix}", cache.len());

    while let Some(event) = events.try_next().await? {
        match event.change {
            Change::Put { listed, .. } => {
                println!("{} has {} bytes", listed.key, listed.size);
                cache.insert(listed.key, listed.etag);
            }
            Change::Delete { key } => {
                cache.remove(&key);
                println!("{key} is gone, {} are left", cache.len());
            }
            // The node cannot resume the watch, so changes may have been missed.
            Change::Reset { .. } => cache = list_etags(&client, &prefix).await?,
            // The stream reconnects automatically, to another node if necessary.
            Change::Disconnected { reason } => println!("{reason}"),
        }
    }
    Ok(())
}

/// Returns the entity tag of every key that has the given prefix.
async fn list_etags(client: &Client, prefix: &str) -> Result<BTreeMap<Key, String>, Error> {
    let listing = Listing { range: KeyRange::prefix(prefix), ..Listing::default() };
    let rows = client.list_stream(&listing).try_filter_map(|row| async {
        Ok(if let Row::Item(item) = row { Some((item.key, item.etag)) } else { None })
    });
    rows.try_collect().await
}

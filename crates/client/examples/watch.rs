//! Holds a copy of all keys under a prefix, as a program does that reads its settings from Mangrove:
//! `cargo run -p mangrove-client --example watch -- flags/`, with a cluster that `mangrove dev` started, or with the one that
//! `MANGROVE_ENDPOINTS` names. Ctrl-C ends it.

use std::collections::BTreeMap;

use client::{Change, Client, Error, KeyRange, Listing, Row, WatchOptions};
use futures_util::TryStreamExt;
use model::Key;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env()?;
    let prefix = std::env::args().nth(1).unwrap_or_else(|| "flags/".to_owned());

    // First the watch, then the list: what is written in between is told by the one or shown by the other.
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
            // The node does not remember how far this watch had come.
            Change::Reset { .. } => cache = list_etags(&client, &prefix).await?,
            // It is connecting again by itself, to another node if need be.
            Change::Disconnected { reason } => println!("{reason}"),
        }
    }
    Ok(())
}

/// All keys under the prefix, and the versions of their values.
async fn list_etags(client: &Client, prefix: &str) -> Result<BTreeMap<Key, String>, Error> {
    let listing = Listing { range: KeyRange::prefix(prefix), ..Listing::default() };
    let rows = client.list_stream(&listing).try_filter_map(|row| async {
        Ok(if let Row::Item(item) = row { Some((item.key, item.etag)) } else { None })
    });
    rows.try_collect().await
}

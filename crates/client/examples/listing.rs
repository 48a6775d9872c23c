//! Demonstrates streaming listings, counting, and deleting a prefix.
//!
//! Start a cluster with `mangrove dev` or set `MANGROVE_ENDPOINTS`, and then run
//! `cargo run -p mangrove-client --example listing`.

use client::{Client, KeyRange, Listing, Row, Show};
use futures_util::{StreamExt, TryStreamExt};
use model::Key;

const PREFIX: &str = "listing/";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env()?;
    for number in 0..24 {
        let parity = if number % 2 == 0 { "even" } else { "odd" };
        let key = Key::new(format!("{PREFIX}{parity}/{number:02}"))?;
        client.put(&key, number.to_string()).await?;
    }
    let all = Listing { range: KeyRange::prefix(PREFIX), ..Listing::default() };
    println!("{} keys", client.count(&all.range).await?);

    // The stream keeps only one page in memory, regardless of the number of keys.
    let items = client.list_stream(&Listing { show: Show::Values, ..all.clone() });
    let sum = items.try_fold(0, |sum, row| async move {
        let value = if let Row::Item(item) = row { item.value } else { None };
        let text = value.and_then(|value| String::from_utf8(value.to_vec()).ok());
        Ok(sum + text.and_then(|text| text.parse::<u32>().ok()).unwrap_or(0))
    });
    println!("their values add up to {}", sum.await?);

    // A delimiter groups keys by their common prefix, like a directory listing.
    let delimited = Listing { delimiter: b"/".to_vec(), show: Show::Keys, ..all.clone() };
    let common_prefixes: Vec<Row> = client.list_stream(&delimited).try_collect().await?;
    common_prefixes.iter().for_each(|prefix| println!("{}", prefix.name()));

    // The stream is lazy, so it fetches only the pages that are consumed.
    let reversed = client.list_stream(&Listing { reverse: true, show: Show::Keys, ..all });
    let last_two: Vec<Row> = reversed.take(2).try_collect().await?;
    last_two.iter().for_each(|row| println!("{}", row.name()));

    println!("{} keys deleted", client.delete_prefix(PREFIX.as_bytes()).await?);
    Ok(())
}

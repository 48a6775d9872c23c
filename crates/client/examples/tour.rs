//! Demonstrates reading, writing, merging siblings, listing, and error handling.
//!
//! Start a cluster with `mangrove dev` or set `MANGROVE_ENDPOINTS`, and then run
//! `cargo run -p mangrove-client --example tour`.

use client::{Client, Error, PutOptions};
use futures_util::TryStreamExt;
use model::Key;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env()?;
    let key = Key::new("tour/greeting")?;

    client.put(&key, "hello").await?;
    let read = client.get(&key).await?;
    println!("{key} is {:?}", read.value.map(|value| value.bytes));

    // A write with the context token of a read replaces exactly the values that the read returned. These two
    // writes use the same token, so both remain as siblings until a later write merges them.
    let with_context = PutOptions { context: read.context, ..PutOptions::default() };
    client.put_with(&key, "one", &with_context).await?;
    client.put_with(&key, "two", &with_context).await?;
    let conflict = client.get_siblings(&key).await?;
    let mut values: Vec<&[u8]> = conflict.siblings.iter().map(|sibling| &sibling.value[..]).collect();
    values.sort_unstable();
    let merged = values.join(&b" and "[..]);
    client.put_with(&key, merged, &PutOptions { context: conflict.context, ..PutOptions::default() }).await?;

    let mut keys = std::pin::pin!(client.keys(b"tour/"));
    while let Some(item) = keys.try_next().await? {
        println!("{}: {} bytes", item.key, item.size);
    }

    match client.put(&key, vec![0; 32 << 20]).await {
        Err(Error::Problem(problem)) => println!("refused ({}): {}", problem.slug(), problem.detail),
        Err(error) => println!("the write may or may not have been stored: {error}"),
        Ok(_) => println!("the large value was accepted"),
    }
    client.delete(&key, None).await?;
    Ok(())
}

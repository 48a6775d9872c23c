//! Reads, writes, merges and lists: `cargo run -p mangrove-client --example tour`, with a cluster that `mangrove dev`
//! started, or with the one that `MANGROVE_ENDPOINTS` names.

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

    // A write with the context of a read replaces exactly what that read showed. Two that did not see each other both
    // stay, until one that saw both replaces them.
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
        Err(error) => println!("it may be stored, or not: {error}"),
        Ok(_) => println!("a large value was taken"),
    }
    client.delete(&key, None).await?;
    Ok(())
}

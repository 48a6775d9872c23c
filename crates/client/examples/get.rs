//! Prints one value, or gives up after a time limit. `clients/tests/test_networks.py` runs this program on faulty networks.
//!
//! Start a cluster with `mangrove dev` or set `MANGROVE_ENDPOINTS`, and then run
//! `cargo run -p mangrove-client --example get -- flags/theme 1.5`.

use std::time::Duration;

use client::Client;
use model::Key;
use tokio::time::timeout;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [key, seconds] = arguments.as_slice() else { return Err("usage: get KEY TIMEOUT_SECONDS".into()) };
    let key = Key::new(key.clone())?;
    let limit = Duration::try_from_secs_f64(seconds.parse()?)?;
    let client = Client::from_env()?;
    let reason = match timeout(limit, client.get(&key)).await {
        Ok(Ok(read)) => {
            let value = read.value.ok_or("the key has no value")?;
            println!("{}", String::from_utf8_lossy(&value.bytes));
            return Ok(());
        }
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    eprintln!("unavailable: {reason}");
    // Returning would drop the runtime, which waits for a lookup that is still running.
    std::process::exit(1)
}

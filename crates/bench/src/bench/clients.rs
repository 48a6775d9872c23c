//! Shares numbered requests among concurrent clients. The comparisons in `benches/` use this loop too.

use std::cell::Cell;

use futures_util::TryStreamExt;
use futures_util::stream::FuturesUnordered;

/// Calls `send` with the numbers 0, 1, 2 and so on, while `should_send` accepts them. Each client has one request in
/// flight. Returns the number of requests.
///
/// # Errors
/// Returns the first error of `send`, and abandons the requests in flight.
pub async fn run_clients<C, E>(
    clients: impl IntoIterator<Item = C>,
    should_send: impl Fn(u64) -> bool,
    send: impl AsyncFn(&mut C, u64) -> Result<(), E>,
) -> Result<u64, E> {
    let (next_number, should_send, send) = (&Cell::new(0), &should_send, &send);
    let run_client = |mut client| async move {
        while should_send(next_number.get()) {
            send(&mut client, next_number.replace(next_number.get() + 1)).await?;
        }
        Ok::<(), E>(())
    };
    clients.into_iter().map(run_client).collect::<FuturesUnordered<_>>().try_collect::<()>().await?;
    Ok(next_number.get())
}

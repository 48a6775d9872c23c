//! Spawns background tasks.

use futures_util::FutureExt;

/// Spawns a task, and discards its output. The future is boxed, because Tokio's code for running a task is otherwise
/// compiled four times for each type of future.
pub fn spawn(task: impl Future + Send + 'static) -> tokio::task::JoinHandle<()> {
    tokio::spawn(task.map(drop).boxed())
}

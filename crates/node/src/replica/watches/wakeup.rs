//! Wakes the dispatcher from a thread that does not belong to the runtime, such as a follower's replication thread.
//!
//! A notification from such a thread wakes two of Tokio's workers: one runs the task, and the other searches for more work.
//! A byte in a pipe wakes only the worker that polls the sockets.

use std::fs::File;
use std::io::{self, Write};
use std::sync::Arc;

use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::sync::Notify;

use crate::host::tasks;

/// Returns a callback that notifies `wakeup` and never blocks. Its task ends when the callback is dropped.
pub(super) fn through_pipe(wakeup: Arc<Notify>) -> io::Result<Box<dyn Fn() + Send + Sync>> {
    let (sender, mut receiver) = pipe::pipe()?;
    let sender = File::from(sender.into_nonblocking_fd()?);
    tasks::spawn(async move {
        while let Ok(1..) = receiver.read(&mut [0; 64]).await {
            wakeup.notify_one();
        }
    });
    // If the pipe is full, a notification is already pending.
    Ok(Box::new(move || drop((&sender).write_all(&[0]))))
}

//! Connects a thread that runs the `follow` protocol to its sockets. Each connection has a task, so the thread
//! never waits for a peer, and may block on the disk.
//!
//! The tasks of children run on the node's runtime, which has accepted their sockets. The thread runs the tasks of its
//! upstreams itself while it waits for events, so that a frame or a heartbeat wakes no other thread.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use command::exit::FatalError;
use follow::{Connection, DialError, Event, WINDOW_BYTES};
use service::FollowerConnection;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};

/// The size of one read from an upstream, and from a child, which sends little.
const UPSTREAM_READ_BYTES: usize = 64 << 10;
const CHILD_READ_BYTES: usize = 8 << 10;
/// The number of reads per connection that may wait for the thread. This bounds the thread's queue.
const QUEUED_READS_MAX: usize = 8;
/// Frames up to this size are copied into one write.
const COALESCED_BYTES_MAX: usize = 32 << 10;
/// How long a closed connection may take to deliver its last frame.
const LINGER: Duration = Duration::from_secs(1);

pub type InputSender = mpsc::UnboundedSender<Input>;

/// A message to the protocol's thread.
pub enum Input {
    /// The permit is released when the connection ends.
    Accepted {
        stream: Box<dyn FollowerConnection>,
        access_token: Option<String>,
        features: follow::LinkFeatures,
        permit: OwnedSemaphorePermit,
    },
    /// The permit of a read is released when the thread has processed the bytes.
    Event(Event, Option<OwnedSemaphorePermit>),
    /// The store has changed.
    Wake,
    Stop,
}

struct OpenConnection {
    writes: mpsc::UnboundedSender<Vec<Bytes>>,
    /// The bytes that have not been written to the socket yet.
    queued_bytes: Arc<AtomicU64>,
    largest_send: u64,
    _close_on_drop: DropGuard,
}

pub struct Connections {
    runtime: Handle,
    /// The runtime of the upstreams' tasks. Only `drop` takes it.
    local_runtime: Option<Runtime>,
    upstream_tasks: JoinSet<()>,
    inputs: InputSender,
    receiver: mpsc::UnboundedReceiver<Input>,
    open: HashMap<Connection, OpenConnection>,
    last_child_id: u64,
    /// The permits of the reads in the last batch of events.
    read_permits: Vec<OwnedSemaphorePermit>,
}

impl Connections {
    /// Creates an empty table whose children use the current runtime.
    pub fn new() -> Result<Self, FatalError> {
        let (inputs, receiver) = mpsc::unbounded_channel();
        let local_runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| FatalError::Failed(format!("cannot start a runtime: {error}")))?;
        Ok(Self {
            runtime: Handle::current(),
            local_runtime: Some(local_runtime),
            upstream_tasks: JoinSet::new(),
            inputs,
            receiver,
            open: HashMap::new(),
            last_child_id: 0,
            read_permits: Vec::new(),
        })
    }

    pub fn input_sender(&self) -> InputSender {
        self.inputs.clone()
    }

    /// Waits for an input or the timeout, and returns all waiting events. Returns `None` after `Input::Stop`.
    pub fn next_events(&mut self, timeout: Option<Duration>) -> Option<Vec<Event>> {
        self.read_permits.clear();
        let inputs = self.local_runtime.as_ref()?.block_on(receive(&mut self.receiver, timeout));
        let mut events = Vec::new();
        for input in inputs {
            match input {
                Input::Stop => return None,
                Input::Wake => {}
                Input::Event(event, permit) => {
                    match event {
                        Event::Closed { connection } => self.close(connection),
                        Event::DialFailed { id, .. } => self.close(Connection::Upstream(id)),
                        _ => {}
                    }
                    self.read_permits.extend(permit);
                    events.push(event);
                }
                Input::Accepted { stream, access_token, features, permit } => {
                    self.last_child_id += 1;
                    let task = self.register(Connection::Child(self.last_child_id));
                    self.runtime.spawn(async move {
                        task.run(stream, CHILD_READ_BYTES).await;
                        drop(permit);
                    });
                    events.push(Event::Accepted { id: self.last_child_id, access_token, features });
                }
            }
        }
        Some(events)
    }

    /// Opens the connection `Connection::Upstream(id)` with `dial`.
    pub fn dial<S: FollowerConnection + 'static>(
        &mut self,
        id: u64,
        dial: impl Future<Output = Result<S, DialError>> + Send + 'static,
    ) {
        let task = self.register(Connection::Upstream(id));
        let run = async move {
            match task.closed.run_until_cancelled(dial).await {
                Some(Ok(stream)) => {
                    let _ = task.inputs.send(Input::Event(Event::Connected { id }, None));
                    task.run(stream, UPSTREAM_READ_BYTES).await;
                }
                Some(Err(error)) => {
                    drop(task.inputs.send(Input::Event(Event::DialFailed { id, error }, None)))
                }
                None => {}
            }
        };
        while self.upstream_tasks.try_join_next().is_some() {}
        if let Some(runtime) = &self.local_runtime {
            self.upstream_tasks.spawn_on(run, runtime.handle());
        }
    }

    /// Closes all connections, and gives the upstreams up to `LINGER` to receive their last frames.
    pub fn close_all(&mut self) {
        self.open.clear();
        if let Some(runtime) = &self.local_runtime {
            runtime.block_on(std::mem::take(&mut self.upstream_tasks).join_all());
        }
    }

    pub fn send(&mut self, connection: Connection, chunks: Vec<Bytes>) {
        let Some(open) = self.open.get_mut(&connection) else { return };
        let bytes = chunks.iter().map(|chunk| chunk.len() as u64).sum();
        open.largest_send = open.largest_send.max(bytes);
        // The protocol's flow control stays below this limit, unless the peer acknowledges bytes that it has not
        // read.
        if open.queued_bytes.fetch_add(bytes, Ordering::Relaxed) > 2 * (WINDOW_BYTES + open.largest_send) {
            let _ = self.inputs.send(Input::Event(Event::Closed { connection }, None));
            return self.close(connection);
        }
        let _ = open.writes.send(chunks);
    }

    pub fn close(&mut self, connection: Connection) {
        self.open.remove(&connection);
    }

    fn register(&mut self, connection: Connection) -> ConnectionTask {
        let (writes, queued_writes) = mpsc::unbounded_channel();
        let (queued_bytes, closed) = (Arc::<AtomicU64>::default(), CancellationToken::new());
        let open = OpenConnection {
            writes,
            queued_bytes: Arc::clone(&queued_bytes),
            largest_send: 0,
            _close_on_drop: closed.clone().drop_guard(),
        };
        self.open.insert(connection, open);
        ConnectionTask { connection, inputs: self.inputs.clone(), queued_writes, queued_bytes, closed }
    }
}

impl Drop for Connections {
    fn drop(&mut self) {
        // Dropping the runtime would wait for a DNS lookup.
        self.local_runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

/// Waits for an input or the timeout, and returns all waiting inputs.
async fn receive(receiver: &mut mpsc::UnboundedReceiver<Input>, timeout: Option<Duration>) -> Vec<Input> {
    let mut inputs = Vec::new();
    if receiver.is_empty() && timeout != Some(Duration::ZERO) {
        let _ = tokio::time::timeout(
            timeout.unwrap_or(Duration::MAX),
            receiver.recv_many(&mut inputs, usize::MAX),
        )
        .await;
    }
    if inputs.is_empty() {
        // A busy thread must still serve its sockets, and must not take an unread link for a silent one. The first
        // yield polls the sockets, and the second runs the tasks that this has woken.
        tokio::task::yield_now().await;
        tokio::task::yield_now().await;
        inputs.extend(std::iter::from_fn(|| receiver.try_recv().ok()));
    }
    inputs
}

struct ConnectionTask {
    connection: Connection,
    inputs: InputSender,
    queued_writes: mpsc::UnboundedReceiver<Vec<Bytes>>,
    queued_bytes: Arc<AtomicU64>,
    closed: CancellationToken,
}

impl ConnectionTask {
    async fn run(mut self, stream: impl FollowerConnection, read_bytes: usize) {
        let (reader, writer) = tokio::io::split(stream);
        let linger = async {
            self.closed.cancelled().await;
            tokio::time::sleep(LINGER).await;
        };
        // Reading continues after the last write. Closing a socket with unread bytes would reset the
        // connection, and the peer could lose the last frame.
        tokio::select! {
            _ = read_all(reader, read_bytes, self.connection, &self.inputs) => {}
            Err(_) = write_all(writer, &mut self.queued_writes, &self.queued_bytes) => {}
            () = linger => {}
        }
        let _ = self.inputs.send(Input::Event(Event::Closed { connection: self.connection }, None));
    }
}

async fn read_all(
    mut reader: impl AsyncRead + Unpin,
    read_bytes: usize,
    connection: Connection,
    inputs: &InputSender,
) -> Option<()> {
    let (mut buffer, permits) = (vec![0; read_bytes], Arc::new(Semaphore::new(QUEUED_READS_MAX)));
    loop {
        let permit = Arc::clone(&permits).acquire_owned().await.ok()?;
        let length = reader.read(&mut buffer).await.ok().filter(|length| *length > 0)?;
        let bytes = Bytes::copy_from_slice(buffer.get(..length)?);
        inputs.send(Input::Event(Event::Received { connection, bytes }, Some(permit))).ok()?;
    }
}

async fn write_all(
    mut writer: impl AsyncWrite + Unpin,
    queued_writes: &mut mpsc::UnboundedReceiver<Vec<Bytes>>,
    queued_bytes: &AtomicU64,
) -> io::Result<()> {
    while let Some(mut chunks) = queued_writes.recv().await {
        if chunks.iter().map(Bytes::len).sum::<usize>() <= COALESCED_BYTES_MAX {
            chunks = vec![chunks.concat().into()];
        }
        for chunk in chunks {
            writer.write_all(&chunk).await?;
            queued_bytes.fetch_sub(chunk.len() as u64, Ordering::Relaxed);
        }
        writer.flush().await?;
    }
    writer.shutdown().await
}

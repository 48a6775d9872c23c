//! The accept loop. It applies the connection limits, and drains the connections on shutdown.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;

use crate::connections::{ConnectionActivity, Connections};
use crate::shares::{ConnectionShare, TokenConnections};
use crate::{ClientDrain, ClientSocket, LogThrottle, TlsConfig};

/// The delay after an accept error that is not specific to one connection, such as running out of file
/// descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum time to spend sending an error response on a rejected connection.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum number of concurrent error responses on rejected connections. Beyond this limit, the server
/// closes a rejected connection without a response.
const CONCURRENT_REJECTIONS_MAX: usize = 64;

/// The minimum time between two log lines about rejected connections.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The first byte of a TLS handshake. No HTTP method or Redis command starts with this byte.
pub const TLS_FIRST_BYTE: u8 = 0x16;

/// Connection limits, timeouts and TLS settings.
#[derive(Debug, Clone)]
pub struct ServeOptions {
    /// The maximum number of connections, at least 1. At the limit, the server evicts (closes) the connection
    /// that has been idle the longest. If none is idle, the new connection waits.
    pub connections_max: usize,
    /// The maximum number of connections from one address, at least 1. At the limit, the server evicts the
    /// connection from that address that has been idle the longest. If none is idle, it rejects the new
    /// connection.
    pub connections_per_address_max: usize,
    /// How long a connection must be idle before the server may evict it. Without this delay, a client could
    /// lose a request just after connecting, or in the short pause between two requests.
    pub idle_time_before_eviction: Duration,
    /// How long the server waits for a complete request head before it closes the connection. The idle time
    /// between requests counts too. The timeout must be longer than the time for which proxies keep idle
    /// connections, which is a minute or more. Otherwise the server could close a connection that a proxy is
    /// about to reuse. The Redis port applies it to unfinished commands and unauthenticated connections.
    pub header_timeout: Duration,
    /// How long a client may stop reading its response before the connection is closed.
    pub write_timeout: Duration,
    /// The timeout that exports use instead of `write_timeout`. An export cannot be resumed, and is often
    /// piped into a program that pauses.
    pub slow_reader_timeout: Duration,
    /// How long in-flight requests may continue after shutdown starts, before they are aborted.
    pub drain_timeout: Duration,
    /// Makes the server close connections during a drain, which precedes the shutdown.
    pub client_drain: ClientDrain,
    /// The TLS configuration. If it is set, the server accepts only TLS.
    pub tls: Option<Arc<TlsConfig>>,
}

impl Default for ServeOptions {
    fn default() -> Self {
        ServeOptions {
            connections_max: 4_096,
            connections_per_address_max: 3_072,
            idle_time_before_eviction: Duration::from_secs(1),
            header_timeout: Duration::from_secs(180),
            write_timeout: Duration::from_secs(30),
            slow_reader_timeout: Duration::from_secs(60 * 60),
            drain_timeout: Duration::from_secs(10),
            client_drain: ClientDrain::default(),
            tls: None,
        }
    }
}

/// A listening socket and the protocol that it speaks.
pub struct Port {
    listener: TcpListener,
    handler: Box<dyn Fn(Connection) -> BoxFuture<'static, io::Result<()>> + Send + Sync>,
}

impl Port {
    /// Creates a port. Each connection runs the future from `handler` in its own task.
    pub fn new<F: Future<Output = io::Result<()>> + Send + 'static>(
        listener: TcpListener,
        handler: impl Fn(Connection) -> F + Send + Sync + 'static,
    ) -> Self {
        Self { listener, handler: Box::new(move |connection| handler(connection).boxed()) }
    }
}

/// An accepted connection, before any TLS handshake.
pub struct Connection {
    pub socket: ClientSocket,
    pub address: SocketAddr,
    /// Whether the connection exceeds the per-address limit. The handler must then only send an error.
    pub is_over_limit: bool,
    pub activity: Arc<ConnectionActivity>,
    pub share: Arc<ConnectionShare>,
    pub close_signal: CloseSignal,
    pub options: Arc<ServeOptions>,
}

/// Tells a connection to close after its current request. The shutdown waits until all signals are dropped.
#[derive(Debug)]
pub struct CloseSignal(Option<watch::Receiver<()>>);

impl CloseSignal {
    /// Completes when the connection should close.
    pub async fn wait(&mut self) {
        match &mut self.0 {
            Some(receiver) => drop(receiver.changed().await),
            None => std::future::pending().await,
        }
    }
}

impl ClientSocket {
    /// Performs the TLS handshake. Returns `None` if the connection should close first, or if the client does not
    /// speak TLS. Such a client receives `refusal`.
    pub async fn accept_tls(
        mut self,
        tls: Arc<TlsConfig>,
        refusal: &[u8],
        close_signal: &mut CloseSignal,
    ) -> io::Result<Option<TlsStream<Self>>> {
        let handshake = async {
            let mut first_byte = [0];
            self.tcp().peek(&mut first_byte).await?;
            if first_byte == [TLS_FIRST_BYTE] {
                // The box keeps the state of the handshake out of each connection's task.
                return Box::pin(tls.accept(self)).await.map(Some);
            }
            self.refuse(refusal).await.map(|()| None)
        };
        tokio::select! {
            result = timeout(TLS_HANDSHAKE_TIMEOUT, handshake) => result?,
            () = close_signal.wait() => Ok(None),
        }
    }

    /// Sends a fixed response to the first request without parsing it, and closes the connection.
    pub async fn refuse(&mut self, response: &[u8]) -> io::Result<()> {
        // Closing with unread bytes would reset the connection, and the client would lose the response.
        let _bytes_read = self.read(&mut vec![0; 4_096]).await?;
        self.write_all(response).await?;
        self.shutdown().await
    }
}

/// Serves `ports` until `shutdown` completes, then stops accepting and drains the in-flight requests. Returns the
/// number of connections that were aborted because they did not finish in time.
pub async fn serve(ports: Vec<Port>, options: ServeOptions, shutdown: impl Future<Output = ()>) -> usize {
    let mut connections = Connections::new(
        options.connections_max,
        options.connections_per_address_max,
        options.idle_time_before_eviction,
    );
    let token_connections = TokenConnections::new(options.idle_time_before_eviction);
    let rejection_permits = Arc::new(Semaphore::new(CONCURRENT_REJECTIONS_MAX));
    let rejection_log = LogThrottle::new(REJECTION_LOG_INTERVAL);
    let options = Arc::new(options);
    let close_sender = watch::Sender::new(());
    let mut incoming = stream::select_all(ports.into_iter().map(|port| {
        let port = Arc::new(port);
        stream::poll_fn(move |context| {
            port.listener.poll_accept(context).map(|accepted| Some((Arc::clone(&port), accepted)))
        })
    }));
    let mut shutdown = pin!(shutdown);
    loop {
        let (port, accepted) = tokio::select! {
            () = &mut shutdown => break,
            Some(accepted) = incoming.next() => accepted,
            () = connections.reap_next() => continue,
            () = options.client_drain.elapsed() => {
                close_sender.send_replace(());
                continue;
            }
        };
        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                back_off_after_accept_error(&error).await;
                continue;
            }
        };
        let address_permit = tokio::select! {
            () = &mut shutdown => break,
            address_permit = connections.admit(address.ip()) => address_permit,
        };
        let activity = ConnectionActivity::new();
        let connection = (port.handler)(Connection {
            socket: ClientSocket::new(stream, Arc::clone(&activity), &options),
            address,
            is_over_limit: address_permit.is_none(),
            activity: Arc::clone(&activity),
            share: ConnectionShare::new(&token_connections, address.ip(), Arc::clone(&activity)),
            close_signal: CloseSignal(address_permit.is_some().then(|| close_sender.subscribe())),
            options: Arc::clone(&options),
        });
        let Some(address_permit) = address_permit else {
            if rejection_log.allows() {
                tracing::warn!(from = %address.ip(), "an address has reached its connection limit; rejecting further connections");
            }
            // Send an error response if possible. Close the connection without one if too many responses are
            // in progress, or if the server uses TLS, whose handshake is expensive.
            if let Some(rejection_permit) =
                Arc::clone(&rejection_permits).try_acquire_owned().ok().filter(|_| options.tls.is_none())
            {
                let send_rejection = timeout(REJECTION_TIMEOUT, connection);
                // The task holds the permit until the response has been sent or has timed out.
                connections.spawn_rejected(async move { drop((send_rejection.await, rejection_permit)) });
            }
            continue;
        };
        connections.spawn(address.ip(), address_permit, activity, async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, caller = %address, "connection ended");
            }
        });
    }
    drop(incoming);
    close_sender.send_replace(());
    if timeout(options.drain_timeout, close_sender.closed()).await.is_ok() {
        return 0;
    }
    connections.close_all()
}

async fn back_off_after_accept_error(error: &io::Error) {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    if !matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset) {
        tracing::warn!(%error, "accepting connections failed; trying again");
        tokio::time::sleep(ACCEPT_BACKOFF).await;
    }
}

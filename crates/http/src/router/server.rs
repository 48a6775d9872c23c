//! Serves HTTP on the connections that [`listener`] accepts.

use std::future::Future;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::Router;
use axum::body::{Body, HttpBody};
use axum::http::{HeaderValue, Request, StatusCode, header};
use bytes::Bytes;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use listener::{ActiveRequest, Connection, ConnectionActivity, Port, ServeOptions};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tower::Service;

use crate::request::extensions::ClientInfo;
use crate::response::TolerateSlowReader;
use crate::router::read_limit::ReadLimit;

/// The size limit of a connection's read buffer. If the request line and headers do not fit, the response is
/// 431.
const READ_BUFFER_BYTES_MAX: usize = 72 * 1024;

/// The problem document for a client that sends plain HTTP to an HTTPS port.
const HTTPS_REQUIRED_PROBLEM: &str = r#"{"type":"about:blank","title":"This node serves HTTPS","status":400,"detail":"This node serves HTTPS. Use https:// instead of http://."}"#;

/// Returns a port that serves `router`.
pub fn port(listener: TcpListener, router: Router) -> Port {
    let read_limit = ReadLimit::default();
    Port::new(listener, move |connection| serve_connection(connection, router.clone(), read_limit.clone()))
}

/// Serves `router` on a single port; see [`listener::serve`].
pub async fn serve(
    listener: TcpListener,
    router: Router,
    options: ServeOptions,
    shutdown: impl Future<Output = ()>,
) -> usize {
    listener::serve(vec![port(listener, router)], options, shutdown).await
}

/// Serves one connection until it closes or is upgraded. An upgraded connection belongs to the service, so it
/// no longer counts towards the connection limits and does not delay the shutdown.
async fn serve_connection(
    mut connection: Connection,
    router: Router,
    read_limit: ReadLimit,
) -> io::Result<()> {
    // A connection over the limit is served as usual, and `check_connection_limit` rejects its request.
    let client = ClientInfo {
        address: connection.address,
        over_connection_limit: connection.is_over_limit,
        share: connection.share,
    };
    let context = ConnectionContext { client, router, activity: connection.activity };
    let (options, shutdown) = (connection.options, &mut connection.close_signal);
    let Some(tls) = options.tls.clone() else {
        return serve_http(read_limit.apply_to(connection.socket), context, &options, shutdown.wait())
            .await
            .map_err(io::Error::other);
    };
    let length = HTTPS_REQUIRED_PROBLEM.len();
    let refusal = format!(
        "HTTP/1.1 400 Bad Request\r\nContent-Type: application/problem+json\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n\
         {HTTPS_REQUIRED_PROBLEM}"
    );
    let Some(stream) = connection.socket.accept_tls(tls, refusal.as_bytes(), shutdown).await? else {
        return Ok(());
    };
    serve_http(read_limit.apply_to(stream), context, &options, shutdown.wait())
        .await
        .map_err(io::Error::other)
}

/// The state shared by all requests on one connection.
struct ConnectionContext {
    client: ClientInfo,
    router: Router,
    activity: Arc<ConnectionActivity>,
}

/// Serves the requests on one connection. After `shutdown` completes, the connection closes as soon as the
/// current request has finished.
fn serve_http<S: AsyncRead + AsyncWrite + Send + Unpin + 'static, F: Future<Output = ()> + Send>(
    stream: S,
    ConnectionContext { client, router, activity }: ConnectionContext,
    options: &ServeOptions,
    shutdown: F,
) -> impl Future<Output = hyper::Result<()>> + Send + use<S, F> {
    let client_drain = options.client_drain.clone();
    let keeps_alive = !client.over_connection_limit;
    let service = service_fn(move |request: Request<Incoming>| {
        let is_draining = client_drain.is_active();
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(client.clone());
        let share = Arc::clone(&client.share);
        // This is `None` if the connection has been evicted. The request must then not run, because its
        // response would be lost.
        let started_request =
            activity.start_request().map(|active_request| (active_request, router.clone().call(request)));
        async move {
            let (active_request, response) =
                started_request.ok_or_else(|| io::Error::from(io::ErrorKind::ConnectionAborted))?;
            let Ok(mut response) = response.await;
            if (is_draining || share.is_refused()) && response.status() != StatusCode::SWITCHING_PROTOCOLS {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            if response.extensions().get::<TolerateSlowReader>().is_some() {
                active_request.tolerate_slow_reader();
            }
            Ok::<_, io::Error>(response.map(|body| ResponseBody { body, _active: active_request }))
        }
    });
    // TCP does not tell a half-close from a close. With `half_close`, the requests, long polls and watches of clients that
    // have left would keep their permits, so the end of the input cancels the request.
    let connection = http1::Builder::new()
        .keep_alive(keeps_alive)
        .timer(TokioTimer::new())
        .header_read_timeout(options.header_timeout)
        .max_buf_size(READ_BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    async move {
        let mut connection = pin!(connection);
        tokio::select! {
            biased;
            result = &mut connection => return result,
            () = shutdown => connection.as_mut().graceful_shutdown(),
        }
        connection.await
    }
}

/// A response body that keeps the request active until the body ends. Otherwise a connection that streams a
/// watch would count as idle between events, and could be evicted.
struct ResponseBody {
    body: Body,
    _active: ActiveRequest,
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

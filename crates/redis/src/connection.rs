//! Moves bytes between a client's socket and its session.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::ops::Range;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt;
use listener::{CloseSignal, Connection, ConnectionActivity};
use service::Service;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::{Instant, sleep_until, timeout};

use crate::Server;
use crate::memory::MemoryCharge;
use crate::parser::Parser;
use crate::session::Session;

const READ_BUFFER_BYTES: usize = 16 * 1024;
const READ_AHEAD_BYTES_MAX: usize = 256 * 1024;
/// The kernel probes a connection that has been idle for this long, as it does for Redis.
const KEEPALIVE_TIME: Duration = Duration::from_secs(300);
/// How long a closing connection discards input, so that unread bytes do not reset it before the last reply arrives.
const LINGER_TIME: Duration = Duration::from_secs(1);

/// Serves one connection until it closes.
pub(crate) async fn serve<S: Service>(connection: Connection, server: Arc<Server<S>>) -> io::Result<()> {
    let Connection { mut socket, address, is_over_limit, activity, share, mut close_signal, options } =
        connection;
    if is_over_limit {
        server.options.metrics.record_rejected_connection();
        return socket.refuse(b"-ERR max number of clients reached\r\n").await;
    }
    socket.enable_keepalive(KEEPALIVE_TIME);
    let _counted = server.options.metrics.open_connection();
    let session = Session::new(server, address, share);
    let input_timeout = options.header_timeout;
    let Some(tls) = options.tls.clone() else {
        return Client::new(socket, session).run(&activity, close_signal, input_timeout).await;
    };
    let refusal = b"-ERR this port requires TLS; use rediss:// or redis-cli --tls\r\n";
    let Some(stream) = socket.accept_tls(tls, refusal, &mut close_signal).await? else { return Ok(()) };
    Client::new(stream, session).run(&activity, close_signal, input_timeout).await
}

struct Client<T, S> {
    stream: T,
    session: Session<S>,
    parser: Parser,
    input: Box<[u8]>,
    /// The part of `input` that the parser has not seen.
    unparsed: Range<usize>,
    /// The bytes after `input` that arrived while the client was not reading its replies.
    read_ahead: VecDeque<u8>,
    read_ahead_memory: MemoryCharge,
}

enum Event {
    Input,
    Notifications,
    Closed,
}

impl<T: AsyncRead + AsyncWrite + Unpin, S: Service> Client<T, S> {
    fn new(stream: T, session: Session<S>) -> Self {
        Self {
            stream,
            read_ahead: VecDeque::new(),
            read_ahead_memory: session.new_request_charge(),
            session,
            parser: Parser::default(),
            input: vec![0; READ_BUFFER_BYTES].into(),
            unparsed: 0..0,
        }
    }

    async fn run(
        mut self,
        activity: &Arc<ConnectionActivity>,
        mut close_signal: CloseSignal,
        input_timeout: Duration,
    ) -> io::Result<()> {
        let mut should_close = pin!(close_signal.wait());
        // A subscriber is never idle, so it keeps this guard, which prevents its eviction.
        let mut active_request = None;
        let mut deadline = None;
        while !self.session.is_closing {
            // As in Redis, an idle connection stays open. One that holds memory or has no access must make progress.
            let must_progress = self.parser.is_inside_request()
                || self.session.is_in_transaction()
                || !self.session.has_access();
            deadline = must_progress.then(|| deadline.unwrap_or_else(|| Instant::now() + input_timeout));
            let event = tokio::select! {
                biased;
                () = &mut should_close => Event::Closed,
                event = poll_fn(|context| self.poll_event(context)) => event?,
                Some(()) = async { sleep_until(deadline?).await; Some(()) } => Event::Closed,
            };
            match event {
                Event::Closed => break,
                Event::Notifications => continue,
                Event::Input => {}
            }
            // An evicted connection must not run commands, because their replies would be lost.
            let Some(request) = active_request.take().or_else(|| activity.start_request()) else {
                return Ok(());
            };
            if self.run_pipeline().await? && self.session.has_access() {
                deadline = None;
            }
            active_request = self.session.is_subscribed().then_some(request);
        }
        poll_fn(|context| self.poll_send(context)).await?;
        self.stream.shutdown().await?;
        let has_input =
            self.stream.read(&mut self.input).now_or_never().is_some_and(|read| matches!(read, Ok(1..)));
        if self.session.is_closing || has_input {
            let _ = timeout(LINGER_TIME, tokio::io::copy(&mut self.stream, &mut tokio::io::sink())).await;
        }
        Ok(())
    }

    /// Sends replies and waits for something to do. It reads even while the client does not, because many clients send
    /// a whole pipeline first.
    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Event>> {
        if self.poll_send(context)?.is_pending() {
            if self.session.output.is_full() {
                return Poll::Pending;
            }
            if self.session.output.has_backlog() && !self.session.is_subscribed() {
                ready!(self.poll_read_ahead(context))?;
            }
        }
        if self.unparsed.is_empty() {
            let Poll::Ready(read_bytes) = self.poll_input(context)? else {
                ready!(self.session.poll_notifications(context));
                return Poll::Ready(Ok(Event::Notifications));
            };
            self.unparsed = 0..read_bytes;
        }
        Poll::Ready(Ok(if self.unparsed.is_empty() { Event::Closed } else { Event::Input }))
    }

    /// Stores input without running it, because a command is often far smaller than its reply. Completes when no more
    /// fits, so that commands must run.
    fn poll_read_ahead(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut chunk = [0; READ_BUFFER_BYTES];
        // The queue grows by doubling, so it is charged for twice its length.
        while self.read_ahead.len() + chunk.len() <= READ_AHEAD_BYTES_MAX
            && self.read_ahead_memory.set(2 * (self.read_ahead.len() + chunk.len())).is_ok()
        {
            let mut buffer = ReadBuf::new(&mut chunk);
            ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer))?;
            if buffer.filled().is_empty() {
                // The client has sent everything, and the pending write wakes this task.
                return Poll::Pending;
            }
            self.read_ahead.extend(buffer.filled());
        }
        Poll::Ready(Ok(()))
    }

    /// Refills `input`, and returns the number of bytes.
    fn poll_input(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.read_ahead.is_empty() {
            let mut buffer = ReadBuf::new(&mut self.input);
            ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer))?;
            return Poll::Ready(Ok(buffer.filled().len()));
        }
        let result = io::Read::read(&mut self.read_ahead, &mut self.input);
        if self.read_ahead.is_empty() {
            (self.read_ahead, self.read_ahead_memory) = (VecDeque::new(), self.session.new_request_charge());
        }
        Poll::Ready(result)
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let output = &mut self.session.output;
        while !output.sendable().is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, output.sendable()))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent_bytes => output.advance(sent_bytes),
            }
        }
        Pin::new(&mut self.stream).poll_flush(context)
    }

    /// Runs the commands that have arrived, and then waits for the disk. Returns whether there were any.
    async fn run_pipeline(&mut self) -> io::Result<bool> {
        let mut pipeline = None;
        let mut has_run_all = false;
        while !self.session.is_closing && !self.session.output.should_acknowledge() {
            let mut unparsed = self.input.get(self.unparsed.clone()).unwrap_or_default();
            let parsed = self.parser.parse(&mut unparsed, self.session.parser_limits());
            self.unparsed.start = self.unparsed.end - unparsed.len();
            match parsed {
                Ok(Some(request)) => {
                    if pipeline.is_none() {
                        pipeline = Some(self.session.begin_pipeline().await);
                    }
                    self.session.handle(request).await;
                }
                Ok(None) => {
                    self.charge_input();
                    // A full buffer suggests that more of the pipeline has arrived.
                    let may_have_more = self.unparsed.end == self.input.len();
                    let read =
                        may_have_more.then(|| poll_fn(|context| self.poll_input(context)).now_or_never());
                    let Some(read_bytes) = read.flatten() else {
                        has_run_all = true;
                        break;
                    };
                    if read_bytes.is_err() {
                        self.session.run_deferred().await;
                    }
                    self.unparsed = 0..read_bytes?;
                }
                Err(error) => self.session.handle_protocol_error(error).await,
            }
        }
        if self.session.output.retry_guard.has_late_replies() {
            // The deferred writes would otherwise share the deadline of these replies.
            self.session.output.acknowledge().await;
            // The next attempt to send reports a failure.
            let _ = poll_fn(|context| self.poll_send(context)).now_or_never();
        }
        self.session.run_deferred().await;
        self.charge_input();
        self.session.output.acknowledge().await;
        // The loop also ends early to send replies, and the client's pipeline then continues.
        if has_run_all || (self.unparsed.is_empty() && self.unparsed.end < self.input.len()) {
            self.session.output.retry_guard.end_pipeline();
        }
        Ok(pipeline.map(|pipeline| self.session.end_pipeline(pipeline)).is_some())
    }

    fn charge_input(&mut self) {
        if self.session.charge_input(self.parser.buffered_bytes()).is_err() {
            self.parser.skip_request();
        }
    }
}

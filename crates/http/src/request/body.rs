//! Reads request bodies within size and time limits.
//! Errors are returned as a `Problem`, an RFC 9457 error response.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use bytes::{Bytes, BytesMut};
use listener::Requester;
use service::{Resource, SharePermit, ShareShortage};
use tokio::sync::{Mutex, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout, timeout_at};

use crate::problem::{Problem, ProblemKind, overloaded, value_too_large};

/// The maximum number of bytes to drain from the body of a rejected request. Draining lets the client receive
/// the response instead of a connection reset.
const DRAIN_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The maximum time to spend draining such a body.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of bytes to preallocate based on `Content-Length`. Beyond this, the buffer grows only
/// as data arrives.
const PREALLOCATE_BYTES_MAX: usize = 1024 * 1024;

/// All request bodies share a memory budget. A request reserves this multiple of the bytes that it has
/// received, but never more than the declared length of its body. Reserving ahead means that an almost
/// complete upload is rarely rejected, while a client that sends nothing cannot use up the budget.
const RESERVE_AHEAD_FACTOR: usize = 16;

/// How long a body may stall before its request releases its concurrency permit.
const PERMIT_RELEASE_DELAY: Duration = Duration::from_millis(50);

/// How long a request may wait to reacquire its permit after the whole body has arrived.
const PERMIT_REACQUIRE_TIMEOUT: Duration = Duration::from_secs(1);

/// A body that arrives at least this fast never times out. This rate is half the speed of the slowest
/// supported link (64 kbit/s).
const BYTES_PER_SECOND_MIN: u32 = 4_000;

/// A request body, together with the request's concurrency permit.
pub(crate) struct RequestBody {
    body: Body,
    /// Whether reading has started. The first read sends `100 Continue` if the client expects it.
    read_started: bool,
    permit: RequestPermit,
    pub requester: Requester,
}

/// A request's permit from the semaphore that limits concurrent requests. It is released while the body is
/// stalled, so that slow clients do not block other requests.
#[derive(Default)]
struct RequestPermit {
    acquired: Option<OwnedSemaphorePermit>,
    /// The request's part of its token's share, which is released together with the permit.
    share: Option<SharePermit>,
    /// The semaphore from which to reacquire the permit. It is set only while the permit is released.
    reacquire_from: Option<Arc<Semaphore>>,
}

/// The size and time limits for reading a body.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BodyLimits {
    pub bytes_max: usize,
    /// The maximum time between two chunks.
    pub idle_timeout: Duration,
    /// The time limit for the whole body. It grows by one second for every [`BYTES_PER_SECOND_MIN`] bytes
    /// received.
    pub total_timeout: Duration,
}

/// A request body that the middleware and the handler share.
///
/// In axum the handler normally owns the body. Here the middleware needs the body too: it attaches the
/// request's permit to the body, and drains the unread part after an error.
#[derive(Clone)]
pub(crate) struct SharedBody(Arc<Mutex<RequestBody>>);

impl SharedBody {
    pub fn new(body: Body, requester: Requester) -> Self {
        SharedBody(Arc::new(Mutex::new(RequestBody {
            body,
            read_started: false,
            permit: RequestPermit::default(),
            requester,
        })))
    }

    /// Stores the request's permit in the body, which keeps it until the response is ready.
    pub fn attach_permit(&mut self, permit: OwnedSemaphorePermit, share: Option<SharePermit>) {
        if let Some(body) = Arc::get_mut(&mut self.0) {
            body.get_mut().permit = RequestPermit { acquired: Some(permit), share, reacquire_from: None };
        }
    }

    /// Returns `None` if the body is already locked.
    pub fn try_lock(self) -> Option<OwnedMutexGuard<RequestBody>> {
        self.0.try_lock_owned().ok()
    }

    /// See [`RequestBody::drain`].
    pub fn drain(self, expects_continue: bool) {
        if let Some(body) = Arc::into_inner(self.0) {
            body.into_inner().drain(expects_continue);
        }
    }
}

impl RequestBody {
    /// Reads the whole body. If the declared length exceeds the limit, this fails without reading anything.
    pub async fn read(&mut self, limits: &BodyLimits) -> Result<Bytes, Problem> {
        self.read_with_budget(limits, |_| Ok(())).await
    }

    /// Like `read`, but calls `reserve_memory` before it buffers each chunk. The argument is the total number
    /// of bytes that the request needs from the memory budget. An error from the callback aborts the read.
    pub async fn read_with_budget(
        &mut self,
        limits: &BodyLimits,
        mut reserve_memory: impl FnMut(usize) -> Result<(), Problem>,
    ) -> Result<Bytes, Problem> {
        let size_hint = self.body.size_hint();
        if size_hint.lower() > limits.bytes_max as u64 {
            return Err(value_too_large(limits.bytes_max));
        }
        let declared_len = size_hint.upper().and_then(|upper| usize::try_from(upper).ok());
        let declared_len = declared_len.unwrap_or(usize::MAX).min(limits.bytes_max);
        let mut first_chunk = Bytes::new();
        let mut buffer = BytesMut::new();
        let mut deadline = Instant::now() + limits.total_timeout;
        self.read_started = true;
        while let Some(chunk) = self.next_chunk(limits, deadline).await? {
            // The data is in either `first_chunk` or `buffer`, and the other one is empty.
            let buffered = first_chunk.len().max(buffer.len());
            if chunk.len() > limits.bytes_max.saturating_sub(buffered) {
                return Err(value_too_large(limits.bytes_max));
            }
            deadline += Duration::from_secs(chunk.len() as u64) / BYTES_PER_SECOND_MIN;
            let received = buffered + chunk.len();
            reserve_memory(received.max(declared_len.min(received.saturating_mul(RESERVE_AHEAD_FACTOR))))?;
            // Most values arrive in a single chunk, which is returned without copying.
            if first_chunk.is_empty() && buffer.is_empty() {
                first_chunk = chunk;
                continue;
            }
            if buffer.is_empty() {
                let capacity =
                    if size_hint.exact().is_some() { declared_len.min(PREALLOCATE_BYTES_MAX) } else { 0 };
                buffer.reserve(capacity.max(received));
                buffer.extend_from_slice(&first_chunk);
                first_chunk = Bytes::new();
            }
            buffer.extend_from_slice(&chunk);
        }
        self.permit.reacquire(&self.requester).await?;
        Ok(if buffer.is_empty() { first_chunk } else { buffer.freeze() })
    }

    async fn next_chunk(&mut self, limits: &BodyLimits, deadline: Instant) -> Result<Option<Bytes>, Problem> {
        loop {
            if self.body.is_end_stream() {
                return Ok(None);
            }
            let now = Instant::now();
            let chunk_deadline = deadline.min(now + limits.idle_timeout);
            let mut next_frame = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx));
            let frame =
                match timeout_at(chunk_deadline.min(now + PERMIT_RELEASE_DELAY), &mut next_frame).await {
                    Ok(frame) => frame,
                    Err(_) => {
                        self.permit.release();
                        timeout_at(chunk_deadline, next_frame)
                            .await
                            .map_err(|_| timeout_problem(limits, chunk_deadline == deadline))?
                    }
                };
            match frame {
                None => return Ok(None),
                Some(Err(error)) => return Err(read_error_problem(&error)),
                // Trailers are ignored.
                Some(Ok(frame)) => {
                    if let Ok(chunk) = frame.into_data() {
                        return Ok(Some(chunk));
                    }
                }
            }
        }
    }

    /// Drains the rest of a rejected request's body in the background.
    ///
    /// Without draining, closing the connection would reset it, and the client would lose the response.
    /// Nothing is drained if the client is still waiting for `100 Continue`. That client has not sent the
    /// body, and a read would tell it to start sending.
    pub fn drain(mut self, expects_continue: bool) {
        self.permit = RequestPermit::default();
        if self.body.is_end_stream() || (expects_continue && !self.read_started) {
            return;
        }
        tokio::spawn(timeout(DRAIN_TIMEOUT, async move {
            let mut remaining = DRAIN_BYTES_MAX;
            while let Some(Ok(frame)) = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await {
                let length = frame.data_ref().map_or(0, Bytes::len);
                match remaining.checked_sub(length) {
                    Some(new_remaining) => remaining = new_remaining,
                    None => break,
                }
            }
        }));
    }
}

impl RequestPermit {
    fn release(&mut self) {
        if let Some(permit) = self.acquired.take() {
            self.reacquire_from = Some(Arc::clone(permit.semaphore()));
            self.share = None;
        }
    }

    /// Acquires a permit again after `release`. This request waits in the semaphore's queue, whereas new
    /// requests never wait. It therefore gets the next free permit.
    async fn reacquire(&mut self, requester: &Requester) -> Result<(), Problem> {
        let Some(semaphore) = self.reacquire_from.take() else { return Ok(()) };
        let permit = timeout(PERMIT_REACQUIRE_TIMEOUT, semaphore.acquire_owned()).await;
        let permit = permit.ok().and_then(Result::ok).ok_or_else(overloaded)?;
        requester.charge_token(&mut self.share, Resource::Requests, 1).map_err(ShareShortage::refuse)?;
        self.acquired = Some(permit);
        Ok(())
    }
}

fn timeout_problem(limits: &BodyLimits, total_timeout_elapsed: bool) -> Problem {
    let cause = if total_timeout_elapsed {
        format!("The body arrived at less than {BYTES_PER_SECOND_MIN} bytes per second for too long")
    } else {
        format!("No part of the body arrived for {} s", limits.idle_timeout.as_secs_f32())
    };
    Problem::new(ProblemKind::RequestTimeout, format!("{cause}. Nothing was stored; send it again."))
}

fn read_error_problem(error: &axum::Error) -> Problem {
    Problem::new(
        ProblemKind::BadBody,
        format!(
            "The body was truncated or its framing is invalid ({error}). Nothing was stored; send the \
             request again."
        ),
    )
}

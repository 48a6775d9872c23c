//! Reading a value off the wire, within its limits of size and time.

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::IpAddr;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use bytes::{Bytes, BytesMut};
use futures_util::stream::empty;
use tokio::sync::{Mutex, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout, timeout_at};

use crate::layers::Admitted;
use crate::problem::{Problem, ProblemKind, overloaded, too_large};

/// How much of a refused body is read and thrown away, so that the client gets to see the answer
/// instead of a reset connection.
const DISCARD_BYTES_MAX: usize = 64 * 1024 * 1024;
/// For how long.
const DISCARD_TIME_MAX: Duration = Duration::from_secs(5);

/// Room that is made for a body because its length was announced; more only once it comes.
const ROOM_BYTES_MAX: usize = 1024 * 1024;

/// A body has memory for so many times what has come of it, if it announces as much: of those that come at the same time few are
/// refused with much of them sent, and who sends nothing has nothing.
const AHEAD: usize = 16;

/// For so long a request keeps its place while nothing of its body comes.
const PLACE_KEPT: Duration = Duration::from_millis(50);

/// For so long it waits for another one, once the body is there.
const PLACE_WAIT_MAX: Duration = Duration::from_secs(1);

/// A request's body.
pub(crate) struct Inbound {
    body: Body,
    /// Reading it has begun: a client that waits for "100 Continue" has been told to go on.
    begun: bool,
    place: Place,
    /// From where it comes.
    pub caller: Option<IpAddr>,
}

/// A request's place among those that are answered at once. While its client sends nothing others may have it.
#[derive(Debug, Default)]
struct Place {
    held: Option<OwnedSemaphorePermit>,
    freed: Option<Arc<Semaphore>>,
}

/// What a body may cost.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BodyLimits {
    pub bytes_max: usize,
    /// Between two pieces of it.
    pub idle_max: Duration,
    /// In all.
    pub time_max: Duration,
}

/// A body as the layer around a handler and the handler share it. It is not the handler's own, as axum would have it: what a refused
/// request has not read is read beside its answer, and while nothing comes its place is for others.
#[derive(Clone)]
pub(crate) struct SharedBody(Arc<Mutex<Inbound>>);

impl SharedBody {
    pub fn new(body: Body, caller: Option<IpAddr>) -> Self {
        SharedBody(Arc::new(Mutex::new(Inbound { body, begun: false, place: Place::default(), caller })))
    }

    /// The request has this place until it is answered.
    pub fn admitted(&mut self, place: OwnedSemaphorePermit) {
        if let Some(body) = Arc::get_mut(&mut self.0) {
            body.get_mut().place.held = Some(place);
        }
    }

    /// See [`Inbound::discard`].
    pub fn discard(self, waits_for_continue: bool) {
        if let Some(body) = Arc::into_inner(self.0) {
            body.into_inner().discard(waits_for_continue);
        }
    }
}

/// A request's body for its handler: nothing of it is read before that asks.
pub(crate) struct Upload(OwnedMutexGuard<Inbound>);

impl Upload {
    pub fn of(parts: &Parts) -> Result<Self, Problem> {
        let body = Admitted::of(parts)?.body.clone().unwrap_or_else(|| SharedBody::new(Body::empty(), None));
        body.0.try_lock_owned().map(Upload).map_err(|_| Problem::internal("a body that is read twice"))
    }
}

impl<S: Sync> FromRequestParts<S> for Upload {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        Upload::of(parts)
    }
}

impl Deref for Upload {
    type Target = Inbound;

    fn deref(&self) -> &Inbound {
        &self.0
    }
}

impl DerefMut for Upload {
    fn deref_mut(&mut self) -> &mut Inbound {
        &mut self.0
    }
}

impl Inbound {
    /// Reads it whole. An announced length over the limit is refused before anything is read.
    pub async fn read(&mut self, limits: &BodyLimits) -> Result<Bytes, Problem> {
        self.read_sharing(limits, |_| Ok(())).await
    }

    /// The same, where `share` is asked for memory for so many bytes before they are held. It may refuse.
    pub async fn read_sharing(
        &mut self,
        limits: &BodyLimits,
        mut share: impl FnMut(usize) -> Result<(), Problem>,
    ) -> Result<Bytes, Problem> {
        let hint = self.body.size_hint();
        if hint.lower() > limits.bytes_max as u64 {
            return Err(too_large(limits.bytes_max));
        }
        let announced = hint.upper().and_then(|upper| usize::try_from(upper).ok());
        let announced = announced.unwrap_or(usize::MAX).min(limits.bytes_max);
        let mut first = Bytes::new();
        let mut whole = BytesMut::new();
        let until = Instant::now() + limits.time_max;
        self.begun = true;
        while let Some(piece) = self.piece(limits, until).await? {
            let held = first.len().max(whole.len());
            if piece.len() > limits.bytes_max.saturating_sub(held) {
                return Err(too_large(limits.bytes_max));
            }
            let come = held + piece.len();
            share(come.max(announced.min(come.saturating_mul(AHEAD))))?;
            // Mostly the whole value comes in one piece, and is taken without a copy.
            if first.is_empty() && whole.is_empty() {
                first = piece;
                continue;
            }
            if whole.is_empty() {
                let room = if hint.exact().is_some() { announced.min(ROOM_BYTES_MAX) } else { 0 };
                whole.reserve(room.max(come));
                whole.extend_from_slice(&first);
                first = Bytes::new();
            }
            whole.extend_from_slice(&piece);
        }
        self.place.take_again().await?;
        Ok(if whole.is_empty() { first } else { whole.freeze() })
    }

    async fn piece(&mut self, limits: &BodyLimits, until: Instant) -> Result<Option<Bytes>, Problem> {
        loop {
            if self.body.is_end_stream() {
                return Ok(None);
            }
            let now = Instant::now();
            let at = until.min(now + limits.idle_max);
            let mut next = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx));
            let frame = match timeout_at(at.min(now + PLACE_KEPT), &mut next).await {
                Ok(frame) => frame,
                Err(_) => {
                    self.place.free();
                    timeout_at(at, next).await.map_err(|_| too_slow(limits))?
                }
            };
            match frame {
                None => return Ok(None),
                Some(Err(error)) => return Err(broken(&error)),
                // Trailers carry nothing for us.
                Some(Ok(frame)) => {
                    if let Ok(piece) = frame.into_data() {
                        return Ok(Some(piece));
                    }
                }
            }
        }
    }

    /// What remains of a refused request's body is read and thrown away beside the answer: a
    /// connection closed with bytes unread is reset, and the client would lose the answer. A
    /// client that still waits for "100 Continue" gets no chance to send it.
    pub fn discard(mut self, waits_for_continue: bool) {
        self.place = Place::default();
        if self.body.is_end_stream() || (waits_for_continue && !self.begun) {
            return;
        }
        tokio::spawn(timeout(DISCARD_TIME_MAX, async move {
            let mut left = DISCARD_BYTES_MAX;
            while let Some(Ok(frame)) = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await {
                let length = frame.data_ref().map_or(0, Bytes::len);
                match left.checked_sub(length) {
                    Some(rest) => left = rest,
                    None => break,
                }
            }
        }));
    }
}

impl Place {
    fn free(&mut self) {
        if let Some(place) = self.held.take() {
            self.freed = Some(Arc::clone(place.semaphore()));
        }
    }

    /// Who waits here goes before those that only begin.
    async fn take_again(&mut self) -> Result<(), Problem> {
        if let Some(places) = self.freed.take() {
            let place = timeout(PLACE_WAIT_MAX, places.acquire_owned()).await;
            self.held = Some(place.ok().and_then(Result::ok).ok_or_else(overloaded)?);
        }
        Ok(())
    }
}

fn too_slow(limits: &BodyLimits) -> Problem {
    Problem::new(
        ProblemKind::RequestTimeout,
        format!(
            "The body must come within {} s, without a pause of {} s. Nothing was stored; send it again, \
             over a faster link or as a smaller value.",
            limits.time_max.as_secs_f32(),
            limits.idle_max.as_secs_f32()
        ),
    )
}

fn broken(error: &axum::Error) -> Problem {
    Problem::new(
        ProblemKind::BadBody,
        format!(
            "The body broke off or its framing is wrong ({error}). Nothing was stored; send the request again."
        ),
    )
}

/// No body, and no word of how long the one of a GET would be: a HEAD and a 304 must not say another length than that.
pub(crate) fn unmeasured() -> Body {
    Body::from_stream(empty::<Result<Bytes, Infallible>>())
}

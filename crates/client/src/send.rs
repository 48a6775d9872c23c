//! The client: sending a request to one endpoint after the other until one answers.

use std::ffi::OsString;
use std::fmt;
use std::future::{Future, ready};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures_util::Stream;
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue, LOCATION, RETRY_AFTER};
use hyper::{Method, Request, StatusCode};
use tokio::time::timeout;

use crate::endpoint::{self, Endpoint};
use crate::error::{INTERRUPTED, STOPPED_ANSWERING, with_causes};
use crate::http::{Http, HttpError, Response};
use crate::{Error, Problem};

/// How long an endpoint may be silent before the next one is asked, too.
const NEXT_AFTER: Duration = Duration::from_secs(2);

/// Longest problem document that is read, in bytes.
const PROBLEM_BYTES_MAX: usize = 64 * 1024;

/// The pause before a read is tried again, and what it grows to by doubling. Each is cut by chance to between half of it and
/// all, so that clients that failed together do not come back together.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// How a client waits, what it takes, and what proves it and the nodes to each other.
#[derive(Clone)]
pub struct ClientOptions {
    /// Longest wait for a connection to one endpoint.
    pub connect_time_max: Duration,
    /// Longest time for a request to one endpoint, including its whole response. A slow transfer extends the default value, and any
    /// other only after [`Client::allow_slow_transfers`].
    pub request_time_max: Duration,
    /// How long after its beginning a read that failed at every endpoint may still be tried again; zero for never.
    /// Writes never are: one that was not answered may be stored.
    pub retry_time_max: Duration,
    /// Longest answer in bytes. All siblings of a key come in one answer, in base64.
    pub answer_bytes_max: usize,
    /// The access token, for nodes that ask for one.
    pub token: Option<String>,
    /// The authorities by which nodes are known over HTTPS, as the text of a PEM file. `None`: those of this machine.
    pub authorities: Option<Vec<u8>>,
}

impl fmt::Debug for ClientOptions {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("ClientOptions")
            .field("connect_time_max", &self.connect_time_max)
            .field("request_time_max", &self.request_time_max)
            .field("retry_time_max", &self.retry_time_max)
            .field("answer_bytes_max", &self.answer_bytes_max)
            .finish_non_exhaustive()
    }
}

impl Default for ClientOptions {
    /// 2 s to connect, 30 s a request, 5 s for further attempts, answers of 128 MiB, no token.
    fn default() -> Self {
        ClientOptions {
            connect_time_max: Duration::from_secs(2),
            request_time_max: Duration::from_secs(30),
            retry_time_max: Duration::from_secs(5),
            answer_bytes_max: 128 * 1024 * 1024,
            token: None,
            authorities: None,
        }
    }
}

/// A client of one cluster. Cheap to clone; clones share connections.
#[derive(Debug, Clone)]
pub struct Client {
    http: Http,
    /// `Authorization` of every request.
    proof: Option<HeaderValue>,
    pub(crate) endpoints: Arc<[Endpoint]>,
    /// For each endpoint, whether it has ever answered with success.
    answered: Arc<[AtomicBool]>,
    last: Arc<Mutex<Last>>,
    next_after: Duration,
    request_time_max: Duration,
    allows_slow_transfers: bool,
    retry_time_max: Duration,
    pub(crate) answer_bytes_max: usize,
}

/// The endpoint that answered last, with which the next request begins.
#[derive(Debug, Clone, Copy, Default)]
struct Last {
    at: usize,
    /// When it did; `None`: no endpoint has yet.
    heard: Option<Instant>,
}

/// A request, to be sent to any endpoint.
pub(crate) struct Call {
    pub method: Method,
    /// Path and query.
    pub target: String,
    pub headers: HeaderMap,
    pub body: Bytes,
    /// How long the node may take on purpose, beside the time for any request.
    pub waits: Duration,
}

impl Call {
    pub fn new(method: Method, target: impl Into<String>) -> Self {
        Call {
            method,
            target: target.into(),
            headers: HeaderMap::new(),
            body: Bytes::new(),
            waits: Duration::ZERO,
        }
    }

    /// With a header whose value came from outside.
    pub fn header(mut self, name: &'static str, value: &str) -> Result<Self, Error> {
        let value = HeaderValue::from_str(value)
            .map_err(|_| Error::BadRequest { reason: format!("{name} holds a byte that no header can") })?;
        self.headers.insert(name, value);
        Ok(self)
    }

    fn reads(&self) -> bool {
        self.method == Method::GET || self.method == Method::HEAD
    }
}

/// An answer that is no failure, read whole.
pub(crate) struct Answer {
    pub endpoint: String,
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Client {
    /// A client of these endpoints, each `host:port`, `http://host:port` or `https://host:port`. Connects to none yet.
    ///
    /// # Errors
    /// [`Error::BadEndpoint`] and [`Error::NoEndpoint`].
    pub fn new(endpoints: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, Error> {
        Self::with(endpoints, ClientOptions::default())
    }

    /// A client of the endpoints in the environment variable `MANGROVE_ENDPOINTS`, separated by commas, as the command
    /// line reads it; of `127.0.0.1:7710` where there is no such variable. `MANGROVE_TOKEN` holds an access token, where the nodes
    /// ask for one, and `MANGROVE_CA` names a PEM file with the authorities for HTTPS.
    ///
    /// # Errors
    /// As [`Client::new`], and [`Error::BadRequest`] where that file cannot be read.
    pub fn from_env() -> Result<Self, Error> {
        let said = |variable| std::env::var_os(variable).filter(|value| !value.is_empty());
        let read = |path: OsString| {
            std::fs::read(&path)
                .map_err(|error| Error::BadRequest { reason: format!("{}: {error}", path.display()) })
        };
        let token = said(endpoint::TOKEN).map(|token| token.to_string_lossy().into_owned());
        let authorities = said(endpoint::AUTHORITIES).map(read).transpose()?;
        let options = ClientOptions { token, authorities, ..ClientOptions::default() };
        Self::with(endpoint::of_environment(std::env::var_os(endpoint::VARIABLE)), options)
    }

    /// Whether every endpoint is reached by HTTPS.
    pub fn is_secure(&self) -> bool {
        self.endpoints.iter().all(Endpoint::is_secure)
    }

    /// As [`Client::new`], with other limits.
    ///
    /// # Errors
    /// As [`Client::new`].
    pub fn with(
        endpoints: impl IntoIterator<Item = impl AsRef<str>>,
        options: ClientOptions,
    ) -> Result<Self, Error> {
        Self::known_by(None, endpoints, options)
    }

    /// A client of the one node that has this certificate, given as the text of a PEM file: over HTTPS whoever proves to have it is
    /// trusted, whatever name and authority it has, and nobody else.
    ///
    /// # Errors
    /// As [`Client::new`], and [`Error::BadRequest`] where that is no certificate.
    pub fn of_node(endpoint: &str, certificate: &[u8], options: ClientOptions) -> Result<Self, Error> {
        Self::known_by(Some(certificate), [endpoint], options)
    }

    /// Of several endpoints the next one is asked, too, once one has not begun to answer a read for so long, 2 s by default, and the
    /// first answer counts. A write goes to one endpoint alone, which has answered something within this time.
    #[must_use]
    pub fn next_after(self, time: Duration) -> Self {
        Self { next_after: time, ..self }
    }

    fn known_by(
        certificate: Option<&[u8]>,
        endpoints: impl IntoIterator<Item = impl AsRef<str>>,
        options: ClientOptions,
    ) -> Result<Self, Error> {
        let endpoints: Result<Vec<_>, _> =
            endpoints.into_iter().map(|endpoint| Endpoint::parse(endpoint.as_ref())).collect();
        let endpoints: Arc<[Endpoint]> = endpoints?.into();
        if endpoints.is_empty() {
            return Err(Error::NoEndpoint);
        }
        let is_secure = endpoints.iter().any(Endpoint::is_secure);
        let tls = match certificate {
            Some(certificate) => endpoint::of_one_node(certificate)?,
            None => endpoint::config(options.authorities.as_deref(), is_secure)?,
        };
        Ok(Client {
            http: Http::new(tls, options.connect_time_max),
            proof: options.token.as_deref().map(proof).transpose()?,
            answered: endpoints.iter().map(|_| AtomicBool::new(false)).collect(),
            endpoints,
            last: Arc::default(),
            next_after: NEXT_AFTER,
            request_time_max: options.request_time_max,
            allows_slow_transfers: options.request_time_max == ClientOptions::default().request_time_max,
            retry_time_max: options.retry_time_max,
            answer_bytes_max: options.answer_bytes_max,
        })
    }

    /// Sends a call, to one endpoint after the other as long as that can do no harm. A read that none of them could
    /// answer is tried again after a pause.
    pub(crate) async fn send(&self, call: Call) -> Result<Answer, Error> {
        let began = Instant::now();
        let mut pause = PAUSE_MIN;
        loop {
            let error = match self.send_once(&call).await {
                Err(error) if call.reads() && may_pass(&error) => error,
                outcome => return outcome,
            };
            let wait = pause.mul_f64(rand::random_range(0.5..1.0)).max(asked_pause(&error));
            if began.elapsed().saturating_add(wait) >= self.retry_time_max {
                return Err(error);
            }
            tokio::time::sleep(wait).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// The same with every endpoint asked once.
    pub(crate) async fn send_once(&self, call: &Call) -> Result<Answer, Error> {
        if call.reads() {
            return self
                .first_whole(
                    call.waits,
                    |endpoint| self.open(endpoint, call, None),
                    |endpoint, begun| self.whole(endpoint, begun),
                )
                .await;
        }
        self.turn_to_one_that_answers().await;
        let mut failed = Error::NoEndpoint;
        for (at, endpoint) in self.in_order() {
            match self.send_to(endpoint, call).await {
                Ok(answer) => {
                    self.prefer(at);
                    return Ok(answer);
                }
                Err(error) if another_may_help(&error, false) => failed = telling(failed, error),
                Err(error) => return Err(error),
            }
        }
        Err(failed)
    }

    async fn send_to(&self, endpoint: &Endpoint, call: &Call) -> Result<Answer, Error> {
        self.whole(endpoint, self.open(endpoint, call, None).await?).await
    }

    /// An answer with its body, which is read here.
    async fn whole(&self, endpoint: &Endpoint, response: Response) -> Result<Answer, Error> {
        let (status, headers) = (response.status, response.headers.clone());
        let body = read(endpoint, response, self.answer_bytes_max).await?;
        Ok(Answer { endpoint: endpoint.as_str().to_owned(), status, headers, body })
    }

    /// Makes `request_time_max` bound the wait for a response and each pause within it, in place of the whole request. A large body
    /// gets the additional time that it needs at 32 kbit/s.
    #[must_use]
    pub fn allow_slow_transfers(self) -> Self {
        Self { allows_slow_transfers: true, ..self }
    }

    /// Sends a call to one endpoint, and gives its answer with the body still to come; a failure is read whole. `time`:
    /// the timeout, in place of the client's own.
    pub(crate) async fn open(
        &self,
        endpoint: &Endpoint,
        call: &Call,
        time: Option<Duration>,
    ) -> Result<Response, Error> {
        let mut request = Request::new(call.body.clone());
        *request.method_mut() = call.method.clone();
        *request.uri_mut() = endpoint.join(&call.target)?;
        *request.headers_mut() = call.headers.clone();
        if let Some(proof) = &self.proof {
            request.headers_mut().insert(AUTHORIZATION, proof.clone());
        }
        let may_be_slow = self.allows_slow_transfers || time.is_some();
        let time = time.unwrap_or(self.request_time_max.saturating_add(call.waits));
        let sent = if may_be_slow {
            self.http.send_while_progressing(request, time).await
        } else {
            self.http.send(request, time).await
        };
        let answered =
            self.endpoints.iter().zip(&*self.answered).find(|(one, _)| std::ptr::eq(*one, endpoint));
        let answered = answered.map(|(_, answered)| answered);
        let response = sent.map_err(|error| match answered {
            Some(answered) if answered.load(Ordering::Relaxed) => interrupted(endpoint.as_str(), &error),
            _ => unreachable(endpoint.as_str(), &error),
        })?;
        let status = response.status;
        if status.is_success() || status == StatusCode::NOT_MODIFIED {
            if let Some(answered) = answered {
                answered.store(true, Ordering::Relaxed);
            }
            return Ok(response);
        }
        let headers = response.headers.clone();
        let body = read(endpoint, response, PROBLEM_BYTES_MAX).await?;
        Err(failure(endpoint, call, status, &headers, &body))
    }
}

/// What shows an access token.
fn proof(token: &str) -> Result<HeaderValue, Error> {
    let token = token.trim_start_matches(model::text::BOM).trim();
    let mut bearer = HeaderValue::from_str(&format!("Bearer {token}")).map_err(|_| {
        let reason = "the access token is none: it holds more than one word".into();
        Error::BadRequest { reason }
    })?;
    bearer.set_sensitive(true);
    Ok(bearer)
}

async fn read(endpoint: &Endpoint, mut response: Response, limit_bytes: usize) -> Result<Bytes, Error> {
    let mut first = Bytes::new();
    let mut whole = BytesMut::new();
    while let Some(piece) = response.chunk().await.map_err(|error| interrupted(endpoint.as_str(), &error))? {
        if piece.len() > limit_bytes.saturating_sub(first.len().max(whole.len())) {
            return Err(Error::AnswerTooLarge { endpoint: endpoint.as_str().to_owned(), limit_bytes });
        }
        if first.is_empty() && whole.is_empty() {
            first = piece;
            continue;
        }
        if whole.is_empty() {
            whole.extend_from_slice(&first);
            first = Bytes::new();
        }
        whole.extend_from_slice(&piece);
    }
    Ok(if whole.is_empty() { first } else { whole.freeze() })
}

fn unreachable(endpoint: &str, error: &HttpError) -> Error {
    Error::Unreachable { endpoint: endpoint.to_owned(), reason: with_causes(error), sent: !error.is_unsent() }
}

/// See [`Error::is_interruption`].
fn interrupted(endpoint: &str, error: &HttpError) -> Error {
    let what = if error.is_unsent() { STOPPED_ANSWERING } else { INTERRUPTED };
    let reason = format!("{what}: {}", with_causes(error));
    Error::Unreachable { endpoint: endpoint.to_owned(), reason, sent: !error.is_unsent() }
}

/// The problem document of an answer, or what stands in its place.
fn failure(endpoint: &Endpoint, call: &Call, status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Error {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let documented = text(CONTENT_TYPE.as_str()) == Some("application/problem+json");
    let mut problem = match serde_json::from_slice::<Problem>(body) {
        Ok(problem) => problem,
        // An answer to HEAD has no document.
        Err(_) if documented && call.method == Method::HEAD => Problem {
            kind: String::new(),
            title: status.canonical_reason().unwrap_or("Unknown status").to_owned(),
            status: status.as_u16(),
            detail: "An answer to HEAD says no more; GET does.".to_owned(),
            instance: None,
            retry_after_s: None,
            context: None,
        },
        Err(_) => {
            // What follows may hold a login.
            let to = text(LOCATION.as_str()).and_then(|to| to.split(['?', '#']).next());
            let to = to.map_or_else(String::new, |to| format!(", which leads to {to}"));
            let reason = format!("status {status} without a problem document{to}");
            return Error::Decode { endpoint: endpoint.as_str().to_owned(), reason };
        }
    };
    problem.status = status.as_u16();
    problem.retry_after_s = text(RETRY_AFTER.as_str()).and_then(|seconds| seconds.parse().ok());
    problem.context = text("mangrove-context").map(str::to_owned);
    Error::Problem(Box::new(problem))
}

/// Whether the next endpoint may be asked after this failure. A write goes on only when it
/// certainly was not stored; a read also when the node failed.
pub(crate) fn another_may_help(error: &Error, reads: bool) -> bool {
    match error {
        Error::Unreachable { sent, .. } => reads || !sent,
        Error::Problem(problem) => {
            problem.is_for_others() || (reads && problem.status >= 500 && problem.status != 501)
        }
        Error::Decode { .. } => reads,
        _ => false,
    }
}

/// Whether the same endpoints may answer a read in a moment.
fn may_pass(error: &Error) -> bool {
    match error {
        Error::Unreachable { .. } => true,
        Error::Problem(problem) => matches!(problem.status, 503 | 504),
        _ => false,
    }
}

/// How long the node wants to be left alone.
fn asked_pause(error: &Error) -> Duration {
    match error {
        Error::Problem(problem) => Duration::from_secs(problem.retry_after_s.unwrap_or_default()),
        _ => Duration::ZERO,
    }
}

/// Of two failures the one that says more: what a node answered, then an answer that broke off, then a missing connection.
fn telling(earlier: Error, later: Error) -> Error {
    match (&earlier, &later) {
        (Error::Problem(_), Error::Unreachable { .. })
        | (Error::Unreachable { sent: true, .. }, Error::Unreachable { sent: false, .. }) => earlier,
        _ => later,
    }
}

// Answers that are read as they come, of any length.

/// Longest time for which a streamed answer may trickle.
const STREAM_TIME_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Longest time between two pieces of it.
const SILENCE_MAX: Duration = Duration::from_secs(30);

impl Client {
    /// Sends a call that reads, to the next endpoint until one begins to answer.
    pub(crate) async fn stream(
        &self,
        call: Call,
    ) -> Result<impl Stream<Item = Result<Bytes, Error>> + Send + use<>, Error> {
        let (endpoint, answer) = self.begun(&call, SILENCE_MAX, STREAM_TIME_MAX).await?;
        Ok(pieces(endpoint, answer))
    }

    /// The first endpoint that begins to answer a call that reads, and its answer, which may trickle for `time`. One that says
    /// nothing for the time of `silence` is given up.
    pub(crate) async fn begun(
        &self,
        call: &Call,
        silence: Duration,
        time: Duration,
    ) -> Result<(String, Response), Error> {
        self.first(call.waits, |endpoint| {
            let opened = timeout(silence, self.open(endpoint, call, Some(time)));
            async move {
                let opened = opened.await.unwrap_or_else(|_| Err(silent(endpoint.as_str(), silence)));
                opened.map(|answer| (endpoint.as_str().to_owned(), answer))
            }
        })
        .await
    }
}

/// An answer piece by piece. It ends after an error.
fn pieces(endpoint: String, answer: Response) -> impl Stream<Item = Result<Bytes, Error>> + Send {
    stream::unfold(Some((endpoint, answer)), |open| async {
        let (endpoint, mut answer) = open?;
        match piece(&endpoint, &mut answer, SILENCE_MAX).await {
            Ok(piece) => Some((Ok(piece?), Some((endpoint, answer)))),
            Err(error) => Some((Err(error), None)),
        }
    })
}

/// The next piece of an answer, which may take as long as `silence`; `None` at its end.
pub(crate) async fn piece(
    endpoint: &str,
    answer: &mut Response,
    silence: Duration,
) -> Result<Option<Bytes>, Error> {
    match timeout(silence, answer.chunk()).await {
        Ok(piece) => piece.map_err(|error| interrupted(endpoint, &error)),
        Err(_) => Err(silent(endpoint, silence)),
    }
}

// Which endpoint is asked, and when the next one is: a node that hangs takes connections and never answers.

impl Client {
    /// The endpoints with their places, the one that answered last first.
    fn in_order(&self) -> impl Iterator<Item = (usize, &Endpoint)> {
        self.endpoints.iter().enumerate().cycle().skip(self.last().at).take(self.endpoints.len())
    }

    /// Notes that the endpoint at this place has answered.
    fn prefer(&self, at: usize) {
        *self.last() = Last { at, heard: Some(Instant::now()) };
    }

    fn last(&self) -> MutexGuard<'_, Last> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The first answer to a read. The next endpoint is asked once one has failed, or has not answered for a while beyond the
    /// time that it may take on purpose; it may answer all the same.
    async fn first<'a, T, F>(
        &'a self,
        on_purpose: Duration,
        ask: impl Fn(&'a Endpoint) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        self.first_whole(on_purpose, ask, |_, answer| ready(Ok(answer))).await
    }

    /// The same where `ask` gives the beginning of an answer, and `read` the whole: once one has begun, others are asked only if it
    /// breaks off, however long it is.
    async fn first_whole<'a, B, T, F, G>(
        &'a self,
        on_purpose: Duration,
        ask: impl Fn(&'a Endpoint) -> F,
        read: impl Fn(&'a Endpoint, B) -> G,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<B, Error>>,
        G: Future<Output = Result<T, Error>>,
    {
        let (mut left, mut asked) = (self.in_order(), FuturesUnordered::new());
        let mut failed = Error::NoEndpoint;
        loop {
            let next = left.next();
            let pause = match next {
                Some(_) => self.next_after.saturating_add(on_purpose),
                None => Duration::MAX,
            };
            asked.extend(next.map(|(at, endpoint)| {
                let answer = ask(endpoint);
                async move { (at, endpoint, answer.await) }
            }));
            let (at, endpoint, begun) = match timeout(pause, asked.next()).await {
                Err(_) => continue,
                Ok(None) => return Err(failed),
                Ok(Some(answered)) => answered,
            };
            let answer = match begun {
                Ok(begun) => read(endpoint, begun).await,
                Err(error) => Err(error),
            };
            match answer {
                Ok(answer) => {
                    self.prefer(at);
                    return Ok(answer);
                }
                Err(error) if another_may_help(&error, true) => failed = telling(failed, error),
                Err(error) => return Err(error),
            }
        }
    }

    /// Before a write: begins with an endpoint that answers at all. One that hangs may do a write once it goes on, so that
    /// nobody else could be given it without its being done twice.
    async fn turn_to_one_that_answers(&self) {
        let heard = self.last().heard;
        if self.endpoints.len() < 2 || heard.is_some_and(|at| at.elapsed() < self.next_after) {
            return;
        }
        let call = Call::new(Method::GET, "/healthz");
        // Where none answers the write waits for one as long as any request does.
        let _ = self
            .first(Duration::ZERO, |endpoint| {
                let answer = timeout(self.next_after, self.send_to(endpoint, &call));
                async move {
                    match answer.await {
                        Err(_) => Err(silent(endpoint.as_str(), self.next_after)),
                        Ok(Err(error @ Error::Unreachable { sent: false, .. })) => Err(error),
                        // Whatever else it says, the write is told more.
                        Ok(_) => Ok(()),
                    }
                }
            })
            .await;
    }
}

/// An endpoint that has taken a request and says nothing.
fn silent(endpoint: &str, time: Duration) -> Error {
    let reason = format!("nothing came for {time:?}");
    Error::Unreachable { endpoint: endpoint.to_owned(), reason, sent: true }
}

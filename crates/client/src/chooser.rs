//! Chooses the endpoint for each request, for the client, for a follower's writes and for a bundle's publisher.
//!
//! Requests keep to one endpoint, because two members that receive successive writes to a key could keep both values as
//! siblings. They move on if that endpoint fails, or if it is *cut off*, which means that it cannot reach a majority of the
//! members or is still catching up with them. If the other endpoints are cut off too, they *fall back* to any endpoint. The
//! search for a better one then continues in the background, so that silent endpoints delay only the first requests of a
//! partition.

use std::collections::VecDeque;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Shared};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// The minimum time between the starts of two searches.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// How long requests wait for a search, unless a recent one has failed.
const SEARCH_WAIT_MAX: Duration = Duration::from_secs(2);
/// How long after its start a failed search counts as recent.
const SEARCH_LIFETIME: Duration = Duration::from_secs(15);
/// Each probe of a search has this head start over the next one, so that successive commands find the same endpoint.
const PROBE_HEAD_START: Duration = Duration::from_millis(400);
/// The minimum time between the starts of two rechecks.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Finds out, in bounded time, whether the endpoint with this index is ready and reaches a majority.
pub type Probe<'a> = &'a (dyn Fn(usize) -> BoxFuture<'static, bool> + Sync);

/// How a request may use the endpoints.
pub struct Plan<'a> {
    /// This is `None` if an endpoint that is cut off is as good as any other.
    pub probe: Option<Probe<'a>>,
    /// The time after which the next endpoint is tried in parallel. This is `None` unless the request is safe to repeat.
    pub hedge_delay: Option<Duration>,
    /// The number of failed attempts after which the request fails.
    pub failures_max: usize,
}

/// One attempt of a request.
#[derive(Debug, Clone, Copy)]
pub struct Attempt {
    /// The index of the endpoint.
    pub index: usize,
    /// Whether the endpoint must refuse the request while it is cut off.
    pub requires_majority: bool,
}

/// What an attempt means for its request and its endpoint.
pub enum Verdict<T, E> {
    /// The request has this result, and the endpoint stays in use.
    Answered(T),
    /// The request has this result, and later requests go to another endpoint.
    Failed(T),
    /// The endpoint has failed, and it is safe to send the request to another one.
    TryNext(E),
    /// The endpoint has refused an attempt that requires a majority.
    CutOff,
}

/// The choice among a list of endpoints. Clones share it.
#[derive(Debug, Clone)]
pub struct Chooser {
    count: usize,
    state: Arc<Mutex<State>>,
    /// The time at which the last shared probe ended. The running one holds the lock.
    probed_at: Arc<tokio::sync::Mutex<Option<Instant>>>,
}

#[derive(Debug, Default)]
struct State {
    current: usize,
    responded_at: Option<Instant>,
    /// The time of the first request since the current endpoint last responded.
    waiting_since: Option<Instant>,
    /// The last search, unless it has succeeded. Requests fall back while this is set.
    search: Option<Search>,
    rechecked_at: Option<Instant>,
    /// The current endpoint at the last call of `take_move`.
    reported: usize,
}

#[derive(Debug, Clone)]
struct Search {
    started_at: Instant,
    wait_until: Instant,
    completion: Shared<BoxFuture<'static, ()>>,
}

impl Chooser {
    /// Creates a chooser that starts with the first of `count` endpoints.
    pub fn new(count: usize) -> Self {
        Self { count: count.max(1), state: Arc::default(), probed_at: Arc::default() }
    }

    /// Returns the index of the endpoint that the next request tries first.
    pub fn current(&self) -> usize {
        self.state.lock().current
    }

    /// Moves to an endpoint that is presumed to reach a majority.
    pub fn move_to(&self, index: usize) {
        let mut state = self.state.lock();
        *state = State {
            current: index,
            responded_at: Some(Instant::now()),
            waiting_since: None,
            search: None,
            ..*state
        };
    }

    /// Moves on to the next endpoint if the one at `index` is still in use.
    pub fn leave(&self, index: usize) {
        let mut state = self.state.lock();
        if state.current == index {
            (state.current, state.responded_at, state.waiting_since) = ((index + 1) % self.count, None, None);
        }
    }

    /// Moves on if the current endpoint has left all requests unanswered for `limit`, including cancelled ones.
    /// Returns the index of the endpoint that was left.
    pub fn leave_if_silent(&self, limit: Duration) -> Option<usize> {
        let State { current, waiting_since, .. } = *self.state.lock();
        waiting_since.filter(|since| since.elapsed() >= limit)?;
        self.leave(current);
        Some(current)
    }

    /// Returns the previous and the current endpoint, if the choice has changed since the last call.
    pub(crate) fn take_move(&self) -> Option<(usize, usize)> {
        let mut state = self.state.lock();
        let current = state.current;
        let previous = std::mem::replace(&mut state.reported, current);
        (previous != current).then_some((previous, current))
    }

    pub(crate) fn has_responded_within(&self, limit: Duration) -> bool {
        self.state.lock().responded_at.is_some_and(|at| at.elapsed() < limit)
    }

    /// Waits until a probe has ended. This one runs only if no concurrent request completes its own.
    pub(crate) async fn share_probe(&self, probe: impl Future) {
        let needed_at = Instant::now();
        let mut probed_at = self.probed_at.lock().await;
        if probed_at.is_none_or(|at| at < needed_at) {
            probe.await;
            *probed_at = Some(Instant::now());
        }
    }

    pub(crate) fn is_falling_back(&self) -> bool {
        self.state.lock().search.is_some()
    }

    fn order_from(&self, first: usize) -> impl Iterator<Item = usize> + use<> {
        (first..self.count).chain(0..first)
    }

    /// Tries the endpoints until an attempt has a result. `start` sends the request, and `finish` judges the response. Only
    /// the first step is hedged, so a slow body causes no further attempt.
    ///
    /// # Errors
    /// Returns the error of each attempt if none has a result.
    pub async fn send<T, E, S: Future, F: Future<Output = Verdict<T, E>>>(
        &self,
        plan: Plan<'_>,
        start: impl Fn(Attempt) -> S,
        finish: impl Fn(Attempt, S::Output) -> F,
    ) -> Result<T, Vec<E>> {
        self.send_queued(plan, |_| ready(Ok(())), |attempt, ()| start(attempt), finish).await
    }

    /// Like `send`, but each attempt first waits for a permit from `acquire`. That wait says nothing about the endpoint, so
    /// it is not hedged, and its failure ends the request's attempts without a move to another endpoint.
    pub(crate) async fn send_queued<T, E, P, A, S, F>(
        &self,
        plan: Plan<'_>,
        acquire: impl Fn(Attempt) -> A,
        start: impl Fn(Attempt, P) -> S,
        finish: impl Fn(Attempt, S::Output) -> F,
    ) -> Result<T, Vec<E>>
    where
        A: Future<Output = Result<P, E>>,
        S: Future,
        F: Future<Output = Verdict<T, E>>,
    {
        let probe = plan.probe.filter(|_| self.count > 1);
        if let Some(probe) = probe
            && self.is_falling_back()
        {
            self.search(probe).await;
        }
        let requires_majority = probe.is_some() && !self.is_falling_back();
        let (first, permit) =
            self.queue_at_current(probe, requires_majority, &acquire).await.map_err(|error| vec![error])?;
        let mut untried: VecDeque<_> =
            self.order_from(first.index).skip(1).map(|index| Attempt { index, requires_majority }).collect();
        let (mut in_flight, mut queued, mut errors) =
            (FuturesUnordered::new(), FuturesUnordered::new(), Vec::new());
        let mut permitted = Some((first, permit));
        while errors.len() < plan.failures_max {
            if let Some((attempt, permit)) = permitted.take() {
                self.state.lock().waiting_since.get_or_insert_with(Instant::now);
                let previous = self.current();
                in_flight.push(start(attempt, permit).map(move |response| (attempt, previous, response)));
            } else if queued.is_empty()
                && let Some(attempt) = untried.pop_front()
            {
                queued.push(acquire(attempt).map(move |permit| (attempt, permit)));
            }
            let hedge_delay = plan.hedge_delay.filter(|_| queued.is_empty() && !untried.is_empty());
            let (attempt, previous, response) = tokio::select! {
                biased;
                Some(next) = in_flight.next() => next,
                Some((attempt, permit)) = queued.next() => {
                    match permit {
                        Ok(permit) => permitted = Some((attempt, permit)),
                        Err(error) => {
                            errors.push(error);
                            untried.clear();
                        }
                    }
                    continue;
                }
                () = sleep(hedge_delay.unwrap_or_default()), if hedge_delay.is_some() => continue,
                else => break,
            };
            match finish(attempt, response).await {
                Verdict::Answered(result) => {
                    self.record_response(attempt.index, previous);
                    return Ok(result);
                }
                Verdict::Failed(result) => {
                    self.leave(attempt.index);
                    return Ok(result);
                }
                Verdict::TryNext(error) => {
                    self.leave(attempt.index);
                    errors.push(error);
                }
                Verdict::CutOff => {
                    let Some(probe) = probe.filter(|_| attempt.requires_majority) else { continue };
                    self.record_response(attempt.index, previous);
                    if self.current() == attempt.index {
                        self.search(probe).await;
                    }
                    // An endpoint that is cut off is better than none.
                    untried.push_back(Attempt { requires_majority: false, ..attempt });
                    let current = self.current();
                    untried.make_contiguous().sort_by_key(|attempt| attempt.index != current);
                }
            }
        }
        Err(errors)
    }

    /// Waits for the permit of a request's first attempt, and changes queues if the choice moves meanwhile.
    async fn queue_at_current<P, E, A: Future<Output = Result<P, E>>>(
        &self,
        probe: Option<Probe<'_>>,
        requires_majority: bool,
        acquire: &impl Fn(Attempt) -> A,
    ) -> Result<(Attempt, P), E> {
        // The choice keeps moving while all endpoints fail, so the number of changes is bounded.
        let mut changes = 0;
        loop {
            let attempt = Attempt { index: self.current(), requires_majority };
            let has_moved = move || changes < self.count && self.current() != attempt.index;
            let mut permit = std::pin::pin!(acquire(attempt));
            while !has_moved() {
                match timeout(RECHECK_INTERVAL, &mut permit).await {
                    Ok(_) if has_moved() => break,
                    Ok(permit) => return Ok((attempt, permit?)),
                    // Writes to a hung node could otherwise hold all of its permits until they time out.
                    Err(_) => {
                        if let Some(probe) = probe.filter(|_| !self.has_responded_within(RECHECK_INTERVAL)) {
                            self.recheck(probe);
                        }
                    }
                }
            }
            changes += 1;
        }
    }

    /// `previous` was the current endpoint when the attempt started. A late response must not undo a move to an endpoint
    /// that works.
    fn record_response(&self, index: usize, previous: usize) {
        let mut state = self.state.lock();
        if [index, previous].contains(&state.current) || state.responded_at.is_none() {
            (state.current, state.responded_at, state.waiting_since) = (index, Some(Instant::now()), None);
        }
    }

    /// Looks for an endpoint that reaches a majority, and moves to it.
    async fn search(&self, probe: Probe<'_>) {
        let now = Instant::now();
        let is_current = |search: &Search| {
            now < search.started_at + SEARCH_INTERVAL || search.completion.clone().now_or_never().is_none()
        };
        let search = {
            let mut state = self.state.lock();
            let search = match state.search.take() {
                Some(search) if is_current(&search) => search,
                previous => {
                    let recent = previous.filter(|search| now < search.started_at + SEARCH_LIFETIME);
                    let wait_until = recent.map_or(now + SEARCH_WAIT_MAX, |search| search.wait_until);
                    // The current endpoint comes first, so that it stays in use if the partition has ended.
                    let probes = self.order_from(state.current).map(|index| (index, probe(index))).collect();
                    let task = tokio::spawn(self.clone().move_to_first_success(probes));
                    Search { started_at: now, wait_until, completion: task.map(drop).boxed().shared() }
                }
            };
            state.search.insert(search).clone()
        };
        if now < search.wait_until {
            let _ = timeout_at(search.wait_until, search.completion).await;
        }
    }

    /// Probes the current endpoint in the background, and moves on if it is unready or silent while another one is ready.
    /// Unlike a search, a recheck neither delays requests nor makes them fall back.
    pub(crate) fn recheck(&self, probe: Probe<'_>) {
        // A request may be dropped outside its runtime.
        let Ok(runtime) = Handle::try_current() else { return };
        let current = {
            let mut state = self.state.lock();
            let is_recent = state.rechecked_at.is_some_and(|at| at.elapsed() < RECHECK_INTERVAL);
            if self.count < 2 || state.search.is_some() || is_recent {
                return;
            }
            state.rechecked_at = Some(Instant::now());
            state.current
        };
        let probes = self.order_from(current).map(|index| (index, probe(index))).collect();
        runtime.spawn(self.clone().move_to_first_success(probes));
    }

    async fn move_to_first_success(self, mut probes: VecDeque<(usize, BoxFuture<'static, bool>)>) {
        let mut in_flight = FuturesUnordered::new();
        loop {
            if let Some((index, probe)) = probes.pop_front() {
                in_flight.push(async move { probe.await.then_some(index) });
            }
            match timeout(PROBE_HEAD_START, in_flight.next()).await {
                Ok(Some(Some(index))) => return self.move_to(index),
                Ok(None) => return,
                _ => {}
            }
        }
    }

    /// Keeps searching until requests no longer fall back. A long request uses this to learn when to start again.
    pub(crate) async fn search_until_found(&self, probe: Probe<'_>) {
        while self.is_falling_back() {
            self.search(probe).await;
            sleep(SEARCH_INTERVAL / 4).await;
        }
    }
}

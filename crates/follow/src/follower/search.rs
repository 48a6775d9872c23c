//! Finds an upstream: dials the candidates, follows redirects, and backs off between searches.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rand::seq::SliceRandom;
use rand::{Rng, RngExt};

use super::failure::{Failure, FailureKind};
use crate::codec::{FrameReader, HANDSHAKE_BYTES_MAX};
use crate::event::{Action, Connection};
use crate::frames::{Address, Control, EXCLUDED_RELAYS_MAX, Refusal, UpstreamFrame, Welcome};
use crate::lineage::Lineage;
use crate::rules::{Rule, Rules};

/// If a dial takes longer than this, the next candidate is tried in parallel. A dead node then costs little
/// time, and a slow link can still succeed.
const HEDGE_DELAY: Duration = Duration::from_secs(1);
/// The same for an attempt that has connected, because the node may die before it answers.
const CONNECTED_HEDGE_DELAY: Duration = Duration::from_secs(4);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const REDIRECTS_MAX: u8 = 8;
/// How often one search asks a node again because the relay that it offered was unusable.
const RETRIES_PER_SEARCH: u8 = 4;
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// The backoff of a follower that has an upstream and looks for a better one.
const IMPROVEMENT_BACKOFF_MIN: Duration = Duration::from_secs(4);
const IMPROVEMENT_BACKOFF_MAX: Duration = Duration::from_secs(300);
/// The backoff of a follower whose only reason to move is a nearer seed. It spreads the moves of a fleet.
const NEARER_BACKOFF_MIN: Duration = Duration::from_secs(16);
const NEARER_BACKOFF_MAX: Duration = Duration::from_secs(60);
const FAILURES_MAX: usize = 4;

/// What a search looks for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    Any,
    /// An upstream that is fresher, or fewer hops from a member.
    Better,
    /// An upstream in the branch of a near seed, or of any seed if none is known to be near.
    Nearer,
}

#[derive(Clone)]
struct Candidate {
    address: Address,
    /// The nodes whose redirects led here, in order.
    referrers: Vec<Address>,
}

struct Attempt {
    candidate: Candidate,
    started_at: Duration,
    is_connected: bool,
    /// Whether the search has moved on to other candidates.
    is_hedged: bool,
    reader: FrameReader,
    received_bytes: u64,
}

/// An upstream that has accepted the follower.
pub(super) struct Accepted {
    pub address: Address,
    pub welcome: Welcome,
    /// The connection's buffered bytes, and the number of all bytes that it has received.
    pub stream: (FrameReader, u64),
}

pub(super) struct Search {
    seeds: Vec<Address>,
    /// The indexes of the seeds that are known to be near.
    pub near_seeds: Vec<usize>,
    /// The index of the seed that has led to the last upstream.
    pub entry_seed: Option<usize>,
    /// The URL of the last lost upstream's own upstream, if that is outside the branches of all seeds.
    outside_url: Option<String>,
    /// Whether the last upstream is outside the branches of all seeds, as a member is for a site whose relays have failed.
    is_outside: bool,
    pub goal: Goal,
    rules: Rules,
    attempts: BTreeMap<u64, Attempt>,
    last_connection: u64,
    candidates: VecDeque<Candidate>,
    /// The relays to which upstreams should not redirect during this search.
    pub excluded: Vec<String>,
    retries_left: u8,
    is_running: bool,
    /// The start of the next search, if one is scheduled.
    next_start_at: Option<Duration>,
    /// The numbers of searches without and with an upstream since the follower last had a satisfactory one. They are
    /// separate, so that an outage does not delay the search for a better upstream.
    search_count: u32,
    improvement_count: u32,
    /// The number of searches for a nearer upstream since a near one has lasted.
    pub nearer_count: u32,
    /// The lineage that a seed has reported most recently.
    pub confirmed_lineage: Option<Lineage>,
    /// The latest failure of each of the last few addresses, oldest first.
    pub failures: Vec<Failure>,
}

impl Search {
    pub fn new(seeds: Vec<Address>, rules: Rules) -> Self {
        Self {
            seeds,
            near_seeds: Vec::new(),
            entry_seed: None,
            outside_url: None,
            is_outside: false,
            goal: Goal::Any,
            rules,
            attempts: BTreeMap::new(),
            last_connection: 0,
            candidates: VecDeque::new(),
            excluded: Vec::new(),
            retries_left: 0,
            is_running: false,
            next_start_at: Some(Duration::ZERO),
            search_count: 0,
            improvement_count: 0,
            nearer_count: 0,
            confirmed_lineage: None,
            failures: Vec::new(),
        }
    }

    /// Starts a search now. It tries `hint` first and then the seeds, the near ones first, but `avoided` last.
    /// `hint` came from the node at `hinted_by`. If it leads out of the seeds' branches, it is tried after the seeds.
    pub fn start(
        &mut self,
        hint: Option<(Address, &Address)>,
        avoided: Option<&Address>,
        rng: &mut impl Rng,
    ) {
        let mut seeds = self.seeds.clone();
        seeds.shuffle(rng);
        let is_near =
            |seed: &Address| self.seed_index(seed).is_some_and(|index| self.near_seeds.contains(&index));
        seeds.retain(|seed| self.goal != Goal::Nearer || self.near_seeds.is_empty() || is_near(seed));
        seeds.sort_by_key(|seed| (avoided.is_some_and(|avoided| avoided.url == seed.url), !is_near(seed)));
        self.outside_url = None;
        if let Some((hint, hinted_by)) = hint.filter(|(hint, hinted_by)| !self.is_downgrade(hinted_by, hint))
        {
            let has_lost_seed = avoided.is_some() && self.seed_index(hinted_by).is_some();
            if (has_lost_seed || self.is_outside) && self.seed_index(&hint).is_none() {
                self.outside_url = Some(hint.url.clone());
                let usable_count = seeds.iter().filter(|seed| seed.url != hinted_by.url).count();
                seeds.insert(usable_count, hint);
            } else {
                seeds.retain(|seed| seed.url != hint.url);
                seeds.insert(0, hint);
            }
        }
        self.candidates =
            seeds.into_iter().map(|address| Candidate { address, referrers: Vec::new() }).collect();
        self.excluded = avoided.map(|avoided| avoided.url.clone()).into_iter().collect();
        (self.is_running, self.next_start_at, self.retries_left) = (true, None, RETRIES_PER_SEARCH);
    }

    /// Replaces the seeds. Each keeps its index.
    pub fn set_seeds(&mut self, seeds: Vec<Address>) {
        if seeds != self.seeds {
            self.seeds = seeds;
            self.search_count = 0;
        }
    }

    fn seed_index(&self, address: &Address) -> Option<usize> {
        self.seeds.iter().position(|seed| seed.url == address.url)
    }

    pub fn knows_nearer_seed(&self) -> bool {
        let is_far = self.entry_seed.is_some_and(|index| !self.near_seeds.contains(&index));
        self.is_outside || (is_far && !self.near_seeds.is_empty())
    }

    /// Changes the goal. A search for a nearer upstream shares neither its candidates nor its backoff with the others.
    pub fn set_goal(&mut self, goal: Goal, actions: &mut Vec<Action>) {
        if (std::mem::replace(&mut self.goal, goal) == Goal::Nearer) != (goal == Goal::Nearer) {
            self.stop(actions);
        }
    }

    /// Cancels the running search and the scheduled one.
    pub fn stop(&mut self, actions: &mut Vec<Action>) {
        let ids = std::mem::take(&mut self.attempts).into_keys();
        actions.extend(ids.map(|id| Action::Close { connection: Connection::Upstream(id) }));
        self.candidates.clear();
        (self.is_running, self.next_start_at) = (false, None);
    }

    pub fn reset_backoff(&mut self) {
        (self.search_count, self.improvement_count) = (0, 0);
    }

    /// Schedules a search after the backoff, unless one is running or scheduled.
    pub fn schedule(&mut self, now: Duration, rng: &mut impl Rng) {
        if self.is_running || self.next_start_at.is_some() {
            return;
        }
        let (min, max, count) = match self.goal {
            Goal::Nearer => (NEARER_BACKOFF_MIN, NEARER_BACKOFF_MAX, &mut self.nearer_count),
            Goal::Better => (IMPROVEMENT_BACKOFF_MIN, IMPROVEMENT_BACKOFF_MAX, &mut self.improvement_count),
            Goal::Any => (BACKOFF_MIN, BACKOFF_MAX, &mut self.search_count),
        };
        let backoff = min.saturating_mul(1 << (*count).min(16)).min(max);
        *count = count.saturating_add(1);
        self.next_start_at = Some(now + backoff.mul_f64(rng.random_range(0.25..1.0)));
    }

    /// Handles the timers, and dials the next candidate unless another attempt is promising.
    pub fn poll(&mut self, now: Duration, rng: &mut impl Rng, actions: &mut Vec<Action>) {
        if self.next_start_at.is_some_and(|start_at| start_at <= now) {
            self.start(None, None, rng);
        }
        let due = self.attempts.iter().filter(|(_, attempt)| attempt.deadline() <= now);
        for (id, started_at) in due.map(|(id, attempt)| (*id, attempt.started_at)).collect::<Vec<_>>() {
            if now >= started_at + ATTEMPT_TIMEOUT {
                self.fail(id, FailureKind::TimedOut, actions);
            } else if let Some(attempt) = self.attempts.get_mut(&id) {
                attempt.is_hedged = true;
                let candidate = attempt.candidate.clone();
                self.ask_referrer_again(candidate);
            }
        }
        if self.attempts.values().all(|attempt| attempt.is_hedged)
            && let Some(candidate) = self.candidates.pop_front()
        {
            self.last_connection += 1;
            actions.push(Action::Dial { id: self.last_connection, address: candidate.address.clone() });
            let attempt = Attempt {
                candidate,
                started_at: now,
                is_connected: false,
                is_hedged: false,
                reader: FrameReader::default(),
                received_bytes: 0,
            };
            self.attempts.insert(self.last_connection, attempt);
        }
        // A slow attempt must not postpone the next search, which the other seeds may now answer.
        self.is_running &= self.attempts.values().any(|attempt| !attempt.is_hedged);
        self.candidates.retain(|candidate| !is_being_dialed(&self.attempts, candidate));
    }

    pub fn next_deadline(&self) -> Option<Duration> {
        self.attempts.values().map(Attempt::deadline).chain(self.next_start_at).min()
    }

    /// Records that a dial has succeeded. Returns false if the attempt has been cancelled.
    pub fn handle_connected(&mut self, id: u64) -> bool {
        self.attempts.get_mut(&id).map(|attempt| attempt.is_connected = true).is_some()
    }

    /// Handles the response to a `Hello`. If it is a `Welcome`, the caller must then call `take_connection` or
    /// `fail`.
    pub fn handle_bytes(&mut self, id: u64, bytes: &[u8], actions: &mut Vec<Action>) -> Option<Welcome> {
        let attempt = self.attempts.get_mut(&id)?;
        attempt.received_bytes += bytes.len() as u64;
        attempt.reader.push(bytes);
        let is_seed = self.seeds.iter().any(|seed| seed.url == attempt.candidate.address.url);
        let failure = match attempt.reader.next_upstream_frame(HANDSHAKE_BYTES_MAX).transpose()? {
            Ok(UpstreamFrame::Control(Control::Welcome(welcome))) => {
                self.confirmed_lineage = is_seed.then_some(welcome.lineage).or(self.confirmed_lineage);
                return Some(welcome);
            }
            Ok(UpstreamFrame::Control(Control::Redirect { address, lineage })) => {
                self.confirmed_lineage = is_seed.then_some(lineage).or(self.confirmed_lineage);
                self.follow_redirect(id, address, actions);
                return None;
            }
            Ok(UpstreamFrame::Control(Control::Refuse(refusal))) => FailureKind::Refused(refusal),
            Ok(_) => FailureKind::unexpected_frame(),
            Err(error) => error.into(),
        };
        self.fail(id, failure, actions);
        None
    }

    /// Ends the search with the attempt `id` as the winner.
    pub fn take_connection(
        &mut self,
        id: u64,
        welcome: Welcome,
        actions: &mut Vec<Action>,
    ) -> Option<Accepted> {
        let attempt = self.attempts.remove(&id)?;
        self.stop(actions);
        let Candidate { address, referrers } = &attempt.candidate;
        let entry = referrers.first().unwrap_or(address);
        self.entry_seed = self.seed_index(entry).or(self.entry_seed);
        self.is_outside = self.outside_url.as_ref() == Some(&entry.url);
        Some(Accepted {
            address: attempt.candidate.address,
            welcome,
            stream: (attempt.reader, attempt.received_bytes),
        })
    }

    pub fn fail(&mut self, id: u64, kind: FailureKind, actions: &mut Vec<Action>) {
        let Some(attempt) = self.attempts.remove(&id) else { return };
        actions.push(Action::Close { connection: Connection::Upstream(id) });
        self.record_failure(Failure { url: attempt.candidate.address.url.clone(), kind });
        if !attempt.is_hedged {
            self.ask_referrer_again(attempt.candidate);
        }
    }

    /// Remembers a failure, and logs it unless it repeats the last failure of the same address.
    pub fn record_failure(&mut self, failure: Failure) {
        if failure.kind == FailureKind::Refused(Refusal::NotBetter) {
            return;
        }
        if !self.failures.contains(&failure) {
            tracing::warn!(reason = failure.kind.name(), "cannot follow: {failure}");
        }
        self.failures.retain(|known| known.url != failure.url);
        self.failures.push(failure);
        // The failures of the seeds explain more than those of relays, so they are dropped last.
        if self.failures.len() > FAILURES_MAX.max(self.seeds.len() + 1) {
            let is_of_relay = |failure: &Failure| self.seeds.iter().all(|seed| seed.url != failure.url);
            self.failures.remove(self.failures.iter().position(is_of_relay).unwrap_or(0));
        }
    }

    fn follow_redirect(&mut self, id: u64, address: Address, actions: &mut Vec<Action>) {
        let Some(Attempt { candidate: referrer, .. }) = self.attempts.remove(&id) else { return };
        actions.push(Action::Close { connection: Connection::Upstream(id) });
        let failure = if self.is_downgrade(&referrer.address, &address) {
            Some(FailureKind::Downgrade)
        } else {
            (referrer.referrers.len() >= usize::from(REDIRECTS_MAX)).then_some(FailureKind::TooManyRedirects)
        };
        let mut candidate = Candidate { address, referrers: referrer.referrers };
        candidate.referrers.push(referrer.address);
        match failure {
            None => self.candidates.push_front(candidate),
            Some(kind) => {
                self.record_failure(Failure { url: candidate.address.url.clone(), kind });
                self.ask_referrer_again(candidate);
            }
        }
    }

    /// Excludes an unusable relay, and asks the node that offered it for another.
    fn ask_referrer_again(&mut self, Candidate { address, mut referrers }: Candidate) {
        if self.excluded.len() < EXCLUDED_RELAYS_MAX {
            self.excluded.push(address.url);
        }
        if let (Some(referrer), 1..) = (referrers.pop(), self.retries_left) {
            self.retries_left -= 1;
            self.candidates.push_front(Candidate { address: referrer, referrers });
        }
    }

    fn is_downgrade(&self, from: &Address, to: &Address) -> bool {
        from.is_https() && !to.is_https() && self.rules.is_enabled(Rule::NeverDowngrade)
    }
}

fn is_being_dialed(attempts: &BTreeMap<u64, Attempt>, candidate: &Candidate) -> bool {
    attempts
        .values()
        .any(|attempt| attempt.is_hedged && attempt.candidate.address.url == candidate.address.url)
}

impl Attempt {
    fn deadline(&self) -> Duration {
        self.started_at
            + match (self.is_hedged, self.is_connected) {
                (true, _) => ATTEMPT_TIMEOUT,
                (false, true) => CONNECTED_HEDGE_DELAY,
                (false, false) => HEDGE_DELAY,
            }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    fn an_outage_does_not_delay_the_search_for_a_better_upstream() {
        let (mut search, mut rng) = (Search::new(Vec::new(), Rules::default()), StdRng::seed_from_u64(1));
        let mut next_delay = |goal| {
            search.goal = goal;
            search.stop(&mut Vec::new());
            search.schedule(Duration::ZERO, &mut rng);
            search.next_deadline().unwrap()
        };
        let delay_after_outage = (0..10).map(|_| next_delay(Goal::Any)).last().unwrap();
        assert!(delay_after_outage >= BACKOFF_MAX / 4);
        assert!(next_delay(Goal::Better) <= IMPROVEMENT_BACKOFF_MIN);
    }
}

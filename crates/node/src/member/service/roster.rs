//! Implements `RosterService` for a member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{
    FollowerState, FollowersForgotten, FollowersWaited, RosterCounts, RosterEntry, RosterFilter, RosterView,
    RosterWarning,
};
use follow::roster::{Barrier, Listed, RunId, State};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use service::{FollowersWaitRequest, ROSTER_PAGE_MAX, RosterRequest, RosterService, ServiceError, rfc3339};

use crate::member::state::NodeState;
use crate::member::state::roster::{SharedRoster, live_peers};

const WAIT_POLL_INTERVAL: Duration = Duration::from_millis(250);
const WAIT_POLL_INTERVAL_MAX: Duration = Duration::from_secs(3);
/// Each check reads the whole roster under its lock, so waits poll less often if the roster is large or contended.
const PAUSE_PER_CHECK_TIME: u32 = 200;
/// A live member with which no roster has been exchanged for this long, as over a broken link, no longer holds up a wait.
const SILENT_MEMBER_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct MemberRoster {
    pub node_state: Arc<NodeState>,
    pub roster: Arc<SharedRoster>,
}

/// What a wait remembers, so that no follower drops out of it.
#[derive(Default)]
struct WaitProgress {
    /// The names that have matched the filter. They stay selected, even if their state or their upstream changes.
    matched: BTreeSet<Arc<str>>,
    /// The unconfirmed runs that have shared their name. The roster does not list such a run once it has ended.
    namesakes: BTreeMap<RunId, Arc<str>>,
}

impl RosterService for MemberRoster {
    fn list(&self, request: &RosterRequest) -> RosterView {
        self.roster.read(|roster, now| {
            let all = roster.list(now);
            let first = all.partition_point(|listed| cursor(listed) < request.start);
            let mut selected = all.iter().skip(first).filter(|listed| matches(&request.filter, listed));
            let mut view = RosterView::default();
            view.node.clone_from(&self.node_state.name);
            view.counts = self.count(&all);
            view.followers = selected.by_ref().take(request.limit).map(to_entry_with_scope).collect();
            view.next = selected.next().map(cursor);
            view
        })
    }

    fn wait(&self, request: FollowersWaitRequest) -> BoxFuture<'_, Result<FollowersWaited, ServiceError>> {
        let wait = async move {
            let (started_at, mut progress) = (Instant::now(), WaitProgress::default());
            let barrier = self.roster.update(|roster, now| roster.start_barrier(now.mono + request.timeout));
            let mut pause = WAIT_POLL_INTERVAL;
            loop {
                tokio::time::sleep(pause.min(request.timeout.saturating_sub(started_at.elapsed()))).await;
                let checked_at = Instant::now();
                if let Some(outcome) =
                    self.check_barrier(barrier, &request, &mut progress, started_at.elapsed())
                {
                    return outcome;
                }
                pause = (checked_at.elapsed() * PAUSE_PER_CHECK_TIME)
                    .clamp(WAIT_POLL_INTERVAL, WAIT_POLL_INTERVAL_MAX);
            }
        };
        let stopping = || ServiceError::NotReady { reason: "stopping".into() };
        self.roster
            .draining
            .run_until_cancelled(wait)
            .map(move |outcome| outcome.ok_or_else(stopping))
            .boxed()
    }

    fn forget(&self, names: Vec<String>, all_missing: bool) -> BoxFuture<'_, FollowersForgotten> {
        let mut names = BTreeSet::from_iter(names);
        let result = self.roster.update(|roster, now| {
            let is_selected = |listed: &Listed<'_>| {
                names.contains(&*listed.report.name) || (all_missing && listed.state == State::Missing)
            };
            let forgotten: Vec<String> =
                roster.forget(is_selected, now).iter().map(ToString::to_string).collect();
            names.retain(|name| forgotten.binary_search(name).is_err());
            let running =
                roster.list(now).iter().filter_map(|listed| names.take(&*listed.report.name)).collect();
            FollowersForgotten { forgotten, running, unknown: names.into_iter().collect() }
        });
        self.roster.save().map(|()| result).boxed()
    }
}

impl MemberRoster {
    fn count(&self, all: &[Listed<'_>]) -> RosterCounts {
        let mut counts = RosterCounts::default();
        for listed in all {
            *match listed.state {
                State::Connected => &mut counts.connected,
                State::Disconnected => &mut counts.disconnected,
                State::Missing => &mut counts.missing,
                State::Stopped => &mut counts.stopped,
            } += 1;
            counts.with_warnings += u64::from(listed.state == State::Connected && has_warnings(listed));
        }
        counts.unnamed = self.node_state.fleet.summary().follower_count().saturating_sub(counts.connected);
        counts
    }

    /// Returns the outcome of a wait, or `None` if it must continue.
    fn check_barrier(
        &self,
        barrier: Barrier,
        request: &FollowersWaitRequest,
        WaitProgress { matched, namesakes }: &mut WaitProgress,
        elapsed: Duration,
    ) -> Option<FollowersWaited> {
        let (peers, reaches_majority) = (live_peers(&self.node_state), self.node_state.reaches_majority());
        self.roster.read(|roster, now| {
            let all = roster.list(now);
            let has_filter = request.filter != RosterFilter::default();
            let matching = all.iter().filter(|listed| has_filter && matches(&request.filter, listed));
            matched.extend(matching.map(|listed| Arc::clone(&listed.report.name)));
            let selected = || all.iter().filter(|listed| !has_filter || matched.contains(&listed.report.name));
            let (unconfirmed, confirmed): (Vec<&Listed<'_>>, Vec<_>) =
                selected().filter(|listed| listed.state != State::Stopped).partition(|listed| listed.holds_up(barrier));
            let duplicates = unconfirmed.iter().filter(|listed| listed.is_duplicate);
            namesakes.extend(duplicates.map(|listed| (listed.report.run, Arc::clone(&listed.report.name))));
            confirmed.iter().for_each(|listed| drop(namesakes.remove(&listed.report.run)));
            let unnamed = self.count(&all).unnamed;
            let has_all_rosters =
                peers.iter().all(|peer| roster.has_caught_up_with(*peer).unwrap_or(elapsed >= SILENT_MEMBER_TIMEOUT));
            let reason = if !reaches_majority {
                Some(format!("{} cannot reach a majority of the members", self.node_state.name))
            } else if let Some(name) = namesakes.values().next() {
                Some(format!("several followers are named {name}, and not all of them have confirmed the writes"))
            } else if !has_all_rosters {
                Some("this member may not know all followers, because it is not in sync with the other members".to_owned())
            } else if unnamed > 0 && !request.ignores_unnamed {
                Some(format!("the roster lacks {unnamed} of the connected followers, because it is full or they have just moved"))
            } else {
                // A misspelled filter must not look like a success.
                let is_misspelled = has_filter && confirmed.is_empty() && unconfirmed.is_empty();
                is_misspelled.then(|| "no follower matches the filter, apart from any that have stopped".to_owned())
            };
            let complete = unconfirmed.is_empty() && reason.is_none();
            let is_futile = reaches_majority && has_all_rosters && unnamed == 0 && selected().next().is_none();
            (complete || is_futile || elapsed >= request.timeout).then(|| FollowersWaited {
                complete,
                confirmed: confirmed.len() as u64,
                unconfirmed: unconfirmed.len() as u64,
                followers: unconfirmed.into_iter().take(ROSTER_PAGE_MAX).map(to_entry).collect(),
                reason,
            })
        })
    }
}

/// Returns a text that sorts as the roster does, because `!` precedes every character of a valid name.
fn cursor(listed: &Listed<'_>) -> String {
    format!("{}!{:016x}", listed.report.name, listed.report.run.0)
}

fn has_warnings(listed: &Listed<'_>) -> bool {
    listed.is_duplicate || listed.report.problems().next().is_some()
}

fn matches(filter: &RosterFilter, listed: &Listed<'_>) -> bool {
    let report = listed.report;
    let equals =
        |wanted: &Option<String>, actual: Option<&str>| wanted.is_none() || wanted.as_deref() == actual;
    let is_in_name = |text: &String| {
        text.is_empty()
            || report
                .name
                .as_bytes()
                .windows(text.len())
                .any(|part| part.eq_ignore_ascii_case(text.as_bytes()))
    };
    filter.name.as_ref().is_none_or(is_in_name)
        && equals(&filter.zone, report.zone.as_deref())
        && equals(&filter.version, Some(&report.version))
        && equals(&filter.upstream, report.upstream.as_deref())
        && filter.state.is_none_or(|state| state == to_state(listed.state))
        && (!filter.warnings || has_warnings(listed))
}

fn to_state(state: State) -> FollowerState {
    match state {
        State::Connected => FollowerState::Connected,
        State::Disconnected => FollowerState::Disconnected,
        State::Missing => FollowerState::Missing,
        State::Stopped => FollowerState::Stopped,
    }
}

fn to_entry_with_scope(listed: &Listed<'_>) -> RosterEntry {
    let mut entry = to_entry(listed);
    entry.scope = listed.report.scope();
    entry
}

fn to_entry(listed: &Listed<'_>) -> RosterEntry {
    let report = listed.report;
    let duplicate = listed.is_duplicate.then_some((
        "duplicate-name",
        "Another follower has this name, so neither counts as missing while the other runs. Give each its own --name.",
    ));
    let warnings = report.problems().map(|warning| (&*warning.kind, &*warning.detail)).chain(duplicate);
    let mut entry = RosterEntry::new(
        report.name.to_string(),
        to_state(listed.state),
        report.version.to_string(),
        rfc3339(listed.last_seen_ms).unwrap_or_default(),
    );
    entry.zone = report.zone.as_deref().map(str::to_owned);
    entry.relay = report.is_relay;
    entry.upstream = report.upstream.as_deref().map(str::to_owned);
    entry.staleness_ms = listed.staleness_ms;
    entry.warnings = warnings
        .map(|(kind, detail)| RosterWarning { kind: kind.to_owned(), detail: detail.to_owned() })
        .collect();
    entry
}

//! The thread that feeds a member's children. It is separate from the protocol thread, so that followers
//! never delay the replication among members.

use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use command::exit::FatalError;
use follow::{Action, Event, Rules, Source, Upstream, UpstreamEnv};
use gossip::core::Status;
use gossip::liveness::LivenessState;
use gossip::wire::Frame;
use settings::Settings;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::host::clock::{MonotonicClock, time_since_boot};
use crate::host::{connection_limits, tasks};
use crate::member::peers::send_best_effort;
use crate::member::state::fleet::SUMMARY_INTERVAL;
use crate::member::state::roster::{SharedRoster, live_peers};
use crate::member::state::{ActiveMember, NodeState};
use crate::upstream::admission::{Admission, TokenAuthorizer};
use crate::upstream::connections::{Connections, Input};

/// The links that wait this long for the disk are closed. The roster would otherwise keep listing them as connected.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts serving followers until `draining` is cancelled, if the settings allow any.
pub fn spawn(
    node_state: &Arc<NodeState>,
    roster: &Arc<SharedRoster>,
    settings: &Settings,
    draining: CancellationToken,
) -> Result<(), FatalError> {
    let slots = settings.follower_slots();
    if slots == 0 {
        return Ok(());
    }
    let connections = Connections::new()?;
    let inputs = connections.input_sender();
    let upstream = Upstream::new(slots, None, Rules::default(), rand::random());
    node_state.fleet.set_local_status(upstream.status());
    // The slots that are taken over get their own share of the file descriptors.
    let children_max = slots + connection_limits::from_settings(settings).connections / 4;
    node_state.fleet.set_admission(Admission::new(inputs.clone(), settings, children_max));
    let feeder = Feeder {
        node_state: Arc::clone(node_state),
        upstream,
        slots,
        children_max,
        roster: Arc::clone(roster),
        connections,
        requires_token: settings.require_token,
        clock: MonotonicClock::start(),
        suspension: SuspensionDetector::new(time_since_boot()),
        incarnation: None,
        next_summary_at: Duration::ZERO,
    };
    std::thread::Builder::new()
        .name("followers".into())
        .spawn(move || feeder.run())
        .map_err(|error| FatalError::Failed(format!("cannot start the thread for followers: {error}")))?;
    let mut notices = roster.notice.subscribe();
    tasks::spawn(async move {
        while let Some(Ok(())) = draining.run_until_cancelled(notices.changed()).await {
            let _ = inputs.send(Input::Wake);
        }
        let _ = inputs.send(Input::Stop);
    });
    Ok(())
}

struct Feeder {
    node_state: Arc<NodeState>,
    upstream: Upstream,
    /// The member's own slots, and the limit on those together with the ones that it takes over.
    slots: usize,
    children_max: usize,
    roster: Arc<SharedRoster>,
    connections: Connections,
    requires_token: bool,
    clock: MonotonicClock,
    suspension: SuspensionDetector,
    /// The member whose data is served. It is `None` while there are no connections, so that the thread does not
    /// keep the store of an earlier incarnation open.
    incarnation: Option<Incarnation>,
    next_summary_at: Duration,
}

struct Incarnation {
    member: Arc<ActiveMember>,
    updates: watch::Receiver<Status>,
    /// A copy of the latest status. Borrowing it during a disk read would block the protocol thread.
    status: Status,
    /// Whether the protocol knows that this member has children.
    has_reported_children: bool,
}

impl Feeder {
    fn run(mut self) {
        let mut timeout = None;
        while let Some(events) = self.connections.next_events(timeout) {
            self.refresh_incarnation();
            self.take_over_slots();
            self.step(events);
            let summary_at = self.publish();
            if !self.upstream.has_connections() && summary_at.is_none() {
                self.incarnation = None;
            }
            let deadline = self.upstream.next_deadline().into_iter().chain(summary_at).min();
            timeout = deadline.map(|deadline| deadline.saturating_sub(self.clock.now().mono));
        }
    }

    fn refresh_incarnation(&mut self) {
        let member = self.node_state.member();
        if let (Some(current), Some(member)) = (&mut self.incarnation, &member)
            && Arc::ptr_eq(&current.member, member)
        {
            if current.updates.has_changed().unwrap_or(true) {
                current.status = current.updates.borrow_and_update().clone();
            }
            return;
        }
        // A step without a source disconnects the children, whose positions refer to the previous store.
        self.incarnation = None;
        self.step(Vec::new());
        self.incarnation = member.map(|member| {
            let inputs = self.connections.input_sender();
            member
                .replica
                .store
                .replication_log()
                .on_change(Box::new(move || drop(inputs.send(Input::Wake))));
            let mut updates = member.status.clone();
            let status = updates.borrow_and_update().clone();
            Incarnation { member, updates, status, has_reported_children: false }
        });
    }

    /// Adds this member's share of the slots of the members that are down, so that their followers find a place.
    fn take_over_slots(&mut self) {
        let Some(Incarnation { status, .. }) = &self.incarnation else { return };
        let running = status.members.iter().filter(|member| member.state != LivenessState::Down).count();
        let share = (self.slots * status.members.len()).div_ceil(running.max(1));
        self.upstream.set_capacity(share.clamp(self.slots, self.children_max));
    }

    fn step(&mut self, events: Vec<Event>) {
        let now = self.clock.now().mono;
        let awake_for = self.suspension.time_since_resume(now, time_since_boot());
        let replica = self.incarnation.as_ref().map(|incarnation| &*incarnation.member.replica);
        let without_loss = self.incarnation.as_ref().filter(|_| !self.node_state.damage.loss.exists());
        let source = without_loss.and_then(|Incarnation { member, status, .. }| {
            let (replica, member_now) = (&member.replica, member.monotonic_clock.now());
            Source::of_member(&replica.store, &replica.digest_key, status, member_now, Rules::default())
                .map(|source| source.resumed(awake_for))
        });
        let authorizer = TokenAuthorizer { replica, requires_token: self.requires_token };
        let env = UpstreamEnv { now, source: source.as_ref(), authorizer: &authorizer };
        self.upstream.set_roster_notice(self.roster.notice.borrow().clone());
        events.into_iter().for_each(|event| self.upstream.handle(event, env));
        let actions = self.upstream.poll(env);
        // After a crash, followers must not have writes that this member has lost.
        let may_send = actions.is_empty()
            || replica.filter(|_| source.is_some()).is_none_or(|replica| {
                let (result_tx, result_rx) = sync_channel(1);
                replica.flusher.on_durable(
                    replica.store.last_seq(),
                    Box::new(move |result| drop(result_tx.send(result))),
                );
                matches!(result_rx.recv_timeout(FLUSH_TIMEOUT), Ok(Ok(())))
            });
        for action in actions {
            match action {
                Action::Send { connection, chunks } if may_send => self.connections.send(connection, chunks),
                Action::Send { connection, .. } | Action::Close { connection } => {
                    self.connections.close(connection)
                }
                Action::Dial { .. } => {}
            }
        }
        let changes = self.upstream.take_roster_changes();
        if !changes.is_empty() {
            self.roster.update(|roster, now| {
                changes.into_iter().for_each(|change| roster.handle_change(change, now))
            });
        }
    }

    /// Publishes the status, and sends the summary to the other members if it is due. Returns the time of the
    /// next summary, if there will be one.
    fn publish(&mut self) -> Option<Duration> {
        let (status, now) = (self.upstream.status(), self.clock.now().mono);
        let (summary, has_children) = (Frame::FleetSummary(status.subtree.encode()), status.children > 0);
        self.node_state.fleet.set_local_status(status);
        let incarnation = self.incarnation.as_mut()?;
        let has_changed = has_children != incarnation.has_reported_children;
        if has_changed
            && incarnation.member.events.try_send(gossip::core::Event::HasFollowers(has_children)).is_ok()
        {
            incarnation.has_reported_children = has_children;
        }
        if has_changed || now >= self.next_summary_at {
            for peer in live_peers(&self.node_state) {
                send_best_effort(&incarnation.member.transport, peer, &summary);
            }
            self.next_summary_at = now + SUMMARY_INTERVAL;
        }
        (has_children || incarnation.has_reported_children).then_some(self.next_summary_at)
    }
}

/// Notices that the machine was suspended. A member's monotonic clock stops during that time.
struct SuspensionDetector {
    /// The time since boot minus the monotonic time. It grows with each suspension.
    offset: Duration,
    resumed_at: Option<Duration>,
}

impl SuspensionDetector {
    /// A smaller growth of the offset may be a delay between the readings of the two clocks.
    const TOLERANCE: Duration = Duration::from_millis(500);

    /// Creates a detector at the monotonic time zero.
    fn new(since_boot: Duration) -> Self {
        Self { offset: since_boot, resumed_at: None }
    }

    /// Returns the time since the last suspension was noticed, or the maximum if there was none.
    fn time_since_resume(&mut self, now: Duration, since_boot: Duration) -> Duration {
        let offset = since_boot.saturating_sub(now);
        if offset > self.offset + Self::TOLERANCE {
            (self.offset, self.resumed_at) = (offset, Some(now));
        }
        self.resumed_at.map_or(Duration::MAX, |resumed_at| now.saturating_sub(resumed_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measures_the_time_since_a_suspension() {
        let seconds = Duration::from_secs;
        let mut detector = SuspensionDetector::new(seconds(100));
        assert_eq!(detector.time_since_resume(seconds(5), seconds(105)), Duration::MAX);
        assert_eq!(detector.time_since_resume(seconds(6), seconds(3_706)), Duration::ZERO);
        assert_eq!(detector.time_since_resume(seconds(9), seconds(3_709)), seconds(3));
    }
}

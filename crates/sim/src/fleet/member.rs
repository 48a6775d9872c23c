//! Drives the [`Upstream`] of a member. It is created with the first caller of an incarnation.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use follow::{Action, Event, Source, Upstream, UpstreamEnv};
use rand::RngExt;
use storage::Seq;

use super::tokens::TokenChecker;
use super::{FleetEvent, Node, Timer};
use crate::host::{Host, HostId};
use crate::world::World;

pub(crate) struct MemberUpstream {
    pub(crate) upstream: Upstream,
    timer: Timer,
    /// Set when the replication log or the member's status has changed.
    needs_poll: Arc<AtomicBool>,
    /// The actions that wait until the write with this sequence number is durable, oldest first.
    waiting: VecDeque<(Seq, Vec<Action>)>,
    /// The value of the last `HasFollowers` event.
    has_followers: bool,
}

impl World {
    /// Returns the state that a member passes on, or `None` if it cannot serve followers.
    fn member_source(&self, id: HostId) -> Option<Source> {
        let host = self.hosts.get(&id)?;
        let member = host.member()?;
        let (status, now) = (member.status.as_ref()?, member.now(self.now, &host.wall_clock));
        Source::of_member(&member.store, &member.digest_key, status, now, self.fleet.config.rules)
    }

    /// Passes an event to the member's upstream, if there is one, and polls it.
    pub(super) fn run_upstream(&mut self, id: HostId, event: Option<Event>) {
        let source = self.member_source(id);
        let Some(notice) = self.roster_mut(id).map(|(roster, now)| roster.notice(&id.to_string(), now.mono))
        else {
            return;
        };
        let Some(member) = self.hosts.get(&id).and_then(Host::member) else { return };
        let (config, rng_source) = (&self.fleet.config, self.rng_source);
        let state = self.fleet.upstreams.entry(id).or_insert_with(|| {
            let needs_poll = Arc::new(AtomicBool::new(false));
            let flag = Arc::clone(&needs_poll);
            member.store.replication_log().on_change(Box::new(move || flag.store(true, Ordering::Relaxed)));
            let rng_seed = rng_source.derive("upstream", [u64::from(id.0), member.incarnation.0]).random();
            MemberUpstream {
                upstream: Upstream::new(config.member_slots, None, config.rules, rng_seed),
                timer: Timer::default(),
                needs_poll,
                waiting: VecDeque::new(),
                has_followers: false,
            }
        });
        let authorizer = &TokenChecker { tokens: &self.fleet.tokens, now: self.now };
        let env = UpstreamEnv { now: self.now - member.started_at, source: source.as_ref(), authorizer };
        state.upstream.set_roster_notice(notice);
        if let Some(event) = event {
            state.upstream.handle(event, env);
        }
        let (actions, seq) = (state.upstream.poll(env), member.store.last_seq());
        let needs_flush = !actions.is_empty() && !member.is_durable(seq);
        if !actions.is_empty() {
            state.waiting.push_back((seq, actions));
        }
        let deadline = state.upstream.next_deadline().map(|deadline| member.started_at + deadline);
        let changes = state.upstream.take_roster_changes();
        let has_followers = state.upstream.has_children();
        let had_followers = std::mem::replace(&mut state.has_followers, has_followers);
        if let Some(at) = state.timer.arm(deadline, self.now) {
            self.schedule_fleet_event(at, FleetEvent::Timer(Node::Member(id)));
        }
        if let Some((roster, now)) = self.roster_mut(id).filter(|_| !changes.is_empty()) {
            changes.into_iter().for_each(|change| roster.handle_change(change, now));
            self.poll_roster(id);
        }
        if needs_flush {
            self.request_flush(id, seq);
        }
        self.execute_durable_actions(id);
        if has_followers != had_followers {
            self.handle_core_event(id, gossip::core::Event::HasFollowers(has_followers));
        }
    }

    pub(super) fn handle_upstream_timer(&mut self, id: HostId) {
        if self.fleet.upstreams.get_mut(&id).is_some_and(|state| state.timer.fire(self.now)) {
            self.run_upstream(id, None);
        }
    }

    fn execute_durable_actions(&mut self, id: HostId) {
        while let Some(member) = self.hosts.get(&id).and_then(Host::member)
            && let Some(state) = self.fleet.upstreams.get_mut(&id)
            && let Some((seq, _)) = state.waiting.front()
        {
            if !member.is_durable(*seq) {
                if member.store.stop_reason().is_some() {
                    // The flush will never complete.
                    self.drop_upstream(id, /* power_loss */ false);
                }
                return;
            }
            let actions = state.waiting.pop_front().map(|(_, actions)| actions).unwrap_or_default();
            self.execute_fleet_actions(Node::Member(id), actions);
        }
    }

    /// Polls the upstreams whose stores or statuses have changed. This runs after each step of the members.
    pub(crate) fn poll_notified_upstreams(&mut self) {
        let is_notified = |id: &HostId, state: &MemberUpstream| {
            self.hosts.get(id).is_some_and(|host| host.paused_until <= self.now)
                && state.needs_poll.swap(false, Ordering::Relaxed)
                && state.upstream.has_connections()
        };
        let notified = self.fleet.upstreams.iter().filter(|(id, state)| is_notified(id, state));
        for id in notified.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.run_upstream(id, None);
        }
    }

    pub(crate) fn notify_upstream_of_status(&self, id: HostId) {
        if let Some(state) = self.fleet.upstreams.get(&id) {
            state.needs_poll.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn notify_fleet_of_flush(&mut self, id: HostId) {
        if self.fleet.is_enabled() {
            self.execute_durable_actions(id);
            self.schedule_majority_sample();
        }
    }

    /// Ends a member's upstream and its connections.
    pub(crate) fn drop_upstream(&mut self, id: HostId, power_loss: bool) {
        self.fleet.upstreams.remove(&id);
        self.drop_roster(id);
        self.close_all_streams(Node::Member(id), power_loss);
    }
}

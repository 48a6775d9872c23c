//! Tests single decisions of the agent.

use std::time::Duration;

use api::reports::AgentState;
use bundle::agent::{Action, Agent, AgentOptions, Fault, Hook, Outcome, Reporter, SavedState};
use bundle::archive::Content;
use bundle::index::Index;
use bundle::record::{EVERYONE, Record, Revision, RevisionId};

struct Driver {
    agent: Agent,
    saved: SavedState,
    now: Duration,
}

fn content(files: u8) -> Content {
    Content { hash: [files; 32].into(), bytes: 1, parts: 1 }
}

fn new_agent(start_seconds: u64) -> Agent {
    let (health_interval, verify_interval) = (Duration::from_secs(5), Duration::from_secs(300));
    Agent::new(AgentOptions {
        position: 10,
        has_health_check: true,
        health_interval,
        start_period: Duration::from_secs(start_seconds),
        verify_interval,
        skips_bake: false,
    })
}

fn is_health_check(action: &Action) -> bool {
    matches!(action, Action::Run(Hook::Health, _))
}

impl Driver {
    /// Returns an agent whose good revision has the files 1, and whose target has the files 2.
    fn new() -> Self {
        let mut driver = Self { agent: new_agent(0), saved: SavedState::default(), now: Duration::ZERO };
        driver.publish(1, false, None);
        driver.run(5, |_| false);
        driver.publish(2, false, None);
        driver
    }

    fn publish(&mut self, files: u8, is_revert: bool, withdraws: Option<u8>) {
        let id = RevisionId { time_ms: self.now.as_secs(), random: 0, is_revert };
        let (revision, withdraws) = (Revision { id, content: content(files) }, withdraws.map(content));
        let records =
            vec![Record { revision, withdraws, threshold: EVERYONE, bake_ms: 0, ..crate::formats::record() }];
        self.agent.handle_index(Ok(Index { records, ..Index::default() }), self.now);
    }

    fn state(&self) -> AgentState {
        self.agent.status().unwrap().report.state
    }

    /// Returns the number of reloads.
    fn run(&mut self, seconds: u64, fails: impl Fn(&Action) -> bool) -> usize {
        let mut reloads = 0;
        for _ in 0..seconds {
            while let Some(action) = self.agent.poll_action(self.now) {
                reloads += usize::from(matches!(action, Action::Run(Hook::Reload, _)));
                let outcome = match (fails(&action), action) {
                    (true, Action::Prepare { .. }) => Outcome::Failed(Fault::Unavailable, "missing".into()),
                    (true, _) => Outcome::Failed(Fault::Local, "failed".into()),
                    (_, Action::Load) => Outcome::Loaded(self.saved.clone()),
                    (_, Action::Save(state)) => {
                        self.saved = state;
                        Outcome::Done
                    }
                    _ => Outcome::Done,
                };
                self.agent.handle_outcome(outcome, self.now);
                assert!(
                    self.state() != AgentState::Healthy || !self.saved.pending,
                    "a stop would undo a healthy revision"
                );
            }
            self.now += Duration::from_secs(1);
        }
        reloads
    }
}

#[test]
fn only_a_user_can_have_rejected_files_tried_again() {
    let mut driver = Driver::new();
    assert_eq!(driver.run(20, is_health_check), 2);
    driver.agent = new_agent(0);
    driver.publish(2, true, Some(3));
    assert_eq!((driver.run(20, |_| false), driver.state()), (0, AgentState::Failed));
    driver.publish(2, false, Some(1));
    assert_eq!(driver.run(20, is_health_check), 2);
    assert_eq!(driver.saved.good.unwrap().content, content(1));
    driver.publish(2, false, None);
    assert_eq!((driver.run(20, |_| false), driver.state()), (1, AgentState::Healthy));
    assert_eq!(driver.saved.rejected, []);
}

#[test]
fn stop_does_not_hide_a_failing_health_check() {
    let mut driver = Driver::new();
    for (fails, expected) in [(true, AgentState::Unhealthy), (false, AgentState::Stopped)] {
        driver.run(5, |action| fails && is_health_check(action));
        assert_eq!(Reporter::new(0).farewell(driver.agent.status().unwrap(), driver.now).state, expected);
    }
}

#[test]
fn late_parts_block_an_agent_and_fail_a_single_run() {
    let mut driver = Driver::new();
    driver.run(60, |action| matches!(action, Action::Prepare { .. }));
    assert_eq!((driver.state(), driver.agent.result()), (AgentState::Blocked, Some(Err("missing".into()))));
    assert_eq!((driver.run(20, |_| false), driver.state()), (1, AgentState::Healthy));
}

#[test]
fn failed_restoration_does_not_count_against_a_new_target() {
    let mut driver = Driver::new();
    driver.run(5, |action| matches!(action, Action::Run(Hook::Reload, _)));
    assert_eq!(driver.state(), AgentState::Failed);
    driver.publish(3, false, None);
    assert_eq!(driver.state(), AgentState::Installing);
}

#[test]
fn rollback_whose_reload_fails_leaves_the_good_revision() {
    let mut driver = Driver::new();
    driver.publish(2, false, Some(1));
    driver.run(5, |action| matches!(action, Action::Run(Hook::Reload, _)));
    assert_eq!(driver.saved.good.unwrap().content, content(1));
}

#[test]
fn stop_after_a_failed_health_check_counts_as_an_interruption() {
    let mut driver = Driver::new();
    driver.run(1, is_health_check);
    assert_eq!(driver.agent.state_after_stop().unwrap().attempts, 0);
    driver.run(1, is_health_check);
    assert_eq!((driver.agent.state_after_stop(), driver.saved.attempts), (None, 1));
}

#[test]
fn start_period_delays_the_verdict_but_does_not_prevent_it() {
    for (unhealthy_seconds, reloads, state) in [(60, 1, AgentState::Healthy), (80, 2, AgentState::Failed)] {
        let mut driver = Driver { agent: new_agent(60), ..Driver::new() };
        driver.publish(2, false, None);
        assert_eq!(driver.run(unhealthy_seconds, is_health_check) + driver.run(10, |_| false), reloads);
        assert_eq!(driver.state(), state);
    }
}

#[test]
fn new_server_gives_a_slow_application_ever_more_time() {
    let mut driver = Driver { agent: new_agent(0), saved: SavedState::default(), now: Duration::ZERO };
    driver.publish(1, false, None);
    assert_eq!((driver.run(65, is_health_check), driver.state()), (1, AgentState::Failed));
    assert_eq!(driver.run(130, is_health_check), 1);
    assert_eq!((driver.run(10, |_| false), driver.state()), (0, AgentState::Healthy));
}

#[test]
fn agent_takes_a_stage_only_after_an_answer_to_the_last_census() {
    // The second series is that of an older publisher.
    for (thresholds, answered, reloads) in [([0, 5, 6], 6, 1), ([0, 5, 8], 0, 1), ([0, 5, 6], 5, 0)] {
        let (mut driver, mut index) = (Driver::new(), Index::default());
        driver.run(5, |_| false);
        for threshold in thresholds.into_iter().chain([20]) {
            index.records.insert(0, Record { threshold, bake_ms: 0, ..crate::formats::record() });
            driver.agent.handle_index(Ok(index.clone()), driver.now);
            if threshold == answered {
                driver.agent.handle_delivery(&driver.agent.status().unwrap().report);
            }
        }
        assert_eq!(driver.run(5, |_| false), reloads, "{thresholds:?}");
    }
}

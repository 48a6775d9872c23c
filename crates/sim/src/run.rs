//! Executes a *plan*, the schedule of hosts, client requests and faults for one simulation. Also shrinks a
//! failing plan to the faults and requests that are needed to reproduce the failure.

use crate::checks::Violation;
use crate::plan::Plan;
use crate::world::{RunStats, SimEvent, World};

/// The result of a run.
#[derive(Clone, Debug)]
pub struct RunOutcome {
    /// The first invariant violation, if any.
    pub violation: Option<Violation>,
    /// The run's counters.
    pub stats: RunStats,
    /// A hash of all events of the run.
    pub trace_hash: [u8; 32],
    /// The event log, oldest line first. Empty unless the log was enabled.
    pub log: Vec<String>,
}

impl RunOutcome {
    pub(crate) fn from_world(world: &World, violation: Option<Violation>) -> Self {
        Self {
            violation,
            stats: world.stats(),
            trace_hash: world.trace_hash(),
            log: world.log_lines().map(str::to_owned).collect(),
        }
    }
}

/// Executes a plan, then ends all faults and waits for the cluster to converge.
pub fn run(plan: &Plan, with_log: bool) -> RunOutcome {
    let mut world = World::new(&plan.config);
    if with_log {
        world.enable_log();
    }
    let violation = execute(plan, &mut world);
    RunOutcome::from_world(&world, violation)
}

/// Like `run`, but faster because it computes no trace hash and keeps no log.
pub fn run_untraced(plan: &Plan) -> (Option<Violation>, RunStats) {
    let mut world = World::new(&plan.config);
    world.disable_trace_hash();
    let violation = execute(plan, &mut world);
    (violation, world.stats())
}

fn execute(plan: &Plan, world: &mut World) -> Option<Violation> {
    for (id, settings, at) in &plan.hosts {
        world.add_host(*id, settings.clone());
        world.event_queue.push(*at, SimEvent::Start { host: *id });
    }
    for (at, op) in &plan.ops {
        world.event_queue.push(*at, SimEvent::Op(op.clone()));
    }
    for (at, fault) in &plan.faults {
        // A fault at time zero must take effect before any node starts.
        match at.is_zero() {
            true => world.inject(fault),
            false => world.event_queue.push(*at, SimEvent::Fault(fault.clone())),
        }
    }
    world
        .run_for(plan.end)
        .inspect(|()| world.check_delivery_by_rumor())
        .and_then(|()| world.run_until_quiescent())
        .and_then(|()| world.run_until_fleet_converges())
        .err()
}

/// Removes as many faults as possible from a failing plan, and then as many requests as possible. A removal
/// is kept only if the same check still fails. Tries at most `runs_max` candidate plans.
#[must_use]
pub fn shrink(plan: &Plan, runs_max: usize) -> Plan {
    let mut shrunk = plan.clone();
    let Some(original_violation) = run_untraced(plan).0 else { return shrunk };
    let mut runs_left = runs_max;
    let mut still_fails = |plan: &Plan| {
        runs_left = runs_left.saturating_sub(1);
        runs_left > 0
            && run_untraced(plan).0.is_some_and(|violation| violation.check == original_violation.check)
    };
    let needed_faults = minimize(shrunk.faults.clone(), |faults| {
        still_fails(&Plan { faults: faults.to_vec(), ..shrunk.clone() })
    });
    shrunk.faults = needed_faults;
    let needed_ops =
        minimize(shrunk.ops.clone(), |ops| still_fails(&Plan { ops: ops.to_vec(), ..shrunk.clone() }));
    shrunk.ops = needed_ops;
    shrunk
}

/// Returns a minimal sublist that still fails, by removing ever smaller chunks (delta debugging).
fn minimize<T: Clone>(mut items: Vec<T>, mut still_fails: impl FnMut(&[T]) -> bool) -> Vec<T> {
    let mut chunk_len = items.len().div_ceil(2);
    while chunk_len > 0 {
        let mut start = 0;
        while start < items.len() {
            let end = (start + chunk_len).min(items.len());
            let candidate: Vec<T> = items.iter().take(start).chain(items.iter().skip(end)).cloned().collect();
            if still_fails(&candidate) {
                items = candidate;
            } else {
                start = end;
            }
        }
        chunk_len = if chunk_len == 1 { 0 } else { chunk_len.div_ceil(2) };
    }
    items
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimize_keeps_only_needed_items() {
        for needed in [vec![], vec![3], vec![0, 19], vec![5, 6, 7, 13]] {
            let items: Vec<u32> = (0..20).collect();
            let mut runs = 0;
            let minimal = minimize(items, |items| {
                runs += 1;
                needed.iter().all(|item| items.contains(item))
            });
            assert_eq!(minimal, needed);
            assert!(runs < 120, "{runs}");
        }
    }
}

//! Scenarios for hints ([`storage::Hints`]). In each of them, host 1 keeps hints for host 2.

use gossip::rules::Rule;

use super::{Scenario, h, manual_sessions, partition, secs};
use crate::checks::Violation;
use crate::client::{OpResult, key};
use crate::host::HostId;
use crate::world::{SimConfig, World};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: Rule::FilterHints,
        description: "A member keeps a value as a hint. Its peer returns and catches up with a third member. \
                The value is then deleted, and its tombstone is purged. If the peer merged the hint as it \
                is, the value would reappear.",
        configure: single_hints_and_manual_sessions,
        script: hint_outlives_tombstone,
    },
    Scenario {
        rule: Rule::HandoffOnlyIfUpToDate,
        description: "A hint has an old and a new sibling, and the member that it is for has lost its record \
                of the key. If that member received the hint, it would take the old sibling for a replaced \
                one, and delete it everywhere.",
        configure: single_hints_and_manual_sessions,
        script: hint_for_lost_record,
    },
    Scenario {
        rule: Rule::HandoffProvesNothing,
        description: "A member deletes a value before it notices that its peer is away, so the hints lack the \
                delete. If their delivery verified the two as in sync, the tombstone would be collected, \
                and the value would reappear.",
        configure: single_hints_and_manual_sessions,
        script: delete_before_first_hint,
    },
];

fn single_hints_and_manual_sessions(config: &mut SimConfig) {
    manual_sessions(config);
    config.core.sessions.hints_min = 1;
    config.core.purge_grace = secs(2);
}

impl World {
    pub(super) fn hint_bytes(&self, host: HostId) -> u64 {
        self.hosts.get(&host).and_then(|host| host.member()).map_or(0, |member| member.store.hint_bytes())
    }

    /// Calls `write` once host 1 has noticed that host 2 is cut off, and waits until they are connected again.
    fn write_hint(
        &mut self,
        write: impl FnOnce(&mut World) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        self.run_for(secs(10))?;
        write(self)?;
        if self.hint_bytes(h(1)) == 0 {
            return self.scenario_error("the write was not kept as a hint");
        }
        self.run_for(secs(15))
    }

    fn delete_at_first_host(&mut self, key_number: u16) -> Result<(), Violation> {
        match self.delete(h(1), &key(key_number), None) {
            OpResult::Refused(reason) => self.scenario_error(&reason),
            _ => self.run_for(secs(1)),
        }
    }
}

fn cut_off_second_host(world: &mut World) {
    world.inject(&partition(&[2], secs(14)));
}

/// Starts a cluster whose stores are not empty, because an empty one receives a bulk transfer instead of hints.
fn start_cluster_with_key(world: &mut World, hosts: &[HostId]) -> Result<(), Violation> {
    world.start_cluster(hosts.len() as u16)?;
    world.put_acked(h(1), 0, "stays", None)?;
    world.sync_all_pairs(hosts)
}

fn hint_outlives_tombstone(world: &mut World) -> Result<(), Violation> {
    start_cluster_with_key(world, &[h(1), h(2), h(3)])?;
    cut_off_second_host(world);
    world.write_hint(|world| world.put_acked(h(1), 1, "deleted", None))?;
    world.delete_at_first_host(1)?;
    // Hosts 1 and 2 sync only through host 3, so the hint stays.
    for _ in 0..3 {
        for peer in [1, 2, 1, 2] {
            world.run_session(h(3), h(peer))?;
        }
        world.run_past_next_publication(secs(1))?;
    }
    if world.has_record(h(2), &key(1)) || world.hint_bytes(h(1)) == 0 {
        return world.scenario_error("the hint did not outlive the tombstone");
    }
    world.put_acked(h(1), 2, "makes the roots differ", None)?;
    world.run_session(h(1), h(2))?;
    world.restart_with_automatic_sessions()
}

fn hint_for_lost_record(world: &mut World) -> Result<(), Violation> {
    let hosts = [h(1), h(2)];
    start_cluster_with_key(world, &hosts)?;
    // "old" and "new" are both written with the context token of this value, so they become siblings.
    world.put_acked(h(1), 1, "replaced by both", None)?;
    let (_, context_token) = world.read_all_siblings(h(1), 1)?;
    world.put_acked(h(1), 1, "old", context_token.as_ref())?;
    for _ in 0..3 {
        world.sync_all_pairs(&hosts)?;
        world.run_past_next_publication(secs(1))?;
    }
    if world.watermark_in_store(h(2)) < world.last_write_time(h(2), 1) {
        return world.scenario_error("the watermark did not pass the old sibling");
    }
    cut_off_second_host(world);
    world.write_hint(|world| world.put_acked(h(1), 1, "new", context_token.as_ref()))?;
    world.lose_record(h(2), &key(1))?;
    world.run_for(secs(1))?;
    world.wait_until_serving(&hosts)?;
    world.restart_with_automatic_sessions()
}

fn delete_before_first_hint(world: &mut World) -> Result<(), Violation> {
    let hosts = [h(1), h(2)];
    start_cluster_with_key(world, &hosts)?;
    world.put_acked(h(1), 1, "deleted", None)?;
    world.sync_all_pairs(&hosts)?;
    cut_off_second_host(world);
    world.delete_at_first_host(1)?;
    world.write_hint(|world| world.put_acked(h(1), 2, "hinted", None))?;
    world.run_past_next_publication(secs(1))?;
    world.run_session(h(1), h(2))?;
    world.restart_with_automatic_sessions()
}

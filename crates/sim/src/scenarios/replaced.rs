//! The hazard of a cluster whose machines are replaced again and again: ids that were removed are forgotten in the end.

use gossip::rules::Rule;
use model::Hlc;

use super::{Scenario, h, secs};
use crate::checks::Violation;
use crate::fault::Fault;
use crate::host::{HostId, HostSettings};
use crate::world::{Setting, World, seed_name};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario {
    rule: Rule::H49,
    story: "A member that is cut off lets a node in. At the others machines come and go, until they have enough ids to forget those \
            that are gone. Were they to forget up to their own time, the node that they have not heard of would count as one of \
            these.",
    setting: keeps_few,
    play: one_let_in_while_others_forget,
}];

/// As if a membership were large once it has eight ids.
fn keeps_few(setting: &mut Setting) {
    setting.core.ids_kept = 8;
}

impl World {
    /// More machines, which are off. A cut keeps them apart as well.
    fn machines(&mut self, numbers: impl IntoIterator<Item = u16>) {
        for id in numbers {
            let seeds = vec![seed_name(h(1))];
            self.add_host(h(id), HostSettings { name: format!("n{id}"), seeds, may_found: false });
        }
    }

    /// A machine joins, and leaves again.
    fn comes_and_goes(&mut self, id: HostId) -> Result<(), Violation> {
        self.start(id);
        self.until_serving(&[id])?;
        self.inject(&Fault::Leave { host: id, force: false });
        self.wait_until("it has left", |world| {
            world.hosts.get(&id).is_some_and(|host| host.given_up.is_some())
        })
    }

    fn has_forgotten_some(&self, host: HostId) -> bool {
        let member = self.hosts.get(&host).and_then(|host| host.member());
        member.is_some_and(|member| member.core.meta().membership.forgotten() > Hlc::ZERO)
    }
}

fn one_let_in_while_others_forget(world: &mut World) -> Result<(), Violation> {
    world.cluster(3)?;
    world.machines([4, 5, 6, 7, 9]);
    for id in 4..=5 {
        world.comes_and_goes(h(id))?;
    }
    world.inject(&Fault::Cut { group: [h(3), h(8)].into(), one_way: false, time: secs(90) });
    world.join(h(8), "n8", &[h(3)], false);
    world.until_serving(&[h(8)])?;
    world.put_surely(h(8), 1, "of one that few know", None)?;
    for id in 6..=7 {
        world.comes_and_goes(h(id))?;
    }
    // Their own time has passed that by now.
    world.run_for(secs(15))?;
    world.comes_and_goes(h(9))?;
    let all = [1, 2, 3, 8].map(h);
    world.wait_until("all have forgotten who is gone", |world| {
        all.iter().all(|host| world.has_forgotten_some(*host))
    })?;
    world.until_serving(&all)
}

#[cfg(test)]
mod tests {
    use gossip::core::CoreConfig;
    use gossip::membership::IDS_MAX;

    use super::*;
    use crate::disk::Kept;

    /// Each night one of four machines has lost its disk, and takes its old place. Gives the most ids that a membership had.
    fn replace_every_night(nights: u16, ids_kept: usize) -> usize {
        let mut setting = Setting { seed: 1, ..Setting::default() };
        setting.core.ids_kept = ids_kept;
        let mut world = World::new(&setting);
        let mut play = || {
            world.cluster(4)?;
            let mut most = 0;
            for night in 0..nights {
                let host = h(night % 3 + 2);
                world.inject(&Fault::Wipe { host, off: secs(1) });
                world.run_for(secs(2))?;
                world.wait_until("it is a member again", |world| world.refuses(host, true).is_none())?;
                world.run_for(secs(5))?;
                let member = world.hosts.get(&host).and_then(|host| host.member());
                most = most.max(member.map_or(0, |member| member.core.meta().membership.ids()));
            }
            Ok::<_, Violation>(most)
        };
        play().unwrap()
    }

    #[test]
    fn a_cluster_whose_machines_are_replaced_every_night_lets_them_in_for_ever() {
        let most = replace_every_night(200, 64);
        assert!((32..128).contains(&most), "a roster had {most} ids");
    }

    #[test]
    #[ignore = "takes minutes: cargo test -p mangrove-sim as_many_as_are_kept -- --ignored"]
    fn as_many_as_are_kept_by_default_are_forgotten_in_time_too() {
        let most = replace_every_night(1_100, CoreConfig::default().ids_kept);
        assert!((512..IDS_MAX).contains(&most), "a roster had {most} ids");
    }

    /// It was switched off, was removed, and is switched on when nobody knows its id any more.
    #[test]
    fn an_old_disk_that_returns_after_its_id_was_forgotten_serves_nothing_and_brings_nothing_back() {
        let mut setting = Setting { seed: 1, ..Setting::default() };
        keeps_few(&mut setting);
        let mut world = World::new(&setting);
        let mut play = || {
            world.cluster(4)?;
            world.put_surely(h(1), 1, "old", None)?;
            world.run_for(secs(25))?;
            let off = secs(240);
            world.inject(&Fault::Crash {
                host: h(4),
                kept: Kept::Prefix(1_000),
                power: false,
                off,
                moves: false,
            });
            world.run_for(secs(15))?;
            world.inject(&Fault::Evict { host: h(1), target: h(4), force: false });
            world.run_for(secs(5))?;
            let deleted = world.delete(h(1), &crate::client::key(1), None);
            assert!(matches!(deleted, crate::client::Answer::Written(_)), "{deleted:?}");
            world.machines(5..=8);
            for id in 5..=8 {
                world.comes_and_goes(h(id))?;
            }
            world.wait_until("its id is forgotten", |world| {
                (1..=3).all(|id| world.has_forgotten_some(h(id)))
            })?;
            world.run_for(secs(250))?;
            assert!(world.refuses(h(4), true).is_some(), "it serves");
            let before = world.count().frames;
            world.run_for(secs(60))?;
            let said = world.count().frames - before;
            assert!(said < 2_000, "{said} frames in a quiet minute");
            let left = (1..=3).map(|id| world.read(h(id), 1, true).map(|(values, _)| values));
            left.collect::<Result<Vec<_>, _>>()
        };
        assert_eq!(play().unwrap(), [0, 0, 0]);
    }
}

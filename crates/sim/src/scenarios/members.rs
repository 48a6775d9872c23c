//! Hazards of who belongs, who is held for alive, and who may answer.

use std::time::Duration;

use gossip::rules::Rule;
use model::Hlc;

use super::{Scenario, as_it_is, h, secs};
use crate::checks::Violation;
use crate::client::{Answer, key};
use crate::fault::Fault;
use crate::host::{HostId, HostSettings};
use crate::world::{Setting, World, seed_name};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: Rule::H15,
        story: "Two members are cut apart, and on each side a new node asks to come in under the other's name. Were each to \
                remove the other, the merged roster would hold neither.",
        setting: as_it_is,
        play: two_that_would_remove_each_other,
    },
    Scenario {
        rule: Rule::H16,
        story: "Two nodes that may found are started apart from each other and found two clusters. When they meet, both \
                with data, they stay two.",
        setting: as_it_is,
        play: two_foundings,
    },
    Scenario {
        rule: Rule::H22,
        story: "A node joins a cluster with data, and clients ask it at once: it must not say that there is nothing.",
        setting: as_it_is,
        play: a_joiner_that_is_asked_at_once,
    },
    Scenario {
        rule: Rule::H23,
        story: "A member is wiped and comes back under its name with a new id: were it let in beside its former self, that \
                one would stay in the roster for ever.",
        setting: as_it_is,
        play: a_wiped_member_comes_back,
    },
    Scenario {
        rule: Rule::H34,
        story: "A member is cut off from one other, and beside that one a second machine with the member's name asks to \
                come in. One alone must not let it take the member's place.",
        setting: as_it_is,
        play: a_second_machine_with_a_members_name,
    },
    Scenario {
        rule: Rule::H44,
        story: "No datagram passes between the members of a cluster, and connections stand. Each takes writes: were those that \
                answer only those that heartbeats reach, each would keep them to itself.",
        setting: as_it_is,
        play: no_datagram_passes,
    },
    Scenario {
        rule: Rule::H49,
        story: "A member that is cut off lets a node in. At the others machines come and go, until they have enough ids to forget those \
                that are gone. Were they to forget up to their own time, the node that they have not heard of would count as one of \
                these.",
        setting: keeps_few,
        play: one_let_in_while_others_forget,
    },
];

fn two_that_would_remove_each_other(world: &mut World) -> Result<(), Violation> {
    world.cluster(2)?;
    world.join(h(3), "n2", &[h(1)], false);
    world.join(h(4), "n1", &[h(2)], false);
    world.inject(&Fault::Cut { group: vec![h(1), h(3)], one_way: false, time: secs(20) });
    world.run_for(secs(15))?;
    world.put_surely(h(1), 1, "one", None)?;
    world.put_surely(h(2), 1, "two", None)?;
    world.run_for(secs(15))
}

fn two_foundings(world: &mut World) -> Result<(), Violation> {
    for (id, other) in [(1, 2), (2, 1)] {
        let settings =
            HostSettings { name: format!("n{id}"), seeds: vec![seed_name(h(other))], may_found: true };
        world.add_host(h(id), settings);
    }
    world.inject(&Fault::Cut { group: vec![h(1)], one_way: false, time: secs(12) });
    world.start(h(1));
    world.start(h(2));
    let both: [HostId; 2] = [h(1), h(2)];
    world.until_serving(&both)?;
    world.put_surely(h(1), 1, "one", None)?;
    world.put_surely(h(2), 1, "two", None)?;
    world.run_for(secs(20))?;
    // Alone each had long forgotten all that the other had: one of the two values would lie in a quarantine file.
    for (id, value) in both.iter().zip(["one", "two"]) {
        let answer = world.get(*id, &key(1), true);
        if !matches!(&answer, Answer::Read(values, _) if *values == [value]) {
            let why = format!("{id} answers {answer:?}, where its own cluster holds {value}");
            world.judge("knowing", Err(why));
        }
    }
    world.check_all()
}

fn a_joiner_that_is_asked_at_once(world: &mut World) -> Result<(), Violation> {
    world.cluster(2)?;
    for number in 0..30 {
        world.put_surely(h(1), number, "value", None)?;
    }
    world.run_for(secs(3))?;
    world.join(h(3), "n3", &[h(1)], false);
    for _ in 0..40_000 {
        world.run_for(Duration::from_micros(50))?;
        // Refused, or answered rightly: the checkers look.
        let _ = world.get(h(3), &key(7), false);
        if world.refuses(h(3), true).is_none() {
            return world.run_for(secs(2));
        }
    }
    world.stuck("the joiner never serves")
}

fn a_wiped_member_comes_back(world: &mut World) -> Result<(), Violation> {
    world.cluster(3)?;
    world.put_surely(h(3), 1, "value", None)?;
    world.run_for(secs(2))?;
    world.inject(&Fault::Wipe { host: h(3), off: secs(1) });
    world.run_for(secs(2))?;
    world.until_serving(&[h(1), h(2), h(3)])
}

fn a_second_machine_with_a_members_name(world: &mut World) -> Result<(), Violation> {
    world.cluster(3)?;
    world.join(h(4), "n3", &[h(1)], false);
    world.inject(&Fault::Cut { group: vec![h(1), h(4)], one_way: false, time: secs(20) });
    world.run_for(secs(15))?;
    world.put_surely(h(3), 1, "value", None)?;
    world.run_for(secs(10))
}

/// Whenever that is: the watermark, which would say that everybody knows the first one's node, waits for the second one.
#[test]
fn a_second_disk_that_is_lost_soon_after_the_first_was_filled_comes_in_by_itself() {
    for after in 0..10 {
        let mut world = World::new(&crate::world::Setting { seed: after, ..Default::default() });
        world.cluster(3).unwrap();
        world.run_for(secs(12 + after)).unwrap();
        for host in [h(2), h(3)] {
            world.inject(&Fault::Wipe { host, off: secs(1) });
            world.run_for(secs(2)).unwrap();
            world.until_serving(&[h(1), h(2), h(3)]).unwrap();
            world.run_for(secs(3)).unwrap();
        }
    }
}

// The hazard of members that heartbeats do not reach, and connections do.

/// Longer than the quiet behind the scenario.
const FOR_GOOD: std::time::Duration = secs(3_600);

fn no_datagram_passes(world: &mut World) -> Result<(), Violation> {
    world.cluster(2)?;
    muted(world, &[h(1), h(2)], (true, true))
}

/// Datagrams of these are lost from now on, while the members write and another node joins.
fn muted(world: &mut World, hosts: &[HostId], (sent, received): (bool, bool)) -> Result<(), Violation> {
    world.inject(&Fault::Mute { hosts: hosts.to_vec(), sent, received, time: FOR_GOOD });
    world.run_for(secs(10))?;
    world.put_surely(h(1), 1, "one", None)?;
    world.put_surely(h(2), 2, "two", None)?;
    world.run_for(secs(10))
}

// The hazard of a cluster whose machines are replaced again and again: ids that were removed are forgotten in the end.

/// As if a membership were large once it has eight ids.
fn keeps_few(setting: &mut Setting) {
    setting.core.membership_gc_threshold = 8;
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
        member.is_some_and(|member| member.core.meta().membership.gc_cutoff() > Hlc::ZERO)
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
    use crate::world::address;

    /// Three members, and one that joins when datagrams are lost already.
    fn all_become_equal(hosts: &[HostId], ways: (bool, bool)) {
        let mut world = World::new(&Setting { seed: 1, ..Setting::default() });
        world.cluster(3).unwrap();
        muted(&mut world, hosts, ways).unwrap();
        world.join(h(4), "n4", &[h(1)], false);
        world.until_serving(&[h(4)]).unwrap();
        world.put_surely(h(4), 3, "three", None).unwrap();
        world.quiet().unwrap();
    }

    #[test]
    fn all_become_equal_where_one_sends_no_datagram() {
        all_become_equal(&[h(2)], (true, false));
    }

    #[test]
    fn all_become_equal_where_one_gets_no_datagram() {
        all_become_equal(&[h(2)], (false, true));
    }

    #[test]
    fn all_become_equal_where_no_datagram_of_one_passes() {
        all_become_equal(&[h(2)], (true, true));
    }

    #[test]
    fn all_become_equal_where_no_datagram_passes() {
        all_become_equal(&[h(1), h(2), h(3), h(4)], (true, true));
    }

    /// Each night one of four machines has lost its disk, and takes its old place. Gives the most ids that a membership had.
    fn replace_every_night(nights: u16, ids_kept: usize) -> usize {
        let mut setting = Setting { seed: 1, ..Setting::default() };
        setting.core.membership_gc_threshold = ids_kept;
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
                most = most.max(member.map_or(0, |member| member.core.meta().membership.id_count()));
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
        let most = replace_every_night(1_100, CoreConfig::default().membership_gc_threshold);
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

    // A member that starts on data and has several seeds: when it ends since they are of another cluster.

    impl World {
        /// Hosts 1 to 3 are a cluster with data, and so are 4 and 5.
        fn two_clusters(&mut self) -> Result<(), Violation> {
            self.cluster(3)?;
            self.join(h(4), "n4", &[], false);
            self.join(h(5), "n5", &[h(4)], false);
            self.until_serving(&[h(4), h(5)])?;
            self.put_surely(h(1), 1, "one", None)?;
            self.put_surely(h(4), 1, "other", None)?;
            self.run_for(secs(2))
        }

        /// Switched off, a node is given other seeds.
        fn set_seeds(&mut self, host: HostId, seeds: &[String]) {
            self.stop(host);
            if let Some(host) = self.hosts.get_mut(&host) {
                host.settings.seeds = seeds.to_vec();
            }
        }

        /// Whether a node goes on, once it is switched on and has asked its seeds for a while.
        fn goes_on(&mut self, host: HostId) -> Result<bool, Violation> {
            self.start(host);
            self.run_for(secs(20))?;
            Ok(self.refuses(host, true).is_none())
        }
    }

    fn world() -> World {
        let mut world = World::new(&Setting { seed: 1, ..Setting::default() });
        world.two_clusters().unwrap();
        world
    }

    #[test]
    fn a_node_ends_where_all_its_seeds_are_of_another_cluster() {
        let mut world = world();
        // It is among them itself, as where all nodes have the same settings.
        world.set_seeds(h(3), &[4, 5, 3].map(|id| seed_name(h(id))));
        assert!(!world.goes_on(h(3)).unwrap());
        // One seed of its own cluster is enough to go on.
        world.set_seeds(h(2), &[4, 1].map(|id| seed_name(h(id))));
        assert!(world.goes_on(h(2)).unwrap());
    }

    #[test]
    fn a_node_goes_on_where_a_seed_says_nothing() {
        let mut world = world();
        world.stop(h(1));
        world.set_seeds(h(3), &[4, 1].map(|id| seed_name(h(id))));
        assert!(world.goes_on(h(3)).unwrap());
    }

    #[test]
    fn a_node_goes_on_where_its_seeds_are_members_that_have_strayed() {
        let mut world = world();
        world.set_seeds(h(3), &[1, 2].map(|id| address(h(id), 0)));
        for id in [1, 2] {
            world.set_seeds(h(id), &[]);
            world.inject(&Fault::Wipe { host: h(id), off: secs(1) });
            world.start(h(id));
            world.until_serving(&[h(id)]).unwrap();
            world.put_surely(h(id), 1, "astray", None).unwrap();
        }
        assert!(world.goes_on(h(3)).unwrap());
    }
}

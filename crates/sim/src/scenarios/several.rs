//! Hazards of reads and writes that several members take part in.

use std::num::NonZeroU16;
use std::time::Duration;

use gossip::rules::Rule;
use model::HowMany;

use super::{Scenario, h, secs, without_rumors};
use crate::checks::Violation;
use crate::client::{Answer, Options, Request, Token, key};
use crate::fault::Fault;
use crate::host::HostId;
use crate::world::World;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: Rule::H41,
        story: "A write is to be stored by both members. Were the other one to say so before its disk has it, the client would \
                count on two disks, and there is one.",
        setting: without_rumors,
        play: a_write_on_two_disks,
    },
    Scenario {
        rule: Rule::H42,
        story: "One member alone has a write, and a client asks the other one for what both hold. Were it answered before what \
                the first one holds is merged, it would be told that there is nothing.",
        setting: without_rumors,
        play: a_read_of_two,
    },
    Scenario {
        rule: Rule::H43,
        story: "A client reads a value at one node, and then, with the token, at another that does not have it yet. Were it \
                answered at once, the value that it has just seen would be gone.",
        setting: without_rumors,
        play: a_read_after_a_read,
    },
    Scenario {
        rule: Rule::H46,
        story: "A write is to be stored by three of four members. One has stored it and leaves, and another one stores it later. \
                Were both counted, the client would be told of three members, and there are two.",
        setting: without_rumors,
        play: a_write_that_waits_while_a_member_leaves,
    },
];

fn three() -> HowMany {
    HowMany::Members(NonZeroU16::MIN.saturating_add(2))
}

fn all() -> Option<Options> {
    Some(Options::of(HowMany::All))
}

impl World {
    /// Whoever waits for other members is answered.
    fn until_answered(&mut self) -> Result<(), Violation> {
        // What was found wrong at once is told now.
        self.run_for(Duration::from_millis(1))?;
        if self.until(secs(1), |world| world.questions.is_empty())? {
            return Ok(());
        }
        self.stuck("a client still waits after a second")
    }

    fn read_surely(
        &mut self,
        host: HostId,
        token: Option<&Token>,
        options: Options,
    ) -> Result<(), Violation> {
        let key = key(1);
        let answer = self.get_on(Request { host, key: &key, token, options: Some(options) }, true);
        if let Answer::Refused(why) | Answer::Unmet(why) = answer {
            return self.stuck(&why);
        }
        self.until_answered()
    }
}

fn a_write_on_two_disks(world: &mut World) -> Result<(), Violation> {
    world.cluster(2)?;
    let key = key(1);
    let request = Request { host: h(1), key: &key, token: None, options: all() };
    let answer = world.put_on(request, "value".into(), None);
    let Answer::Written(Some(_)) = answer else { return world.stuck(&answer.to_string()) };
    world.run_for(Duration::from_millis(5))?;
    world.until_answered()
}

fn a_read_of_two(world: &mut World) -> Result<(), Violation> {
    world.cluster(2)?;
    world.put_surely(h(1), 1, "value", None)?;
    if world.holds(h(2), &key(1)) {
        return world.stuck("the other one has it already");
    }
    world.read_surely(h(2), None, Options::of(HowMany::All))?;
    if world.holds(h(2), &key(1)) { Ok(()) } else { world.stuck("the read brought nothing") }
}

fn a_read_after_a_read(world: &mut World) -> Result<(), Violation> {
    world.cluster(2)?;
    world.put_surely(h(1), 1, "value", None)?;
    let (_, token) = world.read(h(1), 1, true)?;
    if token.is_none() || world.holds(h(2), &key(1)) {
        return world.stuck("there is no token, or the other one has it already");
    }
    world.read_surely(h(2), token.as_ref(), Options::of(HowMany::default()))?;
    if world.holds(h(2), &key(1)) { Ok(()) } else { world.stuck("the read brought nothing") }
}

fn a_write_that_waits_while_a_member_leaves(world: &mut World) -> Result<(), Violation> {
    world.cluster(4)?;
    world.inject(&Fault::Restart { host: h(3), off: secs(60), moves: false });
    world.run_for(secs(1))?;
    world.inject(&Fault::Cut { group: vec![h(2)], one_way: false, time: secs(10) });
    let key = key(1);
    let options = Options { timeout: secs(30), ..Options::of(three()) };
    let request = Request { host: h(1), key: &key, token: None, options: Some(options) };
    let answer = world.put_on(request, "value".into(), None);
    let Answer::Written(Some(_)) = answer else { return world.stuck(&answer.to_string()) };
    world.run_for(secs(1))?;
    if !world.holds(h(4), &key) || world.holds(h(2), &key) {
        return world.stuck("not the fourth alone has stored it");
    }
    world.inject(&Fault::Leave { host: h(4), force: false });
    world.run_for(secs(40))?;
    if world.questions.is_empty() { Ok(()) } else { world.stuck("the client is not answered") }
}

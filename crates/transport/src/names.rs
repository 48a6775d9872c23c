//! The addresses behind names, for datagrams: kept for a while, resolved again in the background. Of several addresses of a name
//! the peer may listen on one alone, and only what comes from there shows which.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::datagrams::Datagram;

/// A name that could not be resolved is not tried again sooner.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Datagrams kept for a name while it is resolved for the first time.
const HELD_MAX: usize = 4;
/// Names being resolved at one time.
const RESOLVING_MAX: usize = 16;
/// So many addresses of a name are used.
const PLACES_MAX: usize = 8;
/// After so many datagrams without one from there an address counts no more as the one that answers. More than are sent to a
/// member that answers before it has done so.
const UNANSWERED_MAX: u32 = 16;

/// What is known of names. It does no IO: it says what to resolve and takes what was found.
#[derive(Debug)]
pub(super) struct Names {
    names: BTreeMap<String, Name>,
    names_max: usize,
    fresh: Duration,
    resolving: usize,
}

#[derive(Debug)]
struct Name {
    addresses: Vec<SocketAddr>,
    /// From which of them a datagram came last, and how many were sent there since.
    answers: Option<(SocketAddr, u32)>,
    resolved: Option<Instant>,
    asked: Option<Instant>,
    resolving: bool,
    held: Vec<Datagram>,
    used: Instant,
}

/// What to do with a datagram.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    /// Send it there now: to each of these.
    pub to: Vec<SocketAddr>,
    /// Resolve the name, and say what was found.
    pub resolve: bool,
    /// It is neither sent nor kept.
    pub dropped: bool,
}

impl Names {
    pub(super) fn new(names_max: usize, fresh: Duration) -> Names {
        Names { names: BTreeMap::new(), names_max: names_max.max(1), fresh, resolving: 0 }
    }

    /// Where a datagram for `address` goes. One for a name not resolved yet is held, if it can be.
    pub(super) fn plan(&mut self, address: &str, datagram: &Datagram, now: Instant) -> Plan {
        if let Ok(to) = address.parse() {
            return Plan { to: vec![to], resolve: false, dropped: false };
        }
        if !self.names.contains_key(address) && !self.make_room() {
            return Plan { to: Vec::new(), resolve: false, dropped: true };
        }
        let may_resolve = self.resolving < RESOLVING_MAX;
        let name = self.names.entry(address.to_owned()).or_insert_with(|| Name::new(now));
        name.used = now;
        let elapsed = |at: Instant| now.saturating_duration_since(at);
        let stale = name.resolved.is_none_or(|at| elapsed(at) >= self.fresh);
        let rested = name.asked.is_none_or(|at| elapsed(at) >= RETRY_AFTER);
        let resolve = stale && rested && may_resolve && !name.resolving;
        if resolve {
            name.resolving = true;
            name.asked = Some(now);
            self.resolving += 1;
        }
        let mut dropped = false;
        if name.addresses.is_empty() {
            dropped = !name.resolving || name.held.len() >= HELD_MAX;
            if !dropped {
                name.held.push(datagram.clone());
            }
        }
        Plan { to: name.places(), resolve, dropped }
    }

    /// Takes what a name resolved to (nothing: it failed); hands back the datagrams that waited and
    /// where they go. A name that fails keeps the addresses it had.
    pub(super) fn found(
        &mut self,
        address: &str,
        found: &[SocketAddr],
        now: Instant,
    ) -> (Vec<SocketAddr>, Vec<Datagram>) {
        self.resolving = self.resolving.saturating_sub(1);
        let Some(name) = self.names.get_mut(address) else { return (Vec::new(), Vec::new()) };
        name.resolving = false;
        if !found.is_empty() {
            name.addresses = found.iter().copied().take(PLACES_MAX).collect();
            name.answers = name.answers.filter(|(at, _)| name.addresses.contains(at));
            name.resolved = Some(now);
        }
        let held = std::mem::take(&mut name.held);
        (if held.is_empty() { Vec::new() } else { name.places() }, held)
    }

    /// A datagram came from there: of a name with several addresses this one answers.
    pub(super) fn heard(&mut self, from: SocketAddr) {
        let several = self.names.values_mut().filter(|name| name.addresses.len() > 1);
        for name in several.filter(|name| name.addresses.contains(&from)) {
            name.answers = Some((from, 0));
        }
    }

    /// Sending to this name failed: resolve it again when it is next used.
    pub(super) fn failed(&mut self, address: &str) {
        if let Some(name) = self.names.get_mut(address) {
            name.resolved = None;
        }
    }

    /// Forgets the name that was used longest ago, if there are as many as may be.
    fn make_room(&mut self) -> bool {
        if self.names.len() < self.names_max {
            return true;
        }
        let idle = self.names.iter().filter(|(_, name)| !name.resolving);
        let oldest = idle.min_by_key(|(_, name)| name.used).map(|(address, _)| address.clone());
        oldest.is_some_and(|address| self.names.remove(&address).is_some())
    }
}

impl Name {
    fn new(now: Instant) -> Name {
        let (addresses, held) = (Vec::new(), Vec::new());
        Name { addresses, answers: None, resolved: None, asked: None, resolving: false, held, used: now }
    }

    /// Where the next datagram goes: to the address that answers, or to all while none does.
    fn places(&mut self) -> Vec<SocketAddr> {
        match &mut self.answers {
            Some((at, unanswered)) if *unanswered < UNANSWERED_MAX => {
                *unanswered += 1;
                vec![*at]
            }
            _ => self.addresses.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn datagram() -> Datagram {
        Datagram { to: model::NodeId(1), bytes: "x".into() }
    }

    fn at(millis: u64) -> Instant {
        static START: std::sync::OnceLock<Instant> = std::sync::OnceLock::new();
        *START.get_or_init(Instant::now) + Duration::from_millis(millis)
    }

    fn addresses(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn a_name_is_resolved_once_kept_and_resolved_anew_when_old() {
        let mut names = Names::new(8, Duration::from_secs(5));
        let datagram = datagram();
        let first = names.plan("a:1", &datagram, at(0));
        assert_eq!(first, Plan { to: vec![], resolve: true, dropped: false });
        let second = names.plan("a:1", &datagram, at(1));
        assert_eq!(second, Plan { to: vec![], resolve: false, dropped: false }, "one question at a time");
        let found = addresses(&["[::1]:1"]);
        let (to, held) = names.found("a:1", &found, at(2));
        assert_eq!((&to, held.len()), (&found, 2));
        assert!(!names.plan("a:1", &datagram, at(4_000)).resolve);
        let old = names.plan("a:1", &datagram, at(5_002));
        assert_eq!((&old.to, old.resolve), (&found, true), "sent to the known address meanwhile");
        names.found("a:1", &[], at(5_003));
        let failed = names.plan("a:1", &datagram, at(5_500));
        assert_eq!(
            failed,
            Plan { to: found, resolve: false, dropped: false },
            "a failure keeps what was known"
        );
        assert!(names.plan("a:1", &datagram, at(6_100)).resolve);
        let moved = addresses(&["10.0.0.9:1"]);
        names.found("a:1", &moved, at(6_200));
        assert_eq!(names.plan("a:1", &datagram, at(6_300)).to, moved);
        names.failed("a:1");
        assert!(names.plan("a:1", &datagram, at(7_300)).resolve, "an error makes it old");
    }

    #[test]
    fn of_several_addresses_the_one_that_answers_is_used_and_all_while_none_does() {
        let mut names = Names::new(8, Duration::from_secs(1_000));
        let datagram = datagram();
        names.plan("a:1", &datagram, at(0));
        let all = addresses(&["[::1]:1", "10.0.0.1:1", "10.0.0.2:1"]);
        assert_eq!(names.found("a:1", &all, at(1)).0, all);
        names.heard(addresses(&["10.0.0.3:1"])[0]);
        assert_eq!(names.plan("a:1", &datagram, at(2)).to, all, "that is somebody else");
        for answers in [all[1], all[2]] {
            names.heard(answers);
            for _ in 0..UNANSWERED_MAX {
                assert_eq!(names.plan("a:1", &datagram, at(3)).to, [answers]);
            }
            assert_eq!(names.plan("a:1", &datagram, at(3)).to, all, "it answers no more");
        }
        names.heard(all[2]);
        names.found("a:1", &all[..2], at(4));
        assert_eq!(names.plan("a:1", &datagram, at(5)).to, all[..2], "that address is gone");
    }

    #[test]
    fn names_and_held_datagrams_stay_bounded() {
        let mut names = Names::new(4, Duration::from_secs(5));
        let datagram = datagram();
        for n in 0..100 {
            let address = format!("host-{n}:1");
            for _ in 0..10 {
                names.plan(&address, &datagram, at(n));
            }
            assert!(names.names.len() <= 4);
            assert!(names.names.values().all(|name| name.held.len() <= HELD_MAX));
            names.found(&address, &[], at(n));
        }
        assert!(names.names.contains_key("host-99:1"));
        assert_eq!(names.resolving, 0);
    }
}

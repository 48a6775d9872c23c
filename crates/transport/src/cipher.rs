//! Heartbeats under seal: without the cluster secret nobody reads one, makes one, or has one count twice or late.
//!
//! Each process draws a random *run* at its start; the key of its heartbeats comes from the secret's and from that, so that no
//! two ever share a nonce. Replays are kept out without trusting anybody's clock: each process has a clock that begins anywhere
//! and only measures time, and every packet carries two readings. `mine` is the sender's clock: it only rises, so what
//! does not lie above the last one taken of that run was there before. `yours` is the receiver's own clock, as the sender
//! reckons it from the last packet that it had from there: a packet counts for [`FRESH`] around that reading, and never for
//! another run of the receiver, whose clock begins elsewhere. Who does not know the other's clock yet asks by an empty packet
//! and keeps what it had to say; who gets a packet for another time answers with an empty one that fits. Both take
//! one round trip, once a start.
//!
//! Where a packet comes from proves nothing, since anybody can write any address on it. So the ids of both nodes stand under the
//! seal: clocks are known by the sender's, and who gets what was made for another node says nothing to it.
//!
//! Two simpler ways would not do. If packets were fresh by the machines' dates, a member whose date is wrong would be down for
//! everybody. If they were only counted, the last number of every run there ever was would have to be kept.
//!
//! A machine whose date is wrong by years is thus a member like any other, and nothing is kept of runs for longer than two
//! minutes after their last packet.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use model::NodeId;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use super::counters::Bad;
use super::keys::HeartbeatKey;

/// What a sealed packet begins with. No heartbeat in the clear does: its first byte is a small version number.
pub(super) const MAGIC: [u8; 4] = *b"MGS2";

const RUN_BYTES: usize = 16;
const NODE_BYTES: usize = 8;
const CLOCK_BYTES: usize = 8;
const HEAD_BYTES: usize = MAGIC.len() + 4 + RUN_BYTES + 2 * NODE_BYTES + 2 * CLOCK_BYTES;

/// How much longer a packet is than what it says.
pub(super) const OVERHEAD_BYTES: usize = HEAD_BYTES + 16;

/// How far `yours` may lie from the receiver's clock: far more than a packet is ever on its way, or than two clocks drift apart
/// in a week without a word.
const FRESH: Duration = Duration::from_secs(30);
/// After this long no packet of a run that was heard last then can be fresh any more.
const REMEMBERED: Duration = Duration::from_secs(120);
/// Runs that are remembered, several for each member there may be. Only who has the secret makes one.
const RUNS_MAX: usize = 4_096;
/// Nodes whose clocks are known.
const PEERS_MAX: usize = 2_048;
/// What waits for the answer of a node whose clock is not known.
const HELD_MAX: usize = 4;
/// It is of no use to anybody later.
const HELD_FOR: Duration = Duration::from_secs(1);

type Run = [u8; RUN_BYTES];

/// All that sealing and opening need to know. It does no IO, and is told the time.
pub(super) struct DatagramCipher {
    node: NodeId,
    keys: Vec<HeartbeatKey>,
    run: Run,
    started: Instant,
    /// This process's clock at its start, in microseconds like all of them.
    began: u64,
    /// The last `mine` that was given away.
    last: u64,
    heard: BTreeMap<Run, Heard>,
    peers: BTreeMap<NodeId, Peer>,
}

impl fmt::Debug for DatagramCipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DatagramCipher(hidden)")
    }
}

struct Heard {
    last: u64,
    at: Instant,
}

pub(crate) struct Peer {
    /// Where this node sends to it: one of these is its own.
    places: Vec<SocketAddr>,
    /// Its clock, and when it was so.
    clock: Option<(u64, Instant)>,
    held: Vec<(Instant, Bytes)>,
    used: Instant,
}

/// What an authentic packet leads to.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Opened {
    /// What it says, if it counts.
    pub said: Option<Bytes>,
    /// What is to be sent, and where.
    pub answers: Vec<(SocketAddr, Vec<u8>)>,
    /// It was made for another time, for another run of this node, or for another node.
    pub late: bool,
}

impl DatagramCipher {
    /// For this node. `run` and `began` are random, and new at each start.
    pub(super) fn new(
        node: NodeId,
        keys: Vec<HeartbeatKey>,
        run: Run,
        began: u64,
        now: Instant,
    ) -> DatagramCipher {
        // Far from zero, which stands for a clock that is not known, and from the end.
        let began = (began >> 2) | (1 << 62);
        let (heard, peers) = (BTreeMap::new(), BTreeMap::new());
        DatagramCipher { node, keys, run, started: now, began, last: began, heard, peers }
    }

    /// Seals by the first of these from now on, and opens by all.
    pub(super) fn set_keys(&mut self, keys: Vec<HeartbeatKey>) {
        self.keys = keys;
    }

    /// What to send to this node, and where, so that `says` arrives: itself, or a question while it waits. A packet for each of
    /// the places, of which one or another may be the node's. Nothing without keys.
    pub(super) fn seal(
        &mut self,
        to: NodeId,
        places: &[SocketAddr],
        says: &Bytes,
        now: Instant,
    ) -> Vec<(SocketAddr, Vec<u8>)> {
        let peer = self.peer(to, now);
        if peer.places != places {
            peer.places = places.to_vec();
        }
        let (yours, says) = match peer.clock {
            Some(clock) => (reckoned(clock, now), says.as_ref()),
            None => {
                if peer.held.len() >= HELD_MAX {
                    peer.held.remove(0);
                }
                peer.held.push((now, says.clone()));
                (0, [].as_slice())
            }
        };
        places.iter().filter_map(|at| Some((*at, self.packet(to, yours, says, now)?))).collect()
    }

    /// Takes a packet.
    ///
    /// # Errors
    /// It counts as never sent.
    pub(super) fn open(&mut self, packet: &[u8], source: SocketAddr, now: Instant) -> Result<Opened, Bad> {
        let Head { key, run, from, to, mine, yours } = Head::read(packet).ok_or(Bad::Plain)?;
        let key = self.keys.iter().find(|known| known.id.0 == key).ok_or(Bad::Seal)?;
        let (head, sealed) = packet.split_at_checked(HEAD_BYTES).ok_or(Bad::Seal)?;
        let mut sealed = sealed.to_vec();
        let opening = run_key(key, &run).ok_or(Bad::Seal)?;
        let says = opening.open_in_place(nonce(mine), Aad::from(head), &mut sealed).map_err(|_| Bad::Seal)?;
        if run == self.run {
            // Somebody has sent back what this node had sent.
            return Err(Bad::Replayed);
        }
        if to != self.node {
            // Sent to an address that has changed hands, or passed on by somebody.
            return Ok(Opened { late: true, ..Opened::default() });
        }
        self.note(run, mine, now)?;
        if self.clock(now).abs_diff(yours) > micros(FRESH) {
            // Also to where this node would send by itself: somebody quicker may have sent on a copy from elsewhere.
            let known = self.peers.get(&from).map(|peer| peer.places.clone()).unwrap_or_default();
            let places = std::iter::once(source).chain(known.into_iter().filter(|at| *at != source));
            let answers = places.filter_map(|at| Some((at, self.packet(from, mine, &[], now)?))).collect();
            return Ok(Opened { said: None, answers, late: yours != 0 });
        }
        let peer = self.peer(from, now);
        peer.clock = Some((mine, now));
        let places = if peer.places.is_empty() { vec![source] } else { peer.places.clone() };
        let held = std::mem::take(&mut peer.held);
        let held = held.into_iter().filter(|(since, _)| now.saturating_duration_since(*since) < HELD_FOR);
        let everywhere = held.flat_map(|(_, says)| places.iter().map(move |at| (*at, says.clone())));
        let answers =
            everywhere.filter_map(|(at, says)| Some((at, self.packet(from, mine, &says, now)?))).collect();
        let said = (!says.is_empty()).then(|| Bytes::copy_from_slice(says));
        Ok(Opened { said, answers, late: false })
    }

    /// Each `mine` of a run counts once, and none that lies under one that has counted: a packet that was overtaken is lost.
    fn note(&mut self, run: Run, mine: u64, now: Instant) -> Result<(), Bad> {
        if let Some(heard) = self.heard.get_mut(&run) {
            if mine <= heard.last {
                return Err(Bad::Replayed);
            }
            (heard.last, heard.at) = (mine, now);
            return Ok(());
        }
        if self.heard.len() >= RUNS_MAX {
            self.heard.retain(|_, heard| now.saturating_duration_since(heard.at) < REMEMBERED);
        }
        if self.heard.len() >= RUNS_MAX {
            return Err(Bad::TooMany);
        }
        self.heard.insert(run, Heard { last: mine, at: now });
        Ok(())
    }

    fn packet(&mut self, to: NodeId, yours: u64, says: &[u8], now: Instant) -> Option<Vec<u8>> {
        let key = self.keys.first()?;
        let sealing = run_key(key, &self.run)?;
        let mine = self.clock(now).max(self.last.saturating_add(1));
        self.last = mine;
        let head = Head { key: key.id.0, run: self.run, from: self.node, to, mine, yours };
        let mut packet = head.written(says.len());
        let mut sealed = says.to_vec();
        sealing.seal_in_place_append_tag(nonce(mine), Aad::from(&packet), &mut sealed).ok()?;
        packet.extend_from_slice(&sealed);
        Some(packet)
    }

    fn clock(&self, now: Instant) -> u64 {
        self.began.saturating_add(micros(now.saturating_duration_since(self.started)))
    }

    /// What is known of a node. The one that was used longest ago makes room for a new one.
    fn peer(&mut self, node: NodeId, now: Instant) -> &mut Peer {
        if self.peers.len() >= PEERS_MAX && !self.peers.contains_key(&node) {
            let oldest = self.peers.iter().min_by_key(|(_, known)| known.used);
            if let Some(oldest) = oldest.map(|(node, _)| *node) {
                self.peers.remove(&oldest);
            }
        }
        let new = || Peer { places: Vec::new(), clock: None, held: Vec::new(), used: now };
        let known = self.peers.entry(node).or_insert_with(new);
        known.used = now;
        known
    }
}

/// What stands in the clear, and cannot be altered either.
struct Head {
    key: [u8; 4],
    run: Run,
    from: NodeId,
    to: NodeId,
    mine: u64,
    yours: u64,
}

impl Head {
    fn read(packet: &[u8]) -> Option<Head> {
        let rest = packet.strip_prefix(&MAGIC)?;
        let (key, rest) = rest.split_first_chunk()?;
        let (run, rest) = rest.split_first_chunk()?;
        let (numbers, _) = rest.as_chunks::<8>();
        let [from, to, mine, yours] = *numbers.first_chunk()?;
        let number = u64::from_be_bytes;
        let (from, to) = (NodeId(number(from)), NodeId(number(to)));
        Some(Head { key: *key, run: *run, from, to, mine: number(mine), yours: number(yours) })
    }

    fn written(&self, says_bytes: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(OVERHEAD_BYTES + says_bytes);
        bytes.extend(MAGIC);
        bytes.extend(self.key);
        bytes.extend(self.run);
        for number in [self.from.0, self.to.0, self.mine, self.yours] {
            bytes.extend(number.to_be_bytes());
        }
        bytes
    }
}

fn reckoned((clock, at): (u64, Instant), now: Instant) -> u64 {
    clock.saturating_add(micros(now.saturating_duration_since(at)))
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

fn run_key(key: &HeartbeatKey, run: &Run) -> Option<LessSafeKey> {
    let of_run = blake3::keyed_hash(&key.key, run);
    UnboundKey::new(&CHACHA20_POLY1305, of_run.as_bytes()).ok().map(LessSafeKey::new)
}

/// Never the same twice under the key of one run, since `mine` only rises.
fn nonce(mine: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    for (to, from) in bytes.iter_mut().rev().zip(mine.to_le_bytes()) {
        *to = from;
    }
    Nonce::assume_unique_for_key(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secret::SecretId;

    const MS: Duration = Duration::from_millis(1);

    fn key(number: u8) -> HeartbeatKey {
        HeartbeatKey { id: SecretId([number; 4]), key: [number; 32] }
    }

    #[test]
    fn a_sealed_heartbeat_passes_every_link_in_one_piece() {
        let headers_of_ipv6_and_udp = 40 + 8;
        assert_eq!(gossip::liveness::SENT_PACKET_BYTES_MAX + OVERHEAD_BYTES + headers_of_ipv6_and_udp, 1_280);
    }

    impl DatagramCipher {
        fn seal_one(&mut self, to: NodeId, at: SocketAddr, says: &Bytes, now: Instant) -> Option<Vec<u8>> {
            self.seal(to, &[at], says, now).pop().map(|(_, packet)| packet)
        }
    }

    /// A node by its number, which is its id, and also the port that it is reached at.
    struct Node {
        cipher: DatagramCipher,
        id: NodeId,
        at: SocketAddr,
    }

    fn node(number: u16, run: u8, now: Instant) -> Node {
        let id = NodeId(number.into());
        let cipher = DatagramCipher::new(id, vec![key(1)], [run; RUN_BYTES], u64::from(run) << 50, now);
        Node { cipher, id, at: SocketAddr::from(([127, 0, 0, 1], number)) }
    }

    /// Brings a packet there, and all that follows from it; gives back what was said to either.
    fn deliver(packet: Vec<u8>, from: &mut Node, to: &mut Node, now: Instant) -> Vec<Bytes> {
        let opened = to.cipher.open(&packet, from.at, now).unwrap();
        let mut said: Vec<Bytes> = opened.said.into_iter().collect();
        for (at, answer) in opened.answers {
            assert_eq!(at, from.at);
            said.extend(deliver(answer, to, from, now));
        }
        said
    }

    fn say(text: &'static str, from: &mut Node, to: &mut Node, now: Instant) -> Vec<Bytes> {
        let packet = from.cipher.seal_one(to.id, to.at, &Bytes::from_static(text.as_bytes()), now).unwrap();
        deliver(packet, from, to, now)
    }

    #[test]
    fn two_who_know_nothing_of_each_other_lose_no_word() {
        let now = Instant::now();
        let (mut a, mut b) = (node(1, 1, now), node(2, 2, now));
        assert_eq!(say("first", &mut a, &mut b, now), ["first"]);
        assert_eq!(say("second", &mut b, &mut a, now), ["second"]);
        // Both know now: one packet each, also after days without a word.
        for days in [0, 1, 3] {
            let later = now + Duration::from_secs(days * 86_400);
            let packet = a.cipher.seal_one(b.id, b.at, &Bytes::from_static(b"x"), later).unwrap();
            assert_eq!(packet.len(), OVERHEAD_BYTES + 1);
            let opened = b.cipher.open(&packet, a.at, later + 200 * MS).unwrap();
            assert_eq!((opened.said, opened.answers.len()), (Some("x".into()), 0));
        }
        let started_anew = now + Duration::from_secs(4 * 86_400);
        let mut b = node(2, 3, started_anew);
        assert!(say("lost", &mut a, &mut b, started_anew).is_empty(), "it was for b's earlier run");
        assert_eq!(say("heard", &mut a, &mut b, started_anew), ["heard"]);
    }

    #[test]
    fn nothing_counts_twice_or_late_or_for_another() {
        let now = Instant::now();
        let (mut a, mut b, mut c) = (node(1, 1, now), node(2, 2, now), node(3, 3, now));
        say("hello", &mut a, &mut b, now);
        say("hello", &mut a, &mut c, now);
        let goodbye = Bytes::from_static(b"goodbye");
        let kept = a.cipher.seal_one(b.id, b.at, &goodbye, now).unwrap();
        let held_back = a.cipher.seal_one(b.id, b.at, &goodbye, now).unwrap();
        // To another member than it was made for.
        assert!(c.cipher.open(&kept, a.at, now).unwrap().said.is_none());
        assert_eq!(b.cipher.open(&kept, a.at, now).unwrap().said, Some(goodbye.clone()));
        assert_eq!(b.cipher.open(&kept, a.at, now), Err(Bad::Replayed));
        assert_eq!(b.cipher.open(&kept, c.at, now + 1_000 * MS), Err(Bad::Replayed));
        assert_eq!(a.cipher.open(&kept, b.at, now), Err(Bad::Replayed), "sent back to its sender");
        // One that never came counts for half a minute.
        let later = now + FRESH + 10 * MS;
        let opened = b.cipher.open(&held_back, a.at, later).unwrap();
        assert!(opened.said.is_none() && opened.late);
        assert_eq!(b.cipher.open(&held_back, a.at, later), Err(Bad::Replayed), "it is answered once");
        // Nor does it count after the receiver has started again and remembers nothing.
        let mut b = node(2, 9, now);
        assert!(b.cipher.open(&kept, a.at, now).unwrap().said.is_none());
    }

    #[test]
    fn a_replay_teaches_nobody_a_wrong_clock_and_answers_end() {
        let now = Instant::now();
        let (mut a, mut b) = (node(1, 1, now), node(2, 2, now));
        let old = a.cipher.seal_one(b.id, b.at, &Bytes::from_static(b"x"), now).unwrap();
        let mut a = node(1, 5, now);
        assert_eq!(say("anew", &mut a, &mut b, now), ["anew"]);
        // A question of the former run: the answer goes to where it seems to come from, and ends there.
        assert!(deliver(old.clone(), &mut a, &mut b, now).is_empty());
        assert_eq!(b.cipher.open(&old, a.at, now), Err(Bad::Replayed));
        assert_eq!(say("still", &mut b, &mut a, now), ["still"]);
        assert_eq!(say("here", &mut a, &mut b, now), ["here"]);
    }

    #[test]
    fn what_is_passed_on_to_another_node_or_from_another_address_makes_no_word_be_lost() {
        let now = Instant::now();
        let (mut a, mut b, mut c) = (node(1, 1, now), node(2, 2, now), node(3, 3, now));
        say("hello", &mut a, &mut b, now);
        say("hello", &mut a, &mut c, now);
        let word = Bytes::from_static(b"word");
        let for_c = a.cipher.seal_one(c.id, c.at, &word, now).unwrap();
        let opened = b.cipher.open(&for_c, a.at, now).unwrap();
        assert_eq!(opened, Opened { late: true, ..Opened::default() }, "it is no question to b");
        // What b says to a, as if it came from c, tells a nothing of c.
        let of_b = b.cipher.seal_one(a.id, a.at, &word, now).unwrap();
        assert_eq!(a.cipher.open(&of_b, c.at, now).unwrap().said, Some(word.clone()));
        let next = a.cipher.seal_one(c.id, c.at, &word, now).unwrap();
        assert_eq!(c.cipher.open(&next, a.at, now).unwrap().said, Some(word));
    }

    #[test]
    fn whoever_is_quicker_with_a_copy_keeps_no_answer_from_its_sender() {
        let now = Instant::now();
        let (mut a, mut b) = (node(1, 1, now), node(2, 2, now));
        let (word, elsewhere) = (Bytes::from_static(b"word"), node(9, 9, now).at);
        b.cipher.seal_one(a.id, a.at, &word, now).unwrap();
        let question = a.cipher.seal_one(b.id, b.at, &word, now).unwrap();
        let answers = b.cipher.open(&question, elsewhere, now).unwrap().answers;
        assert_eq!(b.cipher.open(&question, a.at, now), Err(Bad::Replayed));
        let [(first, _), (second, answer)] = answers.as_slice() else { panic!("{answers:?}") };
        assert_eq!((*first, *second), (elsewhere, a.at));
        // The same with the answer: what waited goes where it was to go.
        let held = a.cipher.open(answer, elsewhere, now).unwrap().answers;
        let [(at, held)] = held.as_slice() else { panic!("{held:?}") };
        assert_eq!(*at, b.at);
        assert_eq!(b.cipher.open(held, a.at, now).unwrap().said, Some(word));
    }

    #[test]
    fn another_secret_or_an_altered_byte_opens_nothing() {
        let now = Instant::now();
        let (mut a, mut b, mut stranger) = (node(1, 1, now), node(2, 2, now), node(3, 3, now));
        say("hello", &mut a, &mut b, now);
        stranger.cipher.set_keys(vec![key(7)]);
        let packet = stranger.cipher.seal_one(b.id, b.at, &Bytes::from_static(b"x"), now).unwrap();
        assert_eq!(b.cipher.open(&packet, stranger.at, now), Err(Bad::Seal));
        // It knows which secret is used, and not the secret.
        stranger.cipher.set_keys(vec![HeartbeatKey { id: key(1).id, key: [7; 32] }]);
        let packet = stranger.cipher.seal_one(b.id, b.at, &Bytes::from_static(b"x"), now).unwrap();
        assert_eq!(b.cipher.open(&packet, stranger.at, now), Err(Bad::Seal));
        let packet = a.cipher.seal_one(b.id, b.at, &Bytes::from_static(b"said"), now).unwrap();
        for at in 0..packet.len() {
            let mut altered = packet.clone();
            altered[at] ^= 1;
            let wrong = if at < MAGIC.len() { Bad::Plain } else { Bad::Seal };
            assert_eq!(b.cipher.open(&altered, a.at, now), Err(wrong), "byte {at}");
            assert!(b.cipher.open(&packet[..at], a.at, now).is_err());
        }
        assert!(!packet.windows(4).any(|bytes| bytes == b"said"));
        assert_eq!(b.cipher.open(&packet, a.at, now).unwrap().said, Some("said".into()));
    }

    #[test]
    fn secrets_change_one_after_the_other_without_a_lost_word() {
        let now = Instant::now();
        let (mut a, mut b) = (node(1, 1, now), node(2, 2, now));
        say("hello", &mut a, &mut b, now);
        let steps = [vec![key(1), key(2)], vec![key(2), key(1)], vec![key(2)]];
        for keys in steps {
            a.cipher.set_keys(keys.clone());
            assert_eq!(say("one", &mut a, &mut b, now), ["one"]);
            assert_eq!(say("two", &mut b, &mut a, now), ["two"]);
            b.cipher.set_keys(keys);
            assert_eq!(say("three", &mut a, &mut b, now), ["three"]);
            assert_eq!(say("four", &mut b, &mut a, now), ["four"]);
        }
    }

    #[test]
    fn what_is_remembered_stays_bounded() {
        let now = Instant::now();
        let (mut a, b) = (node(1, 1, now), node(2, 2, now).at);
        for other in 1..=4_000 {
            for _ in 0..10 {
                a.cipher.seal_one(NodeId(other), b, &Bytes::from_static(b"x"), now);
            }
        }
        assert_eq!(a.cipher.peers.len(), PEERS_MAX);
        assert!(a.cipher.peers.values().all(|peer| peer.held.len() <= HELD_MAX));
        for run in 0..RUNS_MAX as u128 {
            a.cipher.note(run.to_be_bytes(), 1, now).unwrap();
        }
        assert_eq!(a.cipher.note([255; RUN_BYTES], 1, now), Err(Bad::TooMany));
        assert_eq!(a.cipher.note([255; RUN_BYTES], 1, now + REMEMBERED), Ok(()));
        assert_eq!(a.cipher.heard.len(), 1);
    }
}

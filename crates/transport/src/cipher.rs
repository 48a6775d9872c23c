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
mod tests;

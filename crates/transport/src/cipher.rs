//! Heartbeats under seal: without the cluster secret nobody reads one, makes one, or has one count twice or late.
//!
//! Each process draws a random *run* at its start; the key of its heartbeats comes from the secret's and from that, so that no
//! two ever share a nonce. Replays are kept out without trusting anybody's clock: each process has a clock that begins anywhere
//! and only measures time, and every packet carries two readings. `mine` is the sender's clock: it only rises, so what
//! does not lie above the last one taken of that run was there before. `yours` is the receiver's own clock, as the sender
//! reckons it from the last packet that it had from there: a packet counts for [`FRESHNESS_WINDOW`] around that reading, and never for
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

use super::counters::BadInputKind;
use super::keys::HeartbeatKey;

/// What a sealed packet begins with. No heartbeat in the clear does: its first byte is a small version number.
pub(super) const MAGIC: [u8; 4] = *b"MGS2";

const BOOT_ID_BYTES: usize = 16;
const NODE_ID_BYTES: usize = 8;
const CLOCK_BYTES: usize = 8;
const HEADER_BYTES: usize = MAGIC.len() + 4 + BOOT_ID_BYTES + 2 * NODE_ID_BYTES + 2 * CLOCK_BYTES;

/// How much longer a packet is than what it says.
pub(super) const OVERHEAD_BYTES: usize = HEADER_BYTES + 16;

/// How far `yours` may lie from the receiver's clock: far more than a packet is ever on its way, or than two clocks drift apart
/// in a week without a word.
const FRESHNESS_WINDOW: Duration = Duration::from_secs(30);
/// After this long no packet of a run that was heard last then can be fresh any more.
const REPLAY_STATE_TTL: Duration = Duration::from_secs(120);
/// Runs that are remembered, several for each member there may be. Only who has the secret makes one.
const BOOT_IDS_MAX: usize = 4_096;
/// Nodes whose clocks are known.
const PEERS_MAX: usize = 2_048;
/// What waits for the answer of a node whose clock is not known.
const PENDING_MAX: usize = 4;
/// It is of no use to anybody later.
const PENDING_TTL: Duration = Duration::from_secs(1);

type BootId = [u8; BOOT_ID_BYTES];

/// All that sealing and opening need to know. It does no IO, and is told the time.
pub(super) struct DatagramCipher {
    node: NodeId,
    keys: Vec<HeartbeatKey>,
    boot_id: BootId,
    started_at: Instant,
    /// This process's clock at its start, in microseconds like all of them.
    initial_clock: u64,
    /// The last `mine` that was given away.
    last_sent_clock: u64,
    replay_state: BTreeMap<BootId, ReplayState>,
    peers: BTreeMap<NodeId, CipherPeer>,
}

impl fmt::Debug for DatagramCipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DatagramCipher(hidden)")
    }
}

struct ReplayState {
    highest_clock: u64,
    last_seen: Instant,
}

pub(crate) struct CipherPeer {
    /// Where this node sends to it: one of these is its own.
    addresses: Vec<SocketAddr>,
    /// Its clock, and when it was so.
    clock: Option<(u64, Instant)>,
    pending: Vec<(Instant, Bytes)>,
    last_used: Instant,
}

/// What an authentic packet leads to.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct OpenedPacket {
    /// What it says, if it counts.
    pub payload: Option<Bytes>,
    /// What is to be sent, and where.
    pub replies: Vec<(SocketAddr, Vec<u8>)>,
    /// It was made for another time, for another run of this node, or for another node.
    pub stale: bool,
}

impl DatagramCipher {
    /// For this node. `run` and `began` are random, and new at each start.
    pub(super) fn new(
        node: NodeId,
        keys: Vec<HeartbeatKey>,
        boot_id: BootId,
        initial_clock: u64,
        now: Instant,
    ) -> DatagramCipher {
        // Far from zero, which stands for a clock that is not known, and from the end.
        let initial_clock = (initial_clock >> 2) | (1 << 62);
        let (replay_state, peers) = (BTreeMap::new(), BTreeMap::new());
        DatagramCipher {
            node,
            keys,
            boot_id,
            started_at: now,
            initial_clock,
            last_sent_clock: initial_clock,
            replay_state,
            peers,
        }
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
        addresses: &[SocketAddr],
        payload: &Bytes,
        now: Instant,
    ) -> Vec<(SocketAddr, Vec<u8>)> {
        let peer = self.get_or_insert_peer(to, now);
        if peer.addresses != addresses {
            peer.addresses = addresses.to_vec();
        }
        let (receiver_clock, payload) = match peer.clock {
            Some(clock) => (estimate_clock(clock, now), payload.as_ref()),
            None => {
                if peer.pending.len() >= PENDING_MAX {
                    peer.pending.remove(0);
                }
                peer.pending.push((now, payload.clone()));
                (0, [].as_slice())
            }
        };
        addresses
            .iter()
            .filter_map(|address| Some((*address, self.seal_packet(to, receiver_clock, payload, now)?)))
            .collect()
    }

    /// Takes a packet.
    ///
    /// # Errors
    /// It counts as never sent.
    pub(super) fn open(
        &mut self,
        packet: &[u8],
        source: SocketAddr,
        now: Instant,
    ) -> Result<OpenedPacket, BadInputKind> {
        let Header { key_id, boot_id, from, to, sender_clock, receiver_clock } =
            Header::decode(packet).ok_or(BadInputKind::Unencrypted)?;
        let key = self
            .keys
            .iter()
            .find(|candidate| candidate.id.0 == key_id)
            .ok_or(BadInputKind::DecryptionFailed)?;
        let (header, ciphertext) =
            packet.split_at_checked(HEADER_BYTES).ok_or(BadInputKind::DecryptionFailed)?;
        let mut ciphertext = ciphertext.to_vec();
        let opening_key = derive_boot_key(key, &boot_id).ok_or(BadInputKind::DecryptionFailed)?;
        let payload = opening_key
            .open_in_place(nonce(sender_clock), Aad::from(header), &mut ciphertext)
            .map_err(|_| BadInputKind::DecryptionFailed)?;
        if boot_id == self.boot_id {
            // Somebody has sent back what this node had sent.
            return Err(BadInputKind::Replayed);
        }
        if to != self.node {
            // Sent to an address that has changed hands, or passed on by somebody.
            return Ok(OpenedPacket { stale: true, ..OpenedPacket::default() });
        }
        self.check_replay(boot_id, sender_clock, now)?;
        if self.clock(now).abs_diff(receiver_clock) > micros(FRESHNESS_WINDOW) {
            // Also to where this node would send by itself: somebody quicker may have sent on a copy from elsewhere.
            let known_addresses =
                self.peers.get(&from).map(|peer| peer.addresses.clone()).unwrap_or_default();
            let addresses = std::iter::once(source)
                .chain(known_addresses.into_iter().filter(|address| *address != source));
            let replies = addresses
                .filter_map(|address| Some((address, self.seal_packet(from, sender_clock, &[], now)?)))
                .collect();
            return Ok(OpenedPacket { payload: None, replies, stale: receiver_clock != 0 });
        }
        let peer = self.get_or_insert_peer(from, now);
        peer.clock = Some((sender_clock, now));
        let addresses = if peer.addresses.is_empty() { vec![source] } else { peer.addresses.clone() };
        let pending = std::mem::take(&mut peer.pending);
        let pending = pending
            .into_iter()
            .filter(|(queued_at, _)| now.saturating_duration_since(*queued_at) < PENDING_TTL);
        let outgoing =
            pending.flat_map(|(_, payload)| addresses.iter().map(move |address| (*address, payload.clone())));
        let replies = outgoing
            .filter_map(|(address, payload)| {
                Some((address, self.seal_packet(from, sender_clock, &payload, now)?))
            })
            .collect();
        let payload = (!payload.is_empty()).then(|| Bytes::copy_from_slice(payload));
        Ok(OpenedPacket { payload, replies, stale: false })
    }

    /// Each `mine` of a run counts once, and none that lies under one that has counted: a packet that was overtaken is lost.
    fn check_replay(&mut self, boot_id: BootId, sender_clock: u64, now: Instant) -> Result<(), BadInputKind> {
        if let Some(state) = self.replay_state.get_mut(&boot_id) {
            if sender_clock <= state.highest_clock {
                return Err(BadInputKind::Replayed);
            }
            (state.highest_clock, state.last_seen) = (sender_clock, now);
            return Ok(());
        }
        if self.replay_state.len() >= BOOT_IDS_MAX {
            self.replay_state
                .retain(|_, state| now.saturating_duration_since(state.last_seen) < REPLAY_STATE_TTL);
        }
        if self.replay_state.len() >= BOOT_IDS_MAX {
            return Err(BadInputKind::TooMany);
        }
        self.replay_state.insert(boot_id, ReplayState { highest_clock: sender_clock, last_seen: now });
        Ok(())
    }

    fn seal_packet(
        &mut self,
        to: NodeId,
        receiver_clock: u64,
        payload: &[u8],
        now: Instant,
    ) -> Option<Vec<u8>> {
        let key = self.keys.first()?;
        let sealing_key = derive_boot_key(key, &self.boot_id)?;
        let sender_clock = self.clock(now).max(self.last_sent_clock.saturating_add(1));
        self.last_sent_clock = sender_clock;
        let header = Header {
            key_id: key.id.0,
            boot_id: self.boot_id,
            from: self.node,
            to,
            sender_clock,
            receiver_clock,
        };
        let mut packet = header.encode(payload.len());
        let mut ciphertext = payload.to_vec();
        sealing_key
            .seal_in_place_append_tag(nonce(sender_clock), Aad::from(&packet), &mut ciphertext)
            .ok()?;
        packet.extend_from_slice(&ciphertext);
        Some(packet)
    }

    fn clock(&self, now: Instant) -> u64 {
        self.initial_clock.saturating_add(micros(now.saturating_duration_since(self.started_at)))
    }

    /// What is known of a node. The one that was used longest ago makes room for a new one.
    fn get_or_insert_peer(&mut self, node: NodeId, now: Instant) -> &mut CipherPeer {
        if self.peers.len() >= PEERS_MAX && !self.peers.contains_key(&node) {
            let oldest = self.peers.iter().min_by_key(|(_, peer)| peer.last_used);
            if let Some(oldest) = oldest.map(|(node, _)| *node) {
                self.peers.remove(&oldest);
            }
        }
        let new = || CipherPeer { addresses: Vec::new(), clock: None, pending: Vec::new(), last_used: now };
        let peer = self.peers.entry(node).or_insert_with(new);
        peer.last_used = now;
        peer
    }
}

/// What stands in the clear, and cannot be altered either.
struct Header {
    key_id: [u8; 4],
    boot_id: BootId,
    from: NodeId,
    to: NodeId,
    sender_clock: u64,
    receiver_clock: u64,
}

impl Header {
    fn decode(packet: &[u8]) -> Option<Header> {
        let rest = packet.strip_prefix(&MAGIC)?;
        let (key_id, rest) = rest.split_first_chunk()?;
        let (boot_id, rest) = rest.split_first_chunk()?;
        let (numbers, _) = rest.as_chunks::<8>();
        let [from, to, sender_clock, receiver_clock] = *numbers.first_chunk()?;
        let to_u64 = u64::from_be_bytes;
        let (from, to) = (NodeId(to_u64(from)), NodeId(to_u64(to)));
        Some(Header {
            key_id: *key_id,
            boot_id: *boot_id,
            from,
            to,
            sender_clock: to_u64(sender_clock),
            receiver_clock: to_u64(receiver_clock),
        })
    }

    fn encode(&self, payload_bytes: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(OVERHEAD_BYTES + payload_bytes);
        bytes.extend(MAGIC);
        bytes.extend(self.key_id);
        bytes.extend(self.boot_id);
        for number in [self.from.0, self.to.0, self.sender_clock, self.receiver_clock] {
            bytes.extend(number.to_be_bytes());
        }
        bytes
    }
}

fn estimate_clock((clock, observed_at): (u64, Instant), now: Instant) -> u64 {
    clock.saturating_add(micros(now.saturating_duration_since(observed_at)))
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn derive_boot_key(key: &HeartbeatKey, boot_id: &BootId) -> Option<LessSafeKey> {
    let derived = blake3::keyed_hash(&key.key, boot_id);
    UnboundKey::new(&CHACHA20_POLY1305, derived.as_bytes()).ok().map(LessSafeKey::new)
}

/// Never the same twice under the key of one run, since `mine` only rises.
fn nonce(sender_clock: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    for (target, byte) in bytes.iter_mut().rev().zip(sender_clock.to_le_bytes()) {
        *target = byte;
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
    fn sealed_heartbeat_fits_minimum_ipv6_mtu() {
        let ipv6_and_udp_header_bytes = 40 + 8;
        assert_eq!(
            gossip::liveness::SENT_PACKET_BYTES_MAX + OVERHEAD_BYTES + ipv6_and_udp_header_bytes,
            1_280
        );
    }

    impl DatagramCipher {
        fn seal_one(
            &mut self,
            to: NodeId,
            address: SocketAddr,
            payload: &Bytes,
            now: Instant,
        ) -> Option<Vec<u8>> {
            self.seal(to, &[address], payload, now).pop().map(|(_, packet)| packet)
        }
    }

    /// A node by its number, which is its id, and also the port that it is reached at.
    struct TestNode {
        cipher: DatagramCipher,
        id: NodeId,
        address: SocketAddr,
    }

    fn node(number: u16, boot_id: u8, now: Instant) -> TestNode {
        let id = NodeId(number.into());
        let cipher =
            DatagramCipher::new(id, vec![key(1)], [boot_id; BOOT_ID_BYTES], u64::from(boot_id) << 50, now);
        TestNode { cipher, id, address: SocketAddr::from(([127, 0, 0, 1], number)) }
    }

    /// Brings a packet there, and all that follows from it; gives back what was said to either.
    fn deliver(packet: Vec<u8>, from: &mut TestNode, to: &mut TestNode, now: Instant) -> Vec<Bytes> {
        let opened = to.cipher.open(&packet, from.address, now).unwrap();
        let mut payloads: Vec<Bytes> = opened.payload.into_iter().collect();
        for (address, reply) in opened.replies {
            assert_eq!(address, from.address);
            payloads.extend(deliver(reply, to, from, now));
        }
        payloads
    }

    fn send(text: &'static str, from: &mut TestNode, to: &mut TestNode, now: Instant) -> Vec<Bytes> {
        let packet =
            from.cipher.seal_one(to.id, to.address, &Bytes::from_static(text.as_bytes()), now).unwrap();
        deliver(packet, from, to, now)
    }

    #[test]
    fn first_contact_loses_no_payload() {
        let now = Instant::now();
        let (mut a, mut b) = (node(1, 1, now), node(2, 2, now));
        assert_eq!(send("first", &mut a, &mut b, now), ["first"]);
        assert_eq!(send("second", &mut b, &mut a, now), ["second"]);
        // Both know now: one packet each, also after days without a word.
        for days in [0, 1, 3] {
            let later = now + Duration::from_secs(days * 86_400);
            let packet = a.cipher.seal_one(b.id, b.address, &Bytes::from_static(b"x"), later).unwrap();
            assert_eq!(packet.len(), OVERHEAD_BYTES + 1);
            let opened = b.cipher.open(&packet, a.address, later + 200 * MS).unwrap();
            assert_eq!((opened.payload, opened.replies.len()), (Some("x".into()), 0));
        }
        let restarted_at = now + Duration::from_secs(4 * 86_400);
        let mut b = node(2, 3, restarted_at);
        assert!(send("lost", &mut a, &mut b, restarted_at).is_empty(), "it was for b's earlier run");
        assert_eq!(send("heard", &mut a, &mut b, restarted_at), ["heard"]);
    }

    #[test]
    fn rejects_replayed_stale_and_misdirected_packets() {
        let now = Instant::now();
        let (mut a, mut b, mut c) = (node(1, 1, now), node(2, 2, now), node(3, 3, now));
        send("hello", &mut a, &mut b, now);
        send("hello", &mut a, &mut c, now);
        let goodbye = Bytes::from_static(b"goodbye");
        let captured = a.cipher.seal_one(b.id, b.address, &goodbye, now).unwrap();
        let delayed = a.cipher.seal_one(b.id, b.address, &goodbye, now).unwrap();
        // To another member than it was made for.
        assert!(c.cipher.open(&captured, a.address, now).unwrap().payload.is_none());
        assert_eq!(b.cipher.open(&captured, a.address, now).unwrap().payload, Some(goodbye.clone()));
        assert_eq!(b.cipher.open(&captured, a.address, now), Err(BadInputKind::Replayed));
        assert_eq!(b.cipher.open(&captured, c.address, now + 1_000 * MS), Err(BadInputKind::Replayed));
        assert_eq!(
            a.cipher.open(&captured, b.address, now),
            Err(BadInputKind::Replayed),
            "sent back to its sender"
        );
        // One that never came counts for half a minute.
        let later = now + FRESHNESS_WINDOW + 10 * MS;
        let opened = b.cipher.open(&delayed, a.address, later).unwrap();
        assert!(opened.payload.is_none() && opened.stale);
        assert_eq!(
            b.cipher.open(&delayed, a.address, later),
            Err(BadInputKind::Replayed),
            "it is answered once"
        );
        // Nor does it count after the receiver has started again and remembers nothing.
        let mut b = node(2, 9, now);
        assert!(b.cipher.open(&captured, a.address, now).unwrap().payload.is_none());
    }

    #[test]
    fn replay_does_not_corrupt_peer_clock_or_cause_reply_loop() {
        let now = Instant::now();
        let (mut a, mut b) = (node(1, 1, now), node(2, 2, now));
        let old_packet = a.cipher.seal_one(b.id, b.address, &Bytes::from_static(b"x"), now).unwrap();
        let mut a = node(1, 5, now);
        assert_eq!(send("anew", &mut a, &mut b, now), ["anew"]);
        // A question of the former run: the answer goes to where it seems to come from, and ends there.
        assert!(deliver(old_packet.clone(), &mut a, &mut b, now).is_empty());
        assert_eq!(b.cipher.open(&old_packet, a.address, now), Err(BadInputKind::Replayed));
        assert_eq!(send("still", &mut b, &mut a, now), ["still"]);
        assert_eq!(send("here", &mut a, &mut b, now), ["here"]);
    }

    #[test]
    fn forwarded_or_spoofed_packets_cause_no_loss() {
        let now = Instant::now();
        let (mut a, mut b, mut c) = (node(1, 1, now), node(2, 2, now), node(3, 3, now));
        send("hello", &mut a, &mut b, now);
        send("hello", &mut a, &mut c, now);
        let payload = Bytes::from_static(b"word");
        let packet_for_c = a.cipher.seal_one(c.id, c.address, &payload, now).unwrap();
        let opened = b.cipher.open(&packet_for_c, a.address, now).unwrap();
        assert_eq!(opened, OpenedPacket { stale: true, ..OpenedPacket::default() }, "it is no question to b");
        // What b says to a, as if it came from c, tells a nothing of c.
        let packet_from_b = b.cipher.seal_one(a.id, a.address, &payload, now).unwrap();
        assert_eq!(a.cipher.open(&packet_from_b, c.address, now).unwrap().payload, Some(payload.clone()));
        let next = a.cipher.seal_one(c.id, c.address, &payload, now).unwrap();
        assert_eq!(c.cipher.open(&next, a.address, now).unwrap().payload, Some(payload));
    }

    #[test]
    fn replies_reach_sender_even_if_copy_arrives_first() {
        let now = Instant::now();
        let (mut a, mut b) = (node(1, 1, now), node(2, 2, now));
        let (payload, other_address) = (Bytes::from_static(b"word"), node(9, 9, now).address);
        b.cipher.seal_one(a.id, a.address, &payload, now).unwrap();
        let clock_request = a.cipher.seal_one(b.id, b.address, &payload, now).unwrap();
        let replies = b.cipher.open(&clock_request, other_address, now).unwrap().replies;
        assert_eq!(b.cipher.open(&clock_request, a.address, now), Err(BadInputKind::Replayed));
        let [(first, _), (second, reply)] = replies.as_slice() else { panic!("{replies:?}") };
        assert_eq!((*first, *second), (other_address, a.address));
        // The same with the answer: what waited goes where it was to go.
        let replies = a.cipher.open(reply, other_address, now).unwrap().replies;
        let [(address, flushed)] = replies.as_slice() else { panic!("{replies:?}") };
        assert_eq!(*address, b.address);
        assert_eq!(b.cipher.open(flushed, a.address, now).unwrap().payload, Some(payload));
    }

    #[test]
    fn rejects_wrong_secret_and_altered_bytes() {
        let now = Instant::now();
        let (mut a, mut b, mut non_member) = (node(1, 1, now), node(2, 2, now), node(3, 3, now));
        send("hello", &mut a, &mut b, now);
        non_member.cipher.set_keys(vec![key(7)]);
        let packet = non_member.cipher.seal_one(b.id, b.address, &Bytes::from_static(b"x"), now).unwrap();
        assert_eq!(b.cipher.open(&packet, non_member.address, now), Err(BadInputKind::DecryptionFailed));
        // It knows which secret is used, and not the secret.
        non_member.cipher.set_keys(vec![HeartbeatKey { id: key(1).id, key: [7; 32] }]);
        let packet = non_member.cipher.seal_one(b.id, b.address, &Bytes::from_static(b"x"), now).unwrap();
        assert_eq!(b.cipher.open(&packet, non_member.address, now), Err(BadInputKind::DecryptionFailed));
        let packet = a.cipher.seal_one(b.id, b.address, &Bytes::from_static(b"said"), now).unwrap();
        for offset in 0..packet.len() {
            let mut altered = packet.clone();
            altered[offset] ^= 1;
            let expected =
                if offset < MAGIC.len() { BadInputKind::Unencrypted } else { BadInputKind::DecryptionFailed };
            assert_eq!(b.cipher.open(&altered, a.address, now), Err(expected), "byte {offset}");
            assert!(b.cipher.open(&packet[..offset], a.address, now).is_err());
        }
        assert!(!packet.windows(4).any(|bytes| bytes == b"said"));
        assert_eq!(b.cipher.open(&packet, a.address, now).unwrap().payload, Some("said".into()));
    }

    #[test]
    fn secret_rotation_loses_no_payload() {
        let now = Instant::now();
        let (mut a, mut b) = (node(1, 1, now), node(2, 2, now));
        send("hello", &mut a, &mut b, now);
        let steps = [vec![key(1), key(2)], vec![key(2), key(1)], vec![key(2)]];
        for keys in steps {
            a.cipher.set_keys(keys.clone());
            assert_eq!(send("one", &mut a, &mut b, now), ["one"]);
            assert_eq!(send("two", &mut b, &mut a, now), ["two"]);
            b.cipher.set_keys(keys);
            assert_eq!(send("three", &mut a, &mut b, now), ["three"]);
            assert_eq!(send("four", &mut b, &mut a, now), ["four"]);
        }
    }

    #[test]
    fn bounds_peer_and_replay_state() {
        let now = Instant::now();
        let (mut a, b) = (node(1, 1, now), node(2, 2, now).address);
        for other in 1..=4_000 {
            for _ in 0..10 {
                a.cipher.seal_one(NodeId(other), b, &Bytes::from_static(b"x"), now);
            }
        }
        assert_eq!(a.cipher.peers.len(), PEERS_MAX);
        assert!(a.cipher.peers.values().all(|peer| peer.pending.len() <= PENDING_MAX));
        for boot_id in 0..BOOT_IDS_MAX as u128 {
            a.cipher.check_replay(boot_id.to_be_bytes(), 1, now).unwrap();
        }
        assert_eq!(a.cipher.check_replay([255; BOOT_ID_BYTES], 1, now), Err(BadInputKind::TooMany));
        assert_eq!(a.cipher.check_replay([255; BOOT_ID_BYTES], 1, now + REPLAY_STATE_TTL), Ok(()));
        assert_eq!(a.cipher.replay_state.len(), 1);
    }
}

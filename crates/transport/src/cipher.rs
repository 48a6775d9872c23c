//! Authenticated encryption for heartbeats. Without the cluster secret, an attacker cannot read, forge or
//! replay a heartbeat, or get one accepted after a long delay.
//!
//! Each process picks a random *boot ID* at startup. The process derives its ChaCha20-Poly1305 key from the
//! cluster's heartbeat key and the boot ID, so two processes never use the same key and nonce.
//!
//! Replay protection does not rely on wall clocks. Each process has a monotonic clock that starts at a random
//! value, and every packet carries two clock values:
//!
//! - `sender_clock` is the sender's clock, which strictly increases. The receiver rejects a packet unless
//!   this value is higher than all earlier values from the same boot ID.
//! - `receiver_clock` is the sender's estimate of the receiver's clock. The sender extrapolates the estimate
//!   from the receiver's last packet. A packet is *fresh* if the estimate is within [`FRESHNESS_WINDOW`] of
//!   the actual clock, and *stale* otherwise. A restart gives the receiver a new random clock, which makes
//!   all earlier packets stale.
//!
//! If the sender does not know the receiver's clock, it queues the payload and sends an empty packet, called
//! a *clock request*. A node answers a clock request or a stale packet with an empty packet that carries its
//! own clock. Each restart therefore costs one extra round trip.
//!
//! Source addresses can be spoofed, so the authenticated header contains the IDs of both nodes. Clock
//! estimates are keyed by the sender's node ID, and a packet addressed to another node gets no reply.
//!
//! We rejected two simpler designs. With wall-clock timestamps, a member with a wrong date would appear down
//! to all others. With sequence numbers alone, a node would have to store the last sequence number of
//! every boot ID forever. Our design tolerates a date that is wrong by years, and a node can discard the
//! state for a boot ID two minutes after the last packet with that ID.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use model::NodeId;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use super::counters::BadInputKind;
use super::keys::HeartbeatKey;

/// The prefix of every encrypted packet. A plaintext heartbeat never has this prefix, because a heartbeat
/// starts with a small version number.
pub(super) const MAGIC: [u8; 4] = *b"MGS2";

const BOOT_ID_BYTES: usize = 16;
const NODE_ID_BYTES: usize = 8;
const CLOCK_BYTES: usize = 8;
const KEY_ID_BYTES: usize = 4;
const TAG_BYTES: usize = 16;
/// The size of an encoded `Header`.
const HEADER_BYTES: usize = MAGIC.len() + KEY_ID_BYTES + BOOT_ID_BYTES + 2 * NODE_ID_BYTES + 2 * CLOCK_BYTES;

/// The bytes that encryption adds to a payload: the header and the authentication tag.
pub(super) const OVERHEAD_BYTES: usize = HEADER_BYTES + TAG_BYTES;

/// The maximum difference between a packet's `receiver_clock` and the receiver's actual clock. The window is
/// far longer than any network delay. It also exceeds the drift between two clocks over a week without
/// traffic.
const FRESHNESS_WINDOW: Duration = Duration::from_secs(30);
/// How long to keep the replay state of a boot ID after its last packet. After this time, the freshness check
/// alone rejects any replayed packet from that boot ID.
const REPLAY_STATE_TTL: Duration = Duration::from_secs(120);
/// The maximum number of boot IDs with replay state. The limit allows several boot IDs per member in the
/// largest cluster. Only authentic packets add a boot ID, so an attacker without the secret cannot fill the
/// table.
const BOOT_IDS_MAX: usize = 4_096;
/// The maximum number of peers whose clocks are tracked.
const PEERS_MAX: usize = 2_048;
/// The maximum number of payloads queued per peer while its clock is unknown.
const QUEUED_PAYLOADS_MAX: usize = 4;
/// How long a payload may stay queued. An older payload is no longer useful and is dropped.
const QUEUED_PAYLOAD_TTL: Duration = Duration::from_secs(1);

type BootId = [u8; BOOT_ID_BYTES];

/// Encrypts (seals) and decrypts (opens) heartbeats. It performs no I/O, and callers pass in the current
/// time.
pub(super) struct DatagramCipher {
    node: NodeId,
    keys: Vec<HeartbeatKey>,
    boot_id: BootId,
    started_at: Instant,
    /// The value of this process's clock at `started_at`. All clocks count microseconds.
    initial_clock: u64,
    /// The `sender_clock` of the last sealed packet.
    last_sent_clock: u64,
    replay_state: BTreeMap<BootId, ReplayState>,
    peers: BTreeMap<NodeId, CipherPeerState>,
}

impl fmt::Debug for DatagramCipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DatagramCipher(hidden)")
    }
}

/// The highest `sender_clock` received from one boot ID, and the time at which it arrived.
struct ReplayState {
    highest_clock: u64,
    last_seen: Instant,
}

/// The state that the cipher needs to send packets to one peer.
pub(crate) struct CipherPeerState {
    /// The peer's candidate addresses. Each packet is sent to all of them, because some may not work.
    addresses: Vec<SocketAddr>,
    /// The peer's last reported clock value, and the local time at which that value arrived.
    last_reported_clock: Option<(u64, Instant)>,
    /// The payloads that wait until the peer's clock is known, each with the time at which it was queued.
    queued_payloads: Vec<(Instant, Bytes)>,
    last_used: Instant,
}

/// The result of opening an authentic packet.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct OpenedPacket {
    /// The payload to deliver, or `None` if the packet was empty or stale.
    pub payload: Option<Bytes>,
    /// The packets to send in response, with their destinations.
    pub replies: Vec<(SocketAddr, Vec<u8>)>,
    /// Whether the packet was stale: too old, or sealed for this node before its last restart. Also set if
    /// the packet was addressed to another node.
    pub stale: bool,
}

impl DatagramCipher {
    /// Creates the cipher for the local node. `boot_id` and `initial_clock` must be new random values at
    /// each start.
    pub(super) fn new(
        node: NodeId,
        keys: Vec<HeartbeatKey>,
        boot_id: BootId,
        initial_clock: u64,
        now: Instant,
    ) -> DatagramCipher {
        // Start the clock between 2^62 and 2^63. It must stay far from overflow, and also far from zero,
        // because a `receiver_clock` of zero marks a clock request.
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

    /// Replaces the keys. The first key is used for encryption, and all are accepted for decryption.
    pub(super) fn set_keys(&mut self, keys: Vec<HeartbeatKey>) {
        self.keys = keys;
    }

    /// Encrypts `payload` for the node `to` and returns one packet for each of that node's candidate
    /// addresses.
    ///
    /// If the receiver's clock is unknown, queues the payload and returns clock requests instead. Returns no
    /// packets if the cipher has no keys.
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
        let (receiver_clock, payload) = match peer.last_reported_clock {
            Some((clock, observed_at)) => (estimate_clock(clock, observed_at, now), payload.as_ref()),
            None => {
                if peer.queued_payloads.len() >= QUEUED_PAYLOADS_MAX {
                    peer.queued_payloads.remove(0);
                }
                peer.queued_payloads.push((now, payload.clone()));
                // A clock request has a `receiver_clock` of zero and no payload.
                (0, [].as_slice())
            }
        };
        addresses
            .iter()
            .filter_map(|address| Some((*address, self.seal_packet(to, receiver_clock, payload, now)?)))
            .collect()
    }

    /// Authenticates and decrypts a packet, and checks that it is fresh.
    ///
    /// # Errors
    /// Returns the kind of bad input if the packet must be discarded.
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
            // One of this process's own packets was reflected back to it.
            return Err(BadInputKind::Replayed);
        }
        if to != self.node {
            // The packet was forwarded, or was sent to an address that used to belong to another node.
            return Ok(OpenedPacket { stale: true, ..OpenedPacket::default() });
        }
        self.check_replay(boot_id, sender_clock, now)?;
        if self.clock(now).abs_diff(receiver_clock) > micros(FRESHNESS_WINDOW) {
            // The packet is stale or is a clock request, so reply with this node's clock.
            //
            // Send the reply to the peer's known addresses as well as to the source. An attacker may have
            // copied the packet and delivered the copy first, from another address. The original is then
            // rejected as a replay, so this reply is the only one that the peer can get.
            let known_addresses =
                self.peers.get(&from).map(|peer| peer.addresses.clone()).unwrap_or_default();
            let addresses = std::iter::once(source)
                .chain(known_addresses.into_iter().filter(|address| *address != source));
            let replies = addresses
                .filter_map(|address| Some((address, self.seal_packet(from, sender_clock, &[], now)?)))
                .collect();
            // A clock request (`receiver_clock` is zero) does not count as stale.
            return Ok(OpenedPacket { payload: None, replies, stale: receiver_clock != 0 });
        }
        // The packet is fresh. Record the peer's clock and send the payloads that were waiting for it.
        let peer = self.get_or_insert_peer(from, now);
        peer.last_reported_clock = Some((sender_clock, now));
        let addresses = if peer.addresses.is_empty() { vec![source] } else { peer.addresses.clone() };
        let queued_payloads = std::mem::take(&mut peer.queued_payloads);
        let queued_payloads = queued_payloads
            .into_iter()
            .filter(|(queued_at, _)| now.saturating_duration_since(*queued_at) < QUEUED_PAYLOAD_TTL);
        let outgoing = queued_payloads
            .flat_map(|(_, payload)| addresses.iter().map(move |address| (*address, payload.clone())));
        let replies = outgoing
            .filter_map(|(address, payload)| {
                Some((address, self.seal_packet(from, sender_clock, &payload, now)?))
            })
            .collect();
        let payload = (!payload.is_empty()).then(|| Bytes::copy_from_slice(payload));
        Ok(OpenedPacket { payload, replies, stale: false })
    }

    /// Accepts `sender_clock` only if it is higher than all earlier values from `boot_id`. A packet that
    /// arrives out of order is therefore dropped.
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

    /// Returns the value of this process's monotonic clock at `now`.
    fn clock(&self, now: Instant) -> u64 {
        self.initial_clock.saturating_add(micros(now.saturating_duration_since(self.started_at)))
    }

    /// Returns the state for a peer, creating it if needed. Evicts the least recently used peer if the table
    /// is full.
    fn get_or_insert_peer(&mut self, node: NodeId, now: Instant) -> &mut CipherPeerState {
        if self.peers.len() >= PEERS_MAX && !self.peers.contains_key(&node) {
            let oldest = self.peers.iter().min_by_key(|(_, peer)| peer.last_used);
            if let Some(oldest) = oldest.map(|(node, _)| *node) {
                self.peers.remove(&oldest);
            }
        }
        let new_peer = || CipherPeerState {
            addresses: Vec::new(),
            last_reported_clock: None,
            queued_payloads: Vec::new(),
            last_used: now,
        };
        let peer = self.peers.entry(node).or_insert_with(new_peer);
        peer.last_used = now;
        peer
    }
}

/// The packet header, which is authenticated but not encrypted.
struct Header {
    key_id: [u8; KEY_ID_BYTES],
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
        let (u64_fields, _) = rest.as_chunks::<8>();
        let [from, to, sender_clock, receiver_clock] = *u64_fields.first_chunk()?;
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
        for field in [self.from.0, self.to.0, self.sender_clock, self.receiver_clock] {
            bytes.extend(field.to_be_bytes());
        }
        bytes
    }
}

/// Extrapolates a peer's clock from the value that it had at `observed_at`.
fn estimate_clock(clock: u64, observed_at: Instant, now: Instant) -> u64 {
    clock.saturating_add(micros(now.saturating_duration_since(observed_at)))
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn derive_boot_key(key: &HeartbeatKey, boot_id: &BootId) -> Option<LessSafeKey> {
    let derived = blake3::keyed_hash(&key.key, boot_id);
    UnboundKey::new(&CHACHA20_POLY1305, derived.as_bytes()).ok().map(LessSafeKey::new)
}

/// Builds a nonce from `sender_clock`. No key is used twice with the same nonce, because each boot ID has its
/// own key and `sender_clock` strictly increases.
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

    fn heartbeat_key(secret_number: u8) -> HeartbeatKey {
        HeartbeatKey { id: SecretId([secret_number; 4]), key: [secret_number; 32] }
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

    /// A node whose number serves as both its ID and its port.
    struct TestNode {
        cipher: DatagramCipher,
        id: NodeId,
        address: SocketAddr,
    }

    fn node(node_number: u16, boot_id: u8, now: Instant) -> TestNode {
        let id = NodeId(node_number.into());
        let cipher = DatagramCipher::new(
            id,
            vec![heartbeat_key(1)],
            [boot_id; BOOT_ID_BYTES],
            u64::from(boot_id) << 50,
            now,
        );
        TestNode { cipher, id, address: SocketAddr::from(([127, 0, 0, 1], node_number)) }
    }

    /// Delivers a packet and, recursively, all replies to it. Returns the payloads that either node received.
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
    fn first_heartbeat_to_a_peer_is_not_lost() {
        let now = Instant::now();
        let (mut a, mut b) = (node(1, 1, now), node(2, 2, now));
        assert_eq!(send("first", &mut a, &mut b, now), ["first"]);
        assert_eq!(send("second", &mut b, &mut a, now), ["second"]);
        // Both nodes now know each other's clock, so a payload takes one packet, even after days without
        // traffic.
        for days in [0, 1, 3] {
            let later = now + Duration::from_secs(days * 86_400);
            let packet = a.cipher.seal_one(b.id, b.address, &Bytes::from_static(b"x"), later).unwrap();
            assert_eq!(packet.len(), OVERHEAD_BYTES + 1);
            let opened = b.cipher.open(&packet, a.address, later + 200 * MS).unwrap();
            assert_eq!((opened.payload, opened.replies.len()), (Some("x".into()), 0));
        }
        let restarted_at = now + Duration::from_secs(4 * 86_400);
        let mut b = node(2, 3, restarted_at);
        assert!(
            send("lost", &mut a, &mut b, restarted_at).is_empty(),
            "the packet was sealed for b before its restart"
        );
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
        // Node c must not deliver a packet that is meant for node b.
        assert!(c.cipher.open(&captured, a.address, now).unwrap().payload.is_none());
        assert_eq!(b.cipher.open(&captured, a.address, now).unwrap().payload, Some(goodbye.clone()));
        assert_eq!(b.cipher.open(&captured, a.address, now), Err(BadInputKind::Replayed));
        assert_eq!(b.cipher.open(&captured, c.address, now + 1_000 * MS), Err(BadInputKind::Replayed));
        assert_eq!(
            a.cipher.open(&captured, b.address, now),
            Err(BadInputKind::Replayed),
            "a packet that is reflected to its sender counts as a replay"
        );
        // A delayed packet is stale once the freshness window has passed.
        let later = now + FRESHNESS_WINDOW + 10 * MS;
        let opened = b.cipher.open(&delayed, a.address, later).unwrap();
        assert!(opened.payload.is_none() && opened.stale);
        assert_eq!(
            b.cipher.open(&delayed, a.address, later),
            Err(BadInputKind::Replayed),
            "a stale packet gets only one reply"
        );
        // A restart clears the receiver's replay state. The replayed packet is still rejected, because it is
        // stale for the receiver's new clock.
        let mut b = node(2, 9, now);
        assert!(b.cipher.open(&captured, a.address, now).unwrap().payload.is_none());
    }

    #[test]
    fn replay_does_not_corrupt_peer_clock_or_cause_reply_loop() {
        let now = Instant::now();
        let (mut a, mut b) = (node(1, 1, now), node(2, 2, now));
        let old_packet = a.cipher.seal_one(b.id, b.address, &Bytes::from_static(b"x"), now).unwrap();
        let mut a = node(1, 5, now);
        assert_eq!(send("restarted", &mut a, &mut b, now), ["restarted"]);
        // Replay a clock request from before the restart. The reply goes to the source address and triggers
        // no further packets.
        assert!(deliver(old_packet.clone(), &mut a, &mut b, now).is_empty());
        assert_eq!(b.cipher.open(&old_packet, a.address, now), Err(BadInputKind::Replayed));
        assert_eq!(send("still", &mut b, &mut a, now), ["still"]);
        assert_eq!(send("here", &mut a, &mut b, now), ["here"]);
    }

    #[test]
    fn forwarded_or_spoofed_packets_do_not_cause_heartbeat_loss() {
        let now = Instant::now();
        let (mut a, mut b, mut c) = (node(1, 1, now), node(2, 2, now), node(3, 3, now));
        send("hello", &mut a, &mut b, now);
        send("hello", &mut a, &mut c, now);
        let payload = Bytes::from_static(b"payload");
        let packet_for_c = a.cipher.seal_one(c.id, c.address, &payload, now).unwrap();
        let opened = b.cipher.open(&packet_for_c, a.address, now).unwrap();
        assert_eq!(opened, OpenedPacket { stale: true, ..OpenedPacket::default() }, "b must not reply");
        // Node b's packet arrives with node c's source address. Node a must not mistake the packet's clock
        // for node c's.
        let packet_from_b = b.cipher.seal_one(a.id, a.address, &payload, now).unwrap();
        assert_eq!(a.cipher.open(&packet_from_b, c.address, now).unwrap().payload, Some(payload.clone()));
        let next_packet_for_c = a.cipher.seal_one(c.id, c.address, &payload, now).unwrap();
        assert_eq!(c.cipher.open(&next_packet_for_c, a.address, now).unwrap().payload, Some(payload));
    }

    #[test]
    fn replies_reach_sender_even_if_spoofed_copy_arrives_first() {
        let now = Instant::now();
        let (mut a, mut b) = (node(1, 1, now), node(2, 2, now));
        let (payload, spoofed_address) = (Bytes::from_static(b"payload"), node(9, 9, now).address);
        b.cipher.seal_one(a.id, a.address, &payload, now).unwrap();
        let clock_request = a.cipher.seal_one(b.id, b.address, &payload, now).unwrap();
        let replies = b.cipher.open(&clock_request, spoofed_address, now).unwrap().replies;
        assert_eq!(b.cipher.open(&clock_request, a.address, now), Err(BadInputKind::Replayed));
        let [(first_destination, _), (second_destination, reply)] = replies.as_slice() else {
            panic!("{replies:?}")
        };
        assert_eq!((*first_destination, *second_destination), (spoofed_address, a.address));
        // Node a receives the reply from a spoofed address. It must still send the queued payload to node b's
        // real address.
        let replies = a.cipher.open(reply, spoofed_address, now).unwrap().replies;
        let [(address, queued_packet)] = replies.as_slice() else { panic!("{replies:?}") };
        assert_eq!(*address, b.address);
        assert_eq!(b.cipher.open(queued_packet, a.address, now).unwrap().payload, Some(payload));
    }

    #[test]
    fn rejects_wrong_secret_and_altered_bytes() {
        let now = Instant::now();
        let (mut a, mut b, mut non_member) = (node(1, 1, now), node(2, 2, now), node(3, 3, now));
        send("hello", &mut a, &mut b, now);
        non_member.cipher.set_keys(vec![heartbeat_key(7)]);
        let packet = non_member.cipher.seal_one(b.id, b.address, &Bytes::from_static(b"x"), now).unwrap();
        assert_eq!(b.cipher.open(&packet, non_member.address, now), Err(BadInputKind::DecryptionFailed));
        // The attacker knows the secret's ID, but not the secret.
        non_member.cipher.set_keys(vec![HeartbeatKey { id: heartbeat_key(1).id, key: [7; 32] }]);
        let packet = non_member.cipher.seal_one(b.id, b.address, &Bytes::from_static(b"x"), now).unwrap();
        assert_eq!(b.cipher.open(&packet, non_member.address, now), Err(BadInputKind::DecryptionFailed));
        let packet = a.cipher.seal_one(b.id, b.address, &Bytes::from_static(b"text"), now).unwrap();
        for offset in 0..packet.len() {
            let mut altered = packet.clone();
            altered[offset] ^= 1;
            let expected =
                if offset < MAGIC.len() { BadInputKind::Unencrypted } else { BadInputKind::DecryptionFailed };
            assert_eq!(b.cipher.open(&altered, a.address, now), Err(expected), "byte {offset}");
            assert!(b.cipher.open(&packet[..offset], a.address, now).is_err());
        }
        assert!(!packet.windows(4).any(|bytes| bytes == b"text"));
        assert_eq!(b.cipher.open(&packet, a.address, now).unwrap().payload, Some("text".into()));
    }

    #[test]
    fn secret_rotation_loses_no_payload() {
        let now = Instant::now();
        let (mut a, mut b) = (node(1, 1, now), node(2, 2, now));
        send("hello", &mut a, &mut b, now);
        // Each step lists the accepted keys. The first key is used for encryption.
        let rotation_steps = [
            vec![heartbeat_key(1), heartbeat_key(2)],
            vec![heartbeat_key(2), heartbeat_key(1)],
            vec![heartbeat_key(2)],
        ];
        for keys in rotation_steps {
            a.cipher.set_keys(keys.clone());
            assert_eq!(send("one", &mut a, &mut b, now), ["one"]);
            assert_eq!(send("two", &mut b, &mut a, now), ["two"]);
            b.cipher.set_keys(keys);
            assert_eq!(send("three", &mut a, &mut b, now), ["three"]);
            assert_eq!(send("four", &mut b, &mut a, now), ["four"]);
        }
    }

    #[test]
    fn peer_table_and_replay_state_are_bounded() {
        let now = Instant::now();
        let (mut a, b_address) = (node(1, 1, now), node(2, 2, now).address);
        for peer_id in 1..=4_000 {
            for _ in 0..10 {
                a.cipher.seal_one(NodeId(peer_id), b_address, &Bytes::from_static(b"x"), now);
            }
        }
        assert_eq!(a.cipher.peers.len(), PEERS_MAX);
        assert!(a.cipher.peers.values().all(|peer| peer.queued_payloads.len() <= QUEUED_PAYLOADS_MAX));
        for boot_id in 0..BOOT_IDS_MAX as u128 {
            a.cipher.check_replay(boot_id.to_be_bytes(), 1, now).unwrap();
        }
        assert_eq!(a.cipher.check_replay([255; BOOT_ID_BYTES], 1, now), Err(BadInputKind::TooMany));
        assert_eq!(a.cipher.check_replay([255; BOOT_ID_BYTES], 1, now + REPLAY_STATE_TTL), Ok(()));
        assert_eq!(a.cipher.replay_state.len(), 1);
    }
}

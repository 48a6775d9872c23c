use super::*;
use crate::secret::SecretId;

const MS: Duration = Duration::from_millis(1);

fn key(number: u8) -> HeartbeatKey {
    HeartbeatKey { id: SecretId([number; 4]), key: [number; 32] }
}

#[test]
fn a_sealed_heartbeat_passes_every_link_in_one_piece() {
    let headers_of_ipv6_and_udp = 40 + 8;
    assert_eq!(gossip::liveness::PACKET_BYTES_MADE_MAX + OVERHEAD_BYTES + headers_of_ipv6_and_udp, 1_280);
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

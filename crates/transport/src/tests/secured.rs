//! Nodes with a cluster secret, and those that have another one, none, or other certificates.

use super::super::hello::encode_join;
use super::super::keys::{Certificates, Keys};
use super::super::stream::write_frames;
use super::asking::{answered, ask, echo, no_more_asked};
use super::operator::Operator;
use super::*;
use crate::secret::{Secret, Secrets};
use crate::secured::{Secured, call};

fn secrets(all: &[&Secret]) -> Secrets {
    let texts: Vec<String> = all.iter().map(|secret| secret.text()).collect();
    Secrets::parse(&texts.join("\n")).unwrap()
}

async fn with_keys(id: u64, keys: Keys) -> Node {
    with_limits(id, keys, Limits::default()).await
}

async fn with_limits(id: u64, keys: Keys, limits: Limits) -> Node {
    let (transport, inbox) =
        Transport::start(any_port(), limits, DurableGate::open(), Some(keys)).await.unwrap();
    transport.set_identity(identity(id, id * 100)).unwrap();
    Node { transport, inbox }
}

fn keys(id: u64, all: &[&Secret]) -> Keys {
    Keys::from_secrets(&secrets(all), NodeId(id)).unwrap()
}

async fn secured(id: u64, secret: &Secret) -> Node {
    with_keys(id, keys(id, &[secret])).await
}

impl Node {
    async fn next_refusal(&mut self) -> Refusal {
        loop {
            if let Incoming::Refused { refusal, .. } = self.next().await {
                return refusal;
            }
        }
    }
}

#[tokio::test]
async fn frames_of_any_size_and_heartbeats_travel_under_one_secret() {
    let secret = Secret::random();
    let (mut a, mut b) = (secured(1, &secret).await, secured(2, &secret).await);
    still_works(&mut a, 1, &mut b, 2).await;
    for length in [1, 16 << 10, (16 << 10) + 1, 300_000, 4 << 20] {
        let bytes: Bytes = (0..length).map(|at: usize| (at % 251) as u8).collect::<Vec<u8>>().into();
        a.send(2, bytes.clone());
        assert_eq!(b.next_frame().await.2, bytes);
    }
    let longest = Bytes::from(vec![7; gossip::liveness::PACKET_BYTES_MAX]);
    for (from, to, at) in [(&a, 2, b.address()), (&b, 1, a.address()), (&a, 2, b.address())] {
        from.transport.send_to(NodeId(to), &at, longest.clone());
    }
    let mut heard = 0;
    while heard < 2 {
        if let Incoming::Datagram { bytes, .. } = b.next().await {
            assert_eq!(bytes, longest);
            heard += 1;
        }
    }
    // Whoever is killed says nothing to TLS either, and that is no bad input.
    b.transport.shutdown(Duration::ZERO).await;
    a.next_loss().await;
    for counted in [a.counted(), b.counted()] {
        assert_eq!(
            (counted.bad_cut, counted.bad_tls, counted.bad_certificate, counted.bad_seal),
            (0, 0, 0, 0)
        );
    }
}

#[tokio::test]
async fn one_with_a_secret_and_one_without_say_so_on_both_sides() {
    let secret = Secret::random();
    let (mut sealed, mut plain) = (secured(1, &secret).await, node(2).await);
    sealed.knows(2, &plain);
    plain.knows(1, &sealed);
    plain.send(1, "x");
    let refusal = plain.next_refusal().await;
    assert_eq!(refusal.code, RefusalCode::Unproven);
    assert!(refusal.reason.contains("--secret-file"), "{refusal}");
    sealed.counts(|counted| counted.bad_plain >= 1).await;
    let asked = sealed.transport.join(&plain.address(), "may I?".into()).await.unwrap_err();
    assert!(
        asked.to_string().contains("without TLS") && asked.to_string().contains("--secret-file"),
        "{asked}"
    );
    plain.counts(|counted| counted.bad_encrypted >= 1).await;
    let asked = plain.transport.join(&sealed.address(), "may I?".into()).await.unwrap_err();
    assert!(asked.to_string().contains("--secret-file"), "{asked}");
    let before = (sealed.counted().bad_plain, plain.counted().bad_encrypted);
    plain.transport.send_to(NodeId(1), &sealed.address(), "heartbeat".into());
    sealed.transport.send_to(NodeId(2), &plain.address(), "heartbeat".into());
    sealed.counts(|counted| counted.bad_plain > before.0).await;
    plain.counts(|counted| counted.bad_encrypted > before.1).await;
    sealed.no_frame_for_a_while().await;
    assert_eq!(sealed.counted().accepted + plain.counted().accepted, 0);
}

#[tokio::test]
async fn another_secret_opens_nothing() {
    let (mut a, stranger) = (secured(1, &Secret::random()).await, secured(2, &Secret::random()).await);
    stranger.knows(1, &a);
    stranger.send(1, "x");
    a.counts(|counted| counted.bad_certificate >= 1).await;
    stranger.counts(|counted| counted.bad_certificate >= 1).await;
    let asked = stranger.transport.join(&a.address(), "may I?".into()).await.unwrap_err().to_string();
    assert!(asked.contains("another secret") && asked.contains("--secret-file"), "{asked}");
    stranger.transport.send_to(NodeId(1), &a.address(), "heartbeat".into());
    a.counts(|counted| counted.bad_seal >= 1).await;
    a.no_frame_for_a_while().await;
    assert_eq!((a.counted().accepted, a.counted().joins), (0, 0));
}

#[tokio::test]
async fn who_calls_itself_another_node_than_its_certificate_says_is_refused() {
    let secret = Secret::random();
    let a = secured(1, &secret).await;
    let mut liar = with_keys(2, keys(3, &[&secret])).await;
    a.knows(2, &liar);
    liar.knows(1, &a);
    liar.send(1, "x");
    assert_eq!(liar.next_refusal().await.code, RefusalCode::Unproven);
    assert_eq!(a.counted().bad_certificate, 1);
    a.send(2, "x");
    a.counts(|counted| counted.bad_certificate >= 2).await;
    assert_eq!(a.counted().dialed, 0);
}

#[tokio::test]
async fn a_secret_is_replaced_on_a_running_connection_and_withdrawn() {
    let (old, new) = (Secret::random(), Secret::random());
    let (mut a, mut b) = (secured(1, &old).await, secured(2, &old).await);
    still_works(&mut a, 1, &mut b, 2).await;
    a.transport.set_answerer(Answerer::new(echo));
    b.transport.set_answerer(Answerer::new(echo));
    answered(ask(&a, 2, "?").await).await;
    answered(ask(&b, 1, "?").await).await;
    for step in [[&old, &new], [&new, &old]] {
        a.transport.set_keys(keys(1, &step));
        still_works(&mut a, 1, &mut b, 2).await;
        b.transport.set_keys(keys(2, &step));
        still_works(&mut a, 1, &mut b, 2).await;
    }
    assert_eq!((a.counted().dialed, b.counted().dialed), (2, 2), "what stands goes on");
    // Made by the old secret: it ends where that is accepted no more, and the next one is made by the new.
    a.transport.set_keys(keys(1, &[&new]));
    for _ in 0..2 {
        assert_eq!(a.next_loss().await.3, Loss::Unproven);
        b.next_loss().await;
    }
    // It is the one that refuses, both where it asks and where it answers.
    assert_eq!((no_more_asked(&a, 2).await, no_more_asked(&b, 1).await), (true, true));
    assert_eq!(answered(ask(&a, 2, "again").await).await.unwrap(), "1 again");
    still_works(&mut a, 1, &mut b, 2).await;
    b.transport.set_keys(keys(2, &[&new]));
    still_works(&mut a, 1, &mut b, 2).await;
    let mut late = secured(3, &old).await;
    late.knows(1, &a);
    late.send(1, "x");
    late.counts(|counted| counted.bad_certificate >= 1).await;
    assert!(timeout(WHILE, late.next_frame()).await.is_err());
}

#[tokio::test]
async fn whoever_asks_to_join_and_reads_no_answer_keeps_no_place() {
    let secret = Secret::random();
    let limits = Limits {
        unproven_per_address_max: 1,
        write_time_max: WHILE,
        frame_bytes_max: 64 << 20,
        ..Limits::default()
    };
    let mut seed = with_limits(1, keys(1, &[&secret]), limits).await;
    let own = keys(2, &[&secret]);
    let stream = TcpStream::connect(seed.transport.local_address()).await.unwrap();
    let Secured { reader: _unread, mut writer, .. } =
        call(Some(&own), own.name(None, ""), stream).await.unwrap();
    let request = encode_join(1, 1, b"may I?");
    write_frames(&mut writer, &[request], &mut BytesMut::new(), SOON).await.unwrap();
    let Incoming::JoinAsked { reply, .. } = seed.next().await else { panic!("it was asked") };
    // More than the system holds for a connection.
    reply.send(vec![0; 60 << 20].into());
    let next = secured(3, &secret).await;
    let joining = async {
        while seed.counted().joins < 2 {
            let _ = timeout(WHILE, next.transport.join(&seed.address(), "and I?".into())).await;
        }
    };
    timeout(SOON, joining).await.expect("the place is still taken");
}

fn certificates(of: &Operator, host: &str, until_year: i32, trusted: &Operator) -> Certificates {
    let own = of.certify(host, until_year);
    Certificates { chain: own.cert, key: own.key, authorities: trusted.ca() }
}

#[tokio::test]
async fn the_operators_own_certificates_are_accepted_by_their_authority_and_host_alone() {
    let (ours, theirs, secrets) = (Operator::new(), Operator::new(), secrets(&[&Secret::random()]));
    let at = |id, host, own: &Certificates| {
        Keys::from_certificates(&secrets, own, NodeId(id), &format!("{host}:7711"))
    };
    let with = |id, own: &Certificates| at(id, "127.0.0.1", own);
    let good = certificates(&ours, "127.0.0.1", 4096, &ours);
    let (mut a, mut b) =
        (with_keys(1, with(1, &good).unwrap()).await, with_keys(2, with(2, &good).unwrap()).await);
    still_works(&mut a, 1, &mut b, 2).await;
    // One of another authority.
    let stranger = certificates(&theirs, "127.0.0.1", 4096, &theirs);
    let stranger = with_keys(3, with(3, &stranger).unwrap()).await;
    stranger.knows(1, &a);
    stranger.send(1, "x");
    stranger.counts(|counted| counted.bad_certificate >= 1).await;
    // One for another host may call, and is not called.
    let other_host = certificates(&ours, "10.9.9.9", 4096, &ours);
    let elsewhere = with_keys(4, at(4, "10.9.9.9", &other_host).unwrap()).await;
    a.knows(4, &elsewhere);
    a.send(4, "x");
    let before = a.counted().bad_certificate;
    a.counts(|counted| counted.bad_certificate > before).await;
    // What nobody would accept is refused where it is read, also if that is only when they call.
    let for_clients = ours.make("127.0.0.1", |params| {
        params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    });
    let for_clients = Certificates { chain: for_clients.cert, key: for_clients.key, ..good.clone() };
    for (own, why) in [
        (other_host, "127.0.0.1"),
        (for_clients, "tls_cert"),
        (certificates(&theirs, "127.0.0.1", 4096, &ours), "authority"),
        (certificates(&theirs, "127.0.0.1", 2001, &ours), "authority"),
        (Certificates { key: good.chain.clone(), ..good.clone() }, "tls_key"),
        (Certificates { chain: b"x".to_vec(), ..good.clone() }, "tls_cert"),
        (Certificates { authorities: Vec::new(), ..good.clone() }, "tls_ca"),
    ] {
        let error = with(1, &own).unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    }
    // Its time alone may come, or another one in its place.
    let over = with(1, &certificates(&ours, "127.0.0.1", 2001, &ours)).unwrap();
    assert_eq!((over.out_of_time(), with(1, &good).unwrap().out_of_time()), (Some("has expired"), None));
}

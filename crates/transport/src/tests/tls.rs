//! Tests of authentication with matching, different and missing cluster secrets, and with certificates that
//! the operator provides.
//!
//! `bad_cut` counts truncated frames, `bad_seal` counts datagrams that cannot be decrypted, `bad_plain`
//! counts unexpected plaintext, and `bad_encrypted` counts unexpected encryption.

use super::super::handshake::encode_join;
use super::super::keys::{Certificates, ClusterKeys};
use super::super::stream::write_frames;
use super::rpc::{await_response, echo, send_when_connected, wait_for_rpc_disconnect};
use super::*;
use crate::secret::{Secret, Secrets};
use crate::tls::{PeerStream, connect};
use test_support::authority::TestAuthority;

fn to_secrets(accepted_secrets: &[&Secret]) -> Secrets {
    let texts: Vec<String> = accepted_secrets.iter().map(|secret| secret.encode()).collect();
    Secrets::parse(&texts.join("\n")).unwrap()
}

async fn start_with_keys(id: u64, keys: ClusterKeys) -> TestNode {
    start_with_keys_and_limits(id, keys, Limits::default()).await
}

async fn start_with_keys_and_limits(id: u64, keys: ClusterKeys, limits: Limits) -> TestNode {
    let (transport, inbox) =
        Transport::start(any_port(), limits, DurabilityGate::always_open(), Some(keys)).await.unwrap();
    transport.set_identity(identity(id, id * 100)).unwrap();
    TestNode { transport, inbox }
}

fn node_keys(id: u64, accepted_secrets: &[&Secret]) -> ClusterKeys {
    ClusterKeys::from_secrets(&to_secrets(accepted_secrets), NodeId(id)).unwrap()
}

async fn start_with_secret(id: u64, secret: &Secret) -> TestNode {
    start_with_keys(id, node_keys(id, &[secret])).await
}

impl TestNode {
    async fn next_refusal(&mut self) -> Refusal {
        loop {
            if let TransportEvent::Refused { refusal, .. } = self.next_event().await {
                return refusal;
            }
        }
    }
}

#[tokio::test]
async fn nodes_with_same_secret_exchange_frames_and_heartbeats() {
    let secret = Secret::random();
    let (mut a, mut b) = (start_with_secret(1, &secret).await, start_with_secret(2, &secret).await);
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
    for length in [1, 16 << 10, (16 << 10) + 1, 300_000, 4 << 20] {
        let bytes: Bytes = (0..length).map(|index: usize| (index % 251) as u8).collect::<Vec<u8>>().into();
        a.send(2, bytes.clone());
        assert_eq!(b.next_frame().await.2, bytes);
    }
    let longest_heartbeat = Bytes::from(vec![7; gossip::liveness::PACKET_BYTES_MAX]);
    for (from, to, address) in [(&a, 2, b.address()), (&b, 1, a.address()), (&a, 2, b.address())] {
        from.transport.send_datagram(NodeId(to), &address, longest_heartbeat.clone());
    }
    let mut received = 0;
    while received < 2 {
        if let TransportEvent::Datagram { bytes, .. } = b.next_event().await {
            assert_eq!(bytes, longest_heartbeat);
            received += 1;
        }
    }
    // An abrupt stop sends no TLS `close_notify`, which must not count as bad input.
    b.transport.shutdown(Duration::ZERO).await;
    a.next_disconnect().await;
    for counters in [a.counters(), b.counters()] {
        assert_eq!(
            (counters.bad_cut, counters.bad_tls, counters.bad_certificate, counters.bad_seal),
            (0, 0, 0, 0)
        );
    }
}

#[tokio::test]
async fn both_sides_report_that_only_one_has_a_secret() {
    let secret = Secret::random();
    let (mut encrypted, mut plain) = (start_with_secret(1, &secret).await, start_node(2).await);
    encrypted.add_peer(2, &plain);
    plain.add_peer(1, &encrypted);
    plain.send(1, "x");
    let refusal = plain.next_refusal().await;
    assert_eq!(refusal.code, RefusalCode::Unauthenticated);
    assert!(refusal.reason.contains("--secret-file"), "{refusal}");
    encrypted.wait_for_counters(|counters| counters.bad_plain >= 1).await;
    let error = encrypted.transport.join(&plain.address(), "may I?".into()).await.unwrap_err();
    assert!(
        error.to_string().contains("without TLS") && error.to_string().contains("--secret-file"),
        "{error}"
    );
    plain.wait_for_counters(|counters| counters.bad_encrypted >= 1).await;
    let error = plain.transport.join(&encrypted.address(), "may I?".into()).await.unwrap_err();
    assert!(error.to_string().contains("--secret-file"), "{error}");
    let before = (encrypted.counters().bad_plain, plain.counters().bad_encrypted);
    plain.transport.send_datagram(NodeId(1), &encrypted.address(), "heartbeat".into());
    encrypted.transport.send_datagram(NodeId(2), &plain.address(), "heartbeat".into());
    encrypted.wait_for_counters(|counters| counters.bad_plain > before.0).await;
    plain.wait_for_counters(|counters| counters.bad_encrypted > before.1).await;
    encrypted.assert_no_frame().await;
    assert_eq!(encrypted.counters().accepted + plain.counters().accepted, 0);
}

#[tokio::test]
async fn rejects_node_with_different_secret() {
    let (mut a, non_member) =
        (start_with_secret(1, &Secret::random()).await, start_with_secret(2, &Secret::random()).await);
    non_member.add_peer(1, &a);
    non_member.send(1, "x");
    a.wait_for_counters(|counters| counters.bad_certificate >= 1).await;
    non_member.wait_for_counters(|counters| counters.bad_certificate >= 1).await;
    let error = non_member.transport.join(&a.address(), "may I?".into()).await.unwrap_err().to_string();
    assert!(error.contains("another secret") && error.contains("--secret-file"), "{error}");
    non_member.transport.send_datagram(NodeId(1), &a.address(), "heartbeat".into());
    a.wait_for_counters(|counters| counters.bad_seal >= 1).await;
    a.assert_no_frame().await;
    assert_eq!((a.counters().accepted, a.counters().joins), (0, 0));
}

#[tokio::test]
async fn rejects_node_id_that_does_not_match_certificate() {
    let secret = Secret::random();
    let a = start_with_secret(1, &secret).await;
    // The impostor claims to be node 2, but has node 3's certificate.
    let mut impostor = start_with_keys(2, node_keys(3, &[&secret])).await;
    a.add_peer(2, &impostor);
    impostor.add_peer(1, &a);
    impostor.send(1, "x");
    assert_eq!(impostor.next_refusal().await.code, RefusalCode::Unauthenticated);
    assert_eq!(a.counters().bad_certificate, 1);
    a.send(2, "x");
    a.wait_for_counters(|counters| counters.bad_certificate >= 2).await;
    assert_eq!(a.counters().dialed, 0);
}

#[tokio::test]
async fn rotates_and_revokes_secret_on_live_connections() {
    let (old, new) = (Secret::random(), Secret::random());
    let (mut a, mut b) = (start_with_secret(1, &old).await, start_with_secret(2, &old).await);
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
    a.transport.set_rpc_handler(RpcHandler::new(echo));
    b.transport.set_rpc_handler(RpcHandler::new(echo));
    await_response(send_when_connected(&a, 2, "?").await).await;
    await_response(send_when_connected(&b, 1, "?").await).await;
    // Each step lists the accepted secrets, with the primary first.
    for rotation_step in [[&old, &new], [&new, &old]] {
        a.transport.set_keys(node_keys(1, &rotation_step));
        assert_ping_pong(&mut a, 1, &mut b, 2).await;
        b.transport.set_keys(node_keys(2, &rotation_step));
        assert_ping_pong(&mut a, 1, &mut b, 2).await;
    }
    assert_eq!((a.counters().dialed, b.counters().dialed), (2, 2), "existing connections stay open");
    // The connections were authenticated with the old secret. They close once that secret is removed, and are
    // redialed with the new secret.
    a.transport.set_keys(node_keys(1, &[&new]));
    for _ in 0..2 {
        assert_eq!(a.next_disconnect().await.3, DisconnectReason::CertificateRejected);
        b.next_disconnect().await;
    }
    // `a` must also close the RPC connections, both as client and as server. Each wait returns true if the
    // connection closed in time.
    assert_eq!((wait_for_rpc_disconnect(&a, 2).await, wait_for_rpc_disconnect(&b, 1).await), (true, true));
    assert_eq!(await_response(send_when_connected(&a, 2, "again").await).await.unwrap(), "1 again");
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
    b.transport.set_keys(node_keys(2, &[&new]));
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
    let mut old_secret_node = start_with_secret(3, &old).await;
    old_secret_node.add_peer(1, &a);
    old_secret_node.send(1, "x");
    old_secret_node.wait_for_counters(|counters| counters.bad_certificate >= 1).await;
    assert!(timeout(QUIET_PERIOD, old_secret_node.next_frame()).await.is_err());
}

#[tokio::test]
async fn connection_permit_is_released_if_joiner_never_reads_response() {
    let secret = Secret::random();
    let limits = Limits {
        handshakes_per_address_max: 1,
        write_timeout: QUIET_PERIOD,
        frame_bytes_max: 64 << 20,
        ..Limits::default()
    };
    let mut seed = start_with_keys_and_limits(1, node_keys(1, &[&secret]), limits).await;
    let client_keys = node_keys(2, &[&secret]);
    let stream = TcpStream::connect(seed.transport.local_address()).await.unwrap();
    let PeerStream { reader: _unread, mut writer, .. } =
        connect(Some(&client_keys), client_keys.server_name(None, ""), stream).await.unwrap();
    let request = encode_join(1, 1, b"may I?");
    write_frames(&mut writer, &[request], &mut BytesMut::new(), TEST_TIMEOUT).await.unwrap();
    let TransportEvent::JoinRequest { reply, .. } = seed.next_event().await else {
        panic!("expected a join request")
    };
    // The response is larger than the socket buffers, so writing it blocks.
    reply.send(vec![0; 60 << 20].into());
    let next_joiner = start_with_secret(3, &secret).await;
    let joining = async {
        while seed.counters().joins < 2 {
            let _ = timeout(QUIET_PERIOD, next_joiner.transport.join(&seed.address(), "and I?".into())).await;
        }
    };
    timeout(TEST_TIMEOUT, joining).await.expect("the connection permit was not released");
}

fn issue_certificates(
    issuer: &TestAuthority,
    host: &str,
    expiry_year: i32,
    trusted_ca: &TestAuthority,
) -> Certificates {
    let issued = issuer.issue(host, expiry_year);
    Certificates { chain: issued.cert, key: issued.key, ca_certificates: trusted_ca.ca_pem() }
}

#[tokio::test]
async fn verifies_issuer_and_host_name_of_operator_certificates() {
    let (our_ca, other_ca, secrets) =
        (TestAuthority::new(), TestAuthority::new(), to_secrets(&[&Secret::random()]));
    let keys_for_host = |id, host, files: &Certificates| {
        ClusterKeys::from_certificates(&secrets, files, NodeId(id), &format!("{host}:7711"))
    };
    let localhost_keys = |id, files: &Certificates| keys_for_host(id, "127.0.0.1", files);
    // Certificates that expire in the year 4096 are valid, and those that expire in 2001 are not.
    let valid_files = issue_certificates(&our_ca, "127.0.0.1", 4096, &our_ca);
    let (mut a, mut b) = (
        start_with_keys(1, localhost_keys(1, &valid_files).unwrap()).await,
        start_with_keys(2, localhost_keys(2, &valid_files).unwrap()).await,
    );
    assert_ping_pong(&mut a, 1, &mut b, 2).await;
    // A node with a certificate from another CA is rejected.
    let other_ca_files = issue_certificates(&other_ca, "127.0.0.1", 4096, &other_ca);
    let non_member = start_with_keys(3, localhost_keys(3, &other_ca_files).unwrap()).await;
    non_member.add_peer(1, &a);
    non_member.send(1, "x");
    non_member.wait_for_counters(|counters| counters.bad_certificate >= 1).await;
    // This node's certificate names a host other than its real address, so its peers cannot dial it.
    let other_host_files = issue_certificates(&our_ca, "10.9.9.9", 4096, &our_ca);
    let other_host_node = start_with_keys(4, keys_for_host(4, "10.9.9.9", &other_host_files).unwrap()).await;
    a.add_peer(4, &other_host_node);
    a.send(4, "x");
    let before = a.counters().bad_certificate;
    a.wait_for_counters(|counters| counters.bad_certificate > before).await;
    // A node refuses to load a certificate that its peers would reject. That includes a certificate that is
    // valid for clients but not for servers.
    let client_only = our_ca.issue_with("127.0.0.1", |params| {
        params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    });
    let client_only = Certificates { chain: client_only.cert, key: client_only.key, ..valid_files.clone() };
    for (files, expected) in [
        (other_host_files, "127.0.0.1"),
        (client_only, "tls_cert"),
        (issue_certificates(&other_ca, "127.0.0.1", 4096, &our_ca), "authority"),
        (issue_certificates(&other_ca, "127.0.0.1", 2001, &our_ca), "authority"),
        (Certificates { key: valid_files.chain.clone(), ..valid_files.clone() }, "tls_key"),
        (Certificates { chain: b"x".to_vec(), ..valid_files.clone() }, "tls_cert"),
        (Certificates { ca_certificates: Vec::new(), ..valid_files.clone() }, "tls_ca"),
    ] {
        let error = localhost_keys(1, &files).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    // A certificate still loads if it has merely expired or is not valid yet. It may become valid, or be
    // replaced while the node runs.
    let expired = localhost_keys(1, &issue_certificates(&our_ca, "127.0.0.1", 2001, &our_ca)).unwrap();
    assert_eq!(
        (expired.validity_error(), localhost_keys(1, &valid_files).unwrap().validity_error()),
        (Some("has expired"), None)
    );
}

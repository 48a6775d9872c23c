//! Tests of authentication and encryption between nodes, with a cluster secret or with certificates.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::support::{
    Cluster, FAST_REPAIR, NetworkTap, Node, WAIT_TIMEOUT, mangrove, run, run_cli, wait_status_text,
    wait_until,
};
use hyper::Method;
use rcgen::date_time_ymd;
use test_support::authority::{IssuedCertificate, TestAuthority};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, version::TLS13};

/// Generates a cluster secret in a file called `name`, and returns the file's path.
fn create_secret_file(temp_dir: &Path, name: &str) -> PathBuf {
    let path = temp_dir.join(name);
    run(mangrove().args(["secret", "new"]).arg(&path), WAIT_TIMEOUT).expect_code(0);
    path
}

fn set_secret_file(node: &mut Node, file: &Path) {
    node.flags.extend(["--secret-file".to_owned(), file.display().to_string()]);
}

#[test]
fn secret_file_is_private_and_never_printed() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = create_secret_file(temp_dir.path(), "secret");
    let text = fs::read_to_string(&file).unwrap();
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let repeated = run(mangrove().args(["secret", "new"]).arg(&file), WAIT_TIMEOUT).expect_code(2);
    assert!(repeated.stderr.contains("already exists"), "{}", repeated.stderr);
    assert_eq!(fs::read_to_string(&file).unwrap(), text);
    let printed = run(mangrove().args(["secret", "new"]), WAIT_TIMEOUT).expect_code(0).stdout_text();
    assert!(printed.len() == text.len() && printed != text, "{printed}");
    for json in [None, Some("--json")] {
        let mut command = mangrove();
        command.args(["serve", "--print-config"]).args(json).env("MANGROVE_SECRET", text.trim());
        let config = run(&mut command, WAIT_TIMEOUT).expect_code(0).stdout_text();
        assert!(config.contains("hidden") && !config.contains(text.trim()), "{config}");
    }
}

/// Captures the traffic between two nodes. The run without a secret shows that the tap can see plaintext.
#[test]
fn secret_protects_against_eavesdropping_and_replay() {
    for is_encrypted in [false, true] {
        let mut cluster = Cluster::new_for_faults(2, FAST_REPAIR);
        let file = create_secret_file(cluster.temp_dir(), "secret");
        let tap = NetworkTap::start(cluster.nodes[1].gossip, cluster.ports.next_address());
        cluster.nodes[0].seeds = vec![tap.address];
        cluster.nodes[1].flags.extend(["--advertise".to_owned(), tap.address.to_string()]);
        if is_encrypted {
            cluster.nodes.iter_mut().for_each(|node| set_secret_file(node, &file));
        }
        cluster.start_all();
        cluster.api(0).put("k", "words that went by");
        cluster.wait_everywhere("k", Some("words that went by"));
        assert_eq!(tap.has_captured(b"words that went by"), !is_encrypted);
        if !is_encrypted {
            continue;
        }
        // Restart n1, so that the replayed datagrams include its goodbye.
        cluster.nodes[0].stop();
        cluster.nodes[1].wait_view("n1 down", |view| view.all_peers_are("down"));
        cluster.nodes[0].start_and_wait();
        cluster.nodes[1].wait_view("n1 alive", |view| view.all_peers_are("alive"));
        let down_counts = |node: &Node| {
            ["said goodbye", "down member="].map(|fragment| node.log().matches(fragment).count())
        };
        let down_counts_before = down_counts(&cluster.nodes[1]);
        tap.replay();
        cluster.nodes[1].wait_log("Replayed", 1);
        // Later heartbeats are still accepted.
        let datagrams_before = tap.datagram_count();
        wait_until("more heartbeats", WAIT_TIMEOUT, || {
            if tap.datagram_count() > datagrams_before + 3 { Ok(()) } else { Err(String::new()) }
        });
        assert!(cluster.nodes[1].view().all_peers_are("alive"));
        assert_eq!(down_counts(&cluster.nodes[1]), down_counts_before);
    }
}

#[test]
fn mismatched_secret_prevents_join_and_both_sides_report_it() {
    // Each case lists whether the member has a secret, whether the joining node has one, the reason in the
    // joining node's `/readyz`, and the member's log message.
    let cases = [
        (true, true, "another secret", "another secret"),
        (true, false, "--secret-file", "the caller speaks without"),
        (false, true, "without TLS", "the caller has a cluster secret"),
    ];
    for (member_has_secret, joiner_has_secret, expected_reason, expected_log) in cases {
        let mut cluster = Cluster::new(2, FAST_REPAIR);
        let files = ["one", "other"].map(|name| create_secret_file(cluster.temp_dir(), name));
        for (node, (file, has_secret)) in
            cluster.nodes.iter_mut().zip(files.iter().zip([member_has_secret, joiner_has_secret]))
        {
            if has_secret {
                set_secret_file(node, file);
            }
        }
        cluster.nodes[0].seeds.clear();
        cluster.nodes[0].start_and_wait();
        // The joining node may found a cluster, like a founder that has lost its disk. It must not do so
        // while a seed rejects its credentials.
        cluster.nodes[1].is_founder = true;
        cluster.nodes[1].start();
        let joiner = cluster.api(1);
        let expected_attempts = if joiner_has_secret && member_has_secret { "asked 7 times" } else { "" };
        wait_until(format!("the joining node reports {expected_reason:?}"), WAIT_TIMEOUT, || {
            let (status, text) =
                joiner.fetch("/readyz").map(|response| (response.status, response.text()))?;
            if status == 503 && text.contains(expected_reason) && text.contains(expected_attempts) {
                Ok(())
            } else {
                Err(text)
            }
        });
        cluster.nodes[0].wait_log(expected_log, 1);
        assert_eq!(cluster.nodes[0].view().members.len(), 1);
        for file in files {
            let text = fs::read_to_string(file).unwrap();
            assert!(cluster.nodes.iter().all(|node| !node.log().contains(text.trim())));
        }
    }
}

/// Runs the three rotation commands from `docs/operate/credentials.md`. Each command runs on all nodes before the next.
#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn secret_rotation_does_not_interrupt_cluster() {
    let page =
        fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/operate/credentials.md"))
            .unwrap();
    let commands: Vec<&str> = page.lines().filter(|line| line.starts_with("cat ")).collect();
    assert_eq!(commands.len(), 3, "{commands:?}");
    let mut cluster = Cluster::new(3, FAST_REPAIR);
    let [old_secret, _] = ["old", "new"].map(|name| create_secret_file(cluster.temp_dir(), name));
    // Editors and orchestrators may omit the trailing newline.
    fs::write(&old_secret, fs::read_to_string(&old_secret).unwrap().trim()).unwrap();
    let secret_path = |temp_dir: &Path, node: &Node| temp_dir.join(format!("{}.secret", node.name));
    let temp_dir = cluster.temp_dir().to_owned();
    for node in &mut cluster.nodes {
        let file = secret_path(&temp_dir, node);
        fs::copy(&old_secret, &file).unwrap();
        set_secret_file(node, &file);
    }
    fs::set_permissions(secret_path(&temp_dir, &cluster.nodes[0]), fs::Permissions::from_mode(0o644))
        .unwrap();
    cluster.start_all();
    cluster.nodes[0].wait_log("is accessible to all users", 1);
    let has_warned = cluster.nodes.iter().map(|node| node.log().contains("is accessible to all users"));
    assert_eq!(has_warned.collect::<Vec<_>>(), [true, false, false]);
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = cluster
        .apis()
        .into_iter()
        .enumerate()
        .map(|(index, api)| {
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || {
                let mut written = 0_usize;
                while !stop.load(Ordering::Relaxed) {
                    let target = format!("/v1/kv/k/{index}/{written}?w=all");
                    let response = api.send(Method::PUT, &target, &[], "x").unwrap();
                    assert!(response.is_success(), "{target}: {} {}", response.status, response.text());
                    written += 1;
                }
                written
            })
        })
        .collect();
    for (step, command) in commands.iter().enumerate() {
        for node in &cluster.nodes {
            if node.name == "n3" {
                wait_status_text(node.api(), &[&format!("step {} of 3 is waiting for n3", step + 1)]);
            }
            let command =
                command.replace("/etc/mangrove/secret", &secret_path(&temp_dir, node).display().to_string());
            run(Command::new("sh").args(["-c", &command]).current_dir(&temp_dir), WAIT_TIMEOUT)
                .expect_code(0);
        }
        for node in &cluster.nodes {
            node.wait_log("read anew", step + 1);
        }
        let status = run_cli(cluster.api(0), &["status"]).stdout_text();
        assert_eq!(status.contains("secret rotation"), step < 2, "{status}");
    }
    stop.store(true, Ordering::Relaxed);
    let written: usize = writers.into_iter().map(|thread| thread.join().unwrap()).sum();
    println!("{written} writes reached all members during the rotation");
    cluster.wait_equal_roots();
    for node in &cluster.nodes {
        assert!(!node.log().contains(" down member"), "{}", node.log());
    }
    // A node that still has only the old secret can no longer join.
    let late = cluster.add_node("late", FAST_REPAIR);
    set_secret_file(late, &old_secret);
    late.start();
    let late = late.api();
    wait_until("the old secret is refused", WAIT_TIMEOUT, || {
        let response = late.fetch("/readyz")?;
        if response.text().contains("another secret") { Ok(()) } else { Err(response.text()) }
    });
}

#[expect(deprecated, reason = "deprecated only because it lacks a post-quantum key exchange")]
pub fn crypto_provider() -> CryptoProvider {
    ring::default_provider()
}

/// Connects to a node's gossip port with a client certificate, trusting `ca`, and asserts that the node
/// aborts the connection.
fn assert_connection_rejected(node: &Node, certificate: &IssuedCertificate, ca: &[u8]) {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_protocol_versions(&[&TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(
            vec![CertificateDer::from_pem_slice(&certificate.cert).unwrap()],
            PrivateKeyDer::from_pem_slice(&certificate.key).unwrap(),
        )
        .unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let stream = tokio::net::TcpStream::connect(node.gossip).await.unwrap();
        let name = ServerName::try_from("127.0.0.1").unwrap();
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let mut stream = connector.connect(name, stream).await.unwrap();
        // In TLS 1.3, the client only learns of the rejection after its side of the handshake is complete.
        let _ = stream.write_all(&[0, 0, 0, 1, 0]).await;
        assert!(stream.read_to_end(&mut Vec::new()).await.is_err(), "the node should abort the connection");
    });
}

/// A node may start with a slow clock, or while its certificate is being renewed. It must join once the
/// certificate is valid.
#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn node_joins_once_its_certificate_becomes_valid() {
    let trusted = TestAuthority::new();
    let mut cluster = Cluster::new(2, FAST_REPAIR);
    let temp_dir = cluster.temp_dir().to_owned();
    let file = create_secret_file(&temp_dir, "secret");
    fs::write(temp_dir.join("ca"), trusted.ca_pem()).unwrap();
    let install = |node: &str, certificate: &IssuedCertificate| {
        fs::write(temp_dir.join(format!("{node}.cert")), &certificate.cert).unwrap();
        fs::write(temp_dir.join(format!("{node}.key")), &certificate.key).unwrap();
    };
    for node in &mut cluster.nodes {
        set_secret_file(node, &file);
        node.flags.extend(["--tls-ca".to_owned(), temp_dir.join("ca").display().to_string()]);
        for name in ["cert", "key"] {
            let path = temp_dir.join(format!("{}.{name}", node.name));
            node.flags.extend([format!("--tls-{name}"), path.display().to_string()]);
        }
    }
    install("n1", &trusted.issue("127.0.0.1", 4096));
    cluster.nodes[0].seeds.clear();
    cluster.nodes[0].start_and_wait();
    let valid_from = SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + Duration::from_secs(8);
    install(
        "n2",
        &trusted.issue_with("127.0.0.1", |params| params.not_before = date_time_ymd(1970, 1, 1) + valid_from),
    );
    cluster.nodes[1].start();
    cluster.nodes[1].wait_log("the certificate of tls_cert is not valid yet", 1);
    cluster.nodes[1].wait_ready();
    // The certificate expires while the node is stopped, and is renewed after the restart.
    cluster.nodes[1].stop();
    install("n2", &trusted.issue("127.0.0.1", 2001));
    cluster.nodes[1].start();
    cluster.nodes[1].wait_log("the certificate of tls_cert has expired", 1);
    install("n2", &trusted.issue("127.0.0.1", 4096));
    cluster.api(0).put("k", "v");
    cluster.wait_everywhere("k", Some("v"));
}

#[test]
fn accepts_only_valid_certificates_from_configured_ca() {
    let (trusted, untrusted) = (TestAuthority::new(), TestAuthority::new());
    let mut cluster = Cluster::new(2, FAST_REPAIR);
    let temp_dir = cluster.temp_dir().to_owned();
    let file = create_secret_file(&temp_dir, "secret");
    fs::write(temp_dir.join("ca"), trusted.ca_pem()).unwrap();
    let install = |certificate: &IssuedCertificate| {
        fs::write(temp_dir.join("cert"), &certificate.cert).unwrap();
        fs::write(temp_dir.join("key"), &certificate.key).unwrap();
    };
    install(&trusted.issue("127.0.0.1", 4096));
    fs::set_permissions(temp_dir.join("key"), fs::Permissions::from_mode(0o644)).unwrap();
    for node in &mut cluster.nodes {
        set_secret_file(node, &file);
        for name in ["cert", "key", "ca"] {
            node.flags.extend([format!("--tls-{name}"), temp_dir.join(name).display().to_string()]);
        }
    }
    cluster.start_all();
    cluster.api(0).put("k", "v");
    cluster.wait_everywhere("k", Some("v"));
    cluster.nodes[0].wait_log("key is accessible to all users", 1);
    // Each case uses a different node, because a node logs bad input only once a minute per address.
    assert_connection_rejected(&cluster.nodes[0], &trusted.issue("127.0.0.1", 2001), &trusted.ca_pem());
    cluster.nodes[0].wait_log("its certificate has expired", 1);
    assert_connection_rejected(&cluster.nodes[1], &untrusted.issue("127.0.0.1", 4096), &trusted.ca_pem());
    cluster.nodes[1].wait_log("not trusted", 1);
    // A node reloads changed files without a restart, but ignores a certificate that its peers would reject.
    install(&trusted.issue("127.0.0.1", 2001));
    cluster.nodes[0].wait_log("keeps its previous credentials", 1);
    // A certificate that becomes valid in a few seconds is rejected until then, and logged at most once.
    let valid_from = SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + Duration::from_secs(6);
    install(
        &trusted.issue_with("127.0.0.1", |params| params.not_before = date_time_ymd(1970, 1, 1) + valid_from),
    );
    cluster.nodes[0].wait_log("read anew", 1);
    assert!(cluster.nodes[0].log().matches("not valid yet").count() <= 1);
    install(&trusted.issue("127.0.0.1", 4095));
    cluster.nodes[0].wait_log("read anew", 2);
    cluster.api(1).put("k", "w");
    cluster.wait_everywhere("k", Some("w"));
}

#[test]
fn https_uses_p384_only_for_clients_that_prefer_the_nist_curves() {
    use std::io::{Read, Write};
    use tokio_rustls::rustls::HandshakeKind::{Full, FullWithHelloRetryRequest};
    use tokio_rustls::rustls::NamedGroup::{X25519, secp256r1, secp384r1};
    use tokio_rustls::rustls::{ClientConnection, StreamOwned, version::TLS12};

    let (authority, mut cluster) = (TestAuthority::new(), Cluster::new(1, &[]));
    let certificate = authority.issue("127.0.0.1", 4096);
    for (flag, pem) in [("http-cert", &certificate.cert), ("http-key", &certificate.key)] {
        let file = cluster.temp_dir().join(flag);
        fs::write(&file, pem).unwrap();
        cluster.nodes[0].flags.extend([format!("--{flag}"), file.display().to_string()]);
    }
    cluster.nodes[0].start();
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(&authority.ca_pem()).unwrap()).unwrap();
    for (version, offered, group, kind) in [
        (&TLS13, &[X25519, secp256r1, secp384r1][..], X25519, Full),
        (&TLS13, &[secp384r1, X25519], X25519, FullWithHelloRetryRequest),
        (&TLS13, &[secp384r1, secp256r1, X25519], secp384r1, Full),
        (&TLS13, &[secp384r1], secp384r1, Full),
        (&TLS13, &[secp256r1], secp256r1, Full),
        (&TLS12, &[secp384r1, X25519, secp256r1], X25519, Full),
        (&TLS12, &[secp384r1], secp384r1, Full),
    ] {
        let mut provider = crypto_provider();
        provider.kx_groups.retain(|group| offered.contains(&group.name()));
        provider.kx_groups.sort_by_key(|group| offered.iter().position(|name| *name == group.name()));
        let builder =
            ClientConfig::builder_with_provider(Arc::new(provider)).with_protocol_versions(&[version]);
        let config = builder.unwrap().with_root_certificates(roots.clone()).with_no_client_auth();
        let tcp = wait_until("the node listens", WAIT_TIMEOUT, || {
            std::net::TcpStream::connect(cluster.nodes[0].http).map_err(|error| error.to_string())
        });
        tcp.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let tls = ClientConnection::new(Arc::new(config), ServerName::try_from("127.0.0.1").unwrap());
        let (mut stream, mut status) = (StreamOwned::new(tls.unwrap(), tcp), [0; 12]);
        stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        stream.read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
        let negotiated = stream.conn.negotiated_key_exchange_group().unwrap().name();
        assert_eq!(
            (negotiated, stream.conn.handshake_kind()),
            (group, Some(kind)),
            "{version:?} {offered:?}"
        );
    }
}

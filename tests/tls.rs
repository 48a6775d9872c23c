//! Who may come in, on real processes: nodes that prove themselves by a secret or by certificates, and whoever has neither.

mod tap;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::operator::{IssuedCertificate, TestAuthority};
use crate::support::{Cluster, Node, QUICK, SOON, mangrove, run, until};
use hyper::Method;
use rcgen::date_time_ymd;
use tap::Tap;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, version::TLS13};

/// A new secret in a file of this name.
fn secret(home: &Path, name: &str) -> PathBuf {
    let path = home.join(name);
    run(mangrove().args(["secret", "new"]).arg(&path), SOON).expect(0);
    path
}

fn with_secret(node: &mut Node, file: &Path) {
    node.flags.extend(["--secret-file".to_owned(), file.display().to_string()]);
}

#[test]
fn a_secret_is_made_for_its_owner_alone_and_shown_by_nothing_else() {
    let home = tempfile::tempdir().unwrap();
    let file = secret(home.path(), "secret");
    let text = fs::read_to_string(&file).unwrap();
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let again = run(mangrove().args(["secret", "new"]).arg(&file), SOON).expect(2);
    assert!(again.stderr.contains("is there already"), "{}", again.stderr);
    assert_eq!(fs::read_to_string(&file).unwrap(), text);
    let printed = run(mangrove().args(["secret", "new"]), SOON).expect(0).text();
    assert!(printed.len() == text.len() && printed != text, "{printed}");
    for json in [None, Some("--json")] {
        let mut command = mangrove();
        command.args(["serve", "--print-config"]).args(json).env("MANGROVE_SECRET", text.trim());
        let shown = run(&mut command, SOON).expect(0).text();
        assert!(shown.contains("hidden") && !shown.contains(text.trim()), "{shown}");
    }
}

/// What a node says to another one, with a secret and, so that the ear is known to hear, without.
#[test]
fn who_listens_reads_nothing_and_what_is_said_again_counts_for_nothing() {
    for sealed in [false, true] {
        let mut cluster = Cluster::planned(2, QUICK);
        let file = secret(cluster.home(), "secret");
        let tap = Tap::in_front_of(cluster.nodes[1].gossip, cluster.ports.address());
        cluster.nodes[0].seeds = vec![tap.address];
        cluster.nodes[1].flags.extend(["--advertise".to_owned(), tap.address.to_string()]);
        if sealed {
            cluster.nodes.iter_mut().for_each(|node| with_secret(node, &file));
        }
        cluster.start_all();
        cluster.api(0).put("k", "words that went by");
        cluster.wait_everywhere("k", Some("words that went by"));
        assert_eq!(tap.has_heard(b"words that went by"), !sealed);
        if !sealed {
            continue;
        }
        // The goodbye of the first node is among what is replayed once it is back.
        cluster.nodes[0].stop();
        cluster.nodes[1].wait_view("the first node gone", |view| view.others_are("down"));
        cluster.nodes[0].start_ready();
        cluster.nodes[1].wait_view("the first node back", |view| view.others_are("alive"));
        let gone =
            |node: &Node| ["said goodbye", "down member="].map(|words| node.log().matches(words).count());
        let gone_before = gone(&cluster.nodes[1]);
        tap.replay();
        cluster.nodes[1].wait_log("Replayed", 1);
        // What comes later is heard as ever.
        let heard = tap.datagrams();
        until(
            "more heartbeats",
            SOON,
            || if tap.datagrams() > heard + 3 { Ok(()) } else { Err(String::new()) },
        );
        assert!(cluster.nodes[1].view().others_are("alive"));
        assert_eq!(gone(&cluster.nodes[1]), gone_before);
    }
}

#[test]
fn a_node_with_another_secret_or_none_stays_outside_and_both_sides_say_why() {
    // Whether the member and the stranger have a secret, what the stranger's clients are told, and what the member logs.
    let cases = [
        (true, true, "another secret", "another secret"),
        (true, false, "--secret-file", "the caller speaks without"),
        (false, true, "without TLS", "the caller has a cluster secret"),
    ];
    for (member_has, stranger_has, told, logged) in cases {
        let mut cluster = Cluster::planned(2, QUICK);
        let files = ["one", "other"].map(|name| secret(cluster.home(), name));
        for (node, (file, has)) in cluster.nodes.iter_mut().zip(files.iter().zip([member_has, stranger_has]))
        {
            if has {
                with_secret(node, file);
            }
        }
        cluster.nodes[0].seeds.clear();
        cluster.nodes[0].start_ready();
        // It may found, as a member may that has lost its disk: beside a cluster that does not trust it, it must not.
        cluster.nodes[1].found = true;
        cluster.nodes[1].start();
        let stranger = cluster.api(1);
        let asked = if stranger_has && member_has { "asked 7 times" } else { "" };
        until(format!("the stranger says {told:?} and waits"), SOON, || {
            let (status, text) = stranger.fetch("/readyz").map(|answer| (answer.status, answer.text()))?;
            if status == 503 && text.contains(told) && text.contains(asked) { Ok(()) } else { Err(text) }
        });
        cluster.nodes[0].wait_log(logged, 1);
        assert_eq!(cluster.nodes[0].view().members.len(), 1);
        for file in files {
            let text = fs::read_to_string(file).unwrap();
            assert!(cluster.nodes.iter().all(|node| !node.log().contains(text.trim())));
        }
    }
}

/// The three commands of docs/security.md, each at every node before the next one.
#[test]
fn a_secret_is_replaced_by_three_commands_while_members_go_on_talking() {
    let page =
        fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/security.md")).unwrap();
    let commands: Vec<&str> = page.lines().filter(|line| line.starts_with("cat ")).collect();
    assert_eq!(commands.len(), 3, "{commands:?}");
    let mut cluster = Cluster::planned(3, QUICK);
    let [old, _] = ["old", "new"].map(|name| secret(cluster.home(), name));
    // Editors and orchestrators leave away the newline at the end.
    fs::write(&old, fs::read_to_string(&old).unwrap().trim()).unwrap();
    let place = |home: &Path, node: &Node| home.join(format!("{}.secret", node.name));
    let home = cluster.home().to_owned();
    for node in &mut cluster.nodes {
        let file = place(&home, node);
        fs::copy(&old, &file).unwrap();
        with_secret(node, &file);
    }
    fs::set_permissions(place(&home, &cluster.nodes[0]), fs::Permissions::from_mode(0o644)).unwrap();
    cluster.start_all();
    cluster.nodes[0].wait_log("is open to everybody", 1);
    let open = cluster.nodes.iter().map(|node| node.log().contains("is open to everybody"));
    assert_eq!(open.collect::<Vec<_>>(), [true, false, false]);
    let stop = Arc::new(AtomicBool::new(false));
    let writing: Vec<_> = cluster
        .apis()
        .into_iter()
        .enumerate()
        .map(|(index, api)| {
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || {
                let mut written = 0_usize;
                while !stop.load(Ordering::Relaxed) {
                    let target = format!("/v1/kv/k/{index}/{written}?w=all");
                    let answer = api.send(Method::PUT, &target, &[], "x").unwrap();
                    assert!(answer.is_success(), "{target}: {} {}", answer.status, answer.text());
                    written += 1;
                }
                written
            })
        })
        .collect();
    for (step, command) in commands.iter().enumerate() {
        for node in &cluster.nodes {
            let command = command.replace("/etc/mangrove/secret", &place(&home, node).display().to_string());
            run(Command::new("sh").args(["-c", &command]).current_dir(&home), SOON).expect(0);
        }
        for node in &cluster.nodes {
            node.wait_log("read anew", step + 1);
        }
    }
    stop.store(true, Ordering::Relaxed);
    let written: usize = writing.into_iter().map(|thread| thread.join().unwrap()).sum();
    println!("{written} writes reached all members meanwhile");
    cluster.wait_equal_roots();
    for node in &cluster.nodes {
        assert!(!node.log().contains(" down member"), "{}", node.log());
    }
    // Who was forgotten is outside now.
    let late = cluster.add("late", QUICK);
    with_secret(late, &old);
    late.start();
    let late = late.api();
    until("the old secret is refused", SOON, || {
        let answer = late.fetch("/readyz")?;
        if answer.text().contains("another secret") { Ok(()) } else { Err(answer.text()) }
    });
}

#[expect(deprecated, reason = "it is for want of a key exchange that withstands quantum computers")]
pub fn provider() -> CryptoProvider {
    ring::default_provider()
}

/// Calls a node with this certificate, trusting whatever `ca` does, and waits until the node has ended the connection.
fn call(node: &Node, own: &IssuedCertificate, ca: &[u8]) {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(provider()))
        .with_protocol_versions(&[&TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(
            vec![CertificateDer::from_pem_slice(&own.cert).unwrap()],
            PrivateKeyDer::from_pem_slice(&own.key).unwrap(),
        )
        .unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let stream = tokio::net::TcpStream::connect(node.gossip).await.unwrap();
        let name = ServerName::try_from("127.0.0.1").unwrap();
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let mut stream = connector.connect(name, stream).await.unwrap();
        // In TLS 1.3 the caller is refused after it has begun to speak.
        let _ = stream.write_all(&[0, 0, 0, 1, 0]).await;
        assert!(stream.read_to_end(&mut Vec::new()).await.is_err(), "the node must not end this well");
    });
}

/// A machine that starts with a clock that is behind, or just as its certificate is renewed, is a member once that is over.
#[test]
fn a_node_starts_with_a_certificate_that_only_holds_later_and_is_a_member_once_it_does() {
    let ours = TestAuthority::new();
    let mut cluster = Cluster::planned(2, QUICK);
    let home = cluster.home().to_owned();
    let file = secret(&home, "secret");
    fs::write(home.join("ca"), ours.ca_pem()).unwrap();
    let put = |node: &str, made: &IssuedCertificate| {
        fs::write(home.join(format!("{node}.cert")), &made.cert).unwrap();
        fs::write(home.join(format!("{node}.key")), &made.key).unwrap();
    };
    for node in &mut cluster.nodes {
        with_secret(node, &file);
        node.flags.extend(["--tls-ca".to_owned(), home.join("ca").display().to_string()]);
        for name in ["cert", "key"] {
            let path = home.join(format!("{}.{name}", node.name));
            node.flags.extend([format!("--tls-{name}"), path.display().to_string()]);
        }
    }
    put("n1", &ours.issue("127.0.0.1", 4096));
    cluster.nodes[0].seeds.clear();
    cluster.nodes[0].start_ready();
    let begins = SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + Duration::from_secs(8);
    put("n2", &ours.issue_with("127.0.0.1", |params| params.not_before = date_time_ymd(1970, 1, 1) + begins));
    cluster.nodes[1].start();
    cluster.nodes[1].wait_log("the certificate of tls_cert is not valid yet", 1);
    cluster.nodes[1].wait_ready();
    // One that has expired while the node was off, and is renewed after the start.
    cluster.nodes[1].stop();
    put("n2", &ours.issue("127.0.0.1", 2001));
    cluster.nodes[1].start();
    cluster.nodes[1].wait_log("the certificate of tls_cert has expired", 1);
    put("n2", &ours.issue("127.0.0.1", 4096));
    cluster.api(0).put("k", "v");
    cluster.wait_everywhere("k", Some("v"));
}

#[test]
fn the_operators_own_certificates_let_in_whom_their_authority_knows() {
    let (ours, theirs) = (TestAuthority::new(), TestAuthority::new());
    let mut cluster = Cluster::planned(2, QUICK);
    let home = cluster.home().to_owned();
    let file = secret(&home, "secret");
    fs::write(home.join("ca"), ours.ca_pem()).unwrap();
    let put = |made: &IssuedCertificate| {
        fs::write(home.join("cert"), &made.cert).unwrap();
        fs::write(home.join("key"), &made.key).unwrap();
    };
    put(&ours.issue("127.0.0.1", 4096));
    fs::set_permissions(home.join("key"), fs::Permissions::from_mode(0o644)).unwrap();
    for node in &mut cluster.nodes {
        with_secret(node, &file);
        for name in ["cert", "key", "ca"] {
            node.flags.extend([format!("--tls-{name}"), home.join(name).display().to_string()]);
        }
    }
    cluster.start_all();
    cluster.api(0).put("k", "v");
    cluster.wait_everywhere("k", Some("v"));
    cluster.nodes[0].wait_log("key is open to everybody", 1);
    // One node for each, since an address is spoken of once a minute.
    call(&cluster.nodes[0], &ours.issue("127.0.0.1", 2001), &ours.ca_pem());
    cluster.nodes[0].wait_log("its certificate has expired", 1);
    call(&cluster.nodes[1], &theirs.issue("127.0.0.1", 4096), &ours.ca_pem());
    cluster.nodes[1].wait_log("not trusted", 1);
    // New files are taken without a restart, and those that nobody would accept are not.
    put(&ours.issue("127.0.0.1", 2001));
    cluster.nodes[0].wait_log("goes on with what it had before", 1);
    // One that only begins to hold in some seconds is refused until then, and told of once.
    let begins = SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + Duration::from_secs(6);
    put(&ours.issue_with("127.0.0.1", |params| params.not_before = date_time_ymd(1970, 1, 1) + begins));
    cluster.nodes[0].wait_log("read anew", 1);
    assert!(cluster.nodes[0].log().matches("not valid yet").count() <= 1);
    put(&ours.issue("127.0.0.1", 4095));
    cluster.nodes[0].wait_log("read anew", 2);
    cluster.api(1).put("k", "w");
    cluster.wait_everywhere("k", Some("w"));
}

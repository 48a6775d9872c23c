//! What a person is told who does not reach a node: what is wrong, and what to do next.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use crate::operator::{IssuedCertificate, TestAuthority};
use crate::support::{Cluster, QUICK, SOON, fails, mangrove, run};
use crate::tls::provider;
use rcgen::{ExtendedKeyUsagePurpose, date_time_ymd};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig, ServerConnection, Stream, version::TLS13};

/// Somebody in a node's place, who gives everybody the same answer and ends the connection.
fn server(tls: Option<ServerConfig>, answer: impl Into<String>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (tls, answer) = (tls.map(Arc::new), answer.into());
    thread::spawn(move || {
        for caller in listener.incoming().map_while(Result::ok) {
            // Who goes away early is no failure here.
            let _ = tell(caller, tls.as_ref(), &answer);
        }
    });
    address
}

fn tell(mut caller: TcpStream, tls: Option<&Arc<ServerConfig>>, answer: &str) -> io::Result<()> {
    caller.set_read_timeout(Some(Duration::from_secs(5)))?;
    let mut request = [0; 4_096];
    if let Some(tls) = tls {
        let mut connection = ServerConnection::new(Arc::clone(tls)).unwrap();
        let mut stream = Stream::new(&mut connection, &mut caller);
        // What is wrong with the caller it is told by this.
        if stream.read(&mut request).is_ok() {
            stream.write_all(answer.as_bytes())?;
        }
    } else if caller.read(&mut request)? > 0 {
        caller.write_all(answer.as_bytes())?;
    }
    // Closed with bytes unread the connection would be reset, and the answer lost.
    caller.shutdown(Shutdown::Write)?;
    io::copy(&mut caller, &mut io::sink()).map(drop)
}

fn with(made: &IssuedCertificate, wants: Option<&TestAuthority>) -> ServerConfig {
    let provider = Arc::new(provider());
    let config = ServerConfig::builder_with_provider(Arc::clone(&provider));
    let config = config.with_protocol_versions(&[&TLS13]).unwrap();
    let config = match wants {
        None => config.with_no_client_auth(),
        Some(authority) => {
            let mut roots = RootCertStore::empty();
            roots.add(CertificateDer::from_pem_slice(&authority.ca_pem()).unwrap()).unwrap();
            let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider);
            config.with_client_cert_verifier(verifier.build().unwrap())
        }
    };
    let chain = vec![CertificateDer::from_pem_slice(&made.cert).unwrap()];
    config.with_single_cert(chain, PrivateKeyDer::from_pem_slice(&made.key).unwrap()).unwrap()
}

/// The command fails in one line that says all of this.
#[track_caller]
fn told(arguments: &[&str], endpoint: &str, ca: Option<&Path>, says: &[&str]) {
    let mut command = mangrove();
    command.args(arguments).args(["--endpoint", endpoint]);
    if let Some(ca) = ca {
        command.arg("--ca").arg(ca);
    }
    let ran = run(&mut command, SOON);
    for words in says {
        fails(ran.clone(), 1, words);
    }
}

const GET: &[&str] = &["get", "k"];
const PUT: &[&str] = &["put", "k", "v"];

#[test]
fn whoever_meets_another_certificate_is_told_what_is_wrong_with_it() {
    let (ours, theirs) = (TestAuthority::new(), TestAuthority::new());
    let home = tempfile::tempdir().unwrap();
    let ca = home.path().join("ca");
    fs::write(&ca, ours.ca_pem()).unwrap();
    let good = || ours.issue("127.0.0.1", 4096);
    let early = |params: &mut rcgen::CertificateParams| params.not_before = date_time_ymd(4000, 1, 1);
    let client = |params: &mut rcgen::CertificateParams| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    };
    for (made, wants, says) in [
        (theirs.issue("127.0.0.1", 4096), None, &["another authority of the same name", "--ca"][..]),
        (ours.issue("a.example", 4096), None, &["is for a.example;", "name it so"]),
        (ours.issue("10.0.0.1", 4096), None, &["is for 10.0.0.1;"]),
        (ours.issue("127.0.0.1", 2001), None, &["has expired", "renew", "clock"]),
        (ours.issue_with("127.0.0.1", early), None, &["is not valid yet", "clock"]),
        (ours.issue_with("127.0.0.1", client), None, &["is not for servers", "serverAuth"]),
        (good(), Some(&ours), &["wants a certificate from its clients", "not gossip's 7711"]),
    ] {
        let endpoint = format!("https://{}", server(Some(with(&made, wants)), ""));
        told(GET, &endpoint, Some(&ca), says);
        told(PUT, &endpoint, Some(&ca), says);
    }
}

#[test]
fn http_and_https_are_not_mistaken_for_each_other_without_a_word() {
    let (ours, cluster) = (TestAuthority::new(), Cluster::start(1, QUICK));
    let ca = cluster.home().join("ca");
    fs::write(&ca, ours.ca_pem()).unwrap();
    let plain = format!("https://{}", cluster.api(0).address);
    told(GET, &plain, Some(&ca), &["speaks no HTTPS", "write http://"]);
    let secure = server(Some(with(&ours.issue("127.0.0.1", 4096), None)), "");
    told(GET, &format!("http://{secure}"), None, &["write https://"]);
    // As nginx says it.
    let secure = server(None, answer("400 Bad Request", ""));
    told(GET, &format!("http://{secure}"), None, &["write https://"]);
}

fn answer(status: &str, headers: &str) -> String {
    format!("HTTP/1.1 {status}\r\n{headers}Content-Length: 9\r\nConnection: close\r\n\r\n<p>No</p>")
}

#[test]
fn a_proxy_that_answers_for_a_node_may_have_handed_a_write_on() {
    for (status, reads, writes) in [
        ("502 Bad Gateway", "did not reach", "may have been done"),
        ("503 Service Unavailable", "did not reach", "may have been done"),
        ("504 Gateway Timeout", "took too long", "may have been done"),
        ("413 Payload Too Large", "raise the proxy's limit", "raise the proxy's limit"),
        ("403 Forbidden", "a proxy refuses you", "a proxy refuses you"),
        ("404 Not Found", "not gossip's 7711", "not gossip's 7711"),
    ] {
        let endpoint = format!("http://{}", server(None, answer(status, "")));
        told(GET, &endpoint, None, &[status, reads]);
        told(PUT, &endpoint, None, &[status, writes]);
    }
    let elsewhere = server(None, answer("301 Moved Permanently", "Location: https://a.example/\r\n"));
    told(PUT, &format!("http://{elsewhere}"), None, &["leads to https://a.example/", "name the address"]);
}

#[test]
fn a_transfer_that_breaks_off_is_not_blamed_on_the_port_or_on_https() {
    let page = r#"{"items":[{"key":"a"}],"next":"b"}"#;
    let first_page =
        format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{page}", page.len());
    let half = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf".to_owned();
    for (arguments, responses, says) in [
        (GET, vec![half.clone()], "gave no whole answer: the connection was closed; try again"),
        (PUT, vec![half], "the connection was closed; what was asked for may have been done"),
        (&["list"], vec![first_page.clone(), String::new()], "gave no whole answer: connection closed"),
        (&["list"], vec![first_page], "cannot be reached any more"),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        thread::spawn(move || {
            let (last, earlier) = responses.split_last().unwrap();
            for response in earlier {
                tell(listener.accept().unwrap().0, None, response).unwrap();
            }
            let (caller, _) = listener.accept().unwrap();
            drop(listener);
            tell(caller, None, last)
        });
        let told = run(mangrove().args(arguments).args(["--endpoint", &endpoint]), SOON).expect(1).stderr;
        assert!(told.contains(says), "{says}: {told}");
        assert!(["gossip", "https", "mangrove dev"].iter().all(|guess| !told.contains(guess)), "{told}");
    }
}

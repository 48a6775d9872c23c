//! Tests that a command that cannot reach a node explains the cause and suggests a fix.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::thread;

use crate::cluster::tls::crypto_provider;
use crate::support::{
    Cluster, FAST_REPAIR, WAIT_TIMEOUT, assert_fails, listen, mangrove, run, unused_address,
};
use rcgen::{ExtendedKeyUsagePurpose, date_time_ymd};
use test_support::authority::{IssuedCertificate, TestAuthority};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig, ServerConnection, Stream, version::TLS13};

/// Starts a server that sends the same response to every client and then closes the connection.
pub fn start_mock_server(tls: Option<ServerConfig>, response: impl Into<String>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (tls, response) = (tls.map(Arc::new), response.into());
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            // A client that disconnects early does not fail the test.
            let _ = respond(client, tls.as_ref(), &response);
        }
    });
    address
}

fn respond(mut client: TcpStream, tls: Option<&Arc<ServerConfig>>, response: &str) -> io::Result<()> {
    client.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let mut request = [0; 4_096];
    if let Some(tls) = tls {
        let mut connection = ServerConnection::new(Arc::clone(tls)).unwrap();
        let mut stream = Stream::new(&mut connection, &mut client);
        // The read drives the TLS handshake, and sends an alert to the client if the handshake fails.
        if stream.read(&mut request).is_ok() {
            stream.write_all(response.as_bytes())?;
        }
    } else if client.read(&mut request)? > 0 {
        client.write_all(response.as_bytes())?;
    }
    // Drain the socket first. Closing it with unread data would reset the connection and lose the response.
    client.shutdown(Shutdown::Write)?;
    io::copy(&mut client, &mut io::sink()).map(drop)
}

fn server_tls_config(
    certificate: &IssuedCertificate,
    client_authority: Option<&TestAuthority>,
) -> ServerConfig {
    let provider = Arc::new(crypto_provider());
    let config = ServerConfig::builder_with_provider(Arc::clone(&provider));
    let config = config.with_protocol_versions(&[&TLS13]).unwrap();
    let config = match client_authority {
        None => config.with_no_client_auth(),
        Some(authority) => {
            let mut roots = RootCertStore::empty();
            roots.add(CertificateDer::from_pem_slice(&authority.ca_pem()).unwrap()).unwrap();
            let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider);
            config.with_client_cert_verifier(verifier.build().unwrap())
        }
    };
    let chain = vec![CertificateDer::from_pem_slice(&certificate.cert).unwrap()];
    config.with_single_cert(chain, PrivateKeyDer::from_pem_slice(&certificate.key).unwrap()).unwrap()
}

/// Asserts that the command fails with a one-line error that contains every expected fragment.
#[track_caller]
fn assert_error_contains(arguments: &[&str], endpoint: &str, ca: Option<&Path>, expected: &[&str]) {
    let mut command = mangrove();
    command.args(arguments).args(["--endpoint", endpoint]);
    if let Some(ca) = ca {
        command.arg("--ca").arg(ca);
    }
    let output = run(&mut command, WAIT_TIMEOUT);
    for fragment in expected {
        assert_fails(output.clone(), 1, fragment);
    }
}

const GET_ARGS: &[&str] = &["get", "k"];
const PUT_ARGS: &[&str] = &["put", "k", "v"];

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn explains_certificate_errors() {
    let (trusted, untrusted) = (TestAuthority::new(), TestAuthority::new());
    let temp_dir = tempfile::tempdir().unwrap();
    let ca = temp_dir.path().join("ca");
    fs::write(&ca, trusted.ca_pem()).unwrap();
    let valid_certificate = || trusted.issue("127.0.0.1", 4096);
    let not_yet_valid = |params: &mut rcgen::CertificateParams| params.not_before = date_time_ymd(4000, 1, 1);
    let client_auth_only = |params: &mut rcgen::CertificateParams| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    };
    for (certificate, client_authority, expected) in [
        (untrusted.issue("127.0.0.1", 4096), None, &["a different CA with the same name", "--ca"][..]),
        (trusted.issue("a.example", 4096), None, &["is for a.example;", "use that name"]),
        (trusted.issue("10.0.0.1", 4096), None, &["is for 10.0.0.1;"]),
        (trusted.issue("127.0.0.1", 2001), None, &["has expired", "renew", "clock"]),
        (trusted.issue_with("127.0.0.1", not_yet_valid), None, &["is not valid yet", "clock"]),
        (trusted.issue_with("127.0.0.1", client_auth_only), None, &["is not for servers", "serverAuth"]),
        (valid_certificate(), Some(&trusted), &["requires a client certificate", "not the gossip port 7711"]),
    ] {
        let endpoint = format!(
            "https://{}",
            start_mock_server(Some(server_tls_config(&certificate, client_authority)), "")
        );
        assert_error_contains(GET_ARGS, &endpoint, Some(&ca), expected);
        // The demand for a client certificate races with the request, and every order must give the same message.
        for _ in 0..if client_authority.is_some() { 100 } else { 1 } {
            assert_error_contains(PUT_ARGS, &endpoint, Some(&ca), expected);
        }
    }
}

#[test]
fn explains_http_and_https_mismatch() {
    let (trusted, cluster) = (TestAuthority::new(), Cluster::start(1, FAST_REPAIR));
    let ca = cluster.temp_dir().join("ca");
    fs::write(&ca, trusted.ca_pem()).unwrap();
    let plain_endpoint = format!("https://{}", cluster.api(0).address);
    assert_error_contains(GET_ARGS, &plain_endpoint, Some(&ca), &["does not support HTTPS", "use http://"]);
    let https_server =
        start_mock_server(Some(server_tls_config(&trusted.issue("127.0.0.1", 4096), None)), "");
    assert_error_contains(GET_ARGS, &format!("http://{https_server}"), None, &["use https://"]);
    // This is how nginx responds to plain HTTP on an HTTPS port.
    let proxy = start_mock_server(None, http_response("400 Bad Request", ""));
    assert_error_contains(GET_ARGS, &format!("http://{proxy}"), None, &["use https://"]);
}

fn http_response(status: &str, headers: &str) -> String {
    format!("HTTP/1.1 {status}\r\n{headers}Content-Length: 9\r\nConnection: close\r\n\r\n<p>No</p>")
}

#[test]
fn explains_proxy_errors_and_warns_that_write_may_have_succeeded() {
    for (status, read_hint, write_hint) in [
        ("502 Bad Gateway", "did not reach", "may have been applied"),
        ("503 Service Unavailable", "did not reach", "may have been applied"),
        ("504 Gateway Timeout", "took too long", "may have been applied"),
        ("413 Payload Too Large", "raise the proxy's limit", "raise the proxy's limit"),
        ("403 Forbidden", "a proxy denied access", "a proxy denied access"),
        ("404 Not Found", "not the gossip port 7711", "not the gossip port 7711"),
    ] {
        let endpoint = format!("http://{}", start_mock_server(None, http_response(status, "")));
        assert_error_contains(GET_ARGS, &endpoint, None, &[status, read_hint]);
        assert_error_contains(PUT_ARGS, &endpoint, None, &[status, write_hint]);
    }
    let redirector =
        start_mock_server(None, http_response("301 Moved Permanently", "Location: https://a.example/\r\n"));
    assert_error_contains(
        PUT_ARGS,
        &format!("http://{redirector}"),
        None,
        &["redirecting to https://a.example/", "use the redirect target"],
    );
}

#[test]
fn problem_document_of_a_gateway_does_not_refuse_a_write() {
    for status in [408, 502, 503, 504] {
        let body = format!(r#"{{"type":"about:blank","title":"t","status":{status},"detail":"Try again."}}"#);
        let response = format!("HTTP/1.1 {status} No\r\nRetry-After: 1\r\nConnection: close\r\n\r\n{body}");
        let endpoint = format!("http://{}", start_mock_server(None, response));
        assert_error_contains(PUT_ARGS, &endpoint, None, &["may have been applied"]);
    }
}

#[test]
fn error_gives_the_cause_at_each_endpoint() {
    let temp_dir = tempfile::tempdir().unwrap();
    let ca = temp_dir.path().join("ca");
    fs::write(&ca, TestAuthority::new().ca_pem()).unwrap();
    let certificate = TestAuthority::new().issue("127.0.0.1", 4096);
    let untrusted = format!("https://{}", start_mock_server(Some(server_tls_config(&certificate, None)), ""));
    let down = format!("https://{}", unused_address());
    let causes =
        [format!("{untrusted} is not trusted"), format!("{down} cannot be reached: Connection refused")];
    let dir = temp_dir.path().join("site");
    let agent = ["bundle", "sync", "web", dir.to_str().unwrap(), "--name=shop", "--once"];
    for endpoints in [format!("{untrusted},{down}"), format!("{down},{untrusted}")] {
        for arguments in [GET_ARGS, PUT_ARGS, &["status"], &["watch"], &["accept-loss"], &agent] {
            let mut command = mangrove();
            command.args(arguments).args(["--endpoint", &endpoints, "--ca"]).arg(&ca);
            let stderr = run(&mut command, WAIT_TIMEOUT).expect_code(1).stderr;
            assert!(causes.iter().all(|cause| stderr.contains(cause)), "{arguments:?}: {stderr}");
        }
    }
}

#[test]
fn interrupted_transfer_is_not_blamed_on_port_or_https() {
    let page = r#"{"items":[{"key":"a"}],"next":"b"}"#;
    let first_page =
        format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{page}", page.len());
    let truncated = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf".to_owned();
    for (arguments, responses, expected) in [
        (
            GET_ARGS,
            vec![truncated.clone()],
            "sent no complete response: the connection was closed; try again",
        ),
        (PUT_ARGS, vec![truncated], "the connection was closed; the request may have been applied"),
        (&["list"], vec![first_page.clone(), String::new()], "sent no complete response: connection closed"),
        (&["list"], vec![first_page], "is no longer reachable"),
    ] {
        let listener = listen(unused_address());
        let endpoint = listener.local_addr().unwrap().to_string();
        thread::spawn(move || {
            let (last, earlier) = responses.split_last().unwrap();
            for response in earlier {
                respond(listener.accept().unwrap().0, None, response).unwrap();
            }
            let (client, _) = listener.accept().unwrap();
            // Closing the listener is not enough, because a child process of another test may briefly inherit it.
            let _ = TcpStream::from(OwnedFd::from(listener)).shutdown(Shutdown::Both);
            respond(client, None, last)
        });
        let stderr = run(mangrove().args(arguments).args(["--endpoint", &endpoint]), WAIT_TIMEOUT)
            .expect_code(1)
            .stderr;
        assert!(stderr.contains(expected), "{expected}: {stderr}");
        assert!(
            ["gossip", "https", "mangrove dev"].iter().all(|wrong_hint| !stderr.contains(wrong_hint)),
            "{stderr}"
        );
    }
}

//! Tests that idle HTTPS connections are closed to admit new ones. `crates/http/tests/api/socket.rs` tests
//! the same for plain HTTP.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use crate::cluster::tls::crypto_provider;
use crate::support::{Cluster, WAIT_TIMEOUT, wait_until};
use test_support::authority::TestAuthority;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

#[test]
fn idle_https_connection_is_evicted_at_either_limit() {
    let authority = TestAuthority::new();
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(&authority.ca_pem()).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_safe_default_protocol_versions();
    let config = Arc::new(config.unwrap().with_root_certificates(roots).with_no_client_auth());
    for (total_limit, per_client_limit) in [("1", "9"), ("9", "1")] {
        let mut cluster =
            Cluster::new(1, &["--connections-max", total_limit, "--connections-each-max", per_client_limit]);
        let certificate = authority.issue("127.0.0.1", 4096);
        for (flag, pem) in [("http-cert", &certificate.cert), ("http-key", &certificate.key)] {
            let file = cluster.temp_dir().join(flag);
            fs::write(&file, pem).unwrap();
            cluster.nodes[0].flags.extend([format!("--{flag}"), file.display().to_string()]);
        }
        cluster.nodes[0].start();
        let probe = || -> std::io::Result<_> {
            let tcp = TcpStream::connect(cluster.nodes[0].http)?;
            tcp.set_read_timeout(Some(WAIT_TIMEOUT))?;
            let tls = ClientConnection::new(Arc::clone(&config), ServerName::try_from("127.0.0.1").unwrap());
            let mut stream = StreamOwned::new(tls.unwrap(), tcp);
            stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
            let mut status = [0; 12];
            stream.read_exact(&mut status)?;
            assert_eq!(&status, b"HTTP/1.1 200");
            Ok(stream)
        };
        let connect =
            || wait_until("a probe succeeds", WAIT_TIMEOUT, || probe().map_err(|error| error.to_string()));
        let mut idle = connect();
        let _new = connect();
        idle.sock.read_to_end(&mut Vec::new()).expect("the idle connection is closed");
    }
}

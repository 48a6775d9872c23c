//! Idle HTTPS connections give way to new ones, as plain ones do in `crates/http/tests/api/socket.rs`.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use crate::operator::TestAuthority;
use crate::support::{Cluster, SOON, until};
use crate::tls::provider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

#[test]
fn an_idle_https_connection_is_replaced_at_either_limit() {
    let operator = TestAuthority::new();
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(&operator.ca_pem()).unwrap()).unwrap();
    let config =
        ClientConfig::builder_with_provider(Arc::new(provider())).with_safe_default_protocol_versions();
    let config = Arc::new(config.unwrap().with_root_certificates(roots).with_no_client_auth());
    for (total, each) in [("1", "9"), ("9", "1")] {
        let mut cluster = Cluster::planned(1, &["--connections-max", total, "--connections-each-max", each]);
        let certified = operator.issue("127.0.0.1", 4096);
        for (flag, pem) in [("http-cert", &certified.cert), ("http-key", &certified.key)] {
            let file = cluster.home().join(flag);
            fs::write(&file, pem).unwrap();
            cluster.nodes[0].flags.extend([format!("--{flag}"), file.display().to_string()]);
        }
        cluster.nodes[0].start();
        let probe = || -> std::io::Result<_> {
            let tcp = TcpStream::connect(cluster.nodes[0].http)?;
            tcp.set_read_timeout(Some(SOON))?;
            let tls = ClientConnection::new(Arc::clone(&config), ServerName::try_from("127.0.0.1").unwrap());
            let mut stream = StreamOwned::new(tls.unwrap(), tcp);
            stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
            let mut status = [0; 12];
            stream.read_exact(&mut status)?;
            assert_eq!(&status, b"HTTP/1.1 200");
            Ok(stream)
        };
        let served = || until("a probe is answered", SOON, || probe().map_err(|error| error.to_string()));
        let mut idle = served();
        let _new = served();
        idle.sock.read_to_end(&mut Vec::new()).expect("the idle connection is closed");
    }
}

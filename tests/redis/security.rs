//! Tests access tokens and TLS on the Redis port.

use std::fs;
use std::io::{Read, Write};
use std::sync::Arc;

use test_support::authority::TestAuthority;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::add_redis_ports;
use super::decided::RELEASE;
use crate::support::{
    Cluster, RedisClient, connect, operator_token, run_cli_with_token, start_with_access_tokens,
};

#[test]
fn tokens_limit_commands_to_their_prefixes() {
    let (mut cluster, secret_file) = start_with_access_tokens(1);
    cluster.nodes[0].stop();
    let address = add_redis_ports(&mut cluster)[0];
    cluster.nodes[0].flags.push("--redis-flush-all".to_owned());
    cluster.nodes[0].start_and_wait();
    let operator = operator_token(&secret_file);
    let run_as_operator = |arguments: &[&str]| {
        run_cli_with_token(&operator, cluster.api(0), arguments).expect_code(0).stdout_text()
    };
    let token = run_as_operator(&[
        "token", "new", "app", "--read", "redis/1/", "--write", "redis/1/", "--write", "log/",
    ]);
    let [mut client, mut subscriber, mut admin] = [(); 3].map(|()| RedisClient::connect(address));
    client.expect(&[
        ("PING", "NOAUTH*"),
        ("HELLO 3", "NOAUTH*"),
        (&format!("SET a {}", "v".repeat(100_000)), "NOAUTH*"),
        ("AUTH wrong", "WRONGPASS*"),
        (&format!("HELLO 3 AUTH default {}", token.trim()), "[server*"),
        ("SET log/a 1", "OK"),
    ]);
    for command in [
        "GET log/a",
        "INCR log/a",
        "SET log/a 2 GET",
        "GETSET log/a 2",
        &format!("{RELEASE} log/a 1"),
        "RENAME log/a log/b",
        "MSET log/b 1 a 1",
        "KEYS *",
        "SCAN 0",
        "DBSIZE",
        "FLUSHALL",
        "PSUBSCRIBE __keyspace@0__:*",
    ] {
        client.expect(&[(command, "NOPERM*")]);
    }
    client.expect_in_pipeline(&[
        ("GET redis/1/x", "nil"),
        ("GET log/a", "NOPERM*"),
        ("GET redis/1/x", "nil"),
    ]);
    client.expect(&[
        ("MULTI", "OK"),
        ("SET log/c 1", "QUEUED"),
        ("SET a 1", "NOPERM*"),
        ("EXEC", "EXECABORT*"),
    ]);
    client.expect(&[
        ("MULTI", "OK"),
        ("SELECT 1", "QUEUED"),
        ("INCR a", "QUEUED"),
        ("EXEC", "[OK, 1]"),
        ("KEYS *", "[a]"),
    ]);
    super::monitoring::wait_for_keyspace(&mut client, &["db1:keys=1,expires=0"]);
    // Stored tokens are invisible, and survive FLUSHALL.
    admin.expect(&[
        (&format!("AUTH {operator}"), "OK"),
        ("KEYS *", "[log/a]"),
        ("FLUSHALL", "OK"),
        ("SCAN 0", "[0, []]"),
    ]);
    subscriber.expect(&[
        (&format!("AUTH {}", token.trim()), "OK"),
        ("PSUBSCRIBE __keyspace@1__:b*", "[psubscribe*"),
        ("PSUBSCRIBE __keyspace*:c*", "[psubscribe*"),
    ]);
    admin.expect(&[("SET c-unreadable 1", "OK"), ("SET redis/1/c 1", "OK")]);
    assert_eq!(subscriber.read_text(), "[pmessage, __keyspace*:c*, __keyspace@1__:c, set]");
    run_as_operator(&["token", "revoke", "app"]);
    client.expect(&[("GET a", "NOAUTH*")]);
    assert_eq!(subscriber.read(), None);
    assert!(!cluster.nodes[0].wait_log("a Redis command was refused", 1).contains(token.trim()));
}

#[test]
fn certificate_of_http_also_encrypts_the_redis_port() {
    let mut cluster = Cluster::new(1, &[]);
    let address = add_redis_ports(&mut cluster)[0];
    let authority = TestAuthority::new();
    let issued = authority.issue("localhost", 2999);
    for (flag, contents) in [("--http-cert", &issued.cert), ("--http-key", &issued.key)] {
        let path = cluster.temp_dir().join(flag);
        fs::write(&path, contents).unwrap();
        cluster.nodes[0].flags.extend([flag.to_owned(), path.display().to_string()]);
    }
    cluster.nodes[0].start();
    RedisClient::connect(address).expect(&[("PING", "ERR this port requires TLS*")]);
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(&authority.ca_pem()).unwrap()).unwrap();
    let builder = ClientConfig::builder_with_provider(Arc::new(crate::cluster::tls::crypto_provider()))
        .with_safe_default_protocol_versions();
    let config = builder.unwrap().with_root_certificates(roots).with_no_client_auth();
    let connection = ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap()).unwrap();
    let (mut stream, mut replies) = (StreamOwned::new(connection, connect(address)), String::new());
    stream.write_all(b"ECHO a\r\nQUIT\r\n").unwrap();
    stream.read_to_string(&mut replies).unwrap();
    assert_eq!(replies, "$1\r\na\r\n+OK\r\n");
}

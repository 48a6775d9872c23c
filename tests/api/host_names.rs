//! Tests the host names to which a node answers when it listens on all addresses.

use std::net::{Ipv4Addr, SocketAddr};

use hyper::Method;

use crate::support::{Cluster, Node, WAIT_TIMEOUT, mangrove, run};

/// Starts a node on all addresses, and returns the status of an export under each host name.
fn statuses<const N: usize>(node: &mut Node, names: [&str; N]) -> [u16; N] {
    let command = node.command();
    let everywhere = SocketAddr::from((Ipv4Addr::UNSPECIFIED, node.http.port())).to_string();
    let arguments = command.get_args().map(|argument| match argument.to_str() {
        Some(text) if text == node.http.to_string() => everywhere.as_ref(),
        _ => argument,
    });
    let mut exposed = mangrove();
    exposed.args(arguments).arg("--insecure");
    node.start_with(exposed);
    node.wait_ready();
    names.map(|name| {
        let response = node.api().send(Method::GET, "/v1/export", &[("host", name)], "").unwrap();
        assert_eq!(response.status == 421, response.text().contains("--http-names"));
        response.status
    })
}

#[test]
fn node_without_tokens_answers_only_to_addresses_and_names_that_it_knows() {
    let mut cluster = Cluster::new(1, &["--advertise=member.example:7711", "--followers-max=1"]);
    let names = ["other.example:7710", "10.0.0.1:7710", "localhost", "n1:7710", "Member.example:7710"];
    assert_eq!(statuses(&mut cluster.nodes[0], names), [421, 200, 200, 200, 200]);

    let flags = ["--relay=http://relay.example:7710", "--http-names=shop.example."];
    let relay = cluster.add_follower("r1", &[0], &flags);
    let names = ["other.example", "relay.example:7710", "shop.example"];
    assert_eq!(statuses(&mut cluster.nodes[relay], names), [421, 200, 200]);
}

#[test]
fn node_with_tokens_answers_to_any_name() {
    let mut cluster = Cluster::new(1, &["--require-token"]);
    let secret = cluster.temp_dir().join("secret");
    run(mangrove().args(["secret", "new"]).arg(&secret), WAIT_TIMEOUT).expect_code(0);
    cluster.nodes[0].flags.push(format!("--secret-file={}", secret.display()));
    assert_eq!(statuses(&mut cluster.nodes[0], ["other.example"]), [401]);
}

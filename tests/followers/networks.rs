//! Tests followers behind proxies, on slow links, and with certificates that change.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::Ordering;
use std::{fs, io, thread};

use hyper::Method;
use test_support::authority::TestAuthority;

use super::{FAST_HEARTBEAT, MEMBER_FLAGS, wait_followers_view};
use crate::support::{Api, Cluster, WAIT_TIMEOUT, listen, random_bytes, start_proxy, wait_until};

#[track_caller]
fn wait_key(api: Api, key: &str) {
    wait_until(format!("{key} arrives"), WAIT_TIMEOUT, || match api.fetch(&format!("/v1/kv/{key}"))? {
        response if response.status == 200 => Ok(()),
        response => Err(response.text()),
    });
}

/// Starts a follower of this URL.
fn start_follower(cluster: &mut Cluster, seed: &str, flags: &[&str], variables: &[(&str, &str)]) -> Api {
    let index = cluster.add_follower("f1", &[0], &[FAST_HEARTBEAT, flags].concat());
    let follower = &mut cluster.nodes[index];
    seed.clone_into(follower.flags.last_mut().unwrap());
    let mut command = follower.command();
    command.envs(variables.iter().copied());
    follower.start_with(command);
    follower.wait_ready();
    follower.api()
}

/// Starts a proxy that reads the head of each connection's first request. `route` returns the bytes for the client, and
/// those for the server if the proxy should connect the two.
fn start_http_proxy(
    address: SocketAddr,
    server: SocketAddr,
    route: fn(String) -> (&'static str, Option<String>),
) {
    let listener = listen(address);
    let serve = move |mut client: TcpStream| -> io::Result<u64> {
        let (mut reader, mut head) = (BufReader::new(client.try_clone()?), String::new());
        while reader.read_line(&mut head)? > 2 {}
        let (reply, request) = route(head);
        client.write_all(reply.as_bytes())?;
        let Some(request) = request else { return Ok(0) };
        let mut node = TcpStream::connect(server)?;
        node.write_all(request.as_bytes())?;
        let mut responses = node.try_clone()?;
        thread::spawn(move || io::copy(&mut responses, &mut client));
        io::copy(&mut reader, &mut node)
    };
    thread::spawn(move || {
        listener.incoming().flatten().for_each(|client| drop(thread::spawn(move || serve(client))))
    });
}

/// Gives the member a certificate from a new authority, and writes that authority's certificate to `ca.crt`.
fn renew_certificate(cluster: &Cluster) -> [String; 5] {
    let (authority, path) = (TestAuthority::new(), |name| cluster.temp_dir().join(name));
    let issued = authority.issue("store.test", 2100);
    for (name, contents) in
        [("ca.crt", authority.ca_pem()), ("http.crt", issued.cert), ("http.key", issued.key)]
    {
        fs::write(path(name), contents).unwrap();
    }
    let [ca, certificate, key] =
        ["ca.crt", "http.crt", "http.key"].map(|name| path(name).display().to_string());
    [
        ca,
        format!("--http-cert={certificate}"),
        format!("--http-key={key}"),
        "--http-names".into(),
        "store.test".into(),
    ]
}

#[test]
fn follower_uses_the_forward_proxy_and_a_renewed_authority() {
    let mut cluster = Cluster::new(1, MEMBER_FLAGS);
    let [ca_file, flags @ ..] = renew_certificate(&cluster);
    cluster.nodes[0].flags.extend(flags);
    cluster.nodes[0].start();
    let (proxy, member) = (cluster.ports.next_address(), cluster.nodes[0].http);
    // Only the proxy can resolve the member's name.
    start_http_proxy(proxy, member, |head| {
        ("HTTP/1.1 200 OK\r\n\r\n", head.starts_with("CONNECT store.test:").then(String::new))
    });
    let (seed, proxy) = (format!("https://store.test:{}", member.port()), format!("http://{proxy}"));
    let variables = [("HTTPS_PROXY", &*proxy), ("https_proxy", &proxy), ("NO_PROXY", ""), ("no_proxy", "")];
    let follower = start_follower(&mut cluster, &seed, &["--follow-ca", &ca_file], &variables);
    follower.put("before", "v");
    wait_key(follower, "before");
    let get = |no_proxy: &str| {
        let mut command = crate::support::mangrove();
        command.args(["get", "before", "--endpoint", &seed, "--ca", &ca_file]).envs(variables);
        crate::support::run(command.env("NO_PROXY", no_proxy), WAIT_TIMEOUT)
    };
    assert_eq!(get("").expect_code(0).stdout_text(), "v", "a command uses the proxy too");
    get("store.test").expect_code(1);

    cluster.nodes[0].stop();
    renew_certificate(&cluster);
    cluster.nodes[0].start();
    wait_until("a forwarded write succeeds", WAIT_TIMEOUT, || match follower.try_put("after", "v")? {
        response if response.is_success() => Ok(()),
        response => Err(response.text()),
    });
    wait_key(follower, "after");
}

#[test]
fn follower_replicates_through_a_proxy_that_passes_only_websockets() {
    let mut cluster = Cluster::start(1, MEMBER_FLAGS);
    let (proxy, member) = (cluster.ports.next_address(), cluster.api(0));
    start_http_proxy(proxy, member.address, |head| match head.contains("upgrade: mangrove") {
        true => ("HTTP/1.1 403 Forbidden\r\nconnection: close\r\ncontent-length: 0\r\n\r\n", None),
        false => ("", Some(head)),
    });
    member.put("large", random_bytes(1, 900_000));
    let follower = start_follower(&mut cluster, &format!("http://{proxy}"), &[], &[]);
    member.put("later", "v");
    wait_key(follower, "later");
    cluster.wait_equal_roots();
}

#[test]
fn follower_blames_a_proxy_that_drops_the_upgrade() {
    let mut cluster = Cluster::start(1, MEMBER_FLAGS);
    let proxy = cluster.ports.next_address();
    start_http_proxy(proxy, cluster.api(0).address, |head| {
        ("", Some(head.replace("connection: upgrade", "connection: close")))
    });
    let index = cluster.add_follower("f1", &[0], &[]);
    let follower = &mut cluster.nodes[index];
    *follower.flags.last_mut().unwrap() = format!("http://{proxy}");
    follower.start();
    let log = follower.wait_log(&format!("{proxy} is behind a proxy that drops the upgrade headers"), 1);
    assert!(!log.contains("too old"), "{log}");
}

#[test]
fn refused_tunnel_names_the_port_and_not_the_password() {
    let mut cluster = Cluster::new(1, &[]);
    let ([ca_file, ..], proxy) = (renew_certificate(&cluster), cluster.ports.next_address());
    start_http_proxy(proxy, cluster.api(0).address, |_| ("HTTP/1.1 403 Forbidden\r\n\r\n", None));
    let index = cluster.add_follower("f1", &[0], &["--follow-ca", &ca_file]);
    let follower = &mut cluster.nodes[index];
    *follower.flags.last_mut().unwrap() = "https://store.test:7710".to_owned();
    let mut command = follower.command();
    let url = format!(r"http://CORP\ada:open@sesame@{proxy}");
    command.envs([("HTTPS_PROXY", ""), ("https_proxy", &url), ("NO_PROXY", ""), ("no_proxy", "")]);
    follower.start_with(command);
    let text = follower.wait_log("refused CONNECT to port 7710", 1)
        + &follower.api().fetch("/readyz").unwrap().text();
    assert!(text.contains("only port 443") && !text.contains("sesame"), "{text}");
}

#[test]
fn web_page_cannot_follow_through_a_websocket() {
    let cluster = Cluster::start(1, MEMBER_FLAGS);
    let headers = [
        ("connection", "upgrade"),
        ("upgrade", "websocket"),
        ("sec-websocket-version", "13"),
        ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
        ("sec-websocket-protocol", "mangrove-follow.1"),
        ("origin", "https://other.example"),
    ];
    assert_eq!(cluster.api(0).send(Method::GET, "/v1/follow", &headers, "").unwrap().status, 426);
}

#[test]
fn overwrites_coalesce_on_a_thin_link_and_small_keys_pass_a_large_value() {
    let mut cluster = Cluster::start(1, MEMBER_FLAGS);
    let (proxy, member) = (cluster.ports.next_address(), cluster.api(0));
    let link = start_proxy(proxy, member.address, /* limits_responses */ true);
    let follower = start_follower(&mut cluster, &format!("http://{proxy}"), &[], &[]);
    link.bytes_per_second.store(64_000, Ordering::SeqCst);
    for number in 0..100 {
        member.put("hot", random_bytes(number, 20_000));
        // The pause gives each write a round of its own on a fast link.
        thread::sleep(std::time::Duration::from_millis(30));
    }
    member.put("flag", "v");
    wait_key(follower, "flag");
    let view = wait_followers_view(follower, "its traffic", |_| true);
    assert!(view["follower"]["entries_received"].as_u64() < Some(70), "{view}");

    link.bytes_per_second.store(0, Ordering::SeqCst);
    link.break_after_bytes.store(300_000, Ordering::SeqCst);
    member.put("large", random_bytes(1, 900_000));
    (0..50).for_each(|number| drop(member.put(&format!("small/{number}"), "v")));
    (0..50).for_each(|number| wait_key(follower, &format!("small/{number}")));
    link.break_after_bytes.store(0, Ordering::SeqCst);
    cluster.wait_equal_roots();
}

#[test]
fn relay_that_nobody_reaches_returns_its_slot_to_a_leaf() {
    let mut cluster = Cluster::start(1, &["--followers-max", "1"]);
    let (seed, unreachable) = (cluster.nodes[0].url(), format!("http://{}", cluster.ports.next_address()));
    let leaf = start_follower(&mut cluster, &seed, &[], &[]);
    let relay = cluster.add_follower("r1", &[0], &["--relay", &unreachable]);
    cluster.nodes[relay].start_and_wait();
    cluster.api(0).put("k", "v");
    wait_key(leaf, "k");
    cluster.nodes[0].wait_log("cannot reach a relay", 1);
}

#[test]
fn follower_before_the_oldest_supported_version_is_refused_with_the_remedy() {
    let cluster = Cluster::start(1, MEMBER_FLAGS);
    let headers = [
        ("connection", "upgrade"),
        ("upgrade", "mangrove-follow/1"),
        // These are the features of version 0.12.
        ("mangrove-follow-features", "types, prompt-acks, time, roster, interleaving, patches, compression"),
    ];
    let response = cluster.api(0).send(Method::GET, "/v1/follow", &headers, "").unwrap();
    assert_eq!(response.status, 503);
    assert!(response.text().contains("upgrade it to 0.14 first"), "{}", response.text());
}

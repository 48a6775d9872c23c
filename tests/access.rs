//! Who may come in over HTTP, on real processes: access tokens, HTTPS, and what a browser keeps.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::path::Path;

use crate::operator::{IssuedCertificate, TestAuthority};
use crate::support::{
    Api, Cluster, Node, QUICK, Ran, SOON, asking, by, fails, json, mangrove, operators_token, run, until,
};
use hyper::Method;

fn status(api: Api, token: &str, method: Method, target: &str) -> u16 {
    let bearer = format!("Bearer {token}");
    api.send(method, target, &[("authorization", &bearer)], "v").unwrap().status
}

#[test]
fn a_token_made_at_one_node_opens_its_keys_at_all_until_it_is_revoked() {
    let (cluster, file) = asking(3);
    let (one, other) = (cluster.api(0), cluster.api(1));
    let refused = one.fetch("/v1/kv/app/a").unwrap();
    assert_eq!((refused.status, refused.problem().as_deref()), (401, Some("unauthorized")));
    fails(by("", one, &["get", "app/a"]), 1, "MANGROVE_TOKEN");
    let operator = operators_token(&file);
    by(&operator, one, &["put", "etc/a", "v"]).expect(0);

    let made = by(&operator, one, &["token", "new", "web", "--read", "--write", "app/"]).expect(0);
    assert!(made.stderr.contains("read all keys; write app/"), "{}", made.stderr);
    let web = made.text().trim().to_owned();
    until("the token holds at the other node", SOON, || {
        match status(other, &web, Method::PUT, "/v1/kv/app/a") {
            201 | 204 => Ok(()),
            status => Err(status.to_string()),
        }
    });
    assert_eq!(status(other, &web, Method::PUT, "/v1/kv/etc/a"), 403);
    assert_eq!(status(other, &web, Method::POST, "/v1/cluster/evict"), 403);
    fails(by(&web, other, &["token", "list"]), 1, "--admin");
    fails(by(&operator, other, &["token", "new", "web"]), 1, "already");
    fails(by(&operator, other, &["token", "new", "operator", "--admin"]), 1, "cluster secret");
    // Every member is asked by it, too.
    let shown = json(&by(&web, other, &["status", "--json"]).expect(0));
    assert!(shown["members"].as_array().unwrap().iter().all(|member| member["root"].is_string()), "{shown}");
    // What the cluster keeps of it is nobody's to see.
    let listed = by(&operator, one, &["list"]).expect(0).text();
    assert!(listed.contains("etc/a") && !listed.contains("mangrove"), "{listed}");
    let listed = by(&operator, one, &["token", "list"]).expect(0).text();
    assert!(listed.contains("web") && !listed.contains(&web), "{listed}");

    by(&operator, other, &["token", "revoke", "web"]).expect(0);
    assert_eq!(status(other, &web, Method::GET, "/v1/kv/app/a"), 401);
    until("it is revoked at the first node, too", SOON, || {
        match status(one, &web, Method::GET, "/v1/kv/app/a") {
            401 => Ok(()),
            status => Err(status.to_string()),
        }
    });
    let cookie = format!("mangrove-token={web}");
    let page = one.send(Method::GET, "/", &[("cookie", &cookie)], "").unwrap();
    assert!(page.status == 401 && page.text().contains("Sign in"), "a stolen cookie: {}", page.text());
    let log: String = cluster.nodes.iter().map(Node::log).collect();
    assert!(log.contains("an admin's act") && log.contains("by=\"operator\""), "{log}");
    assert!(log.contains("a request was refused"), "{log}");
    for token in [&web, &operator] {
        let (_, secret) = token.rsplit_once('.').unwrap();
        assert!(!log.contains(secret), "a secret is in a log");
    }
}

#[test]
fn an_admins_act_is_logged_though_the_client_hangs_up() {
    let (cluster, file) = asking(2);
    let operator = operators_token(&file);
    let web = by(&operator, cluster.api(0), &["token", "new", "web", "--read"]).expect(0).text();
    // It would wait for the other node to have it, too.
    cluster.nodes[1].pause();
    let mut client = TcpStream::connect(cluster.nodes[0].http).unwrap();
    write!(
        client,
        "DELETE /v1/tokens/web HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: Bearer {operator}\r\n\r\n"
    )
    .unwrap();
    until("it is revoked at this node", SOON, || {
        match status(cluster.api(0), web.trim(), Method::GET, "/v1/kv/a") {
            401 => Ok(()),
            status => Err(status.to_string()),
        }
    });
    drop(client);
    until("the act is logged", SOON, || {
        let log = cluster.nodes[0].log();
        let said = |line: &&str| line.contains("an admin's act") && line.contains("client_gone=true");
        log.lines().find(said).map(drop).ok_or(log.clone())
    });
    cluster.nodes[1].resume();
}

#[test]
fn a_watch_ends_with_its_token_and_the_operators_token_with_the_secret() {
    let (cluster, file) = asking(1);
    let api = cluster.api(0);
    let operator = operators_token(&file);
    let web = by(&operator, api, &["token", "new", "web", "--read"]).expect(0).text().trim().to_owned();
    let watching = std::thread::spawn(move || {
        let bearer = format!("Bearer {web}");
        api.send(Method::GET, "/v1/watch", &[("authorization", &bearer)], "").unwrap().status
    });
    let bearer = format!("Bearer {operator}");
    until("the watch is open", SOON, || {
        let page = api.send(Method::GET, "/metrics", &[("authorization", &bearer)], "")?.text();
        if page.contains("\nmangrove_watches 1\n") { Ok(()) } else { Err(page) }
    });
    by(&operator, api, &["put", "a", "v"]).expect(0);
    by(&operator, api, &["token", "revoke", "web"]).expect(0);
    assert_eq!(watching.join().unwrap(), 200, "it was answered to its end");
    fs::write(&file, "").unwrap();
    let other = cluster.home().join("other");
    run(mangrove().args(["secret", "new"]).arg(&other), SOON).expect(0);
    fs::copy(&other, &file).unwrap();
    until("the old secret's token ends", SOON, || match status(api, &operator, Method::GET, "/v1/kv/a") {
        401 => Ok(()),
        status => Err(status.to_string()),
    });
    assert_eq!(status(api, &operators_token(&other), Method::GET, "/v1/kv/a"), 200);
}

/// Runs a command over HTTPS, trusting this authority alone.
fn over_https(node: &Node, ca: &Path, arguments: &[&str]) -> Ran {
    let endpoint = format!("https://{}", node.http);
    run(mangrove().args(arguments).args(["--endpoint", &endpoint, "--ca"]).arg(ca), SOON)
}

#[test]
fn clients_know_a_node_by_its_certificate_and_by_the_next_one() {
    let mut cluster = Cluster::planned(1, QUICK);
    let home = cluster.home().to_owned();
    let (first, second) = (TestAuthority::new(), TestAuthority::new());
    let [one, other] = ["one", "other"].map(|name| home.join(name));
    fs::write(&one, first.ca_pem()).unwrap();
    fs::write(&other, second.ca_pem()).unwrap();
    let put = |made: &IssuedCertificate| {
        fs::write(home.join("cert"), &made.cert).unwrap();
        fs::write(home.join("key"), &made.key).unwrap();
    };
    put(&first.issue("127.0.0.1", 4096));
    let node = &mut cluster.nodes[0];
    for name in ["cert", "key"] {
        node.flags.extend([format!("--http-{name}"), home.join(name).display().to_string()]);
    }
    node.start();
    until("the node serves HTTPS", SOON, || match over_https(node, &one, &["health"]) {
        ran if ran.code() == Some(0) => Ok(()),
        ran => Err(ran.stderr),
    });
    over_https(node, &one, &["put", "a", "v"]).expect(0);
    fails(over_https(node, &other, &["get", "a"]), 1, "--ca");
    // Whoever speaks plain HTTP there is told.
    let plain = node.api().fetch("/v1/kv/a").unwrap();
    assert!(plain.status == 400 && plain.text().contains("https://"), "{}", plain.text());
    fails(crate::support::ask(node.api(), &["get", "a"]), 1, "https://");
    // Others find it by what the cluster knows of it.
    let members = json(&over_https(node, &one, &["members", "--json"]).expect(0));
    assert_eq!(members["members"][0]["http"], format!("https://{}", node.http));
    // A certificate without its key changes nothing.
    fs::write(home.join("cert"), second.issue("127.0.0.1", 4096).cert).unwrap();
    node.wait_log("cannot be used together", 1);
    over_https(node, &one, &["get", "a"]).expect(0);
    put(&second.issue("127.0.0.1", 4096));
    until("the new certificate is shown", SOON, || match over_https(node, &other, &["get", "a"]) {
        ran if ran.code() == Some(0) => Ok(()),
        ran => Err(ran.stderr),
    });
}

#[test]
fn what_would_leave_clients_unprotected_is_refused_at_the_start() {
    let home = tempfile::tempdir().unwrap();
    let serve = |arguments: &[&str]| {
        run(mangrove().args(["serve", "--data-dir"]).arg(home.path()).args(arguments), SOON)
    };
    fails(serve(&["--require-token"]), 2, "--secret-file");
    fails(serve(&["--http-cert", "a"]), 2, "http_key");
    fails(serve(&["--http-cert", "/none", "--http-key", "/none"]), 2, "cannot be read");
    fails(serve(&["--http", "0.0.0.0:0"]), 2, "--require-token");
}

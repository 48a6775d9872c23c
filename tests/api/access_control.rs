//! Tests HTTP access control on real processes: access tokens and HTTPS.

use std::fs;
use std::io::Write;
use std::path::Path;

use crate::support::{
    Api, Cluster, CommandOutput, FAST_REPAIR, Node, WAIT_TIMEOUT, assert_fails, connect, mangrove,
    operator_token, parse_json, run, run_cli, run_cli_with_token, start_with_access_tokens, wait_until,
};
use hyper::Method;
use test_support::authority::{IssuedCertificate, TestAuthority};

fn request_status(api: Api, access_token: &str, method: Method, target: &str) -> u16 {
    let bearer = format!("Bearer {access_token}");
    api.send(method, target, &[("authorization", &bearer)], "v").unwrap().status
}

#[test]
fn access_token_works_on_all_nodes_until_revoked() {
    let (cluster, secret_file) = start_with_access_tokens(3);
    let (api1, api2) = (cluster.api(0), cluster.api(1));
    let rejection = api1.fetch("/v1/kv/app/a").unwrap();
    assert_eq!((rejection.status, rejection.problem_type().as_deref()), (401, Some("unauthorized")));
    assert_fails(run_cli_with_token("", api1, &["get", "app/a"]), 1, "MANGROVE_TOKEN");
    let admin_token = operator_token(&secret_file);
    run_cli_with_token(&admin_token, api1, &["put", "etc/a", "v"]).expect_code(0);

    let created =
        run_cli_with_token(&admin_token, api1, &["token", "new", "web", "--read", "--write", "app/"])
            .expect_code(0);
    assert!(created.stderr.contains("read all keys; write app/"), "{}", created.stderr);
    let web_token = created.stdout_text().trim().to_owned();
    wait_until("the other node accepts the token", WAIT_TIMEOUT, || {
        match request_status(api2, &web_token, Method::PUT, "/v1/kv/app/a") {
            201 | 204 => Ok(()),
            status => Err(status.to_string()),
        }
    });
    assert_eq!(request_status(api2, &web_token, Method::PUT, "/v1/kv/etc/a"), 403);
    assert_eq!(request_status(api2, &web_token, Method::POST, "/v1/cluster/evict"), 403);
    assert_fails(run_cli_with_token(&web_token, api2, &["token", "list"]), 1, "--admin");
    assert_fails(run_cli_with_token(&admin_token, api2, &["token", "new", "web"]), 1, "already");
    assert_fails(
        run_cli_with_token(&admin_token, api2, &["token", "new", "operator", "--admin"]),
        1,
        "cluster secret",
    );
    // `status` also uses the access token to query every other member.
    let cluster_status =
        parse_json(&run_cli_with_token(&web_token, api2, &["status", "--json"]).expect_code(0));
    assert!(
        cluster_status["members"].as_array().unwrap().iter().all(|member| member["root"].is_string()),
        "{cluster_status}"
    );
    // The internal keys that store access tokens are not listed, and neither are the token secrets.
    let listing = run_cli_with_token(&admin_token, api1, &["list"]).expect_code(0).stdout_text();
    assert!(listing.contains("etc/a") && !listing.contains("mangrove"), "{listing}");
    let listing = run_cli_with_token(&admin_token, api1, &["token", "list"]).expect_code(0).stdout_text();
    assert!(listing.contains("web") && !listing.contains(&web_token), "{listing}");

    run_cli_with_token(&admin_token, api2, &["token", "revoke", "web"]).expect_code(0);
    assert_eq!(request_status(api2, &web_token, Method::GET, "/v1/kv/app/a"), 401);
    wait_until("the revocation reaches the first node", WAIT_TIMEOUT, || {
        match request_status(api1, &web_token, Method::GET, "/v1/kv/app/a") {
            401 => Ok(()),
            status => Err(status.to_string()),
        }
    });
    assert_eq!(request_status(api1, &web_token, Method::GET, "/"), 401);
    let log: String = cluster.nodes.iter().map(Node::log).collect();
    assert!(log.contains("an admin's act") && log.contains("by=\"operator\""), "{log}");
    assert!(log.contains("a request was refused"), "{log}");
    for access_token in [&web_token, &admin_token] {
        let (_, secret) = access_token.rsplit_once('.').unwrap();
        assert!(!log.contains(secret), "a token secret was logged");
    }
}

#[test]
fn admin_action_is_logged_when_client_disconnects() {
    let (cluster, secret_file) = start_with_access_tokens(2);
    let admin_token = operator_token(&secret_file);
    let web_token = run_cli_with_token(&admin_token, cluster.api(0), &["token", "new", "web", "--read"])
        .expect_code(0)
        .stdout_text();
    // The revocation waits for the other node, so pausing that node keeps the request in progress.
    cluster.nodes[1].pause();
    let mut client = connect(cluster.nodes[0].http);
    write!(
        client,
        "DELETE /v1/tokens/web HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: Bearer {admin_token}\r\n\r\n"
    )
    .unwrap();
    wait_until("this node rejects the revoked token", WAIT_TIMEOUT, || {
        match request_status(cluster.api(0), web_token.trim(), Method::GET, "/v1/kv/a") {
            401 => Ok(()),
            status => Err(status.to_string()),
        }
    });
    drop(client);
    wait_until("the revocation is in the audit log", WAIT_TIMEOUT, || {
        let log = cluster.nodes[0].log();
        let is_audit_line =
            |line: &&str| line.contains("an admin's act") && line.contains("client_gone=true");
        log.lines().find(is_audit_line).map(drop).ok_or(log.clone())
    });
    cluster.nodes[1].resume();
}

#[test]
fn revocation_ends_watch_and_new_secret_invalidates_operator_token() {
    let (cluster, secret_file) = start_with_access_tokens(1);
    let api = cluster.api(0);
    let admin_token = operator_token(&secret_file);
    let web_token = run_cli_with_token(&admin_token, api, &["token", "new", "web", "--read"])
        .expect_code(0)
        .stdout_text()
        .trim()
        .to_owned();
    let watcher = std::thread::spawn(move || {
        let bearer = format!("Bearer {web_token}");
        api.send(Method::GET, "/v1/watch", &[("authorization", &bearer)], "").unwrap().status
    });
    let bearer = format!("Bearer {admin_token}");
    wait_until("the watch is open", WAIT_TIMEOUT, || {
        let page = api.send(Method::GET, "/metrics", &[("authorization", &bearer)], "")?.text();
        if page.contains("\nmangrove_watches 1\n") { Ok(()) } else { Err(page) }
    });
    run_cli_with_token(&admin_token, api, &["put", "a", "v"]).expect_code(0);
    run_cli_with_token(&admin_token, api, &["token", "revoke", "web"]).expect_code(0);
    assert_eq!(watcher.join().unwrap(), 200, "the watch response must end cleanly");
    fs::write(&secret_file, "").unwrap();
    let new_secret_file = cluster.temp_dir().join("other");
    run(mangrove().args(["secret", "new"]).arg(&new_secret_file), WAIT_TIMEOUT).expect_code(0);
    fs::copy(&new_secret_file, &secret_file).unwrap();
    wait_until("the token of the old secret is rejected", WAIT_TIMEOUT, || {
        match request_status(api, &admin_token, Method::GET, "/v1/kv/a") {
            401 => Ok(()),
            status => Err(status.to_string()),
        }
    });
    assert_eq!(request_status(api, &operator_token(&new_secret_file), Method::GET, "/v1/kv/a"), 200);
}

/// Runs a command over HTTPS, trusting only the given CA.
fn run_cli_over_https(node: &Node, ca: &Path, arguments: &[&str]) -> CommandOutput {
    let endpoint = format!("https://{}", node.http);
    run(mangrove().args(arguments).args(["--endpoint", &endpoint, "--ca"]).arg(ca), WAIT_TIMEOUT)
}

#[test]
fn serves_https_and_reloads_certificate() {
    let mut cluster = Cluster::new(1, FAST_REPAIR);
    let temp_dir = cluster.temp_dir().to_owned();
    let (first_authority, second_authority) = (TestAuthority::new(), TestAuthority::new());
    let [first_ca_file, second_ca_file] = ["one", "other"].map(|name| temp_dir.join(name));
    fs::write(&first_ca_file, first_authority.ca_pem()).unwrap();
    fs::write(&second_ca_file, second_authority.ca_pem()).unwrap();
    let install = |certificate: &IssuedCertificate| {
        fs::write(temp_dir.join("cert"), &certificate.cert).unwrap();
        fs::write(temp_dir.join("key"), &certificate.key).unwrap();
    };
    install(&first_authority.issue("127.0.0.1", 4096));
    let node = &mut cluster.nodes[0];
    for name in ["cert", "key"] {
        node.flags.extend([format!("--http-{name}"), temp_dir.join(name).display().to_string()]);
    }
    node.start();
    wait_until("the node serves HTTPS", WAIT_TIMEOUT, || {
        match run_cli_over_https(node, &first_ca_file, &["health"]) {
            output if output.code() == Some(0) => Ok(()),
            output => Err(output.stderr),
        }
    });
    run_cli_over_https(node, &first_ca_file, &["put", "a", "v"]).expect_code(0);
    assert_fails(run_cli_over_https(node, &second_ca_file, &["get", "a"]), 1, "--ca");
    // A plain HTTP client is advised to use HTTPS.
    let http_response = node.api().fetch("/v1/kv/a").unwrap();
    assert!(
        http_response.status == 400 && http_response.text().contains("https://"),
        "{}",
        http_response.text()
    );
    assert_fails(crate::support::run_cli(node.api(), &["get", "a"]), 1, "https://");
    // The node advertises its HTTP address with the `https` scheme.
    let members =
        parse_json(&run_cli_over_https(node, &first_ca_file, &["members", "--json"]).expect_code(0));
    assert_eq!(members["members"][0]["http"], format!("https://{}", node.http));
    // A new certificate without its matching key is ignored.
    fs::write(temp_dir.join("cert"), second_authority.issue("127.0.0.1", 4096).cert).unwrap();
    node.wait_log("cannot be used together", 1);
    run_cli_over_https(node, &first_ca_file, &["get", "a"]).expect_code(0);
    install(&second_authority.issue("127.0.0.1", 4096));
    wait_until("the new certificate is served", WAIT_TIMEOUT, || {
        match run_cli_over_https(node, &second_ca_file, &["get", "a"]) {
            output if output.code() == Some(0) => Ok(()),
            output => Err(output.stderr),
        }
    });
}

#[test]
fn rejects_insecure_or_incomplete_http_settings() {
    let temp_dir = tempfile::tempdir().unwrap();
    let serve = |arguments: &[&str]| {
        let serve = ["serve", "--gossip=127.0.0.1:0", "--data-dir"];
        run(mangrove().args(serve).arg(temp_dir.path()).args(arguments), WAIT_TIMEOUT)
    };
    assert_fails(serve(&["--require-token"]), 2, "--secret-file");
    assert_fails(serve(&["--http-cert", "a"]), 2, "http_key");
    assert_fails(serve(&["--http-cert", "/none", "--http-key", "/none"]), 2, "cannot be read");
    assert_fails(serve(&["--http", "0.0.0.0:0"]), 2, "--require-token");
}

#[test]
fn token_file_with_cluster_secret_acts_as_operator_token() {
    let (cluster, secret_file) = start_with_access_tokens(1);
    let list_tokens =
        || run_cli(cluster.api(0), &["token", "list", "--token-file", secret_file.to_str().unwrap()]);
    list_tokens().expect_code(0);
    let truncated = fs::read_to_string(&secret_file).unwrap()[..60].to_owned();
    fs::write(&secret_file, &truncated).unwrap();
    let stderr = list_tokens().expect_code(2).stderr;
    assert!(stderr.contains("truncated or altered") && !stderr.contains(&truncated), "{stderr}");
}

//! Tests client certificates with curl, redis-cli, commands, followers and agents.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use rcgen::ExtendedKeyUsagePurpose;
use test_support::authority::TestAuthority;

use crate::bundles::setup::write_source;
use crate::redis::add_redis_ports;
use crate::repo::docs::examples::{build_examples, examples_dir};
use crate::support::{
    ChildGuard, Cluster, CommandOutput, FAST_REPAIR, WAIT_TIMEOUT, assert_fails, mangrove, operator_token,
    run, wait_until,
};

const HTTPS_FLAGS: &[&str] =
    &["--http-cert", "node.pem", "--http-key=node.pem", "--http-client-ca=clients.ca"];

/// Each row has a file, the alert as OpenSSL names it, and the explanation that commands give.
pub const REFUSED: [(Option<&str>, &str, &str); 4] = [
    (None, "certificate required", "requires a client certificate"),
    (Some("node.pem"), "decrypt error", "a CA that it does not trust"),
    (Some("expired.pem"), "certificate expired", "has expired"),
    (Some("server-only.pem"), "unsupported certificate", "clientAuth"),
];

/// A plain `openssl x509 -req` before version 3.2 makes such a certificate.
const VERSION_1_CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----
MIIBBTCBrAIBATAKBggqhkjOPQQDAjAOMQwwCgYDVQQDDAN3ZWIwIBcNMjcwMTA0
MjI1NDEwWhgPMjEyNjEyMTEyMjU0MTBaMA4xDDAKBgNVBAMMA3dlYjBZMBMGByqG
SM49AgEGCCqGSM49AwEHA0IABHZyoKdLAqNcvDli+VyCf/aTcDw/38D9ez6/dGBw
zykuAEWrl2xMLdiEQVbMkGC5yh8NgIwGNd+A+xuoWRGbaCEwCgYIKoZIzj0EAwID
SAAwRQIhALw4TY+oz9XUukKuinha+1w9c1myFXjW7YjgKQpx7skgAiAWTtT0+1hl
OCMIXm8/fRWsvDtbtSk6ZmSp9BWBXjtZYw==
-----END CERTIFICATE-----
";

/// Members that require tokens and client certificates. Their own certificate is from another CA than the clients'.
pub struct Setup {
    pub(super) cluster: Cluster,
    pub redis: SocketAddr,
    pub operator: String,
}

impl Setup {
    pub fn start(count: usize) -> Self {
        let flags = ["--secret-file=secret", "--require-token", "--followers-max=1"];
        let mut cluster = Cluster::new(count, &[FAST_REPAIR, HTTPS_FLAGS, &flags].concat());
        let (redis, dir) = (add_redis_ports(&mut cluster)[0], cluster.temp_dir());
        let (nodes, clients) = (TestAuthority::new(), TestAuthority::new());
        fs::write(dir.join("nodes.ca"), nodes.ca_pem()).unwrap();
        fs::write(dir.join("clients.ca"), clients.ca_pem()).unwrap();
        let server_only = clients.issue_with("app", |params| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]
        });
        for (name, issued) in [
            ("node", nodes.issue("127.0.0.1", 4096)),
            ("valid", clients.issue("app", 4096)),
            ("expired", clients.issue("app", 2001)),
            ("server-only", server_only),
        ] {
            let both = [&issued.cert[..], &issued.key].concat();
            for (extension, pem) in [("pem", both), ("crt", issued.cert), ("key", issued.key)] {
                fs::write(dir.join(name).with_extension(extension), pem).unwrap();
            }
        }
        run(mangrove().args(["secret", "new", "secret"]).current_dir(dir), WAIT_TIMEOUT).expect_code(0);
        let mut setup = Self { operator: operator_token(&dir.join("secret")), cluster, redis };
        for index in 0..count {
            setup.start_node(index);
            setup.wait_for_output(index, &["health"], "");
        }
        setup
    }

    pub(super) fn start_node(&mut self, index: usize) {
        let mut command = self.cluster.nodes[index].command();
        command.current_dir(self.cluster.temp_dir());
        self.cluster.nodes[index].start_with(command);
    }

    pub fn run(&self, command: &mut Command) -> CommandOutput {
        run(command.current_dir(self.cluster.temp_dir()), WAIT_TIMEOUT)
    }

    fn command(&self, index: usize, certificate: Option<&str>, arguments: &[&str]) -> Command {
        let mut command = mangrove();
        command.args(arguments).args(["--ca=nodes.ca", "--endpoint", &self.cluster.nodes[index].url()]);
        command.env("MANGROVE_TOKEN", &self.operator).current_dir(self.cluster.temp_dir());
        command.envs(certificate.map(|file| ("MANGROVE_CLIENT_CERT", file)));
        command
    }

    pub(super) fn cli(&self, certificate: Option<&str>, arguments: &[&str]) -> CommandOutput {
        self.run(&mut self.command(0, certificate, arguments))
    }

    #[track_caller]
    pub(super) fn wait_for_output(&self, index: usize, arguments: &[&str], expected: &str) {
        wait_until(format!("{arguments:?} prints {expected:?}"), WAIT_TIMEOUT, || {
            let output = self.run(&mut self.command(index, Some("valid.pem"), arguments));
            let text = output.stdout_text() + &output.stderr;
            if output.status.success() && text.contains(expected) { Ok(()) } else { Err(text) }
        });
    }

    fn copy(&self, from: &str, to: &str) {
        fs::copy(self.cluster.temp_dir().join(from), self.cluster.temp_dir().join(to)).unwrap();
    }
}

#[test]
fn rust_client_takes_its_certificate_from_the_environment() {
    build_examples();
    let setup = Setup::start(1);
    let mut example = Command::new(examples_dir().join("listing"));
    example.env("MANGROVE_ENDPOINTS", setup.cluster.nodes[0].url());
    example.env("MANGROVE_CA", "nodes.ca").env("MANGROVE_TOKEN", &setup.operator);
    setup.run(&mut example).expect_code(1);
    example.env("MANGROVE_CLIENT_CERT", "valid.crt").env("MANGROVE_CLIENT_KEY", "valid.key");
    assert!(setup.run(&mut example).expect_code(0).stdout_text().starts_with("24 keys"));
}

#[test]
fn curl_and_commands_need_a_valid_certificate_and_a_token() {
    let setup = Setup::start(2);
    let (node, valid) = (&setup.cluster.nodes[0], Some("valid.pem"));
    let curl = |certificate: Option<&str>, flags: &[&str]| {
        let mut command = Command::new("curl");
        command.args(["-sS", "--noproxy", "*", "--cacert", "nodes.ca", &format!("{}/v1/kv/k", node.url())]);
        setup.run(command.args(flags).args(certificate.iter().flat_map(|file| ["--cert", file])))
    };
    setup.cli(None, &["put", "k", "v", "--client-cert=valid.crt", "--client-key=valid.key"]).expect_code(0);
    setup.wait_for_output(0, &["status"], "all 2 roots are equal");
    let [tls12, tls13] =
        ["1.2", "1.3"].map(|version| ["--tls-max", version, "--oauth2-bearer", &setup.operator]);
    for (certificate, alert, explanation) in REFUSED {
        let refusal = curl(certificate, &tls13);
        assert!(refusal.stdout.is_empty() && refusal.stderr.contains(alert), "{alert}: {}", refusal.stderr);
        // With TLS 1.2, the message and the exit code depend on the version of curl.
        let refusal = curl(certificate, &tls12);
        assert!(refusal.stdout.is_empty() && !refusal.status.success(), "{alert}");
        assert_fails(setup.cli(certificate, &["put", "k", &"x".repeat(100_000)]), 1, explanation);
    }
    node.wait_log("a client without a valid certificate was refused", 1);
    let load = ["bench", "load", "--seconds=1", "--keys=20", "--clients=2"];
    assert_fails(setup.cli(None, &load), 1, "requires a client certificate");
    setup.cli(valid, &load).expect_code(0);
    assert_eq!([tls12, tls13].map(|flags| curl(valid, &flags).stdout_text()), ["v", "v"]);
    assert!(curl(valid, &[]).stdout_text().contains("problem:unauthorized"));
    let dir = setup.cluster.temp_dir();
    fs::write(dir.join("version-1.crt"), VERSION_1_CERTIFICATE).unwrap();
    fs::write(dir.join("unknown.key"), "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n")
        .unwrap();
    for (certificate, key, reason) in [
        (Some("version-1.crt"), "valid.key", "X.509 version 1"),
        (Some("valid.crt"), "unknown.key", "ECDSA P-256 or P-384"),
        (Some("valid.crt"), "valid.crt", "no unencrypted PEM private key"),
        (Some("valid.key"), "valid.key", "no valid PEM certificate"),
        (Some("valid.crt"), "node.key", "belongs to another certificate"),
        (None, "valid.key", "needs --client-cert"),
    ] {
        assert_fails(setup.cli(certificate, &["get", "k", "--client-key", key]), 2, reason);
    }

    // An unusable file neither opens nor closes the port, and prevents a start.
    setup.copy("valid.key", "clients.ca");
    node.wait_log("keeps trusting the previous authorities", 1);
    assert_eq!([valid, None].map(|file| setup.cli(file, &["get", "k"]).code()), [Some(0), Some(1)]);
    for (flags, reason) in [(HTTPS_FLAGS, "no PEM certificate"), (&HTTPS_FLAGS[3..], "needs HTTPS")] {
        let serve = ["serve", "--data-dir=unused", "--http=127.0.0.1:0", "--gossip=127.0.0.1:0"];
        let stderr = setup.run(mangrove().args(serve).args(flags)).expect_code(2).stderr;
        assert!(stderr.contains(reason), "{stderr}");
    }
    setup.copy("nodes.ca", "clients.ca");
    node.wait_log("http_client_ca was loaded", 2);
    assert_eq!(
        [Some("node.pem"), valid].map(|file| setup.cli(file, &["get", "k"]).code()),
        [Some(0), Some(1)]
    );
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn followers_and_agents_take_a_renewed_certificate_without_a_restart() {
    let mut setup = Setup::start(1);
    let (valid, source, dir) = (Some("valid.pem"), write_source("one"), setup.cluster.temp_dir().to_owned());
    setup.cli(valid, &["token", "new", "fleet", "--relay", "--output=fleet.token"]).expect_code(0);
    setup.wait_for_output(0, &["bundle", "publish", "web", source.path().to_str().unwrap()], "");
    setup.copy("expired.pem", "current.pem");
    let mut agent = setup.command(0, Some("current.pem"), &["bundle", "sync", "web", "site", "--name=shop"]);
    let _agent = ChildGuard(agent.stderr(fs::File::create(dir.join("agent.log")).unwrap()).spawn().unwrap());
    let wait_for_file = |name: &str, expected: &str| {
        wait_until(format!("{name} contains {expected}"), WAIT_TIMEOUT, || {
            let text = fs::read_to_string(dir.join(name)).unwrap_or_default();
            if text.contains(expected) { Ok(()) } else { Err(text) }
        });
    };
    let common = ["--follow-ca=nodes.ca", "--follow-token-file=fleet.token"];
    let relay =
        setup.cluster.add_relay("r1", &[0], &[HTTPS_FLAGS, &common, &["--follow-cert=current.pem"]].concat());
    setup.start_node(relay);
    setup.cluster.nodes[relay].wait_log("refused the client certificate, which has expired", 1);
    wait_for_file("agent.log", "has expired");
    setup.copy("valid.pem", "current.pem");
    wait_for_file("site/current/version", "one");
    setup.wait_for_output(relay, &["health"], "");

    // The relay has the member's only slot, so this follower presents its certificate to both.
    let flags = [&common[..], &["--follow-cert=valid.crt", "--follow-key=valid.key"]].concat();
    let leaf = setup.cluster.add_follower("f1", &[0], &flags);
    setup.start_node(leaf);
    setup.cluster.nodes[leaf].wait_ready();
    setup.cli(valid, &["token", "new", "app", "--read", "--write", "--output=app.token"]).expect_code(0);
    setup.wait_for_output(leaf, &["put", "k", "forwarded", "--token-file=app.token"], "");
    setup.wait_for_output(leaf, &["get", "k", "--token-file=app.token"], "forwarded");
}

//! Tests the certificates of `mangrove init` over the years: their renewal, their expiry, and the loss of their CA.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use rcgen::{DnType, KeyPair, PKCS_ECDSA_P256_SHA256, date_time_ymd};
use test_support::authority::{TestAuthority, pem};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use transport::certificate::{is_trusted_by, is_valid_for_host};

use super::{init, read_files, replace_in, run_in};
use crate::support::{Cluster, CommandOutput, WAIT_TIMEOUT, assert_fails, mangrove, run, wait_until};

const HOST: &str = "127.0.0.1";
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// One member that runs with copies of its files from `cluster`, as it would on another machine.
struct Member(Cluster);

impl Member {
    fn prepare() -> Self {
        let member = Self(Cluster::new(1, &[]));
        init(member.dir(), HOST).expect_code(0);
        fs::create_dir(member.dir().join("host")).unwrap();
        member.install("cluster", &["secret", "ca.crt", "http.crt", "http.key", "mangrove.toml"]);
        fs::copy(member.dir().join("cluster/ca.crt"), member.dir().join("first.crt")).unwrap();
        member
    }

    fn start(&mut self, ca: &str) {
        let node = &self.0.nodes[0];
        let gossip = node.gossip.to_string();
        let mut command = mangrove();
        command.args(["serve", "--config=host/mangrove.toml", "--http", &node.http.to_string()]);
        command
            .args(["--gossip", &gossip, "--advertise", &gossip, "--join", &gossip])
            .current_dir(self.dir());
        self.0.nodes[0].start_with(command);
        self.wait_for_status(ca, |text| text.contains("one member") && !text.contains("not ready"));
    }

    fn dir(&self) -> &Path {
        self.0.temp_dir()
    }

    fn install(&self, folder: &str, names: &[&str]) {
        for name in names {
            fs::copy(self.dir().join(folder).join(HOST).join(name), self.dir().join("host").join(name))
                .unwrap();
        }
    }

    fn write(&self, name: &str, contents: &[u8]) {
        fs::write(self.dir().join(name), contents).unwrap();
    }

    fn status(&self, ca: &str) -> CommandOutput {
        let endpoint = format!("--endpoint=https://{}", self.0.nodes[0].http);
        run_in(self.dir(), &["status", &endpoint, "--token-file=cluster/secret", "--ca", ca])
    }

    #[track_caller]
    fn wait_for_status(&self, ca: &str, is_expected: impl Fn(&str) -> bool) {
        wait_until("the status is as expected", WAIT_TIMEOUT, || match self.status(ca) {
            output if output.status.success() && is_expected(&output.stdout_text()) => Ok(()),
            output => Err(output.stdout_text() + &output.stderr),
        });
    }
}

fn renew(dir: &Path) -> CommandOutput {
    run_in(dir, &["init", "--renew", "cluster"])
}

#[test]
fn relay_gets_a_certificate_that_clients_trust_but_no_secret() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    let issue = |relays: &str| run_in(dir, &["init", "--relays", relays, "cluster"]);
    assert_fails(issue("r1"), 2, "has no cluster");
    init(dir, "a").expect_code(0);
    let before = read_files(dir);
    for (relays, expected) in
        [("r1,a", "could pose as a member"), ("r1=oslo", "no zone"), ("../r", "not a host")]
    {
        assert_fails(issue(relays), 2, expected);
    }
    assert_eq!(read_files(dir), before);
    issue("127.0.0.2,R1.example").expect_code(0);
    let issued = read_files(dir);
    assert_fails(init(dir, "r1.example"), 2, "could pose as a member");
    assert_eq!(read_files(dir), issued);
    let changed = issued.iter().filter(|(name, text)| before.get(*name) != Some(*text));
    let names = Vec::from_iter(changed.map(|(name, _)| name.as_str()));
    assert_eq!(names.len(), 6, "{names:?}");
    assert_eq!(
        names[3..],
        ["relays/r1.example/ca.crt", "relays/r1.example/http.crt", "relays/r1.example/http.key"]
    );

    let verify = |host: &str| {
        let files = read_files(dir);
        let newest_ca = files["ca.crt"].split_inclusive("-----END CERTIFICATE-----").next().unwrap();
        let chain = [CertificateDer::from_pem_slice(files["relays/r1.example/http.crt"].as_bytes()).unwrap()];
        is_trusted_by(&chain, newest_ca.as_bytes()) && is_valid_for_host(&chain[0], host)
    };
    assert!(verify("r1.example") && !verify("a") && !verify("127.0.0.2"));

    run_in(dir, &["init", "--new-ca", "cluster"]).expect_code(0);
    assert!(!verify("r1.example"));
    renew(dir).expect_code(0);
    assert!(verify("r1.example"));
    let renewed = read_files(dir);
    assert_eq!(renewed["relays/r1.example/ca.crt"], renewed["ca.crt"]);
}

#[test]
fn renewal_needs_the_folder_and_its_members() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    assert_fails(renew(dir), 2, "has no cluster");
    assert_fails(run_in(dir, &["init", "--new-ca"]), 2, "has no cluster");
    assert_eq!(dir.read_dir().unwrap().count(), 0);
    init(dir, "a,b").expect_code(0);
    assert_fails(run_in(dir, &["init", "--renew", "--hosts=a,c"]), 2, "c is not a member");
    let before = read_files(dir);
    renew(dir).expect_code(0);
    let changed = Vec::from_iter(
        read_files(dir).into_iter().filter(|(name, text)| before[name] != *text).map(|(name, _)| name),
    );
    assert_eq!(changed, ["a/http.crt", "a/http.key", "b/http.crt", "b/http.key"]);
    for name in ["ca.key", "a/http.key"] {
        let key = PrivateKeyDer::from_pem_slice(before[name].as_bytes()).unwrap();
        assert_eq!(KeyPair::try_from(&key).unwrap().algorithm(), &PKCS_ECDSA_P256_SHA256, "{name}");
    }
}

#[test]
fn member_refuses_a_certificate_that_its_clients_would_refuse() {
    let mut member = Member::prepare();
    member.start("first.crt");
    run_in(member.dir(), &["init", "--hosts", HOST, "elsewhere"]).expect_code(0);
    member.install("elsewhere", &["http.crt", "http.key"]);
    member.wait_for_status("first.crt", |text| text.contains("not a server certificate from a CA in"));
    member.0.nodes[0].wait_log("keeps serving the previous certificate", 1);

    let company = TestAuthority::new();
    member.write(
        "host/ca.crt",
        &[fs::read(member.dir().join("first.crt")).unwrap(), company.ca_pem()].concat(),
    );
    let other_host = company.issue("b.example", 4096);
    member.write("host/http.crt", &other_host.cert);
    member.write("host/http.key", &other_host.key);
    member.wait_for_status("first.crt", |text| text.contains("not valid for 127.0.0.1"));

    member.install("cluster", &["http.crt", "http.key"]);
    member.wait_for_status("first.crt", |text| !text.contains("certificate"));
}

#[test]
fn member_refuses_the_certificate_of_another_folder_whatever_happens_to_its_ca_file() {
    for is_ca_copied in [true, false] {
        let mut member = Member::prepare();
        member.start("first.crt");
        run_in(member.dir(), &["init", "--hosts", HOST, "elsewhere"]).expect_code(0);
        fs::remove_file(member.dir().join("host/ca.crt")).unwrap();
        if is_ca_copied {
            member.install("elsewhere", &["ca.crt"]);
        }
        member.install("elsewhere", &["http.crt", "http.key"]);
        member.wait_for_status("first.crt", |text| text.contains("not a server certificate from a CA in"));
    }
}

#[test]
fn lost_ca_is_replaced_while_clients_keep_working() {
    let mut member = Member::prepare();
    member.start("first.crt");
    let dir = member.dir();
    fs::remove_file(dir.join("cluster/ca.key")).unwrap();
    assert_fails(renew(dir), 2, "--new-ca");
    run_in(dir, &["init", "--new-ca", "cluster"]).expect_code(0);
    member.status("cluster/ca.crt").expect_code(0);

    // The member waits until its own copy lists the new CA.
    renew(dir).expect_code(0);
    member.install("cluster", &["http.crt", "http.key"]);
    member.wait_for_status("first.crt", |text| text.contains("not a server certificate from a CA in"));
    member.install("cluster", &["ca.crt"]);
    member.0.nodes[0].wait_log("http_cert was reloaded", 1);
    member.status("cluster/ca.crt").expect_code(0);
    member.status("first.crt").expect_code(1);

    let page = include_str!("../../../docs/operate/credentials.md");
    let drop_old = page.lines().find(|line| line.starts_with("sed ")).unwrap();
    run(Command::new("sh").args(["-ec", drop_old]).current_dir(dir), WAIT_TIMEOUT).expect_code(0);
    renew(dir).expect_code(0);
    assert_eq!(read_files(dir)[&format!("{HOST}/ca.crt")].matches("BEGIN").count(), 1);
    member.install("cluster", &["ca.crt", "http.crt", "http.key"]);
    member.0.nodes[0].wait_log("http_cert was reloaded", 2);
    member.status("cluster/ca.crt").expect_code(0);
}

#[test]
fn expiry_is_announced_once_the_renewal_is_overdue() {
    let mut member = Member::prepare();
    let company = TestAuthority::new();
    member.write("host/ca.crt", &company.ca_pem());
    let install = |member: &Member, age_days: u32| {
        let now = date_time_ymd(1970, 1, 1) + SystemTime::UNIX_EPOCH.elapsed().unwrap();
        let issued = company.issue_with(HOST, |params| {
            params.not_before = now - DAY * age_days;
            params.not_after = now + DAY * 3;
        });
        member.write("host/http.crt", &issued.cert);
        member.write("host/http.key", &issued.key);
    };
    install(&member, 700);
    member.start("host/ca.crt");
    member.wait_for_status("host/ca.crt", |text| text.contains("The certificate of http_cert expires at"));
    member.0.nodes[0].wait_log("the certificate of http_cert expires at", 1);
    // A short-lived certificate is not overdue in the middle of its life.
    install(&member, 3);
    member.wait_for_status("host/ca.crt", |text| !text.contains("certificate"));
}

#[test]
fn member_loads_a_certificate_that_arrives_with_its_new_ca() {
    let mut member = Member::prepare();
    member.start("host/ca.crt");
    let publish = |ca: &[u8], certificate: &[u8], key: &[u8]| {
        member.write("host/ca.crt", ca);
        member.write("host/http.crt", certificate);
        member.write("host/http.key", key);
        member.wait_for_status("host/ca.crt", |text| !text.contains("certificate"));
    };
    for _ in 0..2 {
        let issuer = TestAuthority::new();
        let issued = issuer.issue(HOST, 4096);
        publish(&issuer.ca_pem(), &issued.cert, &issued.key);
    }
    for _ in 0..2 {
        let self_signed = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
        let certificate = pem("CERTIFICATE", self_signed.cert.der());
        publish(&certificate, &certificate, &pem("PRIVATE KEY", &self_signed.signing_key.serialize_der()));
    }
}

#[test]
fn expired_ca_issues_nothing_until_it_is_replaced() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    init(dir, "a").expect_code(0);
    let ca = CertificateDer::from_pem_file(dir.join("cluster/ca.crt")).unwrap();
    let name = ca.windows(28).find(|name| name.starts_with(b"Mangrove CA ")).unwrap();
    let expired = TestAuthority::new().issue_with("ca", |params| {
        params.distinguished_name.push(DnType::CommonName, str::from_utf8(name).unwrap());
        params.not_after = date_time_ymd(2001, 1, 1);
    });
    fs::write(dir.join("cluster/ca.crt"), expired.cert).unwrap();
    assert_fails(renew(dir), 2, "has expired");
    assert_fails(init(dir, "b"), 2, "has expired");
    run_in(dir, &["init", "--new-ca"]).expect_code(0);
    renew(dir).expect_code(0);
}

#[test]
fn certificates_of_a_company_are_left_alone() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    init(dir, "a").expect_code(0);
    let own_ca = read_files(dir)["ca.crt"].clone();
    let company = TestAuthority::new();
    let issued = company.issue("a", 4096);
    let files = [("a/ca.crt", company.ca_pem()), ("a/http.crt", issued.cert), ("a/http.key", issued.key)];
    let assert_unchanged = || {
        for (name, contents) in &files {
            assert_eq!(fs::read(dir.join("cluster").join(name)).unwrap(), *contents, "{name}");
        }
    };
    for (name, contents) in &files {
        fs::write(dir.join("cluster").join(name), contents).unwrap();
    }
    fs::write(dir.join("cluster/ca.crt"), company.ca_pem()).unwrap();
    let report = init(dir, "a,b").expect_code(0).stderr;
    assert!(report.contains("the folders of b need http.crt") && !report.contains("renewed"), "{report}");
    assert!(!dir.join("cluster/b/http.crt").exists());
    assert_fails(renew(dir), 2, "renew them there");
    assert_fails(run_in(dir, &["init", "--new-ca"]), 2, "none to replace");
    assert_unchanged();

    fs::write(dir.join("cluster/ca.crt"), own_ca).unwrap();
    assert!(init(dir, "c").expect_code(0).stderr.contains("left the ca.crt of a, b alone"));
    assert!(renew(dir).expect_code(0).stderr.contains("left the certificates of a alone"));
    assert_unchanged();
}

#[test]
fn name_of_a_load_balancer_joins_each_members_own() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    init(dir, "a,b").expect_code(0);
    let names = "http_names = [\"a\", \"Store.example.\"]\nfound =";
    for host in ["a", "b"] {
        replace_in(&dir.join(format!("cluster/{host}/mangrove.toml")), "found =", names);
    }
    assert_fails(renew(dir), 2, "each member's own name");
    replace_in(&dir.join("cluster/b/mangrove.toml"), "[\"a\", ", "[\"b\", ");
    renew(dir).expect_code(0);
    assert!(read_files(dir)["client.env"].contains("https://a:7710,https://b:7710"));
    let certificate = CertificateDer::from_pem_file(dir.join("cluster/b/http.crt")).unwrap();
    for name in ["b", "store.example"] {
        assert!(transport::certificate::is_valid_for_host(&certificate, name), "{name}");
    }
}

#[test]
fn benchmark_uses_an_access_file_and_https() {
    let mut member = Member::prepare();
    member.start("first.crt");
    let endpoint = format!("--endpoint=https://{}", member.0.nodes[0].http);
    let as_admin = [endpoint.as_str(), "--token-file=cluster/secret", "--ca=first.crt"];
    let new_token = ["token", "new", "load", "--read=bench/", "--write=bench/", "--access-file=load.access"];
    run_in(member.dir(), &[&new_token[..], &as_admin].concat()).expect_code(0);
    let load = |flags: &[&str]| {
        run_in(member.dir(), &[&["bench", "load", "--seconds=1", "--keys=20", "--clients=2"], flags].concat())
    };
    load(&["--token-file=load.access"]).expect_code(0);
    let keys = run_in(member.dir(), &[&["list", "bench/"][..], &as_admin].concat()).expect_code(0);
    assert_eq!(keys.stdout_text().lines().count(), 20);
    assert_fails(load(&[&endpoint, "--ca=first.crt"]), 1, "token");
}

//! Follows "Nightly exports" and "Restore after total loss" of `docs/operate/backup.md`.

use test_support::authority::TestAuthority;

use super::*;
use crate::bundles::setup::{Agent, write_source};
use crate::support::Node;

#[test]
fn fleet_continues_unchanged_after_a_restore() {
    let mut cluster = Cluster::new(3, &[FAST_REPAIR, &["--require-token", "--followers-max=2"]].concat());
    let dir = cluster.temp_dir().to_owned();
    let path = |name: &str| dir.join(name).display().to_string();
    let authority = TestAuthority::new();
    let issued = authority.issue("127.0.0.1", 2100);
    for (name, contents) in [("ca", authority.ca_pem()), ("cert", issued.cert), ("key", issued.key)] {
        fs::write(path(name), contents).unwrap();
    }
    run(mangrove().args(["secret", "new", &path("secret")]), WAIT_TIMEOUT).expect_code(0);
    for node in &mut cluster.nodes {
        let flags =
            ["--http-cert", &path("cert"), "--http-key", &path("key"), "--secret-file", &path("secret")];
        node.flags.extend(flags.map(str::to_owned));
    }
    let call = |token: &str, url: &str, line: &str| {
        let flags = ["--ca=ca", "--token-file", token, "--endpoint", url];
        run(mangrove().current_dir(&dir).args(line.split(' ')).args(flags), WAIT_TIMEOUT)
    };
    let wait_output = |token: &str, url: &str, line: &str, expected: &str| {
        wait_until(line, WAIT_TIMEOUT, || {
            let output = call(token, url, line);
            (output.code() == Some(0) && output.stdout_text().starts_with(expected))
                .then_some(())
                .ok_or(output.stderr)
        });
    };
    let start = |node: &mut Node| {
        node.start();
        wait_output("secret", &node.url(), "health", "ready");
    };
    let member = cluster.nodes[0].url();
    let operate = |line: &str| call("secret", &member, line).expect_code(0);
    let publish = |version| {
        let source = write_source(version);
        operate(&format!("bundle publish web {}", source.path().display()))
    };
    cluster.nodes.iter_mut().for_each(start);
    for (name, rights) in [
        ("backup", "--admin"),
        ("follower", "--follow"),
        ("agent", "--read=bundles/web/ --report"),
        ("app", "--read=app/ --write=app/"),
    ] {
        fs::write(path(name), operate(&format!("token new {name} {rights}")).stdout).unwrap();
    }
    cluster.add_follower(
        "f1",
        &[0, 1, 2],
        &["--require-token", "--follow-ca", &path("ca"), "--follow-token-file", &path("follower")],
    );
    cluster.nodes[3].start_and_wait();
    let (follower, mut agent) = (cluster.nodes[3].url(), Agent::new(&dir, "shop", &member));
    agent.flags.extend([format!("--ca={}", path("ca")), format!("--token-file={}", path("agent"))]);
    agent.start();
    publish("one");
    agent.wait_loaded("one");
    call("app", &member, "put app/old before").expect_code(0);
    fs::create_dir(path("backups")).unwrap();
    let backup = parse_json(&call("backup", &member, "export backups --keep=14 --json").expect_code(0));
    let [file, old_cluster] = ["file", "cluster"].map(|field| backup[field].as_str().unwrap());

    for node in &mut cluster.nodes[..3] {
        node.kill9();
        node.wipe();
    }
    start(&mut cluster.nodes[0]);
    operate("export backups --keep=1");
    operate(&format!("import {file}"));
    operate(&format!("import {file} --tokens --dry-run"));
    assert_ne!(call("app", &member, "get app/old").code(), Some(0));
    let import = operate(&format!("import {file} --tokens"));
    assert!(import.stdout_text().contains("4 access tokens imported") && import.stderr.contains("revoked"));
    operate(&format!("export --verify {file}"));
    cluster.nodes[1..3].iter_mut().for_each(start);
    operate(&format!("followers reset --replaces {old_cluster} --yes"));

    call("app", &member, "put app/new after").expect_code(0);
    wait_output("app", &follower, "get app/new", "after");
    wait_output("app", &follower, "get app/old", "before");
    wait_output("app", &follower, "put app/forwarded v", "");
    publish("two");
    agent.wait_loaded("two");
}

//! Tests bad sources, bad archives, and bad surroundings of an agent.

use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::Command;

use bundle::archive::Archive;
use bundle::record::{EVERYONE, FORMAT, Record, Revision, RevisionId};
use bundle::signature::SigningKey;
use test_support::fuzz::bundle::{forge_archive, raw_tar};

use super::setup::{Agent, publish, run_bundle, wait_agent, write_source};
use crate::support::{
    Api, Cluster, WAIT_TIMEOUT, assert_fails, is_running, random_bytes, run, send_signal, wait_until,
};

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn bad_source_gets_one_sentence_and_publishes_nothing() {
    type Spoil = fn(&Path) -> std::io::Result<()>;
    let cluster = Cluster::start(1, &[]);
    let cases: [(Spoil, &str); 14] = [
        (
            |dir| (0..=10_000).try_for_each(|number| fs::write(dir.join(number.to_string()), "")),
            "10,000 files",
        ),
        (|dir| symlink("..", dir.join("..data")), "..data\" is a link that leaves"),
        (
            |dir| fs::create_dir_all(dir.join("..1/new")).and_then(|()| symlink("..1", dir.join("..data"))),
            "new\" cannot be read",
        ),
        (
            |dir| Command::new("mkfifo").arg(dir.join(".bundleignore")).status().map(drop),
            "is not a regular file",
        ),
        (
            |dir| fs::write(dir.join("key"), SigningKey::encode([1; 32]) + "\r\n"),
            "\"key\" is a secret signing key",
        ),
        (|_| Ok(()), "it has no files"),
        (|dir| fs::remove_dir(dir), "No such file"),
        (|dir| symlink("../outside", dir.join("link")), "\"link\" is a link that leaves"),
        (|dir| symlink("nowhere", dir.join("link")), "link\" cannot be read"),
        (|dir| symlink(".", dir.join("link")), "forms a loop"),
        (|dir| UnixListener::bind(dir.join("socket")).map(drop), "\"socket\" is not a regular file"),
        (|dir| fs::write(dir.join("a\nb"), ""), "control character"),
        (|dir| File::create(dir.join("big"))?.set_len(300 << 20), "\"big\" exceeds the limit of 256 MiB"),
        (
            |dir| fs::write(dir.join("big"), random_bytes(1, 8 << 20)),
            "8 MiB after compression, and its largest file is \"big\"",
        ),
    ];
    fs::write(cluster.temp_dir().join("outside"), "").unwrap();
    for (spoil, expected) in cases {
        let source = tempfile::tempdir_in(cluster.temp_dir()).unwrap();
        spoil(source.path()).unwrap();
        assert_fails(run_bundle(cluster.api(0), "publish", &[source.path().to_str().unwrap()]), 2, expected);
    }
    assert_eq!(cluster.api(0).list_keys("bundles/"), [""; 0]);
}

#[test]
fn source_skips_ignored_files_and_follows_inner_links() {
    let (cluster, source) = (Cluster::start(1, &[]), write_source("one"));
    let path = |name| source.path().join(name);
    let patterns: Vec<u8> = "\u{feff}*.bak\r.#*\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(path(".bundleignore"), patterns).unwrap();
    fs::create_dir(path(".git")).unwrap();
    fs::write(path(".git/HEAD"), "").unwrap();
    fs::rename(path("one.conf"), path("bin/one.bak")).unwrap();
    symlink("bin/one.bak", path("one.conf")).unwrap();
    symlink("nowhere", path(".#lock")).unwrap();
    run_bundle(cluster.api(0), "publish", &[source.path().to_str().unwrap()]).expect_code(0);
    let agent = Agent::new(cluster.temp_dir(), "shop", &cluster.nodes[0].url());
    agent.run_once().expect_code(0);
    agent.assert_files("one");
}

#[test]
fn file_without_read_permission_is_named() {
    let (cluster, source) = (Cluster::start(1, &[]), write_source("one"));
    let file = source.path().join("one.conf");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o000)).unwrap();
    let mut command = Command::new("env");
    // Root can read any file until it drops these capabilities.
    if File::open(file).is_ok() {
        command.args(["setpriv", "--inh-caps=-all", "--bounding-set=-dac_override,-dac_read_search"]);
    }
    command.args([
        env!("CARGO_BIN_EXE_mangrove"),
        "bundle",
        "publish",
        "web",
        "--endpoint",
        &cluster.nodes[0].url(),
    ]);
    assert_fails(run(command.arg(source.path()), WAIT_TIMEOUT), 2, "\"one.conf\" cannot be read");
}

#[test]
fn publish_overtakes_or_names_an_invalid_field() {
    let cluster = Cluster::start(1, &[]);
    let (api, agent) = (cluster.api(0), Agent::new(cluster.temp_dir(), "shop", &cluster.nodes[0].url()));
    let spoil = |field: &str| api.put(&format!("bundles/web/index?field={field}"), "junk");
    let field = |time_ms: u128| format!("{time_ms}-0000000000000000-0.ffffffff");
    publish(api, "one", &[]).expect_code(0);
    spoil("x");
    spoil(&field(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() + 3_600_000));
    assert!(agent.run_once().expect_code(1).stderr.contains("is damaged"));
    publish(api, "two", &[]).expect_code(0);
    agent.run_once().expect_code(0);
    run_bundle(api, "rollback", &[]).expect_code(0);
    let distant = field(9_000_000_000_000);
    spoil(&distant);
    assert!(publish(api, "two", &[]).expect_code(0).stderr.contains(&distant));
}

/// Publishes an archive without the checks of the publisher.
fn store(api: Api, number: u64, Archive { content, bytes }: Archive) {
    let id = RevisionId { time_ms: 9_000_000_000_000 + number, random: 0, is_revert: false };
    let (author, message, bake_ms, is_signed) = Default::default();
    let revision = Revision { id, content };
    let record = Record {
        format: FORMAT,
        bundle: "web".into(),
        revision,
        threshold: EVERYONE,
        bake_ms,
        author,
        message,
        withdraws: None,
        fixes: None,
        is_signed,
    };
    api.put(&format!("bundles/web/parts/{id}/0"), bytes);
    api.put(&format!("bundles/web/index?field={}", record.field()), record.encode(None));
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn agent_reports_a_bad_archive_or_index_and_keeps_its_files() {
    let cluster = Cluster::start(1, &[]);
    let (api, agent) = (cluster.api(0), Agent::start_with_revision(&cluster, &[]));
    let archive = |path, size| forge_archive(&raw_tar(&[(path, b'0', size)]));
    for (number, archive, cause) in [
        (1, archive("../../escaped", 1), "not a plain relative path"),
        (2, archive("bomb", 20 << 20), "larger than its published size"),
        (3, Archive { content: archive("a", 1).content, ..archive("b", 1) }, "hash differs"),
    ] {
        store(api, number, archive);
        wait_agent(api, "failed", cause);
    }
    api.delete("bundles/web/index");
    wait_agent(api, "blocked", "the index is missing");
    api.put("bundles/web/index?field=x", "junk");
    wait_agent(api, "blocked", "is damaged");
    api.delete("bundles/web/index");
    api.put("bundles/web/index", "junk");
    agent.wait_log("is not a hash");
    wait_agent(api, "blocked", "is not a hash");
    assert!(run_bundle(api, "status", &[]).expect_code(1).stderr.contains("is not a hash"));
    agent.assert_files("one");
    assert!(agent.loads() == ["one"] && !agent.path("escaped").exists());
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn command_that_hangs_ends_with_its_children_at_the_timeout_or_with_the_agent() {
    let cluster = Cluster::start(1, &[]);
    let mut agent = Agent::start_with_revision(&cluster, &["--timeout=5s"]);
    publish(cluster.api(0), "hangs", &[]).expect_code(0);
    for kills_agent in [false, true] {
        let pid: u32 = wait_until("the check runs", WAIT_TIMEOUT, || {
            let pid = fs::read_to_string(agent.path("sleeper")).unwrap_or_default().trim().parse();
            pid.ok().filter(|pid| is_running(*pid)).ok_or(String::new())
        });
        if kills_agent {
            agent.kill();
        }
        wait_agent(cluster.api(0), "failed", "the check timed out");
        wait_until("the child has ended", WAIT_TIMEOUT, || {
            if is_running(pid) { Err(String::new()) } else { Ok(()) }
        });
    }
    agent.assert_files("one");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn agent_refuses_a_foreign_directory_and_survives_a_damaged_state() {
    let cluster = Cluster::start(1, &[]);
    let mut agent = Agent::start_with_revision(&cluster, &[]);
    assert_fails(agent.run_once(), 2, "another agent is using it");
    agent.stop();
    fs::write(agent.path("web/state"), "junk").unwrap();
    assert!(agent.run_once().expect_code(0).stderr.contains("the state file is damaged"));
    let other_bundle =
        ["bundle", "sync", "db", "--name=a", agent.path("web").to_str().unwrap()].map(str::to_owned);
    assert_fails(crate::support::run_cli(cluster.api(0), &other_bundle), 2, "it holds the bundle web");
    fs::remove_file(agent.path("web/mangrove-bundle")).unwrap();
    assert_fails(agent.run_once(), 2, "it is not empty");
    agent.assert_files("one");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn removed_directory_gets_exactly_one_agent() {
    let cluster = Cluster::start(1, &[]);
    let mut first = Agent::start_with_revision(&cluster, &[]);
    let (pid, root) = (first.process.as_ref().unwrap().0.id(), first.path("web"));
    let pause_and_remove = || {
        send_signal(pid, "STOP");
        fs::remove_dir_all(&root).unwrap();
    };
    pause_and_remove();
    send_signal(pid, "CONT");
    wait_agent(cluster.api(0), "current", "needed a repair");
    first.assert_files("one");
    assert!(root.join("state").exists());
    assert_fails(first.run_once(), 2, "another agent is using it");

    pause_and_remove();
    fs::create_dir(&root).unwrap();
    let mut second = Agent::new(cluster.temp_dir(), "second", &cluster.nodes[0].url());
    symlink(&root, second.path("web")).unwrap();
    second.start();
    second.wait_loaded("one");
    send_signal(pid, "CONT");
    assert_eq!(first.process.take().unwrap().wait_exit().code(), Some(2));
    first.wait_log("another agent is using it");
    second.assert_files("one");
}

#[test]
fn source_may_be_a_config_map_or_the_current_files_of_an_agent() {
    let (cluster, source) = (Cluster::start(1, &[]), write_source("one"));
    for (directory, names) in [("bin", &["run"][..]), (".", &["bin", "one.conf", "version"])] {
        let path = |name| source.path().join(directory).join(name);
        fs::create_dir(path("..2026_01_01")).unwrap();
        symlink("..2026_01_01", path("..data")).unwrap();
        for name in names {
            fs::rename(path(name), path("..data").join(name)).unwrap();
            symlink(format!("..data/{name}"), path(name)).unwrap();
        }
    }
    let agent = Agent::new(cluster.temp_dir(), "shop", &cluster.nodes[0].url());
    for directory in [source.path(), &agent.path("web/current")] {
        for command in ["publish", "diff"] {
            run_bundle(cluster.api(0), command, &[directory.to_str().unwrap()]).expect_code(0);
        }
        agent.run_once().expect_code(0);
        agent.assert_files("one");
    }
}

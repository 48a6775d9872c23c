//! Tests that running commands follow changes to the files with their credentials.

use std::fs::{self, File};
use std::process::Command;
use std::sync::atomic::Ordering;

use test_support::authority::TestAuthority;

use super::certificates::Setup;
use crate::support::{ChildGuard, WAIT_TIMEOUT, mangrove, start_proxy, unused_address, wait_until};

const VALID: Option<&str> = Some("valid.pem");

/// Returns a command with the token `app`, whose files come partly from flags and partly from variables.
fn command(setup: &Setup, name: &str) -> Command {
    let mut command = mangrove();
    command.args(name.split(' ')).args(["--token-file=app.token", "--client-cert=valid.pem"]);
    command.env("MANGROVE_CA", "nodes.ca").env("MANGROVE_ENDPOINTS", setup.cluster.nodes[0].url());
    command
}

fn spawn(setup: &Setup, log: &str, command: &mut Command) -> ChildGuard {
    let dir = setup.cluster.temp_dir();
    let log = File::create(dir.join(log)).unwrap();
    ChildGuard(command.current_dir(dir).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
}

fn read(setup: &Setup, file: &str) -> String {
    fs::read_to_string(setup.cluster.temp_dir().join(file)).unwrap_or_default()
}

#[track_caller]
fn wait_for_text(setup: &Setup, file: &str, expected: &str) {
    wait_until(format!("{file} contains {expected}"), WAIT_TIMEOUT, || {
        let text = read(setup, file);
        if text.contains(expected) { Ok(()) } else { Err(text) }
    });
}

fn start_with_token() -> Setup {
    let setup = Setup::start(1);
    setup.cli(VALID, &["token", "new", "app", "--read", "--write", "--output=app.token"]).expect_code(0);
    setup
}

/// Runs a lock's holder, its standby and two watches while `change` makes their credentials useless.
fn assert_commands_survive(mut setup: Setup, change: impl FnOnce(&mut Setup)) {
    let lock = |log, script| {
        spawn(&setup, log, command(&setup, "lock job --ttl=40s").args(["--", "sh", "-c", script]))
    };
    let holder = lock("holder.log", "echo holds; until test -e done; do sleep 0.1; done");
    wait_for_text(&setup, "holder.log", "holds");
    let standby = lock("standby.log", "test -e done");
    wait_for_text(&setup, "standby.log", "waiting for job");
    let _watch = spawn(&setup, "watch.log", &mut command(&setup, "watch"));
    // Without an endpoint, a command trusts only the certificate of the local node.
    let mut local = command(&setup, "watch");
    local.env_remove("MANGROVE_ENDPOINTS").env("MANGROVE_HTTP", setup.cluster.nodes[0].http.to_string());
    local.env("MANGROVE_HTTP_CERT", "node.pem").env("MANGROVE_HTTP_KEY", "node.pem");
    let _local_watch = spawn(&setup, "local.log", &mut local);
    for log in ["watch.log", "local.log"] {
        wait_for_text(&setup, log, "watching");
    }

    change(&mut setup);

    let read_lock = || setup.cli(VALID, &["get", "job", "--json"]).expect_code(0).stdout;
    let before = read_lock();
    wait_until("the holder renews its lock", WAIT_TIMEOUT, || {
        if read_lock() == before { Err(read(&setup, "holder.log")) } else { Ok(()) }
    });
    wait_until("both watches report a write", WAIT_TIMEOUT, || {
        setup.cli(VALID, &["put", "later", "v"]).expect_code(0);
        let logs = ["watch.log", "local.log"].map(|log| read(&setup, log));
        if logs.iter().all(|log| log.contains("put\tlater")) { Ok(()) } else { Err(logs.concat()) }
    });
    fs::write(setup.cluster.temp_dir().join("done"), "").unwrap();
    for (mut process, log) in [(holder, "holder.log"), (standby, "standby.log")] {
        assert!(process.wait_exit().success(), "{}", read(&setup, log));
    }
}

/// Rotates the token, and waits until the old one has ended.
fn rotate_token(setup: &Setup) {
    let dir = setup.cluster.temp_dir();
    fs::copy(dir.join("app.token"), dir.join("old.token")).unwrap();
    setup.cli(VALID, &["token", "rotate", "app", "--overlap=5s", "--output=app.token"]).expect_code(0);
    wait_until("the old token ends", WAIT_TIMEOUT, || {
        let output = setup.cli(VALID, &["list", "--count", "--token-file=old.token"]);
        if output.status.success() { Err(output.stderr) } else { Ok(()) }
    });
}

#[test]
fn holder_standby_and_watches_survive_the_rotation_of_their_token() {
    assert_commands_survive(start_with_token(), |setup| rotate_token(setup));
}

#[test]
fn holder_standby_and_watches_survive_a_new_ca_and_client_certificate() {
    assert_commands_survive(start_with_token(), |setup| {
        setup.cluster.nodes[0].kill9();
        for (ca, file, host) in [("nodes.ca", "node.pem", "127.0.0.1"), ("clients.ca", "valid.pem", "app")] {
            let authority = TestAuthority::new();
            let issued = authority.issue(host, 4096);
            fs::write(setup.cluster.temp_dir().join(ca), authority.ca_pem()).unwrap();
            fs::write(setup.cluster.temp_dir().join(file), [issued.cert, issued.key].concat()).unwrap();
        }
        setup.start_node(0);
        setup.wait_for_output(0, &["health"], "");
    });
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn benchmark_survives_the_rotation_of_its_token() {
    let setup = start_with_token();
    let mut load = command(&setup, "bench load --seconds=10 --keys=20 --clients=2 --rate=20 --json");
    load.args(["--endpoint", &setup.cluster.nodes[0].url()]);
    let mut load = spawn(&setup, "load.log", &mut load);
    setup.wait_for_output(0, &["list", "--count"], "20");
    rotate_token(&setup);
    assert!(load.wait_exit().success());
    let report = read(&setup, "load.log");
    assert!(!report.contains("\"401\""), "{report}");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn export_to_a_file_survives_the_rotation_of_its_token() {
    let setup = start_with_token();
    let dir = setup.cluster.temp_dir();
    // The export must not fit into the socket buffers.
    for number in 0..32 {
        fs::write(dir.join("value"), Vec::from_iter((0..1 << 20).map(|_| rand::random::<u8>()))).unwrap();
        setup.cli(VALID, &["put", &format!("k{number}"), "--file=value"]).expect_code(0);
    }
    let proxy = unused_address();
    let link = start_proxy(proxy, setup.cluster.nodes[0].http, /* limits_responses */ true);
    link.bytes_per_second.store(100_000, Ordering::SeqCst);
    fs::create_dir(dir.join("out")).unwrap();
    let mut export = command(&setup, "export out/backup");
    let mut export =
        spawn(&setup, "export.log", export.env("MANGROVE_ENDPOINTS", format!("https://{proxy}")));
    wait_until("the export has started", WAIT_TIMEOUT, || {
        fs::read_dir(dir.join("out")).unwrap().next().ok_or_else(|| read(&setup, "export.log"))
    })
    .unwrap();
    rotate_token(&setup);
    link.bytes_per_second.store(0, Ordering::SeqCst);
    assert!(export.wait_exit().success(), "{}", read(&setup, "export.log"));
    assert!(read(&setup, "export.log").contains("exported 32 keys"));
    assert_eq!(fs::read_dir(dir.join("out")).unwrap().count(), 1);
}

/// `verify` builds several clients, and a pipe can be read only once.
#[test]
fn token_from_a_pipe_serves_every_client_of_a_command() {
    let setup = Setup::start(1);
    let script = r#"cat secret | "$0" verify --token-file=/dev/stdin --ca=nodes.ca --client-cert=valid.pem --endpoint "$1""#;
    let mut shell = Command::new("sh");
    shell.args(["-c", script, env!("CARGO_BIN_EXE_mangrove"), &setup.cluster.nodes[0].url()]);
    setup.run(&mut shell).expect_code(0);
}

//! Runs unmodified Redis clients and frameworks against real nodes. Each script in `programs/` checks the results itself.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::decided::start_members_and_follower;
use super::retries::start_with_faulty_disk;
use super::{start_cluster, start_member_and_follower, start_valkey};
use crate::support::{RedisClient, WAIT_TIMEOUT, run};

fn script_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/redis/programs").join(name)
}

fn run_on_port(interpreter: &str, script: &str, port: u16) {
    let output =
        run(Command::new(interpreter).arg(script_path(script)).arg(port.to_string()), 3 * WAIT_TIMEOUT);
    assert_eq!(output.stdout_text(), "passed\n", "{}", output.stderr);
}

/// Runs a script that takes one port, and uses database 0.
fn run_on_member_and_follower(interpreter: &str, script: &str) {
    let (cluster, addresses) = start_member_and_follower(&["--redis-db0-prefix", "redis/0/"]);
    cluster.api(0).put("other", "kept");
    for address in addresses {
        RedisClient::connect(address).expect(&[("FLUSHDB", "OK")]);
        cluster.wait_equal_roots();
        run_on_port(interpreter, script, address.port());
    }
    cluster.assert_everywhere("other", Some("kept"));
}

/// Runs a script against two members, before, during and after a partition. It takes the phase and the two ports, and keeps
/// its state in the working directory.
fn run_phases(interpreter: &str, script: &str, extra_arguments: &[&str]) {
    let (cluster, addresses) = start_cluster(2, &[]);
    let script = script_path(script);
    let run_phase = |phase: &str| {
        let mut command = Command::new(interpreter);
        command.arg(&script).arg(phase).args(addresses.iter().map(|address| address.port().to_string()));
        command.args(extra_arguments).current_dir(cluster.temp_dir()).env("PYTHONDONTWRITEBYTECODE", "1");
        let output = run(&mut command, WAIT_TIMEOUT);
        assert!(
            output.status.success() && output.stdout_text() == format!("{phase} passed\n"),
            "{}{}",
            output.stdout_text(),
            output.stderr
        );
    };
    run_phase("before");
    cluster.wait_equal_roots();
    cluster.api(0).isolate("10m");
    run_phase("during");
    cluster.heal(0);
    run_phase("after");
}

#[test]
#[ignore = "needs redis-cli: .ci/run redis"]
fn redis_cli() {
    run_phases("bash", "cli.sh", &[]);
}

#[test]
#[ignore = "needs redis-py: .ci/run redis"]
fn redis_py_with_resp2() {
    run_phases("python3", "redis_py.py", &["2"]);
}

#[test]
#[ignore = "needs redis-py: .ci/run redis"]
fn redis_py_with_resp3() {
    run_phases("python3", "redis_py.py", &["3"]);
}

#[test]
#[ignore = "needs Django: .ci/run redis"]
fn django_cache_sessions_and_rate_limits() {
    run_phases("python3", "django_site.py", &[]);
}

#[test]
#[ignore = "needs Flask-Session: .ci/run redis"]
fn flask_sessions_and_cache() {
    run_phases("python3", "flask_site.py", &[]);
}

#[test]
#[ignore = "needs php-redis: .ci/run redis"]
fn php_sessions() {
    run_phases("php", "sessions.php", &[]);
}

#[test]
#[ignore = "needs Laravel: .ci/run redis"]
fn laravel_rate_limiter_cache_and_locks() {
    run_on_member_and_follower("php", "laravel.php");
}

#[test]
#[ignore = "needs django-redis: .ci/run redis"]
fn django_redis_counters_and_rate_limits() {
    run_on_member_and_follower("python3", "django_redis_limiter.py");
}

#[test]
#[ignore = "needs valkey-server and the lock libraries: .ci/run redis"]
fn python_locks_behave_as_with_valkey() {
    let (mut cluster, addresses) = start_cluster(3, &[]);
    let (_valkey, valkey_address) = start_valkey(&mut cluster);
    for address in [valkey_address, addresses[0]] {
        run_on_port("python3", "locks.py", address.port());
    }
    run_on_member_and_follower("python3", "locks.py");
}

#[test]
#[ignore = "needs Flask-Limiter: .ci/run redis"]
fn flask_limiter() {
    run_on_member_and_follower("python3", "flask_limits.py");
}

#[test]
#[ignore = "needs django-redis: .ci/run redis"]
fn django_counters_fail_without_a_fallback() {
    const PROGRAM: &str = "django_failed_counter.py";
    let (mut cluster, addresses) = start_members_and_follower();
    cluster.api(2).isolate("10m");
    for address in [addresses[2], addresses[3]] {
        run_on_port("python3", PROGRAM, address.port());
    }
    cluster.nodes[2].stop();
    run_on_port("python3", PROGRAM, addresses[3].port());

    let (_cluster, address, hang_file) = start_with_faulty_disk();
    RedisClient::connect(address).expect(&[("SET :1:invoice 1", "OK")]);
    fs::write(&hang_file, "").unwrap();
    run_on_port("python3", PROGRAM, address.port());
    fs::remove_file(&hang_file).unwrap();
}

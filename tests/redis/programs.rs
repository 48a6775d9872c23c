//! Runs unmodified Redis clients and frameworks against two members, before, during and after a partition.
//!
//! Each script in `programs/` takes a phase and the two ports, and checks the results itself. It keeps its state in the
//! working directory.

use std::path::Path;
use std::process::Command;

use super::start_cluster;
use crate::support::{WAIT_TIMEOUT, run};

fn run_phases(interpreter: &str, script: &str, extra_arguments: &[&str]) {
    let (cluster, addresses) = start_cluster(2, &[]);
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/redis/programs").join(script);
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

//! Runs the script that `mangrove.service` runs before each start, without systemd. `production/` tests the units themselves.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::support::{Cluster, CommandOutput, WAIT_TIMEOUT, assert_fails, copy_dir, mangrove, run};

/// A machine whose `/etc/mangrove/node` is `node`, whose data is in `state`, and which has the files of `init` in `cluster`.
struct Machine(TempDir);

impl Machine {
    fn new() -> Self {
        let machine = Self(tempfile::tempdir().unwrap());
        for name in ["node", "state"] {
            fs::create_dir(machine.path(name)).unwrap();
        }
        run(mangrove().args(["init", "--hosts=a,b,c"]).current_dir(&machine.0), WAIT_TIMEOUT).expect_code(0);
        machine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn prepare_start(&self, variables: &[(&str, &str)]) -> CommandOutput {
        let _ = fs::remove_dir_all(self.path("run"));
        let script = include_str!("../../deploy/systemd/copy-settings")
            .replace("/etc/mangrove/node", self.path("node").to_str().unwrap())
            .replace("/run/mangrove", self.path("run").to_str().unwrap());
        let mut shell = Command::new("bash");
        shell.args(["-c", &script]).env_clear().env("PATH", "/usr/bin:/bin").envs(variables.iter().copied());
        run(shell.env("STATE_DIRECTORY", self.path("state")), WAIT_TIMEOUT)
    }

    fn install_member(&self) {
        for entry in self.path("cluster/a").read_dir().unwrap().map(Result::unwrap) {
            fs::copy(entry.path(), self.path("node").join(entry.file_name())).unwrap();
        }
    }
}

/// Runs a node without settings, which founds a cluster.
fn found_cluster(data_dir: &Path) {
    let mut cluster = Cluster::new(1, &[]);
    cluster.nodes[0].data_dir = data_dir.to_owned();
    cluster.nodes[0].start_and_wait();
    cluster.nodes[0].stop();
}

#[test]
fn start_stays_refused_from_a_misplaced_folder_until_the_right_files() {
    for folder in ["cluster/a", "cluster"] {
        let machine = Machine::new();
        copy_dir(&machine.path(folder), &machine.path("node/copy"));
        assert_fails(machine.prepare_start(&[]), 2, "is misplaced");
        fs::remove_dir_all(machine.path("node/copy")).unwrap();
        assert_fails(machine.prepare_start(&[]), 2, "still missing");
        fs::write(machine.path("node/mangrove.toml"), "").unwrap();
        assert_fails(machine.prepare_start(&[]), 2, "is empty");
        machine.install_member();
        machine.prepare_start(&[]).expect_code(0);
        assert!(fs::read_to_string(machine.path("run/.env")).unwrap().contains("MANGROVE_CONFIG="));
        assert_eq!(machine.path("state").read_dir().unwrap().count(), 0);
    }
}

#[test]
fn cluster_of_a_premature_start_becomes_a_member_only_on_request() {
    for removed in ["state/member", "state/founded-without-settings"] {
        let machine = Machine::new();
        machine.prepare_start(&[]).expect_code(0);
        found_cluster(&machine.path("state"));
        machine.prepare_start(&[]).expect_code(0);
        machine.install_member();
        assert_fails(machine.prepare_start(&[]), 2, "has founded a cluster of its own");
        fs::rename(machine.path(removed), machine.path("aside")).unwrap();
        machine.prepare_start(&[]).expect_code(0);
        assert!(!machine.path("state/founded-without-settings").exists());
    }
}

#[test]
fn cluster_of_a_premature_start_is_remembered_through_incomplete_settings() {
    let machine = Machine::new();
    machine.prepare_start(&[]).expect_code(0);
    found_cluster(&machine.path("state"));
    assert_fails(machine.prepare_start(&[("MANGROVE_JOIN", "a,b,c")]), 2, "has founded a cluster of its own");
    for incomplete in ["", "name = \"a\"\n"] {
        fs::write(machine.path("node/mangrove.toml"), incomplete).unwrap();
        machine.prepare_start(&[]).expect_code(0);
    }
    machine.install_member();
    assert_fails(machine.prepare_start(&[]), 2, "has founded a cluster of its own");
}

#[test]
fn member_with_settings_in_variables_can_move_them_to_files() {
    let machine = Machine::new();
    machine.prepare_start(&[("MANGROVE_JOIN", "a,b,c")]).expect_code(0);
    found_cluster(&machine.path("state"));
    machine.install_member();
    machine.prepare_start(&[]).expect_code(0);
}

#[test]
fn export_runs_at_a_time_that_summer_time_does_not_skip() {
    let timer = include_str!("../../deploy/systemd/mangrove-export.timer");
    let time = timer.lines().find_map(|line| line.strip_prefix("OnCalendar=")).unwrap().parse().unwrap();
    for (zone, first_summer_day) in [
        ("CET-1CEST,M3.5.0,M10.5.0/3", 28),
        ("EET-2EEST,M3.5.0/3,M10.5.0/4", 28),
        ("EST5EDT,M3.2.0,M11.1.0", 14),
    ] {
        let start = jiff::civil::date(2027, 3, first_summer_day).to_datetime(time);
        assert!(
            !jiff::tz::TimeZone::posix(zone).unwrap().to_ambiguous_timestamp(start).is_ambiguous(),
            "{zone}"
        );
    }
}

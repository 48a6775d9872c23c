//! Tests that other users cannot read the files that hold values, even with the usual umask.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use walkdir::WalkDir;

use crate::support::{Cluster, WAIT_TIMEOUT, mangrove, run, run_cli};

fn with_usual_umask(command: &Command) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", "umask 022; exec \"$0\" \"$@\""]).arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => shell.env(name, value),
            None => shell.env_remove(name),
        };
    }
    shell
}

/// Returns the entries directly in `dir` that a group or other users may use.
fn open_entries(dir: &Path) -> Vec<PathBuf> {
    let entries = WalkDir::new(dir).min_depth(1).max_depth(1).into_iter().flatten();
    let is_open = |path: &PathBuf| path.metadata().is_ok_and(|file| file.permissions().mode() & 0o077 != 0);
    entries.map(walkdir::DirEntry::into_path).filter(is_open).collect()
}

#[test]
fn everything_is_private_in_a_data_directory_that_the_operator_created() {
    let mut cluster = Cluster::new(1, &["--followers-max=1"]);
    cluster.add_follower("f1", &[0], &[]);
    let open_up = |dir: &Path| fs::set_permissions(dir, Permissions::from_mode(0o755)).unwrap();
    for node in &mut cluster.nodes {
        fs::create_dir_all(&node.data_dir).unwrap();
        open_up(&node.data_dir);
        node.start_with(with_usual_umask(&node.command()));
        node.wait_ready();
    }
    cluster.api(0).put("db/password", "secret");
    run_cli(cluster.api(0), &["delete", "--prefix", "db/", "--yes"]).expect_code(0);
    for node in cluster.nodes.iter_mut().rev() {
        node.stop();
        assert_eq!(open_entries(&node.data_dir), Vec::<PathBuf>::new());
    }

    let member = &mut cluster.nodes[0];
    let mut convert = mangrove();
    convert.arg("convert").arg(&member.data_dir).arg("fjall");
    run(&mut with_usual_umask(&convert), WAIT_TIMEOUT).expect_code(0);
    open_up(&member.data_dir.join("history"));
    member.start_and_wait();
    assert_eq!(open_entries(&member.data_dir), Vec::<PathBuf>::new());
}

#[test]
fn commands_write_values_to_private_files() {
    let cluster = Cluster::start(1, &[]);
    let (api, dir) = (cluster.api(0), tempfile::tempdir().unwrap());
    api.put("db/main/password", "secret");
    api.put("db/user", "ada");
    for (arguments, name) in
        [(["export", "--prefix=db/", "--dir"], "files"), (["get", "db/user", "-o"], "user")]
    {
        let mut command = mangrove();
        command.args(arguments).arg(dir.path().join(name)).args(["--endpoint", &cluster.nodes[0].url()]);
        run(&mut with_usual_umask(&command), WAIT_TIMEOUT).expect_code(0);
    }
    assert_eq!(fs::read(dir.path().join("files/main/password")).unwrap(), b"secret");
    for name in ["", "files", "files/main"] {
        assert_eq!(open_entries(&dir.path().join(name)), Vec::<PathBuf>::new());
    }
}

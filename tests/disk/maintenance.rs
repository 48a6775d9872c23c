//! Tests that commands that modify a data directory either preserve its owner, mode, links and mount points,
//! or fail before they change anything.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use walkdir::WalkDir;

use crate::disk::volumes::{BindMount, file_hashes, stopped_node};
use crate::support::{Cluster, CommandOutput, WAIT_TIMEOUT, mangrove, random_bytes, run};

/// The uid and gid of a service account.
const SERVICE_UID: u32 = 7710;
const SERVICE_GID: u32 = 7711;

fn convert(dir: &Path, arguments: &[&str]) -> CommandOutput {
    run(mangrove().arg("convert").arg(dir).args(arguments), WAIT_TIMEOUT)
}

fn walk_paths(dir: &Path) -> impl Iterator<Item = PathBuf> {
    WalkDir::new(dir).into_iter().map(|entry| entry.unwrap().into_path())
}

/// Returns false if this user may not change owners.
fn chown_recursive(dir: &Path, uid: u32, gid: u32) -> bool {
    walk_paths(dir).all(|path| lchown(path, Some(uid), Some(gid)).is_ok())
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o7777
}

#[test]
fn root_converts_as_data_owner_but_cannot_serve() {
    let mut cluster = stopped_node("sled", 2);
    // The service account cannot access the parent directory, as with systemd's `/var/lib/private`.
    fs::set_permissions(cluster.temp_dir(), Permissions::from_mode(0o700)).unwrap();
    let node = &mut cluster.nodes[0];
    let dir = node.data_dir.clone();
    if !chown_recursive(&dir, SERVICE_UID, SERVICE_GID) {
        println!("SKIPPED: only root can give files to another user");
        return;
    }
    let before = file_hashes(&dir);
    let rejection = run(&mut node.command(), WAIT_TIMEOUT).expect_code(2).stderr;
    assert!(rejection.contains("belongs to the user with id 7710"), "{rejection}");
    assert_eq!(file_hashes(&dir), before);

    for arguments in [&["fjall"][..], &["fjall", "--compact"], &["sled"]] {
        let stdout = convert(&dir, arguments).expect_code(0).stdout_text();
        assert!(
            stdout.starts_with(dir.to_str().unwrap()) && stdout.contains("all data was copied and verified"),
            "{stdout}"
        );
        for path in walk_paths(&dir) {
            let metadata = fs::metadata(&path).unwrap();
            assert_eq!((metadata.uid(), metadata.gid()), (SERVICE_UID, SERVICE_GID), "{}", path.display());
        }
    }
    assert!(chown_recursive(&dir, 0, 0));
    node.start_and_wait();
    assert_eq!(node.api().list_keys(""), ["k0", "k1"]);
}

#[test]
#[cfg(target_os = "linux")]
fn node_names_its_user_if_that_may_not_write_the_directory() {
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    let temp_dir = tempfile::tempdir().unwrap();
    if !chown_recursive(temp_dir.path(), 0, 0) {
        println!("SKIPPED: only root can run a node as another user");
        return;
    }
    fs::set_permissions(temp_dir.path(), Permissions::from_mode(0o755)).unwrap();
    // The service account may be unable to reach the build directory, so it runs the file that its stdin refers to.
    let mut serve = Command::new("/proc/self/fd/0");
    serve.stdin(fs::File::open(mangrove().get_program()).unwrap());
    let node = Cluster::new(1, &[]);
    let (http, gossip) = (node.nodes[0].http.to_string(), node.nodes[0].gossip.to_string());
    serve.args(["serve", "--http", &http, "--gossip", &gossip, "--data-dir"]).arg(temp_dir.path());
    let output = serve.env_clear().uid(SERVICE_UID).gid(SERVICE_GID).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(2) && stderr.contains("chown -R 7710"), "{stderr}");
}

#[test]
fn convert_and_recovery_preserve_directory_mode() {
    let mut cluster = stopped_node("sled", 1);
    let node = &mut cluster.nodes[0];
    let engine = node.data_dir.join("engine");
    fs::set_permissions(&engine, Permissions::from_mode(0o750)).unwrap();
    convert(&node.data_dir, &["fjall"]).expect_code(0);
    assert_eq!(mode(&engine), 0o750);
    corrupt_journal(&engine);
    node.start();
    node.wait_log("data-lost", 1);
    assert!(node.data_dir.join("engine.damaged.1").exists());
    assert_eq!(mode(&engine), 0o750);
}

/// Corrupts the last batch of the journal, which records the last flush. Earlier batches remain readable.
fn corrupt_journal(engine: &Path) {
    let mut bytes = fs::read(engine.join("0.jnl")).unwrap();
    bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1);
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(engine.join("0.jnl"), bytes).unwrap();
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn store_with_symlink_or_mount_point_is_not_converted_or_moved() {
    for (name, use_mount) in
        [("engine", false), ("engine/keyspaces", false), ("engine", true), ("engine/keyspaces", true)]
    {
        let cluster = stopped_node("fjall", 1);
        let node = &cluster.nodes[0];
        let (path, other_disk) = (node.data_dir.join(name), cluster.temp_dir().join("other-disk"));
        corrupt_journal(&node.data_dir.join("engine"));
        fs::rename(&path, &other_disk).unwrap();
        let (_mount, expected) = if use_mount {
            fs::create_dir(&path).unwrap();
            let Some(mount) = BindMount::bind(&other_disk, &path) else {
                println!("SKIPPED: mounting is not allowed here");
                return;
            };
            (Some(mount), format!("{name} is a mount point"))
        } else {
            symlink(&other_disk, &path).unwrap();
            (None, format!("{name} is a symbolic link"))
        };
        let state = || (file_hashes(&other_disk), walk_paths(&node.data_dir).count(), path.is_symlink());
        let before = state();
        for rejection in [convert(&node.data_dir, &["sled"]), run(&mut node.command(), WAIT_TIMEOUT)] {
            let rejection = rejection.expect_code(2).stderr;
            assert!(rejection.contains(&expected) && !rejection.contains("/proc/"), "{rejection}");
            assert_eq!(state(), before);
        }
    }
}

#[test]
fn compaction_reclaims_space_of_deleted_values() {
    const VALUES: u64 = 24;
    for engine in ["sled", "fjall"] {
        let mut cluster = Cluster::start(1, &["--engine", engine]);
        let node = &mut cluster.nodes[0];
        (0..VALUES)
            .for_each(|number| drop(node.api().put(&format!("k{number}"), random_bytes(number, 500_000))));
        (1..VALUES).for_each(|number| drop(node.api().delete(&format!("k{number}"))));
        node.stop();
        let dir = node.data_dir.clone();
        assert!(convert(&dir, &[engine]).expect_code(0).stdout_text().contains("already"));
        assert!(convert(&dir, &[engine, "--compact"]).expect_code(0).stdout_text().contains("was compacted"));
        let used_bytes: u64 =
            walk_paths(&dir.join("engine")).map(|path| fs::metadata(path).unwrap().blocks() * 512).sum();
        assert!(used_bytes < 5_000_000, "{engine} still uses {used_bytes} bytes");
        node.start_and_wait();
        assert_eq!(node.api().list_keys(""), ["k0"]);
        assert!(
            node.api().get_value("k0") == Some(random_bytes(0, 500_000)) && !node.log().contains("ERROR")
        );
    }
}

//! Tests of data directories on volumes that are missing, mounted late or full, or that contain another
//! node's files.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use walkdir::WalkDir;

use crate::support::{Cluster, FAST_REPAIR, Node, SmallDisk, WAIT_TIMEOUT, run};

const ENGINES: [&str; 2] = ["sled", "fjall"];

/// Returns the hash of every file below a directory.
pub fn file_hashes(dir: &Path) -> BTreeMap<PathBuf, blake3::Hash> {
    let files = WalkDir::new(dir).into_iter().map(Result::unwrap).filter(|entry| entry.file_type().is_file());
    let entry =
        |path: &Path| (path.strip_prefix(dir).unwrap().into(), blake3::hash(&fs::read(path).unwrap()));
    files.map(|file| entry(file.path())).collect()
}

/// A bind mount that is unmounted on drop.
pub struct BindMount(PathBuf);

impl BindMount {
    /// Returns `None` if this user may not mount.
    pub fn bind(source: &Path, mount_point: &Path) -> Option<BindMount> {
        let status =
            Command::new("mount").arg("--bind").args([source, mount_point]).stderr(Stdio::null()).status();
        status.is_ok_and(|status| status.success()).then(|| BindMount(mount_point.into()))
    }
}

impl Drop for BindMount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// Returns a stopped single node that holds the keys `k0`, `k1`, and so on.
pub fn stopped_node(engine: &str, keys: usize) -> Cluster {
    let mut cluster = Cluster::start(1, &["--engine", engine]);
    (0..keys).for_each(|number| drop(cluster.api(0).put(&format!("k{number}"), "v")));
    cluster.nodes[0].stop();
    cluster.nodes[0].flags.clear();
    cluster
}

fn marker_path(node: &Node) -> PathBuf {
    node.data_dir.with_file_name(format!(".{}.mangrove", node.name))
}

#[test]
#[cfg(target_os = "linux")]
fn node_stops_without_writing_to_late_mounted_volume() {
    for engine in ENGINES {
        let mut cluster = stopped_node(engine, 3);
        let (volume, covered) = (cluster.temp_dir().join("volume"), cluster.temp_dir().join("covered"));
        let node = &mut cluster.nodes[0];
        fs::rename(&node.data_dir, &volume).unwrap();
        fs::remove_file(marker_path(node)).unwrap();
        let before = file_hashes(&volume);
        node.flags.extend(["--engine".to_owned(), engine.to_owned()]);
        node.start_and_wait();

        let mount = BindMount::bind(&volume, &node.data_dir);
        if mount.is_none() {
            println!("mounting is not allowed here, so the directories are exchanged instead");
            node.pause();
            fs::rename(&node.data_dir, covered).unwrap();
            fs::rename(&volume, &node.data_dir).unwrap();
            node.resume();
        }
        // The node may have stopped already.
        let _ = node.api().try_put("late", "v");
        assert_eq!(node.wait_exit().code(), Some(1));
        let log = node.log();
        assert!(log.lines().last().unwrap().contains("now leads to another directory"), "{log}");
        assert_eq!(file_hashes(&node.data_dir), before);
        node.start_and_wait();
        assert_eq!(node.api().list_keys(""), ["k0", "k1", "k2"]);
        node.stop();
    }
}

#[test]
fn idle_node_stops_when_engine_directory_is_moved() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    let node = &mut cluster.nodes[0];
    fs::rename(node.data_dir.join("engine"), node.data_dir.join("elsewhere")).unwrap();
    assert_eq!(node.wait_exit().code(), Some(1));
    assert!(node.log().contains("the path of the engine directory"), "{}", node.log());
}

#[test]
fn idle_follower_stops_when_data_directory_is_moved() {
    let mut cluster = Cluster::start(1, &["--followers-max=1"]);
    let index = cluster.add_follower("f1", &[0], &[]);
    let follower = &mut cluster.nodes[index];
    follower.start_and_wait();
    fs::rename(&follower.data_dir, follower.data_dir.with_extension("moved")).unwrap();
    assert_eq!(follower.wait_exit().code(), Some(1));
    assert!(follower.log().contains("the path of the data directory"), "{}", follower.log());
}

#[test]
fn store_is_untouched_when_member_file_is_foreign_or_missing() {
    let other = stopped_node("sled", 0);
    let foreign = fs::read(other.nodes[0].data_dir.join("member")).unwrap();
    for engine in ENGINES {
        let mut cluster = stopped_node(engine, 2);
        let node = &mut cluster.nodes[0];
        let member = node.data_dir.join("member");
        let original = fs::read(&member).unwrap();

        fs::write(&member, &foreign).unwrap();
        let rejection = run(&mut node.command(), WAIT_TIMEOUT).expect_code(2).stderr;
        assert!(rejection.contains("2 of its 2 records do not match"), "{rejection}");
        assert!(fs::read(&member).unwrap() == foreign && !node.data_dir.join("damaged").exists());

        fs::remove_file(&member).unwrap();
        let rejection = run(&mut node.command(), WAIT_TIMEOUT).expect_code(2).stderr;
        assert!(rejection.contains("the file `member` is missing") && !member.exists(), "{rejection}");

        fs::write(&member, original).unwrap();
        node.start_and_wait();
        assert_eq!(node.api().list_keys(""), ["k0", "k1"]);
        assert!(node.api().get("k0").is_success() && !node.log().contains("ERROR"), "{}", node.log());
    }
}

#[test]
fn first_start_warns_if_marker_cannot_be_written() {
    const WARNING: &str = "the marker beside the data directory cannot be written";
    let mut cluster = Cluster::new(1, FAST_REPAIR);
    let node = &mut cluster.nodes[0];
    // A directory at the marker's path makes the write fail even for root.
    fs::create_dir(marker_path(node)).unwrap();
    for _ in 0..2 {
        node.start_and_wait();
        node.stop();
        let log = node.log();
        assert_eq!(log.matches(WARNING).count(), 1, "{log}");
        assert!(log.contains(".n1.mangrove") && log.contains("require_data"), "{log}");
    }
}

#[test]
fn require_data_waits_for_data_and_creates_nothing() {
    let mut cluster = stopped_node("sled", 1);
    let volume = cluster.temp_dir().join("volume");
    let node = &mut cluster.nodes[0];
    fs::rename(&node.data_dir, &volume).unwrap();
    fs::remove_file(marker_path(node)).unwrap();
    fs::create_dir(&node.data_dir).unwrap();
    node.flags.push("--require-data".into());
    let rejection = run(node.command().args(["--start-wait", "0s"]), WAIT_TIMEOUT).expect_code(2).stderr;
    assert!(rejection.contains("holds no data") && rejection.contains("require_data"), "{rejection}");

    node.flags.extend(["--start-wait".into(), "1h".into()]);
    node.start();
    node.wait_log("holds no data", 1);
    // A directory can only be renamed over an empty one.
    fs::rename(&volume, &node.data_dir).unwrap();
    node.wait_ready();
    assert_eq!(node.api().list_keys(""), ["k0"]);
}

#[test]
fn start_on_full_disk_removes_interrupted_merge_output() {
    let Some(disk) = SmallDisk::with_size(100) else {
        println!("SKIPPED: mounting is not allowed here");
        return;
    };
    let mut cluster = Cluster::new(1, &["--engine", "fjall", "--start-wait", "0s"]);
    let node = &mut cluster.nodes[0];
    node.data_dir = disk.path().join("n1");
    node.start_and_wait();
    node.api().put("k", "v");
    node.kill9();
    let unlisted = node.data_dir.join("engine/keyspaces/1/tables/999");
    let mut table = fs::File::create(&unlisted).unwrap();
    let error = std::iter::repeat_with(|| table.write_all(&[7; 1 << 16])).find_map(Result::err).unwrap();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    drop(table);
    node.start_and_wait();
    assert!(node.api().get_text("k").is_some() && !unlisted.exists());
}

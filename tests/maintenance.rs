//! Commands that write into a data directory keep its owner, mode, links and mount points, or refuse before they change anything.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use walkdir::WalkDir;

use crate::support::{Cluster, Ran, SOON, mangrove, noise, run};
use crate::volumes::{Mounted, contents, stopped_node};

/// The user and the group of a service.
const SERVICE: (u32, u32) = (7710, 7711);

fn convert(dir: &Path, arguments: &[&str]) -> Ran {
    run(mangrove().arg("convert").arg(dir).args(arguments), SOON)
}

fn all_below(dir: &Path) -> impl Iterator<Item = PathBuf> {
    WalkDir::new(dir).into_iter().map(|entry| entry.unwrap().into_path())
}

/// Returns false if this user may not change owners.
fn give_to(dir: &Path, (uid, gid): (u32, u32)) -> bool {
    all_below(dir).all(|path| lchown(path, Some(uid), Some(gid)).is_ok())
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o7777
}

#[test]
fn root_converts_as_the_owner_of_the_data_and_may_not_serve_it() {
    let mut cluster = stopped_node("sled", 2);
    // Like systemd's /var/lib/private, the parent is closed to the service.
    fs::set_permissions(cluster.home(), Permissions::from_mode(0o700)).unwrap();
    let node = &mut cluster.nodes[0];
    let dir = node.data_dir.clone();
    if !give_to(&dir, SERVICE) {
        println!("SKIPPED: only root can give files to another user");
        return;
    }
    let before = contents(&dir);
    let refused = run(&mut node.command(), SOON).expect(2).stderr;
    assert!(refused.contains("belongs to the user with id 7710"), "{refused}");
    assert_eq!(contents(&dir), before);

    for arguments in [&["fjall"][..], &["fjall", "--compact"], &["sled"]] {
        let said = convert(&dir, arguments).expect(0).text();
        assert!(said.starts_with(dir.to_str().unwrap()) && said.contains("copied and compared"), "{said}");
        for path in all_below(&dir) {
            let found = fs::metadata(&path).unwrap();
            assert_eq!((found.uid(), found.gid()), SERVICE, "{}", path.display());
        }
    }
    assert!(give_to(&dir, (0, 0)));
    node.start_ready();
    assert_eq!(node.api().keys(""), ["k0", "k1"]);
}

#[test]
fn a_converted_or_repaired_store_keeps_the_mode_of_its_folder() {
    let mut cluster = stopped_node("sled", 1);
    let node = &mut cluster.nodes[0];
    let engine = node.data_dir.join("engine");
    fs::set_permissions(&engine, Permissions::from_mode(0o750)).unwrap();
    convert(&node.data_dir, &["fjall"]).expect(0);
    assert_eq!(mode(&engine), 0o750);
    damage_the_journal(&engine);
    node.start_ready();
    assert!(node.data_dir.join("engine.damaged.1").exists());
    assert_eq!(mode(&engine), 0o750);
}

/// Breaks the last batch, which records the last flush. The batches before it can still be read.
fn damage_the_journal(engine: &Path) {
    let mut bytes = fs::read(engine.join("0.jnl")).unwrap();
    bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1);
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(engine.join("0.jnl"), bytes).unwrap();
}

#[test]
fn a_store_with_a_link_or_a_mount_point_is_neither_converted_nor_moved_aside() {
    for (name, mounts) in
        [("engine", false), ("engine/keyspaces", false), ("engine", true), ("engine/keyspaces", true)]
    {
        let cluster = stopped_node("fjall", 1);
        let node = &cluster.nodes[0];
        let (path, other_disk) = (node.data_dir.join(name), cluster.home().join("other-disk"));
        damage_the_journal(&node.data_dir.join("engine"));
        fs::rename(&path, &other_disk).unwrap();
        let (_mounted, what) = if mounts {
            fs::create_dir(&path).unwrap();
            let Some(mounted) = Mounted::bind(&other_disk, &path) else {
                println!("SKIPPED: mounting is not allowed here");
                return;
            };
            (Some(mounted), format!("{name} is a mount point"))
        } else {
            symlink(&other_disk, &path).unwrap();
            (None, format!("{name} is a symbolic link"))
        };
        let state = || (contents(&other_disk), all_below(&node.data_dir).count(), path.is_symlink());
        let before = state();
        for refused in [convert(&node.data_dir, &["sled"]), run(&mut node.command(), SOON)] {
            let refused = refused.expect(2).stderr;
            assert!(refused.contains(&what) && !refused.contains("/proc/"), "{refused}");
            assert_eq!(state(), before);
        }
    }
}

#[test]
fn compacting_gives_the_space_of_deleted_values_back() {
    const VALUES: u64 = 24;
    for engine in ["sled", "fjall"] {
        let mut cluster = Cluster::start(1, &["--engine", engine]);
        let node = &mut cluster.nodes[0];
        (0..VALUES).for_each(|number| drop(node.api().put(&format!("k{number}"), noise(number, 500_000))));
        (1..VALUES).for_each(|number| drop(node.api().delete(&format!("k{number}"))));
        node.stop();
        let dir = node.data_dir.clone();
        assert!(convert(&dir, &[engine]).expect(0).text().contains("already"));
        assert!(convert(&dir, &[engine, "--compact"]).expect(0).text().contains("is compacted"));
        let used: u64 =
            all_below(&dir.join("engine")).map(|path| fs::metadata(path).unwrap().blocks() * 512).sum();
        assert!(used < 5_000_000, "{engine} still uses {used} bytes");
        node.start_ready();
        assert_eq!(node.api().keys(""), ["k0"]);
        assert!(node.api().value("k0") == Some(noise(0, 500_000)) && !node.log().contains("ERROR"));
    }
}

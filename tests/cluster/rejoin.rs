//! Tests `--rejoin`: a node that has left or was evicted returns as a new member, from the same directory.

use std::fs;

use crate::support::{Cluster, WAIT_TIMEOUT, quarantined_keys, run_cli, wait_until};

/// Starts three nodes, of which n3 has `--rejoin`, with the keys `kept` and `deleted`.
fn start_cluster(engine: &str) -> Cluster {
    let mut cluster =
        Cluster::new_for_faults(3, &["--repair-interval", "200ms", "--allow-drills", "--engine", engine]);
    cluster.nodes[2].flags.push("--rejoin".to_owned());
    cluster.start_all();
    cluster.api(2).put("kept", "v");
    cluster.api(2).put("deleted", "v");
    cluster.wait_equal_roots();
    cluster
}

fn delete_and_wait_for_collection(cluster: &Cluster) {
    cluster.api(0).delete("deleted");
    for node in &cluster.nodes[..2] {
        node.wait_view("no tombstones", |view| view.tombstones == 0 && view.keys == 1);
    }
}

#[track_caller]
fn assert_rejoins(cluster: &mut Cluster, old_id: &str) {
    cluster.nodes[2].wait_view("a new identity", |view| view.node.id != old_id && view.members.len() == 3);
    cluster.start_all();
    cluster.wait_equal_roots();
    cluster.assert_everywhere("kept", Some("v"));
    cluster.assert_everywhere("deleted", None);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn node_that_has_left_waits_to_be_stopped_and_rejoins_at_its_next_start() {
    for engine in ["sled", "fjall"] {
        let mut cluster = start_cluster(engine);
        let old_id = cluster.nodes[2].view().node.id;
        // A restart alone changes nothing.
        cluster.nodes[2].stop();
        cluster.nodes[2].start_and_wait();
        assert_eq!(cluster.nodes[2].view().node.id, old_id);

        run_cli(cluster.api(2), &["leave", "--yes"]).expect_code(0);
        cluster.nodes[2].wait_log("waits to be stopped", 1);
        delete_and_wait_for_collection(&cluster);
        assert!(cluster.api(2).fetch("/readyz").unwrap().text().contains("has left the cluster"));
        run_cli(cluster.api(2), &["leave", "--yes"]).expect_code(0);
        cluster.nodes[2].stop();

        cluster.nodes[2].start();
        assert_rejoins(&mut cluster, &old_id);
    }
}

#[test]
fn evicted_node_quarantines_its_own_writes_before_it_rejoins() {
    let mut cluster = start_cluster("sled");
    let old_id = cluster.nodes[2].view().node.id;
    cluster.api(2).isolate("5m");
    cluster.api(2).put("only-here", "precious");
    cluster.nodes[2].kill9();
    run_cli(cluster.api(0), &["evict", "n3", "--force", "--yes"]).expect_code(0);
    delete_and_wait_for_collection(&cluster);

    cluster.nodes[2].start();
    assert_rejoins(&mut cluster, &old_id);
    assert!(quarantined_keys(&cluster.nodes[2].data_dir).contains("only-here"));
    cluster.assert_everywhere("only-here", None);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn evicted_node_quarantines_a_write_whose_only_other_copy_may_be_lost() {
    let mut cluster = start_cluster("sled");
    cluster.nodes[0].stop();
    cluster.api(2).put("two-copies", "precious");
    let written_at = jiff::Timestamp::now();
    cluster.nodes[2].wait_view("n2 in sync after the write", |view| {
        view.member("n2").unwrap().last_identical > Some(written_at + std::time::Duration::from_secs(5))
    });
    cluster.nodes[2].stop();
    // n2 stays a member, but its copy is unavailable from now on.
    cluster.nodes[1].kill9();
    cluster.nodes[0].start_and_wait();
    run_cli(cluster.api(0), &["evict", "n3", "--force", "--yes"]).expect_code(0);

    cluster.nodes[2].start();
    cluster.nodes[2].wait_log("discards its store", 1);
    assert!(quarantined_keys(&cluster.nodes[2].data_dir).contains("two-copies"));
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn node_that_has_left_keeps_its_store_until_a_member_responds() {
    let mut cluster = start_cluster("sled");
    let old_id = cluster.nodes[2].view().node.id;
    run_cli(cluster.api(2), &["leave", "--yes"]).expect_code(0);
    delete_and_wait_for_collection(&cluster);
    cluster.nodes.iter_mut().for_each(|node| node.stop());

    cluster.nodes[2].start();
    wait_until("n3 waits for a member", WAIT_TIMEOUT, || {
        let text = cluster.api(2).fetch("/readyz")?.text();
        if text.contains("until another member confirms") { Ok(()) } else { Err(text) }
    });
    assert_eq!(cluster.nodes[2].view().keys, 2);
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    assert_rejoins(&mut cluster, &old_id);
}

#[test]
fn start_after_a_crash_finishes_deleting_the_old_store() {
    let mut cluster = start_cluster("sled");
    let old_id = cluster.nodes[2].view().node.id;
    run_cli(cluster.api(2), &["leave", "--yes"]).expect_code(0);
    delete_and_wait_for_collection(&cluster);
    cluster.nodes[2].kill9();
    let data_dir = &cluster.nodes[2].data_dir;
    fs::rename(data_dir.join("member"), data_dir.join("member.retired")).unwrap();
    let store_file = fs::read_dir(data_dir.join("engine")).unwrap().map(|entry| entry.unwrap().path());
    fs::remove_file(store_file.filter(|path| path.is_file()).min().unwrap()).unwrap();

    cluster.nodes[2].start();
    assert_rejoins(&mut cluster, &old_id);
    assert!(!cluster.nodes[2].data_dir.join("member.retired").exists());
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn evicted_node_rejoins_although_its_binary_was_replaced_or_deleted() {
    for is_replaced in [true, false] {
        let mut cluster = start_cluster("sled");
        let old_id = cluster.nodes[2].view().node.id;
        cluster.nodes[2].stop();
        // A link avoids a copy, which cannot be executed while a child of another test still has it open.
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let (original, installed) = (cluster.nodes[2].command(), dir.path().join("mangrove"));
        fs::hard_link(original.get_program(), &installed).unwrap();
        let mut command = std::process::Command::new(&installed);
        command.args(original.get_args());
        cluster.nodes[2].start_with(command);
        cluster.nodes[2].wait_ready();
        fs::remove_file(&installed).unwrap();
        if is_replaced {
            fs::hard_link(original.get_program(), &installed).unwrap();
        } else if !cfg!(target_os = "linux") {
            continue;
        }

        cluster.api(0).delete("deleted");
        run_cli(cluster.api(0), &["evict", "n3", "--force", "--yes"]).expect_code(0);
        assert_rejoins(&mut cluster, &old_id);
    }
}

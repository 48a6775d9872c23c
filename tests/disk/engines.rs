//! Tests the storage engines on real nodes: mixed clusters, engine mismatches and migration between engines.

use jiff::Timestamp;

use crate::support::{Cluster, FAST_REPAIR, WAIT_TIMEOUT, Workload, mangrove, run};

#[test]
fn nodes_may_use_different_engines_and_keep_them_across_restarts() {
    let mut cluster = Cluster::new(2, FAST_REPAIR);
    cluster.nodes[1].flags.extend(["--engine".to_owned(), "fjall".to_owned()]);
    cluster.nodes[0].start_and_wait();
    cluster.start_all();
    cluster.api(0).put("from-sled", vec![7; 100_000]);
    cluster.api(1).put("from-fjall", "v");
    cluster.wait_equal_roots();
    // Without `--engine`, the node detects the engine of its data directory, even after a kill. A different
    // engine is rejected.
    cluster.nodes[1].kill9();
    cluster.nodes[1].flags.truncate(FAST_REPAIR.len());
    cluster.nodes[1].start_and_wait();
    cluster.api(1).put("later", "w");
    cluster.wait_equal_roots();
    assert_eq!(cluster.api(1).get_value("from-sled").map(|value| value.len()), Some(100_000));
    cluster.nodes[1].stop();
    let rejection =
        run(cluster.nodes[1].command().args(["--engine", "sled"]), WAIT_TIMEOUT).expect_code(2).stderr;
    let last_line = rejection.lines().last().unwrap();
    assert!(
        last_line.contains("created by the engine fjall") && last_line.contains("`engine` is sled"),
        "{last_line}"
    );
}

#[test]
fn unknown_engine_error_lists_supported_engines() {
    let rejection = run(mangrove().args(["serve", "--engine", "rocks"]), WAIT_TIMEOUT).expect_code(2).stderr;
    assert!(rejection.contains("sled") && rejection.contains("fjall"), "{rejection}");
}

#[test]
fn convert_preserves_all_data() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    for number in 0..50 {
        cluster.api(0).put(&format!("k{number}"), vec![number; 1_000 * usize::from(number)]);
    }
    let dir = cluster.nodes[0].data_dir.clone();
    let convert = |engine: &str| run(mangrove().arg("convert").arg(&dir).arg(engine), WAIT_TIMEOUT);
    assert!(convert("fjall").expect_code(2).stderr.contains("in use by another process"));
    cluster.nodes[0].stop();
    assert!(convert("sled").expect_code(0).stdout_text().contains("already"));
    assert!(convert("fjall").expect_code(0).stdout_text().contains("now uses fjall"));
    cluster.nodes[0].start_and_wait();
    for number in 0..50_u8 {
        let value = cluster.api(0).get_value(&format!("k{number}")).unwrap();
        assert!(value == vec![number; 1_000 * usize::from(number)], "k{number}");
    }
    let not_data_dir_error =
        run(mangrove().arg("convert").arg(cluster.temp_dir()).arg("fjall"), WAIT_TIMEOUT)
            .expect_code(2)
            .stderr;
    assert!(not_data_dir_error.contains("not a data directory"), "{not_data_dir_error}");
}

/// Follows the procedure in docs/operate/disks.md while clients write to the other nodes. Finally, all nodes are
/// killed together.
#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn rolling_engine_change_loses_no_acknowledged_writes() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    let mut ledgers = Vec::new();
    for index in 0..3 {
        let (others, prefix) = (cluster.apis_except(index), format!("w{index}"));
        Workload::prepare(others[0], &prefix);
        cluster.wait_equal_roots();
        let workload = Workload::start(&others, 2, &prefix);
        workload.wait_more_writes(&others, 30);
        let backup = cluster.temp_dir().join(format!("sled-{index}"));
        let node = &mut cluster.nodes[index];
        node.stop();
        std::fs::rename(node.data_dir.join("engine"), backup).unwrap();
        node.flags.extend(["--engine".to_owned(), "fjall".to_owned()]);
        node.start_and_wait();
        workload.wait_more_writes(&others, 30);
        if index == 2 {
            cluster.nodes.iter_mut().for_each(|node| node.kill9());
            cluster.start_all();
        }
        ledgers.push(workload.finish());
        cluster.wait_in_sync(Timestamp::now());
    }
    ledgers.iter().for_each(|ledger| ledger.assert_no_violations(&cluster.apis()));
}

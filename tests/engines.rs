//! Storage engines, at real nodes: a cluster of both, a directory of the other one, and a way over.

use jiff::Timestamp;

use crate::support::{Cluster, QUICK, SOON, Workload, mangrove, run};

#[test]
fn a_cluster_may_have_several_engines_and_each_directory_keeps_its_own() {
    let mut cluster = Cluster::planned(2, QUICK);
    cluster.nodes[1].flags.extend(["--engine".to_owned(), "fjall".to_owned()]);
    cluster.nodes[0].start_ready();
    cluster.start_all();
    cluster.api(0).put("from-sled", vec![7; 100_000]);
    cluster.api(1).put("from-fjall", "v");
    cluster.wait_equal_roots();
    // Without the setting its own engine opens it, also after a kill; and the other one is refused.
    cluster.nodes[1].kill9();
    cluster.nodes[1].flags.truncate(QUICK.len());
    cluster.nodes[1].start_ready();
    cluster.api(1).put("later", "w");
    cluster.wait_equal_roots();
    assert_eq!(cluster.api(1).value("from-sled").map(|value| value.len()), Some(100_000));
    cluster.nodes[1].stop();
    let refused = run(cluster.nodes[1].command().args(["--engine", "sled"]), SOON).expect(2).stderr;
    let last = refused.lines().last().unwrap();
    assert!(last.contains("made by the engine fjall") && last.contains("says sled"), "{last}");
}

#[test]
fn an_unknown_engine_is_answered_with_the_known_ones() {
    let refused = run(mangrove().args(["serve", "--engine", "rocks"]), SOON).expect(2).stderr;
    assert!(refused.contains("sled") && refused.contains("fjall"), "{refused}");
}

#[test]
fn a_node_is_converted_and_goes_on_with_all_it_had() {
    let mut cluster = Cluster::start(1, QUICK);
    for number in 0..50 {
        cluster.api(0).put(&format!("k{number}"), vec![number; 1_000 * usize::from(number)]);
    }
    let dir = cluster.nodes[0].data_dir.clone();
    let convert = |engine: &str| run(mangrove().arg("convert").arg(&dir).arg(engine), SOON);
    assert!(convert("fjall").expect(2).stderr.contains("in use by another process"));
    cluster.nodes[0].stop();
    assert!(convert("sled").expect(0).text().contains("already"));
    assert!(convert("fjall").expect(0).text().contains("is kept by fjall now"));
    cluster.nodes[0].start_ready();
    for number in 0..50_u8 {
        let value = cluster.api(0).value(&format!("k{number}")).unwrap();
        assert!(value == vec![number; 1_000 * usize::from(number)], "k{number}");
    }
    let none = run(mangrove().arg("convert").arg(cluster.home()).arg("fjall"), SOON).expect(2).stderr;
    assert!(none.contains("no data directory"), "{none}");
}

/// As docs/engines.md says it. Clients go on writing at the other nodes, and at the end all nodes are killed at once.
#[test]
fn one_node_after_the_other_changes_its_engine_and_nothing_acknowledged_is_lost() {
    let mut cluster = Cluster::start(3, QUICK);
    let mut ledgers = Vec::new();
    for changing in 0..3 {
        let (others, prefix) = (cluster.apis_but(changing), format!("w{changing}"));
        Workload::prepare(others[0], &prefix);
        cluster.wait_equal_roots();
        let workload = Workload::start(&others, 2, &prefix);
        workload.wait_more(&others, 30);
        let aside = cluster.home().join(format!("sled-{changing}"));
        let node = &mut cluster.nodes[changing];
        node.stop();
        std::fs::rename(node.data_dir.join("engine"), aside).unwrap();
        node.flags.extend(["--engine".to_owned(), "fjall".to_owned()]);
        node.start_ready();
        workload.wait_more(&others, 30);
        if changing == 2 {
            cluster.nodes.iter_mut().for_each(|node| node.kill9());
            cluster.start_all();
        }
        ledgers.push(workload.finish());
        cluster.wait_proven(Timestamp::now());
    }
    ledgers.iter().for_each(|ledger| ledger.assert_kept_by(&cluster.apis()));
}

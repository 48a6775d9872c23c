//! Tests of nodes that start with a wiped disk, or before their volume is mounted.

use std::fs;

use crate::support::{Cluster, FAST_REPAIR, WAIT_TIMEOUT, wait_until};

/// All three nodes are down, and the founder restarts first with an empty disk. It cannot know that a cluster
/// existed, so it founds a new one. The other two must stay in the original cluster.
#[test]
fn members_keep_their_cluster_when_wiped_founder_starts_another() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    cluster.api(0).put("k", "v");
    cluster.wait_equal_roots();
    let cluster_id = cluster.nodes[1].view().cluster;
    cluster.nodes.iter_mut().for_each(|node| node.stop());
    cluster.nodes[0].wipe();
    cluster.nodes[0].start_and_wait();
    cluster.api(0).put("k", "strange");
    assert_ne!(cluster.nodes[0].view().cluster, cluster_id);
    for index in [1, 2] {
        cluster.nodes[index].start_and_wait();
        assert_eq!(
            (cluster.nodes[index].view().cluster, cluster.api(index).get_text("k").as_deref()),
            (cluster_id.clone(), Some("v"))
        );
    }
}

/// With `--found=together`, as used by nodes that share a configuration file, a wiped node does not found a
/// new cluster even if it starts first. It waits for its peers and receives the data from them.
#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn wiped_founder_waits_for_peers_when_founding_together() {
    let mut cluster = Cluster::new(3, FAST_REPAIR);
    for node in &mut cluster.nodes {
        node.is_founder = false;
        node.flags.push("--found=together".to_owned());
    }
    cluster.start_all();
    cluster.api(0).put("k", "v");
    cluster.wait_equal_roots();
    let cluster_id = cluster.nodes[1].view().cluster;
    cluster.nodes.iter_mut().for_each(|node| node.stop());
    cluster.nodes[0].wipe();
    cluster.nodes[0].start();
    wait_until("n1 is waiting for its seeds", WAIT_TIMEOUT, || {
        let readiness = cluster.nodes[0].api().fetch("/readyz")?.text();
        if readiness.contains("unreachable") { Ok(()) } else { Err(readiness) }
    });
    std::thread::sleep(gossip::bootstrap::FOUNDING_GRACE * 2);
    assert_eq!(cluster.nodes[0].api().fetch("/readyz").unwrap().status, 503);
    cluster.nodes[1].start_and_wait();
    cluster.nodes[2].start_and_wait();
    cluster.nodes[0].wait_ready();
    assert_eq!(cluster.nodes[0].view().cluster, cluster_id);
    wait_until("n1 has received the data", WAIT_TIMEOUT, || {
        cluster
            .api(0)
            .get_text("k")
            .filter(|value| value == "v")
            .map(drop)
            .ok_or_else(|| "the key is missing".to_owned())
    });
}

/// Simulates a machine that boots before its data volume is mounted.
#[test]
fn node_waits_for_missing_volume_but_starts_empty_after_wipe() {
    let mut cluster = Cluster::new(1, FAST_REPAIR);
    cluster.nodes[0].start_and_wait();
    cluster.api(0).put("k", "v");
    cluster.nodes[0].stop();
    let (dir, volume) = (cluster.nodes[0].data_dir.clone(), cluster.temp_dir().join("volume"));
    let start_and_assert_waiting = |cluster: &mut Cluster| {
        let log_offset = cluster.nodes[0].log().len();
        cluster.nodes[0].start();
        wait_until("the node is waiting for its volume", WAIT_TIMEOUT, || {
            let log = cluster.nodes[0].log().split_off(log_offset);
            if log.contains("This node waits for the data") { Ok(()) } else { Err(log) }
        });
        assert!(cluster.api(0).fetch("/readyz").is_err() && !dir.exists());
    };
    fs::rename(&dir, &volume).unwrap();
    start_and_assert_waiting(&mut cluster);
    cluster.nodes[0].stop();
    start_and_assert_waiting(&mut cluster);
    fs::rename(&volume, &dir).unwrap();
    cluster.nodes[0].wait_ready();
    assert_eq!(cluster.api(0).get_text("k").as_deref(), Some("v"));
    cluster.nodes[0].stop();
    cluster.nodes[0].wipe();
    cluster.nodes[0].start_and_wait();
    assert_eq!(cluster.api(0).get_text("k"), None);
}

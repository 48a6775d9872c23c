//! Disks that are lost, or not there yet, as a node starts.

use std::fs;

use crate::support::{Cluster, QUICK, SOON, until};

/// All three are down, and the founder starts first, on an empty disk: it cannot know that there was a cluster. The others do.
#[test]
fn members_go_on_where_one_of_them_has_lost_its_disk_and_founded_another_cluster() {
    let mut cluster = Cluster::start(3, QUICK);
    cluster.api(0).put("k", "v");
    cluster.wait_equal_roots();
    let ours = cluster.nodes[1].view().cluster;
    cluster.nodes.iter_mut().for_each(|node| node.stop());
    cluster.nodes[0].wipe();
    cluster.nodes[0].start_ready();
    cluster.api(0).put("k", "strange");
    assert_ne!(cluster.nodes[0].view().cluster, ours);
    for at in [1, 2] {
        cluster.nodes[at].start_ready();
        assert_eq!(
            (cluster.nodes[at].view().cluster, cluster.api(at).text("k").as_deref()),
            (ours.clone(), Some("v"))
        );
    }
}

/// The same where they found together, as three with one file of settings do: the one that has lost its disk waits for the others,
/// whatever the order, and is filled by them.
#[test]
fn a_founder_that_has_lost_its_disk_waits_for_the_others_where_they_found_together() {
    let mut cluster = Cluster::planned(3, QUICK);
    for node in &mut cluster.nodes {
        node.found = false;
        node.flags.push("--found=together".to_owned());
    }
    cluster.start_all();
    cluster.api(0).put("k", "v");
    cluster.wait_equal_roots();
    let ours = cluster.nodes[1].view().cluster;
    cluster.nodes.iter_mut().for_each(|node| node.stop());
    cluster.nodes[0].wipe();
    cluster.nodes[0].start();
    until("it waits for its seeds", SOON, || {
        let told = cluster.nodes[0].api().fetch("/readyz")?.text();
        if told.contains("unreachable") { Ok(()) } else { Err(told) }
    });
    std::thread::sleep(gossip::bootstrap::FOUNDING_GRACE * 2);
    assert_eq!(cluster.nodes[0].api().fetch("/readyz").unwrap().status, 503);
    cluster.nodes[1].start_ready();
    cluster.nodes[2].start_ready();
    cluster.nodes[0].wait_ready();
    assert_eq!(cluster.nodes[0].view().cluster, ours);
    until("it is filled", SOON, || {
        cluster
            .api(0)
            .text("k")
            .filter(|value| value == "v")
            .map(drop)
            .ok_or_else(|| "it lacks the key".to_owned())
    });
}

/// As where a machine boots before its volume is mounted.
#[test]
fn a_node_whose_data_is_elsewhere_waits_for_it_and_begins_anew_where_it_was_deleted() {
    let mut cluster = Cluster::planned(1, QUICK);
    cluster.nodes[0].start_ready();
    cluster.api(0).put("k", "v");
    cluster.nodes[0].stop();
    let (dir, volume) = (cluster.nodes[0].data_dir.clone(), cluster.home().join("volume"));
    let waits = |cluster: &mut Cluster| {
        let before = cluster.nodes[0].log().len();
        cluster.nodes[0].start();
        until("it waits", SOON, || {
            let log = cluster.nodes[0].log().split_off(before);
            if log.contains("This node waits for it") { Ok(()) } else { Err(log) }
        });
        assert!(cluster.api(0).fetch("/readyz").is_err() && !dir.exists());
    };
    fs::rename(&dir, &volume).unwrap();
    waits(&mut cluster);
    cluster.nodes[0].stop();
    waits(&mut cluster);
    fs::rename(&volume, &dir).unwrap();
    cluster.nodes[0].wait_ready();
    assert_eq!(cluster.api(0).text("k").as_deref(), Some("v"));
    cluster.nodes[0].stop();
    cluster.nodes[0].wipe();
    cluster.nodes[0].start_ready();
    assert_eq!(cluster.api(0).text("k"), None);
}

//! Starts clusters from archived data of earlier releases. Each archive contains:
//!
//! - `n1`, `n2`, `n3`, `secret`: the data directories of three members and the cluster secret. `n3` was
//!   killed instead of being stopped cleanly.
//! - `f1`: the data directory of a follower, if the release has followers.
//! - `all.mangrove`: an export of the same data.
//! - `list.json`, `siblings.json`, `context-token.a-plain`: responses recorded from that cluster.
//!
//! From version 0.7.0, an archive also contains:
//!
//! - `lone`: a single member that was killed after it wrote `only-in-log`. A first write goes to the engine, so its
//!   commit log is in use but empty.
//! - `logged-sled`, `logged-fjall`: single members that were killed after they wrote `deleted`, wrote `only-in-log`
//!   and deleted `deleted`. The last two changes are only in their commit logs.
//! - `history.json`, `range-delete.json`: the history of the prefix `a/`, and the result of deleting the prefix `gone/`.
//! - `agent`, `trusted.keys`: the directory of an agent of the bundle `web`, and the key that signed both revisions.
//!
//! From version 0.13.0, the prefix `many/` has a quota of 1 MiB, and `f2` is a follower of the prefix `a/`.
//!
//! From version 0.14.1, a condition has created `c/claimed` with the fencing token in `fence`, and the keys under `c/amended/` are
//! large values with TTL updates.

use std::path::Path;
use std::process::Command;

use jiff::Timestamp;

use crate::support::{Cluster, WAIT_TIMEOUT, run};

/// The cluster secret in the archive of release 37c3c73.
pub const SECRET: &str = "mangrove-secret-dFrfXqiuz_q9_uwMBMie0yUm8qipO18OeN6e2R28I2Y6wya-";

/// A release whose data every later version must be able to open.
pub struct Release {
    pub commit: &'static str,
    /// The Merkle root that all three members had.
    pub root: &'static str,
    /// The number of values in the export, counting each sibling.
    pub value_count: u64,
    /// Whether a start has to upgrade the `member` file.
    pub has_older_format: bool,
}

/// All three members use sled.
pub const RELEASE_37C3C73: Release = Release {
    commit: "37c3c73",
    root: "d4ac9b093e503ee29b35b18439fa5c02",
    value_count: 207,
    has_older_format: true,
};
/// `n1` uses sled, and the other two use fjall.
pub const RELEASE_2B7D561: Release = Release {
    commit: "2b7d561",
    root: "431093e8d5d659c65553d08497aad955",
    value_count: 210,
    has_older_format: true,
};
/// Version 0.1.0 has the same engines, a follower, and typed values under `t/`.
pub const RELEASE_90374A8: Release = Release {
    commit: "90374a8",
    root: "64a3faed3d35780f59a23da6668b60fb",
    value_count: 219,
    has_older_format: true,
};
/// Version 0.7.0 adds commit logs, history and a bundle.
pub const RELEASE_1F2289B: Release = Release {
    commit: "1f2289b",
    root: "93c44a6355612bec6604262aa0c0cbc0",
    value_count: 223,
    has_older_format: false,
};
/// Version 0.10.0 adds the log of removals to the history, and the lists of paths to the agent's directory.
pub const RELEASE_72FAA77: Release = Release {
    commit: "72faa77",
    root: "e02450a0d07b8890f60e9cffd2f05446",
    value_count: 223,
    has_older_format: false,
};
/// Version 0.13.0 adds a quota and a scoped follower.
pub const RELEASE_606BDDB: Release = Release {
    commit: "606bddb",
    root: "9f335dbef56e9a3ece10e572456e2ce4",
    value_count: 224,
    has_older_format: false,
};
/// Version 0.14.1 adds the slots of conditions, and amendments.
pub const RELEASE_18C883F: Release = Release {
    commit: "18c883f",
    root: "7316f9e7c096bec6b651c4f79906cab9",
    value_count: 234,
    has_older_format: false,
};

/// Reads a response that was recorded in the cluster's archive.
pub fn recorded_json(cluster: &Cluster, name: &str) -> serde_json::Value {
    serde_json::from_slice(&std::fs::read(cluster.temp_dir().join(name)).unwrap()).unwrap()
}

/// Extracts a release's archive into the temporary directory of a cluster that has not started yet.
pub fn extract_cluster(release: &Release) -> Cluster {
    let archive =
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../tests/frozen/{}.tar.gz", release.commit));
    // `--forget-deletes off` disables tombstone garbage collection, because the expected root includes a
    // tombstone. `--allow-drills` enables the commands that simulate a network partition.
    let flags =
        ["--repair-interval", "200ms", "--forget-deletes", "off", "--allow-drills", "--log-format", "json"];
    let mut cluster = Cluster::new(3, &flags);
    let secret = cluster.temp_dir().join("secret").display().to_string();
    run(Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(cluster.temp_dir()), WAIT_TIMEOUT)
        .expect_code(0);
    for node in &mut cluster.nodes {
        node.is_founder = false;
        node.flags.extend(["--secret-file".to_owned(), secret.clone()]);
    }
    cluster
}

/// Starts the current binary on the three data directories of a release, and waits until the nodes are in sync.
pub fn start_cluster(release: &Release) -> Cluster {
    let mut cluster = extract_cluster(release);
    let started_at = Timestamp::now();
    cluster.start_all();
    // `upgrade-check` fails until the members have been verified in sync after the restart.
    cluster.wait_in_sync(started_at);
    cluster
}

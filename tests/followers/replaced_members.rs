//! Tests that followers and agents outlast the members that they were configured with.

use std::fs;
use std::path::{Path, PathBuf};

use test_support::authority::TestAuthority;

use super::MEMBER_FLAGS;
use crate::bundles::setup::{Agent, write_source};
use crate::support::{Cluster, CommandOutput, Node, WAIT_TIMEOUT, mangrove, run, wait_until};

struct Operator {
    ca: PathBuf,
}

impl Operator {
    fn run(&self, node: &Node, arguments: &[&str]) -> CommandOutput {
        run(
            mangrove().args(arguments).args(["--endpoint", &node.url()]).env("MANGROVE_CA", &self.ca),
            WAIT_TIMEOUT,
        )
    }

    #[track_caller]
    fn wait_success(&self, node: &Node, arguments: &[&str]) {
        wait_until(format!("{arguments:?} at {}", node.name), WAIT_TIMEOUT, || {
            let output = self.run(node, arguments);
            if output.status.success() { Ok(()) } else { Err(output.stderr) }
        });
    }

    /// Publishes a revision, and stores its version under the key `version`.
    fn publish(&self, member: &Node, version: &str) {
        self.wait_success(member, &["put", "version", version]);
        let source = write_source(version);
        self.run(member, &["bundle", "publish", "web", source.path().to_str().unwrap()]).expect_code(0);
    }
}

#[track_caller]
fn wait_file(path: &Path, text: &str) {
    wait_until(format!("{} contains {text}", path.display()), WAIT_TIMEOUT, || {
        let contents = fs::read_to_string(path).map_err(|error| error.to_string())?;
        if contents.contains(text) { Ok(()) } else { Err(contents) }
    });
}

#[track_caller]
fn wait_version(follower: &Node, agent: &Agent, version: &str) {
    wait_file(&agent.path("web/current/version"), version);
    wait_until(format!("the follower has {version}"), WAIT_TIMEOUT, || {
        let text = follower.api().fetch("/v1/kv/version")?.text();
        if text == version { Ok(()) } else { Err(text) }
    });
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn follower_and_agent_outlast_their_members_and_a_restart() {
    const FOLLOWER: usize = 3;
    let mut cluster = Cluster::new(3, MEMBER_FLAGS);
    let authority = TestAuthority::new();
    let issued = authority.issue("127.0.0.1", 2100);
    let [ca, cert, key] =
        [("ca", authority.ca_pem()), ("cert", issued.cert), ("key", issued.key)].map(|(name, pem)| {
            let path = cluster.temp_dir().join(name);
            fs::write(&path, pem).unwrap();
            path.display().to_string()
        });
    for member in &mut cluster.nodes {
        member.flags.extend(["--http-cert", &cert, "--http-key", &key].map(str::to_owned));
    }
    let operator = Operator { ca: ca.clone().into() };
    cluster.nodes[0].seeds.clear();
    cluster.nodes[0].start();
    cluster.add_follower("f1", &[0], &["--follow-ca", &ca]);
    cluster.nodes[FOLLOWER].start_and_wait();
    let mut agent = Agent::new(cluster.temp_dir(), "shop-0", &cluster.nodes[0].url());
    agent.flags.extend(["--ca".to_owned(), ca]);
    agent.start();
    let files = [cluster.nodes[FOLLOWER].data_dir.join("endpoints"), agent.path("web/endpoints")];

    for (old, new) in [(0, 1), (1, 2)] {
        cluster.nodes[new].start();
        operator.wait_success(&cluster.nodes[new], &["health"]);
        operator.publish(&cluster.nodes[new], &format!("joined-{new}"));
        files.iter().for_each(|file| wait_file(file, &cluster.nodes[new].url()));
        // The second replacement ends while neither of them runs.
        if new == 2 {
            agent.stop();
            cluster.nodes[FOLLOWER].stop();
        }
        operator.run(&cluster.nodes[old], &["leave", "--yes"]).expect_code(0);
        cluster.nodes[old].wait_exit();
        if new == 2 {
            agent.start();
            cluster.nodes[FOLLOWER].start_and_wait();
        }
        let version = format!("left-{old}");
        operator.publish(&cluster.nodes[new], &version);
        wait_version(&cluster.nodes[FOLLOWER], &agent, &version);
        operator.run(&cluster.nodes[FOLLOWER], &["put", &version, "forwarded"]).expect_code(0);
        operator.run(&cluster.nodes[new], &["get", &version]).expect_code(0);
    }
}

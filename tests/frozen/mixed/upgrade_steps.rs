//! Follows the changelog's upgrade steps from a secure cluster of the previous release, with a follower and an agent.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use super::old_binary;
use crate::support::{ChildGuard, Cluster, CommandOutput, WAIT_TIMEOUT, run, send_signal, wait_until};

const NEW: &str = env!("CARGO_BIN_EXE_mangrove");
const MEMBERS: usize = 3;
const FOLLOWER: usize = MEMBERS;

/// Fails if the changelog has no step with this title since the previous release.
#[track_caller]
fn step(title: &str) {
    let (changes, _) = include_str!("../../../CHANGELOG.md").split_once("\n## 0.14.1\n").unwrap();
    assert!(changes.contains(&format!("\n- **{title}.**")), "the changelog has no step {title:?}");
}

/// The members of `mangrove init`, each on a loopback address of its own, and one follower.
struct Installation(Cluster);

impl Installation {
    fn path(&self, name: &str) -> PathBuf {
        self.0.temp_dir().join(name)
    }

    fn command(&self, program: &str, line: &str) -> Command {
        let mut command = Command::new(program);
        command.args(line.split(' ')).current_dir(self.0.temp_dir());
        command
    }

    fn member_url(&self, index: usize) -> String {
        format!("https://{}", self.0.nodes[index].http)
    }

    /// Runs a command at the members, with the operator token.
    fn operate(&self, program: &str, line: &str) -> CommandOutput {
        let endpoints = Vec::from_iter((0..MEMBERS).map(|index| self.member_url(index))).join(",");
        let mut command = self.command(program, line);
        command.env("MANGROVE_ENDPOINTS", endpoints).env("MANGROVE_CA", "cluster/ca.crt");
        run(command.env("MANGROVE_TOKEN_FILE", "cluster/secret"), 2 * WAIT_TIMEOUT)
    }

    #[track_caller]
    fn operate_until_success(&self, program: &str, line: &str) -> String {
        wait_until(line, WAIT_TIMEOUT, || match self.operate(program, line) {
            output if output.status.success() => Ok(output.stdout_text()),
            output => Err(output.stdout_text() + &output.stderr),
        })
    }

    fn start_member(&mut self, program: &str, index: usize) {
        let seeds =
            Vec::from_iter(self.0.nodes[..MEMBERS].iter().map(|node| node.gossip.to_string())).join(",");
        let http = self.0.nodes[index].http;
        let gossip = self.0.nodes[index].gossip;
        let config = format!("cluster/{}/mangrove.toml", http.ip());
        let line = format!(
            "serve --config={config} --http={http} --gossip={gossip} --advertise={gossip} --join={seeds}"
        );
        let command = self.command(program, &line);
        self.0.nodes[index].start_with(command);
    }

    fn start_follower(&mut self, program: &str) {
        let line = format!("serve --follow-token-file=shop.access --http={}", self.0.nodes[FOLLOWER].http);
        let mut command = self.command(program, &line);
        command.env("MANGROVE_OPEN_PREFIX", "flags/");
        self.0.nodes[FOLLOWER].start_with(command);
        self.0.nodes[FOLLOWER].wait_ready();
    }

    fn start_agent(&self, program: &str) -> ChildGuard {
        let line = "bundle sync web site --name=shop --token-file=shop.access";
        ChildGuard(self.command(program, line).spawn().unwrap())
    }

    /// Publishes a revision, and waits until the agent has it.
    fn publish(&self, program: &str, version: &str) {
        fs::write(self.path("source/app.conf"), version).unwrap();
        self.operate(program, "bundle publish web source").expect_code(0);
        wait_until(format!("the agent has {version}"), WAIT_TIMEOUT, || {
            let installed = fs::read_to_string(self.path("site/current/app.conf")).unwrap_or_default();
            if installed == version { Ok(()) } else { Err(installed) }
        });
    }

    /// Checks that an application's write arrives at the follower, where a program without a token reads it.
    fn use_applications(&self, program: &str, value: &str) {
        let put = format!("put flags/stage {value} --token-file=app.access");
        run(&mut self.command(program, &put), WAIT_TIMEOUT).expect_code(0);
        wait_until(format!("the follower has {value}"), WAIT_TIMEOUT, || {
            let text = self.0.api(FOLLOWER).get("flags/stage").text();
            if text == value { Ok(()) } else { Err(text) }
        });
    }
}

fn install_previous_release(old: &str) -> Installation {
    let mut installation = Installation(Cluster::new(MEMBERS + 1, &[]));
    for (node, last_octet) in installation.0.nodes[..MEMBERS].iter_mut().zip(1..) {
        for address in [&mut node.http, &mut node.gossip] {
            *address = SocketAddr::from(([127, 0, 0, last_octet], address.port()));
        }
    }
    let init = "init --hosts=127.0.0.1,127.0.0.2,127.0.0.3 cluster";
    run(&mut installation.command(old, init), WAIT_TIMEOUT).expect_code(0);
    (0..MEMBERS).for_each(|index| installation.start_member(old, index));
    installation.operate(old, "status --wait=1m").expect_code(0);
    for line in [
        "token new shop --follow --read --report --access-file=shop.access",
        "token new app --read=flags/ --write=flags/ --access-file=app.access",
        "put private/key secret",
    ] {
        installation.operate(old, line).expect_code(0);
    }
    installation.start_follower(old);
    fs::create_dir(installation.path("source")).unwrap();
    installation
}

#[test]
#[ignore = "needs a binary of an earlier version: MANGROVE_OLD_PROGRAM=PATH"]
fn secure_cluster_with_a_follower_and_an_agent_upgrades_by_the_changelog() {
    let old = &old_binary();
    let mut installation = install_previous_release(old);
    let mut agent = installation.start_agent(old);
    installation.publish(old, "one");
    installation.use_applications(old, "before");

    step("Older nodes");
    for index in 0..MEMBERS {
        installation.operate_until_success(NEW, "upgrade-check");
        installation.0.nodes[index].stop();
        installation.start_member(NEW, index);
        installation
            .operate_until_success(NEW, &format!("health --endpoint={}", installation.member_url(index)));
        installation.use_applications(old, &format!("member-{index}"));
        installation.publish(old, &format!("member-{index}"));
    }
    installation.0.nodes[FOLLOWER].stop();
    installation.start_follower(NEW);
    installation.use_applications(old, "follower");
    assert!(send_signal(agent.0.id(), "TERM"));
    agent.wait_exit();
    let _agent = installation.start_agent(NEW);

    installation.publish(NEW, "two");
    assert_eq!(installation.0.api(FOLLOWER).get("private/key").status, 401);
    installation.operate_until_success(NEW, "status --wait=1m");
    installation.operate(NEW, "lock locks/first -- true").expect_code(0);
}

//! Tests the followers of the chart, and the example of a sidecar.

use super::load::{Load, READERS, WRITERS};
use super::release::{Release, current_image};
use crate::deploy::chart::chart_dir;
use crate::support::{WAIT_TIMEOUT, wait_until};

#[track_caller]
pub fn wait_follower_count(release: &Release, count: u64) {
    wait_until(format!("the members count {count} followers"), WAIT_TIMEOUT, || {
        let view = release.query("followers")?;
        if view["fleet"]["followers"] == count { Ok(()) } else { Err(view.to_string()) }
    });
}

fn assert_services_share_redis_database_0(release: &Release) {
    let services = ["mangrove", "mangrove-follower", "mangrove-local"];
    for writer in services {
        release.wait_redis_reply(writer, &format!("SET {writer} on"), "+OK");
        for reader in services {
            release.wait_redis_reply(reader, &format!("GET {writer}"), "$2\r\non");
        }
    }
    release.assert_members_have(3, &services.map(|key| format!("redis/0/{key}")));
}

#[test]
#[ignore = "needs Kubernetes; .ci/run kubernetes runs it"]
fn followers_come_and_go_without_a_failed_request() {
    let release = Release::prepare("followers");
    release.install(&[
        "followers.resources.requests.cpu=1m,followers.resources.requests.memory=16Mi",
        "redis.enabled=true",
    ]);
    let (ids, pods) = (release.wait_identical(3), release.member_pods());
    let since = format!("--since-time={:.0}", jiff::Timestamp::now() + jiff::SignedDuration::from_secs(1));
    release.mangrove("mangrove-0", &["put", "flags/dark", "on", "--w", "all"]).expect_code(0);
    let writers = Load::start(&release, "mangrove", "written", WRITERS);

    release.upgrade(&["followers.daemonSet.enabled=true", "followers.deployment.enabled=true"]);
    let workloads = ["deployment/mangrove-follower", "daemonset/mangrove-local"];
    workloads.iter().for_each(|workload| release.wait_for_rollout(workload));
    let path = "--output=jsonpath={.status.desiredNumberScheduled}";
    let node_count: u64 = release.kubectl(&["get", workloads[1], path]).parse().unwrap();
    wait_follower_count(&release, 2 + node_count);
    let readers = ["mangrove-follower", "mangrove-local"].map(|service| {
        // A new Service routes to its pods a moment after they have become ready.
        wait_until(format!("{service} responds"), WAIT_TIMEOUT, || {
            let output =
                release.mangrove("client", &["health", "--endpoint", &format!("http://{service}:7710")]);
            if output.code() == Some(0) { Ok(()) } else { Err(output.stderr) }
        });
        Load::start(&release, service, "flags/dark", READERS)
    });
    assert_services_share_redis_database_0(&release);

    release.upgrade(&["followers.deployment.replicaCount=20"]);
    release.wait_for_rollout(workloads[0]);
    wait_follower_count(&release, 20 + node_count);
    release.kubectl(&[&["rollout", "restart"][..], &workloads].concat());
    workloads.iter().for_each(|workload| release.wait_for_rollout(workload));
    release.wait_pod_count("follower", 20);
    wait_follower_count(&release, 20 + node_count);
    release.upgrade(&["followers.deployment.replicaCount=1"]);
    release.wait_pod_count("follower", 1);
    for reader in readers {
        reader.finish_without_failures();
    }
    release.upgrade(&["followers.daemonSet.enabled=false", "followers.deployment.enabled=false"]);

    let example = std::fs::read_to_string(chart_dir().join("../examples/sidecar.yaml")).unwrap();
    release.apply(&example.replace("mangrove:local", &current_image()));
    release.wait_for_rollout("deployment/sidecar-example");
    wait_until("the application sees a change through its sidecar", WAIT_TIMEOUT, || {
        release.mangrove("mangrove-0", &["put", "flags/new", "on"]).expect_code(0);
        let log = release.kubectl(&["logs", "deployment/sidecar-example", "--container=app"]);
        if log.contains("flags/new") { Ok(()) } else { Err(log) }
    });
    wait_follower_count(&release, 1);

    release.assert_members_have(3, &writers.finish_without_failures().keys);
    assert_eq!((release.wait_identical(3), release.member_pods()), (ids, pods));
    let log =
        release.kubectl(&["logs", "--selector=app.kubernetes.io/component=member", "--tail=-1", &since]);
    assert!(!log.contains("WARN") && !log.contains("ERROR"), "{log}");
}

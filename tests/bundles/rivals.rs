//! Tests publishers that run at the same time.

use std::sync::atomic::Ordering;

use super::setup::{Agent, publish, run_bundle, wait_count, write_source};
use crate::support::{
    Api, ChildGuard, Cluster, WAIT_TIMEOUT, assert_fails, mangrove, parse_json, start_proxy, wait_until,
};

#[test]
fn publisher_that_is_overtaken_during_its_upload_publishes_nothing() {
    let mut cluster = Cluster::start(3, &[]);
    let address = cluster.ports.next_address();
    let link = start_proxy(address, cluster.api(0).address, /* limits_responses */ false);
    link.bytes_per_second.store(20_000, Ordering::SeqCst);
    std::thread::scope(|scope| {
        let slow = scope.spawn(|| publish(Api { address }, "large", &[]));
        wait_until("the upload has begun", WAIT_TIMEOUT, || {
            cluster.api(0).list_keys("bundles/web/parts/").pop().ok_or("there is no part".to_owned())
        });
        link.is_silent.store(true, Ordering::SeqCst);
        publish(cluster.api(1), "quick", &[]).expect_code(0);
        link.bytes_per_second.store(0, Ordering::SeqCst);
        link.is_silent.store(false, Ordering::SeqCst);
        assert_fails(slow.join().unwrap(), 1, "nothing was published: another publisher has come first");
    });
    let list = parse_json(&run_bundle(cluster.api(2), "list", &["--json"]).expect_code(0));
    assert_eq!(list.as_array().unwrap().len(), 1, "{list}");
}

#[test]
fn one_of_two_simultaneous_rollouts_reaches_the_agents() {
    let cluster = Cluster::start(3, &[]);
    let agents = Agent::start_many(&cluster, 2);
    publish(cluster.api(0), "one", &[]).expect_code(0);
    wait_count(cluster.api(0), "current", 2);
    let done = cluster.temp_dir().join("done");
    let gate = format!("--gate=until test -e '{}'; do sleep 0.1; done", done.display());
    let versions = ["left", "right"];
    let sources = versions.map(write_source);
    let mut publishers = [0, 1].map(|index| {
        let mut command = mangrove();
        command.args(["bundle", "publish", "web"]).arg(sources[index].path());
        command.args(["--stages=1", "--bake=1s", &gate, "--endpoint", &cluster.nodes[index].url()]);
        ChildGuard(command.spawn().unwrap())
    });
    let loser = wait_until("a publisher has given up", WAIT_TIMEOUT, || {
        let has_exited = |publisher: &mut ChildGuard| publisher.0.try_wait().unwrap().is_some();
        publishers.iter_mut().position(has_exited).ok_or("both are running".to_owned())
    });
    std::fs::write(done, "").unwrap();
    let winner = 1 - loser;
    assert_eq!([winner, loser].map(|index| publishers[index].wait_exit().code()), [Some(0), Some(1)]);
    for agent in &agents {
        assert_eq!(agent.loads(), ["one", versions[winner]]);
    }
}

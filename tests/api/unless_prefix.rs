//! Tests the header `Mangrove-Unless-Prefix`.

use hyper::Method;

use crate::support::{Cluster, WAIT_TIMEOUT, wait_until};

#[test]
fn put_yields_to_the_live_keys_under_a_prefix() {
    let mut cluster = Cluster::start(1, &["--followers-max=1"]);
    let follower = cluster.add_follower("f1", &[0], &[]);
    cluster.nodes[follower].start_and_wait();
    let put = |node, prefix| {
        let headers = [("mangrove-unless-prefix", prefix)];
        cluster.api(node).send(Method::PUT, "/v1/kv/job", &headers, "mine").unwrap().status
    };
    cluster.api(0).put("job%23waiters/3", "1 other");
    for node in [0, follower] {
        assert_eq!(put(node, "job%23waiters/"), 412);
        assert_eq!((put(node, ""), put(node, "%zz")), (400, 400));
    }
    assert_eq!(cluster.api(0).get_text("job"), None);
    assert_eq!(put(follower, "job%23others/"), 201);

    // An expired key does not count, and does not hide a later one.
    cluster.api(0).send(Method::PUT, "/v1/kv/job%23waiters/1?ttl=1ms", &[], "1 dead").unwrap();
    wait_until("the key has expired", WAIT_TIMEOUT, || {
        cluster.api(0).get_text("job%23waiters/1").map_or(Ok(()), Err)
    });
    assert_eq!(put(0, "job%23waiters/"), 412);
    cluster.api(0).delete("job%23waiters/3");
    assert_eq!(put(0, "job%23waiters/"), 204);
}

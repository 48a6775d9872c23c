//! Tests which seed a follower forwards to, and how long it waits for the result.

use std::time::{Duration, Instant};

use hyper::Method;

use super::MEMBER_FLAGS;
use crate::support::{
    Cluster, WAIT_TIMEOUT, operator_token, run_cli_with_token, start_with_access_tokens, wait_until,
};

/// Starts three members, and a follower (index 3) that has them all as its seeds.
fn start_cluster() -> Cluster {
    let mut cluster = Cluster::start_for_faults(3, &[MEMBER_FLAGS, &["--allow-drills"]].concat());
    let follower = cluster.add_follower("f1", &[0, 1, 2], &[]);
    cluster.nodes[follower].start_and_wait();
    cluster
}

/// Returns the only member that has served a PUT.
fn seed_in_use(cluster: &Cluster) -> usize {
    let is_put_count = |line: &str| {
        line.starts_with("mangrove_http_requests_total") && line.contains("put") && !line.ends_with(" 0")
    };
    (0..3)
        .find(|index| cluster.api(*index).fetch("/metrics").unwrap().text().lines().any(is_put_count))
        .unwrap()
}

fn isolate(cluster: &Cluster, index: usize) {
    cluster.api(index).isolate("5m");
    cluster.nodes[index].wait_view("its peers are down", |view| view.all_peers_are("down"));
}

#[test]
fn follower_forwards_no_write_to_a_seed_that_knows_it_is_cut_off() {
    let cluster = start_cluster();
    cluster.api(3).put("k", "before");
    cluster.wait_everywhere("k", Some("before"));
    let seed = seed_in_use(&cluster);
    isolate(&cluster, seed);

    // The follower uses the old seed if its search takes over two seconds, so another key goes first.
    wait_until("the follower has found a better seed", WAIT_TIMEOUT, || {
        cluster.api(3).put("probe", "v");
        cluster.api((seed + 1) % 3).get_text("probe").ok_or("the key is missing".to_owned())
    });
    cluster.api(3).put("k", "after");
    assert_eq!(cluster.api(seed).get_text("k").as_deref(), Some("before"));
    wait_until("the majority has the write", WAIT_TIMEOUT, || {
        match cluster.api((seed + 1) % 3).get_text("k") {
            Some(value) if value == "after" => Ok(()),
            value => Err(format!("{value:?}")),
        }
    });
}

#[test]
fn follower_forwards_to_a_minority_until_a_majority_returns() {
    let mut cluster = start_cluster();
    let follower = cluster.api(3);
    follower.put("k", "before");
    let seed = seed_in_use(&cluster);
    let others = [(seed + 1) % 3, (seed + 2) % 3];
    others.iter().for_each(|index| cluster.nodes[*index].stop());
    isolate(&cluster, seed);
    for value in ["1", "2", "3"] {
        follower.put("k", value);
        assert_eq!(cluster.api(seed).get_text("k").as_deref(), Some(value));
    }

    others.iter().for_each(|index| cluster.nodes[*index].start_and_wait());
    wait_until("writes reach the majority", WAIT_TIMEOUT, || {
        follower.put("later", "v");
        cluster.api(others[0]).get_text("later").ok_or("the key is missing".to_owned())
    });
}

/// Another client's write can replace the entity tag before the follower has seen it, so only the dot ends the wait.
#[test]
fn writes_without_a_context_token_name_their_dot_and_can_be_read_back() {
    let cluster = super::start_pair(&[]);
    let follower = cluster.api(1);
    // The follower stops waiting after a second, so only a faster response promises that the write can be read.
    let has_waited_in_full = |started_at: Instant| started_at.elapsed() >= Duration::from_secs(1);
    for number in 0..10 {
        let started_at = Instant::now();
        let target = format!("/v1/kv/hash?field={number}");
        let response = follower.send(Method::PUT, &target, &[], "v").unwrap();
        assert_eq!((response.status, response.header("mangrove-context")), (201, None));
        assert!(response.header("mangrove-dot").and_then(model::Dot::parse).is_some());
        assert!(has_waited_in_full(started_at) || follower.fetch(&target).unwrap().text() == "v");
    }
    let started_at = Instant::now();
    let line = r#"{"op":"delete","key":"hash","field":"0"}"#;
    let response =
        follower.send(Method::POST, "/v1/batch", &[("content-type", "application/x-ndjson")], line);
    assert!(response.unwrap().json()["dot"].as_str().and_then(model::Dot::parse).is_some());
    assert!(has_waited_in_full(started_at) || follower.fetch("/v1/kv/hash?field=0").unwrap().status == 404);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn forwarded_read_above_the_size_limit_names_the_limit() {
    let mut cluster = Cluster::start(1, &[MEMBER_FLAGS, &["--value-bytes-max", "16MiB"]].concat());
    let follower = cluster.add_follower("f1", &[0], &[]);
    cluster.nodes[follower].start_and_wait();
    // JSON needs six bytes for each control character.
    cluster.api(0).put("large?field=f", vec![1; 11 << 20]);
    let response = cluster.api(follower).fetch("/v1/kv/large?r=all").unwrap();
    assert_eq!(response.problem_type().as_deref(), Some("answer-too-large"));
    assert!(response.text().contains("Send the request to a member"), "{}", response.text());
}

#[test]
fn follower_finds_a_seed_that_can_decide_a_condition() {
    let cluster = start_cluster();
    let follower = cluster.api(3);
    let create = |key: &str| {
        follower.send(Method::PUT, &format!("/v1/kv/{key}"), &[("if-none-match", "*")], "v").unwrap()
    };
    let created = create("before");
    assert!(created.header("mangrove-fence").unwrap().parse::<u64>().is_ok());
    assert_eq!(create("before").status, 412);
    let seed = seed_in_use(&cluster);
    isolate(&cluster, seed);
    let created = create("after");
    assert_eq!(created.status, 201, "{}", created.text());
    assert_eq!(follower.fetch("/v1/kv/after?r=linearizable").unwrap().text(), "v");

    isolate(&cluster, (seed + 1) % 3);
    cluster.nodes[(seed + 2) % 3].wait_view("its peers are down", |view| view.all_peers_are("down"));
    assert_eq!(create("never").problem_type().as_deref(), Some("undecided"));
    assert_eq!(
        follower.fetch("/v1/kv/after?r=linearizable").unwrap().problem_type().as_deref(),
        Some("undecided")
    );
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn application_learns_that_its_follower_is_offline_from_the_first_write_on() {
    let (mut cluster, secret_file) = start_with_access_tokens(1);
    cluster.nodes[0].stop();
    cluster.nodes[0].flags.push("--followers-max=1".to_owned());
    cluster.nodes[0].start_and_wait();
    let operator = operator_token(&secret_file);
    let [follow_token, app_token] = [["shop", "--follow"], ["app", "--write=shop/"]].map(|[name, right]| {
        run_cli_with_token(&operator, cluster.api(0), &["token", "new", name, right])
            .expect_code(0)
            .stdout_text()
    });
    let token_file = cluster.temp_dir().join("follow.token");
    std::fs::write(&token_file, follow_token).unwrap();
    let index = cluster.add_follower("f1", &[0], &["--follow-token-file", token_file.to_str().unwrap()]);
    cluster.nodes[index].start_and_wait();
    let (follower, authorization) = (cluster.api(index), format!("Bearer {}", app_token.trim()));
    let write =
        || follower.send(Method::PUT, "/v1/kv/shop/sale", &[("authorization", &authorization)], "1").unwrap();
    let member_address = cluster.nodes[0].http.to_string();
    let assert_offline = |problem_types: &[&str]| {
        let response = write();
        let text = response.text();
        assert!(problem_types.contains(&response.problem_type().unwrap().as_str()), "{text}");
        assert!(text.contains("offline") && !text.contains(&member_address), "{text}");
    };
    let wait_online = || {
        wait_until("a write succeeds", WAIT_TIMEOUT, || match write() {
            response if response.is_success() => Ok(()),
            response => Err(response.text()),
        });
    };
    wait_online();

    cluster.nodes[0].pause();
    assert_offline(&["timed-out", "not-ready"]);
    assert_offline(&["not-ready"]);
    cluster.nodes[0].resume();
    wait_online();

    cluster.nodes[0].stop();
    cluster.nodes[index].wait_log("cannot follow", 1);
    assert_offline(&["not-ready"]);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn follower_abandons_the_silent_seeds_of_a_lost_zone() {
    let cluster = start_cluster();
    let follower = cluster.api(3);
    follower.put("k", "before");
    let seed = seed_in_use(&cluster);
    // The seed that the follower tries next is silent too.
    for index in [seed, (seed + 1) % 3] {
        cluster.nodes[index].pause();
    }
    // The follower sends nothing to a seed that it already suspects, so this write may succeed.
    let response = follower.send(Method::PUT, "/v1/kv/k", &[], "during").unwrap();
    assert!(
        response.is_success() || response.text().contains("has stopped responding"),
        "{}",
        response.text()
    );
    follower.put("k", "after");
    assert_eq!(cluster.api((seed + 2) % 3).get("k").text(), "after");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn follower_passes_over_a_seed_with_a_full_disk() {
    let mut cluster = start_cluster();
    let fill_disk = |cluster: &mut Cluster, index: usize| {
        cluster.nodes[index].stop();
        cluster.nodes[index].flags.push("--disk-kept-free=1000000GiB".to_owned());
        cluster.nodes[index].start_and_wait();
    };
    let write = |cluster: &Cluster| cluster.api(3).send(Method::PUT, "/v1/kv/k?w=1", &[], "v").unwrap();
    fill_disk(&mut cluster, 0);
    fill_disk(&mut cluster, 1);
    // A follower starts with a random seed.
    for _ in 0..5 {
        cluster.nodes[3].stop();
        cluster.nodes[3].start_and_wait();
        let response = write(&cluster);
        assert!(response.is_success(), "{}", response.text());
    }
    fill_disk(&mut cluster, 2);
    assert_eq!(write(&cluster).status, 507);
}

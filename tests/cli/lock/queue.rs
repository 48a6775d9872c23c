//! Tests the order of a lock's waiters, and what they leave behind.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::sync::atomic::Ordering;
use std::time::Duration;

use client::{Client, LockError, LockOptions};
use model::Key;

use super::{Holder, lock, wait_line};
use crate::support::{
    ChildGuard, Cluster, WAIT_TIMEOUT, mangrove, run, run_cli, send_signal, start_proxy, wait_until,
};

fn wait_tickets(cluster: &Cluster, count: usize) {
    for api in cluster.apis() {
        wait_until(format!("the queue has {count} tickets"), WAIT_TIMEOUT, || {
            let tickets = api.list_keys("job%23waiters/");
            if tickets.len() == count { Ok(()) } else { Err(format!("{tickets:?}")) }
        });
    }
}

/// Starts a waiter that appends its name to the file `turns`.
fn start_waiter(cluster: &Cluster, node: usize, name: &str) -> ChildGuard {
    ChildGuard(lock(cluster, &[node], &[], &format!("echo {name} >>turns")).spawn().unwrap())
}

#[test]
fn waiters_are_served_in_order_before_a_holder_that_returns_at_once() {
    let cluster = Cluster::start(3, &[]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = Client::new([cluster.nodes[0].url()]).unwrap();
    let take = || runtime.block_on(client.lock(&Key::new("job").unwrap(), Duration::from_secs(15))).unwrap();
    let held = take();
    let mut waiters = Vec::new();
    for number in 0..6 {
        waiters.push(start_waiter(&cluster, number % 3, &number.to_string()));
        wait_tickets(&cluster, number + 1);
    }
    runtime.block_on(held.release()).unwrap();
    let held = take();
    assert_eq!(fs::read_to_string(cluster.temp_dir().join("turns")).unwrap(), "0\n1\n2\n3\n4\n5\n");
    runtime.block_on(held.release()).unwrap();
    wait_tickets(&cluster, 0);
}

#[test]
fn stopped_waiters_leave_the_queue_and_a_frozen_one_is_passed_over() {
    let cluster = Cluster::start(1, &[]);
    let mut holder = Holder::start(&cluster, &[0], "");
    let mut waiter = start_waiter(&cluster, 0, "terminated");
    wait_tickets(&cluster, 1);
    send_signal(waiter.0.id(), "TERM");
    assert_eq!(waiter.wait_exit().signal(), Some(15));
    run(&mut lock(&cluster, &[0], &["--wait=1s"], "true"), WAIT_TIMEOUT).expect_code(75);
    assert_eq!(cluster.api(0).list_keys("job"), ["job"]);

    // The ticket of a waiter whose machine has failed is not renewed.
    let ticket = "/v1/kv/job%23waiters/0?ttl=3s";
    cluster.api(0).send(hyper::Method::PUT, ticket, &[], "1 dead").unwrap();
    let mut waiter = start_waiter(&cluster, 0, "last");
    fs::write(cluster.temp_dir().join("done"), "").unwrap();
    assert_eq!((holder.process.wait_exit().code(), waiter.wait_exit().code()), (Some(0), Some(0)));
    assert_eq!(wait_line(&cluster, "turns"), "last");
    assert_eq!(cluster.api(0).list_keys("job"), [""; 0]);
}

#[test]
fn cancelled_call_of_the_library_leaves_the_queue() {
    let cluster = Cluster::start(1, &[]);
    let _holder = Holder::start(&cluster, &[0], "");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = Client::new([cluster.nodes[0].url()]).unwrap();
    let waiter =
        runtime.spawn(async move { client.lock(&Key::new("job").unwrap(), Duration::from_hours(1)).await });
    wait_tickets(&cluster, 1);
    let ticket = cluster.api(0).list_keys("job%23waiters/").remove(0);
    let expires = cluster
        .api(0)
        .get(&ticket.replace('#', "%23"))
        .header("mangrove-expires")
        .unwrap()
        .parse::<jiff::Timestamp>();
    waiter.abort();
    wait_tickets(&cluster, 0);
    assert!(jiff::Timestamp::now() < expires.unwrap(), "the ticket has only expired");
}

#[test]
fn waiter_that_is_stopped_during_its_request_releases_the_lock() {
    let mut cluster = Cluster::start(1, &[]);
    let address = cluster.ports.next_address();
    let link = start_proxy(address, cluster.api(0).address, /* limits_responses */ true);
    link.is_silent.store(true, Ordering::SeqCst);
    let arguments = ["lock", "job", "--ttl=1h", "--endpoint", &address.to_string(), "--", "touch", "ran"];
    let mut waiter = ChildGuard(mangrove().args(arguments).current_dir(cluster.temp_dir()).spawn().unwrap());
    wait_until("the lock is taken", WAIT_TIMEOUT, || cluster.api(0).get_text("job").ok_or(String::new()));
    send_signal(waiter.0.id(), "TERM");
    link.is_silent.store(false, Ordering::SeqCst);
    waiter.wait_exit();
    assert_eq!(cluster.api(0).get_text("job"), None);
}

#[test]
fn waiter_whose_ticket_has_filled_the_quota_gets_the_lock() {
    let cluster = Cluster::start(1, &[]);
    let mut holder = Holder::start(&cluster, &[0], "");
    let mut waiter = start_waiter(&cluster, 0, "waiter");
    wait_tickets(&cluster, 1);
    run_cli(cluster.api(0), &["quota", "set", "job", "200"]).expect_code(0);
    fs::write(cluster.temp_dir().join("done"), "").unwrap();
    assert_eq!((holder.process.wait_exit().code(), waiter.wait_exit().code()), (Some(0), Some(0)));
}

#[test]
fn key_without_room_for_tickets_can_be_awaited() {
    let cluster = Cluster::start(1, &[]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (client, key) =
        (Client::new([cluster.nodes[0].url()]).unwrap(), Key::new(vec![b'k'; 1_024]).unwrap());
    let options = LockOptions::new(Duration::from_hours(1));
    let mut first = Some(runtime.block_on(client.lock_with(&key, options.clone())).unwrap());
    let release_first = |_: &LockError| {
        drop(first.take());
        true
    };
    let second = runtime.block_on(client.lock_while(&key, options, release_first)).unwrap();
    runtime.block_on(second.release()).unwrap();
}

//! Tests that concurrent requests open a bounded number of connections.

use std::time::Duration;

use client::{Client, ClientOptions, Error};
use futures_util::future::try_join_all;
use tokio::join;
use tokio::time::{sleep, timeout};

use crate::support::manual::{Exchange, ManualServer};
use crate::support::{key, start_node, unused_address};

/// Unlike `Exchange::respond`, this does not announce that the connection closes, as a draining node would.
async fn store(mut exchange: Exchange) {
    exchange.send("HTTP/1.0 204 OK\r\netag: \"e\"\r\nmangrove-siblings: 1\r\n\r\n").await;
}

#[tokio::test]
async fn concurrent_writes_share_one_probe_and_wait_for_a_connection() {
    let server = ManualServer::start().await;
    let client = Client::new([server.address(), unused_address().to_string()]).unwrap();
    let client = client.next_after(Duration::from_secs(60)).with_connections_max(2);
    let key = key("k");
    let serve = async {
        let probe = server.accept().await;
        assert!(probe.request.starts_with("GET /healthz"));
        store(probe).await;
        for _ in 0..3 {
            let writes = [server.accept().await, server.accept().await];
            assert!(timeout(Duration::from_millis(100), server.accept()).await.is_err());
            for write in writes {
                assert!(write.request.starts_with("PUT"), "{}", write.request);
                store(write).await;
            }
        }
    };
    join!(try_join_all((0..6).map(|_| client.put(&key, ""))), serve).0.unwrap();
}

#[tokio::test]
async fn write_that_gets_no_connection_is_unsent_and_a_read_moves_on() {
    let server = ManualServer::start().await;
    let node = start_node().await;
    let key = key("k");
    let options = ClientOptions { request_time_max: Duration::from_secs(1), ..ClientOptions::default() };
    let client = Client::with([server.address()], options).unwrap().allow_slow_transfers();
    let client = client.with_connections_max(1);
    // A large body extends the timeout of the request that holds the connection.
    tokio::select! {
        biased;
        _ = client.put(&key, vec![0; 400_000]) => panic!("the first write has ended"),
        result = client.put(&key, "") => {
            assert!(matches!(result, Err(Error::Unreachable { sent: false, .. })), "{result:?}");
        }
    }

    let client = Client::new([server.address(), node.address.to_string()]).unwrap().with_connections_max(1);
    let client = client.next_after(Duration::from_millis(20));
    try_join_all((0..3).map(|_| client.get(&key))).await.unwrap();
}

#[tokio::test]
async fn long_polls_and_watches_leave_the_connections_to_other_requests() {
    let server = ManualServer::start().await;
    let client = Client::new([server.address()]).unwrap().with_connections_max(1);
    let key = key("k");
    let (_watch, _stream) = join!(client.watch(b"", Default::default()), server.respond(200, ""));
    let write = async {
        let _long_poll = server.accept().await;
        join!(client.put(&key, ""), async { store(server.accept().await).await }).0
    };
    tokio::select! {
        result = client.long_poll(&key, None, Duration::from_secs(600)) => panic!("{result:?}"),
        result = write => drop(result.unwrap()),
    }
}

/// Starts a response whose body never ends, and so keeps its connection busy without being hedged.
async fn occupy_connection(server: &ManualServer) {
    let mut exchange = server.accept().await;
    exchange.send("HTTP/1.1 200 OK\r\ncontent-length: 100000000\r\n\r\n").await;
    loop {
        // The body must keep up with the minimum transfer rate.
        exchange.send(&"a".repeat(1_000)).await;
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn queued_read_is_not_hedged_and_its_timeout_keeps_the_endpoint() {
    let server = ManualServer::start().await;
    let other = ManualServer::start().await;
    let options = ClientOptions {
        request_time_max: Duration::from_millis(900),
        retry_time_max: Duration::ZERO,
        ..ClientOptions::default()
    };
    let client = Client::with([server.address(), other.address()], options).unwrap();
    let client = client.allow_slow_transfers().with_connections_max(1).next_after(Duration::from_secs(60));
    let hedging_client = client.clone().next_after(Duration::from_millis(20));
    let key = key("k");
    let queued_reads = async {
        // The second read would go to the other endpoint if the first had left this one.
        for _ in 0..2 {
            let result = hedging_client.get(&key).await;
            assert!(matches!(result, Err(Error::Unreachable { sent: false, .. })), "{result:?}");
        }
    };
    tokio::select! {
        biased;
        result = client.get(&key) => panic!("{result:?}"),
        () = occupy_connection(&server) => {}
        exchange = other.accept() => panic!("{}", exchange.request),
        () = queued_reads => {}
    }
}

#[tokio::test]
async fn write_has_its_whole_timeout_after_the_queue() {
    let server = ManualServer::start().await;
    let options = ClientOptions { request_time_max: Duration::from_secs(3), ..ClientOptions::default() };
    let client = Client::with([server.address()], options).unwrap().with_connections_max(1);
    let key = key("k");
    let serve = async {
        for _ in 0..2 {
            let write = server.accept().await;
            sleep(Duration::from_millis(1_600)).await;
            store(write).await;
        }
    };
    join!(try_join_all((0..2).map(|_| client.put(&key, ""))), serve).0.unwrap();
}

#[tokio::test]
async fn queued_read_leaves_a_hung_node_whose_connections_are_held_by_writes() {
    let server = ManualServer::start().await;
    let node = start_node().await;
    let client = Client::new([server.address(), node.address.to_string()]).unwrap();
    let client = client.next_after(Duration::from_secs(60)).with_connections_max(1);
    let key = key("k");
    let read = async {
        store(server.accept().await).await;
        let _write = server.accept().await;
        client.get(&key).await
    };
    tokio::select! {
        result = client.put(&key, "") => panic!("{result:?}"),
        result = read => drop(result.unwrap()),
    }
}

//! Tests that an error tells whether the request can have reached the server.

use std::pin::pin;
use std::time::Duration;

use client::{Client, ClientOptions, Error};
use futures_util::FutureExt;
use test_support::authority::TestAuthority;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::support::key;

const TIMEOUT: Duration = Duration::from_secs(30);

/// The test polls the write by hand, so that the server closes the connection at each stage of the request.
#[tokio::test]
async fn write_counts_as_sent_only_if_it_left_before_the_connection_closed() {
    let (key, mut outcomes) = (key("k"), Vec::new());
    for polls in 0..8 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let options = ClientOptions { connect_time_max: TIMEOUT, ..ClientOptions::default() };
        let client = Client::with([listener.local_addr().unwrap().to_string()], options).unwrap();
        let mut write = pin!(client.put(&key, "v"));
        assert!(write.as_mut().now_or_never().is_none());
        let (mut server, _) = timeout(TIMEOUT, listener.accept()).await.unwrap().unwrap();
        let run_other_tasks = || tokio::time::sleep(Duration::from_millis(10));
        for _ in 0..polls {
            assert!(write.as_mut().now_or_never().is_none());
            run_other_tasks().await;
        }
        server.shutdown().await.unwrap();
        run_other_tasks().await;
        let Err(Error::Unreachable { sent, reason, .. }) = write.await else { panic!("{polls} polls") };
        let received_bytes = timeout(TIMEOUT, server.read(&mut [0])).await.unwrap().unwrap();
        assert_eq!(sent, received_bytes > 0, "{polls} polls: {reason}");
        outcomes.push(sent);
    }
    assert!(outcomes.contains(&true) && outcomes.contains(&false), "{outcomes:?}");
}

#[tokio::test]
async fn write_that_times_out_during_the_handshake_is_unsent() {
    let silent_server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let options = ClientOptions {
        connect_time_max: TIMEOUT,
        request_time_max: Duration::from_millis(50),
        authorities: Some(TestAuthority::new().ca_pem()),
        ..ClientOptions::default()
    };
    let client = Client::with([format!("https://{}", silent_server.local_addr().unwrap())], options).unwrap();
    let error = client.put(&key("k"), "v").await.unwrap_err();
    assert!(matches!(error, Error::Unreachable { sent: false, .. }), "{error:?}");
}

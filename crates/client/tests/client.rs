//! Tests the client over real HTTP, against the API router with an in-memory fake service.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::support::{key, start_node, unused_address};
use client::{
    Brake, Client, ClientOptions, DeleteOptions, Error, HowMany, Liveness, PutOptions, ReadOptions,
    RepairMethod, RepairOutcome, RepairPhase, Tags,
};
use futures_util::TryStreamExt;
use service::ServiceError;
use test_support::fake::{self, InjectedFailure, VALUE_BYTES_MAX};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

/// Starts a server that sends `response` on every connection and then closes it.
async fn start_canned_server(response: &'static str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _read = stream.read(&mut [0; 4096]).await;
            let _written = stream.write_all(response.as_bytes()).await;
        }
    });
    address
}

/// Starts a server that passes the probe before a write, and then closes the connection of the write.
async fn start_server_that_answers_only_reads() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut request = [0; 4096];
        while let Ok((mut stream, _)) = listener.accept().await {
            if stream.read(&mut request).await.is_ok() && request.starts_with(b"GET") {
                let _written = stream.write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n").await;
            }
        }
    });
    address
}

/// Returns a client that tries each endpoint only once.
fn client_without_retries(addresses: &[SocketAddr]) -> Client {
    client_with_retries(addresses, Duration::ZERO)
}

fn client_with_retries(addresses: &[SocketAddr], retry_time_max: Duration) -> Client {
    let options = ClientOptions { retry_time_max, ..ClientOptions::default() };
    Client::with(addresses.iter().map(SocketAddr::to_string), options).unwrap()
}

fn expect_problem(error: Error) -> client::Problem {
    match error {
        Error::Problem(problem) => *problem,
        other => panic!("{other}"),
    }
}

#[tokio::test]
async fn puts_gets_and_deletes_value() {
    let node = start_node().await;
    let client = client_without_retries(&[node.address]);
    let key = key("etc/hosts");
    let missing = client.get(&key).await.unwrap();
    assert_eq!((missing.value, missing.siblings, missing.context), (None, 0, None));
    assert_eq!(client.head(&key).await.unwrap().head, None);

    let options = PutOptions { content_type: Some("text/plain".into()), ..PutOptions::default() };
    let written = client.put_with(&key, "127.0.0.1", &options).await.unwrap();
    assert!(written.created && written.siblings == 1 && written.context.is_some());
    let read = client.get(&key).await.unwrap();
    let value = read.value.unwrap();
    assert_eq!((&value.bytes[..], &value.content_type[..]), (&b"127.0.0.1"[..], "text/plain"));
    assert_eq!(value.etag, written.etag);
    let head = client.head(&key).await.unwrap().head.unwrap();
    assert_eq!((head.size, head.etag, head.content_type), (9, value.etag, value.content_type));

    assert!(!client.put(&key, "").await.unwrap().created);
    assert!(client.get(&key).await.unwrap().value.unwrap().bytes.is_empty());
    let deleted = client.delete(&key, None).await.unwrap();
    assert!(deleted.siblings == 0 && deleted.context.is_some());
    let after_delete = client.get(&key).await.unwrap();
    assert!(
        after_delete.value.is_none() && after_delete.context.is_some(),
        "a deleted key must have a token"
    );
    assert!(client.head(&key).await.unwrap().context.is_some());
    assert!(client.get_siblings(&key).await.unwrap().siblings.is_empty());
}

#[tokio::test]
async fn adds_sibling_leaves_cluster_and_evicts_member() {
    let node = start_node().await;
    let client = client_without_retries(&[node.address]);
    let add = PutOptions { add: true, ..PutOptions::default() };
    client.put(&key("../k"), "one").await.unwrap();
    assert_eq!(client.put_with(&key("../k"), "two", &add).await.unwrap().siblings, 2);
    let leave_status = client.leave(false).await.unwrap();
    assert_eq!((leave_status.state, leave_status.keys_alone), (client::LeaveState::Leaving, Some(7)));
    assert_eq!(client.leave(true).await.unwrap().state, client::LeaveState::Left);
    assert_eq!(expect_problem(client.evict("b", false).await.unwrap_err()).slug(), "member-answers");
    let evicted = client.evict("b", true).await.unwrap();
    assert!(evicted.forced && evicted.last_identical.as_deref() == Some("2023-11-14T22:13:20.000Z"));
}

#[tokio::test]
async fn sends_read_and_write_options_to_node() {
    let node = start_node().await;
    let client = client_without_retries(&[node.address]);
    let key = key("../k");
    let timeout = Some(Duration::from_millis(1_500));
    let create_only =
        PutOptions { if_none_match: Some(Tags::Any), w: HowMany::All, timeout, ..PutOptions::default() };
    let etag = client.put_with(&key, "v", &create_only).await.unwrap().etag;
    let last_write_options = node.fake.state.lock().unwrap().last_write_options.clone();
    assert_eq!((last_write_options.w, last_write_options.timeout), (HowMany::All, timeout));
    let conflict = expect_problem(client.put_with(&key, "v", &create_only).await.unwrap_err());
    assert!(conflict.slug() == "condition-failed" && conflict.stored_nothing());

    let read_options = ReadOptions { r: HowMany::Quorum, timeout, context: Some("token".into()) };
    assert!(client.get_with(&key, &read_options).await.unwrap().value.is_some());
    assert_eq!(client.get_siblings_with(&key, &read_options).await.unwrap().siblings.len(), 1);
    let received = node.fake.state.lock().unwrap().last_read_options.clone();
    assert_eq!(
        (received.r, received.timeout, received.context),
        (read_options.r, read_options.timeout, read_options.context)
    );

    let stale = DeleteOptions { if_match: Some(Tags::one("e0")), ..DeleteOptions::default() };
    assert_eq!(expect_problem(client.delete_with(&key, &stale).await.unwrap_err()).status, 412);
    let tags = Tags::These(vec!["e0".into(), etag]);
    let current = DeleteOptions { if_match: Some(tags), w: HowMany::Quorum, ..DeleteOptions::default() };
    client.delete_with(&key, &current).await.unwrap();
    assert_eq!(node.fake.state.lock().unwrap().last_write_options.w, HowMany::Quorum);
}

/// `too-few-members` means that nothing was stored, so another node may take the write. `too-few-copies`
/// means that the write was stored, so it must not be sent again.
#[tokio::test]
async fn write_fails_over_on_too_few_members_but_not_on_too_few_copies() {
    let (node_a, node_b) = (start_node().await, start_node().await);
    let client = client_without_retries(&[node_a.address, node_b.address]);
    node_a.fake.inject_failure(InjectedFailure::Error(ServiceError::TooFewMembers {
        required: 2,
        live: 1,
        members: 3,
    }));
    client.put(&key("k"), "v").await.unwrap();
    assert_eq!(node_b.fake.values(b"k").len(), 1);
    node_b.fake.inject_failure(InjectedFailure::Error(ServiceError::TooFewCopies {
        stored: 1,
        required: 2,
        counts_zones: false,
    }));
    node_a.fake.state.lock().unwrap().failure = None;
    let too_few_copies = expect_problem(client.put(&key("l"), "v").await.unwrap_err());
    assert!(too_few_copies.slug() == "too-few-copies" && !too_few_copies.stored_nothing());
    assert!(node_a.fake.is_empty(), "the write must not be stored twice");
}

#[tokio::test]
async fn conditional_write_fails_over_if_undecided_but_not_if_its_outcome_is_unknown() {
    let (node_a, node_b) = (start_node().await, start_node().await);
    let client = Client::new([node_a.address, node_b.address].map(|address| address.to_string())).unwrap();
    let create = PutOptions { if_none_match: Some(Tags::Any), ..PutOptions::default() };
    node_a.fake.inject_failure(InjectedFailure::Error(ServiceError::Undecided));
    let written = client.put_with(&key("k"), "v", &create).await.unwrap();
    assert_eq!((written.fence, node_b.fake.values(b"k").len()), (Some(test_support::fake::FENCE), 1));
    let delete = DeleteOptions { if_match: Some(Tags::Any), ..DeleteOptions::default() };
    assert_eq!(client.delete_with(&key("k"), &delete).await.unwrap().fence, written.fence);

    node_a.fake.state.lock().unwrap().failure = None;
    node_b.fake.inject_failure(InjectedFailure::Error(ServiceError::OutcomeUnknown));
    let error = client.put_with(&key("l"), "v", &create).await.unwrap_err();
    assert!(matches!(error, Error::OutcomeUnknown(_)), "{error:?}");
    assert!(node_a.fake.is_empty(), "the write must not be repeated");
    assert_eq!(client.put(&key("m"), "v").await.unwrap().fence, None);
}

#[tokio::test]
async fn get_changed_waits_for_new_value() {
    let node = start_node().await;
    let client = client_without_retries(&[node.address]);
    let key = key("k");
    let (short, long) = (Duration::from_millis(20), Duration::from_secs(20));
    assert_eq!(client.get_changed(&key, None, short).await.unwrap(), None);
    // The long poll must be able to outlast the normal request timeout.
    let options = ClientOptions { request_time_max: Duration::from_millis(300), ..ClientOptions::default() };
    let short_timeout_client = Client::with([node.address.to_string()], options).unwrap();
    let spawn_long_poll = |etag: Option<String>| {
        let (client, key) = (short_timeout_client.clone(), key.clone());
        tokio::spawn(async move { client.get_changed(&key, etag.as_deref(), long).await })
    };
    let long_poll = spawn_long_poll(None);
    tokio::time::sleep(Duration::from_millis(500)).await;
    let etag = client.put(&key, "one").await.unwrap().etag;
    let read = long_poll.await.unwrap().unwrap().unwrap();
    assert_eq!(read.value.unwrap().bytes, "one");

    assert_eq!(client.get_changed(&key, Some(&etag), short).await.unwrap(), None);
    let long_poll = spawn_long_poll(Some(etag));
    client.delete(&key, None).await.unwrap();
    assert_eq!(long_poll.await.unwrap().unwrap().unwrap().value, None);
}

#[tokio::test]
async fn reports_expiry_of_value_with_ttl() {
    let node = start_node().await;
    let client = client_without_retries(&[node.address]);
    let expires = Some("2023-11-14T22:14:50.001Z".to_owned());
    for key in [key("a/b"), key("../x")] {
        *node.fake.state.lock().unwrap() = fake::FakeState::default();
        let options = PutOptions { ttl: Some(Duration::from_secs(90)), ..PutOptions::default() };
        assert_eq!(client.put_with(&key, "v", &options).await.unwrap().expires, expires);
        assert_eq!(client.get(&key).await.unwrap().value.unwrap().expires, expires);
        assert_eq!(client.head(&key).await.unwrap().head.unwrap().expires, expires);
        assert_eq!(client.get_siblings(&key).await.unwrap().siblings[0].expires, expires);
        assert_eq!(client.list(b"", None, 9).await.unwrap().items[0].expires, expires);
        assert_eq!(client.put(&key, "v").await.unwrap().expires, None);
        assert_eq!(client.get(&key).await.unwrap().value.unwrap().expires, None);
        let zero_ttl = PutOptions { ttl: Some(Duration::ZERO), ..PutOptions::default() };
        assert_eq!(
            expect_problem(client.put_with(&key, "v", &zero_ttl).await.unwrap_err()).slug(),
            "bad-ttl"
        );
    }
}

#[tokio::test]
async fn context_token_replaces_the_siblings_that_were_read() {
    let node = start_node().await;
    let client = client_without_retries(&[node.address]);
    let key = key("k/..");
    node.fake.add_sibling(key.as_bytes(), b"one", Some("text/plain"));
    node.fake.add_sibling(key.as_bytes(), b"\x00two", None);
    let read = client.get(&key).await.unwrap();
    assert_eq!((read.siblings, read.context), (2, None));
    let all = client.get_siblings(&key).await.unwrap();
    let values: Vec<_> = all.siblings.iter().map(|sibling| &sibling.value[..]).collect();
    assert_eq!(values, [&b"\x00two"[..], b"one"]);
    assert_eq!(all.siblings[1].content_type.as_deref(), Some("text/plain"));
    assert!(all.siblings[1].time.is_some());
    let options = PutOptions { context: all.context, ..PutOptions::default() };
    assert_eq!(client.put_with(&key, "merged", &options).await.unwrap().siblings, 1);
    node.fake.add_sibling(key.as_bytes(), b"late", None);
    let deleted = client.delete(&key, options.context.as_deref()).await.unwrap();
    assert_eq!((deleted.siblings, deleted.context), (2, None));
}

#[tokio::test]
async fn any_key_round_trips_unchanged() {
    let node = start_node().await;
    let client = client_without_retries(&[node.address]);
    let all_bytes: Vec<u8> = (0..=255).collect();
    for bytes in [
        &b"a b+c%2F?x=1&key=y#z"[..],
        b"..",
        b".",
        b"../../etc/passwd",
        b"a/../b",
        b"/",
        b"//",
        b"/a//b/",
        b"\\..\\",
        b"%2e%2e",
        &all_bytes,
        &[b'k'; 1024],
    ] {
        let key = key(bytes);
        client.put(&key, "v").await.unwrap();
        assert_eq!(node.fake.values(bytes), [b"v".to_vec()], "{key}");
        assert!(client.get(&key).await.unwrap().value.is_some());
        assert_eq!(client.head(&key).await.unwrap().siblings, 1);
        assert_eq!(client.get_siblings(&key).await.unwrap().siblings.len(), 1);
        client.delete(&key, None).await.unwrap();
        assert!(node.fake.values(bytes).is_empty());
    }
}

#[tokio::test]
async fn lists_keys_as_pages_and_as_stream() {
    let node = start_node().await;
    let client = client_without_retries(&[node.address]);
    for n in 0..2_500_u32 {
        node.fake.add_sibling(format!("a+/{n:04}").as_bytes(), b"xyz", None);
    }
    node.fake.add_sibling(b"b", b"", None);
    let page = client.list(b"a+/", None, 2).await.unwrap();
    assert_eq!(page.items[1].key, key("a+/0001"));
    assert_eq!((page.items[1].size, page.items[1].siblings), (3, 1));
    assert_eq!(page.next, Some(key("a+/0002")));
    let page = client.list(b"a+/", Some(b"a+/2499"), 1_000).await.unwrap();
    assert_eq!((page.items.len(), page.next), (1, None));
    let all: Vec<_> = client.keys(b"a+/").try_collect().await.unwrap();
    assert_eq!(all.len(), 2_500);
    assert!(all.is_sorted_by(|a, b| a.key < b.key));
    assert_eq!(client.keys(b"none").try_collect::<Vec<_>>().await.unwrap(), []);
    assert_eq!(expect_problem(client.list(b"", None, 0).await.unwrap_err()).slug(), "bad-limit");
}

#[tokio::test]
async fn decodes_cluster_view_readiness_and_health() {
    let node = start_node().await;
    let client = client_without_retries(&[node.address]);
    let view = client.cluster().await.unwrap();
    assert_eq!(view.members[1].liveness, Liveness::Suspect);
    assert_eq!(view.members[1].repair.as_deref(), Some("running"));
    assert_eq!(view.scrub.as_ref().and_then(|scrub| scrub.oldest_unverified_age_ms), Some(7_000));
    assert_eq!(view.members[0].last_identical.as_deref(), Some("2023-11-14T22:13:20.123Z"));
    let json = serde_json::to_value(&view).unwrap();
    assert_eq!(json["node"]["id"], "0000000000000001");
    assert_eq!(serde_json::from_value::<client::ClusterView>(json).unwrap(), view);

    assert!(client.ready().await.unwrap().ready && client.healthy().await.unwrap());
    node.fake.not_ready.store(true, Ordering::SeqCst);
    let readiness = client.ready().await.unwrap();
    assert!(!readiness.ready && readiness.reason.unwrap().contains("not joined"));
    assert!(client.healthy().await.unwrap());
}

#[tokio::test]
async fn maps_rejections_to_typed_errors() {
    let node = start_node().await;
    let client = client_without_retries(&[node.address]);
    let key = key("k");
    let rejection = expect_problem(client.put(&key, vec![0; 4 * 1024 * 1024]).await.unwrap_err());
    assert_eq!(
        (rejection.status, rejection.slug(), rejection.stored_nothing()),
        (413, "value-too-large", true)
    );
    assert!(rejection.detail.contains(&VALUE_BYTES_MAX.to_string()) && rejection.instance.is_some());
    let forged = PutOptions { context: Some("forged".into()), ..PutOptions::default() };
    assert_eq!(expect_problem(client.put_with(&key, "v", &forged).await.unwrap_err()).slug(), "bad-context");
    let invalid_header = PutOptions { context: Some("a\nb".into()), ..PutOptions::default() };
    assert!(matches!(client.put_with(&key, "v", &invalid_header).await, Err(Error::BadRequest { .. })));
    node.fake
        .inject_failure(InjectedFailure::Error(ServiceError::Timeout { reason: "The disk is slow.".into() }));
    let timed_out = expect_problem(client.put(&key, "v").await.unwrap_err());
    assert_eq!(
        (timed_out.slug(), timed_out.stored_nothing(), timed_out.retry_after_s),
        ("timed-out", false, None)
    );
    node.fake.inject_failure(InjectedFailure::Panic);
    assert_eq!(expect_problem(client.get(&key).await.unwrap_err()).status, 500);
    assert_eq!(expect_problem(client.head(&key).await.unwrap_err()).status, 500);
    assert!(node.fake.is_empty());
}

#[tokio::test]
async fn reads_and_writes_fail_over_to_available_endpoint() {
    let (node_a, node_b) = (start_node().await, start_node().await);
    let client = client_without_retries(&[unused_address(), node_a.address, node_b.address]);
    let key = key("k");
    client.put(&key, "v").await.unwrap();
    assert_eq!(node_a.fake.values(b"k"), [b"v".to_vec()]);
    // A node that is not ready stores nothing, so even a write fails over.
    node_a.fake.not_ready.store(true, Ordering::SeqCst);
    client.put(&key, "w").await.unwrap();
    assert_eq!(node_b.fake.values(b"k"), [b"w".to_vec()]);
    assert_eq!(client.get(&key).await.unwrap().value.unwrap().bytes, "w");
    // A read fails over after any server error.
    node_a.fake.not_ready.store(false, Ordering::SeqCst);
    node_b.fake.inject_failure(InjectedFailure::Error(ServiceError::WritesStopped {
        reason: "The disk failed.".into(),
    }));
    assert_eq!(client.get(&key).await.unwrap().value.unwrap().bytes, "v");
    node_a.fake.not_ready.store(true, Ordering::SeqCst);
    node_b.fake.not_ready.store(true, Ordering::SeqCst);
    let rejection = expect_problem(client.put(&key, "x").await.unwrap_err());
    assert_eq!(rejection.slug(), "not-ready", "a node's error takes precedence over a connection error");
}

#[tokio::test]
async fn retries_reads_but_not_writes() {
    let node = start_node().await;
    node.fake.not_ready.store(true, Ordering::SeqCst);
    let client = client_with_retries(&[unused_address(), node.address], Duration::from_secs(60));
    let key = key("k");
    assert_eq!(expect_problem(client.put(&key, "v").await.unwrap_err()).slug(), "not-ready");
    assert!(!client.ready().await.unwrap().ready, "a readiness check must not be retried");
    let (fake, call_count) = (Arc::clone(&node.fake), node.fake.call_count.load(Ordering::SeqCst));
    tokio::spawn(async move {
        while fake.call_count.load(Ordering::SeqCst) < call_count + 2 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        fake.not_ready.store(false, Ordering::SeqCst);
    });
    assert_eq!(client.get(&key).await.unwrap().value, None);
    // An error that is not transient is returned without a retry.
    node.fake.inject_failure(InjectedFailure::Panic);
    assert_eq!(expect_problem(client.get(&key).await.unwrap_err()).status, 500);
}

#[tokio::test]
async fn does_not_resend_write_that_may_have_been_stored() {
    let node_b = start_node().await;
    let foreign_server = start_canned_server("HTTP/1.1 500 Oops\r\ncontent-length: 4\r\n\r\noops").await;
    let closing_server = start_canned_server("").await;
    let key = key("k");
    let error = client_without_retries(&[foreign_server, node_b.address]).put(&key, "v").await.unwrap_err();
    assert!(matches!(error, Error::Decode { .. }), "{error}");
    let closing_on_write = start_server_that_answers_only_reads().await;
    let error = client_without_retries(&[closing_on_write, node_b.address]).put(&key, "v").await.unwrap_err();
    assert!(matches!(error, Error::Unreachable { sent: true, .. }), "{error}");
    let stopped = start_node().await;
    stopped.fake.inject_failure(InjectedFailure::Error(ServiceError::WritesStopped {
        reason: "The disk failed.".into(),
    }));
    let error =
        client_without_retries(&[stopped.address, node_b.address]).delete(&key, None).await.unwrap_err();
    assert_eq!(expect_problem(error).slug(), "writes-stopped");
    assert_eq!(node_b.fake.call_count.load(Ordering::SeqCst), 0);
    assert_eq!(
        client_without_retries(&[foreign_server, closing_server, node_b.address])
            .get(&key)
            .await
            .unwrap()
            .value,
        None
    );
}

#[tokio::test]
async fn reports_foreign_responses_and_unreachable_endpoints() {
    let key = key("k");
    for response in [
        "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi",
        "HTTP/1.1 404 Not Found\r\ncontent-length: 2\r\n\r\nno",
        "HTTP/1.1 302 Found\r\nlocation: /\r\ncontent-length: 0\r\n\r\n",
    ] {
        let client = client_without_retries(&[start_canned_server(response).await]);
        assert!(matches!(client.get(&key).await, Err(Error::Decode { .. })), "{response}");
        assert!(matches!(client.head(&key).await, Err(Error::Decode { .. })), "{response}");
        assert!(matches!(client.cluster().await, Err(Error::Decode { .. })), "{response}");
    }
    let error = client_without_retries(&[unused_address()]).get(&key).await.unwrap_err();
    assert!(matches!(error, Error::Unreachable { sent: false, .. }));
    assert!(error.to_string().contains("refused"), "{error}");
    assert!(matches!(Client::new([""; 0]), Err(Error::NoEndpoint)));
}

#[tokio::test]
async fn enforces_response_size_limit_and_request_timeout() {
    let node = start_node().await;
    let options =
        ClientOptions { retry_time_max: Duration::ZERO, answer_bytes_max: 100, ..ClientOptions::default() };
    let client = Client::with([node.address.to_string()], options.clone()).unwrap();
    let key = key("k");
    client.put(&key, vec![1; 101]).await.unwrap();
    assert!(matches!(client.get(&key).await, Err(Error::AnswerTooLarge { limit_bytes: 100, .. })));
    node.fake.inject_failure(InjectedFailure::Hang);
    let options = ClientOptions { request_time_max: Duration::from_millis(200), ..options };
    let client = Client::with([node.address.to_string()], options).unwrap();
    assert!(matches!(client.get(&key).await, Err(Error::Unreachable { sent: true, .. })));
}

#[tokio::test]
async fn lists_and_starts_repairs() {
    let node = start_node().await;
    let client = client_without_retries(&[node.address]);
    let repairs = client.repairs().await.unwrap();
    assert_eq!((repairs.node.as_str(), repairs.checks, repairs.repairs.len()), ("a", 7, 2));
    let running = &repairs.repairs[0];
    assert_eq!((running.phase, running.outcome), (RepairPhase::Exchanging, None));
    assert_eq!((running.method, running.remaining_ms), (Some(RepairMethod::Sketch), Some(1_500)));
    assert_eq!(repairs.repairs[1].outcome, Some(RepairOutcome::Aborted));
    assert_eq!(repairs.governor.as_ref().map(|governor| governor.brake), Some(Brake::Cap));
    // Serializing the decoded response must reproduce the node's JSON.
    let mut stream = tokio::net::TcpStream::connect(node.address).await.unwrap();
    stream.write_all(b"GET /v1/repairs HTTP/1.0\r\n\r\n").await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let (_, body) = response.split_once("\r\n\r\n").unwrap();
    let server_json: serde_json::Value = serde_json::from_str(body).unwrap();
    assert_eq!(serde_json::to_value(&repairs).unwrap(), server_json);

    let started = client.repair("b").await.unwrap();
    assert_eq!((started.peer.as_str(), started.since_ms), ("b", 1_700_000_000_000));
    for (peer, slug, status) in
        [("x\"y", "no-such-member", 404), ("c", "member-down", 409), ("a", "not-a-peer", 409)]
    {
        let rejection = expect_problem(client.repair(peer).await.unwrap_err());
        assert_eq!((rejection.slug(), rejection.status, rejection.stored_nothing()), (slug, status, true));
    }
    assert_eq!(node.fake.state.lock().unwrap().repair_requests, ["b", "x\"y", "c", "a"]);
}

#[tokio::test]
async fn decodes_unknown_enum_values_as_unknown() {
    let (phase, outcome, method) = ("\"napping\"", "\"bored\"", "\"guess\"");
    assert_eq!(serde_json::from_str::<RepairPhase>(phase).unwrap(), RepairPhase::Unknown);
    assert_eq!(serde_json::from_str::<RepairOutcome>(outcome).unwrap(), RepairOutcome::Unknown);
    assert_eq!(serde_json::from_str::<RepairMethod>(method).unwrap(), RepairMethod::Unknown);
}

#[tokio::test]
async fn isolation_drill_starts_only_when_allowed() {
    let node = start_node().await;
    let client = client_without_retries(&[node.address]);
    assert_eq!(client.drills().await.unwrap().isolated_until_ms, None);
    let drill = client.drill_isolate(Duration::from_millis(1_500)).await.unwrap();
    assert_eq!((drill.node.as_str(), drill.allowed, drill.remaining_ms), ("a", true, Some(1_500)));
    assert_eq!(client.drills().await.unwrap(), drill);
    let too_short = expect_problem(client.drill_isolate(Duration::from_millis(999)).await.unwrap_err());
    assert_eq!(too_short.slug(), "bad-field");
    node.fake.state.lock().unwrap().drills_disabled = true;
    let rejection = expect_problem(client.drill_isolate(Duration::from_secs(30)).await.unwrap_err());
    assert_eq!((rejection.slug(), rejection.status), ("drills-not-allowed", 403));
}

#[test]
fn client_is_secure_only_if_every_endpoint_uses_https() {
    assert!(!Client::new(["127.0.0.1:7710", "https://node.example"]).unwrap().is_secure());
    assert!(Client::new(["https://node.example"]).unwrap().is_secure());
}

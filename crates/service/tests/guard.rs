//! Tests that `ServiceHandle` enforces every permission without the help of a front end.

#![allow(clippy::unwrap_used, reason = "a panic is how a test reports a failure")]

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use api::{FollowRight, KeyRange, Show};
use bytes::Bytes;
use futures_util::StreamExt;
use model::{ClusterId, Entry, ExportEntry, ExportHeader, Key};
use service::{
    Access, AccessError, AccessPolicy, AccessTokenRequest, BatchOperation, BatchRequest, DeleteRequest,
    EventEncoder, ImportRequest, ListRequest, MetricsEncoder, PutRequest, REDACTED_DETAIL, REDACTED_URL,
    ReadOptions, Readiness, Rights, ServiceError, ServiceHandle, TreePath, ValidationError, WatchRequest,
    WriteOptions,
};
use test_support::fake::{FakeService, sample_follower_view};

type Handle = ServiceHandle<FakeService>;

const RESERVED_KEY: &str = "\0mangrove/token/web";
const ENCODER: EventEncoder = EventEncoder { name: "test", encode: |_| Bytes::from_static(b"event") };

const KEY_READS: &[&str] = &["get", "watch_key", "batch get"];
const KEY_WRITES: &[&str] = &["put", "delete", "batch put", "batch delete"];
const RANGE_READS: &[&str] = &["list", "count", "usage", "watch", "export"];
const RANGE_WRITES: &[&str] = &["delete_range", "count_deletable", "estimate_undo"];
const TOKEN_OPERATIONS: &[&str] =
    &["list_access_tokens", "create_access_token", "rotate_access_token", "revoke_access_token"];
const ADMIN_OPERATIONS: &[&str] = &[
    "import",
    "list_changes",
    "undo",
    "restore",
    "recorded_values",
    "purge_history",
    "tree_range",
    "compare",
    "start_repair",
    "leave_status",
    "leave",
    "evict",
    "isolate",
    "reset_followers",
];
const STATUS_READS: &[&str] = &[
    "cluster_view",
    "peer_views",
    "member_pairs",
    "repairs",
    "history",
    "drills",
    "write_metrics",
    "followers_view",
];

/// The fake accepts four tokens: `root` is an admin, `none` has no rights, `edge` may follow, and `web` may
/// read `app/` and write `app/web/`.
fn setup() -> (Arc<FakeService>, Handle) {
    let fake = Arc::new(FakeService::default());
    (Arc::clone(&fake), ServiceHandle::new(fake, AccessPolicy::RequireAccessToken))
}

fn to_key(name: &str) -> Key {
    Key::new(name.to_owned()).unwrap()
}

fn put_request(name: &str) -> PutRequest {
    let (key, value, options) = (to_key(name), Bytes::from("new"), WriteOptions::default());
    PutRequest { key, value, content_type: None, context: None, add_as_sibling: false, ttl: None, options }
}

fn watch_request(prefix: &str) -> WatchRequest {
    WatchRequest { prefix: prefix.into(), include_values: true, ..WatchRequest::default() }
}

fn import_request(names: &[&str]) -> ImportRequest {
    let to_entry = |name: &&str| ExportEntry { key: to_key(name), entry: Entry::default(), hash: [0; 16] };
    ImportRequest {
        author: Default::default(),
        header: ExportHeader { cluster: ClusterId([9; 16]), started_ms: 0, prefix: Vec::new() },
        entries: names.iter().map(to_entry).collect(),
        undelete: true,
        restore: true,
        includes_tokens: false,
        overwrites_possible_locks: false,
        dry_run: false,
    }
}

/// Calls an operation with `name` as its key or prefix.
async fn call(handle: &Handle, access: &Access, operation: &str, name: &str) -> Result<(), ServiceError> {
    let (key, range, path) = (to_key(name), KeyRange::prefix(name), TreePath { digit_count: 0, value: 0 });
    let delete = DeleteRequest { key: key.clone(), context: None, options: WriteOptions::default() };
    // The first operation is allowed for `web`, and must not run if the second one is refused.
    let batch = |operation| BatchRequest {
        operations: vec![BatchOperation::Put(put_request("app/web/first")), operation],
        ..BatchRequest::default()
    };
    match operation {
        "get" => handle.get(access, key, ReadOptions::default()).await.map(drop),
        "watch_key" => handle.watch_key(access, key).await.map(drop),
        "put" => handle.put(access, put_request(name)).await.map(drop),
        "delete" => handle.delete(access, delete).await.map(drop),
        "batch get" => handle.batch(access, batch(BatchOperation::Get(key, None))).await.map(drop),
        "batch put" => handle.batch(access, batch(BatchOperation::Put(put_request(name)))).await.map(drop),
        "batch delete" => handle.batch(access, batch(BatchOperation::Delete(delete))).await.map(drop),
        "list" => {
            let request =
                ListRequest { range, reverse: false, delimiter: Vec::new(), show: Show::Values, limit: 9 };
            handle.list(access, request).await.map(drop)
        }
        "count" => handle.count(access, vec![range]).await.map(drop),
        "usage" => {
            let request = service::UsageRequest { prefix: name.into(), limit: 9, ..Default::default() };
            handle.usage(access, request).await.map(drop)
        }
        "watch" => handle.watch(access, watch_request(name), ENCODER).await.map(drop),
        "delete_range" => handle
            .delete_range(access, service::RangeDeleteRequest { range, ..Default::default() })
            .await
            .map(drop),
        "estimate_undo" => handle.estimate_undo(access, range, 9).await.map(drop),
        "list_changes" => {
            handle.admin(access)?.list_changes(Default::default(), Duration::ZERO).await.map(drop)
        }
        "undo" => handle.admin(access)?.undo(Default::default()).await.map(drop),
        "restore" => handle.admin(access)?.restore(Default::default()).await.map(drop),
        "recorded_values" => {
            let key = model::Key::new(b"key".to_vec()).unwrap();
            handle
                .admin(access)?
                .recorded_values(api::history::ValuesQuery { id: String::new(), key, after: false })
                .await
                .map(drop)
        }
        "purge_history" => handle.admin(access)?.purge_history(name.into()).await.map(drop),
        "count_deletable" => handle.count_deletable(access, range).await.map(drop),
        "list_access_tokens" => handle.admin(access)?.list_access_tokens().await.map(drop),
        "create_access_token" => {
            let request = AccessTokenRequest { name: "new".into(), rights: Rights::default(), ttl: None };
            handle.admin(access)?.create_access_token(request).await.map(drop)
        }
        "rotate_access_token" => {
            handle.admin(access)?.rotate_access_token("web".into(), Duration::ZERO, None).await.map(drop)
        }
        "revoke_access_token" => handle.admin(access)?.revoke_access_token("web".into()).await.map(drop),
        "export" => handle.export(access, name.into()).await.map(drop),
        "import" => handle.admin(access)?.import(import_request(&[name])).await.map(drop),
        "tree_range" => handle.admin(access)?.tree_range(path).await.map(drop),
        "compare" => handle.admin(access)?.compare("b".into(), path).await.map(drop),
        "start_repair" => handle.admin(access)?.start_repair("b".into()).await.map(drop),
        "leave_status" => handle.admin(access)?.leave_status().await.map(drop),
        "leave" => handle.admin(access)?.leave(true).await.map(drop),
        "evict" => handle.admin(access)?.evict("b".into(), true).await.map(drop),
        "isolate" => handle.admin(access)?.isolate(Duration::from_secs(1)).map(drop),
        "reset_followers" => handle.admin(access)?.reset_followers(None).await.map(drop),
        "followers_view" => Ok(handle.followers_view(access).map(drop)?),
        "cluster_view" => Ok(handle.cluster_view(access).await.map(drop)?),
        "peer_views" => Ok(handle.peer_views(access).await.map(drop)?),
        "member_pairs" => Ok(handle.member_pairs(access).map(drop)?),
        "repairs" => Ok(handle.repairs(access).await.map(drop)?),
        "history" => Ok(handle.status_history(access).map(drop)?),
        "drills" => Ok(handle.drills(access).map(drop)?),
        "write_metrics" => Ok(handle.write_metrics(access, &mut MetricsEncoder::default()).await?),
        _ => panic!("unknown operation {operation}"),
    }
}

/// Asserts that the operation is refused without reaching the node, and returns the reason.
async fn refusal(
    fake: &FakeService,
    handle: &Handle,
    access: &Access,
    operation: &str,
    name: &str,
) -> AccessError {
    let call_counts = || (fake.call_count.load(SeqCst), fake.state.lock().unwrap().drill_requests.len());
    let before = call_counts();
    let result = call(handle, access, operation, name).await;
    assert_eq!(call_counts(), before, "{operation} on {name:?} reached the node");
    match result {
        Err(ServiceError::AccessDenied(error)) => error,
        other => panic!("{operation} on {name:?} returned {other:?}"),
    }
}

#[tokio::test]
async fn reserved_keys_cannot_be_read_or_written_even_by_admins() {
    let (fake, handle) = setup();
    fake.add_sibling(RESERVED_KEY.as_bytes(), b"secret", None);
    let (root, open) = (handle.authenticate("root").await.unwrap(), fake.unauthenticated_handle());
    for (handle, access) in [(&handle, root), (&open, open.unauthenticated_access())] {
        for operation in [KEY_READS, KEY_WRITES].concat() {
            assert_eq!(
                refusal(&fake, handle, &access, operation, RESERVED_KEY).await,
                AccessError::ReservedKey
            );
        }
    }
    assert_eq!(fake.values(RESERVED_KEY.as_bytes()), [b"secret"]);
}

#[tokio::test]
async fn import_skips_reserved_keys() {
    let (_, handle) = setup();
    let root = handle.authenticate("root").await.unwrap();
    // The fake reports every entry that reaches it as refused.
    let report =
        handle.admin(&root).unwrap().import(import_request(&["a", RESERVED_KEY, "b"])).await.unwrap();
    assert_eq!(report.refused.iter().map(|refused| refused.key.as_str()).collect::<Vec<_>>(), ["a", "b"]);
}

#[tokio::test]
async fn key_operations_need_their_permission_on_the_key() {
    let (fake, handle) = setup();
    let (web, none) = (handle.authenticate("web").await.unwrap(), handle.authenticate("none").await.unwrap());
    for (operations, allowed, forbidden) in [
        ([KEY_READS, RANGE_READS].concat(), "app/other", ["app", "etc/hosts"]),
        ([KEY_WRITES, RANGE_WRITES].concat(), "app/web/1", ["app/web", "app/other"]),
    ] {
        for operation in operations {
            assert_eq!(call(&handle, &web, operation, allowed).await, Ok(()), "{operation}");
            for (access, name) in [(&web, forbidden[0]), (&web, forbidden[1]), (&none, allowed)] {
                let error = refusal(&fake, &handle, access, operation, name).await;
                assert!(matches!(error, AccessError::Forbidden { .. }), "{operation} on {name}: {error}");
            }
        }
    }
}

#[tokio::test]
async fn administration_needs_admin_rights() {
    let (fake, handle) = setup();
    let (root, web) = (handle.authenticate("root").await.unwrap(), handle.authenticate("web").await.unwrap());
    for operation in [TOKEN_OPERATIONS, ADMIN_OPERATIONS].concat() {
        assert_eq!(call(&handle, &root, operation, "app/web/1").await, Ok(()), "{operation}");
        let error = refusal(&fake, &handle, &web, operation, "app/web/1").await;
        assert!(matches!(error, AccessError::Forbidden { .. }), "{operation}: {error}");
    }
}

#[tokio::test]
async fn every_operation_needs_an_access_token() {
    let (fake, handle) = setup();
    let (anonymous, none) = (handle.unauthenticated_access(), handle.authenticate("none").await.unwrap());
    let groups =
        [KEY_READS, KEY_WRITES, RANGE_READS, RANGE_WRITES, TOKEN_OPERATIONS, ADMIN_OPERATIONS, STATUS_READS];
    for operation in groups.concat() {
        assert_eq!(refusal(&fake, &handle, &anonymous, operation, "a").await, AccessError::Unauthenticated);
    }
    for operation in STATUS_READS {
        assert_eq!(call(&handle, &none, operation, "a").await, Ok(()), "{operation}");
    }
}

#[tokio::test]
async fn open_node_refuses_to_manage_access_tokens() {
    let (fake, _) = setup();
    let handle = fake.unauthenticated_handle();
    for operation in TOKEN_OPERATIONS {
        let error = refusal(&fake, &handle, &handle.unauthenticated_access(), operation, "a").await;
        assert_eq!(error, AccessError::AccessTokensDisabled);
    }
}

#[tokio::test]
async fn only_admins_see_why_the_node_is_not_ready() {
    let (fake, handle) = setup();
    fake.not_ready.store(true, SeqCst);
    for (access_token, is_redacted) in [("web", true), ("root", false)] {
        let access = handle.authenticate(access_token).await.unwrap();
        assert_eq!(handle.readiness(&access) == Readiness::NotReady(REDACTED_DETAIL.into()), is_redacted);
        for operation in [KEY_READS, KEY_WRITES, RANGE_READS, RANGE_WRITES].concat() {
            let error = call(&handle, &access, operation, "app/web/1").await.unwrap_err();
            assert_eq!(
                error == ServiceError::NotReady { reason: REDACTED_DETAIL.into() },
                is_redacted,
                "{operation}"
            );
        }
    }
}

#[tokio::test]
async fn failed_authentication_does_not_reveal_why_the_node_is_unavailable() {
    let (_, handle) = setup();
    for (access_token, expected) in [
        ("node-starting", ServiceError::NotReady { reason: REDACTED_DETAIL.into() }),
        ("store-stopped", ServiceError::WritesStopped { reason: REDACTED_DETAIL.into() }),
        ("unknown", ServiceError::BadAccessToken { reason: "the access token is unknown".into() }),
    ] {
        assert_eq!(handle.authenticate(access_token).await.err(), Some(expected));
    }
}

#[tokio::test]
async fn invalid_access_token_requests_do_not_reach_the_node() {
    use ValidationError::{InvalidAccessTokenName, TooManyPrefixes};
    let (fake, handle) = setup();
    let root = handle.authenticate("root").await.unwrap();
    let (longest, too_long) = ("a".repeat(63), "a".repeat(64));
    for (name, read_count, write_count, expected) in [
        (longest.as_str(), 16, 16, None),
        ("A.b_c-9", 0, 0, None),
        (too_long.as_str(), 0, 0, Some(InvalidAccessTokenName)),
        ("", 0, 0, Some(InvalidAccessTokenName)),
        ("..", 0, 0, Some(InvalidAccessTokenName)),
        ("a/b", 0, 0, Some(InvalidAccessTokenName)),
        ("new", 17, 0, Some(TooManyPrefixes { field: "read" })),
        ("new", 0, 17, Some(TooManyPrefixes { field: "write" })),
    ] {
        let prefixes = |count: usize| vec![b"app/".to_vec(); count];
        let rights = Rights { read: prefixes(read_count), write: prefixes(write_count), ..Rights::default() };
        let request = AccessTokenRequest { name: name.into(), rights, ttl: None };
        let calls_before = fake.call_count.load(SeqCst);
        let error = handle.admin(&root).unwrap().create_access_token(request).await.err();
        assert_eq!(error, expected.map(ServiceError::InvalidRequest), "{name:?}");
        assert_eq!(fake.call_count.load(SeqCst) == calls_before, expected.is_some(), "{name:?}");
    }
}

#[tokio::test]
async fn requests_with_invalid_timeouts_do_not_reach_the_node() {
    let (fake, handle) = setup();
    let root = handle.authenticate("root").await.unwrap();
    for (micros, is_valid) in [(999, false), (1_000, true), (20_000_000, true), (20_000_001, false)] {
        let timeout = Some(Duration::from_micros(micros));
        let options = WriteOptions { timeout, ..WriteOptions::default() };
        let put = PutRequest { options: options.clone(), ..put_request("a") };
        let delete = DeleteRequest { key: to_key("a"), context: None, options };
        let operations = vec![BatchOperation::Get(to_key("a"), None)];
        let calls_before = fake.call_count.load(SeqCst);
        let errors = [
            handle.put(&root, put).await.err(),
            handle.get(&root, to_key("a"), ReadOptions { timeout, ..ReadOptions::default() }).await.err(),
            handle.delete(&root, delete).await.err(),
            handle.batch(&root, BatchRequest { operations, timeout, ..BatchRequest::default() }).await.err(),
        ];
        let expected = (!is_valid).then_some(ServiceError::InvalidRequest(ValidationError::InvalidTimeout));
        assert!(errors.iter().all(|error| *error == expected), "{timeout:?}: {errors:?}");
        assert_eq!(fake.call_count.load(SeqCst) > calls_before, is_valid, "{timeout:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn watch_ends_when_its_access_token_is_revoked() {
    for is_revoked in [false, true] {
        let (fake, handle) = setup();
        let web = handle.authenticate("web").await.unwrap();
        let mut events = handle.watch(&web, watch_request("app/"), ENCODER).await.unwrap();
        assert!(events.next().await.is_some());
        fake.web_token_revoked.store(is_revoked, SeqCst);
        tokio::time::sleep(Duration::from_secs(6)).await;
        assert_eq!(events.next().await.is_none(), is_revoked);
    }
}

#[tokio::test]
async fn token_with_the_right_to_follow_cannot_write() {
    let (fake, handle) = setup();
    let root = handle.authenticate("root").await.unwrap();
    for follow in [Some(FollowRight::Leaf), Some(FollowRight::Relay)] {
        for (rights, is_valid) in [
            (Rights { follow, read: vec![Vec::new()], ..Rights::default() }, true),
            (Rights { follow, write: vec![b"app/".to_vec()], ..Rights::default() }, false),
            (Rights { follow, admin: true, ..Rights::default() }, false),
        ] {
            let calls_before = fake.call_count.load(SeqCst);
            let request = AccessTokenRequest { name: "new".into(), rights, ttl: None };
            let admin = handle.admin(&root).unwrap();
            let result = admin.create_access_token(request).await.map(|token| token.view.follow);
            let invalid = ServiceError::InvalidRequest(ValidationError::FollowWithWriteRights);
            assert_eq!(result, if is_valid { Ok(follow) } else { Err(invalid) });
            assert_eq!(fake.call_count.load(SeqCst) > calls_before, is_valid);
        }
    }
}

#[tokio::test]
async fn only_admins_see_the_urls_and_failure_details_of_a_follower() {
    let (fake, handle) = setup();
    fake.state.lock().unwrap().followers = sample_follower_view();
    let (root, web) = (handle.authenticate("root").await.unwrap(), handle.authenticate("web").await.unwrap());
    assert_eq!(handle.followers_view(&root), Ok(sample_follower_view()));
    let mut follower = handle.followers_view(&web).unwrap().follower.unwrap();
    assert_eq!(follower.member.take(), sample_follower_view().follower.unwrap().member);
    assert!(!format!("{follower:?}").contains(".example"), "{follower:?}");
    assert_eq!((follower.upstream.as_deref(), follower.depth), (Some(REDACTED_URL), Some(2)));
    let failure = follower.failures.first().unwrap();
    assert_eq!((failure.reason.as_str(), failure.detail.as_str()), ("watermark", REDACTED_DETAIL));
}

#[tokio::test]
async fn follower_does_not_learn_why_the_node_is_not_ready() {
    let (fake, handle) = setup();
    fake.not_ready.store(true, SeqCst);
    let error = handle.admit_follower(Some("edge"), Default::default()).await.err();
    assert_eq!(error, Some(ServiceError::NotReady { reason: REDACTED_DETAIL.into() }));
}

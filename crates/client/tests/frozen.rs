//! A compile-time check that the client's public API stays backward compatible with commit 37c3c73.
//!
//! This file uses the API as an application would. Additions to the API are fine. If the file stops
//! compiling, a change has broken compatibility: restore the previous name or type instead of editing this
//! file.
//!
//! Some of the public names are not standard terms:
//!
//! | Name | Meaning |
//! |---|---|
//! | `Forgetting` | The progress of tombstone garbage collection |
//! | `watermark`, `horizon` | The times up to which tombstones and expired values are removed |
//! | `WaitsFor`, `WaitsWhy` | The member that delays garbage collection, and the reason |
//! | `holds_until` | The time up to which a member has all of the cluster's data |
//! | `HowMany` | A consistency level |
//! | `Governor`, `Brake` | The throttle for repair, and the reason why it is throttling |
//! | `Drills` | The state of a simulated network partition |
//! | `Headed` | The result of a HEAD request |
//! | `dot` | The ID of a write |
//! | `brought`, `there` | The numbers of values that an import added, and that were already present |

#![allow(missing_docs, dead_code)]

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use client::*;
use futures_util::{Stream, TryStreamExt};
use model::{ClusterId, Key, NodeId, ShownHash};

/// Asserts that each struct has the listed fields with the listed types.
macro_rules! fields {
    ($($type:ident { $($field:ident: $field_type:ty),* })*) => {
        $(const _: fn(&$type) = |value| { $(let _: &$field_type = &value.$field;)* };)*
    };
}

fields! {
    ClusterView { cluster: Option<ClusterId>, node: NodeView, root: String, converged_at: Option<String>,
        difference_age_ms: Option<u64>, keys: u64, tombstones: u64, tree_bytes: u64, forgetting: Forgetting,
        scrub: Option<ScrubView>, damage: Option<DamageView>, quarantine_bytes: u64, disk_nearly_full: bool,
        members: Vec<MemberView>, removed: Vec<RemovedView> }
    RemovedView { id: NodeId, name: String, at: Option<String>, by: String }
    ScrubView { bytes_per_second: u64, running: bool, entries: u64, bytes: u64, passes: u64,
        oldest_unverified_age_ms: Option<u64> }
    DamageView { found_at: Option<String>, what: String, records: u64, held_again: u64, held_by_none: u64,
        healed: bool, kept_in: Option<String> }
    NodeView { ready: Option<bool>, reason: Option<String>, id: NodeId, name: String, version: String, wire:
        Option<[u8; 2]>, uptime_ms: u64, http: String, gossip: String }
    MemberView { id: NodeId, name: String, liveness: Liveness, leaving: bool, joined: Option<String>, root:
        Option<String>, last_identical: Option<String>, holds_until: Option<String>, clock_ahead_ms: u64,
        repair: Option<String>, refused: Option<String>, http: Option<String>, gossip: Option<String> }
    AgreementView { node: String, converged_at: Option<String>, difference_age_ms: Option<u64>, pairs:
        Vec<PairView> }
    PairView { ids: [String; 2], names: [String; 2], last_identical: Option<String> }
    Readiness { ready: bool, reason: Option<String> }
    Problem { kind: String, title: String, status: u16, detail: String, instance: Option<String>,
        retry_after_s: Option<u64>, context: Option<String> }
    Forgetting { on: bool, watermark: Option<String>, watermark_lag_ms: Option<u64>, waits_for:
        Option<WaitsFor>, horizon: Option<String>, behind: Option<String>, resurrections_blocked: u64,
        quarantined: u64, waiting: WaitingTombstones }
    WaitingTombstones { tombstones: u64, tombstone_bytes: u64, purged: u64, purged_bytes: u64 }
    WaitsFor { id: NodeId, name: String, since: Option<String>, why: Option<WaitsWhy> }
    Written { created: bool, siblings: usize, etag: String, context: Option<String>, expires: Option<String>
        }
    Deleted { siblings: usize, context: Option<String> }
    Read { value: Option<Value>, siblings: usize, context: Option<String> }
    Value { bytes: Bytes, content_type: String, etag: String, expires: Option<String> }
    Headed { head: Option<Head>, siblings: usize, context: Option<String> }
    Head { size: u64, content_type: String, etag: String, expires: Option<String> }
    Siblings { siblings: Vec<Sibling>, context: Option<String> }
    Sibling { value: Bytes, content_type: Option<String>, etag: String, dot: String, time: Option<String>,
        expires: Option<String> }
    Page { items: Vec<Listed>, next: Option<Key> }
    Listed { key: Key, size: u64, etag: String, content_type: Option<String>, dot: String, time:
        Option<String>, siblings: usize, expires: Option<String>, value: Option<Bytes> }
    Leave { node: String, node_id: NodeId, state: LeaveState, detail: String, waits_for: Vec<String>,
        keys_alone: Option<u64> }
    Evicted { member: String, member_id: NodeId, forced: bool, promised: Option<u64>, needed: Option<u64>,
        last_identical: Option<String>, detail: String }
    KeyRange { prefix: Vec<u8>, start: Option<Vec<u8>>, end: Option<Vec<u8>> }
    Listing { range: KeyRange, reverse: bool, delimiter: Vec<u8>, show: Show, limit: Option<u64> }
    RangeDeleted { keys: u64, next: Option<Key> }
    Repairs { node: String, node_id: NodeId, now_ms: u64, repairs: Vec<RepairSession>, checks: u64,
        outcomes: BTreeMap<String, u64>, failures: BTreeMap<String, u64>, totals: RepairTotals, governor:
        Option<Governor> }
    RepairTotals { sessions: u64, found: u64, sent: u64, received: u64, bytes_sent: u64, bytes_received: u64
        }
    RepairSession { id: String, peer: String, peer_id: NodeId, initiated: bool, started_ms: u64, elapsed_ms:
        u64, elapsed_us: u64, phase: RepairPhase, outcome: Option<RepairOutcome>, failure: Option<String>,
        method: Option<RepairMethod>, reason: String, estimate: u64, found: u64, sent: u64, received: u64,
        bytes_sent: u64, bytes_received: u64, bytes_find: u64, bytes_names: u64, bytes_ideal: u64,
        round_trips: u32, frames: u32, rate_bytes_per_second: u64, remaining_ms: Option<u64> }
    Governor { limit_bytes_per_second: Option<u64>, brake: Brake, reason: String, rate_bytes_per_second:
        u64, p99_us: Option<u64>, baseline_p99_us: Option<u64> }
    RepairBegun { peer: String, peer_id: NodeId, since_ms: u64 }
    Drills { node: String, allowed: bool, isolated_until_ms: Option<u64>, remaining_ms: Option<u64> }
    ClientOptions { connect_time_max: Duration, request_time_max: Duration, retry_time_max: Duration,
        answer_bytes_max: usize, token: Option<String>, authorities: Option<Vec<u8>> }
    PutOptions { content_type: Option<String>, context: Option<String>, ttl: Option<Duration>, add: bool, w:
        HowMany, timeout: Option<Duration>, if_match: Option<Tags>, if_none_match: Option<Tags> }
    DeleteOptions { context: Option<String>, w: HowMany, timeout: Option<Duration>, if_match: Option<Tags>,
        if_none_match: Option<Tags> }
    BatchOptions { w: HowMany, timeout: Option<Duration> }
    ReadOptions { r: HowMany, timeout: Option<Duration>, context: Option<String> }
    AccessTokenOptions { read: Vec<String>, write: Vec<String>, admin: bool, ttl: Option<Duration> }
    AccessToken { name: String, read: Vec<String>, write: Vec<String>, admin: bool, made: Option<String>,
        expires: Option<String> }
    NewAccessToken { view: AccessToken, token: String }
    ImportOptions { bring_back: bool, dry_run: bool }
    Imported { brought: u64, brought_back: u64, there: u64, newer: u64, deleted: u64, expired: u64, refused:
        Vec<Refused> }
    Refused { key: String, reason: String }
    TreeRange { cluster: ClusterId, node_id: NodeId, node: String, path: String, count: u64, hash:
        ShownHash, parts: Vec<TreePart>, entries: Option<Vec<TreeEntry>> }
    TreePart { count: u64, hash: ShownHash }
    TreeEntry { key: Key, hash: ShownHash }
    WatchOptions { values: bool, after: Option<String> }
    WatchEvent { id: Option<String>, change: Change }
}

/// Constructs values as applications do, with struct literals and defaults.
fn sample_operations(key: Key) -> Vec<Operation> {
    let ttl = Some(Duration::from_secs(1));
    let put = PutOptions { ttl, w: HowMany::All, if_none_match: Some(Tags::Any), ..PutOptions::default() };
    let delete =
        DeleteOptions { w: HowMany::Quorum, if_match: Some(Tags::one("etag")), ..DeleteOptions::default() };
    vec![
        Operation::Put { key: key.clone(), value: Bytes::new(), options: put },
        Operation::Get { key: key.clone() },
        Operation::Delete { key, options: delete },
    ]
}

/// Refers to every enum variant that applications may match on.
fn name_enum_variants() {
    let _ = [Liveness::Alive, Liveness::Suspect, Liveness::Down, Liveness::Left, Liveness::Unknown];
    let _ = [WaitsWhy::Down, WaitsWhy::Wire, WaitsWhy::Behind, WaitsWhy::Silent, WaitsWhy::Started];
    let _ = [WaitsWhy::Slow, WaitsWhy::Apart, WaitsWhy::Unknown];
    let _ = [LeaveState::Member, LeaveState::Leaving, LeaveState::Left];
    let _ = [RepairPhase::Opening, RepairPhase::Finding, RepairPhase::Exchanging, RepairPhase::Closing];
    let _ = [RepairPhase::Ended, RepairPhase::Unknown];
    let _ = [RepairMethod::Tree, RepairMethod::Sketch, RepairMethod::Bulk, RepairMethod::Unknown];
    let _ = [RepairOutcome::Identical, RepairOutcome::More, RepairOutcome::Busy, RepairOutcome::Aborted];
    let _ = [RepairOutcome::Failed, RepairOutcome::Unknown];
    let _ = [Brake::None, Brake::Cap, Brake::Foreground, Brake::Recovering, Brake::Floor, Brake::Unknown];
    let _ = [Show::Keys, Show::Heads, Show::Values];
}

fn match_enum_variants(error: &Error, row: Row, outcome: Outcome, change: Change) -> String {
    match row {
        Row::Key(key) | Row::Folder(key) => drop::<Key>(key),
        Row::Item(item) => drop::<Listed>(item),
    }
    match outcome {
        Outcome::Put(written) => drop::<Written>(written),
        Outcome::Get(read) => drop::<Read>(read),
        Outcome::Delete(deleted) => drop::<Deleted>(deleted),
    }
    match change {
        Change::Put { listed, value } => drop::<(Listed, Option<Bytes>)>((listed, value)),
        Change::Delete { key } => drop::<Key>(key),
        Change::Reset { reason } | Change::Disconnected { reason } => drop::<String>(reason),
    }
    match error {
        Error::BadEndpoint { endpoint, reason } | Error::Decode { endpoint, reason } => {
            format!("{endpoint} {reason}")
        }
        Error::Unreachable { endpoint, reason, sent } => format!("{endpoint} {reason} {sent}"),
        Error::AnswerTooLarge { endpoint, limit_bytes } => format!("{endpoint} {limit_bytes}"),
        Error::BadRequest { reason } => reason.clone(),
        Error::Problem(problem) => format!("{} {}", problem.slug(), problem.stored_nothing()),
        Error::NoEndpoint => with_causes(error),
    }
}

async fn call_key_methods(client: &Client, key: &Key) -> Result<(), Error> {
    let (put, delete, read) = (PutOptions::default(), DeleteOptions::default(), ReadOptions::default());
    let _: Written = client.put(key, "value").await?;
    let _: Written = client.put_with(key, vec![0], &put).await?;
    let _: Read = client.get(key).await?;
    let _: Read = client.get_with(key, &read).await?;
    let _: Option<Read> = client.get_changed(key, Some("etag"), Duration::from_secs(1)).await?;
    let _: Siblings = client.get_siblings(key).await?;
    let _: Siblings = client.get_siblings_with(key, &read).await?;
    let _: Headed = client.head(key).await?;
    let _: Deleted = client.delete(key, Some("context")).await?;
    let _: Deleted = client.delete_with(key, &delete).await?;
    let _: Vec<Result<Outcome, Problem>> = client.batch(&sample_operations(key.clone())).await?;
    let _: Vec<Result<Outcome, Problem>> =
        client.batch_with(&sample_operations(key.clone()), BatchOptions::default()).await?;
    let _: Bytes = client.batch_lines("{}", BatchOptions::default()).await?;
    Ok(())
}

async fn call_range_methods(client: &Client) -> Result<(), Error> {
    let range = KeyRange::prefix("a/");
    let _: Page = client.list(b"a/", Some(b"a/b"), 10).await?;
    let _: Vec<Listed> = client.keys(b"a/").try_collect().await?;
    let rows: Vec<Row> =
        client.list_stream(&Listing { range: range.clone(), ..Listing::default() }).try_collect().await?;
    let _: Vec<&Key> = rows.iter().map(Row::name).collect();
    let _: u64 = client.count(&range).await?;
    let _: RangeDeleted = client.delete_range(&range, false).await?;
    let _: u64 = client.delete_prefix(b"a/").await?;
    let export = assert_send_stream(client.export(b"a/").await?).try_collect::<Vec<Bytes>>().await?;
    let _: Imported = client.import(export.concat(), ImportOptions::default()).await?;
    let _: Option<WatchEvent> = client.watch(b"a/", WatchOptions::default()).await?.try_next().await?;
    Ok(())
}

fn assert_send_stream<T>(
    stream: impl Stream<Item = Result<T, Error>> + Send,
) -> impl Stream<Item = Result<T, Error>> + Send {
    stream
}

async fn call_cluster_methods(client: &Client) -> Result<(), Error> {
    let _: ClusterView = client.cluster().await?;
    let _: AgreementView = client.agreement().await?;
    let _: Readiness = client.ready().await?;
    let _: bool = client.healthy().await?;
    let _: TreeRange = client.tree("0a").await?;
    let repairs: Repairs = client.repairs().await?;
    let _: Vec<u64> = repairs.repairs.iter().map(RepairSession::bytes_total).collect();
    let _: RepairBegun = client.repair("n2").await?;
    let _: Drills = client.drills().await?;
    let _: Drills = client.drill_isolate(Duration::from_secs(1)).await?;
    let _: Leave = client.leaving().await?;
    let _: Leave = client.leave(false).await?;
    let _: Evicted = client.evict("n2", false).await?;
    let _: Vec<AccessToken> = client.tokens().await?;
    let _: NewAccessToken = client.make_token("web", &AccessTokenOptions::default()).await?;
    client.revoke_token("web").await
}

#[test]
fn client_constructors_are_unchanged() {
    let mixed_schemes: Client = Client::new(["127.0.0.1:7710", "https://node.example"]).unwrap();
    assert!(!mixed_schemes.is_secure());
    // The literal lists every field, so adding a field breaks this test just as it would break applications.
    let options = ClientOptions {
        connect_time_max: Duration::from_secs(2),
        request_time_max: Duration::from_secs(30),
        retry_time_max: Duration::from_secs(5),
        answer_bytes_max: 1 << 20,
        token: Some("token".to_owned()),
        authorities: None,
    };
    assert!(Client::with(vec!["https://node.example".to_owned()], options).unwrap().is_secure());
    let _: fn() -> Result<Client, Error> = Client::from_env;
}

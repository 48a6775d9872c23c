//! Tests exports, imports and Merkle tree queries, against the API router with an in-memory fake service.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use crate::support::{key, start_node, unused_address};
use client::{Client, Error};
use futures_util::TryStreamExt;
use service::ServiceError;
use test_support::fake::InjectedFailure;

fn client_for(addresses: &[SocketAddr]) -> Client {
    Client::new(addresses.iter().map(SocketAddr::to_string)).unwrap()
}

#[tokio::test]
async fn streams_exports_and_reports_import_counts() {
    let node = start_node().await;
    let client = client_for(&[unused_address(), node.address]);
    let export: Vec<_> = client.export(b"a b/").await.unwrap().chunks.try_collect().await.unwrap();
    assert_eq!(export.concat(), b"a b/rest");
    node.fake.export_fails.store(true, Ordering::SeqCst);
    // The connection may break before or after the response head arrives.
    let interrupted = async { client.export(b"").await?.chunks.try_collect::<Vec<_>>().await }.await;
    assert!(matches!(interrupted, Err(Error::Unreachable { sent: true, .. })), "{interrupted:?}");
    node.fake.inject_failure(InjectedFailure::Error(ServiceError::NotReady { reason: "behind".into() }));
    assert!(matches!(client.export(b"").await.map(drop), Err(Error::Problem(_))));
    node.fake.state.lock().unwrap().failure = None;

    let entry = model::ExportEntry { key: key("a b"), entry: model::Entry::default(), hash: [0; 16] };
    let header =
        model::ExportHeader { cluster: model::ClusterId([9; 16]), started_ms: 0, prefix: Vec::new() };
    let mut bytes = Vec::new();
    let mut writer = model::ExportWriter::start(&header, &mut bytes);
    writer.write_entry(&entry.key, &entry.entry, &entry.hash, &mut bytes);
    writer.finish(&[0; 16], &[], &mut bytes);
    let options = client::ImportOptions { bring_back: true, ..Default::default() };
    let imported = client.import(bytes.clone(), options).await.unwrap();
    assert_eq!((imported.brought, imported.there, imported.refused[0].key.as_str()), (1, 0, "a%20b"));
    let restored = client.restore(bytes, true).await.unwrap();
    assert_eq!((restored.brought, restored.restored, restored.there), (0, 1, 1));
}

#[tokio::test]
async fn reads_tree_range() {
    let node = start_node().await;
    let client = client_for(&[node.address]);
    client.put(&key("a b"), "x").await.unwrap();
    let range = client.tree("0f").await.unwrap();
    assert_eq!((range.path.as_str(), range.count, range.hash, range.parts.len()), ("0f", 1, [0xab; 16], 2));
    assert_eq!(range.entries.unwrap()[0].key, key("a b"));
    assert_eq!(client.tree("").await.unwrap().path, "");
}

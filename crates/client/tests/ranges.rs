//! Tests listings, range deletes and batches, against the API router with an in-memory fake service.

use std::sync::Arc;
use std::time::Duration;

use client::{
    BatchOptions, Client, DeleteOptions, Error, HowMany, KeyRange, Listing, Operation, Outcome, Problem,
    PutOptions, RangeDeleteOptions, Row, Show, Tags,
};
use futures_util::TryStreamExt;
use http_api::{RouterOptions, ServeOptions};
use model::Key;
use test_support::fake::FakeService;
use tokio::net::TcpListener;

fn key(name: impl AsRef<str>) -> Key {
    Key::new(name.as_ref().as_bytes().to_vec()).unwrap()
}

/// Starts a node with the given keys, each of which has its own name as its value. Returns a client whose
/// first endpoint is unreachable, and whose second endpoint is that node.
async fn client_with_keys(keys: impl Iterator<Item = String>) -> Client {
    let fake = Arc::new(FakeService::default());
    keys.for_each(|name| fake.add_sibling(name.as_bytes(), name.as_bytes(), None));
    let router = http_api::router(fake.unauthenticated_handle(), RouterOptions::default());
    let unused_address = test_support::ports::unused_address();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(http_api::serve(listener, router, ServeOptions::default(), std::future::pending()));
    Client::new([unused_address, address].map(|address| address.to_string())).unwrap()
}

async fn list_names(client: &Client, listing: &Listing) -> Vec<String> {
    let rows: Vec<Row> = client.list_stream(listing).try_collect().await.unwrap();
    rows.iter().map(|row| row.name().to_string()).collect()
}

#[tokio::test]
async fn listing_paginates_in_both_directions() {
    let all_keys: Vec<String> = (0..2_300).map(|number| format!("k/{number:04}")).collect();
    let client =
        client_with_keys(all_keys.iter().cloned().chain(["a/1".into(), "a/2".into(), "b".into()])).await;
    let mut listing = Listing { range: KeyRange::prefix("k/"), show: Show::Keys, ..Listing::default() };
    assert_eq!(list_names(&client, &listing).await, all_keys);
    listing.reverse = true;
    listing.limit = Some(1_500);
    let reversed: Vec<String> = all_keys.iter().rev().take(1_500).cloned().collect();
    assert_eq!(list_names(&client, &listing).await, reversed);
    listing.limit = Some(0);
    assert!(list_names(&client, &listing).await.is_empty());

    let delimited = Listing { delimiter: b"/".to_vec(), show: Show::Values, ..Listing::default() };
    let rows: Vec<Row> = client.list_stream(&delimited).try_collect().await.unwrap();
    let [Row::Folder(a), Row::Item(b), Row::Folder(k)] = rows.as_slice() else { panic!("{rows:?}") };
    assert_eq!((a, k), (&key("a/"), &key("k/")));
    assert!(b.key == key("b") && b.value.as_deref() == Some(b"b") && b.size == 1, "{b:?}");
}

#[tokio::test]
async fn counts_and_deletes_ranges() {
    let client = client_with_keys((0..30).map(|number| format!("k{number:02}"))).await;
    let range = KeyRange { start: Some(b"k05".to_vec()), end: Some(b"k10".to_vec()), ..KeyRange::default() };
    assert_eq!(client.count(&range).await.unwrap(), 5);
    let error = client.delete_range(&range, &RangeDeleteOptions::default()).await.unwrap_err();
    assert!(matches!(error, Error::BadRequest { .. }), "{error}");
    let options = RangeDeleteOptions { everything: true, ..RangeDeleteOptions::default() };
    let deleted = client.delete_range(&range, &options).await.unwrap();
    assert_eq!((deleted.keys, deleted.next), (5, None));
    assert_eq!(client.delete_prefix(b"k2").await.unwrap(), 10);
    assert_eq!(client.count(&KeyRange::default()).await.unwrap(), 15);
}

#[tokio::test]
async fn batch_returns_one_outcome_per_operation() {
    let client = client_with_keys(std::iter::empty()).await;
    let put = |options| Operation::Put { key: key("a b"), value: vec![0, 255].into(), options };
    let options = PutOptions {
        content_type: Some("x/y".into()),
        ttl: Some(Duration::from_secs(60)),
        ..PutOptions::default()
    };
    let forged = PutOptions { context: Some("forged".into()), ..PutOptions::default() };
    let get = Operation::Get { key: key("a b") };
    let delete = Operation::Delete { key: key("a b"), options: DeleteOptions::default() };
    let outcomes = client.batch(&[put(options), get.clone(), put(forged), delete, get]).await.unwrap();
    let [
        Ok(Outcome::Put(written)),
        Ok(Outcome::Get(read)),
        Err(problem),
        Ok(Outcome::Delete(deleted)),
        Ok(last),
    ] = outcomes.as_slice()
    else {
        panic!("{outcomes:?}")
    };
    let value = read.value.as_ref().unwrap();
    assert!(
        written.created && written.siblings == 1 && written.etag == value.etag && written.expires.is_some()
    );
    assert_eq!((&value.bytes[..], value.content_type.as_str()), (&[0, 255][..], "x/y"));
    assert_eq!((problem.slug(), problem.status), ("bad-context", 400));
    assert_eq!(deleted.siblings, 0);
    assert!(matches!(last, Outcome::Get(read) if read.value.is_none()), "{last:?}");
    let request_lines = "{\"op\":\"get\",\"key\":\"none\"}\n";
    let response_lines = client.batch_lines(request_lines, BatchOptions::default()).await.unwrap();
    assert!(
        response_lines.ends_with(b"}\n") && response_lines.starts_with(b"{\"key\":\"none\",\"status\":404")
    );
}

#[tokio::test]
async fn batch_takes_w_per_batch_and_conditions_per_write() {
    let client = client_with_keys(std::iter::empty()).await;
    let put = |if_none_match, w| {
        let options = PutOptions { if_none_match, w, ..PutOptions::default() };
        Operation::Put { key: key("a"), value: "1".into(), options }
    };
    let create_only = put(Some(Tags::Any), HowMany::default());
    let delete = |tag: &str| {
        let options = DeleteOptions { if_match: Some(Tags::one(tag)), ..DeleteOptions::default() };
        Operation::Delete { key: key("a"), options }
    };
    let options = BatchOptions { w: HowMany::Quorum, timeout: Some(Duration::from_secs(1)) };
    let operations = [create_only.clone(), create_only, delete("another"), delete("e1")];
    let outcomes = client.batch_with(&operations, options).await.unwrap();
    let status =
        |outcome: &Result<Outcome, Problem>| outcome.as_ref().map_or_else(|problem| problem.status, |_| 200);
    assert_eq!(outcomes.iter().map(status).collect::<Vec<_>>(), [200, 412, 412, 200]);
    let error = client.batch(&[put(None, HowMany::All)]).await.unwrap_err();
    assert!(matches!(error, Error::BadRequest { .. }), "{error}");
}

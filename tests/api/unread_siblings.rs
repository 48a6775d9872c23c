//! Tests that a client which reads one of several siblings can replace it, and never replaces the others.

use std::thread;

use hyper::Method;
use serde_json::{Value, json};

use crate::support::{Api, Cluster, Response, WAIT_TIMEOUT, wait_until};

const CONTEXT: &str = "mangrove-context";
/// The response headers that name a version, each with the request header that sends it back.
const VERSION_HEADERS: [(&str, &str); 2] = [(CONTEXT, CONTEXT), ("etag", "if-match")];

fn send(api: Api, method: Method, target: &str, headers: &[(&str, &str)], body: &str) -> Response {
    api.send(method, &format!("/v1/kv/{target}"), headers, body.to_owned()).unwrap()
}

fn add_siblings(api: Api, key: &str, values: &[&str]) {
    for value in values {
        assert!(send(api, Method::PUT, &format!("{key}?add=true"), &[], value).is_success());
    }
}

fn values(api: Api, key: &str) -> Vec<String> {
    api.siblings(key).values.into_iter().collect()
}

fn context_of(response: &Response) -> &str {
    response.header(CONTEXT).expect("the response has no context token")
}

fn run_batch(api: Api, operations: &[Value]) -> Value {
    let body = json!({"operations": operations}).to_string();
    api.send(Method::POST, "/v1/batch", &[("content-type", "application/json")], body).unwrap().json()["results"].clone()
}

#[test]
fn writes_replace_only_the_sibling_that_a_read_returned() {
    let mut cluster = Cluster::start(1, &["--followers-max", "1"]);
    let follower = cluster.add_follower("f1", &[0], &[]);
    cluster.nodes[follower].start_and_wait();
    let member = cluster.api(0);
    let reads =
        [(Method::GET, ""), (Method::HEAD, ""), (Method::GET, "?r=quorum"), (Method::GET, "?wait=10s")];
    for (node, api) in cluster.apis().into_iter().enumerate() {
        for (number, (method, query)) in reads.iter().enumerate() {
            for (response_header, request_header) in VERSION_HEADERS {
                let key = &format!("{node}/{number}/{request_header}");
                add_siblings(member, key, &["unread", "read"]);
                wait_until("both siblings", WAIT_TIMEOUT, || match api.try_siblings(key)?.values.len() {
                    2 => Ok(()),
                    count => Err(format!("{count} siblings")),
                });
                let write_after = |previous: &Response, method, body| {
                    send(
                        api,
                        method,
                        key,
                        &[(request_header, previous.header(response_header).unwrap())],
                        body,
                    )
                };
                let read = send(api, method.clone(), &format!("{key}{query}"), &[], "");
                let cached =
                    send(api, Method::GET, key, &[("if-none-match", read.header("etag").unwrap())], "");
                assert_eq!((cached.status, cached.header("etag")), (304, read.header("etag")));
                let first = write_after(&read, Method::PUT, "first");
                assert_eq!(values(member, key), ["first", "unread"], "{key}");
                let second = write_after(&first, Method::PUT, "second");
                assert_eq!(values(member, key), ["second", "unread"], "{key}");
                let deleted = write_after(&second, Method::DELETE, "");
                assert_eq!(values(member, key), ["unread"], "{key}");
                api.put_with_context(key, "third", context_of(&deleted));
                assert_eq!(values(member, key), ["third", "unread"], "{key}");
            }
        }
    }
}

#[test]
fn versions_from_batches_and_listings_spare_unread_siblings() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    let missing = run_batch(api, &[json!({"op": "get", "key": "k"})]);
    add_siblings(api, "k", &["unread"]);
    run_batch(api, &[json!({"op": "put", "key": "k", "text": "a", "context": missing[0]["context"]})]);
    let read = run_batch(api, &[json!({"op": "get", "key": "k"})]);
    run_batch(api, &[json!({"op": "put", "key": "k", "text": "b", "context": read[0]["context"]})]);
    assert_eq!(values(api, "k"), ["b", "unread"]);
    let listing = api.fetch("/v1/kv?prefix=k").unwrap().json();
    let put = |text| json!({"op": "put", "key": "k", "text": text, "if_match": listing["items"][0]["etag"]});
    let results = run_batch(api, &[put("c"), put("d")]);
    assert_eq!([&results[0]["status"], &results[1]["status"]], [204, 412]);
    assert_eq!(values(api, "k"), ["c", "unread"]);
}

#[test]
fn conditional_loops_lose_no_update_and_add_no_sibling() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    add_siblings(api, "k", &["unread", "0"]);
    let increment = || {
        wait_until("a conditional write succeeds", WAIT_TIMEOUT, || {
            let read = api.get("k");
            let next = (read.text().parse::<u32>().unwrap() + 1).to_string();
            let written = send(api, Method::PUT, "k", &[("if-match", read.header("etag").unwrap())], &next);
            if written.is_success() { Ok(()) } else { Err(written.text()) }
        });
    };
    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| (0..5).for_each(|_| increment()));
        }
    });
    assert_eq!(values(api, "k"), ["15", "unread"]);
}

#[test]
fn careful_client_can_go_on_after_a_merge_has_exceeded_the_limit_on_siblings() {
    let cluster = Cluster::start(2, super::quorum::NO_AUTO_REPLICATION);
    cluster.apis().into_iter().for_each(|api| add_siblings(api, "k", &["unread"; 33]));
    let api = cluster.api(0);
    wait_until("the siblings are merged", WAIT_TIMEOUT, || match api.fetch("/v1/kv/k?r=all")? {
        merged if merged.header("mangrove-siblings") == Some("66") => Ok(()),
        merged => Err(merged.text()),
    });
    for (response_header, request_header) in VERSION_HEADERS {
        let read = api.get("k");
        let written =
            send(api, Method::PUT, "k", &[(request_header, read.header(response_header).unwrap())], "new");
        assert_eq!(
            (written.status, written.header("mangrove-siblings")),
            (204, Some("66")),
            "{}",
            written.text()
        );
    }
    assert_eq!(send(api, Method::PUT, "k?add=true", &[], "more").status, 409);
}

#[test]
fn token_of_a_missing_or_expired_key_spares_a_concurrent_write() {
    let cluster = Cluster::start(1, &["--forget-deletes", "off"]);
    let api = cluster.api(0);
    // The expired values stay on the disk, and fill the key's limit on siblings.
    for _ in 0..63 {
        assert!(send(api, Method::PUT, "expired?add=true&ttl=1ms", &[], "old").is_success());
    }
    for key in ["missing", "expired"] {
        let read = wait_until("the key has no value", WAIT_TIMEOUT, || match api.get(key) {
            read if read.status == 404 => Ok(read),
            read => Err(read.text()),
        });
        api.put_with_context(key, "a", context_of(&read));
        api.put_with_context(key, "b", context_of(&read));
        assert_eq!(values(api, key), ["a", "b"]);
    }
}

#[test]
fn conditional_ttl_update_extends_an_unread_sibling_but_never_shortens_it() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    add_siblings(api, "k", &["unread", "read"]);
    assert!(send(api, Method::PATCH, "k?ttl=2h", &[], "").is_success());
    for (target, status) in [("k?ttl=1h", 409), ("k?ttl=3h", 204)] {
        let read = api.get("k");
        let updated = send(api, Method::PATCH, target, &[("if-match", read.header("etag").unwrap())], "");
        assert_eq!(updated.status, status, "{}", updated.text());
    }
}

#[test]
fn writes_to_a_large_hash_spare_what_was_not_read() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    let put_field = |field: u32| json!({"op": "put", "key": "k", "field": field.to_string(), "text": "v"});
    run_batch(api, &Vec::from_iter((0..200).map(put_field)));
    let read = api.get("k");
    run_batch(api, &[put_field(200)]);
    send(api, Method::DELETE, "k", &[(CONTEXT, context_of(&read))], "");
    assert_eq!(api.get("k").json(), json!({"fields": {"200": {"text": "v"}}}));

    run_batch(api, &Vec::from_iter((0..200).map(put_field)));
    add_siblings(api, "k", &["1"]);
    let etag = api.get("k").header("etag").unwrap().to_owned();
    let incremented = send(api, Method::PATCH, "k?incr=1", &[("if-match", &etag)], "");
    assert_eq!((incremented.text().as_str(), incremented.header("mangrove-siblings")), ("2", Some("2")));
    send(api, Method::DELETE, "k", &[(CONTEXT, context_of(&incremented))], "");
    assert_eq!(api.get("k").json()["fields"].as_object().unwrap().len(), 201);
}

#[test]
fn member_that_lacks_the_read_sibling_fetches_it_or_refuses_the_write() {
    let cluster = Cluster::start(2, super::quorum::NO_AUTO_REPLICATION);
    let (first, second) = (cluster.api(0), cluster.api(1));
    for key in ["fetched", "refused"] {
        add_siblings(first, key, &["unread", "read"]);
    }
    let (fetched, refused) = (first.get("fetched"), first.get("refused"));
    wait_until("the write is accepted", WAIT_TIMEOUT, || {
        let written = send(second, Method::PUT, "fetched", &[(CONTEXT, context_of(&fetched))], "new");
        if written.is_success() { Ok(()) } else { Err(written.text()) }
    });
    assert_eq!(values(second, "fetched"), ["new", "unread"]);

    cluster.nodes[0].pause();
    let deleted = send(second, Method::DELETE, "refused", &[(CONTEXT, context_of(&refused))], "");
    assert_eq!((deleted.status, deleted.problem_type().as_deref()), (503, Some("not-ready")));
    // The client can go on with a new read.
    second.put_with_context("refused", "new", context_of(&second.get("refused")));
    cluster.nodes[0].resume();
    let merged =
        wait_until("both members respond", WAIT_TIMEOUT, || match second.fetch("/v1/kv/refused?r=all")? {
            merged if merged.status == 200 => Ok(merged),
            merged => Err(merged.text()),
        });
    assert_eq!(merged.header("mangrove-siblings"), Some("3"));
}

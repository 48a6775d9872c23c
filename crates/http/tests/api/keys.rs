//! Tests PUT, GET, HEAD and DELETE on keys.

use test_support::fake::VALUE_BYTES_MAX;
use test_support::router::TestApi;

#[tokio::test]
async fn creates_reads_replaces_and_deletes_value() {
    let api = TestApi::new();
    let created = api.call("PUT", "/v1/kv/etc/hosts", &[("content-type", "text/plain")], "127.0.0.1").await;
    assert_eq!(created.status, 201);
    assert_eq!(created.header("etag"), Some("\"e1\""));
    assert_eq!(created.header("mangrove-siblings"), Some("1"));
    assert!(created.header("mangrove-context").is_some());
    assert!(created.body.is_empty());

    let read = api.get("/v1/kv/etc/hosts").await;
    assert_eq!(read.status, 200);
    assert_eq!(read.body, "127.0.0.1");
    assert_eq!(read.header("content-type"), Some("text/plain"));
    assert_eq!(read.header("etag"), Some("\"e1\""));
    assert_eq!(read.header("mangrove-siblings"), Some("1"));
    assert!(read.header("mangrove-context").is_some());
    assert_eq!(read.header("content-security-policy"), Some("sandbox"));

    let replaced = api.put("/v1/kv/etc/hosts", "::1").await;
    assert_eq!(replaced.status, 204);
    assert_eq!(replaced.header("etag"), Some("\"e2\""));
    let read = api.get("/v1/kv/etc/hosts").await;
    assert_eq!(
        (read.header("content-type"), &read.body[..]),
        (Some("application/octet-stream"), &b"::1"[..])
    );

    let deleted = api.call("DELETE", "/v1/kv/etc/hosts", &[], "").await;
    assert_eq!(deleted.status, 204);
    assert_eq!(deleted.header("mangrove-siblings"), Some("0"));
    let after_delete = api.get("/v1/kv/etc/hosts").await;
    after_delete.assert_problem(404, "key-not-found");
    assert!(after_delete.header("mangrove-context").is_some(), "a tombstone must have a context token");
    let created = api.put("/v1/kv/etc/hosts", "again").await;
    assert_eq!(created.status, 201);
}

#[tokio::test]
async fn missing_key_returns_404_without_context_token() {
    let api = TestApi::new();
    let response = api.get("/v1/kv/never%2fwritten%00").await;
    let document = response.assert_problem(404, "key-not-found");
    assert!(document["detail"].as_str().unwrap().contains("never/written%00"));
    assert_eq!(document["instance"], "/v1/kv/never%2fwritten%00");
    assert_eq!(response.header("mangrove-context"), None);
    assert_eq!(api.call("DELETE", "/v1/kv/never", &[], "").await.status, 204);
}

#[tokio::test]
async fn head_matches_get_without_body() {
    let api = TestApi::new();
    api.put("/v1/kv/a", "12345").await;
    for target in
        ["/v1/kv/a", "/v1/kv?key=a", "/v1/kv/a?siblings=true", "/v1/kv/none", "/v1/kv", "/v1/cluster"]
    {
        let get = api.get(target).await;
        let head = api.call("HEAD", target, &[], "").await;
        assert_eq!(head.status, get.status, "{target}");
        assert!(head.body.is_empty());
        assert_eq!(head.header("content-length"), Some(get.body.len().to_string().as_str()), "{target}");
        for name in ["etag", "content-type", "mangrove-siblings", "mangrove-context"] {
            assert_eq!(head.header(name), get.header(name), "{target} {name}");
        }
    }
}

#[tokio::test]
async fn returns_context_token_only_with_all_siblings() {
    let api = TestApi::new();
    api.fake.add_sibling(b"k", b"one", Some("text/plain"));
    api.fake.add_sibling(b"k", b"two", None);
    let winner_only = api.get("/v1/kv/k").await;
    assert_eq!((winner_only.status.as_u16(), &winner_only.body[..]), (200, &b"two"[..]));
    assert_eq!(winner_only.header("mangrove-siblings"), Some("2"));
    assert_eq!(winner_only.header("mangrove-context"), None);

    let all_siblings = api.get("/v1/kv/k?siblings=true").await;
    assert_eq!(all_siblings.header("mangrove-siblings"), Some("2"));
    assert_eq!(all_siblings.header("content-type"), Some("application/json"));
    let context_token = all_siblings.header("mangrove-context").unwrap().to_owned();
    let json = all_siblings.json();
    assert_eq!(json["key"], "k");
    assert_eq!(
        json["siblings"][1],
        serde_json::json!({
            "value": "b25l", "content_type": "text/plain", "etag": "e1",
            "dot": "1700000000001.0@0000000000000001", "time": "2023-11-14T22:13:20.001Z",
            "expires": null,
        })
    );
    assert_eq!(json["siblings"][0]["content_type"], serde_json::Value::Null);

    api.fake.add_sibling(b"k", b"three", None);
    let put_response = api.call("PUT", "/v1/kv/k", &[("mangrove-context", &context_token)], "merged").await;
    assert_eq!(put_response.status, 204);
    assert_eq!(put_response.header("mangrove-siblings"), Some("2"));
    assert_eq!(put_response.header("mangrove-context"), None, "the client has not seen every sibling");
    assert_eq!(api.fake.values(b"k"), [b"merged".to_vec(), b"three".to_vec()]);
    let deleted = api.call("DELETE", "/v1/kv/k", &[("mangrove-context", &context_token)], "").await;
    assert_eq!((deleted.status.as_u16(), deleted.header("mangrove-siblings")), (204, Some("2")));
    assert_eq!(deleted.header("mangrove-context"), None);
}

#[tokio::test]
async fn value_with_ttl_reports_expiry() {
    let api = TestApi::new();
    let put_response = api.put("/v1/kv/k?ttl=30s", "v").await;
    let expires = "2023-11-14T22:13:50.001Z";
    assert_eq!((put_response.status.as_u16(), put_response.header("mangrove-expires")), (201, Some(expires)));
    for target in ["/v1/kv/k", "/v1/kv?key=k"] {
        for method in ["GET", "HEAD"] {
            assert_eq!(api.call(method, target, &[], "").await.header("mangrove-expires"), Some(expires));
        }
    }
    let not_modified = api.call("GET", "/v1/kv/k", &[("if-none-match", "\"e1\"")], "").await;
    assert_eq!((not_modified.status.as_u16(), not_modified.header("mangrove-expires")), (304, Some(expires)));
    assert_eq!(api.get("/v1/kv/k?siblings=true").await.json()["siblings"][0]["expires"], expires);
    assert_eq!(api.get("/v1/kv").await.json()["items"][0]["expires"], expires);

    // A write without a TTL makes the value permanent.
    assert_eq!(api.put("/v1/kv?key=k", "v").await.header("mangrove-expires"), None);
    assert_eq!(api.get("/v1/kv/k").await.header("mangrove-expires"), None);
    assert_eq!(api.get("/v1/kv").await.json()["items"][0]["expires"], serde_json::Value::Null);
    let put_response = api.put("/v1/kv?key=k&ttl=7d", "v").await;
    assert_eq!(put_response.header("mangrove-expires"), Some("2023-11-21T22:13:20.003Z"));
}

#[tokio::test]
async fn rejects_invalid_ttl_with_example() {
    let api = TestApi::new();
    for ttl in ["", "30", "-1s", "s", "1.5", "30x", "forever", "%ff", "1e3s", "99999999999999999999d"] {
        let response = api.put(&format!("/v1/kv/k?ttl={ttl}"), "v").await;
        let document = response.assert_problem(400, "bad-ttl");
        assert!(document["detail"].as_str().unwrap().contains("ttl=30s"), "{ttl}");
    }
    // A zero TTL parses correctly, so the service rejects it rather than the HTTP layer.
    api.put("/v1/kv/k?ttl=0s", "v").await.assert_problem(400, "bad-ttl");
    assert!(api.fake.is_empty());
    api.put("/v1/kv/k?ttl=1s&ttl=2s", "v").await.assert_problem(400, "duplicate-parameter");
    api.get("/v1/kv/k?ttl=1s").await.assert_problem(400, "unknown-parameter");
    api.call("DELETE", "/v1/kv/k?ttl=1s", &[], "").await.assert_problem(400, "unknown-parameter");
}

#[tokio::test]
async fn key_may_contain_any_byte() {
    let api = TestApi::new();
    for (target, key) in [
        ("/v1/kv/a%2Fb", &b"a/b"[..]),
        ("/v1/kv//a//b/", b"/a//b/"),
        ("/v1/kv/../../etc/passwd", b"../../etc/passwd"),
        ("/v1/kv/.", b"."),
        ("/v1/kv/a+b", b"a+b"),
        ("/v1/kv/%00%01%ff%FE%25", b"\x00\x01\xff\xfe%"),
        ("/v1/kv/%C3%BC", "\u{fc}".as_bytes()),
        ("/v1/kv?key=../x/..", b"../x/.."),
        ("/v1/kv?key=c%2B%2b+c", b"c++ c"),
        ("/v1/kv?key=a=b", b"a=b"),
    ] {
        assert_eq!(api.put(target, "v").await.status, 201, "{target}");
        assert_eq!(api.fake.values(key), [b"v".to_vec()], "{target}");
        assert_eq!(api.get(target).await.body, "v");
        assert_eq!(api.call("DELETE", target, &[], "").await.status, 204);
        assert!(api.fake.values(key).is_empty());
    }
    let all_bytes: String = (0..=255).map(|byte| format!("%{byte:02X}")).collect();
    assert_eq!(api.put(&format!("/v1/kv/{all_bytes}"), "all").await.status, 201);
    assert_eq!(api.fake.values(&(0..=255).collect::<Vec<u8>>()), [b"all".to_vec()]);
    let longest_key = "%41".repeat(1024);
    assert_eq!(api.put(&format!("/v1/kv/{longest_key}"), "long").await.status, 201);
}

#[tokio::test]
async fn values_up_to_size_limit_round_trip() {
    let api = TestApi::new();
    for length in [0, 1, VALUE_BYTES_MAX - 1, VALUE_BYTES_MAX] {
        let value: Vec<u8> = (0..length).map(|index| (index % 251) as u8).collect();
        let target = format!("/v1/kv/of-{length}");
        assert_eq!(api.call("PUT", &target, &[], value.clone()).await.status, 201);
        assert!(api.get(&target).await.body == value, "{length}");
    }
}

#[tokio::test]
async fn matching_if_none_match_returns_304() {
    let api = TestApi::new();
    api.put("/v1/kv/a", "1").await;
    for (condition, status) in
        [("\"e1\"", 304), ("\"x\", W/\"e1\"", 304), ("*", 304), ("\"e2\"", 200), ("e1", 200), ("", 200)]
    {
        let response = api.call("GET", "/v1/kv/a", &[("if-none-match", condition)], "").await;
        assert_eq!(response.status, status, "{condition}");
        assert_eq!(response.header("etag"), Some("\"e1\""));
        assert_eq!(response.body.is_empty(), status == 304);
    }
}

#[tokio::test]
async fn listing_paginates_through_keys() {
    let api = TestApi::new();
    for key in ["a/1", "a/2", "a/%ff", "b"] {
        api.put(&format!("/v1/kv/{key}"), "xyz").await;
    }
    api.call("DELETE", "/v1/kv/a/2", &[], "").await;
    let item_keys = |json: &serde_json::Value| -> Vec<String> {
        json["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|item| item["key"].as_str().unwrap().to_owned())
            .collect()
    };
    let full_page = api.get("/v1/kv").await.json();
    assert_eq!(item_keys(&full_page), ["a/1", "a/%FF", "b"]);
    assert_eq!(full_page["next"], serde_json::Value::Null);
    assert_eq!(
        full_page["items"][0],
        serde_json::json!({
            "key": "a/1", "size": 3, "etag": "e1", "content_type": null, "siblings": 1, "expires": null,
            "dot": "1700000000001.0@0000000000000001", "time": "2023-11-14T22:13:20.001Z",
        })
    );
    assert_eq!(item_keys(&api.get("/v1/kv?prefix=a%2f").await.json()), ["a/1", "a/%FF"]);
    let first_page = api.get("/v1/kv?limit=1&prefix=a/").await.json();
    assert_eq!(first_page["next"], "a/%FF");
    let second_page = api.get("/v1/kv?limit=1&prefix=a/&start=a/%FF").await.json();
    assert_eq!(
        (item_keys(&second_page), &second_page["next"]),
        (vec!["a/%FF".to_owned()], &serde_json::Value::Null)
    );
    assert_eq!(item_keys(&api.get("/v1/kv?limit=1000&start=b").await.json()), ["b"]);
}

#[tokio::test]
async fn every_read_has_as_of_header() {
    let api = TestApi::new();
    api.put("/v1/kv/a", "v").await;
    for (method, target) in
        [("GET", "/v1/kv/a"), ("HEAD", "/v1/kv/a"), ("GET", "/v1/kv/a?siblings=true"), ("GET", "/v1/kv/none")]
    {
        let response = api.call(method, target, &[], "").await;
        let as_of = response.header("mangrove-as-of").unwrap();
        assert!(as_of.starts_with("2023-11-14T22:13:20"), "{method} {target}: {as_of}");
    }
    assert_eq!(api.put("/v1/kv/a", "w").await.header("mangrove-as-of"), None);
}

#[tokio::test]
async fn raw_returns_the_bare_value() {
    let api = TestApi::new();
    api.put("/v1/kv/a", "value").await;
    for target in ["/v1/kv/a?raw", "/v1/kv/a?raw=true", "/v1/kv/a?raw=1", "/v1/kv?key=a&raw"] {
        assert_eq!(api.get(target).await.text(), "value", "{target}");
    }
    api.get("/v1/kv/a?raw&siblings=true").await.assert_problem(400, "bad-parameter");
}

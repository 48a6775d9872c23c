//! Triggers the errors of docs/reference/errors.md on a real node and checks their status codes and problem types.

use hyper::Method;

use super::JSON;
use crate::support::{Api, Cluster, Response};

type Headers<'a> = &'a [(&'a str, &'a str)];

#[track_caller]
fn assert_problem(
    api: Api,
    method: &Method,
    target: &str,
    headers: Headers,
    body: &str,
    status: u16,
    problem_type: &str,
) -> Response {
    let response = api.send(method.clone(), target, headers, body.to_owned()).unwrap();
    let actual = (response.status, response.problem_type());
    assert_eq!(actual, (status, Some(problem_type.to_owned())), "{method} {target}: {}", response.text());
    response
}

pub fn check_all(cluster: &Cluster) {
    let [api1, api2, api3] = [0, 1, 2].map(|node| cluster.api(node));
    let (get, put, delete, post) = (&Method::GET, &Method::PUT, &Method::DELETE, &Method::POST);
    api1.put("k", "v");
    cluster.wait_everywhere("k", Some("v"));
    let foreign_context = api1.put("other", "v").header("mangrove-context").unwrap().to_owned();
    let (long_key_path, long_uri) =
        (format!("/v1/kv/{}", "k".repeat(1_025)), format!("/v1/kv/{}", "k".repeat(17_000)));
    let oversized = "h".repeat(33_000);
    let cases: &[(u16, &str, &Method, &str, Headers, &str)] = &[
        (400, "key-empty", put, "/v1/kv/", &[], "v"),
        (400, "key-too-long", get, &long_key_path, &[], ""),
        (400, "key-missing", put, "/v1/kv", &[], "v"),
        (400, "key-missing", delete, "/v1/kv", &[], ""),
        (400, "bad-percent-encoding", get, "/v1/kv/%z", &[], ""),
        (400, "unknown-parameter", put, "/v1/kv/k?tll=3s", &[], "v"),
        (400, "duplicate-parameter", get, "/v1/kv?limit=1&limit=2", &[], ""),
        (400, "bad-limit", get, "/v1/kv?limit=0", &[], ""),
        (400, "bad-context", put, "/v1/kv/k", &[("mangrove-context", &foreign_context)], "v"),
        (400, "bad-ttl", put, "/v1/kv/k?ttl=30", &[], "v"),
        (400, "bad-path", get, "/v1/tree/xyz", &[], ""),
        (
            400,
            "bad-export",
            post,
            "/v1/import",
            &[("content-type", "application/vnd.mangrove.export")],
            "none",
        ),
        (400, "bad-header", put, "/v1/kv/k", &[("if-match", "no-quotes")], "v"),
        (400, "bad-header", get, "/v1/watch", &[("last-event-id", "no id")], ""),
        (400, "bad-json", post, "/v1/batch", &[JSON], "["),
        (400, "unknown-field", post, "/v1/drills", &[JSON], r#"{"isolated": "30s"}"#),
        (400, "bad-field", post, "/v1/drills", &[JSON], r#"{"isolate": "1h"}"#),
        (404, "key-not-found", get, "/v1/kv/none", &[], ""),
        (404, "no-such-member", post, "/v1/repairs", &[JSON], r#"{"peer": "n9"}"#),
        (404, "no-such-route", get, "/v2/kv/k", &[], ""),
        (405, "method-not-allowed", post, "/v1/kv/k", &[], ""),
        (409, "not-so-many-members", put, "/v1/kv/k?w=4", &[], "v"),
        (409, "not-a-peer", post, "/v1/repairs", &[JSON], r#"{"peer": "n1"}"#),
        (409, "oneself", post, "/v1/cluster/evict", &[JSON], r#"{"member": "n1"}"#),
        (409, "member-answers", post, "/v1/cluster/evict", &[JSON], r#"{"member": "n2"}"#),
        (412, "condition-failed", delete, "/v1/kv/k", &[("if-match", "\"another\"")], ""),
        (413, "body-too-large", post, "/v1/drills", &[JSON], &oversized),
        (414, "uri-too-long", get, &long_uri, &[], ""),
        (415, "unsupported-encoding", put, "/v1/kv/k", &[("content-encoding", "gzip")], "v"),
        (415, "unsupported-media-type", post, "/v1/drills", &[], "{}"),
        (421, "unknown-host", get, "/v1/kv/k", &[("host", "store.example")], ""),
        (431, "headers-too-large", get, "/v1/kv/k", &[("x-long", &oversized)], ""),
        (
            501,
            "unsupported-condition",
            put,
            "/v1/kv/k",
            &[("if-unmodified-since", "Sun, 22 Nov 2026 13:36:15 GMT")],
            "v",
        ),
    ];
    for (status, problem_type, method, target, headers, body) in cases {
        assert_problem(api1, method, target, headers, body, *status, problem_type);
    }
    assert_problem(api3, post, "/v1/drills", &[JSON], r#"{"isolate": "30s"}"#, 403, "drills-not-allowed");
    assert_problem(api2, put, "/v1/kv/k", &[], &"v".repeat((1 << 20) + 1), 413, "value-too-large");
    for _ in 0..63 {
        api2.put("many?add=true", "v");
    }
    api2.put("many?add=true", "the last one");
    assert_problem(api2, put, "/v1/kv/many?add=true", &[], "one more", 409, "too-many-siblings");
    cluster.assert_everywhere("k", Some("v"));
}

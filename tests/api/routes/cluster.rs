//! Checks the routes for cluster operations, such as membership, repairs, drills and exports.

use hyper::Method;
use serde_json::{Value, json};

use super::{JSON, get_json, request, wait_until};
use crate::support::{Cluster, WAIT_TIMEOUT, operator_token, start_with_access_tokens};

const EXPORT: (&str, &str) = ("content-type", "application/vnd.mangrove.export");

pub fn view(cluster: &mut Cluster) {
    for (index, api) in cluster.apis().into_iter().enumerate() {
        // The root hash changes when tombstones are collected, so the comparison is retried.
        let view = wait_until("the view reports the common root", WAIT_TIMEOUT, || {
            let (root, view) = (cluster.wait_equal_roots(), get_json(api, "/v1/cluster"));
            if view["root"] == root { Ok(view) } else { Err(format!("{root}: {view:#}")) }
        });
        assert_eq!(
            (&view["node"]["name"], &view["node"]["ready"]),
            (&json!(format!("n{}", index + 1)), &json!(true))
        );
        let members = view["members"].as_array().unwrap();
        assert!(members.len() == 3 && members.iter().all(|member| member["liveness"] == "alive"), "{view:#}");
        assert!(view["removed"].as_array().unwrap().is_empty() && view["damage"].is_null(), "{view:#}");
    }
}

pub fn repairs(cluster: &mut Cluster) {
    let api3 = cluster.api(2);
    let accepted = request(api3, Method::POST, "/v1/repairs", &[JSON], r#"{"peer": "n1"}"#, 202).json();
    assert_eq!(accepted["peer"], "n1");
    wait_until("the requested session completes", WAIT_TIMEOUT, || {
        let repairs = get_json(api3, "/v1/repairs");
        let is_requested_session = |session: &serde_json::Value| {
            session["peer"] == "n1"
                && session["started_ms"].as_u64() >= accepted["since_ms"].as_u64()
                && session["outcome"] == "identical"
        };
        let is_listed = repairs["repairs"].as_array().unwrap().iter().any(is_requested_session);
        if is_listed && repairs["node"] == "n3" { Ok(()) } else { Err(format!("{repairs:#}")) }
    });
}

pub fn drills(cluster: &mut Cluster) {
    let [api1, api2, api3] = [0, 1, 2].map(|node| cluster.api(node));
    let isolate = |api, duration: &str, status| {
        request(api, Method::POST, "/v1/drills", &[JSON], &format!(r#"{{"isolate": "{duration}"}}"#), status)
    };
    assert_eq!(isolate(api3, "30s", 403).problem_type().as_deref(), Some("drills-not-allowed"));
    assert_eq!(get_json(api3, "/v1/drills")["allowed"], false);
    assert!(isolate(api2, "5m", 202).json()["remaining_ms"].as_u64() > Some(200_000));
    api1.put("drill/a", "from the majority");
    api2.put("drill/b", "from n2");
    assert_eq!((api1.get_text("drill/b"), api2.get_text("drill/a")), (None, None));
    assert!(get_json(api2, "/v1/drills")["isolated_until_ms"].is_u64());
    isolate(api2, "1s", 202);
    cluster.wait_everywhere("drill/a", Some("from the majority"));
    cluster.wait_everywhere("drill/b", Some("from n2"));
    assert!(get_json(api2, "/v1/drills")["isolated_until_ms"].is_null());
    for node in &cluster.nodes {
        node.wait_view("all alive again", |view| view.all_peers_are("alive"));
    }
}

pub fn followers(cluster: &mut Cluster) {
    let api = cluster.api(0);
    let view = get_json(api, "/v1/followers");
    assert!(view["node"] == "n1" && view["follower"].is_null(), "{view:#}");
    assert!(view["fleet"]["followers"] == 0 && view["slots"]["max"] == 0, "{view:#}");
    let reset = |body: &str, status| request(api, Method::POST, "/v1/followers/reset", &[JSON], body, status);
    let old_cluster = "0123456789abcdef0123456789abcdef";
    let response = reset(&json!({"replaces": old_cluster}).to_string(), 200).json();
    assert!(response["generation"].is_string() && response["replaces"] == old_cluster, "{response:#}");
    assert_eq!(reset(r#"{"replaces": "n1"}"#, 400).problem_type().as_deref(), Some("bad-field"));
}

pub fn roster(cluster: &mut Cluster) {
    let api = cluster.api(0);
    assert_eq!(get_json(api, "/v1/followers/roster")["followers"], json!([]));
    assert_eq!(get_json(api, "/v1/followers/wait")["complete"], true);
    let response = request(api, Method::POST, "/v1/followers/forget", &[JSON], r#"{"names": ["f1"]}"#, 200);
    assert_eq!(response.json()["unknown"], json!(["f1"]));
}

/// These nodes have no slots, so they reject the upgrade.
pub fn follow(cluster: &mut Cluster) {
    let problem_type = |headers: &[(&str, &str)], status| {
        request(cluster.api(0), Method::GET, "/v1/follow", headers, "", status).problem_type()
    };
    let upgrade = [("connection", "upgrade"), ("upgrade", "mangrove-follow/1")];
    assert_eq!(problem_type(&upgrade, 403).as_deref(), Some("followers-disabled"));
    assert_eq!(problem_type(&[], 426).as_deref(), Some("upgrade-required"));
}

pub fn tree(cluster: &mut Cluster) {
    request(cluster.api(0), Method::PUT, "/v1/kv/tree/a?w=all", &[], "v", 201);
    cluster.wait_equal_roots();
    // Nodes may collect earlier tombstones at different times or between two requests, so the comparison is
    // retried.
    wait_until("all nodes have identical subtrees", WAIT_TIMEOUT, || {
        let trees: Vec<_> = cluster.apis().into_iter().map(|api| get_json(api, "/v1/tree")).collect();
        let parts = trees[0]["parts"].as_array().unwrap();
        let matches_first =
            |tree: &Value| tree["hash"] == trees[0]["hash"] && tree["parts"] == trees[0]["parts"];
        let digit = parts.iter().position(|part| part["count"] != 0).unwrap();
        // One level down, each node's subtree must match the hash and count that its parent reported.
        let subtrees: Vec<_> =
            cluster.apis().into_iter().map(|api| get_json(api, &format!("/v1/tree/{digit:x}"))).collect();
        let matches_parent = |part: &Value| {
            let entries = part["entries"].as_array().map(|entries| json!(entries.len()));
            part["hash"] == parts[digit]["hash"]
                && part["count"] == parts[digit]["count"]
                && entries == Some(part["count"].clone())
        };
        let is_consistent = trees.iter().all(matches_first) && subtrees.iter().all(matches_parent);
        if is_consistent { Ok(()) } else { Err(format!("{trees:#?}\n{subtrees:#?}")) }
    });
}

pub fn export_import(cluster: &mut Cluster) {
    for key in ["a", "b", "c"] {
        request(cluster.api(0), Method::PUT, &format!("/v1/kv/transfer/{key}?w=all"), &[], key, 201);
    }
    let export = request(cluster.api(1), Method::GET, "/v1/export?prefix=transfer/", &[], "", 200);
    assert_eq!(export.header("content-type"), Some(EXPORT.1));
    request(cluster.api(0), Method::DELETE, "/v1/kv/transfer/a?w=all", &[], "", 204);
    request(cluster.api(0), Method::PUT, "/v1/kv/transfer/b?w=all", &[], "newer", 204);
    let import = |query: &str| {
        let (api, target) = (cluster.api(2), format!("/v1/import{query}"));
        let response = api.send(Method::POST, &target, &[EXPORT], export.body.clone()).unwrap();
        assert_eq!(response.status, 200, "{}", response.text());
        let report = response.json();
        ["brought", "brought_back", "there", "newer", "deleted"].map(|field| report[field].as_u64().unwrap())
    };
    assert_eq!(import(""), [0, 0, 1, 1, 1]);
    assert_eq!(import("?bring_back=true&dry_run=true"), [0, 1, 1, 1, 0]);
    cluster.assert_everywhere("transfer/a", None);
    assert_eq!(import("?bring_back=true"), [0, 1, 1, 1, 0]);
    cluster.wait_everywhere("transfer/a", Some("a"));
    cluster.assert_everywhere("transfer/b", Some("newer"));
}

pub fn recover(cluster: &mut Cluster) {
    request(cluster.api(0), Method::PUT, "/v1/kv/recover/a?w=all", &[], "a", 201);
    let export = request(cluster.api(0), Method::GET, "/v1/export?prefix=recover/", &[], "", 200);
    let recover = |target| cluster.api(1).send(Method::POST, target, &[EXPORT], export.body.clone()).unwrap();
    assert_eq!(recover("/v1/recover?replicated_until=1").json()["keys"][0]["values"][0], "there");
    assert_eq!(recover("/v1/recover?replicated_until=x").problem_type().as_deref(), Some("bad-parameter"));
}

pub fn quotas(cluster: &mut Cluster) {
    let api = cluster.api(0);
    let target = "/v1/quotas?prefix=q%FF/";
    let body = r#"{"limit_bytes": 100}"#;
    for invalid_body in ["{}", r#"{"limit_bytes": -1}"#, r#"{"limit_bytes": "1GiB"}"#] {
        request(api, Method::PUT, target, &[JSON], invalid_body, 400);
    }
    request(api, Method::PUT, "/v1/quotas", &[JSON], body, 400);
    for (length, status) in [(1_009, 400), (1_008, 404)] {
        request(api, Method::DELETE, &format!("/v1/quotas?prefix={}", "q".repeat(length)), &[], "", status);
    }
    let created = request(api, Method::PUT, target, &[JSON], body, 200).json();
    assert_eq!(created["quotas"][0]["prefix"], "q%FF/");
    assert_eq!(get_json(api, "/v1/quotas")["quotas"], created["quotas"]);
    request(api, Method::DELETE, target, &[], "", 204);
    request(api, Method::DELETE, target, &[], "", 404);
}

pub fn access_tokens(open_cluster: &mut Cluster) {
    let body = r#"{"name": "web", "read": [""], "write": ["app/"], "ttl": "1h"}"#;
    // A cluster without authentication refuses to create access tokens, because anyone could create one.
    request(open_cluster.api(0), Method::POST, "/v1/tokens", &[JSON], body, 403);
    let (cluster, secret) = start_with_access_tokens(3);
    let bearer = format!("Bearer {}", operator_token(&secret));
    let auth_header = ("authorization", bearer.as_str());
    let created = request(cluster.api(0), Method::POST, "/v1/tokens", &[JSON, auth_header], body, 201).json();
    assert!(created["token"].as_str().unwrap().starts_with("mangrove-token-web."), "{created}");
    let token_names = |api| {
        let listing = request(api, Method::GET, "/v1/tokens", &[auth_header], "", 200).json();
        let tokens = listing["tokens"].as_array().unwrap().iter();
        tokens.map(|entry| entry["name"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let wait_for_tokens = |api, expected: &[&str]| {
        wait_until("the node lists the expected tokens", WAIT_TIMEOUT, || match token_names(api) {
            actual if actual == expected => Ok(()),
            actual => Err(actual.join(", ")),
        });
    };
    wait_for_tokens(cluster.api(2), &["web"]);
    for (body, status) in [(r#"{"overlap": "soon"}"#, 400), (r#"{"admin": true}"#, 400), ("{}", 201)] {
        request(cluster.api(2), Method::POST, "/v1/tokens/web/rotate", &[JSON, auth_header], body, status);
    }
    wait_for_tokens(cluster.api(0), &["web", "web"]);
    request(cluster.api(2), Method::DELETE, "/v1/tokens/web", &[auth_header], "", 204);
    request(cluster.api(2), Method::DELETE, "/v1/tokens/web", &[auth_header], "", 404);
    wait_for_tokens(cluster.api(0), &[]);
}

pub fn metrics(cluster: &mut Cluster) {
    for api in cluster.apis() {
        let text = request(api, Method::GET, "/metrics", &[], "", 200).text();
        let metric_value = |series: &str| {
            let number = text.lines().find_map(|line| line.strip_prefix(series)?.trim().parse::<f64>().ok());
            number.unwrap_or_else(|| panic!("no {series} in {text}"))
        };
        assert_eq!(
            (metric_value("mangrove_serving "), metric_value("mangrove_members{state=\"alive\"}")),
            (1.0, 3.0)
        );
        assert_eq!(metric_value("mangrove_keys "), api.view().unwrap().keys as f64);
    }
}

pub fn dashboard(cluster: &mut Cluster) {
    for api in cluster.apis() {
        let page = request(api, Method::GET, "/", &[], "", 200);
        assert!(page.text().contains("<html") && page.text().contains("n3"), "{}", page.text());
    }
}

pub fn endpoints(cluster: &mut Cluster) {
    let mut expected: Vec<String> = cluster.nodes.iter().take(3).map(|node| node.url()).collect();
    expected.sort();
    wait_until("the node lists the URLs of all members", WAIT_TIMEOUT, || {
        let text = cluster.api(0).fetch("/v1/cluster/endpoints")?.text();
        let mut urls = serde_json::from_str::<api::EndpointsView>(&text).map_err(|_| text.clone())?.endpoints;
        urls.sort();
        if urls == expected { Ok(()) } else { Err(text) }
    });
}

/// Every node reports when each pair of members was last in sync, including pairs that it is not part of.
pub fn agreement(cluster: &mut Cluster) {
    for api in cluster.apis() {
        wait_until("every pair of members is verified in sync", WAIT_TIMEOUT, || {
            let view = get_json(api, "/v1/cluster/agreement");
            let pairs = view["pairs"].as_array().unwrap();
            let in_sync_pairs = pairs.iter().filter(|pair| pair["last_identical"].is_string()).count();
            if in_sync_pairs == 3 && view["converged_at"].is_string() {
                Ok(())
            } else {
                Err(view.to_string())
            }
        });
    }
}

pub fn openapi(cluster: &mut Cluster) {
    for api in cluster.apis() {
        let document = get_json(api, "/openapi.json");
        assert!(document["openapi"].as_str().unwrap().starts_with("3.1"));
        assert!(document["paths"]["/v1/kv/{key}"]["put"].is_object());
        let redirect = request(api, Method::GET, "/docs", &[], "", 308);
        assert_eq!(redirect.header("location"), Some("docs/"));
        assert!(request(api, Method::GET, "/docs/", &[], "", 200).text().contains("swagger"));
    }
}

pub fn health(cluster: &mut Cluster) {
    for api in cluster.apis() {
        assert_eq!(get_json(api, "/healthz"), json!({"healthy": true}));
        assert_eq!(get_json(api, "/readyz"), json!({"ready": true}));
    }
}

/// n3 hands over its data and leaves, and then n2 is evicted by force. Only n1 remains.
pub fn leave_and_evict(cluster: &mut Cluster) {
    let [api1, api2, api3] = [0, 1, 2].map(|node| cluster.api(node));
    assert_eq!(get_json(api3, "/v1/cluster/leave")["state"], "member");
    api3.put("left/a", "handed over");
    let leave_response = api3.send(Method::POST, "/v1/cluster/leave", &[JSON], "{}").unwrap();
    assert!([200, 202].contains(&leave_response.status), "{}", leave_response.text());
    assert_eq!(cluster.nodes[2].wait_exit().code(), Some(0));
    // n3 hands over to only one peer and notifies only one, so the update may still be spreading.
    cluster.wait_everywhere("left/a", Some("handed over"));
    cluster.nodes[0].wait_view("n3 removed", |view| view.members.len() == 2);

    let evict = |body: &str, status| request(api1, Method::POST, "/v1/cluster/evict", &[JSON], body, status);
    assert_eq!(evict(r#"{"member": "n2"}"#, 409).problem_type().as_deref(), Some("member-answers"));
    let eviction = evict(r#"{"member": "n2", "force": true}"#, 200).json();
    assert_eq!((&eviction["member"], &eviction["forced"]), (&json!("n2"), &json!(true)));
    wait_until("n2 learns of its eviction", WAIT_TIMEOUT, || match api2.fetch("/readyz")?.status {
        503 => Ok(()),
        status => Err(status.to_string()),
    });
    let removed = get_json(api1, "/v1/cluster")["removed"].clone();
    let names: Vec<&str> =
        removed.as_array().unwrap().iter().map(|member| member["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["n2", "n3"], "the most recent removal is listed first");
}

pub fn reports(cluster: &mut Cluster) {
    let report = r#"{"run":1,"uptime_ms":1,"state":"failed"}"#;
    request(cluster.api(0), Method::PUT, "/v1/reports/web/shop-1", &[JSON], report, 200);
    assert_eq!(get_json(cluster.api(0), "/v1/reports/web")["reports"][0]["agent"], "shop-1");
    assert!(get_json(cluster.api(1), "/v1/reports/web")["reports"][0].is_null());
}

pub fn history(cluster: &mut Cluster) {
    cluster.api(0).put("undone/a", "v");
    request(cluster.api(0), Method::DELETE, "/v1/kv?prefix=undone/", &[], "", 200);
    let listing = get_json(cluster.api(1), "/v1/history?prefix=undone/&range_deletes=true");
    let post = |target, body: &Value, status| {
        request(cluster.api(2), Method::POST, target, &[JSON], &body.to_string(), status).json()
    };
    assert_eq!(post("/v1/undo", &json!({"id": listing["changes"][0]["id"]}), 200)["restored"], 1);
    cluster.wait_everywhere("undone/a", Some("v"));
    let id = listing["changes"][0]["id"].as_str().unwrap();
    let recorded = get_json(cluster.api(1), &format!("/v1/history/values?id={id}&key=undone/a"));
    assert_eq!(recorded["values"][0]["text"], "v");
    post("/v1/history/restore", &json!({"prefix": "undone/", "to": id}), 409);
    assert_eq!(
        post("/v1/history/restore", &json!({"key": "undone/a", "to": id, "force": true}), 200)["unchanged"],
        1
    );
    assert_eq!(post("/v1/history/purge", &json!({"prefix": "undone/"}), 200)["purged"], 1);
    post("/v1/undo", &json!({"id": "n1-0"}), 404);
    post("/v1/history/purge", &json!({}), 400);
    for query in ["key=a&prefix=a", "key=", "since=1", "limit=0", "limit=1001", "start=x"] {
        request(cluster.api(0), Method::GET, &format!("/v1/history?{query}"), &[], "", 400);
    }
}

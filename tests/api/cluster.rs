//! The cluster itself: who belongs, what differs, repairs, drills, exports.

use hyper::Method;
use serde_json::{Value, json};

use super::{JSON, ask, get, until};
use crate::support::{Cluster, SOON, asking, operators_token};

const EXPORT: (&str, &str) = ("content-type", "application/vnd.mangrove.export");

pub fn view(cluster: &mut Cluster) {
    for (at, api) in cluster.apis().into_iter().enumerate() {
        // The root changes when tombstones leave the tree.
        let view = until("the root that all have", SOON, || {
            let (root, view) = (cluster.wait_equal_roots(), get(api, "/v1/cluster"));
            if view["root"] == root { Ok(view) } else { Err(format!("{root}: {view:#}")) }
        });
        assert_eq!(
            (&view["node"]["name"], &view["node"]["ready"]),
            (&json!(format!("n{}", at + 1)), &json!(true))
        );
        let members = view["members"].as_array().unwrap();
        assert!(members.len() == 3 && members.iter().all(|member| member["liveness"] == "alive"), "{view:#}");
        assert!(view["removed"].as_array().unwrap().is_empty() && view["damage"].is_null(), "{view:#}");
    }
}

pub fn repairs(cluster: &mut Cluster) {
    let three = cluster.api(2);
    let begun = ask(three, Method::POST, "/v1/repairs", &[JSON], r#"{"peer": "n1"}"#, 202).json();
    assert_eq!(begun["peer"], "n1");
    until("the session that was asked for", SOON, || {
        let shown = get(three, "/v1/repairs");
        let asked = |one: &serde_json::Value| {
            one["peer"] == "n1"
                && one["started_ms"].as_u64() >= begun["since_ms"].as_u64()
                && one["outcome"] == "identical"
        };
        let found = shown["repairs"].as_array().unwrap().iter().any(asked);
        if found && shown["node"] == "n3" { Ok(()) } else { Err(format!("{shown:#}")) }
    });
}

pub fn drills(cluster: &mut Cluster) {
    let [one, two, three] = [0, 1, 2].map(|node| cluster.api(node));
    let isolate = |api, time: &str, status| {
        ask(api, Method::POST, "/v1/drills", &[JSON], &format!(r#"{{"isolate": "{time}"}}"#), status)
    };
    assert_eq!(isolate(three, "30s", 403).problem().as_deref(), Some("drills-not-allowed"));
    assert_eq!(get(three, "/v1/drills")["allowed"], false);
    assert!(isolate(two, "5m", 202).json()["remaining_ms"].as_u64() > Some(200_000));
    one.put("drill/a", "of most");
    two.put("drill/b", "of n2");
    assert_eq!((one.text("drill/b"), two.text("drill/a")), (None, None));
    assert!(get(two, "/v1/drills")["isolated_until_ms"].is_u64());
    isolate(two, "1s", 202);
    cluster.wait_everywhere("drill/a", Some("of most"));
    cluster.wait_everywhere("drill/b", Some("of n2"));
    assert!(get(two, "/v1/drills")["isolated_until_ms"].is_null());
    for node in &cluster.nodes {
        node.wait_view("all alive again", |view| view.others_are("alive"));
    }
}

pub fn tree(cluster: &mut Cluster) {
    ask(cluster.api(0), Method::PUT, "/v1/kv/tree/a?w=all", &[], "v", 201);
    cluster.wait_equal_roots();
    // Deletes from before may leave the trees one after the other, and between two questions.
    until("the trees are the same, part by part", SOON, || {
        let trees: Vec<_> = cluster.apis().into_iter().map(|api| get(api, "/v1/tree")).collect();
        let parts = trees[0]["parts"].as_array().unwrap();
        let same = |tree: &Value| tree["hash"] == trees[0]["hash"] && tree["parts"] == trees[0]["parts"];
        let digit = parts.iter().position(|part| part["count"] != 0).unwrap();
        // Down by one digit, where each has what its part said.
        let below: Vec<_> =
            cluster.apis().into_iter().map(|api| get(api, &format!("/v1/tree/{digit:x}"))).collect();
        let as_said = |part: &Value| {
            let entries = part["entries"].as_array().map(|entries| json!(entries.len()));
            part["hash"] == parts[digit]["hash"]
                && part["count"] == parts[digit]["count"]
                && entries == Some(part["count"].clone())
        };
        let good = trees.iter().all(same) && below.iter().all(as_said);
        if good { Ok(()) } else { Err(format!("{trees:#?}\n{below:#?}")) }
    });
}

pub fn transfer(cluster: &mut Cluster) {
    for key in ["a", "b", "c"] {
        ask(cluster.api(0), Method::PUT, &format!("/v1/kv/transfer/{key}?w=all"), &[], key, 201);
    }
    let export = ask(cluster.api(1), Method::GET, "/v1/export?prefix=transfer/", &[], "", 200);
    assert_eq!(export.header("content-type"), Some(EXPORT.1));
    ask(cluster.api(0), Method::DELETE, "/v1/kv/transfer/a?w=all", &[], "", 204);
    ask(cluster.api(0), Method::PUT, "/v1/kv/transfer/b?w=all", &[], "newer", 204);
    let import = |query: &str| {
        let (api, target) = (cluster.api(2), format!("/v1/import{query}"));
        let answer = api.send(Method::POST, &target, &[EXPORT], export.body.clone()).unwrap();
        assert_eq!(answer.status, 200, "{}", answer.text());
        let told = answer.json();
        ["brought", "brought_back", "there", "newer", "deleted"].map(|field| told[field].as_u64().unwrap())
    };
    assert_eq!(import(""), [0, 0, 1, 1, 1]);
    assert_eq!(import("?bring_back=true&dry_run=true"), [0, 1, 1, 1, 0]);
    cluster.assert_everywhere("transfer/a", None);
    assert_eq!(import("?bring_back=true"), [0, 1, 1, 1, 0]);
    cluster.wait_everywhere("transfer/a", Some("a"));
    cluster.assert_everywhere("transfer/b", Some("newer"));
}

pub fn tokens(open: &mut Cluster) {
    let body = r#"{"name": "web", "read": [""], "write": ["app/"], "ttl": "1h"}"#;
    // Where nobody is asked who he is, anybody could make one.
    ask(open.api(0), Method::POST, "/v1/tokens", &[JSON], body, 403);
    let (cluster, secret) = asking(3);
    let bearer = format!("Bearer {}", operators_token(&secret));
    let operator = ("authorization", bearer.as_str());
    let made = ask(cluster.api(0), Method::POST, "/v1/tokens", &[JSON, operator], body, 201).json();
    assert!(made["token"].as_str().unwrap().starts_with("mangrove-token-web."), "{made}");
    let names = |api| {
        let told = ask(api, Method::GET, "/v1/tokens", &[operator], "", 200).json();
        let tokens = told["tokens"].as_array().unwrap().iter();
        tokens.map(|token| token["name"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let comes_to = |api, wanted: &[&str]| {
        until("all know the same tokens", SOON, || match names(api) {
            found if found == wanted => Ok(()),
            found => Err(found.join(", ")),
        });
    };
    comes_to(cluster.api(2), &["web"]);
    ask(cluster.api(2), Method::DELETE, "/v1/tokens/web", &[operator], "", 204);
    ask(cluster.api(2), Method::DELETE, "/v1/tokens/web", &[operator], "", 404);
    comes_to(cluster.api(0), &[]);
}

pub fn metrics(cluster: &mut Cluster) {
    for api in cluster.apis() {
        let text = ask(api, Method::GET, "/metrics", &[], "", 200).text();
        let shows = |series: &str| {
            let number = text.lines().find_map(|line| line.strip_prefix(series)?.trim().parse::<f64>().ok());
            number.unwrap_or_else(|| panic!("no {series} in {text}"))
        };
        assert_eq!((shows("mangrove_serving "), shows("mangrove_members{state=\"alive\"}")), (1.0, 3.0));
        assert_eq!(shows("mangrove_keys "), api.view().unwrap().keys as f64);
    }
}

pub fn dashboard(cluster: &mut Cluster) {
    for api in cluster.apis() {
        let page = ask(api, Method::GET, "/", &[], "", 200);
        assert!(page.text().contains("<html") && page.text().contains("n3"), "{}", page.text());
    }
}

/// Any node knows it of each two, those that it is none of, too.
pub fn agreement(cluster: &mut Cluster) {
    for api in cluster.apis() {
        until("each two members are known to agree", SOON, || {
            let view = get(api, "/v1/cluster/agreement");
            let pairs = view["pairs"].as_array().unwrap();
            let proven = pairs.iter().filter(|pair| pair["last_identical"].is_string()).count();
            if proven == 3 && view["converged_at"].is_string() { Ok(()) } else { Err(view.to_string()) }
        });
    }
}

pub fn described(cluster: &mut Cluster) {
    for api in cluster.apis() {
        let document = get(api, "/openapi.json");
        assert!(document["openapi"].as_str().unwrap().starts_with("3.1"));
        assert!(document["paths"]["/v1/kv/{key}"]["put"].is_object());
        let moved = ask(api, Method::GET, "/docs", &[], "", 308);
        assert_eq!(moved.header("location"), Some("docs/"));
        assert!(ask(api, Method::GET, "/docs/", &[], "", 200).text().contains("swagger"));
    }
}

pub fn health(cluster: &mut Cluster) {
    for api in cluster.apis() {
        assert_eq!(get(api, "/healthz"), json!({"healthy": true}));
        assert_eq!(get(api, "/readyz"), json!({"ready": true}));
    }
}

/// n3 hands over and goes, then n2 is removed by force: one is left, and has everything.
pub fn leave_and_evict(cluster: &mut Cluster) {
    let [one, two, three] = [0, 1, 2].map(|node| cluster.api(node));
    assert_eq!(get(three, "/v1/cluster/leave")["state"], "member");
    three.put("left/a", "handed over");
    let left = three.send(Method::POST, "/v1/cluster/leave", &[JSON], "{}").unwrap();
    assert!([200, 202].contains(&left.status), "{}", left.text());
    assert_eq!(cluster.nodes[2].wait_end().code(), Some(0));
    // It has handed over to one of the two, and told one.
    cluster.wait_everywhere("left/a", Some("handed over"));
    cluster.nodes[0].wait_view("n3 gone", |view| view.members.len() == 2);

    let evict = |body: &str, status| ask(one, Method::POST, "/v1/cluster/evict", &[JSON], body, status);
    assert_eq!(evict(r#"{"member": "n2"}"#, 409).problem().as_deref(), Some("member-answers"));
    let evicted = evict(r#"{"member": "n2", "force": true}"#, 200).json();
    assert_eq!((&evicted["member"], &evicted["forced"]), (&json!("n2"), &json!(true)));
    until("n2 knows", SOON, || match two.fetch("/readyz")?.status {
        503 => Ok(()),
        status => Err(status.to_string()),
    });
    let removed = get(one, "/v1/cluster")["removed"].clone();
    let names: Vec<&str> =
        removed.as_array().unwrap().iter().map(|one| one["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["n2", "n3"], "the latest first");
}

//! Tests every route in the tables of docs/reference/http.md and docs/reference/http-cluster.md over real HTTP.
//!
//! The checks run against three nodes, so that a write to one node can be verified on another.

mod cluster;
mod keys;
mod problems;

use std::path::Path;

use crate::support::{Api, Cluster, FAST_REPAIR, Response, wait_until};
use hyper::Method;
use serde_json::Value;

/// A check of the behaviour that one table row documents.
type Check = fn(&mut Cluster);

/// The check for each table row, keyed by the row's first column. The check that removes members must be
/// last.
const ROUTE_CHECKS: &[(&str, Check)] = &[
    ("`PUT /v1/kv/{key}`", keys::put),
    ("`GET`, `HEAD /v1/kv/{key}`", keys::get),
    ("`DELETE /v1/kv/{key}`", keys::delete),
    ("`PATCH /v1/kv/{key}`", keys::patch),
    ("`GET /v1/kv?prefix=&start=&end=&limit=`", keys::list),
    ("`DELETE /v1/kv?prefix=`", keys::delete_range),
    ("`GET /v1/usage?prefix=`", keys::usage),
    ("`POST /v1/batch`", keys::batch),
    ("`GET /v1/watch?prefix=`", keys::watch),
    ("`GET /v1/discovery/prometheus?prefix=`", keys::discovery),
    ("`GET /v1/kv/{key}?wait=30s`", keys::wait),
    ("`GET /`", cluster::dashboard),
    ("`GET /v1/cluster`", cluster::view),
    ("`GET /v1/cluster/agreement`", cluster::agreement),
    ("`GET /v1/cluster/endpoints`", cluster::endpoints),
    ("`GET /v1/repairs`, `POST /v1/repairs`", cluster::repairs),
    ("`GET /v1/drills`, `POST /v1/drills`", cluster::drills),
    ("`GET /v1/followers`, `POST /v1/followers/reset`", cluster::followers),
    ("`GET /v1/followers/roster`, `GET /v1/followers/wait`, `POST /v1/followers/forget`", cluster::roster),
    ("`GET /v1/follow`", cluster::follow),
    ("`GET /v1/reports/{name}`, `PUT /v1/reports/{name}/{agent}`", cluster::reports),
    ("`GET /v1/tree/{digits}`", cluster::tree),
    ("`GET /v1/export?prefix=`, `POST /v1/import`", cluster::export_import),
    (
        "`GET /v1/history`, `GET /v1/history/values`, `POST /v1/history/purge`, `POST /v1/history/restore`, `POST /v1/undo`",
        cluster::history,
    ),
    ("`POST /v1/recover`", cluster::recover),
    (
        "`GET`, `POST /v1/tokens`, `DELETE /v1/tokens/{name}`, `POST /v1/tokens/{name}/rotate`",
        cluster::access_tokens,
    ),
    ("`GET`, `PUT`, `DELETE /v1/quotas`", cluster::quotas),
    ("`GET /metrics`", cluster::metrics),
    ("`GET /openapi.json`, `GET /docs`", cluster::openapi),
    ("`GET /healthz`, `GET /readyz`", cluster::health),
    ("`GET`, `POST /v1/cluster/leave`, `POST /v1/cluster/evict`", cluster::leave_and_evict),
];

const JSON: (&str, &str) = ("content-type", "application/json");

/// Starts three nodes. Only the first two allow drills.
fn start_cluster() -> Cluster {
    let mut cluster = Cluster::new(3, FAST_REPAIR);
    cluster.nodes[..2].iter_mut().for_each(|node| node.flags.push("--allow-drills".to_owned()));
    cluster.start_all();
    cluster
}

/// Sends a request and asserts its status.
#[track_caller]
fn request(
    api: Api,
    method: Method,
    target: &str,
    headers: &[(&str, &str)],
    body: &str,
    status: u16,
) -> Response {
    let response = api.send(method.clone(), target, headers, body.to_owned()).unwrap();
    assert_eq!(response.status, status, "{method} {target}: {}", response.text());
    response
}

#[track_caller]
fn get_json(api: Api, target: &str) -> Value {
    request(api, Method::GET, target, &[], "", 200).json()
}

/// The pages that have a table of routes.
const DOC_PAGES: [&str; 2] = ["http.md", "http-cluster.md"];

/// Returns the first column of the route tables.
fn documented_routes() -> Vec<String> {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference");
    let routes_in_page = |page: &str| -> Vec<String> {
        let text = std::fs::read_to_string(docs.join(page)).unwrap();
        let table = text.lines().skip_while(|line| !line.starts_with("| request |")).skip(2);
        let rows = table.take_while(|line| line.starts_with("| "));
        rows.map(|line| line.split('|').nth(1).unwrap().trim().to_owned()).collect()
    };
    DOC_PAGES.into_iter().flat_map(routes_in_page).collect()
}

#[test]
fn every_documented_route_works() {
    let documented = documented_routes();
    let unchecked: Vec<&String> =
        documented.iter().filter(|route| !ROUTE_CHECKS.iter().any(|(checked, _)| checked == route)).collect();
    assert!(unchecked.is_empty(), "documented routes without a check: {unchecked:#?}");
    assert_eq!(documented.len(), ROUTE_CHECKS.len(), "a checked route is no longer documented");
    let mut cluster = start_cluster();
    for (route, check) in ROUTE_CHECKS {
        println!("{route}");
        check(&mut cluster);
    }
}

#[test]
fn errors_have_documented_problem_types() {
    problems::check_all(&start_cluster());
}

//! Tests that the client reads the responses of a later version, which may have further fields and values.

use api::{FollowRight, FollowerState, Liveness, RosterFilter};
use client::Client;
use serde::Serialize;
use serde_json::json;

use crate::support::manual::ManualServer;
use crate::support::start_node;

async fn client_of_current_node() -> Client {
    Client::new([start_node().await.address.to_string()]).unwrap()
}

/// Returns a client whose first request gets this response.
async fn client_of_newer_node(response: &impl Serialize) -> Client {
    let body = serde_json::to_string(response).unwrap();
    let server = ManualServer::start().await;
    let client = Client::new([server.address()]).unwrap();
    tokio::spawn(async move { drop(server.respond(200, &body).await) });
    client
}

#[tokio::test]
async fn cluster_view_ignores_added_fields() {
    let view = client_of_current_node().await.cluster().await.unwrap();
    let mut response = json!(view);
    response["added"] = json!(1);
    response["members"][0]["added"] = json!(2);
    assert_eq!(client_of_newer_node(&response).await.cluster().await.unwrap(), view);
}

#[tokio::test]
async fn cluster_view_accepts_unknown_warnings_and_states() {
    let mut response = json!(client_of_current_node().await.cluster().await.unwrap());
    response["node"]["warnings"] = json!([{ "type": "added", "since": null, "detail": "", "peer": "b" }]);
    response["members"][0]["liveness"] = json!("added");
    let view = client_of_newer_node(&response).await.cluster().await.unwrap();
    assert_eq!(view.node.warnings[0].kind, "added");
    assert_eq!(view.members[0].liveness, Liveness::Unknown);
}

#[tokio::test]
async fn token_ignores_added_fields_and_omits_absent_rights() {
    let plain =
        json!({ "name": "web", "read": ["a/"], "write": [], "admin": false, "made": null, "expires": null });
    let mut relay = plain.clone();
    relay["follow"] = json!("relay");
    relay["report"] = json!(true);
    relay["scope"] = json!(["a/"]);
    let mut response = json!({ "tokens": [plain, relay] });
    response["tokens"][0]["added"] = json!(1);

    let tokens = client_of_newer_node(&response).await.tokens().await.unwrap();
    assert_eq!(tokens[1].follow, Some(FollowRight::Relay));
    assert_eq!(json!(tokens), json!([plain, relay]));
}

#[tokio::test]
async fn roster_ignores_added_fields_and_accepts_unknown_warnings_and_states() {
    let follower = json!({
        "name": "edge", "state": "added", "version": "1.0.0", "relay": false, "last_seen": "2027-01-01T00:00:00Z",
        "warnings": [{ "type": "added", "detail": "" }], "added": 1,
    });
    let response = json!({ "node": "a", "counts": api::RosterCounts::default(), "followers": [follower] });
    let view = client_of_newer_node(&response).await.roster(&RosterFilter::default(), "", 10).await.unwrap();
    assert_eq!(view.followers[0].state, FollowerState::Unknown);
    assert_eq!(view.followers[0].warnings[0].kind, "added");
    assert_eq!(view.followers[0].scope, None);
}

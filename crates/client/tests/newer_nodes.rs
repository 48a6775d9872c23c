//! Shows how a later version adds to a response whose Rust type is frozen, and that this version's client still reads
//! that response. The types here stand for those of the later version.

use std::collections::BTreeSet;

use api::{
    ClusterView, FollowerState, Liveness, MemberView, RosterCounts, RosterEntry, RosterFilter, RosterView,
    WithReportRight,
};
use client::{AccessToken, Client};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::{PartialSchema, ToSchema};

use crate::support::manual::ManualServer;
use crate::support::start_node;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
struct ClusterDetails {
    #[serde(flatten)]
    view: ClusterView,
    #[serde(default)]
    added: u64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
struct MemberDetails<Time = String> {
    #[serde(flatten)]
    #[schema(value_type = MemberView, inline)]
    view: MemberView<Time>,
    #[serde(default)]
    added: u64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
struct TokenDetails {
    #[serde(flatten)]
    view: WithReportRight<AccessToken>,
    #[serde(default)]
    added: u64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
struct FollowerDetails {
    #[serde(flatten)]
    view: RosterEntry,
    #[serde(default)]
    added: u64,
}

/// Repeats the fields of `RosterView`, because flattening that type would write `followers` twice.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
struct RosterDetails {
    node: String,
    counts: RosterCounts,
    followers: Vec<FollowerDetails>,
    next: Option<String>,
}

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
    let details = ClusterDetails { view: view.clone(), added: 1 };
    let mut response = json!(details);
    response["members"][0] = json!(MemberDetails { view: view.members[0].clone(), added: 2 });
    assert_eq!([&response["added"], &response["members"][0]["added"]], [1, 2]);
    assert_eq!(client_of_newer_node(&response).await.cluster().await.unwrap(), view);

    assert_eq!(ClusterDetails::deserialize(response).unwrap(), details);
    assert_eq!(ClusterDetails::deserialize(json!(view)).unwrap(), ClusterDetails { view, added: 0 });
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
async fn token_ignores_added_fields() {
    let token =
        json!({ "name": "web", "read": ["a/"], "write": [], "admin": false, "made": null, "expires": null });
    let view = WithReportRight::<AccessToken>::deserialize(token).unwrap();
    let details = TokenDetails { view: view.clone(), added: 1 };
    let client = client_of_newer_node(&json!({ "tokens": [details] })).await;
    assert_eq!(client.tokens_with_report_rights().await.unwrap(), [view]);
    assert_eq!(TokenDetails::deserialize(json!(details)).unwrap(), details);
}

#[tokio::test]
async fn roster_ignores_added_fields_and_accepts_unknown_warnings_and_states() {
    let follower = json!({
        "name": "edge", "state": "added", "version": "1.0.0", "relay": false, "last_seen": "2027-01-01T00:00:00Z",
        "warnings": [{ "type": "added", "detail": "" }],
    });
    let entry = RosterEntry::deserialize(follower).unwrap();
    assert_eq!(entry.state, FollowerState::Unknown);
    let counts = RosterCounts::default();
    let followers = vec![FollowerDetails { view: entry.clone(), added: 1 }];
    let details = RosterDetails { node: "a".into(), counts, followers, next: None };

    let client = client_of_newer_node(&details).await;
    let view = client.roster(&RosterFilter::default(), "", 10).await.unwrap();
    assert_eq!(view, RosterView { node: "a".into(), counts, followers: vec![entry], next: None });
    assert_eq!(RosterDetails::deserialize(json!(details)).unwrap(), details);
    assert_eq!(RosterDetails::deserialize(json!(view)).unwrap().followers[0].added, 0);
}

/// The generator of `/openapi.json` merges the parts of an `allOf` into one object, unless one is a reference.
#[tokio::test]
async fn schema_has_the_frozen_and_the_added_fields_inline() {
    let view = client_of_current_node().await.cluster().await.unwrap().members.remove(0);
    let member = json!(MemberDetails { view, added: 1 });
    let schema = json!(MemberDetails::<String>::schema());
    let parts = schema["allOf"].as_array().unwrap();
    let described: BTreeSet<_> = parts.iter().flat_map(|part| field_names(&part["properties"])).collect();
    assert_eq!(described, field_names(&member));
}

fn field_names(object: &Value) -> BTreeSet<&String> {
    object.as_object().unwrap().keys().collect()
}

#[tokio::test]
async fn cluster_details_keep_every_field_of_the_view_and_accept_older_nodes() {
    let view = client_of_current_node().await.cluster().await.unwrap();
    let id = view.members[1].id;
    let mut response = json!(api::ClusterDetails::new(view.clone(), &[id]));
    let details = client_of_newer_node(&response).await.cluster_details().await.unwrap();
    assert_eq!(details.members_catching_up(), [id]);

    for member in response["members"].as_array_mut().unwrap() {
        for added in ["catching_up", "link_broken"] {
            member.as_object_mut().unwrap().remove(added).unwrap();
        }
    }
    assert_eq!(response, json!(view));
    let details = client_of_newer_node(&response).await.cluster_details().await.unwrap();
    assert_eq!(details.members_catching_up(), []);
    assert_eq!(details.into_view(), view);
}

//! The requests about the cluster and this node: how it stands, who belongs, repairs and drills.

use std::sync::Arc;

use api::{AgreementView, Health, LeaveState, Ready, WarningType};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;

use crate::app::{App, json_response};
use crate::body::{JsonBody, JsonFields};
use crate::middleware::AdmittedRequest;
use crate::problem::{Problem, ProblemKind, to_sentence};
use crate::service::Service;
use crate::target::NoQuery;
use crate::view::{ClusterView, Readiness};
use crate::{DRILL_DURATION_MAX, DRILL_DURATION_MIN};

/// The cluster as this node sees it.
pub(crate) async fn cluster<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
) -> Result<Response, Problem> {
    json_response(&access.redact_cluster_view(app.service.cluster_view().await))
}

/// When each two members were last proven identical.
pub(crate) async fn agreement<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
) -> Result<Response, Problem> {
    let ClusterView { node, converged_at, difference_age_ms, .. } = app.service.cluster_view().await;
    json_response(&AgreementView {
        node: node.name,
        converged_at,
        difference_age_ms,
        pairs: app.service.member_pairs(),
    })
}

/// The program runs and answers.
pub(crate) async fn health(_: NoQuery) -> Result<Response, Problem> {
    json_response(&Health { healthy: true })
}

/// The node serves reads and writes.
pub(crate) async fn ready<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
) -> Result<Response, Problem> {
    let reason = match app.service.readiness() {
        Readiness::Ready(warnings) => {
            let isolated = warnings.iter().find(|warning| warning.kind == WarningType::Isolated.name());
            match isolated.filter(|_| !app.options.ready_when_isolated) {
                None => {
                    return json_response(&Ready { ready: true, warnings: access.redact_warnings(warnings) });
                }
                Some(isolated) => isolated.detail.clone(),
            }
        }
        Readiness::NotReady(reason) => reason,
    };
    let detail = format!("{} Ask again, or use another node.", to_sentence(&reason));
    Err(Problem::retryable(ProblemKind::NotReady, detail))
}

// `/v1/cluster/leave` and `/v1/cluster/evict`: what an operator does about who belongs.

/// How far the answering node is that leaves its cluster, or would.
pub(crate) async fn leave_status<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
) -> Result<Response, Problem> {
    json_response(&app.service.leave_status().await?)
}

/// The answering node leaves its cluster. 200 once it has, 202 while it does.
pub(crate) async fn leave<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    let force = JsonFields::parse(&body, &["force"])?.take_bool("force")?;
    let view = app.service.leave(force).await?;
    if view.state == LeaveState::Left { json_response(&view) } else { accepted_response(&view) }
}

/// A member is removed for ever.
pub(crate) async fn evict<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    let mut fields = JsonFields::parse(&body, &["member", "force"])?;
    let member = fields.take_string("member", "n3")?;
    let force = fields.take_bool("force")?;
    json_response(&app.service.evict(member, force).await?)
}

// `/v1/drills`: faults that people make on purpose, to see what happens.

/// Shows what runs.
pub(crate) async fn drills<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
) -> Result<Response, Problem> {
    json_response(&app.service.drills())
}

/// Cuts the node off from the others for a while.
pub(crate) async fn isolate<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    let duration = JsonFields::parse(&body, &["isolate"])?.take_duration(
        "isolate",
        DRILL_DURATION_MIN,
        DRILL_DURATION_MAX,
    )?;
    accepted_response(&app.service.isolate(duration)?)
}

// `/v1/repairs`: what repair does, and a session begun by hand.

/// Shows the sessions.
pub(crate) async fn repairs<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
) -> Result<Response, Problem> {
    json_response(&app.service.repairs().await)
}

/// Begins a session.
pub(crate) async fn start_repair<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    let peer = JsonFields::parse(&body, &["peer"])?.take_string("peer", "n2")?;
    accepted_response(&app.service.start_repair(peer).await?)
}

/// An answer to what has begun and is not done yet.
fn accepted_response(body: &impl serde::Serialize) -> Result<Response, Problem> {
    let mut response = json_response(body)?;
    *response.status_mut() = StatusCode::ACCEPTED;
    Ok(response)
}

#[cfg(test)]
pub(crate) mod spec {
    use crate::openapi::builder::*;
    use api::{AgreementView, ClusterView, Drills, Evicted, Health, Leave, Ready, RepairBegun, Repairs};

    pub(crate) fn operations() -> Vec<Endpoint> {
        let ready_description = "503 with the reason while the node has not joined, is behind, leaves or stops, and, where its settings want that, while \
             it is isolated. `warnings` is left out where there are none. For load balancers.";
        vec![
            Endpoint("/v1/cluster", Get, cluster()),
            Endpoint("/v1/cluster/agreement", Get, agreement()),
            Endpoint("/v1/cluster/leave", Get, leave_status()),
            Endpoint("/v1/cluster/leave", Post, leave()),
            Endpoint("/v1/cluster/evict", Post, evict()),
            Endpoint("/v1/repairs", Get, repairs()),
            Endpoint("/v1/repairs", Post, start_repair()),
            Endpoint("/v1/drills", Get, drills()),
            Endpoint("/v1/drills", Post, isolate()),
            Endpoint(
                "/healthz",
                Get,
                OperationSpec::tool("health", "Whether the program runs", "")
                    .json_response::<Health>("It does."),
            ),
            Endpoint(
                "/readyz",
                Get,
                OperationSpec::tool("ready", "Whether the node serves reads and writes", ready_description)
                    .json_response::<Ready>("It does.")
                    .problems(&[&[NotReady]]),
            ),
        ]
    }

    fn cluster() -> OperationSpec {
        let description = "Members, liveness, roots, when they were last proven identical, and how far deletes are forgotten.";
        OperationSpec::new("cluster", "The cluster as this node sees it", description)
            .tag(tag::CLUSTER)
            .json_response::<ClusterView>("The cluster.")
            .problems(&[STATUS_PROBLEMS])
    }

    fn agreement() -> OperationSpec {
        let description = "For each two members when they were last proven identical, as far as the node that answers has heard, and since when all are.";
        OperationSpec::new("agreement", "Whether the members agree, and since when", description)
            .tag(tag::CLUSTER)
            .json_response::<AgreementView>("The agreement.")
            .problems(&[STATUS_PROBLEMS])
    }

    fn leave_status() -> OperationSpec {
        OperationSpec::new("leaving", "How far this node is that leaves", "")
            .tag(tag::CLUSTER)
            .json_response::<Leave>("What it does, or waits for.")
            .problems(&[STATUS_PROBLEMS, &[NotAMember, NotReady]])
    }

    fn leave() -> OperationSpec {
        let description = "The node hands over what it holds, and ends. Ask again to see how far it is.";
        OperationSpec::new("leave", "Have this node leave the cluster", description)
            .tag(tag::CLUSTER)
            .request_body(
                "`force`: at once, handing nothing over.",
                [json_with_schema(strict_object().property("force", take::boolean()))],
            )
            .json_response::<Leave>("It has left.")
            .response(StatusCode::ACCEPTED, "It is leaving.", &[], [json::<Leave>()])
            .problems(&[
                STATUS_PROBLEMS,
                JSON_BODY_PROBLEMS,
                &[NotAMember, LastMember, AllMembersLeaving, NotReady, Stopped, Timeout],
            ])
    }

    fn evict() -> OperationSpec {
        let description = "For a member that is down for good. More than half of all members must promise it, unless it is forced.";
        let body = strict_object()
            .property("member", take::string())
            .required("member")
            .property("force", take::boolean());
        OperationSpec::new("evict", "Remove a member for ever", description)
            .tag(tag::CLUSTER)
            .request_body("The member's name or id. `force`: ask nobody.", [json_with_schema(body)])
            .json_response::<Evicted>("It is removed.")
            .problems(&[
                STATUS_PROBLEMS,
                JSON_BODY_PROBLEMS,
                &[
                    NoSuchMember,
                    NotAMember,
                    LastMember,
                    CannotEvictSelf,
                    MemberReachable,
                    NoMajority,
                    NotReady,
                    Timeout,
                ],
            ])
    }

    fn repairs() -> OperationSpec {
        OperationSpec::new("repairs", "What repair does, and did last", "")
            .tag(tag::CLUSTER)
            .json_response::<Repairs>("Sessions, the newest first, and what holds them back.")
            .problems(&[STATUS_PROBLEMS])
    }

    fn start_repair() -> OperationSpec {
        let body = strict_object().property("peer", take::string()).required("peer");
        OperationSpec::new(
            "repair",
            "Compare with a member now",
            "Repair runs by itself; this begins a session at once.",
        )
        .tag(tag::CLUSTER)
        .request_body("The member's name or id.", [json_with_schema(body)])
        .response(StatusCode::ACCEPTED, "It begins.", &[], [json::<RepairBegun>()])
        .problems(&[
            STATUS_PROBLEMS,
            JSON_BODY_PROBLEMS,
            &[NoSuchMember, NotAPeer, MemberDown, NotReady, Stopped],
        ])
    }

    fn drills() -> OperationSpec {
        OperationSpec::new("drills", "Which drills run", "")
            .tag(tag::CLUSTER)
            .json_response::<Drills>("The drills.")
            .problems(&[STATUS_PROBLEMS])
    }

    fn isolate() -> OperationSpec {
        let body = strict_object().property("isolate", take::duration()).required("isolate");
        let description = "Cuts this node off from the others, and serves its clients meanwhile. Only where the node was started with \
                     `--allow-drills`.";
        OperationSpec::new("drill", "Practise a partition", description)
            .tag(tag::CLUSTER)
            .request_body("For how long, 1 s to 10 min.", [json_with_schema(body)])
            .response(StatusCode::ACCEPTED, "It has begun.", &[], [json::<Drills>()])
            .problems(&[STATUS_PROBLEMS, JSON_BODY_PROBLEMS, &[DrillsNotAllowed]])
    }
}

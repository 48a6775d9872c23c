//! Handlers for cluster status, health probes, membership changes, repairs and *drills* (faults that an
//! operator injects on purpose).

use std::sync::Arc;

use api::{AgreementView, Health, LeaveState, Ready, WarningType};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use service::{ClusterView, DRILL_DURATION_MAX, DRILL_DURATION_MIN, Readiness, Service, to_sentence};

use crate::handlers::forward::check_current;
use crate::problem::{Problem, ProblemKind};
use crate::request::extensions::AdmittedRequest;
use crate::request::json::{JsonBody, JsonFields};
use crate::request::target::NoQuery;
use crate::response::json_response;
use crate::state::app::App;

/// Returns this node's view of the cluster.
pub(crate) async fn cluster<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
) -> Result<Response, Problem> {
    json_response(&app.service.cluster_view(&access).await?)
}

/// Serves `/v1/cluster/agreement`, which reports when each pair of members was last verified in sync.
pub(crate) async fn agreement<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
) -> Result<Response, Problem> {
    // `difference_age_ms` is how long the members' data has differed.
    let ClusterView { node, converged_at, difference_age_ms, .. } = app.service.cluster_view(&access).await?;
    json_response(&AgreementView {
        node: node.name,
        converged_at,
        difference_age_ms,
        pairs: app.service.member_pairs(&access)?,
    })
}

/// Lists the URLs of the members. A node that is cut off refuses, because its list may lack every current member.
pub(crate) async fn endpoints<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
) -> Result<Response, Problem> {
    check_current(&app, true)?;
    json_response(&app.service.member_endpoints(&access)?)
}

/// The liveness probe, which succeeds whenever the process responds.
pub(crate) async fn health(_: NoQuery) -> Result<Response, Problem> {
    json_response(&Health { healthy: true })
}

/// The readiness probe, which succeeds if a load balancer should send clients to the node.
pub(crate) async fn ready<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
) -> Result<Response, Problem> {
    let not_ready_reason = match app.service.readiness(&access) {
        Readiness::Ready(_) if app.options.client_drain.is_active() => {
            "draining: this node still serves requests, but is about to stop or leave".to_owned()
        }
        Readiness::Ready(warnings) => {
            // A node is isolated if it cannot reach any other member. It still serves clients, but it can be
            // configured to fail the probe.
            let isolation_warning =
                warnings.iter().find(|warning| warning.kind == WarningType::Isolated.name());
            match isolation_warning.filter(|_| !app.options.ready_when_isolated) {
                None => {
                    return json_response(&Ready { ready: true, warnings });
                }
                Some(isolation_warning) => isolation_warning.detail.clone(),
            }
        }
        Readiness::CatchingUp(reason) | Readiness::NotReady(reason) => reason,
    };
    let detail = format!("{} Try again, or use another node.", to_sentence(&not_ready_reason));
    Err(Problem::new(ProblemKind::NotReady, detail))
}

/// Returns this node's progress in leaving the cluster. If the node is not leaving, returns the members that
/// it would have to wait for if it left now.
pub(crate) async fn leave_status<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
) -> Result<Response, Problem> {
    json_response(&app.service.admin(&access)?.leave_status().await?)
}

/// Makes this node leave the cluster. Returns 200 once it has left, and 202 while it is still leaving.
pub(crate) async fn leave<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    let force = JsonFields::parse(&body, &["force"])?.take_bool("force")?;
    let view = app.service.admin(&access)?.leave(force).await?;
    if view.state == LeaveState::Left { json_response(&view) } else { accepted_response(&view) }
}

/// Permanently removes a member.
pub(crate) async fn evict<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    let mut fields = JsonFields::parse(&body, &["member", "force"])?;
    // "n3" is the example that the error message shows if the field is missing.
    let member = fields.take_string("member", "n3")?;
    let force = fields.take_bool("force")?;
    json_response(&app.service.admin(&access)?.evict(member, force).await?)
}

/// Returns the active drills.
pub(crate) async fn drills<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
) -> Result<Response, Problem> {
    json_response(&app.service.drills(&access)?)
}

/// Starts a drill that temporarily disconnects this node from its peers.
pub(crate) async fn isolate<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    // The JSON field `isolate` holds the duration of the drill.
    let duration = JsonFields::parse(&body, &["isolate"])?.take_duration(
        "isolate",
        DRILL_DURATION_MIN,
        DRILL_DURATION_MAX,
    )?;
    accepted_response(&app.service.admin(&access)?.isolate(duration)?)
}

/// Returns the running and recent repair sessions.
pub(crate) async fn repairs<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
) -> Result<Response, Problem> {
    json_response(&app.service.repairs(&access).await?)
}

/// Starts a repair session with a peer.
pub(crate) async fn start_repair<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    let peer = JsonFields::parse(&body, &["peer"])?.take_string("peer", "n2")?;
    accepted_response(&app.service.admin(&access)?.start_repair(peer).await?)
}

/// Returns a 202 response for an operation that has started but not finished.
fn accepted_response(body: &impl serde::Serialize) -> Result<Response, Problem> {
    let mut response = json_response(body)?;
    *response.status_mut() = StatusCode::ACCEPTED;
    Ok(response)
}

#[cfg(test)]
pub(crate) mod spec {
    use crate::openapi::builder::*;
    use api::{
        AgreementView, ClusterView, Drills, EndpointsView, Evicted, Health, Leave, Ready, RepairBegun,
        Repairs,
    };

    pub(crate) fn operations() -> Vec<Endpoint> {
        let ready_description = "A readiness probe for load balancers. Returns 503 with the reason while the \
            node has not joined, is catching up on missing data, is leaving or is stopping. A member that \
            catches up after a restart still answers other requests. The probe can be \
            configured to also return 503 while the node cannot reach any other member. `warnings` is \
            omitted if there are none.";
        vec![
            Endpoint("/v1/cluster", Get, cluster()),
            Endpoint("/v1/cluster/agreement", Get, agreement()),
            Endpoint("/v1/cluster/endpoints", Get, endpoints()),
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
                OperationSpec::new_tooling_endpoint("health", "Check that the process is running", "")
                    .json_response::<Health>("The process is running."),
            ),
            Endpoint(
                "/readyz",
                Get,
                OperationSpec::new_tooling_endpoint(
                    "ready",
                    "Check that the node serves reads and writes",
                    ready_description,
                )
                .json_response::<Ready>("The node is ready.")
                .problems(&[&[NotReady]]),
            ),
        ]
    }

    fn cluster() -> OperationSpec {
        let description = "Returns each member's liveness, its root hash and the time at which it was last \
                           verified in sync. Also returns the progress of tombstone garbage collection.";
        OperationSpec::new("cluster", "Get this node's view of the cluster", description)
            .tag(tag::CLUSTER)
            .json_response::<ClusterView>("The cluster's status.")
            .problems(&[STATUS_PROBLEMS])
    }

    fn agreement() -> OperationSpec {
        let description = "Returns the time at which each pair of members was last verified in sync, as far \
                           as this node knows, and the time at which all members converged.";
        OperationSpec::new("agreement", "Get the convergence status of the members", description)
            .tag(tag::CLUSTER)
            .json_response::<AgreementView>("The convergence status.")
            .problems(&[STATUS_PROBLEMS])
    }

    fn endpoints() -> OperationSpec {
        let description = "Returns the addresses that the members advertise. A node that is cut off or \
                           catching up responds with 503.";
        OperationSpec::new("endpoints", "List the URLs of the members", description)
            .tag(tag::CLUSTER)
            .json_response::<EndpointsView>("The members' URLs.")
            .problems(&[STATUS_PROBLEMS])
    }

    fn leave_status() -> OperationSpec {
        OperationSpec::new("leaving", "Get this node's progress in leaving the cluster", "")
            .tag(tag::CLUSTER)
            .json_response::<Leave>("The node's progress, and the members that it is waiting for.")
            .problems(&[STATUS_PROBLEMS, &[MemberRequired, NotAMember, NotReady]])
    }

    fn leave() -> OperationSpec {
        let description = "The node hands over its data and stops. Repeat the request to see the progress.";
        OperationSpec::new("leave", "Make this node leave the cluster", description)
            .tag(tag::CLUSTER)
            .request_body(
                "With `force`, the node leaves immediately without handing over its data.",
                [json_with_schema(strict_object().property("force", params::boolean()))],
            )
            .json_response::<Leave>("The node has left.")
            .response(StatusCode::ACCEPTED, "The node is leaving.", &[], [json::<Leave>()])
            .problems(&[
                STATUS_PROBLEMS,
                JSON_BODY_PROBLEMS,
                &[
                    MemberRequired,
                    NotAMember,
                    LastMember,
                    AllMembersLeaving,
                    NotReady,
                    WritesStopped,
                    Timeout,
                ],
            ])
    }

    fn evict() -> OperationSpec {
        let description = "Removes a member that is down and will not return. Unless the eviction is \
                           forced, a majority of all members must agree.";
        let body = strict_object()
            .property("member", params::string())
            .required("member")
            .property("force", params::boolean());
        OperationSpec::new("evict", "Remove a member permanently", description)
            .tag(tag::CLUSTER)
            .request_body(
                "The member's name or ID. With `force`, no other member is asked to agree.",
                [json_with_schema(body)],
            )
            .json_response::<Evicted>("The member was removed.")
            .problems(&[
                STATUS_PROBLEMS,
                JSON_BODY_PROBLEMS,
                &[
                    MemberRequired,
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
        OperationSpec::new("repairs", "List running and recent repair sessions", "")
            .tag(tag::CLUSTER)
            .json_response::<Repairs>("The sessions, newest first, and the current throttling.")
            .problems(&[STATUS_PROBLEMS])
    }

    fn start_repair() -> OperationSpec {
        let body = strict_object().property("peer", params::string()).required("peer");
        OperationSpec::new(
            "repair",
            "Start a repair session with a member",
            "Repair runs automatically. This request starts a session immediately.",
        )
        .tag(tag::CLUSTER)
        .request_body("The member's name or ID.", [json_with_schema(body)])
        .response(StatusCode::ACCEPTED, "The session is starting.", &[], [json::<RepairBegun>()])
        .problems(&[
            STATUS_PROBLEMS,
            JSON_BODY_PROBLEMS,
            &[MemberRequired, NoSuchMember, NotAPeer, MemberDown, NotReady, WritesStopped],
        ])
    }

    fn drills() -> OperationSpec {
        OperationSpec::new("drills", "List the active drills (injected faults)", "")
            .tag(tag::CLUSTER)
            .json_response::<Drills>("The drills.")
            .problems(&[STATUS_PROBLEMS])
    }

    fn isolate() -> OperationSpec {
        let body = strict_object().property("isolate", params::duration_schema()).required("isolate");
        let description = "Disconnects this node from its peers while it continues to serve clients. The \
                           node must have been started with `--allow-drills`.";
        OperationSpec::new("drill", "Simulate a network partition", description)
            .tag(tag::CLUSTER)
            .request_body("The duration, from 1 s to 10 min.", [json_with_schema(body)])
            .response(StatusCode::ACCEPTED, "The drill has started.", &[], [json::<Drills>()])
            .problems(&[STATUS_PROBLEMS, JSON_BODY_PROBLEMS, &[MemberRequired, DrillsNotAllowed]])
    }
}

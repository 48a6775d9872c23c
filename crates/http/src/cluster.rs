//! The requests about the cluster and this node: how it stands, who belongs, repairs and drills.

use std::sync::Arc;

use api::{AgreementView, Health, LeaveState, Ready, WarningType};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;

use crate::app::{App, json};
use crate::body::{Fields, JsonBody};
use crate::layers::Admitted;
use crate::problem::{Problem, ProblemKind, sentence};
use crate::service::Service;
use crate::target::NoQuery;
use crate::view::{ClusterView, Readiness};
use crate::{DRILL_TIME_MAX, DRILL_TIME_MIN};

/// The cluster as this node sees it.
pub(crate) async fn cluster<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    Admitted { access, .. }: Admitted,
) -> Result<Response, Problem> {
    json(&access.sees(app.service.cluster().await))
}

/// When each two members were last proven identical.
pub(crate) async fn agreement<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
) -> Result<Response, Problem> {
    let ClusterView { node, converged_at, difference_age_ms, .. } = app.service.cluster().await;
    json(&AgreementView { node: node.name, converged_at, difference_age_ms, pairs: app.service.pairs() })
}

/// The program runs and answers.
pub(crate) async fn health(_: NoQuery) -> Result<Response, Problem> {
    json(&Health { healthy: true })
}

/// The node serves reads and writes.
pub(crate) async fn ready<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    Admitted { access, .. }: Admitted,
) -> Result<Response, Problem> {
    let reason = match app.service.ready() {
        Readiness::Ready(warnings) => {
            let isolated = warnings.iter().find(|warning| warning.kind == WarningType::Isolated.name());
            match isolated.filter(|_| !app.options.ready_isolated) {
                None => return json(&Ready { ready: true, warnings: access.warned(warnings) }),
                Some(isolated) => isolated.detail.clone(),
            }
        }
        Readiness::NotReady(reason) => reason,
    };
    let detail = format!("{} Ask again, or use another node.", sentence(&reason));
    Err(Problem::passing(ProblemKind::NotReady, detail))
}

// `/v1/cluster/leave` and `/v1/cluster/evict`: what an operator does about who belongs.

/// How far the answering node is that leaves its cluster, or would.
pub(crate) async fn leaving<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
) -> Result<Response, Problem> {
    json(&app.service.leaving().await?)
}

/// The answering node leaves its cluster. 200 once it has, 202 while it does.
pub(crate) async fn leave<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    let force = Fields::parse(&body, &["force"])?.flag("force")?;
    let view = app.service.leave(force).await?;
    if view.state == LeaveState::Left { json(&view) } else { accepted(&view) }
}

/// A member is removed for ever.
pub(crate) async fn evict<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    let mut fields = Fields::parse(&body, &["member", "force"])?;
    let member = fields.text("member", "n3")?;
    let force = fields.flag("force")?;
    json(&app.service.evict(member, force).await?)
}

// `/v1/drills`: faults that people make on purpose, to see what happens.

/// Shows what runs.
pub(crate) async fn drills<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
) -> Result<Response, Problem> {
    json(&app.service.drills())
}

/// Cuts the node off from the others for a while.
pub(crate) async fn isolate<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    let time = Fields::parse(&body, &["isolate"])?.duration("isolate", DRILL_TIME_MIN, DRILL_TIME_MAX)?;
    accepted(&app.service.isolate(time)?)
}

// `/v1/repairs`: what repair does, and a session begun by hand.

/// Shows the sessions.
pub(crate) async fn repairs<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
) -> Result<Response, Problem> {
    json(&app.service.repairs().await)
}

/// Begins a session.
pub(crate) async fn repair<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    let peer = Fields::parse(&body, &["peer"])?.text("peer", "n2")?;
    accepted(&app.service.repair(peer).await?)
}

/// An answer to what has begun and is not done yet.
fn accepted(document: &impl serde::Serialize) -> Result<Response, Problem> {
    let mut response = json(document)?;
    *response.status_mut() = StatusCode::ACCEPTED;
    Ok(response)
}

#[cfg(test)]
pub(crate) mod described {
    use crate::openapi::describe::*;
    use api::{AgreementView, ClusterView, Drills, Evicted, Health, Leave, Ready, RepairBegun, Repairs};

    pub(crate) fn operations() -> Vec<At> {
        let ready = "503 with the reason while the node has not joined, is behind, leaves or stops, and, where its settings want that, while \
             it is isolated. `warnings` is left out where there are none. For load balancers.";
        vec![
            At("/v1/cluster", Get, cluster()),
            At("/v1/cluster/agreement", Get, agreement()),
            At("/v1/cluster/leave", Get, leaving()),
            At("/v1/cluster/leave", Post, leave()),
            At("/v1/cluster/evict", Post, evict()),
            At("/v1/repairs", Get, repairs()),
            At("/v1/repairs", Post, repair()),
            At("/v1/drills", Get, drills()),
            At("/v1/drills", Post, drill()),
            At(
                "/healthz",
                Get,
                Described::tool("health", "Whether the program runs", "").shows::<Health>("It does."),
            ),
            At(
                "/readyz",
                Get,
                Described::tool("ready", "Whether the node serves reads and writes", ready)
                    .shows::<Ready>("It does.")
                    .refuses(&[&[NotReady]]),
            ),
        ]
    }

    fn cluster() -> Described {
        let about = "Members, liveness, roots, when they were last proven identical, and how far deletes are forgotten.";
        Described::new("cluster", "The cluster as this node sees it", about)
            .tag(tag::CLUSTER)
            .shows::<ClusterView>("The cluster.")
            .refuses(&[VIEW])
    }

    fn agreement() -> Described {
        let about = "For each two members when they were last proven identical, as far as the node that answers has heard, and since when all are.";
        Described::new("agreement", "Whether the members agree, and since when", about)
            .tag(tag::CLUSTER)
            .shows::<AgreementView>("The agreement.")
            .refuses(&[VIEW])
    }

    fn leaving() -> Described {
        Described::new("leaving", "How far this node is that leaves", "")
            .tag(tag::CLUSTER)
            .shows::<Leave>("What it does, or waits for.")
            .refuses(&[VIEW, &[NotAMember, NotReady]])
    }

    fn leave() -> Described {
        let about = "The node hands over what it holds, and ends. Ask again to see how far it is.";
        Described::new("leave", "Have this node leave the cluster", about)
            .tag(tag::CLUSTER)
            .reads(
                "`force`: at once, handing nothing over.",
                [json_like(object().property("force", take::boolean()))],
            )
            .shows::<Leave>("It has left.")
            .answers(StatusCode::ACCEPTED, "It is leaving.", &[], [json::<Leave>()])
            .refuses(&[VIEW, FIELDS, &[NotAMember, LastMember, NobodyStays, NotReady, Stopped, Timeout]])
    }

    fn evict() -> Described {
        let about = "For a member that is down for good. More than half of all members must promise it, unless it is forced.";
        let body =
            object().property("member", take::string()).required("member").property("force", take::boolean());
        Described::new("evict", "Remove a member for ever", about)
            .tag(tag::CLUSTER)
            .reads("The member's name or id. `force`: ask nobody.", [json_like(body)])
            .shows::<Evicted>("It is removed.")
            .refuses(&[
                VIEW,
                FIELDS,
                &[
                    NoSuchMember,
                    NotAMember,
                    LastMember,
                    Oneself,
                    MemberAnswers,
                    NoMajority,
                    NotReady,
                    Timeout,
                ],
            ])
    }

    fn repairs() -> Described {
        Described::new("repairs", "What repair does, and did last", "")
            .tag(tag::CLUSTER)
            .shows::<Repairs>("Sessions, the newest first, and what holds them back.")
            .refuses(&[VIEW])
    }

    fn repair() -> Described {
        let body = object().property("peer", take::string()).required("peer");
        Described::new(
            "repair",
            "Compare with a member now",
            "Repair runs by itself; this begins a session at once.",
        )
        .tag(tag::CLUSTER)
        .reads("The member's name or id.", [json_like(body)])
        .answers(StatusCode::ACCEPTED, "It begins.", &[], [json::<RepairBegun>()])
        .refuses(&[VIEW, FIELDS, &[NoSuchMember, NotAPeer, MemberDown, NotReady, Stopped]])
    }

    fn drills() -> Described {
        Described::new("drills", "Which drills run", "")
            .tag(tag::CLUSTER)
            .shows::<Drills>("The drills.")
            .refuses(&[VIEW])
    }

    fn drill() -> Described {
        let body = object().property("isolate", take::duration()).required("isolate");
        let about = "Cuts this node off from the others, and serves its clients meanwhile. Only where the node was started with \
                     `--allow-drills`.";
        Described::new("drill", "Practise a partition", about)
            .tag(tag::CLUSTER)
            .reads("For how long, 1 s to 10 min.", [json_like(body)])
            .answers(StatusCode::ACCEPTED, "It has begun.", &[], [json::<Drills>()])
            .refuses(&[VIEW, FIELDS, &[DrillsNotAllowed]])
    }
}

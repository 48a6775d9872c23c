//! The requests about the cluster and this node: how it stands, who belongs, repairs and drills.

use std::sync::Arc;

use api::{AgreementView, Health, LeaveState, Ready, WarningType};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;

use crate::app::{App, json};
use crate::fields::{Fields, JsonBody};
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

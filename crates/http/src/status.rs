//! `/v1/cluster`, `/healthz` and `/readyz`.

use std::sync::Arc;

use api::{AgreementView, Health, Ready, WarningType};
use axum::extract::State;
use axum::response::Response;

use crate::app::{App, json};
use crate::layers::Admitted;
use crate::problem::{Problem, ProblemKind, sentence};
use crate::service::Service;
use crate::target::NoQuery;
use crate::view::{ClusterView, Readiness};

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

//! Deleting the keys of a range.

use std::sync::Arc;

use api::{DeletedView, RangeDeleted};
use axum::RequestExt;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, header};
use axum::response::Response;

use crate::access::Permission;
use crate::app::{App, json};
use crate::kv;
use crate::layers::Admitted;
use crate::list::{limit, range};
use crate::options::CONTEXT;
use crate::problem::{Problem, ProblemKind};
use crate::service::Service;
use crate::target::{Query, names};

const PARAMETERS: [&str; 6] = ["prefix", "start", "end", "limit", "dry_run", "all"];

/// Whether a query names a range: a part of one, and no key.
pub(crate) fn is_named(query: Option<&str>) -> bool {
    !names(query, &["key"]) && names(query, &PARAMETERS)
}

/// Deletes keys, or says how many that would be; or with `?key=` deletes that one.
pub(crate) async fn delete<S: Service>(
    State(app): State<Arc<App<S>>>,
    Admitted { access, .. }: Admitted,
    mut request: Request,
) -> Result<Response, Problem> {
    if !is_named(request.uri().query()) {
        let key = request.extract_parts().await?;
        return kv::delete(State(app), key, request).await;
    }
    about_one_key(request.headers())?;
    let mut query = Query::parse(request.uri().query(), &PARAMETERS)?;
    let range = range(&mut query)?;
    access.range(Permission::Write, &range.prefix)?;
    let limit = limit(query.take("limit"), u64::MAX)?;
    let (dry_run, all) = (query.flag("dry_run")?, query.flag("all")?);
    if range.prefix.is_empty() && !all {
        let detail = "Without a 'prefix' this would delete keys of every kind. Nothing was deleted; give one, or say \
                      all=true.";
        return Err(Problem::new(ProblemKind::BadParameter, detail));
    }
    if dry_run {
        let found = app.service.count(range).await?;
        let keys = limit.map_or(found, |limit| limit.min(found));
        return json(&DeletedView { keys, dry_run, next: None });
    }
    let RangeDeleted { keys, next } = app.service.delete_range(range, limit.unwrap_or(u64::MAX)).await?;
    json(&DeletedView { keys, dry_run, next })
}

/// What is said of one key must not be taken for said of many.
fn about_one_key(sent: &HeaderMap) -> Result<(), Problem> {
    let mut about_one =
        [CONTEXT, header::IF_MATCH, header::IF_NONE_MATCH, header::IF_UNMODIFIED_SINCE].into_iter();
    let Some(name) = about_one.find(|name| sent.contains_key(name)) else { return Ok(()) };
    let detail =
        format!("{name} is about one key, and this deletes many. Nothing was deleted; leave it out.");
    Err(Problem::new(ProblemKind::BadHeader, detail))
}

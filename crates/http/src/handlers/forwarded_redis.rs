//! The handler for the Redis commands that a follower forwards. Only nodes use this route.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderValue, header};
use axum::response::Response;
use service::{FORWARDED_REDIS_MEDIA_TYPE, Service};

use crate::handlers::forward::Forwarding;
use crate::problem::{Problem, ProblemKind};
use crate::request::body::BodyLimits;
use crate::request::extensions::{AdmittedRequest, BodyGuard, ClientInfo};
use crate::request::options::forwarded_write_level;
use crate::request::target::NoQuery;
use crate::state::app::App;

/// The largest command fits, together with the smaller ones before it.
const BODY_BYTES_MAX: usize = 34 << 20;

pub(crate) async fn run<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    mut body: BodyGuard,
    request: Request,
) -> Result<Response, Problem> {
    access.check_has_any_key_permission()?;
    let (parts, _) = request.into_parts();
    let media_type = HeaderValue::from_static(FORWARDED_REDIS_MEDIA_TYPE);
    if parts.headers.get(header::CONTENT_TYPE) != Some(&media_type) {
        let detail = format!("This path is for followers, which send {FORWARDED_REDIS_MEDIA_TYPE}.");
        return Err(Problem::new(ProblemKind::UnsupportedMediaType, detail));
    }
    let limits = BodyLimits { bytes_max: BODY_BYTES_MAX, ..app.body_limits };
    let (bytes, reservation) = app.read_body(&mut body, &limits).await?;
    let (executor, follower) = app
        .options
        .redis_executor
        .as_ref()
        .zip(ClientInfo::address(&parts))
        .ok_or_else(|| app.route_not_found())?;
    if let Some(forwarding) = Forwarding::new(&app, &parts) {
        // The seed may have no scope and require no tokens, and would then run anything.
        if app.service.requires_access_token() || app.service.scope().is_some() {
            executor.check_access(&access, follower, &bytes)?.ok_or_else(bad_body)?;
        }
        return forwarding.relay(forwarding.send(bytes).await?);
    }
    // The executor charges the parsed commands to the same budget, and frees the body.
    drop(reservation);
    let replies = executor.execute(access, follower, forwarded_write_level(&parts.headers), bytes).await?;
    let mut response = Response::new(replies.ok_or_else(bad_body)?.into());
    response.headers_mut().insert(header::CONTENT_TYPE, media_type);
    Ok(response)
}

fn bad_body() -> Problem {
    let detail =
        "The body does not contain forwarded Redis commands that this node accepts. Nothing was stored.";
    Problem::new(ProblemKind::BadBody, detail)
}

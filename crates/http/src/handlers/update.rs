//! Handlers for the writes that change a part of a value: PATCH for counters and TTLs, and PUT and DELETE with `field`
//! or `element`. Batches parse and report these writes with the same code.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use model::{Action, Key, Part};
use service::{Access, KeyState, Service, ServiceError, UpdateRequest, UpdateResponse, WriteOptions};

use crate::handlers::forward::Forwarding;
use crate::headers::{SIBLINGS, TYPE};
use crate::problem::{Problem, ProblemKind, bad_ttl, key_not_found};
use crate::request::key::KeyRequest;
use crate::request::options::{self, parse_duration};
use crate::response::{
    etag_header, response_with_status, set_context_header, set_expires_header, set_fence_header,
    set_shortfall_headers,
};
use crate::state::app::App;

/// The reason why a context token is refused.
pub(crate) const CONTEXT_TOKEN_REFUSAL: &str =
    "A context token applies only to a write of the whole key, because it replaces everything that it covers";

/// A valid write to a counter, hash, set or TTL.
#[derive(Debug)]
pub(crate) struct Update {
    action: Action,
    pub kind: UpdateKind,
}

/// Determines the response to an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UpdateKind {
    Increment,
    Ttl,
    PutPart,
    DeletePart,
}

/// The reason why the parameters of an update are invalid.
#[derive(Debug)]
pub(crate) enum InvalidUpdate {
    Parameters(&'static str),
    Ttl(String),
}

/// The result of a successful update.
pub(crate) struct Updated {
    pub status: StatusCode,
    /// The counter's value after an increment.
    pub number: Option<i64>,
    pub key_state: KeyState,
}

impl Update {
    pub fn patch(incr: Option<i64>, ttl: Option<&str>) -> Result<Self, InvalidUpdate> {
        let parse = |text| parse_duration(text).map_err(|error| InvalidUpdate::Ttl(error.to_string()));
        let duration = ttl.filter(|text| *text != "none").map(parse).transpose()?;
        match (incr, ttl) {
            (None, None) => Err(InvalidUpdate::Parameters("A patch needs 'incr' or 'ttl'")),
            (None, Some(_)) => Ok(Self { action: Action::UpdateTtl(duration), kind: UpdateKind::Ttl }),
            (Some(_), Some("none")) => {
                Err(InvalidUpdate::Parameters("'incr' never removes a TTL, so 'ttl' cannot be 'none'"))
            }
            (Some(by), _) => Ok(Self {
                action: Action::Increment { by, initial_ttl: duration },
                kind: UpdateKind::Increment,
            }),
        }
    }

    pub fn put_part(part: Part, value: Bytes, has_ttl_or_add: bool) -> Result<Self, InvalidUpdate> {
        match part {
            _ if has_ttl_or_add => Err(InvalidUpdate::Parameters(
                "'ttl' and 'add' apply only to a whole key; a patch with 'ttl' sets the TTL of a hash or a set",
            )),
            Part::Element(_) if !value.is_empty() => {
                Err(InvalidUpdate::Parameters("An element is only a name, so its value must be empty"))
            }
            part => Ok(Self { action: part.into_write(value), kind: UpdateKind::PutPart }),
        }
    }

    pub fn delete_part(part: Part) -> Self {
        Self { action: part.into_removal(), kind: UpdateKind::DeletePart }
    }

    pub fn into_request(self, key: Key, options: WriteOptions) -> UpdateRequest {
        UpdateRequest { key, operation: self.action.into(), options, describes_key: true }
    }
}

impl UpdateKind {
    /// Interprets the service's response to [`Update::into_request`].
    pub fn interpret(self, key: &Key, response: UpdateResponse) -> Result<Updated, Problem> {
        let number = response.outcome?.number;
        let status = match self {
            Self::Increment => StatusCode::OK,
            Self::Ttl if number == 0 => return Err(key_not_found(key, "Nothing is stored under")),
            Self::PutPart if number > 0 => StatusCode::CREATED,
            Self::Ttl | Self::PutPart | Self::DeletePart => StatusCode::NO_CONTENT,
        };
        Ok(Updated {
            status,
            number: (self == Self::Increment).then_some(number),
            key_state: response.key_state,
        })
    }
}

fn bad_parameter(reason: &str) -> Problem {
    Problem::new(ProblemKind::BadParameter, format!("{reason}. Nothing was stored."))
}

/// Handles a PATCH of one key.
pub(crate) async fn patch<S: Service>(
    State(app): State<Arc<App<S>>>,
    KeyRequest { access, key, mut query }: KeyRequest,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, _) = request.into_parts();
    let options = options::parse_write_options(&mut query, &parts.headers)?;
    let mut take_text = |name| query.take(name).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    // A plus sign in a query is decoded as a space.
    let incr = take_text("incr").map(|text| text.trim_start().parse()).transpose();
    let incr = incr.map_err(|_| bad_parameter("'incr' must be a signed 64-bit integer, such as 1 or -5"))?;
    let update = Update::patch(incr, take_text("ttl").as_deref());
    respond(&app, &access, key, update, options, (&parts, Bytes::new())).await
}

/// Executes an update, or forwards the HTTP request with its body.
pub(crate) async fn respond<S: Service>(
    app: &App<S>,
    access: &Access,
    key: Key,
    update: Result<Update, InvalidUpdate>,
    options: WriteOptions,
    (parts, body): (&Parts, Bytes),
) -> Result<Response, Problem> {
    let update = update.map_err(|invalid| match invalid {
        InvalidUpdate::Parameters(reason) => bad_parameter(reason),
        InvalidUpdate::Ttl(reason) => bad_ttl(&reason),
    })?;
    if options::parse_context(&parts.headers)?.is_some() {
        return Err(bad_parameter(CONTEXT_TOKEN_REFUSAL));
    }
    let (kind, request) = (update.kind, update.into_request(key.clone(), options));
    let pending = match (app.service.start_update(access, request).await, Forwarding::new(app, parts)) {
        (Err(ServiceError::MemberRequired { .. }), Some(forwarding)) => {
            return forwarding.forward_key(key, body).await;
        }
        (result, _) => result?,
    };
    let (update_response, shortfall) = pending.finish().await?;
    let Updated { status, number, key_state } = kind.interpret(&key, update_response)?;
    let mut response =
        response_with_status(status, number.map_or_else(Body::empty, |number| number.to_string().into()));
    let headers = response.headers_mut();
    if number.is_some() {
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(api::COUNTER_CONTENT_TYPE));
        headers.insert(TYPE, HeaderValue::from_static("counter"));
    }
    if let Some(etag) = &key_state.etag {
        headers.insert(header::ETAG, etag_header(etag)?);
    }
    headers.insert(SIBLINGS, HeaderValue::from(key_state.sibling_count));
    set_shortfall_headers(headers, shortfall);
    set_fence_header(headers, key_state.fence);
    set_expires_header(headers, key_state.expires_ms);
    set_context_header(headers, key_state.context)?;
    crate::handlers::forward::set_dot_header(headers, key_state.dot);
    Ok(response)
}

#[cfg(test)]
pub(crate) mod spec {
    use utoipa::openapi::Required;

    use crate::openapi::builder::*;

    pub(crate) fn operations() -> Vec<Endpoint> {
        let by_path = patch("patch", "Increment a counter or update a TTL");
        let by_query =
            patch("patchByQuery", "Increment a counter or update a TTL under a key named in the query");
        vec![
            Endpoint("/v1/kv/{key}", Patch, by_path.parameters([params::key_in_path()])),
            Endpoint("/v1/kv", Patch, by_query.parameters([params::key_in_query(Required::True)])),
        ]
    }

    fn patch(id: &str, summary: &str) -> OperationSpec {
        let description = "With `incr`, adds to a counter and returns this node's value. Concurrent increments on other \
                           nodes all count, and so does a repeated request. With only `ttl`, changes the time to live \
                           without rewriting the value.";
        let problems = [
            KeyNotFound,
            BadTtl,
            NotAnInteger,
            CounterOverflow,
            TooManyComponents,
            TooManySiblings,
            QuotaExceeded,
            DiskNearlyFull,
        ];
        OperationSpec::new(id, summary, description)
            .tag(tag::KEYS)
            .parameters(params::patch_params())
            .parameters(params::write_options())
            .parameters(params::write_conditions())
            .response(
                StatusCode::OK,
                "The counter's new value.",
                &[ETAG, SIBLINGS, CONTEXT, EXPIRES, TYPE, FENCE, DEGRADED, DEGRADED_COPIES],
                [BodySpec::new(api::COUNTER_CONTENT_TYPE, params::amount_schema())],
            )
            .response(StatusCode::NO_CONTENT, "The TTL was updated.", &[ETAG, SIBLINGS, EXPIRES, FENCE], [])
            .problems(&[
                COMMON_PROBLEMS,
                KEY_PROBLEMS,
                FORWARDING_PROBLEMS,
                QUORUM_PROBLEMS,
                WRITE_PROBLEMS,
                CONDITION_PROBLEMS,
                &problems,
            ])
    }
}

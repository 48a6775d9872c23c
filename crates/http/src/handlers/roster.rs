//! Handlers that list the followers by name, wait for them and forget them.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use service::{FollowersWaitRequest, ROSTER_PAGE_MAX, Service};

use crate::problem::Problem;
use crate::request::extensions::AdmittedRequest;
use crate::request::json::{JsonBody, JsonFields};
use crate::request::options::parse_duration;
use crate::request::roster::{parse_filter, parse_request};
use crate::request::target::{NoQuery, take_parsed};
use crate::response::json_response;
use crate::state::app::App;

const WAIT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
const WAIT_TIMEOUT_MAX: Duration = Duration::from_secs(3_600);

pub(crate) async fn list<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    uri: Uri,
) -> Result<Response, Problem> {
    json_response(&app.service.list_followers(&access, &parse_request(&uri, ROSTER_PAGE_MAX)?)?)
}

pub(crate) async fn wait<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    uri: Uri,
) -> Result<Response, Problem> {
    let (filter, mut query) = parse_filter(&uri, &["timeout", "ignore_unnamed"])?;
    let parse_timeout = |text: &str| parse_duration(text).ok().filter(|timeout| *timeout <= WAIT_TIMEOUT_MAX);
    let timeout = take_parsed(
        &mut query,
        "timeout",
        "a duration with a unit, such as 30s, of at most 1h",
        parse_timeout,
    )?;
    let request = FollowersWaitRequest {
        filter,
        timeout: timeout.unwrap_or(WAIT_TIMEOUT_DEFAULT),
        ignores_unnamed: query.take_bool("ignore_unnamed")?,
    };
    let _permit = app.try_acquire_stream_permit(&access).await?;
    json_response(&app.service.wait_for_followers(&access, request).await?)
}

pub(crate) async fn forget<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    let mut fields = JsonFields::parse(&body, &["names", "missing"])?;
    let (names, all_missing) = (fields.take_string_list("names")?, fields.take_bool("missing")?);
    json_response(&app.service.admin(&access)?.forget_followers(names, all_missing).await?)
}

#[cfg(test)]
pub(crate) mod spec {
    use api::{FollowerState, FollowersForgotten, FollowersWaited, RosterView};
    use utoipa::openapi::path::Parameter;
    use utoipa::openapi::schema::{ArrayBuilder, ObjectBuilder, Type};

    use crate::openapi::builder::params::{boolean, duration_schema, query, string};
    use crate::openapi::builder::*;

    pub(crate) fn operations() -> Vec<Endpoint> {
        vec![
            Endpoint("/v1/followers/roster", Get, list()),
            Endpoint("/v1/followers/wait", Get, wait()),
            Endpoint("/v1/followers/forget", Post, forget()),
        ]
    }

    fn filter() -> [Parameter; 6] {
        let states = FollowerState::ALL.map(FollowerState::name).into_iter().chain(["any"]);
        [
            query("name", string(), "Selects the followers whose name contains this text, in any case."),
            query("zone", string(), "Selects the followers of this zone."),
            query("version", string(), "Selects the followers that run this version."),
            query("upstream", string(), "Selects the children of the node with this name."),
            query("state", string().enum_values(Some(states)), "Selects the followers in this state."),
            query("warnings", boolean(), "Selects only the followers that have warnings."),
        ]
    }

    fn list() -> OperationSpec {
        let description = "Every member lists all followers of the cluster, including those that are missing or have stopped.";
        let limit = ObjectBuilder::new()
            .schema_type(Type::Integer)
            .minimum(Some(0))
            .maximum(Some(service::ROSTER_PAGE_MAX));
        OperationSpec::new("listFollowers", "List the followers by name", description)
            .tag(tag::FOLLOWERS)
            .parameters(filter())
            .parameters([
                query("start", string(), "The `next` of the previous page."),
                query(
                    "limit",
                    limit,
                    "The maximum number of followers. With 0, the response has only the counts.",
                ),
            ])
            .json_response::<RosterView>("One page of the roster.")
            .problems(&[COMMON_PROBLEMS, &[MemberRequired]])
    }

    fn wait() -> OperationSpec {
        let description = "Responds once every selected follower has all writes that a majority of the members had when \
                           the request arrived, or at the timeout. The field `complete` tells the two apart.";
        OperationSpec::new("waitForFollowers", "Wait until the followers are up to date", description)
            .tag(tag::FOLLOWERS)
            .parameters(filter())
            .parameters([
                query("timeout", duration_schema(), "How long to wait, at most 1h. The default is 30s."),
                query(
                    "ignore_unnamed",
                    boolean(),
                    "Succeeds even if the roster lacks some connected followers.",
                ),
            ])
            .json_response::<FollowersWaited>(
                "The outcome, and the followers that have not confirmed the writes.",
            )
            .problems(&[COMMON_PROBLEMS, &[MemberRequired]])
    }

    fn forget() -> OperationSpec {
        let description = "Removes followers that are not running from the roster of every member. One that returns is listed again.";
        let body = strict_object()
            .property("names", ArrayBuilder::new().items(string()))
            .property("missing", boolean());
        OperationSpec::new("forgetFollowers", "Remove followers from the roster", description)
            .tag(tag::FOLLOWERS)
            .request_body(
                "`names` selects followers by name, and `missing` all missing ones.",
                [json_with_schema(body)],
            )
            .json_response::<FollowersForgotten>("The outcome for each name.")
            .problems(&[STATUS_PROBLEMS, JSON_BODY_PROBLEMS, &[MemberRequired, NotReady]])
    }
}

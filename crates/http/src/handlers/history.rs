//! Handlers that list, undo and purge recorded changes.

use std::sync::Arc;

use api::history::{HistoryQuery, PAGE_MAX, RestoreRequest, UndoRequest, ValuesQuery};
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use service::Service;

use crate::problem::{Problem, ProblemKind};
use crate::request::extensions::AdmittedRequest;
use crate::request::json::{JsonBody, JsonFields, bad_field};
use crate::request::options::{parse_duration, parse_timeout};
use crate::request::target::{NoQuery, Query, check_key_length, key_from_bytes, take_parsed};
use crate::response::json_response;
use crate::state::app::App;

pub(crate) async fn list<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    uri: Uri,
) -> Result<Response, Problem> {
    let mut query =
        Query::parse(uri.query(), &["key", "prefix", "range_deletes", "since", "start", "limit", "timeout"])?;
    let selection = match (query.take("key"), check_key_length("prefix", query.take("prefix"))?) {
        (Some(_), Some(_)) => {
            return Err(Problem::new(
                ProblemKind::BadParameter,
                "'key' cannot be combined with 'prefix'. Omit one of them.",
            ));
        }
        (Some(key), None) => HistoryQuery::key(&key_from_bytes(key)?),
        (None, prefix) => HistoryQuery { prefix: prefix.unwrap_or_default(), ..HistoryQuery::default() },
    };
    let parse_limit = |text: &str| text.parse().ok().filter(|limit| (1..=PAGE_MAX).contains(limit));
    let request = HistoryQuery {
        range_deletes: query.take_bool("range_deletes")?,
        since: take_parsed(&mut query, "since", "a duration with a unit, such as 1h", |text| {
            parse_duration(text).ok()
        })?,
        start: take_parsed(&mut query, "start", "the 'next' of the previous page", |text| text.parse().ok())?,
        limit: take_parsed(&mut query, "limit", &format!("a number from 1 to {PAGE_MAX}"), parse_limit)?,
        ..selection
    };
    let timeout = parse_timeout(&mut query)?.unwrap_or(service::TIMEOUT_MAX);
    json_response(&app.service.admin(&access)?.list_changes(request, timeout).await?)
}

pub(crate) async fn undo<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    let mut fields =
        JsonFields::parse(&body, &["id", "dry_run", "force", "overwrite_possible_locks", "start"])?;
    let request = UndoRequest {
        id: fields.take_string("id", "n1-65f1c2a9b3e107f3")?,
        dry_run: fields.take_bool("dry_run")?,
        force: fields.take_bool("force")?,
        overwrite_possible_locks: fields.take_bool("overwrite_possible_locks")?,
        start: fields.take_optional_string("start")?,
    };
    json_response(&app.service.admin(&access)?.undo(request).await?)
}

pub(crate) async fn restore<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    let mut fields = JsonFields::parse(
        &body,
        &["key", "prefix", "to", "dry_run", "force", "overwrite_possible_locks", "start"],
    )?;
    let (name, text) = match (fields.take_optional_string("key")?, fields.take_optional_string("prefix")?) {
        (Some(key), None) => ("key", key),
        (None, Some(prefix)) => ("prefix", prefix),
        _ => return Err(bad_field("The body needs either 'key' or 'prefix'.".to_owned())),
    };
    let request = RestoreRequest {
        prefix: model::prefix_from_percent(&text)
            .map_err(|error| bad_field(format!("'{name}' is invalid: {error}.")))?,
        is_key: name == "key",
        to: fields.take_string("to", "2026-12-31T09:00:00Z")?,
        dry_run: fields.take_bool("dry_run")?,
        force: fields.take_bool("force")?,
        overwrite_possible_locks: fields.take_bool("overwrite_possible_locks")?,
        start: fields.take_optional_string("start")?,
    };
    json_response(&app.service.admin(&access)?.restore(request).await?)
}

pub(crate) async fn values<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    uri: Uri,
) -> Result<Response, Problem> {
    let mut query = Query::parse(uri.query(), &["id", "key", "after"])?;
    let (id, key) = query
        .take("id")
        .zip(query.take("key"))
        .ok_or_else(|| Problem::new(ProblemKind::BadParameter, "The request needs both 'id' and 'key'."))?;
    let request = ValuesQuery {
        id: String::from_utf8_lossy(&id).into_owned(),
        key: key_from_bytes(key)?,
        after: query.take_bool("after")?,
    };
    json_response(&app.service.admin(&access)?.recorded_values(request).await?)
}

pub(crate) async fn purge<S: Service>(
    _: NoQuery,
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    JsonBody(body): JsonBody,
) -> Result<Response, Problem> {
    let prefix =
        model::prefix_from_percent(&JsonFields::parse(&body, &["prefix"])?.take_string("prefix", "app/")?);
    let prefix = prefix.map_err(|error| bad_field(format!("'prefix' is invalid: {error}.")))?;
    json_response(&app.service.admin(&access)?.purge_history(prefix).await?)
}

#[cfg(test)]
pub(crate) mod spec {
    use api::history::{HistoryView, PAGE_MAX, Purged, RecordedValues, Restored, Undone};
    use utoipa::openapi::schema::{ObjectBuilder, OneOfBuilder, Schema, Type};
    use utoipa::openapi::{Required, SchemaFormat};

    use crate::openapi::builder::params::{boolean, duration_schema, query, string};
    use crate::openapi::builder::*;

    pub(crate) fn operations() -> Vec<Endpoint> {
        vec![
            Endpoint("/v1/history", Get, list()),
            Endpoint("/v1/history/purge", Post, purge()),
            Endpoint("/v1/history/restore", Post, restore()),
            Endpoint("/v1/history/values", Get, values()),
            Endpoint("/v1/undo", Post, undo()),
        ]
    }

    fn list() -> OperationSpec {
        let description = "Asks every member for the writes that it has recorded, and for the range deletes whose \
                           prefixes overlap the selected keys. Check `complete` before you rely on the list.";
        let integer = |min: u64, max: u64| {
            let format = SchemaFormat::Custom("uint64".to_owned());
            ObjectBuilder::new()
                .schema_type(Type::Integer)
                .format(Some(format))
                .minimum(Some(min))
                .maximum(Some(max))
        };
        OperationSpec::new("listChanges", "List the changes of a key or a prefix", description)
            .tag(tag::HISTORY)
            .parameters([
                params::key_in_query(Required::False),
                params::prefix_param(),
                query(
                    "range_deletes",
                    boolean(),
                    "Selects only the range deletes that have saved their keys.",
                ),
                query("since", duration_schema(), "The maximum age of a change."),
                query("start", integer(0, u64::MAX), "The `next` of the previous page."),
                query(
                    "limit",
                    integer(1, PAGE_MAX as u64),
                    "The number of changes on a page. The default is 100.",
                ),
                query(
                    "timeout",
                    duration_schema(),
                    "How long to wait for the members, at most the default of 20s.",
                ),
            ])
            .json_response::<HistoryView>("One page of changes, and the reasons why others may be missing.")
            .problems(&[COMMON_PROBLEMS, &[KeyEmpty, KeyTooLong, MemberRequired, OutsideScope]])
    }

    fn undo() -> OperationSpec {
        let description = "Returns each key of a change to its earlier state, unless the key was changed again. If \
                           `next` is not null, repeat the request with that value as `start`.";
        let body = strict_object()
            .property("id", string().pattern(Some("^[!-~]+-[0-9a-f]+$")).max_length(Some(128)))
            .required("id")
            .property("dry_run", boolean())
            .property("force", boolean())
            .property("overwrite_possible_locks", boolean())
            .property("start", string().pattern(Some("^[0-9.-]+$")).max_length(Some(3_800)));
        OperationSpec::new("undo", "Undo a write or a range delete", description)
            .tag(tag::HISTORY)
            .request_body("`force` proceeds although members are down.", [json_with_schema(body)])
            .json_response::<Undone>("What the request did, or would do in a dry run.")
            .problems(&[
                STATUS_PROBLEMS,
                JSON_BODY_PROBLEMS,
                &[NotReady, MemberRequired, NoSuchChange, ChangeExpired, HistoryUnavailable],
            ])
    }

    fn restore() -> OperationSpec {
        let description = "Gives each selected key that has changed since `to` the values that it had then. If `next` \
                           is not null, repeat the request with that value as `start`.";
        let body_with = |name: &str| {
            strict_object()
                .property(name, params::percent_encoded_key_schema().min_length(None))
                .required(name)
                .property("to", string().max_length(Some(128)))
                .required("to")
                .property("dry_run", boolean())
                .property("force", boolean())
                .property("overwrite_possible_locks", boolean())
                .property("start", params::percent_encoded_key_schema())
        };
        let body =
            Schema::OneOf(OneOfBuilder::new().item(body_with("prefix")).item(body_with("key")).build());
        OperationSpec::new("restoreKeys", "Return keys to an earlier time", description)
            .tag(tag::HISTORY)
            .request_body(
                "`to` is a time (RFC 3339), or the ID of a change for the moment before it. `force` proceeds although \
                 the history is incomplete.",
                [json_with_schema(body)],
            )
            .json_response::<Restored>("What the request did, or would do in a dry run.")
            .problems(&[STATUS_PROBLEMS, JSON_BODY_PROBLEMS, &[NotReady, MemberRequired, OutsideScope, NoSuchChange, HistoryIncomplete, HistoryUnavailable]])
    }

    fn values() -> OperationSpec {
        let description = "Returns the whole values that a key had before a write or a range delete.";
        let mut id = query("id", string(), "The ID of the change.");
        id.required = Required::True;
        OperationSpec::new("getRecordedValues", "Read recorded values", description)
            .tag(tag::HISTORY)
            .parameters([
                id,
                params::key_in_query(Required::True),
                query("after", boolean(), "Selects the values after the change instead."),
            ])
            .json_response::<RecordedValues>("The values.")
            .problems(&[
                COMMON_PROBLEMS,
                &[
                    KeyEmpty,
                    KeyTooLong,
                    MemberRequired,
                    OutsideScope,
                    NoSuchChange,
                    ChangeExpired,
                    HistoryUnavailable,
                ],
            ])
    }

    fn purge() -> OperationSpec {
        let description =
            "Removes the recorded and saved values of the keys with a prefix from every member.";
        let body = strict_object()
            .property("prefix", params::percent_encoded_key_schema().min_length(None))
            .required("prefix");
        OperationSpec::new("purgeHistory", "Purge old values", description)
            .tag(tag::HISTORY)
            .request_body(
                "The percent-encoded prefix. An empty one selects all keys.",
                [json_with_schema(body)],
            )
            .json_response::<Purged>("Every member has removed the values.")
            .problems(&[
                STATUS_PROBLEMS,
                JSON_BODY_PROBLEMS,
                &[NotReady, MemberRequired, OutsideScope, HistoryUnavailable],
            ])
    }
}

//! A range of keys: listed as a page of JSON or a stream of lines, counted, or deleted.

use std::sync::Arc;

use api::{CountView, DeletedView, KeyRange, ListView, PageView, RangeDeleted, Show};
use axum::RequestExt;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use axum::response::Response;
use model::KEY_BYTES_MAX;

use crate::accept::varies;
use crate::access::{Access, Permission};
use crate::app::{App, json};
use crate::layers::Admitted;
use crate::many::{ListPage, ListRequest, ListRow};
use crate::options::CONTEXT;
use crate::problem::{Problem, ProblemKind};
use crate::row::{self, wants_lines};
use crate::service::Service;
use crate::stream::{self, Lines};
use crate::target::{Query, names};
use crate::{LIST_LIMIT_DEFAULT, LIST_LIMIT_MAX, kv};

const PARAMETERS: [&str; 9] =
    ["prefix", "start", "end", "limit", "reverse", "delimiter", "keys", "values", "count"];

/// What a query asks for.
pub(crate) struct Asked {
    request: ListRequest,
    as_text: bool,
}

/// The keys of a range, in the form asked for; or with `?key=` that one.
pub(crate) async fn list<S: Service>(
    State(app): State<Arc<App<S>>>,
    Admitted { access, .. }: Admitted,
    mut request: Request,
) -> Result<Response, Problem> {
    if names(request.uri().query(), &["key"]) {
        let key = request.extract_parts().await?;
        return kv::get(State(app), key, request).await;
    }
    let (parts, _) = request.into_parts();
    listed(&app, &parts, &access).await.map(varies)
}

async fn listed<S: Service>(app: &App<S>, parts: &Parts, access: &Access) -> Result<Response, Problem> {
    let mut query = Query::parse(parts.uri.query(), &PARAMETERS)?;
    let range = range(&mut query)?;
    access.range(Permission::Read, &range.prefix)?;
    if query.flag("count")? {
        if let Some(other) = query.left() {
            let detail = format!(
                "'count' counts all keys of a range, and '{other}' says how a listing looks. Leave one of them away."
            );
            return Err(Problem::new(ProblemKind::BadParameter, detail));
        }
        return json(&ListView::Count(CountView { count: app.service.count(range).await? }));
    }
    let wants_lines = wants_lines(&parts.headers);
    let limit = limit(query.take("limit"), if wants_lines { u64::MAX } else { LIST_LIMIT_MAX as u64 })?;
    let Asked { mut request, as_text } = asked(range, query)?;
    if wants_lines {
        let lines = Lines { request, as_text, limit: limit.unwrap_or(u64::MAX), access: access.clone() };
        return stream::lines(app, lines, parts).await;
    }
    request.limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(LIST_LIMIT_DEFAULT);
    let folds = !request.delimiter.is_empty();
    let ListPage { rows, next } = app.service.list(request).await?;
    let folder = |row: &ListRow| match row {
        ListRow::Folder(prefix) => Some(prefix.clone()),
        ListRow::Key(..) => None,
    };
    json(&ListView::Page(PageView {
        prefixes: folds.then(|| rows.iter().filter_map(folder).collect()),
        items: rows
            .into_iter()
            .filter(|row| matches!(row, ListRow::Key(..)))
            .map(|row| row::view(row, as_text))
            .collect(),
        next,
    }))
}

/// Takes `prefix`, `start` and `end`.
pub(crate) fn range(query: &mut Query) -> Result<KeyRange, Problem> {
    Ok(KeyRange {
        prefix: within_a_key("prefix", query.take("prefix"))?.unwrap_or_default(),
        start: within_a_key("start", query.take("start"))?,
        end: within_a_key("end", query.take("end"))?,
    })
}

/// Takes all that says how a listing looks, but the limit.
fn asked(range: KeyRange, mut query: Query) -> Result<Asked, Problem> {
    let reverse = query.flag("reverse")?;
    let delimiter = within_a_key("delimiter", query.take("delimiter"))?.unwrap_or_default();
    let keys = query.flag("keys")?;
    let (values, as_text) = match query.take("values").as_deref() {
        None | Some(b"false") => (false, false),
        Some(b"true") => (true, false),
        Some(b"text") => (true, true),
        Some(_) => {
            let detail = "'values' is true (in base64), text (as text, where a value is UTF-8) or false.";
            return Err(Problem::new(ProblemKind::BadParameter, detail));
        }
    };
    let show = match (keys, values) {
        (false, false) => Show::Heads,
        (true, false) => Show::Keys,
        (false, true) => Show::Values,
        (true, true) => {
            let detail = "'keys' asks for keys alone and 'values' for their values, too. Give one of them.";
            return Err(Problem::new(ProblemKind::BadParameter, detail));
        }
    };
    Ok(Asked { request: ListRequest { range, reverse, delimiter, show, limit: 1 }, as_text })
}

pub(crate) fn within_a_key(name: &str, bytes: Option<Vec<u8>>) -> Result<Option<Vec<u8>>, Problem> {
    match bytes {
        Some(bytes) if bytes.len() > KEY_BYTES_MAX => {
            let detail =
                format!("'{name}' has at most {KEY_BYTES_MAX} bytes, as a key has. Use a shorter one.");
            Err(Problem::new(ProblemKind::BadParameter, detail))
        }
        bytes => Ok(bytes),
    }
}

/// A `limit` of 1 to `most`, if there is one.
pub(crate) fn limit(bytes: Option<Vec<u8>>, most: u64) -> Result<Option<u64>, Problem> {
    let Some(bytes) = bytes else { return Ok(None) };
    let digits =
        std::str::from_utf8(&bytes).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()));
    let number = digits.and_then(|text| text.parse().ok()).filter(|limit| (1..=most).contains(limit));
    number.map(Some).ok_or_else(|| {
        let detail = if most == u64::MAX {
            "'limit' is a number from 1 on. Leave it out for no limit.".to_owned()
        } else {
            format!(
                "'limit' is a number from 1 to {most}. Go on from where the answer says 'next', or ask for any number \
                 with Accept: application/x-ndjson."
            )
        };
        Problem::new(ProblemKind::BadLimit, detail)
    })
}

// Deleting the keys of a range.

const DELETE_PARAMETERS: [&str; 6] = ["prefix", "start", "end", "limit", "dry_run", "all"];

/// Whether a query names a range: a part of one, and no key.
pub(crate) fn names_a_range(query: Option<&str>) -> bool {
    !names(query, &["key"]) && names(query, &DELETE_PARAMETERS)
}

/// Deletes keys, or says how many that would be; or with `?key=` deletes that one.
pub(crate) async fn delete<S: Service>(
    State(app): State<Arc<App<S>>>,
    Admitted { access, .. }: Admitted,
    mut request: Request,
) -> Result<Response, Problem> {
    if !names_a_range(request.uri().query()) {
        let key = request.extract_parts().await?;
        return kv::delete(State(app), key, request).await;
    }
    about_one_key(request.headers())?;
    let mut query = Query::parse(request.uri().query(), &DELETE_PARAMETERS)?;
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

#[cfg(test)]
pub(crate) mod described {
    use crate::openapi::describe::*;
    use crate::stream::End;
    use api::{DeletedView, ListView, RowView};

    pub(crate) fn operations() -> Vec<At> {
        vec![At("/v1/kv", Get, list()), At("/v1/kv", Delete, delete())]
    }

    fn list() -> Described {
        let about = "Live keys in key order, by bytes. A page of JSON says in `next` where to go on; with `Accept: \
                     application/x-ndjson` any number comes as lines, of which the last says whether all came. With `?key=` this is \
                     a GET of that key.";
        Described::new("list", "List keys", about)
            .tag(tag::MANY)
            .takes(take::range())
            .takes(take::of_a_listing())
            .answers(
                StatusCode::OK,
                "A page, a count, or lines.",
                &[],
                [json::<ListView>(), lines::<RowView, End>()],
            )
            .refuses(&[COMMON, &[BadLimit]])
    }

    fn delete() -> Described {
        let about = "Each key as a DELETE without a context token would. Where `next` is not null there is more to delete: ask again \
                     with it as `start`. With `?key=` this is a DELETE of that key.";
        Described::new("deleteRange", "Delete the keys of a range", about)
            .tag(tag::MANY)
            .takes(take::range())
            .takes(take::of_a_range_delete())
            .shows::<DeletedView>("How many were deleted, or would be.")
            .refuses(&[COMMON, &[BadLimit, BadHeader, KeyMissing, Stopped]])
    }
}

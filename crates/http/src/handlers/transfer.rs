//! Handlers for `/v1/export`, `/v1/import` and `/v1/recover`. All use the format of [`model::ExportWriter`].

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::response::Response;
use model::{ExportEntry, ExportHeader, ExportItem, ExportReader, Hlc};
use service::{Author, ImportRequest, RecoveryRequest, Service};

use crate::headers::overwrites_possible_locks;
use crate::problem::{Problem, ProblemKind};
use crate::request::body::BodyLimits;
use crate::request::extensions::{AdmittedRequest, BodyGuard};
use crate::request::target::{Query, check_key_length};
use crate::response::{TolerateSlowReader, empty_body_without_length, json_response};
use crate::state::app::App;

/// The media type of an export.
pub const EXPORT_MEDIA_TYPE: &str = "application/vnd.mangrove.export";

/// The maximum size of an import request. It is large enough for a key with 64 siblings (concurrent values)
/// of 1 MiB each.
pub const IMPORT_BYTES_MAX: usize = 72 * 1024 * 1024;

/// The number of bytes that are fed to the export parser at a time.
const CHUNK_BYTES: usize = 256 * 1024;

/// Streams all entries, or only those under a prefix.
pub(crate) async fn export<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, _) = request.into_parts();
    let mut query = Query::parse(parts.uri.query(), &["prefix"])?;
    let prefix = check_key_length("prefix", query.take("prefix"))?.unwrap_or_default();
    // A HEAD response keeps this empty body, which must not declare `Content-Length: 0`.
    let mut response = app.as_of().add_to(Response::new(empty_body_without_length()));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(EXPORT_MEDIA_TYPE));
    response.extensions_mut().insert(TolerateSlowReader);
    let entries = app.service.export(&access, prefix).await?;
    if parts.method != Method::HEAD {
        *response.body_mut() = Body::from_stream(entries);
    }
    Ok(response)
}

/// Imports the entries of an export.
pub(crate) async fn import<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    mut body: BodyGuard,
    request: Request,
) -> Result<Response, Problem> {
    let mut query = Query::parse(request.uri().query(), &["bring_back", "restore", "dry_run", "tokens"])?;
    // `bring_back` means undelete: it also imports keys that were deleted after the export. `restore` resets
    // each key to its exported state.
    let (undelete, restore) = (query.take_bool("bring_back")?, query.take_bool("restore")?);
    let (dry_run, includes_tokens) = (query.take_bool("dry_run")?, query.take_bool("tokens")?);
    require_export_content_type(request.headers())?;
    let overwrites_possible_locks = overwrites_possible_locks(request.headers());
    let limits = BodyLimits { bytes_max: IMPORT_BYTES_MAX, ..app.body_limits };
    let (bytes, _memory_reservation) = app.read_body(&mut body, &limits).await.map_err(reword_size_error)?;
    let (header, entries) = parse_export(&bytes)?;
    let request = ImportRequest {
        author: Author::default(),
        header,
        entries,
        undelete,
        restore,
        dry_run,
        includes_tokens,
        overwrites_possible_locks,
    };
    json_response(&app.service.admin(&access)?.import(request).await?)
}

/// Recovers the entries of a quarantine file.
pub(crate) async fn recover<S: Service>(
    State(app): State<Arc<App<S>>>,
    AdmittedRequest { access, .. }: AdmittedRequest,
    mut body: BodyGuard,
    request: Request,
) -> Result<Response, Problem> {
    let mut query = Query::parse(request.uri().query(), &["replicated_until", "bring_back", "dry_run"])?;
    let (undelete, dry_run) = (query.take_bool("bring_back")?, query.take_bool("dry_run")?);
    let parse_time = |text: Vec<u8>| String::from_utf8(text).ok()?.parse().ok().map(Hlc::from_u64);
    let replicated_until =
        query.take("replicated_until").map_or(Some(Hlc::ZERO), parse_time).ok_or_else(|| {
            let detail = "'replicated_until' must be an unsigned 64-bit integer. Nothing was stored.";
            Problem::new(ProblemKind::BadParameter, detail)
        })?;
    require_export_content_type(request.headers())?;
    let overwrites_possible_locks = overwrites_possible_locks(request.headers());
    let limits = BodyLimits { bytes_max: IMPORT_BYTES_MAX, ..app.body_limits };
    let (bytes, _memory_reservation) = app.read_body(&mut body, &limits).await.map_err(reword_size_error)?;
    let (header, entries) = parse_export(&bytes)?;
    let request = RecoveryRequest {
        author: Author::default(),
        header,
        entries,
        replicated_until,
        undelete,
        overwrites_possible_locks,
        dry_run,
    };
    json_response(&app.service.admin(&access)?.recover(request).await?)
}

/// Requires the export media type. This prevents CSRF, because browsers do not send that type cross-origin
/// without a preflight request.
fn require_export_content_type(headers: &HeaderMap) -> Result<(), Problem> {
    let content_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    if content_type.is_some_and(|content_type| content_type.trim().eq_ignore_ascii_case(EXPORT_MEDIA_TYPE)) {
        return Ok(());
    }
    let detail = format!(
        "The body of this request must be an export. Send it with Content-Type: {EXPORT_MEDIA_TYPE}."
    );
    Err(Problem::new(ProblemKind::UnsupportedMediaType, detail)
        .with_header(header::ACCEPT, HeaderValue::from_static(EXPORT_MEDIA_TYPE)))
}

/// Replaces `ValueTooLarge`, which the body reader returns for any oversized body, with an error about
/// imports.
fn reword_size_error(problem: Problem) -> Problem {
    if problem.kind != ProblemKind::ValueTooLarge {
        return problem;
    }
    let detail = format!(
        "An import is limited to {IMPORT_BYTES_MAX} bytes per request. Send it in parts, as `mangrove \
         import` does."
    );
    Problem::new(ProblemKind::BodyTooLarge, detail)
}

/// Parses a complete export. If any part is corrupt, no entries are returned.
fn parse_export(bytes: &[u8]) -> Result<(ExportHeader, Vec<ExportEntry>), Problem> {
    let (mut reader, mut header, mut entries) = (ExportReader::default(), None, Vec::new());
    let mut read_all = || {
        // The reader copies the input that it has not parsed yet. Feeding it the whole body at once would
        // double the memory use.
        for chunk in bytes.chunks(CHUNK_BYTES) {
            reader.feed(chunk);
            while let Some(item) = reader.read()? {
                match item {
                    ExportItem::Header(parsed) => header = Some(parsed),
                    ExportItem::Entry(entry) => entries.push(entry),
                    ExportItem::Trailer(_) => {}
                }
            }
        }
        reader.finish()
    };
    let result = read_all().map_err(|error| error.to_string());
    let header = result.and_then(|()| header.ok_or_else(|| "it is empty".to_owned())).map_err(|reason| {
        let detail = format!(
            "The body is not a complete export: {reason}. Nothing was stored; send the response of GET \
             /v1/export, or a part of it produced by `mangrove import`."
        );
        Problem::new(ProblemKind::BadExport, detail)
    })?;
    Ok((header, entries))
}

#[cfg(test)]
pub(crate) mod spec {
    use crate::handlers::transfer::{EXPORT_MEDIA_TYPE, IMPORT_BYTES_MAX};
    use crate::openapi::builder::*;
    use api::{Imported, Recovered};

    pub(crate) fn operations() -> Vec<Endpoint> {
        vec![
            Endpoint("/v1/export", Get, export()),
            Endpoint("/v1/import", Post, import()),
            Endpoint("/v1/recover", Post, recover()),
        ]
    }

    fn export() -> OperationSpec {
        let description = "Streams every entry with its siblings and causal history, protected by \
                           checksums. `mangrove export` writes this stream to a file.";
        OperationSpec::new("export", "Export entries", description)
            .tag(tag::BULK)
            .parameters([params::prefix_param()])
            .response(StatusCode::OK, "The entries.", &[AS_OF], [bytes(EXPORT_MEDIA_TYPE)])
            .problems(&[COMMON_PROBLEMS])
    }

    fn recover() -> OperationSpec {
        let description = "Applies the values, deletes, increments and TTL updates that only a removed member had. \
                           `mangrove quarantine import` uses this request.";
        OperationSpec::new("recover", "Recover the entries of a quarantine file", description)
            .tag(tag::BULK)
            .parameters(params::recovery_params())
            .request_body(
                "The removed member's entries, in the format of an export.",
                [bytes(EXPORT_MEDIA_TYPE)],
            )
            .json_response::<Recovered>("The outcome for each entry.")
            .problems(&[COMMON_PROBLEMS, WRITE_BODY_PROBLEMS, &[BadExport, MemberRequired, Timeout]])
    }

    fn import() -> OperationSpec {
        let description = "By default, the import replaces nothing, and keys that were deleted after the \
                           export stay deleted. Repeating an import has no further effect.";
        let body_description = format!("An export, or a part of one, of at most {IMPORT_BYTES_MAX} bytes.");
        OperationSpec::new("import", "Import entries from an export", description)
            .tag(tag::BULK)
            .parameters(params::import_params())
            .request_body(&body_description, [bytes(EXPORT_MEDIA_TYPE)])
            .json_response::<Imported>("The outcome for each value.")
            .problems(&[
                COMMON_PROBLEMS,
                WRITE_BODY_PROBLEMS,
                &[BadExport, MemberRequired, Timeout, TooFewMembers],
            ])
    }
}

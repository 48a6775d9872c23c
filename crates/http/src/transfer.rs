//! `/v1/export` and `/v1/import`: entries on their way to a file, and back. The form is that of [`model::ExportWriter`].

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::response::Response;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use model::{ExportEntry, ExportHeader, ExportItem, ExportReader};

use crate::app::{App, json_response};
use crate::body::{BodyGuard, BodyLimits, empty_body_without_length};
use crate::list::check_key_length;
use crate::problem::{Problem, ProblemKind};
use crate::server::TolerateSlowReader;
use crate::service::{Service, ServiceError};
use crate::target::Query;

/// The media type of an export.
pub const EXPORT_MEDIA_TYPE: &str = "application/vnd.mangrove.export";

/// The longest body of an import in bytes. An entry of 64 values of 1 MiB fits.
pub const IMPORT_BYTES_MAX: usize = 72 * 1024 * 1024;

/// How much of a body is read at a time.
const CHUNK_BYTES: usize = 256 * 1024;

/// An export as it is made, piece by piece. An error ends it, without its end: who reads it can tell.
pub type ExportStream = BoxStream<'static, Result<Bytes, ServiceError>>;

/// Entries that are to come back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportRequest {
    /// What their export was of.
    pub header: ExportHeader,
    /// The entries.
    pub entries: Vec<ExportEntry>,
    /// Whether values come back whose keys were deleted since.
    pub bring_back: bool,
    /// Whether each key becomes what it was: its values take the place of newer ones, too.
    pub restore: bool,
    /// Whether it is only said what would become of them.
    pub dry_run: bool,
}

/// Streams all entries, or those whose keys begin with a prefix.
pub(crate) async fn build_export<S: Service>(
    State(app): State<Arc<App<S>>>,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, _) = request.into_parts();
    let mut query = Query::parse(parts.uri.query(), &["prefix"])?;
    let prefix = check_key_length("prefix", query.take("prefix"))?.unwrap_or_default();
    let mut response = Response::new(empty_body_without_length());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(EXPORT_MEDIA_TYPE));
    response.extensions_mut().insert(TolerateSlowReader);
    let entries = app.service.export(prefix).await?;
    if parts.method != Method::HEAD {
        *response.body_mut() =
            Body::from_stream(entries.take_until(Box::pin(app.wait_for_revocation(&parts))));
    }
    Ok(response)
}

/// Takes back what an export has.
pub(crate) async fn import<S: Service>(
    State(app): State<Arc<App<S>>>,
    mut body: BodyGuard,
    request: Request,
) -> Result<Response, Problem> {
    let mut query = Query::parse(request.uri().query(), &["bring_back", "restore", "dry_run"])?;
    let (bring_back, restore) = (query.take_bool("bring_back")?, query.take_bool("restore")?);
    let dry_run = query.take_bool("dry_run")?;
    require_export_content_type(request.headers())?;
    let limits = BodyLimits { bytes_max: IMPORT_BYTES_MAX, ..app.body_limits };
    let (bytes, _reservation) = app.read_body(&mut body, &limits).await.map_err(map_too_large)?;
    let (header, entries) = parse_export(&bytes)?;
    json_response(&app.service.import(ImportRequest { header, entries, bring_back, restore, dry_run }).await?)
}

/// A web page of another origin may send any body without being asked, but not with this type.
fn require_export_content_type(headers: &HeaderMap) -> Result<(), Problem> {
    let content_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    if content_type.is_some_and(|content_type| content_type.trim().eq_ignore_ascii_case(EXPORT_MEDIA_TYPE)) {
        return Ok(());
    }
    let detail =
        format!("The body of this request is an export. Send it with Content-Type: {EXPORT_MEDIA_TYPE}.");
    Err(Problem::new(ProblemKind::UnsupportedMediaType, detail)
        .with_header(header::ACCEPT, HeaderValue::from_static(EXPORT_MEDIA_TYPE)))
}

fn map_too_large(problem: Problem) -> Problem {
    if problem.kind != ProblemKind::ValueTooLarge {
        return problem;
    }
    let detail = format!(
        "An import has at most {IMPORT_BYTES_MAX} bytes a request. Send it in parts, as `mangrove import` does."
    );
    Problem::new(ProblemKind::BodyTooLarge, detail)
}

/// The whole of an export: of one that is damaged nothing is used.
fn parse_export(bytes: &[u8]) -> Result<(ExportHeader, Vec<ExportEntry>), Problem> {
    let (mut reader, mut header, mut entries) = (ExportReader::default(), None, Vec::new());
    let mut read_all = || {
        // In pieces, since the reader keeps a copy of what it has not read yet.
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
            "The body is no whole export: {reason}. Nothing was stored; send the answer to a GET of /v1/export, or a part \
             that `mangrove import` makes of it."
        );
        Problem::new(ProblemKind::BadExport, detail)
    })?;
    Ok((header, entries))
}

#[cfg(test)]
pub(crate) mod spec {
    use super::EXPORT_MEDIA_TYPE;
    use crate::IMPORT_BYTES_MAX;
    use crate::openapi::builder::*;
    use api::Imported;

    pub(crate) fn operations() -> Vec<Endpoint> {
        vec![Endpoint("/v1/export", Get, export()), Endpoint("/v1/import", Post, import())]
    }

    fn export() -> OperationSpec {
        let description = "Every entry with its siblings and its causal history, checksummed. `mangrove export` writes it to a file.";
        OperationSpec::new("export", "Export entries", description)
            .tag(tag::BULK)
            .parameters([take::prefix()])
            .response(StatusCode::OK, "The entries.", &[], [bytes(EXPORT_MEDIA_TYPE)])
            .problems(&[COMMON_PROBLEMS])
    }

    fn import() -> OperationSpec {
        let description = "Nothing is replaced, and what was deleted since stays deleted, unless that is asked for. Importing twice changes nothing.";
        let body_description = format!("An export, or a part of one, of {IMPORT_BYTES_MAX} bytes at most.");
        OperationSpec::new("import", "Take back what an export has", description)
            .tag(tag::BULK)
            .parameters(take::import_params())
            .request_body(&body_description, [bytes(EXPORT_MEDIA_TYPE)])
            .json_response::<Imported>("What became of each value.")
            .problems(&[COMMON_PROBLEMS, WRITE_BODY_PROBLEMS, &[BadExport, Timeout]])
    }
}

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

use crate::app::{App, json};
use crate::body::{BodyLimits, Upload, unmeasured};
use crate::list::within_a_key;
use crate::problem::{Problem, ProblemKind};
use crate::server::TolerateSlowReader;
use crate::service::{Service, ServiceError};
use crate::target::Query;

/// The media type of an export.
pub const EXPORT_TYPE: &str = "application/vnd.mangrove.export";

/// The longest body of an import in bytes. An entry of 64 values of 1 MiB fits.
pub const IMPORT_BYTES_MAX: usize = 72 * 1024 * 1024;

/// How much of a body is read at a time.
const PIECE_BYTES: usize = 256 * 1024;

/// An export as it is made, piece by piece. An error ends it, without its end: who reads it can tell.
pub type ExportStream = BoxStream<'static, Result<Bytes, ServiceError>>;

/// Entries that are to come back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportRequest {
    /// What their export was of.
    pub head: ExportHeader,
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
pub(crate) async fn export<S: Service>(
    State(app): State<Arc<App<S>>>,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, _) = request.into_parts();
    let mut query = Query::parse(parts.uri.query(), &["prefix"])?;
    let prefix = within_a_key("prefix", query.take("prefix"))?.unwrap_or_default();
    let mut response = Response::new(unmeasured());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(EXPORT_TYPE));
    response.extensions_mut().insert(TolerateSlowReader);
    let entries = app.service.export(prefix).await?;
    if parts.method != Method::HEAD {
        *response.body_mut() = Body::from_stream(entries.take_until(Box::pin(app.token_ends(&parts))));
    }
    Ok(response)
}

/// Takes back what an export has.
pub(crate) async fn import<S: Service>(
    State(app): State<Arc<App<S>>>,
    mut body: Upload,
    request: Request,
) -> Result<Response, Problem> {
    let mut query = Query::parse(request.uri().query(), &["bring_back", "restore", "dry_run"])?;
    let (bring_back, restore) = (query.flag("bring_back")?, query.flag("restore")?);
    let dry_run = query.flag("dry_run")?;
    is_export(request.headers())?;
    let limits = BodyLimits { bytes_max: IMPORT_BYTES_MAX, ..app.body_limits };
    let (bytes, _share) = app.read_body(&mut body, &limits).await.map_err(of_an_import)?;
    let (head, entries) = read(&bytes)?;
    json(&app.service.import(ImportRequest { head, entries, bring_back, restore, dry_run }).await?)
}

/// A web page of another origin may send any body without being asked, but not with this type.
fn is_export(headers: &HeaderMap) -> Result<(), Problem> {
    let sent = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    if sent.is_some_and(|sent| sent.trim().eq_ignore_ascii_case(EXPORT_TYPE)) {
        return Ok(());
    }
    let detail = format!("The body of this request is an export. Send it with Content-Type: {EXPORT_TYPE}.");
    Err(Problem::new(ProblemKind::UnsupportedMediaType, detail)
        .with(header::ACCEPT, HeaderValue::from_static(EXPORT_TYPE)))
}

fn of_an_import(problem: Problem) -> Problem {
    if problem.kind != ProblemKind::ValueTooLarge {
        return problem;
    }
    let detail = format!(
        "An import has at most {IMPORT_BYTES_MAX} bytes a request. Send it in parts, as `mangrove import` does."
    );
    Problem::new(ProblemKind::BodyTooLarge, detail)
}

/// The whole of an export: of one that is damaged nothing is used.
fn read(bytes: &[u8]) -> Result<(ExportHeader, Vec<ExportEntry>), Problem> {
    let (mut reader, mut head, mut entries) = (ExportReader::default(), None, Vec::new());
    let mut read = || {
        // In pieces, since the reader keeps a copy of what it has not read yet.
        for piece in bytes.chunks(PIECE_BYTES) {
            reader.feed(piece);
            while let Some(item) = reader.read()? {
                match item {
                    ExportItem::Header(of) => head = Some(of),
                    ExportItem::Entry(entry) => entries.push(entry),
                    ExportItem::Trailer(_) => {}
                }
            }
        }
        reader.finish()
    };
    let whole = read().map_err(|damage| damage.to_string());
    let head = whole.and_then(|()| head.ok_or_else(|| "it is empty".to_owned())).map_err(|why| {
        let detail = format!(
            "The body is no whole export: {why}. Nothing was stored; send the answer to a GET of /v1/export, or a part \
             that `mangrove import` makes of it."
        );
        Problem::new(ProblemKind::BadExport, detail)
    })?;
    Ok((head, entries))
}

#[cfg(test)]
pub(crate) mod described {
    use super::EXPORT_TYPE;
    use crate::IMPORT_BYTES_MAX;
    use crate::openapi::describe::*;
    use api::Imported;

    pub(crate) fn operations() -> Vec<At> {
        vec![At("/v1/export", Get, export()), At("/v1/import", Post, import())]
    }

    fn export() -> Described {
        let about = "Every entry with its siblings and its causal history, checksummed. `mangrove export` writes it to a file.";
        Described::new("export", "Export entries", about)
            .tag(tag::MANY)
            .takes([take::prefix()])
            .answers(StatusCode::OK, "The entries.", &[], [bytes(EXPORT_TYPE)])
            .refuses(&[COMMON])
    }

    fn import() -> Described {
        let about = "Nothing is replaced, and what was deleted since stays deleted, unless that is asked for. Importing twice changes nothing.";
        let what = format!("An export, or a part of one, of {IMPORT_BYTES_MAX} bytes at most.");
        Described::new("import", "Take back what an export has", about)
            .tag(tag::MANY)
            .takes(take::of_an_import())
            .reads(&what, [bytes(EXPORT_TYPE)])
            .shows::<Imported>("What became of each value.")
            .refuses(&[COMMON, BODY, &[BadExport, Timeout]])
    }
}

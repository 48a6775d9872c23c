//! A listing of any length, one JSON object a line, in constant memory.
//!
//! The next page is read while the one before it is on its way. A client that reads slowly holds two pages and nothing
//! else: between pages nothing is open in the store. The last line says whether all of it came.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, header};
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::unfold;
use model::Key;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use crate::access::Access;
use crate::app::App;
use crate::body::unmeasured;
use crate::many::{ListPage, ListRequest};
use crate::problem::Problem;
use crate::row;
use crate::row::NDJSON;
use crate::service::Service;

/// Rows that are read at a time.
const ROWS_A_PAGE: usize = 1_024;
/// Pages that wait for the client, beside the one on its way.
const PAGES_WAITING_MAX: usize = 1;

/// What is to be written.
pub(crate) struct Lines {
    pub request: ListRequest,
    /// Whether values are shown as text where they are.
    pub as_text: bool,
    /// How many rows at most.
    pub limit: u64,
    /// Who asked.
    pub access: Access,
}

/// The last line.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = LastLine))]
pub(crate) struct End {
    complete: bool,
    /// How many lines were before it.
    count: u64,
    /// Where to go on, percent-encoded in JSON: the next `start`, or `end` from the last key to the first. Null where nothing is left.
    next: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<api::Problem>,
}

/// The answer, once its first page is there; without its body where that is not wanted.
pub(crate) async fn lines<S: Service>(
    app: &App<S>,
    mut lines: Lines,
    parts: &Parts,
) -> Result<Response, Problem> {
    let place = app.place_to_stream()?;
    let first = app.service.list(lines.next_request()).await?;
    let body = match parts.method {
        Method::HEAD => unmeasured(),
        _ => written(Arc::clone(&app.service), lines, first, (place, app.token_ends(parts))),
    };
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(NDJSON));
    Ok(response)
}

/// Goes on until all is written, or until it must end.
fn written<S: Service>(
    service: Arc<S>,
    lines: Lines,
    first: ListPage,
    (place, ends): (OwnedSemaphorePermit, impl Future<Output = ()> + Send + 'static),
) -> Body {
    let (tell, told) = mpsc::channel(PAGES_WAITING_MAX);
    tokio::spawn(async move {
        let _place = place;
        tokio::select! {
            // An error is a client that has gone.
            _ = lines.write(&*service, first, &tell) => {}
            () = ends => {}
        }
    });
    Body::from_stream(unfold(told, async |mut told| {
        told.recv().await.map(|piece: Bytes| (Ok::<_, Infallible>(piece), told))
    }))
}

impl Lines {
    fn next_request(&mut self) -> ListRequest {
        self.request.limit = usize::try_from(self.limit).map_or(ROWS_A_PAGE, |left| left.min(ROWS_A_PAGE));
        self.request.clone()
    }

    async fn write<S: Service>(
        mut self,
        service: &S,
        mut page: ListPage,
        tell: &mpsc::Sender<Bytes>,
    ) -> Result<(), mpsc::error::SendError<Bytes>> {
        let mut count = 0;
        loop {
            let rows = page.rows.len() as u64;
            count += rows;
            self.limit = self.limit.saturating_sub(rows);
            let next = match page.next.take() {
                Some(next) if self.limit > 0 => next,
                last => {
                    let next = last.as_ref().map(Key::to_percent);
                    let end = End { complete: true, count, next, problem: None };
                    return tell.send(self.text(page, Some(&end))).await;
                }
            };
            self.go_on_from(&next);
            let following = service.list(self.next_request());
            let (following, sent) = tokio::join!(following, async { tell.send(self.text(page, None)).await });
            sent?;
            page = match following {
                Ok(page) => page,
                Err(error) => {
                    let problem = self.access.told(Problem::from(error));
                    let (next, problem) = (Some(next.to_percent()), Some(problem.document()));
                    let end = End { complete: false, count, next, problem };
                    return tell.send(self.text(ListPage::default(), Some(&end))).await;
                }
            };
        }
    }

    fn go_on_from(&mut self, next: &Key) {
        let next = Some(next.as_bytes().to_vec());
        if self.request.reverse {
            self.request.range.end = next;
        } else {
            self.request.range.start = next;
        }
    }

    fn text(&self, page: ListPage, end: Option<&End>) -> Bytes {
        let mut text = Vec::with_capacity(page.rows.len() * 256 + 64);
        for row in page.rows {
            add(&mut text, &row::view(row, self.as_text));
        }
        if let Some(end) = end {
            add(&mut text, end);
        }
        text.into()
    }
}

/// Adds a line.
pub(crate) fn add(text: &mut Vec<u8>, line: &impl Serialize) {
    // Strings and numbers into memory: this cannot fail.
    let written = serde_json::to_writer(&mut *text, line);
    debug_assert!(written.is_ok());
    text.push(b'\n');
}

//! Sends an arbitrary request through the whole router. This code is shared by the fuzz target `http_request`
//! and by the regular tests that replay its seed corpus.

use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, StatusCode, header};
use tokio::time::timeout;

use crate::router::{TestApi, TestResponse};

/// This exceeds the longest wait that a request can ask for. Tokio's clock is paused, so no real time passes.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3_660);
/// How long an event stream is read.
const STREAM_DURATION: Duration = Duration::from_secs(20);

/// Parses `data` as a request and sends it. Asserts that every response ends unless it is an event stream, that the
/// status is never 500, and that a rejected request stores nothing and gets an `application/problem+json` response.
///
/// The input consists of a line `METHOD TARGET`, one line per header, an empty line and the body.
pub fn fuzz_request(data: &[u8]) {
    let Some(request) = parse_request(data) else { return };
    let is_dashboard_page = request.uri().path() == "/" || request.uri().path().starts_with("/dashboard");
    let response_has_body = request.method() != "HEAD";
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(async {
        let api = TestApi::new();
        let request_line = format!("{} {}", request.method(), request.uri());
        let Ok(head) = timeout(RESPONSE_TIMEOUT, api.start(request)).await else {
            panic!("{request_line} gets no response");
        };
        let is_stream = head.status().is_success()
            && head.headers().get(header::CONTENT_TYPE).is_some_and(|value| value == "text/event-stream");
        let limit = if is_stream { STREAM_DURATION } else { RESPONSE_TIMEOUT };
        let Ok(response) = timeout(limit, TestResponse::read(head)).await else {
            assert!(is_stream, "the response to {request_line} does not end");
            return;
        };
        assert_ne!(response.status, StatusCode::INTERNAL_SERVER_ERROR, "{}", response.text());
        if response.status.as_u16() < 400 {
            return;
        }
        // `fake` is the in-memory service behind the router. A rejected request must leave it empty.
        assert!(api.fake.is_empty(), "{}: {}", response.status, response.text());
        if response_has_body && !is_dashboard_page {
            let document = response.json();
            assert_eq!(response.header("content-type"), Some("application/problem+json"));
            assert_eq!(document["status"], response.status.as_u16());
            assert!(document["detail"].as_str().is_some_and(|detail| detail.len() > 10), "{document}");
        }
    });
}

/// Returns `None` for input that an HTTP library would reject before it reached the router.
fn parse_request(data: &[u8]) -> Option<Request<Body>> {
    let (head, body) = match data.windows(2).position(|window| window == b"\n\n") {
        Some(head_len) => (&data[..head_len], &data[head_len + 2..]),
        None => (data, &[][..]),
    };
    let mut lines = head.split(|byte| *byte == b'\n');
    let mut request_line = lines.next()?.splitn(2, |byte| *byte == b' ');
    let mut request = Request::builder().method(request_line.next()?).uri(request_line.next()?);
    for line in lines {
        let colon = line.iter().position(|byte| *byte == b':')?;
        request = request.header(&line[..colon], line[colon + 1..].trim_ascii());
    }
    request.header(header::CONTENT_LENGTH, body.len()).body(Body::from(body.to_vec())).ok()
}

//! Sends requests to the HTTP router in-process and checks the responses.

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use bytes::Bytes;
use service::{AccessPolicy, ServiceHandle};
use tower::ServiceExt;

use crate::fake::FakeService;

/// The router backed by a `FakeService`. Requests do not go through a socket.
pub struct TestApi {
    /// The in-memory service behind the router, which tests can inspect.
    pub fake: Arc<FakeService>,
    pub router: Router,
}

pub struct TestResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl TestApi {
    pub fn new() -> Self {
        Self::with_options(http_api::RouterOptions::default())
    }

    pub fn with_options(options: http_api::RouterOptions) -> Self {
        Self::build(AccessPolicy::Open, options)
    }

    /// Returns an API that requires access tokens.
    pub fn with_access_tokens(options: http_api::RouterOptions) -> Self {
        Self::build(AccessPolicy::RequireAccessToken, options)
    }

    fn build(policy: AccessPolicy, options: http_api::RouterOptions) -> Self {
        let fake = Arc::new(FakeService::default());
        let router = http_api::router(ServiceHandle::new(Arc::clone(&fake), policy), options);
        TestApi { fake, router }
    }

    /// Sends a request and waits for the head of the response. Adds a `Host` header if the request has none.
    pub async fn start(&self, mut request: Request<Body>) -> Response<Body> {
        request.headers_mut().entry(header::HOST).or_insert(HeaderValue::from_static("localhost"));
        self.router.clone().oneshot(request).await.unwrap()
    }

    /// Sends a request and reads the whole response.
    pub async fn send(&self, request: Request<Body>) -> TestResponse {
        TestResponse::read(self.start(request).await).await
    }

    pub async fn call(
        &self,
        method: &str,
        uri: &str,
        headers: &[(&str, &str)],
        body: impl Into<Body>,
    ) -> TestResponse {
        let mut request = Request::builder().method(method).uri(uri);
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        self.send(request.body(body.into()).unwrap()).await
    }

    /// Sends a JSON request with a bearer token. An empty `access_token` omits the `Authorization` header.
    pub async fn call_as(
        &self,
        access_token: &str,
        method: &str,
        uri: &str,
        body: &'static str,
    ) -> TestResponse {
        let bearer = format!("Bearer {access_token}");
        let headers = [("authorization", bearer.as_str()), ("content-type", "application/json")];
        self.call(method, uri, if access_token.is_empty() { &headers[1..] } else { &headers }, body).await
    }

    pub async fn put(&self, uri: &str, body: &'static str) -> TestResponse {
        self.call("PUT", uri, &[], body).await
    }

    pub async fn get(&self, uri: &str) -> TestResponse {
        self.call("GET", uri, &[], "").await
    }
}

impl TestResponse {
    pub async fn read(response: Response<Body>) -> Self {
        let (parts, body) = response.into_parts();
        Self { status: parts.status, headers: parts.headers, body: to_bytes(body, usize::MAX).await.unwrap() }
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap()
    }

    /// Asserts that the response is an error of the given type, in the form of a complete problem document
    /// (`application/problem+json`). Returns the document.
    pub fn assert_problem(&self, status: u16, problem_type: &str) -> serde_json::Value {
        assert_eq!(self.status.as_u16(), status, "{problem_type}: {}", String::from_utf8_lossy(&self.body));
        assert_eq!(self.header("content-type"), Some("application/problem+json"));
        let document = self.json();
        assert_problem_document(&document, status, problem_type);
        document
    }
}

/// Asserts that a problem document has the given status and type, a title, and a full sentence as its detail.
pub fn assert_problem_document(document: &serde_json::Value, status: u16, problem_type: &str) {
    assert_eq!(document["type"], format!("urn:mangrove:problem:{problem_type}"));
    assert_eq!(document["status"], status);
    assert!(!document["title"].as_str().unwrap().is_empty());
    let detail = document["detail"].as_str().unwrap();
    assert!(detail.ends_with('.') && detail.len() > 20, "{problem_type}: {detail}");
}

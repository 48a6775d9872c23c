//! Spans of requests: the service says which are traced, and is told how each of those went.

use std::time::{Duration, Instant};

use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode};
use model::SpanRef;

use super::options;
use crate::metrics::Kind;
use crate::options::TRACE_PARENT;
use crate::service::Service;

/// A traced request that has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TracedRequest {
    /// Its own span.
    pub span: SpanRef,
    /// Its client's span; `None` where it begins the trace.
    pub above: Option<SpanRef>,
    /// What the client wrote, so it may be any word.
    pub method: Method,
    /// The path as the documents have it, `/v1/kv/{key}`: which key it was is nobody's business. Empty where there is no such path.
    pub route: &'static str,
    /// How long it took until its answer began, which is now.
    pub took: Duration,
    /// `None`: the client was gone before that.
    pub status: Option<StatusCode>,
}

/// A traced request under way. The service is told when this is dropped.
pub(crate) struct Tracing<'a, S: Service> {
    service: &'a S,
    since: Instant,
    request: Option<TracedRequest>,
}

impl<'a, S: Service> Tracing<'a, S> {
    /// Begins the span of a request, if it is to have one; from then on its headers say that span in place of the client's.
    pub fn begin(service: &'a S, (kind, route): (Kind, &'static str), parts: &mut Parts) -> Option<Self> {
        // Machines ask these every few seconds, for ever.
        if kind == Kind::Probe {
            return None;
        }
        let above = options::trace_parent(&parts.headers);
        let span = service.span(above)?;
        if let Ok(own) = HeaderValue::from_str(&span.to_string()) {
            parts.headers.insert(TRACE_PARENT, own);
        }
        let request = TracedRequest {
            span,
            above: above.map(|above| above.span),
            method: parts.method.clone(),
            route,
            took: Duration::ZERO,
            status: None,
        };
        Some(Self { service, since: Instant::now(), request: Some(request) })
    }

    /// The answer begins. Whoever is turned away at the door has no span: strangers could fill the traces of others.
    pub fn answered(mut self, status: StatusCode) {
        if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::MISDIRECTED_REQUEST) {
            self.request = None;
        }
        if let Some(request) = &mut self.request {
            request.status = Some(status);
        }
    }
}

impl<S: Service> Drop for Tracing<'_, S> {
    fn drop(&mut self) {
        if let Some(request) = self.request.take() {
            self.service.traced(TracedRequest { took: self.since.elapsed(), ..request });
        }
    }
}

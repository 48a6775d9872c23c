//! For machines that look after nodes, and for these pages.

use api::{Health, Ready};
use axum::http::StatusCode;
use utoipa::openapi::HttpMethod::Get;

use super::describe::{At, Described, json_like, text};
use super::parameters as take;
use crate::problem::ProblemKind::{self, *};

/// Under which heading these stand.
pub(super) const TAG: &str = "tools";
const VIEW: &[ProblemKind] = &[UnknownParameter, BadPercentEncoding, Internal];

pub(super) fn operations() -> Vec<At> {
    let new = |id, summary, about| Described::new(id, summary, about).tag(TAG).refuses(&[VIEW]);
    let ready = "503 with the reason while the node has not joined, is behind, leaves or stops, and, where its settings want that, while \
         it is isolated. `warnings` is left out where there are none. For load balancers.";
    vec![
        At(
            "/",
            Get,
            new(
                "dashboard",
                "The dashboard, for people",
                "Whether the members agree, what is being done about it, and the keys.",
            )
            .takes([take::member_shown()])
            .answers(StatusCode::OK, "A page.", &[], [text("text/html")])
            .refuses(&[&[Overloaded, BadParameter, DuplicateParameter]]),
        ),
        At(
            "/metrics",
            Get,
            new("metrics", "Counters and gauges for Prometheus", "")
                .answers(StatusCode::OK, "The metrics.", &[], [text("text/plain")])
                .refuses(&[&[Overloaded]]),
        ),
        At("/healthz", Get, new("health", "Whether the program runs", "").shows::<Health>("It does.")),
        At(
            "/readyz",
            Get,
            new("ready", "Whether the node serves reads and writes", ready)
                .shows::<Ready>("It does.")
                .refuses(&[&[NotReady]]),
        ),
        At(
            "/openapi.json",
            Get,
            new("openapi", "This description", "")
                .answers(StatusCode::OK, "An OpenAPI 3.1 document.", &[], [json_like(take::any_object())])
                .refuses(&[&[Overloaded]]),
        ),
        At(
            "/docs",
            Get,
            new("docs", "This description as pages, to read and to try", "")
                .answers(StatusCode::PERMANENT_REDIRECT, "To `/docs/`.", &[("Location", "`/docs/`.")], [])
                .refuses(&[&[Overloaded]]),
        ),
    ]
}

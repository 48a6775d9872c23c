//! One key: put, get, head, delete.

use axum::http::StatusCode;
use utoipa::openapi::{HttpMethod, Required};

use super::describe::{At, Described, Sent, bytes, json};
use super::parameters as take;
use crate::problem::ProblemKind::{self, *};

/// Under which heading these stand.
pub(super) const TAG: &str = "keys";

/// Of a query that is not as it must be, and of a node that cannot answer now.
pub(super) const COMMON: &[ProblemKind] =
    &[UnknownParameter, DuplicateParameter, BadPercentEncoding, BadParameter, NotReady, Overloaded, Internal];
const KEY: &[ProblemKind] = &[KeyEmpty, KeyTooLong, BadContext, BadHeader];
const QUORUM: &[ProblemKind] = &[NotSoManyMembers, TooFewMembers];
const READ: &[ProblemKind] = &[KeyNotFound, ConditionFailed, TooFewAnswers, NotSeenYet];
const WRITE: &[ProblemKind] =
    &[ConditionFailed, ContextTooLarge, UnsupportedCondition, Stopped, TooFewCopies];
const PUT: &[ProblemKind] =
    &[BadTtl, BadBody, TooManySiblings, ValueTooLarge, UnsupportedEncoding, RequestTimeout, DiskNearlyFull];

const ETAG: Sent = ("ETag", "The version of the value.");
const SIBLINGS: Sent = ("Mangrove-Siblings", "How many siblings the key has; 0 is a delete.");
const CONTEXT: Sent =
    ("Mangrove-Context", "What was seen, for the next write; where every sibling was shown.");
const EXPIRES: Sent =
    ("Mangrove-Expires", "When the value expires, in RFC 3339; not there where it does not.");
const AS_OF: Sent = (
    "Mangrove-As-Of",
    "All that more than half of the members held at this time is in the answer, or was replaced; where that is known.",
);

pub(super) fn operations() -> Vec<At> {
    use HttpMethod::{Delete, Get, Head, Put};
    let path = "/v1/kv/{key}";
    vec![
        At(path, Put, put("put", "Store a value").takes([take::key_in_path()])),
        At("/v1/kv", Put, put("putByQuery", "Store a value under a key named in the query").takes([key()])),
        At(path, Get, get()),
        At(path, Head, head()),
        At(path, Delete, delete()),
    ]
}

fn key() -> utoipa::openapi::path::Parameter {
    take::key_in_query(Required::True)
}

fn put(id: &str, summary: &str) -> Described {
    let text = "The body, whole and as it is, becomes the value. Without a context token it replaces all that the node asked \
                holds; with one exactly what its holder was shown.";
    let headers = [ETAG, SIBLINGS, CONTEXT, EXPIRES];
    Described::new(id, summary, text)
        .tag(TAG)
        .takes(take::write_options())
        .takes(take::of_a_put())
        .takes(take::conditions())
        .takes([take::context("What was seen, and is replaced."), take::kept_type()])
        .reads(
            "The value, 0 bytes to the node's limit: 1 MiB by default.",
            [bytes("application/octet-stream")],
        )
        .answers(StatusCode::CREATED, "Stored: there was no value.", &headers, [])
        .answers(StatusCode::NO_CONTENT, "Stored: there was a value, or several.", &headers, [])
        .refuses(&[COMMON, KEY, QUORUM, WRITE, PUT])
}

fn read(id: &str, summary: &str, text: &str) -> Described {
    let headers = [ETAG, SIBLINGS, CONTEXT, EXPIRES, AS_OF];
    Described::new(id, summary, text)
        .tag(TAG)
        .takes([take::key_in_path()])
        .takes(take::read_options())
        .takes(take::of_a_get())
        .takes([
            take::context("The answer is no older than what was seen."),
            take::known_version(),
            take::wanted_version(),
        ])
        .answers(StatusCode::NOT_MODIFIED, "The client holds the latest version.", &headers, [])
        .refuses(&[COMMON, KEY, QUORUM, READ])
}

fn get() -> Described {
    let text = "Of several siblings it is the latest; `siblings=true` shows all of them, as JSON or, by `Accept`, in parts.";
    let headers = [ETAG, SIBLINGS, CONTEXT, EXPIRES, AS_OF];
    // A program that is made from this takes the first type that it knows, and any type at all none does.
    let shapes = [
        bytes("application/octet-stream"),
        bytes("*/*"),
        json::<api::SiblingsView>(),
        bytes("multipart/mixed"),
    ];
    read("get", "Read a value", text).answers(
        StatusCode::OK,
        "The value, or every sibling.",
        &headers,
        shapes,
    )
}

fn head() -> Described {
    let headers = [ETAG, SIBLINGS, CONTEXT, EXPIRES, AS_OF];
    read("head", "Ask for a value's version", "As GET, without the value.").answers(
        StatusCode::OK,
        "There is one.",
        &headers,
        [],
    )
}

fn delete() -> Described {
    let text = "Answers the same whether or not there was a value. With a context token it deletes exactly what was seen.";
    Described::new("delete", "Delete a key", text)
        .tag(TAG)
        .takes([take::key_in_path()])
        .takes(take::write_options())
        .takes(take::conditions())
        .takes([take::context("What was seen, and is deleted.")])
        .answers(StatusCode::NO_CONTENT, "Deleted, or there was nothing.", &[SIBLINGS, CONTEXT], [])
        .refuses(&[COMMON, KEY, QUORUM, WRITE])
}

//! Problem documents (RFC 9457): what a refusal or failure says, and the table of their kinds.

use std::borrow::Cow;

use api::PROBLEM_TYPE_PREFIX;
use axum::body::Body;
use axum::http::uri::Uri;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use model::Key;

use crate::access::unauthorized;
use crate::options::{COPIES, condition_failed};
use crate::service::ServiceError;

/// Longest request target that is repeated in a problem's `instance`, in bytes.
const INSTANCE_BYTES_MAX: usize = 2_048;

/// One refusal or failure on its way to the client.
#[derive(Debug, Clone)]
pub(crate) struct Problem {
    pub kind: ProblemKind,
    pub detail: Cow<'static, str>,
    /// Headers beyond Content-Type.
    headers: Vec<(HeaderName, HeaderValue)>,
    /// What goes to the log and not to the client.
    pub log_detail: Option<String>,
}

impl Problem {
    pub fn new(kind: ProblemKind, detail: impl Into<Cow<'static, str>>) -> Self {
        Problem { kind, detail: detail.into(), headers: Vec::new(), log_detail: None }
    }

    /// With one more header.
    pub fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }

    /// A header that it has, as text.
    pub fn header(&self, name: &HeaderName) -> Option<&str> {
        let header = self.headers.iter().find(|(header_name, _)| header_name == name);
        header.and_then(|(_, value)| value.to_str().ok())
    }

    /// A 503 that passes: try again in a second.
    pub fn retryable(kind: ProblemKind, detail: impl Into<Cow<'static, str>>) -> Self {
        Problem::new(kind, detail).with_header(header::RETRY_AFTER, HeaderValue::from_static("1"))
    }

    /// A defect: the reason is for the log.
    pub fn internal(reason: impl Into<String>) -> Self {
        let detail = "This node failed in a way that it should not; whether a write was stored is not known. \
                      Read the key before writing again, and see the node's log.";
        Problem { log_detail: Some(reason.into()), ..Problem::new(ProblemKind::Internal, detail) }
    }

    /// The document, for an answer that has others beside it.
    pub fn to_document(&self) -> api::Problem {
        api::Problem {
            kind: format!("{PROBLEM_TYPE_PREFIX}{}", self.kind.slug()),
            title: self.kind.title().to_owned(),
            status: self.kind.status().as_u16(),
            detail: self.detail.clone().into_owned(),
            instance: None,
            retry_after_s: None,
            context: None,
        }
    }

    /// The document as an answer, naming the request it answers.
    pub fn into_http_response(self, uri: &Uri) -> Response {
        let target = uri.path_and_query().map(|target| target.as_str());
        let instance = target.filter(|target| target.len() <= INSTANCE_BYTES_MAX).map(str::to_owned);
        let document = api::Problem { instance, ..self.to_document() };
        // Strings and a number: this cannot fail, and if it did the status would still be right.
        let body = serde_json::to_vec(&document).unwrap_or_default();
        let mut response = Response::new(Body::from(body));
        *response.status_mut() = self.kind.status();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        headers.extend(self.headers);
        response
    }
}

/// The problem itself on its way to the layer, which logs and counts it and writes its document.
impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = self.kind.status();
        response.extensions_mut().insert(self);
        response
    }
}

impl From<ServiceError> for Problem {
    fn from(error: ServiceError) -> Self {
        use ProblemKind as Kind;
        match error {
            ServiceError::NotReady { reason } => Problem::retryable(
                Kind::NotReady,
                format!("{} Nothing was read or stored; try again, or another node.", to_sentence(&reason)),
            ),
            ServiceError::Stopped { reason } => Problem::new(
                Kind::Stopped,
                format!(
                    "{} Use another node until this one is repaired and started again.",
                    to_sentence(&reason)
                ),
            ),
            ServiceError::Stalled { reason } => Problem::new(
                Kind::Stopped,
                format!(
                    "{} The write may still take effect. Use another node for now.",
                    to_sentence(&reason)
                ),
            ),
            ServiceError::BadContext { reason } => Problem::new(
                Kind::BadContext,
                format!(
                    "{} Send the Mangrove-Context of a GET of this very key, unchanged, or none.",
                    to_sentence(&reason)
                ),
            ),
            ServiceError::BadTtl { reason } => bad_ttl(&reason),
            ServiceError::ValueTooLarge { limit_bytes } => value_too_large(limit_bytes),
            ServiceError::ResponseTooLarge { .. }
            | ServiceError::TooManySiblings { .. }
            | ServiceError::ContextTooLarge { .. }
            | ServiceError::TooManyWatches { .. }
            | ServiceError::DiskNearlyFull { .. } => limit_problem(&error),
            ServiceError::ConditionFailed { etag, siblings, context } => {
                condition_failed(etag, siblings, context)
            }
            ServiceError::ClusterTooSmall { .. }
            | ServiceError::TooFewMembers { .. }
            | ServiceError::TooFewCopies { .. }
            | ServiceError::TooFewResponses { .. }
            | ServiceError::ContextNotReplicated => quorum_problem(&error),
            ServiceError::NoSuchMember { .. }
            | ServiceError::NotAPeer { .. }
            | ServiceError::MemberDown { .. }
            | ServiceError::DrillsNotAllowed => member_problem(&error),
            ServiceError::BadAccessToken { .. }
            | ServiceError::NoSuchAccessToken { .. }
            | ServiceError::AccessTokenExists { .. } => access_token_problem(&error),
            ServiceError::AdminActionRefused { kind, detail } => Problem::new(kind, detail),
            ServiceError::Timeout { reason } => Problem::retryable(
                Kind::Timeout,
                format!("{} It may still be done: look before you ask again.", to_sentence(&reason)),
            ),
            ServiceError::Internal { reason } => Problem::internal(reason),
        }
    }
}

/// The problems of reads and writes that several members take part in.
fn quorum_problem(error: &ServiceError) -> Problem {
    use ProblemKind as Kind;
    match error {
        ServiceError::ClusterTooSmall { required, members } => Problem::new(
            Kind::ClusterTooSmall,
            format!(
                "{required} members are to take part, and the cluster has {members}. Nothing was stored; ask for as many as \
                 there are, or write 'quorum' or 'all'."
            ),
        ),
        ServiceError::TooFewMembers { required, live, members } => Problem::retryable(
            Kind::TooFewMembers,
            format!(
                "{live} of {members} members answer, as this node sees it, and {required} are to take part. Nothing was \
                 stored; try again, or with fewer members."
            ),
        ),
        ServiceError::TooFewCopies { stored, required } => Problem::retryable(
            Kind::TooFewCopies,
            format!(
                "The write is stored, by {stored} of the {required} members that were to have it in time. It is not undone, \
                 and reaches the others by itself. Read the key before you write again."
            ),
        )
        .with_header(COPIES, HeaderValue::from(*stored)),
        ServiceError::TooFewResponses { responded, required } => Problem::retryable(
            Kind::TooFewResponses,
            format!(
                "{responded} of the {required} members that were to be read have answered in time. Try again, with a longer \
                 'timeout', or read fewer."
            ),
        ),
        _ => Problem::retryable(
            Kind::ContextNotReplicated,
            "This node does not know all yet that the Mangrove-Context covers, and no member that answers does. Try again, \
             with a longer 'timeout', or at the node that gave the token; or send none, for what this node holds.",
        ),
    }
}

/// The problems of what would be too much.
fn limit_problem(error: &ServiceError) -> Problem {
    use ProblemKind as Kind;
    match error {
        ServiceError::ResponseTooLarge { limit_bytes } => Problem::new(
            Kind::ResponseTooLarge,
            format!(
                "The values read in one batch weigh at most {limit_bytes} bytes together. Read this key in another \
                 batch, or alone."
            ),
        ),
        ServiceError::TooManySiblings { limit } => Problem::new(
            Kind::TooManySiblings,
            format!(
                "The key would have more than {limit} siblings. GET it with ?siblings=true and send the \
                 Mangrove-Context of the answer, so that the write replaces them."
            ),
        ),
        ServiceError::ContextTooLarge { limit } => Problem::new(
            Kind::ContextTooLarge,
            format!(
                "The key was written during {limit} separate runs of nodes, and no more are kept while deletes wait for a \
                 member: mangrove status says for which. Write under another key; this one can still be deleted."
            ),
        ),
        ServiceError::TooManyWatches { limit } => Problem::retryable(
            Kind::Overloaded,
            format!(
                "This node has {limit} watches and waiting reads, and takes no more. Try another node, or later."
            ),
        ),
        ServiceError::DiskNearlyFull { free_bytes, reserved_bytes } => Problem::new(
            Kind::DiskNearlyFull,
            format!(
                "This node's disk has {} MiB left, and this write would reach into the {} MiB that are kept free for \
                 deletes, repair and compaction (--disk-kept-free plus the engine's headroom). Nothing was stored. Delete keys or free disk space, \
                 and the node accepts values again by itself; or write to another node.",
                free_bytes >> 20,
                reserved_bytes >> 20
            ),
        ),
        _ => Problem::internal(error.to_string()),
    }
}

/// The problems of access tokens.
fn access_token_problem(error: &ServiceError) -> Problem {
    use ProblemKind as Kind;
    match error {
        ServiceError::NoSuchAccessToken { name } => Problem::new(
            Kind::NoSuchAccessToken,
            format!("No access token is called '{}'. GET /v1/tokens lists them.", excerpt(name)),
        ),
        ServiceError::AccessTokenExists { name } if name == "operator" => Problem::new(
            Kind::AccessTokenExists,
            "The access token 'operator' follows from the cluster secret. Choose another name.",
        ),
        ServiceError::AccessTokenExists { name } => Problem::new(
            Kind::AccessTokenExists,
            format!(
                "There is an access token '{}' already, and its secret is known to its holder alone. Revoke that one first, or \
                 choose another name.",
                excerpt(name)
            ),
        ),
        ServiceError::BadAccessToken { reason } => unauthorized(to_sentence(reason).trim_end_matches('.')),
        _ => Problem::internal(error.to_string()),
    }
}

/// A client's own text, as far as it is repeated.
fn excerpt(text: &str) -> String {
    text.chars().take(64).collect()
}

/// The problems of repairs and drills.
fn member_problem(error: &ServiceError) -> Problem {
    use ProblemKind as Kind;
    match error {
        ServiceError::NoSuchMember { name, members, removal_notice } => {
            let members = if members.is_empty() { "none yet".to_owned() } else { members.join(", ") };
            let reason =
                removal_notice.clone().unwrap_or_else(|| format!("No member is called '{}'", excerpt(name)));
            Problem::new(Kind::NoSuchMember, format!("{reason}. The members are: {members}."))
        }
        ServiceError::NotAPeer { name } => {
            Problem::new(Kind::NotAPeer, format!("{name} is this node itself. Name another member."))
        }
        ServiceError::MemberDown { name } => Problem::new(
            Kind::MemberDown,
            format!(
                "{name} does not answer, so there is nobody to compare with. Start it, or let it be reached again: a \
                 session then begins by itself."
            ),
        ),
        _ => Problem::new(
            Kind::DrillsNotAllowed,
            "This node takes no drills. Start it with --allow-drills where people practise, not where strangers \
             reach its HTTP port.",
        ),
    }
}

/// A service's reason as a whole sentence: a capital first, a full stop last.
pub fn to_sentence(reason: &str) -> String {
    let mut chars = reason.trim().chars();
    let mut text: String =
        chars.next().map(|first| first.to_uppercase().chain(chars).collect()).unwrap_or_default();
    if !text.ends_with(['.', '!', '?']) {
        text.push('.');
    }
    text
}

/// Nothing is there under a key; `what` begins the sentence.
pub(crate) fn not_found(key: &Key, message_start: &str) -> Problem {
    let mut key_excerpt = key.to_percent();
    if key_excerpt.len() > 256 {
        key_excerpt.truncate(256); // ASCII
        key_excerpt.push_str("...");
    }
    let detail = format!(
        "{message_start} the key {key_excerpt} on this node. PUT a value first, or see what is there: GET /v1/kv?prefix=."
    );
    Problem::new(ProblemKind::KeyNotFound, detail)
}

/// A time to live that a value cannot have.
pub(crate) fn bad_ttl(reason: &str) -> Problem {
    Problem::new(
        ProblemKind::BadTtl,
        format!(
            "{} Nothing was stored. Write it like ttl=30s, 5m, 12h or 7d, or leave it out for a value that stays.",
            to_sentence(reason)
        ),
    )
}

/// No room for one more.
pub(crate) fn overloaded() -> Problem {
    let detail =
        "This node is at its limit of requests at once. Nothing was stored; try again, or another node.";
    Problem::retryable(ProblemKind::Overloaded, detail)
}

/// A value over `limit_bytes`.
pub(crate) fn value_too_large(limit_bytes: usize) -> Problem {
    Problem::new(
        ProblemKind::ValueTooLarge,
        format!(
            "A value has at most {limit_bytes} bytes here. Split it over several keys, or raise the node's limit \
             (--value-bytes-max)."
        ),
    )
}

// The kinds of problem, in one table. docs/errors.md is generated from it.

/// Whether a request that is answered with a problem has changed anything.
const NOT_STORED: Option<bool> = Some(false);
/// The node cannot tell, or a part was done.
const MAYBE_STORED: Option<bool> = None;
/// The write is stored, and stays.
const STORED: Option<bool> = Some(true);

/// A row says, as documentation, when the problem comes; then its name, status, slug and title, whether anything was stored, and what
/// to do.
macro_rules! kinds {
    ($($(#[doc = $when:literal])* $name:ident $status:ident $slug:literal $title:literal $stored:ident $act:literal;)*) => {
        /// The kinds of problem. A kind's slug and status are part of the API.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum ProblemKind { $($(#[doc = $when])* $name,)* }

        impl ProblemKind {
            /// Every kind.
            pub const ALL: &'static [ProblemKind] = &[$(ProblemKind::$name,)*];

            /// The last part of its `type`.
            pub fn slug(self) -> &'static str {
                match self { $(ProblemKind::$name => $slug,)* }
            }

            /// Its status.
            pub fn status(self) -> StatusCode {
                match self { $(ProblemKind::$name => StatusCode::$status,)* }
            }

            /// Its title, the same for every occurrence.
            pub fn title(self) -> &'static str {
                match self { $(ProblemKind::$name => $title,)* }
            }

            /// When it comes, in whole sentences with Markdown.
            pub fn when(self) -> &'static str {
                match self { $(ProblemKind::$name => concat!($($when),*).trim_start(),)* }
            }

            /// Whether the request has changed anything; none where the node cannot tell, or a part was done.
            pub fn stored(self) -> Option<bool> {
                match self { $(ProblemKind::$name => $stored,)* }
            }

            /// What a client can do about it, as [`ProblemKind::when`].
            pub fn act(self) -> &'static str {
                match self { $(ProblemKind::$name => $act,)* }
            }
        }
    };
}

kinds! {
    /// The key has no byte.
    KeyEmpty BAD_REQUEST "key-empty" "The key is empty" NOT_STORED
        "Name a key behind `/v1/kv/`.";
    /// The key has more than 1,024 bytes, decoded.
    KeyTooLong BAD_REQUEST "key-too-long" "The key is too long" NOT_STORED
        "Use a shorter key.";
    /// A PUT or DELETE of `/v1/kv` has no `?key=`, or a DELETE of many keys has no range.
    KeyMissing BAD_REQUEST "key-missing" "No key is given" NOT_STORED
        "Name the key. To delete many, name a `prefix`.";
    /// A `%` in path or query is not followed by two hexadecimal digits.
    BadPercentEncoding BAD_REQUEST "bad-percent-encoding" "The percent-encoding is broken" NOT_STORED
        "Write a `%` itself as `%25`.";
    /// This request has no query parameter of that name.
    UnknownParameter BAD_REQUEST "unknown-parameter" "Unknown query parameter" NOT_STORED
        "Use one of those that `detail` names.";
    /// A query parameter stands there twice.
    DuplicateParameter BAD_REQUEST "duplicate-parameter" "Query parameter given twice" NOT_STORED
        "Send it once.";
    /// A query parameter has a value that it cannot have, or does not go with another one, or all keys
    /// would be deleted without `all=true`.
    BadParameter BAD_REQUEST "bad-parameter" "Bad query parameter" NOT_STORED
        "Correct it as `detail` says.";
    /// `limit` is not a number from 1 on; a page of JSON has at most 1,000 rows.
    BadLimit BAD_REQUEST "bad-limit" "Bad limit" NOT_STORED
        "Follow `next`, or ask for lines (`Accept: application/x-ndjson`).";
    /// The context token belongs to another key or cluster, or is not a token.
    BadContext BAD_REQUEST "bad-context" "Bad context token" NOT_STORED
        "Send the `Mangrove-Context` of a GET of this key, unchanged.";
    /// `ttl` is not a duration with a unit, or not from 1 ms to 100 years.
    BadTtl BAD_REQUEST "bad-ttl" "Bad time to live" NOT_STORED
        "Write `30s`, `5m`, `12h` or `7d`.";
    /// What follows `/v1/tree/` is not 0 to 16 hexadecimal digits.
    BadPath BAD_REQUEST "bad-path" "Bad path" NOT_STORED
        "Correct the path.";
    /// The body of an import is not an export, or not a whole one.
    BadExport BAD_REQUEST "bad-export" "The body is no whole export" NOT_STORED
        "Send a whole export. `mangrove import` splits long ones.";
    /// A header is missing (`Host`), stands twice, or has a value that it cannot have. Or it is about one
    /// key, and the request deletes many.
    BadHeader BAD_REQUEST "bad-header" "Bad header" NOT_STORED
        "Correct it as `detail` says.";
    /// The body broke off, or its framing is wrong.
    BadBody BAD_REQUEST "bad-body" "The body could not be read" NOT_STORED
        "Send it again.";
    /// The body must be a JSON object and is not.
    BadJson BAD_REQUEST "bad-json" "The body is no JSON object" NOT_STORED
        "Correct it where `detail` points.";
    /// The body has a field that this request does not know.
    UnknownField BAD_REQUEST "unknown-field" "Unknown field" NOT_STORED
        "Use those that `detail` names.";
    /// A field of the body is missing, stands twice, or has a value that it cannot have.
    BadField BAD_REQUEST "bad-field" "Bad field" NOT_STORED
        "Correct it as `detail` says.";
    /// The node asks for an access token, and the request has none, or one that is not valid any more.
    Unauthorized UNAUTHORIZED "unauthorized" "An access token is needed" NOT_STORED
        "Send `Authorization: Bearer TOKEN`.";
    /// The access token does not allow this request, or not for this key.
    Forbidden FORBIDDEN "forbidden" "The access token does not allow this" NOT_STORED
        "Use another token. `detail` says what this one allows.";
    /// The key begins with `%00mangrove/`, as the cluster's own keys do.
    ReservedKey FORBIDDEN "reserved-key" "The key is the cluster's own" NOT_STORED
        "Use another key.";
    /// The node was not started with `--allow-drills`.
    DrillsNotAllowed FORBIDDEN "drills-not-allowed" "Drills are not allowed here" NOT_STORED
        "Start it so, on a cluster for practice.";
    /// The key has no value. If one was deleted, the answer has a `Mangrove-Context`.
    KeyNotFound NOT_FOUND "key-not-found" "No value under this key" NOT_STORED
        "Nothing, or write a value.";
    /// No member has this name or id. If one was removed, `detail` says when and by whom.
    NoSuchMember NOT_FOUND "no-such-member" "No such member" NOT_STORED
        "Use one of those that `detail` names.";
    /// No access token has this name.
    NoSuchAccessToken NOT_FOUND "no-such-token" "No such access token" NOT_STORED
        "List them: `GET /v1/tokens`.";
    /// The API has no such path.
    NoSuchRoute NOT_FOUND "no-such-route" "No such path" NOT_STORED
        "See `/openapi.json`.";
    /// The path does not take this method.
    MethodNotAllowed METHOD_NOT_ALLOWED "method-not-allowed" "Method not allowed here" NOT_STORED
        "Use one of those in the `Allow` header.";
    /// The body came too slowly.
    RequestTimeout REQUEST_TIMEOUT "request-timeout" "The request came too slowly" NOT_STORED
        "Send it again, or in smaller parts.";
    /// An access token of this name exists.
    AccessTokenExists CONFLICT "token-exists" "There is an access token of this name" NOT_STORED
        "Choose another name, or revoke that one first.";
    /// The member to repair with does not answer.
    MemberDown CONFLICT "member-down" "The member is down" NOT_STORED
        "Start it, or restore the connection. Repair then begins automatically.";
    /// The member to repair with is this node.
    NotAPeer CONFLICT "not-a-peer" "A node has no session with itself" NOT_STORED
        "Name another member.";
    /// This node was removed from the cluster, so it cannot leave it or remove others.
    NotAMember CONFLICT "not-a-member" "The node is no member any more" NOT_STORED
        "Ask a member.";
    /// The last member would leave, or be removed.
    LastMember CONFLICT "last-member" "The last member of the cluster" NOT_STORED
        "Let another node join first.";
    /// All other members are leaving, too.
    AllMembersLeaving CONFLICT "nobody-stays" "Every member is leaving" NOT_STORED
        "Let one of them stay.";
    /// The member to remove is this node.
    CannotEvictSelf CONFLICT "oneself" "A node does not evict itself" NOT_STORED
        "Have it leave, or ask another node.";
    /// The member to remove answers.
    MemberReachable CONFLICT "member-answers" "The member answers" NOT_STORED
        "Have it leave.";
    /// Too few members agree to remove the member.
    NoMajority CONFLICT "no-majority" "Too few members promise it" NOT_STORED
        "See `detail`: it says what is lost by force.";
    /// `w` or `r` is more than the cluster has members.
    ClusterTooSmall CONFLICT "not-so-many-members" "The cluster has fewer members" NOT_STORED
        "Use `quorum` or `all`.";
    /// The write would leave more than 64 siblings.
    TooManySiblings CONFLICT "too-many-siblings" "Too many siblings" NOT_STORED
        "GET with `?siblings=true`, merge, and write with its context token.";
    /// The key was written during more than 256 separate runs of nodes, and its history cannot be shortened
    /// yet.
    ContextTooLarge CONFLICT "context-too-large" "The context is too large" NOT_STORED
        "Write under another key. Deletes still work.";
    /// `If-Match` or, on a write, `If-None-Match` is not met. `ETag` has the current version.
    ConditionFailed PRECONDITION_FAILED "condition-failed" "The condition does not hold" NOT_STORED
        "Read the value and decide again.";
    /// The value is over the node's limit (`value_bytes_max`). If its length is announced, the answer comes
    /// before the body is read.
    ValueTooLarge PAYLOAD_TOO_LARGE "value-too-large" "The value is too large" NOT_STORED
        "Split the value, or raise the limit.";
    /// A JSON body has more than 4 KiB, a batch more than 32 MiB or 10,000 operations, or an import more
    /// than 72 MiB.
    BodyTooLarge PAYLOAD_TOO_LARGE "body-too-large" "The body is too large" NOT_STORED
        "Send several.";
    /// In a batch: with this one, the values read are over 16 MiB.
    ResponseTooLarge PAYLOAD_TOO_LARGE "answer-too-large" "The answer would be too large" NOT_STORED
        "Read this key in another batch, or alone.";
    /// Path and query have more than 16 KiB.
    UriTooLong URI_TOO_LONG "uri-too-long" "The path and query are too long" NOT_STORED
        "Shorten them.";
    /// The request has a `Content-Encoding`, which would not be given back.
    UnsupportedEncoding UNSUPPORTED_MEDIA_TYPE "unsupported-encoding" "Content-Encoding is not kept" NOT_STORED
        "Leave the header out. The body is stored as it is.";
    /// The body must be JSON, or an export, and its `Content-Type` does not say so.
    UnsupportedMediaType UNSUPPORTED_MEDIA_TYPE "unsupported-media-type" "The body must say what it is" NOT_STORED
        "Send the right `Content-Type`.";
    /// The request calls the node by a name that is not its own, as a web page might. `/healthz` and
    /// `/readyz` answer all the same.
    UnknownHost MISDIRECTED_REQUEST "unknown-host" "This node has another name" NOT_STORED
        "Use its IP address, or add the name to `http_names`.";
    /// The headers have more than 32 KiB.
    HeadersTooLarge REQUEST_HEADER_FIELDS_TOO_LARGE "headers-too-large" "The headers are too large" NOT_STORED
        "Send fewer.";
    /// A defect of this node; its log says more.
    Internal INTERNAL_SERVER_ERROR "internal" "Internal error" MAYBE_STORED
        "Read the key before you write again.";
    /// A write has `If-Unmodified-Since` without `If-Match`.
    UnsupportedCondition NOT_IMPLEMENTED "unsupported-condition" "Writes have no conditions by time" NOT_STORED
        "Use `If-Match`: clocks differ.";
    /// The disk has less free space than the node keeps (`disk_kept_free` plus the engine's headroom). Deletes are still accepted.
    DiskNearlyFull INSUFFICIENT_STORAGE "disk-nearly-full" "This node's disk is nearly full" NOT_STORED
        "Write to another node, and make room on this one.";
    /// The node has not joined yet, is behind, leaving, stopping, or was removed. Or it makes as many
    /// exports as it can.
    NotReady SERVICE_UNAVAILABLE "not-ready" "This node is not ready" NOT_STORED
        "Ask another node, or the same one after `Retry-After`.";
    /// The node's disk or storage engine failed.
    Stopped SERVICE_UNAVAILABLE "writes-stopped" "This node has stopped writing" MAYBE_STORED
        "Read the key at another node before you write again.";
    /// The node has as many requests, watches or bodies as it can take.
    Overloaded SERVICE_UNAVAILABLE "overloaded" "Too many requests at once" NOT_STORED
        "Ask another node, or the same one after `Retry-After`.";
    /// Fewer members answer than `w` or `r` asks for.
    TooFewMembers SERVICE_UNAVAILABLE "too-few-members" "Too few members answer" NOT_STORED
        "Try again after `Retry-After`, or ask for fewer.";
    /// Fewer than `w` members have stored the write in time. `Mangrove-Copies` says how many have.
    TooFewCopies SERVICE_UNAVAILABLE "too-few-copies" "Stored, but not by enough members" STORED
        "Nothing: it is not undone and reaches the others. To be sure, read with `r`.";
    /// Fewer than `r` members have answered a read in time.
    TooFewResponses SERVICE_UNAVAILABLE "too-few-answers" "Too few members have answered" NOT_STORED
        "Try again with a longer `timeout`, or a smaller `r`.";
    /// This node does not have everything yet that the `Mangrove-Context` of the read covers.
    ContextNotReplicated SERVICE_UNAVAILABLE "not-seen-yet" "What the context token covers is not here yet" NOT_STORED
        "Try again with a longer `timeout`, or ask the node that gave the token.";
    /// A member began to leave or to be removed, and that is not finished. Or an import was stored in part.
    Timeout SERVICE_UNAVAILABLE "timed-out" "Not done in time" MAYBE_STORED
        "Look at the members before you ask again. Send an import again: nothing is stored twice.";
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_kind_has_unique_slug_and_complete_documentation() {
        let slugs: BTreeSet<_> = ProblemKind::ALL.iter().map(|kind| kind.slug()).collect();
        assert_eq!(slugs.len(), ProblemKind::ALL.len());
        for kind in ProblemKind::ALL {
            for text in [kind.when(), kind.act()] {
                assert!(text.ends_with('.') && !text.contains("  "), "{kind:?}: {text:?}");
            }
        }
    }
}

//! Error responses in the form of problem documents (RFC 9457), and the table of problem types.

use std::borrow::Cow;

use api::PROBLEM_TYPE_PREFIX;
use axum::body::Body;
use axum::http::uri::Uri;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use model::Key;
use serde::Serialize;
use service::{
    ACCESS_TOKEN_NAME_BYTES_MAX, ACCESS_TOKEN_PREFIXES_MAX, AccessError, HistoryFailure, QUOTAS_MAX,
    REDACTED_DETAIL, RefusalKind, ServiceError, TIMEOUT_MAX, ValidationError, to_sentence,
};

use crate::headers::{CHALLENGE, CONTEXT, COPIES, SIBLINGS};

/// The maximum length of a request target that is echoed in a problem's `instance` field.
const INSTANCE_BYTES_MAX: usize = 2_048;

/// An error response that has not been serialized yet.
#[derive(Debug, Clone)]
pub(crate) struct Problem {
    pub kind: ProblemKind,
    pub detail: Cow<'static, str>,
    /// Response headers other than `Content-Type`.
    headers: Vec<(HeaderName, HeaderValue)>,
    /// Details that are logged but not sent to the client.
    pub log_detail: Option<String>,
    quota: Option<Box<QuotaFields>>,
}

/// The extension members of the problem `quota-exceeded`.
#[derive(Debug, Clone, Serialize)]
struct QuotaFields {
    prefix: String,
    usage_bytes: u64,
    limit_bytes: u64,
    /// Only a refusal because of garbage has these fields.
    #[serde(flatten)]
    garbage: Option<GarbageFields>,
}

#[derive(Debug, Clone, Serialize)]
struct GarbageFields {
    garbage_bytes: u64,
    garbage_limit_bytes: u64,
}

/// A problem document with its extension members, for which the exhaustive [`api::Problem`] has no fields.
#[derive(Debug, Serialize)]
pub(crate) struct ExtendedDocument {
    #[serde(flatten)]
    document: api::Problem,
    #[serde(flatten)]
    quota: Option<Box<QuotaFields>>,
}

impl Problem {
    pub fn new(kind: ProblemKind, detail: impl Into<Cow<'static, str>>) -> Self {
        Problem { kind, detail: detail.into(), headers: Vec::new(), log_detail: None, quota: None }
    }

    pub fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }

    pub fn header(&self, name: &HeaderName) -> Option<&str> {
        let header = self.headers.iter().find(|(header_name, _)| header_name == name);
        header.and_then(|(_, value)| value.to_str().ok())
    }

    /// Creates a problem for a bug in the node. `reason` is only logged.
    pub fn internal(reason: impl Into<String>) -> Self {
        let detail = "This node failed unexpectedly, and a write may or may not have been stored. Read the \
                      key before writing again, and see the node's log.";
        Problem { log_detail: Some(reason.into()), ..Problem::new(ProblemKind::Internal, detail) }
    }

    /// Returns the document without the `instance` field (the request's path and query), for embedding in a
    /// larger response such as a batch.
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

    /// Like `to_document`, but with the extension members.
    pub fn to_extended_document(&self) -> ExtendedDocument {
        ExtendedDocument { document: self.to_document(), quota: self.quota.clone() }
    }

    /// Builds the final response, with `uri` as the document's `instance`.
    pub fn into_http_response(self, method: &Method, uri: &Uri) -> Response {
        let target = uri.path_and_query().map(|target| target.as_str());
        let instance = target.filter(|target| target.len() <= INSTANCE_BYTES_MAX).map(str::to_owned);
        let document =
            ExtendedDocument { document: api::Problem { instance, ..self.to_document() }, quota: self.quota };
        // Serializing strings and numbers cannot fail. If it did, the status would still be correct.
        let body = serde_json::to_vec(&document).unwrap_or_default();
        let mut response = Response::new(Body::from(body));
        *response.status_mut() = self.kind.status();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        headers.extend(self.headers);
        if self.kind.status() == StatusCode::SERVICE_UNAVAILABLE && is_safe_to_repeat(method, Some(self.kind))
        {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

/// Returns whether a failed request has certainly changed nothing. Only its response may have `Retry-After`, on which
/// libraries such as urllib3 repeat a PUT or DELETE. `kind` is `None` if the response has no known problem type.
pub(crate) fn is_safe_to_repeat(method: &Method, kind: Option<ProblemKind>) -> bool {
    method.is_safe() || kind.is_some_and(|kind| kind.stored() == NOT_STORED)
}

/// Passes the problem to the middleware in a response extension. The middleware logs, counts and serializes
/// it.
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
            ServiceError::NotReady { reason } => Problem::new(
                Kind::NotReady,
                format!(
                    "{} Nothing was read or stored; try again, or use another node.",
                    to_sentence(&reason)
                ),
            ),
            ServiceError::WritesStopped { reason } => Problem::new(
                Kind::WritesStopped,
                format!(
                    "{} Use another node until this one is repaired and started again.",
                    to_sentence(&reason)
                ),
            ),
            ServiceError::DiskStalled { reason } => Problem::new(
                Kind::WritesStopped,
                format!(
                    "{} The write may still take effect. Use another node for now.",
                    to_sentence(&reason)
                ),
            ),
            ServiceError::BadContext { reason } => Problem::new(
                Kind::BadContext,
                format!(
                    "{} Send the unchanged Mangrove-Context from a GET of the same key, or omit the header.",
                    to_sentence(&reason)
                ),
            ),
            ServiceError::Overloaded => overloaded(),
            ServiceError::History { kind, detail } => match kind {
                HistoryFailure::UnknownId => Problem::new(Kind::NoSuchChange, detail),
                HistoryFailure::ExpiredId => Problem::new(Kind::ChangeExpired, detail),
                HistoryFailure::Incomplete => Problem::new(Kind::HistoryIncomplete, detail),
                HistoryFailure::MemberUnavailable => Problem::new(Kind::HistoryUnavailable, detail),
            },
            ServiceError::BadTtl { reason } => bad_ttl(&reason),
            ServiceError::ValueTooLarge { limit_bytes } => value_too_large(limit_bytes),
            ServiceError::TooLargeToDecide { limit_bytes } => too_large_to_decide(limit_bytes),
            ServiceError::ResponseTooLarge { .. }
            | ServiceError::TooManySiblings { .. }
            | ServiceError::ShortensUnreadSibling
            | ServiceError::ContextTooLarge { .. }
            | ServiceError::TooManyWatches { .. }
            | ServiceError::ShareReached(_)
            | ServiceError::DiskNearlyFull { .. } => limit_problem(&error),
            ServiceError::WrongType { .. }
            | ServiceError::NotAnInteger
            | ServiceError::CounterOverflow
            | ServiceError::TooManyComponents { .. } => type_problem(&error),
            ServiceError::QuotaExceeded { .. }
            | ServiceError::TooMuchGarbage { .. }
            | ServiceError::NoSuchQuota
            | ServiceError::TooManyQuotas => quota_problem(error),
            ServiceError::ConditionFailed { etag, siblings, context } => {
                write_precondition_failed(etag, siblings, context)
            }
            ServiceError::ClusterTooSmall { .. }
            | ServiceError::TooFewMembers { .. }
            | ServiceError::TooFewZones { .. }
            | ServiceError::TooFewCopies { .. }
            | ServiceError::TooFewResponses { .. }
            | ServiceError::Undecided
            | ServiceError::OutcomeUnknown
            | ServiceError::ContextNotReplicated => quorum_problem(&error),
            ServiceError::NoSuchMember { .. }
            | ServiceError::NotAPeer { .. }
            | ServiceError::MemberDown { .. }
            | ServiceError::DrillsNotAllowed => member_problem(&error),
            ServiceError::BadAccessToken { .. }
            | ServiceError::NoSuchAccessToken { .. }
            | ServiceError::NoMajorityForAccessToken
            | ServiceError::AccessTokenExists { .. } => access_token_problem(&error),
            ServiceError::FollowersDisabled => Problem::new(
                Kind::FollowersDisabled,
                "This node accepts no followers. Start a member with --followers-max or a follower with \
                 --relay, or follow another node.",
            ),
            ServiceError::MemberRequired { member } => Problem::new(
                Kind::MemberRequired,
                format!(
                    "This node is a follower, and only a member can do that. Nothing has changed; send the \
                     request to {member}."
                ),
            ),
            ServiceError::AccessDenied(error) => error.into(),
            ServiceError::InvalidRequest(error) => error.into(),
            ServiceError::AdminActionRefused { kind, detail } => Problem::new(kind.into(), detail),
            ServiceError::Timeout { reason } => Problem::new(
                Kind::Timeout,
                format!(
                    "{} The operation may still complete: check its state before you try again.",
                    to_sentence(&reason)
                ),
            ),
            ServiceError::Internal { reason } => Problem::internal(reason),
        }
    }
}

fn too_large_to_decide(limit_bytes: usize) -> Problem {
    Problem::new(
        ProblemKind::ValueTooLarge,
        format!(
            "A majority can decide a condition only if the key has at most {limit_bytes} bytes afterwards, \
             including its metadata. Nothing was stored. With w=1, this node checks the condition by itself."
        ),
    )
}

/// Converts the errors of operations on counters, hashes, sets and TTLs.
fn type_problem(error: &ServiceError) -> Problem {
    let (kind, reason, advice) = match error {
        ServiceError::WrongType { found } => (
            ProblemKind::WrongType,
            match found {
                model::ValueType::String => {
                    "The key holds a plain value or a counter, not a hash or a set".to_owned()
                }
                found => format!("The key holds a {}, to which this request does not apply", found.name()),
            },
            "use another key, or a request for this type",
        ),
        ServiceError::NotAnInteger => (
            ProblemKind::NotAnInteger,
            "The key's value is not a 64-bit decimal integer".to_owned(),
            "PUT a number without spaces, newlines or leading zeros, or delete the key",
        ),
        ServiceError::CounterOverflow => (
            ProblemKind::CounterOverflow,
            "The counter would leave the range of a signed 64-bit integer".to_owned(),
            "PUT a smaller number, or delete the key",
        ),
        ServiceError::TooManyComponents { limit } => (
            ProblemKind::TooManyComponents,
            format!("The key would have more than {limit} fields, elements or contributions to a counter"),
            "use one key per item for a large collection, and start or evict down members for a counter",
        ),
        _ => return Problem::new(ProblemKind::Internal, to_sentence(&error.to_string())),
    };
    Problem::new(kind, format!("{} Nothing was stored; {advice}.", to_sentence(&reason)))
}

impl From<ValidationError> for Problem {
    fn from(error: ValidationError) -> Self {
        match error {
            ValidationError::InvalidAccessTokenName => Problem::new(
                ProblemKind::BadField,
                format!(
                    "'name' must be 1 to {ACCESS_TOKEN_NAME_BYTES_MAX} characters from A-Z, a-z, 0-9, '.', \
                     '_' and '-', and must not start with '.'. Send {{\"name\": \"web\"}}."
                ),
            ),
            ValidationError::TooManyPrefixes { field } => Problem::new(
                ProblemKind::BadField,
                format!(
                    "'{field}' is limited to {ACCESS_TOKEN_PREFIXES_MAX} key prefixes. Create several tokens."
                ),
            ),
            ValidationError::FollowWithWriteRights => Problem::new(
                ProblemKind::BadField,
                "'follow' cannot be combined with 'write' or 'admin', because a follower receives a key \
                 with which a writer could forge context tokens. Create a separate token for writing.",
            ),
            ValidationError::InvalidTimeout => Problem::new(
                ProblemKind::BadParameter,
                format!(
                    "'timeout' must be a duration with a unit, from 1 ms to {} s. Use timeout=2s, for \
                     example, or omit it.",
                    TIMEOUT_MAX.as_secs()
                ),
            ),
        }
    }
}

impl From<AccessError> for Problem {
    fn from(error: AccessError) -> Self {
        let detail = error.to_string();
        match error {
            AccessError::Unauthenticated => unauthorized(&detail),
            AccessError::UnauthenticatedAtFollower => Problem::new(ProblemKind::Unauthorized, detail)
                .with_header(header::WWW_AUTHENTICATE, CHALLENGE),
            AccessError::Forbidden { .. } | AccessError::AccessTokensDisabled => {
                Problem::new(ProblemKind::Forbidden, detail)
            }
            AccessError::OutsideScope(_) => Problem::new(ProblemKind::OutsideScope, detail),
            AccessError::ReservedKey => Problem::new(ProblemKind::ReservedKey, detail),
        }
    }
}

impl From<RefusalKind> for ProblemKind {
    fn from(kind: RefusalKind) -> Self {
        match kind {
            RefusalKind::NotAMember => ProblemKind::NotAMember,
            RefusalKind::LastMember => ProblemKind::LastMember,
            RefusalKind::AllMembersLeaving => ProblemKind::AllMembersLeaving,
            RefusalKind::CannotEvictSelf => ProblemKind::CannotEvictSelf,
            RefusalKind::MemberReachable => ProblemKind::MemberReachable,
            RefusalKind::NoMajority => ProblemKind::NoMajority,
        }
    }
}

/// Converts the errors of reads and writes that involve other members. The last arm handles
/// `ContextNotReplicated`.
fn quorum_problem(error: &ServiceError) -> Problem {
    use ProblemKind as Kind;
    match error {
        ServiceError::ClusterTooSmall { required, members } => Problem::new(
            Kind::ClusterTooSmall,
            format!(
                "The request requires {required} members, but the cluster has {members}. Nothing was \
                 read or stored; ask for fewer members, or use 'quorum' or 'all'."
            ),
        ),
        ServiceError::TooFewMembers { required, live, members } => Problem::new(
            Kind::TooFewMembers,
            format!(
                "The request requires {required} members, but only {live} of {members} are reachable from \
                 this node. Nothing was read or stored; try again, or ask for fewer members."
            ),
        ),
        ServiceError::TooFewZones { is_permanent: true } => Problem::new(
            Kind::ClusterTooSmall,
            "The write requires two zones, but the members are in fewer. Nothing was stored; add a member with another \
             --zone, or use another level.",
        ),
        ServiceError::TooFewZones { is_permanent: false } => Problem::new(
            Kind::TooFewMembers,
            "The write requires two zones, but fewer are reachable from this node. Nothing was stored; try again, or \
             use another level.",
        ),
        ServiceError::TooFewCopies { stored, required, counts_zones } => Problem::new(
            Kind::TooFewCopies,
            format!(
                "The write timed out after it was stored by {stored} of the {required} {} required. It \
                 is not rolled back, and will reach the others automatically. Read the key before you write \
                 again.",
                if *counts_zones { "zones" } else { "members" }
            ),
        )
        .with_header(COPIES, HeaderValue::from(*stored)),
        ServiceError::TooFewResponses { responded, required } => Problem::new(
            Kind::TooFewResponses,
            format!(
                "The request must read from {required} members, but only {responded} responded in time. Nothing \
                 was stored; try again with a longer 'timeout', or ask for fewer members."
            ),
        ),
        ServiceError::Undecided => Problem::new(
            Kind::Undecided,
            "A majority of the members must decide this request, but too few have voted. Nothing was stored. The others \
             may be down, cut off or out of disk space. A member that has just joined or lost data counts only once all \
             have synchronized. Use another node, or try again. With w=1, this node checks a write's condition by itself, \
             so that two clients can win.",
        ),
        ServiceError::OutcomeUnknown => Problem::new(
            Kind::OutcomeUnknown,
            "No majority of the members has confirmed this write in time. The write takes effect once, possibly \
             much later, or never. Read the key with r=linearizable before you write again.",
        ),
        _ => Problem::new(
            Kind::ContextNotReplicated,
            "This node does not yet have all writes that the Mangrove-Context covers, and neither does any \
             reachable member. Try again with a longer 'timeout', use the node that issued the context \
             token, or omit the token to read this node's current state.",
        ),
    }
}

/// Converts the errors for exceeded limits.
fn limit_problem(error: &ServiceError) -> Problem {
    use ProblemKind as Kind;
    match error {
        ServiceError::ResponseTooLarge { limit_bytes } => Problem::new(
            Kind::ResponseTooLarge,
            format!(
                "The values read in one batch may total at most {limit_bytes} bytes. Read this key in \
                 another batch, or in a separate request."
            ),
        ),
        ServiceError::TooManySiblings { limit } => Problem::new(
            Kind::TooManySiblings,
            format!(
                "The key would have more than {limit} siblings. GET it with ?siblings=true and send the \
                 Mangrove-Context of the response, so that the write replaces them."
            ),
        ),
        ServiceError::ShortensUnreadSibling => Problem::new(
            Kind::TooManySiblings,
            "The TTL would also shorten the life of a sibling that If-Match does not list. GET the key with \
             ?siblings=true, and list all their ETags, or merge them first.",
        ),
        ServiceError::ContextTooLarge { limit } => Problem::new(
            Kind::ContextTooLarge,
            format!(
                "The key has reached the limit of {limit} writers (each start of a node is a new writer). \
                 Its history cannot be shortened while garbage collection waits for a member; `mangrove \
                 status` shows which member. Write to another key. This key can still be deleted."
            ),
        ),
        ServiceError::ShareReached(error) => Problem::new(
            Kind::Overloaded,
            format!(
                "{} Use less at a time, use another node, or try again later.",
                to_sentence(&error.to_string())
            ),
        ),
        ServiceError::TooManyWatches { limit } => Problem::new(
            Kind::Overloaded,
            format!(
                "This node has reached its limit of {limit} watches and waiting reads. Use another node, or \
                 try again later."
            ),
        ),
        ServiceError::DiskNearlyFull { free_bytes, reserved_bytes } => Problem::new(
            Kind::DiskNearlyFull,
            format!(
                "This node's disk has {} MiB left, and this write would use part of the {} MiB reserved for \
                 deletes, repair and compaction (--disk-kept-free plus the engine's headroom). Nothing was \
                 stored. Write to another node, or delete keys or free disk space on this one. The node \
                 accepts values again automatically once there is enough space.",
                free_bytes >> 20,
                reserved_bytes >> 20
            ),
        ),
        _ => Problem::internal(error.to_string()),
    }
}

fn quota_problem(error: ServiceError) -> Problem {
    match error {
        ServiceError::QuotaExceeded { prefix, usage_bytes, limit_bytes } => {
            let detail = format!(
                "The prefix '{prefix}' uses {usage_bytes} bytes of its quota of {limit_bytes}, which leaves no room for \
                 this write. Nothing was stored; delete keys, or have an admin raise the quota."
            );
            let quota = Some(Box::new(QuotaFields { prefix, usage_bytes, limit_bytes, garbage: None }));
            Problem { quota, ..Problem::new(ProblemKind::QuotaExceeded, detail) }
        }
        ServiceError::TooMuchGarbage {
            ref prefix,
            usage_bytes,
            limit_bytes,
            garbage_bytes,
            garbage_limit_bytes,
        } => {
            let detail = format!(
                "{} Nothing was stored; start or evict any member that is down, or have an admin raise the quota.",
                to_sentence(&error.to_string())
            );
            let garbage = Some(GarbageFields { garbage_bytes, garbage_limit_bytes });
            let quota =
                Some(Box::new(QuotaFields { prefix: prefix.clone(), usage_bytes, limit_bytes, garbage }));
            Problem { quota, ..Problem::new(ProblemKind::QuotaExceeded, detail) }
        }
        ServiceError::NoSuchQuota => Problem::new(
            ProblemKind::NoSuchQuota,
            "This member has no quota with exactly that prefix. GET /v1/quotas lists them.",
        ),
        _ => Problem::new(
            ProblemKind::TooManyQuotas,
            format!(
                "The cluster has reached the limit of {QUOTAS_MAX} quotas. Remove one, or cover several prefixes with one."
            ),
        ),
    }
}

fn access_token_problem(error: &ServiceError) -> Problem {
    use ProblemKind as Kind;
    match error {
        ServiceError::NoSuchAccessToken { name } => Problem::new(
            Kind::NoSuchAccessToken,
            format!("No access token is called '{}'. GET /v1/tokens lists them.", excerpt(name)),
        ),
        ServiceError::AccessTokenExists { name } if name == "operator" => Problem::new(
            Kind::AccessTokenExists,
            "The access token 'operator' is derived from the cluster secret. Choose another name.",
        ),
        ServiceError::AccessTokenExists { name } => Problem::new(
            Kind::AccessTokenExists,
            format!(
                "The access token '{}' already exists, and its secret cannot be retrieved. Get a new secret with \
                 `mangrove token rotate`, or choose another name for other permissions.",
                excerpt(name)
            ),
        ),
        ServiceError::NoMajorityForAccessToken => Problem::new(
            Kind::TooFewMembers,
            "Creating, rotating or importing a token needs a majority of the members, because this one may have \
             missed a revocation. No token was stored; try again at a member that reaches a majority.",
        ),
        ServiceError::BadAccessToken { reason } => unauthorized(to_sentence(reason).trim_end_matches('.')),
        _ => Problem::internal(error.to_string()),
    }
}

/// Truncates client input so that it can be quoted in an error message.
fn excerpt(text: &str) -> String {
    text.chars().take(64).collect()
}

/// Converts the errors of requests that name a member. The last arm handles `DrillsNotAllowed`. A drill is a
/// simulated network partition that an operator starts.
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
                "{name} is unreachable, so this node cannot compare data with it. Start it, or restore the \
                 connection: repair then starts automatically."
            ),
        ),
        _ => Problem::new(
            Kind::DrillsNotAllowed,
            "Drills are disabled on this node. Start it with --allow-drills, but only in a test cluster \
             whose HTTP port untrusted clients cannot reach.",
        ),
    }
}

/// Hides from non-admins why the node is not serving, because the reason can mention keys and members.
pub(crate) fn redact_problem(mut problem: Problem, is_admin: bool) -> Problem {
    if !is_admin && matches!(problem.kind, ProblemKind::NotReady | ProblemKind::WritesStopped) {
        let reason = service::public_reason(&problem.detail).unwrap_or(REDACTED_DETAIL);
        let advice = if problem.kind.stored() == NOT_STORED {
            "Try again, or use another node."
        } else {
            "A write may still take effect, so read the key at another node before you write again."
        };
        problem.detail = format!("This node cannot serve the request now. {reason} {advice}").into();
    }
    problem
}

/// Returns the 401 problem for a missing or invalid access token.
pub(crate) fn unauthorized(reason: &str) -> Problem {
    let detail = format!("{reason}. {UNAUTHORIZED_ADVICE}");
    Problem::new(ProblemKind::Unauthorized, detail).with_header(header::WWW_AUTHENTICATE, CHALLENGE)
}

/// The text that follows the reason in the detail of [`unauthorized`].
pub(crate) const UNAUTHORIZED_ADVICE: &str = "This node needs an access token: send 'Authorization: Bearer TOKEN', or set \
    MANGROVE_TOKEN for the command line. `mangrove token operator SECRET-FILE` prints the built-in \
    admin token, which only members accept, and `mangrove token new` creates more.";

/// Returns the 412 problem for a write whose precondition failed. The response headers describe the key's
/// current state.
fn write_precondition_failed(etag: Option<String>, sibling_count: usize, context: Option<String>) -> Problem {
    let reason = match sibling_count {
        0 => "There is no value under the key".to_owned(),
        1 => "The key's value does not satisfy the condition".to_owned(),
        _ => format!("The key has {sibling_count} siblings, which do not satisfy the condition"),
    };
    let detail = format!(
        "{reason}. Nothing was stored. To replace what the key holds now, GET it, and write again with the ETag \
         of the response."
    );
    precondition_problem(detail, etag, sibling_count, context)
}

/// Returns the 412 problem for a read whose `If-Match` failed.
pub(crate) fn read_precondition_failed(etag: &str, sibling_count: usize) -> Problem {
    let detail = "The key's value on this node does not match If-Match. GET the key without If-Match to \
                  read the current value.";
    precondition_problem(detail.to_owned(), Some(etag.to_owned()), sibling_count, None)
}

fn precondition_problem(
    detail: String,
    etag: Option<String>,
    sibling_count: usize,
    context: Option<String>,
) -> Problem {
    let to_header_value = |text: String| HeaderValue::from_str(&text).ok();
    let mut problem = Problem::new(ProblemKind::ConditionFailed, detail)
        .with_header(SIBLINGS, HeaderValue::from(sibling_count));
    if let Some(etag) = etag.and_then(|etag| to_header_value(format!("\"{etag}\""))) {
        problem = problem.with_header(header::ETAG, etag);
    }
    match context.and_then(to_header_value) {
        Some(context_token) => problem.with_header(CONTEXT, context_token),
        None => problem,
    }
}

/// Returns the 404 problem for a key without a value. The message starts with `message_start`, such as
/// "Nothing is stored under", and continues with "the key ...".
pub(crate) fn key_not_found(key: &Key, message_start: &str) -> Problem {
    let mut key_excerpt = key.to_percent();
    if key_excerpt.len() > 256 {
        key_excerpt.truncate(256); // Percent-encoded text is ASCII, so this cannot split a character.
        key_excerpt.push_str("...");
    }
    let detail = format!(
        "{message_start} the key {key_excerpt}. PUT a value first, or list the keys with GET /v1/kv."
    );
    Problem::new(ProblemKind::KeyNotFound, detail)
}

pub(crate) fn bad_ttl(reason: &str) -> Problem {
    Problem::new(
        ProblemKind::BadTtl,
        format!(
            "{} Nothing was stored. Use a duration such as ttl=30s, 5m, 12h or 7d. For a value that does not \
             expire, omit the TTL from a PUT, or use ttl=none in a PATCH.",
            to_sentence(reason)
        ),
    )
}

/// Returns the 503 problem for a node that is at capacity.
pub(crate) fn overloaded() -> Problem {
    let detail = "This node has reached its limit of concurrent requests. Nothing was read or stored; try \
        again, or use another node.";
    Problem::new(ProblemKind::Overloaded, detail)
}

pub(crate) fn value_too_large(limit_bytes: usize) -> Problem {
    Problem::new(
        ProblemKind::ValueTooLarge,
        format!(
            "This node limits values to {limit_bytes} bytes. Split the value over several keys, or raise \
             the limit (--value-bytes-max)."
        ),
    )
}

// The table of problem types, from which docs/reference/errors.md is generated.
//
// - *Siblings* are the concurrent values of one key.
// - A *context token* records which writes to a key a client has seen.
// - A node is *behind* while it may lack data and waits for a repair.

/// The failed request changed nothing.
const NOT_STORED: Option<bool> = Some(false);
/// The outcome is unknown, or the request was partly applied.
const MAYBE_STORED: Option<bool> = None;
/// The write was stored and is not rolled back.
const STORED: Option<bool> = Some(true);

/// Defines `ProblemKind`. Each row has a doc comment that describes the cause, followed by the variant name,
/// status, slug, title, whether anything was stored, and the remedy. Clients match on the slugs, so a slug
/// stays as it is even where the variant has a clearer name.
macro_rules! kinds {
    ($($(#[doc = $description:literal])* $name:ident $status:ident $slug:literal $title:literal $stored:ident $remedy:literal;)*) => {
        /// The type of a problem. The slug and status of each type are part of the stable API.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum ProblemKind { $($(#[doc = $description])* $name,)* }

        impl ProblemKind {
            /// All problem types.
            pub const ALL: &'static [ProblemKind] = &[$(ProblemKind::$name,)*];

            /// Returns the last segment of the problem's `type` URN.
            pub fn slug(self) -> &'static str {
                match self { $(ProblemKind::$name => $slug,)* }
            }

            /// Returns the HTTP status.
            pub fn status(self) -> StatusCode {
                match self { $(ProblemKind::$name => StatusCode::$status,)* }
            }

            /// Returns the title, which is the same for every problem of this type.
            pub fn title(self) -> &'static str {
                match self { $(ProblemKind::$name => $title,)* }
            }

            /// Returns a description of the cause, in Markdown.
            pub fn description(self) -> &'static str {
                match self { $(ProblemKind::$name => concat!($($description),*).trim_start(),)* }
            }

            /// Returns whether the request changed anything, or `None` if that is unknown or the request was
            /// partly applied.
            pub fn stored(self) -> Option<bool> {
                match self { $(ProblemKind::$name => $stored,)* }
            }

            /// Returns advice for the client, in Markdown.
            pub fn remedy(self) -> &'static str {
                match self { $(ProblemKind::$name => $remedy,)* }
            }
        }
    };
}

kinds! {
    /// The key is empty.
    KeyEmpty BAD_REQUEST "key-empty" "The key is empty" NOT_STORED
        "Put a key after `/v1/kv/`.";
    /// The decoded key is longer than 1,024 bytes.
    KeyTooLong BAD_REQUEST "key-too-long" "The key is too long" NOT_STORED
        "Use a shorter key.";
    /// A PUT or DELETE of `/v1/kv` has no `?key=`, or a DELETE of many keys has no range.
    KeyMissing BAD_REQUEST "key-missing" "No key is given" NOT_STORED
        "Specify the key. To delete many keys, specify a `prefix`.";
    /// A `%` in the path or query is not followed by two hexadecimal digits.
    BadPercentEncoding BAD_REQUEST "bad-percent-encoding" "The percent-encoding is invalid" NOT_STORED
        "Encode a literal `%` as `%25`.";
    /// The request does not accept a query parameter with this name.
    UnknownParameter BAD_REQUEST "unknown-parameter" "Unknown query parameter" NOT_STORED
        "Use one of the parameters listed in `detail`.";
    /// A query parameter appears more than once.
    DuplicateParameter BAD_REQUEST "duplicate-parameter" "Query parameter given twice" NOT_STORED
        "Send it once.";
    /// A query parameter has an invalid value or conflicts with another one, or the request would delete all
    /// keys without `all=true`.
    BadParameter BAD_REQUEST "bad-parameter" "Bad query parameter" NOT_STORED
        "Correct the parameter as described in `detail`.";
    /// `limit` is not a positive integer, or exceeds the 1,000 rows of a JSON page.
    BadLimit BAD_REQUEST "bad-limit" "Bad limit" NOT_STORED
        "Use a valid `limit` and follow `next` for more rows, or request a stream \
         (`Accept: application/x-ndjson`).";
    /// The context token is malformed, or belongs to another key or cluster.
    BadContext BAD_REQUEST "bad-context" "Bad context token" NOT_STORED
        "Send the `Mangrove-Context` of a GET of this key, unchanged.";
    /// `ttl` is not a duration with a unit, or is not between 1 ms and 100 years.
    BadTtl BAD_REQUEST "bad-ttl" "Bad time to live" NOT_STORED
        "Use a duration such as `30s`, `5m`, `12h` or `7d`.";
    /// The path after `/v1/tree/` does not consist of 0 to 16 hexadecimal digits.
    BadTreePath BAD_REQUEST "bad-path" "Bad path" NOT_STORED
        "Correct the path.";
    /// The body of an import is not an export, or is incomplete.
    BadExport BAD_REQUEST "bad-export" "The body is not a complete export" NOT_STORED
        "Send a complete export. `mangrove import` splits large exports.";
    /// A header is missing (`Host`), repeated or invalid. Also returned if a range delete has a header that
    /// applies only to a single key.
    BadHeader BAD_REQUEST "bad-header" "Bad header" NOT_STORED
        "Correct the header as described in `detail`.";
    /// The body was truncated, or its framing is invalid.
    BadBody BAD_REQUEST "bad-body" "The body could not be read" NOT_STORED
        "Send it again.";
    /// The body must be a JSON object and is not.
    BadJson BAD_REQUEST "bad-json" "The body is not a JSON object" NOT_STORED
        "Correct the body at the position given in `detail`.";
    /// The body has a field that the request does not accept.
    UnknownField BAD_REQUEST "unknown-field" "Unknown field" NOT_STORED
        "Use the fields listed in `detail`.";
    /// A field of the body is missing, repeated or invalid.
    BadField BAD_REQUEST "bad-field" "Bad field" NOT_STORED
        "Correct the field as described in `detail`.";
    /// The node requires an access token, and the request's token is missing or no longer valid.
    Unauthorized UNAUTHORIZED "unauthorized" "An access token is needed" NOT_STORED
        "Send `Authorization: Bearer TOKEN`.";
    /// The access token does not allow this request, or does not cover this key.
    Forbidden FORBIDDEN "forbidden" "The access token does not allow this" NOT_STORED
        "Use another token. `detail` lists the permissions of this one.";
    /// This node is a follower that holds only some prefixes, and the request is not limited to them. The key may
    /// exist.
    OutsideScope FORBIDDEN "outside-scope" "This follower does not hold these keys" NOT_STORED
        "Use another node. `detail` lists the prefixes of this one.";
    /// The key starts with `%00mangrove/`, which is reserved for the cluster's internal keys.
    ReservedKey FORBIDDEN "reserved-key" "The key is reserved" NOT_STORED
        "Use another key.";
    /// The request starts a drill (a simulated network partition), but the node was not started with
    /// `--allow-drills`.
    DrillsNotAllowed FORBIDDEN "drills-not-allowed" "Drills are not allowed here" NOT_STORED
        "Start the node with that flag, in a test cluster.";
    /// A follower tried to connect to a node that accepts no followers.
    FollowersDisabled FORBIDDEN "followers-disabled" "This node accepts no followers" NOT_STORED
        "Start a member with `--followers-max` or a follower with `--relay`, or follow another node.";
    /// The key has no value. A PUT with the response's `Mangrove-Context` spares a concurrent one.
    KeyNotFound NOT_FOUND "key-not-found" "No value under this key" NOT_STORED
        "Write a value first, if you expect one.";
    /// No member has this name or id. If the member was removed, `detail` says when and by whom.
    NoSuchMember NOT_FOUND "no-such-member" "No such member" NOT_STORED
        "Use one of the members listed in `detail`.";
    /// No access token has this name.
    NoSuchAccessToken NOT_FOUND "no-such-token" "No such access token" NOT_STORED
        "List them: `GET /v1/tokens`.";
    /// The member has no quota with exactly this prefix.
    NoSuchQuota NOT_FOUND "no-such-quota" "No such quota" NOT_STORED
        "List them: `GET /v1/quotas`.";
    /// This cluster has not issued the ID of the change.
    NoSuchChange NOT_FOUND "no-such-change" "No such change" NOT_STORED
        "Check the ID. `GET /v1/history` lists the changes.";
    /// The ID is valid, but the values of the change have expired, or were purged or lost.
    ChangeExpired NOT_FOUND "change-expired" "The change has expired" NOT_STORED
        "Import an export instead.";
    /// The API has no such path.
    NoSuchRoute NOT_FOUND "no-such-route" "No such path" NOT_STORED
        "See `/openapi.json`.";
    /// The path does not support this method.
    MethodNotAllowed METHOD_NOT_ALLOWED "method-not-allowed" "Method not allowed here" NOT_STORED
        "Use one of the methods in the `Allow` header.";
    /// The body arrived too slowly.
    RequestTimeout REQUEST_TIMEOUT "request-timeout" "The request timed out" NOT_STORED
        "Send it again, or in smaller parts.";
    /// An access token with this name already exists.
    AccessTokenExists CONFLICT "token-exists" "The access token already exists" NOT_STORED
        "Choose another name, or revoke the existing token first.";
    /// The member to repair with is unreachable.
    MemberDown CONFLICT "member-down" "The member is down" NOT_STORED
        "Start it, or restore the connection. Repair then begins automatically.";
    /// The member to repair with is this node.
    NotAPeer CONFLICT "not-a-peer" "A node cannot repair with itself" NOT_STORED
        "Name another member.";
    /// This node was removed from the cluster, so it can neither leave nor evict other members.
    NotAMember CONFLICT "not-a-member" "The node is no longer a member" NOT_STORED
        "Send the request to a member.";
    /// This node is a follower, and the request administers the cluster. Followers do not forward such
    /// requests.
    MemberRequired CONFLICT "member-required" "Only a member can do this" NOT_STORED
        "Send the request to the node named in `detail`.";
    /// Changes may be missing from the history since the time to which keys should return.
    HistoryIncomplete CONFLICT "history-incomplete" "The history is incomplete" NOT_STORED
        "Choose a later time or a longer prefix, or repeat the request with `force`.";
    /// The request would remove the last member of the cluster.
    LastMember CONFLICT "last-member" "The last member cannot be removed" NOT_STORED
        "Let another node join first.";
    /// All other members are leaving, too.
    AllMembersLeaving CONFLICT "nobody-stays" "Every member is leaving" NOT_STORED
        "Keep at least one member in the cluster.";
    /// The member to evict is this node.
    CannotEvictSelf CONFLICT "oneself" "A node cannot evict itself" NOT_STORED
        "Make the node leave instead, or send the request to another node.";
    /// The member to evict is reachable.
    MemberReachable CONFLICT "member-answers" "The member is reachable" NOT_STORED
        "Make the member leave instead.";
    /// Too few members agreed to the eviction.
    NoMajority CONFLICT "no-majority" "No majority for the eviction" NOT_STORED
        "See `detail`, which explains what a forced eviction would lose.";
    /// `w` or `r` exceeds the number of members or zones.
    ClusterTooSmall CONFLICT "not-so-many-members" "The cluster has too few members" NOT_STORED
        "Use `quorum` or `all`, or give the members zones.";
    /// The write would add a sibling to a key that has 64, or shorten the life of one that its `If-Match` omits.
    TooManySiblings CONFLICT "too-many-siblings" "Too many siblings" NOT_STORED
        "GET with `?siblings=true`, merge the values, and write with the context token of the response.";
    /// The key has another type than the request needs, as when a field of a counter is requested.
    WrongType CONFLICT "wrong-type" "The key has another type" NOT_STORED
        "Delete the key first, or use another key.";
    /// An increment found a value that is not a 64-bit decimal integer.
    NotAnInteger CONFLICT "not-an-integer" "The value is not an integer" NOT_STORED
        "PUT a number without spaces or leading zeros, or delete the key.";
    /// An increment would take a counter beyond a signed 64-bit integer.
    CounterOverflow CONFLICT "counter-overflow" "The counter would overflow" NOT_STORED
        "PUT a smaller number, or delete the key.";
    /// The key would have more than 1,024 fields, elements or contributions to a counter.
    TooManyComponents CONFLICT "too-many-components" "Too many components" NOT_STORED
        "Use one key per item for a large collection. For a counter, start or evict the members that are down.";
    /// The quota of a prefix has no room for the write. The document has the fields `prefix`, `usage_bytes` and `limit_bytes`.
    /// If deleted and expired keys are the cause, it also has `garbage_bytes` and `garbage_limit_bytes`.
    QuotaExceeded CONFLICT "quota-exceeded" "The quota is exceeded" NOT_STORED
        "Delete keys under the prefix, or for garbage, start or evict the members that are down. `mangrove quota set` raises both limits.";
    /// The cluster already has 1,000 quotas.
    TooManyQuotas CONFLICT "too-many-quotas" "Too many quotas" NOT_STORED
        "Remove a quota, or cover several prefixes with one.";
    /// The key was written by more than 256 node incarnations (each start of a node is a new one), and its
    /// history cannot be shortened yet.
    ContextTooLarge CONFLICT "context-too-large" "The context is too large" NOT_STORED
        "Write to another key. Deletes still work.";
    /// The `If-Match` of a read or write, or the `If-None-Match` of a write, is not met. `ETag` has the
    /// current version.
    ConditionFailed PRECONDITION_FAILED "condition-failed" "The precondition failed" NOT_STORED
        "Read the value and decide again.";
    /// The value exceeds the node's limit (`value_bytes_max`). If the request declares its length, the node
    /// responds before it reads the body.
    ValueTooLarge PAYLOAD_TOO_LARGE "value-too-large" "The value is too large" NOT_STORED
        "Split the value, or raise the limit.";
    /// A JSON body exceeds 4 KiB (128 KiB for a new token), a batch exceeds 32 MiB or 10,000 operations, or an import exceeds 72 MiB.
    BodyTooLarge PAYLOAD_TOO_LARGE "body-too-large" "The body is too large" NOT_STORED
        "Split it into several requests.";
    /// This read would bring the total size of the values read in its batch above 16 MiB, or a follower has
    /// forwarded it and the response exceeds 64 MiB.
    ResponseTooLarge PAYLOAD_TOO_LARGE "answer-too-large" "The response would be too large" NOT_STORED
        "Read this key in another batch, or in a separate request. If a follower has forwarded the read, ask a member.";
    /// The path and query together exceed 16 KiB.
    UriTooLong URI_TOO_LONG "uri-too-long" "The path and query are too long" NOT_STORED
        "Shorten them.";
    /// The request has a `Content-Encoding`, which the node would not store with the value.
    UnsupportedEncoding UNSUPPORTED_MEDIA_TYPE "unsupported-encoding" "Content-Encoding is not supported" NOT_STORED
        "Omit the header. The body is stored unchanged.";
    /// The request needs a JSON body or an export, but has a different `Content-Type`.
    UnsupportedMediaType UNSUPPORTED_MEDIA_TYPE "unsupported-media-type" "Unsupported Content-Type" NOT_STORED
        "Send the right `Content-Type`.";
    /// The request addresses the node by a host name that is not allowed, as a DNS rebinding attack would.
    /// `/healthz` and `/readyz` accept any name.
    UnknownHost MISDIRECTED_REQUEST "unknown-host" "Unknown host name" NOT_STORED
        "Use the node's IP address, or add the name to `http_names`.";
    /// A request for `/v1/follow` does not ask for an upgrade to the protocol in the response's `Upgrade`
    /// header.
    UpgradeRequired UPGRADE_REQUIRED "upgrade-required" "The connection must be upgraded" NOT_STORED
        "Connect with `mangrove serve --follow`. Configure any proxy in between to pass upgrades on.";
    /// The headers exceed 32 KiB.
    HeadersTooLarge REQUEST_HEADER_FIELDS_TOO_LARGE "headers-too-large" "The headers are too large" NOT_STORED
        "Send fewer or shorter headers.";
    /// The node has a bug. Its log has the details.
    Internal INTERNAL_SERVER_ERROR "internal" "Internal error" MAYBE_STORED
        "Read the key before you write again.";
    /// A write has `If-Unmodified-Since` without `If-Match`.
    UnsupportedCondition NOT_IMPLEMENTED "unsupported-condition" "Writes do not support date conditions" NOT_STORED
        "Use `If-Match`. Dates are unreliable because clocks differ.";
    /// Free disk space is below the node's reserve (`disk_kept_free` plus the engine's headroom). Deletes are
    /// still accepted.
    DiskNearlyFull INSUFFICIENT_STORAGE "disk-nearly-full" "This node's disk is nearly full" NOT_STORED
        "Write to another node, and free disk space on this one.";
    /// Four followers have forwarded the request, and it has not reached a member.
    TooManyHops LOOP_DETECTED "too-many-hops" "The request was forwarded too often" NOT_STORED
        "Check that the `follow` settings lead to a member, or send the request to a member.";
    /// The node has not joined yet, is behind, leaving or stopping, has a wrong clock, or was removed. Also returned if the node
    /// has reached its limit of concurrent exports, or if a follower is too stale or cannot reach a seed to
    /// forward the request.
    NotReady SERVICE_UNAVAILABLE "not-ready" "This node is not ready" NOT_STORED
        "Use another node, or try again after `Retry-After`.";
    /// The node's disk or storage engine failed.
    WritesStopped SERVICE_UNAVAILABLE "writes-stopped" "This node has stopped writing" MAYBE_STORED
        "Read the key at another node before you write again.";
    /// The node has reached its limit of requests, watches or memory for bodies, or the access token has reached its share.
    Overloaded SERVICE_UNAVAILABLE "overloaded" "Too many concurrent requests" NOT_STORED
        "Use another node, or try again after `Retry-After`.";
    /// Fewer members or zones are reachable than `w` or `r` requires.
    TooFewMembers SERVICE_UNAVAILABLE "too-few-members" "Too few members are reachable" NOT_STORED
        "Try again after `Retry-After`, or ask for fewer members.";
    /// Fewer than `w` members stored the write before the timeout. `Mangrove-Copies` gives the number that
    /// did.
    TooFewCopies SERVICE_UNAVAILABLE "too-few-copies" "Stored, but not by enough members" STORED
        "No action is needed: the write is not rolled back and will reach the other members. To confirm, \
         read with `r`. With `w=two-zones`, repeat the write, unless it is an increment or has a condition.";
    /// Too few members responded before the timeout to a read with `r`, or to the read that precedes a write.
    TooFewResponses SERVICE_UNAVAILABLE "too-few-answers" "Too few members responded" NOT_STORED
        "Try again with a longer `timeout`, or a smaller `r` or `w`.";
    /// No majority of the members is available to decide a condition, or to confirm a read with `r=linearizable`.
    Undecided SERVICE_UNAVAILABLE "undecided" "No majority can decide the request" NOT_STORED
        "Use another node, or try again after `Retry-After`.";
    /// The majority was lost while it decided a conditional write, which takes effect once, possibly much later, or never.
    OutcomeUnknown SERVICE_UNAVAILABLE "outcome-unknown" "The outcome of the write is unknown" MAYBE_STORED
        "Do not repeat the write. Read the key with `r=linearizable` first.";
    /// This node does not yet have all writes that the read's `Mangrove-Context` covers.
    ContextNotReplicated SERVICE_UNAVAILABLE "not-seen-yet" "The context token's writes have not arrived yet" NOT_STORED
        "Try again with a longer `timeout`, or use the node that issued the token.";
    /// An undo or a purge needs a member that is down or failing.
    HistoryUnavailable SERVICE_UNAVAILABLE "history-unavailable" "A member cannot take part" MAYBE_STORED
        "Repair the member that `detail` names. It is safe to repeat the request.";
    /// A leave or eviction has started but not finished, an import was only partly stored, or a follower
    /// received no response to a request that it forwarded.
    Timeout SERVICE_UNAVAILABLE "timed-out" "The operation timed out" MAYBE_STORED
        "Check the membership, or read the key, before you try again. An import is safe to repeat, because \
         nothing is stored twice.";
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
            for text in [kind.description(), kind.remedy()] {
                assert!(text.ends_with('.') && !text.contains("  "), "{kind:?}: {text:?}");
            }
        }
    }
}

//! The names of Mangrove's own headers, and the formats of header values.

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use service::rfc3339;

/// `Mangrove-Context`: a context token, in requests and responses.
pub(crate) const CONTEXT: HeaderName = HeaderName::from_static("mangrove-context");
/// `Mangrove-Siblings`: the key's number of siblings.
pub(crate) const SIBLINGS: HeaderName = HeaderName::from_static("mangrove-siblings");

/// `Mangrove-Copies`: the number of members that are known to have stored a write. It is sent if fewer than
/// `w` members, or by default a majority, confirmed the write.
pub(crate) const COPIES: HeaderName = HeaderName::from_static("mangrove-copies");

/// `Mangrove-Degraded`: the steps of a successful write that lacked a majority, which are `read`, `write` or both.
pub(crate) const DEGRADED: HeaderName = HeaderName::from_static("mangrove-degraded");

/// `Mangrove-Fence`: the fencing token of a conditional write that a majority has decided, in decimal.
pub(crate) const FENCE: HeaderName = HeaderName::from_static("mangrove-fence");

/// `Mangrove-Unless-Prefix`: a PUT is refused while the member's copy has a key with this prefix.
pub(crate) const UNLESS_PREFIX: HeaderName = HeaderName::from_static("mangrove-unless-prefix");

/// `Mangrove-Type`: `counter`, `hash` or `set`. A plain value has no such header.
pub(crate) const TYPE: HeaderName = HeaderName::from_static("mangrove-type");
/// `Mangrove-Expires`: the expiry time of the returned value, if it has one.
pub(crate) const EXPIRES: HeaderName = HeaderName::from_static("mangrove-expires");

/// `Mangrove-Stale`: the response may contain catalogue values whose expiry the node delays.
pub(crate) const STALE: HeaderName = HeaderName::from_static("mangrove-stale");
/// `Mangrove-As-Of`: the response reflects every write that a majority of members had at this time.
pub(crate) const AS_OF: HeaderName = HeaderName::from_static("mangrove-as-of");

/// `Mangrove-Time`: the node's clock, with which a client can compare `Mangrove-As-Of`.
pub(crate) const TIME: HeaderName = HeaderName::from_static("mangrove-time");

/// `Mangrove-Hops`: the number of followers that have forwarded the request.
pub(crate) const HOPS: HeaderName = HeaderName::from_static(service::HOPS_HEADER);
/// See [`service::LOCAL_CONSISTENCY_HEADER`].
pub(crate) const CONSISTENCY: HeaderName = HeaderName::from_static(service::LOCAL_CONSISTENCY_HEADER.0);
/// The cluster of the follower that has forwarded a request.
pub(crate) const CLUSTER: HeaderName = HeaderName::from_static(service::CLUSTER_HEADER);

/// `traceparent`: the caller's tracing span, as defined by W3C Trace Context.
pub(crate) const TRACE_PARENT: HeaderName = HeaderName::from_static("traceparent");

/// Marks the ordinary writes with which `mangrove import` stores files and deletes added keys.
pub(crate) const IMPORT: HeaderName = HeaderName::from_static("mangrove-import");

/// Returns whether an import or a recovery is to treat possible locks as data.
pub(crate) fn overwrites_possible_locks(headers: &axum::http::HeaderMap) -> bool {
    headers.get("mangrove-possible-locks").is_some_and(|value| value == "overwrite")
}

/// The `WWW-Authenticate` challenge of a 401. It uses the Bearer scheme, so browsers do not show their own
/// login dialog on top of the sign-in page.
pub(crate) const CHALLENGE: HeaderValue = HeaderValue::from_static("Bearer realm=\"mangrove\"");

/// Returns the items of a header whose value is a comma-separated list.
pub(crate) fn list_header_items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim)
}

/// Formats Unix milliseconds as an RFC 3339 header value.
pub(crate) fn timestamp_header(millis: Option<u64>) -> Option<HeaderValue> {
    HeaderValue::from_str(&rfc3339(millis?)?).ok()
}

//! The problem document (RFC 9457), which is the body of every error response.

use serde::{Deserialize, Serialize};

/// The prefix of every problem `type`. The remainder is [`Problem::slug`].
pub const PROBLEM_TYPE_PREFIX: &str = "urn:mangrove:problem:";

/// A problem document (RFC 9457), which explains why a request was rejected or failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[error("{title}: {detail} ({status})")]
pub struct Problem {
    /// The problem type: `urn:mangrove:problem:` followed by a short name.
    #[serde(rename = "type")]
    pub kind: String,
    /// A human-readable summary of the problem type.
    pub title: String,
    /// The HTTP status.
    pub status: u16,
    /// What happened and what to do next.
    pub detail: String,
    /// The path and query of the request. Omitted if they are very long.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// The delay before a retry, in seconds. The client fills it in from the `Retry-After` header.
    #[serde(skip)]
    pub retry_after_s: Option<u64>,
    /// The context token from the `Mangrove-Context` header, which records the writes that the client has
    /// seen. For example, the 404 response for a deleted key has this header.
    #[serde(skip)]
    pub context: Option<String>,
}

impl Problem {
    /// Returns the type without its prefix, such as `not-ready` or `value-too-large`. Returns an empty string
    /// if the type is not a Mangrove problem type.
    pub fn slug(&self) -> &str {
        self.kind.strip_prefix(PROBLEM_TYPE_PREFIX).unwrap_or_default()
    }

    /// Returns `true` if the request definitely changed nothing.
    pub fn stored_nothing(&self) -> bool {
        // A 4xx status or 501 (Not Implemented) means that the node did not execute the request.
        let is_rejection = (400..500).contains(&self.status) || self.status == 501;
        is_rejection || self.is_for_others()
    }

    /// Returns `true` if the client should fail over to other nodes. The responding node rejected the request
    /// without applying it, so a retry on another node is safe and may succeed.
    pub fn is_for_others(&self) -> bool {
        matches!(
            self.slug(),
            "not-ready" | "overloaded" | "too-few-members" | "undecided" | "disk-nearly-full"
        )
    }
}

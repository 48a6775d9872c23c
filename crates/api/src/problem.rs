//! Problem documents: what a refusal or a failure says.

use serde::{Deserialize, Serialize};

/// What every problem's `type` begins with; the rest is [`Problem::slug`].
pub const PROBLEM_TYPE_PREFIX: &str = "urn:mangrove:problem:";

/// Why a request was refused, or failed (RFC 9457).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[error("{title}: {detail} ({status})")]
pub struct Problem {
    /// `urn:mangrove:problem:` and the kind.
    #[serde(rename = "type")]
    pub kind: String,
    /// The kind in words.
    pub title: String,
    /// The HTTP status.
    pub status: u16,
    /// What happened and what to do next.
    pub detail: String,
    /// The path and query it answers, unless very long.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// When to try again, in seconds. A client takes it from the header of the answer.
    #[serde(skip)]
    pub retry_after_s: Option<u64>,
    /// The context token that came with it, in a header, too: a tombstone's 404 carries one.
    #[serde(skip)]
    pub context: Option<String>,
}

impl Problem {
    /// The kind alone: `not-ready`, `value-too-large`. Empty when it is none of Mangrove's.
    pub fn slug(&self) -> &str {
        self.kind.strip_prefix(PROBLEM_TYPE_PREFIX).unwrap_or_default()
    }

    /// True when the request certainly changed nothing.
    pub fn stored_nothing(&self) -> bool {
        let is_rejection = (400..500).contains(&self.status) || self.status == 501;
        is_rejection || self.is_for_others()
    }

    /// True when the node did nothing, and another one may take the very request.
    pub fn is_for_others(&self) -> bool {
        matches!(self.slug(), "not-ready" | "overloaded" | "too-few-members" | "disk-nearly-full")
    }
}

//! The client's error type.

use api::Problem;

/// An error returned by a client call.
///
/// If several endpoints have failed, the variant and its fields describe the most informative failure, and `reason` or
/// the problem's `detail` goes on with the cause at each other endpoint. See [`Error::split_causes`].
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// An endpoint is not a valid address. Nothing was sent.
    #[error("{endpoint:?} is not a valid endpoint: {reason}")]
    BadEndpoint {
        /// The endpoint as it was given, with any credentials redacted.
        endpoint: String,
        /// The reason why the endpoint is invalid.
        reason: String,
    },
    /// The list of endpoints is empty. Nothing was sent.
    #[error("no endpoint was given")]
    NoEndpoint,
    /// An argument cannot be used in a request, such as a content type with a line break. Nothing was sent.
    #[error("cannot make the request: {reason}")]
    BadRequest {
        /// The reason why the argument is invalid.
        reason: String,
    },
    /// The node returned an error response with a problem document (RFC 9457). A write may have been
    /// stored, unless [`Problem::stored_nothing`] returns `true`.
    #[error("{0}")]
    Problem(Box<Problem>),
    /// The majority of the members was lost while it decided a conditional write, which takes effect once, possibly much
    /// later, or never. The client does not repeat the write. Read the key with [`crate::HowMany::Linearizable`] first.
    #[error("{0}")]
    OutcomeUnknown(Box<Problem>),
    /// The connection could not be established or was interrupted, or the request timed out.
    #[error("{endpoint} cannot be reached: {reason}")]
    Unreachable {
        /// The endpoint that has failed.
        endpoint: String,
        /// The chain of causes, from the outermost to the innermost.
        reason: String,
        /// Whether the request may have reached the node. If so, a write may have been stored.
        sent: bool,
    },
    /// The response does not match Mangrove's API, for example because it came from a proxy or an unrelated
    /// server. A write may have been stored.
    #[error("{endpoint} did not send a valid Mangrove response: {reason}")]
    Decode {
        /// The endpoint that responded.
        endpoint: String,
        /// The reason why the response is invalid.
        reason: String,
    },
    /// The response exceeds the size limit, [`crate::ClientOptions::answer_bytes_max`]. The client stopped
    /// reading it.
    #[error("{endpoint} sent a response of more than {limit_bytes} bytes")]
    AnswerTooLarge {
        /// The endpoint that responded.
        endpoint: String,
        /// The limit in bytes.
        limit_bytes: usize,
    },
}

/// The prefix of the `reason` in [`Error::Unreachable`] if the endpoint responded earlier and may have
/// received the failed request.
pub(crate) const INTERRUPTED_PREFIX: &str = "the transfer was interrupted";
/// The prefix of the `reason` if the endpoint responded earlier, but the failed request was never sent.
pub(crate) const STOPPED_RESPONDING_PREFIX: &str = "it responded earlier";

impl From<Problem> for Error {
    fn from(problem: Problem) -> Self {
        match problem.slug() {
            "outcome-unknown" => Self::OutcomeUnknown(Box::new(problem)),
            _ => Self::Problem(Box::new(problem)),
        }
    }
}

impl Error {
    /// Returns whether the request's condition was not met. The request has then stored nothing.
    pub fn is_failed_condition(&self) -> bool {
        matches!(self, Self::Problem(problem) if problem.status == 412)
    }

    /// Returns whether a write that has failed with this error may have been stored nevertheless.
    pub fn may_have_stored(&self) -> bool {
        match self {
            Self::BadEndpoint { .. } | Self::NoEndpoint | Self::BadRequest { .. } => false,
            Self::Problem(problem) => !problem.stored_nothing(),
            Self::Unreachable { sent, .. } => *sent,
            Self::OutcomeUnknown(_) | Self::Decode { .. } | Self::AnswerTooLarge { .. } => true,
        }
    }

    /// Returns whether the connection failed after the endpoint had already responded. The endpoint either
    /// sent part of this response or answered an earlier request, so its address, port and protocol are
    /// correct.
    pub fn is_interruption(&self) -> bool {
        matches!(self, Self::Unreachable { reason, .. } if reason.starts_with(INTERRUPTED_PREFIX) || reason.starts_with(STOPPED_RESPONDING_PREFIX))
    }
}

/// Formats an error and its chain of causes as a single line.
pub fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let cause_text = error.to_string();
        // Some libraries already include the cause in the error's own message.
        if !text.contains(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        cause = error.source();
    }
    text
}

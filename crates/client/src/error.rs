//! What can go wrong on the client's side of the API.

use api::Problem;

/// Why a call did not succeed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// An endpoint that is none. Nothing was sent.
    #[error("{endpoint:?} is no endpoint: {reason}")]
    BadEndpoint {
        /// As it was given.
        endpoint: String,
        /// What is wrong with it.
        reason: String,
    },
    /// A client without an endpoint. Nothing was sent.
    #[error("no endpoint was given")]
    NoEndpoint,
    /// An argument that no request can carry, such as a content type with a line break. Nothing
    /// was sent.
    #[error("the request cannot be made: {reason}")]
    BadRequest {
        /// What is wrong with it.
        reason: String,
    },
    /// The node refused or failed, and said why. [`Problem::stored_nothing`] tells whether a
    /// write may have been stored all the same.
    #[error("{0}")]
    Problem(Box<Problem>),
    /// No connection, or it broke, or no answer came in time.
    #[error("{endpoint} cannot be reached: {reason}")]
    Unreachable {
        /// The last endpoint that was tried.
        endpoint: String,
        /// What happened, from the outermost cause to the innermost.
        reason: String,
        /// True when the request may have arrived: a write may be stored.
        sent: bool,
    },
    /// The answer is none of this API: a proxy's, or another server's. A write may be stored.
    #[error("{endpoint} gave an answer that is not Mangrove's: {reason}")]
    Decode {
        /// Who answered.
        endpoint: String,
        /// What is wrong with the answer.
        reason: String,
    },
    /// The answer is longer than [`crate::ClientOptions::answer_bytes_max`]; the rest was not
    /// read.
    #[error("{endpoint} gave an answer of more than {limit_bytes} bytes")]
    AnswerTooLarge {
        /// Who answered.
        endpoint: String,
        /// The limit in bytes.
        limit_bytes: usize,
    },
}

/// How the reason of [`Error::Unreachable`] begins if the endpoint had already answered.
pub(crate) const INTERRUPTED_PREFIX: &str = "the transfer was interrupted";
/// The same if the request could not be sent.
pub(crate) const STOPPED_RESPONDING_PREFIX: &str = "it answered earlier";

impl Error {
    /// Whether the connection failed after the endpoint had begun this response or had answered an earlier request. Its address,
    /// port and protocol are then known to be right.
    pub fn is_interruption(&self) -> bool {
        matches!(self, Self::Unreachable { reason, .. } if reason.starts_with(INTERRUPTED_PREFIX) || reason.starts_with(STOPPED_RESPONDING_PREFIX))
    }
}

/// An error with its causes, in one line.
pub fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let cause_text = error.to_string();
        // Some libraries repeat the cause in the text.
        if !text.contains(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        cause = error.source();
    }
    text
}

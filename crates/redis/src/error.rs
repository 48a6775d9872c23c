//! Error replies.

use std::borrow::Cow;

use listener::BudgetExhausted;
use model::Key;
use service::{AccessError, ServiceError};

/// The upgrade step for programs whose transactions cannot be atomic.
pub(crate) const TRANSACTIONS_UPGRADE_STEP: &str = "see \"Redis transactions\" in the changelog of 0.14.0";

/// The starts of the messages of `UNAVAILABLE` after which a write may have been stored. A follower receives only the text.
const DISK_FAILURE: &str = "this node cannot write to its disk, and the command may or may not take effect";
const INTERNAL_FAILURE: &str = "internal error; the node's log has the details";

/// The first word of an error reply, from which clients choose their exception.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorPrefix {
    Generic,
    WrongType,
    NoAuth,
    NoPerm,
    WrongPass,
    NoProto,
    ExecAbort,
    Loading,
    OutOfSpace,
    /// Redis would have run the command, but Mangrove does not. phpredis turns `ERR` into `false`, which libraries take
    /// for a result, whereas it raises an exception for a prefix that it does not know.
    Refused,
    /// The node has failed to run a valid command. This is not `ERR` for the same reason.
    Unavailable,
    /// The command may take effect or not, so the client must not simply repeat it. Libraries retry only prefixes that
    /// they know.
    OutcomeUnknown,
}

impl ErrorPrefix {
    const ALL: [Self; Self::NAMES.len()] = [
        Self::Generic,
        Self::WrongType,
        Self::NoAuth,
        Self::NoPerm,
        Self::WrongPass,
        Self::NoProto,
        Self::ExecAbort,
        Self::Loading,
        Self::OutOfSpace,
        Self::Refused,
        Self::Unavailable,
        Self::OutcomeUnknown,
    ];

    /// The prefixes, in the order of the variants.
    pub const NAMES: [&str; 12] = [
        "ERR",
        "WRONGTYPE",
        "NOAUTH",
        "NOPERM",
        "WRONGPASS",
        "NOPROTO",
        "EXECABORT",
        "LOADING",
        "OOM",
        "REFUSED",
        "UNAVAILABLE",
        "OUTCOMEUNKNOWN",
    ];

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|prefix| prefix.name() == name)
    }

    pub fn name(self) -> &'static str {
        Self::NAMES.get(self as usize).copied().unwrap_or_default()
    }
}

/// An error reply. Where Redis has the same error, the message is the same too, because some clients match on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CommandError {
    pub prefix: ErrorPrefix,
    pub message: Cow<'static, str>,
    /// Whether the node is at fault, and not the client.
    pub is_server_failure: bool,
}

impl CommandError {
    pub fn new(message: impl Into<Cow<'static, str>>) -> Self {
        Self::with_prefix(ErrorPrefix::Generic, message)
    }

    pub fn with_prefix(prefix: ErrorPrefix, message: impl Into<Cow<'static, str>>) -> Self {
        let is_server_failure = matches!(
            prefix,
            ErrorPrefix::Loading
                | ErrorPrefix::OutOfSpace
                | ErrorPrefix::Unavailable
                | ErrorPrefix::OutcomeUnknown
        );
        Self { prefix, message: message.into(), is_server_failure }
    }

    pub fn refused(message: impl Into<Cow<'static, str>>) -> Self {
        Self::with_prefix(ErrorPrefix::Refused, message)
    }

    pub fn unavailable(message: impl Into<Cow<'static, str>>) -> Self {
        Self::with_prefix(ErrorPrefix::Unavailable, message)
    }

    pub fn outcome_unknown(message: impl Into<Cow<'static, str>>) -> Self {
        Self::with_prefix(ErrorPrefix::OutcomeUnknown, message)
    }

    /// Returns the error of a write that the store has applied, but that has not become durable.
    pub fn unacknowledged(error: ServiceError) -> Self {
        match error {
            ServiceError::NotReady { reason } => ServiceError::WritesStopped { reason }.into(),
            error => error.into(),
        }
    }

    /// Returns whether a write that fails with this error may take effect nevertheless.
    pub fn may_be_stored(&self) -> bool {
        self.prefix == ErrorPrefix::OutcomeUnknown
            || [DISK_FAILURE, INTERNAL_FAILURE].iter().any(|start| self.message.starts_with(start))
    }

    /// Names the key that has reached a limit, because the errors of a bulk load appear without their commands.
    pub fn naming(mut self, key: Option<&Key>) -> Self {
        if let Some(key) = key.filter(|_| self.prefix == ErrorPrefix::Refused) {
            self.message =
                format!("{} (key '{}')", self.message, excerpt(key.as_bytes()).escape_debug()).into();
        }
        self
    }

    pub fn syntax() -> Self {
        Self::new("syntax error")
    }

    pub fn not_an_integer() -> Self {
        Self::new("value is not an integer or out of range")
    }

    pub fn wrong_arity(command: &str) -> Self {
        Self::new(format!("wrong number of arguments for '{command}' command"))
    }

    pub fn overloaded() -> Self {
        Self::unavailable("this node is at capacity; try again, or use another node")
    }

    fn unauthenticated(remedy: &str) -> Self {
        Self::with_prefix(
            ErrorPrefix::NoAuth,
            format!("Authentication required. Use an access token as the password{remedy}."),
        )
    }
}

/// Returns the start of a client's argument, for use in a message.
pub(crate) fn excerpt(argument: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(argument.get(..128).unwrap_or(argument))
}

impl From<AccessError> for CommandError {
    fn from(error: AccessError) -> Self {
        match error {
            AccessError::Unauthenticated => Self::unauthenticated(""),
            AccessError::UnauthenticatedAtFollower => {
                Self::unauthenticated(", or let this follower's clients read some keys with --open-prefix")
            }
            error => Self::with_prefix(ErrorPrefix::NoPerm, error.to_string()),
        }
    }
}

impl From<BudgetExhausted> for CommandError {
    fn from(error: BudgetExhausted) -> Self {
        match error {
            BudgetExhausted::Full => Self::overloaded(),
            BudgetExhausted::ShareReached(shortage) => shortage.refuse().into(),
        }
    }
}

impl From<ServiceError> for CommandError {
    fn from(error: ServiceError) -> Self {
        match error {
            ServiceError::AccessDenied(error) => error.into(),
            ServiceError::BadAccessToken { reason } => Self::with_prefix(ErrorPrefix::WrongPass, reason),
            ServiceError::WrongType { .. } => Self::with_prefix(
                ErrorPrefix::WrongType,
                "Operation against a key holding the wrong kind of value",
            ),
            ServiceError::Overloaded => Self::overloaded(),
            ServiceError::NotAnInteger => Self::not_an_integer(),
            ServiceError::CounterOverflow => Self::new("increment or decrement would overflow"),
            ServiceError::BadTtl { reason } => Self::new(format!("invalid expire time: {reason}")),
            ServiceError::ValueTooLarge { limit_bytes } => Self::refused(format!(
                "a value, hash or set may have at most {limit_bytes} bytes, as set by --value-bytes-max"
            )),
            ServiceError::TooManyComponents { limit } => Self::refused(format!(
                "a key may have at most {limit} fields, elements or counter contributions; use one key per item"
            )),
            ServiceError::QuotaExceeded { .. } => Self::refused(format!(
                "quota exceeded: {error}; delete keys, or have an admin raise the quota"
            )),
            ServiceError::TooMuchGarbage { .. } => Self::refused(format!(
                "quota exceeded: {error}; start or evict any member that is down, or have an admin raise the quota"
            )),
            ServiceError::ContextTooLarge { limit } => Self::unavailable(format!(
                "more than {limit} runs of members have written this key since garbage collection last advanced; see mangrove status"
            )),
            ServiceError::NotReady { reason } => {
                Self::with_prefix(ErrorPrefix::Loading, format!("this node is not ready: {reason}"))
            }
            ServiceError::DiskNearlyFull { .. } => Self::with_prefix(
                ErrorPrefix::OutOfSpace,
                "command not allowed when the disk is nearly full; nothing is evicted, so delete keys or add space",
            ),
            ServiceError::WritesStopped { reason } | ServiceError::DiskStalled { reason } => {
                Self::unavailable(format!("{DISK_FAILURE}: {reason}"))
            }
            ServiceError::Undecided => Self::unavailable(
                "a majority of the members must decide this command, but too few have voted, so nothing was stored; see \
                 mangrove status, use another node, or accept two winners with the user name 'local', as in \
                 redis://local:TOKEN@host",
            ),
            ServiceError::OutcomeUnknown => Self::outcome_unknown(
                "no majority of the members has confirmed this command in time; it takes effect once, possibly much \
                 later, or never; do not simply repeat it",
            ),
            ServiceError::TooFewCopies { .. } => Self::outcome_unknown(format!(
                "the command has run, but too few members have confirmed it in time ({error}); do not simply repeat it"
            )),
            ServiceError::Internal { reason } => {
                tracing::warn!(reason, "a Redis command failed");
                Self::unavailable(INTERNAL_FAILURE)
            }
            ServiceError::TooManyWatches { .. }
            | ServiceError::ShareReached(_)
            | ServiceError::TooFewResponses { .. }
            | ServiceError::Timeout { .. } => Self::unavailable(error.to_string()),
            error => Self::refused(error.to_string()),
        }
    }
}

//! Combines the failures of a request's attempts into one error.
//!
//! The *main* failure determines the error's variant and fields. The others follow in its `reason` or `detail`.

use crate::error::Error;

const SEPARATOR: &str = "; also, ";

/// The failure of one attempt.
pub(crate) struct Failure {
    pub endpoint: String,
    pub error: Error,
}

impl Failure {
    /// Returns a sentence that starts with the endpoint.
    fn describe(&self) -> String {
        match &self.error {
            Error::Problem(problem) | Error::OutcomeUnknown(problem) => {
                let text = if problem.detail.is_empty() { &problem.title } else { &problem.detail };
                format!("{} responded: {}", self.endpoint, text.trim_end_matches('.'))
            }
            error => error.to_string(),
        }
    }

    /// Returns this failure's error, with the causes at the other endpoints of `all`.
    pub fn to_error(&self, all: &[Self]) -> Error {
        let others = all.iter().filter(|other| other.endpoint != self.endpoint);
        let causes: String = others.map(|other| format!("{SEPARATOR}{}", other.describe())).collect();
        let mut error = self.error.clone();
        match &mut error {
            _ if causes.is_empty() => {}
            Error::Problem(problem) | Error::OutcomeUnknown(problem) => {
                problem.detail = self.describe() + &causes
            }
            Error::Unreachable { reason, .. } | Error::Decode { reason, .. } => reason.push_str(&causes),
            _ => {}
        }
        error
    }
}

/// Returns the error of a request whose attempts have all failed, with the most informative failure as the main one.
pub(crate) fn combine(failures: &[Failure]) -> Error {
    let main = failures.iter().reduce(|earlier, later| {
        if is_more_informative(&earlier.error, &later.error) { earlier } else { later }
    });
    main.map_or(Error::NoEndpoint, |main| main.to_error(failures))
}

/// A node's problem document ranks above a request that was sent but not answered, which ranks above a failed TLS
/// handshake, and that above a failure to connect. `outside-scope` ranks last, because the request may succeed once the
/// other endpoint has recovered.
fn is_more_informative(earlier: &Error, later: &Error) -> bool {
    let has_connected = |reason: &str| !reason.contains("tcp connect error") && !reason.contains("dns error");
    match (earlier, later) {
        (Error::Problem(problem), _) if problem.slug() == "outside-scope" => false,
        (_, Error::Problem(problem)) if problem.slug() == "outside-scope" => true,
        (Error::Problem(_), Error::Unreachable { .. }) => true,
        (
            Error::Unreachable { sent, reason, .. },
            Error::Unreachable { sent: false, reason: later_reason, .. },
        ) => *sent || (has_connected(reason) && !has_connected(later_reason)),
        _ => false,
    }
}

impl Error {
    /// Separates the failure that determines this error's variant and fields from the failures at the other endpoints.
    /// Each of those is a sentence for people to read.
    pub fn split_causes(mut self) -> (Self, Vec<String>) {
        let text = match &mut self {
            Self::Problem(problem) | Self::OutcomeUnknown(problem) => &mut problem.detail,
            Self::Unreachable { reason, .. } | Self::Decode { reason, .. } => reason,
            _ => return (self, Vec::new()),
        };
        let others = text.split(SEPARATOR).skip(1).map(str::to_owned).collect();
        text.truncate(text.find(SEPARATOR).unwrap_or(text.len()));
        (self, others)
    }

    /// Returns the error for a write that has ended with this one, although another attempt may have stored it.
    pub(crate) fn after_unconfirmed_attempt(self, endpoint: String) -> Self {
        if self.may_have_stored() {
            return self;
        }
        let reason = format!("the outcome of one attempt is unknown{SEPARATOR}{self}");
        Self::Unreachable { endpoint, reason, sent: true }
    }
}

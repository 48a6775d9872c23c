//! What to say when a node does not answer as hoped.

use client::Error;

use super::error::CliError;
use super::output::sanitize;

const WRONG_PORT_HINT: &str = "does --endpoint name a node's HTTP address (7710, not gossip's 7711)?";

const RETRY_HINT: &str = "try again, or name another node with --endpoint";

const MAYBE_APPLIED_HINT: &str = "what was asked for may have been done: look before you repeat it";

/// Why one of several values was not brought.
#[derive(Debug)]
pub enum ValueError {
    /// For what it is itself: others may do better.
    Refused(String),
    /// For another reason, which the next would meet, too.
    Failed(CliError),
}

impl ValueError {
    /// The error of a request with one value; `writes` if it changes something.
    pub fn classify(error: Error, is_write: bool) -> Self {
        let is_value_specific = match &error {
            Error::Problem(problem) => {
                matches!(problem.status, 400 | 409 | 413) && !problem.slug().is_empty()
            }
            Error::BadRequest { .. } | Error::AnswerTooLarge { .. } => true,
            _ => false,
        };
        if is_value_specific {
            Self::Refused(error_message(error, is_write))
        } else {
            Self::Failed(to_cli_error(error, is_write))
        }
    }
}

/// The error for endpoints that cannot be asked at all.
pub fn explain_client_setup(error: Error) -> CliError {
    match error {
        Error::BadRequest { .. } => CliError::Refused(error.to_string()),
        _ => CliError::Refused(format!("{error}; correct --endpoint or MANGROVE_ENDPOINTS")),
    }
}

/// Whether nothing was stored and another attempt may do better. A request that was sent and not answered is
/// not repeated: it may still be stored, and then twice, as two siblings.
pub fn is_retryable(error: &Error) -> bool {
    match error {
        Error::Problem(problem) => problem.status == 503 && problem.stored_nothing(),
        Error::Unreachable { sent, .. } => !sent,
        _ => false,
    }
}

/// The error of a request that only asks; that of one that changes something is made by [`explain_write`].
impl From<Error> for CliError {
    fn from(error: Error) -> Self {
        explain_read(error)
    }
}

/// The error of a request that only asks.
pub fn explain_read(error: Error) -> CliError {
    to_cli_error(error, false)
}

/// The error of a request that changes something.
pub fn explain_write(error: Error) -> CliError {
    to_cli_error(error, true)
}

fn to_cli_error(error: Error, is_write: bool) -> CliError {
    match error {
        Error::BadEndpoint { .. } | Error::NoEndpoint | Error::BadRequest { .. } => {
            CliError::Refused(error_message(error, is_write))
        }
        error => CliError::Failed(error_message(error, is_write)),
    }
}

/// The error in one line that says what to do next.
pub fn error_message(error: Error, is_write: bool) -> String {
    let line = match &error {
        // The detail of a node's problem document says what to do itself.
        Error::Problem(problem) if !problem.detail.is_empty() => problem.detail.clone(),
        Error::Unreachable { endpoint, reason, sent } if error.is_interruption() => {
            describe_interruption(endpoint, reason, *sent, is_write)
        }
        Error::Unreachable { endpoint, reason, sent } => {
            describe_unreachable(endpoint, reason, *sent, is_write)
        }
        Error::Decode { endpoint, reason } => {
            format!("{error}; {}", unexpected_response_hint(endpoint, reason, is_write))
        }
        _ => error.to_string(),
    };
    sanitize(&line)
}

/// The innermost cause is the one that a person can do something about.
fn root_cause(reason: &str) -> &str {
    reason.rsplit(": ").next().unwrap_or(reason)
}

/// The endpoint has answered before, so neither its port nor its protocol is in question.
fn describe_interruption(endpoint: &str, reason: &str, sent: bool, is_write: bool) -> String {
    // The libraries describe an early end of the stream by the state of their parser.
    let is_closed = ["end of file", "EOF", "close_notify"].iter().any(|phrase| reason.contains(phrase));
    let cause = if is_closed { "the connection was closed" } else { root_cause(reason) };
    let summary = if sent { "gave no whole answer" } else { "cannot be reached any more" };
    format!(
        "{endpoint} {summary}: {cause}; {}",
        if sent && is_write { MAYBE_APPLIED_HINT } else { RETRY_HINT }
    )
}

fn describe_unreachable(endpoint: &str, reason: &str, sent: bool, is_write: bool) -> String {
    if let Some(message) = describe_tls_error(reason, sent) {
        return format!("{endpoint} {message}");
    }
    let cause = root_cause(reason);
    if !sent {
        return format!(
            "{endpoint} cannot be reached: {cause}; is a node running? Start some with: mangrove dev; or name one with --endpoint"
        );
    }
    // What else but HTTP is spoken where HTTP is asked for.
    if endpoint.starts_with("http:") && cause.contains("invalid HTTP version") {
        return format!("{endpoint} does not answer in plain HTTP; write https:// in place of http://");
    }
    // What gossip's port does with a request, and some servers of HTTPS with a plain one.
    let is_cut_off = cause.contains("before message completed") || cause.contains("reset");
    let hint = match (is_write, is_cut_off) {
        (true, _) => MAYBE_APPLIED_HINT.to_owned(),
        (false, true) if endpoint.starts_with("http:") => {
            format!("{WRONG_PORT_HINT} Where it speaks HTTPS, write https://")
        }
        (false, true) => WRONG_PORT_HINT.to_owned(),
        (false, false) => RETRY_HINT.to_owned(),
    };
    format!("{endpoint} gave no whole answer: {cause}; {hint}")
}

// What keeps HTTPS from coming about: the cause and the next step, for each way in which the TLS library says it.

const UNKNOWN_CA_HINT: &str =
    "name the authority that made it with --ca; or is that gossip's port (7711, not 7710)?";

const CLIENT_CERTIFICATE_HINT: &str = "this program has none to show: name a node's HTTP address (7710, not gossip's 7711), or an address of \
                              the proxy where none is wanted";

/// What the library says, what that means of the server, and what to do.
const TLS_ERRORS: &[(&str, &str, &str)] = &[
    (
        "CaUsedAsEndEntity",
        "is not trusted: its certificate may only sign others",
        "make one with basicConstraints=CA:FALSE (docs/security.md)",
    ),
    ("UnknownIssuer", "is not trusted: nobody who is known here made its certificate", UNKNOWN_CA_HINT),
    (
        "BadSignature",
        "is not trusted: another authority of the same name made its certificate",
        UNKNOWN_CA_HINT,
    ),
    (
        "certificate expired",
        "is not trusted: its certificate has expired",
        "renew that, or set this machine's clock if it is ahead",
    ),
    (
        "certificate not valid yet",
        "is not trusted: its certificate is not valid yet",
        "wait until it is, or set this machine's clock if it is behind",
    ),
    (
        "EkuError",
        "is not trusted: its certificate is not for servers",
        "make one with extendedKeyUsage=serverAuth (docs/security.md)",
    ),
    (
        "extended key usage",
        "is not trusted: its certificate is not for servers",
        "make one with extendedKeyUsage=serverAuth (docs/security.md)",
    ),
    (
        "ApplicationVerificationFailure",
        "is not trusted: it shows another certificate than MANGROVE_HTTP_CERT names",
        "is it this machine's node? Name the one you mean with --endpoint, and its authority with --ca",
    ),
    ("InvalidContentType", "speaks no HTTPS", "write http:// in place of https://"),
    (
        "handshake eof",
        "ended the connection as HTTPS began",
        "name a node's HTTP address (7710, not gossip's 7711), and write http:// if it speaks no HTTPS",
    ),
    (CERTIFICATE_REQUIRED_ALERT, "wants a certificate from its clients", CLIENT_CERTIFICATE_HINT),
    ("HandshakeFailure", "refuses HTTPS, maybe for want of a client's certificate", CLIENT_CERTIFICATE_HINT),
    ("UnrecognisedName", "serves nothing under this name", "name it as its certificate does"),
    ("ProtocolVersion", TLS_VERSION_DIAGNOSIS, TLS_VERSION_HINT),
    ("peer is incompatible", TLS_VERSION_DIAGNOSIS, TLS_VERSION_HINT),
];

const TLS_VERSION_DIAGNOSIS: &str = "speaks neither TLS 1.2 nor 1.3 as this program does";
const TLS_VERSION_HINT: &str = "allow them there, or name the node itself with --endpoint";

/// This alone comes once a request is on its way. Nobody has read that.
const CERTIFICATE_REQUIRED_ALERT: &str = "CertificateRequired";

/// What is wrong with a server, and what to do; none where HTTPS is not to blame.
fn describe_tls_error(reason: &str, sent: bool) -> Option<String> {
    if sent && !reason.contains(CERTIFICATE_REQUIRED_ALERT) {
        return None;
    }
    if reason.contains("not valid for name") {
        return Some(describe_name_mismatch(reason));
    }
    if let Some((_, diagnosis, hint)) = TLS_ERRORS.iter().find(|(pattern, ..)| reason.contains(pattern)) {
        return Some(format!("{diagnosis}; {hint}"));
    }
    let (_, cause) = reason.split_once("invalid peer certificate: ")?;
    Some(format!("is not trusted: {cause}; docs/security.md says what its certificate must have"))
}

fn describe_name_mismatch(reason: &str) -> String {
    let Some((_, names)) = reason.split_once("only valid for ") else {
        return "is not trusted: its certificate has no name; make one with this name as its subjectAltName"
            .to_owned();
    };
    // The library writes DnsName("a.example") or IpAddress(10.0.0.1).
    let decorations = ["DnsName(", "IpAddress(", "\"", ")"];
    let names = decorations.iter().fold(names.to_owned(), |names, decoration| names.replace(decoration, ""));
    format!(
        "is not trusted: its certificate is for {names}; name it so with --endpoint, or make one for this name, too"
    )
}

// What to do about an answer that no node gives: somebody stands between, or in its place.

/// The next step, by the status of the answer. A proxy that could not wait for its node has handed it the request all the same.
fn unexpected_response_hint(endpoint: &str, reason: &str, is_write: bool) -> String {
    let status = reason.strip_prefix("status ").and_then(|rest| rest.get(..3)?.parse::<u16>().ok());
    let hint = match status {
        Some(300..=399) => "name the address to which it sends you with --endpoint",
        Some(400) if endpoint.starts_with("http:") => {
            "where it speaks HTTPS, write https:// in place of http://"
        }
        Some(400) => {
            "a proxy refuses that, maybe for want of a client's certificate: name the node itself with --endpoint"
        }
        Some(401 | 403 | 407) => {
            "a proxy refuses you, not the node: see to its own rules, or name the node itself with --endpoint"
        }
        Some(413) => {
            "a proxy takes nothing of this size, and the node was not asked: raise the proxy's limit, or name the node itself \
             with --endpoint"
        }
        Some(408 | 500..=599) if is_write => {
            return format!("a proxy answers for a node that it may have asked: {MAYBE_APPLIED_HINT}");
        }
        Some(500..=599) => {
            "a proxy answers for a node that it did not reach, or that took too long: try again, or name the node itself with \
             --endpoint"
        }
        None if is_write => return format!("{WRONG_PORT_HINT} If it does, {MAYBE_APPLIED_HINT}"),
        _ => WRONG_PORT_HINT,
    };
    hint.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_error_suggests_next_step() {
        let error = |sent| Error::Unreachable {
            endpoint: "http://127.0.0.1:7710".into(),
            reason: "client error (Connect): tcp connect error: connection refused".into(),
            sent,
        };
        assert_eq!(
            error_message(error(false), true),
            "http://127.0.0.1:7710 cannot be reached: connection refused; is a node running? Start some with: \
             mangrove dev; or name one with --endpoint"
        );
        assert!(is_retryable(&error(false)) && !is_retryable(&error(true)));
        assert!(error_message(error(true), true).ends_with("look before you repeat it"));
        assert!(error_message(error(true), false).ends_with("name another node with --endpoint"));
        let gossip_port_error = Error::Unreachable {
            endpoint: "http://127.0.0.1:7711".into(),
            reason: "connection closed before message completed".into(),
            sent: true,
        };
        assert!(error_message(gossip_port_error, false).contains("7710, not gossip's 7711"));
    }

    #[test]
    fn unknown_issuer_suggests_ca_flag() {
        let error = Error::Unreachable {
            endpoint: "https://127.0.0.1:7710".into(),
            reason: "client error (Connect): invalid peer certificate: UnknownIssuer".into(),
            sent: false,
        };
        assert!(error_message(error, false).contains("; name the authority that made it with --ca"));
    }
}

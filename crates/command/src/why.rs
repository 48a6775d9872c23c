//! What to say when a node does not answer as hoped.

use client::Error;

use super::error::CliError;
use super::output::harmless;

const WRONG_PORT: &str = "does --endpoint name a node's HTTP address (7710, not gossip's 7711)?";

const TRY_AGAIN: &str = "try again, or name another node with --endpoint";

const LOOK_FIRST: &str = "what was asked for may have been done: look before you repeat it";

/// Why one of several values was not brought.
#[derive(Debug)]
pub enum OfValue {
    /// For what it is itself: others may do better.
    Refused(String),
    /// For another reason, which the next would meet, too.
    Failed(CliError),
}

impl OfValue {
    /// The error of a request with one value; `writes` if it changes something.
    pub fn of(error: Error, writes: bool) -> Self {
        let is_its_own = match &error {
            Error::Problem(problem) => {
                matches!(problem.status, 400 | 409 | 413) && !problem.slug().is_empty()
            }
            Error::BadRequest { .. } | Error::AnswerTooLarge { .. } => true,
            _ => false,
        };
        if is_its_own { Self::Refused(text(error, writes)) } else { Self::Failed(told(error, writes)) }
    }
}

/// The error for endpoints that cannot be asked at all.
pub fn no_client(error: Error) -> CliError {
    match error {
        Error::BadRequest { .. } => CliError::Refused(error.to_string()),
        _ => CliError::Refused(format!("{error}; correct --endpoint or MANGROVE_ENDPOINTS")),
    }
}

/// Whether nothing was stored and another attempt may do better. A request that was sent and not answered is
/// not repeated: it may still be stored, and then twice, as two siblings.
pub fn not_now(error: &Error) -> bool {
    match error {
        Error::Problem(problem) => problem.status == 503 && problem.stored_nothing(),
        Error::Unreachable { sent, .. } => !sent,
        _ => false,
    }
}

/// The error of a request that only asks; that of one that changes something is made by [`explained_write`].
impl From<Error> for CliError {
    fn from(error: Error) -> Self {
        explained(error)
    }
}

/// The error of a request that only asks.
pub fn explained(error: Error) -> CliError {
    told(error, false)
}

/// The error of a request that changes something.
pub fn explained_write(error: Error) -> CliError {
    told(error, true)
}

fn told(error: Error, writes: bool) -> CliError {
    match error {
        Error::BadEndpoint { .. } | Error::NoEndpoint | Error::BadRequest { .. } => {
            CliError::Refused(text(error, writes))
        }
        error => CliError::Failed(text(error, writes)),
    }
}

/// The error in one line that says what to do next.
pub fn text(error: Error, writes: bool) -> String {
    let line = match &error {
        // The detail of a node's problem document says what to do itself.
        Error::Problem(problem) if !problem.detail.is_empty() => problem.detail.clone(),
        Error::Unreachable { endpoint, reason, sent } if error.is_interruption() => {
            interruption(endpoint, reason, *sent, writes)
        }
        Error::Unreachable { endpoint, reason, sent } => no_answer(endpoint, reason, *sent, writes),
        Error::Decode { endpoint, reason } => format!("{error}; {}", next(endpoint, reason, writes)),
        _ => error.to_string(),
    };
    harmless(&line)
}

/// The innermost cause is the one that a person can do something about.
fn innermost(reason: &str) -> &str {
    reason.rsplit(": ").next().unwrap_or(reason)
}

/// The endpoint has answered before, so neither its port nor its protocol is in question.
fn interruption(endpoint: &str, reason: &str, sent: bool, writes: bool) -> String {
    // The libraries describe an early end of the stream by the state of their parser.
    let is_closed = ["end of file", "EOF", "close_notify"].iter().any(|words| reason.contains(words));
    let cause = if is_closed { "the connection was closed" } else { innermost(reason) };
    let what = if sent { "gave no whole answer" } else { "cannot be reached any more" };
    format!("{endpoint} {what}: {cause}; {}", if sent && writes { LOOK_FIRST } else { TRY_AGAIN })
}

fn no_answer(endpoint: &str, reason: &str, sent: bool, writes: bool) -> String {
    if let Some(trouble) = trouble(reason, sent) {
        return format!("{endpoint} {trouble}");
    }
    let cause = innermost(reason);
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
    let cut_off = cause.contains("before message completed") || cause.contains("reset");
    let next = match (writes, cut_off) {
        (true, _) => LOOK_FIRST.to_owned(),
        (false, true) if endpoint.starts_with("http:") => {
            format!("{WRONG_PORT} Where it speaks HTTPS, write https://")
        }
        (false, true) => WRONG_PORT.to_owned(),
        (false, false) => TRY_AGAIN.to_owned(),
    };
    format!("{endpoint} gave no whole answer: {cause}; {next}")
}

// What keeps HTTPS from coming about: the cause and the next step, for each way in which the TLS library says it.

const KNOWN_BY: &str =
    "name the authority that made it with --ca; or is that gossip's port (7711, not 7710)?";

const NO_CERTIFICATE: &str = "this program has none to show: name a node's HTTP address (7710, not gossip's 7711), or an address of \
                              the proxy where none is wanted";

/// What the library says, what that means of the server, and what to do.
const TROUBLES: &[(&str, &str, &str)] = &[
    (
        "CaUsedAsEndEntity",
        "is not trusted: its certificate may only sign others",
        "make one with basicConstraints=CA:FALSE (docs/security.md)",
    ),
    ("UnknownIssuer", "is not trusted: nobody who is known here made its certificate", KNOWN_BY),
    ("BadSignature", "is not trusted: another authority of the same name made its certificate", KNOWN_BY),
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
    (WANTS_CERTIFICATE, "wants a certificate from its clients", NO_CERTIFICATE),
    ("HandshakeFailure", "refuses HTTPS, maybe for want of a client's certificate", NO_CERTIFICATE),
    ("UnrecognisedName", "serves nothing under this name", "name it as its certificate does"),
    ("ProtocolVersion", OLD, NEWER),
    ("peer is incompatible", OLD, NEWER),
];

const OLD: &str = "speaks neither TLS 1.2 nor 1.3 as this program does";
const NEWER: &str = "allow them there, or name the node itself with --endpoint";

/// This alone comes once a request is on its way. Nobody has read that.
const WANTS_CERTIFICATE: &str = "CertificateRequired";

/// What is wrong with a server, and what to do; none where HTTPS is not to blame.
fn trouble(reason: &str, sent: bool) -> Option<String> {
    if sent && !reason.contains(WANTS_CERTIFICATE) {
        return None;
    }
    if reason.contains("not valid for name") {
        return Some(of_another_name(reason));
    }
    if let Some((_, what, next)) = TROUBLES.iter().find(|(says, ..)| reason.contains(says)) {
        return Some(format!("{what}; {next}"));
    }
    let (_, cause) = reason.split_once("invalid peer certificate: ")?;
    Some(format!("is not trusted: {cause}; docs/security.md says what its certificate must have"))
}

fn of_another_name(reason: &str) -> String {
    let Some((_, names)) = reason.split_once("only valid for ") else {
        return "is not trusted: its certificate has no name; make one with this name as its subjectAltName"
            .to_owned();
    };
    // The library writes DnsName("a.example") or IpAddress(10.0.0.1).
    let marks = ["DnsName(", "IpAddress(", "\"", ")"];
    let names = marks.iter().fold(names.to_owned(), |names, mark| names.replace(mark, ""));
    format!(
        "is not trusted: its certificate is for {names}; name it so with --endpoint, or make one for this name, too"
    )
}

// What to do about an answer that no node gives: somebody stands between, or in its place.

/// The next step, by the status of the answer. A proxy that could not wait for its node has handed it the request all the same.
fn next(endpoint: &str, reason: &str, writes: bool) -> String {
    let status = reason.strip_prefix("status ").and_then(|rest| rest.get(..3)?.parse::<u16>().ok());
    let next = match status {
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
        Some(408 | 500..=599) if writes => {
            return format!("a proxy answers for a node that it may have asked: {LOOK_FIRST}");
        }
        Some(500..=599) => {
            "a proxy answers for a node that it did not reach, or that took too long: try again, or name the node itself with \
             --endpoint"
        }
        None if writes => return format!("{WRONG_PORT} If it does, {LOOK_FIRST}"),
        _ => WRONG_PORT,
    };
    next.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_cannot_be_reached_and_what_to_do() {
        let error = |sent| Error::Unreachable {
            endpoint: "http://127.0.0.1:7710".into(),
            reason: "client error (Connect): tcp connect error: connection refused".into(),
            sent,
        };
        assert_eq!(
            text(error(false), true),
            "http://127.0.0.1:7710 cannot be reached: connection refused; is a node running? Start some with: \
             mangrove dev; or name one with --endpoint"
        );
        assert!(not_now(&error(false)) && !not_now(&error(true)));
        assert!(text(error(true), true).ends_with("look before you repeat it"));
        assert!(text(error(true), false).ends_with("name another node with --endpoint"));
        let gossip = Error::Unreachable {
            endpoint: "http://127.0.0.1:7711".into(),
            reason: "connection closed before message completed".into(),
            sent: true,
        };
        assert!(text(gossip, false).contains("7710, not gossip's 7711"));
    }

    #[test]
    fn an_authority_that_is_not_known_can_be_named() {
        let error = Error::Unreachable {
            endpoint: "https://127.0.0.1:7710".into(),
            reason: "client error (Connect): invalid peer certificate: UnknownIssuer".into(),
            sent: false,
        };
        assert!(text(error, false).contains("; name the authority that made it with --ca"));
    }
}

//! Converts client errors into one-line messages that state the cause and suggest a fix.

use client::Error;

use super::error::CliError;
use super::output::sanitize;

const WRONG_PORT_HINT: &str = "is --endpoint a node's HTTP address (port 7710, not the gossip port 7711)?";

const RETRY_HINT: &str = "try again, or choose another node with --endpoint";

const MAYBE_APPLIED_HINT: &str = "the request may have been applied: check before you retry it";

/// An error for one value in a multi-value transfer, such as an import.
#[derive(Debug)]
pub enum ValueError {
    /// The error is specific to this value, so the remaining values may still succeed.
    Rejected(String),
    /// The error is unrelated to this value, so the remaining values would fail as well.
    Fatal(CliError),
}

impl ValueError {
    /// Classifies the error of a request for one value. `is_write` is true if the request modifies data.
    pub fn classify(error: Error, is_write: bool) -> Self {
        let is_value_specific = match &error {
            Error::Problem(problem) => {
                // The `slug` (problem type) is empty if the response did not come from a node.
                matches!(problem.status, 400 | 409 | 413) && !problem.slug().is_empty()
            }
            Error::BadRequest { .. } | Error::AnswerTooLarge { .. } => true,
            _ => false,
        };
        if is_value_specific {
            Self::Rejected(error_message(error, is_write))
        } else {
            Self::Fatal(to_cli_error(error, is_write))
        }
    }
}

/// Converts an error from constructing the client, such as an invalid endpoint.
pub fn explain_client_setup(error: Error) -> CliError {
    match error {
        Error::BadRequest { reason } => CliError::Refused(reason),
        _ => CliError::Refused(format!("{error}; correct --endpoint or MANGROVE_ENDPOINTS")),
    }
}

/// Returns whether the request stored nothing and might succeed on a retry.
///
/// A write that was sent but got no response is not retryable. The node may still store it, and a retry would
/// then store the value twice, as two siblings.
pub fn is_retryable(error: &Error) -> bool {
    match error {
        // A node responds with 408 if the body was incomplete, as after a silent link.
        Error::Problem(problem) => matches!(problem.status, 408 | 503) && problem.stored_nothing(),
        Error::Unreachable { sent, .. } => !sent,
        _ => false,
    }
}

/// Treats the request as read-only. Use [`explain_write_error`] for requests that modify data.
impl From<Error> for CliError {
    fn from(error: Error) -> Self {
        explain_read_error(error)
    }
}

/// Converts the error of a read-only request.
pub fn explain_read_error(error: Error) -> CliError {
    to_cli_error(error, false)
}

/// Converts the error of a request that modifies data.
pub fn explain_write_error(error: Error) -> CliError {
    to_cli_error(error, true)
}

/// Converts the error of a write with a condition. Only an unmet condition has exit code 1, so that a script can tell
/// it from a failure.
pub fn explain_conditional_write_error(error: Error) -> CliError {
    if error.is_failed_condition() {
        explain_write_error(error)
    } else {
        explain_write_error(error).into_inconclusive()
    }
}

/// Returns `Refused` (exit code 2) if invalid arguments prevented the request, and otherwise `Failed`.
fn to_cli_error(error: Error, is_write: bool) -> CliError {
    match error {
        Error::BadEndpoint { .. } | Error::NoEndpoint | Error::BadRequest { .. } => {
            CliError::Refused(error_message(error, is_write))
        }
        error => CliError::Failed(error_message(error, is_write)),
    }
}

/// Formats the error as one line that includes a suggested next step, and the cause at each endpoint that has failed.
pub fn error_message(error: Error, is_write: bool) -> String {
    let (error, other_causes) = error.split_causes();
    let line = match &error {
        // The `detail` of a node's problem document already includes advice.
        Error::Problem(problem) | Error::OutcomeUnknown(problem) if !problem.detail.is_empty() => {
            replace_http_advice(&problem.detail)
        }
        // An interruption means that the endpoint responded at first, and the connection failed later.
        Error::Unreachable { endpoint, reason, sent } if error.is_interruption() => {
            describe_interruption(endpoint, reason, *sent, is_write)
        }
        Error::Unreachable { endpoint, reason, sent } => {
            describe_unreachable(endpoint, reason, *sent, is_write)
        }
        Error::Decode { endpoint, reason } => {
            format!("{error}; {}", unexpected_response_hint(endpoint, reason, is_write))
        }
        _ if is_write && error.may_have_stored() => format!("{error}; {MAYBE_APPLIED_HINT}"),
        _ => error.to_string(),
    };
    let others = other_causes.iter().map(|cause| describe_other_cause(cause));
    sanitize(&join_causes(std::iter::once(line).chain(others)))
}

/// Joins the descriptions of the failures at several endpoints into one line.
pub fn join_causes(causes: impl IntoIterator<Item = String>) -> String {
    let join = |line: String, cause: String| format!("{}; also, {cause}", line.trim_end_matches('.'));
    causes.into_iter().reduce(join).unwrap_or_default()
}

/// Shortens one of [`Error::split_causes`]. Only a TLS error gets its own advice.
fn describe_other_cause(cause: &str) -> String {
    let Some((endpoint, reason)) = cause.split_once(" cannot be reached: ") else {
        return replace_http_advice(cause);
    };
    match describe_tls_error(endpoint, reason, /* sent */ false) {
        Some(message) => format!("{endpoint} {message}"),
        None => format!("{endpoint} cannot be reached: {}", root_cause(reason)),
    }
}

/// The start of each closing advice that a node words for HTTP clients, and its replacement for commands.
const HTTP_ADVICE: &[(&str, &str)] = &[
    ("Use a duration such as ttl=", "Use a duration such as 30s, 5m, 12h or 7d."),
    (
        "Send the unchanged Mangrove-Context",
        "Pass the context token from `mangrove get --json` for the same key.",
    ),
    ("GET it with ?siblings=true", "`mangrove get --siblings` shows how to replace them."),
    (
        "Read the key with r=linearizable",
        "Read the key with `mangrove get --r linearizable` before you write again.",
    ),
    (
        "With w=1, this node checks",
        "With --w 1, this node checks a write's condition by itself, so that two clients can win.",
    ),
    ("GET /v1/tokens lists them", "`mangrove token list` lists them."),
    ("GET /v1/quotas lists them", "`mangrove quota list` lists them."),
];

fn replace_http_advice(detail: &str) -> String {
    let replace = |(start, advice): &(&str, &str)| Some(format!("{}{advice}", detail.rsplit_once(start)?.0));
    HTTP_ADVICE.iter().find_map(replace).unwrap_or_else(|| detail.to_owned())
}

/// Returns the innermost cause in an error chain, which is the one that the user can act on.
pub fn root_cause(reason: &str) -> &str {
    // The HTTP and TLS libraries report a closed connection as a parser error.
    let is_closed = ["end of file", "EOF", "close_notify"].iter().any(|phrase| reason.contains(phrase));
    if is_closed { "the connection was closed" } else { reason.rsplit(": ").next().unwrap_or(reason) }
}

/// Describes the failure of an endpoint that responded earlier. The message does not suggest a wrong port or
/// protocol, because the earlier response rules those out.
fn describe_interruption(endpoint: &str, reason: &str, sent: bool, is_write: bool) -> String {
    let cause = root_cause(reason);
    let summary = if sent { "sent no complete response" } else { "is no longer reachable" };
    format!(
        "{endpoint} {summary}: {cause}; {}",
        if sent && is_write { MAYBE_APPLIED_HINT } else { RETRY_HINT }
    )
}

fn describe_unreachable(endpoint: &str, reason: &str, sent: bool, is_write: bool) -> String {
    if let Some(message) = describe_tls_error(endpoint, reason, sent) {
        return format!("{endpoint} {message}");
    }
    let cause = root_cause(reason);
    if reason.contains("dns error") {
        return format!(
            "{endpoint} cannot be reached: {cause}; check the host name and this machine's name servers"
        );
    }
    if !sent {
        return format!(
            "{endpoint} cannot be reached: {cause}; is a node running? Start a cluster with mangrove dev, or choose a node with --endpoint"
        );
    }
    // The server responded to a plain HTTP request in another protocol.
    if endpoint.starts_with("http:") && cause.contains("invalid HTTP version") {
        return format!(
            "{endpoint} does not support plain HTTP; if this is the Redis port, pass the HTTP port (7710 by default), and otherwise use https:// instead of http://"
        );
    }
    // The gossip port closes the connection on an HTTP request, and so do some HTTPS servers.
    let was_closed_by_server = cause.contains("before message completed") || cause.contains("reset");
    let hint = match (is_write, was_closed_by_server) {
        (true, _) => MAYBE_APPLIED_HINT.to_owned(),
        (false, true) if endpoint.starts_with("http:") => {
            format!("{WRONG_PORT_HINT} If the server requires HTTPS, use https://")
        }
        (false, true) => WRONG_PORT_HINT.to_owned(),
        (false, false) => RETRY_HINT.to_owned(),
    };
    format!("{endpoint} sent no complete response: {cause}; {hint}")
}

// TLS errors.

const UNKNOWN_CA_HINT: &str = "pass the issuing CA with --ca";

const CLIENT_CERTIFICATE_HINT: &str = "pass a valid one with --client-cert and --client-key";

/// The TLS failures that a gossip port causes too.
const GOSSIP_PORT_ERRORS: [&str; 5] =
    ["UnknownIssuer", "BadSignature", "handshake eof", "CertificateRequired", "HandshakeFailure"];

/// Known TLS failures, as (substring of the TLS library's error, diagnosis, suggested fix).
const TLS_ERRORS: &[(&str, &str, &str)] = &[
    (
        "CaUsedAsEndEntity",
        "is not trusted: its certificate is a CA certificate",
        "issue one with basicConstraints=CA:FALSE (docs/operate/credentials.md)",
    ),
    ("UnknownIssuer", "is not trusted: its certificate was issued by an unknown CA", UNKNOWN_CA_HINT),
    (
        "BadSignature",
        "is not trusted: its certificate was issued by a different CA with the same name",
        UNKNOWN_CA_HINT,
    ),
    (
        "certificate expired",
        "is not trusted: its certificate has expired",
        "renew it, or correct this machine's clock if it is ahead",
    ),
    (
        "certificate not valid yet",
        "is not trusted: its certificate is not valid yet",
        "wait until it becomes valid, or correct this machine's clock if it is behind",
    ),
    (
        "EkuError",
        "is not trusted: its certificate is not for servers",
        "issue one with extendedKeyUsage=serverAuth (docs/operate/credentials.md)",
    ),
    (
        "extended key usage",
        "is not trusted: its certificate is not for servers",
        "issue one with extendedKeyUsage=serverAuth (docs/operate/credentials.md)",
    ),
    (
        "ApplicationVerificationFailure",
        "is not trusted: its certificate differs from the one in MANGROVE_HTTP_CERT",
        "if you meant a node other than the local one, pass its address with --endpoint and its CA with --ca",
    ),
    ("InvalidContentType", "does not support HTTPS", "use http:// instead of https://"),
    (
        "handshake eof",
        "closed the connection during the TLS handshake",
        "try again, or use http:// if it does not support HTTPS",
    ),
    ("HandshakeFailure", "refused the handshake and may need a client certificate", CLIENT_CERTIFICATE_HINT),
    ("UnrecognisedName", "does not recognize this host name", "use the host name in its certificate"),
    ("ProtocolVersion", TLS_VERSION_DIAGNOSIS, TLS_VERSION_HINT),
    ("peer is incompatible", TLS_VERSION_DIAGNOSIS, TLS_VERSION_HINT),
];

const TLS_VERSION_DIAGNOSIS: &str = "has no compatible TLS 1.2 or 1.3 configuration";
const TLS_VERSION_HINT: &str =
    "enable TLS 1.2 or 1.3 on the server, or use the node's own address as --endpoint";

/// Like [`error_message`], but returns `None` unless the TLS handshake failed.
pub fn tls_error_message(error: &Error) -> Option<String> {
    let Error::Unreachable { endpoint, reason, sent } = error else { return None };
    describe_tls_error(endpoint, reason, *sent).map(|message| sanitize(&format!("{endpoint} {message}")))
}

/// Returns a diagnosis and a suggested fix, or `None` if the error is not a TLS error.
fn describe_tls_error(endpoint: &str, reason: &str, sent: bool) -> Option<String> {
    let mut message = diagnose_tls_error(reason).filter(|_| !sent)?;
    let port = endpoint.rsplit(':').next().and_then(|port| port.parse::<u16>().ok());
    if !matches!(port, None | Some(443 | 7710))
        && GOSSIP_PORT_ERRORS.iter().any(|error| reason.contains(error))
    {
        message += "; also check that this is an HTTP port, not the gossip port 7711";
    }
    Some(message)
}

fn diagnose_tls_error(reason: &str) -> Option<String> {
    if let Some(diagnosis) = client::describe_certificate_refusal(reason) {
        return Some(format!("{diagnosis}; {CLIENT_CERTIFICATE_HINT}"));
    }
    if reason.contains("not valid for name") {
        return Some(describe_name_mismatch(reason));
    }
    if let Some((_, diagnosis, hint)) = TLS_ERRORS.iter().find(|(pattern, ..)| reason.contains(pattern)) {
        return Some(format!("{diagnosis}; {hint}"));
    }
    let (_, cause) = reason.split_once("invalid peer certificate: ")?;
    Some(format!("is not trusted: {cause}; docs/operate/credentials.md lists the certificate requirements"))
}

fn describe_name_mismatch(reason: &str) -> String {
    let Some((_, names)) = reason.split_once("only valid for ") else {
        return "is not trusted: its certificate has no subjectAltName; issue one for this host name"
            .to_owned();
    };
    // The TLS library formats names as `DnsName("a.example")` or `IpAddress(10.0.0.1)`.
    let decorations = ["DnsName(", "IpAddress(", "\"", ")"];
    let names = decorations.iter().fold(names.to_owned(), |names, decoration| names.replace(decoration, ""));
    format!(
        "is not trusted: its certificate is for {names}; use that name in --endpoint, or issue a certificate that also covers this name"
    )
}

/// Suggests a fix for a response that did not come from a node, but from a proxy or an unrelated server.
///
/// A proxy that timed out may already have forwarded the request, so a write may have been applied.
fn unexpected_response_hint(endpoint: &str, reason: &str, is_write: bool) -> String {
    let status = reason.strip_prefix("status ").and_then(|rest| rest.get(..3)?.parse::<u16>().ok());
    let hint = match status {
        Some(300..=399) => "use the redirect target as --endpoint",
        Some(400) if endpoint.starts_with("http:") => {
            "if the server requires HTTPS, use https:// instead of http://"
        }
        Some(400) => {
            "a proxy rejected the request and may need a client certificate: use the node's own address as --endpoint"
        }
        Some(401 | 403 | 407) => {
            "a proxy denied access to the node: check the proxy's rules, or use the node's own address as --endpoint"
        }
        Some(413) => {
            "a proxy rejected the request as too large and did not forward it: raise the proxy's limit, or use the \
             node's own address as --endpoint"
        }
        Some(408 | 500..=599) if is_write => {
            return format!("a proxy responded in place of the node, and {MAYBE_APPLIED_HINT}");
        }
        Some(500..=599) => {
            "a proxy did not reach the node, or the node took too long: try again, or use the node's own address as \
             --endpoint"
        }
        // There is no error status, so the response reported success but was malformed.
        None if is_write => return format!("{WRONG_PORT_HINT} If it is, {MAYBE_APPLIED_HINT}"),
        _ => WRONG_PORT_HINT,
    };
    hint.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abrupt_end_of_tls_is_described_as_a_closed_connection() {
        let reason = "peer closed connection without sending TLS close_notify: https://docs.rs/rustls";
        assert!(
            describe_unreachable("https://a", reason, false, true).contains("the connection was closed;")
        );
    }

    #[test]
    fn unreachable_error_suggests_next_step() {
        let error = |sent| Error::Unreachable {
            endpoint: "http://127.0.0.1:7710".into(),
            reason: "client error (Connect): tcp connect error: connection refused".into(),
            sent,
        };
        assert_eq!(
            error_message(error(false), true),
            "http://127.0.0.1:7710 cannot be reached: connection refused; is a node running? Start a cluster with \
             mangrove dev, or choose a node with --endpoint"
        );
        assert!(is_retryable(&error(false)) && !is_retryable(&error(true)));
        assert!(error_message(error(true), true).ends_with("check before you retry it"));
        assert!(error_message(error(true), false).ends_with("choose another node with --endpoint"));
        let gossip_port_error = Error::Unreachable {
            endpoint: "http://127.0.0.1:7711".into(),
            reason: "connection closed before message completed".into(),
            sent: true,
        };
        assert!(error_message(gossip_port_error, false).contains("7710, not the gossip port 7711"));
    }

    #[test]
    fn failed_lookup_does_not_suggest_starting_a_node() {
        let reason = "client error (Connect): dns error: the lookup of its name timed out";
        assert!(describe_unreachable("http://a", reason, false, true).ends_with("name servers"));
    }

    #[test]
    fn unknown_issuer_suggests_ca_flag() {
        let error = Error::Unreachable {
            endpoint: "https://127.0.0.1:7710".into(),
            reason: "client error (Connect): invalid peer certificate: UnknownIssuer".into(),
            sent: false,
        };
        assert!(error_message(error, false).ends_with("; pass the issuing CA with --ca"));
    }
}

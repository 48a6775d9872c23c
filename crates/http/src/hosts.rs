//! By which names a node may be called.
//!
//! A page on the web cannot read what another origin answers, unless its name, once the page is loaded, leads to this node
//! instead (DNS rebinding): then the two are one origin to the browser. What still tells them apart is the `Host` that is sent.

use std::net::{IpAddr, SocketAddrV4};

use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{Version, header};

use crate::options::single;
use crate::problem::{Problem, ProblemKind};

/// The names by which clients may call a node. IP addresses, `localhost` and names that end in `.localhost` always may: no
/// stranger can have them lead elsewhere.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hosts {
    /// Any name: no page of the web is kept out that has its own name lead here.
    Any,
    /// These beside those that always may, in any case.
    Named(Vec<String>),
}

impl Hosts {
    /// Whether a client may call the node so. A request without any host comes from no browser.
    pub(crate) fn admit(&self, parts: &Parts) -> Result<(), Problem> {
        let Hosts::Named(names) = self else { return Ok(()) };
        if let Some(authority) = parts.uri.authority() {
            return known(names, authority.as_str().as_bytes());
        }
        parts.headers.get_all(header::HOST).iter().try_for_each(|host| known(names, host.as_bytes()))
    }
}

/// A request names one host (RFC 9112, 3.2): where there are two, whoever stands between may go by the other one. Before HTTP/1.1 it
/// need not name any.
pub(crate) fn is_one(parts: &Parts) -> Result<(), Problem> {
    if single(&parts.headers, &header::HOST)?.is_some() || parts.version < Version::HTTP_11 {
        return Ok(());
    }
    let detail = "The header Host is missing. Send the host and port that the request goes to.";
    Err(Problem::new(ProblemKind::BadHeader, detail))
}

fn known(names: &[String], sent: &[u8]) -> Result<(), Problem> {
    // The most common one, told without an allocation.
    if str::from_utf8(sent).is_ok_and(|text| text.parse::<SocketAddrV4>().is_ok()) {
        return Ok(());
    }
    let authority = Authority::try_from(sent).ok();
    let host = authority.as_ref().map_or("", Authority::host).trim_end_matches('.').to_ascii_lowercase();
    let address = host.trim_start_matches('[').trim_end_matches(']');
    let known = address.parse::<IpAddr>().is_ok()
        || host == "localhost"
        || host.ends_with(".localhost")
        || names.iter().any(|name| name.eq_ignore_ascii_case(&host));
    if known {
        return Ok(());
    }
    let sent: String = String::from_utf8_lossy(sent).chars().take(100).collect();
    let detail = format!(
        "This node is not called {sent:?}, and a web page could have such a name lead here. Use its IP address; or start it \
         with --http-names and the names that are its own."
    );
    Err(Problem::new(ProblemKind::UnknownHost, detail))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admits(hosts: &Hosts, target: &str, sent: &[&str]) -> bool {
        let request = axum::http::Request::builder().uri(target);
        let request = sent.iter().fold(request, |request, host| request.header("host", *host));
        hosts.admit(&request.body(()).unwrap().into_parts().0).is_ok()
    }

    #[test]
    fn only_names_that_nobody_else_can_have_lead_here_are_taken() {
        let hosts = Hosts::Named(vec!["Store.example".to_owned()]);
        for own in [
            "127.0.0.1:7710",
            "10.0.0.7",
            "[::1]:7710",
            "localhost",
            "LOCALHOST:7710",
            "n1.localhost:7710",
            "store.EXAMPLE.:443",
        ] {
            assert!(admits(&hosts, "/", &[own]), "{own}");
        }
        for strange in [
            "evil.example:7710",
            "127.0.0.1.evil.example",
            "localhost.evil.example",
            "notlocalhost",
            "evil@",
            "",
            "a b",
        ] {
            assert!(!admits(&hosts, "/", &[strange]), "{strange}");
            assert!(admits(&Hosts::Any, "/", &[strange]), "{strange}");
        }
        assert!(admits(&hosts, "/", &[]), "no browser leaves it out");
        assert!(!admits(&hosts, "/", &["127.0.0.1", "evil.example"]));
        assert!(!admits(&hosts, "http://evil.example/", &["127.0.0.1"]), "a target's own host counts");
    }
}

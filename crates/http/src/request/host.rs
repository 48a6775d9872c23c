//! Checks the host name by which a request addresses the node.

use std::net::{IpAddr, SocketAddrV4};

use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{Version, header};

use crate::problem::{Problem, ProblemKind};
use crate::request::options::single_header;

/// The host names that clients may use to address a node, as a defense against DNS rebinding.
///
/// A web page cannot read responses from another origin. However, an attacker can point the page's own host
/// name at this node after the page has loaded. The browser then treats the page and the node as one origin.
/// Only the `Host` header then reveals the attack.
///
/// IP addresses, `localhost` and names that end in `.localhost` are always allowed, because an attacker
/// cannot rebind them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AllowedHosts {
    /// Allows any name, which disables the protection.
    Any,
    /// Allows these names in addition to those that are always allowed. The comparison ignores case.
    Named(Vec<String>),
}

impl AllowedHosts {
    /// Checks the request's host. A request without a host is allowed, because browsers always send one.
    pub(crate) fn check(&self, parts: &Parts) -> Result<(), Problem> {
        let AllowedHosts::Named(allowed_names) = self else { return Ok(()) };
        if let Some(authority) = parts.uri.authority() {
            return check_host(allowed_names, authority.as_str().as_bytes());
        }
        parts
            .headers
            .get_all(header::HOST)
            .iter()
            .try_for_each(|host| check_host(allowed_names, host.as_bytes()))
    }
}

/// Requires exactly one `Host` header (RFC 9112, 3.2). With several, a proxy and this node might not use the
/// same host. The header is optional before HTTP/1.1.
pub(crate) fn check_single_host_header(parts: &Parts) -> Result<(), Problem> {
    if single_header(&parts.headers, &header::HOST)?.is_some() || parts.version < Version::HTTP_11 {
        return Ok(());
    }
    let detail = "The Host header is missing. Set it to the host and port of the request's destination.";
    Err(Problem::new(ProblemKind::BadHeader, detail))
}

fn check_host(allowed_names: &[String], raw_host: &[u8]) -> Result<(), Problem> {
    // An IPv4 address with a port is the most common case, and can be checked without allocating.
    if str::from_utf8(raw_host).is_ok_and(|text| text.parse::<SocketAddrV4>().is_ok()) {
        return Ok(());
    }
    let authority = Authority::try_from(raw_host).ok();
    let host = authority.as_ref().map_or("", Authority::host).trim_end_matches('.').to_ascii_lowercase();
    let address = host.trim_start_matches('[').trim_end_matches(']');
    let is_allowed = address.parse::<IpAddr>().is_ok()
        || host == "localhost"
        || host.ends_with(".localhost")
        || allowed_names.iter().any(|name| name.eq_ignore_ascii_case(&host));
    if is_allowed {
        return Ok(());
    }
    let host_excerpt: String = String::from_utf8_lossy(raw_host).chars().take(100).collect();
    let detail = format!(
        "The host name {host_excerpt:?} is not allowed, because a web page could use it for DNS rebinding. \
         Use the node's IP address, or add the name to the node's setting http_names (--http-names, MANGROVE_HTTP_NAMES, \
         or httpNames in the Helm chart)."
    );
    Err(Problem::new(ProblemKind::UnknownHost, detail))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_allowed(hosts: &AllowedHosts, target: &str, host_headers: &[&str]) -> bool {
        let request = axum::http::Request::builder().uri(target);
        let request = host_headers.iter().fold(request, |request, host| request.header("host", *host));
        hosts.check(&request.body(()).unwrap().into_parts().0).is_ok()
    }

    #[test]
    fn rejects_host_names_vulnerable_to_dns_rebinding() {
        let hosts = AllowedHosts::Named(vec!["Store.example".to_owned()]);
        for allowed in [
            "127.0.0.1:7710",
            "10.0.0.7",
            "[::1]:7710",
            "localhost",
            "LOCALHOST:7710",
            "n1.localhost:7710",
            "store.EXAMPLE.:443",
        ] {
            assert!(is_allowed(&hosts, "/", &[allowed]), "{allowed}");
        }
        for disallowed in [
            "evil.example:7710",
            "127.0.0.1.evil.example",
            "localhost.evil.example",
            "notlocalhost",
            "evil@",
            "",
            "a b",
        ] {
            assert!(!is_allowed(&hosts, "/", &[disallowed]), "{disallowed}");
            assert!(is_allowed(&AllowedHosts::Any, "/", &[disallowed]), "{disallowed}");
        }
        assert!(is_allowed(&hosts, "/", &[]), "browsers always send a host");
        assert!(!is_allowed(&hosts, "/", &["127.0.0.1", "evil.example"]));
        assert!(
            !is_allowed(&hosts, "http://evil.example/", &["127.0.0.1"]),
            "the host in the target takes precedence"
        );
    }
}

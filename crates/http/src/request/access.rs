//! Extracts a request's access token from its `Authorization` header.
//!
//! The service enforces all permissions. The middleware and the handlers repeat some of those checks early,
//! so that they can reject a forbidden request without parsing all of it or reading its body. The route
//! determines which kind of access token a request needs ([`AuthRequirement`]).

use axum::http::{HeaderMap, HeaderValue, header};

use crate::problem::{Problem, unauthorized};

/// The cookies in which browsers may still hold an access token, each with the `Set-Cookie` value that deletes it.
const TOKEN_COOKIES: [(&str, &str); 2] = [
    ("mangrove-token", "mangrove-token=; Path=/; Max-Age=0"),
    ("__Host-mangrove-token", "__Host-mangrove-token=; Path=/; Max-Age=0; Secure"),
];

/// The credentials that a route requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuthRequirement {
    /// No access token, because the route reveals no data.
    Public,
    /// No access token, because the route is a load balancer probe and reveals nothing. Probes are exempt
    /// from the concurrency limit. They also skip the `Host` header check, because load balancers use
    /// arbitrary host names.
    Probe,
    /// The token of a follower, which the service checks when the handler asks it to admit the follower.
    Follower,
    /// Any valid access token.
    AnyAccessToken,
    /// An access token that covers the keys in the request.
    KeyAccess,
    /// Like `KeyAccess`, but a user without a valid token is asked to sign in.
    DashboardPage,
    /// An admin access token.
    Admin,
}

/// Returns the access token from the `Authorization` header, or `None` if there is no such header.
pub(crate) fn bearer_token(headers: &HeaderMap) -> Result<Option<&str>, Problem> {
    let Some(header) = headers.get(header::AUTHORIZATION) else { return Ok(None) };
    let text = header.to_str().unwrap_or_default();
    match text.split_once(' ') {
        Some((scheme, access_token)) if scheme.eq_ignore_ascii_case("bearer") => {
            Ok(Some(access_token.trim()))
        }
        _ => Err(unauthorized("The Authorization header must be 'Bearer' followed by an access token")),
    }
}

/// Returns a `Set-Cookie` value for each token cookie of the request. A node accepts no such cookie, but the browser would
/// keep sending it to every port of the host.
pub(crate) fn cookie_deletions(headers: &HeaderMap) -> Vec<HeaderValue> {
    let cookies = || {
        headers.get_all(header::COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'))
    };
    let has_cookie = |name: &str| {
        cookies()
            .any(|cookie| cookie.trim_ascii().split(|byte| *byte == b'=').next() == Some(name.as_bytes()))
    };
    let present = TOKEN_COOKIES.into_iter().filter(|(name, _)| has_cookie(name));
    present.map(|(_, deletion)| HeaderValue::from_static(deletion)).collect()
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;
    use crate::problem::ProblemKind;

    #[test]
    fn reads_access_token_only_from_header() {
        let extract = |headers: &[(&str, &str)]| {
            let request = headers
                .iter()
                .fold(Request::builder(), |request, (name, value)| request.header(*name, *value));
            let parts = request.body(()).unwrap().into_parts().0;
            bearer_token(&parts.headers)
                .map(|access_token| access_token.map(str::to_owned))
                .map_err(|problem| problem.kind)
        };
        assert_eq!(extract(&[]), Ok(None));
        assert_eq!(extract(&[("authorization", "Bearer abc")]), Ok(Some("abc".into())));
        assert_eq!(
            extract(&[("authorization", "bearer  abc "), ("cookie", "mangrove-token=x")]),
            Ok(Some("abc".into()))
        );
        assert_eq!(extract(&[("authorization", "Basic abc")]), Err(ProblemKind::Unauthorized));
        assert_eq!(extract(&[("cookie", "mangrove-token=abc")]), Ok(None));
    }
}

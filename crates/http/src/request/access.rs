//! Extracts a request's access token from its header or cookie.
//!
//! The service enforces all permissions. The middleware and the handlers repeat some of those checks early,
//! so that they can reject a forbidden request without parsing all of it or reading its body. The route
//! determines which kind of access token a request needs ([`AuthRequirement`]).

use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, header};

use crate::problem::{Problem, unauthorized};

/// Returns the name of the access token cookie. With HTTPS, the `__Host-` prefix makes browsers accept the
/// cookie only from this exact host, and not from other hosts in its domain.
fn cookie_name(https: bool) -> &'static str {
    if https { "__Host-mangrove-token" } else { "mangrove-token" }
}

/// The credentials that a route requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuthRequirement {
    /// No access token, because the route reveals no data.
    Public,
    /// No access token, because the route is a load balancer probe and reveals nothing. Probes are exempt
    /// from the concurrency limit. They also skip the `Host` header check, because load balancers use
    /// arbitrary host names.
    Probe,
    /// No access token, because this route is where users submit one. It has a separate concurrency limit.
    SignIn,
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

/// Returns the access token from the `Authorization` header or, if there is no such header, from the cookie.
pub(crate) fn extract_access_token(parts: &Parts, https: bool) -> Result<Option<&str>, Problem> {
    Ok(bearer_token(&parts.headers)?.or_else(|| find_cookie(&parts.headers, cookie_name(https))))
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

fn find_cookie<'a>(headers: &'a HeaderMap, cookie_name: &str) -> Option<&'a str> {
    let lines = headers.get_all(header::COOKIE).iter().filter_map(|line| line.to_str().ok());
    let mut cookies = lines.flat_map(|line| line.split(';')).filter_map(|pair| pair.trim().split_once('='));
    cookies.find(|(name, value)| *name == cookie_name && !value.is_empty()).map(|(_, value)| value)
}

/// Returns a `Set-Cookie` value that stores the access token in a session cookie. Scripts and other sites
/// cannot use the cookie. An empty token deletes it.
pub(crate) fn set_cookie_header(access_token: &str, https: bool) -> Result<HeaderValue, Problem> {
    let (name, secure_attribute) = (cookie_name(https), if https { "; Secure" } else { "" });
    let max_age = if access_token.is_empty() { "; Max-Age=0" } else { "" };
    let text = format!("{name}={access_token}; Path=/; HttpOnly; SameSite=Strict{secure_attribute}{max_age}");
    HeaderValue::from_str(&text).map_err(|_| unauthorized("The access token is malformed"))
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;
    use crate::problem::ProblemKind;

    #[test]
    fn reads_access_token_from_header_or_cookie() {
        let extract = |headers: &[(&str, &str)]| {
            let request = headers
                .iter()
                .fold(Request::builder(), |request, (name, value)| request.header(*name, *value));
            let parts = request.body(()).unwrap().into_parts().0;
            extract_access_token(&parts, false)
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
        assert_eq!(
            extract(&[("cookie", "a=b; mangrove-token=abc;c"), ("cookie", "d=e")]),
            Ok(Some("abc".into()))
        );
        assert_eq!(extract(&[("cookie", "mangrove-token=; x-mangrove-token=1")]), Ok(None));
    }
}

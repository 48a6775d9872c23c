//! Reads `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY`, including the forms that curl accepts and hyper-util does not.

use hyper_util::client::proxy::matcher::Matcher;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, percent_encode};

pub(super) fn matcher_from_env() -> Matcher {
    // As in hyper-util, a CGI program uses no proxy, because a request sets some of its variables.
    let is_cgi = std::env::var_os("REQUEST_METHOD").is_some();
    build_matcher(|name| std::env::var(name).ok().filter(|_| !is_cgi))
}

fn build_matcher(variable: impl Fn(&str) -> Option<String>) -> Matcher {
    let read = |name: &str| {
        let values = [variable(name), variable(&name.to_lowercase())];
        values.into_iter().flatten().find(|value| !value.trim().is_empty()).unwrap_or_default()
    };
    let no_proxy = read("NO_PROXY");
    let hosts = no_proxy.split_whitespace().flat_map(|list| list.split(','));
    // hyper-util applies `*` only to names.
    let hosts: Vec<&str> = hosts.map(|host| if host == "*" { "*,0.0.0.0/0,::/0" } else { host }).collect();
    Matcher::builder()
        .https(escape_credentials(read("HTTPS_PROXY").trim()))
        .all(escape_credentials(read("ALL_PROXY").trim()))
        .no(hosts.join(","))
        .build_lossy()
}

/// Percent-encodes the user and the password. Otherwise `DOMAIN\user` would turn the proxy off, and the part of a
/// password after an `@` would appear in messages as the host.
fn escape_credentials(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
    let Some((credentials, host)) = rest.rsplit_once('@') else { return url.to_owned() };
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let escape =
        |text| percent_encode(&Vec::from_iter(percent_decode_str(text)), NON_ALPHANUMERIC).to_string();
    format!("{scheme}://{}:{}@{host}", escape(user), escape(password))
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use hyper_util::client::proxy::matcher::Intercept;

    use super::*;

    fn proxy_for(host: &str, variables: &[(&str, &str)]) -> Option<Intercept> {
        let variable = |wanted: &str| {
            variables.iter().find(|(name, _)| *name == wanted).map(|(_, value)| value.to_string())
        };
        build_matcher(variable).intercept(&format!("https://{host}").parse().unwrap())
    }

    #[test]
    fn empty_variables_are_skipped_and_exclusions_cover_addresses() {
        for host in ["a.test", "192.0.2.1", "[2001:db8::1]"] {
            for (no_proxy, is_excluded) in
                [("", false), ("b.test", false), ("*", true), ("b.test a.test, 192.0.2.1\t2001:db8::1", true)]
            {
                let variables =
                    [("HTTPS_PROXY", ""), ("https_proxy", "proxy.test:3128"), ("NO_PROXY", no_proxy)];
                assert_eq!(proxy_for(host, &variables).is_none(), is_excluded, "{host}, {no_proxy}");
            }
        }
    }

    #[test]
    fn credentials_need_no_escaping_and_stay_out_of_the_address() {
        for (written, sent) in
            [(r"CORP\ada:p@s:s/#%", r"CORP\ada:p@s:s/#%"), ("ada:p%40ss", "ada:p@ss"), ("ada", "ada:")]
        {
            let proxy =
                proxy_for("a.test", &[("ALL_PROXY", &format!("http://{written}@proxy.test:3128"))]).unwrap();
            assert_eq!(proxy.uri(), "http://proxy.test:3128/");
            assert_eq!(proxy.basic_auth().unwrap(), &format!("Basic {}", STANDARD.encode(sent)));
        }
    }
}

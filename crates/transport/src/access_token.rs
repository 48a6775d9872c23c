//! Access tokens: what a client shows over HTTP. A node keeps no more of one than a hash of its secret.
//!
//! Whoever has the cluster secret needs none that was made: the operator's own follows from the secret.
//!
//! So no first login is needed, and that token is valid on any node, also on one that is alone, until the secret is replaced. It
//! gives nobody more than before: with the secret one can join the cluster, and read and write everything.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use blake3::Hash;

use crate::secret::Secret;

/// What a token begins with, so that people and scanners know one where it lies about.
const PREFIX: &str = "mangrove-token-";

/// The name of the operator's own token.
pub const OPERATOR_NAME: &str = "operator";

/// A token. Only [`AccessToken::encode`] shows it.
#[derive(Clone, PartialEq, Eq)]
pub struct AccessToken {
    /// Its name: letters, digits, `.`, `_` and `-`, the first one not `.`.
    pub name: String,
    secret: [u8; 32],
}

/// Whether there is a token in a text, or the beginning of one.
#[must_use]
pub fn contains_access_token(text: &str) -> bool {
    text.contains(PREFIX)
}

impl AccessToken {
    /// A new one, from the operating system's randomness.
    #[must_use]
    pub fn random(name: &str) -> Self {
        Self { name: name.to_owned(), secret: rand::random() }
    }

    /// The one that allows everything to whoever has this cluster secret.
    #[must_use]
    pub fn operator(secret: &Secret) -> Self {
        Self {
            name: OPERATOR_NAME.to_owned(),
            secret: secret.derive_key("mangrove 2026 operator's access token v1"),
        }
    }

    /// The token in one word, as clients show it.
    #[must_use]
    pub fn encode(&self) -> String {
        format!("{PREFIX}{}.{}", self.name, URL_SAFE_NO_PAD.encode(self.secret))
    }

    /// Reads it; none where it is none.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (name, secret) = text.strip_prefix(PREFIX)?.rsplit_once('.')?;
        let secret = URL_SAFE_NO_PAD.decode(secret).ok()?.try_into().ok()?;
        Some(Self { name: name.to_owned(), secret })
    }

    /// What is kept of it. Compared in constant time.
    #[must_use]
    pub fn hash(&self) -> Hash {
        blake3::derive_key("mangrove 2026 hash of an access token v1", &self.secret).into()
    }
}

impl fmt::Debug for AccessToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "AccessToken({}, hidden)", self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_hides_secret_in_debug_output() {
        for name in ["web", "a.b-c_d", "0"] {
            let access_token = AccessToken::random(name);
            let text = access_token.encode();
            assert_eq!(AccessToken::parse(&text).as_ref(), Some(&access_token));
            assert!(
                text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)),
                "{text}"
            );
            let (_, secret) = text.rsplit_once('.').unwrap();
            assert!(!format!("{access_token:?} {}", access_token.hash()).contains(secret));
            assert_eq!(AccessToken::parse(&text[..text.len() - 1]), None);
        }
        assert_ne!(AccessToken::random("a").hash(), AccessToken::random("a").hash());
        for invalid in [
            "",
            "web",
            "mangrove-token-",
            "mangrove-token-web",
            "mangrove-token-web.",
            "mangrove-token-web.é",
        ] {
            assert_eq!(AccessToken::parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn operator_token_is_derived_from_cluster_secret() {
        let (first, second) = (Secret::random(), Secret::random());
        assert_eq!(AccessToken::operator(&first), AccessToken::operator(&first));
        assert_ne!(AccessToken::operator(&first).hash(), AccessToken::operator(&second).hash());
    }
}

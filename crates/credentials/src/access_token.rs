//! Access tokens, which authenticate HTTP clients. Nodes store only a hash of each token's secret.
//!
//! The *operator token* is a built-in token with full access. It is derived from the cluster secret (the key
//! that all members share), so an operator can use it before any other token exists. Every node accepts the
//! operator token, even while disconnected, until the cluster secret is replaced. The derivation is safe,
//! because anyone with the cluster secret can already join the cluster and read and write all data.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use blake3::Hash;

use crate::secret::Secret;

/// The prefix of an encoded token. It lets users and secret scanners recognize a leaked token.
const PREFIX: &str = "mangrove-token-";

/// The name of the token derived from the cluster secret.
pub const OPERATOR_NAME: &str = "operator";

/// A named access token. Only [`AccessToken::encode`] reveals its secret.
#[derive(Clone, PartialEq, Eq)]
pub struct AccessToken {
    /// The token's name. It consists of letters, digits, `.`, `_` and `-`, and does not start with `.`.
    pub name: String,
    secret: [u8; 32],
}

/// Returns whether `text` contains the prefix of an encoded access token.
#[must_use]
pub fn contains_access_token(text: &str) -> bool {
    text.contains(PREFIX)
}

impl AccessToken {
    /// Generates a token from the operating system's randomness.
    #[must_use]
    pub fn random(name: &str) -> Self {
        Self { name: name.to_owned(), secret: rand::random() }
    }

    /// Derives the operator token, which grants full access, from a cluster secret.
    #[must_use]
    pub fn operator(secret: &Secret) -> Self {
        Self {
            name: OPERATOR_NAME.to_owned(),
            secret: secret.derive_key("mangrove 2026 operator's access token v1"),
        }
    }

    /// Encodes the token as the string that clients send.
    #[must_use]
    pub fn encode(&self) -> String {
        format!("{PREFIX}{}.{}", self.name, URL_SAFE_NO_PAD.encode(self.secret))
    }

    /// Parses an encoded token. Returns `None` if the text is malformed.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (name, secret) = text.strip_prefix(PREFIX)?.rsplit_once('.')?;
        let secret = URL_SAFE_NO_PAD.decode(secret).ok()?.try_into().ok()?;
        Some(Self { name: name.to_owned(), secret })
    }

    /// Returns the hash that nodes store for this token. `Hash` values are compared in constant time.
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

/// Returns the prefix of the keys under which tokens are stored. The token's name follows the prefix.
pub fn key_prefix() -> Vec<u8> {
    [model::RESERVED_PREFIX, model::Key::ACCESS_TOKEN_INFIX].concat()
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

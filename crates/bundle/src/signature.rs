//! Ed25519 signatures of records. Signing only the files would let a relay promote a canary or replay an old revision.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};

const SIGNING_KEY_PREFIX: &str = "mangrove-signing-key-";
const PUBLIC_KEY_PREFIX: &str = "mangrove-public-key-";

fn signed_message(json: &str) -> Vec<u8> {
    format!("mangrove 2026 record of a bundle v1\n{json}").into_bytes()
}

fn decode_key(text: &str, prefix: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim().strip_prefix(prefix)?).ok().filter(|bytes| bytes.len() == 32)
}

pub struct SigningKey(Ed25519KeyPair);

impl SigningKey {
    /// Returns the text of the key with this secret seed.
    pub fn encode(seed: [u8; 32]) -> String {
        format!("{SIGNING_KEY_PREFIX}{}", URL_SAFE_NO_PAD.encode(seed))
    }

    pub fn parse(text: &str) -> Option<Self> {
        Ed25519KeyPair::from_seed_unchecked(&decode_key(text, SIGNING_KEY_PREFIX)?).ok().map(Self)
    }

    pub fn public_key(&self) -> PublicKey {
        PublicKey(self.0.public_key().as_ref().to_vec())
    }

    pub(crate) fn sign(&self, json: &str) -> String {
        URL_SAFE_NO_PAD.encode(self.0.sign(&signed_message(json)))
    }
}

#[derive(Debug, Clone)]
pub struct PublicKey(Vec<u8>);

impl PublicKey {
    pub fn parse(text: &str) -> Option<Self> {
        decode_key(text, PUBLIC_KEY_PREFIX).map(Self)
    }

    pub(crate) fn has_signed(&self, json: &str, signature: &str) -> bool {
        let key = UnparsedPublicKey::new(&ED25519, &self.0);
        URL_SAFE_NO_PAD
            .decode(signature)
            .is_ok_and(|signature| key.verify(&signed_message(json), &signature).is_ok())
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{PUBLIC_KEY_PREFIX}{}", URL_SAFE_NO_PAD.encode(&self.0))
    }
}

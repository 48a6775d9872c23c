//! The cluster secret: 32 random bytes shared by all members.
//!
//! Members authenticate each other with keys derived from the secret, one key per purpose. The secret itself
//! is never sent, displayed or logged.

use std::fmt;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use model::text::BOM;
use thiserror::Error;

/// The maximum number of secrets accepted at a time. A rotation needs two: the old and the new.
const SECRETS_MAX: usize = 2;

/// The prefix of an encoded secret. It lets users and secret scanners recognize a leaked secret.
const PREFIX: &str = "mangrove-secret-";

const SECRET_BYTES: usize = 32;

/// The length of the checksum at the end of an encoded secret. The checksum detects truncation and typos.
const CHECKSUM_BYTES: usize = 4;

/// A cluster secret. Only [`Secret::encode`] reveals its value.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; SECRET_BYTES]);

/// A node's secrets. The node authenticates itself with the primary secret. During a rotation, it also
/// accepts peers that use the secondary secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Secrets {
    primary: Secret,
    secondary: Option<Secret>,
}

/// An error in parsing secrets. The error never includes the input, which may be sensitive. In the messages,
/// "it" is the file or setting that was parsed.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum SecretError {
    /// The input contains no secret.
    #[error("it contains no secret")]
    Missing,
    /// The input contains more than two distinct secrets.
    #[error("it contains more than {SECRETS_MAX} secrets")]
    TooMany,
    /// The line with this number, counted from 1, is not a valid secret.
    #[error("line {0} is not a secret from `mangrove secret new`, or was truncated or altered")]
    InvalidLine(usize),
}

impl Secret {
    /// Generates a secret from the operating system's randomness.
    #[must_use]
    pub fn random() -> Self {
        Self(rand::random())
    }

    /// Encodes the secret as 64 characters without whitespace.
    #[must_use]
    pub fn encode(&self) -> String {
        let payload = [self.0.as_slice(), &self.checksum()].concat();
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(payload))
    }

    fn parse(text: &str) -> Option<Self> {
        let payload = URL_SAFE_NO_PAD.decode(text.strip_prefix(PREFIX)?).ok()?;
        let (bytes, checksum) = payload.split_first_chunk::<SECRET_BYTES>()?;
        let secret = Self(*bytes);
        (secret.checksum() == checksum).then_some(secret)
    }

    fn checksum(&self) -> [u8; CHECKSUM_BYTES] {
        first_four_bytes(&self.derive_key("mangrove 2026 secret checksum v1"))
    }

    /// Derives a key for `purpose`, a string that must be unique within the code base. The key reveals
    /// nothing about the secret or about keys for other purposes.
    #[must_use]
    pub fn derive_key(&self, purpose: &'static str) -> [u8; 32] {
        blake3::derive_key(purpose, &self.0)
    }

    /// Returns the secret's public ID, which is used in logs and on the wire.
    #[must_use]
    pub fn id(&self) -> SecretId {
        SecretId(first_four_bytes(&self.derive_key("mangrove 2026 secret id v1")))
    }
}

/// Returns whether `text` contains the prefix of an encoded secret.
#[must_use]
pub fn contains_secret(text: &str) -> bool {
    text.contains(PREFIX)
}

/// Returns whether the file name looks like a secret, which suggests that a user passed the secret itself
/// instead of a path.
#[must_use]
pub fn file_name_contains_secret(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.split_whitespace().any(|word| word.starts_with(PREFIX))
}

fn first_four_bytes(key: &[u8; 32]) -> [u8; 4] {
    key.first_chunk().copied().unwrap_or_default()
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secret({}, hidden)", self.id())
    }
}

/// A short identifier for a secret. It is safe to disclose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SecretId(pub [u8; 4]);

impl fmt::Display for SecretId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&model::hex::hex(&self.0))
    }
}

impl Secrets {
    /// Parses one or two secrets. The first one is the primary. The secrets may be separated by whitespace or
    /// commas, or simply concatenated. Empty lines and lines that start with `#` are ignored.
    ///
    /// # Errors
    /// Returns [`SecretError`] if the text contains no secret, too many secrets, or anything that is not a
    /// secret.
    pub fn parse(text: &str) -> Result<Self, SecretError> {
        let mut secrets: Vec<Secret> = Vec::new();
        for (index, line) in text.lines().enumerate().filter(|(_, line)| !line.trim().starts_with('#')) {
            // `cat` joins two secrets without a separator if the first file has no trailing newline.
            let line = line.replace(PREFIX, &format!(" {PREFIX}"));
            // `BOM` is the byte order mark, which some editors put at the start of a file.
            let words = line.split(|character: char| {
                character.is_whitespace() || character == ',' || BOM.contains(character)
            });
            for word in words.filter(|word| !word.is_empty()) {
                let secret = Secret::parse(word).ok_or(SecretError::InvalidLine(index + 1))?;
                if !secrets.contains(&secret) {
                    secrets.push(secret);
                }
            }
        }
        let mut secrets = secrets.into_iter();
        let (primary, secondary) = (secrets.next().ok_or(SecretError::Missing)?, secrets.next());
        if secrets.next().is_some() { Err(SecretError::TooMany) } else { Ok(Self { primary, secondary }) }
    }

    /// Returns the secret with which this node authenticates itself.
    #[must_use]
    pub fn primary(&self) -> &Secret {
        &self.primary
    }

    /// Returns all secrets that peers may authenticate with, starting with the primary.
    pub fn accepted(&self) -> impl Iterator<Item = &Secret> {
        std::iter::once(&self.primary).chain(&self.secondary)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_hides_secret_in_debug_output() {
        let secret = Secret::random();
        let text = secret.encode();
        assert_eq!(text.len(), 64);
        assert_eq!(Secrets::parse(&format!("{text}\n")).unwrap().primary(), &secret);
        let debug_output = format!("{secret:?} {:?} {}", Secrets::parse(&text), secret.id());
        assert!(
            !debug_output.contains(text.strip_prefix(PREFIX).unwrap()) && debug_output.contains("hidden"),
            "{debug_output}"
        );
        assert_ne!(secret.derive_key("a"), secret.derive_key("b"));
        assert_ne!(Secret::random(), secret);
    }

    #[test]
    fn first_secret_is_primary_and_both_are_accepted() {
        let (one, two, three) = (Secret::random(), Secret::random(), Secret::random());
        let file = format!("# a comment\n\n  {}\n{}\n{}\n", one.encode(), two.encode(), one.encode());
        let secrets = Secrets::parse(&file).unwrap();
        assert_eq!(secrets.primary(), &one);
        assert_eq!(secrets.accepted().collect::<Vec<_>>(), [&one, &two]);
        assert_eq!(Secrets::parse(&format!("{},{}", one.encode(), two.encode())).unwrap(), secrets);
        assert_eq!(
            Secrets::parse(&format!("{}{}\n", one.encode(), two.encode())).unwrap(),
            secrets,
            "concatenated without a separator"
        );
        let three_secrets = format!("{file}{}", three.encode());
        assert_eq!(Secrets::parse(&three_secrets), Err(SecretError::TooMany));
    }

    #[test]
    fn parse_error_reports_line_number_but_not_input() {
        let text = Secret::random().encode();
        assert_eq!(Secrets::parse("\n# nothing\n"), Err(SecretError::Missing));
        let mut altered = text.clone().into_bytes();
        altered[30] = if altered[30] == b'A' { b'B' } else { b'A' };
        let altered = String::from_utf8(altered).unwrap();
        for invalid in ["password", &text[..63], &text[1..], &altered, &format!("{text}AAAA"), PREFIX] {
            let error = Secrets::parse(&format!("{text}\n{invalid}\n")).unwrap_err();
            assert_eq!(error, SecretError::InvalidLine(2), "{invalid}");
            assert!(!error.to_string().contains(invalid));
        }
    }
}

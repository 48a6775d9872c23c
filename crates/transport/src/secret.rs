//! The cluster secret: 32 random bytes that every member has and nobody else. What proves members to each other is derived
//! from it, each for one purpose; the secret itself is never sent, shown or logged.

use std::fmt;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use model::text::BOM;
use thiserror::Error;

/// How many secrets may hold at one time: the present one, and the one before or after it.
const SECRETS_MAX: usize = 2;

/// What a secret begins with as text, so that people and scanners know one where it lies about.
const PREFIX: &str = "mangrove-secret-";

const SECRET_BYTES: usize = 32;

/// Of its hash, behind the secret: a text that was cut or mistyped is noticed.
const CHECKSUM_BYTES: usize = 4;

/// One secret. Only [`Secret::encode`] shows it.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; SECRET_BYTES]);

/// The secrets that hold: one is used, all are accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Secrets {
    primary: Secret,
    secondary: Option<Secret>,
}

/// Why a text holds no secrets. Says nothing of the text itself.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum SecretError {
    /// Nothing is there.
    #[error("there is no secret in it")]
    Missing,
    /// More than may hold at one time.
    #[error("there are more than {SECRETS_MAX} secrets in it")]
    TooMany,
    /// A line is something else, or was cut or altered.
    #[error("its line {0} is no secret as `mangrove secret new` makes them, or it was cut or altered")]
    InvalidLine(usize),
}

impl Secret {
    /// A new one, from the operating system's randomness.
    #[must_use]
    pub fn random() -> Self {
        Self(rand::random())
    }

    /// The secret in words: one line without spaces, 64 characters.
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

    /// A key for one purpose, which is written nowhere else in the program. Knowing it tells nothing of the secret or of
    /// another purpose's key.
    #[must_use]
    pub fn derive_key(&self, purpose: &'static str) -> [u8; 32] {
        blake3::derive_key(purpose, &self.0)
    }

    /// What tells secrets apart, for logs and on the wire.
    #[must_use]
    pub fn id(&self) -> SecretId {
        SecretId(first_four_bytes(&self.derive_key("mangrove 2026 secret id v1")))
    }
}

/// Whether there is a secret in a text, or the beginning of one.
#[must_use]
pub fn contains_secret(text: &str) -> bool {
    text.contains(PREFIX)
}

/// Whether a file is named as if somebody had said a secret in place of its path.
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

/// Which secret something goes back to. Anybody may know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SecretId(pub [u8; 4]);

impl fmt::Display for SecretId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&model::hex::hex(&self.0))
    }
}

impl Secrets {
    /// Reads secrets, one a line or with spaces, commas or nothing between; the first one is used. Empty lines, and lines
    /// that begin with a `#`, say nothing.
    ///
    /// # Errors
    /// [`SecretError`] where there is none, or anything else.
    pub fn parse(text: &str) -> Result<Self, SecretError> {
        let mut secrets: Vec<Secret> = Vec::new();
        for (index, line) in text.lines().enumerate().filter(|(_, line)| !line.trim().starts_with('#')) {
            // `cat` puts two into one word where the first file has no newline at its end.
            let line = line.replace(PREFIX, &format!(" {PREFIX}"));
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

    /// The one that this node proves itself by.
    #[must_use]
    pub fn primary(&self) -> &Secret {
        &self.primary
    }

    /// All by which others may prove themselves, the used one first.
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
        let file =
            format!("# of the web cluster\n\n  {}\n{}\n{}\n", one.encode(), two.encode(), one.encode());
        let secrets = Secrets::parse(&file).unwrap();
        assert_eq!(secrets.primary(), &one);
        assert_eq!(secrets.accepted().collect::<Vec<_>>(), [&one, &two]);
        assert_eq!(Secrets::parse(&format!("{},{}", one.encode(), two.encode())).unwrap(), secrets);
        assert_eq!(
            Secrets::parse(&format!("{}{}\n", one.encode(), two.encode())).unwrap(),
            secrets,
            "by cat"
        );
        let three_secrets = format!("{file}{}", three.encode());
        assert_eq!(Secrets::parse(&three_secrets), Err(SecretError::TooMany));
    }

    #[test]
    fn parse_error_reports_only_line_number() {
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

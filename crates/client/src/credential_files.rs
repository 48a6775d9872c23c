//! Reads the files that hold a client's access token, endpoints and certificates.

use std::fmt::{self, Display};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use credentials::access_token::{AccessToken, contains_access_token};
use credentials::secret::{Secrets, contains_secret};
use credentials::{AccessFile, read_small_file};

use crate::certificate::ClientCertificate;
use crate::connections::Connections;
use crate::endpoint::{Endpoint, pinned_tls_config};
use crate::error::Error;

const TOKEN_FILE: &str = "token file";

/// The places from which [`crate::Credentials::read`] takes an access token and certificates.
#[derive(Clone, Default)]
pub struct CredentialSources {
    /// An access token, or the text of an access file. It is ignored if `token_file` is set.
    pub token: Option<String>,
    /// A file with an access token or the cluster secret, or an access file.
    pub token_file: Option<PathBuf>,
    /// A PEM file with the CA certificates to trust. The default is those of the access file, or else of the system.
    pub ca: Option<PathBuf>,
    /// A PEM file with a client certificate.
    pub certificate: Option<PathBuf>,
    /// A PEM file with the private key of `certificate`, unless that is in the same file.
    pub key: Option<PathBuf>,
}

impl fmt::Debug for CredentialSources {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("CredentialSources").finish_non_exhaustive()
    }
}

/// The text of a file.
#[derive(Clone, PartialEq)]
struct TextFile {
    /// What the file is for, as errors name it.
    kind: &'static str,
    /// This is `None` for a pipe, which can be read only once.
    path: Option<PathBuf>,
    text: String,
}

impl TextFile {
    fn read(kind: &'static str, path: &Path) -> Result<Self, Error> {
        let bytes = read_small_file(path).map_err(|error| unusable(kind, path, error))?;
        let text = model::text::decode_text(bytes).map_err(|error| unusable(kind, path, error))?;
        // The program may change its directory before the file is read again.
        let absolute = std::path::absolute(path).map_err(|error| unusable(kind, path, error))?;
        Ok(Self { kind, path: Some(absolute).filter(|path| path.is_file()), text })
    }

    fn reread(&self) -> Result<Self, Error> {
        let Some(path) = &self.path else { return Ok(self.clone()) };
        Ok(Self { text: Self::read(self.kind, path)?.text, ..self.clone() })
    }
}

/// An access token, and what came with it.
pub(crate) struct LoadedToken {
    pub text: String,
    /// The file that it came from, if that can be read again.
    pub path: Option<PathBuf>,
    defaults: Defaults,
}

/// What an access file supplies beside its token.
#[derive(Clone, Default, PartialEq)]
struct Defaults {
    endpoints: Option<Vec<String>>,
    ca_pem: Option<String>,
}

impl LoadedToken {
    pub fn read(path: &Path) -> Result<Self, Error> {
        let file = TextFile::read(TOKEN_FILE, path)?;
        let token = match AccessFile::parse(&file.text).map_err(|error| unusable_token_file(path, error))? {
            Some(access_file) => Self::from(access_file),
            None => {
                Self::plain(parse_token(file.text.trim()).map_err(|error| unusable_token_file(path, error))?)
            }
        };
        Ok(Self { path: file.path, ..token })
    }

    pub fn from_sources(sources: &CredentialSources) -> Result<Option<Self>, Error> {
        if let Some(path) = &sources.token_file {
            return Self::read(path).map(Some);
        }
        let Some(text) = &sources.token else { return Ok(None) };
        let access_file = AccessFile::parse(text).map_err(|reason| Error::BadRequest { reason })?;
        Ok(Some(access_file.map_or_else(|| Self::plain(text.clone()), Self::from)))
    }

    fn plain(text: String) -> Self {
        Self { text, path: None, defaults: Defaults::default() }
    }
}

impl From<AccessFile> for LoadedToken {
    fn from(AccessFile { endpoints, ca_pem, access_token }: AccessFile) -> Self {
        Self {
            defaults: Defaults { endpoints: Some(endpoints), ca_pem },
            ..Self::plain(access_token.encode())
        }
    }
}

/// The cluster secret must never be sent, so it yields the operator token.
fn parse_token(text: &str) -> Result<String, String> {
    if contains_secret(text) {
        let secrets = Secrets::parse(text).map_err(|error| error.to_string())?;
        return Ok(AccessToken::operator(secrets.primary()).encode());
    }
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("it contains neither one token, nor an access file, nor the cluster secret".to_owned());
    }
    Ok(text.to_owned())
}

/// What the files said about connections at one time.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct ConnectionSettings {
    token_file: Option<PathBuf>,
    defaults: Defaults,
    ca: Option<TextFile>,
    certificate: Option<TextFile>,
    key: Option<TextFile>,
    /// The only certificate that a server may present.
    pin: Option<TextFile>,
}

impl ConnectionSettings {
    pub fn read(sources: &CredentialSources, token: Option<&LoadedToken>) -> Result<Self, Error> {
        let read =
            |kind, path: &Option<PathBuf>| path.as_ref().map(|path| TextFile::read(kind, path)).transpose();
        Ok(Self {
            token_file: token.and_then(|token| token.path.clone()),
            defaults: token.map(|token| token.defaults.clone()).unwrap_or_default(),
            ca: read("CA file", &sources.ca)?,
            certificate: read("client certificate", &sources.certificate)?,
            key: read("client key", &sources.key)?,
            pin: None,
        })
    }

    pub fn pinned_to(&self, certificate: &Path) -> Result<Self, Error> {
        Ok(Self { pin: Some(TextFile::read("node's certificate", certificate)?), ..self.clone() })
    }

    /// Returns whether any of the files can be read again.
    pub fn can_change(&self) -> bool {
        let mut files = [&self.ca, &self.certificate, &self.key, &self.pin].into_iter().flatten();
        self.token_file.is_some() || files.any(|file| file.path.is_some())
    }

    pub fn reread(&self) -> Result<Self, Error> {
        let reread = |file: &Option<TextFile>| file.as_ref().map(TextFile::reread).transpose();
        let defaults = match &self.token_file {
            Some(path) => LoadedToken::read(path)?.defaults,
            None => self.defaults.clone(),
        };
        Ok(Self {
            token_file: self.token_file.clone(),
            defaults,
            ca: reread(&self.ca)?,
            certificate: reread(&self.certificate)?,
            key: reread(&self.key)?,
            pin: reread(&self.pin)?,
        })
    }

    /// Returns the endpoints of the access file.
    pub fn endpoints(&self) -> Option<&[String]> {
        self.defaults.endpoints.as_deref()
    }

    pub fn ca_pem(&self) -> Option<&str> {
        self.ca.as_ref().map(|file| file.text.as_str()).or(self.defaults.ca_pem.as_deref())
    }

    pub fn connect(
        &self,
        endpoints: Arc<[Endpoint]>,
        connect_timeout: Duration,
    ) -> Result<Connections, Error> {
        let connections = match &self.pin {
            Some(pin) => {
                Connections::new(endpoints, pinned_tls_config(pin.text.as_bytes())?, connect_timeout)
            }
            None => Connections::trusting(endpoints, self.ca_pem().map(str::as_bytes), connect_timeout)?,
        };
        let Some(chain) = &self.certificate else { return Ok(connections) };
        let key = self.key.as_ref().map(|key| key.text.as_bytes());
        Ok(connections.with_certificate(&ClientCertificate::from_pem(chain.text.as_bytes(), key)?))
    }
}

pub(crate) fn unusable_token_file(path: &Path, cause: impl Display) -> Error {
    unusable(TOKEN_FILE, path, cause)
}

fn unusable(kind: &str, path: &Path, cause: impl Display) -> Error {
    let name = path.to_string_lossy();
    let reason = if contains_access_token(&name) || contains_secret(&name) {
        format!("the {kind} cannot be used, and its path looks like a credential itself: {cause}")
    } else {
        format!("the {kind} {name} cannot be used: {cause}")
    };
    Error::BadRequest { reason }
}

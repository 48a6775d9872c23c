//! The access token of a client, and the file from which it follows a rotation.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use credentials::access_token::{AccessToken, contains_access_token};
use credentials::secret::{Secrets, contains_secret};
use credentials::{AccessFile, read_small_file};
use hyper::header::HeaderValue;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

use crate::error::Error;
use crate::health::Health;

/// How long a failed request waits for the files with the credentials.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The `Authorization` header that is sent with every request. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Authorization {
    header: Arc<Mutex<HeaderValue>>,
    /// Only one task reads the file at a time, so an older token cannot replace a newer one.
    source: Option<Arc<tokio::sync::Mutex<Source>>>,
}

#[derive(Debug)]
struct Source {
    path: PathBuf,
    health: Health,
}

/// A file with an access token or the cluster secret, or an access file.
pub(crate) struct TokenFile {
    path: PathBuf,
    header: HeaderValue,
    pub access_file: Option<AccessFile>,
}

impl Authorization {
    pub fn from_token(access_token: &str) -> Result<Self, Error> {
        Ok(Self { header: Arc::new(Mutex::new(bearer_header(access_token)?)), source: None })
    }

    pub fn from_file(file: TokenFile) -> Self {
        let source = Source { path: file.path, health: Health::new("reading the token file".to_owned()) };
        // A pipe can be read only once.
        let source = source.path.is_file().then(|| Arc::new(tokio::sync::Mutex::new(source)));
        Self { header: Arc::new(Mutex::new(file.header)), source }
    }

    pub fn header(&self) -> HeaderValue {
        self.header.lock().clone()
    }

    /// Returns whether there is another token than the one that a node has refused. The token stays if the file is
    /// unusable, as it may be while it is being replaced.
    pub async fn replace(&self, refused: &HeaderValue) -> bool {
        let Some(source) = &self.source else { return false };
        let reload = async {
            let source = Arc::clone(source).lock_owned().await;
            if self.header() == refused {
                // The task keeps the lock even if this request ends, so a hung disk blocks only one thread.
                let _ = tokio::spawn(self.clone().reload(source)).await;
            }
        };
        let _ = timeout(READ_TIMEOUT, reload).await;
        self.header() != refused
    }

    async fn reload(self, mut source: OwnedMutexGuard<Source>) {
        let path = source.path.clone();
        let mut read = tokio::task::spawn_blocking(move || TokenFile::read(&path));
        let result = if let Ok(result) = timeout(READ_TIMEOUT, &mut read).await {
            result
        } else {
            let error = unusable(&source.path, format!("reading it takes more than {READ_TIMEOUT:?}"));
            source.health.record(Some(&error));
            read.await
        };
        let Ok(result) = result else { return };
        source.health.record(result.as_ref().err());
        if let Some(file) = result.ok().filter(|file| file.header != self.header()) {
            tracing::info!("the client has read a new token from {}", source.path.display());
            *self.header.lock() = file.header;
        }
    }
}

impl TokenFile {
    pub fn read(path: &Path) -> Result<Self, Error> {
        let bytes = read_small_file(path).map_err(|error| unusable(path, error))?;
        let text = model::text::decode_text(bytes).map_err(|error| unusable(path, error))?;
        let access_file = AccessFile::parse(&text).map_err(|error| unusable(path, error))?;
        let token = match &access_file {
            Some(file) => file.access_token.encode(),
            None => parse_token(text.trim()).map_err(|error| unusable(path, error))?,
        };
        // The program may change its directory before the file is read again.
        let path = std::path::absolute(path).map_err(|error| unusable(path, error))?;
        Ok(Self { path, header: bearer_header(&token)?, access_file })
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

fn unusable(path: &Path, cause: impl Display) -> Error {
    let name = path.to_string_lossy();
    let reason = if contains_access_token(&name) || contains_secret(&name) {
        format!("the token file cannot be used, and its path looks like a credential itself: {cause}")
    } else {
        format!("the token file {name} cannot be used: {cause}")
    };
    Error::BadRequest { reason }
}

/// Builds the `Authorization` header for an access token.
fn bearer_header(access_token: &str) -> Result<HeaderValue, Error> {
    let access_token = access_token.trim_start_matches(model::text::BOM).trim();
    let mut bearer = HeaderValue::from_str(&format!("Bearer {access_token}")).map_err(|_| {
        let reason = "the access token is invalid: it contains a line break or control character".into();
        Error::BadRequest { reason }
    })?;
    bearer.set_sensitive(true);
    Ok(bearer)
}

//! The access token of a client, and the file from which it follows a rotation.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::HeaderValue;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

use crate::credential_files::{LoadedToken, unusable_token_file};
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

impl Authorization {
    pub fn from_token(access_token: &str) -> Result<Self, Error> {
        Ok(Self { header: Arc::new(Mutex::new(bearer_header(access_token)?)), source: None })
    }

    pub fn from_loaded(token: LoadedToken) -> Result<Self, Error> {
        let health = Health::new("reading the token file".to_owned());
        let source = token.path.map(|path| Arc::new(tokio::sync::Mutex::new(Source { path, health })));
        Ok(Self { source, ..Self::from_token(&token.text)? })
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
        let mut read = tokio::task::spawn_blocking(move || bearer_header(&LoadedToken::read(&path)?.text));
        let result = if let Ok(result) = timeout(READ_TIMEOUT, &mut read).await {
            result
        } else {
            let error =
                unusable_token_file(&source.path, format!("reading it takes more than {READ_TIMEOUT:?}"));
            source.health.record(Some(&error));
            read.await
        };
        let Ok(result) = result else { return };
        source.health.record(result.as_ref().err());
        if let Some(header) = result.ok().filter(|header| *header != self.header()) {
            tracing::info!("the client has read a new token from {}", source.path.display());
            *self.header.lock() = header;
        }
    }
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

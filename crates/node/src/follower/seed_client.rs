//! The HTTP client for nodes that are verified by a certificate authority. It follows changes to the files in
//! `follow_ca`, `follow_cert` and `follow_key`, so that a renewed certificate needs no restart.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::ClientCertificate;
use client::http::Http;
use command::exit::FatalError;
use follow::Address;
use parking_lot::Mutex;
use settings::Settings;

use crate::host::security::credentials::{read_setting_file, warn_if_world_accessible};

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The files are read after a connection has failed, but at most this often.
const RELOAD_INTERVAL_MIN: Duration = Duration::from_secs(1);

pub(super) struct SeedClient {
    paths: TlsFiles<PathBuf>,
    /// Whether the client trusts any certificate authority.
    pub trusts_authorities: bool,
    state: Mutex<State>,
}

struct State {
    client: Http,
    certificate: Option<ClientCertificate>,
    /// The contents of the files at the last attempt, even if they were invalid.
    contents: Result<TlsFiles<Vec<u8>>, String>,
    /// The end of the last reload, or `None` while one is running.
    reloaded_at: Option<Instant>,
}

#[derive(PartialEq)]
struct TlsFiles<T> {
    ca: Option<T>,
    cert: Option<T>,
    key: Option<T>,
}

impl TlsFiles<PathBuf> {
    fn read(&self) -> Result<TlsFiles<Vec<u8>>, String> {
        let read = |setting, path: &Option<PathBuf>| {
            path.as_ref().map(|path| read_setting_file(setting, path)).transpose()
        };
        Ok(TlsFiles {
            ca: read("follow_ca", &self.ca)?,
            cert: read("follow_cert", &self.cert)?,
            key: read("follow_key", &self.key)?,
        })
    }
}

impl TlsFiles<Vec<u8>> {
    fn build_client(&self, uses_https: bool) -> Result<(Http, Option<ClientCertificate>), String> {
        let certificate =
            self.cert.as_ref().map(|chain| ClientCertificate::from_pem(chain, self.key.as_deref()));
        let certificate = certificate
            .transpose()
            .map_err(|error| format!("{error}; check the settings follow_cert and follow_key"))?;
        let client = Http::for_nodes(self.ca.as_deref(), uses_https, certificate.as_ref(), CONNECT_TIMEOUT);
        Ok((client.map_err(|error| format!("{error}; check the setting follow_ca"))?, certificate))
    }
}

impl SeedClient {
    pub fn new(settings: &Settings) -> Result<Arc<Self>, FatalError> {
        let paths = TlsFiles {
            ca: settings.follow_ca.clone(),
            cert: settings.follow_cert.clone(),
            key: settings.follow_key.clone(),
        };
        let contents = paths.read().map_err(FatalError::InvalidSettings)?;
        let uses_https = settings.follow.iter().any(|seed| Address::new(seed).is_https());
        let (client, certificate) = contents.build_client(uses_https).map_err(FatalError::InvalidSettings)?;
        if let Some(path) = paths.key.as_ref().or(paths.cert.as_ref()) {
            warn_if_world_accessible("follow_key", path);
        }
        Ok(Arc::new(Self {
            paths,
            trusts_authorities: uses_https || contents.ca.is_some(),
            state: Mutex::new(State {
                client,
                certificate,
                contents: Ok(contents),
                reloaded_at: Some(Instant::now()),
            }),
        }))
    }

    pub fn get(&self) -> Http {
        self.state.lock().client.clone()
    }

    pub fn certificate(&self) -> Option<ClientCertificate> {
        self.state.lock().certificate.clone()
    }

    /// Reads the files again in the background, because the cause of a failed connection may be a new certificate.
    pub fn handle_failure(self: &Arc<Self>) {
        let has_files = self.paths.ca.is_some() || self.paths.cert.is_some();
        if has_files
            && self.state.lock().reloaded_at.take_if(|time| time.elapsed() >= RELOAD_INTERVAL_MIN).is_some()
        {
            let this = Arc::clone(self);
            tokio::task::spawn_blocking(move || this.reload());
        }
    }

    fn reload(&self) {
        let contents = self.paths.read();
        let has_changed = self.state.lock().contents != contents;
        // Building may read the system's certificates from the disk, so it must not hold the lock.
        let built = has_changed.then(|| contents.as_ref()?.build_client(self.trusts_authorities));
        let mut state = self.state.lock();
        (state.contents, state.reloaded_at) = (contents, Some(Instant::now()));
        match built {
            Some(Ok(built)) => {
                tracing::info!("loaded the new certificates in follow_ca or follow_cert");
                (state.client, state.certificate) = built;
            }
            Some(Err(reason)) => tracing::warn!("{reason}; using the previous certificates"),
            None => {}
        }
    }
}

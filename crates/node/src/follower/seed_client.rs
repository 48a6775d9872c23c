//! The HTTP client for nodes that are verified by a certificate authority. It follows changes to the file in
//! `follow_ca`, so that a renewed certificate needs no restart.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::http::Http;
use command::exit::FatalError;
use follow::Address;
use parking_lot::Mutex;
use settings::Settings;

use crate::host::security::credentials::read_setting_file;

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The file is read after a connection has failed, but at most this often.
const RELOAD_INTERVAL_MIN: Duration = Duration::from_secs(1);

pub(super) struct SeedClient {
    ca_file: Option<PathBuf>,
    /// Whether the client trusts any certificate authority.
    pub trusts_authorities: bool,
    state: Mutex<State>,
}

struct State {
    client: Http,
    /// The contents of the file at the last attempt, even if they were invalid.
    ca_pem: Option<Vec<u8>>,
    /// The end of the last reload, or `None` while one is running.
    reloaded_at: Option<Instant>,
}

impl SeedClient {
    pub fn new(settings: &Settings) -> Result<Arc<Self>, FatalError> {
        let ca_pem = settings.follow_ca.as_ref().map(|path| read_setting_file("follow_ca", path)).transpose();
        let ca_pem = ca_pem.map_err(FatalError::InvalidSettings)?;
        let uses_https = settings.follow.iter().any(|seed| Address::new(seed).is_https());
        let client = Http::for_nodes(ca_pem.as_deref(), uses_https, CONNECT_TIMEOUT)
            .map_err(|error| FatalError::InvalidSettings(format!("{error}; check the setting follow_ca")))?;
        Ok(Arc::new(Self {
            ca_file: settings.follow_ca.clone(),
            trusts_authorities: uses_https || ca_pem.is_some(),
            state: Mutex::new(State { client, ca_pem, reloaded_at: Some(Instant::now()) }),
        }))
    }

    pub fn get(&self) -> Http {
        self.state.lock().client.clone()
    }

    /// Reads the file again in the background, because the cause of a failed connection may be a new certificate.
    pub fn handle_failure(self: &Arc<Self>) {
        let Some(path) = self.ca_file.clone() else { return };
        if self.state.lock().reloaded_at.take_if(|time| time.elapsed() >= RELOAD_INTERVAL_MIN).is_none() {
            return;
        }
        let this = Arc::clone(self);
        tokio::task::spawn_blocking(move || {
            let (result, mut state) = (read_setting_file("follow_ca", &path), this.state.lock());
            state.reloaded_at = Some(Instant::now());
            let ca_pem = result.as_ref().ok().cloned();
            if std::mem::replace(&mut state.ca_pem, ca_pem) == state.ca_pem {
                return;
            }
            let build = |pem: Vec<u8>| {
                Http::for_nodes(Some(&pem), true, CONNECT_TIMEOUT).map_err(|error| error.to_string())
            };
            match result.and_then(build) {
                Ok(client) => {
                    tracing::info!("loaded the new certificates in follow_ca");
                    state.client = client;
                }
                Err(reason) => tracing::warn!("{reason}; using the previous certificates of follow_ca"),
            }
        });
    }
}

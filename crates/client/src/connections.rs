//! The part of a client that is replaced as a whole when its endpoints or certificates change.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use rustls::ClientConfig;

use crate::certificate::{ClientCertificate, present};
use crate::chooser::Chooser;
use crate::endpoint::{self, Endpoint};
use crate::error::Error;
use crate::http::Http;

pub(crate) const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A list of endpoints, what is known about each, and the pool of connections to them. Clones share all of it.
#[derive(Debug, Clone)]
pub(crate) struct Connections {
    pub http: Http,
    tls: Arc<ClientConfig>,
    pub connect_timeout: Duration,
    pub endpoints: Arc<[Endpoint]>,
    /// For each endpoint, whether it has ever returned a successful response.
    pub endpoint_has_succeeded: Arc<[AtomicBool]>,
    pub chooser: Chooser,
}

impl Connections {
    pub fn new(endpoints: Arc<[Endpoint]>, tls: ClientConfig, connect_timeout: Duration) -> Self {
        Self {
            tls: Arc::new(tls.clone()),
            http: Http::direct_or_proxied(tls, connect_timeout),
            connect_timeout,
            endpoint_has_succeeded: endpoints.iter().map(|_| AtomicBool::new(false)).collect(),
            chooser: Chooser::new(endpoints.len()),
            endpoints,
        }
    }

    /// Trusts the CA certificates in `ca_pem`, or those of the system if it is `None`.
    pub fn trusting(
        endpoints: Arc<[Endpoint]>,
        ca_pem: Option<&[u8]>,
        connect_timeout: Duration,
    ) -> Result<Self, Error> {
        let tls = endpoint::tls_config(ca_pem, endpoints.iter().any(Endpoint::is_https))?;
        Ok(Self::new(endpoints, tls, connect_timeout))
    }

    /// Starts a new pool, whose connections present `certificate`.
    pub fn with_certificate(self, certificate: &ClientCertificate) -> Self {
        let tls = present(self.tls.as_ref().clone(), Some(certificate));
        Self { http: Http::direct_or_proxied(tls, self.connect_timeout), ..self }
    }

    /// Returns whether both go back to one call of [`Connections::new`].
    pub fn has_same_tls(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.tls, &other.tls)
    }

    /// Keeps the pool, and uses it for other endpoints.
    pub fn with_endpoints(self, endpoints: Arc<[Endpoint]>) -> Self {
        Self {
            endpoint_has_succeeded: endpoints.iter().map(|_| AtomicBool::new(false)).collect(),
            chooser: Chooser::new(endpoints.len()),
            endpoints,
            ..self
        }
    }
}

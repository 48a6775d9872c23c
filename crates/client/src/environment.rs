//! Creates a client from environment variables.

use std::env::var_os;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::authorization::{Authorization, TokenFile};
use crate::endpoint::{
    ACCESS_TOKEN_ENV_VAR, CA_ENV_VAR, CLIENT_CERT_ENV_VAR, CLIENT_KEY_ENV_VAR, ENDPOINTS_ENV_VAR,
    parse_env_endpoints,
};
use crate::reload::Reloader;
use crate::{Client, ClientCertificate, ClientOptions, Error};

const TOKEN_FILE_ENV_VAR: &str = "MANGROVE_TOKEN_FILE";

impl Client {
    /// Creates a client from the same environment variables that the command line uses:
    ///
    /// - `MANGROVE_ENDPOINTS`: the comma-separated endpoints. The default is `127.0.0.1:7710`.
    /// - `MANGROVE_TOKEN`: the access token, if the nodes require one.
    /// - `MANGROVE_TOKEN_FILE`: the path of a file for [`Client::with_token_file`]. An access file also supplies the
    ///   defaults of the endpoints and the CA certificates. Unlike the command line, the client ignores this variable if
    ///   `MANGROVE_TOKEN` is set, so that `client.env` cannot make an admin of a program that has its own token.
    /// - `MANGROVE_CA`: the path of a PEM file with the CA certificates to trust for HTTPS.
    /// - `MANGROVE_CLIENT_CERT`: the path of a PEM file with a client certificate, if the nodes require one.
    /// - `MANGROVE_CLIENT_KEY`: the path of its private key, unless that is in the same file.
    ///
    /// When a request has failed at all endpoints, the client reads these files again, and adopts their endpoints and
    /// certificates. A client from [`Client::with_endpoints`] or [`Client::with_certificate`] does not.
    ///
    /// # Errors
    /// See [`Client::new`]. Also returns [`Error::BadRequest`] if one of the files cannot be used.
    pub fn from_env() -> Result<Self, Error> {
        let token =
            non_empty_variable(ACCESS_TOKEN_ENV_VAR).map(|token| token.to_string_lossy().into_owned());
        let environment = Environment {
            endpoints: var_os(ENDPOINTS_ENV_VAR),
            token_file: path_in(TOKEN_FILE_ENV_VAR).filter(|_| token.is_none()),
            ca: path_in(CA_ENV_VAR),
            certificate: path_in(CLIENT_CERT_ENV_VAR),
            key: path_in(CLIENT_CERT_ENV_VAR).and(path_in(CLIENT_KEY_ENV_VAR)),
        };
        let (settings, token_file) = environment.read()?;
        let mut client = settings.to_client()?;
        client.authorization = match token_file {
            Some(file) => Some(Authorization::from_file(file)),
            None => token.as_deref().map(Authorization::from_token).transpose()?,
        };
        client.reloader = environment.can_change().then(|| Arc::new(Reloader::new(environment, settings)));
        Ok(client)
    }
}

/// The values that the variables had when a client was created.
#[derive(Clone)]
pub(crate) struct Environment {
    endpoints: Option<OsString>,
    token_file: Option<PathBuf>,
    ca: Option<PathBuf>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
}

/// The endpoints, and the certificates with which a client connects to them.
#[derive(PartialEq)]
pub(crate) struct ConnectionSettings {
    endpoints: Vec<String>,
    authorities: Option<Vec<u8>>,
    certificate: Option<Vec<u8>>,
    key: Option<Vec<u8>>,
}

impl Environment {
    pub fn read(&self) -> Result<(ConnectionSettings, Option<TokenFile>), Error> {
        let token_file = self.token_file.as_deref().map(TokenFile::read).transpose()?;
        let access_file = token_file.as_ref().and_then(|file| file.access_file.as_ref());
        let endpoints = match (&self.endpoints, access_file) {
            (None, Some(file)) => file.endpoints.clone(),
            (variable, _) => parse_env_endpoints(variable.clone()),
        };
        let default_ca = access_file.and_then(|file| file.ca_pem.clone()).map(String::into_bytes);
        let settings = ConnectionSettings {
            endpoints,
            authorities: self.ca.as_deref().map(read_file).transpose()?.or(default_ca),
            certificate: self.certificate.as_deref().map(read_file).transpose()?,
            key: self.key.as_deref().map(read_file).transpose()?,
        };
        Ok((settings, token_file))
    }

    /// Returns whether there are files, and all can be read again, which a pipe cannot.
    fn can_change(&self) -> bool {
        let paths: Vec<_> =
            [&self.token_file, &self.ca, &self.certificate, &self.key].into_iter().flatten().collect();
        !paths.is_empty() && paths.iter().all(|path| path.is_file())
    }
}

impl ConnectionSettings {
    /// Returns a client without an access token.
    pub fn to_client(&self) -> Result<Client, Error> {
        let options = ClientOptions { authorities: self.authorities.clone(), ..ClientOptions::default() };
        let client = Client::with(&self.endpoints, options)?;
        let Some(chain) = &self.certificate else { return Ok(client) };
        Ok(client.with_certificate(&ClientCertificate::from_pem(chain, self.key.as_deref())?))
    }
}

fn non_empty_variable(name: &str) -> Option<OsString> {
    var_os(name).filter(|value| !value.is_empty())
}

/// Returns an absolute path, because the program may change its directory before the file is read again.
fn path_in(variable: &str) -> Option<PathBuf> {
    non_empty_variable(variable).map(|path| std::path::absolute(&path).unwrap_or_else(|_| path.into()))
}

fn read_file(path: &Path) -> Result<Vec<u8>, Error> {
    std::fs::read(path).map_err(|error| Error::BadRequest { reason: format!("{}: {error}", path.display()) })
}

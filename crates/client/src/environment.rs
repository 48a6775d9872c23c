//! Reads a client's endpoints and credentials from environment variables, and from the files that those name.

use std::env::var_os;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use crate::authorization::TokenFile;
use crate::certificate::ClientCertificate;
use crate::connections::{Connections, DEFAULT_CONNECT_TIMEOUT};
use crate::endpoint::{
    self, ACCESS_TOKEN_ENV_VAR, CA_ENV_VAR, CLIENT_CERT_ENV_VAR, CLIENT_KEY_ENV_VAR, ENDPOINTS_ENV_VAR,
    parse_env_endpoints,
};
use crate::error::Error;

const TOKEN_FILE_ENV_VAR: &str = "MANGROVE_TOKEN_FILE";

/// The values that the variables had when a client was created.
#[derive(Clone)]
pub(crate) struct Environment {
    endpoints: Option<OsString>,
    pub token: Option<String>,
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
    pub fn capture() -> Self {
        let token =
            non_empty_variable(ACCESS_TOKEN_ENV_VAR).map(|token| token.to_string_lossy().into_owned());
        Self {
            endpoints: var_os(ENDPOINTS_ENV_VAR),
            token_file: if token.is_none() { path_in(TOKEN_FILE_ENV_VAR) } else { None },
            token,
            ca: path_in(CA_ENV_VAR),
            certificate: path_in(CLIENT_CERT_ENV_VAR),
            key: path_in(CLIENT_CERT_ENV_VAR).and(path_in(CLIENT_KEY_ENV_VAR)),
        }
    }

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
    pub fn can_change(&self) -> bool {
        let paths: Vec<_> =
            [&self.token_file, &self.ca, &self.certificate, &self.key].into_iter().flatten().collect();
        !paths.is_empty() && paths.iter().all(|path| path.is_file())
    }
}

impl ConnectionSettings {
    pub fn to_connections(&self) -> Result<Connections, Error> {
        let endpoints = endpoint::parse_all(&self.endpoints)?;
        let connections =
            Connections::trusting(endpoints, self.authorities.as_deref(), DEFAULT_CONNECT_TIMEOUT)?;
        let Some(chain) = &self.certificate else { return Ok(connections) };
        Ok(connections.with_certificate(&ClientCertificate::from_pem(chain, self.key.as_deref())?))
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

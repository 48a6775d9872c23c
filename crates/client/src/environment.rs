//! Creates a client from environment variables.

use std::env::var_os;
use std::ffi::OsString;
use std::path::Path;

use crate::authorization::{Authorization, TokenFile};
use crate::endpoint::{
    ACCESS_TOKEN_ENV_VAR, CA_ENV_VAR, CLIENT_CERT_ENV_VAR, CLIENT_KEY_ENV_VAR, ENDPOINTS_ENV_VAR,
    parse_env_endpoints,
};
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
    /// # Errors
    /// See [`Client::new`]. Also returns [`Error::BadRequest`] if one of the files cannot be used.
    pub fn from_env() -> Result<Self, Error> {
        let token =
            non_empty_variable(ACCESS_TOKEN_ENV_VAR).map(|token| token.to_string_lossy().into_owned());
        let token_path = non_empty_variable(TOKEN_FILE_ENV_VAR).filter(|_| token.is_none());
        let token_file = token_path.map(|path| TokenFile::read(Path::new(&path))).transpose()?;
        let access_file = token_file.as_ref().and_then(|file| file.access_file.as_ref());
        let endpoints = match (var_os(ENDPOINTS_ENV_VAR), access_file) {
            (None, Some(file)) => file.endpoints.clone(),
            (variable, _) => parse_env_endpoints(variable),
        };
        let default_ca = access_file.and_then(|file| file.ca_pem.clone()).map(String::into_bytes);
        let authorities = read_file_in(CA_ENV_VAR)?.or(default_ca);
        let mut client =
            Self::with(endpoints, ClientOptions { token, authorities, ..ClientOptions::default() })?;
        if let Some(file) = token_file {
            client.authorization = Some(Authorization::from_file(file));
        }
        let Some(chain) = read_file_in(CLIENT_CERT_ENV_VAR)? else { return Ok(client) };
        let key = read_file_in(CLIENT_KEY_ENV_VAR)?;
        Ok(client.with_certificate(&ClientCertificate::from_pem(&chain, key.as_deref())?))
    }
}

fn non_empty_variable(name: &str) -> Option<OsString> {
    var_os(name).filter(|value| !value.is_empty())
}

/// Reads the file whose path is in this variable, if the variable is set.
fn read_file_in(variable: &str) -> Result<Option<Vec<u8>>, Error> {
    let Some(path) = non_empty_variable(variable) else { return Ok(None) };
    std::fs::read(&path)
        .map(Some)
        .map_err(|error| Error::BadRequest { reason: format!("{}: {error}", path.display()) })
}

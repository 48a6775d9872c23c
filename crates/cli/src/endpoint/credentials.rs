//! The options for the access token and the certificates of a command, and the files that they name.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::{Once, OnceLock};

use clap::{Args, ValueHint};
use client::{ClientCertificate, ClientOptions};
use command::error::CliError;
use command::output::print_stderr;
use settings::{AccessFile, read_small_file};
use transport::access_token::AccessToken;
use transport::secret::{Secrets, contains_secret};

use super::ACCESS_TOKEN_VARIABLE;
use crate::arguments::keys::file_error;

// A doc comment would replace the description of a benchmark that has these options.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct CredentialArgs {
    /// File with the access token, for nodes that require one. If the file holds the cluster secret, the operator
    /// token is derived from it. An access file also supplies the defaults of --endpoint and --ca.
    /// Alternatively, set MANGROVE_TOKEN to the token itself
    #[arg(long, value_name = "FILE", env = "MANGROVE_TOKEN_FILE", hide_env_values = true, value_hint = ValueHint::FilePath)]
    token_file: Option<PathBuf>,

    /// PEM file with the CA certificates for verifying nodes over HTTPS [default: the system's CA
    /// certificates]
    #[arg(long, value_name = "FILE", env = "MANGROVE_CA", hide_env_values = true, value_hint = ValueHint::FilePath)]
    ca: Option<PathBuf>,

    /// PEM file with a client certificate, for nodes that require one
    #[arg(long, value_name = "FILE", env = "MANGROVE_CLIENT_CERT", hide_env_values = true, value_hint = ValueHint::FilePath)]
    client_cert: Option<PathBuf>,

    /// PEM file with the private key of --client-cert [default: the same file]
    #[arg(long, value_name = "FILE", env = "MANGROVE_CLIENT_KEY", hide_env_values = true, value_hint = ValueHint::FilePath)]
    client_key: Option<PathBuf>,

    /// The endpoints in the access file, once `add_credentials` has read it.
    #[arg(skip)]
    pub(crate) endpoints_from_file: OnceLock<Vec<String>>,

    /// Set once `add_credentials` has found CA certificates.
    #[arg(skip)]
    pub(super) has_own_ca: OnceLock<()>,
}

impl CredentialArgs {
    pub(crate) fn read_certificate(&self) -> Result<Option<ClientCertificate>, CliError> {
        let read = |flag, path: &Option<PathBuf>| {
            let path = path.as_ref().filter(|path| !path.as_os_str().is_empty());
            path.map(|path| read_file_argument(flag, path).map(String::into_bytes)).transpose()
        };
        match (read("--client-cert", &self.client_cert)?, read("--client-key", &self.client_key)?) {
            (None, None) => Ok(None),
            (None, Some(_)) => Err(CliError::Refused("--client-key needs --client-cert".to_owned())),
            (Some(chain), key) => ClientCertificate::from_pem(&chain, key.as_deref())
                .map(Some)
                .map_err(|error| CliError::Refused(format!("{error}; check --client-cert and --client-key"))),
        }
    }

    /// Adds the access token and the trusted CA certificates to `options`.
    pub(crate) fn add_credentials(&self, options: ClientOptions) -> Result<ClientOptions, CliError> {
        let is_non_empty = |path: &PathBuf| !path.as_os_str().is_empty();
        let access_token = match self.token_file.as_ref().filter(|path| is_non_empty(path)) {
            Some(path) => {
                warn_of_ignored_token(path);
                Some(read_token_file(path)?)
            }
            None => std::env::var_os(ACCESS_TOKEN_VARIABLE)
                .map(|access_token| access_token.to_string_lossy().into_owned()),
        };
        let access_file = AccessFile::parse(access_token.as_deref().unwrap_or_default())
            .map_err(|reason| CliError::Refused(format!("--token-file cannot be used: {reason}")))?;
        let (access_token, default_ca) = match access_file {
            Some(AccessFile { endpoints, ca_pem, access_token }) => {
                self.endpoints_from_file.get_or_init(|| endpoints);
                (Some(access_token.encode()), ca_pem.map(String::into_bytes))
            }
            None => (access_token, None),
        };
        let access_token = access_token.map(|access_token| access_token.trim().to_owned());
        let ca_certificates = self
            .ca
            .as_ref()
            .filter(|path| is_non_empty(path))
            .map(|path| read_file_argument("--ca", path).map(String::into_bytes))
            .transpose()?;
        if let (Some(path), Some("")) = (&self.token_file, access_token.as_deref()) {
            return Err(CliError::Refused(format!("--token-file {} is empty", path.display())));
        }
        let authorities = ca_certificates.or(default_ca);
        if authorities.is_some() {
            self.has_own_ca.get_or_init(|| ());
        }
        Ok(ClientOptions {
            token: access_token.filter(|access_token| !access_token.is_empty()),
            authorities,
            ..options
        })
    }
}

/// Warns once if the environment supplies both the token file at `path` and a token. After `. client.env`, a user who
/// tries a restricted token would otherwise act as the admin without noticing.
fn warn_of_ignored_token(path: &Path) {
    static WARNING: Once = Once::new();
    if std::env::var_os("MANGROVE_TOKEN_FILE").is_some_and(|file| file == path.as_os_str())
        && std::env::var_os(ACCESS_TOKEN_VARIABLE).is_some_and(|token| !token.is_empty())
    {
        WARNING.call_once(|| {
            print_stderr("warning: MANGROVE_TOKEN is ignored, because MANGROVE_TOKEN_FILE is set")
        });
    }
}

/// Returns the access token in a file, or the operator token if the file holds the cluster secret. The secret
/// itself is never sent.
fn read_token_file(path: &Path) -> Result<String, CliError> {
    let unusable = |error: &dyn Display| {
        CliError::Refused(format!("--token-file {} cannot be used: {error}", path.display()))
    };
    let text = read_file_argument("--token-file", path)?;
    if !contains_secret(&text) {
        return Ok(text);
    }
    let secrets = Secrets::parse(&text).map_err(|error| unusable(&error))?;
    Ok(AccessToken::operator(secrets.primary()).encode())
}

fn read_file_argument(flag: &str, path: &Path) -> Result<String, CliError> {
    let bytes =
        read_small_file(path).map_err(|error| file_error(flag, path, &format!("cannot be read: {error}")))?;
    model::text::decode_text(bytes)
        .map_err(|error| file_error(flag, path, &format!("cannot be used: {error}")))
}

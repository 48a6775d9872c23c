//! The options for the access token and the certificates of a command, and the files that they name.

use std::path::{Path, PathBuf};
use std::sync::{Once, OnceLock};

use clap::{Args, ValueHint};
use client::{CredentialSources, Credentials};
use command::error::CliError;
use command::explain::explain_client_setup;
use command::output::print_stderr;

use super::ACCESS_TOKEN_VARIABLE;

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

    /// The credentials once they have been read, and the endpoints that the access file had then.
    #[arg(skip)]
    loaded: OnceLock<(Credentials, Vec<String>)>,
}

impl CredentialArgs {
    /// Returns the credentials that all clients of the command share. They follow changes to their files.
    pub(crate) fn load(&self) -> Result<&Credentials, CliError> {
        if let Some((credentials, _)) = self.loaded.get() {
            return Ok(credentials);
        }
        let credentials = Credentials::read(&self.sources()?).map_err(explain_client_setup)?;
        let endpoints = credentials.endpoints().unwrap_or_default();
        Ok(&self.loaded.get_or_init(|| (credentials, endpoints)).0)
    }

    /// Returns the endpoints of the access file, once `load` has read it.
    pub(super) fn listed_endpoints(&self) -> &[String] {
        self.loaded.get().map_or(&[], |(_, endpoints)| endpoints)
    }

    fn sources(&self) -> Result<CredentialSources, CliError> {
        let given = |path: &Option<PathBuf>| path.clone().filter(|path| !path.as_os_str().is_empty());
        let token = std::env::var_os(ACCESS_TOKEN_VARIABLE).map(|token| token.to_string_lossy().into_owned());
        let sources = CredentialSources {
            token: token.filter(|token| !token.trim().is_empty()),
            token_file: given(&self.token_file),
            ca: given(&self.ca),
            certificate: given(&self.client_cert),
            key: given(&self.client_key),
        };
        if sources.key.is_some() && sources.certificate.is_none() {
            return Err(CliError::Refused("--client-key needs --client-cert".to_owned()));
        }
        if let Some(path) = &sources.token_file {
            warn_of_ignored_token(path);
        }
        Ok(sources)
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

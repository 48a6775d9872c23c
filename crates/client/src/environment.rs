//! Reads a client's endpoints and the sources of its credentials from environment variables.

use std::env::var_os;
use std::ffi::OsString;
use std::path::PathBuf;

use crate::credential_files::CredentialSources;
use crate::endpoint::{
    ACCESS_TOKEN_ENV_VAR, CA_ENV_VAR, CLIENT_CERT_ENV_VAR, CLIENT_KEY_ENV_VAR, ENDPOINTS_ENV_VAR,
    parse_env_endpoints,
};

const TOKEN_FILE_ENV_VAR: &str = "MANGROVE_TOKEN_FILE";

pub(crate) fn credential_sources() -> CredentialSources {
    let token = non_empty_variable(ACCESS_TOKEN_ENV_VAR).map(|token| token.to_string_lossy().into_owned());
    CredentialSources {
        token_file: if token.is_none() { path_in(TOKEN_FILE_ENV_VAR) } else { None },
        token,
        ca: path_in(CA_ENV_VAR),
        certificate: path_in(CLIENT_CERT_ENV_VAR),
        key: path_in(CLIENT_CERT_ENV_VAR).and(path_in(CLIENT_KEY_ENV_VAR)),
    }
}

/// Returns `None` if the endpoints of the access file apply.
pub(crate) fn endpoints(has_access_file: bool) -> Option<Vec<String>> {
    match var_os(ENDPOINTS_ENV_VAR) {
        None if has_access_file => None,
        variable => Some(parse_env_endpoints(variable)),
    }
}

fn non_empty_variable(name: &str) -> Option<OsString> {
    var_os(name).filter(|value| !value.is_empty())
}

fn path_in(variable: &str) -> Option<PathBuf> {
    non_empty_variable(variable).map(PathBuf::from)
}

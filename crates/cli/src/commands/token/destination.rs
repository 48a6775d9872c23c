//! Prints a new access token, or writes it to a file.

use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use clap::{Args, ValueHint};
use client::NewAccessToken;
use command::error::CliError;
use command::output::{self, sanitize};
use command::output_file::OutputFile;
use settings::{AccessFile, FollowerDefaults, read_small_file};
use transport::access_token::AccessToken;
use transport::secret::Secrets;

use super::describe_permissions;
use crate::formats::pem;

#[derive(Debug, Args)]
pub(super) struct DestinationArgs {
    /// Write the token to this file, which stays unchanged if the command fails. A new file is readable only by its
    /// owner [default: stdout]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with = "json")]
    output: Option<PathBuf>,

    /// Like --output, but also write this command's endpoints and CA certificates, and the token's scope. A follower then needs only
    /// --follow-token-file FILE, and an agent or a command only --token-file FILE
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with_all = ["json", "output"])]
    access_file: Option<PathBuf>,

    /// With --access-file, the default of the follower's --catalogue-prefix. client.env sets it to that of the members
    #[arg(long, value_name = "PREFIX,...", env = "MANGROVE_ACCESS_CATALOGUE", hide_env_values = true, value_parser = parse_catalogue)]
    catalogue_prefix: Option<String>,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

/// Checks the prefixes now, because a follower would refuse to start with invalid ones.
fn parse_catalogue(text: &str) -> Result<String, String> {
    let setting = format!("catalogue_prefix = {}", serde_json::Value::from(text));
    match settings::parse_file_text(&setting, Path::new("")) {
        Ok(_) if !text.contains(char::is_control) => Ok(text.trim().to_owned()),
        _ => Err("expected percent-encoded prefixes without wildcards, like services/,traefik/".to_owned()),
    }
}

pub(super) enum Destination {
    Stdout,
    Json,
    File(PathBuf, OutputFile, Option<Connection>),
}

/// What an access file has besides the token.
pub(super) struct Connection {
    endpoints: Vec<String>,
    catalogue: Option<String>,
    ca_pem: Option<String>,
}

impl Connection {
    fn new(endpoints: &[String], catalogue: Option<String>, ca_pem: Option<&[u8]>) -> Result<Self, CliError> {
        if endpoints.is_empty() {
            let reason =
                "--access-file needs the addresses at which other machines reach the nodes: pass --endpoint";
            return Err(CliError::Refused(reason.to_owned()));
        }
        let endpoints =
            endpoints.iter().map(|endpoint| endpoint.trim()).filter(|endpoint| !endpoint.is_empty());
        // Commands accept an endpoint without a scheme, whereas a follower needs URLs.
        let to_url =
            |text: &str| if text.contains("://") { text.to_owned() } else { format!("http://{text}") };
        Ok(Self {
            endpoints: endpoints.map(to_url).collect(),
            catalogue,
            ca_pem: ca_pem.map(pem::public_part),
        })
    }

    fn encode_with(self, token: &str, scope: Option<&[String]>) -> Result<String, CliError> {
        let access_token = AccessToken::parse(token)
            .ok_or_else(|| CliError::Failed("the node responded with a malformed token".to_owned()))?;
        let Self { endpoints, catalogue, ca_pem } = self;
        let defaults = FollowerDefaults { catalogue, scope: scope.map(|scope| scope.join(",")) };
        Ok(AccessFile { endpoints, ca_pem, access_token }.encode(&defaults))
    }
}

impl DestinationArgs {
    /// Call this before creating the token, which would be lost if the file could not be opened.
    pub(super) fn open(self, endpoints: &[String], ca_pem: Option<&[u8]>) -> Result<Destination, CliError> {
        let catalogue = self.catalogue_prefix.filter(|prefixes| !prefixes.is_empty());
        let connection =
            self.access_file.is_some().then(|| Connection::new(endpoints, catalogue, ca_pem)).transpose()?;
        let Some(path) = self.output.or(self.access_file) else {
            return Ok(if self.json { Destination::Json } else { Destination::Stdout });
        };
        let file = OutputFile::open(&path, 0o600).map_err(|error| CliError::Refused(error.to_string()))?;
        if let OutputFile::Atomic(replacement) = &file {
            let refuse = |reason: &str| CliError::Refused(sanitize(&format!("{} {reason}", path.display())));
            check_replaceable(&path, connection.is_some()).map_err(refuse)?;
            try_writing(&path, replacement)
                .map_err(|error| refuse(&format!("cannot be written: {error}; choose another file")))?;
        }
        Ok(Destination::File(path, file, connection))
    }
}

/// Refuses to overwrite credentials that the new file would not replace.
fn check_replaceable(path: &Path, writes_access_file: bool) -> Result<(), &'static str> {
    let text = model::text::decode_text(read_small_file(path).unwrap_or_default()).unwrap_or_default();
    if Secrets::parse(&text).is_ok() {
        Err("holds a cluster secret: choose another file")
    } else if !writes_access_file && matches!(AccessFile::parse(&text), Ok(Some(_))) {
        Err("is an access file, and would lose its endpoints: use --access-file, or choose another file")
    } else {
        Ok(())
    }
}

/// Detects a full disk and a path that ends with a slash, which both allow an empty temporary file.
fn try_writing(path: &Path, replacement: &files::Replacement) -> io::Result<()> {
    if path.to_string_lossy().ends_with('/') {
        return Err(ErrorKind::NotADirectory.into());
    }
    let file = replacement.as_file();
    file.write_all_at(&[0; 4096], 0)?;
    file.sync_all()?;
    file.set_len(0)
}

impl Destination {
    pub(super) fn deliver(self, created: &NewAccessToken) -> Result<(), CliError> {
        let NewAccessToken { view, token } = created;
        let scope = view.scope.as_deref();
        let (name, text) = (&view.name, format!("{token}\n"));
        let lost = |cause: String| {
            CliError::Failed(sanitize(&format!(
                "{cause}; the new token is lost, so get another with: mangrove token rotate {name}"
            )))
        };
        let lost_output =
            |error: CliError| lost(error.message().unwrap_or_else(|| "stdout is closed".to_owned()));
        let location = match self {
            Self::Json => return output::print_json(created).map_err(lost_output),
            Self::Stdout => {
                output::print(text).map_err(lost_output)?;
                "this is the only time that its token is shown".to_owned()
            }
            Self::File(path, mut file, connection) => {
                let text = connection.map_or(Ok(text), |connection| connection.encode_with(token, scope))?;
                let path = path.display();
                file.write(text.as_bytes())
                    .and_then(|()| file.commit(true))
                    .map_err(|error| lost(format!("{path} cannot be written: {error}")))?;
                format!("its token is in {path}")
            }
        };
        let permissions = describe_permissions(view);
        output::print_stderr(&sanitize(&format!("{name} may {permissions}; {location}")));
        Ok(())
    }
}

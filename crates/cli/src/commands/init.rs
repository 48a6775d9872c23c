//! `mangrove init`: writes a sample settings file, or the files of a whole cluster.

mod authority;
mod cluster;
mod credentials;
mod folder;
mod host;
mod member_file;
mod relays;
mod report;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::{Args, ValueHint};
use command::error::CliError;
use command::output;
use command::output_file::{OutputFile, is_stdout};
use settings::setting;

use self::cluster::Task;

/// Set up a secure cluster, or write a sample settings file
///
/// With --hosts, the command writes a CA, the cluster secret, a folder for each host, and client.env for an admin's
/// commands. Run it again to add the listed hosts that are new, and to renew the certificates of the listed others. It
/// never replaces the secret, or a certificate from a CA of your own. Example: mangrove init --hosts a.example,b.example,c.example cluster
///
/// Without --hosts, --relays, --renew or --new-ca, it writes one settings file for serve, with every setting explained.
#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// The file to write, or - for stdout. For a cluster, its folder [default: mangrove.toml, or cluster]
    #[arg(value_name = "PATH", value_hint = ValueHint::AnyPath)]
    path: Option<PathBuf>,

    /// DNS names or IP addresses of the members, separated by commas. HOST=ZONE also sets a member's zone
    #[arg(long, value_name = "HOST", value_delimiter = ',', conflicts_with = "force")]
    hosts: Vec<String>,

    /// Issue certificates for the relays with these DNS names or IP addresses, in the cluster's subfolder relays
    #[arg(long, value_name = "HOST", value_delimiter = ',', conflicts_with_all = ["force", "hosts", "renew", "new_ca"])]
    relays: Vec<String>,

    /// Only renew the certificates of all members and relays, or of the members in --hosts. Fail if the folder has no such members
    #[arg(long, conflicts_with = "force")]
    renew: bool,

    /// Replace a CA whose key is lost or stolen, or that expires. ca.crt then lists both CAs, and the members keep their
    /// certificates until --renew
    #[arg(long, conflicts_with_all = ["force", "hosts", "renew"])]
    new_ca: bool,

    /// Overwrite an existing file
    #[arg(long)]
    force: bool,
}

pub(crate) fn run(arguments: &InitArgs) -> Result<(), CliError> {
    if !arguments.hosts.is_empty() || !arguments.relays.is_empty() || arguments.renew || arguments.new_ca {
        let path = arguments.path.as_deref().unwrap_or(Path::new("cluster"));
        if is_stdout(path) {
            return Err(CliError::Refused("a cluster has several files: specify a folder".to_owned()));
        }
        if !arguments.relays.is_empty() {
            return cluster::run(Task::IssueForRelays, &arguments.relays, path);
        }
        let task = match arguments {
            InitArgs { renew: true, .. } => Task::Renew,
            InitArgs { new_ca: true, .. } => Task::ReplaceAuthority,
            _ => Task::SetUp,
        };
        return cluster::run(task, &arguments.hosts, path);
    }
    let path = arguments.path.as_deref().unwrap_or(Path::new("mangrove.toml"));
    if is_stdout(path) {
        return output::print(setting::sample_file());
    }
    write_sample_file(path, arguments.force)?;
    output::print_stderr(&format!(
        "wrote {path}; start a node with it: mangrove serve --config {path}",
        path = path.display()
    ));
    Ok(())
}

/// Writes the sample file atomically.
fn write_sample_file(path: &Path, force: bool) -> Result<(), CliError> {
    let write_error = |error: std::io::Error| match error.kind() {
        ErrorKind::AlreadyExists => CliError::Refused(format!(
            "{} already exists: choose another file, or pass --force",
            path.display()
        )),
        _ => CliError::Refused(format!("{} cannot be written: {error}", path.display())),
    };
    // The file contains no secrets, and the node may run as a different user, so it can be world-readable.
    let mut file = OutputFile::open(path, 0o666).map_err(|error| CliError::Refused(error.to_string()))?;
    file.write(setting::sample_file().as_bytes()).and_then(|()| file.commit(force)).map_err(write_error)
}

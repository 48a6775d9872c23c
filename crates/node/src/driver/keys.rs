//! What proves the node to the others: read at the start, and looked at again while the node runs, so that secrets and
//! certificates change without a restart.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use model::NodeId;
use model::text::{decode_text, normalize_to_utf8};
use transport::{Certificates, ClusterKeys, Transport};

use super::reread;
use crate::exit::Fatal;
use crate::secret::Secrets;
use crate::settings::{Settings, file_bytes};

/// Of a file's mode: what everybody on the machine may do with it.
const ANYBODY: u32 = 0o007;

/// Where proofs come from, and what was found there.
pub struct Proofs {
    source: Source,
    /// What is in use.
    taken: Found,
}

struct Source {
    node: NodeId,
    /// Where others reach the node.
    address: String,
    secrets: SecretSource,
    certificates: Option<TlsFiles>,
}

/// The operator's own certificates, as PEM files.
struct TlsFiles {
    cert: PathBuf,
    key: PathBuf,
    ca: PathBuf,
}

enum SecretSource {
    /// Said by a variable: it stays as it is.
    Said(Secrets),
    File(PathBuf),
}

#[derive(PartialEq, Eq)]
pub(crate) struct Found {
    secrets: Secrets,
    certificates: Option<Certificates>,
}

impl Proofs {
    /// Reads what the settings name; `None` where they name no secret.
    ///
    /// # Errors
    /// What they name cannot be read or used.
    pub async fn begin(settings: &Settings, node: NodeId) -> Result<Option<(Self, ClusterKeys)>, Fatal> {
        let secrets = match (&settings.secret, &settings.secret_file) {
            (Some(secrets), _) => SecretSource::Said(secrets.clone()),
            (None, Some(path)) => SecretSource::File(path.clone()),
            (None, None) => return Ok(None),
        };
        let certificates = match (&settings.tls_cert, &settings.tls_key, &settings.tls_ca) {
            (Some(cert), Some(key), Some(ca)) => {
                Some(TlsFiles { cert: cert.clone(), key: key.clone(), ca: ca.clone() })
            }
            _ => None,
        };
        // Port 0 becomes another one; the host is all that counts here.
        let address = settings.gossip_advertised(settings.gossip);
        let source = Source { node, address, secrets, certificates };
        let first = reread::first(|| source.read(), |found| source.keys(found)).await;
        let (taken, keys) = first.map_err(Fatal::Settings)?;
        // Better than none: its day may come, or another one in its place.
        if let Some(why) = keys.validity_error() {
            tracing::error!(
                "the certificate of tls_cert {why}: until that changes other nodes refuse this one"
            );
        }
        source.tell(&taken, "members prove themselves by the cluster secret");
        Ok(Some((Self { source, taken }, keys)))
    }

    /// Looks again and again, and hands on what has changed.
    pub async fn follow(self, transport: Transport) {
        let Self { source, taken } = self;
        let take = |found: &Found| {
            let keys = source.keys(found)?;
            if let Some(why) = keys.validity_error() {
                return Err(format!("the certificate of tls_cert {why}"));
            }
            transport.set_keys(keys);
            source.tell(found, "what proves members was read anew");
            Ok(())
        };
        if source.can_change() {
            reread::follow(taken, || source.read(), take, "the node goes on with what it had before").await;
        }
    }
}

impl Source {
    fn can_change(&self) -> bool {
        self.certificates.is_some() || matches!(self.secrets, SecretSource::File(_))
    }

    fn read(&self) -> Result<Found, String> {
        let secrets = match &self.secrets {
            SecretSource::Said(secrets) => secrets.clone(),
            SecretSource::File(path) => {
                let unusable = |why: String| {
                    let path = path.display();
                    format!(
                        "secret_file {path} cannot be used: {why}; make one with: mangrove secret new FILE"
                    )
                };
                let text =
                    decode_text(read("secret_file", path)?).map_err(|error| unusable(error.to_string()))?;
                Secrets::parse(&text).map_err(|error| unusable(error.to_string()))?
            }
        };
        let certificates = match &self.certificates {
            Some(TlsFiles { cert, key, ca }) => Some(Certificates {
                chain: read("tls_cert", cert)?,
                key: read("tls_key", key)?,
                authorities: read("tls_ca", ca)?,
            }),
            None => None,
        };
        Ok(Found { secrets, certificates })
    }

    fn keys(&self, Found { secrets, certificates }: &Found) -> Result<ClusterKeys, String> {
        let keys = match certificates {
            Some(own) => ClusterKeys::from_certificates(secrets, own, self.node, &self.address),
            None => ClusterKeys::from_secrets(secrets, self.node),
        };
        keys.map_err(|error| error.to_string())
    }

    /// Says what is in use now. Ids of secrets tell nothing of them.
    fn tell(&self, Found { secrets, certificates }: &Found, what: &str) {
        let accepted: Vec<String> = secrets.accepted().map(|secret| secret.id().to_string()).collect();
        let own_certificates = certificates.is_some();
        tracing::info!(used = %secrets.primary().id(), accepted = %accepted.join(","), own_certificates, "{what}");
        self.warn_of_open_files();
    }

    /// A group may be let in: that is how orchestrators hand out files.
    fn warn_of_open_files(&self) {
        let secret = match &self.secrets {
            SecretSource::File(path) => Some(("secret_file", path)),
            SecretSource::Said(_) => None,
        };
        let key = self.certificates.as_ref().map(|files| ("tls_key", &files.key));
        secret.into_iter().chain(key).for_each(|(setting, path)| warn_if_open(setting, path));
    }
}

/// Warns of a secret that everybody on the machine may read.
pub(super) fn warn_if_open(setting: &str, path: &Path) {
    if path.metadata().is_ok_and(|file| file.permissions().mode() & ANYBODY != 0) {
        let path = path.display();
        tracing::warn!("{setting} {path} is open to everybody on this machine: chmod o= {path}");
    }
}

/// Reads a text file that a setting names, whichever way it was saved. The error says which.
pub(super) fn read(setting: &str, path: &Path) -> Result<Vec<u8>, String> {
    let bytes = file_bytes(path);
    bytes.map(normalize_to_utf8).map_err(|why| format!("{setting} {} cannot be read: {why}", path.display()))
}

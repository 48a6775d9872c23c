//! Loads the cluster secrets and certificates that authenticate this node to its peers, and reloads them when
//! their files change so that they can be rotated without a restart.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use command::exit::FatalError;
use model::NodeId;
use model::text::decode_text;
use settings::{Settings, read_small_file};
use transport::secret::{SecretId, Secrets};
use transport::{Certificates, ClusterKeys, Transport};

use super::{expiry, reload};

/// The permission bits for "others": users who are neither the file's owner nor in its group.
const OTHERS_MODE_MASK: u32 = 0o007;

/// Reloads the credentials when their files change.
pub struct CredentialReloader {
    source: CredentialSource,
    /// The credentials that are in use.
    current: Credentials,
}

struct CredentialSource {
    node: NodeId,
    /// The advertised gossip address.
    address: String,
    secrets: SecretSource,
    tls_files: Option<TlsFiles>,
}

/// The paths of the PEM files for certificates that the operator supplies.
struct TlsFiles {
    cert: PathBuf,
    key: PathBuf,
    ca: PathBuf,
}

enum SecretSource {
    /// Secrets from an environment variable, which cannot change.
    Inline(Secrets),
    File(PathBuf),
}

#[derive(PartialEq, Eq)]
pub(crate) struct Credentials {
    secrets: Secrets,
    certificates: Option<Certificates>,
}

impl CredentialReloader {
    /// Loads the configured credentials. Returns `None` if no cluster secret is configured.
    ///
    /// # Errors
    /// Returns an error if a configured file is unreadable or invalid.
    pub async fn load(settings: &Settings, node: NodeId) -> Result<Option<(Self, ClusterKeys)>, FatalError> {
        let secrets = match (&settings.secret, &settings.secret_file) {
            (Some(secrets), _) => SecretSource::Inline(secrets.clone()),
            (None, Some(path)) => SecretSource::File(path.clone()),
            (None, None) => return Ok(None),
        };
        let tls_files = match (&settings.tls_cert, &settings.tls_key, &settings.tls_ca) {
            (Some(cert), Some(key), Some(ca)) => {
                Some(TlsFiles { cert: cert.clone(), key: key.clone(), ca: ca.clone() })
            }
            _ => None,
        };
        // The port may still be 0 here. That does not matter, because only the host of this address is used.
        let address = settings.advertised_gossip_address(settings.gossip);
        let source = CredentialSource { node, address, secrets, tls_files };
        let loaded = reload::load(|| source.read(), |credentials| source.build_keys(credentials)).await;
        let (current, keys) = loaded.map_err(FatalError::InvalidSettings)?;
        // A certificate outside its validity period does not prevent startup, because it may become valid or
        // be replaced. `reason` is "has expired" or "is not valid yet".
        if let Some(reason) = keys.validity_error() {
            tracing::error!(
                "the certificate of tls_cert {reason}: other nodes reject this node until it has a valid certificate"
            );
        }
        source.log_credentials_in_use(&current, "members authenticate with the cluster secret");
        Ok(Some((Self { source, current }, keys)))
    }

    /// Polls the files and passes changed credentials to the transport.
    pub async fn run(self, transport: Transport) {
        let Self { source, current } = self;
        let apply = |credentials: &Credentials| {
            let mut keys = source.build_keys(credentials)?;
            if let Some(reason) = keys.validity_error() {
                return Err(format!("the certificate of tls_cert {reason}"));
            }
            keys.old_secret = transport.keys().and_then(|previous| old_secret(&previous, &keys));
            transport.set_keys(keys);
            // This message means that the credentials were reloaded. The docs tell operators to wait for it.
            // Scripts that rotate a secret wait for the last two words.
            source.log_credentials_in_use(credentials, "the cluster credentials were read anew");
            Ok(())
        };
        if source.can_change() {
            let error_suffix = "the node keeps its previous credentials";
            tokio::join!(
                reload::poll_for_changes(current, || source.read(), apply, error_suffix),
                expiry::log_reminders("tls_cert", || transport.keys()?.expiry()),
            );
        }
    }
}

/// Returns the one of the two secrets in `current` that the node had first, if that is known.
fn old_secret(previous: &ClusterKeys, current: &ClusterKeys) -> Option<SecretId> {
    let (kept, added): (Vec<_>, Vec<_>) =
        current.secret_ids().partition(|id| previous.secret_ids().any(|known| known == *id));
    match (kept.as_slice(), added.as_slice()) {
        ([old], [_]) => Some(*old),
        ([_, _], []) => previous.old_secret,
        _ => None,
    }
}

impl CredentialSource {
    fn can_change(&self) -> bool {
        self.tls_files.is_some() || matches!(self.secrets, SecretSource::File(_))
    }

    fn read(&self) -> Result<Credentials, String> {
        let secrets = match &self.secrets {
            SecretSource::Inline(secrets) => secrets.clone(),
            SecretSource::File(path) => {
                let invalid_file = |reason: String| {
                    let path = path.display();
                    format!(
                        "secret_file {path} cannot be used: {reason}; create one with: mangrove secret new FILE"
                    )
                };
                let text = read_setting_text("secret_file", path)?;
                Secrets::parse(&text).map_err(|error| invalid_file(error.to_string()))?
            }
        };
        let certificates = match &self.tls_files {
            Some(TlsFiles { cert, key, ca }) => Some(Certificates {
                chain: read_setting_file("tls_cert", cert)?,
                key: read_setting_file("tls_key", key)?,
                ca_certificates: read_setting_file("tls_ca", ca)?,
            }),
            None => None,
        };
        Ok(Credentials { secrets, certificates })
    }

    fn build_keys(&self, Credentials { secrets, certificates }: &Credentials) -> Result<ClusterKeys, String> {
        let keys = match certificates {
            Some(certificates) => {
                ClusterKeys::from_certificates(secrets, certificates, self.node, &self.address)
            }
            None => ClusterKeys::from_secrets(secrets, self.node),
        };
        keys.map_err(|error| error.to_string())
    }

    /// Logs the credentials in use. Each secret appears only as an ID that reveals nothing about the secret.
    fn log_credentials_in_use(&self, Credentials { secrets, certificates }: &Credentials, message: &str) {
        let accepted: Vec<String> = secrets.accepted().map(|secret| secret.id().to_string()).collect();
        // True if the operator supplied the certificates. Otherwise they are derived from the cluster secret.
        let own_certificates = certificates.is_some();
        tracing::info!(used = %secrets.primary().id(), accepted = %accepted.join(","), own_certificates, "{message}");
        self.warn_on_loose_permissions();
    }

    /// Warns about secret files that all users can access. Group access is allowed, because orchestrators use
    /// it to share mounted files.
    fn warn_on_loose_permissions(&self) {
        let secret = match &self.secrets {
            SecretSource::File(path) => Some(("secret_file", path)),
            SecretSource::Inline(_) => None,
        };
        let key = self.tls_files.as_ref().map(|files| ("tls_key", &files.key));
        secret.into_iter().chain(key).for_each(|(setting, path)| warn_if_world_accessible(setting, path));
    }
}

/// Logs a warning if all users of the machine can access the file.
pub(crate) fn warn_if_world_accessible(setting: &str, path: &Path) {
    if path.metadata().is_ok_and(|metadata| metadata.permissions().mode() & OTHERS_MODE_MASK != 0) {
        let path = path.display();
        tracing::warn!("{setting} {path} is accessible to all users of this machine; run: chmod o= {path}");
    }
}

/// Reads the text file at `path`. `setting` is the name of the setting that supplied the path. The error message
/// includes both.
pub(crate) fn read_setting_text(setting: &str, path: &Path) -> Result<String, String> {
    let text = read_small_file(path).and_then(|bytes| decode_text(bytes).map_err(|error| error.to_string()));
    text.map_err(|reason| format!("{setting} {} cannot be read: {reason}", path.display()))
}

/// Like [`read_setting_text`], but returns UTF-8 bytes, which PEM parsers take.
pub(crate) fn read_setting_file(setting: &str, path: &Path) -> Result<Vec<u8>, String> {
    read_setting_text(setting, path).map(String::into_bytes)
}

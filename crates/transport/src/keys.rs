//! The credentials with which members authenticate each other: TLS certificates for connections and symmetric
//! keys for heartbeats.
//!
//! By default, both are derived from the *cluster secret* that all members share. A node can *accept* several
//! secrets at once, so that the secret can be rotated. It uses the *primary* one for its own credentials.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use blake3::Hash;
use model::NodeId;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, PKCS_ED25519, date_time_ymd,
};
use thiserror::Error;
use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::client::{Resumption, WebPkiServerVerifier};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{
    CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime,
};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{self, CertificateError, ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::access_token::AccessToken;
use crate::certificate;
use crate::secret::{Secret, SecretId, Secrets};
use crate::tls::TlsError;

/// The PKCS#8 encoding of an Ed25519 key consists of this prefix followed by the 32-byte seed.
const PKCS8_ED25519_PREFIX: [u8; 16] =
    [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];

/// A DNS name that every certificate derived from a cluster secret contains. A dialing node verifies this
/// name if it does not know the remote node's ID, as when it joins through a seed.
const ANY_MEMBER_DNS_NAME: &str = "member.mangrove.internal";

/// An error in building `ClusterKeys`.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{0}")]
pub struct KeysError(String);

impl KeysError {
    fn with_context(context: impl fmt::Display) -> impl FnOnce(rustls::Error) -> Self {
        move |error| Self(format!("{context}: {error}"))
    }
}

/// Certificates provided by the operator, as the contents of PEM files.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificates {
    /// This node's certificate, followed by any intermediate certificates.
    pub chain: Vec<u8>,
    /// The private key of this node's certificate.
    pub key: Vec<u8>,
    /// The CA certificates against which peers are verified.
    pub ca_certificates: Vec<u8>,
}

impl fmt::Debug for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Certificates(hidden)")
    }
}

/// A heartbeat encryption key and the ID of the secret from which it was derived.
#[derive(Clone)]
pub(super) struct HeartbeatKey {
    pub id: SecretId,
    pub key: [u8; 32],
}

/// An immutable set of a node's credentials, built from its current secrets and certificates.
#[derive(Clone)]
pub struct ClusterKeys {
    /// The ID of the local node.
    pub(super) node: NodeId,
    pub(super) connector: TlsConnector,
    pub(super) acceptor: TlsAcceptor,
    /// The first key is used for encryption, and all are accepted for decryption.
    pub(super) heartbeat_keys: Vec<HeartbeatKey>,
    /// The hashes of the operator access tokens. Each accepted secret yields one such token, which grants
    /// full HTTP access.
    operator_token_hashes: Vec<Hash>,
    /// The accepted secret that a rotation is replacing, if the node knows which one that is.
    pub old_secret: Option<SecretId>,
    client_verifier: Arc<dyn ClientCertVerifier>,
    server_verifier: Arc<WebPkiServerVerifier>,
    /// True for certificates derived from a secret, which contain the node ID. False for the operator's
    /// certificates, which contain the host name.
    identifies_by_node_id: bool,
    /// The expiry of this node's certificate.
    expiry: Option<certificate::CertificateExpiry>,
    /// Set if the certificate chain was expired or not yet valid when the keys were built.
    validity_error: Option<&'static str>,
}

impl fmt::Debug for ClusterKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterKeys(hidden)")
    }
}

impl ClusterKeys {
    /// Derives a node's keys from the cluster secrets alone.
    ///
    /// Each secret defines a certificate authority (CA). The node issues its own certificate with the primary
    /// secret's CA. The certificate contains the node ID as a DNS name, so standard server name verification
    /// confirms that a dialing node has reached the intended peer.
    ///
    /// The certificate never expires, because expiry would make members depend on their clocks. To revoke the
    /// certificate, remove its secret from the accepted secrets.
    ///
    /// # Errors
    /// Returns an error if the system's random number generator fails.
    pub fn from_secrets(secrets: &Secrets, node: NodeId) -> Result<Self, KeysError> {
        let certificate_error =
            |error: rcgen::Error| KeysError(format!("cannot generate a certificate: {error}"));
        let mut roots = RootCertStore::empty();
        for secret in secrets.accepted() {
            let authority = derive_authority(secret).map_err(certificate_error)?;
            roots
                .add(authority.der().clone())
                .map_err(KeysError::with_context("invalid certificate authority"))?;
        }
        let authority = derive_authority(secrets.primary()).map_err(certificate_error)?;
        let key = KeyPair::generate_for(&PKCS_ED25519).map_err(certificate_error)?;
        let alt_names = [node_dns_name(node), ANY_MEMBER_DNS_NAME.to_owned()];
        let mut params = certificate_params(format!("mangrove node {node}"), alt_names.to_vec())
            .map_err(certificate_error)?;
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params.signed_by(&key, &authority).map_err(certificate_error)?;
        let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
        let identifies_by_node_id = true;
        Self::new(node, secrets, vec![certificate.der().clone()], key, roots, identifies_by_node_id)
    }

    /// Builds a node's keys from certificates provided by the operator. Peers are verified only against the
    /// operator's CAs, and the secrets are not used for TLS.
    ///
    /// These certificates identify hosts rather than nodes, because a node's ID is unknown before its first
    /// start. `address` is the `host:port` at which peers dial this node, and the certificate must be valid
    /// for that host.
    ///
    /// A certificate outside its validity period is not an error here. [`ClusterKeys::validity_error`]
    /// reports that case.
    ///
    /// # Errors
    /// Returns an error if a file is not valid PEM, the key does not match the certificate, or peers would
    /// reject the certificate regardless of the current time.
    pub fn from_certificates(
        secrets: &Secrets,
        files: &Certificates,
        node: NodeId,
        address: &str,
    ) -> Result<Self, KeysError> {
        let parse_certificates = |pem: &[u8], setting: &str| {
            let parsed: Result<Vec<CertificateDer<'static>>, _> =
                CertificateDer::pem_slice_iter(pem).collect();
            let parsed = parsed.map_err(|error| KeysError(format!("{setting} is not valid PEM: {error}")))?;
            if parsed.is_empty() {
                Err(KeysError(format!("{setting} has no certificate")))
            } else {
                Ok(parsed)
            }
        };
        let chain = parse_certificates(&files.chain, "tls_cert")?;
        let key = PrivateKeyDer::from_pem_slice(&files.key)
            .map_err(|error| KeysError(format!("tls_key has no private key: {error}")))?;
        let mut roots = RootCertStore::empty();
        for authority in parse_certificates(&files.ca_certificates, "tls_ca")? {
            roots.add(authority).map_err(KeysError::with_context("tls_ca cannot be used"))?;
        }
        let identifies_by_node_id = false;
        let keys = Self::new(node, secrets, chain.clone(), key, roots, identifies_by_node_id)?;
        // Verify the chain as peers will, in both the client and the server role. Use a time within the
        // chain's validity period, so that an expired certificate does not fail this check.
        let time = UnixTime::since_unix_epoch(Duration::from_secs(certificate::nearest_valid_time(
            &chain,
            UnixTime::now().as_secs(),
        )));
        let verify_as_server = || keys.verify_server(&chain, keys.server_name(None, address).as_ref(), time);
        match keys.verify_client(&chain, time).and_then(|()| verify_as_server()) {
            Ok(()) => Ok(keys),
            Err(error) => Err(KeysError(format!(
                "other nodes would reject the certificate in tls_cert when they connect to {address}: {}",
                TlsError::from_rustls(&error).message
            ))),
        }
    }

    fn new(
        node: NodeId,
        secrets: &Secrets,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        roots: RootCertStore,
        identifies_by_node_id: bool,
    ) -> Result<Self, KeysError> {
        let (roots, provider) = (Arc::new(roots), Arc::new(crypto_provider()));
        // Certificates derived from a secret never expire.
        let expiry =
            chain.first().filter(|_| !identifies_by_node_id).and_then(certificate::CertificateExpiry::of);
        let validity_error = chain.iter().find_map(certificate::validity_error);
        let authority_error =
            |error: &dyn fmt::Display| KeysError(format!("the CA certificates cannot be used: {error}"));
        let client_verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
                .build()
                .map_err(|error| authority_error(&error))?;
        let server_verifier = WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&provider))
            .build()
            .map_err(|error| authority_error(&error))?;
        let version_error = || KeysError::with_context("TLS 1.3 cannot be used");
        let key_error = || KeysError::with_context("the certificate and its key cannot be used");
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])
            .map_err(version_error())?
            .with_client_cert_verifier(Arc::clone(&client_verifier))
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(key_error())?;
        // Disable session resumption, so that every connection verifies both certificates against the current
        // keys.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(version_error())?
            .with_webpki_verifier(Arc::clone(&server_verifier))
            .with_client_auth_cert(chain, key)
            .map_err(key_error())?;
        client.resumption = Resumption::disabled();
        // SNI would reveal the target node's ID to an eavesdropper.
        client.enable_sni = false;
        let heartbeat_key = |secret: &Secret| HeartbeatKey {
            id: secret.id(),
            key: secret.derive_key("mangrove 2026 heartbeats v1"),
        };
        Ok(Self {
            node,
            connector: Arc::new(client).into(),
            acceptor: Arc::new(server).into(),
            heartbeat_keys: secrets.accepted().map(heartbeat_key).collect(),
            old_secret: None,
            operator_token_hashes: secrets
                .accepted()
                .map(|secret| AccessToken::operator(secret).hash())
                .collect(),
            client_verifier,
            server_verifier,
            identifies_by_node_id,
            expiry,
            validity_error,
        })
    }

    /// Returns the IDs of the accepted secrets, starting with the one in use.
    pub fn secret_ids(&self) -> impl Iterator<Item = SecretId> {
        self.heartbeat_keys.iter().map(|key| key.id)
    }

    /// Returns the hashes of the operator access tokens, one per accepted secret.
    #[must_use]
    pub fn operator_token_hashes(&self) -> &[Hash] {
        &self.operator_token_hashes
    }

    /// Returns the expiry time of this node's certificate in Unix seconds, or `None` if it never expires.
    #[must_use]
    pub fn expires_at(&self) -> Option<u64> {
        self.expiry.map(|expiry| expiry.expires_at)
    }

    /// Like `expires_at`, with the time from which a renewal is overdue.
    #[must_use]
    pub fn expiry(&self) -> Option<certificate::CertificateExpiry> {
        self.expiry
    }

    /// Returns "has expired" or "is not valid yet" if the certificate chain was outside its validity period
    /// when these keys were built.
    #[must_use]
    pub fn validity_error(&self) -> Option<&'static str> {
        self.validity_error
    }

    /// Returns the name that a dialed node's certificate must contain.
    ///
    /// Certificates that are derived from a secret must contain the DNS name for `peer`, or
    /// `ANY_MEMBER_DNS_NAME` if `peer` is `None`. Certificates from the operator must contain the host of
    /// `address` (`host:port`).
    pub(super) fn server_name(&self, peer: Option<NodeId>, address: &str) -> Option<ServerName<'static>> {
        let name = match (self.identifies_by_node_id, peer) {
            (true, Some(peer)) => node_dns_name(peer),
            (true, None) => ANY_MEMBER_DNS_NAME.to_owned(),
            (false, _) => certificate::host_from_address(address)?.to_owned(),
        };
        ServerName::try_from(name).ok()
    }

    /// Returns whether these keys currently accept a peer's certificate chain.
    pub(super) fn accepts_chain(&self, chain: &[CertificateDer<'static>]) -> bool {
        self.verify_client(chain, UnixTime::now()).is_ok()
    }

    fn verify_client(&self, chain: &[CertificateDer<'static>], time: UnixTime) -> Result<(), rustls::Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        self.client_verifier.verify_client_cert(leaf, intermediates, time).map(drop)
    }

    /// Verifies `chain` as the certificate chain of a server with the given name.
    fn verify_server(
        &self,
        chain: &[CertificateDer<'static>],
        name: Option<&ServerName<'static>>,
        time: UnixTime,
    ) -> Result<(), rustls::Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let name = name.ok_or(CertificateError::NotValidForName)?;
        self.server_verifier.verify_server_cert(leaf, intermediates, name, &[], time).map(drop)
    }

    /// Returns whether the holder of `chain` may claim the node ID `node`. Certificates from the operator
    /// contain no node IDs, so their holders may claim any ID.
    pub(super) fn authenticates_as(&self, chain: &[CertificateDer<'static>], node: NodeId) -> bool {
        !self.identifies_by_node_id
            || self.verify_server(chain, self.server_name(Some(node), "").as_ref(), UnixTime::now()).is_ok()
    }
}

/// Returns the rustls crypto provider. We use ring because the alternative, aws-lc, needs CMake to build.
#[expect(deprecated, reason = "deprecated only because ring has no post-quantum key exchange")]
pub fn crypto_provider() -> CryptoProvider {
    ring::default_provider()
}

fn node_dns_name(node: NodeId) -> String {
    format!("{node}.mangrove.internal")
}

/// Derives a CA from a secret. Every node with that secret derives the same key and subject name.
fn derive_authority(secret: &Secret) -> Result<CertifiedIssuer<'static, KeyPair>, rcgen::Error> {
    let seed = secret.derive_key("mangrove 2026 certificate authority v1");
    let pkcs8 = [PKCS8_ED25519_PREFIX.as_slice(), &seed].concat();
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(pkcs8), &PKCS_ED25519)?;
    let mut params = certificate_params(format!("mangrove secret {}", secret.id()), Vec::new())?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    CertifiedIssuer::self_signed(params, key)
}

fn certificate_params(subject: String, alt_names: Vec<String>) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(alt_names)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, subject);
    // Certificates are valid at all times, so that a node with a wrong clock can still connect.
    (params.not_before, params.not_after) = (date_time_ymd(1970, 1, 1), date_time_ymd(9999, 12, 31));
    Ok(params)
}

#[cfg(test)]
mod frozen {
    //! Golden-file tests. The secret's encoding and the values derived from the secret are *frozen*: they
    //! must never change. See `tests/frozen`.

    use super::*;
    use test_support::golden::GoldenFile;

    const SECRET: &str = "mangrove-secret-dFrfXqiuz_q9_uwMBMie0yUm8qipO18OeN6e2R28I2Y6wya-";

    #[test]
    fn values_derived_from_secret_are_frozen() {
        // The file records the keys, names and access tokens that are derived from `SECRET`. The first
        // argument of each check is the label of an entry in that file.
        let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/proofs.txt"));
        let secrets = Secrets::parse(SECRET).unwrap();
        let secret = secrets.primary();
        golden.check_encoding("encoded secret", secret.encode().as_bytes());
        golden.check_encoding("secret ID", &secret.id().0);
        let keys = ClusterKeys::from_secrets(&secrets, NodeId(1)).unwrap();
        golden.check_encoding("heartbeat key", &keys.heartbeat_keys[0].key);
        let (authority, name) = (derive_authority(secret).unwrap(), b"mangrove secret e78e70aa");
        let key = authority.key().public_key_raw();
        golden.check_encoding("CA public key", key);
        assert!(
            authority.der().windows(name.len()).any(|window| window == name),
            "the CA's subject name has changed"
        );
        golden.check_encoding("DNS name of one member", node_dns_name(NodeId(1)).as_bytes());
        golden.check_encoding("DNS name shared by all members", ANY_MEMBER_DNS_NAME.as_bytes());
        let access_token = AccessToken::operator(secret);
        let parse = |text: &[u8]| {
            AccessToken::parse(std::str::from_utf8(text).unwrap()).ok_or("invalid access token")
        };
        golden.check_round_trip(
            "operator access token",
            &access_token,
            access_token.encode().as_bytes(),
            parse,
        );
        // Nodes store only the hash of an access token.
        golden.check_encoding("access token hash", access_token.hash().as_bytes());
        golden.finish();
    }
}

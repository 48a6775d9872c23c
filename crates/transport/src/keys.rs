//! What proves this node to its peers, and them to it: a certificate for connections, keys for heartbeats.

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

/// An Ed25519 key in PKCS#8 is these bytes and then its seed.
const PKCS8_ED25519_PREFIX: [u8; 16] =
    [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];

/// In every certificate that is made from a secret.
const ANY_MEMBER_NAME: &str = "member.mangrove.internal";

/// Why no keys can be made.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{0}")]
pub struct KeysError(String);

impl KeysError {
    fn with_context(context: impl fmt::Display) -> impl FnOnce(rustls::Error) -> Self {
        move |error| Self(format!("{context}: {error}"))
    }
}

/// The operator's own certificates, each as the text of a PEM file.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificates {
    /// This node's certificate, and those between it and the authority.
    pub chain: Vec<u8>,
    /// Its private key.
    pub key: Vec<u8>,
    /// The authorities by which others prove themselves.
    pub authorities: Vec<u8>,
}

impl fmt::Debug for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Certificates(hidden)")
    }
}

/// The key by which heartbeats are sealed, and which secret it goes back to.
#[derive(Clone)]
pub(super) struct HeartbeatKey {
    pub id: SecretId,
    pub key: [u8; 32],
}

/// All of it, as of one reading of the settings.
#[derive(Clone)]
pub struct ClusterKeys {
    /// Whose they are.
    pub(super) node: NodeId,
    pub(super) connector: TlsConnector,
    pub(super) acceptor: TlsAcceptor,
    /// The first one seals, all open.
    pub(super) heartbeat_keys: Vec<HeartbeatKey>,
    /// Hashes of the tokens by which whoever has a secret may do everything over HTTP.
    operator_token_hashes: Vec<Hash>,
    client_verifier: Arc<dyn ClientCertVerifier>,
    server_verifier: Arc<WebPkiServerVerifier>,
    /// Whether certificates name nodes by their ids; else by the hosts that they run on.
    names_node_ids: bool,
    /// When the own certificate ends.
    expires_at: Option<u64>,
    /// Why others refuse it at this moment.
    validity_error: Option<&'static str>,
}

impl fmt::Debug for ClusterKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keys(hidden)")
    }
}

impl ClusterKeys {
    /// Keys for a node that has nothing but secrets: each secret is an authority, and the node makes itself a certificate
    /// by the one that is used. It names the node by its id, so that the usual check of a server's name finds out whether the
    /// node that answers is the one that was meant. It never expires: a member would then depend on its clock. What ends it
    /// is that the secret is accepted no more.
    ///
    /// # Errors
    /// The system gives no randomness.
    pub fn from_secrets(secrets: &Secrets, node: NodeId) -> Result<Self, KeysError> {
        let certificate_error =
            |error: rcgen::Error| KeysError(format!("no certificate could be made: {error}"));
        let mut roots = RootCertStore::empty();
        for secret in secrets.accepted() {
            let authority = derive_authority(secret).map_err(certificate_error)?;
            roots.add(authority.der().clone()).map_err(KeysError::with_context("no authority"))?;
        }
        let authority = derive_authority(secrets.primary()).map_err(certificate_error)?;
        let key = KeyPair::generate_for(&PKCS_ED25519).map_err(certificate_error)?;
        let alt_names = [node_dns_name(node), ANY_MEMBER_NAME.to_owned()];
        let mut params = certificate_params(format!("mangrove node {node}"), alt_names.to_vec())
            .map_err(certificate_error)?;
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params.signed_by(&key, &authority).map_err(certificate_error)?;
        let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
        Self::new(node, secrets, vec![certificate.der().clone()], key, roots, true)
    }

    /// Keys for a node with certificates of its operator's: others prove themselves by those authorities alone, and the
    /// secrets are for heartbeats. Certificates name hosts here, since nobody knows a node's id before its first start: a node
    /// that is called must name in its own the host it is called by, that in `address`, the `host:port` under which others
    /// reach this one. Whether its time has come is told by [`ClusterKeys::validity_error`].
    ///
    /// # Errors
    /// What is wrong with which of them: no PEM, a key that does not fit, or a certificate that others would refuse at any time.
    pub fn from_certificates(
        secrets: &Secrets,
        files: &Certificates,
        node: NodeId,
        address: &str,
    ) -> Result<Self, KeysError> {
        let parse_certificates = |pem: &[u8], setting: &str| {
            let parsed: Result<Vec<CertificateDer<'static>>, _> =
                CertificateDer::pem_slice_iter(pem).collect();
            let parsed = parsed.map_err(|error| KeysError(format!("{setting} is no PEM: {error}")))?;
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
        for authority in parse_certificates(&files.authorities, "tls_ca")? {
            roots.add(authority).map_err(KeysError::with_context("tls_ca cannot be used"))?;
        }
        let keys = Self::new(node, secrets, chain.clone(), key, roots, false)?;
        // As others will, both when this node calls them and when they call it.
        let time = UnixTime::since_unix_epoch(Duration::from_secs(certificate::nearest_valid_time(
            &chain,
            UnixTime::now().as_secs(),
        )));
        let verify_as_server = || keys.verify_server(&chain, keys.server_name(None, address).as_ref(), time);
        match keys.verify_client(&chain, time).and_then(|()| verify_as_server()) {
            Ok(()) => Ok(keys),
            Err(error) => Err(KeysError(format!(
                "other nodes, which reach this one at {address}, would refuse the certificate of tls_cert: {}",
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
        names_node_ids: bool,
    ) -> Result<Self, KeysError> {
        let (roots, provider) = (Arc::new(roots), Arc::new(crypto_provider()));
        // Those that are made from a secret do not end.
        let expires_at = chain.first().filter(|_| !names_node_ids).and_then(certificate::expires_at);
        let validity_error = chain.iter().find_map(certificate::validity_error);
        let authority_error =
            |error: &dyn fmt::Display| KeysError(format!("the authorities cannot be used: {error}"));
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
        // Each connection proves both sides again, by what is accepted then.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(version_error())?
            .with_webpki_verifier(Arc::clone(&server_verifier))
            .with_client_auth_cert(chain, key)
            .map_err(key_error())?;
        client.resumption = Resumption::disabled();
        // It would tell whoever listens which node is meant.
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
            operator_token_hashes: secrets
                .accepted()
                .map(|secret| AccessToken::operator(secret).hash())
                .collect(),
            client_verifier,
            server_verifier,
            names_node_ids,
            expires_at,
            validity_error,
        })
    }

    /// Hashes of the operators' access tokens, of each secret that is accepted.
    #[must_use]
    pub fn operator_token_hashes(&self) -> &[Hash] {
        &self.operator_token_hashes
    }

    /// When this node's certificate ends, in seconds since 1970; none where it does not.
    #[must_use]
    pub fn expires_at(&self) -> Option<u64> {
        self.expires_at
    }

    /// Why others refuse this node's certificate, if that is for its time alone: as of when these were made.
    #[must_use]
    pub fn validity_error(&self) -> Option<&'static str> {
        self.validity_error
    }

    /// What the certificate of a node that is called must name: the node, any member where it is not known who answers, or
    /// the host in `address` (`host:port`).
    pub(super) fn server_name(&self, peer: Option<NodeId>, address: &str) -> Option<ServerName<'static>> {
        let name = match (self.names_node_ids, peer) {
            (true, Some(peer)) => node_dns_name(peer),
            (true, None) => ANY_MEMBER_NAME.to_owned(),
            (false, _) => certificate::host_from_address(address)?.to_owned(),
        };
        ServerName::try_from(name).ok()
    }

    /// Whether these certificates are accepted now.
    pub(super) fn accepts(&self, chain: &[CertificateDer<'static>]) -> bool {
        self.verify_client(chain, UnixTime::now()).is_ok()
    }

    fn verify_client(&self, chain: &[CertificateDer<'static>], time: UnixTime) -> Result<(), rustls::Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        self.client_verifier.verify_client_cert(leaf, intermediates, time).map(drop)
    }

    /// The same for a node that was called by this name.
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

    /// Whether who showed these certificates may call itself this node. The operator's own certificates name no nodes:
    /// there every member is believed.
    pub(super) fn authenticates_as(&self, chain: &[CertificateDer<'static>], node: NodeId) -> bool {
        !self.names_node_ids
            || self.verify_server(chain, self.server_name(Some(node), "").as_ref(), UnixTime::now()).is_ok()
    }
}

/// How all is encrypted here. The other provider, aws-lc, needs cmake to build.
#[expect(deprecated, reason = "it is because ring has no key exchange that withstands quantum computers")]
pub fn crypto_provider() -> CryptoProvider {
    ring::default_provider()
}

fn node_dns_name(node: NodeId) -> String {
    format!("{node}.mangrove.internal")
}

/// The same key and name at every node that has the secret.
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
    // A machine whose clock is wrong is a member like any other.
    (params.not_before, params.not_after) = (date_time_ymd(1970, 1, 1), date_time_ymd(9999, 12, 31));
    Ok(params)
}

#[cfg(test)]
mod frozen {
    //! The cluster secret and all that follows from it, held to what was promised: see `tests/frozen`.

    use super::*;
    use crate::golden::GoldenFile;

    const SECRET: &str = "mangrove-secret-dFrfXqiuz_q9_uwMBMie0yUm8qipO18OeN6e2R28I2Y6wya-";

    #[test]
    fn values_derived_from_secret_are_frozen() {
        let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/proofs.txt"));
        let secrets = Secrets::parse(SECRET).unwrap();
        let secret = secrets.primary();
        golden.check_encoding("a secret", secret.encode().as_bytes());
        golden.check_encoding("its id", &secret.id().0);
        let keys = ClusterKeys::from_secrets(&secrets, NodeId(1)).unwrap();
        golden.check_encoding("the key of heartbeats", &keys.heartbeat_keys[0].key);
        let (authority, name) = (derive_authority(secret).unwrap(), b"mangrove secret e78e70aa");
        let key = authority.key().public_key_raw();
        golden.check_encoding("the key of the authority that signs certificates of members", key);
        assert!(
            authority.der().windows(name.len()).any(|window| window == name),
            "the authority has another name"
        );
        golden.check_encoding("the name in the certificate of a member", node_dns_name(NodeId(1)).as_bytes());
        golden.check_encoding("the name in the certificate of any member", ANY_MEMBER_NAME.as_bytes());
        let access_token = AccessToken::operator(secret);
        let parse = |text: &[u8]| AccessToken::parse(std::str::from_utf8(text).unwrap()).ok_or("no token");
        golden.check_round_trip(
            "the operator's access token",
            &access_token,
            access_token.encode().as_bytes(),
            parse,
        );
        golden.check_encoding("what is kept of an access token", access_token.hash().as_bytes());
        golden.finish();
    }
}

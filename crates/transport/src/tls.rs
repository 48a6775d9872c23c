//! The byte streams that carry frames. They use mutual TLS 1.3 if this node has `ClusterKeys` (its
//! credentials), and plain TCP otherwise. This module also turns TLS errors into messages for operators, in
//! which "it" refers to the peer.

use std::io;

use tokio::io::{ReadHalf, WriteHalf, split};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio_rustls::TlsStream;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{AlertDescription, CertificateError, Error, InvalidMessage};
use tokio_util::either::Either;

use crate::counters::BadInputKind;
use crate::keys::ClusterKeys;

/// The first byte of a TLS handshake. A plaintext frame never starts with this byte, because the length
/// prefix would then far exceed the frame limit.
pub(super) const TLS_FIRST_BYTE: u8 = 0x16;

pub(super) type Reader = Either<OwnedReadHalf, ReadHalf<TlsStream<TcpStream>>>;
pub(super) type Writer = Either<OwnedWriteHalf, WriteHalf<TlsStream<TcpStream>>>;

/// The credentials that the peer of a connection has presented.
#[derive(Debug)]
pub(super) enum PeerAuth {
    /// TLS is disabled on this node, so it requires no authentication.
    NotRequired,
    /// This node requires authentication, but the peer connected without TLS.
    Missing,
    /// The peer's certificate chain, which was valid at the time of the handshake.
    Certificates(Vec<CertificateDer<'static>>),
}

/// The two halves of a connection, and the peer's credentials.
#[derive(Debug)]
pub(super) struct PeerStream {
    pub reader: Reader,
    pub writer: Writer,
    pub auth: PeerAuth,
}

impl PeerStream {
    fn from_tcp(stream: TcpStream, auth: PeerAuth) -> PeerStream {
        let (reader, writer) = stream.into_split();
        PeerStream { reader: Either::Left(reader), writer: Either::Left(writer), auth }
    }

    fn from_tls(stream: TlsStream<TcpStream>) -> PeerStream {
        // The chain is never empty, because the handshake requires a certificate from both sides.
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let (reader, writer) = split(stream);
        PeerStream {
            reader: Either::Right(reader),
            writer: Either::Right(writer),
            auth: PeerAuth::Certificates(chain),
        }
    }
}

/// A connection that is being moved to another Tokio runtime. A plain TCP socket is deregistered, and then
/// registered with the new runtime. A TLS stream cannot be taken apart in this way, so its socket stays
/// registered with the original runtime.
#[derive(Debug)]
pub(super) enum DetachedStream {
    Tcp(std::net::TcpStream),
    Tls(ReadHalf<TlsStream<TcpStream>>, WriteHalf<TlsStream<TcpStream>>),
}

impl DetachedStream {
    /// Returns `None` if the halves belong to different connections or the socket cannot be deregistered.
    pub(super) fn new(reader: Reader, writer: Writer) -> Option<Self> {
        match (reader, writer) {
            (Either::Left(reader), Either::Left(writer)) => {
                reader.reunite(writer).ok()?.into_std().ok().map(Self::Tcp)
            }
            (Either::Right(reader), Either::Right(writer)) => Some(Self::Tls(reader, writer)),
            _ => None,
        }
    }

    /// Attaches the connection to the current runtime and returns its two halves.
    pub(super) fn attach(self) -> io::Result<(Reader, Writer)> {
        match self {
            Self::Tcp(stream) => {
                let (reader, writer) = TcpStream::from_std(stream)?.into_split();
                Ok((Either::Left(reader), Either::Left(writer)))
            }
            Self::Tls(reader, writer) => Ok((Either::Right(reader), Either::Right(writer))),
        }
    }
}

/// Performs the server side of the TLS handshake if `keys` is set. If the peer sends plaintext instead,
/// returns a plain stream with `PeerAuth::Missing`. This node can then send a refusal that the peer is able
/// to read.
pub(super) async fn accept(keys: Option<&ClusterKeys>, stream: TcpStream) -> io::Result<PeerStream> {
    let Some(keys) = keys else { return Ok(PeerStream::from_tcp(stream, PeerAuth::NotRequired)) };
    let mut first_byte = [0];
    stream.peek(&mut first_byte).await?;
    if first_byte != [TLS_FIRST_BYTE] {
        return Ok(PeerStream::from_tcp(stream, PeerAuth::Missing));
    }
    keys.acceptor.accept(stream).await.map(|stream| PeerStream::from_tls(stream.into()))
}

/// Performs the client side of the TLS handshake if `keys` is set. The peer's certificate must be valid for
/// `server_name`. The handshake fails if `server_name` is `None`.
pub(super) async fn connect(
    keys: Option<&ClusterKeys>,
    server_name: Option<ServerName<'static>>,
    stream: TcpStream,
) -> io::Result<PeerStream> {
    let Some(keys) = keys else { return Ok(PeerStream::from_tcp(stream, PeerAuth::NotRequired)) };
    let server_name =
        server_name.ok_or_else(|| io::Error::other("its address is not a valid TLS server name"))?;
    let handshake = keys.connector.connect(server_name, stream).await;
    let explain_early_close = |error: io::Error| match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => io::Error::new(
            error.kind(),
            "it closed the connection during the TLS handshake; see its log for the reason",
        ),
        _ => error,
    };
    handshake.map(|stream| PeerStream::from_tls(stream.into())).map_err(explain_early_close)
}

/// A TLS failure. `kind` selects the counter to increment, and `message` is for operators.
#[derive(Debug)]
pub(super) struct TlsError {
    pub kind: BadInputKind,
    pub message: String,
    /// Whether the peer's certificate is trusted, but lacks the expected name.
    pub is_wrong_name: bool,
}

impl TlsError {
    /// Extracts the TLS error from an I/O error. Returns `None` for a plain network error.
    pub(super) fn from_io_error(error: &io::Error) -> Option<TlsError> {
        error.get_ref()?.downcast_ref::<Error>().map(Self::from_rustls)
    }

    pub(super) fn from_rustls(error: &Error) -> TlsError {
        let (kind, message) = match error {
            Error::InvalidCertificate(error) => {
                (BadInputKind::CertificateRejected, describe_certificate_error(error))
            }
            Error::NoCertificatesPresented => {
                (BadInputKind::CertificateRejected, "it presented no certificate".to_owned())
            }
            Error::AlertReceived(alert) => match describe_certificate_alert(*alert) {
                Some(reason) => (
                    BadInputKind::CertificateRejected,
                    format!("it rejected this node's certificate: {reason}"),
                ),
                None => (BadInputKind::TlsProtocol, format!("it ended the TLS handshake: {alert:?}")),
            },
            Error::InvalidMessage(InvalidMessage::InvalidContentType) => (
                BadInputKind::Unencrypted,
                "it answers without TLS, so it has no cluster secret; start it with the same \
                 --secret-file as this node"
                    .to_owned(),
            ),
            other => (BadInputKind::TlsProtocol, format!("TLS 1.3 protocol error: {other}")),
        };
        let is_wrong_name = matches!(
            error,
            Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
            )
        );
        TlsError { kind, message, is_wrong_name }
    }
}

/// Completes the sentence "the certificate was ...". docs/operate/credentials.md quotes this text, so do not reword it.
/// Nodes derive their certificates from the cluster secret, unless the operator supplies certificates.
const UNTRUSTED_ISSUER_HINT: &str = "made from another secret, or by an authority that is not trusted; \
                                     compare --secret-file (or --tls-ca) on both nodes";

fn describe_certificate_error(error: &CertificateError) -> String {
    match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "its certificate has expired".to_owned()
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "its certificate is not valid yet according to this machine's clock".to_owned()
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            format!("its certificate was {UNTRUSTED_ISSUER_HINT}")
        }
        other => format!("its certificate is invalid: {other}"),
    }
}

/// Describes why the peer rejected this node's certificate. Returns `None` if the alert is not about a
/// certificate.
fn describe_certificate_alert(alert: AlertDescription) -> Option<String> {
    match alert {
        // TLS uses the same alert for expired and not yet valid certificates.
        AlertDescription::CertificateExpired => {
            Some("the certificate has expired or is not valid yet according to the peer's clock".to_owned())
        }
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            Some(format!("the certificate was {UNTRUSTED_ISSUER_HINT}"))
        }
        AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateRevoked
        | AlertDescription::CertificateUnknown
        | AlertDescription::CertificateRequired
        | AlertDescription::AccessDenied => Some(format!("{alert:?}; see the peer's log for details")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_alert_message_says_certificate_may_not_be_valid_yet() {
        let message =
            TlsError::from_rustls(&Error::AlertReceived(AlertDescription::CertificateExpired)).message;
        assert!(message.contains("or is not valid yet"), "{message}");
    }
}

//! The streams under frames: TCP as it is, or TLS 1.3 where this node has keys; then both sides prove who they are before the
//! first frame.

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

/// The first byte of whoever speaks TLS. No frame begins so: its first byte is that of a length far below it.
pub(super) const TLS_FIRST_BYTE: u8 = 0x16;

pub(super) type Reader = Either<OwnedReadHalf, ReadHalf<TlsStream<TcpStream>>>;
pub(super) type Writer = Either<OwnedWriteHalf, WriteHalf<TlsStream<TcpStream>>>;

/// By what the other side has proven itself.
#[derive(Debug)]
pub(super) enum PeerAuth {
    /// This node has no keys and asks for none.
    NotRequired,
    /// By nothing, although this node asks for it: the caller speaks in the clear.
    Missing,
    /// By certificates that were accepted when the connection was made.
    Certificates(Vec<CertificateDer<'static>>),
}

/// Both directions of a connection, and who is at its other end.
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
        // Both sides have shown some, else there would be no stream.
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let (reader, writer) = split(stream);
        PeerStream {
            reader: Either::Right(reader),
            writer: Either::Right(writer),
            auth: PeerAuth::Certificates(chain),
        }
    }
}

/// A connection on its way to another runtime. One in the clear is waited for there; TLS can only be moved whole, so the runtime from
/// which it comes still waits for its bytes.
#[derive(Debug)]
pub(super) enum DetachedStream {
    Tcp(std::net::TcpStream),
    Tls(ReadHalf<TlsStream<TcpStream>>, WriteHalf<TlsStream<TcpStream>>),
}

impl DetachedStream {
    /// None where the halves are not of one connection, or it has failed.
    pub(super) fn new(reader: Reader, writer: Writer) -> Option<Self> {
        match (reader, writer) {
            (Either::Left(reader), Either::Left(writer)) => {
                reader.reunite(writer).ok()?.into_std().ok().map(Self::Tcp)
            }
            (Either::Right(reader), Either::Right(writer)) => Some(Self::Tls(reader, writer)),
            _ => None,
        }
    }

    /// Both directions, on the runtime where this is called.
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

/// Takes a connection. One in the clear is handed on, to be refused in words that its caller understands.
pub(super) async fn accept(keys: Option<&ClusterKeys>, stream: TcpStream) -> io::Result<PeerStream> {
    let Some(keys) = keys else { return Ok(PeerStream::from_tcp(stream, PeerAuth::NotRequired)) };
    let mut first_byte = [0];
    stream.peek(&mut first_byte).await?;
    if first_byte != [TLS_FIRST_BYTE] {
        return Ok(PeerStream::from_tcp(stream, PeerAuth::Missing));
    }
    keys.acceptor.accept(stream).await.map(|stream| PeerStream::from_tls(stream.into()))
}

/// Goes on with a connection that was made, to whom the name says. `None` as its name: what the certificate must name cannot
/// be told.
pub(super) async fn connect(
    keys: Option<&ClusterKeys>,
    server_name: Option<ServerName<'static>>,
    stream: TcpStream,
) -> io::Result<PeerStream> {
    let Some(keys) = keys else { return Ok(PeerStream::from_tcp(stream, PeerAuth::NotRequired)) };
    let server_name = server_name
        .ok_or_else(|| io::Error::other("its address is no name that a certificate could have"))?;
    let handshake = keys.connector.connect(server_name, stream).await;
    let explain_early_close = |error: io::Error| match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => io::Error::new(
            error.kind(),
            "it ended the connection instead of a TLS handshake; its log says why",
        ),
        _ => error,
    };
    handshake.map(|stream| PeerStream::from_tls(stream.into())).map_err(explain_early_close)
}

// Why a connection with TLS was not made, in words that say what to do, and under what it is counted.

/// What was wrong with the other side, as this node sees it.
#[derive(Debug)]
pub(super) struct TlsError {
    pub kind: BadInputKind,
    pub message: String,
}

impl TlsError {
    /// What a failed read, write or handshake says about the other side's proof; nothing where the network failed.
    pub(super) fn from_io_error(error: &io::Error) -> Option<TlsError> {
        error.get_ref()?.downcast_ref::<Error>().map(Self::from_rustls)
    }

    pub(super) fn from_rustls(error: &Error) -> TlsError {
        let (kind, message) = match error {
            Error::InvalidCertificate(error) => (BadInputKind::CertificateRejected, describe_certificate_error(error)),
            Error::NoCertificatesPresented => (BadInputKind::CertificateRejected, "it has shown no certificate".to_owned()),
            Error::AlertReceived(alert) => match describe_certificate_alert(*alert) {
                Some(reason) => (BadInputKind::CertificateRejected, format!("it refuses this node's certificate: {reason}")),
                None => (BadInputKind::TlsProtocol, format!("it ended the TLS handshake: {alert:?}")),
            },
            Error::InvalidMessage(InvalidMessage::InvalidContentType) => (
                BadInputKind::Unencrypted,
                "it answers without TLS: it has no cluster secret, and this node has one; give it the same with \
                 --secret-file"
                    .to_owned(),
            ),
            other => (BadInputKind::TlsProtocol, format!("it does not speak TLS 1.3 as it must: {other}")),
        };
        TlsError { kind, message }
    }
}

const UNTRUSTED_ISSUER_HINT: &str = "made from another secret, or by an authority that is not trusted; compare --secret-file (or --tls-ca) on both nodes";

fn describe_certificate_error(error: &CertificateError) -> String {
    match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "its certificate has expired".to_owned()
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "its certificate is not valid yet, by this machine's clock".to_owned()
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            format!("its certificate was {UNTRUSTED_ISSUER_HINT}")
        }
        other => format!("its certificate is refused: {other}"),
    }
}

/// Why the other side refuses this node's certificate, if that is what the alert says.
fn describe_certificate_alert(alert: AlertDescription) -> Option<String> {
    match alert {
        // TLS has one alert for both.
        AlertDescription::CertificateExpired => {
            Some("it has expired or is not valid yet, by that machine's clock".to_owned())
        }
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            Some(format!("it was {UNTRUSTED_ISSUER_HINT}"))
        }
        AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateRevoked
        | AlertDescription::CertificateUnknown
        | AlertDescription::CertificateRequired
        | AlertDescription::AccessDenied => Some(format!("{alert:?}; its own log says more")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn expiry_alert_also_mentions_not_yet_valid() {
        let message =
            TlsError::from_rustls(&Error::AlertReceived(AlertDescription::CertificateExpired)).message;
        assert!(message.contains("or is not valid yet"), "{message}");
    }
}

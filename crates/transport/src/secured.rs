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

use crate::counters::Bad;
use crate::keys::Keys;

/// The first byte of whoever speaks TLS. No frame begins so: its first byte is that of a length far below it.
pub(super) const TLS_FIRST_BYTE: u8 = 0x16;

pub(super) type Reader = Either<OwnedReadHalf, ReadHalf<TlsStream<TcpStream>>>;
pub(super) type Writer = Either<OwnedWriteHalf, WriteHalf<TlsStream<TcpStream>>>;

/// By what the other side has proven itself.
#[derive(Debug)]
pub(super) enum Proof {
    /// This node has no keys and asks for none.
    NotAsked,
    /// By nothing, although this node asks for it: the caller speaks in the clear.
    Missing,
    /// By certificates that were accepted when the connection was made.
    Shown(Vec<CertificateDer<'static>>),
}

/// Both directions of a connection, and who is at its other end.
#[derive(Debug)]
pub(super) struct Secured {
    pub reader: Reader,
    pub writer: Writer,
    pub proof: Proof,
}

impl Secured {
    fn plain(stream: TcpStream, proof: Proof) -> Secured {
        let (reader, writer) = stream.into_split();
        Secured { reader: Either::Left(reader), writer: Either::Left(writer), proof }
    }

    fn sealed(stream: TlsStream<TcpStream>) -> Secured {
        // Both sides have shown some, else there would be no stream.
        let shown = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let (reader, writer) = split(stream);
        Secured { reader: Either::Right(reader), writer: Either::Right(writer), proof: Proof::Shown(shown) }
    }
}

/// A connection on its way to another runtime. One in the clear is waited for there; TLS can only be moved whole, so the runtime from
/// which it comes still waits for its bytes.
#[derive(Debug)]
pub(super) enum Moving {
    Plain(std::net::TcpStream),
    Sealed(ReadHalf<TlsStream<TcpStream>>, WriteHalf<TlsStream<TcpStream>>),
}

impl Moving {
    /// None where the halves are not of one connection, or it has failed.
    pub(super) fn new(reader: Reader, writer: Writer) -> Option<Self> {
        match (reader, writer) {
            (Either::Left(reader), Either::Left(writer)) => {
                reader.reunite(writer).ok()?.into_std().ok().map(Self::Plain)
            }
            (Either::Right(reader), Either::Right(writer)) => Some(Self::Sealed(reader, writer)),
            _ => None,
        }
    }

    /// Both directions, on the runtime where this is called.
    pub(super) fn here(self) -> io::Result<(Reader, Writer)> {
        match self {
            Self::Plain(stream) => {
                let (reader, writer) = TcpStream::from_std(stream)?.into_split();
                Ok((Either::Left(reader), Either::Left(writer)))
            }
            Self::Sealed(reader, writer) => Ok((Either::Right(reader), Either::Right(writer))),
        }
    }
}

/// Takes a connection. One in the clear is handed on, to be refused in words that its caller understands.
pub(super) async fn accept(keys: Option<&Keys>, stream: TcpStream) -> io::Result<Secured> {
    let Some(keys) = keys else { return Ok(Secured::plain(stream, Proof::NotAsked)) };
    let mut first = [0];
    stream.peek(&mut first).await?;
    if first != [TLS_FIRST_BYTE] {
        return Ok(Secured::plain(stream, Proof::Missing));
    }
    keys.acceptor.accept(stream).await.map(|stream| Secured::sealed(stream.into()))
}

/// Goes on with a connection that was made, to whom the name says. `None` as its name: what the certificate must name cannot
/// be told.
pub(super) async fn call(
    keys: Option<&Keys>,
    name: Option<ServerName<'static>>,
    stream: TcpStream,
) -> io::Result<Secured> {
    let Some(keys) = keys else { return Ok(Secured::plain(stream, Proof::NotAsked)) };
    let name =
        name.ok_or_else(|| io::Error::other("its address is no name that a certificate could have"))?;
    let shaken = keys.connector.connect(name, stream).await;
    let ended = |error: io::Error| match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => io::Error::new(
            error.kind(),
            "it ended the connection instead of a TLS handshake; its log says why",
        ),
        _ => error,
    };
    shaken.map(|stream| Secured::sealed(stream.into())).map_err(ended)
}

// Why a connection with TLS was not made, in words that say what to do, and under what it is counted.

/// What was wrong with the other side, as this node sees it.
#[derive(Debug)]
pub(super) struct TlsError {
    pub bad: Bad,
    pub what: String,
}

impl TlsError {
    /// What a failed read, write or handshake says about the other side's proof; nothing where the network failed.
    pub(super) fn within(error: &io::Error) -> Option<TlsError> {
        error.get_ref()?.downcast_ref::<Error>().map(Self::of)
    }

    pub(super) fn of(error: &Error) -> TlsError {
        let (bad, what) = match error {
            Error::InvalidCertificate(error) => (Bad::Certificate, certificate(error)),
            Error::NoCertificatesPresented => (Bad::Certificate, "it has shown no certificate".to_owned()),
            Error::AlertReceived(alert) => match refused(*alert) {
                Some(why) => (Bad::Certificate, format!("it refuses this node's certificate: {why}")),
                None => (Bad::Tls, format!("it ended the TLS handshake: {alert:?}")),
            },
            Error::InvalidMessage(InvalidMessage::InvalidContentType) => (
                Bad::Plain,
                "it answers without TLS: it has no cluster secret, and this node has one; give it the same with \
                 --secret-file"
                    .to_owned(),
            ),
            other => (Bad::Tls, format!("it does not speak TLS 1.3 as it must: {other}")),
        };
        TlsError { bad, what }
    }
}

const FOREIGN: &str = "made from another secret, or by an authority that is not trusted; compare --secret-file (or --tls-ca) on both nodes";

fn certificate(error: &CertificateError) -> String {
    match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "its certificate has expired".to_owned()
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "its certificate is not valid yet, by this machine's clock".to_owned()
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            format!("its certificate was {FOREIGN}")
        }
        other => format!("its certificate is refused: {other}"),
    }
}

/// Why the other side refuses this node's certificate, if that is what the alert says.
fn refused(alert: AlertDescription) -> Option<String> {
    match alert {
        // TLS has one alert for both.
        AlertDescription::CertificateExpired => {
            Some("it has expired or is not valid yet, by that machine's clock".to_owned())
        }
        AlertDescription::UnknownCA | AlertDescription::DecryptError => Some(format!("it was {FOREIGN}")),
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
    fn a_certificate_that_only_holds_later_is_not_called_expired() {
        let told = TlsError::of(&Error::AlertReceived(AlertDescription::CertificateExpired)).what;
        assert!(told.contains("or is not valid yet"), "{told}");
    }
}

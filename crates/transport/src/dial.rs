//! Making a connection: the name, each of its addresses, who answers, the first exchange.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use model::NodeId;
use thiserror::Error;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

use super::hello::{Answer, Hello, Purpose, Welcome};
use super::keys::Keys;
use super::limits::Limits;
use super::secured;
use super::shared::Shared;
use super::stream::{Patient, codec, write_frames};
use crate::hello::{Identity, Refusal};
use crate::secured::{Proof, Reader, Secured, Writer};
use crate::tls_errors::TlsError;

/// No name is taken to have more addresses than this.
const ADDRESSES_MAX: usize = 16;

/// Why no connection was made.
#[derive(Debug, Error)]
pub(super) enum DialError {
    #[error("{address} cannot be resolved: {source}")]
    Resolve { address: String, source: io::Error },
    #[error("{remote}: {source}")]
    Io { remote: SocketAddr, source: io::Error },
    #[error("{remote} {refusal}")]
    Refused { remote: SocketAddr, refusal: Refusal },
    #[error("{remote} is not who it should be: {}", tls_error.what)]
    Unproven { remote: SocketAddr, tls_error: TlsError },
    #[error("{remote} answered what it must not: {what}")]
    BadAnswer { remote: SocketAddr, what: String },
    #[error("a drill holds this node apart")]
    Isolated,
}

pub(super) type FrameReader = FramedRead<Patient<Reader>, LengthDelimitedCodec>;

/// A connection on which frames may be sent.
#[derive(Debug)]
pub(super) struct Dialed {
    pub reader: FrameReader,
    pub writer: Writer,
    pub proof: Proof,
    pub welcome: Welcome,
    pub wire: u16,
}

/// To whom a connection goes, and what is asked there.
pub(super) struct Question<'a> {
    pub limits: &'a Limits,
    pub keys: Option<&'a Keys>,
    /// What the other side's certificate must name.
    pub name: Option<ServerName<'static>>,
    pub first: Bytes,
    pub answer_bytes_max: usize,
    /// For all that follows the connecting.
    pub time_max: Duration,
}

/// All addresses that `host:port` stands for at this moment.
pub(super) async fn resolve(address: &str, time_max: Duration) -> Result<Vec<SocketAddr>, DialError> {
    let failed = |source| DialError::Resolve { address: address.to_owned(), source };
    let looked_up = timeout(time_max, tokio::net::lookup_host(address)).await;
    let found = looked_up.map_err(|_| failed(io::ErrorKind::TimedOut.into()))?.map_err(failed)?;
    let found: Vec<SocketAddr> = found.take(ADDRESSES_MAX).collect();
    if found.is_empty() {
        return Err(failed(io::ErrorKind::NotFound.into()));
    }
    Ok(found)
}

/// Connects to a peer, trying every address of its name.
pub(super) async fn dial(
    shared: &Shared,
    me: &Identity,
    peer: NodeId,
    address: &str,
    purpose: Purpose,
) -> Result<Dialed, DialError> {
    let mut first_error = None;
    let (limits, keys) = (&shared.limits, shared.keys());
    let name = keys.as_ref().and_then(|keys| keys.name(Some(peer), address));
    for remote in resolve(address, limits.resolve_time_max).await? {
        match dial_one(limits, (keys.as_deref(), name.clone()), me, (peer, remote), purpose).await {
            Ok(dialed) => return Ok(dialed),
            Err(error) => keep_better(&mut first_error, error),
        }
    }
    Err(first_error.unwrap_or(DialError::Resolve {
        address: address.to_owned(),
        source: io::ErrorKind::NotFound.into(),
    }))
}

/// Of several failures a refusal says most, by either side, then the first.
pub(super) fn keep_better(kept: &mut Option<DialError>, error: DialError) {
    let refused = |error: &DialError| matches!(error, DialError::Refused { .. } | DialError::Unproven { .. });
    let says_more = match kept {
        None => true,
        Some(kept) => !refused(kept) && refused(&error),
    };
    if says_more {
        *kept = Some(error);
    }
}

async fn dial_one(
    limits: &Limits,
    (keys, name): (Option<&Keys>, Option<ServerName<'static>>),
    me: &Identity,
    (peer, remote): (NodeId, SocketAddr),
    purpose: Purpose,
) -> Result<Dialed, DialError> {
    let hello = Hello {
        cluster: me.cluster,
        from: me.node,
        to: Some(peer),
        incarnation: me.incarnation,
        name: me.name.clone(),
        contact: me.contact.clone(),
    };
    let bad = |what: String| DialError::BadAnswer { remote, what };
    let first = hello.encode(purpose, (limits.wire_min, limits.wire_max)).map_err(|e| bad(e.to_string()))?;
    let (answer_bytes_max, time_max) = (limits.hello_bytes_max, limits.hello_time_max);
    let question = Question { limits, keys, name, first, answer_bytes_max, time_max };
    let (reader, writer, proof, answer) = exchange(question, remote).await?;
    match answer {
        Answer::Welcome { welcome, .. } if welcome.from != peer => {
            Err(bad(format!("it is node {}", welcome.from)))
        }
        Answer::Welcome { wire, .. } if wire < limits.wire_min || wire > limits.wire_max => {
            Err(bad(format!("wire version {wire}")))
        }
        Answer::Welcome { wire, welcome } => Ok(Dialed { reader, writer, proof, welcome, wire }),
        Answer::Refused(refusal) => Err(DialError::Refused { remote, refusal }),
        Answer::Joined(_) => Err(bad("the answer to another question".to_owned())),
    }
}

/// Connects to one address, has it prove itself, sends the first frame and reads its answer.
pub(super) async fn exchange(
    question: Question<'_>,
    remote: SocketAddr,
) -> Result<(FrameReader, Writer, Proof, Answer), DialError> {
    let Question { limits, keys, name, first, answer_bytes_max, time_max } = question;
    let failed = |source: io::Error| match TlsError::within(&source) {
        Some(tls_error) => DialError::Unproven { remote, tls_error },
        None => DialError::Io { remote, source },
    };
    let late = |_| failed(io::ErrorKind::TimedOut.into());
    let connected = timeout(limits.connect_time_max, TcpStream::connect(remote)).await;
    let stream = connected.map_err(late)?.map_err(failed)?;
    stream.set_nodelay(true).map_err(failed)?;
    let asked = async {
        let Secured { reader, mut writer, proof } = secured::call(keys, name, stream).await?;
        let reader = Patient::new(reader, limits.silence_max);
        let mut reader = FramedRead::new(reader, codec(answer_bytes_max));
        write_frames(&mut writer, &[first], &mut BytesMut::new(), time_max).await?;
        let answer = reader.next().await.unwrap_or(Err(io::ErrorKind::UnexpectedEof.into()))?;
        Ok::<_, io::Error>((reader, writer, proof, answer))
    };
    let (reader, writer, proof, answer) = timeout(time_max, asked).await.map_err(late)?.map_err(failed)?;
    let answer =
        Answer::decode(answer.freeze()).map_err(|e| DialError::BadAnswer { remote, what: e.to_string() })?;
    Ok((reader, writer, proof, answer))
}

//! Making a connection: the name, each of its addresses, who answers, the first exchange. A request to join is no more than that.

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

use crate::hello::{Answer, Hello, Identity, PRELUDE_BYTES, Purpose, Refusal, Welcome, encode_join};
use crate::keys::Keys;
use crate::limits::Limits;
use crate::secured::{self, Proof, Reader, Secured, TlsError, Writer};
use crate::shared::Shared;
use crate::stream::{Patient, codec, write_frames};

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

// Asking to join: one question and one answer on a connection of its own.

/// Why nobody answered a request to join. Asking again is always safe.
#[derive(Debug, Error)]
pub enum JoinError {
    /// The name cannot be resolved now.
    #[error("{address} cannot be resolved: {source}")]
    Resolve {
        /// The address as given.
        address: String,
        /// What the resolver said.
        source: io::Error,
    },
    /// Nobody answers at any of the name's addresses.
    #[error("{address} does not answer: {source}")]
    NoAnswer {
        /// The address as given.
        address: String,
        /// What happened at the first of its addresses.
        source: io::Error,
    },
    /// Somebody answers, but does not take the question.
    #[error("{address} {refusal}")]
    Refused {
        /// The address as given.
        address: String,
        /// What it said.
        refusal: Refusal,
    },
    /// Somebody answers, and one of the two does not prove that it belongs to the other's cluster.
    #[error("{address} is not trusted: {what}")]
    Unproven {
        /// The address as given.
        address: String,
        /// What is wrong.
        what: String,
    },
    /// What answers is not Mangrove.
    #[error("{address} answers, but not as a Mangrove node: {what}")]
    BadAnswer {
        /// The address as given.
        address: String,
        /// What is wrong.
        what: String,
    },
    /// The request has more bytes than the other side takes. Nothing was sent.
    #[error("a request to join may have {max} bytes, this one has {length}")]
    TooLong {
        /// Bytes of the request.
        length: usize,
        /// Bytes it may have.
        max: usize,
    },
}

/// Asks at `host:port`, resolved now, at each of its addresses until one answers.
pub(super) async fn join(shared: &Shared, address: &str, request: &[u8]) -> Result<Bytes, JoinError> {
    let (limits, keys) = (&shared.limits, shared.keys());
    let (length, max) = (request.len(), limits.join_request_bytes_max);
    if length > max {
        return Err(JoinError::TooLong { length, max });
    }
    let named = |error| JoinError::from_dial(address, error);
    let first = encode_join(limits.wire_min, limits.wire_max, request);
    let mut kept = None;
    for remote in resolve(address, limits.resolve_time_max).await.map_err(named)? {
        let question = Question {
            limits,
            keys: keys.as_deref(),
            name: keys.as_ref().and_then(|keys| keys.name(None, address)),
            first: first.clone(),
            answer_bytes_max: limits.frame_bytes_max.saturating_add(PRELUDE_BYTES),
            time_max: limits.join_time_max,
        };
        match exchange(question, remote).await.map(|(_, _, _, answer)| answer) {
            Ok(Answer::Joined(answer)) => return Ok(answer),
            Ok(Answer::Refused(refusal)) => keep_better(&mut kept, DialError::Refused { remote, refusal }),
            Ok(Answer::Welcome { .. }) => {
                let what = "the answer to another question".to_owned();
                keep_better(&mut kept, DialError::BadAnswer { remote, what });
            }
            Err(error) => {
                shared.count_unproven(&error);
                keep_better(&mut kept, error);
            }
        }
    }
    Err(kept.map_or_else(|| JoinError::nobody(address), named))
}

impl JoinError {
    /// Whether a Mangrove node has answered, and none of the two can say whose.
    pub fn is_by_a_node(&self) -> bool {
        matches!(self, JoinError::Refused { .. } | JoinError::Unproven { .. })
    }

    fn nobody(address: &str) -> JoinError {
        JoinError::NoAnswer { address: address.to_owned(), source: io::ErrorKind::NotFound.into() }
    }

    /// This node is held apart from all others.
    pub(super) fn isolated(address: &str) -> JoinError {
        let source = io::Error::other("a drill holds this node apart");
        JoinError::NoAnswer { address: address.to_owned(), source }
    }

    fn from_dial(address: &str, error: DialError) -> JoinError {
        let address = address.to_owned();
        match error {
            DialError::Resolve { source, .. } => JoinError::Resolve { address, source },
            DialError::Io { source, .. } => JoinError::NoAnswer { address, source },
            DialError::Refused { refusal, .. } => JoinError::Refused { address, refusal },
            DialError::Unproven { tls_error, .. } => JoinError::Unproven { address, what: tls_error.what },
            DialError::Isolated => JoinError::isolated(&address),
            DialError::BadAnswer { what, .. } => JoinError::BadAnswer { address, what },
        }
    }
}

//! Sends a request to join a cluster. The request and its response are the only frames on a short-lived
//! connection.

use std::io;

use bytes::Bytes;
use thiserror::Error;

use crate::dial::{DialError, HandshakeParams, connect_and_handshake, keep_most_informative, resolve};
use crate::handshake::{HEADER_BYTES, HandshakeResponse, encode_join};
use crate::refusal::Refusal;
use crate::shared::Shared;

/// The reason why a join request failed. Retrying is always safe.
#[derive(Debug, Error)]
pub enum JoinError {
    /// The host name could not be resolved.
    #[error("{address} cannot be resolved: {source}")]
    Resolve {
        /// The requested `host:port`.
        address: String,
        /// The resolver's error.
        source: io::Error,
    },
    /// None of the host's addresses responded.
    #[error("{address} does not answer: {source}")]
    Unreachable {
        /// The requested `host:port`.
        address: String,
        /// The error for the first resolved address.
        source: io::Error,
    },
    /// The remote node refused the request. A `Refusal` is displayed as "refused: " and its reason.
    #[error("{address} {refusal}")]
    Refused {
        /// The requested `host:port`.
        address: String,
        /// The remote node's refusal.
        refusal: Refusal,
    },
    /// The TLS handshake failed because one of the two nodes could not authenticate the other.
    #[error("{address} is not trusted: {reason}")]
    Untrusted {
        /// The requested `host:port`.
        address: String,
        /// A description of the TLS error.
        reason: String,
    },
    /// The remote server did not respond with the Mangrove protocol.
    #[error("{address} responded, but is not a Mangrove node: {reason}")]
    BadResponse {
        /// The requested `host:port`.
        address: String,
        /// A description of the protocol error.
        reason: String,
    },
    /// The request exceeds the size limit and was not sent.
    #[error("the join request is {length} bytes long, but the limit is {max}")]
    TooLong {
        /// The length of the request in bytes.
        length: usize,
        /// The limit in bytes.
        max: usize,
    },
}

/// Resolves `host:port` and sends the join request to each address in turn until one returns a join response.
pub(super) async fn join(shared: &Shared, address: &str, request: &[u8]) -> Result<Bytes, JoinError> {
    let (limits, keys) = (&shared.limits, shared.keys());
    let (length, max) = (request.len(), limits.join_request_bytes_max);
    if length > max {
        return Err(JoinError::TooLong { length, max });
    }
    let join_error = |error| JoinError::from_dial(address, error);
    let first_frame = encode_join(limits.transport_version_min, limits.transport_version_max, request);
    let mut best_error = None;
    for remote in resolve(address, limits.resolve_timeout).await.map_err(join_error)? {
        let params = HandshakeParams {
            preconnected: None,
            limits,
            tls_keys: keys.as_deref(),
            server_name: keys.as_ref().and_then(|keys| keys.server_name(None, address)),
            first_frame: first_frame.clone(),
            response_bytes_max: limits.frame_bytes_max.saturating_add(HEADER_BYTES),
            handshake_timeout: limits.join_timeout,
        };
        match connect_and_handshake(params, remote).await.map(|(_, _, _, response)| response) {
            Ok(HandshakeResponse::JoinResponse(response)) => return Ok(response),
            Ok(HandshakeResponse::Refused(refusal)) => {
                keep_most_informative(&mut best_error, DialError::Refused { remote, refusal })
            }
            Ok(HandshakeResponse::Welcome { .. }) => {
                let reason = "unexpected response type".to_owned();
                keep_most_informative(&mut best_error, DialError::BadResponse { remote, reason });
            }
            Err(error) => {
                shared.record_if_tls_failure(&error);
                keep_most_informative(&mut best_error, error);
            }
        }
    }
    Err(best_error.map_or_else(|| JoinError::no_addresses(address), join_error))
}

impl JoinError {
    /// Returns whether a Mangrove node responded, but refused the request or failed the TLS handshake. Either
    /// error shows that a node is running at that address and may be a cluster member.
    pub fn is_rejection(&self) -> bool {
        matches!(self, JoinError::Refused { .. } | JoinError::Untrusted { .. })
    }

    fn no_addresses(address: &str) -> JoinError {
        JoinError::Unreachable { address: address.to_owned(), source: io::ErrorKind::NotFound.into() }
    }

    /// Returns the error for a join attempt while this node simulates a network partition (a drill).
    pub(super) fn isolated(address: &str) -> JoinError {
        let source = io::Error::other("this node is isolated by a drill");
        JoinError::Unreachable { address: address.to_owned(), source }
    }

    fn from_dial(address: &str, error: DialError) -> JoinError {
        let address = address.to_owned();
        match error {
            DialError::Resolve { source, .. } => JoinError::Resolve { address, source },
            DialError::Io { source, .. } => JoinError::Unreachable { address, source },
            DialError::Refused { refusal, .. } => JoinError::Refused { address, refusal },
            DialError::Untrusted { tls_error, .. } => {
                JoinError::Untrusted { address, reason: tls_error.message }
            }
            DialError::Isolated => JoinError::isolated(&address),
            DialError::BadResponse { reason, .. } => JoinError::BadResponse { address, reason },
        }
    }
}

//! Verifies that a joining node listens on the address that it claims.
//!
//! A member sends [`ADDRESS_PROBE`] to that address, and a joining node responds with its ID. The address is then
//! *verified*: no other node can receive heartbeats there.

use std::net::SocketAddr;

use super::{JoinRequest, JoinResponse, SeedResult};

/// A join request of the protocol version 0, which has never existed.
pub const ADDRESS_PROBE: &[u8] = &[0];

impl JoinRequest {
    /// Returns the response of this request's sender to `received`, if that is a probe.
    pub fn respond_to_probe(&self, received: &[u8]) -> Option<JoinResponse> {
        (received == ADDRESS_PROBE)
            .then_some(JoinResponse::NotJoinedYet { node: self.node, can_found: self.can_found })
    }

    /// Returns whether the result of a probe verifies the requester's address. A host name is never verified, because
    /// it can resolve to several machines, and differently for each member.
    pub fn is_address_verified_by(&self, probe_result: &SeedResult) -> bool {
        self.gossip.parse::<SocketAddr>().is_ok()
            && matches!(probe_result, SeedResult::Response(JoinResponse::NotJoinedYet { node, .. }) if *node == self.node)
    }
}

//! Recognizes a joining node that cannot store counters, hashes, sets and TTL updates.
//!
//! A join request lists no capabilities, and the handshake that does so comes only after the admission. A member
//! therefore sends the joining node a request that no release can decode. The releases without
//! [`crate::capabilities::Capabilities::TYPES`] reject it with a text that no later one uses.

use super::{JoinRejection, JoinResponse, SeedResult};

/// A join request of the protocol version 0, which has never existed.
pub const RELEASE_PROBE: &[u8] = &[0];

/// The start of the text with which a release without typed values rejects [`RELEASE_PROBE`].
const OUTDATED_REJECTION: &str = "join version 0,";

/// Returns whether the result of [`RELEASE_PROBE`] proves that the node cannot store typed values. A node that does
/// not respond may be current, so it does not count as outdated.
pub fn is_outdated_release(probe_result: &SeedResult) -> bool {
    matches!(probe_result, SeedResult::Response(JoinResponse::Rejected(JoinRejection::BadRequest(text)))
        if text.starts_with(OUTDATED_REJECTION))
}

/// Returns the rejection for an outdated node. It uses a variant that such a node can decode and display.
pub fn outdated_release_rejection() -> JoinRejection {
    JoinRejection::BadRequest(
        "the cluster stores counters, hashes, sets or TTL updates, which this release of Mangrove does not support: \
         upgrade this node"
            .to_owned(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_release_without_typed_values_counts_as_outdated() {
        let old = JoinRejection::BadRequest("join version 0, this node speaks 2".to_owned());
        assert!(is_outdated_release(&SeedResult::Response(JoinResponse::Rejected(old))));
        let current = JoinResponse::for_request(RELEASE_PROBE, |_| unreachable!("the probe is malformed"));
        assert!(!is_outdated_release(&SeedResult::from_bytes(&current.encode())));
        assert!(!is_outdated_release(&SeedResult::Unreachable("no answer in time".to_owned())));
    }
}

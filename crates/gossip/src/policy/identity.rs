//! Chooses the identifiers of a node and its cluster. The caller supplies the randomness.

use model::{ClusterId, DigestKey, WriterId};

use crate::rules::{Rule, Rules};

/// The writer IDs that a node has used before. A *writer ID* identifies one incarnation (one run) of a node,
/// and is part of each write's unique ID (its *dot*).
///
/// A new incarnation normally gets a new ID. It reuses one only if the simulator has disabled a safety rule,
/// to check that the resulting bug is detected.
#[derive(Clone, Copy, Debug, Default)]
pub struct PreviousWriters {
    /// The ID of the previous incarnation, if that incarnation ended because it found a damaged record.
    pub before_data_loss: Option<WriterId>,
    /// The ID stored in the data directory. Only a simulated node stores one.
    pub stored: Option<WriterId>,
}

/// Returns the writer ID of a new incarnation.
pub fn writer_id(previous: PreviousWriters, rules: Rules, generate: impl FnOnce() -> WriterId) -> WriterId {
    if let Some(writer) = previous.before_data_loss
        && !rules.is_enabled(Rule::DataLossStartsIncarnation)
    {
        return writer;
    }
    let generated = generate();
    previous.stored.filter(|_| !rules.is_enabled(Rule::NoDotReuse)).unwrap_or(generated)
}

/// Returns the ID to use if this node creates a new cluster.
pub fn cluster_id(random: [u8; 16], rules: Rules) -> ClusterId {
    // With the rule disabled, all clusters get the same ID, as if it were derived from a shared name.
    ClusterId(if rules.is_enabled(Rule::RandomClusterId) { random } else { [1; 16] })
}

/// Returns the hash key that a newly joined node uses for entry digests. This is the cluster's key, unless
/// the simulator has disabled `Rule::DigestKeyFromCluster`.
pub fn joined_digest_key(
    cluster_digest_key: DigestKey,
    rules: Rules,
    generate: impl FnOnce() -> DigestKey,
) -> DigestKey {
    if rules.is_enabled(Rule::DigestKeyFromCluster) { cluster_digest_key } else { generate() }
}

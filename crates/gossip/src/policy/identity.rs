//! Chooses the identifiers of a node and its cluster. The driver supplies the randomness.

use model::{ClusterId, DigestKey, WriterId};

use crate::rules::{Rule, Rules};

/// The writer IDs that a node has used before. A new incarnation reuses one only if a rule is disabled.
#[derive(Clone, Copy, Debug, Default)]
pub struct PreviousWriters {
    /// The ID of the incarnation that has just ended because it found a damaged record.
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

/// Returns the ID to use if this node founds a cluster.
pub fn cluster_id(random: [u8; 16], rules: Rules) -> ClusterId {
    // The constant stands for an ID that is derived from the cluster's name.
    ClusterId(if rules.is_enabled(Rule::RandomClusterId) { random } else { [1; 16] })
}

/// Returns the digest key of a node that has joined a cluster and received `cluster_key` from it.
pub fn joined_digest_key(
    cluster_key: DigestKey,
    rules: Rules,
    generate: impl FnOnce() -> DigestKey,
) -> DigestKey {
    if rules.is_enabled(Rule::DigestKeyFromCluster) { cluster_key } else { generate() }
}

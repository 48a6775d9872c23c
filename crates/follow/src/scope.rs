//! What a scoped follower replicates: the prefixes of its [`Scope`], and the access tokens, which its clients need while
//! it is offline. A full follower has no scope.

use std::sync::LazyLock;

use merkle::RangeDigest;
use model::{Key, RESERVED_PREFIX, Scope};
use storage::{Seq, Store, StoreError, Tally};

static TOKEN_PREFIX: LazyLock<Vec<u8>> =
    LazyLock::new(|| [RESERVED_PREFIX, Key::ACCESS_TOKEN_INFIX].concat());

/// Returns whether a node with the scope `outer` has all keys of one with the scope `inner`.
pub(crate) fn includes(outer: Option<&Scope>, inner: Option<&Scope>) -> bool {
    outer.is_none_or(|outer| inner.is_some_and(|inner| outer.includes(inner)))
}

/// Returns whether a follower with this scope stores the key.
pub fn replicates(scope: Option<&Scope>, key: &[u8]) -> bool {
    scope.is_none_or(|scope| scope.covers(key)) || key.starts_with(&TOKEN_PREFIX)
}

/// The tallies of a scope in one store.
#[derive(Clone)]
pub(crate) struct TrackedScope {
    pub scope: Scope,
    /// The tally of the access tokens, and then those of the scope's prefixes. Frames refer to them by their position.
    pub tallies: Vec<Tally>,
}

impl TrackedScope {
    pub fn new(scope: Scope, store: &Store) -> Self {
        let mut tallies = vec![store.track(&TOKEN_PREFIX)];
        tallies.extend(scope.prefixes().map(|prefix| store.track(prefix)));
        Self { scope, tallies }
    }

    /// Does one step of the recount, and returns the number of keys that it has added. Returns `None` if all tallies were
    /// already complete.
    pub fn recount(&self, store: &Store) -> Result<Option<u64>, StoreError> {
        let Some(tally) = self.tallies.iter().find(|tally| !tally.totals().is_complete) else {
            return Ok(None);
        };
        let count_before = tally.totals().digest.count;
        store.recount(tally)?;
        Ok(Some(tally.totals().digest.count.saturating_sub(count_before)))
    }

    pub fn digests(&self) -> impl Iterator<Item = RangeDigest> {
        self.tallies.iter().map(|tally| tally.totals().digest)
    }

    /// Returns the root of a store that has only the scope's entries.
    pub fn root(&self) -> RangeDigest {
        self.digests().fold(RangeDigest::ZERO, RangeDigest::add)
    }

    pub fn has_changed_since(&self, position: Seq) -> bool {
        self.tallies.iter().any(|tally| tally.totals().last_change > position)
    }
}

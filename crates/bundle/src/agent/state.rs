//! The state that an agent saves, and the changes to it.

use serde::{Deserialize, Serialize};

use crate::archive::Content;
use crate::record::{Revision, RevisionId};

const REJECTED_MAX: usize = 20;

/// What an agent remembers across restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedState {
    /// The highest ID to which the agent has begun to switch. It ignores lower targets (R8).
    #[serde(with = "api::text::optional")]
    pub highest: Option<RevisionId>,
    /// The files of that revision.
    pub attempted: Option<Content>,
    /// How often it has begun that switch, not counting the attempts that a clean stop has ended.
    pub attempts: u8,
    /// The reason why it has given that revision up.
    pub rejection: Option<String>,
    /// Whether the application may have other files than those of `good` (R12).
    pub pending: bool,
    pub good: Option<Revision>,
    /// The files that the agent has given up and that have not been good since, the newest first (R17).
    #[serde(default)]
    pub rejected: Vec<Content>,
}

impl SavedState {
    pub(super) fn is_good(&self, content: Content) -> bool {
        self.good.is_some_and(|good| good.content.hash == content.hash)
    }

    pub(super) fn has_rejected(&self, content: Content) -> bool {
        self.rejected.iter().any(|rejected| rejected.hash == content.hash)
    }

    /// Stops treating the `withdrawn` files as good, unless the `loaded` ones are known to fail. Returns whether it did.
    pub(super) fn withdraw(&mut self, withdrawn: Option<Content>, loaded: Content) -> bool {
        let loses_good = withdrawn.is_some_and(|withdrawn| self.is_good(withdrawn))
            && !self.is_good(loaded)
            && !self.has_rejected(loaded);
        self.good.take_if(|_| loses_good).is_some()
    }

    /// Returns the state during a switch.
    pub(super) fn with_pending(&self, Revision { id, content }: Revision) -> Self {
        Self {
            highest: Some(id),
            attempted: Some(content),
            attempts: if self.highest == Some(id) { self.attempts.saturating_add(1) } else { 1 },
            rejection: None,
            pending: true,
            good: self.good,
            rejected: self.rejected.clone(),
        }
    }

    pub(super) fn accept(&mut self, revision: Revision) {
        (self.pending, self.good) = (false, Some(revision));
        self.highest = self.highest.max(Some(revision.id));
        self.rejected.retain(|rejected| rejected.hash != revision.content.hash);
    }

    /// Gives up the highest revision.
    pub(super) fn reject(&mut self, reason: String) {
        self.rejection.get_or_insert(reason);
        if let Some(content) = self.attempted.filter(|content| !self.is_good(*content)) {
            self.rejected.retain(|rejected| rejected.hash != content.hash);
            self.rejected.insert(0, content);
            self.rejected.truncate(REJECTED_MAX);
        }
    }
}

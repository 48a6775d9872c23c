//! The field `scope`, which limits a follower or its token to some key prefixes.

use model::Scope;
use serde::{Deserialize, Serialize};

use crate::{RosterCounts, RosterEntry};

/// An access token, a [`crate::FollowersView`] or a [`RosterEntry`], together with its scope.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WithScope<T> {
    /// The other fields.
    #[serde(flatten)]
    pub inner: T,
    /// The percent-encoded key prefixes to which replication is limited. Omitted if there is no such limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<Vec<String>>,
}

impl<T> WithScope<T> {
    /// Adds `scope` to `inner`.
    pub fn new(inner: T, scope: Option<&Scope>) -> Self {
        Self { inner, scope: scope.map(|scope| scope.to_string().split(',').map(str::to_owned).collect()) }
    }

    /// Replaces the other fields, and keeps the scope.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> WithScope<U> {
        WithScope { inner: convert(self.inner), scope: self.scope }
    }
}

/// A [`crate::RosterView`] whose followers have their scopes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RosterDetails {
    /// See [`crate::RosterView::node`].
    pub node: String,
    /// See [`crate::RosterView::counts`].
    pub counts: RosterCounts,
    /// The selected followers, sorted by name. The last element of a long scope counts the omitted prefixes, as in
    /// `(3 more)`. Only admins see the prefixes, and others get `(hidden)`.
    pub followers: Vec<WithScope<RosterEntry>>,
    /// See [`crate::RosterView::next`].
    pub next: Option<String>,
}

impl RosterDetails {
    /// Creates one page of the roster.
    pub fn new(
        node: String,
        counts: RosterCounts,
        followers: Vec<WithScope<RosterEntry>>,
        next: Option<String>,
    ) -> Self {
        Self { node, counts, followers, next }
    }
}

//! Summarizes a member's roster of followers, for `status` and `followers`.

use client::{FollowerState, RosterCounts, RosterFilter, RosterView};
use command::output::{pluralize, sanitize};

use crate::endpoint::RemoteClient;

/// The number of missing followers that a summary names.
const SUMMARY_NAMES_MAX: usize = 5;

/// The counts of the roster, and the first names of the missing followers.
#[derive(Debug, Clone, serde::Serialize)]
pub(crate) struct RosterSummary {
    #[serde(flatten)]
    counts: RosterCounts,
    first_missing: Vec<String>,
}

impl RosterSummary {
    /// Returns `None` if the roster is empty, or if the request fails, as it does at a follower.
    pub(crate) async fn fetch(remote: &RemoteClient) -> Option<Self> {
        let filter = RosterFilter { state: Some(FollowerState::Missing), ..RosterFilter::default() };
        let RosterView { counts, followers, .. } =
            remote.client.roster(&filter, "", SUMMARY_NAMES_MAX).await.ok()?;
        let first_missing = followers.into_iter().map(|entry| entry.name).collect();
        (counts != RosterCounts::default()).then_some(Self { counts, first_missing })
    }

    /// Describes the followers that need attention, if there are any.
    pub(crate) fn describe_problems(&self) -> Option<String> {
        let RosterCounts { missing, disconnected, with_warnings, .. } = self.counts;
        let more = if missing > self.first_missing.len() as u64 { ", ..." } else { "" };
        let names = sanitize(&self.first_missing.join(", "));
        let are = |count| pluralize(count, "follower is", "followers are");
        let problems = [
            (missing > 0).then(|| format!("{} missing ({names}{more})", are(missing))),
            (disconnected > 0).then(|| format!("{} disconnected", are(disconnected))),
            (with_warnings > 0)
                .then(|| pluralize(with_warnings, "follower has", "followers have") + " warnings"),
        ];
        let problems: Vec<String> = problems.into_iter().flatten().collect();
        (!problems.is_empty()).then(|| format!("{}; see mangrove followers list", problems.join(", ")))
    }
}

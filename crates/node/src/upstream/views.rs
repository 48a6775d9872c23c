//! Converts the protocol's counts of followers to their JSON views.

use api::{FleetView, SlotsView, StalenessBucket, StalestFollower};
use follow::frames::to_millis;
use follow::{FleetSummary, Refusal, STALENESS_BOUNDS, Stalest, UpstreamStatus};

use super::admission::Admission;

pub fn fleet_view(summary: &FleetSummary) -> FleetView {
    let bounds = STALENESS_BOUNDS.into_iter().map(|bound| Some(to_millis(bound))).chain([None]);
    let to_bucket =
        |(up_to_ms, count): (Option<u64>, u32)| StalenessBucket { up_to_ms, followers: count.into() };
    FleetView {
        followers: summary.follower_count(),
        relays: summary.relays.into(),
        depth_max: summary.depth_max,
        staleness: bounds.zip(summary.by_staleness).map(to_bucket).collect(),
        versions: summary
            .versions
            .iter()
            .map(|(version, count)| (version.clone(), u64::from(*count)))
            .collect(),
        stalest: summary
            .stalest
            .clone()
            .map(|Stalest { name, staleness_ms }| StalestFollower { name, staleness_ms }),
    }
}

pub fn slots_view(status: &UpstreamStatus, admission: Option<&Admission>) -> SlotsView {
    let mut refusals = status.refusals.clone();
    *refusals.entry(Refusal::Token).or_default() += admission.map_or(0, Admission::rejected_tokens);
    // Every reason is listed from the start, so that an alert sees the first refusal as an increase.
    let count = |refusal: Refusal| (refusal.name().to_owned(), refusals.get(&refusal).copied().unwrap_or(0));
    SlotsView {
        max: status.slots as u64,
        used: status.children as u64,
        sessions: status.sessions as u64,
        entries_sent: status.entries_sent,
        bytes_sent: status.bytes_sent,
        redirects: status.redirects,
        refusals: Refusal::ALL.into_iter().map(count).collect(),
    }
}

//! The roster of the fake service. If the node has a fleet, one follower is missing, and all of its text is markup.

use api::{
    FollowerState, FollowersForgotten, FollowersWaited, RosterCounts, RosterEntry, RosterView, RosterWarning,
};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use service::{FollowersWaitRequest, RosterRequest, RosterService, ServiceError, rfc3339};

pub(super) struct FakeRoster {
    pub has_fleet: bool,
}

impl RosterService for FakeRoster {
    fn list(&self, _: &RosterRequest) -> RosterView {
        let entry = self.has_fleet.then(|| RosterEntry {
            name: "<i>name".into(),
            state: FollowerState::Missing,
            zone: Some("<i>zone".into()),
            version: "<i>version".into(),
            relay: false,
            upstream: Some("<i>upstream".into()),
            staleness_ms: Some(10_000),
            warnings: vec![RosterWarning {
                kind: "<i>type".into(),
                detail: "<i>seed.example is unreachable".into(),
            }],
            last_seen: rfc3339(super::BASE_TIME_MS).unwrap(),
        });
        let counts = RosterCounts { missing: self.has_fleet.into(), ..RosterCounts::default() };
        RosterView { node: "a".into(), counts, followers: entry.into_iter().collect(), next: None }
    }

    fn wait(&self, _: FollowersWaitRequest) -> BoxFuture<'_, Result<FollowersWaited, ServiceError>> {
        let (followers, unconfirmed) =
            (self.list(&RosterRequest::default()).followers, self.has_fleet.into());
        async move {
            Ok(FollowersWaited {
                complete: !self.has_fleet,
                unconfirmed,
                followers,
                ..FollowersWaited::default()
            })
        }
        .boxed()
    }

    fn forget(&self, names: Vec<String>, _: bool) -> BoxFuture<'_, FollowersForgotten> {
        async { FollowersForgotten { unknown: names, ..FollowersForgotten::default() } }.boxed()
    }
}

//! The roster of the fake service. If the node has a fleet, one follower is missing, and all of its text is markup.

use api::{
    FollowerState, FollowersForgotten, FollowersWaited, RosterCounts, RosterDetails, RosterEntry,
    RosterWarning, WithScope,
};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use service::{FollowersWaitRequest, RosterRequest, RosterService, ServiceError, rfc3339};

pub(super) struct FakeRoster {
    pub has_fleet: bool,
}

impl RosterService for FakeRoster {
    fn list(&self, _: &RosterRequest) -> RosterDetails {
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
        let followers = entry.into_iter().map(|entry| WithScope::new(entry, None)).collect();
        RosterDetails::new("a".into(), counts, followers, None)
    }

    fn wait(&self, _: FollowersWaitRequest) -> BoxFuture<'_, Result<FollowersWaited, ServiceError>> {
        let listed = self.list(&RosterRequest::default()).followers;
        let followers = listed.into_iter().map(|entry| entry.inner).collect();
        let unconfirmed = self.has_fleet.into();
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

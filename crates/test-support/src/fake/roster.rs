//! The roster of the fake service. If the node has a fleet, one follower is missing, and all of its text is markup.

use api::{FollowerState, FollowersForgotten, FollowersWaited, RosterEntry, RosterView, RosterWarning};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use service::{FollowersWaitRequest, RosterRequest, RosterService, ServiceError, rfc3339};

pub(super) struct FakeRoster {
    pub has_fleet: bool,
}

impl RosterService for FakeRoster {
    fn list(&self, _: &RosterRequest) -> RosterView {
        let entry = self.has_fleet.then(|| {
            let mut entry = RosterEntry::new(
                "<i>name".into(),
                FollowerState::Missing,
                "<i>version".into(),
                rfc3339(super::BASE_TIME_MS).unwrap(),
            );
            entry.zone = Some("<i>zone".into());
            entry.upstream = Some("<i>upstream".into());
            entry.staleness_ms = Some(10_000);
            entry.warnings = vec![RosterWarning {
                kind: "<i>type".into(),
                detail: "<i>seed.example is unreachable".into(),
            }];
            entry
        });
        let mut view = RosterView::default();
        view.node = "a".into();
        view.counts.missing = self.has_fleet.into();
        view.followers.extend(entry);
        view
    }

    fn wait(&self, _: FollowersWaitRequest) -> BoxFuture<'_, Result<FollowersWaited, ServiceError>> {
        let followers = self.list(&RosterRequest::default()).followers;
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

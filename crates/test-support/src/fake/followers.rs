//! Followers for the fake service, which can admit followers or be one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use api::{
    FleetView, FollowerView, FollowersReset, FollowersView, SlotsView, StalenessBucket, StalestFollower,
    UpstreamFailure,
};
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Request, header};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use model::ClusterId;
use service::{
    AccessError, AdminService, ExpectedState, FollowerAcceptor, FollowerService, ForwardedRequest,
    ForwardedResponse, Forwarder, ServiceError, rfc3339,
};
use tower::ServiceExt;

use super::{BASE_TIME_MS, FakeService};

const SEED_URL: &str = "http://seed.example:7710";

/// Forwards requests to a router in the same process, and records its calls.
#[derive(Default)]
pub struct FakeForwarder {
    /// The router of the seed. Without one, the seed is unreachable.
    pub seed: Mutex<Option<Router>>,
    /// If set, the next request has this outcome and does not reach the seed.
    pub next_outcome: Mutex<Option<Result<ForwardedResponse, ServiceError>>>,
    pub requests: Mutex<Vec<ForwardedRequest>>,
    /// The states that the follower was asked to wait for.
    pub expected: Mutex<Vec<ExpectedState>>,
}

impl Forwarder for FakeForwarder {
    fn forward(&self, request: ForwardedRequest) -> BoxFuture<'_, Result<ForwardedResponse, ServiceError>> {
        self.requests.lock().unwrap().push(request.clone());
        let (seed, outcome) = (self.seed.lock().unwrap().clone(), self.next_outcome.lock().unwrap().take());
        async move {
            if let Some(outcome) = outcome {
                return outcome;
            }
            let seed = seed.ok_or(ServiceError::NotReady { reason: format!("{SEED_URL} is unreachable") })?;
            let mut builder = Request::builder().method(request.method.as_str()).uri(request.target);
            for (name, value) in &request.headers {
                builder = builder.header(name, &value[..]);
            }
            let request = builder.header(header::HOST, "localhost").body(Body::from(request.body)).unwrap();
            let (parts, body) = seed.oneshot(request).await.unwrap().into_parts();
            let headers = parts.headers.iter();
            Ok(ForwardedResponse {
                status: parts.status.as_u16(),
                headers: headers
                    .map(|(name, value)| (name.to_string(), Bytes::copy_from_slice(value.as_bytes())))
                    .collect(),
                body: to_bytes(body, usize::MAX).await.unwrap(),
            })
        }
        .boxed()
    }

    fn wait_for_replication(&self, expected: Vec<ExpectedState>) -> BoxFuture<'_, bool> {
        async move {
            self.expected.lock().unwrap().extend(expected);
            true
        }
        .boxed()
    }
}

impl FakeService {
    /// Turns the node into a follower that forwards to `seed`. It does not replicate the seed's data.
    pub fn become_follower(&self, seed: Router) -> Arc<FakeForwarder> {
        self.state.lock().unwrap().followers = sample_follower_view();
        let forwarder = Arc::clone(self.forwarder.get_or_init(Arc::default));
        *forwarder.seed.lock().unwrap() = Some(seed);
        forwarder
    }

    /// Like `start_call`, but also fails if the node is a follower.
    pub(super) async fn start_member_call(&self) -> Result<(), ServiceError> {
        self.start_call().await?;
        match self.forwarder.get() {
            None => Ok(()),
            Some(_) => Err(ServiceError::MemberRequired { member: SEED_URL.into() }),
        }
    }
}

impl FollowerService for FakeService {
    /// Admits only the token `edge`, and echoes the bytes that the follower sends.
    async fn admit_follower(
        &self,
        access_token: Option<String>,
        _: service::FollowFeatures,
    ) -> Result<FollowerAcceptor, ServiceError> {
        self.start_call().await?;
        if self.followers_view().slots.max == 0 {
            return Err(ServiceError::FollowersDisabled);
        }
        let identity = self.authenticate(&access_token.ok_or(AccessError::Unauthenticated)?).await?;
        if identity.rights.follow.is_none() {
            let detail = format!("The access token '{}' is not allowed to follow.", identity.name);
            return Err(AccessError::Forbidden { detail }.into());
        }
        Ok(Box::new(|connection| {
            let (mut reader, mut writer) = tokio::io::split(connection);
            tokio::spawn(async move { tokio::io::copy(&mut reader, &mut writer).await });
        }))
    }

    fn followers_view(&self) -> FollowersView {
        let mut view = self.state.lock().unwrap().followers.clone();
        view.node = "a".into();
        view
    }

    fn scope(&self) -> Option<&model::Scope> {
        self.scope.get()
    }

    fn reports(&self) -> Result<&dyn service::ReportService, ServiceError> {
        self.roster()?;
        Ok(&super::reports::FakeReports)
    }

    fn roster(&self) -> Result<Box<dyn service::RosterService>, ServiceError> {
        match self.forwarder.get() {
            None => Ok(Box::new(super::roster::FakeRoster {
                has_fleet: self.followers_view().fleet.followers > 0,
            })),
            Some(_) => Err(ServiceError::MemberRequired { member: SEED_URL.into() }),
        }
    }

    async fn reset_followers(&self, replaces: Option<ClusterId>) -> Result<FollowersReset, ServiceError> {
        self.start_member_call().await?;
        self.state.lock().unwrap().follower_resets.push(replaces);
        Ok(FollowersReset { generation: rfc3339(BASE_TIME_MS).unwrap(), replaces })
    }

    fn cluster_id(&self) -> Option<ClusterId> {
        None
    }

    fn reaches_majority(&self) -> bool {
        true
    }

    fn is_catching_up(&self) -> bool {
        false
    }

    fn forwarder(&self) -> Option<Arc<dyn Forwarder>> {
        self.forwarder.get().map(|forwarder| Arc::clone(forwarder) as _)
    }
}

/// Returns the view of a member with 200 followers. The stalest one reports markup as its name and version.
pub fn sample_fleet_view() -> FollowersView {
    let buckets = [(Some(500), 0), (Some(5_000), 190), (Some(60_000), 9), (None, 1)];
    let fleet = FleetView {
        followers: 200,
        relays: 20,
        depth_max: 3,
        staleness: buckets.map(|(up_to_ms, followers)| StalenessBucket { up_to_ms, followers }).into(),
        versions: BTreeMap::from([("0.1.0".into(), 199), ("<b>\"x".into(), 1)]),
        stalest: Some(StalestFollower { name: "<script>".into(), staleness_ms: Some(90_000) }),
    };
    let slots = SlotsView {
        max: 16,
        used: 12,
        sessions: 1,
        entries_sent: 3_000,
        bytes_sent: 450_000,
        redirects: 40,
        refusals: BTreeMap::from([("token".into(), 2)]),
    };
    let mut view = FollowersView::default();
    view.node = "a".into();
    view.fleet = fleet;
    view.slots = slots;
    view
}

/// Returns the view of a connected leaf that failed to use another upstream before.
pub fn sample_follower_view() -> FollowersView {
    let follower = FollowerView {
        seeds: vec![SEED_URL.into()],
        upstream: Some("http://relay.example:7710".into()),
        member: Some("member.example:7710".into()),
        depth: Some(2),
        staleness_ms: Some(2_500),
        failures: vec![UpstreamFailure {
            url: "http://old.example:7710".into(),
            reason: "watermark".into(),
            detail: "The watermark of <old> is too low.".into(),
        }],
        entries_received: 70,
        bytes_received: 9_000,
        bytes_sent: 800,
        connections: 2,
        ..FollowerView::default()
    };
    let mut view = FollowersView::default();
    view.node = "a".into();
    view.follower = Some(follower);
    view
}

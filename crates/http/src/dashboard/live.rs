//! The pages that update themselves, and the stream of server-sent events that does so.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use futures_util::StreamExt;
use futures_util::future::select;
use futures_util::stream::unfold;
use maud::Html;
use service::{Access, AccessError, RosterRequest, Service, ServiceHandle, TreePath};
use tokio::time::Instant;

use super::overview::{OverviewData, render_overview};
use super::page::{PageResult, Tab, build_response};
use super::{cluster, differences};
use crate::problem::{Problem, ProblemKind};
use crate::request::target::{self, Query};
use crate::state::app::App;

/// The shortest pause between two updates. It is as long as the last update took, if that is more.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum length of a node's name in a query.
const NAME_BYTES_MAX: usize = 256;

/// A page with its parameters. An empty name is an absent one.
enum LivePage {
    Overview { member_filter: String },
    Differences { peer: String, range: TreePath },
    Cluster { upstream: String },
}

impl LivePage {
    fn parse(tab: Tab, parts: &Parts) -> Result<Self, Problem> {
        let text = parts.uri.query();
        Ok(match tab {
            Tab::Differences => {
                let mut query = Query::parse(text, &["peer", "range"])?;
                let range = target::parse_tree_path(&String::from_utf8_lossy(
                    &query.take("range").unwrap_or_default(),
                ))?;
                Self::Differences { peer: take_name(&mut query, "peer")?, range }
            }
            Tab::Cluster => {
                Self::Cluster { upstream: take_name(&mut Query::parse(text, &["upstream"])?, "upstream")? }
            }
            _ => {
                Self::Overview { member_filter: take_name(&mut Query::parse(text, &["member"])?, "member")? }
            }
        })
    }

    /// Fails if this node has no such page, or if the client may not see it.
    fn check<S: Service>(&self, service: &ServiceHandle<S>, access: &Access) -> Result<(), Problem> {
        match self {
            Self::Overview { .. } => Ok(()),
            Self::Differences { .. } => {
                service.admin(access)?;
                require_member(service, "only members can be compared")
            }
            Self::Cluster { .. } => require_member(service, "only members know the whole cluster"),
        }
    }

    /// Renders the page's main content, which is also the payload of each update.
    async fn render<S: Service>(&self, service: &ServiceHandle<S>, access: &Access) -> Result<Html, Problem> {
        self.check(service, access)?;
        match self {
            Self::Overview { member_filter } => {
                Ok(render_overview(&load_overview_data(service, access).await?, member_filter))
            }
            Self::Differences { peer, range } => {
                let admin = service.admin(access)?;
                let view = service.cluster_view(access).await?;
                let comparison =
                    if peer.is_empty() { None } else { Some(admin.compare(peer.clone(), *range).await) };
                let comparison = comparison.map(|comparison| comparison.map_err(Problem::from));
                Ok(differences::render_page(&view, comparison.as_ref(), peer))
            }
            Self::Cluster { upstream } => cluster::page(service, access, upstream).await,
        }
    }
}

pub(super) async fn page<S: Service>(app: &App<S>, parts: &Parts, access: &Access, tab: Tab) -> PageResult {
    Ok((tab.label().to_owned(), LivePage::parse(tab, parts)?.render(&app.service, access).await?))
}

fn require_member<S: Service>(service: &ServiceHandle<S>, reason: &str) -> Result<(), Problem> {
    if !service.is_follower() {
        return Ok(());
    }
    let detail = format!("This node is a follower, and {reason}. Open the dashboard of a member.");
    Err(Problem::new(ProblemKind::MemberRequired, detail))
}

fn take_name(query: &mut Query, parameter: &str) -> Result<String, Problem> {
    let name = query.take(parameter).unwrap_or_default();
    if name.len() > NAME_BYTES_MAX {
        let detail = format!("The name of a node is limited to {NAME_BYTES_MAX} bytes. Use a shorter one.");
        return Err(Problem::new(ProblemKind::BadParameter, detail));
    }
    Ok(String::from_utf8_lossy(&name).into_owned())
}

async fn load_overview_data<S: Service>(
    service: &ServiceHandle<S>,
    access: &Access,
) -> Result<OverviewData, AccessError> {
    Ok(OverviewData {
        cluster: service.cluster_view(access).await?,
        repairs: service.repairs(access).await?,
        // For each pair of members, the time at which they were last verified to be in sync.
        pairs: service.member_pairs(access)?,
        followers: service.followers_view(access)?,
        roster: service
            .list_followers(access, &RosterRequest::default())
            .map(|roster| roster.counts)
            .unwrap_or_default(),
        conflict_count: service.conflict_count(access)?,
        history: service.status_history(access)?,
        // A *drill* is a simulated partition: an operator isolates this node for a limited time.
        isolated_until_ms: service.drills(access)?.isolated_until_ms,
    })
}

/// Streams a rendered page as server-sent events, until the node shuts down or the access token is revoked.
pub(super) async fn stream<S: Service>(
    app: &App<S>,
    parts: &Parts,
    access: &Access,
    tab: Tab,
) -> Result<Response, Problem> {
    let page = LivePage::parse(tab, parts)?;
    page.check(&app.service, access)?;
    let permit = app.try_acquire_stream_permit(access).await?;
    let service = app.service.clone();
    let shutdown = Box::pin(service.wait_for_shutdown());
    let updates = unfold(
        (service, page, access.clone(), permit, REFRESH_INTERVAL),
        |(service, page, access, permit, pause)| async move {
            tokio::time::sleep(pause).await;
            let started_at = Instant::now();
            let markup = page.render(&service, &access).await.ok()?.into_string();
            // JSON encoding escapes line breaks, which would otherwise end the event.
            let event = format!("data: {}\n\n", serde_json::Value::String(markup));
            let pause = started_at.elapsed().max(REFRESH_INTERVAL);
            Some((Ok::<_, Infallible>(event), (service, page, access, permit, pause)))
        },
    );
    let stop = select(shutdown, Box::pin(app.service.wait_for_revocation(access)));
    let body = Body::from_stream(updates.take_until(stop));
    Ok(build_response(StatusCode::OK, body, "text/event-stream", "no-store"))
}

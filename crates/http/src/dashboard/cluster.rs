//! The page that draws the cluster.
//!
//! | module | contents |
//! |---|---|
//! | `links` | the members by zone, and their links |
//! | `relays` | the tree of relays |

mod links;
mod relays;
#[cfg(test)]
mod tests;

use maud::{Html, html};
use service::{Access, RosterRequest, Service, ServiceHandle};

use crate::problem::Problem;

/// Renders the page. If `upstream` is not empty, the tree of relays starts at that node.
pub(super) async fn page<S: Service>(
    service: &ServiceHandle<S>,
    access: &Access,
    upstream: &str,
) -> Result<Html, Problem> {
    let view = service.cluster_view(access).await?;
    let peer_views = if view.members.len() <= links::RING_MEMBERS_MAX {
        service.peer_views(access).await?
    } else {
        Vec::new()
    };
    let everyone = RosterRequest { limit: usize::MAX, ..RosterRequest::default() };
    let (followers, counts) = service
        .list_followers(access, &everyone)
        .map(|roster| (roster.followers, roster.counts))
        .unwrap_or_default();
    let members: Vec<&str> = view.members.iter().map(|member| member.name.as_str()).collect();
    Ok(html! {
        section #cluster {
            h1 { "The cluster" }
            div.drawings { (links::render(&view, &peer_views)) (relays::render(&members, &followers, upstream)) }
            (relays::render_unnamed(counts.unnamed))
        }
    })
}

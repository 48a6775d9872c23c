//! The key browser's section on the quotas that apply to keys in the folder.

use std::time::Duration;

use api::QuotaView;
use maud::{Html, html};
use service::{Access, Service, ServiceHandle};
use tokio::time::timeout;

use super::format::{display_name, format_bytes, percent_encode};

const LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// Renders nothing unless a member lists its quotas to an admin, because the listing of keys is useful without them.
pub(super) async fn section<S: Service>(service: &ServiceHandle<S>, access: &Access, folder: &[u8]) -> Html {
    let Ok(admin) = service.admin(access) else { return html! {} };
    let Ok(Ok(view)) = timeout(LIST_TIMEOUT, admin.list_quotas()).await else { return html! {} };
    let overlapping = Vec::from_iter(view.quotas.iter().filter_map(|quota| {
        let prefix = model::prefix_from_percent(&quota.prefix).ok()?;
        (prefix.starts_with(folder) || folder.starts_with(&prefix)).then_some((prefix, quota))
    }));
    html! {
        @if !overlapping.is_empty() {
            section #quotas {
                h2 { "Quotas" }
                div.scrolls {
                    table.keys {
                        thead { tr { th { "prefix" } th.number { "used" } th.number { "limit" } } }
                        tbody { @for (prefix, quota) in &overlapping { (render_row(prefix, quota)) } }
                    }
                }
            }
        }
    }
}

fn render_row(prefix: &[u8], quota: &QuotaView) -> Html {
    html! {
        tr {
            th scope="row" {
                a href={ "/dashboard/keys?prefix=" (percent_encode(prefix)) } {
                    @if prefix.is_empty() { "all keys" } @else { bdi { (display_name(prefix)) } }
                }
            }
            td.number {
                @if quota.is_nearly_full() { span.state.differs { "nearly full" } " " }
                @if !quota.counted { "at least " }
                (format_bytes(quota.usage_bytes))
            }
            td.number { (format_bytes(quota.limit_bytes)) }
        }
    }
}

//! The keys and bytes beside each folder of the key browser.
//!
//! The folders of one page share a budget of keys and time. A folder with more keys shows a lower bound.

use std::collections::BTreeMap;
use std::time::Duration;

use api::UsagePage;
use maud::{Html, html};
use model::Key;
use service::{Access, ListRow, Service, ServiceHandle, USAGE_PAGE_KEYS_MAX, UsageRequest};
use tokio::time::{Instant, timeout_at};

use super::format::{format_bytes, pluralize};

const KEY_BUDGET: usize = 50_000;
const TIME_BUDGET: Duration = Duration::from_secs(1);

/// The first page of usage of each folder. It omits the folders that could not be measured in time.
pub(super) type FolderSizes = BTreeMap<Key, UsagePage>;

pub(super) async fn measure_folders<S: Service>(
    service: &ServiceHandle<S>,
    access: &Access,
    rows: &[ListRow],
) -> FolderSizes {
    let folders = Vec::from_iter(rows.iter().filter_map(|row| match row {
        ListRow::CommonPrefix(folder) => Some(folder),
        ListRow::Key(..) => None,
    }));
    let deadline = Instant::now() + TIME_BUDGET;
    let mut keys_left = KEY_BUDGET;
    let mut sizes = FolderSizes::new();
    for (index, folder) in folders.iter().copied().enumerate() {
        let limit = (keys_left / (folders.len() - index)).clamp(1, USAGE_PAGE_KEYS_MAX);
        let request = UsageRequest { prefix: folder.as_bytes().to_vec(), limit, ..UsageRequest::default() };
        let Ok(result) = timeout_at(deadline, service.usage(access, request)).await else { break };
        // The listing is useful without a size.
        let Ok(page) = result else { continue };
        keys_left = keys_left.saturating_sub(usize::try_from(page.total().keys).unwrap_or(usize::MAX));
        sizes.insert(folder.clone(), page);
    }
    sizes
}

pub(super) fn render_size(page: &UsagePage) -> Html {
    let total = page.total();
    html! {
        @if page.next.is_some() { "at least " }
        (pluralize(total.keys, "key", "keys")) ", " (format_bytes(total.bytes))
    }
}

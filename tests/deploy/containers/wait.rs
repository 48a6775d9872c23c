//! Waits for conditions that the containers report in `/v1/cluster`.

use std::time::Duration;

use jiff::Timestamp;

use crate::support::{Api, WAIT_TIMEOUT, wait_until};

/// The watermark lags by 20 to 40 seconds while all members are reachable.
const GC_TIMEOUT: Duration = Duration::from_secs(180);

/// Waits until all `nodes` report the same root.
pub fn wait_equal_roots(nodes: &[Api]) {
    wait_until("equal roots", WAIT_TIMEOUT, || {
        let roots = nodes.iter().map(|node| Ok(node.view()?.root)).collect::<Result<Vec<_>, String>>()?;
        if roots.iter().all(|root| *root == roots[0]) { Ok(()) } else { Err(format!("{roots:?}")) }
    });
}

/// Waits until the node has garbage-collected the tombstones that were written before `since`.
pub fn wait_watermark(node: Api, since: Timestamp) {
    wait_until(format!("a watermark after {since}"), GC_TIMEOUT, || {
        let view = node.fetch("/v1/cluster")?.json();
        let watermark =
            view["forgetting"]["watermark"].as_str().and_then(|text| text.parse::<Timestamp>().ok());
        if watermark.is_some_and(|watermark| watermark > since) { Ok(()) } else { Err(format!("{view:#}")) }
    });
}

/// Waits until the node has verified, later than `since`, that it is in sync with `member`.
pub fn wait_in_sync(node: Api, member: &str, since: Timestamp) {
    wait_until(format!("in sync with {member} after {since}"), WAIT_TIMEOUT, || {
        let view = node.view()?;
        let verified_at = view.member(member).and_then(|member| member.last_identical);
        if verified_at.is_some_and(|time| time > since) { Ok(()) } else { Err(view.summary()) }
    });
}

//! Builds the warning that `mangrove status` prints when garbage collection of tombstones has stalled.
//!
//! Tombstones are collected up to the *watermark*, the time up to which every member has every write. Each
//! member publishes *updates* about which writes it has. The *blocker* is the member that keeps the watermark
//! from advancing. The *queried node* is the node from which the command fetched the membership.
//!
//! In the API, `Forgetting` is the state of garbage collection, `WaitsFor` is the blocker, `WaitsFor::since`
//! is the time of its last update, and `WaitsWhy` is the reason why it blocks.

use client::{Forgetting, WaitsFor, WaitsWhy};
use command::output::{format_bytes, sanitize};
use jiff::Timestamp;

use crate::formats::time::format_time_and_age;
use crate::views::member_row::MemberRow;

/// `status` warns once the watermark is this old. A healthy cluster never lags this far.
const GC_LAG_WARNING_MS: u64 = 120_000;

/// Clock differences up to this value are considered normal.
const CLOCK_SKEW_TOLERANCE_S: i64 = 5;

/// Returns a warning if garbage collection has stalled on the queried node.
pub(super) fn gc_warning(members: &[MemberRow], now: Timestamp) -> Option<String> {
    let gc = members.iter().find(|row| row.is_queried_node)?.gc.as_ref()?;
    let blocker = gc.waits_for.as_ref()?;
    // Without tombstones, garbage collection is idle. The cluster then rarely advances the watermark, so
    // an old watermark is harmless.
    if gc.is_idle() || gc_lag_ms(gc, blocker, now).is_some_and(|lag| lag < GC_LAG_WARNING_MS) {
        return None;
    }
    let progress = match &gc.watermark {
        Some(at) => format!("only tombstones from before {} are collected", format_remote_time(at, now)),
        None => "no tombstones have been collected yet".to_owned(),
    };
    let last_update =
        blocker.since.as_deref().map_or_else(|| "never".to_owned(), |at| format_remote_time(at, now));
    let tombstones = match gc.waiting.tombstones {
        1 => "1 tombstone".to_owned(),
        count => format!("{count} tombstones"),
    };
    let verb = if gc.waiting.tombstones == 1 { "is waiting" } else { "are waiting" };
    let (bytes, name) = (format_bytes(gc.waiting.tombstone_bytes), sanitize(&blocker.name));
    Some(format!(
        "{progress}; {tombstones} ({bytes}) {verb} for {name}, last update {last_update}{}",
        explain_gc_blocker(members, blocker)
    ))
}

/// Formats a timestamp from another node's clock, which may be in the future according to the local clock.
fn format_remote_time(at: &str, now: Timestamp) -> String {
    let future_time = at
        .parse::<Timestamp>()
        .ok()
        .filter(|timestamp| timestamp.as_second() > now.as_second() + CLOCK_SKEW_TOLERANCE_S);
    match future_time {
        Some(timestamp) => {
            format!("{timestamp:.0}, which is in the future according to this machine's clock")
        }
        None => format_time_and_age(at, now),
    }
}

/// Returns the age of the watermark. If there is no watermark yet, returns the age of the blocker's last
/// update. Returns `None` if neither is known.
fn gc_lag_ms(gc: &Forgetting, blocker: &WaitsFor, now: Timestamp) -> Option<u64> {
    gc.watermark_lag_ms.or_else(|| {
        let last_update: Timestamp = blocker.since.as_ref()?.parse().ok()?;
        u64::try_from(now.as_millisecond().saturating_sub(last_update.as_millisecond())).ok()
    })
}

/// Explains why `blocker` holds back garbage collection, and how to resolve that.
fn explain_gc_blocker(members: &[MemberRow], blocker: &WaitsFor) -> String {
    let name = sanitize(&blocker.name);
    match blocker.why {
        Some(WaitsWhy::Down) if members.iter().any(|row| row.name == blocker.name && row.responded) => {
            "; it is running, but the queried node cannot reach it: restore their connection".to_owned()
        }
        Some(WaitsWhy::Down) => {
            let force_flag = if is_majority_alive(members) { "" } else { " --force" };
            let force_note = if force_flag.is_empty() {
                ""
            } else {
                " (too few members remain for a majority)"
            };
            format!(
                "; it is down: start it or, if it will not return, remove it with: mangrove evict {name}{force_flag}{force_note}"
            )
        }
        Some(WaitsWhy::Wire) => {
            "; it has no protocol version in common with the queried node: run the same release on both"
                .to_owned()
        }
        // "Behind" means that the member may lack data, and responds with 503 until it has caught up.
        Some(WaitsWhy::Behind) => {
            "; it is behind: it needs a repair session with an up-to-date member; see its log".to_owned()
        }
        Some(WaitsWhy::Silent) if members.iter().any(|row| row.name == blocker.name && row.catching_up) => {
            "; it is catching up".to_owned()
        }
        // `--forget-deletes off` disables garbage collection of tombstones.
        Some(WaitsWhy::Silent) => format!(
            "; it is reachable, but does not publish which writes it has: if it runs with \
             --forget-deletes off, restart it without that flag; otherwise check that {name} knows all \
             members"
        ),
        // A restarted member may be running from an old backup, and only another member can detect that.
        Some(WaitsWhy::Started) => {
            "; it has restarted and needs a repair session with a member that stayed up; without such a \
             member, it waits one minute (ten minutes if it started alone)"
                .to_owned()
        }
        // "Slow" means that the blocker's last update looks old. The age is the difference between the
        // blocker's clock and the queried node's clock, and either clock may be wrong.
        Some(WaitsWhy::Slow) => {
            let queried_name =
                members.iter().find(|row| row.is_queried_node).map_or("the queried node", |row| row.name.as_str());
            format!(
                "; its last update is much older than that of {}: their clocks differ, or it has had no session for a long time; \
                 check both clocks, and run `mangrove repairs` on that member",
                sanitize(queried_name)
            )
        }
        // "Apart" means that the member is not yet known to have another member's recent writes.
        Some(WaitsWhy::Apart) => {
            "; it has not been verified in sync with every member since its last update: run `mangrove repairs` on that member".to_owned()
        }
        Some(WaitsWhy::Unknown) | None => String::new(),
    }
}

/// Returns whether a majority of all members is up, as an eviction without `--force` requires.
pub(super) fn is_majority_alive(members: &[MemberRow]) -> bool {
    let total = members.iter().filter(|row| row.is_member()).count();
    let alive = members.iter().filter(|row| row.is_member() && row.liveness != "down").count();
    alive * 2 > total
}

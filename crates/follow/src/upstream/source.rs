//! The state of the node whose data an [`super::Upstream`] sends.

use std::sync::Arc;
use std::time::Duration;

use gossip::clock::Now;
use gossip::core::{ServingState, Status};
use model::{DigestKey, Hlc, Scope};
use storage::Store;

use crate::frames::{Bounds, Path};
use crate::lineage::{Lineage, reset_key};
use crate::rules::{Rule, Rules};

/// A member's or a relay's replica, sampled before the upstream reads the store.
#[derive(Clone)]
pub struct Source {
    pub(crate) store: Arc<Store>,
    pub(crate) scope: Option<Scope>,
    pub(crate) lineage: Lineage,
    pub(crate) digest_key: DigestKey,
    pub(crate) bounds: Bounds,
    /// The highest bounds at which the node can serve a child that already has them. The store has every write up to
    /// this watermark, and a member's clock has passed this horizon.
    pub(crate) child_bounds_max: Bounds,
    /// The store has all writes up to this time. It is below the watermark while a relay is behind.
    pub(crate) complete: Hlc,
    pub(crate) membership_hash: u64,
    /// The store has every write that a majority of the members had this long ago.
    pub(crate) staleness: Option<Duration>,
    /// The wall-clock time of the member at the top, in Unix milliseconds, if it is known.
    pub(crate) wall_ms: Option<u64>,
    /// The path of this node's children.
    pub(crate) path: Path,
    pub(crate) requires_token: bool,
    /// The limit that repair throttling puts on sessions.
    pub(crate) session_bytes_per_second: Option<u64>,
    /// The percentage of the time in which sessions pause, because clients' requests wait.
    pub(crate) session_paused_percent: u32,
}

impl Source {
    /// Accounts for a suspension of the machine that ended `awake_for` ago. A staleness that spans it omits its
    /// length, and is therefore no upper bound.
    #[must_use]
    pub fn resumed(self, awake_for: Duration) -> Self {
        Self { staleness: self.staleness.filter(|staleness| *staleness <= awake_for), ..self }
    }

    /// Returns the state of a member, or `None` if the member cannot serve followers now. `now` is the member's
    /// time.
    pub fn of_member(
        store: &Arc<Store>,
        digest_key: &DigestKey,
        status: &Status,
        now: Now,
        rules: Rules,
    ) -> Option<Self> {
        match status.serving {
            ServingState::Ready | ServingState::Leaving => {}
            ServingState::Behind if !rules.is_enabled(Rule::BehindNodeStartsNoRound) => {}
            _ => return None,
        }
        if store.stop_reason().is_some() {
            return None;
        }
        let own_status = status.members.iter().find(|member| member.id == status.node);
        let bounds = Bounds { watermark: status.gc.watermark, horizon: status.gc.horizon };
        let wall_time = Hlc::new(now.wall_ms, 0);
        let complete_until =
            if rules.is_enabled(Rule::HigherBoundsNeedData) { status.gc.complete_until } else { wall_time };
        let child_bounds_max = if rules.is_enabled(Rule::MemberServesHigherBounds) {
            bounds.union(Bounds { watermark: complete_until, horizon: wall_time })
        } else {
            bounds
        };
        Some(Self {
            store: Arc::clone(store),
            scope: None,
            lineage: Lineage::of_member(status.cluster, store.get(&reset_key()).ok()?.as_ref()),
            digest_key: digest_key.clone(),
            bounds,
            child_bounds_max,
            complete: status.gc.watermark,
            membership_hash: status.membership_version.short_hash(),
            staleness: status.majority_data_as_of(now).map(|as_of| now.mono.saturating_sub(as_of.mono)),
            path: Path { member_url: own_status.and_then(|member| member.http.clone()), ..Path::default() },
            // Followers would expire values by a wrong clock if it is the earlier one.
            wall_ms: if status.clock_error_ms.is_none() { Some(now.wall_ms) } else { None },
            requires_token: false,
            session_bytes_per_second: status.governor.cap_bytes_per_second,
            session_paused_percent: status.governor.paused_percent,
        })
    }

    /// Returns the bounds that the node states to a child with `child_bounds`. They affect no other child, so the node
    /// need not trust this one.
    pub(super) fn bounds_for(&self, child_bounds: Bounds) -> Bounds {
        if self.child_bounds_max.includes(child_bounds) {
            self.bounds.union(child_bounds)
        } else {
            self.bounds
        }
    }

    pub(super) fn is_behind(&self) -> bool {
        self.complete < self.bounds.watermark
    }

    pub(super) fn is_relay(&self) -> bool {
        !self.path.relays.is_empty()
    }
}

//! The status of one member. It combines the member's own report with what the *queried node* knows. The
//! queried node is the node from which the command fetched the membership.

use std::collections::BTreeMap;

use api::{SecretsView, WarningType};
use client::{ClusterView, DamageView, Forgetting, Liveness, MemberView, ScrubView, Warning};
use command::output::{TableCell, sanitize};
use jiff::Timestamp;
use serde::Serialize;

/// The liveness displayed for a queried node that is no longer a member.
pub(crate) const LIVENESS_REMOVED: &str = "removed";

/// A member that is absent for less than this may just be restarting.
const SHORT_ABSENCE_MS_MAX: u64 = 5 * 60 * 1_000;

/// One member, as displayed by `status` and `members`.
///
/// A row starts with what the queried node knows. If the member responds, `apply_self_report` adds the status
/// that it reports about itself. The serialized field names are a stable interface.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct MemberRow {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) zone: Option<String>,
    pub(crate) liveness: String,
    pub(crate) leaving: bool,
    /// Whether the member is fetching the writes that it missed.
    pub(crate) catching_up: bool,
    /// Whether the member responded. If not, `root` is the last root hash that the queried node saw for the
    /// member.
    #[serde(rename = "answered")]
    pub(crate) responded: bool,
    /// The reason why the TLS handshake with the member failed. Omitted if it did not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tls_error: Option<String>,
    /// Whether the member has refused this command's access token.
    #[serde(skip)]
    pub(crate) refuses_token: bool,
    /// Whether the queried node has lacked contact with the member for a few minutes at most.
    #[serde(skip)]
    pub(crate) is_absence_short: bool,
    /// Whether the member serves reads and writes.
    pub(crate) ready: Option<bool>,
    /// The reason why the member is not ready.
    #[serde(rename = "reason")]
    pub(crate) not_ready_reason: Option<String>,
    pub(crate) warnings: Vec<Warning>,
    /// Whether this is the node that the membership was fetched from.
    #[serde(rename = "asked")]
    pub(crate) is_queried_node: bool,
    pub(crate) keys: Option<u64>,
    pub(crate) tombstones: Option<u64>,
    /// The number of keys with more than one value. Omitted if the member reports none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) conflicts: Option<u64>,
    /// The IDs of the member's cluster secrets. Omitted if it does not report them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) secrets: Option<SecretsView>,
    /// The member's values of the settings that must be equal on all members. Omitted if it does not report them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) settings: BTreeMap<String, String>,
    /// The progress of the scrub, which reads the store in the background to find damaged records.
    pub(crate) scrub: Option<ScrubView>,
    /// The records that the member has lost, and the state of their recovery.
    pub(crate) damage: Option<DamageView>,
    /// Whether the member rejects new values because its disk is nearly full.
    pub(crate) disk_nearly_full: bool,
    /// The size of the member's quarantine file, or 0 if it has none.
    pub(crate) quarantine_bytes: u64,
    /// The root hash of the member's Merkle tree. Equal roots mean equal data.
    pub(crate) root: Option<String>,
    /// The time at which the member was last verified in sync with the queried node, in RFC 3339 format.
    #[serde(rename = "last_identical")]
    pub(crate) last_verified_in_sync: Option<String>,
    /// How far the member's timestamps are ahead of the queried node's clock. A skew of up to 5 s is reported
    /// as 0.
    pub(crate) clock_ahead_ms: u64,
    /// `running` while the queried node has a repair session with the member.
    #[serde(rename = "repair")]
    pub(crate) repair_state: Option<String>,
    /// The method and progress of the running repair, such as `bulk 25 %`.
    #[serde(skip)]
    pub(crate) repair_progress: Option<String>,
    /// The member's HTTP address.
    pub(crate) http: Option<String>,
    /// The member's gossip address.
    pub(crate) gossip: Option<String>,
    /// The member's progress in garbage-collecting tombstones. The API calls this `Forgetting`.
    #[serde(rename = "forgetting")]
    pub(crate) gc: Option<Forgetting>,
    /// The name of each peer that refuses this member's connections, and the reason that it gives.
    #[serde(skip)]
    pub(crate) refused_by: Vec<(String, String)>,
    /// The Mangrove version that the member runs.
    pub(crate) version: Option<String>,
}

impl MemberRow {
    /// Returns a row for each member in `view`, plus a row for the queried node if it is not a member.
    pub(crate) fn from_cluster_view(view: &ClusterView) -> Vec<Self> {
        let mut rows: Vec<Self> = view.members.iter().map(|member| Self::from_member(member, view)).collect();
        if !rows.iter().any(|row| row.is_queried_node) {
            rows.push(Self::from_non_member(view));
        }
        rows
    }

    fn from_member(member: &MemberView, view: &ClusterView) -> Self {
        Self {
            id: member.id.to_string(),
            name: member.name.clone(),
            zone: member.zone.clone(),
            liveness: liveness_name(member.liveness).to_owned(),
            leaving: member.leaving,
            is_queried_node: member.id == view.node.id,
            is_absence_short: absence_ms(member, view) <= SHORT_ABSENCE_MS_MAX,
            root: member.root.clone(),
            last_verified_in_sync: member.last_identical.clone(),
            clock_ahead_ms: member.clock_ahead_ms,
            repair_state: member.repair.clone(),
            http: member.http.clone(),
            gossip: member.gossip.clone(),
            ..Self::default()
        }
    }

    /// Returns the row for a queried node that has not joined a cluster yet or has been removed.
    fn from_non_member(view: &ClusterView) -> Self {
        let queried_node = &view.node;
        Self {
            id: queried_node.id.to_string(),
            name: queried_node.name.clone(),
            liveness: if view.cluster.is_none() { "not joined" } else { LIVENESS_REMOVED }.to_owned(),
            is_queried_node: true,
            http: Some(queried_node.http.clone()),
            gossip: Some(queried_node.gossip.clone()),
            ..Self::default()
        }
    }

    /// Fills in the status that the member reported about itself.
    pub(crate) fn apply_self_report(&mut self, self_report: &ClusterView) {
        self.responded = true;
        if let Some(own) = self_report.own() {
            self.zone = own.zone.clone();
        }
        self.ready = self_report.node.ready;
        self.not_ready_reason = self_report.node.reason.clone();
        self.warnings = self_report.node.warnings.clone();
        self.keys = Some(self_report.keys);
        self.tombstones = Some(self_report.tombstones);
        self.conflicts = self_report.conflicts;
        self.secrets = self_report.secrets.clone();
        self.settings = self_report.settings.clone();
        self.scrub = self_report.scrub.clone();
        self.damage = self_report.damage.clone();
        self.disk_nearly_full = self_report.disk_nearly_full;
        self.quarantine_bytes = self_report.quarantine_bytes;
        self.root = Some(self_report.root.clone());
        self.gc = Some(self_report.forgetting.clone());
        let name_and_refusal_reason =
            |member: &MemberView| Some((member.name.clone(), member.refused.clone()?));
        self.refused_by = self_report.members.iter().filter_map(name_and_refusal_reason).collect();
        self.version = Some(self_report.node.version.clone());
    }

    pub(crate) fn is_member(&self) -> bool {
        self.liveness != "left" && self.liveness != LIVENESS_REMOVED
    }

    /// Returns the root if the member itself reported it, and `None` if the member did not respond.
    pub(crate) fn reported_root(&self) -> Option<&str> {
        self.root.as_deref().filter(|_| self.responded)
    }

    /// Decides whether the member is catching up. `is_announced` is what the queried node has last heard, so the report of
    /// a ready member takes precedence.
    pub(crate) fn set_catching_up(&mut self, is_announced: bool) {
        self.catching_up = if self.ready == Some(true) { self.warns_of_catching_up() } else { is_announced };
    }

    pub(crate) fn warns_of_catching_up(&self) -> bool {
        self.warnings.iter().any(|warning| warning.kind == WarningType::CatchingUp.name())
    }

    /// Returns whether the member has had no contact with any other member for a while.
    pub(crate) fn is_isolated(&self) -> bool {
        self.warnings.iter().any(|warning| warning.kind == WarningType::Isolated.name())
    }
}

/// Returns the time since the queried node last verified that it is in sync with `member`, by that node's clock. If it
/// never has, the time counts from its own start or from the member's joining, whichever is later.
fn absence_ms(member: &MemberView, view: &ClusterView) -> u64 {
    let to_ms = |time: &Option<String>| {
        u64::try_from(time.as_ref()?.parse::<Timestamp>().ok()?.as_millisecond()).ok()
    };
    // A node is always in sync with itself, so its own entry has its current time.
    let age_ms = |time| Some(to_ms(&view.own()?.last_identical)?.saturating_sub(to_ms(time)?));
    age_ms(&member.last_identical)
        .unwrap_or_else(|| age_ms(&member.joined).unwrap_or(u64::MAX).min(view.node.uptime_ms))
}

/// Returns the name used in both text and JSON output.
pub(crate) fn liveness_name(liveness: Liveness) -> &'static str {
    match liveness {
        Liveness::Alive => "alive",
        Liveness::Suspect => "suspect",
        Liveness::Down => "down",
        Liveness::Left => "left",
        Liveness::Unknown => "unknown",
    }
}

/// Adds a column to a table of `members`, if any of them has a zone.
pub(crate) fn insert_zone_column(members: &[MemberRow], header: &mut Vec<&str>, rows: &mut [Vec<TableCell>]) {
    if members.iter().any(|member| member.zone.is_some()) {
        header.insert(1, "zone");
        for (cells, member) in rows.iter_mut().zip(members) {
            let zone = member.zone.as_deref().unwrap_or(if member.responded { "-" } else { "?" });
            cells.insert(1, TableCell::plain(sanitize(zone)));
        }
    }
}

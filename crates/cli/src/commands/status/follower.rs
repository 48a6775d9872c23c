//! The status of a follower, which `status` shows instead of the member table if the queried node is one.

use api::WarningType;
use client::{ClusterView, FleetView, FollowerView, SlotsView, Warning};
use command::output::{Colour, Screen, format_count, sanitize};
use jiff::Timestamp;
use serde::Serialize;

use super::report::describe_warning;
use crate::views::followers::{describe_failure, describe_fleet, format_staleness};

/// The `follower` field of `status --json`. The serialized field names are a stable interface.
#[derive(Debug, Default, Serialize)]
pub(super) struct FollowerStatus {
    id: String,
    name: String,
    version: String,
    http: String,
    /// Whether the follower serves reads.
    ready: Option<bool>,
    #[serde(rename = "reason")]
    not_ready_reason: Option<String>,
    warnings: Vec<Warning>,
    keys: u64,
    tombstones: u64,
    root: String,
    #[serde(flatten)]
    replication: FollowerView,
    slots: SlotsView,
    /// The prefixes that the follower holds. Omitted if it holds all data.
    #[serde(skip_serializing_if = "Option::is_none")]
    scope: Option<Vec<String>>,
}

impl FollowerStatus {
    pub(super) fn new(
        view: ClusterView,
        replication: FollowerView,
        slots: SlotsView,
        scope: Option<Vec<String>>,
    ) -> Self {
        let ClusterView { node, keys, tombstones, root, .. } = view;
        Self {
            id: node.id.to_string(),
            name: node.name,
            version: node.version,
            http: node.http,
            ready: node.ready,
            not_ready_reason: node.reason,
            warnings: node.warnings,
            keys,
            tombstones,
            root,
            replication,
            slots,
            scope,
        }
    }

    /// Summarizes the follower's state in one line. The line has no times, so it changes only with the state.
    pub(super) fn summarize(&self) -> (Colour, String) {
        let FollowerView { upstream, blocked, resetting, failures, .. } = &self.replication;
        let (colour, state) = match (upstream, failures.last()) {
            (Some(upstream), _) if *resetting => (
                Colour::Yellow,
                format!("follows {upstream}, and is downloading all data again after a reset"),
            ),
            (Some(upstream), _) => (Colour::Green, format!("follows {upstream}")),
            (None, Some(failure)) if *blocked => {
                (Colour::Red, format!("has no upstream and is blocked ({})", failure.reason))
            }
            (None, _) => (Colour::Red, "has no upstream".to_owned()),
        };
        let line = sanitize(&format!("{} {state}", self.name));
        if self.ready == Some(false) { (Colour::Red, line + "; it is not ready") } else { (colour, line) }
    }

    /// Renders the follower's details, followed by the summary and any problems. `fleet` counts the followers
    /// below it.
    pub(super) fn render(
        &self,
        screen: Screen,
        cluster: Option<&str>,
        fleet: Option<&FleetView>,
        now: Timestamp,
    ) -> String {
        let scope = self.scope.as_ref().map(|scope| ("scope", scope.join(", ")));
        let fields = self.fields(cluster).into_iter().chain(scope);
        let mut text: String =
            fields.map(|(label, value)| format!("{label:<11}{}\n", sanitize(&value))).collect();
        text.push('\n');
        let mut push_line = |colour: Colour, line: &str| {
            text += &(screen.paint(colour, &screen.wrap(&sanitize(line), usize::MAX)) + "\n");
        };
        let (colour, summary) = self.summarize();
        push_line(colour, &summary);
        // The warning lists the same failures.
        let no_upstream = self.warnings.iter().find(|warning| warning.kind == WarningType::NoUpstream.name());
        if self.replication.upstream.is_none() && no_upstream.is_none() {
            for failure in &self.replication.failures {
                push_line(Colour::Red, &describe_failure(failure));
            }
        }
        if let Some(reason) = &self.not_ready_reason {
            let cause = no_upstream.and_then(|warning| warning.detail.split_once(": "));
            let without_cause = cause.and_then(|(_, cause)| reason.strip_suffix(cause)?.strip_suffix(": "));
            let reason = without_cause.unwrap_or(reason);
            push_line(Colour::Red, &format!("{} is not ready: {reason}", self.name));
        }
        for warning in &self.warnings {
            push_line(Colour::Yellow, &describe_warning(&self.name, warning, now));
        }
        if let Some(fleet) = fleet {
            text += &(screen.wrap(&format!("below it: {}", describe_fleet(fleet)), usize::MAX) + "\n");
        }
        text
    }

    fn fields(&self, cluster: Option<&str>) -> [(&'static str, String); 9] {
        let FollowerView { seeds, upstream, member, depth, staleness_ms, disconnected_ms, .. } =
            &self.replication;
        let upstream = match (upstream, disconnected_ms) {
            (Some(upstream), _) => upstream.clone(),
            (None, Some(_)) => format!("none for {}", format_staleness(*disconnected_ms)),
            (None, None) => "none".to_owned(),
        };
        let depth = match (depth, member) {
            (Some(depth), Some(member)) => format!("{depth}, below the member at {member}"),
            (Some(depth), None) => depth.to_string(),
            (None, _) => "-".to_owned(),
        };
        let children = match self.slots.max {
            0 => "none (a leaf)".to_owned(),
            max => format!("{} of at most {max} (a relay)", self.slots.used),
        };
        [
            ("follower", self.name.clone()),
            ("cluster", cluster.unwrap_or("unknown").to_owned()),
            ("seeds", seeds.join(", ")),
            ("upstream", upstream),
            ("depth", depth),
            ("staleness", format_staleness(*staleness_ms)),
            ("keys", format_count(self.keys)),
            ("root", if self.root.is_empty() { "?".to_owned() } else { self.root.clone() }),
            ("children", children),
        ]
    }
}

#[cfg(test)]
mod tests {
    use client::UpstreamFailure;

    use super::*;

    fn render(replication: FollowerView) -> String {
        let replication = FollowerView { seeds: vec!["http://a:7710".into()], ..replication };
        let slots = SlotsView { max: 16, used: 2, ..SlotsView::default() };
        let (name, root) = ("f1".to_owned(), "5f3a".to_owned());
        let status =
            FollowerStatus { name, root, keys: 1_204, replication, slots, ..FollowerStatus::default() };
        status.render(Screen::PLAIN, Some("c"), None, Timestamp::UNIX_EPOCH)
    }

    #[test]
    fn renders_connected_relay() {
        insta::assert_snapshot!(render(FollowerView {
            upstream: Some("http://r:7710".into()),
            member: Some("a:7710".into()),
            depth: Some(2),
            staleness_ms: Some(1_500),
            ..FollowerView::default()
        }), @r"
        follower   f1
        cluster    c
        seeds      http://a:7710
        upstream   http://r:7710
        depth      2, below the member at a:7710
        staleness  1.5 s
        keys       1,204
        root       5f3a
        children   2 of at most 16 (a relay)

        f1 follows http://r:7710
        ");
    }

    #[test]
    fn lists_reasons_for_having_no_upstream() {
        let failure = UpstreamFailure {
            url: "http://a:7710".into(),
            reason: "token".into(),
            detail: "revoked\n".into(),
        };
        let text = render(FollowerView {
            disconnected_ms: Some(3 * 86_400_000),
            blocked: true,
            failures: vec![failure],
            ..FollowerView::default()
        });
        assert!(
            text.contains("upstream   none for 3 days\n") && text.contains("staleness  unknown\n"),
            "{text}"
        );
        assert!(
            text.ends_with(
                "f1 has no upstream and is blocked (token)\nhttp://a:7710 (token): revoked\u{fffd}\n"
            ),
            "{text}"
        );
    }
}

//! The status report, and its rendering as a table with a summary and warnings.
//!
//! A *root* is the hash at the top of a member's Merkle tree, so equal roots mean equal data. The *queried
//! node* is the node from which the command fetched the membership.

use std::collections::{BTreeMap, BTreeSet};

use api::TokenExpiry;
use client::{FleetView, Warning};
use command::output::{Colour, Screen, TableCell, format_bytes, pluralize, sanitize};
use jiff::Timestamp;
use serde::Serialize;

use super::credentials::{describe_expiring_tokens, describe_secrets};
use super::follower::FollowerStatus;
use super::gc_warning::{gc_warning, is_majority_alive};
use super::shared_settings::describe_differing_settings;
use super::zones::zone_warnings;
use crate::formats::time::{format_age, format_time_and_age};
use crate::views::followers::describe_fleet;
use crate::views::member_row::{LIVENESS_REMOVED, MemberRow, insert_zone_column};
use crate::views::roster::RosterSummary;

/// The number of characters of a root that the table displays. `--json` has the full root.
const ROOT_DISPLAY_CHARS: usize = 12;

/// The minimum terminal width for displaying exact timestamps.
const EXACT_TIME_WIDTH_MIN: usize = 100;

/// The output of `status --json`.
#[derive(Debug, Serialize)]
pub(super) struct StatusReport {
    pub(super) cluster: Option<String>,
    /// Whether all members responded, are ready and have the same root. It is false if the queried node is
    /// not a member.
    #[serde(rename = "identical")]
    pub(super) all_in_sync: bool,
    /// The time, in RFC 3339 format, up to which every member has every write, according to the queried node.
    pub(super) converged_at: Option<String>,
    /// The members. The list is empty if the queried node is a follower.
    pub(super) members: Vec<MemberRow>,
    /// The connected followers of the cluster, or those below the queried follower. Omitted if there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) fleet: Option<FleetView>,
    /// Omitted if the queried node has no roster, or an empty one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) roster: Option<RosterSummary>,
    /// The access tokens that expire within a week. Omitted if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) expiring_tokens: Vec<TokenExpiry>,
    /// The queried node, if it is a follower.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) follower: Option<FollowerStatus>,
    /// Describes the first endpoint if it was passed over, because it is not a member. Omitted otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) outsider: Option<String>,
    /// The reason why `--watch` got no status. The report is then empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<String>,
}

impl StatusReport {
    pub(super) fn new(cluster: Option<String>, members: Vec<MemberRow>) -> Self {
        let roots: BTreeSet<Option<&str>> =
            members.iter().filter(|row| row.is_member()).map(MemberRow::reported_root).collect();
        let all_ready = members.iter().filter(|row| row.is_member()).all(|row| row.ready != Some(false));
        // A removed node has only stale information about the members.
        let queried_is_member = members.iter().all(|row| !row.is_queried_node || row.is_member());
        let all_in_sync =
            cluster.is_some() && queried_is_member && all_ready && roots.len() == 1 && !roots.contains(&None);
        Self {
            cluster,
            all_in_sync,
            converged_at: None,
            members,
            fleet: None,
            roster: None,
            expiring_tokens: Vec::new(),
            follower: None,
            outsider: None,
            error: None,
        }
    }

    fn current_members(&self) -> impl Iterator<Item = &MemberRow> {
        self.members.iter().filter(|row| row.is_member())
    }

    /// Returns the most common root and the number of members that reported it. Returns `None` if several
    /// members responded and no two share a root.
    fn most_common_root(&self) -> Option<(&str, usize)> {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for root in self.current_members().filter_map(MemberRow::reported_root) {
            *counts.entry(root).or_default() += 1;
        }
        let is_single_member = counts.values().sum::<usize>() == 1;
        counts.into_iter().filter(|(_, count)| is_single_member || *count > 1).max_by_key(|(_, count)| *count)
    }

    /// Renders the member table, followed by the summary and any warnings.
    pub(super) fn render(&self, screen: Screen, now: Timestamp) -> String {
        if let Some(follower) = &self.follower {
            return follower.render(screen, self.cluster.as_deref(), self.fleet.as_ref(), now);
        }
        let common_root = self.most_common_root().map(|(root, _)| root);
        // A narrow terminal has space only for the age, which is more useful than the exact time.
        let (sync_header, format_time): (_, fn(&str, Timestamp) -> String) = match screen.width {
            Some(..EXACT_TIME_WIDTH_MIN) => ("verified in sync", format_age),
            _ => ("last verified in sync", format_time_and_age),
        };
        let mut rows: Vec<_> =
            self.members.iter().map(|row| row.cells(common_root, &|at| format_time(at, now))).collect();
        let mut header = vec!["name", "liveness", "keys", "root", sync_header, "repair", "http"];
        insert_zone_column(&self.members, &mut header, &mut rows);
        let mut text = screen.table(&header, rows) + "\n";
        let mut push_line = |colour: Option<Colour>, line: &str| {
            // Wrap only at the width of the terminal.
            let line = screen.wrap(line, usize::MAX);
            text += &colour.map_or_else(|| line.clone(), |colour| screen.paint(colour, &line));
            text.push('\n');
        };
        let (colour, summary) = self.summarize();
        push_line(Some(colour), &summary);
        let queried_is_removed = self.members.iter().any(|row| row.liveness == LIVENESS_REMOVED);
        let has_peers = self.current_members().count() > 1 && !queried_is_removed;
        if let Some(at) = self.converged_at.as_deref().filter(|_| has_peers) {
            push_line(
                None,
                &format!("all writes up to {} are on every member", format_time_and_age(at, now)),
            );
        }
        if let Some(fleet) = &self.fleet {
            push_line(None, &describe_fleet(fleet));
        }
        if let Some(problems) = self.roster.as_ref().and_then(RosterSummary::describe_problems) {
            push_line(Some(Colour::Yellow), &problems);
        }
        for (colour, line) in self.notices() {
            push_line(Some(colour), &line);
        }
        for row in &self.members {
            if let Some(error) = &row.tls_error {
                push_line(Some(Colour::Red), &format!("{} at {error}", sanitize(&row.name)));
            }
        }
        for row in self.members.iter().filter(|row| row.ready == Some(false)) {
            let reason = row.not_ready_reason.as_deref().unwrap_or("no reason given");
            push_line(
                Some(Colour::Red),
                &format!("{} is not ready: {}", sanitize(&row.name), sanitize(reason)),
            );
        }
        for row in &self.members {
            let lines =
                [row.disk_warning(), row.damage_warning(now), row.clock_warning(), row.quarantine_warning()];
            row.reported_warnings(now)
                .chain(lines.into_iter().flatten())
                .for_each(|line| push_line(Some(Colour::Yellow), &line));
        }
        for (row, peer, reason) in self
            .members
            .iter()
            .flat_map(|row| row.refused_by.iter().map(move |(peer, reason)| (row, peer, reason)))
        {
            let line = format!(
                "{} cannot connect to {}, which blocks tombstone collection: {}; run the same version on both",
                sanitize(&row.name),
                sanitize(peer),
                sanitize(reason)
            );
            push_line(Some(Colour::Red), &line);
        }
        // A removed node does not know the state of garbage collection in the cluster. Only the queried
        // node's row can have `LIVENESS_REMOVED`.
        let lines = [
            self.lost_majority(),
            self.briefly_down_members(),
            self.down_members_advice(),
            gc_warning(&self.members, now),
        ];
        let zone_lines = zone_warnings(&Vec::from_iter(self.current_members()));
        for line in lines.iter().flatten().chain(&zone_lines).filter(|_| !queried_is_removed) {
            push_line(Some(Colour::Yellow), line);
        }
        text
    }

    /// Returns the lines about conflicts, settings, credentials and an endpoint that is not a member.
    pub(super) fn notices(&self) -> Vec<(Colour, String)> {
        let conflicts = self.current_members().filter_map(|row| row.conflicts).max().map(|count| {
            let keys = pluralize(count, "key has", "keys have");
            format!("{keys} conflicting values; the dashboard's page Conflicts lists them")
        });
        let warnings = self
            .outsider
            .clone()
            .into_iter()
            .chain(conflicts)
            .chain(describe_differing_settings(self.current_members()))
            .chain(describe_expiring_tokens(&self.expiring_tokens));
        let secrets = describe_secrets(&Vec::from_iter(self.current_members()));
        warnings.map(|line| (Colour::Yellow, line)).chain(secrets).collect()
    }

    fn lost_majority(&self) -> Option<String> {
        if is_majority_alive(&self.members) {
            return None;
        }
        let name = sanitize(&self.current_members().find(|row| row.is_queried_node)?.name);
        Some(format!(
            "{name} reaches no majority of the members, so conditions, locks and quorum requests fail there"
        ))
    }

    /// A member that responded to this command is running, so it is left out.
    fn down_member_names(&self, is_absence_short: bool) -> Vec<String> {
        let down = self.members.iter().filter(|row| row.liveness == "down" && !row.responded);
        down.filter(|row| row.is_absence_short == is_absence_short).map(|row| sanitize(&row.name)).collect()
    }

    fn briefly_down_members(&self) -> Option<String> {
        let names = self.down_member_names(true);
        let verb = if names.len() == 1 { "is" } else { "are" };
        (!names.is_empty()).then(|| {
            format!("{} {verb} down. A member catches up by itself when it returns", names.join(", "))
        })
    }

    /// Explains what to do about the members that have been down for a while.
    fn down_members_advice(&self) -> Option<String> {
        let names = self.down_member_names(false);
        let (verb, evict) = match names.as_slice() {
            [] => return None,
            [name] => ("is", format!("mangrove evict {name}")),
            _ => ("are", "mangrove evict NAME".to_owned()),
        };
        let removal = if is_majority_alive(&self.members) {
            format!("remove it with `{evict}`; members that run with --evict-after do that by themselves")
        } else {
            format!("remove it with `{evict} --force` (too few members remain for a majority)")
        };
        Some(format!(
            "{} {verb} down. If a member is permanently gone, as after scaling down, and not merely cut off, {removal}",
            names.join(", ")
        ))
    }

    /// Summarizes the state of the cluster in one line.
    pub(super) fn summarize(&self) -> (Colour, String) {
        if let Some(follower) = &self.follower {
            return follower.summarize();
        }
        let total = self.current_members().count();
        let unreachable: Vec<String> =
            self.current_members().filter(|row| !row.responded).map(|row| sanitize(&row.name)).collect();
        if self.cluster.is_none() {
            return (Colour::Yellow, "not a member of a cluster yet".to_owned());
        }
        if let Some(removed) = self.members.iter().find(|row| row.liveness == LIVENESS_REMOVED) {
            let name = sanitize(&removed.name);
            let message = format!(
                "{name} is no longer a member, so its view of the cluster is stale: query a current member with --endpoint"
            );
            return (Colour::Red, message);
        }
        if self.all_in_sync && total == 1 {
            return (Colour::Green, "one member: nothing to compare with".to_owned());
        }
        if self.all_in_sync {
            return (Colour::Green, format!("all {total} roots are equal: the members hold the same data"));
        }
        let responded = total - unreachable.len();
        let roots_summary = match self.most_common_root() {
            _ if responded < 2 && responded < total => "no roots can be compared".to_owned(),
            None if responded < total => format!("the other {responded} roots differ"),
            Some((_, equal_count)) => format!("{equal_count} of {total} roots are equal"),
            None => format!("the {total} roots differ"),
        };
        let catching_up: Vec<String> =
            self.current_members().filter(|row| row.catching_up).map(|row| sanitize(&row.name)).collect();
        let roots_summary = match catching_up.as_slice() {
            [] => roots_summary,
            [name] => format!("{roots_summary}; {name} is catching up"),
            names => format!("{roots_summary}; {} are catching up", names.join(", ")),
        };
        if unreachable.is_empty() && self.current_members().any(|row| row.ready == Some(false)) {
            return (Colour::Red, roots_summary);
        }
        if unreachable.is_empty() && self.current_members().any(MemberRow::is_isolated) {
            return (Colour::Red, format!("{roots_summary}, and repair cannot reach an isolated member"));
        }
        if unreachable.is_empty() && !catching_up.is_empty() {
            return (Colour::Yellow, roots_summary);
        }
        if unreachable.is_empty() {
            return (Colour::Yellow, format!("{roots_summary}; repair will bring them in sync"));
        }
        let explanation = if unreachable.len() == 1 {
            "is unreachable: its key count is unknown and its root may be stale"
        } else {
            "are unreachable: their key counts are unknown and their roots may be stale"
        };
        (Colour::Red, format!("{} {explanation}; {roots_summary}", unreachable.join(", ")))
    }
}

/// Describes a warning that the node `name` reports about itself.
pub(super) fn describe_warning(name: &str, warning: &Warning, now: Timestamp) -> String {
    let since_suffix = warning
        .since
        .as_deref()
        .map_or_else(String::new, |at| format!(" that began {}", format_time_and_age(at, now)));
    format!("{} has a warning{since_suffix}: {}", sanitize(name), sanitize(&warning.detail))
}

impl MemberRow {
    /// Returns the table cells of this row. `common_root` is the most common root in the cluster.
    fn cells(&self, common_root: Option<&str>, format_time: &dyn Fn(&str) -> String) -> Vec<TableCell> {
        let name = sanitize(&self.name);
        let liveness_colour = match self.liveness.as_str() {
            "alive" => Colour::Green,
            "suspect" => Colour::Yellow,
            _ => Colour::Red,
        };
        let last_sync = match &self.last_verified_in_sync {
            _ if self.is_queried_node => "(queried node)".to_owned(),
            Some(time) => format_time(time),
            None => "never".to_owned(),
        };
        vec![
            TableCell::plain(name),
            match self.ready {
                _ if self.leaving => {
                    TableCell::coloured(Colour::Yellow, format!("{}, leaving", sanitize(&self.liveness)))
                }
                _ if self.catching_up => {
                    TableCell::coloured(Colour::Yellow, format!("{}, catching up", sanitize(&self.liveness)))
                }
                Some(false) => {
                    TableCell::coloured(Colour::Red, format!("{}, not ready", sanitize(&self.liveness)))
                }
                _ => TableCell::coloured(liveness_colour, sanitize(&self.liveness)),
            },
            TableCell::plain(self.keys.map_or_else(|| "?".to_owned(), |keys| keys.to_string())),
            self.root_cell(common_root),
            TableCell::plain(last_sync),
            TableCell::plain(self.format_repair()),
            TableCell::plain(self.http.as_deref().map_or_else(|| "?".to_owned(), sanitize)),
        ]
    }

    fn reported_warnings(&self, now: Timestamp) -> impl Iterator<Item = String> {
        self.warnings.iter().map(move |warning| describe_warning(&self.name, warning, now))
    }

    fn disk_warning(&self) -> Option<String> {
        let name = sanitize(&self.name);
        self.disk_nearly_full.then(|| {
            format!(
                "the disk of {name} is nearly full: it refuses new values, and accepts only deletes and \
                 repair traffic"
            )
        })
    }

    /// Describes the records that the member has lost since it started, and the progress of their recovery.
    fn damage_warning(&self, now: Timestamp) -> Option<String> {
        let damage = self.damage.as_ref()?;
        let found_at =
            damage.found_at.as_deref().map_or_else(|| "?".to_owned(), |at| format_time_and_age(at, now));
        // `healed` means that recovery has finished. `held_again` counts the records that were recovered from
        // other members, and `held_by_none` counts the records that no other member had.
        let recovery = match (damage.healed, damage.held_by_none) {
            // The runbook quotes this text. It means that recovery has not finished.
            (false, _) => "not healed yet".to_owned(),
            // The number of lost records is unknown, for example because the whole store was moved aside.
            (true, _) if damage.records == 0 => "recovered from other members".to_owned(),
            (true, 0) => "all records were recovered from other members".to_owned(),
            (true, unrecoverable) => {
                format!(
                    "{} recovered from other members, {unrecoverable} not found on any other member",
                    damage.held_again
                )
            }
        };
        // `kept_in` is the file that preserves the damaged bytes.
        let location = damage.kept_in.as_deref().map_or_else(String::new, |file| {
            format!("; the damaged bytes are saved in {} on that node", sanitize(file))
        });
        Some(format!(
            "{} detected lost records {found_at}: {}; {recovery}{location}",
            sanitize(&self.name),
            sanitize(&damage.what)
        ))
    }

    fn quarantine_warning(&self) -> Option<String> {
        (self.quarantine_bytes > 0).then(|| {
            format!(
                "{} has {} in quarantine, with writes that the cluster may lack: run `mangrove quarantine import DATA-DIR` on \
                 its machine, and then move the files `quarantine` and `imported-from-quarantine` out of that directory",
                sanitize(&self.name),
                format_bytes(self.quarantine_bytes)
            )
        })
    }

    fn clock_warning(&self) -> Option<String> {
        let seconds_ahead = self.clock_ahead_ms.div_ceil(1_000);
        let name = sanitize(&self.name);
        // The runbook quotes this message. "The asked node" is the queried node.
        (seconds_ahead > 0).then(|| {
            format!(
                "timestamps from {name} were {seconds_ahead} s ahead of the asked node's clock; check both clocks"
            )
        })
    }

    fn format_repair(&self) -> String {
        let state = self.repair_state.as_deref().map_or_else(|| "-".to_owned(), sanitize);
        match &self.repair_progress {
            Some(progress) => format!("{state}, {progress}"),
            None => state,
        }
    }

    fn root_cell(&self, common_root: Option<&str>) -> TableCell {
        let Some(root) = self.root.as_deref().filter(|root| !root.is_empty()) else {
            return TableCell::coloured(Colour::Yellow, "?");
        };
        let matches_common = common_root == Some(root);
        let short_root: String = sanitize(root).chars().take(ROOT_DISPLAY_CHARS).collect();
        let symbol = if matches_common { "=" } else { "≠" };
        let stale_suffix = if self.responded { "" } else { " (stale)" };
        let colour = if matches_common && self.responded { Colour::Green } else { Colour::Yellow };
        TableCell::coloured(colour, format!("{short_root} {symbol}{stale_suffix}"))
    }
}

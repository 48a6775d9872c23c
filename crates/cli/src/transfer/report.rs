//! Counts and renders what an import has done, or would do, with the values of a file.

use api::{DRY_RUN_CHANGES_MAX, Skipped};
use client::{Changed, Imported, Refused};
use command::output::{self, Colour, Screen, TableCell, pluralize, sanitize};
use serde::Serialize;

use super::locks::{LOCK_REASON, POSSIBLE_LOCK_REASON};
use super::source::DumpReport;

/// The report holds this many refused keys, and as many skipped ones. Further or longer keys go to stderr at once.
const LISTED_KEYS_MAX: usize = 1_000;
const LISTED_KEY_CHARS_MAX: usize = 16 << 10;

/// The output of `import FILE --json`.
#[derive(Debug, Default, Serialize)]
pub(crate) struct ImportReport {
    /// The number of keys processed.
    pub(super) entries: u64,
    /// The number of values in those keys, whatever their outcome.
    #[serde(rename = "total")]
    pub(super) total_values: u64,
    /// The number of values with each outcome. `brought` counts missing values that were written, and `there`
    /// counts values that were already present.
    #[serde(flatten)]
    pub(crate) outcomes: Imported,
    /// The number of refused entries. Only the first `LISTED_KEYS_MAX` are listed.
    pub(crate) refused_entries: u64,
    /// The number of skipped keys that may hold data.
    #[serde(skip)]
    pub(crate) possible_locks: u64,
    /// The number of keys that the restore deleted because they were added after the export.
    #[serde(rename = "deleted_added")]
    pub(crate) added_keys_deleted: u64,
    /// The number of access tokens that `--tokens` has imported or found present.
    pub(crate) tokens: u64,
    /// The number of access tokens whose names belong to newer tokens.
    pub(crate) tokens_replaced: u64,
    /// The number of access tokens that were skipped because `--tokens` is not set.
    pub(super) tokens_skipped: u64,
    /// The number of quotas among the keys.
    pub(super) quotas: u64,
    #[serde(flatten)]
    pub(crate) dump: Option<DumpReport>,
    #[serde(skip)]
    pub(crate) empty_result_hint: Option<String>,
    /// The prefix that the import covered.
    #[serde(skip)]
    pub(crate) prefix: Vec<u8>,
    /// Whether the file comes from Consul or etcd, so that every key that it loses is named.
    #[serde(skip)]
    pub(super) is_migration: bool,
}

impl ImportReport {
    pub(super) fn record_processed(&mut self, entries: u64, values: u64) {
        self.entries += entries;
        self.total_values += values;
    }

    /// Adds the node's response for one chunk to the totals.
    pub(super) fn merge_response(&mut self, imported: Imported) {
        let Imported {
            brought: missing_written,
            brought_back,
            there: already_present,
            restored,
            newer,
            deleted,
            expired,
            locked,
            skipped,
            refused,
            changes,
        } = imported;
        let outcomes = &mut self.outcomes;
        outcomes.brought += missing_written;
        outcomes.brought_back += brought_back;
        outcomes.there += already_present;
        outcomes.restored += restored;
        outcomes.newer += newer;
        outcomes.deleted += deleted;
        outcomes.expired += expired;
        outcomes.locked += locked;
        self.record_changes(changes);
        skipped.into_iter().for_each(|skipped| self.record_skip(skipped));
        refused.into_iter().for_each(|refusal| self.record_refusal(refusal));
    }

    /// Records the keys that a dry run would write or delete, up to `DRY_RUN_CHANGES_MAX` in total.
    pub(crate) fn record_changes(&mut self, changes: impl IntoIterator<Item = Changed>) {
        let free_slots = DRY_RUN_CHANGES_MAX.saturating_sub(self.outcomes.changes.len());
        self.outcomes.changes.extend(changes.into_iter().take(free_slots));
    }

    pub(super) fn record_refusal(&mut self, refused: Refused) {
        self.refused_entries += 1;
        if self.outcomes.refused.len() < LISTED_KEYS_MAX && refused.key.len() <= LISTED_KEY_CHARS_MAX {
            self.outcomes.refused.push(refused);
        } else {
            output::print_stderr(&describe_refusal(&refused));
        }
    }

    pub(crate) fn record_skip(&mut self, skipped: Skipped) {
        if !self.is_migration && !matches!(skipped.reason.as_str(), Skipped::LOCKED | Skipped::POSSIBLE_LOCK)
        {
            return;
        }
        self.possible_locks += u64::from(skipped.reason == Skipped::POSSIBLE_LOCK);
        if self.outcomes.skipped.len() < LISTED_KEYS_MAX {
            self.outcomes.skipped.push(skipped);
        } else {
            output::print_stderr(&describe_skip(&skipped));
        }
    }

    pub(super) fn written_count(&self) -> u64 {
        self.outcomes.brought + self.outcomes.brought_back + self.outcomes.restored
    }

    pub(crate) fn describe_progress(&self, dry_run: bool) -> String {
        let (values, keys) =
            (pluralize(self.total_values, "value", "values"), pluralize(self.entries, "key", "keys"));
        let (written, already_present) = (self.written_count(), self.outcomes.there);
        let verb = if dry_run { "to be written" } else { "written" };
        format!("{values} processed ({keys}), {written} {verb}, {already_present} already present")
    }

    /// Describes which later writes and deletes a restore would undo. Returns `None` if the restore only adds
    /// missing values.
    pub(crate) fn describe_destructive_changes(&self) -> Option<String> {
        let Imported { restored, brought_back, .. } = self.outcomes;
        let parts = [
            (restored, "writes", "over newer ones", "value", "values"),
            (brought_back, "brings back", "deleted since the export", "value", "values"),
            (self.added_keys_deleted, "deletes", "added since the export", "key", "keys"),
        ];
        let describe = |&(count, verb, qualifier, singular, plural): &(u64, &str, &str, &str, &str)| {
            (count > 0).then(|| format!("{verb} {} {qualifier}", pluralize(count, singular, plural)))
        };
        let parts: Vec<String> = parts.iter().filter_map(describe).collect();
        (!parts.is_empty()).then(|| format!("this {} (--dry-run lists them)", parts.join(", ")))
    }

    /// Renders the final report. The counts of all outcomes add up to the number of values processed.
    pub(crate) fn render(&self, dry_run: bool, screen: Screen) -> String {
        let Imported { newer, deleted, expired, locked, skipped, refused, .. } = &self.outcomes;
        let mut lines = vec![screen.paint(Colour::Green, &self.describe_progress(dry_run))];
        let mut add_line = |count: u64, label: &str| {
            if count > 0 {
                lines.push(format!("{} {label}", pluralize(count, "value", "values")));
            }
        };
        let when = if self.dump.is_some() { "in this cluster" } else { "since the export" };
        add_line(*newer, "skipped: the key has another value; pass --restore to overwrite it");
        add_line(*deleted, &format!("skipped: deleted {when}; pass --bring-back to write deleted values"));
        add_line(*expired, "skipped: expired");
        add_line(*locked, "skipped: locked");
        let not_refused = self.written_count() + self.outcomes.there + newer + deleted + expired + locked;
        add_line(self.total_values.saturating_sub(not_refused), "skipped: refused");
        if self.quotas > 0 {
            lines.push(format!("the keys include {}", pluralize(self.quotas, "quota", "quotas")));
        }
        let token_outcomes = [
            (self.tokens, if dry_run { "to be imported" } else { "imported" }),
            (self.tokens_replaced, "skipped: the name belongs to a newer token"),
            (self.tokens_skipped, "skipped: pass --tokens to import access tokens"),
        ];
        for (count, outcome) in token_outcomes.into_iter().filter(|(count, _)| *count > 0) {
            lines.push(format!("{} {outcome}", pluralize(count, "access token", "access tokens")));
        }
        if self.added_keys_deleted > 0 {
            let (verb, keys) = (if dry_run { "to be deleted" } else { "deleted" }, self.added_keys_deleted);
            lines.push(format!("{verb}: {} added since the export", pluralize(keys, "key", "keys")));
        }
        let warnings = self.dump.iter().flat_map(DumpReport::warnings);
        lines.extend(warnings.map(|line| screen.paint(Colour::Yellow, &line)));
        lines.extend(skipped.iter().map(|skipped| screen.paint(Colour::Yellow, &describe_skip(skipped))));
        lines.extend(refused.iter().map(|refusal| screen.paint(Colour::Red, &describe_refusal(refusal))));
        self.changes_table(screen) + &lines.join("\n") + "\n"
    }

    /// Renders a table of the keys that would change, or an empty string if none are listed.
    fn changes_table(&self, screen: Screen) -> String {
        let changes = &self.outcomes.changes;
        if changes.is_empty() {
            return String::new();
        }
        let describe_change = |change: &str| match change {
            "brought" => "written: missing from the cluster".to_owned(),
            "brought_back" => "brought back: deleted since the export".to_owned(),
            "restored" => "restored: overwrites a newer value".to_owned(),
            DELETED_CHANGE_LABEL => "deleted: added since the export".to_owned(),
            other => sanitize(other),
        };
        let mut rows: Vec<_> = changes
            .iter()
            .map(|changed| (sanitize(&changed.key), describe_change(&changed.change)))
            .collect();
        rows.sort();
        let rows =
            rows.into_iter().map(|(key, change)| vec![TableCell::plain(key), TableCell::plain(change)]);
        let table = screen.table(&["key", "change"], rows.collect());
        let truncation_note = if changes.len() < DRY_RUN_CHANGES_MAX {
            ""
        } else {
            "the list is truncated; more keys may change\n"
        };
        format!("{table}{truncation_note}\n")
    }
}

fn describe_refusal(Refused { key, reason }: &Refused) -> String {
    sanitize(&format!("refused: {key}: {reason}"))
}

pub(crate) fn describe_skip(Skipped { key, reason, .. }: &Skipped) -> String {
    let reason = match reason.as_str() {
        Skipped::LOCKED => LOCK_REASON,
        Skipped::POSSIBLE_LOCK => POSSIBLE_LOCK_REASON,
        Skipped::NEWER => "the key has another value",
        Skipped::DELETED => "the key was deleted",
        other => other,
    };
    sanitize(&format!("skipped: {key}: {reason}"))
}

/// The change label for a key that `--delete-added` deletes.
pub(crate) const DELETED_CHANGE_LABEL: &str = "deleted";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_accounts_for_every_value_and_suggests_flags() {
        let refused = vec![Refused { key: "a%20b".into(), reason: "too long".into() }];
        let mut report = ImportReport::default();
        report.record_processed(12, 14);
        report.merge_response(Imported { brought: 2, there: 7, deleted: 3, refused, ..Imported::default() });
        insta::assert_snapshot!(report.render(false, Screen::PLAIN), @r"
        14 values processed (12 keys), 2 written, 7 already present
        3 values skipped: deleted since the export; pass --bring-back to write deleted values
        2 values skipped: refused
        refused: a%20b: too long
        ");
        assert_eq!(report.describe_destructive_changes(), None);
    }

    #[test]
    fn dry_run_restore_lists_changed_keys() {
        let change = |key: &str, change: &str| Changed { key: key.into(), change: change.into() };
        let changes = vec![change("app/b", "restored"), change("app/a", "brought_back")];
        let mut report = ImportReport { added_keys_deleted: 1, ..ImportReport::default() };
        report.record_processed(3, 3);
        report.merge_response(Imported {
            restored: 1,
            brought_back: 1,
            there: 1,
            changes,
            ..Imported::default()
        });
        report.record_changes([change("app/new", DELETED_CHANGE_LABEL)]);
        insta::assert_snapshot!(report.render(true, Screen::PLAIN), @r"
        key      change
        app/a    brought back: deleted since the export
        app/b    restored: overwrites a newer value
        app/new  deleted: added since the export

        3 values processed (3 keys), 2 to be written, 1 already present
        to be deleted: 1 key added since the export
        ");
        insta::assert_snapshot!(report.describe_destructive_changes().unwrap(), @"this writes 1 value over newer ones, brings back 1 value deleted since the export, deletes 1 key added since the export (--dry-run lists them)");
    }
}

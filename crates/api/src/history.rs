//! Types for the history of keys, and for undoing changes. Members also exchange them with each other.

use model::Key;
use serde::{Deserialize, Serialize};

use crate::{Content, text};

/// The maximum number of changes on a page.
pub const PAGE_MAX: usize = 1_000;
/// The maximum number of keys that the result of an undo names.
pub const UNDO_KEYS_MAX: usize = 20;

/// Selects changes. The default selects the newest changes of all keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryQuery {
    /// The prefix of the keys, up to 1,024 bytes.
    pub prefix: Vec<u8>,
    /// Whether `prefix` is a whole key.
    pub is_key: bool,
    /// Whether to select only the range deletes that have saved their keys.
    pub range_deletes: bool,
    /// The maximum age of a change.
    pub since: Option<std::time::Duration>,
    /// The `next` of the previous page.
    pub start: Option<u64>,
    /// The number of changes on a page, from 1 to 1,000. The default is 100.
    pub limit: Option<usize>,
}

impl HistoryQuery {
    /// Selects the changes of one key.
    pub fn key(key: &Key) -> Self {
        Self { prefix: key.as_bytes().to_vec(), is_key: true, ..Self::default() }
    }
}

/// One page of the changes that the members have recorded.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct HistoryView {
    /// The changes, newest first by their members' clocks.
    pub changes: Vec<RecordedChange>,
    /// Whether no selected change can be missing: `problems` is empty, and `next` is null.
    pub complete: bool,
    /// One sentence for each reason why changes may be missing.
    pub problems: Vec<String>,
    /// What each member has contributed.
    pub members: Vec<MemberHistory>,
    /// The `start` of the next page, or null on the last page.
    pub next: Option<u64>,
}

/// A write to one key, or a range delete.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct RecordedChange {
    /// The ID with which to undo the change.
    pub id: String,
    /// The time of the change on its member's clock (RFC 3339).
    pub time: String,
    /// The member that accepted the change.
    pub member: String,
    /// The name of the client's access token, or null if the member requires none.
    pub by: Option<String>,
    /// The address of the client, or of the follower or proxy that forwarded its request.
    pub from: Option<String>,
    /// `write`, `delete`, `import`, `undo` or `range-delete`.
    pub action: String,
    /// The key, or the prefix of a range delete, percent-encoded.
    pub key: String,
    /// The number of keys. An interrupted range delete may have deleted fewer.
    pub keys: u64,
    /// The number of those keys whose values were not saved, or have been purged.
    pub unsaved: u64,
    /// The key's values before the change, newest first. Empty for a range delete.
    pub old: Vec<RecordedValue>,
    /// The key's values after the change.
    pub new: Vec<RecordedValue>,
}

impl RecordedChange {
    /// The `action` of a range delete.
    pub const RANGE_DELETE: &str = "range-delete";
}

/// A value as a GET would have returned it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct RecordedValue {
    /// The value, as text if it is valid UTF-8.
    #[serde(flatten)]
    #[cfg_attr(feature = "schema", schema(inline))]
    pub content: Content,
    /// The length of the whole value, in bytes.
    pub size: u64,
    /// Whether only the start of the value is shown. An undo restores all of it.
    pub truncated: bool,
    /// The `Content-Type` that the writer sent.
    pub content_type: Option<String>,
    /// The time at which the value expires (RFC 3339), or null if it never expires.
    pub expires: Option<String>,
}

impl RecordedValue {
    /// Returns the bytes that are shown.
    pub fn bytes(&self) -> &[u8] {
        self.content.text.as_deref().map(str::as_bytes).or(self.content.value.as_deref()).unwrap_or_default()
    }
}

/// The state of one member's history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct MemberHistory {
    /// The member's name.
    pub name: String,
    /// `recording` if it records all selected keys. Otherwise `not-recording`, `unreachable`, `failed` or `removed`.
    pub state: String,
    /// The prefixes that it records, percent-encoded.
    pub prefixes: Vec<String>,
    /// The periods from which it may lack changes.
    pub gaps: Vec<HistoryGap>,
}

impl MemberHistory {
    /// The `state` of a member whose settings exclude some of the selected keys.
    pub const NOT_RECORDING: &str = "not-recording";
}

/// A period from which changes may be missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct HistoryGap {
    /// The start of the period (RFC 3339), or null if it is unknown.
    pub from: Option<String>,
    /// The end of the period (RFC 3339).
    pub until: String,
    /// `not-retained`, `interrupted`, `dropped`, `damaged`, `purged` or `other-prefixes`.
    pub cause: String,
}

/// A request to undo a change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndoRequest {
    /// The ID of the change.
    pub id: String,
    /// Whether to report the outcome without storing anything.
    pub dry_run: bool,
    /// Whether to proceed although members are down. A later write that only they have is concurrent with the undo.
    pub force: bool,
    /// Whether to treat possible locks as data, and to spare only the locks of Mangrove's command and libraries.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub overwrite_possible_locks: bool,
    /// The `next` of the previous response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start: Option<String>,
}

/// The result of an undo, or of its dry run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Undone {
    /// The number of keys that returned to their earlier state.
    pub restored: u64,
    /// The number of keys that already had that state.
    pub unchanged: u64,
    /// The number of keys that were left alone, because they were written or deleted later.
    pub newer: u64,
    /// Up to 20 of the restored keys, percent-encoded.
    pub restored_keys: Vec<String>,
    /// Up to 20 of the keys that were left alone, percent-encoded.
    pub newer_keys: Vec<String>,
    /// The number of keys that were left alone, because they hold a lock or held one then. Omitted if zero.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub locked: u64,
    /// Up to 20 of those keys, percent-encoded. Omitted if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub locked_keys: Vec<String>,
    /// One sentence for each reason why further keys may not have been restored.
    pub problems: Vec<String>,
    /// One sentence for each reason why the undo of a single write may have missed a later delete. Omitted if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The `start` for the next request, or null if the whole change was processed.
    pub next: Option<String>,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

impl Undone {
    /// Adds the result of a later request, and takes its `next`.
    pub fn add(&mut self, mut later: Self) {
        later.problems.retain(|problem| !self.problems.contains(problem));
        self.restored = self.restored.saturating_add(later.restored);
        self.unchanged = self.unchanged.saturating_add(later.unchanged);
        self.newer = self.newer.saturating_add(later.newer);
        self.locked = self.locked.saturating_add(later.locked);
        self.next = later.next;
        for (list, more) in [
            (&mut self.restored_keys, later.restored_keys),
            (&mut self.newer_keys, later.newer_keys),
            (&mut self.locked_keys, later.locked_keys),
            (&mut self.problems, later.problems),
            (&mut self.warnings, later.warnings),
        ] {
            list.extend(more);
            list.truncate(UNDO_KEYS_MAX);
        }
    }
}

/// A request to return keys to their state at an earlier time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoreRequest {
    /// The prefix of the keys, up to 1,024 bytes.
    pub prefix: Vec<u8>,
    /// Whether `prefix` is a whole key.
    pub is_key: bool,
    /// A time (RFC 3339), or the ID of a change, which stands for the moment before it.
    pub to: String,
    /// Whether to report the outcome without storing anything.
    pub dry_run: bool,
    /// Whether to proceed although the history since that time is incomplete.
    pub force: bool,
    /// Whether to treat possible locks as data, and to spare only the locks of Mangrove's command and libraries.
    pub overwrite_possible_locks: bool,
    /// The `next` of the previous response.
    pub start: Option<String>,
}

/// The result of returning keys to an earlier time, or of its dry run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Restored {
    /// The number of keys that got their earlier values.
    pub restored: u64,
    /// The number of keys that were deleted, because they had no value then, or because it has expired.
    pub deleted: u64,
    /// The number of keys that were changed since, but already had their earlier state again.
    pub unchanged: u64,
    /// Up to 20 of the restored keys, percent-encoded.
    pub restored_keys: Vec<String>,
    /// Up to 20 of the deleted keys, percent-encoded.
    pub deleted_keys: Vec<String>,
    /// The number of keys that were left alone, because they hold a lock or held one then. Omitted if zero.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub locked: u64,
    /// Up to 20 of those keys, percent-encoded. Omitted if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub locked_keys: Vec<String>,
    /// One sentence for each reason why keys may not have their earlier state.
    pub problems: Vec<String>,
    /// The `start` for the next request, or null if all keys were processed.
    pub next: Option<String>,
}

impl Restored {
    /// Adds the result of a later request, and takes its `next`.
    pub fn add(&mut self, mut later: Self) {
        self.restored = self.restored.saturating_add(later.restored);
        self.deleted = self.deleted.saturating_add(later.deleted);
        self.locked = self.locked.saturating_add(later.locked);
        self.unchanged = self.unchanged.saturating_add(later.unchanged);
        self.next = later.next;
        later.problems.retain(|problem| !self.problems.contains(problem));
        for (list, more) in [
            (&mut self.restored_keys, later.restored_keys),
            (&mut self.deleted_keys, later.deleted_keys),
            (&mut self.locked_keys, later.locked_keys),
            (&mut self.problems, later.problems),
        ] {
            list.extend(more);
            list.truncate(UNDO_KEYS_MAX);
        }
    }
}

/// The whole values of a key on one side of a change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct RecordedValues {
    /// The values, newest first. Empty if the key had none.
    pub values: Vec<RecordedValue>,
}

/// Selects the values of a key on one side of a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValuesQuery {
    /// The ID of a write to the key, or of a range delete that has saved it.
    pub id: String,
    /// The key.
    pub key: Key,
    /// Whether to select the values after the change, instead of those before it.
    pub after: bool,
}

/// The result of a purge that every member has completed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Purged {
    /// The number of recorded writes and saved keys that were removed.
    pub purged: u64,
}

/// Whether a range delete saves its keys for an undo.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum UndoMode {
    /// It saves them under a new ID.
    #[default]
    On,
    /// It saves them under the ID that an earlier request has returned.
    Continue(String),
    /// It saves nothing.
    Off,
}

/// How a range delete can be undone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct UndoOffer {
    /// The ID with which to undo the delete. Null in a dry run, and if the member saves no deletes.
    pub id: Option<String>,
    /// How long the member keeps the values, in seconds, unless it needs their space.
    pub seconds: u64,
    /// The number of deleted keys that could not be saved. A dry run estimates it.
    pub unsaved: u64,
}

/// The result of one request to delete a range of keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct RangeDeleteOutcome {
    /// The number of keys that were deleted, or that would be deleted in a dry run.
    pub keys: u64,
    /// The start of the range for the next request, or `None` if the whole range was processed.
    #[serde(default, with = "text::next")]
    pub next: Option<Key>,
    /// `None` with [`UndoMode::Off`], or if the range was empty.
    pub undo: Option<UndoOffer>,
}

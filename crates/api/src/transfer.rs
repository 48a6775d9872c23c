//! The response of `/v1/import`, which writes the values of an earlier export to the cluster.
//!
//! The field names use "brought" for "imported". The OpenAPI schema calls the response `ImportView`.

use serde::{Deserialize, Serialize};

/// The maximum number of keys that the response to a dry run lists.
pub const DRY_RUN_CHANGES_MAX: usize = 1_000;

/// The result of an import, or of its dry run. The counters count values, not keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = ImportView))]
pub struct Imported {
    /// The number of imported values that were new to the cluster.
    pub brought: u64,
    /// The number of imported values that recreated keys that were deleted after the export.
    pub brought_back: u64,
    /// The number of values that were skipped because they were already present.
    pub there: u64,
    /// The number of imported values that replaced newer values.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub restored: u64,
    /// The number of values that were skipped because their keys have newer values.
    pub newer: u64,
    /// The number of values that were skipped because their keys were deleted after the export.
    pub deleted: u64,
    /// The number of values that were skipped because they have expired.
    pub expired: u64,
    /// The number of values that were skipped because they are locks, or because their keys hold one.
    #[serde(default)]
    pub locked: u64,
    /// The keys that were left alone as locks. For an export of another cluster, also those that have a newer value or were
    /// deleted. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<Skipped>,
    /// The keys for which the import rejected all values.
    pub refused: Vec<Refused>,
    /// In a dry run, the first 1,000 keys that would be written. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<Changed>,
}

/// A key that an import would write, as reported by a dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = ChangeView))]
pub struct Changed {
    /// The key, percent-encoded in JSON.
    pub key: String,
    /// The type of the change: `brought` (a new value), `brought_back` (recreates a deleted key) or
    /// `restored` (replaces a newer value).
    #[cfg_attr(feature = "schema", schema(value_type = ImportChange))]
    pub change: String,
}

/// The type of change that an import makes to a key. Each value is the name of a counter in `ImportView`.
#[cfg(feature = "schema")]
#[derive(utoipa::ToSchema)]
#[schema(rename_all = "snake_case")]
#[allow(dead_code, reason = "exists only for the OpenAPI schema")]
enum ImportChange {
    Brought,
    BroughtBack,
    Restored,
}

/// A key that an import has left alone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = SkippedView))]
#[non_exhaustive]
pub struct Skipped {
    /// The key, percent-encoded in JSON.
    pub key: String,
    /// `locked` for a lock of Mangrove's command or libraries, `possible_lock` for a value that may be a lock or data, `newer` or
    /// `deleted`. The counter `locked` includes the first two.
    pub reason: String,
}

impl Skipped {
    /// The `reason` of a lock of Mangrove's command or libraries.
    pub const LOCKED: &str = "locked";
    /// The `reason` of a value that may be a lock or data.
    pub const POSSIBLE_LOCK: &str = "possible_lock";
    /// The `reason` of a key that has another value.
    pub const NEWER: &str = "newer";
    /// The `reason` of a key that was deleted.
    pub const DELETED: &str = "deleted";

    /// Names a key with the reason why it was skipped.
    pub fn new(key: &model::Key, reason: &str) -> Self {
        Self { key: key.to_percent(), reason: reason.to_owned() }
    }
}

/// A key whose values an import rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = RefusedView))]
pub struct Refused {
    /// The key, percent-encoded in JSON.
    pub key: String,
    /// The reason for the rejection, as a clause that can be embedded in a sentence.
    pub reason: String,
}

/// The result of recovering the entries of a quarantine file, or of its dry run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = RecoveryView))]
pub struct Recovered {
    /// The result for each entry, in the order of the request. Reserved keys are left out.
    pub keys: Vec<RecoveredKey>,
}

/// The result of recovering one entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct RecoveredKey {
    /// The key, percent-encoded in JSON.
    pub key: String,
    /// The number of concurrent values that the key had before.
    pub siblings: u64,
    /// The outcome for each value, field, element and contribution of the entry, in the order of their write IDs.
    pub values: Vec<RecoveryOutcome>,
    /// The number of stored values, fields, elements and contributions that the entry has removed or reset.
    pub removed: u64,
    /// The outcome of the entry's TTL update, or null if there is none to apply.
    pub ttl: Option<RecoveryOutcome>,
    /// The reason why the key was left unchanged, or null if the entry was accepted.
    pub refused: Option<String>,
    /// Whether the key was left unchanged because it or the entry holds a lock. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub locked: bool,
}

/// What a recovery did with one write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum RecoveryOutcome {
    /// The write was applied.
    Brought,
    /// The cluster already has the write.
    There,
    /// The cluster has replaced or deleted the value since.
    Superseded,
    /// The value has expired.
    Expired,
    /// The increments were skipped, because the counter has compacted their day and may include them.
    Compacted,
}

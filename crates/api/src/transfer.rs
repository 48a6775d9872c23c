//! The response of `/v1/import`.

use serde::{Deserialize, Serialize};

/// The maximum number of keys that the response to a dry run lists.
pub const DRY_RUN_CHANGES_MAX: usize = 1_000;

/// The result of an import, or of its dry run. The counters count values, not keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = ImportView))]
pub struct Imported {
    /// The number of values that were written because the cluster had no record of them.
    pub brought: u64,
    /// The number of values that were written although their keys were deleted after the export.
    pub brought_back: u64,
    /// The number of values that were already present.
    pub there: u64,
    /// The number of values that were written over newer values.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub restored: u64,
    /// The number of values that were skipped because their keys have newer values.
    pub newer: u64,
    /// The number of values that were skipped because their keys were deleted after the export.
    pub deleted: u64,
    /// The number of values that were skipped because they have expired.
    pub expired: u64,
    /// The entries that were rejected entirely.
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
    /// The name of the counter that includes the key's values.
    #[cfg_attr(feature = "schema", schema(value_type = ImportChange))]
    pub change: String,
}

/// The name of an `ImportView` counter of written values.
#[cfg(feature = "schema")]
#[derive(utoipa::ToSchema)]
#[schema(rename_all = "snake_case")]
#[allow(dead_code, reason = "exists only for the OpenAPI schema")]
enum ImportChange {
    Brought,
    BroughtBack,
    Restored,
}

/// An entry that an import rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = RefusedView))]
pub struct Refused {
    /// The key, percent-encoded in JSON.
    pub key: String,
    /// The reason for the rejection, as a clause that can be embedded in a sentence.
    pub reason: String,
}

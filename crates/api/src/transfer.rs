//! What `/v1/import` answers with.

use serde::{Deserialize, Serialize};

/// The most keys that the answer to a dry run names.
pub const DRY_RUN_CHANGES_MAX: usize = 1_000;

/// What became of the values of an import, or would.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = ImportView))]
pub struct Imported {
    /// Written: the cluster had nothing of them.
    pub brought: u64,
    /// Written though their keys had been deleted since.
    pub brought_back: u64,
    /// There already.
    pub there: u64,
    /// Written in place of newer ones, which are gone.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(required))]
    pub restored: u64,
    /// Left out: newer values are there.
    pub newer: u64,
    /// Left out: their keys were deleted since.
    pub deleted: u64,
    /// Left out: they have expired.
    pub expired: u64,
    /// Entries that were not taken, whole.
    pub refused: Vec<Refused>,
    /// In a dry run: the keys that would be written, the first [`DRY_RUN_CHANGES_MAX`] of them. Left out if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<Changed>,
}

/// What an import would do with a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = ChangeView))]
pub struct Changed {
    /// The key, percent-encoded in JSON.
    pub key: String,
    /// The count that includes its values.
    #[cfg_attr(feature = "schema", schema(value_type = ImportChange))]
    pub change: String,
}

/// A count of [`ImportView`] whose values are written.
#[cfg(feature = "schema")]
#[derive(utoipa::ToSchema)]
#[schema(rename_all = "snake_case")]
#[allow(dead_code, reason = "only described")]
enum ImportChange {
    Brought,
    BroughtBack,
    Restored,
}

/// An entry that an import does not take.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = RefusedView))]
pub struct Refused {
    /// Its key, percent-encoded in JSON.
    pub key: String,
    /// Why, as a sentence's end.
    pub reason: String,
}

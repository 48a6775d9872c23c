//! Quotas, which limit the bytes under key prefixes.

use serde::{Deserialize, Serialize};

/// The quotas that the responding member enforces.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct QuotasView {
    /// The quotas, in the order of their prefixes.
    pub quotas: Vec<QuotaView>,
    /// Always empty, because every member applies quotas.
    pub outdated_members: Vec<String>,
    /// Always empty, for the same reason.
    pub unconfirmed_members: Vec<String>,
}

/// The limit of one prefix, and its usage at the responding member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct QuotaView {
    /// The prefix, percent-encoded. The empty prefix matches all keys.
    pub prefix: String,
    /// The limit in bytes.
    pub limit_bytes: u64,
    /// The bytes of the keys that have an unexpired value, and of their records with all siblings.
    pub usage_bytes: u64,
    /// The number of keys that have an unexpired value.
    pub keys: u64,
    /// The bytes of the deleted and expired keys that wait for garbage collection.
    #[serde(default)]
    pub garbage_bytes: u64,
    /// The limit on `garbage_bytes`.
    #[serde(default)]
    pub garbage_limit_bytes: u64,
    /// Whether the member has finished counting the prefix. Until then, `usage_bytes`, `keys` and `garbage_bytes` are too low.
    pub counted: bool,
}

impl QuotaView {
    /// Returns whether at least nine tenths of the limit are used. A limit of 0 is meant to refuse all values, so it is never
    /// nearly full.
    pub fn is_nearly_full(&self) -> bool {
        self.limit_bytes > 0 && u128::from(self.usage_bytes) * 10 >= u128::from(self.limit_bytes) * 9
    }
}

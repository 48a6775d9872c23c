//! Helpers for `#[serde(with = "...")]` that represent values as JSON strings.

use std::fmt::Display;
use std::str::FromStr;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Serializes a value with its `Display` implementation.
pub fn serialize<T: Display, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}

/// Deserializes a value with its `FromStr` implementation.
pub fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
}

/// Represents an optional value as a string or null.
pub mod optional {
    use super::*;

    /// Serializes a value with its `Display` implementation, and `None` as null.
    pub fn serialize<T: Display, S: Serializer>(value: &Option<T>, serializer: S) -> Result<S::Ok, S::Error> {
        match value {
            Some(value) => serializer.collect_str(value),
            None => serializer.serialize_none(),
        }
    }

    /// Deserializes a value with its `FromStr` implementation, and null as `None`.
    pub fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<T>, D::Error> {
        Option::<String>::deserialize(deserializer)?
            .map(|text| text.parse().map_err(D::Error::custom))
            .transpose()
    }
}

/// Represents a `ShownHash` (a hash that is computed with a secret, and is therefore safe to display) in hex.
pub mod hash {
    use model::{ClusterId, ShownHash};

    use super::*;

    // A cluster ID has the same text format as a hash, so these functions reuse its formatting and parsing.

    /// Serializes a hash as 32 hex digits.
    pub fn serialize<S: Serializer>(hash: &ShownHash, serializer: S) -> Result<S::Ok, S::Error> {
        super::serialize(&ClusterId(*hash), serializer)
    }

    /// Deserializes a hash from 32 hex digits.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ShownHash, D::Error> {
        super::deserialize(deserializer).map(|ClusterId(hash)| hash)
    }
}

/// Represents a key as a percent-encoded string.
pub mod key {
    use model::Key;

    use super::*;

    /// Percent-encodes a key.
    pub fn serialize<S: Serializer>(key: &Key, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&key.to_percent())
    }

    /// Decodes a percent-encoded key.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Key, D::Error> {
        let key = Key::from_percent(&String::deserialize(deserializer)?);
        key.map_err(|error| D::Error::custom(format!("invalid key: {error}")))
    }
}

/// Represents the pagination cursor `next` as a percent-encoded key, or as null on the last page.
pub mod next {
    use model::Key;

    use super::*;

    #[derive(Deserialize)]
    pub(super) struct PercentEncodedKey(#[serde(with = "key")] pub Key);

    /// Serializes the cursor.
    pub fn serialize<S: Serializer>(key: &Option<Key>, serializer: S) -> Result<S::Ok, S::Error> {
        key.as_ref().map(Key::to_percent).serialize(serializer)
    }

    /// Deserializes the cursor.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Key>, D::Error> {
        Ok(Option::deserialize(deserializer)?.map(|PercentEncodedKey(key)| key))
    }
}

/// Represents an optional list of keys as an array of percent-encoded strings. `None` has no representation,
/// so the field needs `skip_serializing_if`.
pub(crate) mod keys {
    use model::Key;

    use super::next::PercentEncodedKey;
    use super::*;

    pub fn serialize<S: Serializer>(keys: &Option<Vec<Key>>, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(keys.iter().flatten().map(Key::to_percent))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<Key>>, D::Error> {
        Ok(Some(Vec::deserialize(deserializer)?.into_iter().map(|PercentEncodedKey(key)| key).collect()))
    }
}

/// Represents the bytes of a stored value as a base64 string.
pub mod value {
    use std::sync::LazyLock;

    use base64::Engine;
    use base64::engine::general_purpose::PAD;
    use bytes::Bytes;

    use super::*;

    #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
    static STANDARD: LazyLock<base64::engine::Simd> = LazyLock::new(|| base64::engine::Simd::standard(PAD));
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    static STANDARD: LazyLock<base64::engine::GeneralPurpose> =
        LazyLock::new(|| base64::engine::GeneralPurpose::new(&base64::alphabet::STANDARD, PAD));

    /// Appends a value in base64, without quotes.
    pub fn append_base64(value: &[u8], out: &mut Vec<u8>) {
        let start = out.len();
        out.resize(start + value.len().div_ceil(3) * 4, 0);
        let result = STANDARD.encode_slice(value, out.get_mut(start..).unwrap_or_default());
        debug_assert!(result.is_ok());
    }

    /// Encodes a value in base64.
    pub fn serialize<S: Serializer>(value: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(value))
    }

    /// Decodes a value from base64.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        let value = STANDARD.decode(String::deserialize(deserializer)?);
        value.map(Bytes::from).map_err(|error| D::Error::custom(format!("invalid base64 value: {error}")))
    }

    /// Represents an optional value as a base64 string. `None` has no representation, so the field needs
    /// `skip_serializing_if`.
    pub(crate) mod optional {
        use super::*;

        pub fn serialize<S: Serializer>(value: &Option<Bytes>, serializer: S) -> Result<S::Ok, S::Error> {
            value.as_ref().map(|value| STANDARD.encode(value)).serialize(serializer)
        }

        pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Bytes>, D::Error> {
            super::deserialize(deserializer).map(Some)
        }
    }
}

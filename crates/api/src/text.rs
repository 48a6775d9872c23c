//! Values that JSON has as text, for serde's `with`.

use std::fmt::Display;
use std::str::FromStr;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// As it is displayed.
pub fn serialize<T: Display, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}

/// By its parser.
pub fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
}

/// The same, or null.
pub mod optional {
    use super::*;

    /// As it is displayed.
    pub fn serialize<T: Display, S: Serializer>(value: &Option<T>, serializer: S) -> Result<S::Ok, S::Error> {
        match value {
            Some(value) => serializer.collect_str(value),
            None => serializer.serialize_none(),
        }
    }

    /// By its parser.
    pub fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<T>, D::Error> {
        Option::<String>::deserialize(deserializer)?
            .map(|text| text.parse().map_err(D::Error::custom))
            .transpose()
    }
}

/// Hashes, in hex.
pub mod hash {
    use model::{ClusterId, ShownHash};

    use super::*;

    // A cluster's id has the same form.

    /// As 32 digits.
    pub fn serialize<S: Serializer>(hash: &ShownHash, serializer: S) -> Result<S::Ok, S::Error> {
        super::serialize(&ClusterId(*hash), serializer)
    }

    /// From 32 digits.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ShownHash, D::Error> {
        super::deserialize(deserializer).map(|ClusterId(hash)| hash)
    }
}

/// Keys, percent-encoded.
pub mod key {
    use model::Key;

    use super::*;

    /// Encodes it.
    pub fn serialize<S: Serializer>(key: &Key, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&key.to_percent())
    }

    /// Decodes it.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Key, D::Error> {
        let key = Key::from_percent(&String::deserialize(deserializer)?);
        key.map_err(|error| D::Error::custom(format!("a key: {error}")))
    }
}

/// Where a range goes on: a key, or null.
pub mod next {
    use model::Key;

    use super::*;

    #[derive(Deserialize)]
    pub(super) struct PercentEncodedKey(#[serde(with = "key")] pub Key);

    /// Encodes it.
    pub fn serialize<S: Serializer>(key: &Option<Key>, serializer: S) -> Result<S::Ok, S::Error> {
        key.as_ref().map(Key::to_percent).serialize(serializer)
    }

    /// Decodes it.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Key>, D::Error> {
        Ok(Option::deserialize(deserializer)?.map(|PercentEncodedKey(key)| key))
    }
}

/// Keys in a list that may be left out.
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

/// Values, in base64.
pub mod value {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use bytes::Bytes;

    use super::*;

    /// Encodes it.
    pub fn serialize<S: Serializer>(value: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(value))
    }

    /// Decodes it.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        let value = STANDARD.decode(String::deserialize(deserializer)?);
        value.map(Bytes::from).map_err(|error| D::Error::custom(format!("a value's base64: {error}")))
    }

    /// One that may be left out.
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

//! Values that JSON has as text, for serde's `with`.

use std::fmt::Display;
use std::str::FromStr;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// As it is displayed.
pub fn serialize<T: Display, S: Serializer>(value: &T, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(value)
}

/// By its parser.
pub fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    String::deserialize(from)?.parse().map_err(D::Error::custom)
}

/// The same, or null.
pub mod optional {
    use super::*;

    /// As it is displayed.
    pub fn serialize<T: Display, S: Serializer>(value: &Option<T>, to: S) -> Result<S::Ok, S::Error> {
        match value {
            Some(value) => to.collect_str(value),
            None => to.serialize_none(),
        }
    }

    /// By its parser.
    pub fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<T>, D::Error> {
        Option::<String>::deserialize(from)?.map(|text| text.parse().map_err(D::Error::custom)).transpose()
    }
}

/// Hashes, in hex.
pub mod hash {
    use model::{ClusterId, ShownHash};

    use super::*;

    // A cluster's id has the same form.

    /// As 32 digits.
    pub fn serialize<S: Serializer>(hash: &ShownHash, to: S) -> Result<S::Ok, S::Error> {
        super::serialize(&ClusterId(*hash), to)
    }

    /// From 32 digits.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<ShownHash, D::Error> {
        super::deserialize(from).map(|ClusterId(hash)| hash)
    }
}

/// Keys, percent-encoded.
pub mod key {
    use model::Key;

    use super::*;

    /// Encodes it.
    pub fn serialize<S: Serializer>(key: &Key, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&key.to_percent())
    }

    /// Decodes it.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Key, D::Error> {
        let key = Key::from_percent(&String::deserialize(from)?);
        key.map_err(|error| D::Error::custom(format!("a key: {error}")))
    }
}

/// Where a range goes on: a key, or null.
pub mod next {
    use model::Key;

    use super::*;

    #[derive(Deserialize)]
    pub(super) struct Encoded(#[serde(with = "key")] pub Key);

    /// Encodes it.
    pub fn serialize<S: Serializer>(key: &Option<Key>, to: S) -> Result<S::Ok, S::Error> {
        key.as_ref().map(Key::to_percent).serialize(to)
    }

    /// Decodes it.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Key>, D::Error> {
        Ok(Option::deserialize(from)?.map(|Encoded(key)| key))
    }
}

/// Keys in a list that may be left out.
pub(crate) mod keys {
    use model::Key;

    use super::next::Encoded;
    use super::*;

    pub fn serialize<S: Serializer>(keys: &Option<Vec<Key>>, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(keys.iter().flatten().map(Key::to_percent))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<Key>>, D::Error> {
        Ok(Some(Vec::deserialize(from)?.into_iter().map(|Encoded(key)| key).collect()))
    }
}

/// Values, in base64.
pub mod value {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use bytes::Bytes;

    use super::*;

    /// Encodes it.
    pub fn serialize<S: Serializer>(value: &Bytes, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&STANDARD.encode(value))
    }

    /// Decodes it.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Bytes, D::Error> {
        let value = STANDARD.decode(String::deserialize(from)?);
        value.map(Bytes::from).map_err(|error| D::Error::custom(format!("a value's base64: {error}")))
    }

    /// One that may be left out.
    pub(crate) mod optional {
        use super::*;

        pub fn serialize<S: Serializer>(value: &Option<Bytes>, to: S) -> Result<S::Ok, S::Error> {
            value.as_ref().map(|value| STANDARD.encode(value)).serialize(to)
        }

        pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Bytes>, D::Error> {
            super::deserialize(from).map(Some)
        }
    }
}

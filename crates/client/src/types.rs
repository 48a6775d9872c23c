//! Counters, hashes, sets and TTL updates. Concurrent changes to them merge, so they need no context tokens.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::operations::{OperationKind, OperationRepr};
use api::{COUNTER_CONTENT_TYPE, HASH_CONTENT_TYPE, HashView, Problem, SET_CONTENT_TYPE, SetView};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::Method;
use model::{HowMany, Key, Part, Tags, prefix_to_percent};
use percent_encoding::percent_decode_str;

use crate::client::Client;
use crate::endpoint::{key_target, url_encode, with_parameter};
use crate::error::Error;
use crate::kv::{BatchOptions, ReadOptions, Value, apply_common_options, context_if_not_found};
use crate::send::PreparedRequest;

/// A change to a counter, hash, set or TTL.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Update {
    /// Adds to a counter. A missing key counts as 0.
    Increment {
        /// The amount, which may be negative.
        by: i64,
        /// The time to live, which applies only if the key has none yet.
        initial_ttl: Option<Duration>,
    },
    /// Changes the time to live of an existing key without rewriting its value. `None` removes the TTL.
    SetTtl(Option<Duration>),
    /// Sets one field of a hash.
    SetField {
        /// The name of the field, of at most 1,024 bytes.
        name: Bytes,
        /// The value of the field.
        value: Bytes,
    },
    /// Adds an element of at most 1,024 bytes to a set.
    AddElement(Bytes),
    /// Removes a field or an element. A missing one is not an error.
    Remove(Part),
}

/// The result of an [`Update`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Updated {
    /// The node's value of the counter after an increment.
    pub counter: Option<i64>,
    /// Whether the update has added a field or an element that the key did not have.
    pub created: bool,
    /// The entity tag of the key's value, without quotes, or `None` if no value remains.
    pub etag: Option<String>,
    /// The time at which the value expires (RFC 3339), or `None` if it never expires.
    pub expires: Option<String>,
    /// The fencing token, if a majority has decided the condition. See [`crate::Written::fence`].
    pub fence: Option<u64>,
}

/// Options for an [`Update`]. The fields have the same meaning as in [`crate::PutOptions`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UpdateOptions {
    /// The number of members that must have the update on disk before the node responds.
    pub w: HowMany,
    /// The maximum time to wait for `w` members.
    pub timeout: Option<Duration>,
    /// If set, the update succeeds only if these entity tags match the key's value.
    pub if_match: Option<Tags>,
    /// If set, the update succeeds only if these entity tags do not match the key's value.
    pub if_none_match: Option<Tags>,
}

impl Client {
    /// Adds to a counter, and returns the node's new value. Another node may return the same number.
    ///
    /// # Errors
    /// See [`Client::update`].
    pub async fn increment(&self, key: &Key, by: i64) -> Result<i64, Error> {
        let request = Update::Increment { by, initial_ttl: None }.to_request(key);
        self.send(request).await?.json()
    }

    /// Applies an update, and returns once the node has it on disk. The client never repeats an update that may have
    /// arrived, because an increment would count twice.
    ///
    /// # Errors
    /// See [`Client::put_with`]. The [`Problem`] has the type `wrong-type` if the key holds another type, and
    /// `key-not-found` for [`Update::SetTtl`] on a missing key.
    pub async fn update(
        &self,
        key: &Key,
        update: &Update,
        options: &UpdateOptions,
    ) -> Result<Updated, Error> {
        let UpdateOptions { w, timeout, if_match, if_none_match } = options;
        let request = update.to_request(key);
        let request = apply_common_options(
            request,
            "w",
            *w,
            *timeout,
            None,
            if_match.as_ref(),
            if_none_match.as_ref(),
        )?;
        let response = self.send(request).await?;
        Ok(Updated {
            counter: matches!(update, Update::Increment { .. }).then(|| response.json()).transpose()?,
            created: response.status == 201,
            etag: response.etag().ok(),
            expires: response.expires(),
            fence: response.fence(),
        })
    }

    /// Applies updates in order in one request, and returns one result for each.
    ///
    /// # Errors
    /// See [`Client::batch`].
    pub async fn update_batch(
        &self,
        updates: &[(Key, Update)],
        options: BatchOptions,
    ) -> Result<Vec<Result<Updated, Problem>>, Error> {
        let operations = updates.iter().map(|(key, update)| update.to_operation(key)).collect();
        let (_, results) = self.send_batch(operations, options).await?;
        let mut decoded = Vec::with_capacity(results.len());
        for result in results {
            decoded.push(match result.problem {
                Some(problem) => Err(problem),
                None => Ok(Updated {
                    counter: result.content.text.and_then(|text| text.parse().ok()),
                    created: result.status == 201,
                    etag: result.etag,
                    expires: result.expires,
                    fence: result.fence,
                }),
            });
        }
        Ok(decoded)
    }

    /// Reads the value of one field, or an element if the set has it. Returns `None` if the key or the part is missing.
    ///
    /// # Errors
    /// The [`Problem`] has the type `wrong-type` if the key holds another type.
    pub async fn get_part(
        &self,
        key: &Key,
        part: &Part,
        options: &ReadOptions,
    ) -> Result<Option<Value>, Error> {
        match self.send(options.apply_to(part_request(Method::GET, key, part))?).await {
            Ok(response) => response.value().map(Some),
            Err(error) => context_if_not_found(error).map(|_| None),
        }
    }
}

fn part_request(method: Method, key: &Key, part: &Part) -> PreparedRequest {
    let parameter = format!("{}={}", part.label(), url_encode(part.name()));
    PreparedRequest::new(method, with_parameter(&key_target(key), &parameter))
}

fn format_ttl(ttl: Option<Duration>) -> String {
    ttl.map_or_else(|| "none".to_owned(), |ttl| format!("{}ms", ttl.as_millis()))
}

impl Update {
    fn to_request(&self, key: &Key) -> PreparedRequest {
        let patch = |parameters: String| {
            PreparedRequest::new(Method::PATCH, with_parameter(&key_target(key), &parameters))
        };
        match self {
            Self::Increment { by, initial_ttl: None } => patch(format!("incr={by}")),
            Self::Increment { by, initial_ttl } => {
                patch(format!("incr={by}&ttl={}", format_ttl(*initial_ttl)))
            }
            Self::SetTtl(ttl) => patch(format!("ttl={}", format_ttl(*ttl))),
            Self::SetField { name, value } => PreparedRequest {
                body: value.clone(),
                ..part_request(Method::PUT, key, &Part::Field(name.clone()))
            },
            Self::AddElement(name) => part_request(Method::PUT, key, &Part::Element(name.clone())),
            Self::Remove(part) => part_request(Method::DELETE, key, part),
        }
    }

    fn to_operation(&self, key: &Key) -> OperationRepr {
        use OperationKind::{Delete, Patch, Put};
        let (new, encode) =
            (|kind| OperationRepr::new(kind, key.to_percent()), |name| Some(prefix_to_percent(name)));
        match self {
            Self::Increment { by, initial_ttl } => OperationRepr {
                incr: Some(*by),
                ttl: initial_ttl.map(|ttl| format_ttl(Some(ttl))),
                ..new(Patch)
            },
            Self::SetTtl(ttl) => OperationRepr { ttl: Some(format_ttl(*ttl)), ..new(Patch) },
            Self::SetField { name, value } => {
                OperationRepr { field: encode(name), value: Some(STANDARD.encode(value)), ..new(Put) }
            }
            Self::AddElement(name) => OperationRepr { element: encode(name), ..new(Put) },
            Self::Remove(Part::Field(name)) => OperationRepr { field: encode(name), ..new(Delete) },
            Self::Remove(Part::Element(name)) => OperationRepr { element: encode(name), ..new(Delete) },
        }
    }
}

impl Value {
    /// Returns the number of a counter, or `None` for any other value. Concurrent increments can exceed 64 bits.
    pub fn as_counter(&self) -> Option<i128> {
        self.parse_as(COUNTER_CONTENT_TYPE)
    }

    /// Returns the fields of a hash by name, or `None` for any other value.
    pub fn as_hash(&self) -> Option<BTreeMap<Bytes, Bytes>> {
        let HashView { fields } = self.parse_as(HASH_CONTENT_TYPE)?;
        let decode = |(name, content): (String, api::Content)| {
            Some((decode_name(&name), content.value.or(content.text.map(Bytes::from))?))
        };
        fields.into_iter().map(decode).collect()
    }

    /// Returns the elements of a set, or `None` for any other value.
    pub fn as_set(&self) -> Option<BTreeSet<Bytes>> {
        let SetView { elements } = self.parse_as(SET_CONTENT_TYPE)?;
        Some(elements.iter().map(|name| decode_name(name)).collect())
    }

    fn parse_as<T: serde::de::DeserializeOwned>(&self, content_type: &str) -> Option<T> {
        (self.content_type == content_type).then(|| serde_json::from_slice(&self.bytes).ok())?
    }
}

fn decode_name(name: &str) -> Bytes {
    percent_decode_str(name).collect()
}

//! Reads, writes and deletes of a single key.
//!
//! A key can have several concurrent values, called siblings. A *context token* is an opaque version vector
//! that records which siblings the client has seen. A write that sends the token back replaces exactly those
//! siblings. The token of a response covers only the values that the client has read or written.
//!
//! `HowMany` is a consistency level: the number of members that a read or write must reach.

use std::time::Duration;

use api::{Sibling, SiblingsView};
use bytes::Bytes;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG};
use hyper::{Method, StatusCode};
use model::{HowMany, Key, Tags};

use crate::client::Client;
use crate::endpoint::{key_target, with_parameter};
use crate::error::Error;
use crate::send::{BufferedResponse, PreparedRequest};

const CONTEXT_HEADER: &str = "mangrove-context";
const SIBLINGS_HEADER: &str = "mangrove-siblings";
const FENCE_HEADER: &str = "mangrove-fence";
const EXPIRES_HEADER: &str = "mangrove-expires";

/// The result of a put.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// Whether the key had no value before this write.
    pub created: bool,
    /// The number of siblings that the key has now, including the written value.
    pub siblings: usize,
    /// The written value's entity tag, without quotes.
    pub etag: String,
    /// The context token for the next write. It covers the written value, but no other sibling.
    pub context: Option<String>,
    /// The time at which the value expires (RFC 3339), or `None` if it never expires.
    pub expires: Option<String>,
    /// The *fencing token* of a conditional write that a majority has decided. It exceeds those of the key's earlier
    /// writes, also after a delete or an expiry. A write without a condition, or with local consistency, has none.
    pub fence: Option<u64>,
}

/// The result of a delete.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deleted {
    /// The number of siblings that remain because the context token did not cover them.
    pub siblings: usize,
    /// The context token for the next write. It covers none of the remaining siblings.
    pub context: Option<String>,
    /// The fencing token, if a majority has decided the condition. See [`crate::Written::fence`].
    pub fence: Option<u64>,
}

/// The result of a get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Read {
    /// The value, or the newest one if there are several siblings. It is `None` if the key was deleted or
    /// never written.
    pub value: Option<Value>,
    /// The number of siblings.
    pub siblings: usize,
    /// The context token for the next write. It covers only `value`, so that write keeps all other siblings. A
    /// missing key has a token too.
    pub context: Option<String>,
}

/// A value and its metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    /// The value's bytes.
    pub bytes: Bytes,
    /// The content type that the writer sent, or `application/octet-stream` if it sent none.
    pub content_type: String,
    /// The value's entity tag, without quotes.
    pub etag: String,
    /// The time at which the value expires (RFC 3339), or `None` if it never expires.
    pub expires: Option<String>,
}

/// The result of a HEAD request. It is like [`Read`], but omits the value's bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Headed {
    /// The value's metadata, or `None` if the key was deleted or never written.
    pub head: Option<Head>,
    /// The number of siblings.
    pub siblings: usize,
    /// A context token, as in [`Read`].
    pub context: Option<String>,
}

/// The metadata of a value, as returned by a HEAD request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Head {
    /// The length of the value, in bytes.
    pub size: u64,
    /// The content type that the writer sent, or `application/octet-stream` if it sent none.
    pub content_type: String,
    /// The value's entity tag, without quotes.
    pub etag: String,
    /// The time at which the value expires (RFC 3339), or `None` if it never expires.
    pub expires: Option<String>,
}

/// All siblings of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Siblings {
    /// The siblings, newest first. The list is empty if the key was deleted or never written.
    pub siblings: Vec<Sibling>,
    /// A context token that covers all of the siblings.
    pub context: Option<String>,
}

impl Client {
    /// Stores a value, replacing all values that the node has for the key. Returns once the node has the
    /// write on disk.
    ///
    /// # Errors
    /// The write may have been stored despite any of these errors:
    ///
    /// - [`Error::Decode`].
    /// - [`Error::Unreachable`], if its `sent` field is true.
    /// - [`Error::Problem`], if [`crate::Problem::stored_nothing`] returns `false`.
    pub async fn put(&self, key: &Key, value: impl Into<Bytes>) -> Result<Written, Error> {
        self.put_with(key, value, &PutOptions::default()).await
    }

    /// Like `put`, but with [`PutOptions`].
    ///
    /// # Errors
    /// See [`Client::put`]. A [`crate::Problem`] of type `too-few-copies` means that the write was stored,
    /// but on fewer members than requested. A conditional write can also fail with [`Error::OutcomeUnknown`], or with
    /// the problem `undecided` if no endpoint reaches a majority, in which case nothing was stored.
    pub async fn put_with(
        &self,
        key: &Key,
        value: impl Into<Bytes>,
        options: &PutOptions,
    ) -> Result<Written, Error> {
        let mut request = options.apply_to(PreparedRequest::new(Method::PUT, key_target(key)))?;
        request.body = value.into();
        let response = self.send(request).await?;
        Ok(Written {
            created: response.status == StatusCode::CREATED,
            siblings: response.sibling_count()?,
            etag: response.etag()?,
            context: response.context(),
            expires: response.expires(),
            fence: response.fence(),
        })
    }

    /// Reads a key. A missing key is not an error: the result then has no value.
    pub async fn get(&self, key: &Key) -> Result<Read, Error> {
        self.get_with(key, &ReadOptions::default()).await
    }

    /// Like [`Client::get`], but with [`ReadOptions`].
    pub async fn get_with(&self, key: &Key, options: &ReadOptions) -> Result<Read, Error> {
        match self.send(options.apply_to(PreparedRequest::new(Method::GET, key_target(key)))?).await {
            Ok(response) => parse_read(&response),
            Err(error) => Ok(Read { value: None, siblings: 0, context: context_if_not_found(error)? }),
        }
    }

    /// Reads all siblings of a key. A missing key is not an error: the result then has no siblings.
    pub async fn get_siblings(&self, key: &Key) -> Result<Siblings, Error> {
        self.get_siblings_with(key, &ReadOptions::default()).await
    }

    /// Like `get_siblings`, but with [`ReadOptions`].
    pub async fn get_siblings_with(&self, key: &Key, options: &ReadOptions) -> Result<Siblings, Error> {
        let request = PreparedRequest::new(Method::GET, with_parameter(&key_target(key), "siblings=true"));
        match self.send(options.apply_to(request)?).await {
            Ok(response) => {
                let SiblingsView { siblings, .. } = response.json()?;
                Ok(Siblings { siblings, context: response.context() })
            }
            Err(error) => Ok(Siblings { siblings: Vec::new(), context: context_if_not_found(error)? }),
        }
    }

    /// Reads the metadata of a key's value, without the value itself. A missing key is not an error.
    ///
    /// # Errors
    /// Errors from the node have no problem type or detail, because a HEAD response has no body.
    pub async fn head(&self, key: &Key) -> Result<Headed, Error> {
        match self.send(PreparedRequest::new(Method::HEAD, key_target(key))).await {
            Ok(response) => {
                let size = response.header_str(CONTENT_LENGTH.as_str()).and_then(|size| size.parse().ok());
                let head = Head {
                    size: size
                        .ok_or_else(|| response.decode_error("the Content-Length header is missing"))?,
                    content_type: response.content_type(),
                    etag: response.etag()?,
                    expires: response.expires(),
                };
                Ok(Headed {
                    head: Some(head),
                    siblings: response.sibling_count()?,
                    context: response.context(),
                })
            }
            Err(error) => Ok(Headed { head: None, siblings: 0, context: context_if_not_found(error)? }),
        }
    }

    /// Deletes a key, and returns once the node has the delete on disk.
    ///
    /// With a context token, this deletes exactly the siblings that the token covers. Without one, it deletes
    /// all values that the node has for the key. Deleting a missing key is not an error.
    ///
    /// # Errors
    /// See [`Client::put`].
    pub async fn delete(&self, key: &Key, context: Option<&str>) -> Result<Deleted, Error> {
        let context = context.map(str::to_owned);
        self.delete_with(key, &DeleteOptions { context, ..DeleteOptions::default() }).await
    }

    /// Like `delete`, but with [`DeleteOptions`].
    ///
    /// # Errors
    /// See [`Client::put_with`].
    pub async fn delete_with(&self, key: &Key, options: &DeleteOptions) -> Result<Deleted, Error> {
        let response =
            self.send(options.apply_to(PreparedRequest::new(Method::DELETE, key_target(key)))?).await?;
        Ok(Deleted {
            siblings: response.sibling_count()?,
            context: response.context(),
            fence: response.fence(),
        })
    }
}

/// Decodes a successful GET response.
pub(crate) fn parse_read(response: &BufferedResponse) -> Result<Read, Error> {
    Ok(Read {
        value: Some(response.value()?),
        siblings: response.sibling_count()?,
        context: response.context(),
    })
}

/// Treats a node's 404 as a successful read of a missing key, and returns the context token of its tombstone,
/// if any. All other errors are passed through.
pub(crate) fn context_if_not_found(error: Error) -> Result<Option<String>, Error> {
    match error {
        // A HEAD response has no body, so its `slug` (problem type) is empty.
        Error::Problem(problem)
            if problem.status == 404 && matches!(problem.slug(), "key-not-found" | "") =>
        {
            Ok(problem.context)
        }
        error => Err(error),
    }
}

impl BufferedResponse {
    pub(crate) fn value(&self) -> Result<Value, Error> {
        Ok(Value {
            content_type: self.content_type(),
            etag: self.etag()?,
            expires: self.expires(),
            bytes: self.body.clone(),
        })
    }

    fn header_str(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    pub(crate) fn context(&self) -> Option<String> {
        self.header_str(CONTEXT_HEADER).map(str::to_owned)
    }

    pub(crate) fn expires(&self) -> Option<String> {
        self.header_str(EXPIRES_HEADER).map(str::to_owned)
    }

    pub(crate) fn fence(&self) -> Option<u64> {
        self.header_str(FENCE_HEADER)?.parse().ok()
    }

    pub(crate) fn sibling_count(&self) -> Result<usize, Error> {
        let count = self.header_str(SIBLINGS_HEADER).and_then(|count| count.parse().ok());
        count.ok_or_else(|| self.decode_error("the Mangrove-Siblings header is missing"))
    }

    pub(crate) fn etag(&self) -> Result<String, Error> {
        // A proxy that compresses a response marks its tag as weak.
        let tag = self.header_str(ETAG.as_str()).map(|tag| tag.strip_prefix("W/").unwrap_or(tag));
        let tag = tag.and_then(|tag| tag.strip_prefix('"')?.strip_suffix('"'));
        tag.map(str::to_owned).ok_or_else(|| self.decode_error("the ETag header is missing"))
    }

    fn content_type(&self) -> String {
        self.header_str(CONTENT_TYPE.as_str()).unwrap_or("application/octet-stream").to_owned()
    }
}

/// Options for a put. By default, the value replaces all values that the node has for the key, and the node
/// responds as soon as it has stored the write locally.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PutOptions {
    /// The content type, which is stored with the value and returned by reads.
    pub content_type: Option<String>,
    /// The context token from a read of this key. The write then replaces exactly the siblings that the read
    /// returned. Without a token, it replaces all values that the node has for the key.
    pub context: Option<String>,
    /// The value's time to live, from 1 ms to 100 years, in whole milliseconds. Without a TTL the value never
    /// expires, even if the value that it replaces had one.
    pub ttl: Option<Duration>,
    /// Whether to add the value as a new sibling instead of replacing any. This cannot be combined with
    /// `context`.
    pub add: bool,
    /// The number of members that must have the write on disk before the node responds. A majority decides a condition,
    /// unless this is [`HowMany::ONE`].
    pub w: HowMany,
    /// The maximum time to wait for `w` members, from 1 ms to 20 s. The node's default is 5 s.
    pub timeout: Option<Duration>,
    /// If set, the write succeeds only if these entity tags match the key's newest value. Without `context`, it
    /// then replaces only the siblings that they match.
    pub if_match: Option<Tags>,
    /// If set, the write succeeds only if these entity tags match no sibling. With [`Tags::Any`], the key
    /// must have no value.
    pub if_none_match: Option<Tags>,
}

/// Options for a delete. The fields have the same meaning as in [`PutOptions`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// The context token from a read of this key. Only the siblings that the read returned are deleted.
    /// Without a token, all values that the node has for the key are deleted.
    pub context: Option<String>,
    /// The number of members that must have the delete on disk before the node responds.
    pub w: HowMany,
    /// The maximum time to wait for `w` members.
    pub timeout: Option<Duration>,
    /// If set, the delete succeeds only if these entity tags match the key's newest value. Without `context`, it
    /// then deletes only the siblings that they match.
    pub if_match: Option<Tags>,
    /// If set, the delete succeeds only if these entity tags match no sibling.
    pub if_none_match: Option<Tags>,
}

/// Replication options that apply to all writes of a batch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BatchOptions {
    /// The number of members that must have the writes on disk before the node responds.
    pub w: HowMany,
    /// The maximum time to wait for `w` members, from 1 ms to 20 s. The node's default is 5 s.
    pub timeout: Option<Duration>,
}

/// Options for a read. By default, the node responds from its local data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// The number of members to read from. The node merges their entries into one result. With
    /// [`HowMany::Linearizable`], the read takes effect in one order with the key's conditional writes.
    pub r: HowMany,
    /// The maximum time to wait for `r` members, from 1 ms to 20 s. The node's default is 5 s.
    pub timeout: Option<Duration>,
    /// A context token for this key. The result is then at least as new as the response that returned the
    /// token, which provides read-your-writes consistency.
    pub context: Option<String>,
}

impl PutOptions {
    pub(crate) fn apply_to(&self, mut request: PreparedRequest) -> Result<PreparedRequest, Error> {
        if let Some(ttl) = self.ttl {
            request = add_parameter(request, &format!("ttl={}ms", ttl.as_millis()));
        }
        if self.add {
            request = add_parameter(request, "add=true");
        }
        if let Some(content_type) = &self.content_type {
            request = request.header("content-type", content_type)?;
        }
        let (if_match, if_none_match) = (self.if_match.as_ref(), self.if_none_match.as_ref());
        apply_common_options(
            request,
            "w",
            self.w,
            self.timeout,
            self.context.as_deref(),
            if_match,
            if_none_match,
        )
    }
}

impl DeleteOptions {
    pub(crate) fn apply_to(&self, request: PreparedRequest) -> Result<PreparedRequest, Error> {
        let (if_match, if_none_match) = (self.if_match.as_ref(), self.if_none_match.as_ref());
        apply_common_options(
            request,
            "w",
            self.w,
            self.timeout,
            self.context.as_deref(),
            if_match,
            if_none_match,
        )
    }
}

impl BatchOptions {
    pub(crate) fn apply_to(&self, request: PreparedRequest) -> Result<PreparedRequest, Error> {
        apply_common_options(request, "w", self.w, self.timeout, None, None, None)
    }
}

impl ReadOptions {
    pub(crate) fn apply_to(&self, request: PreparedRequest) -> Result<PreparedRequest, Error> {
        apply_common_options(request, "r", self.r, self.timeout, self.context.as_deref(), None, None)
    }
}

/// Adds the parameters and headers that reads and writes share. `replica_count` is the consistency level, and
/// `replica_count_param` is the name of its query parameter: `r` or `w`.
pub(crate) fn apply_common_options(
    mut request: PreparedRequest,
    replica_count_param: &str,
    replica_count: HowMany,
    timeout: Option<Duration>,
    context: Option<&str>,
    if_match: Option<&Tags>,
    if_none_match: Option<&Tags>,
) -> Result<PreparedRequest, Error> {
    if replica_count != HowMany::default() {
        request = add_parameter(request, &format!("{replica_count_param}={replica_count}"));
    }
    if let Some(timeout) = timeout {
        request = add_parameter(request, &format!("timeout={}ms", timeout.as_millis()));
    }
    if let Some(context) = context {
        request = request.header(CONTEXT_HEADER, context)?;
    }
    for (header_name, tags) in [("if-match", if_match), ("if-none-match", if_none_match)] {
        if let Some(tags) = tags {
            request = request.header(header_name, &tags.to_string())?;
        }
    }
    Ok(request)
}

fn add_parameter(mut request: PreparedRequest, parameter: &str) -> PreparedRequest {
    request.target = with_parameter(&request.target, parameter);
    request
}

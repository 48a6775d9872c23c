//! Reading and writing one key.

use std::time::Duration;

use api::{Sibling, SiblingsView};
use bytes::Bytes;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG};
use hyper::{Method, StatusCode};
use model::{HowMany, Key, Tags};
use serde::Deserialize;

use crate::endpoint::{key_target, with_parameter};
use crate::send::{BufferedResponse, Call};
use crate::{Client, Error};

const CONTEXT_HEADER: &str = "mangrove-context";
const SIBLINGS_HEADER: &str = "mangrove-siblings";
const EXPIRES_HEADER: &str = "mangrove-expires";

/// What a PUT did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Written {
    /// True when the key had no value before.
    pub created: bool,
    /// Siblings under the key afterwards, the written one included.
    pub siblings: usize,
    /// The written value's entity tag, without quotes.
    pub etag: String,
    /// A context token, when the written value stands alone.
    pub context: Option<String>,
    /// When the value expires, RFC 3339; `None`: it does not.
    pub expires: Option<String>,
}

/// What a DELETE left behind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deleted {
    /// Siblings that remain because the context did not cover them.
    pub siblings: usize,
    /// A context token, when none remains.
    pub context: Option<String>,
}

/// What a GET showed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Read {
    /// The value, of several siblings the one written last. `None`: never written, or deleted.
    pub value: Option<Value>,
    /// How many siblings there are.
    pub siblings: usize,
    /// A context token, when all there is was shown. A deleted key has one, a key never written
    /// none.
    pub context: Option<String>,
}

/// A value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    /// Its bytes.
    pub bytes: Bytes,
    /// What its writer said it is, or `application/octet-stream`.
    pub content_type: String,
    /// Its entity tag, without quotes.
    pub etag: String,
    /// When it expires, RFC 3339; `None`: it does not.
    pub expires: Option<String>,
}

/// What a HEAD showed: as [`Read`], without the bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Headed {
    /// The value's description. `None`: never written, or deleted.
    pub head: Option<Head>,
    /// How many siblings there are.
    pub siblings: usize,
    /// A context token, as in [`Read`].
    pub context: Option<String>,
}

/// A value, described.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Head {
    /// Its length in bytes.
    pub size: u64,
    /// What its writer said it is, or `application/octet-stream`.
    pub content_type: String,
    /// Its entity tag, without quotes.
    pub etag: String,
    /// When it expires, RFC 3339; `None`: it does not.
    pub expires: Option<String>,
}

/// All siblings of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Siblings {
    /// The siblings, the one written last first. Empty: never written, or deleted.
    pub siblings: Vec<Sibling>,
    /// A context token that covers all of them.
    pub context: Option<String>,
}

impl Client {
    /// Stores a value and returns once the node has it on disk. Replaces all that the node holds.
    ///
    /// # Errors
    /// Any [`Error`]. [`Error::Unreachable`] with `sent`, [`Error::Decode`] and a
    /// [`crate::Problem`] that does not say otherwise leave open whether it was stored.
    pub async fn put(&self, key: &Key, value: impl Into<Bytes>) -> Result<Written, Error> {
        self.put_with(key, value, &PutOptions::default()).await
    }

    /// The same with options: see [`PutOptions`].
    ///
    /// # Errors
    /// As [`Client::put`]. A [`crate::Problem`] `too-few-copies` says that it is stored, by fewer members than were wanted.
    pub async fn put_with(
        &self,
        key: &Key,
        value: impl Into<Bytes>,
        options: &PutOptions,
    ) -> Result<Written, Error> {
        let mut call = options.apply(Call::new(Method::PUT, key_target(key)))?;
        call.body = value.into();
        let response = self.send(call).await?;
        Ok(Written {
            created: response.status == StatusCode::CREATED,
            siblings: response.siblings()?,
            etag: response.etag()?,
            context: response.context(),
            expires: response.expires(),
        })
    }

    /// Reads a key.
    ///
    /// # Errors
    /// Any [`Error`]; that nothing is stored under the key is none.
    pub async fn get(&self, key: &Key) -> Result<Read, Error> {
        self.get_with(key, &ReadOptions::default()).await
    }

    /// The same with options: see [`ReadOptions`].
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn get_with(&self, key: &Key, options: &ReadOptions) -> Result<Read, Error> {
        match self.send(options.apply(Call::new(Method::GET, key_target(key)))?).await {
            Ok(response) => parse_read(&response),
            Err(error) => Ok(Read { value: None, siblings: 0, context: context_if_not_found(error)? }),
        }
    }

    /// Reads a key once it has another value than the one with this entity tag, or has lost it; without a tag, once it has one.
    /// `None`: nothing of that has come about within `time`, 1 ms to 10 min.
    ///
    /// # Errors
    /// As [`Client::get`]. Where an endpoint fails meanwhile the next one waits, for as long again.
    pub async fn get_changed(
        &self,
        key: &Key,
        etag: Option<&str>,
        wait_timeout: Duration,
    ) -> Result<Option<Read>, Error> {
        let target = with_parameter(&key_target(key), &format!("wait={}ms", wait_timeout.as_millis()));
        let mut call = Call { long_poll_timeout: wait_timeout, ..Call::new(Method::GET, target) };
        if let Some(etag) = etag {
            call = call.header("if-none-match", &format!("\"{etag}\""))?;
        }
        match self.send(call).await {
            Ok(response) if response.status == StatusCode::NOT_MODIFIED => Ok(None),
            Ok(response) => parse_read(&response).map(Some),
            Err(error) => {
                let context = context_if_not_found(error)?;
                Ok(etag.map(|_| Read { value: None, siblings: 0, context }))
            }
        }
    }

    /// Reads all siblings of a key.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn get_siblings(&self, key: &Key) -> Result<Siblings, Error> {
        self.get_siblings_with(key, &ReadOptions::default()).await
    }

    /// The same with options: see [`ReadOptions`].
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn get_siblings_with(&self, key: &Key, options: &ReadOptions) -> Result<Siblings, Error> {
        let call = Call::new(Method::GET, with_parameter(&key_target(key), "siblings=true"));
        match self.send(options.apply(call)?).await {
            Ok(response) => {
                let SiblingsView { siblings, .. } = response.json()?;
                Ok(Siblings { siblings, context: response.context() })
            }
            Err(error) => Ok(Siblings { siblings: Vec::new(), context: context_if_not_found(error)? }),
        }
    }

    /// Asks what is stored under a key, without its bytes.
    ///
    /// # Errors
    /// As [`Client::get`]; a failure comes without its reason, since an answer to HEAD has no
    /// body.
    pub async fn head(&self, key: &Key) -> Result<Headed, Error> {
        match self.send(Call::new(Method::HEAD, key_target(key))).await {
            Ok(response) => {
                let size = response.header_str(CONTENT_LENGTH.as_str()).and_then(|size| size.parse().ok());
                let head = Head {
                    size: size.ok_or_else(|| response.decode_error("it has no Content-Length"))?,
                    content_type: response.content_type(),
                    etag: response.etag()?,
                    expires: response.expires(),
                };
                Ok(Headed { head: Some(head), siblings: response.siblings()?, context: response.context() })
            }
            Err(error) => Ok(Headed { head: None, siblings: 0, context: context_if_not_found(error)? }),
        }
    }

    /// Deletes a key and returns once the node has that on disk. With a context token exactly what
    /// it covers is deleted, without one all that the node holds.
    ///
    /// # Errors
    /// As [`Client::put`]; that there was nothing to delete is none.
    pub async fn delete(&self, key: &Key, context: Option<&str>) -> Result<Deleted, Error> {
        let context = context.map(str::to_owned);
        self.delete_with(key, &DeleteOptions { context, ..DeleteOptions::default() }).await
    }

    /// The same with options: see [`DeleteOptions`].
    ///
    /// # Errors
    /// As [`Client::put_with`].
    pub async fn delete_with(&self, key: &Key, options: &DeleteOptions) -> Result<Deleted, Error> {
        let response = self.send(options.apply(Call::new(Method::DELETE, key_target(key)))?).await?;
        Ok(Deleted { siblings: response.siblings()?, context: response.context() })
    }
}

/// The value that an answer brings.
fn parse_read(response: &BufferedResponse) -> Result<Read, Error> {
    let value = Value {
        content_type: response.content_type(),
        etag: response.etag()?,
        expires: response.expires(),
        bytes: response.body.clone(),
    };
    Ok(Read { value: Some(value), siblings: response.siblings()?, context: response.context() })
}

/// A 404 of a node is an answer: nothing is there. Returns the tombstone's token.
fn context_if_not_found(error: Error) -> Result<Option<String>, Error> {
    match error {
        // An answer to HEAD has no type.
        Error::Problem(problem)
            if problem.status == 404 && matches!(problem.slug(), "key-not-found" | "") =>
        {
            Ok(problem.context)
        }
        error => Err(error),
    }
}

impl BufferedResponse {
    pub(crate) fn decode_error(&self, reason: impl Into<String>) -> Error {
        Error::Decode { endpoint: self.endpoint.clone(), reason: reason.into() }
    }

    pub(crate) fn json<T: for<'de> Deserialize<'de>>(&self) -> Result<T, Error> {
        serde_json::from_slice(&self.body).map_err(|error| self.decode_error(error.to_string()))
    }

    fn header_str(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    fn context(&self) -> Option<String> {
        self.header_str(CONTEXT_HEADER).map(str::to_owned)
    }

    fn expires(&self) -> Option<String> {
        self.header_str(EXPIRES_HEADER).map(str::to_owned)
    }

    fn siblings(&self) -> Result<usize, Error> {
        let count = self.header_str(SIBLINGS_HEADER).and_then(|count| count.parse().ok());
        count.ok_or_else(|| self.decode_error("it has no Mangrove-Siblings"))
    }

    fn etag(&self) -> Result<String, Error> {
        let tag = self.header_str(ETAG.as_str()).and_then(|tag| tag.strip_prefix('"')?.strip_suffix('"'));
        tag.map(str::to_owned).ok_or_else(|| self.decode_error("it has no ETag"))
    }

    fn content_type(&self) -> String {
        self.header_str(CONTENT_TYPE.as_str()).unwrap_or("application/octet-stream").to_owned()
    }
}

// The options of a read, a write or a delete.

/// How a PUT is done. Without any of it the value replaces all that the node holds, and is stored by that node alone before
/// the answer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PutOptions {
    /// What the value is; kept and given back.
    pub content_type: Option<String>,
    /// The context token of a read of this key: replace exactly what that read showed. Without
    /// one, all that the node holds is replaced.
    pub context: Option<String>,
    /// After how long the value expires: 1 ms to 100 years, in whole milliseconds. Without one it stays, whatever it
    /// replaces.
    pub ttl: Option<Duration>,
    /// Add the value beside all that is there, replacing nothing; not together with a context token.
    pub add: bool,
    /// How many members are to have it on disk before the answer.
    pub w: HowMany,
    /// How long to wait for them, 1 ms to 20 s; the node's default is 5 s.
    pub timeout: Option<Duration>,
    /// Write only if there is a value and each sibling is named here, by its entity tag.
    pub if_match: Option<Tags>,
    /// Write only if no sibling is named here; [`Tags::Any`]: only if there is no value.
    pub if_none_match: Option<Tags>,
}

/// How a DELETE is done. The fields are those of [`PutOptions`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// Delete exactly what this context token covers. Without one, all that the node holds.
    pub context: Option<String>,
    /// How many members are to have the deletion on disk before the answer.
    pub w: HowMany,
    /// How long to wait for them.
    pub timeout: Option<Duration>,
    /// Delete only if there is a value and each sibling is named here.
    pub if_match: Option<Tags>,
    /// Delete only if no sibling is named here.
    pub if_none_match: Option<Tags>,
}

/// How many members take part in all writes of a batch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BatchOptions {
    /// How many are to have them on disk before the answer.
    pub w: HowMany,
    /// How long to wait for them, 1 ms to 20 s; the node's default is 5 s.
    pub timeout: Option<Duration>,
}

/// How a GET or a HEAD is done. Without any of it the node answers with what it holds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// How many members are to say what they hold before the answer, which is made of all of it.
    pub r: HowMany,
    /// How long to wait for them, 1 ms to 20 s; the node's default is 5 s.
    pub timeout: Option<Duration>,
    /// A context token of this key: the answer knows all that it covers, so it is never older than what gave the token.
    pub context: Option<String>,
}

impl PutOptions {
    pub(crate) fn apply(&self, mut call: Call) -> Result<Call, Error> {
        if let Some(ttl) = self.ttl {
            call = add_parameter(call, &format!("ttl={}ms", ttl.as_millis()));
        }
        if self.add {
            call = add_parameter(call, "add=true");
        }
        if let Some(content_type) = &self.content_type {
            call = call.header("content-type", content_type)?;
        }
        let conditions = (self.if_match.as_ref(), self.if_none_match.as_ref());
        apply_common_options(call, ("w", self.w), self.timeout, self.context.as_deref(), conditions)
    }
}

impl DeleteOptions {
    pub(crate) fn apply(&self, call: Call) -> Result<Call, Error> {
        let conditions = (self.if_match.as_ref(), self.if_none_match.as_ref());
        apply_common_options(call, ("w", self.w), self.timeout, self.context.as_deref(), conditions)
    }
}

impl BatchOptions {
    pub(crate) fn apply(&self, call: Call) -> Result<Call, Error> {
        apply_common_options(call, ("w", self.w), self.timeout, None, (None, None))
    }
}

impl ReadOptions {
    pub(crate) fn apply(&self, call: Call) -> Result<Call, Error> {
        apply_common_options(call, ("r", self.r), self.timeout, self.context.as_deref(), (None, None))
    }
}

fn apply_common_options(
    mut call: Call,
    (count_param, replica_count): (&str, HowMany),
    timeout: Option<Duration>,
    context: Option<&str>,
    (if_match, if_none_match): (Option<&Tags>, Option<&Tags>),
) -> Result<Call, Error> {
    if replica_count != HowMany::default() {
        call = add_parameter(call, &format!("{count_param}={replica_count}"));
    }
    if let Some(timeout) = timeout {
        call = add_parameter(call, &format!("timeout={}ms", timeout.as_millis()));
    }
    if let Some(context) = context {
        call = call.header(CONTEXT_HEADER, context)?;
    }
    for (header_name, tags) in [("if-match", if_match), ("if-none-match", if_none_match)] {
        if let Some(tags) = tags {
            call = call.header(header_name, &tags.to_string())?;
        }
    }
    Ok(call)
}

fn add_parameter(mut call: Call, parameter: &str) -> Call {
    call.target = with_parameter(&call.target, parameter);
    call
}

//! Batches, which execute many operations in one request.

use api::operations::{BatchRepr, OperationKind, OperationRepr, TagsRepr};
use api::{Problem, ResultView, ResultsView};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::Method;
use model::Key;

use crate::client::Client;
use crate::error::Error;
use crate::kv::{BatchOptions, DeleteOptions, Deleted, PutOptions, Read, Value, Written};
use crate::send::{BufferedResponse, PreparedRequest};

/// One operation of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Writes a value like [`Client::put_with`], except that the write quorum `w` and `timeout` come from
    /// [`BatchOptions`].
    Put {
        /// The key to write.
        key: Key,
        /// The new value.
        value: Bytes,
        /// The write options. `w` and `timeout` must keep their defaults.
        options: PutOptions,
    },
    /// Reads a key like [`Client::get`].
    Get {
        /// The key to read.
        key: Key,
    },
    /// Deletes a key like [`Client::delete_with`], except that `w` and `timeout` come from `BatchOptions`.
    Delete {
        /// The key to delete.
        key: Key,
        /// The delete options. `w` and `timeout` must keep their defaults.
        options: DeleteOptions,
    },
}

/// The result of a successful batch operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The result of a put.
    Put(Written),
    /// The result of a get.
    Get(Read),
    /// The result of a delete.
    Delete(Deleted),
}

impl Client {
    /// Executes operations in order, and returns one result per operation. The node responds when all writes
    /// are on its disk. Later operations see the effects of earlier ones. A batch is limited to 10,000
    /// operations and 32 MiB.
    ///
    /// # Errors
    /// After an error, any of the operations may have been applied. However, if the error is a [`Problem`]
    /// whose `stored_nothing` returns `true`, none was applied.
    pub async fn batch(&self, operations: &[Operation]) -> Result<Vec<Result<Outcome, Problem>>, Error> {
        self.batch_with(operations, BatchOptions::default()).await
    }

    /// Like `batch`, but waits until `options.w` members have the writes. If too few members store a write
    /// before the timeout, the result of that write is a [`Problem`] of type `too-few-copies`. The write is
    /// not rolled back. A conditional write can also have the problem `undecided` or `outcome-unknown`.
    ///
    /// # Errors
    /// See [`Client::batch`]. Returns [`Error::BadRequest`] if an operation sets its own `w` or `timeout`.
    pub async fn batch_with(
        &self,
        operations: &[Operation],
        options: BatchOptions,
    ) -> Result<Vec<Result<Outcome, Problem>>, Error> {
        let reprs = operations.iter().map(encode_operation).collect::<Result<_, _>>()?;
        let (response, results) = self.send_batch(reprs, options).await?;
        operations
            .iter()
            .zip(results)
            .map(|(operation, result)| decode_outcome(&response, operation, result))
            .collect()
    }

    /// Sends a batch, and returns the response with exactly one result per operation.
    pub(crate) async fn send_batch(
        &self,
        operations: Vec<OperationRepr>,
        options: BatchOptions,
    ) -> Result<(BufferedResponse, Vec<ResultView>), Error> {
        let count = operations.len();
        let body = serde_json::to_vec(&BatchRepr { operations })
            .map_err(|error| Error::BadRequest { reason: error.to_string() })?;
        let mut request = batch_request("application/json", options)?;
        request.body = body.into();
        let response = self.send(request).await?;
        let ResultsView { results } = response.json()?;
        if results.len() != count {
            return Err(response
                .decode_error(format!("the response has {} results for {count} operations", results.len())));
        }
        Ok((response, results))
    }

    /// Like `batch_with`, but both the operations and the results are raw newline-delimited JSON, in the
    /// format of the HTTP API.
    ///
    /// # Errors
    /// See [`Client::batch`].
    pub async fn batch_lines(&self, lines: impl Into<Bytes>, options: BatchOptions) -> Result<Bytes, Error> {
        let mut request = batch_request("application/x-ndjson", options)?;
        request.body = lines.into();
        Ok(self.send(request).await?.body)
    }
}

fn batch_request(content_type: &str, options: BatchOptions) -> Result<PreparedRequest, Error> {
    options.apply_to(PreparedRequest::new(Method::POST, "/v1/batch").header("content-type", content_type)?)
}

/// Converts an operation to its JSON representation. Fails if the operation sets its own `w` or `timeout`.
fn encode_operation(operation: &Operation) -> Result<OperationRepr, Error> {
    let (repr, quorum_options) = match operation {
        Operation::Put { key, value, options } => {
            let repr = OperationRepr {
                value: Some(STANDARD.encode(value)),
                content_type: options.content_type.clone(),
                ttl: options.ttl.map(|ttl| format!("{}ms", ttl.as_millis())),
                context: options.context.clone(),
                // `add` stores the value as an additional sibling, and replaces no value.
                add: options.add.then_some(true),
                if_match: options.if_match.as_ref().map(TagsRepr::from),
                if_none_match: options.if_none_match.as_ref().map(TagsRepr::from),
                ..OperationRepr::new(OperationKind::Put, key.to_percent())
            };
            (repr, BatchOptions { w: options.w, timeout: options.timeout })
        }
        Operation::Get { key } => {
            (OperationRepr::new(OperationKind::Get, key.to_percent()), BatchOptions::default())
        }
        Operation::Delete { key, options } => {
            let repr = OperationRepr {
                context: options.context.clone(),
                if_match: options.if_match.as_ref().map(TagsRepr::from),
                if_none_match: options.if_none_match.as_ref().map(TagsRepr::from),
                ..OperationRepr::new(OperationKind::Delete, key.to_percent())
            };
            (repr, BatchOptions { w: options.w, timeout: options.timeout })
        }
    };
    if quorum_options == BatchOptions::default() {
        return Ok(repr);
    }
    let reason = "w and timeout apply to the whole batch and cannot be set per operation".to_owned();
    Err(Error::BadRequest { reason })
}

/// Converts the result of one operation. The outer error means that the response is invalid, and the inner
/// error means that the operation failed.
fn decode_outcome(
    response: &BufferedResponse,
    operation: &Operation,
    result: ResultView,
) -> Result<Result<Outcome, Problem>, Error> {
    let ResultView {
        status, content, content_type, etag, siblings, context, expires, fence, problem, ..
    } = result;
    let siblings = siblings.unwrap_or_default();
    if let Some(problem) = problem {
        let is_get_of_missing_key =
            matches!(operation, Operation::Get { .. }) && problem.slug() == "key-not-found";
        return Ok(if is_get_of_missing_key {
            Ok(Outcome::Get(Read { value: None, siblings, context }))
        } else {
            Err(Problem { context, ..problem })
        });
    }
    let require_etag = || etag.ok_or_else(|| response.decode_error("a result has no etag"));
    Ok(Ok(match operation {
        Operation::Put { .. } => Outcome::Put(Written {
            created: status == 201,
            siblings,
            etag: require_etag()?,
            context,
            expires,
            fence,
        }),
        Operation::Delete { .. } => Outcome::Delete(Deleted { siblings, context, fence }),
        Operation::Get { .. } => {
            let bytes = content.value.ok_or_else(|| response.decode_error("a result has no value"))?;
            let content_type = content_type.unwrap_or_else(|| "application/octet-stream".to_owned());
            let value = Value { bytes, content_type, etag: require_etag()?, expires };
            Outcome::Get(Read { value: Some(value), siblings, context })
        }
    }))
}

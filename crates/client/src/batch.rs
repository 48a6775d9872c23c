//! Many operations in one request.

use api::operations::{BatchRepr, OperationKind, OperationRepr, TagsRepr};
use api::{ResultView, ResultsView};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::Method;
use model::Key;

use crate::send::{BufferedResponse, Call};
use crate::{BatchOptions, Client, DeleteOptions, Deleted, Error, Problem, PutOptions, Read, Value, Written};

/// One operation of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// As [`Client::put_with`], but that [`BatchOptions`] say how many members take part.
    Put {
        /// The key.
        key: Key,
        /// Its new value.
        value: Bytes,
        /// How it is written.
        options: PutOptions,
    },
    /// As [`Client::get`].
    Get {
        /// The key.
        key: Key,
    },
    /// As [`Client::delete_with`], with the same exception.
    Delete {
        /// The key.
        key: Key,
        /// How it is deleted.
        options: DeleteOptions,
    },
}

/// What an operation of a batch came to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Of a put.
    Put(Written),
    /// Of a get.
    Get(Read),
    /// Of a delete.
    Delete(Deleted),
}

impl Client {
    /// Does operations one after the other, and returns once the node has all writes on disk. Each has its own outcome,
    /// in their order; later ones see what earlier ones did. A node takes 10,000 of them and 32 MiB at a time.
    ///
    /// # Errors
    /// Any [`Error`]. After a [`Problem`] that says so nothing was done; else any of them may have been.
    pub async fn batch(&self, operations: &[Operation]) -> Result<Vec<Result<Outcome, Problem>>, Error> {
        self.batch_with(operations, BatchOptions::default()).await
    }

    /// The same, where so many members are to have the writes. One that too few have in time has a [`Problem`]
    /// `too-few-copies`: it is stored, and not undone.
    ///
    /// # Errors
    /// As [`Client::batch`]. Operations say nothing of `w` and `timeout` themselves: that is an [`Error::BadRequest`].
    pub async fn batch_with(
        &self,
        operations: &[Operation],
        options: BatchOptions,
    ) -> Result<Vec<Result<Outcome, Problem>>, Error> {
        let batch =
            BatchRepr { operations: operations.iter().map(encode_operation).collect::<Result<_, _>>()? };
        let body =
            serde_json::to_vec(&batch).map_err(|error| Error::BadRequest { reason: error.to_string() })?;
        let mut call = batch_call("application/json", options)?;
        call.body = body.into();
        let response = self.send(call).await?;
        let ResultsView { results } = response.json()?;
        if results.len() != operations.len() {
            return Err(response.decode_error(format!(
                "{} results of {} operations",
                results.len(),
                operations.len()
            )));
        }
        operations
            .iter()
            .zip(results)
            .map(|(operation, result)| decode_outcome(&response, operation, result))
            .collect()
    }

    /// The same of operations as the API takes them, one JSON object a line; so are the answers.
    ///
    /// # Errors
    /// As [`Client::batch`].
    pub async fn batch_lines(&self, lines: impl Into<Bytes>, options: BatchOptions) -> Result<Bytes, Error> {
        let mut call = batch_call("application/x-ndjson", options)?;
        call.body = lines.into();
        Ok(self.send(call).await?.body)
    }
}

fn batch_call(content_type: &str, options: BatchOptions) -> Result<Call, Error> {
    options.apply(Call::new(Method::POST, "/v1/batch").header("content-type", content_type)?)
}

fn encode_operation(operation: &Operation) -> Result<OperationRepr, Error> {
    let (repr, options) = match operation {
        Operation::Put { key, value, options } => {
            let repr = OperationRepr {
                value: Some(STANDARD.encode(value)),
                content_type: options.content_type.clone(),
                ttl: options.ttl.map(|ttl| format!("{}ms", ttl.as_millis())),
                context: options.context.clone(),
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
    if options == BatchOptions::default() {
        return Ok(repr);
    }
    let reason = "how many members take part is said for a whole batch, not for one operation".to_owned();
    Err(Error::BadRequest { reason })
}

fn decode_outcome(
    response: &BufferedResponse,
    operation: &Operation,
    result: ResultView,
) -> Result<Result<Outcome, Problem>, Error> {
    let ResultView { status, content, content_type, etag, siblings, context, expires, problem, .. } = result;
    let siblings = siblings.unwrap_or_default();
    if let Some(problem) = problem {
        let is_not_found = matches!(operation, Operation::Get { .. }) && problem.slug() == "key-not-found";
        return Ok(if is_not_found {
            Ok(Outcome::Get(Read { value: None, siblings, context }))
        } else {
            Err(Problem { context, ..problem })
        });
    }
    let etag = || etag.ok_or_else(|| response.decode_error("a result has no etag"));
    Ok(Ok(match operation {
        Operation::Put { .. } => {
            Outcome::Put(Written { created: status == 201, siblings, etag: etag()?, context, expires })
        }
        Operation::Delete { .. } => Outcome::Delete(Deleted { siblings, context }),
        Operation::Get { .. } => {
            let bytes = content.value.ok_or_else(|| response.decode_error("a result has no value"))?;
            let content_type = content_type.unwrap_or_else(|| "application/octet-stream".to_owned());
            let value = Value { bytes, content_type, etag: etag()?, expires };
            Outcome::Get(Read { value: Some(value), siblings, context })
        }
    }))
}

//! Exports keys together with their version metadata, and imports such exports.

use std::fmt;

use api::{Imported, Recovered};
use bytes::Bytes;
use futures_util::stream::BoxStream;
use hyper::Method;

use crate::client::Client;
use crate::endpoint::{url_encode, with_parameter};
use crate::error::Error;
use crate::send::PreparedRequest;

const EXPORT_MEDIA_TYPE: &str = "application/vnd.mangrove.export";

/// An export that a node has started to send.
#[non_exhaustive]
pub struct Export {
    /// The time (RFC 3339) up to which the export is complete, if the node knows it.
    pub complete_until: Option<String>,
    /// The bytes of the export.
    pub chunks: BoxStream<'static, Result<Bytes, Error>>,
}

impl fmt::Debug for Export {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Export").field("complete_until", &self.complete_until).finish_non_exhaustive()
    }
}

/// Options for an import.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ImportOptions {
    /// Whether to recreate keys that were deleted after the export was made.
    pub bring_back: bool,
    /// Whether to import access tokens too. With `bring_back`, that includes those that have since been revoked.
    pub tokens: bool,
    /// Whether to only report what the import would do, without writing anything.
    pub dry_run: bool,
}

/// Options for a recovery.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RecoveryOptions {
    /// The timestamp up to which another member had received the writes, as the quarantine file stores it.
    pub replicated_until: u64,
    /// Whether to recreate a value that is gone, if the entry has updated its TTL.
    pub bring_back: bool,
    /// Whether to only report what the recovery would do, without writing anything.
    pub dry_run: bool,
}

impl Client {
    /// Streams an export of the keys that have the given prefix, from the first endpoint that responds.
    ///
    /// The stream can fail partway through. Use [`model::ExportReader`] to decode the bytes and to verify
    /// that the export is complete.
    pub async fn export(&self, prefix: &[u8]) -> Result<Export, Error> {
        let request = PreparedRequest::new(Method::GET, format!("/v1/export?prefix={}", url_encode(prefix)));
        let (complete_until, chunks) = self.send_streaming(request).await?;
        Ok(Export { complete_until, chunks: Box::pin(chunks) })
    }

    /// Imports a complete export of at most 72 MiB, in the format that [`model::ExportWriter`] writes. An
    /// import never replaces existing values; use [`Client::restore`] for that.
    ///
    /// An import is idempotent, so it can be retried after any failure. Retry it on the same node: another
    /// node may not have received the imported values yet, and would write them again.
    ///
    /// # Errors
    /// After an error, some of the values may have been written.
    pub async fn import(&self, export: impl Into<Bytes>, options: ImportOptions) -> Result<Imported, Error> {
        let ImportOptions { bring_back, tokens, dry_run } = options;
        let target = format!("/v1/import?bring_back={bring_back}&tokens={tokens}&dry_run={dry_run}");
        self.send_import(target, export.into()).await
    }

    /// Like `import`, but resets each key to its exported state: the exported values replace newer values,
    /// and deleted keys are recreated. A key whose exported values have all expired is left unchanged.
    ///
    /// # Errors
    /// See [`Client::import`]. If the error is [`Error::Unreachable`] and its `sent` field is true, the
    /// restore may have been applied. A retry then also replaces any values that were written after the first
    /// attempt.
    pub async fn restore(&self, export: impl Into<Bytes>, dry_run: bool) -> Result<Imported, Error> {
        let target = with_parameter("/v1/import?restore=true", &format!("dry_run={dry_run}"));
        self.send_import(target, export.into()).await
    }

    /// Applies the writes that only a removed member had. `entries` holds that member's whole entries in the
    /// format of an export, at most 72 MiB. Repeating the request counts nothing twice.
    ///
    /// # Errors
    /// After an error, some of the keys may have been changed.
    pub async fn recover(
        &self,
        entries: impl Into<Bytes>,
        options: RecoveryOptions,
    ) -> Result<Recovered, Error> {
        let RecoveryOptions { replicated_until, bring_back, dry_run } = options;
        let target = format!(
            "/v1/recover?replicated_until={replicated_until}&bring_back={bring_back}&dry_run={dry_run}"
        );
        self.send_import(target, entries.into()).await
    }

    async fn send_import<T: serde::de::DeserializeOwned>(
        &self,
        target: String,
        export: Bytes,
    ) -> Result<T, Error> {
        let mut request =
            PreparedRequest::new(Method::POST, target).header("content-type", EXPORT_MEDIA_TYPE)?;
        request.body = export;
        self.send(request).await?.json()
    }
}

//! Exports and imports.

use api::Imported;
use bytes::Bytes;
use futures_util::Stream;
use hyper::Method;

use crate::endpoint::{url_encode, with_parameter};
use crate::send::Call;
use crate::{Client, Error};

/// The media type of an export.
const EXPORT_MEDIA_TYPE: &str = "application/vnd.mangrove.export";

/// What an import may do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ImportOptions {
    /// Bring values back whose keys were deleted since the export.
    pub bring_back: bool,
    /// Say what would become of the values, and write none.
    pub dry_run: bool,
}

impl Client {
    /// An export of the keys that begin with `prefix`, as bytes of the form that [`model::ExportReader`] reads: that tells
    /// whether it is whole. Of several endpoints the first that answers makes it.
    ///
    /// # Errors
    /// Any [`Error`], here or on the way.
    pub async fn export(
        &self,
        prefix: &[u8],
    ) -> Result<impl Stream<Item = Result<Bytes, Error>> + Send + use<>, Error> {
        self.send_streaming(Call::new(Method::GET, format!("/v1/export?prefix={}", url_encode(prefix)))).await
    }

    /// Takes back what an export has: a whole one of at most 72 MiB, as [`model::ExportWriter`] writes it. Writes nothing twice, so
    /// that it may be repeated after any failure; then to the same node, since another may not know yet what this one
    /// wrote. Replaces nothing; [`Client::restore`] does.
    ///
    /// # Errors
    /// Any [`Error`]; some of it may be written.
    pub async fn import(&self, export: impl Into<Bytes>, options: ImportOptions) -> Result<Imported, Error> {
        let target = with_parameter("/v1/import", &format!("bring_back={}", options.bring_back));
        let target = with_parameter(&target, &format!("dry_run={}", options.dry_run));
        self.send_import(target, export.into()).await
    }

    /// The same, but that each key becomes what it was when it was exported: its values are written in place of newer ones, too,
    /// and come back where it was deleted since. One whose values have all expired is left as it is. After
    /// [`Error::Unreachable`] with `sent` it may be done: repeated, it replaces what was written since, too.
    ///
    /// # Errors
    /// As [`Client::import`].
    pub async fn restore(&self, export: impl Into<Bytes>, dry_run: bool) -> Result<Imported, Error> {
        let target = with_parameter("/v1/import?restore=true", &format!("dry_run={dry_run}"));
        self.send_import(target, export.into()).await
    }

    async fn send_import(&self, target: String, export: Bytes) -> Result<Imported, Error> {
        let mut call = Call::new(Method::POST, target).header("content-type", EXPORT_MEDIA_TYPE)?;
        call.body = export;
        self.send(call).await?.json()
    }
}

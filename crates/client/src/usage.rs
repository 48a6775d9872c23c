//! The keys and bytes under a prefix, by folder.

use api::UsagePage;
use hyper::Method;
use model::Key;

use crate::client::Client;
use crate::endpoint::url_encode;
use crate::error::Error;
use crate::send::PreparedRequest;

impl Client {
    /// Returns one page of the usage of `prefix`. A folder ends at the first `delimiter` after the prefix, and an empty
    /// delimiter gives no folders. Pass the page's `next` as `after` until it is `None`, and add up the pages.
    ///
    /// The pages are not a snapshot. They may or may not count a key that is written or deleted concurrently, but they
    /// count every other key exactly once.
    ///
    /// # Errors
    /// The token must be allowed to read all keys under `prefix`.
    pub async fn usage(
        &self,
        prefix: &[u8],
        delimiter: &[u8],
        after: Option<&Key>,
    ) -> Result<UsagePage, Error> {
        let mut target =
            format!("/v1/usage?prefix={}&delimiter={}", url_encode(prefix), url_encode(delimiter));
        if let Some(after) = after {
            target = format!("{target}&after={}", url_encode(after.as_bytes()));
        }
        self.send(PreparedRequest::new(Method::GET, target)).await?.json()
    }
}
